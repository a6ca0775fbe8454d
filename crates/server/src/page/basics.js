// Helpers shared by the dashboard's scripts, which page.rs concatenates into one module. Server data is always inserted
// as text, never as HTML.

const $ = (id) => document.getElementById(id);

/** A finite number, or null. */
const num = (value) => (typeof value === "number" && Number.isFinite(value) ? value : null);
/** A string or number as a string; anything else becomes "". */
const text = (value) => (typeof value === "string" || num(value) !== null ? String(value) : "");
const list = (value) => (Array.isArray(value) ? value.filter((item) => item && typeof item === "object") : []);
const sum = (items, name) => items.reduce((all, item) => all + (num(item[name]) ?? 0), 0);

const figures = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const count = (value) => (num(value) === null ? "" : figures.format(value));
const plural = (n, word) => `${count(n)} ${word}${n === 1 ? "" : "s"}`;
const share = (part, whole) => (whole > 0 ? `${Math.round((100 * part) / whole)} %` : "");
/** Abbreviates a 16-digit hex instance ID to 8 digits. */
const short = (id) => text(id).slice(0, 8);

/** Formats microseconds with three significant digits. */
function duration(us) {
  if (num(us) === null) return "";
  const [value, unit] = us < 1e3 ? [us, "µs"] : us < 1e6 ? [us / 1e3, "ms"] : [us / 1e6, "s"];
  return `${Number(value.toPrecision(3))} ${unit}`;
}

function bytes(value) {
  const power = value > 0 ? Math.min(4, Math.floor(Math.log2(value) / 10)) : 0;
  return `${Number((value / 1024 ** power).toPrecision(3))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** Creates an element with properties and children; strings become text. */
function h(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

/** Like `h`, for SVG elements, which take attributes instead of properties. */
function s(tag, attributes = {}, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  set(element, attributes);
  element.append(...children);
  return element;
}

function set(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
}

/** Sets the text only if it changed, which preserves the user's selection. */
function say(element, value) {
  if (element.textContent !== value) element.textContent = value;
}

const kept = new WeakMap();

/** Reconciles the children of `parent` with `items`, reusing elements by key. */
function follow(parent, items, key, make, update) {
  const old = kept.get(parent) ?? new Map();
  const now = new Map();
  const focus = document.activeElement;
  let next = parent.firstChild;
  for (const item of items) {
    let name = key(item);
    while (now.has(name)) name += "'";
    const element = old.get(name) ?? make(item);
    now.set(name, element);
    if (element === next) next = next.nextSibling;
    else parent.insertBefore(element, next);
    update(element, item);
  }
  for (const [name, element] of old) if (now.get(name) !== element) element.remove();
  kept.set(parent, now);
  // Moving an element drops its focus, so restore it.
  if (focus !== document.activeElement && focus?.isConnected) focus.focus({ preventScroll: true });
}
