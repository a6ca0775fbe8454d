//! The tensors of the per-layer input embeddings.

use crate::config::{ModelConfig, TokenInputs};
use crate::spec::{TensorSpec, linear, matrix, vector};
use crate::weights::{LayerParam as P, Param};

pub fn of_model(config: &ModelConfig, param: Param) -> Option<TensorSpec> {
    let TokenInputs { width, vocab } = config.extras.token_inputs?;
    let all = config.model_layers() * width;
    Some(match param {
        Param::TokenInputs => matrix("embed_tokens_per_layer.weight", vocab, all).gguf("per_layer_token_embd.weight"),
        Param::ContextInputs => {
            linear("per_layer_model_projection.weight", all, config.hidden).gguf("per_layer_model_proj.weight")
        }
        Param::InputsNorm => vector("per_layer_projection_norm.weight", width).gguf("per_layer_proj_norm.weight"),
        _ => return None,
    })
}

pub fn declare(config: &ModelConfig, layer: usize, param: P) -> Option<TensorSpec> {
    let width = config.extras.token_inputs.filter(|_| layer < config.model_layers())?.width;
    let hidden = config.hidden;
    Some(match param {
        P::InputGate => linear("per_layer_input_gate.weight", width, hidden).gguf("inp_gate.weight"),
        P::InputProjection => linear("per_layer_projection.weight", hidden, width).gguf("proj.weight"),
        P::InputPostNorm => vector("post_per_layer_input_norm.weight", hidden).gguf("post_norm.weight"),
        _ => return None,
    })
}
