//! A sequence's steps in flight: completed, and not committed yet.
//!
//! A GPU may still be running such a step, so the local blocks that it reads are kept, even if they have moved to a
//! creditor. With one stage, it no longer depends on a creditor. With [several](super::interface::Mode::stages), only the
//! first stage has computed it, so until it is committed:
//!
//! - the blocks that it writes do not move;
//! - the loans that it reads are kept too, even if the sequence has given them up;
//! - the loss of a loan that it attends to invalidates it.

use std::collections::VecDeque;
use std::ops::Range;

use distkv_kv::rblock::{InstanceId, LoanId};
use distkv_kv::table::BlockRef;

use super::block_table::LoanKey;

#[derive(Debug, Default)]
pub(super) struct Step {
    /// Counts the scheduler's steps.
    pub serial: u64,
    pub tokens: Range<usize>,
    pub fills_gap: bool,
    /// Local blocks to release after the step.
    pub blocks: Vec<BlockRef>,
    /// Loans to shrink after the step, each with the number of blocks to keep; 0 repays it.
    pub repayments: Vec<(LoanKey, usize)>,
}

#[derive(Debug, Default)]
pub(super) struct Flight {
    /// The instance has several stages.
    pub staged: bool,
    /// Oldest first.
    steps: VecDeque<Step>,
    /// A loss has invalidated all of `steps`, and the step in progress if there is one.
    invalid: bool,
    /// The serial of the sequence's latest step, in flight or not.
    pub latest: u64,
}

impl Flight {
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    pub fn is_invalid(&self) -> bool {
        self.invalid
    }

    pub fn oldest(&self) -> Option<u64> {
        self.steps.front().map(|step| step.serial)
    }

    pub fn push(&mut self, serial: u64, tokens: Range<usize>, fills_gap: bool) {
        self.steps.push_back(Step { serial, tokens, fills_gap, ..Step::default() });
        self.latest = serial;
    }

    pub fn pop(&mut self) -> Option<Step> {
        self.invalid &= self.steps.len() > 1;
        self.steps.pop_front()
    }

    /// The step that must finish before a local block may be released, if any.
    pub fn newest(&mut self) -> Option<&mut Step> {
        self.steps.back_mut()
    }

    /// The same for a loan.
    pub fn last_reader(&mut self) -> Option<&mut Step> {
        self.steps.back_mut().filter(|_| self.staged)
    }

    /// True if a later stage has yet to write any of `tokens`.
    pub fn writes(&self, tokens: Range<usize>) -> bool {
        self.staged && self.steps.iter().any(|step| step.tokens.start < tokens.end && tokens.start < step.tokens.end)
    }

    /// The blocks that the sequence has given up, and that are released when their steps finish.
    pub fn kept_blocks(&self) -> impl Iterator<Item = BlockRef> + '_ {
        self.steps.iter().flat_map(|step| &step.blocks).copied()
    }

    /// Cancels the shrinking of lost loans. Returns true if a step still depends on a part that was given up.
    pub fn lose(&mut self, lost: impl Fn(InstanceId, LoanId) -> bool) -> bool {
        let mut depends = false;
        for step in &mut self.steps {
            depends |= step.repayments.iter().any(|&((creditor, loan), _)| lost(creditor, loan));
            step.repayments.retain(|&((creditor, loan), keep)| keep == 0 || !lost(creditor, loan));
        }
        depends
    }

    /// Invalidates the steps, and returns them newest first.
    pub fn invalidate(&mut self) -> impl Iterator<Item = &Step> {
        self.invalid = true;
        self.steps.iter().rev()
    }
}
