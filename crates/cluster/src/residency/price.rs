//! The term that a load adds to a request's [price](crate::policy::routing), in seconds of delay. It is the sum of
//!
//! - the request's own wait: for the turns before its own, for its model's load, and for what the node is overdue;
//! - if no other request has asked for that load: the change in all other requests' waits, over the time of one load.
//!   A displaced model loses a replica, and the requested one gains one. If the node's group grows instead, the residents
//!   that are loaded again are away for a while, and the new replica has only what its neighbors leave of the device.
//!
//! A busy model thus gains replicas before its requests wait as long as a load takes, and the model that gives way is
//! the one that is missed least. A quiet model rather joins other quiet ones than takes a device from a busy one.
//!
//! The time of one load was chosen with seeds 1 to 3 of `distkv bench swaps`. A longer one makes requests queue for one
//! node while others are free.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_kv::rblock::{InstanceId, NodeId};
use distkv_schedule::tuning::swaps::{DRAIN, MEMORY, RELOAD, SECOND_SWAP, STAY, STEEPNESS};

use super::group::{Change, Group, Member};
use super::{LOAN_PATIENCE, Listed, Outlook, Residency, SeatOutlook};
use crate::control::cost::expected_steps;
use crate::control::ledger::Ledger;
use crate::control::message::Role;
use crate::control::perf::PerfModel;
use crate::control::residency_row::{LendableRow, ModelId, ResidencyRow, ResidentRow, Room, Stage};
use crate::control::row::Row;
use crate::policy::routing::{Load, LoadPrice};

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
        // Background requests give way to other requests, but not to a swap.
        Self { drain: Self::of_all(load, perf).drain, ..Self::of_all(&load.interactive(), perf) }
    }

    fn of_all(load: &Load, perf: Option<PerfModel>) -> Self {
        let backlog = load.backlog;
        let running = f64::from(load.running);
        let waiting = f64::from(load.waiting);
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
    pub id: NodeId,
    pub row: ResidencyRow,
    /// One for each of the row's residents.
    pressures: Vec<Pressure>,
}

/// A node's device at some time in the future.
struct Future {
    group: Group,
    /// The seconds until the device has done its loads.
    busy: f64,
    /// By model: the seconds until it could be unloaded.
    stays: Vec<f64>,
}

impl Site {
    /// `pressure` returns the [`Pressure`] of the instance in a seat.
    pub fn new(id: NodeId, row: ResidencyRow, pressure: impl Fn(NodeId) -> Option<Pressure>) -> Self {
        let pressures = row.residents.iter().map(|it| pressure(it.seat.unwrap_or(id)).unwrap_or_default()).collect();
        Self { id, row, pressures }
    }

    /// `None` unless `row` is from a node that can swap or sleep.
    pub fn of(row: &Row, ledger: &Ledger) -> Option<Self> {
        Some(Self::new(row.node(), row.residency.as_deref()?.clone(), |seat| ledger.node(seat).map(Pressure::of)))
    }

    fn load(&self, model: usize) -> f64 {
        f64::from(self.row.models[model].load_ms) / 1e3
    }

    /// The device without the models that are being loaded or unloaded.
    fn present(&self) -> Future {
        let Self { row, pressures, .. } = self;
        let (room, footprints) = row.group.as_ref().map_or((Room::FOR_ONE, &[][..]), |it| (it.room, &it.footprints));
        let mut group = Group::new(room, footprints.iter().copied().enumerate());
        let mut busy = f64::from(row.overdue_ms) / 1e3;
        let mut draining = 0f64;
        let mut stays = vec![0.0; row.models.len()];
        for (resident, pressure) in row.residents.iter().zip(pressures) {
            let ResidentRow { bytes, is_pinned, is_needed, .. } = *resident;
            let model = usize::from(resident.model);
            let left = f64::from(resident.left_ms) / 1e3;
            match resident.stage {
                // Its turn is the first, and counts a whole load.
                Stage::Loading => busy += left - self.load(model),
                Stage::Serving => {
                    let loans = if resident.awaits_loans() { LOAN_PATIENCE.as_secs_f64() } else { 0.0 };
                    stays[model] = left + pressure.drain + loans;
                    let bytes = if row.group.is_some() { bytes } else { 0 };
                    let rate = resident.hourly_requests.into();
                    group.members.push(Member { model, bytes, is_pinned, is_needed, rate });
                }
                _ => draining = draining.max(pressure.drain),
            }
        }
        Future { group, busy: busy + draining, stays }
    }

    /// Lets `model` take its turn. Returns what that changes, and when it is loaded; `None` if the node would refuse it.
    fn take_turn(&self, future: &mut Future, model: usize) -> Option<(Change, f64)> {
        let change = future.group.change_for(model).ok()?;
        future.busy = change.unloaded().map(|other| future.stays[other]).fold(future.busy, f64::max);
        change.unloaded().for_each(|other| future.group.remove(other));
        let loaded = future.busy + self.load(model);
        let order = || [model].into_iter().chain(change.shrunk.iter().copied());
        for (position, model) in order().enumerate() {
            let (bytes, _) = future.group.divide(model, order().skip(position + 1));
            future.group.add(model, bytes);
            future.busy += self.load(model);
            future.stays[model] = future.busy + f64::from(STAY) * self.load(model);
        }
        Some((change, loaded))
    }

    /// The predicted state of the device after the loads that are queued ahead of `model`.
    fn before(&self, model: usize) -> Future {
        let mut future = self.present();
        let turns = self.row.turns.iter().take_while(|turn| usize::from(turn.model) != model);
        turns.filter(|turn| turn.opening_s == 0).for_each(|turn| _ = self.take_turn(&mut future, turn.model.into()));
        future
    }

    /// The group once all turns have been taken.
    fn last(&self) -> Group {
        let mut future = self.present();
        self.row.turns.iter().for_each(|turn| _ = self.take_turn(&mut future, turn.model.into()));
        future.group.members.retain(|_| !self.row.is_asleep);
        future.group
    }

    /// The models in that group that take turns with others.
    fn last_models(&self) -> Vec<ModelId> {
        self.last().counted().map(|member| self.row.models[member.model].id).collect()
    }

    /// How long a request for `model` would wait. `None` if the node would refuse it.
    pub fn wait(&self, model: ModelId) -> Option<f64> {
        let row = &self.row;
        let index = row.index_of(model).filter(|_| !row.is_asleep)?;
        if row.serves(model) {
            return row.residents.iter().position(|it| it.model == index).map(|at| self.pressures[at].wait);
        }
        let opening = row.turns.iter().find(|turn| turn.model == index).map_or(0.0, |turn| turn.opening_s.into());
        let index = Some(usize::from(index)).filter(|index| !row.models[*index].has_failed)?;
        let (_, loaded) = self.take_turn(&mut self.before(index), index)?;
        Some((opening + loaded).max(0.0))
    }

    /// The part of the device that the other members of `group` leave to `model`.
    fn part_for(&self, group: &Group, model: usize) -> f64 {
        let neighbors = || group.counted().filter(|member| member.model != model && !group.is_standing(model));
        let resident = |member: &Member| self.row.residents.iter().find(|it| usize::from(it.model) == member.model);
        let taken: f64 = neighbors().filter_map(resident).map(|it| f64::from(it.occupancy) / 100.0).sum();
        (1.0 - taken).max(1.0 / (1 + neighbors().count()) as f64)
    }
}

impl ResidencyRow {
    /// The model for which the node has given up its earlier one.
    fn swaps_for(&self) -> Option<ModelId> {
        let is_swapping = self.residents.is_empty() || self.residents.iter().any(|it| it.stage != Stage::Serving);
        self.turns.first().filter(|_| is_swapping).map(|turn| self.model(turn.model).id)
    }

    /// True if a request for `model` would start no further load.
    pub fn expects(&self, model: ModelId) -> bool {
        self.serves(model) || self.turns.iter().any(|turn| self.model(turn.model).id == model)
    }
}

/// One model's share of the cluster.
#[derive(Clone, Copy, Default)]
struct Share {
    /// Requests per second.
    rate: f64,
    /// The sum over its instances.
    occupancy: f64,
    /// The devices that it has, once the nodes have taken their turns. One that it shares counts in part.
    replicas: f64,
    /// A node has begun a swap for it.
    is_coming: bool,
}

impl Share {
    /// The delay that its requests gather in each second with this many `replicas`, if it takes `load` to load.
    fn delay(&self, replicas: f64, load: f64) -> f64 {
        let occupancy = if replicas <= 0.0 { 1.0 } else { (self.occupancy / replicas).min(1.0) };
        // The work that no replica has room for piles up.
        let excess = (self.occupancy - replicas.max(0.0)).max(0.0);
        self.rate * load * (occupancy.powi(STEEPNESS) + excess)
    }
}

/// The prices of loading each model, at one moment.
pub struct SwapPrices(BTreeMap<ModelId, Share>);

impl SwapPrices {
    pub fn new<'a>(sites: impl IntoIterator<Item = &'a Site>) -> Self {
        let mut shares = BTreeMap::<_, Share>::new();
        for site @ Site { row, .. } in sites {
            for resident in &row.residents {
                let share = shares.entry(row.model(resident.model).id).or_default();
                share.rate += f64::from(resident.hourly_requests) / 3600.0;
                share.occupancy += f64::from(resident.occupancy) / 100.0;
            }
            for turn in row.turns.iter().filter(|turn| row.residents.iter().all(|it| it.model != turn.model)) {
                shares.entry(row.model(turn.model).id).or_default().rate +=
                    f64::from(turn.waiting) / MEMORY.as_secs_f64();
            }
            row.swaps_for().into_iter().for_each(|model| shares.entry(model).or_default().is_coming = true);
            let last = site.last();
            for Member { model, .. } in &last.members {
                shares.entry(row.models[*model].id).or_default().replicas += site.part_for(&last, *model);
            }
        }
        Self(shares)
    }

    /// `None` if the node would refuse the request.
    pub fn price(&self, site: &Site, model: ModelId) -> Option<LoadPrice> {
        let row = &site.row;
        let wait = site.wait(model)?;
        if row.expects(model) {
            return Some(LoadPrice { wait, others: 0.0, has_begun: row.swaps_for() == Some(model) });
        }
        let index = usize::from(row.index_of(model)?);
        let before = site.last();
        let change = before.change_for(index).ok()?;
        let mut after = before.clone();
        change.evicted.iter().for_each(|model| after.remove(*model));
        let gain = |model: usize, replicas: f64| {
            let share = self.0.get(&row.models[model].id)?;
            let load = site.load(model);
            Some(share.delay(share.replicas + replicas, load) - share.delay(share.replicas, load))
        };
        let loss = |model: &usize| gain(*model, -site.part_for(&before, *model));
        let per_second = gain(index, site.part_for(&after, index)).unwrap_or(0.0)
            + change.evicted.iter().filter_map(loss).sum::<f64>()
            + RELOAD * change.shrunk.iter().filter_map(loss).sum::<f64>();
        let margin = if self.0.get(&model).is_some_and(|share| share.is_coming) { SECOND_SWAP } else { 0.0 };
        Some(LoadPrice { wait, others: (per_second + margin) * site.load(index), has_begun: false })
    }
}

/// What a node's [`Outlook`] needs of the ledger.
pub struct Survey {
    node: NodeId,
    others: Vec<Site>,
    seats: Vec<SeatOutlook>,
}

impl Survey {
    /// `own` is the instance in the node's first seat.
    pub fn new(own: InstanceId, ledger: &Ledger) -> Self {
        let others = ledger.rows().filter(|row| row.instance != own).filter_map(|row| Site::of(row, ledger)).collect();
        Self { node: own.node(), others, seats: Vec::new() }.with_seat(own, ledger)
    }

    /// Adds the node's next seat, from its own copy of the ledger.
    pub fn with_seat(mut self, own: InstanceId, ledger: &Ledger) -> Self {
        let resident = ledger.get(own).filter(|row| row.profile.role == Role::Engine);
        self.seats.push(SeatOutlook {
            seat: self.seats.len(),
            member: Some(own.node()).filter(|member| *member != self.node),
            is_needed: resident.is_some_and(|row| is_needed(row, ledger, |_| true)),
            is_needed_with_neighbors: resident
                .is_some_and(|row| is_needed(row, ledger, |it| it.process() != self.node)),
            occupancy: resident.map_or(0.0, |row| Pressure::of(row).occupancy),
            lendable: resident.map(LendableRow::of),
        });
        self
    }

    /// See [`Outlook::progress`].
    pub fn outlook(self, now: Duration, residency: &Residency, progress: u8) -> Outlook {
        let Self { node, others, seats } = self;
        let own = Site::new(node, residency.row(now), |_| None);
        Outlook { progress, seats, ..outlook(&own, residency.listed(), &others) }
    }
}

/// What the node `own`, which has these `models`, owes to the always-resident ones among them. The node that keeps
/// such a model goes on doing so, and the lowest id decides among several or none. If no node has the model, one that has
/// room for it loads it, or else one whose own model is also elsewhere.
pub fn outlook(own: &Site, models: impl Iterator<Item = Listed>, others: &[Site]) -> Outlook {
    let mut outlook = Outlook::default();
    let all = || others.iter().chain([own]);
    for (index, Listed { id, .. }) in models.enumerate().filter(|(_, model)| model.is_always_resident) {
        let serving = all().filter(|site| site.row.serves(id));
        let keeper = serving.min_by_key(|site| (site.row.resident(id).is_none_or(|it| !it.is_pinned), site.id));
        outlook.pinned.extend(keeper.filter(|keeper| keeper.id == own.id).map(|_| id));
        if !all().any(|site| site.row.expects(id)) {
            // Prices differ between the nodes' views, so the order uses only what rarely changes.
            let is_spare = |site: &Site| {
                let is_elsewhere = |model| all().any(|it| it.id < site.id && it.last_models().contains(&model));
                let evicted = site.row.index_of(id).and_then(|index| site.last().change_for(index.into()).ok());
                evicted.into_iter().flat_map(|it| it.evicted).map(|index| site.row.models[index].id).all(is_elsewhere)
            };
            let able = all().filter(|site| site.wait(id).is_some() && site.row.turns.is_empty());
            let loader = able.min_by_key(|site| (!is_spare(site), site.id));
            outlook.missing = outlook.missing.or(loader.filter(|site| site.id == own.id).map(|_| index));
        }
    }
    outlook
}

/// True if the blocks that `creditor` has lent would not fit in the memory of its debtors and of the other creditors
/// that `stay`.
fn is_needed(creditor: &Row, ledger: &Ledger, stay: impl Fn(&Row) -> bool) -> bool {
    let lent = u64::from(creditor.lent()) + creditor.host_pool().map_or(0, |host| u64::from(host.usage.lent));
    let Some(own) = creditor.shape.filter(|_| lent > 0) else { return false };
    let debts =
        Vec::from_iter(creditor.debts.iter().chain(creditor.host_pool().into_iter().flat_map(|host| host.debts)));
    let shape_of = |debtor| ledger.get(debtor).and_then(|row| row.shape).unwrap_or(own);
    let is_mixed = debts.iter().any(|debt| shape_of(debt.debtor) != own);
    let does_not_fit = |shape| {
        let debts = || debts.iter().filter(move |debt| shape_of(debt.debtor) == shape);
        let room = |row: &Row| {
            let lendable = |blocks: u32| if stay(row) { u64::from(blocks) } else { 0 };
            let is_debtor = debts().any(|debt| debt.debtor == row.instance);
            let main = if is_debtor { row.free().into() } else { lendable(row.lendable(&shape)) };
            main + row.host_pool().map_or(0, |host| lendable(host.lendable(&shape)))
        };
        let lent = if is_mixed { debts().map(|debt| u64::from(debt.blocks)).sum() } else { lent };
        ledger.rows().filter(|row| row.instance != creditor.instance).map(room).sum::<u64>() < lent
    };
    debts.iter().any(|debt| debt.debtor != creditor.instance && does_not_fit(shape_of(debt.debtor)))
}
