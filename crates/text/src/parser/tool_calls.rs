//! Streaming tool call parser for each [`ToolCallFormat`].

use std::sync::Arc;

use serde_json::Value;

use super::arguments::{self, dsml, gemma, parse_tagged, python};
use super::format::ToolCallFormat;
use super::{Part, Tool, scan};

/// Splits text into content and tool calls.
pub(super) struct ToolCallParser {
    format: ToolCallFormat,
    tools: Arc<[Tool]>,
    parallel: bool,
    call_count: usize,
    held: String,
    state: State,
}

#[derive(Debug)]
enum State {
    /// Outside a tool call. The flag is true while the output has been only whitespace.
    Text(bool),
    /// In a tool call whose name is not known yet.
    Head,
    /// Streaming the call's arguments.
    Arguments(scan::JsonScanner),
    /// Skipping the rest of the JSON object that contains the arguments.
    Rest(scan::JsonScanner),
    /// Skipping to the end of the tool call.
    Tail,
    /// Skipping the marker that closes a list of calls, if it comes.
    ListEnd,
    /// After a call in a section: either another call or the closing marker follows.
    BetweenCalls,
    /// No further call is allowed; the remaining output is discarded.
    Done,
}

impl ToolCallParser {
    pub(super) fn new(format: ToolCallFormat, tools: &Arc<[Tool]>, parallel: bool) -> Self {
        Self { format, tools: tools.clone(), parallel, call_count: 0, held: String::new(), state: State::Text(true) }
    }

    pub(super) fn has_calls(&self) -> bool {
        self.call_count > 0
    }

    pub(super) fn push(&mut self, text: &str, parts: &mut Vec<Part>) {
        self.held.push_str(text);
        while self.step(parts) {}
    }

    /// Flushes the held-back text. A tool call whose name was never parsed is returned as content.
    pub(super) fn finish(&mut self, parts: &mut Vec<Part>) {
        let rest = std::mem::take(&mut self.held);
        let text = match &self.state {
            State::Text(_) => rest,
            State::Head => self.format.opening().to_owned() + &rest,
            _ => return,
        };
        // Whitespace after the last call is not content.
        let is_blank = if self.has_calls() { text.trim().is_empty() } else { text.is_empty() };
        if !is_blank {
            parts.push(Part::Text(text));
        }
    }

    /// Advances the state machine; returns false if more text is needed.
    fn step(&mut self, parts: &mut Vec<Part>) -> bool {
        match &mut self.state {
            State::Text(first) => {
                let first = *first;
                self.text(first, parts)
            }
            State::Head => self.head(parts),
            State::Arguments(value) => {
                let (len, ended) = value.feed(&self.held);
                let rest = self.held.split_off(len);
                let more = std::mem::replace(&mut self.held, rest);
                if !more.is_empty() {
                    parts.push(Part::Arguments(more));
                }
                if ended {
                    let in_object =
                        self.format.is_list() || matches!(self.format, ToolCallFormat::Hermes | ToolCallFormat::Llama);
                    self.state = if in_object { State::Rest(scan::JsonScanner::inside_object()) } else { State::Tail };
                }
                ended
            }
            State::Rest(object) => {
                let (len, ended) = object.feed(&self.held);
                self.held.drain(..len);
                if ended {
                    self.state = State::Tail;
                }
                ended
            }
            State::Tail => self.tail(),
            State::ListEnd => {
                let (text, closing) = (self.held.trim_start(), self.format.closing());
                if text.len() < closing.len() && closing.starts_with(text) {
                    return false;
                }
                self.held = text.strip_prefix(closing).unwrap_or(text).to_owned();
                self.state = State::Text(false);
                true
            }
            State::BetweenCalls => {
                let (text, closing) = (self.held.trim_start(), self.format.closing());
                if text.len() < closing.len() && closing.starts_with(text) {
                    return false;
                }
                self.state = if text.starts_with(closing) { State::ListEnd } else { State::Head };
                true
            }
            State::Done => {
                self.held.clear();
                false
            }
        }
    }

    fn text(&mut self, first: bool, parts: &mut Vec<Part>) -> bool {
        let opening = self.format.opening();
        let bare = self.format.bare_prefix();
        // Some models omit the opening marker when the whole output is a call.
        if first && !bare.is_empty() {
            let text = self.held.trim_start();
            if text.starts_with(bare) && !text.starts_with(opening) {
                self.held = text.strip_prefix("<tool_call>").unwrap_or(text).to_owned();
                self.state = State::Head;
                return true;
            }
            if bare.starts_with(text) {
                return false;
            }
        }
        if first && self.format == ToolCallFormat::NameLine {
            match self.starts_with_name_line() {
                Some(true) => self.state = State::Head,
                Some(false) => self.state = State::Text(false),
                None => return false,
            }
            return true;
        }
        if let Some(at) = self.held.find(opening) {
            let after = self.held.split_off(at + opening.len());
            let mut before = std::mem::replace(&mut self.held, after);
            before.truncate(at);
            // Whitespace before or between calls is not content.
            let before = before.trim_end();
            if !before.is_empty() {
                parts.push(Part::Text(before.to_owned()));
            }
            self.state = State::Head;
            return true;
        }
        let safe_len = self.held.len() - scan::overlap(&self.held, opening);
        // Hold back trailing whitespace, in case a call follows.
        let safe_len = self.held[..safe_len].trim_end().len();
        if safe_len > 0 {
            let rest = self.held.split_off(safe_len);
            parts.push(Part::Text(std::mem::replace(&mut self.held, rest)));
            self.state = State::Text(false);
        }
        false
    }

    /// Whether the held text is a tool's name on a line of its own, and then an object; `None` if it is too short to tell.
    fn starts_with_name_line(&self) -> Option<bool> {
        let text = self.held.trim_start();
        let heads = || self.tools.iter().map(|tool| format!("{}\n{{", tool.name));
        if heads().any(|head| text.starts_with(&head)) {
            return Some(true);
        }
        (!heads().any(|head| head.starts_with(text))).then_some(false)
    }

    fn head(&mut self, parts: &mut Vec<Part>) -> bool {
        match self.format {
            ToolCallFormat::Tagged => match parse_tagged(&self.held, &self.tools) {
                Some((call, len)) => self.emit_calls(vec![call], len, parts),
                None => false,
            },
            ToolCallFormat::KeyValue => self.accept(arguments::parse_key_values(&self.held, &self.tools), 0, parts),
            ToolCallFormat::Invoke => self.accept(arguments::parse_invocation(&self.held, &self.tools), 0, parts),
            ToolCallFormat::Dsml | ToolCallFormat::DsmlV4 => {
                self.accept(dsml::parse_call(&self.held, &self.tools), 0, parts)
            }
            ToolCallFormat::PythonLines => self.accept(python::parse_call(&self.held), 0, parts),
            ToolCallFormat::DeepSeek | ToolCallFormat::DeepSeekFenced | ToolCallFormat::Kimi => {
                let head = self.format.call_syntax().map(|syntax| syntax.parse_head(&self.held));
                self.accept(head.unwrap_or(arguments::Head::Invalid), 0, parts)
            }
            ToolCallFormat::NameLine => match self.starts_with_name_line() {
                Some(true) => {
                    let held = std::mem::take(&mut self.held);
                    let (name, arguments) = held.trim_start().split_once('\n').unwrap_or_default();
                    self.held = arguments.to_owned();
                    self.begin_call(name.to_owned(), parts)
                }
                // The marker also starts a message that is not a call.
                Some(false) => {
                    self.state = State::Text(false);
                    true
                }
                None => false,
            },
            ToolCallFormat::Python => match python::parse_calls(&self.held) {
                Some((calls, len)) => self.emit_calls(calls, len, parts),
                None if python::cannot_be_call(&self.held) => self.emit_as_text(parts),
                None => false,
            },
            ToolCallFormat::Gemma => match gemma::parse_call(&self.held) {
                Some((call, len)) => self.emit_calls(vec![call], len, parts),
                None if gemma::cannot_be_call(&self.held) => self.emit_as_text(parts),
                None => false,
            },
            ToolCallFormat::MistralNamed => {
                let end = self.held.find("[ARGS]").or_else(|| self.held.find('{'));
                let Some(end) = end else { return false };
                let name = self.held[..end].split('[').next().unwrap_or_default().trim().to_owned();
                let after = self.held[end..].strip_prefix("[ARGS]").unwrap_or(&self.held[end..]);
                self.held = after.trim_start().to_owned();
                self.begin_call(name, parts)
            }
            ToolCallFormat::Hermes
            | ToolCallFormat::Llama
            | ToolCallFormat::MistralList
            | ToolCallFormat::GraniteList
            | ToolCallFormat::PhiList
            | ToolCallFormat::KeyedList => {
                let text = self.held.trim_start_matches(|c: char| c.is_whitespace() || ['[', ',', ';'].contains(&c));
                let is_keyed = self.format == ToolCallFormat::KeyedList;
                let head = if is_keyed { arguments::parse_keyed_head(text) } else { arguments::parse_head(text) };
                self.accept(head, self.held.len() - text.len(), parts)
            }
        }
    }

    /// Acts on the result of parsing the held text after its first `skipped` bytes.
    fn accept(&mut self, head: arguments::Head, skipped: usize, parts: &mut Vec<Part>) -> bool {
        match head {
            arguments::Head::Streamable { name, at } => {
                self.held.drain(..skipped + at);
                self.begin_call(name, parts)
            }
            arguments::Head::Complete { call, len } => self.emit_calls(vec![call], skipped + len, parts),
            arguments::Head::Incomplete => false,
            arguments::Head::Invalid => self.emit_as_text(parts),
        }
    }

    fn begin_call(&mut self, name: String, parts: &mut Vec<Part>) -> bool {
        self.call_count += 1;
        parts.push(Part::ToolCall(name));
        self.state = State::Arguments(scan::JsonScanner::default());
        true
    }

    /// Emits fully parsed calls and consumes their `len` bytes.
    fn emit_calls(&mut self, calls: Vec<(String, Value)>, len: usize, parts: &mut Vec<Part>) -> bool {
        let limit = if self.parallel { calls.len() } else { 1 };
        for (name, arguments) in calls.into_iter().take(limit) {
            self.call_count += 1;
            parts.push(Part::ToolCall(name));
            parts.push(Part::Arguments(arguments.to_string()));
        }
        self.held.drain(..len);
        self.state = State::Tail;
        true
    }

    /// Emits the held text as content, because it turned out not to be a call.
    fn emit_as_text(&mut self, parts: &mut Vec<Part>) -> bool {
        let text = std::mem::take(&mut self.held);
        let opening =
            if text.trim_start().starts_with(self.format.bare_prefix()) && !self.format.bare_prefix().is_empty() {
                ""
            } else {
                self.format.opening()
            };
        parts.push(Part::Text(format!("{opening}{text}")));
        self.state = State::Text(false);
        false
    }

    fn tail(&mut self) -> bool {
        if !self.parallel {
            self.state = State::Done;
            return true;
        }
        if matches!(self.format, ToolCallFormat::PythonLines | ToolCallFormat::Invoke) || self.format.is_dsml() {
            self.state = State::BetweenCalls;
            return true;
        }
        if let Some(syntax) = self.format.call_syntax() {
            let Some(at) = self.held.find(syntax.end) else { return false };
            self.held.drain(..at + syntax.end.len());
            self.state = State::BetweenCalls;
            return true;
        }
        let closing = self.format.closing();
        if !closing.is_empty() && !self.format.is_list() {
            let Some(at) = self.held.find(closing) else { return false };
            self.held.drain(..at + closing.len());
            self.state = State::Text(false);
            return true;
        }
        // Another call may follow in the same list.
        let text = self.held.trim_start_matches(|c: char| c.is_whitespace() || [';', ','].contains(&c));
        if text.is_empty() {
            return false;
        }
        self.state = match text.starts_with('{') {
            true => State::Head,
            false if closing.is_empty() => State::Text(false),
            false => State::ListEnd,
        };
        let ended = text.strip_prefix(']');
        self.held = ended.unwrap_or(text).to_owned();
        true
    }
}
