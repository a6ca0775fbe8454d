//! Drives the debtor's end of the lanes ([`lane::debtor`](distkv_cluster::lane::debtor)) over the simulated network
//! with toy KV. A real node does this in `attention/debtor.rs`.

use std::ops::Range;
use std::time::Duration;

use distkv_cluster::lane::debtor::{self, BlockMove, LaneAction, RemotePart};
use distkv_cluster::lane::error::LaneError;
use distkv_cluster::lane::hello::LaneHello;
use distkv_cluster::lane::iteration::Lanes;
use distkv_cluster::lane::wire::{Key, SlotHeader, SlotNotify};
use distkv_fabric::Address;
use distkv_kv::exchange::{QueryDtype, SLOTS};
use distkv_kv::heads::{AttentionShape, LayerAttention};
use distkv_kv::rblock::{InstanceId, KvShape};

use super::control::slot_of;
use super::cost::CostModel;
use super::instance::{SimAction, SimPayload};
use super::network::{Port, Slot};
use super::packet::Packet;
use super::toy::{Memory, Partial};

/// Bit set in the id of a lane's connection attempt, to distinguish it from a control connection attempt.
pub const LANE_ASK: u64 = 1 << 63;
/// Timeout for opening a lane.
const DEADLINE: Duration = Duration::from_secs(2);
/// Longest wait for one layer's partial from a creditor that is working: the default of `--exchange-deadline-ms`.
const LAYER_DEADLINE: Duration = Duration::from_secs(5);
/// Name of the only simulated transport.
const TRANSPORT: &str = "lane";
/// Transport overhead per message, in bytes.
const MESSAGE_OVERHEAD: u64 = 64;

/// A connection to a creditor, with the buffers that the creditor writes into.
pub struct DebtorEnd {
    ask: u64,
    conn: Option<u64>,
    /// The arguments of the sends that wait for the connection to be established.
    held: Vec<(u64, Option<Duration>, Packet)>,
    partials: [Vec<Partial>; SLOTS],
}

impl DebtorEnd {
    /// Sends a packet, or queues it until the connection is established.
    fn send(&mut self, actions: &mut Vec<SimAction>, bytes: u64, since: Option<Duration>, packet: Packet) {
        match self.conn {
            Some(conn) => actions.push(SimAction::Send { conn, bytes, since, payload: SimPayload::Lane(packet) }),
            None => self.held.push((bytes, since, packet)),
        }
    }
}

/// The debtor side of an instance, including its local KV.
pub struct Debtor {
    /// The lane (debtor-to-creditor connection) state machine, the same code as in a real node.
    pub lanes: debtor::Debtor<DebtorEnd>,
    /// The instance's simulated KV cache, one hash per token.
    pub memory: Memory,
    /// Number of rBlocks written to creditors.
    pub moves: u64,
    /// Current virtual time, set by the instance before each call.
    pub now: Duration,
    hello: Vec<u8>,
    asks: u64,
    pub actions: Vec<SimAction>,
    cost: CostModel,
    /// Start time of the current step.
    begun: Duration,
    /// How long the partials of a split step's first half took.
    first_half_time: Option<Duration>,
    /// Estimated time that the creditors need for the current step.
    remote_time: Duration,
    /// Creditors have reported that they are working on the current step until this time.
    pub busy_until: Duration,
}

impl Debtor {
    pub fn new(instance: InstanceId, life: u64, shape: KvShape, cost: &CostModel) -> Self {
        let kv_heads = shape.kv_heads as usize;
        let head_dim = shape.head_dim as usize;
        let heads = AttentionShape { heads: kv_heads, kv_heads, head_dim, scale: 1.0, latent: None };
        let layers: Vec<_> = (0..shape.layers as usize).map(|kv| LayerAttention { heads, window: None, kv }).collect();
        let hello = LaneHello::new(instance, shape, &layers, 1 << 16, QueryDtype::F32, Key::default()).encode();
        let config = debtor::Config { instance, shape, transports: vec![TRANSPORT], open_timeout: DEADLINE };
        Self {
            lanes: debtor::Debtor::new(config),
            memory: Memory::new(cost.blocks, cost.block_tokens),
            moves: 0,
            now: Duration::ZERO,
            hello,
            asks: LANE_ASK | life << 32,
            actions: Vec::new(),
            cost: cost.clone(),
            begun: Duration::ZERO,
            first_half_time: None,
            remote_time: Duration::ZERO,
            busy_until: Duration::ZERO,
        }
    }

    /// Starts opening a lane (data connection) to the creditor at node index `slot`, unless one exists.
    pub fn open(&mut self, creditor: InstanceId, slot: Option<Slot>) {
        let address = slot.map(|slot| Address(format!("{TRANSPORT}://node-{slot}")));
        self.lanes.open(self.now, creditor, address.as_slice(), false);
        self.execute_actions();
    }

    /// Handles an established connection: sends the handshake, then the queued packets.
    pub fn connected(&mut self, ask: u64, conn: u64) {
        let Some((_, lane)) = self.lanes.find(|link| link.ask == ask) else {
            return self.actions.push(SimAction::Close { conn });
        };
        lane.link.conn = Some(conn);
        let held = std::mem::take(&mut lane.link.held);
        lane.link.send(&mut self.actions, MESSAGE_OVERHEAD, None, Packet::Hello(self.hello.clone()));
        for (bytes, since, packet) in held {
            lane.link.send(&mut self.actions, bytes, since, packet);
        }
    }

    /// Returns true if `conn` belongs to one of this debtor's lanes.
    pub fn has(&self, conn: u64) -> bool {
        self.lanes.lanes().any(|(_, lane)| lane.link.conn == Some(conn))
    }

    /// Fails the lane whose link matches `predicate`.
    fn broken(&mut self, predicate: impl Fn(&DebtorEnd) -> bool, reason: &str) {
        if let Some(creditor) = self.lanes.find(predicate).map(|(creditor, _)| creditor) {
            self.lanes.handle_failed(self.now, creditor, LaneError::io(reason));
            self.execute_actions();
        }
    }

    /// Handles a failed connection attempt.
    pub fn failed(&mut self, ask: u64) {
        self.broken(|link| link.ask == ask, "no connection");
    }

    /// Handles a closed connection.
    pub fn closed(&mut self, conn: u64) {
        self.broken(|link| link.conn == Some(conn), "the connection closed");
    }

    /// Handles a packet from a creditor. As with RDMA, a write reaches the buffer before it is validated.
    pub fn arrived(&mut self, conn: u64, packet: Packet) {
        let Some((creditor, lane)) = self.lanes.find(|link| link.conn == Some(conn)) else { return };
        match packet {
            Packet::Message(bytes) => self.lanes.handle_message(self.now, creditor, &bytes),
            Packet::Busy { until } => {
                if until <= self.now + LAYER_DEADLINE * self.cost.layers {
                    self.busy_until = self.busy_until.max(until);
                }
            }
            Packet::Slot { notify, header, partials } => {
                let (Some(SlotNotify::Partial(slot)), Ok(header)) =
                    (SlotNotify::decode(notify), SlotHeader::decode(&header))
                else {
                    unreachable!("a simulated creditor sends only valid partials")
                };
                lane.link.partials[slot as usize] = partials;
                match lane.accept_partial(slot, &header) {
                    Some(posted_ns) => lane.record_reply(self.now.as_nanos() as u64 - posted_ns),
                    None => self.lanes.reject_partial(creditor),
                }
            }
            Packet::Hello(_) | Packet::Block { .. } => unreachable!("only a debtor sends these"),
        }
        self.execute_actions();
    }

    /// Expires overdue lane handshakes.
    pub fn tick(&mut self) {
        self.lanes.tick(self.now);
        self.execute_actions();
    }

    /// Returns true while a creditor's partial attention result is outstanding.
    pub fn awaits(&mut self) -> bool {
        if self.lanes.half() == Some(0) && self.lanes.awaited().is_none() {
            self.first_half_time = Some(self.now - self.begun);
            self.lanes.select_half(1);
        }
        self.lanes.awaited().is_some()
    }

    /// End time of a step whose last partial arrived at `now`, if the device is not the bottleneck. `gemms` are the
    /// times of its halves without attention; the second is zero if the step is not split.
    pub fn end_of_exchanges(&self, now: Duration, gemms: [Duration; 2]) -> Duration {
        // Each half computes only between its own exchanges, and a creditor serves the halves one after the other.
        let all = now - self.begun;
        let first = self.first_half_time.unwrap_or(all);
        self.begun + all.max(first + gemms[0]).max(all - first + gemms[1])
    }

    /// Estimated time that idle GPUs need for the creditors' part of the current step, including transfers.
    pub fn remote_time(&self) -> Duration {
        self.remote_time
    }

    /// Times out the partial attention results still outstanding in this step.
    pub fn give_up(&mut self) {
        while self.awaits() {
            self.lanes.time_out_partials();
        }
        self.execute_actions();
    }

    /// The creditors' partial attention results for the sequence that has `rows` in `half` of this step.
    pub fn partials(&mut self, half: u8, rows: &Range<u32>) -> impl Iterator<Item = &Partial> {
        if self.lanes.half().is_some() {
            self.lanes.select_half(half);
        }
        self.lanes.queried().filter_map(move |(_, lane)| {
            let at = lane.rows().iter().position(|of| of == rows)?;
            lane.link.partials[lane.slot() as usize].get(at)
        })
    }

    /// Sends the plans and queries of the step that has begun. One simulated round trip of query and partial result
    /// stands in for the round trips of all layers.
    pub fn send_queries(&mut self, is_split: bool) {
        let Self { lanes, actions, cost, .. } = self;
        for half in 0..=u8::from(is_split) {
            if is_split {
                lanes.select_half(half);
            }
            lanes.send_plans(true, |link, plan| {
                link.send(actions, MESSAGE_OVERHEAD + plan.len() as u64, None, Packet::Message(plan.to_vec()));
                Ok(())
            });
            for (_, lane) in lanes.queried() {
                let post = lane.post(0, self.now.as_nanos() as u64);
                let bytes = MESSAGE_OVERHEAD + u64::from(post.header.rows) * cost.query_bytes;
                let notify = SlotNotify::Query(post.slot).encode();
                let packet = Packet::Slot { notify, header: post.header.encode(), partials: Vec::new() };
                post.link.send(actions, bytes, None, packet);
            }
        }
        if is_split {
            lanes.select_half(0);
        }
        self.execute_actions();
    }

    /// Writes rBlocks to creditors, modeling a transfer that began at `since`.
    fn write_since(&mut self, since: Duration, moves: &[BlockMove]) {
        self.moves += moves.len() as u64;
        for moved in moves {
            let Some(to) = self.lanes.target(self.now, moved, 0) else { continue };
            let packet = Packet::Block { offset: to.offset, values: self.memory.block(moved.local) };
            let bytes = self.cost.block_bytes();
            to.link.send(&mut self.actions, bytes, Some(since), packet);
        }
        self.execute_actions();
    }
}

impl Lanes for Debtor {
    type End = DebtorEnd;

    fn debtor(&mut self) -> &mut debtor::Debtor<DebtorEnd> {
        &mut self.lanes
    }

    fn execute_actions(&mut self) {
        while let Some(order) = self.lanes.poll_action() {
            match order {
                LaneAction::Connect { creditor, address, .. } => {
                    self.asks += 1;
                    let port = if creditor.is_host_tier() { Port::HostLane } else { Port::Lane };
                    self.actions.push(SimAction::Dial { ask: self.asks, to: slot_of(&address.0), port });
                    let link = DebtorEnd { ask: self.asks, conn: None, held: Vec::new(), partials: Default::default() };
                    self.lanes.handle_dialed(self.now, creditor, Ok(link));
                }
                LaneAction::Close(link) => self.actions.extend(link.conn.map(|conn| SimAction::Close { conn })),
            }
        }
    }

    fn begin_step(&mut self, parts: impl Iterator<Item = RemotePart>, writes: &[BlockMove]) {
        let Self { lanes, cost, .. } = self;
        let mut remote_time = 0.0;
        let parts = parts.inspect(|part| {
            let rows = part.rows.len();
            let blocks: u32 = part.entry.loans.iter().map(|view| view.visible).sum();
            let keys = u64::from(blocks) * u64::from(cost.block_tokens);
            remote_time += cost.attention_ns(rows, cost.selected(keys, part.entry.position + part.entry.rows));
            remote_time += 2.0 * cost.wire_ns(rows as u64 * cost.query_bytes);
        });
        // The toy model attends to all keys, so no selection is sent.
        lanes.begin_step(self.now, parts.map(|part| RemotePart { held: Vec::new(), ..part }), writes);
        self.busy_until = Duration::ZERO;
        self.first_half_time = None;
        self.begun = self.now;
        self.remote_time = Duration::from_nanos(remote_time as u64);
        self.execute_actions();
    }

    fn end_step(&mut self, streaming: &[BlockMove]) {
        self.write_since(self.begun, streaming);
    }

    fn write(&mut self, moves: &[BlockMove]) {
        self.write_since(self.now, moves);
    }

    fn place(&mut self, moves: &[BlockMove]) {
        let actions = &mut self.actions;
        self.lanes.place(moves, |link, message| {
            link.send(actions, MESSAGE_OVERHEAD + message.len() as u64, None, Packet::Message(message.to_vec()));
            Ok(())
        });
    }
}
