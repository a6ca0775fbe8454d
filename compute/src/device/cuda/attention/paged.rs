//! MicroAttention on the GPU: a plan a step, then a launch or two a layer.
//!
//! A sequence with few rows is decoded: its KV is cut into equal shares for the
//! multiprocessors, and the shares' partials are joined by a second kernel.
//! Any other is prefilled, tile by tile of its queries. Which is which, the
//! planners on the device and [`Taken`] on the host decide by the same rule.
//! Heads of a width that those kernels do not know go through a plain one.
//!
//! Decoding begins to read KV while the launch before it still runs. Of the KV
//! that a sequence of the step reads, that launch may therefore write only the
//! step's own rows of the same sequence: a block that several sequences share
//! is complete before a step begins (as [`PrefixCache`] has it).
//!
//! [`PrefixCache`]: crate::kv::prefix::PrefixCache

#![allow(unsafe_code)]

use std::sync::Arc;

use super::dequantize_kv::Widened;
use super::kernel_set::{Fast, Fit, Fitter};
use super::short::{Shares, ShortStep};
use super::tiles::Tile;
use crate::device::cuda::api;
use crate::device::cuda::buffer::Buffer;
use crate::device::cuda::driver::kernels::{Grid, Kernel, Kernels};
use crate::device::cuda::driver::memory::GpuMemory;
use crate::device::cuda::driver::{Context, Stream};
use crate::device::cuda::element::Element;
use crate::device::cuda::rows::Turned;
use crate::device::cuda::step::{Addresses, Taken};
use crate::device::{AttentionShape, DeviceError, Result};
use crate::kv::pool::KvPool;

/// Columns (query rows times heads of a group) of the narrow decode kernel.
const NARROW: usize = 8;
/// Blocks' shares are at least this many units.
const LEAST_UNITS: u32 = 1;
/// Shapes of heads that are kept ready: a model has one or two, a creditor's debtors may
/// have several.
const MOST_FITS: usize = 8;

/// Where a launch finds queries and leaves partials: addresses that the GPU reaches.
#[derive(Clone, Copy, Debug)]
pub struct Ends {
    /// Elements `[rows, q_stride]`, the queries first in each row.
    pub q: u64,
    /// Elements from one row of `q` to the next.
    pub q_stride: usize,
    /// Elements `[rows, heads · head_dim]`.
    pub o: u64,
    /// f32 `[rows, heads]`.
    pub lse: u64,
}

impl Ends {
    /// Of a step's buffers.
    pub fn of(shape: &AttentionShape, qkv: &Buffer, o: &Buffer, lse: &Buffer) -> Self {
        assert!(qkv.cols() >= shape.q_width() && o.cols() == shape.q_width() && lse.cols() == shape.heads, "buffers");
        Self { q: qkv.address(), q_stride: qkv.cols(), o: o.address(), lse: lse.address() }
    }
}

/// What the planners wrote for the layers of one window and shape of heads.
struct Plan {
    window: u32,
    fit: usize,
    /// Of this step.
    fresh: bool,
    /// Those that decode.
    decode_blocks: usize,
    items: GpuMemory,
    spans: GpuMemory,
    cuts: GpuMemory,
    prefill: GpuMemory,
}

/// Attention's kernels and what they need between launches.
pub struct Attention {
    context: Arc<Context>,
    element: Element,
    max_rows: usize,
    max_seqs: usize,
    /// All sequences are prefilled: there a row goes through its keys in their order, whatever is beside it.
    batch_invariant: bool,
    decode_plan: Kernel,
    prefill_plan: Kernel,
    plans: Vec<Plan>,
    fits: Vec<Fit>,
    /// That of the layer at hand.
    current: usize,
}

impl Attention {
    /// For steps of up to so many rows and sequences.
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
            fits: Vec::new(),
            current: 0,
        })
    }

    /// Whether it is ready for this pool.
    pub fn is_fit(&self, pool: &KvPool) -> bool {
        self.fits.first().is_some_and(|fit| fit.is_of(pool))
    }

    /// Whether a step of so many rows, or fewer that are padded, can be run by
    /// [`run_short`](Self::run_short), and how its positions are then shared out.
    pub fn shares(&self, rows: usize, taken: &Taken) -> Option<Shares> {
        let [fit] = &self.fits[..] else { return None };
        fit.short.as_ref()?.takes(rows, taken)
    }

    /// The model's layers do what [`run_short`](Self::run_short) does not.
    pub fn forgo_short(&mut self) {
        self.fits.iter_mut().for_each(|fit| fit.short = None);
    }

    /// Makes room for steps of so many rows and sequences.
    pub fn reserve(&mut self, stream: &Stream, rows: usize, seqs: usize) -> Result<()> {
        if rows > self.max_rows || seqs > self.max_seqs {
            stream.synchronize()?;
            (self.max_rows, self.max_seqs) = (self.max_rows.max(rows), self.max_seqs.max(seqs));
            self.plans.clear();
        }
        Ok(())
    }

    /// A new step: what was planned is of the last one.
    pub fn begin(&mut self) {
        self.plans.iter_mut().for_each(|plan| plan.fresh = false);
    }

    /// Makes ready for a pool and a shape; true where they are others than before,
    /// so that recorded launches are of no use.
    pub fn fit(&mut self, kernels: &Kernels, stream: &Stream, shape: &AttentionShape, pool: &KvPool) -> Result<bool> {
        let Some(address) = pool.device_address() else {
            return Err(DeviceError::Unsupported("CUDA: KV in the host's memory; its pool lies on the GPU".into()));
        };
        if let Some(known) = self.fits.iter().position(|fit| fit.shape == *shape && fit.is_of(pool)) {
            self.current = known;
            return Ok(false);
        }
        stream.synchronize()?;
        if self.fits.len() == MOST_FITS || !self.is_fit(pool) {
            self.plans.clear();
            self.fits.clear();
        }
        let fitter = Fitter { context: &self.context, element: self.element, batch_invariant: self.batch_invariant };
        self.fits.push(fitter.fit(kernels, stream, shape, pool, address)?);
        self.current = self.fits.len() - 1;
        Ok(true)
    }

    /// The attention of one layer, launched for `rows` rows, of which the step may have
    /// fewer: see [`Device::attention`](crate::device::Device::attention).
    pub fn run(
        &mut self,
        stream: &Stream,
        at: &Addresses,
        taken: &Taken,
        rows: usize,
        window: Option<u32>,
        layer: usize,
        ends: Ends,
    ) -> Result<()> {
        let Some(fit) = self.fits.get(self.current) else {
            return Err(DeviceError::System("attention before its pool was made known".into()));
        };
        let shape = fit.shape;
        let Ends { q, q_stride, o, lse } = ends;
        let q_stride = q_stride as u32;
        let window = window.unwrap_or(0);
        let kv = self.layer(layer);
        match &fit.kernels {
            Fast::Tiled(_) => {}
            Fast::Wide(wide) => {
                let (decodes, prefills) = kinds(taken, &shape, self.batch_invariant);
                let seqs = if taken.plain_decode { rows } else { taken.seqs };
                let arguments = api::AttentionWide {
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
                    block_tokens: fit.kv.block_tokens,
                    window,
                    scale: shape.scale,
                    spread: fit.spread,
                    shares: decodes.into(),
                };
                if decodes {
                    wide.decode(stream, seqs, arguments)?;
                }
                return if prefills { wide.prefill(stream, rows, seqs, arguments) } else { Ok(()) };
            }
            Fast::Plain(kernel) => {
                let arguments = api::AttentionPlain {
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
                    block_tokens: fit.kv.block_tokens,
                    window,
                    scale: shape.scale,
                    spread: fit.spread,
                };
                let rows = rows.max(1) as u32;
                let grid = Grid { blocks: (rows, shape.heads.div_ceil(4) as u32, 1), threads: 128, cluster: 1 };
                // SAFETY: the buffers hold the step's rows, checked when it was
                // taken in, and so were its blocks.
                return unsafe { kernel.launch(stream, grid, &arguments) };
            }
        }
        let (blocks, kv_shape, spread) = (fit.blocks, fit.kv, fit.spread);
        let (decodes, prefills) = kinds(taken, &shape, self.batch_invariant);
        let (index, planned) = self.plan(stream, at, taken, window)?;
        let Some(Fit { kernels: Fast::Tiled(tiled), .. }) = self.fits.get(self.current) else {
            unreachable!("seen above")
        };
        let plan = &self.plans[index];
        // First, as its work comes in few long pieces: decoding fills the multiprocessors beside them.
        if prefills {
            let widened = tiled.widened(taken);
            if let Some(widened) = widened {
                widened.run(stream, at, taken, &shape, &kv_shape, spread, kv)?;
            }
            let arguments = api::Prefill {
                q,
                kv: widened.map_or(kv, Widened::address),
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
                gathered: widened.map_or(api::NOT_GATHERED, |_| taken.long_pages.0 as u32),
                spread,
            };
            // SAFETY: as above.
            unsafe {
                match (widened, tiled.prefill_maps.get(layer)) {
                    (Some(Widened { prefill, map, .. }), _) => {
                        let grid = Grid::new(self.blocks(), Tile::new(shape.head_dim).threads);
                        prefill.launch_with_map(stream, grid, &arguments, map, false)?;
                    }
                    (None, Some(map)) => {
                        tiled.prefill.launch_with_map(stream, tiled.prefill_grid, &arguments, map, true)?;
                    }
                    (None, None) => tiled.prefill.launch(stream, tiled.prefill_grid, &arguments)?,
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
                map_row: (layer as u64
                    * 2
                    * u64::from(blocks)
                    * shape.kv_heads as u64
                    * u64::from(kv_shape.block_tokens)) as u32,
                heads: shape.heads as u32,
                kv_heads: shape.kv_heads as u32,
                block_tokens: kv_shape.block_tokens,
                window,
                box_rows: tiled.unit.copied,
                together: tiled.unit.together,
                slots: tiled.slots,
                scale: shape.scale,
                q_stride,
                spread,
                beside: prefills.into(),
            };
            let join = api::DecodeJoin {
                cuts: plan.cuts.address(),
                parts: tiled.parts.address(),
                o,
                lse,
                heads: shape.heads as u32,
                kv_heads: shape.kv_heads as u32,
                head_dim: shape.head_dim as u32,
                together: tiled.unit.together,
            };
            // SAFETY: as above; the plan is of this step, and its memory and that
            // of the parts are of the sizes that api.h asks for.
            unsafe {
                let grid = Grid::new(plan.decode_blocks, tiled.unit.threads());
                let narrow = most_decoded(taken, &shape) * (shape.heads / shape.kv_heads) <= NARROW;
                let kernel = if narrow { tiled.narrow } else { tiled.decode };
                match planned && !prefills {
                    // It reads the plan, and KV, before it waits.
                    true => kernel.launch(stream, grid, &arguments)?,
                    false => kernel.overlap(stream, grid, &arguments)?,
                }
                tiled.join.overlap(stream, Grid::new(self.blocks(), 256), &join)?;
            }
        }
        Ok(())
    }

    /// The rotary embedding, the way of keys and values into the pool and the
    /// attention of one layer, for a step that has [`shares`](Self::shares).
    pub fn run_short(
        &self,
        stream: &Stream,
        at: &Addresses,
        rows: usize,
        window: Option<u32>,
        layer: usize,
        step: ShortStep,
        turned: Turned,
        qkv: &Buffer,
        o: &Buffer,
        lse: &Buffer,
    ) -> Result<()> {
        let Some(Fit { shape, kv, short: Some(short), .. }) = self.fits.get(self.current) else {
            return Err(DeviceError::System("attention before its pool was made known".into()));
        };
        short.run(stream, at, rows, shape, window, step, turned, (self.layer(layer), kv), qkv, o, lse)
    }

    /// The address of a layer of the pool.
    fn layer(&self, layer: usize) -> u64 {
        self.fits.get(self.current).map_or(0, |f| f.pool + (layer * f.kv.layer_bytes() * f.blocks as usize) as u64)
    }

    fn blocks(&self) -> usize {
        self.context.properties().multiprocessors as usize
    }

    /// The index of the step's plan for `window`, and whether it had to be made.
    fn plan(&mut self, stream: &Stream, at: &Addresses, taken: &Taken, window: u32) -> Result<(usize, bool)> {
        let Some(Fit { shape, kv, kernels: Fast::Tiled(tiled), .. }) = self.fits.get(self.current) else {
            return Err(DeviceError::System("a plan for a plain kernel".into()));
        };
        let group = (shape.heads / shape.kv_heads) as u32;
        let capacity = self.max_rows * group as usize / tiled.tile_rows as usize + self.max_seqs;
        let fit = self.current;
        let index = match self.plans.iter().position(|plan| (plan.window, plan.fit) == (window, fit)) {
            Some(index) => index,
            None => {
                let items = 48 * (self.blocks() + self.max_seqs * shape.kv_heads / tiled.unit.together as usize);
                self.plans.push(Plan {
                    window,
                    fit,
                    fresh: false,
                    decode_blocks: 0,
                    items: GpuMemory::new(&self.context, items, "attention")?,
                    cuts: GpuMemory::new(&self.context, 20 * (self.blocks() + 1), "attention")?,
                    spans: GpuMemory::new(&self.context, 16 * (self.max_seqs + 1), "attention")?,
                    prefill: GpuMemory::new(&self.context, 4 * (8 + 8 * capacity), "attention")?,
                });
                self.plans.len() - 1
            }
        };
        let plan = &mut self.plans[index];
        if std::mem::replace(&mut plan.fresh, true) {
            return Ok((index, false));
        }
        let (decodes, prefills) = kinds(taken, shape, self.batch_invariant);
        if decodes {
            plan.decode_blocks = self.context.properties().multiprocessors as usize;
            if prefills && !tiled.prefill_maps.is_empty() {
                let (tile_rows, block_tokens) = (tiled.tile_rows as usize, kv.block_tokens as usize);
                plan.decode_blocks = beside_prefill(taken, shape, tile_rows, block_tokens, plan.decode_blocks);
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
                box_rows: tiled.unit.copied,
                together: tiled.unit.together,
                grid: plan.decode_blocks as u32,
                least: LEAST_UNITS,
                reserved: 0,
            };
            // SAFETY: the plan's memory is of the sizes that api.h asks for.
            unsafe { self.decode_plan.launch(stream, Grid::new(1, 1024), &arguments)? };
        }
        if prefills {
            let (tile_rows, tile_keys) = match tiled.widened(taken) {
                Some(_) => {
                    let tile = Tile::new(shape.head_dim);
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
            // SAFETY: as above.
            unsafe { self.prefill_plan.launch(stream, Grid::new(1, 1024), &arguments)? };
        }
        Ok((index, true))
    }
}

/// Whether a step has sequences to decode, and to prefill: the rule of
/// `is_decode` in `cuda/attention/paged_kv.cuh`.
fn kinds(taken: &Taken, shape: &AttentionShape, prefills_all: bool) -> (bool, bool) {
    let decode =
        |rows: usize| !prefills_all && rows * (shape.heads / shape.kv_heads) <= crate::device::cuda::DECODE_TILE;
    (taken.seqs > 0 && decode(taken.fewest), taken.seqs > 0 && !decode(taken.most))
}

/// Rows that a sequence which is decoded may have.
fn most_decoded(taken: &Taken, shape: &AttentionShape) -> usize {
    let decoded = crate::device::cuda::DECODE_TILE / (shape.heads / shape.kv_heads);
    let Some(chunks) = taken.chunks() else { return taken.most.min(decoded) };
    chunks.iter().map(|(rows, _)| *rows).filter(|rows| *rows <= decoded).max().unwrap_or(1)
}

/// Blocks that decode beside Hopper's prefill kernel: one for each multiprocessor that it leaves, where these are
/// done sooner than `all` would be, some of which begin only behind it.
fn beside_prefill(taken: &Taken, shape: &AttentionShape, tile_rows: usize, block_tokens: usize, all: usize) -> usize {
    let Some(chunks) = taken.chunks() else { return all };
    let (mut pages, mut tiles, mut longest) = (taken.single.1, 0, 0);
    for &(rows, own) in chunks {
        match rows * (shape.heads / shape.kv_heads) {
            ..=crate::device::cuda::DECODE_TILE => pages += own,
            packed => (tiles, longest) = (tiles + packed.div_ceil(tile_rows), longest.max(own)),
        }
    }
    let left = all.saturating_sub(tiles * shape.kv_heads);
    // In the time that a block takes to decode with one key. Beside it, prefill takes three times as long for
    // a key, and as long to begin as for 300.
    let (decode, prefill) = (pages * block_tokens * shape.kv_heads, 3 * (longest * block_tokens + 300));
    if left > 0 && decode / left < prefill + decode / all { left } else { all }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHAPE: AttentionShape = AttentionShape { heads: 32, kv_heads: 8, head_dim: 128, scale: 1.0 };

    /// 32 answers of so many pages each, and rows of a prompt.
    fn mixed(pages: usize, rows: usize) -> Taken {
        let (single, several) = ((32, 32 * pages), [(rows, 40); 8]);
        Taken { rows: 32 + rows, seqs: 33, fewest: 1, most: rows, single, several, ..Taken::default() }
    }

    #[test]
    fn decoding_makes_way_for_a_few_rows_of_a_prompt() {
        let blocks = |pages, rows| beside_prefill(&mixed(pages, rows), &SHAPE, 128, 16, 132);
        assert_eq!(blocks(70, 224), 76);
        assert_eq!(blocks(2000, 224), 132, "long contexts need all multiprocessors");
        assert_eq!([blocks(70, 480), blocks(70, 4064)], [132, 132], "too few are left, or none");
    }

    #[test]
    fn the_end_of_a_prompt_may_be_decoded() {
        assert_eq!([2, 4, 5].map(|rows| most_decoded(&mixed(1, rows), &SHAPE)), [2, 4, 1]);
    }
}
