//! How a family or a checkpoint names and packs its tensors.

use crate::weights::LayerParam as P;

/// How a checkpoint's tensor names differ from Llama's. All names are relative to a layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Naming {
    pub renamed: &'static [(P, &'static str)],
    /// Tensors that stack several parameters, in this order.
    pub fused: &'static [(&'static str, &'static [P])],
    /// The module of the dense MLP in a layer that also has experts.
    pub shared_expert: &'static str,
    pub experts: ExpertTensors,
    /// Modules of a layer that have another name. This applies after everything above.
    pub modules: &'static [(&'static str, &'static str)],
    /// The embedding and the final norm, relative to the model.
    pub ends: [&'static str; 2],
    /// What names begin with instead of `model.`.
    pub root: Option<&'static str>,
    /// Layers after the last are for multi-token prediction (MTP), and are skipped unless the head is wanted.
    pub has_mtp_layers: bool,
}

/// How a layer's experts are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpertTensors {
    /// A module per expert below this one, with these names for its gate, up and down projections.
    Separate(&'static str, [&'static str; 3]),
    /// A module per expert below this one, with `gate_up_proj` and `down_proj`.
    Paired(&'static str),
    /// Two tensors with these names in this module: `[experts, 2 · ffn, hidden]` and `[experts, hidden, ffn]`.
    Stacked(&'static str, [&'static str; 2]),
    /// Like [`stacked`](Self::stacked), with each expert's matrices transposed (Qwen3-VL, Llama 4).
    Transposed(&'static str),
    /// Transposed, with gate and up features interleaved (gpt-oss).
    Interleaved,
}

impl ExpertTensors {
    /// [`Stacked`](Self::Stacked), with the names that transformers uses.
    pub const fn stacked(module: &'static str) -> Self {
        Self::Stacked(module, ["gate_up_proj", "down_proj"])
    }

    /// `None` for gpt-oss, whose biases exist in no other arrangement.
    pub(crate) fn module(self) -> Option<&'static str> {
        match self {
            Self::Separate(module, _) | Self::Paired(module) | Self::Stacked(module, _) | Self::Transposed(module) => {
                Some(module)
            }
            Self::Interleaved => None,
        }
    }
}

impl Naming {
    pub const LLAMA: Self = Self {
        renamed: &[],
        fused: &[],
        shared_expert: "mlp.shared_experts",
        experts: ExpertTensors::Separate("mlp.experts", ["gate_proj", "up_proj", "down_proj"]),
        modules: &[],
        ends: ["embed_tokens.weight", "norm.weight"],
        root: None,
        has_mtp_layers: false,
    };
}

impl Default for Naming {
    fn default() -> Self {
        Self::LLAMA
    }
}

/// How a family names the tensors of its head.
#[derive(Clone, Copy, Debug)]
pub struct HeadNaming {
    /// The module of the head's blocks, which are numbered from 0. Without it, they follow the model's layers.
    pub blocks: Option<&'static str>,
    /// The modules of the [head's parameters](crate::order::head_params). Without `blocks`, they are relative to the head's layer.
    pub params: &'static [&'static str],
}

impl HeadNaming {
    pub const DEEPSEEK: Self = Self { blocks: None, params: &["enorm", "hnorm", "eh_proj", "shared_head.norm"] };
}

/// Packing format of a checkpoint's INT4 weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Packing {
    /// No INT4 weights.
    #[default]
    None,
    /// GPTQ, which stores each zero point minus 1.
    Gptq,
    /// GPTQ v2, which stores zero points unchanged.
    GptqV2,
    Awq,
    /// compressed-tensors (llm-compressor).
    Compressed,
}

/// How an architecture's tensors differ from Llama's. All names are relative to a layer.
#[derive(Clone, Copy)]
pub struct GgufNaming {
    pub renamed: &'static [(P, &'static str)],
    /// `ffn_up` stacks the gate and up projections.
    pub fused_gate_up: bool,
}

impl GgufNaming {
    pub const LLAMA: Self = Self { renamed: &[], fused_gate_up: false };
    /// The norm before the MLP keeps its Hugging Face name.
    pub const POST_ATTENTION_NORM: Self =
        Self { renamed: &[(P::MlpNorm, "post_attention_norm.weight")], ..Self::LLAMA };
    pub const FUSED_GATE_UP: Self = Self { fused_gate_up: true, ..Self::LLAMA };
}
