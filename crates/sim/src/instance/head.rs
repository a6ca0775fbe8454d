//! The toy model's prediction head.
//!
//! The toy has one value of KV for each token, so it spoils that value while a real head's KV would be missing or wrong:
//! where a row has had the wrong next token. The head's step puts the saved value back. A block that leaves or is shared
//! too early therefore changes the output. The drafts' exchanges with creditors are not simulated.
//!
//! A head that shares the model's KV stores nothing, so the toy only checks that its hidden state was saved.

use std::time::Duration;

use distkv_cluster::lane::iteration::Iteration;
use distkv_kv::step::{CHOSEN, HeadKind, NOT_SAVED};
use distkv_schedule::batch::Batch;

use super::worker::Worker;
use crate::features;

const SPOILED: u64 = 0xbad;

impl Worker {
    pub(super) fn run_head_steps(&mut self, Iteration { batch, scheduler, .. }: &mut Iteration) {
        for (index, step) in batch.head_steps.iter().enumerate() {
            for ((item, slot), saved) in step.items.iter().zip(&step.slots).zip(&step.head.saved) {
                if self.setup.features.head == Some(HeadKind::SharedKv) {
                    assert!(self.saved.contains_key(saved), "a draft starts from a saved hidden state");
                    continue;
                }
                let token = step.tokens[item.rows.start as usize];
                let next = scheduler.get(item.seq).and_then(|s| s.tokens.get(slot.position as usize + 1));
                let is_first = index <= batch.draft_steps().start;
                let is_right = is_first && next.is_none_or(|next| *next == token || token & CHOSEN != 0);
                let value = self.saved.remove(saved).filter(|_| is_right).unwrap_or(SPOILED);
                self.debtor.memory.write(slot.block, slot.offset, &[value]);
            }
        }
        for (index, depth) in batch.draft_steps().zip(1..) {
            let draft = |seq| {
                let (tenant, s) = self.clients.tenant(seq).zip(scheduler.get(seq))?;
                features::draft(tenant, &s.tokens.to_vec(), depth).pop()
            };
            let tokens = Vec::from_iter(batch.head_steps[index].items.iter().map(|item| draft(item.seq).unwrap_or(0)));
            batch.set_drafts(index, &tokens);
            let cost = &self.setup.cost;
            let ns = cost.rows_ns(tokens.len()) / f64::from(cost.layers) + cost.logits_ns(tokens.len());
            self.lent_time += Duration::from_nanos(ns as u64);
        }
    }

    /// Saves the `value` of the batch's `row` if the step says so, and returns what the row's slot holds after the step.
    /// The token after the row is `next`, if the row has sampled it.
    pub(super) fn feed_head(&mut self, batch: &Batch, row: usize, value: u64, next: Option<u32>) -> u64 {
        let Some(&saved) = batch.head.saved.get(row) else { return value };
        if saved != NOT_SAVED {
            self.saved.insert(saved, value);
        }
        if self.setup.features.head == Some(HeadKind::SharedKv) {
            return value;
        }
        let is_last = batch.items.iter().any(|item| item.ends && item.rows.end as usize == row + 1);
        let is_wrong = next.is_some_and(|next| is_last || batch.head.next_tokens[row] != next);
        if is_wrong { SPOILED } else { value }
    }
}
