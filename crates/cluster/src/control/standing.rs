//! What a debtor has found out about its creditors for itself. A creditor may gossip while it replies slowly, or not at
//! all.
//!
//! Slow replies and failures make a creditor expensive: they become a *surcharge* on each step that uses it, which fades
//! with time. After several failures without progress, the creditor is *avoided* altogether, for longer each time.
//!
//! Direct steps between two GPUs are not timed, and neither are steps in which sparse attention selects the keys.
//! There, a creditor's price rests on the ledger and on failures alone.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distkv_kv::rblock::InstanceId;
use distkv_schedule::tuning::POLICY;
use distkv_schedule::tuning::creditors::{FAILURE_NS, FIRST_AVOIDANCE, HALF_LIFE, MAX_AVOIDANCE, MAX_STRIKES};

/// Failures that are closer together than this have one cause, and count once.
const SAME_FAILURE: Duration = Duration::from_millis(500);
/// The number of recent reports from which a creditor's slowness is estimated.
const SAMPLES: usize = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct Standing {
    /// For each recent report, by how many ns per step the replies took longer than predicted.
    excess_ns: VecDeque<f64>,
    excess_fades_at: Duration,
    /// The number of failures, which fades.
    failures: f64,
    failures_fade_at: Duration,
    /// Failures since a request last made progress with this creditor.
    pub strikes: u32,
    /// When the creditor last failed, and how.
    pub last_failure: Option<(Duration, String)>,
    pub avoided_until: Option<Duration>,
}

impl Standing {
    /// What a step is expected to lose beyond the prediction from the ledger.
    pub fn surcharge_ns(&self) -> f64 {
        // The worst report is left out, so that a single stall does not count.
        let worst = self.excess_ns.iter().copied().fold(0.0, f64::max);
        let others = self.excess_ns.len().saturating_sub(1).max(1) as f64;
        let excess_ns = (self.excess_ns.iter().sum::<f64>() - worst).max(0.0) / others;
        excess_ns + self.failures * FAILURE_NS / POLICY.expected_tokens as f64
    }
}

#[derive(Default)]
pub(super) struct Standings {
    creditors: BTreeMap<InstanceId, Standing>,
}

impl Standings {
    pub fn get(&self, creditor: InstanceId) -> Option<&Standing> {
        self.creditors.get(&creditor)
    }

    pub fn is_avoided(&self, creditor: InstanceId) -> bool {
        self.get(creditor).is_some_and(|standing| standing.avoided_until.is_some())
    }

    pub fn surcharges(&self) -> BTreeMap<InstanceId, f64> {
        self.creditors.iter().map(|(creditor, standing)| (*creditor, standing.surcharge_ns())).collect()
    }

    pub fn forget(&mut self, creditor: InstanceId) {
        self.creditors.remove(&creditor);
    }

    /// The creditor's recent replies took `excess_ns` per step longer than predicted.
    pub fn measured(&mut self, now: Duration, creditor: InstanceId, excess_ns: f64) {
        let standing = self.creditors.entry(creditor).or_default();
        if standing.excess_ns.len() == SAMPLES {
            standing.excess_ns.pop_front();
        }
        standing.excess_ns.push_back(excess_ns.max(0.0));
        standing.excess_fades_at = now + HALF_LIFE;
    }

    /// A request has computed a new token with KV at the creditor.
    pub fn progressed(&mut self, creditor: InstanceId) {
        self.creditors.entry(creditor).and_modify(|standing| standing.strikes = 0);
    }

    /// Records a failure. One that `is_final` would only repeat, so the creditor is avoided at once. Returns for how long
    /// it is avoided from now on, if that has just begun.
    pub fn failed(&mut self, now: Duration, creditor: InstanceId, reason: String, is_final: bool) -> Option<Duration> {
        let standing = self.creditors.entry(creditor).or_default();
        let is_repeat = standing.last_failure.as_ref().is_some_and(|(at, _)| now < *at + SAME_FAILURE);
        if standing.avoided_until.is_some() || is_repeat && !is_final {
            return None;
        }
        standing.last_failure = Some((now, reason));
        standing.failures += 1.0;
        standing.failures_fade_at = now + HALF_LIFE;
        standing.strikes = standing.strikes.saturating_add(1).max(if is_final { MAX_STRIKES } else { 0 });
        let doublings = standing.strikes.checked_sub(MAX_STRIKES)?;
        let time = FIRST_AVOIDANCE.saturating_mul(2u32.saturating_pow(doublings)).min(MAX_AVOIDANCE);
        standing.avoided_until = Some(now + time);
        Some(time)
    }

    /// Ends avoidances, and lets surcharges fade. Returns true if a surcharge has changed.
    pub fn advance(&mut self, now: Duration) -> bool {
        let mut has_faded = false;
        self.creditors.retain(|_, standing| {
            standing.avoided_until.take_if(|until| *until <= now);
            if standing.failures > 0.0 && standing.failures_fade_at <= now {
                standing.failures /= 2.0;
                standing.failures_fade_at = now + HALF_LIFE;
                has_faded = true;
            }
            if now < standing.excess_fades_at {
                return true;
            }
            standing.excess_ns.iter_mut().for_each(|ns| *ns /= 2.0);
            standing.excess_fades_at = now + HALF_LIFE;
            has_faded = true;
            // Less than 1 µs is left only long after any avoidance has ended.
            standing.surcharge_ns() >= 1e3
        });
        has_faded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREDITOR: InstanceId = InstanceId(2);

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn fail(standings: &mut Standings, at: u64) -> Option<u64> {
        standings.advance(seconds(at));
        standings.failed(seconds(at), CREDITOR, "no reply".into(), false).map(|time| time.as_secs())
    }

    fn surcharge_ms(standings: &Standings) -> f64 {
        standings.get(CREDITOR).map_or(0.0, |standing| standing.surcharge_ns() / 1e6)
    }

    #[test]
    fn failures_without_progress_lead_to_ever_longer_avoidance() {
        let mut standings = Standings::default();
        assert_eq!([1, 1, 1, 2, 3].map(|at| fail(&mut standings, at)), [None, None, None, None, Some(10)]);
        assert_eq!((fail(&mut standings, 12), standings.is_avoided(CREDITOR)), (None, true));
        let times = [13, 33, 73, 153, 313, 633].map(|at| fail(&mut standings, at).unwrap());
        assert_eq!(times, [20, 40, 80, 160, 320, 320]);
        standings.advance(seconds(953));
        assert!(!standings.is_avoided(CREDITOR));
        standings.progressed(CREDITOR);
        assert_eq!([954, 955, 956].map(|at| fail(&mut standings, at)), [None, None, Some(10)]);
    }

    #[test]
    fn a_creditor_that_fails_between_progress_is_expensive_but_not_avoided() {
        let mut standings = Standings::default();
        for at in 1..=10 {
            assert_eq!(fail(&mut standings, at), None);
            standings.progressed(CREDITOR);
        }
        assert!(surcharge_ms(&standings) > 100.0);
    }

    #[test]
    fn one_stall_is_ignored_but_slowness_is_charged_until_it_fades() {
        let mut standings = Standings::default();
        let mut measure = |at, excess_ms: f64| {
            standings.advance(seconds(at));
            standings.measured(seconds(at), CREDITOR, excess_ms * 1e6);
            standings.advance(seconds(at));
            surcharge_ms(&standings)
        };
        assert_eq!([measure(1, 800.0), measure(2, 800.0)], [0.0, 800.0]);
        standings.advance(seconds(62));
        assert_eq!(surcharge_ms(&standings), 400.0);
        (2..30).for_each(|minute| _ = standings.advance(seconds(2 + 60 * minute)));
        assert!(standings.get(CREDITOR).is_none());
    }
}
