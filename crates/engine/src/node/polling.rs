//! How often the control loop checks for newly cached blocks. A conversation's next turn may arrive at another node at
//! once, so a busy instance checks often. One that rests leaves it to the rounds of gossip, and a further seat skips
//! most of those while the ledger does not change.

use std::time::Duration;

use distkv_cluster::control::gossip::ROUND;

use crate::engine::STEP_NOTICE_INTERVAL;

const INTERVAL: Duration = Duration::from_millis(10);
/// An instance rests after this time without a step, a command or a message about loans.
const REST_AFTER: Duration = STEP_NOTICE_INTERVAL.saturating_mul(2);

/// The longest that a resting seat sleeps.
const LONG_PAUSE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Polling {
    active_at: Duration,
    news_at: Duration,
    next: Duration,
}

impl Polling {
    pub fn note_activity(&mut self, now: Duration) {
        self.active_at = now;
    }

    /// The ledger has changed.
    pub fn note_news(&mut self, now: Duration) {
        self.news_at = now;
    }

    /// How long a seat whose controller can rest may sleep. It first acts on news in its usual rounds.
    pub fn long_pause(&self, now: Duration) -> Option<Duration> {
        (self.rests(now) && now >= self.news_at + 2 * ROUND).then_some(LONG_PAUSE)
    }

    pub fn rests(&self, now: Duration) -> bool {
        now >= self.active_at + REST_AFTER
    }

    /// True if the loop is to check now.
    pub fn is_due(&mut self, now: Duration) -> bool {
        let is_due = now >= self.next && !self.rests(now);
        self.next = if is_due { now + INTERVAL } else { self.next };
        is_due
    }

    /// The longest that the loop may sleep, if the cluster has this many other `members`.
    pub fn pause(&self, now: Duration, members: usize) -> Duration {
        if members == 0 || self.rests(now) { ROUND } else { self.next.saturating_sub(now) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The checks and the wakeups of a loop during the second that begins at `now`.
    fn second(polling: &mut Polling, mut now: Duration) -> (usize, usize) {
        let end = now + Duration::from_secs(1);
        let mut counts = (0, 0);
        while now < end {
            counts = (counts.0 + usize::from(polling.is_due(now)), counts.1 + 1);
            now += polling.pause(now, 5);
        }
        counts
    }

    #[test]
    fn an_instance_polls_only_for_a_while_after_its_last_activity() {
        let mut polling = Polling::default();
        let seconds = [0, 1, 2, 3].map(|start| second(&mut polling, Duration::from_secs(start)));
        assert_eq!(seconds, [(100, 100), (100, 100), (0, 10), (0, 10)]);
        polling.note_activity(Duration::from_secs(4));
        assert_eq!(second(&mut polling, Duration::from_secs(4)), (100, 100));
    }

    #[test]
    fn a_seat_sleeps_long_only_without_activity_and_news() {
        let mut polling = Polling::default();
        let at = Duration::from_millis;
        polling.note_news(at(5000));
        assert_eq!([5100, 5200].map(|ms| polling.long_pause(at(ms))), [None, Some(LONG_PAUSE)]);
        polling.note_activity(at(6000));
        assert_eq!([7900, 8000].map(|ms| polling.long_pause(at(ms))), [None, Some(LONG_PAUSE)]);
    }
}
