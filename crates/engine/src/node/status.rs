//! A node's view of the cluster, as the JSON of `/cluster` and as control plane metrics for `/metrics`.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use distkv_cluster::control::ledger::Ledger;
use distkv_cluster::control::message::Role;
use distkv_cluster::control::row::{GuestRow, Row};
use distkv_kv::groups::LocalGroups;
use distkv_kv::rblock::{InstanceId, KvShape};
use distkv_schedule::capacity::Capacity;
use distkv_schedule::waits::Waiter;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use serde_json::{Value, json};

use super::parallel::RankInfo;
use super::{ClusterView, Instance, NodeControl};
use crate::attention::paths::{LaneEntry, PathEntry, PathTable};
use crate::attention::stats::{ExchangeStats, Stage};
use crate::engine::EngineStats;
use crate::transfer::disk::DiskTier;

/// What is reported of an instance, or of a node that has none.
#[derive(Clone)]
pub struct Observed {
    pub view: ClusterView,
    pub stats: Arc<dyn Fn() -> EngineStats + Send + Sync>,
    pub ranks: Vec<RankInfo>,
    gpu_features: Value,
    exchange: Arc<ExchangeStats>,
    pub(super) disk: Option<Arc<DiskTier>>,
}

impl From<&NodeControl> for Observed {
    fn from(node: &NodeControl) -> Self {
        Self {
            view: node.view().clone(),
            stats: Arc::new(Default::default),
            ranks: Default::default(),
            gpu_features: json!([]),
            exchange: Default::default(),
            disk: Default::default(),
        }
    }
}

impl From<&Instance> for Observed {
    fn from(instance: &Instance) -> Self {
        Self {
            view: instance.view().clone(),
            stats: instance.stats_source(),
            ranks: instance.ranks().to_vec(),
            gpu_features: json!(instance.gpu_features()),
            exchange: instance.exchange().clone(),
            disk: instance.cache().disk.clone(),
        }
    }
}

/// Returns a function that builds the JSON of `/cluster`. `name` is the served model name.
pub fn cluster_json(observed: Observed, name: Option<String>) -> impl Fn() -> Value + Send + Sync + use<> {
    let Observed { view, stats, ranks, gpu_features, exchange, .. } = observed;
    let ranks = json!(ranks);
    move || {
        let stats = stats();
        let control = view.control();
        let me = view.read(|own, _| own.to_string());
        let mut cluster = ledger_json(&view, &stats, &me, name.as_deref());
        cluster["ranks"] = ranks.clone();
        cluster["gpu_features"] = gpu_features.clone();
        cluster["unused_features"] = json!(crate::unused::all());
        cluster["steps"] = json!(stats.steps);
        cluster["waits"] = stats.waiters.iter().map(wait_json).collect();
        cluster["paths"] = paths_json(&exchange.paths, &me);
        let stages = exchange.histograms();
        let stages = stages.iter().filter(|(_, h)| !h.is_empty());
        let figures = |h: &hdrhistogram::Histogram<u64>| {
            let us = |q: f64| h.value_at_quantile(q) as f64 / 1e3;
            json!({"count": h.len(), "p50": us(0.5), "p99": us(0.99), "max": h.max() as f64 / 1e3})
        };
        cluster["exchange_us"] = stages.map(|(s, h)| (Stage::name(*s), figures(h))).collect();
        cluster["moves"] = json!({
            "sent_blocks": stats.blocks.sent,
            "fetched_blocks": stats.blocks.fetched,
            "planned_for_throughput": control.planned_throughput,
            "planned_for_debt_circles": control.planned_circles,
            "planned_for_short_creditors": control.planned_short,
            "planned_for_leaving_creditors": control.planned_leaves,
        });
        cluster["recovery"] = json!({
            "recoveries": stats.counters.recoveries,
            "recomputed_tokens": stats.counters.recomputed_tokens,
            "unreplicated_blocks": stats.blocks.unreplicated,
            "partials_rejected": stats.partials_rejected,
        });
        cluster
    }
}

fn wait_json(waiter: &Waiter) -> Value {
    json!({
        "request": waiter.seq,
        "tokens": waiter.tokens,
        "waited_ms": waiter.waited.as_millis() as u64,
        "for": waiter.wait.code(),
        "description": waiter.wait.to_string(),
        "borrowing": waiter.borrowing.map(|borrowing| borrowing.to_string()),
        "stuck": waiter.is_stuck,
    })
}

/// The measured latency and bandwidth to each memory lender per transport, marking the transport in use and
/// the reasons for which its lane is not faster.
fn paths_json(table: &PathTable, me: &str) -> Value {
    let entry = |to: &InstanceId, path: &PathEntry, lane: Option<LaneEntry>| {
        let lane = lane.filter(|lane| lane.transport == path.transport);
        let cost = path.cost.as_ref();
        let fallbacks = table.fallbacks(*to).into_iter().filter(|f| lane.is_some_and(|lane| f.cause.affects(lane)));
        let fallbacks = fallbacks.map(|f| json!({"cause": f.cause.code(), "message": f.to_string()}));
        json!({
            "from": me,
            "to": to.to_string(),
            "transport": path.transport,
            "exchange_us": cost.ok().map(|cost| cost.exchange.as_nanos() as f64 / 1e3),
            "mb_s": cost.ok().map(|cost| (cost.bytes_per_s / 1e6).round()),
            "error": cost.err().map(ToString::to_string),
            "lane": lane.is_some(),
            "direct": lane.is_some_and(|lane| lane.direct),
            "device_memory": lane.is_some_and(|lane| lane.device_memory),
            "fallbacks": Value::from_iter(fallbacks),
        })
    };
    let all = table.all();
    all.iter().flat_map(|(to, paths, lane)| paths.iter().map(move |path| entry(to, path, *lane))).collect()
}

/// The tokens that the model of the engine `row` can hold in its own instances, and the further ones that it can hold by
/// borrowing outside them.
fn model_tokens_json(ledger: &Ledger, row: &Row, shape: &KvShape) -> [Value; 2] {
    let is_own = |other: &Row| other.profile.has_model_of(&row.profile) && other.shape == row.shape;
    let own = ledger.rows().filter(|other| is_own(other)).flat_map(|other| &other.tiers);
    let others = ledger.pools_for(row.instance).filter(|pool| !pool.owner.profile.has_model_of(&row.profile));
    let add = |sum: [usize; 2], counts: [u32; 2]| [sum[0] + counts[0] as usize, sum[1] + counts[1] as usize];
    let own = own.map(|tier| [tier.total, tier.free]).fold([0; 2], add);
    let others = others.map(|pool| [pool.capacity(shape), pool.lendable(shape)]).fold([0; 2], add);
    let block_tokens = shape.block_tokens as usize;
    let tokens = |local: usize, lendable: usize| match row.index_span {
        None => (local + lendable) * block_tokens,
        Some(span) => {
            let groups = LocalGroups::Index { span: span.get().into() };
            Capacity { local, lendable: Some(lendable), groups, block_tokens }.tokens()
        }
    };
    let [total, free] = [0, 1].map(|at| (tokens(own[at], 0), tokens(own[at], others[at])));
    [json!({"total": total.0, "free": free.0}), json!({"total": total.1 - total.0, "free": free.1 - free.0})]
}

/// For each instance: where it runs, the tokens that its model can hold, and what it offers to other KV shapes.
fn instance_details_json(ledger: &Ledger) -> HashMap<String, Value> {
    let mut models = HashMap::new();
    let entry = |row: &Row| {
        let key = (row.profile.model, row.shape, row.others.is_isolated);
        let shape = row.shape.filter(|_| row.profile.role == Role::Engine);
        let tokens = |shape| models.entry(key).or_insert_with(|| model_tokens_json(ledger, row, &shape)).clone();
        let [own, borrowable] = shape.map(tokens).unwrap_or_default();
        let guest = |&GuestRow { shape, usage, .. }| json!({"shape": shape, "lend_cap": usage.lend_cap, "blocks_free": usage.free, "blocks_cached": usage.cached});
        let entry = json!({
            "model_tokens": own,
            "borrowable_tokens": borrowable,
            "node": row.process().to_string(),
            "host_name": row.profile.location.host_name,
            "device": row.profile.location.device,
            "kv_bytes": shape.map(|shape| u64::from(row.total()) * shape.block_bytes() as u64),
            "other_shapes": Value::from_iter(row.others.guests.iter().map(guest)),
            "isolated": row.others.is_isolated,
            "recalling": row.others.is_recalling,
        });
        (row.instance.to_string(), entry)
    };
    ledger.rows().map(entry).collect()
}

/// This node's copy of the ledger, as JSON.
fn ledger_json(view: &ClusterView, stats: &EngineStats, me: &str, model: Option<&str>) -> Value {
    // A further seat of a node is listed only while it has an instance.
    let is_empty_seat = |row: &&Row| row.process() != row.node() && row.profile.role != Role::Engine;
    let (ledger, (layouts, mut others, hidden)) = view.ledger_with(|ledger| {
        let layouts: HashMap<_, _> =
            ledger.rows().map(|row| (row.instance.to_string(), row.profile.layout.clone())).collect();
        let hidden = Vec::from_iter(ledger.rows().filter(is_empty_seat).map(|row| row.instance.to_string()));
        (layouts, instance_details_json(ledger), hidden)
    });
    let instances = ledger.instances.iter().filter(|i| !hidden.contains(&i.id)).map(|i| {
        let row = i.row.as_ref();
        let layout = layouts.get(&i.id);
        let mut entry = json!({
            "id": i.id,
            "rank": row.map(|r| r.rank),
            "role": row.map(|r| r.role),
            "tensor_parallel_size": layout.map(|layout| layout.tensor),
            "pipeline_parallel_size": layout.map(|layout| layout.pipeline),
            "model": match row.map(|r| r.role) {
                Some(Role::Engine) if i.me => json!(model),
                Some(Role::Engine) => {
                    json!(row.and_then(|r| r.model.as_ref()).map(|m| format!("#{}", &m[..12.min(m.len())])))
                }
                Some(Role::Lender) | None => Value::Null,
            },
            "http": row.map(|r| &r.http),
            "peers": row.and_then(|r| r.peers.as_ref()),
            "life": i.life,
            "row_version": row.map(|r| r.version),
            "state": row.map(|r| r.service),
            "blocks_total": row.map(|r| r.blocks.total),
            "blocks_free": row.map(|r| r.blocks.free),
            "blocks_cached": row.map(|r| r.tiers.iter().map(|tier| u64::from(tier.cached)).sum::<u64>()),
            "blocks_lent": row.map(|r| r.blocks.lent),
            "blocks_borrowed": row.map(|r| r.blocks.borrowed),
            "lend_cap": row.map(|r| r.blocks.lend_cap),
            "lendable_bytes": row.map(|r| r.shapeable_bytes),
            "block_tokens": row.and_then(|r| r.shape).map(|s| s.block_tokens),
            "running": row.map(|r| r.running),
            "waiting": row.map(|r| r.waiting),
            "tokens_s": row.map(|r| r.tokens_s),
            "tiers": row.map(|r| &r.tiers),
            "host_tier": row.and_then(|r| r.host_tier),
            "perf": row.and_then(|r| r.perf),
            "links": row.map(|r| &r.links),
            "row_age_ms": i.row_age_ms,
        });
        if let (Some(entry), Some(Value::Object(others))) = (entry.as_object_mut(), others.remove(&i.id)) {
            entry.extend(others);
        }
        if i.me {
            entry["blocks_cached"] = json!(stats.blocks.cached);
        }
        entry
    });
    let loans = ledger.loans.iter().map(|l| {
        json!({"id": l.loan, "debtor": l.debtor, "creditor": l.creditor, "request": l.request,
               "blocks": l.blocks, "epoch": l.epoch})
    });
    let links = ledger.links.iter().filter(|l| !hidden.contains(&l.to)).map(|l| {
        json!({"from": l.from, "to": l.to, "transport": "control over tcp", "age_ms": l.age_ms, "rtt_us": l.rtt_us})
    });
    json!({
        "self": me,
        "instances": Value::from_iter(instances),
        "loans": Value::from_iter(loans),
        "debts": ledger.debts,
        "links": Value::from_iter(links),
        "creditors": ledger.creditors,
        "decisions": ledger.decisions,
        "control": ledger.control,
    })
}

/// Prometheus collector that reads the control plane's counters at scrape time.
pub struct ControlMetrics(pub ClusterView);

impl fmt::Debug for ControlMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ControlMetrics")
    }
}

impl Collector for ControlMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let control = self.0.control();
        let members = ConstGauge::new(self.0.members() as u64);
        let name = "cluster_members";
        let help = "The other nodes that this node considers alive.";
        members.encode(encoder.encode_descriptor(name, help, None, members.metric_type())?)?;
        for (name, help, value) in [
            (
                "control_unsealed",
                "Datagrams that were dropped because their sender has another cluster key or cluster name.",
                control.unsealed,
            ),
            (
                "control_garbage",
                "Control messages that were malformed, or came from another release of DistKV.",
                control.garbage,
            ),
            (
                "control_loans_lapsed",
                "Loans of this node's memory that expired because the borrower neither renewed nor returned them.",
                control.lapsed,
            ),
            (
                "control_loans_lost",
                "Loans of other nodes' memory to this node that were lost, for example because the creditor died.",
                control.lost,
            ),
        ] {
            let counter = ConstCounter::new(value);
            counter.encode(encoder.encode_descriptor(name, help, None, counter.metric_type())?)?;
        }
        Ok(())
    }
}

/// Prometheus collector with one series for each rank of the instance.
#[derive(Debug)]
pub struct RankMetrics(pub Vec<RankInfo>);

impl Collector for RankMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let name = "rank_weight_bytes";
        let help =
            "The size of each rank's share of the weights. The metric exists only with tensor or pipeline parallelism.";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for RankInfo { rank, host, stage, tensor_rank, weight_bytes, .. } in &self.0 {
            // The encoder does not escape label values.
            let host = host.replace(|c: char| !c.is_ascii_alphanumeric() && !".-_".contains(c), "_");
            let [rank, stage, tensor_rank] = [*rank as usize, *stage, *tensor_rank].map(|number| number.to_string());
            let labels = [("rank", rank), ("host", host), ("stage", stage), ("tensor_rank", tensor_rank)];
            ConstGauge::new(*weight_bytes).encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}
