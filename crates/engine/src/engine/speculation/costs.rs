//! Step times that are estimated from the models' shapes, for proposals that must not depend on measured times.

use std::ops::Range;

use distkv_kv::rblock::{KvDtype, KvShape};
use distkv_model::config::ModelConfig;

use super::acceptance::Outlook;

/// The cost of one more row through the weights that a step reads anyway. A GPU takes under 1% of a step for it; the
/// rest allows for the wait for the host that follows each verification.
const ROW: f64 = 0.05;
/// The cost of a step of the draft model or the head besides its weights: its launches and the wait for its token.
const DRAFT_STEP: f64 = 0.1;
/// About the (row, head) pairs of a GPU's tile of attention.
const TILE_PAIRS: usize = 128;

/// Times as fractions of a plain decode step of one sequence on a GPU, which is bound by reading the weights.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FixedCosts {
    /// One proposed token.
    pub(super) row: f64,
    /// One step of the draft model, or of the prediction head.
    pub(super) draft: f64,
    /// Reading the KV of one token of the context.
    pub(super) key: f64,
    /// The part of a sequence's attention that a proposed token adds: a tile of rows takes about as long as reading the KV.
    pub(super) row_attention: f64,
}

impl FixedCosts {
    pub fn new(model: &ModelConfig, draft: Option<&ModelConfig>) -> Self {
        let (all, routed) = active_weights(model, 0..model.model_layers());
        // Another row reads the experts that it does not share with the first.
        let unshared = model.mixture.as_ref().map_or(0.0, |it| 1.0 - it.routing.chosen as f64 / it.experts as f64);
        let head = model.head_layer().map(|layer| active_weights(model, layer..model.layers));
        let drafting = draft.map(|draft| active_weights(draft, 0..draft.layers)).or(head);
        let draft = drafting.map_or(0.0, |(weights, _)| DRAFT_STEP + weights / all);
        let growing = || model.attention_layers().filter(|layer| layer.window.is_none()).map(|layer| layer.heads);
        let token_bytes: usize =
            growing().map(|heads| KvShape::of_one_layer(&heads, KvDtype::Bf16).token_bytes()).sum();
        let tile_rows = growing().map(|heads| TILE_PAIRS * heads.kv_heads / heads.heads).min().unwrap_or(1).max(1);
        Self {
            row: ROW + unshared * routed / all,
            draft,
            key: (token_bytes / KvDtype::Bf16.size()) as f64 / all,
            row_attention: 1.0 / tile_rows as f64,
        }
    }

    /// For a sequence of `keys` tokens. Its unit of time is the step without a context.
    pub(super) fn outlook(self, keys: f64) -> Outlook {
        let attention = self.key * keys;
        Outlook { tokens: 1.0, ns: 1.0 + attention, row_ns: self.row + self.row_attention * attention }
    }
}

/// Roughly the number of weights that one token reads in `layers` and the LM head, and how many of them belong to routed experts.
fn active_weights(model: &ModelConfig, layers: Range<usize>) -> (f64, f64) {
    let mut dense = model.vocab;
    let mut routed = 0;
    let hidden = model.layer_hidden(layers.start);
    for layer in layers {
        // The mixer is taken to have four square projections.
        dense += 4 * hidden + 3 * model.experts(layer).map_or(model.dense_ffn(layer), |mixture| mixture.shared);
        routed += model.experts(layer).map_or(0, |mixture| 3 * mixture.routing.chosen * mixture.ffn);
    }
    (((dense + routed) * hidden) as f64, (routed * hidden) as f64)
}
