//! Metrics and log lines for the requests that travel between nodes.

use std::fmt;
use std::sync::{Arc, Weak};

use distkv_cluster::dispatch::{DispatchFailure, DispatchNote, MoveCause};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};

use crate::node::Node;
use crate::peer::Membership;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Reason {
    reason: &'static str,
}

#[derive(Default)]
struct ByReason {
    family: Family<Reason, Counter>,
    total: Counter,
}

impl ByReason {
    fn count(&self, reason: &'static str) {
        self.family.get_or_create(&Reason { reason }).inc();
        self.total.inc();
    }
}

/// Counters since the node started.
#[derive(Default)]
pub struct RequestStats {
    /// Offers of this node that another node's engine has accepted.
    placed: Counter,
    /// Offers of other nodes that this node's engine has accepted.
    pub taken_in: Counter,
    /// Offers that the other node has not accepted.
    declined: Counter,
    /// Requests that lost their runner and could not be resumed anywhere.
    lost: Counter,
    /// Channels that were refused or closed for a wrong key, a replay or a malformed message.
    pub refused: Counter,
    continued: ByReason,
    moved: ByReason,
}

impl RequestStats {
    pub fn note(&self, request_id: &str, note: DispatchNote, member: &Membership) {
        match note {
            DispatchNote::Forwarded(node) => {
                self.placed.inc();
                tracing::debug!(request_id, node = member.name_of(node), "forwarded a request");
            }
            DispatchNote::Declined(node, failure) => {
                self.declined.inc();
                tracing::info!(request_id, node = member.name_of(node), ?failure, "a node has not accepted a request");
            }
            DispatchNote::Withdrawn(node, cause) => {
                self.moved.count(match cause {
                    MoveCause::Queue => "queue",
                    MoveCause::Load => "load",
                    MoveCause::SlowClient => "slow_client",
                });
                tracing::debug!(request_id, node = member.name_of(node), ?cause, "withdrew a request");
            }
            DispatchNote::Interrupted(node, failure, sent) => {
                self.continued.count(failure.name());
                let node = member.name_of(node);
                let expected = match failure {
                    DispatchFailure::Exhausted => "has exhausted the KV memory that its runner can reach",
                    _ if failure.is_memory_away() => "needs KV memory that is away",
                    DispatchFailure::Leaving(_) => "has been handed back by its runner",
                    _ => {
                        let what = "lost the runner of a request; resuming from the tokens already sent";
                        return tracing::warn!(request_id, node, ?failure, sent, "{what}");
                    }
                };
                tracing::info!(request_id, node, sent, "a forwarded request {expected}");
            }
            DispatchNote::Abandoned => _ = self.lost.inc(),
        }
    }

    /// The counters as shown in `/cluster`.
    pub fn json(state: &Node) -> Value {
        let Self { placed, taken_in, declined, lost, refused, continued, moved } = &state.requests;
        json!({
            "placed_elsewhere": placed.get(),
            "taken_in": taken_in.get(),
            "moved": moved.total.get(),
            "held": state.ingress.held(),
            "declined": declined.get(),
            "continued": continued.total.get(),
            "lost": lost.get(),
            "refused": refused.get(),
        })
    }
}

/// Registers the metrics of the request path.
pub(crate) fn register(state: &Arc<Node>, registry: &mut Registry) {
    let RequestStats { placed, taken_in, declined, lost, refused, continued, moved } = &state.requests;
    for (name, help, counter) in [
        (
            "requests_placed_elsewhere",
            "Requests from this node's clients that it has forwarded to another instance. One that moves between \
             instances counts once",
            placed,
        ),
        ("requests_taken_in", "Requests that other nodes have forwarded to this one", taken_in),
        (
            "requests_declined",
            "This node's attempts to forward a request that the other instance did not accept",
            declined,
        ),
        ("requests_lost", "Forwarded requests that lost their instance and could not be resumed anywhere", lost),
        (
            "peer_requests_refused",
            "Connections to `/peer/requests` that this node has refused or closed because they had the wrong key, were \
             replayed or were malformed",
            refused,
        ),
    ] {
        registry.register(name, help, counter.clone());
    }
    for (name, help, counters) in [
        (
            "requests_continued",
            "How often a forwarded request was resumed after its instance stopped running it. The reason is `leaving` \
             (the instance handed it back, as in a shutdown), `exhausted` (no KV memory was left), `failed`, \
             `rejected`, `down` (the node was declared dead), or the state of the connection: `closed`, `silent`, \
             `unreachable` or `garbage`",
            continued,
        ),
        (
            "requests_moved",
            "How often this node has withdrawn a request of its clients from an instance, to run it later or \
             elsewhere. The reason is `queue` or `load` for what the request was waiting for, or `slow_client`",
            moved,
        ),
    ] {
        registry.register(name, help, counters.family.clone());
    }
    registry.register_collector(Box::new(Gauges(Arc::downgrade(state))));
}

#[derive(Debug)]
struct Gauges(Weak<Node>);

impl Collector for Gauges {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let Some(state) = self.0.upgrade() else { return Ok(()) };
        let (descriptions, bytes) = state.library.usage();
        for (name, help, value) in [
            ("requests_held", "The requests that wait for their clients to read.", state.ingress.held()),
            (
                "descriptions",
                "The descriptions, such as the tokenizer and the chat template, that this node has in use for models \
                 that it has not loaded.",
                descriptions,
            ),
            (
                "description_bytes",
                "The estimated memory of the descriptions of models that this node has not loaded.",
                bytes,
            ),
        ] {
            ConstGauge::new(value as i64).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        Ok(())
    }
}
