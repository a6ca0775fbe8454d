// Renders `/cluster`: memory, instances, loans, links and the prefix cache.

/** Maximum rows in the loan and link tables. */
const LISTED = 8;

/** IDs of the selected instance and of the hovered instance, or null. */
let chosen = null;
let pointed = null;
let sorted = { by: null, down: false };
let cluster = { instances: [], models: [], resident: [], ranks: [], debts: [], creditors: [], borrowing: "", links: [], latency: {}, cache: { prompts: 0, tiers: [] } };

/** Normalizes the `/cluster` JSON, tolerating missing or malformed fields. */
function read(json) {
  const self = text(json?.self);
  const instances = list(json?.instances).map((entry) => {
    const total = num(entry.blocks_total);
    const free = num(entry.blocks_free) ?? 0;
    const lent = num(entry.blocks_lent) ?? 0;
    // As in `distkv status`, the free rBlocks include the cached ones, because those can be evicted.
    const cached = Math.min(free, num(entry.blocks_cached) ?? 0);
    const own = Math.max(0, (total ?? 0) - free - lent);
    return {
      ...entry,
      id: text(entry.id),
      own: text(entry.id) === self && self !== "",
      memory: { total: total ?? 0, known: total !== null, own, lent, cached, free },
    };
  });
  nameAll(instances);
  const links = readLinks(json, instances);
  // `debts` covers the whole cluster, as reported by creditors. This node's `loans` may be newer and take precedence.
  const debts = new Map();
  const add = (entry, all) => {
    const [debtor, creditor] = [text(entry.debtor), text(entry.creditor)];
    const key = `${debtor} ${creditor}`;
    const known = all.get(key) ?? { debtor, creditor, blocks: 0, rtt: links.get(pairOf(debtor, creditor))?.rtt ?? null };
    known.blocks += num(entry.blocks) ?? 0;
    all.set(key, known);
  };
  list(json?.debts).forEach((debt) => add(debt, debts));
  const loans = new Map();
  list(json?.loans).forEach((loan) => add(loan, loans));
  for (const [key, loan] of loans) debts.set(key, loan);
  const latency = json?.latency ?? {};
  const unborrowed = list(json?.waits).find((wait) => text(wait.borrowing) !== "");
  return {
    self,
    creditors: list(json?.creditors),
    borrowing: unborrowed ? `Request ${count(unborrowed.request)} waits and has not borrowed: ${text(unborrowed.borrowing)}.` : "",
    instances,
    models: list(json?.models),
    resident: list(json?.resident),
    ranks: list(json?.ranks),
    latency,
    cache: { prompts: num(json?.cache?.prompt_tokens) ?? 0, tiers: list(json?.cache?.tiers) },
    links: [...links.values()].sort((a, b) => b.rtt - a.rtt),
    debts: [...debts.values()].filter((debt) => debt.blocks > 0),
  };
}

/** Gives each instance its `names`: its host and device, and the start of its ID if another instance has the same. */
function nameAll(instances) {
  const located = (i) => [text(i.host_name).split(".")[0], text(i.device)];
  const counts = new Map();
  for (const place of instances.map((i) => located(i).join(" "))) counts.set(place, (counts.get(place) ?? 0) + 1);
  for (const instance of instances) {
    const names = located(instance);
    if (counts.get(names.join(" ")) > 1) names.push(instance.id.slice(0, 4));
    instance.names = names[0] ? names : [short(instance.id)];
  }
}

/** An instance that has left has only its ID. */
const nameOf = (id) => cluster.instances.find((i) => i.id === id)?.names.join(" ") ?? short(id);
const fullName = (i) => [text(i.model), text(i.host_name), text(i.device), i.id].filter(Boolean).join(", ");

/** Key of a link, independent of direction. */
const pairOf = (a, b) => (a < b ? `${a} ${b}` : `${b} ${a}`);

/**
 * Collects the link of each pair. Every instance reports the round-trip times it
 * measured, with numeric peer IDs; if both ends report one, the slower is used.
 */
function readLinks(json, instances) {
  // IDs have 64 bits but JavaScript numbers keep only 53, so round both sides before comparing.
  const rounded = (id) => (/^[0-9a-f]{1,16}$/.test(id) ? Number(BigInt(`0x${id}`)) : null);
  const byNumber = new Map(instances.map((instance) => [rounded(instance.id), instance.id]));
  const links = new Map();
  const add = (a, b, us, rate) => {
    if (!a || !b || !num(us)) return;
    const key = pairOf(a, b);
    const known = links.get(key) ?? { from: a, to: b, rtt: 0, rate: 0 };
    links.set(key, { ...known, rtt: Math.max(known.rtt, us), rate: Math.max(known.rate, num(rate) ?? 0) });
  };
  for (const instance of instances) {
    for (const link of list(instance.links)) add(instance.id, byNumber.get(link.peer), link.rtt_us, link.mb_s);
  }
  for (const link of list(json?.links)) add(text(link.from), text(link.to), link.rtt_us);
  return links;
}

function memoryText(instance) {
  const { total, own, lent, cached, free } = instance.memory;
  if (!total) return num(instance.lendable_bytes) ? `${bytes(instance.lendable_bytes)} to lend, no loan yet` : "";
  return `${count(own)} of its ${plural(total, "rBlock")} in own use, ${count(lent)} lent, ${count(free)} free (${count(cached)} of them cached)`;
}

/** Draws a memory bar. Its background is the free memory. */
function drawBar(bar, memory) {
  if (!bar.firstChild) bar.append(...OCCUPIED.map((kind) => h("i", { className: kind })));
  const width = (part) => (memory.total > 0 ? `${((100 * part) / memory.total).toFixed(2)}%` : "0");
  OCCUPIED.forEach((kind, i) => (bar.children[i].style.width = width(memory[kind])));
}

/** The tokens that `blocks` of the instance's own rBlocks hold. */
const tokensIn = (instance, blocks) => (num(blocks) ?? 0) * (num(instance.block_tokens) ?? 0);

/** True if a token takes different amounts of memory in different pools. The rule is that of `distkv status`. */
function isMixed(instances) {
  const models = new Set(instances.map((i) => text(i.model)).filter(Boolean));
  return models.size > 1 || instances.some((i) => list(i.other_shapes).length > 0);
}

/** The memory of each model in its own tokens, like the table `TOKENS OF` of `distkv status`. */
function drawMemoryByModel(instances) {
  const reporting = instances.filter((i) => i.borrowable_tokens);
  const names = [...new Set(reporting.map((i) => text(i.model)))].sort();
  const cells = (name) => {
    const own = reporting.filter((i) => text(i.model) === name);
    // Each instance reports for its whole model, but an isolated one cannot borrow.
    const most = (place, kind) => count(Math.max(...own.map((i) => num(i[place]?.[kind]) ?? 0)));
    const free = (place) => `${most(place, "free")} of ${most(place, "total")}`;
    const borrowed = own.reduce((all, i) => all + tokensIn(i, i.blocks_borrowed), 0);
    return [name, free("model_tokens"), free("borrowable_tokens"), count(borrowed)];
  };
  $("by-model").hidden = names.length === 0;
  follow($("by-model-rows"), names.map(cells), ([name]) => name, (values) => {
    return h("tr", {}, ...values.map(() => h("td")));
  }, (row, values) => values.forEach((value, i) => say(row.cells[i], value)));
}

function drawMemory({ instances }) {
  const mixed = isMixed(instances);
  drawMemoryByModel(mixed ? instances : []);
  $("all").hidden = $("legend").hidden = mixed;
  const all = { total: 0, own: 0, lent: 0, cached: 0, free: 0 };
  for (const i of instances) for (const kind in all) all[kind] += tokensIn(i, i.memory[kind]);
  const room = all.total && !mixed ? `, room for ${plural(all.total, "token")}` : "";
  // A lender without loans reports its bytes even if they are divided into rBlocks, which `all` has counted. The table
  // by model counts all lenders.
  const more = mixed ? 0 : sum(instances.filter((i) => !i.memory.total), "lendable_bytes");
  say($("memory-title"), `${plural(instances.length, "instance")}${room}${more ? `, ${bytes(more)} more to lend` : ""}`);
  const rate = sum(instances, "tokens_s");
  say($("load"), `${count(sum(instances, "running"))} running, ${count(sum(instances, "waiting"))} waiting, ${plural(rate, "token")}/s`);
  drawBar($("all"), all);
  const kinds = [["own", "own use"], ["lent", "lent"], ["free", "free"], ["cached", "of which cached"]];
  follow($("legend"), kinds, ([kind]) => kind, ([kind, name]) => {
    return h("li", {}, h("i", { className: kind }), `${name} `, h("b"), h("span"));
  }, (item, [kind]) => {
    say(item.querySelector("b"), count(all[kind]));
    say(item.querySelector("span"), ` tokens ${share(all[kind], all.total) && `(${share(all[kind], all.total)})`}`);
  });
}

const COLUMNS = [
  ["Instance", (i) => i.names.join(" ")],
  ["Memory", (i) => (i.memory.total ? (i.memory.own + i.memory.lent) / i.memory.total : -1)],
  ["Free", (i) => (i.memory.known ? i.memory.free : null)],
  ["Borrowed", (i) => num(i.blocks_borrowed)],
  ["Running", (i) => num(i.running)],
  ["Waiting", (i) => num(i.waiting)],
  ["Tokens/s", (i) => num(i.tokens_s)],
];

function drawHeads() {
  follow($("heads"), COLUMNS, ([name]) => name, ([name]) => {
    const button = h("button", { textContent: name, title: `Sort by ${name.toLowerCase()}` });
    button.addEventListener("click", () => {
      // Clicks cycle through the default direction, the reverse, and the server's order.
      if (sorted.by !== name) sorted = { by: name, down: name !== "Instance" };
      else if (sorted.down === (name !== "Instance")) sorted.down = !sorted.down;
      else sorted = { by: null, down: false };
      draw();
    });
    return h("th", { scope: "col" }, button);
  }, (head, [name]) => {
    if (sorted.by === name) head.setAttribute("aria-sort", sorted.down ? "descending" : "ascending");
    else head.removeAttribute("aria-sort");
  });
}

function inOrder(instances) {
  const column = COLUMNS.find(([name]) => name === sorted.by);
  // Those without a model come last.
  const byModel = (a, b) => !a.model - !b.model || text(a.model).localeCompare(text(b.model));
  if (!column) return cluster.models.length > 1 ? [...instances].sort(byModel) : instances;
  const value = (i) => column[1](i) ?? -1;
  const order = (a, b) => (value(a) < value(b) ? -1 : value(a) > value(b) ? 1 : 0);
  return [...instances].sort((a, b) => (sorted.down ? order(b, a) : order(a, b)));
}

const leavingText = (i) => (i.state && i.state !== "serving" ? text(i.state) : "");
const lendsOnly = (i) => i.role === "lender" && ["", "draining"].includes(leavingText(i));
const whatText = (i) => [text(i.model), i.own ? "this node" : lendsOnly(i) ? "lends only" : ""].filter(Boolean).join(", ");

function drawInstances({ instances }) {
  drawHeads();
  const rows = inOrder(instances);
  // Roving tabindex: Tab reaches one row, and the arrow keys move between rows.
  const stop = rows.find((i) => i.id === chosen) ?? rows[0];
  const held = $("rows").contains(document.activeElement);
  follow($("rows"), rows, (i) => i.id, (instance) => {
    const row = h("tr", {}, h("td", {}, h("button"), h("span", { className: "what" }), h("span", { className: "what leaving" })));
    row.append(h("td", {}, h("span", { className: "bar" })), ...COLUMNS.slice(2).map(() => h("td")));
    row.addEventListener("click", () => choose(instance.id));
    row.addEventListener("pointerenter", () => near(instance.id));
    row.addEventListener("pointerleave", () => near(null));
    return row;
  }, (row, instance) => {
    const [button, what, leaving] = row.cells[0].children;
    if (!held) button.tabIndex = instance === stop ? 0 : -1;
    button.setAttribute("aria-pressed", instance.id === chosen);
    button.classList.toggle("self", instance.own);
    button.classList.toggle("leaving", leavingText(instance) !== "");
    row.cells[0].title = fullName(instance);
    say(button, instance.names.join(" "));
    say(what, whatText(instance));
    say(leaving, leavingText(instance));
    const bar = row.cells[1].firstChild;
    drawBar(bar, instance.memory);
    bar.title = memoryText(instance);
    COLUMNS.slice(2).forEach(([, value], i) => say(row.cells[i + 2], count(value(instance))));
    if (!instance.memory.total && num(instance.lendable_bytes)) say(row.cells[2], bytes(instance.lendable_bytes));
    row.classList.toggle("chosen", instance.id === chosen);
  });
}

/** Draws a table with one row per pair of instances. */
function drawPairs(body, note, pairs, sign, of, empty) {
  const shown = pairs.slice(0, LISTED);
  follow(body, shown, (pair) => `${pair.from} ${pair.to}`, (pair) => {
    const id = (name) => h("span", { className: "id", title: name });
    const arrow = h("span", { className: "arrow", textContent: sign });
    return h("tr", {}, h("td", {}, id(pair.from), arrow, id(pair.to)), h("td"), h("td"));
  }, (row, pair) => {
    for (const name of row.querySelectorAll(".id")) say(name, nameOf(name.title));
    of(pair).forEach((value, i) => say(row.cells[i + 1], value));
  });
  const rest = pairs.length - shown.length;
  say(note, pairs.length ? (rest ? `and ${count(rest)} more` : "") : empty);
}

function drawLoansAndLinks({ debts, links }) {
  const about = (a, b) => !chosen || a === chosen || b === chosen;
  const loans = debts.filter((d) => about(d.debtor, d.creditor)).sort((a, b) => b.blocks - a.blocks);
  const pairs = loans.map((loan) => ({ ...loan, from: loan.debtor, to: loan.creditor }));
  drawPairs($("loans"), $("loans-note"), pairs, "→", (p) => ["", plural(p.blocks, "rBlock")], "Nothing is lent.");
  const shown = links.filter((link) => about(link.from, link.to));
  const middle = shown[Math.floor(shown.length / 2)];
  say($("links-title"), shown.length > LISTED ? `Links, slowest first; median ${duration(middle.rtt)}` : "Links");
  const rate = (link) => (link.rate ? `${Number((link.rate / 1e3).toPrecision(3))} GB/s` : "");
  drawPairs($("links"), $("links-note"), shown, "–", (l) => [rate(l), duration(l.rtt)], "No round trip is measured yet.");
}

/** Lists the creditors that are avoided first, and then those that add the most to a step. */
function drawPrices({ self, creditors, borrowing }) {
  $("prices").hidden = creditors.length === 0 && borrowing === "";
  const weight = (c) => (num(c.avoided_ms) === null ? (num(c.adds_ms) ?? 0) + (num(c.blocks) > 0) : Number.MAX_VALUE);
  const pairs = creditors.map((c) => ({ ...c, from: self, to: text(c.id) })).sort((a, b) => weight(b) - weight(a));
  const ms = (value) => duration(1e3 * (num(value) ?? 0));
  const cells = (c) => {
    if (num(c.avoided_ms) !== null) return [text(c.last_failure), `avoided for ${count(Math.ceil(c.avoided_ms / 1e3))} s`];
    return [`replies in ${ms(c.reply_ms)}`, num(c.blocks) ? `adds ${ms(c.adds_ms)} to a step` : "unused"];
  };
  drawPairs($("creditors"), $("creditors-note"), pairs, "→", cells, "");
  say($("borrowing"), borrowing);
}

/** One model that all its nodes have loaded needs no table. */
function drawModels({ models }) {
  $("models").hidden = models.length <= 1 && models.every((model) => model.nodes === model.instances);
  const loading = (model) => (Array.isArray(model.loading) ? model.loading : []).map((percent) => `${count(percent)}%`);
  const cells = (model) => [
    text(model.name),
    `${count(model.instances)} of ${count(model.nodes)}`,
    loading(model).join(", "),
    ...[model.queued, model.running, model.waiting, model.tokens_s].map((value) => count(value)),
  ];
  follow($("model-rows"), models, (model) => text(model.name), (model) => {
    return h("tr", {}, ...cells(model).map(() => h("td")));
  }, (row, model) => cells(model).forEach((value, i) => say(row.cells[i], value)));
}

/** The models that share this node's device. */
function drawResident({ resident }) {
  $("resident").hidden = resident.length === 0;
  const sizes = ["weight_bytes", "kv_bytes", "kv_used_bytes", "kv_lent_bytes", "kv_borrowed_bytes"];
  const cells = (model) => [text(model.name), ...sizes.map((size) => bytes(num(model[size]) ?? 0))];
  follow($("resident-rows"), resident, (model) => text(model.name), (model) => {
    return h("tr", {}, ...cells(model).map(() => h("td")));
  }, (row, model) => cells(model).forEach((value, i) => say(row.cells[i], value)));
}

function drawCache({ cache }) {
  $("cache").hidden = cache.tiers.length === 0;
  const cells = (tier) => [
    text(tier.tier),
    num(tier.capacity_bytes) ? `${bytes(num(tier.used_bytes) ?? 0)} of ${bytes(tier.capacity_bytes)}` : "",
    count(tier.hit_tokens),
    share(num(tier.hit_tokens) ?? 0, cache.prompts),
    bytes(num(tier.hit_bytes) ?? 0),
    num(tier.mean_latency_ms) === null ? "" : duration(1e3 * tier.mean_latency_ms),
  ];
  follow($("tiers"), cache.tiers, (tier) => text(tier.tier), (tier) => {
    return h("tr", {}, ...cells(tier).map(() => h("td")));
  }, (row, tier) => cells(tier).forEach((value, i) => say(row.cells[i], value)));
}

const hostText = (host) => (num(host?.total) ? `${count(host.cached)} of ${plural(host.total, "rBlock")} cached, ${count(host.lent)} lent` : "");

function drawChosen({ instances, ranks }) {
  const instance = instances.find((i) => i.id === chosen);
  $("chosen").hidden = !instance;
  if (!instance) return;
  say($("chosen-title"), `Instance ${instance.id}`);
  const tiers = list(instance.tiers).filter((tier) => num(tier.total));
  const facts = [
    ["Model", text(instance.model)],
    ["Host", text(instance.host_name)],
    ["Device", text(instance.device)],
    ["Address", text(instance.http)],
    ["State", text(instance.state)],
    ["Ranks", layoutText(instance)],
    ...(instance.own ? ranks.map((rank) => [`Rank ${count(rank.rank)}`, rankText(rank)]) : []),
    ["Memory", memoryText(instance)],
    ...(tiers.length > 1 ? tiers.map((t) => [`On ${text(t.tier)}`, `${count(t.free)} of ${count(t.total)} free`]) : []),
    ["Host tier", hostText(instance.host_tier)],
    ["May lend", num(instance.lend_cap) ? plural(instance.lend_cap, "rBlock") : ""],
    ["Tokens per rBlock", count(instance.block_tokens)],
  ].filter(([, value]) => value !== "");
  follow($("facts"), facts, ([name]) => name, ([name]) => {
    return h("div", {}, h("dt", { textContent: name }), h("dd"));
  }, (fact, [name, value]) => {
    const address = name === "Address" && !instance.own ? pageOf(value) : null;
    if (!address) return say(fact.lastChild, value);
    if (fact.lastChild.firstChild?.href !== address) {
      fact.lastChild.replaceChildren(h("a", { href: address, textContent: value }));
    }
  });
}

function layoutText({ tensor_parallel_size: tensor, pipeline_parallel_size: stages }) {
  return num(tensor) * num(stages) > 1 ? `${plural(stages, "stage")} of ${plural(tensor, "rank")}` : "";
}

function rankText(rank) {
  return `${text(rank.host)}, layers ${count(rank.first_layer)} to ${count(rank.last_layer)}`;
}

/** URL of another node's dashboard, or null if `http` is not a valid host:port. */
function pageOf(http) {
  return /^[\w.\-[\]:]+:\d+$/.test(http) && URL.canParse(`http://${http}/`) ? new URL(`http://${http}/`).href : null;
}

function choose(id) {
  chosen = id === chosen ? null : id;
  draw();
}

/** Highlights the loans of the hovered instance, or else of the selected one. */
function near(id) {
  pointed = id;
  const of = pointed ?? chosen;
  const loans = cluster.debts.filter((d) => d.debtor === of || d.creditor === of);
  const known = new Set([of, ...loans.flatMap((d) => [d.debtor, d.creditor])]);
  for (const layer of ["ring-loans", "ring-labels"]) {
    for (const [key, loan] of kept.get($(layer)) ?? []) {
      loan.classList.toggle("dim", of !== null && !key.split(" ").includes(of));
    }
  }
  for (const [key, instance] of kept.get($("ring-instances")) ?? []) {
    instance.classList.toggle("dim", of !== null && !known.has(key));
  }
  for (const [key, row] of kept.get($("rows")) ?? []) row.classList.toggle("near", key === pointed);
}

function draw() {
  if (chosen && !cluster.instances.some((i) => i.id === chosen)) chosen = null;
  $("main").hidden = false;
  $("cluster").classList.toggle("many", cluster.instances.length > ARCS);
  drawMemory(cluster);
  drawRing(cluster.instances, cluster.debts);
  drawInstances(cluster);
  drawChosen(cluster);
  drawLoansAndLinks(cluster);
  drawPrices(cluster);
  drawModels(cluster);
  drawResident(cluster);
  drawCache(cluster);
  near(pointed);
}

$("unchoose").addEventListener("click", () => choose(chosen));
$("rows").addEventListener("keydown", (event) => {
  const buttons = [...$("rows").querySelectorAll("button")];
  const at = buttons.indexOf(document.activeElement);
  const to = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: buttons.length - 1 }[event.key];
  if (event.key === "Escape" && chosen) choose(chosen);
  if (at < 0 || to === undefined || !buttons[to]) return;
  event.preventDefault();
  buttons[at].tabIndex = -1;
  buttons[to].tabIndex = 0;
  buttons[to].focus();
});
