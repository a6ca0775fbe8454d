//! Mixture-of-experts (MoE) feed-forward layers. Rows are permuted so that each expert's rows are contiguous. The
//! expert matmuls then run as grouped GEMV/GEMM in one parallel loop that reads only the selected experts' weights.
#![allow(unsafe_code)]

use super::adapters::Adapters;
use super::buffer::{Buffer, Shared, Vector};
use super::matmul::{Group, Grouped, Matmul};
use super::matrix::Matrix;
use super::rows;
use super::simd::Isa;
use super::threads::ThreadPool;
use crate::device::experts::{Expert, ExpertGroups, Experts, Routing, Scoring};
use crate::device::{DeviceError, Result};

/// An expert selected for a row, with its routing weight.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Pick {
    expert: u32,
    weight: f32,
}

/// The slot of a pick whose expert another rank holds.
const NOT_HELD: u32 = u32::MAX;

/// The decode rows or the prefill rows of one expert, which are contiguous in the permuted buffers.
#[derive(Clone, Copy)]
struct Run {
    /// The index among the held experts for decode rows; the index plus their number for prefill rows.
    kind: usize,
    first: usize,
    rows: usize,
    /// Number of GEMM row tiles in all preceding `Run`s.
    tiles: usize,
}

/// Scratch buffers for MoE layers.
pub(super) struct Mixture {
    /// Selected experts, `[rows, top_k]`, sorted by expert within each row.
    picks: Vec<Pick>,
    /// For each entry of `picks`, its row in the permuted buffers, which are sorted by expert; or [`NOT_HELD`].
    slots: Vec<u32>,
    /// For each permuted row, the input row that it holds.
    sources: Vec<u32>,
    /// Row count per [`Run::kind`]; later reused as the next free permuted row of each kind.
    counts: Vec<u32>,
    /// Row ranges per expert: first the ranges that use GEMV, then the ranges that use GEMM.
    runs: Vec<Run>,
    scores: Buffer,
    x: Buffer,
    gate_up: Buffer,
    activated: Buffer,
    out: Buffer,
}

impl Mixture {
    pub fn new() -> Result<Self> {
        let none = || Buffer::new(0, 0);
        let [scores, x, gate_up, activated, out] = [none()?, none()?, none()?, none()?, none()?];
        Ok(Self {
            picks: Default::default(),
            slots: Default::default(),
            sources: Default::default(),
            counts: Default::default(),
            runs: Default::default(),
            scores,
            x,
            gate_up,
            activated,
            out,
        })
    }

    /// Preallocates scratch for `rows` rows through `layer`, so that steps do not allocate.
    pub fn reserve(&mut self, matmul: &mut Matmul, rows: usize, layer: &Experts<Matrix, Vector>) -> Result<()> {
        let Some(Expert { gate_up, down, .. }) = layer.experts.first() else {
            return Err(DeviceError::Unsupported("MoE layer has no experts".into()));
        };
        let same_layout =
            |other: &Expert<Matrix, Vector>| gate_up.same_layout(&other.gate_up) && down.same_layout(&other.down);
        if !layer.experts.iter().all(same_layout) {
            return Err(DeviceError::Unsupported("experts of one layer must have the same dtype and shape".into()));
        }
        let experts = layer.experts.len();
        let picks = rows * layer.routing.chosen;
        for (buffer, rows, cols) in [
            (&mut self.scores, rows, layer.total),
            (&mut self.x, picks, gate_up.cols()),
            (&mut self.gate_up, picks, gate_up.outs()),
            (&mut self.activated, picks, down.cols()),
            (&mut self.out, picks, down.outs()),
        ] {
            if buffer.rows() < rows || buffer.cols() != cols {
                *buffer = Buffer::new(rows, cols)?;
            }
        }
        for weight in [gate_up, down] {
            matmul.reserve(picks, 2 * experts, weight)?;
        }
        self.picks.reserve(picks);
        self.slots.reserve(picks);
        self.sources.reserve(picks);
        self.counts.reserve(2 * experts);
        self.runs.reserve(2 * experts);
        Ok(())
    }

    /// Adds the MoE output for the first `rows` rows of `x` to `out`. The router reads `routed`, and hash routing the
    /// rows' `tokens`.
    pub fn run(
        &mut self,
        threads: &mut ThreadPool,
        (isa, matmul, adapters): (Isa, &mut Matmul, &mut Adapters),
        (x, routed, tokens): (&Buffer, &Buffer, &[u32]),
        rows: usize,
        layer: &Experts<Matrix, Vector>,
        out: &mut Buffer,
    ) {
        let top_k = layer.routing.chosen;
        let scored = (&layer.router, layer.router_bias.as_ref());
        matmul.run(threads, routed, rows, scored, false, &mut self.scores);
        self.route(threads, rows, layer, tokens);
        let gemv_runs = self.permute(matmul, rows, layer);

        let width = x.cols();
        let total = self.sources.len();
        let target = Shared::new(self.x.as_mut_slice());
        let sources = &self.sources;
        threads.run(total, (1 << 14) / width + 1, &|_, range| {
            for slot in range {
                // SAFETY: only one chunk of the parallel loop writes each permuted row.
                let to = unsafe { target.range(slot * width..(slot + 1) * width) };
                to.copy_from_slice(x.row(sources[slot] as usize));
            }
        });
        let Self { x: gathered, gate_up, activated, out: results, runs, sources, .. } = self;
        let experts = layer.experts.len();
        let mut add_adapters = |threads: &mut ThreadPool, projection: usize, x: &Buffer, out: &mut Buffer| {
            let site = |run: &Run| layer.first_site + 2 * (run.kind % experts) + projection;
            let sites = runs.iter().flat_map(|run| std::iter::repeat_n(site(run), run.rows));
            if adapters.is_in_step() {
                adapters.add((threads, isa), x, sources.iter().map(|row| *row as usize).zip(sites), out);
            }
        };
        each_kind(runs, gemv_runs, |runs, uses_gemv| {
            let group = |i: usize| {
                let Run { kind, first, rows, tiles } = runs[i];
                let Expert { gate_up, gate_up_bias, .. } = &layer.experts[kind % experts];
                Group { first, rows, tiles, weight: gate_up, bias: gate_up_bias.as_ref() }
            };
            let job = Grouped { x: gathered, groups: runs.len(), group: &group, add: false, out: gate_up };
            matmul.grouped(threads, job, uses_gemv);
        });
        add_adapters(threads, 0, gathered, gate_up);
        rows::glu(threads, isa, gate_up, total, layer.gating, activated);
        each_kind(runs, gemv_runs, |runs, uses_gemv| {
            let group = |i: usize| {
                let Run { kind, first, rows, tiles } = runs[i];
                let Expert { down, down_bias, .. } = &layer.experts[kind % experts];
                Group { first, rows, tiles, weight: down, bias: down_bias.as_ref() }
            };
            let job = Grouped { x: activated, groups: runs.len(), group: &group, add: false, out: results };
            matmul.grouped(threads, job, uses_gemv);
        });
        add_adapters(threads, 1, activated, results);
        self.combine(threads, rows, top_k, out);
    }

    /// The selected experts of the last [`run`](Self::run), `[rows, top_k]`.
    pub fn picks(&self) -> impl Iterator<Item = u32> {
        self.picks.iter().map(|pick| pick.expert)
    }

    fn route(&mut self, threads: &mut ThreadPool, rows: usize, layer: &Experts<Matrix, Vector>, tokens: &[u32]) {
        let top_k = layer.routing.chosen;
        let experts = layer.total;
        self.picks.resize(rows * top_k, Pick::default());
        let picks = Shared::new(&mut self.picks);
        let scores = &self.scores;
        let correction = layer.correction.as_ref().map(Vector::as_slice);
        let scales = layer.scales.as_ref().map(Vector::as_slice);
        threads.run(rows, (1 << 12) / experts + 1, &|_, range| {
            for row in range {
                // SAFETY: only this chunk of the parallel loop accesses row `row`.
                let picks = unsafe { picks.range(row * top_k..(row + 1) * top_k) };
                match &layer.table {
                    Some(table) => {
                        let listed = &table.as_slice()[tokens[row] as usize * top_k..];
                        picks.iter_mut().zip(listed).for_each(|(pick, expert)| pick.expert = *expert as u32);
                    }
                    None => select(scores.row(row), correction, &layer.routing, picks),
                }
                weigh(scores.row(row), &layer.routing, picks);
                if let Some(scales) = scales {
                    picks.iter_mut().for_each(|pick| pick.weight *= scales[pick.expert as usize]);
                }
            }
        });
    }

    /// Orders the (row, expert) pairs so that each expert's rows are contiguous. Returns how many `runs` use GEMV.
    fn permute(&mut self, matmul: &Matmul, rows: usize, layer: &Experts<Matrix, Vector>) -> usize {
        let experts = layer.experts.len();
        let Expert { gate_up, down, .. } = &layer.experts[0];
        let decoding = matmul.decoding.min(rows) * layer.routing.chosen;
        let kind = |index: usize, pick: &Pick| {
            let held = (pick.expert as usize).checked_sub(layer.first).filter(|held| *held < experts)?;
            Some(held + if index < decoding { 0 } else { experts })
        };
        self.counts.clear();
        self.counts.resize(2 * experts, 0);
        for kind in self.picks.iter().enumerate().filter_map(|(i, pick)| kind(i, pick)) {
            self.counts[kind] += 1;
        }
        self.runs.clear();
        let mut first = 0;
        let mut gemv_runs = 0;
        for wanted in [true, false] {
            let mut tiles = 0;
            for (kind, &rows) in self.counts.iter().enumerate().filter(|(_, rows)| **rows > 0) {
                let rows = rows as usize;
                let uses_gemv = [gate_up, down].iter().all(|weight| matmul.uses_gemv(rows, kind < experts, weight));
                if uses_gemv == wanted {
                    self.runs.push(Run { kind, first, rows, tiles });
                    first += rows;
                    tiles += matmul.tiles(rows);
                }
            }
            gemv_runs = if wanted { self.runs.len() } else { gemv_runs };
        }
        for run in &self.runs {
            self.counts[run.kind] = run.first as u32;
        }
        self.slots.clear();
        self.sources.clear();
        self.sources.resize(first, 0);
        for (i, pick) in self.picks.iter().enumerate() {
            let Some(kind) = kind(i, pick) else {
                self.slots.push(NOT_HELD);
                continue;
            };
            let next = &mut self.counts[kind];
            self.slots.push(*next);
            self.sources[*next as usize] = (i / layer.routing.chosen) as u32;
            *next += 1;
        }
        gemv_runs
    }

    /// Adds the weighted sum of each row's expert outputs to `out`.
    fn combine(&self, threads: &mut ThreadPool, rows: usize, top_k: usize, out: &mut Buffer) {
        let Self { picks, slots, out: results, .. } = self;
        let width = results.cols();
        let stride = out.cols();
        let target = Shared::new(out.as_mut_slice());
        threads.run(rows, (1 << 13) / (width * top_k) + 1, &|_, range| {
            for row in range {
                // SAFETY: only this chunk of the parallel loop accesses row `row`.
                let out = unsafe { target.range(row * stride..row * stride + width) };
                for i in (row * top_k..(row + 1) * top_k).filter(|&i| slots[i] != NOT_HELD) {
                    let weight = picks[i].weight;
                    out.iter_mut().zip(results.row(slots[i] as usize)).for_each(|(out, x)| *out += weight * x);
                }
            }
        });
    }
}

/// Visits the experts' row ranges that use GEMV, then the ranges that use GEMM, skipping an empty set.
fn each_kind(runs: &[Run], gemv_runs: usize, mut visit: impl FnMut(&[Run], bool)) {
    let (gemv_runs, gemm_runs) = runs.split_at(gemv_runs);
    for (runs, uses_gemv) in [(gemv_runs, true), (gemm_runs, false)] {
        if !runs.is_empty() {
            visit(runs, uses_gemv);
        }
    }
}

/// Returns the function that turns one of `scores` into a weight, which is not yet normalized.
fn weight_of(scores: &[f32], scoring: Scoring) -> impl Fn(f32) -> f32 {
    let largest = scores.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    move |score| match scoring {
        Scoring::Softmax => (score - largest).exp(),
        Scoring::Sigmoid => rows::sigmoid(score),
        Scoring::SqrtSoftplus => (score.max(0.0) + (-score.abs()).exp().ln_1p() + f32::MIN_POSITIVE).sqrt(),
    }
}

/// Top-k routing: selects the highest-scoring experts. Ties go to the lower index.
fn select(scores: &[f32], correction: Option<&[f32]>, routing: &Routing, picks: &mut [Pick]) {
    let weight = weight_of(scores, routing.scoring);
    let corrected = |expert: usize, score: f32| score + correction.map_or(0.0, |correction| correction[expert]);
    let group_size = scores.len() / routing.groups.map_or(1, |groups| groups.count);
    let allowed =
        routing.groups.map_or(1, |groups| best_groups(groups, group_size, |e| corrected(e, weight(scores[e]))));
    let mut filled = 0;
    for (expert, &score) in scores.iter().enumerate().filter(|(expert, _)| allowed >> (expert / group_size) & 1 == 1) {
        let score = corrected(expert, if routing.scoring == Scoring::Softmax { score } else { weight(score) });
        let at = picks[..filled].iter().rposition(|pick| pick.weight >= score).map_or(0, |i| i + 1);
        if at < picks.len() {
            filled = (filled + 1).min(picks.len());
            picks[at..filled].rotate_right(1);
            picks[at] = Pick { expert: expert as u32, weight: score };
        }
    }
}

/// Computes the weights of the selected experts, and sorts them by index.
fn weigh(scores: &[f32], routing: &Routing, picks: &mut [Pick]) {
    let weight = weight_of(scores, routing.scoring);
    picks.iter_mut().for_each(|pick| pick.weight = weight(scores[pick.expert as usize]));
    let sum: f32 = if routing.normalised {
        picks.iter().map(|pick| pick.weight).sum()
    } else if routing.scoring != Scoring::Softmax {
        1.0
    } else {
        scores.iter().map(|score| weight(*score)).sum()
    };
    picks.iter_mut().for_each(|pick| pick.weight *= routing.scale / sum);
    picks.sort_unstable_by_key(|pick| pick.expert);
}

/// The bit mask of the selected groups of `size` experts each. Ties go to the lower index.
fn best_groups(groups: ExpertGroups, size: usize, score: impl Fn(usize) -> f32) -> u64 {
    let mut ranked = [(0.0, 0); ExpertGroups::MAX];
    for (group, entry) in ranked[..groups.count].iter_mut().enumerate() {
        let top_two = |(first, second): (f32, f32), score: f32| (first.max(score), second.max(first.min(score)));
        let (first, second) = (group * size..(group + 1) * size).map(&score).fold((f32::MIN, f32::MIN), top_two);
        *entry = (if groups.by_top_two { first + second } else { first }, group);
    }
    ranked[..groups.count].sort_unstable_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
    ranked[..groups.chosen].iter().fold(0, |mask, (_, group)| mask | 1 << group)
}
