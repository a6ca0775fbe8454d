//! The stages after the first of a pipeline-parallel instance.
//!
//! The toy model runs at the first stage. Each later stage takes as long as the first did, after a hop, and computes
//! the steps in order.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use distkv_error::Problem;
use distkv_kv::table::{BlockRef, RBlockTable, State};
use distkv_schedule::batch::Batch;
use distkv_schedule::cooperative::wire::Score;
use distkv_schedule::sequence::SeqId;

use super::compute::Computed;
use crate::cost::CostModel;

/// A step that has left the first stage.
pub struct InFlight {
    pub(super) computed: BTreeMap<SeqId, Computed>,
    /// The local blocks that the later stages read or write.
    blocks: Vec<BlockRef>,
    /// When the step leaves each stage.
    leaves: Vec<Duration>,
    /// When its tokens are back at the first stage.
    pub(super) returns: Duration,
    pub(super) undelivered: usize,
    pub(super) ends_request: bool,
    /// As a helper: the position of the turn, and its logprobs.
    pub(super) scores: Option<(u32, Vec<Score>)>,
}

impl InFlight {
    /// Checks that no block of the step has been released.
    pub fn check(&self, table: &RBlockTable) -> Result<(), Problem> {
        let is_held = |block: &&BlockRef| {
            table.is_unchanged(**block)
                && table.entry(block.index).is_some_and(|it| matches!(it.state, State::Held { .. }))
        };
        match self.blocks.iter().find(|block| !is_held(block)) {
            Some(block) => Err(Problem(format!("block {} was released, but a later stage still uses it", block.index))),
            None => Ok(()),
        }
    }
}

#[derive(Default)]
pub struct Stages {
    /// When the newest step leaves each stage.
    busy_until: Vec<Duration>,
    /// The stages that have died or hung, and when.
    stopped: Vec<(usize, Duration)>,
    /// Batch items that a lost loan has invalidated.
    pub discarded: u64,
}

impl Stages {
    pub fn has_stopped(&self) -> bool {
        !self.stopped.is_empty()
    }

    /// No further step leaves `stage`.
    pub fn stop(&mut self, stage: usize, now: Duration) {
        self.stopped.push((stage, now));
    }

    /// Passes on a batch and its results, which the first stage has computed during `time`.
    pub(super) fn enter(
        &mut self,
        time: Range<Duration>,
        batch: &Batch,
        computed: BTreeMap<SeqId, Computed>,
        cost: &CostModel,
        table: &RBlockTable,
    ) -> InFlight {
        let hop = |rows| Duration::from_nanos(cost.hop_ns(rows) as u64);
        let mut leaves = vec![time.end];
        let mut returns = time.end;
        for stage in 1..cost.stages as usize {
            let free = self.busy_until.get(stage).copied().unwrap_or_default();
            returns = free.max(returns + hop(batch.tokens.len())) + (time.end - time.start);
            leaves.push(returns);
        }
        let mut blocks = Vec::new();
        if cost.stages > 1 {
            returns += hop(0);
            let runs = batch.runs.iter().chain(batch.local_groups.iter().flat_map(|group| &group.runs));
            let current = |index| table.entry(index).map(|entry| BlockRef { index, generation: entry.generation });
            blocks.extend(runs.filter_map(|run| current(run.block)));
        }
        self.busy_until.clone_from(&leaves);
        InFlight {
            computed,
            blocks,
            leaves,
            returns,
            undelivered: batch.items.len(),
            ends_request: false,
            scores: None,
        }
    }

    pub(super) fn has_returned(&self, step: &InFlight, now: Duration) -> bool {
        step.returns <= now && self.stopped.iter().all(|&(stage, at)| step.leaves[stage] <= at)
    }
}
