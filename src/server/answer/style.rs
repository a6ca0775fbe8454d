//! Reasoning and tool call formats: detection from the chat template, and the grammars that enforce them.

use serde_json::{Value, json};

use super::arguments::gemma;
use super::{Reading, Tool, channels};
pub(super) use crate::server::constraint::{json_rule, literal};
use crate::server::state::TextModel;

/// The start and end markers of a reasoning block.
type Marks = (&'static str, &'static str);

const GEMMA: Marks = ("<|channel>", "<channel|>");
const MARKS: [Marks; 3] = [("<think>", "</think>"), ("[THINK]", "[/THINK]"), GEMMA];

/// Whether the output starts with a reasoning block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::server) enum Thinking {
    #[default]
    Never,
    Perhaps(Marks),
    /// The prompt has already opened the block.
    Begun(Marks),
}

impl Thinking {
    /// Detects the mode from the chat template and the rendered prompt.
    pub(in crate::server) fn of(template: &str, prompt: &str) -> Self {
        let Some(marks) = MARKS.into_iter().find(|marks| template.contains(marks.1)) else { return Self::Never };
        let end = prompt.trim_end();
        if end.ends_with(marks.0) {
            Self::Begun(marks)
        } else if end.ends_with(marks.1) {
            // The template emitted an empty reasoning block, which disables reasoning.
            Self::Never
        } else {
            Self::Perhaps(marks)
        }
    }

    /// A label that follows the start marker and is not part of the reasoning.
    pub(super) fn label(self) -> &'static str {
        if self.marks() == GEMMA { "thought" } else { "" }
    }

    pub(super) fn marks(self) -> Marks {
        match self {
            Self::Never => ("", ""),
            Self::Perhaps(marks) | Self::Begun(marks) => marks,
        }
    }
}

/// The syntax of a model's tool calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Style {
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
    List,
    /// `[TOOL_CALLS]f[ARGS]{}`: recent Mistral models.
    Named,
    /// `<|tool_call>call:f{a:1}<tool_call|>`: Gemma 4.
    Gemma,
}

impl Style {
    /// Detects the format from the chat template, defaulting to Hermes.
    pub(in crate::server) fn of(template: &str) -> Self {
        let has = |text: &str| template.contains(text);
        if has("<function=") && has("<parameter=") {
            Self::Tagged
        } else if has("[TOOL_CALLS]") {
            if has("[ARGS]") { Self::Named } else { Self::List }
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

    /// The marker before each call, or before the list of calls.
    pub(super) fn opening(self) -> &'static str {
        match self {
            Self::Hermes | Self::Tagged => "<tool_call>",
            Self::Llama => "<|python_tag|>",
            Self::Python => "<|python_start|>",
            Self::List | Self::Named => "[TOOL_CALLS]",
            Self::Gemma => "<|tool_call>",
        }
    }

    /// The prefix that starts a call at the beginning of the output without the opening marker; empty if none.
    pub(super) fn bare(self) -> &'static str {
        match self {
            Self::Llama => "{",
            Self::Python => "[",
            Self::Tagged => "<function=",
            Self::Hermes | Self::List | Self::Named | Self::Gemma => "",
        }
    }

    /// The marker after each call; empty if none.
    pub(super) fn closing(self) -> &'static str {
        match self {
            Self::Hermes | Self::Tagged => "</tool_call>",
            Self::Gemma => "<tool_call|>",
            _ => "",
        }
    }

    /// Whether the model always emits the opening marker.
    fn is_marked(self) -> bool {
        !matches!(self, Self::Llama | Self::Python)
    }

    /// Lark rules in which `answer` matches free text that may contain tool calls.
    fn free(self, text: &dyn TextModel) -> String {
        if !self.is_marked() {
            // The output is either all tool calls or all text.
            let begins = self.bare();
            return format!("answer: (calls | OTHER)?\nOTHER: /[ \\n]*[^ \\n\\{begins}](?s:.*)/\n");
        }
        match spelling(self.opening(), text) {
            // A regex never matches a control token, so `TEXT` stops at the marker.
            open if open.starts_with('<') => "answer: TEXT calls?\nTEXT: /(?s:.*)/\n".into(),
            _ => {
                let open = pattern(self.opening());
                format!("answer: TEXT | until begun\nTEXT: /(?s:.*)/\nuntil[lazy]: /(?s:.*){open}/\n")
            }
        }
    }

    /// Markers that are control tokens in some models.
    pub(in crate::server) fn marks(self) -> &'static [&'static str] {
        match self {
            Self::Hermes | Self::Tagged => &["<tool_call>", "</tool_call>"],
            Self::Llama => &["<|python_tag|>"],
            Self::Python => &["<|python_start|>", "<|python_end|>"],
            Self::List | Self::Named => &["[TOOL_CALLS]", "[ARGS]", "[CALL_ID]"],
            Self::Gemma => &["<|tool_call>", "<tool_call|>", gemma::QUOTE],
        }
    }

    /// Lark rules in which `calls` matches one tool call, or one or more if `parallel`. `begun` matches the same
    /// without the first marker.
    fn rules(self, tools: &[Tool], several: bool, text: &dyn TextModel) -> String {
        let names: Vec<String> = (0..tools.len()).map(|i| format!("call-{i}")).collect();
        let one = format!("({})", names.join(" | "));
        let mark = |mark: &str| spelling(mark, text);
        let open = if self.is_marked() { mark(self.opening()) } else { String::new() };
        let more = |before: &str| if several { format!(" ({before} {one})*") } else { String::new() };
        let begun = match self {
            Self::Hermes | Self::Tagged => one.clone() + &more(&format!("\"\\n\" {open}")),
            Self::Llama => one.clone() + &more("\"; \""),
            Self::Python | Self::List => format!("\"[\" {one}{} \"]\"", more("\", \"")),
            Self::Named | Self::Gemma => one.clone() + &more(&open),
        };
        let mut rules = format!("calls: {open} begun\nbegun: {begun}\n");
        for (i, tool) in tools.iter().enumerate() {
            let object = |arguments: &str| {
                json_rule(&json!({
                    "type": "object",
                    "properties": {"name": {"const": tool.name}, arguments: tool.parameters},
                    "required": ["name", arguments],
                    "additionalProperties": false,
                }))
            };
            let (call, more) = match self {
                Self::Hermes => {
                    (format!("\"\\n\" {} \"\\n\" {}", object("arguments"), mark(self.closing())), String::new())
                }
                Self::Llama => (object("parameters"), String::new()),
                Self::List => (object("arguments"), String::new()),
                Self::Named => {
                    let name = literal(&tool.name);
                    let arguments = json_rule(&tool.parameters);
                    (format!("{name} {} {arguments}", mark("[ARGS]")), String::new())
                }
                Self::Gemma => {
                    let mut form = gemma::Form::new(&tool.parameters, mark(gemma::QUOTE), format!("value-{i}"));
                    let arguments = form.value(&tool.parameters);
                    let name = literal(&format!("call:{}", tool.name));
                    (format!("{name} {arguments} {}", mark(self.closing())), form.rules)
                }
                Self::Tagged => {
                    let (values, rules) = values(i, &tool.parameters, true, |name, value| {
                        format!("{} {value}", literal(&format!("<parameter={name}>\n")))
                    });
                    let begin = literal(&format!("\n<function={}>\n", tool.name));
                    (format!("{begin} {} \"</function>\\n\" {}", values.join(" "), mark(self.closing())), rules)
                }
                Self::Python => {
                    let (values, rules) = values(i, &tool.parameters, false, |name, value| {
                        format!("{} {value}", literal(&format!("{name}=")))
                    });
                    let begin = literal(&format!("{}(", tool.name));
                    (format!("{begin} {} \")\"", values.join(" \", \" ")), rules)
                }
            };
            rules += &format!("call-{i}: {call}\n{more}");
        }
        rules
    }
}

/// Returns a grammar fragment for each required argument, in order and formatted by `write`, plus the rules they refer
/// to. With `tags`, strings are unquoted and each value ends with its closing tag.
fn values(call: usize, schema: &Value, tags: bool, write: impl Fn(&str, &str) -> String) -> (Vec<String>, String) {
    const END: &str = "\n</parameter>\n";
    let required = schema["required"].as_array().map(Vec::as_slice).unwrap_or_default();
    let mut rules = String::new();
    let value = |(i, name): (usize, &Value)| {
        let name = name.as_str()?;
        let mut value = schema["properties"][name].clone();
        // Copy the definitions, because `$ref` paths are relative to the root schema.
        for definitions in ["$defs", "definitions"] {
            if let (Some(all), Value::Object(value)) = (schema.get(definitions), &mut value) {
                value.insert(definitions.into(), all.clone());
            }
        }
        let rule = format!("value-{call}-{i}");
        let choices = value["enum"].as_array().filter(|all| all.iter().all(Value::is_string));
        rules += &match choices {
            Some(choices) if tags => {
                let choices: Vec<String> = choices.iter().filter_map(Value::as_str).map(literal).collect();
                format!("{rule}: ({}) {}\n", choices.join(" | "), literal(END))
            }
            None if tags && value["type"] == "string" => {
                format!("{rule}[lazy]: /(?s:.*)\\n<\\/parameter>\\n/\n")
            }
            _ => {
                let json = json_rule(&if value.is_object() { value } else { json!({}) });
                format!("{rule}: {json} {}\n", if tags { literal(END) } else { String::new() })
            }
        };
        Some(write(name, &rule))
    };
    let values = required.iter().enumerate().filter_map(value).collect();
    (values, rules)
}

/// The ID of `marker` if it is a single control token.
pub(in crate::server) fn control(text: &dyn TextModel, mark: &str) -> Option<u32> {
    match text.encode(mark, false).as_deref() {
        Ok([id]) if text.is_control(*id) => Some(*id),
        _ => None,
    }
}

/// Escapes a marker for use in a Lark `/regex/`.
fn pattern(mark: &str) -> String {
    let escaped = |c: char| if ['/', '[', ']', '|'].contains(&c) { format!("\\{c}") } else { c.to_string() };
    mark.chars().map(escaped).collect()
}

/// A marker in Lark syntax: a token ID if it is a control token, else a string literal.
pub(super) fn spelling(mark: &str, text: &dyn TextModel) -> String {
    control(text, mark).map_or_else(|| literal(mark), |id| format!("<[{id}]>"))
}

/// Builds the Lark grammar of the whole output: reasoning if the model uses it, then the structured output or tool
/// calls.
pub(in crate::server) fn grammar(reading: &Reading, form: Option<&str>, text: &dyn TextModel) -> String {
    if reading.channels {
        return channels::grammar(reading, form, text);
    }
    let (begins, ends) = reading.thinking.marks();
    let (body, rules) = match (form, reading.calls) {
        (Some(rules), None) => ("form", rules.to_owned()),
        (Some(rules), Some(style)) => ("(form | calls)", style.rules(&reading.tools, reading.several, text) + rules),
        (None, Some(style)) => {
            let rules = style.rules(&reading.tools, reading.several, text);
            if reading.may_call { ("answer", style.free(text) + &rules) } else { ("calls", rules) }
        }
        (None, None) => ("/(?s:.*)/", String::new()),
    };
    // An end marker that is plain text needs a lazy match; a control token ends the regex by itself.
    let end = spelling(ends, text);
    let thought = if end.starts_with('<') {
        format!("thought: /(?s:.*)/ {end} SPACE\n")
    } else {
        format!("thought: inner SPACE\ninner[lazy]: /(?s:.*){}/\n", pattern(ends))
    };
    let space = "SPACE: /[ \\n]{0,4}/\n";
    match reading.thinking {
        Thinking::Never => format!("start: {body}\n{rules}"),
        Thinking::Begun(_) => format!("start: thought {body}\n{thought}{space}{rules}"),
        Thinking::Perhaps(_) => {
            format!("start: ({} thought)? {body}\n{thought}{space}{rules}", spelling(begins, text))
        }
    }
}
