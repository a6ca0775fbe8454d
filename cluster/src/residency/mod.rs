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

mod interface;
pub mod price;
mod row;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use distkv_schedule::fairness::has_share;

pub use self::interface::{Input, Listed, LoadFailed, Outlook, Refusal, Request, ResidencyAction, Ticket};

/// A model stays for this many times the duration of the swap that has brought it, so swaps take at most a fifth of a
/// device's time.
pub const STAY: u32 = 4;
/// The time constant of the mean request rate and occupancy.
pub const MEMORY: Duration = Duration::from_secs(60);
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
    /// See [`Residency::abandoned`].
    abandoned: u64,
    /// Set if its latest load has failed, with the time until which that stands.
    failure: Option<(Duration, LoadFailed)>,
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
    /// See [`without_load_deadline`](Self::without_load_deadline).
    has_load_deadline: bool,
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
            has_load_deadline: true,
            swapping: None,
            outlook: Default::default(),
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
        (self.has_started && self.has_load_deadline && now >= self.progressed + patience).then_some(model)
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
                Some(model) if has_changed => {
                    (model.listed, model.failure, model.has_changed) = (listed, None, true);
                    // The earlier files may never respond.
                    if matches!(model.files, Files::Opening { .. }) {
                        (model.files, model.abandoned) = (Files::Closed, model.abandoned + 1);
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
            if self.outdated.is_none() {
                self.fail(model, now + FAILURE_BACKOFF + STAY * load, cause);
            }
            return;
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
        let lendable = outlook.lendable.filter(|_| !self.has_only_weights).or(self.outlook.0.lendable);
        self.outlook = (Outlook { occupancy, lendable, ..outlook }, now);
        if let Some(&model) = outlook.missing.and_then(|position| self.list.get(position)) {
            self.preload(now, model);
        }
        self.refuse_stalled(now);
        if self.phase == Phase::Empty && self.turns.iter().all(|turn| self.is_unresponsive(now, turn.model)) {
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
    /// ready. The model that was there comes back. If all have failed, they are tried again in turn. If the files of the first
    /// model do not respond, the node starts with another.
    fn refill(&mut self, now: Duration) {
        let failed_until = |model: &usize| self.models[*model].failure.as_ref().map(|(until, _)| *until);
        let retried =
            || self.list.iter().copied().filter(|it| self.refusal(now, *it).is_none()).min_by_key(failed_until);
        let model = if self.failure(now).is_some() || self.latest.is_none() && !self.turns.is_empty() {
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
}
