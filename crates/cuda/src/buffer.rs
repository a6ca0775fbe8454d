//! Activations, vectors and weights on the GPU.

use std::ops::Range;
use std::sync::Arc;

use distkv_compute::device::Result;
use distkv_compute::device::cpu::affine::CodeFormat;

use super::driver::Context;
use super::driver::memory::{GpuMemory, allocation_bytes};
use super::element::Element;
use super::gemm::linear::Linears;
use super::gemm::quantized::QuantParams;

/// Maximum batch size of the GEMV chain (`gemm/chain.rs`), and the rows for which RMSNorm sums of squares are stored.
pub const GEMV_MAX_ROWS: usize = 32;

/// Activations `[rows, cols]`, in the compute dtype or f32.
pub struct Buffer {
    memory: GpuMemory,
    rows: usize,
    cols: usize,
    is_f32: bool,
    squares: GpuMemory,
    /// `Some(eps)` if the RMSNorm of these rows is incomplete: the next linear layer must divide by the root mean
    /// square, using the sums of squares in `squares`.
    pub(super) deferred_norm: Option<f32>,
}

/// The bytes of a buffer for steps of up to `rows` rows.
pub fn buffer_bytes(rows: usize, cols: usize, is_f32: bool) -> usize {
    Buffer::sizes(Element::Bf16, Linears::row_capacity(rows), cols, is_f32).map(allocation_bytes).iter().sum()
}

impl Buffer {
    /// The bytes of its values, and of its sums of squares.
    fn sizes(element: Element, rows: usize, cols: usize, is_f32: bool) -> [usize; 2] {
        [rows * cols * if is_f32 { 4 } else { element.size() }, GEMV_MAX_ROWS.min(rows) * cols.div_ceil(32) * 4]
    }

    /// Allocates `rows` rows, uninitialized. The device fills its buffers with NaN to expose reads before writes.
    pub(super) fn new(
        context: &Arc<Context>,
        element: Element,
        rows: usize,
        cols: usize,
        is_f32: bool,
    ) -> Result<Self> {
        let [memory, squares] =
            Self::sizes(element, rows, cols, is_f32).map(|bytes| GpuMemory::new(context, bytes, "activations"));
        Ok(Self { memory: memory?, rows, cols, is_f32, squares: squares?, deferred_norm: None })
    }

    pub fn address(&self) -> u64 {
        self.memory.address()
    }

    /// Address of the sums of squares for a deferred RMSNorm: f32 `[GEMV_MAX_ROWS, ceil(cols / 32)]`.
    pub(super) fn squares(&self) -> u64 {
        self.squares.address()
    }

    pub(super) fn memory(&self) -> &GpuMemory {
        &self.memory
    }

    /// Capacity in rows.
    pub fn rows(&self) -> usize {
        self.rows
    }

    pub fn cols(&self) -> usize {
        self.cols
    }

    pub fn is_f32(&self) -> bool {
        self.is_f32
    }
}

/// A norm's weights or a bias, f32.
pub struct Vector {
    memory: Arc<GpuMemory>,
    len: usize,
}

impl Vector {
    pub(super) fn new(memory: Arc<GpuMemory>, len: usize) -> Self {
        Self { memory, len }
    }

    pub fn address(&self) -> u64 {
        self.memory.address()
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

/// The scales of FP8 weights: f32 `[ceil(outs / 2^shift), cols]`.
pub(super) struct Fp8Scales {
    pub memory: GpuMemory,
    /// Each scale covers `2^shift` output features.
    pub shift: u32,
    /// Scales per row: 1, or one per 128 input features, rounded up to a multiple of 4.
    pub cols: u32,
}

/// The memory layout of a matrix.
pub(super) enum Layout {
    /// Row-major in the compute dtype.
    Plain,
    /// See `cuda/gemm/fp8.cuh`.
    Fp8(Fp8Scales),
    /// See `cuda/gemm/quantized.cuh`.
    Quantized(QuantParams),
    /// See `cuda/moe/quantized.cuh`.
    QuantizedExpert(ExpertFormat),
}

/// The type of an expert's weights, if it is not the compute dtype.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpertFormat {
    Codes(CodeFormat),
    Fp8(Fp8Scaling),
}

/// The weights of an FP8 expert that share a scale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fp8Scaling {
    /// 32 input features of one output feature.
    Strip,
    /// 128 input features of one output feature.
    Chunk,
    /// 128 input features of 128 output features. Stored in the same layout as `Chunk`.
    Block,
}

/// A range of bytes in an allocation, which it keeps alive.
pub(super) struct Region {
    pub memory: Arc<GpuMemory>,
    pub range: Range<usize>,
}

impl Region {
    pub fn address(&self) -> u64 {
        self.memory.address() + self.range.start as u64
    }
}

impl From<Arc<GpuMemory>> for Region {
    fn from(memory: Arc<GpuMemory>) -> Self {
        Self { range: 0..memory.len(), memory }
    }
}

/// A linear layer's weights `[outs, ins]`: in the compute dtype, FP8, or quantized.
pub struct Matrix {
    region: Region,
    outs: usize,
    ins: usize,
    layout: Layout,
}

impl Matrix {
    pub(super) fn new(region: impl Into<Region>, outs: usize, ins: usize, layout: Layout) -> Self {
        Self { region: region.into(), outs, ins, layout }
    }

    /// True if the GPU reads the weights from pinned host memory.
    pub(super) fn is_on_host(&self) -> bool {
        self.region.memory.is_on_host()
    }

    /// True if the weights are in the compute dtype.
    pub(super) fn is_plain(&self) -> bool {
        matches!(self.layout, Layout::Plain)
    }

    /// The dequantization parameters, if the weights are quantized and not an expert's.
    pub(super) fn quantized(&self) -> Option<&QuantParams> {
        if let Layout::Quantized(codes) = &self.layout { Some(codes) } else { None }
    }

    /// The quantization format, if the weights are a quantized expert's.
    pub(super) fn expert_format(&self) -> Option<ExpertFormat> {
        if let Layout::QuantizedExpert(form) = self.layout { Some(form) } else { None }
    }

    /// The scales, if the weights are FP8.
    pub(super) fn fp8(&self) -> Option<&Fp8Scales> {
        if let Layout::Fp8(scales) = &self.layout { Some(scales) } else { None }
    }

    /// Bytes per output feature of an expert's matrix.
    pub(super) fn feature_bytes(&self) -> usize {
        self.region.range.len() / self.outs.max(1)
    }

    pub fn address(&self) -> u64 {
        self.region.address()
    }

    /// The address and size of the allocation that holds the weights, which the experts of a layer share.
    pub fn allocation(&self) -> (u64, usize) {
        (self.region.memory.address(), self.region.memory.len())
    }

    /// Output features.
    pub fn outs(&self) -> usize {
        self.outs
    }

    /// Input features.
    pub fn ins(&self) -> usize {
        self.ins
    }
}
