//! The lifecycle of a node's device: which of the models that the node knows are resident. It is the same for a node with
//! no model, with one, and with many.
//!
//! There is no placement service. A load is a term of a request's [price] at each node,
//! and the chosen node's [`Residency`] gives the models their turns, first come first served:
//!
//! ```text
//! Loading -> Serving -> Closing -> Unloading
//! ```
//!
//! This file has the queue of turns. `group` says which residents are in the way of a turn, and `device` decides when they
//! go.
//!
//! The files of the next model are opened while the current one still serves, so a model that cannot be opened
//! displaces none. Later turns pass one whose files are slow to open, for example because they are being downloaded.

mod check;
mod device;
mod group;
mod interface;
mod loans;
pub mod price;
mod readings;
mod row;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distkv_error::Problem;
use distkv_kv::rblock::NodeId;
use distkv_schedule::fairness::has_share;
use distkv_schedule::planted::{Bug, planted};
use distkv_schedule::tuning::swaps::{MEMORY, STAY};

use self::group::{Group, Pinned};
use self::readings::Readings;
use crate::control::residency_row::LendableRow;

pub use self::interface::{Grant, Input, Listed, ModelRequest, Outlook, Refusal, ResidencyAction, SeatOutlook, Ticket};
pub use self::loans::{LoanWait, lends_to_neighbor};
pub use crate::control::residency_row::{Footprint, Kind, Room};

/// After a failure, the requests for a model get its cause for this long, and start no further load.
const FAILURE_BACKOFF: Duration = Duration::from_secs(10);
/// Within this time after a load, an [`Outlook`] has said whether the node keeps the model.
const PINNING_DELAY: Duration = Duration::from_secs(1);
/// How long a turn waits for loans that fit nowhere else, before the node declines it.
pub const LOAN_PATIENCE: Duration = Duration::from_secs(60);

/// Later turns pass one whose files have not opened within this time.
const HEAD_START: Duration = Duration::from_secs(1);
/// The requests for a model fail once the opening of its files has made no progress for this long.
pub const OPEN_PATIENCE: Duration = Duration::from_secs(60);
/// A load hangs once it has made no progress for this long, or for [`STAY`] times its usual duration if that is longer.
pub const LOAD_PATIENCE: Duration = Duration::from_secs(300);

/// The files of a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Files {
    Closed,
    Opening {
        since: Duration,
        progressed: Duration,
        downloaded: u64,
    },
    /// Until its load has ended.
    Open,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Loading { since: Duration },
    Serving { until: Duration },
    Closing,
    Unloading,
}

/// A model on the device.
#[derive(Clone, Copy)]
struct Resident {
    model: usize,
    /// See [`Grant`].
    seat: usize,
    bytes: u64,
    has_only_weights: bool,
    phase: Phase,
    /// It is being replaced, because its entry in the list has changed at this time.
    outdated: Option<Duration>,
    is_retiring: bool,
    /// From the latest [`Outlook`]. The occupancy is a mean.
    is_pinned: bool,
    is_needed: bool,
    is_needed_with_neighbors: bool,
    occupancy: f64,
}

impl Resident {
    fn is_leaving(&self) -> bool {
        matches!(self.phase, Phase::Closing | Phase::Unloading)
    }

    fn is_serving(&self) -> bool {
        matches!(self.phase, Phase::Serving { .. }) && !self.has_only_weights && self.outdated.is_none()
    }
}

#[derive(Clone, Copy, Default)]
struct Seat {
    /// See [`SeatOutlook::member`].
    member: Option<NodeId>,
    /// What its latest instance could lend, as long as that memory is expected back.
    lendable: LendableRow,
    /// Since when the group has served without it.
    unused_since: Option<Duration>,
}

/// The requests that wait for one model to have its turn on the device.
struct ModelQueue {
    model: usize,
    /// With their times of arrival and their tenants.
    tickets: BTreeMap<Ticket, (Duration, u64)>,
    /// It takes place even if no request waits.
    is_firm: bool,
    since: Duration,
}

struct Model {
    listed: Listed,
    files: Files,
    /// It has changed or left the list since its files were last opened.
    has_changed: bool,
    /// See [`Residency::abandoned`].
    abandoned: u64,
    /// Set if its latest load has failed, with the time until which that stands.
    failure: Option<(Duration, Problem)>,
    /// Requests per second.
    rate: f64,
}

impl Model {
    fn new(listed: Listed) -> Self {
        Self { listed, files: Files::Closed, has_changed: false, abandoned: 0, failure: None, rate: 0.0 }
    }
}

pub struct Residency {
    models: Vec<Model>,
    /// The models that are listed, in the order of the list.
    list: Vec<usize>,
    room: Room,
    /// Has what follows from `room` and the list.
    empty_group: Group,
    max_waiting: usize,
    residents: Vec<Resident>,
    seats: Vec<Seat>,
    /// While a model loads, its turn is the first.
    turns: VecDeque<ModelQueue>,
    /// Of the latest unload or load.
    readings: Readings,
    /// Each with its model.
    admitted: BTreeMap<Ticket, usize>,
    /// Set while the node is asleep: until when the residents may wait for their loans.
    asleep: Option<Duration>,
    /// See [`Input::WakeWeights`].
    is_half_awake: bool,
    is_draining: bool,
    /// The models that were resident after the latest load, apart from the encoders that always are.
    latest: Vec<usize>,
    /// The models that the node starts with.
    first: Vec<usize>,
    /// The initial models whose first load has not ended.
    starting: Vec<usize>,
    /// Unlike `starting`, it keeps the models whose files are slow to open.
    unloaded_first: Vec<usize>,
    /// The first load has ended. It has no deadline, because it waits for the cluster too.
    has_started: bool,
    /// See [`without_load_deadline`](Self::without_load_deadline).
    has_load_deadline: bool,
    /// The time that unloading has taken; `None` unless a model has had to make room.
    swapping: Option<Duration>,
    ticked: Duration,
    outputs: VecDeque<ResidencyAction>,
}

impl Residency {
    pub fn new(models: impl IntoIterator<Item = Listed>, room: Room, max_waiting: usize) -> Self {
        let models = Vec::from_iter(models.into_iter().map(Model::new));
        Self {
            list: (0..models.len()).collect(),
            room,
            empty_group: Group::new(room, models.iter().map(|model| model.listed.footprint).enumerate()),
            models,
            max_waiting,
            residents: Vec::new(),
            seats: vec![Seat::default()],
            turns: VecDeque::new(),
            readings: Readings::default(),
            admitted: BTreeMap::new(),
            asleep: None,
            is_half_awake: false,
            is_draining: false,
            latest: Vec::new(),
            first: Vec::new(),
            starting: Vec::new(),
            unloaded_first: Vec::new(),
            has_started: false,
            has_load_deadline: true,
            swapping: None,
            ticked: Duration::ZERO,
            outputs: VecDeque::new(),
        }
    }

    /// For a node whose other ranks may download their files during a load, which it does not see as progress.
    pub fn without_load_deadline(self) -> Self {
        Self { has_load_deadline: false, ..self }
    }

    pub fn poll_action(&mut self) -> Option<ResidencyAction> {
        self.outputs.pop_front()
    }

    pub fn listed(&self) -> impl Iterator<Item = Listed> {
        self.list.iter().map(|model| self.models[*model].listed)
    }

    /// The indices of the listed models. The [row](Self::row) names them by their positions in this.
    pub fn list(&self) -> &[usize] {
        &self.list
    }

    /// The models on the device, in whatever stage.
    pub fn on_device(&self) -> impl Iterator<Item = usize> {
        self.residents.iter().map(|resident| resident.model)
    }

    /// The number of the seat that a model on the device has.
    pub fn seat_of(&self, model: usize) -> Option<usize> {
        self.resident(model).map(|resident| resident.seat)
    }

    /// True if the model takes requests now.
    pub fn serves(&self, model: usize) -> bool {
        self.resident(model).is_some_and(Resident::is_serving)
    }

    /// True if the list has models that may be resident at once.
    pub fn can_hold_several(&self) -> bool {
        self.list.len() > 1 && (self.room.max_resident > 1 || self.list.iter().any(|model| self.is_standing(*model)))
    }

    /// The models that a wake should bring back.
    pub fn latest(&self) -> Vec<usize> {
        let latest = if self.latest.is_empty() { &self.first } else { &self.latest };
        let mut models = Vec::from_iter(latest.iter().copied().filter(|model| self.is_counted(*model)));
        if models.is_empty() {
            models.extend(self.list.iter().find(|model| self.is_counted(**model)));
        }
        models.into_iter().chain(self.standing()).collect()
    }

    fn is_counted(&self, model: usize) -> bool {
        self.list.contains(&model) && !self.is_standing(model)
    }

    fn standing(&self) -> Vec<usize> {
        self.list.iter().copied().filter(|model| self.is_standing(*model)).collect()
    }

    fn position_of(&self, model: usize) -> Option<usize> {
        self.residents.iter().position(|resident| resident.model == model)
    }

    fn resident(&self, model: usize) -> Option<&Resident> {
        self.position_of(model).map(|index| &self.residents[index])
    }

    /// The model that is being loaded, and since when.
    fn loading(&self) -> Option<(usize, Duration)> {
        let since = |it: &Resident| if let Phase::Loading { since } = it.phase { Some(since) } else { None };
        self.residents.iter().find_map(|resident| Some((resident.model, since(resident)?)))
    }

    /// True from [`Input::Sleep`] on, even while the device is still in use.
    pub fn is_asleep(&self) -> bool {
        self.asleep.is_some()
    }

    pub fn is_draining(&self) -> bool {
        self.is_draining
    }

    /// True until the first models are loaded, or some model's files could not be opened.
    pub fn is_starting(&self) -> bool {
        (!self.has_started || !self.starting.is_empty())
            && !self.list.is_empty()
            && self.models.iter().all(|model| model.failure.is_none())
    }

    /// The models that the node loads at its start, and that are neither loaded nor have failed.
    pub fn unloaded_first_models(&self) -> &[usize] {
        &self.unloaded_first
    }

    pub fn is_half_awake(&self) -> bool {
        self.is_half_awake
    }

    /// The model whose load has exceeded its deadline. Only a restart frees the device.
    pub fn hung_load(&self, now: Duration) -> Option<usize> {
        let (model, _) = self.loading()?;
        let patience = LOAD_PATIENCE.max(STAY * self.models[model].listed.load);
        (self.has_started && self.has_load_deadline && now >= self.readings.advanced_at() + patience).then_some(model)
    }

    /// Why the node can serve none of its models, if that is so.
    pub fn failure(&self, now: Duration) -> Option<Refusal> {
        let failure = |model: usize| {
            let failed = self.models[model].failure.as_ref().map(|(_, cause)| Refusal::Failed(cause.clone()));
            self.is_unresponsive(now, model).then_some(Refusal::Unresponsive(model)).or(failed)
        };
        let serves_none = !self.residents.iter().any(Resident::is_serving);
        let all_fail = serves_none && self.list.iter().all(|model| failure(*model).is_some());
        let hung = self.hung_load(now).filter(|_| serves_none).map(Refusal::Hung);
        hung.or_else(|| failure(*self.list.first()?).filter(|_| all_fail))
    }

    /// The bytes that have been downloaded, if the model's files are being opened.
    pub fn opening(&self, model: usize) -> Option<u64> {
        if let Files::Opening { downloaded, .. } = self.models[model].files { Some(downloaded) } else { None }
    }

    /// How many openings of the model a new list has made obsolete. The driver must not report on those.
    pub fn abandoned(&self, model: usize) -> u64 {
        self.models[model].abandoned
    }

    fn is_unresponsive(&self, now: Duration, model: usize) -> bool {
        matches!(self.models[model].files, Files::Opening { progressed, .. } if now >= progressed + OPEN_PATIENCE)
    }

    /// For how long the model's files have been opening, if later turns pass it for that reason.
    fn slow_opening(&self, now: Duration, model: usize) -> Option<Duration> {
        let Files::Opening { since, .. } = self.models[model].files else { return None };
        Some(now - since).filter(|time| *time >= HEAD_START && !planted(Bug::SerialOpening))
    }

    /// True if no model is on the device.
    pub fn is_empty(&self) -> bool {
        self.residents.is_empty()
    }

    /// The waiting requests, each with its model and its time of arrival.
    pub fn waiting(&self) -> impl Iterator<Item = (Ticket, usize, Duration)> {
        self.turns.iter().flat_map(|turn| turn.tickets.iter().map(|(ticket, (since, _))| (*ticket, turn.model, *since)))
    }

    pub fn handle(&mut self, now: Duration, input: Input) {
        match input {
            Input::Request(ticket, request) => self.request(now, ticket, request),
            Input::Update(ticket, model) => {
                self.enqueue(now, ticket, ModelRequest { model, tenant: 0, has_place: true })
            }
            Input::Release(ticket) => {
                self.admitted.remove(&ticket);
                self.turns.iter_mut().for_each(|turn| _ = turn.tickets.remove(&ticket));
                self.turns.retain(|turn| turn.is_firm || !turn.tickets.is_empty());
            }
            Input::Start { node, nodes } => self.start(now, node, nodes),
            Input::Preload(model) => self.preload(now, model),
            Input::Downloaded(model, bytes) => {
                if let Files::Opening { progressed, downloaded, .. } = &mut self.models[model].files
                    && std::mem::replace(downloaded, bytes) != bytes
                {
                    *progressed = now;
                }
            }
            Input::Opened(model, result) => self.opened(now, model, result),
            Input::Unloaded(took) => {
                let index = self.residents.iter().position(|resident| resident.phase == Phase::Unloading);
                self.residents.remove(index.expect("a model is being unloaded"));
                self.swapping = (!self.turns.is_empty()).then(|| self.swapping.unwrap_or_default() + took);
            }
            Input::Loaded(result) => self.loaded(now, result),
            Input::Sleep(patience) => {
                self.asleep = Some(self.asleep.map_or(now + patience, |until| until.min(now + patience)));
                self.is_half_awake = false;
                self.refuse(|_| true, &Refusal::Asleep);
            }
            Input::WakeWeights => self.is_half_awake = self.is_asleep(),
            Input::Wake => self.wake(now),
            Input::Relist(models) => self.relist(now, models),
            Input::Drain => {
                self.is_draining = true;
                self.refuse(|_| true, &Refusal::Draining);
            }
            Input::Tick(outlook) => self.tick(now, &outlook),
        }
        self.advance(now);
        let mut starting = std::mem::take(&mut self.starting);
        starting.retain(|it| self.turns.iter().any(|turn| turn.model == *it) && self.slow_opening(now, *it).is_none());
        self.starting = starting;
        self.unloaded_first.retain(|it| self.turns.iter().any(|turn| turn.model == *it));
    }

    /// Assigns the models to the nodes round-robin, always-resident ones first. A node loads as many of its own as fit.
    fn start(&mut self, now: Duration, node: usize, nodes: usize) {
        let mut order = Vec::from_iter(self.list.iter().copied().filter(|model| !self.is_standing(*model)));
        order.sort_by_key(|model| !self.models[*model].listed.is_always_resident);
        let mut group = self.group();
        let first = node.checked_rem(order.len()).unwrap_or(0);
        let hand = order.into_iter().skip(first).step_by(nodes.max(1));
        self.first = hand.filter(|model| group.try_add(*model)).collect();
        (self.starting, self.unloaded_first) = (self.latest(), self.latest());
        self.latest().into_iter().for_each(|model| self.preload(now, model));
    }

    fn relist(&mut self, now: Duration, models: Vec<(Listed, bool)>) {
        let before = std::mem::take(&mut self.list);
        for (listed, has_changed) in models {
            let index = self.models.iter().position(|model| model.listed.id == listed.id).unwrap_or(self.models.len());
            match self.models.get_mut(index) {
                Some(model) if has_changed => {
                    model.listed = listed;
                    model.failure = None;
                    model.has_changed = true;
                    // The earlier files may never respond.
                    if matches!(model.files, Files::Opening { .. }) {
                        model.files = Files::Closed;
                        model.abandoned += 1;
                    }
                }
                Some(model) => model.listed.is_always_resident = listed.is_always_resident,
                None => self.models.push(Model::new(listed)),
            }
            self.list.push(index);
        }
        let removed = Vec::from_iter(before.into_iter().filter(|model| !self.list.contains(model)));
        removed.iter().for_each(|model| self.models[*model].has_changed = true);
        self.refuse(|model| removed.contains(&model), &Refusal::Unlisted);
        for resident in self.residents.iter_mut().filter(|resident| self.models[resident.model].has_changed) {
            resident.outdated.get_or_insert(now);
        }
        let footprints = self.list.iter().map(|model| (*model, self.models[*model].listed.footprint));
        self.empty_group = Group::new(self.room, footprints);
        self.standing().into_iter().for_each(|model| self.preload(now, model));
    }

    fn wake(&mut self, now: Duration) {
        self.asleep = None;
        self.is_half_awake = false;
        self.models.iter_mut().for_each(|model| model.failure = None);
        self.standing().into_iter().for_each(|model| self.preload(now, model));
    }

    fn request(&mut self, now: Duration, ticket: Ticket, request: ModelRequest) {
        self.models[request.model].rate += 1.0 / MEMORY.as_secs_f64();
        if self.is_half_awake {
            self.wake(now);
        }
        self.enqueue(now, ticket, request);
    }

    /// True if `model` is resident with the memory that the node may have at present.
    fn admits(&self, model: usize) -> bool {
        self.resident(model).is_some_and(|resident| {
            matches!(resident.phase, Phase::Serving { .. })
                && resident.outdated.is_none()
                && if resident.has_only_weights { self.is_half_awake } else { !self.is_asleep() }
        })
    }

    fn enqueue(&mut self, now: Duration, ticket: Ticket, ModelRequest { model, tenant, has_place }: ModelRequest) {
        if self.admits(model) {
            self.admitted.insert(ticket, model);
            return self.outputs.push_back(ResidencyAction::Admit(ticket));
        }
        let waiting = self.turns.iter().flat_map(|turn| turn.tickets.values()).map(|(_, tenant)| (*tenant, 1));
        let is_full = !has_place && !has_share(self.max_waiting, waiting, tenant);
        match self.refusal(now, model).or(is_full.then_some(Refusal::Full)) {
            Some(refusal) => self.outputs.push_back(ResidencyAction::Refuse(ticket, refusal)),
            None => _ = self.turn(now, model).tickets.insert(ticket, (now, tenant)),
        }
    }

    fn preload(&mut self, now: Duration, model: usize) {
        if !self.is_asleep() && !self.serves(model) && self.refusal(now, model).is_none() {
            self.turn(now, model).is_firm = true;
        }
    }

    fn refusal(&self, now: Duration, model: usize) -> Option<Refusal> {
        if !self.list.contains(&model) {
            return Some(Refusal::Unlisted);
        }
        if self.is_draining {
            return Some(Refusal::Draining);
        }
        let failure = self.models[model].failure.as_ref().filter(|(until, _)| now < *until);
        let failed = failure.map(|(_, cause)| Refusal::Failed(cause.clone()));
        let unresponsive = self.is_unresponsive(now, model).then_some(Refusal::Unresponsive(model));
        let stalled = self.hung_load(now).map(Refusal::Hung).or(unresponsive);
        (self.is_asleep() && !self.is_half_awake)
            .then_some(Refusal::Asleep)
            .or(stalled)
            .or(failed)
            .or_else(|| self.pinned_against(model).map(Refusal::Pinned))
    }

    fn turn(&mut self, now: Duration, model: usize) -> &mut ModelQueue {
        let position = self.turns.iter().position(|turn| turn.model == model).unwrap_or_else(|| {
            self.turns.push_back(ModelQueue { model, tickets: BTreeMap::new(), is_firm: false, since: now });
            self.turns.len() - 1
        });
        &mut self.turns[position]
    }

    fn is_pinned(&self, resident: &Resident) -> bool {
        resident.is_pinned && resident.is_serving() && self.models[resident.model].listed.is_always_resident
    }

    /// The always-resident model that leaves no room for `model`.
    fn pinned_against(&self, model: usize) -> Option<usize> {
        self.residents.iter().find(|resident| self.is_pinned(resident))?;
        self.group().change_for(model).err().map(|Pinned(pinned)| pinned)
    }

    /// Ends the turns of the models that `matches`.
    fn refuse(&mut self, matches: impl Fn(usize) -> bool, refusal: &Refusal) {
        let tickets = self.turns.iter().filter(|turn| matches(turn.model)).flat_map(|turn| turn.tickets.keys());
        self.outputs.extend(tickets.map(|ticket| ResidencyAction::Refuse(*ticket, refusal.clone())));
        self.turns.retain(|turn| !matches(turn.model));
    }

    fn fail(&mut self, model: usize, until: Duration, cause: Problem) {
        self.refuse(|other| other == model, &Refusal::Failed(cause.clone()));
        self.models[model].failure = Some((until, cause));
    }

    fn opened(&mut self, now: Duration, model: usize, result: Result<(), Problem>) {
        assert!(self.opening(model).is_some(), "the model's files are not being opened");
        self.models[model].files = if result.is_ok() { Files::Open } else { Files::Closed };
        if let Err(cause) = result {
            self.fail(model, now + FAILURE_BACKOFF, cause);
        }
    }

    fn loaded(&mut self, now: Duration, result: Result<(), Problem>) {
        let (model, since) = self.loading().expect("a model is being loaded");
        let index = self.position_of(model).expect("it is on the device");
        let Resident { outdated, has_only_weights, .. } = self.residents[index];
        let load = now - since;
        let swapping = self.swapping.take().map(|before| before + (now - since));
        self.models[model].files = Files::Closed;
        self.has_started = true;
        if let Err(cause) = result {
            self.residents.remove(index);
            // The next model stays in proportion to its own load alone.
            self.swapping = Some(Duration::ZERO);
            if outdated.is_none() {
                self.fail(model, now + FAILURE_BACKOFF + STAY * load, cause);
            }
            return;
        }
        let swapping = swapping.filter(|_| !has_only_weights);
        self.models[model].listed.load = load;
        self.models[model].failure = None;
        let least = if self.models[model].listed.is_always_resident { PINNING_DELAY } else { Duration::ZERO };
        self.residents[index].phase = Phase::Serving { until: now + least.max(STAY * swapping.unwrap_or_default()) };
        self.residents[index].occupancy = 0.0;
        if !(self.is_standing(model) || has_only_weights && self.latest.contains(&model)) {
            self.latest = self.group().counted().map(|member| member.model).collect();
        }
    }

    /// Ends the turn of a resident model, if that takes requests.
    fn admit_waiting(&mut self, model: usize) {
        let position = self.turns.iter().position(|turn| turn.model == model && self.admits(model));
        for ticket in position.and_then(|at| self.turns.remove(at)).into_iter().flat_map(|it| it.tickets.into_keys()) {
            self.admitted.insert(ticket, model);
            self.outputs.push_back(ResidencyAction::Admit(ticket));
        }
    }

    fn tick(&mut self, now: Duration, outlook: &Outlook) {
        let kept = (-(now - std::mem::replace(&mut self.ticked, now)).div_duration_f64(MEMORY)).exp();
        self.models.iter_mut().for_each(|model| model.rate *= kept);
        if self.loading().is_some() {
            self.readings.observe(now, outlook.progress);
        }
        for seen in &outlook.seats {
            self.seats.resize(self.seats.len().max(seen.seat + 1), Seat::default());
            self.seats[seen.seat].member = seen.member;
        }
        for resident in &mut self.residents {
            let seen = outlook.seats.iter().find(|seen| seen.seat == resident.seat).copied().unwrap_or_default();
            resident.occupancy = kept * resident.occupancy + (1.0 - kept) * seen.occupancy;
            resident.is_needed = seen.is_needed;
            resident.is_needed_with_neighbors = seen.is_needed || seen.is_needed_with_neighbors;
            resident.is_pinned = outlook.pinned.contains(&self.models[resident.model].listed.id);
            if let Some(lendable) = seen.lendable.filter(|_| !resident.has_only_weights) {
                self.seats[resident.seat].lendable = lendable;
            }
        }
        if let Some(&model) = outlook.missing.and_then(|position| self.list.get(position)) {
            self.preload(now, model);
        }
        self.refuse_stalled(now);
        let is_empty = self.on_device().all(|model| self.is_standing(model));
        if is_empty && self.turns.iter().all(|turn| self.is_unresponsive(now, turn.model)) {
            self.refill(now);
        }
        let is_serving = !is_empty && self.residents.iter().all(Resident::is_serving) && !self.is_asleep();
        self.forget_unused_seats(now, is_serving);
    }

    /// An empty seat's memory is expected back until the turns that were waiting have passed without filling it. Later
    /// turns count only if they are firm, because requests that wait for this memory keep adding others.
    fn forget_unused_seats(&mut self, now: Duration, is_serving: bool) {
        for (index, seat) in self.seats.iter_mut().enumerate() {
            if self.residents.iter().any(|resident| resident.seat == index) {
                seat.unused_since = None;
            } else if is_serving {
                let since = *seat.unused_since.get_or_insert(now);
                if self.turns.iter().all(|turn| turn.since > since && !turn.is_firm) {
                    seat.lendable = LendableRow::default();
                }
            }
        }
    }

    /// Refuses the requests that wait for work which has exceeded its deadline. A firm turn stays, in case that ends.
    fn refuse_stalled(&mut self, now: Duration) {
        for index in 0..self.turns.len() {
            if let Some(refusal @ (Refusal::Hung(_) | Refusal::Unresponsive(_))) =
                self.refusal(now, self.turns[index].model)
            {
                let tickets = std::mem::take(&mut self.turns[index].tickets).into_keys();
                self.outputs.extend(tickets.map(|ticket| ResidencyAction::Refuse(ticket, refusal.clone())));
            }
        }
        self.turns.retain(|turn| turn.is_firm || !turn.tickets.is_empty());
    }

    /// A failed load or a new list has left the device empty, so the node lends nothing, and it gets no requests if it is not
    /// ready. The model that was there comes back. If that has failed too, they are all tried in turn. If the first model
    /// fails, or its files do not respond, the node starts with another.
    fn refill(&mut self, now: Duration) {
        let failed_until = |model: &usize| self.models[*model].failure.as_ref().map(|(until, _)| *until);
        let can_load = |model: &usize| !self.serves(*model) && self.refusal(now, *model).is_none();
        let retried = || self.list.iter().copied().filter(can_load).min_by_key(failed_until);
        let has_failed = |model: &usize| self.is_counted(*model) && failed_until(model).is_some();
        let cannot_start = self.latest.is_empty() && (!self.turns.is_empty() || self.list.iter().any(has_failed));
        let models = if self.failure(now).is_some() || cannot_start {
            Vec::from_iter(retried())
        } else if self.latest.is_empty() {
            Vec::new()
        } else {
            let latest = self.latest().into_iter().filter(|it| !self.is_standing(*it) && failed_until(it).is_none());
            Some(Vec::from_iter(latest)).filter(|it| !it.is_empty()).unwrap_or_else(|| Vec::from_iter(retried()))
        };
        models.into_iter().for_each(|model| self.preload(now, model));
    }
}
