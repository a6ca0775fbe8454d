//! Wire format between ingress and runner: one [`ForwardedRequest`], then reply [`Frame`]s up to a final one.
//!
//! The sealed request is the body of an HTTP request, and the HTTP response body is a sequence of length-prefixed
//! sealed frames. All sizes are bounded.

use crate::codec::{DecodeError, Reader, Result, WriteExt};
use crate::engine::{FinishReason, Flow, Output, Rejected, Request};
use crate::kv::name::Salt;
use crate::kv::rblock::InstanceId;
use crate::model::sampler::{MAX_LOGPROBS, SamplingParams, TokenLogprobs};
use crate::model::structured_output::{Constraint, MAX_GRAMMAR};

/// Format version; requests with another version are refused.
pub const VERSION: u8 = 5;
/// Maximum size of an encrypted request in bytes.
pub const MAX_REQUEST: usize = 24 << 20;
/// Maximum size of an encrypted reply frame in bytes.
pub const MAX_FRAME: usize = 512 << 10;
/// Maximum prompt logprob positions per frame; longer prompts take several frames.
pub const MAX_POSITIONS: usize = 2048;

/// Maximum tokens in a prompt or a completion.
const MAX_TOKENS: usize = 2 << 20;
const MAX_STOP_TOKENS: usize = 4096;
const MAX_BIAS: usize = 1 << 20;
const MAX_MESSAGE: usize = 4096;

/// A request that the node that received it (the ingress) asks another instance (the runner) to execute.
#[derive(Clone, Debug, PartialEq)]
pub struct ForwardedRequest {
    /// Globally unique id, used for replay protection and to derive the reply key.
    pub id: [u8; 16],
    /// The instance that received the request from the client.
    pub from: InstanceId,
    /// The instance that is to run the request.
    pub to: InstanceId,
    /// Fingerprint of the model.
    pub model: [u8; 32],
    /// The request itself, whose sampling seed is always set.
    pub request: Request,
}

/// An event that the runner reports for a forwarded request.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    Heartbeat,
    /// The request is queued in the runner's engine.
    Accepted,
    /// The runner's engine rejected the request. Ends the reply.
    Refused(Rejected),
    /// See [`Output::Started`].
    Started {
        /// Prompt tokens found in the prefix cache.
        cached_tokens: usize,
    },
    /// The next chunk of [`Output::PromptLogprobs`].
    PromptLogprobs {
        /// Whether this is the last chunk.
        last: bool,
        /// At most [`MAX_POSITIONS`].
        logprobs: Vec<TokenLogprobs>,
    },
    /// See [`Output::Token`].
    Token {
        /// Index in the completion, counting resumed tokens.
        index: u32,
        id: u32,
        /// Present if the request asked for logprobs.
        logprobs: Option<TokenLogprobs>,
    },
    /// See [`Output::Finished`]. Ends the reply.
    Finished(FinishReason),
    /// See [`Output::Failed`]. Ends the reply.
    Failed(String),
    /// The runner is shutting down, so the request must resume elsewhere. Ends the reply.
    Leaving,
    /// The memory that the runner can reach cannot hold another token, but another instance's may. Ends the reply.
    Exhausted,
}

/// One frame of a reply.
#[derive(Clone, Debug, PartialEq)]
pub struct Frame {
    /// Sequence number, starting at 0.
    pub number: u32,
    pub event: Event,
}

impl ForwardedRequest {
    /// Appends the encoded request to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let Request { prompt, sampling, max_tokens, stop_tokens, prompt_logprobs, resume, salt, flow } = &self.request;
        out.put_u8(VERSION);
        out.put(&self.id);
        out.put_u64(self.from.0);
        out.put_u64(self.to.0);
        out.put(&self.model);
        out.put(&salt.0);
        out.put_u64(flow.tenant);
        out.put_u64(flow.priority.cast_unsigned());
        out.put_u64(flow.request);
        out.put_u64(flow.arrived_us);
        out.put_u32(u32::try_from(*max_tokens).unwrap_or(u32::MAX));
        out.put_u8((*prompt_logprobs).into());
        for value in [
            sampling.temperature,
            sampling.top_p,
            sampling.min_p,
            sampling.repetition_penalty,
            sampling.presence_penalty,
            sampling.frequency_penalty,
        ] {
            out.put_f32(value);
        }
        out.put_u32(sampling.top_k);
        out.put_u64(sampling.seed.unwrap_or_default());
        // Encoded as count + 1; 0 means no logprobs.
        out.put_u32(sampling.logprobs.map_or(0, |count| count.saturating_add(1)));
        out.put_count(sampling.logit_bias.len());
        for (token, bias) in &sampling.logit_bias {
            out.put_u32(*token);
            out.put_f32(*bias);
        }
        out.put_u32(u32::try_from(sampling.min_tokens).unwrap_or(u32::MAX));
        // An empty grammar means no constraint.
        out.put_bytes(sampling.constraint.as_ref().map_or("", Constraint::grammar).as_bytes());
        for list in [stop_tokens, prompt, resume] {
            out.put_count(list.len());
            list.iter().for_each(|token| out.put_u32(*token));
        }
    }

    /// Decodes a request and validates its parameters. Token ids are validated by the engine.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let mut r = Reader::new(bytes);
        r.version("protocol between ingress and runner", VERSION)?;
        let id = r.array()?;
        let (from, to) = (InstanceId(r.u64()?), InstanceId(r.u64()?));
        let model = r.array()?;
        let salt = Salt(r.array()?);
        let flow = Flow { tenant: r.u64()?, priority: r.u64()?.cast_signed(), request: r.u64()?, arrived_us: r.u64()? };
        let max_tokens = r.u32()? as usize;
        let prompt_logprobs = r.bool()?;
        let [temperature, top_p, min_p] = [r.f32()?, r.f32()?, r.f32()?];
        let [repetition_penalty, presence_penalty, frequency_penalty] = [r.f32()?, r.f32()?, r.f32()?];
        let sampling = SamplingParams {
            temperature,
            top_p,
            top_k: r.u32()?,
            min_p,
            seed: Some(r.u64()?),
            repetition_penalty,
            presence_penalty,
            frequency_penalty,
            logprobs: r.u32()?.checked_sub(1),
            logit_bias: r.list("logit bias", MAX_BIAS, 8, |r| Ok((r.u32()?, r.f32()?)))?,
            min_tokens: r.u32()? as usize,
            constraint: match r.text("grammar", MAX_GRAMMAR)? {
                none if none.is_empty() => None,
                grammar => Some(Constraint::from_text(&grammar)),
            },
        };
        sampling.validate().map_err(|_| DecodeError::Invalid("sampling parameters are out of range"))?;
        let stop_tokens = r.list("stop tokens", MAX_STOP_TOKENS, 4, Reader::u32)?;
        let prompt = r.list("prompt", MAX_TOKENS, 4, Reader::u32)?;
        let resume = r.list("tokens generated", MAX_TOKENS, 4, Reader::u32)?;
        if prompt.is_empty() || resume.len() >= max_tokens {
            return Err(DecodeError::Invalid("request has an empty prompt or no tokens left to generate"));
        }
        r.finish()?;
        let request = Request { prompt, sampling, max_tokens, stop_tokens, prompt_logprobs, resume, salt, flow };
        Ok(Self { id, from, to, model, request })
    }
}

/// Returns true if a request fits the limits of the wire format. A larger request is never forwarded.
pub fn is_sendable(request: &Request) -> bool {
    let Request { prompt, sampling, stop_tokens, resume, .. } = request;
    prompt.len().max(resume.len()) <= MAX_TOKENS
        && stop_tokens.len() <= MAX_STOP_TOKENS
        && sampling.logit_bias.len() <= MAX_BIAS
        && 4 * (prompt.len() + resume.len()) + 8 * sampling.logit_bias.len() < MAX_REQUEST - MAX_GRAMMAR - (64 << 10)
}

const HEARTBEAT: u8 = 0;
const ACCEPTED: u8 = 1;
const REFUSED: u8 = 2;
const STARTED: u8 = 3;
const PROMPT_LOGPROBS: u8 = 4;
const TOKEN: u8 = 5;
const FINISHED: u8 = 6;
const FAILED: u8 = 7;
const LEAVING: u8 = 8;
const EXHAUSTED: u8 = 9;

const TOO_LONG: u8 = 0;
const OVERLOADED: u8 = 1;
const DRAINING: u8 = 2;

impl Frame {
    /// Appends the encoded frame to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.number);
        match &self.event {
            Event::Heartbeat => out.put_u8(HEARTBEAT),
            Event::Accepted => out.put_u8(ACCEPTED),
            Event::Refused(rejected) => {
                out.put_u8(REFUSED);
                match rejected {
                    Rejected::TooLong { tokens, limit } => {
                        out.put_u8(TOO_LONG);
                        out.put_u64(*tokens as u64);
                        out.put_u64(*limit as u64);
                    }
                    Rejected::Overloaded { waiting } => {
                        out.put_u8(OVERLOADED);
                        out.put_u64(*waiting as u64);
                    }
                    Rejected::Draining => out.put_u8(DRAINING),
                }
            }
            Event::Started { cached_tokens } => {
                out.put_u8(STARTED);
                out.put_u64(*cached_tokens as u64);
            }
            Event::PromptLogprobs { last, logprobs } => {
                out.put_u8(PROMPT_LOGPROBS);
                out.put_u8((*last).into());
                out.put_count(logprobs.len());
                logprobs.iter().for_each(|position| put_logprobs(out, position));
            }
            Event::Token { index, id, logprobs } => {
                out.put_u8(TOKEN);
                out.put_u32(*index);
                out.put_u32(*id);
                out.put_u8(logprobs.is_some().into());
                logprobs.iter().for_each(|logprobs| put_logprobs(out, logprobs));
            }
            Event::Finished(reason) => {
                out.put_u8(FINISHED);
                out.put_u8(match reason {
                    FinishReason::Stop => 0,
                    FinishReason::Length => 1,
                });
            }
            Event::Failed(message) => {
                out.put_u8(FAILED);
                let limit = message.len().min(MAX_MESSAGE);
                let end = (0..=limit).rev().find(|&end| message.is_char_boundary(end)).unwrap_or(0);
                out.put_bytes(&message.as_bytes()[..end]);
            }
            Event::Leaving => out.put_u8(LEAVING),
            Event::Exhausted => out.put_u8(EXHAUSTED),
        }
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let mut r = Reader::new(bytes);
        let number = r.u32()?;
        let event = match r.u8()? {
            HEARTBEAT => Event::Heartbeat,
            ACCEPTED => Event::Accepted,
            REFUSED => Event::Refused(match r.u8()? {
                TOO_LONG => Rejected::TooLong { tokens: size(&mut r)?, limit: size(&mut r)? },
                OVERLOADED => Rejected::Overloaded { waiting: size(&mut r)? },
                DRAINING => Rejected::Draining,
                _ => return Err(DecodeError::Invalid("reply frame has an unknown rejection reason")),
            }),
            STARTED => Event::Started { cached_tokens: size(&mut r)? },
            PROMPT_LOGPROBS => Event::PromptLogprobs {
                last: r.bool()?,
                logprobs: r.list("prompt logprobs", MAX_POSITIONS, 8, logprobs)?,
            },
            TOKEN => Event::Token {
                index: r.u32()?,
                id: r.u32()?,
                logprobs: if r.bool()? { Some(logprobs(&mut r)?) } else { None },
            },
            FINISHED => Event::Finished(match r.u8()? {
                0 => FinishReason::Stop,
                1 => FinishReason::Length,
                _ => return Err(DecodeError::Invalid("reply frame has an unknown finish reason")),
            }),
            FAILED => Event::Failed(r.text("message", MAX_MESSAGE)?),
            LEAVING => Event::Leaving,
            EXHAUSTED => Event::Exhausted,
            _ => return Err(DecodeError::Invalid("reply frame has an unknown type")),
        };
        r.finish()?;
        Ok(Self { number, event })
    }
}

impl Event {
    /// Whether this event ends the reply.
    pub fn is_last(&self) -> bool {
        matches!(self, Self::Refused(_) | Self::Finished(_) | Self::Failed(_) | Self::Leaving | Self::Exhausted)
    }

    /// Converts an engine output to events. `index` is the number of tokens generated before it.
    pub fn from_output(output: Output, index: u32) -> Vec<Self> {
        match output {
            Output::Started { cached_tokens } => vec![Self::Started { cached_tokens }],
            // Embedding requests are never forwarded.
            Output::Embedding(_) => Vec::new(),
            Output::PromptLogprobs(all) => {
                let parts = all.len().div_ceil(MAX_POSITIONS).max(1);
                let part = |i: usize| all.chunks(MAX_POSITIONS).nth(i).unwrap_or_default().to_vec();
                (0..parts).map(|i| Self::PromptLogprobs { last: i + 1 == parts, logprobs: part(i) }).collect()
            }
            Output::Token { id, logprobs } => vec![Self::Token { index, id, logprobs }],
            Output::Finished { reason } => vec![Self::Finished(reason)],
            Output::Failed { message } => vec![Self::Failed(message)],
        }
    }
}

fn size(r: &mut Reader<'_>) -> Result<usize> {
    usize::try_from(r.u64()?).map_err(|_| DecodeError::Invalid("count does not fit usize"))
}

fn logprobs(r: &mut Reader<'_>) -> Result<TokenLogprobs> {
    let chosen = r.f32()?;
    Ok(TokenLogprobs {
        sampled: chosen,
        top: r.list("logprobs", MAX_LOGPROBS as usize, 8, |r| Ok((r.u32()?, r.f32()?)))?,
    })
}

fn put_logprobs(out: &mut Vec<u8>, logprobs: &TokenLogprobs) {
    out.put_f32(logprobs.sampled);
    out.put_count(logprobs.top.len());
    for (token, logprob) in &logprobs.top {
        out.put_u32(*token);
        out.put_f32(*logprob);
    }
}

#[cfg(test)]
#[path = "wire_tests.rs"]
mod tests;
