//! Step times that are estimated from the models' shapes, for proposals that must not depend on measured times.

use std::ops::Range;

use distkv_model::config::ModelConfig;

use super::acceptance::Outlook;

/// The cost of one more row through the weights that a step reads anyway. A GPU takes under 1% of a step for it; the
/// rest allows for the wait for the host that follows each verification.
const ROW: f64 = 0.05;
/// The cost of a step of the draft model or the head besides its weights: its launches and the wait for its token.
const DRAFT_STEP: f64 = 0.1;

/// Times as fractions of a plain decode step of one sequence on a GPU, which is bound by reading the weights.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FixedCosts {
    /// One proposed token.
    pub(super) row: f64,
    /// One step of the draft model, or of the prediction head.
    pub(super) draft: f64,
}

impl FixedCosts {
    pub fn new(model: &ModelConfig, draft: Option<&ModelConfig>) -> Self {
        let (all, routed) = active_weights(model, 0..model.model_layers());
        // Another row reads the experts that it does not share with the first.
        let unshared = model.mixture.as_ref().map_or(0.0, |it| 1.0 - it.routing.chosen as f64 / it.experts as f64);
        let head = model.head_layer().map(|layer| active_weights(model, layer..model.layers));
        let drafting = draft.map(|draft| active_weights(draft, 0..draft.layers)).or(head);
        let draft = drafting.map_or(0.0, |(weights, _)| DRAFT_STEP + weights / all);
        Self { row: ROW + unshared * routed / all, draft }
    }

    /// Its unit of time is the step.
    pub(super) fn outlook(self) -> Outlook {
        Outlook { tokens: 1.0, ns: 1.0, row_ns: self.row }
    }
}

/// Roughly the number of weights that one token reads in `layers` and the LM head, and how many of them belong to routed experts.
fn active_weights(model: &ModelConfig, layers: Range<usize>) -> (f64, f64) {
    let (mut dense, mut routed, hidden) = (model.vocab, 0, model.layer_hidden(layers.start));
    for layer in layers {
        // The mixer is taken to have four square projections.
        dense += 4 * hidden + 3 * model.experts(layer).map_or(model.dense_ffn(layer), |mixture| mixture.shared);
        routed += model.experts(layer).map_or(0, |mixture| 3 * mixture.routing.chosen * mixture.ffn);
    }
    (((dense + routed) * hidden) as f64, (routed * hidden) as f64)
}
