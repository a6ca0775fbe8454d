//! The keys of sparse attention that a query attends to at one creditor.
//!
//! The debtor selects among all keys, and sends each creditor the positions that it holds, before the query. A selection
//! stays valid until the next one or the next plan, so layers that share a selection send it once.

use std::ops::Range;

use distkv_kv::rblock::KvRun;
use distkv_kv::step::{AttnSeq, TokenLists};

use super::error::Refusal;
use super::wire::{LaneMessage, MAX_SELECTED_ROWS, SelectedRows};

/// A message ends with the row that brings it to this many positions.
const MESSAGE_POSITIONS: usize = 1 << 14;

/// The debtor's side: the selected positions that one creditor holds, for each row of a query.
#[derive(Default)]
pub struct HeldSelection {
    positions: Vec<u32>,
    /// The end of each row in `positions`.
    ends: Vec<usize>,
}

impl HeldSelection {
    pub(super) fn clear(&mut self) {
        self.positions.clear();
        self.ends.clear();
    }

    /// Adds a row with the `selected` positions that are in `held`. Both are in ascending order.
    pub(super) fn add_row(&mut self, selected: impl Iterator<Item = u32>, mut held: &[Range<u32>]) {
        self.positions.extend(selected.filter(|position| {
            if held.first().is_some_and(|first| first.end <= *position) {
                held = &held[held.partition_point(|range| range.end <= *position)..];
            }
            held.first().is_some_and(|first| first.contains(position))
        }));
        self.ends.push(self.positions.len());
    }

    /// The number of keys in all rows.
    pub fn keys(&self) -> usize {
        self.positions.len()
    }

    /// Each row's range among all keys.
    pub fn rows(&self) -> impl Iterator<Item = Range<usize>> + '_ {
        self.ends.iter().scan(0, |start, &end| Some(std::mem::replace(start, end)..end))
    }

    /// The encoded messages, for the plan with the number `step`.
    pub(super) fn messages(&self, step: u64) -> Vec<Vec<u8>> {
        let mut messages = Vec::new();
        let mut rows = Vec::new();
        let mut first_key = 0;
        for (index, keys) in self.rows().enumerate() {
            let gap = |next: &mut u32, position: &u32| Some(position - std::mem::replace(next, position + 1));
            rows.push(self.positions[keys.clone()].iter().scan(0, gap).collect());
            if keys.end - first_key >= MESSAGE_POSITIONS
                || rows.len() == MAX_SELECTED_ROWS
                || index + 1 == self.ends.len()
            {
                let first_row = (index + 1 - rows.len()) as u32;
                let gaps = std::mem::take(&mut rows);
                messages.push(LaneMessage::Select(SelectedRows { step, first_row, gaps }).encode());
                first_key = keys.end;
            }
        }
        messages
    }
}

/// The creditor's side: validates `selected` against the plan's `seqs` and `runs`, which are sorted by position, and adds
/// its rows to `tokens`.
pub(super) fn resolve(
    selected: &SelectedRows,
    seqs: &[AttnSeq],
    runs: &[KvRun],
    top_k: u32,
    block_tokens: u32,
    tokens: &mut TokenLists,
) -> Result<(), Refusal> {
    if selected.first_row == 0 {
        tokens.clear();
    }
    let rows = seqs.last().map_or(0, |last| last.row + last.rows) as usize;
    if selected.first_row as usize != tokens.seqs.len() || tokens.seqs.len() + selected.gaps.len() > rows {
        return Err(Refusal::Violation("a selection does not match the rows of its plan"));
    }
    for (gaps, row) in selected.gaps.iter().zip(selected.first_row..) {
        let seq = &seqs[seqs.partition_point(|seq| seq.row <= row) - 1];
        let end: u64 = gaps.iter().map(|&gap| u64::from(gap) + 1).sum();
        if gaps.len() > top_k as usize || end > u64::from(seq.position + (row - seq.row)) + 1 {
            return Err(Refusal::Violation("a row selects too many keys, or a key that follows it"));
        }
        let positions = gaps.iter().scan(0, |next: &mut u32, gap| Some(std::mem::replace(next, *next + gap + 1) + gap));
        if tokens.add_row(row, &runs[seq.run as usize..][..seq.runs as usize], block_tokens, positions) < gaps.len() {
            return Err(Refusal::Violation("a row selects a key that is not in its loans"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Two rows at positions 60 and 61, whose creditor has positions 16 to 31 in block 5 and 48 to 63 in block 2.
    const SEQS: [AttnSeq; 1] = [AttnSeq { row: 0, rows: 2, position: 60, run: 0, runs: 2 }];
    const RUNS: [KvRun; 2] =
        [KvRun { block: 5, position: 16, tokens: 16 }, KvRun { block: 2, position: 48, tokens: 16 }];

    fn resolved(first_row: u32, gaps: Vec<Vec<u32>>) -> Result<TokenLists, Refusal> {
        let mut tokens = TokenLists::default();
        resolve(&SelectedRows { step: 1, first_row, gaps }, &SEQS, &RUNS, 3, 16, &mut tokens).map(|()| tokens)
    }

    #[test]
    fn a_creditor_gets_only_its_own_positions() {
        let mut selection = HeldSelection::default();
        selection.add_row([0, 16, 31, 32, 47, 60].into_iter(), &[16..32, 48..64]);
        selection.add_row([3, 40].into_iter(), &[16..32, 48..64]);
        let [message] = &selection.messages(1)[..] else { panic!("one message") };
        let Ok(LaneMessage::Select(rows)) = LaneMessage::decode(message) else { panic!("a selection") };
        let tokens = resolved(rows.first_row, rows.gaps).unwrap();
        assert_eq!(tokens.runs.iter().map(|run| run.block).collect::<Vec<_>>(), [80, 95, 44]);
        assert_eq!(tokens.seqs.iter().map(|seq| seq.runs).collect::<Vec<_>>(), [3, 0]);
    }

    #[test]
    fn a_large_selection_is_split_between_rows() {
        let mut selection = HeldSelection::default();
        let all = 0..4096;
        (0..20).for_each(|_| selection.add_row(0..2048, std::slice::from_ref(&all)));
        let rows = |bytes: &Vec<u8>| match LaneMessage::decode(bytes) {
            Ok(LaneMessage::Select(rows)) => (rows.first_row, rows.gaps.len()),
            other => panic!("{other:?}"),
        };
        assert_eq!(selection.messages(1).iter().map(rows).collect::<Vec<_>>(), [(0, 8), (8, 8), (16, 4)]);
    }

    #[test]
    fn invalid_selections_are_refused() {
        for (first_row, gaps, why) in [
            (1, vec![vec![16]], "rows of its plan"),
            (0, vec![vec![]; 3], "rows of its plan"),
            (0, vec![vec![16, 0, 0, 0]], "too many keys"),
            (0, vec![vec![61]], "follows it"),
            (0, vec![vec![16, u32::MAX]], "follows it"),
            (0, vec![vec![15]], "not in its loans"),
            (0, vec![vec![], vec![31, 0]], "not in its loans"),
        ] {
            let refusal = resolved(first_row, gaps).unwrap_err().to_string();
            assert!(refusal.contains(why), "{refusal}");
        }
    }

    proptest! {
        #[test]
        fn no_selection_reaches_a_token_outside_the_plan(
            gaps in prop::collection::vec(prop::collection::vec(prop_oneof![0u32..40, any::<u32>()], 0..4), 0..4),
        ) {
            let tokens = resolved(0, gaps).unwrap_or_default();
            prop_assert!(tokens.runs.iter().all(|run| [2, 5].contains(&(run.block / 16))));
        }
    }
}
