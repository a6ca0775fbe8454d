//! The expanded form of latent attention, for prefill chunks whose keys are all local.
//!
//! The chunks' latents are projected into keys and values one *slab* at a time, into a scratch pool that the ordinary
//! prefill kernel attends to. The slabs' partials are merged in f32. The step's other sequences use the absorbed form.

#![allow(unsafe_code)]

use distkv_compute::device::{
    AttentionShape, AttnSeq, KvLayer, LatentBuffers, LatentOf, LatentShape, Result, StepInput, Storage,
};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{KvDtype, KvRun, KvShape};

use super::kernel_set::HEAD_DIMS;
use super::options::AttentionOptions;
use super::paged::{Attention, AttentionIo};
use crate::driver::Stream;
use crate::driver::kernels::{Grid, Kernel};
use crate::driver::memory::GpuMemory;
use crate::element::Element;
use crate::gemm::job::{Epilogue, LinearOp};
use crate::gemm::linear::Linears;
use crate::step::{Capacity, StepGroup, StepMemory};
use crate::{Buffer, CudaDevice, allocation_bytes, api, buffer_bytes, metadata_bytes};

const PAGE: u32 = api::EXPANDED_PAGE;
/// For a smaller chunk, the extra launches outweigh the operations saved.
const MIN_ROWS: u32 = 32;
/// Limit on the size of the scratch pool.
const SLAB_BYTES: usize = 256 << 20;
const THREADS: usize = 256;

pub struct Expansion {
    shape: LatentShape,
    /// The expanded form, with a head dimension that the prefill kernel supports.
    padded: AttentionShape,
    max_rows: usize,
    /// Gather, scatter, pad and accumulate.
    kernels: [Kernel; 4],
    attention: Attention,
    pool: KvPool,
    latents: Buffer,
    projected: Buffer,
    sums: GpuMemory,
    sum_lse: GpuMemory,
    slab_lse: GpuMemory,
    /// Metadata for the absorbed sequences; for a slab's pages in the KV pool; and for its pages in the scratch pool.
    absorbed_step: StepMemory,
    source_step: StepMemory,
    slab_step: StepMemory,
    /// The step's sequences. Their runs are in `pages`; an absorbed sequence has none.
    seqs: Vec<AttnSeq>,
    /// The keys to expand, with the KV pool viewed as `source_pages` blocks of [`PAGE`] tokens.
    pages: Vec<KvRun>,
    source_pages: u32,
    /// The rows up to the end of the last absorbed sequence.
    absorbed_rows: u32,
    /// The slab whose metadata is on the GPU.
    uploaded: Option<usize>,
}

/// The shape and the number of a slab's pages, for steps of up to `rows` rows. `None` if no kernel fits the heads.
fn slab(rows: usize, shape: LatentShape, dtype: KvDtype) -> Option<(KvShape, usize)> {
    // The padded queries and outputs reuse the buffers of the absorbed form.
    let fitting = shape.qk_dim().max(shape.value_dim)..=shape.absorbed().head_dim;
    let head_dim = HEAD_DIMS.into_iter().find(|head_dim| fitting.contains(head_dim))?;
    let kv = KvShape { layers: 1, kv_heads: shape.heads as u32, head_dim: head_dim as u32, block_tokens: PAGE, dtype };
    // A slab is one call of a linear layer, which takes no more rows than a step.
    Some((kv, (rows / PAGE as usize).min(SLAB_BYTES / kv.block_bytes()).max(1)))
}

/// What the expanded form of latent attention takes for steps of up to `rows` rows: a slab, and the f32 sums.
pub fn expansion_bytes(rows: usize, shape: LatentShape) -> usize {
    let LatentShape { heads, rank, nope_dim, value_dim, .. } = shape;
    slab(rows, shape, KvDtype::Bf16).map_or(0, |(kv, pages)| {
        let buffers =
            [rank, heads * (nope_dim + value_dim)].map(|cols| buffer_bytes(pages * PAGE as usize, cols, false));
        let others =
            sum_sizes(rows, shape).into_iter().chain([pages * kv.block_bytes()]).chain([metadata_bytes(rows); 3]);
        others.map(allocation_bytes).chain(buffers).sum()
    })
}

/// The bytes of the f32 sums, of their log-sum-exps, and of a slab's.
fn sum_sizes(rows: usize, LatentShape { heads, value_dim, .. }: LatentShape) -> [usize; 3] {
    let sums = rows * heads * value_dim * size_of::<f32>();
    [sums, sums / 8, rows * heads * size_of::<f32>()]
}

impl Expansion {
    /// Allocates scratch for steps of up to `rows` rows. Returns `None` if the expanded form does not suit `shape`, or
    /// must not be used because a row's result would depend on its chunk.
    pub fn new(device: &mut CudaDevice, rows: usize, shape: LatentShape) -> Result<Option<Self>> {
        let options = device.options;
        let LatentShape { heads, rank, nope_dim, value_dim, .. } = shape;
        let dtype = if options.element == Element::F16 { KvDtype::F16 } else { KvDtype::Bf16 };
        let slab = slab(rows.min(options.max_rows), shape, dtype);
        let Some((kv, pages)) = slab.filter(|_| !options.batch_invariant && rows >= MIN_ROWS as usize) else {
            return Ok(None);
        };
        let head_dim = kv.head_dim as usize;
        let pool = device.pool(kv, pages)?;
        let tokens = pages * PAGE as usize;
        let latents = device.buffer(tokens, rank)?;
        let projected = device.buffer(tokens, heads * (nope_dim + value_dim))?;
        let CudaDevice { context, kernels, stream, .. } = &*device;
        let padded = AttentionShape { head_dim, ..shape.expanded() };
        let seqs = options.max_seqs.max(1);
        let of_slabs = AttentionOptions { min_shared_bytes: None, ..AttentionOptions::of(&options) };
        let mut attention = Attention::new(context, kernels, of_slabs, rows, seqs)?;
        attention.prepare(kernels, stream, &padded, &pool)?;
        let step =
            || StepMemory::new(context, Capacity { rows, seqs, logits: 1, groups: 1, pages, saved_rows: None }, 0);
        let [gather, scatter, pad, accumulate] =
            ["gather", "scatter", "pad", "accumulate"].map(|name| kernels.typed(&format!("latent_{name}"), 0));
        let [sums, sum_lse, slab_lse] =
            sum_sizes(rows, shape).map(|bytes| GpuMemory::new(context, bytes, "activations"));
        Ok(Some(Self {
            shape,
            padded,
            max_rows: rows,
            kernels: [gather?, scatter?, pad?, accumulate?],
            attention,
            pool,
            latents,
            projected,
            sums: sums?,
            sum_lse: sum_lse?,
            slab_lse: slab_lse?,
            absorbed_step: step()?,
            source_step: step()?,
            slab_step: step()?,
            seqs: Vec::new(),
            pages: Vec::new(),
            source_pages: 0,
            absorbed_rows: 0,
            uploaded: None,
        }))
    }

    pub fn is_for(&self, rows: usize, shape: &LatentShape) -> bool {
        rows <= self.max_rows && *shape == self.shape
    }

    /// True if the current step expands a sequence.
    pub fn is_planned(&self) -> bool {
        !self.pages.is_empty()
    }

    pub fn clear(&mut self) {
        self.pages.clear();
    }

    /// Chooses the form for each sequence of a step that was validated against `pool`.
    pub fn plan(&mut self, stream: &Stream, step: &StepInput<'_>, pool: &KvPool) -> Result<()> {
        self.clear();
        let shape = self.shape;
        let block_tokens = pool.shape().block_tokens;
        let expands =
            |seq: &AttnSeq| seq.rows >= MIN_ROWS && seq.runs > 0 && shape.prefers_expanded(seq.position, seq.rows);
        let is_supported = block_tokens.is_multiple_of(PAGE) && step.tokens.len() <= self.max_rows;
        let Some((_, spread)) = pool.shape().with_heads(1, shape.absorbed().stored_head_dim()) else { return Ok(()) };
        if !is_supported || !step.seqs.iter().any(expands) {
            return Ok(());
        }
        let stride = spread * block_tokens / PAGE;
        let split = |run: &KvRun| {
            let KvRun { block, position, tokens } = *run;
            (0..tokens.div_ceil(PAGE)).map(move |i| KvRun {
                block: block * stride + i,
                position: position + i * PAGE,
                tokens: (tokens - i * PAGE).min(PAGE),
            })
        };
        self.seqs.clear();
        for seq in step.seqs {
            let run = self.pages.len() as u32;
            if expands(seq) {
                self.pages.extend(step.runs[seq.run as usize..][..seq.runs as usize].iter().flat_map(split));
            }
            self.seqs.push(AttnSeq { run, runs: self.pages.len() as u32 - run, ..*seq });
        }
        let end = step.seqs.iter().rposition(|seq| !expands(seq)).map_or(0, |last| last + 1);
        self.absorbed_rows = step.seqs[..end].iter().map(|seq| seq.rows).sum();
        self.source_pages = pool.blocks() * stride;
        self.uploaded = None;
        if end > 0 {
            let without_expanded = |seq: &AttnSeq| AttnSeq { runs: if expands(seq) { 0 } else { seq.runs }, ..*seq };
            let seqs: Vec<_> = step.seqs[..end].iter().map(without_expanded).collect();
            self.absorbed_step.reserve(step.runs.len(), 1, stream)?;
            self.absorbed_step.upload_queries(stream, &seqs, step.runs, pool.blocks(), block_tokens)?;
        }
        Ok(())
    }

    /// Uploads the metadata of the slab that begins at page `first`, unless it is on the GPU already.
    fn upload_slab(&mut self, stream: &Stream, first: usize) -> Result<()> {
        if self.uploaded.replace(first) == Some(first) {
            return Ok(());
        }
        self.attention.begin();
        let pages = &self.pages[first..self.pages.len().min(first + self.pool.blocks() as usize)];
        let count = pages.len() as u32;
        let tokens = AttnSeq { row: 0, rows: count * PAGE, position: 0, run: 0, runs: count };
        self.source_step.upload_queries(stream, &[tokens], pages, self.source_pages, PAGE)?;
        let in_slab = |page: u32| page.saturating_sub(first as u32).min(count);
        let clip = |seq: &AttnSeq| AttnSeq {
            run: in_slab(seq.run),
            runs: in_slab(seq.run + seq.runs) - in_slab(seq.run),
            ..*seq
        };
        let seqs: Vec<_> = self.seqs.iter().map(clip).collect();
        let runs: Vec<_> = pages.iter().zip(0..).map(|(page, block)| KvRun { block, ..*page }).collect();
        self.slab_step.upload_queries(stream, &seqs, &runs, self.pool.blocks(), PAGE)?;
        Ok(())
    }

    /// Writes the values and log-sum-exps of the expanded sequences. `kv` is the address and the type of the layer's latents.
    fn run(
        &mut self,
        stream: &Stream,
        linears: &mut Linears,
        latent: &LatentOf<CudaDevice>,
        (kv, dtype): (u64, KvDtype),
        q: &Buffer,
        LatentBuffers { absorbed, o, lse, values }: &LatentBuffers<'_, Buffer>,
    ) -> Result<()> {
        let LatentShape { heads, rank, nope_dim, rope_dim, value_dim, .. } = self.shape;
        let width = self.padded.q_width();
        let rows = self.seqs.iter().map(|seq| seq.rows as usize).sum::<usize>();
        let holds = |buffer: &Buffer, cols: usize| buffer.rows() >= rows && buffer.cols() >= cols;
        assert!(latent.shape == self.shape && holds(absorbed, width) && holds(o, width), "expansion: shape mismatch");
        assert!(holds(q, heads * self.shape.qk_dim()) && holds(lse, heads) && holds(values, heads * value_dim));
        let mut arguments = api::LatentExpansion {
            kv,
            latents: self.latents.address(),
            projected: self.projected.address(),
            expanded: crate::pool_address(&self.pool)?,
            q: q.address(),
            padded: absorbed.address(),
            o: o.address(),
            lse: self.slab_lse.address(),
            merged_lse: lse.address(),
            absorbed_rows: self.absorbed_rows,
            sums: self.sums.address(),
            sum_lse: self.sum_lse.address(),
            values: values.address(),
            rows: rows as u32,
            heads: heads as u32,
            rank: rank as u32,
            nope_dim: nope_dim as u32,
            rope_dim: rope_dim as u32,
            value_dim: value_dim as u32,
            head_dim: self.padded.head_dim as u32,
            fp8: u32::from(dtype == KvDtype::Fp8),
            ..bytemuck::Zeroable::zeroed()
        };
        let launch = |kernel: Kernel, elements: usize, arguments: &api::LatentExpansion| {
            let grid = Grid::new(elements.div_ceil(8 * THREADS), THREADS as u32);
            // SAFETY: the caller's buffers were checked above. `plan` limited the rows to the scratch's, a slab has no
            // more pages than the scratch pool, and its pages were checked against the KV pool when they were uploaded.
            unsafe { kernel.launch_pdl(stream, grid, arguments) }
        };
        let [gather, scatter, pad, accumulate] = self.kernels;
        let slab_pages = self.pool.blocks() as usize;
        launch(pad, rows * width, &arguments)?;
        for first in (0..self.pages.len()).step_by(slab_pages) {
            self.upload_slab(stream, first)?;
            let (source, _) = self.source_step.group(0)?;
            let tokens = (self.pages.len() - first).min(slab_pages) * PAGE as usize;
            arguments.pages = source.pages;
            arguments.tokens = tokens as u32;
            arguments.is_first = (first == 0).into();
            arguments.is_last = (first + slab_pages >= self.pages.len()).into();
            launch(gather, tokens * rank, &arguments)?;
            let x = &self.latents;
            let weight = &latent.expand;
            let out = &self.projected;
            let epilogue = Epilogue::Plain;
            linears
                .plain(stream, LinearOp { counts: source.step, x, rows: tokens, weight, bias: None, out, epilogue })?;
            linears.flush(stream)?;
            launch(scatter, 2 * tokens * width, &arguments)?;
            let io = AttentionIo { q: absorbed.address(), q_stride: width, o: o.address(), lse: arguments.lse };
            self.attention.run(stream, &self.slab_step.attended(0)?, None, 0, io)?;
            launch(accumulate, rows * heads * value_dim, &arguments)?;
        }
        Ok(())
    }
}

impl CudaDevice {
    /// [`latent_attention`](distkv_compute::device::LatentKernels::latent_attention) for a step with a planned [`Expansion`].
    pub(crate) fn attend_expanded(
        &mut self,
        latent: &LatentOf<Self>,
        layer: KvLayer,
        pool: &KvPool,
        q: &Buffer,
        buffers: &LatentBuffers<'_, Buffer>,
    ) -> Result<()> {
        let shape = latent.shape.absorbed();
        let LatentBuffers { absorbed, o, lse, values } = buffers;
        let kv = (self.layer(pool, &shape, layer)?, pool.shape().dtype);
        let Self { expansion: Some(expansion), stream, latent: kernels, attention, .. } = self else {
            unreachable!("the step has a plan")
        };
        // First, because the expanded form reuses these buffers.
        if expansion.absorbed_rows > 0 {
            let step @ StepGroup { at, info, .. } = expansion.absorbed_step.attended(0)?;
            if attention.prepare(&self.kernels, stream, &shape, pool)? {
                self.graphs.clear();
            }
            kernels.multiply_heads(stream, at.step, info.rows, shape.heads, q, &latent.absorb, absorbed)?;
            let io = AttentionIo::from_buffers(&shape, absorbed, o, lse);
            attention.run(stream, &step, None, layer.index, io)?;
            kernels.multiply_heads(stream, at.step, info.rows, shape.heads, o, &latent.project, values)?;
        }
        expansion.run(stream, &mut self.linears, latent, kv, q, buffers)
    }
}
