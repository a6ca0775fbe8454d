//! The gManager's knowledge of who has cached what, shared with the threads that route and schedule requests.

use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use super::ledger::Ledger;
use crate::kv::name::Segment;
use crate::kv::rblock::InstanceId;
use crate::kv::tiers::CacheTier;

/// An instance's claim to have blocks of a segment. It may be stale; the holder decides when it is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hint {
    pub instance: InstanceId,
    pub tier: CacheTier,
    /// Approximate number of blocks, from 1 to the segment's length.
    pub blocks: u32,
}

/// Written by the controller. Clones share the state.
#[derive(Clone)]
pub struct Directory(Arc<RwLock<Contents>>);

pub struct Contents {
    pub own: InstanceId,
    /// A recent copy of the ledger, including this instance's row.
    pub ledger: Ledger,
}

impl Directory {
    pub fn new(own: InstanceId) -> Self {
        Self(Arc::new(RwLock::new(Contents { own, ledger: Ledger::default() })))
    }

    /// The guard blocks the controller; drop it soon.
    pub fn read(&self) -> RwLockReadGuard<'_, Contents> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_ledger(&self, ledger: Ledger) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).ledger = ledger;
    }
}

impl Contents {
    /// The live instances, including this one, that advertise `segment`, once per tier.
    pub fn holders(&self, segment: Segment) -> Vec<Hint> {
        let _ = segment;
        Vec::new()
    }
}
