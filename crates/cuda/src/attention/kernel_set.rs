//! Selects the attention kernels for a KV pool and head shape, and builds their TMA tensor maps.

use std::sync::Arc;

use distkv_compute::device::{AttentionShape, DeviceError, Result};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvShape};

use super::dequantize_kv::DequantizedKv;
use super::head512::{self, Head512};
use super::latent::LatentAttention;
use super::short::ShortDecode;
use super::tiles::{DecodeUnit, PrefillTile};
use crate::driver::kernels::{Grid, Kernel, Kernels, Swizzle, Tensor, TensorMap};
use crate::driver::memory::GpuMemory;
use crate::driver::{Context, Stream};
use crate::element::Element;
use crate::rows::head_shape_mismatch;
use crate::step::StepInfo;

/// Head dimensions that the tiled tensor core kernels support.
pub const HEAD_DIMS: [usize; 5] = [64, 80, 96, 128, 256];
/// Largest GQA group that fits one tile of the decode kernel.
const MAX_GROUP: usize = crate::DECODE_TILE;
/// Bytes of shared memory that the decode kernel leaves free, so that a thread block of the split-KV merge can already
/// be resident on the same SM.
const MERGE_SHARED_BYTES: u32 = 16 << 10;

/// The kernels for one pool and head shape.
pub struct KernelSet {
    pub shape: AttentionShape,
    pub pool_shape: KvShape,
    /// The pool viewed as blocks of this head shape; each real rBlock holds `spread` of them, of different layers.
    pub kv: KvShape,
    pub spread: u32,
    pub pool: u64,
    pub blocks: u32,
    /// The first of those blocks in each layer of the pool.
    starts: Vec<usize>,
    pub kernels: Backend,
    pub short: Option<ShortDecode>,
}

pub enum Backend {
    /// The tensor core kernels for [`HEAD_DIMS`].
    Tiled(Box<Tiled>),
    /// The tensor core kernels for head dimension 512.
    Head512(Head512),
    /// The tensor core kernels for latent attention.
    Latent(Box<LatentAttention>),
    /// The fallback: one warp per row and head.
    Generic(Kernel),
}

/// The tensor core kernels for decode and prefill, and their buffers.
pub struct Tiled {
    pub decode: Kernel,
    /// The decode kernel for up to 8 columns (query rows times GQA group size) per sequence.
    pub narrow: Kernel,
    pub merge: Kernel,
    pub unit: DecodeUnit,
    pub slots: u32,
    /// Hopper only: the TMA tensor map of the whole pool, stored in GPU memory.
    pub decode_map: Option<GpuMemory>,
    pub prefill: Kernel,
    /// Hopper only: one TMA tensor map per layer.
    pub prefill_maps: Vec<TensorMap>,
    /// Present if FP8 KV is dequantized before prefill.
    pub dequantized: Option<DequantizedKv>,
    /// The prefill kernel's thread blocks per SM, and threads per thread block.
    prefill_launch: (usize, u32),
    pub tile_rows: u32,
    pub tile_keys: u32,
    pub parts: GpuMemory,
}

/// The device properties that kernel selection depends on.
pub struct KernelSelector<'a> {
    pub context: &'a Arc<Context>,
    pub element: Element,
    pub batch_invariant: bool,
}

impl KernelSelector<'_> {
    /// Selects the kernels for `shape` and the pool at device address `address`.
    pub fn select(
        &self,
        kernels: &Kernels,
        stream: &Stream,
        shape: &AttentionShape,
        pool: &KvPool,
        address: u64,
    ) -> Result<KernelSet> {
        let Some((kv, spread)) = pool.shape().with_heads(shape.kv_heads, shape.stored_head_dim()) else {
            return Err(head_shape_mismatch(shape));
        };
        let blocks = pool.blocks() * spread;
        if Element::for_kv(kv.dtype)? != self.element {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: cannot use a {:?} KV cache with compute dtype {:?}",
                kv.dtype, self.element
            )));
        }
        let (shape, pool_shape) = (*shape, *pool.shape());
        let starts: Vec<_> = pool.layer_starts().into_iter().map(|start| start / kv.layer_bytes()).collect();
        let set = |kernels, short| {
            let starts = starts.clone();
            KernelSet { shape, pool_shape, kv, spread, pool: address, blocks, starts, kernels, short }
        };
        if let Some(rank) = shape.latent {
            let latent =
                LatentAttention::new(self.context, kernels, (&shape, rank), (&kv, spread), self.batch_invariant)?;
            return Ok(set(Backend::Latent(Box::new(latent)), None));
        }
        let group = shape.heads / shape.kv_heads;
        let tiled = HEAD_DIMS.contains(&shape.head_dim) && group <= MAX_GROUP && kv.block_tokens.is_multiple_of(16);
        let backend = match tiled {
            true => Backend::Tiled(Box::new(self.tiled_kernels(
                kernels,
                stream,
                &shape,
                &kv,
                (blocks, spread, &starts),
                address,
            )?)),
            false if shape.head_dim == head512::HEAD_DIM => Backend::Head512(Head512::new(self.context, kernels, &kv)?),
            false if shape.head_dim > 256 => {
                let supported = "up to 256, and 512";
                return Err(DeviceError::Unsupported(format!(
                    "CUDA: no attention kernel supports head dimension {}; supported: {supported}",
                    shape.head_dim
                )));
            }
            false => Backend::Generic(kernels.typed(&format!("attention_plain{}", kv_suffix(&kv)), 0)?),
        };
        let short = ShortDecode::new(self.context.properties(), kernels, self.element, &shape, &kv)?;
        Ok(set(backend, short.filter(|_| !self.batch_invariant)))
    }

    fn tiled_kernels(
        &self,
        kernels: &Kernels,
        stream: &Stream,
        shape: &AttentionShape,
        kv: &KvShape,
        (pool_blocks, spread, starts): (u32, u32, &[usize]),
        address: u64,
    ) -> Result<Tiled> {
        let d = shape.head_dim;
        let properties = self.context.properties();
        let blocks = properties.multiprocessors;
        let hopper = kernels.code().is_hopper();
        let shared = properties.shared_memory;
        let unit = DecodeUnit::new(kv);
        let (element, kv_suffix) = (kv.dtype.size(), kv_suffix(kv));
        let Some(slots) = unit.slots(d as u32, element as u32, shared) else {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: head dimension {d} needs more than {shared} bytes of shared memory"
            )));
        };
        // Request all shared memory but the merge kernel's share: with only the minimum, the driver would pick a
        // carveout too small for the split-KV merge kernel to run on the same SM.
        let decode_shared = unit.shared(slots, d as u32, element as u32).max(shared.saturating_sub(MERGE_SHARED_BYTES));
        let decode = kernels.typed(&format!("attention_decode_d{d}{kv_suffix}"), decode_shared)?;
        let narrow = kernels.typed(&format!("attention_decode_narrow_d{d}{kv_suffix}"), decode_shared)?;
        let rows_of = |blocks: u64| 2 * blocks * shape.kv_heads as u64 * u64::from(kv.block_tokens);
        let all_blocks = starts.iter().max().map_or(0, |last| *last as u64 + u64::from(pool_blocks));
        let decode_map = match hopper {
            true => Some(self.decode_map(stream, shape, kv, address, rows_of(all_blocks), unit)?),
            false => None,
        };
        let tile = PrefillTile::new(d);
        let sm90 = |kernels: &Kernels| kernels.typed(&format!("attention_prefill_sm90_d{d}"), tile.shared(d as u32));
        let sm90_map = |address: u64, blocks: u64| self.prefill_map(d, kv.block_tokens, address, rows_of(blocks));
        let use_sm90 = hopper && element == self.element.size();
        // Not batch-invariant: whether KV is dequantized first depends on the step's total context.
        let dequantized = match DequantizedKv::is_needed(kernels.code(), kv.dtype) && !self.batch_invariant {
            true => Some(DequantizedKv::new(self.context, kernels, sm90(kernels)?, kv, sm90_map)?),
            false => None,
        };
        let layers = 0..if use_sm90 { kv.layers * spread } else { 0 };
        let layer = |layer: u32| {
            let offset = first_block(starts, spread, layer as usize) * kv.layer_bytes();
            sm90_map(address + offset as u64, (pool_blocks - layer % spread).into())
        };
        let prefill_maps = layers.map(layer).collect::<Result<Vec<_>>>()?;
        let (prefill, prefill_launch, tile_rows, tile_keys) = if use_sm90 {
            (sm90(kernels)?, (1, tile.threads), tile.rows, tile.keys)
        } else {
            // Mirrors `Shape` in `cuda/attention/prefill.cu`.
            let keys = match (d, kv.dtype) {
                (..=128, _) => 64,
                (_, KvDtype::Fp8) => 32,
                _ => 16,
            };
            let pitch = ((d as u32 * element as u32 / 16) | 1) * 16;
            let kernel = kernels
                .typed(&format!("attention_prefill_d{d}{kv_suffix}"), 64 * (d as u32 + 8) * 2 + 4 * keys * pitch)?;
            (kernel, (kernel.occupancy(128)? as usize, 128), 64, keys)
        };
        let parts = 4 * 2 * blocks as usize * unit.heads_per_box as usize * 16 * (d + 2);
        let parts = GpuMemory::new(self.context, parts, "attention")?;
        Ok(Tiled {
            decode,
            narrow,
            merge: kernels.typed("decode_join", 0)?,
            unit,
            slots,
            decode_map,
            prefill,
            prefill_maps,
            dequantized,
            prefill_launch,
            tile_rows,
            tile_keys,
            parts,
        })
    }

    /// The TMA tensor map of one pool layer for Hopper's prefill kernel.
    fn prefill_map(&self, d: usize, block_tokens: u32, address: u64, rows: u64) -> Result<TensorMap> {
        let row_bytes = (d * self.element.size()) as u64;
        let keys = PrefillTile::new(d).keys;
        let piece = block_tokens.isolate_lowest_one().min(keys.isolate_lowest_one());
        let wide = if d.is_multiple_of(64) { (64, d as u64 / 64) } else { (d as u64, 1) };
        let tensor = Tensor {
            address,
            dims: &[wide.0, 8, wide.1, rows / 8],
            strides: &[row_bytes, 128, 8 * row_bytes],
            box_dims: &[64, 8, wide.1 as u32, piece / 8],
            swizzle: Swizzle::Bytes128,
            promotion: 256,
        };
        TensorMap::new(self.element, &tensor)
    }

    fn decode_map(
        &self,
        stream: &Stream,
        shape: &AttentionShape,
        kv: &KvShape,
        address: u64,
        rows: u64,
        unit: DecodeUnit,
    ) -> Result<GpuMemory> {
        // The TMA tensor map counts in two-byte elements, whatever the KV dtype.
        let d = (shape.head_dim * kv.dtype.size() / 2) as u64;
        let (width, swizzle) = match d {
            d if d.is_multiple_of(64) => (64, Swizzle::Bytes128),
            d if d.is_multiple_of(32) => (32, Swizzle::Bytes64),
            d => (d, Swizzle::None),
        };
        let tensor = Tensor {
            address,
            dims: &[width, 8, d / width, rows / 8],
            strides: &[2 * d, 2 * width, 16 * d],
            box_dims: &[width as u32, 8, (d / width) as u32, unit.box_rows / 8],
            swizzle,
            promotion: 128,
        };
        let map = TensorMap::new(self.element, &tensor)?;
        let mut staging = crate::driver::memory::Pinned::new(self.context, map.bytes().len())?;
        staging.bytes_mut()[..map.bytes().len()].copy_from_slice(map.bytes());
        let memory = GpuMemory::new(self.context, map.bytes().len(), "attention")?;
        memory.upload(stream, 0, &staging, 0..map.bytes().len())?;
        stream.synchronize()?;
        Ok(memory)
    }
}

/// See [`KvShape::locate`]. The pool's layers begin at the blocks `starts` of the head shape, `spread` to an rBlock.
fn first_block(starts: &[usize], spread: u32, layer: usize) -> usize {
    starts[layer / spread as usize] + layer % spread as usize
}

impl KernelSet {
    /// The index of a layer's first block, counted in blocks of this head shape from the start of the pool.
    pub fn first_block(&self, layer: usize) -> usize {
        first_block(&self.starts, self.spread, layer)
    }

    pub fn is_for(&self, pool: &KvPool) -> bool {
        let same_memory = Some(self.pool) == pool.device_address() && self.blocks == pool.blocks() * self.spread;
        same_memory && self.pool_shape == *pool.shape()
    }
}

impl Tiled {
    pub fn prefill_grid(&self, stream: &Stream) -> Grid {
        let (blocks_per_sm, threads) = self.prefill_launch;
        Grid::new(blocks_per_sm * stream.usable_sms(), threads)
    }

    /// The dequantization buffer, if this step's prefill uses it.
    pub fn dequantized(&self, info: &StepInfo) -> Option<&DequantizedKv> {
        self.dequantized.as_ref().filter(|dequantized| dequantized.fits(info))
    }
}

/// The kernel name suffix for a KV dtype that differs from the compute dtype.
pub fn kv_suffix(kv: &KvShape) -> &'static str {
    if kv.dtype == KvDtype::Fp8 { "_fp8" } else { "" }
}
