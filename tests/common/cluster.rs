//! A small in-process cluster: node 0 runs a model, and the other nodes lend it memory.
#![allow(dead_code, reason = "each test binary uses a subset")]

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use distkv_compute::device::cpu::Math;
use distkv_compute::device::tensor::DType;
use distkv_cuda::{Feature, Features, LendingOptions};
use distkv_engine::engine::{EngineOutput, EngineRequest, EngineStream, FinishReason, LogitTap};
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::transports::FabricChoice;
use distkv_engine::node::{GpuSettings, Instance, MemorySettings, ModelParts, NodeConfig, StartError, Trust, Tuning};
use distkv_engine::qualify;
use distkv_engine::transfer::disk::DiskConfig;
use distkv_engine::updates::UpdateConfig;
use distkv_fabric::ofi;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::{self, ModelFiles};
use distkv_model::sampler::SamplingParams;
use distkv_model::synth::synth_to;
use distkv_schedule::interface::{SchedulerConfig, SharePrompts, SplitSteps, StepTime};
use serde_json::{Value, json};

/// The cluster key of all nodes in a test's own process.
pub const KEY: [u8; 32] = [7; 32];

/// All but those that [`Setup::gpu_lending`] selects.
const GPU_FEATURES: Features = Features::ALL.without(Feature::OverlappedTransfers).without(Feature::ReservedSms);

/// Writes a small random Llama with a long context to `dir`. `changes` overrides fields of its config.
pub fn model(dir: &Path, changes: Value) -> ModelFiles {
    model_of(dir, changes, DType::F32)
}

/// Like [`model`], with weights of type `dtype`.
pub fn model_of(dir: &Path, changes: Value, dtype: DType) -> ModelFiles {
    let mut config = json!({
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "hidden_size": 96,
        "intermediate_size": 192,
        "num_hidden_layers": 3,
        "num_attention_heads": 6,
        "num_key_value_heads": 2,
        "head_dim": 16,
        "vocab_size": 320,
        "max_position_embeddings": 16384,
        "rms_norm_eps": 1e-5,
        "rope_theta": 100000.0,
        "hidden_act": "silu",
        "tie_word_embeddings": true,
        "torch_dtype": "float32"
    });
    for (name, value) in changes.as_object().unwrap() {
        config[name] = value.clone();
    }
    synth_to(dir, &config, 7, dtype).unwrap();
    load::open(dir).unwrap()
}

/// All logit rows of a run, each with its token position.
pub type Logits = Arc<Mutex<Vec<(usize, Vec<f32>)>>>;

pub struct Cluster {
    /// The `--cluster` name with which other processes can join.
    pub name: String,
    pub node: Instance,
    pub lenders: Vec<Instance>,
    pub logits: Logits,
    /// Set when the engine has its first logits, before it locks `logits`.
    pub has_logits: Arc<AtomicBool>,
}

/// Configuration of a test cluster.
#[derive(Clone)]
pub struct Setup {
    pub device: DeviceName,
    pub fabric: FabricChoice,
    pub kv_dtype: KvDtype,
    /// KV capacity in tokens of node 0, then of each lender. Instance 0 also has room for one sequence's local groups.
    pub tokens: Vec<usize>,
    pub chunk: usize,
    /// Maximum number of sequences per step.
    pub sequences: usize,
    /// Records all logits in `Cluster::logits`.
    pub taps: bool,
    pub threads: usize,
    pub math: Math,
    pub batch_invariant: bool,
    pub gpu_features: Features,
    pub gpu_lending: LendingOptions,
    pub tuning: Tuning,
    pub replicas: usize,
    /// Maximum number of rBlocks that planned moves transfer per step.
    pub move_blocks: usize,
    pub share_prompts: SharePrompts,
    pub split_steps: SplitSteps,
    /// Instance 0's pool takes all free device memory instead of `tokens[0]`.
    pub whole_device: bool,
    /// The lenders run the model too, and lend device memory.
    pub device_lends: bool,
    /// KV capacity in tokens of node 0's host tier.
    pub host_tier: usize,
    /// Instance 0's disk cache.
    pub disk: Option<DiskConfig>,
    pub updates: Option<UpdateConfig>,
}

impl Setup {
    pub fn new(fabric: FabricChoice, kv_dtype: KvDtype, tokens: &[usize]) -> Self {
        Self {
            device: DeviceName::Cpu,
            fabric,
            kv_dtype,
            tokens: tokens.to_vec(),
            chunk: 128,
            sequences: 64,
            taps: true,
            threads: 1,
            math: Math::Exact,
            batch_invariant: false,
            gpu_features: GPU_FEATURES,
            gpu_lending: LendingOptions::default(),
            tuning: Tuning::default(),
            replicas: 1,
            move_blocks: 4,
            share_prompts: SharePrompts::Off,
            split_steps: SplitSteps::Never,
            whole_device: false,
            device_lends: false,
            host_tier: 0,
            disk: None,
            updates: None,
        }
    }

    pub fn start(&self, files: &ModelFiles) -> Cluster {
        self.start_by(files, Instance::engine).unwrap()
    }

    /// Like [`start`](Self::start), but node 0 is constructed by `engine`.
    pub fn start_by(
        &self,
        files: &ModelFiles,
        engine: impl FnOnce(&NodeConfig, ModelParts) -> Result<Instance, StartError>,
    ) -> Result<Cluster, StartError> {
        let logits = Logits::default();
        let has_logits = Arc::new(AtomicBool::new(false));
        let seen = logits.clone();
        let reached = has_logits.clone();
        let config = self.node_config();
        let shape = files.config.kv_shape(16, self.kv_dtype);
        let bytes = |tokens: usize| shape.blocks_for(tokens) * shape.block_bytes();
        let max_sequences = self.sequences;
        let parts = |kv_bytes, tap| ModelParts {
            shares_device: false,
            updates: self.updates.clone(),
            config: files.config.clone(),
            weights: files.weights.clone(),
            chunk_source: None,
            kv_dtype: self.kv_dtype,
            block_tokens: 16,
            token_ranks: 1,
            device: self.device,
            memory: MemorySettings { kv_bytes, ..Default::default() },
            speculation: Default::default(),
            draft: None,
            encoder: None,
            score_head: None,
            vision: files.vision.clone(),
            threads: self.threads,
            math: self.math,
            batch_invariant: self.batch_invariant,
            gpu: GpuSettings {
                lending: self.gpu_lending,
                ..GpuSettings::new(qualify::FeatureRequest::unchecked(self.gpu_features))
            },
            schedule: SchedulerConfig {
                max_rows: self.chunk + max_sequences,
                chunk_rows: self.chunk,
                step_time: StepTime::Unlimited,
                free_rows: 0,
                light_rows: None,
                max_logits: max_sequences,
                scores_on_device: false,
                max_sequences,
                replicas: self.replicas,
                move_blocks: self.move_blocks,
                share_prompts: self.share_prompts,
                split_steps: self.split_steps,
            },
            max_model_len: files.config.max_positions,
            max_waiting: 1024,
            tap,
            draft_tap: None,
            progress: Box::new(|_| {}),
        };
        let lender = |&tokens: &usize| match self.device_lends {
            true => Instance::engine(&config, parts(Some(bytes(tokens)), None)),
            false => Instance::lender(&config, bytes(tokens)),
        };
        let lenders = self.tokens[1..].iter().map(lender).collect::<Result<Vec<Instance>, _>>()?;
        let join = lenders.iter().map(|l| l.control_address().to_string()).collect();
        let tap = self.taps.then(|| -> LogitTap {
            Box::new(move |_, position, row| {
                reached.store(true, Ordering::Release);
                seen.lock().unwrap().push((position, row.to_vec()));
            })
        });
        let local_groups = files.config.layer_groups().local(&files.config.kv_shape(16, self.kv_dtype));
        let reach = self.tokens.iter().sum::<usize>() + self.host_tier;
        let pool_tokens = match local_groups.index() {
            // The index keys of the longest context take most of a small pool, so that its latents are borrowed.
            Some(index) => {
                // A checkpoint is taken only from blocks that are not reserved for the request.
                let spare = if local_groups.state_blocks().is_some() { 3 } else { 2 };
                let blocks = reach.min(files.config.max_positions).div_ceil(16 * index.span) + spare;
                self.tokens[0].max(16 * blocks) + 16 * local_groups.min_blocks(0, 16)
            }
            None => self.tokens[0] + 16 * local_groups.min_blocks(usize::MAX, 16),
        };
        let parts = parts((!self.whole_device).then(|| bytes(pool_tokens)), tap);
        let name = config.trust.cluster.clone();
        let node = engine(
            &NodeConfig { join, disk: self.disk.clone(), ..config.clone() },
            ModelParts { memory: MemorySettings { host_kv_bytes: bytes(self.host_tier), ..parts.memory }, ..parts },
        )?;
        let cluster = Cluster { name, node, lenders, logits, has_logits };
        let members = cluster.lenders.len();
        until("all members to appear in the ledger", || {
            cluster.node.view().ledger().instances.iter().filter(|i| !i.me && i.row.is_some()).count() == members
        });
        // The engine learns about the lenders' capacity slightly later.
        until("the engine to see all lendable memory", || match local_groups.index() {
            Some(_) => 16 * cluster.node.stats().blocks.reach >= reach - self.tokens[0] + pool_tokens,
            None => cluster.node.stats().reach_tokens >= reach,
        });
        Ok(cluster)
    }

    fn node_config(&self) -> NodeConfig {
        NodeConfig {
            shares_cache: true,
            is_transient: false,
            node: None,
            retained: None,
            kept_adapters: None,
            disk: None,
            trust: Trust { key: KEY, ..Trust::private(format!("test-{}", unique_name())) },
            access: Default::default(),
            rdma: Default::default(),
            // libfabric's tcp provider is available on every machine.
            ofi: ofi::Selection { provider: Some("tcp".into()), ..Default::default() },
            require_rdma: false,
            rank: 0,
            join: Vec::new(),
            job: None,
            fabric_listen: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0),
            ports: None,
            http: String::new(),
            device: self.device,
            peers: None,
            fabric: self.fabric,
            lend: 1.0,
            is_isolated: false,
            creditor_threads: 1,
            shares_threads: false,
            host_tier: Default::default(),
            pin: false,
            tuning: self.tuning,
        }
    }
}

impl Cluster {
    pub fn submit(&self, prompt: Vec<u32>, max_tokens: usize, prompt_logprobs: bool) -> EngineStream {
        Self::submit_to(&self.node, prompt, max_tokens, prompt_logprobs)
    }

    pub fn submit_to(node: &Instance, prompt: Vec<u32>, max_tokens: usize, prompt_logprobs: bool) -> EngineStream {
        node.handle().unwrap().submit(EngineRequest { prompt_logprobs, ..greedy(prompt, max_tokens) }).unwrap()
    }

    /// Waits until the lenders know node 0 and each other, as helpers must. Starting waits only for node 0's ledger.
    pub fn await_all_ledgers(&self) {
        until("all ledgers to be complete", || {
            self.lenders.iter().all(|lender| lender.view().members() == self.lenders.len())
        });
    }

    /// Waits until every block on every node is free again, then checks the tables' invariants.
    pub fn assert_all_returned(&self) {
        let lending = || self.lenders.iter().filter_map(Instance::lent_pool).chain(self.node.host_pool().cloned());
        until("all memory to be returned", || {
            let stats = self.node.stats();
            let lent = lending().all(|p| p.table().counts().used == 0);
            lent && stats.running == 0 && stats.blocks.free + stats.blocks.cached == stats.blocks.total
        });
        for pool in lending().chain(self.node.pool().cloned()) {
            // The check needs a table at rest, but write-back may still allocate. Real damage outlasts that.
            until("a consistent rBlock table", || {
                pool.table().check_invariants().inspect_err(|error| eprintln!("{error}")).is_ok()
            });
        }
    }

    pub fn stop(self) {
        self.node.stop();
        self.lenders.into_iter().for_each(Instance::stop);
    }
}

/// Collects the tokens of a stream that must finish successfully.
pub fn tokens(stream: EngineStream) -> Vec<u32> {
    outcome(stream).unwrap()
}

/// Collects the tokens of a stream, or returns its error message.
pub fn outcome(mut stream: EngineStream) -> Result<Vec<u32>, String> {
    let mut tokens = Vec::new();
    loop {
        match stream.blocking_next() {
            Some(EngineOutput::Token { id, .. }) => tokens.push(id),
            Some(EngineOutput::Finished { reason }) => {
                assert!(matches!(reason, FinishReason::Length | FinishReason::Stop));
                return Ok(tokens);
            }
            Some(EngineOutput::Failed(error)) => return Err(error.to_string()),
            Some(
                EngineOutput::Started { .. }
                | EngineOutput::PromptLogprobs(_)
                | EngineOutput::Embedding(_)
                | EngineOutput::Version(_)
                | EngineOutput::Routing { .. },
            ) => {}
            None => return Err("the stream closed without `Finished` or `Failed`".into()),
        }
    }
}

/// Polls `condition` until it is true; panics after 60 s.
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out after 60 s waiting for {what}");
        std::thread::yield_now();
        std::thread::park_timeout(Duration::from_millis(2));
    }
}

/// A pseudo-random prompt from a linear congruential generator.
pub fn prompt(seed: u64, len: usize) -> Vec<u32> {
    let mut state = seed.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(3_037_000_493);
    (0..len)
        .map(|_| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as u32 % 320
        })
        .collect()
}

fn unique_name() -> String {
    use std::sync::atomic::{AtomicU32, Ordering};
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

pub fn greedy(prompt: Vec<u32>, max_tokens: usize) -> EngineRequest {
    EngineRequest {
        label: Default::default(),
        adapter: None,
        inputs: Vec::new(),
        images: Vec::new(),
        prompt: prompt.into(),
        sampling: SamplingParams { temperature: 0.0, ..SamplingParams::default() },
        max_tokens,
        stop_tokens: Vec::new(),
        prompt_logprobs: false,
        resume: Vec::new(),
        salt: Default::default(),
        flow: Default::default(),
    }
}
