//! Pins existing host memory. The driver refuses to register a range twice, so all users of a [`Memory`] in this
//! process share one reference-counted registration.
//!
//! Registering takes about 0.1 s per GB, stalls the launches of other threads meanwhile, and fails from 512 GiB in one
//! call. Large memory is therefore registered in [`pieces`].

#![allow(unsafe_code)]

use std::ffi::c_void;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Instant;

use cudarc::driver::sys;
use distkv_compute::device::{DeviceError, Result};
use distkv_fabric::Memory;

use super::errors::out_of_pinned_memory;
use super::{Context, failed};

/// Memory up to this size is registered in one call.
const MAX_WHOLE_BYTES: usize = 4 << 30;
const PIECE_BYTES: usize = 256 << 20;

pub fn is_large(memory: &Memory) -> bool {
    memory.len() > MAX_WHOLE_BYTES
}

/// Cuts `range` of `memory` where one registration ends and the next begins. The driver rejects a copy across that edge.
pub fn pieces(memory: &Memory, range: Range<usize>) -> impl Iterator<Item = Range<usize>> + use<> {
    let size = if is_large(memory) { PIECE_BYTES } else { MAX_WHOLE_BYTES };
    let end = range.end;
    let from = move |at: usize| (at < end).then(|| at..end.min((at / size + 1) * size));
    std::iter::successors(from(range.start), move |piece| from(piece.end))
}

struct Registration {
    context: Arc<Context>,
    memory: Arc<Memory>,
    users: usize,
}

/// An entry without users remains until its deferred unregistration has run, and may be reused until then.
static REGISTRATIONS: Mutex<Vec<Registration>> = Mutex::new(Vec::new());

fn registrations() -> MutexGuard<'static, Vec<Registration>> {
    REGISTRATIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A share in the registration of host memory with CUDA. The GPU can access the memory at its host address.
pub struct Registered(Arc<Memory>);

impl Registered {
    /// Pins `memory` at once, even if a stream waits for a peer. It is for the buffers of a lane, which cannot wait.
    pub fn new(context: &Arc<Context>, memory: &Arc<Memory>) -> Result<Self> {
        context.bind()?;
        if is_large(memory) {
            return Self::pin_large(context, memory, &AtomicBool::new(false));
        }
        Self::prepare(memory).map_or_else(|| Self::pin(context, memory), Ok)
    }

    /// Pins `memory` while no stream waits for a peer. Other threads' launches stall meanwhile, so call this before the
    /// node serves.
    pub fn exclusively(context: &Arc<Context>, memory: &Arc<Memory>) -> Result<Self> {
        context.bind()?;
        if is_large(memory) {
            return Self::pin_large(context, memory, &AtomicBool::new(false));
        }
        Self::prepare(memory).map_or_else(|| context.deferred_free().exclusive(|| Self::pin(context, memory)), Ok)
    }

    /// Keeps `memory` pinned, if it is.
    pub fn if_pinned(memory: &Arc<Memory>) -> Option<Self> {
        Self::share(&mut registrations(), memory)
    }

    /// Like [`if_pinned`](Self::if_pinned), but otherwise takes the page faults, which are most of the time that
    /// pinning takes, outside the driver.
    fn prepare(memory: &Arc<Memory>) -> Option<Self> {
        let known = Self::if_pinned(memory);
        if known.is_none() {
            // If this fails, the driver takes them and reports the error.
            let _ = memory.prefault();
        }
        known
    }

    fn share(all: &mut [Registration], memory: &Arc<Memory>) -> Option<Self> {
        all.iter_mut().find(|known| Arc::ptr_eq(&known.memory, memory))?.users += 1;
        Some(Self(memory.clone()))
    }

    fn pin(context: &Arc<Context>, memory: &Arc<Memory>) -> Result<Self> {
        let mut all = registrations();
        if let Some(known) = Self::share(&mut all, memory) {
            return Ok(known);
        }
        let begun = Instant::now();
        register(memory, 0..memory.len())?;
        tracing::debug!(bytes = memory.len(), took = ?begun.elapsed(), "pinned host memory for the GPU");
        all.push(Registration { context: context.clone(), memory: memory.clone(), users: 1 });
        Ok(Self(memory.clone()))
    }

    /// Pins one piece after the other, and lets other threads use the GPU in between. Fails once `stop` is set. Only one
    /// thread at a time may pin the same memory.
    fn pin_large(context: &Arc<Context>, memory: &Arc<Memory>, stop: &AtomicBool) -> Result<Self> {
        if let Some(known) = Self::if_pinned(memory) {
            return Ok(known);
        }
        let begun = Instant::now();
        for piece in pieces(memory, 0..memory.len()) {
            let registered = if stop.load(Ordering::Relaxed) {
                Err(DeviceError::System("pinning was abandoned".into()))
            } else {
                // If this fails, the driver takes the page faults and reports the error.
                let _ = memory.prefault_range(piece.clone());
                context.deferred_free().exclusive(|| register(memory, piece.clone()))
            };
            if let Err(error) = registered {
                let memory = memory.clone();
                context.defer_free(move || unregister(&memory, 0..piece.start));
                return Err(error);
            }
        }
        tracing::info!(bytes = memory.len(), took = ?begun.elapsed(), "pinned host memory for the GPU");
        registrations().push(Registration { context: context.clone(), memory: memory.clone(), users: 1 });
        Ok(Self(memory.clone()))
    }

    /// The address of offset `at`, valid on the host and on the GPU.
    pub fn address(&self, at: usize) -> u64 {
        assert!(at < self.0.len(), "offset is outside the registered memory");
        self.0.as_ptr() as u64 + at as u64
    }

    pub fn memory(&self) -> &Arc<Memory> {
        &self.0
    }
}

/// Pins large memory on a thread of its own, and keeps it pinned until this value is dropped.
pub struct BackgroundPinning {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Option<Registered>>>,
}

impl BackgroundPinning {
    pub fn start(context: &Arc<Context>, memory: &Arc<Memory>) -> Result<Self> {
        let context = context.clone();
        let memory = memory.clone();
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = stop.clone();
        let pin = move || {
            let pinned = context.bind().and_then(|()| Registered::pin_large(&context, &memory, &is_stopped));
            if let (Err(error), false) = (&pinned, is_stopped.load(Ordering::Relaxed)) {
                tracing::warn!(%error, "cannot pin the host tier; copies to it will be slow");
            }
            pinned.ok()
        };
        let thread = std::thread::Builder::new().name("pin-memory".into()).spawn(pin);
        let thread = thread.map_err(|e| DeviceError::System(format!("starting the thread that pins memory: {e}")))?;
        Ok(Self { stop, thread: Some(thread) })
    }
}

impl Drop for BackgroundPinning {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Registers one of the [`pieces`] of `memory`. The caller keeps the memory alive until it has unregistered the piece.
fn register(memory: &Memory, piece: Range<usize>) -> Result<()> {
    let begin = memory.as_ptr().wrapping_add(piece.start).cast::<c_void>();
    let flags = sys::CU_MEMHOSTREGISTER_PORTABLE | sys::CU_MEMHOSTREGISTER_DEVICEMAP;
    // SAFETY: the piece is within the mapping, which the caller keeps alive.
    unsafe { sys::cuMemHostRegister_v2(begin, piece.len(), flags) }.result().map_err(|e| match e.0 {
        sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY => out_of_pinned_memory(memory.len()),
        _ => failed(&format!("pinning {:.1} MiB of shared memory", memory.len() as f64 / (1 << 20) as f64), e),
    })?;
    check_device_address(begin).inspect_err(|_| unregister(memory, piece))
}

fn unregister(memory: &Memory, range: Range<usize>) {
    for piece in pieces(memory, range) {
        // SAFETY: the piece is registered, and every user has waited for its work on the memory.
        let _ = unsafe { sys::cuMemHostUnregister(memory.as_ptr().add(piece.start).cast()) };
    }
}

fn check_device_address(registered: *mut c_void) -> Result<()> {
    let mut address = 0;
    // SAFETY: the driver only looks the pointer up, and writes one address.
    unsafe { sys::cuMemHostGetDevicePointer_v2(&mut address, registered, 0) }
        .result()
        .map_err(|e| failed("querying the device address of pinned memory", e))?;
    match address == registered as u64 {
        true => Ok(()),
        false => {
            Err(DeviceError::Unsupported("CUDA: this GPU does not map pinned host memory at its host address".into()))
        }
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        let mut all = registrations();
        let Some(registration) = all.iter_mut().find(|known| Arc::ptr_eq(&known.memory, &self.0)) else { return };
        registration.users -= 1;
        if registration.users > 0 {
            return;
        }
        let context = registration.context.clone();
        let memory = self.0.clone();
        // The deferred call takes this lock.
        drop(all);
        context.defer_free(move || unregister_if_unused(&memory));
    }
}

fn unregister_if_unused(memory: &Arc<Memory>) {
    // Held throughout, so that a new user cannot register the memory before it is unregistered.
    let mut all = registrations();
    let Some(at) = all.iter().position(|known| Arc::ptr_eq(&known.memory, memory) && known.users == 0) else { return };
    unregister(&all.swap_remove(at).memory, 0..memory.len());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_copies_in_large_memory_are_cut_at_the_edges_of_pieces() {
        let [small, large] = [MAX_WHOLE_BYTES, MAX_WHOLE_BYTES + 1].map(|len| Memory::new(len).unwrap());
        let edge = PIECE_BYTES;
        let next = 2 * PIECE_BYTES;
        assert!(pieces(&small, edge - 1..next + 1).eq(std::iter::once(edge - 1..next + 1)));
        assert!(pieces(&large, edge - 1..next + 1).eq([edge - 1..edge, edge..next, next..next + 1]));
        assert_eq!((pieces(&large, edge..next).count(), pieces(&large, 0..0).count()), (1, 0));
    }
}
