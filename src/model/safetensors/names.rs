//! Tensor names in Hugging Face checkpoints, and the location of parameters within fused tensors.

use crate::model::config::{Family, ModelConfig};
use crate::model::params::OptionalParams;
use crate::model::weights::{LayerParam as P, Param};

/// A checkpoint's tensor naming scheme.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Naming {
    /// Llama's names, used by most families.
    #[default]
    Llama,
    /// Fused QKV and fused gate/up tensors.
    Phi3,
    /// The MLP is `shared_mlp`, with a fused gate/up tensor.
    Granite4,
    /// Fused gate/up tensor; post-attention and post-MLP norms.
    Glm4,
    /// Post-attention and post-MLP norms; the pre-MLP norm is `pre_feedforward_layernorm`.
    Gemma3,
    /// Gemma 3's names, plus fused experts and per-layer inputs.
    Gemma4,
    /// Expert matrices are named `w1`, `w2` and `w3`.
    Mixtral,
    /// All experts of a layer are fused into one tensor per projection.
    GptOss,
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

/// Returns the tensor name of a parameter that is not fused with others.
pub fn tensor_name(naming: Naming, param: Param) -> String {
    let gemma = matches!(naming, Naming::Gemma3 | Naming::Gemma4);
    let (layer, param) = match param {
        Param::Embedding => return "model.embed_tokens.weight".into(),
        Param::FinalNorm => return "model.norm.weight".into(),
        Param::LmHead => return "lm_head.weight".into(),
        Param::TokenInputs => return "model.embed_tokens_per_layer.weight".into(),
        Param::ContextInputs => return "model.per_layer_model_projection.weight".into(),
        Param::InputsNorm => return "model.per_layer_projection_norm.weight".into(),
        Param::Layer(layer, param) => (layer, param),
    };
    let name = match param {
        P::AttentionNorm => "input_layernorm.weight",
        P::Q => "self_attn.q_proj.weight",
        P::K => "self_attn.k_proj.weight",
        P::V => "self_attn.v_proj.weight",
        P::QBias => "self_attn.q_proj.bias",
        P::KBias => "self_attn.k_proj.bias",
        P::VBias => "self_attn.v_proj.bias",
        P::QNorm => "self_attn.q_norm.weight",
        P::KNorm => "self_attn.k_norm.weight",
        P::O => "self_attn.o_proj.weight",
        P::OBias => "self_attn.o_proj.bias",
        P::AttentionPostNorm if gemma => "post_attention_layernorm.weight",
        P::AttentionPostNorm => "post_self_attn_layernorm.weight",
        P::MlpNorm if gemma => "pre_feedforward_layernorm.weight",
        P::MlpNorm => "post_attention_layernorm.weight",
        P::Gate => "mlp.gate_proj.weight",
        P::Up => "mlp.up_proj.weight",
        P::Down if naming == Naming::Granite4 => "shared_mlp.output_linear.weight",
        P::Down => "mlp.down_proj.weight",
        P::GateBias => "mlp.gate_proj.bias",
        P::UpBias => "mlp.up_proj.bias",
        P::DownBias => "mlp.down_proj.bias",
        P::MlpPostNorm if gemma => "post_feedforward_layernorm.weight",
        P::MlpPostNorm => "post_mlp_layernorm.weight",
        P::Router if naming == Naming::Mixtral => "block_sparse_moe.gate.weight",
        P::Router if naming == Naming::GptOss => "mlp.router.weight",
        P::Router if naming == Naming::Gemma4 => "router.proj.weight",
        P::Router => "mlp.gate.weight",
        P::RouterBias => "mlp.router.bias",
        P::Sinks => "self_attn.sinks",
        P::RouterCorrection => "mlp.gate.e_score_correction_bias",
        P::ExpertGate(e) => return expert_name(naming, layer, e, ["gate_proj", "w1"]),
        P::ExpertUp(e) => return expert_name(naming, layer, e, ["up_proj", "w3"]),
        P::ExpertDown(e) => return expert_name(naming, layer, e, ["down_proj", "w2"]),
        P::ExpertGateBias(_) | P::ExpertUpBias(_) => "mlp.experts.gate_up_proj_bias",
        P::ExpertDownBias(_) => "mlp.experts.down_proj_bias",
        P::Scale => "layer_scalar",
        P::PlainPostNorm => "post_feedforward_layernorm_1.weight",
        P::ExpertsNorm => "pre_feedforward_layernorm_2.weight",
        P::ExpertsPostNorm => "post_feedforward_layernorm_2.weight",
        P::RouterNorm => "router.scale",
        P::ExpertScales => "router.per_expert_scale",
        P::InputGate => "per_layer_input_gate.weight",
        P::InputProjection => "per_layer_projection.weight",
        P::InputPostNorm => "post_per_layer_input_norm.weight",
    };
    format!("model.layers.{layer}.{name}")
}

/// Returns the name of an expert's matrix, given its usual name and its name in Mixtral.
fn expert_name(naming: Naming, layer: usize, expert: u32, [usual, mixtral]: [&str; 2]) -> String {
    match naming {
        Naming::Mixtral => format!("model.layers.{layer}.block_sparse_moe.experts.{expert}.{mixtral}.weight"),
        _ => format!("model.layers.{layer}.mlp.experts.{expert}.{usual}.weight"),
    }
}

/// Locates `param`, which has `rows` rows.
pub fn locate(params: &OptionalParams, config: &ModelConfig, param: Param, rows: usize) -> Location {
    let (q, kv, ffn) = (config.attention.q_width(), config.attention.kv_width(), config.ffn);
    let fused = match (params.naming, param) {
        (Naming::Phi3, Param::Layer(layer, P::Q)) => Some((layer, "self_attn.qkv_proj", 0, q + 2 * kv)),
        (Naming::Phi3, Param::Layer(layer, P::K)) => Some((layer, "self_attn.qkv_proj", q, q + 2 * kv)),
        (Naming::Phi3, Param::Layer(layer, P::V)) => Some((layer, "self_attn.qkv_proj", q + kv, q + 2 * kv)),
        (Naming::Phi3 | Naming::Glm4, Param::Layer(layer, P::Gate)) => Some((layer, "mlp.gate_up_proj", 0, 2 * ffn)),
        (Naming::Phi3 | Naming::Glm4, Param::Layer(layer, P::Up)) => Some((layer, "mlp.gate_up_proj", ffn, 2 * ffn)),
        (Naming::Granite4, Param::Layer(layer, P::Gate)) => Some((layer, "shared_mlp.input_linear", 0, 2 * ffn)),
        (Naming::Granite4, Param::Layer(layer, P::Up)) => Some((layer, "shared_mlp.input_linear", ffn, 2 * ffn)),
        _ => None,
    };
    if let (Naming::Gemma4, Param::Layer(layer, of)) = (params.naming, param) {
        let expert = match of {
            // All experts are fused into one tensor per projection.
            P::ExpertGate(e) => Some(("gate_up_proj", 2 * e as usize, 2)),
            P::ExpertUp(e) => Some(("gate_up_proj", 2 * e as usize + 1, 2)),
            P::ExpertDown(e) => Some(("down_proj", e as usize, 1)),
            _ => None,
        };
        if let (Some((name, at, parts)), Some(mixture)) = (expert, config.experts(layer)) {
            let tensor = format!("model.layers.{layer}.experts.{name}");
            return Location { tensor, first: at * rows, rows: parts * mixture.experts * rows };
        }
        let is_key = of == P::V && config.values_are_keys(layer);
        let param = if is_key { Param::Layer(layer, P::K) } else { param };
        return Location { tensor: tensor_name(params.naming, param), first: 0, rows };
    }
    match fused {
        Some((layer, name, first, rows)) => {
            Location { tensor: format!("model.layers.{layer}.{name}.weight"), first, rows }
        }
        None => {
            let mut tensor = tensor_name(params.naming, param);
            if let Param::Layer(layer, P::Gate | P::Up | P::Down) = param
                && config.experts(layer).is_some()
            {
                tensor = tensor.replace(".mlp.", ".mlp.shared_experts.");
            }
            Location { tensor, first: 0, rows }
        }
    }
}

/// Maps a tensor name in a multimodal checkpoint to its name in a text-only one. Returns `None` for tensors outside the
/// language model, such as the vision tower.
pub fn language_model_name(name: &str) -> Option<String> {
    if let Some(rest) = name.strip_prefix("model.language_model.") {
        return Some(format!("model.{rest}"));
    }
    name.strip_prefix("language_model.").or((name == "lm_head.weight").then_some(name)).map(str::to_owned)
}

/// Returns true for tensors of GLM-4.5's multi-token prediction (MTP) layers, which follow the last layer.
pub fn is_mtp_tensor(config: &ModelConfig, name: &str) -> bool {
    let layer = name.strip_prefix("model.layers.").and_then(|rest| rest.split('.').next()?.parse::<usize>().ok());
    config.family == Family::Glm4Moe && layer.is_some_and(|layer| layer >= config.layers)
}
