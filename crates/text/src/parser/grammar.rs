//! The Lark grammars that enforce a reasoning and tool call format.

use crate::structured_output::MAX_GRAMMAR;
use serde_json::{Value, json};

use super::arguments::rules::{self, Tags};
use super::arguments::{dsml, gemma};
use super::{ParserConfig, ReasoningMode, Tool, ToolCallFormat, channels};
use crate::lark::{json_rule, literal, schema};
use crate::parser::ControlTokens;

impl ToolCallFormat {
    /// Whether the model always emits the opening marker before a tool call.
    fn is_marked(self) -> bool {
        !matches!(self, Self::Llama | Self::Python | Self::NameLine)
    }

    /// The path of a keyword in the tool's schema that the rules of this syntax would ignore.
    pub(crate) fn unenforced(self, tool: &Tool) -> Option<String> {
        let has_tags = self.tags().is_some();
        if !has_tags && !matches!(self, Self::Python | Self::PythonLines) {
            return None;
        }
        let root = schema::rewritten(&tool.parameters);
        rules::unenforced_in_list(&root)
            .or_else(|| rules::unwritable_name(&root, has_tags))
            .or_else(|| has_tags.then(|| rules::unenforced_between_tags(&root))?)
    }

    /// Lark rules in which `answer` matches free text that may contain tool calls.
    fn free_text_rules(self, control: ControlTokens) -> String {
        if self == Self::NameLine {
            // The first line of a message is empty unless it names a tool.
            let later = control(self.opening()).map_or_else(String::new, |id| format!(" (<[{id}]> calls)?"));
            return format!("answer: calls | TEXT{later}\nTEXT: /\\n(?s:.*)/\n");
        }
        if !self.is_marked() {
            // The output is either all tool calls or all text.
            let begins = self.bare_prefix();
            return format!("answer: (calls | OTHER)?\nOTHER: /[ \\n]*[^ \\n\\{begins}](?s:.*)/\n");
        }
        if self.is_dsml() {
            return format!(
                "answer: TEXT | until begun\nTEXT: /(?s:.*)/\n{}",
                dsml_grammar(control).until("until", self.opening())
            );
        }
        match marker_terminal(self.opening(), control) {
            // A regex never matches a control token, so `TEXT` stops at the marker.
            open if open.starts_with('<') => "answer: TEXT calls?\nTEXT: /(?s:.*)/\n".into(),
            _ => {
                let open = escape_regex(self.opening());
                format!("answer: TEXT | until begun\nTEXT: /(?s:.*)/\nuntil[lazy]: /(?s:.*){open}/\n")
            }
        }
    }

    /// Lark rules in which `calls` matches one tool call, or one or more if `parallel`. `begun` matches the same
    /// without the first marker.
    fn rules(self, tools: &[Tool], parallel: bool, control: ControlTokens) -> String {
        let names: Vec<String> = (0..tools.len()).map(|i| format!("call-{i}")).collect();
        let one = format!("({})", names.join(" | "));
        let marker = |marker: &str| {
            if self.is_dsml() { dsml_grammar(control).tag(marker) } else { marker_terminal(marker, control) }
        };
        let open = if self.is_marked() { marker(self.opening()) } else { String::new() };
        let more = |before: &str| if parallel { format!(" ({before} {one})*") } else { String::new() };
        let begun = match self {
            Self::NameLine => one.clone() + &more(&marker(self.opening())),
            Self::PhiList => format!("\"[\" {one}{} \"]\" {}", more("\", \""), marker(self.closing())),
            Self::Hermes | Self::Tagged | Self::KeyValue => one.clone() + &more(&format!("\"\\n\" {open}")),
            Self::Llama => one.clone() + &more("\"; \""),
            // The closing marker of Apertus is an EOS token.
            Self::Python | Self::MistralList | Self::GraniteList | Self::KeyedList => {
                format!("\"[\" {one}{} \"]\"", more("\", \""))
            }
            Self::MistralNamed | Self::Gemma => one.clone() + &more(&open),
            Self::Invoke | Self::Dsml | Self::DsmlV4 => format!("\"\\n\" {one}{} {}", more(""), marker(self.closing())),
            Self::PythonLines | Self::DeepSeek | Self::DeepSeekFenced | Self::Kimi => {
                let separator = self.call_syntax().map_or("\n", |syntax| syntax.separator);
                let separator = if separator.is_empty() { String::new() } else { literal(separator) };
                format!("{one}{} {}", more(&separator), marker(self.closing()))
            }
        };
        // DeepSeek V4 writes an empty line before its calls, even at the start of its answer.
        let gap = if self == Self::DsmlV4 { "\"\\n\\n\"? " } else { "" };
        let mut rules = format!("calls: {gap}{open} begun\nbegun: {begun}\n");
        for (index, tool) in tools.iter().enumerate() {
            if rules.len() > MAX_GRAMMAR {
                // The compiler refuses it.
                break;
            }
            let parameters = if tool.strict { schema::rewritten(&tool.parameters) } else { Value::Null };
            let tool = Tool { name: tool.name.clone(), parameters, strict: tool.strict, input: tool.input.clone() };
            let (call, more) = self.call_rules(&tool, &format!("arguments-{index}"), control);
            rules += &format!("call-{index}: {call}\n{more}");
        }
        rules
    }

    /// The grammar of one call after its opening marker, and the rules that it refers to, whose names begin with `rule`.
    fn call_rules(self, tool: &Tool, rule: &str, control: ControlTokens) -> (String, String) {
        let marker = |marker: &str| marker_terminal(marker, control);
        let object = |key: &str| {
            if tool.input.is_some() {
                let head = format!("{{\"name\": {}, \"{key}\": ", literal(&tool.name));
                return format!("{} {} \"}}\"", literal(&head), tool.json_arguments());
            }
            let arguments = schema::nested(&tool.enforced_schema(), &format!("/properties/{key}"));
            json_rule(&json!({
                "type": "object",
                "properties": {"name": {"const": tool.name}, key: arguments},
                "required": ["name", key],
                "additionalProperties": false,
            }))
        };
        let name = |before: &str, after: &str| literal(&format!("{before}{}{after}", tool.name));
        let close = || marker(self.closing());
        let function = name("\n<function=", ">\n");
        match self {
            Self::Hermes => (format!("\"\\n\" {} \"\\n\" {}", object("arguments"), close()), String::new()),
            Self::Llama => (object("parameters"), String::new()),
            Self::NameLine => (format!("{} {}", name("", "\n"), tool.json_arguments()), String::new()),
            Self::MistralList | Self::GraniteList | Self::PhiList => (object("arguments"), String::new()),
            Self::MistralNamed => {
                (format!("{} {} {}", name("", ""), marker("[ARGS]"), tool.json_arguments()), String::new())
            }
            Self::Gemma if tool.strict => {
                if let Some(input) = &tool.input {
                    let head = name("call:", &format!("{{{}:", Tool::INPUT));
                    let quote = marker(gemma::QUOTE);
                    return (format!("{head} {quote} {} \"}}\" {}", input.followed_by(&quote), close()), String::new());
                }
                let mut builder = gemma::GrammarBuilder::new(&tool.parameters, marker(gemma::QUOTE), rule.to_owned());
                (format!("{} {} {}", name("call:", ""), builder.value(&tool.parameters), close()), builder.rules)
            }
            Self::Gemma => (format!("{} \"{{\" {rule}", name("call:", "")), until(self.closing(), rule, control)),
            Self::Tagged if tool.strict => {
                let tags = Tags {
                    start: &|key| literal(&format!("<parameter={key}>\n")),
                    end: literal("\n</parameter>\n"),
                    closing: "</parameter>",
                    any_value: &|rule| format!("{rule}[lazy]: /(?s:.*)\\n<\\/parameter>\\n/\n"),
                };
                (format!("{function} {rule} \"</function>\\n\" {}", close()), rules::tagged(rule, tool, &tags))
            }
            Self::KeyValue => {
                (format!("{} {rule} \"\\n\"? {}", name("", ""), close()), key_values(tool, rule, control))
            }
            Self::Invoke => {
                (format!("{} {rule} \"</invoke>\\n\"", name("<invoke name=\"", "\">\n")), parameters(tool, rule))
            }
            Self::Dsml | Self::DsmlV4 => dsml_grammar(control).call(tool, rule),
            Self::KeyedList => {
                let head = literal(&format!("{{{}:", literal(&tool.name)));
                (format!("{head} \" \"? {} \"}}\"", tool.json_arguments()), String::new())
            }
            Self::Tagged => (format!("{function} {rule}"), until(self.closing(), rule, control)),
            Self::DeepSeek | Self::DeepSeekFenced | Self::Kimi => {
                (self.call_syntax().map(|syntax| syntax.rule(tool, control)).unwrap_or_default(), String::new())
            }
            Self::Python | Self::PythonLines => {
                let arguments = if tool.strict { rules::python(rule, tool) } else { rules::any_python(rule) };
                (format!("{} {rule} \")\"", name("", "(")), arguments)
            }
        }
    }
}

fn dsml_grammar(control: ControlTokens) -> dsml::Grammar {
    dsml::Grammar(marker_terminal(dsml::TOKEN, control))
}

/// A rule that matches anything up to and including `marker`.
fn until(marker: &str, rule: &str, control: ControlTokens) -> String {
    let Some(end) = control(marker) else {
        return format!("{rule}[lazy]: /(?s:.*){}/\n", escape_regex(marker));
    };
    let quote = control(gemma::QUOTE).map_or_else(String::new, |id| format!(" | <[{id}]>"));
    format!("{rule}: (/(?s:.+)/{quote})* <[{end}]>\n")
}

/// Rules in which `rule` matches arguments in GLM's format. GLM-4.7 omits the newlines.
fn key_values(tool: &Tool, rule: &str, control: ControlTokens) -> String {
    let [key, key_end, value, end] =
        ["<arg_key>", "</arg_key>", "<arg_value>", "</arg_value>"].map(|marker| marker_terminal(marker, control));
    let start = |name: &str| format!("\"\\n\"? {key} {name} {key_end} \"\\n\"? {value}");
    let any_value = &|rule: &str| until("</arg_value>", rule, control);
    if tool.strict {
        let tags = Tags { start: &|name| start(&literal(name)), end, closing: "</arg_value>", any_value };
        return rules::tagged(rule, tool, &tags);
    }
    format!("{rule}: ({} {rule}-value)*\n{}", start("/[^<\\n]+/"), any_value(&format!("{rule}-value")))
}

/// Rules in which `rule` matches arguments in MiniMax's format.
fn parameters(tool: &Tool, rule: &str) -> String {
    let start = |name: &str| format!("{} {name} {}", literal("<parameter name=\""), literal("\">"));
    let any_value = &|rule: &str| format!("{rule}[lazy]: /(?s:.*)<\\/parameter>\\n/\n");
    if tool.strict {
        let tags = Tags {
            start: &|name| start(&literal(name)),
            end: literal("</parameter>\n"),
            closing: "</parameter>",
            any_value,
        };
        return rules::tagged(rule, tool, &tags);
    }
    format!("{rule}: ({} {rule}-value)*\n{}", start("/[^\"<>\\n]+/"), any_value(&format!("{rule}-value")))
}

/// Escapes a marker for use in a Lark `/regex/`.
fn escape_regex(marker: &str) -> String {
    let escaped = |c: char| if ['/', '[', ']', '|'].contains(&c) { format!("\\{c}") } else { c.to_string() };
    marker.chars().map(escaped).collect()
}

/// A marker in Lark syntax: a token ID if it is a control token, else a string literal.
pub(super) fn marker_terminal(marker: &str, control: ControlTokens) -> String {
    control(marker).map_or_else(|| literal(marker), |id| format!("<[{id}]>"))
}

/// Builds the Lark grammar of the whole output: reasoning if the model uses it, then the structured output or tool
/// calls.
pub fn grammar(config: &ParserConfig, output_rules: Option<&str>, control: ControlTokens) -> String {
    if config.channels {
        return channels::grammar(config, output_rules, control);
    }
    let (begins, ends) = config.reasoning_mode.markers();
    let (body, rules) = match (output_rules, config.call_format) {
        (Some(rules), None) => ("form", rules.to_owned()),
        (Some(rules), Some(format)) => {
            ("(form | calls)", format.rules(&config.tools, config.parallel, control) + rules)
        }
        (None, Some(format)) => {
            let rules = format.rules(&config.tools, config.parallel, control);
            if config.strict_auto { ("answer", format.free_text_rules(control) + &rules) } else { ("calls", rules) }
        }
        (None, None) => ("/(?s:.*)/", String::new()),
    };
    // An end marker that is plain text needs a lazy match; a control token ends the regex by itself.
    let end = marker_terminal(ends, control);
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
            format!("start: ({} thought)? {body}\n{reasoning}{space}{rules}", marker_terminal(begins, control))
        }
    }
}
