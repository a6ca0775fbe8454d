//! The kernels of [`StreamKernels`] on a GPU: see `cuda/streams.cu`.

#![allow(unsafe_code)]

use distkv_compute::device::{
    Balancing, MAX_BALANCED_STREAMS, Norm, Result, StreamKernels, StreamWrite, stream_weights,
};

use super::driver::kernels::{Grid, Kernel, Kernels};
use super::rows::elementwise_grid;
use super::{Buffer, CudaDevice, Vector, api};

const _: () = assert!(MAX_BALANCED_STREAMS == api::MAX_BALANCED_STREAMS as usize);

pub struct Streams {
    norm: Kernel,
    silu: Kernel,
    mix: Kernel,
    write: Kernel,
    balance: Kernel,
    sum: Kernel,
    write_weighted: Kernel,
    pub(super) ngram_lookup: Kernel,
    pub(super) ngram_remember: Kernel,
    pub(super) ngram_gate: Kernel,
    pub(super) ngram_convolve: Kernel,
}

impl Streams {
    pub fn new(kernels: &Kernels) -> Result<Self> {
        Ok(Self {
            norm: kernels.typed("streams_norm", 0)?,
            silu: kernels.typed("scaled_silu", 0)?,
            mix: kernels.typed("streams_mix", 0)?,
            write: kernels.plain("streams_write", 0)?,
            balance: kernels.plain("streams_balance", 0)?,
            sum: kernels.plain("streams_sum", 0)?,
            write_weighted: kernels.plain("streams_write_weighted", 0)?,
            ngram_lookup: kernels.plain("ngram_lookup", 0)?,
            ngram_remember: kernels.plain("ngram_remember", 0)?,
            ngram_gate: kernels.typed("ngram_gate", 0)?,
            ngram_convolve: kernels.typed("ngram_convolve", 0)?,
        })
    }
}

/// True if `x` has `rows` finished rows of `cols` elements, in f32 or else in the compute dtype.
pub(super) fn holds(x: &Buffer, rows: usize, cols: usize, is_f32: bool) -> bool {
    rows <= x.rows() && x.cols() == cols && x.is_f32() == is_f32 && x.deferred_norm.is_none()
}

pub(super) fn grid(x: usize, y: usize) -> Grid {
    Grid { blocks: (x.max(1) as u32, y as u32, 1), threads: 256, cluster: 1 }
}

impl StreamKernels for CudaDevice {
    fn norm_streams(&mut self, streams: &Buffer, rows: usize, count: usize, norm: Norm<'_, Vector>, out: &mut Buffer) {
        out.deferred_norm = None;
        let width = norm.weight.len();
        let fits = holds(streams, rows, width, true) && holds(out, rows, width, false) && width.is_multiple_of(count);
        assert!(fits, "norm of streams: shape or dtype mismatch");
        let arguments = api::StreamsNorm {
            streams: streams.address(),
            weight: norm.weight.address(),
            out: out.address(),
            rows: self.counts(),
            cols: (width / count) as u32,
            eps: norm.eps,
        };
        // SAFETY: sizes were checked.
        self.try_launch(|d| unsafe { d.streams.norm.launch_pdl(&d.stream, grid(rows, count), &arguments) });
    }

    fn scaled_silu(&mut self, x: &mut Buffer, rows: usize, factor: f32) {
        assert!(holds(x, rows, x.cols(), false), "SiLU: shape or dtype mismatch");
        let arguments = api::ScaledSilu { x: x.address(), rows: self.counts(), cols: x.cols() as u32, factor };
        let grid = elementwise_grid(rows, 8 * x.cols());
        // SAFETY: sizes were checked.
        self.try_launch(|d| unsafe { d.streams.silu.launch_pdl(&d.stream, grid, &arguments) });
    }

    fn mix_streams(&mut self, gates: &Buffer, normed: &Buffer, rows: usize, out: &mut Buffer) {
        out.deferred_norm = None;
        let cols = out.cols();
        let count = normed.cols() / out.cols();
        let fits = [gates, normed].iter().all(|x| holds(x, rows, count * cols, false)) && holds(out, rows, cols, false);
        assert!(fits, "mixing streams: shape or dtype mismatch");
        let arguments = api::StreamsMix {
            gates: gates.address(),
            normed: normed.address(),
            out: out.address(),
            rows: self.counts(),
            cols: cols as u32,
            count: count as u32,
        };
        // SAFETY: sizes were checked.
        self.try_launch(|d| unsafe {
            d.streams.mix.launch_pdl(&d.stream, elementwise_grid(rows, 8 * cols), &arguments)
        });
    }

    fn balance_streams(&mut self, balancing: &Balancing<Vector>, rows: usize, scores: &mut Buffer) {
        let Balancing { count, factors, bias, iterations, eps } = balancing;
        let width = stream_weights(balancing.count);
        let fits = holds(scores, rows, width, true) && [factors.len(), bias.len()] == [width; 2];
        assert!(fits, "balancing: shape or dtype mismatch");
        let arguments = api::StreamsBalance {
            scores: scores.address(),
            factors: factors.address(),
            bias: bias.address(),
            rows: self.counts(),
            count: *count as u32,
            iterations: *iterations as u32,
            eps: *eps,
            reserved: 0,
        };
        // SAFETY: sizes were checked.
        self.try_launch(|d| unsafe {
            d.streams.balance.launch_pdl(&d.stream, grid(rows.div_ceil(256), 1), &arguments)
        });
    }

    fn sum_streams(&mut self, streams: &Buffer, rows: usize, weights: Option<&Buffer>, out: &mut Buffer) {
        let cols = out.cols();
        let count = streams.cols() / out.cols();
        let fits = holds(streams, rows, count * cols, true) && holds(out, rows, cols, true);
        assert!(
            fits && weights.is_none_or(|it| holds(it, rows, stream_weights(count), true)),
            "sum of streams: shape or dtype mismatch"
        );
        let arguments = api::StreamsSum {
            streams: streams.address(),
            weights: weights.map_or(0, Buffer::address),
            out: out.address(),
            rows: self.counts(),
            cols: cols as u32,
            count: count as u32,
        };
        let grid = elementwise_grid(rows, 8 * cols);
        // SAFETY: sizes were checked.
        self.try_launch(|d| unsafe { d.streams.sum.launch_pdl(&d.stream, grid, &arguments) });
    }

    fn write_streams(&mut self, x: &Buffer, rows: usize, how: StreamWrite<'_, Buffer>, streams: &mut Buffer) {
        let cols = x.cols();
        let count = streams.cols() / x.cols();
        let (gates, chosen, adds) = match how {
            StreamWrite::Fill => (None, api::ALL_STREAMS, false),
            StreamWrite::AddTo(stream) => (None, stream as u32, true),
            StreamWrite::Gated(gates) | StreamWrite::Weighted(gates) => (Some(gates), api::ALL_STREAMS, true),
        };
        let (kernel, width) = match how {
            StreamWrite::Weighted(_) => {
                assert!(count <= MAX_BALANCED_STREAMS, "too many streams");
                (self.streams.write_weighted, stream_weights(count))
            }
            _ => (self.streams.write, count),
        };
        let fits = holds(x, rows, cols, true) && holds(streams, rows, count * cols, true);
        assert!(
            fits && gates.is_none_or(|it| holds(it, rows, width, true)),
            "writing to streams: shape or dtype mismatch"
        );
        let arguments = api::StreamsWrite {
            x: x.address(),
            gates: gates.map_or(0, Buffer::address),
            streams: streams.address(),
            rows: self.counts(),
            cols: cols as u32,
            count: count as u32,
            chosen,
            adds: adds.into(),
        };
        let grid = elementwise_grid(rows, 8 * cols);
        // SAFETY: sizes were checked.
        self.try_launch(|d| unsafe { kernel.launch_pdl(&d.stream, grid, &arguments) });
    }
}
