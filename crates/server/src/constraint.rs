//! Reads the structured output fields of OpenAI, vLLM and llama-server, and has their grammar compiled.

use std::sync::Arc;

use distkv_error::Problem;
use distkv_kv::name::Salt;
use distkv_node::TextModel;
use distkv_node::grammar::Recipe;
use distkv_node::model::Model;
use distkv_text::constraint::{Culprit, Form};
use distkv_text::lark::fix_whitespace;
use distkv_text::parser::ParserConfig;
use distkv_text::structured_output::{Constraint, excerpt};
use serde_json::{Map, Value, json};

use super::body::count_values;
use super::error::ApiError;
use super::fields::{Fields, type_error};
use crate::offload::for_client;

/// A structured output constraint.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct StructuredOutput {
    /// The request field it came from, for error messages.
    pub field: String,
    pub form: Form,
    /// Where a JSON schema is within `field`.
    schema_path: &'static str,
}

impl StructuredOutput {
    fn new(field: &str, form: Form) -> Self {
        Self { field: field.to_owned(), form, schema_path: "" }
    }

    /// Constrains the output to JSON that matches `schema`.
    pub(super) fn json(field: &str, schema: Value) -> Self {
        Self::new(field, Form::Json(schema))
    }

    pub(super) fn with_schema_in(self, schema_path: &'static str) -> Self {
        Self { schema_path, ..self }
    }

    pub(super) fn fix_whitespace(&mut self) {
        if let Form::Json(schema) = &mut self.form {
            fix_whitespace(schema);
        }
    }

    fn regex(field: &str, regex: &str) -> Self {
        Self::new(field, Form::Regex(regex.to_owned()))
    }

    fn choice(field: &str, choices: &[Value]) -> Result<Self, ApiError> {
        let choice = |value: &Value| match value {
            Value::String(text) if !text.is_empty() => Ok(text.clone()),
            _ => Err(type_error(field, "an array of non-empty strings", value)),
        };
        let choices = choices.iter().map(choice).collect::<Result<Vec<_>, _>>()?;
        if choices.is_empty() {
            return Err(ApiError::field(field, format!("`{field}` is empty; it needs at least one choice")));
        }
        Ok(Self::new(field, Form::Choice(choices)))
    }

    fn grammar(field: &str, grammar: &str) -> Self {
        Self::new(field, Form::Grammar(grammar.to_owned()))
    }
}

/// Compiles the grammars of one request.
pub(super) struct RequestGrammars<'a> {
    pub model: &'a Model,
    pub salt: Salt,
    /// The request field that holds the schema of each tool.
    pub schema_fields: &'a [String],
}

impl RequestGrammars<'_> {
    /// An error names the keyword that cannot be enforced, or else `field`.
    pub async fn compile(
        &self,
        field: &str,
        output: Option<StructuredOutput>,
        config: ParserConfig,
    ) -> Result<Constraint, ApiError> {
        let of_output = output.as_ref().map(|it| format!("{}{}", it.field, it.schema_path)).unwrap_or_default();
        let recipe = Arc::new(Recipe::Parts(output.map(|it| it.form), config));
        let problem = match recipe.clone().constraint(self.model.text.clone(), self.salt).await? {
            Ok(constraint) => return Ok(constraint),
            Err(problem) => problem,
        };
        let about = problem.clone();
        let field = match for_client(move |_| Ok::<_, ApiError>(recipe.culprit(&about))).await? {
            Some(Culprit { tool: Some(index), path }) => format!("{}{path}", self.schema_fields[index]),
            Some(Culprit { tool: None, path }) => of_output + &path,
            None => field.to_owned(),
        };
        Err(refusal(&field, &problem))
    }
}

/// The error for a grammar that `field` asks for.
fn refusal(field: &str, problem: &Problem) -> ApiError {
    let message = format!("cannot compile a grammar for `{field}`: {problem}");
    ApiError { code: "unsupported", ..ApiError::field(field, message) }
}

/// Compiles the structured output that the `fields` of a completion request ask for, if any. For fuzzing.
pub fn compile_structured_output(
    fields: Map<String, Value>,
    text: &dyn TextModel,
) -> Result<Option<Constraint>, ApiError> {
    let compile = |output: StructuredOutput| {
        let field = output.field.clone();
        Recipe::Parts(Some(output.form), ParserConfig::default())
            .compile(text, Salt::NONE)
            .map_err(|it| refusal(&field, &it))
    };
    read(&Fields::from(fields))?.map(compile).transpose()
}

/// Reads the request's structured output constraint, if any. At most one is allowed.
pub(super) fn read(fields: &Fields) -> Result<Option<StructuredOutput>, ApiError> {
    let mut outputs = Vec::new();
    if let Some(format) = fields.object("response_format")? {
        outputs.extend(response_format("response_format", format)?);
    }
    if let Some(options) = fields.object("structured_outputs")? {
        outputs.extend(structured_outputs(fields, options)?);
    }
    for field in ["guided_json", "json_schema"] {
        if let Some(schema) = fields.get(field) {
            outputs.push(StructuredOutput::json(field, as_schema(fields, field, schema)?));
        }
    }
    for field in ["guided_regex", "regex"] {
        outputs.extend(fields.string(field)?.map(|regex| StructuredOutput::regex(field, regex)));
    }
    if let Some(choices) = fields.array("guided_choice")? {
        outputs.push(StructuredOutput::choice("guided_choice", choices)?);
    }
    for field in ["guided_grammar", "grammar", "ebnf"] {
        // llama-server clients send an empty grammar.
        if let Some(grammar) = fields.string(field)?.filter(|grammar| !grammar.trim().is_empty()) {
            outputs.push(StructuredOutput::grammar(field, grammar));
        }
    }
    at_most_one(outputs)
}

pub(super) fn at_most_one(mut outputs: Vec<StructuredOutput>) -> Result<Option<StructuredOutput>, ApiError> {
    if let [first, second, ..] = outputs.as_slice() {
        let message = format!("`{}` and `{}` both constrain the output; set only one", first.field, second.field);
        return Err(ApiError::field(&second.field, message));
    }
    Ok(outputs.pop())
}

pub(super) fn response_format(field: &str, format: &Map<String, Value>) -> Result<Option<StructuredOutput>, ApiError> {
    let object = || json!({"type": "object"});
    match format.get("type") {
        Some(Value::String(kind)) => match kind.as_str() {
            "text" => Ok(None),
            // llama-server accepts a `schema` with type `json_object` too.
            "json_object" => {
                let schema = format.get("schema").filter(|schema| !schema.is_null()).cloned();
                Ok(Some(StructuredOutput::json(field, schema.unwrap_or_else(object)).with_schema_in(".schema")))
            }
            "json_schema" => {
                let inner = format.get("json_schema").or(format.get("schema")).unwrap_or(&Value::Null);
                let Value::Object(inner) = inner else {
                    return Err(type_error("response_format.json_schema", "an object", inner));
                };
                let schema = inner.get("schema").filter(|schema| schema.is_object()).cloned();
                // Some clients send the schema without the `{name, schema}` wrapper.
                let bare = || inner.contains_key("type").then(|| Value::Object(inner.clone()));
                let schema = schema.or_else(bare).ok_or_else(|| {
                    ApiError::field(
                        "response_format.json_schema.schema",
                        "`response_format.json_schema.schema` is required",
                    )
                })?;
                Ok(Some(StructuredOutput::json(field, schema).with_schema_in(".json_schema.schema")))
            }
            other => Err(ApiError::unsupported(
                field,
                &format!("its type is {:?}; use text, json_object or json_schema", excerpt(other)),
            )),
        },
        other => Err(type_error(&format!("{field}.type"), "a string", other.unwrap_or(&Value::Null))),
    }
}

/// Reads vLLM's `structured_outputs` object, which may set one constraint.
fn structured_outputs(fields: &Fields, options: &Map<String, Value>) -> Result<Option<StructuredOutput>, ApiError> {
    let mut outputs = Vec::new();
    for (name, value) in options.iter().filter(|(_, value)| !value.is_null() && **value != Value::Bool(false)) {
        let field = format!("structured_outputs.{}", excerpt(name));
        let text = || value.as_str().ok_or_else(|| type_error(&field, "a string", value));
        match name.as_str() {
            "json" => outputs.push(StructuredOutput::json(&field, as_schema(fields, &field, value)?)),
            "json_object" => outputs.push(StructuredOutput::json(&field, json!({"type": "object"}))),
            "regex" => outputs.push(StructuredOutput::regex(&field, text()?)),
            "grammar" => outputs.push(StructuredOutput::grammar(&field, text()?)),
            "choice" => {
                let choices = value.as_array().ok_or_else(|| type_error(&field, "an array", value))?;
                outputs.push(StructuredOutput::choice(&field, choices)?);
            }
            // There is only one backend, and an object that lists its properties gets no others in any case.
            "disable_fallback" | "disable_additional_properties" => {}
            // It applies to the JSON of other fields too.
            "disable_any_whitespace" => {}
            _ => return Err(ApiError::unsupported(&field, "it is not json, json_object, regex, choice or grammar")),
        }
    }
    if outputs.len() > 1 {
        return Err(ApiError::field("structured_outputs", "`structured_outputs` must set only one constraint"));
    }
    Ok(outputs.pop())
}

/// Accepts a schema as an object or as a JSON string.
fn as_schema(fields: &Fields, field: &str, value: &Value) -> Result<Value, ApiError> {
    let schema = match value {
        Value::String(text) => {
            fields.include_nested(count_values(text.as_bytes()))?;
            let invalid = |error| ApiError::field(field, format!("`{field}` is not valid JSON: {error}"));
            serde_json::from_str(text).map_err(invalid)?
        }
        other => other.clone(),
    };
    if schema.is_object() { Ok(schema) } else { Err(type_error(field, "a JSON schema", value)) }
}

#[cfg(test)]
mod tests;
