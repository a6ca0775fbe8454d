//! Activations, vectors and weights on the GPU.

use std::sync::Arc;

use super::driver::Context;
use super::driver::memory::GpuMemory;
use super::element::Element;
use super::gemm::quantized::Codes;
use crate::device::Result;
use crate::device::cpu::affine::Form;

/// Rows for which a buffer holds sums of squares: those of the kernels for few
/// rows.
pub const FEW_ROWS: usize = 32;

/// Activations `[rows, cols]`: of the working precision, or f32.
pub struct Buffer {
    memory: GpuMemory,
    rows: usize,
    cols: usize,
    single: bool,
    squares: GpuMemory,
    /// The rows are not divided by their root mean square yet: the sums of
    /// squares that the next linear layer needs for that lie in `squares`, and
    /// this is what it adds to their mean.
    pub(super) unscaled: Option<f32>,
}

impl Buffer {
    /// Room for `rows` rows, all NaN: what is read before it is written shows.
    pub(super) fn new(
        context: &Arc<Context>,
        element: Element,
        rows: usize,
        cols: usize,
        single: bool,
    ) -> Result<Self> {
        let size = if single { 4 } else { element.size() };
        let memory = GpuMemory::new(context, rows * cols * size, "activations")?;
        let squares = GpuMemory::new(context, FEW_ROWS.min(rows) * cols.div_ceil(32) * 4, "activations")?;
        Ok(Self { memory, rows, cols, single, squares, unscaled: None })
    }

    /// Where it begins.
    pub fn address(&self) -> u64 {
        self.memory.address()
    }

    /// Where the sums of squares are: f32 `[FEW_ROWS, ceil(cols / 32)]`.
    pub(super) fn squares(&self) -> u64 {
        self.squares.address()
    }

    /// Its memory.
    pub(super) fn memory(&self) -> &GpuMemory {
        &self.memory
    }

    /// Rows there is room for.
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Elements of a row.
    pub fn cols(&self) -> usize {
        self.cols
    }

    /// Elements are f32.
    pub fn is_single(&self) -> bool {
        self.single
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

    /// Where it begins.
    pub fn address(&self) -> u64 {
        self.memory.address()
    }

    /// Elements.
    pub fn len(&self) -> usize {
        self.len
    }

    /// No elements at all.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }
}

/// The scales of FP8 weights: f32 `[ceil(outs / 2^shift), cols]`.
pub(super) struct Fp8Scales {
    pub memory: GpuMemory,
    /// A scale is for `2^shift` output features.
    pub shift: u32,
    /// 1, or one for each 128 input features and up to three more.
    pub cols: u32,
}

/// How the weights of a matrix lie.
pub(super) enum Layout {
    /// In the working precision.
    Plain,
    /// See `cuda/gemm/fp8.cuh`.
    Fp8(Fp8Scales),
    /// Quantised: see `cuda/gemm/quantized.cuh`.
    Packed(Codes),
    /// Quantised, of an expert: see `cuda/moe/quantized.cuh`.
    Strips(Form),
}

/// A linear layer's weights `[outs, ins]`: of the working precision, FP8, or quantised.
pub struct Matrix {
    memory: Arc<GpuMemory>,
    outs: usize,
    ins: usize,
    layout: Layout,
}

impl Matrix {
    pub(super) fn new(memory: Arc<GpuMemory>, outs: usize, ins: usize, layout: Layout) -> Self {
        Self { memory, outs, ins, layout }
    }

    /// Whether the GPU reads the weights from the host's memory.
    pub(super) fn is_on_host(&self) -> bool {
        self.memory.is_on_host()
    }

    /// Whether they are of the working precision.
    pub(super) fn is_plain(&self) -> bool {
        matches!(self.layout, Layout::Plain)
    }

    /// What its codes stand for, where the weights are quantised and not an expert's.
    pub(super) fn packed(&self) -> Option<&Codes> {
        if let Layout::Packed(codes) = &self.layout { Some(codes) } else { None }
    }

    /// The form, where the weights are an expert's and quantised.
    pub(super) fn strips(&self) -> Option<Form> {
        if let Layout::Strips(form) = self.layout { Some(form) } else { None }
    }

    /// The scales, where the weights are FP8.
    pub(super) fn fp8(&self) -> Option<&Fp8Scales> {
        if let Layout::Fp8(scales) = &self.layout { Some(scales) } else { None }
    }

    /// Bytes from one feature of an expert to the next.
    pub(super) fn feature_bytes(&self) -> usize {
        self.memory.len() / self.outs.max(1)
    }

    /// Where it begins.
    pub fn address(&self) -> u64 {
        self.memory.address()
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
