//! The tensors around the blocks: the ends of the model, the norms of a layer, and what a prediction head adds to its layers.

use crate::config::ModelConfig;
use crate::order::head_params;
use crate::spec::{Axis, TensorSpec, linear, matrix, vector};
use crate::weights::{LayerParam as P, Param};

pub(super) fn of_model(config: &ModelConfig, param: Param) -> Option<TensorSpec> {
    let hidden = config.hidden;
    Some(match param {
        Param::Embedding => matrix("", config.input_vocab(), hidden).gguf("token_embd.weight").rows(Axis::InputTokens),
        Param::FinalNorm => {
            let is_gated = config.final_streams().is_some_and(|streams| streams.rank().is_some());
            vector("", if is_gated { config.stream_width() } else { hidden }).gguf("output_norm.weight")
        }
        Param::LmHead if !config.tied_embeddings => linear("", config.vocab, hidden).rows(Axis::OutputTokens),
        Param::RopeLogFactors => {
            vector("rotary_emb.alpha", config.rope.inv_freq.len()).when(|has| has.learned_positions)
        }
        _ => return None,
    })
}

pub(super) fn of_layer(config: &ModelConfig, layer: usize, param: P) -> Option<TensorSpec> {
    let norm = |name, gguf_name| vector(name, config.layer_hidden(layer)).gguf(gguf_name);
    let before = |name, gguf_name| norm(name, gguf_name).when(|has| !has.no_pre_norms);
    let after = |name, gguf_name| norm(name, gguf_name).when(|has| has.post_norms);
    Some(match param {
        P::AttentionNorm => before("input_layernorm.weight", "attn_norm.weight"),
        P::MlpNorm if config.has_feed_forward(layer) => before("post_attention_layernorm.weight", "ffn_norm.weight"),
        P::AttentionPostNorm => after("post_self_attn_layernorm.weight", "post_attention_norm.weight"),
        P::MlpPostNorm => after("post_mlp_layernorm.weight", "post_ffw_norm.weight"),
        P::Scale => vector("layer_scalar", 1).gguf("layer_output_scale.weight").when(|has| has.scaled_layers),
        _ => return None,
    })
}

/// They count as parameters of the head's first layer. Each family [names them](crate::naming::HeadNaming) in its own way.
pub(super) fn of_head(config: &ModelConfig, layer: usize, param: P) -> Option<TensorSpec> {
    let hidden = config.layer_hidden(layer);
    Some(match param {
        _ if config.head_layer() != Some(layer) || !head_params(config).contains(&param) => return None,
        P::HeadEmbeddingNorm => vector("", hidden).gguf("nextn.enorm.weight"),
        P::HeadHiddenNorm => vector("", hidden).gguf("nextn.hnorm.weight"),
        P::HeadProjection => linear("", hidden, 2 * config.hidden).gguf("nextn.eh_proj.weight"),
        P::HeadNorm => vector("", hidden).gguf("nextn.shared_head_norm.weight"),
        P::HeadOutput => linear("", config.hidden, hidden),
        P::HeadLogits => matrix("", config.vocab, hidden).rows(Axis::OutputTokens),
        _ => return None,
    })
}
