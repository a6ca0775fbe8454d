//! Shared receive queues (SRQs), and posting of receive work requests.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::ffi::c_int;
use std::ptr;

use distkv_fabric::verbs::sys::*;

use crate::device::MAX_WR;
use crate::state::{EventCounts, Hca, MAX_SGE, Receive, Srq, fail_with, lock, wait_for_acks};

/// Bits of `ibv_modify_srq`'s mask.
const SRQ_MAX_WR: c_int = 1;
const SRQ_LIMIT: c_int = 2;

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_create_srq(pd: *mut ibv_pd, init: *mut ibv_srq_init_attr) -> *mut ibv_srq {
    // SAFETY: the caller passes a live `pd` and valid attributes.
    let (context, domain, srq_context, attr) =
        unsafe { ((*pd).context, (*pd).handle, (*init).srq_context, (*init).attr) };
    let mut hca = lock();
    if hca.pds.get(domain).is_none()
        || !(1..=MAX_WR).contains(&attr.max_wr)
        || !(1..=MAX_SGE as u32).contains(&attr.max_sge)
    {
        return fail_with(libc::EINVAL);
    }
    let inserted = hca.srqs.insert(|handle| {
        let srq = ibv_srq {
            context,
            srq_context,
            pd,
            handle,
            mutex: libc::PTHREAD_MUTEX_INITIALIZER,
            cond: libc::PTHREAD_COND_INITIALIZER,
            events_completed: 0,
        };
        Srq {
            raw: Box::into_raw(Box::new(srq)),
            pd: domain,
            depth: attr.max_wr as usize,
            max_sge: attr.max_sge as usize,
            limit: 0,
            queue: VecDeque::with_capacity((attr.max_wr as usize).min(1024)),
            used: 0,
            users: 0,
            async_events: EventCounts::default(),
        }
    });
    let Some(number) = inserted else { return fail_with(libc::ENOMEM) };
    hca.count_pd_objects(pd, 1);
    hca.srqs.get(number).map_or(ptr::null_mut(), |srq| srq.raw)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_modify_srq(srq: *mut ibv_srq, attr: *mut ibv_srq_attr, mask: c_int) -> c_int {
    // SAFETY: the caller passes a live `srq` and valid attributes.
    let (number, limit) = unsafe { ((*srq).handle, (*attr).srq_limit) };
    let mut hca = lock();
    match hca.srqs.get_mut(number) {
        // Like most devices, this one cannot resize an SRQ.
        Some(_) if mask & SRQ_MAX_WR != 0 => libc::EINVAL,
        Some(srq) if mask == SRQ_LIMIT && limit as usize <= srq.depth => {
            srq.limit = limit;
            hca.check_srq_limit(number);
            0
        }
        _ => libc::EINVAL,
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_destroy_srq(srq: *mut ibv_srq) -> c_int {
    // SAFETY: the caller passes a live `srq`.
    let (context, pd, number) = unsafe { ((*srq).context, (*srq).pd, (*srq).handle) };
    let mut hca = lock();
    match hca.srqs.get_mut(number) {
        None => return libc::EINVAL,
        Some(srq) if srq.users > 0 => return libc::EBUSY,
        Some(srq) => srq.limit = 0,
    }
    // SAFETY: any bit pattern is a valid raw pointer, and it is only compared.
    let is_own_event = |event: &ibv_async_event| unsafe {
        event.event_type == IBV_EVENT_SRQ_LIMIT_REACHED && event.element.srq == srq
    };
    hca.discard_events(context, is_own_event);
    let mut hca = wait_for_acks(hca, |hca| hca.srqs.get(number).is_none_or(|srq| srq.async_events.all_acked()));
    hca.srqs.remove(number);
    hca.count_pd_objects(pd, -1);
    // SAFETY: `ibv_create_srq` allocated this box.
    drop(unsafe { Box::from_raw(srq) });
    0
}

/// Copies a receive work request. Returns `None` if it has more than `max_sge` scatter/gather entries.
///
/// # Safety
/// `wr` and its scatter/gather list are readable.
unsafe fn copy_request(wr: *mut ibv_recv_wr, max_sge: usize) -> Option<Receive> {
    // SAFETY: guaranteed by the caller.
    let (id, list, count) = unsafe { ((*wr).wr_id, (*wr).sg_list, (*wr).num_sge) };
    let len = usize::try_from(count).ok().filter(|len| *len <= max_sge)?;
    let mut sges = [ibv_sge::default(); MAX_SGE];
    for (i, sge) in sges.iter_mut().enumerate().take(len) {
        // SAFETY: guaranteed by the caller.
        *sge = unsafe { *list.add(i) };
    }
    Some(Receive { id, sges, num_sge: len })
}

/// Posts a linked list of receives, stopping at the first one that fails.
///
/// # Safety
/// The list is readable and `bad` is writable.
unsafe fn post_chain(
    hca: &mut Hca,
    mut wr: *mut ibv_recv_wr,
    bad: *mut *mut ibv_recv_wr,
    max_sge: usize,
    mut post: impl FnMut(&mut Hca, Receive) -> c_int,
) -> c_int {
    hca.counts.receive_posts += 1;
    while !wr.is_null() {
        // SAFETY: guaranteed by the caller.
        let errno = match unsafe { copy_request(wr, max_sge) } {
            Some(receive) => post(hca, receive),
            None => libc::EINVAL,
        };
        if errno != 0 {
            // SAFETY: guaranteed by the caller.
            unsafe { *bad = wr };
            return errno;
        }
        hca.counts.receives += 1;
        // SAFETY: guaranteed by the caller.
        wr = unsafe { (*wr).next };
    }
    0
}

pub unsafe extern "C" fn post_srq_recv(srq: *mut ibv_srq, wr: *mut ibv_recv_wr, bad: *mut *mut ibv_recv_wr) -> c_int {
    // SAFETY: the caller passes a live `srq`.
    let number = unsafe { (*srq).handle };
    let mut hca = lock();
    let Some(max_sge) = hca.srqs.get(number).map(|srq| srq.max_sge) else { return libc::EINVAL };
    let post = |hca: &mut Hca, receive| match hca.srqs.get_mut(number) {
        Some(srq) if srq.used < srq.depth => {
            srq.used += 1;
            srq.queue.push_back(receive);
            0
        }
        _ => libc::ENOMEM,
    };
    // SAFETY: guaranteed by the caller.
    let errno = unsafe { post_chain(&mut hca, wr, bad, max_sge, post) };
    hca.recheck_waiting = true;
    hca.progress();
    errno
}

pub unsafe extern "C" fn post_recv(qp: *mut ibv_qp, wr: *mut ibv_recv_wr, bad: *mut *mut ibv_recv_wr) -> c_int {
    // SAFETY: the caller passes a live `qp`.
    let number = unsafe { (*qp).qp_num };
    let mut hca = lock();
    let Some(max_sge) = hca.qps.get(number).map(|qp| qp.cap.max_recv_sge as usize) else { return libc::EINVAL };
    let post = |hca: &mut Hca, receive| match hca.qps.get_mut(number) {
        Some(qp) if qp.srq.is_some() || qp.state == IBV_QPS_RESET => libc::EINVAL,
        Some(qp) if qp.receives_used < qp.cap.max_recv_wr as usize => {
            qp.receives_used += 1;
            qp.receives.push_back(receive);
            0
        }
        _ => libc::ENOMEM,
    };
    // SAFETY: guaranteed by the caller.
    let errno = unsafe { post_chain(&mut hca, wr, bad, max_sge, post) };
    if hca.qps.get(number).is_some_and(|qp| qp.state == IBV_QPS_ERR) {
        hca.flush(number);
    }
    hca.recheck_waiting = true;
    hca.progress();
    errno
}

impl Hca {
    /// Raises `IBV_EVENT_SRQ_LIMIT_REACHED` and disarms the limit if the SRQ holds fewer receives than its limit.
    pub fn check_srq_limit(&mut self, number: u32) {
        let Some(srq) = self.srqs.get_mut(number) else { return };
        if srq.limit > 0 && srq.queue.len() < srq.limit as usize {
            srq.limit = 0;
            let raw = srq.raw;
            // SAFETY: the object is in the table, so it has not been destroyed.
            let context = unsafe { (*raw).context };
            self.raise_event(context, IBV_EVENT_SRQ_LIMIT_REACHED, ibv_async_element { srq: raw });
        }
    }
}
