//! Decides which adapter each of the device's slots holds.
//!
//! A slot is in use while the scheduler has a sequence with its adapter. A request whose adapter has no slot takes the
//! least recently used free one, or else waits. So that the wait ends, the slot with the fewest sequences then takes no
//! later request.

use distkv_kv::name::AdapterId;
use distkv_kv::step::NO_ADAPTER;
use distkv_schedule::batch::Batch;
use distkv_schedule::scheduler::Scheduler;

#[derive(Clone, Copy, Default)]
struct Slot {
    adapter: Option<AdapterId>,
    users: usize,
    last_use: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Grant {
    /// A slot has the adapter.
    Resident,
    /// The caller must load the adapter into this slot.
    Load(usize),
    Wait,
}

pub(super) struct AdapterSlots {
    slots: Vec<Slot>,
    clock: u64,
    /// The slot that the oldest waiting request will get.
    draining: Option<usize>,
}

impl AdapterSlots {
    pub fn new(count: usize) -> Self {
        Self { slots: vec![Slot::default(); count], clock: 0, draining: None }
    }

    pub fn find(&self, adapter: AdapterId) -> Option<usize> {
        self.slots.iter().position(|slot| slot.adapter == Some(adapter))
    }

    /// Begins a round of [`acquire`](Self::acquire) calls. `in_use` has the adapter of each sequence.
    pub fn begin(&mut self, in_use: impl Iterator<Item = AdapterId>) {
        self.slots.iter_mut().for_each(|slot| slot.users = 0);
        self.draining = None;
        for adapter in in_use {
            if let Some(index) = self.find(adapter) {
                self.slots[index].users += 1;
            }
        }
    }

    /// Call it for the waiting requests in their order of arrival.
    pub fn acquire(&mut self, adapter: AdapterId) -> Grant {
        let resident = self.find(adapter);
        let least_used = || {
            (0..self.slots.len()).min_by_key(|&index| match self.slots[index] {
                Slot { users: 0, last_use, .. } => (0, last_use),
                Slot { users, .. } => (users, 0),
            })
        };
        let Some(index) = resident.or_else(least_used).filter(|index| self.draining != Some(*index)) else {
            return Grant::Wait;
        };
        let slot = &mut self.slots[index];
        if resident.is_none() && slot.users > 0 {
            self.draining.get_or_insert(index);
            return Grant::Wait;
        }
        self.clock += 1;
        *slot = Slot { adapter: Some(adapter), users: slot.users + 1, last_use: self.clock };
        if resident.is_some() { Grant::Resident } else { Grant::Load(index) }
    }

    /// Names the slot of each row of the batch, if any has an adapter.
    pub fn fill(&self, batch: &mut Batch, scheduler: &Scheduler) {
        for item in batch.items.iter().filter(|_| !self.slots.is_empty()) {
            let Some(adapter) = scheduler.variant_of(item.seq).adapter else { continue };
            let slot = self.find(adapter).expect("a sequence's adapter keeps its slot");
            batch.adapters.resize(batch.tokens.len(), NO_ADAPTER);
            batch.adapters[item.rows.start as usize..item.rows.end as usize].fill(slot as u32);
        }
    }

    /// The load into `slot` has failed.
    pub fn clear(&mut self, slot: usize) {
        self.slots[slot] = Slot::default();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn id(number: u8) -> AdapterId {
        AdapterId([number; 32])
    }

    #[test]
    fn the_least_recently_used_free_slot_is_replaced() {
        let mut slots = AdapterSlots::new(2);
        assert_eq!([1, 2, 1].map(|it| slots.acquire(id(it))), [Grant::Load(0), Grant::Load(1), Grant::Resident]);
        slots.begin(std::iter::empty());
        assert_eq!([3, 1, 2].map(|it| slots.acquire(id(it))), [Grant::Load(1), Grant::Resident, Grant::Wait]);
    }

    proptest! {
        #[test]
        fn a_flood_for_resident_adapters_does_not_starve_another(
            count in 1..4u8,
            flood in prop::collection::vec((0..3u8, 1..6u32), 200),
        ) {
            let (mut slots, rare) = (AdapterSlots::new(count.into()), id(9));
            // Each request's adapter, and its remaining steps.
            let (mut running, mut waiting) = (Vec::<(AdapterId, u32)>::new(), Vec::new());
            for (round, arrivals) in flood.chunks(4).enumerate() {
                waiting.extend((round == 10).then_some((rare, 1)));
                waiting.extend(arrivals.iter().map(|(adapter, steps)| (id(adapter % count), *steps)));
                slots.begin(running.iter().map(|it| it.0));
                running.extend(waiting.extract_if(.., |it| slots.acquire(it.0) != Grant::Wait));
                prop_assert!(running.iter().all(|it| slots.find(it.0).is_some()));
                running.retain_mut(|(_, steps)| {
                    *steps -= 1;
                    *steps > 0
                });
            }
            prop_assert!(waiting.iter().all(|it| it.0 != rare));
        }
    }
}
