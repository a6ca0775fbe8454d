//! The content of the messages on a link: a request's [`TokenizedRequest`], and the [`Detail`]s of its output.
//!
//! A change to these types, or to those of their fields, needs a new version of the [protocol](crate::peer).

use distkv_cluster::dispatch::message::{IngressMessage, MAX_TOKENS, RunnerFrame, RunnerOutput};
use distkv_cluster::updates::state::{Hash, Mark};
use distkv_codec::{Result, at_most, ensure};
use distkv_engine::engine::{self, Flow, InputSpan, PromptTokens};
use distkv_model::sampler::{SamplingParams, TokenLogprobs};
use distkv_model::vision::ImageFile;
use distkv_text::structured_output::MAX_GRAMMAR;
use serde::{Deserialize, Serialize};

use crate::keys::{Presented, Salts};
use crate::provenance::Provenance;

/// The most logprobs, routed experts or elements of an embedding in one detail. That bounds the size of a frame.
const MAX_LOGPROBS: usize = 8 << 10;
pub const MAX_ELEMENTS: usize = 32 << 10;
/// The most images that a request may have, whether it comes from a client or from a peer.
pub const MAX_IMAGES: usize = 1000;
const MAX_VERSION_BYTES: usize = 4096;
pub const MAX_REQUEST_ID_BYTES: usize = 128;

/// A tokenized request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TokenizedRequest {
    /// See [`Outline::vocabulary`](crate::Outline::vocabulary).
    pub vocabulary: Hash,
    /// For the log.
    pub request_id: String,
    pub key: Presented,
    pub salts: Salts,
    /// The adapter that has this name when the request is accepted, unless the request is pinned to another.
    pub adapter: Option<String>,
    /// The updates that the ingress knows of, which the runner must know too.
    pub updates: Option<(u64, Mark)>,
    /// The ingress has no instance of the model, so the runner records the latencies.
    pub is_timed_by_runner: bool,
    #[serde(deserialize_with = "bounded_prompt")]
    pub prompt: PromptTokens,
    /// See [`EngineRequest::inputs`](engine::EngineRequest::inputs).
    #[serde(deserialize_with = "at_most::<MAX_ELEMENTS, _, _>")]
    pub inputs: Vec<InputSpan>,
    /// The runner locates them in the prompt again.
    #[serde(deserialize_with = "at_most::<MAX_IMAGES, _, _>")]
    pub images: Vec<ImageFile>,
    /// The seed is always set.
    pub sampling: SamplingParams,
    #[serde(deserialize_with = "at_most::<MAX_TOKENS, _, _>")]
    pub stop_tokens: Vec<u32>,
    pub prompt_logprobs: bool,
    pub flow: Flow,
}

fn bounded_prompt<'de, D: serde::Deserializer<'de>>(deserializer: D) -> std::result::Result<PromptTokens, D::Error> {
    at_most::<MAX_TOKENS, _, u32>(deserializer).map(Into::into)
}

/// See [`engine::EngineOutput`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Detail {
    /// Of a token.
    Logprobs(TokenLogprobs),
    /// A part of them. They begin again at `offset` 0 if the request moves before its first token.
    PromptLogprobs {
        offset: usize,
        #[serde(deserialize_with = "at_most::<MAX_LOGPROBS, _, _>")]
        logprobs: Vec<TokenLogprobs>,
    },
    Routing {
        offset: usize,
        #[serde(deserialize_with = "at_most::<MAX_ELEMENTS, _, _>")]
        experts: Vec<u16>,
    },
    Version(String),
    Embedding(#[serde(deserialize_with = "at_most::<MAX_ELEMENTS, _, _>")] Vec<f32>),
    /// Follows the start, and each later version of the weights.
    Provenance(Box<Provenance>),
}

impl TokenizedRequest {
    /// About its size on a link, and never less.
    pub fn bytes(&self) -> usize {
        let Self { prompt, inputs, images, sampling, stop_tokens, .. } = self;
        let grammar = sampling.constraint.as_ref().map_or(0, |constraint| constraint.grammar().len());
        let images: usize = images.iter().map(|image| image.bytes().len() + 64).sum();
        4 * (prompt.len() + stop_tokens.len())
            + 16 * inputs.len()
            + 8 * sampling.logit_bias.len()
            + sampling.rules.as_ref().map_or(0, |rules| rules.bytes())
            + grammar
            + images
            + 1024
    }

    /// The length of the prompt, or of its longest input.
    pub fn context(&self) -> usize {
        InputSpan::longest(&self.inputs, &self.prompt)
    }

    /// False if no engine would yield `output` for this request, which has `max_tokens` and a vocabulary of this size.
    pub fn allows(&self, output: &RunnerOutput<Detail>, max_tokens: usize, vocab: usize) -> bool {
        let fits = |logprobs: &TokenLogprobs| logprobs.top.len() <= self.sampling.logprobs.unwrap_or(0) as usize;
        match output {
            RunnerOutput::Token { id, .. } if *id as usize >= vocab => false,
            RunnerOutput::Token { detail: None, .. } => self.sampling.logprobs.is_none(),
            RunnerOutput::Token { detail: Some(Detail::Logprobs(it)), .. } => {
                self.sampling.logprobs.is_some() && fits(it)
            }
            RunnerOutput::Detail(Detail::PromptLogprobs { offset, logprobs }) => {
                let end = offset.saturating_add(logprobs.len());
                self.prompt_logprobs && end < self.prompt.len() && logprobs.iter().all(fits)
            }
            RunnerOutput::Detail(Detail::Routing { .. }) => self.sampling.routing_from.is_some(),
            RunnerOutput::Detail(Detail::Version(version)) => version.len() <= MAX_VERSION_BYTES,
            RunnerOutput::Detail(Detail::Embedding(_)) => max_tokens == 0,
            RunnerOutput::Detail(Detail::Provenance(_)) => true,
            RunnerOutput::Token { .. } | RunnerOutput::Detail(Detail::Logprobs(_)) => false,
            RunnerOutput::Started { .. } | RunnerOutput::Finished(_) | RunnerOutput::Failed(_) => true,
        }
    }
}

/// Decodes a message and validates its parameters. Token IDs are validated by the engine.
pub fn decode_message(bytes: &[u8]) -> Result<IngressMessage<TokenizedRequest>> {
    let message: IngressMessage<TokenizedRequest> = distkv_codec::decode(bytes)?;
    message.check()?;
    if let IngressMessage::Offer(offer) = &message {
        let TokenizedRequest { request_id, prompt, inputs, sampling, .. } = &offer.request;
        ensure(request_id.len() <= MAX_REQUEST_ID_BYTES, "the request's ID is too long")?;
        let grammar = sampling.constraint.as_ref().map_or(0, |constraint| constraint.grammar().len());
        ensure(grammar <= MAX_GRAMMAR, "the grammar is too long")?;
        ensure(sampling.validate().is_ok(), "the sampling parameters are out of range")?;
        ensure(offer.max_tokens <= MAX_TOKENS, "max_tokens is out of range")?;
        ensure(!prompt.is_empty(), "the request has an empty prompt")?;
        let packed = inputs.iter().map(|input| u64::from(input.tokens)).sum::<u64>();
        let is_packed = packed == prompt.len() as u64 && offer.max_tokens == 0;
        ensure(inputs.is_empty() || is_packed, "the inputs do not match the request")?;
    }
    Ok(message)
}

pub fn decode_frame(bytes: &[u8]) -> Result<RunnerFrame<Detail>> {
    let frame: RunnerFrame<Detail> = distkv_codec::decode(bytes)?;
    frame.check().map(|()| frame)
}

/// Passes an engine's `output` to `send`, in parts if it is large.
pub fn split(output: engine::EngineOutput, mut send: impl FnMut(RunnerOutput<Detail>)) {
    let detail = match output {
        engine::EngineOutput::Started { cached_tokens } => return send(RunnerOutput::Started { cached_tokens }),
        engine::EngineOutput::Token { id, logprobs } => {
            return send(RunnerOutput::Token { id, detail: logprobs.map(Detail::Logprobs) });
        }
        engine::EngineOutput::Finished { reason } => return send(RunnerOutput::Finished(reason)),
        engine::EngineOutput::Failed(error) => return send(RunnerOutput::Failed(error)),
        engine::EngineOutput::Version(version) => Detail::Version(version.to_string()),
        engine::EngineOutput::Embedding(embedding) => Detail::Embedding(embedding),
        engine::EngineOutput::PromptLogprobs(all) if all.is_empty() => {
            Detail::PromptLogprobs { offset: 0, logprobs: all }
        }
        engine::EngineOutput::PromptLogprobs(all) => {
            let positions = MAX_LOGPROBS / (all[0].top.len() + 1);
            let parts = (0..).step_by(positions).zip(all.chunks(positions));
            return parts.for_each(|(offset, it)| {
                send(RunnerOutput::Detail(Detail::PromptLogprobs { offset, logprobs: it.into() }))
            });
        }
        engine::EngineOutput::Routing { offset, experts } => {
            let parts = (offset..).step_by(MAX_ELEMENTS).zip(experts.chunks(MAX_ELEMENTS));
            return parts
                .for_each(|(offset, it)| send(RunnerOutput::Detail(Detail::Routing { offset, experts: it.into() })));
        }
    };
    send(RunnerOutput::Detail(detail));
}

#[cfg(test)]
#[path = "work_tests.rs"]
mod tests;
