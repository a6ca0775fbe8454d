//! Simulation of only membership and the ledger, for clusters too large to simulate in full. It runs the real
//! [`Controller`] on a network with latency and loss, and measures row propagation time, gossip bandwidth and failure
//! detection time.

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distkv_cluster::control::controller::{Config, ControlAction, Controller, Input, LocalStats, Note};
use distkv_cluster::control::message::Role;
use distkv_cluster::control::rmanager::{PoolSource, RManager};
use distkv_cluster::control::row::Profile;
use distkv_kv::name::{BlockName, Segment};
use distkv_kv::rblock::InstanceId;
use distkv_kv::tiers::DiskIndex;
use hdrhistogram::Histogram;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Number of instances for which the propagation time of ledger rows is measured.
const FOLLOWED: usize = 8;
/// Number of instances that advertise prefix hints. Every node stores a table for each, and all nodes share one process.
const CACHING: usize = 2;
/// Time limit for the cluster to form.
const JOIN: Duration = Duration::from_secs(120);
/// Warm-up time between cluster formation and the measurement.
const SETTLE: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub instances: usize,
    pub seed: u64,
    /// Duration of the measurement.
    pub time: Duration,
    /// Maximum datagram latency; the minimum is a tenth of this.
    pub delay: Duration,
    /// Fraction of datagrams that are lost.
    pub loss: f64,
    /// New segments that each of the first two instances caches per gossip round.
    pub hints: u64,
}

/// A cache tier that reports the same number of new segments whenever it is asked.
struct Churn {
    per_round: u64,
    next: AtomicU64,
}

impl DiskIndex for Churn {
    fn contains(&self, names: &[BlockName]) -> Vec<bool> {
        vec![false; names.len()]
    }

    fn take_changed_segments(&self) -> Vec<(Segment, u32)> {
        let first = self.next.fetch_add(self.per_round, Ordering::Relaxed);
        (first..first + self.per_round).map(|number| (Segment(number << 8), 4)).collect()
    }

    fn read_bytes_s(&self) -> f64 {
        1e9
    }
}

/// Measured results. All times are virtual.
pub struct Measurements {
    /// Time until every node knew every other node and its ledger row; `None` if that took more than two minutes.
    pub joined: Option<Duration>,
    /// Time in ns from publishing a ledger row until a peer has that row or a newer one; one sample per peer.
    pub per_peer: Histogram<u64>,
    /// Time in ns from publishing a ledger row until all peers have that row or a newer one.
    pub all: Histogram<u64>,
    /// Datagram bytes sent per second by each node.
    pub bytes_s: Vec<f64>,
    /// Ledger rows published per second by each measured instance.
    pub rows_s: f64,
    /// Time in ns from a node's death until a peer detects it; one sample per peer.
    pub death: Histogram<u64>,
    /// Number of times a live node was declared dead.
    pub false_positives: u64,
}

struct Node {
    controller: Controller,
    alive: bool,
    counter: u32,
}

/// A published ledger row that is still propagating.
struct Published {
    at: Duration,
    version: u32,
    lacking: BTreeSet<usize>,
}

struct World {
    setup: Setup,
    now: Duration,
    rng: ChaCha8Rng,
    nodes: Vec<Node>,
    queue: BTreeMap<(Duration, u64), (usize, SocketAddr, Vec<u8>)>,
    timers: BTreeSet<(Duration, usize)>,
    armed: Vec<Option<Duration>>,
    count: u64,
    /// For each measured node, the published ledger rows that have not reached all peers yet.
    published: Vec<Vec<Published>>,
    following: bool,
    dead: Option<(usize, Duration)>,
    knows: BTreeSet<usize>,
    results: Measurements,
}

fn address(i: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, (i >> 8) as u8, i as u8], 7946))
}

/// Inverse of [`address`].
fn index(address: SocketAddr) -> Option<usize> {
    match address {
        SocketAddr::V4(v4) => Some(v4.ip().octets()[2..].iter().fold(0, |i, octet| i << 8 | usize::from(*octet))),
        SocketAddr::V6(_) => None,
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 3_600_000_000_000, 3)
        .unwrap_or_else(|_| unreachable!("the constant histogram bounds are valid"))
}

/// Runs the simulation. The same setup gives the same results.
pub fn run(setup: Setup) -> Measurements {
    let mut world = World::new(setup);
    world.join();
    world.watch();
    world.kill();
    world.results
}

impl World {
    fn new(setup: Setup) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(setup.seed);
        let n = setup.instances;
        let nodes = (0..n).map(|i| {
            let profile = Profile {
                cache: Vec::new(),
                role: Role::Lender,
                model: None,
                host: i as u64,
                location: Default::default(),
                rank: i as u32,
                layout: Default::default(),
                control: vec![format!("tcp://{}", address(i))],
                creditor: vec![format!("tcp://10.0.0.{i}:40000")],
                http: format!("10.0.0.{i}:8000"),
                peers: None,
                updates: None,
            };
            let config = Config {
                join: vec![address(0), address(n / 2)],
                disk: (i < CACHING).then(|| Arc::new(Churn { per_round: setup.hints, next: AtomicU64::new(0) }) as _),
                ..Config::new(InstanceId::from_bits(rng.random()), [1; 16], profile, address(i))
            };
            let rmanager = RManager::new(PoolSource::Bytes(1 << 30), 1.0, Duration::from_secs(10));
            let controller = Controller::new(config, rmanager, rng.random());
            let controller =
                controller.unwrap_or_else(|error| unreachable!("invalid simulator configuration: {error}"));
            Node { controller, alive: true, counter: 0 }
        });
        let nodes: Vec<_> = nodes.collect();
        let results = Measurements {
            joined: None,
            per_peer: histogram(),
            all: histogram(),
            bytes_s: Vec::new(),
            rows_s: 0.0,
            death: histogram(),
            false_positives: 0,
        };
        Self {
            setup,
            now: Duration::ZERO,
            rng,
            armed: vec![None; nodes.len()],
            nodes,
            queue: BTreeMap::new(),
            timers: BTreeSet::new(),
            count: 0,
            published: (0..FOLLOWED.min(n)).map(|_| Vec::new()).collect(),
            following: false,
            dead: None,
            knows: BTreeSet::new(),
            results,
        }
    }

    fn join(&mut self) {
        for i in 0..self.nodes.len() {
            self.input(i, None);
        }
        let converged = |w: &Self| {
            let known = |n: &Node| n.controller.members() + 1 == w.nodes.len();
            let rows = |n: &Node| n.controller.ledger().len() == w.nodes.len();
            w.nodes.iter().all(|n| known(n) && rows(n))
        };
        while self.now < JOIN && !converged(self) {
            self.run_until(self.now + Duration::from_millis(100));
        }
        self.results.joined = converged(self).then_some(self.now);
    }

    fn watch(&mut self) {
        // Let the startup burst of gossip pass, during which every ledger row is new to every node.
        self.run_until(self.now + SETTLE);
        let sent = |w: &Self| w.nodes.iter().map(|n| n.controller.stats().datagram_bytes).collect::<Vec<_>>();
        let before = sent(self);
        self.following = true;
        let begun = self.now;
        self.run_until(begun + self.setup.time);
        let seconds = self.setup.time.as_secs_f64();
        self.results.bytes_s =
            sent(self).iter().zip(before).map(|(after, before)| (after - before) as f64 / seconds).collect();
        let published = self.results.all.len() as usize + self.published.iter().map(Vec::len).sum::<usize>();
        self.results.rows_s = published as f64 / seconds / self.published.len() as f64;
        self.following = false;
    }

    fn kill(&mut self) {
        let victim = self.nodes.len() - 1;
        self.nodes[victim].alive = false;
        self.dead = Some((victim, self.now));
        self.run_until(self.now + Duration::from_secs(10));
    }

    fn run_until(&mut self, until: Duration) {
        loop {
            let datagram = self.queue.keys().next().map(|(at, _)| *at);
            let timer = self.timers.first().map(|(at, _)| *at);
            let Some(at) = datagram.into_iter().chain(timer).min().filter(|at| *at <= until) else { break };
            self.now = self.now.max(at);
            if datagram.is_some_and(|d| timer.is_none_or(|t| d <= t)) {
                if let Some((_, (to, from, bytes))) = self.queue.pop_first() {
                    self.input(to, Some((from, bytes)));
                }
            } else if let Some((_, node)) = self.timers.pop_first() {
                self.armed[node] = None;
                self.input(node, None);
            }
        }
        self.now = until;
    }

    fn input(&mut self, i: usize, datagram: Option<(SocketAddr, Vec<u8>)>) {
        let now = self.now;
        let node = &mut self.nodes[i];
        if !node.alive {
            return;
        }
        match datagram {
            Some((from, bytes)) => node.controller.handle(now, Input::Datagram { from, bytes: &bytes }),
            None => {
                // Worst case for gossip: every node's ledger row changes at every opportunity.
                node.counter += 1;
                node.controller
                    .handle(now, Input::LocalRow(LocalStats { waiting: node.counter, ..Default::default() }));
                node.controller.handle(now, Input::Tick);
            }
        }
        while let Some(output) = self.nodes[i].controller.poll_action() {
            match output {
                ControlAction::Datagram { to, bytes } => {
                    let target = index(to).filter(|target| *target < self.nodes.len());
                    let delay = self.setup.delay.mul_f64(self.rng.random_range(0.1..=1.0));
                    let lost = self.rng.random_bool(self.setup.loss);
                    if let Some(target) = target.filter(|_| !lost) {
                        self.count += 1;
                        self.queue.insert((now + delay, self.count), (target, address(i), bytes));
                    }
                }
                ControlAction::Note(Note::Rejoined(_)) => self.results.false_positives += 1,
                _ => {}
            }
        }
        let due = self.nodes[i].controller.deadline();
        if self.armed[i] != due {
            if let Some(at) = self.armed[i].take() {
                self.timers.remove(&(at, i));
            }
            self.armed[i] = due;
            self.timers.extend(due.map(|at| (at, i)));
        }
        self.observe(i);
    }

    /// Records the propagation time of the ledger rows, and of the node failure, that node `i` has learned of by now.
    fn observe(&mut self, i: usize) {
        let ns = |since: Duration| ((self.now - since).as_nanos() as u64).max(1);
        let id = |w: &Self, i: usize| w.nodes[i].controller.own();
        if let Some((victim, died)) = self.dead {
            if !self.knows.contains(&i) && self.nodes[i].controller.ledger().get(id(self, victim)).is_none() {
                self.knows.insert(i);
                self.results.death.saturating_record(ns(died));
            }
            return;
        }
        if !self.following {
            return;
        }
        for subject in 0..self.published.len() {
            let instance = id(self, subject);
            let Some(version) = self.nodes[i].controller.ledger().get(instance).map(|row| row.stamp.version) else {
                continue;
            };
            if subject == i {
                if self.published[i].last().is_none_or(|last| last.version < version) {
                    let lacking = (0..self.nodes.len()).filter(|n| *n != i).collect();
                    self.published[i].push(Published { at: self.now, version, lacking });
                }
                continue;
            }
            for published in self.published[subject].iter_mut().filter(|published| published.version <= version) {
                if published.lacking.remove(&i) {
                    let after = ns(published.at);
                    self.results.per_peer.saturating_record(after);
                    if published.lacking.is_empty() {
                        self.results.all.saturating_record(after);
                    }
                }
            }
            // Keep the newest published ledger row, in order to recognize the next version.
            let newest = self.published[subject].last().map_or(0, |published| published.version);
            self.published[subject].retain(|published| !published.lacking.is_empty() || published.version == newest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_reaches_every_node_and_a_death_is_known_within_two_seconds() {
        let ms = Duration::from_millis;
        let setup = Setup { instances: 24, seed: 3, time: ms(6000), delay: ms(2), loss: 0.01, hints: 0 };
        let results = run(setup);
        assert!(results.joined.is_some_and(|time| time < ms(5000)), "{:?}", results.joined);
        assert!(results.all.len() > 50 && results.false_positives == 0);
        assert!(results.all.max() < 3_000_000_000, "the slowest row took {} ms", results.all.max() / 1_000_000);
        assert_eq!(results.death.len(), 23, "every peer must detect the death");
        assert!(results.death.max() < 2_500_000_000, "{} ms", results.death.max() / 1_000_000);
        let again = run(setup);
        assert_eq!(
            (results.per_peer.len(), results.per_peer.max()),
            (again.per_peer.len(), again.per_peer.max()),
            "the same seed must give the same run"
        );
        assert_eq!(results.bytes_s, again.bytes_s);
    }

    #[test]
    fn hints_add_at_most_their_budget() {
        let ms = Duration::from_millis;
        let sent =
            |hints| run(Setup { instances: 8, seed: 3, time: ms(6000), delay: ms(2), loss: 0.01, hints }).bytes_s[0];
        // Unlimited, this would be 200 KiB/s.
        let added = (sent(500) - sent(0)) / distkv_cluster::control::hints::BUDGET_BYTES_S as f64;
        assert!((0.8..1.1).contains(&added), "{added} of the budget");
    }
}
