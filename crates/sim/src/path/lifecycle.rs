//! The lifecycle of a simulated node. The real [`Residency`] decides, and this carries out its orders as a node's driver
//! does. Each load starts a new instance, with an empty cache and without loans.
//!
//! There is no wake in two steps, a node's list of models never changes, and no host tier passes from one instance to
//! the next. Only the tests with real processes cover those. Except in groups, the models of a node have the same KV
//! shape and speed.

use std::collections::BTreeSet;
use std::time::Duration;

use distkv_cluster::control::controller::Input as ControlInput;
use distkv_cluster::control::residency_row::{ResidencyRow, Room, Stage};
use distkv_cluster::control::row::Row;
use distkv_cluster::dispatch::message::OfferRefusal;
use distkv_cluster::residency::price::Survey;
use distkv_cluster::residency::{
    Grant, Input, LOAN_PATIENCE, Listed, LoanWait, Residency, ResidencyAction, Ticket, lends_to_neighbor,
};
use distkv_error::Problem;

use super::Context;
use super::view::model_id;
use crate::config::Config;
use crate::fault::DRAIN_LIMIT;
use crate::instance::{Instance, SimAction};
use crate::network::Slot;

const TICK: Duration = Duration::from_millis(100);
/// The longest wait of a new instance for members to say whether they hold its KV shape.
const SETTLING_PATIENCE: Duration = Duration::from_secs(2);
/// The longest time for which a device that is free may keep a request waiting whose model's files respond.
const MAX_NEGLECT: Duration = Duration::from_secs(3);

/// What becomes of the loads that would end during a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoadFault {
    Fail,
    /// They end with the fault.
    Hang,
}

/// What only the world can do for a node.
#[derive(Clone, Copy, Debug)]
pub enum Change {
    /// Starts the member of the next seat.
    AddSeat,
    /// Starts an instance of this name, or none, in the grant's seat.
    Replace(Option<usize>, Grant),
    /// The process ends, and another starts after this time.
    Exit(Duration),
}

pub(super) enum Decision {
    Admit(Ticket),
    Refuse(Ticket, OfferRefusal),
    /// The requests that the instance holds back would keep it from being unloaded.
    Unload,
    /// The drain's time for requests is over.
    CutOff,
}

/// What the rest of the node is doing.
pub(super) struct NodeActivity {
    /// Those whose engines have requests.
    pub busy_seats: BTreeSet<usize>,
    /// The node's ingress has requests.
    pub has_clients: bool,
    /// The instance has applied its model's updates, or has failed to.
    pub has_caught_up: bool,
}

enum Work {
    /// Until the requests have ended.
    Finishing,
    /// One for each seat whose instance ends.
    Repaying(Vec<LoanWait>),
    HandingOver,
    Freeing {
        end: Duration,
    },
    Loading {
        name: usize,
        grant: Grant,
        since: Duration,
    },
    /// Until the new instance can take requests.
    Settling {
        since: Duration,
    },
}

pub struct Lifecycle {
    residency: Residency,
    is_fixed: bool,
    work: Option<Work>,
    /// When the requests of the instance that is being unloaded had ended.
    idle_since: Duration,
    /// The number of the seat that `work` is for, unless the node drains.
    seat: usize,
    /// The process has had an instance.
    pub has_started: bool,
    /// The names whose files are being opened.
    openings: Vec<usize>,
    /// Each with its end.
    load_fault: Option<(Duration, LoadFault)>,
    hung_files: Vec<(Duration, usize)>,
    wakes_at: Option<Duration>,
    /// When a drain began, and how long after its end the next process starts.
    drain: Option<(Duration, Duration)>,
    /// For the next [`Decision::CutOff`].
    is_cut_off: bool,
    neglected_since: Option<Duration>,
    pub next_tick: Option<Duration>,
    pub change: Option<Change>,
}

fn own_row(instance: &Instance) -> &Row {
    instance.ledger().get(instance.id).expect("a ledger has its own row")
}

impl Lifecycle {
    /// A node that does not swap has its instance already.
    pub(super) fn new(now: Duration, config: &Config, slot: Slot) -> Self {
        let paths = &config.paths;
        let is_fixed = !config.paths.swaps(slot);
        let (names, groups) = if is_fixed { (1, None) } else { (paths.names, paths.groups.as_ref()) };
        let listed = |name: usize| {
            let footprint = groups.map(|groups| groups.models[name].footprint()).unwrap_or_default();
            Listed { id: model_id(0, name), load: paths.load_of(name), is_always_resident: false, footprint }
        };
        let room = groups.map_or(Room::FOR_ONE, |groups| groups.room);
        let mut residency = Residency::new((0..names).map(listed), room, paths.max_waiting);
        if let Some(groups) = groups.filter(|groups| groups.first_listed > 0) {
            residency.handle(now, Input::Relist((groups.first_listed..names).map(|it| (listed(it), false)).collect()));
        }
        let (node, nodes) = if groups.is_some() { (slot, paths.swapping) } else { (paths.first_name(slot), names) };
        residency.handle(now, Input::Start { node, nodes });
        if is_fixed {
            [Input::Opened(0, Ok(())), Input::Loaded(Ok(()))].into_iter().for_each(|it| residency.handle(now, it));
            while residency.poll_action().is_some() {}
        }
        Self {
            residency,
            is_fixed,
            work: None,
            idle_since: now,
            seat: 0,
            has_started: is_fixed,
            openings: Vec::new(),
            load_fault: None,
            hung_files: Vec::new(),
            wakes_at: None,
            drain: None,
            is_cut_off: false,
            neglected_since: None,
            next_tick: (!is_fixed).then_some(now),
            change: None,
        }
    }

    pub(super) fn row(&self, now: Duration) -> Option<ResidencyRow> {
        (!self.is_fixed).then(|| self.residency.row(now))
    }

    /// For how long the oldest request has waited for a load.
    pub fn longest_wait(&self, now: Duration) -> Option<Duration> {
        self.residency.waiting().map(|(.., since)| now - since).max()
    }

    /// The longest rest of a model's minimum stay, which the node's ledger row counts down.
    pub fn stay_left(&self, now: Duration) -> Duration {
        let left = self.row(now).and_then(|row| row.residents.iter().map(|resident| resident.left_ms).max());
        Duration::from_millis(left.unwrap_or(0).into())
    }

    /// True if the node has an instance that stays.
    pub fn is_steady(&self) -> bool {
        let serves = self.residency.on_device().any(|name| self.residency.serves(name));
        self.work.is_none() && serves && !self.is_draining()
    }

    /// For a name that is resident.
    pub(super) fn seat_of(&self, name: usize) -> usize {
        self.residency.seat_of(name).expect("the model is resident")
    }

    pub fn is_draining(&self) -> bool {
        self.drain.is_some()
    }

    pub(super) fn load_fault(&self, now: Duration) -> Option<LoadFault> {
        self.load_fault.filter(|(until, _)| now < *until).map(|(_, fault)| fault)
    }

    pub fn fail_loads(&mut self, until: Duration, fault: LoadFault) {
        self.load_fault = Some((until, fault));
    }

    pub fn hang_files(&mut self, until: Duration, name: usize) {
        self.hung_files.push((until, name));
    }

    pub fn sleep(&mut self, now: Duration, until: Duration) {
        if !self.is_fixed && !self.is_draining() {
            self.wakes_at = self.wakes_at.max(Some(until));
            self.residency.handle(now, Input::Sleep(LOAN_PATIENCE));
        }
    }

    pub fn drain(&mut self, cx: &mut Context<'_>, back: Duration) {
        if self.drain.is_none() {
            self.drain = Some((cx.now, back));
            self.next_tick = Some(cx.now);
            self.work = Some(Work::Finishing);
            self.residency.handle(cx.now, Input::Drain);
            let now = cx.now;
            let unneeded = cx.seats_mut().filter(|it| !lends_to_neighbor(it.id, it.ledger()));
            unneeded.for_each(|instance| instance.feed(now, ControlInput::Drain));
        }
    }

    /// Returns false if the ticket of `input` has to wait for its [decision](Self::poll).
    pub(super) fn enter(&mut self, now: Duration, ticket: Ticket, input: Input) -> bool {
        self.residency.handle(now, input);
        self.residency.waiting().all(|(waiting, ..)| waiting != ticket)
    }

    pub(super) fn release(&mut self, now: Duration, ticket: Ticket) {
        self.residency.handle(now, Input::Release(ticket));
    }

    pub(super) fn tick(&mut self, cx: &mut Context<'_>, activity: &NodeActivity) {
        let now = cx.now;
        // A process that was paused has neglected nobody.
        self.neglected_since.take_if(|_| self.next_tick.is_some_and(|due| now > due + TICK));
        self.next_tick = Some(now + TICK);
        self.hung_files.retain(|(until, _)| now < *until);
        if self.wakes_at.take_if(|at| *at <= now).is_some() {
            let inputs = [Input::Wake].into_iter().chain(self.residency.latest().into_iter().map(Input::Preload));
            inputs.for_each(|input| self.residency.handle(now, input));
        }
        let progress = match (&self.work, self.load_fault(now)) {
            (Some(Work::Loading { name, since, .. }), None) => {
                100.0 * (now - *since).div_duration_f64(cx.config.paths.load_of(*name))
            }
            _ => 0.0,
        };
        let survey = Survey::new(cx.instance.id, cx.instance.ledger());
        let survey = cx.further.iter().fold(survey, |survey, seat| survey.with_seat(seat.id, seat.ledger()));
        let outlook = survey.outlook(now, &self.residency, progress.min(100.0) as u8);
        self.residency.handle(now, Input::Tick(outlook));
        std::mem::take(&mut self.openings).into_iter().for_each(|name| self.open(now, name));
        while self.change.is_none() && self.advance(cx, activity) {}
        let row = self.residency.row(now);
        let is_free = self.work.is_none()
            && row.residents.iter().all(|it| it.stage != Stage::Unloading && it.left_ms == 0 && !it.awaits_loans());
        let waits = self.residency.waiting().any(|(_, name, _)| !self.openings.contains(&name));
        self.neglected_since = (is_free && waits).then(|| self.neglected_since.unwrap_or(now));
        if !self.is_fixed {
            for (number, seat) in cx.seats_mut().enumerate() {
                seat.feed(now, ControlInput::Seat(self.residency.seat_row(number)));
            }
            cx.instance.feed(now, ControlInput::Residency(row.into()));
        }
    }

    /// Returns true if the work has reached its next stage.
    fn advance(&mut self, cx: &mut Context<'_>, activity: &NodeActivity) -> bool {
        let now = cx.now;
        let paths = &cx.config.paths;
        let fault = self.load_fault(cx.now);
        let deadline = self.drain.map_or(self.idle_since, |(since, _)| since) + DRAIN_LIMIT;
        let is_cut_off = self.drain.is_some_and(|(since, _)| now >= since + DRAIN_LIMIT.mul_f64(0.8));
        let is_draining = self.drain.is_some();
        let seat = self.seat;
        let ends = |number: &usize| is_draining || *number == seat;
        let has_requests = activity.busy_seats.iter().any(ends) || is_draining && activity.has_clients;
        let seats = cx.seats().count();
        let node = cx.instance.id;
        let mut ending = Vec::from_iter(cx.seats_mut().enumerate().filter(|(at, _)| ends(at)).map(|(_, it)| it));
        let Some(work) = &mut self.work else { return false };
        self.work = match work {
            Work::Finishing if has_requests && !is_cut_off => return false,
            Work::Finishing => {
                self.idle_since = now;
                self.is_cut_off = has_requests;
                ending.iter_mut().filter(|_| is_draining && seats > 1).for_each(|it| it.feed(now, ControlInput::Drain));
                let wait = || match is_draining {
                    true => LoanWait::for_shutdown(now, deadline),
                    false => LoanWait::for_unload(now, now + DRAIN_LIMIT),
                };
                Some(Work::Repaying(ending.iter().map(|_| wait()).collect()))
            }
            Work::Repaying(waits) => {
                let owing =
                    ending.into_iter().zip(waits).filter(|(it, _)| !it.worker.control.controller().is_drained());
                let left = Vec::from_iter(owing.map(|(it, wait)| (wait.gives_up(now, own_row(it)), it)));
                if left.iter().any(|(left, _)| left.is_none()) {
                    return false;
                }
                left.into_iter().for_each(|(left, it)| it.worker.control.actions.extend(left.map(SimAction::GaveUp)));
                Some(Work::HandingOver)
            }
            Work::HandingOver => {
                let handing_over = ending.iter_mut().map(|it| it.hand_over(now)).filter(|is_done| !is_done).count();
                if handing_over > 0 && now < deadline {
                    return false;
                }
                let vacate = Change::Replace(None, Grant { seat, ..Grant::default() });
                self.change = Some(self.drain.map_or(vacate, |(_, back)| Change::Exit(back)));
                Some(Work::Freeing { end: now + paths.unload })
            }
            Work::Freeing { end } if now < *end => return false,
            Work::Freeing { .. } => {
                self.residency.handle(now, Input::Unloaded(now - self.idle_since));
                None
            }
            Work::Loading { .. } if seat >= seats => {
                self.change = Some(Change::AddSeat);
                return false;
            }
            Work::Loading { .. } if ending[0].ledger().node(node.node()).is_none() => return false,
            Work::Loading { name, since, .. }
                if now < *since + paths.load_of(*name) || fault == Some(LoadFault::Hang) =>
            {
                return false;
            }
            Work::Loading { .. } if fault == Some(LoadFault::Fail) => {
                self.residency.handle(now, Input::Loaded(Err(Problem("a planned fault".into()))));
                None
            }
            Work::Loading { name, grant, .. } => {
                self.change = Some(Change::Replace(Some(*name), *grant));
                Some(Work::Settling { since: now })
            }
            Work::Settling { since } => {
                let awaits = ending[0].ledger().rows().any(|row| row.will_answer(own_row(ending[0])));
                if awaits && now < *since + SETTLING_PATIENCE || !activity.has_caught_up {
                    return false;
                }
                self.has_started = true;
                self.residency.handle(now, Input::Loaded(Ok(())));
                None
            }
        };
        true
    }

    fn open(&mut self, now: Duration, name: usize) {
        match self.hung_files.iter().any(|(until, hung)| now < *until && *hung == name) {
            true => self.openings.push(name),
            false => self.residency.handle(now, Input::Opened(name, Ok(()))),
        }
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Option<Decision> {
        if std::mem::take(&mut self.is_cut_off) {
            return Some(Decision::CutOff);
        }
        loop {
            match self.residency.poll_action()? {
                ResidencyAction::Admit(ticket) => return Some(Decision::Admit(ticket)),
                ResidencyAction::Refuse(ticket, refusal) => {
                    return Some(Decision::Refuse(ticket, OfferRefusal::of_load(refusal, |name| name.to_string())));
                }
                ResidencyAction::Open(name) => self.open(cx.now, name),
                ResidencyAction::Discard(_) => {}
                ResidencyAction::Close(name) => {
                    let now = cx.now;
                    cx.seat(self.seat_of(name)).feed(now, ControlInput::Retire);
                }
                ResidencyAction::Unload(name) => {
                    (self.work, self.seat) = (Some(Work::Finishing), self.seat_of(name));
                    return Some(Decision::Unload);
                }
                ResidencyAction::Load(name, grant) => {
                    (self.work, self.seat) = (Some(Work::Loading { name, grant, since: cx.now }), grant.seat)
                }
            }
        }
    }

    /// `names` are those of the instances in the node's seats.
    pub(super) fn check(&self, names: &[Option<usize>]) -> Result<(), Problem> {
        let mut serving = self.residency.on_device().filter(|name| self.residency.serves(*name));
        if serving.any(|name| names[self.seat_of(name)] != Some(name)) {
            return Err("the node admits requests for a model that it has not loaded".into());
        }
        if self.neglected_since.zip(self.next_tick).is_some_and(|(since, next)| next > since + MAX_NEGLECT) {
            return Err("a request waits for the files of another model, while the device is free".into());
        }
        self.residency.check()
    }
}
