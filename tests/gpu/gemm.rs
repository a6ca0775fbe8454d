//! GEMMs on the GPU with weights of any type, against f64 arithmetic.

use distkv_compute::device::cpu::Math;
use distkv_compute::device::cpu::reference::linear;
use distkv_compute::device::prelude::*;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_compute::device::{AttnSeq, HeadRows, Norm, RowSlot, StepImages, StepInput};
use distkv_cuda::fp8_trial::Trial;
use distkv_cuda::{Buffer, CudaDevice, CudaOptions, Element, Features, Matrix, Vector};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvShape};
use half::{bf16, f16};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::Settings;
use crate::kernels::{MAX_ROWS, ROPE, ordinal, relative_error};

/// `x · Wᵀ + bias`, in f64.
fn matmul(x: &[f32], w: &[f32], cols: usize, bias: Option<&[f32]>) -> Vec<f32> {
    std::thread::scope(|scope| {
        let rows = Vec::from_iter(x.chunks_exact(cols).map(|x| scope.spawn(move || linear(x, w, cols, bias))));
        rows.into_iter().flat_map(|row| row.join().expect("the reference does not panic")).collect()
    })
}

/// The FP8 kernel paths that `device` has used. Fails if one did not pass its self-test.
pub fn fp8_paths(device: &mut CudaDevice) -> Result<Vec<String>, String> {
    let used = device.trials().into_iter().filter(|(_, trial)| *trial != Trial::Pending);
    used.map(|(path, trial)| match trial {
        Trial::Passed => Ok(format!("{path:?}")),
        _ => Err(format!("the FP8 path {path:?} failed its self-test")),
    })
    .collect()
}

/// A device whose GEMMs are checked.
pub struct GemmCheck {
    pub device: CudaDevice,
    pub element: Element,
    /// The device has all features.
    has_all_features: bool,
    pool: KvPool,
    /// The most rows that the small-batch kernels take, and the error limit of their f32 output.
    small_batch: (usize, f64),
    /// Extra error allowed for larger batches, whose activations may be quantized to FP8.
    fp8_error: f64,
    /// The largest error so far of f32 output and of 16-bit output.
    pub worst: (f64, f64),
}

impl GemmCheck {
    pub fn new(settings: &Settings, element: Element, math: Math, small_batch: (usize, f64)) -> Result<Self, String> {
        Self::with_kernels(settings, (element, math), true, small_batch)
    }

    /// A device with the basic features, or with all.
    pub fn with_kernels(
        settings: &Settings,
        (element, math): (Element, Math),
        has_all_features: bool,
        small_batch: (usize, f64),
    ) -> Result<Self, String> {
        let options = CudaOptions::new(ordinal(settings)?, element, MAX_ROWS, 256);
        let options =
            CudaOptions { math, features: if has_all_features { Features::ALL } else { Features::BASIC }, ..options };
        let device = CudaDevice::new(options).map_err(|e| e.to_string())?;
        let dtype = if element == Element::Bf16 { KvDtype::Bf16 } else { KvDtype::F16 };
        let kv = KvShape { layers: 1, kv_heads: 1, head_dim: 16, block_tokens: 16, dtype };
        // Quantizing activations to FP8 costs about 2.5%.
        let fp8_error = if math == Math::Fast { 4e-2 } else { 0.0 };
        let pool = device.pool(kv, 4).map_err(|e| e.to_string())?;
        Ok(Self { device, element, has_all_features, pool, small_batch, fp8_error, worst: (0.0, 0.0) })
    }

    fn buffer(&mut self, rows: usize, cols: usize, is_f32: bool, values: Option<&[f32]>) -> Result<Buffer, String> {
        let buffer = if is_f32 { self.device.buffer_f32(rows, cols) } else { self.device.buffer(rows, cols) };
        let mut buffer = buffer.map_err(|e| e.to_string())?;
        if let Some(values) = values {
            self.device.upload(&mut buffer, values).map_err(|e| e.to_string())?;
        }
        Ok(buffer)
    }

    fn vector(&mut self, values: &[f32]) -> Result<Vector, String> {
        let bytes = bytemuck::cast_slice(values);
        let raw = RawTensor { dtype: DType::F32, rows: 1, cols: values.len(), bytes, stored: None, scales: None };
        self.device.load_vector(&[raw]).map_err(|e| e.to_string())
    }

    /// The relative error of a buffer's rows; fails above `limit`.
    fn compare(&mut self, what: &str, buffer: &Buffer, rows: usize, want: &[f32], limit: f64) -> Result<f64, String> {
        let mut got = vec![0.0; want.len()];
        self.device.download(buffer, rows, &mut got).map_err(|e| e.to_string())?;
        let error = relative_error(&got, want);
        let close = error < limit;
        if close { Ok(error) } else { Err(format!("{what}: differs by {error}")) }
    }

    fn begin_step(&mut self, tokens: &[u32]) -> Result<(), String> {
        let rows = tokens.len() as u32;
        let slots: Vec<_> = (0..rows).map(|position| RowSlot { position, block: 0, offset: 0 }).collect();
        let step = StepInput {
            tokens,
            slots: &slots,
            seqs: &[AttnSeq { row: 0, rows, position: 0, run: 0, runs: 0 }],
            runs: &[],
            decoding: 0,
            eager: false,
            logit_rows: &[],
            local_groups: &[],
            images: StepImages::NONE,
            adapters: &[],
            head: HeadRows::NONE,
        };
        self.device.begin_step(&ROPE(8).into(), &step, &self.pool, &[]).map(drop).map_err(|e| e.to_string())
    }

    /// Loads a matrix, and returns its rows `features` as the GPU dequantizes them.
    pub fn read_back(&mut self, raw: &[RawTensor<'_>], features: &[u32]) -> Result<Vec<f32>, String> {
        let table = self.device.load_matrix(raw).map_err(|e| e.to_string())?;
        self.begin_step(features)?;
        let mut out = self.buffer(features.len(), raw[0].cols, true, None)?;
        self.device.embed(&table, &mut out);
        self.device.end_step().map_err(|e| e.to_string())?;
        let mut values = vec![0.0; features.len() * raw[0].cols];
        self.device.download(&out, features.len(), &mut values).map_err(|e| e.to_string())?;
        Ok(values)
    }

    /// Checks lookups in an embedding table whose dequantized weights are `w`.
    pub fn table(&mut self, random: &mut ChaCha8Rng, raw: &RawTensor<'_>, w: &[f32]) -> Result<(), String> {
        let tokens: Vec<u32> = (0..5).map(|_| random.random_range(0..raw.rows as u32)).collect();
        let row = |token: &u32| &w[*token as usize * raw.cols..][..raw.cols];
        let want: Vec<f32> = tokens.iter().flat_map(row).copied().collect();
        let error = relative_error(&self.read_back(&[*raw], &tokens)?, &want);
        if error >= self.small_batch.1 {
            return Err(format!("embedding of {}: differs by {error}", raw.dtype));
        }
        if !self.has_all_features {
            return Ok(());
        }
        // As a tensor-parallel rank's table, it begins after one of the tokens.
        let table = self.device.load_matrix(&[*raw]).map_err(|e| e.to_string())?;
        self.begin_step(&tokens)?;
        let mut part = self.buffer(5, raw.cols, true, None)?;
        let first = tokens[0] + 1;
        self.device.embed_part(&table, first as usize, &mut part);
        self.device.end_step().map_err(|e| e.to_string())?;
        let zeros = vec![0.0; raw.cols];
        let rows = tokens.iter().flat_map(|token| token.checked_sub(first).map_or(&zeros[..], |index| row(&index)));
        let want: Vec<f32> = rows.copied().collect();
        self.compare(&format!("part of an embedding of {}", raw.dtype), &part, 5, &want, self.small_batch.1).map(drop)
    }

    /// Checks every epilogue of a GEMM of `rows` rows with a matrix whose dequantized weights are `w`.
    pub fn case(
        &mut self,
        random: &mut ChaCha8Rng,
        rows: usize,
        raw: &[RawTensor<'_>],
        w: &[f32],
        what: &str,
    ) -> Result<(), String> {
        let outs = raw.iter().map(|part| part.rows).sum::<usize>();
        let cols = raw[0].cols;
        let what = format!("{:?}, {rows} rows, {cols} in, {what}", self.element);
        let matrix: Matrix = self.device.load_matrix(raw).map_err(|e| e.to_string())?;
        let round = |x: f32| match self.element {
            Element::Bf16 => bf16::from_f32(x).to_f32(),
            Element::F16 => f16::from_f32(x).to_f32(),
        };
        let x: Vec<f32> = (0..rows * cols).map(|_| round(random.random_range(-1.0..1.0))).collect();
        let before: Vec<f32> = (0..rows * outs).map(|_| random.random_range(-1.0..1.0)).collect();
        let bias: Option<Vec<f32>> =
            random.random_bool(0.5).then(|| (0..outs).map(|_| random.random_range(-1.0..1.0)).collect());
        let vector = bias.as_deref().map(|bias| self.vector(bias)).transpose()?;
        self.begin_step(&vec![0; rows])?;

        // For large batches the weights are dequantized to 16 bits, which rounds them. 16-bit output is always rounded.
        let (small_rows, small_batch) = self.small_batch;
        let (f32_limit, half_limit) = match (self.element, rows > small_rows) {
            (Element::Bf16, true) => (4e-3 + self.fp8_error, 6e-3 + self.fp8_error),
            (Element::Bf16, false) => (small_batch, 4e-3 + small_batch),
            (Element::F16, true) => (1e-3 + small_batch + self.fp8_error, 1e-3 + small_batch + self.fp8_error),
            (Element::F16, false) => (small_batch, 6e-4 + small_batch),
        };
        let input = self.buffer(rows, cols, false, Some(&x))?;
        let want = matmul(&x, w, cols, bias.as_deref());
        let mut out = self.buffer(rows, outs, false, None)?;
        self.device.linear(&input, rows, &matrix, vector.as_ref(), &mut out);
        let error = self.compare(&format!("linear: {what}"), &out, rows, &want, half_limit)?;
        self.worst.1 = self.worst.1.max(error);
        let plain = matmul(&x, w, cols, None);
        let mut logits = self.buffer(rows, outs, true, None)?;
        self.device.linear(&input, rows, &matrix, None, &mut logits);
        self.compare(&format!("logits: {what}"), &logits, rows, &plain, f32_limit)?;
        let mut residual = self.buffer(rows, outs, true, Some(&before))?;
        self.device.linear_add(&input, rows, &matrix, vector.as_ref(), &mut residual);
        let added: Vec<f32> = want.iter().zip(&before).map(|(a, b)| a + b).collect();
        // With a bias and a large batch, the GEMM's output is rounded before it is added.
        let limit = if bias.is_some() && rows > small_rows { half_limit } else { f32_limit };
        let error = self.compare(&format!("linear_add: {what}"), &residual, rows, &added, limit)?;
        if rows <= small_rows {
            self.worst.0 = self.worst.0.max(error);
        }
        // With fewer rows, the next GEMM finishes the norm.
        if rows > 32 {
            let weights = &before[..outs];
            let eps = 0.1;
            let norm = Norm { weight: &self.vector(weights)?, eps };
            let mut residual = self.buffer(rows, outs, true, Some(&before))?;
            self.device.linear_add_norm(&input, rows, &matrix, vector.as_ref(), &mut residual, norm, &mut out);
            let normed = added.chunks_exact(outs).flat_map(|row| {
                let root = (row.iter().map(|x| x * x).sum::<f32>() / outs as f32 + eps).sqrt();
                row.iter().zip(weights).map(move |(x, weight)| x / root * weight)
            });
            self.compare(
                &format!("linear_add_norm: {what}"),
                &out,
                rows,
                &normed.collect::<Vec<_>>(),
                2.0 * half_limit,
            )?;
        }
        if outs.is_multiple_of(2) {
            let half = outs / 2;
            let mut gate_up = self.buffer(rows, outs, false, None)?;
            let mut activated = self.buffer(rows, half, false, None)?;
            self.device.linear_swiglu(&input, rows, &matrix, vector.as_ref(), &mut gate_up, &mut activated);
            let silu = |g: f32| g / (1.0 + (-g).exp());
            let gated: Vec<f32> = want
                .chunks_exact(outs)
                .flat_map(|row| row[..half].iter().zip(&row[half..]).map(|(g, u)| silu(*g) * u).collect::<Vec<_>>())
                .collect();
            self.compare(&format!("linear_swiglu: {what}"), &activated, rows, &gated, 4.0 * half_limit)?;
        }
        self.device.end_step().map_err(|e| e.to_string())
    }
}
