//! Inboxes in GPU memory that the GPUs of other processes on this host can map, over NVLink if available. They are
//! shared as file descriptors through the CUDA virtual memory API. Between hosts, lanes use GPUDirect RDMA buffers
//! instead, which are also allocated here.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::Arc;

use cudarc::driver::{result, sys};
use distkv_compute::device::gpudirect::GpuDirectBuffer;
use distkv_compute::device::inbox::{DeviceInbox, InboxAllocator, InboxSize, PeerInbox};
use distkv_compute::device::mailbox::{Geometry, HEADER, LaneWords};
use distkv_compute::device::{DeviceError, DirectEndpoints, Result};
use distkv_fabric::GpuRange;
use distkv_kv::exchange::SLOTS;

use crate::driver::memory::ExportableMemory;
use crate::driver::queues::SharedStream;
use crate::driver::registered::Registered;
use crate::driver::{Context, NicWrites, Stream, failed};

const FILE: sys::CUmemAllocationHandleType = sys::CUmemAllocationHandleType::CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;

/// Allocates and imports inboxes on one GPU.
pub struct CudaInboxAllocator {
    context: Arc<Context>,
    /// Bytes of GPU memory that allocations must leave free.
    keep_free: usize,
}

impl CudaInboxAllocator {
    pub fn new(context: &Arc<Context>, keep_free: usize) -> Self {
        Self { context: context.clone(), keep_free }
    }

    /// The allocation properties of shareable GPU memory.
    fn properties(&self) -> sys::CUmemAllocationProp {
        sys::CUmemAllocationProp {
            type_: sys::CUmemAllocationType::CU_MEM_ALLOCATION_TYPE_PINNED,
            requestedHandleTypes: FILE,
            location: self.location(),
            win32HandleMetaData: std::ptr::null_mut(),
            allocFlags: sys::CUmemAllocationProp_st__bindgen_ty_1 {
                compressionType: 0,
                gpuDirectRDMACapable: 0,
                usage: 0,
                reserved: [0; 4],
            },
        }
    }

    fn location(&self) -> sys::CUmemLocation {
        let type_ = sys::CUmemLocationType::CU_MEM_LOCATION_TYPE_DEVICE;
        sys::CUmemLocation { type_, id: self.context.ordinal() }
    }

    /// Rounds `bytes` up to the allocation granularity.
    fn round_to_granularity(&self, bytes: usize) -> Result<usize> {
        let mut page = 0;
        let properties = self.properties();
        let flags = sys::CUmemAllocationGranularity_flags::CU_MEM_ALLOC_GRANULARITY_MINIMUM;
        // SAFETY: writes one integer to `page`.
        unsafe { sys::cuMemGetAllocationGranularity(&mut page, &properties, flags) }
            .result()
            .map_err(|e| failed("querying the GPU allocation granularity", e))?;
        Ok(bytes.next_multiple_of(page.max(1)))
    }

    /// Maps `memory` into this process, with read and write access for this GPU.
    fn map(&self, memory: Allocation, bytes: usize) -> Result<Mapped> {
        let mut address = 0;
        // SAFETY: only reserves an address range.
        unsafe { sys::cuMemAddressReserve(&mut address, bytes, 0, 0, 0) }
            .result()
            .map_err(|e| failed("reserving addresses for an inbox", e))?;
        let range = AddressRange { address, bytes };
        // SAFETY: the range was just reserved with this length; the driver checks the allocation's size.
        unsafe { sys::cuMemMap(address, bytes, 0, memory.0, 0) }
            .result()
            .map_err(|e| failed("mapping an inbox on the GPU", e))?;
        let mapped = Mapped { address, held: Some((range, memory)), context: self.context.clone() };
        let flags = sys::CUmemAccess_flags::CU_MEM_ACCESS_FLAGS_PROT_READWRITE;
        let access = sys::CUmemAccessDesc { location: self.location(), flags };
        // SAFETY: the range was just mapped.
        unsafe { sys::cuMemSetAccess(address, bytes, &access, 1) }
            .result()
            .map_err(|e| failed("enabling GPU access to an inbox", e))?;
        Ok(mapped)
    }
}

impl InboxAllocator for CudaInboxAllocator {
    fn allocate(&self, size: InboxSize) -> Result<Arc<dyn DeviceInbox>> {
        self.context.bind()?;
        let bytes = self.round_to_granularity(size.bytes())?;
        self.check_free_memory(bytes, "an inbox")?;
        let mut handle = 0;
        let properties = self.properties();
        // SAFETY: only allocates, and writes `handle`.
        unsafe { sys::cuMemCreate(&mut handle, bytes, &properties, 0) }
            .result()
            .map_err(|e| failed(&format!("allocating {:.1} MiB for an inbox", mib(bytes)), e))?;
        let memory = Allocation(handle);
        let mut file: c_int = -1;
        // SAFETY: for this handle type the driver writes an int.
        unsafe { sys::cuMemExportToShareableHandle((&raw mut file).cast(), handle, FILE, 0) }
            .result()
            .map_err(|e| failed("exporting an inbox on the GPU", e))?;
        if file < 0 {
            return Err(DeviceError::System(
                "exporting an inbox on the GPU: the driver returned no file descriptor".into(),
            ));
        }
        // SAFETY: the driver just opened this descriptor, and we own it.
        let file = unsafe { OwnedFd::from_raw_fd(file) };
        let memory = self.map(memory, bytes)?;
        let inbox = LocalInbox {
            stream: Stream::shared(&self.context, SharedStream::Gates)?,
            gates: size.slots_at(),
            file,
            memory,
        };
        // Probe that a stream can wait on a ready flag (gate) in this memory, before a lane depends on it.
        // SAFETY: the address is the first gate, which no peer knows yet, and the stream is synchronized below.
        unsafe { inbox.stream.try_gate(inbox.address())? };
        inbox.fill_gates(0)?;
        inbox.stream.synchronize()?;
        Ok(Arc::new(inbox))
    }

    fn import(&self, file: OwnedFd, size: InboxSize) -> Result<Arc<dyn DeviceInbox>> {
        self.context.bind()?;
        let mut handle = 0;
        let number = file.as_raw_fd() as usize as *mut c_void;
        // SAFETY: for this handle type the pointer value is the file descriptor, which the driver validates.
        unsafe { sys::cuMemImportFromShareableHandle(&mut handle, number, FILE) }.result().map_err(
            |e| match failed("importing another GPU's inbox", e) {
                // The driver refuses the import itself if the owning GPU is hidden (NVIDIA/nccl issues 1647 and 1948), and
                // only a later call if it merely lacks peer access.
                DeviceError::System(text) if e.0 == sys::CUresult::CUDA_ERROR_INVALID_DEVICE => {
                    DeviceError::HiddenPeer(text)
                }
                error => error,
            },
        )?;
        let memory = self.map(Allocation(handle), self.round_to_granularity(size.bytes())?)?;
        Ok(Arc::new(ImportedInbox(memory)))
    }

    fn allocate_gpudirect(&self, bytes: usize) -> Result<Arc<dyn GpuRange>> {
        self.context.bind()?;
        if self.context.properties().nic_writes == NicWrites::Unordered {
            return Err(DeviceError::Unsupported(
                "CUDA: this GPU may see a NIC's writes late, and the driver cannot flush them".into(),
            ));
        }
        self.check_free_memory(bytes, "a lane")?;
        Ok(Arc::new(ExportableMemory::new(&self.context, bytes, "a lane")?))
    }

    fn flush_nic_writes(&self) -> Result<()> {
        if self.context.properties().nic_writes != NicWrites::Flushed {
            return Ok(());
        }
        self.context.bind()?;
        let target = sys::CUflushGPUDirectRDMAWritesTarget::CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TARGET_CURRENT_CTX;
        let owner = sys::CUflushGPUDirectRDMAWritesScope::CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_OWNER;
        // SAFETY: takes two enums and uses the thread's context, which was just bound.
        unsafe { sys::cuFlushGPUDirectRDMAWrites(target, owner) }
            .result()
            .map_err(|e| failed("flushing a NIC's writes to the GPU", e))
    }
}

impl CudaInboxAllocator {
    /// Fails unless `bytes` can be allocated while leaving `keep_free`. `what` labels the allocation in the error.
    pub(super) fn check_free_memory(&self, bytes: usize, what: &str) -> Result<()> {
        if self.context.free_memory()? < self.keep_free + bytes {
            return Err(DeviceError::OutOfMemory(format!(
                "cannot allocate {:.1} MiB for {what} on the GPU",
                mib(bytes)
            )));
        }
        Ok(())
    }
}

fn mib(bytes: usize) -> f64 {
    bytes as f64 / (1 << 20) as f64
}

/// A physical allocation, created or imported.
struct Allocation(sys::CUmemGenericAllocationHandle);

impl Drop for Allocation {
    fn drop(&mut self) {
        // SAFETY: each handle is released once; the driver keeps the memory until it is unmapped.
        let _ = unsafe { sys::cuMemRelease(self.0) };
    }
}

/// A reserved range of virtual addresses.
struct AddressRange {
    address: u64,
    bytes: usize,
}

impl Drop for AddressRange {
    fn drop(&mut self) {
        // SAFETY: reserved once, and nothing is mapped there any more.
        let _ = unsafe { sys::cuMemAddressFree(self.address, self.bytes) };
    }
}

/// An allocation mapped at a device address.
struct Mapped {
    address: u64,
    /// `None` only during drop.
    held: Option<(AddressRange, Allocation)>,
    context: Arc<Context>,
}

impl Mapped {
    fn write_token(&self, token: u32) -> Result<()> {
        self.context.bind()?;
        let stream = Stream::shared(&self.context, SharedStream::Gates)?;
        // SAFETY: the address is the first gate, at which nothing waits before the offer has been accepted.
        unsafe { stream.write_word(self.address, token)? };
        stream.synchronize()
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        let held = self.held.take();
        self.context.defer_free(move || {
            if let Some((range, _memory)) = &held {
                // SAFETY: mapped once; the owner waited for all work that used it before dropping it.
                let _ = unsafe { sys::cuMemUnmap(range.address, range.bytes) };
            }
        });
    }
}

/// An inbox that this process allocated.
struct LocalInbox {
    /// Not a lane's stream, because that may be blocked waiting for the gates (ready flags).
    stream: Stream,
    /// Total size of the per-layer gates (ready flags) in bytes.
    gates: usize,
    file: OwnedFd,
    memory: Mapped,
}

impl LocalInbox {
    fn fill_gates(&self, byte: u8) -> Result<()> {
        self.stream.context().bind()?;
        // SAFETY: the gates are the first `self.gates` bytes of the mapping.
        unsafe { result::memset_d8_async(self.memory.address, byte, self.gates, self.stream.raw()) }
            .map_err(|e| failed("writing to an inbox on the GPU", e))
    }
}

impl DeviceInbox for LocalInbox {
    fn address(&self) -> u64 {
        self.memory.address
    }

    fn file(&self) -> Option<BorrowedFd<'_>> {
        Some(self.file.as_fd())
    }

    fn open_gates(&self) {
        // Any positive value opens a gate (ready flag), so filling with 0x01 bytes opens them all.
        if let Err(error) = self.fill_gates(1) {
            tracing::warn!(%error, "cannot set a lane's ready flags in GPU memory");
        }
    }

    fn write_token(&self, token: u32) -> Result<()> {
        self.memory.write_token(token)
    }

    fn take_token(&self) -> Result<u32> {
        self.stream.context().bind()?;
        let mut token = [0];
        // SAFETY: the first gate is within the mapping, and `token` outlives the copy, which is awaited below.
        unsafe { result::memcpy_dtoh_async(&mut token, self.memory.address, self.stream.raw()) }
            .map_err(|e| failed("reading an inbox on the GPU", e))?;
        self.stream.synchronize()?;
        self.fill_gates(0)?;
        self.stream.synchronize().map(|()| token[0])
    }
}

impl Drop for LocalInbox {
    fn drop(&mut self) {
        // A memset from `open_gates` may still be running.
        let _ = self.stream.context().bind().and_then(|()| self.stream.synchronize());
    }
}

/// A peer's inbox, mapped into this process.
struct ImportedInbox(Mapped);

impl DeviceInbox for ImportedInbox {
    fn address(&self) -> u64 {
        self.0.address
    }

    fn file(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn open_gates(&self) {}

    fn write_token(&self, token: u32) -> Result<()> {
        self.0.write_token(token)
    }

    fn take_token(&self) -> Result<u32> {
        Err(DeviceError::Unsupported("only the owner of an inbox can vouch for what it holds".into()))
    }
}

/// The device addresses of an inbox's message slots and gates (per-layer ready flags).
#[derive(Clone, Copy, Debug)]
pub struct InboxAddresses {
    slots: u64,
    gates: u64,
}

impl InboxAddresses {
    /// An inbox whose message slots and ready flags are in pinned host memory.
    pub fn on_host(slots: &Registered, words: &Registered) -> Self {
        Self::at(slots.address(0), words)
    }

    /// An inbox whose message slots are at device address `slots`, with its ready flags in pinned host memory.
    pub fn at(slots: u64, words: &Registered) -> Self {
        Self { slots, gates: words.address(LaneWords::gate_at(0)) }
    }

    /// An inbox whose message slots and ready flags are in GPU memory.
    pub fn on_device(inbox: &dyn DeviceInbox, size: InboxSize) -> Self {
        Self { slots: inbox.address() + size.slots_at() as u64, gates: inbox.address() }
    }

    /// The payload address of the message slot that `layer` uses.
    pub fn slot(&self, geometry: &Geometry, layer: usize) -> u64 {
        self.slots + (geometry.offset((layer % SLOTS) as u8) + HEADER) as u64
    }

    /// The address of a layer's gate (ready flag).
    pub fn gate(&self, layer: usize) -> u64 {
        self.gates + (layer * size_of::<u32>()) as u64
    }
}

/// A peer's inbox, kept accessible to this GPU.
pub struct MappedInbox {
    pub at: InboxAddresses,
    _memory: Memory,
}

enum Memory {
    Host { _registered: [Registered; 2] },
    Device { _inbox: Arc<dyn DeviceInbox> },
}

impl MappedInbox {
    pub fn new(context: &Arc<Context>, inbox: PeerInbox, size: InboxSize) -> Result<Self> {
        if !inbox.fits(size) {
            return Err(DeviceError::Unsupported("CUDA: the peer's inbox is too small for this lane".into()));
        }
        Ok(match inbox {
            PeerInbox::Host { slots, words } => {
                let registered = [Registered::new(context, &slots)?, Registered::new(context, &words)?];
                Self {
                    at: InboxAddresses::on_host(&registered[0], &registered[1]),
                    _memory: Memory::Host { _registered: registered },
                }
            }
            PeerInbox::Device(inbox) => {
                Self { at: InboxAddresses::on_device(&*inbox, size), _memory: Memory::Device { _inbox: inbox } }
            }
        })
    }
}

/// The creditor's and the debtor's inbox of a direct GPU-to-GPU lane, as the creditor's GPU addresses them.
pub struct JoinedInboxes {
    /// Receives queries; in host or GPU memory.
    pub inbox: InboxAddresses,
    /// The debtor's inbox, which receives partials.
    pub peer: MappedInbox,
    pub geometry: Geometry,
    /// The creditor's synchronization flags, which also keep its inbox in GPU memory alive.
    pub words: Arc<LaneWords>,
    /// If set, the rows are in this buffer's inbox and outbox, and `inbox` and `peer` provide only the gates.
    pub gpudirect: Option<Arc<GpuDirectBuffer>>,
    /// Keeps the host inbox alive and the synchronization flags registered with CUDA.
    _host: (Arc<distkv_fabric::Memory>, Registered),
}

impl JoinedInboxes {
    /// Maps the creditor's and the debtor's inbox. The creditor's host inbox must already be registered with CUDA.
    pub fn new(context: &Arc<Context>, endpoints: DirectEndpoints) -> Result<Self> {
        let DirectEndpoints { geometry, inbox, words, peer_inbox: peer, .. } = endpoints;
        let size = InboxSize { layers: words.layers(), geometry, ring: 0 };
        let registered = Registered::new(context, words.memory())?;
        Ok(Self {
            inbox: match words.device_inbox() {
                Some(inbox) => InboxAddresses::on_device(&**inbox, size),
                None => InboxAddresses::at(inbox.as_ptr() as u64, &registered),
            },
            peer: MappedInbox::new(context, peer, size)?,
            geometry,
            words,
            gpudirect: None,
            _host: (inbox, registered),
        })
    }

    /// The device addresses of a layer's queries and partials.
    pub fn addresses(&self, layer: usize) -> (u64, u64) {
        let slot = (layer % SLOTS) as u8;
        match &self.gpudirect {
            Some(buffer) => {
                (buffer.address(buffer.size().inbox_at(slot)), buffer.address(buffer.size().outbox_at(slot)))
            }
            None => (self.inbox.slot(&self.geometry, layer), self.peer.at.slot(&self.geometry, layer)),
        }
    }
}
