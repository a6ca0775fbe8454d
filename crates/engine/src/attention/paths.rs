//! The paths from this node to each creditor: the measured cost of each common transport, the one that the lane uses,
//! and why it is not a faster one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use distkv_cluster::lane::error::LaneError;
use distkv_kv::rblock::InstanceId;

use super::fallback::Fallback;
use super::probe::PathCost;

#[derive(Clone, Debug, PartialEq)]
pub struct PathEntry {
    pub transport: &'static str,
    /// The measurement, or why it failed.
    pub cost: Result<PathCost, LaneError>,
}

impl PathEntry {
    /// True if the transport has refused or lost the probe. A timeout may only mean that the creditor was busy.
    pub fn has_failed(&self) -> bool {
        matches!(self.cost, Err(LaneError::Io(_)))
    }
}

/// Finds a lane's round trip without the attention: the shortest among every [`WINDOW`] exchanges. The longer ones
/// include waits for the creditor's other work, which the cost model counts separately.
#[derive(Default)]
pub struct FastestExchange {
    count: u32,
    shortest: Option<Duration>,
}

const WINDOW: u32 = 256;
/// Larger exchanges depend on the bandwidth, which the cost model also counts separately.
const MAX_ROWS: u32 = 4;

impl FastestExchange {
    /// Returns the round trip at the end of a window.
    pub fn record(&mut self, rows: u32, time: Duration) -> Option<Duration> {
        if rows > MAX_ROWS {
            return None;
        }
        self.count += 1;
        self.shortest = Some(self.shortest.map_or(time, |shortest| shortest.min(time)));
        (self.count == WINDOW).then(|| std::mem::take(self).shortest).flatten()
    }
}

/// The path of the lane to a creditor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneEntry {
    pub transport: &'static str,
    /// The GPUs signal each other, without host threads.
    pub direct: bool,
    /// Queries and partials are written to GPU memory.
    pub device_memory: bool,
}

/// Delay before a failed path is measured again; it doubles with each failure.
const FIRST_RETRY: Duration = Duration::from_secs(10);
const MAX_RETRY: Duration = Duration::from_secs(600);

struct Measured {
    paths: Vec<PathEntry>,
    /// If a path failed: the time of the next attempt, and the delay that led to it.
    again: Option<(Duration, Duration)>,
}

/// The paths to all creditors. Clones share one table.
#[derive(Clone, Default)]
pub struct PathTable(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    paths: BTreeMap<InstanceId, Measured>,
    lanes: BTreeMap<InstanceId, LaneEntry>,
    /// What the latest lane has measured, with its transport.
    round_trips: BTreeMap<InstanceId, (&'static str, Duration)>,
    /// The latest occurrence of each cause.
    fallbacks: BTreeMap<InstanceId, Vec<Fallback>>,
}

impl PathTable {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The paths to a creditor; none before they were measured.
    pub fn paths(&self, creditor: InstanceId) -> Vec<PathEntry> {
        self.known().paths.get(&creditor).map(|measured| measured.paths.clone()).unwrap_or_default()
    }

    /// All creditors with their paths, and their lanes, if open.
    pub fn all(&self) -> Vec<(InstanceId, Vec<PathEntry>, Option<LaneEntry>)> {
        let known = self.known();
        let paths = known.paths.iter();
        let lane = |creditor| known.lanes.get(creditor).copied();
        paths.map(|(creditor, measured)| (*creditor, measured.paths.clone(), lane(creditor))).collect()
    }

    /// All open lanes.
    pub fn lanes(&self) -> Vec<LaneEntry> {
        self.known().lanes.values().copied().collect()
    }

    /// Logs a fallback and records it for a creditor.
    pub fn report(&self, creditor: InstanceId, fallback: Fallback) {
        fallback.log();
        let mut known = self.known();
        let fallbacks = known.fallbacks.entry(creditor).or_default();
        fallbacks.retain(|earlier| earlier.cause != fallback.cause);
        fallbacks.push(fallback);
    }

    /// The fallbacks reported for a creditor, including those that no longer [affect](super::fallback::Cause::affects)
    /// its lane.
    pub fn fallbacks(&self, creditor: InstanceId) -> Vec<Fallback> {
        self.known().fallbacks.get(&creditor).cloned().unwrap_or_default()
    }

    /// Forgets all creditors but `here`, and returns the first of them whose paths are due to be measured. `now` is on
    /// the caller's clock.
    pub fn next_due<T>(&self, here: Vec<(InstanceId, T)>, now: Duration) -> Option<(InstanceId, T)> {
        let Known { paths, lanes, round_trips, fallbacks } = &mut *self.known();
        let is_here = |creditor: &InstanceId| here.iter().any(|(of, _)| of == creditor);
        paths.retain(|creditor, _| is_here(creditor));
        round_trips.retain(|creditor, _| is_here(creditor));
        fallbacks.retain(|creditor, _| is_here(creditor) || lanes.contains_key(creditor));
        here.into_iter().find(|(creditor, _)| {
            paths.get(creditor).is_none_or(|measured| measured.again.is_some_and(|(then, _)| then <= now))
        })
    }

    /// Records a measurement of all paths to a creditor.
    pub fn set_paths(&self, creditor: InstanceId, paths: Vec<PathEntry>, now: Duration) {
        let known = &mut self.known().paths;
        let last = known.get(&creditor).and_then(|measured| measured.again);
        let pause = last.map_or(FIRST_RETRY, |(_, pause)| MAX_RETRY.min(pause * 2));
        let again = paths.iter().any(|path| path.cost.is_err()).then_some((now + pause, pause));
        known.insert(creditor, Measured { paths, again });
    }

    /// Records the result of a lane's [`FastestExchange`].
    pub fn set_round_trip(&self, creditor: InstanceId, transport: &'static str, time: Duration) {
        self.known().round_trips.insert(creditor, (transport, time));
    }

    /// The cost of the path that each creditor's lane uses, or without a lane of the fastest path. A lane's own round
    /// trip replaces the probe's, which knows neither its ports nor its GPU memory.
    pub fn prices(&self) -> BTreeMap<InstanceId, PathCost> {
        let known = self.known();
        let price = |(creditor, measured): (&InstanceId, &Measured)| {
            let is_unused = |name| known.lanes.get(creditor).is_some_and(|lane| lane.transport != name);
            let costs = measured.paths.iter().filter_map(|path| Some((path.transport, *path.cost.as_ref().ok()?)));
            let (transport, cost) = costs.min_by_key(|(transport, cost)| (is_unused(*transport), cost.exchange))?;
            let own = known.round_trips.get(creditor).filter(|(measured_on, _)| *measured_on == transport);
            Some((*creditor, PathCost { exchange: own.map_or(cost.exchange, |(_, time)| *time), ..cost }))
        };
        known.paths.iter().filter_map(price).collect()
    }

    /// Records the path of the lane to a creditor, or with `None` that it is closed.
    pub fn set_lane(&self, creditor: InstanceId, lane: Option<LaneEntry>) {
        let Known { lanes, round_trips, .. } = &mut *self.known();
        // The next lane may have other ports, and a creditor that looks slow would never get one.
        round_trips.retain(|measured, _| lane.is_some() || *measured != creditor);
        match lane {
            Some(lane) => lanes.insert(creditor, lane),
            None => lanes.remove(&creditor),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_creditor_is_priced_by_the_path_that_its_lane_has() {
        let table = PathTable::default();
        let one = InstanceId(1);
        let us = Duration::from_micros;
        let path =
            |transport, time| PathEntry { transport, cost: Ok(PathCost { exchange: us(time), bytes_per_s: 1e9 }) };
        let lane = |transport| Some(LaneEntry { transport, direct: false, device_memory: false });
        let price = || table.prices()[&one].exchange;
        table.set_paths(one, vec![path("verbs", 9), path("tcp", 60)], at(0));
        assert_eq!(price(), us(9));
        let mut fastest = FastestExchange::default();
        assert_eq!(fastest.record(64, us(1)), None);
        let results: Vec<_> = (0..2 * WINDOW).filter_map(|i| fastest.record(1, us(30 + u64::from(i)))).collect();
        assert_eq!(results, [us(30), us(30 + u64::from(WINDOW))]);
        table.set_lane(one, lane("verbs"));
        table.set_round_trip(one, "verbs", results[0]);
        assert_eq!(price(), us(30));
        table.set_lane(one, None);
        assert_eq!(price(), us(9));
        table.set_lane(one, lane("tcp"));
        assert_eq!(price(), us(60));
    }

    #[test]
    fn a_failed_path_is_retried_with_exponential_backoff() {
        let table = PathTable::default();
        let one = InstanceId(1);
        let other = InstanceId(2);
        let due = |now| table.next_due(vec![(one, ()), (other, ())], now).map(|(creditor, ())| creditor);
        let path = |cost| vec![PathEntry { transport: "verbs", cost }];
        let works = PathCost { exchange: Duration::from_micros(9), bytes_per_s: 1e9 };
        assert_eq!(due(at(0)), Some(one));
        table.set_paths(one, path(Err(LaneError::io("no port"))), at(0));
        table.set_paths(other, path(Ok(works)), at(0));
        for (last, next) in [(0, 10), (10, 30), (30, 70)] {
            assert_eq!((due(at(last)), due(at(next - 1)), due(at(next))), (None, None, Some(one)));
            table.set_paths(one, path(Err(LaneError::io("no port"))), at(next));
        }
        table.set_paths(one, path(Ok(works)), at(150));
        assert_eq!(due(at(100_000)), None);
        assert_eq!(table.paths(one), path(Ok(works)));
        assert_eq!(table.next_due(vec![(one, ())], at(0)), None);
        assert_eq!(due(at(0)), Some(other), "it was gone meanwhile");
    }
}
