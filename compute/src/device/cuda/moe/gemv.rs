//! MoE GEMV for few rows, which is bound by the bandwidth of reading the weights: see `cuda/moe/gemv.cuh`.

#![allow(unsafe_code)]

use std::sync::Arc;

use super::experts::{Either, Weights};
use crate::device::Result;
use crate::device::cuda::api;
use crate::device::cuda::buffer::Buffer;
use crate::device::cuda::driver::kernels::{Grid, Kernels};
use crate::device::cuda::driver::memory::GpuMemory;
use crate::device::cuda::driver::{Context, Stream};
use crate::device::cuda::gemm::chain::{PACE, SPARED};
use crate::device::experts::Gating;

/// Maximum input features.
pub const WIDTH: usize = 1 << 14;
/// Consumer warps and total threads per thread block.
const WARPS: usize = api::EXPERTS_FEW_WARPS as usize;
const THREADS: u32 = 32 * (api::EXPERTS_FEW_WARPS + 1);
/// Shared memory in bytes that the kernels need in addition to their pipeline slots.
const OWN: u32 = 28 << 10;
/// The same overhead for the fused kernel, and its thread blocks per cluster.
const BOTH_OWN: u32 = 30 << 10;
const CLUSTER: u32 = 2;

/// One MoE layer call.
pub struct Work<'a> {
    pub x: &'a Buffer,
    /// The output of the gated activation, and the input of the down projection.
    pub activated: &'a Buffer,
    pub out: &'a Buffer,
    pub route: &'a api::Route,
    pub rows: usize,
    pub gating: Gating,
    pub gate_up: &'a Weights,
    pub down: &'a Weights,
}

impl Work<'_> {
    fn picks(&self) -> usize {
        self.rows * self.route.chosen as usize
    }

    /// Upper bound on the experts that have rows.
    fn experts(&self) -> usize {
        self.picks().min(self.route.experts as usize)
    }

    /// Shared memory after the down projection's slots, for the output of each assignment.
    fn behind(&self, tile: usize) -> usize {
        self.picks() * (4 * tile + 8)
    }

    /// The fastest tiling of the down projection for `blocks` thread blocks with `available` bytes each.
    fn cut_down(&self, room: usize, blocks: usize) -> Cut {
        let turns = |tile: usize| self.out.cols().div_ceil(tile).div_ceil(blocks);
        // Dequantizing a small tile takes as long as one of 16 features.
        let cost = |tile| (if self.down.form.is_some() { turns(tile) } else { 0 }, turns(tile) * tile);
        Cut::new(self.down, |tile| room.saturating_sub(self.behind(tile)), self.experts(), cost)
    }

    /// The tiling of the gate/up projection, and its number of work items.
    fn cut_gates(&self, room: usize) -> (Cut, usize) {
        let cut = Cut::new(self.gate_up, |_| room, usize::MAX, |_| ());
        (cut, self.activated.cols().div_ceil(cut.tile / 2) * self.experts())
    }
}

/// How expert matrices are divided into work items.
#[derive(Clone, Copy)]
struct Cut {
    /// Output features per work item.
    tile: usize,
    /// Work items in flight per thread block.
    slots: usize,
    /// Shared memory for all slots.
    bytes: usize,
}

impl Cut {
    /// The cheapest tile, and among equals the largest, for a thread block with `items` work items and
    /// `available(tile)` bytes.
    fn new<C: Ord>(weights: &Weights, room: impl Fn(usize) -> usize, items: usize, cost: impl Fn(usize) -> C) -> Self {
        let fit = |tile: usize| (room(tile) / (tile * weights.feature_bytes)).min(WARPS);
        let tile =
            [16, 12, 8, 4].into_iter().filter(|&tile| fit(tile) >= 3).min_by_key(|&tile| cost(tile)).unwrap_or(2);
        // Either all items at once, or a slot count that divides the warps evenly.
        let slots =
            (1..=fit(tile).min(items)).rfind(|&slots| slots == items || WARPS.is_multiple_of(slots)).unwrap_or(1);
        Self { tile, slots, bytes: slots * tile * weights.feature_bytes }
    }
}

/// Routing and both projections in one launch, for very few rows.
struct Both {
    kernel: Either,
    /// Maximum resident clusters.
    clusters: u32,
    /// The grid barrier's counter.
    meeting: GpuMemory,
}

/// The MoE GEMV kernels.
pub struct Few {
    context: Arc<Context>,
    gate: Either,
    down: Either,
    /// Hopper only.
    both: Option<Both>,
}

impl Few {
    pub fn new(context: &Arc<Context>, kernels: &Kernels, stream: &Stream) -> Result<Self> {
        let shared = context.properties().shared_memory;
        let both = if context.properties().capability == (9, 0) {
            let kernel = Either::new(kernels, "experts_both", shared - BOTH_OWN)?;
            let [plain, packed] = kernel.0.map(|kernel| kernel.clusters(THREADS, CLUSTER));
            let meeting = GpuMemory::new(context, 4, "activations")?;
            meeting.fill(stream, 0)?;
            Some(Both { kernel, clusters: plain?.min(packed?), meeting })
        } else {
            None
        };
        Ok(Self {
            context: context.clone(),
            gate: Either::new(kernels, "experts_gate", shared - OWN)?,
            down: Either::new(kernels, "experts_down", shared - OWN)?,
            both,
        })
    }

    /// Adds the expert outputs of rows that are already routed. Returns false if there are too many rows.
    pub fn run(&self, stream: &Stream, work: &Work<'_>) -> Result<bool> {
        if work.rows > api::EXPERTS_FEW_ROWS as usize || work.picks() > api::EXPERTS_FEW_PLACES as usize {
            return Ok(false);
        }
        let properties = self.context.properties();
        let (room, most) = ((properties.shared_memory - OWN) as usize, properties.multiprocessors as usize);
        let ((gates, items), downs) = (work.cut_gates(room), work.cut_down(room, most));
        let (blocks, tiles) = (items.min(most), work.out.cols().div_ceil(downs.tile));
        let [gate, down] = self.halves(work, [(gates, blocks), (downs, tiles.min(most))]);
        let first = self.gate.of(work.gate_up).with_shared(gates.bytes as u32);
        let second = self.down.of(work.down).with_shared((downs.bytes + work.behind(downs.tile)) as u32);
        // SAFETY: `reserve` checked the matrices' widths and sized the scratch for these assignments. `x` holds the
        // step's rows, and `out` as many rows of the output width.
        unsafe {
            first.overlap(stream, Grid::new(blocks, THREADS), &gate)?;
            second.overlap(stream, Grid::new(tiles, THREADS), &down)?;
        }
        Ok(true)
    }

    /// Like [`run`](Self::run), but also routes, in a single launch whose thread blocks wait for each other.
    pub fn route_and_run(&self, stream: &Stream, work: &Work<'_>) -> Result<bool> {
        let takes = work.rows <= api::EXPERTS_FEW_CHOOSERS as usize
            && work.picks() <= api::EXPERTS_FEW_CHOSEN as usize
            && work.route.experts <= api::EXPERTS_FEW_CHOICES
            && work.activated.cols() <= work.x.cols() // many small `down` tiles would each stall a thread block
            && work.gate_up.form.is_some() == work.down.form.is_some();
        let Some(both) = self.both.as_ref().filter(|_| takes) else { return Ok(false) };
        let spared = if self.context.quiet().has_guests() { SPARED } else { 0 };
        let most = (both.clusters.saturating_sub(spared).max(1) * CLUSTER) as usize;
        let room = (self.context.properties().shared_memory - BOTH_OWN) as usize;
        let downs = work.cut_down(room, most);
        let behind = work.behind(downs.tile);
        let (gates, items) = work.cut_gates(room - behind);
        let blocks = items.max(work.out.cols().div_ceil(downs.tile)).next_multiple_of(CLUSTER as usize).min(most);
        let halves = self.halves(work, [(gates, blocks), (downs, blocks)]);
        let kernel = both.kernel.of(work.down).with_shared((gates.bytes.max(downs.bytes) + behind) as u32);
        let grid = Grid { blocks: (blocks as u32, 1, 1), threads: THREADS, cluster: CLUSTER };
        // SAFETY: as in `run`; the kernel takes both structs as one argument. All thread blocks are resident at once,
        // because `clusters` is the occupancy limit and the step lock serializes the steps on one GPU.
        unsafe { kernel.overlap_raw(stream, grid, halves.as_ptr().cast())? };
        Ok(true)
    }

    /// The kernel arguments of the gate/up and the down projection, from each one's tiling and grid size.
    fn halves(
        &self,
        work: &Work<'_>,
        [(gates, gate_blocks), (downs, down_blocks)]: [(Cut, usize); 2],
    ) -> [api::ExpertsFew; 2] {
        let Work { x, activated, out, route, gating, gate_up, down, .. } = *work;
        let pace = |blocks: usize| {
            let rate = PACE * self.context.properties().memory_bandwidth as f64 / blocks as f64;
            if rate > 0.0 { (1024.0 / rate * 1e12) as u32 } else { 0 }
        };
        let gate = api::ExpertsFew {
            x: x.address(),
            squares: if x.unscaled.is_some() { x.squares() } else { 0 },
            places: route.source,
            weights: gate_up.addresses.address(),
            out: activated.address(),
            shares: 0,
            first: route.first,
            rows: route.rows,
            meeting: self.both.as_ref().map_or(0, |both| both.meeting.address()),
            scores: route.scores,
            bias: route.bias,
            correction: route.correction,
            scales: route.scales,
            in_features: x.cols() as u32,
            out_features: 2 * activated.cols() as u32,
            chosen: route.chosen,
            experts: route.experts,
            gating: gating.number(),
            tile: gates.tile as u32,
            slots: gates.slots as u32,
            pace: pace(gate_blocks),
            eps: x.unscaled.unwrap_or(0.0),
            logistic: route.logistic,
            normalised: route.normalised,
            scale: route.scale,
            feature_bytes: gate_up.feature_bytes as u32,
            reserved: 0,
            coding: gate_up.coding,
        };
        let down = api::ExpertsFew {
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
