//! Indexed sparse attention: see `cuda/attention/index.cu`. The selected keys are attended to as a step in which each row
//! is a sequence and each token a page: by the latent kernels, or by the generic one.

#![allow(unsafe_code)]

use std::sync::Arc;

use distkv_compute::device::{
    AttentionShape, DeviceError, HeadNorms, IndexShape, KvLayer, Pooler, Pooling, Result, SparseKernels,
};
use distkv_kv::index::IndexLayer;
use distkv_kv::plan::{Geometry, SplitRule, TileShape};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvDtype;

use super::paged::AttentionIo;
use super::plan::Partials;
use super::row_plans::{RowKeys, RowLayers};
use crate::driver::Context;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::GpuMemory;
use crate::gemm::linear::Linears;
use crate::step::{Addresses, StepGroup};
use crate::{Buffer, CudaDevice, Vector, api, pool_address};

/// The indexer's kernels and scratch space, for a model that has one.
pub struct Indexer {
    shape: IndexShape,
    rows: usize,
    /// Of the plans of `select`, with the workers of one SM.
    geometry: Geometry,
    append: Kernel,
    /// These three are for pooled keys.
    remember: Kernel,
    pool: Kernel,
    expand: Kernel,
    select: Kernel,
    merge: Kernel,
    merge_ranks: Kernel,
    list_pages: Kernel,
    candidates: Partials,
    /// [`api::Seq`] `[rows]`.
    token_seqs: GpuMemory,
    /// [`api::Page`] `[rows, selected tokens]`.
    token_pages: GpuMemory,
}

/// The scratch space of sparse attention that grows with the `rows` of a step: a page for each selected token.
pub fn selection_bytes(rows: usize, shape: &IndexShape) -> usize {
    Linears::row_capacity(rows) * shape.selected_tokens() * size_of::<api::Page>()
}

impl Indexer {
    fn new(context: &Arc<Context>, kernels: &Kernels, rows: usize, shape: IndexShape) -> Result<Self> {
        let (select, [heads, dim]) = match shape.pooling > 1 && shape.dim > api::INDEX_MAX_DIM as usize {
            true => ("index_select_wide", [api::INDEX_WIDE_HEADS, api::INDEX_WIDE_DIM]),
            false => ("index_select", [api::INDEX_MAX_HEADS, api::INDEX_MAX_DIM]),
        };
        let [heads, dim, top_k] = [heads, dim, api::INDEX_MAX_TOP_K].map(|n| n as usize);
        if shape.heads > heads || shape.dim > dim || shape.top_k > top_k {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: the indexer has {} heads of {} elements and selects {} keys; the limits are {heads}, {dim} and \
                 {top_k}",
                shape.heads, shape.dim, shape.top_k
            )));
        }
        let select = kernels.typed(select, api::INDEX_SHARED)?;
        // The shortest piece of a row's keys is then several times the candidates that it passes on.
        let tile = TileShape { pairs: 1, keys: (shape.top_k as u32).next_multiple_of(api::INDEX_THREADS) };
        let workers = select.occupancy(api::INDEX_THREADS)?.max(1);
        let geometry = Geometry { group: 1, kv_heads: 1, key_bytes: 2 * shape.dim as u32, tile, workers };
        let partials = geometry.max_partials(0) * context.sm_count();
        let memory = |bytes| GpuMemory::new(context, bytes, "sparse attention");
        Ok(Self {
            shape,
            rows,
            geometry,
            append: kernels.typed("index_append", 0)?,
            remember: kernels.typed("index_remember", 0)?,
            pool: kernels.typed("index_pool", 0)?,
            expand: kernels.plain("index_expand", 0)?,
            select,
            merge: kernels.plain("index_merge", 0)?,
            merge_ranks: kernels.plain("index_merge_ranks", 0)?,
            list_pages: kernels.plain("selected_pages", 0)?,
            candidates: Partials::new(context, partials, shape.top_k * size_of::<u64>())?,
            token_seqs: memory(rows * size_of::<api::Seq>())?,
            token_pages: memory(selection_bytes(rows, &shape))?,
        })
    }

    /// The arguments that selecting and merging have in common.
    fn selecting(&self, at: &Addresses, keys: api::IndexKeys, rows: usize, selection: &Buffer) -> api::IndexSelect {
        self.check_selection(rows, self.shape.top_k, selection);
        api::IndexSelect {
            keys,
            selection: selection.address(),
            step: at.step,
            seqs: at.seqs,
            pages: at.pages,
            heads: self.shape.heads as u32,
            top_k: self.shape.top_k as u32,
            tile_keys: self.geometry.tile.keys,
            ..bytemuck::Zeroable::zeroed()
        }
    }

    /// The selection is exact, so the keys are split even with batch invariance.
    fn selecting_layers(&self, layer: &IndexLayer, rule: SplitRule) -> RowLayers {
        let keys = RowKeys { tokens: 0, tokens_per_key: self.shape.pooling as u32 * layer.part.count };
        RowLayers { keys, geometry: self.geometry, blocks_per_worker: 1, rule }
    }

    fn check_selection(&self, rows: usize, entries: usize, selection: &Buffer) {
        let fits = selection.cols() == 2 * entries && rows <= selection.rows() && rows <= self.rows;
        assert!(fits && selection.is_f32(), "selection: shape or dtype mismatch");
    }
}

fn grid(blocks: usize) -> Grid {
    Grid::new(blocks, api::INDEX_THREADS)
}

fn no_indexer() -> DeviceError {
    DeviceError::System("the indexer was not prepared with reserve_index".into())
}

fn too_large() -> DeviceError {
    DeviceError::Unsupported("CUDA: the KV pool is too large".into())
}

/// Which tokens the rank has. That is all that a merge needs to know of the keys.
fn token_part(layer: &IndexLayer) -> api::IndexKeys {
    let tokens = layer.tokens as u32;
    let part = layer.part.index;
    let parts = layer.part.count;
    api::IndexKeys { tokens, part, parts, pooling: 1, ..bytemuck::Zeroable::zeroed() }
}

impl CudaDevice {
    fn indexer(&self) -> Result<&Indexer> {
        self.indexer.as_ref().ok_or_else(no_indexer)
    }

    /// Waits for the loads into the pool, because a layer's index keys may lie in any of its layers.
    fn index_keys(&mut self, shape: &IndexShape, layer: &IndexLayer, pool: &KvPool) -> Result<api::IndexKeys> {
        self.kv_loads.finish()?;
        Ok(api::IndexKeys {
            pool: pool_address(pool)?,
            layer_stride: pool.layer_stride() as u64,
            layer_bytes: pool.shape().layer_bytes() as u32,
            first_tile: layer.first_tile as u32,
            span: layer.span as u32,
            tile_bytes: layer.tile_bytes as u32,
            page_tiles: layer.page_tiles as u32,
            dim: shape.dim as u32,
            fp8: u32::from(pool.shape().dtype == KvDtype::Fp8),
            pooling: shape.pooling as u32,
            plane_bytes: layer.plane_bytes as u32,
            ..token_part(layer)
        })
    }
}

impl SparseKernels for CudaDevice {
    fn reserve_index(&mut self, rows: usize, shape: &IndexShape) -> Result<()> {
        let rows = Linears::row_capacity(rows);
        if !self.indexer.as_ref().is_some_and(|indexer| indexer.shape == *shape && indexer.rows >= rows) {
            self.context.bind()?;
            self.stream.synchronize()?;
            self.graphs.clear();
            self.indexer = None;
            self.expansion = None;
            self.indexer = Some(Indexer::new(&self.context, &self.kernels, rows, *shape)?);
        }
        Ok(())
    }

    fn index_append(
        &mut self,
        shape: &IndexShape,
        rope: usize,
        layer: &IndexLayer,
        pool: &KvPool,
        q: &mut Buffer,
        k: &Buffer,
    ) {
        let rows = self.padded_rows();
        let fits = |x: &Buffer, cols| x.cols() == cols && !x.is_f32() && rows <= x.rows();
        assert!(fits(q, shape.heads * shape.dim) && fits(k, shape.dim), "index append: shape or dtype mismatch");
        self.try_launch(|d| {
            let keys = d.index_keys(shape, layer, pool)?;
            let (at, _) = d.step.group(layer.group)?;
            let rope = d.ropes.table(rope)?;
            assert!(2 * rope.pairs as usize <= shape.dim, "index append: wrong RoPE");
            let arguments = api::IndexAppend {
                keys,
                q: q.address(),
                k: k.address(),
                table: rope.table,
                slots: at.slots,
                rows: at.step,
                heads: shape.heads as u32,
                pairs: rope.pairs,
                interleaved: shape.interleaved.into(),
                reserved: 0,
            };
            // SAFETY: sizes were checked, and the slots were checked against the pool when the step was uploaded.
            unsafe { d.indexer()?.append.launch_pdl(&d.stream, grid(rows), &arguments) }
        });
    }

    fn append_pooled(
        &mut self,
        shape: &IndexShape,
        pooling: Pooling<'_, Vector, Buffer>,
        layer: &IndexLayer,
        pool: &KvPool,
        k: &Buffer,
    ) {
        let rows = self.padded_rows();
        let fits = |x: &Buffer| x.cols() == shape.dim && !x.is_f32() && rows <= x.rows();
        assert!(fits(k) && shape.fits(layer), "pooling index keys: shape or dtype mismatch");
        self.try_launch(|d| {
            let keys = d.index_keys(shape, layer, pool)?;
            let (at, _) = d.step.group(layer.group)?;
            assert!(d.indexer()?.shape == *shape, "the indexer was reserved for another shape");
            let common =
                api::IndexPool { keys, k: k.address(), slots: at.slots, rows: at.step, ..bytemuck::Zeroable::zeroed() };
            let remembers = !matches!(pooling, Pooling::Compressed);
            assert!(remembers == (shape.pooler != Pooler::Compressor), "wrong pooling");
            let arguments = match pooling {
                Pooling::Compressed => common,
                Pooling::Mean { rope, norm } => {
                    let rope = d.ropes.table(rope)?;
                    let has_norm = norm.weight.len() == shape.dim;
                    assert!(
                        !shape.has_gates() && has_norm && 2 * rope.pairs as usize <= shape.dim,
                        "wrong RoPE or norm"
                    );
                    api::IndexPool {
                        norm: norm.weight.address(),
                        table: rope.table,
                        pairs: rope.pairs,
                        interleaved: shape.interleaved.into(),
                        eps: norm.eps,
                        ..common
                    }
                }
                Pooling::Gated { gates, bias } => {
                    assert!(shape.has_gates() && fits(gates) && bias.len() == shape.pooling * shape.dim, "wrong gates");
                    api::IndexPool { gates: gates.address(), bias: bias.address(), ..common }
                }
            };
            // SAFETY: sizes were checked, and the slots were checked against the pool when the step was uploaded.
            unsafe {
                if remembers {
                    d.indexer()?.remember.launch_pdl(&d.stream, grid(rows), &arguments)?;
                }
                d.indexer()?.pool.launch_pdl(&d.stream, grid(rows), &arguments)
            }
        });
    }

    fn select_keys(
        &mut self,
        shape: &IndexShape,
        layer: &IndexLayer,
        pool: &KvPool,
        q: &Buffer,
        weights: Option<&Buffer>,
        selection: &mut Buffer,
    ) {
        let rows = self.padded_rows();
        assert!(q.cols() == shape.heads * shape.dim && !q.is_f32() && rows <= q.rows(), "wrong index queries");
        let fit = |weights: &Buffer| weights.cols() == shape.heads && weights.is_f32() && rows <= weights.rows();
        assert!(weights.is_none_or(fit), "wrong index weights");
        self.try_launch(|d| {
            let keys = d.index_keys(shape, layer, pool)?;
            let StepGroup { at, info, seqs, .. } = d.step.attended(layer.group)?;
            let indexer = d.indexer.as_ref().ok_or_else(no_indexer)?;
            assert!(indexer.shape == *shape, "the indexer was reserved for another shape");
            if info.max_tokens_per_page > layer.span * layer.block_tokens() * shape.pooling {
                return Err(DeviceError::Unsupported("invalid step: a sequence lacks index blocks".into()));
            }
            let plan = d.row_plans.get(&d.stream, indexer.selecting_layers(layer, d.options.split_rule), seqs)?;
            let arguments = api::IndexSelect {
                q: q.address(),
                weights: weights.map_or(0, Buffer::address),
                plan: plan.plan.arguments(&indexer.candidates),
                ..indexer.selecting(&at, keys, rows, selection)
            };
            // SAFETY: sizes were checked. Each sequence has the blocks for its positions, which are in the pool, and
            // `candidates` has room for the plan's partials. A merge is a row that was cut, and each cut fills a worker.
            unsafe {
                indexer.select.launch_pdl(&d.stream, grid(plan.workers), &arguments)?;
                if plan.merges {
                    indexer.merge.launch_pdl(&d.stream, grid(rows.min(plan.workers)), &arguments)?;
                }
            }
            Ok(())
        });
    }

    fn merge_selections(&mut self, layer: &IndexLayer, all: &Buffer, rows: usize, selection: &mut Buffer) {
        let fits = all.cols() == layer.part.count as usize * selection.cols() && rows <= all.rows();
        assert!(fits && all.is_f32(), "the selections of all ranks: shape or dtype mismatch");
        self.try_launch(|d| {
            let indexer = d.indexer()?;
            let arguments = indexer.selecting(&d.metadata, token_part(layer), rows, selection);
            // SAFETY: sizes were checked.
            unsafe {
                indexer.merge_ranks.launch_pdl(
                    &d.stream,
                    grid(rows),
                    &api::IndexSelect { all: all.address(), ..arguments },
                )
            }
        });
    }

    fn expand_selection(&mut self, shape: &IndexShape, layer: &IndexLayer, groups: &Buffer, selection: &mut Buffer) {
        let rows = self.padded_rows();
        self.try_launch(|d| {
            let indexer = d.indexer()?;
            indexer.check_selection(rows, shape.top_k, groups);
            indexer.check_selection(rows, shape.selected_tokens(), selection);
            let arguments = api::IndexExpand {
                keys: token_part(layer),
                groups: groups.address(),
                selection: selection.address(),
                slots: d.metadata.slots,
                rows: d.metadata.step,
                top_k: shape.top_k as u32,
                pooling: shape.pooling as u32,
            };
            // SAFETY: sizes were checked.
            unsafe { indexer.expand.launch_pdl(&d.stream, grid(rows), &arguments) }
        });
    }

    fn append_by_token(
        &mut self,
        shape: &AttentionShape,
        rope: usize,
        norms: Option<HeadNorms<'_, Vector>>,
        layer: KvLayer,
        pool: &KvPool,
        qkv: &mut Buffer,
    ) {
        let rows = self.padded_rows();
        self.try_launch(|d| {
            pool.by_token().ok_or_else(too_large)?;
            let kv = d.layer(pool, shape, layer)?;
            let (at, _) = d.step.group(layer.group)?;
            d.rows.rope_append(&d.stream, &at, rows, shape, d.ropes.table(rope)?, norms, kv, (pool.shape(), true), qkv)
        });
    }

    fn attend_selected(
        &mut self,
        shape: &AttentionShape,
        layer: KvLayer,
        pool: &KvPool,
        q: &Buffer,
        selection: &Buffer,
        o: &mut Buffer,
        lse: &mut Buffer,
    ) {
        o.deferred_norm = None;
        let rows = self.padded_rows();
        self.try_launch(|d| {
            d.layer(pool, shape, layer)?;
            let by_token = pool.by_token().ok_or_else(too_large)?;
            if d.attention.prepare(&d.kernels, &d.stream, shape, &by_token)? {
                d.graphs.clear();
            }
            let StepGroup { at, seqs, .. } = d.step.attended(layer.group)?;
            let indexer = d.indexer.as_ref().ok_or_else(no_indexer)?;
            indexer.check_selection(rows, indexer.shape.selected_tokens(), selection);
            let layers = d.attention.selecting_layers(indexer.shape.selected_tokens())?;
            let plan = d.row_plans.get(&d.stream, layers, seqs)?;
            let arguments = api::SelectedPages {
                selection: selection.address(),
                step: at.step,
                seqs: at.seqs,
                pages: at.pages,
                token_seqs: indexer.token_seqs.address(),
                token_pages: indexer.token_pages.address(),
                top_k: indexer.shape.selected_tokens() as u32,
                block_tokens: pool.shape().block_tokens,
            };
            // SAFETY: the scratch has room for `rows` rows, and only tokens in the step's pages are listed.
            unsafe { indexer.list_pages.launch_pdl(&d.stream, grid(rows), &arguments)? };
            let io = AttentionIo::from_buffers(shape, q, o, lse);
            d.attention.run_selected(&d.stream, plan, arguments.token_seqs, arguments.token_pages, layer.index, io)
        });
    }
}
