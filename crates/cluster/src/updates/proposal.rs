//! Carries out a requested change: has every member check it, publishes it as a trial, confirms the trial once all have
//! applied it, and replies once all know that.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;

use super::message::{Check, Report, Result, UpdateError};
use super::state::{Entry, Key, Order, Reader, Register, Value};
use super::{PATIENCE, Replica, Standing, UpdateAction};
use distkv_schedule::planted::{Bug, planted};

/// The most adapters that can be loaded.
const MAX_ADAPTERS: usize = 4096;
/// The number of members to which each holder of an adapter sends it at once.
const FAN_OUT: usize = 3;
/// Trainers send a load or an unload to every node at once, and the first may finish before the last arrives. For this
/// long, each node takes one repetition for a part of the same call.
const REPEAT_PERIOD: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct Change {
    pub key: Key,
    pub value: Value,
    /// What the node knew of the key when the call arrived. A change that has been overtaken since is refused.
    pub replaces: Register,
    /// An adapter that has the name is an error.
    pub must_be_new: bool,
}

pub(super) struct Proposal {
    id: u64,
    key: Key,
    value: Value,
    /// The counter of the entry that it replaces.
    base: u64,
    /// The number of other members when it began.
    members: usize,
    /// Reports on earlier calls say nothing about the present phase.
    serial: u64,
    phase: Phase,
}

enum Phase {
    /// The members that have passed, and for an adapter, where each member is to get it.
    Check {
        passed: BTreeMap<InstanceId, Vec<Reader>>,
        holders: BTreeMap<InstanceId, InstanceId>,
    },
    Trial,
    /// The result is returned once all members know it.
    Announce(Result<String>),
}

/// When this instance learned of a trial.
#[derive(Clone, Copy)]
pub(super) struct Trial {
    since: Duration,
    serial: u64,
    /// The number of other members at that time.
    members: usize,
}

impl Trial {
    pub fn new(since: Duration, serial: u64, members: usize) -> Self {
        Self { since, serial, members }
    }
}

impl Proposal {
    pub fn adapter(&self) -> Option<AdapterId> {
        self.value.adapter()
    }

    /// The check that `member` is to run now, if any.
    pub fn check_at(&self, member: InstanceId) -> Option<(u64, Check)> {
        let Phase::Check { passed, holders } = &self.phase else { return None };
        let check = match &self.value {
            _ if passed.contains_key(&member) => return None,
            Value::Weights { path, .. } => Check::Checkpoint(path.clone()),
            Value::Adapter { id, .. } => Check::Adapter { id: *id, holder: *holders.get(&member)? },
            _ => return None,
        };
        Some((self.id, check))
    }
}

/// Whether the instance of `report` has applied the target of `key`.
fn has_applied(key: &Key, report: &Report) -> Standing<Option<[u8; 32]>> {
    match (report.pending.get(key), &report.stalled) {
        (None, _) => Standing::Done(report.weights),
        (Some(Some(cause)), _) => Standing::LeftOut(cause.clone()),
        (Some(None), Some(cause)) if *key == Key::Weights => Standing::LeftOut(cause.clone()),
        (Some(None), _) => Standing::Waiting,
    }
}

/// The first member that is left out; `None` while others are waited for.
fn conclude<T>(all: &BTreeMap<InstanceId, Standing<T>>) -> Option<Option<String>> {
    let left_out = all.iter().find_map(|(member, standing)| match standing {
        Standing::LeftOut(cause) => Some(format!("instance {member}: {cause}")),
        _ => None,
    });
    all.values().all(|standing| !matches!(standing, Standing::Waiting)).then_some(left_out)
}

fn being_updated() -> UpdateError {
    UpdateError::Conflict("the weights are being updated; try again when that is done".into())
}

fn overtaken() -> UpdateError {
    UpdateError::Conflict("another update has overtaken this one, which was not made".into())
}

impl Replica {
    pub(super) fn propose(&mut self, now: Duration, id: u64, change: Change) {
        self.serial += 1;
        let phase = match self.validate(now, &change) {
            Ok(true) => Phase::Announce(Ok(String::new())),
            Ok(false) => Phase::Check { passed: BTreeMap::new(), holders: [(self.own, self.own)].into() },
            Err(error) => return self.outputs.push_back(UpdateAction::Done(id, Err(error))),
        };
        let Change { key, value, replaces, .. } = change;
        // It joins an identical trial, and follows any other.
        let other = replaces.trial().filter(|trial| !trial.value.is_like(&value));
        let base = other.unwrap_or(&replaces.confirmed).order.counter;
        let members = self.peers.len();
        self.local.adapters.extend(value.adapter());
        self.proposals.push(Proposal { id, key, value, base, members, serial: self.serial, phase });
    }

    /// Returns true if the call repeats one that another node has just carried out.
    fn validate(&self, now: Duration, Change { key, value, replaces, must_be_new }: &Change) -> Result<bool> {
        let register = self.state.get(key);
        let is_load = value.adapter().is_some();
        let Key::Adapter(name) = key else {
            let is_other = |trial: &Entry| *key != Key::Pause && !trial.value.is_like(value);
            return if self.state.get(&Key::Weights).trial().is_some_and(is_other) {
                Err(being_updated())
            } else {
                Ok(false)
            };
        };
        let is_recent = self.unanswered.get(key).is_some_and(|since| now < *since + REPEAT_PERIOD);
        let overlaps =
            register.trial().is_some() || register.confirmed.order.counter > replaces.confirmed.order.counter;
        match (register.target().value.adapter().is_some(), is_load) {
            _ if register.target().value.is_like(value) && (overlaps || is_recent) => Ok(!overlaps),
            (true, true) if *must_be_new => Err(UpdateError::already_loaded(name)),
            (false, true) if self.state.adapters().count() >= MAX_ADAPTERS => {
                Err(UpdateError::Invalid(format!("{MAX_ADAPTERS} adapters are loaded; unload one first")))
            }
            (false, false) => Err(UpdateError::no_adapter(name)),
            _ => Ok(false),
        }
    }

    pub(super) fn drive_proposals(&mut self, now: Duration) {
        self.unanswered.retain(|_, since| now < *since + REPEAT_PERIOD);
        for mut proposal in std::mem::take(&mut self.proposals) {
            match self.drive(now, &mut proposal).transpose() {
                Some(result) => {
                    self.unanswered.remove(&proposal.key);
                    self.outputs.push_back(UpdateAction::Done(proposal.id, result));
                }
                None => self.proposals.push(proposal),
            }
        }
    }

    /// Returns the version of the weights once the proposal has succeeded.
    fn drive(&mut self, now: Duration, proposal: &mut Proposal) -> Result<Option<String>> {
        if let Phase::Announce(result) = &proposal.phase {
            return self.announce(now, proposal, result);
        }
        let register = self.state.get(&proposal.key);
        let is_own = |entry: &Entry| entry.value.is_like(&proposal.value);
        let is_overtaken = register.confirmed.order.counter > proposal.base;
        let next = match (&proposal.phase, &register.attempt) {
            _ if is_overtaken && is_own(&register.confirmed) => {
                Phase::Announce(Ok(self.state.version_of(&register.confirmed)))
            }
            _ if is_overtaken && !planted(Bug::LateProposal) => return Err(overtaken()),
            (Phase::Trial, Some((entry, None))) if is_own(entry) => return Ok(None),
            (Phase::Trial, Some((entry, Some(cause)))) if is_own(entry) => {
                Phase::Announce(Err(UpdateError::Failed(cause.clone())))
            }
            (Phase::Trial, _) => return Err(overtaken()),
            (_, Some((entry, None))) if is_own(entry) => Phase::Trial,
            (_, Some((_, None))) if proposal.key == Key::Weights => return Err(being_updated()),
            (_, Some((_, None))) => return Ok(None),
            _ => match self.check_everywhere(now, proposal)? {
                Some(readers) => self.publish(now, proposal, readers),
                None => return Ok(None),
            },
        };
        self.serial += 1;
        proposal.phase = next;
        proposal.serial = self.serial;
        Ok(None)
    }

    /// Returns the readers of a checkpoint once every member has passed.
    fn check_everywhere(&mut self, now: Duration, proposal: &mut Proposal) -> Result<Option<Vec<Reader>>> {
        let id = proposal.id;
        let is_weights = proposal.key == Key::Weights;
        if !is_weights && proposal.adapter().is_none() {
            return Ok(Some(Vec::new()));
        }
        let own = self.report(now, self.own, proposal.check_at(self.own).as_slice());
        let mut all =
            self.survey(now, proposal.serial, &own, |report| match (report.checks.get(&id), &report.stalled) {
                (Some(result), _) => Standing::Done(result.clone()),
                (None, Some(cause)) if is_weights => Standing::LeftOut(cause.clone()),
                (None, _) => Standing::Waiting,
            });
        let Phase::Check { passed, holders } = &mut proposal.phase else { return Ok(None) };
        all.retain(|member, _| !passed.contains_key(member));
        for (member, standing) in std::mem::take(&mut all) {
            match standing {
                Standing::Done(Err(error)) if member == self.own => return Err(error),
                Standing::Done(result) => drop(passed.insert(member, result.map_err(|error| error.at(member))?)),
                Standing::LeftOut(cause) => return Err(UpdateError::Unavailable(cause).at(member)),
                Standing::Waiting => drop(all.insert(member, standing)),
            }
        }
        // Those that have an adapter pass it on, so the rounds grow with the logarithm of the number of members.
        let busy = all.keys().filter(|member| holders.contains_key(member)).count();
        let idle: Vec<_> = all.keys().filter(|member| !is_weights && !holders.contains_key(member)).collect();
        for (member, holder) in idle.into_iter().zip(passed.keys().cycle().take(FAN_OUT * passed.len()).skip(busy)) {
            holders.insert(*member, *holder);
            self.serial += 1;
        }
        Ok(all.is_empty().then(|| passed.values().flatten().cloned().collect()))
    }

    fn publish(&mut self, now: Duration, proposal: &Proposal, all_readers: Vec<Reader>) -> Phase {
        let register = self.state.get(&proposal.key);
        let mut value = proposal.value.clone();
        if let Value::Weights { readers, .. } = &mut value {
            *readers = all_readers;
        }
        let order = Order {
            counter: register.confirmed.order.counter.saturating_add(1),
            attempt: register.attempt.as_ref().map_or(0, |(entry, _)| entry.order.attempt).saturating_add(1),
            support: Default::default(),
            proposer: Some(self.own),
        };
        let age = self.state.0.values().map(|register| register.target().age).max().unwrap_or(0).saturating_add(1);
        let attempt = Some((Entry { order, age, value }, None));
        self.write(now, proposal.key.clone(), Register { attempt, ..Register::default() });
        self.trials.entry(proposal.key.clone()).and_modify(|trial| trial.members = proposal.members);
        Phase::Trial
    }

    /// Confirms the trials that every member has applied. That is up to the proposer, unless it is gone or takes long.
    pub(super) fn drive_trials(&mut self, now: Duration) {
        for (key, Trial { since, serial, members }) in self.trials.clone() {
            let Some(mut entry) = self.state.get(&key).trial().cloned() else { continue };
            if entry.order.proposer.is_some_and(|it| self.peers.contains_key(&it)) && now < since + PATIENCE {
                continue;
            }
            let own = self.report(now, self.own, &[]);
            let all = self.survey(now, serial, &own, |report| has_applied(&key, report));
            let Some(left_out) = conclude(&all) else { continue };
            let applied: Vec<_> = all
                .into_values()
                .filter_map(|it| if let Standing::Done(hash) = it { Some(hash) } else { None })
                .collect();
            if let Value::Weights { path, readers, hash, .. } = &mut entry.value {
                *readers = Vec::new();
                *hash = applied.first().copied().flatten();
                if hash.is_none() || applied.iter().any(|other| other != hash) {
                    let differing = format!("the instances have read different weights from {path}");
                    self.undo(now, key, left_out.filter(|_| applied.is_empty()).unwrap_or(differing));
                    continue;
                }
            }
            entry.order.support = (applied.len() as u32, self.peers.len() >= members);
            self.write(now, key, Register { confirmed: entry, attempt: None });
        }
    }

    fn announce(&mut self, now: Duration, proposal: &Proposal, result: &Result<String>) -> Result<Option<String>> {
        let own = self.report(now, self.own, &[]);
        let pauses = matches!(proposal.value, Value::Pause(_));
        let all = self.survey(now, proposal.serial, &own, |report| match &report.stalled {
            _ if report.is_quiet || !pauses => has_applied(&proposal.key, report),
            Some(cause) => Standing::LeftOut(cause.clone()),
            None => Standing::Waiting,
        });
        match (conclude(&all), result) {
            (None, _) => Ok(None),
            (Some(Some(cause)), Ok(_)) => Err(UpdateError::Unavailable(format!(
                "the change is made, but will reach an instance only later: {cause}"
            ))),
            (Some(_), result) => result.clone().map(Some),
        }
    }
}
