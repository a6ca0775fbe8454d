//! One choice of a request: detokenizes the engine's output, applies stop strings and records latencies.

use std::collections::VecDeque;
use std::sync::Arc;

use distkv_cluster::dispatch::message::RunnerOutput;
use distkv_engine::engine::FinishReason;
use distkv_model::sampler::TokenLogprobs;
use distkv_node::accounts::{RequestRecord, TokenCounts};
use distkv_node::dispatch::Choice;
use distkv_node::dispatch::work::Detail;
use distkv_node::text::{TextModel, TextStream};
use distkv_node::timings::{Timings, reason_name};
use distkv_text::parser::{End, ParserConfig, ReasoningSplitter};
use serde_json::Value;

use super::error::ApiError;
use super::intent::{IntentReader, IntentSetup, IntentVerdict};
use super::stop::{StopMatcher, StopResult};

/// Stop strings and the options that control which output text is returned.
#[derive(Clone, Debug, Default)]
pub(super) struct StopOptions {
    /// Stop strings, none empty.
    pub strings: Arc<[String]>,
    /// Include the matched stop string in the output.
    pub include_in_output: bool,
    /// Include control tokens in the output.
    pub keep_control_tokens: bool,
    /// Control tokens that are always included, because the output parser needs them.
    pub marker_tokens: Vec<u32>,
    /// The stop tokens that are not the model's.
    pub own_tokens: Arc<[u32]>,
    /// A kept stop token serves only for `stop_reason`, and is no part of the output.
    pub hides_stop_token: bool,
    /// A kept stop token adds its text to the output.
    pub decodes_stop_token: bool,
    /// The output's syntax, if it may begin with reasoning.
    pub reasoning: Option<ParserConfig>,
}

impl StopOptions {
    /// Stop strings apply only after the reasoning, unless one of them contains its end marker.
    fn apply_to_reasoning(&self) -> bool {
        let end = self.reasoning.as_ref().and_then(ParserConfig::reasoning_end);
        end.is_some_and(|end| self.strings.iter().any(|stop| stop.contains(end)))
    }
}

/// An output token with its logprobs and text offset.
#[derive(Clone, Debug)]
pub(super) struct OutputToken {
    pub id: u32,
    pub logprobs: TokenLogprobs,
    /// Offset in the generated text, in characters.
    pub offset: usize,
}

/// Why a choice ended.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Finish {
    /// OpenAI's finish_reason.
    pub reason: &'static str,
    /// The stop string that matched, if any.
    pub stop: Option<String>,
    /// The request's own stop token that ended it.
    pub stop_token: Option<u32>,
}

impl Finish {
    pub fn for_parser(&self) -> End {
        End::of(self.reason, self.stop.as_deref())
    }

    /// vLLM's `stop_reason`, which is null for the model's EOS tokens.
    pub fn stop_reason(&self) -> Value {
        self.stop.clone().map_or_else(|| self.stop_token.into(), Value::from)
    }
}

/// The events of a choice, in order: `Started`, any number of `Text`, then `Finished` or `Failed`.
#[derive(Debug)]
pub(super) enum ChoiceEvent {
    Started {
        /// Logprobs of every prompt token but the first, if requested.
        prompt_logprobs: Option<Vec<TokenLogprobs>>,
    },
    Text {
        text: String,
        /// Empty unless logprobs were requested.
        tokens: Vec<OutputToken>,
    },
    /// If the choice has reached its `max_tokens`, this has the text of the last token.
    Finished(Finish, LastText),
    Failed(ApiError),
}

#[derive(Debug, Default)]
pub(super) struct LastText {
    pub text: String,
    pub tokens: Vec<OutputToken>,
}

/// A running choice. Dropping it cancels it.
pub(super) struct Generation<'a> {
    source: Choice,
    /// Gets the output first, until it knows whether the model calls a tool.
    intent: Option<Box<IntentReader<'a>>>,
    /// Later sources only continue the first one.
    has_started: bool,
    model: &'a dyn TextModel,
    text: Box<dyn TextStream + 'a>,
    stop: StopMatcher,
    splitter: ReasoningSplitter,
    stops_in_reasoning: bool,
    /// Stop strings are ignored within the first `min_tokens` tokens.
    min_tokens: usize,
    max_tokens: usize,
    last: LastText,
    keep_control_tokens: bool,
    marker_tokens: Vec<u32>,
    own_stop_tokens: Arc<[u32]>,
    hides_stop_token: bool,
    decodes_stop_token: bool,
    /// The one of `own_stop_tokens` that has been generated.
    stop_token: Option<u32>,
    wants_prompt_logprobs: bool,
    prompt_only: bool,
    /// See [`OutputParams::kept_stop_tokens`].
    kept_stop_tokens: Option<Vec<u32>>,
    /// Tokens whose text has not been emitted yet.
    pending: VecDeque<OutputToken>,
    /// Characters decoded so far; `emitted` counts those that were also emitted.
    decoded: usize,
    emitted: usize,
    /// Events to return before polling the engine again.
    queued: VecDeque<ChoiceEvent>,
    pub timings: Timings,
    /// The experts of the tokens so far, if they were requested.
    pub routing: Vec<u16>,
    routing_width: usize,
    pub prompt_tokens: usize,
    /// Gets the prompt's tokens when their computation starts, which may be long before [`ChoiceEvent::Started`].
    pub prompt_record: Option<&'a RequestRecord>,
    /// Prompt tokens found in the prefix cache.
    pub cached_tokens: usize,
    /// Tokens generated.
    pub generated: usize,
    /// Further tokens that the model has written to show its [intent](super::intent).
    pub discarded: usize,
    /// The part of them that has not been counted yet.
    pub newly_discarded: usize,
    /// Tokens generated since the caller last took them.
    pub new_tokens: Vec<u32>,
    /// Generated tokens before the answer, if there was reasoning.
    pub reasoning_tokens: usize,
    /// Each version of the weights so far, with the first token that it computes.
    pub versions: Vec<(Arc<str>, usize)>,
    /// A version that has computed nothing yet.
    next_version: Option<Arc<str>>,
}

impl<'a> Generation<'a> {
    pub(super) fn new(source: Choice, text: &'a dyn TextModel, params: OutputParams, timings: Timings) -> Self {
        Self {
            source,
            intent: params.intent.map(|setup| IntentReader::new(*setup, text).into()),
            has_started: false,
            model: text,
            text: text.stream(!params.stop.keep_control_tokens),
            splitter: ReasoningSplitter::new(params.stop.reasoning.as_ref()),
            stops_in_reasoning: params.stop.apply_to_reasoning(),
            stop: StopMatcher::new(params.stop.strings, params.stop.include_in_output),
            min_tokens: params.min_tokens,
            max_tokens: params.max_tokens,
            last: LastText::default(),
            keep_control_tokens: params.stop.keep_control_tokens,
            marker_tokens: params.stop.marker_tokens,
            own_stop_tokens: params.stop.own_tokens,
            hides_stop_token: params.stop.hides_stop_token,
            decodes_stop_token: params.stop.decodes_stop_token,
            stop_token: None,
            routing: Vec::new(),
            routing_width: params.routing_width,
            wants_prompt_logprobs: params.prompt_logprobs,
            prompt_only: params.prompt_only,
            kept_stop_tokens: params.kept_stop_tokens,
            pending: VecDeque::new(),
            decoded: 0,
            emitted: 0,
            queued: VecDeque::new(),
            timings,
            prompt_tokens: params.prompt_tokens,
            prompt_record: None,
            cached_tokens: 0,
            generated: 0,
            discarded: 0,
            newly_discarded: 0,
            new_tokens: Vec::new(),
            reasoning_tokens: 0,
            versions: Vec::new(),
            next_version: None,
        }
    }

    /// Returns the next event. Must not be called after `Finished` or `Failed`.
    pub(super) async fn next(&mut self) -> ChoiceEvent {
        loop {
            if let Some(event) = self.queued.pop_front() {
                return event;
            }
            match self.source.next().await {
                Ok(output) if self.intent.is_none() => self.handle_output(output),
                Ok(output) => self.read_intent(output).await.unwrap_or_else(|error| self.fail(error)),
                Err(error) => self.fail(error.into()),
            }
        }
    }

    async fn read_intent(&mut self, output: RunnerOutput<Detail>) -> Result<(), ApiError> {
        let mut reader = self.intent.take().expect("the intent is not known yet");
        let verdict = reader.read(output).map_err(|error| ApiError::internal(format!("{error:#}")))?;
        self.discarded = reader.discarded;
        self.newly_discarded = reader.discarded;
        let outputs = match verdict {
            IntentVerdict::Undecided(outputs) => {
                self.intent = Some(reader);
                outputs
            }
            IntentVerdict::Settled(outputs) => outputs,
            IntentVerdict::Restart(intent, outputs) => {
                let (work, max_tokens) = reader.continuation(intent);
                self.source.replace(work, max_tokens).await?;
                outputs
            }
        };
        for output in outputs {
            // A stop string may end the choice before its last output.
            if !matches!(self.queued.back(), Some(ChoiceEvent::Finished(..) | ChoiceEvent::Failed(_))) {
                self.handle_output(output);
            }
        }
        Ok(())
    }

    fn handle_output(&mut self, output: RunnerOutput<Detail>) {
        let is_computed =
            matches!(output, RunnerOutput::Token { .. } | RunnerOutput::Detail(Detail::PromptLogprobs { .. }));
        self.versions.extend(self.next_version.take_if(|_| is_computed).map(|version| (version, self.generated)));
        match output {
            RunnerOutput::Started { .. } if self.has_started => {}
            RunnerOutput::Started { cached_tokens } => {
                self.has_started = true;
                self.cached_tokens = cached_tokens;
                self.timings.started();
                if let Some(record) = self.prompt_record.take() {
                    record.count(TokenCounts { prompt: self.prompt_tokens, cached: cached_tokens, output: 0 });
                }
                if !self.wants_prompt_logprobs {
                    self.queued.push_back(ChoiceEvent::Started { prompt_logprobs: None });
                }
            }
            RunnerOutput::Detail(Detail::PromptLogprobs { logprobs, .. }) => {
                if self.wants_prompt_logprobs {
                    self.queued.push_back(ChoiceEvent::Started { prompt_logprobs: Some(logprobs) });
                }
            }
            RunnerOutput::Detail(Detail::Version(version)) => self.next_version = Some(version.into()),
            RunnerOutput::Detail(Detail::Routing { offset, experts }) => {
                let most = (self.prompt_tokens + self.generated) * self.routing_width;
                if offset > self.routing.len() || offset + experts.len() > most {
                    return self.fail(ApiError::internal("the routed experts do not match the tokens"));
                }
                self.routing.truncate(offset);
                self.routing.extend(experts);
            }
            RunnerOutput::Detail(Detail::Embedding(_) | Detail::Logprobs(_) | Detail::Provenance(_)) => {}
            RunnerOutput::Token { .. } if self.prompt_only => self.finish(FinishReason::Length),
            RunnerOutput::Token { id, detail: Some(Detail::Logprobs(logprobs)) } => {
                self.handle_token(id, Some(logprobs))
            }
            RunnerOutput::Token { id, .. } => self.handle_token(id, None),
            RunnerOutput::Finished(reason) => {
                let rest = self.text.finish();
                let (preamble, answer) = self.split(&rest);
                self.emit(preamble, false);
                let result = self.stop.push(&(answer + &self.splitter.finish()));
                if result.stopped {
                    return self.finish_at_stop(result.text);
                }
                let held = self.stop.finish();
                self.emit(result.text + &held, true);
                self.finish(reason);
            }
            RunnerOutput::Failed(error) => self.fail(error.into()),
        }
    }

    fn handle_token(&mut self, id: u32, logprobs: Option<TokenLogprobs>) {
        let is_stop_token = self.kept_stop_tokens.as_ref().is_some_and(|tokens| tokens.contains(&id));
        self.stop_token = Some(id).filter(|id| is_stop_token && self.own_stop_tokens.contains(id));
        if is_stop_token && self.hides_stop_token {
            return;
        }
        self.generated += 1;
        self.new_tokens.push(id);
        self.timings.token();
        if let Some(logprobs) = logprobs {
            self.pending.push_back(OutputToken { id, logprobs, offset: self.decoded });
        }
        if is_stop_token && !self.decodes_stop_token {
            return;
        }
        let text = match self.text.push(id) {
            Ok(None) if !self.keep_control_tokens && self.marker_tokens.contains(&id) => self.model.token_text(id),
            Ok(text) => text.unwrap_or_default(),
            Err(error) => return self.fail(ApiError::internal(format!("cannot detokenize token {id}: {error:#}"))),
        };
        self.decoded += text.chars().count();
        let is_hidden = text.is_empty() && !self.keep_control_tokens && self.model.is_control(id);
        let (preamble, text) = self.split(&text);
        self.emit(preamble, false);
        let result = if self.generated <= self.min_tokens {
            StopResult { text, stopped: false }
        } else if is_hidden && !self.stop.is_empty() && (self.stops_in_reasoning || !self.splitter.is_reasoning()) {
            self.stop.push_hidden(&self.model.token_text(id))
        } else if text.is_empty() {
            return;
        } else {
            self.stop.push(&text)
        };
        if result.stopped {
            self.finish_at_stop(result.text);
        } else {
            self.emit(result.text, false);
        }
    }

    /// Splits new text into the part that stop strings do not apply to, and the rest.
    fn split(&mut self, text: &str) -> (String, String) {
        let (preamble, answer) = self.splitter.push(text);
        if !preamble.is_empty() && self.splitter.has_reasoned() {
            self.reasoning_tokens = self.generated;
        }
        if self.stops_in_reasoning { (String::new(), preamble + &answer) } else { (preamble, answer) }
    }

    /// Emits the text before a stop string and finishes the choice. The stop string's own tokens are dropped, unless stop
    /// tokens are kept.
    fn finish_at_stop(&mut self, text: String) {
        self.emit(text, !self.hides_stop_token);
        self.pending.clear();
        self.finish(FinishReason::Stop);
    }

    /// Emits `text` with the tokens that start in it, or with all pending tokens if `all` is set.
    fn emit(&mut self, text: String, all: bool) {
        self.emitted += text.chars().count();
        let count = if all {
            self.pending.len()
        } else {
            self.pending.iter().take_while(|token| token.offset < self.emitted).count()
        };
        if self.generated >= self.max_tokens {
            self.last.text += &text;
            self.last.tokens.extend(self.pending.drain(..count));
        } else if !text.is_empty() || count > 0 {
            let tokens = self.pending.drain(..count).collect();
            self.queued.push_back(ChoiceEvent::Text { text, tokens });
        }
    }

    fn finish(&mut self, reason: FinishReason) {
        self.timings.finished(reason);
        self.source.set_ending(reason);
        let stop = self.stop.found().map(str::to_owned);
        let end = Finish { reason: reason_name(reason), stop, stop_token: self.stop_token };
        self.queued.push_back(ChoiceEvent::Finished(end, std::mem::take(&mut self.last)));
    }

    fn fail(&mut self, error: ApiError) {
        tracing::warn!(error = %error.message, tokens = self.generated, request_id = self.source.request_id(), "request failed");
        self.timings.failed();
        self.queued.push_back(ChoiceEvent::Failed(error));
    }
}

/// What the server keeps of a choice (an entry of the response's `choices`) after submitting it.
pub(super) struct OutputParams {
    pub stop: StopOptions,
    pub min_tokens: usize,
    pub max_tokens: usize,
    pub prompt_tokens: usize,
    pub prompt_logprobs: bool,
    /// Only prompt logprobs were requested. The engine always generates one token, which is discarded.
    pub prompt_only: bool,
    /// The stop tokens, if the engine emits them. They have logprobs and count as output, but have no text.
    pub kept_stop_tokens: Option<Vec<u32>>,
    /// The elements of a token's row of experts; 0 if there are none.
    pub routing_width: usize,
    pub intent: Option<Box<IntentSetup>>,
}
