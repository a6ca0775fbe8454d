//! Fits tool definitions and earlier calls to the templates of DeepSeek and Kimi.

use std::collections::HashMap;

use distkv_text::chat::python_json;
use serde_json::{Value, json};

use distkv_text::parser::{ToolCallFormat, kimi_id};

/// How a template wants an assistant message with tool calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallStyle {
    /// The arguments are an object.
    Object,
    /// The arguments are a JSON string.
    Text,
    /// The same, and the content must be null.
    TextAlone,
}

impl CallStyle {
    /// Rewrites normalized messages.
    pub(super) fn apply(self, messages: &mut Vec<Value>) {
        if self == Self::Object {
            return;
        }
        for mut message in std::mem::take(messages) {
            for call in calls(&mut message) {
                call["type"] = "function".into();
                if let Some(arguments) = call.pointer_mut("/function/arguments") {
                    *arguments = python_json(arguments).into();
                }
            }
            if self == Self::TextAlone && message.get("tool_calls").is_some() {
                let content = message["content"].take();
                messages.extend((content != "").then(|| json!({"role": "assistant", "content": content})));
            }
            messages.push(message);
        }
    }
}

fn calls(message: &mut Value) -> impl Iterator<Item = &mut Value> {
    message.get_mut("tool_calls").and_then(Value::as_array_mut).into_iter().flatten()
}

/// Kimi's template shows a call's ID instead of the tool's name, and the model imitates the IDs that it sees.
pub(super) fn use_kimi_ids(messages: &mut [Value]) {
    let mut renamed = HashMap::new();
    let mut count = 0;
    for message in messages {
        for call in calls(message) {
            let id = kimi_id(call["function"]["name"].as_str().unwrap_or_default(), count);
            renamed.insert(std::mem::replace(&mut call["id"], id.as_str().into()).to_string(), id);
            count += 1;
        }
        if let Some(id) = renamed.get(&message["tool_call_id"].to_string()).filter(|_| message["role"] == "tool") {
            message["tool_call_id"] = id.as_str().into();
        }
    }
}

/// The part of a system message that offers `tools`, for DeepSeek's templates: they show calls and their results, but
/// leave the definitions to the caller. `None` for other formats.
pub(super) fn describe_tools(tools: &[Value], format: ToolCallFormat) -> Option<String> {
    let syntax = format.call_syntax().filter(|_| format != ToolCallFormat::Kimi)?;
    let mut text = "## Tools\nYou have access to the following tools:\n".to_owned();
    for function in tools.iter().map(|tool| &tool["function"]) {
        let [name, description] = ["name", "description"].map(|key| function[key].as_str().unwrap_or_default());
        let parameters = function.get("parameters").map_or_else(|| "{}".to_owned(), python_json);
        text += &format!("\n### {name}\nDescription: {description}\n\nParameters: {parameters}\n");
    }
    let example = syntax.write([("tool_name", "arguments".to_owned())].into_iter());
    Some(format!(
        "{text}\nTo use tools, write exactly this format, with one or more calls between the outer markers:\n{}{example}{}\n\n\
         `tool_name` is the name of one of the tools, and `arguments` is a JSON object that matches its parameters.",
        format.opening(),
        format.closing()
    ))
}
