//! Whether to [split a step](crate::schedule::halves), by the [cost model](super::cost).

use std::collections::BTreeSet;

use super::cost::{Prices, Speed};
use crate::kv::rblock::InstanceId;
use crate::schedule::locate::{Attended, HalfWork};

/// Assumed time to switch between the halves: their metadata, attention plans and the creditors' block lists.
pub const SWITCH_NS: f64 = 50e3;
/// A split step must take at most this fraction of the time that the whole one would.
const MAX_TIME_RATIO: f64 = 0.95;

/// Splitting hides the wait for creditors, but reads the weights twice.
pub(super) fn pays(prices: &Prices<'_>, own: InstanceId, halves: &[HalfWork; 2]) -> bool {
    let creditors: BTreeSet<InstanceId> = halves.iter().flat_map(|half| half.remote.keys().copied()).collect();
    let host = |instance: InstanceId| prices.ledger.get(instance.owner()).map(|row| row.profile.host);
    let at = |half: &HalfWork, creditor| half.remote.get(&creditor).copied().unwrap_or_default();
    // CPU nodes of one host compete for its cores, and a host tier's KV would cross the bus once per half.
    let competes = |&creditor: &InstanceId| !prices.on_gpu(own) && host(creditor) == host(own);
    let streams =
        |&creditor: &InstanceId| creditor.is_host_tier() && halves.iter().all(|half| at(half, creditor).pairs > 0.0);
    if creditors.iter().any(|creditor| competes(creditor) || streams(creditor)) {
        return false;
    }
    let speed = prices.speed(own);
    let [first, second] = halves;
    // A step takes at least as long as reading the weights.
    let gemms_ns = |rows: usize| speed.prefill.step_ns(rows as f64, 0.0).max(speed.decode.step_ns(1.0, 0.0));
    let local_ns = attention_ns(speed, first.local) + attention_ns(speed, second.local);
    let remote_ns = |creditor, work: Attended| match work.rows {
        0 => 0.0,
        rows => prices.exchange_ns(own, creditor, 1.0, rows as f64) + attention_ns(prices.speed(creditor), work),
    };
    let switches_ns = 2.0 * f64::from(prices.sizes.layers) * SWITCH_NS;
    let mut split_ns = gemms_ns(first.rows) + gemms_ns(second.rows) + local_ns + switches_ns;
    let mut attend_ns = local_ns;
    for creditor in creditors {
        let [a, b] = [first, second].map(|half| at(half, creditor));
        let both = Attended { rows: a.rows + b.rows, keys: a.keys + b.keys, pairs: a.pairs + b.pairs };
        attend_ns = attend_ns.max(remote_ns(creditor, both));
        // Each half waits for its own partials, and the creditor serves one half at a time.
        let [a_ns, b_ns] = [a, b].map(|work| remote_ns(creditor, work));
        split_ns = split_ns.max(gemms_ns(first.rows) + a_ns).max(gemms_ns(second.rows) + b_ns);
        split_ns = split_ns.max(attention_ns(prices.speed(creditor), both));
    }
    split_ns < MAX_TIME_RATIO * (gemms_ns(first.rows + second.rows) + attend_ns)
}

fn attention_ns(speed: Speed, work: Attended) -> f64 {
    f64::from(speed.decode.key_ns) * work.keys + f64::from(speed.prefill.key_ns) * work.pairs
}
