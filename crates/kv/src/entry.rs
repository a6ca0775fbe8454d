//! One block's entry in the rBlock table, packed in 64 bits:
//!
//! ```text
//! 63..62  state     61  named     60..32  generation     31..0  references (Held) or loan (Reserved)
//! ```

use super::rblock::{BlockIndex, LoanId};

const STATE_SHIFT: u32 = 62;
const NAMED: u64 = 1 << 61;
const GENERATION_SHIFT: u32 = 32;
/// Generations wrap around after this value.
pub const GENERATION_MASK: u32 = (1 << 29) - 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// On a free list.
    Free,
    /// Granted to a debtor, which may write it.
    Reserved(LoanId),
    /// Referenced by sequences, loans or transfers.
    Held {
        /// At least 1.
        refs: u32,
        /// The block is in the prefix cache, so it is immutable and outlives its last reference.
        named: bool,
    },
    /// In the prefix cache without references; may be evicted.
    Cached,
}

/// A block as of its allocation. Once the block has been freed, every call with this reference is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BlockRef {
    pub index: BlockIndex,
    /// How often the block had been freed before.
    pub generation: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// How often the block has been freed.
    pub generation: u32,
    pub state: State,
}

impl Entry {
    #[inline]
    pub(super) const fn pack(self) -> u64 {
        let (state, rest) = match self.state {
            State::Free => (0u64, 0),
            State::Reserved(LoanId(loan)) => (1, loan as u64),
            State::Held { refs, named } => (2, refs as u64 | if named { NAMED } else { 0 }),
            State::Cached => (3, 0),
        };
        state << STATE_SHIFT | (self.generation as u64) << GENERATION_SHIFT | rest
    }

    #[inline]
    pub(super) const fn unpack(word: u64) -> Self {
        let state = match word >> STATE_SHIFT {
            0 => State::Free,
            1 => State::Reserved(LoanId(word as u32)),
            2 => State::Held { refs: word as u32, named: word & NAMED != 0 },
            _ => State::Cached,
        };
        Self { generation: (word >> GENERATION_SHIFT) as u32 & GENERATION_MASK, state }
    }

    /// The entry of a block that has been freed `generation` times.
    #[inline]
    pub(super) const fn free(generation: u32) -> Self {
        Self { generation: generation & GENERATION_MASK, state: State::Free }
    }
}

/// Why the table refused a change. The table is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableError {
    #[error("block {index} is outside the pool")]
    OutOfRange { index: BlockIndex },
    /// The block was freed after the reference was made.
    #[error("block {index} was freed; its generation is now {now}")]
    Stale { index: BlockIndex, now: u32 },
    #[error("block {index} is in state {state:?}")]
    WrongState { index: BlockIndex, state: State },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_survives_packing() {
        let mut states = vec![State::Free, State::Cached];
        states.extend([0, 1, u32::MAX].map(|loan| State::Reserved(LoanId(loan))));
        states.extend([(1, false), (1, true), (u32::MAX, false)].map(|(refs, named)| State::Held { refs, named }));
        for generation in [0, 1, GENERATION_MASK] {
            for &state in &states {
                let entry = Entry { generation, state };
                assert_eq!(Entry::unpack(entry.pack()), entry);
            }
        }
        assert_eq!(Entry::free(GENERATION_MASK + 1), Entry::free(0), "generations wrap");
    }
}
