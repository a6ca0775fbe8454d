// Polls the node every second and shows the connection status.

const EVERY = 1000;
const PATIENCE = 8000;

let key = store("distkv.key");
/** Time of the last successful poll. */
let heard = null;
const opened = Date.now();
document.title = `DistKV ${location.host}`;

/** Fetches with the API key; a non-2xx response throws with the server's error message. */
async function request(path, options = {}) {
  const headers = { ...options.headers, ...(key && { Authorization: `Bearer ${key}` }) };
  const response = await fetch(path, { ...options, headers });
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  const error = new Error(text(body?.error?.message) || `the server answered ${response.status}`);
  error.status = response.status;
  throw error;
}

const ask = async (path) => (await request(path, { signal: AbortSignal.timeout(PATIENCE) })).json();

/** Shows or hides the API key form. */
function wantKey(wanted) {
  const form = $("key");
  if (wanted && form.hidden) {
    say($("key-why"), key ? "This server does not accept that API key." : "This server asks for its API key. By default, `distkv key` prints it.");
    form.hidden = false;
    $("key-field").focus();
  } else if (!wanted) {
    form.hidden = true;
  }
}

function tellLive(error) {
  const live = $("live");
  const missing = error?.status === 401;
  wantKey(missing);
  document.body.classList.toggle("stale", Boolean(error));
  live.className = error ? (missing ? "" : "no") : "yes";
  if (!error) return say(live, `live from ${location.host}`);
  if (missing) return say(live, "locked");
  const since = new Date(heard ?? opened).toLocaleTimeString();
  const why = error.status ? `${location.host} says: ${error.message}.` : `No answer from ${location.host} since ${since}.`;
  say(live, `${why} Trying again.${heard ? " What you see is from then." : ""}`);
}

/** Changes when a node restarts, or a model comes or goes. */
const modelsKey = () => JSON.stringify([cluster.self, [...new Set(cluster.instances.map((i) => text(i.model)))].sort()]);

async function poll() {
  try {
    const [json, metrics] = await Promise.all([
      ask("cluster"),
      request("metrics", { signal: AbortSignal.timeout(PATIENCE) }).then((r) => r.text()).catch(() => null),
    ]);
    const before = modelsKey();
    cluster = read(json);
    draw();
    drawLatency(metrics);
    const mayHaveChanged = heard === null || before !== modelsKey() || document.body.classList.contains("stale");
    // A node may learn a model's name later than it sees the instance, so keep asking for a model that is missing.
    if (mayHaveChanged || !isAvailable()) await findModel();
    if (model === null) showOtherModels();
    heard = Date.now();
    tellLive(null);
  } catch (error) {
    tellLive(error);
  }
}

$("key").addEventListener("submit", (event) => {
  event.preventDefault();
  key = $("key-field").value.trim();
  store("distkv.key", key);
  $("key-field").value = "";
  $("key").hidden = true;
  poll();
});

for (;;) {
  // Do not poll while the tab is hidden.
  if (!document.hidden) await poll();
  await new Promise((resolve) => setTimeout(resolve, EVERY));
}
