//! Parses a complete model output, for non-streaming responses.

use super::{End, OutputParser, ParserConfig, Part};

/// A completion split into content, reasoning and tool calls.
#[derive(Debug, Default, PartialEq)]
pub struct ParsedOutput {
    pub text: String,
    pub reasoning: String,
    /// Tool name and JSON arguments of each call.
    pub calls: Vec<(String, String)>,
}

impl ParsedOutput {
    pub fn parse(config: &ParserConfig, output: &str, end: End) -> Self {
        let mut parser = OutputParser::new(config);
        let parts = parser.push(output);
        parts.into_iter().chain(parser.finish(end)).collect()
    }
}

impl FromIterator<Part> for ParsedOutput {
    fn from_iter<I: IntoIterator<Item = Part>>(parts: I) -> Self {
        let mut parsed = Self::default();
        for part in parts {
            match part {
                Part::Text(text) => parsed.text.push_str(&text),
                Part::Reasoning(reasoning) => parsed.reasoning.push_str(&reasoning),
                Part::ToolCall(name) => parsed.calls.push((name, String::new())),
                Part::Arguments(more) => {
                    if let Some((_, arguments)) = parsed.calls.last_mut() {
                        arguments.push_str(&more);
                    }
                }
            }
        }
        parsed
    }
}
