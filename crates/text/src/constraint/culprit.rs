//! Finds the keyword of a schema that a refusal is about.

use distkv_error::Problem;
use llguidance::regex_to_lark;
use regex_syntax::ast::parse::Parser;
use serde_json::Value;

use super::Form;
use crate::lark::schema;
use crate::parser::ParserConfig;

/// A keyword that cannot be enforced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Culprit {
    /// The index of the tool whose schema has it; `None` for the schema of the structured output.
    pub tool: Option<usize>,
    /// From the schema's root, such as `.properties.name.pattern`.
    pub path: String,
}

impl Culprit {
    /// The first keyword of a strict tool that the model's syntax for calls cannot enforce, although JSON might.
    pub(super) fn of_syntax(config: &ParserConfig) -> Option<Self> {
        let format = config.call_format.filter(|_| !config.channels)?;
        let mut strict = config.tools.iter().enumerate().filter(|(_, tool)| tool.strict);
        strict.find_map(|(index, tool)| Some(Self { tool: Some(index), path: format.unenforced(tool)? }))
    }

    /// Locates the `problem` from compiling `form` and `config`. `None` if no single keyword has caused it.
    pub fn find(form: Option<&Form>, config: &ParserConfig, problem: &Problem) -> Option<Self> {
        if let Some(culprit) = Self::of_syntax(config) {
            return Some(culprit);
        }
        let of_form = if let Some(Form::Json(schema)) = form { Some((None, schema)) } else { None };
        let strict = config.tools.iter().enumerate().filter(|(_, tool)| tool.strict);
        let of_tools = strict.map(|(index, tool)| (Some(index), &tool.parameters));
        of_form.into_iter().chain(of_tools).find_map(|(tool, schema)| {
            let path = path_in(&schema::rewritten(schema), &problem.0)?;
            Some(Self { tool, path })
        })
    }
}

fn path_in(schema: &Value, problem: &str) -> Option<String> {
    if let Some(keyword) = schema::assertions(schema).find(|keyword| is_meant(keyword, &schema[keyword], problem)) {
        return Some(format!(".{keyword}"));
    }
    schema::subschemas(schema).find_map(|inner| path_in(inner.schema, problem).map(|rest| inner.path() + &rest))
}

/// The compiler's messages have no positions, but they say which kind of keyword has failed.
fn is_meant(keyword: &str, value: &Value, problem: &str) -> bool {
    match (keyword, value) {
        ("pattern", Value::String(pattern)) => {
            let is_invalid = || Parser::new().parse(&regex_to_lark(pattern, "dw")).is_err();
            problem.contains("regex") && (pattern.contains(r"\b") || is_invalid())
        }
        ("oneOf", Value::Array(branches)) => problem.starts_with("`oneOf`") && may_overlap(branches),
        ("uniqueItems", Value::Bool(false)) => false,
        _ => problem.contains("Unimplemented keys") && problem.contains(&format!("\"{keyword}\"")),
    }
}

/// False if the branches list their values, or have different types.
fn may_overlap(branches: &[Value]) -> bool {
    let open = branches.iter().filter(|branch| schema::choices(branch).is_none());
    let kinds = open.map(|branch| branch["type"].as_str().map(|kind| if kind == "integer" { "number" } else { kind }));
    let mut seen = std::collections::HashSet::new();
    !kinds.into_iter().all(|kind| kind.is_some_and(|kind| seen.insert(kind)))
}
