// Draws the cluster as a ring: one segment for each instance's memory, and an arrow from each debtor to its creditor
// whose width grows with the loan.

/** Up to this many instances are drawn as arcs; larger clusters use radial bars. */
const ARCS = 16;
/** The kinds of memory that are not free, in the order in which bars and arcs show them. */
const OCCUPIED = ["own", "lent", "cached"];

/** The characters that fit next to an arc, and next to a bar. */
const LABEL_LENGTH = { arc: 8, bar: 5 };
const LINE_HEIGHT = 13;
/** The width and height of a loan's label. */
const LOAN_LABEL = [90, 2 * LINE_HEIGHT];

/** Keeps the end, because that is where the names of a cluster's hosts differ. */
const clip = (name, length) => (name.length > length ? `…${name.slice(1 - length)}` : name);

const polar = (radius, angle) => [radius * Math.cos(angle), radius * Math.sin(angle)];
const points = (...pairs) => pairs.map((pair) => pair.map((x) => x.toFixed(2)).join(" "));

/** SVG path of the ring sector between two radii and two angles. */
function sector(inner, outer, from, to) {
  const large = to - from > Math.PI ? 1 : 0;
  const [a, b, c, d] = points(polar(outer, from), polar(outer, to), polar(inner, to), polar(inner, from));
  return `M${a}A${outer} ${outer} 0 ${large} 1 ${b}L${c}A${inner} ${inner} 0 ${large} 0 ${d}Z`;
}

/** Ring dimensions for `n` instances. */
function geometry(n) {
  if (n <= ARCS) return { n, arcs: true, inner: 112, outer: 133, width: 410, height: 330, gap: Math.min(0.07, 1 / n) };
  return { n, arcs: false, inner: 206, outer: 246, width: 560, height: 560, gap: 0.3 / n };
}

/** Angles of instance `i`, and the range of each kind of occupied memory: as angles, and as fractions of the pool. */
function place(g, i, memory) {
  const turn = (2 * Math.PI) / g.n;
  const middle = i * turn - Math.PI / 2;
  const from = middle - turn / 2 + g.gap;
  const to = middle + turn / 2 - g.gap;
  const at = { middle, from, to, parts: {} };
  let filled = 0;
  for (const kind of OCCUPIED) {
    const start = filled;
    filled += memory.total > 0 ? memory[kind] / memory.total : 0;
    at.parts[kind] = [start, filled];
    at[kind] = at.parts[kind].map((part) => from + (to - from) * part);
  }
  return at;
}

function drawRing(instances, debts) {
  const svg = $("ring");
  const g = geometry(Math.max(1, instances.length));
  set(svg, { viewBox: `${-g.width / 2} ${-g.height / 2} ${g.width} ${g.height}` });
  set(svg, { "aria-label": `${plural(instances.length, "instance")}, ${plural(debts.length, "loan")} between them` });
  if (!svg.firstChild) svg.append(s("g", { id: "ring-loans" }), s("g", { id: "ring-labels" }), s("g", { id: "ring-instances" }));
  const places = new Map(instances.map((instance, i) => [instance.id, place(g, i, instance.memory)]));
  follow($("ring-instances"), instances, (i) => i.id, makeInstance, (group, i) => {
    drawInstance(group, g, i, places.get(i.id));
  });
  const drawn = debts.filter((debt) => places.has(debt.debtor) && places.has(debt.creditor));
  spread(g, drawn, places);
  follow($("ring-loans"), drawn, (d) => `${d.debtor} ${d.creditor}`, makeLoan, (group, debt) => {
    drawLoan(group, g, debt, drawn);
  });
  // Labels are drawn above the arrows, and only where they fit. The table of loans has the same figures.
  const collides = (a) => drawn.some((b) => a !== b && LOAN_LABEL.every((size, i) => Math.abs(a.label[i] - b.label[i]) < size));
  const labelled = g.arcs && drawn.length <= 4 ? drawn.filter((debt) => !collides(debt)) : [];
  const makeLabel = () => s("g", { class: "label" }, s("text"), s("text"));
  follow($("ring-labels"), labelled, (d) => `${d.debtor} ${d.creditor}`, makeLabel, (group, { blocks, rtt, label }) => {
    [plural(blocks, "rBlock"), duration(rtt)].forEach((line, i) => {
      set(group.children[i], { x: label[0], y: label[1] + LINE_HEIGHT * i });
      say(group.children[i], line);
    });
  });
}

function makeInstance(instance) {
  const group = s("g", { class: "at" }, s("title"));
  for (const kind of ["free", ...OCCUPIED]) group.append(s("path", { class: kind }));
  group.append(s("text"));
  group.addEventListener("click", () => choose(instance.id));
  group.addEventListener("pointerenter", () => near(instance.id));
  group.addEventListener("pointerleave", () => near(null));
  return group;
}

function drawInstance(group, g, instance, at) {
  const [title, free, ...occupied] = group.children;
  const name = occupied.pop();
  say(title, `${fullName(instance)}: ${memoryText(instance)}`);
  set(free, { d: sector(g.inner, g.outer, at.from, at.to) });
  free.classList.toggle("unshaped", !instance.memory.total);
  OCCUPIED.forEach((kind, i) => {
    const [inner, outer] = at.parts[kind].map((part) => g.inner + (g.outer - g.inner) * part);
    // Arcs fill along the ring; bars fill from the inside out.
    const path = g.arcs ? sector(g.inner, g.outer, ...at[kind]) : sector(inner, outer, at.from, at.to);
    set(occupied[i], { d: outer > inner ? path : "" });
  });
  if (g.arcs) {
    const [x, y] = polar(g.outer + 10, at.middle);
    const side = Math.abs(x) < 20 ? "middle" : x > 0 ? "start" : "end";
    // Above and below the ring, there is space for one line of any length.
    const names = instance.names.map((line) => clip(line, side === "middle" ? 16 : LABEL_LENGTH.arc));
    const lines = side === "middle" ? [names.join(" ")] : names;
    const above = (lines.length - 1) * LINE_HEIGHT * (y < -60 ? 1 : y > 60 ? 0 : 0.5);
    set(name, { x, y: y + (y < -100 ? -4 : y > 100 ? 10 : 0) - above, "text-anchor": side, transform: "" });
    name.replaceChildren(...lines.map((line, i) => s("tspan", { x, dy: i ? LINE_HEIGHT : 0 }, line)));
  } else {
    const [x, y] = polar(g.outer + 4, at.middle);
    const left = Math.cos(at.middle) < -1e-9;
    const degrees = (at.middle * 180) / Math.PI + (left ? 180 : 0);
    set(name, { x, y, "text-anchor": left ? "end" : "start", "dominant-baseline": "central" });
    set(name, { transform: `rotate(${degrees.toFixed(2)} ${x.toFixed(2)} ${y.toFixed(2)})` });
    const [host, device] = instance.names;
    const suffix = /:\d+$/.exec(device)?.[0] ?? "";
    const isUnique = instance.names.length === 2;
    say(name, isUnique ? `${host}${suffix}`.slice(-LABEL_LENGTH.bar) : instance.id.slice(0, 4));
    name.classList.toggle("leaving", leavingText(instance) !== "");
  }
}

/** Gives each loan its own point on the debtor's used and the creditor's lent memory. */
function spread(g, debts, places) {
  for (const [role, kind] of [["debtor", "own"], ["creditor", "lent"]]) {
    for (const [id, at] of places) {
      const side = debts.filter((debt) => debt[role] === id);
      const [from, to] = g.arcs && at[kind][1] > at[kind][0] ? at[kind] : [at.from, at.to];
      side.forEach((debt, i) => (debt[`${role}At`] = from + ((to - from) * (i + 0.5)) / side.length));
    }
  }
}

const makeLoan = () => s("g", { class: "loan" }, s("title"), s("path"), s("polygon"));

function drawLoan(group, g, debt, all) {
  const largest = Math.max(...all.map((other) => other.blocks));
  const [title, path, head] = group.children;
  const width = 1 + (g.arcs ? 5 : 3) * Math.sqrt(debt.blocks / largest);
  const size = width * 1.2 + (g.arcs ? 5 : 3);
  const start = polar(g.inner - 3, debt.debtorAt);
  const tip = polar(g.inner - 2, debt.creditorAt);
  // The farther apart the endpoints, the closer the curve passes to the center.
  const apart = Math.abs(Math.atan2(Math.sin(debt.creditorAt - debt.debtorAt), Math.cos(debt.creditorAt - debt.debtorAt)));
  const between = [start[0] + tip[0], start[1] + tip[1]];
  const pull = (g.inner * Math.max(0.12, 0.8 - apart / Math.PI)) / Math.max(1, Math.hypot(...between));
  const bend = [between[0] * pull, between[1] * pull];
  const way = Math.atan2(tip[1] - bend[1], tip[0] - bend[0]);
  const back = (length, aside) => [
    tip[0] - length * Math.cos(way) - aside * Math.sin(way),
    tip[1] - length * Math.sin(way) + aside * Math.cos(way),
  ];
  const [a, b, c] = points(start, bend, back(size, 0));
  set(path, { d: `M${a}Q${b} ${c}`, "stroke-width": width.toFixed(2) });
  set(head, { points: points(tip, back(size + 1, size * 0.55), back(size + 1, -size * 0.55)).join(" ") });
  say(title, `${nameOf(debt.debtor)} borrows ${plural(debt.blocks, "rBlock")} of ${nameOf(debt.creditor)}`);
  // Put the label near the debtor, where arrows to the same creditor are still apart.
  debt.label = [0, 1].map((i) => start[i] * 0.49 + bend[i] * 0.42 + tip[i] * 0.09);
}
