//! Sampling requests and their results, for a last stage that samples on its devices.

use super::step::ensure;
use crate::codec::{Reader, Result, WriteExt};
use crate::device::{Logprobs, SampleRequest, SampledToken};
use crate::model::sampler::MAX_LOGPROBS;

/// An owned [`SampleRequest`].
#[derive(Debug)]
pub(super) struct Request {
    /// Without its slices.
    scalars: SampleRequest<'static>,
    bias: Vec<(u32, f32)>,
    allowed: Option<Vec<u32>>,
    seen: Vec<(u32, u32)>,
}

impl Request {
    pub fn encode(out: &mut Vec<u8>, request: &SampleRequest<'_>) {
        let SampleRequest { temperature, top_p, min_p, repetition, presence, frequency, .. } = *request;
        [request.row, request.top_k].into_iter().for_each(|value| out.put_u32(value));
        [temperature, top_p, min_p, repetition, presence, frequency].into_iter().for_each(|value| out.put_f32(value));
        out.put_u64(request.uniform.to_bits());
        out.put_option(&request.logprobs, |out, count| out.put_u32(*count));
        out.put_list(request.bias, put_scored);
        out.put_option(&request.allowed, |out, mask| out.put_list(mask, |out, word| out.put_u32(*word)));
        out.put_list(request.seen, |out, &(token, count)| [token, count].into_iter().for_each(|n| out.put_u32(n)));
    }

    pub fn decode(r: &mut Reader<'_>) -> Result<Self> {
        let scalars = SampleRequest {
            row: r.u32()?,
            top_k: r.u32()?,
            temperature: r.f32()?,
            top_p: r.f32()?,
            min_p: r.f32()?,
            repetition: r.f32()?,
            presence: r.f32()?,
            frequency: r.f32()?,
            uniform: f64::from_bits(r.u64()?),
            logprobs: r.option(Reader::u32)?,
            bias: &[],
            allowed: None,
            seen: &[],
        };
        ensure((0.0..1.0).contains(&scalars.uniform), "a random number is out of range")?;
        Ok(Self {
            scalars,
            bias: r.list("biases", usize::MAX, 8, scored)?,
            allowed: r.option(|r| r.list("mask", usize::MAX, 4, Reader::u32))?,
            seen: r.list("seen tokens", usize::MAX, 8, |r| Ok((r.u32()?, r.u32()?)))?,
        })
    }

    pub fn view(&self) -> SampleRequest<'_> {
        SampleRequest { bias: &self.bias, allowed: self.allowed.as_deref(), seen: &self.seen, ..self.scalars }
    }
}

fn put_scored(out: &mut Vec<u8>, &(token, score): &(u32, f32)) {
    [token, score.to_bits()].into_iter().for_each(|word| out.put_u32(word));
}

fn scored(r: &mut Reader<'_>) -> Result<(u32, f32)> {
    Ok((r.u32()?, f32::from_bits(r.u32()?)))
}

pub(super) fn encode_tokens(tokens: &[SampledToken]) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_list(tokens, |out, sampled| {
        out.put_option(&sampled.token, |out, token| out.put_u32(*token));
        out.put_option(&sampled.logprobs, |out, logprobs| {
            out.put_u32(logprobs.sampled.to_bits());
            out.put_list(&logprobs.top, put_scored);
        });
    });
    out
}

/// Accepts only `count` tokens that are below `vocab`.
pub(super) fn decode_tokens(bytes: &[u8], count: usize, vocab: usize) -> Result<Vec<SampledToken>> {
    let mut r = Reader::new(bytes);
    let logprobs = |r: &mut Reader<'_>| {
        Ok(Logprobs { sampled: f32::from_bits(r.u32()?), top: r.list("logprobs", MAX_LOGPROBS as usize, 8, scored)? })
    };
    let tokens = r.list("tokens", count, 2, |r| {
        Ok(SampledToken { token: r.option(Reader::u32)?, logprobs: r.option(logprobs)? })
    })?;
    let is_known = |sampled: &SampledToken| sampled.token.is_none_or(|token| (token as usize) < vocab);
    ensure(tokens.len() == count && tokens.iter().all(is_known), "sampled tokens are missing or unknown")?;
    r.finish().map(|()| tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_tokens_round_trip() {
        let request = SampleRequest {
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
        Request::encode(&mut bytes, &request);
        assert_eq!(format!("{:?}", Request::decode(&mut Reader::new(&bytes)).unwrap().view()), format!("{request:?}"));

        let logprobs = Some(Logprobs { sampled: -1.0, top: vec![(2, f32::NEG_INFINITY)] });
        let tokens = vec![SampledToken { token: Some(9), logprobs }, SampledToken { token: None, logprobs: None }];
        let bytes = encode_tokens(&tokens);
        assert_eq!(decode_tokens(&bytes, 2, 10), Ok(tokens));
        assert!(decode_tokens(&bytes, 3, 10).is_err() && decode_tokens(&bytes, 2, 9).is_err());
    }
}
