//! The scheduler: decides, step by step, which tokens are computed and where
//! their KV goes.
//!
//! *Decode first*: every running sequence with one token to compute gets its
//! row. What is left of the step, up to the chunk size, goes to the prompts being
//! computed, one after another: first to the one that has the least left, so that
//! first tokens come as early as they can. A quarter is kept for the oldest, so
//! that a long prompt goes on whatever short ones arrive.
//!
//! *Memory*: a sequence is admitted when its prompt fits, here or, for a part
//! of it, with creditors. Each of them, and this instance, holds its share of
//! every part of the context, so that all attend at once. What is a creditor's is
//! computed into local blocks and leaves layer by layer while the step runs, so
//! the same local blocks serve chunk after chunk. When sequences outgrow the pool
//! while decoding, whole rBlocks of the one that holds most move to a creditor
//! between two steps. Only if nobody lends is the youngest sequence preempted, to
//! be computed again later.
//!
//! *Recovery* (`recovery.rs`): a sequence that loses KV with a creditor computes
//! the lost token ranges again, before anything else, and goes on.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::batch::{Batch, BatchItem};
use super::chunk::Chunk;
use super::errands::Errands;
use super::gaps::Gaps;
use super::help::Help;
use super::sequence::{HeldLoan, Phase, SeqId, Sequence};
use crate::kv::block_table::{BlockTable, Placement};
use crate::kv::migration::Helpers;
use crate::kv::name::{BlockHash, Chain, Salt};
use crate::kv::pool::KvPool;
use crate::kv::rblock::{InstanceId, KvRun, LoanId};
use crate::kv::step::{AttnSeq, CHOSEN, RowSlot};

/// Turns for which a sequence that is alone waits for memory of others before it
/// gives up what it holds.
const PATIENCE: u32 = 200;

/// Limits of a scheduler.
#[derive(Clone, Copy, Debug)]
pub struct SchedulerConfig {
    /// Most rows of a step.
    pub max_rows: usize,
    /// Most prompt rows of a step.
    pub chunk_rows: usize,
    /// Longest step that has rows of prompts beside running answers, where that matters.
    pub longest_step: Option<Duration>,
    /// Rows of a step with which each costs hardly more than among thousands; 0: prompts beside
    /// running answers are cut like others.
    pub free_rows: usize,
    /// Fewer rows than those, with which a step takes little longer than with one, where the device has such a size.
    pub light_rows: Option<usize>,
    /// Most rows of logits of a step.
    pub max_logits: usize,
    /// Most sequences at once.
    pub max_sequences: usize,
    /// Creditors that each lent block is written to: 1, or 2 so that one may be
    /// lost without anything being computed again.
    pub replicas: usize,
    /// Most rBlocks that planned moves take in one step; 0 for no such moves.
    pub move_blocks: usize,
    /// Prompts of so many tokens and more are attended to with the help of instances that have
    /// nothing to do; 0: none are.
    pub share_prompts: usize,
}

/// What the scheduler wants of the world outside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ask {
    /// rBlocks from creditors, answered by [`Scheduler::granted`] or
    /// [`Scheduler::refused`].
    Borrow {
        /// For this sequence.
        seq: SeqId,
        /// How many.
        blocks: usize,
        /// Not from these.
        apart_from: Vec<InstanceId>,
        /// From this one alone, where one is named.
        only: Option<InstanceId>,
    },
    /// rBlocks for copies, from instances that have nothing else to do; answered as `Borrow`.
    Help {
        /// For this sequence.
        seq: SeqId,
        /// How many, from all together.
        blocks: usize,
    },
    /// Of a loan only its first `keep` blocks are needed still.
    Shrink {
        /// Whose.
        creditor: InstanceId,
        /// Which.
        loan: LoanId,
        /// How many, at least 1.
        keep: usize,
    },
    /// A loan is not needed any more.
    Repay(HeldLoan),
    /// A sequence cannot go on for want of memory; it is gone from the scheduler.
    Fail {
        /// Which.
        seq: SeqId,
        /// Why, for the client.
        message: String,
    },
}

/// The scheduler. See the module's page.
pub struct Scheduler {
    pub(super) config: SchedulerConfig,
    pub(super) pool: Arc<KvPool>,
    pub(super) waiting: VecDeque<Sequence>,
    /// Admitted, in order of admission: all that are not `Waiting`.
    pub(super) admitted: Vec<Sequence>,
    pub(super) asks: Vec<Ask>,
    pub(super) errands: Errands,
    chunk: Chunk,
    /// rBlocks that creditors may have for us; 0 stops us from asking.
    pub(super) lendable: usize,
    /// What we were told of that last.
    reported: usize,
    /// rBlocks that creditors lend at most.
    pub(super) lend_cap: usize,
    /// What was alone here was refused what the cluster could hold: it is tried
    /// again with the next news.
    pub(super) refused_alone: bool,
    /// Of `lendable`, what creditors have that have no prompt waiting.
    pub(super) spare: usize,
    /// rBlocks to keep free here for another instance's prompt.
    pub(super) hold: usize,
    /// Who could help with a long prompt.
    pub(super) helpers: Helpers,
    /// Admission failed for want of memory; not tried again until some is
    /// released or lent.
    pub(super) blocked: bool,
    pub(super) preemptions: u64,
    pub(super) recoveries: u64,
    recomputed_tokens: u64,
    pub(super) cached_tokens: u64,
    pub(super) order: Vec<usize>,
}

impl std::fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { waiting, admitted, lendable, blocked, .. } = self;
        let mut f = f.debug_struct("Scheduler");
        f.field("waiting", waiting).field("admitted", admitted).field("lendable", lendable);
        f.field("blocked", blocked).finish_non_exhaustive()
    }
}

impl Scheduler {
    /// An idle scheduler over `pool`.
    pub fn new(config: SchedulerConfig, pool: Arc<KvPool>) -> Self {
        assert!(config.max_sequences <= config.max_logits && config.chunk_rows <= config.max_rows);
        Self {
            config,
            pool,
            waiting: VecDeque::new(),
            admitted: Vec::new(),
            asks: Vec::new(),
            errands: Errands::new(config.move_blocks),
            chunk: Chunk::new(config.longest_step, config.chunk_rows, config.free_rows).light(config.light_rows),
            lendable: 0,
            reported: 0,
            lend_cap: 0,
            refused_alone: false,
            spare: usize::MAX,
            hold: 0,
            helpers: Helpers::default(),
            blocked: false,
            preemptions: 0,
            recoveries: 0,
            recomputed_tokens: 0,
            cached_tokens: 0,
            order: Vec::new(),
        }
    }

    /// A sequence that has computed nothing yet.
    pub fn sequence(&self, id: SeqId, prompt: Vec<u32>, limit: usize, prompt_logits: bool) -> Sequence {
        let block_tokens = self.pool.shape().block_tokens;
        Sequence {
            id,
            prompt_len: prompt.len(),
            table: BlockTable::new(block_tokens, limit.div_ceil(block_tokens as usize)),
            tokens: prompt,
            limit,
            prompt_logits,
            computed: 0,
            gaps: Gaps::default(),
            phase: Phase::Waiting,
            loans: Vec::new(),
            help: Help::default(),
            local_goal: 0,
            cached_tokens: 0,
            step: 0..0,
            redo: 0,
            chain: Chain::new(BlockHash::root(b"", Salt::NONE), block_tokens as usize),
            hashed: 0,
        }
    }

    /// Queues a sequence.
    pub fn add(&mut self, sequence: Sequence) {
        self.waiting.push_back(sequence);
        self.blocked &= self.waiting.len() > 1;
    }

    /// Takes a sequence out and frees all it has. `None`: it is not here.
    pub fn remove(&mut self, seq: SeqId) -> Option<Sequence> {
        let mut found = self.take_out(seq)?;
        self.free_blocks(&mut found);
        Some(found)
    }

    /// Takes a sequence out that keeps what it has until it is given to
    /// [`free`](Self::free): a step that the device is at may still write there.
    pub fn take_out(&mut self, seq: SeqId) -> Option<Sequence> {
        match self.admitted.iter().position(|s| s.id == seq) {
            Some(index) => Some(self.admitted.remove(index)),
            None => {
                let index = self.waiting.iter().position(|s| s.id == seq)?;
                self.waiting.remove(index)
            }
        }
    }

    /// Frees what a sequence has that was taken out.
    pub fn free(&mut self, mut sequence: Sequence) {
        self.free_blocks(&mut sequence);
    }

    /// Sequences that wait.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Sequences admitted.
    pub fn running(&self) -> usize {
        self.admitted.len()
    }

    /// rBlocks that creditors hold for us, copies included.
    pub fn borrowed(&self) -> usize {
        let blocks = |l: &HeldLoan| l.blocks.len() + l.copies.iter().map(|c| c.blocks.len()).sum::<usize>();
        self.admitted
            .iter()
            .flat_map(|s| s.loans.iter().chain(s.phase.held_back()).chain(s.help.loans()))
            .map(blocks)
            .sum()
    }

    /// rBlocks that lie with one creditor only, although each is to lie with
    /// two.
    pub fn unreplicated(&self) -> usize {
        if self.config.replicas < 2 {
            return 0;
        }
        self.admitted.iter().flat_map(|s| &s.loans).map(HeldLoan::uncopied).sum()
    }

    /// How often a sequence has lost KV and gone on, so far.
    pub fn recoveries(&self) -> u64 {
        self.recoveries
    }

    /// Tokens computed again so far because their KV was lost.
    pub fn recomputed_tokens(&self) -> u64 {
        self.recomputed_tokens
    }

    /// Sequences preempted so far.
    pub fn preemptions(&self) -> u64 {
        self.preemptions
    }

    /// Prompt tokens found in the prefix cache so far.
    pub fn cached_tokens(&self) -> u64 {
        self.cached_tokens
    }

    pub(super) fn fail(&mut self, seq: SeqId, message: String) {
        self.remove(seq);
        self.asks.push(Ask::Fail { seq, message });
    }

    /// An admitted sequence.
    pub fn get(&self, seq: SeqId) -> Option<&Sequence> {
        self.admitted.iter().find(|s| s.id == seq)
    }

    /// Everything asked for since the last call.
    pub fn drain_asks(&mut self) -> impl Iterator<Item = Ask> + '_ {
        self.asks.drain(..)
    }

    /// Tells how many rBlocks creditors have free, by our latest knowledge, and
    /// how many they lend at most.
    pub fn set_lendable(&mut self, blocks: usize, cap: usize) {
        if blocks > self.reported || cap != self.lend_cap || std::mem::take(&mut self.refused_alone) {
            self.blocked = false;
        }
        (self.lendable, self.reported, self.lend_cap) = (blocks, blocks, cap);
    }

    /// Tells what others wait for: of the lendable rBlocks `spare` are with
    /// creditors that have no prompt waiting; and `hold` are to be kept free
    /// here, because a prompt elsewhere is too long for its instance and waits
    /// for all of us. Without a word all is spare and none to be kept.
    pub fn set_slack(&mut self, spare: usize, hold: usize) {
        if spare > self.spare || hold < self.hold {
            self.blocked = false;
        }
        (self.spare, self.hold) = (spare, hold);
    }

    /// rBlocks that the first waiting prompt needs of creditors, being too long
    /// for this instance; 0 where it is not.
    pub fn wanted(&self) -> usize {
        let pool = self.pool.blocks() as usize;
        let need = self.waiting.front().map_or(0, |s| self.pool.shape().blocks_for(s.tokens.len() + 1));
        if need > pool { need - (pool - pool / 4) } else { 0 }
    }

    /// rBlocks that this instance and its creditors have at most, whoever uses
    /// them now: what needs more can never run.
    pub(super) fn reach(&self) -> usize {
        self.pool.blocks() as usize + self.lend_cap
    }

    /// Memory may have come free by other hands (a loan repaid to us).
    pub fn memory_changed(&mut self) {
        self.blocked = false;
    }

    // ---- a step -------------------------------------------------------------

    /// Fills `batch` with the next step; leaves it empty where nothing can be
    /// computed now. Preempts if that is for want of memory and nobody was
    /// asked for more. So does it stay while the device is choosing the next token of
    /// a sequence that has lost KV. The caller computes the step, tells of creditors
    /// that were lost meanwhile ([`lose`](Self::lose)), then calls
    /// [`complete`](Self::complete).
    pub fn next_batch(&mut self, batch: &mut Batch) {
        if self.admitted.iter().any(|s| s.awaits_token() && s.has_lost()) {
            // It may have to begin anew, with all tokens that there are.
            return batch.clear();
        }
        loop {
            self.recover();
            self.admit();
            self.seek_help();
            self.fill(batch);
            let stuck = batch.is_empty() && self.admitted.iter().any(|s| s.phase.is_running());
            // Whoever ends with the token that is being chosen makes room.
            let wait = |s: &Sequence| s.phase.asked().is_some() || s.remaining() == 0 || s.awaits_token();
            if !stuck || self.admitted.iter().any(wait) {
                self.send_planned(batch);
                return;
            }
            if !self.preempt() {
                return;
            }
        }
    }

    /// Nothing that is admitted has room for its next token. False: it waits.
    fn preempt(&mut self) -> bool {
        let Some(index) = self.admitted.iter().rposition(|s| s.phase.is_running()) else { return false };
        let alone = self.admitted.len() == 1;
        let reach = self.reach();
        let s = &mut self.admitted[index];
        let need = self.pool.shape().blocks_for(s.computed + 1);
        if !alone {
            tracing::info!(seq = s.id, tokens = s.computed, "preempted for want of KV memory");
            self.put_back(index);
            self.preemptions += 1;
        } else if need > reach && s.gaps.is_empty() {
            let message = format!(
                "out of KV memory at {} tokens: this node has {} rBlocks and others lend at most {}",
                s.computed,
                self.pool.blocks(),
                self.lend_cap
            );
            let seq = s.id;
            self.fail(seq, message);
        } else if let Phase::Running { stuck, .. } = &mut s.phase
            && *stuck < PATIENCE
            && s.gaps.is_empty()
        {
            // Others use what it needs, and will be done.
            *stuck += 1;
            return false;
        } else {
            // They may be waiting for what it holds.
            self.begin_anew(index);
            (self.blocked, self.refused_alone) = (true, true);
        }
        true
    }

    fn fill(&mut self, batch: &mut Batch) {
        batch.clear();
        for index in 0..self.admitted.len() {
            let s = &self.admitted[index];
            if s.phase.is_running() && s.is_decoding() && batch.tokens.len() < self.config.max_rows {
                self.add_rows(batch, index, 1);
            }
        }
        batch.decoding = batch.tokens.len() as u32;
        self.order.clear();
        let prefilling = |s: &Sequence| s.phase.is_running() && s.remaining() > 0 && !s.is_decoding();
        let admitted = &self.admitted;
        self.order.extend((0..admitted.len()).filter(|&i| prefilling(&admitted[i])));
        self.order.sort_by_key(|&i| admitted[i].remaining());
        let left = self.order.iter().map(|&i| admitted[i].remaining()).sum();
        let chunk = match batch.decoding as usize {
            0 => self.config.chunk_rows,
            // Each step of a prompt that goes to creditors waits for them, layer by layer.
            _ if !self.is_local() => self.chunk.rows(),
            running => self.chunk.beside(running, self.order.len(), left),
        };
        let mut budget = chunk.min(self.config.max_rows - batch.tokens.len());
        let oldest = self.order.iter().copied().min();
        let mut kept = budget / 4;
        for position in 0..self.order.len() {
            let index = self.order[position];
            if Some(index) == oldest {
                kept = 0;
            }
            let rows = (budget - kept).min(self.admitted[index].remaining());
            budget -= self.add_rows(batch, index, rows);
        }
    }

    /// Adds up to `rows` rows of `admitted[index]`, as many as memory and
    /// logits allow; how many.
    fn add_rows(&mut self, batch: &mut Batch, index: usize, rows: usize) -> usize {
        let block_tokens = self.pool.shape().block_tokens as usize;
        let s = &self.admitted[index];
        let (next, again, decoding) = (s.next(), !s.gaps.is_empty(), s.is_decoding());
        let start = next.start;
        let mut rows = rows.min(next.len());
        if !decoding {
            if s.prompt_logits && !again {
                rows = rows.min(self.config.max_logits.saturating_sub(batch.logit_rows.len()));
            }
            // Not beyond what was promised, so that the others get theirs.
            let allowed = s.local_goal.saturating_sub(s.table.local()).max(1);
            rows = s.table.reach(start..start + rows, allowed) - start;
            if rows < next.len() {
                // A chunk that is not the last ends with a whole block.
                let aligned = (start + rows) / block_tokens * block_tokens;
                rows = if aligned > start { aligned - start } else { rows };
            }
        }
        let ends = |rows: usize| !again && rows == next.len();
        if rows == 0 || (ends(rows) && batch.logit_rows.len() >= self.config.max_logits) {
            return 0;
        }
        rows = self.extend(index, start..start + rows) - start;
        if rows == 0 {
            return 0;
        }
        let s = &mut self.admitted[index];
        s.local_goal = s.local_goal.max(s.table.local());
        let (row, end) = (batch.tokens.len() as u32, start + rows);
        s.step = start..end;
        batch.tokens.extend_from_slice(&s.tokens[start..end]);
        for position in start..end {
            let Some((Placement::Local(block), offset)) = s.table.slot(position) else {
                unreachable!("blocks are filled here before they go anywhere");
            };
            batch.slots.push(RowSlot { position: position as u32, block: block.index, offset });
        }
        let run = batch.runs.len() as u32;
        let alone = s.help.is_none();
        let here = |run: &KvRun| alone || s.help.leaves(run.position as usize / block_tokens);
        batch.runs.extend(s.table.local_runs(end).filter(here));
        let runs = batch.runs.len() as u32 - run;
        batch.seqs.push(AttnSeq { row, rows: rows as u32, position: start as u32, run, runs });

        let logits_from = batch.logit_rows.len() as u32;
        if again {
            // They were looked at when the tokens were computed first.
        } else if s.prompt_logits && start < s.prompt_len {
            batch.logit_rows.extend(row..row + rows as u32);
        } else if end == s.tokens.len() {
            batch.logit_rows.push(row + rows as u32 - 1);
        }
        let (logits, rows_of) = (logits_from..batch.logit_rows.len() as u32, row..row + rows as u32);
        let ends = !again && end == s.tokens.len();
        batch.items.push(BatchItem { seq: s.id, rows: rows_of, position: start as u32, logits, ends, again });

        // Of a prompt each creditor gets its share. While a sequence decodes
        // its blocks stay, until memory is short (`plan_moves`).
        let whole = if decoding { 0..0 } else { start / block_tokens..end / block_tokens };
        s.help.begin_step();
        if !again {
            s.copy_out(whole.clone(), &mut batch.spills);
        }
        // Room for the chunks that are still to come.
        let passing = self.config.chunk_rows.div_ceil(block_tokens);
        for i in whole {
            if !again && s.stays(i, passing) {
                continue;
            }
            if let Placement::Local(local) = s.table.blocks()[i]
                && let Some(ways) = s.spill(i, local)
            {
                batch.spills.extend(ways.into_iter().flatten());
            }
        }
        rows
    }

    /// The step was computed and its spills have been written. Takes out of
    /// `batch` the items that a loss has undone, whose rows and logits mean
    /// nothing, and the spills that lead nowhere any more; the others count.
    pub fn complete(&mut self, batch: &mut Batch) {
        batch.items.retain(|item| {
            let found = self.admitted.iter_mut().find(|s| s.id == item.seq);
            let Some(s) = found.filter(|s| !s.step.is_empty()) else { return false };
            let Range { start, end } = std::mem::take(&mut s.step);
            if item.again {
                s.gaps.fill(end - start);
                self.recomputed_tokens += (end - start) as u64;
            } else {
                s.computed = end;
                if let Phase::Running { stuck, .. } = &mut s.phase {
                    *stuck = 0;
                }
                self.recomputed_tokens += s.redo.min(end).saturating_sub(start) as u64;
            }
            true
        });
        let Batch { items, spills, .. } = batch;
        spills.retain(|spill| items.iter().any(|item| item.seq == spill.seq));
        self.moved(spills);
        for item in &batch.items {
            self.share(item.seq);
        }
        self.let_go();
    }

    /// Offers a sequence's newly completed local blocks for prefix reuse.
    fn share(&mut self, seq: SeqId) {
        let Some(s) = self.admitted.iter_mut().find(|s| s.id == seq) else { return };
        let block_tokens = s.table.block_tokens() as usize;
        // Blocks computed again were hashed the first time.
        if s.hashed >= s.computed / block_tokens {
            return;
        }
        s.chain.extend(&s.tokens[..s.computed]);
        for i in s.hashed..s.computed / block_tokens {
            if let Placement::Local(block) = s.table.blocks()[i] {
                self.pool.cache().insert(s.chain.names()[i], block);
            }
            s.hashed = i + 1;
        }
    }

    /// A step with `rows` rows of prompts took `took_ns`; without them it would have taken
    /// `without_ns`.
    pub fn prompts_took(&mut self, rows: usize, took_ns: f64, without_ns: f64) {
        self.chunk.observe(rows, took_ns, without_ns);
    }

    /// Appends a generated token, or puts it where [`expect_token`](Self::expect_token)
    /// has kept its place.
    pub fn push_token(&mut self, seq: SeqId, token: u32) {
        if let Some(s) = self.admitted.iter_mut().find(|s| s.id == seq) {
            if s.awaits_token() {
                s.tokens.pop();
            }
            s.tokens.push(token);
        }
    }

    /// The device is choosing a sequence's next token, from this row of logits: a step
    /// that computes it can be made before anybody else knows it. Tell which it is
    /// before that step is [`complete`](Self::complete).
    pub fn expect_token(&mut self, seq: SeqId, logits: u32) {
        self.push_token(seq, CHOSEN | logits);
    }

    /// Nobody has borrowed, or has lost KV: all of a step is the device's.
    pub fn is_local(&self) -> bool {
        self.admitted
            .iter()
            .all(|s| s.loans.is_empty() && s.gaps.is_empty() && s.phase.held_back().is_empty() && s.help.is_none())
    }
}
