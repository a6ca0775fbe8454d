//! A worker's transport and its open connections.

use std::collections::BTreeMap;
use std::fmt::Display;

use distkv_fabric::{PeerId, Transport, Write};

use super::wire::Message;

pub(super) struct Connections {
    pub transport: Box<dyn Transport>,
    /// The number of writes posted to each open connection.
    writes: BTreeMap<PeerId, usize>,
    /// Connections that this side has closed because of an error, which the worker has yet to clean up.
    pub failed: Vec<(PeerId, String)>,
}

impl Connections {
    pub fn new(transport: Box<dyn Transport>) -> Self {
        Self { transport, writes: BTreeMap::new(), failed: Vec::new() }
    }

    pub fn add(&mut self, peer: PeerId) {
        self.writes.insert(peer, 0);
    }

    pub fn is_open(&self, peer: PeerId) -> bool {
        self.writes.contains_key(&peer)
    }

    /// Returns false if the connection was closed already.
    pub fn close(&mut self, peer: PeerId) -> bool {
        self.transport.disconnect(peer);
        self.writes.remove(&peer).is_some()
    }

    pub fn fail(&mut self, peer: PeerId, reason: impl Display) {
        if self.close(peer) {
            self.failed.push((peer, reason.to_string()));
        }
    }

    pub fn send(&mut self, peer: PeerId, message: &Message) {
        if let Err(error) = self.transport.send(peer, &message.encode()) {
            self.fail(peer, error);
        }
    }

    pub fn write(&mut self, peer: PeerId, write: Write<'_>) {
        let Some(writes) = self.writes.get_mut(&peer) else { return };
        *writes += 1;
        if let Err(error) = self.transport.write(peer, write) {
            self.fail(peer, error);
        }
    }

    pub fn posted_writes(&self, peer: PeerId) -> usize {
        self.writes.get(&peer).copied().unwrap_or(0)
    }

    /// The number of posted writes whose source is no longer read. Writes finish in order.
    pub fn finished_writes(&self, peer: PeerId) -> usize {
        self.posted_writes(peer).saturating_sub(self.transport.pending(peer))
    }
}
