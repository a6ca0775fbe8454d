//! A vision tower's activations, and the memory that it takes on a GPU.

use distkv_compute::device::{AttentionShape, Result};
use distkv_kv::rblock::{KvDtype, KvShape};

use super::config::{Stage, TowerConfig};
use crate::allocator::{Allocator, BufferBytes, Tally};

/// The input of the patch embedding is padded to a multiple of this, which matrix kernels prefer.
const PATCH_ALIGNMENT: usize = 32;

pub(super) fn patch_columns(config: &TowerConfig) -> usize {
    (3 * config.patch * config.patch).next_multiple_of(PATCH_ALIGNMENT)
}

/// The patches of the largest frame, and those of a piece of at most `max_rows`.
pub(super) fn piece_sizes(config: &TowerConfig, max_tokens: usize, max_rows: usize) -> (usize, usize) {
    let patches = max_tokens * config.group();
    (patches, (max_rows - max_rows % config.group()).min(patches))
}

pub(super) struct Scratch<D: Allocator> {
    pub patches: D::Buffer,
    pub normed: D::Buffer,
    pub attended: D::Buffer,
    pub lse: D::Buffer,
    pub up: D::Buffer,
    /// Unused if the MLP has no gate.
    pub gated: D::Buffer,
}

pub(super) struct TowerBuffers<D: Allocator> {
    /// The residual stream and the QKV rows of each chunk.
    pub chunks: Vec<[D::Buffer; 2]>,
    pub scratch: Scratch<D>,
    /// The output of each stage of each projector.
    pub projected: Vec<Vec<D::Buffer>>,
}

impl<D: Allocator> TowerBuffers<D> {
    pub fn new(
        device: &mut D,
        config: &TowerConfig,
        heads: &AttentionShape,
        patches: usize,
        rows: usize,
    ) -> Result<Self> {
        let projected = config.projectors.iter().map(|it| stage_outputs(device, config, &it.stages, rows));
        let projected = projected.collect::<Result<_>>()?;
        let chunk = |_| Ok([device.buffer_f32(rows, config.hidden)?, device.buffer(rows, heads.qkv_width())?]);
        let chunks = (0..patches.div_ceil(rows)).map(chunk).collect::<Result<_>>()?;
        let scratch = Scratch {
            patches: device.buffer(rows, patch_columns(config))?,
            normed: device.buffer(rows, config.hidden)?,
            attended: device.buffer(rows, heads.q_width())?,
            lse: device.buffer_f32(rows, heads.heads)?,
            up: device.buffer(rows, config.ffn * if config.gating.is_some() { 2 } else { 1 })?,
            gated: device.buffer(rows, config.ffn)?,
        };
        Ok(Self { chunks, scratch, projected })
    }
}

fn stage_outputs<D: Allocator>(
    device: &mut D,
    config: &TowerConfig,
    stages: &[Stage],
    mut rows: usize,
) -> Result<Vec<D::Buffer>> {
    let mut cols = config.hidden;
    let output = |(index, stage): (usize, &Stage)| {
        if let Stage::Merge(_) = stage {
            rows /= config.group();
        }
        cols = config.width_after(stage, cols);
        match stages.get(index + 1) {
            Some(Stage::Norm { .. }) => device.buffer_f32(rows, cols),
            _ => device.buffer(rows, cols),
        }
    };
    stages.iter().enumerate().map(output).collect()
}

/// What decides a tower's memory. It is known without the weights.
#[derive(Clone, Debug)]
pub struct TowerSize {
    pub config: TowerConfig,
    /// Of a frame.
    pub max_tokens: usize,
}

impl TowerSize {
    /// The bytes of its weights in 16 bits, and of its activations and KV, if heads are padded to `head_dim`.
    pub fn bytes(
        &self,
        head_dim: usize,
        max_rows: usize,
        buffer_bytes: BufferBytes,
        allocation_bytes: fn(usize) -> usize,
    ) -> usize {
        let config = &self.config;
        let heads = AttentionShape { head_dim, ..self.config.heads };
        let (patches, rows) = piece_sizes(config, self.max_tokens, max_rows);
        let weight = |(name, shape): &(String, Vec<usize>)| {
            let bytes = 2 * shape.iter().product::<usize>();
            allocation_bytes(if name.contains(".attn_") { bytes / config.heads.head_dim * head_dim } else { bytes })
        };
        let kv = KvShape::of_one_layer(&heads, KvDtype::Bf16);
        let activations = Tally::count(buffer_bytes, |tally| TowerBuffers::new(tally, config, &heads, patches, rows));
        config.tensors().iter().map(weight).sum::<usize>() + kv.blocks_for(patches) * kv.block_bytes() + activations
    }
}
