//! Streaming parser that splits model output into reasoning, tool calls and content.

mod arguments;
mod calls;
mod channels;
mod scan;
mod style;

use calls::Calls;
use channels::Channels;
pub(super) use style::{Style, Thinking, control, grammar};

/// A fragment of parsed output.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Part {
    Text(String),
    Thought(String),
    /// Starts a call to the named tool.
    Call(String),
    /// A fragment of the current call's arguments. The fragments concatenate to JSON.
    Arguments(String),
}

/// A tool that may be called.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Tool {
    pub name: String,
    /// JSON schema of its arguments.
    pub parameters: serde_json::Value,
}

/// How to parse the output of one request.
#[derive(Clone, Debug, Default)]
pub(super) struct Reading {
    pub thinking: Thinking,
    /// The tool call format; `None` if no tool may be called.
    pub calls: Option<Style>,
    pub tools: Vec<Tool>,
    /// Allow more than one tool call.
    pub several: bool,
    /// Tool calls are optional, but must match their tool's schema (`strict` with `tool_choice: auto`).
    pub may_call: bool,
    /// The output uses gpt-oss channels, which define their own reasoning and tool call syntax.
    pub channels: bool,
}

impl Reading {
    /// The markers that must reach the parser even if they are control tokens.
    pub(super) fn marks(&self) -> impl Iterator<Item = &'static str> + use<> {
        let (begins, ends) = self.thinking.marks();
        let calls = self.calls.map(Style::marks).unwrap_or_default();
        let calls = if self.channels { &channels::MARKS } else { calls };
        [begins, ends].into_iter().filter(|mark| !mark.is_empty()).chain(calls.iter().copied())
    }
}

/// Parses the output of one choice.
pub(super) struct Reader {
    thinking: Thinking,
    calls: Option<Calls>,
    channels: Option<Channels>,
    /// Text held back because it may be the start of a marker.
    held: String,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Only whitespace so far; a reasoning block may still open.
    Before,
    /// Inside a reasoning block that has only whitespace so far.
    Begun,
    Thought,
    /// Skipping whitespace between the reasoning block and the content.
    Behind,
    Answer,
}

impl Reader {
    pub(super) fn new(reading: &Reading) -> Self {
        let state = match reading.thinking {
            Thinking::Never => State::Answer,
            Thinking::Perhaps(_) => State::Before,
            Thinking::Begun(_) => State::Begun,
        };
        let calls = reading.calls.map(|style| Calls::new(style, &reading.tools, reading.several));
        let channels = reading.channels.then(|| Channels::new(calls.is_some(), reading.several));
        Self { thinking: reading.thinking, calls, channels, held: String::new(), state }
    }

    /// Whether a tool call has been parsed.
    pub(super) fn has_called(&self) -> bool {
        self.calls.as_ref().is_some_and(Calls::any) || self.channels.as_ref().is_some_and(Channels::any_call)
    }

    /// Feeds more output and returns the parts that it completes.
    pub(super) fn push(&mut self, text: &str) -> Vec<Part> {
        let mut parts = Vec::new();
        if let Some(channels) = &mut self.channels {
            channels.push(text, &mut parts);
            return parts;
        }
        self.held.push_str(text);
        self.read(false, &mut parts);
        parts
    }

    /// Flushes the remaining parts at the end of the output.
    pub(super) fn finish(&mut self) -> Vec<Part> {
        let mut parts = Vec::new();
        if let Some(channels) = &mut self.channels {
            channels.finish(&mut parts);
            return parts;
        }
        self.read(true, &mut parts);
        if let Some(calls) = &mut self.calls {
            calls.finish(&mut parts);
        }
        parts
    }

    fn read(&mut self, end: bool, parts: &mut Vec<Part>) {
        let (begins, ends) = self.thinking.marks();
        if self.state == State::Before {
            let text = self.held.trim_start();
            if let Some(thought) = text.strip_prefix(begins) {
                self.held = thought.to_owned();
                self.state = State::Begun;
            } else if end || !begins.starts_with(text) {
                self.state = State::Answer;
            } else {
                return;
            }
        }
        if self.state == State::Begun {
            self.held = self.held.trim_start().to_owned();
            let label = self.thinking.label();
            if !end && label.starts_with(&self.held) {
                return;
            }
            if let Some(rest) = self.held.strip_prefix(label).filter(|_| !label.is_empty()) {
                self.held = rest.trim_start().to_owned();
            }
            self.state = State::Thought;
        }
        if self.state == State::Thought {
            let (thought, over) = match self.held.find(ends) {
                Some(at) => {
                    let after = self.held.split_off(at + ends.len());
                    let mut thought = std::mem::replace(&mut self.held, after);
                    thought.truncate(at);
                    (thought.trim_end().to_owned(), true)
                }
                None => {
                    // Hold back trailing whitespace: it is dropped if the end marker follows.
                    let mark = if end { 0 } else { scan::overlap(&self.held, ends) };
                    let text = &self.held[..self.held.len() - mark];
                    let keep = if end { text.len() } else { text.trim_end().len() };
                    let rest = self.held.split_off(keep);
                    (std::mem::replace(&mut self.held, rest), false)
                }
            };
            if !thought.is_empty() {
                parts.push(Part::Thought(thought));
            }
            if !over {
                return;
            }
            self.state = State::Behind;
        }
        if self.state == State::Behind {
            self.held = self.held.trim_start().to_owned();
            if self.held.is_empty() {
                return;
            }
            self.state = State::Answer;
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
