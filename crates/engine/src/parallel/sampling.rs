//! Sampling requests and their results, for a last stage that samples on its devices.

use distkv_codec::{Result, ensure};
use distkv_compute::device::{Logprobs, SampleRequest, SampledToken};
use distkv_model::sampler::MAX_DEVICE_LOGPROBS;
use serde::{Deserialize, Serialize};

/// An owned [`SampleRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SamplingOrder {
    row: u32,
    top_k: u32,
    /// Temperature, top-p, min-p, and the repetition, presence and frequency penalties.
    factors: [f32; 6],
    uniform: f64,
    logprobs: Option<u32>,
    is_processed: bool,
    given: Option<u32>,
    bias: Vec<(u32, f32)>,
    allowed: Option<Vec<u32>>,
    seen: Vec<(u32, u32)>,
}

impl SamplingOrder {
    pub fn new(request: &SampleRequest<'_>) -> Self {
        let SampleRequest { row, top_k, temperature, top_p, min_p, uniform, logprobs, bias, allowed, seen, .. } =
            *request;
        let factors = [temperature, top_p, min_p, request.repetition, request.presence, request.frequency];
        Self {
            row,
            top_k,
            factors,
            uniform,
            logprobs,
            is_processed: request.is_processed,
            given: request.given,
            bias: bias.into(),
            allowed: allowed.map(Vec::from),
            seen: seen.into(),
        }
    }

    pub fn is_valid(&self) -> bool {
        (0.0..1.0).contains(&self.uniform)
    }

    pub fn view(&self) -> SampleRequest<'_> {
        let Self { row, top_k, factors, uniform, logprobs, is_processed, given, ref bias, ref allowed, ref seen } =
            *self;
        let [temperature, top_p, min_p, repetition, presence, frequency] = factors;
        let allowed = allowed.as_deref();
        SampleRequest {
            row,
            top_k,
            temperature,
            top_p,
            min_p,
            repetition,
            presence,
            frequency,
            uniform,
            logprobs,
            is_processed,
            given,
            bias,
            allowed,
            seen,
        }
    }
}

/// The fields of a [`SampledToken`] and of its [`Logprobs`].
type Sampled = (Option<u32>, Option<(f32, u32, Vec<(u32, f32)>)>);

pub(super) fn encode_tokens(tokens: Vec<SampledToken>) -> Vec<u8> {
    let fields = |it: SampledToken| (it.token, it.logprobs.map(|it| (it.sampled, it.rank, it.top)));
    distkv_codec::to_vec::<Vec<Sampled>>(&tokens.into_iter().map(fields).collect())
}

/// Accepts only `count` tokens that are below `vocab`.
pub(super) fn decode_tokens(bytes: &[u8], count: usize, vocab: usize) -> Result<Vec<SampledToken>> {
    let tokens: Vec<Sampled> = distkv_codec::decode(bytes)?;
    let is_score = |(token, logprob): &(u32, f32)| (*token as usize) < vocab && *logprob < f32::INFINITY;
    // A row without a token has no logprobs either, whatever these fields hold.
    let is_valid = |(token, logprobs): &Sampled| match (*token, logprobs) {
        (None, _) => true,
        (Some(token), None) => (token as usize) < vocab,
        (Some(token), Some((sampled, rank, top))) => {
            (1..=vocab).contains(&(*rank as usize))
                && top.len() <= MAX_DEVICE_LOGPROBS as usize
                && top.iter().chain([&(token, *sampled)]).all(is_score)
        }
    };
    ensure(tokens.len() == count && tokens.iter().all(is_valid), "sampled tokens are missing or invalid")?;
    let logprobs = |(sampled, rank, top)| Logprobs { sampled, rank, top };
    Ok(tokens.into_iter().map(|(token, scores)| SampledToken { token, logprobs: scores.map(logprobs) }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_tokens_round_trip() {
        let request = SampleRequest {
            is_processed: true,
            given: Some(8),
            row: 3,
            temperature: 0.5,
            top_p: 0.9,
            top_k: 7,
            min_p: 0.1,
            uniform: 0.25,
            bias: &[(4, -1e30)],
            allowed: Some(&[5, 6]),
            seen: &[(1, 2)],
            repetition: 1.5,
            presence: 0.2,
            frequency: 0.3,
            logprobs: Some(1),
        };
        let mut bytes = Vec::new();
        distkv_codec::encode(&SamplingOrder::new(&request), &mut bytes);
        assert_eq!(
            format!("{:?}", distkv_codec::decode::<SamplingOrder>(&bytes).unwrap().view()),
            format!("{request:?}")
        );

        let logprobs = Some(Logprobs { sampled: -1.0, rank: 4, top: vec![(2, f32::NEG_INFINITY)] });
        let tokens = vec![SampledToken { token: Some(9), logprobs }, SampledToken { token: None, logprobs: None }];
        let bytes = encode_tokens(tokens.clone());
        assert_eq!(decode_tokens(&bytes, 2, 10), Ok(tokens));
        assert!(decode_tokens(&bytes, 3, 10).is_err() && decode_tokens(&bytes, 2, 9).is_err());
        for (sampled, rank, token) in [(f32::NAN, 1, 0), (-1.0, 0, 0), (-1.0, 1, 10)] {
            let logprobs = Some(Logprobs { sampled, rank, top: vec![(token, -1.0)] });
            assert!(decode_tokens(&encode_tokens(vec![SampledToken { token: Some(0), logprobs }]), 1, 10).is_err());
        }
    }
}
