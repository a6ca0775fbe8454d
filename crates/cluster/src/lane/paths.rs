//! Chooses the transport of a lane.
//!
//! The choice is the first transport that both nodes have, unless its probe has failed or another one was measured to
//! be clearly faster. If a lane fails to open, the transport with the fewest recent failures is tried next. Failures are forgotten after a
//! while, so that a repaired port is used again.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_fabric::Address;
use distkv_kv::rblock::InstanceId;
use distkv_schedule::tuning::transports::{FASTER, PENALTY};

/// How a lane reaches its creditor.
#[derive(Clone)]
pub(super) struct Route {
    /// An index into the debtor's list of transports.
    pub transport: usize,
    pub addresses: Vec<Address>,
    pub same_host: bool,
    /// True if the creditor has redirected the lane to another of its ranks.
    pub is_redirected: bool,
}

impl Route {
    pub fn new(addresses: Vec<Address>, same_host: bool) -> Self {
        Self { transport: 0, addresses, same_host, is_redirected: false }
    }

    /// The route to the rank at `addresses`, to which the end of this route has redirected the lane.
    pub fn redirected(&self, addresses: Vec<String>, transports: &[&str]) -> Self {
        // Shared memory reaches only ranks on the host of the one that has replied.
        let is_usable = |address: &String| !address.starts_with("shm://") || transports[self.transport] == "shm";
        Self { is_redirected: true, ..Self::new(addresses.into_iter().filter(is_usable).map(Address).collect(), false) }
    }

    pub fn address(&self, transports: &[&str]) -> Option<&Address> {
        common(transports, &self.addresses).find(|(transport, _)| *transport == self.transport).map(|(_, it)| it)
    }
}

/// The recent failures and the measured round trips, by creditor and index of the transport.
#[derive(Default)]
pub(super) struct Paths {
    /// The number of failures, and the time of the last.
    failures: BTreeMap<(InstanceId, usize), (u32, Duration)>,
    /// `None` if the latest probe has failed.
    round_trips: BTreeMap<(InstanceId, usize), Option<Duration>>,
}

impl Paths {
    /// The best of `transports` for which the creditor has one of `addresses`, and that address.
    pub fn choose<'a>(
        &self,
        creditor: InstanceId,
        transports: &[&str],
        addresses: &'a [Address],
        now: Duration,
    ) -> Option<(usize, &'a Address)> {
        common(transports, addresses).reduce(|best, next| {
            let probe = |transport| self.round_trips.get(&(creditor, transport)).copied();
            let failures = [best.0, next.0].map(|it| (self.failures(creditor, it, now), probe(it) == Some(None)));
            let times = [best.0, next.0].map(|transport| probe(transport).flatten());
            let is_faster = matches!(times, [Some(best), Some(next)] if next <= best.mul_f64(FASTER));
            if failures[1] < failures[0] || failures[1] == failures[0] && is_faster { next } else { best }
        })
    }

    pub fn set_round_trip(&mut self, creditor: InstanceId, transport: usize, time: Option<Duration>) {
        self.round_trips.insert((creditor, transport), time);
    }

    pub fn is_measured(&self, creditor: InstanceId, transport: usize) -> bool {
        self.round_trips.get(&(creditor, transport)).is_some_and(Option::is_some)
    }

    /// True if a common transport has not failed recently.
    pub fn has_untried(&self, creditor: InstanceId, transports: &[&str], addresses: &[Address], now: Duration) -> bool {
        common(transports, addresses).any(|(transport, _)| self.failures(creditor, transport, now) == 0)
    }

    /// Records that a lane did not open. Returns true if the transport had no recent failure.
    pub fn record_failure(&mut self, creditor: InstanceId, transport: usize, now: Duration) -> bool {
        self.failures.retain(|_, (_, last)| now < *last + PENALTY);
        let count = self.failures(creditor, transport, now) + 1;
        self.failures.insert((creditor, transport), (count, now));
        count == 1
    }

    fn failures(&self, creditor: InstanceId, transport: usize, now: Duration) -> u32 {
        let failures = self.failures.get(&(creditor, transport));
        failures.filter(|(_, last)| now < *last + PENALTY).map_or(0, |(count, _)| *count)
    }
}

/// The transports that both nodes have, in the debtor's order, each with the creditor's address.
fn common<'a>(transports: &[&str], addresses: &'a [Address]) -> impl Iterator<Item = (usize, &'a Address)> {
    transports.iter().enumerate().filter_map(|(transport, name)| {
        let matches = |address: &&Address| address.0.split_once("://").is_some_and(|(scheme, _)| scheme == *name);
        Some((transport, addresses.iter().find(matches)?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_failed_comes_after_those_that_did_not_until_it_is_forgotten() {
        let names = ["shm", "verbs", "tcp"];
        let addresses = ["tcp://a:1", "verbs://a:2"].map(|a| Address(a.into()));
        let one = InstanceId(1);
        let other = InstanceId(2);
        let mut paths = Paths::default();
        let start = Duration::from_secs(5);
        let taken = |paths: &Paths, creditor, now| paths.choose(creditor, &names, &addresses, now).map(|found| found.0);
        assert_eq!(taken(&paths, one, start), Some(1), "verbs is preferred");
        assert!(paths.record_failure(one, 1, start));
        assert_eq!(taken(&paths, one, start), Some(2));
        assert_eq!(taken(&paths, other, start), Some(1), "other creditors are unaffected");
        assert!(paths.has_untried(one, &names, &addresses, start));
        assert!(paths.record_failure(one, 2, start));
        assert!(!paths.has_untried(one, &names, &addresses, start));
        assert_eq!(taken(&paths, one, start), Some(1), "both failed once");
        assert!(!paths.record_failure(one, 1, start), "only the first failure is reported");
        assert_eq!(taken(&paths, one, start), Some(2));
        assert_eq!(taken(&paths, one, start + PENALTY), Some(1), "forgotten");
        assert!(paths.record_failure(one, 1, start + PENALTY), "it counts as the first again");
        assert_eq!(paths.choose(one, &["shm"], &addresses, start), None);
    }

    #[test]
    fn a_path_that_is_measured_to_be_clearly_faster_is_taken() {
        let names = ["shm", "verbs", "tcp"];
        let addresses = ["shm://a", "verbs://a:2", "tcp://a:1"].map(|a| Address(a.into()));
        let one = InstanceId(1);
        let start = Duration::from_secs(5);
        let mut paths = Paths::default();
        let taken = |paths: &Paths| paths.choose(one, &names, &addresses, start).map(|found| found.0);
        paths.set_round_trip(one, 2, Some(Duration::from_micros(10)));
        assert_eq!(taken(&paths), Some(0), "the others may be faster still");
        paths.set_round_trip(one, 0, Some(Duration::from_micros(12)));
        assert_eq!(taken(&paths), Some(0), "about the same");
        paths.set_round_trip(one, 0, Some(Duration::from_micros(40)));
        assert_eq!(taken(&paths), Some(2));
        paths.record_failure(one, 2, start);
        assert_eq!(taken(&paths), Some(0));
        assert_eq!(paths.choose(one, &names, &addresses, start + PENALTY).map(|found| found.0), Some(2));
    }

    #[test]
    fn a_transport_whose_probe_has_failed_is_the_last_resort() {
        let mut paths = Paths::default();
        let one = InstanceId(1);
        let names = ["verbs", "tcp"];
        let addresses = names.map(|name| Address(format!("{name}://a")));
        let taken = |paths: &Paths| paths.choose(one, &names, &addresses, Duration::ZERO).unwrap().0;
        paths.set_round_trip(one, 0, None);
        assert_eq!((taken(&paths), paths.is_measured(one, 0)), (1, false));
        paths.set_round_trip(one, 0, Some(Duration::from_micros(9)));
        assert_eq!(taken(&paths), 0);
        paths.set_round_trip(one, 0, None);
        paths.record_failure(one, 1, Duration::ZERO);
        assert_eq!(taken(&paths), 0);
    }
}
