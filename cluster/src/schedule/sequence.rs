//! One sequence: its tokens, its rBlocks, and the loans that hold some of them.

use std::ops::Range;

use super::batch::Spill;
use super::gaps::Gaps;
use super::help::Help;
use super::scheduler::Ask;
use crate::kv::block_table::{BlockTable, Placement};
use crate::kv::entry::BlockRef;
use crate::kv::name::Chain;
use crate::kv::rblock::{BlockIndex, InstanceId, LoanId};
use crate::kv::step::CHOSEN;

/// Names a sequence within its engine.
pub type SeqId = u64;

/// A loan as granted to this instance for one sequence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldLoan {
    /// Who lent.
    pub creditor: InstanceId,
    /// The loan's name at the creditor.
    pub loan: LoanId,
    /// Its epoch, quoted with every use.
    pub epoch: u32,
    /// Granted blocks, used in this order.
    pub blocks: Vec<BlockIndex>,
    /// How many of them are promised to a local block of the sequence.
    pub assigned: usize,
    /// How many of them hold the sequence's KV (placed; never more than
    /// `assigned`).
    pub placed: usize,
    /// Where the same KV lies a second time, by ascending `first`, without
    /// overlap; blocks that no copy covers lie here only.
    pub copies: Vec<LoanCopy>,
}

/// Blocks of another creditor that hold what a stretch of a loan's blocks holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoanCopy {
    /// The loan's block that `blocks[0]` is the copy of.
    pub first: usize,
    /// Who lent.
    pub creditor: InstanceId,
    /// The loan's name there.
    pub loan: LoanId,
    /// Its epoch.
    pub epoch: u32,
    /// Block `k` is the copy of the loan's block `first + k`.
    pub blocks: Vec<BlockIndex>,
}

impl HeldLoan {
    /// A loan under which nothing lies yet.
    pub fn new(creditor: InstanceId, loan: LoanId, epoch: u32, blocks: Vec<BlockIndex>) -> Self {
        Self { creditor, loan, epoch, blocks, assigned: 0, placed: 0, copies: Vec::new() }
    }

    /// Is it `creditor`'s, and `loan` where one is named?
    pub fn is(&self, creditor: InstanceId, loan: Option<LoanId>) -> bool {
        self.creditor == creditor && loan.is_none_or(|loan| self.loan == loan)
    }

    /// Block `k`'s copy: whose, under which loan, which block.
    pub fn copy_of(&self, k: usize) -> Option<(InstanceId, LoanId, BlockIndex)> {
        let copy = self.copies.iter().find(|c| (c.first..c.first + c.blocks.len()).contains(&k))?;
        Some((copy.creditor, copy.loan, copy.blocks[k - copy.first]))
    }

    /// Keeps only the first `keep` blocks, and of its copies what they are copies
    /// of; asks for the creditors to be told.
    pub(super) fn truncate(&mut self, keep: usize, asks: &mut Vec<Ask>) {
        let Self { creditor, loan, .. } = *self;
        self.blocks.truncate(keep);
        asks.push(Ask::Shrink { creditor, loan, keep });
        for mut copy in std::mem::take(&mut self.copies) {
            let keep = keep.saturating_sub(copy.first).min(copy.blocks.len());
            if keep == 0 {
                asks.push(Ask::Repay(copy.promoted(0)));
                continue;
            }
            if keep < copy.blocks.len() {
                copy.blocks.truncate(keep);
                asks.push(Ask::Shrink { creditor: copy.creditor, loan: copy.loan, keep });
            }
            self.copies.push(copy);
        }
    }

    /// Placed blocks that lie here only.
    pub fn uncopied(&self) -> usize {
        let copied = |c: &LoanCopy| self.placed.saturating_sub(c.first).min(c.blocks.len());
        self.placed - self.copies.iter().map(copied).sum::<usize>()
    }
}

impl LoanCopy {
    /// As a loan of its own, once what it is the copy of is lost. `placed` is
    /// how many of the lost loan's blocks were.
    pub(super) fn promoted(self, placed: usize) -> HeldLoan {
        let placed = placed.saturating_sub(self.first).min(self.blocks.len());
        HeldLoan { assigned: placed, placed, ..HeldLoan::new(self.creditor, self.loan, self.epoch, self.blocks) }
    }
}

/// What a sequence has asked creditors for and not heard of yet.
#[derive(Debug)]
pub enum Asked {
    /// So many blocks, for want of memory.
    Blocks(usize),
    /// Blocks that a plan would have it use.
    Planned,
    /// Blocks for copies of a part of its prompt, to which others attend.
    Help,
    /// Blocks that are to hold a second time what will lie under the loan `of`.
    Copy {
        /// By creditor and name.
        of: (InstanceId, LoanId),
        /// Granted loans that are not used before their copies are granted too, or
        /// refused. The first is the one that `of` names, unless it was lost.
        granted: Vec<HeldLoan>,
    },
}

/// Where a sequence stands.
#[derive(Debug)]
pub enum Phase {
    /// In the queue: it has no memory and has asked for none.
    Waiting,
    /// Admitted; its next token cannot be computed before creditors answer.
    Borrowing {
        /// What.
        asked: Asked,
        /// A loss has left it with less room than it needs; see `recovery.rs`.
        short: bool,
    },
    /// Admitted; its remaining tokens are computed step by step.
    Running {
        /// What it has asked for meanwhile.
        asked: Option<Asked>,
        /// As in `Borrowing`.
        short: bool,
        /// Turns in which it could not go on for want of memory, since it last did.
        stuck: u32,
    },
}

impl Phase {
    /// Running, and wanting nothing.
    pub(super) const RUNNING: Self = Self::Running { asked: None, short: false, stuck: 0 };

    /// Are its tokens computed step by step?
    pub fn is_running(&self) -> bool {
        matches!(self, Self::Running { .. })
    }

    /// What it has asked for.
    pub fn asked(&self) -> Option<&Asked> {
        match self {
            Self::Waiting => None,
            Self::Borrowing { asked, .. } => Some(asked),
            Self::Running { asked, .. } => asked.as_ref(),
        }
    }

    /// It asks for this now, and waits for the answer or goes on meanwhile.
    pub(super) fn ask(&mut self, asked: Asked, waits: bool) {
        let (short, stuck) = match *self {
            Self::Waiting => (false, 0),
            Self::Borrowing { short, .. } => (short, 0),
            Self::Running { short, stuck, .. } => (short, stuck),
        };
        *self = match waits {
            true => Self::Borrowing { asked, short },
            false => Self::Running { asked: Some(asked), short, stuck },
        };
    }

    /// What it asked for is answered, and it runs. What that was, and whether it had
    /// waited for it.
    pub(super) fn settle(&mut self) -> Option<(Asked, bool)> {
        let (now, settled) = match std::mem::replace(self, Self::Waiting) {
            Self::Waiting => (Self::Waiting, None),
            Self::Borrowing { asked, short } => (Self::Running { asked: None, short, stuck: 0 }, Some((asked, true))),
            Self::Running { asked, short, stuck } => {
                (Self::Running { asked: None, short, stuck }, asked.map(|asked| (asked, false)))
            }
        };
        *self = now;
        settled
    }

    /// Loans that are held back until their copies are granted too, or refused.
    pub(super) fn held_back(&self) -> &[HeldLoan] {
        match self.asked() {
            Some(Asked::Copy { granted, .. }) => granted,
            _ => &[],
        }
    }

    /// As [`held_back`](Self::held_back), to take some out.
    pub(super) fn held_back_mut(&mut self) -> Option<&mut Vec<HeldLoan>> {
        match self {
            Self::Borrowing { asked: Asked::Copy { granted, .. }, .. }
            | Self::Running { asked: Some(Asked::Copy { granted, .. }), .. } => Some(granted),
            _ => None,
        }
    }

    /// A loss has left it with less room than it needs.
    pub(super) fn fall_short(&mut self) {
        if let Self::Borrowing { short, .. } | Self::Running { short, .. } = self {
            *short = true;
        }
    }
}

/// One sequence being generated.
#[derive(Debug)]
pub struct Sequence {
    /// Its name.
    pub id: SeqId,
    /// Prompt and generated tokens.
    pub tokens: Vec<u32>,
    /// How many of them are the prompt.
    pub prompt_len: usize,
    /// Most tokens it may reach, prompt included.
    pub limit: usize,
    /// Wants the logits of every prompt position.
    pub prompt_logits: bool,
    /// Leading tokens whose KV was computed. It exists, but for `gaps`.
    pub computed: usize,
    /// Of the computed tokens those whose KV was lost with a creditor. They are
    /// computed again, in ascending order, before any further token is.
    pub gaps: Gaps,
    /// Where the KV is.
    pub table: BlockTable,
    /// Where it stands, and what it has asked creditors for.
    pub phase: Phase,
    /// Its loans, in the order granted.
    pub loans: Vec<HeldLoan>,
    /// Who helps with its prompt.
    pub help: Help,
    /// Blocks it means to hold here once all its tokens are computed.
    pub local_goal: usize,
    /// Prompt tokens found in the prefix cache.
    pub cached_tokens: usize,
    /// Tokens that the step under way computes; empty between steps, and where
    /// a loss has undone the step for this sequence.
    pub(super) step: Range<usize>,
    /// Tokens below this were computed before a loss made it begin anew.
    pub(super) redo: usize,
    /// Name of the last block hashed, and how many blocks were.
    pub(super) chain: Chain,
    pub(super) hashed: usize,
}

impl Sequence {
    /// Tokens whose KV is still to be computed; 1 while decoding.
    pub fn remaining(&self) -> usize {
        self.tokens.len() - self.computed + self.gaps.tokens()
    }

    /// Its newest token is known to the device alone.
    pub(super) fn awaits_token(&self) -> bool {
        self.tokens.last().is_some_and(|token| token & CHOSEN != 0)
    }

    /// Of its KV some was lost, and room for it is still to be found or to be filled.
    pub(super) fn has_lost(&self) -> bool {
        !self.gaps.is_empty() || matches!(self.phase, Phase::Running { short: true, .. })
    }

    /// Only its newest token is to be computed. The last one of a prompt is not that:
    /// devices may compute prompts otherwise, and whether the others are cached must not
    /// change what it becomes.
    pub fn is_decoding(&self) -> bool {
        self.remaining() == 1 && self.computed >= self.prompt_len
    }

    /// The tokens to compute next, as many as are consecutive: the first gap, or
    /// what was never computed. A row attends to what lies before it, which is
    /// why gaps come first and in ascending order.
    pub fn next(&self) -> Range<usize> {
        self.gaps.first().unwrap_or(self.computed..self.tokens.len())
    }

    /// Block `index` is full and holds the KV of each of its tokens.
    pub fn is_complete(&self, index: usize) -> bool {
        let size = self.table.block_tokens() as usize;
        (index + 1) * size <= self.computed && !self.gaps.touch(index * size..(index + 1) * size)
    }

    /// Granted blocks that are not promised yet.
    pub fn unassigned(&self) -> usize {
        self.loans.iter().map(|l| l.blocks.len() - l.assigned).sum()
    }

    /// Is the complete rBlock `index` of a prompt that goes to creditors one of those that stay?
    /// Each chunk needs room for `passing` rBlocks.
    pub(super) fn stays(&self, index: usize, passing: usize) -> bool {
        let whole = self.tokens.len().div_ceil(self.table.block_tokens() as usize);
        stays(&self.loans, index, whole.saturating_sub(passing))
    }

    /// Promises the next granted block to the sequence's block `index`, which
    /// is `local`; the rBlock's ways out, to the loan and to its copy.
    pub(super) fn spill(&mut self, index: usize, local: BlockRef) -> Option<[Option<Spill>; 2]> {
        self.spill_to(None, index, local)
    }

    /// As [`spill`](Self::spill), to a certain creditor where one is named.
    pub(super) fn spill_to(
        &mut self,
        creditor: Option<InstanceId>,
        index: usize,
        local: BlockRef,
    ) -> Option<[Option<Spill>; 2]> {
        let tokens = self.table.block_tokens();
        let suits = |l: &&mut HeldLoan| creditor.is_none_or(|creditor| l.creditor == creditor);
        let loan = least_full(self.loans.iter_mut().filter(suits))?;
        let k = loan.assigned;
        loan.assigned += 1;
        let spill = |(creditor, loan, block), copy| Spill {
            seq: self.id,
            index,
            local,
            creditor,
            loan,
            block,
            position: index as u32 * tokens,
            tokens,
            copy,
        };
        let first = spill((loan.creditor, loan.loan, loan.blocks[k]), false);
        Some([Some(first), loan.copy_of(k).map(|place| spill(place, true))])
    }

    /// The step under way is undone for this sequence: nothing of it counts,
    /// neither its rows nor what was on its way to creditors.
    pub(super) fn undo_step(&mut self) {
        self.step = 0..0;
        self.loans.iter_mut().for_each(|loan| loan.assigned = loan.placed);
        self.help.undo_step();
    }

    /// Tells where each block of the table lies that was in `lost`'s hands;
    /// `Missing` ones become gaps.
    pub(super) fn relocate(&mut self, lost: InstanceId, place: impl Fn(LoanId, BlockIndex) -> Option<Placement>) {
        let size = self.table.block_tokens() as usize;
        for index in 0..self.table.len() {
            let Placement::Remote { creditor, loan, block } = self.table.blocks()[index] else { continue };
            if creditor != lost {
                continue;
            }
            if let Some(placement) = place(loan, block) {
                self.table.replace(index, placement);
                if placement == Placement::Missing {
                    self.gaps.add(index * size..(index + 1) * size);
                }
            }
        }
    }
}

/// rBlocks of a context that follow each other and go to one creditor: what is lost with it is
/// computed again in steps of so many, each of which reads all weights and all keys before.
const STRETCH: usize = 32;

/// Whether, of `whole` rBlocks that this instance and those who gave `loans` share, the next is this
/// one's, once `dealt` were dealt out: it too gets its share from early on.
pub(super) fn stays(loans: &[HeldLoan], dealt: usize, whole: usize) -> bool {
    let count = |of: fn(&HeldLoan) -> usize| loans.iter().map(of).sum::<usize>();
    let (lent, assigned) = (count(|l| l.blocks.len()), count(|l| l.assigned));
    // What more it has room for comes last: whoever has most keys is waited for.
    let most = loans.iter().map(|l| l.blocks.len()).max().unwrap_or(0);
    let (own, kept) = (whole.saturating_sub(lent).min(most), dealt.saturating_sub(assigned));
    let begun = loans.iter().any(|loan| !loan.assigned.is_multiple_of(STRETCH));
    kept < own && !begun && (!kept.is_multiple_of(STRETCH) || kept * lent < assigned * own)
}

/// Of loans that have room the one whose stretch is not whole yet, else the one that is least full:
/// so each creditor holds its share of the context, and all attend at once from early on.
pub(super) fn least_full<'a>(loans: impl Iterator<Item = &'a mut HeldLoan>) -> Option<&'a mut HeldLoan> {
    let begun = |loan: &HeldLoan| !loan.assigned.is_multiple_of(STRETCH);
    let order = |a: &&mut HeldLoan, b: &&mut HeldLoan| {
        let fuller = (a.assigned * b.blocks.len()).cmp(&(b.assigned * a.blocks.len()));
        begun(b).cmp(&begun(a)).then(fuller)
    };
    loans.filter(|loan| loan.assigned < loan.blocks.len()).min_by(order)
}
