//! Devices, contexts, ports, protection domains and asynchronous events.
#![allow(unsafe_code)]

use std::ffi::{c_char, c_int};
use std::mem::{MaybeUninit, size_of};
use std::ptr;
use std::sync::OnceLock;

use distkv_fabric::verbs::sys::*;

use crate::addresses::{Addresses, GIDS, PKEYS};
use crate::state::{ACKNOWLEDGED, Context, Device, Pd, Settings, fail_with, lock, set_errno};
use crate::{completion, event_queue, memory, queue_pair, receive};

pub const MAX_QP: u32 = 16384;
pub const MAX_WR: u32 = 32767;
pub const MAX_CQE: u32 = (1 << 22) - 1;
pub const MAX_MESSAGE: u32 = 1 << 30;
pub const VECTORS: c_int = 4;

struct Devices(Vec<ibv_device>);

// SAFETY: the devices are never modified after initialization.
unsafe impl Send for Devices {}
// SAFETY: the devices are never modified after initialization.
unsafe impl Sync for Devices {}

fn copy_name(into: &mut [c_char], text: &str) {
    for (into, byte) in into.iter_mut().zip(text.bytes()) {
        *into = byte as c_char;
    }
}

/// Returns the devices `soft0`, `soft1`, ..., which live until the process exits.
fn devices() -> &'static [ibv_device] {
    static DEVICES: OnceLock<Devices> = OnceLock::new();
    let make = |i: usize| {
        // SAFETY: all zeros is a valid value for every field.
        let mut device: ibv_device = unsafe { MaybeUninit::zeroed().assume_init() };
        device.node_type = IBV_NODE_CA;
        device.transport_type = IBV_TRANSPORT_IB;
        copy_name(&mut device.name, &format!("soft{i}"));
        copy_name(&mut device.dev_name, &format!("software-hca{i}"));
        // These sysfs paths do not exist, so lookups under them find nothing.
        copy_name(&mut device.dev_path, &format!("/sys/class/infiniband_verbs/software-hca{i}"));
        copy_name(&mut device.ibdev_path, &format!("/sys/class/infiniband/soft{i}"));
        device
    };
    &DEVICES.get_or_init(|| Devices((0..Settings::get().devices).map(make).collect())).0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_get_device_list(count: *mut c_int) -> *mut *mut ibv_device {
    let devices = devices();
    let pointers = devices.iter().map(|d| ptr::from_ref(d).cast_mut()).chain([ptr::null_mut()]);
    let list: Box<[*mut ibv_device]> = pointers.collect();
    if !count.is_null() {
        // SAFETY: the caller passes a writable output pointer.
        unsafe { *count = devices.len() as c_int };
    }
    Box::into_raw(list).cast()
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_free_device_list(list: *mut *mut ibv_device) {
    let list = ptr::slice_from_raw_parts_mut(list, devices().len() + 1);
    // SAFETY: `ibv_get_device_list` allocated this box with this length.
    drop(unsafe { Box::from_raw(list) });
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_get_device_name(device: *mut ibv_device) -> *const c_char {
    // SAFETY: the caller passes a device from `ibv_get_device_list`, and those are never freed.
    unsafe { (*device).name.as_ptr() }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_open_device(device: *mut ibv_device) -> *mut ibv_context {
    let Some(at) = devices().iter().position(|d| ptr::eq(d, device)) else { return fail_with(libc::ENODEV) };
    let Some(events) = event_queue::EventQueue::new() else { return ptr::null_mut() };
    // SAFETY: all zeros is a valid value for every field.
    let mut extended: Box<verbs_context> = Box::new(unsafe { MaybeUninit::zeroed().assume_init() });
    extended.sz = size_of::<verbs_context>();
    extended.query_port = Some(query_port);
    let context = &mut extended.context;
    context.device = device;
    context.cmd_fd = -1;
    context.async_fd = events.fd();
    context.num_comp_vectors = VECTORS;
    context.mutex = libc::PTHREAD_MUTEX_INITIALIZER;
    context.abi_compat = ptr::without_provenance_mut(usize::MAX);
    context.ops.poll_cq = Some(completion::poll);
    context.ops.req_notify_cq = Some(completion::arm);
    context.ops.post_send = Some(queue_pair::post_send);
    context.ops.post_recv = Some(receive::post_recv);
    context.ops.post_srq_recv = Some(receive::post_srq_recv);
    if Settings::get().windows {
        context.ops.alloc_mw = Some(memory::alloc_mw);
        context.ops.dealloc_mw = Some(memory::dealloc_mw);
    }
    let extended = Box::into_raw(extended);
    // SAFETY: `extended` was just allocated.
    let raw = unsafe { &raw mut (*extended).context };
    lock().contexts.push(Context { raw, device: at, events, objects: 0 });
    raw
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_close_device(context: *mut ibv_context) -> c_int {
    let mut hca = lock();
    let Some(at) = hca.contexts.iter().position(|c| c.raw == context) else { return libc::EINVAL };
    if hca.contexts[at].objects > 0 {
        set_errno(libc::EBUSY);
        return -1;
    }
    hca.contexts.swap_remove(at);
    let extended = context.wrapping_byte_sub(std::mem::offset_of!(verbs_context, context)).cast::<verbs_context>();
    // SAFETY: `ibv_open_device` allocated this box, and nothing refers to it any more.
    drop(unsafe { Box::from_raw(extended) });
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_query_device(context: *mut ibv_context, attr: *mut ibv_device_attr) -> c_int {
    let Some(device) = lock().device_of(context) else { return libc::EINVAL };
    // SAFETY: all zeros is a valid value for every field.
    let mut limits: ibv_device_attr = unsafe { MaybeUninit::zeroed().assume_init() };
    copy_name(&mut limits.fw_ver, "1.0");
    limits.node_guid = (0x0200_5eff_fe00_0001 + device as u64).to_be();
    limits.sys_image_guid = limits.node_guid;
    limits.max_mr_size = u64::MAX;
    limits.page_size_cap = 0xffff_f000;
    limits.max_qp = MAX_QP as c_int;
    limits.max_qp_wr = MAX_WR as c_int;
    limits.max_sge = crate::state::MAX_SGE as c_int;
    limits.max_cq = 1 << 15;
    limits.max_cqe = MAX_CQE as c_int;
    limits.max_mr = 1 << 15;
    limits.max_pd = 1 << 15;
    limits.max_qp_rd_atom = 16;
    limits.max_qp_init_rd_atom = 16;
    limits.max_srq = 1 << 15;
    limits.max_srq_wr = MAX_WR as c_int;
    limits.max_srq_sge = crate::state::MAX_SGE as c_int;
    limits.max_pkeys = PKEYS as u16;
    limits.local_ca_ack_delay = 15;
    limits.phys_port_cnt = 1;
    if Settings::get().windows {
        limits.max_mw = 1 << 15;
        limits.device_cap_flags = IBV_DEVICE_MEM_WINDOW | IBV_DEVICE_MEM_WINDOW_TYPE_2B;
    }
    // SAFETY: the caller passes a writable output pointer.
    unsafe { attr.write(limits) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_query_port(context: *mut ibv_context, port: u8, attr: *mut ibv_port_attr) -> c_int {
    let hca = lock();
    let Some(device) = hca.device_of(context).filter(|_| port == 1) else { return libc::EINVAL };
    let Device { up, addresses, .. } = hca.devices[device];
    // SAFETY: all zeros is a valid value for every field.
    let mut port_attr: ibv_port_attr = unsafe { MaybeUninit::zeroed().assume_init() };
    port_attr.state = if up { IBV_PORT_ACTIVE } else { IBV_PORT_DOWN };
    port_attr.max_mtu = IBV_MTU_4096;
    port_attr.active_mtu = IBV_MTU_4096;
    port_attr.gid_tbl_len = GIDS as c_int;
    port_attr.max_msg_sz = MAX_MESSAGE;
    port_attr.pkey_tbl_len = PKEYS as u16;
    port_attr.lid = addresses.lid;
    port_attr.active_width = 2;
    port_attr.active_speed = 32;
    // Physical port states: 5 is LinkUp, 3 is Disabled.
    port_attr.phys_state = if up { 5 } else { 3 };
    port_attr.link_layer = if addresses.lid == 0 { IBV_LINK_LAYER_ETHERNET } else { IBV_LINK_LAYER_INFINIBAND };
    // SAFETY: the caller passes a writable output pointer.
    unsafe { attr.write(port_attr) };
    0
}

/// The extended form of [`ibv_query_port`], which writes at most `len` bytes.
unsafe extern "C" fn query_port(context: *mut ibv_context, port: u8, attr: *mut ibv_port_attr, len: usize) -> c_int {
    let mut port_attr = MaybeUninit::<ibv_port_attr>::zeroed();
    // SAFETY: `port_attr` is a writable local.
    let errno = unsafe { ibv_query_port(context, port, port_attr.as_mut_ptr()) };
    if errno == 0 {
        let len = len.min(size_of::<ibv_port_attr>());
        // SAFETY: the caller's struct has at least `len` bytes.
        unsafe { ptr::copy_nonoverlapping(port_attr.as_ptr().cast::<u8>(), attr.cast::<u8>(), len) };
    }
    errno
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_query_gid(context: *mut ibv_context, port: u8, index: c_int, into: *mut ibv_gid) -> c_int {
    // SAFETY: the caller passes a writable output pointer.
    unsafe { entry(context, port, index, |addresses| &addresses.gids, into) }
}

/// Writes the P_Key in network byte order.
#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_query_pkey(context: *mut ibv_context, port: u8, index: c_int, into: *mut u16) -> c_int {
    // SAFETY: the caller passes a writable output pointer.
    let status = unsafe { entry(context, port, index, |addresses| &addresses.pkeys, into) };
    if status == 0 {
        // SAFETY: `into` is writable and was just initialized.
        unsafe { into.write(into.read().to_be()) };
    }
    status
}

/// Copies an entry of the port's GID table or P_Key table.
///
/// # Safety
/// `into` is writable.
unsafe fn entry<T: Copy>(
    context: *mut ibv_context,
    port: u8,
    index: c_int,
    table: fn(&Addresses) -> &[T],
    into: *mut T,
) -> c_int {
    let hca = lock();
    let addresses = hca.device_of(context).filter(|_| port == 1).map(|device| &hca.devices[device].addresses);
    let entry = addresses.and_then(|addresses| table(addresses).get(usize::try_from(index).ok()?));
    let Some(entry) = entry else {
        set_errno(libc::EINVAL);
        return -1;
    };
    // SAFETY: guaranteed by the caller.
    unsafe { into.write(*entry) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn _ibv_query_gid_ex(
    context: *mut ibv_context,
    port: u32,
    index: u32,
    entry: *mut ibv_gid_entry,
    flags: u32,
    len: usize,
) -> c_int {
    let hca = lock();
    let device = hca.device_of(context).filter(|_| port == 1 && flags == 0 && len >= size_of::<ibv_gid_entry>());
    let Some(device) = device.filter(|_| index < GIDS as u32) else { return libc::EINVAL };
    let addresses = &hca.devices[device].addresses;
    let Some(gid) = addresses.gid(index as u8) else { return libc::ENODATA };
    let gid_type = if addresses.lid == 0 { IBV_GID_TYPE_ROCE_V2 } else { IBV_GID_TYPE_IB };
    // Interface index 1 is the loopback interface, which exists on every machine.
    let found = ibv_gid_entry { gid, gid_index: index, port_num: 1, gid_type, ndev_ifindex: 1 };
    // SAFETY: the caller passes a writable output pointer.
    unsafe { entry.write(found) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_alloc_pd(context: *mut ibv_context) -> *mut ibv_pd {
    let mut hca = lock();
    if hca.device_of(context).is_none() {
        return fail_with(libc::EINVAL);
    }
    let inserted = hca.pds.insert(|handle| Pd { raw: Box::into_raw(Box::new(ibv_pd { context, handle })), objects: 0 });
    let Some(number) = inserted else { return fail_with(libc::ENOMEM) };
    hca.count_objects(context, 1);
    hca.pds.get(number).map_or(ptr::null_mut(), |pd| pd.raw)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_dealloc_pd(pd: *mut ibv_pd) -> c_int {
    // SAFETY: the caller passes a live `pd`.
    let (context, number) = unsafe { ((*pd).context, (*pd).handle) };
    let mut hca = lock();
    match hca.pds.get(number) {
        None => return libc::EINVAL,
        Some(pd) if pd.objects > 0 => return libc::EBUSY,
        Some(_) => {}
    }
    hca.pds.remove(number);
    hca.count_objects(context, -1);
    // SAFETY: `ibv_alloc_pd` allocated this box.
    drop(unsafe { Box::from_raw(pd) });
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_get_async_event(context: *mut ibv_context, event: *mut ibv_async_event) -> c_int {
    // SAFETY: the caller passes a live `context`.
    let fd = unsafe { (*context).async_fd };
    let taken = event_queue::next(fd, |hca| {
        let context = hca.contexts.iter_mut().find(|c| c.raw == context)?;
        let event = context.events.pop()?;
        if let Some(counts) = hca.event_counts(&event) {
            counts.taken += 1;
        }
        Some(event)
    });
    let Some(taken) = taken else { return -1 };
    // SAFETY: the caller passes a writable output pointer.
    unsafe { event.write(taken) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_ack_async_event(event: *mut ibv_async_event) {
    // SAFETY: the caller passes an event from `ibv_get_async_event`.
    let event = unsafe { *event };
    if let Some(counts) = lock().event_counts(&event) {
        counts.acknowledged += 1;
    }
    ACKNOWLEDGED.notify_all();
}

#[unsafe(no_mangle)]
extern "C" fn ibv_fork_init() -> c_int {
    0
}
