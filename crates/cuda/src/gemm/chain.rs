//! The GEMV chain: linear layers for small decode batches on Hopper. One persistent kernel runs up to four dependent
//! layers per launch, and prefetches each layer's weights while the previous one finishes. Layers are queued here until
//! another kernel that may read their output is launched.
//!
//! The kernel must run on all SMs at the same time, which MPS does not guarantee.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::{DeviceError, Result};

use super::job::{Epilogue, LinearOp, NextNorm};
use super::quantized::coding;
use crate::api;
use crate::buffer::{GEMV_MAX_ROWS, Matrix, Vector};
use crate::driver::kernels::{Grid, Kernel, Kernels, Swizzle, Tensor, TensorMap};
use crate::driver::memory::GpuMemory;
use crate::driver::{Context, Stream};
use crate::element::Element;

/// The batch sizes that the kernel is compiled for.
const BUCKETS: [usize; 3] = [8, 16, GEMV_MAX_ROWS];
/// Maximum passes over quantized weights for one layer, each for [`GEMV_MAX_ROWS`] rows.
const MAX_PASSES: usize = 3;
/// Maximum layers per launch.
const MAX_LAYERS: usize = 4;
/// Threads per thread block.
const THREADS: u32 = 352;
/// Thread blocks per cluster; a cluster may split K.
const CLUSTER: u32 = 2;
/// Shared memory per thread block: all that an SM has.
const SHARED: u32 = 232_448;
/// Shared memory left free, per batch size bucket. With few rows, a thread block of the adjacent attention kernel
/// (`cuda/attention/decode_short.cu`) shares the SM; with more, the weight pipeline needs all shared memory.
const SHARED_LEFT_FREE: [u32; BUCKETS.len()] = [9 << 10, 0, 0];
/// Thread block clusters left unused while a library's copy kernels (NCCL) may occupy SMs: sends and receives, for this
/// engine's sequences and for other engines'.
pub(crate) const RESERVED_CLUSTERS: u32 = 4;
/// Maximum rows for which layers pass activations by polling instead of a memory fence. With more rows, polling costs
/// as much as the fence (8 rows on an H200: 3% of a step).
const MAX_UNFENCED_ROWS: usize = 2;
/// Launches with fewer weight bytes than this always use a memory fence between layers, which then beats polling. On an
/// H200, 436 MB is faster without the fence; 218 MB (FP8) and 122 MB are faster with it.
pub const FENCED_BELOW: u64 = 300_000_000;
/// Maximum pipeline stages.
const STAGES: u32 = 16;
/// Maximum bytes per pipeline stage, so that at least three fit. With quantized weights, the activations may be the
/// larger part of a stage.
const LARGEST_STAGE: usize = 64 << 10;
/// Bytes per brick, the unit in which weights are loaded: 128 bytes of each of 32 output features.
const BRICK: u32 = 4096;
/// Header size in bytes of the buffer that passes activations between layers ([`Relay`]).
const RELAY_HEAD: usize = 128;
/// Weight loads are paced at this fraction of the theoretical memory bandwidth: slightly above what the memory delivers
/// (0.92 to 0.94 on an H200).
pub(crate) const PACE: f64 = 0.955;

/// Kernel name suffixes, one per weight layout.
const KINDS: [&str; 10] = [
    "",
    "_fp8",
    "_codes4_by32",
    "_codes4_by16",
    "_codes8_by32",
    "_codes8_by16",
    "_places4_by32",
    "_places4_by16",
    "_fp4_by32",
    "_fp4_by16",
];

/// A matrix's memory layout, as the kernel sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct WeightLayout {
    /// Index into [`KINDS`].
    kind: usize,
    /// Input features per brick (a 4 KiB tile of weights).
    span: usize,
    /// Bytes of scales and offsets per 128 elements; 0 unless they are loaded with the weights.
    scale_bytes: usize,
    /// Bytes per output feature.
    row: usize,
}

impl WeightLayout {
    /// Returns `None` if no kernel supports the matrix.
    fn of(weight: &Matrix) -> Option<Self> {
        let ins = weight.ins();
        let Some(codes) = weight.quantized() else {
            let (kind, span) = if weight.fp8().is_some() { (1, 128) } else { (0, 64) };
            return ins.is_multiple_of(span).then_some(Self { kind, span, scale_bytes: 0, row: ins / span * 128 });
        };
        let form = ins.is_multiple_of(64).then_some(codes.form)?;
        let bits = form.bits as usize;
        let by = form.shared;
        let codes = if form.table.is_some() { 2 + usize::from(form.is_fp4) } else { usize::from(bits == 8) };
        let kind = 2 + 2 * codes + usize::from(by == 16);
        Some(Self { kind, span: 1024 / bits, scale_bytes: form.scale_bytes(128), row: ins.div_ceil(128) * 16 * bits })
    }

    /// Bytes per brick (weight tile), including its quantization scales and offsets.
    fn brick(&self) -> u32 {
        BRICK + (32 * self.span / 128 * self.scale_bytes) as u32
    }
}

/// How a layer is divided among thread blocks: see `Linear` in `cuda/api.h`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Tiling {
    tile_units: u32,
    depth: u32,
    splits: u32,
    /// Bytes of weights that the busiest thread block loads.
    max_block_bytes: u32,
    layout: WeightLayout,
}

/// The kernel's argument struct: see `cuda/gemm/chain_launch.cuh`.
#[derive(Clone, Copy)]
#[repr(C, align(128))]
struct Arguments {
    weights: [TensorMap; MAX_LAYERS],
    x: TensorMap,
    handoff: [[TensorMap; MAX_LAYERS - 1]; 2],
    linear: [api::Linear; MAX_LAYERS],
    chain: api::LinearChain,
    scales: [TensorMap; MAX_LAYERS],
}

const _: () = assert!(
    std::mem::offset_of!(Arguments, x) == 512
        && std::mem::offset_of!(Arguments, handoff) == 640
        && std::mem::offset_of!(Arguments, linear) == 1408
        && std::mem::offset_of!(Arguments, chain) == 1984
        && std::mem::offset_of!(Arguments, scales) == 2048
        && size_of::<Arguments>() == 2560
);

#[derive(Clone, Copy)]
struct Queued {
    weights: TensorMap,
    /// The scales and offsets of quantized weights.
    scales: TensorMap,
    /// Address and row stride (in elements) of the input, unless it comes through the inter-layer [`Relay`] buffer.
    x: u64,
    pitch: u64,
    linear: api::Linear,
    tiling: Tiling,
}

/// The double buffer through which a launch's layers hand activations to each other: see `cuda/gemm/chain_relay.cuh`.
struct Relay {
    memory: GpuMemory,
    /// Size in bytes of each half of the double buffer.
    half: usize,
}

impl Relay {
    fn new(context: &Arc<Context>, stream: &Stream, half: usize) -> Result<Self> {
        let memory = GpuMemory::new(context, RELAY_HEAD + 2 * half, "linear layers")?;
        memory.fill(stream, 0xff)?;
        memory.fill_range(stream, 0..RELAY_HEAD, 0)?;
        Ok(Self { memory, half })
    }
}

/// The queue of layers for the next launch, and the kernels.
pub struct GemvChain {
    context: Arc<Context>,
    element: Element,
    /// Indexed by weight layout ([`KINDS`]), then by batch size bucket.
    kernels: Vec<[Kernel; BUCKETS.len()]>,
    /// Maximum resident clusters, indexed like `kernels`. Grids must not exceed it, because the thread blocks wait for
    /// each other.
    clusters: [[u32; BUCKETS.len()]; KINDS.len()],
    /// Rate of weight loads in bytes per second; 0 disables pacing.
    pace: f64,
    /// Inter-layer buffers per batch size bucket. The last is in use; CUDA graphs may still refer to earlier ones.
    relays: [Vec<Relay>; BUCKETS.len()],
    queue: Vec<Queued>,
    /// The weight layout, batch size bucket and row count of the queued layers.
    kind: usize,
    bucket: usize,
    rows: usize,
    /// See [`FENCED_BELOW`].
    fenced_below: u64,
}

impl GemvChain {
    /// Returns `None` unless the Hopper kernels are loaded.
    pub fn new(context: &Arc<Context>, kernels: &Kernels, element: Element, fenced_below: u64) -> Result<Option<Self>> {
        if !kernels.code().is_hopper() {
            return Ok(None);
        }
        let [a, b, c] = BUCKETS;
        let of = |weights: &str| {
            let kernel = |rows| kernels.typed(&format!("linear_m{rows}{weights}"), SHARED);
            Ok::<_, DeviceError>([kernel(a)?, kernel(b)?, kernel(c)?])
        };
        let kernels = KINDS.into_iter().map(of).collect::<Result<Vec<_>>>()?;
        let mut clusters = [[0; BUCKETS.len()]; KINDS.len()];
        for (clusters, kernel) in clusters.as_flattened_mut().iter_mut().zip(kernels.as_flattened()) {
            *clusters = kernel.max_active_clusters(THREADS, CLUSTER)?;
        }
        let pace = PACE * context.properties().memory_bandwidth as f64;
        let context = context.clone();
        let queue = Vec::with_capacity(MAX_LAYERS);
        Ok(Some(Self {
            context,
            element,
            kernels,
            clusters,
            pace,
            relays: Default::default(),
            queue,
            kind: 0,
            bucket: 0,
            rows: 0,
            fenced_below,
        }))
    }

    /// The capacity that a buffer needs for the kernel to process `rows` rows.
    pub fn row_capacity(rows: usize) -> usize {
        BUCKETS.into_iter().find(|&bucket| rows <= bucket).unwrap_or(rows)
    }

    /// True if the layer can be [pushed](Self::push).
    pub fn supports(&self, LinearOp { rows, weight, x, epilogue: end, .. }: LinearOp<'_>) -> bool {
        let outs = if end == Epilogue::Swiglu { 32 } else { 4 };
        rows <= GEMV_MAX_ROWS
            && WeightLayout::of(weight).is_some()
            && weight.outs().is_multiple_of(outs)
            && x.rows() >= Self::row_capacity(rows)
    }

    /// Queues a layer. With `next`, also writes a deferred RMSNorm of the residual sum to its buffer; the output
    /// features must then be a multiple of 64.
    pub fn push(&mut self, stream: &Stream, op: LinearOp<'_>, next: NextNorm<'_>) -> Result<()> {
        let LinearOp { counts, x, rows, weight, bias, out, epilogue: end } = op;
        let bucket = BUCKETS.iter().position(|&most| rows <= most).expect("`supports` checked the row count");
        let follows = self.queue.last().is_some_and(|last| last.feeds(x.address(), weight.ins()));
        let layout = WeightLayout::of(weight).expect("`supports` checked the weight layout");
        let kind = layout.kind;
        let same_kernel = (kind, bucket, rows) == (self.kind, self.bucket, self.rows);
        if self.queue.len() == MAX_LAYERS || !same_kernel || !follows {
            self.flush(stream)?;
        }
        self.kind = kind;
        self.bucket = bucket;
        self.rows = rows;
        let outs = weight.outs() as u64;
        let most = BUCKETS[bucket];
        let clusters = self.clusters(stream);
        // Layers that add to the same output use the same tiling, so that a thread block reads only its own writes.
        let same = self.queue.iter().find(|q| q.linear.out == out.address()).map(|q| q.tiling);
        let mut tiling = Tiling::new(weight, most, end, clusters, same);
        if tiling.is_none() {
            self.flush(stream)?;
            tiling = Tiling::new(weight, most, end, clusters, None);
        }
        let tiling = tiling.expect("the smallest tiling always fits in shared memory");
        let (weights, terms) = maps(self.element, weight, end, &tiling)?;
        let total = (outs as usize * layout.row) as f64 / f64::from(BRICK) * f64::from(layout.brick());
        let pace = if self.pace > 0.0 { total / self.pace / f64::from(tiling.max_block_bytes) * 1024e12 } else { 0.0 };
        let linear = api::Linear {
            x_squares: if x.deferred_norm.is_some() { x.squares() } else { 0 },
            bias: bias.map_or(0, Vector::address),
            out: out.address(),
            next: next.map_or(0, |(_, normed)| normed.address()),
            next_norm: next.map_or(0, |(norm, _)| norm.weight.address()),
            squares: next.map_or(0, |(_, normed)| normed.squares()),
            rows: counts,
            in_features: weight.ins() as u32,
            out_features: outs as u32,
            epilogue: end as u32,
            tile_units: tiling.tile_units,
            depth: tiling.depth,
            splits: tiling.splits,
            eps: x.deferred_norm.unwrap_or(0.0),
            pace: pace as u32,
            scales: weight.fp8().map_or(0, |scales| scales.memory.address()),
            scale_shift: weight.fp8().map_or(0, |scales| scales.shift),
            scale_cols: weight.fp8().map_or(0, |scales| scales.cols),
            unit: weight.quantized().map_or(1.0, |codes| codes.unit),
            numbers: weight.quantized().map_or([0; 8], |codes| coding(self.element, codes.form).numbers),
            reserved: 0,
        };
        self.queue.push(Queued { weights, scales: terms, x: x.address(), pitch: x.cols() as u64, linear, tiling });
        Ok(())
    }

    /// True if [`run_multi_pass`](Self::run_multi_pass) is faster than dequantizing the whole matrix.
    pub fn prefers_multi_pass(&self, op: LinearOp<'_>) -> bool {
        let LinearOp { rows, weight, x, out, .. } = op;
        weight.quantized().is_some()
            && (GEMV_MAX_ROWS + 1..=MAX_PASSES * GEMV_MAX_ROWS).contains(&rows)
            && rows.next_multiple_of(GEMV_MAX_ROWS) <= x.rows().min(out.rows())
            && self.supports(LinearOp { rows: GEMV_MAX_ROWS, ..op })
    }

    /// Runs a layer with one launch per [`GEMV_MAX_ROWS`] rows. The last launch also computes unused rows.
    pub fn run_multi_pass(&mut self, stream: &Stream, op: LinearOp<'_>) -> Result<()> {
        let LinearOp { x, rows, out, .. } = op;
        let size = self.element.size();
        let x_row = x.cols() * size;
        let out_row = out.cols() * if out.is_f32() { 4 } else { size };
        for first in (0..rows).step_by(GEMV_MAX_ROWS) {
            self.flush(stream)?;
            self.push(stream, LinearOp { rows: GEMV_MAX_ROWS, ..op }, None)?;
            self.queue[0].x += (first * x_row) as u64;
            self.queue[0].linear.out += (first * out_row) as u64;
        }
        self.flush(stream)
    }

    /// The number of thread block clusters guaranteed to be resident at once for the queued launch.
    fn clusters(&self, stream: &Stream) -> u32 {
        let reserved = if self.context.deferred_free().has_external_kernels() { RESERVED_CLUSTERS } else { 0 };
        stream.usable_clusters(self.clusters[self.kind][self.bucket].saturating_sub(reserved), CLUSTER)
    }

    /// Launches the queued layers.
    pub fn flush(&mut self, stream: &Stream) -> Result<()> {
        let Some(first) = self.queue.first().copied() else { return Ok(()) };
        let rows = BUCKETS[self.bucket] as u32;
        let most = |f: fn(&Tiling, u32) -> u32| self.queue.iter().map(|q| f(&q.tiling, rows)).max().unwrap_or(0);
        let stage = most(Tiling::stage);
        let sums = most(Tiling::sums);
        let stages = ((SHARED - SHARED_LEFT_FREE[self.bucket] - 1024 - sums) / stage).min(STAGES);
        let size = self.element.size();
        let handoff_bytes =
            |q: &Queued| rows as usize * (q.linear.in_features as usize * size + q.linear.in_features as usize / 8);
        let weights = |q: &Queued| q.tiling.layout.row as u64 * u64::from(q.linear.out_features);
        let fenced = self.rows > MAX_UNFENCED_ROWS || self.queue.iter().map(weights).sum::<u64>() < self.fenced_below;
        // With memory fences, activations use the regular output buffers, and the relay buffer holds only counters.
        let half = if fenced { 0 } else { self.queue.iter().skip(1).map(handoff_bytes).sum::<usize>() };
        let relays = &mut self.relays[self.bucket];
        if relays.last().is_none_or(|relay| half > relay.half) {
            relays.push(Relay::new(&self.context, stream, half)?);
        }
        let relay = relays.last().expect("allocated above");
        let x = first.input(self.element, rows, first.x, first.pitch)?;
        let mut arguments = Arguments {
            weights: [first.weights; MAX_LAYERS],
            x,
            handoff: [[x; MAX_LAYERS - 1]; 2],
            linear: [first.linear; MAX_LAYERS],
            chain: api::LinearChain {
                relay: relay.memory.address(),
                count: self.queue.len() as u32,
                stages,
                stage,
                half: relay.half as u32,
                fenced: fenced.into(),
                reserved: 0,
            },
            scales: [first.scales; MAX_LAYERS],
        };
        let mut at = relay.memory.address() + RELAY_HEAD as u64;
        for (i, queued) in self.queue.drain(..).enumerate() {
            arguments.weights[i] = queued.weights;
            arguments.linear[i] = queued.linear;
            arguments.scales[i] = queued.scales;
            if i > 0 && fenced {
                let map = queued.input(self.element, rows, queued.x, queued.pitch)?;
                arguments.handoff.iter_mut().for_each(|maps| maps[i - 1] = map);
            } else if i > 0 {
                for (half, maps) in arguments.handoff.iter_mut().enumerate() {
                    let pitch = u64::from(queued.linear.in_features);
                    maps[i - 1] = queued.input(self.element, rows, at + (half * relay.half) as u64, pitch)?;
                }
                at += handoff_bytes(&queued) as u64;
            }
        }
        let clusters = self.clusters(stream);
        let grid = Grid { blocks: (clusters * CLUSTER, 1, 1), threads: THREADS, cluster: CLUSTER };
        let kernel = self.kernels[self.kind][self.bucket].with_shared(1024 + stages * stage + sums);
        // SAFETY: the queued layers' buffers hold the padded batch (`supports`), their matrices have the stated shapes,
        // and each layer's input is the previous one's output (`feeds`). All thread blocks are resident at once,
        // because `clusters` is within the occupancy limit. The inter-layer relay buffer is large enough.
        unsafe { kernel.launch_pdl_raw(stream, grid, (&raw const arguments).cast()) }
    }
}

/// The TMA tensor maps for one stage of weights and of their scales and offsets. The second is an unused placeholder if
/// the weights are not quantized.
fn maps(element: Element, weight: &Matrix, end: Epilogue, tiling: &Tiling) -> Result<(TensorMap, TensorMap)> {
    let Tiling { tile_units, depth, layout, .. } = *tiling;
    let outs = weight.outs() as u64;
    let wide = layout.row as u64;
    let k_steps = weight.ins().div_ceil(layout.span) as u64;
    let (dims, strides, piece): (&[u64], &[u64], &[u32]) = match end {
        // One TMA box holds features of the gate projection together with the matching up projection features.
        Epilogue::Swiglu => (
            &[64, 16, 2, outs / 32, k_steps],
            &[wide, outs / 2 * wide, 16 * wide, 128],
            &[64, 16, 2, tile_units, depth],
        ),
        _ => (&[64, outs, k_steps], &[wide, 128], &[64, 32 * tile_units, depth]),
    };
    let address = weight.address();
    let swizzle = Swizzle::Bytes128;
    let promotion = 128;
    let weights = TensorMap::new(element, &Tensor { address, dims, strides, box_dims: piece, swizzle, promotion })?;
    let Some(codes) = weight.quantized() else { return Ok((weights, weights)) };
    // The scales of 16 output features and 128 input features are contiguous.
    let run = 16 * layout.scale_bytes;
    let units = outs.div_ceil(16);
    let bytes = run as u64;
    let chunks = weight.ins().div_ceil(128) as u64;
    let elements = run as u32 / 2;
    let deep = depth * layout.span as u32 / 128;
    let (dims, strides, piece): (&[u64], &[u64], &[u32]) = match end {
        Epilogue::Swiglu => (
            &[bytes / 2, 2, 1, units / 2, chunks],
            &[bytes * units / 2, bytes, bytes, bytes * units],
            &[elements, 2, 1, tile_units, deep],
        ),
        _ => (&[bytes / 2, units, chunks], &[bytes, bytes * units], &[elements, 2 * tile_units, deep]),
    };
    let address = codes.scales.address();
    let swizzle = Swizzle::None;
    Ok((weights, TensorMap::new(element, &Tensor { address, dims, strides, box_dims: piece, swizzle, promotion })?))
}

impl Queued {
    /// True if this layer produces the input at address `x`, with `ins` features.
    fn feeds(&self, x: u64, ins: usize) -> bool {
        let p = &self.linear;
        match p.epilogue {
            end if end == Epilogue::Swiglu as u32 => p.out == x && p.out_features as usize / 2 == ins,
            end if end == Epilogue::Add as u32 => p.next == x && p.out_features as usize == ins,
            _ => false,
        }
    }

    /// The TMA tensor map of this layer's input at `address`, with one box per pipeline stage.
    fn input(&self, element: Element, rows: u32, address: u64, pitch: u64) -> Result<TensorMap> {
        let size = element.size() as u64;
        let tensor = Tensor {
            address,
            dims: &[64, u64::from(rows), u64::from(self.linear.in_features) / 64],
            strides: &[pitch * size, 64 * size],
            box_dims: &[64, rows, self.tiling.depth * self.tiling.layout.span as u32 / 64],
            swizzle: Swizzle::Bytes128,
            promotion: 128,
        };
        TensorMap::new(element, &tensor)
    }
}

impl Tiling {
    /// The tiling with which the busiest thread block finishes first, by a cost model fitted on an H200. With `same`,
    /// only tilings with the same tile size and split-K are considered.
    fn new(weight: &Matrix, rows: usize, end: Epilogue, clusters: u32, same: Option<Self>) -> Option<Self> {
        /// Bytes per microsecond that one thread block gets from memory.
        const RATE: f64 = 34_000.0;
        /// Cost of an activation byte relative to a weight byte: it comes from L2, but takes pipeline space.
        const ROWS: f64 = 0.6;
        /// Microseconds: the minimum per pipeline stage, and a tile's epilogue without and with split-K.
        const STAGE: f64 = 0.2;
        const TILE: [f64; 2] = [1.0, 0.7];
        let units = if end == Epilogue::Swiglu { weight.outs() / 32 } else { weight.outs().div_ceil(32) };
        let layout = WeightLayout::of(weight)?;
        let span = layout.span;
        let k_steps = weight.ins().div_ceil(layout.span);
        let mut best: Option<(f64, Self)> = None;
        for (splits, tile_end) in [1, CLUSTER as usize].into_iter().zip(TILE) {
            let blocks = if splits == 1 { (clusters * CLUSTER) as usize } else { clusters as usize };
            for tile_units in 1..=8usize {
                if same.is_some_and(|s| (s.tile_units as usize, s.splits as usize) != (tile_units, splits)) {
                    continue;
                }
                // Deeper pipeline stages read longer contiguous ranges (128 bytes times the depth), which is faster.
                for (depth, slowdown) in [(1usize, 1.3), (2, 1.17), (4, 1.0), (8, 1.02)] {
                    let stages = k_steps.div_ceil(depth);
                    let stage_bytes = depth * (tile_units * layout.brick() as usize + rows * span * 2);
                    if tile_units * depth > 8 || stages < splits || stage_bytes > LARGEST_STAGE {
                        continue;
                    }
                    let stages = stages.div_ceil(splits);
                    let passes = units.div_ceil(tile_units).div_ceil(blocks);
                    let bytes = (tile_units * depth) as f64 * f64::from(layout.brick());
                    let stage = (bytes * slowdown + ROWS * (depth * rows * span * 2) as f64) / RATE;
                    // Add half a stage for filling the pipeline.
                    let cost = passes as f64 * (stages as f64 * stage.max(STAGE) + tile_end) + bytes / RATE / 2.0;
                    if best.is_none_or(|(least, _)| cost < least) {
                        let max_block_bytes = (passes * stages * tile_units * depth) as u32 * layout.brick();
                        let tile_units = tile_units as u32;
                        let depth = depth as u32;
                        let splits = splits as u32;
                        best = Some((cost, Self { tile_units, depth, splits, max_block_bytes, layout }));
                    }
                }
            }
        }
        best.map(|(_, tiling)| tiling)
    }

    /// Bytes of shared memory per pipeline stage.
    fn stage(&self, rows: u32) -> u32 {
        (self.depth * (self.tile_units * self.layout.brick() + rows * self.layout.span as u32 * 2))
            .next_multiple_of(1024)
    }

    /// Bytes of shared memory for partial sums. At least 4 KiB, because the kernel may read that far past the weight
    /// tile in the last pipeline stage.
    fn sums(&self, rows: u32) -> u32 {
        (self.depth.min(2) * rows * (self.tile_units * 32 + 4) * 4).max(BRICK)
    }
}
