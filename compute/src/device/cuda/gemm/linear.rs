//! Dispatches each linear layer to one of our GEMV or GEMM kernels, or to cuBLASLt.

#![allow(unsafe_code)]

use std::sync::Arc;

use super::chain::Chain;
use super::cublaslt::{Blas, Factors, Into, Product, Scales};
use super::fp8::Fp8;
use super::fp8_trial::{Trial, Way};
use super::job::{End, Job, Next};
use super::quantized::Packed;
use super::sm90::Dense;
use crate::device::cpu::Math;
use crate::device::cuda::CudaOptions;
use crate::device::cuda::api;
use crate::device::cuda::buffer::{Buffer, FEW_ROWS, Vector};
use crate::device::cuda::driver::kernels::{Grid, Kernel, Kernels};
use crate::device::cuda::driver::memory::GpuMemory;
use crate::device::cuda::driver::{Context, Stream};
use crate::device::cuda::element::Element;
use crate::device::experts::Gating;
use crate::device::{DeviceError, Result};

/// How much of the following RMSNorm a residual add has computed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Normed {
    #[default]
    No,
    /// Everything but the division by the root mean square, which the next layer does.
    Unscaled,
    Yes,
}

/// The kernels and state for a device's linear layers.
pub struct Linears {
    context: Arc<Context>,
    element: Element,
    blas: Blas,
    chain: Option<Chain>,
    dense: Option<Dense>,
    /// Every layer uses `sm90`.
    batch_invariant: bool,
    fp8: Fp8,
    packed: Packed,
    add: Kernel,
    add_bias: Kernel,
    glu: Kernel,
    /// Holds the cuBLASLt result of a residual add with a bias.
    scratch: Option<GpuMemory>,
    max_rows: usize,
}

impl Linears {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, stream: &Stream, options: &CudaOptions) -> Result<Self> {
        let CudaOptions { element, max_rows, fenced_below, math, batch_invariant, .. } = *options;
        let blas = Blas::new(context, element)?;
        let narrows = [Factors::Codes, Factors::Blocks].map(|of| math == Math::Fast && blas.multiplies(of));
        Ok(Self {
            context: context.clone(),
            element,
            blas,
            chain: Chain::new(context, kernels, element, fenced_below)?,
            dense: Dense::new(context, kernels, options)?,
            batch_invariant,
            fp8: Fp8::new(context, kernels, stream, element, Self::room(max_rows), narrows)?,
            packed: Packed::new(context, kernels, element)?,
            add: kernels.typed("add", 0)?,
            add_bias: kernels.typed("add_bias", 0)?,
            glu: kernels.typed("glu", 0)?,
            scratch: None,
            max_rows,
        })
    }

    /// The row count that a cuBLASLt GEMM of `rows` rows is padded to. Padding is cheap, whereas each distinct row
    /// count would need autotuning.
    pub fn padded(rows: usize) -> usize {
        let step = match rows {
            0..=FEW_ROWS => return rows.next_power_of_two(),
            33..=512 => 64,
            513..=2048 => 256,
            _ => 512,
        };
        rows.next_multiple_of(step)
    }

    /// Autotunes cuBLASLt for the padded row counts below the largest so far, so that no request waits for it.
    pub fn learn(&mut self, stream: &Stream) {
        let few = if self.chain.is_some() { FEW_ROWS } else { 0 };
        self.blas.learn(stream, |rows| {
            let mut sizes: Vec<_> = (few + 1..rows).map(Self::padded).filter(|size| *size < rows).collect();
            sizes.dedup();
            sizes.into_iter().rev()
        });
    }

    /// The capacity that a buffer needs for any kernel to process `rows` rows.
    pub fn room(rows: usize) -> usize {
        Chain::room(Self::padded(rows))
    }

    pub fn fp8(&mut self) -> &mut Fp8 {
        &mut self.fp8
    }

    pub fn packed(&mut self) -> &mut Packed {
        &mut self.packed
    }

    /// Runs `x · Wᵀ` through cuBLASLt. `output` is (address, row stride, mode).
    fn multiply(&mut self, stream: &Stream, job: Job<'_>, place: (u64, usize, Into)) -> Result<()> {
        let Job { counts, x, weight, .. } = job;
        assert!(x.unscaled.is_none(), "only the GEMV kernels can finish a deferred norm");
        let mut product = product(job, place);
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

    /// The GEMV chain, if it can run `op`.
    fn chain(&mut self, job: Job<'_>) -> Option<&mut Chain> {
        let relied_on = job.weight.fp8().is_none() || self.fp8.has_held(Way::Chain);
        self.chain.as_mut().filter(|c| relied_on && c.takes(job))
    }

    /// The fast FP8 path that `op` would use, if that path has not been validated yet.
    fn untried(&self, job: Job<'_>) -> Option<Way> {
        let Job { x, rows, weight, .. } = job;
        let way = if self.chain.as_ref().is_some_and(|chain| chain.takes(job)) {
            Some(Way::Chain)
        } else if self.fp8.takes(job) {
            None
        } else {
            self.fp8.narrows(rows_of_product(x, rows), weight)
        };
        way.filter(|way| weight.fp8().is_some() && x.unscaled.is_none() && self.fp8.trial(*way) == Trial::Due)
    }

    pub(crate) fn element(&self) -> Element {
        self.element
    }

    /// Launches the layers queued in the GEMV chain. Call it before any other kernel that may read their output.
    pub fn flush(&mut self, stream: &Stream) -> Result<()> {
        self.chain.as_mut().map_or(Ok(()), |chain| chain.flush(stream))
    }

    /// Runs `op` with one of our kernels; returns `None` if cuBLASLt must run it.
    fn run_own(&mut self, stream: &Stream, job: Job<'_>, next: Next<'_>) -> Result<Option<Normed>> {
        job.check();
        if self.batch_invariant || self.is_dense(job) {
            self.flush(stream)?;
            return self.run_dense(stream, job, next).map(Some);
        }
        // Defer the norm only in bf16, because an unnormalized row overflows f16, and only if the chain supports every
        // matrix, because the other dense kernels cannot finish the norm.
        let scaled_later = self.element == Element::Bf16
            && (!self.fp8.used() || (self.fp8.is_chained() && self.fp8.has_held(Way::Chain)))
            && self.packed.is_chained()
            && job.weight.outs().is_multiple_of(64);
        if let Some(chain) = self.chain(job) {
            let next = next.filter(|_| scaled_later);
            chain.push(stream, job, next)?;
            return Ok(Some(next.map_or(Normed::No, |_| Normed::Unscaled)));
        }
        self.flush(stream)?;
        if let Some(chain) = self.chain.as_mut().filter(|chain| chain.takes_in_turns(job)) {
            chain.run_in_turns(stream, job)?;
        } else if self.fp8.takes(job) {
            self.fp8.run(stream, job)?;
        } else if self.packed.takes(job) {
            self.packed.run(stream, job)?;
        } else {
            return Ok(None);
        }
        Ok(Some(Normed::No))
    }

    /// True if [`Sm90Gemm`] is the fastest kernel for `op`.
    fn is_dense(&self, job: Job<'_>) -> bool {
        let in_fp8 = self.fp8.narrows(rows_of_product(job.x, job.rows), job.weight).is_some();
        let in_turns = self.chain.as_ref().is_some_and(|chain| chain.takes_in_turns(job));
        self.dense.is_some() && Dense::is_fastest(&job) && !in_fp8 && !in_turns
    }

    /// Runs `op` with [`Sm90Gemm`], dequantizing the weights first if necessary.
    fn run_dense(&mut self, stream: &Stream, job: Job<'_>, next: Next<'_>) -> Result<Normed> {
        let Some(dense) = self.dense.as_mut().filter(|_| Dense::takes(&job)) else {
            let ins = job.weight.ins();
            return Err(DeviceError::Unsupported(format!(
                "CUDA: --batch-invariant needs a multiple of 8 input features, but a layer has {ins}"
            )));
        };
        let weights = match self.packed.wide(stream, job.weight)? {
            Some(wide) => wide,
            None => self.fp8.wide(stream, job.weight)?,
        };
        Ok(if dense.run(stream, job, weights, next)? { Normed::Yes } else { Normed::No })
    }

    /// Runs a layer whose result is [stored](Epilogue::store_for) as it is.
    pub fn plain(&mut self, stream: &Stream, job: Job<'_>) -> Result<()> {
        job.check();
        let Job { counts, rows, weight, bias, out, .. } = job;
        let place = (out.address(), out.cols(), if out.is_single() { Into::Single } else { Into::Working });
        if let Some(way) = self.untried(job).filter(|_| !self.batch_invariant) {
            let by = |linears: &mut Self| match linears.chain(job).filter(|_| way == Way::Chain) {
                Some(chain) => chain.push(stream, Job { bias: None, ..job }, None),
                None => linears.multiply(stream, job, place),
            };
            self.fp8.tried(way, Trial::Held);
            self.try_way(stream, way, (out, rows), by, |linears| {
                let product = Product { w: linears.fp8.wide(stream, weight)?, ..product(job, place) };
                linears.blas.run(stream, &product)
            })?;
        }
        if self.run_own(stream, job, None)?.is_some() {
            return Ok(());
        }
        self.multiply(stream, job, place)?;
        let Some(bias) = bias else { return Ok(()) };
        assert!(!out.is_single() && out.cols() == weight.outs(), "bias add: shape or dtype mismatch");
        let arguments =
            api::AddBias { x: out.address(), bias: bias.address(), rows: counts, cols: out.cols() as u32, reserved: 0 };
        // SAFETY: `out` holds `rows` rows of `cols`, as checked.
        unsafe { self.add_bias.overlap(stream, wide(rows, out.cols()), &arguments) }
    }

    /// Runs a layer with a [residual add](Epilogue::Add), and fuses the RMSNorm `next` if the kernel can.
    pub fn add(&mut self, stream: &Stream, job: Job<'_>, next: Next<'_>) -> Result<Normed> {
        if let Some(normed) = self.run_own(stream, job, next)? {
            return Ok(normed);
        }
        let Job { counts, rows, bias, out, .. } = job;
        let Some(bias) = bias else {
            self.multiply(stream, job, (out.address(), out.cols(), Into::AddSingle))?;
            return Ok(Normed::No);
        };
        let size = Self::padded(self.max_rows) * out.cols() * self.element.size();
        if self.scratch.as_ref().is_none_or(|s| s.len() < size) {
            self.scratch = Some(GpuMemory::new(&self.context, size, "a residual add with bias")?);
        }
        let scratch = self.scratch.as_ref().map_or(0, GpuMemory::address);
        self.multiply(stream, job, (scratch, out.cols(), Into::Working))?;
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
        Ok(Normed::No)
    }

    /// Runs a layer with [SwiGLU](Epilogue::Swiglu); `gate_up` is scratch space.
    pub fn swiglu(&mut self, stream: &Stream, job: Job<'_>, gate_up: &Buffer) -> Result<()> {
        let apart = Job { bias: None, out: gate_up, end: End::Plain, ..job };
        apart.check();
        if job.weight.is_plain() && !self.batch_invariant {
            // Some row counts use cuBLASLt even if the largest does not, so autotune this shape too.
            self.blas.expect(&product(apart, (gate_up.address(), gate_up.cols(), Into::Working)));
        }
        if self.run_own(stream, job, None)?.is_some() {
            return Ok(());
        }
        self.plain(stream, apart)?;
        self.flush(stream)?;
        self.activate(stream, job.counts, gate_up, (job.rows, 1), job.bias, Gating::Silu, job.out)
    }

    /// Adds the bias and applies the gated activation. The buffers hold `copies` rows for each row of the step.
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
        assert!(
            gate_up.cols() == 2 * out.cols() && rows <= gate_up.rows() && rows <= out.rows(),
            "gated activation: shape mismatch"
        );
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
    /// The `GATING_*` constant of `cuda/api.h`.
    pub(crate) fn number(self) -> u32 {
        match self {
            Self::Silu => api::GATING_SILU,
            Self::Gelu => api::GATING_GELU,
            Self::Clamped => api::GATING_CLAMPED,
        }
    }
}

/// The padded row count that cuBLASLt computes, limited to the capacity of `x`.
fn rows_of_product(x: &Buffer, rows: usize) -> usize {
    Linears::padded(rows).min(x.rows())
}

/// Describes a layer as a cuBLASLt GEMM in the compute dtype.
fn product(Job { x, rows, weight, .. }: Job<'_>, (out, out_stride, into): (u64, usize, Into)) -> Product {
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

fn wide(rows: usize, cols: usize) -> Grid {
    Grid::new((rows * cols).div_ceil(2048), 256)
}
