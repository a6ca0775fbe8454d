//! Benchmarks each CPU kernel against a roofline measured in the same run: read bandwidth for GEMV, f32 peak for GEMM.
//!
//! `cargo bench --bench kernels -- [filter] [--fast]`
#![allow(missing_docs)]

use std::time::Instant;

use distkv_compute::device::cpu::bandwidth::{ReadSweep, measure_peak};
use distkv_compute::device::cpu::quant::dequantize_row;
use distkv_compute::device::cpu::{CpuDevice, CpuOptions, Math};
use distkv_compute::device::prelude::*;
use distkv_compute::device::tensor::{DType, RawTensor};

const THREADS: usize = 2;

fn median(mut times: Vec<f64>) -> f64 {
    times.sort_by(f64::total_cmp);
    times[times.len() / 2]
}

/// Random weights of moderate magnitude; tiny values would measure the CPU's handling of subnormals instead.
fn weights(dtype: DType, elements: usize) -> Vec<u8> {
    let mut state = 1u64;
    let mut next = || {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (state >> 48) as u8
    };
    let mut block = vec![0; dtype.block_bytes()];
    let mut values = vec![0.0; dtype.block_len()];
    let mut some = Vec::new();
    while some.len() < 4099 * block.len() {
        block.fill_with(&mut next);
        dequantize_row(dtype, &block, &mut values);
        if values.iter().all(|x| *x == 0.0 || (1e-8..100.0).contains(&x.abs())) {
            some.extend(&block);
        }
    }
    some.into_iter().cycle().take(dtype.bytes(elements).unwrap()).collect()
}

/// One dtype per packed weight layout.
const TYPES: [DType; 22] = {
    use DType::*;
    [
        F32, F16, Bf16, Q8_0, Q5_0, Q5_1, Q4_0, Q4_1, Q6K, Q5K, Q4K, Q3K, Q2K, Mxfp4, Nvfp4, Iq4Nl, Iq4Xs, Iq3S,
        Iq3Xxs, Iq2S, Iq1M, Tq2_0,
    ]
};

fn main() {
    let args: Vec<String> = std::env::args().skip(1).filter(|a| a != "--bench").collect();
    let math = if args.iter().any(|a| a == "--fast") { Math::Fast } else { Math::Exact };
    let filter = args.iter().find(|a| !a.starts_with("--")).cloned().unwrap_or_default();
    let mut device = CpuDevice::new(CpuOptions { threads: THREADS, math, ..CpuOptions::default() }).unwrap();
    println!("{}", device.describe());
    if filter == "attention" {
        return attention();
    }
    let mut sweep = ReadSweep::new(THREADS).unwrap();
    let outs = 14336usize;
    let cols = 4096usize;
    println!("matmul: input rows × {cols}, weights {outs} × {cols}");
    for dtype in TYPES {
        if !dtype.to_string().contains(&filter) {
            continue;
        }
        let raw = weights(dtype, outs * cols);
        let part = RawTensor { dtype, rows: outs, cols, bytes: &raw, stored: None, scales: None };
        // Rotate through copies of the weights that together exceed the cache.
        let copies = (1 << 29) / raw.len();
        let matrices: Vec<_> = (0..copies.max(2)).map(|_| device.load_matrix(&[part]).unwrap()).collect();
        let bytes = matrices[0].bytes() as f64;
        for rows in [1usize, 2, 4, 8, 16, 128, 512] {
            let mut x = device.buffer(rows, cols).unwrap();
            x.as_mut_slice().iter_mut().enumerate().for_each(|(i, x)| *x = (i % 17) as f32 * 0.1 - 0.8);
            let mut out = device.buffer(rows, outs).unwrap();
            let mut rates = Vec::new();
            let mut times = Vec::new();
            for round in 0..if rows > 16 { 3 } else { 5 } {
                let weights = &matrices[round % matrices.len()..][..1];
                let all = if rows > 16 { weights } else { &matrices[..] };
                if rows <= 16 {
                    rates.push(sweep.sweep());
                } else {
                    rates.push(measure_peak(THREADS).unwrap());
                }
                let start = Instant::now();
                for w in all {
                    device.linear(&x, rows, w, None, &mut out);
                }
                times.push(start.elapsed().as_secs_f64() / all.len() as f64);
            }
            let time = median(times);
            let roofline = median(rates);
            if rows <= 16 {
                let rate = bytes / time;
                println!(
                    "{dtype} rows {rows:3}: {:8.3} ms  {:6.2} GB/s of {:6.2} read: {:.2}",
                    time * 1e3,
                    rate / 1e9,
                    roofline / 1e9,
                    rate / roofline
                );
            } else {
                let rate = 2.0 * (rows * outs * cols) as f64 / time;
                println!(
                    "{dtype} rows {rows:3}: {:8.3} ms  {:6.1} GF/s of {:6.1} f32 peak: {:.2}",
                    time * 1e3,
                    rate / 1e9,
                    roofline / 1e9,
                    rate / roofline
                );
            }
        }
    }
}

fn attention() {
    use distkv_kv::rblock::KvDtype;
    use distkv_tools::bench::attention::{Args, run};
    let all = [
        (9, 3, 64, 8192, 1, 1),
        (32, 8, 128, 8192, 1, 1),
        (32, 8, 128, 32768, 1, 1),
        (32, 8, 128, 1024, 8, 1),
        (32, 4, 128, 8192, 1, 1),
        (12, 12, 64, 8192, 1, 1),
        (9, 3, 64, 8192, 1, 512),
        (32, 8, 128, 8192, 1, 512),
    ];
    // `--cached` keeps the KV in the CPU cache, to measure the arithmetic alone.
    let cached = std::env::args().any(|a| a == "--cached");
    let one: Option<usize> = std::env::args().filter_map(|a| a.parse().ok()).next();
    for (index, (heads, kv_heads, head_dim, depth, batch, rows)) in all.into_iter().enumerate() {
        if one.is_some_and(|one| one != index) {
            continue;
        }
        println!(
            "\n{heads} heads, {kv_heads} kv heads, head_dim {head_dim}, depth {depth}, batch {batch}, rows {rows}"
        );
        let args = Args {
            shared: 0,
            device: Default::default(),
            heads,
            kv_heads,
            head_dim,
            latent_rank: None,
            depth: if cached { 128 } else { depth },
            batch,
            rows,
            kv_dtype: KvDtype::Bf16,
            block_tokens: 16,
            threads: Some(THREADS),
            rotation: if cached { 1 } else { 1024 },
            seconds: 1.5,
            output: Default::default(),
        };
        run(args).unwrap();
    }
}
