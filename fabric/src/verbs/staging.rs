//! The staging buffer: a per-peer ring of slots that receives writes to guarded regions.
//!
//! A write guard authorizes each write individually, which a NIC cannot do, so the peer never gets an rkey for a
//! guarded region. Instead it fills the next free slot with an RDMA WRITE and describes it with a SEND. The region's
//! owner validates the write, copies the data to the region, and returns the slot with its next credit message.
//!
//! Memory windows on a KV pool would avoid the copy, but would let a debtor overwrite its finished blocks until its
//! loan ends. Binding a window for every rBlock and layer also takes time, which `benches/verbs-perf --windows`
//! measures.

use std::sync::Arc;

use super::device::{Mr, MrAccess, Pd};
use super::objects::Window;
use super::receiver::BindState;
use super::wire::Target;
use crate::{Memory, Result, Violation};

/// Size of a staging buffer slot in bytes.
pub const SLOT: u32 = 256 << 10;

/// Slots per staging buffer.
pub const SLOTS: u16 = 8;

/// A credit message is due once this many staging buffer slots can be returned to the writer.
pub const SLOT_RETURN_THRESHOLD: u16 = 2;

/// The receiving side of a staging buffer, which holds a peer's writes until they are validated.
pub struct StagingBuffer {
    pub memory: Arc<Memory>,
    pub mr: Arc<Mr>,
    /// Restricts access to this peer, if the device supports memory windows.
    pub window: Option<Window>,
    pub bind_state: BindState,
    next: u16,
}

impl StagingBuffer {
    pub fn new(pd: &Arc<Pd>, windows: bool) -> Result<Self> {
        let memory = Memory::new(SLOT as usize * SLOTS as usize)?;
        let mr = Arc::new(Mr::register(pd, &memory, writable(windows))?);
        let window = if windows { Some(Window::new(&mr)?) } else { None };
        let bind_state = if window.is_some() { BindState::Pending } else { BindState::Bound };
        Ok(Self { memory, mr, window, bind_state, next: 0 })
    }

    /// The address and rkey to send to the writer.
    pub fn target(&self) -> Target {
        let rkey = self.window.as_ref().map_or(self.mr.rkey(), Window::rkey);
        Target::Staging { address: self.mr.address(), rkey, slot: SLOT, slots: SLOTS }
    }

    /// Consumes the next staging buffer slot and returns its byte offset.
    pub fn take(&mut self) -> usize {
        let at = usize::from(self.next) * SLOT as usize;
        self.next = (self.next + 1) % SLOTS;
        at
    }
}

/// The access flags for memory that peers write: through per-queue-pair memory windows, or with the region's own rkey.
pub fn writable(windows: bool) -> MrAccess {
    if windows { MrAccess::Windows } else { MrAccess::RemoteWrite }
}

/// The writer's view of the peer's staging buffer.
#[derive(Clone, Copy, Debug)]
pub struct RemoteStaging {
    pub address: u64,
    pub rkey: u32,
    pub slot: u32,
    slots: u16,
    next: u16,
    free: u16,
}

impl RemoteStaging {
    /// All slots of the staging buffer start out free.
    pub fn new(address: u64, rkey: u32, slot: u32, slots: u16) -> Self {
        Self { address, rkey, slot, slots, next: 0, free: slots }
    }

    /// Claims the next staging buffer slot and returns its remote address, or `None` if no slot is free.
    pub fn take(&mut self) -> Option<u64> {
        self.free = self.free.checked_sub(1)?;
        let address = self.address + u64::from(self.next) * u64::from(self.slot);
        self.next = (self.next + 1) % self.slots;
        Some(address)
    }

    /// Frees staging buffer slots that the peer has copied out and returned.
    pub fn release(&mut self, slots: u16) -> std::result::Result<(), Violation> {
        self.free = self
            .free
            .checked_add(slots)
            .filter(|free| *free <= self.slots)
            .ok_or(Violation("more staging slots were returned than were in use"))?;
        Ok(())
    }
}
