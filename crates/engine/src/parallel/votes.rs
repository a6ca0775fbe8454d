//! What ranks decide together: how they warm up [in lockstep](distkv_model::transformer::Transformer::run_in_lockstep),
//! and whether a step is a CUDA graph.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use distkv_compute::device::{DeviceError, Result};
use distkv_model::share::{GraphPeers, GraphState, Peers};

use super::group::{Group, LEADER};
use super::links::{RankCaller, Topic};
use super::shm_exchange::ShmExchange;
use super::watch::Ending;
use crate::updates::lock;

const MALFORMED: &str = "it received a malformed vote";

struct Votes {
    caller: RankCaller,
    is_leader: bool,
    followers: Range<usize>,
}

/// Each step and each decision restarts the time limit of [`Watch::within`](super::Watch::within).
pub fn peers(group: &Group) -> Box<dyn Peers> {
    Box::new(Votes { caller: group.links.caller.clone(), is_leader: group.is_leader(), followers: group.followers() })
}

impl Votes {
    fn send(&self, to: usize, value: usize) {
        self.caller.post(Topic::Votes, to, (value as u64).to_le_bytes().into());
    }

    /// The lesser of `own` and the vote of rank `from`.
    fn receive(&self, own: usize, from: usize) -> std::result::Result<usize, Ending> {
        let bytes = self.caller.collect(Topic::Votes, from)?.try_into();
        let bytes = bytes.map_err(|_| self.caller.watch.fail(MALFORMED))?;
        Ok(u64::from_le_bytes(bytes).min(own as u64) as usize)
    }
}

fn lost(ending: Ending) -> DeviceError {
    DeviceError::Lost(ending.to_string())
}

impl Peers for Votes {
    fn min_over_ranks(&mut self, own: usize) -> Result<usize> {
        self.caller.watch.note_progress();
        if !self.is_leader {
            self.send(LEADER, own);
            return self.receive(own, LEADER).map_err(lost);
        }
        let least = self.followers.clone().try_fold(own, |least, from| self.receive(least, from)).map_err(lost)?;
        self.followers.clone().for_each(|to| self.send(to, least));
        Ok(least)
    }

    fn begin_step(&mut self) -> Result<()> {
        self.caller.watch.note_progress();
        self.caller.watch.check().map_err(lost)
    }
}

/// The ranks of a stage. Any of them may have discarded a graph, so each tells all others of its own.
struct StageVotes {
    ranks: Range<usize>,
    own: usize,
    /// A stage that spans hosts uses the links.
    shm: Option<Arc<Mutex<ShmExchange>>>,
    caller: RankCaller,
}

/// `None` if the rank is alone in its stage.
pub fn graph_peers(group: &Group) -> Option<Arc<dyn GraphPeers>> {
    let own = group.index;
    let first = group.index - group.layout.tensor_rank(group.index);
    let ranks = first..first + group.layout.tensor;
    let shm = group.shm.clone();
    let caller = group.links.caller.clone();
    (ranks.len() > 1).then(|| Arc::new(StageVotes { ranks, own, shm, caller }) as _)
}

impl GraphPeers for StageVotes {
    fn agree(&self, own: GraphState) -> Result<GraphState> {
        let mut common = own;
        let mut count = |bits: u32| common = common.common(GraphState::from_bits(bits));
        if let Some(shm) = &self.shm {
            let vote = [f32::from_bits(own.to_bits())];
            lock(shm).exchange(self.ranks.clone(), |_| &vote, |_, _, vote| count(vote[0].to_bits())).map_err(lost)?;
        } else {
            let others = self.ranks.clone().filter(|rank| *rank != self.own);
            others.clone().for_each(|to| self.caller.post(Topic::Votes, to, own.to_bits().to_le_bytes().into()));
            for from in others {
                let vote = self.caller.collect(Topic::Votes, from).map_err(lost)?.try_into();
                count(u32::from_le_bytes(vote.map_err(|_| lost(self.caller.watch.fail(MALFORMED)))?));
            }
        }
        Ok(common)
    }
}
