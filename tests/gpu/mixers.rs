//! Latent attention, the gated delta net and Mamba-2 at published sizes, against the CPU device.

use std::ops::Range;

use distkv_compute::device::cpu::{CpuDevice, CpuOptions, Math};
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::device::{
    self, AttnSeq, DeltaBuffers, DeltaNet, DeltaShape, KvLayer, Latent, LatentBuffers, LatentShape, PositionEncoding,
    QueryScaling, Rope, StateLayer, StepInput, UpdateRule,
};
use distkv_cuda::driver::launch_log::{self, LaunchLog};
use distkv_cuda::{CudaDevice, CudaOptions, Element, Feature};
use distkv_engine::self_test::step::{BLOCK_TOKENS, Step};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun, KvShape};
use distkv_kv::step::GroupInput;
use half::{bf16, f16};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use crate::kernels::{ROPE, TestDevice, gpu, noise, relative_error};
use crate::{Settings, text};

/// The largest relative error of a row. Nothing is forced between kernels, so their rounding errors add up.
const LIMIT: f64 = 0.02;
/// With FP8 KV, a rounding error can move a stored element to the next FP8 value.
const FP8_LIMIT: f64 = 0.04;
/// The relative error of all rows between the two forms of the gated delta rule. They have the same inputs, so only a few
/// outputs may round differently.
const FORMS_LIMIT: f64 = 0.001;
const SEQUENCES: usize = 3;
const KV_DTYPES: [KvDtype; 3] = [KvDtype::Bf16, KvDtype::Fp8, KvDtype::F16];

/// Each output's name, row width and values.
type Outputs = Vec<(&'static str, usize, Vec<f32>)>;
/// A sequence and its positions in a step.
type Chunk = (usize, Range<usize>);

fn tensor(values: &[f32], cols: usize) -> RawTensor<'_> {
    let bytes = bytemuck::cast_slice(values);
    RawTensor { dtype: DType::F32, rows: values.len() / cols, cols, bytes, stored: None, scales: None }
}

fn vector<D: TestDevice>(device: &mut D, values: &[f32]) -> device::Result<D::Vector> {
    device.load_vector(&[tensor(values, values.len())])
}

/// Runs `on_cpu` and `on_gpu` on pools full of NaN, and returns the largest error of any output row.
fn compare(
    settings: &Settings,
    (kv, blocks): (KvShape, usize),
    on_cpu: impl FnOnce(&mut CpuDevice, &KvPool) -> device::Result<Outputs>,
    on_gpu: impl FnOnce(&mut CudaDevice, &KvPool) -> device::Result<Outputs>,
) -> Result<f64, String> {
    let options = CpuOptions { pin: false, math: Math::Exact, max_rows: 1024, ..CpuOptions::default() };
    let mut device = gpu(settings, Element::for_kv(kv.dtype).map_err(text)?)?;
    let pools = [KvPool::new(kv, blocks as u32).map_err(text)?, device.pool(kv, blocks).map_err(text)?];
    for pool in &pools {
        pool.write(0, &vec![0xff; blocks * kv.block_bytes()]).map_err(text)?;
    }
    let want = on_cpu(&mut CpuDevice::new(options).map_err(text)?, &pools[0]).map_err(text)?;
    let got = on_gpu(&mut device, &pools[1]).map_err(text)?;
    let mut worst = 0f64;
    for (index, ((name, cols, got), (_, _, want))) in got.iter().zip(&want).enumerate() {
        for (row, (got, want)) in got.chunks(*cols).zip(want.chunks(*cols)).enumerate() {
            let error = if got == want { 0.0 } else { relative_error(got, want) };
            if error.is_nan() || error > if kv.dtype == KvDtype::Fp8 { FP8_LIMIT } else { LIMIT } {
                return Err(format!("{:?} KV: row {row} of output {index} ({name}) differs by {error}", kv.dtype));
            }
            worst = worst.max(error);
        }
    }
    Ok(worst)
}

struct LatentCase {
    shape: LatentShape,
    interleaved: bool,
    /// Tokens of the first sequence that are appended without attention.
    context: usize,
    /// Rows of the prefill chunk.
    chunk: usize,
}

impl LatentCase {
    fn len(&self) -> usize {
        self.context + self.chunk + 2
    }

    /// The steps, each with whether it attends.
    fn steps(&self) -> Vec<(Step, bool)> {
        let sequences = vec![vec![0; self.len()]; SEQUENCES];
        let context = self.context;
        let end = self.context + self.chunk;
        let step = |chunks: &[Chunk]| Step::new(&sequences, chunks, false);
        let append = |first: usize| (step(&[(0, first..context.min(first + 1000))]), false);
        // As at a creditor, which has some rBlocks of one sequence and none of another.
        let is_held =
            |seq: &AttnSeq, run: &KvRun| seq.row == 1 && !(run.position as usize / BLOCK_TOKENS).is_multiple_of(3);
        let attending = [
            step(&[(1, 0..1), (0, context..end), (2, 0..2)]),
            step(&[(2, 2..3), (0, end..end + 1)]),
            step(&[(1, 1..2), (0, end + 1..end + 2)]).with_runs(is_held),
        ];
        (0..context).step_by(1000).map(append).chain(attending.map(|step| (step, true))).collect()
    }

    fn run<D: TestDevice>(&self, device: &mut D, pool: &KvPool) -> device::Result<Outputs> {
        let random = &mut ChaCha8Rng::seed_from_u64(1);
        let layer = KvLayer::full(1);
        let shape @ LatentShape { heads, rank, nope_dim, value_dim, .. } = self.shape;
        let absorbed = self.shape.absorbed();
        let expand = noise(random, heads * (nope_dim + value_dim) * rank, 1.7 / (rank as f32).sqrt());
        let by_head = || expand.chunks((nope_dim + value_dim) * rank).map(|head| head.split_at(nope_dim * rank));
        let absorb: Vec<f32> = by_head()
            .flat_map(|(keys, _)| (0..rank).flat_map(move |i| keys[i..].iter().step_by(rank)))
            .copied()
            .collect();
        let project: Vec<f32> = by_head().flat_map(|(_, values)| values).copied().collect();
        let latent = Latent {
            shape,
            expand: device.load_matrix(&[tensor(&expand, rank)])?,
            absorb: device.load_heads(heads, tensor(&absorb, nope_dim))?,
            project: device.load_heads(heads, tensor(&project, rank))?,
            norm: vector(device, &noise(random, rank, 1.5))?,
            eps: 1e-6,
        };
        device.reserve_latent(self.chunk + 3, &latent)?;
        let positions = PositionEncoding {
            ropes: vec![Rope { interleaved: self.interleaved, ..ROPE(shape.rope_dim / 2) }],
            query_scaling: Some(QueryScaling { beta: 0.3, interval: self.context as u32, replaces_rope: false }),
            axes: Vec::new(),
        };
        let mut outputs = Outputs::new();
        for (step, attends) in self.steps() {
            let rows = step.tokens.len();
            let q_width = heads * shape.qk_dim();
            let width = absorbed.q_width();
            let mut q = device.buffer(rows, q_width)?;
            let mut kv = device.buffer(rows, absorbed.head_dim)?;
            let mut queries = device.buffer(rows, width)?;
            let mut o = device.buffer(rows, width)?;
            let mut lse = device.buffer_f32(rows, heads)?;
            let mut values = device.buffer(rows, heads * value_dim)?;
            device.put(&mut q, &noise(random, rows * q_width, 1.0));
            device.put(&mut kv, &noise(random, rows * absorbed.head_dim, 1.0));
            device.begin_step(&positions, &StepInput { logit_rows: &[], ..step.input() }, pool, &[])?;
            device.latent_append(&latent, 0, layer, pool, &mut q, &mut kv);
            if attends {
                device.absorb_queries(&latent, &q, rows, &mut queries);
                device.attention(&absorbed, None, layer, pool, &queries, &mut o, &mut lse);
                device.project_values(&latent, &o, rows, &mut values);
            }
            device.end_step()?;
            let all = [
                ("queries", &q, q_width),
                ("absorbed queries", &queries, width),
                ("o", &o, width),
                ("lse", &lse, heads),
                ("values", &values, heads * value_dim),
            ];
            for &(name, x, cols) in &all[..if attends { all.len() } else { 1 }] {
                outputs.push((name, cols, device.get(x, rows, cols)));
            }
            if attends && rows > 2 {
                let mut either = device.buffer(rows, heads * value_dim)?;
                device.begin_step(&positions, &StepInput { logit_rows: &[], ..step.input() }, pool, &[])?;
                let buffers = LatentBuffers { absorbed: &mut queries, o: &mut o, lse: &mut lse, values: &mut either };
                device.latent_attention(&latent, layer, pool, &q, rows, buffers);
                device.end_step()?;
                outputs.push((
                    "values in either form",
                    heads * value_dim,
                    device.get(&either, rows, heads * value_dim),
                ));
            }
        }
        Ok(outputs)
    }
}

/// The append, both projections and absorbed attention, in mixed and decode steps whose KV is split. A chunk that is
/// large for its context is also expanded, in several slabs.
pub fn latent(settings: &Settings) -> Result<String, String> {
    let deepseek =
        |heads| LatentShape { heads, rank: 512, nope_dim: 128, rope_dim: 64, padding: 0, value_dim: 128, scale: 0.15 };
    let mistral = |heads| LatentShape { rank: 256, nope_dim: 64, ..deepseek(heads) };
    let cases = match settings.is_short() {
        true => vec![
            (deepseek(3), KvDtype::Bf16, 270, 12),
            (mistral(2), KvDtype::Fp8, 10, 70),
            (deepseek(2), KvDtype::F16, 20, 100),
        ],
        false => {
            let shapes = [deepseek(16), deepseek(64), deepseek(128), mistral(32), deepseek(20)];
            let each = |shape| {
                KV_DTYPES
                    .into_iter()
                    .zip([(5000, 3), (700, 400), (3000, 300)])
                    .map(move |(dtype, (context, chunk))| (shape, dtype, context, chunk))
            };
            shapes.into_iter().flat_map(each).collect()
        }
    };
    let mut worst = 0f64;
    for (index, &(shape, dtype, context, chunk)) in cases.iter().enumerate() {
        let case = LatentCase { shape, interleaved: index % 2 == 0, context, chunk };
        let head_dim = shape.absorbed().stored_head_dim() as u32;
        let kv = KvShape { layers: 2, kv_heads: 1, head_dim, block_tokens: BLOCK_TOKENS as u32, dtype };
        let pool = (kv, SEQUENCES * kv.blocks_for(case.len()));
        let error = compare(settings, pool, |cpu, pool| case.run(cpu, pool), |gpu, pool| case.run(gpu, pool));
        worst = worst.max(error.map_err(|error| format!("{shape:?}, context {context}, chunk {chunk}: {error}"))?);
    }
    Ok(format!("{} cases, rows within {worst:.1e}", cases.len()))
}

/// The kind of a gated delta net's inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeltaInputs {
    Random,
    /// Tokens that keep the state, between tokens that erase it with decays down to exp(−10⁷).
    StrongDecay,
    /// All tokens have one query and one key, and replace the key's value without decay.
    RepeatedKeys,
}

#[derive(Clone, Copy, Debug)]
struct DeltaCase {
    shape: DeltaShape,
    inputs: DeltaInputs,
    /// Rows of the longest prefill chunk.
    long: usize,
}

impl DeltaCase {
    const TOKENS_AFTER_LONG: usize = 140;

    /// Small states leave room for more sequences than a warp has lanes.
    fn sequences(&self) -> usize {
        if self.shape.value_width() < 128 { 40 } else { SEQUENCES }
    }

    /// Each step's chunks, each with the sequence whose state is its checkpoint.
    fn steps(&self) -> Vec<Vec<(Chunk, Option<usize>)>> {
        let after = |first: usize, end: usize| self.long + first..self.long + end;
        let short = (SEQUENCES..self.sequences()).map(|sequence| ((sequence, 0..1 + sequence % 2), None));
        vec![
            vec![((1, 0..1), None), ((0, 0..self.long), None), ((2, 0..2), None)],
            vec![((2, 2..3), None), ((1, 1..2), None)],
            vec![((1, after(0, 1)), Some(0)), ((2, after(0, 9)), Some(0))],
            vec![((2, after(9, 10)), None), ((0, after(0, 1)), None), ((1, after(1, 2)), None)],
            // Around the 64 rows from which a sequence takes the chunked form.
            [((1, after(2, 67)), None)]
                .into_iter()
                .chain(short)
                .chain([((2, after(10, 11)), None), ((0, after(1, 65)), None)])
                .collect(),
            vec![((1, after(67, 130)), None), ((2, after(65, 135)), Some(0))],
            vec![((0, after(65, 66)), None), ((1, after(130, 131)), None), ((2, after(135, 136)), None)],
        ]
    }

    /// The projections `qkvz` and `gates` of a step.
    fn projections(&self, random: &mut ChaCha8Rng, rows: usize) -> [Vec<f32>; 2] {
        let shape = self.shape;
        let heads = self.shape.value_heads;
        let width = shape.channels() + shape.value_width();
        let mut qkvz = noise(random, rows * width, 1.0);
        let mut gates = noise(random, rows * shape.gates(), 3.0);
        let repeated = noise(&mut ChaCha8Rng::seed_from_u64(3), 2 * shape.key_width(), 1.0);
        for (qkvz, gates) in qkvz.chunks_mut(width).zip(gates.chunks_mut(shape.gates())) {
            let (b, a) = gates.split_at_mut(shape.gates() - heads);
            match self.inputs {
                DeltaInputs::Random => {}
                DeltaInputs::StrongDecay => {
                    a.iter_mut().for_each(|a| *a = if *a > 2.0 { 1e7 * (*a - 2.0).powi(4) } else { *a - 3.0 })
                }
                DeltaInputs::RepeatedKeys => {
                    qkvz[..repeated.len()].copy_from_slice(&repeated);
                    b.iter_mut().for_each(|b| *b += 6.0);
                    a.fill(-20.0);
                }
            }
        }
        [qkvz, gates]
    }

    /// Runs sequences through one layer's state: from zeros, in place, and from checkpoints.
    fn run<D: TestDevice>(&self, device: &mut D, pool: &KvPool, layer: StateLayer) -> device::Result<Outputs> {
        let random = &mut ChaCha8Rng::seed_from_u64(2);
        let shape = self.shape;
        let heads = self.shape.value_heads;
        let is_mamba = shape.rule == UpdateRule::Mamba2;
        let net = DeltaNet {
            least_log_decay: 0.0,
            sigmoid_gate: false,
            shape,
            conv: vector(device, &noise(random, shape.taps * shape.channels(), 1.0))?,
            rate: vector(device, &(0..heads).map(|head| -0.002 * 8f32.powi(head as i32 % 4)).collect::<Vec<_>>())?,
            time_bias: vector(device, &noise(random, heads, 1.0))?,
            norm: vector(device, &noise(random, shape.norm_len(), 2.0))?,
            conv_bias: is_mamba.then(|| vector(device, &noise(random, shape.channels(), 0.5))).transpose()?,
            skip: is_mamba.then(|| vector(device, &noise(random, heads, 1.0))).transpose()?,
            eps: 1e-6,
        };
        // The states' blocks are interleaved, in descending order.
        let blocks = |state: usize| (0..layer.blocks).rev().map(move |index| (self.sequences() * index + state) as u32);
        let sequences = vec![vec![0; self.long + Self::TOKENS_AFTER_LONG]; self.sequences()];
        let mut outputs = Outputs::new();
        for chunks in self.steps() {
            let step = Step::new(&sequences, &chunks.iter().map(|(chunk, _)| chunk.clone()).collect::<Vec<_>>(), false);
            let mut states = GroupInput::default();
            let rows = step.tokens.len();
            let width = shape.value_width();
            for (seq, ((state, _), checkpoint)) in step.seqs.iter().zip(&chunks) {
                states.add_state(*seq, blocks(*state), checkpoint.iter().copied().flat_map(blocks));
            }
            device.reserve_delta(rows, &shape)?;
            let qkvz = &mut device.buffer(rows, shape.channels() + width)?;
            let gates = &mut device.buffer_f32(rows, shape.gates())?;
            let convolved = &mut device.buffer(rows, shape.channels())?;
            let out = &mut device.buffer(rows, width)?;
            let projections = self.projections(random, rows);
            device.put(qkvz, &projections[0]);
            device.put(gates, &projections[1]);
            let input = StepInput { logit_rows: &[], local_groups: &[states], ..step.input() };
            device.begin_step(&PositionEncoding::default(), &input, pool, &[])?;
            device.gated_delta(&net, layer, pool, DeltaBuffers { qkvz, gates, by_channel: None, convolved, out });
            device.end_step()?;
            outputs.push(("out", width, device.get(out, rows, width)));
        }
        Ok(outputs)
    }

    /// Returns the largest error of a row against the CPU and, if the chunked form applies, its error against the other.
    fn check(&self, settings: &Settings, dtype: KvDtype) -> Result<(f64, Option<f64>), String> {
        let kv = KvShape { layers: 3, kv_heads: 1, head_dim: 144, block_tokens: BLOCK_TOKENS as u32, dtype };
        let layer = StateLayer { first_row: self.shape.state_rows(), blocks: self.shape.state_blocks(&kv, 2) };
        let blocks = self.sequences() * layer.blocks.max(kv.blocks_for(self.long + Self::TOKENS_AFTER_LONG));
        let _log = LaunchLog::start();
        let mut on_gpu = None;
        let was_chunked = || launch_log::take().iter().any(|name| name.starts_with("delta_chunk_scan"));
        let error = compare(
            settings,
            (kv, blocks),
            |cpu, pool| {
                // Where a row's terms nearly cancel, the norm amplifies the rounding of the activations beyond the limit.
                cpu.round_recurrent_layers(match dtype {
                    KvDtype::F16 => |x| f16::from_f32(x).to_f32(),
                    _ => |x| bf16::from_f32(x).to_f32(),
                });
                self.run(cpu, pool, layer)
            },
            |gpu, pool| self.run(gpu, pool, layer).inspect(|outputs| on_gpu = Some((*gpu.options(), outputs.clone()))),
        )?;
        let is_chunked = was_chunked();
        if is_chunked != (self.shape.key_dim | self.shape.value_dim).is_multiple_of(8) {
            return Err(format!("used the chunked form: {is_chunked}"));
        }
        let Some((options, chunked)) = on_gpu.filter(|_| is_chunked) else { return Ok((error, None)) };
        let mut device =
            CudaDevice::new(CudaOptions { features: options.features.without(Feature::ChunkedDelta), ..options })
                .map_err(text)?;
        let pool = device.pool(kv, blocks).map_err(text)?;
        let recurrent = self.run(&mut device, &pool, layer).map_err(text)?;
        if was_chunked() {
            return Err("used the chunked form although it is turned off".into());
        }
        let all = |outputs: Outputs| outputs.into_iter().flat_map(|(_, _, values)| values).collect::<Vec<_>>();
        let apart = relative_error(&all(chunked), &all(recurrent));
        if apart > FORMS_LIMIT {
            return Err(format!("the chunked form differs from the recurrent by {apart}"));
        }
        Ok((error, Some(apart)))
    }
}

/// The convolution, both forms of the recurrence and the gated norm, in mixed and decode steps.
pub fn delta(settings: &Settings) -> Result<String, String> {
    use DeltaInputs::{Random, RepeatedKeys, StrongDecay};
    let qwen = |key_heads, value_heads, tiled_heads| DeltaShape {
        key_heads,
        value_heads,
        key_dim: 128,
        value_dim: 128,
        taps: 4,
        tiled_heads,
        rule: UpdateRule::Delta,
    };
    let mamba =
        |groups, heads, value_dim| DeltaShape { value_dim, rule: UpdateRule::Mamba2, ..qwen(groups, heads, false) };
    let odd = DeltaShape { key_dim: 20, value_dim: 96, taps: 3, ..qwen(2, 4, true) };
    let narrow = DeltaShape { key_dim: 40, value_dim: 24, ..qwen(2, 4, true) };
    let (cases, long) = match settings.is_short() {
        true => (
            vec![
                (qwen(2, 4, false), Random),
                (odd, Random),
                (qwen(1, 2, false), RepeatedKeys),
                (narrow, StrongDecay),
                (mamba(2, 4, 64), Random),
                (mamba(1, 2, 80), Random),
            ],
            135,
        ),
        false => {
            let shapes =
                [qwen(16, 32, false), odd, qwen(16, 48, true), qwen(16, 64, false), qwen(16, 16, false), narrow];
            let shapes = [&shapes[..], &[mamba(8, 64, 64), mamba(8, 128, 80), mamba(1, 48, 64)]].concat();
            let hard = [RepeatedKeys, RepeatedKeys, StrongDecay, StrongDecay].map(|inputs| (qwen(2, 8, false), inputs));
            (shapes.into_iter().map(|shape| (shape, Random)).chain(hard).collect(), 700)
        }
    };
    let mut worst = 0f64;
    let mut apart = Vec::new();
    for (&(shape, inputs), dtype) in cases.iter().zip([KvDtype::Bf16, KvDtype::F16].into_iter().cycle()) {
        let case = DeltaCase { shape, inputs, long };
        let (error, between) = case.check(settings, dtype).map_err(|error| format!("{case:?}: {error}"))?;
        worst = worst.max(error);
        apart.extend(between);
    }
    let chunked = apart.len();
    let apart = apart.into_iter().fold(0.0, f64::max);
    Ok(format!(
        "{} cases, rows within {worst:.1e}; {chunked} in the chunked form, within {apart:.1e} of the recurrent",
        cases.len()
    ))
}
