//! A step that is split in two, so that the device computes one half while the other half's queries are at creditors.
//!
//! The halves take turns layer by layer, and the first half goes first. A prefill chunk may therefore be cut anywhere: when
//! the second half attends in a layer, the first half's KV or recurrent state of that layer is in the pool.

use std::ops::Range;

use distkv_kv::rblock::KvRun;
use distkv_kv::step::{AttnSeq, GroupInput, StepInput};

use super::batch::{Batch, BatchItem, Half};
use super::interface::SplitSteps;
use super::locate::{HalfWork, Locator};
use super::sequence::Sequence;

/// GEMM kernels pad their rows to tiles of up to this many, so the first half of a large step is a multiple of it.
const TILE_ROWS: usize = 128;

/// The rows that are in both ranges, if any.
pub fn intersect(a: &Range<u32>, b: &Range<u32>) -> Option<Range<u32>> {
    Some(a.start.max(b.start)..a.end.min(b.end)).filter(|rows| !rows.is_empty())
}

/// Splits `batch` if `mode` asks for it. The second half is never the larger one.
pub(super) fn split(batch: &mut Batch, mode: SplitSteps, admitted: &[Sequence], locator: &dyn Locator) {
    let rows = batch.tokens.len();
    let is_remote = |s: &Sequence| s.progress.is_in_step() && s.blocks.full.loans().iter().any(|loan| loan.attends());
    let has_head = !batch.head.saved.is_empty();
    if mode == SplitSteps::Never || rows < 2 || batch.turn.is_some() || has_head || !admitted.iter().any(is_remote) {
        return;
    }
    let cut = rows.div_ceil(2).next_multiple_of(if rows >= 4 * TILE_ROWS { TILE_ROWS } else { 1 }) as u32;
    let cut = after_image(batch, cut, admitted);
    if cut == rows as u32 {
        return;
    }
    let halves = [0..cut, cut..rows as u32];
    if mode == SplitSteps::Always || locator.pays_to_split(&halves.clone().map(|rows| work(batch, &rows, admitted))) {
        batch.halves = Some(halves.map(|rows| half(&batch.input(), rows)));
    }
}

/// Moves a cut before the batch's row `cut` to the end of the bidirectional image that it would divide.
fn after_image(batch: &Batch, cut: u32, admitted: &[Sequence]) -> u32 {
    let image_end = |item: &BatchItem| {
        let s = admitted.iter().find(|s| s.id == item.seq)?;
        let image = s.images.cut_by((item.position + cut - item.rows.start) as usize)?;
        Some(item.rows.start + image.end as u32 - item.position)
    };
    batch.items.iter().find(|item| item.rows.contains(&cut)).and_then(image_end).unwrap_or(cut)
}

/// The part of `step` that `rows` cover.
fn half(step: &StepInput<'_>, rows: Range<u32>) -> Half {
    let cut = |whole: StepInput<'_>| {
        let slots = whole.slots[rows.start as usize..rows.end as usize].to_vec();
        let mut group = GroupInput { slots, ..GroupInput::default() };
        for seq in whole.seqs {
            let Some(part) = intersect(&(seq.row..seq.row + seq.rows), &rows) else { continue };
            let position = seq.position + (part.start - seq.row);
            let count = part.end - part.start;
            // Later positions are not written yet, and masking does not remove a NaN.
            let written = |run: &KvRun| {
                let tokens = run.tokens.min((position + count).saturating_sub(run.position));
                (tokens > 0).then_some(KvRun { tokens, ..*run })
            };
            let run = group.runs.len() as u32;
            group.runs.extend(whole.runs[seq.run as usize..][..seq.runs as usize].iter().filter_map(written));
            let runs = group.runs.len() as u32 - run;
            group.seqs.push(AttnSeq { row: part.start - rows.start, rows: count, position, run, runs });
        }
        group
    };
    Half { groups: step.groups().map(cut).collect(), rows, ..Half::default() }
}

/// What the given rows of `batch` attend to.
fn work(batch: &Batch, rows: &Range<u32>, admitted: &[Sequence]) -> HalfWork {
    let mut work = HalfWork { rows: rows.len(), ..HalfWork::default() };
    for s in admitted.iter().filter(|s| s.progress.is_in_step()) {
        let item = batch.items.iter().find(|item| item.seq == s.id);
        let Some(part) = item.and_then(|item| intersect(&item.rows, rows)) else { continue };
        let mut local_keys = s.progress.step().end;
        let mut creditors: Vec<_> = s.blocks.full.loans().iter().filter(|loan| loan.attends()).collect();
        creditors.sort_by_key(|loan| loan.creditor);
        for loans in creditors.chunk_by(|a, b| a.creditor == b.creditor) {
            let keys = s.tokens_of(loans.iter().map(|loan| loan.placed).sum()).start;
            work.remote.entry(loans[0].creditor).or_default().add(part.len(), keys);
            local_keys = local_keys.saturating_sub(keys);
        }
        work.local.add(part.len(), local_keys);
    }
    work
}

#[cfg(test)]
mod tests {
    use distkv_kv::step::RowSlot;

    use super::*;

    #[test]
    fn a_half_attends_only_to_positions_that_are_written() {
        // A decode row, then positions 6 to 13 of a prompt, in blocks of 4 tokens.
        let slot = |position: u32| RowSlot { position, block: 10 + position / 4, offset: position % 4 };
        let run = |block, position, tokens| KvRun { block, position, tokens };
        let batch = Batch {
            tokens: (0..9).collect(),
            slots: [2].into_iter().chain(6..14).map(slot).collect(),
            seqs: vec![
                AttnSeq { row: 0, rows: 1, position: 2, run: 0, runs: 1 },
                AttnSeq { row: 1, rows: 8, position: 6, run: 1, runs: 3 },
            ],
            runs: vec![run(1, 0, 3), run(11, 4, 4), run(12, 8, 4), run(13, 12, 2)],
            decoding: 1,
            logit_rows: vec![0, 8],
            ..Batch::default()
        };
        let halves = [0..5, 5..9].map(|rows| half(&batch.input(), rows));
        let [first, second] = halves.each_ref().map(|half| half.input(&batch));
        assert_eq!(
            (first.tokens, first.decoding, second.tokens, second.decoding),
            (&[0, 1, 2, 3, 4][..], 1, &[5, 6, 7, 8][..], 0)
        );
        assert_eq!(first.seqs[1], AttnSeq { row: 1, rows: 4, position: 6, run: 1, runs: 2 });
        assert_eq!(first.runs, [run(1, 0, 3), run(11, 4, 4), run(12, 8, 2)]);
        assert_eq!(second.seqs, [AttnSeq { row: 0, rows: 4, position: 10, run: 0, runs: 3 }]);
        assert_eq!((second.runs, second.slots), (&batch.runs[1..], &batch.slots[5..]));
    }
}
