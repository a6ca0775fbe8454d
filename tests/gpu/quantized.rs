//! GEMMs with quantized weights, which stay quantized in GPU memory, against f64 arithmetic.

use distkv_compute::device::cpu::Math;
use distkv_compute::device::cpu::quant::dequantize_row;
use distkv_compute::device::prelude::*;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_cuda::Element;
use distkv_engine::self_test::weights::{TYPES, random_blocks};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::Settings;
use crate::gemm::GemmCheck;

/// Tensors of each of `parts`: (type, rows, bytes).
fn tensors(parts: &[(DType, usize, Vec<u8>)], cols: usize) -> Vec<RawTensor<'_>> {
    let all = parts.iter();
    all.map(|(dtype, rows, bytes)| RawTensor { dtype: *dtype, rows: *rows, cols, bytes, stored: None, scales: None })
        .collect()
}

/// Every type, with small and large batches.
pub fn quantized(settings: &Settings) -> Result<String, String> {
    gemms(settings, false)
}

/// As [`quantized`], with all features: repacking on the GPU, and on Hopper the GEMM that dequantizes.
pub fn quantized_with_features(settings: &Settings) -> Result<String, String> {
    gemms(settings, true)
}

fn gemms(settings: &Settings, has_all_features: bool) -> Result<String, String> {
    let mut random = ChaCha8Rng::seed_from_u64(31);
    let mut count = 0;
    let mut worst = (0f64, 0f64);
    let stride = if settings.is_short() { 4 } else { 1 };
    for element in [Element::Bf16, Element::F16] {
        // Kernels that dequantize in registers also round scales and offsets to the activation type.
        let rows_in_registers = if has_all_features { usize::MAX } else { 96 };
        let small_batch = if element == Element::Bf16 { (rows_in_registers, 8e-3) } else { (16, 1e-3) };
        let mut check = GemmCheck::with_kernels(settings, (element, Math::Exact), has_all_features, small_batch)?;
        let rows = match has_all_features {
            true => [33, 1, 64, 200, 130, 17, 256, 65, 100, 192, 32],
            false => [1, 2, 7, 8, 9, 31, 32, 33, 64, 65, 130],
        };
        for (i, rows) in rows.into_iter().cycle().take(24).enumerate().step_by(stride) {
            // Each type in turn, stacked with others as in Q4_K_M files.
            let stacked = random.random_range(1..4);
            let mut types = vec![TYPES[i % TYPES.len()]];
            types.extend((1..stacked).map(|_| *TYPES.choose(&mut random).expect("not empty")));
            let cols = match types.iter().all(|(dtype, _)| dtype.block_len() == 32) {
                true => *[32, 96, 160, 576].choose(&mut random).expect("not empty"),
                false => *[256, 768].choose(&mut random).expect("not empty"),
            };
            let parts: Vec<(DType, usize, Vec<u8>)> = types
                .into_iter()
                .map(|layout| {
                    let outs = *[2, 32, 50, 64, 130].choose(&mut random).expect("not empty");
                    (layout.0, outs, random_blocks(&mut random, layout, outs * cols, 1.0))
                })
                .collect();
            check_matrix(&mut check, &mut random, rows, &parts, cols)?;
            count += 1;
        }
        // FP4 keeps scales of one byte if the stacked tensors are alike, as when one tensor is divided.
        let fp4 = TYPES.into_iter().filter(|(dtype, _)| matches!(dtype, DType::Mxfp4 | DType::Nvfp4));
        for (layout, rows) in fp4.flat_map(|layout| [rows[0], rows[1], rows[4], rows[7]].map(|rows| (layout, rows))) {
            let (outs, cols) = *[(4, 96), (36, 576), (64, 320), (132, 256)].choose(&mut random).expect("not empty");
            let bytes = random_blocks(&mut random, layout, 2 * outs * cols, 1.0);
            let parts: Vec<_> = bytes.chunks(bytes.len() / 2).map(|half| (layout.0, outs, half.to_vec())).collect();
            check_matrix(&mut check, &mut random, rows, &parts, cols)?;
            count += 1;
        }
        worst = (worst.0.max(check.worst.0), worst.1.max(check.worst.1));
    }
    Ok(format!("{count} random GEMMs, f32 output within {:.1e}, 16-bit within {:.1e}", worst.0, worst.1))
}

/// Multiplies `rows` rows by the stacked `parts`, and uses the first as an embedding table.
fn check_matrix(
    check: &mut GemmCheck,
    random: &mut ChaCha8Rng,
    rows: usize,
    parts: &[(DType, usize, Vec<u8>)],
    cols: usize,
) -> Result<(), String> {
    let raw = tensors(parts, cols);
    let w = raw.iter().flat_map(|part| {
        let mut values = vec![0.0; part.rows * cols];
        dequantize_row(part.dtype, part.bytes, &mut values);
        values
    });
    let w: Vec<f32> = w.collect();
    let what = parts.iter().map(|(dtype, rows, _)| format!("{rows} of {dtype}")).collect::<Vec<_>>().join(", ");
    check.case(random, rows, &raw, &w, &what)?;
    check.table(random, &raw[0], &w)
}

/// Repacking on the GPU gives the same bits as on the CPU, and refuses the same weights.
pub fn repack(settings: &Settings) -> Result<String, String> {
    let mut random = ChaCha8Rng::seed_from_u64(32);
    let device =
        |has_all_features| GemmCheck::with_kernels(settings, (Element::Bf16, Math::Exact), has_all_features, (0, 0.0));
    let mut on_cpu = device(false)?;
    let mut on_gpu = device(true)?;
    // Each type alone, and stacked on one that needs a wider format. The last is uploaded in several pieces.
    let mut cases: Vec<_> = TYPES.iter().flat_map(|it| [vec![(*it, 5)], vec![(TYPES[0], 3), (*it, 18)]]).collect();
    // FP4 with scales of one byte.
    cases.extend([vec![(TYPES[12], 8), (TYPES[12], 32)], vec![(TYPES[13], 24)]]);
    if !settings.is_short() {
        cases.push(vec![(TYPES[9], 7), (TYPES[9], 45_000)]);
    }
    for case in &cases {
        let cols = if case.iter().all(|((dtype, _), _)| dtype.block_len() == 32) { 160 } else { 512 };
        let part =
            |&(layout, rows): &((DType, _), _)| (layout.0, rows, random_blocks(&mut random, layout, rows * cols, 1.0));
        let parts: Vec<_> = case.iter().map(part).collect();
        let outs = parts.iter().map(|(_, rows, _)| *rows).sum::<usize>();
        let raw = tensors(&parts, cols);
        let features = (0..outs as u32).rev().step_by(outs.div_ceil(100));
        let features: Vec<_> = features.collect();
        if on_gpu.read_back(&raw, &features)? != on_cpu.read_back(&raw, &features)? {
            return Err(format!("the weights differ for {case:?}"));
        }
    }
    let mut bytes = random_blocks(&mut random, TYPES[1], 40 * 64, 1.0);
    bytes[18 * 77..][..2].copy_from_slice(&half::f16::NAN.to_le_bytes());
    let parts = [(TYPES[1].0, 40, bytes)];
    for GemmCheck { device, .. } in [&mut on_cpu, &mut on_gpu] {
        let raw = tensors(&parts, 64);
        let as_expert = device.load_expert(0, 1, &raw).and_then(|_| device.finish_loading());
        for result in [as_expert, device.load_matrix(&raw).map(drop)] {
            if !result.is_err_and(|error| error.to_string().contains("NaN or out of range")) {
                return Err("a scale that is NaN was not refused".into());
            }
        }
    }
    Ok(format!("{} matrices have the same bits", cases.len()))
}
