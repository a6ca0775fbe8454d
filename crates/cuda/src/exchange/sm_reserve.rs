//! SMs that an engine's steps leave to its debtors' attention while its pool lends rBlocks.
//!
//! Stream priority does not preempt a running kernel, and most kernels of a step are persistent and fill every SM.
//! Without a reserve, each layer of a debtor therefore waits for the end of the engine's current launch.

use std::sync::atomic::{AtomicBool, Ordering};

use distkv_compute::device::Result;
use distkv_kv::pool::KvPool;

use crate::driver::{Context, Event, Stream};

/// Steps of more rows are compute-bound and slow down by the share of SMs that they leave, so they leave half as many.
const MEMORY_BOUND_ROWS: usize = 128;
/// With more KV per reserved SM, a layer's attention outlasts the engine's decode launches. A full grid is then faster,
/// because it takes over the other SMs as they become free.
const MAX_BYTES_PER_SM: usize = 8 << 20;

/// Shared by an engine and the creditors on its GPU.
pub struct SmReserve {
    sms: usize,
    /// A step that leaves SMs free is being enqueued.
    enqueuing: AtomicBool,
    /// Recorded after the last such step.
    ended: Event,
}

impl SmReserve {
    pub fn new(context: &Context, sms: usize) -> Result<Self> {
        Ok(Self { sms, enqueuing: AtomicBool::new(false), ended: Event::new(context, false)? })
    }

    /// Sets how many SMs the launches of a step of `rows` rows leave free.
    pub fn begin_step(&self, stream: &Stream, pool: &KvPool, rows: usize) {
        let free = match (pool.lent(), rows) {
            (0, _) => 0,
            (_, ..=MEMORY_BOUND_ROWS) => self.sms,
            _ => self.sms.div_ceil(2),
        };
        stream.leave_sms_free(free);
        self.enqueuing.store(free > 0, Ordering::Relaxed);
    }

    /// Call once the step is launched or abandoned, and no capture is in progress.
    pub fn end_step(&self, stream: &Stream) -> Result<()> {
        if stream.free_sms() == 0 {
            return Ok(());
        }
        stream.leave_sms_free(0);
        let recorded = self.ended.record(stream);
        self.enqueuing.store(false, Ordering::Relaxed);
        recorded
    }

    /// The SMs to size a debtor's decode attention over `layer_bytes` of KV for; `None` means all. The engine may start
    /// or stop at any time, which only costs speed.
    pub fn decode_sms(&self, layer_bytes: usize) -> Result<Option<usize>> {
        let is_busy = self.enqueuing.load(Ordering::Relaxed) || !self.ended.is_done()?;
        Ok((is_busy && layer_bytes <= self.sms * MAX_BYTES_PER_SM).then_some(self.sms))
    }
}
