//! Token sampling, in vLLM's order: logit bias, penalties, temperature, min_p, top_k, top_p, then a seeded draw.
//! Logprobs are computed from the raw logits, before any of these, unless they are
//! [processed](SamplingParams::processed_logprobs).

mod ops;
mod penalties;
mod rules;

use std::cell::RefCell;

use distkv_compute::device::{Logprobs, SampleRequest, SampledToken};
use distkv_text::structured_output::Constraint;
use penalties::Penalties;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use rules::Steering;
pub use rules::{MAX_RULE_TOKENS, ReasoningBudget, TokenRules};
use serde::{Deserialize, Serialize};

/// Maximum number of top logprobs that a request may ask for.
pub const MAX_LOGPROBS: u32 = 1024;
/// OpenAI's limit on them, and vLLM's default.
pub const DEFAULT_MAX_LOGPROBS: u32 = 20;
/// The host computes more top logprobs than this.
pub const MAX_DEVICE_LOGPROBS: u32 = 20;
/// Only a token that a mask, a rule or a truncation excludes has a lower logprob.
const IMPOSSIBLE_LOGPROB: f32 = -1e29;
/// The smallest probability, relative to the highest, that a GPU's fixed-point sums resolve. The host's truncation
/// stops there too, so that both list the same tokens.
const LEAST_CANDIDATE: f32 = 1.0 / (1u64 << 44) as f32;

/// Temperatures below this are treated as greedy, because dividing by them could overflow.
const GREEDY_BELOW: f32 = 1e-5;

/// 32-bit words of ChaCha8 output consumed per sampled token.
const WORDS_PER_DRAW: u128 = 2;

/// Sampling parameters of a request. The defaults are OpenAI's.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SamplingParams {
    /// 0 is greedy.
    pub temperature: f32,
    /// Nucleus sampling: keep the smallest set of tokens with at least this probability mass.
    pub top_p: f32,
    /// Keep the k most likely tokens; 0 keeps all.
    pub top_k: u32,
    /// Keep tokens whose probability is at least this fraction of the highest.
    pub min_p: f32,
    /// The same seed, prompt and model give the same tokens.
    pub seed: Option<u64>,
    /// Divides positive and multiplies negative logits of tokens in the prompt or output; 1 disables it.
    pub repetition_penalty: f32,
    /// Subtracted once from logits of tokens already generated.
    pub presence_penalty: f32,
    /// Subtracted per occurrence from logits of tokens already generated.
    pub frequency_penalty: f32,
    /// Added to the logits of given tokens.
    pub logit_bias: Vec<(u32, f32)>,
    /// Return the logprobs of the sampled token and of this many most likely tokens.
    pub logprobs: Option<u32>,
    /// The logprobs of output tokens describe the distribution that they were drawn from. With greedy sampling, that
    /// has the bias, the penalties and the grammar's mask, and a temperature of 1.
    pub processed_logprobs: bool,
    /// A stop token is part of the output, as trainers need it.
    pub keeps_stop_token: bool,
    /// Report the experts that compute the tokens from this position of the prompt on.
    pub routing_from: Option<u32>,
    /// EOS is suppressed until this many tokens have been generated.
    pub min_tokens: usize,
    /// Grammar for structured output.
    pub constraint: Option<Constraint>,
    /// A request with a `constraint` has no allowed tokens.
    pub rules: Option<Box<TokenRules>>,
}

impl Default for SamplingParams {
    fn default() -> Self {
        Self {
            temperature: 1.0,
            top_p: 1.0,
            top_k: 0,
            min_p: 0.0,
            seed: None,
            repetition_penalty: 1.0,
            presence_penalty: 0.0,
            frequency_penalty: 0.0,
            logit_bias: Vec::new(),
            logprobs: None,
            processed_logprobs: false,
            keeps_stop_token: false,
            routing_from: None,
            min_tokens: 0,
            constraint: None,
            rules: None,
        }
    }
}

/// Natural-log probabilities at one position.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TokenLogprobs {
    /// Logprob of the sampled token.
    pub sampled: f32,
    /// Its place among all tokens, from 1 on.
    pub rank: u32,
    /// The most likely tokens, in descending order.
    pub top: Vec<(u32, f32)>,
}

impl From<Logprobs> for TokenLogprobs {
    /// Leaves out the tokens that cannot be drawn.
    fn from(Logprobs { sampled, rank, mut top }: Logprobs) -> Self {
        top.retain(|(_, logprob)| *logprob > IMPOSSIBLE_LOGPROB);
        Self { sampled, rank, top }
    }
}

impl SamplingParams {
    /// Checks that every field is in range.
    pub fn validate(&self) -> Result<(), InvalidParam> {
        check("temperature", self.temperature, "at least 0", |v| v >= 0.0)?;
        check("top_p", self.top_p, "more than 0 and at most 1", |v| v > 0.0 && v <= 1.0)?;
        check("min_p", self.min_p, "from 0 to 1", |v| (0.0..=1.0).contains(&v))?;
        check("repetition_penalty", self.repetition_penalty, "from 0.01 to 100", |v| (0.01..=100.0).contains(&v))?;
        check("presence_penalty", self.presence_penalty, "from -2 to 2", |v| (-2.0..=2.0).contains(&v))?;
        check("frequency_penalty", self.frequency_penalty, "from -2 to 2", |v| (-2.0..=2.0).contains(&v))?;
        for &(token, bias) in &self.logit_bias {
            if !(-100.0..=100.0).contains(&bias) {
                return Err(InvalidParam::LogitBias { token, bias });
            }
        }
        if self.rules.as_ref().is_some_and(|rules| !rules.is_valid()) {
            return Err(InvalidParam::Rules);
        }
        match self.logprobs {
            Some(count) if count > MAX_LOGPROBS => Err(InvalidParam::Logprobs { count }),
            _ => Ok(()),
        }
    }

    pub fn is_greedy(&self) -> bool {
        self.temperature < GREEDY_BELOW
    }

    /// True if top-k or top-p applies.
    fn truncates(&self) -> bool {
        self.top_k > 0 || self.top_p < 1.0
    }
}

fn check(field: &'static str, value: f32, range: &'static str, in_range: fn(f32) -> bool) -> Result<(), InvalidParam> {
    if value.is_finite() && in_range(value) { Ok(()) } else { Err(InvalidParam::OutOfRange { field, range, value }) }
}

/// A field of [`SamplingParams`] is out of range.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum InvalidParam {
    #[error("{field} must be {range}, not {value}")]
    OutOfRange { field: &'static str, range: &'static str, value: f32 },
    #[error("logit_bias of token {token} must be from -100 to 100, not {bias}")]
    LogitBias { token: u32, bias: f32 },
    #[error("logprobs (top_logprobs) must be from 0 to {MAX_LOGPROBS}, not {count}")]
    Logprobs { count: u32 },
    #[error("bad_words must not be empty, and may have at most {MAX_RULE_TOKENS} tokens in all")]
    Rules,
}

impl InvalidParam {
    /// The request field at fault, which the API reports as the error's `param`.
    pub fn field(&self) -> &'static str {
        match self {
            Self::OutOfRange { field, .. } => field,
            Self::LogitBias { .. } => "logit_bias",
            Self::Logprobs { .. } => "logprobs",
            Self::Rules => "bad_words",
        }
    }
}

/// Sampling failed. The sampler's state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SampleError {
    #[error("the model's logits contain NaN or infinity; the weights or a kernel are at fault")]
    NotFinite,
    #[error("the model returned no logits")]
    Empty,
    #[error("token {token} is outside the vocabulary of {vocab} tokens")]
    OutsideVocabulary { token: u32, vocab: usize },
}

/// The sampling state of one request.
#[derive(Clone)]
pub struct Sampler {
    params: SamplingParams,
    penalties: Option<Penalties>,
    rng: ChaCha8Rng,
    steering: Steering,
}

impl Sampler {
    /// Creates a sampler. `request_seed` is used if `params.seed` is `None`.
    pub fn new(params: &SamplingParams, prompt: &[u32], request_seed: u64) -> Self {
        Self::resumed(params, prompt, &[], request_seed)
    }

    /// Creates a sampler for a request that already produced `generated` on another node. It continues exactly as the
    /// original sampler would have.
    pub fn resumed(params: &SamplingParams, prompt: &[u32], generated: &[u32], request_seed: u64) -> Self {
        // Use the seed as the key directly, so that results do not depend on a library version's seed expansion.
        let mut key = [0; 32];
        key[..8].copy_from_slice(&params.seed.unwrap_or(request_seed).to_le_bytes());
        let mut rng = ChaCha8Rng::from_seed(key);
        if !params.is_greedy() {
            rng.set_word_pos(generated.len() as u128 * WORDS_PER_DRAW);
        }
        let penalties = Penalties::new(params, prompt, generated);
        let mut params = params.clone();
        let steering = Steering::new(&mut params, generated);
        Self { params, penalties, rng, steering }
    }

    /// Suppresses `eos_tokens` until `min_tokens` is reached.
    pub fn suppress_eos(mut self, eos_tokens: &[u32]) -> Self {
        self.steering.suppress_until(self.params.min_tokens, eos_tokens);
        self
    }

    /// Samples the next token from `logits` `[vocab]`, overwriting them, and records it for the penalties. Also returns
    /// logprobs if the parameters ask for them.
    pub fn sample(&mut self, logits: &mut [f32]) -> Result<(u32, Option<TokenLogprobs>), SampleError> {
        self.sample_allowed(logits, None)
    }

    /// Like [`sample`](Self::sample), restricted to the tokens set in the bitmask `allowed`, if given.
    pub fn sample_allowed(
        &mut self,
        logits: &mut [f32],
        allowed: Option<&[u32]>,
    ) -> Result<(u32, Option<TokenLogprobs>), SampleError> {
        let max = checked_max(logits)?;
        self.check(logits.len())?;
        if self.params.logprobs.is_none() {
            return Ok((self.sample_token(logits, max, allowed)?, None));
        }
        if self.params.processed_logprobs {
            let was_greedy = self.is_greedy();
            let token = self.sample_token(logits, max, allowed)?;
            let logprobs = match was_greedy {
                true => self.logprobs(logits, logits[token as usize], token),
                false => self.logprobs_of_weights(logits, token),
            };
            return Ok((token, Some(logprobs)));
        }
        // Sampling overwrites the logits, but logprobs need the originals.
        thread_local! {
            static ORIGINAL: RefCell<Vec<f32>> = const { RefCell::new(Vec::new()) };
        }
        ORIGINAL.with_borrow_mut(|original| {
            original.clear();
            original.extend_from_slice(logits);
            let token = self.sample_token(logits, max, allowed)?;
            Ok((token, Some(self.logprobs(original, max, token))))
        })
    }

    /// Returns the logprobs of the prompt token `next`, given the logits `[vocab]` of the preceding position.
    pub fn prompt_logprobs(&self, logits: &[f32], next: u32) -> Result<TokenLogprobs, SampleError> {
        prompt_logprobs(logits, next, self.params.logprobs.unwrap_or(0))
    }

    /// Checks that all token ids in the logit bias are below `vocab`.
    pub fn check(&self, vocab: usize) -> Result<(), SampleError> {
        match self.steering.given_bias().iter().find(|(t, _)| *t as usize >= vocab) {
            Some(&(token, _)) => Err(SampleError::OutsideVocabulary { token, vocab }),
            None => Ok(()),
        }
    }

    /// True if the next token's logprobs are too many for a device.
    pub fn needs_host(&self) -> bool {
        self.params.logprobs.is_some_and(|count| count > MAX_DEVICE_LOGPROBS)
    }

    /// Returns the parameters for sampling the next token on a device, from row `row` of the logits. The sampler does
    /// not advance until [`accept`](Self::accept). Equivalent to [`sample`](Self::sample), except for the rounding of
    /// sums.
    pub fn device_params(&self, row: u32, vocab: usize) -> SampleRequest<'_> {
        let greedy = self.is_greedy();
        let unit = if greedy { 0.0 } else { uniform(&mut self.rng.clone()) };
        let params = &self.params;
        SampleRequest {
            row,
            temperature: if greedy { 0.0 } else { params.temperature },
            top_p: params.top_p,
            top_k: params.top_k,
            min_p: params.min_p,
            uniform: unit,
            bias: self.steering.bias(),
            allowed: self.steering.allowed(),
            seen: self.penalties.as_ref().map_or(&[], |penalties| penalties.pairs(vocab)),
            repetition: params.repetition_penalty,
            presence: params.presence_penalty,
            frequency: params.frequency_penalty,
            logprobs: params.logprobs,
            is_processed: params.processed_logprobs,
            given: None,
        }
    }

    /// Advances the sampler past a token that a device sampled, and records it for the penalties.
    pub fn accept(&mut self, sampled: SampledToken) -> Result<(u32, Option<TokenLogprobs>), SampleError> {
        let token = sampled.token.ok_or(SampleError::NotFinite)?;
        if !self.params.is_greedy() {
            uniform(&mut self.rng);
        }
        self.record(token);
        Ok((token, sampled.logprobs.map(TokenLogprobs::from)))
    }

    /// Records a sampled token for the penalties and the rules.
    fn record(&mut self, token: u32) {
        if let Some(penalties) = &mut self.penalties {
            penalties.record(token);
        }
        self.steering.record(token);
    }

    fn is_greedy(&self) -> bool {
        self.params.is_greedy() || self.steering.is_forcing()
    }

    fn sample_token(&mut self, logits: &mut [f32], mut max: f32, allowed: Option<&[u32]>) -> Result<u32, SampleError> {
        let params = &self.params;
        let bias = self.steering.bias();
        let allowed = allowed.or(self.steering.allowed());
        for &(token, bias) in bias {
            // A suppressed EOS token may be outside the vocabulary.
            if let Some(logit) = logits.get_mut(token as usize) {
                *logit += bias;
            }
        }
        let biased = !bias.is_empty();
        if let Some(penalties) = &self.penalties {
            penalties.apply(logits);
        }
        if let Some(allowed) = allowed {
            ops::apply_mask(logits, allowed);
        }
        if self.penalties.is_some() || biased || allowed.is_some() {
            max = checked_max(logits)?;
        }
        let unit = if params.is_greedy() { 0.0 } else { uniform(&mut self.rng) };
        let token = if self.is_greedy() {
            ops::position(logits, max)
        } else {
            ops::weights(logits, max, params.temperature);
            // The probabilities are scaled so that the highest is 1, which makes min_p the threshold itself.
            if params.min_p > 0.0 {
                ops::drop_below(logits, params.min_p);
            }
            if params.truncates() && params.processed_logprobs && params.logprobs.is_some() {
                // The draw depends on the order of the candidates, and must not depend on whether logprobs are wanted.
                let token = ops::draw_truncated(&mut logits.to_vec(), params.top_k as usize, params.top_p, unit);
                ops::truncate(logits, params.top_k as usize, params.top_p);
                ops::drop_below(logits, LEAST_CANDIDATE);
                token
            } else if params.truncates() {
                ops::draw_truncated(logits, params.top_k as usize, params.top_p, unit)
            } else {
                ops::draw(logits, unit)
            }
        };
        let token = token.ok_or(SampleError::NotFinite)?;
        self.record(token);
        Ok(token)
    }

    /// `row` is what a random draw has left of the logits: the weights of the candidates.
    fn logprobs_of_weights(&self, row: &[f32], token: u32) -> TokenLogprobs {
        let normalizer = ops::sum(row).ln();
        let mut top = Vec::new();
        let logprob = |weight: f32| (f64::from(weight).ln() - normalizer) as f32;
        ops::top(row, self.params.logprobs.unwrap_or(0) as usize, &mut top);
        let top = top.into_iter().filter(|(_, weight)| *weight > 0.0).map(|(token, weight)| (token, logprob(weight)));
        TokenLogprobs { sampled: logprob(row[token as usize]), rank: rank(row, token), top: top.collect() }
    }

    /// `token` must be a valid index into `logits`.
    fn logprobs(&self, logits: &[f32], max: f32, token: u32) -> TokenLogprobs {
        logprobs(logits, max, token, self.params.logprobs.unwrap_or(0))
    }
}

/// [`Sampler::prompt_logprobs`] with this many `alternatives`.
pub fn prompt_logprobs(logits: &[f32], next: u32, alternatives: u32) -> Result<TokenLogprobs, SampleError> {
    let max = checked_max(logits)?;
    if next as usize >= logits.len() {
        return Err(SampleError::OutsideVocabulary { token: next, vocab: logits.len() });
    }
    Ok(logprobs(logits, max, next, alternatives))
}

fn logprobs(logits: &[f32], max: f32, token: u32, alternatives: u32) -> TokenLogprobs {
    let normalizer = ops::log_sum_exp(logits, max);
    let logprob = |logit: f32| (f64::from(logit) - normalizer) as f32;
    let mut top = Vec::with_capacity(alternatives as usize);
    ops::top(logits, alternatives as usize, &mut top);
    top.iter_mut().for_each(|(_, value)| *value = logprob(*value));
    let rank = place(&top, token).unwrap_or_else(|| rank(logits, token));
    Logprobs { sampled: logprob(logits[token as usize]), rank, top }.into()
}

/// The rank of a token that is in `top`.
fn place(top: &[(u32, f32)], token: u32) -> Option<u32> {
    top.iter().position(|(other, _)| *other == token).map(|index| index as u32 + 1)
}

/// As among the top logprobs, ties go to the lower id.
fn rank(scores: &[f32], token: u32) -> u32 {
    let (before, after) = scores.split_at(token as usize);
    let own = scores[token as usize];
    1 + (before.iter().filter(|it| **it >= own).count() + after.iter().filter(|it| **it > own).count()) as u32
}

/// Draws a uniform number in [0, 1), once per token. It has 53 bits, so every value is exact in f64.
fn uniform(rng: &mut ChaCha8Rng) -> f64 {
    (rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64
}

/// Returns the argmax of `logits` `[vocab]`; ties go to the lowest id.
pub fn greedy(logits: &[f32]) -> Result<u32, SampleError> {
    let max = checked_max(logits)?;
    ops::position(logits, max).ok_or(SampleError::NotFinite)
}

fn checked_max(logits: &[f32]) -> Result<f32, SampleError> {
    if logits.is_empty() {
        return Err(SampleError::Empty);
    }
    ops::finite_max(logits).ok_or(SampleError::NotFinite)
}

#[cfg(test)]
mod tests;
