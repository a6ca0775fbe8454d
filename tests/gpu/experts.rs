//! Mixture-of-experts layers on the GPU against the CPU device.

use std::collections::BTreeMap;
use std::ops::Range;

use distkv_compute::device::cpu::{CpuDevice, CpuOptions, Math};
use distkv_compute::device::experts::{Expert, ExpertGroups, Experts, Gating, Routing, Scoring};
use distkv_compute::device::prelude::*;
use distkv_compute::device::tensor::{DType, RawTensor, Scales};
use distkv_compute::device::{HeadRows, Norm, Pass, StepImages, StepInput};
use distkv_cuda::driver::launch_log::{self, LaunchLog};
use distkv_cuda::{CudaDevice, CudaOptions, Element, Feature, Features};
use distkv_engine::self_test::weights::{TYPES, random_blocks};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvShape};
use half::bf16;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::kernels::{ROPE, TestDevice, noise, ordinal, relative_error};
use crate::{SKIPPED, Settings};

const MAX_ROWS: usize = 400;
/// The largest relative error of a layer's output.
const LIMIT: f64 = 1.5e-2;
/// The same for each row with FP8 activations. Rounding the input of the two projections causes about 0.045.
const FP8_LIMIT: f64 = 0.1;

/// Types of the gate, up and down projections that cover every quantized layout. In the last, gate and up differ.
const MIXES: [[DType; 3]; 6] = [
    [DType::F8E4m3; 3],
    [DType::Q4K, DType::Q4K, DType::Q6K],
    [DType::Mxfp4, DType::Mxfp4, DType::Nvfp4],
    [DType::Nvfp4, DType::Nvfp4, DType::Mxfp4],
    [DType::Iq4Xs, DType::Iq4Xs, DType::Q3K],
    [DType::Q4_0, DType::Q5_0, DType::Iq2S],
];

/// An MoE layer and the size of its input.
struct Case {
    rows: usize,
    hidden: usize,
    ffn: usize,
    experts: usize,
    biased: bool,
    gating: Gating,
    routing: Routing,
    /// Types of the gate, up and down projections.
    quantized: Option<[DType; 3]>,
    /// Rows and columns of FP8 weights that share a scale.
    fp8_block: (usize, usize),
    /// The experts of a tensor-parallel rank; `None` means all.
    held: Option<Range<usize>>,
    seed: u64,
}

impl std::fmt::Display for Case {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { rows, hidden, ffn, experts, biased, gating, routing, quantized, fp8_block, held, .. } = self;
        write!(
            f,
            "{rows} rows of {hidden}, {experts} experts of {ffn} ({held:?} held), biased {biased}, quantized {quantized:?}, \
             FP8 blocks {fp8_block:?}, {gating:?}, {routing:?}"
        )
    }
}

fn checked<T>(result: distkv_compute::device::Result<T>) -> Result<T, String> {
    result.map_err(|e| e.to_string())
}

/// Loads one random `[rows, cols]` tensor of each of `types` as an expert's matrix.
fn quantized<D: TestDevice>(
    device: &mut D,
    random: &mut ChaCha8Rng,
    &Case { experts, fp8_block, .. }: &Case,
    (rows, cols): (usize, usize),
    types: &[DType],
) -> Result<D::Matrix, String> {
    let mut tensor = |dtype: DType| match TYPES.into_iter().find(|(known, _)| *known == dtype) {
        Some(layout) => (dtype, random_blocks(random, layout, rows * cols, 1.0), None),
        None => {
            let bytes = noise(random, rows * cols, 100.0).into_iter().map(distkv_compute::e4m3::from_f32).collect();
            let count = rows.div_ceil(fp8_block.0) * cols.div_ceil(fp8_block.1);
            (dtype, bytes, Some((0..count).map(|_| random.random_range(2e-4..2e-3)).collect::<Vec<f32>>()))
        }
    };
    let parts: Vec<_> = types.iter().map(|dtype| tensor(*dtype)).collect();
    let raw = parts.iter().map(|(dtype, bytes, scales)| {
        let scales = scales.as_deref().map(|values| Scales { block: fp8_block, values });
        RawTensor { dtype: *dtype, rows, cols, bytes, stored: None, scales }
    });
    checked(device.load_expert(0, experts, &raw.collect::<Vec<_>>()))
}

impl Case {
    fn random(random: &mut ChaCha8Rng, seed: u64) -> Self {
        let experts = *[2usize, 5, 8, 40, 160].choose(random).expect("not empty");
        let hidden = *[64usize, 96, 200, 320].choose(random).expect("not empty");
        let ffn = *[32usize, 72, 160].choose(random).expect("not empty");
        Self {
            rows: *[1usize, 2, 7, 33, 130, MAX_ROWS].choose(random).expect("not empty"),
            hidden,
            ffn,
            experts,
            biased: random.random(),
            gating: *[Gating::Silu, Gating::Gelu, Gating::Clamped, Gating::Limited(0.75)]
                .choose(random)
                .expect("not empty"),
            routing: Routing {
                chosen: random.random_range(1..=experts.min(6)),
                scoring: Scoring::sigmoid_if(random.random()),
                normalised: random.random(),
                scale: 1.5,
                groups: None,
            },
            quantized: (hidden.is_multiple_of(32) && ffn.is_multiple_of(32) && random.random())
                .then_some([DType::Mxfp4; 3]),
            fp8_block: (48, 128),
            held: None,
            seed,
        }
    }

    /// The layer's output, added to a residual stream of zeros.
    fn run<D: TestDevice>(&self, device: &mut D, pool: &KvPool) -> Result<Vec<f32>, String> {
        let mut random = ChaCha8Rng::seed_from_u64(self.seed);
        let hidden = self.hidden;
        let ffn = self.ffn;
        let rows = self.rows;
        let mut matrix = |device: &mut D, rows: usize, cols: usize| {
            let values = noise(&mut random, rows * cols, 2.0 / (cols as f32).sqrt());
            let bytes: Vec<u8> = values.iter().flat_map(|x| bf16::from_f32(*x).to_le_bytes()).collect();
            checked(device.load_matrix(&[RawTensor {
                dtype: DType::Bf16,
                rows,
                cols,
                bytes: &bytes,
                stored: None,
                scales: None,
            }]))
        };
        let output = matrix(device, hidden, hidden)?;
        let router = matrix(device, self.experts, hidden)?;
        let mut pairs = Vec::new();
        for _ in 0..self.experts {
            if self.quantized.is_none() {
                pairs.push((matrix(device, 2 * ffn, hidden)?, matrix(device, hidden, ffn)?));
            }
        }
        for types in self.quantized.iter().cycle().take(self.experts) {
            let gate_up = quantized(device, &mut random, self, (ffn, hidden), &types[..2])?;
            pairs.push((gate_up, quantized(device, &mut random, self, (hidden, ffn), &types[2..])?));
        }
        let mut random_vector = |device: &mut D, len: usize| {
            let values = noise(&mut random, len, 0.5);
            let bytes: &[u8] = bytemuck::cast_slice(&values);
            let part = RawTensor { dtype: DType::F32, rows: 1, cols: len, bytes, stored: None, scales: None };
            checked(device.load_vector(&[part]))
        };
        let norm = random_vector(device, hidden)?;
        let mut vector = |device: &mut D, len| self.biased.then(|| random_vector(device, len)).transpose();
        let [router_bias, correction, scales] =
            [vector(device, self.experts)?, vector(device, self.experts)?, vector(device, self.experts)?];
        let mut experts = Vec::new();
        for (gate_up, down) in pairs {
            let gate_up_bias = vector(device, 2 * ffn)?;
            let down_bias = vector(device, hidden)?;
            experts.push(Expert { gate_up, gate_up_bias, down, down_bias });
        }
        let gating = self.gating;
        let routing = self.routing;
        let held = self.held.clone().unwrap_or(0..self.experts);
        let layer = Experts {
            table: None,
            first_site: 0,
            router,
            router_bias,
            correction,
            scales,
            first: held.start,
            experts: experts.drain(held).collect(),
            total: self.experts,
            gating,
            routing,
        };
        checked(device.reserve_experts(MAX_ROWS, &layer))?;
        launch_log::take();
        let mut attended = checked(device.buffer(rows, hidden))?;
        let mut x = checked(device.buffer(rows, hidden))?;
        let mut residual = checked(device.buffer_f32(rows, hidden))?;
        let mut out = checked(device.buffer_f32(rows, hidden))?;
        device.put(&mut attended, &vec![0.0; rows * hidden]);
        // The RMS of these rows is 2, so normalizing them is exact and both devices select the same experts.
        let signs: Vec<f32> = (0..rows * hidden).map(|_| if random.random() { 2.0 } else { -2.0 }).collect();
        device.put(&mut residual, &signs);
        device.put(&mut out, &vec![0.0; rows * hidden]);
        let tokens = vec![0; rows];
        let slots: Vec<_> = (0..rows as u32)
            .map(|position| distkv_compute::device::RowSlot { position, block: 0, offset: 0 })
            .collect();
        let seqs = [distkv_compute::device::AttnSeq { row: 0, rows: rows as u32, position: 0, run: 0, runs: 0 }];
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
        assert!(matches!(checked(device.begin_step(&ROPE(8).into(), &step, pool, &[]))?, Pass::Run { .. }));
        // Call the kernels as a model does; see `FeedForward::begins_linear`.
        let next = Norm { weight: &norm, eps: 0.0 };
        if self.experts.is_multiple_of(4) {
            device.linear_add_norm(&attended, rows, &output, None, &mut residual, next, &mut x);
        } else {
            device.linear_add(&attended, rows, &output, None, &mut residual);
            device.rms_norm(&residual, rows, next, &mut x);
        }
        device.experts(&x, &x, rows, &layer, &mut out);
        checked(device.end_step())?;
        Ok(device.get(&out, rows, hidden))
    }
}

/// The first, middle and last experts of a layer, for the GEMV and the grouped GEMM kernels. With one row, some of them
/// have nothing to do.
fn parts(random: &mut ChaCha8Rng) -> impl Iterator<Item = Case> {
    let sizes = [(1, None), (33, Some([DType::Mxfp4; 3])), (130, None), (130, Some([DType::Mxfp4; 3]))];
    sizes.into_iter().flat_map(|size| [0..3, 3..5, 5..8].map(|held| (size, held))).map(|((rows, quantized), held)| {
        let any = Case::random(random, rows as u64);
        let routing = Routing { chosen: 2, ..any.routing };
        Case { quantized, rows, hidden: 64, ffn: 32, experts: 8, routing, held: Some(held), ..any }
    })
}

/// Random layers, with few and with many rows per expert.
pub fn experts(settings: &Settings) -> Result<String, String> {
    let mut random = ChaCha8Rng::seed_from_u64(3);
    let mut cases: Vec<_> = (0..16).map(|seed| (Case::random(&mut random, seed), Element::Bf16)).collect();
    // Row counts for the fused GEMV, the GEMV and the grouped GEMM kernels.
    for (i, (types, rows)) in MIXES.into_iter().flat_map(|types| [2, 33, 130].map(|rows| (types, rows))).enumerate() {
        let any = Case::random(&mut random, i as u64);
        let routing = Routing { chosen: 2, ..any.routing };
        let case = Case { quantized: Some(types), rows, hidden: 512, ffn: 256, experts: 4, routing, ..any };
        cases.push((case, [Element::Bf16, Element::F16][i % 2]));
    }
    // FP8 rows that end inside a chunk, and inside a strip: those are dequantized at load time.
    let any = Case::random(&mut random, 1);
    let routing = Routing { chosen: 2, ..any.routing };
    let case = Case { quantized: Some(MIXES[0]), rows: 7, hidden: 224, ffn: 80, experts: 5, routing, ..any };
    cases.push((case, Element::Bf16));
    // The routing of DeepSeek V2, whose groups straddle the lanes of a warp, and of V3.
    for (rows, experts, count, is_v3) in [(5, 160, 8, false), (4, 256, 8, true), (33, 12, 4, true), (130, 8, 4, false)]
    {
        let groups = Some(ExpertGroups { count, chosen: count / 2, by_top_two: is_v3 });
        let routing = Routing { chosen: 3, scoring: Scoring::sigmoid_if(is_v3), normalised: is_v3, scale: 2.5, groups };
        let any = Case::random(&mut random, rows as u64);
        let case = Case { quantized: None, rows, hidden: 64, ffn: 32, experts, biased: is_v3, routing, ..any };
        cases.push((case, Element::Bf16));
    }
    cases.extend(parts(&mut random).map(|case| (case, Element::Bf16)));
    if settings.is_short() {
        cases.retain(|(case, _)| case.rows * case.experts * case.hidden <= 70_000);
    }
    compare(settings, cases, |case| {
        case.routing.groups.is_some() || case.held.is_some() || case.quantized == Some(MIXES[0])
    })
}

/// Quantized layers with all features: repacking on the GPU, and on Hopper the tiled GEMV.
pub fn quantized_experts(settings: &Settings) -> Result<String, String> {
    let mut random = ChaCha8Rng::seed_from_u64(4);
    let sizes: &[_] = if settings.is_short() { &[(9, 3)] } else { &[(9, 40), (32, 8), (128, 5)] };
    let mut cases = Vec::new();
    for (i, (types, &(rows, experts))) in
        MIXES.iter().flat_map(|types| sizes.iter().map(move |it| (types, it))).enumerate()
    {
        let any = Case::random(&mut random, i as u64);
        let (hidden, ffn) = if types.iter().all(|dtype| dtype.block_len() <= 32) { (352, 96) } else { (256, 256) };
        let routing = Routing { chosen: 2, ..any.routing };
        let held = (i % 4 == 2).then_some(1..experts);
        let case = Case { quantized: Some(*types), rows, hidden, ffn, experts, routing, held, ..any };
        cases.push((case, [Element::Bf16, Element::F16][i % 2]));
    }
    compare(settings, cases, |_| true)
}

/// FP8 layers with fast math: cuBLASLt's grouped FP8 GEMM for every kind of scale, and the layers that must not use it.
pub fn fp8_experts(settings: &Settings) -> Result<String, String> {
    const WHOLE: usize = 1 << 20;
    let mut random = ChaCha8Rng::seed_from_u64(5);
    let mut case = |fp8_block, rows, (hidden, ffn), experts| {
        let any = Case::random(&mut random, (rows + hidden) as u64);
        let routing = Routing { chosen: 2, ..any.routing };
        Case { quantized: Some(MIXES[0]), fp8_block, rows, hidden, ffn, experts, biased: false, routing, ..any }
    };
    type Adjust = fn(&mut CudaOptions);
    let defaults: Adjust = |_| {};
    // Each case with its options, and whether it uses the grouped FP8 GEMM.
    let mut cases = vec![
        (case((128, 128), 130, (256, 256), 16), defaults, true),
        (Case { held: Some(2..5), ..case((128, 128), 131, (640, 128), 6) }, defaults, true),
        (case((1, WHOLE), 133, (256, 192), 3), defaults, true),
        (case((WHOLE, WHOLE), 129, (128, 128), 4), defaults, true),
        // Some experts have no row.
        (case((48, 128), 130, (128, 64), 100), |options| options.fp8_expert_rows = 1, true),
        (case((128, 128), 130, (128, 64), 17), defaults, false),
        (case((128, 128), 130, (640, 128), 2), |options| options.math = Math::Exact, false),
        (
            case((128, 128), 130, (128, 64), 2),
            |options| options.features = options.features.without(Feature::Fp8ExpertGemm),
            false,
        ),
        (case((128, 128), 130, (128, 64), 2), |options| options.host_experts = 1, false),
        (Case { biased: true, ..case((128, 128), 130, (128, 64), 2) }, defaults, false),
        (case((1, 32), 130, (384, 64), 2), defaults, false),
    ];
    // The GEMV kernels, on features whose scales take more than one load.
    for (block, rows) in [((128, 128), 2), ((128, 128), 12), ((1, 32), 2), ((1, 32), 12)] {
        cases.push((case(block, rows, (1408, 96), 2), defaults, false));
    }
    if !settings.is_short() {
        cases.push((case((128, 128), MAX_ROWS, (3072, 1024), 8), defaults, true));
        cases.push((case((1, WHOLE), MAX_ROWS, (2048, 768), 32), defaults, true));
    }
    let _log = LaunchLog::start();
    let mut in_fp8 = 0;
    let mut worst = 0f64;
    for (index, (case, adjust, expected)) in cases.iter().enumerate() {
        let element = [Element::Bf16, Element::F16][index % 2];
        let [got, want] = outputs(settings, case, element, true, |options| {
            options.math = Math::Fast;
            adjust(options);
        })?;
        let is_fp8 = launch_log::take().contains(&"cuBLASLt grouped");
        // The first case shows whether cuBLASLt has the GEMM.
        if is_fp8 != *expected && (is_fp8 || in_fp8 > 0) {
            return Err(format!("used the grouped FP8 GEMM: {is_fp8}: {case}"));
        }
        let (width, limit) = if is_fp8 { (case.hidden, FP8_LIMIT) } else { (want.len(), LIMIT) };
        for (got, want) in got.chunks(width).zip(want.chunks(width)) {
            let error = relative_error(got, want);
            if error.is_nan() || error >= limit {
                return Err(format!("differs by {error}: {case}, {element:?}"));
            }
            worst = worst.max(error);
        }
        in_fp8 += usize::from(is_fp8);
    }
    Ok(match in_fp8 {
        0 => format!("{SKIPPED}the grouped FP8 GEMM needs Hopper and cuBLASLt 13.8; the 16-bit kernels are right"),
        _ => format!("{} layers, {in_fp8} with the grouped FP8 GEMM, within {worst:.1e} of the CPU", cases.len()),
    })
}

/// The memory that the driver takes for a layer's experts, in host memory and on the GPU, against what their weights need.
pub fn memory(settings: &Settings) -> Result<String, String> {
    const MIB: usize = 1 << 20;
    // Each type with its bits per weight, scales included. The first shape is that of Qwen3.5-122B.
    let cases = [
        (DType::F8E4m3, 8.25, (3072, 1024), 8),
        (DType::Bf16, 16.0, (2048, 768), 2),
        (DType::Q6K, 10.0, (2048, 1024), 4),
    ];
    let options = CudaOptions::new(ordinal(settings)?, Element::Bf16, 16, 16);
    let options = CudaOptions { host_experts: 1, features: Features::ALL, ..options };
    let mut device = checked(CudaDevice::new(options))?;
    let mut ratios = Vec::new();
    for (layer, (dtype, bits, (hidden, ffn), experts)) in cases.into_iter().flat_map(|case| [(0, case), (1, case)]) {
        let bytes = vec![0; dtype.bytes(hidden * ffn).expect("whole blocks")];
        let values = vec![1.0; hidden * ffn / (128 * 128)];
        let scales = (dtype == DType::F8E4m3).then_some(Scales { block: (128, 128), values: &values });
        let tensor = |rows, cols| RawTensor { dtype, rows, cols, bytes: &bytes, stored: None, scales };
        let mut matrices = Vec::new();
        for _ in 0..experts {
            matrices.push(checked(device.load_expert(layer, experts, &[tensor(ffn, hidden); 2]))?);
            matrices.push(checked(device.load_expert(layer, experts, &[tensor(hidden, ffn)]))?);
        }
        checked(device.finish_loading())?;
        let allocations: BTreeMap<_, _> = matrices.iter().map(|matrix| matrix.allocation()).collect();
        let rounded = |&bytes: &usize| if bytes < MIB { bytes } else { bytes.next_multiple_of(2 * MIB) };
        let allocated = allocations.values().map(rounded).sum::<usize>();
        let needed = (3 * hidden * ffn * experts) as f64 * bits / 8.0;
        let ratio = allocated as f64 / needed;
        if !(1.0..=1.03).contains(&ratio) {
            return Err(format!(
                "{dtype} experts of layer {layer} take {allocated} bytes, {ratio:.3} times their {needed}"
            ));
        }
        ratios.push(format!("{dtype} {ratio:.3}"));
    }
    ratios.dedup();
    Ok(format!("allocated / needed bytes: {}", ratios.join(", ")))
}

/// The output of `case` on the GPU and on the CPU.
fn outputs(
    settings: &Settings,
    case: &Case,
    element: Element,
    has_all_features: bool,
    adjust: impl FnOnce(&mut CudaOptions),
) -> Result<[Vec<f32>; 2], String> {
    let kv = KvShape { layers: 1, kv_heads: 1, head_dim: 16, block_tokens: 16, dtype: KvDtype::Bf16 };
    let host = KvPool::new(kv, 1).map_err(|e| e.to_string())?;
    let options = CpuOptions { pin: false, math: Math::Exact, max_rows: MAX_ROWS, ..CpuOptions::default() };
    let want = case.run(&mut checked(CpuDevice::new(options))?, &host)?;
    // Use a fresh device: its choice of kernels depends on all weights that it has loaded.
    let mut options = CudaOptions::new(ordinal(settings)?, element, MAX_ROWS, 256);
    options.features = if has_all_features { Features::ALL } else { Features::BASIC };
    adjust(&mut options);
    let mut device = checked(CudaDevice::new(options))?;
    let dtype = if element == Element::F16 { KvDtype::F16 } else { KvDtype::Bf16 };
    let gpu_pool = checked(device.pool(KvShape { dtype, ..kv }, 1))?;
    Ok([case.run(&mut device, &gpu_pool)?, want])
}

/// Runs `cases` on the CPU and on the GPU, with the basic features unless `has_all_features`.
fn compare(
    settings: &Settings,
    cases: Vec<(Case, Element)>,
    has_all_features: fn(&Case) -> bool,
) -> Result<String, String> {
    let count = cases.len();
    let mut worst = 0f64;
    for (case, element) in cases {
        let [got, want] = outputs(settings, &case, element, has_all_features(&case), |_| {})?;
        let error = relative_error(&got, &want);
        if error.is_nan() || error >= LIMIT {
            return Err(format!("differs by {error}: {case}, {element:?}"));
        }
        worst = worst.max(error);
    }
    Ok(format!("{count} random layers, within {worst:.1e} of the CPU"))
}
