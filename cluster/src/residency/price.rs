//! The term that a load adds to a request's [price](crate::policy::routing), in seconds of delay. It is the sum of
//!
//! - the request's own wait: for the turns before its own, for its model's load, and for what the node is overdue;
//! - if no other request has asked for that load: the change in all other requests' waits, over the time of one load.
//!   The displaced model loses a replica, and the requested one gains one.
//!
//! A busy model thus gains replicas before its requests wait as long as a load takes, and the model that gives way is
//! the one that is missed least.

use std::collections::BTreeMap;

use distkv_kv::rblock::InstanceId;

use super::{LOAN_PATIENCE, Listed, MEMORY, Outlook, STAY};
use crate::control::cost::expected_steps;
use crate::control::ledger::Ledger;
use crate::control::message::Role;
use crate::control::perf::PerfModel;
use crate::control::residency_row::{ModelId, ResidencyRow, Stage};
use crate::control::row::Row;
use crate::policy::routing::{Load, LoadPrice};

/// The mean wait at a model's replicas, as a fraction of a load, is their occupancy to this power. Batching keeps waits
/// short until an instance is nearly full.
const STEEPNESS: i32 = 16;
/// The time until all running requests have ended, in mean requests.
const DRAIN: f64 = 2.0;

/// How busy an instance is.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Pressure {
    /// Until a new request would start.
    pub wait: f64,
    /// Until its requests would have ended.
    pub drain: f64,
    /// The fraction of its KV memory that is in use; 1 while it computes a prompt or a request waits.
    pub occupancy: f64,
}

impl Pressure {
    pub fn new(load: &Load, perf: Option<PerfModel>) -> Self {
        let (backlog, running, waiting) = (load.backlog, f64::from(load.running), f64::from(load.waiting));
        let prefill = backlog.prefill.filter(|_| backlog.prefill_rows > 0);
        let prefill = prefill.map_or(0.0, |it| it.step_ns(backlog.prefill_rows as f64, backlog.prefill_pairs as f64));
        let request = perf.map_or(0.0, |perf| perf.step_ns(running, backlog.keys as f64)) * expected_steps(usize::MAX);
        let wait = (prefill + request * waiting / running.max(1.0)) / 1e9;
        let in_use = f64::from(load.total.saturating_sub(load.free)) / f64::from(load.total.max(1));
        Self {
            wait,
            drain: wait + DRAIN * running.min(1.0) * request / 1e9,
            occupancy: if load.waiting > 0 || backlog.prefill_rows > 0 { 1.0 } else { in_use },
        }
    }

    pub fn of(row: &Row) -> Self {
        Self::new(&Load::of(row), row.perf)
    }
}

/// A node that has models.
#[derive(Clone, Debug)]
pub struct Site {
    pub id: InstanceId,
    pub row: ResidencyRow,
    pub pressure: Pressure,
}

/// The row of the instance that the member `node` has at present, which may be its own.
pub fn engine_of<'a>(node: &'a Row, ledger: &'a Ledger) -> Option<&'a Row> {
    let children = || ledger.rows().filter(|row| row.profile.parent == Some(node.instance));
    (node.profile.role == Role::Engine).then_some(node).or_else(|| children().min_by_key(|row| row.service as u8))
}

/// `None` unless `row` is from a node that can swap or sleep.
pub fn site_of(row: &Row, ledger: &Ledger) -> Option<Site> {
    let residency = row.residency.as_deref()?.clone();
    let pressure = engine_of(row, ledger).map(Pressure::of).unwrap_or_default();
    Some(Site { id: row.instance, row: residency, pressure })
}

impl ResidencyRow {
    fn load(&self, model: u8) -> f64 {
        f64::from(self.model(model).load_ms) / 1e3
    }

    /// How long a request for `model` would wait. `None` if the node would refuse it.
    pub fn wait(&self, model: ModelId, pressure: Pressure) -> Option<f64> {
        if self.serving() == Some(model) {
            return Some(pressure.wait);
        }
        let index = self.index_of(model).filter(|index| !self.model(*index).has_failed && !self.is_pinned)?;
        let left = (f64::from(self.left_ms) + f64::from(self.overdue_ms)) / 1e3;
        let mut wait = match self.stage {
            Stage::Asleep => return None,
            Stage::Empty => left,
            Stage::Loading => left - self.current.map_or(0.0, |current| self.load(current)),
            Stage::Serving if self.is_needed => left + pressure.drain + LOAN_PATIENCE.as_secs_f64(),
            Stage::Serving | Stage::Unloading => left + pressure.drain,
        };
        for turn in self.turns.iter().take_while(|turn| turn.model != index).filter(|turn| turn.opening_s == 0) {
            wait += f64::from(1 + STAY) * self.load(turn.model);
        }
        wait += self.turns.iter().find(|turn| turn.model == index).map_or(0.0, |turn| turn.opening_s.into());
        Some((wait + self.load(index)).max(0.0))
    }

    /// True if a request for `model` would start no further load.
    pub fn expects(&self, model: ModelId) -> bool {
        self.serving() == Some(model) || self.turns.iter().any(|turn| self.model(turn.model).id == model)
    }
}

/// One model's share of the cluster.
#[derive(Clone, Copy, Default)]
struct Share {
    /// Requests per second.
    rate: f64,
    /// The sum over its instances.
    occupancy: f64,
    /// The nodes that have it, once they have taken their turns.
    replicas: u32,
}

impl Share {
    /// The delay that its requests gather in each second with this many `replicas`, if it takes `load` to load.
    fn delay(&self, replicas: u32, load: f64) -> f64 {
        let occupancy = if replicas == 0 { 1.0 } else { (self.occupancy / f64::from(replicas)).min(1.0) };
        // The work that no replica has room for piles up.
        let excess = (self.occupancy - f64::from(replicas)).max(0.0);
        self.rate * load * (occupancy.powi(STEEPNESS) + excess)
    }
}

/// The prices at one moment.
pub struct Market(BTreeMap<ModelId, Share>);

impl Market {
    pub fn new<'a>(sites: impl IntoIterator<Item = &'a Site>) -> Self {
        let mut shares = BTreeMap::<_, Share>::new();
        for Site { row, .. } in sites {
            if let Some(current) = row.current {
                let share = shares.entry(row.model(current).id).or_default();
                share.rate += f64::from(row.hourly_requests) / 3600.0;
                share.occupancy += f64::from(row.occupancy) / 100.0;
            }
            for turn in row.turns.iter().filter(|turn| Some(turn.model) != row.current) {
                shares.entry(row.model(turn.model).id).or_default().rate +=
                    f64::from(turn.waiting) / MEMORY.as_secs_f64();
            }
            row.last().into_iter().for_each(|model| shares.entry(model).or_default().replicas += 1);
        }
        Self(shares)
    }

    /// `None` if the node would refuse the request.
    pub fn price(&self, Site { row, pressure, .. }: &Site, model: ModelId) -> Option<LoadPrice> {
        let wait = row.wait(model, *pressure)?;
        if row.expects(model) {
            let is_first = row.turns.first().is_some_and(|turn| row.model(turn.model).id == model);
            return Some(LoadPrice { wait, others: 0.0, has_begun: is_first && row.stage != Stage::Serving });
        }
        let change = |model: ModelId, by: i32| {
            let (share, load) = (self.0.get(&model)?, row.load(row.index_of(model)?));
            Some(share.delay(share.replicas.saturating_add_signed(by), load) - share.delay(share.replicas, load))
        };
        let per_second = change(model, 1).unwrap_or(0.0) + row.last().and_then(|it| change(it, -1)).unwrap_or(0.0);
        Some(LoadPrice { wait, others: per_second * row.load(row.index_of(model)?), has_begun: false })
    }
}

/// What the node `own`, which has these `models`, owes to the always-resident ones among them. The node that keeps
/// such a model goes on doing so, and the lowest id decides among several or none. If no node has the model, one whose
/// own model is also elsewhere loads it.
pub fn outlook(own: &Site, models: impl Iterator<Item = Listed>, others: &[Site]) -> Outlook {
    let (mut outlook, all) = (Outlook::default(), || others.iter().chain([own]));
    outlook.occupancy = own.pressure.occupancy;
    for (index, Listed { id, .. }) in models.enumerate().filter(|(_, model)| model.is_always_resident) {
        let serving = all().filter(|site| site.row.serving() == Some(id));
        outlook.is_pinned |=
            serving.min_by_key(|site| (!site.row.is_pinned, site.id)).is_some_and(|it| it.id == own.id);
        if !all().any(|site| site.row.expects(id)) {
            // Prices differ between the nodes' views, so the order uses only what rarely changes.
            let is_spare = |site: &Site| {
                let is_elsewhere = |model| all().any(|it| it.id < site.id && it.row.last() == Some(model));
                site.row.last().is_none_or(is_elsewhere)
            };
            let able = all().filter(|site| site.row.wait(id, site.pressure).is_some() && site.row.turns.is_empty());
            let loader = able.min_by_key(|site| (!is_spare(site), site.id));
            outlook.missing = outlook.missing.or(loader.filter(|site| site.id == own.id).map(|_| index));
        }
    }
    outlook
}

/// True if the blocks that `creditor` has lent would not fit in the memory of its debtors and of the other creditors.
pub fn is_needed(creditor: &Row, ledger: &Ledger) -> bool {
    let lent = u64::from(creditor.lent()) + creditor.host_pool().map_or(0, |host| u64::from(host.usage.lent));
    let Some(own) = creditor.shape.filter(|_| lent > 0) else { return false };
    let debts =
        Vec::from_iter(creditor.debts.iter().chain(creditor.host_pool().into_iter().flat_map(|host| host.debts)));
    let shape_of = |debtor| ledger.get(debtor).and_then(|row| row.shape).unwrap_or(own);
    let is_mixed = debts.iter().any(|debt| shape_of(debt.debtor) != own);
    let does_not_fit = |shape| {
        let debts = || debts.iter().filter(move |debt| shape_of(debt.debtor) == shape);
        let room = |row: &Row| {
            let main = if debts().any(|debt| debt.debtor == row.instance) { row.free() } else { row.lendable(&shape) };
            u64::from(main) + row.host_pool().map_or(0, |host| u64::from(host.lendable(&shape)))
        };
        let lent = if is_mixed { debts().map(|debt| u64::from(debt.blocks)).sum() } else { lent };
        ledger.rows().filter(|row| row.instance != creditor.instance).map(room).sum::<u64>() < lent
    };
    debts.iter().any(|debt| debt.debtor != creditor.instance && does_not_fit(shape_of(debt.debtor)))
}
