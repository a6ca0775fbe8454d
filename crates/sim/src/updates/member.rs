//! An instance as a member of its update group: the real [`Replica`], with a model of what its engine loads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distkv_cluster::control::row::UpdateRow;
use distkv_cluster::updates::message::{Call, UpdateError};
use distkv_cluster::updates::state::{Hash, INITIAL_VERSION, Key, PauseMode, Value, short_hash};
use distkv_cluster::updates::{Input, Replica, Serving, UpdateAction};
use distkv_error::Problem;
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::path::{Context, LoadFault};

/// What a member needs its node for.
pub enum Need {
    Call(InstanceId, Call),
    Fetch(AdapterId, Vec<InstanceId>),
    Done(u64, Result<String, UpdateError>),
}

pub struct Member {
    pub id: InstanceId,
    pub replica: Replica,
    pub serving: Serving,
    pub pause: Option<PauseMode>,
    /// It has caught up, and takes requests.
    pub is_ready: bool,
    /// The weights on the device, by the number of the update that has brought them; 0 for the first ones.
    device: Option<u8>,
    started_on: u8,
    /// The pauses that wait for the running requests.
    pausing: usize,
    /// Inputs that are due at these times, each with a serial.
    pending: BTreeMap<(Duration, u64), Input>,
    rng: ChaCha8Rng,
}

/// The number of the update that has brought `value`.
pub fn number(value: &Value) -> u8 {
    match value {
        Value::Weights { path, .. } | Value::Adapter { path, .. } => path.parse().expect("a path is a number"),
        _ => 0,
    }
}

impl Member {
    /// It starts on the first checkpoint or on the oldest that is left.
    pub fn new(id: InstanceId, oldest_checkpoint: u8) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(id.0);
        let started_on = if rng.random_bool(0.5) { oldest_checkpoint } else { 0 };
        Self {
            id,
            replica: Replica::new(id, started_on.to_string(), [started_on; 32]),
            serving: Serving::Version(INITIAL_VERSION.into()),
            pause: None,
            is_ready: false,
            device: Some(started_on),
            started_on,
            pausing: 0,
            pending: BTreeMap::new(),
            rng,
        }
    }

    /// The update of `key` with which the instance would start a request now.
    pub fn serves(&self, key: &Key) -> Option<u8> {
        let is_ready = self.is_ready && !self.replica.pending().contains_key(key);
        is_ready.then(|| number(&self.replica.state().get(key).target().value))
    }

    /// Why it has failed to apply a part of the state, if it has.
    pub fn failure(&self) -> Option<String> {
        self.replica.pending().into_values().flatten().next()
    }

    pub fn row(&self) -> UpdateRow {
        let known = self.replica.digest();
        let weights = self.replica.weights().as_ref().map(short_hash);
        UpdateRow { known, is_applied: self.replica.pending().is_empty(), weights }
    }

    pub fn deadline(&self) -> Option<Duration> {
        self.pending.keys().next().map(|(at, _)| *at).into_iter().chain(self.replica.deadline()).min()
    }

    /// Feeds `input` after up to `most_ms`.
    pub fn delay(&mut self, now: Duration, most_ms: f64, input: Input) {
        let delay = Duration::from_secs_f64(most_ms.powf(self.rng.random()) / 1e3);
        self.pending.insert((now + delay, self.rng.random()), input);
    }

    pub fn read_ledger(&mut self, cx: &Context<'_>) {
        let others = cx.instance.ledger().rows().filter(|row| row.instance != self.id && row.profile.updates.is_some());
        let members = others.map(|row| (row.instance, row.updates.unwrap_or_default().known));
        self.replica.handle(cx.now, Input::Members(members.collect()));
    }

    pub fn on_timer(&mut self, cx: &Context<'_>, has_requests: bool, fault: Option<LoadFault>) {
        let now = cx.now;
        let hangs = fault == Some(LoadFault::Hang);
        self.read_ledger(cx);
        self.replica.handle(now, Input::Stalled((hangs && self.serving == Serving::Hold).then(|| "it hangs".into())));
        if !has_requests || self.pause.is_none() {
            (0..std::mem::take(&mut self.pausing)).for_each(|_| self.replica.handle(now, Input::Quiet));
        }
        while let Some(entry) = self.pending.first_entry().filter(|entry| entry.key().0 <= now) {
            match entry.remove() {
                input @ Input::Loaded(_) if hangs => {
                    drop(self.pending.insert((now + Duration::from_millis(100), 0), input))
                }
                Input::Loaded(result) => {
                    self.device = result.as_ref().ok().map(|hash| hash[0]);
                    self.replica.handle(now, Input::Loaded(result));
                }
                input => self.replica.handle(now, input),
            }
        }
    }

    /// Carries out the replica's actions, up to the first for which it needs its node.
    pub fn poll(&mut self, cx: &Context<'_>, fault: Option<LoadFault>) -> Option<Need> {
        let read = |path: &str| -> Result<Hash, UpdateError> {
            let number = path.parse().expect("a path is a number");
            if number < cx.oldest_checkpoint { Err(UpdateError::NotFound(path.into())) } else { Ok([number; 32]) }
        };
        loop {
            match self.replica.poll_action()? {
                UpdateAction::Call(to, call) => return Some(Need::Call(to, call)),
                UpdateAction::Fetch(adapter, holders) => return Some(Need::Fetch(adapter, holders)),
                UpdateAction::Done(id, result) => return Some(Need::Done(id, result)),
                UpdateAction::Check(path) => {
                    let result = read(&path).map(|_| Vec::new());
                    self.delay(cx.now, 20.0, Input::Checked(path, result));
                }
                UpdateAction::Load(load) => {
                    let fails = fault == Some(LoadFault::Fail);
                    let result = if fails { Err(UpdateError::Failed("I/O error".into())) } else { read(&load.path) };
                    self.device = None;
                    self.delay(cx.now, 2000.0, Input::Loaded(result));
                }
                UpdateAction::Keep => {}
                UpdateAction::Serve(serving) => self.serving = serving,
                UpdateAction::Pause(mode) => {
                    (self.pause, self.pausing) = (mode, self.pausing + usize::from(mode.is_some()))
                }
            }
        }
    }

    /// The adapters that it can give to others.
    pub fn adapters(&self) -> &BTreeSet<AdapterId> {
        self.replica.adapters()
    }

    /// Checks that the engine does what the state says.
    pub fn check(&self) -> Result<(), Problem> {
        let state = self.replica.state();
        let device = self.device;
        let desired = number(&state.get(&Key::Weights).target().value);
        if let Serving::Version(version) = &self.serving {
            let named = version.parse().map_or((0, self.started_on), |number| (desired, number));
            if (desired, device) != (named.0, Some(named.1)) || desired > 0 && named.1 != desired {
                return Err(format!("it runs the weights {device:?} as `{version}`, but knows of {desired}").into());
            }
        }
        match self.pause == state.pause() {
            true => Ok(()),
            false => Err(format!("it has the pause {:?}, but knows of {:?}", self.pause, state.pause()).into()),
        }
    }
}
