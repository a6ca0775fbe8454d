//! How far an unload or a load has come, and when the load will end at that speed.

use std::time::Duration;

/// The part of the weights that a load had read at some time.
#[derive(Clone, Copy, Debug, Default)]
struct Reading {
    at: Duration,
    percent: u8,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Readings {
    /// The first reading above zero. The speed counts from here, because a load prepares its device before it reads.
    first: Option<Reading>,
    /// The start, or the latest reading that was higher than the one before.
    latest: Reading,
}

impl Readings {
    pub fn start(now: Duration) -> Self {
        Self { first: None, latest: Reading { at: now, percent: 0 } }
    }

    pub fn observe(&mut self, now: Duration, percent: u8) {
        if percent > self.latest.percent {
            self.latest = Reading { at: now, percent };
            self.first.get_or_insert(self.latest);
        }
    }

    pub fn percent(&self) -> u8 {
        self.latest.percent
    }

    pub fn advanced_at(&self) -> Duration {
        self.latest.at
    }

    /// The earliest time at which all weights can have been read, if the speed stays the same. Readings are rounded
    /// down, so the load may have read almost one percent more than their difference. A speed takes two readings.
    pub fn earliest_end(&self) -> Option<Duration> {
        let first = self.first.filter(|first| first.percent < self.latest.percent)?;
        let latest = self.latest;
        let per_percent = (latest.at - first.at) / (u32::from(latest.percent - first.percent) + 1);
        Some(latest.at + per_percent * 99u8.saturating_sub(latest.percent).into())
    }
}
