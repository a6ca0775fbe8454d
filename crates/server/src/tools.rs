//! The `tools`, `tool_choice` and `parallel_tool_calls` request fields.

use std::collections::{BTreeMap, BTreeSet};

use distkv_text::structured_output::excerpt;
use serde_json::{Value, json};

use super::error::ApiError;
use super::fields::{Fields, type_error};
use distkv_text::lark::quoted::TextGrammar;
use distkv_text::parser::Tool;

/// What the other APIs can say about a tool and chat completions cannot, by the tool's name.
#[derive(Debug, Default)]
pub(super) struct ToolExtensions {
    /// Tools that can be called, but that the model learns of from a message and not from the template's list.
    pub deferred: BTreeSet<String>,
    /// The grammars of tools that take free text.
    pub grammars: BTreeMap<String, TextGrammar>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Tools {
    /// Tool definitions for the chat template.
    pub definitions: Vec<Value>,
    /// The tools that `tool_choice` allows.
    pub callable: Vec<Tool>,
    /// The model must call a tool.
    pub required: bool,
    /// The model may make more than one call per response.
    pub parallel: bool,
}

impl Tools {
    /// With `tool_choice: "none"`, the model sees the tools only if `always_shows`; its calls are then plain text.
    pub(super) fn read(fields: &Fields, extensions: &ToolExtensions, always_shows: bool) -> Result<Self, ApiError> {
        let is_none = fields.get("tool_choice").is_some_and(|choice| choice == "none");
        if is_none && !always_shows {
            return Ok(Self::default());
        }
        let given = fields.array("tools")?.map(Vec::as_slice).unwrap_or_default();
        let mut callable =
            given.iter().enumerate().map(|(i, tool)| parse_tool(i, tool)).collect::<Result<Vec<_>, _>>()?;
        let mut parallel = fields.bool("parallel_tool_calls")?.unwrap_or(true);
        let required = match fields.get("tool_choice") {
            None => false,
            Some(Value::String(choice)) => match choice.as_str() {
                "auto" | "none" => false,
                "required" | "any" => true,
                _ => {
                    return Err(type_error(
                        "tool_choice",
                        "auto, none, required or a function",
                        &choice.as_str().into(),
                    ));
                }
            },
            Some(choice @ Value::Object(_)) => {
                let name = choice.pointer("/function/name").or(choice.get("name")).and_then(Value::as_str);
                let Some(name) = name.filter(|_| choice["type"] == "function") else {
                    return Err(ApiError::unsupported("tool_choice", "only function tools can be selected by name"));
                };
                callable.retain(|tool| tool.name == name);
                if callable.is_empty() {
                    let message = format!("`tool_choice` names {:?}, which is not among `tools`", excerpt(name));
                    return Err(ApiError::field("tool_choice", message));
                }
                parallel = false;
                true
            }
            Some(other) => return Err(type_error("tool_choice", "a string or an object", other)),
        };
        if required && callable.is_empty() {
            return Err(ApiError::field("tool_choice", "`tool_choice` requires a tool call, but `tools` is empty"));
        }
        callable.retain(|_| !is_none);
        for tool in &mut callable {
            tool.input = extensions.grammars.get(&tool.name).cloned();
            tool.strict |= required || tool.input.is_some();
        }
        // A tool that the request selects by name is listed in any case.
        let selected = callable.first().filter(|_| fields.get("tool_choice").is_some_and(Value::is_object));
        let is_listed =
            |name: &str| !extensions.deferred.contains(name) || selected.is_some_and(|tool| tool.name == name);
        let definitions = given.iter().filter(|tool| tool["function"]["name"].as_str().is_some_and(is_listed));
        Ok(Self { definitions: definitions.cloned().collect(), callable, required, parallel })
    }
}

fn parse_tool(index: usize, tool: &Value) -> Result<Tool, ApiError> {
    let field = |name: &str| format!("tools[{index}]{name}");
    if !tool.is_object() {
        return Err(type_error(&field(""), "an object", tool));
    }
    match tool["type"].as_str() {
        Some("function") => {}
        // Some clients omit `type`.
        None if tool["function"].is_object() => {}
        Some(kind) => {
            let reason = format!("only function tools are supported, not type {:?}", excerpt(kind));
            return Err(ApiError::unsupported(&field(""), &reason));
        }
        None => return Err(type_error(&field(".type"), "a string", &tool["type"])),
    }
    let function = &tool["function"];
    let name = function["name"].as_str().filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| type_error(&field(".function.name"), "a non-empty string", &function["name"]))?;
    let parameters = match function.get("parameters") {
        None | Some(Value::Null) => json!({"type": "object", "properties": {}}),
        Some(parameters @ Value::Object(_)) => parameters.clone(),
        Some(other) => return Err(type_error(&field(".function.parameters"), "a JSON schema", other)),
    };
    Ok(Tool { name: name.to_owned(), parameters, strict: function["strict"] == true, input: None })
}
