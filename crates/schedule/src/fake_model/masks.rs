//! The fake model's token masks, which are late at random.

use std::collections::BTreeSet;

use rand::RngExt;

use super::World;
use crate::batch::Batch;
use crate::interface::Event;
use crate::sequence::SeqId;

impl World {
    pub(super) fn finish_masks(&mut self) {
        self.awaited_masks.retain(|_| self.rng.random_bool(self.late_masks));
        self.scheduler.handle(Event::AwaitedMasks(self.awaited_masks.clone()));
    }

    /// Returns the sequences that it takes out of the step.
    pub(super) fn delay_masks(&mut self, batch: &Batch) -> BTreeSet<SeqId> {
        let mut late = BTreeSet::new();
        for item in batch.items.iter().filter(|item| item.ends) {
            assert!(!self.awaited_masks.contains(&item.seq), "a step samples without a mask");
            if self.late_masks > 0.0 && self.rng.random_bool(self.late_masks) {
                self.scheduler.handle(Event::LateMask(item.seq));
                self.scheduler.handle(Event::Proposal(item.seq, item.proposal.clone()));
                late.insert(item.seq);
            }
        }
        self.awaited_masks.extend(&late);
        late
    }
}
