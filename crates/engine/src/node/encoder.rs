//! Starts the instance of an encoder. It has no KV pool, so it neither lends nor borrows, and has no cache.

use std::sync::Arc;

use distkv_cluster::control::cost::Sizes;
use distkv_cluster::control::message::Role;
use distkv_cluster::control::rmanager::PoolSource;
use distkv_cluster::control::row::Tier;
use distkv_compute::device::EncoderKernels;
use distkv_compute::device::cpu::CpuDevice;
use distkv_cuda::{CudaDevice, Feature, Features};
use distkv_model::encoder::{Encoder, EncoderModel, Input, Limits, check_gpu};
use distkv_schedule::encoding::EncoderLimits;

use super::assembly::Assembly;
use super::cache::Cache;
use super::device::{DeviceName, EngineDevice};
use super::running::ModelInfo;
use super::sockets::Sockets;
use super::{Instance, ModelParts, NodeConfig, NodeControl, StartError, clear, identity};
use crate::engine::encoder::{Encode, Encoded, EncoderConfig, EncoderEngine};
use crate::qualify::Mode;

/// The router needs sizes of blocks, although an encoder has none.
const SIZES: Sizes = Sizes { block_tokens: 16, layers: 1, token_bytes: 1, query_bytes: 1, top_k: None };

/// What [`ModelParts`] has in addition for an encoder.
#[derive(Clone)]
pub struct EncoderParts {
    pub model: EncoderModel,
    pub limits: EncoderLimits,
}

impl EncoderParts {
    /// The largest batch, if an input has at most `max_len` tokens.
    pub fn batch(&self, max_len: usize) -> Limits {
        Limits { rows: self.limits.rows.max(max_len), inputs: self.limits.inputs }
    }
}

impl Instance {
    /// Loads an encoder, and starts its thread. Of `model`, only the device, its settings and the limits are used.
    pub fn encoder(config: &NodeConfig, mut model: ModelParts, encoder: EncoderParts) -> Result<Self, StartError> {
        let node = config.node.clone().map_or_else(|| NodeControl::bind(config), Ok)?;
        let (encode, describe, hash) = {
            let _watched = crate::watchdog::watching("loading the weights");
            let (encode, describe) = load(config, &mut model, &encoder)?;
            (encode, describe, encoder.model.fingerprint())
        };
        (model.progress)(model.weights.total_bytes());
        let fingerprint = identity::fingerprint(&model, hash);
        let identity = Some(identity::of_model(&model, hash, None, [fingerprint; 2], SIZES));

        let instance = node.next_instance();
        let cache = Default::default();
        let cleared_at = node.view().cleared_at();
        let sockets =
            Sockets { node, instance, creditors: Default::default(), host_creditors: Default::default(), cache };
        let mut assembly = Assembly::new(config, sockets, PoolSource::Nothing, Role::Engine)?;
        assembly.config.profile.model = Some(fingerprint);
        assembly.config.is_isolated = true;
        // The disk has the KV of the node's other models, which must not outlast a clearing of the cache.
        assembly.config.cleared_at = cleared_at;
        assembly.clear_disk = config.disk.clone().map(clear::unused_disk);
        if model.device != DeviceName::Cpu {
            assembly.config.tier = Tier::Device;
        }
        let config = &NodeConfig { disk: None, retained: None, ..config.clone() };
        let cache = Cache::start(config, &mut assembly, None, Vec::new())?;

        let max_len = model.max_model_len;
        let max_waiting = model.max_waiting;
        let engine = EncoderConfig { limits: encoder.limits, max_len, max_waiting };
        let running = EncoderEngine::start(engine, encoder.model, encode)?;
        let instance = assembly.finish(config, Some(running), cache, Vec::new(), Arc::default(), describe)?;
        let model = ModelInfo { fingerprint: Some(fingerprint), identity, ..ModelInfo::default() };
        Ok(Self { model, ..instance })
    }
}

/// Also returns the description of the device.
fn load(config: &NodeConfig, model: &mut ModelParts, encoder: &EncoderParts) -> Result<(Encode, String), StartError> {
    let batch = encoder.batch(model.max_model_len);
    let layers = model.config.layers;
    model.schedule = model.schedule.sized(batch.rows, 1);
    model.gpu.qualified.on = Features::of(&[Feature::Kernels]);
    match model.device {
        DeviceName::Cpu => {
            Ok(boxed(Encoder::load(CpuDevice::create(config.pin, model)?, &encoder.model, batch)?, layers))
        }
        DeviceName::Cuda(_) => {
            let load = if model.gpu.request.mode == Mode::Off { Encoder::load } else { check_gpu };
            Ok(boxed(load(CudaDevice::create(config.pin, model)?, &encoder.model, batch)?, layers))
        }
    }
}

fn boxed<D: EngineDevice + EncoderKernels>(mut encoder: Encoder<D>, layers: usize) -> (Encode, String) {
    let describe = encoder.device().describe();
    let encode = move |inputs: &[Input], slices: usize| {
        encoder.start(inputs)?;
        loop {
            if let Some(vectors) = encoder.advance(layers / slices)? {
                let has_busy_neighbor = encoder.device().has_busy_neighbor();
                return Ok(Encoded { vectors, waited: encoder.waited(), has_busy_neighbor });
            }
        }
    };
    (Box::new(encode), describe)
}
