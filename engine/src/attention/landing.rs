//! The memory through which rBlocks come home.
//!
//! A creditor never writes into a debtor's pool: each lane has [`LANDING_SLOTS`]
//! slots at the debtor that it may write, and as many at the creditor that it
//! writes from, so that what leaves was checked as a whole and stays as it was
//! checked. The debtor names the slot when it asks, looks at the header when it
//! is told that the slot is filled, and copies the bytes to where it wants them.
//!
//! Devices that reach each other's memory have such slots there too; the header then says
//! that the rBlock is in that of its number.

use std::sync::Arc;

use distkv_fabric::Memory;

use crate::codec::DecodeError;
use crate::kv::pool::KvPool;
use crate::kv::rblock::{BlockIndex, KvShape};
use crate::lane::wire::LANDING_SLOTS;

/// Bytes before an rBlock's in its slot.
const HEADER: usize = 64;
/// Of them the one that says that the rBlock is in a device's memory.
const NEAR: usize = 16;
const MAGIC: u64 = 0x646e_614c_7644_6b01;

/// One side's slots. In each a header, then the rBlock, layer after layer.
pub struct Landing {
    memory: Arc<Memory>,
    layers: usize,
    layer_bytes: usize,
}

impl Landing {
    /// Bytes of the slots in a device's memory: rBlocks alone.
    pub const fn near_bytes(shape: &KvShape) -> usize {
        LANDING_SLOTS * shape.block_bytes()
    }

    /// Slots for rBlocks of `shape`.
    pub fn new(shape: &KvShape) -> distkv_fabric::Result<Self> {
        let (layers, layer_bytes) = (shape.layers as usize, shape.layer_bytes());
        let memory = Memory::new(LANDING_SLOTS * (HEADER + layers * layer_bytes).next_multiple_of(4096))?;
        Ok(Self { memory, layers, layer_bytes })
    }

    /// The memory, to register.
    pub fn memory(&self) -> &Arc<Memory> {
        &self.memory
    }

    /// Bytes that travel for an rBlock.
    pub fn bytes(&self) -> usize {
        HEADER + self.layers * self.layer_bytes
    }

    /// Offset of a slot.
    pub fn offset(&self, slot: u8) -> usize {
        slot as usize * self.bytes().next_multiple_of(4096)
    }

    /// Has a slot filled with an rBlock, under `ticket`: `copy` writes it, layer after
    /// layer, to the memory from an offset on.
    pub fn fill<E: ToString>(
        &mut self,
        slot: u8,
        ticket: u64,
        copy: impl FnOnce(&Memory, usize) -> Result<(), E>,
    ) -> Result<(), String> {
        self.say(slot, ticket, false)?;
        copy(&self.memory, self.offset(slot) + HEADER).map_err(|error| error.to_string())
    }

    /// An rBlock lies under `ticket` in the slot of this number in the debtor's device: bytes
    /// of this one that travel.
    pub fn fill_near(&mut self, slot: u8, ticket: u64) -> Result<usize, String> {
        self.say(slot, ticket, true).map(|()| HEADER)
    }

    fn say(&mut self, slot: u8, ticket: u64, near: bool) -> Result<(), String> {
        let mut header = [0; HEADER];
        header[..8].copy_from_slice(&MAGIC.to_le_bytes());
        header[8..16].copy_from_slice(&ticket.to_le_bytes());
        header[NEAR] = near.into();
        self.memory.write(self.offset(slot), &header).map_err(|error| error.to_string())
    }

    /// Whether what a slot was filled with is in the device's memory.
    pub fn is_near(&self, slot: u8) -> bool {
        let mut near = [0];
        self.memory.read(self.offset(slot) + NEAR, &mut near).is_ok() && near != [0]
    }

    /// The ticket under which a slot was filled.
    pub fn ticket(&self, slot: u8) -> crate::codec::Result<u64> {
        let mut header = [0; 16];
        let nowhere = DecodeError::Invalid("a landing slot that does not exist");
        self.memory.read(self.offset(slot), &mut header).map_err(|_| nowhere)?;
        let word = |at: usize| u64::from_le_bytes(std::array::from_fn(|i| header[at + i]));
        match word(0) == MAGIC {
            true => Ok(word(8)),
            false => Err(DecodeError::Invalid("not a landing header")),
        }
    }

    /// Copies what lies in a slot to `block` of `pool`.
    pub fn copy_to(&self, slot: u8, pool: &KvPool, block: BlockIndex) -> distkv_fabric::Result<()> {
        let at = self.offset(slot) + HEADER;
        for layer in 0..self.layers {
            let from = at + layer * self.layer_bytes;
            pool.copy_layer_from(layer, block, &self.memory, from)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::rblock::KvDtype;

    #[test]
    fn a_block_travels_through_a_slot_whole_and_under_its_ticket() {
        let shape = KvShape { layers: 3, kv_heads: 2, head_dim: 8, block_tokens: 16, dtype: KvDtype::Bf16 };
        let (from, to) = (KvPool::new(shape, 5).unwrap(), KvPool::new(shape, 7).unwrap());
        let bytes = |pool: &KvPool, block: u32| -> Vec<u8> {
            let mut all = vec![0; 3 * shape.layer_bytes()];
            for (layer, part) in all.chunks_exact_mut(shape.layer_bytes()).enumerate() {
                pool.memory().read(pool.offset(layer, block), part).unwrap();
            }
            all
        };
        for layer in 0..3 {
            let values: Vec<u8> = (0..shape.layer_bytes()).map(|i| (i * 7 + layer) as u8).collect();
            from.memory().write(from.offset(layer, 4), &values).unwrap();
        }
        let mut landing = Landing::new(&shape).unwrap();
        assert!(landing.ticket(1).is_err(), "nothing was put there");
        let copy = |to: &Memory, at: usize| {
            (0..3).try_for_each(|layer| from.copy_layer_to(layer, 4, to, at + layer * shape.layer_bytes()))
        };
        landing.fill(3, 99, copy).unwrap();
        assert_eq!((landing.ticket(3), landing.is_near(3)), (Ok(99), false));
        landing.copy_to(3, &to, 6).unwrap();
        assert_eq!(bytes(&to, 6), bytes(&from, 4));
        assert_eq!(bytes(&to, 5), vec![0; 3 * shape.layer_bytes()]);
        assert!(landing.ticket(4).is_err());
        assert_eq!(landing.fill_near(2, 7), Ok(HEADER));
        assert_eq!((landing.ticket(2), landing.is_near(2), landing.is_near(3)), (Ok(7), true, false));
    }
}
