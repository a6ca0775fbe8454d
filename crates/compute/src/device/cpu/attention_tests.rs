//! Tests the attention kernels against the reference implementation.

use std::sync::Arc;

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun, KvShape};
use distkv_kv::step::AttnSeq;
use proptest::prelude::*;

use super::attention::{Attend, Attention};
use super::attention_plan::runs_of;
use super::matmul_tests::noise;
use super::simd::tests::isas;
use super::step::SMALL_BATCH;
use super::threads::ThreadPool;
use super::*;
use crate::device::AttentionShape;
use crate::device::Window;

/// Sequences with their KV in a pool that is otherwise filled with NaN.
struct Case {
    shape: AttentionShape,
    window: Option<Window>,
    pool: Arc<KvPool>,
    q: Vec<f32>,
    seqs: Vec<AttnSeq>,
    runs: Vec<KvRun>,
    rows: usize,
}

#[derive(Clone, Debug)]
struct Spec {
    kv_heads: usize,
    group: usize,
    head_dim: usize,
    block_tokens: usize,
    dtype: KvDtype,
    window: Option<Window>,
    /// Per sequence: rows, preceding context length, and whether every third KV run is on another instance.
    seqs: Vec<(u32, u32, bool)>,
    /// Approximate magnitude of the largest scores.
    extreme: f32,
    seed: u64,
}

const LAYERS: u32 = 2;
const LAYER: usize = 1;

fn specs() -> impl Strategy<Value = Spec> {
    let head = prop::sample::select(vec![2usize, 8, 10, 48, 64, 80, 96, 128, 512]);
    let dtype = prop::sample::select(vec![KvDtype::Bf16, KvDtype::F16, KvDtype::F32, KvDtype::Fp8]);
    let seqs = prop::collection::vec((1u32..41, 0u32..300, any::<bool>()), 1..4);
    let decode = prop::collection::vec((1u32..2, 0u32..900, any::<bool>()), 1..4);
    let seqs = prop_oneof![seqs, decode];
    let block = prop::sample::select(vec![16usize, 32, 256, 24]);
    let window =
        prop::option::of(prop_oneof![(1u32..200).prop_map(Window::Sliding), (1u32..200).prop_map(Window::Chunk)]);
    let extreme = prop::sample::select(vec![1.0f32, 80.0]);
    (1usize..4, 1usize..17, head, block, dtype, window, seqs, extreme, 0u64..1 << 40).prop_map(
        |(kv_heads, group, head_dim, block_tokens, dtype, window, seqs, extreme, seed)| Spec {
            kv_heads,
            group,
            head_dim,
            block_tokens,
            dtype,
            window,
            seqs,
            extreme,
            seed,
        },
    )
}

impl Spec {
    fn case(&self) -> Case {
        let heads = self.kv_heads * self.group;
        let shape = AttentionShape {
            heads,
            kv_heads: self.kv_heads,
            head_dim: self.head_dim,
            scale: self.extreme * 3.0 / (self.head_dim as f32).sqrt(),
            latent: None,
        };
        let kv = KvShape {
            layers: LAYERS,
            // The pool may be sized for other layers with more KV heads.
            kv_heads: (self.kv_heads as u64 * (1 + self.seed % 3)) as u32,
            head_dim: self.head_dim as u32,
            block_tokens: self.block_tokens as u32,
            dtype: self.dtype,
        };
        let needed: usize = self.seqs.iter().map(|s| kv.blocks_for((s.0 + s.1) as usize)).sum();
        let blocks = needed as u32 + 3;
        let pool = Arc::new(KvPool::new(kv, blocks).unwrap());
        pool.memory().write(0, &vec![0xff; pool.memory().len()]).unwrap();
        let mut seqs = Vec::new();
        let mut runs = Vec::new();
        let mut row = 0;
        // Physical blocks in a scattered order.
        let mut free: Vec<u32> = (0..blocks).collect();
        free.sort_by_key(|b| u64::from(*b).wrapping_mul(self.seed | 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20);
        let mut values = noise(self.seed, 1 << 16).into_iter().cycle();
        for &(rows, context, sparse) in &self.seqs {
            let first = runs.len();
            let mut left = rows + context;
            let mut position = 0;
            while left > 0 {
                let tokens = left.min(self.block_tokens as u32);
                let block = free.pop().unwrap();
                if !sparse || (position / self.block_tokens as u32) % 3 != 1 {
                    for v in [false, true] {
                        for head in 0..self.kv_heads {
                            for token in 0..tokens as usize {
                                let row: Vec<f32> = values.by_ref().take(self.head_dim).collect();
                                reference::write_kv(&pool, &shape, LAYER, block, v, head, token, &row);
                            }
                        }
                    }
                    runs.push(KvRun { block, position, tokens });
                }
                position += tokens;
                left -= tokens;
            }
            seqs.push(AttnSeq { row, rows, position: context, run: first as u32, runs: (runs.len() - first) as u32 });
            row += rows;
        }
        let rows = row as usize;
        let q = noise(self.seed + 1, rows * shape.q_width());
        Case { shape, window: self.window, pool, q, seqs, runs, rows }
    }
}

impl Case {
    fn run(&self, isa: Isa, threads: usize, seqs: &[AttnSeq], runs: &[KvRun]) -> (Vec<f32>, Vec<f32>) {
        self.run_with(isa, threads, seqs, runs, None)
    }

    fn run_with(
        &self,
        isa: Isa,
        threads: usize,
        seqs: &[AttnSeq],
        runs: &[KvRun],
        decoding: Option<usize>,
    ) -> (Vec<f32>, Vec<f32>) {
        let mut pool = ThreadPool::new(threads, false).unwrap();
        let mut attention = Attention::new(isa, threads);
        let mut o = vec![f32::NAN; self.rows * self.shape.q_width()];
        let mut lse = vec![f32::NAN; self.rows * self.shape.heads];
        let job = Attend {
            shape: &self.shape,
            window: self.window,
            layer: LAYER,
            pool: &self.pool,
            q: &self.q,
            q_stride: self.shape.q_width(),
            seqs,
            runs,
            decoding,
            o: &mut o,
            o_stride: self.shape.q_width(),
            lse: &mut lse,
            lse_stride: self.shape.heads,
        };
        attention.run(&mut pool, job);
        (o, lse)
    }

    fn reference(&self) -> (Vec<f32>, Vec<f32>) {
        let mut o = vec![f32::NAN; self.rows * self.shape.q_width()];
        let mut lse = vec![f32::NAN; self.rows * self.shape.heads];
        reference::attention(
            &self.shape,
            self.window,
            LAYER,
            &self.pool,
            &self.q,
            self.shape.q_width(),
            &self.seqs,
            &self.runs,
            &mut o,
            &mut lse,
        );
        (o, lse)
    }

    /// Asserts that two results agree within `tolerance`.
    fn assert_close(&self, got: &(Vec<f32>, Vec<f32>), want: &(Vec<f32>, Vec<f32>), tolerance: f32, what: &str) {
        for (i, (g, w)) in got.1.iter().zip(&want.1).enumerate() {
            if *w == f32::NEG_INFINITY {
                assert_eq!(*g, f32::NEG_INFINITY, "{what}: lse {i}");
            } else {
                assert!((g - w).abs() <= tolerance * (1.0 + w.abs()), "{what}: lse {i} is {g}, not {w}");
            }
        }
        for (i, (g, w)) in got.0.iter().zip(&want.0).enumerate() {
            assert!((g - w).abs() <= tolerance, "{what}: o {i} is {g}, not {w}");
        }
    }
}

fn cases() -> u32 {
    if std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "long") { 80 } else { 12 }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(cases()) })]

    #[test]
    fn attention_matches_reference(spec in specs(), threads in 1usize..4) {
        let case = spec.case();
        let want = case.reference();
        // A score of 80 has a rounding error of about 1e-5.
        let tolerance = 4e-6 * (1.0 + spec.extreme);
        for isa in isas() {
            let got = case.run(isa, threads, &case.seqs, &case.runs);
            case.assert_close(&got, &want, tolerance, &format!("{isa:?}"));
        }
    }

    #[test]
    fn merged_partials_match_full_attention(spec in specs(), cuts in prop::collection::vec(0usize..4, 64)) {
        let spec = Spec { dtype: KvDtype::F32, ..spec };
        let case = spec.case();
        for isa in isas() {
            let whole = case.run(isa, 2, &case.seqs, &case.runs);
            // Assign every KV run to one of four subsets, as if spread over four instances.
            let mut merged: Option<(Vec<f32>, Vec<f32>)> = None;
            for part in 0..4 {
                let mut seqs = Vec::new();
                let mut runs = Vec::new();
                for seq in &case.seqs {
                    let first = runs.len() as u32;
                    let all = &case.runs[seq.run as usize..][..seq.runs as usize];
                    let mine = all.iter().enumerate().filter(|(i, _)| cuts[i % cuts.len()] == part);
                    runs.extend(mine.map(|(_, run)| *run));
                    seqs.push(AttnSeq { run: first, runs: runs.len() as u32 - first, ..*seq });
                }
                let partial = case.run(isa, 2, &seqs, &runs);
                match &mut merged {
                    None => merged = Some(partial),
                    Some((o, lse)) => {
                        let d = case.shape.head_dim;
                        for (i, lse) in lse.iter_mut().enumerate() {
                            reference::merge(&mut o[i * d..][..d], lse, &partial.0[i * d..][..d], partial.1[i]);
                        }
                    }
                }
            }
            case.assert_close(&merged.unwrap(), &whole, 1e-5 * spec.extreme.max(1.0).sqrt(), &format!("{isa:?}"));
        }
    }
}

/// Bit patterns of a row's attention outputs and log-sum-exps.
fn bits(case: &Case, row: u32, (o, lse): &(Vec<f32>, Vec<f32>)) -> Vec<u32> {
    let width = case.shape.q_width();
    let heads = case.shape.heads;
    let row = row as usize;
    o[row * width..][..width].iter().chain(&lse[row * heads..][..heads]).map(|x| x.to_bits()).collect()
}

/// Checks that rows are bitwise equal in a batch and alone, with up to `cut` leading rows cached.
fn assert_batch_invariant(spec: &Spec, cut: u32, threads: usize) {
    let case = spec.case();
    for isa in isas() {
        let all = case.run_with(isa, 2, &case.seqs, &case.runs, Some(0));
        for seq in &case.seqs {
            // Run this sequence alone, with its first rows treated as cached.
            let cached = cut % seq.rows;
            let rest =
                AttnSeq { row: seq.row + cached, rows: seq.rows - cached, position: seq.position + cached, ..*seq };
            let alone = case.run_with(isa, threads, &[rest], &case.runs, Some(0));
            for row in rest.row..rest.row + rest.rows {
                assert_eq!(bits(&case, row, &all), bits(&case, row, &alone), "{isa:?} row {row}");
            }
        }
        // Each sequence decodes its last row.
        let last = |s: &AttnSeq| AttnSeq { row: s.row + s.rows - 1, rows: 1, position: s.position + s.rows - 1, ..*s };
        let decoding: Vec<AttnSeq> = case.seqs.iter().map(last).collect();
        let all = case.run(isa, threads, &decoding, &case.runs);
        for seq in &decoding {
            let alone = case.run(isa, threads, &[*seq], &case.runs);
            assert_eq!(bits(&case, seq.row, &all), bits(&case, seq.row, &alone), "{isa:?} row {}", seq.row);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(40) })]

    #[test]
    fn attention_is_invariant_to_batching_and_prefix_caching(
        spec in specs(),
        longer in 0u32..2600,
        cut in 0u32..40,
        threads in 1usize..6,
    ) {
        let mut spec = spec;
        // Make the first sequence long enough for several KV splits, in prefill and in decode.
        spec.seqs[0].1 += longer;
        assert_batch_invariant(&spec, cut, threads);
    }
}

/// Checks that each row of a step of decode rows has the bits of a step of its own, whose runs end at that row and may
/// begin at its window.
fn assert_rows_match_plain_steps(case: &Case, threads: usize) {
    for isa in isas() {
        let all = case.run_with(isa, threads, &case.seqs, &case.runs, Some(case.rows));
        for (seq, offset) in case.seqs.iter().flat_map(|seq| (0..seq.rows).map(move |offset| (seq, offset))) {
            let row = seq.row + offset;
            let position = seq.position + offset;
            let oldest = case.window.map_or(0, |window| position.saturating_sub(window.tokens()));
            let held = runs_of(seq, &case.runs).iter().filter(|run| run.position + run.tokens > oldest);
            let written = |run: &KvRun| KvRun { tokens: run.tokens.min(position + 1 - run.position), ..*run };
            let runs: Vec<_> = held.filter(|run| run.position <= position).map(written).collect();
            let plain = AttnSeq { row, rows: 1, position, run: 0, runs: runs.len() as u32 };
            let alone = case.run_with(isa, threads, &[plain], &runs, Some(case.rows));
            assert_eq!(bits(case, row, &all), bits(case, row, &alone), "{isa:?} position {position}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(40) })]

    #[test]
    fn verified_rows_have_the_bits_of_plain_steps(
        spec in specs(),
        (rows, splits, before) in (2u32..17, 1u32..5, 0u32..20),
        wider in prop::sample::select(vec![0u32, 500]),
        threads in 1usize..4,
    ) {
        // The rows are near a length at which the number of KV splits changes.
        let seqs = vec![(rows, 256 * splits - before, false), (2, 40, false)];
        let lengthen = |window| match window {
            Window::Sliding(tokens) => Window::Sliding(tokens + wider),
            Window::Chunk(tokens) => Window::Chunk(tokens + wider),
        };
        let (window, head_dim) = (spec.window.map(lengthen), spec.head_dim.min(128));
        assert_rows_match_plain_steps(&Spec { seqs, window, head_dim, ..spec }.case(), threads);
    }
}

/// Two threads take these spans in several rounds, and one thread takes them all in each work item.
#[test]
fn rounds_of_spans_do_not_change_the_bits() {
    let spec = Spec {
        kv_heads: 3,
        group: 8,
        head_dim: 10,
        block_tokens: 16,
        dtype: KvDtype::Bf16,
        window: None,
        seqs: vec![(20, 9000, true), (3, 2000, false)],
        extreme: 80.0,
        seed: 1,
    };
    assert_batch_invariant(&spec, 0, 1);
}

#[test]
fn only_a_large_batch_shares_a_prefix() {
    let same_prefix = |sequences: usize| {
        let dtype = KvDtype::Bf16;
        let seqs = vec![(3, 300, false); sequences];
        let spec = Spec {
            kv_heads: 1,
            group: 8,
            head_dim: 8,
            block_tokens: 16,
            dtype,
            window: None,
            seqs,
            extreme: 1.0,
            seed: 3,
        };
        let mut case = spec.case();
        case.seqs.iter().for_each(|seq| case.runs.copy_within(..17, seq.run as usize));
        case
    };
    assert_rows_match_plain_steps(&same_prefix(SMALL_BATCH), 2);
    let case = same_prefix(SMALL_BATCH + 1);
    for isa in isas() {
        let [all, alone] =
            [&case.seqs[..], &case.seqs[..1]].map(|seqs| case.run_with(isa, 2, seqs, &case.runs, Some(case.rows)));
        case.assert_close(&all, &case.reference(), 8e-6, &format!("{isa:?}"));
        assert_ne!(bits(&case, 0, &all), bits(&case, 0, &alone), "{isa:?}: the prefix was not shared");
    }
}

/// Keys 24 to 47 are on another instance, and only the first rows' windows reach the keys before them.
#[test]
fn batch_invariant_with_remote_keys_inside_a_sliding_window() {
    let spec = Spec {
        kv_heads: 1,
        group: 2,
        head_dim: 2,
        block_tokens: 24,
        dtype: KvDtype::Bf16,
        window: Some(Window::Sliding(60)),
        seqs: vec![(1, 0, false), (6, 86, true)],
        extreme: 1.0,
        seed: 2_350_693_193,
    };
    assert_batch_invariant(&spec, 5, 1);
}

#[test]
fn a_row_without_keys_is_empty() {
    let spec = Spec {
        kv_heads: 2,
        group: 3,
        head_dim: 64,
        block_tokens: 16,
        dtype: KvDtype::Bf16,
        window: None,
        seqs: vec![(1, 5, false), (20, 3, false)],
        extreme: 1.0,
        seed: 5,
    };
    let case = spec.case();
    for isa in isas() {
        let none: Vec<AttnSeq> = case.seqs.iter().map(|s| AttnSeq { runs: 0, ..*s }).collect();
        let (o, lse) = case.run(isa, 2, &none, &[]);
        assert!(o.iter().all(|o| *o == 0.0) && lse.iter().all(|l| *l == f32::NEG_INFINITY));
        // All keys are at later positions than the queries, so they are masked.
        let later: Vec<KvRun> = case.runs.iter().map(|r| KvRun { position: r.position + 1000, ..*r }).collect();
        let (o, lse) = case.run(isa, 2, &case.seqs, &later);
        assert!(o.iter().all(|o| *o == 0.0) && lse.iter().all(|l| *l == f32::NEG_INFINITY));
    }
}
