//! Pins existing host memory. The driver refuses to register a range twice, so all users of a [`Memory`] in this
//! process share one reference-counted registration.

#![allow(unsafe_code)]

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use cudarc::driver::sys;
use distkv_fabric::Memory;
use rustix::mm::Advice;

use super::errors::out_of_pinned_memory;
use super::{Context, failed};
use crate::device::{DeviceError, Result};

/// Bytes per driver call for [`Registered::in_pieces`]. Other threads' kernel launches may stall during each call.
const PIECE_BYTES: usize = 64 << 20;

struct Registration {
    context: Arc<Context>,
    memory: Arc<Memory>,
    piece_bytes: usize,
    /// Length of the pinned prefix.
    pinned: AtomicUsize,
    pinning: Mutex<()>,
    /// Changed only while [`REGISTRATIONS`] is locked.
    users: AtomicUsize,
}

/// An entry without users remains until its deferred unregistration has run, and may be reused until then.
static REGISTRATIONS: Mutex<Vec<Arc<Registration>>> = Mutex::new(Vec::new());

fn registrations() -> MutexGuard<'static, Vec<Arc<Registration>>> {
    REGISTRATIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A share in the registration of host memory with CUDA. The GPU can access the pinned part at its host address.
pub struct Registered(Arc<Registration>);

impl Registered {
    /// Pins all of `memory`.
    pub fn new(context: &Arc<Context>, memory: &Arc<Memory>) -> Result<Self> {
        let registered = Self::share(context, memory, memory.len());
        registered.pin()?;
        context.bind()?;
        Ok(registered)
    }

    /// Pins nothing yet, but keeps pinned whatever any user pins. For memory that is too large to pin in one call.
    pub fn in_pieces(context: &Arc<Context>, memory: &Arc<Memory>) -> Self {
        Self::share(context, memory, PIECE_BYTES)
    }

    /// The first user determines the piece size.
    fn share(context: &Arc<Context>, memory: &Arc<Memory>, piece_bytes: usize) -> Self {
        let mut all = registrations();
        let known = all.iter().find(|known| Arc::ptr_eq(&known.memory, memory)).cloned();
        let registration = known.unwrap_or_else(|| {
            let registration = Arc::new(Registration {
                context: context.clone(),
                memory: memory.clone(),
                piece_bytes,
                pinned: AtomicUsize::new(0),
                pinning: Mutex::new(()),
                users: AtomicUsize::new(0),
            });
            all.push(registration.clone());
            registration
        });
        registration.users.fetch_add(1, Ordering::Relaxed);
        Self(registration)
    }

    /// Pins the pieces that are not pinned yet. After an error, the earlier pieces stay pinned.
    pub fn pin(&self) -> Result<()> {
        let Registration { context, memory, pinned, pinning, .. } = &*self.0;
        let _pinning = pinning.lock().unwrap_or_else(PoisonError::into_inner);
        let (begun, rest) = (Instant::now(), pinned.load(Ordering::Acquire)..memory.len());
        if rest.is_empty() {
            return Ok(());
        }
        context.bind()?;
        for piece in self.pieces(rest) {
            let begin = self.address(piece.start) as *mut std::ffi::c_void;
            // Page faults take most of the time, so take them outside the driver. If this fails, the driver takes them.
            // SAFETY: the range is within the mapping, and populating it changes no byte.
            let _ = unsafe { rustix::mm::madvise(begin, piece.len(), Advice::LinuxPopulateWrite) };
            let flags = sys::CU_MEMHOSTREGISTER_PORTABLE | sys::CU_MEMHOSTREGISTER_DEVICEMAP;
            // SAFETY: the mapping lives as long as `memory`, which is held until it is unregistered.
            unsafe { sys::cuMemHostRegister_v2(begin, piece.len(), flags) }.result().map_err(|e| match e.0 {
                sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY => out_of_pinned_memory(memory.len()),
                _ => failed(&format!("pinning {:.1} MiB of shared memory", memory.len() as f64 / (1 << 20) as f64), e),
            })?;
            if let Err(error) = check_device_address(begin) {
                // SAFETY: registered just now, and not used.
                let _ = unsafe { sys::cuMemHostUnregister(begin) };
                return Err(error);
            }
            pinned.store(piece.end, Ordering::Release);
        }
        tracing::debug!(bytes = memory.len(), took = ?begun.elapsed(), "pinned host memory for the GPU");
        Ok(())
    }

    /// True while a thread is in [`pin`](Self::pin).
    pub fn is_being_pinned(&self) -> bool {
        self.0.pinning.try_lock().is_err()
    }

    pub fn is_pinned(&self, range: &Range<usize>) -> bool {
        range.end <= self.0.pinned.load(Ordering::Acquire)
    }

    /// Splits `range` at the boundaries between pieces, which no copy by the driver may cross.
    pub fn pieces(&self, range: Range<usize>) -> impl Iterator<Item = Range<usize>> + use<> {
        let size = self.0.piece_bytes;
        (range.start / size..range.end.div_ceil(size))
            .map(move |piece| range.start.max(piece * size)..range.end.min((piece + 1) * size))
    }

    /// The address of offset `at`, valid on the host and, if it is pinned, on the GPU.
    pub fn address(&self, at: usize) -> u64 {
        assert!(at < self.0.memory.len(), "offset is outside the registered memory");
        self.0.memory.as_ptr() as u64 + at as u64
    }

    pub fn memory(&self) -> &Arc<Memory> {
        &self.0.memory
    }
}

fn check_device_address(registered: *mut std::ffi::c_void) -> Result<()> {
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
        if self.0.users.fetch_sub(1, Ordering::Relaxed) > 1 {
            return;
        }
        if self.0.pinned.load(Ordering::Acquire) == 0 {
            all.retain(|known| !Arc::ptr_eq(known, &self.0));
            return;
        }
        // The deferred call takes this lock.
        drop(all);
        let registration = self.0.clone();
        self.0.context.deferred_free().free(move || unregister_if_unused(&registration));
    }
}

fn unregister_if_unused(registration: &Arc<Registration>) {
    // Held throughout, so that a new user cannot register the memory before it is unregistered.
    let mut all = registrations();
    if registration.users.load(Ordering::Relaxed) > 0 {
        return;
    }
    all.retain(|known| !Arc::ptr_eq(known, registration));
    let pinned = registration.pinned.swap(0, Ordering::AcqRel);
    if registration.context.bind().is_ok() {
        for at in (0..pinned).step_by(registration.piece_bytes) {
            // SAFETY: registered in `pin`; every user waited for its work on the memory before it was dropped.
            let _ = unsafe { sys::cuMemHostUnregister(registration.memory.as_ptr().add(at).cast()) };
        }
    }
}
