//! MoE layers. Routing runs on the GPU, and only the selected experts' weights are read. An *assignment* is one (row,
//! expert) pair. See `cuda/moe/dispatch.cu`.
//!
//! A tensor-parallel rank routes and sorts for all experts, and computes only the assignments of those that it holds.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;

use distkv_compute::device::experts::{Expert, Experts, Scoring};
use distkv_compute::device::{DeviceError, Result};

use super::fp8::{self, Fp8Experts};
use super::gemm_sm90::Sm90GroupedGemm;
use super::gemv::{self, MoeGemv, MoeOp};
use super::slabs::Slabs;
use super::tiled_gemv::TiledGemv;
use crate::adapters::{Adapters, Picks, StepRows};
use crate::api;
use crate::buffer::buffer_bytes;
use crate::buffer::{Buffer, ExpertFormat, Fp8Scaling, Matrix, Vector};
use crate::driver::kernels::{Grid, Kernel, Kernels, TensorMap};
use crate::driver::memory::{GpuMemory, Pinned, copy_within};
use crate::driver::{Context, Stream};
use crate::element::Element;
use crate::gemm::job::{Epilogue, LinearOp};
use crate::gemm::linear::Linears;
use crate::gemm::quantized::expert_coding;
use crate::options::CudaOptions;

/// Maximum experts per layer and per token (`cuda/moe/dispatch.cu`).
const MAX_EXPERTS: (usize, usize) = (api::MOE_FP8_MAX_EXPERTS as usize, 32);
/// Maximum expert groups of the `route_grouped` kernel.
const MAX_GROUPS: usize = 32;
/// Threads per thread block of the `place` kernel.
const PLACE_THREADS: u32 = 1024;
/// Maximum rows and experts of the single-block routing kernel `route_few`.
const FUSED_ROUTE_LIMITS: (usize, usize) = (32, 128);
/// Rows and output features per thread block of the grouped GEMM.
const TILE: usize = 128;

/// One projection of all experts of a layer, as the kernels address it.
pub struct ExpertWeights {
    /// `[experts, 2]`: the addresses of each matrix and its bias.
    pub addresses: GpuMemory,
    /// TMA tensor maps of weights in GPU memory: for [`Sm90GroupedGemm`], or if they are quantized for [`TiledGemv`].
    pub maps: Option<GpuMemory>,
    /// For [`TiledGemv`]: like `addresses`, with each matrix's tensor map in its place.
    pub map_addresses: Option<GpuMemory>,
    /// Bytes per output feature.
    pub feature_bytes: usize,
    /// The quantization format, if any.
    pub form: Option<ExpertFormat>,
    /// `form` as the kernels receive it.
    pub coding: api::QuantFormat,
}

/// A kernel's instantiations for unquantized and for quantized weights.
pub struct KernelPair(pub [Kernel; 2]);

impl KernelPair {
    pub fn new(kernels: &Kernels, name: &str, shared: u32) -> Result<Self> {
        Ok(Self([kernels.typed(name, shared)?, kernels.typed(&format!("{name}_packed"), shared)?]))
    }

    pub fn for_weights(&self, weights: &ExpertWeights) -> Kernel {
        self.0[usize::from(weights.form.is_some())]
    }
}

struct LayerWeights {
    gate_up: ExpertWeights,
    down: ExpertWeights,
    /// [`Fp8Experts`] is prepared for this layer.
    has_fp8_gemm: bool,
}

/// True if cuBLASLt can multiply the weights of `layer` in place. Its grouped GEMM adds no bias on Hopper, and reads by TMA.
fn suits_fp8_gemm(layer: &Experts<Matrix, Vector>) -> bool {
    let suits = |matrix: &Matrix| {
        matches!(matrix.expert_format(), Some(ExpertFormat::Fp8(Fp8Scaling::Chunk | Fp8Scaling::Block)))
            && matrix.outs().is_multiple_of(TILE)
            && !matrix.is_on_host()
    };
    layer.gating.has_gate()
        && layer
            .experts
            .iter()
            .all(|e| suits(&e.gate_up) && suits(&e.down) && e.gate_up_bias.is_none() && e.down_bias.is_none())
}

/// Scratch buffers for up to `rows` rows, shared by all layers of one shape.
struct Scratch {
    rows: usize,
    experts: usize,
    top_k: usize,
    scores: Buffer,
    weights: GpuMemory,
    /// The routing arrays `picked`, `source`, `place` and `first` (see `cuda/api.h`), concatenated.
    assignments: GpuMemory,
    gate_up: Buffer,
    activated: Buffer,
    expert_out: Buffer,
}

impl Scratch {
    /// The arguments of the routing kernels. `counts` is the address of the number of rows in use.
    fn route(&self, layer: &Experts<Matrix, Vector>, counts: u64) -> api::Route {
        let at = |part: usize| self.assignments.address() + (part * self.rows * self.top_k * 4) as u64;
        let picked = at(0);
        let source = at(1);
        let place = at(2);
        let first = at(3);
        api::Route {
            scores: self.scores.address(),
            bias: layer.router_bias.as_ref().map_or(0, Vector::address),
            // Otherwise `route_softplus` has applied it.
            correction: (layer.correction.as_ref())
                .filter(|_| layer.routing.scoring != Scoring::SqrtSoftplus)
                .map_or(0, Vector::address),
            scales: layer.scales.as_ref().map_or(0, Vector::address),
            picked,
            first,
            source,
            place,
            weights: self.weights.address(),
            rows: counts,
            experts: self.experts as u32,
            chosen: self.top_k as u32,
            logistic: (layer.routing.scoring == Scoring::Sigmoid).into(),
            normalised: layer.routing.normalised.into(),
            scale: layer.routing.scale,
            groups: layer.routing.groups.map_or(0, |groups| groups.count as u32),
            chosen_groups: layer.routing.groups.map_or(0, |groups| groups.chosen as u32),
            by_top_two: layer.routing.groups.is_some_and(|groups| groups.by_top_two).into(),
        }
    }
}

/// A step's (row, expert) assignments to the experts that the device holds of one layer, sorted by expert.
pub struct Assignments {
    /// Address of an array with each expert's first index among the sorted (row, expert) assignments.
    pub first: u64,
    pub experts: usize,
    /// Experts per row.
    pub top_k: usize,
    pub rows: usize,
}

impl Assignments {
    fn new(layer: &Experts<Matrix, Vector>, route: &api::Route, rows: usize) -> Self {
        let first = route.first + 4 * layer.first as u64;
        Self { first, experts: layer.experts.len(), top_k: layer.routing.chosen, rows }
    }
}

/// The MoE kernels and their buffers.
pub struct Moe {
    context: Arc<Context>,
    element: Element,
    route: Kernel,
    route_few: Kernel,
    route_grouped: Kernel,
    route_softplus: Kernel,
    place: Kernel,
    gemv: MoeGemv,
    /// Replaces `gemv` for quantized weights and medium batches.
    tiled: Option<TiledGemv>,
    /// Every batch size uses the grouped GEMM.
    batch_invariant: bool,
    /// Rules out the kernel that routes without storing the selected experts.
    pub keeps_picks: bool,
    linear: KernelPair,
    /// Replaces `linear` on Hopper.
    sm90: Option<Sm90GroupedGemm>,
    /// Replaces both for FP8 weights.
    fp8: Option<Fp8Experts>,
    combine: Kernel,
    combine_part: Kernel,
    /// Keyed by the address of the layer's router.
    layers: BTreeMap<u64, LayerWeights>,
    scratch: Option<Scratch>,
    slabs: Slabs,
}

/// The rows, columns and type of each buffer of a [`Scratch`], and the bytes of its lists. `padded` counts the assignments.
fn scratch_sizes(
    rows: usize,
    padded: usize,
    experts: usize,
    top_k: usize,
    (gate_up, activated, out): (usize, usize, usize),
) -> ([(usize, usize, bool); 4], [usize; 2]) {
    let assignments = rows * top_k;
    let buffers =
        [(rows, experts, true), (padded, gate_up, false), (assignments, activated, false), (padded, out, false)];
    (buffers, [assignments * 4, (3 * assignments + experts + 1) * 4])
}

/// The scratch space of MoE layers in steps of up to `rows` rows. `widths` are the outputs of an expert's first matrix, and
/// the inputs and outputs of its second.
pub fn experts_bytes(rows: usize, experts: usize, top_k: usize, widths: (usize, usize, usize)) -> usize {
    let rows = Linears::row_capacity(rows);
    let (buffers, lists) = scratch_sizes(rows, rows * top_k, experts, top_k, widths);
    buffers.map(|(rows, cols, is_f32)| buffer_bytes(rows, cols, is_f32)).iter().chain(&lists).sum()
}

impl Moe {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, stream: &Stream, options: &CudaOptions) -> Result<Self> {
        let CudaOptions { element, batch_invariant, .. } = *options;
        Ok(Self {
            context: context.clone(),
            element,
            route: kernels.plain("route", 0)?,
            route_few: kernels.plain("route_few", 0)?,
            route_grouped: kernels.plain("route_grouped", 0)?,
            route_softplus: kernels.plain("route_softplus", 0)?,
            place: kernels.plain("place", 0)?,
            gemv: MoeGemv::new(context, kernels, stream)?,
            tiled: TiledGemv::new(kernels, options)?,
            batch_invariant,
            keeps_picks: false,
            linear: KernelPair::new(kernels, "experts_linear", 64 << 10)?,
            sm90: Sm90GroupedGemm::new(context, kernels, stream, element)?,
            fp8: Fp8Experts::new(kernels, options)?,
            combine: kernels.typed("combine", 0)?,
            combine_part: kernels.typed("combine_part", 0)?,
            layers: BTreeMap::new(),
            scratch: None,
            slabs: Slabs::new(context, options.host_experts),
        })
    }

    pub fn slabs(&mut self) -> &mut Slabs {
        &mut self.slabs
    }

    /// Discards everything that refers to the weights of the layers.
    pub fn forget_layers(&mut self) {
        self.layers.clear();
        self.slabs.clear();
    }

    /// The most assignments of a step, once the layers are reserved.
    pub fn max_picks(&self) -> usize {
        self.scratch.as_ref().map_or(0, |scratch| scratch.rows * scratch.top_k)
    }

    /// Validates `layer`, uploads its weight addresses, and allocates scratch for up to `rows` rows.
    pub fn reserve(&mut self, stream: &Stream, rows: usize, layer: &Experts<Matrix, Vector>) -> Result<()> {
        let experts = layer.total;
        let top_k = layer.routing.chosen;
        let Some(Expert { gate_up, down, .. }) = layer.experts.first() else {
            return Err(DeviceError::Unsupported("an MoE layer has no experts".into()));
        };
        assert!(layer.first + layer.experts.len() <= experts, "the router scores the experts that are held");
        if experts > MAX_EXPERTS.0 || top_k > MAX_EXPERTS.1 {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: the model has {experts} experts with {top_k} per token; the limits are {} and {}",
                MAX_EXPERTS.0, MAX_EXPERTS.1
            )));
        }
        if layer.routing.groups.is_some_and(|groups| groups.count > MAX_GROUPS) {
            return Err(DeviceError::Unsupported(format!("CUDA: the model has more than {MAX_GROUPS} expert groups")));
        }
        if !gate_up.ins().is_multiple_of(8) || !down.ins().is_multiple_of(8) {
            return Err(DeviceError::Unsupported("CUDA: expert dimensions must be multiples of 8".into()));
        }
        if gate_up.ins().max(down.ins()) > gemv::MAX_WIDTH {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: expert dimensions must not exceed {}",
                gemv::MAX_WIDTH
            )));
        }
        let shape = |e: &Expert<Matrix, Vector>| (e.gate_up.outs(), e.gate_up.ins(), e.down.outs(), e.down.ins());
        for expert in &layer.experts {
            if shape(expert) != shape(&layer.experts[0]) {
                return Err(DeviceError::Unsupported("one layer's experts differ in shape".into()));
            }
            if [&expert.gate_up, &expert.down]
                .iter()
                .any(|matrix| matrix.fp8().is_some() || matrix.quantized().is_some())
            {
                return Err(DeviceError::Unsupported("CUDA: expert weights must be loaded with load_expert".into()));
            }
        }
        let gate_ups = self.addresses(stream, layer, |e| (&e.gate_up, e.gate_up_bias.as_ref()))?;
        let downs = self.addresses(stream, layer, |e| (&e.down, e.down_bias.as_ref()))?;
        let mut weights = LayerWeights { gate_up: gate_ups, down: downs, has_fp8_gemm: false };

        let rows = Linears::row_capacity(rows);
        let assignments = rows * top_k;
        let wants_fp8 =
            suits_fp8_gemm(layer) && self.fp8.as_ref().is_some_and(|fp8| fp8.is_worthwhile(assignments, experts));
        let padded = if wants_fp8 { fp8::padded_rows(assignments, layer.experts.len()) } else { assignments };
        let widths = (gate_up.outs(), down.ins(), down.outs());
        let fits = |scratch: &Scratch| {
            (scratch.experts, scratch.top_k) == (experts, top_k)
                && scratch.rows >= rows
                && scratch.expert_out.rows() >= padded
                && (scratch.gate_up.cols(), scratch.activated.cols(), scratch.expert_out.cols()) == widths
        };
        if !self.scratch.as_ref().is_some_and(fits) {
            let ([scores, gate_up, activated, expert_out], lists) = scratch_sizes(rows, padded, experts, top_k, widths);
            let buffer = |(rows, cols, is_f32)| Buffer::new(&self.context, self.element, rows, cols, is_f32);
            let list = |index: usize| GpuMemory::new(&self.context, lists[index], "activations");
            self.scratch = Some(Scratch {
                rows,
                experts,
                top_k,
                scores: buffer(scores)?,
                weights: list(0)?,
                assignments: list(1)?,
                gate_up: buffer(gate_up)?,
                activated: buffer(activated)?,
                expert_out: buffer(expert_out)?,
            });
        }
        weights.has_fp8_gemm = wants_fp8 && self.reserve_fp8(stream, rows, layer, &weights)?;
        self.layers.insert(layer.router.address(), weights);
        Ok(())
    }

    /// Returns false, and stops trying, if cuBLASLt has no grouped FP8 GEMM.
    fn reserve_fp8(
        &mut self,
        stream: &Stream,
        rows: usize,
        layer: &Experts<Matrix, Vector>,
        weights: &LayerWeights,
    ) -> Result<bool> {
        let (Some(fp8), Some(scratch)) = (&mut self.fp8, &self.scratch) else { return Ok(false) };
        let LayerWeights { gate_up, down, .. } = weights;
        let route = &scratch.route(layer, 0);
        // `expert_out` stands in for the input and the output, which are as wide and are not accessed.
        let Scratch { activated, expert_out: x, .. } = scratch;
        let held = &Assignments::new(layer, route, rows);
        let op = MoeOp { x, activated, out: x, route, held, gating: layer.gating, gate_up, down };
        scratch.assignments.fill(stream, 0)?;
        if fp8.reserve(stream, &op, [&scratch.gate_up, &scratch.expert_out])? {
            return Ok(true);
        }
        tracing::info!(
            "FP8 experts are multiplied in 16 bits: the grouped FP8 GEMM needs Hopper and cuBLASLt 13.8 or newer"
        );
        self.fp8 = None;
        Ok(false)
    }

    fn addresses(
        &self,
        stream: &Stream,
        layer: &Experts<Matrix, Vector>,
        part: impl Fn(&Expert<Matrix, Vector>) -> (&Matrix, Option<&Vector>),
    ) -> Result<ExpertWeights> {
        let all: Vec<(&Matrix, Option<&Vector>)> = layer.experts.iter().map(part).collect();
        let form = all[0].0.expert_format();
        let feature_bytes = all[0].0.feature_bytes();
        if all.iter().any(|(matrix, _)| matrix.expert_format() != form) {
            return Err(DeviceError::Unsupported("CUDA: one layer's experts differ in quantization format".into()));
        }
        let with_biases = |address: &dyn Fn(usize) -> u64| {
            let pairs = all.iter().enumerate().map(|(i, (_, bias))| [address(i), bias.map_or(0, Vector::address)]);
            self.upload(stream, bytemuck::cast_slice(&pairs.collect::<Vec<_>>()))
        };
        let maps = |matrix: &Matrix| match form {
            // TMA loads from host memory are untested on real GPUs, so experts there do not use them.
            _ if matrix.is_on_host() => None,
            None => Some(self.sm90.as_ref()?.map(matrix).map(|map| vec![map])),
            Some(_) => Some(self.tiled.as_ref()?.maps(matrix)),
        };
        let upload = |maps: Vec<Vec<TensorMap>>| {
            let words: Vec<_> = maps.into_iter().flatten().map(TensorMap::words).collect();
            self.upload(stream, bytemuck::cast_slice(&words))
        };
        let maps: Option<Result<Vec<_>>> = all.iter().map(|(matrix, _)| maps(matrix)).collect();
        let maps = maps.map(|maps| upload(maps?)).transpose()?;
        let tiled_maps = maps.as_ref().filter(|_| form.is_some());
        let map_addresses =
            tiled_maps.map(|maps| with_biases(&|i| maps.address() + (i * maps.len() / all.len()) as u64));
        Ok(ExpertWeights {
            addresses: with_biases(&|i| all[i].0.address())?,
            maps,
            map_addresses: map_addresses.transpose()?,
            feature_bytes,
            form,
            coding: form.map_or_else(bytemuck::Zeroable::zeroed, |form| expert_coding(self.element, form)),
        })
    }

    fn upload(&self, stream: &Stream, bytes: &[u8]) -> Result<GpuMemory> {
        let mut staging = Pinned::new(&self.context, bytes.len())?;
        staging.bytes_mut()[..bytes.len()].copy_from_slice(bytes);
        let memory = GpuMemory::new(&self.context, bytes.len(), "weights")?;
        memory.upload(stream, 0, &staging, 0..bytes.len())?;
        stream.synchronize()?;
        Ok(memory)
    }

    /// Routes the first `rows` rows by `routed`, and adds the weighted expert outputs for `x` to `out`. `adapters` is set if
    /// the step's adapters update experts. `tokens` and `sampled` are as in [`api::RouteSoftplus`].
    pub fn run(
        &mut self,
        stream: &Stream,
        (linears, adapters): (&mut Linears, Option<&Adapters>),
        step @ StepRows { rows, counts, .. }: StepRows,
        (x, routed): (&Buffer, &Buffer),
        [tokens, sampled]: [u64; 2],
        layer: &Experts<Matrix, Vector>,
        out: &Buffer,
    ) -> Result<()> {
        let (Some(scratch), Some(addresses)) = (&self.scratch, self.layers.get(&layer.router.address())) else {
            return Err(DeviceError::System("MoE layer was not prepared with reserve_experts".into()));
        };
        let experts = layer.total;
        let top_k = layer.routing.chosen;
        assert!(
            rows <= scratch.rows && (experts, top_k) == (scratch.experts, scratch.top_k),
            "MoE scratch has the wrong shape"
        );
        assert!(out.is_f32(), "MoE output must be f32");
        let router = LinearOp {
            counts,
            x: routed,
            rows,
            weight: &layer.router,
            bias: None,
            out: &scratch.scores,
            epilogue: Epilogue::Logits,
        };
        linears.plain(stream, router)?;
        linears.flush(stream)?;
        if layer.routing.scoring == Scoring::SqrtSoftplus {
            assert!(routed.deferred_norm.is_none(), "these scores must be final");
            let arguments = api::RouteSoftplus {
                scores: scratch.scores.address(),
                correction: layer.correction.as_ref().map_or(0, Vector::address),
                table: layer.table.as_ref().map_or(0, Vector::address),
                tokens,
                sampled,
                rows: counts,
                experts: experts as u32,
                chosen: top_k as u32,
            };
            // SAFETY: the scratch holds `rows` rows, as checked, and a table has a row for each token.
            unsafe { self.route_softplus.launch_pdl(stream, Grid::new(rows, 256), &arguments)? };
        }

        let route = scratch.route(layer, counts);
        let LayerWeights { gate_up, down, has_fp8_gemm } = addresses;
        let assignments = Assignments::new(layer, &route, rows);
        let mut place = route.place;
        let mut first = assignments.first;
        let activated = &scratch.activated;
        let gating = layer.gating;
        let work = MoeOp { x, activated, out, route: &route, held: &assignments, gating, gate_up, down };
        // The GEMV kernels apply a gated activation themselves.
        let may_use_gemv = !self.batch_invariant && gating.has_gate() && adapters.is_none();
        if may_use_gemv && !self.keeps_picks && self.gemv.route_and_run(stream, &work)? {
            return Ok(());
        }
        self.route_and_sort(stream, &route, rows)?;
        let tiled = self.tiled.as_ref().filter(|_| gating.has_gate());
        if let Some(adapters) = adapters {
            let add = |site, is_sorted, x: &Buffer, out: &Buffer| {
                let picks = Picks { route: &route, first_expert: layer.first, experts: layer.experts.len(), is_sorted };
                adapters.add(stream, step, (layer.first_site + site, Some(picks)), x, out)
            };
            self.grouped_gemm(stream, x, route.source, &assignments, gate_up, &scratch.gate_up)?;
            add(0, false, x, &scratch.gate_up)?;
            linears.activate(stream, counts, &scratch.gate_up, (rows, top_k), None, gating, activated)?;
            self.grouped_gemm(stream, activated, 0, &assignments, down, &scratch.expert_out)?;
            add(1, true, activated, &scratch.expert_out)?;
        } else if !tiled.map_or(Ok(false), |tiled| tiled.run(stream, &work, &scratch.expert_out))? {
            if may_use_gemv && self.gemv.run(stream, &work)? {
                return Ok(());
            }
            match self.fp8.as_mut().filter(|fp8| *has_fp8_gemm && fp8.is_worthwhile(work.assignments(), experts)) {
                Some(fp8) => (place, first) = fp8.run(stream, &work, [&scratch.gate_up, &scratch.expert_out])?,
                None => self.run_grouped(stream, linears, &work, scratch)?,
            }
        }
        let combine = api::Combine {
            expert_out: scratch.expert_out.address(),
            weights: scratch.weights.address(),
            place,
            out: out.address(),
            rows: counts,
            first,
            cols: out.cols() as u32,
            chosen: top_k as u32,
            experts: assignments.experts as u32,
            reserved: 0,
        };
        let kernel = if work.is_part() { &self.combine_part } else { &self.combine };
        let grid = Grid::new((rows * out.cols()).div_ceil(2048), 256);
        // SAFETY: the scratch holds `rows` rows, as checked; `out` holds `rows` rows as wide as `expert_out`.
        unsafe { kernel.launch_pdl(stream, grid, &combine) }
    }

    /// See [`ExpertKernels::copy_picks`](distkv_compute::device::ExpertKernels::copy_picks).
    pub fn copy_picks(&self, stream: &Stream, rows: usize, out: &Buffer) -> Result<()> {
        let scratch = self.scratch.as_ref().filter(|_| self.keeps_picks).expect("a layer has kept its picks");
        let fits = rows <= scratch.rows.min(out.rows()) && out.cols() == scratch.top_k && out.is_f32();
        assert!(fits, "copy_picks: shape mismatch");
        copy_within(stream, out.address(), scratch.assignments.address(), rows * scratch.top_k * size_of::<u32>())
    }

    /// Writes the output of each (row, expert) assignment to the scratch, with the grouped GEMMs.
    fn run_grouped(&self, stream: &Stream, linears: &Linears, op: &MoeOp<'_>, scratch: &Scratch) -> Result<()> {
        let MoeOp { x, activated, route, held, gating, gate_up, down, .. } = *op;
        assert!(x.deferred_norm.is_none(), "only the GEMV kernels can finish a deferred norm");
        let sm90 = |x, source, weights, gating, out| match &self.sm90 {
            Some(sm90) => sm90.run(stream, x, source, held, weights, gating, out),
            None => Ok(false),
        };
        if !(gating.has_gate() && sm90(x, route.source, gate_up, Some(gating), activated)?) {
            if gating.has_gate() || !sm90(x, route.source, gate_up, None, &scratch.gate_up)? {
                self.grouped_gemm(stream, x, route.source, held, gate_up, &scratch.gate_up)?;
            }
            linears.activate(stream, route.rows, &scratch.gate_up, (held.rows, held.top_k), None, gating, activated)?;
        }
        if !sm90(activated, 0, down, None, &scratch.expert_out)? {
            self.grouped_gemm(stream, activated, 0, held, down, &scratch.expert_out)?;
        }
        Ok(())
    }

    /// Selects each row's experts and sorts the (row, expert) assignments by expert.
    fn route_and_sort(&self, stream: &Stream, route: &api::Route, rows: usize) -> Result<()> {
        let experts = route.experts as usize;
        let is_grouped = route.groups > 0;
        if !self.batch_invariant && !is_grouped && rows <= FUSED_ROUTE_LIMITS.0 && experts <= FUSED_ROUTE_LIMITS.1 {
            // SAFETY: the scratch buffers hold `rows` rows and their expert assignments, as checked; `first` has
            // `experts + 1` entries.
            return unsafe { self.route_few.launch_pdl(stream, Grid::new(1, PLACE_THREADS), route) };
        }
        let placed = api::MoePermute {
            picked: route.picked,
            first: route.first,
            source: route.source,
            place: route.place,
            rows: route.rows,
            experts: route.experts,
            chosen: route.chosen,
        };
        let kernel = if is_grouped { &self.route_grouped } else { &self.route };
        // SAFETY: as above.
        unsafe {
            kernel.launch_pdl(stream, Grid::new(rows.div_ceil(4), 128), route)?;
            self.place.launch_pdl(stream, Grid::new(experts, PLACE_THREADS), &placed)
        }
    }

    /// Multiplies each expert's matrix with the rows assigned to it. `source` is the address of the gather indices into
    /// `x`, or 0 if `x` is already sorted like `out`.
    fn grouped_gemm(
        &self,
        stream: &Stream,
        x: &Buffer,
        source: u64,
        assignments: &Assignments,
        weights: &ExpertWeights,
        out: &Buffer,
    ) -> Result<()> {
        let Assignments { first, experts, top_k, rows } = *assignments;
        let arguments = api::MoeGemm {
            x: x.address(),
            source,
            weights: weights.addresses.address(),
            out: out.address(),
            first,
            in_features: x.cols() as u32,
            out_features: out.cols() as u32,
            chosen: top_k as u32,
            experts: experts as u32,
            feature_bytes: weights.feature_bytes as u32,
            reserved: 0,
            coding: weights.coding,
        };
        // Each expert may have one partly filled tile.
        let tiles = rows * top_k / TILE + experts.min(rows * top_k);
        let blocks = (out.cols().div_ceil(TILE) as u32, tiles as u32, 1);
        // SAFETY: the matrices have these widths, as checked in `reserve`, and no expert has more than `rows` rows.
        unsafe {
            self.linear.for_weights(weights).launch_pdl(stream, Grid { blocks, threads: 256, cluster: 1 }, &arguments)
        }
    }
}
