//! Tensor names in Hugging Face checkpoints, and the location of parameters within fused tensors.

use super::HeadNaming;
use crate::config::ModelConfig;
use crate::params::{Location, OptionalParams, head_params};
use crate::weights::{LayerParam as P, Param};

/// The module of a layer's table of n-grams.
pub(super) const NGRAM_TABLE: &str = "ple.ple_embedding.ngram_embedding";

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

/// Returns the tensor name of a parameter that is not fused with others.
pub fn tensor_name(naming: Naming, param: Param) -> String {
    let (layer, param) = match param {
        Param::Embedding => return format!("model.{}", naming.ends[0]),
        Param::FinalNorm => return format!("model.{}", naming.ends[1]),
        Param::LmHead => return "lm_head.weight".into(),
        Param::TokenInputs => return "model.embed_tokens_per_layer.weight".into(),
        Param::ContextInputs => return "model.per_layer_model_projection.weight".into(),
        Param::InputsNorm => return "model.per_layer_projection_norm.weight".into(),
        Param::FinalReadDown => return "model.hyper_connection_mixer.input_mix_weight_down.weight".into(),
        Param::FinalReadUp => return "model.hyper_connection_mixer.input_mix_weight_up.weight".into(),
        Param::FinalScores => return "model.hc_head_fn".into(),
        Param::FinalScoreBias => return "model.hc_head_base".into(),
        Param::FinalScoreFactor => return "model.hc_head_scale".into(),
        Param::RopeLogFactors => return "model.rotary_emb.alpha".into(),
        Param::Layer(layer, param) => (layer, param),
    };
    match naming.renamed.iter().find(|(of, _)| *of == param) {
        Some((_, name)) => format!("model.layers.{layer}.{name}"),
        None => usual_name(naming, layer, param),
    }
}

fn usual_name(naming: Naming, layer: usize, param: P) -> String {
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
        P::AttentionPostNorm => "post_self_attn_layernorm.weight",
        P::MlpNorm => "post_attention_layernorm.weight",
        P::Gate => "mlp.gate_proj.weight",
        P::Up => "mlp.up_proj.weight",
        P::Down => "mlp.down_proj.weight",
        P::GateBias => "mlp.gate_proj.bias",
        P::UpBias => "mlp.up_proj.bias",
        P::DownBias => "mlp.down_proj.bias",
        P::MlpPostNorm => "post_mlp_layernorm.weight",
        P::Router => "mlp.gate.weight",
        P::RouterBias => "mlp.router.bias",
        P::Sinks => "self_attn.sinks",
        P::RouterCorrection => "mlp.gate.e_score_correction_bias",
        P::ExpertGate(e) => return expert_name(naming, layer, e, 0),
        P::ExpertUp(e) => return expert_name(naming, layer, e, 1),
        P::ExpertDown(e) => return expert_name(naming, layer, e, 2),
        P::ExpertGateBias(_) | P::ExpertUpBias(_) => "mlp.experts.gate_up_proj_bias",
        P::ExpertDownBias(_) => "mlp.experts.down_proj_bias",
        P::SharedGate => "mlp.shared_expert_gate.weight",
        P::QDown => "self_attn.q_a_proj.weight",
        P::QDownNorm => "self_attn.q_a_layernorm.weight",
        P::KvDown => "self_attn.kv_a_proj_with_mqa.weight",
        P::KvDownNorm => "self_attn.kv_a_layernorm.weight",
        P::KvUp | P::KeyUp | P::ValueUp => "self_attn.kv_b_proj.weight",
        P::OutputDown | P::CompressorValues | P::CompressorGates => of_compressed(param),
        P::CompressorBias | P::CompressorNorm | P::IndexCompressorGates => of_compressed(param),
        P::ExpertTable => "mlp.gate.tid2eid",
        P::DeltaQkv => "linear_attn.in_proj_qkv.weight",
        P::DeltaZ => "linear_attn.in_proj_z.weight",
        P::DeltaB => "linear_attn.in_proj_b.weight",
        P::DeltaA => "linear_attn.in_proj_a.weight",
        P::DeltaQkvz => "linear_attn.in_proj_qkvz.weight",
        P::DeltaBa => "linear_attn.in_proj_ba.weight",
        P::DeltaConv => "linear_attn.conv1d.weight",
        P::DeltaLogRate | P::DeltaRate => "linear_attn.A_log",
        P::DeltaTimeBias => "linear_attn.dt_bias",
        P::DeltaNorm => "linear_attn.norm.weight",
        P::DeltaOut => "linear_attn.out_proj.weight",
        P::DeltaQ => "linear_attn.q_proj.weight",
        P::DeltaK => "linear_attn.k_proj.weight",
        P::DeltaV => "linear_attn.v_proj.weight",
        P::DeltaQConv => "linear_attn.q_conv1d.weight",
        P::DeltaKConv => "linear_attn.k_conv1d.weight",
        P::DeltaVConv => "linear_attn.v_conv1d.weight",
        P::DeltaADown => "linear_attn.f_a_proj.weight",
        P::DeltaZDown => "linear_attn.g_a_proj.weight",
        P::MambaC | P::MambaB | P::MambaX => "linear_attn.in_proj.weight",
        P::MambaConvBias => "linear_attn.conv1d.bias",
        P::MambaSkip => "linear_attn.D",
        P::IndexQ | P::IndexK | P::IndexWeights | P::IndexNorm | P::IndexNormBias => of_indexer(param),
        P::IndexQueryNorm | P::IndexGates | P::IndexGateBias | P::IndexQuerySlopes => of_indexer(param),
        P::IndexQueryOffsets | P::IndexInputNorm | P::IndexInputNormBias => of_indexer(param),
        P::QuerySlopes => "self_attn.softmax_scaling.scale",
        P::QueryOffsets => "self_attn.softmax_scaling.bias",
        P::MixerScores | P::MixerScoreBias | P::MixerScoreFactors | P::MixerWrite => of_streams(param),
        P::MlpScores | P::MlpScoreBias | P::MlpScoreFactors | P::MlpWrite => of_streams(param),
        P::MixerReadDown | P::MixerReadUp | P::MlpReadDown | P::MlpReadUp => of_streams(param),
        P::NgramKeys | P::NgramValue | P::NgramConv => of_streams(param),
        P::NgramKeyNorm | P::NgramStreamNorm | P::NgramConvNorm => of_streams(param),
        P::NgramShard(shard) => return format!("model.layers.{layer}.{NGRAM_TABLE}.shard_{shard}.weight"),
        P::ExpertsIn => "mlp.fc1_latent_proj.weight",
        P::ExpertsOut => "mlp.fc2_latent_proj.weight",
        P::XieluPositive => "mlp.act_fn.alpha_p",
        P::XieluNegative => "mlp.act_fn.alpha_n",
        P::XieluBeta => "mlp.act_fn.beta",
        P::XieluEps => "mlp.act_fn.eps",
        P::HeadEmbeddingNorm | P::HeadHiddenNorm | P::HeadProjection | P::HeadNorm | P::HeadOutput => of_head(param),
        P::HeadLogits | P::HeadStreamProjection | P::HeadReadDown | P::HeadReadUp => of_head(param),
        P::HeadScores | P::HeadScoreBias | P::HeadScoreFactor => of_head(param),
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

fn of_indexer(param: P) -> &'static str {
    match param {
        P::IndexQ => "self_attn.indexer.wq_b.weight",
        P::IndexK => "self_attn.indexer.wk.weight",
        P::IndexWeights => "self_attn.indexer.weights_proj.weight",
        P::IndexNorm => "self_attn.indexer.k_norm.weight",
        P::IndexNormBias => "self_attn.indexer.k_norm.bias",
        P::IndexQueryNorm => "self_attn.indexer.q_layernorm.weight",
        P::IndexGates => "self_attn.indexer.index_kpool_compress_gate",
        P::IndexGateBias => "self_attn.indexer.index_kpool_compress_ape",
        P::IndexQuerySlopes => "self_attn.indexer.softmax_scaling.scale",
        P::IndexQueryOffsets => "self_attn.indexer.softmax_scaling.bias",
        P::IndexInputNorm => "self_attn.indexer.q_input_norm.weight",
        P::IndexInputNormBias => "self_attn.indexer.q_input_norm.bias",
        _ => unreachable!("{param:?} does not belong to an indexer"),
    }
}

fn of_compressed(param: P) -> &'static str {
    match param {
        P::OutputDown => "self_attn.wo_a.weight",
        P::CompressorValues => "self_attn.compressor.wkv.weight",
        P::CompressorGates => "self_attn.compressor.wgate.weight",
        P::CompressorBias => "self_attn.compressor.ape",
        P::CompressorNorm => "self_attn.compressor.norm.weight",
        P::IndexCompressorGates => "self_attn.indexer.compressor.wgate.weight",
        _ => unreachable!("{param:?} does not belong to compressed attention"),
    }
}

fn of_streams(param: P) -> &'static str {
    match param {
        P::MixerScores => "hc_attn_fn",
        P::MixerScoreBias => "hc_attn_base",
        P::MixerScoreFactors => "hc_attn_scale",
        P::MlpScores => "hc_ffn_fn",
        P::MlpScoreBias => "hc_ffn_base",
        P::MlpScoreFactors => "hc_ffn_scale",
        P::MixerReadDown => "attn_hyper_connection.input_mix_weight_down.weight",
        P::MixerReadUp => "attn_hyper_connection.input_mix_weight_up.weight",
        P::MixerWrite => "attn_hyper_connection.block_inject_weight.weight",
        P::MlpReadDown => "mlp_hyper_connection.input_mix_weight_down.weight",
        P::MlpReadUp => "mlp_hyper_connection.input_mix_weight_up.weight",
        P::MlpWrite => "mlp_hyper_connection.block_inject_weight.weight",
        P::NgramKeys => "ple.key_proj.weight",
        P::NgramValue => "ple.value_proj.weight",
        P::NgramKeyNorm => "ple.norm_key.weight",
        P::NgramStreamNorm => "ple.norm_query.weight",
        P::NgramConvNorm => "ple.norm_conv.weight",
        P::NgramConv => "ple.conv1d.weight",
        _ => unreachable!("{param:?} does not belong to residual streams"),
    }
}

fn of_head(param: P) -> ! {
    unreachable!("each family names {param:?} in its own way")
}

/// Returns the tensor with an expert's gate (0), up (1) or down (2) projection.
fn expert_name(naming: Naming, layer: usize, expert: u32, projection: usize) -> String {
    let stacked = if projection == 2 { "down_proj" } else { "gate_up_proj" };
    match naming.experts {
        ExpertTensors::Separate(module, names) => {
            format!("model.layers.{layer}.{module}.{expert}.{}.weight", names[projection])
        }
        ExpertTensors::Stacked(module, names) => format!("model.layers.{layer}.{module}.{}", names[projection / 2]),
        ExpertTensors::Transposed(module) => format!("model.layers.{layer}.{module}.{stacked}"),
        ExpertTensors::Interleaved => format!("model.layers.{layer}.mlp.experts.{stacked}"),
    }
}

/// Locates `param`, which has `rows` rows.
pub fn locate(params: &OptionalParams, config: &ModelConfig, param: Param, rows: usize) -> Location {
    let Param::Layer(layer, param) = param else {
        return Location { tensor: tensor_name(params.naming, param), first: 0, rows };
    };
    let head = HeadNaming::of_layer(config, layer);
    if let Some(tensor) = head.and_then(|(naming, first)| naming.own_tensor(first, head_params(config), param)) {
        return Location { tensor, first: 0, rows };
    }
    let mut location = locate_in_layer(params, config, layer, param, rows);
    for (usual, own) in params.naming.modules {
        location.tensor = location.tensor.replace(&format!(".{usual}."), &format!(".{own}."));
    }
    Location { tensor: in_layer(config, layer, location.tensor), ..location }
}

/// Maps the `name` of a tensor in `layer` to its name in the prediction head, if `layer` is the head.
pub(super) fn in_layer(config: &ModelConfig, layer: usize, name: String) -> String {
    match HeadNaming::of_layer(config, layer) {
        Some((naming, first)) => naming.rename(first, name),
        None => name,
    }
}

fn locate_in_layer(params: &OptionalParams, config: &ModelConfig, layer: usize, of: P, rows: usize) -> Location {
    let (naming, block) = (params.naming, config.stored_block_of(layer, of));
    let name = |param| tensor_name(naming, Param::Layer(block, param));
    let whole = |tensor| Location { tensor, first: 0, rows };
    if let Some((tensor, parts)) = naming.fused.iter().find(|(_, parts)| parts.contains(&of)) {
        let rows_of = |part: &P| params.shape(config, Param::Layer(layer, *part)).map_or(0, |(rows, _)| rows);
        let first = parts.iter().take_while(|part| **part != of).map(rows_of).sum();
        return Location {
            tensor: format!("model.layers.{block}.{tensor}"),
            first,
            rows: parts.iter().map(rows_of).sum(),
        };
    }
    let experts = config.experts(layer).map_or(0, |mixture| mixture.experts);
    let stacked = |expert: u32, part: usize, parts: usize| Location {
        tensor: name(of),
        first: (expert as usize * parts + part) * rows,
        rows: experts * parts * rows,
    };
    match (of, naming.experts) {
        (P::ExpertGate(e), ExpertTensors::Stacked(..)) => stacked(e, 0, 2),
        (P::ExpertUp(e), ExpertTensors::Stacked(..)) => stacked(e, 1, 2),
        (P::ExpertDown(e), ExpertTensors::Stacked(..)) => stacked(e, 0, 1),
        (P::Gate | P::Up | P::Down, _) if experts > 0 => whole(name(of).replace("mlp", naming.shared_expert)),
        (P::V, _) if config.values_are_keys(layer) => whole(name(P::K)),
        (P::Q, _) if params.shape(config, Param::Layer(layer, P::QDown)).is_some() => {
            whole(name(of).replace("q_proj", "q_b_proj"))
        }
        _ => whole(name(of)),
    }
}

/// Maps a tensor name in a multimodal checkpoint to its name in a text-only one. Returns `None` for tensors outside the
/// language model, such as the vision tower.
pub fn language_model_name(name: &str) -> Option<String> {
    if let Some(rest) = name.strip_prefix("model.language_model.").or(name.strip_prefix("model.text_model.")) {
        return Some(format!("model.{rest}"));
    }
    let is_at_top = name == "lm_head.weight" || name.starts_with("mtp.");
    name.strip_prefix("language_model.").or(is_at_top.then_some(name)).map(str::to_owned)
}

/// Returns true for the tensors of multi-token prediction (MTP).
pub fn is_mtp_tensor(naming: Naming, config: &ModelConfig, name: &str) -> bool {
    name.starts_with("mtp.") || naming.has_mtp_layers && is_beyond_last_layer(config, name)
}

pub fn is_beyond_last_layer(config: &ModelConfig, name: &str) -> bool {
    let layer = name.strip_prefix("model.layers.").and_then(|rest| rest.split('.').next()?.parse::<usize>().ok());
    layer.is_some_and(|layer| layer >= config.stored_block(config.model_layers()))
}
