//! Invariants of a simulation: per instance after every event, and cluster-wide once it is quiescent.

use std::collections::{BTreeMap, BTreeSet};

use super::instance::Instance;
use crate::control::row::{Row, Stamp};
use crate::kv::rblock::{InstanceId, LoanId};
use crate::kv::table::{BlockRef, RBlockTable, State};

/// Checks one instance's memory. Every block is in exactly one state (free, reserved, filling, live or held), the lent
/// blocks are exactly those of the loans, and only sequences, fetches and the prefix cache hold blocks.
pub fn instance(it: &Instance) -> Result<(), String> {
    let table = it.pool.table();
    let counts = table.check_invariants()?;
    let manager = it.control.controller().rmanager();
    it.pool.cache().check_invariants()?;
    let mut held = BTreeSet::new();
    for record in manager.loans() {
        held.extend(record.indices());
        if let Some(block) = record.blocks.iter().find(|block| !is_referenced(table, **block)) {
            return Err(format!("loan {} lists block {}, which is free or evictable", record.loan.0, block.index));
        }
    }
    let lent = held.len() as u32;
    if lent != manager.lent() {
        return Err(format!("loans reference {lent} blocks, but the rManager counts {}", manager.lent()));
    }
    if lent > manager.lend_cap() {
        return Err(format!("{lent} blocks are lent, above the cap of {}", manager.lend_cap()));
    }
    for sequence in it.iteration.scheduler.admitted() {
        sequence.table.check_invariants().map_err(|error| format!("sequence {}: {error}", sequence.id))?;
        for block in sequence.table.local_blocks() {
            held.insert(block.index);
            if !is_referenced(table, block) {
                return Err(format!(
                    "sequence {} stores KV in block {}, which is free or evictable",
                    sequence.id, block.index
                ));
            }
        }
    }
    held.extend(it.iteration.scheduler.loads().flat_map(|load| &load.blocks).map(|(_, block)| block.index));
    held.extend(it.iteration.scheduler.fetches().iter().map(|fetch| fetch.local.index));
    if counts.used as usize != held.len() {
        return Err(format!("{} blocks are in use, but sequences and loans reference {}", counts.used, held.len()));
    }
    Ok(())
}

fn is_referenced(table: &RBlockTable, block: BlockRef) -> bool {
    table.is_unchanged(block) && table.entry(block.index).is_some_and(|entry| entry.state != State::Cached)
}

/// Checks one instance's ledger: no row is newer than its owner's copy, and no row is replaced by an older one. `seen`
/// carries the rows' version stamps from the previous call.
pub fn ledger(it: &Instance, all: &[&Instance], seen: &mut BTreeMap<InstanceId, Stamp>) -> Result<(), String> {
    let ledger = it.control.controller().ledger();
    let now: BTreeMap<InstanceId, Stamp> = ledger.rows().map(|row| (row.instance, row.stamp)).collect();
    for (instance, stamp) in &now {
        if seen.get(instance).is_some_and(|before| stamp < before) {
            return Err(format!("the stamp of {instance}'s row regressed from {:?} to {stamp:?}", seen.get(instance)));
        }
        let owner = all.iter().find(|other| other.id == *instance);
        let own = owner.and_then(|owner| owner.control.controller().ledger().get(*instance));
        if let Some(own) = own.filter(|own| own.stamp < *stamp) {
            return Err(format!("{instance} has only published {:?}, but a peer has its row at {stamp:?}", own.stamp));
        }
    }
    *seen = now;
    Ok(())
}

/// Checks that the ledgers have converged: each has the latest row of every live instance, and no other rows.
pub fn ledgers(all: &[&Instance]) -> Result<(), String> {
    // Ignore the block counts (`tiers`), which a debtor corrects locally after a loan is granted or refused.
    let plain = |row: &Row| Row { tiers: Vec::new(), ..row.clone() };
    let own = |it: &Instance| it.control.controller().ledger().get(it.id).map(plain);
    let written: Vec<_> = all.iter().map(|it| (it.id, own(it))).collect();
    for it in all {
        let ledger = it.control.controller().ledger();
        if let Some(row) = ledger.rows().find(|row| all.iter().all(|other| other.id != row.instance)) {
            return Err(format!("{} still has a row of dead instance {}", it.id, row.instance));
        }
        for (instance, own) in &written {
            let known = ledger.get(*instance);
            if known.map(plain) != *own {
                let stamps = (known.map(|row| row.stamp), own.as_ref().map(|row| row.stamp));
                return Err(format!("{}'s copy of {instance}'s row differs from the original: {stamps:?}", it.id));
            }
        }
    }
    Ok(())
}

/// Checks that creditors and debtors agree on all loans once the cluster is quiescent.
pub fn settled(all: &[&Instance]) -> Result<(), String> {
    type Loan = (InstanceId, InstanceId, LoanId, u32, Vec<u32>);
    let (mut given, mut taken): (Vec<Loan>, Vec<Loan>) = (Vec::new(), Vec::new());
    for it in all {
        let controller = it.control.controller();
        let loans = controller.rmanager().loans();
        given.extend(loans.map(|l| (it.id, l.debtor, l.loan, l.epoch, l.indices())));
        let debts = controller.debts().loans();
        taken.extend(debts.map(|l| (l.creditor, it.id, l.loan, l.epoch, l.blocks.clone())));
    }
    given.sort();
    taken.sort();
    match given == taken {
        true => Ok(()),
        false => Err(format!("creditors list {} loans, debtors {}: {given:?} vs. {taken:?}", given.len(), taken.len())),
    }
}

/// Checks for leaks after all requests have completed: with the prefix cache cleared, every block must be free and
/// nothing borrowed.
pub fn no_leaks(it: &mut Instance) -> Result<(), String> {
    it.clear_prefix_cache();
    let counts = it.pool.table().check_invariants()?;
    let debts = it.control.controller().debts().borrowed();
    match counts.free == counts.total && debts == 0 {
        true => Ok(()),
        false => Err(format!("blocks leaked: the table has {counts:?}, and {debts} blocks are still borrowed")),
    }
}
