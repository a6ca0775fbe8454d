//! The toy model's forward pass over a step's local KV and the creditors' partials.

use std::ops::Range;

use distkv_cluster::lane::iteration::Iteration;
use distkv_kv::rblock::KvRun;
use distkv_kv::step::CHOSEN;
use distkv_schedule::halves::intersect;
use distkv_schedule::sequence::{SeqId, Sequence};

use super::worker::Worker;
use crate::features::ImageAttention;
use crate::local_groups::Rows;
use crate::toy;

/// The results of one sequence's rows in a step.
#[derive(Clone, Default)]
pub(super) struct Computed {
    /// The tokens sampled from its last row and from its proposal.
    pub tokens: Vec<u32>,
    /// If prompts are scored: for each of its logit rows, the sum of all KV up to that row.
    pub logits: Vec<u64>,
}

impl Worker {
    /// Computes one sequence's rows of the batch.
    pub(super) fn compute(&mut self, iteration: &Iteration, index: usize) -> (SeqId, Computed) {
        let item = iteration.batch.items[index].clone();
        let mut computed = Computed::default();
        for (half_rows, half) in iteration.batch.half_rows().zip(0..) {
            if let Some(rows) = intersect(&item.rows, &half_rows) {
                let in_half = rows.start - half_rows.start..rows.end - half_rows.start;
                self.compute_rows(iteration, index, rows, (half, &in_half), &mut computed);
            }
        }
        (item.seq, computed)
    }

    /// Computes the batch's `rows` of item `index`, which are also given by their half and their place in it. Appends their
    /// results to `computed`.
    fn compute_rows(
        &mut self,
        iteration: &Iteration,
        index: usize,
        rows: Range<u32>,
        (half, in_half): (u8, &Range<u32>),
        computed: &mut Computed,
    ) {
        let batch = &iteration.batch;
        let item = &batch.items[index];
        let seq = &batch.seqs[index];
        let start = item.position + (rows.start - item.rows.start);
        let runs = &batch.runs[seq.run as usize..(seq.run + seq.runs) as usize];
        // Exclude the positions that this step has yet to write.
        let before = runs.iter().filter(|run| run.position < start).map(|run| {
            let tokens = run.tokens.min(start - run.position);
            KvRun { tokens, ..*run }
        });
        let mut merged = self.debtor.memory.attend(before, start, start + rows.len() as u32);
        self.debtor.partials(half, in_half).for_each(|partial| merged.merge(partial));
        let of_context = || runs.first().map_or(0, |run| self.debtor.memory.block(run.block).tenant);
        let tenant = self.clients.tenant(item.seq).unwrap_or_else(of_context);
        let mut total = merged.before.wrapping_add(tenant);
        let sequence = iteration.scheduler.get(item.seq);
        total ^= u64::from(sequence.is_some_and(|s| !self.may_compute(s, start as usize..start as usize + rows.len())));
        if let Some(sequence) = sequence.filter(|_| start == item.position && self.setup.local_groups.count() > 0) {
            let token = |at| *sequence.tokens.get(at).unwrap_or_else(|| &item.proposal[at - sequence.tokens.len()]);
            let rows = Rows { index, token: &token, before: total };
            total ^= u64::from(!rows.compute(&mut self.debtor.memory, &batch.local_groups, self.setup.local_groups));
        }
        let rows = rows.start as usize..rows.end as usize;
        let sampled = |&token: &u32| if token & CHOSEN == 0 { token } else { self.sampled[(token ^ CHOSEN) as usize] };
        let tokens = Vec::from_iter(batch.tokens[rows.clone()].iter().map(sampled));
        let mut tokens = tokens.into_iter().zip(rows.clone());
        let first_sampled = item.end() as u32 - 1;
        let logit_rows = &batch.logit_rows[item.logits.start as usize..item.logits.end as usize];
        let logit_rows = if self.setup.features.scores_prompts { logit_rows } else { &[] };
        let mut values = Vec::new();
        for slots in batch.slots[rows].chunk_by(|a, b| (a.block, a.offset + 1) == (b.block, b.offset)) {
            values.clear();
            for (slot, (token, row)) in slots.iter().zip(&mut tokens) {
                let value = toy::kv(token, slot.position, total);
                // If a creditor also holds KV for this token position, the position counts twice, as in real attention.
                let remote = merged.within.iter().filter(|(position, _)| *position == slot.position);
                total = remote.fold(total.wrapping_add(value), |total, (_, value)| total.wrapping_add(*value));
                let sampled = (slot.position >= first_sampled).then(|| toy::next(total));
                values.push(self.feed_head(batch, row, value, sampled.filter(|_| item.ends)));
                computed.tokens.extend(sampled);
                if logit_rows.get(computed.logits.len()) == Some(&(row as u32)) {
                    computed.logits.push(total);
                }
            }
            self.debtor.memory.write(slots[0].block, slots[0].offset, &values);
            self.debtor.memory.set_tenant(slots[0].block, tenant);
        }
    }

    /// False if `tokens` need embeddings that the instance lacks, or are only a part of a bidirectional image.
    fn may_compute(&self, s: &Sequence, tokens: Range<usize>) -> bool {
        let is_bidirectional = self.setup.features.images == Some(ImageAttention::Bidirectional);
        let is_cut = |image: usize| is_bidirectional && s.images.spans()[image].tokens.end > tokens.end;
        s.images.within(tokens.clone()).all(|image| s.images.ready() == Some(image) && !is_cut(image))
    }
}
