//! Stores: copies of a debtor's KV from a staging ring into its pool. On a GPU they may run while the creditor's thread
//! serves queries, under three rules:
//!
//! - A store is acknowledged only once its copy has finished, because the debtor then reuses the ring slots.
//! - Its rBlocks are not reused until then either, even if their loan ends.
//! - A placement, which makes rBlocks visible to attention and to the prefix cache, waits for the debtor's stores. So
//!   does everything that the debtor sent after it.

use std::collections::VecDeque;

use distkv_cluster::control::rmanager::Write;
use distkv_cluster::lane::error::Refusal;
use distkv_cluster::lane::wire::{LaneMessage, Store};
use distkv_fabric::PeerId;

use super::Creditor;
use super::connect::Ring;
use crate::event::OwnedEvent;

#[derive(Default)]
pub(super) struct Stores {
    /// The debtor and the number of ring slots of each unacknowledged store, oldest first.
    started: VecDeque<(PeerId, u32, Write)>,
    /// Events that wait for their debtor's stores, in order of arrival.
    pub deferred: Vec<OwnedEvent>,
}

impl Stores {
    /// True if progress depends on a copy, which only polling notices.
    pub fn needs_polling(&self) -> bool {
        !self.started.is_empty() || !self.deferred.is_empty()
    }

    pub fn must_defer(&self, event: &OwnedEvent) -> bool {
        let is_placement = || match event {
            OwnedEvent::Message(_, payload) => matches!(LaneMessage::decode(payload), Ok(LaneMessage::Place(_))),
            _ => false,
        };
        self.deferred.iter().any(|earlier| earlier.peer() == event.peer())
            || (self.is_storing(event.peer()) && is_placement())
    }

    fn is_storing(&self, peer: PeerId) -> bool {
        self.started.iter().any(|(debtor, ..)| *debtor == peer)
    }
}

impl Creditor {
    /// Starts copying rBlocks from the ring into the pool.
    pub(super) fn store(&mut self, peer: PeerId, store: &Store) {
        let Some(lane) = self.lanes.lane(peer) else { return };
        let Some(write) = lane.start_write(store) else {
            return self.close(peer, &Refusal::Violation("a write to blocks that are not reserved"));
        };
        let pool = lane.pool_view();
        let Store { layer, first_slot, blocks } = store;
        let layer = *layer as usize;
        let layer_bytes = pool.shape().layer_bytes();
        let start = *first_slot as usize * layer_bytes;
        let started = match lane.link.ring.as_ref().filter(|ring| start + blocks.len() * layer_bytes <= ring.bytes) {
            Some(Ring { device: Some(address), .. }) => {
                let flushed = lane.link.writer.gpudirect.as_ref().map_or(Ok(()), |it| it.buffer.flush_nic_writes());
                flushed.and_then(|()| self.kernel.import_layer_from_device(pool, layer, blocks, address + start as u64))
            }
            Some(Ring { host: Some(memory), .. }) => self.kernel.import_layer(pool, layer, blocks, memory, start),
            _ => return self.close(peer, &Refusal::Violation("a store outside the staging ring")),
        };
        if let Err(error) = started {
            return self.close(peer, &Refusal::io(error));
        }
        self.stores.started.push_back((peer, blocks.len() as u32, write));
        self.acknowledge_stores();
    }

    /// Acknowledges the stores that have finished.
    pub(super) fn acknowledge_stores(&mut self) {
        while let Some(&(peer, slots, _)) = self.stores.started.front() {
            match self.kernel.unfinished_imports() {
                Ok(unfinished) if unfinished >= self.stores.started.len() => return,
                Ok(_) => {
                    self.stores.started.pop_front();
                    self.reply(peer, &LaneMessage::Stored(slots));
                }
                Err(error) => {
                    self.close(peer, &Refusal::io(error));
                    self.stores.started.retain(|(debtor, ..)| *debtor != peer);
                }
            }
        }
    }

    /// Waits for the stores of a lane that closes, before its ring is freed.
    pub(super) fn abandon_stores(&mut self, peer: PeerId) {
        if !self.stores.is_storing(peer) {
            return;
        }
        if let Err(error) = self.kernel.wait_for_imports() {
            tracing::warn!(%error, "storing the KV of a closed lane failed");
        }
        self.stores.started.retain(|(debtor, ..)| *debtor != peer);
    }
}
