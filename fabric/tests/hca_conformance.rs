//! Checks that the software HCA behaves as the libibverbs man pages specify for real devices.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::mem::MaybeUninit;
use std::ptr;
use std::time::{Duration, Instant};

use crate::common::rig::{
    End, MEMORY, PARAMS, Params, SLOT, Wr, async_events, gid, ids, knob, lib, live_objects, lock_hca, open, pair,
    requests,
};
use distkv_fabric::verbs::sys::*;

const OK: u32 = IBV_WC_SUCCESS;
const FLUSHED: u32 = IBV_WC_WR_FLUSH_ERR;

#[test]
fn devices_have_names_limits_a_port_and_a_gid() {
    let _lock = lock_hca();
    // SAFETY: the list and the context are used only before they are freed.
    unsafe {
        let mut count = 0;
        let list = (lib().ibv_get_device_list)(&mut count);
        let name = |i: usize| CStr::from_ptr((lib().ibv_get_device_name)(*list.add(i))).to_str().unwrap();
        assert_eq!((count, name(0), name(1)), (2, "soft0", "soft1"));
        assert!((*list.add(2)).is_null(), "the device list is null-terminated");
        (lib().ibv_free_device_list)(list);
        let context = open(1);
        let mut limits = MaybeUninit::uninit();
        assert_eq!((lib().ibv_query_device)(context, limits.as_mut_ptr()), 0);
        let limits = limits.assume_init();
        assert_eq!(limits.phys_port_cnt, 1);
        assert_ne!(limits.device_cap_flags & IBV_DEVICE_MEM_WINDOW_TYPE_2B, 0);
        let mut port = MaybeUninit::uninit();
        assert_eq!(query_port(lib(), context, 1, port.as_mut_ptr()), 0);
        let port = port.assume_init();
        assert_eq!((port.state, port.active_mtu, port.link_layer), (IBV_PORT_ACTIVE, IBV_MTU_4096, 2));
        assert_eq!(query_port(lib(), context, 2, MaybeUninit::uninit().as_mut_ptr()), libc::EINVAL);
        let query = lib()._ibv_query_gid_ex.unwrap();
        let mut entry = ibv_gid_entry::default();
        assert_eq!(query(context, 1, 0, &mut entry, 0, size_of::<ibv_gid_entry>()), 0);
        assert_eq!((entry.gid, entry.gid_type), (crate::common::rig::gid(1), IBV_GID_TYPE_ROCE_V2));
        assert_eq!(entry.gid.raw[..12], [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff]);
        assert_ne!(entry.gid, crate::common::rig::gid(0));
        assert_eq!(query(context, 1, 1, &mut entry, 0, size_of::<ibv_gid_entry>()), libc::ENODATA);
        assert_eq!((lib().ibv_close_device)(context), 0);
    }
}

#[test]
fn sends_fill_receives_in_order_with_their_immediates() {
    let _lock = lock_hca();
    for b in [PARAMS, Params { device: 1, shared: false, ..PARAMS }] {
        let (a, b) = pair(PARAMS, b);
        assert_eq!(b.receive([3, 1, 2, 0]), 0);
        a.fill(0, b"first");
        a.fill(8, b"second");
        let chain = [
            Wr::send(1, (0, 5), 0x0102_0304).unsignaled(),
            Wr::send(2, (8, 6), 2).inline(),
            Wr::new(3, IBV_WR_SEND, (0, 0)),
        ];
        assert_eq!(a.post(&chain), Ok(()));
        let got = b.received(3);
        assert_eq!(ids(&got), [(3, OK), (1, OK), (2, OK)], "receives are consumed in posting order");
        let fields = |wc: &ibv_wc| (wc.byte_len, wc.imm_data, wc.opcode, wc.wc_flags, wc.qp_num, wc.src_qp);
        let imm_flag = IBV_WC_WITH_IMM;
        assert_eq!(fields(&got[0]), (5, 0x0102_0304, IBV_WC_RECV, imm_flag, b.number(), a.number()));
        assert_eq!(fields(&got[1]), (6, 2, IBV_WC_RECV, imm_flag, b.number(), a.number()));
        assert_eq!(fields(&got[2]), (0, 0, IBV_WC_RECV, 0, b.number(), a.number()));
        assert_eq!((b.read(3 * SLOT, 5), b.read(SLOT, 6)), (b"first".to_vec(), b"second".to_vec()));
        assert_eq!(a.sent(2), [(2, OK), (3, OK)], "the unsignaled request has no completion");
        assert!(a.poll(a.send_cq, 8).is_empty() && b.poll(b.recv_cq, 8).is_empty());
    }
}

#[test]
fn only_inline_data_is_copied_at_post_time() {
    let _lock = lock_hca();
    let (a, b) = pair(PARAMS, PARAMS);
    b.receive([0, 1]);
    knob("software_hca_hold", (0, 1));
    a.fill(0, b"before");
    a.post(&[Wr::send(1, (0, 6), 0).inline(), Wr::send(2, (0, 6), 0)]).unwrap();
    a.fill(0, b"after.");
    assert!(a.poll(a.send_cq, 1).is_empty(), "a paused device executes nothing");
    knob("software_hca_hold", (0, 0));
    b.received(2);
    assert_eq!((b.read(0, 6), b.read(SLOT, 6)), (b"before".to_vec(), b"after.".to_vec()));
}

#[test]
fn write_consumes_a_receive_only_with_an_immediate() {
    let _lock = lock_hca();
    let (a, b) = pair(PARAMS, PARAMS);
    a.fill(0, b"written");
    a.post(&[Wr::write(1, (0, 7), (b.at(1000), b.rkey()))]).unwrap();
    assert_eq!(a.sent(1), [(1, OK)]);
    assert_eq!(b.read(1000, 7), b"written");
    assert!(b.poll(b.recv_cq, 1).is_empty(), "a plain write produces no receive completion");
    let with_imm = Wr { opcode: IBV_WR_RDMA_WRITE_WITH_IMM, immediate: 9, ..Wr::write(2, (0, 3), (b.at(0), b.rkey())) };
    // The rkey of a zero-length write is not checked.
    let empty = Wr { from: (0, 0), to: (0, 0), id: 3, ..with_imm };
    b.receive([5, 6]);
    a.post(&[with_imm, empty, Wr::write(4, (0, 0), (0, 0))]).unwrap();
    assert_eq!(a.sent(3), [(2, OK), (3, OK), (4, OK)]);
    let got = b.received(2);
    let fields = |wc: &ibv_wc| (wc.wr_id, wc.byte_len, wc.imm_data, wc.opcode, wc.wc_flags);
    assert_eq!(fields(&got[0]), (5, 3, 9, IBV_WC_RECV_RDMA_WITH_IMM, IBV_WC_WITH_IMM));
    assert_eq!(fields(&got[1]), (6, 0, 9, IBV_WC_RECV_RDMA_WITH_IMM, IBV_WC_WITH_IMM));
    assert_eq!((b.read(0, 3), b.read(5 * SLOT, 3)), (b"wri".to_vec(), vec![0; 3]), "the receive buffer is untouched");
}

#[test]
fn remote_access_error_fails_both_queue_pairs() {
    let _lock = lock_hca();
    let plain = Params { memory_access: IBV_ACCESS_LOCAL_WRITE, ..PARAMS };
    // Cases: wrong rkey, one byte before the region, one byte past its end, no remote write access, another PD.
    for (case, shape, (offset, len), key) in [
        (0, PARAMS, (0, 8), 1),
        (1, PARAMS, (-1, 8), 0),
        (2, PARAMS, (MEMORY as i64 - 7, 8), 0),
        (3, plain, (0, 8), 0),
        (4, PARAMS, (0, 8), 0),
    ] {
        let (a, b) = pair(PARAMS, shape);
        let other = End::new(PARAMS);
        let target = if case == 4 { &other } else { &b };
        let to = (b.at(0).wrapping_add_signed(offset), target.rkey() ^ key);
        let to = if case == 4 { (other.at(0), to.1) } else { to };
        b.receive([0]);
        let chain = [Wr::write(1, (0, len), to), Wr::send(2, (0, 1), 0).unsignaled(), Wr::send(3, (0, 1), 0)];
        a.post(&chain).unwrap();
        let sent = a.sent(3);
        assert_eq!(sent, [(1, IBV_WC_REM_ACCESS_ERR), (2, FLUSHED), (3, FLUSHED)], "case {case}");
        assert_eq!((a.state(), b.state()), (IBV_QPS_ERR, IBV_QPS_ERR));
        assert!(b.poll(b.recv_cq, 1).is_empty());
        assert_eq!(b.async_events(), [IBV_EVENT_QP_ACCESS_ERR, IBV_EVENT_QP_LAST_WQE_REACHED]);
        assert_eq!(a.async_events(), [IBV_EVENT_QP_LAST_WQE_REACHED]);
    }
    // The queue pair's access flags are checked before the rkey.
    let (a, b) = pair(PARAMS, Params { qp_access: 0, ..PARAMS });
    a.post(&[Wr::write(1, (0, 8), (b.at(0), b.rkey()))]).unwrap();
    assert_eq!(a.sent(1), [(1, IBV_WC_REM_INV_REQ_ERR)]);
}

#[test]
fn memory_window_grants_access_to_one_queue_pair() {
    let _lock = lock_hca();
    let shape = Params { memory_access: IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_MW_BIND, ..PARAMS };
    let (a, b) = pair(PARAMS, shape);
    let c = End::new(PARAMS);
    let d = b.another_qp();
    // SAFETY: `d` was just created.
    let number = unsafe { (*d).qp_num };
    c.connect(c.qp, &b.params, number);
    b.connect(d, &c.params, c.number());
    // SAFETY: the PD is alive, and the window was just allocated.
    let (mw, first) = unsafe {
        let mw = alloc_mw(b.pd, IBV_MW_TYPE_2);
        (mw, (*mw).rkey)
    };
    let rkey = (first & !0xff) | (first.wrapping_add(1) & 0xff);
    b.post(&[Wr::bind(1, mw, rkey, b.mr, (b.at(SLOT), SLOT as u64))]).unwrap();
    let bound = b.take(b.send_cq, 1);
    assert_eq!((ids(&bound), bound[0].opcode), (vec![(1, OK)], IBV_WC_BIND_MW));
    a.fill(0, b"windowed");
    a.post(&[Wr::write(1, (0, 8), (b.at(SLOT), rkey))]).unwrap();
    assert_eq!((a.sent(1), b.read(SLOT, 8)), (vec![(1, OK)], b"windowed".to_vec()));
    // SAFETY: the region is alive, and the call fails without freeing it.
    assert_eq!(unsafe { (lib().ibv_dereg_mr)(b.mr) }, libc::EBUSY, "a window is still bound to the region");
    // The same rkey is rejected on another queue pair of the same PD.
    c.post(&[Wr::write(2, (0, 8), (b.at(SLOT), rkey))]).unwrap();
    assert_eq!(c.sent(1), [(2, IBV_WC_REM_ACCESS_ERR)]);
    // SAFETY: the window is alive and is not used afterwards.
    assert_eq!(unsafe { dealloc_mw(mw) }, 0);
    a.post(&[Wr::write(3, (0, 8), (b.at(SLOT), rkey))]).unwrap();
    assert_eq!(a.sent(1), [(3, IBV_WC_REM_ACCESS_ERR)], "the window was deallocated");
    b.async_events();
    // SAFETY: `d` is not used afterwards.
    assert_eq!(unsafe { (lib().ibv_destroy_qp)(d) }, 0);
}

#[test]
fn write_outside_the_memory_window_fails() {
    let _lock = lock_hca();
    for (offset, len) in [(SLOT - 1, 2), (2 * SLOT - 1, 2), (0, 3 * SLOT)] {
        let (a, b) = pair(PARAMS, PARAMS);
        // SAFETY: the PD is alive.
        let mw = unsafe { alloc_mw(b.pd, IBV_MW_TYPE_2) };
        // SAFETY: the window was just allocated.
        let rkey = unsafe { (*mw).rkey } - 1;
        b.post(&[Wr::bind(1, mw, rkey, b.mr, (b.at(SLOT), SLOT as u64))]).unwrap();
        assert_eq!(b.sent(1), [(1, OK)]);
        a.post(&[Wr::write(1, (0, len as u32), (b.at(offset), rkey))]).unwrap();
        assert_eq!(a.sent(1), [(1, IBV_WC_REM_ACCESS_ERR)]);
        b.async_events();
        // SAFETY: the window is alive and is not used afterwards.
        assert_eq!(unsafe { dealloc_mw(mw) }, 0);
    }
}

#[test]
fn invalid_window_bind_fails_the_queue_pair() {
    let _lock = lock_hca();
    let unbindable = Params { memory_access: IBV_ACCESS_LOCAL_WRITE, ..PARAMS };
    for (case, shape) in [PARAMS, PARAMS, PARAMS, unbindable].into_iter().enumerate() {
        let (a, _b) = pair(shape, PARAMS);
        // SAFETY: the PD is alive, and the window was just allocated.
        let (mw, first) = unsafe {
            let mw = alloc_mw(a.pd, IBV_MW_TYPE_2);
            (mw, (*mw).rkey)
        };
        let whole = (a.at(0), MEMORY as u64);
        let new_key = first ^ 1;
        let status = IBV_WC_MW_BIND_ERR;
        let (chain, expected) = match case {
            // Cases: unchanged rkey, range past the end, second bind, region without `IBV_ACCESS_MW_BIND`.
            0 => (vec![Wr::bind(1, mw, first, a.mr, whole)], vec![(1, status)]),
            1 => (vec![Wr::bind(1, mw, new_key, a.mr, (whole.0 + 1, whole.1))], vec![(1, status)]),
            2 => {
                let second = Wr::bind(2, mw, first ^ 2, a.mr, whole);
                (vec![Wr::bind(1, mw, new_key, a.mr, whole), second], vec![(1, OK), (2, status)])
            }
            _ => (vec![Wr::bind(1, mw, new_key, a.mr, whole)], vec![(1, status)]),
        };
        a.post(&chain).unwrap();
        assert_eq!(a.sent(expected.len()), expected, "case {case}");
        assert_eq!(a.state(), IBV_QPS_ERR);
        // SAFETY: the window is alive and is not used afterwards.
        assert_eq!(unsafe { dealloc_mw(mw) }, 0);
    }
    // Deallocate a window while its bind is still queued.
    let (a, _b) = pair(PARAMS, PARAMS);
    knob("software_hca_hold", (0, 1));
    // SAFETY: the PD is alive, and the window is dereferenced only before it is deallocated.
    unsafe {
        let mw = alloc_mw(a.pd, IBV_MW_TYPE_2);
        a.post(&[Wr::bind(1, mw, (*mw).rkey ^ 1, a.mr, (a.at(0), 8))]).unwrap();
        assert_eq!(dealloc_mw(mw), 0);
    }
    knob("software_hca_hold", (0, 0));
    assert_eq!(a.sent(1), [(1, IBV_WC_MW_BIND_ERR)]);
}

#[test]
fn invalid_registrations_are_rejected() {
    let _lock = lock_hca();
    let a = End::new(PARAMS);
    let register = |address: u64, len: usize, access: u32| {
        let at = ptr::without_provenance_mut(address as usize);
        // SAFETY: registration validates the range without accessing it.
        let mr = unsafe { (lib().ibv_reg_mr_iova2)(a.pd, at, len, address, access) };
        let errno = std::io::Error::last_os_error().raw_os_error();
        if mr.is_null() { errno } else { panic!("registered {address:#x} {len} {access}") }
    };
    assert_eq!(register(a.at(0), 8, IBV_ACCESS_REMOTE_WRITE), Some(libc::EINVAL), "remote write needs local write");
    assert_eq!(register(a.at(0), 0, IBV_ACCESS_LOCAL_WRITE), Some(libc::EINVAL));
    assert_eq!(register(0x1000, 8, IBV_ACCESS_LOCAL_WRITE), Some(libc::EFAULT), "the range is unmapped");
    assert_eq!(register(u64::MAX - 4, 8, IBV_ACCESS_LOCAL_WRITE), Some(libc::EINVAL));
}

#[test]
fn local_protection_error_fails_only_the_requester() {
    let _lock = lock_hca();
    for wr in [Wr { lkey: Some(0x1234_5678), ..Wr::send(1, (0, 8), 0) }, Wr::send(1, (MEMORY - 4, 8), 0)] {
        let (a, b) = pair(PARAMS, PARAMS);
        b.receive([0]);
        a.post(&[wr]).unwrap();
        assert_eq!(a.sent(1), [(1, IBV_WC_LOC_PROT_ERR)]);
        assert_eq!((a.state(), b.state()), (IBV_QPS_ERR, IBV_QPS_RTS));
    }
}

#[test]
fn undersized_receive_fails_both_queue_pairs() {
    let _lock = lock_hca();
    let (a, b) = pair(PARAMS, PARAMS);
    b.receive_sized([0], 4);
    a.post(&[Wr::send(1, (0, 5), 0)]).unwrap();
    assert_eq!(a.sent(1), [(1, IBV_WC_REM_INV_REQ_ERR)]);
    assert_eq!(ids(&b.received(1)), [(0, IBV_WC_LOC_LEN_ERR)]);
    assert_eq!(b.state(), IBV_QPS_ERR);
}

#[test]
fn polling_completions_frees_send_queue_slots() {
    let _lock = lock_hca();
    let (a, b) = pair(PARAMS, PARAMS);
    b.receive(0..16);
    let unsignaled: Vec<Wr> = (0..8).map(|i| Wr::send(i, (0, 1), 0).unsignaled()).collect();
    a.post(&unsignaled[..7]).unwrap();
    let more = [Wr::send(7, (0, 1), 0), Wr::send(8, (0, 1), 0)];
    assert_eq!(a.post(&more), Err((libc::ENOMEM, 1)), "the list is posted until the queue is full");
    assert_eq!(b.received(8).len(), 8, "all posted requests were executed");
    assert_eq!(a.post(&more[1..]), Err((libc::ENOMEM, 0)));
    assert_eq!(a.sent(1), [(7, OK)]);
    a.post(&unsignaled).unwrap();
    assert_eq!(b.received(8).len(), 8);
    assert_eq!(a.post(&more), Err((libc::ENOMEM, 0)), "unsignaled requests free no slots");
    let _ = a;
}

#[test]
fn oversized_inline_data_and_unsupported_opcodes_are_rejected() {
    let _lock = lock_hca();
    let (a, _b) = pair(PARAMS, PARAMS);
    assert_eq!(a.post(&[Wr::send(1, (0, 65), 0).inline()]), Err((libc::ENOMEM, 0)));
    assert_eq!(a.post(&[Wr::new(1, IBV_WR_RDMA_READ, (0, 1))]), Err((libc::EINVAL, 0)));
}

#[test]
fn state_transitions_enforce_order_and_attribute_masks() {
    let _lock = lock_hca();
    let a = End::new(PARAMS);
    let b = End::new(Params { shared: false, ..PARAMS });
    let send = [Wr::send(1, (0, 1), 0)];
    assert_eq!(b.receive([0]), libc::EINVAL, "receives cannot be posted in RESET");
    assert_eq!(a.post(&send), Err((libc::EINVAL, 0)));
    assert_eq!(a.to_rtr(a.qp, &b.params, b.number()), libc::EINVAL, "RTR requires INIT first");
    let init = ibv_qp_attr { qp_state: IBV_QPS_INIT, port_num: 1, ..Default::default() };
    let port = IBV_QP_PORT | IBV_QP_PKEY_INDEX;
    let access = IBV_QP_ACCESS_FLAGS;
    assert_eq!(a.modify(a.qp, init, IBV_QP_STATE | port), libc::EINVAL, "INIT requires access flags");
    assert_eq!(
        a.modify(a.qp, init, IBV_QP_STATE | port | access | IBV_QP_TIMEOUT),
        libc::EINVAL,
        "the timeout cannot be set in INIT"
    );
    let wrong = ibv_qp_attr { port_num: 2, ..init };
    assert_eq!(a.modify(a.qp, wrong, IBV_QP_STATE | port | access), libc::EINVAL, "no such port");
    assert_eq!((a.to_init(a.qp), b.to_init(b.qp)), (0, 0));
    assert_eq!(b.receive([0]), 0, "receives can be posted in INIT");
    assert_eq!(a.post(&send), Err((libc::EINVAL, 0)));
    assert_eq!(a.to_rts(a.qp), libc::EINVAL);
    assert_eq!(a.to_rtr(a.qp, &b.params, b.number()), 0);
    assert_eq!(a.post(&send), Err((libc::EINVAL, 0)));
    assert_eq!((a.to_rts(a.qp), a.state()), (0, IBV_QPS_RTS));
    // The peer has not reached RTR yet, so the send is retried until it does.
    a.post(&send).unwrap();
    assert!(a.poll(a.send_cq, 1).is_empty());
    assert_eq!(b.to_rtr(b.qp, &a.params, a.number()), 0);
    assert_eq!((a.sent(1), ids(&b.received(1))), (vec![(1, OK)], vec![(0, OK)]));
    assert_eq!(b.async_events(), [IBV_EVENT_COMM_EST]);
}

#[test]
fn send_is_retried_while_the_receiver_is_not_ready() {
    let _lock = lock_hca();
    for shared in [true, false] {
        let (a, b) = pair(PARAMS, Params { shared, ..PARAMS });
        a.fill(0, b"123");
        let target = (b.at(1000), b.rkey());
        let before = requests();
        a.post(&[Wr::send(1, (0, 1), 1), Wr::write(2, (0, 3), target), Wr::send(3, (0, 1), 3)]).unwrap();
        std::thread::sleep(Duration::from_millis(20));
        assert!(a.poll(a.send_cq, 1).is_empty());
        assert_eq!(b.read(1000, 3), [0; 3], "later requests wait behind the stalled one");
        b.receive([0]);
        assert_eq!(a.sent(2), [(1, OK), (2, OK)]);
        assert_eq!(b.read(1000, 3), b"123");
        b.receive([1]);
        assert_eq!(a.sent(1), [(3, OK)]);
        assert_eq!(b.received(2).iter().map(|wc| wc.imm_data).collect::<Vec<_>>(), [1, 3]);
        let after = requests();
        assert!(after.0 == before.0 + 3 && after.1 >= before.1 + 2, "{before:?} {after:?}");
    }
    // With a finite `rnr_retry` the request fails, here after two RNR delays of 0.64 ms.
    let (a, _b) = pair(Params { rnr_retry: 1, ..PARAMS }, PARAMS);
    a.post(&[Wr::send(1, (0, 1), 1)]).unwrap();
    assert_eq!(a.sent(1), [(1, IBV_WC_RNR_RETRY_EXC_ERR)]);
}

#[test]
fn send_to_an_unreachable_peer_exhausts_its_retries() {
    let _lock = lock_hca();
    // Total retry time: 4.096 µs × 2^10 per attempt × 8 attempts = 34 ms.
    let retry_time = Duration::from_millis(33);
    for case in 0..5 {
        let (a, mut b) = pair(PARAMS, Params { psn: if case == 4 { 8 } else { 7 }, ..PARAMS });
        b.receive([0]);
        a.arm(a.send_cq);
        match case {
            0 => b.to_err(),
            // SAFETY: the pointer is set to null, so the destroyed queue pair is not used again.
            1 => unsafe {
                assert_eq!((lib().ibv_destroy_qp)(b.qp), 0);
                b.qp = ptr::null_mut();
            },
            2 => knob("software_hca_cut", (0, 1)),
            3 => knob("software_hca_port", (0, 0)),
            // The responder expects a different packet sequence number (PSN).
            _ => {
                let other = Params { psn: 9, ..b.params };
                let reset = ibv_qp_attr { qp_state: IBV_QPS_RESET, ..Default::default() };
                assert_eq!(b.modify(b.qp, reset, IBV_QP_STATE), 0);
                b.connect(b.qp, &other, a.number());
            }
        }
        let start = Instant::now();
        a.post(&[Wr::send(1, (0, 1), 1), Wr::send(2, (0, 1), 1).unsignaled()]).unwrap();
        // The failure must raise a completion event even though no thread polls the CQ.
        // SAFETY: the channel is alive, and `file` is one writable `pollfd`.
        let ready = unsafe {
            let mut file = libc::pollfd { fd: (*a.channel).fd, events: libc::POLLIN, revents: 0 };
            libc::poll(&mut file, 1, 5000)
        };
        assert_eq!((ready, start.elapsed() >= retry_time), (1, true), "case {case}: {:?}", start.elapsed());
        assert_eq!(a.sent(2), [(1, IBV_WC_RETRY_EXC_ERR), (2, FLUSHED)], "case {case}");
        assert_eq!(a.events(), [a.send_cq]);
        knob("software_hca_cut", (0, 0));
        knob("software_hca_port", (0, 1));
    }
}

#[test]
fn lost_packets_are_retransmitted() {
    let _lock = lock_hca();
    let (a, b) = pair(Params { timeout: 20, ..PARAMS }, Params { device: 1, ..PARAMS });
    b.receive([0]);
    knob("software_hca_cut", (1, 1));
    a.post(&[Wr::send(1, (0, 1), 1)]).unwrap();
    std::thread::sleep(Duration::from_millis(10));
    assert!(a.poll(a.send_cq, 1).is_empty());
    knob("software_hca_cut", (1, 0));
    assert_eq!(a.sent(1), [(1, OK)]);
}

#[test]
fn error_state_flushes_queued_and_new_requests() {
    let _lock = lock_hca();
    let (a, b) = pair(Params { shared: false, ..PARAMS }, PARAMS);
    a.receive([0, 1]);
    a.post(&[Wr::send(1, (0, 1), 1).unsignaled(), Wr::send(2, (0, 1), 1)]).unwrap();
    a.to_err();
    assert_eq!(a.sent(2), [(1, FLUSHED), (2, FLUSHED)], "unsignaled requests are flushed too");
    assert_eq!(ids(&a.received(2)), [(0, FLUSHED), (1, FLUSHED)]);
    a.post(&[Wr::send(3, (0, 1), 1).unsignaled()]).unwrap();
    assert_eq!((a.receive([2]), a.sent(1), ids(&a.received(1))), (0, vec![(3, FLUSHED)], vec![(2, FLUSHED)]));
    // Receives in an SRQ are not flushed, because other queue pairs may use them.
    b.receive([0]);
    b.to_err();
    assert!(b.poll(b.recv_cq, 1).is_empty());
    assert_eq!(b.async_events(), [IBV_EVENT_QP_LAST_WQE_REACHED]);
}

#[test]
fn armed_cq_raises_one_event_for_new_completions() {
    let _lock = lock_hca();
    let (a, b) = pair(PARAMS, PARAMS);
    b.receive(0..8);
    let send = |id| a.post(&[Wr::send(id, (0, 1), 0)]).unwrap();
    send(0);
    b.received(1);
    send(1);
    a.sent(2);
    b.arm(b.recv_cq);
    assert!(b.events().is_empty(), "completions that are already queued raise no event");
    send(2);
    send(3);
    a.sent(2);
    assert_eq!(b.events(), [b.recv_cq], "arming yields one event");
    b.arm(b.recv_cq);
    b.arm(b.recv_cq);
    b.arm(b.send_cq);
    send(4);
    a.sent(1);
    assert_eq!(b.events(), [b.recv_cq]);
    assert_eq!(b.received(4).len(), 4);
}

#[test]
fn destroying_a_cq_waits_for_event_acknowledgment() {
    let _lock = lock_hca();
    let (a, b) = pair(PARAMS, PARAMS);
    b.receive(0..2);
    b.arm(b.recv_cq);
    a.post(&[Wr::send(1, (0, 1), 0)]).unwrap();
    a.sent(1);
    let mut cq = ptr::null_mut();
    let mut context = ptr::null_mut();
    // SAFETY: the channel is alive, and both outputs are writable.
    assert_eq!(unsafe { (lib().ibv_get_cq_event)(b.channel, &mut cq, &mut context) }, 0);
    let delay = Duration::from_millis(50);
    let start = Instant::now();
    let cq = cq.expose_provenance();
    let acker = std::thread::spawn(move || {
        std::thread::sleep(delay);
        // SAFETY: `ibv_destroy_cq` blocks until this acknowledgment, so the CQ is alive.
        unsafe { (lib().ibv_ack_cq_events)(ptr::with_exposed_provenance_mut(cq), 1) };
    });
    // Dropping `b` destroys its CQs, which must wait for the acknowledgment of the receive CQ's event.
    b.arm(b.send_cq);
    b.to_err();
    drop(b);
    assert!(start.elapsed() >= delay);
    acker.join().unwrap();
}

#[test]
fn cq_overrun_drops_completions_and_raises_cq_err() {
    let _lock = lock_hca();
    let (a, b) = pair(PARAMS, Params { cq: 2, ..PARAMS });
    b.receive(0..4);
    a.post(&[0, 1, 2, 3].map(|id| Wr::send(id, (0, 1), 0))).unwrap();
    a.sent(4);
    assert_eq!(b.async_events(), [IBV_EVENT_CQ_ERR], "the overrun is reported once");
    assert_eq!(ids(&b.received(2)), [(0, OK), (1, OK)]);
    assert!(b.poll(b.recv_cq, 1).is_empty());
}

#[test]
fn srq_enforces_its_depth_and_raises_the_limit_event() {
    let _lock = lock_hca();
    let (a, b) = pair(PARAMS, Params { receives: 4, ..PARAMS });
    assert_eq!((b.receive(0..4), b.receive([4])), (0, libc::ENOMEM));
    let limit = |srq_limit| {
        let mut attr = ibv_srq_attr { max_wr: 0, max_sge: 0, srq_limit };
        // SAFETY: the SRQ is alive. Mask 2 is `IBV_SRQ_LIMIT`.
        unsafe { (lib().ibv_modify_srq)(b.srq, &mut attr, 2) }
    };
    assert_eq!((limit(5), limit(3)), (libc::EINVAL, 0));
    a.post(&[0, 1, 2].map(|id| Wr::send(id, (0, 1), 0))).unwrap();
    a.sent(3);
    assert_eq!(b.async_events(), [IBV_EVENT_SRQ_LIMIT_REACHED], "the limit event is raised once");
    assert_eq!(b.receive([4]), libc::ENOMEM, "a slot is freed only when its completion is polled");
    b.received(1);
    assert_eq!((b.receive([4]), b.receive([5])), (0, libc::ENOMEM));
}

#[test]
fn port_changes_and_fatal_errors_raise_async_events() {
    let _lock = lock_hca();
    let (a, b) = pair(PARAMS, Params { device: 1, ..PARAMS });
    knob("software_hca_port", (1, 0));
    let mut port = MaybeUninit::uninit();
    // SAFETY: the context is open, and `port` is writable.
    unsafe { assert_eq!(query_port(lib(), b.context, 1, port.as_mut_ptr()), 0) };
    // SAFETY: `query_port` succeeded, so it initialized `port`.
    assert_eq!(unsafe { port.assume_init() }.state, IBV_PORT_DOWN);
    knob("software_hca_port", (1, 1));
    assert_eq!(b.async_events(), [IBV_EVENT_PORT_ERR, IBV_EVENT_PORT_ACTIVE]);
    assert_eq!(a.async_events(), [], "the other device gets no events");
    knob("software_hca_break_qp", (a.number() as i32, 0));
    assert_eq!(a.async_events(), [IBV_EVENT_QP_FATAL, IBV_EVENT_QP_LAST_WQE_REACHED]);
    knob("software_hca_break", (1, 0));
    assert_eq!(b.async_events(), [IBV_EVENT_QP_LAST_WQE_REACHED, IBV_EVENT_DEVICE_FATAL]);
    assert_eq!((a.state(), b.state()), (IBV_QPS_ERR, IBV_QPS_ERR));
}

#[test]
fn get_async_event_blocks_unless_nonblocking() {
    let _lock = lock_hca();
    let context = open(0);
    // The event descriptor is blocking by default.
    let reader = {
        let context = context.expose_provenance();
        std::thread::spawn(move || {
            let mut event = ibv_async_event { element: ibv_async_element { port_num: 0 }, event_type: 0 };
            // SAFETY: the context stays open until this thread has been joined.
            unsafe {
                let status = (lib().ibv_get_async_event)(ptr::with_exposed_provenance_mut(context), &mut event);
                (status, event.event_type, event.element.port_num)
            }
        })
    };
    std::thread::sleep(Duration::from_millis(30));
    assert!(!reader.is_finished());
    knob("software_hca_port", (0, 0));
    assert_eq!(reader.join().unwrap(), (0, IBV_EVENT_PORT_ERR, 1));
    knob("software_hca_port", (0, 1));
    // SAFETY: the context is open until the last call.
    unsafe {
        let fd = (*context).async_fd;
        libc::fcntl(fd, libc::F_SETFL, libc::O_NONBLOCK);
        assert_eq!(async_events(context), [IBV_EVENT_PORT_ACTIVE]);
        assert_eq!(std::io::Error::last_os_error().raw_os_error(), Some(libc::EAGAIN));
        assert_eq!((lib().ibv_close_device)(context), 0);
    }
}

#[test]
fn destroying_a_queue_pair_removes_its_completions() {
    let _lock = lock_hca();
    let (a, b) = pair(PARAMS, Params { receives: 2, ..PARAMS });
    let other = b.another_qp();
    b.receive([0, 1]);
    a.post(&[Wr::send(1, (0, 1), 0), Wr::send(2, (0, 1), 0)]).unwrap();
    a.sent(2);
    assert_eq!(b.receive([2]), libc::ENOMEM);
    let mut b = b;
    // SAFETY: the pointer is replaced, so the destroyed queue pair is not used again.
    unsafe { assert_eq!((lib().ibv_destroy_qp)(std::mem::replace(&mut b.qp, other)), 0) };
    assert!(b.poll(b.recv_cq, 2).is_empty());
    assert_eq!(b.receive([0, 1]), 0, "removing the completions freed their SRQ slots");
}

#[test]
fn objects_in_use_cannot_be_destroyed_and_none_leak() {
    let _lock = lock_hca();
    let before = live_objects();
    let a = End::new(PARAMS);
    // SAFETY: all objects are alive, and each call fails without freeing its object.
    unsafe {
        assert_eq!((lib().ibv_destroy_cq)(a.send_cq), libc::EBUSY);
        assert_eq!((lib().ibv_destroy_srq)(a.srq), libc::EBUSY);
        assert_eq!((lib().ibv_destroy_comp_channel)(a.channel), libc::EBUSY);
        assert_eq!((lib().ibv_dealloc_pd)(a.pd), libc::EBUSY);
        assert_eq!((lib().ibv_close_device)(a.context), -1);
    }
    assert_eq!(live_objects(), before + 8);
    drop(a);
    assert_eq!(live_objects(), before);
}

#[test]
fn many_threads_may_use_one_device() {
    let _lock = lock_hca();
    let worker = |_| {
        let (a, b) = pair(PARAMS, PARAMS);
        for round in 0..500u32 {
            b.receive([0]);
            a.fill(0, &round.to_le_bytes());
            a.post(&[Wr::send(round.into(), (0, 4), round)]).unwrap();
            assert_eq!(b.received(1)[0].imm_data, round);
            assert_eq!(b.read(0, 4), round.to_le_bytes());
            a.sent(1);
        }
    };
    std::thread::scope(|scope| {
        for index in 0..4 {
            scope.spawn(move || worker(index));
        }
    });
}

#[test]
fn statuses_and_events_have_names() {
    // SAFETY: the library returns static C strings.
    let text = |text| unsafe { CStr::from_ptr(text) }.to_str().unwrap();
    // SAFETY: these functions accept any argument value.
    unsafe {
        assert_eq!(text((lib().ibv_wc_status_str)(IBV_WC_RETRY_EXC_ERR)), "transport retries exceeded");
        assert_eq!(text((lib().ibv_wc_status_str)(4711)), "unknown status");
        assert_eq!(text((lib().ibv_event_type_str)(IBV_EVENT_PORT_ERR)), "port error");
        assert_eq!((lib().ibv_fork_init)(), 0);
    }
}

#[test]
fn gid_pkey_and_lid_changes_raise_async_events() {
    let _lock = lock_hca();
    let (a, b) = pair(PARAMS, Params { device: 1, ..PARAMS });
    let before = gid(1);
    knob("software_hca_gid", (1, 2));
    knob("software_hca_pkey", (1, 3 << 16 | 0x8001));
    knob("software_hca_lid", (1, 7));
    assert_eq!(b.async_events(), [IBV_EVENT_GID_CHANGE, IBV_EVENT_PKEY_CHANGE, IBV_EVENT_LID_CHANGE]);
    assert_eq!(a.async_events(), [], "the other device gets no events");
    let mut now = ibv_gid::default();
    let mut pkey = 0;
    // SAFETY: the context is open, and the outputs are writable.
    unsafe {
        assert_eq!((lib().ibv_query_gid)(b.context, 1, 2, &mut now), 0);
        assert_eq!((lib().ibv_query_pkey)(b.context, 1, 3, &mut pkey), 0);
        assert_eq!((lib().ibv_query_pkey)(b.context, 1, 4, &mut 0), -1);
    }
    assert_eq!((gid(1), u16::from_be(pkey)), (ibv_gid::default(), 0x8001));
    assert!(now != before && now != ibv_gid::default());
    // Existing queue pairs keep the GID with which they were connected.
    b.receive([0]);
    a.post(&[Wr::send(1, (0, 8), 0)]).unwrap();
    assert_eq!((a.sent(1), b.received(1).len()), (vec![(1, IBV_WC_SUCCESS)], 1));
    knob("software_hca_lid", (1, 0));
    knob("software_hca_pkey", (1, 0xffff));
    knob("software_hca_gid", (1, 0));
    assert_eq!(gid(1), before);
}
