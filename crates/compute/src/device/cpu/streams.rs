//! The kernels of [`StreamKernels`] on the CPU.

use super::rows::{for_each_row, sigmoid};
use super::{Buffer, CpuDevice, Vector, reference};
use crate::device::{Balancing, MAX_BALANCED_STREAMS, Norm, StreamKernels, StreamWrite, stream_weights};

impl StreamKernels for CpuDevice {
    fn norm_streams(&mut self, streams: &Buffer, rows: usize, count: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        let weights = norm.weight.as_slice();
        let cols = streams.cols() / count;
        assert!(weights.len() == count * cols && out.cols() == weights.len(), "norm of streams: shape mismatch");
        for_each_row(&mut self.threads, rows, out, |row, out| {
            let inputs = streams.row(row).chunks_exact(cols).zip(weights.chunks_exact(cols));
            for ((x, weights), out) in inputs.zip(out.chunks_exact_mut(cols)) {
                reference::rms_norm(x, weights, norm.eps, out);
            }
        });
    }

    fn scaled_silu(&mut self, x: &mut Buffer, rows: usize, factor: f32) {
        for_each_row(&mut self.threads, rows, x, |_, x| x.iter_mut().for_each(|x| *x *= factor * sigmoid(factor * *x)));
    }

    fn mix_streams(&mut self, gates: &Buffer, normed: &Buffer, rows: usize, out: &mut Buffer) {
        let cols = out.cols();
        let share = out.cols() as f32 / normed.cols() as f32;
        assert!(gates.cols() == normed.cols() && normed.cols().is_multiple_of(cols), "mixing streams: shape mismatch");
        for_each_row(&mut self.threads, rows, out, |row, out| {
            out.fill(0.0);
            for (gates, x) in gates.row(row).chunks_exact(cols).zip(normed.row(row).chunks_exact(cols)) {
                out.iter_mut().zip(gates).zip(x).for_each(|((out, gate), x)| *out += share * sigmoid(*gate) * x);
            }
        });
    }

    fn balance_streams(&mut self, balancing: &Balancing<Vector>, rows: usize, scores: &mut Buffer) {
        let Balancing { count, ref factors, ref bias, iterations, eps } = *balancing;
        let factors = factors.as_slice();
        let bias = bias.as_slice();
        assert!([scores.cols(), factors.len(), bias.len()] == [stream_weights(count); 3], "balancing: shape mismatch");
        for_each_row(&mut self.threads, rows, scores, |_, x| {
            x.iter_mut().zip(factors).zip(bias).for_each(|((x, factor), bias)| *x = *x * factor + bias);
            x[..count].iter_mut().for_each(|x| *x = sigmoid(*x) + eps);
            x[count..2 * count].iter_mut().for_each(|x| *x = 2.0 * sigmoid(*x));
            balance(&mut x[2 * count..], count, iterations, eps);
        });
    }

    fn sum_streams(&mut self, streams: &Buffer, rows: usize, weights: Option<&Buffer>, out: &mut Buffer) {
        let cols = out.cols();
        let count = streams.cols() / out.cols();
        assert!(streams.cols() == count * cols, "sum of streams: shape mismatch");
        for_each_row(&mut self.threads, rows, out, |row, out| {
            out.fill(0.0);
            for (index, stream) in streams.row(row).chunks_exact(cols).enumerate() {
                let weight = weights.map_or((count as f32).recip(), |weights| weights.row(row)[index]);
                out.iter_mut().zip(stream).for_each(|(out, x)| *out += weight * x);
            }
        });
    }

    fn write_streams(&mut self, x: &Buffer, rows: usize, how: StreamWrite<'_, Buffer>, streams: &mut Buffer) {
        let count = streams.cols() / x.cols();
        assert!(streams.cols() == count * x.cols(), "writing to streams: shape mismatch");
        for_each_row(&mut self.threads, rows, streams, |row, streams| {
            if let StreamWrite::Weighted(weights) = how {
                mix(&weights.row(row)[2 * count..], count, streams);
            }
            for (index, stream) in streams.chunks_exact_mut(x.cols()).enumerate() {
                let weight = match how {
                    StreamWrite::Fill => {
                        stream.copy_from_slice(x.row(row));
                        continue;
                    }
                    StreamWrite::AddTo(chosen) if chosen == index => 1.0,
                    StreamWrite::AddTo(_) => continue,
                    StreamWrite::Gated(gates) => 2.0 * sigmoid(gates.row(row)[index] / count as f32),
                    StreamWrite::Weighted(weights) => weights.row(row)[count + index],
                };
                stream.iter_mut().zip(x.row(row)).for_each(|(stream, x)| *stream += weight * x);
            }
        });
    }
}

/// Makes a square `matrix` of scores doubly stochastic; see [`Balancing`].
fn balance(matrix: &mut [f32], count: usize, iterations: usize, eps: f32) {
    for row in matrix.chunks_exact_mut(count) {
        let top = row.iter().copied().fold(f32::MIN, f32::max);
        row.iter_mut().for_each(|x| *x = (*x - top).exp());
        let sum: f32 = row.iter().sum();
        row.iter_mut().for_each(|x| *x = *x / sum + eps);
    }
    for pass in 0..2 * iterations - 1 {
        // The distances between two columns or rows, and between the elements of one.
        let (across, along) = if pass % 2 == 0 { (1, count) } else { (count, 1) };
        for first in (0..count).map(|line| line * across) {
            let sum = matrix[first..].iter().step_by(along).take(count).sum::<f32>() + eps;
            matrix[first..].iter_mut().step_by(along).take(count).for_each(|x| *x /= sum);
        }
    }
}

/// Replaces a row's `streams` by their mixes, with a `matrix` `[from, to]`.
fn mix(matrix: &[f32], count: usize, streams: &mut [f32]) {
    const PIECE: usize = 64;
    let cols = streams.len() / count;
    let mut before = [[0.0; PIECE]; MAX_BALANCED_STREAMS];
    for piece in (0..cols).step_by(PIECE).map(|first| first..cols.min(first + PIECE)) {
        for (before, stream) in before.iter_mut().zip(streams.chunks_exact(cols)) {
            before[..piece.len()].copy_from_slice(&stream[piece.clone()]);
        }
        for (to, stream) in streams.chunks_exact_mut(cols).enumerate() {
            let stream = &mut stream[piece.clone()];
            stream.fill(0.0);
            for (before, weights) in before[..count].iter().zip(matrix.chunks_exact(count)) {
                stream.iter_mut().zip(before).for_each(|(sum, x)| *sum += weights[to] * x);
            }
        }
    }
}
