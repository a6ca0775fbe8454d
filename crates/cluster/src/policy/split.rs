//! Whether to [split a step](distkv_schedule::halves), by the [cost model](crate::control::cost). Either way the same
//! batch waits for the step, so the delay is proportional to the step's time.

use std::collections::BTreeSet;

use distkv_kv::rblock::InstanceId;

use crate::control::cost::{Prices, Work};
use distkv_schedule::locate::{Attended, HalfWork};
use distkv_schedule::tuning::split_steps::{EAGER_SLOWDOWN, SWITCH_NS};

/// Splitting hides the wait for creditors, but reads the weights twice.
pub(super) fn pays(prices: &Prices<'_>, halves: &[HalfWork; 2]) -> bool {
    let work = |Attended { rows, keys, pairs }| Work { rows: rows as f64, keys, pairs };
    let own = prices.own;
    let speed = prices.own_speed;
    // A step takes at least as long as reading the weights.
    let gemms_ns = |rows: usize| speed.prefill.step_ns(rows as f64, 0.0).max(speed.decode.step_ns(1.0, 0.0));
    let [first_ns, second_ns] = halves.each_ref().map(|half| gemms_ns(half.rows));
    let local_ns: f64 = halves.iter().map(|half| speed.attention_ns(work(half.local))).sum();
    let mut split_ns = first_ns + second_ns + local_ns + 2.0 * f64::from(prices.sizes.layers) * SWITCH_NS;
    let mut attention_ns = local_ns;
    for creditor in halves.iter().flat_map(|half| half.remote.keys().copied()).collect::<BTreeSet<InstanceId>>() {
        let [a, b] = halves.each_ref().map(|half| work(half.remote.get(&creditor).copied().unwrap_or_default()));
        // CPU nodes of one host compete for its cores, and a host tier's KV would cross the bus once per half.
        let shares_cores = !prices.on_gpu(own) && prices.on_same_host(creditor, own);
        if shares_cores || creditor.is_host_tier() && a.pairs > 0.0 && b.pairs > 0.0 {
            return false;
        }
        let remote_ns =
            |work: Work| if work.rows > 0.0 { prices.remote_attention_ns(creditor, 1.0, work) } else { 0.0 };
        attention_ns = attention_ns.max(remote_ns(a.plus(1.0, b)));
        // Each half waits for its own partials, and the creditor serves one half at a time.
        split_ns = split_ns.max(first_ns + remote_ns(a)).max(second_ns + remote_ns(b));
        split_ns = split_ns.max(prices.speed(creditor).attention_ns(a.plus(1.0, b).selected(prices.sizes.top_k)));
    }
    split_ns * EAGER_SLOWDOWN < gemms_ns(halves[0].rows + halves[1].rows) + attention_ns
}
