//! What one layer group contributes to a turn in a [cooperative prefill](super::cooperative).

use std::ops::Range;

use distkv_kv::table::BlockRef;

/// A turn's blocks in one layer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TurnBlocks {
    /// The index of the first of `blocks`.
    pub first: usize,
    /// They stay unchanged until the member's next turn has ended. The successor may pull each slice of them once the
    /// step has received and computed that slice.
    pub blocks: Vec<BlockRef>,
    /// The indices of the blocks to pull. Each slice must have arrived before the step uses it.
    pub receive: Range<usize>,
}

impl TurnBlocks {
    pub fn get(&self, indices: Range<usize>) -> Option<&[BlockRef]> {
        self.blocks.get(indices.start.checked_sub(self.first)?..indices.end.checked_sub(self.first)?)
    }
}
