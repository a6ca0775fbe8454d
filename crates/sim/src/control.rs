//! Adapter between the controller and the simulator; keeps the controller's inputs and outputs in one place.

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::controller::{Config, ControlAction, Controller, Input, LocalStats, Note};
use distkv_cluster::control::members::Relay;
use distkv_cluster::control::message::Role;
use distkv_cluster::control::rmanager::RManager;
use distkv_cluster::control::row::{Profile, RankLayout, Tier, UpdateGroup};
use distkv_kv::rblock::{InstanceId, KvShape, NodeId};
use distkv_kv::tiers::DiskIndex;
use distkv_schedule::interface::Lendable;

use super::disk::Disk;
use super::instance::{SimAction, SimPayload};
use super::network::{Arrival, Port, Slot};
use super::updates::GROUP;

/// A notification from the controller to the engine.
#[derive(Clone, Debug)]
pub enum EngineEvent {
    /// One of the controller's outputs about loans, creditors or migrations.
    Action(ControlAction),
    /// The amount of memory that other instances can lend has changed.
    Slack(Box<Lendable>),
    /// Lent blocks were freed.
    MemoryReturned,
}

/// The identity that a simulated instance advertises.
#[derive(Clone)]
pub struct Identity {
    pub instance: InstanceId,
    pub role: Role,
    pub model: usize,
    /// See [`Paths::names`](crate::config::Paths::names).
    pub name: usize,
    pub takes_updates: bool,
    pub top_k: Option<usize>,
    pub query_bytes: u64,
    pub slot: Slot,
    pub host: u64,
    /// The nodes that it joins.
    pub seeds: Vec<Slot>,
    /// See [`Config::seat_of`].
    pub seat_of: Option<NodeId>,
    pub shares_cache: bool,
    pub tier: Tier,
    /// `None` if the seat has no instance, or an encoder.
    pub shape: Option<KvShape>,
    pub layout: RankLayout,
    pub disk: Option<Arc<Disk>>,
}

/// A controller with its pending connection attempts and undelivered outputs.
pub struct Control {
    controller: Controller,
    asks: BTreeMap<u64, String>,
    next_ask: u64,
    creditors: BTreeMap<InstanceId, Slot>,
    /// New creditors, whose paths the instance has yet to measure.
    pub unmeasured: Vec<InstanceId>,
    lent: u32,
    pub actions: Vec<SimAction>,
    pub events: Vec<EngineEvent>,
    /// The time of a request to clear the cache that has not been carried out.
    pub clear: Option<u64>,
}

/// The simulated cluster's id.
const CLUSTER: [u8; 16] = [1; 16];

/// The control address of the simulated node with index `slot`.
fn address(slot: Slot) -> String {
    format!("node-{slot}")
}

/// The datagram address of the simulated node with index `slot`.
fn gossip(slot: Slot) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], 1 + slot as u16))
}

/// Parses the simulated node's index from a control or lane address.
pub fn slot_of(address: &str) -> Option<Slot> {
    address.rsplit('-').next()?.parse().ok()
}

impl Identity {
    fn config(&self) -> Config {
        let model = std::array::from_fn(|at| if at == 1 { self.name as u8 } else { 7 + self.model as u8 });
        let cache = format!("{}://node-{}", super::transfers::ADAPTER.scheme, self.slot);
        let profile = Profile {
            cache: Vec::from_iter(self.shares_cache.then_some(cache)),
            role: self.role,
            model: (self.role == Role::Engine).then_some(model),
            host: self.host,
            location: Default::default(),
            rank: 0,
            layout: self.layout.clone(),
            control: vec![address(self.slot)],
            creditor: Vec::from_iter(self.shape.map(|_| format!("lane-{}", self.slot))),
            http: String::new(),
            peers: Some(address(self.slot)),
            updates: self.takes_updates.then(|| UpdateGroup { id: GROUP, address: address(self.slot), runs: model }),
        };
        Config {
            shape: self.shape,
            is_isolated: self.role == Role::Engine && self.shape.is_none(),
            top_k: self.top_k,
            query_bytes: self.query_bytes,
            tier: self.tier,
            disk: self.disk.clone().filter(|_| self.shape.is_some()).map(|disk| disk as Arc<dyn DiskIndex>),
            cleared_at: self.disk.as_ref().map_or(0, |disk| disk.cleared_at()),
            seat_of: self.seat_of,
            join: self.seeds.iter().copied().map(gossip).collect(),
            ..Config::new(self.instance, CLUSTER, profile, gossip(self.slot))
        }
    }

    fn host_tier(&self, rmanager: Option<RManager>) -> Option<(RManager, Vec<String>)> {
        Some((rmanager?, vec![format!("host-lane-{}", self.slot)]))
    }
}

impl Control {
    pub fn new(identity: &Identity, rmanager: RManager, host_tier: Option<RManager>, seed: u64) -> Self {
        let controller = Controller::new(identity.config(), rmanager, seed).and_then(|controller| {
            match identity.host_tier(host_tier) {
                Some((rmanager, addresses)) => controller.with_host_tier(rmanager, addresses),
                None => Ok(controller),
            }
        });
        let mut controller =
            controller.unwrap_or_else(|error| unreachable!("invalid simulator configuration: {error}"));
        controller.skip_encryption();
        Self {
            controller,
            asks: BTreeMap::new(),
            next_ask: 0,
            creditors: BTreeMap::new(),
            unmeasured: Vec::new(),
            lent: 0,
            actions: Vec::new(),
            events: Vec::new(),
            clear: None,
        }
    }

    /// Passes the control plane on to the node's next instance.
    pub fn replace_instance(
        mut self,
        now: Duration,
        identity: &Identity,
        rmanager: RManager,
        host_tier: Option<RManager>,
    ) -> Self {
        let replaced =
            self.controller.replace_instance(now, identity.config(), rmanager, identity.host_tier(host_tier));
        replaced.unwrap_or_else(|error| unreachable!("invalid simulator configuration: {error}"));
        (self.creditors, self.unmeasured, self.lent, self.events, self.clear) = Default::default();
        self.feed(now, Input::Tick);
        self
    }

    /// Index of the simulated node at which a creditor accepts lanes (data connections).
    pub fn creditor(&self, instance: InstanceId) -> Option<Slot> {
        self.creditors.get(&instance).copied()
    }

    pub fn controller(&self) -> &Controller {
        &self.controller
    }

    /// Time at which [`tick`](Self::tick) is next due.
    pub fn deadline(&self) -> Option<Duration> {
        self.controller.deadline()
    }

    /// Updates the engine's statistics and runs the controller's timers.
    pub fn tick(&mut self, now: Duration, stats: LocalStats) {
        self.feed(now, Input::LocalRow(stats));
        self.feed(now, Input::Tick);
    }

    /// Handles a datagram or an event on a control connection.
    pub fn arrived(&mut self, now: Duration, arrival: Arrival<SimPayload>) {
        match arrival {
            Arrival::Connected { conn, ask } => {
                if let Some(address) = self.asks.remove(&ask) {
                    self.feed(now, Input::PeerConnected { conn, address: &address });
                }
            }
            Arrival::ConnectFailed { ask } => {
                if let Some(address) = self.asks.remove(&ask) {
                    self.feed(now, Input::ConnectFailed { address: &address });
                }
            }
            Arrival::Accepted { conn, .. } => self.feed(now, Input::PeerAccepted { conn }),
            Arrival::Message { conn, message: SimPayload::Control(bytes) } => {
                self.feed(now, Input::PeerMessage { conn, bytes: &bytes });
            }
            Arrival::Message { .. } => unreachable!("a control connection carries only control messages"),
            Arrival::Closed { conn } => self.feed(now, Input::PeerClosed { conn }),
            Arrival::Datagram { from, bytes } => {
                self.feed(now, Input::Datagram { from: gossip(from), bytes: &bytes });
            }
        }
        let lent = self.controller.rmanager().withheld();
        if lent < self.lent {
            self.events.push(EngineEvent::MemoryReturned);
        }
        self.lent = lent;
    }

    pub fn feed(&mut self, now: Duration, input: Input<'_>) {
        // A real node polls the slack after every input. Most are gossip, for which the next tick is soon enough.
        let is_frequent = matches!(
            input,
            Input::Datagram { .. } | Input::Relay(Relay::Row(_)) | Input::LocalRow(_) | Input::Advertise
        );
        self.controller.handle(now, input);
        while let Some(output) = self.controller.poll_action() {
            self.output(output);
        }
        if !is_frequent {
            self.events.extend(self.controller.poll_slack(now).map(|slack| EngineEvent::Slack(slack.into())));
        }
    }

    fn output(&mut self, output: ControlAction) {
        match output {
            ControlAction::Datagram { to, bytes } => {
                self.actions.push(SimAction::Datagram { to: Slot::from(to.port() - 1), bytes });
            }
            ControlAction::Relay(relay) => self.actions.push(SimAction::Relay(relay)),
            ControlAction::Connect { address } => {
                self.next_ask += 1;
                self.actions.push(SimAction::Dial { to: slot_of(&address), port: Port::Control, ask: self.next_ask });
                self.asks.insert(self.next_ask, address);
            }
            ControlAction::Send { conn, bytes } => {
                let (bytes, payload) = (bytes.len() as u64, SimPayload::Control(bytes));
                self.actions.push(SimAction::Send { conn, bytes, since: None, payload });
            }
            ControlAction::Disconnect { conn } => self.actions.push(SimAction::Close { conn }),
            ControlAction::CreditorUp { instance, endpoints, .. } => {
                let slot = endpoints.first().and_then(|endpoint| slot_of(endpoint));
                self.creditors.extend(slot.map(|slot| (instance, slot)));
                self.unmeasured.push(instance);
            }
            ControlAction::CreditorDown { instance } => {
                self.creditors.remove(&instance);
                self.events.push(EngineEvent::Action(output));
            }
            ControlAction::Note(note) => {
                self.actions
                    .extend(matches!(note, Note::Down(..) | Note::Rejoined(_)).then_some(SimAction::MemberDown));
                self.actions.push(SimAction::Log(format!("{note:?}")));
                if let Note::CreditorAvoided { time, reason, .. } = note {
                    self.actions.push(SimAction::Avoided { time, reason });
                }
            }
            ControlAction::ClearCache { at_ms } => self.clear = Some(at_ms),
            _ => self.events.push(EngineEvent::Action(output)),
        }
    }
}
