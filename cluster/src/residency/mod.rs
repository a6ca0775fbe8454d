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
//! displaces none.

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

/// Identifies a request.
pub type Ticket = u64;

/// A model that the node may load.
#[derive(Clone, Copy, Debug)]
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
    /// An always-resident model that this node is to load, because no node has it.
    pub missing: Option<usize>,
    /// It has lent memory that fits nowhere else.
    pub is_needed: bool,
    /// See [`Pressure::occupancy`](price::Pressure::occupancy).
    pub occupancy: f64,
    /// The part of the weights that a load has read, in percent.
    pub progress: u8,
}

/// A request for a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub model: usize,
    pub tenant: u64,
    /// It has had a place in a queue before, so it is exempt from the limit.
    pub has_place: bool,
}

/// Models are named by their index in the node's list.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// Ends with [`ResidencyAction::Admit`] or [`ResidencyAction::Refuse`].
    Request(Ticket, Request),
    /// The request was canceled, or the engine has it now.
    Release(Ticket),
    /// Gives a model a turn for which no request waits.
    Preload(usize),
    Opened(Result<(), LoadFailed>),
    /// Has the time for which the device has been idle.
    Unloaded(Duration),
    Loaded(Result<(), LoadFailed>),
    Sleep,
    Wake,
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
    /// The instance is to take no further requests from its peers, and to recall its loans.
    Close,
    /// Lets the running requests finish, and frees the device. Ends with [`Input::Unloaded`].
    Unload,
    /// Loads the model that was opened last. Ends with [`Input::Loaded`].
    Load(usize),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    Failed(LoadFailed),
    Asleep,
    /// The node keeps this always-resident model.
    Pinned(usize),
    /// The node has lent memory that fits nowhere else.
    Needed,
    /// Too many requests wait for loads.
    Full,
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
    is_open: bool,
    since: Duration,
}

struct Model {
    listed: Listed,
    /// Until when the failure stands.
    failure: Option<(Duration, LoadFailed)>,
    /// Requests per second.
    rate: f64,
}

pub struct Residency {
    models: Vec<Model>,
    max_waiting: usize,
    phase: Phase,
    /// While a model loads, its turn is the first.
    turns: VecDeque<Turn>,
    /// The model whose files are being opened.
    opening: Option<usize>,
    /// When the latest opening, unload or load has begun, or the load has read more.
    progressed: Duration,
    admitted: BTreeSet<Ticket>,
    is_asleep: bool,
    /// The time that unloading and failed loads have taken since a model was last resident; `None` unless one has had
    /// to make room.
    swapping: Option<Duration>,
    /// The latest one, with the mean occupancy, and its time.
    outlook: (Outlook, Duration),
    outputs: VecDeque<ResidencyAction>,
}

impl Residency {
    pub fn new(models: impl IntoIterator<Item = Listed>, max_waiting: usize) -> Self {
        Self {
            models: models.into_iter().map(|listed| Model { listed, failure: None, rate: 0.0 }).collect(),
            max_waiting,
            phase: Phase::Empty,
            turns: VecDeque::new(),
            opening: None,
            progressed: Duration::ZERO,
            admitted: BTreeSet::new(),
            is_asleep: false,
            swapping: None,
            outlook: Default::default(),
            outputs: VecDeque::new(),
        }
    }

    pub fn poll_action(&mut self) -> Option<ResidencyAction> {
        self.outputs.pop_front()
    }

    pub fn listed(&self) -> impl Iterator<Item = Listed> {
        self.models.iter().map(|model| model.listed)
    }

    /// True from [`Input::Sleep`] on, even while the device is still in use.
    pub fn is_asleep(&self) -> bool {
        self.is_asleep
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
            Input::Release(ticket) => {
                self.admitted.remove(&ticket);
                self.turns.iter_mut().for_each(|turn| _ = turn.tickets.remove(&ticket));
                self.turns.retain(|turn| turn.is_firm || !turn.tickets.is_empty());
            }
            Input::Preload(model) => self.preload(now, model),
            Input::Opened(result) => self.opened(now, result),
            Input::Unloaded(took) => {
                assert!(matches!(self.phase, Phase::Unloading(_)), "nothing is being unloaded");
                (self.phase, self.swapping) = (Phase::Empty, (!self.turns.is_empty()).then_some(took));
            }
            Input::Loaded(result) => self.loaded(now, result),
            Input::Sleep => {
                self.is_asleep = true;
                self.refuse(|_| true, &Refusal::Asleep);
            }
            Input::Wake => {
                self.is_asleep = false;
                self.models.iter_mut().for_each(|model| model.failure = None);
            }
            Input::Tick(outlook) => self.tick(now, outlook),
        }
        self.advance(now);
    }

    fn request(&mut self, now: Duration, ticket: Ticket, Request { model, tenant, has_place }: Request) {
        self.models[model].rate += 1.0 / MEMORY.as_secs_f64();
        if self.serving() == Some(model) {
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
        if self.serving() != Some(model) && self.refusal(now, model).is_none() {
            self.turn(now, model).is_firm = true;
        }
    }

    fn refusal(&self, now: Duration, model: usize) -> Option<Refusal> {
        let failure = self.models[model].failure.as_ref().filter(|(until, _)| now < *until);
        let failed = failure.map(|(_, cause)| Refusal::Failed(cause.clone()));
        self.is_asleep.then_some(Refusal::Asleep).or(failed).or(self.pinned().map(Refusal::Pinned))
    }

    fn turn(&mut self, now: Duration, model: usize) -> &mut Turn {
        let position = self.turns.iter().position(|turn| turn.model == model).unwrap_or_else(|| {
            self.turns.push_back(Turn { model, tickets: BTreeMap::new(), is_firm: false, is_open: false, since: now });
            self.turns.len() - 1
        });
        &mut self.turns[position]
    }

    pub fn serving(&self) -> Option<usize> {
        if let Phase::Serving { model, .. } = self.phase { Some(model) } else { None }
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

    fn opened(&mut self, now: Duration, result: Result<(), LoadFailed>) {
        let model = self.opening.take().expect("no files are being opened");
        match result {
            Ok(()) => self.turns.front_mut().into_iter().for_each(|turn| turn.is_open = turn.model == model),
            Err(cause) => self.fail(model, now + FAILURE_BACKOFF, cause),
        }
    }

    fn loaded(&mut self, now: Duration, result: Result<(), LoadFailed>) {
        let Phase::Loading { model, since } = self.phase else { panic!("nothing is being loaded") };
        let (load, swapping) = (now - since, self.swapping.take().map(|before| before + (now - since)));
        if let Err(cause) = result {
            (self.phase, self.swapping) = (Phase::Empty, swapping.or(Some(load)));
            return self.fail(model, now + FAILURE_BACKOFF + STAY * load, cause);
        }
        self.models[model].listed.load = load;
        let least = if self.models[model].listed.is_always_resident { PINNING_DELAY } else { Duration::ZERO };
        self.phase = Phase::Serving { model, until: now + least.max(STAY * swapping.unwrap_or_default()) };
        self.outlook.0.occupancy = 0.0;
        let position = self.turns.iter().position(|turn| turn.model == model);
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
        self.outlook = (Outlook { occupancy, ..outlook }, now);
        outlook.missing.into_iter().for_each(|model| self.preload(now, model));
    }

    fn advance(&mut self, now: Duration) {
        if let Some(model) = self.pinned() {
            self.refuse(|_| true, &Refusal::Pinned(model));
        }
        if let Phase::Serving { model, until } = self.phase {
            self.close_if_due(now, model, until);
        }
        match (self.phase, self.turns.front_mut()) {
            (Phase::Closing(model), _) if self.admitted.is_empty() => {
                (self.phase, self.progressed) = (Phase::Unloading(model), now);
                self.outputs.push_back(ResidencyAction::Unload);
            }
            (Phase::Empty, Some(turn)) if turn.is_open => {
                (self.phase, turn.is_firm) = (Phase::Loading { model: turn.model, since: now }, true);
                (self.progressed, self.outlook.0.progress) = (now, 0);
                self.outputs.push_back(ResidencyAction::Load(turn.model));
            }
            _ => {}
        }
        let is_loading = matches!(self.phase, Phase::Loading { .. });
        if let Some(turn) = self.turns.front().filter(|turn| !turn.is_open && !is_loading && self.opening.is_none()) {
            (self.opening, self.progressed) = (Some(turn.model), now);
            self.outputs.push_back(ResidencyAction::Open(turn.model));
        }
    }

    fn close_if_due(&mut self, now: Duration, model: usize, until: Duration) {
        match self.turns.front_mut().filter(|turn| turn.is_open && now >= until) {
            Some(turn) if self.outlook.0.is_needed => {
                if now >= turn.since.max(until) + LOAN_PATIENCE {
                    self.refuse(|_| true, &Refusal::Needed);
                }
                return;
            }
            // A client that gives up during the load finds the model when it tries again.
            Some(turn) => turn.is_firm = true,
            None if self.is_asleep => {}
            None => return,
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
        let known = |model: &Model| KnownModel {
            id: model.listed.id,
            load_ms: ms(model.listed.load),
            has_failed: model.failure.as_ref().is_some_and(|(until, _)| now < *until),
        };
        let (stage, current, until) = match self.phase {
            Phase::Empty => (Stage::Empty, None, now),
            Phase::Loading { model, since } => (Stage::Loading, Some(model), self.end_of_load(model, since)),
            Phase::Serving { model, until } => (Stage::Serving, Some(model), until),
            Phase::Closing(model) | Phase::Unloading(model) => (Stage::Unloading, Some(model), now),
        };
        let is_working = self.opening.is_some() || matches!(self.phase, Phase::Loading { .. } | Phase::Unloading(_));
        let due = if stage == Stage::Loading { until.max(self.progressed) } else { self.progressed };
        let turn = |turn: &Turn| TurnRow { model: turn.model as u8, waiting: turn.tickets.len() as u32 };
        ResidencyRow {
            models: self.models.iter().map(known).collect(),
            stage: if self.is_asleep { Stage::Asleep } else { stage },
            current: current.map(|model| model as u8),
            left_ms: ms(until.saturating_sub(now)),
            overdue_ms: if is_working { ms(now.saturating_sub(due)) } else { 0 },
            turns: self.turns.iter().map(turn).collect(),
            is_pinned: self.pinned().is_some(),
            is_needed: self.outlook.0.is_needed,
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
