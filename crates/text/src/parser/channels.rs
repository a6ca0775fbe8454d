//! Parser and grammar for the gpt-oss (Harmony) format: a sequence of messages, each with a header that names its
//! channel.
//!
//! `<|channel|>analysis<|message|>…<|end|><|start|>assistant<|channel|>final<|message|>…`;
//! a tool call has ` to=functions.NAME` in its header and the arguments as its message.

use super::grammar::marker_terminal;
use super::reasoning::Phase;
use super::{ParserConfig, Part, scan};
use crate::lark::literal;
use crate::parser::ControlTokens;

pub(super) const MESSAGE: &str = "<|message|>";
/// Markers that end a message; the last two also start the next header.
const END_MARKERS: [&str; 5] = ["<|end|>", "<|call|>", "<|return|>", "<|start|>", "<|channel|>"];
/// All markers that may be control tokens.
pub(super) const MARKERS: [&str; 7] =
    ["<|start|>", "<|channel|>", "<|constrain|>", MESSAGE, "<|end|>", "<|call|>", "<|return|>"];
const RECIPIENT: &str = "to=functions.";

/// The kind of output that the current gpt-oss message produces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Reasoning,
    Text,
    Arguments,
    /// A tool call beyond the allowed number.
    Discard,
}

pub(super) struct ChannelParser {
    held: String,
    /// `None` while inside a message header.
    target: Option<Target>,
    /// Number of tool calls still allowed.
    calls_left: usize,
    call_count: usize,
}

impl ChannelParser {
    pub(super) fn new(calls: bool, parallel: bool) -> Self {
        let calls_left = if !calls {
            0
        } else if parallel {
            usize::MAX
        } else {
            1
        };
        Self { held: String::new(), target: None, calls_left, call_count: 0 }
    }

    pub(super) fn has_calls(&self) -> bool {
        self.call_count > 0
    }

    pub(super) fn phase(&self) -> Phase {
        match self.target {
            None => Phase::Undecided,
            Some(Target::Reasoning) => Phase::Preamble,
            Some(_) => Phase::Answer,
        }
    }

    pub(super) fn push(&mut self, text: &str, parts: &mut Vec<Part>) {
        self.held.push_str(text);
        while self.step(parts) {}
    }

    /// At the end of the output, flushes the text that was held back as a possible marker.
    pub(super) fn finish(&mut self, parts: &mut Vec<Part>) {
        let rest = std::mem::take(&mut self.held);
        // Drop a message header that the end of the output cut off.
        let is_header = self.target.is_none() && MARKERS.iter().any(|marker| rest.contains(marker));
        if !is_header {
            emit(self.target.unwrap_or(Target::Text), rest, parts);
        }
    }

    /// Advances the state machine; returns false if more text is needed.
    fn step(&mut self, parts: &mut Vec<Part>) -> bool {
        let Some(target) = self.target else { return self.header(parts) };
        let end = END_MARKERS.iter().filter_map(|marker| Some((self.held.find(marker)?, *marker))).min();
        let keep = match end {
            Some((at, _)) => at,
            None => {
                self.held.len() - END_MARKERS.iter().map(|marker| scan::overlap(&self.held, marker)).max().unwrap_or(0)
            }
        };
        let rest = self.held.split_off(keep);
        emit(target, std::mem::replace(&mut self.held, rest), parts);
        let Some((_, marker)) = end else { return false };
        self.held.drain(..marker.len());
        self.target = None;
        true
    }

    fn header(&mut self, parts: &mut Vec<Part>) -> bool {
        let Some(at) = self.held.find(MESSAGE) else {
            // Some fine-tuned models emit plain content without a header.
            let text = self.held.trim_start();
            let begins = |marker: &str| text.starts_with(marker) || marker.starts_with(text);
            if MARKERS.iter().chain(&HEADER_WORDS).any(|marker| begins(marker)) {
                return false;
            }
            self.target = Some(Target::Text);
            return true;
        };
        let header: String = self.held.drain(..at + MESSAGE.len()).collect();
        let called = header
            .split_once(RECIPIENT)
            .map(|(_, name)| name.split(|c: char| c.is_whitespace() || c == '<').next().unwrap_or_default().to_owned());
        self.target = Some(match called {
            Some(_) if self.calls_left == 0 && self.call_count > 0 => Target::Discard,
            Some(name) if self.calls_left > 0 => {
                self.calls_left -= 1;
                self.call_count += 1;
                parts.push(Part::ToolCall(name));
                Target::Arguments
            }
            None if header.contains("analysis") => Target::Reasoning,
            _ => Target::Text,
        });
        true
    }
}

/// Builds the Lark grammar of the whole output: optional reasoning, then the structured output or a tool call.
pub(super) fn grammar(config: &ParserConfig, output_rules: Option<&str>, control: ControlTokens) -> String {
    let [start, channel, constrain, message, end, ..] = MARKERS.map(|marker| marker_terminal(marker, control));
    let mut alternatives = Vec::new();
    let mut rules = String::new();
    if let Some(output_rules) = output_rules {
        alternatives.push(format!("{channel} \"final\" {message} form"));
        rules += output_rules;
    }
    for (i, tool) in config.tools.iter().enumerate().filter(|_| config.call_format.is_some()) {
        let header = literal(&format!("commentary {RECIPIENT}{} ", tool.name));
        alternatives.push(format!("call-{i}"));
        rules += &format!("call-{i}: {channel} {header} {constrain} \"json\" {message} {}\n", tool.json_arguments());
    }
    if alternatives.is_empty() || config.strict_auto && output_rules.is_none() {
        alternatives.push(format!("{channel} \"final\" {message} /(?s:.*)/"));
    }
    format!(
        "start: thought? ({})\nthought: {channel} \"analysis\" {message} /(?s:.*)/ {end} {start} \"assistant\"\n{rules}",
        alternatives.join(" | ")
    )
}

/// Words that can start a gpt-oss message header, in addition to [`MARKERS`].
const HEADER_WORDS: [&str; 5] = ["assistant", "analysis", "commentary", "final", RECIPIENT];

fn emit(target: Target, text: String, parts: &mut Vec<Part>) {
    if text.is_empty() {
        return;
    }
    match target {
        Target::Reasoning => parts.push(Part::Reasoning(text)),
        Target::Text => parts.push(Part::Text(text)),
        Target::Arguments => parts.push(Part::Arguments(text)),
        Target::Discard => {}
    }
}
