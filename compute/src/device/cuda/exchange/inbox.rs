//! Inboxes in the GPU's own memory, which GPUs of other processes on this host reach too, over
//! NVLink where there is one. The driver gives a file for such memory, and takes it back from
//! whoever has it. Between hosts there are rooms, which the network's adapters reach.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::Arc;

use cudarc::driver::{result, sys};
use distkv_fabric::GpuRange;

use crate::device::cuda::driver::memory::{Reached, WholePages};
use crate::device::cuda::driver::{Context, NicWrites, Stream, failed};
use crate::device::inbox::{DeviceInbox, InboxMaker, InboxSize, PeerInbox};
use crate::device::mailbox::{Geometry, HEADER, LaneWords};
use crate::device::{DeviceError, DirectEnds, Result};
use crate::kv::exchange::SLOTS;

const FILE: sys::CUmemAllocationHandleType = sys::CUmemAllocationHandleType::CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;

/// Makes inboxes on one GPU.
pub struct Inboxes {
    context: Arc<Context>,
    /// Bytes that they leave free.
    spared: usize,
}

impl Inboxes {
    pub fn new(context: &Arc<Context>, spared: usize) -> Self {
        Self { context: context.clone(), spared }
    }

    /// What the driver is told of such memory.
    fn kind(&self) -> sys::CUmemAllocationProp {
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

    /// Whole pages of the GPU's, of which alone such memory is made.
    fn whole(&self, bytes: usize) -> Result<usize> {
        let (mut page, kind) = (0, self.kind());
        let least = sys::CUmemAllocationGranularity_flags::CU_MEM_ALLOC_GRANULARITY_MINIMUM;
        // SAFETY: writes one number.
        unsafe { sys::cuMemGetAllocationGranularity(&mut page, &kind, least) }
            .result()
            .map_err(|e| failed("asking for the GPU's pages", e))?;
        Ok(bytes.next_multiple_of(page.max(1)))
    }

    /// Gives memory an address of this process's, for this GPU to read and write at.
    fn map(&self, memory: Allocated, bytes: usize) -> Result<Mapped> {
        let mut address = 0;
        // SAFETY: asks for addresses, nothing more.
        unsafe { sys::cuMemAddressReserve(&mut address, bytes, 0, 0, 0) }
            .result()
            .map_err(|e| failed("finding an address for shared memory of a GPU", e))?;
        let range = Range { address, bytes };
        // SAFETY: the range was reserved just now, and is as long; the driver checks that the
        // memory is too.
        unsafe { sys::cuMemMap(address, bytes, 0, memory.0, 0) }
            .result()
            .map_err(|e| failed("mapping shared memory of a GPU", e))?;
        let mapped = Mapped { address, held: Some((range, memory)), context: self.context.clone() };
        let flags = sys::CUmemAccess_flags::CU_MEM_ACCESS_FLAGS_PROT_READWRITE;
        let access = sys::CUmemAccessDesc { location: self.location(), flags };
        // SAFETY: of what was mapped just now.
        unsafe { sys::cuMemSetAccess(address, bytes, &access, 1) }
            .result()
            .map_err(|e| failed("reaching the memory of another GPU", e))?;
        Ok(mapped)
    }
}

impl InboxMaker for Inboxes {
    fn make(&self, size: InboxSize) -> Result<Arc<dyn DeviceInbox>> {
        self.context.bind()?;
        let bytes = self.whole(size.bytes())?;
        self.spare(bytes, "an inbox")?;
        let (mut handle, kind) = (0, self.kind());
        // SAFETY: asks for memory, nothing more.
        unsafe { sys::cuMemCreate(&mut handle, bytes, &kind, 0) }
            .result()
            .map_err(|e| failed(&format!("allocating {:.1} MiB for an inbox", mib(bytes)), e))?;
        let memory = Allocated(handle);
        let mut file: c_int = -1;
        // SAFETY: for this kind of handle an int is written.
        unsafe { sys::cuMemExportToShareableHandle((&raw mut file).cast(), handle, FILE, 0) }
            .result()
            .map_err(|e| failed("exporting an inbox on the GPU", e))?;
        if file < 0 {
            return Err(DeviceError::System("exporting an inbox on the GPU: the driver gave no file".into()));
        }
        // SAFETY: a file that the driver opened for us just now.
        let file = unsafe { OwnedFd::from_raw_fd(file) };
        let memory = self.map(memory, bytes)?;
        let inbox = Own { stream: Stream::new(&self.context, true)?, gates: size.slots_at(), file, memory };
        // Tried before anybody relies on it: a stream that waits at a gate, and goes on.
        // SAFETY: the first gate, which is written before it is waited for.
        unsafe {
            inbox.stream.write_word(inbox.address(), 1)?;
            inbox.stream.wait_for_word(inbox.address(), 1)?;
        }
        inbox.fill_gates(0)?;
        inbox.stream.synchronize()?;
        Ok(Arc::new(inbox))
    }

    fn open(&self, file: OwnedFd, size: InboxSize) -> Result<Arc<dyn DeviceInbox>> {
        self.context.bind()?;
        let mut handle = 0;
        let number = file.as_raw_fd() as usize as *mut c_void;
        // SAFETY: for this kind of handle the pointer is the file's number; the driver says
        // whether it is one of its files.
        unsafe { sys::cuMemImportFromShareableHandle(&mut handle, number, FILE) }
            .result()
            .map_err(|e| failed("opening the inbox of another GPU", e))?;
        let memory = self.map(Allocated(handle), self.whole(size.bytes())?)?;
        // Tried as above: a gate that is closed is closed again.
        let stream = Stream::new(&self.context, true)?;
        // SAFETY: the first gate; nobody opens it before the peer knows that we use it.
        unsafe { stream.write_word(memory.address, 0)? };
        stream.synchronize()?;
        Ok(Arc::new(Theirs(memory)))
    }

    fn make_room(&self, bytes: usize) -> Result<Arc<dyn GpuRange>> {
        self.context.bind()?;
        if self.context.properties().nic_writes == NicWrites::Unordered {
            return Err(DeviceError::Unsupported(
                "CUDA: this GPU may see a NIC's writes late, and the driver cannot flush them".into(),
            ));
        }
        self.spare(bytes, "a lane")?;
        Ok(Arc::new(WholePages::new(&self.context, bytes, "a lane")?))
    }

    fn see_writes(&self) -> Result<()> {
        if self.context.properties().nic_writes != NicWrites::Flushed {
            return Ok(());
        }
        self.context.bind()?;
        let target = sys::CUflushGPUDirectRDMAWritesTarget::CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TARGET_CURRENT_CTX;
        let owner = sys::CUflushGPUDirectRDMAWritesScope::CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_OWNER;
        // SAFETY: takes two numbers, and the thread's context, which was set just now.
        unsafe { sys::cuFlushGPUDirectRDMAWrites(target, owner) }
            .result()
            .map_err(|e| failed("flushing a NIC's writes to the GPU", e))
    }
}

impl Inboxes {
    /// That there is room for so much more, `what` for people.
    fn spare(&self, bytes: usize, what: &str) -> Result<()> {
        if self.context.free_memory()? < self.spared + bytes {
            return Err(DeviceError::OutOfMemory(format!("{:.1} MiB for {what} on the GPU", mib(bytes))));
        }
        Ok(())
    }
}

fn mib(bytes: usize) -> f64 {
    bytes as f64 / (1 << 20) as f64
}

/// Memory that was allocated or imported.
struct Allocated(sys::CUmemGenericAllocationHandle);

impl Drop for Allocated {
    fn drop(&mut self) {
        // SAFETY: given by the driver once; where it is mapped it stays until it is not.
        let _ = unsafe { sys::cuMemRelease(self.0) };
    }
}

/// Addresses of this process's.
struct Range {
    address: u64,
    bytes: usize,
}

impl Drop for Range {
    fn drop(&mut self) {
        // SAFETY: reserved once, and nothing is mapped there any more.
        let _ = unsafe { sys::cuMemAddressFree(self.address, self.bytes) };
    }
}

/// Memory at an address.
struct Mapped {
    address: u64,
    /// There until it is dropped.
    held: Option<(Range, Allocated)>,
    context: Arc<Context>,
}

impl Drop for Mapped {
    fn drop(&mut self) {
        let (context, held) = (self.context.clone(), self.held.take());
        self.context.quiet().free(move || {
            if let Some((range, _memory)) = &held
                && context.bind().is_ok()
            {
                // SAFETY: mapped once; whoever dropped it had waited for what used it.
                let _ = unsafe { sys::cuMemUnmap(range.address, range.bytes) };
            }
        });
    }
}

/// One of ours.
struct Own {
    /// Of its own: others may wait at the gates.
    stream: Stream,
    /// Bytes of them.
    gates: usize,
    file: OwnedFd,
    memory: Mapped,
}

impl Own {
    fn fill_gates(&self, byte: u8) -> Result<()> {
        self.stream.context().bind()?;
        // SAFETY: they are at the beginning of the memory.
        unsafe { result::memset_d8_async(self.memory.address, byte, self.gates, self.stream.raw()) }
            .map_err(|e| failed("writing to an inbox on the GPU", e))
    }
}

impl DeviceInbox for Own {
    fn address(&self) -> u64 {
        self.memory.address
    }

    fn file(&self) -> Option<BorrowedFd<'_>> {
        Some(self.file.as_fd())
    }

    fn open_gates(&self) {
        // Any number above 0 opens one.
        if let Err(error) = self.fill_gates(1) {
            tracing::warn!(%error, "a lane's gates on the GPU stay closed");
        }
    }
}

impl Drop for Own {
    fn drop(&mut self) {
        // Gates may have been opened just now.
        let _ = self.stream.context().bind().and_then(|()| self.stream.synchronize());
    }
}

/// One of a peer's.
struct Theirs(Mapped);

impl DeviceInbox for Theirs {
    fn address(&self) -> u64 {
        self.0.address
    }

    fn file(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn open_gates(&self) {}
}

/// Where the GPU finds the slots of an inbox, and its gates.
#[derive(Clone, Copy, Debug)]
pub struct Gated {
    slots: u64,
    gates: u64,
}

impl Gated {
    /// In the host's memory.
    pub fn on_host(slots: &Reached, words: &Reached) -> Self {
        Self::at(slots.address(0), words)
    }

    /// The slots at an address of the host's that the GPU reaches.
    pub fn at(slots: u64, words: &Reached) -> Self {
        Self { slots, gates: words.address(LaneWords::gate_at(0)) }
    }

    /// In a GPU's.
    pub fn on_device(inbox: &dyn DeviceInbox, size: InboxSize) -> Self {
        Self { slots: inbox.address() + size.slots_at() as u64, gates: inbox.address() }
    }

    /// What a layer's exchange leaves there, behind the slot's header.
    pub fn slot(&self, geometry: &Geometry, layer: usize) -> u64 {
        self.slots + (geometry.offset((layer % SLOTS) as u8) + HEADER) as u64
    }

    /// The word that says that it is there.
    pub fn gate(&self, layer: usize) -> u64 {
        self.gates + (layer * size_of::<u32>()) as u64
    }
}

/// A peer's inbox, kept within the GPU's reach.
pub struct Held {
    /// Where it is.
    pub at: Gated,
    _memory: Memory,
}

enum Memory {
    Host { _reached: [Reached; 2] },
    Device { _inbox: Arc<dyn DeviceInbox> },
}

impl Held {
    /// Has it within reach.
    pub fn new(context: &Arc<Context>, inbox: PeerInbox, size: InboxSize) -> Result<Self> {
        if !inbox.fits(size) {
            return Err(DeviceError::Unsupported("CUDA: a peer's mailboxes are of other sizes".into()));
        }
        Ok(match inbox {
            PeerInbox::Host { slots, words } => {
                let reached = [Reached::new(context, &slots)?, Reached::new(context, &words)?];
                Self { at: Gated::on_host(&reached[0], &reached[1]), _memory: Memory::Host { _reached: reached } }
            }
            PeerInbox::Device(inbox) => {
                Self { at: Gated::on_device(&*inbox, size), _memory: Memory::Device { _inbox: inbox } }
            }
        })
    }
}

/// Both inboxes of a lane, as a creditor's GPU has them.
pub struct Met {
    /// Where queries are put, in the host's memory or the GPU's.
    pub inbox: Gated,
    /// Where the debtor takes partials.
    pub theirs: Held,
    /// Of their slots.
    pub geometry: Geometry,
    /// Ours; they keep an inbox on the GPU.
    pub words: Arc<LaneWords>,
    /// What `inbox` is in, if not the GPU's.
    _host: (Arc<distkv_fabric::Memory>, Reached),
}

impl Met {
    /// Has them within reach; the holder reaches our inbox in the host's memory already.
    pub fn new(context: &Arc<Context>, ends: DirectEnds) -> Result<Self> {
        let DirectEnds { geometry, inbox, words, theirs, .. } = ends;
        let size = InboxSize { layers: words.layers(), geometry, ring: 0 };
        let reached = Reached::new(context, words.memory())?;
        Ok(Self {
            inbox: match words.device_inbox() {
                Some(inbox) => Gated::on_device(&**inbox, size),
                None => Gated::at(inbox.as_ptr() as u64, &reached),
            },
            theirs: Held::new(context, theirs, size)?,
            geometry,
            words,
            _host: (inbox, reached),
        })
    }

    /// Where a layer's queries are, and where its partials go.
    pub fn places(&self, layer: usize) -> (u64, u64) {
        (self.inbox.slot(&self.geometry, layer), self.theirs.at.slot(&self.geometry, layer))
    }
}
