//! cuBLASLt's grouped FP8 GEMM: one call for many GEMMs, whose shapes and addresses it reads from GPU memory.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::mem::offset_of;
use std::sync::Arc;

use distkv_compute::device::Result;

use super::cublaslt::{CublasLt, Gemm, MatmulPlan, Operands, OutputMode, Scales, created, failed, library};
use crate::api::GemmGroups;
use crate::driver::cublaslt::{CreateGroupedLayout, Library};
use crate::driver::{Context, Stream, launch_log};
use crate::element::Element;

/// cuBLASLt 13.8. Hopper has the grouped GEMM from 13.4, but up to 13.7 it leaves stale TMA descriptors in its workspace,
/// which can hang the replay of a CUDA graph.
const VERSION: usize = 130_800;

/// Values of `cublasLtMatmulPreferenceAttributes_t`: the groups' average K, M and N.
const AVERAGES: [i32; 3] = [13, 14, 15];

/// A set of GEMMs with equal weight shapes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Groups {
    /// Device address of their [`GemmGroups`].
    pub address: u64,
    pub count: usize,
    pub outs: usize,
    pub ins: usize,
    pub factors: Operands,
}

impl Groups {
    fn field(&self, offset: usize) -> u64 {
        self.address + offset as u64
    }

    /// The grouped GEMM's description. Each operand is an array of pointers, with one pointer per group.
    fn gemm(&self) -> Gemm {
        Gemm {
            rows: 0,
            outs: self.outs,
            ins: self.ins,
            w: self.field(offset_of!(GemmGroups, weights)),
            x: self.field(offset_of!(GemmGroups, x)),
            x_stride: self.ins,
            out: self.field(offset_of!(GemmGroups, out)),
            out_stride: self.outs,
            into: OutputMode::Working,
            factors: self.factors,
            scales: Scales {
                w: self.field(offset_of!(GemmGroups, weight_scales)),
                x: self.field(offset_of!(GemmGroups, x_scales)),
            },
        }
    }
}

/// A cuBLASLt handle with a workspace of its own, and one algorithm for each set of GEMMs.
pub struct GroupedGemm {
    plans: BTreeMap<Groups, MatmulPlan>,
    blas: CublasLt,
    create_layout: CreateGroupedLayout,
    element: Element,
}

// SAFETY: the descriptors are used by one thread at a time, because `GroupedGemm` is not `Sync`.
unsafe impl Send for GroupedGemm {}

impl GroupedGemm {
    /// Returns `None` if cuBLASLt is too old.
    pub fn new(context: &Arc<Context>, element: Element) -> Result<Option<Self>> {
        let library = Library::get()?;
        let Some(create_layout) = library.create_grouped_layout().filter(|_| library.version() >= VERSION) else {
            return Ok(None);
        };
        Ok(Some(Self { plans: BTreeMap::new(), blas: CublasLt::new(context, element)?, create_layout, element }))
    }

    pub fn is_planned(&self, groups: &Groups) -> bool {
        self.plans.contains_key(groups)
    }

    /// Chooses an algorithm for GEMMs of about `rows` rows each. Returns false if cuBLASLt has none for this GPU.
    pub fn plan(&mut self, groups: &Groups, rows: usize) -> Result<bool> {
        let ins = offset_of!(GemmGroups, in_features);
        let outs = offset_of!(GemmGroups, out_features);
        let counts = offset_of!(GemmGroups, rows);
        let stride = offset_of!(GemmGroups, weight_stride);
        let shapes = [[ins, outs, stride], [ins, counts, ins], [outs, counts, outs]];
        let plan = MatmulPlan::with_layouts(self.element, &groups.gemm(), shapes, |kind, shape| {
            let [rows, cols, stride] = shape.map(|offset| groups.field(offset));
            // SAFETY: the call writes one handle, and only stores the addresses of the arrays of 32-bit sizes.
            unsafe { created(|layout| (self.create_layout)(layout, kind, groups.count as i32, rows, cols, stride)) }
        });
        let mut plan = plan.map_err(|e| failed("creating grouped GEMM descriptors", e))?;
        let found = self.blas.choose(&mut plan, |preference| {
            for (attribute, average) in AVERAGES.into_iter().zip([groups.ins, groups.outs, rows]) {
                // NVIDIA's header gives these hints 32 bits, and its own callers 64. A size that is wrong is refused.
                let bytes = (average as u64).to_le_bytes();
                let set = |size| {
                    // SAFETY: the call reads at most `size` bytes.
                    unsafe { (library().set_preference)(preference, attribute, bytes.as_ptr().cast(), size) }.result()
                };
                if let Err(error) = set(8).or_else(|_| set(4)) {
                    tracing::debug!(attribute, ?error, "cuBLASLt refused a hint for the grouped GEMM");
                }
            }
        });
        if found {
            self.plans.insert(*groups, plan);
        }
        Ok(found)
    }

    /// Enqueues GEMMs that are [planned](Self::plan). The first call for each plan loads its kernels.
    ///
    /// # Safety
    ///
    /// When the GEMMs start, their [`GemmGroups`] must describe valid memory. cuBLASLt checks nothing in it.
    pub unsafe fn run(&mut self, stream: &Stream, groups: &Groups) -> Result<()> {
        launch_log::record("cuBLASLt grouped");
        let plan = self.plans.get_mut(groups).expect("the grouped GEMM is planned");
        plan.limit_sms(stream)?;
        self.blas.run_planned(stream, &groups.gemm(), plan)
    }
}
