//! Streaming parser that splits model output into reasoning, tool calls and content.

mod arguments;
mod channels;
mod format;
mod grammar;
mod named;
mod reasoning;
mod scan;
mod sections;
mod tool_calls;
mod whole;

use std::sync::Arc;

use crate::lark::quoted::TextGrammar;
use crate::lark::{json_rule, literal};
use channels::ChannelParser;
pub use format::{ReasoningMode, ToolCallFormat};
pub(crate) use grammar::grammar;
pub use named::has_channels;
pub use named::{Parsers, ReasoningParser, ToolParser};
pub use reasoning::ReasoningSplitter;
pub use scan::overlap;
pub use sections::kimi_id;
use tool_calls::ToolCallParser;
pub use whole::ParsedOutput;

/// Gives the ID of a marker if it is a single control token.
pub type ControlTokens<'a> = &'a dyn Fn(&str) -> Option<u32>;

/// A fragment of parsed output.
#[derive(Clone, Debug, PartialEq)]
pub enum Part {
    Text(String),
    Reasoning(String),
    /// Starts a call to the named tool.
    ToolCall(String),
    /// A fragment of the current call's arguments. The fragments concatenate to JSON.
    Arguments(String),
}

/// A tool that may be called.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Tool {
    pub name: String,
    /// JSON schema of its arguments.
    pub parameters: serde_json::Value,
    /// A grammar holds the arguments to their schema.
    pub strict: bool,
    /// The grammar of [`Tool::INPUT`], if that is the only argument of a strict tool.
    pub input: Option<TextGrammar>,
}

impl Tool {
    /// The name of the argument of a tool that takes free text.
    pub const INPUT: &str = "input";

    /// A grammar fragment for the arguments as a JSON object.
    fn json_arguments(&self) -> String {
        match &self.input {
            Some(input) => format!("{} {} \"}}\"", literal(&format!("{{\"{}\": ", Self::INPUT)), input.quoted()),
            None => json_rule(&self.enforced_schema()),
        }
    }

    /// The schema that a grammar enforces on JSON arguments.
    fn enforced_schema(&self) -> serde_json::Value {
        if self.strict { self.parameters.clone() } else { serde_json::json!({"type": "object"}) }
    }
}

/// How to parse the output of one request.
#[derive(Clone, Debug, Default)]
pub struct ParserConfig {
    pub reasoning_mode: ReasoningMode,
    /// The tool call format; `None` if no tool may be called.
    pub call_format: Option<ToolCallFormat>,
    pub tools: Arc<[Tool]>,
    /// Allow more than one tool call.
    pub parallel: bool,
    /// Tool calls are optional, but some tools are strict (`strict` with `tool_choice: auto`).
    pub strict_auto: bool,
    /// The output uses gpt-oss channels, which define their own reasoning and tool call syntax.
    pub channels: bool,
}

impl ParserConfig {
    /// The marker that ends reasoning; `None` if the output has no reasoning.
    pub fn reasoning_end(&self) -> Option<&'static str> {
        if self.channels {
            Some("<|end|>")
        } else {
            Some(self.reasoning_mode.markers().1).filter(|end| !end.is_empty())
        }
    }

    /// A marker that ends the reasoning too, and belongs to what follows.
    fn interruption(&self) -> Option<&'static str> {
        // DeepSeek V4 may call a tool without closing its reasoning. The grammar of strict tools does not constrain
        // such a call, so with them it remains reasoning.
        let is_free = !self.tools.iter().any(|tool| tool.strict);
        let format = self.call_format.filter(|format| *format == ToolCallFormat::DsmlV4 && is_free);
        self.reasoning_mode.interruption().or(format.map(ToolCallFormat::opening))
    }

    /// The reasoning and tool call markers, which must reach the parser even if they are control tokens.
    pub fn markers(&self) -> impl Iterator<Item = &'static str> + use<> {
        let (start_marker, end_marker) = self.reasoning_mode.markers();
        let calls = self.call_format.map(ToolCallFormat::markers).unwrap_or_default();
        let calls = if self.channels { &channels::MARKERS } else { calls };
        [start_marker, end_marker].into_iter().filter(|mark| !mark.is_empty()).chain(calls.iter().copied())
    }
}

/// Parses the output of one choice.
pub struct OutputParser {
    reasoning_mode: ReasoningMode,
    /// See [`ParserConfig::interruption`].
    interruption: Option<&'static str>,
    calls: Option<ToolCallParser>,
    channels: Option<ChannelParser>,
    /// Text held back because it may be the start of a marker such as `</think>`.
    held: String,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Only whitespace so far; a reasoning block may still open.
    Start,
    /// Inside a reasoning block that has only whitespace so far.
    ReasoningStart,
    Reasoning,
    /// Skipping whitespace between the reasoning block and the content.
    AfterReasoning,
    Content,
}

impl OutputParser {
    pub fn new(config: &ParserConfig) -> Self {
        let state = match config.reasoning_mode {
            ReasoningMode::Never => State::Content,
            ReasoningMode::Optional(_) => State::Start,
            ReasoningMode::Open(_) => State::ReasoningStart,
        };
        let calls = config.call_format.map(|style| ToolCallParser::new(style, &config.tools, config.parallel));
        let channels = config.channels.then(|| ChannelParser::new(calls.is_some(), config.parallel));
        let interruption = config.interruption();
        Self { reasoning_mode: config.reasoning_mode, interruption, calls, channels, held: String::new(), state }
    }

    /// Whether a tool call has been parsed.
    pub fn has_called(&self) -> bool {
        self.calls.as_ref().is_some_and(ToolCallParser::has_calls)
            || self.channels.as_ref().is_some_and(ChannelParser::has_calls)
    }

    /// Feeds more model output and returns the reasoning, content and tool call fragments that it completes.
    pub fn push(&mut self, text: &str) -> Vec<Part> {
        let mut parts = Vec::new();
        if let Some(channels) = &mut self.channels {
            channels.push(text, &mut parts);
            return parts;
        }
        self.held.push_str(text);
        self.advance(false, &mut parts);
        parts
    }

    /// Flushes the held-back text at the end of the output.
    pub fn finish(&mut self) -> Vec<Part> {
        let mut parts = Vec::new();
        if let Some(channels) = &mut self.channels {
            channels.finish(&mut parts);
            return parts;
        }
        self.advance(true, &mut parts);
        if let Some(calls) = &mut self.calls {
            calls.finish(&mut parts);
        }
        parts
    }

    fn advance(&mut self, end: bool, parts: &mut Vec<Part>) {
        let (start_marker, end_marker) = self.reasoning_mode.markers();
        if self.state == State::Start {
            let text = self.held.trim_start();
            if let Some(reasoning) = text.strip_prefix(start_marker) {
                self.held = reasoning.to_owned();
                self.state = State::ReasoningStart;
            } else if end || !start_marker.starts_with(text) {
                self.state = State::Content;
            } else {
                return;
            }
        }
        if self.state == State::ReasoningStart {
            self.held = self.held.trim_start().to_owned();
            let label = self.reasoning_mode.label();
            if !end && label.starts_with(&self.held) {
                return;
            }
            if let Some(rest) = self.held.strip_prefix(label).filter(|_| !label.is_empty()) {
                self.held = rest.trim_start().to_owned();
            }
            self.state = State::Reasoning;
        }
        if self.state == State::Reasoning {
            let interruption = self.interruption;
            let ends = [(Some(end_marker), end_marker.len()), (interruption, 0)];
            let first_end = ends.into_iter().filter_map(|(marker, len)| Some((self.held.find(marker?)?, len))).min();
            let (reasoning, closed) = match first_end {
                Some((at, len)) => {
                    let after = self.held.split_off(at + len);
                    let mut reasoning = std::mem::replace(&mut self.held, after);
                    reasoning.truncate(at);
                    (reasoning.trim_end().to_owned(), true)
                }
                None => {
                    // Hold back trailing whitespace: it is dropped if the end marker follows.
                    let overlap = |marker| scan::overlap(&self.held, marker);
                    let mark = if end { 0 } else { overlap(end_marker).max(interruption.map_or(0, overlap)) };
                    let text = &self.held[..self.held.len() - mark];
                    let keep = if end { text.len() } else { text.trim_end().len() };
                    let rest = self.held.split_off(keep);
                    (std::mem::replace(&mut self.held, rest), false)
                }
            };
            if !reasoning.is_empty() {
                parts.push(Part::Reasoning(reasoning));
            }
            if !closed {
                return;
            }
            self.state = State::AfterReasoning;
        }
        if self.state == State::AfterReasoning {
            self.held = self.held.trim_start().to_owned();
            if self.held.is_empty() {
                return;
            }
            self.state = State::Content;
        }
        let text = std::mem::take(&mut self.held);
        match &mut self.calls {
            Some(calls) => calls.push(&text, parts),
            None if text.is_empty() => {}
            None => parts.push(Part::Text(text)),
        }
    }
}

#[cfg(test)]
mod tests;
