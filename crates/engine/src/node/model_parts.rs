//! The model of a node, and the settings of its engine.

use std::sync::Arc;

use distkv_compute::device::DeviceError;
use distkv_compute::device::adapters::AdapterLimits;
use distkv_compute::device::cpu::Math;
use distkv_cuda::{Features, LendingOptions};
use distkv_kv::groups::LocalGroups;
use distkv_kv::rblock::{KvDtype, KvShape};
use distkv_model::adapter::Targets;
use distkv_model::config::ModelConfig;
use distkv_model::load::ScoreHead;
use distkv_model::share::{Division, Share};
use distkv_model::stream::{ChunkSource, WeightStream};
use distkv_model::transformer::{LoadError, Transformer};
use distkv_model::vision::Vision;
use distkv_model::weights::WeightSource;
use distkv_schedule::head::SAVED_PER_SEQUENCE;
use distkv_schedule::interface::{SchedulerConfig, SharePrompts, SplitSteps, StepTime};
use distkv_support::Bytes;

use super::device::{DeviceName, EngineDevice, MIN_BLOCKS, blocks};
use super::memory_plan::Peers;
use super::{EncoderParts, NodeConfig, StartError, host};
use crate::engine::speculation::SpeculationConfig;
use crate::engine::{DraftTap, LogitTap};
use crate::qualify::{self, Qualified};
use crate::updates::UpdateConfig;

/// The model and engine settings of a node that runs a model.
pub struct ModelParts {
    pub config: ModelConfig,
    pub weights: Arc<dyn WeightSource>,
    /// Set if the ranks of a job [divide the reading](super::weights) of the weights.
    pub chunk_source: Option<Arc<dyn ChunkSource>>,
    pub kv_dtype: KvDtype,
    /// Tokens per rBlock.
    pub block_tokens: usize,
    /// With tensor parallelism: [`Division::token_ranks`].
    pub token_ranks: usize,
    pub device: DeviceName,
    pub memory: MemorySettings,
    pub gpu: GpuSettings,
    /// Number of CPU compute threads.
    pub threads: usize,
    /// Other models may be resident on the device too.
    pub shares_device: bool,
    /// Precision of activations in matrix multiplications.
    pub math: Math,
    /// Makes logits independent of the rest of the batch.
    pub batch_invariant: bool,
    pub schedule: SchedulerConfig,
    pub speculation: SpeculationConfig,
    /// A smaller model that proposes tokens.
    pub draft: Option<Box<ModelParts>>,
    /// Set for an encoder, which has no use for the settings of KV, speculation and updates.
    pub encoder: Option<EncoderParts>,
    /// Set for a decoder that classifies.
    pub score_head: Option<Arc<ScoreHead>>,
    /// Without it, the node takes no images.
    pub vision: Option<Arc<Vision>>,
    /// Without it, the node takes neither adapters nor new weights.
    pub updates: Option<UpdateConfig>,
    /// Maximum context length, in tokens.
    pub max_model_len: usize,
    /// Maximum number of queued requests.
    pub max_waiting: usize,
    /// Optional callback that observes all logits.
    pub tap: Option<LogitTap>,
    /// The same for the logits of a prediction head.
    pub draft_tap: Option<DraftTap>,
    /// Called with the bytes of weights loaded so far.
    pub progress: Box<dyn FnMut(u64) + Send>,
}

/// How a node divides its memory.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemorySettings {
    /// Bytes of local KV cache memory; `None` takes all remaining GPU memory.
    pub kv_bytes: Option<usize>,
    /// Bytes of the host tier, a second pool in host memory; 0 for none.
    pub host_kv_bytes: usize,
    /// Number of leading layers whose expert weights stay in host memory.
    pub host_experts: usize,
    /// Bytes of GPU memory to leave free when `kv_bytes` is `None`.
    pub spare_bytes: usize,
    /// The bytes of the GPU that are for other models, and the part of those that they have yet to allocate.
    pub neighbors_part: usize,
    pub neighbor_bytes: usize,
    /// If the GPU is shared: the bytes that no other model holds.
    pub allowed_bytes: Option<usize>,
    /// The instances whose lanes get GPU memory.
    pub peers: Peers,
}

pub struct GpuSettings {
    /// The GPU features to use. The other settings assume that all of them pass their checks.
    pub request: qualify::FeatureRequest,
    /// Set by [`qualify`](ModelParts::qualify).
    pub qualified: Qualified,
    /// Capture the CUDA graphs of local steps at startup, instead of when a step first needs one.
    pub captures_graphs: bool,
    pub lending: LendingOptions,
}

impl GpuSettings {
    pub fn new(request: qualify::FeatureRequest) -> Self {
        Self { request, qualified: Qualified::default(), captures_graphs: false, lending: LendingOptions::default() }
    }
}

impl ModelParts {
    /// How tensor-parallel ranks divide attention.
    pub fn division(&self) -> Division {
        let of_device = if self.device == DeviceName::Cpu { Division::CPU } else { Division::GPU };
        Division { token_ranks: self.token_ranks, ..of_device }
    }

    /// Settings for a small test model that runs one request at a time, in steps of up to `chunk_rows` prompt tokens. The
    /// caller sizes the pool.
    pub fn small(
        config: ModelConfig,
        weights: Arc<dyn WeightSource>,
        device: DeviceName,
        kv_dtype: KvDtype,
        chunk_rows: usize,
    ) -> Self {
        let schedule = SchedulerConfig {
            max_rows: chunk_rows + 1,
            chunk_rows,
            step_time: StepTime::Unlimited,
            free_rows: chunk_rows,
            light_rows: None,
            max_logits: 1,
            scores_on_device: false,
            max_sequences: 1,
            replicas: 1,
            move_blocks: 0,
            share_prompts: SharePrompts::Off,
            split_steps: SplitSteps::Never,
        };
        Self {
            max_model_len: config.max_positions,
            config,
            weights,
            chunk_source: None,
            kv_dtype,
            block_tokens: 16,
            token_ranks: 1,
            device,
            memory: MemorySettings::default(),
            threads: 1,
            shares_device: false,
            math: Math::Exact,
            batch_invariant: false,
            gpu: GpuSettings::new(qualify::FeatureRequest::unchecked(Features::BASIC)),
            schedule,
            speculation: SpeculationConfig::default(),
            draft: None,
            encoder: None,
            score_head: None,
            vision: None,
            updates: None,
            max_waiting: 1,
            tap: None,
            draft_tap: None,
            progress: Box::new(drop),
        }
    }

    pub fn kv_shape(&self) -> KvShape {
        self.config.kv_shape(self.block_tokens, self.kv_dtype)
    }

    /// Loads `share`, whose progress counts `scale` times. The caller finishes the stream.
    pub(super) fn load<D: EngineDevice>(
        &mut self,
        device: &mut D,
        share: &Share,
        local_groups: Option<LocalGroups>,
        scale: f64,
    ) -> Result<(Transformer<D>, WeightStream), StartError> {
        let _watched = crate::watchdog::watching("loading the weights");
        let Self { weights, chunk_source, schedule, progress, .. } = self;
        let mut stream = WeightStream::new(&**weights, share, chunk_source.take()).map_err(LoadError::Stream)?;
        let rows = schedule.max_rows;
        let logits = schedule.max_logits;
        let progress = |bytes| progress((bytes as f64 * scale).ceil() as u64);
        let loaded =
            Transformer::load_from(device, share, (&**weights, &mut stream), local_groups, rows, logits, progress);
        let mut transformer = loaded.map_err(|error| super::parallel::with_advice(error, self))?;
        self.adapter_limits().map_or(Ok(()), |limits| transformer.reserve_adapters(device, limits))?;
        transformer.reserve_head(device, self.saved_rows())?;
        if self.records_routing() {
            transformer.record_routing(device)?;
        }
        Ok((transformer, stream))
    }

    /// Fails if this host lacks the memory for the n-gram tables of its `shares`. The kernel would end the process as it
    /// fills them.
    pub(super) fn check_host_memory(&self, shares: impl IntoIterator<Item = Share>) -> Result<(), DeviceError> {
        let needed = Bytes(shares.into_iter().map(|share| share.host_bytes(&*self.weights) as usize).sum());
        match host::free_memory().map(Bytes).filter(|free| free.0 < needed.0) {
            Some(free) => Err(DeviceError::OutOfMemory(format!(
                "the n-gram table needs {needed} of host memory, but {free} is free; use an FP8 checkpoint, or \
                 tensor-parallel ranks on several hosts"
            ))),
            None => Ok(()),
        }
    }

    /// Fails if a pool of `bytes` for `config` cannot work, so that this shows before the weights are loaded.
    pub(super) fn check_pool(&self, config: &ModelConfig, bytes: Option<usize>) -> Result<(), StartError> {
        let shape = config.kv_shape(self.block_tokens, self.kv_dtype);
        if let Some(delta) = config.delta_shape().filter(|delta| !delta.fits(&shape)) {
            let bytes = shape.layer_bytes();
            let row = delta.row_bytes();
            let problem = format!(
                "a layer of an rBlock has {bytes} bytes, less than the recurrent state's rows of {row}; raise --block-tokens"
            );
            return Err(DeviceError::Unsupported(problem).into());
        }
        if let Some(keys) = config.layer_groups().index_keys().filter(|keys| !keys.fit(&shape)) {
            let problem = format!(
                "an rBlock of {} tokens cannot hold index keys that each stand for {} tokens; use --block-tokens 16",
                shape.block_tokens, keys.pooling
            );
            return Err(DeviceError::Unsupported(problem).into());
        }
        // A layer that shares latents can have an indexer, but adds no room for its keys to a block.
        if let Some(keys) = config.layer_groups().index_keys().filter(|keys| keys.layers > keys.block_tiles(&shape)) {
            let problem = format!("the index keys of {} layers take more memory than the latents", keys.layers);
            return Err(DeviceError::Unsupported(problem).into());
        }
        match self.device {
            DeviceName::Cpu => blocks(&shape, bytes.unwrap_or(0)).map(drop),
            DeviceName::Cuda(_) => Ok(()),
        }
    }

    /// `kv_bytes`, raised if necessary to hold what cannot be borrowed: one sliding window or recurrent state, and an
    /// image that is computed in one step. `token_ranks` ranks divide the tokens of a block, each into a pool of `shape`.
    pub(super) fn pool_bytes(&self, shape: &KvShape, groups: LocalGroups, token_ranks: usize) -> Option<usize> {
        let given = self.memory.kv_bytes?;
        let block_tokens = self.block_tokens * token_ranks;
        let image =
            self.image_step_tokens().map_or(0, |tokens| groups.scheduled_blocks(tokens.div_ceil(block_tokens) + 1, 0));
        // Index keys grow with the context, so a small pool only limits its length.
        let longest = if groups.index().is_some() { 0 } else { self.max_model_len + 1 };
        let local = groups.min_blocks(longest.div_ceil(block_tokens), block_tokens);
        let minimum = (local + image.max(MIN_BLOCKS)) * shape.block_bytes();
        if local + image == 0 || given >= minimum {
            return Some(given);
        }
        tracing::warn!(
            given,
            minimum,
            "the KV pool is enlarged to hold a sliding window, a recurrent state or an image"
        );
        Some(minimum)
    }

    /// Whether the node has a host tier that needs listeners for lanes.
    pub(super) fn lends_host_tier(&self, config: &NodeConfig) -> bool {
        self.memory.host_kv_bytes > 0 && !config.host_tier.is_optional
    }

    /// The most tokens of an image, if they attend to each other in both directions and so must be in one step.
    pub(super) fn image_step_tokens(&self) -> Option<usize> {
        self.vision.as_ref().filter(|vision| vision.is_bidirectional()).map(|vision| vision.max_frame_tokens())
    }

    /// Raises the rows of a step, so that such an image fits alongside all decodes.
    pub(super) fn make_room_for_images(&mut self) {
        if let Some(tokens) = self.image_step_tokens() {
            self.schedule.max_rows = self.schedule.max_rows.max(tokens + self.schedule.max_logits);
        }
    }

    /// Set if the node takes adapters.
    pub(super) fn adapter_targets(&self) -> Option<&Arc<Targets>> {
        Some(self.updates.as_ref()?.adapters.as_ref()?.targets())
    }

    /// The hidden states that a prediction head keeps between steps.
    pub(super) fn saved_rows(&self) -> usize {
        usize::from(self.config.has_head()) * self.schedule.max_sequences * SAVED_PER_SEQUENCE
    }

    pub(super) fn records_routing(&self) -> bool {
        self.updates.as_ref().is_some_and(|updates| updates.records_routing)
    }

    pub(super) fn adapter_limits(&self) -> Option<AdapterLimits> {
        self.adapter_targets().map(|targets| targets.limits())
    }
}
