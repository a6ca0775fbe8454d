//! The grammar of a request's whole output: its reasoning, its tool calls, and the form that the client asks for.

mod culprit;

use distkv_error::Problem;
use serde::Serialize;
use serde_json::Value;

pub use self::culprit::Culprit;
use crate::lark::gbnf::{self, Chars};
use crate::lark::{json_rule, literal};
use crate::parser::{self, ControlTokens, ParserConfig, ReasoningMode, Tool};
use crate::structured_output::{GrammarSource, regex_rule};

/// The most bytes that a grammar is derived from. They include descriptions and comments, which the grammar omits.
pub const MAX_SOURCE: usize = 4 << 20;

/// A constraint as the client has written it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum Form {
    Json(Value),
    Regex(String),
    Choice(Vec<String>),
    /// GBNF (as for llama-server) or Lark.
    Grammar(String),
}

impl Form {
    /// Lark rules in which `form` matches the output.
    pub fn rules(&self, config: &ParserConfig) -> Result<String, Problem> {
        Ok(match self {
            Self::Json(schema) => format!("form: {}\n", json_rule(schema)),
            Self::Regex(regex) => format!("form: {}\n", regex_rule(regex)),
            // As one terminal, the choices form a trie, and the parser sees only one symbol.
            Self::Choice(choices) => {
                let choices: Vec<_> = choices.iter().map(|choice| literal(choice)).collect();
                format!("form: CHOICE\nCHOICE: {}\n", choices.join("|"))
            }
            Self::Grammar(grammar) if grammar.contains("::=") => gbnf::to_lark(grammar, rivals(config))?,
            Self::Grammar(grammar) => format!("form: %lark {{\n{grammar}\n}}\n"),
        })
    }
}

/// The first characters of what the model may write instead of the structured output.
fn rivals(config: &ParserConfig) -> Chars {
    match config.reasoning_mode {
        _ if config.channels => Chars::NONE,
        _ if config.call_format.is_some() => Chars::ALL,
        ReasoningMode::Optional((marker, _)) => Chars::of(marker.chars().take(1)),
        ReasoningMode::Never | ReasoningMode::Open(_) => Chars::NONE,
    }
}

/// Gives `work` the source of the grammar, whose text is written only if no cache has it.
pub fn derive<T>(
    form: Option<&Form>,
    config: &ParserConfig,
    control: ControlTokens,
    work: impl FnOnce(GrammarSource<'_>) -> Result<T, Problem>,
) -> Result<T, Problem> {
    let grammar = || {
        if Culprit::of_syntax(config).is_some() {
            return Err("this model's syntax for tool calls cannot enforce it; simplify the schema".into());
        }
        let rules = form.map(|form| form.rules(config)).transpose()?;
        Ok(parser::grammar(config, rules.as_deref(), control))
    };
    match inputs(form, config) {
        inputs if inputs.len() > MAX_SOURCE => Err(Problem(format!("its source has more than {MAX_SOURCE} bytes"))),
        inputs => work(GrammarSource::Derived { inputs: &inputs, text: &grammar }),
    }
}

/// All that a grammar depends on. Writing this is many times faster than writing the grammar.
fn inputs(form: Option<&Form>, config: &ParserConfig) -> Vec<u8> {
    let ParserConfig { reasoning_mode, call_format, tools, parallel, strict_auto, channels } = config;
    let format = format!("{:?}", (reasoning_mode, call_format, parallel, strict_auto, channels));
    let tools: Vec<_> = tools
        .iter()
        .map(|Tool { name, parameters, strict, input }| (name, strict.then_some(parameters), input))
        .collect();
    serde_json::to_vec(&(format, form, tools)).expect("all keys are strings")
}

#[cfg(test)]
mod tests;
