//! Which of its optional parameters a checkpoint has, and where in its files a parameter is.

use std::collections::HashMap;

use distkv_compute::device::disk::Stored;
use distkv_compute::device::tensor::RawTensor;

use crate::mapping::Mapping;
use crate::naming::{Naming, Packing};
use crate::weights::Param;

/// Describes which optional parameters a model has, and how its checkpoint names and packs them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OptionalParams {
    /// Biases of the Q, K and V projections.
    pub qkv_bias: bool,
    /// Bias of the attention output projection.
    pub o_bias: bool,
    /// Biases of the gate, up and down projections.
    pub mlp_bias: bool,
    /// RMSNorm of each Q and K head.
    pub qk_norm: bool,
    /// RMSNorm of the attention and MLP outputs.
    pub post_norms: bool,
    /// The mixer and the MLP read the residual stream without a norm (OLMo).
    pub no_pre_norms: bool,
    /// A sigmoid gate on the shared expert.
    pub shared_gate: bool,
    /// A delta net has `DeltaQkvz` and `DeltaBa` instead of four projections.
    pub grouped_delta_inputs: bool,
    /// A delta net has `DeltaBa` even without `grouped_delta_inputs`.
    pub grouped_delta_gates: bool,
    /// A delta net has `DeltaRate` instead of `DeltaLogRate`.
    pub delta_rates: bool,
    /// The bias of Mamba-2's convolution.
    pub conv_bias: bool,
    /// Latent attention has `KeyUp` and `ValueUp` instead of `KvUp`.
    pub split_kv_up: bool,
    /// Bias on the router scores, used only to select experts (`e_score_correction_bias`).
    pub router_correction: bool,
    /// Biases of the router and the experts.
    pub expert_bias: bool,
    /// Attention sinks.
    pub sinks: bool,
    /// A multiplier of each layer's output.
    pub scaled_layers: bool,
    /// Learned factors on the RoPE frequencies, and on the queries of latent attention at each position.
    pub learned_positions: bool,
    /// Tensor naming scheme of a Hugging Face checkpoint.
    pub naming: Naming,
    /// Packing format of INT4 weights.
    pub packing: Packing,
}

/// The location of a parameter in a possibly fused tensor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    pub tensor: String,
    /// The parameter's first row in the tensor.
    pub first: usize,
    /// Rows of the whole tensor.
    pub rows: usize,
}

/// Each parameter's file index, and its dtype, shape and byte range in that file.
pub(crate) type Extents = HashMap<Param, (usize, Extent)>;

/// Dtype, shape and byte range of a validated tensor in its file's mapping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    pub dtype: distkv_compute::device::tensor::DType,
    pub rows: usize,
    pub cols: usize,
    pub start: usize,
    pub len: usize,
}

impl Extent {
    /// The extent of `rows` rows from row `first` on.
    pub fn slice_rows(&self, first: usize, rows: usize) -> Self {
        let row = self.len / self.rows;
        Self { rows, start: self.start + first * row, len: rows * row, ..*self }
    }

    /// Returns the tensor. `mapping` must be the one that the extent was validated against.
    pub fn view<'a>(&self, mapping: &'a Mapping) -> Option<RawTensor<'a>> {
        let bytes = mapping.bytes().get(self.start..self.start.checked_add(self.len)?)?;
        let stored = Some(Stored { file: mapping.file(), offset: self.start as u64 });
        Some(RawTensor { dtype: self.dtype, rows: self.rows, cols: self.cols, bytes, stored, scales: None })
    }
}
