//! Test harness: controllers on an in-memory network with seeded delays, ordered connections that can break or stall,
//! and nodes that crash and restart. Invariants are checked after every input.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;
use distkv_kv::table::BlockRef;
use distkv_kv::tiers::DiskIndex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::shape;
use crate::control::controller::{Config, ControlAction, Controller, Input, Loan, Note};
use crate::control::members::Relay;
use crate::control::message::Role;
use crate::control::rmanager::{PoolSource, RManager};
use crate::control::row::Profile;

pub const LEASE: Duration = Duration::from_secs(3);

pub fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

use crate::control::authority::Authority;

/// Configuration of a test node.
#[derive(Clone)]
pub struct NodeSpec {
    pub address: String,
    pub join: Vec<String>,
    /// For a further seat: the index of its node.
    pub seat_of: Option<usize>,
    pub cluster: u8,
    pub job: Option<u64>,
    /// Pool size in blocks; for a memory-only lender, in blocks of `shape(2)`.
    pub blocks: u32,
    /// The layers of its KV shape, which also stand for its model.
    pub layers: u32,
    pub is_isolated: bool,
    pub lender: bool,
    pub lend: f64,
    /// Size of the host tier in blocks; 0 for none.
    pub host_blocks: u32,
    pub disk: Option<Arc<dyn DiskIndex>>,
    pub cleared_at: u64,
    pub authority: Authority,
}

impl NodeSpec {
    pub fn new(address: &str, join: &[&str], blocks: u32) -> Self {
        let join = join.iter().map(|s| s.to_string()).collect();
        Self {
            address: address.into(),
            join,
            seat_of: None,
            cluster: 1,
            layers: 2,
            is_isolated: false,
            job: None,
            blocks,
            lender: false,
            lend: 0.5,
            host_blocks: 0,
            disk: None,
            cleared_at: 0,
            authority: Authority::Open,
        }
    }
}

/// One node process, with the state that its engine would keep.
pub struct Node {
    pub plan: NodeSpec,
    pub instance: InstanceId,
    pub control: Controller,
    pub pool: Option<Arc<KvPool>>,
    /// Blocks allocated for local sequences.
    pub local: Vec<BlockRef>,
    /// Loans reported by the controller, by request.
    pub loans: BTreeMap<u64, Vec<Loan>>,
    /// Pending borrows: request id to block count.
    pub borrowing: BTreeMap<u64, u32>,
    /// Requests with a pin in progress.
    pub pinning: BTreeSet<u64>,
    /// Requests that ended during a borrow or pin, whose loans are repaid when they arrive.
    ended: BTreeSet<u64>,
    pub refused: Vec<u64>,
    /// The creditor most recently reported as draining.
    pub leaving: Option<InstanceId>,
    /// Lease deadline per creditor.
    pub leases: BTreeMap<InstanceId, Duration>,
    /// The latest migration plan.
    pub moves: Vec<crate::control::plan::Move>,
    pub lost: Vec<Loan>,
    pub creditors: BTreeMap<InstanceId, Vec<String>>,
    pub notes: Vec<Note>,
    /// Requests to clear the cache, which the test must carry out.
    pub clears: Vec<u64>,
    pub alive: bool,
}

impl Node {
    /// True if `request` has a borrow or a pin in progress.
    pub fn is_waiting(&self, request: u64) -> bool {
        self.borrowing.contains_key(&request) || self.pinning.contains(&request)
    }
}

/// One end of a connection.
#[derive(Clone, Copy)]
struct End {
    node: usize,
    peer: u64,
    open: bool,
    stalled: bool,
    /// Time of the last scheduled delivery; keeps the connection ordered.
    last: Duration,
}

enum Event {
    Dial { node: usize, address: String },
    Connected { conn: u64, address: String },
    Accepted { conn: u64 },
    ConnectFailed { node: usize, address: String },
    Message { conn: u64, bytes: Vec<u8> },
    Closed { conn: u64 },
    Relay { node: usize, relay: Relay },
    Datagram { from: SocketAddr, to: SocketAddr, bytes: Vec<u8> },
}

/// Derives a node's datagram address from its control address.
pub fn gossip(address: &str) -> SocketAddr {
    let number: u16 = address.bytes().fold(7, |sum, byte| sum.wrapping_mul(31).wrapping_add(u16::from(byte)));
    SocketAddr::from(([10, 0, 0, 1], number))
}

pub struct World {
    pub now: Duration,
    pub nodes: Vec<Node>,
    pub rng: ChaCha8Rng,
    pub log: String,
    ends: BTreeMap<u64, End>,
    events: BTreeMap<(Duration, u64), Event>,
    count: u64,
    lives: u64,
    /// In milliseconds. With 0, all delays are equal, so datagrams arrive in order.
    pub max_delay: u64,
    /// Percentage of datagrams that are dropped or duplicated (half of them each).
    pub loss: u32,
    /// Nodes that are partitioned from all others.
    pub cut: Vec<usize>,
    /// Number of borrows that used several creditors.
    pub split: u64,
    /// Number of loans of pinned blocks, and from host tiers.
    pub pins: u64,
    pub host_loans: u64,
}

impl World {
    pub fn new(seed: u64) -> Self {
        Self {
            now: Duration::ZERO,
            nodes: Vec::new(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            log: String::new(),
            ends: BTreeMap::new(),
            events: BTreeMap::new(),
            count: 0,
            lives: 0,
            max_delay: 30,
            loss: 2,
            cut: Vec::new(),
            split: 0,
            pins: 0,
            host_loans: 0,
        }
    }

    pub fn start(&mut self, plan: NodeSpec) -> usize {
        self.lives += 1;
        let instance = InstanceId(self.rng.random_range(1..1 << 40) << 8 | self.lives);
        self.start_as(plan, instance)
    }

    pub fn start_as(&mut self, plan: NodeSpec, instance: InstanceId) -> usize {
        let shape = shape(plan.layers);
        let pool = (!plan.lender).then(|| Arc::new(KvPool::new(shape, plan.blocks).unwrap()));
        let source = match &pool {
            Some(pool) => PoolSource::Pool(pool.clone()),
            None => PoolSource::Bytes(shape.block_bytes() * plan.blocks as usize),
        };
        let profile = Profile {
            cache: Vec::new(),
            role: if plan.lender { Role::Lender } else { Role::Engine },
            model: (!plan.lender).then_some([5 + plan.layers as u8; 32]),
            host: 1,
            location: Default::default(),
            rank: 0,
            layout: Default::default(),
            control: vec![plan.address.clone()],
            creditor: vec![format!("creditor-of-{}", plan.address)],
            http: String::new(),
            peers: None,
            updates: None,
        };
        let config = Config {
            shape: (!plan.lender).then_some(shape),
            join: plan.join.iter().map(|address| gossip(address)).collect(),
            seat_of: plan.seat_of.map(|node| self.nodes[node].instance.node()),
            job: plan.job,
            is_isolated: plan.is_isolated,
            disk: plan.disk.clone(),
            cleared_at: plan.cleared_at,
            authority: plan.authority,
            ..Config::new(instance, [plan.cluster; 16], profile, gossip(&plan.address))
        };
        let seed = self.rng.random();
        let mut control = Controller::new(config, RManager::new(source, plan.lend, LEASE), seed).unwrap();
        if plan.host_blocks > 0 {
            let source = PoolSource::Pool(Arc::new(KvPool::new(shape, plan.host_blocks).unwrap()));
            let addresses = vec![format!("host-of-{}", plan.address)];
            control = control.with_host_tier(RManager::new(source, 1.0, LEASE), addresses).unwrap();
        }
        self.nodes.push(Node {
            plan,
            instance,
            control,
            pool,
            local: Vec::new(),
            loans: BTreeMap::new(),
            borrowing: BTreeMap::new(),
            pinning: BTreeSet::new(),
            ended: BTreeSet::new(),
            refused: Vec::new(),
            leaving: None,
            leases: BTreeMap::new(),
            moves: Vec::new(),
            lost: Vec::new(),
            creditors: BTreeMap::new(),
            notes: Vec::new(),
            clears: Vec::new(),
            alive: true,
        });
        let node = self.nodes.len() - 1;
        self.input(node, Input::Tick);
        node
    }

    /// Kills a node and closes its connections.
    pub fn kill(&mut self, node: usize) {
        let _ = writeln!(self.log, "{:?} kill {node}", self.now);
        self.nodes[node].alive = false;
        let conns: Vec<_> = self.ends.iter().filter(|(_, e)| e.node == node && e.open).map(|(c, _)| *c).collect();
        conns.into_iter().for_each(|conn| self.hang_up(conn));
    }

    /// Breaks a random open connection and notifies both ends.
    pub fn break_connection(&mut self) {
        if let Some(conn) = self.any_connection() {
            let _ = writeln!(self.log, "{:?} break {conn}", self.now);
            let peer = self.ends[&conn].peer;
            self.post(conn, Event::Closed { conn });
            self.post(peer, Event::Closed { conn: peer });
        }
    }

    /// Silently stops delivery on a random open connection.
    pub fn stall_connection(&mut self) {
        if let Some(conn) = self.any_connection() {
            let _ = writeln!(self.log, "{:?} stall {conn}", self.now);
            let peer = self.ends[&conn].peer;
            for conn in [conn, peer] {
                self.ends.get_mut(&conn).unwrap().stalled = true;
            }
        }
    }

    /// Injects `bytes` into a random open connection.
    pub fn garble(&mut self, bytes: Vec<u8>) {
        if let Some(conn) = self.any_connection() {
            self.post(conn, Event::Message { conn, bytes });
        }
    }

    /// Opens a connection to `node` with no controller behind it. Returns the connection id at `node`.
    pub fn raw_connection(&mut self, node: usize) -> u64 {
        let conn = self.next_id();
        let peer = self.next_id();
        let end = |node, peer| End { node, peer, open: true, stalled: false, last: Duration::ZERO };
        self.ends.insert(conn, end(node, peer));
        self.ends.insert(peer, End { open: false, ..end(usize::MAX, conn) });
        self.input(node, Input::PeerAccepted { conn });
        conn
    }

    pub fn is_open(&self, conn: u64) -> bool {
        self.ends[&conn].open
    }

    fn delay(&mut self) -> Duration {
        Duration::from_micros(self.rng.random_range(100..=(self.max_delay * 1000).max(100)))
    }

    fn any_connection(&mut self) -> Option<u64> {
        let open: Vec<_> = self.ends.iter().filter(|(_, e)| e.open && !e.stalled).map(|(c, _)| *c).collect();
        (!open.is_empty()).then(|| open[self.rng.random_range(0..open.len())])
    }

    /// Processes events and deadlines in time order until `until`.
    pub fn run_until(&mut self, until: Duration) {
        loop {
            let event = self.events.keys().next().map(|(at, _)| *at);
            let alive = self.nodes.iter().enumerate().filter(|(_, n)| n.alive);
            let timer = alive.filter_map(|(i, n)| Some((n.control.deadline()?, i))).min();
            let timer_first = timer.is_some_and(|(at, _)| event.is_none_or(|event| at < event));
            let at = if timer_first { timer.map(|t| t.0) } else { event };
            let Some(at) = at.filter(|at| *at <= until) else { break };
            self.now = self.now.max(at);
            match timer {
                Some((_, node)) if timer_first => self.input(node, Input::Tick),
                _ => {
                    let (_, event) = self.events.pop_first().unwrap();
                    self.event(event);
                }
            }
        }
        self.now = until;
    }

    pub fn run_for(&mut self, duration: Duration) {
        self.run_until(self.now + duration);
    }

    fn event(&mut self, event: Event) {
        let open = |world: &Self, conn: &u64| {
            let end = world.ends.get(conn).filter(|e| e.open)?;
            world.nodes.get(end.node).is_some_and(|n| n.alive).then_some(end.node)
        };
        match event {
            Event::Connected { conn, address } => {
                if let Some(node) = open(self, &conn) {
                    self.input(node, Input::PeerConnected { conn, address: &address });
                }
            }
            Event::Accepted { conn } => {
                if let Some(node) = open(self, &conn) {
                    self.input(node, Input::PeerAccepted { conn });
                }
            }
            Event::Relay { node, relay } if self.nodes[node].alive => self.input(node, Input::Relay(relay)),
            Event::Relay { .. } => {}
            Event::Dial { node, address } => self.dial(node, address),
            Event::ConnectFailed { node, address } => {
                if self.nodes[node].alive {
                    self.input(node, Input::ConnectFailed { address: &address });
                }
            }
            Event::Message { conn, bytes } => {
                if let Some(node) = open(self, &conn).filter(|_| !self.ends[&conn].stalled) {
                    self.input(node, Input::PeerMessage { conn, bytes: &bytes });
                }
            }
            Event::Datagram { from, to, bytes } => {
                let there = |n: &Node| n.alive && gossip(&n.plan.address) == to;
                let target = self.nodes.iter().position(there);
                if let Some(node) = target.filter(|node| !self.cut.contains(node)) {
                    self.input(node, Input::Datagram { from, bytes: &bytes });
                }
            }
            Event::Closed { conn } => {
                if let Some(node) = open(self, &conn) {
                    self.ends.get_mut(&conn).unwrap().open = false;
                    self.input(node, Input::PeerClosed { conn });
                }
            }
        }
    }

    /// Feeds one input to a node and executes its outputs.
    pub fn input(&mut self, node: usize, input: Input<'_>) {
        let _ = writeln!(self.log, "{:?} {node} < {input:?}", self.now);
        if let Input::Borrow { request, blocks, .. } = input {
            self.nodes[node].borrowing.insert(request, blocks);
        }
        if let Input::Pin { request, .. } = input {
            assert!(self.nodes[node].pinning.insert(request));
        }
        self.nodes[node].control.handle(self.now, input);
        while let Some(output) = self.nodes[node].control.poll_action() {
            let _ = writeln!(self.log, "{:?} {node} > {output:?}", self.now);
            self.output(node, output);
        }
        self.check(node);
        for request in std::mem::take(&mut self.nodes[node].ended) {
            self.repay(node, request);
        }
    }

    /// Ends a request as an engine does: repays each of its loans, including those that are granted later.
    pub fn repay(&mut self, node: usize, request: u64) {
        while let Some(loan) = self.nodes[node].loans.get_mut(&request).and_then(Vec::pop) {
            self.input(node, Input::RepayLoan { creditor: loan.creditor, loan: loan.loan });
        }
        self.nodes[node].loans.remove(&request);
        if self.nodes[node].is_waiting(request) {
            self.nodes[node].ended.insert(request);
        }
    }

    fn output(&mut self, node: usize, output: ControlAction) {
        let now = self.now;
        match output {
            ControlAction::Relay(relay) => {
                let is_seat = |other: &usize| self.nodes[*other].plan.seat_of == Some(node);
                for node in Vec::from_iter((0..self.nodes.len()).filter(is_seat).chain(self.nodes[node].plan.seat_of)) {
                    let key = (now, self.next_id());
                    self.events.insert(key, Event::Relay { node, relay: relay.clone() });
                }
            }
            ControlAction::Datagram { to, bytes } => {
                assert!(bytes.len() <= 1400, "a datagram of {} bytes exceeds the MTU", bytes.len());
                let from = gossip(&self.nodes[node].plan.address);
                let mut copies = 1;
                if self.rng.random_range(0..100) < self.loss {
                    copies = self.rng.random_range(0..=1) * 2;
                }
                for _ in 0..if self.cut.contains(&node) { 0 } else { copies } {
                    let at = now + self.delay();
                    let key = (at, self.next_id());
                    self.events.insert(key, Event::Datagram { from, to, bytes: bytes.clone() });
                }
            }
            ControlAction::Connect { address } => {
                let at = now + self.delay();
                let key = (at, self.next_id());
                self.events.insert(key, Event::Dial { node, address });
            }
            ControlAction::Send { conn, bytes } => {
                assert!(bytes.len() <= distkv_fabric::MAX_SEND);
                let end = self.ends[&conn];
                if end.open && !end.stalled {
                    self.post(end.peer, Event::Message { conn: end.peer, bytes });
                }
            }
            ControlAction::Disconnect { conn } => self.hang_up(conn),
            output => self.engine(node, output),
        }
    }

    /// Connects `node` to the node that currently owns `address`.
    fn dial(&mut self, node: usize, address: String) {
        if !self.nodes[node].alive {
            return;
        }
        let cut = |node: usize| self.cut.contains(&node);
        let target = self.nodes.iter().position(|n| n.alive && n.plan.address == address);
        let Some(target) = target.filter(|target| !cut(node) && !cut(*target)) else {
            let key = (self.now + ms(self.rng.random_range(1..50)), self.next_id());
            self.events.insert(key, Event::ConnectFailed { node, address });
            return;
        };
        let here = self.next_id();
        let there = self.next_id();
        let last = self.now;
        let end = |node, peer| End { node, peer, open: true, stalled: false, last };
        self.ends.insert(here, end(node, there));
        self.ends.insert(there, end(target, here));
        self.post(there, Event::Accepted { conn: there });
        self.post(here, Event::Connected { conn: here, address });
    }

    /// Applies an output to the node's mock engine.
    fn engine(&mut self, node: usize, output: ControlAction) {
        let now = self.now;
        let node = &mut self.nodes[node];
        match output {
            ControlAction::Granted { request, loans } => {
                if node.pinning.remove(&request) {
                    self.pins += loans.len() as u64;
                    let indices: BTreeSet<_> = loans.iter().flat_map(|l| &l.pinned_at).collect();
                    assert_eq!(indices.len(), loans.iter().map(|l| l.blocks.len()).sum::<usize>());
                } else {
                    self.split += u64::from(loans.len() > 1);
                    let wanted = node.borrowing.remove(&request).expect("a grant matches a pending borrow");
                    assert_eq!(loans.iter().map(|l| l.blocks.len() as u32).sum::<u32>(), wanted);
                }
                for loan in loans {
                    self.host_loans += u64::from(loan.creditor.is_host_tier());
                    assert!(node.leases.contains_key(&loan.creditor), "a grant precedes its lease");
                    assert_eq!(loan.request, request);
                    assert_ne!(loan.creditor, node.instance, "an instance borrowed from itself");
                    node.loans.entry(request).or_default().push(loan);
                }
            }
            ControlAction::Moves(moves) => node.moves = moves,
            ControlAction::CreditorLeaves { creditor } => node.leaving = Some(creditor),
            ControlAction::Refused { request, .. } => {
                assert!(node.borrowing.remove(&request).is_some(), "refusal without a pending borrow");
                node.refused.push(request);
            }
            ControlAction::LoansLost { loans } => {
                for lost in loans {
                    let held = node.loans.get_mut(&lost.request).expect("a lost loan was granted earlier");
                    let at = held.iter().position(|l| *l == lost).expect("a lost loan was granted earlier");
                    held.remove(at);
                    if held.is_empty() {
                        node.loans.remove(&lost.request);
                    }
                    node.lost.push(lost);
                }
            }
            ControlAction::CreditorUp { instance, endpoints, .. } => {
                node.creditors.insert(instance, endpoints);
            }
            ControlAction::CreditorDown { instance } => {
                node.creditors.remove(&instance);
            }
            ControlAction::Note(note) => node.notes.push(note),
            ControlAction::LeaseUntil { creditor, until } => {
                assert!(until > now, "the reported lease has already expired");
                node.leases.insert(creditor, until);
            }
            ControlAction::ClearCache { at_ms } => node.clears.push(at_ms),
            ControlAction::Datagram { .. }
            | ControlAction::Relay(_)
            | ControlAction::Connect { .. }
            | ControlAction::Send { .. }
            | ControlAction::Disconnect { .. } => {
                unreachable!()
            }
        }
    }

    fn hang_up(&mut self, conn: u64) {
        let Some(end) = self.ends.get_mut(&conn) else { return };
        let peer = end.peer;
        if std::mem::replace(&mut end.open, false) && !end.stalled {
            self.post(peer, Event::Closed { conn: peer });
        }
    }

    /// Schedules an event at one end of a connection, after all earlier events there.
    fn post(&mut self, conn: u64, event: Event) {
        let at = self.now + self.delay();
        let name = self.next_id();
        let Some(end) = self.ends.get_mut(&conn) else { return };
        end.last = end.last.max(at);
        self.events.insert((end.last, name), event);
    }

    fn next_id(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    pub fn up(&self, node: usize, other: usize) -> bool {
        let id = self.nodes[other].instance.to_string();
        self.nodes[node].control.view(self.now).instances.iter().any(|entry| entry.id == id)
    }
}
