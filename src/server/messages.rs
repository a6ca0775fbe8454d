//! `/v1/messages`, Anthropic's Messages API. The request is translated to a chat request, and the parsed output to
//! content blocks.

use std::sync::Arc;
use std::time::Instant;

use axum::body::Bytes;
use axum::response::{IntoResponse, Response};
use serde_json::{Map, Value, json};

use super::blocks::{Block, Blocks, Change, Kind};
use super::chat::{call_id, require_single_choice};
use super::conversation::Conversation;
use super::error::ApiError;
use super::fields::{Fields, type_error};
use super::generation::{Finish, OutputToken};
use super::job::{ChoiceOutput, ResponseFormatter, SseEvent, Usage, blocking, item_id};
use super::keys::Caller;
use super::parser::{OutputParser, ParserConfig};
use super::state::ServerState;
use crate::model::sampler::TokenLogprobs;

pub(super) async fn messages(state: Arc<ServerState>, caller: Caller, body: Bytes) -> Response {
    match handle(state, caller, body).await {
        Ok(response) => response,
        Err(error) => (error.status, axum::Json(error_body(&error))).into_response(),
    }
}

/// `/v1/messages/count_tokens`: returns the prompt length in tokens.
pub(super) async fn count_tokens(state: Arc<ServerState>, body: Bytes) -> Response {
    let count = async {
        let fields = Fields::from_body(body).await?;
        let model = state.model(fields.string("model")?)?;
        let (chat, names) = to_chat_request(&fields)?;
        let conversation = Conversation::read(&Fields::from(chat)).map_err(|error| error.rename_fields(&names))?;
        let (text, purpose) = (model.text.clone(), model.counting());
        let prompt = blocking(move || conversation.prompt(&*text, purpose)).await?;
        Ok::<_, ApiError>(axum::Json(json!({"input_tokens": prompt.tokens.len()})).into_response())
    };
    count.await.unwrap_or_else(|error| (error.status, axum::Json(error_body(&error))).into_response())
}

/// An error body in Anthropic's format.
fn error_body(error: &ApiError) -> Value {
    let kind = match error.status.as_u16() {
        401 => "authentication_error",
        404 => "not_found_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        503 => "overloaded_error",
        400..500 => "invalid_request_error",
        _ => "api_error",
    };
    json!({"type": "error", "error": {"type": kind, "message": error.message}})
}

async fn handle(state: Arc<ServerState>, caller: Caller, body: Bytes) -> Result<Response, ApiError> {
    let arrived = Instant::now();
    let fields = Fields::from_body(body).await?;
    if fields.get("max_tokens").is_none() {
        return Err(ApiError::field("max_tokens", "`max_tokens` is required"));
    }
    require_single_choice(&fields)?;
    let (chat, names) = to_chat_request(&fields)?;
    let response = super::chat::run(state, caller, Fields::from(chat), arrived, |model, _, parser_config| {
        Box::new(MessagesFormatter {
            id: item_id("msg"),
            model: model.name.clone(),
            parser: OutputParser::new(parser_config),
            parser_config: parser_config.clone(),
            blocks: Blocks::default(),
            ids: Vec::new(),
            end: Finish::default(),
        })
    });
    response.await.map_err(|error| error.rename_fields(&names))
}

/// Pairs of (chat field, Messages API field), for error messages.
type FieldNames = Vec<(String, String)>;

/// Translates the request to a chat completion request.
fn to_chat_request(fields: &Fields) -> Result<(Map<String, Value>, FieldNames), ApiError> {
    const TRANSLATED: [&str; 9] = [
        "system",
        "messages",
        "tools",
        "tool_choice",
        "stop_sequences",
        "thinking",
        "metadata",
        "output_config",
        "output_format",
    ];
    // Fields common to both APIs, and this server's extensions, pass through unchanged.
    let passthrough = fields.iter().filter(|(name, _)| !TRANSLATED.contains(&name.as_str()));
    let mut chat: Map<String, Value> = passthrough.map(|(name, value)| (name.clone(), value.clone())).collect();
    let mut names = vec![("stop".to_owned(), "stop_sequences".to_owned())];
    let mut messages = Vec::new();
    match fields.get("system") {
        None => {}
        Some(Value::String(text)) => messages.push(json!({"role": "system", "content": text})),
        Some(Value::Array(blocks)) => {
            messages.push(json!({"role": "system", "content": join_text_blocks("system", blocks)?}))
        }
        Some(other) => return Err(type_error("system", "a string or an array of text blocks", other)),
    }
    names.extend(messages.iter().map(|_| ("messages[0]".to_owned(), "system".to_owned())));
    let given = fields.array("messages")?.ok_or_else(|| ApiError::field("messages", "`messages` is required"))?;
    for (i, message) in given.iter().enumerate() {
        let field = format!("messages[{i}]");
        let before = messages.len();
        self::message(&field, message, &mut messages)?;
        names.extend((before..messages.len()).map(|at| (format!("messages[{at}]"), field.clone())));
    }
    chat.insert("messages".into(), messages.into());
    if let Some(stops) = fields.array("stop_sequences")? {
        chat.insert("stop".into(), stops.clone().into());
    }
    if let Some(tools) = fields.array("tools")? {
        // Tools without a schema are hosted tools such as web search. These are not offered to the model.
        let functions = tools.iter().filter(|tool| tool.get("input_schema").is_some());
        chat.insert("tools".into(), functions.map(tool).collect());
    }
    if let Some(choice) = fields.object("tool_choice")? {
        let value = match choice.get("type").and_then(Value::as_str) {
            Some("any") => "required".into(),
            Some("tool") => json!({"type": "function", "function": {"name": choice.get("name")}}),
            Some(kind @ ("auto" | "none")) => kind.into(),
            _ => {
                return Err(type_error(
                    "tool_choice.type",
                    "auto, any, tool or none",
                    choice.get("type").unwrap_or(&Value::Null),
                ));
            }
        };
        chat.insert("tool_choice".into(), value);
        let single_call = choice.get("disable_parallel_tool_use") == Some(&Value::Bool(true));
        chat.insert("parallel_tool_calls".into(), (!single_call).into());
    }
    let config = fields.object("output_config")?;
    let format = config.and_then(|config| config.get("format")).or(fields.get("output_format"));
    if let Some(format) = format.filter(|format| !format.is_null()) {
        let Some(schema) = format.get("schema").filter(|_| format["type"] == "json_schema") else {
            let reason = "the only supported format is {\"type\": \"json_schema\", \"schema\": ...}";
            return Err(ApiError::unsupported("output_config.format", reason));
        };
        let inner = json!({"name": "answer", "schema": schema});
        chat.insert("response_format".into(), json!({"type": "json_schema", "json_schema": inner}));
        names.push(("response_format".into(), "output_config.format".into()));
    }
    if let Some(effort) = config.and_then(|config| config.get("effort")) {
        chat.insert("reasoning_effort".into(), effort.clone());
        names.push(("reasoning_effort".into(), "output_config.effort".into()));
    }
    if let Some(thinking) = fields.object("thinking")? {
        let wanted = thinking.get("type").and_then(Value::as_str) != Some("disabled");
        let variables = chat.entry("chat_template_kwargs").or_insert_with(|| json!({}));
        if let Value::Object(variables) = variables {
            variables.entry("enable_thinking").or_insert(wanted.into());
        }
    }
    Ok((chat, names))
}

fn tool(tool: &Value) -> Value {
    let description = tool.get("description").cloned().unwrap_or_else(|| "".into());
    let mut function = json!({"name": tool["name"], "description": description, "parameters": tool["input_schema"]});
    if tool["strict"] == true {
        function["strict"] = true.into();
    }
    json!({"type": "function", "function": function})
}

fn join_text_blocks(field: &str, blocks: &[Value]) -> Result<String, ApiError> {
    let text = |block: &Value| match (block["type"].as_str(), block["text"].as_str()) {
        (Some("text"), Some(text)) => Ok(text.to_owned()),
        (kind, _) => {
            let reason = format!("only text input is supported, not blocks of type {:?}", kind.unwrap_or("?"));
            Err(ApiError::unsupported(field, &reason))
        }
    };
    Ok(blocks.iter().map(text).collect::<Result<Vec<_>, _>>()?.join("\n"))
}

/// Appends one message to the chat messages. Each tool result becomes a separate `tool` message.
fn message(field: &str, message: &Value, out: &mut Vec<Value>) -> Result<(), ApiError> {
    let role = message["role"].as_str().filter(|role| !role.is_empty());
    let role = role.ok_or_else(|| type_error(&format!("{field}.role"), "user or assistant", &message["role"]))?;
    let blocks = match &message["content"] {
        Value::Array(blocks) => blocks,
        // The content's type is validated later, with the chat request.
        content => {
            out.push(json!({"role": role, "content": content}));
            return Ok(());
        }
    };
    let (mut text, mut reasoning, mut calls) = (Vec::new(), String::new(), Vec::new());
    for block in blocks {
        match block["type"].as_str() {
            Some("tool_use") => {
                let function = json!({"name": block["name"], "arguments": block["input"].to_string()});
                calls.push(json!({"id": block["id"], "type": "function", "function": function}));
            }
            Some("tool_result") => {
                let content = match &block["content"] {
                    Value::Array(blocks) => join_text_blocks(field, blocks)?,
                    Value::String(text) => text.clone(),
                    _ => String::new(),
                };
                out.push(json!({"role": "tool", "tool_call_id": block["tool_use_id"], "content": content}));
            }
            Some("thinking") => reasoning.push_str(block["thinking"].as_str().unwrap_or_default()),
            Some("redacted_thinking") => {}
            _ => text.push(block.clone()),
        }
    }
    if text.is_empty() && calls.is_empty() {
        return Ok(());
    }
    let mut converted = json!({"role": role, "content": join_text_blocks(field, &text)?});
    if !calls.is_empty() {
        converted["tool_calls"] = calls.into();
    }
    if !reasoning.is_empty() {
        converted["reasoning_content"] = reasoning.into();
    }
    out.push(converted);
    Ok(())
}

/// Formats Messages API responses.
struct MessagesFormatter {
    id: String,
    model: String,
    parser: OutputParser,
    parser_config: ParserConfig,
    blocks: Blocks,
    /// Tool call ID of each block; empty for other kinds of block.
    ids: Vec<String>,
    end: Finish,
}

impl MessagesFormatter {
    fn body(&self, content: Vec<Value>, reason: Option<&str>, usage: &Usage) -> Value {
        json!({
            "id": self.id, "type": "message", "role": "assistant", "model": self.model, "content": content,
            "stop_reason": reason, "stop_sequence": self.end.stop,
            "usage": {
                "input_tokens": usage.prompt_tokens - usage.cached_tokens,
                "cache_read_input_tokens": usage.cached_tokens, "cache_creation_input_tokens": 0,
                "output_tokens": usage.completion_tokens,
            },
        })
    }

    fn parts(&mut self, parts: Vec<super::parser::Part>, end: bool) -> Vec<SseEvent> {
        let mut frames = Vec::new();
        let (ids, format) = (&mut self.ids, self.parser_config.call_format);
        let mut on_change = |change: Change, index: usize, block: &Block| {
            let event = match change {
                Change::Start => {
                    ids.push(if matches!(block.kind, Kind::ToolCall(_)) { call_id(format) } else { String::new() });
                    json!({"type": "content_block_start", "index": index, "content_block": content(block, &ids[index], true)})
                }
                Change::Delta(more) => {
                    let delta = match block.kind {
                        Kind::Text => json!({"type": "text_delta", "text": more}),
                        Kind::Reasoning => json!({"type": "thinking_delta", "thinking": more}),
                        Kind::ToolCall(_) => json!({"type": "input_json_delta", "partial_json": more}),
                    };
                    json!({"type": "content_block_delta", "index": index, "delta": delta})
                }
                Change::Stop => json!({"type": "content_block_stop", "index": index}),
            };
            frames.push(SseEvent::named(&event));
        };
        self.blocks.push(parts, &mut on_change);
        if end {
            self.blocks.end(&mut on_change);
        }
        frames
    }

    fn reason(&self) -> &'static str {
        match self.end.reason {
            "length" => "max_tokens",
            _ if self.end.stop.is_some() => "stop_sequence",
            _ if self.blocks.has_call() => "tool_use",
            _ => "end_turn",
        }
    }
}

/// Converts a block to a content block, left empty if `is_start` (for `content_block_start`).
fn content(block: &Block, id: &str, is_start: bool) -> Value {
    let text = if is_start { "" } else { &block.content };
    match &block.kind {
        Kind::Text => json!({"type": "text", "text": text}),
        Kind::Reasoning => json!({"type": "thinking", "thinking": text, "signature": ""}),
        Kind::ToolCall(name) => {
            let input = serde_json::from_str(text).unwrap_or_else(|_| json!({}));
            json!({"type": "tool_use", "id": id, "name": name, "input": input})
        }
    }
}

impl ResponseFormatter for MessagesFormatter {
    fn on_start(&mut self, _: usize, _: Option<&[TokenLogprobs]>) -> Vec<SseEvent> {
        let message = self.body(Vec::new(), None, &Usage::default());
        vec![SseEvent::named(&json!({"type": "message_start", "message": message}))]
    }

    fn on_text(&mut self, _: usize, text: &str, _: &[OutputToken]) -> Vec<SseEvent> {
        let parts = self.parser.push(text);
        self.parts(parts, false)
    }

    fn on_finish(&mut self, _: usize, end: &Finish) -> Vec<SseEvent> {
        let parts = self.parser.finish();
        let frames = self.parts(parts, true);
        self.end = end.clone();
        frames
    }

    fn on_done(&mut self, usage: &Usage) -> Vec<SseEvent> {
        let usage = self.body(Vec::new(), None, usage)["usage"].take();
        let delta = json!({"stop_reason": self.reason(), "stop_sequence": self.end.stop});
        vec![
            SseEvent::named(&json!({"type": "message_delta", "delta": delta, "usage": usage})),
            SseEvent::named(&json!({"type": "message_stop"})),
        ]
    }

    fn on_error(&mut self, error: &ApiError) -> SseEvent {
        SseEvent::named(&error_body(error))
    }

    fn full_response(&mut self, choices: &[ChoiceOutput], usage: &Usage) -> Value {
        let Some(choice) = choices.first() else { return Value::Null };
        drop(self.on_text(0, &choice.text, &[]));
        drop(self.on_finish(0, &choice.end));
        let content = self.blocks.all.iter().zip(&self.ids).map(|(block, id)| content(block, id, false)).collect();
        self.body(content, Some(self.reason()), usage)
    }
}
