//! How an embedding model or a classifier is served, beyond what sentence-transformers' files say.

use serde::{Deserialize, Serialize};

use super::Classifier;
use distkv_error::model::{ModelError, Result};
use distkv_text::chat::Ending;

/// The default is right for a model that generates text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Pooler {
    /// A request may have several inputs, and needs no KV.
    pub is_encoder: bool,
    /// The model takes no requests for text.
    pub only_pools: bool,
    /// The default of the request field: whether embeddings are normalized, and `activation` is applied.
    pub use_activation: Option<bool>,
    pub activation: Activation,
    /// A classifier's logits become `(logit - mean) / sigma` before the activation.
    pub logit_mean: Option<f32>,
    pub logit_sigma: Option<f32>,
    pub pairs: PairFormat,
    /// The default of the request field.
    pub truncate_prompt_tokens: Option<i64>,
}

/// How a query and a document become one input of a classifier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PairFormat {
    /// With the special tokens and the token types that the tokenizer gives a pair.
    #[default]
    Segments,
    /// As one text.
    Concatenated,
    /// The chat template renders them as messages with the roles `query` and `document`.
    Template(Ending),
}

/// The function of a classifier's logits that gives its scores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Activation {
    /// The sigmoid of a single logit, or the softmax of several.
    #[default]
    Probabilities,
    Sigmoid,
    Tanh,
    Identity,
}

impl Activation {
    /// As in vLLM, the `problem_type` takes precedence over the function that sentence-transformers has saved.
    pub(super) fn of(classifier: &Classifier) -> Result<Self> {
        let class = classifier.activation.as_deref();
        Ok(match (classifier.problem_type.as_deref(), class.and_then(|class| class.rsplit('.').next())) {
            (Some("regression"), _) => Self::Identity,
            (Some("multi_label_classification"), _) => Self::Sigmoid,
            (Some("single_label_classification"), _) | (_, None | Some("Sigmoid" | "Softmax")) => Self::Probabilities,
            (_, Some("Identity")) => Self::Identity,
            (_, Some("Tanh")) => Self::Tanh,
            (_, Some(name)) => {
                let problem = format!("{name} is not supported; expected Identity, Sigmoid, Softmax or Tanh");
                return Err(ModelError::field("config.json", "activation_fn", problem));
            }
        })
    }

    pub fn apply(self, logits: &mut [f32]) {
        match self {
            Self::Probabilities if logits.len() > 1 => {
                let largest = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
                logits.iter_mut().for_each(|x| *x = (*x - largest).exp());
                let sum: f32 = logits.iter().sum();
                logits.iter_mut().for_each(|x| *x /= sum);
            }
            Self::Probabilities | Self::Sigmoid => logits.iter_mut().for_each(|x| *x = 1.0 / (1.0 + (-*x).exp())),
            Self::Tanh => logits.iter_mut().for_each(|x| *x = x.tanh()),
            Self::Identity => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_problem_type_and_then_the_saved_function_choose_the_activation() {
        let scores = |problem_type: Option<&str>, class: Option<&str>, logits: &[f32]| {
            let activation = class.map(|class| format!("torch.nn.modules.activation.{class}"));
            let classifier = Classifier { labels: Vec::new(), problem_type: problem_type.map(Into::into), activation };
            let mut logits = logits.to_vec();
            Activation::of(&classifier).map(|it| it.apply(&mut logits)).ok()?;
            Some(Vec::from_iter(logits.iter().map(|x| (x * 100.0).round() as i32)))
        };
        assert_eq!(scores(None, None, &[1.0]), Some(vec![73]));
        assert_eq!(scores(None, None, &[1000.0, 1001.0]), Some(vec![27, 73]));
        assert_eq!(scores(None, Some("Identity"), &[2.0]), Some(vec![200]));
        assert_eq!(scores(None, Some("Tanh"), &[1.0]), Some(vec![76]));
        assert_eq!(scores(Some("regression"), Some("Sigmoid"), &[2.0]), Some(vec![200]));
        assert_eq!(scores(Some("multi_label_classification"), None, &[0.0, 1.0]), Some(vec![50, 73]));
        assert_eq!(scores(None, Some("ELU"), &[0.0]), None);
    }
}
