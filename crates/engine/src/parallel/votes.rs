//! The decisions of ranks that warm up [in lockstep](distkv_model::transformer::Transformer::run_in_lockstep).

use std::ops::Range;

use distkv_compute::device::{DeviceError, Result};
use distkv_model::share::Peers;

use super::group::{Group, LEADER};
use super::links::{RankCaller, Topic};
use super::watch::Ending;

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
        let bytes = bytes.map_err(|_| self.caller.watch.fail("it received a malformed vote"))?;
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
