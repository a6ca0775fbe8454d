//! Dispatches each linear layer to one of our GEMV or GEMM kernels, or to cuBLASLt.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::cpu::Math;
use distkv_compute::device::experts::Gating;
use distkv_compute::device::{DeviceError, Result};

use super::chain::GemvChain;
use super::cublaslt::{CublasLt, Gemm, Operands, OutputMode, Scales};
use super::fp8::Fp8Linear;
use super::fp8_trial::{Fp8Path, Trial};
use super::job::{Epilogue, LinearOp, NextNorm};
use super::quantized::QuantizedLinear;
use super::sm90::Sm90Gemm;
use crate::CudaOptions;
use crate::api;
use crate::buffer::{Buffer, GEMV_MAX_ROWS, Vector};
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::GpuMemory;
use crate::driver::{Context, Stream};
use crate::element::Element;

/// How much of the following RMSNorm a residual add has computed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NormFusion {
    #[default]
    Unfused,
    /// All of the RMSNorm but the division by the root mean square, which the next linear layer does.
    Deferred,
    Complete,
}

/// The kernels and state for a device's linear layers.
pub struct Linears {
    context: Arc<Context>,
    element: Element,
    blas: CublasLt,
    chain: Option<GemvChain>,
    sm90: Option<Sm90Gemm>,
    /// Every layer uses our Hopper GEMM (`sm90`), so that results do not depend on the batch.
    batch_invariant: bool,
    fp8: Fp8Linear,
    quantized: QuantizedLinear,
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
        let blas = CublasLt::new(context, element)?;
        let fp8_activations = [Operands::Codes, Operands::Blocks].map(|of| math == Math::Fast && blas.supports(of));
        let sm90 = Sm90Gemm::new(context, kernels, options)?;
        let needs_scratch = !sm90.as_ref().is_some_and(Sm90Gemm::dequantizes);
        Ok(Self {
            context: context.clone(),
            element,
            blas,
            chain: GemvChain::new(context, kernels, element, fenced_below)?,
            sm90,
            batch_invariant,
            fp8: Fp8Linear::new(context, kernels, stream, element, Self::row_capacity(max_rows), fp8_activations)?,
            quantized: QuantizedLinear::new(context, kernels, element, needs_scratch)?,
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
            0..=GEMV_MAX_ROWS => return rows.next_power_of_two(),
            33..=512 => 64,
            513..=2048 => 256,
            _ => 512,
        };
        rows.next_multiple_of(step)
    }

    /// Autotunes cuBLASLt for the padded row counts below the largest so far, so that no request waits for it.
    pub fn autotune(&mut self, stream: &Stream) {
        let few = if self.chain.is_some() { GEMV_MAX_ROWS } else { 0 };
        self.blas.autotune(stream, |rows| {
            let mut sizes: Vec<_> = (few + 1..rows).map(Self::padded).filter(|size| *size < rows).collect();
            sizes.dedup();
            sizes.into_iter().rev()
        });
    }

    /// The capacity that a buffer needs for any kernel to process `rows` rows.
    pub fn row_capacity(rows: usize) -> usize {
        GemvChain::row_capacity(Self::padded(rows))
    }

    pub fn fp8(&mut self) -> &mut Fp8Linear {
        &mut self.fp8
    }

    pub fn quantized(&mut self) -> &mut QuantizedLinear {
        &mut self.quantized
    }

    /// Runs `x · Wᵀ` through cuBLASLt. `output` is (address, row stride, mode).
    fn run_cublaslt(&mut self, stream: &Stream, op: LinearOp<'_>, output: (u64, usize, OutputMode)) -> Result<()> {
        let LinearOp { counts, x, weight, .. } = op;
        assert!(x.deferred_norm.is_none(), "only the GEMV kernels can finish a deferred norm");
        let mut gemm = cublaslt_gemm(op, output);
        if let Some(dequantized) = self.quantized.dequantize(stream, weight)? {
            gemm.w = dequantized;
            return self.blas.run(stream, &gemm);
        }
        if let Some(codes) = self.fp8.quantize_activations(stream, counts, weight, &gemm)? {
            let path = if codes.factors == Operands::Blocks { Fp8Path::Blocks } else { Fp8Path::Codes };
            match self.fp8.run_cublaslt(stream, &mut self.blas, counts, &codes) {
                Ok(()) => return Ok(()),
                Err(error) => self.fp8.disable_path(path, &error),
            }
        }
        gemm.w = self.fp8.dequantize(stream, weight)?;
        self.blas.run(stream, &gemm)
    }

    /// The GEMV chain, if it can run `op`.
    fn chain(&mut self, op: LinearOp<'_>) -> Option<&mut GemvChain> {
        let validated = op.weight.fp8().is_none() || self.fp8.has_passed(Fp8Path::Chain);
        self.chain.as_mut().filter(|c| validated && c.supports(op))
    }

    /// The fast FP8 path that `op` would use, if that path has not been validated yet.
    fn unvalidated_path(&self, op: LinearOp<'_>) -> Option<Fp8Path> {
        let LinearOp { x, rows, weight, .. } = op;
        let path = if self.chain.as_ref().is_some_and(|chain| chain.supports(op)) {
            Some(Fp8Path::Chain)
        } else if self.fp8.supports(op) {
            None
        } else {
            self.fp8.cublaslt_path(gemm_rows(x, rows), weight)
        };
        path.filter(|path| {
            weight.fp8().is_some() && x.deferred_norm.is_none() && self.fp8.trial(*path) == Trial::Pending
        })
    }

    pub(crate) fn element(&self) -> Element {
        self.element
    }

    /// Launches the layers queued in the GEMV chain. Call it before any other kernel that may read their output.
    pub fn flush(&mut self, stream: &Stream) -> Result<()> {
        self.chain.as_mut().map_or(Ok(()), |chain| chain.flush(stream))
    }

    /// Runs `op` with one of our kernels; returns `None` if cuBLASLt must run it.
    fn run_own(&mut self, stream: &Stream, op: LinearOp<'_>, next: NextNorm<'_>) -> Result<Option<NormFusion>> {
        op.check();
        if self.batch_invariant || self.prefers_sm90(op) {
            self.flush(stream)?;
            return self.run_sm90(stream, op, next).map(Some);
        }
        // Defer the RMSNorm's division only in bf16, because an unnormalized row overflows f16, and only if the GEMV
        // chain supports every matrix, because the other dense kernels cannot finish the norm.
        let defer_norm = self.element == Element::Bf16
            && (!self.fp8.used() || (self.fp8.is_chained() && self.fp8.has_passed(Fp8Path::Chain)))
            && self.quantized.is_chained()
            && op.weight.outs().is_multiple_of(64);
        if let Some(chain) = self.chain(op) {
            let next = next.filter(|_| defer_norm);
            chain.push(stream, op, next)?;
            return Ok(Some(next.map_or(NormFusion::Unfused, |_| NormFusion::Deferred)));
        }
        self.flush(stream)?;
        if self.dequantizes_in_gemm(op) {
            return self.run_sm90(stream, op, next).map(Some);
        } else if let Some(chain) = self.chain.as_mut().filter(|chain| chain.prefers_multi_pass(op)) {
            chain.run_multi_pass(stream, op)?;
        } else if self.fp8.supports(op) {
            self.fp8.run(stream, op)?;
        } else if self.quantized.supports(op) {
            self.quantized.run(stream, op)?;
        } else {
            return Ok(None);
        }
        Ok(Some(NormFusion::Unfused))
    }

    /// True if [`Sm90Gemm`] is the fastest kernel for `op`.
    fn prefers_sm90(&self, op: LinearOp<'_>) -> bool {
        let in_fp8 = self.fp8.cublaslt_path(gemm_rows(op.x, op.rows), op.weight).is_some();
        let multi_pass = self.chain.as_ref().is_some_and(|chain| chain.prefers_multi_pass(op));
        self.sm90.is_some() && Sm90Gemm::is_fastest(&op) && !in_fp8 && !multi_pass
    }

    /// True if `op` has quantized weights that [`Sm90Gemm`] can read as they are, and is not a job for a GEMV.
    fn dequantizes_in_gemm(&self, op: LinearOp<'_>) -> bool {
        let for_gemv = op.x.deferred_norm.is_some() || self.quantized.supports(op);
        op.weight.quantized().is_some() && !for_gemv && self.sm90.as_ref().is_some_and(Sm90Gemm::dequantizes)
    }

    /// Runs `op` with [`Sm90Gemm`], dequantizing the weights first if necessary.
    fn run_sm90(&mut self, stream: &Stream, op: LinearOp<'_>, next: NextNorm<'_>) -> Result<NormFusion> {
        let Some(sm90) = self.sm90.as_mut().filter(|_| Sm90Gemm::supports(&op)) else {
            let ins = op.weight.ins();
            return Err(DeviceError::Unsupported(format!(
                "CUDA: --batch-invariant needs a multiple of 8 input features, but a layer has {ins}"
            )));
        };
        let normed = if let Some(codes) = op.weight.quantized().filter(|_| sm90.dequantizes()) {
            sm90.run_quantized(stream, op, codes, next)?
        } else if let Some(dequantized) = self.quantized.dequantize(stream, op.weight)? {
            sm90.run(stream, op, dequantized, next)?
        } else {
            sm90.run(stream, op, self.fp8.dequantize(stream, op.weight)?, next)?
        };
        Ok(if normed { NormFusion::Complete } else { NormFusion::Unfused })
    }

    /// Runs a layer whose result is [stored](Epilogue::store_for) as it is.
    pub fn plain(&mut self, stream: &Stream, op: LinearOp<'_>) -> Result<()> {
        op.check();
        let LinearOp { counts, rows, weight, bias, out, .. } = op;
        let output = (out.address(), out.cols(), if out.is_f32() { OutputMode::Single } else { OutputMode::Working });
        if let Some(path) = self.unvalidated_path(op).filter(|_| !self.batch_invariant) {
            let fast = |linears: &mut Self| match linears.chain(op).filter(|_| path == Fp8Path::Chain) {
                Some(chain) => chain.push(stream, LinearOp { bias: None, ..op }, None),
                None => linears.run_cublaslt(stream, op, output),
            };
            self.fp8.set_trial(path, Trial::Passed);
            self.validate_fp8_path(stream, path, (out, rows), fast, |linears| {
                let gemm = Gemm { w: linears.fp8.dequantize(stream, weight)?, ..cublaslt_gemm(op, output) };
                linears.blas.run(stream, &gemm)
            })?;
        }
        if self.run_own(stream, op, None)?.is_some() {
            return Ok(());
        }
        self.run_cublaslt(stream, op, output)?;
        let Some(bias) = bias else { return Ok(()) };
        assert!(!out.is_f32() && out.cols() == weight.outs(), "bias add: shape or dtype mismatch");
        let arguments =
            api::AddBias { x: out.address(), bias: bias.address(), rows: counts, cols: out.cols() as u32, reserved: 0 };
        // SAFETY: `out` holds `rows` rows of `cols`, as checked.
        unsafe { self.add_bias.launch_pdl(stream, elementwise_grid(rows, out.cols()), &arguments) }
    }

    /// Runs a layer with a [residual add](Epilogue::Add), and fuses the RMSNorm `next` if the kernel can.
    pub fn add(&mut self, stream: &Stream, op: LinearOp<'_>, next: NextNorm<'_>) -> Result<NormFusion> {
        if let Some(normed) = self.run_own(stream, op, next)? {
            return Ok(normed);
        }
        let LinearOp { counts, rows, bias, out, .. } = op;
        let Some(bias) = bias else {
            self.run_cublaslt(stream, op, (out.address(), out.cols(), OutputMode::AddSingle))?;
            return Ok(NormFusion::Unfused);
        };
        let size = Self::padded(self.max_rows) * out.cols() * self.element.size();
        if self.scratch.as_ref().is_none_or(|s| s.len() < size) {
            self.scratch = Some(GpuMemory::new(&self.context, size, "a residual add with bias")?);
        }
        let scratch = self.scratch.as_ref().map_or(0, GpuMemory::address);
        self.run_cublaslt(stream, op, (scratch, out.cols(), OutputMode::Working))?;
        let arguments = api::Add {
            x: out.address(),
            delta: scratch,
            bias: bias.address(),
            rows: counts,
            cols: out.cols() as u32,
            reserved: 0,
        };
        // SAFETY: the scratch buffer and `out` hold `rows` rows of `cols`, as checked.
        unsafe { self.add.launch_pdl(stream, elementwise_grid(rows, out.cols()), &arguments)? };
        Ok(NormFusion::Unfused)
    }

    /// Runs a layer with [SwiGLU](Epilogue::Swiglu); `gate_up` is scratch space.
    pub fn swiglu(&mut self, stream: &Stream, op: LinearOp<'_>, gate_up: &Buffer) -> Result<()> {
        let unfused = LinearOp { bias: None, out: gate_up, epilogue: Epilogue::Plain, ..op };
        unfused.check();
        if op.weight.is_plain() && !self.batch_invariant {
            // Some row counts use cuBLASLt even if the largest does not, so autotune this shape too.
            self.blas.note_shape(&cublaslt_gemm(unfused, (gate_up.address(), gate_up.cols(), OutputMode::Working)));
        }
        if self.run_own(stream, op, None)?.is_some() {
            return Ok(());
        }
        self.plain(stream, unfused)?;
        self.flush(stream)?;
        self.activate(stream, op.counts, gate_up, (op.rows, 1), op.bias, Gating::Silu, op.out)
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
            gate_up.cols() == gating.inputs() * out.cols() && rows <= gate_up.rows() && rows <= out.rows(),
            "activation: shape mismatch"
        );
        assert!(gating.has_gate() || bias.is_none(), "an activation without a gate adds no bias");
        let arguments = api::Glu {
            gate_up: gate_up.address(),
            bias: bias.map_or(0, Vector::address),
            out: out.address(),
            rows: counts,
            cols: out.cols() as u32,
            gating: gating_code(gating),
            copies: copies as u32,
            reserved: 0,
            xielu: match gating {
                Gating::Xielu { positive, negative, beta, eps } => [positive, negative, beta, eps],
                _ => [0.0; 4],
            },
        };
        let grid = Grid::new((rows * out.cols()).div_ceil(2048).min(8448), 256);
        // SAFETY: `gate_up` and `out` hold `rows` rows of the widths that were checked.
        unsafe { self.glu.launch_pdl(stream, grid, &arguments) }
    }
}

/// The `GATING_*` constant of `cuda/api.h`.
pub(crate) fn gating_code(gating: Gating) -> u32 {
    match gating {
        Gating::Silu => api::GATING_SILU,
        Gating::Gelu => api::GATING_GELU,
        Gating::Clamped => api::GATING_CLAMPED,
        Gating::Limited(limit) => limit.to_bits().max(api::GATING_LIMITED),
        Gating::SquaredRelu => api::GATING_RELU2,
        Gating::Xielu { .. } => api::GATING_XIELU,
    }
}

/// The padded row count that cuBLASLt computes, limited to the capacity of `x`.
fn gemm_rows(x: &Buffer, rows: usize) -> usize {
    Linears::padded(rows).min(x.rows())
}

/// Describes a layer as a cuBLASLt GEMM in the compute dtype.
fn cublaslt_gemm(
    LinearOp { x, rows, weight, .. }: LinearOp<'_>,
    (out, out_stride, into): (u64, usize, OutputMode),
) -> Gemm {
    Gemm {
        rows: gemm_rows(x, rows),
        outs: weight.outs(),
        ins: weight.ins(),
        w: weight.address(),
        x: x.address(),
        x_stride: x.cols(),
        out,
        out_stride,
        into,
        factors: Operands::Working,
        scales: Scales::default(),
    }
}

fn elementwise_grid(rows: usize, cols: usize) -> Grid {
    Grid::new((rows * cols).div_ceil(2048), 256)
}
