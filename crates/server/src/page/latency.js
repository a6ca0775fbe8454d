// Latency histograms from /metrics, since startup or for the last minute.

/** Metric name, title, and key in `/cluster` (which has exact percentiles since startup). */
const HISTOGRAMS = [
  ["time_to_first_token", "First token", "time_to_first_token"],
  ["inter_token_latency", "Between tokens", "inter_token"],
  ["e2e_request_latency", "Whole request", "e2e"],
];
const MINUTE = 60_000;

/** Recent scrapes of /metrics, oldest first. */
let scrapes = [];

/** Parses each histogram into non-cumulative `{to, count}` buckets, with `to` in seconds. */
function readHistograms(metrics) {
  const found = new Map(HISTOGRAMS.map(([name]) => [name, []]));
  for (const [, name, to, value] of metrics.matchAll(/^(\w+)_seconds_bucket\{le="([^"]+)"\} (\S+)/gm)) {
    found.get(name)?.push({ to: to === "+Inf" ? Infinity : Number(to), count: Number(value) });
  }
  for (const buckets of found.values()) {
    for (let i = buckets.length - 1; i > 0; i--) buckets[i].count -= buckets[i - 1].count;
  }
  return found;
}

/** Estimates quantile `q` in seconds by interpolating within a bucket. */
function quantile(buckets, q) {
  let rest = q * buckets.reduce((all, bucket) => all + bucket.count, 0);
  for (const [i, { to, count }] of buckets.entries()) {
    const from = buckets[i - 1]?.to ?? 0;
    if (rest <= count && count > 0) return to === Infinity ? from : from + ((to - from) * rest) / count;
    rest -= count;
  }
  return null;
}

function drawLatency(metrics) {
  const now = Date.now();
  if (metrics !== null) {
    // The window starts at the newest scrape that is at least a minute old.
    const start = Math.max(0, scrapes.findLastIndex((scrape) => now - scrape.at >= MINUTE));
    scrapes = [...scrapes.slice(start), { at: now, found: readHistograms(metrics) }];
  }
  const last = scrapes.at(-1)?.found;
  const first = $("span").value === "minute" ? scrapes[0]?.found : null;
  follow($("histograms"), HISTOGRAMS, ([name]) => name, ([, title]) => {
    return h("div", {}, h("h3", { textContent: title }), h("p"), h("div", { className: "columns" }), h("div", { className: "edges" }));
  }, (figure, [name, , exact]) => {
    const before = first?.get(name) ?? [];
    // Counts go down when the node restarts, so clamp at zero.
    const since = (bucket, i) => Math.max(0, bucket.count - (before[i]?.count ?? 0));
    const buckets = (last?.get(name) ?? []).map((bucket, i) => ({ to: bucket.to, count: since(bucket, i) }));
    drawHistogram(figure, buckets, first ? null : cluster.latency[exact]);
  });
}

function drawHistogram(figure, buckets, exact) {
  const [, words, columns, edges] = figure.children;
  const all = buckets.reduce((n, bucket) => n + bucket.count, 0);
  const time = (q, ms) => duration(num(ms) !== null ? ms * 1e3 : (quantile(buckets, q) ?? 0) * 1e6);
  say(words, all ? `median ${time(0.5, exact?.p50_ms)}, 99 % below ${time(0.99, exact?.p99_ms)}` : "none");
  // Trim empty buckets at both ends, keeping one on each side.
  const from = Math.max(0, buckets.findIndex((bucket) => bucket.count > 0) - 1);
  const shown = all ? buckets.slice(from, buckets.findLastIndex((bucket) => bucket.count > 0) + 2) : [];
  const most = Math.max(1, ...shown.map((bucket) => bucket.count));
  follow(columns, shown, (bucket) => `${bucket.to}`, () => h("i"), (column, { to, count: n }) => {
    column.style.height = n ? `max(2px, ${((100 * n) / most).toFixed(1)}%)` : "0";
    column.title = `${count(n)} ${to === Infinity ? "above the last bound" : `up to ${duration(to * 1e6)}`}`;
  });
  const step = Math.ceil((shown.length * 50) / Math.max(50, columns.clientWidth));
  follow(edges, shown, (bucket) => `${bucket.to}`, () => h("span", {}, h("b")), (edge, { to }) => {
    const i = shown.findIndex((bucket) => bucket.to === to);
    say(edge.firstChild, i < shown.length - 1 && i % step === 0 ? duration(to * 1e6) : "");
  });
}

$("span").addEventListener("change", () => drawLatency(null));
