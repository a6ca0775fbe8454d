//! The kernels of [`StreamKernels`] on the CPU.

use super::rows::{for_each_row, sigmoid};
use super::{Buffer, CpuDevice, Vector, reference};
use crate::device::{Norm, StreamKernels, StreamWrite};

impl StreamKernels for CpuDevice {
    fn norm_streams(&mut self, streams: &Buffer, rows: usize, count: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        let (weights, cols) = (norm.weight.as_slice(), streams.cols() / count);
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
        let (cols, share) = (out.cols(), out.cols() as f32 / normed.cols() as f32);
        assert!(gates.cols() == normed.cols() && normed.cols().is_multiple_of(cols), "mixing streams: shape mismatch");
        for_each_row(&mut self.threads, rows, out, |row, out| {
            out.fill(0.0);
            for (gates, x) in gates.row(row).chunks_exact(cols).zip(normed.row(row).chunks_exact(cols)) {
                out.iter_mut().zip(gates).zip(x).for_each(|((out, gate), x)| *out += share * sigmoid(*gate) * x);
            }
        });
    }

    fn write_streams(&mut self, x: &Buffer, rows: usize, how: StreamWrite<'_, Buffer>, streams: &mut Buffer) {
        let count = streams.cols() / x.cols();
        assert!(streams.cols() == count * x.cols(), "writing to streams: shape mismatch");
        for_each_row(&mut self.threads, rows, streams, |row, streams| {
            for (index, stream) in streams.chunks_exact_mut(x.cols()).enumerate() {
                let weight = match how {
                    StreamWrite::Fill => {
                        stream.copy_from_slice(x.row(row));
                        continue;
                    }
                    StreamWrite::AddTo(chosen) if chosen == index => 1.0,
                    StreamWrite::AddTo(_) => continue,
                    StreamWrite::Gated(gates) => 2.0 * sigmoid(gates.row(row)[index] / count as f32),
                };
                stream.iter_mut().zip(x.row(row)).for_each(|(stream, x)| *stream += weight * x);
            }
        });
    }
}
