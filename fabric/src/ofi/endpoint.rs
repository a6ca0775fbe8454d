//! A libfabric reliable datagram (RDM) endpoint and its message buffers, called *slots*.
//!
//! The domain is opened with `FI_THREAD_DOMAIN`, so only one thread may use the endpoint at a time.
#![allow(unsafe_code)]

use std::cell::UnsafeCell;
use std::collections::HashMap;
use std::ffi::{c_int, c_void};
use std::os::fd::{BorrowedFd, RawFd};
use std::ptr::{NonNull, null_mut};
use std::sync::Arc;

use arrayvec::ArrayVec;

use super::discovery::{Info, Interface};
use super::slingshot;
use super::sys::*;
use super::wire::MAX_MESSAGE;
use crate::queue::SendBuffer;
use crate::{Error, Memory, Result};

/// Message buffers (slots) per memory allocation (slab).
const SLOTS_PER_SLAB: usize = 16;
/// Maximum completions per `fi_cq_read` call.
pub const CQ_BATCH: usize = 16;
/// Maximum length of an endpoint address in bytes.
const MAX_ADDRESS: usize = 255;

/// A libfabric object, closed on drop.
struct Object<T>(NonNull<T>);

impl<T> Object<T> {
    /// Opens an object with `make`. `what` names the operation in errors.
    fn open(lib: &Lib, what: &'static str, make: impl FnOnce(*mut *mut T) -> c_int) -> Result<Self> {
        let mut object = null_mut();
        check(lib, what, make(&mut object))?;
        NonNull::new(object).map(Self).ok_or_else(|| Error::os(what, "libfabric returned a null object"))
    }

    fn raw(&self) -> *mut T {
        self.0.as_ptr()
    }

    /// Every libfabric object starts with a `fid`.
    fn fid(&self) -> *mut fid {
        self.raw().cast()
    }

    fn ops(&self) -> &fi_ops {
        // SAFETY: the object is open, and its ops table lives as long as the object.
        unsafe { &*(*self.fid()).ops }
    }

    /// Binds the libfabric object `other` to this one, for example a completion queue to an endpoint.
    fn bind<U>(&self, lib: &Lib, what: &'static str, other: &Object<U>, flags: u64) -> Result<()> {
        // SAFETY: both objects are open and belong to the same fabric.
        check(lib, what, unsafe { (self.ops().bind)(self.fid(), other.fid(), flags) })
    }

    /// Enables the endpoint or memory region. Call after the last [`bind`](Self::bind).
    fn enable(&self, lib: &Lib, what: &'static str) -> Result<()> {
        // SAFETY: the object is open.
        check(lib, what, unsafe { (self.ops().control)(self.fid(), FI_ENABLE, null_mut()) })
    }
}

impl<T> Drop for Object<T> {
    fn drop(&mut self) {
        // SAFETY: the object is closed only here, after the objects that depend on it.
        let closed = unsafe { (self.ops().close)(self.fid()) };
        if closed != 0 {
            tracing::debug!(closed, "fi_close failed");
        }
    }
}

fn open_av(lib: &Lib, domain: &Object<fid_domain>, r#type: c_int) -> Result<Object<fid_av>> {
    let mut attr = fi_av_attr {
        r#type,
        rx_ctx_bits: 0,
        count: 0,
        ep_per_node: 0,
        name: std::ptr::null(),
        map_addr: null_mut(),
        flags: 0,
    };
    Object::open(lib, "opening an address vector", |to| {
        // SAFETY: the domain is open; the attributes live through the call.
        unsafe { ((*(*domain.raw()).ops).av_open)(domain.raw(), &mut attr, to, null_mut()) }
    })
}

fn open_cq(lib: &Lib, domain: &Object<fid_domain>, size: usize, wait_obj: c_int) -> Result<Object<fid_cq>> {
    let mut attr = fi_cq_attr {
        size,
        flags: 0,
        format: FI_CQ_FORMAT_MSG,
        wait_obj,
        signaling_vector: 0,
        wait_cond: 0,
        wait_set: null_mut(),
    };
    Object::open(lib, "opening a completion queue", |to| {
        // SAFETY: the domain is open; the attributes live through the call.
        unsafe { ((*(*domain.raw()).ops).cq_open)(domain.raw(), &mut attr, to, null_mut()) }
    })
}

fn open_eq(lib: &Lib, fabric: &Object<fid_fabric>) -> Result<Object<fid_eq>> {
    let mut attr = fi_eq_attr { size: 0, flags: 0, wait_obj: FI_WAIT_NONE, signaling_vector: 0, wait_set: null_mut() };
    Object::open(lib, "opening an event queue", |to| {
        // SAFETY: the fabric is open; the attributes live through the call.
        unsafe { ((*(*fabric.raw()).ops).eq_open)(fabric.raw(), &mut attr, to, null_mut()) }
    })
}

fn check(lib: &Lib, what: &'static str, result: c_int) -> Result<()> {
    if result == 0 { Ok(()) } else { Err(Error::os(what, lib.strerror(result))) }
}

/// The context of an operation in flight. The provider may use `reserved` (`FI_CONTEXT2`).
#[repr(C)]
struct OpContext {
    reserved: [*mut c_void; 8],
    slot: u32,
}

/// One allocation of [`SLOTS_PER_SLAB`] message buffers.
struct Slab {
    registered: Option<Object<fid_mr>>,
    memory: Arc<Memory>,
    /// One operation context per message buffer. libfabric keeps pointers to the contexts, so they must not move.
    contexts: Box<[UnsafeCell<OpContext>]>,
}

/// The completion of a send or receive.
#[derive(Debug)]
pub struct CqEntry {
    pub slot: u32,
    /// The length of a received message, or the error.
    pub outcome: Result<usize>,
}

pub struct Endpoint {
    // Field order is drop order.
    ep: Object<fid_ep>,
    cq: Object<fid_cq>,
    /// Only with efa, which reports there the errors that belong to no operation, and aborts if it cannot.
    eq: Option<Object<fid_eq>>,
    av: Object<fid_av>,
    slabs: Vec<Slab>,
    domain: Object<fid_domain>,
    fabric: Object<fid_fabric>,
    lib: &'static Lib,
    info: Info,
    pub vnis: Vec<u16>,
    /// Maps endpoint addresses to address vector entries. Entries are never removed, as sends may be in flight.
    peers: HashMap<Vec<u8>, u64>,
    /// The completion queue's wait descriptor, if the provider has one.
    wait_fd: Option<RawFd>,
    /// See [`Info::max_message`].
    max_message: usize,
}

// SAFETY: only the owning thread uses the handles, and `FI_THREAD_DOMAIN` allows any one thread at a time.
unsafe impl Send for Endpoint {}

impl Endpoint {
    pub fn open(lib: &'static Lib, interface: &Interface) -> Result<Self> {
        let info = interface.info.clone();
        let vnis = interface.vnis.clone();
        let raw = info.raw();
        // SAFETY: `fi_getinfo` filled in all attribute structs.
        let (attr, domain_attr, sizes) = unsafe {
            let info = &*raw;
            (info.fabric_attr, &*info.domain_attr, (*info.tx_attr).size + (*info.rx_attr).size)
        };
        let fabric = Object::open(lib, "opening a fabric", |to| {
            // SAFETY: the attributes live as long as the info.
            unsafe { (lib.fi_fabric)(attr, to, null_mut()) }
        })?;
        let domain = Object::open(lib, "opening a libfabric domain", |to| {
            // SAFETY: the fabric is open, and was opened from the same `fi_info`.
            unsafe { ((*(*fabric.raw()).ops).domain)(fabric.raw(), raw, to, null_mut()) }
        })?;
        let av = open_av(lib, &domain, domain_attr.av_type)?;
        let (cq, waitable) = match (!info.has_broken_wait_fd()).then(|| open_cq(lib, &domain, sizes, FI_WAIT_FD)) {
            Some(Ok(cq)) => (cq, true),
            Some(Err(_)) | None => (open_cq(lib, &domain, sizes, FI_WAIT_NONE)?, false),
        };
        let eq = info.is_efa().then(|| open_eq(lib, &fabric)).transpose()?;
        let ep = Object::<fid_ep>::open(lib, "opening an endpoint", |to| {
            // SAFETY: the domain is open, and was opened from the same `fi_info`.
            unsafe { ((*(*domain.raw()).ops).endpoint)(domain.raw(), raw, to, null_mut()) }
        })?;
        ep.bind(lib, "binding a completion queue to an endpoint", &cq, FI_SEND | FI_RECV)?;
        ep.bind(lib, "binding an address vector to an endpoint", &av, 0)?;
        if let Some(eq) = &eq {
            ep.bind(lib, "binding an event queue to an endpoint", eq, 0)?;
        }
        ep.enable(lib, "enabling an endpoint")?;
        let mut wait_fd: c_int = -1;
        // SAFETY: `FI_GETWAIT` on an `FI_WAIT_FD` queue writes one int.
        let has_fd = waitable && unsafe { (cq.ops().control)(cq.fid(), FI_GETWAIT, (&raw mut wait_fd).cast()) } == 0;
        let wait_fd = (has_fd && wait_fd >= 0).then_some(wait_fd);
        Ok(Self {
            ep,
            cq,
            eq,
            av,
            slabs: Default::default(),
            domain,
            fabric,
            lib,
            max_message: info.max_message(),
            info,
            vnis,
            peers: Default::default(),
            wait_fd,
        })
    }

    /// The endpoint's address, for peers to send to.
    pub fn address(&self) -> Result<Vec<u8>> {
        let mut address = vec![0u8; MAX_ADDRESS];
        let mut len = MAX_ADDRESS;
        // SAFETY: `fi_getname` writes at most `len` bytes and stores the actual length in `len`.
        let got = unsafe { ((*(*self.ep.raw()).cm).getname)(self.ep.fid(), address.as_mut_ptr().cast(), &mut len) };
        check(self.lib, "getting the endpoint's address", got)?;
        address.truncate(len);
        Ok(address)
    }

    pub fn info(&self) -> &Info {
        &self.info
    }

    /// A file descriptor that becomes readable on completions, if the provider has one.
    pub fn wait_fd(&self) -> Option<BorrowedFd<'_>> {
        // SAFETY: libfabric keeps the descriptor open as long as the completion queue.
        self.wait_fd.map(|file| unsafe { BorrowedFd::borrow_raw(file) })
    }

    /// Returns true if it is safe to block on the wait descriptor, that is, no completion is pending (`fi_trywait`).
    pub fn may_sleep(&self) -> bool {
        let mut queue = self.cq.fid();
        // SAFETY: `queue` is a one-element array that holds an open completion queue.
        self.wait_fd.is_some()
            && unsafe { ((*(*self.fabric.raw()).ops).trywait)(self.fabric.raw(), &mut queue, 1) } == 0
    }

    /// The address vector entry for a peer's endpoint address, if it has one.
    pub fn known_peer(&self, address: &[u8]) -> Option<u64> {
        self.peers.get(address).copied()
    }

    /// Returns the address vector entry for a peer's endpoint address, inserting it if new.
    pub fn peer(&mut self, address: &[u8]) -> Result<u64> {
        if let Some(known) = self.known_peer(address) {
            return Ok(known);
        }
        let mut peer = FI_ADDR_UNSPEC;
        let known = self.info.address_len();
        if address.len() < known {
            return Err(Error::Protocol("endpoint address is too short".into()));
        }
        // SAFETY: `address` is at least as long as the provider's addresses.
        let added = unsafe {
            ((*(*self.av.raw()).ops).insert)(self.av.raw(), address.as_ptr().cast(), 1, &mut peer, 0, null_mut())
        };
        if added != 1 || peer == FI_ADDR_UNSPEC {
            return Err(Error::Protocol(format!("provider {} rejected the endpoint address", self.info.provider())));
        }
        self.peers.insert(address.to_vec(), peer);
        Ok(peer)
    }

    /// The number of message buffers allocated.
    pub fn slots(&self) -> u32 {
        (self.slabs.len() * SLOTS_PER_SLAB) as u32
    }

    /// Allocates [`SLOTS_PER_SLAB`] more message buffers and returns their slot indices.
    pub fn add_slots(&mut self) -> Result<std::ops::Range<u32>> {
        let memory = Memory::new(SLOTS_PER_SLAB * MAX_MESSAGE)?;
        let registered = match self.info.needs_registration() {
            true => Some(self.register(&memory)?),
            false => None,
        };
        let first = self.slots();
        let context = |slot| UnsafeCell::new(OpContext { reserved: [null_mut(); 8], slot });
        self.slabs.push(Slab { registered, memory, contexts: (first..).take(SLOTS_PER_SLAB).map(context).collect() });
        Ok(first..self.slots())
    }

    fn register(&self, memory: &Memory) -> Result<Object<fid_mr>> {
        let base = memory.as_ptr().cast();
        let len = memory.len();
        let key = self.slabs.len() as u64;
        // SAFETY: the memory outlives its registration, which `Slab` drops first.
        let registered = Object::<fid_mr>::open(self.lib, "registering memory", |to| unsafe {
            let register = (*(*self.domain.raw()).mr).reg;
            register(self.domain.fid(), base, len, FI_SEND | FI_RECV, 0, key, 0, to, null_mut())
        })?;
        if self.info.needs_endpoint_binding() {
            registered.bind(self.lib, "binding a memory region to an endpoint", &self.ep, 0)?;
            registered.enable(self.lib, "enabling a memory region")?;
        }
        Ok(registered)
    }

    /// Returns the memory that holds a message buffer, the buffer's offset in it, and the registration descriptor.
    fn locate(&self, slot: u32) -> (&Memory, usize, *mut c_void) {
        let slab = &self.slabs[slot as usize / SLOTS_PER_SLAB];
        // SAFETY: the registration is open.
        let descriptor = slab.registered.as_ref().map_or(null_mut(), |of| unsafe { (*of.raw()).mem_desc });
        (&slab.memory, slot as usize % SLOTS_PER_SLAB * MAX_MESSAGE, descriptor)
    }

    fn context(&self, slot: u32) -> *mut c_void {
        self.slabs[slot as usize / SLOTS_PER_SLAB].contexts[slot as usize % SLOTS_PER_SLAB].get().cast()
    }

    /// Posts a send of the first `len` bytes of message buffer `slot`. Returns false if the send queue is full.
    /// libfabric owns the buffer until its [completion](Self::read_completions).
    pub fn send(&mut self, slot: u32, len: usize, to: u64) -> Result<bool> {
        assert!(len <= MAX_MESSAGE, "message is longer than its send buffer");
        let (memory, at, descriptor) = self.locate(slot);
        let context = self.context(slot);
        // SAFETY: the range is within the send buffer, which, like its context, is valid and untouched until
        // completion.
        let sent = unsafe {
            let bytes = memory.as_ptr().add(at).cast();
            ((*(*self.ep.raw()).msg).send)(self.ep.raw(), bytes, len, descriptor, to, context)
        };
        self.posted(sent, "sending a message")
    }

    /// Posts message buffer `slot` for receiving. Returns false if the receive queue is full.
    pub fn receive(&mut self, slot: u32) -> Result<bool> {
        let (memory, at, descriptor) = self.locate(slot);
        let context = self.context(slot);
        // SAFETY: the range is the receive buffer, which is not read until the completion; its context stays valid.
        let given = unsafe {
            let bytes = memory.as_ptr().add(at).cast();
            ((*(*self.ep.raw()).msg).recv)(self.ep.raw(), bytes, MAX_MESSAGE, descriptor, FI_ADDR_UNSPEC, context)
        };
        self.posted(given, "posting a receive buffer")
    }

    fn posted(&self, result: isize, what: &'static str) -> Result<bool> {
        match result {
            0 => Ok(true),
            result if result == -FI_EAGAIN => Ok(false),
            result => Err(Error::os(what, self.lib.strerror(result as c_int))),
        }
    }

    /// The message received into buffer `slot`.
    pub fn bytes(&self, slot: u32, len: usize) -> &[u8] {
        let (memory, at, _) = self.locate(slot);
        // SAFETY: the range is within the receive buffer. The receive has completed, and reposting needs `&mut self`.
        unsafe { std::slice::from_raw_parts(memory.as_ptr().add(at), len.min(MAX_MESSAGE)) }
    }

    /// Returns a writer that appends after the first `filled` bytes of message buffer `slot`, which must not be posted.
    pub fn fill(&self, slot: u32, filled: usize) -> SlotWriter<'_> {
        let (memory, at, _) = self.locate(slot);
        SlotWriter { memory, at, capacity: self.max_message, filled }
    }

    /// Reads completions, which also drives the provider's progress.
    pub fn read_completions(&mut self, done: &mut ArrayVec<CqEntry, CQ_BATCH>) -> Result<()> {
        const EMPTY: fi_cq_msg_entry = fi_cq_msg_entry { op_context: null_mut(), flags: 0, len: 0 };
        let mut entries = [EMPTY; CQ_BATCH];
        // SAFETY: `fi_cq_read` writes at most `entries.len()` entries, in the format that the queue was opened with.
        let got = unsafe { ((*(*self.cq.raw()).ops).read)(self.cq.raw(), entries.as_mut_ptr().cast(), CQ_BATCH) };
        match got {
            1.. => {
                let all = entries.iter().take(got as usize);
                done.extend(
                    all.filter_map(|of| Some(CqEntry { slot: self.slot(of.op_context)?, outcome: Ok(of.len) })),
                );
                Ok(())
            }
            got if got == 0 || got == -FI_EAGAIN => Ok(()),
            got if got == -FI_EAVAIL => {
                done.extend(self.read_error()?);
                Ok(())
            }
            got => Err(Error::os("reading the completion queue", self.lib.strerror(got as c_int))),
        }
    }

    fn read_error(&self) -> Result<Option<CqEntry>> {
        // SAFETY: the struct holds only integers and raw pointers, for which zero is valid.
        let mut error: fi_cq_err_entry = unsafe { std::mem::zeroed() };
        // SAFETY: `fi_cq_readerr` writes one entry.
        let got = unsafe { ((*(*self.cq.raw()).ops).readerr)(self.cq.raw(), &mut error, 0) };
        if got < 0 && got != -FI_EAGAIN {
            return Err(Error::os("reading an error completion", self.lib.strerror(got as c_int)));
        }
        let cause = match error.err as isize {
            // cxi reports the network adapter's `VNI_NOT_FOUND` with this code.
            FI_ENOTCONN if self.info.is_cxi() => {
                format!("the peer's Slingshot adapter does not accept this node's VNI; {}", slingshot::REMEDY)
            }
            _ => self.lib.strerror(error.err),
        };
        Ok(self.slot(error.op_context).map(|slot| CqEntry { slot, outcome: Err(Error::Lost(cause)) }))
    }

    /// Empties the event queue. Fails if the provider may have lost a message; an event does not say whose.
    ///
    /// The provider adds events only during this thread's calls, so the queue needs no wait descriptor. It adds nothing
    /// but errors, because no operation in use completes there.
    pub fn read_events(&mut self) -> Result<()> {
        let Some(eq) = &self.eq else { return Ok(()) };
        let mut outcome = Ok(());
        loop {
            // SAFETY: the struct holds only integers and raw pointers, for which zero is valid.
            let mut error: fi_eq_err_entry = unsafe { std::mem::zeroed() };
            // SAFETY: the queue is open, and `fi_eq_readerr` writes one entry.
            let got = unsafe { ((*(*eq.raw()).ops).readerr)(eq.raw(), &mut error, 0) };
            if got == 0 || got == -FI_EAGAIN {
                return outcome;
            }
            if got < 0 {
                return Err(Error::os("reading the event queue", self.lib.strerror(got as c_int)));
            }
            let cause = format!("{} (provider error {})", self.lib.strerror(error.err), error.prov_errno);
            if [FI_ECONNABORTED, FI_ENOTCONN, FI_EHOSTUNREACH].contains(&(error.err as isize)) {
                // The provider's own handshake did not reach a peer. No message is lost, and the connections to that
                // peer end with their control channels or their next sends.
                tracing::debug!(cause, "libfabric did not reach a peer");
            } else {
                outcome = outcome.and(Err(Error::Lost(format!("the libfabric endpoint failed: {cause}"))));
            }
        }
    }

    /// The index of the message buffer that a completion's operation context belongs to.
    fn slot(&self, context: *mut c_void) -> Option<u32> {
        // SAFETY: libfabric returns the context that was posted, which lives as long as the endpoint. Its `slot` field
        // is never modified.
        (!context.is_null()).then(|| unsafe { (&raw const (*context.cast::<OpContext>()).slot).read() })
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        if self.info.needs_endpoint_binding() {
            self.slabs.iter_mut().for_each(|slab| slab.registered = None);
        }
    }
}

/// Writes an outgoing message into one of the endpoint's message buffers.
pub struct SlotWriter<'a> {
    memory: &'a Memory,
    at: usize,
    capacity: usize,
    /// Bytes written so far.
    pub filled: usize,
}

impl SendBuffer for SlotWriter<'_> {
    fn remaining(&self) -> usize {
        self.capacity - self.filled
    }

    fn append(&mut self, bytes: &[u8]) -> usize {
        let n = bytes.len().min(self.remaining());
        self.memory.write(self.at + self.filled, &bytes[..n]).expect("a send buffer fits in its allocation");
        self.filled += n;
        n
    }

    fn append_region(&mut self, memory: &Memory, offset: usize, len: usize) -> std::io::Result<usize> {
        let n = len.min(self.remaining());
        memory.copy_to(offset, self.memory, self.at + self.filled, n).map_err(std::io::Error::other)?;
        self.filled += n;
        Ok(n)
    }
}
