//! Streaming parser that splits model output into reasoning, tool calls and content.

mod arguments;
mod channels;
mod format;
mod grammar;
mod named;
mod output;
mod reasoning;
mod scan;
mod sections;
mod tool_calls;
mod whole;

use std::sync::Arc;

use crate::lark::quoted::TextGrammar;
use crate::lark::{json_rule, literal};
pub use format::{ReasoningMode, ToolCallFormat};
pub(crate) use grammar::grammar;
pub use named::has_channels;
pub use named::{Parsers, ReasoningParser, ToolParser};
pub use output::OutputParser;
pub use reasoning::ReasoningSplitter;
pub use scan::overlap;
pub use sections::kimi_id;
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

/// What follows a piece of output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// More output.
    Open,
    /// Nothing, although the model had not finished. What it has left open is not completed for it.
    Cut,
    Complete,
}

impl End {
    /// For a `finish_reason` and the client's stop string that has matched. That interrupts the model, unless it is the
    /// marker which ends a call.
    pub fn of(reason: &str, stop: Option<&str>) -> Self {
        let is_intended = stop.is_none_or(|stop| stop.trim() == ToolCallFormat::KeyValue.closing());
        if reason == "stop" && is_intended { Self::Complete } else { Self::Cut }
    }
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

    /// The marker that begins reasoning, and the label that follows it.
    pub fn reasoning_start(&self) -> (&'static str, &'static str) {
        match self.reasoning_mode {
            _ if self.channels => ("<|channel|>analysis", channels::MESSAGE),
            mode => (mode.markers().0, mode.label()),
        }
    }

    /// The reasoning and tool call markers, which must reach the parser even if they are control tokens.
    pub fn markers(&self) -> impl Iterator<Item = &'static str> + use<> {
        let (start_marker, end_marker) = self.reasoning_mode.markers();
        let calls = self.call_format.map(ToolCallFormat::markers).unwrap_or_default();
        let calls = if self.channels { &channels::MARKERS } else { calls };
        [start_marker, end_marker].into_iter().filter(|mark| !mark.is_empty()).chain(calls.iter().copied())
    }
}

#[cfg(test)]
mod recovery_tests;
#[cfg(test)]
mod schema_tests;
#[cfg(test)]
mod tests;
