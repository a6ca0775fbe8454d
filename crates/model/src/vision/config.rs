//! A vision tower's configuration: a vision transformer, and projectors from its patches to the language model's tokens.
//!
//! Tensors have the names of llama.cpp's `mmproj` files, whichever format they come from.

use distkv_compute::device::experts::Gating;
use distkv_compute::device::{AttentionShape, PositionEncoding};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TowerConfig {
    pub layers: usize,
    pub hidden: usize,
    pub heads: AttentionShape,
    pub ffn: usize,
    /// The side of a patch, in pixels.
    pub patch: usize,
    /// A token covers a square of patches with this side.
    pub merge: usize,
    /// The language model's hidden size.
    pub out: usize,
    pub(super) eps: f32,
    /// LayerNorms and linear layers with biases; otherwise RMSNorms and no biases.
    pub(super) has_biases: bool,
    /// The patch embedding has a second kernel for the second of two video frames. An image counts as both.
    pub(super) has_two_frames: bool,
    pub(super) table: PositionTable,
    /// A patch's positions are its row and its column.
    pub(super) rope: PositionEncoding,
    /// Each half of a head is rotated as if it were a whole one.
    pub(super) rotates_halves: bool,
    /// `None` for an MLP with GELU and no gate.
    pub(super) gating: Option<Gating>,
    /// A norm follows the patch embedding.
    pub(super) has_pre_norm: bool,
    pub(super) is_qkv_fused: bool,
    /// Q, K, V and the output of each block are normalized (Gemma 4).
    pub(super) has_extra_norms: bool,
    /// The layers' matrices clamp their inputs and outputs (Gemma 4).
    pub(super) is_clipped: bool,
    /// One for each level of [embeddings](distkv_compute::device::StepImages::embeddings).
    pub(super) projectors: Vec<Projector>,
}

/// Learned embeddings of a patch's position.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum PositionTable {
    None,
    /// For a square of patches with this side. It is interpolated to an image's size.
    Square(usize),
    /// This many for columns, then as many for rows. A patch gets the sum.
    Axes(usize),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Projector {
    /// It reads the output of this layer.
    pub layer: usize,
    pub stages: Vec<Stage>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Stage {
    /// Without a name it has no weights.
    Norm {
        name: Option<String>,
        has_bias: bool,
        eps: f32,
    },
    Merge(Merge),
    /// Has `out` columns, and is followed by GELU if `has_gelu`.
    Linear {
        name: String,
        out: usize,
        has_bias: bool,
        has_gelu: bool,
    },
}

/// How the patches of a token become one row.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Merge {
    Concatenate,
    /// The first element of each patch, then the second of each, and so on.
    Interleave,
    Mean,
    /// The mean times √hidden, minus `v.std_bias`, times `v.std_scale`.
    StandardizedMean,
}

/// The sizes of a tensor: `[rows, cols]` for a matrix, `[len]` for a vector, and none for a scalar.
pub(super) type Shape = Vec<usize>;

impl TowerConfig {
    pub fn levels(&self) -> usize {
        self.projectors.len()
    }

    /// The patches of one token.
    pub fn group(&self) -> usize {
        self.merge * self.merge
    }

    /// The columns of a stage's output, if its input has `cols`.
    pub(super) fn width_after(&self, stage: &Stage, cols: usize) -> usize {
        match stage {
            Stage::Merge(Merge::Concatenate | Merge::Interleave) => cols * self.group(),
            Stage::Linear { out, .. } => *out,
            Stage::Norm { .. } | Stage::Merge(_) => cols,
        }
    }

    /// The name and the shape of every tensor.
    pub(super) fn tensors(&self) -> Vec<(String, Shape)> {
        let mut all = List::default();
        let hidden = self.hidden;
        let patch = [hidden, 3 * self.patch * self.patch];
        all.module("v.patch_embd", &patch, self.has_biases);
        all.0.extend(self.has_two_frames.then(|| ("v.patch_embd.weight.1".into(), patch.into())));
        match self.table {
            PositionTable::None => {}
            PositionTable::Square(side) => all.module("v.position_embd", &[side * side, hidden], false),
            PositionTable::Axes(len) => all.module("v.position_embd", &[2 * len, hidden], false),
        }
        if self.has_pre_norm {
            all.module("v.pre_ln", &[hidden], false);
        }
        (0..self.layers).for_each(|layer| self.list_layer(layer, &mut all));
        for projector in &self.projectors {
            let mut cols = hidden;
            for stage in &projector.stages {
                match stage {
                    Stage::Norm { name: Some(name), has_bias, .. } => all.module(name, &[cols], *has_bias),
                    Stage::Linear { name, out, has_bias, .. } => all.module(name, &[*out, cols], *has_bias),
                    Stage::Merge(Merge::StandardizedMean) => {
                        all.0.extend(["v.std_bias", "v.std_scale"].map(|name| (name.into(), vec![cols])));
                    }
                    Stage::Norm { .. } | Stage::Merge(_) => {}
                }
                cols = self.width_after(stage, cols);
            }
        }
        all.0
    }

    fn list_layer(&self, layer: usize, all: &mut List) {
        let hidden = self.hidden;
        let width = self.heads.q_width();
        let at = |module| format!("v.blk.{layer}.{module}");
        let mut norms = vec![("ln1", hidden), ("ln2", hidden)];
        if self.has_extra_norms {
            norms.extend(["attn_q_norm", "attn_k_norm"].map(|module| (module, self.heads.head_dim)));
            norms.extend(["attn_post_norm", "ffn_post_norm"].map(|module| (module, hidden)));
        }
        norms.into_iter().for_each(|(module, len)| all.module(&at(module), &[len], self.has_biases));
        let mut matrices = match self.is_qkv_fused {
            true => vec![("attn_qkv", [3 * width, hidden])],
            false => ["attn_q", "attn_k", "attn_v"].map(|module| (module, [width, hidden])).into(),
        };
        matrices.extend([
            ("attn_out", [hidden, width]),
            ("ffn_up", [self.ffn, hidden]),
            ("ffn_down", [hidden, self.ffn]),
        ]);
        matrices.extend(self.gating.map(|_| ("ffn_gate", [self.ffn, hidden])));
        for (module, shape) in matrices {
            all.module(&at(module), &shape, self.has_biases);
            let limits = LIMITS.iter().filter(|_| self.is_clipped);
            all.0.extend(limits.map(|limit| (format!("{}.{limit}", at(module)), Shape::new())));
        }
    }
}

/// The scalars of a clipped matrix.
pub(super) const LIMITS: [&str; 4] = ["input_min", "input_max", "output_min", "output_max"];

#[derive(Default)]
struct List(Vec<(String, Shape)>);

impl List {
    fn module(&mut self, name: &str, shape: &[usize], has_bias: bool) {
        self.0.push((format!("{name}.weight"), shape.into()));
        self.0.extend(has_bias.then(|| (format!("{name}.bias"), vec![shape[0]])));
    }
}
