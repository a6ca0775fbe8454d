//! What the operator lets requests ask for.

use distkv_model::routing::RoutingShape;
use distkv_model::sampler::DEFAULT_MAX_LOGPROBS;
use serde::{Deserialize, Serialize};

/// A request may have this many choices even if the queue is shorter.
pub(crate) const MIN_CHOICES: usize = 256;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RequestPolicy {
    /// The most alternatives at a position.
    pub max_logprobs: u32,
    /// The most choices of a request: its prompts times `n`.
    pub max_choices: usize,
    /// The most tokens that a choice may generate.
    pub max_output_tokens: Option<usize>,
    /// The clients are trainers, which expect vLLM's behavior where it differs from OpenAI's.
    pub is_for_training: bool,
    /// The default of `return_tokens_as_token_ids`.
    pub names_tokens_by_id: bool,
    /// Every chunk of a stream has its `usage`, and a last one has the total.
    pub forces_usage: bool,
    /// Structured JSON is written as with `disable_any_whitespace`.
    pub fixes_json_whitespace: bool,
    /// Set if replies have `routed_experts`.
    pub routing: Option<RoutingShape>,
}

impl Default for RequestPolicy {
    fn default() -> Self {
        Self {
            max_logprobs: DEFAULT_MAX_LOGPROBS,
            max_choices: MIN_CHOICES,
            max_output_tokens: None,
            is_for_training: false,
            names_tokens_by_id: false,
            forces_usage: false,
            fixes_json_whitespace: false,
            routing: None,
        }
    }
}
