//! Wire format between ingress and runner: one [`ForwardedRequest`], then reply [`Frame`]s up to a final one.
//!
//! The sealed request is the body of an HTTP request, and the HTTP response body is a sequence of length-prefixed
//! sealed frames. All sizes are bounded. The encoding is [derived](distkv_codec), so any change to these
//! types, to [`SamplingParams`], [`TokenLogprobs`], [`Flow`], [`Rejected`], [`RequestError`] or [`FinishReason`] needs a new protocol
//! version.

use std::sync::Arc;

use distkv_cluster::updates::state::Mark;
use distkv_codec::{Protocol, Result, at_most, ensure};
use distkv_engine::engine::{FinishReason, Flow, Output, Rejected, Request, RequestError};
use distkv_kv::name::{AdapterId, Salt};
use distkv_kv::rblock::InstanceId;
use distkv_model::adapter::Adapter;
use distkv_model::sampler::{MAX_LOGPROBS, SamplingParams, TokenLogprobs};
use distkv_model::structured_output::MAX_GRAMMAR;
use distkv_model::vision::{ImageFile, PromptImage};
use serde::{Deserialize, Serialize};

use super::MAX_IMAGES;

const PROTOCOL: Protocol = Protocol { name: "protocol between ingress and runner", version: 10 };
/// Maximum size of an encrypted request in bytes, without its images.
pub const MAX_REQUEST: usize = 24 << 20;
/// Maximum size of an encrypted reply frame in bytes.
pub const MAX_FRAME: usize = 512 << 10;
/// Maximum prompt logprob positions per frame; longer prompts take several frames.
pub const MAX_POSITIONS: usize = 2048;
/// Maximum top logprobs of all positions in a frame.
const MAX_ALTERNATIVES: usize = 20 * MAX_POSITIONS;
/// Maximum routed experts per frame.
const MAX_EXPERTS: usize = 128 << 10;

/// Maximum tokens in a prompt or a completion.
const MAX_TOKENS: usize = 2 << 20;
const MAX_STOP_TOKENS: usize = 4096;
const MAX_BIAS: usize = 1 << 20;
const MAX_MESSAGE: usize = 4096;

/// A request that the node that received it (the ingress) asks another instance (the runner) to execute.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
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
    #[serde(with = "WireRequest")]
    pub request: Request,
    /// The files of the request's images, which the runner locates in the prompt again.
    #[serde(deserialize_with = "at_most::<MAX_IMAGES, _, _>")]
    pub images: Vec<ImageFile>,
    /// The request's adapter, which the runner must have.
    pub adapter: Option<AdapterId>,
    /// The updates that the ingress knows of, which the runner must know too.
    pub state: Mark,
}

/// An event that the runner reports for a forwarded request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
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
        #[serde(deserialize_with = "at_most::<MAX_POSITIONS, _, _>")]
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
    Failed(#[serde(serialize_with = "truncated")] RequestError),
    /// The runner is shutting down, so the request must resume elsewhere. Ends the reply.
    Leaving,
    /// The memory that the runner can reach cannot hold another token, but another instance's may. Ends the reply.
    Exhausted,
    /// See [`Output::Version`].
    Version(String),
    /// See [`Output::Routing`].
    Routing {
        offset: usize,
        #[serde(deserialize_with = "at_most::<MAX_EXPERTS, _, _>")]
        experts: Vec<u16>,
    },
}

/// One frame of a reply.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Frame {
    /// Sequence number, starting at 0.
    pub number: u32,
    pub event: Event,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Request")]
struct WireRequest {
    #[serde(deserialize_with = "at_most::<MAX_TOKENS, _, _>")]
    prompt: Vec<u32>,
    #[serde(skip)]
    images: Vec<PromptImage>,
    sampling: SamplingParams,
    #[serde(serialize_with = "saturated")]
    max_tokens: usize,
    #[serde(deserialize_with = "at_most::<MAX_STOP_TOKENS, _, _>")]
    stop_tokens: Vec<u32>,
    prompt_logprobs: bool,
    #[serde(deserialize_with = "at_most::<MAX_TOKENS, _, _>")]
    resume: Vec<u32>,
    salt: Salt,
    flow: Flow,
    #[serde(skip)]
    adapter: Option<Arc<Adapter>>,
}

fn saturated<S: serde::Serializer>(count: &usize, serializer: S) -> std::result::Result<S::Ok, S::Error> {
    serializer.serialize_u32(u32::try_from(*count).unwrap_or(u32::MAX))
}

fn truncated<S: serde::Serializer>(error: &RequestError, serializer: S) -> std::result::Result<S::Ok, S::Error> {
    let mut error = error.clone();
    let message = error.message_mut();
    message.truncate((0..=message.len().min(MAX_MESSAGE)).rfind(|&end| message.is_char_boundary(end)).unwrap_or(0));
    error.serialize(serializer)
}

impl ForwardedRequest {
    /// Appends the encoded request to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        PROTOCOL.encode(self, out);
    }

    /// Decodes a request and validates its parameters. Token ids are validated by the engine.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let forwarded: Self = PROTOCOL.decode(bytes)?;
        let Request { prompt, sampling, max_tokens, resume, .. } = &forwarded.request;
        let grammar = sampling.constraint.as_ref().map_or(0, |constraint| constraint.grammar().len());
        ensure(grammar <= MAX_GRAMMAR && sampling.logit_bias.len() <= MAX_BIAS, "grammar or logit bias is too long")?;
        ensure(sampling.validate().is_ok(), "sampling parameters are out of range")?;
        ensure(u32::try_from(*max_tokens).is_ok(), "max_tokens is out of range")?;
        ensure(!prompt.is_empty(), "request has an empty prompt")?;
        ensure(resume.len() < *max_tokens, "request has no tokens left to generate")?;
        Ok(forwarded)
    }
}

/// Returns true if a request fits the limits of the wire format. A larger request is never forwarded. A token id
/// takes at most 4 bytes, because vocabularies have at most 2²⁸ tokens.
pub fn is_sendable(request: &Request) -> bool {
    let Request { prompt, sampling, stop_tokens, resume, .. } = request;
    prompt.len().max(resume.len()) <= MAX_TOKENS
        && stop_tokens.len() <= MAX_STOP_TOKENS
        && sampling.logit_bias.len() <= MAX_BIAS
        && 4 * (prompt.len() + resume.len()) + 8 * sampling.logit_bias.len() < MAX_REQUEST - MAX_GRAMMAR - (64 << 10)
}

impl Frame {
    /// Appends the encoded frame to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        distkv_codec::encode(self, out);
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let frame: Self = distkv_codec::decode(bytes)?;
        let positions = match &frame.event {
            Event::PromptLogprobs { logprobs, .. } => logprobs.as_slice(),
            Event::Token { logprobs, .. } => logprobs.as_slice(),
            Event::Failed(error) => {
                ensure(error.to_string().len() <= MAX_MESSAGE, "message is too long").map(|()| &[])?
            }
            Event::Version(version) => ensure(version.len() <= MAX_MESSAGE, "version is too long").map(|()| &[])?,
            _ => &[],
        };
        ensure(positions.iter().all(|position| position.top.len() <= MAX_LOGPROBS as usize), "too many logprobs")?;
        Ok(frame)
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
            Output::Version(version) => vec![Self::Version(version.to_string())],
            // Embedding requests are never forwarded.
            Output::Embedding(_) => Vec::new(),
            Output::PromptLogprobs(all) => {
                let positions = MAX_POSITIONS.min(MAX_ALTERNATIVES / all.first().map_or(0, |it| it.top.len()).max(1));
                let parts = all.len().div_ceil(positions).max(1);
                let part = |i: usize| all.chunks(positions).nth(i).unwrap_or_default().to_vec();
                (0..parts).map(|i| Self::PromptLogprobs { last: i + 1 == parts, logprobs: part(i) }).collect()
            }
            Output::Routing { offset, experts } => {
                let parts = (offset..).step_by(MAX_EXPERTS).zip(experts.chunks(MAX_EXPERTS));
                parts.map(|(offset, part)| Self::Routing { offset, experts: part.to_vec() }).collect()
            }
            Output::Token { id, logprobs } => vec![Self::Token { index, id, logprobs }],
            Output::Finished { reason } => vec![Self::Finished(reason)],
            Output::Failed(error) => vec![Self::Failed(error)],
        }
    }
}

#[cfg(test)]
#[path = "wire_tests.rs"]
mod tests;
