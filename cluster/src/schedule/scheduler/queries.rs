//! What the scheduler's driver can ask about its state, for metrics, the ledger row and routing.

use super::Scheduler;
use crate::kv::rblock::InstanceId;
use crate::kv::tiers::Load;
use crate::schedule::interface::{Claim, Counters, Outstanding};
use crate::schedule::migration::Fetch;
use crate::schedule::sequence::{Sequence, Stage};
use crate::schedule::waits::Survey;

impl Scheduler {
    /// Sequences that wait for memory or for a place in the batch.
    pub fn waiting(&self) -> usize {
        self.waiting_by_tenant().map(|(_, count)| count).sum()
    }

    /// [`waiting`](Self::waiting) by tenant. A tenant may be listed more than once.
    pub fn waiting_by_tenant(&self) -> impl Iterator<Item = (u64, usize)> {
        self.queue.waiting.by_tenant().chain(self.queue.deferred.iter().map(|s| (s.flow.tenant, 1)))
    }

    /// The [`waiting`](Self::waiting) sequences that let others pass, and so say nothing about this instance's capacity.
    pub fn deferred(&self) -> usize {
        self.queue.deferred.len()
    }

    /// Admitted sequences, and those whose prefix an admitted one is computing.
    pub fn running(&self) -> usize {
        self.admitted.len() + self.queue.followers()
    }

    /// The claim for other instances' memory that is open.
    pub fn claim(&self) -> Option<Claim> {
        self.claim
    }

    /// The state from which [`waits`](crate::schedule::waits) are derived.
    pub(in crate::schedule) fn survey(&self) -> Survey<'_> {
        let Self { queue, admitted, memory, loads, .. } = self;
        Survey { queue, admitted, memory, loads, max_sequences: self.config.max_sequences }
    }

    /// Local rBlocks that are set aside for admitted sequences and not allocated yet.
    pub fn promised(&self) -> usize {
        self.admitted.iter().map(Sequence::reserved).sum()
    }

    /// Borrowed rBlocks, including replicas and helpers' copies.
    pub fn borrowed(&self) -> usize {
        self.admitted.iter().flat_map(|s| s.table.loans()).map(|loan| loan.blocks.len()).sum()
    }

    pub fn borrows_from(&self, creditor: InstanceId) -> bool {
        self.admitted.iter().flat_map(|s| s.table.loans()).any(|loan| loan.creditor == creditor)
    }

    /// Borrowed rBlocks that should have a replica and have none.
    pub fn unreplicated(&self) -> usize {
        self.admitted.iter().filter(|_| self.config.replicas > 1).map(|s| s.table.unreplicated()).sum()
    }

    /// True if steps need no creditor.
    pub fn is_local(&self) -> bool {
        self.admitted.iter().all(|s| s.table.loans().is_empty() && s.lost == 0)
    }

    /// True if a sequence waits for write-back or spills, which only polling notices.
    pub fn needs_polling(&self) -> bool {
        let awaits_room = |s: &Sequence| s.loading.as_ref().is_some_and(|plan| !plan.is_in_flight());
        self.retries || self.admitted.iter().any(|s| s.stage == Stage::Running && awaits_room(s))
    }

    /// Steps completed so far.
    pub fn steps(&self) -> u64 {
        self.batcher.serial
    }

    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// rBlocks that planned migrations have moved to creditors, and home.
    pub fn planned_moves(&self) -> (u64, u64) {
        (self.migrations.sent, self.migrations.fetched)
    }

    pub fn fetches(&self) -> &[Fetch] {
        &self.migrations.fetches
    }

    /// The loads in flight, each of which references its destination blocks.
    pub fn loads(&self) -> impl Iterator<Item = &Load> {
        self.loads.in_flight()
    }

    pub fn outstanding(&self) -> Outstanding {
        let mut total = self.helper.outstanding();
        for s in self.admitted.iter().chain(self.queue.iter()) {
            let (len, queued) = (s.tokens.len() as u64, s.stage == Stage::Queued);
            let rows = s.uncached() as u64;
            if !s.is_decoding() {
                total.prefill_rows += rows;
                total.prefill_pairs += rows * (len - rows / 2);
            }
            total.keys += if queued { 0 } else { len };
        }
        total
    }
}
