//! Writes the output as a chat completion, or as its chunks.

use std::io;
use std::sync::Arc;

use distkv_model::sampler::TokenLogprobs;
use distkv_node::TextModel;
use distkv_node::model::Model;
use distkv_text::parser::{OutputParser, ParsedOutput, ParserConfig, Part, ToolCallFormat};
use serde::Serialize;
use serde_json::Value;

use crate::arrival::ResponseOrigin;
use crate::envelope::ReplyEnvelope;
use crate::formatter::{ChoiceOutput, CollectedOutput, Events, ResponseFormatter, TokenUsage};
use crate::generation::{Finish, LastText, OutputToken};
use crate::logprobs::{LogprobList, LogprobWriter};
use crate::reply::{LazyArray, ReplySink};
use crate::request::GenerationOptions;
use crate::token_details::{Both, Generated, Nulls, TokenDetails};

const CHUNK_OBJECT: &str = "chat.completion.chunk";
/// The fields that vLLM's replies have even if they are null.
const REPLY_FIELDS: [&str; 4] = ["prompt_text", "kv_transfer_params", "ec_transfer_params", "metrics"];
const MESSAGE_FIELDS: [&str; 1] = ["audio"];
/// Trainers expect vLLM's null `function_call`, which OpenAI's schema does not allow.
const MESSAGE_FIELDS_FOR_TRAINING: [&str; 2] = ["audio", "function_call"];

#[derive(Serialize)]
struct ChunkChoice<L> {
    index: usize,
    delta: Delta,
    logprobs: Option<L>,
    finish_reason: Option<&'static str>,
    #[serde(flatten)]
    generated: Generated,
    #[serde(skip_serializing_if = "Option::is_none")]
    stop_reason: Option<Value>,
}

#[derive(Default, PartialEq, Serialize)]
struct Delta {
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reasoning_content: Option<String>,
    /// vLLM's name for the same.
    #[serde(skip_serializing_if = "Option::is_none")]
    reasoning: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tool_calls: Vec<ToolCall>,
}

/// A whole call, or in a chunk the part of one.
#[derive(PartialEq, Serialize)]
struct ToolCall {
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    kind: Option<&'static str>,
    function: Function,
}

#[derive(PartialEq, Serialize)]
struct Function {
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    arguments: String,
}

#[derive(Serialize)]
struct WholeChoice<'a, L, N> {
    index: usize,
    message: Message<N>,
    logprobs: Option<L>,
    finish_reason: &'static str,
    #[serde(flatten)]
    generated: &'a Generated,
    stop_reason: Value,
}

#[derive(Serialize)]
struct Message<N> {
    role: &'static str,
    content: Option<String>,
    refusal: (),
    annotations: [(); 0],
    #[serde(skip_serializing_if = "Option::is_none")]
    reasoning_content: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tool_calls: Vec<ToolCall>,
    reasoning: Option<String>,
    #[serde(flatten)]
    nulls: N,
}

#[derive(Serialize)]
struct Logprobs<C> {
    content: C,
    refusal: (),
}

pub(super) struct ChatFormatter {
    envelope: ReplyEnvelope,
    text: Arc<dyn TextModel>,
    logprobs: Option<LogprobWriter>,
    details: TokenDetails,
    /// Return the reasoning.
    include_reasoning: bool,
    /// The null fields of a message.
    message_fields: &'static [&'static str],
    parser_config: ParserConfig,
    /// One per choice of a stream.
    choices: Vec<ChoiceState>,
}

struct ChoiceState {
    parser: OutputParser,
    /// Number of tool calls started so far.
    calls: usize,
}

impl ChatFormatter {
    pub fn new(
        origin: ResponseOrigin,
        model: &Model,
        options: &GenerationOptions,
        parser_config: &ParserConfig,
        include_reasoning: bool,
    ) -> Self {
        let streamed = 0..if options.stream { options.n } else { 0 };
        Self {
            envelope: ReplyEnvelope::new("chatcmpl", origin, model, options),
            text: model.text.clone(),
            logprobs: LogprobWriter::new(model, options),
            details: TokenDetails::new(options.details, options.n),
            include_reasoning,
            message_fields: if model.policy.is_for_training { &MESSAGE_FIELDS_FOR_TRAINING } else { &MESSAGE_FIELDS },
            choices: streamed.map(|_| ChoiceState { parser: OutputParser::new(parser_config), calls: 0 }).collect(),
            parser_config: parser_config.clone(),
        }
    }

    /// Writes a chunk, which has logprobs if it has `tokens`.
    fn chunk(
        &mut self,
        index: usize,
        delta: Delta,
        tokens: Option<&[OutputToken]>,
        end: Option<&Finish>,
        events: &mut Events,
    ) {
        let generated = self.details.take_generated(index, Nulls::ABSENT);
        let is_first = delta.role.is_some();
        let choice = ChunkChoice {
            index,
            delta,
            logprobs: tokens.and_then(|tokens| self.logprobs(tokens)),
            finish_reason: end.map(|end| chat_finish_reason(end.reason, self.choices[index].parser.has_called())),
            generated,
            stop_reason: end.map(Finish::stop_reason),
        };
        let prompt = is_first.then(|| self.details.of_prompt(index, None, &*self.text, Nulls::ABSENT));
        events.data(&self.envelope.chunk(CHUNK_OBJECT, choice, prompt));
    }

    /// `None` if the delta would be empty.
    fn delta(&mut self, choice: usize, parts: Vec<Part>) -> Option<Delta> {
        let mut delta = Delta::default();
        let append = |field: &mut Option<String>, text: String| match field {
            Some(before) => before.push_str(&text),
            None => *field = Some(text),
        };
        for part in parts {
            match part {
                Part::Text(text) => append(&mut delta.content, text),
                Part::Reasoning(text) if self.include_reasoning => append(&mut delta.reasoning_content, text),
                Part::Reasoning(_) => {}
                Part::ToolCall(name) => {
                    let index = Some(self.choices[choice].calls);
                    self.choices[choice].calls += 1;
                    delta.tool_calls.push(ToolCall { index, ..self.call(name, String::new()) });
                }
                Part::Arguments(arguments) => match delta.tool_calls.last_mut() {
                    Some(call) => call.function.arguments.push_str(&arguments),
                    None => {
                        let index = Some(self.choices[choice].calls.saturating_sub(1));
                        let function = Function { name: None, arguments };
                        delta.tool_calls.push(ToolCall { index, id: None, kind: None, function });
                    }
                },
            }
        }
        delta.reasoning.clone_from(&delta.reasoning_content);
        (delta != Delta::default()).then_some(delta)
    }

    fn call(&self, name: String, arguments: String) -> ToolCall {
        let id = Some(call_id(self.parser_config.call_format, rand::random()));
        ToolCall { index: None, id, kind: Some("function"), function: Function { name: Some(name), arguments } }
    }

    fn logprobs<'a>(&'a self, tokens: &'a [OutputToken]) -> Option<impl Serialize + 'a> {
        Some(Logprobs { content: LogprobList { writer: Some(self.logprobs.as_ref()?), tokens }, refusal: () })
    }

    fn whole<'a>(&'a self, index: usize, choice: &'a ChoiceOutput, generated: &'a Generated) -> impl Serialize + 'a {
        let ParsedOutput { text, reasoning, calls } =
            ParsedOutput::parse(&self.parser_config, &choice.text, choice.end.for_parser());
        let has_called = !calls.is_empty();
        let reasoning = Some(reasoning).filter(|text| self.include_reasoning && !text.is_empty());
        let message = Message {
            role: "assistant",
            content: Some(text).filter(|text| !has_called || !text.is_empty()),
            refusal: (),
            annotations: [],
            reasoning: reasoning.clone(),
            reasoning_content: reasoning,
            tool_calls: calls.into_iter().map(|(name, arguments)| self.call(name, arguments)).collect(),
            nulls: Nulls::PRESENT.of(self.message_fields),
        };
        WholeChoice {
            index,
            message,
            logprobs: self.logprobs(&choice.tokens),
            finish_reason: chat_finish_reason(choice.end.reason, has_called),
            generated,
            stop_reason: choice.end.stop_reason(),
        }
    }
}

/// Generates a tool call ID. Mistral's chat templates require nine alphanumeric characters in the IDs that clients send
/// back.
pub(crate) fn call_id(format: Option<ToolCallFormat>, random: u128) -> String {
    match format {
        Some(ToolCallFormat::MistralList | ToolCallFormat::MistralNamed) => {
            format!("{:09x}", random & 0xf_ffff_ffff)
        }
        _ => format!("call_{:024x}", random >> 32),
    }
}

/// Maps `stop` to `tool_calls` if the choice called a tool.
fn chat_finish_reason(finish_reason: &str, called: bool) -> &'static str {
    match finish_reason {
        "length" => "length",
        "abort" => "abort",
        _ if called => "tool_calls",
        _ => "stop",
    }
}

impl ResponseFormatter for ChatFormatter {
    fn details(&mut self) -> Option<&mut TokenDetails> {
        Some(&mut self.details)
    }

    fn on_choice_usage(&mut self, usage: TokenUsage) {
        self.envelope.choice_usage = usage;
    }

    fn on_start(&mut self, choice: usize, _: Option<&[TokenLogprobs]>, events: &mut Events) {
        let delta = Delta { role: Some("assistant"), content: Some(String::new()), ..Delta::default() };
        self.chunk(choice, delta, None, None, events);
    }

    fn on_text(&mut self, choice: usize, text: &str, tokens: &[OutputToken], events: &mut Events) {
        let parts = self.choices[choice].parser.push(text);
        let delta = match self.delta(choice, parts) {
            None if tokens.is_empty() => return,
            delta => delta.unwrap_or_else(|| Delta { content: Some(String::new()), ..Delta::default() }),
        };
        self.chunk(choice, delta, Some(tokens), None, events);
    }

    fn on_finish(&mut self, choice: usize, last: &LastText, end: &Finish, events: &mut Events) {
        let parser = &mut self.choices[choice].parser;
        let mut parts = parser.push(&last.text);
        parts.extend(parser.finish(end.for_parser()));
        let delta = self.delta(choice, parts).unwrap_or_default();
        let tokens = Some(&last.tokens[..]).filter(|tokens| !tokens.is_empty());
        self.chunk(choice, delta, tokens, Some(end), events);
    }

    fn on_done(&mut self, usage: &TokenUsage, events: &mut Events) {
        self.envelope.done(CHUNK_OBJECT, usage, events);
    }

    fn write(
        &mut self,
        CollectedOutput { choices, usage, version }: &CollectedOutput,
        sink: &mut ReplySink,
    ) -> io::Result<()> {
        let nulls = Nulls::PRESENT;
        let generated = Vec::from_iter((0..choices.len()).map(|index| self.details.take_generated(index, nulls)));
        let whole = LazyArray(|| (0..choices.len()).map(|index| self.whole(index, &choices[index], &generated[index])));
        let prompt_logprobs = choices.first().and_then(|choice| choice.prompt_logprobs.as_deref());
        let first = self.details.of_prompt(0, prompt_logprobs, &*self.text, nulls);
        let rest = Both { first, second: nulls.of(&REPLY_FIELDS) };
        sink.object(&self.envelope.whole("chat.completion", whole, *usage, rest), version.as_deref())
    }
}
