//! Decides which of the models that a node knows is resident on its device.
//!
//! There is no placement service. A load is a term of a request's [price](price) at each node,
//! and the chosen node's [`Residency`] gives the models their turns, first come first served:
//!
//! ```text
//! Empty -> Loading -> Serving -> Closing -> Unloading -> Empty
//! ```
//!
//! The files of the next model are opened while the current one still serves, so a model that cannot be opened
//! displaces none. Later turns pass one whose files are slow to open, for example because they are being downloaded.

pub mod price;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use distkv_schedule::fairness::has_share;

use crate::control::residency_row::{KnownModel, ModelId, ResidencyRow, Stage, TurnRow};

/// A model stays for this many times the duration of the swap that has brought it, so swaps take at most a fifth of a
/// device's time.
pub const STAY: u32 = 4;
/// The time constant of the mean request rate and occupancy.
pub const MEMORY: Duration = Duration::from_secs(60);
/// A row has this many significant bits of the rate. An exact one would change, and be gossiped, at every opportunity for
/// minutes after the last request.
const RATE_BITS: u32 = 4;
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

/// Identifies a request.
pub type Ticket = u64;

/// A model that the node may load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    pub id: ModelId,
    /// An estimate, until a swap has been measured.
    pub load: Duration,
    pub is_always_resident: bool,
}

/// Why a model could not be opened or loaded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LoadFailed(pub String);

/// What the ledger says about this node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Outlook {
    /// It is the node that keeps an always-resident model.
    pub is_pinned: bool,
    /// The position in the list of an always-resident model that this node is to load, because no node has it.
    pub missing: Option<usize>,
    /// It has lent memory that fits nowhere else.
    pub is_needed: bool,
    /// See [`Pressure::occupancy`](price::Pressure::occupancy).
    pub occupancy: f64,
    /// The part of the weights that a load has read, in percent.
    pub progress: u8,
    /// What the resident instance can lend, if there is one.
    pub lendable_kib: Option<u32>,
}

/// A request for a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub model: usize,
    pub tenant: u64,
    /// It has had a place in a queue before, so it is exempt from the limit.
    pub has_place: bool,
}

/// Models are named by an index. It is their position in the node's first list, or else follows the order in which they
/// have joined the list.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// Ends with [`ResidencyAction::Admit`] or [`ResidencyAction::Refuse`].
    Request(Ticket, Request),
    /// The same for an operator's update of this model, which needs only its weights. No limit applies to it.
    Update(Ticket, usize),
    /// The request was canceled, or the engine has it now.
    Release(Ticket),
    /// Gives a model a turn for which no request waits.
    Preload(usize),
    /// The bytes that an opening has downloaded so far.
    Downloaded(usize, u64),
    Opened(usize, Result<(), LoadFailed>),
    /// Has the time for which the device has been idle.
    Unloaded(Duration),
    Loaded(Result<(), LoadFailed>),
    /// The resident model goes once the loans that fit nowhere else have ended, or after this long.
    Sleep(Duration),
    /// A sleeping node may load weights for updates, but takes no memory for KV. The next request wakes it.
    WakeWeights,
    Wake,
    /// Replaces the list. Each model is marked if it is new or has changed; an instance of it is then replaced too.
    Relist(Vec<(Listed, bool)>),
    /// Must arrive a few times per second.
    Tick(Outlook),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResidencyAction {
    /// The request's model is resident, and stays so until [`Input::Release`].
    Admit(Ticket),
    Refuse(Ticket, Refusal),
    /// Opens a model's files. Ends with [`Input::Opened`].
    Open(usize),
    /// Closes the files of a model that has lost its turn.
    Discard(usize),
    /// The instance is to take no further requests from its peers, and to recall its loans.
    Close,
    /// Lets the running requests finish, and frees the device. Ends with [`Input::Unloaded`].
    Unload,
    /// Loads a model whose files are open, [perhaps](Residency::has_only_weights) without memory for KV. Ends with [`Input::Loaded`].
    Load(usize),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    Failed(LoadFailed),
    Asleep,
    /// The model has left the list.
    Unlisted,
    /// The node keeps this always-resident model.
    Pinned(usize),
    /// The node has lent memory that fits nowhere else.
    Needed,
    /// Too many requests wait for loads.
    Full,
    /// The opening of this model's files makes no progress.
    Unresponsive(usize),
    /// The load of this model makes no progress, and cannot be interrupted.
    Hung(usize),
}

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
    Empty,
    Loading { model: usize, since: Duration },
    Serving { model: usize, until: Duration },
    Closing(usize),
    Unloading(usize),
}

/// The requests that wait for one model.
struct Turn {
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
    /// Set if its latest load has failed, with the time until which that stands.
    failure: Option<(Duration, LoadFailed)>,
    /// Requests per second.
    rate: f64,
}

impl Model {
    fn new(listed: Listed) -> Self {
        Self { listed, files: Files::Closed, has_changed: false, failure: None, rate: 0.0 }
    }
}

pub struct Residency {
    models: Vec<Model>,
    /// The models that are listed, in the order of the list.
    list: Vec<usize>,
    /// The model on the device is being replaced, because its entry in the list has changed at this time.
    outdated: Option<Duration>,
    max_waiting: usize,
    phase: Phase,
    /// While a model loads, its turn is the first.
    turns: VecDeque<Turn>,
    /// When the latest unload or load has begun, or the load has read more.
    progressed: Duration,
    admitted: BTreeSet<Ticket>,
    /// Set while the node is asleep: until when the resident model may wait for its loans.
    asleep: Option<Duration>,
    /// See [`Input::WakeWeights`].
    is_half_awake: bool,
    /// The model on the device was loaded in that state.
    has_only_weights: bool,
    is_retiring: bool,
    /// The model that was resident last.
    latest: Option<usize>,
    /// The first load has ended. It has no deadline, because it waits for the cluster too.
    has_started: bool,
    /// The time that unloading has taken; `None` unless a model has had to make room.
    swapping: Option<Duration>,
    /// The latest one, with the mean occupancy, and its time.
    outlook: (Outlook, Duration),
    outputs: VecDeque<ResidencyAction>,
}

impl Residency {
    pub fn new(models: impl IntoIterator<Item = Listed>, max_waiting: usize) -> Self {
        let models = Vec::from_iter(models.into_iter().map(Model::new));
        Self {
            list: (0..models.len()).collect(),
            models,
            outdated: None,
            max_waiting,
            phase: Phase::Empty,
            turns: VecDeque::new(),
            progressed: Duration::ZERO,
            admitted: BTreeSet::new(),
            asleep: None,
            is_half_awake: false,
            has_only_weights: false,
            is_retiring: false,
            latest: None,
            has_started: false,
            swapping: None,
            outlook: Default::default(),
            outputs: VecDeque::new(),
        }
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

    pub fn on_device(&self) -> Option<usize> {
        match self.phase {
            Phase::Empty => None,
            Phase::Loading { model, .. } | Phase::Serving { model, .. } => Some(model),
            Phase::Closing(model) | Phase::Unloading(model) => Some(model),
        }
    }

    /// True from [`Input::Sleep`] on, even while the device is still in use.
    pub fn is_asleep(&self) -> bool {
        self.asleep.is_some()
    }

    pub fn is_half_awake(&self) -> bool {
        self.is_half_awake
    }

    /// True if the model on the device takes only updates, so that it needs hardly any memory for KV.
    pub fn has_only_weights(&self) -> bool {
        self.has_only_weights
    }

    /// The model whose load has exceeded its deadline. Only a restart frees the device.
    pub fn hung_load(&self, now: Duration) -> Option<usize> {
        let Phase::Loading { model, .. } = self.phase else { return None };
        let patience = LOAD_PATIENCE.max(STAY * self.models[model].listed.load);
        (self.has_started && now >= self.progressed + patience).then_some(model)
    }

    /// Why the node can serve none of its models, if that is so.
    pub fn failure(&self, now: Duration) -> Option<Refusal> {
        let failure = |model: usize| {
            let failed = self.models[model].failure.as_ref().map(|(_, cause)| Refusal::Failed(cause.clone()));
            self.is_unresponsive(now, model).then_some(Refusal::Unresponsive(model)).or(failed)
        };
        let all_fail = self.serving().is_none() && self.list.iter().all(|model| failure(*model).is_some());
        self.hung_load(now).map(Refusal::Hung).or_else(|| failure(self.list[0]).filter(|_| all_fail))
    }

    /// The bytes that have been downloaded, if the model's files are being opened.
    pub fn opening(&self, model: usize) -> Option<u64> {
        if let Files::Opening { downloaded, .. } = self.models[model].files { Some(downloaded) } else { None }
    }

    fn is_unresponsive(&self, now: Duration, model: usize) -> bool {
        matches!(self.models[model].files, Files::Opening { progressed, .. } if now >= progressed + OPEN_PATIENCE)
    }

    /// For how long the model's files have been opening, if later turns pass it for that reason.
    fn slow_opening(&self, now: Duration, model: usize) -> Option<Duration> {
        let Files::Opening { since, .. } = self.models[model].files else { return None };
        Some(now - since).filter(|time| *time >= HEAD_START)
    }

    /// True if no model is on the device.
    pub fn is_empty(&self) -> bool {
        self.phase == Phase::Empty
    }

    /// The waiting requests, each with its model and its time of arrival.
    pub fn waiting(&self) -> impl Iterator<Item = (Ticket, usize, Duration)> {
        self.turns.iter().flat_map(|turn| turn.tickets.iter().map(|(ticket, (since, _))| (*ticket, turn.model, *since)))
    }

    pub fn handle(&mut self, now: Duration, input: Input) {
        match input {
            Input::Request(ticket, request) => self.request(now, ticket, request),
            Input::Update(ticket, model) => self.enqueue(now, ticket, Request { model, tenant: 0, has_place: true }),
            Input::Release(ticket) => {
                self.admitted.remove(&ticket);
                self.turns.iter_mut().for_each(|turn| _ = turn.tickets.remove(&ticket));
                self.turns.retain(|turn| turn.is_firm || !turn.tickets.is_empty());
            }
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
                assert!(matches!(self.phase, Phase::Unloading(_)), "nothing is being unloaded");
                (self.phase, self.swapping) = (Phase::Empty, (!self.turns.is_empty()).then_some(took));
            }
            Input::Loaded(result) => self.loaded(now, result),
            Input::Sleep(patience) => {
                self.asleep = Some(self.asleep.map_or(now + patience, |until| until.min(now + patience)));
                self.is_half_awake = false;
                self.refuse(|_| true, &Refusal::Asleep);
            }
            Input::WakeWeights => self.is_half_awake = self.is_asleep(),
            Input::Wake => self.wake(),
            Input::Relist(models) => self.relist(now, models),
            Input::Tick(outlook) => self.tick(now, outlook),
        }
        self.advance(now);
    }

    fn relist(&mut self, now: Duration, models: Vec<(Listed, bool)>) {
        let before = std::mem::take(&mut self.list);
        for (listed, has_changed) in models {
            let index = self.models.iter().position(|model| model.listed.id == listed.id).unwrap_or(self.models.len());
            match self.models.get_mut(index) {
                Some(model) if has_changed => (model.listed, model.failure, model.has_changed) = (listed, None, true),
                Some(model) => model.listed.is_always_resident = listed.is_always_resident,
                None => self.models.push(Model::new(listed)),
            }
            self.list.push(index);
        }
        let removed = Vec::from_iter(before.into_iter().filter(|model| !self.list.contains(model)));
        removed.iter().for_each(|model| self.models[*model].has_changed = true);
        self.refuse(|model| removed.contains(&model), &Refusal::Unlisted);
        self.outdated = self.outdated.or(self.on_device().filter(|model| self.models[*model].has_changed).map(|_| now));
    }

    fn wake(&mut self) {
        (self.asleep, self.is_half_awake) = (None, false);
        self.models.iter_mut().for_each(|model| model.failure = None);
    }

    fn request(&mut self, now: Duration, ticket: Ticket, request: Request) {
        self.models[request.model].rate += 1.0 / MEMORY.as_secs_f64();
        if self.is_half_awake {
            self.wake();
        }
        self.enqueue(now, ticket, request);
    }

    /// True if `model` is resident with the memory that the node may have at present.
    fn admits(&self, model: usize) -> bool {
        let is_resident = matches!(self.phase, Phase::Serving { model: resident, .. } if resident == model);
        is_resident
            && self.outdated.is_none()
            && if self.has_only_weights { self.is_half_awake } else { !self.is_asleep() }
    }

    fn enqueue(&mut self, now: Duration, ticket: Ticket, Request { model, tenant, has_place }: Request) {
        if self.admits(model) {
            self.admitted.insert(ticket);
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
        if !self.is_asleep() && self.serving() != Some(model) && self.refusal(now, model).is_none() {
            self.turn(now, model).is_firm = true;
        }
    }

    fn refusal(&self, now: Duration, model: usize) -> Option<Refusal> {
        if !self.list.contains(&model) {
            return Some(Refusal::Unlisted);
        }
        let failure = self.models[model].failure.as_ref().filter(|(until, _)| now < *until);
        let failed = failure.map(|(_, cause)| Refusal::Failed(cause.clone()));
        let unresponsive = self.is_unresponsive(now, model).then_some(Refusal::Unresponsive(model));
        let stalled = self.hung_load(now).map(Refusal::Hung).or(unresponsive);
        (self.is_asleep() && !self.is_half_awake)
            .then_some(Refusal::Asleep)
            .or(stalled)
            .or(failed)
            .or(self.pinned().map(Refusal::Pinned))
    }

    fn turn(&mut self, now: Duration, model: usize) -> &mut Turn {
        let position = self.turns.iter().position(|turn| turn.model == model).unwrap_or_else(|| {
            self.turns.push_back(Turn { model, tickets: BTreeMap::new(), is_firm: false, since: now });
            self.turns.len() - 1
        });
        &mut self.turns[position]
    }

    pub fn serving(&self) -> Option<usize> {
        if let Phase::Serving { model, .. } = self.phase {
            Some(model).filter(|_| !self.has_only_weights && self.outdated.is_none())
        } else {
            None
        }
    }

    /// An outlook may be about an earlier model.
    fn pinned(&self) -> Option<usize> {
        self.serving().filter(|model| self.outlook.0.is_pinned && self.models[*model].listed.is_always_resident)
    }

    /// Ends the turns of the models that `matches`.
    fn refuse(&mut self, matches: impl Fn(usize) -> bool, refusal: &Refusal) {
        let tickets = self.turns.iter().filter(|turn| matches(turn.model)).flat_map(|turn| turn.tickets.keys());
        self.outputs.extend(tickets.map(|ticket| ResidencyAction::Refuse(*ticket, refusal.clone())));
        self.turns.retain(|turn| !matches(turn.model));
    }

    fn fail(&mut self, model: usize, until: Duration, cause: LoadFailed) {
        self.refuse(|other| other == model, &Refusal::Failed(cause.clone()));
        self.models[model].failure = Some((until, cause));
    }

    fn opened(&mut self, now: Duration, model: usize, result: Result<(), LoadFailed>) {
        assert!(self.opening(model).is_some(), "the model's files are not being opened");
        self.models[model].files = if result.is_ok() { Files::Open } else { Files::Closed };
        result.err().into_iter().for_each(|cause| self.fail(model, now + FAILURE_BACKOFF, cause));
    }

    fn loaded(&mut self, now: Duration, result: Result<(), LoadFailed>) {
        let Phase::Loading { model, since } = self.phase else { panic!("nothing is being loaded") };
        let (load, swapping) = (now - since, self.swapping.take().map(|before| before + (now - since)));
        (self.models[model].files, self.has_started) = (Files::Closed, true);
        if let Err(cause) = result {
            // The next model stays in proportion to its own load alone.
            (self.phase, self.swapping) = (Phase::Empty, Some(Duration::ZERO));
            return self.fail(model, now + FAILURE_BACKOFF + STAY * load, cause);
        }
        let swapping = swapping.filter(|_| !self.has_only_weights);
        (self.models[model].listed.load, self.models[model].failure, self.latest) = (load, None, Some(model));
        let least = if self.models[model].listed.is_always_resident { PINNING_DELAY } else { Duration::ZERO };
        self.phase = Phase::Serving { model, until: now + least.max(STAY * swapping.unwrap_or_default()) };
        self.outlook.0.occupancy = 0.0;
        let position = self.turns.iter().position(|turn| turn.model == model && self.admits(model));
        for ticket in position.and_then(|at| self.turns.remove(at)).into_iter().flat_map(|it| it.tickets.into_keys()) {
            self.admitted.insert(ticket);
            self.outputs.push_back(ResidencyAction::Admit(ticket));
        }
    }

    fn tick(&mut self, now: Duration, outlook: Outlook) {
        let kept = (-(now - self.outlook.1).div_duration_f64(MEMORY)).exp();
        self.models.iter_mut().for_each(|model| model.rate *= kept);
        let occupancy = kept * self.outlook.0.occupancy + (1.0 - kept) * outlook.occupancy;
        if outlook.progress > self.outlook.0.progress && matches!(self.phase, Phase::Loading { .. }) {
            self.progressed = now;
        }
        let lendable_kib = outlook.lendable_kib.filter(|_| !self.has_only_weights).or(self.outlook.0.lendable_kib);
        self.outlook = (Outlook { occupancy, lendable_kib, ..outlook }, now);
        outlook
            .missing
            .and_then(|at| self.list.get(at).copied())
            .into_iter()
            .for_each(|model| self.preload(now, model));
        self.refuse_stalled(now);
        if self.phase == Phase::Empty && self.turns.is_empty() {
            self.refill(now);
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
    /// ready. The model that was there comes back. If all have failed, they are tried again in turn.
    fn refill(&mut self, now: Duration) {
        let failed_until = |model: &usize| self.models[*model].failure.as_ref().map(|(until, _)| *until);
        let retried =
            || self.list.iter().copied().filter(|it| self.refusal(now, *it).is_none()).min_by_key(failed_until);
        let model = if self.failure(now).is_some() {
            retried()
        } else {
            self.latest
                .map(|it| if self.list.contains(&it) { it } else { self.list[0] })
                .filter(|it| failed_until(it).is_none())
        };
        model.into_iter().for_each(|model| self.preload(now, model));
    }

    /// The position of the turn that is next, with the state of its model's files.
    fn next_turn(&self, now: Duration) -> Option<(usize, Files)> {
        let position = self.turns.iter().position(|turn| self.slow_opening(now, turn.model).is_none())?;
        Some((position, self.models[self.turns[position].model].files))
    }

    /// Commits the node to a turn, and returns its model. A client that gives up now finds that when it tries again.
    fn commit(&mut self, position: usize) -> usize {
        let turn = self.turns.remove(position).expect("the turn exists");
        self.turns.push_front(Turn { is_firm: true, ..turn });
        self.turns[0].model
    }

    fn advance(&mut self, now: Duration) {
        if let Some(model) = self.pinned() {
            self.refuse(|_| true, &Refusal::Pinned(model));
        }
        self.is_retiring = false;
        if let Phase::Serving { model, until } = self.phase {
            self.close_if_due(now, model, until);
        }
        match (self.phase, self.next_turn(now)) {
            (Phase::Closing(model), _) if self.admitted.is_empty() => {
                (self.phase, self.progressed) = (Phase::Unloading(model), now);
                self.outputs.push_back(ResidencyAction::Unload);
            }
            (Phase::Empty, Some((position, Files::Open))) => {
                let model = self.commit(position);
                (self.phase, self.progressed, self.outlook.0.progress) = (Phase::Loading { model, since: now }, now, 0);
                (self.has_only_weights, self.outdated) =
                    (self.is_half_awake, self.models[model].has_changed.then_some(now));
                self.outputs.push_back(ResidencyAction::Load(model));
            }
            _ => {}
        }
        self.open_and_discard(now);
    }

    fn open_and_discard(&mut self, now: Duration) {
        if let Some((position, Files::Closed)) = self.next_turn(now) {
            let model = self.turns[position].model;
            self.models[model].files = Files::Opening { since: now, progressed: now, downloaded: 0 };
            self.models[model].has_changed = false;
            self.outputs.push_back(ResidencyAction::Open(model));
        }
        for (index, model) in self.models.iter_mut().enumerate().filter(|(_, model)| model.files == Files::Open) {
            let is_loading = matches!(self.phase, Phase::Loading { model, .. } if model == index);
            if !is_loading && self.turns.iter().all(|turn| turn.model != index) {
                model.files = Files::Closed;
                self.outputs.push_back(ResidencyAction::Discard(index));
            }
        }
    }

    fn close_if_due(&mut self, now: Duration, model: usize, until: Duration) {
        if self.has_only_weights && self.is_half_awake && self.turns.is_empty() && self.outdated.is_none() {
            return;
        }
        // A model that has to go anyway is not declined for its loans, and does not wait for the next one.
        let deadline = self.asleep.or(self.outdated.map(|since| since + LOAN_PATIENCE));
        let is_due = |(_, files): &(usize, Files)| *files == Files::Open && now >= until && self.outdated.is_none();
        let is_needed = self.outlook.0.is_needed;
        match (self.next_turn(now).filter(is_due), deadline) {
            (Some((position, _)), _) if is_needed => {
                self.is_retiring = now < self.turns[position].since.max(until) + LOAN_PATIENCE;
                if !self.is_retiring {
                    self.refuse(|_| true, &Refusal::Needed);
                }
                return;
            }
            (Some((position, _)), _) => _ = self.commit(position),
            (None, Some(until)) if is_needed && now < until => {
                self.is_retiring = true;
                return;
            }
            (None, Some(_)) => {}
            (None, None) if self.has_only_weights => {}
            (None, None) => return,
        }
        self.phase = Phase::Closing(model);
        self.outputs.push_back(ResidencyAction::Close);
    }

    /// By the model's latest load, unless the progress of this one shows that it takes longer.
    fn end_of_load(&self, model: usize, since: Duration) -> Duration {
        let by_progress = ((self.progressed - since) * 100).checked_div(self.outlook.0.progress.into());
        since + self.models[model].listed.load.max(by_progress.unwrap_or_default())
    }

    pub fn row(&self, now: Duration) -> ResidencyRow {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let position = |model: usize| self.list.iter().position(|listed| *listed == model).map(|at| at as u8);
        let known = |(index, model): (usize, &Model)| KnownModel {
            id: model.listed.id,
            load_ms: ms(model.listed.load),
            has_failed: model.failure.as_ref().is_some_and(|(until, _)| now < *until)
                || self.is_unresponsive(now, index),
        };
        let (stage, current, until) = match self.phase {
            Phase::Empty => (Stage::Empty, None, now),
            Phase::Loading { model, since } => (Stage::Loading, Some(model), self.end_of_load(model, since)),
            Phase::Serving { model, .. } if self.serving().is_none() => (Stage::Unloading, Some(model), now),
            Phase::Serving { model, until } => (Stage::Serving, Some(model), until),
            Phase::Closing(model) | Phase::Unloading(model) => (Stage::Unloading, Some(model), now),
        };
        let is_working = matches!(self.phase, Phase::Loading { .. } | Phase::Unloading(_));
        let due = if stage == Stage::Loading { until.max(self.progressed) } else { self.progressed };
        let turn = |turn: &Turn| TurnRow {
            model: position(turn.model).expect("only a listed model has a turn"),
            waiting: turn.tickets.len() as u32,
            opening_s: self.slow_opening(now, turn.model).map_or(0, |time| time.as_secs().min(u8::MAX.into()) as u8),
        };
        ResidencyRow {
            models: self.list.iter().map(|index| known((*index, &self.models[*index]))).collect(),
            stage: if self.is_asleep() && !self.is_half_awake { Stage::Asleep } else { stage },
            current: current.and_then(position),
            left_ms: ms(until.saturating_sub(now)),
            overdue_ms: if is_working { ms(now.saturating_sub(due)) } else { 0 },
            turns: self.turns.iter().map(turn).collect(),
            is_pinned: self.pinned().is_some(),
            is_needed: self.outlook.0.is_needed,
            is_retiring: self.is_retiring,
            lendable_kib: self.outlook.0.lendable_kib.unwrap_or(0),
            hourly_requests: current.map_or(0, |model| advertised_rate(self.models[model].rate)),
            occupancy: (self.outlook.0.occupancy * 100.0).round() as u8,
            progress: if stage == Stage::Loading { self.outlook.0.progress } else { 0 },
        }
    }
}

/// Converts requests per second to requests per hour, rounded to [`RATE_BITS`].
fn advertised_rate(rate: f64) -> u32 {
    let hourly = rate * 3600.0;
    let step = f64::from(1u32 << (hourly as u32).max(1).ilog2().saturating_sub(RATE_BITS - 1));
    ((hourly / step).round() * step) as u32
}
