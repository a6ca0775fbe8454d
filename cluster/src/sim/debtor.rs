//! Drives the debtor's end of the lanes ([`lane::debtor`](crate::lane::debtor)) over
//! the simulated network, with toy KV: the counterpart of `attention/debtor.rs`.

use std::ops::Range;
use std::time::Duration;

use distkv_fabric::Address;
use distkv_fabric::RemoteKey;

use super::control::slot_of;
use super::cost::CostModel;
use super::network::Slot;
use super::packet::{LaneCall, Packet};
use super::toy::{Memory, Partial};
use crate::kv::exchange::{QueryDtype, SLOTS};
use crate::kv::rblock::{BlockIndex, InstanceId, KvShape};
use crate::lane::debtor::{self, BlockMove, Order, RemotePart};
use crate::lane::turn::Lanes;
use crate::lane::wire::{LANDING_SLOTS, LaneHello, SlotHeader, SlotNotify};
use crate::schedule::errands::Fetch;

/// Lanes' asks are told from the controller's by this bit.
pub const LANE_ASK: u64 = 1 << 63;
/// How long a lane may take to open, and an rBlock to come home.
const DEADLINE: Duration = Duration::from_secs(2);
/// The one transport.
const TRANSPORT: &str = "lane";
/// Bytes of a message, at least: what a transport puts before it.
const MESSAGE: u64 = 64;

/// A connection to a creditor, and the memory that it writes into.
pub struct Link {
    ask: u64,
    conn: Option<u64>,
    /// What waits for the connection.
    held: Vec<LaneCall>,
    partials: [Vec<Partial>; SLOTS],
    landed: [Vec<u64>; LANDING_SLOTS],
}

impl Link {
    /// Sends a packet once there is a connection.
    fn send(&mut self, calls: &mut Vec<LaneCall>, bytes: u64, since: Option<Duration>, packet: Packet) {
        let conn = self.conn.unwrap_or_default();
        let calls = if self.conn.is_some() { calls } else { &mut self.held };
        calls.push(LaneCall::Send { conn, bytes, since, packet });
    }
}

/// The debtor's side of an instance, with its KV.
pub struct Debtor {
    /// What decides.
    pub lanes: debtor::Debtor<Link>,
    /// Local KV.
    pub memory: Memory,
    /// rBlocks written to creditors.
    pub moves: u64,
    /// Time of what is being done.
    pub now: Duration,
    hello: Vec<u8>,
    asks: u64,
    calls: Vec<LaneCall>,
    cost: CostModel,
    /// When the step under way began,
    begun: Duration,
    /// and the time its creditors will need for it.
    away: Duration,
}

impl Debtor {
    /// A debtor without lanes.
    pub fn new(instance: InstanceId, life: u64, shape: KvShape, cost: &CostModel) -> Self {
        let mut hello = Vec::new();
        LaneHello {
            debtor: instance,
            shape,
            heads: shape.kv_heads,
            scale: 1.0,
            windows: Vec::new(),
            keys: Vec::new(),
            max_rows: 1 << 16,
            queries: QueryDtype::F32,
            partial_key: RemoteKey(Vec::new()),
            landing_key: RemoteKey(Vec::new()),
            device_key: None,
        }
        .encode(&mut hello);
        let config = debtor::Config { shape, transports: vec![TRANSPORT], deadline: DEADLINE };
        Self {
            lanes: debtor::Debtor::new(config),
            memory: Memory::new(cost.blocks, cost.block_tokens),
            moves: 0,
            now: Duration::ZERO,
            hello,
            asks: LANE_ASK | life << 32,
            calls: Vec::new(),
            cost: cost.clone(),
            begun: Duration::ZERO,
            away: Duration::ZERO,
        }
    }

    /// Begins to open a lane, where none is, to a creditor at `slot`.
    pub fn open(&mut self, creditor: InstanceId, slot: Option<Slot>) {
        let address = slot.map(|slot| Address(format!("{TRANSPORT}://node-{slot}")));
        self.lanes.open(self.now, creditor, address.as_slice(), false);
        self.carry_out();
    }

    /// A lane's connection is there.
    pub fn connected(&mut self, ask: u64, conn: u64) {
        let Some((_, lane)) = self.lanes.find(|link| link.ask == ask) else {
            return self.calls.push(LaneCall::Close { conn });
        };
        lane.link.conn = Some(conn);
        let held = std::mem::take(&mut lane.link.held);
        lane.link.send(&mut self.calls, MESSAGE, None, Packet::Hello(self.hello.clone()));
        for call in held {
            if let LaneCall::Send { bytes, since, packet, .. } = call {
                lane.link.send(&mut self.calls, bytes, since, packet);
            }
        }
    }

    /// Is this the connection of one of its lanes?
    pub fn has(&self, conn: u64) -> bool {
        self.lanes.lanes().any(|(_, lane)| lane.link.conn == Some(conn))
    }

    /// The connection of a lane that this holds for did not come about, or is gone.
    fn broken(&mut self, is: impl Fn(&Link) -> bool, reason: &str) {
        if let Some(creditor) = self.lanes.find(is).map(|(creditor, _)| creditor) {
            self.lanes.fail(self.now, creditor, reason);
            self.carry_out();
        }
    }

    /// As [`broken`](Self::broken): no connection was made.
    pub fn failed(&mut self, ask: u64) {
        self.broken(|link| link.ask == ask, "no connection");
    }

    /// As [`broken`](Self::broken): it is closed.
    pub fn closed(&mut self, conn: u64) {
        self.broken(|link| link.conn == Some(conn), "its lane closed");
    }

    /// Something comes from a creditor. What it writes lies here before anybody looks
    /// whether it was asked for.
    pub fn arrived(&mut self, conn: u64, packet: Packet) {
        let Some((creditor, lane)) = self.lanes.find(|link| link.conn == Some(conn)) else { return };
        let notify = match &packet {
            Packet::Slot { notify, .. } | Packet::Landed { notify, .. } => SlotNotify::decode(*notify),
            _ => None,
        };
        match (notify, packet) {
            (_, Packet::Message(bytes)) => self.lanes.message(self.now, creditor, &bytes),
            (Some(SlotNotify::Partial(slot)), Packet::Slot { header, partials, .. }) => {
                lane.link.partials[slot as usize] = partials;
                if lane.arrived(slot, SlotHeader::decode(&header).ok().as_ref()).is_none() {
                    self.lanes.unasked(creditor);
                }
            }
            (Some(SlotNotify::Landed(slot)), Packet::Landed { ticket, values, .. }) => {
                lane.link.landed[slot as usize] = values;
                self.lanes.filled(creditor, slot, Some(ticket));
            }
            _ => self.lanes.lose(creditor, "it sent what does not belong on a lane"),
        }
        self.carry_out();
    }

    /// Gives up what is late.
    pub fn tick(&mut self) {
        self.lanes.tick(self.now);
        self.carry_out();
    }

    /// Is an answer outstanding?
    pub fn awaits(&self) -> bool {
        self.lanes.awaited().is_some()
    }

    /// The time that creditors will need for the step, on the wire and off it.
    pub fn away(&self) -> Duration {
        self.away
    }

    /// The wait for the step's answers is over.
    pub fn give_up(&mut self) {
        self.lanes.give_up();
        self.carry_out();
    }

    /// The partials of a sequence with these rows in the step.
    pub fn partials(&mut self, rows: &Range<u32>) -> impl Iterator<Item = &Partial> {
        self.lanes.asked().filter_map(move |(_, lane)| {
            let at = lane.rows().iter().position(|of| of == rows)?;
            lane.link.partials[lane.slot() as usize].get(at)
        })
    }

    /// What is to be done since the last call.
    pub fn take_calls(&mut self) -> Vec<LaneCall> {
        std::mem::take(&mut self.calls)
    }

    /// Writes rBlocks to creditors; their layers leave from `since` on.
    fn write_since(&mut self, since: Duration, moves: &[BlockMove]) {
        self.moves += moves.len() as u64;
        for of in moves {
            let Some(to) = self.lanes.target(self.now, of, 0) else { continue };
            let packet = Packet::Block { offset: to.offset, values: self.memory.block(of.local) };
            let bytes = self.cost.token_bytes * u64::from(of.placement.tokens);
            to.link.send(&mut self.calls, bytes, Some(since), packet);
        }
        self.carry_out();
    }
}

impl Lanes for Debtor {
    type Link = Link;

    fn debtor(&mut self) -> &mut debtor::Debtor<Link> {
        &mut self.lanes
    }

    fn carry_out(&mut self) {
        while let Some(order) = self.lanes.poll_order() {
            match order {
                Order::Connect { creditor, address, .. } => {
                    self.asks += 1;
                    self.calls.push(LaneCall::Dial { ask: self.asks, to: slot_of(&address.0) });
                    let (partials, landed) = Default::default();
                    let link = Link { ask: self.asks, conn: None, held: Vec::new(), partials, landed };
                    self.lanes.linked(self.now, creditor, link);
                }
                Order::Close(link) => self.calls.extend(link.conn.map(|conn| LaneCall::Close { conn })),
            }
        }
    }

    fn begin_step(&mut self, parts: impl Iterator<Item = RemotePart>, _: &[BlockMove]) {
        let Self { lanes, calls, cost, .. } = self;
        let mut away = 0.0;
        let parts = parts.inspect(|part| {
            let rows = part.rows.len();
            let blocks: u32 = part.entry.loans.iter().map(|view| view.visible).sum();
            away += cost.attention_ns(rows, u64::from(blocks) * u64::from(cost.block_tokens));
            away += 2.0 * cost.wire_ns(rows as u64 * cost.query_bytes);
        });
        lanes.begin_step(self.now, parts);
        lanes.send_plans(true, |link, plan| {
            link.send(calls, MESSAGE + plan.len() as u64, None, Packet::Message(plan.to_vec()));
            Ok(())
        });
        // One exchange stands for those of all layers.
        for (_, lane) in lanes.asked() {
            let post = lane.post(0, self.now.as_nanos() as u64);
            let bytes = MESSAGE + u64::from(post.header.rows) * cost.query_bytes;
            let notify = SlotNotify::Query(post.slot).encode();
            let packet = Packet::Slot { notify, header: post.header.encode(), partials: Vec::new() };
            post.link.send(calls, bytes, None, packet);
        }
        (self.begun, self.away) = (self.now, Duration::from_nanos(away as u64));
        self.carry_out();
    }

    fn end_step(&mut self, streaming: &[BlockMove]) {
        self.write_since(self.begun, streaming);
    }

    fn write(&mut self, moves: &[BlockMove]) {
        self.write_since(self.now, moves);
    }

    fn fetch(&mut self, fetch: &Fetch) -> bool {
        let calls = &mut self.calls;
        let asked = self.lanes.fetch(self.now, fetch, |link, ask| {
            link.send(calls, MESSAGE + ask.len() as u64, None, Packet::Message(ask.to_vec()));
            Ok(())
        });
        self.carry_out();
        asked
    }

    fn land(&mut self, ticket: u64, to: Option<BlockIndex>) -> bool {
        let Some((link, slot)) = self.lanes.land(ticket) else { return false };
        let values = std::mem::take(&mut link.landed[slot as usize]);
        if let Some(block) = to {
            self.memory.fill(block, &values);
        }
        true
    }
}
