//! Parser and grammar for the gpt-oss (Harmony) format: a sequence of messages, each with a header that names its
//! channel.
//!
//! `<|channel|>analysis<|message|>…<|end|><|start|>assistant<|channel|>final<|message|>…`;
//! a tool call has ` to=functions.NAME` in its header and the arguments as its message.

use super::style::{json_rule, literal, spelling};
use super::{Part, Reading, scan};
use crate::server::state::TextModel;

const MESSAGE: &str = "<|message|>";
/// Markers that end a message; the last two also start the next header.
const ENDS: [&str; 5] = ["<|end|>", "<|call|>", "<|return|>", "<|start|>", "<|channel|>"];
/// All markers that may be control tokens.
pub(super) const MARKS: [&str; 7] =
    ["<|start|>", "<|channel|>", "<|constrain|>", MESSAGE, "<|end|>", "<|call|>", "<|return|>"];
const RECIPIENT: &str = "to=functions.";

/// The kind of part that the current message produces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Goal {
    Thought,
    Text,
    Arguments,
    /// A tool call beyond the allowed number.
    Nowhere,
}

pub(super) struct Channels {
    held: String,
    /// `None` while inside a header.
    goal: Option<Goal>,
    /// Number of tool calls still allowed.
    left: usize,
    made: usize,
}

impl Channels {
    pub(super) fn new(calls: bool, several: bool) -> Self {
        let left = if !calls {
            0
        } else if several {
            usize::MAX
        } else {
            1
        };
        Self { held: String::new(), goal: None, left, made: 0 }
    }

    pub(super) fn any_call(&self) -> bool {
        self.made > 0
    }

    pub(super) fn push(&mut self, text: &str, parts: &mut Vec<Part>) {
        self.held.push_str(text);
        while self.step(parts) {}
    }

    /// Flushes held text at the end of the output.
    pub(super) fn finish(&mut self, parts: &mut Vec<Part>) {
        let rest = std::mem::take(&mut self.held);
        // Drop a truncated header.
        let is_header = self.goal.is_none() && MARKS.iter().any(|mark| rest.contains(mark));
        if !is_header {
            put(self.goal.unwrap_or(Goal::Text), rest, parts);
        }
    }

    /// Advances the state machine; returns false if more text is needed.
    fn step(&mut self, parts: &mut Vec<Part>) -> bool {
        let Some(goal) = self.goal else { return self.header(parts) };
        let end = ENDS.iter().filter_map(|mark| Some((self.held.find(mark)?, *mark))).min();
        let keep = match end {
            Some((at, _)) => at,
            None => self.held.len() - ENDS.iter().map(|mark| scan::overlap(&self.held, mark)).max().unwrap_or(0),
        };
        let rest = self.held.split_off(keep);
        put(goal, std::mem::replace(&mut self.held, rest), parts);
        let Some((_, mark)) = end else { return false };
        self.held.drain(..mark.len());
        self.goal = None;
        true
    }

    fn header(&mut self, parts: &mut Vec<Part>) -> bool {
        let Some(at) = self.held.find(MESSAGE) else {
            // Some fine-tuned models emit plain content without a header.
            let text = self.held.trim_start();
            let begins = |mark: &str| text.starts_with(mark) || mark.starts_with(text);
            if MARKS.iter().chain(&HEADS).any(|mark| begins(mark)) {
                return false;
            }
            self.goal = Some(Goal::Text);
            return true;
        };
        let header: String = self.held.drain(..at + MESSAGE.len()).collect();
        let called = header
            .split_once(RECIPIENT)
            .map(|(_, name)| name.split(|c: char| c.is_whitespace() || c == '<').next().unwrap_or_default().to_owned());
        self.goal = Some(match called {
            Some(_) if self.left == 0 && self.made > 0 => Goal::Nowhere,
            Some(name) if self.left > 0 => {
                (self.left, self.made) = (self.left - 1, self.made + 1);
                parts.push(Part::Call(name));
                Goal::Arguments
            }
            None if header.contains("analysis") => Goal::Thought,
            _ => Goal::Text,
        });
        true
    }
}

/// Builds the Lark grammar of the whole output: optional reasoning, then the structured output or a tool call.
pub(super) fn grammar(reading: &Reading, form: Option<&str>, text: &dyn TextModel) -> String {
    let [start, channel, constrain, message, end, ..] = MARKS.map(|mark| spelling(mark, text));
    let mut answers = Vec::new();
    let mut rules = String::new();
    if let Some(form) = form {
        answers.push(format!("{channel} \"final\" {message} form"));
        rules += form;
    }
    for (i, tool) in reading.tools.iter().enumerate().filter(|_| reading.calls.is_some()) {
        let header = literal(&format!("commentary {RECIPIENT}{} ", tool.name));
        answers.push(format!("call-{i}"));
        rules +=
            &format!("call-{i}: {channel} {header} {constrain} \"json\" {message} {}\n", json_rule(&tool.parameters));
    }
    if answers.is_empty() || reading.may_call && form.is_none() {
        answers.push(format!("{channel} \"final\" {message} /(?s:.*)/"));
    }
    format!(
        "start: thought? ({})\nthought: {channel} \"analysis\" {message} /(?s:.*)/ {end} {start} \"assistant\"\n{rules}",
        answers.join(" | ")
    )
}

/// Words that can start a header, in addition to the markers.
const HEADS: [&str; 5] = ["assistant", "analysis", "commentary", "final", RECIPIENT];

fn put(goal: Goal, text: String, parts: &mut Vec<Part>) {
    if text.is_empty() {
        return;
    }
    match goal {
        Goal::Thought => parts.push(Part::Thought(text)),
        Goal::Text => parts.push(Part::Text(text)),
        Goal::Arguments => parts.push(Part::Arguments(text)),
        Goal::Nowhere => {}
    }
}
