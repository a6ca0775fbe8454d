//! Prefix hints: which [`Segment`]s each instance has cached, and in which tier, and which it is about to prefill.
//!
//! An instance keeps its hints in a [`HintTable`] of fixed size, which bounds memory and untrusted input. Every peer
//! has a replica. Each change of a slot gets the next version number, and the [`Advertiser`] sends a peer the slots
//! that changed after the last version sent to that peer. A peer that detects a gap replies with the version that it
//! has, which rewinds its cursor; empty probes reveal a gap at the end. Peers are served in rotation within a byte
//! budget, so in a larger cluster hints become staler while the traffic stays the same.
//!
//! With 1,024 nodes, the budget carries about ten changes per second to each peer, and hints that change faster can lag
//! by minutes.

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use distkv_kv::name::Segment;
use distkv_kv::rblock::{InstanceId, NodeId};
use distkv_kv::tiers::CacheTier;

use super::message::{HintDelta, MAX_HINT_SLOTS};
use super::swim::Member;

const BUCKET_BITS: u32 = 10;
const WAYS: usize = 8;
/// Number of hints that an instance can advertise.
pub const SLOTS: usize = WAYS << BUCKET_BITS;

/// Sustained rate of an instance's hint datagrams.
pub const BUDGET_BYTES_S: u64 = 64 << 10;
/// Unused budget accumulates up to this size.
pub const BURST_BYTES: u64 = 32 << 10;
/// Charged per datagram, for its encryption and the UDP and IP headers.
const DATAGRAM_BYTES: u64 = 128;
const SLOT_BYTES: u64 = 6;
/// Datagrams sent to one peer before the rotation moves on.
const DATAGRAMS_PER_VISIT: usize = 4;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// That of a further seat once it has probed each peer. A probe wakes its receiver, and a node has many seats.
const SEAT_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Probes per peer after the table has become empty; then the instance is silent.
const FINAL_PROBES: usize = 4;

/// A slot's value: 26 bits of the segment's hash, 2 of the tier and 4 of the fill level. 0 is an empty slot. An
/// entry without a tier stands for a prefill in progress.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Entry(u32);

impl Entry {
    const EMPTY: Self = Self(0);
    const LEVELS: u64 = 16;

    /// The fill level is rounded up, so the count is exact for segments of at most [`Self::LEVELS`] blocks.
    fn new(segment: Segment, tier: Option<CacheTier>, blocks: u32) -> Self {
        let tier = match tier {
            None => 0,
            Some(CacheTier::Main) => 1,
            Some(CacheTier::Host) => 2,
            Some(CacheTier::Disk) => 3,
        };
        let level = (u64::from(blocks) * Self::LEVELS).div_ceil(segment.blocks()).clamp(1, Self::LEVELS);
        Self(locate(segment).1 << 6 | tier << 4 | (level - 1) as u32)
    }

    fn key(self) -> u32 {
        self.0 >> 6
    }

    fn tier(self) -> Option<CacheTier> {
        [None, Some(CacheTier::Main), Some(CacheTier::Host), Some(CacheTier::Disk)][(self.0 >> 4 & 3) as usize]
    }

    fn blocks(self, segment: Segment) -> u32 {
        u32::try_from((u64::from(self.0 % 16 + 1) * segment.blocks()).div_ceil(Self::LEVELS)).unwrap_or(u32::MAX)
    }
}

/// The first slot of a segment's bucket, and its key there.
fn locate(segment: Segment) -> (usize, u32) {
    let hash = segment.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((hash >> (64 - BUCKET_BITS)) as usize * WAYS, (hash << BUCKET_BITS >> 38) as u32)
}

/// One instance's hints: a set-associative table, allocated when its first slot is set.
#[derive(Clone, Default)]
pub(super) struct HintTable(Vec<u32>);

impl HintTable {
    /// Ignores a slot outside the table.
    pub(super) fn set(&mut self, slot: u16, entry: u32) {
        self.0.resize(SLOTS, 0);
        if let Some(slot) = self.0.get_mut(usize::from(slot)) {
            *slot = entry;
        }
    }

    /// The approximate number of the segment's blocks, at most once per tier.
    pub(super) fn get(&self, segment: Segment) -> impl Iterator<Item = (CacheTier, u32)> {
        // A replica that is being updated can have a hint in both its old and its new slot.
        let mut seen = [false; 3];
        self.entries(segment).filter_map(move |entry| {
            let tier = entry.tier().filter(|tier| !std::mem::replace(&mut seen[*tier as usize], true))?;
            Some((tier, entry.blocks(segment)))
        })
    }

    /// The approximate number of the segment's blocks in a prompt that is being prefilled.
    pub(super) fn prefill(&self, segment: Segment) -> Option<u32> {
        self.entries(segment).find(|entry| entry.tier().is_none()).map(|entry| entry.blocks(segment))
    }

    fn entries(&self, segment: Segment) -> impl Iterator<Item = Entry> {
        let (first, key) = locate(segment);
        let bucket = self.0.get(first..first + WAYS).unwrap_or_default();
        bucket.iter().map(|bits| Entry(*bits)).filter(move |entry| *entry != Entry::EMPTY && entry.key() == key)
    }
}

#[derive(Clone, Copy)]
struct Slot {
    entry: Entry,
    /// The exact number of blocks, which decides which hint a full bucket evicts.
    blocks: u32,
    /// Version of the last change; 0 if there was none.
    version: u64,
}

/// The primary copy of an instance's [`HintTable`], and the state of its replication.
#[derive(Default)]
pub(super) struct Advertiser {
    slots: Vec<Slot>,
    used: usize,
    /// Every slot that has ever changed, by the version of its last change.
    log: BTreeMap<u64, u16>,
    version: u64,
    /// The version up to which each peer has been sent the changes.
    cursors: BTreeMap<NodeId, u64>,
    /// True if some cursor may be behind `version`.
    behind: bool,
    last_served: Option<NodeId>,
    last_probed: Option<NodeId>,
    next_probe: Duration,
    probes_since_change: usize,
    is_of_seat: bool,
    /// The time at which the rate limit will have covered all bytes sent so far.
    budget_spent_until: Duration,
}

impl Advertiser {
    /// `is_of_seat` is true for a further seat of a node.
    pub(super) fn new(is_of_seat: bool) -> Self {
        Self { is_of_seat, ..Self::default() }
    }

    /// Records that `tier` now has `blocks` blocks of `segment`. A full bucket evicts its smallest hint. Returns the
    /// slot and its new value if that changed.
    pub(super) fn record(&mut self, tier: CacheTier, segment: Segment, blocks: u32) -> Option<(u16, u32)> {
        self.set(Some(tier), segment, blocks)
    }

    /// Like [`record`](Self::record), for the blocks of a prompt that is being prefilled.
    pub(super) fn record_prefill(&mut self, segment: Segment, blocks: u32) -> Option<(u16, u32)> {
        self.set(None, segment, blocks)
    }

    fn set(&mut self, tier: Option<CacheTier>, segment: Segment, blocks: u32) -> Option<(u16, u32)> {
        self.slots.resize(SLOTS, Slot { entry: Entry::EMPTY, blocks: 0, version: 0 });
        let (first, key) = locate(segment);
        let bucket = first..first + WAYS;
        let same = |at: &usize| self.slots[*at].entry.key() == key && self.slots[*at].entry.tier() == tier;
        let at = match bucket.clone().find(same) {
            Some(at) => at,
            None if blocks == 0 => return None,
            None => bucket.min_by_key(|at| self.slots[*at].blocks)?,
        };
        self.change(at, if blocks == 0 { Entry::EMPTY } else { Entry::new(segment, tier, blocks) }, blocks)
    }

    fn change(&mut self, at: usize, entry: Entry, blocks: u32) -> Option<(u16, u32)> {
        let slot = &mut self.slots[at];
        slot.blocks = blocks;
        if slot.entry == entry {
            return None;
        }
        self.used = self.used + usize::from(entry != Entry::EMPTY) - usize::from(slot.entry != Entry::EMPTY);
        self.log.remove(&slot.version);
        self.version += 1;
        slot.entry = entry;
        slot.version = self.version;
        self.log.insert(self.version, at as u16);
        self.behind = true;
        self.probes_since_change = 0;
        Some((at as u16, entry.0))
    }

    /// Handles a peer's report that its replica is complete only up to `version`.
    pub(super) fn rewind(&mut self, peer: NodeId, version: u64) {
        if let Some(cursor) = self.cursors.get_mut(&peer) {
            *cursor = version.min(*cursor);
            self.behind = true;
        }
    }

    /// Call when a member joins or goes down: if it is up, it is sent the whole table.
    pub(super) fn reset(&mut self, peer: NodeId) {
        self.cursors.remove(&peer);
        self.behind = self.version > 0;
    }

    /// True if at least half of the burst allowance is unused.
    pub(super) fn is_idle(&self, now: Duration) -> bool {
        self.budget_spent_until <= now + duration_of(BURST_BYTES / 2)
    }

    /// The datagrams that are due and within the budget.
    pub(super) fn poll(
        &mut self,
        now: Duration,
        own: InstanceId,
        up: &BTreeMap<NodeId, Member>,
    ) -> Vec<(SocketAddr, HintDelta)> {
        let mut deltas = Vec::new();
        self.budget_spent_until = self.budget_spent_until.max(now);
        let probing = self.version > 0 && (self.used > 0 || self.probes_since_change < FINAL_PROBES * up.len());
        if self.behind {
            self.serve_peers(now, own, up, &mut deltas);
        }
        if probing
            && self.next_probe + self.further_wait(up.len()) <= now
            && let Some(peer) = rotation(up, self.last_probed).next()
        {
            self.last_probed = Some(peer.node);
            self.next_probe = now + PROBE_INTERVAL;
            self.probes_since_change += 1;
            deltas.push((peer.address, self.next_delta(own, peer.node)));
        }
        deltas
    }

    fn further_wait(&self, peers: usize) -> Duration {
        let is_settled = self.is_of_seat && self.probes_since_change >= peers;
        if is_settled { SEAT_PROBE_INTERVAL - PROBE_INTERVAL } else { Duration::ZERO }
    }

    fn serve_peers(
        &mut self,
        now: Duration,
        own: InstanceId,
        up: &BTreeMap<NodeId, Member>,
        deltas: &mut Vec<(SocketAddr, HintDelta)>,
    ) {
        let is_behind = |this: &Self, peer: &Member| this.cursors.get(&peer.node) != Some(&this.version);
        let has_budget = |this: &Self| this.budget_spent_until < now + duration_of(BURST_BYTES);
        self.behind = false;
        for peer in rotation(up, self.last_served) {
            if !has_budget(self) {
                self.behind = true;
                return;
            }
            for _ in 0..DATAGRAMS_PER_VISIT {
                if is_behind(self, peer) {
                    deltas.push((peer.address, self.next_delta(own, peer.node)));
                    self.last_served = Some(peer.node);
                }
            }
            self.behind |= is_behind(self, peer);
        }
    }

    /// Advances the peer's cursor by one datagram, and charges the budget. The delta is empty if nothing has changed.
    fn next_delta(&mut self, own: InstanceId, peer: NodeId) -> HintDelta {
        let cursor = self.cursors.entry(peer).or_default();
        let after = *cursor;
        let mut slots = Vec::new();
        for (version, at) in self.log.range(after + 1..).take(MAX_HINT_SLOTS) {
            slots.push((*at, self.slots[usize::from(*at)].entry.0));
            *cursor = *version;
        }
        self.budget_spent_until += duration_of(DATAGRAM_BYTES + SLOT_BYTES * slots.len() as u64);
        HintDelta { instance: own, after, version: *cursor, slots }
    }
}

/// The time that sending `bytes` takes at the sustained rate.
fn duration_of(bytes: u64) -> Duration {
    Duration::from_nanos(bytes * 1_000_000_000 / BUDGET_BYTES_S)
}

/// All members, starting after `last`.
fn rotation(up: &BTreeMap<NodeId, Member>, last: Option<NodeId>) -> impl Iterator<Item = &Member> {
    let later = up.range((last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
    later.chain(up).take(up.len()).map(|(_, member)| member)
}
