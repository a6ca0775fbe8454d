//! The toy model's forward pass over a step's local KV and the creditors' partials.

use std::ops::Range;

use distkv_cluster::lane::iteration::Iteration;
use distkv_kv::rblock::KvRun;
use distkv_schedule::halves::intersect;
use distkv_schedule::sequence::SeqId;

use super::worker::Worker;
use crate::local_groups::Rows;
use crate::toy;

impl Worker {
    /// Computes one sequence's rows of the batch. Returns the sequence id and its next token.
    pub(super) fn compute(&mut self, iteration: &Iteration, index: usize) -> (SeqId, u32) {
        let (item, mut total) = (iteration.batch.items[index].clone(), 0);
        for (half_rows, half) in iteration.batch.half_rows().zip(0..) {
            if let Some(rows) = intersect(&item.rows, &half_rows) {
                let in_half = rows.start - half_rows.start..rows.end - half_rows.start;
                total = self.compute_rows(iteration, index, rows, (half, &in_half));
            }
        }
        (item.seq, toy::next(total))
    }

    /// Computes the batch's `rows` of item `index`, which are also given by their half and their place in it. Returns the
    /// sum of the KV up to the last of them.
    fn compute_rows(
        &mut self,
        iteration: &Iteration,
        index: usize,
        rows: Range<u32>,
        (half, in_half): (u8, &Range<u32>),
    ) -> u64 {
        let batch = &iteration.batch;
        let (item, seq) = (&batch.items[index], &batch.seqs[index]);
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
        if let Some(sequence) = iteration.scheduler.get(item.seq).filter(|_| start == item.position) {
            let rows = Rows { index, tokens: &sequence.tokens, before: total };
            total ^= u64::from(!rows.compute(&mut self.debtor.memory, &batch.local_groups, self.setup.local_groups));
        }
        let rows = rows.start as usize..rows.end as usize;
        let mut tokens = batch.tokens[rows.clone()].iter();
        let mut values = Vec::new();
        for slots in batch.slots[rows].chunk_by(|a, b| (a.block, a.offset + 1) == (b.block, b.offset)) {
            values.clear();
            for (slot, token) in slots.iter().zip(&mut tokens) {
                let value = toy::kv(*token, slot.position, total);
                values.push(value);
                // If a creditor also holds KV for this token position, the position counts twice, as in real attention.
                let remote = merged.within.iter().filter(|(position, _)| *position == slot.position);
                total = remote.fold(total.wrapping_add(value), |total, (_, value)| total.wrapping_add(*value));
            }
            self.debtor.memory.write(slots[0].block, slots[0].offset, &values);
            self.debtor.memory.set_tenant(slots[0].block, tenant);
        }
        total
    }
}
