//! What a node tells of its lifecycle in `/cluster` and `/metrics`.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use distkv_cluster::control::residency_row::Stage;
use distkv_error::Problem;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use serde_json::{Value, json};

use super::Residence;
use crate::node::Node;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ModelLabel {
    model_name: String,
}

fn label(name: &str) -> ModelLabel {
    ModelLabel { model_name: name.into() }
}

pub struct ResidenceCounters {
    loads: Family<ModelLabel, Counter>,
    failures: Family<ModelLabel, Counter>,
    swapping: Counter<f64, std::sync::atomic::AtomicU64>,
    waits: Histogram,
}

impl Default for ResidenceCounters {
    fn default() -> Self {
        Self {
            loads: Default::default(),
            failures: Default::default(),
            swapping: Default::default(),
            waits: Histogram::new(exponential_buckets(0.125, 2.0, 15)),
        }
    }
}

impl ResidenceCounters {
    pub(crate) fn count_failure(&self, model: &str, result: &Result<(), Problem>) {
        self.failures.get_or_create(&label(model)).inc_by(result.is_err().into());
    }

    pub(crate) fn count_load(&self, model: &str, took: Duration, result: &Result<(), Problem>) {
        self.loads.get_or_create(&label(model)).inc_by(result.is_ok().into());
        self.count_failure(model, result);
        self.swapping.inc_by(took.as_secs_f64());
    }

    pub(crate) fn count_unload(&self, took: Duration) {
        self.swapping.inc_by(took.as_secs_f64());
    }

    pub(crate) fn count_wait(&self, wait: Duration) {
        self.waits.observe(wait.as_secs_f64());
    }
}

impl Residence {
    /// The requests that wait for their models, as entries of `waits` in `/cluster`.
    pub fn waits(&self) -> Vec<Value> {
        let inner = self.lock();
        let now = self.start.elapsed();
        let row = inner.residency.row(now);
        let wait = |(ticket, model, since): (_, usize, Duration)| {
            let name = &self.name(model);
            let downloaded_mib = inner.residency.opening(model).map(|bytes| bytes >> 20);
            let (stage, is_retiring, current) = match inner.residency.ahead_of(model) {
                Some((stage, is_retiring, other)) => (stage, is_retiring, Some(self.name(other))),
                None => (Stage::Empty, false, None),
            };
            let description = match (stage, &current) {
                _ if downloaded_mib == Some(0) => format!("the files of `{name}`"),
                _ if downloaded_mib.is_some() => {
                    format!("the download of `{name}`, which has {} MiB so far", downloaded_mib.unwrap_or(0))
                }
                (Stage::Loading, Some(current)) if current == name => {
                    format!("the load of `{name}`, which has read {}% of its weights", row.progress)
                }
                (Stage::Unloading, Some(current)) => format!("the load of `{name}`, once `{current}` has finished"),
                (_, Some(current)) if is_retiring => {
                    format!("the load of `{name}`, once the loans of `{current}` have ended")
                }
                (_, Some(current)) => format!("the load of `{name}`, once `{current}` has had its turn"),
                (_, None) => format!("the load of `{name}`, once the files of an earlier model are open"),
            };
            json!({
                "request": ticket, "tokens": null, "waited_ms": now.saturating_sub(since).as_millis() as u64,
                "for": "model", "description": description, "borrowing": null, "stuck": false,
            })
        };
        inner.residency.waiting().map(wait).collect()
    }

    /// Registers the metrics that outlive the resident model.
    pub(crate) fn register(&self, state: &Arc<Node>, registry: &mut Registry) {
        let ResidenceCounters { loads, failures, swapping, waits } = &self.counters;
        registry.register("model_loads", "The loads of a model that have succeeded", loads.clone());
        registry.register("model_load_failures", "The loads of a model that have failed", failures.clone());
        registry.register_with_unit(
            "model_swap",
            "The time spent loading and unloading models",
            Unit::Seconds,
            swapping.clone(),
        );
        let help = "The time that a request has waited for its model, if that was not resident";
        registry.register_with_unit("model_wait", help, Unit::Seconds, waits.clone());
        registry.register_collector(Box::new(Gauges(Arc::downgrade(state))));
    }
}

#[derive(Debug)]
struct Gauges(Weak<Node>);

impl Collector for Gauges {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let Some(state) = self.0.upgrade() else { return Ok(()) };
        let residence = &state.residence;
        let (row, list) = {
            let inner = residence.lock();
            (inner.residency.row(residence.start.elapsed()), inner.residency.list().to_vec())
        };
        let is_loaded = |model: u8| i64::from(row.serves(row.model(model).id));
        let resident = |model: u8| state.host.resident(list[usize::from(model)]);
        let weights = |model: u8| resident(model).map_or(0, |it| residence.weight_bytes(it.model) as i64);
        let pool = |model: u8| resident(model).map_or(0, |it| it.bytes_of(it.engine.stats().blocks.total) as i64);
        let waiting = |model: u8| row.turns.iter().find(|it| it.model == model).map_or(0, |it| it.waiting.into());
        let gauges: [(_, _, &dyn Fn(u8) -> i64); 4] = [
            ("model_loaded", "1 if the model is resident and takes requests, and otherwise 0.", &is_loaded),
            ("model_requests_waiting", "The requests that wait at this node for the model to be loaded.", &waiting),
            ("model_weight_bytes", "The planned size of the model's weights, or 0 while it is not resident.", &weights),
            ("model_kv_bytes", "The size of the model's KV pool, or 0 while it is not resident.", &pool),
        ];
        for (name, help, value) in gauges {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (name, model) in list.iter().map(|model| residence.name(*model)).zip(0..) {
                ConstGauge::new(value(model)).encode(family.encode_family(&label(&name))?)?;
            }
        }
        let sleeping = encoder.encode_descriptor(
            "sleeping",
            "1 if the node is asleep, and otherwise 0.",
            None,
            MetricType::Gauge,
        )?;
        ConstGauge::new(i64::from(residence.is_asleep())).encode(sleeping)
    }
}
