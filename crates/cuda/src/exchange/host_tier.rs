//! Host memory as a second KV tier behind a GPU. The CPU computes attention when there are few queries per key, as in
//! decode. With many queries per key, as in prefill, each layer's KV is streamed to the GPU once, in pieces, and
//! attention runs there. For the engine on the same GPU, such queries and partials stay in GPU memory.
//!
//! The selected keys of sparse attention are gathered to the GPU in decode too, if that is measured to be faster.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use distkv_compute::device::inbox::InboxAllocator;
use distkv_compute::device::{
    AttnSeq, DeviceError, DirectEndpoints, HeldStep, HolderKernel, LayerAttention, Result, SlotBody,
};
use distkv_fabric::{GpuError, Memory};
use distkv_kv::exchange::{Joins, MANY_QUERIES};
use distkv_kv::gathering::GatherChoice;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{BlockIndex, InstanceId, KvRun, KvShape};

use super::gather::{GatherBuffer, Piece, split_by_tokens};
use super::holder::lane_not_joined;
use super::inbox::{CudaInboxAllocator, JoinedInboxes};
use super::responder::Responder;
use crate::attention::options::AttentionOptions;
use crate::attention::paged::AttentionIo;
use crate::driver::kernels::{Grid, Kernel, Kernels};
use crate::driver::memory::{GpuMemory, KvMemory, Pinned, copy_in};
use crate::driver::queues::SharedStream;
use crate::driver::registered::Registered;
use crate::driver::{Context, Stream};
use crate::element::Element;
use crate::rows::head_shape_mismatch;
use crate::{CudaOptions, Features, api, pool_address};

/// The GPU staging buffer for host KV takes the free memory divided by this, up to [`MAX_PIECE_BYTES`].
const FREE_MEMORY_DIVISOR: usize = 4;
const MAX_PIECE_BYTES: usize = 128 << 20;
/// Sparse steps with more rows always use the GPU: even a trial on the CPU would take too long.
const MAX_SPARSE_CPU_ROWS: usize = 64;

/// The creditor backend for a KV pool in host memory next to a GPU; one per transport.
pub struct TierHolder {
    cpu: Box<dyn HolderKernel>,
    /// The engine in this process that uses the same GPU.
    engine: InstanceId,
    attention: AttentionOptions,
    /// Created on first use. A failure is remembered and not retried.
    gpu: Option<std::result::Result<Gpu, GpuError>>,
    /// Lane memory to register with the GPU when the GPU is first used.
    mailboxes: Vec<Arc<Memory>>,
    joined: BTreeMap<u64, JoinedInboxes>,
    gather_choice: GatherChoice,
    context: Arc<Context>,
}

/// The state for attention on the GPU.
struct Gpu {
    // Must be the first field: fields drop in order, and this one waits for the GPU before memory is freed.
    responder: Responder,
    element: Element,
    merge: Kernel,
    registered: Vec<Registered>,
    /// The GPU staging pool for a piece of one layer's KV, and the host pool's shape.
    piece: Option<(KvPool, KvShape)>,
    /// The current step's id, and its KV split into pieces that fit the staging pool.
    step: Option<(u64, Vec<Piece>)>,
    /// Partial attention results of the second and later KV pieces, before they are merged.
    piece_partials: Option<GpuMemory>,
    rows: Option<(GpuMemory, Pinned, usize)>,
    last_piece_id: u64,
    gathered: GatherBuffer,
    context: Arc<Context>,
}

impl TierHolder {
    /// `engine` runs on GPU `ordinal` with compute dtype `element` and `features`; `cpu` handles the steps that stay on the host.
    pub fn new(
        ordinal: usize,
        engine: InstanceId,
        element: Element,
        features: Features,
        cpu: Box<dyn HolderKernel>,
    ) -> Result<Self> {
        let context = Context::open(ordinal)?;
        let options = CudaOptions { features, ..CudaOptions::new(ordinal, element, 1, 1) };
        Ok(Self {
            cpu,
            engine,
            // Each sequence's KV is copied separately.
            attention: AttentionOptions { min_shared_bytes: None, ..AttentionOptions::of(&options) },
            gpu: None,
            mailboxes: Vec::new(),
            joined: BTreeMap::new(),
            gather_choice: GatherChoice::default(),
            context,
        })
    }

    /// True if the step has enough queries per key to justify copying its KV to the GPU.
    fn is_for_gpu(&self, step: &HeldStep<'_>, body: &SlotBody<'_>) -> bool {
        let keys = |seq: &AttnSeq| {
            let runs = &step.runs[seq.run as usize..(seq.run + seq.runs) as usize];
            runs.iter().map(|run| u64::from(run.tokens)).sum::<u64>()
        };
        let mut pairs = 0;
        let mut all = 0;
        for seq in step.seqs {
            let keys = keys(seq);
            pairs += keys * u64::from(seq.rows);
            all += keys;
        }
        body.dtype == self.attention.element.query_dtype() && all > 0 && pairs >= MANY_QUERIES * all
    }

    /// Initializes the GPU state on first use.
    fn gpu(&mut self) -> std::result::Result<&mut Gpu, GpuError> {
        let Self { context, attention, mailboxes, .. } = self;
        let gpu = self.gpu.get_or_insert_with(|| {
            let created = Gpu::new(context.clone(), *attention, mailboxes).map_err(|error| error.to_string());
            created
                .inspect_err(|error| {
                    tracing::warn!(error, "prefill attention over the host tier falls back to the CPU")
                })
                .map_err(GpuError)
        });
        gpu.as_mut().map_err(|error| error.clone())
    }
}

impl HolderKernel for TierHolder {
    fn register_memory(&mut self, memory: &Arc<Memory>) -> Result<()> {
        self.mailboxes.push(memory.clone());
        if let Some(Ok(gpu)) = &mut self.gpu {
            gpu.registered.push(Registered::new(&gpu.context, memory)?);
        }
        self.cpu.register_memory(memory)
    }

    fn unregister_memory(&mut self, memory: &Arc<Memory>) {
        self.mailboxes.retain(|mailbox| !Arc::ptr_eq(mailbox, memory));
        if let Some(Ok(gpu)) = &mut self.gpu {
            gpu.registered.retain(|registered| !Arc::ptr_eq(registered.memory(), memory));
        }
        self.cpu.unregister_memory(memory);
    }

    fn micro_attention(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        body: SlotBody<'_>,
    ) -> Result<()> {
        let is_sparse = pool.is_by_token() && body.dtype == self.attention.element.query_dtype();
        let is_measured = is_sparse && step.seqs.len() <= MAX_SPARSE_CPU_ROWS;
        let started = Instant::now();
        let wants_gpu =
            if is_measured { self.gather_choice.gathers() } else { is_sparse || self.is_for_gpu(step, &body) };
        match wants_gpu.then(|| self.gpu().ok()).flatten() {
            Some(gpu) => {
                gpu.attend(layer, pool, step, (body.queries.as_ptr() as u64, body.partials.as_mut_ptr() as u64))?
            }
            None => self.cpu.micro_attention(layer, pool, step, body)?,
        }
        if is_measured {
            self.gather_choice.record(wants_gpu, step.runs.len(), started.elapsed().as_nanos() as u64);
        }
        Ok(())
    }

    // Only the local engine may connect directly: other debtors may run an older release, and each costs GPU memory.
    fn joins(&self, debtor: InstanceId) -> Option<Joins> {
        (debtor == self.engine).then_some(Joins::Prompts)
    }

    fn inbox_allocator(&self) -> Option<Arc<dyn InboxAllocator>> {
        Some(Arc::new(CudaInboxAllocator::new(&self.context, 2 * MAX_PIECE_BYTES)))
    }

    fn join(&mut self, lane: u64, ends: DirectEndpoints) -> Result<()> {
        if ends.geometry.dtype != self.attention.element.query_dtype() {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: cannot connect the GPUs directly: {:?} queries differ from the compute dtype",
                ends.geometry.dtype
            )));
        }
        self.gpu()?;
        self.joined.insert(lane, JoinedInboxes::new(&self.context, ends)?);
        Ok(())
    }

    fn attend_joined(
        &mut self,
        lane: u64,
        (slot, layer): (usize, &LayerAttention),
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
    ) -> Result<()> {
        let addresses = self.joined.get(&lane).ok_or_else(|| lane_not_joined(lane))?.addresses(slot);
        self.gpu()?.attend(layer, pool, step, addresses)
    }

    fn leave(&mut self, lane: u64) {
        self.joined.remove(&lane);
    }
}

impl Gpu {
    fn new(context: Arc<Context>, attention: AttentionOptions, mailboxes: &[Arc<Memory>]) -> Result<Self> {
        let element = attention.element;
        context.bind()?;
        let kernels = Arc::new(Kernels::load(&context, element)?);
        let stream = Arc::new(Stream::shared(&context, SharedStream::HostTier)?);
        Ok(Self {
            responder: Responder::on(stream, &kernels, attention, 0)?,
            element,
            merge: kernels.typed("merge", 0)?,
            registered: mailboxes.iter().map(|memory| Registered::new(&context, memory)).collect::<Result<_>>()?,
            piece: None,
            step: None,
            piece_partials: None,
            rows: None,
            last_piece_id: 0,
            gathered: GatherBuffer::default(),
            context,
        })
    }

    fn attend(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        (q, o): (u64, u64),
    ) -> Result<()> {
        let shape = &layer.heads;
        let (_, packed) = pool
            .shape()
            .with_heads(shape.kv_heads, shape.stored_head_dim())
            .ok_or_else(|| head_shape_mismatch(shape))?;
        // The GPU staging pool holds a single pool layer.
        let kv = layer.kv / packed as usize;
        let layer = LayerAttention { kv: layer.kv % packed as usize, ..*layer };
        self.context.bind()?;
        self.reserve_piece(pool.shape())?;
        let Some((piece, _)) = &self.piece else { unreachable!("allocated by `reserve_piece`") };
        if self.step.as_ref().is_none_or(|(id, _)| *id != step.id) {
            let split = if pool.is_by_token() { split_by_tokens } else { split_into_pieces };
            self.step = Some((step.id, split(step, piece.blocks(), &mut self.last_piece_id)));
        }
        let Some((_, pieces)) = &self.step else { unreachable!("set above") };
        let rows = step.seqs.iter().map(|seq| seq.rows as usize).sum::<usize>();
        let width = shape.q_width();
        let bytes = rows * shape.q_width() * self.element.size();
        for (i, part) in pieces.iter().enumerate() {
            match pool.is_by_token() {
                true => self.gathered.copy(&self.responder.stream, pool, kv, &part.from, pool_address(piece)?)?,
                false => copy_blocks(&self.responder, pool, kv, &part.from, pool_address(piece)?)?,
            }
            let step = HeldStep { id: part.id, seqs: &part.seqs, runs: &part.runs };
            self.responder.upload_step(piece, &step)?;
            if i == 0 {
                let io = AttentionIo { q, q_stride: width, o, lse: o + bytes as u64 };
                self.responder.attend(&layer, piece, io)?;
                continue;
            }
            let all = bytes + rows * shape.heads * 4;
            if self.piece_partials.as_ref().is_none_or(|piece_partials| piece_partials.len() < all) {
                self.responder.stream.synchronize()?;
                self.piece_partials =
                    Some(GpuMemory::new(&self.context, all.next_power_of_two(), "host tier partials")?);
            }
            let partials = self.piece_partials.as_ref().expect("allocated above").address();
            let ends = AttentionIo { q, q_stride: width, o: partials, lse: partials + bytes as u64 };
            self.responder.attend(&layer, piece, ends)?;
            let list = all_rows(&self.context, &self.responder, &mut self.rows, rows)?;
            let arguments = api::Merge {
                remote_o: partials,
                rows: list,
                // The merge kernel needs a ready flag (gate): use the u32 after the row list, which nothing reads.
                gate: list + (rows as u64 + 1) * 4,
                start_time: 0,
                o,
                lse: o + bytes as u64,
                heads: shape.heads as u32,
                head_dim: shape.head_dim as u32,
            };
            let blocks = (rows * shape.heads).div_ceil(8).min(1024);
            // SAFETY: both partials cover these rows in order, and the GPU can access the mailbox.
            unsafe { self.merge.launch(&self.responder.stream, Grid::new(blocks, 256), &arguments)? };
        }
        self.responder.stream.synchronize()
    }

    /// Allocates the GPU staging pool for a piece of one layer's KV.
    fn reserve_piece(&mut self, shape: &KvShape) -> Result<()> {
        if self.piece.as_ref().is_some_and(|(_, of)| of == shape) {
            return Ok(());
        }
        self.responder.stream.synchronize()?;
        self.piece = None;
        self.step = None;
        let one = KvShape { layers: 1, ..*shape };
        let bytes = (self.context.free_memory()? / FREE_MEMORY_DIVISOR).min(MAX_PIECE_BYTES).max(one.block_bytes());
        let memory = KvMemory::new(
            &self.responder.stream,
            self.responder.kernels(),
            bytes / one.block_bytes() * one.block_bytes(),
            Arc::default(),
        )?;
        self.piece = Some((KvPool::on_device(one, Arc::new(memory)), *shape));
        Ok(())
    }
}

/// Splits a step's KV into pieces of at most `blocks` rBlocks, with ids that continue after `last_id`.
fn split_into_pieces(step: &HeldStep<'_>, blocks: u32, last_id: &mut u64) -> Vec<Piece> {
    let mut pieces_out = Vec::new();
    // A step without KV still needs one (empty) KV piece, to produce its empty attention results.
    let none = step.runs.is_empty().then_some(step.runs);
    for (first, runs) in step.runs.chunks(blocks as usize).chain(none).enumerate() {
        let begin = first as u32 * blocks;
        let end = first as u32 * blocks + runs.len() as u32;
        let here = |seq: &AttnSeq| {
            let from = seq.run.clamp(begin, end);
            let to = (seq.run + seq.runs).clamp(begin, end);
            AttnSeq { run: from - begin, runs: to - from, ..*seq }
        };
        *last_id += 1;
        pieces_out.push(Piece {
            id: *last_id,
            seqs: step.seqs.iter().map(here).collect(),
            runs: runs.iter().zip(0..).map(|(run, block)| KvRun { block, ..*run }).collect(),
            from: runs.iter().map(|run| run.block).collect(),
        });
    }
    pieces_out
}

/// Copies one layer of the host blocks `from` to the device address `to`, coalescing consecutive blocks.
fn copy_blocks(responder: &Responder, pool: &KvPool, layer: usize, from: &[BlockIndex], to: u64) -> Result<()> {
    let bytes = pool.shape().layer_bytes();
    let mut at = 0;
    for run in from.chunk_by(|a, b| a + 1 == *b) {
        copy_in(&responder.stream, to + at as u64, pool.memory(), pool.offset(layer, run[0]), run.len() * bytes)?;
        at += run.len() * bytes;
    }
    Ok(())
}

/// The device address of a row list that names all `rows` rows, followed by a zero u32.
fn all_rows(
    context: &Arc<Context>,
    responder: &Responder,
    list: &mut Option<(GpuMemory, Pinned, usize)>,
    rows: usize,
) -> Result<u64> {
    if list.as_ref().is_none_or(|(.., of)| *of != rows) {
        responder.stream.synchronize()?;
        let bytes = (rows + 2) * size_of::<u32>();
        let device = GpuMemory::new(context, bytes, "the host tier")?;
        let mut host = Pinned::new(context, bytes)?;
        let words: &mut [u32] = bytemuck::cast_slice_mut(&mut host.bytes_mut()[..bytes]);
        words[0] = rows as u32;
        words[1..=rows].iter_mut().zip(0..).for_each(|(word, row)| *word = row);
        device.upload(&responder.stream, 0, &host, 0..bytes)?;
        *list = Some((device, host, rows));
    }
    Ok(list.as_ref().expect("allocated above").0.address())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_hold_every_run_of_every_sequence_once() {
        let run = |block| KvRun { block, position: block * 16, tokens: 16 };
        let runs: Vec<_> = (10..17).map(run).collect();
        let seqs = [(0, 3, 0, 2), (3, 1, 2, 0), (4, 9, 2, 5)];
        let seqs = seqs.map(|(row, rows, run, runs)| AttnSeq { row, rows, position: 500, run, runs });
        let mut pieces = 0;
        let cut = split_into_pieces(&HeldStep { id: 1, seqs: &seqs, runs: &runs }, 3, &mut pieces);
        assert_eq!((cut.len(), pieces), (3, 3));
        for (seq, of) in seqs.iter().enumerate() {
            let mut found = Vec::new();
            for piece in &cut {
                let AttnSeq { row, rows, run, runs, .. } = piece.seqs[seq];
                assert_eq!((row, rows), (of.row, of.rows));
                for i in run as usize..(run + runs) as usize {
                    assert_eq!((piece.runs[i].block, piece.runs[i].position), (i as u32, piece.from[i] * 16));
                    found.push(piece.from[i]);
                }
            }
            assert_eq!(found, (of.run..of.run + of.runs).map(|i| i + 10).collect::<Vec<_>>());
        }
    }
}
