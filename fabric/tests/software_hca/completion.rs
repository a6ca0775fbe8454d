//! Completion channels and completion queues.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::ffi::{c_int, c_uint, c_void};
use std::ptr;

use distkv_fabric::verbs::sys::*;

use crate::device::{MAX_CQE, VECTORS};
use crate::event_queue;
use crate::state::{
    ACKNOWLEDGED, Arm, Channel, Completion, Cq, EventCounts, Hca, Slot, fail_with, lock, wait_for_acks,
};

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_create_comp_channel(context: *mut ibv_context) -> *mut ibv_comp_channel {
    let mut hca = lock();
    if hca.device_of(context).is_none() {
        return fail_with(libc::EINVAL);
    }
    let Some(events) = event_queue::EventQueue::new() else { return ptr::null_mut() };
    let fd = events.fd();
    let inserted = hca.channels.insert(|number| {
        // `refcnt` is private to libibverbs, so this library stores the channel's handle in it.
        let raw = Box::into_raw(Box::new(ibv_comp_channel { context, fd, refcnt: number as c_int }));
        Channel { raw, events, users: 0 }
    });
    let Some(number) = inserted else { return fail_with(libc::ENOMEM) };
    hca.count_objects(context, 1);
    hca.channels.get(number).map_or(ptr::null_mut(), |channel| channel.raw)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_destroy_comp_channel(channel: *mut ibv_comp_channel) -> c_int {
    // SAFETY: the caller passes a live `channel`.
    let (context, number) = unsafe { ((*channel).context, (*channel).refcnt as u32) };
    let mut hca = lock();
    match hca.channels.get(number) {
        None => return libc::EINVAL,
        Some(channel) if channel.users > 0 => return libc::EBUSY,
        Some(_) => {}
    }
    hca.channels.remove(number);
    hca.count_objects(context, -1);
    // SAFETY: `ibv_create_comp_channel` allocated this box.
    drop(unsafe { Box::from_raw(channel) });
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_create_cq(
    context: *mut ibv_context,
    entries: c_int,
    cq_context: *mut c_void,
    channel: *mut ibv_comp_channel,
    vector: c_int,
) -> *mut ibv_cq {
    let mut hca = lock();
    if hca.device_of(context).is_none() || !(1..=MAX_CQE as c_int).contains(&entries) || !(0..VECTORS).contains(&vector)
    {
        return fail_with(libc::EINVAL);
    }
    // SAFETY: the caller passes a null or live `channel`.
    let number = (!channel.is_null()).then(|| unsafe { (*channel).refcnt as u32 });
    if number.is_some_and(|number| hca.channels.get(number).is_none()) {
        return fail_with(libc::EINVAL);
    }
    let inserted = hca.cqs.insert(|handle| {
        let cq = ibv_cq {
            context,
            channel,
            cq_context,
            handle,
            cqe: entries,
            mutex: libc::PTHREAD_MUTEX_INITIALIZER,
            cond: libc::PTHREAD_COND_INITIALIZER,
            comp_events_completed: 0,
            async_events_completed: 0,
        };
        Cq {
            raw: Box::into_raw(Box::new(cq)),
            channel: number,
            depth: entries as usize,
            queue: VecDeque::with_capacity((entries as usize).min(4096)),
            armed: None,
            overrun: false,
            users: 0,
            comp_events: EventCounts::default(),
            async_events: EventCounts::default(),
        }
    });
    let Some(inserted) = inserted else { return fail_with(libc::ENOMEM) };
    hca.count_objects(context, 1);
    if let Some(channel) = number.and_then(|number| hca.channels.get_mut(number)) {
        channel.users += 1;
    }
    hca.cqs.get(inserted).map_or(ptr::null_mut(), |cq| cq.raw)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_destroy_cq(cq: *mut ibv_cq) -> c_int {
    // SAFETY: the caller passes a live `cq`.
    let (context, number) = unsafe { ((*cq).context, (*cq).handle) };
    let mut hca = lock();
    let channel = match hca.cqs.get_mut(number) {
        None => return libc::EINVAL,
        Some(cq) if cq.users > 0 => return libc::EBUSY,
        Some(cq) => {
            cq.armed = None;
            cq.channel
        }
    };
    if let Some(channel) = channel.and_then(|channel| hca.channels.get_mut(channel)) {
        channel.events.retain(|event| *event != number);
        channel.users -= 1;
    }
    hca.discard_events(context, |event| event.event_type == IBV_EVENT_CQ_ERR && cq_of(event) == cq);
    let all_acked =
        |hca: &Hca| hca.cqs.get(number).is_none_or(|cq| cq.comp_events.all_acked() && cq.async_events.all_acked());
    let mut hca = wait_for_acks(hca, all_acked);
    hca.cqs.remove(number);
    hca.count_objects(context, -1);
    // SAFETY: `ibv_create_cq` allocated this box.
    drop(unsafe { Box::from_raw(cq) });
    0
}

/// Returns the completion queue that a CQ event refers to.
fn cq_of(event: &ibv_async_event) -> *mut ibv_cq {
    // SAFETY: any bit pattern is a valid raw pointer, and it is only compared.
    unsafe { event.element.cq }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_get_cq_event(
    channel: *mut ibv_comp_channel,
    cq: *mut *mut ibv_cq,
    cq_context: *mut *mut c_void,
) -> c_int {
    // SAFETY: the caller passes a live `channel`.
    let (fd, number) = unsafe { ((*channel).fd, (*channel).refcnt as u32) };
    let taken = event_queue::next(fd, |hca| {
        let event = hca.channels.get_mut(number)?.events.pop()?;
        let cq = hca.cqs.get_mut(event)?;
        cq.comp_events.taken += 1;
        Some(cq.raw)
    });
    let Some(taken) = taken else { return -1 };
    // SAFETY: the caller passes writable output pointers. The CQ stays alive until the event is acknowledged.
    unsafe {
        *cq = taken;
        *cq_context = (*taken).cq_context;
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_ack_cq_events(cq: *mut ibv_cq, count: c_uint) {
    // SAFETY: the caller passes a live `cq`.
    let number = unsafe { (*cq).handle };
    if let Some(cq) = lock().cqs.get_mut(number) {
        cq.comp_events.acknowledged += count;
        assert!(
            cq.comp_events.acknowledged <= cq.comp_events.taken,
            "software HCA: more CQ events acknowledged than were read"
        );
    }
    ACKNOWLEDGED.notify_all();
}

pub unsafe extern "C" fn poll(cq: *mut ibv_cq, capacity: c_int, into: *mut ibv_wc) -> c_int {
    // SAFETY: the caller passes a live `cq`.
    let number = unsafe { (*cq).handle };
    let mut guard = lock();
    let hca = &mut *guard;
    let Some(cq) = hca.cqs.get_mut(number) else { return -libc::EINVAL };
    let mut taken = 0;
    while taken < capacity
        && let Some(completion) = cq.queue.pop_front()
    {
        // SAFETY: the caller provides space for `capacity` entries, and `taken < capacity`.
        unsafe { into.add(taken as usize).write(completion.wc) };
        taken += 1;
        let qp = hca.qps.get_mut(completion.wc.qp_num);
        match (completion.slot, qp) {
            (Slot::Send(number), Some(qp)) => qp.retired = qp.retired.max(number + 1),
            (Slot::Receive, Some(qp)) => qp.receives_used -= 1,
            (Slot::Shared(srq), _) => {
                if let Some(srq) = hca.srqs.get_mut(srq) {
                    srq.used -= 1;
                }
            }
            (Slot::Send(_) | Slot::Receive, None) => {}
        }
    }
    hca.counts.polls += 1;
    hca.counts.empty_polls += u64::from(taken == 0);
    hca.counts.completions += taken as u64;
    if taken == 0 && !hca.runnable.is_empty() {
        // Yield, so that a caller that busy-polls does not starve the background thread.
        drop(guard);
        std::thread::yield_now();
    }
    taken
}

pub unsafe extern "C" fn arm(cq: *mut ibv_cq, solicited_only: c_int) -> c_int {
    // SAFETY: the caller passes a live `cq`.
    let number = unsafe { (*cq).handle };
    let mut hca = lock();
    hca.counts.arms += 1;
    let Some(cq) = hca.cqs.get_mut(number) else { return libc::EINVAL };
    // A request for any completion takes precedence over a request for solicited ones.
    if solicited_only == 0 {
        cq.armed = Some(Arm::Any);
    } else {
        cq.armed.get_or_insert(Arm::Solicited);
    }
    0
}

impl Hca {
    /// Adds a completion to a CQ and raises a completion event if the CQ is armed for it. A full CQ overruns.
    pub fn complete(&mut self, cq: u32, completion: Completion, solicited: bool) {
        let Some(queue) = self.cqs.get_mut(cq) else { return };
        if queue.queue.len() == queue.depth {
            if !std::mem::replace(&mut queue.overrun, true) {
                let raw = queue.raw;
                // SAFETY: the object is in the table, so it has not been destroyed.
                let context = unsafe { (*raw).context };
                self.raise_event(context, IBV_EVENT_CQ_ERR, ibv_async_element { cq: raw });
            }
            return;
        }
        let solicited_or_failed = solicited || completion.wc.status != IBV_WC_SUCCESS;
        queue.queue.push_back(completion);
        if queue.armed == Some(Arm::Any) || (queue.armed == Some(Arm::Solicited) && solicited_or_failed) {
            queue.armed = None;
            if let Some(channel) = queue.channel.and_then(|channel| self.channels.get_mut(channel)) {
                channel.events.push(cq);
                self.counts.events += 1;
            }
        }
    }

    /// Removes the unpolled completions of a queue pair from a CQ.
    pub fn purge(&mut self, cq: u32, qp: u32) {
        let Some(queue) = self.cqs.get_mut(cq) else { return };
        let srqs = &mut self.srqs;
        queue.queue.retain(|completion| {
            let matches = completion.wc.qp_num == qp;
            if let (true, Slot::Shared(srq)) = (matches, completion.slot)
                && let Some(srq) = srqs.get_mut(srq)
            {
                srq.used -= 1;
            }
            !matches
        });
    }

    /// Discards the unread asynchronous events of a context that satisfy `matches`.
    pub fn discard_events(&mut self, context: *mut ibv_context, matches: impl Fn(&ibv_async_event) -> bool) {
        if let Some(context) = self.contexts.iter_mut().find(|c| c.raw == context) {
            context.events.retain(|event| !matches(event));
        }
    }

    /// Returns the event counters of the object that an asynchronous event refers to.
    pub fn event_counts(&mut self, event: &ibv_async_event) -> Option<&mut EventCounts> {
        // SAFETY: the event type determines which union member is valid, and an object stays alive while it has
        // unacknowledged events.
        unsafe {
            match event.event_type {
                IBV_EVENT_CQ_ERR => self.cqs.get_mut((*event.element.cq).handle).map(|cq| &mut cq.async_events),
                IBV_EVENT_SRQ_ERR | IBV_EVENT_SRQ_LIMIT_REACHED => {
                    self.srqs.get_mut((*event.element.srq).handle).map(|srq| &mut srq.async_events)
                }
                IBV_EVENT_QP_FATAL
                | IBV_EVENT_QP_REQ_ERR
                | IBV_EVENT_QP_ACCESS_ERR
                | IBV_EVENT_COMM_EST
                | IBV_EVENT_SQ_DRAINED
                | IBV_EVENT_QP_LAST_WQE_REACHED => {
                    self.qps.get_mut((*event.element.qp).handle).map(|qp| &mut qp.async_events)
                }
                _ => None,
            }
        }
    }
}
