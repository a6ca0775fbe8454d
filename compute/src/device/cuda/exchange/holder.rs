//! A GPU as creditor: MicroAttention of debtors' queries over the rBlocks that lie
//! in its pool, while the engine on the same GPU is in its own step.
//!
//! Queries are read where they landed, in page-locked memory of the host, and
//! partials are written to such memory too. A debtor's device that reaches ours needs
//! nobody in between: all layers of its step are launched at once, each behind a gate
//! that the debtor opens when the layer's queries are there, and each opens the
//! debtor's gate when its partials are.
//!
//! What is launched here never waits on a multiprocessor for anybody else: gates are
//! waited at by streams. So whoever on this GPU needs all multiprocessors at once gets
//! them in the end.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use distkv_fabric::Memory;

use super::batched_copy::Copies;
use super::inbox::{Inboxes, Met};
use super::responder::Answers;
use crate::device::cuda::api;
use crate::device::cuda::attention::paged::Ends;
use crate::device::cuda::driver::Context;
use crate::device::cuda::driver::kernels::{Grid, Kernel, Kernels};
use crate::device::cuda::driver::memory::{Pinned, Reached, copy_in, copy_out};
use crate::device::cuda::element::Element;
use crate::device::inbox::{InboxMaker, InboxSize};
use crate::device::{
    AttentionShape, DeviceError, DirectEnds, HeldStep, HolderKernel, LayerAttention, Result, SlotBody,
};
use crate::kv::exchange::{Joins, QueryDtype};
use crate::kv::pool::KvPool;
use crate::kv::rblock::{BlockIndex, InstanceId};

/// Looks at the word before the driver is asked whether the GPU is well.
const LOOKS: u32 = 1 << 14;
/// Lanes whose streams wait at gates, most: the GPU takes work from 32 queues, and a
/// stream that waits holds up those that share its queue.
const MOST_JOINED: usize = 16;
/// Layers of a model whose steps are answered ahead, most: all launches of a step have
/// to find room in the driver's queue, since who waits for room there answers nobody.
const MOST_LAYERS: usize = 160;

/// What attends to lent rBlocks on one GPU.
pub struct CudaHolder {
    // Waits for the GPU before anything is freed: fields go in order.
    _drain: crate::device::cuda::Drain,
    element: Element,
    answers: Answers,
    /// Memory of lanes, as long as they live.
    reached: Vec<Reached>,
    joined: BTreeMap<u64, Joined>,
    /// Queries and partials of lanes whose elements are not the GPU's, on their way.
    converted: Option<Pinned>,
    inboxes: Arc<Inboxes>,
    /// Counts the answers that are there.
    answered: Pinned,
    count: u32,
    open_gate: Kernel,
    copies: Copies,
    kernels: Arc<Kernels>,
    context: Arc<Context>,
}

/// A lane whose debtor's device reaches ours.
struct Joined {
    answers: Answers,
    layers: Arc<[LayerAttention]>,
    met: Met,
}

impl CudaHolder {
    /// Beside whoever uses the GPU and its kernels already.
    pub(crate) fn new(
        context: &Arc<Context>,
        kernels: &Arc<Kernels>,
        element: Element,
        inboxes: Arc<Inboxes>,
    ) -> Result<Self> {
        Ok(Self {
            _drain: crate::device::cuda::Drain(context.clone()),
            element,
            inboxes,
            answers: Answers::new(context, kernels, element, 0)?,
            reached: Vec::new(),
            joined: BTreeMap::new(),
            converted: None,
            answered: Pinned::new(context, size_of::<u32>())?,
            count: 0,
            open_gate: kernels.plain("open_gate", 0)?,
            copies: Copies::new(kernels)?,
            kernels: kernels.clone(),
            context: context.clone(),
        })
    }

    /// Waits for the answer that was launched last: by looking, since a thread that
    /// sleeps for the GPU is woken tens of microseconds late.
    fn await_answer(&self) -> Result<()> {
        // SAFETY: page-locked, aligned, and treated as an atomic word by the GPU too.
        let word = unsafe { AtomicU32::from_ptr(self.answered.address() as *mut u32) };
        loop {
            for _ in 0..LOOKS {
                if word.load(Ordering::Acquire) == self.count {
                    return Ok(());
                }
                std::hint::spin_loop();
            }
            if self.answers.stream.is_done()? && word.load(Ordering::Acquire) != self.count {
                return Err(DeviceError::System("CUDA: an answer was lost on the GPU".into()));
            }
            std::thread::yield_now();
        }
    }

    /// The queries as the GPU computes, and room for its partials: where both are.
    fn convert(&mut self, rows: usize, shape: &AttentionShape, body: &SlotBody<'_>) -> Result<(u64, u64)> {
        let (element, bytes) = (self.element, rows * shape.q_width() * self.element.size());
        let all = 2 * bytes + rows * shape.heads * 4;
        if self.converted.as_ref().is_none_or(|memory| memory.bytes().len() < all) {
            self.converted = Some(Pinned::new(&self.context, all.next_power_of_two())?);
        }
        let memory = self.converted.as_mut().expect("made above");
        let to = bytemuck::cast_slice_mut::<u8, u16>(&mut memory.bytes_mut()[..bytes]);
        body.dtype.each(body.queries, |i, value| to[i] = element.narrow(value));
        Ok((memory.address(), memory.address() + bytes as u64))
    }

    /// The partials as the debtor wants them.
    fn convert_back(&self, rows: usize, shape: &AttentionShape, body: &mut SlotBody<'_>) {
        let Some(memory) = &self.converted else { return };
        let bytes = rows * shape.q_width() * self.element.size();
        let (o, lse) = memory.bytes()[bytes..][..bytes + rows * shape.heads * 4].split_at(bytes);
        let values = bytemuck::cast_slice::<u8, u16>(o).iter().map(|&bits| self.element.widen(bits));
        let (to, to_lse) = body.partials.split_at_mut(rows * shape.q_width() * body.dtype.size());
        body.dtype.put(to, values);
        to_lse.copy_from_slice(lse);
    }
}

impl Drop for CudaHolder {
    fn drop(&mut self) {
        // Streams that wait for a debtor end now, or nobody could wait for them.
        self.joined.values().for_each(|joined| joined.met.words.lose());
    }
}

impl HolderKernel for CudaHolder {
    fn holds(&self, pool: &KvPool) -> bool {
        pool.device_address().is_some()
    }

    fn reach(&mut self, memory: &Arc<Memory>) -> Result<()> {
        self.reached.push(Reached::new(&self.context, memory)?);
        Ok(())
    }

    fn release(&mut self, memory: &Arc<Memory>) {
        // Nothing is under way between two calls.
        self.reached.retain(|reached| !Arc::ptr_eq(reached.memory(), memory));
    }

    fn micro_attention(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        mut body: SlotBody<'_>,
    ) -> Result<()> {
        let shape = &layer.heads;
        let (rows, width) = (step.seqs.iter().map(|seq| seq.rows as usize).sum::<usize>(), shape.q_width());
        assert!(body.queries.len() == rows * width * body.dtype.size(), "queries of the step's rows");
        let own = body.dtype == self.element.query_dtype();
        let (q, o) = match own {
            true => (body.queries.as_ptr() as u64, body.partials.as_mut_ptr() as u64),
            false => self.convert(rows, shape, &body)?,
        };
        self.attend_in_place(layer, pool, step, (q, o))?;
        if !own {
            self.convert_back(rows, shape, &mut body);
        }
        Ok(())
    }

    fn takes_in_place(&self, dtype: QueryDtype) -> bool {
        dtype == self.element.query_dtype()
    }

    fn attend_in_place(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        (q, o): (u64, u64),
    ) -> Result<()> {
        self.context.bind()?;
        self.answers.take(pool, step)?;
        let (rows, width) = (self.answers.rows(), layer.heads.q_width());
        if !q.is_multiple_of(16) || !o.is_multiple_of(16) {
            return Err(DeviceError::Unsupported(format!("CUDA: {rows} rows of {width} elements in a mailbox")));
        }
        let lse = o + (rows * width * self.element.size()) as u64;
        self.answers.attend(layer, pool, Ends { q, q_stride: width, o, lse })?;
        self.count = self.count.wrapping_add(1);
        // SAFETY: the word is page-locked and lives as long as `self`, which waits for
        // the stream before it goes.
        unsafe { self.answers.stream.write_word(self.answered.address(), self.count)? };
        self.await_answer()
    }

    fn attend_joined(
        &mut self,
        lane: u64,
        (index, layer): (usize, &LayerAttention),
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
    ) -> Result<()> {
        let places = self.joined.get(&lane).ok_or_else(|| unknown(lane))?.met.places(index);
        self.attend_in_place(layer, pool, step, places)
    }

    fn joins(&self, _: InstanceId) -> Option<Joins> {
        (self.joined.len() < MOST_JOINED).then_some(Joins::Always)
    }

    fn inboxes(&self) -> Option<Arc<dyn InboxMaker>> {
        Some(self.inboxes.clone())
    }

    fn join(&mut self, lane: u64, ends: DirectEnds) -> Result<()> {
        self.context.bind()?;
        let (layers, geometry) = (ends.layers.clone(), ends.geometry);
        let size = InboxSize { layers: ends.words.layers(), geometry, ring: 0 };
        let fits =
            geometry.dtype == self.element.query_dtype() && size.layers <= MOST_LAYERS && size.layers == layers.len();
        if self.joined.len() >= MOST_JOINED || !fits {
            return Err(DeviceError::Unsupported(format!("CUDA: answering {size:?} ahead")));
        }
        let answers = Answers::new(&self.context, &self.kernels, self.element, geometry.max_rows)?;
        self.joined.insert(lane, Joined { answers, layers, met: Met::new(&self.context, ends)? });
        Ok(())
    }

    fn answer_ahead(&mut self, lane: u64, pool: &Arc<KvPool>, step: &HeldStep<'_>) -> Result<()> {
        self.context.bind()?;
        let Some(Joined { answers, layers, met }) = self.joined.get_mut(&lane) else {
            return Err(unknown(lane));
        };
        answers.take(pool, step)?;
        // Now, since the stream will wait for the debtor.
        layers.iter().try_for_each(|layer| answers.fit(layer, pool))?;
        let (geometry, rows) = (met.geometry, answers.rows());
        for (layer, attention) in layers.iter().enumerate() {
            let (q, o) = met.places(layer);
            let gate = met.inbox.gate(layer);
            let exchange = geometry.with(attention.heads.head_dim);
            let lse = o + exchange.bytes(rows) as u64;
            // The debtor opens it again a step later: after the last layer that may be at once.
            let is_last = layer + 1 == layers.len();
            let told = api::OpenGate {
                gate: met.theirs.at.gate(layer),
                passed: gate,
                closes_first: is_last.into(),
                reserved: 0,
            };
            // SAFETY: both sides' gates and mailboxes are held by the lane, and have room
            // for these rows. The debtor opens the gate, or whoever ends the lane.
            unsafe {
                answers.stream.wait_for_word(gate, 1)?;
                answers.attend(attention, pool, Ends { q, q_stride: exchange.width, o, lse })?;
                self.open_gate.overlap(&answers.stream, Grid::new(1, 1), &told)?;
            }
        }
        Ok(())
    }

    fn part(&mut self, lane: u64) {
        let Some(joined) = self.joined.remove(&lane) else { return };
        // What it still waits for is let by: its gates are open.
        if let Err(error) = self.context.bind().and_then(|()| joined.answers.stream.synchronize()) {
            tracing::warn!(%error, "a lane's stream did not end well");
        }
    }

    fn take_in(
        &mut self,
        pool: &Arc<KvPool>,
        layer: usize,
        blocks: &[BlockIndex],
        from: &Memory,
        at: usize,
    ) -> Result<()> {
        self.context.bind()?;
        let bytes = pool.shape().layer_bytes();
        for (i, &block) in blocks.iter().enumerate() {
            copy_in(&self.answers.stream, place(pool, layer, block)?, from, at + i * bytes, bytes)?;
        }
        self.answers.stream.synchronize()
    }

    fn take_over(&mut self, pool: &Arc<KvPool>, layer: usize, blocks: &[BlockIndex], from: u64) -> Result<()> {
        self.context.bind()?;
        let bytes = pool.shape().layer_bytes();
        let places = blocks.iter().map(|&block| place(pool, layer, block)).collect::<Result<Vec<_>>>()?;
        self.copies.run(&self.answers.stream, places.into_iter().zip((from..).step_by(bytes)), bytes)?;
        self.answers.stream.synchronize()
    }

    fn give_over(&mut self, pool: &Arc<KvPool>, block: BlockIndex, to: u64) -> Result<()> {
        self.context.bind()?;
        let bytes = pool.shape().layer_bytes();
        let places = (0..pool.shape().layers as usize).map(|layer| place(pool, layer, block));
        let places = places.collect::<Result<Vec<_>>>()?;
        self.copies.run(&self.answers.stream, (to..).step_by(bytes).zip(places), bytes)?;
        self.answers.stream.synchronize()
    }

    fn give_back(&mut self, pool: &Arc<KvPool>, block: BlockIndex, to: &Memory, at: usize) -> Result<()> {
        self.context.bind()?;
        let bytes = pool.shape().layer_bytes();
        for layer in 0..pool.shape().layers as usize {
            copy_out(&self.answers.stream, place(pool, layer, block)?, to, at + layer * bytes, bytes)?;
        }
        self.answers.stream.synchronize()
    }
}

pub(crate) fn unknown(lane: u64) -> DeviceError {
    DeviceError::System(format!("CUDA: lane {lane} was not joined"))
}

/// Where one layer of an rBlock lies on the GPU.
fn place(pool: &KvPool, layer: usize, block: BlockIndex) -> Result<u64> {
    assert!(layer < pool.shape().layers as usize && block < pool.blocks(), "an rBlock of the pool");
    let base =
        pool.device_address().ok_or_else(|| DeviceError::Unsupported("CUDA: a pool in the host's memory".into()))?;
    Ok(base + pool.offset(layer, block) as u64)
}
