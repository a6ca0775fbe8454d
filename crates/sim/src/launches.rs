//! How long a debtor's queries take at a creditor that is running a step of its own. Kernels fill all SMs and stream
//! priority does not preempt them, so each layer's query waits for the end of the current launch.
//!
//! This is an estimate from the cost model; no GPU has measured it. [`CostModel::launch_wait`] calibrates it.

use std::time::Duration;

use super::cost::CostModel;

/// The shares of a layer's GEMM time in Llama-3-8B: output projection, gate and up, down, and the next layer's QKV.
const GEMM_SHARES: [f64; 4] = [1.0 / 13.0, 7.0 / 13.0, 3.5 / 13.0, 1.5 / 13.0];

/// The kernel launches of a step.
#[derive(Clone, Copy, Debug)]
pub struct Launches {
    start: Duration,
    /// The end of each launch of one layer, in ns from the layer's start. Attention comes first.
    ends: [f64; 5],
}

impl Launches {
    /// A step of `rows` rows, whose attention takes `attention_ns`. `lends` is true if the device has lent blocks.
    pub fn new(cost: &CostModel, start: Duration, rows: usize, attention_ns: f64, lends: bool) -> Self {
        let per_layer = |ns: f64| ns / f64::from(cost.layers) / if lends { 1.0 - cost.reserved_sms } else { 1.0 };
        let shares = if rows <= cost.chain_rows as usize { [1.0, 0.0, 0.0, 0.0] } else { GEMM_SHARES };
        let mut ends = [per_layer(attention_ns); 5];
        for (index, share) in shares.into_iter().enumerate() {
            ends[index + 1] = ends[index] + share * per_layer(cost.rows_ns(rows));
        }
        Self { start, ends }
    }

    pub fn duration(&self, cost: &CostModel) -> Duration {
        Duration::from_nanos((self.ends[4] * f64::from(cost.layers)).round() as u64)
    }

    /// The time that a debtor's step loses over all layers, if its first query arrives at `now` and the creditor's next
    /// steps are like this one.
    pub fn delay(&self, cost: &CostModel, now: Duration, query: &Query) -> Duration {
        let gap = (cost.rows_ns(query.rows) + query.exchanges.as_nanos() as f64) / f64::from(cost.layers);
        let mut at = now.saturating_sub(self.start).as_nanos() as f64;
        let mut waited = 0.0;
        for _ in 0..cost.layers {
            at %= self.ends[4];
            let end = self.ends.into_iter().find(|end| *end > at).unwrap_or(at);
            waited += end - at;
            // The next launch starts as the partial leaves, and runs while the debtor computes its next query.
            at = end + gap;
        }
        let mut delay = waited * cost.launch_wait;
        if cost.reserved_sms > 0.0 {
            // Attention starts at once on the reserved SMs, and spreads to the others when the launch ends. Decode
            // attention is bound by bandwidth, of which an SM can draw more than its share.
            let boost = if query.is_decode { cost.sm_bandwidth_boost } else { 1.0 };
            let speed = (cost.reserved_sms * boost).min(1.0);
            delay = delay.min(query.attention.as_nanos() as f64 / speed) * (1.0 - speed);
        }
        Duration::from_nanos(delay as u64)
    }
}

/// A debtor's step, as far as one creditor takes part in it. Times are over all layers.
#[derive(Clone, Copy, Debug)]
pub struct Query {
    pub rows: usize,
    /// Each sequence has one row.
    pub is_decode: bool,
    /// Attention time on the creditor's GPU if that is idle.
    pub attention: Duration,
    /// Network round trips.
    pub exchanges: Duration,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ms per token of a debtor with 16K tokens at a creditor that is idle, decodes, prefills a chunk of 4,096
    /// tokens, and does so at 100K tokens of context.
    fn token_ms(cost: &CostModel) -> [f64; 4] {
        let ns = |ns: f64| Duration::from_nanos(ns as u64);
        let attention = ns(cost.attention_ns(1, 16_384));
        let exchanges = ns(cost.exchanges_ns(true));
        let query = Query { rows: 1, is_decode: true, attention, exchanges };
        let idle = ns(cost.fixed_ns) + attention + exchanges;
        let busy = |rows, keys| {
            let launches = Launches::new(cost, Duration::ZERO, rows, cost.attention_ns(rows, keys), true);
            idle + launches.delay(cost, Duration::ZERO, &query)
        };
        [idle, busy(1, 1000), busy(4096, 2048), busy(4096, 100_000)].map(|time| time.as_secs_f64() * 1e3)
    }

    #[test]
    fn a_token_takes_longer_the_longer_the_creditors_launches_are() {
        let h200 = CostModel::preset("h200").unwrap();
        let times = token_ms(&h200);
        for (ms, estimate) in times.into_iter().zip([4.5, 8.0, 20.0, 90.0]) {
            assert!((0.9 * estimate..1.3 * estimate).contains(&ms), "{times:?}");
        }
        assert_eq!(token_ms(&CostModel { launch_wait: 0.0, ..h200 }), [times[0]; 4]);
    }

    #[test]
    fn reserved_sms_bound_the_delay_and_slow_only_a_device_that_lends() {
        let cost = CostModel { reserved_sms: 0.09, ..CostModel::preset("h200").unwrap() };
        let [idle, decodes, _, long_prefill] = token_ms(&cost);
        assert!(idle < decodes && decodes < 1.3 * idle && long_prefill < 1.3 * idle, "{:?}", token_ms(&cost));
        let step = |lends| Launches::new(&cost, Duration::ZERO, 1, 0.0, lends).duration(&cost).as_nanos() as f64;
        assert_eq!([step(false), step(true)], [cost.fixed_ns, (cost.fixed_ns / 0.91).round()]);
    }
}
