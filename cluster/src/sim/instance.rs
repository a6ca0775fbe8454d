//! One simulated instance: a process life with its controller, its pool and the
//! engine's own [`Turn`], on a toy device whose steps take the time that the cost
//! model says.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::control::{Call, Control, Identity, News, slot_of};
use super::cost::CostModel;
use super::debtor::{Debtor, LANE_ASK};
use super::lender::{Lender, Work};
use super::network::{Arrival, Port, Slot};
use super::packet::{LaneCall, Packet};
use super::toy;
use crate::control::controller::LocalStats;
use crate::control::perf::PerfModel;
use crate::control::rmanager::{PoolSource, RManager};
use crate::control::slack::Slack;
use crate::kv::pool::KvPool;
use crate::kv::prefix::PrefixCache;
use crate::kv::rblock::{InstanceId, KvDtype, KvRun, KvShape};
use crate::kv::step::AttnSeq;
use crate::lane::turn::{Failure, Turn};
use crate::schedule::batch::BatchItem;
use crate::schedule::scheduler::{Ask, Scheduler, SchedulerConfig};
use crate::schedule::sequence::SeqId;

/// Least wait for a creditor's answer before it counts as lost.
const PATIENCE: Duration = Duration::from_secs(1);

/// Where an instance's id has its slot.
const SLOT_BITS: u64 = 0xff;

/// The slot of an instance.
pub fn place(instance: InstanceId) -> Slot {
    (instance.0 & SLOT_BITS) as Slot
}

/// A message on a simulated connection.
#[derive(Clone, Debug)]
pub enum Payload {
    /// Of the control plane: the real bytes.
    Control(Vec<u8>),
    /// Of a lane.
    Lane(Packet),
}

/// What an instance wants of the world.
#[derive(Clone, Debug)]
pub enum Effect {
    /// A connection.
    Dial {
        /// Where to; `None`: an address nobody has.
        to: Option<Slot>,
        /// To what there.
        port: Port,
        /// Names the ask.
        ask: u64,
    },
    /// A message.
    Send {
        /// Over which connection.
        conn: u64,
        /// Bytes it takes on the wire.
        bytes: u64,
        /// When they began to leave, if before now.
        since: Option<Duration>,
        /// What.
        payload: Payload,
    },
    /// A datagram.
    Datagram {
        /// To whom.
        to: Slot,
        /// What.
        bytes: Vec<u8>,
    },
    /// A connection is over.
    Close {
        /// Which.
        conn: u64,
    },
    /// Call [`Instance::woken`] then.
    Wake {
        /// When.
        at: Duration,
        /// With what.
        what: Wake,
    },
    /// A request has its first token.
    Started {
        /// Which.
        request: u64,
    },
    /// A request has its whole answer.
    Finished {
        /// Which.
        request: u64,
        /// Its tokens.
        answer: Vec<u32>,
    },
    /// A request cannot go on here.
    Failed {
        /// Which.
        request: u64,
        /// Why.
        reason: String,
    },
    /// For the log.
    Log(String),
}

/// What an instance is woken for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wake {
    /// A step's time is over.
    StepEnd(u64),
    /// The wait for a step's answers is over.
    StepDeadline(u64),
    /// Attention for a debtor is done.
    Answer(u64),
    /// Lanes are to be looked at.
    Lanes,
}

/// What an instance is made of.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Its device.
    pub cost: CostModel,
    /// Share of its memory that it lends.
    pub lend: f64,
    /// How long a loan lasts unrenewed.
    pub lease: Duration,
    /// Limits of a step.
    pub schedule: SchedulerConfig,
}

/// A request here.
struct Running {
    request: u64,
    prompt: Vec<u32>,
    answer: Vec<u32>,
    want: usize,
    started: bool,
}

struct Step {
    number: u64,
    /// When the local part is done.
    local: Duration,
    /// Time of the rows outside attention.
    rows: Duration,
    ending: bool,
}

/// One process life. See the module's page.
pub struct Instance {
    /// Who.
    pub id: InstanceId,
    /// The control plane.
    pub control: Control,
    /// Local KV.
    pub pool: Arc<KvPool>,
    /// Prefix reuse over it.
    pub prefix: Arc<Mutex<PrefixCache>>,
    /// Its turn, with the scheduler.
    pub turn: Turn,
    /// Steps computed.
    pub steps: u64,
    setup: Setup,
    debtor: Debtor,
    lender: Lender,
    running: BTreeMap<SeqId, Running>,
    next_seq: SeqId,
    inbox: Vec<News>,
    step: Option<Step>,
    /// Time its device spent on debtors' queries while the last step ran.
    lent_time: Duration,
    /// Until when it is busy with those it has.
    serving: Duration,
    lanes_wake: Option<Duration>,
    effects: Vec<Effect>,
}

impl Instance {
    /// A life that begins. The first [`tick`](Self::tick) starts it.
    pub fn new(setup: Setup, slot: Slot, life: u64, instances: usize, seed: u64) -> Self {
        // What a block's bytes are nobody looks at: the toy's values are kept
        // apart. So the pool is as small as its shape may be.
        let block_tokens = setup.cost.block_tokens;
        let shape = KvShape { layers: 1, kv_heads: 1, head_dim: 8, block_tokens, dtype: KvDtype::Bf16 };
        let pool = KvPool::new(shape, setup.cost.blocks);
        let pool = Arc::new(pool.unwrap_or_else(|error| unreachable!("{} small blocks: {error}", setup.cost.blocks)));
        let prefix = Arc::new(Mutex::new(PrefixCache::new(b"toy", block_tokens as usize)));
        let source = PoolSource::Pool { pool: pool.clone(), prefix: Some(prefix.clone()) };
        let rmanager = RManager::new(source, setup.lend, setup.lease);
        let book = rmanager.lent_pool().clone();
        // The slot in the low bits, so that logs can be read.
        let id = InstanceId(toy::mix(seed, 1) << 16 | life << 8 & 0xff00 | slot as u64 & SLOT_BITS);
        let host = setup.cost.host(slot) as u64;
        let identity = Identity { instance: id, slot, host, instances, shape };
        let scheduler = Scheduler::new(setup.schedule, pool.clone(), prefix.clone());
        Self {
            id,
            control: Control::new(&identity, rmanager, seed),
            turn: Turn::new(scheduler, setup.schedule.move_blocks > 0),
            steps: 0,
            debtor: Debtor::new(id, life, shape, &setup.cost),
            lender: Lender::new(slot, book, &setup.cost),
            pool,
            prefix,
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

    /// What is to be done since the last call.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Sequences here, by name.
    pub fn sequences(&self) -> impl Iterator<Item = SeqId> + '_ {
        self.running.keys().copied()
    }

    /// Queries answered for debtors; plans refused; partials rejected.
    pub fn exchanges(&self) -> (u64, u64, u64) {
        (self.lender.answered, self.lender.refused, self.debtor.lanes.rejected())
    }

    /// rBlocks moved to creditors.
    pub fn moves(&self) -> u64 {
        self.debtor.moves
    }

    /// The controller's deadline has come.
    pub fn tick(&mut self, now: Duration) {
        let scheduler = &self.turn.scheduler;
        let (running, waiting) = (scheduler.running() as u32, scheduler.waiting() as u32);
        let wanted = scheduler.wanted() as u32;
        let CostModel { fixed_ns, row_ns, key_ns, .. } = self.setup.cost;
        let perf = Some(PerfModel { fixed_ns: fixed_ns as f32, row_ns: row_ns as f32, key_ns: key_ns as f32 });
        let stats = LocalStats { running, waiting, wanted, perf, ..LocalStats::default() };
        self.control.tick(now, stats);
        if let Some((requests, queue)) = self.turn.report(now) {
            self.control.plan(now, requests, queue);
        }
        self.work(now);
    }

    /// A request comes.
    pub fn submit(&mut self, now: Duration, request: u64, prompt: Vec<u32>, want: usize) {
        self.start(Running { request, prompt, answer: Vec::new(), want, started: false });
        self.work(now);
    }

    /// Something comes over the network.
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

    /// A time that was asked for has come.
    pub fn woken(&mut self, now: Duration, what: Wake) {
        self.debtor.now = now;
        let current = self.step.as_ref().map(|step| step.number);
        match what {
            Wake::StepEnd(step) if current == Some(step) => self.finish_step(now),
            Wake::StepDeadline(step) if current == Some(step) => self.debtor.give_up(),
            Wake::Answer(conn) => self.lender.answer(&self.debtor.memory, conn),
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
            // Debtors are served one after the other; what that takes of a
            // step under way, the next one is charged. An idle device has
            // the time to spare.
            self.serving = self.serving.max(now) + busy;
            if self.step.is_some() {
                self.lent_time += busy;
            }
            self.effects.push(Effect::Wake { at: self.serving + exchanges, what: Wake::Answer(conn) });
        }
    }

    // ---- the step loop ----------------------------------------------------------

    /// Everything that can be done now.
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

    /// Takes what the controller and the lanes want over into effects.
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
        self.inbox.extend(self.control.take_news());
    }

    fn turn(&mut self, now: Duration) {
        loop {
            self.collect();
            if self.inbox.is_empty() {
                break;
            }
            for news in std::mem::take(&mut self.inbox) {
                self.hear(news);
            }
            self.asks(now);
        }
        self.debtor.tick();
        self.turn.prepare(now, &mut self.debtor);
        self.asks(now);
        if let Some(at) = self.debtor.lanes.deadline().filter(|at| self.lanes_wake.is_none_or(|set| *at < set)) {
            self.lanes_wake = Some(at);
            self.effects.push(Effect::Wake { at, what: Wake::Lanes });
        }
        if !self.turn.batch.is_empty() {
            self.begin_step(now);
        }
    }

    fn hear(&mut self, news: News) {
        match news {
            News::Granted { request, loans } => {
                for loan in &loans {
                    self.debtor.open(loan.creditor, self.control.creditor(loan.creditor));
                }
                self.turn.granted(request, loans);
            }
            News::Refused { request, reason } => self.turn.refused(request, &reason),
            News::LoansLost(loans) => self.turn.loans_lost(loans),
            News::CreditorLost(creditor) => self.turn.creditor_lost(&mut self.debtor, creditor),
            News::Slack(Slack { free, spare, cap, hold, help }) => {
                self.turn.scheduler.set_helpers(help);
                self.turn.scheduler.set_lendable(free, cap);
                self.turn.scheduler.set_slack(spare, hold);
            }
            News::LeaseUntil(creditor, until) => self.debtor.lanes.lease_until(creditor, until),
            News::CreditorLeaves(creditor) => self.turn.scheduler.creditor_leaves(creditor),
            News::Moves(errands) => self.turn.scheduler.direct(errands),
            News::MemoryReturned => self.turn.scheduler.memory_changed(),
        }
    }

    fn asks(&mut self, now: Duration) {
        for ask in self.turn.asks(now) {
            match ask {
                Ask::Borrow { seq, blocks, apart_from, only } => {
                    self.control.borrow(now, seq, blocks as u32, &apart_from, only);
                }
                Ask::Help { seq, blocks } => self.control.help(now, seq, blocks as u32),
                Ask::Shrink { creditor, loan, keep } => self.control.shrink(now, creditor, loan, keep),
                Ask::Repay(loan) => self.control.repay(now, loan.creditor, loan.loan),
                Ask::Fail { seq, message } => {
                    if let Some(running) = self.running.remove(&seq) {
                        self.effects.push(Effect::Failed { request: running.request, reason: message });
                    }
                }
            }
        }
        for Failure { creditor, reason, out_of_reach } in self.turn.take_failed() {
            self.effects.push(Effect::Log(format!("lost {creditor}: {reason}")));
            if out_of_reach {
                self.control.out_of_reach(now, creditor);
            }
        }
    }

    fn begin_step(&mut self, now: Duration) {
        self.turn.begin_step(&mut self.debtor);
        let (cost, batch) = (&self.setup.cost, &self.turn.batch);
        let attention = |seq: &AttnSeq| {
            let runs = &batch.runs[seq.run as usize..(seq.run + seq.runs) as usize];
            cost.attention_ns(seq.rows as usize, runs.iter().map(|run| u64::from(run.tokens)).sum())
        };
        let local: f64 = batch.seqs.iter().map(attention).sum();
        let rows = Duration::from_nanos(cost.rows_ns(batch.tokens.len()) as u64);
        // Where debtors were served, the device had less time for this.
        let local = now + rows + Duration::from_nanos(local as u64) + std::mem::take(&mut self.lent_time);
        self.steps += 1;
        let (number, ending) = (self.steps, !self.debtor.awaits());
        let (at, what) = match ending {
            true => (local, Wake::StepEnd(number)),
            false => (now + PATIENCE + self.debtor.away() * 8, Wake::StepDeadline(number)),
        };
        self.effects.push(Effect::Wake { at, what });
        self.step = Some(Step { number, local, rows, ending });
    }

    fn finish_step(&mut self, now: Duration) {
        self.step = None;
        // What a loss has undone is computed as well: its rubbish must do no harm.
        let tokens: BTreeMap<SeqId, u32> = (0..self.turn.batch.items.len()).map(|index| self.compute(index)).collect();
        self.turn.end_layers(now, &mut self.debtor);
        self.turn.complete(&mut self.debtor);
        for item in std::mem::take(&mut self.turn.batch.items) {
            if let Some(token) = tokens.get(&item.seq) {
                self.deliver(&item, *token);
            }
        }
        self.asks(now);
    }

    /// Computes a batch item's rows: whose they are, and the token after the last.
    fn compute(&mut self, index: usize) -> (SeqId, u32) {
        let batch = &self.turn.batch;
        let (item, seq) = (&batch.items[index], &batch.seqs[index]);
        let (start, end) = (item.position, item.position + item.rows.len() as u32);
        let runs = &batch.runs[seq.run as usize..(seq.run + seq.runs) as usize];
        // What this step itself fills is not there yet.
        let before = runs.iter().filter(|run| run.position < start).map(|run| {
            let tokens = run.tokens.min(start - run.position);
            KvRun { tokens, ..*run }
        });
        let mut whole = self.debtor.memory.attend(before, start, end);
        self.debtor.partials(&item.rows).for_each(|partial| whole.merge(partial));
        let mut total = whole.before;
        for row in item.rows.clone() {
            let slot = batch.slots[row as usize];
            let value = toy::kv(batch.tokens[row as usize], slot.position, total);
            self.debtor.memory.set(slot.block, slot.offset, value);
            total = total.wrapping_add(value);
            // Somebody else's copy of the row's own position: counted twice, as
            // attention would.
            for (_, value) in whole.within.iter().filter(|(position, _)| *position == slot.position) {
                total = total.wrapping_add(*value);
            }
        }
        (item.seq, toy::next(total))
    }

    fn deliver(&mut self, item: &BatchItem, token: u32) {
        let Some(sequence) = self.turn.scheduler.get(item.seq) else { return };
        let end = item.position as usize + item.rows.len();
        let Some(running) = self.running.get_mut(&item.seq) else { return };
        if item.logits.is_empty() || end < sequence.tokens.len() {
            return;
        }
        let request = running.request;
        if !std::mem::replace(&mut running.started, true) {
            self.effects.push(Effect::Started { request });
        }
        running.answer.push(token);
        if running.answer.len() < running.want {
            return self.turn.scheduler.push_token(item.seq, token);
        }
        self.turn.scheduler.remove(item.seq);
        if let Some(running) = self.running.remove(&item.seq) {
            self.effects.push(Effect::Finished { request, answer: running.answer });
        }
    }

    fn start(&mut self, running: Running) {
        let seq = self.next_seq;
        self.next_seq += 1;
        let limit = running.prompt.len() + running.want;
        let tokens = running.prompt.iter().chain(&running.answer).copied().collect();
        let sequence = self.turn.scheduler.sequence(seq, tokens, limit, false);
        self.turn.scheduler.add(sequence);
        self.running.insert(seq, running);
    }

    /// Frees all that the prefix cache keeps, as at a node's end.
    pub fn forget_prefixes(&mut self) {
        self.prefix.lock().unwrap_or_else(PoisonError::into_inner).clear(self.pool.table());
    }
}
