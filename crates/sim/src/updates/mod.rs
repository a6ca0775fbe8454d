//! A simulated node's part in the [updates](distkv_cluster::updates) of the first model: the real [`Keeper`] with its
//! rounds, and the `member` of the resident instance. Their `calls` cross the simulated network.
//!
//! The number of an update is its path, its version and its contents. All weights compute the same tokens.

mod calls;
mod member;

use std::time::Duration;

use distkv_cluster::control::controller::Input as ControlInput;
use distkv_cluster::control::residency_row::Stage;
use distkv_cluster::control::row::{ListingRow, Row};
use distkv_cluster::updates::keeper::Keeper;
use distkv_cluster::updates::message::{Call, Report, UpdateError};
use distkv_cluster::updates::round::{Pull, Round};
use distkv_cluster::updates::state::{Key, Register, State, Value};
use distkv_cluster::updates::{Change, Input, Serving};
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::{InstanceId, NodeId};
use serde::{Deserialize, Serialize};

use self::calls::{Calls, Event};
use self::member::Need;
use crate::instance::{SimAction, SimPayload};
use crate::network::Arrival;
use crate::path::{Context, LoadFault};

pub use self::member::{Member, number};

/// The id of the only update group.
pub const GROUP: u64 = 1;
const TICK: Duration = Duration::from_millis(100);

#[derive(Serialize, Deserialize)]
enum Request {
    /// These two are for an instance.
    Report {
        from: InstanceId,
        to: InstanceId,
        call: Call,
    },
    Adapter(InstanceId, AdapterId),
    /// These two are for a node's keeper.
    State,
    KeptAdapter(AdapterId),
}

#[derive(Serialize, Deserialize)]
enum Reply {
    Report(Box<Report>),
    State(State),
    HasAdapter(bool),
}

/// What a call is for. All but the first are for the member with this id.
enum Purpose {
    Round(Pull),
    Member(InstanceId, Errand),
}

enum Errand {
    Report(InstanceId, u64),
    /// With the holders that have yet to be asked, in reverse order.
    Fetch(AdapterId, Vec<InstanceId>),
    Ask(NodeId),
    Pull(Pull),
}

/// The steps in which a new instance catches up, as in the server.
enum CatchUp {
    /// Until the node has found its cluster.
    Waiting,
    Asking {
        left: usize,
        answered: Vec<NodeId>,
    },
    Pulling(Round),
    /// Until it has applied its group's state, and then its node's too.
    Joining,
    Applying,
}

pub struct Updates {
    pub keeper: Keeper<()>,
    pub member: Option<Member>,
    catch_up: CatchUp,
    /// The keeper has something that the member has not been given.
    has_news: bool,
    /// The digests of the member's state that the keeper has merged last, and of the copy that the node has listed.
    observed: Option<u64>,
    listed: Option<u64>,
    /// The round in progress, or else the time of the next.
    round: Result<Round, Duration>,
    calls: Calls<Purpose>,
    next_tick: Duration,
}

fn is_loaded(row: &Row) -> bool {
    row.profile.updates.is_some() && row.residency.as_ref().is_none_or(|it| it.stage_of(None) == Stage::Serving)
}

impl Updates {
    pub fn new(now: Duration, own: InstanceId) -> Self {
        let catch_up = CatchUp::Waiting;
        let round = Err(now);
        let calls = Calls::new(own.node());
        Self {
            keeper: Default::default(),
            member: Default::default(),
            catch_up,
            has_news: Default::default(),
            observed: Default::default(),
            listed: Default::default(),
            round,
            calls,
            next_tick: now,
        }
    }

    pub fn takes(updates: Option<&Self>, arrival: &Arrival<SimPayload>) -> bool {
        updates.is_some_and(|updates| updates.calls.takes(arrival))
    }

    /// The node's copy of the state.
    pub fn kept(&self) -> State {
        self.keeper.get(GROUP).map(|kept| State::clone(&kept.state)).unwrap_or_default()
    }

    fn keeps(&self, adapter: AdapterId) -> bool {
        self.keeper.get(GROUP).is_some_and(|kept| kept.adapters.contains_key(&adapter))
    }

    pub fn holds(&self, adapter: AdapterId) -> bool {
        self.keeps(adapter) || self.member.as_ref().is_some_and(|member| member.adapters().contains(&adapter))
    }

    /// Why the instance takes no requests, if it does not.
    pub fn unready(&self) -> Option<String> {
        match self.member.as_ref()? {
            Member { serving: Serving::Refuse(cause), .. } => Some(cause.clone()),
            member => (!member.is_ready).then(|| "the instance has not caught up".into()),
        }
    }

    pub fn holds_requests(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.serving == Serving::Hold || member.pause.is_some())
    }

    /// Also true if the instance has failed to.
    pub fn has_caught_up(&self) -> bool {
        self.member.as_ref().is_none_or(|member| member.is_ready || member.failure().is_some())
    }

    /// A server reads the entry that a change replaces some time before it proposes the change.
    pub fn propose(&mut self, now: Duration, id: u64, (key, value): (Key, Value)) {
        let member = self.member.as_mut().expect("the model is loaded");
        let change = Change { replaces: member.replica.state().get(&key).clone(), key, value, must_be_new: false };
        member.delay(now, 50.0, Input::Propose(id, change.into()));
    }

    pub fn deadline(&self) -> Duration {
        self.member.as_ref().and_then(Member::deadline).map_or(self.next_tick, |at| at.min(self.next_tick))
    }

    pub fn on_timer(&mut self, cx: &mut Context<'_>, has_requests: bool, fault: Option<LoadFault>) {
        if cx.now < self.deadline() {
            return;
        }
        self.member.iter_mut().for_each(|member| member.on_timer(cx, has_requests, fault));
        if cx.now >= self.next_tick {
            self.next_tick = cx.now + TICK;
            while let Some(event) = self.calls.expire(cx.now) {
                self.handle(cx, event);
            }
            self.begin_round(cx);
            self.begin_catch_up(cx);
        }
    }

    pub fn arrived(&mut self, cx: &mut Context<'_>, arrival: Arrival<SimPayload>) {
        self.calls.arrived(arrival).into_iter().for_each(|event| self.handle(cx, event));
    }

    /// Carries out all that the member has asked for, and returns the results of its proposals.
    pub fn settle(
        &mut self,
        cx: &mut Context<'_>,
        actions: &mut Vec<SimAction>,
        fault: Option<LoadFault>,
    ) -> Vec<(u64, Result<String, UpdateError>)> {
        let instance = (cx.instance.name == Some(0)).then_some(cx.instance.id);
        if self.member.as_ref().map(|member| member.id) != instance {
            self.member = instance.map(|id| Member::new(id, cx.oldest_checkpoint));
            self.catch_up = CatchUp::Waiting;
            self.observed = None;
        }
        let mut done = Vec::new();
        loop {
            while let Some(need) = self.member.as_mut().and_then(|member| member.poll(cx, fault)) {
                match need {
                    Need::Call(to, call) => {
                        let errand = Errand::Report(to, call.serial);
                        self.run(cx.now, to.node(), Request::Report { from: cx.instance.id, to, call }, errand);
                    }
                    Need::Fetch(adapter, _) if self.keeps(adapter) => {
                        self.feed(cx.now, Input::Fetched(adapter, Ok(())))
                    }
                    Need::Fetch(adapter, holders) => self.fetch(cx.now, adapter, holders.into_iter().rev().collect()),
                    Need::Done(id, result) => done.push((id, result)),
                }
            }
            self.observe();
            if !self.restore_if_due(cx.now) {
                break;
            }
        }
        cx.instance.updates = self.member.as_ref().map(Member::row);
        // The digest of the one copy stands for the node's listing.
        let digest = self.keeper.digests().first().map_or(0, |(_, digest)| *digest);
        if self.listed.replace(digest) != Some(digest) {
            cx.instance
                .feed(cx.now, ControlInput::Listing(ListingRow { authority: [0; 4], digest: digest.to_le_bytes() }));
        }
        actions.append(&mut self.calls.actions);
        done
    }

    /// Keeps the member's state and its adapters.
    fn observe(&mut self) {
        let Some(member) = &self.member else { return };
        if self.observed.replace(member.replica.digest()) != Some(member.replica.digest()) {
            self.keeper.merge(GROUP, member.replica.state());
        }
        self.keeper.hold(GROUP, member.adapters().iter().map(|id| (*id, ())));
    }

    /// Returns true if the member has been given the node's copy.
    fn restore_if_due(&mut self, now: Duration) -> bool {
        let Some(member) = self.member.as_mut().filter(|member| member.replica.has_joined()) else { return false };
        match (&self.catch_up, member.replica.pending().is_empty()) {
            (CatchUp::Joining, true) => self.catch_up = CatchUp::Applying,
            _ if self.has_news => {}
            (CatchUp::Applying, true) => {
                member.is_ready = true;
                return false;
            }
            _ => return false,
        }
        self.has_news = false;
        self.restore(now, |_| true);
        true
    }

    fn restore(&mut self, now: Duration, wanted: fn(&Register) -> bool) {
        let mut state = self.kept();
        state.0.retain(|_, register| wanted(register));
        let held = self.keeper.get(GROUP).map(|kept| &kept.adapters);
        let adapters = Vec::from_iter(state.adapter_ids().filter(|id| held.is_some_and(|held| held.contains_key(id))));
        self.member.as_mut().expect("there is a member").replica.restore(now, state, adapters);
    }

    fn peers<'a>(cx: &'a Context<'_>) -> impl Iterator<Item = (&'a Row, u64)> {
        let others = cx.instance.ledger().rows().filter(|row| row.instance != cx.instance.id && !row.is_leaving());
        others.filter_map(|row| Some((row, u64::from_le_bytes(row.listing?.digest))))
    }

    fn begin_round(&mut self, cx: &Context<'_>) {
        if self.round.as_ref().is_err_and(|next| *next <= cx.now) {
            let peers =
                Self::peers(cx).filter(|(row, digest)| *digest != 0 && !(self.member.is_some() && is_loaded(row)));
            self.round = Ok(Round::new(peers.map(|(row, digest)| (row.node(), (GROUP, digest)))));
            self.continue_round(cx.now);
        }
    }

    fn continue_round(&mut self, now: Duration) {
        let round = self.round.as_mut().expect("a round is in progress");
        match round.next(&self.keeper) {
            Some(pull) => self.pull(now, pull, Purpose::Round(pull)),
            None => self.round = Err(now + round.pause()),
        }
    }

    fn pull(&mut self, now: Duration, pull: Pull, purpose: Purpose) {
        let (node, request) = match pull {
            Pull::State(node, _) => (node, Request::State),
            Pull::Adapter(node, _, id) => (node, Request::KeptAdapter(id)),
        };
        self.calls.call(now, node, distkv_codec::to_vec(&(node, request)), purpose);
    }

    fn begin_catch_up(&mut self, cx: &Context<'_>) {
        let members = cx.instance.worker.control.controller().members();
        let rows = cx.instance.ledger().len() - 1;
        let has_joined = rows == members && (members > 0 || cx.config.instances == 1);
        if self.member.is_some() && matches!(self.catch_up, CatchUp::Waiting) && has_joined {
            let keepers =
                Vec::from_iter(Self::peers(cx).filter(|(row, _)| row.residency.is_some()).map(|(row, _)| row.node()));
            self.catch_up = CatchUp::Asking { left: keepers.len(), answered: Vec::new() };
            keepers.into_iter().for_each(|node| self.run(cx.now, node, Request::State, Errand::Ask(node)));
            self.continue_catch_up(cx);
        }
    }

    fn continue_catch_up(&mut self, cx: &Context<'_>) {
        if let CatchUp::Asking { left: 0, answered } = &mut self.catch_up {
            self.catch_up = CatchUp::Pulling(Round::for_adapters(GROUP, std::mem::take(answered)));
        }
        let CatchUp::Pulling(round) = &mut self.catch_up else { return };
        if let Some(pull) = round.next(&self.keeper) {
            return self.pull(cx.now, pull, Purpose::Member(cx.instance.id, Errand::Pull(pull)));
        }
        self.catch_up = CatchUp::Joining;
        self.restore(cx.now, |register| register.target().order.counter == 0);
        let member = self.member.as_mut().expect("there is a member");
        member.read_ledger(cx);
        member.replica.handle(cx.now, Input::Joined(Vec::new()));
    }

    /// Makes a call for the member.
    fn run(&mut self, now: Duration, to: NodeId, request: Request, errand: Errand) {
        let id = self.member.as_ref().expect("there is a member").id;
        self.calls.call(now, to, distkv_codec::to_vec(&(to, request)), Purpose::Member(id, errand));
    }

    fn fetch(&mut self, now: Duration, adapter: AdapterId, mut holders: Vec<InstanceId>) {
        match holders.pop() {
            Some(at) => self.run(now, at.node(), Request::Adapter(at, adapter), Errand::Fetch(adapter, holders)),
            None => self.feed(now, Input::Fetched(adapter, Err(UpdateError::Unavailable("no instance has it".into())))),
        }
    }

    fn feed(&mut self, now: Duration, input: Input) {
        self.member.as_mut().expect("there is a member").replica.handle(now, input);
    }

    fn handle(&mut self, cx: &Context<'_>, event: Event<Purpose>) {
        const VALID: &str = "a node sends only valid calls";
        match event {
            Event::Request(conn, bytes) => {
                let (to, request): (NodeId, Request) = distkv_codec::decode(&bytes).expect(VALID);
                let reply = (to == cx.instance.id.node()).then(|| self.answer(cx, request)).flatten();
                self.calls.answer(conn, reply.as_ref().map(distkv_codec::to_vec));
            }
            Event::Ended(purpose, reply) => {
                self.ended(cx, purpose, reply.map(|it| distkv_codec::decode(&it).expect(VALID)))
            }
        }
    }

    fn answer(&mut self, cx: &Context<'_>, request: Request) -> Option<Reply> {
        Some(match request {
            Request::Report { from, to, call } => {
                let member = self.member.as_mut().filter(|member| member.id == to)?;
                member.read_ledger(cx);
                Reply::Report(member.replica.answer(cx.now, from, call).into())
            }
            Request::Adapter(to, id) => {
                Reply::HasAdapter(self.member.as_ref().filter(|it| it.id == to)?.adapters().contains(&id))
            }
            Request::State => Reply::State(self.kept()),
            Request::KeptAdapter(id) => Reply::HasAdapter(self.holds(id)),
        })
    }

    fn ended(&mut self, cx: &Context<'_>, purpose: Purpose, reply: Option<Reply>) {
        let now = cx.now;
        let has_answered = reply.is_some();
        match (&purpose, &reply) {
            (_, Some(Reply::State(state))) => self.has_news |= self.keeper.merge(GROUP, state),
            (
                Purpose::Round(Pull::Adapter(.., id)) | Purpose::Member(_, Errand::Pull(Pull::Adapter(.., id))),
                Some(Reply::HasAdapter(true)),
            ) => {
                self.keeper.hold(GROUP, [(*id, ())]);
                self.has_news = true;
            }
            _ => {}
        }
        let errand = match purpose {
            Purpose::Round(pull) => {
                self.round.as_mut().expect("a round is in progress").end(pull, has_answered);
                return self.continue_round(now);
            }
            Purpose::Member(id, errand) if self.member.as_ref().is_some_and(|member| member.id == id) => errand,
            Purpose::Member(..) => return,
        };
        match (errand, reply, &mut self.catch_up) {
            (Errand::Report(to, serial), Some(Reply::Report(report)), _) => {
                self.feed(now, Input::Reply(to, serial, Ok(report)))
            }
            (Errand::Report(to, serial), ..) => self.feed(now, Input::Reply(to, serial, Err("no reply".into()))),
            (Errand::Fetch(adapter, _), Some(Reply::HasAdapter(true)), _) => {
                self.feed(now, Input::Fetched(adapter, Ok(())))
            }
            (Errand::Fetch(adapter, holders), ..) => self.fetch(now, adapter, holders),
            (Errand::Ask(node), _, CatchUp::Asking { left, answered }) => {
                *left -= 1;
                answered.extend(has_answered.then_some(node));
                self.continue_catch_up(cx);
            }
            (Errand::Pull(pull), _, CatchUp::Pulling(round)) => {
                round.end(pull, has_answered);
                self.continue_catch_up(cx);
            }
            (Errand::Ask(_) | Errand::Pull(_), ..) => unreachable!("a step of catching up waits for its calls"),
        }
    }
}
