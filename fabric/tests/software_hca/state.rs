//! The state of all devices and their verbs objects, behind one global lock.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::ffi::c_int;
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

use distkv_fabric::verbs::sys::*;

use crate::addresses::Addresses;
use crate::event_queue::EventQueue;
use crate::slab::Slab;

/// Maximum number of scatter/gather entries per work request.
pub const MAX_SGE: usize = 8;

/// Settings from the `SOFTWARE_HCA_*` environment variables.
#[derive(Clone, Copy)]
pub struct Settings {
    pub devices: usize,
    pub inline: u32,
    pub windows: bool,
    pub dmabufs: bool,
    pub bar_bytes: usize,
    pub async_mode: bool,
    pub keep_completions: bool,
}

impl Settings {
    pub fn get() -> Self {
        static SETTINGS: OnceLock<Settings> = OnceLock::new();
        *SETTINGS.get_or_init(|| Self {
            devices: env_number("SOFTWARE_HCA_DEVICES", 2).min(16) as usize,
            inline: env_number("SOFTWARE_HCA_INLINE", 220).min(4096),
            windows: env_number("SOFTWARE_HCA_WINDOWS", 1) != 0,
            dmabufs: env_number("SOFTWARE_HCA_DMABUFS", 1) != 0,
            bar_bytes: env_number("SOFTWARE_HCA_BAR_BYTES", u32::MAX) as usize,
            async_mode: env_number("SOFTWARE_HCA_ASYNC", 0) != 0,
            keep_completions: env_number("SOFTWARE_HCA_KEEP_COMPLETIONS", 0) != 0,
        })
    }
}

fn env_number(name: &str, default: u32) -> u32 {
    match std::env::var(name) {
        Err(_) => default,
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("software HCA: {name}={text} is not a number")),
    }
}

/// The state of a device's only port, and the faults injected into the device.
#[derive(Clone, Copy)]
pub struct Device {
    pub up: bool,
    /// All packets from and to the device are dropped.
    pub cut: bool,
    /// Execution is paused: posted requests stay queued.
    pub held: bool,
    /// No asynchronous event is raised when a peer's request puts a local queue pair into the error state.
    pub silent: bool,
    /// Memory registration fails with `ENOMEM`.
    pub full: bool,
    /// Only devices of the same rail reach each other.
    pub rail: u8,
    pub addresses: Addresses,
}

pub struct Context {
    pub raw: *mut ibv_context,
    pub device: usize,
    pub events: EventQueue<ibv_async_event>,
    pub objects: usize,
}

pub struct Pd {
    pub raw: *mut ibv_pd,
    pub objects: usize,
}

/// The object that an lkey or rkey refers to. Regions and windows share one handle space; a key is the handle followed
/// by an 8-bit tag.
pub enum Key {
    Region(Region),
    Window(Window),
}

pub struct Region {
    pub raw: *mut ibv_mr,
    pub pd: u32,
    pub key: u32,
    /// Start address in this process.
    pub host: usize,
    /// Start address as used in work requests.
    pub iova: u64,
    pub len: u64,
    pub access: u32,
    /// Number of memory windows bound to the region.
    pub windows: usize,
}

pub struct Window {
    pub raw: *mut ibv_mw,
    pub pd: u32,
    pub key: u32,
    pub bound: Option<Bound>,
}

#[derive(Clone, Copy)]
pub struct Bound {
    pub qp: u32,
    pub region: u32,
    pub address: u64,
    pub len: u64,
    pub access: u32,
}

/// How many of an object's events the application has read and acknowledged.
#[derive(Clone, Copy, Default)]
pub struct EventCounts {
    pub taken: u32,
    pub acknowledged: u32,
}

impl EventCounts {
    pub fn all_acked(&self) -> bool {
        self.taken == self.acknowledged
    }
}

pub struct Channel {
    pub raw: *mut ibv_comp_channel,
    pub events: EventQueue<u32>,
    pub users: usize,
}

/// The queue slots that are freed when a completion is polled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Slot {
    /// The send queue slots of all requests up to and including this sequence number.
    Send(u64),
    /// One slot of the queue pair's own receive queue.
    Receive,
    /// One slot of this shared receive queue.
    Shared(u32),
}

pub struct Completion {
    pub wc: ibv_wc,
    pub slot: Slot,
}

pub struct Cq {
    pub raw: *mut ibv_cq,
    pub channel: Option<u32>,
    pub depth: usize,
    pub queue: VecDeque<Completion>,
    /// The kind of completion that raises the next completion event; `None` if the queue is not armed.
    pub armed: Option<Arm>,
    pub overrun: bool,
    pub users: usize,
    pub comp_events: EventCounts,
    pub async_events: EventCounts,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Arm {
    Any,
    Solicited,
}

#[derive(Clone, Copy)]
pub struct Receive {
    pub id: u64,
    pub sges: [ibv_sge; MAX_SGE],
    pub num_sge: usize,
}

pub struct Srq {
    pub raw: *mut ibv_srq,
    pub pd: u32,
    pub depth: usize,
    pub max_sge: usize,
    pub limit: u32,
    pub queue: VecDeque<Receive>,
    /// Occupied slots: receives that were posted and whose completions have not been polled.
    pub used: usize,
    pub users: usize,
    pub async_events: EventCounts,
}

#[derive(Clone, Copy)]
pub struct Request {
    pub id: u64,
    pub number: u64,
    pub opcode: ibv_enum,
    pub signaled: bool,
    pub solicited: bool,
    pub immediate: u32,
    pub address: u64,
    pub rkey: u32,
    pub sges: [ibv_sge; MAX_SGE],
    pub num_sge: usize,
    /// Length of the inline payload, which was copied when the request was posted.
    pub inline: Option<u32>,
    pub bind: Bind,
}

/// The arguments of a memory window bind, with the window and region as handles.
#[derive(Clone, Copy, Default)]
pub struct Bind {
    pub window: u32,
    pub rkey: u32,
    pub region: u32,
    pub address: u64,
    pub len: u64,
    pub access: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StallReason {
    /// The peer is unreachable and sends no ACK.
    NoAck,
    /// Receiver not ready: the peer has no receive posted.
    Rnr,
}

#[derive(Clone, Copy)]
pub struct Stall {
    pub reason: StallReason,
    /// The time at which the retries are exhausted; `None` retries forever.
    pub deadline: Option<Instant>,
}

pub struct Qp {
    pub raw: *mut ibv_qp,
    pub device: usize,
    pub pd: u32,
    pub send_cq: u32,
    pub recv_cq: u32,
    pub srq: Option<u32>,
    pub state: ibv_enum,
    pub signal_all: bool,
    pub cap: ibv_qp_cap,
    pub attr: ibv_qp_attr,
    /// The source GID, if the queue pair uses one. It stays valid for the queue pair's lifetime even if the GID table
    /// changes, as the kernel guarantees for real devices.
    pub gid: ibv_gid,
    pub requests: VecDeque<Request>,
    pub posted: u64,
    pub retired: u64,
    /// Inline payloads: `max_inline_data` bytes per send queue slot.
    pub inline: Box<[u8]>,
    pub receives: VecDeque<Receive>,
    pub receives_used: usize,
    pub stall: Option<Stall>,
    /// True while the queue pair is in `Hca::waiting`.
    pub waiting: bool,
    /// True while the queue pair is in `Hca::runnable`.
    pub runnable: bool,
    /// True once the first packet has arrived in the RTR state and raised `IBV_EVENT_COMM_EST`.
    pub established: bool,
    pub async_events: EventCounts,
}

/// Process-wide operation counters.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub struct Counts {
    /// Calls of `post_send`, and the work requests they posted.
    pub posts: u64,
    pub requests: u64,
    /// Calls of `post_recv` and `post_srq_recv`, and the receives they posted.
    pub receive_posts: u64,
    pub receives: u64,
    /// Calls of `poll_cq`, calls that returned nothing, and completions returned.
    pub polls: u64,
    pub empty_polls: u64,
    pub completions: u64,
    /// Calls of `req_notify_cq`, and completion events raised.
    pub arms: u64,
    pub events: u64,
    /// Requests that stalled because the peer had no receive posted.
    pub rnr_stalls: u64,
}

#[derive(Default)]
pub struct Hca {
    pub devices: Vec<Device>,
    pub contexts: Vec<Context>,
    pub pds: Slab<Pd>,
    pub keys: Slab<Key>,
    pub channels: Slab<Channel>,
    pub cqs: Slab<Cq>,
    pub srqs: Slab<Srq>,
    pub qps: Slab<Qp>,
    /// Queue pairs whose oldest request is stalled.
    pub waiting: VecDeque<u32>,
    /// Queue pairs that may have a request to execute.
    pub runnable: VecDeque<u32>,
    /// Set by any state change that may unblock a stalled queue pair.
    pub recheck_waiting: bool,
    pub counts: Counts,
}

// SAFETY: the raw pointers refer to objects that the application holds. They are dereferenced only under the lock and
// while the object is alive.
unsafe impl Send for Hca {}

/// Notified whenever an event is acknowledged.
pub static ACKNOWLEDGED: Condvar = Condvar::new();

/// Locks the global state, initializing it on first use.
pub fn lock() -> MutexGuard<'static, Hca> {
    static HCA: OnceLock<Mutex<Hca>> = OnceLock::new();
    let hca = HCA.get_or_init(|| {
        let device = |at| Device {
            up: true,
            cut: Default::default(),
            held: Default::default(),
            silent: Default::default(),
            full: Default::default(),
            rail: 0,
            addresses: Addresses::initial(at),
        };
        Mutex::new(Hca { devices: (0..Settings::get().devices).map(device).collect(), ..Hca::default() })
    });
    hca.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Blocks until `all_acked` returns true, checking again after each event acknowledgment.
pub fn wait_for_acks<'a>(mut hca: MutexGuard<'a, Hca>, all_acked: impl Fn(&Hca) -> bool) -> MutexGuard<'a, Hca> {
    while !all_acked(&hca) {
        hca = ACKNOWLEDGED.wait(hca).unwrap_or_else(PoisonError::into_inner);
    }
    hca
}

pub fn set_errno(errno: c_int) {
    // SAFETY: `__errno_location` returns a valid pointer to this thread's errno.
    unsafe { *libc::__errno_location() = errno };
}

/// Sets errno and returns null, which is how verbs constructors report failure.
pub fn fail_with<T>(errno: c_int) -> *mut T {
    set_errno(errno);
    std::ptr::null_mut()
}

impl Hca {
    /// Queues an asynchronous event on a context, if the context is open.
    pub fn raise_event(&mut self, context: *mut ibv_context, event_type: ibv_enum, element: ibv_async_element) {
        if let Some(context) = self.contexts.iter_mut().find(|c| c.raw == context) {
            context.events.push(ibv_async_event { element, event_type });
        }
    }

    /// Adjusts the number of objects that belong to a context.
    pub fn count_objects(&mut self, context: *mut ibv_context, change: isize) {
        if let Some(context) = self.contexts.iter_mut().find(|c| c.raw == context) {
            context.objects = context.objects.wrapping_add_signed(change);
        }
    }

    /// Returns the device index of a context, or `None` if the context is not open.
    pub fn device_of(&self, context: *mut ibv_context) -> Option<usize> {
        self.contexts.iter().find(|c| c.raw == context).map(|c| c.device)
    }
}
