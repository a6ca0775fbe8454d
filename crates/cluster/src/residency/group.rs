//! Which models fit on a device together, and which must go to make room for another. A node decides by this, and other
//! nodes [price](super::price) its decision by the same code.
//!
//! Each member of a group holds a number of bytes. That is at least what its [`Footprint`] says, and the rest is KV memory.
//! A pool never changes its size, so a member that has to give bytes to a newcomer is loaded again.
//!
//! A change unloads as few members as it can, because loading a group of six again would take six times as long as a
//! swap.

use crate::control::residency_row::{Footprint, Kind, MAX_SEATS, Room};

#[derive(Clone, Copy, Debug, Default)]
struct Need {
    bytes: u64,
    is_elastic: bool,
    /// It is an encoder whose bytes are reserved. It stays resident, and does not count towards [`Room::max_resident`].
    is_standing: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub model: usize,
    pub bytes: u64,
    pub is_pinned: bool,
    /// It has lent memory that fits nowhere else, so it gives way last.
    pub is_needed: bool,
    /// Of its requests. Otherwise the member with the lowest gives way first.
    pub rate: f64,
}

/// The members that have to be unloaded before a model can be loaded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Change {
    pub evicted: Vec<usize>,
    /// These come back with less KV memory.
    pub shrunk: Vec<usize>,
}

impl Change {
    pub fn unloaded(&self) -> impl Iterator<Item = usize> {
        self.evicted.iter().chain(&self.shrunk).copied()
    }

    pub fn is_empty(&self) -> bool {
        self.unloaded().next().is_none()
    }
}

/// An always-resident member is in the way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pinned(pub usize);

#[derive(Clone, Debug)]
pub(super) struct Group {
    room: Room,
    /// By model. One that is not listed needs nothing.
    needs: Vec<Need>,
    pub members: Vec<Member>,
}

impl Group {
    /// An empty group. The encoders among the `listed` models get their bytes in the order of the list, as long as the
    /// largest of the other models still fits.
    pub fn new(room: Room, listed: impl Iterator<Item = (usize, Footprint)> + Clone) -> Self {
        let mut needs = Vec::<Need>::new();
        let mut reserved = 0u64;
        let mut seats = usize::from(room.max_resident);
        for (model, Footprint { bytes, kind }) in listed.clone() {
            let is_rival = |other: usize| other != model && needs.get(other).is_none_or(|need| !need.is_standing);
            let largest = || listed.clone().filter(|(other, _)| is_rival(*other)).map(|(_, it)| it.bytes).max();
            let is_standing = kind == Kind::Encoder
                && seats < MAX_SEATS
                && bytes.checked_add(largest().unwrap_or(0)).is_some_and(|both| both <= room.bytes - reserved);
            if is_standing {
                reserved += bytes;
                seats += 1;
            }
            needs.resize(needs.len().max(model + 1), Need::default());
            needs[model] = Need { bytes, is_elastic: kind == Kind::Elastic, is_standing };
        }
        // A model that seems too large is tried alone, and its load then says what is missing.
        for need in needs.iter_mut().filter(|need| !need.is_standing) {
            need.bytes = need.bytes.min(room.bytes - reserved);
        }
        Self { room, needs, members: Vec::new() }
    }

    fn need(&self, model: usize) -> Need {
        self.needs.get(model).copied().unwrap_or_default()
    }

    pub fn is_standing(&self, model: usize) -> bool {
        self.need(model).is_standing
    }

    pub fn has(&self, model: usize) -> bool {
        self.members.iter().any(|member| member.model == model)
    }

    /// The members that count towards [`Room::max_resident`].
    pub fn counted(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !self.is_standing(member.model))
    }

    pub fn add(&mut self, model: usize, bytes: u64) {
        self.members.push(Member { model, bytes, is_pinned: false, is_needed: false, rate: 0.0 });
    }

    pub fn remove(&mut self, model: usize) {
        self.members.retain(|member| member.model != model);
    }

    /// The bytes that no member holds. They are negative if a new list has reserved some of the members' bytes.
    pub fn unclaimed(&self) -> i128 {
        i128::from(self.room.bytes) - self.members.iter().map(|member| i128::from(member.bytes)).sum::<i128>()
    }

    /// The unclaimed bytes that are not reserved for an encoder.
    fn free(&self) -> i128 {
        let reserved = self.needs.iter().enumerate().filter(|(model, need)| need.is_standing && !self.has(*model));
        self.unclaimed() - reserved.map(|(_, need)| i128::from(need.bytes)).sum::<i128>()
    }

    fn fits(&self, model: usize) -> bool {
        match (self.counted().count(), self.need(model)) {
            (0, _) => true,
            (_, Need { is_standing: true, .. }) => self.free() >= 0,
            (count, Need { bytes, .. }) => count < self.room.max_resident.into() && self.free() >= bytes.into(),
        }
    }

    /// Adds `model` with the least bytes that it needs, if that takes nothing from any member.
    pub fn try_add(&mut self, model: usize) -> bool {
        let fits = !self.has(model) && self.fits(model);
        if fits {
            self.add(model, self.need(model).bytes);
        }
        fits
    }

    fn surplus(&self, member: &Member) -> u64 {
        let need = self.need(member.model);
        if need.is_elastic { member.bytes.saturating_sub(need.bytes) } else { 0 }
    }

    /// The group grows if it can. Otherwise the members that are asked for least give way. An instance of `model` itself is
    /// replaced.
    pub fn change_for(&self, model: usize) -> Result<Change, Pinned> {
        let mut least = self.clone();
        least.members.iter_mut().for_each(|member| member.bytes -= self.surplus(member));
        least.remove(model);
        let mut victims = Vec::from_iter(least.counted().filter(|member| !member.is_pinned).copied());
        victims.sort_by(|a, b| b.is_needed.cmp(&a.is_needed).then(b.rate.total_cmp(&a.rate)));
        victims.iter().for_each(|victim| least.remove(victim.model));
        if let Some(pinned) = least.counted().next().filter(|_| !least.fits(model)) {
            return Err(Pinned(pinned.model));
        }
        let mut change = Change { evicted: Vec::from_iter(self.has(model).then_some(model)), shrunk: Vec::new() };
        for victim in victims {
            least.members.push(victim);
            if !least.fits(model) {
                least.members.pop();
                change.evicted.push(victim.model);
            }
        }
        let mut after = self.clone();
        change.evicted.iter().for_each(|model| after.remove(*model));
        after.members.sort_by_key(|member| std::cmp::Reverse(self.surplus(member)));
        for index in 0..after.members.len() {
            if after.fits(model) {
                break;
            }
            after.members[index].bytes -= self.surplus(&after.members[index]);
            change.shrunk.push(after.members[index].model);
        }
        Ok(change)
    }

    /// Returns the bytes granted to `model`, and the `next` models that share the free memory with it.
    pub fn divide(&self, model: usize, next: impl Iterator<Item = usize>) -> (u64, Vec<usize>) {
        let mut after = self.clone();
        let need = self.need(model);
        after.add(model, need.bytes);
        let next = next.filter(|next| *next != model && !self.is_standing(*next) && !need.is_standing);
        let partners = Vec::from_iter(next.take_while(|next| after.try_add(*next)));
        let elastic = 1 + partners.iter().filter(|partner| self.need(**partner).is_elastic).count();
        let surplus = if need.is_elastic { after.free().max(0) as u64 / elastic as u64 } else { 0 };
        (need.bytes + surplus, partners)
    }
}
