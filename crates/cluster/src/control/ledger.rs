//! The ledger: this node's copy of the newest known state (one row) of every node. There is no master copy; rows
//! spread by gossip and the newest wins. This is a decentralized form of the paper's global manager (gManager).

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::rblock::{InstanceId, NodeId};

use super::row::{PoolRow, Row};
use distkv_schedule::planted::{Bug, planted};

/// The newest known state (one row) of every node. Cloning is cheap because rows are shared.
#[derive(Clone, Debug, Default)]
pub struct Ledger {
    rows: BTreeMap<NodeId, Arc<Row>>,
    /// For each row that was [corrected](Self::correct): the row as published, and when it is restored.
    originals: BTreeMap<NodeId, (Arc<Row>, Duration)>,
    /// What this node adds to the predicted time of a step at each creditor, in ns. No other node learns of it.
    surcharges: BTreeMap<InstanceId, f64>,
    /// Rises with every change.
    version: u64,
}

impl Ledger {
    /// Stores `row` unless an equally new or newer row is known. Returns true if the ledger changed.
    pub fn merge(&mut self, row: Row) -> bool {
        if self.node(row.node()).is_some_and(|known| known.stamp >= row.stamp && !planted(Bug::Merge)) {
            return false;
        }
        self.originals.remove(&row.node());
        self.replace(row);
        true
    }

    /// Stores `row` whatever its stamp.
    pub(super) fn replace(&mut self, row: Row) {
        self.version += 1;
        self.rows.insert(row.node(), Arc::new(row));
    }

    /// Shares the row that `other` has for `node`, if any.
    pub(super) fn copy_row(&mut self, other: &Self, node: NodeId) {
        self.version += 1;
        self.rows.extend(other.rows.get(&node).map(|row| (node, row.clone())));
    }

    pub(super) fn set_surcharges(&mut self, surcharges: BTreeMap<InstanceId, f64>) {
        self.version += u64::from(self.surcharges != surcharges);
        self.surcharges = surcharges;
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// How much longer than predicted this node has found a step at `creditor` to take, failures included.
    pub fn surcharge_ns(&self, creditor: InstanceId) -> f64 {
        self.surcharges.get(&creditor).copied().unwrap_or(0.0)
    }

    /// The pool of a creditor, which may be a host tier.
    pub fn pool(&self, creditor: InstanceId) -> Option<PoolRow<'_>> {
        let row = self.get(creditor.owner())?;
        if creditor.is_host_tier() { row.host_pool() } else { Some(row.main_pool()) }
    }

    /// All pools that `debtor` could borrow from if they hold its shape: every host tier, and the main pools of the
    /// other instances whose ranks suit it. Models that are kept apart are left out.
    pub fn pools_for(&self, debtor: InstanceId) -> impl Iterator<Item = PoolRow<'_>> {
        let pools = self.rows().flat_map(Row::pools);
        // An instance's own host tier serves it until its last request has ended.
        let own = move |pool: PoolRow<'_>| pool.id.owner() == debtor;
        let row = self.get(debtor);
        let suits = move |pool: &PoolRow<'_>, row: &Row| {
            pool.suits_ranks_of(&row.profile) && pool.owner.shares_memory_with(row)
        };
        pools
            .filter(move |pool| pool.id != debtor && row.is_none_or(|row| suits(pool, row)))
            .map(move |pool| PoolRow { draining: pool.draining && !own(pool), ..pool })
    }

    pub fn remove(&mut self, node: NodeId) {
        self.version += 1;
        self.rows.remove(&node);
        self.originals.remove(&node);
    }

    pub fn node(&self, node: NodeId) -> Option<&Row> {
        self.rows.get(&node).map(Arc::as_ref)
    }

    /// A node for a person: its host, as long as that is known, and its ID.
    pub fn name_of(&self, node: NodeId) -> String {
        self.node(node).map_or(node.to_string(), |row| format!("{} ({node})", row.profile.location.host_name))
    }

    /// `None` once the instance has ended, even if its node is still there.
    pub fn get(&self, instance: InstanceId) -> Option<&Row> {
        self.node(instance.node()).filter(|row| row.instance == instance)
    }

    /// Gives access to an instance's row, to apply what a reply has revealed before the next row arrives. That row may
    /// never come, because an instance does not publish a short-lived state. The corrections are therefore undone at
    /// `until`; further corrections do not extend that time.
    pub fn correct(&mut self, instance: InstanceId, until: Duration) -> Option<&mut Row> {
        let row = self.rows.get_mut(&instance.node()).filter(|row| row.instance == instance)?;
        self.originals.entry(instance.node()).or_insert_with(|| (row.clone(), until));
        self.version += 1;
        Some(Arc::make_mut(row))
    }

    /// Undoes the corrections that have expired, and returns their nodes.
    pub(super) fn expire_corrections(&mut self, now: Duration) -> Vec<NodeId> {
        let has_expired = |until: Duration| until <= now && !planted(Bug::LastingRefusal);
        let expired = self.originals.iter().filter(|(_, (_, until))| has_expired(*until));
        let expired: Vec<_> = expired.map(|(node, _)| *node).collect();
        for node in &expired {
            self.version += 1;
            self.rows.extend(self.originals.remove(node).map(|(row, _)| (*node, row)));
        }
        expired
    }

    /// One of this ledger's rows without its corrections, as gossip must pass it on.
    pub(super) fn as_published<'a>(&'a self, row: &'a Row) -> &'a Row {
        self.originals.get(&row.node()).map_or(row, |(original, _)| original)
    }

    /// All rows, ordered by node id.
    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        self.rows.values().map(Arc::as_ref)
    }

    /// Rows with ids in `from..until` (unbounded if `until` is `None`), ordered by id.
    pub fn range(&self, from: NodeId, until: Option<NodeId>) -> impl Iterator<Item = &Row> {
        let end = until.map_or(Bound::Unbounded, Bound::Excluded);
        // The bounds may come from a peer: reversed bounds must give an empty range, not a panic.
        let start = until.map_or(from, |until| from.min(until));
        self.rows.range((Bound::Included(start), end)).map(|(_, row)| row.as_ref())
    }

    pub fn len(&self) -> usize {
        self.rows.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
}
