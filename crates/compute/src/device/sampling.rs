//! Sampling requests and results, for devices that sample without copying the logits to the host. The fields mean the
//! same as in `SamplingParams` (`model/sampler`) and apply in the same order: bias, penalties, token mask, temperature,
//! min_p, top_k, top_p, random draw.

use super::{Result, Storage};

/// Sampling parameters for one row of logits.
#[derive(Clone, Copy, Debug)]
pub struct SampleRequest<'a> {
    /// Row of the step's logits.
    pub row: u32,
    /// 0 means greedy sampling, which ignores `top_p`, `top_k`, `min_p` and `uniform`.
    pub temperature: f32,
    /// Keep the smallest set of tokens with at least this probability mass.
    pub top_p: f32,
    /// Keep the k likeliest tokens; 0 keeps all.
    pub top_k: u32,
    /// Keep tokens at least this fraction as likely as the likeliest.
    pub min_p: f32,
    /// The random number for the draw, uniform in [0, 1).
    pub uniform: f64,
    /// Logit bias as (token, bias).
    pub bias: &'a [(u32, f32)],
    /// Bitmask of the allowed tokens, least significant bit first; `None` allows all.
    pub allowed: Option<&'a [u32]>,
    /// The distinct tokens to penalize, in ascending order, each with the number of times it was generated.
    pub seen: &'a [(u32, u32)],
    /// Repetition penalty: divides positive logits of `seen` tokens and multiplies negative ones.
    pub repetition: f32,
    /// Presence penalty: subtracted once from the logit of a generated token.
    pub presence: f32,
    /// Frequency penalty: subtracted from a token's logit for each time it was generated.
    pub frequency: f32,
    /// Also return the logprobs of the sampled token and of this many top tokens.
    pub logprobs: Option<u32>,
    /// Those logprobs are of the distribution that the token is drawn from, and not of the model's logits.
    pub is_processed: bool,
    /// Return the logprob and the rank of this token instead of the sampled one's.
    pub given: Option<u32>,
}

impl SampleRequest<'_> {
    /// Asks only for the logprobs of `token`, and of this many `alternatives`.
    pub fn scoring(row: u32, token: u32, alternatives: u32) -> Self {
        Self {
            row,
            temperature: 0.0,
            top_p: 1.0,
            top_k: 0,
            min_p: 0.0,
            uniform: 0.0,
            bias: &[],
            allowed: None,
            seen: &[],
            repetition: 1.0,
            presence: 0.0,
            frequency: 0.0,
            logprobs: Some(alternatives),
            is_processed: false,
            given: Some(token),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct SampledToken {
    /// `None` if a logit was infinite or NaN.
    pub token: Option<u32>,
    /// Present if requested.
    pub logprobs: Option<Logprobs>,
}

/// Natural log-probabilities. If they are processed, `top` may end with tokens that cannot be drawn, far below -10²⁹.
#[derive(Clone, Debug, PartialEq)]
pub struct Logprobs {
    pub sampled: f32,
    /// Its place among all tokens, from 1 on.
    pub rank: u32,
    /// The likeliest tokens in descending order; ties go to the lower token id.
    pub top: Vec<(u32, f32)>,
}

pub trait Sampling: Storage {
    /// True if the device implements [`sample`](Self::sample).
    const SAMPLES_ON_DEVICE: bool = false;

    /// Starts sampling one token per request from `logits`, which may be overwritten.
    /// [`read_sampled`](Self::read_sampled) returns the tokens; the next step can use them before that, through
    /// [`CHOSEN`](distkv_kv::step::CHOSEN) placeholders. Returns false if this device leaves sampling to the host.
    fn sample(&mut self, logits: &mut Self::Buffer, requests: &[SampleRequest<'_>]) -> Result<bool> {
        let _ = (logits, requests);
        Ok(false)
    }

    /// Waits for the tokens of the last [`sample`](Self::sample) call and appends them to `out` in request order. A
    /// step begun since then keeps running.
    fn read_sampled(&mut self, out: &mut Vec<SampledToken>) -> Result<()> {
        let _ = out;
        Ok(())
    }
}
