//! Tests the int8 matmul kernels of every instruction set against an f64 matmul of the quantized activations.

use std::ops::Range;

use proptest::prelude::*;

use super::activations::{self, Block};
use super::dot::DotIsa;
use super::layout::BLOCK;
use super::matmul_tests::{DTYPES, noise, raw};
use super::*;
use crate::device::prelude::*;
use crate::device::tensor::DType;
use crate::device::tensor::RawTensor;

/// All dtypes except the floats.
const QUANTIZED: &[DType] = DTYPES.split_at(3).1;

const INT8_ISAS: [DotIsa; 5] = [DotIsa::Avx512Vnni, DotIsa::Avx512, DotIsa::AvxVnni, DotIsa::Avx2, DotIsa::Plain];

/// The int8 instruction sets available on this machine.
fn all() -> Vec<DotIsa> {
    INT8_ISAS.into_iter().filter(|d| d.available()).collect()
}

/// The kernel tests loop over the instruction sets of this machine. The summary of `scripts/test` repeats the lines
/// that this test prints about the others.
#[test]
fn the_instruction_sets_in_use_are_tested_and_the_missing_ones_are_named() {
    let missing = INT8_ISAS.into_iter().filter(|d| !d.available()).map(|d| format!("{d:?}"));
    for name in missing.chain((!amx::available()).then(|| "Amx".into())) {
        println!("not tested: the CPU kernels for {name}, which this processor lacks");
    }
    let isa = Isa::detect().unwrap();
    assert!(simd::tests::isas().contains(&isa));
    assert!(DotIsa::of(isa).is_none_or(|dots| all().contains(&dots)));
}

fn isa_of(dots: DotIsa) -> Isa {
    match dots {
        DotIsa::Avx512Vnni | DotIsa::Avx512 => Isa::Avx512,
        DotIsa::AvxVnni | DotIsa::Avx2 => Isa::Avx2,
        DotIsa::Plain => Isa::Portable,
    }
}

struct Case {
    parts: Vec<(DType, usize, Vec<u8>)>,
    cols: usize,
    x: Vec<f32>,
    bias: bool,
    add: bool,
    threads: usize,
}

impl Case {
    fn tensors(&self) -> Vec<RawTensor<'_>> {
        let Self { parts, cols, .. } = self;
        parts
            .iter()
            .map(|(dtype, rows, bytes)| RawTensor {
                dtype: *dtype,
                rows: *rows,
                cols: *cols,
                bytes,
                stored: None,
                scales: None,
            })
            .collect()
    }

    fn outs(&self) -> usize {
        self.parts.iter().map(|p| p.1).sum()
    }

    fn bias(&self) -> Option<Vec<f32>> {
        self.bias.then(|| noise(7, self.outs()))
    }

    /// Runs the matmul on a range of the rows.
    fn run(&self, dots: DotIsa, rows: Range<usize>) -> Vec<f32> {
        let Self { cols, threads, .. } = *self;
        let isa = Some(isa_of(dots));
        let mut device = CpuDevice::new(CpuOptions {
            threads,
            pin: false,
            math: Math::Fast,
            batch_invariant: false,
            max_rows: 96,
            isa,
        })
        .unwrap();
        device.matmul.dots = Some(dots);
        device.matmul.amx = false;
        let matrix = device.load_matrix(&self.tensors()).unwrap();
        let mut x = device.buffer(rows.len(), cols).unwrap();
        x.as_mut_slice().copy_from_slice(&self.x[rows.start * cols..rows.end * cols]);
        let mut out = device.buffer(rows.len(), matrix.outs()).unwrap();
        let bias = self.bias().map(Vector::new);
        if self.add {
            out.as_mut_slice().fill(0.5);
            device.linear_add(&x, rows.len(), &matrix, bias.as_ref(), &mut out);
        } else {
            out.as_mut_slice().fill(f32::NAN);
            device.linear(&x, rows.len(), &matrix, bias.as_ref(), &mut out);
        }
        out.as_slice().to_vec()
    }

    fn rows(&self) -> usize {
        self.x.len() / self.cols
    }

    /// Expected outputs in f64 from the quantized activations, each with the sum of its terms' magnitudes.
    fn want(&self) -> Vec<(f64, f64)> {
        let w: Vec<f32> = self.tensors().iter().flat_map(reference::dequantize).collect();
        let x: Vec<f64> = quantize(DotIsa::Plain, &self.x)
            .iter()
            .flat_map(|b| b.codes.map(|code| f64::from(code) * f64::from(b.scale)))
            .collect();
        let bias = self.bias();
        let mut want = Vec::new();
        for x in x.chunks_exact(self.cols) {
            for (o, w) in w.chunks_exact(self.cols).enumerate() {
                let products = x.iter().zip(w).map(|(x, w)| x * f64::from(*w));
                let extra = bias.as_ref().map_or(0.0, |b| f64::from(b[o])) + if self.add { 0.5 } else { 0.0 };
                let sum: f64 = products.clone().sum::<f64>() + extra;
                want.push((sum, products.map(f64::abs).sum::<f64>() + extra.abs()));
            }
        }
        want
    }

    /// Checks every instruction set against the f64 result.
    fn check(&self) {
        let want = self.want();
        for dots in all() {
            let got = self.run(dots, 0..self.rows());
            for (i, (got, (want, scale))) in got.iter().zip(&want).enumerate() {
                let error = (f64::from(*got) - want).abs();
                // Zero points and minima cancel against the quantized weights, so terms can be several times the sum.
                assert!(
                    error <= 1e-5 * scale + 1e-35,
                    "{dots:?} element {i}: got {got}, expected {want}, magnitude {scale}"
                );
            }
        }
    }
}

fn quantize(isa: DotIsa, x: &[f32]) -> Vec<Block> {
    let mut out = vec![bytemuck::Zeroable::zeroed(); x.len() / BLOCK];
    activations::quantize(isa, x, &mut out);
    out
}

fn parts(kinds: &[(usize, usize)], blocks: usize, seed: u64) -> (Vec<(DType, usize, Vec<u8>)>, usize) {
    let longest = kinds.iter().map(|k| QUANTIZED[k.0].block_len()).max().unwrap();
    let cols = blocks * longest;
    let of = |(i, &(kind, outs)): (usize, &(usize, usize))| {
        (QUANTIZED[kind], outs, raw(QUANTIZED[kind], outs, cols, seed + i as u64))
    };
    (kinds.iter().enumerate().map(of).collect(), cols)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(60) })]

    #[test]
    fn int8_matmul_matches_reference_on_quantized_activations(
        kinds in prop::collection::vec((0..QUANTIZED.len(), 1usize..70), 1..4),
        blocks in 1usize..5,
        rows in 1usize..20,
        threads in 1usize..4,
        bias: bool,
        add: bool,
        seed in 0u64..1 << 40,
    ) {
        let (parts, cols) = parts(&kinds, blocks, seed);
        Case { parts, cols, x: noise(seed + 9, rows * cols), bias, add, threads }.check();
    }

    #[test]
    fn int8_matmul_is_batch_invariant(
        kinds in prop::collection::vec((0..QUANTIZED.len(), 1usize..70), 1..3),
        rows in prop_oneof![1usize..14, 14usize..90],
        seed in 0u64..1 << 40,
    ) {
        let (parts, cols) = parts(&kinds, 2, seed);
        let case = Case { parts, cols, x: noise(seed + 9, rows * cols), bias: true, add: false, threads: 2 };
        for dots in all() {
            let together = case.run(dots, 0..rows);
            for row in (0..rows).step_by(rows.div_ceil(9)) {
                let alone = case.run(dots, row..row + 1);
                prop_assert_eq!(&together[row * case.outs()..][..case.outs()], &alone[..], "{:?} row {}", dots, row);
            }
        }
    }

    #[test]
    fn extreme_scales_and_codes_neither_saturate_nor_overflow(
        kind in 0usize..9,
        weight_scale in prop::sample::select(vec![6e-8f32, 1.0, 65504.0]),
        exponents in prop::collection::vec(-140i32..81, 1..9),
        extreme: bool,
        seed in 0u64..1 << 40,
    ) {
        let (mut parts, cols) = parts(&[(kind, 40)], 8, seed);
        let (dtype, _, bytes) = &mut parts[0];
        let halves: &[usize] = match dtype {
            DType::Q4_1 | DType::Q5_1 | DType::Q4K | DType::Q5K => &[0, 2],
            DType::Q3K => &[108],
            DType::Q6K => &[208],
            _ => &[0],
        };
        for block in bytes.chunks_exact_mut(dtype.block_bytes()) {
            if extreme {
                // Set every quantized weight and every sub-block scale to an extreme value.
                block.fill(if seed % 2 == 0 { 0xff } else { 0x80 });
            }
            for at in halves {
                block[*at..*at + 2].copy_from_slice(&half::f16::from_f32(weight_scale).to_le_bytes());
            }
        }
        let mut x = noise(seed + 9, 3 * cols);
        for (i, block) in x.as_chunks_mut::<BLOCK>().0.iter_mut().enumerate() {
            let scale = 2f32.powi(exponents[i % exponents.len()]);
            block.iter_mut().for_each(|x| *x = if extreme { x.signum() * scale } else { *x * scale });
        }
        Case { parts, cols, x, bias: false, add: false, threads: 1 }.check();
    }

    #[test]
    fn quantization_rounds_to_nearest_on_every_isa(seed in 0u64..1 << 40, exponent in -140i32..127) {
        let x: Vec<f32> = noise(seed, 4 * BLOCK).iter().map(|x| x * 2f32.powi(exponent)).collect();
        for isa in all() {
            for (block, x) in quantize(isa, &x).iter().zip(x.as_chunks::<BLOCK>().0) {
                let want = &activations::scalar(x, isa.adds_pairs());
                prop_assert_eq!(bytemuck::bytes_of(block), bytemuck::bytes_of(want), "{:?}", isa);
                let sum = |codes: &[i8]| codes.iter().map(|&c| i32::from(c)).sum::<i32>();
                let totals = [0..16, 16..32, 0..32].map(|part| block.scale * sum(&block.codes[part]) as f32);
                prop_assert_eq!(block.totals, totals);
                for (code, x) in block.codes.iter().zip(x) {
                    prop_assert!(*code >= -127);
                    let apart = (f64::from(*code) * f64::from(block.scale) - f64::from(*x)).abs();
                    prop_assert!(apart <= f64::from(block.scale) * 0.50001 + 1e-30, "{:?}: {} as {}", isa, x, code);
                }
            }
        }
    }
}

#[test]
fn every_dtype_is_correct_in_every_kernel() {
    for kind in 0..QUANTIZED.len() {
        for rows in [1, 3, 9, 70] {
            let (parts, cols) = parts(&[(kind, 40)], 3, 5);
            Case { parts, cols, x: noise(6, rows * cols), bias: false, add: false, threads: 1 }.check();
        }
    }
}

/// Worst case for overflow: all activations are ±127 and all quantized weights of a block are equal.
#[test]
fn accumulators_do_not_overflow() {
    for &dtype in QUANTIZED {
        let cols = dtype.block_len();
        let usable = |block: &[u8]| {
            let mut values = vec![0.0; cols];
            quant::dequantize_row(dtype, block, &mut values);
            values.iter().all(|x| x.abs() < 1e20) && values.iter().any(|x| x.abs() > 1e-20)
        };
        // Fill each block with one byte value, except for the fewest bytes at either end needed for usable scales.
        let blocks = (0..=255).filter_map(|byte| {
            let len = dtype.block_bytes();
            let ends = [0..0, 0..1, 0..2, 0..4, len - 2..len, 0..8, len.saturating_sub(18)..len];
            let block =
                |scales: Range<usize>| (0..len).map(|i| if scales.contains(&i) { 0x5a } else { byte }).collect();
            ends.into_iter().map(block).find(|block: &Vec<u8>| usable(block))
        });
        let blocks: Vec<_> = blocks.collect();
        assert!(blocks.len() > 240, "{dtype}: only {} blocks", blocks.len());
        for rows in [1, 2, 8] {
            let x = (0..rows * cols).map(|i| if i / cols % 2 == 0 { 1.0 } else { -1.0 }).collect();
            let parts = vec![(dtype, blocks.len(), blocks.concat())];
            Case { parts, cols, x, bias: false, add: false, threads: 1 }.check();
        }
    }
}

#[test]
fn zeros_stay_zero_and_non_finite_values_become_nan() {
    for isa in all() {
        let zeros = quantize(isa, &[0.0; BLOCK]);
        assert_eq!((zeros[0].codes, zeros[0].scale, zeros[0].totals), ([0; BLOCK], 0.0, [0.0; 3]), "{isa:?}");
        for bad in [f32::NAN, f32::INFINITY, f32::NEG_INFINITY] {
            let mut x = [1.0; BLOCK];
            x[17] = bad;
            let block = quantize(isa, &x)[0];
            assert!(block.scale.is_nan() && block.totals.iter().all(|total| total.is_nan()), "{isa:?} of {bad}");
        }
    }
}
