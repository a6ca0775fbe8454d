//! The simulated trainer: its calls, and the rules for updates that must hold whatever the faults.
//!
//! - An instance serves only the weights and the pause that it knows to be the newest, and under their own name.
//! - No instance returns from an update that has succeeded to an older one, and a new one is not ready before it has
//!   the latest. This is checked in the seeds in which the trainer calls only healthy nodes.
//! - Every call ends. Without faults, it succeeds and is carried out once.
//! - All nodes agree in the end, whether they have the model loaded or not.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distkv_cluster::updates::message::UpdateError;
use distkv_cluster::updates::state::{Key, PauseMode, State, Value};
use distkv_error::Problem;
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;

use super::{Event, Node, World};
use crate::config::Training;
use crate::fault::{Fault, Timed, Update};
use crate::network::Slot;
use crate::updates::{Member, Updates, number};

/// After a fault, its node counts as healthy again when this has passed.
pub const RECOVERY: Duration = Duration::from_secs(10);
/// A call may wait for a silent member in each of its phases, and for a load that hangs.
const LONGEST_CALL: Duration = Duration::from_secs(120);
/// The interval at which the trainer looks at the cluster.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// Without a fault, the nodes that have not loaded the model have an update this long after its call has returned.
const SPREADING: Duration = Duration::from_secs(3);

/// A call to one node.
struct Call {
    slot: Slot,
    key: Key,
    /// Rises with the time of the call. Identical calls share it.
    number: u8,
    /// The counter of the entry that it replaces.
    base: u64,
    /// The time for which its node has run with the call proposed.
    waited: Duration,
    /// No fault, no swap and no other update has come near it.
    is_calm: bool,
}

/// What an instance has served.
#[derive(Default)]
struct History {
    /// The updates that were safe when it started.
    must_know: BTreeMap<Key, u8>,
    served: BTreeSet<(Key, u8)>,
}

#[derive(Default)]
pub(super) struct Trainer {
    number: u8,
    calls: BTreeMap<u64, Call>,
    last_call: u64,
    /// The updates that no single fault may undo.
    safe: BTreeSet<(Key, u8)>,
    /// Those that have succeeded but may still be at a single node, with the time of the reply and their counter.
    spreading: Vec<(Duration, Key, u8, u64)>,
    /// When a process has last ended.
    last_exit: Option<Duration>,
    /// The updates that were still waiting for a load when a later one was called, so that either may come first.
    overtaken: BTreeSet<(Key, u8)>,
    histories: BTreeMap<InstanceId, History>,
    healthy_from: BTreeMap<Slot, Duration>,
}

fn keys() -> [Key; 2] {
    [Key::Weights, Key::Adapter("a".into())]
}

impl Trainer {
    fn latest(&self, key: &Key) -> Option<u8> {
        self.safe.iter().filter(|(of, _)| of == key).map(|(_, number)| *number).max()
    }

    /// See [`Context::oldest_checkpoint`](crate::path::Context::oldest_checkpoint).
    pub fn oldest_checkpoint(&self, training: Option<Training>) -> u8 {
        training.filter(|it| it.deletes).and_then(|_| self.latest(&Key::Weights)).unwrap_or(0)
    }

    /// The fault began at `now`.
    pub fn note_fault(&mut self, now: Duration, timed: &Timed) {
        if !matches!(timed.fault, Fault::Update { .. }) {
            let end = now + timed.end() - Duration::from_millis(timed.at_ms);
            self.healthy_from.extend(timed.nodes().into_iter().map(|slot| (slot, end + RECOVERY)));
            self.calls.values_mut().for_each(|call| call.is_calm = false);
        }
    }

    /// The process of `slot` has ended.
    pub fn note_exit(&mut self, now: Duration, slot: Slot) {
        self.last_exit = Some(now);
        self.calls.retain(|_, call| call.slot != slot);
    }
}

impl World {
    fn is_orderly(&self) -> bool {
        self.config.paths.training.is_some_and(|training| training.is_orderly)
    }

    fn updates(&self) -> impl Iterator<Item = (Slot, &Updates)> {
        self.nodes.iter().enumerate().filter_map(|(slot, node)| Some((slot, node.path.as_ref()?.updates.as_ref()?)))
    }

    fn members(&self) -> impl Iterator<Item = (Slot, &Member)> {
        self.updates().filter_map(|(slot, updates)| Some((slot, updates.member.as_ref()?)))
    }

    /// All that any node knows.
    fn known_state(&self) -> State {
        let mut state = State::default();
        self.updates().for_each(|(_, updates)| drop(state.merge(updates.kept())));
        state
    }

    /// Sends one update to the node `to`, or to all at once.
    pub(super) fn train(&mut self, to: Option<Slot>, update: Update) -> Result<(), Problem> {
        let is_healthy = |slot| self.trainer.healthy_from.get(&slot).is_none_or(|from| self.now >= *from);
        let is_callable = |(slot, updates): &(Slot, &Updates)| {
            let has_joined = updates.member.as_ref().is_none_or(|member| member.replica.has_joined());
            let responds = self.responsive().any(|other| other == *slot);
            to.is_none_or(|to| to == *slot) && has_joined && responds && (is_healthy(*slot) || !self.is_orderly())
        };
        let called = Vec::from_iter(self.updates().filter(is_callable).map(|(slot, updates)| (slot, updates.kept())));
        let is_quiet =
            self.trainer.calls.is_empty() && self.liveness.is_calm(self.now) && (0..self.nodes.len()).all(is_healthy);
        // Identical calls to nodes that must first load the model do not arrive together.
        let is_calm = is_quiet && self.is_orderly() && (self.config.paths.swapping == 0 || to.is_some());
        let joined = Vec::from_iter(self.members().filter(|(_, it)| it.replica.has_joined()).map(|(slot, _)| slot));
        for call in self.trainer.calls.values_mut() {
            call.is_calm = false;
            self.trainer.overtaken.extend((!joined.contains(&call.slot)).then(|| (call.key.clone(), call.number)));
        }
        self.trainer.number = self.trainer.number.checked_add(1).ok_or("the trainer's calls never succeed")?;
        let number = self.trainer.number;
        let path = self.trainer.number.to_string();
        let [weights, adapter] = keys();
        let change = match update {
            Update::Pause => (Key::Pause, Value::Pause(PauseMode::Wait)),
            Update::Resume => (Key::Pause, Value::None),
            Update::Adapter => (adapter, Value::Adapter { id: AdapterId([number; 32]), path, loaded_at: 0 }),
            Update::Weights => {
                (weights, Value::Weights { version: Some(path.clone()), path, readers: Vec::new(), hash: None })
            }
        };
        for (slot, known) in called {
            self.trainer.last_call += 1;
            let id = self.trainer.last_call;
            let key = change.0.clone();
            let base = known.get(&change.0).confirmed.order.counter;
            self.trainer.calls.insert(id, Call { slot, key, number, base, waited: Duration::ZERO, is_calm });
            self.drive_path(slot, |path, cx| path.update(cx, id, change.clone()))?;
        }
        Ok(())
    }

    /// After the faults, the trainer ends a pause, and replaces an adapter that was lost with all the nodes that had it.
    pub(super) fn look_at_cluster(&mut self) -> Result<(), Problem> {
        self.push(self.now + INTERVAL, Event::Trainer);
        let state = self.known_state();
        let loaded = Vec::from_iter(self.members().map(|(slot, _)| slot));
        for call in self
            .trainer
            .calls
            .values_mut()
            .filter(|it| loaded.contains(&it.slot) && self.nodes[it.slot].paused.is_none())
        {
            call.waited += INTERVAL;
            if call.waited > LONGEST_CALL {
                return Err(format!("update {} has no reply from node {}", call.number, call.slot).into());
            }
        }
        let since = self.now.saturating_sub(SPREADING);
        let spread = self.trainer.spreading.extract_if(.., |(at, ..)| *at <= since && self.liveness.is_calm(since));
        for (at, key, update, counter) in Vec::from_iter(spread) {
            let known = &state.get(&key).confirmed;
            if known.order.counter < counter && self.is_orderly() && self.trainer.last_exit < Some(at) {
                return Err(format!("update {update} has vanished although no process has ended").into());
            }
            self.trainer.safe.extend((number(&known.value) >= update).then_some((key, update)));
        }
        if self.now < self.faults_end || !self.trainer.calls.is_empty() {
            return Ok(());
        }
        let adapter = state.get(&keys()[1]).target().value.adapter();
        let is_lost = adapter.is_some_and(|id| self.updates().all(|(_, updates)| !updates.holds(id)));
        let to = self.members().find(|(_, member)| member.replica.has_joined()).map(|(slot, _)| slot);
        match to {
            Some(_) if is_lost && self.is_orderly() && self.config.paths.swapping == 0 => {
                Err("an adapter is lost".into())
            }
            Some(_) if is_lost => self.train(to, Update::Adapter),
            Some(_) if state.pause().is_some() => self.train(to, Update::Resume),
            _ => Ok(()),
        }
    }

    pub(super) fn call_ended(&mut self, id: u64, result: Result<String, UpdateError>) -> Result<(), Problem> {
        let Call { slot, key, number, base, is_calm, .. } =
            self.trainer.calls.remove(&id).ok_or("a call has two replies")?;
        let is_calm = is_calm && self.liveness.is_calm(self.now);
        self.note(format_args!("update {number} of {key:?} at {slot}: {result:?}"));
        if let Err(error) = result {
            self.report.failed_updates += 1;
            return if is_calm {
                Err(format!("update {number} has failed without a fault: {error}").into())
            } else {
                Ok(())
            };
        }
        let is_behind = |member: &Member| keys().contains(&key) && member.serves(&key).is_some_and(|it| it < number);
        if is_calm && self.members().any(|(_, member)| is_behind(member)) {
            return Err(format!("update {number} has succeeded before every node had it").into());
        }
        let counter = self.known_state().get(&key).confirmed.order.counter;
        if is_calm && counter > base + 1 {
            return Err(format!("update {number} was made several times").into());
        }
        self.report.updates += 1;
        match self.config.paths.swapping {
            0 => _ = self.trainer.safe.insert((key, number)),
            _ => self.trainer.spreading.push((self.now, key, number, counter)),
        }
        Ok(())
    }

    /// Checks the instance of one node.
    pub(super) fn check_member(&mut self, slot: Slot) -> Result<(), Problem> {
        let is_orderly = self.is_orderly();
        let Node { instance: Some(instance), path: Some(path), .. } = &self.nodes[slot] else { return Ok(()) };
        let Some(updates) = &path.updates else { return Ok(()) };
        path.check(&[instance.name])?;
        let Some(member) = &updates.member else { return Ok(()) };
        member.check().map_err(|broken| format!("node {slot}: {broken}"))?;
        let Trainer { histories, safe, overtaken, .. } = &mut self.trainer;
        let History { must_know, served } = histories
            .entry(member.id)
            .or_insert_with(|| History { must_know: safe.iter().cloned().collect(), ..History::default() });
        for key in keys().into_iter().filter(|_| is_orderly) {
            let Some(now) = member.serves(&key).filter(|it| !overtaken.contains(&(key.clone(), *it))) else { continue };
            if let Some(latest) = must_know.get(&key).filter(|latest| now < **latest) {
                return Err(format!("node {slot} is ready with {key:?} {now} instead of {latest} after a load").into());
            }
            if let Some((_, later)) = served.intersection(safe).find(|(of, number)| *of == key && *number > now) {
                return Err(format!("node {slot} has returned to {key:?} {now} from {later}").into());
            }
            served.insert((key, now));
        }
        Ok(())
    }

    /// Holds some time after the last fault and the last call.
    pub(super) fn check_agreement(&self) -> Result<(), Problem> {
        let state = self.known_state();
        if !self.trainer.calls.is_empty() {
            return Err("a call of the trainer is in progress".into());
        }
        for key in keys() {
            let newest = number(&state.get(&key).target().value);
            let safe = self.trainer.latest(&key);
            if self.is_orderly() && Some(newest) < safe && !self.trainer.overtaken.contains(&(key.clone(), newest)) {
                return Err(format!("the cluster has returned to {key:?} {newest} from {safe:?}").into());
            }
            if let Some((slot, member)) = self.members().find(|(_, member)| member.serves(&key) != Some(newest)) {
                return Err(format!(
                    "node {slot} never catches up with {key:?} {newest}: {:?}",
                    member.replica.pending()
                )
                .into());
            }
        }
        let differs =
            |updates: &Updates| updates.kept() != state || updates.member.iter().any(|it| *it.replica.state() != state);
        match state.0.iter().find(|(_, register)| register.trial().is_some()) {
            _ if self.updates().any(|(_, updates)| differs(updates)) => Err("the nodes disagree in the end".into()),
            // Only an instance can end one.
            Some((key, _)) if self.members().next().is_some() => Err(format!("a trial of {key:?} never ends").into()),
            _ => Ok(()),
        }
    }
}
