//! Rank 0's part: admits the ranks, gives each pair of idle ranks a check, and collects the results. A rank that exits
//! or hangs is recorded and left out of further checks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use anyhow::Result;
use distkv_error::Problem;
use distkv_fabric::call::{Incoming, Messenger};
use distkv_fabric::select::Kind;
use distkv_fabric::{PeerId, Transport};
use distkv_support::log::status_line;
use hdrhistogram::Histogram;

use super::protocol::{
    Attention, MAX_MESSAGE_BYTES, Order, Outcome, Path, PortPair, RELEASE, RankInfo, Reply, Role, Signal, encode,
};
use super::{findings, plan};
use crate::bench::report::histogram;

const HEARTBEAT: Duration = Duration::from_millis(500);
/// Outliers are measured again one at a time, in case other checks slowed them, but no more than this many.
const MAX_REPEATS: usize = 64;

/// The checks of one path between two ranks; `None` where a check did not run.
pub struct PathResult {
    /// The sender and debtor, then the other rank.
    pub ranks: [u32; 2],
    pub path: Path,
    /// Round trip times in nanoseconds, for each of [`SERIES`](super::transfer::SERIES).
    pub transfer: Option<Result<[Histogram<u64>; 3], Problem>>,
    pub attention: Option<Result<Attention, Problem>>,
    /// Checked over verbs, for one pair of ranks of each two hosts.
    pub reach: Option<Result<Vec<PortPair>, Problem>>,
}

#[derive(Default)]
pub struct Results {
    pub size: u32,
    /// The ranks that joined.
    pub ranks: BTreeMap<u32, RankInfo>,
    /// Those of them that dropped out, with the reason.
    pub lost: BTreeMap<u32, String>,
    /// The pairs that were chosen; each pair's paths are in `paths`, in order of preference.
    pub pairs: Vec<[u32; 2]>,
    pub paths: Vec<PathResult>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Transfer,
    Reach,
    Attention,
}

struct Check {
    id: u64,
    /// The index in [`Results::paths`].
    path: usize,
    stage: Stage,
    deadline: Instant,
    /// In the order of [`PathResult::ranks`].
    results: [Option<Result<Outcome, Problem>>; 2],
}

pub struct Coordinator {
    messenger: Messenger,
    peers: BTreeMap<u32, PeerId>,
    results: Results,
    waiting: VecDeque<(usize, Stage)>,
    running: Vec<Check>,
    timeout: Duration,
    is_admitting: bool,
}

impl Coordinator {
    pub fn new(transport: Box<dyn Transport>, size: u32, timeout: Duration) -> Self {
        let messenger = Messenger::new(transport, MAX_MESSAGE_BYTES).with_heartbeat(HEARTBEAT);
        let results = Results { size, ..Results::default() };
        Self {
            messenger,
            peers: Default::default(),
            results,
            waiting: Default::default(),
            running: Default::default(),
            timeout,
            is_admitting: true,
        }
    }

    /// Admits the ranks that have connected. Returns true once all have.
    pub fn admit(&mut self) -> Result<bool> {
        self.poll(Duration::ZERO)?;
        Ok(self.results.ranks.len() == self.results.size as usize)
    }

    pub fn run(mut self, outlier_factor: f64) -> Result<Results> {
        self.is_admitting = false;
        let Results { ranks, pairs, paths, .. } = &mut self.results;
        let present: Vec<_> = ranks.values().collect();
        for (a, b) in plan::pairs(present.len()).into_iter().map(|(a, b)| (present[a], present[b])) {
            pairs.push([a.rank, b.rank]);
            let unchecked =
                |path| PathResult { ranks: [a.rank, b.rank], path, transfer: None, attention: None, reach: None };
            paths.extend(plan::common_paths(a, b).into_iter().map(unchecked));
        }
        status_line(format_args!("checking {} paths between {} ranks", paths.len(), ranks.len()));
        // Transfers come first, so that no starting node disturbs their times.
        self.run_all(Stage::Transfer, 0..self.results.paths.len())?;
        for (path, _) in findings::outliers(&self.results, outlier_factor).into_iter().take(MAX_REPEATS) {
            self.run_all(Stage::Transfer, path..=path)?;
        }
        let Results { ranks, paths, .. } = &self.results;
        let mut hosts = BTreeSet::new();
        let stands_for_its_hosts = |&at: &usize| {
            let [a, b] = paths[at].ranks.map(|rank| &ranks[&rank]);
            let path = &paths[at].path;
            let [x, y] = [a, b].map(|info| (&info.host, &info.host_token));
            path.is(Kind::Verbs) && path.adapter == 0 && !a.shares_memory(b) && hosts.insert((x.min(y), x.max(y)))
        };
        let between_hosts: Vec<_> = (0..paths.len()).filter(stands_for_its_hosts).collect();
        self.run_all(Stage::Reach, between_hosts.into_iter())?;
        let Results { ranks, paths, .. } = &self.results;
        let carries_lanes = |&at: &usize| {
            let PathResult { ranks: pair, path, transfer, .. } = &paths[at];
            path.adapter == 0 && matches!(transfer, Some(Ok(_))) && pair.iter().all(|r| ranks[r].device_error.is_none())
        };
        let lanes: Vec<_> = (0..paths.len()).filter(carries_lanes).collect();
        self.run_all(Stage::Attention, lanes.into_iter())?;
        self.dismiss()
    }

    fn run_all(&mut self, stage: Stage, paths: impl Iterator<Item = usize>) -> Result<()> {
        self.waiting.extend(paths.map(|path| (path, stage)));
        loop {
            self.start_checks();
            if self.running.is_empty() {
                return Ok(());
            }
            let before = self.running.len();
            while self.running.len() == before {
                self.poll(Duration::from_millis(50))?;
                self.expire();
                let ended: Vec<_> = self.running.extract_if(.., |c| c.results.iter().all(Option::is_some)).collect();
                ended.into_iter().for_each(|check| self.record(check));
            }
        }
    }

    /// Starts every waiting check whose ranks are idle, and drops those of lost ranks.
    fn start_checks(&mut self) {
        let mut busy = vec![false; self.results.size as usize];
        let mut take = |ranks: [u32; 2]| {
            let idle = ranks.iter().all(|&rank| !busy[rank as usize]);
            ranks.iter().for_each(|&rank| busy[rank as usize] |= idle);
            idle
        };
        self.running.iter().for_each(|check| _ = take(self.results.paths[check.path].ranks));
        for (at, stage) in std::mem::take(&mut self.waiting) {
            let ranks = self.results.paths[at].ranks;
            if ranks.iter().any(|rank| self.results.lost.contains_key(rank)) {
                continue;
            }
            if !take(ranks) {
                self.waiting.push_back((at, stage));
                continue;
            }
            let on_gpu = ranks.iter().all(|rank| self.results.ranks[rank].has_gpu);
            let roles = match stage {
                Stage::Transfer => [Role::Sender, Role::Echo],
                Stage::Reach => [Role::Dialer, Role::Listener],
                Stage::Attention => [Role::Debtor { on_gpu }, Role::Creditor { on_gpu }],
            };
            // The agents give up after one timeout, and may need a while to stop their nodes.
            let id = rand::random();
            let deadline = Instant::now() + 2 * self.timeout;
            self.running.push(Check { id, path: at, stage, deadline, results: [None, None] });
            for (rank, role) in ranks.into_iter().zip(roles) {
                self.send(rank, &Order::Start { check: id, role, path: self.results.paths[at].path.clone() });
            }
        }
    }

    fn record(&mut self, check: Check) {
        let result = &mut self.results.paths[check.path];
        let [Some(first), Some(second)] = check.results else { return };
        // The loss is reported, and says nothing about this path.
        if first.is_err() && result.ranks.iter().any(|rank| self.results.lost.contains_key(rank)) {
            return;
        }
        let [a, b] = result.ranks;
        let first = first.map_err(|error| match second {
            Ok(_) => error,
            Err(other) => Problem(format!("rank {a}: {error}; rank {b}: {other}")),
        });
        let invalid = || Problem("the rank sent an invalid result".into());
        let times = |times: Vec<u64>| {
            let mut histogram = histogram();
            times.into_iter().for_each(|time| histogram.saturating_record(time));
            histogram
        };
        match (check.stage, first) {
            (Stage::Transfer, Ok(Outcome::Transfer(series))) => result.transfer = Some(Ok(series.map(times))),
            (Stage::Attention, Ok(Outcome::Attention(attention))) => result.attention = Some(Ok(attention)),
            (Stage::Reach, Ok(Outcome::Reach(pairs))) => result.reach = Some(Ok(pairs)),
            (Stage::Reach, other) => result.reach = Some(Err(other.err().unwrap_or_else(invalid))),
            (Stage::Transfer, other) => result.transfer = Some(Err(other.err().unwrap_or_else(invalid))),
            (Stage::Attention, other) => result.attention = Some(Err(other.err().unwrap_or_else(invalid))),
        }
    }

    fn poll(&mut self, timeout: Duration) -> Result<()> {
        for (peer, event) in self.messenger.poll(timeout)? {
            match (event, self.peers.iter().find(|(_, id)| **id == peer).map(|(rank, _)| *rank)) {
                (Incoming::Accepted(release), _) if release != RELEASE.as_bytes() => {
                    self.refuse(peer, format!("rank 0 runs distkv {RELEASE}; use the same release on all ranks"));
                }
                (Incoming::Message(bytes), rank) => match (serde_json::from_slice(&bytes), rank) {
                    (Ok(Reply::Info(info)), None) => self.enroll(peer, *info),
                    (Ok(Reply::Signal { check, signal }), Some(rank)) => self.relay(rank, check, signal),
                    (Ok(Reply::Done { check, result }), Some(rank)) => self.finish(rank, Some(check), result),
                    (_, Some(rank)) => self.lose(rank, "it sent an invalid message".into()),
                    (_, None) => {}
                },
                (Incoming::Closed(reason), Some(rank)) => self.lose(rank, reason.to_string()),
                _ => {}
            }
        }
        Ok(())
    }

    fn enroll(&mut self, peer: PeerId, info: RankInfo) {
        let rank = info.rank;
        if rank >= self.results.size || self.results.ranks.contains_key(&rank) {
            self.refuse(peer, format!("rank 0 expects no further rank {rank}; check the launcher's variables"));
        } else if self.is_admitting {
            self.peers.insert(rank, peer);
            self.results.ranks.insert(rank, info);
        } else {
            // Too late. It leaves quietly, because an error would make the launcher end the job.
            self.messenger.send(peer, encode(&Order::Exit { error: None }));
        }
    }

    fn refuse(&mut self, peer: PeerId, error: String) {
        self.messenger.send(peer, encode(&Order::Exit { error: Some(error) }));
    }

    /// The check in which `rank` has yet to finish its part, with the rank's side and the other rank.
    fn part_of(&mut self, rank: u32) -> Option<(&mut Check, usize, u32)> {
        self.running.iter_mut().find_map(|check| {
            let ranks = self.results.paths[check.path].ranks;
            let side = ranks.iter().position(|&own| own == rank).filter(|&side| check.results[side].is_none())?;
            Some((check, side, ranks[1 - side]))
        })
    }

    fn relay(&mut self, from: u32, id: u64, signal: Signal) {
        if let Some((_, _, other)) = self.part_of(from).filter(|(check, ..)| check.id == id) {
            self.send(other, &Order::Signal { check: id, signal });
        }
    }

    /// Ends a rank's part in the check `id`, or in any check.
    fn finish(&mut self, rank: u32, id: Option<u64>, result: Result<Outcome, Problem>) {
        if let Some((check, side, other)) = self.part_of(rank).filter(|(check, ..)| id.is_none_or(|id| id == check.id))
        {
            check.results[side] = Some(result);
            let check = check.id;
            self.send(other, &Order::Signal { check, signal: Signal::End });
        }
    }

    fn lose(&mut self, rank: u32, reason: String) {
        self.peers.remove(&rank);
        self.results.lost.entry(rank).or_insert(reason.clone());
        self.finish(rank, None, Err(Problem(reason)));
    }

    fn expire(&mut self) {
        let overdue = self.running.iter().filter(|check| Instant::now() > check.deadline);
        let parts = overdue.flat_map(|check| self.results.paths[check.path].ranks.into_iter().zip(&check.results));
        let silent: Vec<u32> = parts.filter(|(_, result)| result.is_none()).map(|(rank, _)| rank).collect();
        for rank in silent {
            // In case it wakes up.
            self.send(rank, &Order::Exit { error: None });
            self.lose(rank, format!("it did not respond for {} s", 2 * self.timeout.as_secs()));
        }
    }

    fn send(&mut self, rank: u32, order: &Order) {
        self.peers.get(&rank).into_iter().for_each(|peer| self.messenger.send(*peer, encode(order)));
    }

    /// Tells the ranks to exit, and waits briefly until they have.
    fn dismiss(mut self) -> Result<Results> {
        self.peers.values().for_each(|peer| self.messenger.send(*peer, encode(&Order::Exit { error: None })));
        let results = std::mem::take(&mut self.results);
        let deadline = Instant::now() + Duration::from_secs(2);
        while !self.peers.is_empty() && Instant::now() < deadline {
            self.poll(Duration::from_millis(50))?;
        }
        Ok(results)
    }
}
