//! What a step reads and computes on one rank, from which its time can be estimated. KV has 16 bits.

use crate::order::possible_params;
use crate::share::Share;
use crate::spec::{MixerWork, TensorKind, Work};
use crate::weights::{Param, WeightSource};

/// A step reads the bytes of weights once, and does their FLOPs for each row.
#[derive(Clone, Copy, Debug, Default)]
pub struct StepWork {
    /// The layers without their routed experts.
    pub layers: Work,
    /// All routed experts, of which a row selects `selected_share`.
    pub experts: Work,
    pub selected_share: f64,
    pub lm_head: Work,
    pub mixers: MixerWork,
}

impl StepWork {
    pub fn of(share: &Share, weights: &dyn WeightSource) -> Self {
        let model = share.model();
        let selected_share = model.mixture.as_ref().map_or(0.0, |it| it.routing.chosen as f64 / it.experts as f64);
        let mut work = Self { selected_share, ..Self::default() };
        for param in possible_params(model).filter(|param| !param.is_in_host_memory()) {
            let Some((part, tensor)) = share.part_of(weights, param).zip(model.tensor(param)) else { continue };
            let is_matrix = matches!(tensor.kind, TensorKind::Linear | TensorKind::Matrix);
            let total = match param {
                Param::LmHead => &mut work.lm_head,
                Param::Embedding if model.tied_embeddings => &mut work.lm_head,
                // A step reads only some of their rows.
                Param::Embedding | Param::TokenInputs => continue,
                Param::Layer(_, of) if of.expert().is_some() => &mut work.experts,
                _ => &mut work.layers,
            };
            let flops = if is_matrix { 2 * part.rows * part.cols } else { 0 };
            *total = *total + Work::new(share.param_bytes(weights, param) as usize, flops);
        }
        let own_tokens = f64::from(share.token_part().count).recip();
        for layer in 0..share.config.layers {
            let MixerWork { key, index_key, sequence } = share.config.mixers[layer].spec().work(&share.config, layer);
            let total = &mut work.mixers;
            total.key = total.key + key.times(own_tokens);
            total.index_key = total.index_key + index_key.times(own_tokens);
            total.sequence = total.sequence + sequence;
        }
        work
    }
}
