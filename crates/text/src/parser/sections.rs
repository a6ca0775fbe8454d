//! Tool call formats in which a marked section holds the calls, each with its own markers and JSON arguments.

use super::arguments::Head;
use super::grammar::marker_terminal;
use super::{Tool, ToolCallFormat};
use crate::lark::literal;
use crate::parser::ControlTokens;

/// The start and end of the section, the start and end of a call, and the marker before or after the name.
type Markers = [&'static str; 5];

pub(super) const DEEPSEEK: Markers = [
    "<｜tool▁calls▁begin｜>",
    "<｜tool▁calls▁end｜>",
    "<｜tool▁call▁begin｜>",
    "<｜tool▁call▁end｜>",
    "<｜tool▁sep｜>",
];
pub(super) const KIMI: Markers = [
    "<|tool_calls_section_begin|>",
    "<|tool_calls_section_end|>",
    "<|tool_call_begin|>",
    "<|tool_call_end|>",
    "<|tool_call_argument_begin|>",
];
const KIMI_NAMESPACE: &str = "functions.";

/// The syntax of one call.
pub struct CallSyntax {
    pub(super) before_name: &'static [&'static str],
    after_name: &'static str,
    /// Text between the arguments and [`end`](Self::end).
    after_arguments: &'static str,
    pub(super) end: &'static str,
    /// Text between two calls.
    pub(super) separator: &'static str,
    /// The name is written as an ID, `functions.NAME:INDEX`.
    has_id: bool,
}

impl ToolCallFormat {
    /// `None` for a format without a section.
    pub fn call_syntax(self) -> Option<CallSyntax> {
        let deepseek = CallSyntax {
            before_name: &[DEEPSEEK[2]],
            after_name: DEEPSEEK[4],
            after_arguments: "",
            end: DEEPSEEK[3],
            separator: "",
            has_id: false,
        };
        match self {
            Self::DeepSeek => Some(deepseek),
            Self::DeepSeekFenced => Some(CallSyntax {
                before_name: &[DEEPSEEK[2], "function", DEEPSEEK[4]],
                after_name: "\n```json\n",
                after_arguments: "\n```",
                separator: "\n",
                ..deepseek
            }),
            Self::Kimi => Some(CallSyntax {
                before_name: &[KIMI[2]],
                after_name: KIMI[4],
                end: KIMI[3],
                has_id: true,
                ..deepseek
            }),
            _ => None,
        }
    }
}

/// The ID of a conversation's call number `index`, from which Kimi K2 reads the tool's name.
pub fn kimi_id(name: &str, index: usize) -> String {
    format!("{KIMI_NAMESPACE}{name}:{index}")
}

impl CallSyntax {
    /// Parses a call up to its arguments.
    pub(super) fn parse_head(&self, text: &str) -> Head {
        let mut rest = text;
        for part in self.before_name {
            match rest.trim_start().strip_prefix(part) {
                Some(after) => rest = after,
                None if part.starts_with(rest.trim_start()) => return Head::Incomplete,
                None => return Head::Invalid,
            }
        }
        let Some((name, after)) = rest.split_once(self.after_name.trim()) else { return Head::Incomplete };
        let mut name = name.trim();
        let after = after.trim_start();
        if self.has_id {
            name = name.strip_prefix(KIMI_NAMESPACE).unwrap_or(name);
            name = name.rsplit_once(':').map_or(name, |(name, _)| name);
        }
        match after.chars().next() {
            None => Head::Incomplete,
            Some('{') if !name.is_empty() => Head::Streamable { name: name.to_owned(), at: text.len() - after.len() },
            Some(_) => Head::Invalid,
        }
    }

    /// The grammar of one call.
    pub(super) fn rule(&self, tool: &Tool, control: ControlTokens) -> String {
        let terminals = |parts: &[&str]| {
            let parts = parts.iter().filter(|part| !part.is_empty());
            parts.map(|part| marker_terminal(part, control)).collect::<Vec<_>>().join(" ")
        };
        let name = match self.has_id {
            true => format!("{} /[0-9]{{1,5}}/", literal(&format!("{KIMI_NAMESPACE}{}:", tool.name))),
            false => literal(&tool.name),
        };
        let before = terminals(self.before_name);
        let after = terminals(&[self.after_name]);
        format!("{before} {name} {after} {} {}", tool.json_arguments(), terminals(&[self.after_arguments, self.end]))
    }

    /// Writes calls as the model does between the section's markers. Each is a name, or Kimi's ID, and JSON arguments.
    pub fn write<'a>(&self, calls: impl Iterator<Item = (&'a str, String)>) -> String {
        let Self { before_name, after_name, after_arguments, end, .. } = self;
        let call =
            |(name, arguments)| format!("{}{name}{after_name}{arguments}{after_arguments}{end}", before_name.concat());
        calls.map(call).collect::<Vec<_>>().join(self.separator)
    }
}
