//! Reads the input items of the Responses API as the messages that chat templates take.

use distkv_text::parser::Tool;
use serde_json::{Value, json};

use super::tools::{SEARCH, ToolReader, flat_name};
use crate::conversation::GivenMessage;
use crate::conversation::content::{self, Media};
use crate::error::ApiError;
use crate::fields::type_error;

pub(super) struct ItemReader {
    pub messages: Vec<GivenMessage<'static>>,
    pub tools: ToolReader,
}

impl ItemReader {
    pub fn new(instructions: Option<&str>, tools: ToolReader) -> Self {
        let system = |text| GivenMessage::new("instructions", json!({"role": "system", "content": text}));
        Self { messages: instructions.into_iter().map(system).collect(), tools }
    }

    fn add(&mut self, field: &str, message: Value) {
        self.messages.push(GivenMessage::new(field, message));
    }

    pub fn push(&mut self, field: &str, item: &Value, is_last: bool) -> Result<(), ApiError> {
        if !item.is_object() {
            return Err(type_error(field, "an object", item));
        }
        let has_call_id = item["call_id"].is_string();
        match item["type"].as_str().unwrap_or("message") {
            "message" if item["role"] == "assistant" => {
                let text = content::text(&format!("{field}.content"), &item["content"], Media::Replace)?;
                self.assistant(field, &["content"])["content"] = text.into();
            }
            "message" => self.add(field, json!({"role": item["role"], "content": item["content"]})),
            "agent_message" => self.add(field, json!({"role": "user", "content": agent_message(item)})),
            "reasoning" => {
                let has_content = item["content"].as_array().is_some_and(|parts| !parts.is_empty());
                let parts = &item[if has_content { "content" } else { "summary" }];
                let text = content::text(field, parts, Media::Replace)?;
                if !text.is_empty() {
                    self.assistant(field, &["reasoning_content", "content", "tool_calls"])["reasoning_content"] =
                        text.into();
                }
            }
            "function_call" => self.call(field, item, flat_name(item), item["arguments"].clone()),
            "custom_tool_call" => self.call(field, item, flat_name(item), json!({Tool::INPUT: item["input"]})),
            "function_call_output" | "custom_tool_call_output" => self.result(field, item, &item["output"]),
            "tool_search_call" => self.call(field, item, SEARCH.into(), item["arguments"].clone()),
            "tool_search_output" => {
                let definitions = self.tools.load(&format!("{field}.tools"), &item["tools"])?;
                self.result(field, item, &definitions.into());
            }
            "additional_tools" => {
                let definitions = self.tools.load(&format!("{field}.tools"), &item["tools"])?;
                self.add(field, json!({"role": "system", "content": definitions}));
            }
            "apply_patch_call_output" => {
                let lines = Vec::from_iter([&item["status"], &item["output"]].into_iter().filter_map(Value::as_str));
                self.result(field, item, &lines.join("\n").into());
            }
            // The remaining types come from built-in tools, and from hosted ones in conversations that began elsewhere.
            kind if has_call_id && kind.ends_with("_call") => {
                let arguments = item.get("action").or(item.get("operation")).cloned().unwrap_or_default();
                self.call(field, item, kind.trim_end_matches("_call").into(), arguments);
            }
            kind if kind.ends_with("_call_output") => self.result(field, item, &item["output"]),
            kind if is_last => return Err(ApiError::unsupported(field, &format!("item type {kind:?} is unknown"))),
            _ => self.add(field, json!({"role": "system", "content": content::as_json(item)})),
        }
        Ok(())
    }

    /// The reasoning, text and tool calls of one turn are separate items but a single message. Returns that message, or
    /// a new one if it already has any of these `names`.
    fn assistant(&mut self, field: &str, names: &[&str]) -> &mut Value {
        let continues = |last: &Value| last["role"] == "assistant" && names.iter().all(|name| last[name].is_null());
        if !self.messages.last().is_some_and(|last| continues(&last.value)) {
            self.add(field, json!({"role": "assistant"}));
        }
        let last = self.messages.len() - 1;
        self.messages[last].value.to_mut()
    }

    fn call(&mut self, field: &str, item: &Value, name: Value, arguments: Value) {
        let call =
            json!({"id": item["call_id"], "type": "function", "function": {"name": name, "arguments": arguments}});
        match &mut self.assistant(field, &[])["tool_calls"] {
            Value::Array(calls) => calls.push(call),
            none => *none = json!([call]),
        }
    }

    fn result(&mut self, field: &str, item: &Value, output: &Value) {
        let content = match output {
            Value::Array(parts) if parts.iter().all(|part| part["type"].is_string()) => output.clone(),
            Value::Object(part) if part.contains_key("type") => json!([output]),
            Value::String(_) | Value::Null => output.clone(),
            other => content::as_json(other).into(),
        };
        // The output of a local shell has its call's ID as its own.
        let call_id = item.get("call_id").unwrap_or(&item["id"]);
        self.add(field, json!({"role": "tool", "tool_call_id": call_id, "content": content}));
    }
}

/// The content of a message between Codex's agents. Only OpenAI encrypts the parts that are called encrypted.
fn agent_message(item: &Value) -> Value {
    let as_text = |text: &str| json!({"type": "input_text", "text": text});
    let readable = |part: &Value| match part {
        Value::String(text) => as_text(text),
        _ => part["encrypted_content"].as_str().map_or_else(|| part.clone(), as_text),
    };
    let heading = item["author"].as_str().map(|author| as_text(&format!("Message from the agent {author}:")));
    let parts = item["content"].as_array().map_or(std::slice::from_ref(&item["content"]), Vec::as_slice);
    heading.into_iter().chain(parts.iter().filter(|part| !part.is_null()).map(readable)).collect()
}
