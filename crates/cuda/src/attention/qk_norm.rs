//! The QK-norm that spans all heads: see `cuda/attention/rope_append.cu`.

#![allow(unsafe_code)]

use distkv_compute::device::{AttentionShape, Norm, Result};

use crate::driver::Stream;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::{Buffer, Vector, api};

pub struct QkNorm {
    mean_squares: Kernel,
    normalize: Kernel,
}

impl QkNorm {
    pub fn new(kernels: &Kernels) -> Result<Self> {
        Ok(Self { mean_squares: kernels.typed("qk_mean_squares", 0)?, normalize: kernels.typed("qk_norm", 0)? })
    }

    /// See [`MixerKernels::qk_mean_squares`](distkv_compute::device::MixerKernels::qk_mean_squares).
    pub fn mean_squares(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        shape: &AttentionShape,
        qkv: &Buffer,
        factor: f32,
        out: &Buffer,
    ) -> Result<()> {
        let (grid, arguments) = arguments(counts, rows, shape, qkv, Some(out));
        // SAFETY: sizes were checked.
        unsafe { self.mean_squares.launch_pdl(stream, grid, &api::QkNorm { factor, ..arguments }) }
    }

    /// See [`MixerKernels::qk_norm`](distkv_compute::device::MixerKernels::qk_norm).
    pub fn normalize(
        &self,
        stream: &Stream,
        counts: u64,
        rows: usize,
        shape: &AttentionShape,
        [q, k]: [Norm<'_, Vector>; 2],
        mean_squares: Option<&Buffer>,
        qkv: &Buffer,
    ) -> Result<()> {
        assert!(q.weight.len() == shape.q_width() && k.weight.len() >= shape.kv_width(), "QK-norm: wrong weights");
        let (grid, arguments) = arguments(counts, rows, shape, qkv, mean_squares);
        let arguments = api::QkNorm { q_norm: q.weight.address(), k_norm: k.weight.address(), eps: q.eps, ..arguments };
        // SAFETY: sizes were checked.
        unsafe { self.normalize.launch_pdl(stream, grid, &arguments) }
    }
}

/// Checks the buffers, and returns what both kernels have in common.
fn arguments(
    counts: u64,
    rows: usize,
    shape: &AttentionShape,
    qkv: &Buffer,
    mean_squares: Option<&Buffer>,
) -> (Grid, api::QkNorm) {
    assert!(
        qkv.cols() == shape.qkv_width() && rows <= qkv.rows() && !qkv.is_f32() && shape.head_dim.is_multiple_of(2),
        "QK-norm: QKV shape or dtype mismatch"
    );
    assert!(
        mean_squares.is_none_or(|x| x.is_f32() && x.cols() == 2 && rows <= x.rows()),
        "QK-norm: wrong mean squares"
    );
    let threads = (32 * shape.q_width().div_ceil(256)).min(1024) as u32;
    let arguments = api::QkNorm {
        qkv: qkv.address(),
        mean_squares: mean_squares.map_or(0, Buffer::address),
        rows: counts,
        q_width: shape.q_width() as u32,
        k_width: shape.kv_width() as u32,
        ..bytemuck::Zeroable::zeroed()
    };
    (Grid { blocks: (rows.max(1) as u32, 2, 1), threads, cluster: 1 }, arguments)
}
