//! GPU kernels against the CPU's reference kernels, over random shapes.

use std::sync::Arc;

use distkv_compute::device::cpu::reference;
use distkv_compute::device::cpu::{CpuDevice, CpuOptions, Math};
use distkv_compute::device::prelude::*;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::device::{
    AttentionShape, AttnSeq, HeadNorms, HeadRows, KvLayer, Norm, Pass, Rope, RowSlot, StepImages, StepInput, Window,
};
use distkv_cuda::{CudaDevice, CudaOptions, Element, Features};
use distkv_engine::node::device::DeviceName;
use distkv_engine::self_test::probe::Probed;
use distkv_engine::self_test::sampling;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun, KvShape};
use distkv_model::sampler::SamplingParams;
use half::bf16;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::Settings;

pub use distkv_engine::self_test::relative_error;
pub use distkv_engine::self_test::weights::noise;

pub const MAX_ROWS: usize = 1024;
/// The head dimensions whose kernels come closest to a GPU's shared memory limit.
const WIDE_HEADS: [usize; 3] = [128, 256, 512];

pub fn ordinal(settings: &Settings) -> Result<usize, String> {
    let DeviceName::Cuda(ordinal) = settings.device else { return Err("these checks need --device cuda:N".into()) };
    Ok(ordinal)
}

pub fn gpu(settings: &Settings, element: Element) -> Result<CudaDevice, String> {
    gpu_with_math(settings, element, Math::Exact)
}

pub fn gpu_with_math(settings: &Settings, element: Element, math: Math) -> Result<CudaDevice, String> {
    let options =
        CudaOptions { math, features: Features::ALL, ..CudaOptions::new(ordinal(settings)?, element, MAX_ROWS, 256) };
    CudaDevice::new(options).map_err(|e| e.to_string())
}

/// ‖a − b‖ / ‖b‖; infinite if `a` is not finite.
pub const ROPE: fn(usize) -> Rope = |pairs| Rope {
    inv_freq: (0..pairs).map(|i| 1e4f32.powf(-(i as f32) / pairs as f32)).collect(),
    magnitude: 1.0,
    interleaved: false,
};

/// Random sequences and the rBlocks of their KV.
pub struct Case {
    pub shape: AttentionShape,
    pub window: Option<Window>,
    pub kv: KvShape,
    pub blocks: u32,
    slots: Vec<RowSlot>,
    pub seqs: Vec<AttnSeq>,
    pub runs: Vec<KvRun>,
}

impl Case {
    pub fn new(random: &mut ChaCha8Rng, dtype: KvDtype) -> Self {
        Self::within(random, dtype, &[16, 48, 64, 80, 96, 128, 256, 512], 700)
    }

    fn within(random: &mut ChaCha8Rng, dtype: KvDtype, head_dims: &[usize], max_context: u32) -> Self {
        let head_dim = *head_dims.choose(random).expect("not empty");
        let kv_heads = random.random_range(1..4);
        let group = random.random_range(1..17);
        let block_tokens = *[16u32, 32, 48, 64, 256].choose(random).expect("not empty");
        let extreme = if random.random_bool(0.2) { 80.0 } else { 1.0 };
        let shape = AttentionShape {
            heads: kv_heads * group,
            kv_heads,
            head_dim,
            scale: extreme * 3.0 / (head_dim as f32).sqrt(),
            latent: None,
        };
        // Other layers of the model may have wider heads.
        let widening = if random.random_bool(0.3) { 2 } else { 1 };
        let wide = widening * kv_heads as u32;
        let head = head_dim as u32;
        let kv = KvShape { layers: 2, kv_heads: wide, head_dim: head, block_tokens, dtype };
        let mut case = Self {
            shape,
            window: random.random_bool(0.3).then(|| window_of(random.random_range(1..200), head_dim)),
            kv,
            blocks: 0,
            slots: Vec::new(),
            seqs: Vec::new(),
            runs: Vec::new(),
        };
        let only_decode = random.random_bool(0.4);
        let mut next = 0;
        for _ in 0..random.random_range(1..6) {
            let rows = if only_decode { 1 } else { *[1u32, 2, 5, 16, 40, 130].choose(random).expect("not empty") };
            let context = if random.random_bool(0.1) { 0 } else { random.random_range(0..max_context) };
            let row = case.slots.len() as u32;
            let sparse = random.random_bool(0.3);
            let empty = random.random_bool(0.05);
            let first = case.runs.len() as u32;
            let mut position = 0;
            while position < context + rows {
                let tokens = (context + rows - position).min(block_tokens);
                // An rBlock in the middle of a sequence may be partly filled too.
                let tokens = if sparse && random.random_bool(0.2) { random.random_range(1..=tokens) } else { tokens };
                let remote = empty || (sparse && random.random_bool(0.3));
                if !remote {
                    case.runs.push(KvRun { block: next, position, tokens });
                }
                next += 1;
                position += block_tokens;
            }
            let runs = case.runs.len() as u32 - first;
            case.seqs.push(AttnSeq { row, rows, position: context, run: first, runs });
            case.slots.extend((0..rows).map(|r| RowSlot { position: context + r, block: 0, offset: 0 }));
        }
        case.blocks = next + 2;
        let mut order: Vec<u32> = (0..case.blocks).collect();
        order.shuffle(random);
        case.runs.iter_mut().for_each(|run| run.block = order[run.block as usize]);
        case
    }

    /// A case that is quick on the software GPU, and has a decode row and several prefill tiles of rows and of keys.
    fn small(random: &mut ChaCha8Rng, dtype: KvDtype, head_dim: usize) -> Self {
        loop {
            let case = Self::within(random, dtype, &[head_dim], 80);
            let AttentionShape { heads, kv_heads, .. } = case.shape;
            let has_keys = |seq: &&AttnSeq| seq.position > 32 && seq.runs > 0;
            let packed: Vec<_> =
                case.seqs.iter().filter(has_keys).map(|s| s.rows as usize * heads / kv_heads).collect();
            let scores: u32 = case.seqs.iter().map(|seq| seq.rows.max(16) * (seq.position + seq.rows)).sum();
            let is_mixed = packed.iter().any(|&rows| rows <= 16) && packed.iter().any(|&rows| rows > 64);
            if is_mixed && scores as usize * heads < 15_000 {
                return case;
            }
        }
    }

    pub fn rows(&self) -> usize {
        self.slots.len()
    }

    /// A host pool with random KV for the case's tokens in `layer`, and NaN everywhere else.
    pub fn host_pool(&self, random: &mut ChaCha8Rng, layer: usize) -> Result<KvPool, String> {
        let host = KvPool::new(self.kv, self.blocks).map_err(|e| e.to_string())?;
        host.memory().write(0, &vec![0xff; host.memory().len()]).map_err(|e| e.to_string())?;
        let heads = self.shape.kv_heads;
        for run in &self.runs {
            for (v, head, token) in
                (0..run.tokens as usize).flat_map(|t| (0..heads).flat_map(move |h| [(false, h, t), (true, h, t)]))
            {
                let values = noise(random, self.shape.head_dim, 1.0);
                reference::write_kv(&host, &self.shape, layer, run.block, v, head, token, &values);
            }
        }
        Ok(host)
    }
}

/// MicroAttention: ragged lengths, gaps, empty partials, sliding windows and extreme scores. Memory that must not
/// be read holds NaN, and so does output that was not written.
pub fn attention(settings: &Settings) -> Result<String, String> {
    const LAYER: usize = 1;
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut worst = 0f64;
    let mut worst_lse = 0f32;
    let mut count = 0;
    let kinds = [(Element::Bf16, KvDtype::Bf16), (Element::F16, KvDtype::F16), (Element::Bf16, KvDtype::Fp8)];
    for (element, dtype) in kinds {
        let mut device = gpu(settings, element)?;
        for index in 0..if settings.is_short() { WIDE_HEADS.len() } else { 60 } {
            let case = match settings.is_short() {
                true => Case::small(&mut random, dtype, WIDE_HEADS[index]),
                false => Case::new(&mut random, dtype),
            };
            let rows = case.slots.len();
            let shape = case.shape;
            let host = case.host_pool(&mut random, LAYER)?;
            let pool = device.pool(case.kv, case.blocks as usize).map_err(|e| e.to_string())?;
            let mut bytes = vec![0; case.kv.block_bytes() * case.blocks as usize];
            host.memory().read(0, &mut bytes).map_err(|e| e.to_string())?;
            pool.write(0, &bytes).map_err(|e| e.to_string())?;

            let q = noise(&mut random, rows * shape.qkv_width(), 1.0);
            let checked = |r: distkv_compute::device::Result<_>| r.map_err(|e| e.to_string());
            let mut qkv = checked(device.buffer(rows, shape.qkv_width()))?;
            let mut o = checked(device.buffer(rows, shape.q_width()))?;
            let mut lse = checked(device.buffer_f32(rows, shape.heads))?;
            device.upload(&mut qkv, &q).map_err(|e| e.to_string())?;
            let tokens = vec![0; rows];
            let step = StepInput {
                tokens: &tokens,
                slots: &case.slots,
                seqs: &case.seqs,
                runs: &case.runs,
                decoding: 0,
                eager: false,
                logit_rows: &[],
                local_groups: &[],
                images: StepImages::NONE,
                adapters: &[],
                head: HeadRows::NONE,
            };
            let begun = device.begin_step(&ROPE(shape.head_dim / 2).into(), &step, &pool, &[]);
            assert!(matches!(begun.map_err(|e| e.to_string())?, Pass::Run { .. }));
            device.attention(&shape, case.window, KvLayer::full(LAYER), &pool, &qkv, &mut o, &mut lse);
            device.end_step().map_err(|e| e.to_string())?;
            let mut got = vec![0.0; rows * shape.q_width()];
            let mut got_lse = vec![0.0; rows * shape.heads];
            device.download(&o, rows, &mut got).map_err(|e| e.to_string())?;
            device.download(&lse, rows, &mut got_lse).map_err(|e| e.to_string())?;

            let mut want = vec![0.0; got.len()];
            let mut want_lse = vec![0.0; got_lse.len()];
            let stride = shape.qkv_width();
            let seqs = &case.seqs;
            let runs = &case.runs;
            // The reference kernel is slow, so each thread takes four rows.
            let width = shape.q_width();
            let heads = shape.heads;
            let window = case.window;
            std::thread::scope(|scope| {
                let rows = want.chunks_mut(4 * width).zip(want_lse.chunks_mut(4 * heads)).zip(q.chunks(4 * stride));
                for (part, ((want, want_lse), q)) in rows.enumerate() {
                    let host = &host;
                    scope.spawn(move || {
                        let first = 4 * part as u32;
                        let part_seqs: Vec<AttnSeq> = seqs
                            .iter()
                            .filter_map(|seq| {
                                let begin = seq.row.max(first);
                                let end = (seq.row + seq.rows).min(first + 4);
                                let position = seq.position + (begin - seq.row.min(begin));
                                (begin < end).then(|| AttnSeq {
                                    row: begin - first,
                                    rows: end - begin,
                                    position,
                                    ..*seq
                                })
                            })
                            .collect();
                        reference::attention(&shape, window, LAYER, host, q, stride, &part_seqs, runs, want, want_lse);
                    });
                }
            });
            let error = relative_error(&got, &want);
            let lse_error = got_lse
                .iter()
                .zip(&want_lse)
                .map(|(a, b)| if a == b { 0.0 } else { (a - b).abs() / (1.0 + b.abs()) })
                .fold(0.0, f32::max);
            let close = error < 1e-2 && lse_error < 1e-3;
            if !close {
                return Err(format!(
                    "{element:?}, {shape:?}, {:?}, window {:?}, {:?}: o differs by {error}, lse by {lse_error}",
                    case.kv, case.window, case.seqs
                ));
            }
            worst = worst.max(error);
            worst_lse = worst_lse.max(lse_error);
            count += 1;
        }
    }
    Ok(format!("{count} random cases, o within {worst:.1e}, lse within {worst_lse:.1e}"))
}

/// Test access to the CPU device or the GPU.
pub trait TestDevice: Probed {
    /// Uploads rows to the beginning of `x`.
    fn put(&mut self, x: &mut Self::Buffer, values: &[f32]) {
        self.write(x, values).expect("the upload succeeds");
    }

    fn get(&mut self, x: &Self::Buffer, rows: usize, cols: usize) -> Vec<f32> {
        let mut values = vec![0.0; rows * cols];
        self.download(x, rows, &mut values).expect("the download succeeds");
        values
    }
}

impl<D: Probed> TestDevice for D {}

struct RowsCase {
    rows: usize,
    hidden: usize,
    ffn: usize,
    shape: AttentionShape,
    biased: bool,
    normed: bool,
    seed: u64,
}

/// Runs one layer's kernels, except attention, on random weights. Returns each kernel's name and output.
fn layer<D: TestDevice>(device: &mut D, pool: &KvPool, case: &RowsCase) -> Vec<(&'static str, Vec<f32>)> {
    let mut random = ChaCha8Rng::seed_from_u64(case.seed);
    let RowsCase { rows, hidden, ffn, shape, .. } = *case;
    let mut bytes = |count: usize, size: f32| -> Vec<u8> {
        noise(&mut random, count, size).into_iter().flat_map(|x| bf16::from_f32(x).to_le_bytes()).collect()
    };
    let vocab = 50;
    let sizes =
        [(vocab, hidden), (shape.qkv_width(), hidden), (hidden, shape.q_width()), (2 * ffn, hidden), (hidden, ffn)];
    let weights: Vec<Vec<u8>> = sizes.map(|(outs, ins)| bytes(outs * ins, 1.7 / (ins as f32).sqrt())).into();
    let mut vector = |len: usize| bytes(len, 1.0);
    let vectors = [hidden, hidden, shape.head_dim, shape.head_dim, shape.qkv_width(), hidden].map(&mut vector);
    let raw = |bytes, rows, cols| RawTensor { dtype: DType::Bf16, rows, cols, bytes, stored: None, scales: None };
    let matrices: Vec<D::Matrix> = weights
        .iter()
        .zip(sizes)
        .map(|(bytes, (outs, ins))| device.load_matrix(&[raw(bytes, outs, ins)]).expect("the matrix loads"))
        .collect();
    let vectors: Vec<D::Vector> = vectors
        .iter()
        .map(|bytes| device.load_vector(&[raw(bytes, 1, bytes.len() / 2)]).expect("the vector loads"))
        .collect();
    let tokens: Vec<u32> = (0..rows).map(|_| random.random_range(0..vocab as u32)).collect();
    let block_tokens = pool.shape().block_tokens;
    let slots: Vec<RowSlot> = (0..rows as u32)
        .map(|r| RowSlot { position: 1000 + r, block: r / block_tokens, offset: r % block_tokens })
        .collect();
    let seqs = [AttnSeq { row: 0, rows: rows as u32, position: 1000, run: 0, runs: 0 }];
    let logit_rows: Vec<u32> = (0..rows as u32).step_by(3).take(256).collect();
    let step = StepInput {
        tokens: &tokens,
        slots: &slots,
        seqs: &seqs,
        runs: &[],
        decoding: 0,
        eager: false,
        logit_rows: &logit_rows,
        local_groups: &[],
        images: StepImages::NONE,
        adapters: &[],
        head: HeadRows::NONE,
    };
    let rope = Rope { interleaved: case.seed.is_multiple_of(2), ..ROPE(shape.head_dim / 2) };
    device.begin_step(&rope.clone().into(), &step, pool, &[]).expect("the step is valid");

    let mut residual = device.buffer_f32(rows, hidden).expect("memory for activations");
    let mut normed = device.buffer(rows, hidden).expect("memory for activations");
    let mut qkv = device.buffer(rows, shape.qkv_width()).expect("memory for activations");
    let mut attended = device.buffer(rows, shape.q_width()).expect("memory for activations");
    let mut gate_up = device.buffer(rows, 2 * ffn).expect("memory for activations");
    let mut activated = device.buffer(rows, ffn).expect("memory for activations");
    let mut selected = device.buffer_f32(logit_rows.len(), hidden).expect("memory for activations");
    let mut logits = device.buffer_f32(logit_rows.len(), vocab).expect("memory for activations");
    let norm = |i: usize| Norm { weight: &vectors[i], eps: 1e-5 };
    let mut outputs = Vec::new();
    device.embed(&matrices[0], &mut residual);
    outputs.push(("embed", device.get(&residual, rows, hidden)));
    device.rms_norm(&residual, rows, norm(0), &mut normed);
    outputs.push(("rms_norm", device.get(&normed, rows, hidden)));
    device.linear(&normed, rows, &matrices[1], case.biased.then_some(&vectors[4]), &mut qkv);
    outputs.push(("linear", device.get(&qkv, rows, shape.qkv_width())));
    let heads = case.normed.then_some(HeadNorms {
        q: &vectors[2],
        k: &vectors[3],
        v: case.seed.is_multiple_of(3).then_some(&vectors[3]),
        eps: 1e-6,
    });
    device.rope_append(&shape, 0, heads, KvLayer::full(0), pool, &mut qkv);
    let queries: Vec<f32> = device
        .get(&qkv, rows, shape.qkv_width())
        .chunks_exact(shape.qkv_width())
        .flat_map(|row| row[..shape.q_width()].to_vec())
        .collect();
    outputs.push(("queries", queries));
    let values: Vec<f32> = noise(&mut random, rows * shape.q_width(), 1.0);
    device.put(&mut attended, &values);
    let bias = case.biased.then_some(&vectors[5]);
    device.linear_add_norm(&attended, rows, &matrices[2], bias, &mut residual, norm(1), &mut normed);
    outputs.push(("linear_add", device.get(&residual, rows, hidden)));
    device.linear_swiglu(&normed, rows, &matrices[3], None, &mut gate_up, &mut activated);
    outputs.push(("linear_swiglu", device.get(&activated, rows, ffn)));
    device.linear_add(&activated, rows, &matrices[4], None, &mut residual);
    outputs.push(("linear_add, second", device.get(&residual, rows, hidden)));
    device.gather(&residual, &logit_rows, &mut selected);
    outputs.push(("gather", device.get(&selected, logit_rows.len(), hidden)));
    device.rms_norm(&selected, logit_rows.len(), norm(0), &mut normed);
    device.linear(&normed, logit_rows.len(), &matrices[0], None, &mut logits);
    outputs.push(("logits", device.get(&logits, logit_rows.len(), vocab)));
    device.end_step().expect("the step is valid");
    outputs
}

/// Embedding lookup, RMSNorm, linear layers, RoPE, SwiGLU and gather.
pub fn rows(settings: &Settings) -> Result<String, String> {
    let mut random = ChaCha8Rng::seed_from_u64(2);
    let mut device = gpu(settings, Element::Bf16)?;
    let mut worst = (0f64, "");
    let all = [1, 2, 7, 8, 9, 16, 31, 33, 64, 65, 100, 200, 513, 1000];
    for (i, &rows) in all.iter().cycle().take(42).enumerate() {
        let kv_heads = random.random_range(1..4);
        let group = random.random_range(1..5);
        let head_dim = *[16, 64, 80, 128].choose(&mut random).expect("not empty");
        let shape = AttentionShape { heads: kv_heads * group, kv_heads, head_dim, scale: 1.0, latent: None };
        let case = RowsCase {
            rows,
            hidden: *[64, 96, 576, 1024].choose(&mut random).expect("not empty"),
            ffn: *[64, 160, 1536, 2048].choose(&mut random).expect("not empty"),
            shape,
            biased: random.random(),
            normed: random.random(),
            seed: i as u64,
        };
        let kv = KvShape {
            layers: 1,
            kv_heads: kv_heads as u32,
            head_dim: head_dim as u32,
            block_tokens: 16,
            dtype: KvDtype::Bf16,
        };
        let options = CpuOptions { pin: false, math: Math::Exact, max_rows: MAX_ROWS, ..CpuOptions::default() };
        let mut cpu = CpuDevice::new(options).map_err(|e| e.to_string())?;
        let blocks = MAX_ROWS.div_ceil(16) as u32;
        let host = Arc::new(KvPool::new(kv, blocks).map_err(|e| e.to_string())?);
        let gpu_pool = device.pool(kv, blocks as usize).map_err(|e| e.to_string())?;
        let want = layer(&mut cpu, &host, &case);
        let got = layer(&mut device, &gpu_pool, &case);
        for ((name, got), (_, want)) in got.iter().zip(&want) {
            let error = relative_error(got, want);
            let close = error < 2e-2;
            if !close {
                return Err(format!(
                    "{name}: differs by {error}; {rows} rows, hidden {}, ffn {}, {shape:?}, bias {}, norms {}",
                    case.hidden, case.ffn, case.biased, case.normed
                ));
            }
            if error > worst.0 {
                worst = (error, name);
            }
        }
        // Compare the appended K and V.
        let staging = distkv_fabric::Memory::new(kv.layer_bytes()).map_err(|e| e.to_string())?;
        let mut bytes = vec![0; kv.layer_bytes()];
        for block in 0..(rows / 16) as u32 {
            gpu_pool.copy_layer_to(0, block, &staging, 0).map_err(|e| e.to_string())?;
            staging.read(0, &mut bytes).map_err(|e| e.to_string())?;
            let values = |bytes: &[u8]| -> Vec<f32> {
                bytes.as_chunks().0.iter().map(|b| bf16::from_le_bytes(*b).to_f32()).collect()
            };
            let got = values(&bytes);
            host.memory().read(host.offset(0, block), &mut bytes).map_err(|e| e.to_string())?;
            let error = relative_error(&got, &values(&bytes));
            let close = error < 2e-2;
            if !close {
                return Err(format!("K and V of block {block} differ by {error}; {rows} rows, {shape:?}"));
            }
        }
    }
    Ok(format!("42 random layers, within {:.1e} of the CPU ({})", worst.0, worst.1))
}

/// The GPU and the host sample the same tokens from the same logits and seed.
pub fn sampling(settings: &Settings) -> Result<String, String> {
    let mut random = ChaCha8Rng::seed_from_u64(3);
    let mut device = gpu(settings, Element::Bf16)?;
    let kv = KvShape { layers: 1, kv_heads: 1, head_dim: 64, block_tokens: 16, dtype: KvDtype::Bf16 };
    let pool = device.pool(kv, 16).map_err(|e| e.to_string())?;
    let mut all = 0;
    let mut same = 0;
    for round in 0..if settings.is_short() { 6 } else { 60 } {
        let vocab = *[33usize, 320, 32000, 128_256].choose(&mut random).expect("not empty");
        let rows = random.random_range(1..20usize);
        let size = *[0.5f32, 8.0].choose(&mut random).expect("not empty");
        let mut logits: Vec<f32> = (0..rows * vocab).map(|_| random.random_range(-size..size)).collect();
        let broken = (round % 10 == 3).then(|| random.random_range(0..rows));
        if let Some(row) = broken {
            logits[row * vocab + vocab / 2] = f32::NAN;
        }
        let params: Vec<SamplingParams> = (0..rows)
            .map(|_| SamplingParams {
                temperature: *[0.0, 0.3, 1.0, 1.7].choose(&mut random).expect("not empty"),
                top_p: *[1.0, 0.9, 0.3].choose(&mut random).expect("not empty"),
                top_k: *[0, 1, 40, 1000].choose(&mut random).expect("not empty"),
                min_p: *[0.0, 0.0, 0.05].choose(&mut random).expect("not empty"),
                seed: Some(random.random()),
                repetition_penalty: *[1.0, 1.2].choose(&mut random).expect("not empty"),
                presence_penalty: *[0.0, 0.5].choose(&mut random).expect("not empty"),
                frequency_penalty: *[0.0, 0.1].choose(&mut random).expect("not empty"),
                logit_bias: if random.random_bool(0.2) { vec![(3, 5.0), (7, -100.0)] } else { Vec::new() },
                logprobs: if random.random_bool(0.3) { Some(random.random_range(0..21)) } else { None },
                processed_logprobs: random.random_bool(0.5),
                ..SamplingParams::default()
            })
            .collect();
        let prompt: Vec<u32> = (0..50).map(|_| random.random_range(0..vocab as u32)).collect();
        let masks: Vec<Option<Vec<u32>>> = (0..rows)
            .map(|_| random.random_bool(0.3).then(|| (0..vocab.div_ceil(32)).map(|_| random.random()).collect()))
            .collect();
        let case = sampling::Case { vocab, logits, params, prompt, masks };
        let (sampled, matching) = case.compare(&mut device, &pool).map_err(|e| e.to_string())?;
        if sampled != rows - usize::from(broken.is_some()) {
            return Err(format!("{sampled} of {rows} rows gave a token; the row with NaN is {broken:?}"));
        }
        all += sampled;
        same += matching;
    }
    // A random draw right at the boundary between two tokens may go either way.
    if same * 1000 < all * 995 {
        return Err(format!("{same} of {all} sampled tokens match the host's"));
    }
    Ok(format!("{same} of {all} sampled tokens match the host's"))
}

/// A window of the kind that its length selects.
pub fn window_of(tokens: u32, head_dim: usize) -> Window {
    match (tokens.is_multiple_of(3), head_dim) {
        (false, _) => Window::Sliding(tokens),
        (true, 256) => Window::Chunk(tokens.next_power_of_two()),
        (true, _) => Window::Chunk(tokens),
    }
}
