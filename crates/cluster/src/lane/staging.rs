//! The debtor's view of a creditor's staging ring. A debtor never writes into a pool on a GPU: it writes each layer of
//! an rBlock to the next slot of the ring, and the creditor validates the destination and copies it there.

use distkv_kv::rblock::BlockIndex;

use super::wire::Store;

#[derive(Debug)]
pub(super) struct StagingRing {
    slots: u32,
    next: u32,
    free: u32,
    /// Written slots that the creditor has not been told about.
    unannounced: Vec<Store>,
}

impl StagingRing {
    /// `None` without `slots`.
    pub fn new(slots: u32) -> Option<Self> {
        (slots > 0).then_some(Self { slots, next: 0, free: slots, unannounced: Vec::new() })
    }

    pub fn slots(&self) -> u32 {
        self.slots
    }

    pub fn is_full(&self) -> bool {
        self.free == 0
    }

    /// Takes the next slot for one layer of `block`.
    pub fn push(&mut self, layer: u32, block: BlockIndex) -> u32 {
        assert!(!self.is_full(), "the staging ring has no free slot");
        let slot = self.next;
        self.next = (slot + 1) % self.slots;
        self.free -= 1;
        let continues =
            |store: &&mut Store| store.layer == layer && store.first_slot + store.blocks.len() as u32 == slot;
        match self.unannounced.last_mut().filter(continues) {
            Some(store) => store.blocks.push(block),
            None => self.unannounced.push(Store { layer, first_slot: slot, blocks: vec![block] }),
        }
        slot
    }

    pub fn take_unannounced(&mut self) -> Vec<Store> {
        std::mem::take(&mut self.unannounced)
    }

    /// Frees the oldest `slots`. Returns false, and frees none, if fewer are in use.
    pub fn release(&mut self, slots: u32) -> bool {
        let is_valid = slots <= self.slots - self.free;
        self.free += if is_valid { slots } else { 0 };
        is_valid
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_wrap_around_and_are_announced_in_runs() {
        let store = |layer, first_slot, blocks: &[u32]| Store { layer, first_slot, blocks: blocks.to_vec() };
        let mut ring = StagingRing::new(3).unwrap();
        assert_eq!([10, 11].map(|block| ring.push(0, block)), [0, 1]);
        assert_eq!(ring.take_unannounced(), [store(0, 0, &[10, 11])]);
        assert_eq!(ring.push(0, 12), 2);
        assert!(ring.is_full() && !ring.release(4) && ring.release(3));
        assert_eq!([(0, 13), (0, 14), (1, 15)].map(|(layer, block)| ring.push(layer, block)), [0, 1, 2]);
        assert_eq!(ring.take_unannounced(), [store(0, 2, &[12]), store(0, 0, &[13, 14]), store(1, 2, &[15])]);
        assert!(StagingRing::new(0).is_none());
    }
}
