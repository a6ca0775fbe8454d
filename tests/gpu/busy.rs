//! How long a debtor waits for a creditor whose GPU is idle, decodes or prefills, without and with reserved SMs.
//!
//! A debtor's kernels would compete for the one GPU, so a host thread plays the debtor. For each layer it opens the
//! creditor's gate, times the wait for the partials, and pauses for as long as a layer of its own would take. Queries
//! and partials are in host memory, which adds the same few microseconds to every wait. Times are only reported; the
//! check fails if reserving SMs changes a result.

use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv::attention::LocalOnly;
use distkv::device::cuda::{CudaDevice, CudaHolder, CudaOptions, Element, LendingOptions};
use distkv::device::inbox::InboxSize;
use distkv::device::mailbox::{Geometry, LaneWords, Mailbox};
use distkv::device::prelude::*;
use distkv::device::tensor::RawTensor;
use distkv::device::{AttnSeq, DirectEndpoints, HeldStep, HolderKernel, LayerAttention};
use distkv::kv::exchange::{QueryDtype, SLOTS};
use distkv::kv::pool::KvPool;
use distkv::kv::rblock::{KvDtype, KvRun};
use distkv::model::load::ModelFiles;
use distkv::model::synth;
use distkv::model::transformer::Transformer;
use distkv::model::weights::{Param, WeightSource};
use distkv::self_test::step::{BLOCK_TOKENS, Step};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use crate::cluster::prompt;
use crate::exchange::Side;
use crate::kernels::{noise, ordinal, relative_error};
use crate::models::{Checkpoint, Format, Model};
use crate::reference::limit;
use crate::{Settings, text};

const LANE: u64 = 1;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Partials that were split over another number of SMs differ by rounding only.
const PARTIALS_LIMIT: f64 = 1e-2;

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
    reserved_sms: &'static [usize],
}

const FULL: Sizes = Sizes {
    lent_tokens: 16 << 10,
    decode: (16, 2048),
    prefill: (4096, 100_000),
    all_logits: false,
    steps: (200, 6),
    reserved_sms: &[16, 24, 32],
};
const SHORT: Sizes = Sizes {
    lent_tokens: 256,
    decode: (9, 20),
    prefill: (136, 32),
    all_logits: true,
    steps: (2, 1),
    reserved_sms: &[2],
};

/// Gives every layer the first one's weights, which saves writing 16 GB. The GPU still holds a copy per layer.
struct RepeatedLayer(Arc<dyn WeightSource>);

impl WeightSource for RepeatedLayer {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        self.0.get(if let Param::Layer(_, part) = param { Param::Layer(0, part) } else { param })
    }

    fn total_bytes(&self) -> u64 {
        self.0.total_bytes()
    }
}

fn llama_3_8b() -> Result<Checkpoint, String> {
    let mut config = synth::shape("llama-3-8b").ok_or("the shape llama-3-8b is missing")?;
    let layers = config["num_hidden_layers"].as_u64().ok_or("the shape has no layer count")?;
    (config["num_hidden_layers"], config["max_position_embeddings"]) = (1.into(), (128 << 10).into());
    let mut checkpoint = Model { name: "llama-3-8b".into(), config, seed: 1 }.write_conditioned(Format::BF16)?;
    checkpoint.files.config.layers = layers as usize;
    checkpoint.files.weights = Arc::new(RepeatedLayer(checkpoint.files.weights.clone()));
    Ok(checkpoint)
}

fn random_bytes(dtype: QueryDtype, elements: usize) -> Vec<u8> {
    let mut bytes = vec![0; elements * dtype.size()];
    dtype.put(&mut bytes, noise(&mut ChaCha8Rng::seed_from_u64(52), elements, 2.0).into_iter());
    bytes
}

/// The creditor's engine. Its pool is full of random KV, and the last rBlocks are the debtor's.
struct Engine {
    device: CudaDevice,
    model: Transformer<CudaDevice>,
    pool: Arc<KvPool>,
}

impl Engine {
    fn new(settings: &Settings, files: &ModelFiles, sizes: &Sizes, reserved_sms: usize) -> Result<Self, String> {
        let ((batch, depth), (rows, context)) = (sizes.decode, sizes.prefill);
        let logits = if sizes.all_logits { rows } else { batch };
        let lending = LendingOptions { reserved_sms, ..Default::default() };
        let options = CudaOptions {
            lending,
            experimental_kernels: true,
            ..CudaOptions::new(ordinal(settings)?, Element::Bf16, rows, logits)
        };
        let mut device = CudaDevice::new(options).map_err(text)?;
        let model =
            Transformer::load(&mut device, &files.config, &*files.weights, rows, logits, |_| {}).map_err(text)?;
        device.finish_loading().map_err(text)?;
        let shape = files.config.kv_shape(BLOCK_TOKENS, KvDtype::Bf16);
        let own = shape.blocks_for(context + rows).max(batch * shape.blocks_for(depth + 1));
        let pool = device.pool(shape, own + shape.blocks_for(sizes.lent_tokens)).map_err(text)?;
        let layer = random_bytes(device.query_dtype(), pool.layer_stride().min(16 << 20) / 2);
        let bytes = pool.blocks() as usize * shape.block_bytes();
        for at in (0..bytes).step_by(layer.len()) {
            pool.write(at, &layer[..layer.len().min(bytes - at)]).map_err(text)?;
        }
        Ok(Self { device, model, pool: Arc::new(pool) })
    }

    /// Runs `step` repeatedly, back to back. Returns the time per step.
    fn run(&mut self, step: &Step, times: usize) -> Result<Duration, String> {
        let started = Instant::now();
        for _ in 0..times {
            self.model.forward(&mut self.device, &self.pool, &step.input(), &mut LocalOnly).map_err(text)?;
        }
        self.device.stream().synchronize().map_err(text)?;
        Ok(started.elapsed() / times as u32)
    }

    /// The logits of `step` while `lent` rBlocks are lent. A decode step runs until its CUDA graph is replayed.
    fn logits(&mut self, step: &Step, lent: u32) -> Result<Vec<f32>, String> {
        self.pool.set_lent(lent);
        self.run(step, if step.tokens.len() == step.seqs.len() { 3 } else { 1 })?;
        let mut logits = vec![0.0; step.logit_rows.len() * self.model.config().vocab];
        self.model.logits(&mut self.device, step.logit_rows.len(), &mut logits).map_err(text)?;
        Ok(logits)
    }

    /// Reserving SMs changes the logits by rounding only, and not at all once the loan has ended. Also warms up.
    fn check_logits(&mut self, step: &Step, lent: u32) -> Result<(), String> {
        let (before, lending, after) = (self.logits(step, 0)?, self.logits(step, lent)?, self.logits(step, 0)?);
        let errors = [&lending, &after].map(|logits| relative_error(logits, &before));
        match errors[0] <= limit(KvDtype::Bf16) && errors[1] == 0.0 {
            true => Ok(()),
            false => Err(format!("logits of {} rows differ by {errors:?} during and after a loan", step.tokens.len())),
        }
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
    steps: u64,
    /// The first token's partials in the last layer; the reference for all later tokens.
    expected: Option<Vec<f32>>,
}

/// Yields instead of sleeping, because a thread wakes tens of microseconds late.
fn spin_until(mut condition: impl FnMut() -> bool) -> Result<(), String> {
    let started = Instant::now();
    while !condition() {
        if started.elapsed() > TIMEOUT {
            return Err("timed out waiting for the creditor's partials".into());
        }
        std::thread::yield_now();
    }
    Ok(())
}

impl Debtor {
    fn new(engine: &Engine, lent_tokens: usize, token_time: Duration) -> Result<Self, String> {
        let layers: Arc<[LayerAttention]> = engine.model.groups().pooled().collect();
        let (heads, dtype) = (layers[0].heads, engine.device.query_dtype());
        let geometry = Geometry { heads: heads.heads, head_dim: heads.head_dim, max_rows: 1, dtype };
        let size = InboxSize { layers: layers.len(), geometry, ring: 0 };
        let [own, creditor] = [Side::new(size, None)?, Side::new(size, None)?];
        (0..SLOTS as u8).for_each(|slot| creditor.inbox.write_row(slot, 0, &random_bytes(dtype, heads.q_width())));
        let mut holder = engine.device.holder().map_err(text)?;
        holder.register_memory(creditor.inbox.memory()).map_err(text)?;
        let (inbox, words) = (creditor.inbox.memory().clone(), creditor.words.clone());
        let layer_time = token_time / layers.len() as u32;
        holder
            .join(LANE, DirectEndpoints { layers, geometry, inbox, words, peer_inbox: own.peer_view })
            .map_err(text)?;
        let (blocks, tokens) = ((lent_tokens / BLOCK_TOKENS) as u32, BLOCK_TOKENS as u32);
        let run = |i| KvRun { block: engine.pool.blocks() - blocks + i, position: i * tokens, tokens };
        Ok(Self {
            holder,
            pool: engine.pool.clone(),
            inbox: own.inbox,
            own_gates: own.words,
            creditor_gates: creditor.words,
            runs: (0..blocks).map(run).collect(),
            layer_time,
            steps: 0,
            expected: None,
        })
    }

    /// Decodes one token. Returns each layer's wait.
    fn token(&mut self) -> Result<Vec<Duration>, String> {
        let (runs, layers) = (self.runs.len() as u32, self.own_gates.layers());
        let seqs = [AttnSeq { row: 0, rows: 1, position: runs * BLOCK_TOKENS as u32, run: 0, runs }];
        self.steps += 1;
        let step = HeldStep { id: self.steps, seqs: &seqs, runs: &self.runs };
        self.holder.enqueue_step(LANE, &self.pool, &step).map_err(text)?;
        let mut waits = Vec::new();
        for layer in 0..layers {
            let (memory, gate) = (self.own_gates.memory(), LaneWords::gate_at(layer));
            memory.write(gate, &[0; 4]).map_err(text)?;
            let computed = Instant::now() + self.layer_time;
            spin_until(|| Instant::now() >= computed)?;
            let (sent, mut word) = (Instant::now(), [0; 4]);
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
        if error > PARTIALS_LIMIT || partials.iter().all(|x| *x == 0.0) {
            return Err(format!("the partials are zero, or differ by {error} from those of an idle creditor"));
        }
        Ok(waits)
    }

    /// Decodes until `is_over(tokens so far)`. The last of several tokens is dropped, because it may have outlasted the
    /// creditor's steps.
    fn decode(&mut self, is_over: impl Fn(usize) -> bool) -> Result<Waits, String> {
        let mut tokens = vec![self.token()?];
        while !is_over(tokens.len()) {
            tokens.push(self.token()?);
        }
        tokens.truncate((tokens.len() - 1).max(1));
        let mut waits = tokens.concat();
        waits.sort_unstable();
        let mean = waits.iter().sum::<Duration>() / waits.len() as u32;
        let token = (self.layer_time + mean) * self.own_gates.layers() as u32;
        Ok(Waits { mean, p99: waits[waits.len() * 99 / 100], token })
    }

    /// Decodes while `engine` runs `step` repeatedly. Also returns the engine's time per step.
    fn decode_during(&mut self, engine: &mut Engine, step: &Step, times: usize) -> Result<(Waits, Duration), String> {
        std::thread::scope(|scope| {
            let steps = scope.spawn(|| engine.run(step, times));
            let waits = self.decode(|_| steps.is_finished());
            if waits.is_err() {
                // The engine may be in a driver call that waits for all streams.
                self.creditor_gates.open_all_gates();
            }
            let time = steps.join().map_err(|_| "the engine's thread panicked")?;
            Ok((waits?, time?))
        })
    }
}

/// A debtor's waits per layer, and the time per token that they give.
struct Waits {
    mean: Duration,
    p99: Duration,
    token: Duration,
}

impl Waits {
    fn describe(&self, idle: &Self) -> String {
        let (Self { mean, p99, token }, ratio) = (self, self.token.div_duration_f64(idle.token));
        format!("a layer waits {mean:.1?} (p99 {p99:.1?}), a token takes {token:.2?} ({ratio:.2} x idle)")
    }
}

pub fn busy(settings: &Settings) -> Result<String, String> {
    let (sizes, checkpoint) = match settings.is_short() {
        true => (SHORT, Model::first(settings).write_conditioned(Format::BF16)?),
        false => (FULL, llama_3_8b()?),
    };
    let ((batch, depth), (rows, context)) = (sizes.decode, sizes.prefill);
    let sequences: Vec<_> = (0..batch as u64).map(|seed| prompt(seed, depth + 1)).collect();
    let chunks: Vec<_> = (0..batch).map(|sequence| (sequence, depth..depth + 1)).collect();
    let decode = Step::new(&sequences, &chunks, false);
    let prefill = Step::new(&[prompt(1, context + rows)], &[(0, context..context + rows)], sizes.all_logits);
    let loads = [("decodes", decode, sizes.steps.0), ("prefills", prefill, sizes.steps.1)];
    // The debtor's own share of a token: a decode step with hardly any local KV.
    let debtors_step = Step::new(&sequences[..1], &[(0, 1..2)], false);
    let lent = (sizes.lent_tokens / BLOCK_TOKENS) as u32;
    for (index, &reserved_sms) in sizes.reserved_sms.iter().enumerate() {
        let mut engine = Engine::new(settings, &checkpoint.files, &sizes, reserved_sms)?;
        engine.logits(&debtors_step, 0)?;
        let token_time = engine.run(&debtors_step, sizes.steps.0)?;
        let mut debtor = Debtor::new(&engine, sizes.lent_tokens, token_time)?;
        debtor.token()?;
        let idle = debtor.decode(|tokens| tokens >= sizes.steps.0)?;
        println!("    the creditor is idle: {}", idle.describe(&idle));
        let lent_bytes = f64::from(lent) * engine.pool.shape().block_bytes() as f64;
        for (load, step, times) in &loads {
            engine.check_logits(step, lent)?;
            let alone = engine.run(step, *times)?;
            // An engine that knows of no loan reserves nothing.
            for (lent, sms) in [(0, 0), (lent, reserved_sms)].into_iter().skip(usize::from(index > 0)) {
                engine.pool.set_lent(lent);
                let (waits, time) = debtor.decode_during(&mut engine, step, *times)?;
                let (loss, read) = (1.0 - alone.div_duration_f64(time), lent_bytes / waits.token.as_secs_f64());
                println!(
                    "    the creditor {load}, --reserve-sms {sms}: {}; its step takes {time:.2?} instead of \
                     {alone:.2?} (it loses {:.0}%, and reads {:.0} GB/s of lent KV)",
                    waits.describe(&idle),
                    100.0 * loss,
                    read / 1e9
                );
            }
        }
    }
    Ok(format!(
        "{} tokens lent; logits and partials match with {:?} SMs reserved",
        sizes.lent_tokens, sizes.reserved_sms
    ))
}
