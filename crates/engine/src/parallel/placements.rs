//! Counts the batches of placements that a rank's creditors have acknowledged. All ranks make the same batches, but with
//! messages of their own.

use std::collections::VecDeque;

use distkv_cluster::lane::debtor::BlockMove;
use distkv_cluster::lane::iteration::Lanes;

use crate::attention::debtor::Debtor;

#[derive(Default)]
pub struct Placements {
    /// The debtor's own count after each batch that is not acknowledged yet.
    pending: VecDeque<u64>,
    acknowledged: u64,
}

impl Placements {
    pub fn place(&mut self, debtor: &mut Debtor, moves: &[BlockMove]) {
        debtor.place(moves);
        self.pending.push_back(debtor.placements());
    }

    pub fn made(&self) -> u64 {
        self.acknowledged + self.pending.len() as u64
    }

    pub fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub fn acknowledged(&mut self, debtor: &mut Debtor) -> u64 {
        while self.pending.front().is_some_and(|count| debtor.is_acknowledged(*count)) {
            self.pending.pop_front();
            self.acknowledged += 1;
        }
        self.acknowledged
    }
}
