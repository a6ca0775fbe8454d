//! Encoders: models that turn a whole input into one vector, with attention in both directions and without a KV pool.
//!
//! [`load::open`](crate::load::open) returns an [`EncoderModel`] among the model's files, and [`Encoder`] computes it on a
//! device. The families are described in `families/encoders.rs`.

mod check;
mod forward;
mod head;
mod tensors;
mod weights;

use std::sync::Arc;

use distkv_compute::device::tensor::DType;
use serde::{Deserialize, Serialize};

use crate::config::encoder::{Architecture, EncoderConfig, Function, Linear, Positions, Stage};
use crate::fingerprint::{Feed, crcs, digest, hash_config};
use weights::{Inventory, Spec};

pub use crate::config::encoder::Pooling;
pub use check::check_gpu;
pub use distkv_compute::device::PoolingMode;
pub use forward::Encoder;
pub(crate) use tensors::Tensors;

/// One text or one pair of texts, with its special tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Input {
    pub tokens: Vec<u32>,
    /// The index of the first token of type 1.
    pub second_segment: Option<usize>,
    /// The leading tokens that pooling skips, unless it [includes the prompt](Pooling::include_prompt).
    pub prompt_tokens: usize,
}

/// The size of the largest batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Tokens of all inputs.
    pub rows: usize,
    pub inputs: usize,
}

/// The bytes that an [`Encoder`] takes on its device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    pub weights: u64,
    /// Activations and scratch space.
    pub working: u64,
}

/// An opened encoder.
#[derive(Clone)]
pub struct EncoderModel {
    pub(crate) config: EncoderConfig,
    pub(crate) tensors: Arc<Tensors>,
}

impl EncoderModel {
    /// The length of an embedding, or the number of a classifier's labels.
    pub fn output_len(&self) -> usize {
        self.config.output_len()
    }

    /// The most tokens that one input may have in a batch within `limits`.
    pub fn longest_input(&self, limits: Limits) -> usize {
        limits.rows.min(self.config.model.max_positions)
    }

    /// Says what is wrong with an input that the model cannot compute.
    pub fn check(&self, input: &Input) -> Result<(), String> {
        let len = input.tokens.len();
        let vocab = self.config.model.vocab;
        let limit = self.config.model.max_positions;
        match input.tokens.iter().find(|&&token| token as usize >= vocab) {
            Some(token) => Err(format!("the token id {token} is outside the vocabulary of {vocab} tokens")),
            None if len == 0 => Err("an input is empty".into()),
            None if len > limit => Err(format!("an input has {len} tokens; the model's limit is {limit}")),
            None => Ok(()),
        }
    }

    /// The number of elements of each tensor, and its dtype if the weights are present.
    pub fn tensors(&self) -> Vec<(usize, Option<DType>)> {
        let describe = |it: &Spec| (it.rows * it.cols, self.tensors.find(&it.name).map(|tensor| tensor.dtype));
        Inventory::tensors(&self.config).iter().map(describe).collect()
    }

    /// An upper bound. A GPU stores matrices and most activations in 16 bits. The CPU keeps the checkpoint's dtype, which
    /// is taken to be f32 without the weights.
    pub fn memory(&self, on_gpu: bool, limits: Limits) -> Memory {
        /// Allocations and matrices are padded by at most this many rows.
        const PADDING: usize = 32;
        /// A GPU pads a batch to a multiple of at most this many rows.
        const GPU_ROWS: usize = 512;
        /// The staging buffer of the load (128 MiB), cuBLASLt's workspace (32 MiB), metadata, and rounding.
        const GPU_OVERHEAD: usize = 208 << 20;
        /// Each CPU thread's scratch space, other than for attention.
        const THREAD_OVERHEAD: usize = 256 << 10;
        let config = &self.config;
        let model = &self.config.model;
        let body = Inventory::of_body(config, self.longest_input(limits).max(1));
        let size = |it: &Spec| self.tensors.find(&it.name).map_or(4, |tensor| tensor.dtype.block_bytes());
        // One layout on the CPU adds two numbers to every block of up to 192 weights.
        let row_bytes = |it: &Spec| if on_gpu { 2 * it.cols } else { size(it) * (it.cols + 2 * it.cols.div_ceil(192)) };
        let bytes = |it: &Spec| it.rows.next_multiple_of(PADDING) * row_bytes(it);
        let head = config.linear_stages().map(|it| 4 * it.ins * it.outs * (1 + usize::from(it.is_residual)));
        let weights = body.matrices.iter().map(bytes).sum::<usize>()
            + 4 * body.lengths.iter().sum::<usize>()
            + if on_gpu { 0 } else { head.sum() };
        let heads = &model.attention;
        let widest = model.ffn.max(model.hidden).max(model.attention.q_width());
        // The last term is the copy of its input or output that a matmul may make.
        let cols = model.hidden + heads.qkv_width() + heads.q_width() + config.up_width() + model.ffn + widest;
        let (rows, element) = if on_gpu { (limits.rows.next_multiple_of(GPU_ROWS), 2) } else { (limits.rows, 4) };
        let pooled = 4 * config.pooled_len() * limits.inputs.min(limits.rows).next_multiple_of(GPU_ROWS);
        let for_attention = 4 * (self.longest_input(limits) + PADDING) * (2 * heads.head_dim + 2 * PADDING);
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let overhead = if on_gpu { GPU_OVERHEAD } else { threads * (for_attention + THREAD_OVERHEAD) };
        let working = rows * (cols * element + 2 * 4 * model.hidden) + 3 * pooled + overhead;
        Memory { weights: weights as u64, working: working as u64 }
    }

    /// A hash of everything that determines the results for given tokens. It reads all weights.
    pub fn fingerprint(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("distkv encoder v1");
        let EncoderConfig { model, architecture, pooling, head } = &self.config;
        // The other fields follow from the family or from the tensors.
        let Architecture { positions, activation, .. } = *architecture;
        hasher.update(&hash_config(model));
        (Positions::first(positions), (activation as u8, pooling.include_prompt)).feed(&mut hasher);
        pooling.modes.iter().map(|mode| *mode as u8).collect::<Vec<_>>().feed(&mut hasher);
        for stage in head {
            match stage {
                Stage::Linear(Linear { function, is_residual, .. }) => {
                    let function = match function {
                        Function::Identity => 0,
                        Function::Tanh => 1,
                        Function::Sigmoid => 2,
                        Function::Of(activation) => 3 + *activation as u8,
                    };
                    (0u8, (function, *is_residual)).feed(&mut hasher);
                }
                Stage::LayerNorm(_) => 1u8.feed(&mut hasher),
                Stage::Normalize => 2u8.feed(&mut hasher),
            }
        }
        for Spec { name, rows, cols } in Inventory::tensors(&self.config) {
            let Some(tensor) = self.tensors.find(&name) else { continue };
            name.feed(&mut hasher);
            tensor.dtype.to_string().feed(&mut hasher);
            (rows, cols).feed(&mut hasher);
            hasher.update(digest(&crcs(tensor.bytes)).as_bytes());
        }
        self.tensors.release();
        *hasher.finalize().as_bytes()
    }
}
