//! Paged MicroAttention on the GPU: planner kernels run once per step, then one or two launches per layer.
//!
//! A sequence with few rows uses the decode kernel: its KV is split evenly across the SMs (split-KV), and a second
//! kernel merges the partials. Any other sequence uses the prefill kernel, one query tile at a time. The planners on
//! the GPU and the host (from [`StepInfo`]) classify sequences by the same rule. Head dimensions that these kernels do
//! not support fall back to a generic kernel.
//!
//! The decode kernel starts reading KV while the previous launch is still running. Of the KV that a sequence reads,
//! that launch may therefore write only the same sequence's new rows: a block shared by several sequences must be
//! complete before the step begins, which [`PrefixCache`] guarantees.
//!
//! [`PrefixCache`]: distkv_kv::prefix::PrefixCache

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::{AttentionShape, DeviceError, Result, Window};
use distkv_kv::pool::KvPool;

use super::dequantize_kv::DequantizedKv;
use super::kernel_set::{Backend, KernelSelector, KernelSet};
use super::short::{KvSplit, ShortStep};
use super::tiles::PrefillTile;
use crate::api;
use crate::buffer::Buffer;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::GpuMemory;
use crate::driver::{Context, Stream};
use crate::element::Element;
use crate::rope::RopeTable;
use crate::step::{Addresses, StepInfo};

/// Columns (query rows times GQA group size) of the narrow decode kernel.
const NARROW: usize = 8;
/// Minimum decode work units per thread block.
const MIN_UNITS: u32 = 1;
const LATENT_DECODE_ROWS: usize = 4;
/// Maximum cached kernel sets. A model has one or two head shapes; a creditor's debtors may have more.
const MAX_KERNEL_SETS: usize = 8;

/// Device addresses of an attention launch's queries and outputs.
#[derive(Clone, Copy, Debug)]
pub struct AttentionIo {
    /// `[rows, q_stride]`; each row starts with its queries.
    pub q: u64,
    /// Row stride of `q` in elements.
    pub q_stride: usize,
    /// `[rows, heads · head_dim]`.
    pub o: u64,
    /// f32 `[rows, heads]`.
    pub lse: u64,
}

impl AttentionIo {
    pub fn from_buffers(shape: &AttentionShape, qkv: &Buffer, o: &Buffer, lse: &Buffer) -> Self {
        assert!(
            qkv.cols() >= shape.q_width() && o.cols() == shape.q_width() && lse.cols() == shape.heads,
            "attention buffer widths must match the head shape"
        );
        Self { q: qkv.address(), q_stride: qkv.cols(), o: o.address(), lse: lse.address() }
    }
}

/// The work lists that the planner kernels write, shared by a group's layers with the same sliding window and head shape.
struct WorkLists {
    group: usize,
    window: u32,
    kernel_set: usize,
    /// The plan was computed for the current step.
    fresh: bool,
    /// Grid size of the decode kernel.
    decode_blocks: usize,
    items: GpuMemory,
    spans: GpuMemory,
    cuts: GpuMemory,
    prefill: GpuMemory,
}

/// The attention kernels and their plans.
pub struct Attention {
    context: Arc<Context>,
    element: Element,
    max_rows: usize,
    max_seqs: usize,
    /// All sequences use the prefill kernel, which visits a row's keys in the same order in any batch.
    batch_invariant: bool,
    decode_plan: Kernel,
    prefill_plan: Kernel,
    plans: Vec<WorkLists>,
    kernel_sets: Vec<KernelSet>,
    /// Index of the current layer's kernel set.
    current: usize,
    /// The SMs that this step's decode attention is sized for, if not all that its stream may use.
    decode_sms: Option<usize>,
}

impl Attention {
    pub fn new(
        context: &Arc<Context>,
        kernels: &Kernels,
        element: Element,
        (max_rows, max_seqs): (usize, usize),
        batch_invariant: bool,
    ) -> Result<Self> {
        Ok(Self {
            context: context.clone(),
            element,
            max_rows,
            max_seqs,
            batch_invariant,
            decode_plan: kernels.plain("decode_plan", 0)?,
            prefill_plan: kernels.plain("prefill_plan", 0)?,
            plans: Vec::new(),
            kernel_sets: Vec::new(),
            current: 0,
            decode_sms: None,
        })
    }

    /// True if kernels have been prepared for `pool`.
    pub fn is_prepared(&self, pool: &KvPool) -> bool {
        self.kernel_sets.first().is_some_and(|set| set.is_for(pool))
    }

    /// True if the layer that was prepared last has the decode and prefill kernels.
    pub fn is_tiled(&self) -> bool {
        matches!(self.kernel_sets.get(self.current), Some(KernelSet { kernels: Backend::Tiled(_), .. }))
    }

    /// The KV split for [`run_short`](Self::run_short), if it can run this step padded to `rows` rows.
    pub fn short_split(&self, rows: usize, info: &StepInfo) -> Option<KvSplit> {
        let [set] = &self.kernel_sets[..] else { return None };
        set.short.as_ref()?.plan(rows, info)
    }

    /// True if sequences of up to `rows` rows use the same launches whatever their number and their lengths.
    pub fn decodes_all(&self, rows: usize) -> bool {
        !self.batch_invariant && self.kernel_sets.iter().all(|set| rows <= decode_rows(&set.shape))
    }

    /// Disables the fused short-context decode kernel, for models with features that it lacks.
    pub fn disable_short(&mut self) {
        self.kernel_sets.iter_mut().for_each(|set| set.short = None);
    }

    /// Raises the maximum numbers of rows and sequences per step.
    pub fn reserve(&mut self, stream: &Stream, rows: usize, seqs: usize) -> Result<()> {
        if rows > self.max_rows || seqs > self.max_seqs {
            stream.synchronize()?;
            (self.max_rows, self.max_seqs) = (self.max_rows.max(rows), self.max_seqs.max(seqs));
            self.plans.clear();
        }
        Ok(())
    }

    /// Begins a step, which invalidates the attention work lists (plans) of the previous one.
    pub fn begin(&mut self) {
        self.plans.iter_mut().for_each(|plan| plan.fresh = false);
        for set in &mut self.kernel_sets {
            if let Backend::Latent(latent) = &mut set.kernels {
                latent.begin();
            }
        }
    }

    /// Sizes decode attention for `sms` SMs, or for all. Call it only before a step's first layer.
    pub fn size_decode_for(&mut self, sms: Option<usize>) {
        self.decode_sms = sms;
    }

    /// Selects the kernel set for `shape` and `pool`. Returns true if it had to be created, which invalidates all CUDA
    /// graphs.
    pub fn prepare(
        &mut self,
        kernels: &Kernels,
        stream: &Stream,
        shape: &AttentionShape,
        pool: &KvPool,
    ) -> Result<bool> {
        let Some(address) = pool.device_address() else {
            return Err(DeviceError::Unsupported("CUDA: the KV pool is in host memory; it must be on the GPU".into()));
        };
        if let Some(known) = self.kernel_sets.iter().position(|set| set.shape == *shape && set.is_for(pool)) {
            self.current = known;
            return Ok(false);
        }
        stream.synchronize()?;
        if self.kernel_sets.len() == MAX_KERNEL_SETS || !self.is_prepared(pool) {
            self.plans.clear();
            self.kernel_sets.clear();
        }
        let selector =
            KernelSelector { context: &self.context, element: self.element, batch_invariant: self.batch_invariant };
        self.kernel_sets.push(selector.select(kernels, stream, shape, pool, address)?);
        self.current = self.kernel_sets.len() - 1;
        Ok(true)
    }

    /// Launches one layer's attention for `rows` rows, which may include padding. See
    /// [`MixerKernels::attention`](distkv_compute::device::MixerKernels::attention).
    pub fn run(
        &mut self,
        stream: &Stream,
        at: &Addresses,
        info: &StepInfo,
        rows: usize,
        window: Option<Window>,
        layer: usize,
        io: AttentionIo,
    ) -> Result<()> {
        let (kv, sms) = (self.layer(layer), self.decode_sms(stream));
        let Some(set) = self.kernel_sets.get_mut(self.current) else {
            return Err(DeviceError::System("attention kernels were not prepared for a KV pool".into()));
        };
        let shape = set.shape;
        let AttentionIo { q, q_stride, o, lse } = io;
        let q_stride = q_stride as u32;
        let is_uneven = matches!(window, Some(Window::Chunk(tokens)) if !tokens.is_power_of_two());
        let window = super::window_argument(window);
        match &mut set.kernels {
            Backend::Tiled(_) if is_uneven && shape.head_dim > 128 => {
                let problem = "CUDA: with a head_dim of 256, the length of attention chunks must be a power of two";
                return Err(DeviceError::Unsupported(problem.into()));
            }
            Backend::Tiled(_) => {}
            Backend::Latent(latent) => {
                latent.reserve(self.max_seqs)?;
                return latent.run(stream, at, info, rows, sms, window, kv, io);
            }
            Backend::Head512(wide) => {
                let (decodes, prefills) = decodes_and_prefills(info, &shape, self.batch_invariant);
                let seqs = if info.plain_decode { rows } else { info.seqs };
                let arguments = api::AttentionHead512 {
                    qkv: q,
                    kv,
                    o,
                    lse,
                    parts: 0,
                    step: at.step,
                    seqs: at.seqs,
                    pages: at.pages,
                    q_stride,
                    heads: shape.heads as u32,
                    kv_heads: shape.kv_heads as u32,
                    block_tokens: set.kv.block_tokens,
                    window,
                    scale: shape.scale,
                    block_stride: set.spread,
                    shares: decodes.into(),
                };
                if decodes {
                    wide.decode(stream, seqs, arguments)?;
                }
                return if prefills { wide.prefill(stream, rows, seqs, arguments) } else { Ok(()) };
            }
            Backend::Generic(kernel) => {
                let arguments = api::AttentionGeneric {
                    qkv: q,
                    kv,
                    o,
                    lse,
                    step: at.step,
                    seqs: at.seqs,
                    pages: at.pages,
                    q_stride,
                    heads: shape.heads as u32,
                    kv_heads: shape.kv_heads as u32,
                    head_dim: shape.head_dim as u32,
                    block_tokens: set.kv.block_tokens,
                    window,
                    scale: shape.scale,
                    block_stride: set.spread,
                };
                let rows = rows.max(1) as u32;
                let grid = Grid { blocks: (rows, shape.heads.div_ceil(4) as u32, 1), threads: 128, cluster: 1 };
                // SAFETY: the buffers hold the step's rows; rows and blocks were validated when the step was uploaded.
                return unsafe { kernel.launch(stream, grid, &arguments) };
            }
        }
        let (first_block, kv_shape, spread) = (set.first_block(layer), set.kv, set.spread);
        let (decodes, prefills) = decodes_and_prefills(info, &shape, self.batch_invariant);
        let (index, planned) = self.plan(stream, at, info, window)?;
        let Some(KernelSet { kernels: Backend::Tiled(tiled), .. }) = self.kernel_sets.get(self.current) else {
            unreachable!("the other kernel kinds returned above")
        };
        let plan = &self.plans[index];
        // Prefill goes first because it has few, long work items; decode fills the remaining SMs.
        if prefills {
            let dequantized = tiled.dequantized(info);
            if let Some(dequantized) = dequantized {
                dequantized.run(stream, at, info, &shape, &kv_shape, spread, kv)?;
            }
            let arguments = api::Prefill {
                q,
                kv: dequantized.map_or(kv, DequantizedKv::address),
                o,
                lse,
                seqs: at.seqs,
                pages: at.pages,
                plan: plan.prefill.address(),
                q_stride,
                heads: shape.heads as u32,
                kv_heads: shape.kv_heads as u32,
                block_tokens: kv_shape.block_tokens,
                window,
                scale: shape.scale,
                gathered: dequantized.map_or(api::NOT_GATHERED, |_| info.multi_row_pages.0 as u32),
                block_stride: spread,
            };
            // SAFETY: the buffers hold the step's rows; rows and blocks were validated when the step was uploaded.
            unsafe {
                match (dequantized, tiled.prefill_maps.get(layer)) {
                    (Some(DequantizedKv { prefill, map, .. }), _) => {
                        let grid = Grid::new(stream.usable_sms(), PrefillTile::new(shape.head_dim).threads);
                        prefill.launch_with_map(stream, grid, &arguments, map, false)?;
                    }
                    (None, Some(map)) => {
                        tiled.prefill.launch_with_map(stream, tiled.prefill_grid(stream), &arguments, map, true)?;
                    }
                    (None, None) => tiled.prefill.launch(stream, tiled.prefill_grid(stream), &arguments)?,
                }
            }
        }
        if decodes {
            let arguments = api::Decode {
                qkv: q,
                kv,
                kv_map: tiled.decode_map.as_ref().map_or(0, GpuMemory::address),
                o,
                lse,
                pages: at.pages,
                items: plan.items.address(),
                parts: tiled.parts.address(),
                map_row: (2 * first_block * shape.kv_heads * kv_shape.block_tokens as usize) as u32,
                heads: shape.heads as u32,
                kv_heads: shape.kv_heads as u32,
                block_tokens: kv_shape.block_tokens,
                window,
                box_rows: tiled.unit.box_rows,
                heads_per_box: tiled.unit.heads_per_box,
                slots: tiled.slots,
                scale: shape.scale,
                q_stride,
                block_stride: spread,
                skip_wait: prefills.into(),
            };
            let join = api::DecodeMerge {
                cuts: plan.cuts.address(),
                parts: tiled.parts.address(),
                o,
                lse,
                heads: shape.heads as u32,
                kv_heads: shape.kv_heads as u32,
                head_dim: shape.head_dim as u32,
                heads_per_box: tiled.unit.heads_per_box,
            };
            // SAFETY: as above; the plan is for this step, and the plan and split-KV buffers have the sizes that api.h
            // requires.
            unsafe {
                let grid = Grid::new(plan.decode_blocks, tiled.unit.threads());
                let narrow = max_decode_rows(info, &shape) * (shape.heads / shape.kv_heads) <= NARROW;
                let kernel = if narrow { tiled.narrow } else { tiled.decode };
                match planned && !prefills {
                    // No programmatic dependent launch (PDL) after the planner: this kernel reads the plan and KV
                    // early.
                    true => kernel.launch(stream, grid, &arguments)?,
                    false => kernel.launch_pdl(stream, grid, &arguments)?,
                }
                tiled.merge.launch_pdl(stream, Grid::new(self.decode_sms(stream), 256), &join)?;
            }
        }
        Ok(())
    }

    /// Fused RoPE, KV append and attention for one layer of a step that has a [`short_split`](Self::short_split).
    pub fn run_short(
        &self,
        stream: &Stream,
        at: &Addresses,
        rows: usize,
        window: Option<Window>,
        layer: usize,
        step: ShortStep,
        rope: RopeTable,
        qkv: &Buffer,
        o: &Buffer,
        lse: &Buffer,
    ) -> Result<()> {
        let Some(KernelSet { shape, kv, short: Some(short), .. }) = self.kernel_sets.get(self.current) else {
            return Err(DeviceError::System("attention kernels were not prepared for a KV pool".into()));
        };
        short.run(stream, at, rows, shape, window, step, rope, (self.layer(layer), kv), qkv, o, lse)
    }

    /// The device address of a layer's first block.
    fn layer(&self, layer: usize) -> u64 {
        let address = |set: &KernelSet| set.pool + (set.first_block(layer) * set.kv.layer_bytes()) as u64;
        self.kernel_sets.get(self.current).map_or(0, address)
    }

    fn sm_count(&self) -> usize {
        self.context.properties().multiprocessors as usize
    }

    fn decode_sms(&self, stream: &Stream) -> usize {
        self.decode_sms.unwrap_or_else(|| stream.usable_sms())
    }

    /// Returns the index of the work list for sliding window `window`, and whether this call launched the planners.
    fn plan(&mut self, stream: &Stream, at: &Addresses, info: &StepInfo, window: u32) -> Result<(usize, bool)> {
        let Some(KernelSet { shape, kv, kernels: Backend::Tiled(tiled), .. }) = self.kernel_sets.get(self.current)
        else {
            return Err(DeviceError::System("only the tiled attention kernels use a plan".into()));
        };
        let group = (shape.heads / shape.kv_heads) as u32;
        let capacity = self.max_rows * group as usize / tiled.tile_rows as usize + self.max_seqs;
        let kernel_set = self.current;
        let key = (at.group, window, kernel_set);
        let index = match self.plans.iter().position(|plan| (plan.group, plan.window, plan.kernel_set) == key) {
            Some(index) => index,
            None => {
                let items = 48 * (self.sm_count() + self.max_seqs * shape.kv_heads / tiled.unit.heads_per_box as usize);
                self.plans.push(WorkLists {
                    group: at.group,
                    window,
                    kernel_set,
                    fresh: false,
                    decode_blocks: 0,
                    items: GpuMemory::new(&self.context, items, "attention")?,
                    cuts: GpuMemory::new(&self.context, 20 * (self.sm_count() + 1), "attention")?,
                    spans: GpuMemory::new(&self.context, 16 * (self.max_seqs + 1), "attention")?,
                    prefill: GpuMemory::new(&self.context, 4 * (8 + 8 * capacity), "attention")?,
                });
                self.plans.len() - 1
            }
        };
        let sms = self.decode_sms(stream);
        let plan = &mut self.plans[index];
        if std::mem::replace(&mut plan.fresh, true) {
            return Ok((index, false));
        }
        let (decodes, prefills) = decodes_and_prefills(info, shape, self.batch_invariant);
        if decodes {
            plan.decode_blocks = sms;
            // The two kernels overlap only through PDL, which is off while SMs are left free.
            if prefills && !tiled.prefill_maps.is_empty() && stream.free_sms() == 0 {
                let (tile_rows, block_tokens) = (tiled.tile_rows as usize, kv.block_tokens as usize);
                plan.decode_blocks =
                    decode_blocks_alongside_prefill(info, shape, tile_rows, block_tokens, plan.decode_blocks);
            }
            let arguments = api::DecodePlan {
                step: at.step,
                seqs: at.seqs,
                pages: at.pages,
                items: plan.items.address(),
                spans: plan.spans.address(),
                cuts: plan.cuts.address(),
                heads: shape.heads as u32,
                kv_heads: shape.kv_heads as u32,
                head_dim: shape.head_dim as u32,
                block_tokens: kv.block_tokens,
                window,
                box_rows: tiled.unit.box_rows,
                heads_per_box: tiled.unit.heads_per_box,
                grid: plan.decode_blocks as u32,
                min_units: MIN_UNITS,
                reserved: 0,
            };
            // SAFETY: the plan's buffers have the sizes that api.h requires.
            unsafe { self.decode_plan.launch(stream, Grid::new(1, 1024), &arguments)? };
        }
        if prefills {
            let (tile_rows, tile_keys) = match tiled.dequantized(info) {
                Some(_) => {
                    let tile = PrefillTile::new(shape.head_dim);
                    (tile.rows, tile.keys)
                }
                None => (tiled.tile_rows, tiled.tile_keys),
            };
            let arguments = api::PrefillPlan {
                step: at.step,
                seqs: at.seqs,
                pages: at.pages,
                plan: plan.prefill.address(),
                capacity: capacity as u32,
                group,
                kv_heads: shape.kv_heads as u32,
                head_dim: shape.head_dim as u32,
                block_tokens: kv.block_tokens,
                window,
                tile_rows,
                tile_keys,
                all: (!decodes).into(),
                reserved: 0,
            };
            // SAFETY: the plan's buffers have the sizes that api.h requires.
            unsafe { self.prefill_plan.launch(stream, Grid::new(1, 1024), &arguments)? };
        }
        Ok((index, true))
    }
}

/// The most rows of a sequence whose KV is split over all SMs. A row of latent attention fills its own query tiles.
pub fn decode_rows(shape: &AttentionShape) -> usize {
    match shape.latent {
        Some(_) => LATENT_DECODE_ROWS,
        None => crate::DECODE_TILE / (shape.heads / shape.kv_heads),
    }
}

/// Whether a step needs the decode kernel and the prefill kernel, by the rule of `is_decode` in
/// `cuda/attention/paged_kv.cuh`.
fn decodes_and_prefills(info: &StepInfo, shape: &AttentionShape, prefills_all: bool) -> (bool, bool) {
    let decode = |rows: usize| !prefills_all && rows * (shape.heads / shape.kv_heads) <= crate::DECODE_TILE;
    (info.seqs > 0 && decode(info.min_seq_rows), info.seqs > 0 && !decode(info.max_seq_rows))
}

/// Upper bound on the rows of any sequence that uses the decode kernel.
fn max_decode_rows(info: &StepInfo, shape: &AttentionShape) -> usize {
    let decoded = crate::DECODE_TILE / (shape.heads / shape.kv_heads);
    let Some(chunks) = info.chunks() else { return info.max_seq_rows.min(decoded) };
    chunks.iter().map(|(rows, _)| *rows).filter(|rows| *rows <= decoded).max().unwrap_or(1)
}

/// Grid size for decode alongside Hopper's prefill kernel: one thread block per SM that prefill leaves free, if that
/// finishes sooner than `all` thread blocks, some of which would start only after prefill.
fn decode_blocks_alongside_prefill(
    info: &StepInfo,
    shape: &AttentionShape,
    tile_rows: usize,
    block_tokens: usize,
    all: usize,
) -> usize {
    let Some(chunks) = info.chunks() else { return all };
    let (mut pages, mut tiles, mut longest) = (info.single_row.1, 0, 0);
    for &(rows, seq_pages) in chunks {
        match rows * (shape.heads / shape.kv_heads) {
            ..=crate::DECODE_TILE => pages += seq_pages,
            packed => (tiles, longest) = (tiles + packed.div_ceil(tile_rows), longest.max(seq_pages)),
        }
    }
    let free_sms = all.saturating_sub(tiles * shape.kv_heads);
    // Costs are in multiples of the time a thread block takes to decode one key. Prefill costs three per key, plus a
    // startup cost equal to 300 keys.
    let (decode, prefill) = (pages * block_tokens * shape.kv_heads, 3 * (longest * block_tokens + 300));
    if free_sms > 0 && decode / free_sms < prefill + decode / all { free_sms } else { all }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHAPE: AttentionShape = AttentionShape { heads: 32, kv_heads: 8, head_dim: 128, scale: 1.0, latent: None };

    /// 32 decoding sequences of `pages` pages each, plus a prefill chunk of `rows` rows.
    fn mixed(pages: usize, rows: usize) -> StepInfo {
        let (single, several) = ((32, 32 * pages), [(rows, 40); 8]);
        StepInfo {
            rows: 32 + rows,
            seqs: 33,
            min_seq_rows: 1,
            max_seq_rows: rows,
            single_row: single,
            multi_row: several,
            ..StepInfo::default()
        }
    }

    #[test]
    fn decode_leaves_sms_to_a_small_prefill() {
        let blocks = |pages, rows| decode_blocks_alongside_prefill(&mixed(pages, rows), &SHAPE, 128, 16, 132);
        assert_eq!(blocks(70, 224), 76);
        assert_eq!(blocks(2000, 224), 132, "long contexts need all SMs");
        assert_eq!([blocks(70, 480), blocks(70, 4064)], [132, 132], "prefill leaves too few SMs, or none");
    }

    #[test]
    fn a_short_prefill_chunk_uses_the_decode_kernel() {
        assert_eq!([2, 4, 5].map(|rows| max_decode_rows(&mixed(1, rows), &SHAPE)), [2, 4, 1]);
    }
}
