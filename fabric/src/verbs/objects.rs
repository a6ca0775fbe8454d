//! RAII wrappers for completion channels, completion queues, the shared receive queue (SRQ), queue pairs and memory
//! windows.
//!
//! They are memory-safe because the NIC accesses only registered memory, a memory region keeps its memory alive, and
//! each object keeps its parents alive, which also orders their destruction.
#![allow(unsafe_code)]

use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, RawFd};
use std::ptr;
use std::sync::Arc;

use arrayvec::ArrayVec;

use super::device::{Context, Mr, Pd, check, mtu_number};
use super::request::WorkRequest;
use super::sys::*;
use super::wire::Endpoint;
use crate::{Error, Result};

/// Builds an error from `errno`.
fn last_error(what: &'static str) -> Error {
    Error::os(what, std::io::Error::last_os_error())
}

/// A completion channel: a file descriptor that becomes readable when an armed completion queue gets a completion.
pub struct Channel {
    raw: *mut ibv_comp_channel,
    context: Arc<Context>,
}

// SAFETY: libibverbs locks its shared state internally, and only the transport's thread uses the channel.
unsafe impl Send for Channel {}
// SAFETY: libibverbs is thread-safe, and only the transport's thread uses the channel.
unsafe impl Sync for Channel {}

impl Channel {
    /// Creates a non-blocking channel.
    pub fn new(context: &Arc<Context>) -> Result<Self> {
        // SAFETY: the context is open.
        let raw = unsafe { (context.lib().ibv_create_comp_channel)(context.raw()) };
        if raw.is_null() {
            return Err(last_error("creating a completion channel"));
        }
        let channel = Self { raw, context: Arc::clone(context) };
        let flags = rustix::fs::OFlags::NONBLOCK;
        rustix::fs::fcntl_setfl(channel.fd(), flags).map_err(|e| Error::os("creating a completion channel", e))?;
        Ok(channel)
    }

    /// The channel's file descriptor, readable while completion events are pending.
    pub fn fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the descriptor stays open as long as the channel.
        unsafe { BorrowedFd::borrow_raw((*self.raw).fd) }
    }

    /// Reads and acknowledges all pending events.
    pub fn drain(&self) {
        let mut cq = ptr::null_mut();
        let mut context = ptr::null_mut();
        // SAFETY: the channel is open and non-blocking. An event's completion queue is alive, because destroying a
        // queue removes its pending events.
        unsafe {
            while (self.context.lib().ibv_get_cq_event)(self.raw, &mut cq, &mut context) == 0 {
                (self.context.lib().ibv_ack_cq_events)(cq, 1);
            }
        }
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        // SAFETY: created by `new`. Completion queues keep the channel alive, so none is left.
        unsafe { (self.context.lib().ibv_destroy_comp_channel)(self.raw) };
    }
}

/// A completion queue.
pub struct Cq {
    raw: *mut ibv_cq,
    channel: Arc<Channel>,
}

// SAFETY: libibverbs objects may be used from any thread.
unsafe impl Send for Cq {}
// SAFETY: libibverbs is thread-safe, and only the transport's thread uses the completion queue.
unsafe impl Sync for Cq {}

impl Cq {
    /// Creates a queue with at least `entries` entries.
    pub fn new(channel: &Arc<Channel>, entries: u32) -> Result<Self> {
        let context = &channel.context;
        let entries = i32::try_from(entries).map_err(|e| Error::os("creating a completion queue", e))?;
        // SAFETY: context and channel are open.
        let raw = unsafe { (context.lib().ibv_create_cq)(context.raw(), entries, ptr::null_mut(), channel.raw, 0) };
        if raw.is_null() {
            return Err(last_error("creating a completion queue"));
        }
        Ok(Self { raw, channel: Arc::clone(channel) })
    }

    /// Replaces the contents of `into` with the available completions, without blocking.
    #[inline]
    pub fn poll<const N: usize>(&self, into: &mut ArrayVec<ibv_wc, N>) -> Result<()> {
        into.clear();
        let capacity = N.min(i32::MAX as usize) as i32;
        // SAFETY: the queue is alive, and `into` has space for `capacity` entries.
        let got = unsafe { poll_cq(self.raw, capacity, into.as_mut_ptr()) };
        // SAFETY: `poll_cq` initialized `got` entries, at most `capacity`. A negative error code is clamped to 0.
        unsafe { into.set_len(got.clamp(0, capacity) as usize) };
        if got < 0 {
            return Err(Error::os("polling a completion queue", format!("ibv_poll_cq returned {got}")));
        }
        Ok(())
    }

    /// Requests an event on the channel for the next completion.
    pub fn arm(&self) -> Result<()> {
        // SAFETY: the queue is alive.
        check("arming a completion queue", unsafe { req_notify_cq(self.raw, false) })
    }
}

impl Drop for Cq {
    fn drop(&mut self) {
        // SAFETY: created by `new`. Queue pairs keep it alive, so none is left, and `Channel::drain` has acknowledged
        // every event that it read.
        unsafe { (self.channel.context.lib().ibv_destroy_cq)(self.raw) };
    }
}

/// A receive work request.
#[derive(Clone, Copy)]
pub struct Receive {
    /// The `wr_id`, returned in the completion.
    pub id: u64,
    pub address: u64,
    pub len: u32,
    pub lkey: u32,
}

/// A shared receive queue.
pub struct Srq {
    raw: *mut ibv_srq,
    pd: Arc<Pd>,
}

// SAFETY: libibverbs objects may be used from any thread.
unsafe impl Send for Srq {}
// SAFETY: libibverbs is thread-safe, and only the transport's thread uses the shared receive queue.
unsafe impl Sync for Srq {}

/// Maximum work requests chained in one post call (one doorbell).
pub const CHAIN: usize = 32;

impl Srq {
    /// Creates an SRQ for `depth` receives with one scatter/gather entry each.
    pub fn new(pd: &Arc<Pd>, depth: u32) -> Result<Self> {
        let attr = ibv_srq_attr { max_wr: depth, max_sge: 1, srq_limit: 0 };
        let mut init = ibv_srq_init_attr { srq_context: ptr::null_mut(), attr };
        // SAFETY: the protection domain is alive, and `init` is accessed only during the call.
        let raw = unsafe { (pd.context().lib().ibv_create_srq)(pd.raw(), &mut init) };
        if raw.is_null() {
            return Err(last_error("creating a shared receive queue"));
        }
        Ok(Self { raw, pd: Arc::clone(pd) })
    }

    /// Posts receive work requests. Their buffers must stay registered as long as the shared receive queue exists.
    pub fn post(&self, receives: &[Receive]) -> Result<()> {
        for receives in receives.chunks(CHAIN) {
            let mut sges = [const { MaybeUninit::<ibv_sge>::uninit() }; CHAIN];
            let mut requests = [const { MaybeUninit::<ibv_recv_wr>::uninit() }; CHAIN];
            let sge = sges.as_mut_ptr().cast::<ibv_sge>();
            let first = requests.as_mut_ptr().cast::<ibv_recv_wr>();
            for (i, receive) in receives.iter().enumerate() {
                // SAFETY: `i` is below CHAIN, the length of both arrays, which are accessed only through these pointers
                // until the post returns.
                unsafe {
                    sge.add(i).write(ibv_sge { addr: receive.address, length: receive.len, lkey: receive.lkey });
                    let next = if i + 1 < receives.len() { first.add(i + 1) } else { ptr::null_mut() };
                    first.add(i).write(ibv_recv_wr { wr_id: receive.id, next, sg_list: sge.add(i), num_sge: 1 });
                }
            }
            let mut bad = ptr::null_mut();
            // SAFETY: the SRQ is alive and the chain outlives the call. The NIC checks each scatter/gather entry
            // against its memory region.
            check("posting receives", unsafe { post_srq_recv(self.raw, first, &mut bad) })?;
        }
        Ok(())
    }
}

impl Drop for Srq {
    fn drop(&mut self) {
        // SAFETY: created by `new`. Queue pairs keep the SRQ alive, so none is left.
        unsafe { (self.pd.context().lib().ibv_destroy_srq)(self.raw) };
    }
}

/// A type 2 memory window: an rkey for a memory region that works only on the queue pair it was bound on. Dropping the
/// window revokes the rkey.
pub struct Window {
    raw: *mut ibv_mw,
    mr: Arc<Mr>,
    rkey: u32,
}

// SAFETY: libibverbs objects may be used from any thread.
unsafe impl Send for Window {}
// SAFETY: libibverbs is thread-safe, and only the transport's thread uses the memory window.
unsafe impl Sync for Window {}

impl Window {
    /// Allocates a window, to be bound to all of `mr`.
    pub fn new(mr: &Arc<Mr>) -> Result<Self> {
        // SAFETY: the protection domain is alive.
        let raw = unsafe { alloc_mw(mr.pd().raw(), IBV_MW_TYPE_2) };
        if raw.is_null() {
            return Err(last_error("allocating a memory window"));
        }
        // SAFETY: `raw` is a live window.
        let unbound = unsafe { (*raw).rkey };
        // The application chooses the low 8 bits of the rkey; incrementing them invalidates the previous value.
        let rkey = (unbound & !0xff) | (unbound.wrapping_add(1) & 0xff);
        Ok(Self { raw, mr: Arc::clone(mr), rkey })
    }

    /// The rkey that is valid once the window is bound.
    pub fn rkey(&self) -> u32 {
        self.rkey
    }

    /// The parameters of the bind work request.
    pub(super) fn bind(&self) -> ibv_wr_bind_mw {
        let bind_info = ibv_mw_bind_info {
            mr: self.mr.raw(),
            addr: self.mr.address(),
            length: self.mr.len() as u64,
            mw_access_flags: IBV_ACCESS_REMOTE_WRITE,
        };
        ibv_wr_bind_mw { mw: self.raw, rkey: self.rkey, bind_info }
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        // SAFETY: allocated by `new`. A bind that is still queued fails with an error completion.
        unsafe { dealloc_mw(self.raw) };
    }
}

/// The local path attributes of a queue pair.
#[derive(Clone, Copy, Debug)]
pub struct Path {
    pub port: u8,
    /// Index of the source GID.
    pub gid_index: u8,
    /// Path MTU in bytes.
    pub mtu: u32,
    /// Packets carry a global routing header (GRH).
    pub global: bool,
    /// The IP header's traffic class (DSCP and ECN bits).
    pub traffic_class: u8,
    /// InfiniBand service level.
    pub service_level: u8,
    /// Retransmissions before the connection fails.
    pub retries: u8,
    /// The ACK timeout is 4.096 µs × 2^timeout.
    pub timeout: u8,
}

/// A reliable connected (RC) queue pair.
pub struct Qp {
    raw: *mut ibv_qp,
    pd: Arc<Pd>,
    _srq: Arc<Srq>,
    _cqs: [Arc<Cq>; 2],
    /// Maximum inline payload in bytes.
    pub inline: u32,
    /// Send queue depth.
    pub depth: u32,
}

// SAFETY: libibverbs objects may be used from any thread.
unsafe impl Send for Qp {}
// SAFETY: libibverbs is thread-safe, and only the transport's thread uses the queue pair.
unsafe impl Sync for Qp {}

/// Values of `max_inline_data` to try, in order, until the device accepts one.
const INLINE: [u32; 5] = [512, 220, 128, 64, 0];

impl Qp {
    /// Creates a queue pair with a send queue of `depth` work requests.
    pub fn new(pd: &Arc<Pd>, srq: &Arc<Srq>, send_cq: &Arc<Cq>, recv_cq: &Arc<Cq>, depth: u32) -> Result<Self> {
        for inline in INLINE {
            let cap = ibv_qp_cap {
                max_send_wr: depth,
                max_recv_wr: 0,
                max_send_sge: 1,
                max_recv_sge: 0,
                max_inline_data: inline,
            };
            let mut init = ibv_qp_init_attr {
                qp_context: ptr::null_mut(),
                send_cq: send_cq.raw,
                recv_cq: recv_cq.raw,
                srq: srq.raw,
                cap,
                qp_type: IBV_QPT_RC,
                sq_sig_all: 0,
            };
            // SAFETY: the protection domain, completion queues and SRQ are alive, and `init` is accessed only during
            // the call.
            let raw = unsafe { (pd.context().lib().ibv_create_qp)(pd.raw(), &mut init) };
            if !raw.is_null() {
                let cqs = [Arc::clone(send_cq), Arc::clone(recv_cq)];
                let inline = init.cap.max_inline_data;
                let depth = init.cap.max_send_wr.min(depth);
                return Ok(Self { raw, pd: Arc::clone(pd), _srq: Arc::clone(srq), _cqs: cqs, inline, depth });
            }
        }
        Err(last_error("creating a queue pair"))
    }

    pub fn number(&self) -> u32 {
        // SAFETY: the queue pair is alive.
        unsafe { (*self.raw).qp_num }
    }

    fn modify(&self, what: &'static str, mut attr: ibv_qp_attr, mask: i32) -> Result<()> {
        // SAFETY: the queue pair is alive, and `attr` is read only during the call.
        check(what, unsafe { (self.pd.context().lib().ibv_modify_qp)(self.raw, &mut attr, mask) })
    }

    /// Transitions RESET → INIT.
    pub fn initialize(&self, port: u8, pkey_index: u16) -> Result<()> {
        let attr = ibv_qp_attr {
            qp_state: IBV_QPS_INIT,
            pkey_index,
            port_num: port,
            qp_access_flags: IBV_ACCESS_REMOTE_WRITE,
            ..Default::default()
        };
        let mask = IBV_QP_STATE | IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS;
        self.modify("moving a queue pair to INIT", attr, mask)
    }

    /// Connects to `peer`: transitions INIT → RTR → RTS, sending from `first_psn`.
    pub fn connect(&self, path: &Path, peer: &Endpoint, first_psn: u32) -> Result<()> {
        let grh = ibv_global_route {
            dgid: ibv_gid { raw: peer.gid },
            flow_label: 0,
            sgid_index: path.gid_index,
            hop_limit: 64,
            traffic_class: path.traffic_class,
        };
        let ah_attr = ibv_ah_attr {
            grh,
            dlid: peer.lid,
            sl: path.service_level,
            src_path_bits: 0,
            static_rate: 0,
            is_global: u8::from(path.global),
            port_num: path.port,
        };
        let attr = ibv_qp_attr {
            qp_state: IBV_QPS_RTR,
            ah_attr,
            path_mtu: mtu_number(path.mtu.min(peer.mtu.into()))
                .ok_or_else(|| Error::Protocol("path MTU is invalid".into()))?,
            dest_qp_num: peer.queue_pair,
            rq_psn: peer.first_psn,
            max_dest_rd_atomic: 0,
            // 12 encodes 0.64 ms. Flow control prevents receiver-not-ready (RNR) NAKs, so this is only a fallback.
            min_rnr_timer: 12,
            ..Default::default()
        };
        let mask = IBV_QP_STATE
            | IBV_QP_AV
            | IBV_QP_PATH_MTU
            | IBV_QP_DEST_QPN
            | IBV_QP_RQ_PSN
            | IBV_QP_MAX_DEST_RD_ATOMIC
            | IBV_QP_MIN_RNR_TIMER;
        self.modify("moving a queue pair to RTR", attr, mask)?;
        let attr = ibv_qp_attr {
            qp_state: IBV_QPS_RTS,
            sq_psn: first_psn,
            timeout: path.timeout,
            retry_cnt: path.retries,
            // 7 means unlimited retries: another peer that exceeds its credits can empty the shared receive queue,
            // which must not break this connection. The control channel and gossip detect a dead receiver.
            rnr_retry: 7,
            max_rd_atomic: 0,
            ..Default::default()
        };
        let mask = IBV_QP_STATE
            | IBV_QP_SQ_PSN
            | IBV_QP_TIMEOUT
            | IBV_QP_RETRY_CNT
            | IBV_QP_RNR_RETRY
            | IBV_QP_MAX_QP_RD_ATOMIC;
        self.modify("moving a queue pair to RTS", attr, mask)
    }

    /// Moves the queue pair to the error state, which flushes all outstanding work requests.
    pub fn fail(&self) -> Result<()> {
        let attr = ibv_qp_attr { qp_state: IBV_QPS_ERR, ..Default::default() };
        self.modify("moving a queue pair to the error state", attr, IBV_QP_STATE)
    }

    pub fn is_in_error_state(&self) -> bool {
        let mut attr = ibv_qp_attr::default();
        let mut init = MaybeUninit::<ibv_qp_init_attr>::uninit();
        let query = self.pd.context().lib().ibv_query_qp;
        // SAFETY: the queue pair is alive. `attr` and `init` are written only during the call, and `init` is never
        // read.
        let status = unsafe { query(self.raw, &mut attr, IBV_QP_STATE, init.as_mut_ptr()) };
        status == 0 && attr.qp_state == IBV_QPS_ERR
    }

    /// Posts up to [`CHAIN`] work requests in one call. The caller ensures that the send queue has space and that all
    /// ranges are inside their memory regions.
    pub fn post(&self, requests: &[WorkRequest<'_>]) -> Result<()> {
        debug_assert!(requests.len() <= CHAIN);
        if requests.is_empty() {
            return Ok(());
        }
        let mut sges = [const { MaybeUninit::<ibv_sge>::uninit() }; CHAIN];
        let mut chain = [const { MaybeUninit::<ibv_send_wr>::uninit() }; CHAIN];
        let sge = sges.as_mut_ptr().cast::<ibv_sge>();
        let first = chain.as_mut_ptr().cast::<ibv_send_wr>();
        for (i, request) in requests.iter().take(CHAIN).enumerate() {
            // SAFETY: `i` is below CHAIN, the length of both arrays, which are accessed only through these pointers
            // until the post returns.
            unsafe {
                let next = if i + 1 < requests.len().min(CHAIN) { first.add(i + 1) } else { ptr::null_mut() };
                request.write_raw(sge.add(i), first.add(i), next);
            }
        }
        self.post_chain(first)
    }

    /// Like [`post`](Self::post), for a single work request.
    #[inline(always)]
    pub fn post_one(&self, request: &WorkRequest<'_>) -> Result<()> {
        let mut sge = MaybeUninit::<ibv_sge>::uninit();
        let mut first = MaybeUninit::<ibv_send_wr>::uninit();
        // SAFETY: both locals are writable, and are accessed only through these pointers until the post returns.
        unsafe { request.write_raw(sge.as_mut_ptr(), first.as_mut_ptr(), ptr::null_mut()) };
        self.post_chain(first.as_mut_ptr())
    }

    #[inline(always)]
    fn post_chain(&self, first: *mut ibv_send_wr) -> Result<()> {
        let mut bad = ptr::null_mut();
        // SAFETY: the queue pair is alive, and the chain and inline data outlive the call. The NIC checks all other
        // accesses against their memory regions.
        check("posting to a queue pair", unsafe { post_send(self.raw, first, &mut bad) })
    }
}

impl Drop for Qp {
    fn drop(&mut self) {
        // SAFETY: created by `new`, and nothing refers to it any more.
        unsafe { (self.pd.context().lib().ibv_destroy_qp)(self.raw) };
    }
}

/// The libibverbs description of a completion status.
pub fn status_text(context: &Context, status: u32) -> String {
    // SAFETY: the function accepts any value and returns a static string.
    let text = unsafe { (context.lib().ibv_wc_status_str)(status) };
    if text.is_null() {
        return format!("status {status}");
    }
    // SAFETY: `text` is a non-null, static C string.
    unsafe { std::ffi::CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

/// An asynchronous event of a device, port or queue pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AsyncEvent {
    /// A queue pair entered the error state.
    QueuePair {
        number: u32,
        /// Caused by an invalid request or access violation from the peer.
        by_peer: bool,
    },
    PortDown(u8),
    PortUp(u8),
    /// The port's LID, GIDs or P_Keys may have changed.
    PortChanged(u8),
    /// A fatal error of the device, a completion queue or the SRQ.
    Device,
}

/// Passes all pending async events to `handle`. Call [`nonblocking_async_fd`] first, or this blocks.
pub fn drain_async_events(context: &Context, mut handle: impl FnMut(AsyncEvent)) {
    let mut event = ibv_async_event { element: ibv_async_element { port_num: 0 }, event_type: 0 };
    // SAFETY: the context is open and its async descriptor is non-blocking. An event's queue pair pointer is read
    // before the event is acknowledged, and `ibv_destroy_qp` waits for that acknowledgment.
    unsafe {
        while (context.lib().ibv_get_async_event)(context.raw(), &mut event) == 0 {
            let async_event = match event.event_type {
                // `LAST_WQE_REACHED` is the only event raised when an idle queue pair enters the error state.
                IBV_EVENT_QP_FATAL | IBV_EVENT_QP_LAST_WQE_REACHED => {
                    Some(AsyncEvent::QueuePair { number: (*event.element.qp).qp_num, by_peer: false })
                }
                IBV_EVENT_QP_REQ_ERR | IBV_EVENT_QP_ACCESS_ERR => {
                    Some(AsyncEvent::QueuePair { number: (*event.element.qp).qp_num, by_peer: true })
                }
                IBV_EVENT_PORT_ERR => Some(AsyncEvent::PortDown(event.element.port_num as u8)),
                IBV_EVENT_PORT_ACTIVE => Some(AsyncEvent::PortUp(event.element.port_num as u8)),
                // A new or restarted subnet manager may change any port attribute.
                IBV_EVENT_LID_CHANGE
                | IBV_EVENT_GID_CHANGE
                | IBV_EVENT_PKEY_CHANGE
                | IBV_EVENT_SM_CHANGE
                | IBV_EVENT_CLIENT_REREGISTER => Some(AsyncEvent::PortChanged(event.element.port_num as u8)),
                IBV_EVENT_DEVICE_FATAL | IBV_EVENT_CQ_ERR | IBV_EVENT_SRQ_ERR => Some(AsyncEvent::Device),
                _ => None,
            };
            (context.lib().ibv_ack_async_event)(&mut event);
            if let Some(async_event) = async_event {
                handle(async_event);
            }
        }
    }
}

/// Makes the device's async event descriptor non-blocking and returns it.
pub fn nonblocking_async_fd(context: &Context) -> Result<BorrowedFd<'_>> {
    // SAFETY: the descriptor stays open as long as the context.
    let fd = unsafe { BorrowedFd::borrow_raw((*context.raw()).async_fd as RawFd) };
    let flags = rustix::fs::OFlags::NONBLOCK;
    rustix::fs::fcntl_setfl(fd, flags).map_err(|e| Error::os("making the async event descriptor non-blocking", e))?;
    Ok(fd)
}
