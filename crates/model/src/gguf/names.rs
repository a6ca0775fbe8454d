//! Tensor names in GGUF files, and the location of parameters within fused tensors.

use crate::config::ModelConfig;
use crate::families::MAMBA_INPUTS;
use crate::params::{Location, OptionalParams};
use crate::weights::{LayerParam as P, Param};

/// How an architecture's tensors differ from Llama's. All names are relative to a layer.
#[derive(Clone, Copy)]
pub struct Naming {
    pub renamed: &'static [(P, &'static str)],
    /// `ffn_up` stacks the gate and up projections.
    pub fused_gate_up: bool,
}

impl Naming {
    pub const LLAMA: Self = Self { renamed: &[], fused_gate_up: false };
    /// The norm before the MLP keeps its Hugging Face name.
    pub const POST_ATTENTION_NORM: Self =
        Self { renamed: &[(P::MlpNorm, "post_attention_norm.weight")], ..Self::LLAMA };
    pub const FUSED_GATE_UP: Self = Self { fused_gate_up: true, ..Self::LLAMA };
}

/// The key of the array that holds `param` of every layer, if that is not a tensor.
pub fn metadata_key(param: P) -> Option<&'static str> {
    match param {
        P::XieluPositive => Some("xielu.alpha_p"),
        P::XieluNegative => Some("xielu.alpha_n"),
        P::XieluBeta => Some("xielu.beta"),
        P::XieluEps => Some("xielu.eps"),
        _ => None,
    }
}

/// Finds the parameters of a model in a file.
pub struct Locator<'a> {
    pub naming: Naming,
    pub config: &'a ModelConfig,
    pub params: &'a OptionalParams,
    /// Returns true if the file has this tensor. Most fusions are optional, and depend on the converter's version and
    /// options.
    pub has_tensor: &'a dyn Fn(&str) -> bool,
}

const NOT_LARGE_4: &str = "Mistral Large 4 is never read from GGUF";
const NO_STREAMS: &str = "a model with several residual streams is never read from GGUF";

impl Locator<'_> {
    /// Locates `param`, which has `rows` rows.
    pub fn locate(&self, param: Param, rows: usize) -> Location {
        let name = match param {
            Param::Embedding => "token_embd.weight",
            Param::FinalNorm => "output_norm.weight",
            Param::LmHead => "output.weight",
            Param::TokenInputs => "per_layer_token_embd.weight",
            Param::ContextInputs => "per_layer_model_proj.weight",
            Param::InputsNorm => "per_layer_proj_norm.weight",
            Param::RopeLogFactors => unreachable!("{NOT_LARGE_4}"),
            Param::FinalReadDown | Param::FinalReadUp => unreachable!("{NO_STREAMS}"),
            Param::FinalScores | Param::FinalScoreBias | Param::FinalScoreFactor => unreachable!("{NO_STREAMS}"),
            Param::Layer(layer, P::HeadNorm) if !(self.has_tensor)(&self.in_layer(layer, P::HeadNorm, rows).tensor) => {
                "output_norm.weight"
            }
            Param::Layer(layer, P::V) if self.config.values_are_keys(layer) => return self.in_layer(layer, P::K, rows),
            Param::Layer(layer, param) => return self.in_layer(layer, param, rows),
        };
        Location { tensor: name.into(), first: 0, rows }
    }

    fn in_layer(&self, layer: usize, param: P, rows: usize) -> Location {
        // A prediction head is one block, even where the model's mixers and feed-forward blocks are separate ones.
        let is_head = self.config.head_layer() == Some(layer);
        let block = if is_head { self.config.stored_block(layer) } else { self.config.stored_block_of(layer, param) };
        let in_block = |name: &str| format!("blk.{block}.{name}");
        let rows_of = |part: &P| self.params.shape(self.config, Param::Layer(layer, *part)).map_or(0, |(rows, _)| rows);
        let fused: Option<(&str, &[P])> = match param {
            P::Q | P::K | P::V => Some(("attn_qkv.weight", &[P::Q, P::K, P::V])),
            P::Gate | P::Up if self.naming.fused_gate_up => Some(("ffn_up.weight", &[P::Gate, P::Up])),
            P::ExpertGate(_) | P::ExpertUp(_) => Some(("ffn_gate_up_exps.weight", &[P::ExpertGate(0), P::ExpertUp(0)])),
            _ if MAMBA_INPUTS.contains(&param) && rows_of(&P::MambaX) > 0 => Some(("ssm_in.weight", MAMBA_INPUTS)),
            P::DeltaQkv | P::DeltaZ => Some(("attn_qkv_gate.weight", &[P::DeltaQkv, P::DeltaZ])),
            P::DeltaB | P::DeltaA => Some(("ssm_beta_alpha.weight", &[P::DeltaB, P::DeltaA])),
            _ => None,
        };
        let (part, expert) = match param {
            P::ExpertGate(e) => (P::ExpertGate(0), Some(e)),
            P::ExpertUp(e) => (P::ExpertUp(0), Some(e)),
            P::ExpertDown(e) | P::ExpertGateBias(e) | P::ExpertUpBias(e) | P::ExpertDownBias(e) => (param, Some(e)),
            _ => (param, None),
        };
        let (tensor, first, rows) = match fused.filter(|(name, _)| (self.has_tensor)(&in_block(name))) {
            Some((name, parts)) => {
                let first = parts.iter().take_while(|other| **other != part).map(rows_of).sum();
                (in_block(name), first, parts.iter().map(rows_of).sum())
            }
            None => (in_block(self.name(layer, param)), 0, rows),
        };
        // A tensor holds all experts of a layer, one after another.
        let (expert, experts) =
            expert.zip(self.config.experts(layer)).map_or((0, 1), |(e, mixture)| (e as usize, mixture.experts));
        Location { tensor, first: expert * rows + first, rows: experts * rows }
    }

    /// The name of a parameter that is not fused with others.
    fn name(&self, layer: usize, param: P) -> &'static str {
        let is_joined = self.config.head_layer() == Some(layer) && self.config.extras.numbers_blocks;
        let naming = if is_joined { Naming::POST_ATTENTION_NORM } else { self.naming };
        if let Some((_, name)) = naming.renamed.iter().find(|(of, _)| *of == param) {
            return name;
        }
        let shared = self.config.experts(layer).is_some_and(|mixture| !mixture.parallel);
        match param {
            P::Gate if shared => "ffn_gate_shexp.weight",
            P::Up if shared => "ffn_up_shexp.weight",
            P::Down if shared => "ffn_down_shexp.weight",
            P::Q if self.params.shape(self.config, Param::Layer(layer, P::QDown)).is_some() => "attn_q_b.weight",
            P::AttentionNorm => "attn_norm.weight",
            P::Q => "attn_q.weight",
            P::K => "attn_k.weight",
            P::V => "attn_v.weight",
            P::QBias => "attn_q.bias",
            P::KBias => "attn_k.bias",
            P::VBias => "attn_v.bias",
            P::QNorm => "attn_q_norm.weight",
            P::KNorm => "attn_k_norm.weight",
            P::O => "attn_output.weight",
            P::OBias => "attn_output.bias",
            P::AttentionPostNorm => "post_attention_norm.weight",
            P::MlpNorm => "ffn_norm.weight",
            P::Gate => "ffn_gate.weight",
            P::Up => "ffn_up.weight",
            P::Down => "ffn_down.weight",
            P::GateBias => "ffn_gate.bias",
            P::UpBias => "ffn_up.bias",
            P::DownBias => "ffn_down.bias",
            P::MlpPostNorm => "post_ffw_norm.weight",
            P::Router => "ffn_gate_inp.weight",
            P::RouterCorrection => "exp_probs_b.bias",
            P::RouterBias => "ffn_gate_inp.bias",
            P::ExpertGate(_) => "ffn_gate_exps.weight",
            P::ExpertUp(_) => "ffn_up_exps.weight",
            P::ExpertDown(_) => "ffn_down_exps.weight",
            P::ExpertGateBias(_) => "ffn_gate_exps.bias",
            P::ExpertUpBias(_) => "ffn_up_exps.bias",
            P::ExpertDownBias(_) => "ffn_down_exps.bias",
            P::Sinks => "attn_sinks.weight",
            P::Scale => "layer_output_scale.weight",
            P::PlainPostNorm => "post_ffw_norm_1.weight",
            P::ExpertsNorm => "pre_ffw_norm_2.weight",
            P::ExpertsPostNorm => "post_ffw_norm_2.weight",
            P::RouterNorm => "ffn_gate_inp.scale",
            P::ExpertScales => "ffn_down_exps.scale",
            P::InputGate => "inp_gate.weight",
            P::InputProjection => "proj.weight",
            P::InputPostNorm => "post_norm.weight",
            P::SharedGate => "ffn_gate_inp_shexp.weight",
            P::QDown => "attn_q_a.weight",
            P::QDownNorm => "attn_q_a_norm.weight",
            P::KvDown => "attn_kv_a_mqa.weight",
            P::KvDownNorm => "attn_kv_a_norm.weight",
            P::KvUp => "attn_kv_b.weight",
            P::KeyUp => "attn_k_b.weight",
            P::ValueUp => "attn_v_b.weight",
            P::DeltaQkv => "attn_qkv.weight",
            P::DeltaZ => "attn_gate.weight",
            P::DeltaB => "ssm_beta.weight",
            P::DeltaA => "ssm_alpha.weight",
            P::DeltaQkvz | P::MambaC | P::MambaB | P::MambaX => "ssm_in.weight",
            P::MambaConvBias => "ssm_conv1d.bias",
            P::MambaSkip => "ssm_d",
            P::IndexQ => "indexer.attn_q_b.weight",
            P::IndexK => "indexer.attn_k.weight",
            P::IndexWeights => "indexer.proj.weight",
            P::IndexNorm => "indexer.k_norm.weight",
            P::IndexNormBias => "indexer.k_norm.bias",
            P::ExpertsIn => "ffn_latent_down.weight",
            P::ExpertsOut => "ffn_latent_up.weight",
            P::XieluPositive | P::XieluNegative | P::XieluBeta | P::XieluEps => {
                unreachable!("{param:?} is in the metadata")
            }
            P::HeadEmbeddingNorm => "nextn.enorm.weight",
            P::HeadHiddenNorm => "nextn.hnorm.weight",
            P::HeadProjection => "nextn.eh_proj.weight",
            P::HeadNorm => "nextn.shared_head_norm.weight",
            P::HeadOutput | P::HeadLogits => unreachable!("an assistant is never read from GGUF"),
            P::DeltaBa => "ssm_ba.weight",
            P::DeltaConv => "ssm_conv1d.weight",
            P::DeltaRate | P::DeltaLogRate => "ssm_a",
            P::DeltaTimeBias => "ssm_dt.bias",
            P::DeltaNorm => "ssm_norm.weight",
            P::DeltaOut => "ssm_out.weight",
            _ => unreachable!("{param:?} belongs to a family that is never read from GGUF"),
        }
    }
}
