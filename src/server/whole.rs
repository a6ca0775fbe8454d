//! Parses a complete model output, for non-streaming responses.

use super::answer::{Part, Reader, Reading};

/// A completion split into content, reasoning and tool calls.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Answer {
    pub text: String,
    pub thought: String,
    /// Tool name and JSON arguments of each call.
    pub calls: Vec<(String, String)>,
}

impl Answer {
    pub(super) fn read(reading: &Reading, written: &str) -> Self {
        let mut reader = Reader::new(reading);
        let parts = reader.push(written);
        let mut answer = Self::default();
        for part in parts.into_iter().chain(reader.finish()) {
            match part {
                Part::Text(text) => answer.text.push_str(&text),
                Part::Thought(thought) => answer.thought.push_str(&thought),
                Part::Call(name) => answer.calls.push((name, String::new())),
                Part::Arguments(more) => {
                    if let Some((_, arguments)) = answer.calls.last_mut() {
                        arguments.push_str(&more);
                    }
                }
            }
        }
        answer
    }
}
