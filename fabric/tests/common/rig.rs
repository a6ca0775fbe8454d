//! Test fixture for the raw verbs API of the software HCA: a queue pair and all the objects that it needs.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::ptr;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use distkv_fabric::verbs::sys::*;

use super::hca_path;

/// Size in bytes of one receive buffer within an [`End`]'s memory.
pub const SLOT: usize = 64;
/// Size in bytes of an [`End`]'s registered memory.
pub const MEMORY: usize = 64 * SLOT;

/// Returns the software HCA library, loading it on first use.
pub fn lib() -> &'static Lib {
    static LIB: OnceLock<Lib> = OnceLock::new();
    LIB.get_or_init(|| Lib::open(&hca_path::path()).unwrap())
}

/// Calls a fault injection function of the software HCA by its symbol name.
pub fn knob(name: &str, arguments: (c_int, c_int)) {
    // Keep the library loaded. Otherwise dropping the handle below would unload it and lose the injected fault.
    lib();
    // SAFETY: the library is already loaded, so no initializer runs.
    let library = unsafe { libloading::Library::new(hca_path::path()) }.unwrap();
    // SAFETY: every fault injection function takes one or two integers and returns one.
    let status = unsafe {
        let knob = library.get::<unsafe extern "C" fn(c_int, c_int) -> c_int>(name.as_bytes()).unwrap();
        knob(arguments.0, arguments.1)
    };
    assert_eq!(status, 0, "{name}");
}

/// Returns the number of live verbs objects in the software HCA.
pub fn live_objects() -> u64 {
    // SAFETY: the software HCA has no load-time initializers of its own.
    let library = unsafe { libloading::Library::new(hca_path::path()) }.unwrap();
    // SAFETY: the signature matches `software_hca_living`.
    unsafe { library.get::<unsafe extern "C" fn() -> u64>(b"software_hca_living").unwrap()() }
}

/// Returns the bytes that are registered with the software HCA.
pub fn registered_bytes() -> u64 {
    // SAFETY: the software HCA has no load-time initializers of its own.
    let library = unsafe { libloading::Library::new(hca_path::path()) }.unwrap();
    // SAFETY: the signature matches `software_hca_registered`.
    unsafe { library.get::<unsafe extern "C" fn() -> u64>(b"software_hca_registered").unwrap()() }
}

/// Returns the number of send work requests posted so far, and how many of them stalled on RNR (no receive posted).
pub fn requests() -> (u64, u64) {
    let mut counts = [0u64; 10];
    // SAFETY: the software HCA has no load-time initializers of its own.
    let library = unsafe { libloading::Library::new(hca_path::path()) }.unwrap();
    // SAFETY: the signature matches `software_hca_counts`, which writes ten `u64` values.
    unsafe { library.get::<unsafe extern "C" fn(*mut u64)>(b"software_hca_counts").unwrap()(counts.as_mut_ptr()) };
    let [_, requests, .., rnr_stalls] = counts;
    (requests, rnr_stalls)
}

/// Serializes the tests of one process, because they share the software HCA's devices.
pub fn lock_hca() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Parameters of an [`End`].
#[derive(Clone, Copy)]
pub struct Params {
    pub device: usize,
    pub depth: u32,
    pub cq: c_int,
    /// Use a shared receive queue instead of the queue pair's own.
    pub shared: bool,
    pub receives: u32,
    pub memory_access: u32,
    pub qp_access: u32,
    pub timeout: u8,
    pub retry_cnt: u8,
    pub rnr_retry: u8,
    pub psn: u32,
}

pub const PARAMS: Params = Params {
    device: 0,
    depth: 8,
    cq: 32,
    shared: true,
    receives: 16,
    memory_access: IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_REMOTE_WRITE | IBV_ACCESS_MW_BIND,
    qp_access: IBV_ACCESS_REMOTE_WRITE,
    timeout: 10,
    retry_cnt: 7,
    rnr_retry: 7,
    psn: 7,
};

/// One end of a reliable connection.
pub struct End {
    pub context: *mut ibv_context,
    pub pd: *mut ibv_pd,
    pub channel: *mut ibv_comp_channel,
    pub send_cq: *mut ibv_cq,
    pub recv_cq: *mut ibv_cq,
    pub srq: *mut ibv_srq,
    pub qp: *mut ibv_qp,
    pub mr: *mut ibv_mr,
    memory: *mut u8,
    pub params: Params,
}

/// A send work request.
#[derive(Clone, Copy)]
pub struct Wr {
    pub id: u64,
    pub opcode: ibv_enum,
    pub flags: u32,
    /// Offset and length of the payload in the end's memory.
    pub from: (usize, u32),
    pub immediate: u32,
    pub to: (u64, u32),
    pub lkey: Option<u32>,
    pub bind: Option<ibv_wr_bind_mw>,
}

impl Wr {
    pub fn new(id: u64, opcode: ibv_enum, from: (usize, u32)) -> Self {
        let flags = IBV_SEND_SIGNALED;
        Self { id, opcode, flags, from, immediate: 0, to: (0, 0), lkey: None, bind: None }
    }

    pub fn send(id: u64, from: (usize, u32), immediate: u32) -> Self {
        Self { immediate, ..Self::new(id, IBV_WR_SEND_WITH_IMM, from) }
    }

    pub fn write(id: u64, from: (usize, u32), to: (u64, u32)) -> Self {
        Self { to, ..Self::new(id, IBV_WR_RDMA_WRITE, from) }
    }

    pub fn bind(id: u64, mw: *mut ibv_mw, rkey: u32, mr: *mut ibv_mr, range: (u64, u64)) -> Self {
        let (addr, length) = range;
        let bind_info = ibv_mw_bind_info { mr, addr, length, mw_access_flags: IBV_ACCESS_REMOTE_WRITE };
        Self { bind: Some(ibv_wr_bind_mw { mw, rkey, bind_info }), ..Self::new(id, IBV_WR_BIND_MW, (0, 0)) }
    }

    pub fn unsignaled(self) -> Self {
        Self { flags: self.flags & !IBV_SEND_SIGNALED, ..self }
    }

    pub fn inline(self) -> Self {
        Self { flags: self.flags | IBV_SEND_INLINE, ..self }
    }
}

/// Returns `(wr_id, status)` of each completion.
pub fn ids(completions: &[ibv_wc]) -> Vec<(u64, u32)> {
    completions.iter().map(|wc| (wc.wr_id, wc.status)).collect()
}

pub fn open(device: usize) -> *mut ibv_context {
    // SAFETY: the index is checked, and the list is freed only after use. Devices outlive the list.
    unsafe {
        let mut count = 0;
        let list = (lib().ibv_get_device_list)(&mut count);
        assert!((device as c_int) < count);
        let context = (lib().ibv_open_device)(*list.add(device));
        (lib().ibv_free_device_list)(list);
        assert!(!context.is_null());
        context
    }
}

impl End {
    pub fn new(params: Params) -> Self {
        let context = open(params.device);
        // SAFETY: each object is created from live objects.
        unsafe {
            let pd = (lib().ibv_alloc_pd)(context);
            let channel = (lib().ibv_create_comp_channel)(context);
            let flags = libc::fcntl((*channel).fd, libc::F_GETFL);
            libc::fcntl((*channel).fd, libc::F_SETFL, flags | libc::O_NONBLOCK);
            libc::fcntl((*context).async_fd, libc::F_SETFL, flags | libc::O_NONBLOCK);
            let cq = || (lib().ibv_create_cq)(context, params.cq, ptr::null_mut(), channel, 0);
            let send_cq = cq();
            let recv_cq = cq();
            let attr = ibv_srq_attr { max_wr: params.receives, max_sge: 1, srq_limit: 0 };
            let mut init = ibv_srq_init_attr { srq_context: ptr::null_mut(), attr };
            let srq = if params.shared { (lib().ibv_create_srq)(pd, &mut init) } else { ptr::null_mut() };
            let memory = Box::into_raw(Box::new([0u8; MEMORY])).cast::<u8>();
            let start = memory.expose_provenance() as u64;
            let mr = (lib().ibv_reg_mr_iova2)(pd, memory.cast(), MEMORY, start, params.memory_access);
            assert!(!send_cq.is_null() && !recv_cq.is_null() && !mr.is_null() && (srq.is_null() != params.shared));
            let mut end = Self { context, pd, channel, send_cq, recv_cq, srq, qp: ptr::null_mut(), mr, memory, params };
            end.qp = end.another_qp();
            end
        }
    }

    /// Creates another queue pair on the same PD, CQs and SRQ. The caller must destroy it.
    pub fn another_qp(&self) -> *mut ibv_qp {
        let cap = ibv_qp_cap {
            max_send_wr: self.params.depth,
            max_recv_wr: self.params.receives,
            max_send_sge: 1,
            max_recv_sge: 1,
            max_inline_data: 64,
        };
        let send_cq = self.send_cq;
        let recv_cq = self.recv_cq;
        let srq = self.srq;
        let qp_context = ptr::null_mut();
        let mut init = ibv_qp_init_attr { qp_context, send_cq, recv_cq, srq, cap, qp_type: IBV_QPT_RC, sq_sig_all: 0 };
        // SAFETY: the PD, the CQs and the SRQ live as long as `self`.
        let qp = unsafe { (lib().ibv_create_qp)(self.pd, &mut init) };
        assert!(!qp.is_null());
        assert_eq!(init.cap.max_send_wr, self.params.depth, "the send queue has exactly the requested depth");
        qp
    }

    pub fn number(&self) -> u32 {
        // SAFETY: the queue pair is alive.
        unsafe { (*self.qp).qp_num }
    }

    pub fn state(&self) -> u32 {
        let mut attr = ibv_qp_attr::default();
        let mut init = MaybeUninit::uninit();
        // SAFETY: the queue pair is alive, and both outputs are writable.
        unsafe { assert_eq!((lib().ibv_query_qp)(self.qp, &mut attr, IBV_QP_STATE, init.as_mut_ptr()), 0) };
        attr.qp_state
    }

    pub fn modify(&self, qp: *mut ibv_qp, mut attr: ibv_qp_attr, mask: c_int) -> c_int {
        // SAFETY: callers pass a live queue pair.
        unsafe { (lib().ibv_modify_qp)(qp, &mut attr, mask) }
    }

    pub fn to_init(&self, qp: *mut ibv_qp) -> c_int {
        let qp_access_flags = self.params.qp_access;
        let attr = ibv_qp_attr { qp_state: IBV_QPS_INIT, port_num: 1, qp_access_flags, ..Default::default() };
        self.modify(qp, attr, IBV_QP_STATE | IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS)
    }

    /// Moves `qp` to RTR (ready to receive), connected to the peer's queue pair `number`.
    pub fn to_rtr(&self, qp: *mut ibv_qp, peer: &Params, number: u32) -> c_int {
        let dgid = gid(peer.device);
        let grh = ibv_global_route { dgid, hop_limit: 64, ..Default::default() };
        let attr = ibv_qp_attr {
            qp_state: IBV_QPS_RTR,
            ah_attr: ibv_ah_attr { grh, is_global: 1, port_num: 1, ..Default::default() },
            path_mtu: IBV_MTU_4096,
            dest_qp_num: number,
            rq_psn: peer.psn,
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
        self.modify(qp, attr, mask)
    }

    pub fn to_rts(&self, qp: *mut ibv_qp) -> c_int {
        let attr = ibv_qp_attr {
            qp_state: IBV_QPS_RTS,
            sq_psn: self.params.psn,
            timeout: self.params.timeout,
            retry_cnt: self.params.retry_cnt,
            rnr_retry: self.params.rnr_retry,
            ..Default::default()
        };
        let mask = IBV_QP_STATE
            | IBV_QP_SQ_PSN
            | IBV_QP_TIMEOUT
            | IBV_QP_RETRY_CNT
            | IBV_QP_RNR_RETRY
            | IBV_QP_MAX_QP_RD_ATOMIC;
        self.modify(qp, attr, mask)
    }

    pub fn connect(&self, qp: *mut ibv_qp, peer: &Params, number: u32) {
        assert_eq!((self.to_init(qp), self.to_rtr(qp, peer, number), self.to_rts(qp)), (0, 0, 0));
    }

    pub fn to_err(&self) {
        let attr = ibv_qp_attr { qp_state: IBV_QPS_ERR, ..Default::default() };
        assert_eq!(self.modify(self.qp, attr, IBV_QP_STATE), 0);
    }

    /// Returns the address of the byte at `offset` in the registered memory.
    pub fn at(&self, offset: usize) -> u64 {
        self.memory.addr() as u64 + offset as u64
    }

    pub fn rkey(&self) -> u32 {
        // SAFETY: the memory region lives as long as `self`.
        unsafe { (*self.mr).rkey }
    }

    pub fn fill(&self, offset: usize, bytes: &[u8]) {
        assert!(offset + bytes.len() <= MEMORY);
        // SAFETY: the range was checked above.
        unsafe { ptr::copy(bytes.as_ptr(), self.memory.add(offset), bytes.len()) };
    }

    pub fn read(&self, offset: usize, len: usize) -> Vec<u8> {
        assert!(offset + len <= MEMORY);
        // SAFETY: the range was checked above.
        unsafe { std::slice::from_raw_parts(self.memory.add(offset), len) }.to_vec()
    }

    /// Posts a list of work requests in one call. An error holds the errno and the number that were posted.
    pub fn post(&self, wrs: &[Wr]) -> Result<(), (c_int, usize)> {
        self.post_to(self.qp, wrs)
    }

    pub fn post_to(&self, qp: *mut ibv_qp, wrs: &[Wr]) -> Result<(), (c_int, usize)> {
        // SAFETY: the memory region lives as long as `self`.
        let lkey = unsafe { (*self.mr).lkey };
        let sge = |wr: &Wr| ibv_sge { addr: self.at(wr.from.0), length: wr.from.1, lkey: wr.lkey.unwrap_or(lkey) };
        let mut sges: Vec<ibv_sge> = wrs.iter().map(sge).collect();
        let sges = sges.as_mut_ptr();
        let request = |(i, wr): (usize, &Wr)| ibv_send_wr {
            wr_id: wr.id,
            next: ptr::null_mut(),
            sg_list: sges.wrapping_add(i),
            num_sge: c_int::from(wr.from.1 > 0),
            opcode: wr.opcode,
            send_flags: wr.flags,
            imm_data: wr.immediate,
            wr: ibv_wr_target { rdma: ibv_wr_rdma { remote_addr: wr.to.0, rkey: wr.to.1 } },
            xrc_remote_srqn: 0,
            extra: match wr.bind {
                Some(bind_mw) => ibv_wr_extra { bind_mw },
                None => ibv_wr_extra { tso: ibv_wr_tso { hdr: ptr::null_mut(), hdr_sz: 0, mss: 0 } },
            },
        };
        let mut requests: Vec<ibv_send_wr> = wrs.iter().enumerate().map(request).collect();
        let first = requests.as_mut_ptr();
        let len = requests.len();
        for i in 1..len {
            // SAFETY: both indices are within the vector.
            unsafe { (*first.add(i - 1)).next = first.add(i) };
        }
        let mut bad = ptr::null_mut();
        // SAFETY: the queue pair and the requests outlive the call.
        match unsafe { post_send(qp, first, &mut bad) } {
            0 => Ok(()),
            errno => Err((errno, (bad.addr() - first.addr()) / size_of::<ibv_send_wr>())),
        }
    }

    /// Posts one receive per slot, with the slot index as its `wr_id`. Returns 0 or an errno.
    pub fn receive(&self, slots: impl IntoIterator<Item = usize>) -> c_int {
        self.receive_sized(slots, SLOT as u32)
    }

    pub fn receive_sized(&self, slots: impl IntoIterator<Item = usize>, length: u32) -> c_int {
        for slot in slots {
            // SAFETY: the memory region lives as long as `self`.
            let mut sge = ibv_sge { addr: self.at(slot * SLOT), length, lkey: unsafe { (*self.mr).lkey } };
            let mut wr = ibv_recv_wr { wr_id: slot as u64, next: ptr::null_mut(), sg_list: &mut sge, num_sge: 1 };
            let mut bad = ptr::null_mut();
            // SAFETY: the queue and the request outlive the call.
            let errno = unsafe {
                match self.srq.is_null() {
                    true => post_recv(self.qp, &mut wr, &mut bad),
                    false => post_srq_recv(self.srq, &mut wr, &mut bad),
                }
            };
            if errno != 0 {
                assert_eq!(bad, &raw mut wr);
                return errno;
            }
        }
        0
    }

    pub fn poll(&self, cq: *mut ibv_cq, max: usize) -> Vec<ibv_wc> {
        let mut into = vec![ibv_wc::default(); max];
        // SAFETY: the CQ is alive, and `into` has `max` entries.
        let got = unsafe { poll_cq(cq, max as c_int, into.as_mut_ptr()) };
        into.truncate(usize::try_from(got).unwrap());
        into
    }

    /// Polls until `count` completions have arrived.
    pub fn take(&self, cq: *mut ibv_cq, count: usize) -> Vec<ibv_wc> {
        let start = Instant::now();
        let mut taken = Vec::new();
        while taken.len() < count {
            taken.extend(self.poll(cq, count - taken.len()));
            assert!(start.elapsed() < Duration::from_secs(10), "timed out; completions so far: {:?}", ids(&taken));
        }
        taken
    }

    /// Waits for `count` send completions and returns their `(wr_id, status)`.
    pub fn sent(&self, count: usize) -> Vec<(u64, u32)> {
        ids(&self.take(self.send_cq, count))
    }

    pub fn received(&self, count: usize) -> Vec<ibv_wc> {
        self.take(self.recv_cq, count)
    }

    pub fn arm(&self, cq: *mut ibv_cq) {
        // SAFETY: callers pass a live CQ.
        assert_eq!(unsafe { req_notify_cq(cq, false) }, 0);
    }

    /// Reads and acknowledges the pending completion events without blocking.
    pub fn events(&self) -> Vec<*mut ibv_cq> {
        let mut taken = Vec::new();
        let mut cq = ptr::null_mut();
        let mut context = ptr::null_mut();
        // SAFETY: the completion channel lives as long as `self`.
        while unsafe { (lib().ibv_get_cq_event)(self.channel, &mut cq, &mut context) } == 0 {
            // SAFETY: a CQ stays alive while it has unacknowledged events.
            unsafe { (lib().ibv_ack_cq_events)(cq, 1) };
            taken.push(cq);
        }
        taken
    }

    /// Reads and acknowledges the pending asynchronous events without blocking.
    pub fn async_events(&self) -> Vec<u32> {
        async_events(self.context)
    }
}

pub fn async_events(context: *mut ibv_context) -> Vec<u32> {
    let mut taken = Vec::new();
    let mut event = ibv_async_event { element: ibv_async_element { port_num: 0 }, event_type: 0 };
    // SAFETY: callers pass an open context.
    while unsafe { (lib().ibv_get_async_event)(context, &mut event) } == 0 {
        // SAFETY: `event` was just returned by `ibv_get_async_event`.
        unsafe { (lib().ibv_ack_async_event)(&mut event) };
        taken.push(event.event_type);
    }
    taken
}

pub fn gid(device: usize) -> ibv_gid {
    let context = open(device);
    let mut gid = ibv_gid::default();
    // SAFETY: the context was just opened.
    unsafe {
        assert_eq!((lib().ibv_query_gid)(context, 1, 0, &mut gid), 0);
        assert_eq!((lib().ibv_close_device)(context), 0);
    }
    gid
}

impl Drop for End {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        // SAFETY: each object is destroyed before the objects that it depends on, and none is used afterwards.
        let statuses = unsafe {
            [
                if self.qp.is_null() { 0 } else { (lib().ibv_destroy_qp)(self.qp) },
                if self.srq.is_null() { 0 } else { (lib().ibv_destroy_srq)(self.srq) },
                (lib().ibv_destroy_cq)(self.send_cq),
                (lib().ibv_destroy_cq)(self.recv_cq),
                (lib().ibv_destroy_comp_channel)(self.channel),
                (lib().ibv_dereg_mr)(self.mr),
                (lib().ibv_dealloc_pd)(self.pd),
                (lib().ibv_close_device)(self.context),
            ]
        };
        assert_eq!(statuses, [0; 8]);
        // SAFETY: `new` allocated this box, and its memory region has been deregistered.
        drop(unsafe { Box::from_raw(self.memory.cast::<[u8; MEMORY]>()) });
    }
}

/// Returns two connected ends.
pub fn pair(a: Params, b: Params) -> (End, End) {
    let a = End::new(a);
    let b = End::new(b);
    a.connect(a.qp, &b.params, b.number());
    b.connect(b.qp, &a.params, a.number());
    (a, b)
}
