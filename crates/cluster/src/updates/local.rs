//! Moves this instance towards the desired state, and runs the checks that proposers ask for.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;

use super::message::{Check, Report, Result, UpdateError};
use super::state::{Hash, INITIAL_VERSION, Key, PauseMode, Reader, Register, Value};
use super::{Replica, UpdateAction};

/// A check's result, and an adapter that no entry names yet, are kept for this long after they were last asked for.
const RETENTION: Duration = Duration::from_secs(60);
/// The shortest wait before a failed load is repeated, and the wait after a failed fetch.
const MIN_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The wait after a failed load doubles up to this one.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The most adapters that are fetched at once.
const MAX_FETCHES: usize = 4;

/// What the engine does with requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Serving {
    /// It runs them, with weights of this version.
    Version(String),
    /// It holds them until it has the desired weights.
    Hold,
    /// It fails them, because it cannot load the desired weights.
    Refuse(String),
}

#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Load {
    pub path: String,
    /// The ranks that divide the reading.
    pub readers: Vec<Reader>,
    /// Set for confirmed weights. Files with other contents are an error.
    pub hash: Option<Hash>,
}

/// Which weights a load is for.
#[derive(Clone, Debug, PartialEq)]
enum Goal {
    /// Identical trials of several proposers are one goal.
    Trial {
        counter: u64,
        attempt: u32,
        path: String,
    },
    Confirmed(Hash),
}

struct Checking {
    path: String,
    /// The proposals that share the result. A later one reads the path again.
    proposals: BTreeSet<(InstanceId, u64)>,
    result: Option<Result<Vec<Reader>>>,
    asked: Duration,
}

pub(super) struct Local {
    /// The weights that the instance has started with.
    initial: (String, Hash),
    /// The latest load, and its result once it has ended.
    load: (Goal, Option<Result<Hash>>),
    /// When a failed load is repeated, and the wait before that.
    retry: (Duration, Duration),
    serving: Serving,
    kept: Hash,
    pause: (u64, Option<PauseMode>),
    /// The pauses that have yet to take effect.
    pub pauses: usize,
    pub stalled: Option<String>,
    /// The adapters that the node holds.
    pub adapters: BTreeSet<AdapterId>,
    /// When each of the adapters that have been checked for a proposal was last asked for.
    staged: BTreeMap<AdapterId, Duration>,
    /// `None` while a fetch runs; afterwards, when and why it has failed.
    fetches: BTreeMap<AdapterId, Option<(Duration, UpdateError)>>,
    checks: Vec<Checking>,
}

impl Local {
    pub fn new(path: String, hash: Hash) -> Self {
        Self {
            initial: (path, hash),
            load: (Goal::Confirmed(hash), Some(Ok(hash))),
            retry: Default::default(),
            serving: Serving::Version(INITIAL_VERSION.into()),
            kept: hash,
            pause: (0, None),
            pauses: 0,
            stalled: None,
            adapters: BTreeSet::new(),
            staged: BTreeMap::new(),
            fetches: BTreeMap::new(),
            checks: Vec::new(),
        }
    }

    pub fn checked(&mut self, path: &str, result: Result<Vec<Reader>>) {
        let running = self.checks.iter_mut().find(|check| check.path == path && check.result.is_none());
        running.into_iter().for_each(|check| check.result = Some(result.clone()));
    }

    pub fn fetched(&mut self, now: Duration, id: AdapterId, result: Result<()>) {
        self.fetches.remove(&id);
        match result {
            Ok(()) => drop(self.adapters.insert(id)),
            Err(error) => drop(self.fetches.insert(id, Some((now, error)))),
        }
    }

    pub fn loaded(&mut self, now: Duration, result: Result<Hash>) {
        let wait = result
            .as_ref()
            .map_or((2 * self.retry.1).clamp(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL), |_| Duration::ZERO);
        self.load.1 = Some(result);
        self.retry = (now + wait, wait);
    }

    fn weights(&self) -> Option<Hash> {
        self.load.1.clone()?.ok()
    }
}

impl Replica {
    pub fn serving(&self) -> &Serving {
        &self.local.serving
    }

    /// The hash of the weights that requests use; `None` while none can run.
    pub fn weights(&self) -> Option<Hash> {
        self.local.weights().filter(|_| matches!(self.local.serving, Serving::Version(_)))
    }

    /// The adapters that the node has to keep.
    pub fn adapters(&self) -> &BTreeSet<AdapterId> {
        &self.local.adapters
    }

    /// The keys whose target this instance has not applied, with the cause if that has failed.
    pub fn pending(&self) -> BTreeMap<Key, Option<String>> {
        let weights = match &self.local.serving {
            Serving::Version(_) => None,
            // A new load is under way, whatever became of the earlier ones.
            Serving::Refuse(cause) if self.local.load.1.is_some() => Some((Key::Weights, Some(cause.clone()))),
            _ => Some((Key::Weights, None)),
        };
        let missing = self.state.adapters().filter_map(|(name, entry)| {
            let id = entry.value.adapter().filter(|id| !self.local.adapters.contains(id))?;
            let failure = self.local.fetches.get(&id).and_then(Option::as_ref);
            Some((Key::Adapter(name.clone()), failure.map(|(_, error)| error.to_string())))
        });
        missing.chain(weights).collect()
    }

    pub(super) fn reconcile(&mut self, now: Duration) {
        self.reconcile_weights(now);
        let pause = (self.state.get(&Key::Pause).target().order.counter, self.state.pause());
        if std::mem::replace(&mut self.local.pause, pause) != pause {
            self.local.pauses += usize::from(pause.1.is_some());
            self.outputs.push_back(UpdateAction::Pause(pause.1));
        }
        self.reconcile_adapters(now);
        self.local.checks.retain(|check| check.result.is_none() || now < check.asked + RETENTION);
    }

    fn reconcile_weights(&mut self, now: Duration) {
        let target = self.state.get(&Key::Weights).target();
        let (path, hash) = self.local.initial.clone();
        let load = match target.value.clone() {
            Value::Weights { path, readers, hash, .. } => Load { path, readers, hash },
            _ => Load { path, readers: Vec::new(), hash: Some(hash) },
        };
        let counter = target.order.counter;
        let attempt = target.order.attempt;
        let path = load.path.clone();
        let goal = load.hash.map_or(Goal::Trial { counter, attempt, path }, Goal::Confirmed);
        let version = self.state.version_of(target);
        let is_same = self.local.load.0 == goal;
        // An instance that has failed to catch up takes no requests until it has.
        let hold =
            Some(self.local.serving.clone()).filter(|it| matches!(it, Serving::Refuse(_))).unwrap_or(Serving::Hold);
        match self.local.load.1.clone() {
            None => self.serve(hold),
            Some(Ok(hash)) if is_same || load.hash == Some(hash) => {
                if load.hash.is_some() && std::mem::replace(&mut self.local.kept, hash) != hash {
                    self.outputs.push_back(UpdateAction::Keep);
                }
                self.serve(Serving::Version(version));
            }
            Some(Err(error)) if is_same && load.hash.is_none() => self.undo(now, Key::Weights, error.at(self.own)),
            Some(Err(error)) if is_same && now < self.local.retry.0 => {
                let path = load.path;
                self.serve(Serving::Refuse(format!(
                    "cannot load version `{version}` of the weights from {path}: {error}"
                )));
            }
            Some(_) => {
                self.serve(hold);
                self.local.load = (goal, None);
                self.outputs.push_back(UpdateAction::Load(load));
            }
        }
    }

    fn serve(&mut self, serving: Serving) {
        if serving != self.local.serving {
            self.local.serving = serving.clone();
            self.outputs.push_back(UpdateAction::Serve(serving));
        }
    }

    /// Ends the trial of `key`, so that all instances return to the confirmed entry.
    pub(super) fn undo(&mut self, now: Duration, key: Key, cause: impl ToString) {
        let attempt = self.state.get(&key).trial().map(|entry| (entry.clone(), Some(cause.to_string())));
        self.write(now, key, Register { attempt, ..Register::default() });
    }

    fn reconcile_adapters(&mut self, now: Duration) {
        let entries = self.state.0.values().flat_map(|register| [register.target(), &register.confirmed]);
        let named: BTreeSet<_> = entries.filter_map(|entry| entry.value.adapter()).collect();
        let Local { adapters, staged, fetches, .. } = &mut self.local;
        staged.retain(|id, asked| !named.contains(id) && now < *asked + RETENTION);
        let is_proposed = |id: &AdapterId| self.proposals.iter().any(|it| it.adapter() == Some(*id));
        adapters.retain(|id| named.contains(id) || staged.contains_key(id) || is_proposed(id));
        fetches.retain(|id, failure| failure.is_none() || named.contains(id) || staged.contains_key(id));
        for (key, failure) in self.pending() {
            let register = self.state.get(&key);
            let entry = register.target();
            let is_trial = register.trial().is_some();
            match (entry.value.adapter(), failure) {
                (Some(_), Some(cause)) if is_trial => self.undo(now, key, format!("instance {}: {cause}", self.own)),
                (Some(id), _) => self.fetch(now, id, entry.order.proposer.into_iter().collect()),
                (None, _) => {}
            }
        }
    }

    /// Starts fetching an adapter if that is due: from the `first` instances, then from any member that replies.
    fn fetch(&mut self, now: Duration, id: AdapterId, first: Vec<InstanceId>) {
        // A member's call can bring the state to a new instance before that knows any member.
        let can_ask = self.has_joined || !self.peers.is_empty();
        let fetches = &mut self.local.fetches;
        let is_due =
            fetches.get(&id).is_none_or(|it| it.as_ref().is_some_and(|(at, _)| now >= *at + MIN_RETRY_INTERVAL));
        if can_ask && is_due && fetches.values().filter(|it| it.is_none()).count() < MAX_FETCHES {
            let mut holders: Vec<_> = self.peers.keys().copied().collect();
            holders.sort_by_key(|it| {
                (self.peers[it].failure.is_some(), first.iter().all(|first| first != it), first.first() != Some(it))
            });
            fetches.insert(id, None);
            self.outputs.push_back(UpdateAction::Fetch(id, holders));
        }
    }

    /// Starts the checks that are new.
    pub(super) fn report(&mut self, now: Duration, caller: InstanceId, checks: &[(u64, Check)]) -> Report {
        let checks =
            checks.iter().filter_map(|(id, check)| Some((*id, self.check(now, caller, *id, check)?))).collect();
        Report {
            digest: self.digest,
            state: None,
            knows_caller: caller == self.own || self.peers.contains_key(&caller),
            pending: self.pending(),
            weights: self.weights(),
            is_quiet: self.local.pauses == 0,
            stalled: self.local.stalled.clone(),
            checks,
        }
    }

    fn check(
        &mut self,
        now: Duration,
        proposer: InstanceId,
        serial: u64,
        check: &Check,
    ) -> Option<Result<Vec<Reader>>> {
        match check {
            Check::Adapter { id, holder } => {
                self.local.staged.insert(*id, now);
                if self.local.adapters.contains(id) {
                    return Some(Ok(Vec::new()));
                }
                self.fetch(now, *id, vec![*holder, proposer]);
                self.local.fetches.get(id)?.clone().map(|(_, error)| Err(error))
            }
            Check::Checkpoint(path) => {
                let checks = &mut self.local.checks;
                let is_running = |it: &Checking| it.path == *path && it.result.is_none();
                let known = checks.iter().position(|it| it.proposals.contains(&(proposer, serial)));
                let index = known.or_else(|| checks.iter().position(is_running)).unwrap_or_else(|| {
                    checks.push(Checking { path: path.clone(), proposals: BTreeSet::new(), result: None, asked: now });
                    self.outputs.push_back(UpdateAction::Check(path.clone()));
                    checks.len() - 1
                });
                checks[index].proposals.insert((proposer, serial));
                checks[index].asked = now;
                checks[index].result.clone()
            }
        }
    }
}
