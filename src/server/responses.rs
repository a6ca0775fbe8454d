//! `/v1/responses`, OpenAI's Responses API. The request is translated to a chat request, and the parsed output to
//! output items.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use axum::body::Bytes;
use axum::response::Response;
use serde_json::{Map, Value, json};

use super::blocks::{Block, Blocks, Change, Kind};
use super::chat::{call_id, require_single_choice};
use super::custom_tools;
use super::error::ApiError;
use super::fields::{Fields, type_error};
use super::generation::{Finish, OutputToken};
use super::job::{ChoiceOutput, ResponseFormatter, SseEvent, Usage, item_id};
use super::keys::Caller;
use super::parser::{OutputParser, ParserConfig, Part};
use super::state::{ServerState, unix_time};
use crate::model::sampler::TokenLogprobs;

/// Fields that need stored state or background execution, with the reason for rejecting each.
const UNSUPPORTED_FIELDS: [(&str, &str); 4] = [
    ("previous_response_id", "responses are not stored; send the whole conversation as `input`"),
    ("conversation", "responses are not stored; send the whole conversation as `input`"),
    ("background", "responses are not stored for later retrieval; use `stream`"),
    ("prompt", "prompts are not stored; send `instructions` and `input`"),
];

pub(super) async fn responses(state: Arc<ServerState>, caller: Caller, body: Bytes) -> Result<Response, ApiError> {
    let arrived = Instant::now();
    let fields = Fields::from_body(body).await?;
    require_single_choice(&fields)?;
    for (field, reason) in UNSUPPORTED_FIELDS {
        if fields.get(field).is_some_and(|value| *value != Value::Bool(false)) {
            return Err(ApiError::unsupported(field, reason));
        }
    }
    let (chat, names) = to_chat_request(&fields)?;
    let echoed_fields = echoed_fields(&fields);
    let custom = custom_tools::names(fields.get("tools"));
    let response = super::chat::run(state, caller, Fields::from(chat), arrived, |model, _, parser_config| {
        Box::new(ResponsesFormatter {
            id: item_id("resp"),
            created: unix_time(),
            model: model.name.clone(),
            echoed_fields,
            parser: OutputParser::new(parser_config),
            parser_config: parser_config.clone(),
            blocks: Blocks::default(),
            ids: Vec::new(),
            custom,
            events: 0,
            truncated: false,
        })
    });
    response.await.map_err(|error| error.rename_fields(&names))
}

/// Pairs of (chat field, Responses API field), for error messages.
type FieldNames = Vec<(String, String)>;

/// The request fields that the response echoes, with their defaults.
fn echoed_fields(fields: &Fields) -> Map<String, Value> {
    let defaults = [
        ("instructions", Value::Null),
        ("max_output_tokens", Value::Null),
        ("metadata", json!({})),
        ("parallel_tool_calls", true.into()),
        ("reasoning", json!({"effort": null, "summary": null})),
        ("temperature", 1.0.into()),
        ("text", json!({"format": {"type": "text"}})),
        ("tool_choice", "auto".into()),
        ("tools", json!([])),
        ("top_p", 1.0.into()),
        ("truncation", "disabled".into()),
    ];
    defaults.into_iter().map(|(name, value)| (name.to_owned(), fields.get(name).cloned().unwrap_or(value))).collect()
}

/// Translates the request to a chat completion request.
fn to_chat_request(fields: &Fields) -> Result<(Map<String, Value>, FieldNames), ApiError> {
    const TRANSLATED: [&str; 8] =
        ["input", "instructions", "max_output_tokens", "text", "reasoning", "tools", "tool_choice", "truncation"];
    let mut chat = Map::new();
    chat.extend(
        fields.iter().filter(|(name, _)| !TRANSLATED.contains(&name.as_str())).map(|(n, v)| (n.clone(), v.clone())),
    );
    if fields.count("top_logprobs")?.is_some_and(|count| count > 0) {
        return Err(ApiError::unsupported("top_logprobs", "this API has no logprobs; use /v1/chat/completions"));
    }
    chat.remove("top_logprobs");
    let equivalents = [
        ("max_tokens", "max_output_tokens"),
        ("response_format.json_schema", "text.format"),
        ("response_format", "text.format"),
        ("reasoning_effort", "reasoning.effort"),
    ];
    let mut names: FieldNames =
        equivalents.map(|(internal, external)| (internal.to_owned(), external.to_owned())).into();
    let mut messages = Vec::new();
    // The request field that each message came from.
    let mut sources = Vec::new();
    if let Some(text) = fields.string("instructions")? {
        messages.push(json!({"role": "system", "content": text}));
        sources.push("instructions".to_owned());
    }
    match fields.get("input") {
        Some(Value::String(text)) => messages.push(json!({"role": "user", "content": text})),
        Some(Value::Array(items)) => {
            for (i, item) in items.iter().enumerate() {
                let field = format!("input[{i}]");
                self::item(&field, item, &mut messages)?;
                sources.resize(messages.len(), field);
            }
        }
        other => return Err(type_error("input", "a string or an array", other.unwrap_or(&Value::Null))),
    }
    sources.resize(messages.len(), "input".into());
    let count = messages.len();
    let messages = merge_system_messages(messages);
    let joined = count - messages.len();
    names.extend(sources.into_iter().skip(joined).enumerate().map(|(i, field)| (format!("messages[{i}]"), field)));
    chat.insert("messages".into(), messages.into());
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
    if let Some(tools) = fields.array("tools")? {
        let mut functions = Vec::new();
        for (at, tool) in tools.iter().enumerate() {
            let field = format!("tools[{at}]");
            let function = match tool["type"].as_str() {
                Some("function") => {
                    let mut function = tool.as_object().cloned().unwrap_or_default();
                    function.remove("type");
                    function.into()
                }
                Some("custom") => custom_tools::function(&field, tool)?,
                // Agents also list hosted tools such as web search. These are not offered to the model.
                _ => continue,
            };
            names.push((format!("tools[{}].function", functions.len()), field));
            functions.push(json!({"type": "function", "function": function}));
        }
        chat.insert("tools".into(), functions.into());
    }
    if let Some(choice) = fields.get("tool_choice") {
        let mut choice = choice.clone();
        if choice["type"] == "custom" {
            choice["type"] = "function".into();
        }
        chat.insert("tool_choice".into(), choice);
    }
    Ok((chat, names))
}

/// Merges leading system and developer messages into one, because many chat templates accept only one.
fn merge_system_messages(mut messages: Vec<Value>) -> Vec<Value> {
    let is_system = |message: &&Value| message["role"] == "system" || message["role"] == "developer";
    let count = messages.iter().take_while(is_system).count();
    if count < 2 {
        return messages;
    }
    let parts = |message: Value| match message["content"].clone() {
        Value::Array(parts) => parts,
        text => vec![json!({"type": "text", "text": text})],
    };
    let first: Vec<Value> = messages.drain(..count).flat_map(parts).collect();
    messages.insert(0, json!({"role": "system", "content": first}));
    messages
}

/// Appends one input item to the chat messages.
fn item(field: &str, item: &Value, out: &mut Vec<Value>) -> Result<(), ApiError> {
    match item["type"].as_str().unwrap_or("message") {
        "message" => out.push(json!({"role": item["role"], "content": item["content"]})),
        kind @ ("function_call" | "custom_tool_call") => {
            let is_custom = kind == "custom_tool_call";
            let arguments = if is_custom { custom_tools::arguments(&item["input"]) } else { item["arguments"].clone() };
            let function = json!({"name": item["name"], "arguments": arguments});
            let call = json!({"id": item["call_id"], "type": "function", "function": function});
            // The tool calls of one turn belong in a single assistant message.
            match out.last_mut().filter(|last| last["role"] == "assistant") {
                Some(last) => match last.get_mut("tool_calls").and_then(Value::as_array_mut) {
                    Some(calls) => calls.push(call),
                    None => last["tool_calls"] = json!([call]),
                },
                None => out.push(json!({"role": "assistant", "content": null, "tool_calls": [call]})),
            }
        }
        "function_call_output" | "custom_tool_call_output" => {
            out.push(json!({"role": "tool", "tool_call_id": item["call_id"], "content": item["output"]}));
        }
        // Reasoning from earlier turns is not passed to the model.
        "reasoning" => {}
        "item_reference" => {
            let reason = "responses are not stored; set `store` to false so that the client sends full items";
            return Err(ApiError::unsupported(field, reason));
        }
        kind => return Err(ApiError::unsupported(field, &format!("item type {kind:?} is unknown"))),
    }
    Ok(())
}

/// Formats Responses API responses.
struct ResponsesFormatter {
    id: String,
    created: u64,
    model: String,
    echoed_fields: Map<String, Value>,
    parser: OutputParser,
    parser_config: ParserConfig,
    blocks: Blocks,
    /// Item ID and call ID (empty unless a tool call) of each output item.
    ids: Vec<(String, String)>,
    /// Names of the custom tools.
    custom: BTreeSet<String>,
    /// Number of events sent, which is the next `sequence_number`.
    events: u64,
    /// The output was cut off by the token limit.
    truncated: bool,
}

impl ResponsesFormatter {
    fn body(&self, status: &str, usage: Option<&Usage>) -> Value {
        let output: Vec<Value> =
            self.blocks.all.iter().zip(&self.ids).map(|(block, ids)| self.output(block, ids, status)).collect();
        let mut body = json!({
            "id": self.id, "object": "response", "created_at": self.created, "status": status, "error": null,
            "incomplete_details": self.truncated.then(|| json!({"reason": "max_output_tokens"})),
            "model": self.model, "output": output, "previous_response_id": null, "store": false,
            "usage": usage.map(|usage| json!({
                "input_tokens": usage.prompt_tokens,
                "input_tokens_details": {"cached_tokens": usage.cached_tokens},
                "output_tokens": usage.completion_tokens,
                "output_tokens_details": {"reasoning_tokens": 0},
                "total_tokens": usage.prompt_tokens + usage.completion_tokens,
            })),
        });
        if let Value::Object(body) = &mut body {
            body.extend(self.echoed_fields.clone());
        }
        body
    }

    fn frame(&mut self, kind: &str, mut event: Value) -> SseEvent {
        event["type"] = kind.into();
        event["sequence_number"] = self.events.into();
        self.events += 1;
        SseEvent::named(&event)
    }

    fn parts(&mut self, parts: Vec<Part>, end: bool) -> Vec<SseEvent> {
        let mut changes = Vec::new();
        let mut blocks = std::mem::take(&mut self.blocks);
        let mut on_change = |change: Change, index: usize, block: &Block| changes.push((change, index, block.clone()));
        blocks.push(parts, &mut on_change);
        if end {
            blocks.end(&mut on_change);
        }
        self.blocks = blocks;
        changes.into_iter().flat_map(|(change, index, block)| self.change(&change, index, &block)).collect()
    }

    /// Like [`output`], but also handles custom tool calls.
    fn output(&self, block: &Block, ids: &(String, String), status: &str) -> Value {
        match &block.kind {
            Kind::ToolCall(name) if self.custom.contains(name) => {
                let input = custom_tools::input(&block.content);
                json!({"type": "custom_tool_call", "id": ids.0, "call_id": ids.1, "name": name, "input": input})
            }
            _ => output(block, ids, status),
        }
    }

    /// Events of a custom tool call. Its input can only be extracted once the arguments are complete.
    fn custom_call(&mut self, change: &Change, index: usize, block: &Block) -> Vec<SseEvent> {
        if *change == Change::Start {
            self.ids.push((item_id("ctc"), call_id(self.parser_config.call_format)));
        }
        let ids = self.ids[index].clone();
        let item = self.output(block, &ids, "completed");
        match change {
            Change::Start => {
                vec![self.frame("response.output_item.added", json!({"output_index": index, "item": item}))]
            }
            Change::Delta(_) => Vec::new(),
            Change::Stop => {
                let input_event = |field: &str| json!({"item_id": ids.0, "output_index": index, field: item["input"]});
                vec![
                    self.frame("response.custom_tool_call_input.delta", input_event("delta")),
                    self.frame("response.custom_tool_call_input.done", input_event("input")),
                    self.frame("response.output_item.done", json!({"output_index": index, "item": item})),
                ]
            }
        }
    }

    fn change(&mut self, change: &Change, index: usize, block: &Block) -> Vec<SseEvent> {
        if matches!(&block.kind, Kind::ToolCall(name) if self.custom.contains(name)) {
            return self.custom_call(change, index, block);
        }
        let (prefix, call) = match block.kind {
            Kind::Text => ("msg", String::new()),
            Kind::Reasoning => ("rs", String::new()),
            Kind::ToolCall(_) => ("fc", call_id(self.parser_config.call_format)),
        };
        if *change == Change::Start {
            self.ids.push((item_id(prefix), call));
        }
        let ids = self.ids[index].clone();
        let at = |more: Value| {
            let mut event = json!({"item_id": ids.0, "output_index": index});
            if let (Value::Object(event), Value::Object(more)) = (&mut event, more) {
                event.extend(more);
            }
            event
        };
        let name = match block.kind {
            Kind::Text => "response.output_text",
            Kind::Reasoning => "response.reasoning_text",
            Kind::ToolCall(_) => "response.function_call_arguments",
        };
        let has_parts = block.kind == Kind::Text;
        let part = |text: &str| json!({"type": "output_text", "text": text, "annotations": [], "logprobs": []});
        match change {
            Change::Start => {
                let item = output(&Block { content: String::new(), ..block.clone() }, &ids, "in_progress");
                let mut frames =
                    vec![self.frame("response.output_item.added", json!({"output_index": index, "item": item}))];
                if has_parts {
                    let event = at(json!({"content_index": 0, "part": part("")}));
                    frames.push(self.frame("response.content_part.added", event));
                }
                frames
            }
            Change::Delta(more) => {
                let event = at(match block.kind {
                    Kind::ToolCall(_) => json!({"delta": more}),
                    _ => json!({"content_index": 0, "delta": more, "logprobs": []}),
                });
                vec![self.frame(&format!("{name}.delta"), event)]
            }
            Change::Stop => {
                let event = at(match &block.kind {
                    Kind::ToolCall(name) => json!({"name": name, "arguments": block.content}),
                    _ => json!({"content_index": 0, "text": block.content, "logprobs": []}),
                });
                let mut frames = vec![self.frame(&format!("{name}.done"), event)];
                if has_parts {
                    let event = at(json!({"content_index": 0, "part": part(&block.content)}));
                    frames.push(self.frame("response.content_part.done", event));
                }
                let item = output(block, &ids, "completed");
                frames.push(self.frame("response.output_item.done", json!({"output_index": index, "item": item})));
                frames
            }
        }
    }
}

/// Converts a block to an output item.
fn output(block: &Block, (id, call): &(String, String), status: &str) -> Value {
    let text = &block.content;
    match &block.kind {
        Kind::Text => {
            let content = json!([{"type": "output_text", "text": text, "annotations": [], "logprobs": []}]);
            let content = if status == "in_progress" { json!([]) } else { content };
            json!({"type": "message", "id": id, "status": status, "role": "assistant", "content": content})
        }
        Kind::Reasoning => {
            let content = json!([{"type": "reasoning_text", "text": text}]);
            let content = if status == "in_progress" { json!([]) } else { content };
            json!({"type": "reasoning", "id": id, "summary": [], "content": content, "status": status})
        }
        Kind::ToolCall(name) => json!({
            "type": "function_call", "id": id, "call_id": call, "name": name, "arguments": text, "status": status,
        }),
    }
}

impl ResponseFormatter for ResponsesFormatter {
    fn on_start(&mut self, _: usize, _: Option<&[TokenLogprobs]>) -> Vec<SseEvent> {
        let response = self.body("in_progress", None);
        ["response.created", "response.in_progress"].map(|kind| self.frame(kind, json!({"response": response}))).into()
    }

    fn on_text(&mut self, _: usize, text: &str, _: &[OutputToken]) -> Vec<SseEvent> {
        let parts = self.parser.push(text);
        self.parts(parts, false)
    }

    fn on_finish(&mut self, _: usize, end: &Finish) -> Vec<SseEvent> {
        self.truncated = end.reason == "length";
        let parts = self.parser.finish();
        self.parts(parts, true)
    }

    fn on_done(&mut self, usage: &Usage) -> Vec<SseEvent> {
        let status = if self.truncated { "incomplete" } else { "completed" };
        let response = self.body(status, Some(usage));
        vec![self.frame(&format!("response.{status}"), json!({"response": response}))]
    }

    fn on_error(&mut self, error: &ApiError) -> SseEvent {
        let mut response = self.body("failed", None);
        response["error"] = json!({"code": "server_error", "message": error.message});
        self.frame("response.failed", json!({"response": response}))
    }

    fn full_response(&mut self, choices: &[ChoiceOutput], usage: &Usage) -> Value {
        let Some(choice) = choices.first() else { return Value::Null };
        drop(self.on_text(0, &choice.text, &[]));
        drop(self.on_finish(0, &choice.end));
        self.body(if self.truncated { "incomplete" } else { "completed" }, Some(usage))
    }
}
