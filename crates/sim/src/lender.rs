//! Drives the creditor's end of the lanes ([`lane::creditor`](distkv_cluster::lane::creditor)) over the simulated
//! network with toy attention. A real node does this in `attention/creditor.rs`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::control::rmanager::LentPool;
use distkv_cluster::lane::creditor::{Creditor, LoanGuard, NoLane, ReadyPlan, Verdict};
use distkv_cluster::lane::error::Refusal;
use distkv_cluster::lane::wire::{Accept, LaneMessage, SlotHeader, SlotNotify};
use distkv_kv::exchange::MANY_QUERIES;
use distkv_kv::gathering::MAX_GATHERED_ROWS;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvRun;

use super::config::Config;
use super::cost::CostModel;
use super::instance::{SimAction, SimPayload, slot_of_instance};
use super::launches::Query;
use super::network::Slot;
use super::packet::Packet;
use super::toy::Memory;

/// The simulator's state for one debtor's lane.
struct CreditorEnd {
    debtor: Slot,
    /// Set if the debtor runs another model.
    cost: Option<CostModel>,
    hello: Vec<u8>,
    /// Checks that each remote write targets a block lent to this debtor.
    guard: LoanGuard,
    /// The attention query in progress, and the index of the mailbox buffer that it arrived in.
    query: Option<(SlotHeader, u8)>,
    /// Packets that arrived during that query.
    deferred: VecDeque<Packet>,
}

/// The simulated duration of an attention query. Call [`Lender::finish_query`] after it has elapsed.
#[derive(Clone, Copy, Debug)]
pub struct Work {
    /// The part that involves the GPU and the network.
    pub query: Query,
    /// Attention time on the CPU.
    pub cpu: Duration,
    /// rBlocks of the host tier that cross the bus, for the GPU to attend to.
    pub streamed: usize,
}

/// The creditor side of an instance.
pub struct Lender {
    slot: Slot,
    cost: CostModel,
    is_host_tier: bool,
    /// The node only lends memory, and has no GPU.
    pub is_on_cpus: bool,
    /// Debtors whose pipeline stages span several of this node's. The lane protocol cannot detect this mismatch here,
    /// because only one stage is simulated.
    pub mismatched: Vec<Slot>,
    /// The cost models of the debtors that run other models.
    pub other_models: BTreeMap<Slot, CostModel>,
    /// The same for a node that keeps models of several shapes resident.
    pub other_shapes: Vec<CostModel>,
    lanes: Creditor<u64, CreditorEnd>,
    /// Debtors' connections, including those with a pending handshake.
    conns: BTreeSet<u64>,
    pub actions: Vec<SimAction>,
    /// Number of queries served.
    pub served: u64,
    /// Number of debtor operations refused: step plans (lists of blocks to attend to), queries and writes.
    pub refused: u64,
}

impl Lender {
    pub fn new(slot: Slot, lent_pool: Arc<LentPool>, cost: &CostModel) -> Self {
        let lanes = Creditor::new(lent_pool);
        let conns = BTreeSet::new();
        Self {
            slot,
            cost: cost.clone(),
            is_host_tier: false,
            is_on_cpus: false,
            mismatched: Vec::new(),
            other_models: BTreeMap::new(),
            other_shapes: Vec::new(),
            lanes,
            conns,
            actions: Vec::new(),
            served: 0,
            refused: 0,
        }
    }

    pub fn of_host_tier(slot: Slot, lent_pool: Arc<LentPool>, cost: &CostModel) -> Self {
        Self { is_host_tier: true, ..Self::new(slot, lent_pool, cost) }
    }

    /// Notes how the possible debtors differ from this instance.
    pub fn meet_others(&mut self, cluster: &Config, is_in_group: bool) {
        let model = cluster.model_of(self.slot);
        let slots = || 0..cluster.slots();
        self.mismatched = slots().filter(|other| !cluster.stages_of(*other).is_multiple_of(self.cost.stages)).collect();
        // The simulated devices are all alike, so another model's attention takes as long here as on one of its own.
        let device = |model| if model == 0 { cluster.hardware().0 } else { &cluster.setup_for(model).cost };
        let others = slots().filter(|other| cluster.model_of(*other) != model);
        self.other_models = others.map(|other| (other, device(cluster.model_of(other)).of_stage())).collect();
        let residents = cluster.paths.groups.iter().filter(|_| is_in_group).flat_map(|groups| &groups.models);
        self.other_shapes = residents.map(|model| model.setup.cost.of_stage()).collect();
    }

    pub fn accepted(&mut self, conn: u64) {
        self.conns.insert(conn);
    }

    /// Returns true if `conn` is a debtor's connection.
    pub fn has(&self, conn: u64) -> bool {
        self.conns.contains(&conn)
    }

    /// The pool of a debtor that has another KV shape.
    pub fn guest_pool(&mut self, conn: u64) -> Option<Arc<KvPool>> {
        Some(self.lanes.lane(conn)?.pool_view()).filter(|pool| pool.is_guest()).cloned()
    }

    pub fn closed(&mut self, conn: u64) {
        self.conns.remove(&conn);
        self.lanes.close(conn);
    }

    /// Handles a packet from a debtor. Returns the duration of the work if the packet starts a query.
    pub fn arrived(&mut self, memory: &mut Memory, conn: u64, packet: Packet) -> Option<Work> {
        if let Packet::Hello(hello) = packet {
            let reply = self.open(conn, hello).unwrap_or_else(LaneMessage::from);
            self.reply(conn, &reply);
            return None;
        }
        let Some(lane) = self.lanes.lane(conn) else {
            self.disconnect(conn);
            return None;
        };
        if lane.link.query.is_some() {
            lane.link.deferred.push_back(packet);
            return None;
        }
        match packet {
            Packet::Message(bytes) => match lane.handle_message(&bytes) {
                Verdict::Planned => {}
                Verdict::Placed(_) => self.reply(conn, &LaneMessage::Placed),
                Verdict::Refused { step, refusal } => self.refuse(conn, step, &refusal),
                // The simulator has no staging ring buffer; debtors write rBlocks directly into the KV pool.
                Verdict::Store(_) | Verdict::Mapped | Verdict::Close(_) => self.disconnect(conn),
            },
            Packet::Block { offset, values } => {
                let CreditorEnd { guard, hello, .. } = &lane.link;
                let layer_bytes = guard.pool.shape().layer_bytes() as u64;
                match guard.admits(hello, offset, layer_bytes) {
                    true => memory.fill((offset / layer_bytes) as u32, &values),
                    false => self.disconnect(conn),
                }
            }
            Packet::Slot { notify, header, .. } => return self.query(conn, SlotNotify::decode(notify), &header),
            Packet::Hello(_) | Packet::Busy { .. } => self.disconnect(conn),
        }
        None
    }

    /// The next packet that had to wait for a query, once that has finished.
    pub fn next_deferred(&mut self, conn: u64) -> Option<Packet> {
        self.lanes.lane(conn).filter(|lane| lane.link.query.is_none())?.link.deferred.pop_front()
    }

    fn open(&mut self, conn: u64, hello: Vec<u8>) -> Result<LaneMessage, NoLane> {
        let valid = self.lanes.check_hello(&hello)?;
        if self.mismatched.contains(&slot_of_instance(valid.hello.debtor)) {
            return Err(NoLane::Refused(Refusal::Stages(valid.hello.pool_layers())));
        }
        let pool = &valid.pool;
        let debtor = slot_of_instance(valid.hello.debtor);
        let of_shape = || self.other_shapes.iter().find(|cost| cost.shape() == *pool.shape());
        let link = CreditorEnd {
            debtor,
            cost: self.other_models.get(&debtor).or_else(of_shape).cloned(),
            hello,
            guard: self.lanes.guard(pool),
            query: None,
            deferred: VecDeque::new(),
        };
        let blocks = pool.blocks();
        for (earlier, _) in self.lanes.open(conn, valid, link) {
            self.conns.remove(&earlier);
            self.actions.push(SimAction::Close { conn: earlier });
        }
        Ok(LaneMessage::Accept(Accept { blocks, ..Accept::default() }))
    }

    fn query(&mut self, conn: u64, notify: Option<SlotNotify>, header: &[u8; SlotHeader::BYTES]) -> Option<Work> {
        let lane = self.lanes.lane(conn)?;
        let (Some(SlotNotify::Query(slot)), Ok(header)) = (notify, SlotHeader::decode(header)) else {
            self.disconnect(conn);
            return None;
        };
        match lane.admit(&header) {
            Ok(query) => {
                query.link.query = Some((header, slot));
                let cost = query.link.cost.as_ref().unwrap_or(&self.cost);
                let mut attention_ns = 0.0;
                let mut keys = 0;
                let mut pairs = 0;
                let mut blocks = 0;
                let mut split_ns = 0.0_f64;
                for (position, rows, runs) in entries(query.plan) {
                    let tokens = cost.selected(runs.iter().map(|run| u64::from(run.tokens)).sum(), position + rows);
                    attention_ns += cost.attention_ns(rows as usize, tokens);
                    split_ns = split_ns.max(cost.split_ns(rows as usize, tokens));
                    keys += tokens;
                    pairs += tokens * u64::from(rows);
                    blocks += runs.len();
                }
                attention_ns += split_ns;
                let same_host = self.cost.host(self.slot) == self.cost.host(query.link.debtor);
                let ns = |ns: f64| Duration::from_nanos(ns as u64);
                let exchanges = ns(cost.exchanges_ns(same_host));
                let rows = header.rows as usize;
                let attention = ns(attention_ns);
                let query = Query { rows, is_decode: pairs == keys, attention, exchanges };
                let on_gpu = Work { query, cpu: Duration::ZERO, streamed: 0 };
                let on_host =
                    |time| Work { query: Query { attention: Duration::ZERO, ..query }, cpu: ns(time), streamed: 0 };
                let cpu_ns = attention_ns * self.cost.cpu_slowdown;
                // The rules of the CUDA backend's `TierHolder`, and of a debtor that gathers.
                Some(match cost.sparse {
                    _ if !self.is_host_tier && !self.is_on_cpus => on_gpu,
                    Some(_) if self.is_host_tier || rows <= MAX_GATHERED_ROWS => {
                        let bytes_s = self.cost.bus_bytes_s.min(if self.is_host_tier {
                            f64::INFINITY
                        } else {
                            self.cost.link_bytes_s
                        });
                        on_host(cpu_ns.min((pairs * cost.token_bytes) as f64 / bytes_s * 1e9 + attention_ns))
                    }
                    None if self.is_host_tier && pairs >= MANY_QUERIES * keys => Work { streamed: blocks, ..on_gpu },
                    _ => on_host(cpu_ns),
                })
            }
            Err(refusal) => {
                self.refuse(conn, header.step, &refusal);
                None
            }
        }
    }

    /// Tells a debtor that its query will take until `until`.
    pub fn report_busy(&mut self, conn: u64, until: Duration) {
        self.send(conn, 0, Packet::Busy { until });
    }

    /// Computes and sends the partial attention results of the pending query, unless a loan that it reads has ended.
    pub fn finish_query(&mut self, memory: &Memory, conn: u64) {
        let Some(lane) = self.lanes.lane(conn) else { return };
        let Some((header, slot)) = lane.link.query.take() else { return };
        let attended = lane.admit(&header).map(|query| {
            let partial = |(position, rows, runs): (u32, u32, &[KvRun])| {
                memory.attend(runs.iter().copied(), position, position + rows)
            };
            entries(query.plan).map(partial).collect()
        });
        match attended.and_then(|partials| lane.confirm(&header).map(|()| partials)) {
            Ok(partials) => {
                let cost = lane.link.cost.as_ref().unwrap_or(&self.cost);
                let bytes = SlotHeader::BYTES as u64 + u64::from(header.rows) * cost.query_bytes;
                let notify = SlotNotify::Partial(slot).encode();
                let header = header.encode();
                self.send(conn, bytes, Packet::Slot { notify, header, partials });
                self.served += 1;
            }
            Err(refusal) => self.refuse(conn, header.step, &refusal),
        }
    }

    fn refuse(&mut self, conn: u64, step: u64, refusal: &Refusal) {
        self.refused += 1;
        self.reply(conn, &LaneMessage::StepRefused { step, reason: LaneMessage::reason(refusal) });
    }

    fn disconnect(&mut self, conn: u64) {
        self.refused += 1;
        self.closed(conn);
        self.actions.push(SimAction::Close { conn });
    }

    fn reply(&mut self, conn: u64, message: &LaneMessage) {
        let bytes = message.encode();
        self.send(conn, bytes.len() as u64, Packet::Message(bytes));
    }

    fn send(&mut self, conn: u64, bytes: u64, packet: Packet) {
        self.actions.push(SimAction::Send { conn, bytes, since: None, payload: SimPayload::Lane(packet) });
    }
}

/// For each sequence in a debtor's step: its first query position, its query count and the KV ranges it attends to.
fn entries(plan: &ReadyPlan) -> impl Iterator<Item = (u32, u32, &[KvRun])> {
    plan.seqs.iter().map(|seq| {
        let runs = &plan.runs[seq.run as usize..(seq.run + seq.runs) as usize];
        (seq.position, seq.rows, runs)
    })
}
