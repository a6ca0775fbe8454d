//! The gManager's knowledge of who has cached what, shared with the threads that route and schedule requests.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use distkv_kv::name::Segment;
use distkv_kv::rblock::{InstanceId, NodeId};
use distkv_kv::tiers::CacheTier;

use super::hints::HintTable;
use super::ledger::Ledger;
use super::message::HintDelta;

/// An instance's claim to have blocks of a segment. It may be stale; the holder decides when it is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hint {
    pub instance: InstanceId,
    pub tier: CacheTier,
    /// Number of blocks, from 1 to the segment's length, rounded up to a sixteenth of that length.
    pub blocks: u32,
}

/// The segments that an engine's long prefills will produce, each with its number of blocks.
pub type Prefills = BTreeMap<Segment, u32>;

/// Written by the controller, except for the local engine's [`Prefills`]. Clones share the state.
#[derive(Clone)]
pub struct Directory(Arc<RwLock<Contents>>);

pub struct Contents {
    /// The node's present instance.
    pub own: InstanceId,
    /// A copy of the controller's ledger. This instance's row is at most one gossip round old.
    pub ledger: Ledger,
    hints: BTreeMap<InstanceId, Replica>,
    /// The local engine's latest report, until the controller takes it.
    pub(super) new_prefills: Option<Prefills>,
}

#[derive(Default)]
struct Replica {
    table: HintTable,
    /// The table includes all changes up to this version.
    version: u64,
}

impl Directory {
    pub fn new(own: InstanceId) -> Self {
        let contents = Contents { own, ledger: Ledger::default(), hints: BTreeMap::new(), new_prefills: None };
        Self(Arc::new(RwLock::new(contents)))
    }

    /// The guard blocks the controller; drop it soon.
    pub fn read(&self) -> RwLockReadGuard<'_, Contents> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, Contents> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the local engine's prefills that the controller advertises.
    pub fn report_prefills(&self, prefills: Prefills) {
        self.write().new_prefills = Some(prefills);
    }

    /// Replaces the ledger of a directory that has no controller.
    pub fn set_ledger(&self, ledger: Ledger) {
        self.write().ledger = ledger;
    }
}

impl Contents {
    /// The live instances, including this one, that advertise `segment`, once per tier.
    pub fn holders(&self, segment: Segment) -> Vec<Hint> {
        let mut holders = Vec::new();
        for (&instance, replica) in &self.hints {
            holders.extend(replica.table.get(segment).map(|(tier, blocks)| Hint { instance, tier, blocks }));
        }
        holders
    }

    /// The number of blocks of `segment` that `instance` advertises as part of a prefill in progress.
    pub fn prefill(&self, instance: InstanceId, segment: Segment) -> Option<u32> {
        self.hints.get(&instance)?.table.prefill(segment)
    }

    pub(super) fn set_slots(&mut self, instance: InstanceId, slots: &[(u16, u32)]) {
        let table = &mut self.hints.entry(instance).or_default().table;
        slots.iter().for_each(|(slot, entry)| table.set(*slot, *entry));
    }

    /// Applies a peer's changes. If earlier ones are missing, returns the version after which the peer must resend.
    ///
    /// Changes that follow a gap are applied too. If a delayed datagram overwrites them, the resent ones repair that.
    pub(super) fn apply(&mut self, delta: &HintDelta) -> Option<u64> {
        // A node has one table at a time, even while no row says which is its instance.
        if self.ledger.node(delta.instance.node()).is_none() {
            self.forget_predecessors(delta.instance);
        }
        let replica = self.hints.entry(delta.instance).or_default();
        if delta.version <= replica.version {
            return None;
        }
        delta.slots.iter().for_each(|(slot, entry)| replica.table.set(*slot, *entry));
        if delta.after > replica.version {
            return Some(replica.version);
        }
        replica.version = delta.version;
        None
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.ledger.remove(node);
        self.hints.retain(|instance, _| instance.node() != node);
    }

    /// Forgets the hints of the instances that the node of `present` has had before.
    pub(super) fn forget_predecessors(&mut self, present: InstanceId) {
        self.hints.retain(|instance, _| *instance == present || instance.node() != present.node());
    }
}
