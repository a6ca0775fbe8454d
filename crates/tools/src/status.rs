//! `distkv status`: prints one node's view of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use distkv_support::web::{Trust, hint};
use distkv_support::{Bytes, terminal};
use serde_json::Value;

use crate::table::{clean, keyed_table, table};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of planned migrations to show, newest first.
const DECISIONS: usize = 8;
/// Number of requests to list for each kind of wait, longest wait first.
const WAITERS: usize = 8;

/// Show the cluster: instances, memory, load, waiting requests, cache, loans, links.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  distkv status\n  distkv status --url http://node7:8000 --watch\n  \
                        distkv status --json | jq .loans")]
pub struct Args {
    /// URL of any node in the cluster.
    #[arg(long, env = "DISTKV_URL", default_value = "http://127.0.0.1:8000")]
    pub url: String,
    /// Print the node's raw JSON.
    #[arg(long)]
    pub json: bool,
    /// Refresh every second until interrupted.
    #[arg(long)]
    pub watch: bool,
    /// API key, unless the server is your own on this host; `distkv key` prints the default one.
    #[arg(long, env = "DISTKV_API_KEY", hide_env_values = true)]
    pub api_key: Option<String>,
    #[command(flatten)]
    pub trust: Trust,
}

/// Prints the cluster's state on stdout.
pub fn run(args: Args) -> anyhow::Result<()> {
    let agent = args.trust.agent(&args.url, Some(REQUEST_TIMEOUT))?;
    loop {
        let cluster = fetch(&agent, &args)?;
        let text = if args.json { format!("{cluster}\n") } else { render(&cluster) };
        let show = if args.watch && !args.json { terminal::redraw } else { distkv_support::write_stdout };
        match show(&text) {
            // A closed pipe, as in `status --watch | head`, is not an error.
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(()),
            written => written.context("cannot write the status")?,
        }
        if !args.watch {
            return Ok(());
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// Fetches `/cluster` from the node at `url`.
pub(super) fn cluster(url: String, api_key: Option<String>, trust: Trust) -> anyhow::Result<Value> {
    fetch(&trust.agent(&url, Some(REQUEST_TIMEOUT))?, &Args { url, json: true, watch: false, api_key, trust })
}

fn fetch(agent: &ureq::Agent, args: &Args) -> anyhow::Result<Value> {
    let base = args.url.trim_end_matches('/');
    let url = if base.contains("://") { format!("{base}/cluster") } else { format!("http://{base}/cluster") };
    let mut request = agent.get(&url);
    if let Some(key) = &args.api_key {
        request = request.header("Authorization", format!("Bearer {key}"));
    }
    let mut response = request.call().map_err(|error| match hint(&error) {
        "" => anyhow!("cannot reach {url} ({error}); check that a node is running there, or set --url"),
        hint => anyhow!("cannot reach {url} ({error}){hint}"),
    })?;
    let status = response.status();
    let body = response.body_mut().read_to_string().with_context(|| format!("incomplete response from {url}"))?;
    let json: Result<Value, _> = serde_json::from_str(&body);
    if !status.is_success() {
        let message = json.ok().and_then(|body| body.pointer("/error/message")?.as_str().map(str::to_owned));
        bail!("{url} returned {status}{}", message.map_or(String::new(), |message| format!(": {message}")));
    }
    json.with_context(|| format!("{url} did not return JSON; is it a distkv node?"))
}

/// The GPU features of the node that was asked, with the reason for each that is off.
fn gpu_features(features: &[Value]) -> String {
    let (on, off): (Vec<_>, Vec<_>) = features.iter().partition(|feature| feature["on"] == true);
    if on.is_empty() {
        return String::new();
    }
    let names: Vec<_> = on.iter().map(|feature| text(&feature["name"])).collect();
    let reason =
        |it: &&Value| format!("  {} is off: {}: {}\n", text(&it["name"]), text(&it["verdict"]), text(&it["detail"]));
    format!("\nGPU features of this node: {}\n{}", names.join(", "), off.iter().map(reason).collect::<String>())
}

/// What the model or an option rules out on the node that was asked.
fn unused_features(features: &[Value]) -> String {
    let lines = features.iter().map(|it| format!("  {}: {}\n", text(&it["feature"]), text(&it["reason"])));
    if features.is_empty() { String::new() } else { format!("\nNot used by this node:\n{}", String::from_iter(lines)) }
}

/// Empty unless the node takes adapters or new weights.
fn updates(updates: &Value) -> String {
    let Some(adapters) = updates["adapters"].as_array() else { return String::new() };
    let names =
        if adapters.is_empty() { "none".into() } else { adapters.iter().map(text).collect::<Vec<_>>().join(", ") };
    let pause = if updates["is_paused"] == true { "PAUSED; " } else { "" };
    let progress = match (updates["failure"].is_string(), updates["is_catching_up"] == true) {
        (true, _) => format!("; CANNOT CATCH UP: {}", text(&updates["failure"])),
        (false, true) => "; catching up".into(),
        (false, false) => String::new(),
    };
    format!("\n{pause}weights: {}; adapters: {names}{progress}\n", text(&updates["weight_version"]))
}

/// Formats `/cluster` as a line for each node, a summary, and one table per list.
fn render(cluster: &Value) -> String {
    let list = |name: &str| cluster[name].as_array().map(Vec::as_slice).unwrap_or_default();
    let instances = list("instances");
    let name = |id: &Value| instance_name(instances, id);
    let mut out = String::from_iter(list("problems").iter().map(|problem| format!("PROBLEM: {}\n", text(problem))));
    out += &(nodes(instances) + "\n" + &summary(cluster, instances));
    out += &table(
        &[
            "INSTANCE", "HOST", "DEVICE", "RANK", "MODEL", "BLOCKS", "FREE", "CACHED", "LENT", "BORROWED", "TOKENS",
            "ROW AGE",
        ],
        by_model(instances).map(|instance| instance_row(cluster, instance)),
    );
    out += &models(list("models"));
    out += &resident(list("resident"));
    out += &name_conflicts(list("name_conflicts"));
    out += &memory_by_model(instances);
    out += &updates(&cluster["updates"]);
    out += &in_flight(list("in_flight"));
    out += &waits(list("waits"));
    out += &creditors(list("creditors"), instances);
    out += &layouts(instances);
    out += &ranks(list("ranks"));
    out += &gpu_features(list("gpu_features"));
    out += &unused_features(list("unused_features"));
    out += &host_tiers(instances);
    out += &cache(&cluster["cache"]);
    out += &section(
        &["LOAN", "DEBTOR", "", "CREDITOR", "REQUEST", "BLOCKS", "EPOCH"],
        list("loans").iter().map(|loan| {
            let cell = |key: &str| text(&loan[key]);
            vec![
                cell("id"),
                name(&loan["debtor"]),
                "->".into(),
                name(&loan["creditor"]),
                cell("request"),
                cell("blocks"),
                cell("epoch"),
            ]
        }),
    );
    out += &section(
        &["DEBTOR", "", "CREDITOR", "BLOCKS"],
        list("debts")
            .iter()
            .map(|debt| vec![name(&debt["debtor"]), "owes".into(), name(&debt["creditor"]), text(&debt["blocks"])]),
    );
    out += &section(
        &["FROM", "", "TO", "TRANSPORT", "RTT"],
        list("links").iter().map(|link| {
            let rtt = measurement(&link["rtt_us"], "us");
            vec![name(&link["from"]), "->".into(), name(&link["to"]), text(&link["transport"]), rtt]
        }),
    );
    out += &paths(list("paths"), instances);
    out += &section(
        &["PLANNED", "REQUEST", "BLOCKS", "FROM", "", "TO", "WHY", "BECAUSE"],
        list("decisions").iter().take(DECISIONS).map(|decision| {
            let cell = |key: &str| text(&decision[key]);
            let age = decision["age_ms"].as_u64().map_or("-".into(), |ms| format!("{} s", ms / 1000));
            let from = name(&decision["from"]);
            let to = name(&decision["to"]);
            vec![age, cell("request"), cell("blocks"), from, "->".into(), to, cell("why"), cell("because")]
        }),
    );
    if let Some(latency) = cluster["latency"].as_object().filter(|map| map.values().any(|l| l["count"] != 0)) {
        out += &section(
            &["LATENCY OF THIS NODE", "COUNT", "P50", "P90", "P99", "MAX"],
            latency.iter().map(|(name, figures)| {
                let mut row = vec![clean(name), text(&figures["count"])];
                row.extend(["p50_ms", "p90_ms", "p99_ms", "max_ms"].map(|key| measurement(&figures[key], "ms")));
                row
            }),
        );
    }
    for name in ["moves", "recovery", "requests"] {
        let Some(figures) = cluster[name].as_object().filter(|map| map.values().any(|n| *n != 0)) else { continue };
        out += &format!("\n{name}:");
        for (name, value) in figures {
            out += &format!(" {} {}", clean(name), text(value));
        }
        out += "\n";
    }
    out
}

/// One line for each name under which instances serve different weights.
fn name_conflicts(conflicts: &[Value]) -> String {
    let version = |weights: &Value| {
        let instances = weights["instances"].as_array().into_iter().flatten().map(text);
        format!("{} at {}", text(&weights["hash"]), Vec::from_iter(instances).join(", "))
    };
    let line = |conflict: &Value| {
        let weights = Vec::from_iter(conflict["weights"].as_array().into_iter().flatten().map(version));
        format!("\nDIFFERENT WEIGHTS share the name {}: {}\n", text(&conflict["name"]), weights.join("; "))
    };
    conflicts.iter().map(line).collect()
}

/// Table of the cluster's models; empty if it has only one, which all its nodes have loaded.
fn models(models: &[Value]) -> String {
    let row = |model: &Value| {
        let loads = model["loading"].as_array().into_iter().flatten().map(|percent| format!("{}%", text(percent)));
        let cells = |names: &[&str]| Vec::from_iter(names.iter().map(|name| text(&model[name])));
        let loading = vec![clean(&Vec::from_iter(loads).join(" "))];
        [cells(&["name", "nodes", "instances"]), loading, cells(&["queued", "running", "waiting", "tokens_s"])].concat()
    };
    let is_plain = matches!(models, [model] if model["nodes"] == model["instances"]);
    let heads = ["MODEL", "NODES", "LOADED AT", "LOADING", "WAITING FOR A LOAD", "RUNNING", "WAITING", "TOK/S"];
    section(&heads, models.iter().filter(|_| !is_plain).map(row))
}

/// Table of the models that share the queried node's device; empty if it can hold only one.
fn resident(models: &[Value]) -> String {
    let row = |model: &Value| {
        let size = |name: &str| model[name].as_u64().map_or("-".into(), |bytes| Bytes(bytes as usize).to_string());
        let sizes = ["weight_bytes", "kv_bytes", "kv_used_bytes", "kv_lent_bytes", "kv_borrowed_bytes"].map(size);
        [text(&model["name"]), text(&model["instance"])].into_iter().chain(sizes).collect()
    };
    section(&["RESIDENT HERE", "INSTANCE", "WEIGHTS", "KV POOL", "IN USE", "LENT", "BORROWED"], models.iter().map(row))
}

/// Table of the oldest requests of the queried node's clients; empty if there are none.
fn in_flight(requests: &[Value]) -> String {
    let row = |request: &Value| {
        let age = request["age_ms"].as_f64().map_or("-".into(), |ms| format!("{:.1} s", ms / 1e3));
        let mut cells = ["request_id", "key", "stage", "output_tokens"].map(|name| text(&request[name]));
        cells[2] += if request["background"] == true { " (background)" } else { "" };
        cells.into_iter().chain([age, text(&request["runner"])]).collect()
    };
    section(&["REQUEST", "KEY", "STAGE", "OUTPUT", "AGE", "RUNNER"], requests.iter().take(WAITERS).map(row))
}

/// Table of the queried instance's waiting requests; empty if there are none. A long queue is summarized.
fn waits(waits: &[Value]) -> String {
    let mut rows = Vec::new();
    let mut counts = BTreeMap::<_, usize>::new();
    for wait in waits {
        let description = text(&wait["description"]) + if wait["stuck"] == true { " (stuck)" } else { "" };
        let count = counts.entry(description.clone()).or_default();
        *count += 1;
        if *count <= WAITERS {
            let waited = wait["waited_ms"].as_f64().map_or("-".into(), |ms| format!("{:.1} s", ms / 1e3));
            rows.push(vec![text(&wait["request"]), text(&wait["tokens"]), waited, description]);
        }
    }
    for (description, count) in counts.into_iter().filter(|(_, count)| *count > WAITERS) {
        rows.push(vec![format!("{} more", count - WAITERS), "-".into(), "-".into(), description]);
    }
    let explain =
        |wait: &Value| format!("request {} has not borrowed: {}\n", text(&wait["request"]), text(&wait["borrowing"]));
    let reasons: String = waits.iter().filter(|wait| wait["borrowing"].is_string()).map(explain).collect();
    section(&["WAITING HERE", "TOKENS", "WAITED", "FOR"], rows.into_iter()) + &reasons
}

/// Table of what each creditor costs the queried instance; empty if it has none.
fn creditors(creditors: &[Value], instances: &[Value]) -> String {
    let row = |creditor: &Value| {
        let failures = text(&creditor["failures"]);
        let reason = text(&creditor["last_failure"]);
        let state = match creditor["avoided_ms"].as_u64() {
            Some(ms) => format!("avoided for {} s: {reason}", ms.div_ceil(1000)),
            None if creditor["failures"].as_u64() > Some(0) => format!("failures: {failures}; the last: {reason}"),
            None => String::new(),
        };
        let times = ["reply_ms", "surcharge_ms", "adds_ms"].map(|name| measurement(&creditor[name], "ms"));
        [instance_name(instances, &creditor["id"]), text(&creditor["blocks"])]
            .into_iter()
            .chain(times)
            .chain([state])
            .collect()
    };
    let heads = ["CREDITOR OF THIS NODE", "BORROWED", "REPLIES IN", "OF THAT, SURCHARGE", "ADDS TO A STEP", "TROUBLE"];
    section(&heads, creditors.iter().map(row))
}

/// Table of the instances that have several ranks; empty if there are none.
fn layouts(instances: &[Value]) -> String {
    let columns = ["id", "tensor_parallel_size", "pipeline_parallel_size"];
    let is_parallel = |instance: &&Value| columns[1..].iter().any(|size| instance[size].as_u64() > Some(1));
    let row = |instance: &Value| columns.map(|name| text(&instance[name])).to_vec();
    section(&["INSTANCE", "TENSOR SIZE", "PIPELINE SIZE"], instances.iter().filter(is_parallel).map(row))
}

/// Table of the queried instance's ranks; empty unless it has several.
fn ranks(ranks: &[Value]) -> String {
    let row = |rank: &Value| {
        let layers = format!("{}-{}", text(&rank["first_layer"]), text(&rank["last_layer"]));
        let cells = ["rank", "host", "pid", "stage", "tensor_rank"].map(|name| text(&rank[name]));
        cells.into_iter().chain([layers, size(&rank["weight_bytes"])]).collect()
    };
    let header = ["RANK OF THIS INSTANCE", "HOST", "PID", "STAGE", "TENSOR RANK", "LAYERS", "WEIGHTS"];
    section(&header, ranks.iter().map(row))
}

/// Table of the host memory behind GPUs, in rBlocks; empty if no instance has any.
fn host_tiers(instances: &[Value]) -> String {
    let row = |instance: &Value| {
        let counts = ["total", "free", "cached", "lent"].map(|name| text(&instance["host_tier"][name]));
        std::iter::once(text(&instance["id"])).chain(counts).collect()
    };
    let rows = instances.iter().filter(|instance| instance["host_tier"].is_object()).map(row);
    section(&["HOST TIER", "BLOCKS", "FREE", "CACHED", "LENT"], rows)
}

/// Table of the queried node's prefix cache, by tier; empty until something has been cached.
fn cache(cache: &Value) -> String {
    let tiers = cache["tiers"].as_array().map(Vec::as_slice).unwrap_or_default();
    let positive = |value: &Value| value.as_u64().is_some_and(|n| n > 0);
    if !tiers.iter().any(|tier| positive(&tier["hit_tokens"]) || positive(&tier["used_bytes"])) {
        return String::new();
    }
    let row = |tier: &Value| {
        let share = tier["hit_tokens"].as_f64().zip(cache["prompt_tokens"].as_f64().filter(|all| *all > 0.0));
        vec![
            text(&tier["tier"]),
            size(&tier["used_bytes"]),
            size(&tier["capacity_bytes"]),
            text(&tier["hit_tokens"]),
            share.map_or("-".into(), |(hits, all)| format!("{:.0}%", 100.0 * hits / all)),
            size(&tier["hit_bytes"]),
            measurement(&tier["mean_latency_ms"], "ms"),
        ]
    };
    let heads = ["CACHE OF THIS NODE", "USED", "CAPACITY", "HIT TOKENS", "OF PROMPTS", "HIT BYTES", "MEAN LATENCY"];
    section(&heads, tiers.iter().map(row))
}

/// Table of the measured latency and bandwidth from the queried node to each creditor; empty if there are none.
pub(super) fn paths(paths: &[Value], instances: &[Value]) -> String {
    let row = |path: &Value| {
        let figure = |name: &str, unit: &str| measurement(&path[name], unit);
        let is = |name: &str| path[name] == true;
        let used = match (is("lane"), is("direct")) {
            (true, true) if is("device_memory") => "lane, device to device, in GPU memory".into(),
            (true, true) => "lane, device to device".into(),
            (true, false) => "lane".into(),
            (false, _) => path["error"].as_str().map_or(String::new(), clean),
        };
        let [from, to] = ["from", "to"].map(|end| instance_name(instances, &path[end]));
        let transport = text(&path["transport"]);
        vec![from, "->".into(), to, transport, figure("exchange_us", "us"), figure("mb_s", "MB/s"), used]
    };
    let heads = ["PATH", "", "TO", "TRANSPORT", "EXCHANGE", "BANDWIDTH", "USED"];
    if paths.is_empty() { String::new() } else { format!("\n{}", keyed_table(3, &heads, paths.iter().map(row))) }
}

/// The cluster's total instances, memory and load.
fn summary(cluster: &Value, instances: &[Value]) -> String {
    let sum = |name: &str| instances.iter().filter_map(|instance| instance[name].as_u64()).sum::<u64>();
    let tokens = |name: &str| {
        let of = |i: &Value| Some(i[name].as_u64()?.saturating_mul(i["block_tokens"].as_u64()?));
        instances.iter().filter_map(of).sum::<u64>()
    };
    let plural = if instances.len() == 1 { "" } else { "s" };
    let memory = format!(
        "{} rBlocks ({} tokens), {} free ({} tokens), {} lent\n",
        sum("blocks_total"),
        tokens("blocks_total"),
        sum("blocks_free"),
        tokens("blocks_free"),
        sum("blocks_lent"),
    );
    format!(
        "{} instance{plural} as seen by {}: {} running, {} waiting\n{}\n",
        instances.len(),
        text(&cluster["self"]),
        sum("running"),
        sum("waiting"),
        if is_mixed(instances) { "" } else { &memory },
    )
}

/// True if the rBlocks of the instances are not all alike, so that their sum would mean nothing.
fn is_mixed(instances: &[Value]) -> bool {
    let models: BTreeSet<_> = instances.iter().filter_map(|instance| instance["model"].as_str()).collect();
    models.len() > 1
        || instances.iter().any(|it| it["other_shapes"].as_array().is_some_and(|shapes| !shapes.is_empty()))
}

/// Table of the memory that each model can use, in its own tokens; empty unless the cluster [is mixed](is_mixed).
fn memory_by_model(instances: &[Value]) -> String {
    let mut models: BTreeMap<_, [u64; 4]> = BTreeMap::new();
    for instance in instances.iter().filter(|it| it["borrowable_tokens"].is_object() && is_mixed(instances)) {
        let count = |(place, kind): (&str, &str)| instance[place][kind].as_u64().unwrap_or(0);
        let columns = ["model_tokens", "borrowable_tokens"].into_iter().flat_map(|it| [(it, "total"), (it, "free")]);
        // Each instance reports for its whole model, but an isolated one cannot borrow.
        for (most, column) in models.entry(text(&instance["model"])).or_default().iter_mut().zip(columns) {
            *most = count(column).max(*most);
        }
    }
    let row =
        |(model, counts): (String, [u64; 4])| std::iter::once(model).chain(counts.map(|it| it.to_string())).collect();
    section(&["TOKENS OF", "IN ITS INSTANCES", "FREE", "AT OTHER NODES", "FREE"], models.into_iter().map(row))
}

/// The instances without a model come last.
fn by_model(instances: &[Value]) -> impl Iterator<Item = &Value> {
    let mut instances: Vec<_> = instances.iter().collect();
    instances.sort_by_key(|instance| (instance["model"].is_null(), instance["model"].as_str()));
    instances.into_iter()
}

/// An instance's id, followed by its host and device if it is still a member.
fn instance_name(instances: &[Value], id: &Value) -> String {
    match instances.iter().find(|instance| instance["id"] == *id && instance["host_name"].is_string()) {
        Some(instance) => format!("{} ({} {})", text(id), text(&instance["host_name"]), text(&instance["device"])),
        None => text(id),
    }
}

fn model_of(instance: &Value) -> String {
    let is_lender = instance["model"].is_null() && instance["state"] != "asleep" && instance["state"] != "empty";
    if is_lender { "(lender)".into() } else { text(&instance["model"]) }
}

/// Table of the nodes, each with all its instances.
fn nodes(instances: &[Value]) -> String {
    let mut nodes = BTreeMap::<_, Vec<&Value>>::new();
    for instance in instances {
        let node = text(instance.get("node").unwrap_or(&instance["id"]));
        nodes.entry((text(&instance["host_name"]), instance["rank"].as_u64(), node)).or_default().push(instance);
    }
    let row = |instances: Vec<&Value>| {
        let sum = |name: &str| instances.iter().filter_map(|it| it[name].as_u64()).fold(0, u64::saturating_add);
        let all = |of: fn(&Value) -> String| {
            Vec::from_iter(BTreeSet::from_iter(instances.iter().map(|it| of(it)))).join(", ")
        };
        let used = |it: &&Value| {
            let free = it["blocks_free"].as_f64()?;
            let total = it["blocks_total"].as_f64().filter(|total| *total > 0.0)?;
            Some(100.0 * (1.0 - free / total))
        };
        let fullest =
            instances.iter().filter_map(used).reduce(f64::max).map_or("-".into(), |used| format!("{used:.0}%"));
        let address = instances.iter().map(|it| &it["http"]).find(|http| http.is_string()).unwrap_or(&Value::Null);
        let names = [all(|it| text(&it["host_name"])), text(address), all(|it| text(&it["state"])), all(model_of)];
        let loads = ["running", "waiting", "tokens_s"].map(|name| sum(name).to_string());
        names.into_iter().chain(loads).chain([fullest]).collect()
    };
    keyed_table(
        2,
        &["NODE", "HTTP", "STATE", "MODEL", "RUNNING", "WAITING", "TOK/S", "KV"],
        nodes.into_values().map(row),
    )
}

fn instance_row(cluster: &Value, instance: &Value) -> Vec<String> {
    let cell = |name: &str| text(&instance[name]);
    let own = !instance["id"].is_null() && instance["id"] == cluster["self"];
    let tokens = match (instance["blocks_total"].as_u64(), instance["block_tokens"].as_u64()) {
        (Some(blocks), Some(tokens)) => blocks.saturating_mul(tokens).to_string(),
        _ => "-".into(),
    };
    let age = match instance["row_age_ms"].as_u64() {
        _ if own => "self".into(),
        Some(ms) if ms < 10_000 => format!("{ms} ms"),
        Some(ms) => format!("{} s", ms / 1000),
        None => "-".into(),
    };
    // A lender's memory is not divided into blocks until the first loan, so show bytes.
    let blocks = match (instance["blocks_total"].as_u64(), instance["lendable_bytes"].as_u64()) {
        (Some(0), Some(bytes @ 1..)) => Bytes(bytes as usize).to_string(),
        _ => cell("blocks_total"),
    };
    vec![
        format!("{}{}", cell("id"), if own { "*" } else { "" }),
        cell("host_name"),
        cell("device"),
        cell("rank"),
        model_of(instance),
        blocks,
        cell("blocks_free"),
        cell("blocks_cached"),
        cell("blocks_lent"),
        cell("blocks_borrowed"),
        tokens,
        age,
    ]
}

/// Formats a value for a table cell; "-" if it is missing.
fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".into(),
        Value::String(text) => clean(text),
        other => clean(&other.to_string()),
    }
}

/// Formats a number with one decimal and its unit; "-" if it is missing.
fn measurement(value: &Value, unit: &str) -> String {
    value.as_f64().map_or("-".into(), |number| format!("{number:.1} {unit}"))
}

/// Formats a number of bytes; "-" if it is missing.
fn size(value: &Value) -> String {
    value.as_u64().map_or("-".into(), |bytes| Bytes(bytes as usize).to_string())
}

/// A blank line and a table; empty if there are no rows.
fn section(head: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut rows = rows.peekable();
    if rows.peek().is_none() { String::new() } else { format!("\n{}", table(head, rows)) }
}

#[cfg(test)]
mod tests;
