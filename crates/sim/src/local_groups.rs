//! The toy model's sliding-window and recurrent layers, and its index keys.
//!
//! Each slot of a window holds the sum of all KV up to its token, masked by the group. A window is right if each slot
//! follows from the one before, and the last agrees with full attention. Each block of a recurrent state holds the same
//! sum for the last token, masked by the block's place. An index block holds a hash of the last token of its span, and
//! that sum.

use distkv_kv::groups::LocalGroups;
use distkv_kv::rblock::KvRun;
use distkv_kv::step::{GroupInput, NOT_STORED};

use super::toy::{self, Memory};

fn mask(group: usize) -> u64 {
    distkv_workload::mix(group as u64, 3)
}

/// One sequence's part of a step.
pub struct Rows<'a> {
    /// Index of the sequence in the step.
    pub index: usize,
    /// The sequence's token at a position.
    pub token: &'a dyn Fn(usize) -> u32,
    /// The sum of the KV before the first row, according to full attention.
    pub before: u64,
}

impl Rows<'_> {
    /// Computes the rows in all local groups. Returns false if they started from a wrong window or state.
    pub fn compute(&self, memory: &mut Memory, inputs: &[GroupInput], groups: LocalGroups) -> bool {
        match groups {
            LocalGroups::Windows(windows) => self.slide(memory, inputs, windows.tokens),
            LocalGroups::State(size) => self.recur(memory, &inputs[0], size),
            LocalGroups::Index { span } => self.index(memory, &inputs[0], span),
            LocalGroups::StateAndIndex { blocks, span } => {
                self.recur(memory, &inputs[0], blocks) & self.index(memory, &inputs[1], span)
            }
        }
    }

    fn recur(&self, memory: &mut Memory, input: &GroupInput, size: usize) -> bool {
        let seq = input.seqs[self.index];
        let (blocks, checkpoint) = input.runs[seq.run as usize..][..seq.runs as usize].split_at(size);
        let after = (seq.position..seq.position + seq.rows).fold(self.before, |total, at| self.advance(total, at));
        let mut is_right = true;
        for (place, (from, to)) in
            (if checkpoint.is_empty() { blocks } else { checkpoint }).iter().zip(blocks).enumerate()
        {
            let state = memory.attend([KvRun { block: from.block, position: 0, tokens: 1 }], 1, 1).before;
            is_right &= seq.position == 0 || state ^ mask(place) == self.before;
            memory.write(to.block, 0, &[after ^ mask(place)]);
        }
        is_right
    }

    /// Checks the token of each full index block, and its sum where the rows continue from there.
    fn index(&self, memory: &mut Memory, input: &GroupInput, span: usize) -> bool {
        let seq = input.seqs[self.index];
        let tokens = (span * memory.block_tokens()) as u32;
        let key = |position: u32| distkv_workload::mix((self.token)(position as usize).into(), position.into());
        let mut total = self.before;
        for slot in &input.slots[seq.row as usize..][..seq.rows as usize] {
            total = self.advance(total, slot.position);
            if slot.block != NOT_STORED && (slot.position + 1) % tokens == 0 {
                memory.write(slot.block, 0, &[key(slot.position), total]);
            }
        }
        let full = input.runs[seq.run as usize..].iter().take((seq.position / tokens) as usize);
        full.zip((1..).map(|count| count * tokens)).all(|(run, end)| {
            let stored = memory.values(run.block);
            stored[0] == key(end - 1) && (end < seq.position || stored[1] == self.before)
        })
    }

    fn slide(&self, memory: &mut Memory, groups: &[GroupInput], window: usize) -> bool {
        let mut is_right = true;
        for (group, input) in groups.iter().enumerate() {
            is_right &= self.has_window(memory, group, input, window);
            let seq = input.seqs[self.index];
            let mut total = self.before;
            for slot in &input.slots[seq.row as usize..][..seq.rows as usize] {
                total = self.advance(total, slot.position);
                memory.write(slot.block, slot.offset, &[total ^ mask(group)]);
            }
        }
        is_right
    }

    fn has_window(&self, memory: &Memory, group: usize, input: &GroupInput, window: usize) -> bool {
        let seq = input.seqs[self.index];
        let first = (seq.position + 1).saturating_sub(window as u32);
        let runs = input.runs[seq.run as usize..][..seq.runs as usize].iter().copied();
        let found = memory.attend(runs, first, seq.position).within;
        let follows = |pair: &[(u32, u64)]| self.advance(pair[0].1 ^ mask(group), pair[1].0) == pair[1].1 ^ mask(group);
        found.len() == (seq.position - first) as usize
            && found.windows(2).all(follows)
            && found.last().is_none_or(|(_, last)| last ^ mask(group) == self.before)
    }

    fn advance(&self, total: u64, position: u32) -> u64 {
        toy::advance(total, position, &[(self.token)(position as usize)])
    }
}
