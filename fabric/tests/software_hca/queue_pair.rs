//! Queue pairs: creation, state transitions, and posting of send work requests.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::ffi::c_int;
use std::ptr;

use distkv_fabric::verbs::sys::*;

use crate::addresses::Addresses;
use crate::device::{MAX_QP, MAX_WR};
use crate::state::{Bind, EventCounts, Hca, MAX_SGE, Qp, Request, Settings, fail_with, lock, wait_for_acks};

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_create_qp(pd: *mut ibv_pd, init: *mut ibv_qp_init_attr) -> *mut ibv_qp {
    // SAFETY: the caller passes a live `pd` and valid attributes.
    let (context, domain, init) = unsafe { ((*pd).context, (*pd).handle, &mut *init) };
    if init.qp_type != IBV_QPT_RC {
        return fail_with(libc::EOPNOTSUPP);
    }
    let mut hca = lock();
    let mut cap = init.cap;
    if !init.srq.is_null() {
        cap.max_recv_wr = 0;
        cap.max_recv_sge = 0;
    }
    let sges = MAX_SGE as u32;
    let fits = cap.max_send_wr <= MAX_WR
        && cap.max_recv_wr <= MAX_WR
        && cap.max_send_sge <= sges
        && cap.max_recv_sge <= sges
        && cap.max_inline_data <= Settings::get().inline
        && hca.qps.len() < MAX_QP as usize;
    if !fits || init.send_cq.is_null() || init.recv_cq.is_null() {
        return fail_with(libc::EINVAL);
    }
    // SAFETY: both CQ pointers are non-null, and the caller passes live CQs.
    let (send_cq, recv_cq) = unsafe { ((*init.send_cq).handle, (*init.recv_cq).handle) };
    // SAFETY: the caller passes a null or live SRQ.
    let srq = (!init.srq.is_null()).then(|| unsafe { (*init.srq).handle });
    let Some(device) = hca.device_of(context) else { return fail_with(libc::EINVAL) };
    let known = hca.pds.get(domain).is_some()
        && [send_cq, recv_cq].iter().all(|cq| hca.cqs.get(*cq).is_some())
        && srq.is_none_or(|srq| hca.srqs.get(srq).is_some());
    if !known {
        return fail_with(libc::EINVAL);
    }
    init.cap = cap;
    let inserted = hca.qps.insert(|number| {
        let qp = ibv_qp {
            context,
            qp_context: init.qp_context,
            pd,
            send_cq: init.send_cq,
            recv_cq: init.recv_cq,
            srq: init.srq,
            handle: number,
            qp_num: number,
            state: IBV_QPS_RESET,
            qp_type: IBV_QPT_RC,
            mutex: libc::PTHREAD_MUTEX_INITIALIZER,
            cond: libc::PTHREAD_COND_INITIALIZER,
            events_completed: 0,
        };
        Qp {
            raw: Box::into_raw(Box::new(qp)),
            device,
            pd: domain,
            send_cq,
            recv_cq,
            srq,
            state: IBV_QPS_RESET,
            signal_all: init.sq_sig_all != 0,
            cap,
            attr: ibv_qp_attr::default(),
            gid: ibv_gid::default(),
            requests: VecDeque::with_capacity((cap.max_send_wr as usize).min(1024)),
            posted: 0,
            retired: 0,
            inline: vec![0; cap.max_send_wr as usize * cap.max_inline_data as usize].into(),
            receives: VecDeque::new(),
            receives_used: 0,
            stall: None,
            waiting: false,
            runnable: false,
            established: false,
            async_events: EventCounts::default(),
        }
    });
    let Some(number) = inserted else { return fail_with(libc::ENOMEM) };
    hca.count_pd_objects(pd, 1);
    hca.count_users(send_cq, recv_cq, srq, 1);
    hca.qps.get(number).map_or(ptr::null_mut(), |qp| qp.raw)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_destroy_qp(qp: *mut ibv_qp) -> c_int {
    // SAFETY: the caller passes a live `qp`.
    let (context, pd, number) = unsafe { ((*qp).context, (*qp).pd, (*qp).qp_num) };
    let mut hca = lock();
    let Some(this) = hca.qps.get_mut(number) else { return libc::EINVAL };
    // Stop sending and receiving before waiting for event acknowledgments.
    this.state = IBV_QPS_RESET;
    this.requests.clear();
    let send_cq = this.send_cq;
    let recv_cq = this.recv_cq;
    let srq = this.srq;
    if !Settings::get().keep_completions {
        hca.purge(send_cq, number);
        hca.purge(recv_cq, number);
    }
    let is_own_event = |event: &ibv_async_event| {
        let kinds = [
            IBV_EVENT_QP_FATAL,
            IBV_EVENT_QP_REQ_ERR,
            IBV_EVENT_QP_ACCESS_ERR,
            IBV_EVENT_COMM_EST,
            IBV_EVENT_QP_LAST_WQE_REACHED,
        ];
        // SAFETY: any bit pattern is a valid raw pointer, and it is only compared.
        kinds.contains(&event.event_type) && unsafe { event.element.qp } == qp
    };
    hca.discard_events(context, is_own_event);
    let mut hca = wait_for_acks(hca, |hca| hca.qps.get(number).is_none_or(|qp| qp.async_events.all_acked()));
    hca.qps.remove(number);
    hca.count_users(send_cq, recv_cq, srq, -1);
    hca.count_pd_objects(pd, -1);
    hca.waiting.retain(|waiting| *waiting != number);
    hca.runnable.retain(|runnable| *runnable != number);
    hca.recheck_waiting = true;
    hca.progress();
    // SAFETY: `ibv_create_qp` allocated this box.
    drop(unsafe { Box::from_raw(qp) });
    0
}

const TO_INIT: c_int = IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS;
const TO_RTR: c_int =
    IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN | IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER;
const TO_RTS: c_int = IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY | IBV_QP_SQ_PSN | IBV_QP_MAX_QP_RD_ATOMIC;

/// Returns the required and the optional attribute masks of a state transition, or `None` if it is illegal.
fn masks(from: ibv_enum, to: ibv_enum) -> Option<(c_int, c_int)> {
    match (from, to) {
        (_, IBV_QPS_RESET | IBV_QPS_ERR) => Some((0, 0)),
        (IBV_QPS_RESET, IBV_QPS_INIT) => Some((TO_INIT, 0)),
        (IBV_QPS_INIT, IBV_QPS_INIT) => Some((0, TO_INIT)),
        (IBV_QPS_INIT, IBV_QPS_RTR) => Some((TO_RTR, IBV_QP_ACCESS_FLAGS | IBV_QP_PKEY_INDEX)),
        (IBV_QPS_RTR, IBV_QPS_RTS) => Some((TO_RTS, IBV_QP_CUR_STATE | IBV_QP_ACCESS_FLAGS | IBV_QP_MIN_RNR_TIMER)),
        (IBV_QPS_RTS, IBV_QPS_RTS) => Some((0, IBV_QP_CUR_STATE | IBV_QP_ACCESS_FLAGS | IBV_QP_MIN_RNR_TIMER)),
        _ => None,
    }
}

/// Returns true if the attributes selected by `mask` are valid on a port with these addresses.
fn valid_attributes(attr: &ibv_qp_attr, mask: c_int, addresses: &Addresses) -> bool {
    let ah = &attr.ah_attr;
    let checks = [
        (IBV_QP_PORT, attr.port_num == 1),
        (IBV_QP_PKEY_INDEX, addresses.pkey(attr.pkey_index).is_some()),
        (IBV_QP_AV, addresses.can_send(ah) && ah.port_num == 1 && ah.sl < 16),
        (IBV_QP_PATH_MTU, (IBV_MTU_256..=IBV_MTU_4096).contains(&attr.path_mtu)),
        (IBV_QP_DEST_QPN, attr.dest_qp_num < 1 << 24),
        (IBV_QP_RQ_PSN, attr.rq_psn < 1 << 24),
        (IBV_QP_SQ_PSN, attr.sq_psn < 1 << 24),
        (IBV_QP_MIN_RNR_TIMER, attr.min_rnr_timer < 32),
        (IBV_QP_TIMEOUT, attr.timeout < 32),
        (IBV_QP_RETRY_CNT, attr.retry_cnt < 8),
        (IBV_QP_RNR_RETRY, attr.rnr_retry < 8),
        (IBV_QP_MAX_QP_RD_ATOMIC, attr.max_rd_atomic <= 16),
        (IBV_QP_MAX_DEST_RD_ATOMIC, attr.max_dest_rd_atomic <= 16),
    ];
    checks.iter().all(|(bit, valid)| mask & bit == 0 || *valid)
}

/// How long Linux waits for the MAC address of a RoCE peer (`ib_resolve_unicast_gid_dmac`).
const ARP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

/// Returns true if a RoCE queue pair's destination is a device that its ARP requests do not reach.
fn is_on_another_rail(hca: &Hca, qp: &Qp, ah: &ibv_ah_attr) -> bool {
    let own = &hca.devices[qp.device];
    let mut owners = hca.devices.iter().filter(|device| device.addresses.gids.contains(&ah.grh.dgid));
    own.addresses.lid == 0 && owners.any(|device| device.rail != own.rail)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_modify_qp(qp: *mut ibv_qp, attr: *mut ibv_qp_attr, mask: c_int) -> c_int {
    // SAFETY: the caller passes a live `qp` and valid attributes.
    let (number, new) = unsafe { ((*qp).qp_num, *attr) };
    let mut hca = lock();
    if mask & IBV_QP_AV != 0 && hca.qps.get(number).is_some_and(|qp| is_on_another_rail(&hca, qp, &new.ah_attr)) {
        drop(hca);
        std::thread::sleep(ARP_TIMEOUT);
        return libc::ETIMEDOUT;
    }
    let Some(addresses) = hca.qps.get(number).map(|qp| hca.devices[qp.device].addresses) else { return libc::EINVAL };
    let Some(this) = hca.qps.get_mut(number) else { return libc::EINVAL };
    let to = if mask & IBV_QP_STATE != 0 { new.qp_state } else { this.state };
    let Some((required, optional)) = masks(this.state, to) else { return libc::EINVAL };
    let rest = mask & !IBV_QP_STATE;
    if rest & required != required || rest & !(required | optional) != 0 || !valid_attributes(&new, rest, &addresses) {
        return libc::EINVAL;
    }
    if rest & IBV_QP_AV != 0 {
        this.gid = addresses.gid(new.ah_attr.grh.sgid_index).unwrap_or_default();
    }
    let attr = &mut this.attr;
    let mut take = |bit: c_int, set: fn(&mut ibv_qp_attr, &ibv_qp_attr)| {
        if mask & bit != 0 {
            set(attr, &new);
        }
    };
    take(IBV_QP_ACCESS_FLAGS, |a, n| a.qp_access_flags = n.qp_access_flags);
    take(IBV_QP_PKEY_INDEX, |a, n| a.pkey_index = n.pkey_index);
    take(IBV_QP_PORT, |a, n| a.port_num = n.port_num);
    take(IBV_QP_AV, |a, n| a.ah_attr = n.ah_attr);
    take(IBV_QP_PATH_MTU, |a, n| a.path_mtu = n.path_mtu);
    take(IBV_QP_DEST_QPN, |a, n| a.dest_qp_num = n.dest_qp_num);
    take(IBV_QP_RQ_PSN, |a, n| a.rq_psn = n.rq_psn);
    take(IBV_QP_SQ_PSN, |a, n| a.sq_psn = n.sq_psn);
    take(IBV_QP_MIN_RNR_TIMER, |a, n| a.min_rnr_timer = n.min_rnr_timer);
    take(IBV_QP_TIMEOUT, |a, n| a.timeout = n.timeout);
    take(IBV_QP_RETRY_CNT, |a, n| a.retry_cnt = n.retry_cnt);
    take(IBV_QP_RNR_RETRY, |a, n| a.rnr_retry = n.rnr_retry);
    take(IBV_QP_MAX_QP_RD_ATOMIC, |a, n| a.max_rd_atomic = n.max_rd_atomic);
    take(IBV_QP_MAX_DEST_RD_ATOMIC, |a, n| a.max_dest_rd_atomic = n.max_dest_rd_atomic);
    match to {
        IBV_QPS_ERR => hca.fail(number),
        IBV_QPS_RESET => {
            this.requests.clear();
            this.receives.clear();
            this.posted = 0;
            this.retired = 0;
            this.receives_used = 0;
            this.stall = None;
            this.established = false;
            this.attr = ibv_qp_attr::default();
            let send_cq = this.send_cq;
            let recv_cq = this.recv_cq;
            hca.purge(send_cq, number);
            hca.purge(recv_cq, number);
            hca.set_state(number, IBV_QPS_RESET);
        }
        _ => hca.set_state(number, to),
    }
    hca.progress();
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_query_qp(
    qp: *mut ibv_qp,
    attr: *mut ibv_qp_attr,
    _mask: c_int,
    init: *mut ibv_qp_init_attr,
) -> c_int {
    // SAFETY: the caller passes a live `qp`.
    let raw = unsafe { &*qp };
    let hca = lock();
    let Some(this) = hca.qps.get(raw.qp_num) else { return libc::EINVAL };
    let state = this.state;
    let current = ibv_qp_attr { qp_state: state, cur_qp_state: state, cap: this.cap, ..this.attr };
    let init_attr = ibv_qp_init_attr {
        qp_context: raw.qp_context,
        send_cq: raw.send_cq,
        recv_cq: raw.recv_cq,
        srq: raw.srq,
        cap: this.cap,
        qp_type: IBV_QPT_RC,
        sq_sig_all: c_int::from(this.signal_all),
    };
    // SAFETY: the caller passes writable output pointers.
    unsafe {
        attr.write(current);
        init.write(init_attr);
    }
    0
}

/// Validates a send work request and copies it, including any inline payload. An error is an errno.
///
/// # Safety
/// `wr`, its scatter/gather list and its inline payload are readable.
unsafe fn copy_request(qp: &mut Qp, wr: *mut ibv_send_wr) -> Result<Request, c_int> {
    // SAFETY: guaranteed by the caller.
    let wr = unsafe { &*wr };
    if matches!(qp.state, IBV_QPS_RESET | IBV_QPS_INIT | IBV_QPS_RTR) {
        return Err(libc::EINVAL);
    }
    if qp.posted - qp.retired >= u64::from(qp.cap.max_send_wr) {
        return Err(libc::ENOMEM);
    }
    let len = usize::try_from(wr.num_sge).map_err(|_| libc::EINVAL)?;
    if len > qp.cap.max_send_sge as usize {
        return Err(libc::EINVAL);
    }
    let mut request = Request {
        id: wr.wr_id,
        number: qp.posted,
        opcode: wr.opcode,
        signaled: qp.signal_all || wr.send_flags & IBV_SEND_SIGNALED != 0,
        solicited: wr.send_flags & IBV_SEND_SOLICITED != 0,
        immediate: wr.imm_data,
        address: 0,
        rkey: 0,
        sges: [ibv_sge::default(); MAX_SGE],
        num_sge: len,
        inline: None,
        bind: Bind::default(),
    };
    match wr.opcode {
        IBV_WR_SEND | IBV_WR_SEND_WITH_IMM => {}
        IBV_WR_RDMA_WRITE | IBV_WR_RDMA_WRITE_WITH_IMM => {
            // SAFETY: RDMA WRITE opcodes use the `rdma` member of the union.
            let target = unsafe { wr.wr.rdma };
            request.address = target.remote_addr;
            request.rkey = target.rkey;
        }
        IBV_WR_BIND_MW => {
            // SAFETY: this opcode uses the `bind_mw` member of the union.
            let bind = unsafe { wr.extra.bind_mw };
            let info = bind.bind_info;
            if bind.mw.is_null() || info.mr.is_null() || wr.num_sge != 0 {
                return Err(libc::EINVAL);
            }
            // SAFETY: the caller keeps the window and the region alive during the post.
            let (window, region) = unsafe { ((*bind.mw).handle, (*info.mr).handle) };
            let rkey = bind.rkey;
            let address = info.addr;
            let len = info.length;
            let access = info.mw_access_flags;
            request.bind = Bind { window, rkey, region, address, len, access };
        }
        _ => return Err(libc::EINVAL),
    }
    let max_inline = qp.cap.max_inline_data as usize;
    let mut at = (qp.posted % u64::from(qp.cap.max_send_wr)) as usize * max_inline;
    let mut total = 0;
    for (i, stored) in request.sges.iter_mut().enumerate().take(len) {
        // SAFETY: guaranteed by the caller.
        let sge = unsafe { *wr.sg_list.add(i) };
        *stored = sge;
        if wr.send_flags & IBV_SEND_INLINE != 0 {
            total += sge.length as usize;
            if total > max_inline {
                return Err(libc::ENOMEM);
            }
            let from = ptr::with_exposed_provenance::<u8>(sge.addr as usize);
            // SAFETY: the caller guarantees that the payload is readable, and this request's slot holds `max_inline`
            // bytes. As with a real device, the copy is not synchronized with concurrent writers.
            unsafe { ptr::copy_nonoverlapping(from, qp.inline.as_mut_ptr().add(at), sge.length as usize) };
            at += sge.length as usize;
        }
    }
    if wr.send_flags & IBV_SEND_INLINE != 0 {
        request.inline = Some(total as u32);
    }
    Ok(request)
}

pub unsafe extern "C" fn post_send(qp: *mut ibv_qp, mut wr: *mut ibv_send_wr, bad: *mut *mut ibv_send_wr) -> c_int {
    // SAFETY: the caller passes a live `qp`.
    let number = unsafe { (*qp).qp_num };
    let mut hca = lock();
    hca.counts.posts += 1;
    let mut errno = 0;
    while !wr.is_null() {
        let hca = &mut *hca;
        let Some(this) = hca.qps.get_mut(number) else { return libc::EINVAL };
        // SAFETY: guaranteed by the caller.
        match unsafe { copy_request(this, wr) } {
            Ok(request) => {
                this.posted += 1;
                this.requests.push_back(request);
                hca.counts.requests += 1;
            }
            Err(error) => {
                // SAFETY: the caller passes a writable output pointer.
                unsafe { *bad = wr };
                errno = error;
                break;
            }
        }
        // SAFETY: guaranteed by the caller.
        wr = unsafe { (*wr).next };
    }
    if hca.qps.get(number).is_some_and(|qp| qp.state == IBV_QPS_ERR) {
        hca.flush(number);
    }
    hca.schedule(number);
    hca.progress();
    errno
}

impl Hca {
    /// Adjusts the number of queue pairs that use these CQs and this SRQ.
    fn count_users(&mut self, send_cq: u32, recv_cq: u32, srq: Option<u32>, change: isize) {
        for cq in [send_cq, recv_cq] {
            if let Some(cq) = self.cqs.get_mut(cq) {
                cq.users = cq.users.wrapping_add_signed(change);
            }
        }
        if let Some(srq) = srq.and_then(|srq| self.srqs.get_mut(srq)) {
            srq.users = srq.users.wrapping_add_signed(change);
        }
    }

    /// Sets a queue pair's state, which may unblock requests that are stalled on it.
    pub fn set_state(&mut self, number: u32, state: ibv_enum) {
        if let Some(qp) = self.qps.get_mut(number) {
            qp.state = state;
            // SAFETY: the object is in the table, so it has not been destroyed.
            unsafe { (*qp.raw).state = state };
            self.recheck_waiting = true;
        }
    }
}
