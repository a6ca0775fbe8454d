//! What an engine that changes its adapters or its weights needs to know about the scheduler's sequences.

use distkv_kv::name::Variant;

use super::scheduler::Scheduler;
use super::sequence::{SeqId, Sequence};

impl Scheduler {
    /// The sequences of this instance's own requests, admitted or not.
    pub fn sequences(&self) -> impl Iterator<Item = &Sequence> {
        self.admitted.iter().chain(self.queue.iter()).chain(&self.queue.deferred)
    }

    /// The variants that later steps may compute, once for each sequence.
    pub fn variants(&self) -> impl Iterator<Item = Variant> {
        self.sequences().map(|s| s.params.variant).chain(self.helper.variants())
    }

    /// The variant of a sequence that is in the batch.
    pub fn variant_of(&self, seq: SeqId) -> Variant {
        self.get(seq).expect("the batch has only admitted sequences").params.variant
    }

    /// Ends this instance's part in another instance's prefill. No step may be in flight.
    pub fn stop_helping(&mut self) {
        self.helper.quit();
    }
}
