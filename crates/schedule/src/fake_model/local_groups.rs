//! The fake model's sliding windows, recurrent states and index keys.

use distkv_kv::groups::Windows;
use distkv_kv::index::IndexGroup;
use distkv_kv::step::NOT_STORED;

use super::{Context, SIZE, World, name};
use crate::batch::Batch;

/// Tells index keys from the blocks of a state.
const INDEX_PLACE: u32 = 1 << 20;

impl World {
    /// Writes and checks the KV of the sliding-window groups.
    pub(super) fn attend_in_windows(&mut self, batch: &Batch, contexts: &[Context], windows: Windows) {
        for (group, input) in (1..).zip(&batch.local_groups) {
            let items = batch.items.iter().zip(&input.seqs).zip(contexts).filter(|(_, context)| !context.lost);
            for ((item, attn), Context { names, .. }) in items {
                for slot in &input.slots[attn.row as usize..][..attn.rows as usize] {
                    self.local[slot.block as usize][slot.offset as usize] = name(names[slot.position as usize], group);
                }
                let visible =
                    (attn.position as usize + 1).saturating_sub(windows.tokens)..(attn.position + attn.rows) as usize;
                let runs = &input.runs[attn.run as usize..][..attn.runs as usize];
                let found = runs.iter().flat_map(|run| {
                    (run.position as usize..).zip(self.local[run.block as usize]).take(run.tokens as usize)
                });
                let expected = visible.clone().map(|position| (position, name(names[position], group)));
                assert!(
                    found.filter(|(at, _)| *at >= visible.start).eq(expected),
                    "sequence {} has a wrong window",
                    item.seq
                );
            }
        }
    }

    /// Checks and advances the recurrent states. Each block holds a hash of the tokens so far and of its place.
    pub(super) fn advance_states(&mut self, batch: &Batch, contexts: &[Context], size: usize) {
        if let Some(input) = batch.local_groups.first() {
            let items = batch.items.iter().zip(&input.seqs).zip(contexts).filter(|(_, context)| !context.lost);
            for ((item, attn), Context { names, .. }) in items {
                let (blocks, checkpoint) = input.runs[attn.run as usize..][..attn.runs as usize].split_at(size);
                let before = if checkpoint.is_empty() { blocks } else { checkpoint };
                for ((from, to), place) in before.iter().zip(blocks).zip(1..) {
                    if let Some(last) = (attn.position as usize).checked_sub(1) {
                        let found = self.local[from.block as usize];
                        assert!(found == [name(names[last], place); SIZE], "sequence {} has a wrong state", item.seq);
                    }
                    self.local[to.block as usize] =
                        [name(names[(attn.position + attn.rows) as usize - 1], place); SIZE];
                }
            }
        }
    }

    /// Writes and checks the index keys. For each rBlock that it covers, an index block has one word: the key of the
    /// last token that was written there.
    pub(super) fn score_index_keys(
        &mut self,
        batch: &Batch,
        contexts: &[Context],
        IndexGroup { number, span }: IndexGroup,
    ) {
        if let Some(input) = batch.local_groups.get(number - 1) {
            let items = batch.items.iter().zip(&input.seqs).zip(contexts).filter(|(_, context)| !context.lost);
            for ((item, attn), Context { names, .. }) in items {
                // The first word is left for `spoil`.
                let word = |position: usize| 1 + position / SIZE % span;
                let runs = &input.runs[attn.run as usize..][..attn.runs as usize];
                let block = |position: usize| runs[position / SIZE / span].block;
                for slot in
                    input.slots[attn.row as usize..][..attn.rows as usize].iter().filter(|s| s.block != NOT_STORED)
                {
                    let position = slot.position as usize;
                    assert!(slot.block == block(position) && !item.fills_gap);
                    self.local[slot.block as usize][word(position)] = name(names[position], INDEX_PLACE);
                }
                for last in (SIZE - 1..(attn.position + attn.rows) as usize).step_by(SIZE) {
                    let found = self.local[block(last) as usize][word(last)];
                    assert!(found == name(names[last], INDEX_PLACE), "sequence {} has wrong index keys", item.seq);
                }
            }
        }
    }
}
