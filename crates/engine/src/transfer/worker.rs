//! The thread that owns one adapter's transport. It executes the orders for that adapter's links, and reports their
//! events.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

use distkv_cluster::transfer::{self, LinkError, LinkId, Place, Slot, TransferAction};
use distkv_fabric::{Access, Memory, PeerId, RegionId, Result, Transport, Write};

use super::Shared;
use super::wire::{Message, block_bytes};
use crate::event::OwnedEvent;

/// The longest sleep while writes are in flight, because not every transport raises an event when they finish.
const WRITE_POLL: Duration = Duration::from_micros(200);
const IDLE_POLL: Duration = Duration::from_secs(5);

struct Connection {
    peer: PeerId,
    /// The number of writes posted to the transport, which finishes them in order.
    posted: usize,
    /// The id of each unfinished [`transfer::Write`], with the value of `posted` after its last part.
    writing: VecDeque<(u64, usize)>,
}

pub(super) struct Worker {
    shared: Arc<Shared>,
    adapter: usize,
    transport: Box<dyn Transport>,
    connections: BTreeMap<LinkId, Connection>,
    /// The registered memory of each slot, and with `None` of each pool that the transport reads directly.
    regions: Vec<(Option<Slot>, Arc<Memory>, RegionId)>,
}

impl Worker {
    pub fn new(shared: Arc<Shared>, adapter: usize, transport: Box<dyn Transport>) -> Self {
        Self { shared, adapter, transport, connections: BTreeMap::new(), regions: Vec::new() }
    }

    pub fn run(mut self, orders: &Receiver<TransferAction>) {
        let Err(error) = self.serve(orders) else { return };
        tracing::error!(%error, transport = self.transport.name(), "a transport failed; no blocks are transferred over it");
        // Failing every link makes transfers use the other adapters.
        self.connections.keys().for_each(|&link| self.fail(link, &error));
        for order in orders {
            match order {
                TransferAction::Connect { link, .. } => self.fail(link, &error),
                TransferAction::Close { link, slots } => self.close(link, &slots),
                _ => {}
            }
        }
    }

    /// Returns when the service stops.
    fn serve(&mut self, orders: &Receiver<TransferAction>) -> Result<()> {
        let mut events = Vec::new();
        loop {
            self.transport.poll(&mut |event| events.push(OwnedEvent::from(event)))?;
            let mut is_busy = !events.is_empty();
            events.drain(..).for_each(|event| self.handle_event(event));
            is_busy |= self.report_finished_writes();
            // A poll may consume a wake-up, so the orders are read after it.
            loop {
                match orders.try_recv() {
                    Ok(order) => self.execute(order),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return Ok(()),
                }
                is_busy = true;
            }
            if !is_busy {
                let is_writing = self.connections.values().any(|connection| !connection.writing.is_empty());
                self.transport.wait(if is_writing { WRITE_POLL } else { IDLE_POLL })?;
            }
        }
    }

    fn handle_event(&mut self, event: OwnedEvent) {
        if let OwnedEvent::Accepted(peer, hello) = &event {
            let link = self.shared.apply(|transfers, now| transfers.handle_accepted(now, self.adapter, hello));
            return self.add(link, *peer);
        }
        let Some((&link, _)) = self.connections.iter().find(|(_, it)| it.peer == event.peer()) else { return };
        self.shared.apply(|transfers, now| match event {
            OwnedEvent::Connected(_) => transfers.handle_connected(now, link),
            OwnedEvent::Message(_, bytes) => transfers.handle_message(now, link, &bytes),
            OwnedEvent::Closed(_, reason) => transfers.handle_closed(now, link, LinkError::Closed(reason)),
            _ => transfers.handle_closed(now, link, LinkError::Violation("an unexpected notification")),
        });
    }

    /// Returns true if any write has finished.
    fn report_finished_writes(&mut self) -> bool {
        let mut finished = Vec::new();
        for Connection { peer, posted, writing } in self.connections.values_mut().filter(|it| !it.writing.is_empty()) {
            let read = posted.saturating_sub(self.transport.pending(*peer));
            finished.extend(writing.drain(..writing.partition_point(|(_, end)| *end <= read)).map(|(id, _)| id));
        }
        finished.iter().for_each(|&id| self.shared.apply(|transfers, now| transfers.handle_written(now, id)));
        !finished.is_empty()
    }

    fn execute(&mut self, order: TransferAction) {
        let link = order.link().expect("a worker gets only orders for its links");
        let result = match (order, self.connections.get(&link).map(|connection| connection.peer)) {
            (TransferAction::Connect { address, hello, .. }, _) => {
                self.transport.connect(&address, &hello).map(|peer| self.add(link, peer))
            }
            (TransferAction::Close { slots, .. }, _) => return self.close(link, &slots),
            (TransferAction::Send { bytes, .. }, Some(peer)) => self.transport.send(peer, &bytes),
            (TransferAction::Request { slot, mut get, .. }, Some(peer)) => {
                let memory = self.shared.staging.memory(slot, &get.shape);
                memory.and_then(|memory| self.region(Some(slot), &memory)).and_then(|region| {
                    get.key = self.transport.remote_key(region)?.0;
                    self.transport.send(peer, &Message::Get(get).encode())
                })
            }
            (TransferAction::Write(write), Some(peer)) => self.write(peer, &write),
            _ => Ok(()),
        };
        if let Err(error) = result {
            // The orders that follow must not be executed: a reply would confirm a write that was not posted.
            self.disconnect(link);
            self.fail(link, &error);
        }
    }

    fn write(&mut self, peer: PeerId, write: &transfer::Write) -> Result<()> {
        let transfer::Write { id, link, ref key, ref sources, shape, layer } = *write;
        let block_bytes = block_bytes(&shape, layer);
        let layer_bytes = shape.layer_bytes();
        // Each part is its source region, the offsets there and in the peer's slot, and its length.
        let mut parts = Vec::new();
        for (place, positions) in sources {
            match place {
                Place::Slot(slot, _) => {
                    let region = self.region(Some(*slot), &self.shared.staging.memory(*slot, &shape)?)?;
                    let runs =
                        positions.chunk_by(|a, b| a + 1 == *b).map(|run| (run[0] as usize * block_bytes, run.len()));
                    parts.extend(runs.map(|(offset, blocks)| (region, offset, offset, blocks * block_bytes)));
                }
                Place::Pool(pool, blocks) => {
                    let region = self.region(None, pool.memory())?;
                    let layers = layer.map_or(0..shape.layers, |layer| layer..layer + 1);
                    for (block, &position) in blocks.iter().zip(positions) {
                        let targets = (position as usize * block_bytes..).step_by(layer_bytes);
                        let sources = layers.clone().map(|layer| pool.offset(layer as usize, block.index));
                        parts.extend(sources.zip(targets).map(|(from, to)| (region, from, to, layer_bytes)));
                    }
                }
                Place::Disk(_) => unreachable!("blocks from the disk are gathered in a slot"),
            }
        }
        for &(local, from, to, len) in &parts {
            let local_offset = from as u64;
            let remote_offset = to as u64;
            let len = len as u64;
            self.transport.write(peer, Write { local, local_offset, len, remote: key, remote_offset, notify: None })?;
        }
        let connection = self.connections.get_mut(&link).expect("the peer came from this connection");
        connection.posted += parts.len();
        connection.writing.push_back((id, connection.posted));
        Ok(())
    }

    /// The region of a slot's or a pool's memory, which is registered at its first use.
    fn region(&mut self, slot: Option<Slot>, memory: &Arc<Memory>) -> Result<RegionId> {
        if let Some((.., region)) = self.regions.iter().find(|(_, known, _)| Arc::ptr_eq(known, memory)) {
            return Ok(*region);
        }
        // A memory-only node's pools all use the same memory, so only a slot's memory is ever replaced.
        let staging = &self.shared.staging;
        let abandoned =
            self.regions.extract_if(.., |(slot, memory, _)| slot.is_some_and(|it| !staging.holds(it, memory)));
        for (.., replaced) in abandoned {
            self.transport.deregister(replaced)?;
        }
        let access = if matches!(slot, Some(Slot::Receive(_))) { Access::RemoteWrite } else { Access::LocalOnly };
        let region = self.transport.register(memory, access)?;
        self.regions.push((slot, memory.clone(), region));
        Ok(region)
    }

    fn add(&mut self, link: LinkId, peer: PeerId) {
        self.connections.insert(link, Connection { peer, posted: 0, writing: VecDeque::new() });
    }

    fn disconnect(&mut self, link: LinkId) {
        if let Some(connection) = self.connections.remove(&link) {
            self.transport.disconnect(connection.peer);
        }
    }

    fn fail(&self, link: LinkId, error: &distkv_fabric::Error) {
        self.shared.apply(|transfers, now| transfers.handle_closed(now, link, LinkError::Post(error.to_string())));
    }

    fn close(&mut self, link: LinkId, slots: &[Slot]) {
        self.disconnect(link);
        // Closing a TCP socket or an RDMA queue pair stops the peer's writes. On other transports a peer that has timed
        // out may still write to a slot, so the slot gets new memory.
        let may_be_written = !matches!(self.transport.name(), "tcp" | "verbs");
        // A released slot is used last, so its memory is worth keeping only if it is pinned.
        if may_be_written || !self.shared.staging.is_pinned() {
            slots
                .iter()
                .filter(|slot| matches!(slot, Slot::Receive(_)))
                .for_each(|&slot| self.shared.staging.discard(slot));
        }
        self.shared.apply(|transfers, now| transfers.handle_released(now, slots));
    }
}
