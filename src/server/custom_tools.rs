//! Custom tools of `/v1/responses`, which take free-form text. The model sees each as a function with one string
//! argument.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::error::ApiError;

/// Name of the string argument.
const INPUT: &str = "input";

/// Names of the custom tools in a request.
pub(super) fn names(tools: Option<&Value>) -> BTreeSet<String> {
    let tools = tools.and_then(Value::as_array).into_iter().flatten();
    tools.filter(|tool| tool["type"] == "custom").filter_map(|tool| Some(tool["name"].as_str()?.to_owned())).collect()
}

/// Converts a custom tool to a function definition.
pub(super) fn function(field: &str, tool: &Value) -> Result<Value, ApiError> {
    if !matches!(tool["format"]["type"].as_str(), None | Some("text")) {
        return Err(ApiError::unsupported(&format!("{field}.format"), "custom tools support only the text format"));
    }
    let parameters = json!({"type": "object", "properties": {INPUT: {"type": "string"}}, "required": [INPUT]});
    let mut function = json!({"name": tool["name"], "parameters": parameters});
    // Omit a null description: chat templates test whether the key is present.
    if let Some(description) = tool.get("description").filter(|text| !text.is_null()) {
        function["description"] = description.clone();
    }
    Ok(function)
}

/// Wraps a custom tool's input as function arguments.
pub(super) fn arguments(input: &Value) -> Value {
    json!({INPUT: input}).to_string().into()
}

/// Extracts a custom tool's input from function arguments. Falls back to the raw text if `input` is missing.
pub(super) fn input(arguments: &str) -> String {
    let parsed = serde_json::from_str::<Value>(arguments).ok();
    parsed.and_then(|all| Some(all[INPUT].as_str()?.to_owned())).unwrap_or_else(|| arguments.to_owned())
}
