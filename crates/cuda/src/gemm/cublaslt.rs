//! GEMM through cuBLASLt, for steps with many rows. Each shape is autotuned once, by timing the algorithms that the
//! library's heuristic proposes.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::sync::Arc;

use cudarc::cublaslt::result::CublasError;
use cudarc::cublaslt::sys;
use distkv_compute::device::{DeviceError, Result};

use crate::driver::cublaslt::Library;
use crate::driver::memory::GpuMemory;
use crate::driver::{Context, Event, Stream, launch_log};
use crate::element::Element;

/// Workspace size in bytes, as NVIDIA recommends for Hopper.
const WORKSPACE: usize = 32 << 20;
/// Algorithms timed per shape.
const CANDIDATES: usize = 12;
/// Algorithms timed if the same layer is already tuned for more rows. Such a step is short, and a request waits while
/// cuBLASLt loads each algorithm's kernel.
const FEW_CANDIDATES: usize = 3;
/// Row counts within about 1/8 of each other share an algorithm: prefill steps can have any row count, and requests
/// must not wait for each to be tuned.
const BUCKETS_PER_DOUBLING: usize = 8;
/// Runs per algorithm; the first is a warm-up.
const RUNS: usize = 4;

pub(super) fn failed(what: &str, error: CublasError) -> DeviceError {
    let message = format!("cuBLASLt: {what} failed: {:?}", error.0);
    match error.0 {
        sys::cublasStatus_t::CUBLAS_STATUS_ALLOC_FAILED => crate::driver::errors::out_of_memory(message),
        _ => DeviceError::System(message),
    }
}

/// FP8 scale layouts: values of `cublasLtMatmulMatrixScale_t`.
const OUTER_VEC_32F: i32 = 3;
const VEC128_32F: i32 = 4;
const BLK128X128_32F: i32 = 5;

/// How the GEMM result is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutputMode {
    /// Stored in the compute dtype.
    Working,
    /// Stored as f32.
    Single,
    /// Accumulated into f32 output.
    AddSingle,
}

/// The element type and scaling of both GEMM inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operands {
    /// The compute dtype.
    Working,
    /// FP8 without scales.
    Bare,
    /// FP8 with one scale per row of each input.
    Codes,
    /// FP8 with one scale per 128 × 128 block of weights and per 128 elements of an activation row.
    Blocks,
    /// FP8 with one scale per 128 elements of a row of each input.
    Runs,
}

/// Device addresses of the FP8 scales; 0 if absent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scales {
    /// Weight scales: f32 `[outs]`, `[ins / 128, outs]`, or `[ceil(outs / 128), ins / 128 rounded up to a multiple of 4]`.
    pub w: u64,
    /// Activation scales: f32 `[rows]`, or `[ins / 128, rows]`.
    pub x: u64,
}

/// `out[rows, outs] (+)= x[rows, ins] · w[outs, ins]ᵀ`, with device addresses.
#[derive(Clone, Copy, Debug)]
pub struct Gemm {
    pub rows: usize,
    /// Output features.
    pub outs: usize,
    /// Input features.
    pub ins: usize,
    /// Weights.
    pub w: u64,
    /// Activations.
    pub x: u64,
    /// Row stride of `x` in elements.
    pub x_stride: usize,
    pub out: u64,
    /// Row stride of `out` in elements.
    pub out_stride: usize,
    pub into: OutputMode,
    pub factors: Operands,
    /// Used only with FP8 operands.
    pub scales: Scales,
}

/// Checks that a recent enough cuBLASLt is installed.
pub fn check_available() -> Result<()> {
    Library::get().map(drop)
}

/// Call only while a [`CublasLt`] exists.
pub(super) fn library() -> &'static Library {
    Library::get().expect("a handle has been created")
}

/// Returns the handle that `call` writes.
///
/// # Safety
///
/// `call` must write its argument if it succeeds.
pub(super) unsafe fn created<T>(
    call: impl FnOnce(*mut T) -> sys::cublasStatus_t,
) -> std::result::Result<T, CublasError> {
    let mut handle = MaybeUninit::uninit();
    call(handle.as_mut_ptr()).result()?;
    // SAFETY: guaranteed by the caller.
    Ok(unsafe { handle.assume_init() })
}

type Key = (usize, usize, usize, usize, usize, OutputMode, Operands);
/// ([`row_bucket`], output features, input features, output mode, operands).
type AlgorithmKey = (usize, usize, usize, OutputMode, Operands);

/// The cuBLASLt descriptors of one shape, and its algorithm.
pub(super) struct MatmulPlan {
    operation: sys::cublasLtMatmulDesc_t,
    w: sys::cublasLtMatrixLayout_t,
    x: sys::cublasLtMatrixLayout_t,
    out: sys::cublasLtMatrixLayout_t,
    algorithm: Option<sys::cublasLtMatmulAlgo_t>,
    /// The SM count target in `operation`; 0 means all SMs.
    sm_target: i32,
}

/// A cuBLASLt handle and its cache of tuned shapes. Tuning a new shape makes the library load kernels, so every shape
/// of a CUDA graph, which may wait for peers, must have run before the capture.
pub struct CublasLt {
    handle: sys::cublasLtHandle_t,
    context: Arc<Context>,
    workspace: GpuMemory,
    element: Element,
    plans: BTreeMap<Key, MatmulPlan>,
    algorithms: BTreeMap<AlgorithmKey, sys::cublasLtMatmulAlgo_t>,
    /// The latest GEMM with the most rows for each layer shape, collected until [`autotune`](Self::autotune).
    largest: Option<BTreeMap<Key, Gemm>>,
}

// SAFETY: the handles are used by one thread at a time, because `CublasLt` is not `Sync`.
unsafe impl Send for CublasLt {}

impl CublasLt {
    pub fn new(context: &Arc<Context>, element: Element) -> Result<Self> {
        let library = Library::get()?;
        context.bind()?;
        let workspace = GpuMemory::new(context, WORKSPACE, "the cuBLASLt workspace")?;
        // SAFETY: the call writes one handle.
        let handle =
            unsafe { created(|handle| (library.create)(handle)) }.map_err(|e| failed("creating a handle", e))?;
        Ok(Self {
            handle,
            context: context.clone(),
            workspace,
            element,
            plans: BTreeMap::new(),
            algorithms: BTreeMap::new(),
            largest: Some(BTreeMap::new()),
        })
    }

    /// True if cuBLASLt has an algorithm for such operands on this GPU.
    pub fn supports(&self, factors: Operands) -> bool {
        // The addresses are arbitrary, because nothing runs.
        let scales = Scales { w: 256, x: 256 };
        let rows = 256;
        let outs = 4096;
        let ins = 4096;
        let gemm = Gemm {
            rows,
            outs,
            ins,
            w: 0,
            x: 0,
            x_stride: ins,
            out: 0,
            out_stride: outs,
            into: OutputMode::Working,
            factors,
            scales,
        };
        let found = MatmulPlan::new(self.element, &gemm).and_then(|plan| self.candidates(&plan, |_| {}));
        found.is_ok_and(|found| !found.is_empty())
    }

    /// Enqueues a GEMM, after tuning its shape if that is new.
    pub fn run(&mut self, stream: &Stream, gemm: &Gemm) -> Result<()> {
        launch_log::record("cuBLASLt");
        self.plan(stream, gemm)?;
        self.note_shape(gemm);
        self.plans.get_mut(&key(gemm)).expect("planned above").limit_sms(stream)?;
        self.run_planned(stream, gemm, &self.plans[&key(gemm)])
    }

    /// Gives `plan` the algorithm that the heuristic proposes first; false if there is none. `hint` may set preferences.
    pub(super) fn choose(&self, plan: &mut MatmulPlan, hint: impl FnOnce(sys::cublasLtMatmulPreference_t)) -> bool {
        plan.algorithm = self.candidates(plan, hint).ok().and_then(|found| found.first().copied());
        plan.algorithm.is_some()
    }

    pub(super) fn run_planned(&self, stream: &Stream, gemm: &Gemm, plan: &MatmulPlan) -> Result<()> {
        plan.set_scales(gemm).map_err(|e| failed("setting FP8 scales", e))?;
        let algorithm = plan.algorithm.as_ref();
        self.matmul(stream, gemm, plan, algorithm, gemm.out).map_err(|e| failed(&format!("running {gemm:?}"), e))
    }

    /// Includes this shape in [`autotune`](Self::autotune) without running it.
    pub fn note_shape(&mut self, gemm: &Gemm) {
        if let Some(largest) = &mut self.largest {
            let known = largest.entry(key(&Gemm { rows: 0, ..*gemm })).or_insert(*gemm);
            if known.rows <= gemm.rows {
                *known = *gemm;
            }
        }
    }

    /// Tunes every shape seen so far for the row counts `smaller_sizes(max_rows)`. Tuning overwrites the buffers of
    /// each shape's largest GEMM, which must still be allocated: run the largest step twice first, because its first
    /// run may reallocate buffers.
    pub fn autotune<I: Iterator<Item = usize>>(&mut self, stream: &Stream, smaller_sizes: impl Fn(usize) -> I) {
        for gemm in self.largest.take().into_iter().flat_map(BTreeMap::into_values) {
            for rows in smaller_sizes(gemm.rows) {
                assert!(rows <= gemm.rows, "the buffers hold only {} rows", gemm.rows);
                if let Err(error) = self.plan(stream, &Gemm { rows, ..gemm }) {
                    // Not fatal: a step that needs this shape retries, then reports the error or falls back.
                    tracing::info!(rows, %error, "cannot autotune a cuBLASLt GEMM in advance; retrying at first use");
                }
            }
        }
    }

    fn plan(&mut self, stream: &Stream, gemm: &Gemm) -> Result<()> {
        if !self.plans.contains_key(&key(gemm)) {
            let mut plan = MatmulPlan::new(self.element, gemm).map_err(|e| failed("creating GEMM descriptors", e))?;
            let algorithm_key = (row_bucket(gemm.rows), gemm.outs, gemm.ins, gemm.into, gemm.factors);
            plan.algorithm = self.algorithms.get(&algorithm_key).copied().filter(|known| self.fits(&plan, known));
            if plan.algorithm.is_none() {
                self.context.deferred_free().exclusive(|| self.tune(stream, gemm, &mut plan))?;
                self.algorithms.extend(plan.algorithm.map(|algorithm| (algorithm_key, algorithm)));
            }
            self.plans.insert(key(gemm), plan);
        }
        Ok(())
    }

    /// True if `algorithm` supports the shape of `plan` within the workspace.
    fn fits(&self, plan: &MatmulPlan, algorithm: &sys::cublasLtMatmulAlgo_t) -> bool {
        // SAFETY: all handles are valid; the result is plain data, which the library fills.
        unsafe {
            let mut needs: sys::cublasLtMatmulHeuristicResult_t = std::mem::zeroed();
            let MatmulPlan { operation, w, x, out, .. } = plan;
            let checked =
                (library().check_algorithm)(self.handle, *operation, *w, *x, *out, *out, algorithm, &mut needs);
            checked.result().is_ok() && needs.workspaceSize <= WORKSPACE
        }
    }

    fn tune(&self, stream: &Stream, product: &Gemm, plan: &mut MatmulPlan) -> Result<()> {
        let mut found = self.proposals(product, plan)?;
        let shape = (product.outs, product.ins, product.into, product.factors);
        let is_larger = |&(rows, outs, ins, .., into, of): &Key| rows > product.rows && (outs, ins, into, of) == shape;
        if self.plans.keys().any(is_larger) {
            found.truncate(FEW_CANDIDATES);
        }
        // Timing runs must not accumulate into the real output, so they use scratch memory. In the other modes the real
        // GEMM overwrites their results.
        let scratch = match product.into {
            OutputMode::AddSingle => {
                let memory = GpuMemory::new(&self.context, product.rows * product.out_stride * 4, "GEMM autotuning")?;
                memory.fill(stream, 0)?;
                Some(memory)
            }
            OutputMode::Working | OutputMode::Single => None,
        };
        let out = scratch.as_ref().map_or(product.out, GpuMemory::address);
        // In a step the weights come from DRAM, so L2 is flushed before each run.
        let cache = GpuMemory::new(&self.context, 2 * self.context.properties().l2, "GEMM autotuning")?;
        let events = [Event::new(&self.context, true)?, Event::new(&self.context, true)?];
        let mut best = f32::INFINITY;
        for algorithm in found {
            let mut fastest = f32::INFINITY;
            for run in 0..RUNS {
                cache.fill(stream, run as u8)?;
                events[0].record(stream)?;
                if self.matmul(stream, product, plan, Some(&algorithm), out).is_err() {
                    break;
                }
                events[1].record(stream)?;
                events[1].synchronize()?;
                if run > 0 {
                    fastest = fastest.min(events[1].since(&events[0])?);
                }
            }
            if fastest < best {
                best = fastest;
                plan.algorithm = Some(algorithm);
            }
        }
        if plan.algorithm.is_none() {
            return Err(DeviceError::Unsupported(format!("cuBLASLt has no working algorithm for {product:?}")));
        }
        tracing::debug!(gemm = ?product, milliseconds = best, "autotuned a cuBLASLt GEMM");
        Ok(())
    }

    fn proposals(&self, gemm: &Gemm, plan: &MatmulPlan) -> Result<Vec<sys::cublasLtMatmulAlgo_t>> {
        self.candidates(plan, |_| {}).map_err(|e| failed(&format!("finding an algorithm for {gemm:?}"), e))
    }

    fn candidates(
        &self,
        plan: &MatmulPlan,
        hint: impl FnOnce(sys::cublasLtMatmulPreference_t),
    ) -> std::result::Result<Vec<sys::cublasLtMatmulAlgo_t>, CublasError> {
        let library = library();
        // SAFETY: the call writes one handle.
        let preference = unsafe { created(|preference| (library.create_preference)(preference)) }?;
        hint(preference);
        let bytes = WORKSPACE;
        // SAFETY: the attribute is a usize, read during the call; all handles are valid; the results are plain data, of
        // which `count` are written.
        unsafe {
            let attribute = sys::cublasLtMatmulPreferenceAttributes_t::CUBLASLT_MATMUL_PREF_MAX_WORKSPACE_BYTES;
            (library.set_preference)(preference, attribute as i32, (&raw const bytes).cast(), size_of::<usize>())
                .result()?;
            let mut found: [sys::cublasLtMatmulHeuristicResult_t; CANDIDATES] = std::mem::zeroed();
            let mut count = 0;
            let status = (library.heuristic)(
                self.handle,
                plan.operation,
                plan.w,
                plan.x,
                plan.out,
                plan.out,
                preference,
                CANDIDATES as i32,
                found.as_mut_ptr(),
                &mut count,
            )
            .result();
            (library.destroy_preference)(preference).result()?;
            status?;
            Ok(found[..count.max(0) as usize].iter().map(|f| f.algo).collect())
        }
    }

    fn matmul(
        &self,
        stream: &Stream,
        gemm: &Gemm,
        plan: &MatmulPlan,
        algorithm: Option<&sys::cublasLtMatmulAlgo_t>,
        out: u64,
    ) -> std::result::Result<(), CublasError> {
        let alpha = 1.0f32;
        let beta = if gemm.into == OutputMode::AddSingle { 1.0f32 } else { 0.0 };
        let algorithm = algorithm.map_or(std::ptr::null(), std::ptr::from_ref);
        // SAFETY: the descriptors match the memory at these addresses, which the caller of `run` took from allocations
        // that live as long as the device.
        unsafe {
            (library().matmul)(
                self.handle,
                plan.operation,
                &alpha,
                gemm.w,
                plan.w,
                gemm.x,
                plan.x,
                &beta,
                out,
                plan.out,
                out,
                plan.out,
                algorithm,
                self.workspace.address(),
                WORKSPACE,
                stream.raw().cast(),
            )
            .result()
        }
    }
}

impl Drop for CublasLt {
    fn drop(&mut self) {
        // SAFETY: created in `new`. An error cannot be handled here.
        let _ = unsafe { (library().destroy)(self.handle) };
    }
}

/// The largest row count that shares an algorithm with `rows`.
fn row_bucket(rows: usize) -> usize {
    rows.next_multiple_of((rows.next_power_of_two() / (2 * BUCKETS_PER_DOUBLING)).max(1))
}

fn key(p: &Gemm) -> Key {
    (p.rows, p.outs, p.ins, p.x_stride, p.out_stride, p.into, p.factors)
}

impl MatmulPlan {
    /// cuBLASLt is column-major, so it sees a row-major `[a, b]` as `b × a`. The result is therefore `outs × rows` = Wᵀ
    /// · X, where W is `ins × outs`.
    fn new(element: Element, p: &Gemm) -> std::result::Result<Self, CublasError> {
        let shapes = [(p.ins, p.outs, p.ins), (p.ins, p.rows, p.x_stride), (p.outs, p.rows, p.out_stride)];
        Self::with_layouts(element, p, shapes, |kind, (rows, cols, stride)| {
            // SAFETY: the call writes one handle.
            unsafe {
                created(|layout| (library().create_layout)(layout, kind, rows as u64, cols as u64, stride as i64))
            }
        })
    }

    /// Like [`new`](Self::new), but ignores the sizes in `p`: `layout` describes the weights, the activations and the
    /// result from their types and `shapes`.
    pub(super) fn with_layouts<S>(
        element: Element,
        p: &Gemm,
        [w_shape, x_shape, out_shape]: [S; 3],
        layout: impl Fn(sys::cudaDataType, S) -> std::result::Result<sys::cublasLtMatrixLayout_t, CublasError>,
    ) -> std::result::Result<Self, CublasError> {
        let working = match element {
            Element::Bf16 => sys::cudaDataType::CUDA_R_16BF,
            Element::F16 => sys::cudaDataType::CUDA_R_16F,
        };
        let single = sys::cudaDataType::CUDA_R_32F;
        let out = if p.into == OutputMode::Working { working } else { single };
        let compute = sys::cublasComputeType_t::CUBLAS_COMPUTE_32F;
        // SAFETY: the call writes one handle.
        let operation = unsafe { created(|operation| (library().create_operation)(operation, compute, single)) }?;
        let factor = if p.factors == Operands::Working { working } else { sys::cudaDataType::CUDA_R_8F_E4M3 };
        let plan = Self {
            operation,
            w: layout(factor, w_shape)?,
            x: layout(factor, x_shape)?,
            out: layout(out, out_shape)?,
            algorithm: None,
            sm_target: 0,
        };
        use sys::cublasLtMatmulDescAttributes_t as A;
        plan.set(A::CUBLASLT_MATMUL_DESC_TRANSA, 1i32)?;
        let modes = match p.factors {
            Operands::Working | Operands::Bare => return Ok(plan),
            Operands::Codes => [OUTER_VEC_32F; 2],
            Operands::Blocks => [BLK128X128_32F, VEC128_32F],
            Operands::Runs => [VEC128_32F; 2],
        };
        plan.set(A::CUBLASLT_MATMUL_DESC_A_SCALE_MODE, modes[0])?;
        plan.set(A::CUBLASLT_MATMUL_DESC_B_SCALE_MODE, modes[1])?;
        plan.set_scales(p)?;
        Ok(plan)
    }

    /// Leaves the stream's free SMs unused. The algorithm stays the one that was chosen for all SMs, because tuning again
    /// would stall the debtors.
    pub(super) fn limit_sms(&mut self, stream: &Stream) -> Result<()> {
        let target = if stream.free_sms() > 0 { stream.usable_sms() as i32 } else { 0 };
        self.set_sm_target(target).map_err(|e| failed("setting the SM count target", e))
    }

    fn set_sm_target(&mut self, sms: i32) -> std::result::Result<(), CublasError> {
        if sms != self.sm_target {
            self.set(sys::cublasLtMatmulDescAttributes_t::CUBLASLT_MATMUL_DESC_SM_COUNT_TARGET, sms)?;
            self.sm_target = sms;
        }
        Ok(())
    }

    /// Sets the scale pointers of FP8 operands.
    fn set_scales(&self, p: &Gemm) -> std::result::Result<(), CublasError> {
        use sys::cublasLtMatmulDescAttributes_t as A;
        if matches!(p.factors, Operands::Working | Operands::Bare) {
            return Ok(());
        }
        self.set(A::CUBLASLT_MATMUL_DESC_A_SCALE_POINTER, p.scales.w)?;
        self.set(A::CUBLASLT_MATMUL_DESC_B_SCALE_POINTER, p.scales.x)
    }

    /// cuBLASLt refuses a `value` whose size differs from the attribute's size.
    fn set<T: bytemuck::Pod>(
        &self,
        attribute: sys::cublasLtMatmulDescAttributes_t,
        value: T,
    ) -> std::result::Result<(), CublasError> {
        // SAFETY: the descriptor is valid, and `value` is read during the call.
        unsafe { (library().set_attribute)(self.operation, attribute, (&raw const value).cast(), size_of::<T>()) }
            .result()
    }
}

impl Drop for MatmulPlan {
    fn drop(&mut self) {
        // SAFETY: created in `new` and not used afterwards. Errors cannot be handled here.
        unsafe {
            let _ = (library().destroy_operation)(self.operation);
            for layout in [self.w, self.x, self.out] {
                let _ = (library().destroy_layout)(layout);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_counts_fall_into_few_buckets() {
        assert_eq!(
            [1, 9, 16, 17, 100, 128, 2049, 2304, 4096].map(row_bucket),
            [1, 9, 16, 18, 104, 128, 2304, 2304, 4096]
        );
        let buckets: std::collections::BTreeSet<_> = (65..=8192).map(row_bucket).collect();
        assert_eq!(buckets.len(), 7 * BUCKETS_PER_DOUBLING);
        assert!(
            (1..=8192).all(|rows| row_bucket(rows) >= rows && (row_bucket(rows) - rows) * BUCKETS_PER_DOUBLING < rows)
        );
    }
}
