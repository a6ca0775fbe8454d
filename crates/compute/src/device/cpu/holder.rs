//! The creditor's attention backend on the CPU.

use std::sync::Arc;

use distkv_kv::exchange::QueryDtype;
use distkv_kv::pool::KvPool;

use super::attention::{Attend, Attention};
use super::threads::{self, ThreadPool};
use super::{CpuOptions, Isa};
use crate::device::{HeldStep, HolderKernel, LayerAttention, Result, SlotBody};

/// A creditor's MicroAttention kernel on the CPU. It has its own thread pool, so it can serve debtors while the local
/// engine runs a step.
pub struct CpuHolder {
    threads: ThreadPool,
    attention: Attention,
    /// f32 staging buffers for the queries and partials of debtors that send 16-bit values.
    staging: (Vec<f32>, Vec<f32>),
}

impl CpuHolder {
    /// Starts the thread pool.
    pub fn new(options: CpuOptions) -> Result<Self> {
        Self::with_spin(options, threads::SPIN)
    }

    /// Like [`new`](Self::new), but idle workers spin for `spin` before they sleep.
    pub fn with_spin(options: CpuOptions, spin: std::time::Duration) -> Result<Self> {
        Self::with_threads(ThreadPool::with_spin(options.threads, options.pin, spin)?, &options)
    }

    /// Runs on the threads of the [shared](super::CpuDevice::shared) devices, between two of their loops.
    pub fn shared(options: CpuOptions) -> Result<Self> {
        Self::with_threads(ThreadPool::shared(options.threads, options.pin)?, &options)
    }

    fn with_threads(threads: ThreadPool, options: &CpuOptions) -> Result<Self> {
        let isa = options.isa.map_or_else(Isa::detect, Isa::checked)?;
        let attention = Attention::new(isa, threads.threads());
        Ok(Self { threads, attention, staging: Default::default() })
    }
}

impl HolderKernel for CpuHolder {
    fn micro_attention(
        &mut self,
        layer: &LayerAttention,
        pool: &Arc<KvPool>,
        step: &HeldStep<'_>,
        body: SlotBody<'_>,
    ) -> Result<()> {
        let LayerAttention { heads: shape, window, kv: layer } = layer;
        let window = *window;
        let layer = *layer;
        let Self { threads, attention, staging: (q_f32, o_f32) } = self;
        let width = shape.q_width();
        let heads = shape.heads;
        let dtype = body.dtype;
        let elements = body.queries.len() / dtype.size();
        let (o_bytes, lse) = body.partials.split_at_mut(elements * dtype.size());
        let lse: &mut [f32] = bytemuck::cast_slice_mut(lse);
        let is_f32 = dtype == QueryDtype::F32;
        if !is_f32 {
            q_f32.resize(elements, 0.0);
            o_f32.resize(elements, 0.0);
            dtype.each(body.queries, |i, value| q_f32[i] = value);
        }
        let (q, o) = match is_f32 {
            true => (bytemuck::cast_slice(body.queries), bytemuck::cast_slice_mut(&mut *o_bytes)),
            false => (&**q_f32, &mut **o_f32),
        };
        let seqs = step.seqs;
        let runs = step.runs;
        let job = Attend {
            shape,
            window,
            layer,
            pool,
            q,
            q_stride: width,
            seqs,
            runs,
            decoding: None,
            o,
            o_stride: width,
            lse,
            lse_stride: heads,
        };
        attention.run(threads, job);
        if !is_f32 {
            dtype.put(o_bytes, o_f32.iter().copied());
        }
        Ok(())
    }
}
