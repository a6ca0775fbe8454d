//! Executes work requests, one at a time and in order for each queue pair.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_void};
use std::ptr;
use std::sync::{Condvar, Once, PoisonError};
use std::time::{Duration, Instant};

use distkv_fabric::verbs::sys::*;

use crate::addresses::pkeys_match;
use crate::device::MAX_MESSAGE;
use crate::memory::Segment;
use crate::state::{Completion, Hca, MAX_SGE, Qp, Receive, Request, Settings, Slot, Stall, StallReason, lock};

/// The result of one attempt to execute a work request.
enum Outcome {
    /// The request finished with this completion status.
    Done(ibv_enum),
    Stalled(StallReason),
}
use Outcome::{Done, Stalled};

/// A scatter/gather list resolved to host addresses.
#[derive(Clone, Copy)]
struct Segments {
    segments: [Segment; MAX_SGE],
    len: usize,
    bytes: u64,
}

impl Segments {
    const NONE: Self = Self { segments: [(0, 0); MAX_SGE], len: 0, bytes: 0 };

    fn push(&mut self, segment: Segment) {
        self.segments[self.len] = segment;
        self.len += 1;
        self.bytes += segment.1 as u64;
    }

    fn one(segment: Segment) -> Self {
        let mut segments = Self::NONE;
        segments.push(segment);
        segments
    }
}

/// Copies all of `from` to the start of `into`, which must be at least as long.
///
/// # Safety
/// All ranges are mapped, and `into` is writable.
unsafe fn copy(from: &Segments, into: &Segments) {
    let mut targets = into.segments[..into.len].iter().copied();
    let mut to = 0;
    let mut capacity = 0;
    for (mut at, mut left) in from.segments[..from.len].iter().copied() {
        while left > 0 {
            while capacity == 0 {
                let Some(next) = targets.next() else { return };
                (to, capacity) = next;
            }
            let len = left.min(capacity);
            let source = ptr::with_exposed_provenance::<u8>(at);
            let target = ptr::with_exposed_provenance_mut(to);
            // SAFETY: the caller guarantees that both ranges are mapped. Like DMA by a real device, the copy is not
            // synchronized with concurrent readers and writers.
            unsafe { ptr::copy::<u8>(source, target, len) };
            at += len;
            left -= len;
            to += len;
            capacity -= len;
        }
    }
}

/// RNR (receiver not ready) retry delays in units of 10 µs, indexed by the responder's `min_rnr_timer`.
const RNR_TIMERS: [u32; 32] = [
    65536, 1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512, 768, 1024, 1536, 2048, 3072, 4096,
    6144, 8192, 12288, 16384, 24576, 32768, 49152,
];

/// Wakes the background thread.
static WORK: Condvar = Condvar::new();

impl Hca {
    /// Adds a queue pair to the run queue unless it is already there.
    pub fn schedule(&mut self, number: u32) {
        if let Some(qp) = self.qps.get_mut(number)
            && !std::mem::replace(&mut qp.runnable, true)
        {
            self.runnable.push_back(number);
        }
    }

    /// Moves all stalled queue pairs back to the run queue.
    fn wake_waiting(&mut self) {
        self.recheck_waiting = false;
        while let Some(number) = self.waiting.pop_front() {
            if let Some(qp) = self.qps.get_mut(number) {
                qp.waiting = false;
            }
            self.schedule(number);
        }
    }

    fn next_runnable(&mut self) -> Option<u32> {
        if self.recheck_waiting {
            self.wake_waiting();
        }
        let number = self.runnable.pop_front()?;
        if let Some(qp) = self.qps.get_mut(number) {
            qp.runnable = false;
        }
        Some(number)
    }

    /// Executes all runnable requests or, in async mode, wakes the background thread to execute them.
    pub fn progress(&mut self) {
        if Settings::get().async_mode {
            if self.recheck_waiting || !self.runnable.is_empty() {
                start_thread();
                WORK.notify_all();
            }
            return;
        }
        while let Some(number) = self.next_runnable() {
            while self.step(number) {}
        }
        let timed = |number: &u32| self.qps.get(*number).and_then(|qp| qp.stall).is_some_and(|s| s.deadline.is_some());
        if self.waiting.iter().any(timed) {
            start_thread();
            WORK.notify_all();
        }
    }

    /// Executes the queue pair's oldest request. Returns false if there is none or it cannot make progress.
    fn step(&mut self, number: u32) -> bool {
        let Some(qp) = self.qps.get_mut(number) else { return false };
        if qp.state != IBV_QPS_RTS || self.devices[qp.device].held {
            return false;
        }
        let Some(request) = qp.requests.pop_front() else { return false };
        match self.execute(number, &request) {
            Done(status) => {
                self.finish(number, &request, status);
                true
            }
            Stalled(reason) => {
                self.stall(number, request, reason);
                false
            }
        }
    }

    fn stall(&mut self, number: u32, request: Request, reason: StallReason) {
        let until = self.retry_timeout(number, reason).map(|retry_timeout| Instant::now() + retry_timeout);
        let Some(qp) = self.qps.get_mut(number) else { return };
        qp.requests.push_front(request);
        if qp.stall.is_none_or(|stall| stall.reason != reason) {
            qp.stall = Some(Stall { reason, deadline: until });
            self.counts.rnr_stalls += u64::from(reason == StallReason::Rnr);
        }
        if !std::mem::replace(&mut qp.waiting, true) {
            self.waiting.push_back(number);
        }
    }

    /// Returns how long the queue pair retries a stalled request, or `None` if it retries forever.
    fn retry_timeout(&self, number: u32, reason: StallReason) -> Option<Duration> {
        let attr = &self.qps.get(number)?.attr;
        match reason {
            StallReason::NoAck if attr.timeout == 0 => None,
            StallReason::NoAck => Some(Duration::from_nanos(4096 << attr.timeout) * (u32::from(attr.retry_cnt) + 1)),
            StallReason::Rnr if attr.rnr_retry == 7 => None,
            StallReason::Rnr => {
                let timer = self.qps.get(attr.dest_qp_num)?.attr.min_rnr_timer;
                let units = RNR_TIMERS[usize::from(timer) % RNR_TIMERS.len()];
                Some(Duration::from_micros(10) * units * (u32::from(attr.rnr_retry) + 1))
            }
        }
    }

    /// Completes a request. A failed request moves its queue pair to the error state.
    fn finish(&mut self, number: u32, request: &Request, status: ibv_enum) {
        let Some(qp) = self.qps.get_mut(number) else { return };
        qp.stall = None;
        if request.signaled || status != IBV_WC_SUCCESS {
            let cq = qp.send_cq;
            self.complete(cq, send_completion(number, request, status), false);
        }
        if status != IBV_WC_SUCCESS {
            self.fail(number);
        }
    }

    /// Moves a queue pair to the error state and flushes its outstanding work requests.
    pub fn fail(&mut self, number: u32) {
        let Some(qp) = self.qps.get_mut(number) else { return };
        if qp.state == IBV_QPS_ERR {
            return;
        }
        let shared = qp.srq.is_some();
        self.set_state(number, IBV_QPS_ERR);
        self.flush(number);
        if shared {
            self.raise_qp_event(number, IBV_EVENT_QP_LAST_WQE_REACHED);
        }
    }

    /// Completes all outstanding work requests with `IBV_WC_WR_FLUSH_ERR`.
    pub fn flush(&mut self, number: u32) {
        while let Some(qp) = self.qps.get_mut(number) {
            qp.stall = None;
            let (cq, completion) = if let Some(request) = qp.requests.pop_front() {
                (qp.send_cq, send_completion(number, &request, IBV_WC_WR_FLUSH_ERR))
            } else if let Some(receive) = qp.receives.pop_front() {
                let wc = ibv_wc {
                    wr_id: receive.id,
                    status: IBV_WC_WR_FLUSH_ERR,
                    opcode: IBV_WC_RECV,
                    qp_num: number,
                    ..Default::default()
                };
                (qp.recv_cq, Completion { wc, slot: Slot::Receive })
            } else {
                return;
            };
            self.complete(cq, completion, false);
        }
    }

    /// Raises an asynchronous event for a queue pair.
    pub fn raise_qp_event(&mut self, number: u32, event: ibv_enum) {
        let Some(raw) = self.qps.get(number).map(|qp| qp.raw) else { return };
        // SAFETY: the object is in the table, so it has not been destroyed.
        let context = unsafe { (*raw).context };
        self.raise_event(context, event, ibv_async_element { qp: raw });
    }

    fn execute(&mut self, number: u32, request: &Request) -> Outcome {
        if request.opcode == IBV_WR_BIND_MW {
            return Done(self.bind(number, &request.bind).map_or(IBV_WC_MW_BIND_ERR, |()| IBV_WC_SUCCESS));
        }
        let Some(qp) = self.qps.get(number) else { return Done(IBV_WC_WR_FLUSH_ERR) };
        let Some(bytes) = self.gather(qp, request) else { return Done(IBV_WC_LOC_PROT_ERR) };
        if bytes.bytes > u64::from(MAX_MESSAGE) {
            return Done(IBV_WC_LOC_LEN_ERR);
        }
        let Some(peer) = self.peer(number, qp) else { return Stalled(StallReason::NoAck) };
        if let Some(first) = self.qps.get_mut(peer)
            && first.state == IBV_QPS_RTR
            && !std::mem::replace(&mut first.established, true)
        {
            self.raise_qp_event(peer, IBV_EVENT_COMM_EST);
        }
        self.deliver(number, peer, request, &bytes)
    }

    /// Returns the destination queue pair of `qp` if it is reachable and accepts the packets of `qp`.
    fn peer(&self, number: u32, qp: &Qp) -> Option<u32> {
        let to = qp.attr.dest_qp_num;
        let peer = self.qps.get(to)?;
        let link_up = [qp.device, peer.device].iter().all(|d| self.devices[*d].up && !self.devices[*d].cut);
        let addressed = self.reaches(qp, peer) && self.reaches(peer, qp);
        let accepts = matches!(peer.state, IBV_QPS_RTR | IBV_QPS_RTS)
            && peer.attr.dest_qp_num == number
            && peer.attr.rq_psn == qp.attr.sq_psn;
        (link_up && addressed && accepts).then_some(to)
    }

    /// Returns true if the address vector of `from` points to `to` and their P_Keys match.
    fn reaches(&self, from: &Qp, to: &Qp) -> bool {
        let [source, target] = [from, to].map(|qp| &self.devices[qp.device].addresses);
        let ah = &from.attr.ah_attr;
        let addressed = if ah.is_global == 0 { ah.dlid == target.lid } else { ah.grh.dgid == to.gid };
        let keys = source.pkey(from.attr.pkey_index).zip(target.pkey(to.attr.pkey_index));
        let is_same_rail = self.devices[from.device].rail == self.devices[to.device].rail;
        addressed && is_same_rail && keys.is_some_and(|(local, remote)| pkeys_match(local, remote))
    }

    /// Resolves the payload of a request. Returns `None` on a local protection error.
    fn gather(&self, qp: &Qp, request: &Request) -> Option<Segments> {
        if let Some(len) = request.inline {
            let at = (request.number % u64::from(qp.cap.max_send_wr)) as usize * qp.cap.max_inline_data as usize;
            return Some(Segments::one((qp.inline[at..].as_ptr().expose_provenance(), len as usize)));
        }
        let mut segments = Segments::NONE;
        for sge in request.sges[..request.num_sge].iter().filter(|sge| sge.length > 0) {
            segments.push(self.resolve_lkey(qp.pd, sge, false)?);
        }
        Some(segments)
    }

    /// Executes the responder's side of a request.
    fn deliver(&mut self, from: u32, to: u32, request: &Request, bytes: &Segments) -> Outcome {
        let write = matches!(request.opcode, IBV_WR_RDMA_WRITE | IBV_WR_RDMA_WRITE_WITH_IMM);
        let with_immediate = matches!(request.opcode, IBV_WR_SEND_WITH_IMM | IBV_WR_RDMA_WRITE_WITH_IMM);
        let takes_receive = !write || with_immediate;
        let (Some(sender), Some(peer)) = (self.qps.get(from), self.qps.get(to)) else {
            return Stalled(StallReason::NoAck);
        };
        let mtus = (sender.attr.path_mtu, peer.attr.path_mtu);
        let writable = peer.attr.qp_access_flags & IBV_ACCESS_REMOTE_WRITE != 0;
        // Invalid request: remote writes are disabled, or the path MTUs differ and the payload exceeds the smaller one.
        if (write && !writable) || (mtus.0 != mtus.1 && bytes.bytes > 128 << mtus.0.min(mtus.1)) {
            self.fail_responder(to, IBV_EVENT_QP_REQ_ERR);
            return Done(IBV_WC_REM_INV_REQ_ERR);
        }
        let mut into = Segments::NONE;
        if write && bytes.bytes > 0 {
            let Some(segment) = self.resolve_rkey(to, request.rkey, request.address, bytes.bytes) else {
                self.fail_responder(to, IBV_EVENT_QP_ACCESS_ERR);
                return Done(IBV_WC_REM_ACCESS_ERR);
            };
            into = Segments::one(segment);
        }
        let mut receive = None;
        if takes_receive {
            let Some((taken, slot)) = self.take_receive(to) else { return Stalled(StallReason::Rnr) };
            receive = Some((taken, slot));
            if !write {
                match self.scatter(to, &taken, bytes.bytes) {
                    Ok(segments) => into = segments,
                    Err((local, remote)) => {
                        self.complete_receive(to, from, (taken.id, slot), request, (local, 0));
                        self.fail(to);
                        return Done(remote);
                    }
                }
            }
        }
        // SAFETY: both sides were resolved through memory regions (or the inline buffer), and the owner of a region
        // keeps its memory mapped while it is registered.
        unsafe { copy(bytes, &into) };
        if let Some((taken, slot)) = receive {
            self.complete_receive(to, from, (taken.id, slot), request, (IBV_WC_SUCCESS, bytes.bytes as u32));
        }
        Done(IBV_WC_SUCCESS)
    }

    fn fail_responder(&mut self, number: u32, event: ibv_enum) {
        let silent = self.qps.get(number).is_some_and(|qp| self.devices[qp.device].silent);
        if silent {
            self.set_state(number, IBV_QPS_ERR);
            return self.flush(number);
        }
        self.raise_qp_event(number, event);
        self.fail(number);
    }

    fn take_receive(&mut self, number: u32) -> Option<(Receive, Slot)> {
        let qp = self.qps.get_mut(number)?;
        let Some(srq) = qp.srq else { return Some((qp.receives.pop_front()?, Slot::Receive)) };
        let taken = self.srqs.get_mut(srq)?.queue.pop_front()?;
        self.check_srq_limit(srq);
        Some((taken, Slot::Shared(srq)))
    }

    /// Resolves the receive buffer for a SEND of `len` bytes. An error is `(responder status, requester status)`.
    fn scatter(&self, number: u32, receive: &Receive, len: u64) -> Result<Segments, (ibv_enum, ibv_enum)> {
        let qp = self.qps.get(number);
        let pd = qp.map(|qp| qp.srq.and_then(|srq| self.srqs.get(srq)).map_or(qp.pd, |srq| srq.pd)).unwrap_or(0);
        let mut segments = Segments::NONE;
        for sge in receive.sges[..receive.num_sge].iter().filter(|sge| sge.length > 0) {
            if segments.bytes >= len {
                break;
            }
            segments.push(self.resolve_lkey(pd, sge, true).ok_or((IBV_WC_LOC_PROT_ERR, IBV_WC_REM_OP_ERR))?);
        }
        if segments.bytes < len { Err((IBV_WC_LOC_LEN_ERR, IBV_WC_REM_INV_REQ_ERR)) } else { Ok(segments) }
    }

    fn complete_receive(
        &mut self,
        to: u32,
        from: u32,
        (wr_id, slot): (u64, Slot),
        request: &Request,
        (status, byte_len): (ibv_enum, u32),
    ) {
        let Some(cq) = self.qps.get(to).map(|qp| qp.recv_cq) else { return };
        let write = request.opcode == IBV_WR_RDMA_WRITE_WITH_IMM;
        let with_immediate = write || request.opcode == IBV_WR_SEND_WITH_IMM;
        let wc = ibv_wc {
            wr_id,
            status,
            opcode: if write { IBV_WC_RECV_RDMA_WITH_IMM } else { IBV_WC_RECV },
            byte_len,
            imm_data: if with_immediate { request.immediate } else { 0 },
            qp_num: to,
            src_qp: from,
            wc_flags: if with_immediate { IBV_WC_WITH_IMM } else { 0 },
            ..Default::default()
        };
        self.complete(cq, Completion { wc, slot }, request.solicited);
    }

    /// Fails the requests whose retries are exhausted. Returns the next deadline.
    fn expire(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let mut next: Option<Instant> = None;
        for i in 0..self.waiting.len() {
            let number = self.waiting[i];
            let Some(qp) = self.qps.get_mut(number) else { continue };
            let Some(Stall { reason, deadline: Some(until) }) = qp.stall else { continue };
            if until > now {
                next = Some(next.map_or(until, |next| next.min(until)));
            } else if let Some(request) = qp.requests.pop_front() {
                let status = if reason == StallReason::NoAck { IBV_WC_RETRY_EXC_ERR } else { IBV_WC_RNR_RETRY_EXC_ERR };
                self.finish(number, &request, status);
            }
        }
        next
    }
}

/// Builds the work completion of a send queue request.
fn send_completion(number: u32, request: &Request, status: ibv_enum) -> Completion {
    let opcode = match request.opcode {
        IBV_WR_RDMA_WRITE | IBV_WR_RDMA_WRITE_WITH_IMM => IBV_WC_RDMA_WRITE,
        IBV_WR_BIND_MW => IBV_WC_BIND_MW,
        _ => IBV_WC_SEND,
    };
    let wc = ibv_wc { wr_id: request.id, status, opcode, qp_num: number, ..Default::default() };
    Completion { wc, slot: Slot::Send(request.number) }
}

/// Starts the background thread once. It times out stalled requests and, in async mode, executes requests. It runs
/// until the process exits.
fn start_thread() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        keep_loaded();
        let spawned = std::thread::Builder::new().name("software-hca".into()).spawn(run);
        assert!(spawned.is_ok(), "software HCA: cannot spawn the background thread: {spawned:?}");
    });
}

fn run() {
    let mut hca = lock();
    loop {
        let next = hca.expire();
        if let Some(number) = hca.next_runnable() {
            if hca.step(number) {
                hca.schedule(number);
            }
            // Let other threads take the lock between requests.
            drop(hca);
            std::thread::yield_now();
            hca = lock();
            continue;
        }
        hca = match next {
            Some(next) => {
                let wait = next.saturating_duration_since(Instant::now());
                WORK.wait_timeout(hca, wait).unwrap_or_else(PoisonError::into_inner).0
            }
            None => WORK.wait(hca).unwrap_or_else(PoisonError::into_inner),
        };
    }
}

/// Prevents `dlclose` from unmapping this library while the background thread runs.
fn keep_loaded() {
    // SAFETY: all zeros is a valid value for every field.
    let mut found: libc::Dl_info = unsafe { std::mem::zeroed() };
    let source = keep_loaded as fn() as *const c_void;
    // SAFETY: `found` is writable, and a successful `dladdr` sets `dli_fname` to a C string.
    let opened = unsafe {
        let known = libc::dladdr(source, &mut found) != 0 && !CStr::from_ptr(found.dli_fname).is_empty();
        known && !libc::dlopen(found.dli_fname, libc::RTLD_NOW | libc::RTLD_NOLOAD | libc::RTLD_NODELETE).is_null()
    };
    assert!(opened, "software HCA: cannot keep the library loaded");
}
