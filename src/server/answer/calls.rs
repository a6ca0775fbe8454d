//! Streaming tool call parser for each [`ToolCallFormat`].

use serde_json::Value;

use super::arguments::{self, gemma, python, tagged};
use super::style::Style;
use super::{Part, Tool, scan};

/// Splits text into content and tool calls.
pub(super) struct Calls {
    style: Style,
    tools: Vec<Tool>,
    several: bool,
    made: usize,
    held: String,
    state: State,
}

#[derive(Debug)]
enum State {
    /// Outside a call. The flag is true while the output has been only whitespace.
    Text(bool),
    /// In a call whose name is not known yet.
    Head,
    /// Streaming the call's arguments.
    Arguments(scan::Value),
    /// Skipping the rest of the JSON object that contains the arguments.
    Rest(scan::Value),
    /// Skipping to the end of the call.
    Tail,
    /// No further call is allowed; the remaining output is discarded.
    Over,
}

impl Calls {
    pub(super) fn new(style: Style, tools: &[Tool], several: bool) -> Self {
        Self { style, tools: tools.to_vec(), several, made: 0, held: String::new(), state: State::Text(true) }
    }

    pub(super) fn any(&self) -> bool {
        self.made > 0
    }

    pub(super) fn push(&mut self, text: &str, parts: &mut Vec<Part>) {
        self.held.push_str(text);
        while self.step(parts) {}
    }

    /// Flushes held text. A call whose name was never parsed is returned as content.
    pub(super) fn finish(&mut self, parts: &mut Vec<Part>) {
        let rest = std::mem::take(&mut self.held);
        let text = match &self.state {
            State::Text(_) => rest,
            State::Head => self.style.opening().to_owned() + &rest,
            _ => return,
        };
        // Whitespace after the last call is not content.
        let nothing = if self.any() { text.trim().is_empty() } else { text.is_empty() };
        if !nothing {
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
                let (len, ended) = value.walk(&self.held);
                let rest = self.held.split_off(len);
                let more = std::mem::replace(&mut self.held, rest);
                if !more.is_empty() {
                    parts.push(Part::Arguments(more));
                }
                if ended {
                    let in_object = matches!(self.style, Style::Hermes | Style::Llama | Style::List);
                    self.state = if in_object { State::Rest(scan::Value::inside()) } else { State::Tail };
                }
                ended
            }
            State::Rest(object) => {
                let (len, ended) = object.walk(&self.held);
                self.held.drain(..len);
                if ended {
                    self.state = State::Tail;
                }
                ended
            }
            State::Tail => self.tail(),
            State::Over => {
                self.held.clear();
                false
            }
        }
    }

    fn text(&mut self, first: bool, parts: &mut Vec<Part>) -> bool {
        let opening = self.style.opening();
        let bare = self.style.bare();
        // Some models omit the opening marker when the whole output is a call.
        if first && !bare.is_empty() {
            let text = self.held.trim_start();
            if text.starts_with(bare) && !text.starts_with(opening) {
                self.held = text.to_owned();
                self.state = State::Head;
                return true;
            }
            if bare.starts_with(text) {
                return false;
            }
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
        let free = self.held.len() - scan::overlap(&self.held, opening);
        // Hold back trailing whitespace, in case a call follows.
        let free = self.held[..free].trim_end().len();
        if free > 0 {
            let rest = self.held.split_off(free);
            parts.push(Part::Text(std::mem::replace(&mut self.held, rest)));
            self.state = State::Text(false);
        }
        false
    }

    fn head(&mut self, parts: &mut Vec<Part>) -> bool {
        match self.style {
            Style::Tagged => match tagged(&self.held, &self.tools) {
                Some((call, len)) => self.whole(vec![call], len, parts),
                None => false,
            },
            Style::Python => match python::calls(&self.held) {
                Some((calls, len)) => self.whole(calls, len, parts),
                None if python::hopeless(&self.held) => self.no_call(parts),
                None => false,
            },
            Style::Gemma => match gemma::call(&self.held) {
                Some((call, len)) => self.whole(vec![call], len, parts),
                None if gemma::hopeless(&self.held) => self.no_call(parts),
                None => false,
            },
            Style::Named => {
                let end = self.held.find("[ARGS]").or_else(|| self.held.find('{'));
                let Some(end) = end else { return false };
                let name = self.held[..end].split('[').next().unwrap_or_default().trim().to_owned();
                let after = self.held[end..].strip_prefix("[ARGS]").unwrap_or(&self.held[end..]);
                self.held = after.trim_start().to_owned();
                self.begin(name, parts)
            }
            Style::Hermes | Style::Llama | Style::List => {
                let text = self.held.trim_start_matches(|c: char| c.is_whitespace() || ['[', ',', ';'].contains(&c));
                match arguments::head(text) {
                    arguments::Head::Known { name, at } => {
                        self.held = text[at..].to_owned();
                        self.begin(name, parts)
                    }
                    arguments::Head::Whole { call, len } => {
                        let skipped = self.held.len() - text.len();
                        self.whole(vec![call], skipped + len, parts)
                    }
                    arguments::Head::Open => false,
                    arguments::Head::Wrong => self.no_call(parts),
                }
            }
        }
    }

    fn begin(&mut self, name: String, parts: &mut Vec<Part>) -> bool {
        self.made += 1;
        parts.push(Part::Call(name));
        self.state = State::Arguments(scan::Value::default());
        true
    }

    /// Emits fully parsed calls and consumes their `len` bytes.
    fn whole(&mut self, calls: Vec<(String, Value)>, len: usize, parts: &mut Vec<Part>) -> bool {
        let most = if self.several { calls.len() } else { 1 };
        for (name, arguments) in calls.into_iter().take(most) {
            self.made += 1;
            parts.push(Part::Call(name));
            parts.push(Part::Arguments(arguments.to_string()));
        }
        self.held.drain(..len);
        self.state = State::Tail;
        true
    }

    /// Emits the held text as content, because it turned out not to be a call.
    fn no_call(&mut self, parts: &mut Vec<Part>) -> bool {
        let text = std::mem::take(&mut self.held);
        let opening = if text.trim_start().starts_with(self.style.bare()) && !self.style.bare().is_empty() {
            ""
        } else {
            self.style.opening()
        };
        parts.push(Part::Text(format!("{opening}{text}")));
        self.state = State::Text(false);
        false
    }

    fn tail(&mut self) -> bool {
        if !self.several {
            self.state = State::Over;
            return true;
        }
        let closing = self.style.closing();
        if !closing.is_empty() {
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
        self.state = if text.starts_with('{') { State::Head } else { State::Text(false) };
        let ended = text.strip_prefix(']');
        self.held = ended.unwrap_or(text).to_owned();
        true
    }
}
