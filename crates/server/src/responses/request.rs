//! Translates a Responses API request to a chat request.

use serde_json::{Map, Value, json};

use super::tools::{SEARCH, ToolReader, Toolbox, flat_name};
use crate::chat::{ChatRequest, FieldNames};
use crate::conversation::content::{self, Media};
use crate::conversation::images::Attachments;
use crate::error::ApiError;
use crate::fields::{Fields, type_error};
use distkv_text::parser::Tool;

const TRANSLATED: [&str; 9] = [
    "input",
    "instructions",
    "max_output_tokens",
    "text",
    "reasoning",
    "tools",
    "tool_choice",
    "top_logprobs",
    "truncation",
];
/// Chat fields, and their names in this API.
const RENAMED: [(&str, &str); 4] = [
    ("max_tokens", "max_output_tokens"),
    ("response_format.json_schema", "text.format"),
    ("response_format", "text.format"),
    ("reasoning_effort", "reasoning.effort"),
];

/// `history` holds the items of the previous responses; `input` holds this request's items.
pub(super) fn translate(
    fields: &Fields,
    history: &[Value],
    input: &[Value],
    images: Attachments,
) -> Result<(ChatRequest, Toolbox), ApiError> {
    let passthrough = fields.iter().filter(|(name, _)| !TRANSLATED.contains(&name.as_str()));
    let mut chat: Map<String, Value> = passthrough.map(|(name, value)| (name.clone(), value.clone())).collect();
    let mut names: FieldNames = RENAMED.map(|(chat, own)| (chat.to_owned(), own.to_owned())).into();
    let tools = ToolReader::new(fields.array("tools")?.map(Vec::as_slice).unwrap_or_default())?;
    let mut reader = ItemReader { messages: Vec::new(), tools };
    if let Some(text) = fields.string("instructions")? {
        reader.messages.push(json!({"role": "system", "content": text}));
        names.push(("messages[0]".into(), "instructions".into()));
    }
    // As in vLLM, the model continues a last message of its own that is unfinished.
    let is_unfinished = |item: &Value| item["status"] == "in_progress" || item["status"] == "incomplete";
    if input.last().is_some_and(|item| item["role"] == "assistant" && is_unfinished(item)) {
        chat.entry("continue_final_message").or_insert(true.into());
    }
    let history = history.iter().map(|item| ("previous_response_id".to_owned(), item, false));
    let input = input.iter().enumerate().map(|(i, item)| (format!("input[{i}]"), item, i + 1 == input.len()));
    for (field, item, is_last) in history.chain(input) {
        let before = reader.messages.len();
        reader.push(&field, item, is_last)?;
        names.extend((before..reader.messages.len()).map(|at| (format!("messages[{at}]"), field.clone())));
    }
    let ItemReader { messages, tools } = reader;
    names.extend(tools.names.into_iter().chain([("messages".to_owned(), "input".to_owned())]));
    chat.insert("messages".into(), messages.into());
    chat.insert("tools".into(), tools.functions.into());
    if let Some(tokens) = fields.get("max_output_tokens") {
        chat.insert("max_tokens".into(), tokens.clone());
    }
    if let Some(format) = fields.object("text")?.and_then(|text| text.get("format")).filter(|f| !f.is_null()) {
        let mut inner = format.as_object().cloned().unwrap_or_default();
        let schema = inner.remove("type").is_some_and(|kind| kind == "json_schema");
        let format = if schema { json!({"type": "json_schema", "json_schema": inner}) } else { format.clone() };
        chat.insert("response_format".into(), format);
    }
    if let Some(effort) = fields.object("reasoning")?.and_then(|reasoning| reasoning.get("effort")) {
        chat.insert("reasoning_effort".into(), effort.clone());
    }
    if let Some(choice) = fields.get("tool_choice") {
        let is_named = choice["type"] == "function" || choice["type"] == "custom";
        let named = || json!({"type": "function", "name": flat_name(choice)});
        chat.insert(
            "tool_choice".into(),
            if is_named && choice["name"].is_string() { named() } else { choice.clone() },
        );
    }
    Ok((
        ChatRequest {
            fields: fields.translated(chat),
            names,
            tools: tools.extensions,
            images,
            clamps_max_tokens: true,
        },
        tools.toolbox,
    ))
}

/// Converts input items to chat messages.
struct ItemReader {
    messages: Vec<Value>,
    tools: ToolReader,
}

impl ItemReader {
    fn push(&mut self, field: &str, item: &Value, is_last: bool) -> Result<(), ApiError> {
        if !item.is_object() {
            return Err(type_error(field, "an object", item));
        }
        let has_call_id = item["call_id"].is_string();
        match item["type"].as_str().unwrap_or("message") {
            "message" if item["role"] == "assistant" => {
                let text = content::text(&format!("{field}.content"), &item["content"], Media::Replace)?;
                self.assistant(&["content"])["content"] = text.into();
            }
            "message" => self.messages.push(json!({"role": item["role"], "content": item["content"]})),
            "reasoning" => {
                let has_content = item["content"].as_array().is_some_and(|parts| !parts.is_empty());
                let parts = &item[if has_content { "content" } else { "summary" }];
                let text = content::text(field, parts, Media::Replace)?;
                if !text.is_empty() {
                    self.assistant(&["reasoning_content", "content", "tool_calls"])["reasoning_content"] = text.into();
                }
            }
            "function_call" => self.call(item, flat_name(item), item["arguments"].clone()),
            "custom_tool_call" => self.call(item, flat_name(item), json!({Tool::INPUT: item["input"]})),
            "function_call_output" | "custom_tool_call_output" => self.result(item, &item["output"]),
            "tool_search_call" => self.call(item, SEARCH.into(), item["arguments"].clone()),
            "tool_search_output" => {
                let definitions = self.tools.load(&format!("{field}.tools"), &item["tools"])?;
                self.result(item, &definitions.into());
            }
            "additional_tools" => {
                let definitions = self.tools.load(&format!("{field}.tools"), &item["tools"])?;
                self.messages.push(json!({"role": "system", "content": definitions}));
            }
            // The remaining types come from built-in and hosted tools, in conversations that began elsewhere.
            kind if has_call_id && kind.ends_with("_call") => {
                let arguments = item.get("action").or(item.get("operation")).cloned().unwrap_or_default();
                self.call(item, kind.trim_end_matches("_call").into(), arguments);
            }
            kind if kind.ends_with("_call_output") => self.result(item, &item["output"]),
            kind if is_last => return Err(ApiError::unsupported(field, &format!("item type {kind:?} is unknown"))),
            _ => self.messages.push(json!({"role": "system", "content": content::as_json(item)})),
        }
        Ok(())
    }

    /// The reasoning, text and tool calls of one turn are separate items but a single message. Returns that message, or
    /// a new one if it already has any of `fields`.
    fn assistant(&mut self, fields: &[&str]) -> &mut Value {
        let continues = |last: &Value| last["role"] == "assistant" && fields.iter().all(|field| last[field].is_null());
        if !self.messages.last().is_some_and(continues) {
            self.messages.push(json!({"role": "assistant"}));
        }
        let last = self.messages.len() - 1;
        &mut self.messages[last]
    }

    fn call(&mut self, item: &Value, name: Value, arguments: Value) {
        let call =
            json!({"id": item["call_id"], "type": "function", "function": {"name": name, "arguments": arguments}});
        match &mut self.assistant(&[])["tool_calls"] {
            Value::Array(calls) => calls.push(call),
            none => *none = json!([call]),
        }
    }

    fn result(&mut self, item: &Value, output: &Value) {
        let content = match output {
            Value::Array(parts) if parts.iter().all(|part| part["type"].is_string()) => output.clone(),
            Value::Object(part) if part.contains_key("type") => json!([output]),
            Value::String(_) | Value::Null => output.clone(),
            other => content::as_json(other).into(),
        };
        self.messages.push(json!({"role": "tool", "tool_call_id": item["call_id"], "content": content}));
    }
}
