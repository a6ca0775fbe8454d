//! The two fused decode paths against the general ones: the GEMM chain, and attention over short contexts.

use std::sync::Arc;

use distkv_compute::device::prelude::*;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::device::{
    AttentionShape, AttnSeq, HeadNorms, HeadRows, KvLayer, Norm, RowSlot, StepImages, StepInput, Window,
};
use distkv_cuda::{CudaDevice, CudaOptions, Element, Feature, Features};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun, KvShape};
use half::bf16;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::Settings;
use crate::kernels::{ROPE, noise, ordinal, relative_error};

const MAX_ROWS: usize = 32;

fn gpu(settings: &Settings, fenced_below: u64) -> Result<CudaDevice, String> {
    let ordinal = ordinal(settings)?;
    let options = CudaOptions {
        features: Features::BASIC.without(Feature::Graphs),
        fenced_below,
        ..CudaOptions::new(ordinal, Element::Bf16, MAX_ROWS, MAX_ROWS)
    };
    checked(CudaDevice::new(options))
}

fn checked<T>(result: distkv_compute::device::Result<T>) -> Result<T, String> {
    result.map_err(|e| e.to_string())
}

/// Weights and inputs of the four GEMMs of one launch: output projection, gate and up, down, and the next QKV.
struct Layer {
    /// Hidden width, FFN width, width of attention's output and of QKV.
    widths: [usize; 4],
    rows: usize,
    /// Each [outs, ins].
    weights: [Vec<bf16>; 4],
    /// The attention output and the residual stream, per iteration.
    inputs: Vec<[Vec<f32>; 2]>,
}

impl Layer {
    fn new(widths: [usize; 4], rows: usize, iterations: usize, seed: u64) -> Self {
        let random = &mut ChaCha8Rng::seed_from_u64(seed);
        let [hidden, ffn, width, qkv] = widths;
        let weights = [(hidden, width), (2 * ffn, hidden), (hidden, ffn), (qkv, hidden)].map(|(outs, ins)| {
            let values = noise(random, outs * ins, 1.7 / (ins as f32).sqrt());
            values.into_iter().map(bf16::from_f32).collect()
        });
        let inputs = (0..iterations).map(|iteration| {
            let mut attended: Vec<f32> =
                noise(random, rows * width, 1.0).into_iter().map(|x| bf16::from_f32(x).to_f32()).collect();
            if iteration % 5 == 4 {
                attended[iteration] = f32::NAN; // must not be mistaken for the marker of unwritten data
            }
            [attended, noise(random, rows * hidden, 1.0)]
        });
        Self { widths, rows, weights, inputs: inputs.collect() }
    }

    /// The expected QKV and residual stream of an iteration, with bf16 rounding between the GEMMs.
    fn expected(&self, iteration: usize) -> [Vec<f32>; 2] {
        let [hidden, ffn, width, _] = self.widths;
        let [attended, residual] = &self.inputs[iteration];
        let matmul = |x: &[f32], ins: usize, weights: &[bf16]| -> Vec<f32> {
            x.chunks_exact(ins).flat_map(|x| weights.chunks_exact(ins).map(|w| dot(x, w))).collect()
        };
        let rounded = |x: &[f32]| -> Vec<f32> { x.iter().map(|&x| bf16::from_f32(x).to_f32()).collect() };
        let normed = |x: &[f32]| -> Vec<f32> {
            let rows = x.chunks_exact(hidden).flat_map(|row| {
                let scale = 1.0 / (row.iter().map(|x| x * x).sum::<f32>() / hidden as f32 + EPS).sqrt();
                rounded(row).into_iter().map(move |x| x * scale)
            });
            rows.collect()
        };
        let plus = |a: &[f32], b: Vec<f32>| -> Vec<f32> { a.iter().zip(b).map(|(a, b)| a + b).collect() };
        let residual = plus(residual, matmul(attended, width, &self.weights[0]));
        let gate_up = matmul(&normed(&residual), hidden, &self.weights[1]);
        let activated: Vec<f32> = gate_up
            .chunks_exact(2 * ffn)
            .flat_map(|row| (0..ffn).map(|i| row[i] / (1.0 + (-row[i]).exp()) * row[ffn + i]))
            .collect();
        let residual = plus(&residual, matmul(&rounded(&activated), ffn, &self.weights[2]));
        [matmul(&normed(&residual), hidden, &self.weights[3]), residual]
    }
}

const EPS: f32 = 1e-5;

fn dot(x: &[f32], w: &[bf16]) -> f32 {
    let mut sums = [0.0; 64]; // all widths are multiples of 64
    for (x, w) in x.as_chunks::<64>().0.iter().zip(w.as_chunks::<64>().0) {
        for i in 0..64 {
            sums[i] += x[i] * w[i].to_f32();
        }
    }
    sums.iter().sum()
}

/// The GPU's QKV and residual stream, per iteration.
fn run_chain(device: &mut CudaDevice, pool: &KvPool, layer: &Layer) -> Result<Vec<[Vec<f32>; 2]>, String> {
    let [hidden, ffn, width, qkv_width] = layer.widths;
    let rows = layer.rows;
    let mut matrix = |values: &[bf16], outs: usize, ins: usize| {
        let bytes: Vec<u8> = values.iter().flat_map(|x| x.to_le_bytes()).collect();
        let raw = RawTensor { dtype: DType::Bf16, rows: outs, cols: ins, bytes: &bytes, stored: None, scales: None };
        checked(device.load_matrix(&[raw]))
    };
    let [o, gate_up, down, qkv] = &layer.weights;
    let matrices = [
        matrix(o, hidden, width)?,
        matrix(gate_up, 2 * ffn, hidden)?,
        matrix(down, hidden, ffn)?,
        matrix(qkv, qkv_width, hidden)?,
    ];
    let ones: Vec<u8> = (0..hidden).flat_map(|_| bf16::ONE.to_le_bytes()).collect();
    let raw = RawTensor { dtype: DType::Bf16, rows: 1, cols: hidden, bytes: &ones, stored: None, scales: None };
    let weight = checked(device.load_vector(&[raw]))?;
    let norm = || Norm { weight: &weight, eps: EPS };
    let tokens = vec![0; rows];
    let slots: Vec<RowSlot> =
        (0..rows as u32).map(|r| RowSlot { position: r, block: r / 16, offset: r % 16 }).collect();
    let seqs = [AttnSeq { row: 0, rows: rows as u32, position: 0, run: 0, runs: 0 }];
    let step = StepInput {
        tokens: &tokens,
        slots: &slots,
        seqs: &seqs,
        runs: &[],
        decoding: 0,
        eager: false,
        logit_rows: &[],
        local_groups: &[],
        images: StepImages::NONE,
        adapters: &[],
        head: HeadRows::NONE,
    };
    checked(device.begin_step(&ROPE(8).into(), &step, pool, &[]))?;
    let mut residual = checked(device.buffer_f32(rows, hidden))?;
    let mut normed = checked(device.buffer(rows, hidden))?;
    let mut attended = checked(device.buffer(rows, width))?;
    let mut gate_up = checked(device.buffer(rows, 2 * ffn))?;
    let mut activated = checked(device.buffer(rows, ffn))?;
    let mut qkv = checked(device.buffer(rows, qkv_width))?;
    let mut outputs = Vec::new();
    for [input, stream] in &layer.inputs {
        checked(device.upload(&mut attended, input))?;
        checked(device.upload(&mut residual, stream))?;
        device.linear_add_norm(&attended, rows, &matrices[0], None, &mut residual, norm(), &mut normed);
        device.linear_swiglu(&normed, rows, &matrices[1], None, &mut gate_up, &mut activated);
        device.linear_add_norm(&activated, rows, &matrices[2], None, &mut residual, norm(), &mut normed);
        device.linear(&normed, rows, &matrices[3], None, &mut qkv);
        let mut results = [vec![0.0; rows * qkv_width], vec![0.0; rows * hidden]];
        checked(device.download(&qkv, rows, &mut results[0]))?;
        checked(device.download(&residual, rows, &mut results[1]))?;
        outputs.push(results);
    }
    checked(device.end_step())?;
    Ok(outputs)
}

/// The relative error of a row; 0 if it is all NaN as expected.
fn row_error(x: &[f32], expected: &[f32]) -> f64 {
    if expected.iter().chain(x).all(|x| x.is_nan()) { 0.0 } else { relative_error(x, expected) }
}

/// The GEMM chain matches the CPU, and gives the same bits with and without fences between its GEMMs.
pub fn chain(settings: &Settings) -> Result<String, String> {
    const ITERATIONS: usize = 40;
    let kv = KvShape { layers: 1, kv_heads: 1, head_dim: 16, block_tokens: 16, dtype: KvDtype::Bf16 };
    let mut unfenced = gpu(settings, 0)?;
    let mut fenced = gpu(settings, u64::MAX)?;
    let mut count = 0;
    let mut worst = 0f64;
    let shapes = [
        [64, 128, 64, 192],
        [896, 4864, 896, 1152],
        [1088, 320, 448, 640],
        [2048, 5632, 2048, 3072],
        [320, 8192, 64, 96],
        // Some thread blocks get one tile of the second GEMM and none of the third, while others get two.
        [1024, 16960, 1024, 1536],
    ];
    for (seed, shape) in shapes.into_iter().enumerate() {
        for (rows, iterations) in [(1, ITERATIONS), (2, ITERATIONS), (7, 6), (13, 6), (16, 6)] {
            let layer = Layer::new(shape, rows, iterations, seed as u64);
            let pools = (checked(unfenced.pool(kv, 2))?, checked(fenced.pool(kv, 2))?);
            let got = run_chain(&mut unfenced, &pools.0, &layer)?;
            let want = run_chain(&mut fenced, &pools.1, &layer)?;
            let mut wrong = Vec::new();
            for (iteration, (got, want)) in got.iter().zip(&want).enumerate() {
                let expected = layer.expected(iteration);
                for (i, name) in ["QKV", "the residual stream"].into_iter().enumerate() {
                    let cols = expected[i].len() / rows;
                    for (row, expected) in expected[i].chunks_exact(cols).enumerate() {
                        let [got, want] = [got, want].map(|all| &all[i][row * cols..][..cols]);
                        let differ = got.iter().zip(want).filter(|(a, b)| a.to_bits() != b.to_bits()).count();
                        let [error, fenced] = [got, want].map(|x| row_error(x, expected));
                        if differ > 0 || error > 1e-2 || fenced > 1e-2 {
                            wrong.push(format!(
                                "iteration {iteration}, row {row}: {name}: {differ} of {cols} values differ, \
                                 error {error:.1e} without fences, {fenced:.1e} with them"
                            ));
                        }
                        worst = worst.max(error);
                    }
                }
            }
            if !wrong.is_empty() {
                return Err(format!("{shape:?}, {rows} rows: {}", wrong.join("; ")));
            }
            count += iterations;
        }
    }
    Ok(format!(
        "{count} launches of four GEMMs are bit-identical with and without fences, within {worst:.1e} of the CPU"
    ))
}

/// Decoding sequences with short contexts, some with gaps.
struct Case {
    shape: AttentionShape,
    window: Option<Window>,
    kv: KvShape,
    slots: Vec<RowSlot>,
    seqs: Vec<AttnSeq>,
    runs: Vec<KvRun>,
}

impl Case {
    fn new(random: &mut ChaCha8Rng) -> Self {
        let head_dim = *[64, 128].choose(random).expect("not empty");
        let kv_heads = random.random_range(1..4);
        let group = random.random_range(1..9);
        let block_tokens = *[16u32, 32, 48, 64, 256].choose(random).expect("not empty");
        let shape = AttentionShape {
            heads: kv_heads * group,
            kv_heads,
            head_dim,
            scale: 1.0 / (head_dim as f32).sqrt(),
            latent: None,
        };
        let kv = KvShape {
            layers: 2,
            kv_heads: kv_heads as u32,
            head_dim: head_dim as u32,
            block_tokens,
            dtype: KvDtype::Bf16,
        };
        let window = random.random_bool(0.3).then(|| crate::kernels::window_of(random.random_range(1..200), head_dim));
        let mut case = Self { shape, window, kv, slots: Vec::new(), seqs: Vec::new(), runs: Vec::new() };
        let rows = *[1u32, 2, 3, 8, 20].choose(random).expect("not empty");
        let mut next = 0;
        // The longest context that the kernel takes: with more rows, fewer thread blocks share each.
        let max_context = match (rows, head_dim, group) {
            (1, 64, ..=4) => 2000,
            (1, 128, ..=4) => 1500,
            (1, ..) => 1100,
            (20, ..) if kv_heads > 2 => 180,
            (20, ..) => 350,
            _ => 750,
        };
        let max_context = if random.random_bool(0.3) { 60 } else { max_context };
        for row in 0..rows {
            let context = random.random_range(0..max_context);
            let context = if random.random_bool(0.1) { 0 } else { context };
            let run = case.runs.len() as u32;
            let mut position = 0;
            let sparse = random.random_bool(0.3);
            while position <= context {
                let last = position + block_tokens > context;
                let tokens = (context + 1 - position).min(block_tokens);
                let tokens = if sparse && !last { random.random_range(1..=tokens) } else { tokens };
                if last || !sparse || random.random_bool(0.7) {
                    case.runs.push(KvRun { block: next, position, tokens });
                }
                if last {
                    case.slots.push(RowSlot { position: context, block: next, offset: context - position });
                }
                next += 1;
                position += block_tokens;
            }
            case.seqs.push(AttnSeq { row, rows: 1, position: context, run, runs: case.runs.len() as u32 - run });
        }
        case
    }
}

/// RoPE, KV append and attention fused into one kernel, against the three separate kernels.
pub fn short_context(settings: &Settings) -> Result<String, String> {
    const LAYER: usize = 1;
    let mut random = ChaCha8Rng::seed_from_u64(5);
    let mut device = gpu(settings, 0)?;
    let mut worst = 0f64;
    let mut worst_lse = 0f32;
    let mut count = 0;
    // Each pool lives until the next is allocated, so that the device sees a new address.
    let mut last = None;
    for iteration in 0..80 {
        let case = Case::new(&mut random);
        let shape = case.shape;
        let rows = case.slots.len();
        let blocks = 1 + case.slots.iter().map(|s| s.block).max().expect("a row");
        let pool = Arc::new(checked(device.pool(case.kv, blocks as usize))?);
        last = Some(pool.clone()).or(last);
        // Slots without a token hold NaN.
        let elements = case.kv.block_bytes() * blocks as usize / 2;
        let mut before: Vec<u8> = vec![0xff; elements * 2];
        let heads = case.kv.kv_heads as usize;
        let tokens = case.kv.block_tokens as usize;
        for run in &case.runs {
            for (half, head) in (0..2).flat_map(|half| (0..heads).map(move |head| (half, head))) {
                let first = (run.block as usize * 2 + half) * heads + head;
                let at = pool.offset(LAYER, 0) + first * tokens * shape.head_dim * 2;
                let values = noise(&mut random, run.tokens as usize * shape.head_dim, 1.0);
                for (to, x) in before[at..].as_chunks_mut::<2>().0.iter_mut().zip(values) {
                    to.copy_from_slice(&bf16::from_f32(x).to_le_bytes());
                }
            }
        }
        let values = noise(&mut random, rows * shape.qkv_width(), 1.0);
        let weights: Vec<u8> =
            noise(&mut random, shape.head_dim, 1.0).into_iter().flat_map(|x| bf16::from_f32(x).to_le_bytes()).collect();
        let raw = RawTensor {
            dtype: DType::Bf16,
            rows: 1,
            cols: shape.head_dim,
            bytes: &weights,
            stored: None,
            scales: None,
        };
        let norm = checked(device.load_vector(&[raw]))?;
        let norms = (iteration % 3 == 0).then_some(HeadNorms { q: &norm, k: &norm, v: None, eps: 1e-6 });
        let mut rope = ROPE(if iteration % 4 < 2 { shape.head_dim / 4 } else { shape.head_dim / 2 });
        rope.interleaved = iteration % 2 == 0;
        let ids = vec![0; rows];
        let logit_rows: Vec<u32> = (0..rows as u32).collect();
        let step = StepInput {
            tokens: &ids,
            slots: &case.slots,
            seqs: &case.seqs,
            runs: &case.runs,
            decoding: 0,
            eager: false,
            logit_rows: &logit_rows,
            local_groups: &[],
            images: StepImages::NONE,
            adapters: &[],
            head: HeadRows::NONE,
        };
        let mut run = |fused: bool| -> Result<_, String> {
            pool.write(0, &before).map_err(|e| e.to_string())?;
            let mut qkv = checked(device.buffer(rows, shape.qkv_width()))?;
            let mut o = checked(device.buffer(rows, shape.q_width()))?;
            let mut lse = checked(device.buffer_f32(rows, shape.heads))?;
            checked(device.upload(&mut qkv, &values))?;
            checked(device.begin_step(&rope.clone().into(), &step, &pool, &[]))?;
            if device.is_short() != fused {
                return Err(format!("{:?}: is_short is {}", case.seqs, device.is_short()));
            }
            device.rope_append(&shape, 0, norms, KvLayer::full(LAYER), &pool, &mut qkv);
            device.attention(&shape, case.window, KvLayer::full(LAYER), &pool, &qkv, &mut o, &mut lse);
            checked(device.end_step())?;
            let mut got = vec![0.0; rows * shape.q_width()];
            let mut got_lse = vec![0.0; rows * shape.heads];
            checked(device.download(&o, rows, &mut got))?;
            checked(device.download(&lse, rows, &mut got_lse))?;
            let mut after = vec![0; before.len()];
            pool.on_accelerator().expect("a GPU's pool").read(0, &mut after).map_err(crate::text)?;
            let kv: Vec<f32> = after.as_chunks().0.iter().map(|b| bf16::from_le_bytes(*b).to_f32()).collect();
            Ok((got, got_lse, kv))
        };
        // The device takes the fused path only for a pool that it has seen before.
        let (want, want_lse, want_kv) = run(false)?;
        let (got, got_lse, got_kv) = run(true)?;
        let same = |(a, b): (&f32, &f32)| (a - b).abs() <= 0.01 * b.abs() + 1e-5 || (a.is_nan() && b.is_nan());
        if let Some(at) = got_kv.iter().zip(&want_kv).position(|pair| !same(pair)) {
            return Err(format!("{shape:?}: element {at} of the pool is {}, not {}", got_kv[at], want_kv[at]));
        }
        let error = relative_error(&got, &want);
        let lse_error = got_lse.iter().zip(&want_lse).map(|(a, b)| (a - b).abs() / (1.0 + b.abs())).fold(0.0, f32::max);
        if !(error < 1e-2 && lse_error < 2e-3) {
            let Case { window, kv, seqs, .. } = &case;
            return Err(format!(
                "{shape:?}, {kv:?}, window {window:?}, {seqs:?}: o differs by {error}, lse by {lse_error}"
            ));
        }
        worst = worst.max(error);
        worst_lse = worst_lse.max(lse_error);
        count += 1;
    }
    Ok(format!("{count} random layers, o within {worst:.1e} of the separate kernels, lse within {worst_lse:.1e}"))
}
