//! Reads an adapter's files, and matches their tensors to the base model's matrices. Either format suits a base model in
//! either format.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use distkv_compute::device::UpdateRule;
use distkv_compute::device::adapters::{AdapterLimits, LowRank};
use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::RawTensor;

use super::base_copies::BaseCopies;
use super::peft_config::Config;
use super::{Adapter, Target, Targets, gguf, is_finite, near_miss, peft};
use crate::config::{Mixer, ModelConfig};
use crate::families;
use crate::load::ModelFiles;
use crate::params::{Location, OptionalParams};
use crate::weights::{LayerParam as P, Param};
use distkv_error::model::{ModelError, Result};

/// The configuration and the weights in a PEFT directory.
pub const PEFT_FILES: [&str; 2] = ["adapter_config.json", "adapter_model.safetensors"];
/// The weights that PEFT saves with `safe_serialization=False`. They are read if there are no others.
pub const PEFT_PICKLE: &str = "adapter_model.bin";
/// A file is read if it exceeds the largest adapter in f32 by less than this, so that the error can name the tensor.
const EXCESS_BYTES: usize = 1 << 30;

/// The file with the weights of the PEFT directory `dir`, which may be missing.
pub fn peft_weights(dir: &Path) -> PathBuf {
    let usual = dir.join(PEFT_FILES[1]);
    let pickle = dir.join(PEFT_PICKLE);
    if !usual.exists() && pickle.exists() { pickle } else { usual }
}

/// The tensors that update one of the checkpoint's matrices, which may stack several parameters.
pub(super) struct Pair<'a> {
    /// The name of `a` in the file.
    pub name: String,
    /// `[rank, inputs]`. A tensor of experts stacks such matrices.
    pub a: RawTensor<'a>,
    /// `[outputs, rank]`.
    pub b: RawTensor<'a>,
    pub scale: f32,
    /// One half is zero, so the pair changes nothing, and may be left out.
    pub is_untrained: bool,
}

/// The part of a [`Pair`] that updates one parameter.
pub(super) struct Selection<'a> {
    pub pair: &'a Pair<'a>,
    /// Rows of `a`.
    pub ranks: std::ops::Range<usize>,
    /// Rows of `b`.
    pub rows: std::ops::Range<usize>,
    /// The first column of `b`, and the distance to the next.
    pub columns: (usize, usize),
}

impl<'a> Pair<'a> {
    /// The update of `target`, whose rows are at `location`; `None` if the shapes differ. Both tensors stack the updates
    /// of `experts` matrices.
    pub fn select(&'a self, target: Target, location: &Location, experts: usize) -> Option<Selection<'a>> {
        let Self { a, b, .. } = self;
        let rank = self.b.cols;
        let expert = location.first / (location.rows / experts);
        ((a.rows, a.cols, b.rows) == (experts * rank, target.inputs, location.rows)).then(|| Selection {
            pair: self,
            ranks: expert * rank..(expert + 1) * rank,
            rows: location.first..location.first + target.outputs,
            columns: (0, 1),
        })
    }

    pub fn mismatch(&self, file: &str, inputs: usize, outputs: usize) -> ModelError {
        let [a_rows, a_cols] = [self.a.rows, self.a.cols];
        let [b_rows, b_cols] = [self.b.rows, self.b.cols];
        let problem = format!(
            "A has shape [{a_rows}, {a_cols}] and B [{b_rows}, {b_cols}], but this model needs [rank, {inputs}] and \
             [{outputs}, rank]; was the adapter made for another model?"
        );
        ModelError::tensor(file, &self.name, problem)
    }
}

/// Pairs by the name of the checkpoint's tensor that they update.
pub(super) type Pairs<'a> = BTreeMap<String, Pair<'a>>;

/// Reads adapters for one base model.
pub struct AdapterReader {
    pub(super) config: ModelConfig,
    pub(super) params: OptionalParams,
    pub(super) base_copies: BaseCopies,
    pub(super) has_tower: bool,
    is_gguf: bool,
    targets: Arc<Targets>,
}

impl AdapterReader {
    pub fn new(base: &ModelFiles, limits: AdapterLimits) -> Self {
        let config = base.config.clone();
        let is_gguf = base.path.is_file();
        let naming = if is_gguf { families::of(config.family).naming } else { base.params.naming };
        let targets = Arc::new(Targets::new(&config, &*base.weights, limits));
        let base_copies = BaseCopies::new(base);
        let has_tower = base.vision.is_some();
        Self { config, params: OptionalParams { naming, ..base.params }, base_copies, has_tower, is_gguf, targets }
    }

    pub fn targets(&self) -> &Arc<Targets> {
        &self.targets
    }

    /// `path` is a PEFT directory or a GGUF file. Every tensor that changes the model's output is applied, or else named
    /// in the error.
    pub fn read(&self, path: &Path) -> Result<Adapter> {
        if let Some(problem) = near_miss::explain(path) {
            return Err(ModelError::path(path, problem));
        }
        if std::fs::metadata(path).map_err(|error| ModelError::io(path, error))?.is_dir() {
            peft::read(self, path)
        } else {
            gguf::read(self, path)
        }
    }

    /// Like [`read`](Self::read), for the contents of the files. Without a `config`, the weights are a GGUF file.
    pub fn parse(&self, config: Option<&[u8]>, weights: &[u8]) -> Result<Adapter> {
        match config {
            Some(config) => peft::parse(self, &Config::read(PEFT_FILES[0], config)?, PEFT_FILES[1], weights),
            None => gguf::parse(self, "adapter.gguf", weights),
        }
    }

    pub(super) fn max_file_bytes(&self) -> usize {
        2 * self.targets.max_bytes() + self.base_copies.max_bytes() + EXCESS_BYTES
    }

    /// Checks that `path` is a regular file that is not too large, and returns its size.
    pub(super) fn check_file(&self, path: &Path) -> Result<u64> {
        let metadata = std::fs::metadata(path).map_err(|error| ModelError::io(path, error))?;
        if !metadata.is_file() {
            return Err(ModelError::path(path, "the path is not a regular file"));
        }
        if metadata.len() > self.max_file_bytes() as u64 {
            let problem =
                format!("the file has {} bytes, more than any adapter within --max-lora-rank", metadata.len());
            return Err(ModelError::path(path, problem));
        }
        Ok(metadata.len())
    }

    /// The file is not mapped, because a trainer may overwrite it at any time.
    pub(super) fn read_bytes(&self, path: &Path) -> Result<Vec<u8>> {
        let size = self.check_file(path)?;
        let mut bytes = Vec::with_capacity(size as usize);
        let read = std::fs::File::open(path).and_then(|file| file.take(size).read_to_end(&mut bytes));
        read.map_err(|error| ModelError::io(path, error))?;
        Ok(bytes)
    }

    /// Builds the adapter from what `select` finds for each target among the `pairs` of `file`.
    pub(super) fn assemble<'a>(
        &self,
        (file, is_gguf): (&str, bool),
        pairs: &'a Pairs<'a>,
        select: impl Fn(Target) -> Result<Option<Selection<'a>>>,
    ) -> Result<Adapter> {
        let mut updates = Vec::new();
        let mut used = BTreeSet::new();
        for (index, &target) in (0..).zip(&self.targets.all) {
            let Some(selection @ Selection { pair, .. }) = select(target)? else { continue };
            let invalid = |problem: String| ModelError::tensor(file, &pair.name, problem);
            match self.targets.check_rank(target, selection.ranks.len()) {
                Err(_) if pair.is_untrained => continue,
                checked => checked.map_err(|error| invalid(error.0))?,
            }
            let factors = self.factors(target, &selection, is_gguf);
            if !is_finite(&factors) {
                return Err(invalid("the update has values that are not finite".into()));
            }
            updates.push((index, factors));
            used.insert(&pair.name);
        }
        if let Some(pair) = pairs.values().find(|pair| !pair.is_untrained && !used.contains(&pair.name)) {
            return Err(unsupported_tensor(file, &pair.name));
        }
        if updates.is_empty() {
            return Err(ModelError::file(file, "the file has no LoRA tensors for the language model"));
        }
        Ok(self.targets.adapter(updates))
    }

    fn factors(&self, target: Target, selection: &Selection<'_>, is_gguf: bool) -> LowRank {
        let Selection { pair, ranks, rows, columns } = selection;
        let rank = selection.ranks.len();
        let mut a = dequantize(&pair.a.row_range(ranks.clone()));
        let mut b = columns_of(&pair.b.row_range(rows.clone()), *columns);
        if let Some(order) = gguf_order(&self.config, target).filter(|_| is_gguf != self.is_gguf) {
            let vectors = if matches!(target.param, Param::Layer(_, P::DeltaOut)) { &mut a } else { &mut b };
            vectors.chunks_exact_mut(order.len()).for_each(|vector| reorder(vector, &order, self.is_gguf));
        }
        LowRank::new(rank, &a, &b, pair.scale)
    }
}

/// Every `step`th column from `first` on, one after another. With a step above 1, the tensor must not be quantized.
fn columns_of(tensor: &RawTensor<'_>, (first, step): (usize, usize)) -> Vec<f32> {
    let cols = tensor.cols / step;
    let by_row = if step == 1 {
        dequantize(tensor)
    } else {
        let elements = tensor.bytes.chunks_exact(tensor.dtype.block_bytes()).skip(first).step_by(step);
        dequantize(&RawTensor { cols, bytes: &elements.collect::<Vec<_>>().concat(), ..*tensor })
    };
    (0..cols).flat_map(|column| by_row[column..].iter().step_by(cols).copied()).collect()
}

pub(super) fn unsupported_tensor(file: &str, tensor: &str) -> ModelError {
    let problem = "unsupported: adapters apply only to this model's lm_head and its attention and feed-forward projections, \
                   which exclude embeddings, biases, routers, kv_b_proj, indexers and vision towers; if the adapter was \
                   made for this model, merge it with PEFT's merge_and_unload(), and serve the result";
    ModelError::tensor(file, tensor, problem)
}

/// For each row of `target` in a GGUF file, its row in Hugging Face's order; `None` if they are the same. The output
/// projection of a delta net has its columns reordered instead.
fn gguf_order(config: &ModelConfig, target: Target) -> Option<Vec<usize>> {
    let Param::Layer(layer, param) = target.param else { return None };
    let family = families::of(config.family);
    match (config.mixers[layer], param) {
        (Mixer::Attention(_), P::Q | P::K) if family.gguf_interleaves_rope => {
            let dim = config.layer_attention(layer).heads.head_dim;
            Some((0..target.outputs).map(|row| row / dim * dim + row % 2 * (dim / 2) + row % dim / 2).collect())
        }
        (Mixer::Recurrent(shape), _) if shape.rule == UpdateRule::Delta && families::tiles_value_heads(family) => {
            let (first, len) = match param {
                P::DeltaQkv => (2 * shape.key_width(), shape.value_width()),
                P::DeltaZ | P::DeltaOut => (0, shape.value_width()),
                P::DeltaB | P::DeltaA => (0, shape.value_heads),
                _ => return None,
            };
            let dim = len / shape.value_heads;
            let ratio = shape.value_heads / shape.key_heads;
            let head = |tiled: usize| tiled % shape.key_heads * ratio + tiled / shape.key_heads;
            Some((0..first).chain((0..len).map(|row| first + head(row / dim) * dim + row % dim)).collect())
        }
        _ => None,
    }
}

fn reorder(vector: &mut [f32], order: &[usize], to_gguf: bool) {
    let original = vector.to_vec();
    for (gguf, &usual) in order.iter().enumerate() {
        let (to, from) = if to_gguf { (gguf, usual) } else { (usual, gguf) };
        vector[to] = original[from];
    }
}
