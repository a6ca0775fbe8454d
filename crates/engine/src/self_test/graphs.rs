//! Steps that replay CUDA graphs, compared with eager steps of one token per sequence.

use std::ops::Range;

use anyhow::{Result, ensure};
use distkv_cuda::driver::launch_log::{self, LaunchLog};
use distkv_cuda::{CudaOptions, Feature, Features};
use distkv_kv::plan::SplitRule;

use super::miniature::Size;
use super::run::Run;
use super::step::{BLOCK_TOKENS, Step, sequences};
use super::{Rig, compare};
use crate::qualify::{DECODE_TILE, Verdict};

const SEQUENCES: usize = 6;
/// The sequences begin with random KV of these lengths, and cross the ends of rBlocks. The last is long enough to be split.
const CONTEXTS: [usize; SEQUENCES] = [13, 30, 14, 1, 3, 270];
const MAX_LEN: usize = 19 * BLOCK_TOKENS;
const MAX_ROWS: usize = 16;
/// The most rows of one sequence.
const MAX_SEQ_ROWS: usize = 9;

/// The rows of each sequence in a step.
type Rows = [usize; SEQUENCES];

/// The check of [`Feature::Graphs`]. One graph serves steps with different sequences, and with padding or without.
pub fn decode(rig: &Rig) -> Result<Verdict> {
    let padded = [[1, 1, 1, 0, 0, 0], [1, 1, 1, 0, 0, 0], [1, 1, 1, 0, 0, 0], [0, 0, 1, 1, 1, 0], [1, 0, 1, 1, 1, 0]];
    let steps = [&[[1, 0, 0, 0, 0, 0]; 3][..], &padded].concat();
    check(rig, Features::NONE.with(Feature::Graphs), &[&steps], false, true)
}

/// The check of [`Feature::Speculation`]. One graph serves different numbers of sequences and of proposed tokens.
pub fn verification(rig: &Rig, features: Features) -> Result<Verdict> {
    let short = [
        [2, 2, 2, 0, 0, 0],
        [2, 2, 2, 0, 0, 0],
        [2, 2, 2, 0, 0, 0],
        [1, 2, 1, 1, 2, 0],
        [0, 2, 2, 2, 2, 0],
        [2, 1, 0, 2, 0, 0],
    ];
    // This many rows exceed the decode kernel's tile. The replay has another plan than the capture.
    let heads = rig.subject.rank_config.attention;
    let rows = (DECODE_TILE * heads.kv_heads / heads.heads + 1).clamp(3, MAX_SEQ_ROWS);
    let long = [[rows, 0, 0, 0, 0, 1], [0, 0, rows, 1, 0, 0], [1, 0, 0, 0, 0, rows]];
    check(rig, features, &[&short, &long], false, features.has(Feature::Graphs) && !rig.subject.batch_invariant)
}

/// One graph serves steps whose rows have different adapters. The first prepares the attention kernels.
pub(super) fn adapters(rig: &Rig, features: Features) -> Result<Verdict> {
    let steps = [[1, 1, 0, 0, 0, 0], [1, 0, 0, 0, 1, 0], [1, 0, 1, 0, 0, 0], [0, 0, 1, 1, 0, 0]];
    check(rig, features, &[&steps], true, true)
}

/// `has_graphs` says whether the last step of each of `series` must be a replay.
fn check(rig: &Rig, features: Features, series: &[&[Rows]], has_adapters: bool, has_graphs: bool) -> Result<Verdict> {
    let start = |features| {
        let blocks = SEQUENCES * MAX_LEN / BLOCK_TOKENS;
        let options = CudaOptions { split_rule: SplitRule::FINEST, ..rig.options(features, MAX_ROWS) };
        let run = Run::new(rig, Size::Small, options, blocks, SEQUENCES)?;
        if has_adapters { run.with_adapters(rig, Size::Small) } else { Ok(run) }
    };
    let mut plain = start(Features::NONE)?;
    let mut run = start(features)?;
    let _log = LaunchLog::start();
    let tokens = sequences(run.model.config(), SEQUENCES, MAX_LEN);
    let mut ends = CONTEXTS;
    let mut worst = 0f64;
    for steps in series {
        let mut is_replay = false;
        for rows in *steps {
            let chunk = |seq: usize| (seq, ends[seq]..ends[seq] + rows[seq]);
            let chunks: Vec<_> = (0..SEQUENCES).filter(|&seq| rows[seq] > 0).map(chunk).collect();
            let expected = token_by_token(&mut plain, &tokens, &chunks)?;
            launch_log::take();
            let found = run.logits(&Step::new(&tokens, &chunks, true))?;
            is_replay = launch_log::take().is_empty();
            let what = if is_replay { "the logits of a replayed step" } else { "the logits of a step" };
            worst = worst.max(compare(what, &found, &expected, rig.logits_limit())?);
            chunks.into_iter().for_each(|(seq, positions)| ends[seq] = positions.end);
        }
        ensure!(is_replay || !has_graphs, "a step did not replay its CUDA graph");
    }
    Ok(Verdict::Passed(format!("logits differ by {worst:.4} (limit {})", rig.logits_limit())))
}

/// The logits of `chunks` from steps with one row per sequence, in the order of a single step's rows.
fn token_by_token(run: &mut Run, tokens: &[Vec<u32>], chunks: &[(usize, Range<usize>)]) -> Result<Vec<Vec<f32>>> {
    let mut rows = Vec::new();
    for offset in 0..chunks.iter().map(|(_, positions)| positions.len()).max().unwrap_or(0) {
        let positions = chunks.iter().filter_map(|(seq, positions)| Some((*seq, positions.clone().nth(offset)?)));
        let singles: Vec<_> = positions.clone().map(|(seq, position)| (seq, position..position + 1)).collect();
        rows.extend(positions.zip(run.logits(&Step::new(tokens, &singles, true))?));
    }
    rows.sort_by_key(|(place, _)| *place);
    Ok(rows.into_iter().map(|(_, logits)| logits).collect())
}
