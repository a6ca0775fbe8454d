//! Replicas with models of their engines, their ledgers and their network, a trainer, and faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distkv_cluster::updates::message::{Call, UpdateError};
use distkv_cluster::updates::state::{Hash, INITIAL_VERSION, Key, PauseMode, Value};
use distkv_cluster::updates::{Change, Input, Replica, Serving, UpdateAction};
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;
use distkv_kv::table::BrokenInvariant;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

const TICK: Duration = Duration::from_millis(250);
/// The ledger drops a member that has been silent for this long.
const LOST_AFTER: Duration = Duration::from_secs(2);
const CALL_PATIENCE: Duration = Duration::from_secs(5);
/// After a fault, its node counts as healthy again when this has passed.
const RECOVERY: Duration = Duration::from_secs(10);
/// The time for the cluster to agree after the last fault and the last call. A failed load is repeated within a minute.
const SETTLING: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Freeze,
    /// Nothing reaches the node, or nothing leaves it.
    Deaf,
    Mute,
    /// It gossips, but no call arrives or leaves.
    SilentPorts,
    /// It is killed, and starts again at the end.
    Restart,
    FailingLoads,
    HangingLoads,
}

enum Event {
    Tick,
    /// The replica's deadline.
    Wake,
    Input(Input),
    Call(usize, InstanceId, Call),
    /// The engine ends a load. It has the weights with this hash, if any.
    Loaded(Result<Hash, UpdateError>),
    Fetch(AdapterId, Vec<InstanceId>),
}

pub struct Node {
    pub id: InstanceId,
    pub replica: Replica,
    pub serving: Serving,
    /// The weights on the device, by the number of the update that brought them; 0 for the first ones.
    pub device: Option<u8>,
    pub started_on: u8,
    pub pause: Option<PauseMode>,
    /// The updates that had succeeded when it started.
    pub must_know: BTreeMap<Key, u8>,
    /// The updates that it has served.
    pub served: BTreeSet<(Key, u8)>,
    fault: Option<(Fault, Duration)>,
    healthy_from: Duration,
    /// When each member was last heard of, with the digest in its row.
    ledger: BTreeMap<InstanceId, (Duration, u64)>,
    wake: Option<Duration>,
}

/// A trainer's call to one node.
pub struct Request {
    pub node: usize,
    pub key: Key,
    /// Rises with the time of the call. Identical calls share it.
    pub number: u8,
    /// The counter of the entry that it replaces.
    pub base: u64,
    /// The node has run for this long since the call.
    pub waited: Duration,
    /// No fault and no other update has come near it.
    pub is_calm: bool,
}

pub struct World {
    rng: ChaCha8Rng,
    pub now: Duration,
    pub nodes: Vec<Node>,
    /// One node at a time has a fault, and the trainer calls only healthy nodes. Otherwise both sides of a partition take
    /// updates, and one side's are lost.
    pub is_orderly: bool,
    /// Each with its node and that node's instance.
    events: BTreeMap<(Duration, u64), (usize, InstanceId, Event)>,
    serial: u64,
    pub requests: BTreeMap<u64, Request>,
    number: u8,
    /// The updates for which a call has succeeded.
    pub acknowledged: BTreeSet<(Key, u8)>,
    /// The trainer deletes a checkpoint once a later one has been loaded.
    deletes: bool,
    pub outcomes: (usize, usize),
}

fn ms(rng: &mut ChaCha8Rng, most: f64) -> Duration {
    Duration::from_secs_f64(most.powf(rng.random()) / 1e3)
}

impl World {
    pub fn new(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (size, is_orderly, deletes) = (rng.random_range(2..=5), rng.random_bool(0.75), rng.random_bool(0.5));
        let (now, nodes, events, requests, acknowledged, outcomes) = Default::default();
        let deletes = deletes && is_orderly;
        let mut world = Self {
            rng,
            now,
            nodes,
            is_orderly,
            events,
            serial: 0,
            requests,
            number: 0,
            acknowledged,
            deletes,
            outcomes,
        };
        for index in 0..size {
            let node = world.start(index, 0);
            world.nodes.push(node);
        }
        world
    }

    fn start(&mut self, index: usize, started_on: u8) -> Node {
        let id = InstanceId::from_bits(self.rng.random());
        self.events.insert((self.now + ms(&mut self.rng, 250.0), self.rng.random()), (index, id, Event::Tick));
        Node {
            id,
            replica: Replica::new(id, started_on.to_string(), [started_on; 32]),
            serving: Serving::Version(INITIAL_VERSION.into()),
            device: Some(started_on),
            started_on,
            pause: None,
            must_know: self.acknowledged.iter().cloned().collect(),
            served: BTreeSet::new(),
            fault: None,
            healthy_from: self.now + RECOVERY / 4,
            ledger: BTreeMap::new(),
            wake: None,
        }
    }

    /// Returns the numbers of calls that have succeeded and failed, or the rule that was broken.
    pub fn run(mut self) -> Result<(usize, usize), BrokenInvariant> {
        self.advance(RECOVERY / 4)?;
        for _ in 0..self.rng.random_range(4..16) {
            if self.rng.random_bool(0.8) {
                self.train();
            }
            // A fault often meets an update halfway.
            let wait = ms(&mut self.rng, 2000.0);
            self.advance(wait)?;
            if self.rng.random_bool(0.5) {
                self.hurt();
            }
            let wait = ms(&mut self.rng, 15_000.0);
            self.advance(wait)?;
        }
        while !self.requests.is_empty() || self.nodes.iter().any(|node| node.fault.is_some()) {
            self.advance(Duration::from_secs(1))?;
        }
        let end = self.now + SETTLING;
        while self.now < end && self.check_agreement().is_err() {
            self.advance(Duration::from_secs(1))?;
        }
        self.check_agreement().map(|()| self.outcomes)
    }

    fn is_healthy(&self, index: usize) -> bool {
        self.nodes[index].fault.is_none() && self.now >= self.nodes[index].healthy_from
    }

    fn has(&self, index: usize, faults: &[Fault]) -> bool {
        self.nodes[index].fault.is_some_and(|(fault, _)| faults.contains(&fault))
    }

    /// Sends one update to one node, or to all at once.
    fn train(&mut self) {
        let is_callable = |index: &usize| match self.is_orderly {
            true => self.is_healthy(*index),
            false => !self.has(*index, &[Fault::Freeze, Fault::Restart]),
        };
        let all: Vec<_> =
            (0..self.nodes.len()).filter(is_callable).filter(|it| self.nodes[*it].replica.has_joined()).collect();
        let nodes =
            if self.rng.random_bool(0.3) { all } else { all.choose(&mut self.rng).into_iter().copied().collect() };
        self.number += 1;
        let (number, path) = (self.number, self.number.to_string());
        let (key, value) = match self.rng.random_range(0..4) {
            0 => (Key::Pause, [Value::None, Value::Pause(PauseMode::Keep)].choose(&mut self.rng).unwrap().clone()),
            1 => (Key::Adapter("a".into()), Value::Adapter { id: AdapterId([number; 32]), path, loaded_at: 0 }),
            _ => (Key::Weights, Value::Weights { version: Some(path.clone()), path, readers: Vec::new(), hash: None }),
        };
        let is_calm = self.requests.is_empty() && (0..self.nodes.len()).all(|index| self.is_healthy(index));
        self.requests.values_mut().for_each(|request| request.is_calm = false);
        for node in nodes {
            self.serial += 1;
            let (id, replaces) = (self.serial, self.nodes[node].replica.state().get(&key).clone());
            let (is_calm, base) = (is_calm && self.is_orderly, replaces.confirmed.order.counter);
            self.requests.insert(id, Request { node, key: key.clone(), number, base, waited: Duration::ZERO, is_calm });
            let change = Change { key: key.clone(), value: value.clone(), replaces, must_be_new: false };
            let delay = ms(&mut self.rng, 50.0);
            self.post(delay, node, Event::Input(Input::Propose(id, Box::new(change))));
        }
    }

    fn hurt(&mut self) {
        use Fault::*;
        let busy: Vec<_> = self.requests.values().map(|request| request.node).collect();
        let index = busy.choose(&mut self.rng).copied().unwrap_or_else(|| self.rng.random_range(0..self.nodes.len()));
        let index = if self.rng.random_bool(0.4) { self.rng.random_range(0..self.nodes.len()) } else { index };
        if self.nodes[index].fault.is_some() || self.is_orderly && !(0..self.nodes.len()).all(|it| self.is_healthy(it))
        {
            return;
        }
        let fault = *[Freeze, Freeze, Deaf, Mute, SilentPorts, Restart, FailingLoads, HangingLoads]
            .choose(&mut self.rng)
            .unwrap();
        let seconds = [0.5, 2.5, 8.0, 30.0, if fault == SilentPorts { 150.0 } else { 4.0 }];
        let until = self.now + Duration::from_secs_f64(*seconds.choose(&mut self.rng).unwrap());
        self.nodes[index].fault = Some((fault, until));
        self.requests.retain(|_, request| fault != Restart || request.node != index);
        self.requests.values_mut().for_each(|request| request.is_calm = false);
    }

    fn post(&mut self, delay: Duration, node: usize, event: Event) {
        self.serial += 1;
        self.events.insert((self.now + delay, self.serial), (node, self.nodes[node].id, event));
    }

    fn advance(&mut self, time: Duration) -> Result<(), BrokenInvariant> {
        let end = self.now + time;
        while let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= end) {
            let ((now, _), (index, id, event)) = entry.remove_entry();
            self.now = now;
            match self.nodes[index].fault {
                Some((fault, until)) if now >= until && self.nodes[index].id == id => {
                    self.nodes[index].fault = None;
                    if fault == Fault::Restart {
                        // It restarts on the first checkpoint or on the latest.
                        let latest = self.latest(&Key::Weights).filter(|_| self.rng.random_bool(0.5));
                        self.nodes[index] = self.start(index, latest.unwrap_or(0));
                    }
                    self.nodes[index].healthy_from = now + RECOVERY;
                }
                _ => {}
            }
            match (self.nodes[index].fault, event) {
                (fault, Event::Call(from, caller, call))
                    if self.nodes[index].id != id || matches!(fault, Some((Fault::Restart, _))) =>
                {
                    self.reply(TICK, (from, caller), Input::Reply(id, call.serial, Err("refused".into())));
                }
                _ if self.nodes[index].id != id => {}
                (Some((Fault::Freeze | Fault::Restart, until)), event)
                | (Some((Fault::HangingLoads, until)), event @ Event::Loaded(_)) => {
                    if let Event::Call(from, caller, call) = &event
                        && until > now + CALL_PATIENCE
                    {
                        self.reply(
                            CALL_PATIENCE,
                            (*from, *caller),
                            Input::Reply(id, call.serial, Err("silent".into())),
                        );
                        continue;
                    }
                    // What has piled up is handled in any order.
                    let delay = until - now + ms(&mut self.rng, 5.0);
                    self.post(delay, index, event);
                }
                (_, event) => {
                    self.handle(index, event);
                    self.execute(index)?;
                    self.check_node(index)?;
                }
            }
        }
        self.now = end;
        Ok(())
    }

    pub fn latest(&self, key: &Key) -> Option<u8> {
        self.acknowledged.iter().filter(|(of, _)| of == key).map(|(_, number)| *number).max()
    }

    fn reply(&mut self, delay: Duration, (node, instance): (usize, InstanceId), reply: Input) {
        self.serial += 1;
        self.events.insert((self.now + delay, self.serial), (node, instance, Event::Input(reply)));
    }

    fn carries(&self, from: usize, to: usize, is_call: bool) -> bool {
        let has_silent_ports = self.has(from, &[Fault::SilentPorts]) || self.has(to, &[Fault::SilentPorts]);
        !(self.has(from, &[Fault::Mute]) || self.has(to, &[Fault::Deaf]) || is_call && has_silent_ports)
    }

    fn index_of(&self, instance: InstanceId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == instance)
    }

    fn handle(&mut self, index: usize, event: Event) {
        let (now, id) = (self.now, self.nodes[index].id);
        let input = match event {
            Event::Tick => return self.tick(index),
            Event::Wake => Input::Members(self.members(index)),
            Event::Input(input) => input,
            Event::Loaded(result) => {
                self.nodes[index].device = result.as_ref().ok().map(|hash| hash[0]);
                Input::Loaded(result)
            }
            Event::Fetch(adapter, holders) => {
                let serves = |at: usize| {
                    let is_reachable = self.carries(index, at, true) && self.carries(at, index, true);
                    is_reachable
                        && !self.has(at, &[Fault::Freeze, Fault::Restart])
                        && self.nodes[at].replica.adapters().contains(&adapter)
                };
                let is_found = holders.into_iter().filter_map(|holder| self.index_of(holder)).any(serves);
                Input::Fetched(
                    adapter,
                    if is_found { Ok(()) } else { Err(UpdateError::Unavailable("no holder".into())) },
                )
            }
            Event::Call(from, caller, call) => {
                let (serial, report) = (call.serial, self.nodes[index].replica.answer(now, caller, call));
                let (delay, reply) = match self.carries(index, from, true) {
                    true => (ms(&mut self.rng, 20.0), Ok(Box::new(report))),
                    false => (CALL_PATIENCE, Err("silent".into())),
                };
                return self.reply(delay, (from, caller), Input::Reply(id, serial, reply));
            }
        };
        self.nodes[index].replica.handle(now, input);
    }

    fn members(&self, index: usize) -> BTreeMap<InstanceId, u64> {
        self.nodes[index].ledger.iter().map(|(member, (_, digest))| (*member, *digest)).collect()
    }

    fn tick(&mut self, index: usize) {
        let (now, had_members) = (self.now, !self.nodes[index].ledger.is_empty());
        for other in (0..self.nodes.len()).filter(|other| *other != index) {
            // Rows arrive late, but a node that joins gets all of them at once.
            let is_heard = self.carries(other, index, false) && (!had_members || self.rng.random_bool(0.9));
            if is_heard && !self.has(other, &[Fault::Freeze, Fault::Restart]) {
                let Node { id, replica, .. } = &self.nodes[other];
                let row = (*id, (now, replica.digest()));
                self.nodes[index].ledger.extend([row]);
            }
        }
        self.nodes[index].ledger.retain(|_, (heard, _)| now < *heard + LOST_AFTER);
        let (members, hangs) = (self.members(index), self.has(index, &[Fault::HangingLoads]));
        let (has_members, node) = (!members.is_empty(), &mut self.nodes[index]);
        node.replica.handle(now, Input::Members(members));
        node.replica.handle(now, Input::Stalled((hangs && node.serving == Serving::Hold).then(|| "hangs".into())));
        if has_members && !node.replica.has_joined() {
            node.replica.handle(now, Input::Joined(Vec::new()));
        }
        self.requests.values_mut().filter(|request| request.node == index).for_each(|request| request.waited += TICK);
        self.post(TICK, index, Event::Tick);
    }

    fn read(&self, path: &str) -> Result<Hash, UpdateError> {
        let number = path.parse().unwrap();
        let is_deleted = self.deletes && self.latest(&Key::Weights).is_some_and(|latest| number < latest);
        if is_deleted { Err(UpdateError::NotFound(path.into())) } else { Ok([number; 32]) }
    }

    fn execute(&mut self, index: usize) -> Result<(), BrokenInvariant> {
        while let Some(output) = self.nodes[index].replica.poll_action() {
            let (id, short, long) = (self.nodes[index].id, ms(&mut self.rng, 20.0), ms(&mut self.rng, 2000.0));
            match output {
                UpdateAction::Call(to, call) => match self.index_of(to).filter(|to| self.carries(index, *to, true)) {
                    Some(to) => self.post(short, to, Event::Call(index, id, call)),
                    None => self.post(
                        CALL_PATIENCE,
                        index,
                        Event::Input(Input::Reply(to, call.serial, Err("silent".into()))),
                    ),
                },
                UpdateAction::Done(request, result) => self.check_reply(request, result)?,
                UpdateAction::Check(path) => {
                    let result = self.read(&path).map(|_| Vec::new());
                    self.post(short, index, Event::Input(Input::Checked(path, result)));
                }
                UpdateAction::Fetch(adapter, holders) => self.post(long / 4, index, Event::Fetch(adapter, holders)),
                UpdateAction::Load(load) => {
                    let result = match self.has(index, &[Fault::FailingLoads]) {
                        true => Err(UpdateError::Failed("I/O error".into())),
                        false => self.read(&load.path),
                    };
                    self.nodes[index].device = None;
                    self.post(long, index, Event::Loaded(result));
                }
                UpdateAction::Keep => {}
                UpdateAction::Serve(serving) => self.nodes[index].serving = serving,
                UpdateAction::Pause(mode) => {
                    self.nodes[index].pause = mode;
                    mode.into_iter().for_each(|_| self.post(long / 4, index, Event::Input(Input::Quiet)));
                }
            }
        }
        let (now, node) = (self.now, &mut self.nodes[index]);
        if let Some(deadline) =
            node.replica.deadline().filter(|at| node.wake.is_none_or(|wake| wake <= now || *at < wake))
        {
            node.wake = Some(deadline);
            self.post(deadline.saturating_sub(now), index, Event::Wake);
        }
        Ok(())
    }
}
