//! The batching policy, which fills each step.
//!
//! Every decoding sequence gets one row, and more for its [proposal](super::speculation). The rest of the step, up to
//! the [chunk size](super::chunk) and [its time](super::step_time), goes to prefill.
//!
//! Tenants go first in round-robin order. Within a tenant and priority, the request with the fewest remaining tokens goes
//! first, which minimizes TTFT. A quarter is kept for the oldest prompt, so that it cannot starve.
//!
//! With several stages, a step takes only its share of the decoding sequences.
//!
//! All that applies to [background](super::background) sequences only while no others are admitted.

use std::ops::Range;
use std::time::Duration;

use distkv_kv::step::{AttnSeq, RowSlot};

use super::background::Slack;
use super::batch::{Batch, BatchItem};
use super::chunk::Chunk;
use super::fairness::Flow;
use super::head::{self, DRAFTED};
use super::interface::{MAX_DEVICE_ALTERNATIVES, PromptLimits, SchedulerConfig, StepTime};
use super::locate::Locator;
use super::memory::Memory;
use super::prompt_cost::PromptWork;
use super::queue::Queue;
use super::sequence::{BlockWrite, SeqId, Sequence};
use super::speculation::{self, Budget};
use super::step_time::{Allowance, StepTimer};
use super::tuning::chunks::{MAX_SCORE_PASSES, SHORT_CHUNKS};

/// A sequence that has prompt tokens to compute.
struct Prefill {
    /// Index among the admitted sequences.
    index: usize,
    flow: Flow,
    /// Tokens until the sequence, or a follower, can continue.
    tokens: usize,
    /// The sum of `tokens` over its request.
    request_tokens: usize,
}

pub(super) struct Batcher {
    config: SchedulerConfig,
    pub chunk: Chunk,
    pub timer: StepTimer,
    /// The number of completed steps.
    pub serial: u64,
    /// Scratch space.
    decodes: Vec<usize>,
    order: Vec<Prefill>,
    /// The next step starts with this tenant, or the one that follows it cyclically.
    next_tenant: u64,
    /// Those of the last step.
    pub limits: PromptLimits,
    /// The last step had too few rows left for a ring's turn, so that goes first in the next.
    turn_is_overdue: bool,
    /// The same for this sequence's bidirectional image.
    overdue_image: Option<SeqId>,
    /// See [`Event::EncodedImages`](super::interface::Event::EncodedImages).
    pub skips_prefill: bool,
    pub has_skipped_prefill: bool,
    /// See [`Event::BusyNeighbor`](super::interface::Event::BusyNeighbor).
    pub has_busy_neighbor: bool,
    /// See [`Event::AwaitedMasks`](super::interface::Event::AwaitedMasks).
    pub awaited_masks: Vec<SeqId>,
    /// Blocks that the step may still take for checkpoints of recurrent states.
    checkpoint_budget: usize,
    proposal_budget: Budget,
    /// The step is for background sequences, because there are no others.
    is_background: bool,
    slack: Slack,
}

impl Batcher {
    pub fn new(config: SchedulerConfig) -> Self {
        Self {
            config,
            chunk: Chunk::new(config.chunk_rows, config.free_rows).light(config.light_rows),
            timer: StepTimer::new(config.free_rows),
            serial: 0,
            decodes: Vec::new(),
            order: Vec::new(),
            next_tenant: 0,
            limits: PromptLimits { rows: config.chunk_rows, time: Duration::MAX },
            turn_is_overdue: false,
            overdue_image: None,
            skips_prefill: false,
            has_skipped_prefill: false,
            has_busy_neighbor: false,
            awaited_masks: Vec::new(),
            checkpoint_budget: 0,
            proposal_budget: Budget::default(),
            is_background: false,
            slack: Slack::default(),
        }
    }

    pub fn fill(
        &mut self,
        batch: &mut Batch,
        admitted: &mut [Sequence],
        queue: &Queue,
        memory: &Memory,
        locator: &dyn Locator,
    ) {
        batch.clear();
        batch.attention_rows = self.timer.attention_rows;
        admitted.iter_mut().for_each(|s| s.awaits_mask = self.awaited_masks.contains(&s.id));
        if memory.mode.head.is_some() {
            head::prepare(admitted);
        }
        self.add_all(batch, admitted, queue, memory, locator);
        head::finish(batch);
    }

    fn add_all(
        &mut self,
        batch: &mut Batch,
        admitted: &mut [Sequence],
        queue: &Queue,
        memory: &Memory,
        locator: &dyn Locator,
    ) {
        if admitted.first_mut().is_some_and(|s| s.blocks.local.state().is_some()) {
            self.checkpoint_budget = memory.available(admitted);
        }
        self.is_background = !admitted.is_empty() && admitted.iter().all(Sequence::is_background);
        self.add_decodes(batch, admitted, memory);
        let skips_prefill = std::mem::take(&mut self.skips_prefill) && batch.decoding > 0;
        self.has_skipped_prefill = skips_prefill && admitted.iter().any(can_prefill);
        if skips_prefill {
            return;
        }
        if self.has_slack(batch, admitted) {
            self.add_background_prefill(batch, admitted, memory);
        }
        self.order_prefills(admitted, queue);
        let (chunk, allowance) = self.prompt_limits(batch, admitted, memory, locator);
        let time = allowance.map_or(Duration::MAX, |it| Duration::from_nanos(it.ns as u64));
        self.limits = PromptLimits { rows: chunk, time };
        self.add_prefills(batch, admitted, allowance, memory);
    }

    /// Adds background rows to a step of interactive decodes, as far as the [`Slack`] pays for them.
    fn add_background_decodes(&mut self, batch: &mut Batch, admitted: &mut [Sequence], memory: &Memory) {
        let Some(longest) = admitted.iter().filter(|s| s.is_background()).map(|s| s.tokens.len()).max() else { return };
        self.slack.earn(self.timer.decode_ns(), self.timer.ns_of(longest..longest + self.background_chunk()));
        for s in admitted.iter_mut().filter(|s| s.is_background() && s.is_runnable() && s.is_decoding()) {
            let rows = s.remaining();
            if batch.tokens.len() + rows > self.config.max_rows || !self.slack.spend(self.timer.ns_of(s.next())) {
                break;
            }
            // Nobody waits for its tokens, so it verifies no proposal.
            s.progress.proposal.clear();
            self.add_rows(batch, s, [rows; 2], memory);
        }
    }

    /// The same for the background prompt that is nearest to its end, in chunks of an efficient size.
    fn add_background_prefill(&mut self, batch: &mut Batch, admitted: &mut [Sequence], memory: &Memory) {
        let prompts = (0..admitted.len()).filter(|at| admitted[*at].is_background() && can_prefill(&admitted[*at]));
        let Some(index) = prompts.min_by_key(|at| admitted[*at].remaining()) else { return };
        let next = admitted[index].next();
        let most = self.background_chunk();
        // The device pads a step to a multiple of that size.
        let wanted = (most - batch.tokens.len() % most).min(self.config.max_rows - batch.tokens.len()).min(next.len());
        if wanted > 0 && self.slack.spend(self.timer.ns_of(next.start..next.start + wanted)) {
            let limit = rows_that_fit(&admitted[index], wanted, admitted, memory);
            self.add_rows(batch, &mut admitted[index], [limit, wanted], memory);
        }
    }

    fn background_chunk(&self) -> usize {
        self.config.free_rows.clamp(1, self.config.chunk_rows)
    }

    /// True if the step has nothing but interactive decodes to do.
    fn has_slack(&self, batch: &Batch, admitted: &[Sequence]) -> bool {
        !self.is_background && !batch.is_empty() && !admitted.iter().any(|s| !s.is_background() && can_prefill(s))
    }

    /// The rows and the time that a step has for prompts, once `batch` has its decodes.
    fn prompt_limits(
        &self,
        batch: &Batch,
        admitted: &[Sequence],
        memory: &Memory,
        locator: &dyn Locator,
    ) -> (usize, Option<Allowance>) {
        let decoding = (batch.decoding as usize).max(self.has_busy_neighbor.into());
        // A long step would also delay the decodes that follow it through the stages.
        // An interactive request may arrive during a background step.
        let is_awaited = self.is_background
            || decoding > 0
            || admitted.iter().any(|s| s.awaits_stages() && s.tokens.len() > s.params.prompt_len);
        let has_debtors = !self.order.is_empty() && memory.pool.lent() > 0 && locator.delays_debtors();
        let rule = self.config.step_time.of_step(is_awaited, has_debtors);
        // Each prefill step with remote KV waits for creditors in every layer, so small chunks are inefficient.
        let borrows = || admitted.iter().any(|s| !s.blocks.full.loans().is_empty() && can_prefill(s));
        let left = self.order.iter().map(|prefill| admitted[prefill.index].remaining()).sum();
        let position = self.order.first().map_or(0, |first| admitted[first.index].next().start);
        let tile_rows = self.timer.tile_rows(position).min(self.config.chunk_rows);
        let rows = match is_awaited && !borrows() {
            true => self.chunk.budget(decoding, self.order.len(), left).max(tile_rows),
            false => self.config.chunk_rows,
        };
        let backlog = if has_debtors || self.is_background {
            PromptWork::default()
        } else {
            self.short_backlog(decoding, admitted)
        };
        let is_all_backlog = backlog.rows >= rows.min(left) as f64 && left > 0;
        (rows, self.timer.allowance(rule, backlog).filter(|_| !is_all_backlog))
    }

    /// What a step with `decoding` rows must compute of the short prompts, or they would pile up.
    fn short_backlog(&self, decoding: usize, admitted: &[Sequence]) -> PromptWork {
        let StepTime::Auto { backlog_rows, .. } = self.config.step_time else { return PromptWork::default() };
        let is_short = |s: &&Sequence| s.tokens.len() <= SHORT_CHUNKS * self.config.chunk_rows;
        let short = || self.order.iter().map(|prefill| &admitted[prefill.index]).filter(is_short);
        let left = short().map(Sequence::remaining).sum();
        let rows = self.chunk.budget(decoding, short().count(), left).min(left).min(backlog_rows) as f64;
        PromptWork { rows, pairs: rows * short().map(|s| s.tokens.len() / 2).max().unwrap_or(0) as f64 }
    }

    fn add_prefills(
        &mut self,
        batch: &mut Batch,
        admitted: &mut [Sequence],
        mut allowance: Option<Allowance>,
        memory: &Memory,
    ) {
        let oldest = self.order.iter().map(|prefill| prefill.index).min();
        if allowance.is_some() && self.timer.owes_a_step() {
            self.order.sort_by_key(|prefill| Some(prefill.index) != oldest);
        } else if let Some(first) = self.order.first() {
            self.next_tenant = first.flow.tenant.wrapping_add(1);
        }
        if std::mem::take(&mut self.turn_is_overdue) {
            self.order.sort_by_key(|prefill| admitted[prefill.index].progress.turn.is_none());
        }
        if let Some(overdue) = self.overdue_image.take() {
            self.order.sort_by_key(|prefill| admitted[prefill.index].id != overdue);
        }
        let decoding = batch.tokens.len();
        let mut times = (0.0, 0.0);
        let mut budget = self.limits.rows.min(self.config.max_rows - decoding);
        if let Some((allowance, first)) = allowance.zip(self.order.first()) {
            budget = budget.min(self.timer.unpadded_rows(&allowance, admitted[first.index].next().start, decoding));
        }
        // With a time limit, the oldest prompt gets whole steps instead.
        let mut kept = if allowance.is_some() { 0 } else { budget / 4 };
        for at in 0..self.order.len() {
            let index = self.order[at].index;
            let is_first = batch.tokens.len() == decoding;
            if Some(index) == oldest {
                kept = 0;
            }
            let next = admitted[index].next();
            let timely = allowance.map_or(usize::MAX, |it| it.rows(next.clone(), is_first));
            let added = if let Some(rows) = admitted[index].progress.turn.as_ref().map(Range::len) {
                // A turn cannot be split. All helpers wait for its step, so it leaves only a quarter for others.
                let fits =
                    (is_first || rows <= budget.min(timely)) && batch.tokens.len() + rows <= self.config.max_rows;
                let added = if fits { self.add_rows(batch, &mut admitted[index], [rows; 2], memory) } else { 0 };
                self.turn_is_overdue = added == 0;
                if added > 0 {
                    budget = budget.saturating_sub(rows).min(if kept > 0 { rows / 4 } else { 0 });
                    kept = budget;
                }
                added
            } else {
                let wanted = timely.min(budget - kept);
                let s = &admitted[index];
                // A chunk that is sized by time may end within a block, or steps would differ by the time of one.
                let spare = if allowance.is_some() && wanted > 0 { s.block_tokens() } else { 0 };
                let limit = rows_that_fit(s, self.config.chunk_rows.min(wanted + spare), admitted, memory);
                let added = self.add_rows(batch, &mut admitted[index], [limit, wanted], memory);
                if added == 0 && admitted[index].shortest_step().len() > 1 {
                    self.overdue_image.get_or_insert(admitted[index].id);
                }
                // A bidirectional image may exceed the budget.
                budget = budget.saturating_sub(added);
                kept = kept.min(budget);
                added
            };
            let ns = allowance.as_mut().map_or(0.0, |it| it.spend(next.start..next.start + added));
            times = (times.0 + ns, if Some(index) == oldest { ns } else { times.1 });
        }
        self.timer.account(times.0, times.1);
    }

    fn add_decodes(&mut self, batch: &mut Batch, admitted: &mut [Sequence], memory: &Memory) {
        let mut ready = std::mem::take(&mut self.decodes);
        ready.clear();
        let is_ready = |s: &Sequence| s.is_runnable() && s.is_decoding() && s.is_background() == self.is_background;
        ready.extend((0..admitted.len()).filter(|&index| is_ready(&admitted[index])));
        let mut limit = self.config.max_rows;
        if self.chunk.stages > 1 {
            limit = limit.min(self.decode_share(ready.len(), admitted));
            // The sequences that were left out go first.
            ready.sort_by_key(|&index| admitted[index].progress.flight.latest);
        }
        if ready.iter().any(|&index| !admitted[index].progress.proposal.is_empty()) {
            // Every sequence may need a row of logits, and blocks for its next token.
            let blocks = memory.available(admitted).saturating_sub(admitted.iter().map(Sequence::missing_next).sum());
            let replayed: usize = ready.iter().map(|&index| admitted[index].remaining() - 1).sum();
            let rows = self.config.max_logits.min(self.config.max_rows.saturating_sub(replayed));
            let scored_turn = admitted.iter().find_map(|s| s.progress.turn.as_ref().filter(|_| s.scores_next()));
            let rows = rows.saturating_sub(admitted.len() + scored_turn.map_or(0, Range::len));
            self.proposal_budget = Budget { rows, blocks };
        }
        for &index in &ready {
            let rows = admitted[index].remaining();
            if batch.items.len() < limit && batch.tokens.len() + rows <= self.config.max_rows {
                self.add_rows(batch, &mut admitted[index], [rows; 2], memory);
            }
        }
        if self.has_slack(batch, admitted) {
            self.add_background_decodes(batch, admitted, memory);
        }
        batch.decoding = batch.tokens.len() as u32;
        self.decodes = ready;
    }

    /// How many of the `ready` decodes a step takes: at most an equal share of all, and few enough to leave some for
    /// each step that can follow at once.
    fn decode_share(&self, ready: usize, admitted: &[Sequence]) -> usize {
        let stages = self.chunk.stages;
        let all = ready + admitted.iter().filter(|s| s.awaits_stages()).count();
        let oldest = admitted.iter().filter_map(|s| s.progress.flight.oldest()).min();
        let in_flight = oldest.map_or(0, |oldest| (self.serial + 1 - oldest) as usize);
        all.div_ceil(stages).min(ready.div_ceil(stages.saturating_sub(in_flight).max(1)))
    }

    fn order_prefills(&mut self, admitted: &[Sequence], queue: &Queue) {
        self.order.clear();
        for (index, s) in admitted.iter().enumerate() {
            if can_prefill(s) && s.is_background() == self.is_background {
                // A prefix that a follower waits for is as urgent as a prompt of that length.
                let awaited = queue.awaited(s).map(|end| end.saturating_sub(s.next().start)).filter(|left| *left > 0);
                let tokens = awaited.unwrap_or(usize::MAX).min(s.remaining());
                self.order.push(Prefill { index, flow: s.params.flow, tokens, request_tokens: 0 });
            }
        }
        self.order.sort_unstable_by_key(|prefill| prefill.flow);
        for request in self.order.chunk_by_mut(|a, b| a.flow == b.flow) {
            let total = request.iter().map(|prefill| prefill.tokens).sum();
            request.iter_mut().for_each(|prefill| prefill.request_tokens = total);
        }
        let rank = |flow: Flow| flow.tenant.wrapping_sub(self.next_tenant);
        self.order.sort_unstable_by_key(|p| (rank(p.flow), p.flow.priority, p.request_tokens, p.tokens, p.index));
    }

    /// Adds rows of `s`, as memory and the logits buffer allow: at most the whole blocks within `limit`, and at most
    /// `wanted`. Returns their number.
    fn add_rows(&mut self, batch: &mut Batch, s: &mut Sequence, [limit, wanted]: [usize; 2], memory: &Memory) -> usize {
        let size = s.block_tokens();
        let next = s.next();
        let fills_gap = !s.progress.gaps.is_empty();
        let decoding = s.is_decoding();
        let start = next.start;
        let scores = s.scores_next();
        let is_on_device = scores
            && self.config.scores_on_device
            && s.params.prompt_logprobs.is_some_and(|alternatives| alternatives <= MAX_DEVICE_ALTERNATIVES);
        let spare_logits = self.config.max_logits.saturating_sub(batch.logit_rows.len() - batch.device_scores);
        let mut end = start + limit.min(next.len());
        if !decoding {
            if scores {
                let spare_scores = (MAX_SCORE_PASSES * self.config.max_logits).saturating_sub(batch.device_scores);
                end = end.min(start + if is_on_device { spare_scores } else { spare_logits });
                if end < next.end && s.progress.turn.is_some() {
                    return 0;
                }
            }
            // Stay within the quota, so that other sequences get theirs.
            end = s.blocks.full.reach(start..end, s.blocks.promised().max(1));
            if end < next.end && end / size * size > start {
                end = end / size * size;
            }
            end = end.min(start + wanted);
            let may_stop = s.progress.turn.is_none();
            if let Some(state) =
                s.blocks.local.state().filter(|state| may_stop && self.checkpoint_budget >= state.size())
            {
                end = state.step_end(start..end);
            }
            end = end_for_images(s, start..end, self.config.max_rows - batch.tokens.len(), memory);
        }
        if !fills_gap && end == next.end && (s.awaits_mask || spare_logits == 0 && !is_on_device) {
            return 0;
        }
        end = memory.allocate(s, start..end);
        end = s.images.cut_by(end).map_or(end, |image| image.start.max(start));
        if end == start {
            return 0;
        }
        if let Some(state) = s.blocks.local.state() {
            state.plan_checkpoint(end, &mut self.checkpoint_budget, &mut memory.pool.cache());
        }
        // The head drafts from the hidden state of the open position.
        let has_proposal = s.progress.proposal.first().is_some_and(|&it| it != DRAFTED || s.progress.may_draft());
        let may_propose = decoding && !fills_gap && end == next.end && has_proposal;
        let proposal =
            if may_propose { speculation::take(s, start..end, &mut self.proposal_budget, memory) } else { Vec::new() };
        s.blocks.raise_quota(0);
        s.precedence.is_starved = false;
        s.progress.begin_step(start..end);
        s.lookup.lift_limit();
        let ends = !fills_gap && end == s.tokens.len();
        let known = start..end;
        let end = end + proposal.len();
        let rows = batch.tokens.len() as u32..(batch.tokens.len() + end - start) as u32;
        batch.tokens.extend(s.tokens.range(known).iter().chain(&proposal));
        for position in start..end {
            let block = s.blocks.full.attended_locally(position / size).expect("an incomplete block is local").index;
            batch.slots.push(RowSlot { position: position as u32, block, offset: (position % size) as u32 });
        }
        let run = batch.runs.len() as u32;
        s.blocks.full.add_local_runs(end, &mut batch.runs);
        let position = start as u32;
        let runs = batch.runs.len() as u32 - run;
        let seq = AttnSeq { row: rows.start, rows: rows.len() as u32, position, run, runs };
        batch.seqs.push(seq);
        s.blocks.local.add_rows(seq, memory.mode.batch_invariant, fills_gap, &mut batch.local_groups);

        let first_logit = batch.logit_rows.len() as u32;
        if scores || !proposal.is_empty() {
            batch.logit_rows.extend(rows.clone());
            batch.device_scores += if is_on_device { rows.len() } else { 0 };
        } else if ends {
            batch.logit_rows.push(rows.end - 1);
        }
        let logits = first_logit..batch.logit_rows.len() as u32;
        let repeats = fills_gap && s.progress.has_lost_tokens();
        let received = start.saturating_sub(s.progress.scheduled()) as u32;
        batch.items.push(BatchItem { seq: s.id, rows, position, logits, ends, fills_gap, repeats, received, proposal });
        if let Some(kind) = memory.mode.head {
            head::add_item(batch, s, kind);
        }

        // A decoding sequence's blocks stay until memory is short. With stages, blocks leave once they are committed.
        if !decoding && !s.progress.flight.staged && !s.blocks.full.loans().is_empty() {
            self.write_completed(s, start / size..s.closed(end, ends) / size, fills_gap, &mut batch.writes);
        }
        end - start
    }

    /// Sends each creditor its share of the blocks that a prefill chunk completes, so that the same local blocks serve
    /// chunk after chunk.
    fn write_completed(
        &self,
        s: &mut Sequence,
        completed: Range<usize>,
        fills_gap: bool,
        writes: &mut Vec<BlockWrite>,
    ) {
        let size = s.block_tokens();
        // The last chunk's blocks always stay.
        let total = s.tokens.len().div_ceil(size).saturating_sub(self.config.chunk_rows.div_ceil(size));
        for index in completed {
            if fills_gap || !s.blocks.full.keeps_next(index, total) {
                s.write_out(index, None, writes);
            }
        }
    }
}

fn can_prefill(s: &Sequence) -> bool {
    s.is_runnable() && s.remaining() > 0 && !s.is_decoding() && !s.awaits_image()
}

/// Moves the end of the chunk `tokens` so that it has only encoded images, and cuts no bidirectional one. The step has
/// `spare_rows` left.
fn end_for_images(s: &Sequence, tokens: Range<usize>, spare_rows: usize, memory: &Memory) -> usize {
    let start = tokens.start;
    let end = s.images.computable(tokens);
    match s.images.cut_by(end).filter(|_| end > start) {
        None => end,
        Some(image) if image.start > start => image.start,
        Some(image) if image.end - start <= spare_rows && s.missing_next() <= memory.pool.obtainable() => image.end,
        Some(_) => start,
    }
}

/// How many of the next `rows` rows of `s` fit in its local groups, alongside the memory that is set aside for
/// other sequences and for a claim.
fn rows_that_fit(s: &Sequence, rows: usize, admitted: &[Sequence], memory: &Memory) -> usize {
    if s.blocks.local.groups() == 0 || rows == 0 {
        return rows;
    }
    let others: usize = admitted.iter().filter(|other| other.id != s.id).map(Sequence::reserved).sum();
    let claimed = if memory.is_backfill(s) { memory.hold() } else { 0 };
    let size = s.block_tokens();
    let start = s.next().start;
    let free = memory.pool.obtainable().saturating_sub(others + claimed);
    let mut needed = 0;
    let too_many = (start / size..(start + rows).div_ceil(size)).find(|&index| {
        needed += s.missing(index);
        needed > free && index > start / size
    });
    too_many.map_or(rows, |index| index * size - start)
}
