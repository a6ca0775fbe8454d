//! The connection table. A [`PeerId`] contains its table index, so finding a connection needs no hashing.

use crate::{Error, PeerId, Result};

/// The low bits of a [`PeerId`] are its index in the connection table; the high bits are a serial number.
const SLOT_BITS: u32 = 20;

/// The connections of one transport.
pub(crate) struct Peers<C> {
    slots: Vec<Option<(PeerId, C)>>,
    free: Vec<usize>,
    serial: u64,
}

impl<C> Default for Peers<C> {
    fn default() -> Self {
        Self { slots: Vec::new(), free: Vec::new(), serial: 0 }
    }
}

impl<C> Peers<C> {
    pub fn insert(&mut self, connection: C) -> Result<PeerId> {
        let slot = self.free.pop().unwrap_or(self.slots.len());
        if slot >= 1 << SLOT_BITS {
            return Err(Error::os("adding a connection", "the limit of 2^20 open connections is reached"));
        }
        self.serial += 1;
        let id = PeerId(self.serial << SLOT_BITS | slot as u64);
        if slot == self.slots.len() {
            self.slots.push(None);
        }
        self.slots[slot] = Some((id, connection));
        Ok(id)
    }

    pub fn get(&self, id: PeerId) -> Option<&C> {
        match self.slots.get(slot(id)) {
            Some(Some((at, connection))) if *at == id => Some(connection),
            _ => None,
        }
    }

    #[inline]
    pub fn get_mut(&mut self, id: PeerId) -> Result<&mut C> {
        match self.slots.get_mut(slot(id)) {
            Some(Some((at, connection))) if *at == id => Ok(connection),
            _ => Err(Error::UnknownPeer(id)),
        }
    }

    pub fn remove(&mut self, id: PeerId) -> Option<C> {
        let connection = self.take(id)?;
        self.free.push(slot(id));
        Some(connection)
    }

    /// Takes a connection out but keeps its table entry reserved until [`put`](Self::put).
    pub fn take(&mut self, id: PeerId) -> Option<C> {
        self.get(id)?;
        self.slots[slot(id)].take().map(|(_, connection)| connection)
    }

    /// Puts back a connection that was removed with [`take`](Self::take).
    pub fn put(&mut self, id: PeerId, connection: C) {
        self.slots[slot(id)] = Some((id, connection));
    }

    /// The number of table entries, occupied or not: the index bound for [`at`](Self::at).
    pub fn slots(&self) -> usize {
        self.slots.len()
    }

    pub fn at(&mut self, slot: usize) -> Option<(PeerId, &mut C)> {
        match self.slots.get_mut(slot) {
            Some(Some((id, connection))) => Some((*id, connection)),
            _ => None,
        }
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (PeerId, &mut C)> {
        self.slots.iter_mut().flatten().map(|(id, connection)| (*id, connection))
    }

    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }
}

fn slot(id: PeerId) -> usize {
    (id.0 & ((1 << SLOT_BITS) - 1)) as usize
}
