//! Mixture-of-experts layers on the GPU against the CPU device.

use distkv::device::cpu::{CpuDevice, CpuOptions, Math};
use distkv::device::cuda::Element;
use distkv::device::experts::{Expert, Experts, Gating, Routing};
use distkv::device::tensor::{DType, RawTensor};
use distkv::device::{Norm, Pass, StepInput};
use distkv::kv::pool::KvPool;
use distkv::kv::rblock::{KvDtype, KvShape};
use distkv::self_test::weights::{TYPES, random_blocks};
use half::bf16;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::Settings;
use crate::kernels::{ROPE, TestDevice, gpu, noise, relative_error};

const MAX_ROWS: usize = 400;

/// Types of the gate, up and down projections that cover every quantized layout. In the last, gate and up differ.
const MIXES: [[DType; 3]; 4] = [
    [DType::Q4K, DType::Q4K, DType::Q6K],
    [DType::Mxfp4, DType::Mxfp4, DType::Nvfp4],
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
    seed: u64,
}

fn checked<T>(result: distkv::device::Result<T>) -> Result<T, String> {
    result.map_err(|e| e.to_string())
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
            gating: *[Gating::Silu, Gating::Gelu, Gating::Clamped].choose(random).expect("not empty"),
            routing: Routing {
                chosen: random.random_range(1..=experts.min(6)),
                logistic: random.random(),
                normalised: random.random(),
                scale: 1.5,
                groups: None,
            },
            quantized: (hidden.is_multiple_of(32) && ffn.is_multiple_of(32) && random.random())
                .then_some([DType::Mxfp4; 3]),
            seed,
        }
    }

    /// The layer's output, added to a residual stream of zeros.
    fn run<D: TestDevice>(&self, device: &mut D, pool: &KvPool) -> Result<Vec<f32>, String> {
        let mut random = ChaCha8Rng::seed_from_u64(self.seed);
        let (hidden, ffn, rows) = (self.hidden, self.ffn, self.rows);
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
        let (output, router) = (matrix(device, hidden, hidden)?, matrix(device, self.experts, hidden)?);
        let mut pairs = Vec::new();
        for _ in 0..self.experts {
            if self.quantized.is_none() {
                pairs.push((matrix(device, 2 * ffn, hidden)?, matrix(device, hidden, ffn)?));
            }
        }
        let mut quantized = |device: &mut D, rows: usize, cols: usize, types: &[DType]| {
            let types = types.iter().flat_map(|dtype| TYPES.into_iter().find(|(known, _)| known == dtype));
            let parts: Vec<_> =
                types.map(|layout| (layout.0, random_blocks(&mut random, layout, rows * cols, 1.0))).collect();
            let raw = parts.iter().map(|(dtype, bytes)| RawTensor {
                dtype: *dtype,
                rows,
                cols,
                bytes,
                stored: None,
                scales: None,
            });
            checked(device.load_expert(0, &raw.collect::<Vec<_>>()))
        };
        for types in self.quantized.iter().cycle().take(self.experts) {
            pairs.push((quantized(device, ffn, hidden, &types[..2])?, quantized(device, hidden, ffn, &types[2..])?));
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
            let (gate_up_bias, down_bias) = (vector(device, 2 * ffn)?, vector(device, hidden)?);
            experts.push(Expert { gate_up, gate_up_bias, down, down_bias });
        }
        let (gating, routing) = (self.gating, self.routing);
        let layer = Experts { router, router_bias, correction, scales, experts, gating, routing };
        checked(device.reserve_experts(MAX_ROWS, &layer))?;
        let (mut attended, mut x) = (checked(device.buffer(rows, hidden))?, checked(device.buffer(rows, hidden))?);
        let (mut residual, mut out) =
            (checked(device.buffer_f32(rows, hidden))?, checked(device.buffer_f32(rows, hidden))?);
        device.put(&mut attended, &vec![0.0; rows * hidden]);
        // The RMS of these rows is 2, so normalizing them is exact and both devices select the same experts.
        let signs: Vec<f32> = (0..rows * hidden).map(|_| if random.random() { 2.0 } else { -2.0 }).collect();
        device.put(&mut residual, &signs);
        device.put(&mut out, &vec![0.0; rows * hidden]);
        let tokens = vec![0; rows];
        let slots: Vec<_> =
            (0..rows as u32).map(|position| distkv::device::RowSlot { position, block: 0, offset: 0 }).collect();
        let seqs = [distkv::device::AttnSeq { row: 0, rows: rows as u32, position: 0, run: 0, runs: 0 }];
        let step = StepInput {
            tokens: &tokens,
            slots: &slots,
            seqs: &seqs,
            runs: &[],
            decoding: 0,
            logit_rows: &[],
            local_groups: &[],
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

/// Random layers, with few and with many rows per expert.
pub fn experts(settings: &Settings) -> Result<String, String> {
    let mut random = ChaCha8Rng::seed_from_u64(3);
    let kv = KvShape { layers: 1, kv_heads: 1, head_dim: 16, block_tokens: 16, dtype: KvDtype::Bf16 };
    let host = KvPool::new(kv, 1).map_err(|e| e.to_string())?;
    let mut worst = 0f64;
    let mut cases: Vec<_> = (0..16).map(|seed| (Case::random(&mut random, seed), Element::Bf16)).collect();
    // Row counts for the fused GEMV, the GEMV and the grouped GEMM kernels.
    for (i, (types, rows)) in MIXES.into_iter().flat_map(|types| [2, 33, 130].map(|rows| (types, rows))).enumerate() {
        let any = Case::random(&mut random, i as u64);
        let routing = Routing { chosen: 2, ..any.routing };
        let case = Case { quantized: Some(types), rows, hidden: 512, ffn: 256, experts: 4, routing, ..any };
        cases.push((case, [Element::Bf16, Element::F16][i % 2]));
    }
    if settings.is_short() {
        cases.retain(|(case, _)| case.rows * case.experts * case.hidden <= 70_000);
    }
    let count = cases.len();
    for (case, element) in cases {
        let options = CpuOptions { pin: false, math: Math::Exact, max_rows: MAX_ROWS, ..CpuOptions::default() };
        let mut cpu = checked(CpuDevice::new(options))?;
        let want = case.run(&mut cpu, &host)?;
        // Use a fresh device: its choice of kernels depends on all weights that it has loaded.
        let mut device = gpu(settings, element)?;
        let dtype = if element == Element::F16 { KvDtype::F16 } else { KvDtype::Bf16 };
        let gpu_pool = checked(device.pool(KvShape { dtype, ..kv }, 1))?;
        let error = relative_error(&case.run(&mut device, &gpu_pool)?, &want);
        let close = error < 1.5e-2;
        if !close {
            let Case { rows, hidden, ffn, experts, biased, gating, routing, quantized, .. } = case;
            return Err(format!(
                "differs by {error}: {rows} rows of {hidden}, {experts} experts of {ffn}, biased {biased}, \
                 quantized {quantized:?}, {element:?}, {gating:?}, {routing:?}"
            ));
        }
        worst = worst.max(error);
    }
    Ok(format!("{count} random layers, within {worst:.1e} of the CPU"))
}
