//! Metrics for requests forwarded between nodes.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Reason {
    reason: &'static str,
}

/// Counters since the node started.
#[derive(Clone, Debug, Default)]
pub struct IngressStats {
    /// Requests from this node's clients that another instance accepted.
    pub placed: Counter,
    /// Requests accepted here on behalf of other nodes.
    pub taken_in: Counter,
    /// Forwarding attempts that the other instance did not accept.
    pub declined: Counter,
    /// Requests that lost their runner and could not be resumed anywhere.
    pub failed: Counter,
    /// Forwarded requests refused here: wrong key, replayed or malformed.
    pub refused: Counter,
    continued: Family<Reason, Counter>,
    continued_total: Counter,
}

impl IngressStats {
    /// Counts a failover: a request lost its runner and is resumed.
    pub fn continued(&self, reason: &'static str) {
        self.continued.get_or_create(&Reason { reason }).inc();
        self.continued_total.inc();
    }

    /// Registers the counters for `/metrics`.
    pub fn register(&self, registry: &mut Registry) {
        let mut counter = |name: &str, help: &str, counter: &Counter| registry.register(name, help, counter.clone());
        counter("requests_placed_elsewhere", "Requests forwarded to another instance", &self.placed);
        counter("requests_taken_in", "Requests run for clients of other nodes", &self.taken_in);
        counter("requests_declined", "Forwarding attempts that were not accepted", &self.declined);
        counter("requests_lost", "Requests that could not be resumed after losing their runner", &self.failed);
        counter(
            "peer_requests_refused",
            "Forwarded requests refused as unauthenticated, replayed or malformed",
            &self.refused,
        );
        let help = "Failovers of a request after losing its runner, by reason";
        registry.register("requests_continued", help, self.continued.clone());
    }

    /// The counters as shown in `/cluster`.
    pub fn json(&self) -> Value {
        json!({
            "placed_elsewhere": self.placed.get(),
            "taken_in": self.taken_in.get(),
            "declined": self.declined.get(),
            "continued": self.continued_total.get(),
            "lost": self.failed.get(),
            "refused": self.refused.get(),
        })
    }
}
