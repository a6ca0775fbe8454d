//! Help with long prompts. Attention over a long context takes most of a prompt's time, and
//! instances beside this one may have nothing to do: they are lent copies of a part of the keys
//! as these are computed, and attend to that part while this instance attends to the rest.
//!
//! All keys are here as well, in the block table. So nothing is lost with a helper but the step
//! under way, help can end at any time, and the beginning is found again by the next prompt as if
//! nobody had helped. It goes on while the answer is generated, and ends with whoever gets work.

use std::ops::Range;

use super::batch::Spill;
use super::scheduler::{Ask, Scheduler};
use super::sequence::{Asked, HeldLoan, Sequence, least_full, stays};
use crate::kv::block_table::Placement;
use crate::kv::migration::Helpers;
use crate::kv::rblock::{InstanceId, LoanId};

/// So many at most share the shortest prompt that is shared: the way of the queries to each must
/// be worth its part.
const PARTS: usize = 4;
/// rBlocks computed before help began that a step copies, for each that it completes.
const OLD: usize = 8;

/// Who helps a sequence with its prompt.
#[derive(Debug, Default)]
pub struct Help {
    /// What they have lent for it.
    loans: Vec<HeldLoan>,
    /// Instances for which they were asked.
    sought: usize,
    /// Of each leading rBlock who attends to it: 0 is this instance, else a loan's position and 1.
    at: Vec<u16>,
    /// How far the prompt was computed when help began, rBlocks; `None`: nothing was copied yet.
    before: Option<usize>,
    dealt: Dealt,
    /// The same before the step under way.
    settled: Dealt,
}

/// rBlocks of which it was decided who attends to them.
#[derive(Clone, Copy, Debug, Default)]
struct Dealt {
    /// All.
    all: usize,
    /// Of those that were computed before help began.
    old: usize,
}

impl Help {
    /// Nobody more helps just now.
    pub(super) fn refused(&mut self) {
        self.sought = self.loans.len();
    }

    /// Does nobody help?
    pub fn is_none(&self) -> bool {
        self.loans.is_empty()
    }

    /// What was lent, to hold copies.
    pub fn loans(&self) -> &[HeldLoan] {
        &self.loans
    }

    /// Is the rBlock `index` attended to here?
    pub fn leaves(&self, index: usize) -> bool {
        self.at.get(index).is_none_or(|by| *by == 0)
    }

    /// How many rBlocks are attended to elsewhere.
    pub fn count(&self) -> usize {
        self.at.iter().filter(|by| **by > 0).count()
    }

    /// The loan under which a copy of the next rBlock is to lie, of a prompt of `whole` rBlocks.
    /// `None`: the rBlock is this instance's.
    fn next(&mut self, whole: usize) -> Option<&mut HeldLoan> {
        let stays = stays(&self.loans, self.dealt.all, whole);
        self.dealt.all += 1;
        if stays { None } else { least_full(self.loans.iter_mut()) }
    }

    /// A copy is where it is to lie: who has it attends to it from now on. False: nobody waits for it.
    pub(super) fn placed(&mut self, spill: &Spill) -> bool {
        let Some(by) = self.loans.iter().position(|l| l.is(spill.creditor, Some(spill.loan))) else { return false };
        self.loans[by].placed += 1;
        if self.at.len() <= spill.index {
            self.at.resize(spill.index + 1, 0);
        }
        self.at[spill.index] = by as u16 + 1;
        true
    }

    /// A step begins.
    pub(super) fn begin_step(&mut self) {
        self.settled = self.dealt;
    }

    /// The step under way does not count: nor does what was to be copied in it.
    pub(super) fn undo_step(&mut self) {
        self.loans.iter_mut().for_each(|loan| loan.assigned = loan.placed);
        self.dealt = self.settled;
    }

    /// Ends all help; what is to be repaid.
    pub(super) fn end(&mut self) -> Vec<HeldLoan> {
        std::mem::take(self).loans
    }

    /// Somebody does not help any more, or not under `loan`; what is to be repaid. Their part is
    /// attended to here again.
    fn lose(&mut self, creditor: InstanceId, loan: Option<LoanId>) -> Vec<HeldLoan> {
        let mut lost = Vec::new();
        while let Some(gone) = self.loans.iter().position(|l| l.is(creditor, loan)) {
            lost.push(self.loans.remove(gone));
            let gone = gone as u16 + 1;
            for by in &mut self.at {
                *by = if *by == gone { 0 } else { *by - u16::from(*by > gone) };
            }
        }
        self.sought = self.sought.min(self.loans.len());
        lost
    }
}

impl Sequence {
    /// These help from now on, in place of others; what is to be repaid. In the middle of a step
    /// that others help with, nothing changes.
    pub(super) fn begin_help(&mut self, loans: Vec<HeldLoan>) -> Vec<HeldLoan> {
        if !self.step.is_empty() && !self.help.is_none() {
            self.help.refused();
            return loans;
        }
        let sought = self.help.sought;
        std::mem::replace(&mut self.help, Help { loans, sought, ..Help::default() }).loans
    }

    /// Deals out the rBlocks that the step under way completes, and some of those that were there
    /// before help began; what goes to whoever helps.
    pub(super) fn copy_out(&mut self, complete: Range<usize>, spills: &mut Vec<Spill>) {
        // What a creditor is to hold, nobody else attends to.
        if self.help.is_none() || self.unassigned() > 0 {
            return;
        }
        let before = *self.help.before.get_or_insert(complete.start);
        let old = self.help.dealt.old;
        self.help.dealt.old = before.min(old + OLD * complete.len());
        let ways = complete.chain(old..self.help.dealt.old).filter_map(|index| self.copy(index));
        spills.extend(ways);
    }

    fn copy(&mut self, index: usize) -> Option<Spill> {
        let Placement::Local(local) = self.table.blocks()[index] else { return None };
        let (seq, tokens) = (self.id, self.table.block_tokens());
        let whole = self.tokens.len().div_ceil(tokens as usize);
        let held = self.help.next(whole)?;
        held.assigned += 1;
        let (creditor, loan, block) = (held.creditor, held.loan, held.blocks[held.assigned - 1]);
        Some(Spill { seq, index, local, creditor, loan, block, position: index as u32 * tokens, tokens, copy: true })
    }

    /// See [`Scheduler::lose`]: true if the step is undone.
    pub(super) fn lose_help(&mut self, creditor: InstanceId, loan: Option<LoanId>, asks: &mut Vec<Ask>) -> bool {
        let lost = self.help.lose(creditor, loan);
        let undone = !self.step.is_empty() && lost.iter().any(|held| held.placed > 0);
        if undone {
            self.undo_step();
        }
        asks.extend(lost.into_iter().map(Ask::Repay));
        undone
    }
}

impl Scheduler {
    /// Tells who has nothing to do and could help, and who helps no longer because it has.
    pub fn set_helpers(&mut self, helpers: Helpers) {
        self.helpers = helpers;
        self.let_go();
    }

    /// Ends the help of those who have got work, but not in the middle of a step.
    pub(super) fn let_go(&mut self) {
        for s in self.admitted.iter_mut().filter(|s| !s.help.is_none() && s.step.is_empty()) {
            for &busy in &self.helpers.busy {
                s.lose_help(busy, None, &mut self.asks);
            }
        }
    }

    /// Asks for help with a long prompt, where there is any to be had.
    pub(super) fn seek_help(&mut self) {
        let (long, &Helpers { instances, blocks, .. }) = (self.config.share_prompts, &self.helpers);
        if self.hold > 0 {
            // Somebody needs the memory of all.
            self.end_help();
        }
        if long == 0 || instances == 0 || blocks == 0 || self.hold > 0 {
            return;
        }
        let others = |s: &Sequence| (s.tokens.len() * PARTS / long).saturating_sub(1).min(instances);
        let wants = |s: &&mut Sequence| {
            let free = s.phase.is_running() && s.phase.asked().is_none() && s.gaps.is_empty() && s.loans.is_empty();
            let worth = s.tokens.len() >= long && s.remaining() >= long / PARTS;
            // To share it anew, everything is copied again.
            free && worth && others(s) > 2 * s.help.sought
        };
        let Some(s) = self.admitted.iter_mut().find(wants) else { return };
        s.help.sought = others(s);
        let each = s.tokens.len() / (s.help.sought + 1) / s.table.block_tokens() as usize;
        s.phase.ask(Asked::Help, false);
        self.asks.push(Ask::Help { seq: s.id, blocks: s.help.sought * each.min(blocks).max(1) });
        // Until more is heard of them.
        self.helpers.instances = 0;
    }

    /// Ends all help, but not in the middle of a step.
    pub(super) fn end_help(&mut self) {
        let helped = self.admitted.iter_mut().filter(|s| !s.help.is_none() && s.step.is_empty());
        let ended: Vec<HeldLoan> = helped.flat_map(|s| s.help.end()).collect();
        ended.into_iter().for_each(|loan| self.repay(loan));
    }
}
