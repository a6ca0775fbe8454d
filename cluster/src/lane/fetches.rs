//! The landing slots of a lane at the debtor: which rBlock on its way home each
//! of them waits for.

use std::time::Duration;

use super::wire::LANDING_SLOTS;

/// One landing slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Slot {
    /// Nothing is under way to it.
    #[default]
    Free,
    /// Asked for under a ticket, and when.
    Asked(u64, Duration),
    /// Its rBlock has come.
    Landed(u64),
}

/// What became of a fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Landed {
    /// The rBlock of this ticket is in a landing slot, which stays taken until it
    /// is [landed](super::debtor::Debtor::land).
    Here(u64),
    /// It will not come.
    Refused(u64),
}

/// A lane's landing slots.
#[derive(Debug, Default)]
pub(super) struct Fetches([Slot; LANDING_SLOTS]);

impl Fetches {
    /// How many more rBlocks may be asked for now.
    pub fn free(&self) -> usize {
        self.0.iter().filter(|slot| **slot == Slot::Free).count()
    }

    /// Takes a slot for a ticket.
    pub fn ask(&mut self, now: Duration, ticket: u64) -> Option<u8> {
        let slot = self.0.iter().position(|slot| *slot == Slot::Free)?;
        self.0[slot] = Slot::Asked(ticket, now);
        Some(slot as u8)
    }

    /// A slot was filled under a ticket. False: that was not asked for.
    pub fn filled(&mut self, slot: u8, ticket: u64) -> bool {
        let slot = self.0.get_mut(slot as usize);
        let asked = slot.filter(|slot| matches!(**slot, Slot::Asked(of, _) if of == ticket));
        asked.map(|slot| *slot = Slot::Landed(ticket)).is_some()
    }

    /// The rBlock of a ticket will not come. False: it was not asked for.
    pub fn refused(&mut self, ticket: u64) -> bool {
        let asked = |slot: &&mut Slot| matches!(**slot, Slot::Asked(of, _) if of == ticket);
        self.0.iter_mut().find(asked).map(|slot| *slot = Slot::Free).is_some()
    }

    /// Gives up the slot in which the rBlock of a ticket has landed.
    pub fn take(&mut self, ticket: u64) -> Option<u8> {
        let slot = self.0.iter().position(|slot| *slot == Slot::Landed(ticket))?;
        self.0[slot] = Slot::Free;
        Some(slot as u8)
    }

    /// The tickets of the rBlocks that have been requested and have not arrived.
    pub fn in_flight(&self) -> impl Iterator<Item = u64> {
        self.0.iter().filter_map(|slot| if let Slot::Asked(ticket, _) = slot { Some(*ticket) } else { None })
    }

    /// When the oldest that is still to come was asked for.
    pub fn oldest(&self) -> Option<Duration> {
        let asked = |slot: &Slot| if let Slot::Asked(_, since) = slot { Some(*since) } else { None };
        self.0.iter().filter_map(asked).min()
    }
}
