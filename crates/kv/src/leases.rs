//! Until when loans are in force, shared by the thread that hears their renewals and
//! the one that looks before it writes: a renewal waits for no step to end, so a
//! step may take longer than a lease.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::rblock::InstanceId;

/// By creditor; a clone is the same.
#[derive(Clone, Debug, Default)]
pub struct Leases(Arc<Mutex<BTreeMap<InstanceId, Instant>>>);

impl Leases {
    /// The loans of `creditor` are in force until then for certain.
    pub fn renew(&self, creditor: InstanceId, until: Instant) {
        self.all().insert(creditor, until);
    }

    /// Until when they are, as far as is known by now.
    pub fn until(&self, creditor: InstanceId) -> Option<Instant> {
        self.all().get(&creditor).copied()
    }

    /// Calls `hear` with all of them.
    pub fn each(&self, mut hear: impl FnMut(InstanceId, Instant)) {
        self.all().iter().for_each(|(creditor, until)| hear(*creditor, *until));
    }

    pub fn replace(&self, all: BTreeMap<InstanceId, Instant>) {
        *self.all() = all;
    }

    /// A creditor is gone.
    pub fn forget(&self, creditor: InstanceId) {
        self.all().remove(&creditor);
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<InstanceId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
