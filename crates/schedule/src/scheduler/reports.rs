//! What the scheduler says about its state, for statistics, the control plane and checks.

use crate::background;
use crate::fairness::is_background;
use crate::interface::{BackgroundLoad, Counters};
use std::collections::BTreeSet;

use distkv_error::Problem;
use distkv_kv::table::BlockRef;

use super::Scheduler;
use crate::interface::{Outstanding, Stats};
use crate::market::Demand;
use crate::pricing;
use crate::sequence::{Sequence, State};

impl Scheduler {
    /// The features that something has turned off for a request so far, each with the reason.
    pub fn exclusions(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.memory.exclusions.iter()
    }

    pub fn stats(&self) -> Stats {
        let sum = |count: fn(&Sequence) -> usize| self.admitted.iter().map(count).sum();
        Stats {
            running: self.admitted.len() + self.queue.followers(),
            waiting: self.waiting_by_tenant().map(|(_, count)| count).sum(),
            deferred: self.queue.deferred.len(),
            promised: sum(Sequence::reserved),
            borrowed: sum(|s| s.blocks.full.loans().iter().map(|loan| loan.blocks.len()).sum()),
            unreplicated: if self.memory.config.replicas > 1 { sum(|s| s.blocks.full.unreplicated()) } else { 0 },
            loads: self.loads.in_flight().count(),
            is_helping: self.helper.sequence().is_some(),
            steps: self.batcher.serial,
            planned_moves: (self.migrations.sent, self.migrations.fetched),
            counters: Counters { preemptions: self.counters.preemptions + self.memory.yielded, ..self.counters },
        }
    }

    /// [`Stats::waiting`] by tenant. A tenant may be listed more than once.
    pub fn waiting_by_tenant(&self) -> impl Iterator<Item = (u64, usize)> {
        self.queue.waiting.by_tenant().chain(self.queue.deferred.iter().map(|s| (s.params.flow.tenant, 1)))
    }

    pub fn max_sequences(&self) -> usize {
        self.memory.config.max_sequences
    }

    /// The part of [`stats`](Self::stats) that is background work.
    pub fn background(&self) -> BackgroundLoad {
        let admitted = || self.admitted.iter().filter(|s| s.is_background());
        let following = self.queue.following().filter(|(s, _)| s.is_background()).count();
        let waiting = self.waiting_by_tenant().filter(|(tenant, _)| is_background(*tenant));
        BackgroundLoad {
            running: (admitted().count() + following) as u32,
            waiting: waiting.map(|(_, count)| count as u32).sum(),
            blocks: admitted().map(background::blocks).sum::<usize>() as u32,
        }
    }

    /// Without background work.
    pub fn outstanding(&self) -> Outstanding {
        let mut total = self.helper.outstanding();
        let begun = self.admitted.iter().chain(self.queue.following().map(|(s, _)| s));
        for s in begun.filter(|s| !s.is_background()).chain(self.queue.waiting.interactive()) {
            let len = s.tokens.len() as u64;
            let queued = s.state() == State::Queued;
            let rows = s.uncached() as u64;
            if !s.is_decoding() {
                total.prefill_rows += rows;
                total.prefill_pairs += rows * (len - rows / 2);
            }
            total.keys += if queued { 0 } else { len };
        }
        total
    }

    /// The input of the migration planner. Blocks that must not leave are not listed as local.
    pub fn demand(&self) -> Demand {
        let memory = &self.memory;
        let mut demand = pricing::demand(None, &self.queue, &self.admitted, &self.memory);
        let stays = memory.mode.batch_invariant || memory.mode.local_only || memory.cluster.rival.is_some();
        demand.running.iter_mut().filter(|_| stays).for_each(|held| held.local = 0);
        demand
    }

    /// How much longer the next steps are predicted to take than if all KV were local.
    pub fn remote_wait_ns(&self) -> f64 {
        pricing::remote_wait_ns(self.admitted.iter(), &self.memory)
    }

    /// Checks the block tables, and returns every reference that the scheduler and its `detached` sequences hold to a
    /// block of the main pool.
    pub fn audit<'a>(&'a self, detached: impl Iterator<Item = &'a Sequence>) -> Result<Vec<BlockRef>, Problem> {
        let mut held = Vec::from_iter(self.migrations.fetches.iter().map(|fetch| fetch.local));
        held.extend(self.loads.in_flight().flat_map(|load| &load.blocks).map(|(_, block)| *block));
        let mut stems = BTreeSet::new();
        for s in self.admitted.iter().chain(self.helper.sequence()).chain(detached) {
            s.blocks.full.check_invariants().map_err(|error| format!("sequence {}: {error}", s.id))?;
            let stem = s.blocks.full.stem_blocks();
            held.extend(s.references().skip(if stems.insert(stem.as_ptr()) { 0 } else { stem.len() }));
        }
        Ok(held)
    }
}
