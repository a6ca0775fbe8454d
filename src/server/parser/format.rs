//! Reasoning and tool call formats: detection from the chat template, and the grammars that enforce them.

use serde_json::json;

use super::arguments::{gemma, rules};
use super::{ParserConfig, Tool, channels};
use crate::server::constraint::schema;
pub(super) use crate::server::constraint::{json_rule, literal};
use crate::server::state::TextModel;

/// The start and end markers of a reasoning block.
type Markers = (&'static str, &'static str);

const GEMMA: Markers = ("<|channel>", "<channel|>");
const MARKERS: [Markers; 3] = [("<think>", "</think>"), ("[THINK]", "[/THINK]"), GEMMA];

/// Whether the output starts with a reasoning block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::server) enum ReasoningMode {
    #[default]
    Never,
    Optional(Markers),
    /// The prompt has already opened the reasoning block.
    Open(Markers),
}

impl ReasoningMode {
    /// Detects the mode from the chat template and the rendered prompt.
    pub(in crate::server) fn detect(template: &str, prompt: &str) -> Self {
        let Some(markers) = MARKERS.into_iter().find(|markers| template.contains(markers.1)) else {
            return Self::Never;
        };
        let end = prompt.trim_end();
        if end.ends_with(markers.0) {
            Self::Open(markers)
        } else if end.ends_with(markers.1) {
            // The template emitted an empty reasoning block, which disables reasoning.
            Self::Never
        } else {
            Self::Optional(markers)
        }
    }

    /// The label that Gemma writes after the reasoning start marker; it is not part of the reasoning.
    pub(super) fn label(self) -> &'static str {
        if self.markers() == GEMMA { "thought" } else { "" }
    }

    pub(super) fn markers(self) -> Markers {
        match self {
            Self::Never => ("", ""),
            Self::Optional(markers) | Self::Open(markers) => markers,
        }
    }
}

/// The syntax of a model's tool calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum ToolCallFormat {
    /// `<tool_call>{"name": "f", "arguments": {}}</tool_call>`: Hermes, Qwen.
    Hermes,
    /// `<tool_call><function=f><parameter=a>1</parameter></function></tool_call>`:
    /// Qwen3-Coder.
    Tagged,
    /// `{"name": "f", "parameters": {}}` and nothing else: Llama 3.
    Llama,
    /// `[f(a=1)]`: Llama 3.2 and 4.
    Python,
    /// `[TOOL_CALLS][{"name": "f", "arguments": {}}]`: Mistral.
    MistralList,
    /// `[TOOL_CALLS]f[ARGS]{}`: recent Mistral models.
    MistralNamed,
    /// `<|tool_call>call:f{a:1}<tool_call|>`: Gemma 4.
    Gemma,
}

impl ToolCallFormat {
    /// Detects the format from the chat template, defaulting to Hermes.
    pub(in crate::server) fn detect(template: &str) -> Self {
        let has = |text: &str| template.contains(text);
        if has("<function=") && has("<parameter=") {
            Self::Tagged
        } else if has("[TOOL_CALLS]") {
            if has("[ARGS]") { Self::MistralNamed } else { Self::MistralList }
        } else if has("<|tool_call>") {
            Self::Gemma
        } else if has("<tool_call>") {
            Self::Hermes
        } else if has("func_name1(") || has("func_name(") {
            Self::Python
        } else if has("<|python_tag|>") || has("\"parameters\": dictionary of argument") {
            Self::Llama
        } else {
            Self::Hermes
        }
    }

    /// The marker before each tool call, or before the list of calls, e.g. `<tool_call>`.
    pub(super) fn opening(self) -> &'static str {
        match self {
            Self::Hermes | Self::Tagged => "<tool_call>",
            Self::Llama => "<|python_tag|>",
            Self::Python => "<|python_start|>",
            Self::MistralList | Self::MistralNamed => "[TOOL_CALLS]",
            Self::Gemma => "<|tool_call>",
        }
    }

    /// The prefix that starts a call at the beginning of the output without the opening marker; empty if none.
    pub(super) fn bare_prefix(self) -> &'static str {
        match self {
            Self::Llama => "{",
            Self::Python => "[",
            Self::Tagged => "<function=",
            Self::Hermes | Self::MistralList | Self::MistralNamed | Self::Gemma => "",
        }
    }

    /// The marker after each tool call, e.g. `</tool_call>`; empty if none.
    pub(super) fn closing(self) -> &'static str {
        match self {
            Self::Hermes | Self::Tagged => "</tool_call>",
            Self::Gemma => "<tool_call|>",
            _ => "",
        }
    }

    /// Whether the model always emits the opening marker before a tool call.
    fn is_marked(self) -> bool {
        !matches!(self, Self::Llama | Self::Python)
    }

    /// Lark rules in which `answer` matches free text that may contain tool calls.
    fn free_text_rules(self, text: &dyn TextModel) -> String {
        if !self.is_marked() {
            // The output is either all tool calls or all text.
            let begins = self.bare_prefix();
            return format!("answer: (calls | OTHER)?\nOTHER: /[ \\n]*[^ \\n\\{begins}](?s:.*)/\n");
        }
        match marker_terminal(self.opening(), text) {
            // A regex never matches a control token, so `TEXT` stops at the marker.
            open if open.starts_with('<') => "answer: TEXT calls?\nTEXT: /(?s:.*)/\n".into(),
            _ => {
                let open = escape_regex(self.opening());
                format!("answer: TEXT | until begun\nTEXT: /(?s:.*)/\nuntil[lazy]: /(?s:.*){open}/\n")
            }
        }
    }

    /// The tool call markers of this format that are control tokens in some models.
    pub(in crate::server) fn markers(self) -> &'static [&'static str] {
        match self {
            Self::Hermes | Self::Tagged => &["<tool_call>", "</tool_call>"],
            Self::Llama => &["<|python_tag|>"],
            Self::Python => &["<|python_start|>", "<|python_end|>"],
            Self::MistralList | Self::MistralNamed => &["[TOOL_CALLS]", "[ARGS]", "[CALL_ID]"],
            Self::Gemma => &["<|tool_call>", "<tool_call|>", gemma::QUOTE],
        }
    }

    /// Lark rules in which `calls` matches one tool call, or one or more if `parallel`. `begun` matches the same
    /// without the first marker.
    fn rules(self, tools: &[Tool], parallel: bool, text: &dyn TextModel) -> String {
        let names: Vec<String> = (0..tools.len()).map(|i| format!("call-{i}")).collect();
        let one = format!("({})", names.join(" | "));
        let marker = |marker: &str| marker_terminal(marker, text);
        let open = if self.is_marked() { marker(self.opening()) } else { String::new() };
        let more = |before: &str| if parallel { format!(" ({before} {one})*") } else { String::new() };
        let begun = match self {
            Self::Hermes | Self::Tagged => one.clone() + &more(&format!("\"\\n\" {open}")),
            Self::Llama => one.clone() + &more("\"; \""),
            Self::Python | Self::MistralList => format!("\"[\" {one}{} \"]\"", more("\", \"")),
            Self::MistralNamed | Self::Gemma => one.clone() + &more(&open),
        };
        let mut rules = format!("calls: {open} begun\nbegun: {begun}\n");
        for (index, tool) in tools.iter().enumerate() {
            let (call, more) = self.call_rules(tool, &format!("arguments-{index}"), text);
            rules += &format!("call-{index}: {call}\n{more}");
        }
        rules
    }

    /// The grammar of one call after its opening marker, and the rules that it refers to, whose names begin with `rule`.
    fn call_rules(self, tool: &Tool, rule: &str, text: &dyn TextModel) -> (String, String) {
        let marker = |marker: &str| marker_terminal(marker, text);
        let object = |key: &str| {
            let arguments = schema::nested(&tool.enforced_schema(), &format!("/properties/{key}"));
            json_rule(&json!({
                "type": "object",
                "properties": {"name": {"const": tool.name}, key: arguments},
                "required": ["name", key],
                "additionalProperties": false,
            }))
        };
        let name = |before: &str, after: &str| literal(&format!("{before}{}{after}", tool.name));
        let (close, function) = (|| marker(self.closing()), name("\n<function=", ">\n"));
        match self {
            Self::Hermes => (format!("\"\\n\" {} \"\\n\" {}", object("arguments"), close()), String::new()),
            Self::Llama => (object("parameters"), String::new()),
            Self::MistralList => (object("arguments"), String::new()),
            Self::MistralNamed => {
                (format!("{} {} {}", name("", ""), marker("[ARGS]"), json_rule(&tool.enforced_schema())), String::new())
            }
            Self::Gemma if tool.strict => {
                let mut builder = gemma::GrammarBuilder::new(&tool.parameters, marker(gemma::QUOTE), rule.to_owned());
                (format!("{} {} {}", name("call:", ""), builder.value(&tool.parameters), close()), builder.rules)
            }
            Self::Gemma => (format!("{} \"{{\" {rule}", name("call:", "")), self.until_closing(rule, text)),
            Self::Tagged if tool.strict => {
                (format!("{function} {rule} \"</function>\\n\" {}", close()), rules::tagged(rule, &tool.parameters))
            }
            Self::Tagged => (format!("{function} {rule}"), self.until_closing(rule, text)),
            Self::Python => {
                let arguments =
                    if tool.strict { rules::python(rule, &tool.parameters) } else { rules::any_python(rule) };
                (format!("{} {rule} \")\"", name("", "(")), arguments)
            }
        }
    }

    /// A rule that matches anything up to and including the closing marker.
    fn until_closing(self, rule: &str, text: &dyn TextModel) -> String {
        let Some(close) = control_token(text, self.closing()) else {
            return format!("{rule}[lazy]: /(?s:.*){}/\n", escape_regex(self.closing()));
        };
        let quote = control_token(text, gemma::QUOTE).map_or_else(String::new, |id| format!(" | <[{id}]>"));
        format!("{rule}: (/(?s:.+)/{quote})* <[{close}]>\n")
    }
}

/// The ID of `marker` if it is a single control token.
pub(in crate::server) fn control_token(text: &dyn TextModel, marker: &str) -> Option<u32> {
    match text.encode(marker, false).as_deref() {
        Ok([id]) if text.is_control(*id) => Some(*id),
        _ => None,
    }
}

/// Escapes a marker for use in a Lark `/regex/`.
fn escape_regex(marker: &str) -> String {
    let escaped = |c: char| if ['/', '[', ']', '|'].contains(&c) { format!("\\{c}") } else { c.to_string() };
    marker.chars().map(escaped).collect()
}

/// A marker in Lark syntax: a token ID if it is a control token, else a string literal.
pub(super) fn marker_terminal(marker: &str, text: &dyn TextModel) -> String {
    control_token(text, marker).map_or_else(|| literal(marker), |id| format!("<[{id}]>"))
}

/// Builds the Lark grammar of the whole output: reasoning if the model uses it, then the structured output or tool
/// calls.
pub(in crate::server) fn grammar(config: &ParserConfig, output_rules: Option<&str>, text: &dyn TextModel) -> String {
    if config.channels {
        return channels::grammar(config, output_rules, text);
    }
    let (begins, ends) = config.reasoning_mode.markers();
    let (body, rules) = match (output_rules, config.call_format) {
        (Some(rules), None) => ("form", rules.to_owned()),
        (Some(rules), Some(format)) => ("(form | calls)", format.rules(&config.tools, config.parallel, text) + rules),
        (None, Some(format)) => {
            let rules = format.rules(&config.tools, config.parallel, text);
            if config.strict_auto { ("answer", format.free_text_rules(text) + &rules) } else { ("calls", rules) }
        }
        (None, None) => ("/(?s:.*)/", String::new()),
    };
    // An end marker that is plain text needs a lazy match; a control token ends the regex by itself.
    let end = marker_terminal(ends, text);
    let reasoning = if end.starts_with('<') {
        format!("thought: /(?s:.*)/ {end} SPACE\n")
    } else {
        format!("thought: inner SPACE\ninner[lazy]: /(?s:.*){}/\n", escape_regex(ends))
    };
    let space = "SPACE: /[ \\n]{0,4}/\n";
    match config.reasoning_mode {
        ReasoningMode::Never => format!("start: {body}\n{rules}"),
        ReasoningMode::Open(_) => format!("start: thought {body}\n{reasoning}{space}{rules}"),
        ReasoningMode::Optional(_) => {
            format!("start: ({} thought)? {body}\n{reasoning}{space}{rules}", marker_terminal(begins, text))
        }
    }
}
