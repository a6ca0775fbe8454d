//! Runs a tiny model whose KV is partly with another rank, stops that rank's node in the middle of decoding, and
//! compares all logits with a local run. Both sides are ordinary nodes, so loans, lanes and kernels are the server's.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use distkv_compute::device::tensor::DType;
use distkv_cuda::{Feature, Features};
use distkv_engine::attention::fallback::Cause;
use distkv_engine::attention::paths::LaneEntry;
use distkv_engine::engine::{EngineOutput, EngineRequest, LogitTap};
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::transports::FabricChoice;
use distkv_engine::node::{GpuSettings, Instance, MemorySettings, ModelParts, NodeConfig};
use distkv_engine::qualify;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::{self, ModelFiles};
use distkv_model::sampler::SamplingParams;
use distkv_model::synth::synth_to;
use futures_util::FutureExt;
use serde_json::json;

use super::agent::Partner;
use super::protocol::{Attention, Signal};

const VOCABULARY: usize = 256;
const PROMPT_TOKENS: usize = 160;
/// Tokens generated with the creditor, and again after it has stopped.
const HALF: usize = 4;
const BLOCK_TOKENS: usize = 16;
const CHUNK_TOKENS: usize = 32;
/// The debtor holds less than half of the request.
const DEBTOR_TOKENS: usize = 80;
const AMPLE_TOKENS: usize = 1024;
/// Limits of the relative RMS error of a row of logits. Merging partials changes the order of sums, and a GPU rounds
/// them to 16 bits.
const CPU_TOLERANCE: f64 = 1e-4;
const GPU_TOLERANCE: f64 = 0.08;

type Logits = Vec<Vec<f32>>;

pub struct TestModel {
    files: ModelFiles,
    device: DeviceName,
    /// The logits of a run with all KV local.
    expected: Logits,
}

/// Stops its node when dropped.
struct Running(Option<Instance>);

impl std::ops::Deref for Running {
    type Target = Instance;

    fn deref(&self) -> &Instance {
        self.0.as_ref().expect("the node is taken only to end it")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Instance::stop);
    }
}

impl TestModel {
    pub fn new(config: &NodeConfig, device: DeviceName, timeout: Duration) -> Result<Self> {
        let shape = json!({
            "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_act": "silu", "rms_norm_eps": 1e-5,
            "hidden_size": 128, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2,
            "num_key_value_heads": 1, "head_dim": 64, "vocab_size": VOCABULARY, "rope_theta": 10000.0,
            "max_position_embeddings": AMPLE_TOKENS, "tie_word_embeddings": false
        });
        // The weights stay mapped after the directory is removed.
        let dir = tempfile::tempdir().context("cannot create a directory for the test model")?;
        synth_to(dir.path(), &shape, 0, DType::Bf16)?;
        let mut model = Self { files: load::open(dir.path())?, device, expected: Vec::new() };
        let mut alone =
            NodeConfig { fabric: FabricChoice::Loopback, require_rdma: false, ports: None, ..config.clone() };
        alone.trust.cluster = format!("{:x}", rand::random::<u64>());
        alone.rdma = Default::default();
        alone.fabric_listen.set_port(0);
        model.expected = model.generate(&alone, AMPLE_TOKENS, timeout, |_| Ok(()), |_| Ok(()))?.0;
        Ok(model)
    }

    fn kv_dtype(&self) -> KvDtype {
        if self.device == DeviceName::Cpu { KvDtype::F32 } else { KvDtype::Bf16 }
    }

    fn engine(&self, config: &NodeConfig, tokens: usize, tap: Option<LogitTap>) -> Result<Running> {
        let ModelFiles { config: model, weights, .. } = &self.files;
        let parts = ModelParts {
            memory: MemorySettings {
                kv_bytes: Some(model.kv_bytes(tokens, BLOCK_TOKENS, self.kv_dtype())),
                ..Default::default()
            },
            // Exchanges are what this check tests.
            gpu: GpuSettings::new(qualify::FeatureRequest {
                forced: Features::BASIC.without(Feature::Kernels),
                ..qualify::FeatureRequest::checked(Features::NONE.with(Feature::Kernels))
            }),
            tap,
            ..ModelParts::small(model.clone(), weights.clone(), self.device, self.kv_dtype(), CHUNK_TOKENS)
        };
        Ok(Running(Some(Instance::engine(config, parts)?)))
    }

    /// Starts a node that lends host memory, enough for a debtor on any device.
    fn lender(&self, config: &NodeConfig) -> Result<Running> {
        let bytes = self.files.config.kv_bytes(AMPLE_TOKENS, BLOCK_TOKENS, KvDtype::F32);
        Ok(Running(Some(Instance::lender(config, bytes)?)))
    }

    /// Runs the request on a new node with memory for `tokens`. Calls `prepare` first, and `interrupt` halfway through
    /// decoding, while the engine waits.
    fn generate<T>(
        &self,
        config: &NodeConfig,
        tokens: usize,
        timeout: Duration,
        prepare: impl FnOnce(&Instance) -> Result<()>,
        interrupt: impl FnOnce(&Instance) -> Result<T>,
    ) -> Result<(Logits, T, Running)> {
        let (rows, arrived) = mpsc::channel();
        let (resume, resumed) = mpsc::channel::<()>();
        let tap = move |_, position: usize, row: &[f32]| {
            if rows.send(row.to_vec()).is_ok() && position == PROMPT_TOKENS + HALF - 2 {
                let _ = resumed.recv();
            }
        };
        let node = self.engine(config, tokens, Some(Box::new(tap)))?;
        // Declared after the node, so that an error releases the engine before the node waits for it.
        let resume = resume;
        prepare(&node)?;
        let mut stream = node.handle().context("the node runs no model")?.submit(request())?;
        let mut logits = Logits::new();
        let deadline = Instant::now() + timeout;
        let mut collect = |count: usize| {
            while logits.len() < count {
                match arrived.recv_timeout(Duration::from_millis(5)) {
                    Ok(row) => logits.push(row),
                    Err(RecvTimeoutError::Disconnected) => bail!("the engine stopped"),
                    Err(RecvTimeoutError::Timeout) => ensure!(Instant::now() < deadline, "the request timed out"),
                }
                if let Some(Some(EngineOutput::Failed(error))) = stream.next().now_or_never() {
                    bail!("the request failed: {error}");
                }
            }
            Ok(())
        };
        collect(HALF)?;
        let interruption = interrupt(&node)?;
        drop(resume);
        collect(2 * HALF).context("after its creditor had stopped")?;
        Ok((logits, interruption, node))
    }

    /// The creditor's part.
    pub fn lend(&self, config: &NodeConfig, on_gpu: bool, partner: &mut Partner<'_>) -> Result<()> {
        let mut node = if on_gpu { self.engine(config, AMPLE_TOKENS, None)? } else { self.lender(config)? };
        partner.send(Signal::Listening(node.control_address().into()))?;
        if partner.wait()? == Signal::Stop {
            node.0.take().into_iter().for_each(Instance::vanish);
            partner.send(Signal::Stopped)?;
        }
        Ok(())
    }

    /// The debtor's part.
    pub fn borrow(&self, mut config: NodeConfig, on_gpu: bool, partner: &mut Partner<'_>) -> Result<Attention> {
        config.join = vec![partner.address()?];
        config.lend = 0.0;
        let deadline = partner.deadline;
        let prepare = |node: &Instance| {
            let unseen = "the nodes did not find each other; is UDP blocked between them?";
            wait_until(deadline, unseen, || node.stats().reach_tokens > AMPLE_TOKENS / 2)
        };
        let interrupt = |node: &Instance| {
            let lane = node.exchange().paths.lanes().pop().context("the request did not use remote KV")?;
            ensure!(node.stats().counters.recoveries == 0, "the connection to the creditor broke during the request");
            let fallback = on_gpu.then(|| why_through_host(node, lane)).flatten();
            // The lost KV is computed again, and needs another place.
            let join = vec![node.control_address().into()];
            let spare = self.lender(&NodeConfig { join, lend: 1.0, ports: None, ..config.clone() })?;
            wait_until(deadline, "a second creditor could not join", || node.view().members() == 2)?;
            partner.send(Signal::Stop)?;
            ensure!(partner.wait()? == Signal::Stopped, "the creditor failed");
            Ok((lane, fallback, spare))
        };
        let timeout = deadline.saturating_duration_since(Instant::now());
        let (logits, (lane, fallback, _spare), node) =
            self.generate(&config, DEBTOR_TOKENS, timeout, prepare, interrupt)?;
        wait_until(deadline, "the stop of the creditor went unnoticed", || node.stats().counters.recoveries > 0)?;
        let tolerance = if self.device == DeviceName::Cpu { CPU_TOLERANCE } else { GPU_TOLERANCE };
        let errors: Vec<f64> = logits.iter().zip(&self.expected).map(|(row, local)| difference(row, local)).collect();
        if let Some(at) = errors.iter().position(|error| error.is_nan() || *error > tolerance) {
            let stage = if at < HALF { "with remote KV" } else { "after the creditor had stopped" };
            bail!(
                "wrong result: the logits {stage} differ from local ones by {:.1e} (limit {tolerance:.0e})",
                errors[at]
            );
        }
        Ok(Attention { error: errors.into_iter().fold(0.0, f64::max), device_memory: lane.device_memory, fallback })
    }
}

/// Why the lane between two GPUs passes through host memory, if its transport need not.
fn why_through_host(node: &Instance, lane: LaneEntry) -> Option<String> {
    if lane.device_memory || !["shm", "verbs", "nccl"].contains(&lane.transport) {
        return None;
    }
    let instances: Vec<_> = node.view().read(|_, ledger| ledger.rows().map(|row| row.instance).collect());
    let mut fallbacks = instances.into_iter().flat_map(|instance| node.exchange().paths.fallbacks(instance));
    let known = fallbacks.find(|fallback| fallback.cause != Cause::NoSharedMemory && fallback.cause.affects(lane));
    let unknown =
        "the second rank cannot expose its GPU memory, so lanes copy through host memory; see its `gpus` in the JSON";
    Some(known.map_or(unknown.into(), |fallback| fallback.to_string()))
}

/// A fixed prompt. The bias fixes the output too, so that a near-tie cannot make two runs diverge.
fn request() -> EngineRequest {
    EngineRequest {
        label: Default::default(),
        adapter: None,
        inputs: Vec::new(),
        images: Vec::new(),
        prompt: (0..PROMPT_TOKENS).map(|at| (at * 97 % VOCABULARY) as u32).collect(),
        sampling: SamplingParams { temperature: 0.0, logit_bias: vec![(7, 100.0)], ..SamplingParams::default() },
        max_tokens: 2 * HALF,
        stop_tokens: Vec::new(),
        prompt_logprobs: false,
        resume: Vec::new(),
        salt: Default::default(),
        flow: Default::default(),
    }
}

/// The RMS difference of two rows, relative to the RMS of the second.
fn difference(row: &[f32], expected: &[f32]) -> f64 {
    let squares = |values: &mut dyn Iterator<Item = f32>| values.map(|value| f64::from(value).powi(2)).sum::<f64>();
    (squares(&mut row.iter().zip(expected).map(|(a, b)| a - b)) / squares(&mut expected.iter().copied())).sqrt()
}

fn wait_until(deadline: Instant, failure: &'static str, condition: impl Fn() -> bool) -> Result<()> {
    while !condition() {
        ensure!(Instant::now() < deadline, failure);
        std::thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}
