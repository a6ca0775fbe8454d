//! RAII wrappers for device contexts, protection domains and memory regions. A memory region keeps its memory and
//! protection domain alive, and a protection domain keeps its context alive.
#![allow(unsafe_code)]

use std::any::Any;
use std::ffi::CStr;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::path::Path;
use std::ptr::NonNull;
use std::sync::Arc;

use crate::verbs::sys::{self, Lib, ibv_context, ibv_device, ibv_mr, ibv_pd};
use crate::{Error, Memory, Result};

use super::gid::{Gid, GidKind};
use super::gpu_direct::DmabufSupport;
use super::{LinkLayer, Pkey, Port, PortState, Transport, mtu_bytes};

/// The result of `ibv_get_device_list`. Its device pointers are valid until it is dropped.
struct List {
    lib: &'static Lib,
    first: NonNull<*mut ibv_device>,
    len: usize,
}

impl List {
    fn new(lib: &'static Lib) -> Result<Self> {
        let mut len = 0;
        // SAFETY: `len` is valid for writes.
        let first = unsafe { (lib.ibv_get_device_list)(&raw mut len) };
        match NonNull::new(first) {
            Some(first) => Ok(Self { lib, first, len: usize::try_from(len).unwrap_or(0) }),
            None => {
                let error = io::Error::last_os_error();
                let reason = match error.raw_os_error() {
                    Some(libc::ENOSYS) => "the kernel has no RDMA support: load the ib_uverbs module".to_string(),
                    _ => format!("cannot list the RDMA devices: {error}"),
                };
                Err(unavailable(reason))
            }
        }
    }

    /// Each device's name, pointer and transport type.
    fn devices(&self) -> impl Iterator<Item = (String, *mut ibv_device, Transport)> + '_ {
        (0..self.len).filter_map(|i| {
            // SAFETY: the list has `len` entries.
            let device = unsafe { *self.first.as_ptr().add(i) };
            if device.is_null() {
                return None;
            }
            // SAFETY: the device belongs to this list, which is alive.
            let (name, kind) = unsafe { ((self.lib.ibv_get_device_name)(device), (*device).transport_type) };
            if name.is_null() {
                return None;
            }
            // SAFETY: `name` is a C string that lives as long as the list.
            let name = unsafe { CStr::from_ptr(name) }.to_string_lossy().into_owned();
            Some((name, device, Transport::from_raw(kind)))
        })
    }
}

impl Drop for List {
    fn drop(&mut self) {
        // SAFETY: returned by `ibv_get_device_list`. Opened devices stay valid after the list is freed.
        unsafe { (self.lib.ibv_free_device_list)(self.first.as_ptr()) };
    }
}

/// The name and transport type of each RDMA device.
pub fn names(lib: &'static Lib) -> Result<Vec<(String, Transport)>> {
    Ok(List::new(lib)?.devices().map(|(name, _, transport)| (name, transport)).collect())
}

/// An open RDMA device.
pub struct Context {
    lib: &'static Lib,
    raw: NonNull<ibv_context>,
    name: String,
}

// SAFETY: libibverbs is thread-safe, including for concurrent calls on one object.
unsafe impl Send for Context {}
// SAFETY: libibverbs allows concurrent calls on one context.
unsafe impl Sync for Context {}

impl Context {
    pub fn open(lib: &'static Lib, name: &str) -> Result<Arc<Self>> {
        let list = List::new(lib)?;
        let found = list.devices().find(|(other, ..)| other == name);
        let (_, device, _) = found.ok_or_else(|| unavailable(format!("RDMA device {name} not found")))?;
        // SAFETY: the device belongs to `list`, which is alive.
        let raw = unsafe { (lib.ibv_open_device)(device) };
        let raw = NonNull::new(raw).ok_or_else(|| {
            let error = io::Error::last_os_error();
            unavailable(format!("cannot open {name}: {error}; check the permissions of /dev/infiniband/uverbs*"))
        })?;
        Ok(Arc::new(Self { lib, raw, name: name.to_string() }))
    }

    /// The device name, such as `mlx5_0`.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn lib(&self) -> &'static Lib {
        self.lib
    }

    /// The raw pointer, valid while `self` lives.
    pub fn raw(&self) -> *mut ibv_context {
        self.raw.as_ptr()
    }

    /// The device's capabilities and limits.
    pub fn attributes(&self) -> Result<sys::ibv_device_attr> {
        let mut attributes = MaybeUninit::zeroed();
        // SAFETY: the context is open, and `attributes` is valid for writes.
        let status = unsafe { (self.lib.ibv_query_device)(self.raw(), attributes.as_mut_ptr()) };
        check("querying an RDMA device", status)?;
        // SAFETY: all fields are integers, zeroed and then filled.
        Ok(unsafe { attributes.assume_init() })
    }

    fn port_attributes(&self, number: u8) -> Result<sys::ibv_port_attr> {
        let mut attributes = MaybeUninit::zeroed();
        // SAFETY: the context is open, and `attributes` is valid for writes.
        let status = unsafe { sys::query_port(self.lib, self.raw(), number, attributes.as_mut_ptr()) };
        check("querying a port", status)?;
        // SAFETY: all fields are integers, zeroed and then filled.
        Ok(unsafe { attributes.assume_init() })
    }

    /// The port's maximum message size in bytes.
    pub fn max_message(&self, number: u8) -> Result<u64> {
        Ok(self.port_attributes(number)?.max_msg_sz.into())
    }

    /// Queries a port (numbered from 1), including its GID and P_Key tables.
    pub fn port(&self, number: u8, sysfs: &Path) -> Result<Port> {
        let attributes = self.port_attributes(number)?;
        let link = LinkLayer::from_raw(attributes.link_layer);
        let port_dir = sysfs.join("class/infiniband").join(&self.name).join("ports").join(number.to_string());
        // A queue pair's `sgid_index` has 8 bits.
        let entries = attributes.gid_tbl_len.clamp(0, 256);
        let gids = (0..=u8::MAX).take(entries as usize).filter_map(|index| self.gid(number, index, link, &port_dir));
        let pkeys = (0..attributes.pkey_tbl_len.into()).map(|index| self.pkey(number, index));
        let rate = std::fs::read_to_string(port_dir.join("rate")).ok();
        Ok(Port {
            number,
            state: PortState::from_raw(attributes.state),
            link,
            mtu: mtu_bytes(attributes.active_mtu),
            lid: attributes.lid,
            grh_required: attributes.flags & sys::IBV_QPF_GRH_REQUIRED != 0,
            gigabits: rate.and_then(|text| super::parse_rate(&text)),
            gids: gids.collect(),
            pkeys: pkeys.collect(),
        })
    }

    /// Returns the P_Key at `index`, or the invalid P_Key 0 if the query fails.
    fn pkey(&self, port: u8, index: i32) -> Pkey {
        let mut pkey = 0;
        // SAFETY: the context is open, and `pkey` is valid for writes.
        match unsafe { (self.lib.ibv_query_pkey)(self.raw(), port, index, &raw mut pkey) } {
            0 => Pkey(u16::from_be(pkey)),
            _ => Pkey(0),
        }
    }

    /// Returns the GID at `index`, unless the entry is empty or of an unknown type.
    fn gid(&self, port: u8, index: u8, link: LinkLayer, port_dir: &Path) -> Option<Gid> {
        if let Some(query) = self.lib._ibv_query_gid_ex {
            let mut entry = sys::ibv_gid_entry::default();
            let size = size_of::<sys::ibv_gid_entry>();
            // SAFETY: the context is open, and `entry` is valid for writes of `size` bytes.
            let status = unsafe { query(self.raw(), port.into(), index.into(), &raw mut entry, 0, size) };
            if status == 0 {
                let kind = GidKind::from_raw(entry.gid_type)?;
                return Some(Gid { index, raw: entry.gid, kind, interface: entry.ndev_ifindex }).filter(in_use);
            }
            // `ENODATA` means an empty GID table entry. Any other error means that the kernel lacks the extended GID
            // query, so fall back to sysfs.
            if status == libc::ENODATA {
                return None;
            }
        }
        let mut raw = sys::ibv_gid::default();
        // SAFETY: the context is open, and `raw` is valid for writes.
        if unsafe { (self.lib.ibv_query_gid)(self.raw(), port, index.into(), &raw mut raw) } != 0 {
            return None;
        }
        let kind = std::fs::read_to_string(port_dir.join("gid_attrs/types").join(index.to_string()));
        let netdev = std::fs::read_to_string(port_dir.join("gid_attrs/ndevs").join(index.to_string()));
        let ifindex =
            |name: String| std::fs::read_to_string(format!("{}/class/net/{}/ifindex", super::SYSFS, name.trim()));
        let interface = netdev.and_then(ifindex).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        Some(Gid { index, raw, kind: GidKind::from_sysfs(&kind.ok()?, link)?, interface }).filter(in_use)
    }
}

fn in_use(gid: &Gid) -> bool {
    gid.raw != sys::ibv_gid::default()
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: opened by `open`. Child objects keep the context alive, so none is left.
        let status = unsafe { (self.lib.ibv_close_device)(self.raw()) };
        if status != 0 {
            tracing::warn!(device = self.name, status, "closing an RDMA device failed");
        }
    }
}

/// A protection domain.
pub struct Pd {
    context: Arc<Context>,
    raw: NonNull<ibv_pd>,
}

// SAFETY: libibverbs objects may be used from any thread.
unsafe impl Send for Pd {}
// SAFETY: libibverbs allows concurrent calls on one protection domain.
unsafe impl Sync for Pd {}

impl Pd {
    pub fn new(context: &Arc<Context>) -> Result<Arc<Self>> {
        // SAFETY: the context is open.
        let raw = unsafe { (context.lib.ibv_alloc_pd)(context.raw()) };
        let raw = NonNull::new(raw).ok_or_else(|| last_error("allocating a protection domain"))?;
        Ok(Arc::new(Self { context: Arc::clone(context), raw }))
    }

    pub fn context(&self) -> &Arc<Context> {
        &self.context
    }

    /// The raw pointer, valid while `self` lives.
    pub fn raw(&self) -> *mut ibv_pd {
        self.raw.as_ptr()
    }

    /// Probes for dmabuf support by registering an invalid descriptor.
    pub fn dmabuf(&self) -> DmabufSupport {
        match self.register_dmabuf_raw(-1, 0, 4096, 0, sys::IBV_ACCESS_LOCAL_WRITE) {
            Err(None) => DmabufSupport::No { reason: "dmabuf needs libibverbs from rdma-core 34 or later".into() },
            Err(Some(error)) => DmabufSupport::from_errno(error.raw_os_error().unwrap_or(0)),
            Ok(mr) => {
                // SAFETY: `mr` was just registered and is unused.
                unsafe { (self.context.lib.ibv_dereg_mr)(mr.as_ptr()) };
                DmabufSupport::No { reason: "the driver accepted an invalid dmabuf descriptor".into() }
            }
        }
    }

    /// `Err(None)` means that libibverbs lacks `ibv_reg_dmabuf_mr`.
    fn register_dmabuf_raw(
        &self,
        fd: RawFd,
        offset: u64,
        len: usize,
        address: u64,
        access: u32,
    ) -> std::result::Result<NonNull<ibv_mr>, Option<io::Error>> {
        let register = self.context.lib.ibv_reg_dmabuf_mr.ok_or(None)?;
        // SAFETY: the kernel checks the descriptor and the range.
        let mr = unsafe { register(self.raw(), offset, len, address, fd, access as i32) };
        NonNull::new(mr).ok_or_else(|| Some(io::Error::last_os_error()))
    }
}

impl Drop for Pd {
    fn drop(&mut self) {
        // SAFETY: allocated by `new`. Child objects keep the protection domain alive, so none is left.
        let status = unsafe { (self.context.lib.ibv_dealloc_pd)(self.raw()) };
        if status != 0 {
            tracing::warn!(device = self.context.name, status, "freeing a protection domain failed");
        }
    }
}

/// The access rights of a memory region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MrAccess {
    /// The source of local writes, or a receive buffer.
    Local,
    /// Also writable by any peer that has the rkey.
    RemoteWrite,
    /// Writable by peers only through memory windows, not with the region's own rkey.
    Windows,
}

impl MrAccess {
    fn flags(self) -> u32 {
        // Relaxed ordering is safe because receivers wait for completions and never depend on the order in which a
        // write's bytes arrive.
        let base = sys::IBV_ACCESS_LOCAL_WRITE | sys::IBV_ACCESS_RELAXED_ORDERING;
        match self {
            Self::Local => base,
            Self::RemoteWrite => base | sys::IBV_ACCESS_REMOTE_WRITE,
            Self::Windows => base | sys::IBV_ACCESS_MW_BIND,
        }
    }
}

/// A memory region.
pub struct Mr {
    pd: Arc<Pd>,
    raw: NonNull<ibv_mr>,
    address: u64,
    len: usize,
    on_gpu: bool,
    _owner: Arc<dyn Any + Send + Sync>,
}

// SAFETY: libibverbs objects may be used from any thread.
unsafe impl Send for Mr {}
// SAFETY: libibverbs allows concurrent calls on one memory region.
unsafe impl Sync for Mr {}

impl Mr {
    /// Registers all of `memory` at its virtual address. The pages stay pinned until the region is dropped.
    pub fn register(pd: &Arc<Pd>, memory: &Arc<Memory>, access: MrAccess) -> Result<Self> {
        let owner: Arc<dyn Any + Send + Sync> = Arc::clone(memory) as _;
        // SAFETY: the memory is mapped for `len` bytes while `owner` lives.
        unsafe { Self::register_raw(pd, memory.as_ptr(), memory.len(), access, owner) }
    }

    /// Registers `len` bytes at `start`: host memory or, with nvidia-peermem, GPU memory.
    ///
    /// # Safety
    /// For as long as `owner` lives, the range stays valid and no part of it is borrowed by code that expects it not to
    /// change.
    pub unsafe fn register_raw(
        pd: &Arc<Pd>,
        start: *mut u8,
        len: usize,
        access: MrAccess,
        owner: Arc<dyn Any + Send + Sync>,
    ) -> Result<Self> {
        let address = start.addr() as u64;
        // SAFETY: the caller guarantees that the range stays valid, and the `Mr` keeps `owner` alive.
        let raw = unsafe { (pd.context.lib.ibv_reg_mr_iova2)(pd.raw(), start.cast(), len, address, access.flags()) };
        let raw = NonNull::new(raw).ok_or_else(|| registration_error(&io::Error::last_os_error(), len))?;
        Ok(Self { pd: Arc::clone(pd), raw, address, len, on_gpu: false, _owner: owner })
    }

    /// Registers `len` bytes of a dmabuf from `offset`. `address` is the IOVA that work requests use for the first
    /// byte.
    pub fn register_dmabuf(
        pd: &Arc<Pd>,
        dmabuf: BorrowedFd<'_>,
        offset: u64,
        len: usize,
        address: u64,
        access: MrAccess,
        owner: Arc<dyn Any + Send + Sync>,
    ) -> Result<Self> {
        // `ibv_reg_dmabuf_mr` does not drop optional flags that an old kernel rejects, so retry without relaxed
        // ordering.
        let flags = access.flags() & !sys::IBV_ACCESS_RELAXED_ORDERING;
        let registered = pd
            .register_dmabuf_raw(dmabuf.as_raw_fd(), offset, len, address, access.flags())
            .or_else(|_| pd.register_dmabuf_raw(dmabuf.as_raw_fd(), offset, len, address, flags));
        let raw = registered.map_err(|error| match error {
            Some(error) => registration_error(&error, len),
            None => unavailable("dmabuf needs libibverbs from rdma-core 34 or later".into()),
        })?;
        Ok(Self { pd: Arc::clone(pd), raw, address, len, on_gpu: true, _owner: owner })
    }

    /// Marks a region that was registered by address as GPU memory.
    pub fn mark_gpu(mut self) -> Self {
        self.on_gpu = true;
        self
    }

    /// Returns true for GPU memory, which the CPU must not access.
    #[inline]
    pub fn is_on_gpu(&self) -> bool {
        self.on_gpu
    }

    /// The key for local work requests.
    pub fn lkey(&self) -> u32 {
        // SAFETY: the memory region is alive.
        unsafe { (*self.raw.as_ptr()).lkey }
    }

    /// The key for a peer's work requests.
    pub fn rkey(&self) -> u32 {
        // SAFETY: the memory region is alive.
        unsafe { (*self.raw.as_ptr()).rkey }
    }

    /// The address of the first byte, as used in work requests.
    pub fn address(&self) -> u64 {
        self.address
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn pd(&self) -> &Arc<Pd> {
        &self.pd
    }

    /// The raw pointer, valid while `self` lives.
    pub fn raw(&self) -> *mut ibv_mr {
        self.raw.as_ptr()
    }
}

impl Drop for Mr {
    fn drop(&mut self) {
        // SAFETY: registered by this value's constructor. The memory's owner is dropped afterwards.
        let status = unsafe { (self.pd.context.lib.ibv_dereg_mr)(self.raw()) };
        if status != 0 {
            tracing::warn!(device = self.pd.context.name, status, "deregistering memory failed");
        }
    }
}

fn unavailable(reason: String) -> Error {
    Error::Unavailable { transport: "verbs", reason }
}

fn last_error(what: &'static str) -> Error {
    Error::os(what, io::Error::last_os_error())
}

/// Converts the return value of a libibverbs function: 0, an errno, or −1 with `errno` set.
#[inline]
pub fn check(what: &'static str, status: i32) -> Result<()> {
    match status {
        0 => Ok(()),
        errno @ 1.. => Err(Error::os(what, io::Error::from_raw_os_error(errno))),
        _ => Err(last_error(what)),
    }
}

/// Builds the error for a failed registration, with a hint about the usual cause, `RLIMIT_MEMLOCK`.
fn registration_error(error: &io::Error, len: usize) -> Error {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Memlock).current;
    let hint = match (error.raw_os_error(), limit) {
        (Some(libc::ENOMEM | libc::EAGAIN | libc::EPERM), Some(limit)) => {
            format!(" ({len} bytes; the limit on locked memory is {limit}: raise it with ulimit -l or LimitMEMLOCK=)")
        }
        _ => format!(" ({len} bytes)"),
    };
    Error::os("registering memory", format!("{error}{hint}"))
}
