//! The tensors of a dense MLP and of a mixture of experts. In a MoE layer, the dense MLP is the shared expert.

use crate::config::{Mixture, ModelConfig, Ungated};
use crate::spec::{Axis, TensorKind, TensorSpec, matrix, projection, vector};
use crate::weights::LayerParam as P;

pub fn declare(config: &ModelConfig, layer: usize, param: P) -> Option<TensorSpec> {
    if matches!(param, P::Gate | P::ExpertGate(_)) && config.extras.ungated.is_some() {
        return None;
    }
    of_dense(config, layer, param).or_else(|| of_experts(config, layer, config.experts(layer)?, param))
}

fn of_dense(config: &ModelConfig, layer: usize, param: P) -> Option<TensorSpec> {
    let hidden = config.layer_hidden(layer);
    let ffn = config.dense_ffn(layer);
    let is_shared = config.experts(layer).is_some_and(|mixture| !mixture.parallel);
    let gguf = |dense, shared| if is_shared { shared } else { dense };
    let input = |name| projection(name, ffn, hidden).rows(Axis::FeedForward);
    let bias = |name| vector(name, ffn).columns(Axis::FeedForward).when(|has| has.mlp_bias);
    let is_xielu = config.extras.ungated == Some(Ungated::Xielu);
    Some(match param {
        P::Gate if ffn > 0 => input("mlp.gate_proj.weight").gguf(gguf("ffn_gate.weight", "ffn_gate_shexp.weight")),
        P::Up if ffn > 0 => input("mlp.up_proj.weight").gguf(gguf("ffn_up.weight", "ffn_up_shexp.weight")),
        P::Down if ffn > 0 => projection("mlp.down_proj.weight", hidden, ffn)
            .gguf(gguf("ffn_down.weight", "ffn_down_shexp.weight"))
            .columns(Axis::FeedForward),
        P::GateBias => bias("mlp.gate_proj.bias").gguf("ffn_gate.bias"),
        P::UpBias => bias("mlp.up_proj.bias").gguf("ffn_up.bias"),
        P::DownBias => {
            vector("mlp.down_proj.bias", hidden).gguf("ffn_down.bias").on_first_rank().when(|has| has.mlp_bias)
        }
        P::XieluPositive if is_xielu => vector("mlp.act_fn.alpha_p", 1),
        P::XieluNegative if is_xielu => vector("mlp.act_fn.alpha_n", 1),
        P::XieluBeta if is_xielu => TensorSpec::new(TensorKind::Scalar, "mlp.act_fn.beta", (1, 1)),
        P::XieluEps if is_xielu => TensorSpec::new(TensorKind::Scalar, "mlp.act_fn.eps", (1, 1)),
        _ => return None,
    })
}

/// Ranks have whole experts.
fn of_experts(config: &ModelConfig, layer: usize, mixture: &Mixture, param: P) -> Option<TensorSpec> {
    let &Mixture { experts, ffn, latent, parallel, .. } = mixture;
    let hidden = config.layer_hidden(layer);
    let input = latent.unwrap_or(hidden);
    let is_hashed = layer < mixture.hashed_layers;
    let bias = |name, len| vector(name, len).when(|has| has.expert_bias);
    Some(match param {
        P::ExpertGate(_) => projection("", ffn, input).gguf("ffn_gate_exps.weight"),
        P::ExpertUp(_) => projection("", ffn, input).gguf("ffn_up_exps.weight"),
        P::ExpertDown(_) => projection("", input, ffn).gguf("ffn_down_exps.weight"),
        P::ExpertGateBias(_) => bias("mlp.experts.gate_up_proj_bias", ffn).gguf("ffn_gate_exps.bias"),
        P::ExpertUpBias(_) => bias("mlp.experts.gate_up_proj_bias", ffn).gguf("ffn_up_exps.bias"),
        P::ExpertDownBias(_) => bias("mlp.experts.down_proj_bias", hidden).gguf("ffn_down_exps.bias"),
        P::Router => matrix("mlp.gate.weight", experts, hidden).gguf("ffn_gate_inp.weight"),
        P::RouterBias => bias("mlp.router.bias", experts).gguf("ffn_gate_inp.bias"),
        P::RouterCorrection if !is_hashed => vector("mlp.gate.e_score_correction_bias", experts)
            .gguf("exp_probs_b.bias")
            .when(|has| has.router_correction),
        P::ExpertTable if is_hashed => matrix("mlp.gate.tid2eid", config.input_vocab(), mixture.routing.chosen),
        P::SharedGate => matrix("mlp.shared_expert_gate.weight", 1, hidden)
            .gguf("ffn_gate_inp_shexp.weight")
            .adapted()
            .when(|has| has.shared_gate),
        P::ExpertsIn => projection("mlp.fc1_latent_proj.weight", latent?, hidden).gguf("ffn_latent_down.weight"),
        P::ExpertsOut => projection("mlp.fc2_latent_proj.weight", hidden, latent?).gguf("ffn_latent_up.weight"),
        _ if !parallel => return None,
        P::PlainPostNorm => vector("post_feedforward_layernorm_1.weight", hidden).gguf("post_ffw_norm_1.weight"),
        P::ExpertsNorm => vector("pre_feedforward_layernorm_2.weight", hidden).gguf("pre_ffw_norm_2.weight"),
        P::ExpertsPostNorm => vector("post_feedforward_layernorm_2.weight", hidden).gguf("post_ffw_norm_2.weight"),
        P::RouterNorm => vector("router.scale", hidden).gguf("ffn_gate_inp.scale"),
        P::ExpertScales => vector("router.per_expert_scale", experts).gguf("ffn_down_exps.scale"),
        _ => return None,
    })
}
