//! The kernels of [`CompressedKernels`] on a GPU: see `cuda/attention/compressed.cu`.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::{
    AttentionShape, CompressedKernels, Compressor, CompressorShape, DeviceError, EndRotation, MAX_COMPRESSED_DIM,
    Result, SelectedSlots, StateRows, WindowAttention,
};
use distkv_kv::entries::EntryLayer;
use distkv_kv::plan::{Geometry, SplitRule, TileShape};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvDtype;

use super::options::AttentionOptions;
use super::plan::{MergeKernel, Partials};
use super::row_plans::{RowKeys, RowLayers};
use crate::driver::Context;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::streams::holds;
use crate::{Buffer, CudaDevice, Vector, api, pool_address};

const _: () = assert!(MAX_COMPRESSED_DIM == api::COMPRESSED_MAX_DIM as usize);

pub struct Compressed {
    rotate: Kernel,
    compress: Kernel,
    remember_sums: Kernel,
    store: Kernel,
    select: Kernel,
    attend: Kernel,
    /// The thread blocks of `attend` that an SM runs at the same time.
    blocks_per_sm: u32,
    merge: MergeKernel,
    /// For the heads of the first layer that has run.
    partials: Option<(AttentionShape, Partials)>,
    remember_keys: Kernel,
}

impl Compressed {
    pub fn new(kernels: &Kernels) -> Result<Self> {
        let attend = kernels.typed("window_attend", 0)?;
        Ok(Self {
            rotate: kernels.typed("rotate_ends", 0)?,
            compress: kernels.typed("compress", 0)?,
            remember_sums: kernels.plain("compress_remember", 0)?,
            store: kernels.typed("entries_store", 0)?,
            select: kernels.plain("select_slots", 0)?,
            attend,
            blocks_per_sm: attend.occupancy(api::COMPRESSED_THREADS)?.max(1),
            merge: MergeKernel::new(kernels)?,
            partials: None,
            remember_keys: kernels.typed("window_remember", 0)?,
        })
    }

    /// A query tile is a whole row, whose heads several thread blocks divide.
    fn attending_layers(&self, attention: &WindowAttention, rule: SplitRule) -> RowLayers {
        let heads = attention.heads.heads as u32;
        let tokens_per_key = attention.entries.map_or(0, |layer| layer.ratio as u32);
        let tile = TileShape { pairs: heads, keys: api::COMPRESSED_THREADS };
        let key_bytes = 2 * attention.heads.head_dim as u32;
        RowLayers {
            keys: RowKeys { tokens: attention.tokens as u32, tokens_per_key },
            geometry: Geometry { group: heads, kv_heads: 1, key_bytes, tile, workers: self.blocks_per_sm },
            blocks_per_worker: heads.div_ceil(api::WINDOW_HEADS),
            // A window alone is short.
            rule: if tokens_per_key == 0 { rule.whole() } else { rule },
        }
    }

    fn partials(&mut self, context: &Arc<Context>, shape: AttentionShape, layers: &RowLayers) -> Result<&Partials> {
        if self.partials.is_none() {
            let count = layers.on(context.sm_count()).max_partials(0);
            self.partials = Some((shape, Partials::new(context, count, shape.head_dim * size_of::<u16>())?));
        }
        let (first, partials) = self.partials.as_ref().expect("allocated above");
        assert!(first.heads == shape.heads && first.head_dim == shape.head_dim, "all windows must have the same heads");
        Ok(partials)
    }
}

fn grid(x: usize, y: usize) -> Grid {
    Grid { blocks: (x.max(1) as u32, y as u32, 1), threads: api::COMPRESSED_THREADS, cluster: 1 }
}

impl CudaDevice {
    /// Waits for the loads into the pool, because entries may lie in any of its layers.
    fn entries(&mut self, layer: Option<&EntryLayer>, pool: &KvPool, dim: usize) -> Result<api::Entries> {
        let shape = pool.shape();
        let fills_slot = dim == 2 * (shape.kv_heads * shape.head_dim) as usize;
        assert!(fills_slot && dim.is_multiple_of(16) && dim <= MAX_COMPRESSED_DIM, "entries do not fit the pool");
        self.kv_loads.finish()?;
        let none = api::Entries { dim: dim as u32, ..bytemuck::Zeroable::zeroed() };
        let Some(layer) = layer else { return Ok(none) };
        assert!(layer.pool_layers(shape).end <= shape.layers as usize, "an entry is outside the pool");
        Ok(api::Entries {
            pool: pool_address(pool)?,
            layer_stride: pool.layer_stride() as u64,
            block_tokens: shape.block_tokens,
            fp8: u32::from(shape.dtype == KvDtype::Fp8),
            ratio: layer.ratio as u32,
            covered_tokens: layer.covered_tokens as u32,
            first_slot: layer.first_slot as u32,
            stride: layer.stride as u32,
            ..none
        })
    }
}

impl CompressedKernels for CudaDevice {
    fn rotate_ends(&mut self, rope: usize, how: EndRotation<'_, Vector>, dim: usize, x: &mut Buffer) {
        let rows = self.padded_rows();
        let heads = x.cols() / dim;
        let norm = if let EndRotation::Normalized(norm) = how { Some(norm) } else { None };
        let fits = holds(x, rows, heads * dim, false) && norm.is_none_or(|norm| norm.weight.len() == dim);
        assert!(fits && dim.is_multiple_of(2), "rotating heads: shape or dtype mismatch");
        self.try_launch(|d| {
            let rope = d.ropes.table(rope)?;
            assert!(2 * rope.pairs as usize <= dim, "rotating heads: wrong RoPE");
            let arguments = api::RotateEnds {
                x: x.address(),
                norm: norm.map_or(0, |norm| norm.weight.address()),
                table: rope.table,
                rows: d.metadata.step,
                dim: dim as u32,
                pairs: rope.pairs,
                eps: norm.map_or(0.0, |norm| norm.eps),
                direction: if matches!(how, EndRotation::Backward) { -1.0 } else { 1.0 },
            };
            // SAFETY: sizes were checked.
            unsafe { d.compressed.rotate.launch_pdl(&d.stream, Grid { threads: 32, ..grid(rows, heads) }, &arguments) }
        });
    }

    fn compress(
        &mut self,
        compressor: &Compressor<Vector>,
        rope: usize,
        state: StateRows,
        pool: &KvPool,
        x: &Buffer,
        entries: &mut Buffer,
    ) {
        let shape @ CompressorShape { dim, ratio, groups } = compressor.shape;
        let rows = self.padded_rows();
        let fits = holds(x, rows, 2 * shape.width(), true)
            && holds(entries, rows, dim, false)
            && [compressor.bias.len(), compressor.norm.len()] == [ratio * shape.width(), dim];
        assert!(fits && dim <= state.row_len.min(MAX_COMPRESSED_DIM), "compressing: shape or dtype mismatch");
        self.try_launch(|d| {
            d.kv_loads.finish()?;
            let (state, seqs) = d.state_lines(state, shape.state_rows(), pool)?;
            let rope = d.ropes.table(rope)?;
            assert!(2 * rope.pairs as usize <= dim, "compressing: wrong RoPE");
            let arguments = api::Compress {
                state,
                x: x.address(),
                bias: compressor.bias.address(),
                norm: compressor.norm.address(),
                inv_freq: rope.inv_freq,
                entries: entries.address(),
                dim: dim as u32,
                ratio: ratio as u32,
                groups: groups as u32,
                pairs: rope.pairs,
                magnitude: rope.magnitude,
                eps: compressor.eps,
            };
            // SAFETY: sizes were checked, and the blocks were checked against the pool when the step was uploaded.
            unsafe {
                d.compressed.compress.launch_pdl(&d.stream, grid(rows, 1), &arguments)?;
                d.compressed.remember_sums.launch_pdl(&d.stream, grid(seqs, groups), &arguments)
            }
        });
    }

    fn store_entries(&mut self, layer: &EntryLayer, pool: &KvPool, x: &Buffer) {
        let rows = self.padded_rows();
        assert!(holds(x, rows, x.cols(), false), "storing entries: shape or dtype mismatch");
        self.try_launch(|d| {
            let entries = d.entries(Some(layer), pool, x.cols())?;
            let (at, _) = d.step.group(layer.group)?;
            let arguments = api::EntriesStore { entries, x: x.address(), slots: at.slots, rows: at.step };
            // SAFETY: sizes were checked, and the slots were checked against the pool when the step was uploaded.
            unsafe { d.compressed.store.launch_pdl(&d.stream, grid(rows, 1), &arguments) }
        });
    }

    fn select_slots(&mut self, slots: SelectedSlots, selection: &mut Buffer) {
        let rows = self.padded_rows();
        let top_k = selection.cols() / 2;
        let (ratio, member, recent) = match slots {
            SelectedSlots::Entries { ratio, member } => (ratio, member, 0),
            SelectedSlots::Recent(tokens) => (1, 0, tokens),
        };
        assert!(holds(selection, rows, 2 * top_k, true) && recent <= top_k, "selecting slots: shape or dtype mismatch");
        let arguments = api::SelectSlots {
            selection: selection.address(),
            slots: self.metadata.slots,
            rows: self.metadata.step,
            top_k: top_k as u32,
            ratio: ratio as u32,
            member: member as u32,
            recent: recent as u32,
        };
        // SAFETY: sizes were checked.
        self.try_launch(|d| unsafe { d.compressed.select.launch_pdl(&d.stream, grid(rows, 1), &arguments) });
    }

    fn attend_window(
        &mut self,
        attention: &WindowAttention,
        pool: &KvPool,
        q: &Buffer,
        keys: &Buffer,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        let &WindowAttention { heads: shape, tokens, state, entries: layer, continues } = attention;
        let rows = self.padded_rows();
        let fits = [q, o].iter().all(|x| holds(x, rows, shape.q_width(), false))
            && holds(keys, rows, shape.head_dim, false)
            && holds(lse, rows, shape.heads, true);
        assert!(fits && state.row_len == shape.head_dim, "window attention: shape or dtype mismatch");
        self.try_launch(|d| {
            let entries = d.entries(layer.as_ref(), pool, shape.head_dim)?;
            let (state, seqs) = d.state_lines(state, tokens, pool)?;
            let (at, info) = d.step.group(layer.map_or(0, |layer| layer.group))?;
            if layer.is_some_and(|layer| info.max_tokens_per_page > layer.covered_tokens) {
                return Err(DeviceError::Unsupported("invalid step: a sequence lacks index blocks".into()));
            }
            let layers = d.compressed.attending_layers(attention, AttentionOptions::of(&d.options).rule(false));
            let plan = d.row_plans.get(&d.stream, layers, d.step.attended(0)?.seqs)?;
            let arguments = api::AttendWindow {
                plan: plan.plan.arguments(d.compressed.partials(&d.context, shape, &layers)?),
                state,
                entries,
                entry_seqs: at.seqs,
                entry_pages: at.pages,
                q: q.address(),
                keys: keys.address(),
                o: o.address(),
                lse: lse.address(),
                heads: shape.heads as u32,
                tokens: tokens as u32,
                continues: continues.into(),
                scale: shape.scale,
            };
            let merge = api::MergePartials {
                plan: arguments.plan,
                o: arguments.o,
                lse: arguments.lse,
                heads: arguments.heads,
                kv_heads: 1,
                head_dim: shape.head_dim as u32,
                reserved: 0,
            };
            // SAFETY: sizes were checked. Each sequence has the blocks for its positions, which are in the pool.
            unsafe {
                d.compressed.attend.launch_pdl(
                    &d.stream,
                    grid(plan.workers, layers.blocks_per_worker as usize),
                    &arguments,
                )?;
                if plan.merges {
                    d.compressed.merge.launch(&d.stream, d.stream.usable_sms(), &merge)?;
                }
                d.compressed.remember_keys.launch_pdl(&d.stream, grid(seqs, tokens), &arguments)
            }
        });
    }
}
