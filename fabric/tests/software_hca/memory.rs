//! Memory regions, memory windows, and lkey and rkey checks.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_uint, c_void};
use std::fs::File;
use std::mem::ManuallyDrop;
use std::os::fd::FromRawFd;
use std::os::unix::fs::FileExt;
use std::ptr;

use distkv_fabric::verbs::sys::*;

use crate::state::{Bind, Bound, Hca, Key, Region, Settings, Window, fail_with, lock};

/// Access flags that a device may ignore (`IBV_ACCESS_OPTIONAL_RANGE`).
const OPTIONAL: c_uint = 0x3ff0_0000;
/// Supported access flags.
const KNOWN: c_uint = IBV_ACCESS_LOCAL_WRITE
    | IBV_ACCESS_REMOTE_WRITE
    | IBV_ACCESS_REMOTE_READ
    | IBV_ACCESS_REMOTE_ATOMIC
    | IBV_ACCESS_MW_BIND;
const REMOTE_MODIFY: c_uint = IBV_ACCESS_REMOTE_WRITE | IBV_ACCESS_REMOTE_ATOMIC;

/// A range of this process's memory, as `(address, length)`.
pub type Segment = (usize, usize);

/// Returns true if the whole range is mapped, so that a real device could pin it.
fn mapped(address: usize, len: usize) -> bool {
    const PAGE: usize = 4096;
    let mut residency = [0u8; PAGE];
    let end = address + len;
    (address & !(PAGE - 1)..end).step_by(PAGE * residency.len()).all(|start| {
        let len = (end - start).min(PAGE * residency.len());
        // SAFETY: `residency` has one byte per page of the range. `mincore` accepts unmapped ranges.
        unsafe { libc::mincore(ptr::without_provenance_mut(start), len, residency.as_mut_ptr()) == 0 }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_reg_mr_iova2(
    pd: *mut ibv_pd,
    address: *mut c_void,
    length: usize,
    iova: u64,
    access: c_uint,
) -> *mut ibv_mr {
    let access = access & !OPTIONAL;
    let writable = access & IBV_ACCESS_LOCAL_WRITE != 0;
    let overflows = iova.checked_add(length as u64).is_none() || address.addr().checked_add(length).is_none();
    if access & !KNOWN != 0 || length == 0 || overflows || (access & REMOTE_MODIFY != 0 && !writable) {
        return fail_with(libc::EINVAL);
    }
    if !mapped(address.addr(), length) {
        return fail_with(libc::EFAULT);
    }
    // SAFETY: the caller passes a live `pd`.
    let (context, domain) = unsafe { ((*pd).context, (*pd).handle) };
    let mut hca = lock();
    if hca.pds.get(domain).is_none() {
        return fail_with(libc::EINVAL);
    }
    if hca.device_of(context).is_some_and(|device| hca.devices[device].full) {
        return fail_with(libc::ENOMEM);
    }
    let inserted = hca.keys.insert(|handle| {
        let key = handle << 8 | 0x5a;
        let mr = ibv_mr { context, pd, addr: address, length, handle, lkey: key, rkey: key };
        let raw = Box::into_raw(Box::new(mr));
        let host = address.expose_provenance();
        Key::Region(Region { raw, pd: domain, key, host, iova, len: length as u64, access, windows: 0 })
    });
    let raw = match inserted.and_then(|number| hca.keys.get(number)) {
        Some(Key::Region(region)) => region.raw,
        _ => return fail_with(libc::ENOMEM),
    };
    hca.count_pd_objects(pd, 1);
    raw
}

/// Magic number at the start of a dmabuf from the software GPU (`tests/fake_cuda/`). The host address and the length
/// of the memory follow it.
const DMABUF_MAGIC: &[u8; 8] = b"gpu-mem\0";

/// Returns the address and length of the memory behind a dmabuf, or an errno if `fd` is not such a dmabuf.
fn dmabuf_range(fd: c_int) -> Result<(usize, usize), c_int> {
    // SAFETY: the descriptor is only read during this call and is not closed here. If it is invalid, the read fails.
    let file = ManuallyDrop::new(unsafe { File::from_raw_fd(fd) });
    let mut header = [0; 24];
    file.read_exact_at(&mut header, 0).map_err(|error| error.raw_os_error().unwrap_or(libc::EINVAL))?;
    let word = |at: usize| usize::from_ne_bytes(std::array::from_fn(|i| header[at + i]));
    if header.starts_with(DMABUF_MAGIC) { Ok((word(8), word(16))) } else { Err(libc::EINVAL) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_reg_dmabuf_mr(
    pd: *mut ibv_pd,
    offset: u64,
    length: usize,
    iova: u64,
    fd: c_int,
    access: c_int,
) -> *mut ibv_mr {
    if !Settings::get().dmabufs {
        return fail_with(libc::EOPNOTSUPP);
    }
    if fd < 0 {
        return fail_with(libc::EBADF);
    }
    let access = access as c_uint;
    match dmabuf_range(fd) {
        Err(errno) => fail_with(errno),
        Ok(_) if length > Settings::get().bar_bytes => fail_with(libc::ENOMEM),
        // Real devices do not support memory windows on dmabuf regions.
        Ok(_) if access & IBV_ACCESS_MW_BIND != 0 => fail_with(libc::EOPNOTSUPP),
        Ok((_, size)) if offset.checked_add(length as u64).is_none_or(|end| end > size as u64) => {
            fail_with(libc::EINVAL)
        }
        // SAFETY: the caller passes a live `pd`, and the range is within the software GPU's allocation.
        Ok((start, _)) => unsafe {
            ibv_reg_mr_iova2(pd, ptr::with_exposed_provenance_mut(start + offset as usize), length, iova, access)
        },
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn ibv_dereg_mr(mr: *mut ibv_mr) -> c_int {
    // SAFETY: the caller passes a live `mr`.
    let (pd, number) = unsafe { ((*mr).pd, (*mr).handle) };
    let mut hca = lock();
    match hca.keys.get(number) {
        Some(Key::Region(region)) if region.windows > 0 => return libc::EBUSY,
        Some(Key::Region(region)) if region.raw == mr => {}
        _ => return libc::EINVAL,
    }
    hca.keys.remove(number);
    hca.count_pd_objects(pd, -1);
    // SAFETY: `ibv_reg_mr_iova2` allocated this box.
    drop(unsafe { Box::from_raw(mr) });
    0
}

pub unsafe extern "C" fn alloc_mw(pd: *mut ibv_pd, kind: ibv_enum) -> *mut ibv_mw {
    if kind != IBV_MW_TYPE_2 {
        return fail_with(libc::EOPNOTSUPP);
    }
    // SAFETY: the caller passes a live `pd`.
    let (context, domain) = unsafe { ((*pd).context, (*pd).handle) };
    let mut hca = lock();
    let inserted = hca.keys.insert(|handle| {
        let key = handle << 8 | 0xff;
        let raw = Box::into_raw(Box::new(ibv_mw { context, pd, rkey: key, handle, r#type: kind }));
        Key::Window(Window { raw, pd: domain, key, bound: None })
    });
    let raw = match inserted.and_then(|number| hca.keys.get(number)) {
        Some(Key::Window(window)) => window.raw,
        _ => return fail_with(libc::ENOMEM),
    };
    hca.count_pd_objects(pd, 1);
    raw
}

pub unsafe extern "C" fn dealloc_mw(mw: *mut ibv_mw) -> c_int {
    // SAFETY: the caller passes a live `mw`.
    let (pd, number) = unsafe { ((*mw).pd, (*mw).handle) };
    let mut hca = lock();
    let bound = match hca.keys.get(number) {
        Some(Key::Window(window)) if window.raw == mw => window.bound,
        _ => return libc::EINVAL,
    };
    hca.keys.remove(number);
    if let Some(Key::Region(region)) = bound.and_then(|bound| hca.keys.get_mut(bound.region)) {
        region.windows -= 1;
    }
    hca.count_pd_objects(pd, -1);
    // SAFETY: `alloc_mw` allocated this box.
    drop(unsafe { Box::from_raw(mw) });
    0
}

/// Returns true if the range `address`, `len` is contained in the range `start`, `size`.
fn within(address: u64, len: u64, (start, size): (u64, u64)) -> bool {
    address >= start && address.checked_add(len).is_some_and(|end| end <= start + size)
}

impl Region {
    fn segment(&self, address: u64, len: u64) -> Option<Segment> {
        let inside = within(address, len, (self.iova, self.len));
        inside.then(|| (self.host + (address - self.iova) as usize, len as usize))
    }
}

impl Hca {
    /// Adjusts the number of objects that belong to a protection domain and to its context.
    pub fn count_pd_objects(&mut self, pd: *mut ibv_pd, change: isize) {
        // SAFETY: a protection domain stays alive while it has objects.
        let (context, number) = unsafe { ((*pd).context, (*pd).handle) };
        if let Some(pd) = self.pds.get_mut(number) {
            pd.objects = pd.objects.wrapping_add_signed(change);
        }
        self.count_objects(context, change);
    }

    /// Resolves a scatter/gather entry through its lkey. Returns `None` on a protection error.
    pub fn resolve_lkey(&self, pd: u32, sge: &ibv_sge, write: bool) -> Option<Segment> {
        match self.keys.get(sge.lkey >> 8) {
            Some(Key::Region(region))
                if region.key == sge.lkey
                    && region.pd == pd
                    && (!write || region.access & IBV_ACCESS_LOCAL_WRITE != 0) =>
            {
                region.segment(sge.addr, u64::from(sge.length))
            }
            _ => None,
        }
    }

    /// Resolves the target of an RDMA WRITE that arrives on queue pair `qp`. Returns `None` if the rkey forbids it.
    pub fn resolve_rkey(&self, qp: u32, rkey: u32, address: u64, len: u64) -> Option<Segment> {
        let pd = self.qps.get(qp)?.pd;
        match self.keys.get(rkey >> 8)? {
            Key::Region(region) => {
                let allowed = region.key == rkey && region.pd == pd && region.access & IBV_ACCESS_REMOTE_WRITE != 0;
                allowed.then(|| region.segment(address, len)).flatten()
            }
            Key::Window(window) => {
                let bound = window.bound.filter(|bound| bound.qp == qp && window.key == rkey && window.pd == pd)?;
                let inside = within(address, len, (bound.address, bound.len));
                match self.keys.get(bound.region) {
                    Some(Key::Region(region)) if inside && bound.access & IBV_ACCESS_REMOTE_WRITE != 0 => {
                        region.segment(address, len)
                    }
                    _ => None,
                }
            }
        }
    }

    /// Binds a memory window to a queue pair. Returns `None` if the bind is invalid.
    pub fn bind(&mut self, qp: u32, bind: &Bind) -> Option<()> {
        let pd = self.qps.get(qp)?.pd;
        let Some(Key::Region(region)) = self.keys.get(bind.region) else { return None };
        let modifies = bind.access & REMOTE_MODIFY != 0;
        let allowed = region.pd == pd
            && region.access & IBV_ACCESS_MW_BIND != 0
            && (!modifies || region.access & IBV_ACCESS_LOCAL_WRITE != 0)
            && bind.len > 0
            && within(bind.address, bind.len, (region.iova, region.len));
        let Some(Key::Window(window)) = self.keys.get_mut(bind.window) else { return None };
        // A type 2 window can be bound only once, and the new rkey must differ from the old one in its tag.
        let fresh = window.bound.is_none() && window.key >> 8 == bind.rkey >> 8 && window.key != bind.rkey;
        if !allowed || window.pd != pd || !fresh {
            return None;
        }
        window.key = bind.rkey;
        let region = bind.region;
        let address = bind.address;
        let len = bind.len;
        let access = bind.access;
        window.bound = Some(Bound { qp, region, address, len, access });
        if let Some(Key::Region(region)) = self.keys.get_mut(region) {
            region.windows += 1;
        }
        Some(())
    }
}
