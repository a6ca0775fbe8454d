//! The invariants of the controllers in the [test harness](super::network).

use std::collections::BTreeSet;

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, LoanId};

use super::network::World;
use crate::control::controller::Loan;

impl World {
    /// Checks the invariants that hold after every input.
    pub fn check(&self, node: usize) {
        let node = &self.nodes[node];
        for (creditor, manager) in node.control.rmanagers() {
            assert!(manager.withheld() <= manager.lend_cap());
            let Some(pool) = manager.pool() else { continue };
            let lent = |pool: &KvPool| {
                let loans = manager.loans().filter(|loan| loan.pool.shape() == pool.shape());
                loans.flat_map(|loan| loan.indices()).collect::<BTreeSet<_>>().len() as u32
            };
            assert!(manager.guests().iter().all(|guest| lent(&guest.pool) == guest.lent()));
            assert_eq!(lent(&pool) + manager.guests().taken(), manager.withheld());
            let counts = pool.table().check_invariants().unwrap();
            let local = if creditor.is_host_tier() { 0 } else { node.local.len() as u32 };
            assert_eq!(manager.withheld() + local, counts.used, "a block was leaked or lent twice");
            for loan in manager.loans().filter(|loan| loan.pinned_at.is_empty()) {
                assert!(loan.blocks.iter().all(|block| loan.pool.table().writer(block.index) == Some(loan.loan)));
            }
        }
        // The loans reported to the engine must match the controller's.
        let mut reported: Vec<_> = node.loans.values().flatten().map(|l| (l.creditor, l.loan)).collect();
        reported.sort();
        let known = node
            .control
            .debts()
            .loans()
            .filter(|l| !node.is_waiting(l.request) || reported.contains(&(l.creditor, l.loan)));
        assert_eq!(known.map(|l| (l.creditor, l.loan)).collect::<Vec<_>>(), reported);
        // A creditor must keep a loan until the lease deadline that the debtor was given.
        for loan in node.loans.values().flatten() {
            let creditor = self.nodes.iter().find(|n| n.instance == loan.creditor.owner() && n.alive);
            let in_force = node.leases.get(&loan.creditor).is_some_and(|until| self.now < *until);
            if let Some(creditor) = creditor.filter(|_| node.alive && in_force) {
                let (_, manager) = creditor.control.rmanagers().find(|(id, _)| *id == loan.creditor).unwrap();
                let kept = manager.loans().any(|l| l.loan == loan.loan && l.epoch == loan.epoch);
                assert!(kept, "{:?} ended a loan of {:?} early", creditor.instance, node.instance);
            }
        }
    }

    /// Checks the invariants that hold once the cluster is quiescent.
    pub fn check_quiet(&self) {
        let alive: Vec<_> = self.nodes.iter().filter(|n| n.alive).collect();
        type Key = (InstanceId, InstanceId, LoanId, u32, Vec<u32>);
        let mut given: Vec<Key> = Vec::new();
        let mut taken: Vec<Key> = Vec::new();
        for node in &alive {
            assert!(node.borrowing.is_empty() && node.pinning.is_empty(), "a borrow or pin never completed");
            assert_eq!(node.control.members(), alive.len() - 1, "{:?} does not see all live members", node.instance);
            for (creditor, manager) in node.control.rmanagers() {
                given.extend(manager.loans().map(|l| (creditor, l.debtor, l.loan, l.epoch, l.indices())));
            }
            let loan = |l: &Loan| (l.creditor, node.instance, l.loan, l.epoch, l.blocks.clone());
            taken.extend(node.loans.values().flatten().map(loan));
        }
        given.sort();
        taken.sort();
        assert_eq!(given, taken, "creditors and debtors disagree");
    }
}
