//! LoRA adapters on the host.
//!
//! An [`Adapter`] is independent of the file that it came from: it has the base model's order of rows and columns, and its
//! scaling is applied. In this form it is hashed, sent to other nodes, and cut for a device.

mod base_copies;
mod file;
mod gguf;
mod near_miss;
mod peft;
mod peft_config;
mod pickle;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use distkv_compute::device::adapters::{AdapterLimits, LowRank, SiteShape};
use distkv_error::Problem;
use distkv_kv::name::AdapterId;
use half::f16;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::config::ModelConfig;
use crate::order::possible_params;
use crate::share::Share;
use crate::weights::{Param, WeightSource};

pub use self::file::{AdapterReader, PEFT_FILES, PEFT_PICKLE, peft_weights};

pub struct Adapter {
    id: AdapterId,
    /// Each with its index in [`Targets`], in ascending order.
    updates: Vec<(u32, LowRank)>,
    by_param: HashMap<Param, usize>,
}

impl PartialEq for Adapter {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

impl std::fmt::Debug for Adapter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Adapter").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Adapter {
    pub fn id(&self) -> AdapterId {
        self.id
    }

    pub(crate) fn update(&self, param: Param) -> Option<&LowRank> {
        self.by_param.get(&param).map(|&index| &self.updates[index].1)
    }

    /// For each update: its target's index, its rank, its scales, A and B. The id is the hash of these bytes, so a change
    /// of the format makes the adapters' blocks in disk caches cold.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&self.updates, |part| bytes.extend_from_slice(part));
        bytes
    }
}

fn write(updates: &[(u32, LowRank)], mut out: impl FnMut(&[u8])) {
    for (index, factors @ LowRank { scales, a, b }) in updates {
        out([*index, factors.rank() as u32].map(u32::to_le_bytes).as_flattened());
        out(bytemuck::cast_slice(scales));
        out(bytemuck::cast_slice(a));
        out(bytemuck::cast_slice(b));
    }
}

/// A matrix that adapters may update.
#[derive(Clone, Copy)]
struct Target {
    param: Param,
    outputs: usize,
    inputs: usize,
}

impl Target {
    fn is_expert(self) -> bool {
        matches!(self.param, Param::Layer(_, param) if param.expert().is_some())
    }
}

fn is_target(config: &ModelConfig, param: Param) -> bool {
    matches!(param, Param::Layer(layer, _) if layer < config.model_layers()) && config.is_adapted(param)
}

/// The sites of `share` before it is loaded, as if no matrices were stacked.
pub fn planned_sites(share: &Share, weights: &dyn WeightSource) -> Vec<SiteShape> {
    let model = share.model();
    let site =
        |inputs, outputs, is_expert| SiteShape { inputs, parts: std::iter::once(0..outputs).collect(), is_expert };
    let of_param = |param| {
        let part = share.part_of(weights, param)?;
        Some(site(part.cols, part.rows, matches!(param, Param::Layer(_, it) if it.expert().is_some())))
    };
    let head = share.is_last_stage().then(|| site(model.hidden, share.vocab.len(), false));
    possible_params(model).filter(|param| is_target(model, *param)).filter_map(of_param).chain(head).collect()
}

/// The matrices of a model that adapters may update, and this node's limits on their ranks.
pub struct Targets {
    all: Vec<Target>,
    limits: AdapterLimits,
}

impl Targets {
    pub fn new(config: &ModelConfig, weights: &dyn WeightSource, limits: AdapterLimits) -> Self {
        let params = possible_params(config).filter(|param| is_target(config, *param));
        let target = |param| weights.get(param).map(|it| Target { param, outputs: it.rows, inputs: it.cols });
        // The head comes last, because the indices are part of an adapter's id. It is a target even if it is tied.
        let head = Target { param: Param::LmHead, outputs: config.vocab, inputs: config.hidden };
        Self { all: params.filter_map(target).chain([head]).collect(), limits }
    }

    pub fn limits(&self) -> AdapterLimits {
        self.limits
    }

    /// The rank limit of `target`, and the option that sets it.
    fn limit(&self, target: Target) -> (usize, &'static str) {
        match target.is_expert() {
            true => (self.limits.expert_rank, "--max-expert-lora-rank"),
            false => (self.limits.rank, "--max-lora-rank"),
        }
    }

    fn check_rank(&self, target: Target, rank: usize) -> Result<(), Problem> {
        match self.limit(target) {
            _ if rank == 0 => Err("the rank is 0".into()),
            (limit, option) if rank > limit => Err(Problem(format!("rank {rank} is greater than {option} {limit}"))),
            _ => Ok(()),
        }
    }

    /// The size of the largest adapter's [encoding](Adapter::encode).
    pub fn max_bytes(&self) -> usize {
        self.all.iter().map(|it| 8 + self.limit(*it).0 * (4 + 2 * (it.inputs + it.outputs))).sum()
    }

    /// The inverse of [`Adapter::encode`], for untrusted bytes.
    pub fn decode(&self, mut bytes: &[u8]) -> Result<Adapter, Problem> {
        fn take<T: bytemuck::Pod>(bytes: &mut &[u8], count: usize) -> Result<Vec<T>, Problem> {
            let taken = bytes.split_off(..count * size_of::<T>()).ok_or("the adapter is truncated")?;
            let mut values = vec![T::zeroed(); count];
            bytemuck::cast_slice_mut(&mut values).copy_from_slice(taken);
            Ok(values)
        }
        let mut updates: Vec<(u32, LowRank)> = Vec::new();
        while !bytes.is_empty() {
            let header = take::<u32>(&mut bytes, 2)?;
            let index = header[0];
            let rank = header[1] as usize;
            let target = self.all.get(index as usize).filter(|_| updates.last().is_none_or(|last| last.0 < index));
            let target = *target.ok_or("the adapter updates an unknown matrix")?;
            self.check_rank(target, rank)?;
            let scales = take::<f32>(&mut bytes, rank)?;
            let a = take::<f16>(&mut bytes, rank * target.inputs)?;
            updates.push((index, LowRank { scales, a, b: take(&mut bytes, rank * target.outputs)? }));
        }
        if !updates.iter().all(|(_, factors)| is_finite(factors)) {
            return Err("the adapter has values that are not finite".into());
        }
        Ok(self.adapter(updates))
    }

    /// A seeded adapter of every target that the limits allow, which changes each output by about a quarter. For checks
    /// and benchmarks.
    pub fn random(&self, seed: u64, rank: usize) -> Adapter {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let mut noise = |len: usize| (0..len).map(|_| random.random_range(-1.0..1.0)).collect::<Vec<f32>>();
        let allowed = (0..).zip(&self.all).filter(|(_, target)| self.check_rank(**target, rank).is_ok());
        let updates = allowed.map(|(index, &Target { outputs, inputs, .. })| {
            let scale = 0.75 / ((rank * inputs) as f32).sqrt();
            (index, LowRank::new(rank, &noise(rank * inputs), &noise(rank * outputs), scale))
        });
        self.adapter(updates.collect())
    }

    fn adapter(&self, updates: Vec<(u32, LowRank)>) -> Adapter {
        let mut hasher = blake3::Hasher::new_derive_key("distkv adapter v1");
        write(&updates, |part| _ = hasher.update(part));
        let by_param = updates.iter().map(|(index, _)| self.all[*index as usize].param).zip(0..).collect();
        Adapter { id: AdapterId(*hasher.finalize().as_bytes()), updates, by_param }
    }
}

fn is_finite(LowRank { scales, a, b }: &LowRank) -> bool {
    scales.iter().all(|scale| scale.is_finite()) && a.iter().chain(b).all(|value| value.is_finite())
}
