//! What [`Transfers`](super::Transfers) asks its driver to do.

use std::collections::VecDeque;
use std::sync::Arc;

use distkv_fabric::{Address, RemoteKey};
use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvShape;
use distkv_kv::table::BlockRef;

use super::wire::{Get, Message};
use super::{LinkId, TransferStats};
use distkv_schedule::cooperative;

/// A buffer of the staging ring. It holds one chunk: whole blocks back to back, or the same layer of each block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Slot {
    /// Written by a peer, which never writes to a pool.
    Receive(usize),
    Send(usize),
}

/// Some blocks on this node.
#[derive(Clone)]
pub enum Place {
    Pool(Arc<KvPool>, Vec<BlockRef>),
    /// The blocks at these positions of a slot.
    Slot(Slot, Vec<u32>),
    Disk(Vec<BlockName>),
}

/// A copy within this node. Each block of `from` goes to the corresponding block of `to`, which is never the disk.
#[derive(Clone)]
pub struct BlockCopy {
    pub id: u64,
    pub from: Place,
    pub to: Place,
    pub blocks: usize,
    pub shape: KvShape,
    /// `None` copies all layers.
    pub layer: Option<u32>,
}

/// A write of blocks into the peer's slot that `key` opens.
#[derive(Clone)]
pub struct Write {
    pub id: u64,
    pub link: LinkId,
    pub key: RemoteKey,
    /// A send slot and pools in host memory, each with the positions of its blocks in the peer's slot.
    pub sources: Vec<(Place, Vec<u32>)>,
    pub shape: KvShape,
    pub layer: Option<u32>,
}

/// The orders for one link must be executed in sequence. Those for a link that has closed are ignored.
pub enum TransferAction {
    /// Ends in [`handle_connected`](super::Transfers::handle_connected) or
    /// [`handle_closed`](super::Transfers::handle_closed).
    Connect {
        link: LinkId,
        address: Address,
        hello: Vec<u8>,
    },
    /// Disconnects. The peer or the transport may still be using `slots`; once neither can, the driver calls
    /// [`handle_released`](super::Transfers::handle_released).
    Close {
        link: LinkId,
        slots: Vec<Slot>,
    },
    Send {
        link: LinkId,
        bytes: Vec<u8>,
    },
    /// Sends `get`, after setting its key to one that opens `slot`.
    Request {
        link: LinkId,
        slot: Slot,
        get: Get,
    },
    /// Ends in [`handle_written`](super::Transfers::handle_written), unless the link closes.
    Write(Write),
    /// Ends in [`handle_copied`](super::Transfers::handle_copied).
    Copy(BlockCopy),
    /// Passes a peer's message to this node's scheduler.
    Deliver(cooperative::wire::Message),
}

impl TransferAction {
    /// The link that the order concerns, if any.
    pub fn link(&self) -> Option<LinkId> {
        match *self {
            Self::Connect { link, .. }
            | Self::Close { link, .. }
            | Self::Send { link, .. }
            | Self::Request { link, .. }
            | Self::Write(Write { link, .. }) => Some(link),
            Self::Copy(_) | Self::Deliver(_) => None,
        }
    }
}

/// What all parts of the state machine write to.
#[derive(Default)]
pub(super) struct Outbox {
    pub actions: VecDeque<TransferAction>,
    pub stats: TransferStats,
    last_id: u64,
}

impl Outbox {
    /// Returns a number that no other transfer, request, copy or write has.
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn send(&mut self, link: LinkId, message: &Message) {
        self.actions.push_back(TransferAction::Send { link, bytes: message.encode() });
    }
}
