//! MoE GEMV for few rows, which is bound by the bandwidth of reading the weights: see `cuda/moe/gemv.cuh`.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::Result;
use distkv_compute::device::experts::Gating;

use super::experts::{Assignments, ExpertWeights, KernelPair};
use crate::api;
use crate::buffer::Buffer;
use crate::driver::kernels::{Grid, Kernels};
use crate::driver::memory::GpuMemory;
use crate::driver::{Context, Stream};
use crate::gemm::chain::{PACE, RESERVED_CLUSTERS};
use crate::gemm::linear::gating_code;

/// Maximum input features.
pub const MAX_WIDTH: usize = 1 << 14;
/// Consumer warps and total threads per thread block.
const WARPS: usize = api::MOE_GEMV_WARPS as usize;
const THREADS: u32 = 32 * (api::MOE_GEMV_WARPS + 1);
/// Shared memory in bytes that the kernels need in addition to their weight pipeline.
const FIXED_SHARED: u32 = 28 << 10;
/// [`FIXED_SHARED`] for the single-launch MoE kernel, and that kernel's thread blocks per cluster.
const FUSED_FIXED_SHARED: u32 = 30 << 10;
const CLUSTER: u32 = 2;

/// One MoE layer call.
pub struct MoeOp<'a> {
    pub x: &'a Buffer,
    /// The output of the gated activation, and the input of the down projection.
    pub activated: &'a Buffer,
    pub out: &'a Buffer,
    pub route: &'a api::Route,
    pub held: &'a Assignments,
    pub gating: Gating,
    pub gate_up: &'a ExpertWeights,
    pub down: &'a ExpertWeights,
}

impl MoeOp<'_> {
    /// Other ranks hold some of the layer's experts.
    pub fn is_part(&self) -> bool {
        self.held.experts < self.route.experts as usize
    }

    /// True if the rows and their assignments are within the limits of the GEMV kernels.
    pub fn fits_gemv(&self) -> bool {
        self.held.rows <= api::MOE_GEMV_MAX_ROWS as usize && self.assignments() <= api::MOE_GEMV_MAX_PICKS as usize
    }

    pub fn assignments(&self) -> usize {
        self.held.rows * self.route.chosen as usize
    }

    /// Upper bound on the experts that have rows.
    fn experts(&self) -> usize {
        self.assignments().min(self.held.experts)
    }

    /// Bytes of shared memory, after the down projection's weight pipeline, for the output of each (row, expert) pair.
    fn output_bytes(&self, tile: usize) -> usize {
        self.assignments() * (4 * tile + 8)
    }

    /// The fastest tiling of the down projection for `blocks` thread blocks with `available` bytes each.
    fn down_tiling(&self, available: usize, blocks: usize) -> Tiling {
        let waves = |tile: usize| self.out.cols().div_ceil(tile).div_ceil(blocks);
        // Dequantizing a small tile takes as long as one of 16 features.
        let cost = |tile| (if self.down.form.is_some() { waves(tile) } else { 0 }, waves(tile) * tile);
        Tiling::new(self.down, |tile| available.saturating_sub(self.output_bytes(tile)), self.experts(), cost)
    }

    /// The tiling of the gate/up projection, and its number of work items.
    fn gate_up_tiling(&self, available: usize) -> (Tiling, usize) {
        let tiling = Tiling::new(self.gate_up, |_| available, usize::MAX, |_| ());
        (tiling, self.activated.cols().div_ceil(tiling.tile / 2) * self.experts())
    }
}

/// How expert matrices are divided into work items.
#[derive(Clone, Copy)]
struct Tiling {
    /// Output features per work item.
    tile: usize,
    /// Work items in flight per thread block.
    slots: usize,
    /// Bytes of shared memory for all work items in flight.
    bytes: usize,
}

impl Tiling {
    /// The tiling with the lowest cost, and among equals the largest tile, for a thread block with `items` work items
    /// and `available(tile)` bytes of shared memory.
    fn new<C: Ord>(
        weights: &ExpertWeights,
        available: impl Fn(usize) -> usize,
        items: usize,
        cost: impl Fn(usize) -> C,
    ) -> Self {
        let fit = |tile: usize| (available(tile) / (tile * weights.feature_bytes)).min(WARPS);
        let tile =
            [16, 12, 8, 4].into_iter().filter(|&tile| fit(tile) >= 3).min_by_key(|&tile| cost(tile)).unwrap_or(2);
        // Keep all work items in flight at once, or else a number of them that divides the warp count.
        let slots =
            (1..=fit(tile).min(items)).rfind(|&slots| slots == items || WARPS.is_multiple_of(slots)).unwrap_or(1);
        Self { tile, slots, bytes: slots * tile * weights.feature_bytes }
    }
}

/// The kernel that does routing, the gate/up projection and the down projection in one launch, for very few rows.
struct Fused {
    kernel: KernelPair,
    /// Maximum resident clusters.
    clusters: u32,
    /// The grid barrier's counter.
    barrier: GpuMemory,
}

/// The MoE GEMV kernels.
pub struct MoeGemv {
    context: Arc<Context>,
    gate: KernelPair,
    down: KernelPair,
    down_part: KernelPair,
    /// Hopper only.
    fused: Option<Fused>,
}

impl MoeGemv {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, stream: &Stream) -> Result<Self> {
        let shared = context.properties().shared_memory;
        let fused = if kernels.code().is_hopper() {
            let kernel = KernelPair::new(kernels, "experts_both", shared - FUSED_FIXED_SHARED)?;
            let [plain, packed] = kernel.0.map(|kernel| kernel.max_active_clusters(THREADS, CLUSTER));
            let barrier = GpuMemory::new(context, 4, "activations")?;
            barrier.fill(stream, 0)?;
            Some(Fused { kernel, clusters: plain?.min(packed?), barrier })
        } else {
            None
        };
        Ok(Self {
            context: context.clone(),
            gate: KernelPair::new(kernels, "experts_gate", shared - FIXED_SHARED)?,
            down: KernelPair::new(kernels, "experts_down", shared - FIXED_SHARED)?,
            down_part: KernelPair::new(kernels, "experts_down_part", shared - FIXED_SHARED)?,
            fused,
        })
    }

    /// Adds the expert outputs of rows that are already routed. Returns false if there are too many rows for the
    /// kernels or for the GPU's shared memory.
    pub fn run(&self, stream: &Stream, op: &MoeOp<'_>) -> Result<bool> {
        if !op.fits_gemv() {
            return Ok(false);
        }
        let properties = self.context.properties();
        let available = (properties.shared_memory - FIXED_SHARED) as usize;
        let max_blocks = stream.usable_sms();
        let (gates, items) = op.gate_up_tiling(available);
        let downs = op.down_tiling(available, max_blocks);
        let down_bytes = downs.bytes + op.output_bytes(downs.tile);
        if down_bytes > available {
            return Ok(false);
        }
        let blocks = items.min(max_blocks);
        let tiles = op.out.cols().div_ceil(downs.tile);
        let [gate, down] = self.arguments(op, [(gates, blocks), (downs, tiles.min(max_blocks))]);
        let first = self.gate.for_weights(op.gate_up).with_shared(gates.bytes as u32);
        let second = if op.is_part() { &self.down_part } else { &self.down };
        let second = second.for_weights(op.down).with_shared(down_bytes as u32);
        // SAFETY: `reserve` checked the matrices' widths and sized the scratch for these assignments. `x` holds the
        // step's rows, and `out` as many rows of the output width.
        unsafe {
            first.launch_pdl(stream, Grid::new(blocks, THREADS), &gate)?;
            second.launch_pdl(stream, Grid::new(tiles, THREADS), &down)?;
        }
        Ok(true)
    }

    /// Like [`run`](Self::run), but also routes, in a single launch whose thread blocks wait for each other.
    pub fn route_and_run(&self, stream: &Stream, op: &MoeOp<'_>) -> Result<bool> {
        let supported = op.held.rows <= api::MOE_FUSED_MAX_ROWS as usize
            && op.assignments() <= api::MOE_FUSED_MAX_PICKS as usize
            && op.route.experts <= api::MOE_FUSED_MAX_EXPERTS
            && op.route.groups == 0
            && !op.is_part()
            && op.activated.cols() <= op.x.cols() // many small `down` tiles would each stall a thread block
            && op.gate_up.form.is_some() == op.down.form.is_some();
        let Some(fused) = self.fused.as_ref().filter(|_| supported) else { return Ok(false) };
        let reserved = if self.context.deferred_free().has_external_kernels() { RESERVED_CLUSTERS } else { 0 };
        let max_blocks = (stream.usable_clusters(fused.clusters.saturating_sub(reserved), CLUSTER) * CLUSTER) as usize;
        let available = (self.context.properties().shared_memory - FUSED_FIXED_SHARED) as usize;
        let downs = op.down_tiling(available, max_blocks);
        let output_bytes = op.output_bytes(downs.tile);
        let (gates, items) = op.gate_up_tiling(available - output_bytes);
        let blocks = items.max(op.out.cols().div_ceil(downs.tile)).next_multiple_of(CLUSTER as usize).min(max_blocks);
        let arguments = self.arguments(op, [(gates, blocks), (downs, blocks)]);
        let kernel =
            fused.kernel.for_weights(op.down).with_shared((gates.bytes.max(downs.bytes) + output_bytes) as u32);
        let grid = Grid { blocks: (blocks as u32, 1, 1), threads: THREADS, cluster: CLUSTER };
        // SAFETY: as in `run`; the kernel takes both structs as one argument. All thread blocks are resident at once,
        // because `clusters` is the occupancy limit and the step lock serializes the steps on one GPU.
        unsafe { kernel.launch_pdl_raw(stream, grid, arguments.as_ptr().cast())? };
        Ok(true)
    }

    /// The kernel arguments of the gate/up and the down projection, from each one's tiling and grid size.
    fn arguments(
        &self,
        op: &MoeOp<'_>,
        [(gates, gate_blocks), (downs, down_blocks)]: [(Tiling, usize); 2],
    ) -> [api::MoeGemv; 2] {
        let MoeOp { x, activated, out, route, held, gating, gate_up, down } = *op;
        let pace = |blocks: usize| {
            let rate = PACE * self.context.properties().memory_bandwidth as f64 / blocks as f64;
            if rate > 0.0 { (1024.0 / rate * 1e12) as u32 } else { 0 }
        };
        let gate = api::MoeGemv {
            x: x.address(),
            squares: if x.deferred_norm.is_some() { x.squares() } else { 0 },
            places: route.source,
            weights: gate_up.addresses.address(),
            out: activated.address(),
            shares: 0,
            first: held.first,
            rows: route.rows,
            grid_barrier: self.fused.as_ref().map_or(0, |fused| fused.barrier.address()),
            scores: route.scores,
            bias: route.bias,
            correction: route.correction,
            scales: route.scales,
            in_features: x.cols() as u32,
            out_features: 2 * activated.cols() as u32,
            chosen: route.chosen,
            experts: held.experts as u32,
            gating: gating_code(gating),
            tile: gates.tile as u32,
            slots: gates.slots as u32,
            pace: pace(gate_blocks),
            eps: x.deferred_norm.unwrap_or(0.0),
            logistic: route.logistic,
            normalised: route.normalised,
            scale: route.scale,
            feature_bytes: gate_up.feature_bytes as u32,
            reserved: 0,
            coding: gate_up.coding,
        };
        let down = api::MoeGemv {
            x: activated.address(),
            squares: 0,
            places: route.place,
            weights: down.addresses.address(),
            out: out.address(),
            shares: route.weights,
            in_features: activated.cols() as u32,
            out_features: out.cols() as u32,
            tile: downs.tile as u32,
            slots: downs.slots as u32,
            pace: pace(down_blocks),
            feature_bytes: down.feature_bytes as u32,
            coding: down.coding,
            ..gate
        };
        [gate, down]
    }
}
