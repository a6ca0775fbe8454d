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

use super::api;
use super::buffer::Buffer;
use super::driver::{Context, Stream};
use super::element::Element;
use super::kernels::{Grid, Kernel, Kernels, Swizzle, Tensor, TensorMap};
use super::memory::GpuMemory;
use super::rows::{Turned, others};
use super::short::{Shares, Short, ShortStep};
use super::step::{Addresses, Taken};
use super::tiles::{Tile, Unit};
use super::wide::{self, Wide};
use super::widen::Widened;
use crate::device::{AttentionShape, DeviceError, Result};
use crate::kv::pool::KvPool;
use crate::kv::rblock::{KvDtype, KvShape};

/// Widths of heads for which there are tensor-core kernels.
const HEAD_DIMS: [usize; 5] = [64, 80, 96, 128, 256];
/// Widest group of query heads a KV head that one tile of the decode kernel takes.
const MAX_GROUP: usize = super::DECODE_TILE;
/// Columns (query rows times heads of a group) of the narrow decode kernel.
const NARROW: usize = 8;
/// Shared memory that the decode kernel leaves, in bytes: the block of the join
/// that stands by beside it has its own.
const JOIN_ROOM: u32 = 16 << 10;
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
    items: GpuMemory,
    spans: GpuMemory,
    cuts: GpuMemory,
    prefill: GpuMemory,
}

/// The kernels for one pool and one shape of heads.
struct Fit {
    shape: AttentionShape,
    /// Of the pool, as it is.
    whole: KvShape,
    /// As these heads have it: rBlocks of their size, of which each of the pool has room
    /// for `spread`.
    kv: KvShape,
    spread: u32,
    pool: u64,
    blocks: u32,
    kernels: Fast,
    short: Option<Short>,
}

enum Fast {
    /// Tensor cores.
    Tiled(Box<Tiled>),
    /// Tensor cores as well, for heads too wide for those.
    Wide(Wide),
    /// One warp a row and head.
    Plain(Kernel),
}

struct Tiled {
    decode: Kernel,
    /// The same for up to [`NARROW`] columns a sequence.
    narrow: Kernel,
    join: Kernel,
    unit: Unit,
    slots: u32,
    /// The pool as the copy engine of Hopper sees it; in the device's memory.
    decode_map: Option<GpuMemory>,
    prefill: Kernel,
    /// Likewise, a layer each.
    prefill_maps: Vec<TensorMap>,
    /// Where keys are widened before the products.
    widened: Option<Widened>,
    prefill_grid: Grid,
    tile_rows: u32,
    tile_keys: u32,
    parts: GpuMemory,
}

/// Attention's kernels and what they need between launches.
pub struct Attention {
    context: Arc<Context>,
    element: Element,
    max_rows: usize,
    max_seqs: usize,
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
        max_rows: usize,
        max_seqs: usize,
    ) -> Result<Self> {
        Ok(Self {
            context: context.clone(),
            element,
            max_rows,
            max_seqs,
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
        let Some((kv, spread)) = pool.shape().with_heads(shape.kv_heads, shape.head_dim) else {
            return Err(others(shape));
        };
        let blocks = pool.blocks() * spread;
        if Element::of_kv(kv.dtype)? != self.element {
            return Err(DeviceError::Unsupported(format!("CUDA: {:?} KV on a device of {:?}", kv.dtype, self.element)));
        }
        let group = shape.heads / shape.kv_heads;
        let tiled = HEAD_DIMS.contains(&shape.head_dim) && group <= MAX_GROUP && kv.block_tokens.is_multiple_of(16);
        let fast = match tiled {
            true => Fast::Tiled(Box::new(self.tile(kernels, stream, shape, &kv, blocks, address)?)),
            false if shape.head_dim == wide::HEAD_DIM => Fast::Wide(Wide::new(&self.context, kernels, &kv)?),
            false if shape.head_dim > 256 => {
                let known = "up to 256, and 512";
                return Err(DeviceError::Unsupported(format!("CUDA: heads of {} elements; {known}", shape.head_dim)));
            }
            false => Fast::Plain(kernels.typed(&format!("attention_plain{}", of_pool(&kv)), 0)?),
        };
        let short = Short::new(self.context.properties(), kernels, self.element, shape, &kv)?;
        let (shape, whole) = (*shape, *pool.shape());
        self.fits.push(Fit { shape, whole, kv, spread, pool: address, blocks, kernels: fast, short });
        self.current = self.fits.len() - 1;
        Ok(true)
    }

    fn tile(
        &self,
        kernels: &Kernels,
        stream: &Stream,
        shape: &AttentionShape,
        kv: &KvShape,
        blocks_of_pool: u32,
        address: u64,
    ) -> Result<Tiled> {
        let d = shape.head_dim;
        let properties = self.context.properties();
        let blocks = properties.multiprocessors;
        let hopper = properties.capability == (9, 0);
        let shared = properties.shared_memory;
        let unit = Unit::new(kv);
        let (element, of_pool) = (kv.dtype.size(), of_pool(kv));
        let Some(slots) = unit.slots(d as u32, element as u32, shared) else {
            return Err(DeviceError::Unsupported(format!("CUDA: heads of {d} in {shared} bytes of shared memory")));
        };
        // All that is left: with the least that suffices, the multiprocessor's memory
        // would be divided so that nothing fits beside it.
        let decode_shared = unit.shared(slots, d as u32, element as u32).max(shared.saturating_sub(JOIN_ROOM));
        let decode = kernels.typed(&format!("attention_decode_d{d}{of_pool}"), decode_shared)?;
        let narrow = kernels.typed(&format!("attention_decode_narrow_d{d}{of_pool}"), decode_shared)?;
        let rows_of = |blocks: u64| 2 * blocks * shape.kv_heads as u64 * u64::from(kv.block_tokens);
        let decode_map = match hopper {
            true => Some(self.decode_map(stream, shape, kv, address, rows_of(blocks_of_pool.into()), unit)?),
            false => None,
        };
        let tile = Tile::new(d);
        let sm90 = |kernels: &Kernels| kernels.typed(&format!("attention_prefill_sm90_d{d}"), tile.shared(d as u32));
        let sm90_map = |address: u64, blocks: u64| self.prefill_map(d, kv.block_tokens, address, rows_of(blocks));
        let hopper_takes = hopper && element == self.element.size();
        let widened = match Widened::is_needed(properties, kv.dtype) {
            true => Some(Widened::new(&self.context, kernels, sm90(kernels)?, kv, sm90_map)?),
            false => None,
        };
        let layers = 0..if hopper_takes { kv.layers as usize } else { 0 };
        let stride = kv.layer_bytes() * blocks_of_pool as usize;
        let layer = |layer| sm90_map(address + (layer * stride) as u64, blocks_of_pool.into());
        let prefill_maps = layers.map(layer).collect::<Result<Vec<_>>>()?;
        let (prefill, grid, tile_rows, tile_keys) = if hopper_takes {
            (sm90(kernels)?, self.sm90_grid(tile), tile.rows, tile.keys)
        } else {
            let keys = if d == 256 { 32 } else { 64 };
            let pitch = ((d as u32 * element as u32 / 16) | 1) * 16;
            let kernel = kernels
                .typed(&format!("attention_prefill_d{d}{of_pool}"), 64 * (d as u32 + 8) * 2 + 4 * keys * pitch)?;
            let grid = Grid::new((blocks * kernel.occupancy(128)?) as usize, 128);
            (kernel, grid, 64, keys)
        };
        let parts = 4 * 2 * blocks as usize * unit.together as usize * 16 * (d + 2);
        let parts = GpuMemory::new(&self.context, parts, "attention")?;
        Ok(Tiled {
            decode,
            narrow,
            join: kernels.typed("decode_join", 0)?,
            unit,
            slots,
            decode_map,
            prefill,
            prefill_maps,
            widened,
            prefill_grid: grid,
            tile_rows,
            tile_keys,
            parts,
        })
    }

    /// A layer's pool as Hopper's prefill kernel has it brought.
    fn prefill_map(&self, d: usize, block_tokens: u32, address: u64, rows: u64) -> Result<TensorMap> {
        let row_bytes = (d * self.element.size()) as u64;
        let keys = Tile::new(d).keys;
        let piece = (block_tokens & block_tokens.wrapping_neg()).min(keys & keys.wrapping_neg());
        let wide = if d.is_multiple_of(64) { (64, d as u64 / 64) } else { (d as u64, 1) };
        let tensor = Tensor {
            address,
            dims: &[wide.0, 8, wide.1, rows / 8],
            strides: &[row_bytes, 128, 8 * row_bytes],
            piece: &[64, 8, wide.1 as u32, piece / 8],
            swizzle: Swizzle::Bytes128,
            promotion: 256,
        };
        TensorMap::new(self.element, &tensor)
    }

    fn sm90_grid(&self, tile: Tile) -> Grid {
        Grid::new(self.blocks(), tile.threads)
    }

    fn decode_map(
        &self,
        stream: &Stream,
        shape: &AttentionShape,
        kv: &KvShape,
        address: u64,
        rows: u64,
        unit: Unit,
    ) -> Result<GpuMemory> {
        // In elements of two bytes, whatever they are.
        let d = (shape.head_dim * kv.dtype.size() / 2) as u64;
        let (width, swizzle) = match d {
            d if d.is_multiple_of(64) => (64, Swizzle::Bytes128),
            d if d.is_multiple_of(32) => (32, Swizzle::Bytes64),
            d => (d, Swizzle::None),
        };
        let tensor = Tensor {
            address,
            dims: &[width, 8, d / width, rows * u64::from(kv.layers) / 8],
            strides: &[2 * d, 2 * width, 16 * d],
            piece: &[width as u32, 8, (d / width) as u32, unit.copied / 8],
            swizzle,
            promotion: 128,
        };
        let map = TensorMap::new(self.element, &tensor)?;
        let mut staging = super::memory::Pinned::new(&self.context, map.bytes().len())?;
        staging.bytes_mut()[..map.bytes().len()].copy_from_slice(map.bytes());
        let memory = GpuMemory::new(&self.context, map.bytes().len(), "attention")?;
        memory.upload(stream, 0, &staging, 0..map.bytes().len())?;
        stream.synchronize()?;
        Ok(memory)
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
                let (decodes, prefills) = kinds(taken, &shape);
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
                    shares: 1,
                };
                if decodes {
                    wide.decode(stream, seqs, arguments)?;
                }
                return if prefills { wide.prefill(stream, taken, arguments) } else { Ok(()) };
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
        let (decodes, prefills) = kinds(taken, &shape);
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
                        let grid = self.sm90_grid(Tile::new(shape.head_dim));
                        prefill.launch_with_map(stream, grid, &arguments, map, false)?;
                    }
                    (None, Some(map)) => {
                        tiled.prefill.launch_with_map(stream, tiled.prefill_grid, &arguments, map, false)?;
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
                let grid = Grid::new(self.blocks(), tiled.unit.threads());
                let narrow = taken.most * (shape.heads / shape.kv_heads) <= NARROW;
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
        let (decodes, prefills) = kinds(taken, shape);
        if decodes {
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
                grid: self.context.properties().multiprocessors,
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
            };
            // SAFETY: as above.
            unsafe { self.prefill_plan.launch(stream, Grid::new(1, 1024), &arguments)? };
        }
        Ok((index, true))
    }
}

impl Fit {
    fn is_of(&self, pool: &KvPool) -> bool {
        let is_there = Some(self.pool) == pool.device_address() && self.blocks == pool.blocks() * self.spread;
        is_there && self.whole == *pool.shape()
    }
}

impl Tiled {
    /// Where the step's longer sequences are widened, if they are.
    fn widened(&self, taken: &Taken) -> Option<&Widened> {
        self.widened.as_ref().filter(|widened| widened.holds(taken))
    }
}

/// What the names of kernels for a pool say of its element, where it is not the
/// device's.
pub fn of_pool(kv: &KvShape) -> &'static str {
    if kv.dtype == KvDtype::Fp8 { "_fp8" } else { "" }
}

/// Whether a step has sequences to decode, and to prefill: the rule of
/// `is_decode` in `cuda/paged_kv.cuh`.
fn kinds(taken: &Taken, shape: &AttentionShape) -> (bool, bool) {
    let decode = |rows: usize| rows * (shape.heads / shape.kv_heads) <= super::DECODE_TILE;
    (taken.seqs > 0 && decode(taken.fewest), taken.seqs > 0 && !decode(taken.most))
}
