//! FP8 weights: GEMM kernels against f64 arithmetic, and whole models against the f32 reference.

use std::collections::BTreeSet;

use distkv_compute::device::cpu::Math;
use distkv_compute::device::tensor::{DType, RawTensor, Scales};
use distkv_compute::e4m3;
use distkv_cuda::Element;
use distkv_model::synth::Scaling;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::cases::all;
use crate::gemm::{GemmCheck, fp8_paths};
use crate::goldens::{Placement, end_to_end};
use crate::models::{Format, Model};
use crate::{Settings, layers};

/// FP8 weights `[rows, cols]` with their scales.
struct Part {
    rows: usize,
    cols: usize,
    codes: Vec<u8>,
    block: (usize, usize),
    scales: Vec<f32>,
}

impl Part {
    fn new(random: &mut ChaCha8Rng, rows: usize, cols: usize) -> Self {
        let block = *[(rows, cols), (1, cols), (128, 128)].choose(random).expect("not empty");
        Self::with_scales(random, rows, cols, block)
    }

    /// Has one scale per `block` of (rows, columns).
    fn with_scales(random: &mut ChaCha8Rng, rows: usize, cols: usize, block: (usize, usize)) -> Self {
        let scales = rows.div_ceil(block.0) * cols.div_ceil(block.1);
        let large = random.random_bool(0.3);
        let mut codes: Vec<u8> = (0..rows * cols)
            .map(|_| match random.random::<u8>() {
                code if code & 0x7f == 0x7f => code ^ 1,
                // Usually avoid the largest values, which would hide errors in all others.
                code if !large && code & 0x78 > 0x48 => code & 0xbf,
                code => code,
            })
            .collect();
        // One row each of zeros, of the smallest magnitude and of the largest.
        for code in [0x00, 0x81, 0x7e] {
            let row = random.random_range(0..rows);
            codes[row * cols..(row + 1) * cols].fill(code);
        }
        let scales = (0..scales).map(|_| random.random_range(0.5f32..2.0) / 64.0 / (cols as f32).sqrt()).collect();
        Self { rows, cols, codes, block, scales }
    }

    fn raw(&self) -> RawTensor<'_> {
        let scales = Some(Scales { block: self.block, values: &self.scales });
        RawTensor { dtype: DType::F8E4m3, rows: self.rows, cols: self.cols, bytes: &self.codes, stored: None, scales }
    }

    fn values(&self) -> Vec<f32> {
        let scales_per_row = self.cols.div_ceil(self.block.1);
        let value = |i: usize| {
            let row = i / self.cols;
            let col = i % self.cols;
            let scale = self.scales[row / self.block.0 * scales_per_row + col / self.block.1];
            e4m3::to_f32(self.codes[i]) * scale
        };
        (0..self.codes.len()).map(value).collect()
    }
}

fn kernels(settings: &Settings) -> Result<String, String> {
    let mut random = ChaCha8Rng::seed_from_u64(8);
    let cases = if settings.is_short() { 3 } else { 48 };
    let mut count = 0;
    let mut worst = (0f64, 0f64);
    let mut paths = BTreeSet::new();
    let kinds = [Math::Exact, Math::Fast].into_iter().flat_map(|math| [(Element::Bf16, math), (Element::F16, math)]);
    for (element, math) in kinds {
        let mut check = GemmCheck::new(settings, element, math, (32, 1e-5))?;
        let mut case = |random: &mut ChaCha8Rng, rows, parts: &[Part]| {
            let raw: Vec<RawTensor<'_>> = parts.iter().map(Part::raw).collect();
            let w: Vec<f32> = parts.iter().flat_map(Part::values).collect();
            let blocks = parts.iter().map(|p| (p.rows, p.block)).collect::<Vec<_>>();
            check.case(random, rows, &raw, &w, &format!("parts {blocks:?}"))
        };
        let rows = [1, 2, 5, 8, 9, 13, 16, 17, 24, 32, 33, 40, 64, 96, 97, 200, 500];
        for _ in 0..cases {
            let rows = *rows.choose(&mut random).expect("not empty");
            let cols = *[16, 64, 80, 128, 144, 256, 1040, 2048].choose(&mut random).expect("not empty");
            let parts: Vec<Part> = (0..random.random_range(1..4))
                .map(|_| {
                    let outs = *[1, 7, 32, 50, 64, 128, 200, 512].choose(&mut random).expect("not empty");
                    Part::new(&mut random, outs, cols)
                })
                .collect();
            case(&mut random, rows, &parts)?;
            // Two equal halves of whole tiles, as in a fused gate and up projection.
            let outs = *[16, 48, 64, 144, 256].choose(&mut random).expect("not empty");
            let parts = [Part::new(&mut random, outs, cols), Part::new(&mut random, outs, cols)];
            case(&mut random, rows, &parts)?;
            count += 2;
        }
        // Shapes that cuBLASLt multiplies in FP8.
        for block in [(1, 384), (128, 128)] {
            let part = Part::with_scales(&mut random, 256, 384, block);
            case(&mut random, 96, &[part])?;
            count += 1;
        }
        worst = (worst.0.max(check.worst.0), worst.1.max(check.worst.1));
        paths.extend(fp8_paths(&mut check.device)?);
    }
    let (f32_error, half_error) = worst;
    Ok(format!(
        "{count} random GEMMs, FP8 paths {paths:?}, f32 output within {f32_error:.1e}, 16-bit within {half_error:.1e}"
    ))
}

pub fn fp8(settings: &Settings) -> Result<String, String> {
    let kernels = kernels(settings)?;
    let models = match settings.models[..] {
        [] => ["llama-biases", "qwen2", "qwen3", "fused"].map(Model::named).into(),
        _ => Model::selected(settings),
    };
    let mut by_layer = Vec::new();
    for scaling in [Scaling::Tensor, Scaling::Channel, Scaling::Block] {
        // Fast math takes the kernels of exact math too, in its small steps.
        for math in [Math::Fast, Math::Exact].into_iter().take(if settings.is_short() { 1 } else { 2 }) {
            by_layer.push(layers::check(settings, &models, Format::fp8_weights(scaling, math)));
        }
    }
    all(by_layer)?;
    let format = Format::fp8_weights(Scaling::Block, Math::Exact);
    Ok(format!("{kernels}; {}", end_to_end(settings, &models, format, Placement::Local)?))
}
