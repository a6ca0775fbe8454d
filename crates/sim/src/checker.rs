//! Invariants of a simulation: per instance after every event, and cluster-wide once it is quiescent.

use std::collections::BTreeMap;
use std::sync::Arc;

use distkv_cluster::control::rmanager::RManager;
use distkv_cluster::control::row::{Row, Stamp};
use distkv_error::Problem;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, LoanId, NodeId};
use distkv_kv::table::{BlockRef, State};

use super::instance::Instance;

/// Checks one instance's memory: in each pool, every block has exactly the references of the sequences, loans and
/// transfers that use it.
pub fn instance(it: &Instance) -> Result<(), Problem> {
    if !it.has_kv() {
        return Ok(());
    }
    it.steps.in_flight().try_for_each(|step| step.check(it.worker.tiers.main.table()))?;
    let mut own = it.steps.iteration.scheduler.audit(it.steps.detached())?;
    for (number, (_, manager)) in it.worker.control.controller().rmanagers().enumerate() {
        let main = manager.pool().ok_or("there is no pool")?;
        let name = ["main pool", "host tier"][number];
        let transfers = &it.worker.driver.transfers;
        let guests = manager.guests();
        let references = [std::mem::take(&mut own), transfers.references(&main), guests.audit(&main)?].concat();
        let lent = manager.withheld() - guests.taken();
        pool(manager, (&main, lent), references).map_err(|broken| format!("{name}: {broken}"))?;
        for guest in guests.iter() {
            let references = [transfers.references(&guest.pool), guest.withheld()].concat();
            pool(manager, (&guest.pool, guest.lent()), references).map_err(|broken| format!("guest pool: {broken}"))?;
        }
        if manager.withheld() > manager.lend_cap() {
            return Err(format!("{name}: {} blocks are lent, above the cap", manager.withheld()).into());
        }
    }
    Ok(())
}

/// The manager counts `counted` blocks of `pool` as lent. `references` are those to it other than its loans'.
fn pool(manager: &RManager, (pool, counted): (&KvPool, u32), mut references: Vec<BlockRef>) -> Result<(), Problem> {
    let table = pool.table();
    let loans = || manager.loans().filter(|record| record.pool.shape() == pool.shape());
    table.check_invariants()?;
    pool.cache().check_invariants()?;
    for record in loans() {
        let is_foreign = |block: &&BlockRef| table.writer(block.index).is_some_and(|loan| loan != record.loan);
        if let Some(block) = record.blocks.iter().find(is_foreign) {
            return Err(Problem(format!(
                "loan {} lists block {}, which another loan has reserved",
                record.loan.0, block.index
            )));
        }
        references.extend(&record.blocks);
    }
    let mut expected = vec![0; table.len() as usize];
    for block in references {
        if !table.is_unchanged(block) {
            return Err(Problem(format!("block {} was freed while it is in use", block.index)));
        }
        expected[block.index as usize] += 1;
    }
    let mut lent = 0;
    let mut is_lent = vec![false; table.len() as usize];
    for block in loans().flat_map(|record| &record.blocks) {
        lent += u32::from(!std::mem::replace(&mut is_lent[block.index as usize], true));
    }
    if lent != counted {
        return Err(Problem(format!("loans reference {lent} blocks, but the rManager counts {counted}")));
    }
    for (index, expected) in (0..).zip(expected) {
        let state = table.entry(index).map_or(State::Free, |entry| entry.state);
        let counted = match state {
            State::Free | State::Cached => 0,
            State::Held { refs, .. } => refs,
            State::Reserved(_) => 1,
        };
        if counted != expected {
            return Err(Problem(format!("block {index} is {state:?}, but has {expected} users")));
        }
    }
    Ok(())
}

/// Checks one instance's ledger: no row is newer than its owner's copy, and no row is replaced by an older one. `seen`
/// carries the rows' version stamps from the previous call.
pub fn ledger(it: &Instance, all: &[&Instance], seen: &mut BTreeMap<NodeId, Stamp>) -> Result<(), Problem> {
    let ledger = it.worker.control.controller().ledger();
    let now: BTreeMap<NodeId, Stamp> = ledger.rows().map(|row| (row.node(), row.stamp)).collect();
    for (node, stamp) in &now {
        if seen.get(node).is_some_and(|before| stamp < before) {
            return Err(Problem(format!("the stamp of {node}'s row regressed from {:?} to {stamp:?}", seen.get(node))));
        }
        let owner = all.iter().find(|other| other.id.node() == *node);
        let own = owner.and_then(|owner| owner.worker.control.controller().ledger().node(*node));
        if let Some(own) = own.filter(|own| own.stamp < *stamp) {
            return Err(Problem(format!(
                "{node} has only published {:?}, but a peer has its row at {stamp:?}",
                own.stamp
            )));
        }
    }
    *seen = now;
    Ok(())
}

fn without_demand(row: &Row) -> Row {
    let mut row = Row { stamp: Stamp { version: 0, ..row.stamp }, ..row.clone() };
    for resident in row.residency.iter_mut().flat_map(|row| &mut row.residents) {
        resident.left_ms = 0;
        resident.hourly_requests = 0;
        resident.occupancy = 0;
    }
    row
}

/// Checks that the ledgers have converged: each has the latest row of every live instance, and no other rows. A further
/// seat need not know the demand for a node's models.
pub fn ledgers(all: &[&Instance]) -> Result<(), Problem> {
    let written: Vec<_> = all.iter().map(|it| (it.id, it.worker.control.controller().ledger().get(it.id))).collect();
    for it in all {
        let ledger = it.worker.control.controller().ledger();
        if let Some(row) = ledger.rows().find(|row| all.iter().all(|other| other.id != row.instance)) {
            return Err(Problem(format!("{} still has a row of dead instance {}", it.id, row.instance)));
        }
        for (instance, own) in &written {
            let known = ledger.get(*instance);
            let is_enough = |(known, own)| {
                ledger.get(it.id).is_some_and(|row| row.seat_of.is_some())
                    && without_demand(own) == without_demand(known)
            };
            if known != *own && !known.zip(*own).is_some_and(is_enough) {
                let stamps = (known.map(|row| row.stamp), own.map(|row| row.stamp));
                return Err(Problem(format!(
                    "{}'s copy of {instance}'s row differs from the original: {stamps:?}",
                    it.id
                )));
            }
        }
    }
    Ok(())
}

/// Checks that creditors and debtors agree on all loans once the cluster is quiescent.
pub fn settled(all: &[&Instance]) -> Result<(), Problem> {
    type Loan = (InstanceId, InstanceId, LoanId, u32, Vec<u32>);
    let mut given: Vec<Loan> = Vec::new();
    let mut taken: Vec<Loan> = Vec::new();
    for it in all {
        let controller = it.worker.control.controller();
        for (creditor, manager) in controller.rmanagers() {
            given.extend(manager.loans().map(|l| (creditor, l.debtor, l.loan, l.epoch, l.indices())));
        }
        let debts = controller.debts().loans();
        taken.extend(debts.map(|l| (l.creditor, it.id, l.loan, l.epoch, l.blocks.clone())));
    }
    given.sort();
    taken.sort();
    match given == taken {
        true => Ok(()),
        false => Err(Problem(format!(
            "creditors list {} loans, debtors {}: {given:?} vs. {taken:?}",
            given.len(),
            taken.len()
        ))),
    }
}

/// Checks that no transfer between tiers or instances is in progress, and that all stages are alive and idle.
pub fn idle(all: &[&Instance]) -> Result<(), Problem> {
    if let Some(it) = all.iter().find(|it| it.worker.stages.has_stopped() || it.steps.in_flight().len() > 0) {
        return Err(Problem(format!("{} has a stopped stage or a step in flight", it.id)));
    }
    // A helper that a fault has cut off from its runner leaves after a timeout.
    if let Some(it) = all.iter().find(|it| it.steps.iteration.scheduler.stats().is_helping) {
        return Err(Problem(format!("{} still helps with a prompt", it.id)));
    }
    all.iter()
        .find(|it| !it.worker.driver.transfers.is_idle())
        .map_or(Ok(()), |it| Err(Problem(format!("{} still has a transfer", it.id))))
}

/// Checks for leaks after all requests have completed: with the prefix cache cleared, every block must be free and
/// nothing borrowed.
pub fn no_leaks(it: &Instance) -> Result<(), Problem> {
    let controller = it.worker.control.controller();
    let debts = controller.debts().borrowed();
    for pool in controller.pools() {
        pool.cache().clear();
        let counts = pool.table().check_invariants()?;
        let guests = controller.rmanager().guests();
        let expected = match guests.get(pool.shape()) {
            Some(guest) => guest.blocks(),
            None if Arc::ptr_eq(&pool, &it.worker.tiers.main) => counts.total - (guests.taken() - guests.committed()),
            None => counts.total,
        };
        if counts.free != expected || debts > 0 {
            return Err(Problem(format!(
                "blocks leaked: the table has {counts:?}, and {debts} blocks are still borrowed"
            )));
        }
    }
    Ok(())
}
