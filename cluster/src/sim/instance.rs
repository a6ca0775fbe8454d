//! One simulated instance: a controller, a KV pool and the engine's real iteration logic ([`Iteration`]), on a toy device
//! whose step times come from the cost model.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::control::{Call, Control, EngineEvent, Identity, slot_of};
use super::cost::CostModel;
use super::debtor::{Debtor, LANE_ASK};
use super::lender::{Lender, Work};
use super::network::{Arrival, Port, Slot};
use super::packet::{LaneCall, Packet};
use super::toy;
use crate::control::controller::LocalStats;
use crate::control::perf::PerfModel;
use crate::control::rmanager::{PoolSource, RManager};
use crate::kv::pool::KvPool;
use crate::kv::rblock::{InstanceId, KvDtype, KvRun, KvShape};
use crate::kv::step::AttnSeq;
use crate::kv::tiers::Tiers;
use crate::lane::iteration::{Failure, Iteration};
use crate::schedule::batch::BatchItem;
use crate::schedule::locate::OwnTiers;
use crate::schedule::scheduler::{Action, Scheduler, SchedulerConfig};
use crate::schedule::sequence::{NewSequence, SeqId};

/// Minimum time to wait for a creditor's partial attention result before the creditor counts as lost.
const MIN_REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Mask of the bits of an instance id that hold the simulated node's index.
const SLOT_BITS: u64 = 0xff;

pub fn slot_of_instance(instance: InstanceId) -> Slot {
    (instance.0 & SLOT_BITS) as Slot
}

/// A message on a simulated connection.
#[derive(Clone, Debug)]
pub enum Payload {
    /// An encoded control-plane message.
    Control(Vec<u8>),
    Lane(Packet),
}

/// An action or notification from an instance to the event loop.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Opens a connection.
    Dial {
        /// `None` if no instance has the address.
        to: Option<Slot>,
        port: Port,
        /// Id of this connection attempt.
        ask: u64,
    },
    Send {
        conn: u64,
        /// Simulated size on the wire.
        bytes: u64,
        /// Start of the transmission, if it overlapped earlier work.
        since: Option<Duration>,
        payload: Payload,
    },
    Datagram {
        to: Slot,
        bytes: Vec<u8>,
    },
    Close {
        conn: u64,
    },
    /// Schedules a call to [`Instance::on_timer`].
    Wake {
        at: Duration,
        what: Wake,
    },
    /// A request produced its first token.
    Started {
        request: u64,
    },
    /// A request completed.
    Finished {
        request: u64,
        output: Vec<u32>,
    },
    /// A request failed on this instance.
    Failed {
        request: u64,
        reason: String,
    },
    Log(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wake {
    /// The step with this number finishes.
    StepEnd(u64),
    /// The engine step with this number times out waiting for partial attention results.
    StepDeadline(u64),
    /// Attention for the debtor on this connection finishes.
    Answer(u64),
    /// The timeout of a lane (connection to a creditor) is due.
    Lanes,
}

/// Configuration of a simulated instance.
#[derive(Clone, Debug)]
pub struct Setup {
    pub cost: CostModel,
    /// Fraction of the pool that may be lent.
    pub lend: f64,
    /// Time after which a loan expires unless it is renewed.
    pub lease: Duration,
    pub schedule: SchedulerConfig,
}

/// A request that runs on this instance.
struct Running {
    request: u64,
    prompt: Vec<u32>,
    output: Vec<u32>,
    want: usize,
    started: bool,
}

struct Step {
    number: u64,
    /// Time at which the local computation finishes.
    local: Duration,
    /// Duration of the step's non-attention work.
    rows: Duration,
    ending: bool,
}

/// One simulated process; a restart creates a new one.
pub struct Instance {
    pub id: InstanceId,
    pub control: Control,
    pub pool: Arc<KvPool>,
    /// The engine's iteration logic, which owns the scheduler.
    pub iteration: Iteration,
    /// Number of steps started.
    pub steps: u64,
    setup: Setup,
    debtor: Debtor,
    lender: Lender,
    running: BTreeMap<SeqId, Running>,
    next_seq: SeqId,
    inbox: Vec<EngineEvent>,
    step: Option<Step>,
    /// Device time spent on debtors' queries during the last step.
    lent_time: Duration,
    /// The device is busy with debtors' queries until this time.
    serving: Duration,
    lanes_wake: Option<Duration>,
    effects: Vec<Effect>,
}

impl Instance {
    /// Creates an instance; the first [`tick`](Self::tick) starts it. `life` counts the starts of the node at `slot`.
    pub fn new(setup: Setup, slot: Slot, life: u64, instances: usize, seed: u64) -> Self {
        // The KV pool's bytes are never read, because the simulated KV is stored separately, so use the smallest shape.
        let block_tokens = setup.cost.block_tokens;
        let shape = KvShape { layers: 1, kv_heads: 1, head_dim: 8, block_tokens, dtype: KvDtype::Bf16 };
        let pool = KvPool::new(shape, setup.cost.blocks);
        let pool =
            Arc::new(pool.unwrap_or_else(|error| {
                unreachable!("cannot allocate a pool of {} blocks: {error}", setup.cost.blocks)
            }));
        let source = PoolSource::Pool(pool.clone());
        let rmanager = RManager::new(source, setup.lend, setup.lease);
        let lent_pool = rmanager.lent_pool().clone();
        // The id's low bits hold the node's index, which keeps logs readable.
        let id = InstanceId::from_bits(toy::mix(seed, 1) << 16 | life << 8 & 0xff00 | slot as u64 & SLOT_BITS);
        let host = setup.cost.host(slot) as u64;
        let identity = Identity { instance: id, slot, host, instances, shape };
        let scheduler = Scheduler::new(setup.schedule, Tiers::single(pool.clone()), b"toy", Box::new(OwnTiers));
        Self {
            id,
            control: Control::new(&identity, rmanager, seed),
            iteration: Iteration::new(scheduler, setup.schedule.move_blocks > 0),
            steps: 0,
            debtor: Debtor::new(id, life, shape, &setup.cost),
            lender: Lender::new(slot, lent_pool, &setup.cost),
            pool,
            setup,
            running: BTreeMap::new(),
            next_seq: 1,
            inbox: Vec::new(),
            step: None,
            lent_time: Duration::ZERO,
            serving: Duration::ZERO,
            lanes_wake: None,
            effects: Vec::new(),
        }
    }

    /// Drains the pending effects.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Ids of this instance's sequences.
    pub fn sequences(&self) -> impl Iterator<Item = SeqId> + '_ {
        self.running.keys().copied()
    }

    /// Returns the numbers of queries served as a creditor, refusals as a creditor, and partials rejected as a debtor.
    pub fn exchanges(&self) -> (u64, u64, u64) {
        (self.lender.served, self.lender.refused, self.debtor.lanes.rejected())
    }

    /// Number of rBlocks moved to creditors.
    pub fn moves(&self) -> u64 {
        self.debtor.moves
    }

    /// Runs the controller's timers and, when due, the migration planner.
    pub fn tick(&mut self, now: Duration) {
        let scheduler = &self.iteration.scheduler;
        let (running, waiting) = (scheduler.running() as u32, scheduler.waiting() as u32);
        let wanted = scheduler.wanted() as u32;
        let CostModel { fixed_ns, row_ns, key_ns, .. } = self.setup.cost;
        let perf = Some(PerfModel { fixed_ns: fixed_ns as f32, row_ns: row_ns as f32, key_ns: key_ns as f32 });
        let stats = LocalStats { running, waiting, wanted, perf, ..LocalStats::default() };
        self.control.tick(now, stats);
        if let Some((requests, queue)) = self.iteration.report(now) {
            self.control.plan(now, requests, queue);
        }
        self.work(now);
    }

    /// Submits a request for `want` output tokens.
    pub fn submit(&mut self, now: Duration, request: u64, prompt: Vec<u32>, want: usize) {
        self.start(Running { request, prompt, output: Vec::new(), want, started: false });
        self.work(now);
    }

    /// Handles a network event.
    pub fn arrived(&mut self, now: Duration, arrival: Arrival<Payload>) {
        self.debtor.now = now;
        match arrival {
            Arrival::Connected { conn, ask } if ask & LANE_ASK != 0 => self.debtor.connected(ask, conn),
            Arrival::ConnectFailed { ask } if ask & LANE_ASK != 0 => self.debtor.failed(ask),
            Arrival::Accepted { conn, port: Port::Lane } => self.lender.accepted(conn),
            Arrival::Message { conn, message: Payload::Lane(message) } => self.lane(now, conn, message),
            Arrival::Closed { conn } if self.lender.has(conn) => self.lender.closed(conn),
            Arrival::Closed { conn } if self.debtor.has(conn) => self.debtor.closed(conn),
            Arrival::Message { conn, message: Payload::Control(message) } => {
                self.control.arrived(now, Arrival::Message { conn, message });
            }
            Arrival::Connected { conn, ask } => self.control.arrived(now, Arrival::Connected { conn, ask }),
            Arrival::ConnectFailed { ask } => self.control.arrived(now, Arrival::ConnectFailed { ask }),
            Arrival::Accepted { conn, port } => self.control.arrived(now, Arrival::Accepted { conn, port }),
            Arrival::Closed { conn } => self.control.arrived(now, Arrival::Closed { conn }),
            Arrival::Datagram { from, bytes } => self.control.arrived(now, Arrival::Datagram { from, bytes }),
        }
        self.work(now);
    }

    /// Handles a timer set by [`Effect::Wake`].
    pub fn on_timer(&mut self, now: Duration, what: Wake) {
        self.debtor.now = now;
        let current = self.step.as_ref().map(|step| step.number);
        match what {
            Wake::StepEnd(step) if current == Some(step) => self.finish_step(now),
            Wake::StepDeadline(step) if current == Some(step) => self.debtor.give_up(),
            Wake::Answer(conn) => self.lender.finish_query(&self.debtor.memory, conn),
            Wake::Lanes => self.lanes_wake = None,
            Wake::StepEnd(_) | Wake::StepDeadline(_) => {}
        }
        self.work(now);
    }

    fn lane(&mut self, now: Duration, conn: u64, packet: Packet) {
        if !self.lender.has(conn) {
            return self.debtor.arrived(conn, packet);
        }
        if let Some(Work { busy, exchanges }) = self.lender.arrived(&mut self.debtor.memory, conn, packet) {
            // Debtors are served one at a time. Time taken from a running step is charged to the next step; an idle
            // device is not charged.
            self.serving = self.serving.max(now) + busy;
            if self.step.is_some() {
                self.lent_time += busy;
            }
            self.effects.push(Effect::Wake { at: self.serving + exchanges, what: Wake::Answer(conn) });
        }
    }

    // ---- the step loop ----------------------------------------------------------

    /// Makes all progress that is possible at `now`.
    fn work(&mut self, now: Duration) {
        self.debtor.now = now;
        self.collect();
        if let Some(step) = self.step.as_mut() {
            if !step.ending && !self.debtor.awaits() {
                step.ending = true;
                let at = step.local.max(now + step.rows);
                let what = Wake::StepEnd(step.number);
                self.effects.push(Effect::Wake { at, what });
            }
        } else {
            self.turn(now);
        }
        self.collect();
    }

    /// Converts the pending outputs of the controller and the lanes into effects.
    fn collect(&mut self) {
        for call in self.control.take_calls() {
            self.effects.push(match call {
                Call::Dial { ask, address } => Effect::Dial { to: slot_of(&address), port: Port::Control, ask },
                Call::Send { conn, bytes } => {
                    Effect::Send { conn, bytes: bytes.len() as u64, since: None, payload: Payload::Control(bytes) }
                }
                Call::Datagram { to, bytes } => Effect::Datagram { to, bytes },
                Call::Close { conn } => Effect::Close { conn },
            });
        }
        for call in self.debtor.take_calls().into_iter().chain(self.lender.take_calls()) {
            self.effects.push(match call {
                LaneCall::Dial { ask, to } => Effect::Dial { to, port: Port::Lane, ask },
                LaneCall::Send { conn, bytes, since, packet } => {
                    Effect::Send { conn, bytes, since, payload: Payload::Lane(packet) }
                }
                LaneCall::Close { conn } => Effect::Close { conn },
            });
        }
        self.effects.extend(self.control.take_notes().into_iter().map(Effect::Log));
        self.inbox.extend(self.control.take_events());
    }

    fn turn(&mut self, now: Duration) {
        loop {
            self.collect();
            if self.inbox.is_empty() {
                break;
            }
            for event in std::mem::take(&mut self.inbox) {
                self.handle_event(event);
            }
            self.asks(now);
        }
        self.debtor.tick();
        self.iteration.prepare(now, &mut self.debtor);
        self.asks(now);
        if let Some(at) = self.debtor.lanes.deadline().filter(|at| self.lanes_wake.is_none_or(|set| *at < set)) {
            self.lanes_wake = Some(at);
            self.effects.push(Effect::Wake { at, what: Wake::Lanes });
        }
        if !self.iteration.batch.is_empty() {
            self.begin_step(now);
        }
    }

    fn handle_event(&mut self, event: EngineEvent) {
        match event {
            EngineEvent::Granted { request, loans } => {
                for loan in &loans {
                    self.debtor.open(loan.creditor, self.control.creditor(loan.creditor));
                }
                self.iteration.granted(request, loans);
            }
            EngineEvent::Refused { request, reason } => self.iteration.refused(request, &reason),
            EngineEvent::LoansLost(loans) => self.iteration.loans_lost(loans),
            EngineEvent::CreditorLost(creditor) => self.iteration.creditor_lost(&mut self.debtor, creditor),
            EngineEvent::Slack(slack) => self.iteration.set_slack(slack),
            EngineEvent::LeaseUntil(creditor, until) => self.debtor.lanes.lease_until(creditor, until),
            EngineEvent::CreditorLeaves(creditor) => self.iteration.scheduler.creditor_leaves(creditor),
            EngineEvent::Moves(migrations) => self.iteration.scheduler.set_migrations(migrations),
            EngineEvent::MemoryReturned => self.iteration.scheduler.memory_returned(),
        }
    }

    fn asks(&mut self, now: Duration) {
        for action in self.iteration.actions(now, &mut self.debtor) {
            match action {
                Action::Load(_) => unreachable!("there are no other tiers"),
                Action::Fail { seq, message } => {
                    if let Some(running) = self.running.remove(&seq) {
                        self.effects.push(Effect::Failed { request: running.request, reason: message });
                    }
                }
                action => self.control.execute(now, action),
            }
        }
        for Failure { creditor, reason, out_of_reach } in self.iteration.take_failed() {
            self.effects.push(Effect::Log(format!("lost {creditor}: {reason}")));
            if out_of_reach {
                self.control.out_of_reach(now, creditor);
            }
        }
    }

    fn begin_step(&mut self, now: Duration) {
        self.iteration.begin_step(&mut self.debtor);
        let (cost, batch) = (&self.setup.cost, &self.iteration.batch);
        let attention = |seq: &AttnSeq| {
            let runs = &batch.runs[seq.run as usize..(seq.run + seq.runs) as usize];
            cost.attention_ns(seq.rows as usize, runs.iter().map(|run| u64::from(run.tokens)).sum())
        };
        let local: f64 = batch.seqs.iter().map(attention).sum();
        let rows = Duration::from_nanos(cost.rows_ns(batch.tokens.len()) as u64);
        // Charge the device time spent on debtors during the previous step.
        let local = now + rows + Duration::from_nanos(local as u64) + std::mem::take(&mut self.lent_time);
        self.steps += 1;
        let (number, ending) = (self.steps, !self.debtor.awaits());
        let (at, what) = match ending {
            true => (local, Wake::StepEnd(number)),
            false => (now + MIN_REPLY_TIMEOUT + self.debtor.remote_time() * 8, Wake::StepDeadline(number)),
        };
        self.effects.push(Effect::Wake { at, what });
        self.step = Some(Step { number, local, rows, ending });
    }

    fn finish_step(&mut self, now: Duration) {
        self.step = None;
        // Also compute the batch rows invalidated by a lost loan, to verify that their garbage output is harmless.
        let tokens: BTreeMap<SeqId, u32> =
            (0..self.iteration.batch.items.len()).map(|index| self.compute(index)).collect();
        self.iteration.end_layers(now, &mut self.debtor);
        self.iteration.complete(&mut self.debtor);
        self.iteration.scheduler.commit(&self.iteration.batch.items);
        for item in std::mem::take(&mut self.iteration.batch.items) {
            if let Some(token) = tokens.get(&item.seq) {
                self.deliver(&item, *token);
            }
        }
        self.asks(now);
    }

    /// Computes one sequence's rows of the batch. Returns the sequence id and its next token.
    fn compute(&mut self, index: usize) -> (SeqId, u32) {
        let batch = &self.iteration.batch;
        let (item, seq) = (&batch.items[index], &batch.seqs[index]);
        let (start, end) = (item.position, item.position + item.rows.len() as u32);
        let runs = &batch.runs[seq.run as usize..(seq.run + seq.runs) as usize];
        // Exclude the positions that this step has yet to write.
        let before = runs.iter().filter(|run| run.position < start).map(|run| {
            let tokens = run.tokens.min(start - run.position);
            KvRun { tokens, ..*run }
        });
        let mut merged = self.debtor.memory.attend(before, start, end);
        self.debtor.partials(&item.rows).for_each(|partial| merged.merge(partial));
        let mut total = merged.before;
        for row in item.rows.clone() {
            let slot = batch.slots[row as usize];
            let value = toy::kv(batch.tokens[row as usize], slot.position, total);
            self.debtor.memory.set(slot.block, slot.offset, value);
            total = total.wrapping_add(value);
            // If a creditor also holds KV for this token position, the position counts twice, as in real attention.
            for (_, value) in merged.within.iter().filter(|(position, _)| *position == slot.position) {
                total = total.wrapping_add(*value);
            }
        }
        (item.seq, toy::next(total))
    }

    fn deliver(&mut self, item: &BatchItem, token: u32) {
        let Some(sequence) = self.iteration.scheduler.get(item.seq) else { return };
        let end = item.position as usize + item.rows.len();
        let Some(running) = self.running.get_mut(&item.seq) else { return };
        if item.logits.is_empty() || end < sequence.tokens.len() {
            return;
        }
        let request = running.request;
        if !std::mem::replace(&mut running.started, true) {
            self.effects.push(Effect::Started { request });
        }
        running.output.push(token);
        if running.output.len() < running.want {
            return self.iteration.scheduler.push_token(item.seq, token);
        }
        self.iteration.scheduler.remove(item.seq);
        if let Some(running) = self.running.remove(&item.seq) {
            self.effects.push(Effect::Finished { request, output: running.output });
        }
    }

    fn start(&mut self, running: Running) {
        let seq = self.next_seq;
        self.next_seq += 1;
        let limit = running.prompt.len() + running.want;
        let (prompt, generated) = (running.prompt.clone(), running.output.clone());
        self.iteration.scheduler.add(NewSequence { id: seq, prompt, generated, limit, ..NewSequence::default() });
        self.running.insert(seq, running);
    }

    /// Clears the prefix cache, as a node does at shutdown.
    pub fn clear_prefix_cache(&mut self) {
        self.pool.cache().clear();
    }
}
