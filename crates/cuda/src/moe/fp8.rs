//! MoE layers with FP8 weights and many rows, on FP8 tensor cores: the kernels of `cuda/moe/fp8.cu` quantize the rows and
//! describe each expert's GEMM, and cuBLASLt runs all of them in one call. The host never learns the row counts.

#![allow(unsafe_code)]

use distkv_compute::device::Result;
use distkv_compute::device::cpu::Math;

use super::experts::ExpertWeights;
use super::gemv::MoeOp;
use crate::api;
use crate::buffer::{Buffer, ExpertFormat, Fp8Scaling};
use crate::driver::Stream;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::GpuMemory;
use crate::element::Element;
use crate::gemm::cublaslt::Operands;
use crate::gemm::grouped::{GroupedGemm, Groups};
use crate::gemm::linear::gating_code;
use crate::{CudaOptions, Feature};

const THREADS: usize = 256;
/// Elements per scale, and those that one thread quantizes.
const BLOCK: usize = 128;
const RUN: usize = 16;
/// Weight scales that one thread gathers, at most.
const SCALES_PER_THREAD: usize = 8;

/// The most rows that `assignments` rows of `experts` experts can have with their padding.
pub fn padded_rows(assignments: usize, experts: usize) -> usize {
    assignments + api::MOE_FP8_ROWS as usize * (experts + 1)
}

/// One projection of a layer.
#[derive(Clone, Copy)]
struct Projection<'a> {
    weights: &'a ExpertWeights,
    ins: usize,
    out: &'a Buffer,
}

impl<'a> Projection<'a> {
    /// The gate/up and the down projection, which write to `outputs`.
    fn both(op: &MoeOp<'a>, outputs: [&'a Buffer; 2]) -> [Self; 2] {
        [
            Self { weights: op.gate_up, ins: op.x.cols(), out: outputs[0] },
            Self { weights: op.down, ins: op.activated.cols(), out: outputs[1] },
        ]
    }

    fn blocks(&self) -> usize {
        self.ins.div_ceil(BLOCK)
    }

    fn is_per_feature(&self) -> bool {
        self.weights.form != Some(ExpertFormat::Fp8(Fp8Scaling::Block))
    }

    /// Weight scales per expert, in cuBLASLt's layout.
    fn scales(&self) -> usize {
        match self.is_per_feature() {
            true => self.blocks() * self.out.cols(),
            false => self.out.cols() / BLOCK * self.blocks().next_multiple_of(4),
        }
    }
}

/// cuBLASLt and the buffers of [`api::MoeFp8`], which all layers share.
struct Library {
    gemm: GroupedGemm,
    /// One [`api::GemmGroups`] per projection. The plans of `gemm` hold their addresses.
    groups: GpuMemory,
    weight_scales: GpuMemory,
    codes: GpuMemory,
    scales: GpuMemory,
    /// `padded_first`, then `padded_place`.
    places: GpuMemory,
}

impl Library {
    fn groups(&self, experts: usize, projections: &[Projection<'_>; 2]) -> [Groups; 2] {
        [0, 1].map(|index| Groups {
            address: self.groups.address() + (index * size_of::<api::GemmGroups>()) as u64,
            count: experts,
            outs: projections[index].out.cols(),
            ins: projections[index].blocks() * BLOCK,
            factors: if projections[index].is_per_feature() { Operands::Runs } else { Operands::Blocks },
        })
    }

    fn arguments(&self, op: &MoeOp<'_>, projections: &[Projection<'_>; 2]) -> api::MoeFp8 {
        let MoeOp { x, route, held, gating, .. } = *op;
        let groups = self.groups(held.experts, projections);
        let [gate_up, down] = [0, 1].map(|index| {
            let projection @ Projection { weights, ins, out } = projections[index];
            api::MoeFp8Projection {
                weights: weights.addresses.address(),
                weight_scales: self.weight_scales.address()
                    + (index * held.experts * projections[0].scales() * 4) as u64,
                out: out.address(),
                groups: groups[index].address,
                in_features: ins as u32,
                out_features: out.cols() as u32,
                feature_bytes: weights.feature_bytes as u32,
                per_feature: projection.is_per_feature().into(),
            }
        });
        api::MoeFp8 {
            gate_up,
            down,
            x: x.address(),
            codes: self.codes.address(),
            scales: self.scales.address(),
            picked: route.picked,
            place: route.place,
            first: held.first,
            padded_place: self.places.address() + 4 * (held.experts as u64 + 1),
            padded_first: self.places.address(),
            rows: route.rows,
            chosen: route.chosen,
            experts: held.experts as u32,
            first_expert: ((held.first - route.first) / 4) as u32,
            gating: gating_code(gating),
        }
    }
}

pub struct Fp8Experts {
    element: Element,
    /// The fewest rows per expert, on average.
    min_rows: usize,
    plan: Kernel,
    gather: Kernel,
    activate: Kernel,
    /// Created for the first layer that needs it.
    library: Option<Library>,
}

impl Fp8Experts {
    /// Returns `None` unless the options allow FP8 activations for experts.
    pub fn new(kernels: &Kernels, options: &CudaOptions) -> Result<Option<Self>> {
        if !options.features.has(Feature::Fp8ExpertGemm) || options.math != Math::Fast || options.batch_invariant {
            return Ok(None);
        }
        Ok(Some(Self {
            element: options.element,
            min_rows: options.fp8_expert_rows,
            plan: kernels.typed("experts_fp8_plan", 0)?,
            gather: kernels.typed("experts_fp8_gather", 0)?,
            activate: kernels.typed("experts_fp8_activate", 0)?,
            library: None,
        }))
    }

    /// True if a step has enough `assignments` for a layer with `experts` experts on all ranks.
    pub fn is_worthwhile(&self, assignments: usize, experts: usize) -> bool {
        assignments >= self.min_rows * experts
    }

    /// Prepares for layers like `op`, with up to as many rows, and makes cuBLASLt load its kernels, which it must not do
    /// in a step. `op.route.first` must hold zeros. Returns false if cuBLASLt has no such GEMM.
    pub fn reserve(&mut self, stream: &Stream, op: &MoeOp<'_>, outputs: [&Buffer; 2]) -> Result<bool> {
        let context = stream.context();
        let experts = op.held.experts;
        let projections = Projection::both(op, outputs);
        let library = match &mut self.library {
            Some(library) => library,
            none => {
                let Some(gemm) = GroupedGemm::new(context, self.element)? else { return Ok(false) };
                let memory = |bytes| GpuMemory::new(context, bytes, "FP8 GEMM scratch");
                let groups = memory(2 * size_of::<api::GemmGroups>())?;
                let [weight_scales, codes, scales, places] = [memory(0)?, memory(0)?, memory(0)?, memory(0)?];
                none.insert(Library { gemm, groups, weight_scales, codes, scales, places })
            }
        };
        let rows = padded_rows(op.assignments(), experts);
        assert!(outputs.iter().all(|out| out.rows() >= rows), "the MoE scratch lacks the padding rows");
        let blocks = rows * projections[0].blocks().max(projections[1].blocks());
        grow(stream, &mut library.codes, blocks * BLOCK)?;
        grow(stream, &mut library.scales, blocks * 4)?;
        grow(stream, &mut library.places, (experts + 1 + op.assignments()) * 4)?;
        grow(stream, &mut library.weight_scales, experts * (projections[0].scales() + projections[1].scales()) * 4)?;
        let arguments = library.arguments(op, &projections);
        for groups in library.groups(experts, &projections) {
            if library.gemm.is_planned(&groups) {
                continue;
            }
            if !library.gemm.plan(&groups, op.assignments().div_ceil(op.route.experts as usize))? {
                return Ok(false);
            }
            context.deferred_free().exclusive(|| {
                // SAFETY: as in `run`. Without assignments, every expert has only padding rows.
                unsafe {
                    self.plan.launch(stream, plan_grid(experts, &projections), &arguments)?;
                    stream.synchronize()?;
                    library.gemm.run(stream, &groups)?;
                }
                stream.synchronize()
            })?;
        }
        Ok(true)
    }

    /// Writes the output of each (row, expert) assignment to a padded row of `outputs[1]`. Returns the addresses of
    /// `place` and `first` in padded rows.
    pub fn run(&mut self, stream: &Stream, op: &MoeOp<'_>, outputs: [&Buffer; 2]) -> Result<(u64, u64)> {
        assert!(op.x.deferred_norm.is_none(), "only the GEMV kernels can finish a deferred norm");
        let library = self.library.as_mut().expect("the layer is reserved");
        let experts = op.held.experts;
        let projections = Projection::both(op, outputs);
        let rows = padded_rows(op.assignments(), experts);
        let fits = |of: &Projection<'_>| rows <= of.out.rows() && rows * of.blocks() * BLOCK <= library.codes.len();
        assert!(projections.iter().all(fits), "the FP8 GEMM scratch is too small");
        let arguments = library.arguments(op, &projections);
        let [gate_up, down] = library.groups(experts, &projections);
        let grid = |rows: usize, of: &Groups| Grid::new((rows * of.ins / RUN).div_ceil(THREADS), THREADS as u32);
        // SAFETY: `reserve` sized the buffers for these widths and at least as many rows, and `plan` describes them to
        // cuBLASLt. `gather` lets no kernel start before `plan` has finished.
        unsafe {
            self.plan.launch_pdl(stream, plan_grid(experts, &projections), &arguments)?;
            self.gather.launch_pdl(stream, grid(op.held.rows, &gate_up), &arguments)?;
            library.gemm.run(stream, &gate_up)?;
            self.activate.launch_pdl(stream, grid(op.assignments(), &down), &arguments)?;
            library.gemm.run(stream, &down)?;
        }
        Ok((arguments.padded_place, arguments.padded_first))
    }
}

fn plan_grid(experts: usize, projections: &[Projection<'_>; 2]) -> Grid {
    let parts = projections[0].scales().max(projections[1].scales()).div_ceil(THREADS * SCALES_PER_THREAD);
    Grid { blocks: (experts as u32, parts as u32, 1), threads: THREADS as u32, cluster: 1 }
}

/// Replaces `memory` with `bytes` zeros if it is smaller. cuBLASLt reads the padding rows, which no kernel writes.
fn grow(stream: &Stream, memory: &mut GpuMemory, bytes: usize) -> Result<()> {
    if memory.len() < bytes {
        stream.synchronize()?;
        *memory = GpuMemory::new(stream.context(), bytes, "FP8 GEMM scratch")?;
        memory.fill(stream, 0)?;
    }
    Ok(())
}
