//! MoE layers. Routing runs on the GPU, and only the selected experts' weights are read. An *assignment* is one (row,
//! expert) pair. See `cuda/moe/dispatch.cu`.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;

use super::gemm_sm90::Many;
use super::gemv::{self, Few, Work};
use crate::device::cpu::affine::Form;
use crate::device::cuda::api;
use crate::device::cuda::buffer::{Buffer, Matrix, Vector};
use crate::device::cuda::driver::kernels::{Grid, Kernel, Kernels};
use crate::device::cuda::driver::memory::{GpuMemory, Pinned};
use crate::device::cuda::driver::{Context, Stream};
use crate::device::cuda::element::Element;
use crate::device::cuda::gemm::job::{End, Job};
use crate::device::cuda::gemm::linear::Linears;
use crate::device::cuda::gemm::quantized::coding;
use crate::device::cuda::options::CudaOptions;
use crate::device::experts::{Expert, Experts};
use crate::device::{DeviceError, Result};

/// Maximum experts per layer and per token (`cuda/moe/dispatch.cu`).
const MOST: (usize, usize) = (512, 32);
/// Threads per thread block of the `place` kernel.
const PLACE_THREADS: u32 = 1024;
/// Maximum rows and experts of the single-block routing kernel `route_few`.
const ROUTED_AT_ONCE: (usize, usize) = (32, 128);
/// Rows and output features per thread block of the grouped GEMM.
const TILE: usize = 128;

/// One projection of all experts of a layer, as the kernels address it.
pub struct Weights {
    /// `[experts, 2]`: the addresses of each matrix and its bias.
    pub addresses: GpuMemory,
    /// TMA tensor maps for [`Sm90GroupedGemm`]; only for unquantized weights in GPU memory.
    pub maps: Option<GpuMemory>,
    /// Bytes per output feature.
    pub feature_bytes: usize,
    /// The quantization format, if any.
    pub form: Option<Form>,
    /// `form` as the kernels receive it.
    pub coding: api::Coding,
}

/// A kernel's instantiations for unquantized and for quantized weights.
pub struct Either(pub [Kernel; 2]);

impl Either {
    pub fn new(kernels: &Kernels, name: &str, shared: u32) -> Result<Self> {
        Ok(Self([kernels.typed(name, shared)?, kernels.typed(&format!("{name}_packed"), shared)?]))
    }

    pub fn of(&self, weights: &Weights) -> Kernel {
        self.0[usize::from(weights.form.is_some())]
    }
}

struct Addresses {
    gate_up: Weights,
    down: Weights,
}

/// Scratch buffers for up to `rows` rows, shared by all layers of one shape.
struct Room {
    rows: usize,
    experts: usize,
    chosen: usize,
    scores: Buffer,
    weights: GpuMemory,
    /// The routing arrays `picked`, `source`, `place` and `first` (see `cuda/api.h`), concatenated.
    picks: GpuMemory,
    gate_up: Buffer,
    activated: Buffer,
    made: Buffer,
}

/// A step's assignments in one layer, sorted by expert.
pub struct Picks {
    /// Address of each expert's first index among the sorted assignments.
    pub first: u64,
    pub experts: usize,
    /// Experts per row.
    pub chosen: usize,
    pub rows: usize,
}

/// The MoE kernels and their buffers.
pub struct Mixtures {
    context: Arc<Context>,
    element: Element,
    route: Kernel,
    route_few: Kernel,
    place: Kernel,
    few: Few,
    /// Every batch size uses the grouped GEMM.
    batch_invariant: bool,
    linear: Either,
    /// Replaces `linear` on Hopper.
    many: Option<Many>,
    combine: Kernel,
    /// Keyed by the address of the layer's router.
    layers: BTreeMap<u64, Addresses>,
    room: Option<Room>,
}

impl Mixtures {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, stream: &Stream, options: &CudaOptions) -> Result<Self> {
        let CudaOptions { element, batch_invariant, .. } = *options;
        Ok(Self {
            context: context.clone(),
            element,
            route: kernels.plain("route", 0)?,
            route_few: kernels.plain("route_few", 0)?,
            place: kernels.plain("place", 0)?,
            few: Few::new(context, kernels, stream)?,
            batch_invariant,
            linear: Either::new(kernels, "experts_linear", 64 << 10)?,
            many: Many::new(context, kernels, stream, element)?,
            combine: kernels.typed("combine", 0)?,
            layers: BTreeMap::new(),
            room: None,
        })
    }

    /// Validates `layer`, uploads its weight addresses, and allocates scratch for up to `rows` rows.
    pub fn reserve(&mut self, stream: &Stream, rows: usize, layer: &Experts<Matrix, Vector>) -> Result<()> {
        let (experts, chosen) = (layer.experts.len(), layer.routing.chosen);
        let Some(Expert { gate_up, down, .. }) = layer.experts.first() else {
            return Err(DeviceError::Unsupported("MoE layer without experts".into()));
        };
        if experts > MOST.0 || chosen > MOST.1 {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: {experts} experts with {chosen} per token; the limits are {} and {}",
                MOST.0, MOST.1
            )));
        }
        if !gate_up.ins().is_multiple_of(8) || !down.ins().is_multiple_of(8) {
            return Err(DeviceError::Unsupported("CUDA: expert dimensions must be multiples of 8".into()));
        }
        if gate_up.ins().max(down.ins()) > gemv::WIDTH {
            return Err(DeviceError::Unsupported(format!("CUDA: expert dimensions must not exceed {}", gemv::WIDTH)));
        }
        let shape = |e: &Expert<Matrix, Vector>| (e.gate_up.outs(), e.gate_up.ins(), e.down.outs(), e.down.ins());
        for expert in &layer.experts {
            if shape(expert) != shape(&layer.experts[0]) {
                return Err(DeviceError::Unsupported("experts of different shapes in one layer".into()));
            }
            if [&expert.gate_up, &expert.down].iter().any(|matrix| matrix.fp8().is_some() || matrix.packed().is_some())
            {
                return Err(DeviceError::Unsupported("CUDA: expert weights must be loaded with load_expert".into()));
            }
        }
        let gate_ups = self.addresses(stream, layer, |e| (&e.gate_up, e.gate_up_bias.as_ref()))?;
        let downs = self.addresses(stream, layer, |e| (&e.down, e.down_bias.as_ref()))?;
        self.layers.insert(layer.router.address(), Addresses { gate_up: gate_ups, down: downs });

        let rows = Linears::room(rows);
        let widths = (gate_up.outs(), down.ins(), down.outs());
        let fits = |room: &Room| {
            (room.experts, room.chosen) == (experts, chosen)
                && room.rows >= rows
                && (room.gate_up.cols(), room.activated.cols(), room.made.cols()) == widths
        };
        if !self.room.as_ref().is_some_and(fits) {
            let buffer = |rows, cols, single| Buffer::new(&self.context, self.element, rows, cols, single);
            let picks = rows * chosen;
            self.room = Some(Room {
                rows,
                experts,
                chosen,
                scores: buffer(rows, experts, true)?,
                weights: GpuMemory::new(&self.context, picks * 4, "activations")?,
                picks: GpuMemory::new(&self.context, (3 * picks + experts + 1) * 4, "activations")?,
                gate_up: buffer(picks, widths.0, false)?,
                activated: buffer(picks, widths.1, false)?,
                made: buffer(picks, widths.2, false)?,
            });
        }
        Ok(())
    }

    fn addresses(
        &self,
        stream: &Stream,
        layer: &Experts<Matrix, Vector>,
        part: impl Fn(&Expert<Matrix, Vector>) -> (&Matrix, Option<&Vector>),
    ) -> Result<Weights> {
        let all: Vec<(&Matrix, Option<&Vector>)> = layer.experts.iter().map(part).collect();
        let (form, feature_bytes) = (all[0].0.strips(), all[0].0.feature_bytes());
        if all.iter().any(|(matrix, _)| matrix.strips() != form) {
            return Err(DeviceError::Unsupported("CUDA: one layer's experts differ in quantization format".into()));
        }
        let addresses: Vec<u64> =
            all.iter().flat_map(|(matrix, bias)| [matrix.address(), bias.map_or(0, Vector::address)]).collect();
        // TMA loads from host memory are untested on real GPUs, so experts there do not use them.
        let many = self.many.as_ref().filter(|_| form.is_none() && !all.iter().any(|(matrix, _)| matrix.is_on_host()));
        let maps = many.map(|many| many.maps(all.iter().map(|(matrix, _)| *matrix))).transpose()?;
        Ok(Weights {
            addresses: self.upload(stream, bytemuck::cast_slice(&addresses))?,
            maps: maps.map(|maps| self.upload(stream, bytemuck::cast_slice(&maps))).transpose()?,
            feature_bytes,
            form,
            coding: form.map_or_else(bytemuck::Zeroable::zeroed, |form| coding(self.element, form)),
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

    /// Routes the first `rows` rows by `routed`, and adds the weighted expert outputs for `x` to `out`.
    pub fn run(
        &mut self,
        stream: &Stream,
        linears: &mut Linears,
        counts: u64,
        (x, routed): (&Buffer, &Buffer),
        rows: usize,
        layer: &Experts<Matrix, Vector>,
        out: &Buffer,
    ) -> Result<()> {
        let (Some(room), Some(addresses)) = (&self.room, self.layers.get(&layer.router.address())) else {
            return Err(DeviceError::System("MoE layer was not prepared with reserve_experts".into()));
        };
        let (experts, chosen) = (layer.experts.len(), layer.routing.chosen);
        assert!(
            rows <= room.rows && (experts, chosen) == (room.experts, room.chosen),
            "MoE scratch has the wrong shape"
        );
        assert!(out.is_single(), "MoE output must be f32");
        let router =
            Job { counts, x: routed, rows, weight: &layer.router, bias: None, out: &room.scores, end: End::Logits };
        linears.plain(stream, router)?;
        linears.flush(stream)?;

        let at = |part: usize| room.picks.address() + (part * room.rows * chosen * 4) as u64;
        let (picked, source, place, first) = (at(0), at(1), at(2), at(3));
        let route = api::Route {
            scores: room.scores.address(),
            bias: layer.router_bias.as_ref().map_or(0, Vector::address),
            correction: layer.correction.as_ref().map_or(0, Vector::address),
            scales: layer.scales.as_ref().map_or(0, Vector::address),
            picked,
            first,
            source,
            place,
            weights: room.weights.address(),
            rows: counts,
            experts: experts as u32,
            chosen: chosen as u32,
            logistic: layer.routing.logistic.into(),
            normalised: layer.routing.normalised.into(),
            scale: layer.routing.scale,
            reserved: 0,
        };
        let Addresses { gate_up, down } = addresses;
        let work =
            Work { x, activated: &room.activated, out, route: &route, rows, gating: layer.gating, gate_up, down };
        if !self.batch_invariant && self.few.route_and_run(stream, &work)? {
            return Ok(());
        }
        self.choose(stream, &route, rows)?;
        if !self.batch_invariant && self.few.run(stream, &work)? {
            return Ok(());
        }
        assert!(x.unscaled.is_none(), "only the GEMV kernels can finish a deferred norm");
        let all = Picks { first, experts, chosen, rows };
        let many = |x, source, weights, gating, out| match &self.many {
            Some(many) => many.run(stream, x, source, &all, weights, gating, out),
            None => Ok(false),
        };
        if !many(x, source, gate_up, Some(layer.gating), &room.activated)? {
            self.multiply(stream, x, source, &all, gate_up, &room.gate_up)?;
            linears.activate(stream, counts, &room.gate_up, (rows, chosen), None, layer.gating, &room.activated)?;
        }
        if !many(&room.activated, 0, down, None, &room.made)? {
            self.multiply(stream, &room.activated, 0, &all, down, &room.made)?;
        }
        let combine = api::Combine {
            made: room.made.address(),
            weights: room.weights.address(),
            place,
            out: out.address(),
            rows: counts,
            cols: out.cols() as u32,
            chosen: chosen as u32,
        };
        let grid = Grid::new((rows * out.cols()).div_ceil(2048), 256);
        // SAFETY: the scratch holds `rows` rows, as checked; `out` holds `rows` rows as wide as `expert_out`.
        unsafe { self.combine.overlap(stream, grid, &combine) }
    }

    /// Selects each row's experts and sorts the assignments by expert.
    fn choose(&self, stream: &Stream, route: &api::Route, rows: usize) -> Result<()> {
        let experts = route.experts as usize;
        if !self.batch_invariant && rows <= ROUTED_AT_ONCE.0 && experts <= ROUTED_AT_ONCE.1 {
            // SAFETY: the scratch buffers hold `rows` rows and their assignments, as checked; `first` has `experts + 1`
            // words.
            return unsafe { self.route_few.overlap(stream, Grid::new(1, PLACE_THREADS), route) };
        }
        let placed = api::PlacePicks {
            picked: route.picked,
            first: route.first,
            source: route.source,
            place: route.place,
            rows: route.rows,
            experts: route.experts,
            chosen: route.chosen,
        };
        // SAFETY: as above.
        unsafe {
            self.route.overlap(stream, Grid::new(rows.div_ceil(4), 128), route)?;
            self.place.overlap(stream, Grid::new(experts, PLACE_THREADS), &placed)
        }
    }

    /// Multiplies each expert's matrix with the rows assigned to it. `source` is the address of the gather indices into
    /// `x`, or 0 if `x` is already sorted like `out`.
    fn multiply(
        &self,
        stream: &Stream,
        x: &Buffer,
        source: u64,
        picks: &Picks,
        weights: &Weights,
        out: &Buffer,
    ) -> Result<()> {
        let Picks { first, experts, chosen, rows } = *picks;
        let arguments = api::ExpertsLinear {
            x: x.address(),
            source,
            weights: weights.addresses.address(),
            out: out.address(),
            first,
            in_features: x.cols() as u32,
            out_features: out.cols() as u32,
            chosen: chosen as u32,
            experts: experts as u32,
            feature_bytes: weights.feature_bytes as u32,
            reserved: 0,
            coding: weights.coding,
        };
        // Each expert may have one partly filled tile.
        let tiles = rows * chosen / TILE + experts.min(rows * chosen);
        let blocks = (out.cols().div_ceil(TILE) as u32, tiles as u32, 1);
        // SAFETY: the matrices have these widths, as checked in `reserve`, and no expert has more than `rows` rows.
        unsafe { self.linear.of(weights).overlap(stream, Grid { blocks, threads: 256, cluster: 1 }, &arguments) }
    }
}
