//! Fault injection and counters, exported as C symbols that tests look up by name. The fault functions take a device
//! index or a queue pair number, and return 0, or -1 if it does not exist.
#![allow(unsafe_code)]

use std::ffi::c_int;

use distkv_fabric::verbs::sys::*;

use crate::addresses::{Addresses, GIDS, PKEYS};
use crate::state::{Counts, Device, Hca, Key, lock};

fn change(device: c_int, change: impl FnOnce(&mut Hca, usize)) -> c_int {
    let mut hca = lock();
    match usize::try_from(device) {
        Ok(device) if device < hca.devices.len() => {
            change(&mut hca, device);
            hca.recheck_waiting = true;
            hca.progress();
            0
        }
        _ => -1,
    }
}

fn set(hca: &mut Hca, device: usize, set: impl FnOnce(&mut Device)) {
    set(&mut hca.devices[device]);
}

/// While `on`, drops all packets from and to the device, as if its cable were cut.
#[unsafe(no_mangle)]
extern "C" fn software_hca_cut(device: c_int, on: c_int) -> c_int {
    change(device, |hca, at| set(hca, at, |device| device.cut = on != 0))
}

/// While `on`, the device executes no work requests. Queued requests resume afterwards.
#[unsafe(no_mangle)]
extern "C" fn software_hca_hold(device: c_int, on: c_int) -> c_int {
    change(device, |hca, at| {
        set(hca, at, |device| device.held = on != 0);
        let held: Vec<u32> = hca.qps.iter().filter(|(_, qp)| qp.device == at).map(|(number, _)| number).collect();
        for number in held {
            hca.schedule(number);
        }
    })
}

/// While `on`, the device raises no asynchronous event when a peer's request puts a queue pair into the error state.
/// rxe (Soft-RoCE) behaves this way.
#[unsafe(no_mangle)]
extern "C" fn software_hca_silent(device: c_int, on: c_int) -> c_int {
    change(device, |hca, at| set(hca, at, |device| device.silent = on != 0))
}

/// While `on`, memory registration fails with `ENOMEM`, as it does above `RLIMIT_MEMLOCK`.
#[unsafe(no_mangle)]
extern "C" fn software_hca_full(device: c_int, on: c_int) -> c_int {
    change(device, |hca, at| set(hca, at, |device| device.full = on != 0))
}

/// Moves the device to a network of its own, which it shares with the devices that have the same `rail`.
#[unsafe(no_mangle)]
extern "C" fn software_hca_rail(device: c_int, rail: c_int) -> c_int {
    change(device, |hca, at| set(hca, at, |device| device.rail = rail as u8))
}

/// Returns the bytes that are registered with all devices.
#[unsafe(no_mangle)]
extern "C" fn software_hca_registered() -> u64 {
    lock().keys.iter().map(|(_, key)| if let Key::Region(region) = key { region.len } else { 0 }).sum()
}

/// Takes the device's port down or brings it up, and raises the port event on all its contexts.
#[unsafe(no_mangle)]
extern "C" fn software_hca_port(device: c_int, up: c_int) -> c_int {
    change(device, |hca, at| {
        if hca.devices[at].up != (up != 0) {
            set(hca, at, |device| device.up = up != 0);
            let event = if up != 0 { IBV_EVENT_PORT_ACTIVE } else { IBV_EVENT_PORT_ERR };
            raise_device_event(hca, at, event);
        }
    })
}

/// Sets the port's LID. A nonzero LID makes the link layer InfiniBand; 0 makes it Ethernet.
#[unsafe(no_mangle)]
extern "C" fn software_hca_lid(device: c_int, lid: c_int) -> c_int {
    readdress(device, IBV_EVENT_LID_CHANGE, |addresses, _| addresses.lid = lid as u16)
}

/// Replaces the port's GID table with a single GID at `index`. Each index yields a different GID.
#[unsafe(no_mangle)]
extern "C" fn software_hca_gid(device: c_int, index: c_int) -> c_int {
    readdress(device, IBV_EVENT_GID_CHANGE, |addresses, at| addresses.move_gid(at, index as usize % GIDS))
}

/// Sets the P_Key table to the default key plus one more. The low 16 bits of `pkey` are the key, and the high 16 bits
/// are its table index.
#[unsafe(no_mangle)]
extern "C" fn software_hca_pkey(device: c_int, pkey: c_int) -> c_int {
    readdress(device, IBV_EVENT_PKEY_CHANGE, |addresses, _| {
        addresses.add_pkey((pkey >> 16) as usize % PKEYS, pkey as u16)
    })
}

fn readdress(device: c_int, event: ibv_enum, to: impl FnOnce(&mut Addresses, usize)) -> c_int {
    change(device, |hca, at| {
        to(&mut hca.devices[at].addresses, at);
        raise_device_event(hca, at, event);
    })
}

/// Simulates a fatal device error: fails all of the device's queue pairs and raises `IBV_EVENT_DEVICE_FATAL`.
#[unsafe(no_mangle)]
extern "C" fn software_hca_break(device: c_int) -> c_int {
    change(device, |hca, at| {
        let broken: Vec<u32> = hca.qps.iter().filter(|(_, qp)| qp.device == at).map(|(number, _)| number).collect();
        for number in broken {
            hca.fail(number);
        }
        raise_device_event(hca, at, IBV_EVENT_DEVICE_FATAL);
    })
}

/// Raises `IBV_EVENT_QP_FATAL` for a queue pair and moves it to the error state.
#[unsafe(no_mangle)]
extern "C" fn software_hca_break_qp(number: u32) -> c_int {
    let mut hca = lock();
    if hca.qps.get(number).is_none() {
        return -1;
    }
    hca.raise_qp_event(number, IBV_EVENT_QP_FATAL);
    hca.fail(number);
    hca.progress();
    0
}

fn raise_device_event(hca: &mut Hca, device: usize, event_type: ibv_enum) {
    for context in hca.contexts.iter_mut().filter(|c| c.device == device) {
        context.events.push(ibv_async_event { element: ibv_async_element { port_num: 1 }, event_type });
    }
}

/// Returns the number of live verbs objects in this process, including contexts.
#[unsafe(no_mangle)]
extern "C" fn software_hca_living() -> u64 {
    let hca = lock();
    let tables = [hca.pds.len(), hca.keys.len(), hca.channels.len(), hca.cqs.len(), hca.srqs.len(), hca.qps.len()];
    (hca.contexts.len() + tables.iter().sum::<usize>()) as u64
}

/// Copies the process-wide operation counters to `counts`.
///
/// # Safety
/// `counts` is writable.
#[unsafe(no_mangle)]
unsafe extern "C" fn software_hca_counts(counts: *mut Counts) {
    // SAFETY: guaranteed by the caller.
    unsafe { counts.write(lock().counts) };
}
