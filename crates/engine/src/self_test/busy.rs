//! How long a debtor waits for a creditor whose GPU is idle, decodes or prefills, without and with reserved SMs.
//!
//! A debtor's kernels would compete for the one GPU, so a host thread plays the debtor. For each layer it opens the
//! creditor's gate, times the wait for the partials, and pauses for as long as a layer of its own would take. Queries
//! and partials are in host memory, which adds the same few microseconds to every wait.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use distkv_compute::device::inbox::{InboxAllocator, InboxSize, PeerInbox};
use distkv_compute::device::mailbox::{Geometry, LaneWords, Mailbox};
use distkv_compute::device::prelude::*;
use distkv_compute::device::{AttnSeq, DirectEndpoints, HeldStep, HolderKernel, LayerAttention};
use distkv_cuda::{CudaHolder, CudaOptions, Features, LendingOptions};
use distkv_fabric::Memory;
use distkv_kv::exchange::{QueryDtype, SLOTS};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvRun;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::miniature::Size;
use super::run::Run;
use super::step::{BLOCK_TOKENS, Step, sequences};
use super::weights::noise;
use super::{Rig, compare, relative_error};
use crate::qualify::{Verdict, reserved_sms};

const LANE: u64 = 1;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Partials that were split over another number of SMs differ by rounding only.
const PARTIALS_LIMIT: f64 = 1e-2;
/// Reserving must speed debtors up by this factor more than it slows the creditor down.
const MIN_GAIN: f64 = 1.05;

struct Sizes {
    lent_tokens: usize,
    /// Sequences and context of the creditor's decode step.
    decode: (usize, usize),
    /// Rows and context of its prefill step.
    prefill: (usize, usize),
    /// The prefill step has logits for all rows, so that all of them pass the last layer.
    all_logits: bool,
    /// Steps per measurement: decode, and prefill. The former is also the debtor's tokens with an idle creditor.
    steps: (usize, usize),
}

const FULL: Sizes =
    Sizes { lent_tokens: 16 << 10, decode: (16, 2048), prefill: (4096, 32 << 10), all_logits: false, steps: (200, 6) };
const IF_SLOW: Sizes = Sizes { lent_tokens: 256, decode: (9, 20), prefill: (136, 32), all_logits: true, steps: (2, 1) };

/// The check of [`Feature::ReservedSms`](distkv_cuda::Feature::ReservedSms).
pub(super) fn check(rig: &Rig, features: Features) -> Result<Verdict> {
    measure(rig, features, reserved_sms(rig.gpu.properties()))
}

/// Fails if reserving `reserved_sms` changes a result, and passes if debtors gain more than the creditor loses.
pub fn measure(rig: &Rig, features: Features, reserved_sms: usize) -> Result<Verdict> {
    let sizes = if rig.is_slow() { IF_SLOW } else { FULL };
    let (batch, depth) = sizes.decode;
    let (rows, context) = sizes.prefill;
    let options = CudaOptions {
        lending: LendingOptions { reserved_sms, ..Default::default() },
        max_seqs: if sizes.all_logits { rows } else { batch },
        math: rig.subject.math,
        ..rig.options(features, rows)
    };
    let lent = sizes.lent_tokens / BLOCK_TOKENS;
    let own = (context + rows).div_ceil(BLOCK_TOKENS).max(batch * (depth + 1).div_ceil(BLOCK_TOKENS));
    let mut creditor = Run::new(rig, Size::Full, options, own + lent, batch)?;
    let config = creditor.model.config();
    let lent_blocks = own as u32..(own + lent) as u32;
    let short = sequences(config, batch, depth + 1);
    let long = sequences(config, 1, context + rows);
    let chunks: Vec<_> = (0..batch).map(|sequence| (sequence, depth..depth + 1)).collect();
    let decode = Step::new(&short, &chunks, false);
    let prefill = Step::new(&long, &[(0, context..context + rows)], sizes.all_logits);
    // The debtor's own share of a token: a decode step with hardly any local KV.
    let debtors_step = Step::new(&short[..1], &[(0, 1..2)], false);
    creditor.settled_logits(&debtors_step)?;
    let token_time = creditor.time(&debtors_step, sizes.steps.0)?;
    let mut debtor = Debtor::new(&creditor, lent_blocks, token_time)?;
    debtor.checks_partials = !rig.is_rehearsal;
    debtor.token()?;
    let idle = debtor.decode(|tokens| tokens >= sizes.steps.0)?;
    let mut summary = format!("a layer waits {:.1?} for an idle creditor", idle.mean);
    let mut gain = 1.0;
    for (load, step, times) in [("decodes", decode, sizes.steps.0), ("prefills", prefill, sizes.steps.1)] {
        check_logits(rig, &mut creditor, &step, lent as u32)?;
        // An engine that knows of no loan reserves nothing.
        let mut during = |lent| {
            creditor.pool.set_lent(lent);
            debtor.decode_during(&mut creditor, &step, times)
        };
        let (plain, plain_step) = during(0)?;
        let (reserving, step) = during(lent as u32)?;
        gain *= plain.token.div_duration_f64(reserving.token) / step.div_duration_f64(plain_step);
        summary += &format!(
            "; {:.1?} for one that {load}, or {:.1?} with {reserved_sms} SMs reserved, whose step then takes \
             {step:.2?} instead of {plain_step:.2?}",
            plain.mean, reserving.mean
        );
    }
    Ok(if gain.sqrt() >= MIN_GAIN { Verdict::Passed(summary) } else { Verdict::Slower(summary) })
}

/// Reserving SMs changes the logits by rounding only, and not at all once the loan has ended. Also warms up.
fn check_logits(rig: &Rig, creditor: &mut Run, step: &Step, lent: u32) -> Result<()> {
    let mut other = step.clone();
    other.tokens.rotate_left(1);
    let mut logits = |lent| {
        // Otherwise a kernel that skips some of its results would find the right ones in the buffers.
        creditor.pool.set_lent(0);
        creditor.logits(&other)?;
        creditor.pool.set_lent(lent);
        creditor.settled_logits(step)
    };
    let before = logits(0)?;
    let lending = logits(lent)?;
    let after = logits(0)?;
    compare("the logits with reserved SMs", &lending, &before, rig.fast_math_limit())?;
    compare("the logits after a loan", &after, &before, if rig.is_rehearsal { f64::INFINITY } else { 0.0 }).map(drop)
}

fn random_bytes(dtype: QueryDtype, elements: usize) -> Vec<u8> {
    let mut bytes = vec![0; elements * dtype.size()];
    dtype.put(&mut bytes, noise(&mut ChaCha8Rng::seed_from_u64(52), elements, 2.0).into_iter());
    bytes
}

/// One side's mailbox, and the other side's mapping of it.
pub struct Side {
    pub inbox: Arc<Mailbox>,
    pub words: Arc<LaneWords>,
    pub peer_view: PeerInbox,
}

impl Side {
    /// The inbox is in GPU memory if `inboxes` is given.
    pub fn new(size: InboxSize, inboxes: Option<&dyn InboxAllocator>) -> Result<Self> {
        let inbox = Arc::new(Mailbox::new(size.geometry)?);
        let words = Arc::new(LaneWords::new(size.layers)?);
        // A second mapping, as another process would have.
        let map_again =
            |memory: &Memory| anyhow::Ok(Memory::from_peer(memory.file().try_clone_to_owned()?, memory.len())?);
        let peer_view = match inboxes {
            Some(inboxes) => {
                let own = inboxes.allocate(size)?;
                words.offer(own.clone(), b"of this process");
                LaneWords::accept_offer(words.memory());
                PeerInbox::Device(own)
            }
            None => PeerInbox::Host { slots: map_again(inbox.memory())?, words: map_again(words.memory())? },
        };
        Ok(Self { inbox, words, peer_view })
    }
}

/// The debtor's end of a direct lane, and the creditor's kernels that serve it.
struct Debtor {
    holder: CudaHolder,
    pool: Arc<KvPool>,
    inbox: Arc<Mailbox>,
    own_gates: Arc<LaneWords>,
    creditor_gates: Arc<LaneWords>,
    runs: Vec<KvRun>,
    /// What a layer takes on the debtor's own GPU.
    layer_time: Duration,
    checks_partials: bool,
    steps: u64,
    /// The first token's partials in the last layer; the reference for all later tokens.
    expected: Option<Vec<f32>>,
}

/// Yields instead of sleeping, because a thread wakes tens of microseconds late.
fn spin_until(mut condition: impl FnMut() -> bool) -> Result<()> {
    let started = Instant::now();
    while !condition() {
        ensure!(started.elapsed() < TIMEOUT, "timed out waiting for the creditor's partials");
        std::thread::yield_now();
    }
    Ok(())
}

impl Debtor {
    fn new(engine: &Run, blocks: std::ops::Range<u32>, token_time: Duration) -> Result<Self> {
        let layers: Arc<[LayerAttention]> = engine.model.groups().pooled().collect();
        let heads = layers.iter().map(|layer| layer.heads).max_by_key(|heads| heads.head_dim).expect("a layer attends");
        let dtype = engine.device.query_dtype();
        let geometry = Geometry { heads: heads.heads, head_dim: heads.head_dim, max_rows: 1, dtype };
        let size = InboxSize { layers: layers.len(), geometry, ring: 0 };
        let [own, creditor] = [Side::new(size, None)?, Side::new(size, None)?];
        (0..SLOTS as u8).for_each(|slot| creditor.inbox.write_row(slot, 0, &random_bytes(dtype, heads.q_width())));
        let mut holder = engine.device.holder()?;
        holder.register_memory(creditor.inbox.memory())?;
        let inbox = creditor.inbox.memory().clone();
        let words = creditor.words.clone();
        let layer_time = token_time / layers.len() as u32;
        holder.join(LANE, DirectEndpoints { layers, geometry, inbox, words, peer_inbox: own.peer_view })?;
        let tokens = BLOCK_TOKENS as u32;
        let run = |(block, index): (u32, u32)| KvRun { block, position: index * tokens, tokens };
        Ok(Self {
            holder,
            pool: engine.pool.clone(),
            inbox: own.inbox,
            own_gates: own.words,
            creditor_gates: creditor.words,
            runs: blocks.zip(0..).map(run).collect(),
            layer_time,
            checks_partials: true,
            steps: 0,
            expected: None,
        })
    }

    /// Decodes one token. Returns each layer's wait.
    fn token(&mut self) -> Result<Vec<Duration>> {
        let runs = self.runs.len() as u32;
        let layers = self.own_gates.layers();
        let seqs = [AttnSeq { row: 0, rows: 1, position: runs * BLOCK_TOKENS as u32, run: 0, runs }];
        self.steps += 1;
        let step = HeldStep { id: self.steps, seqs: &seqs, runs: &self.runs };
        self.holder.enqueue_step(LANE, &self.pool, &step)?;
        let mut waits = Vec::new();
        for layer in 0..layers {
            let memory = self.own_gates.memory();
            let gate = LaneWords::gate_at(layer);
            memory.write(gate, &[0; 4])?;
            let computed = Instant::now() + self.layer_time;
            spin_until(|| Instant::now() >= computed)?;
            let sent = Instant::now();
            let mut word = [0; 4];
            self.creditor_gates.open(layer);
            spin_until(|| memory.read(gate, &mut word).is_ok() && word != [0; 4])?;
            waits.push(sent.elapsed());
        }
        let geometry = self.inbox.geometry();
        let mut partials = vec![0.0; geometry.width()];
        geometry
            .dtype
            .each(self.inbox.body(((layers - 1) % SLOTS) as u8, geometry.rows_bytes(1)), |i, x| partials[i] = x);
        let error = relative_error(&partials, self.expected.get_or_insert_with(|| partials.clone()));
        let is_right = error <= PARTIALS_LIMIT && partials.iter().any(|x| *x != 0.0);
        ensure!(
            is_right || !self.checks_partials,
            "the partials are zero, or differ by {error} from an idle creditor's partials"
        );
        Ok(waits)
    }

    /// Decodes until `is_over(tokens so far)`. The last of several tokens is dropped, because it may have outlasted the
    /// creditor's steps.
    fn decode(&mut self, is_over: impl Fn(usize) -> bool) -> Result<Waits> {
        let mut tokens = vec![self.token()?];
        while !is_over(tokens.len()) {
            tokens.push(self.token()?);
        }
        tokens.truncate((tokens.len() - 1).max(1));
        let waits = tokens.concat();
        let mean = waits.iter().sum::<Duration>() / waits.len() as u32;
        let token = (self.layer_time + mean) * self.own_gates.layers() as u32;
        Ok(Waits { mean, token })
    }

    /// Decodes while `engine` runs `step` repeatedly. Also returns the engine's time per step.
    fn decode_during(&mut self, engine: &mut Run, step: &Step, times: usize) -> Result<(Waits, Duration)> {
        std::thread::scope(|scope| {
            let steps = scope.spawn(|| engine.time(step, times));
            let waits = self.decode(|_| steps.is_finished());
            if waits.is_err() {
                // The engine may be in a driver call that waits for all streams.
                self.creditor_gates.open_all_gates();
            }
            let time = steps.join().map_err(|_| anyhow!("the engine's thread panicked"))?;
            Ok((waits?, time?))
        })
    }
}

/// A debtor's waits per layer, and the time per token that they give.
struct Waits {
    mean: Duration,
    token: Duration,
}
