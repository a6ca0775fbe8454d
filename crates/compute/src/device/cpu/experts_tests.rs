//! Tests MoE layers against a reference weighted sum over experts.

use proptest::prelude::*;

use super::matmul_tests::{noise, raw};
use super::simd::tests::isas;
use super::*;
use crate::device::experts::{Expert, Routing, Scoring};
use crate::device::experts::{Experts, Gating};
use crate::device::prelude::*;
use crate::device::tensor::DType;
use crate::device::tensor::RawTensor;

const HIDDEN: usize = 64;
const FFN: usize = 96;

/// A random packed matrix and its dequantized f32 values.
fn matrix(device: &mut CpuDevice, dtype: DType, rows: usize, cols: usize, seed: u64) -> (Matrix, Vec<f32>) {
    let bytes = raw(dtype, rows, cols, seed);
    let tensor = RawTensor { dtype, rows, cols, bytes: &bytes, stored: None, scales: None };
    (device.load_matrix(&[tensor]).unwrap(), reference::dequantize(&tensor))
}

fn vector(seed: u64, len: usize) -> Vector {
    Vector::new(noise(seed, len))
}

/// Reference output for one row; selects the top-k experts by sorting.
fn reference_row(
    x: &[f32],
    layer: &Experts<Matrix, Vector>,
    router: &[f32],
    weights: &[(Vec<f32>, Vec<f32>)],
) -> Vec<f64> {
    let slice = |v: &Option<Vector>| v.as_ref().map(|v| v.as_slice().to_vec());
    let scores = reference::linear(x, router, HIDDEN, slice(&layer.router_bias).as_deref());
    let sigmoid = |x: f64| 1.0 / (1.0 + (-x).exp());
    let all: f64 = scores.iter().map(|s| f64::from(*s).exp()).sum();
    let share = |e: usize| {
        let score = f64::from(scores[e]);
        if layer.routing.scoring == Scoring::Sigmoid { sigmoid(score) } else { score.exp() / all }
    };
    let correction = slice(&layer.correction).unwrap_or_else(|| vec![0.0; scores.len()]);
    let mut order: Vec<usize> = (0..scores.len()).collect();
    let key =
        |e: usize| if layer.routing.scoring == Scoring::Sigmoid { share(e) } else { f64::from(scores[e]) } + f64::from(correction[e]);
    order.sort_by(|a, b| key(*b).total_cmp(&key(*a)));
    order.truncate(layer.routing.chosen);
    let sum: f64 = if layer.routing.normalised { order.iter().map(|e| share(*e)).sum() } else { 1.0 };
    let mut out = vec![0.0; HIDDEN];
    for e in order {
        let Expert { gate_up_bias, down_bias, .. } = &layer.experts[e];
        let up = reference::linear(x, &weights[e].0, HIDDEN, slice(gate_up_bias).as_deref());
        let gated: Vec<f32> = (0..FFN)
            .map(|i| {
                let gate = f64::from(up[i]);
                let up = f64::from(up[FFN + i]);
                let gated = match layer.gating {
                    Gating::Clamped => gate.min(7.0) * sigmoid(1.702 * gate.min(7.0)) * (up.clamp(-7.0, 7.0) + 1.0),
                    Gating::Limited(limit) => {
                        let limit = f64::from(limit);
                        gate.min(limit) * sigmoid(gate.min(limit)) * up.clamp(-limit, limit)
                    }
                    Gating::SquaredRelu | Gating::Xielu { .. } => unreachable!("these experts have gates"),
                    _ => gate * sigmoid(gate) * up,
                };
                gated as f32
            })
            .collect();
        let down = reference::linear(&gated, &weights[e].1, FFN, slice(down_bias).as_deref());
        let weight = share(e) / sum * f64::from(layer.routing.scale);
        out.iter_mut().zip(down).for_each(|(out, x)| *out += weight * f64::from(x));
    }
    out
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(24) })]

    #[test]
    fn rows_are_the_weighted_sum_of_their_experts(
        experts in 1usize..20,
        chosen in 1usize..5,
        rows in 1usize..40,
        decoding in 0usize..40,
        quantized: bool,
        fast: bool,
        biases: bool,
        logistic: bool,
        normalised: bool,
        threads in 1usize..4,
        seed in 0u64..1 << 40,
    ) {
        let routing = Routing { chosen: chosen.min(experts), scoring: Scoring::sigmoid_if(logistic), normalised, scale: 1.5, groups: None };
        // Two dtypes, to cover quantization with and without offsets.
        let (dtype, down_dtype) = if quantized { (DType::Q8_0, DType::Q5_1) } else { (DType::Bf16, DType::Bf16) };
        for isa in isas() {
            let math = if fast { Math::Fast } else { Math::Exact };
            let options = CpuOptions { threads, pin: false, math, batch_invariant: false, max_rows: 40, isa: Some(isa) };
            let mut device = CpuDevice::new(options).unwrap();
            let (router, plain_router) = matrix(&mut device, DType::F32, experts, HIDDEN, seed);
            let mut layer = Experts {
first_site: 0,
                router,
                router_bias: biases.then(|| vector(seed + 1, experts)),
                scales: None,
                table: None,
                correction: logistic.then(|| vector(seed + 2, experts)),
                experts: Vec::new(),
                first: 0,
                total: experts,
                gating: if biases { Gating::Clamped } else if seed % 2 == 0 { Gating::Silu } else { Gating::Limited(0.5) },
                routing,
            };
            let mut weights = Vec::new();
            for e in 0..experts as u64 {
                let seed = seed + 10 * (e + 1);
                let (gate_up, plain_gate_up) = matrix(&mut device, dtype, 2 * FFN, HIDDEN, seed);
                let (down, plain_down) = matrix(&mut device, down_dtype, HIDDEN, FFN, seed + 1);
                let bias = |seed, len| biases.then(|| vector(seed, len));
                let (gate_up_bias, down_bias) = (bias(seed + 2, 2 * FFN), bias(seed + 3, HIDDEN));
                layer.experts.push(Expert { gate_up, gate_up_bias, down, down_bias });
                weights.push((plain_gate_up, plain_down));
            }
            device.reserve_experts(40, &layer).unwrap();
            let other = matrix(&mut device, DType::F32, HIDDEN, FFN, seed).0;
            let own = std::mem::replace(&mut layer.experts[0].down, other);
            prop_assert_eq!(device.reserve_experts(40, &layer).is_err(), experts > 1);
            layer.experts[0].down = own;
            device.matmul.decoding = decoding;
            let mut x = device.buffer(40, HIDDEN).unwrap();
            x.as_mut_slice().copy_from_slice(&noise(seed + 5, 40 * HIDDEN));
            let mut out = device.buffer(40, HIDDEN).unwrap();
            out.as_mut_slice().fill(1.0);
            device.experts(&x, &x, rows, &layer, &mut out);
            prop_assert!(out.as_slice()[rows * HIDDEN..].iter().all(|x| *x == 1.0), "wrote beyond the rows");
            for r in 0..rows {
                let want = reference_row(x.row(r), &layer, &plain_router, &weights);
                // Fast math rounds both operands of some matmuls to eight significant bits.
                let tol = if fast { 0.1 } else { 1e-4 };
                let size = want.iter().fold(1.0f64, |a, b| a.max(b.abs()));
                for (got, want) in out.row(r).iter().zip(&want) {
                    prop_assert!((f64::from(*got) - 1.0 - want).abs() < tol * size, "{isa:?} row {r}: {got}, {want}");
                }
            }
        }
    }
}
