//! Linear layers: kernels of our own for few rows, where the weights' way from
//! memory is all that counts, and the matrix library for many.

#![allow(unsafe_code)]

use std::sync::Arc;

use super::CudaOptions;
use super::api;
use super::blas::{Blas, Factors, Into, Product, Scales};
use super::buffer::{Buffer, FEW_ROWS, Matrix, Vector};
use super::chain::{Chain, End};
use super::driver::{Context, Stream};
use super::element::Element;
use super::fp8::Fp8;
use super::kernels::{Grid, Kernel, Kernels};
use super::memory::GpuMemory;
use super::packed::Packed;
use super::trial::{Trial, Way};
use crate::device::cpu::Math;
use crate::device::experts::Gating;
use crate::device::{Norm, Result};

/// The linear layers of a device.
pub struct Linears {
    context: Arc<Context>,
    element: Element,
    blas: Blas,
    chain: Option<Chain>,
    fp8: Fp8,
    packed: Packed,
    add: Kernel,
    add_bias: Kernel,
    glu: Kernel,
    /// What a sum with a bias goes through.
    scratch: Option<GpuMemory>,
    max_rows: usize,
}

impl Linears {
    /// For steps of a device made so.
    pub fn new(context: &Arc<Context>, kernels: &Kernels, stream: &Stream, options: &CudaOptions) -> Result<Self> {
        let CudaOptions { element, max_rows, fenced_below, math, .. } = *options;
        let blas = Blas::new(context, element)?;
        let narrows = [Factors::Codes, Factors::Blocks].map(|of| math == Math::Fast && blas.multiplies(of));
        Ok(Self {
            context: context.clone(),
            element,
            blas,
            chain: Chain::new(context, kernels, element, fenced_below)?,
            fp8: Fp8::new(context, kernels, stream, element, Self::room(max_rows), narrows)?,
            packed: Packed::new(context, kernels, element)?,
            add: kernels.typed("add", 0)?,
            add_bias: kernels.typed("add_bias", 0)?,
            glu: kernels.typed("glu", 0)?,
            scratch: None,
            max_rows,
        })
    }

    /// Rows that a product of `rows` rows is computed for: buffers have room for
    /// as many. Padding costs little; a shape of its own for each number of rows
    /// would have to be timed anew.
    pub fn padded(rows: usize) -> usize {
        let step = match rows {
            0..=FEW_ROWS => return rows.next_power_of_two(),
            33..=512 => 64,
            513..=2048 => 256,
            _ => 512,
        };
        rows.next_multiple_of(step)
    }

    /// Chooses how steps of fewer rows than the longest so far are multiplied, or somebody would wait for that.
    pub fn learn(&mut self, stream: &Stream) {
        let few = if self.chain.is_some() { FEW_ROWS } else { 0 };
        self.blas.learn(stream, |rows| {
            let mut sizes: Vec<_> = (few + 1..rows).map(Self::padded).filter(|size| *size < rows).collect();
            sizes.dedup();
            sizes.into_iter().rev()
        });
    }

    /// Rows that a buffer has room for: as many as any product of `rows` rows
    /// touches.
    pub fn room(rows: usize) -> usize {
        Chain::room(Self::padded(rows))
    }

    /// Weights in FP8, and their kernels.
    pub fn fp8(&mut self) -> &mut Fp8 {
        &mut self.fp8
    }

    /// Quantised weights, and their kernels.
    pub fn packed(&mut self) -> &mut Packed {
        &mut self.packed
    }

    /// Has the matrix library put `x · Wᵀ` at an address, or add it to what is there.
    fn multiply(
        &mut self,
        stream: &Stream,
        counts: u64,
        x: &Buffer,
        rows: usize,
        weight: &Matrix,
        place: (u64, usize, Into),
    ) -> Result<()> {
        let mut product = product(x, rows, weight, place);
        if let Some(wide) = self.packed.wide(stream, weight)? {
            product.w = wide;
            return self.blas.run(stream, &product);
        }
        if let Some(codes) = self.fp8.narrow(stream, counts, weight, &product)? {
            let way = if codes.factors == Factors::Blocks { Way::Blocks } else { Way::Codes };
            match self.fp8.multiply(stream, &mut self.blas, counts, &codes) {
                Ok(()) => return Ok(()),
                Err(error) => self.fp8.refused(way, &error),
            }
        }
        product.w = self.fp8.wide(stream, weight)?;
        self.blas.run(stream, &product)
    }

    /// The chain, where it takes the product.
    fn chain(&mut self, rows: usize, weight: &Matrix, x: &Buffer, end: End) -> Option<&mut Chain> {
        let relied_on = weight.fp8().is_none() || self.fp8.has_held(Way::Chain);
        self.chain.as_mut().filter(|c| relied_on && c.takes(rows, weight, x, end))
    }

    /// A way that this product would be the first to take.
    fn untried(&self, rows: usize, weight: &Matrix, x: &Buffer, end: End) -> Option<Way> {
        let way = if self.chain.as_ref().is_some_and(|chain| chain.takes(rows, weight, x, end)) {
            Some(Way::Chain)
        } else if self.fp8.takes(rows, weight, x, end) {
            None
        } else {
            self.fp8.narrows(rows_of_product(x, rows), weight)
        };
        way.filter(|way| weight.fp8().is_some() && x.unscaled.is_none() && self.fp8.trial(*way) == Trial::Due)
    }

    /// Type of activations.
    pub(super) fn element(&self) -> Element {
        self.element
    }

    /// Launches what waits in the chain: before anything else that may read it.
    pub fn flush(&mut self, stream: &Stream) -> Result<()> {
        self.chain.as_mut().map_or(Ok(()), |chain| chain.flush(stream))
    }

    /// `out = x · Wᵀ (+ bias)`, in `out`'s precision.
    pub fn plain(
        &mut self,
        stream: &Stream,
        counts: u64,
        x: &Buffer,
        rows: usize,
        weight: &Matrix,
        bias: Option<&Vector>,
        out: &Buffer,
    ) -> Result<()> {
        check(x, rows, weight, out, weight.outs());
        let (end, into) = if out.is_single() { (End::Logits, Into::Single) } else { (End::Plain, Into::Working) };
        let place = (out.address(), out.cols(), into);
        if let Some(way) = self.untried(rows, weight, x, end) {
            let by = |linears: &mut Self| match linears.chain(rows, weight, x, end).filter(|_| way == Way::Chain) {
                Some(chain) => chain.push(stream, counts, x, rows, weight, None, out, end, None),
                None => linears.multiply(stream, counts, x, rows, weight, place),
            };
            self.fp8.tried(way, Trial::Held);
            self.try_way(stream, way, (out, rows), by, |linears| {
                let product = Product { w: linears.fp8.wide(stream, weight)?, ..product(x, rows, weight, place) };
                linears.blas.run(stream, &product)
            })?;
        }
        if let Some(chain) = self.chain(rows, weight, x, end) {
            return chain.push(stream, counts, x, rows, weight, bias, out, end, None);
        }
        if let Some(chain) = self.chain.as_mut().filter(|chain| chain.takes_in_turns(rows, weight, x, out, end)) {
            return chain.run_in_turns(stream, counts, x, rows, weight, bias, out, end);
        }
        self.flush(stream)?;
        if self.fp8.takes(rows, weight, x, end) {
            return self.fp8.run(stream, counts, x, rows, weight, bias, out, end);
        }
        if self.packed.takes(rows, weight, x) {
            return self.packed.run(stream, counts, x, rows, weight, bias, out, end);
        }
        assert!(x.unscaled.is_none(), "only the kernel for few rows scales its input");
        self.multiply(stream, counts, x, rows, weight, place)?;
        let Some(bias) = bias else { return Ok(()) };
        assert!(!out.is_single() && bias.len() == weight.outs() && out.cols() == weight.outs(), "a bias of its size");
        let arguments =
            api::AddBias { x: out.address(), bias: bias.address(), rows: counts, cols: out.cols() as u32, reserved: 0 };
        // SAFETY: `out` holds `rows` rows of `cols`, as checked.
        unsafe { self.add_bias.overlap(stream, wide(rows, out.cols()), &arguments) }
    }

    /// `out += x · Wᵀ (+ bias)`, `out` in f32; where a norm is given, `normed` is
    /// made from the sum for the layer that comes next, if that can be done at
    /// once: true then.
    pub fn add(
        &mut self,
        stream: &Stream,
        counts: u64,
        x: &Buffer,
        rows: usize,
        weight: &Matrix,
        bias: Option<&Vector>,
        out: &Buffer,
        next: Option<(Norm<'_, Vector>, &Buffer)>,
    ) -> Result<bool> {
        check(x, rows, weight, out, weight.outs());
        assert!(out.is_single() && out.cols() == weight.outs(), "a residual stream");
        // A row that is not divided by its root mean square overflows in f16; and
        // neither other weights' kernels nor what the chain does not take could divide it.
        let scaled_later = self.element == Element::Bf16
            && (!self.fp8.used() || (self.chain.is_some() && self.fp8.is_chained() && self.fp8.has_held(Way::Chain)))
            && self.packed.is_chained()
            && weight.outs().is_multiple_of(64);
        let next = next.filter(|_| scaled_later);
        if let Some(chain) = self.chain(rows, weight, x, End::Add) {
            chain.push(stream, counts, x, rows, weight, bias, out, End::Add, next)?;
            return Ok(next.is_some());
        }
        if let Some(chain) = self.chain.as_mut().filter(|chain| chain.takes_in_turns(rows, weight, x, out, End::Add)) {
            return chain.run_in_turns(stream, counts, x, rows, weight, bias, out, End::Add).map(|()| false);
        }
        self.flush(stream)?;
        if self.fp8.takes(rows, weight, x, End::Add) {
            self.fp8.run(stream, counts, x, rows, weight, bias, out, End::Add)?;
            return Ok(false);
        }
        if self.packed.takes(rows, weight, x) {
            self.packed.run(stream, counts, x, rows, weight, bias, out, End::Add)?;
            return Ok(false);
        }
        let Some(bias) = bias else {
            self.multiply(stream, counts, x, rows, weight, (out.address(), out.cols(), Into::AddSingle))?;
            return Ok(false);
        };
        let size = Self::padded(self.max_rows) * out.cols() * self.element.size();
        if self.scratch.as_ref().is_none_or(|s| s.len() < size) {
            self.scratch = Some(GpuMemory::new(&self.context, size, "a sum with a bias")?);
        }
        let scratch = self.scratch.as_ref().map_or(0, GpuMemory::address);
        self.multiply(stream, counts, x, rows, weight, (scratch, out.cols(), Into::Working))?;
        let arguments = api::Add {
            x: out.address(),
            delta: scratch,
            bias: bias.address(),
            rows: counts,
            cols: out.cols() as u32,
            reserved: 0,
        };
        // SAFETY: both hold `rows` rows of `cols`, as checked.
        unsafe { self.add.overlap(stream, wide(rows, out.cols()), &arguments)? };
        Ok(false)
    }

    /// `out = silu(x · Gᵀ) · (x · Uᵀ)` with G the first half of the features and U
    /// the second; `gate_up` is scratch.
    pub fn swiglu(
        &mut self,
        stream: &Stream,
        counts: u64,
        x: &Buffer,
        rows: usize,
        weight: &Matrix,
        bias: Option<&Vector>,
        gate_up: &Buffer,
        out: &Buffer,
    ) -> Result<()> {
        check(x, rows, weight, gate_up, weight.outs());
        if let Some(chain) = self.chain(rows, weight, x, End::Swiglu) {
            return chain.push(stream, counts, x, rows, weight, bias, out, End::Swiglu, None);
        }
        if let Some(chain) = self.chain.as_mut().filter(|chain| chain.takes_in_turns(rows, weight, x, out, End::Swiglu))
        {
            return chain.run_in_turns(stream, counts, x, rows, weight, bias, out, End::Swiglu);
        }
        if self.fp8.takes(rows, weight, x, End::Swiglu) {
            self.flush(stream)?;
            return self.fp8.run(stream, counts, x, rows, weight, bias, out, End::Swiglu);
        }
        self.plain(stream, counts, x, rows, weight, None, gate_up)?;
        self.flush(stream)?;
        self.activate(stream, counts, gate_up, (rows, 1), bias, Gating::Silu, out)
    }

    /// What the gates leave of the features beside them, after the bias; there are `copies` of each row.
    pub fn activate(
        &self,
        stream: &Stream,
        counts: u64,
        gate_up: &Buffer,
        (rows, copies): (usize, usize),
        bias: Option<&Vector>,
        gating: Gating,
        out: &Buffer,
    ) -> Result<()> {
        let rows = rows * copies;
        assert!(gate_up.cols() == 2 * out.cols() && rows <= gate_up.rows() && rows <= out.rows(), "gate and up");
        let arguments = api::Glu {
            gate_up: gate_up.address(),
            bias: bias.map_or(0, Vector::address),
            out: out.address(),
            rows: counts,
            cols: out.cols() as u32,
            gating: gating.number(),
            copies: copies as u32,
            reserved: 0,
        };
        let grid = Grid::new((rows * out.cols()).div_ceil(2048).min(8448), 256);
        // SAFETY: both hold `rows` rows, of 2 · cols and cols.
        unsafe { self.glu.overlap(stream, grid, &arguments) }
    }
}

impl Gating {
    /// As kernels know it.
    pub(super) fn number(self) -> u32 {
        match self {
            Self::Silu => api::GATING_SILU,
            Self::Gelu => api::GATING_GELU,
            Self::Clamped => api::GATING_CLAMPED,
        }
    }
}

/// Rows that the matrix library computes for so many.
fn rows_of_product(x: &Buffer, rows: usize) -> usize {
    Linears::padded(rows).min(x.rows())
}

/// A product of matrices of the working precision, to be put at an address.
fn product(x: &Buffer, rows: usize, weight: &Matrix, (out, out_stride, into): (u64, usize, Into)) -> Product {
    Product {
        rows: rows_of_product(x, rows),
        outs: weight.outs(),
        ins: weight.ins(),
        w: weight.address(),
        x: x.address(),
        x_stride: x.cols(),
        out,
        out_stride,
        into,
        factors: Factors::Working,
        scales: Scales::default(),
    }
}

/// A grid for a kernel that goes over all elements.
fn wide(rows: usize, cols: usize) -> Grid {
    Grid::new((rows * cols).div_ceil(2048), 256)
}

fn check(x: &Buffer, rows: usize, weight: &Matrix, out: &Buffer, outs: usize) {
    assert!(x.cols() == weight.ins(), "{} features into a layer of {}", x.cols(), weight.ins());
    assert!(rows <= x.rows() && rows <= out.rows() && outs <= out.cols(), "{rows} rows of {outs} features");
    assert!(!x.is_single(), "a layer takes activations of the working precision");
}
