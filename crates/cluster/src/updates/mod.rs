//! Changes the model of a running cluster: its weights, their version, its adapters, and whether it is paused.
//!
//! The instances of one model form a group, and each has a [`Replica`] of the group's desired [state]. Every
//! replica moves its [own instance](local) towards that state, whatever it has missed. Ledger rows carry a digest of the
//! state, and replicas whose digests differ [call](message) each other and merge. The replica that receives a request
//! [proposes](proposal) the change, but any other can complete or undo it.
//!
//! The entries themselves are not in the ledger, because thousands of adapters would not fit into a datagram.

pub mod keeper;
mod local;
pub mod message;
mod proposal;
pub mod round;
pub mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use distkv_error::Problem;
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;

use self::local::Local;
use self::message::{Call, Report, Result};
use self::proposal::{Proposal, Trial};
use self::state::{Entry, Hash, Key, Order, PauseMode, Reader, Register, State, Value};
use distkv_schedule::planted::{Bug, planted};

pub use self::local::{Load, Serving};
pub use self::proposal::Change;

/// For how long calls to a member may fail until changes go on without it. The ledger drops a dead one well before that.
pub const PATIENCE: Duration = Duration::from_secs(20);
/// The shortest interval between calls to a member.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest such interval, which also paces the comparison of digests.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub enum Input {
    /// The group's other live instances, each with the digest in its ledger row.
    Members(BTreeMap<InstanceId, u64>),
    /// The node has found its cluster. Once it has the cluster's state, it adds those of these adapters whose names are new.
    Joined(Vec<(String, Value)>),
    /// Ends with [`UpdateAction::Done`]. The id is unique.
    Propose(u64, Box<Change>),
    /// The end of the call to a member that had this serial.
    Reply(InstanceId, u64, std::result::Result<Box<Report>, Problem>),
    Checked(String, Result<Vec<Reader>>),
    Fetched(AdapterId, Result<()>),
    Loaded(Result<Hash>),
    /// No request runs any more, or the pause has ended.
    Quiet,
    /// Why the engine hangs, if it does.
    Stalled(Option<String>),
}

#[derive(Debug)]
pub enum UpdateAction {
    /// Must end with [`Input::Reply`], within a deadline.
    Call(InstanceId, Call),
    /// Has the version of the weights.
    Done(u64, Result<String>),
    /// Ends with [`Input::Checked`].
    Check(String),
    /// Gets an adapter from the first of these instances that has it. Ends with [`Input::Fetched`].
    Fetch(AdapterId, Vec<InstanceId>),
    /// Ends with [`Input::Loaded`].
    Load(Load),
    /// The weights on the device are confirmed, so the earlier ones will not be needed again.
    Keep,
    Serve(Serving),
    /// Each pause ends with [`Input::Quiet`].
    Pause(Option<PauseMode>),
}

/// Another member of the group.
#[derive(Default)]
struct Peer {
    /// The digest in its ledger row.
    digest: u64,
    /// The serial of the latest call, and whether that is still in flight.
    called: (u64, bool),
    next_call: Duration,
    interval: Duration,
    /// With the serial of its call.
    report: Option<(u64, Box<Report>)>,
    /// Since when calls have failed, and the serial and the error of the last.
    failure: Option<(Duration, u64, String)>,
}

/// Where a member stands in something that every member has to do.
enum Standing<T> {
    Waiting,
    Done(T),
    /// It cannot be waited for.
    LeftOut(String),
}

/// One instance's copy of the state, and its part in changing it.
pub struct Replica {
    own: InstanceId,
    state: State,
    digest: u64,
    /// Rises whenever members have to be called anew.
    serial: u64,
    peers: BTreeMap<InstanceId, Peer>,
    /// The members that something waits for.
    awaited: BTreeSet<InstanceId>,
    /// When a member with another digest was last called for that reason, and which.
    compared: (Duration, Option<InstanceId>),
    local: Local,
    proposals: Vec<Proposal>,
    trials: BTreeMap<Key, Trial>,
    /// When each key's latest change was confirmed, until this instance has answered a call for it.
    unanswered: BTreeMap<Key, Duration>,
    /// Set between [`Input::Joined`] and the arrival of the cluster's state.
    joining: Option<Vec<(String, Value)>>,
    has_joined: bool,
    outputs: VecDeque<UpdateAction>,
}

impl Replica {
    /// The instance has started with the weights at `path`, which have this `hash`.
    pub fn new(own: InstanceId, path: String, hash: Hash) -> Self {
        let state = State::default();
        let digest = state.digest();
        let local = Local::new(path, hash);
        let joining = None;
        let has_joined = false;
        Self {
            own,
            state,
            digest,
            serial: 1,
            peers: Default::default(),
            awaited: Default::default(),
            compared: Default::default(),
            local,
            proposals: Default::default(),
            trials: Default::default(),
            unanswered: Default::default(),
            joining,
            has_joined,
            outputs: Default::default(),
        }
    }

    /// Takes over the `state` that earlier instances have left, with these of their `adapters`.
    pub fn restore(&mut self, now: Duration, state: State, adapters: impl IntoIterator<Item = AdapterId>) {
        self.local.adapters.extend(adapters);
        self.merge(now, state);
        self.advance(now);
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// True once the instance has got the cluster's state.
    pub fn has_joined(&self) -> bool {
        self.has_joined
    }

    pub fn poll_action(&mut self) -> Option<UpdateAction> {
        self.outputs.pop_front()
    }

    /// The time at which a member is to be called again, if something waits for one.
    pub fn deadline(&self) -> Option<Duration> {
        let awaited = self.awaited.iter().filter_map(|member| self.peers.get(member));
        awaited.filter(|peer| !peer.called.1).map(|peer| peer.next_call).min()
    }

    /// Must also be called at the [`deadline`](Self::deadline), and a few times per second, with the members.
    pub fn handle(&mut self, now: Duration, input: Input) {
        match input {
            Input::Members(members) => {
                self.peers.retain(|member, _| members.contains_key(member));
                members.into_iter().for_each(|(member, digest)| self.peers.entry(member).or_default().digest = digest);
            }
            Input::Joined(adapters) => self.joining = Some(adapters),
            Input::Propose(id, change) => self.propose(now, id, *change),
            Input::Reply(from, serial, reply) => self.on_reply(now, from, serial, reply),
            Input::Checked(path, result) => self.local.checked(&path, result),
            Input::Fetched(id, result) => self.local.fetched(now, id, result),
            Input::Loaded(result) => self.local.loaded(now, result),
            Input::Quiet => self.local.pauses = self.local.pauses.saturating_sub(1),
            Input::Stalled(cause) => self.local.stalled = cause,
        }
        self.advance(now);
    }

    /// The outputs must be executed before the report is sent.
    pub fn answer(&mut self, now: Duration, from: InstanceId, call: Call) -> Report {
        if let Some(state) = call.state {
            self.merge(now, state);
        }
        self.advance(now);
        let report = self.report(now, from, &call.checks);
        Report { state: (self.digest != call.digest).then(|| self.state.clone()), ..report }
    }

    fn on_reply(
        &mut self,
        now: Duration,
        from: InstanceId,
        serial: u64,
        reply: std::result::Result<Box<Report>, Problem>,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.called.1 = false;
        match reply {
            Ok(mut report) => {
                let state = report.state.take();
                peer.interval = (peer.interval * 5 / 4).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
                peer.report = Some((serial, report));
                peer.failure = None;
                peer.next_call = now + peer.interval;
                if let Some(state) = state {
                    self.merge(now, state);
                }
            }
            Err(error) => {
                peer.failure = Some((peer.failure.take().map_or(now, |(since, ..)| since), serial, error.to_string()));
                peer.next_call = now + MAX_POLL_INTERVAL;
            }
        }
    }

    fn merge(&mut self, now: Duration, state: State) {
        let changed = self.state.merge(state);
        if changed.is_empty() {
            return;
        }
        self.serial += 1;
        self.digest = self.state.digest();
        for (key, is_confirmed) in changed {
            match self.state.get(&key).trial() {
                Some(_) => self.trials.insert(key.clone(), Trial::new(now, self.serial, self.peers.len())),
                None => self.trials.remove(&key),
            };
            self.unanswered.extend(is_confirmed.then_some((key, now)));
        }
    }

    fn write(&mut self, now: Duration, key: Key, register: Register) {
        self.merge(now, State([(key, register)].into()));
    }

    fn advance(&mut self, now: Duration) {
        let mut before = None;
        while before.replace(self.serial) != Some(self.serial) {
            self.awaited.clear();
            self.join(now);
            self.reconcile(now);
            self.drive_trials(now);
            self.drive_proposals(now);
        }
        if now >= self.compared.0 + MAX_POLL_INTERVAL && !planted(Bug::NoComparison) {
            let differing = || self.peers.iter().filter(|(_, peer)| peer.digest != self.digest).map(|(it, _)| *it);
            self.compared = (now, differing().find(|it| Some(*it) > self.compared.1).or_else(|| differing().next()));
            if let Some(member) = self.compared.1 {
                self.call(now, member);
            }
        }
        self.awaited.clone().into_iter().for_each(|member| self.call(now, member));
    }

    /// Calls a member, unless it has just been asked the same.
    fn call(&mut self, now: Duration, to: InstanceId) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        let has_news = peer.called.0 < self.serial;
        if peer.called.1 || now < peer.next_call && !has_news {
            return;
        }
        peer.called = (self.serial, true);
        peer.interval = if has_news { Duration::ZERO } else { peer.interval };
        let is_known = peer.report.as_ref().is_some_and(|(_, report)| report.digest == self.digest);
        let checks = self.proposals.iter().filter_map(|proposal| proposal.check_at(to)).collect();
        let state = (!is_known).then(|| self.state.clone());
        self.outputs
            .push_back(UpdateAction::Call(to, Call { serial: self.serial, digest: self.digest, state, checks }));
    }

    /// Applies `judge` to the reports of all members, this one included, that answer a call with at least this `serial`.
    /// Those that are still waited for are called.
    fn survey<T>(
        &mut self,
        now: Duration,
        serial: u64,
        own: &Report,
        judge: impl Fn(&Report) -> Standing<T>,
    ) -> BTreeMap<InstanceId, Standing<T>> {
        let standing = |peer: &Peer| {
            let report = peer.report.as_ref().filter(|(asked, _)| *asked >= serial);
            match (report.map_or(Standing::Waiting, |(_, report)| judge(report)), &peer.failure) {
                (Standing::Waiting, Some((since, asked, error)))
                    if *asked >= serial && now >= *since + PATIENCE && !planted(Bug::NoPatience) =>
                {
                    Standing::LeftOut(format!("it has not replied for {} s: {error}", (now - *since).as_secs()))
                }
                (standing, _) => standing,
            }
        };
        let mut all: BTreeMap<_, _> = self.peers.iter().map(|(member, peer)| (*member, standing(peer))).collect();
        self.awaited.extend(all.iter().filter(|(_, it)| matches!(it, Standing::Waiting)).map(|(member, _)| *member));
        all.insert(self.own, judge(own));
        all
    }

    /// Gets the state of every member that replies. Their later changes wait for this instance.
    fn join(&mut self, now: Duration) {
        if self.joining.is_none() {
            return;
        }
        let own = self.report(now, self.own, &[]);
        let all = self.survey(now, 0, &own, |it| if it.knows_caller { Standing::Done(()) } else { Standing::Waiting });
        let count = |matches: fn(&Standing<()>) -> bool| all.values().filter(|it| matches(it)).count();
        if count(|it| matches!(it, Standing::Done(()))) < all.len().min(2) {
            return self.awaited.extend(self.peers.keys());
        }
        if count(|it| matches!(it, Standing::Waiting)) > 0 {
            return;
        }
        self.has_joined = true;
        for (name, value) in self.joining.take().unwrap_or_default() {
            let key = Key::Adapter(name);
            let order = Order { proposer: Some(self.own), ..Order::default() };
            match self.state.0.get(&key) {
                Some(known) if known.target().value.is_like(&value) => {}
                Some(_) => tracing::warn!(?key, "the cluster has another version of an adapter than --lora-modules"),
                None => {
                    self.local.adapters.extend(value.adapter());
                    self.write(now, key, Register { confirmed: Entry { order, age: 0, value }, attempt: None });
                }
            }
        }
    }
}
