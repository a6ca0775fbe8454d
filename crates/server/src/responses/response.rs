//! Writes the output as the items and events of the Responses API.

use std::io;

use distkv_model::sampler::TokenLogprobs;
use distkv_node::model::Model;
use distkv_text::parser::{OutputParser, ParserConfig, Part, ToolCallFormat};
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::locate::PendingEntry;
use super::tools::{Declared, ToolKind, Toolbox, custom_input};
use crate::arrival::ResponseOrigin;
use crate::blocks::{BlockChange, BlockKind, ContentBlock, ContentBlocks};
use crate::chat::call_id;
use crate::error::ApiError;
use crate::fields::Fields;
use crate::formatter::{CollectedOutput, Events, ResponseFormatter, TokenUsage};
use crate::generation::{Finish, OutputToken};
use crate::reply::ReplySink;

/// The request fields that the response echoes.
pub(super) struct RequestEcho {
    fields: Map<String, Value>,
    /// The size of the request, of which the formatter keeps these fields and the input.
    bytes: usize,
}

pub(super) fn echoed_fields(fields: &Fields, is_stored: bool) -> RequestEcho {
    let defaults = [
        ("instructions", Value::Null),
        ("max_output_tokens", Value::Null),
        ("metadata", json!({})),
        ("parallel_tool_calls", true.into()),
        ("previous_response_id", Value::Null),
        ("reasoning", json!({"effort": null, "summary": null})),
        ("temperature", 1.0.into()),
        ("text", json!({"format": {"type": "text"}})),
        ("tool_choice", "auto".into()),
        ("tools", json!([])),
        ("top_p", 1.0.into()),
        ("truncation", "disabled".into()),
    ];
    let echoed =
        defaults.into_iter().map(|(name, value)| (name.to_owned(), fields.get(name).cloned().unwrap_or(value)));
    RequestEcho { fields: echoed.chain([("store".to_owned(), is_stored.into())]).collect(), bytes: fields.body_bytes() }
}

pub(super) struct ResponsesFormatter {
    id: String,
    created: u64,
    model: String,
    echo: RequestEcho,
    parser: OutputParser,
    blocks: ContentBlocks,
    items: Items,
    /// `None` if the response is not to be stored.
    entry: Option<PendingEntry>,
    storing: Option<BoxFuture<'static, ()>>,
    /// A response that is not streamed, once it is complete.
    concluded: Value,
}

/// Turns the changes of output blocks into events.
struct Items {
    origin: ResponseOrigin,
    toolbox: Toolbox,
    call_format: Option<ToolCallFormat>,
    /// One for each block.
    all: Vec<Item>,
    /// Number of events sent, which is the next `sequence_number`.
    sent: u64,
    /// The output was cut off by the token limit.
    truncated: bool,
}

/// What an output item has in addition to its block.
struct Item {
    id: String,
    /// The call ID and the tool of a tool call.
    call: Option<(String, Declared)>,
    status: &'static str,
}

impl Item {
    fn tool_kind(&self) -> Option<ToolKind> {
        self.call.as_ref().map(|(_, tool)| tool.kind)
    }

    fn json(&self, block: &ContentBlock) -> Value {
        let (id, status, text) = (&self.id, self.status, &block.content);
        let content = |part: Value| if status == "in_progress" { json!([]) } else { json!([part]) };
        let Some((call_id, tool)) = &self.call else {
            return if block.kind == BlockKind::Reasoning {
                let content = content(json!({"type": "reasoning_text", "text": text}));
                json!({"type": "reasoning", "id": id, "summary": [], "content": content, "status": status})
            } else {
                let content = content(text_part(text));
                json!({"type": "message", "id": id, "status": status, "role": "assistant", "content": content})
            };
        };
        let mut item = match tool.kind {
            ToolKind::Function => json!({"type": "function_call", "name": tool.name, "arguments": text}),
            ToolKind::Custom => json!({"type": "custom_tool_call", "name": tool.name, "input": custom_input(text)}),
            ToolKind::Search => {
                let arguments = serde_json::from_str(text).unwrap_or_else(|_| json!({}));
                json!({"type": "tool_search_call", "execution": "client", "arguments": arguments})
            }
        };
        (item["id"], item["call_id"], item["status"]) = (id.as_str().into(), call_id.as_str().into(), status.into());
        if let Some(namespace) = &tool.namespace {
            item["namespace"] = namespace.as_str().into();
        }
        item
    }
}

fn text_part(text: &str) -> Value {
    json!({"type": "output_text", "text": text, "annotations": [], "logprobs": []})
}

/// The event that most tokens cause.
#[derive(Serialize)]
struct Delta<'a> {
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_index: Option<usize>,
    delta: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    logprobs: Option<[(); 0]>,
    item_id: &'a str,
    output_index: usize,
    sequence_number: u64,
}

impl Items {
    fn delta(&mut self, delta: &str, output_index: usize, block: &ContentBlock, events: &mut Events) {
        let item = &self.all[output_index];
        let (kind, is_text) = match (&block.kind, item.tool_kind()) {
            (BlockKind::Text, _) => ("response.output_text.delta", true),
            (BlockKind::Reasoning, _) => ("response.reasoning_text.delta", true),
            (_, Some(ToolKind::Function)) => ("response.function_call_arguments.delta", false),
            _ => return,
        };
        let (content_index, logprobs) = is_text.then_some((0, [])).unzip();
        let (item_id, sequence_number) = (&*item.id, self.sent);
        events.named(kind, &Delta { kind, content_index, delta, logprobs, item_id, output_index, sequence_number });
        self.sent += 1;
    }

    fn frame(&mut self, kind: &str, mut event: Value, events: &mut Events) {
        event["type"] = format!("response.{kind}").into();
        event["sequence_number"] = self.sent.into();
        self.sent += 1;
        events.typed(&event);
    }

    fn start(&mut self, block: &ContentBlock) {
        let tool = if let BlockKind::ToolCall(name) = &block.kind { Some(self.toolbox.resolve(name)) } else { None };
        let prefix = match tool.as_ref().map(|tool| tool.kind) {
            Some(ToolKind::Function) => "fc",
            Some(ToolKind::Custom) => "ctc",
            Some(ToolKind::Search) => "tsc",
            None if block.kind == BlockKind::Reasoning => "rs",
            None => "msg",
        };
        let (item, call) = (self.origin.new_item_id(), rand::random());
        let call = tool.map(|tool| (call_id(self.call_format, call), tool));
        self.all.push(Item { id: format!("{prefix}_{item:032x}"), call, status: "in_progress" });
    }

    fn change(&mut self, change: &BlockChange, index: usize, block: &ContentBlock, events: &mut Events) {
        match change {
            BlockChange::Start => self.start(block),
            BlockChange::Delta(more) => return self.delta(more, index, block, events),
            BlockChange::Stop => self.all[index].status = if self.truncated { "incomplete" } else { "completed" },
        }
        let item = &self.all[index];
        let whole = |kind| (kind, json!({"output_index": index, "item": item.json(block)}));
        let inner = content_events(change, item, block).into_iter().map(|(kind, mut event)| {
            (event["item_id"], event["output_index"]) = (item.id.as_str().into(), index.into());
            (kind, event)
        });
        let added = (*change == BlockChange::Start).then(|| whole("output_item.added"));
        let done = (*change == BlockChange::Stop).then(|| whole("output_item.done"));
        let all: Vec<_> = added.into_iter().chain(inner).chain(done).collect();
        all.into_iter().for_each(|(kind, event)| self.frame(kind, event, events));
    }
}

/// The events at the start or the end of what is inside an item, each with its type.
fn content_events(change: &BlockChange, item: &Item, block: &ContentBlock) -> Vec<(&'static str, Value)> {
    let text = block.content.as_str();
    let part = |kind| (kind, json!({"content_index": 0, "part": text_part(text)}));
    let with = |kind, field: &str, text: &str| (kind, json!({"content_index": 0, field: text, "logprobs": []}));
    match (&block.kind, item.tool_kind(), change) {
        (BlockKind::Text, _, BlockChange::Start) => vec![part("content_part.added")],
        (BlockKind::Text, _, BlockChange::Stop) => {
            vec![with("output_text.done", "text", text), part("content_part.done")]
        }
        (BlockKind::Reasoning, _, BlockChange::Stop) => vec![with("reasoning_text.done", "text", text)],
        (_, Some(ToolKind::Function), BlockChange::Stop) => {
            let name = item.call.as_ref().map(|(_, tool)| &tool.name);
            vec![("function_call_arguments.done", json!({"name": name, "arguments": text}))]
        }
        // The input can be extracted only from complete arguments.
        (_, Some(ToolKind::Custom), BlockChange::Stop) => {
            let input = custom_input(text);
            vec![
                ("custom_tool_call_input.delta", json!({"delta": input})),
                ("custom_tool_call_input.done", json!({"input": input})),
            ]
        }
        _ => Vec::new(),
    }
}

impl ResponsesFormatter {
    pub(super) fn new(
        origin: ResponseOrigin,
        model: &Model,
        parser_config: &ParserConfig,
        toolbox: Toolbox,
        echo: RequestEcho,
        entry: Option<PendingEntry>,
    ) -> Self {
        let call_format = parser_config.call_format;
        Self {
            id: format!("resp_{:032x}", origin.id),
            created: origin.created,
            model: model.name.clone(),
            echo,
            parser: OutputParser::new(parser_config),
            blocks: ContentBlocks::default(),
            items: Items { origin, toolbox, call_format, all: Vec::new(), sent: 0, truncated: false },
            entry,
            storing: None,
            concluded: Value::Null,
        }
    }

    fn body(&self, status: &str, usage: Option<&TokenUsage>) -> Value {
        let output: Value = self.items.all.iter().zip(&self.blocks.all).map(|(item, block)| item.json(block)).collect();
        let mut body = json!({
            "id": self.id, "object": "response", "created_at": self.created, "status": status, "error": null,
            "incomplete_details": self.items.truncated.then(|| json!({"reason": "max_output_tokens"})),
            "model": self.model, "output": output,
            "usage": usage.map(|usage| json!({
                "input_tokens": usage.prompt_tokens,
                "input_tokens_details": {"cached_tokens": usage.cached_tokens, "cache_write_tokens": 0},
                "output_tokens": usage.completion_tokens,
                "output_tokens_details": {"reasoning_tokens": usage.reasoning_tokens},
                "total_tokens": usage.prompt_tokens + usage.completion_tokens,
            })),
        });
        if let Value::Object(body) = &mut body {
            body.extend(self.echo.fields.clone());
        }
        body
    }

    /// The finished response. It is stored before the client can learn that it has finished.
    fn complete(&mut self, usage: &TokenUsage) -> (&'static str, Value) {
        let status = if self.items.truncated { "incomplete" } else { "completed" };
        let response = self.body(status, Some(usage));
        self.storing = self.entry.take().map(|entry| Box::pin(entry.complete(&response)) as _);
        (status, response)
    }

    fn push(&mut self, parts: Vec<Part>, events: &mut Events) {
        self.blocks.push(parts, |change, index, block| self.items.change(&change, index, block, events));
    }

    /// Writes the events that begin the stream, unless they have been sent.
    fn open(&mut self, events: &mut Events) {
        if self.items.sent == 0 {
            self.report("created", events);
            self.report("in_progress", events);
        }
    }

    fn report(&mut self, kind: &str, events: &mut Events) {
        self.items.frame(kind, Value::from_iter([("response", self.body("in_progress", None))]), events);
    }
}

impl ResponseFormatter for ResponsesFormatter {
    fn repeated_bytes(&self) -> usize {
        self.echo.bytes
    }

    fn on_start(&mut self, _: usize, _: Option<&[TokenLogprobs]>, events: &mut Events) {
        self.open(events);
    }

    fn on_text(&mut self, _: usize, text: &str, _: &[OutputToken], events: &mut Events) {
        let parts = self.parser.push(text);
        self.push(parts, events);
    }

    fn on_finish(&mut self, _: usize, end: &Finish, events: &mut Events) {
        let parts = self.parser.finish(end.for_parser());
        self.push(parts, events);
        self.items.truncated = end.reason != "stop";
        self.blocks.end(&mut |change, index, block| self.items.change(&change, index, block, events));
    }

    fn on_done(&mut self, usage: &TokenUsage, events: &mut Events) {
        let (status, response) = self.complete(usage);
        self.items.frame(status, Value::from_iter([("response", response)]), events);
    }

    fn on_error(&mut self, error: &ApiError, events: &mut Events) {
        self.open(events);
        let mut response = self.body("failed", None);
        response["error"] =
            json!({"code": if error.status == 500 { "server_error" } else { error.code }, "message": error.message});
        self.items.frame("failed", Value::from_iter([("response", response)]), events);
    }

    /// Codex gives up on a stream without events, and an SSE comment does not count as one.
    fn on_idle(&mut self, events: &mut Events) {
        if self.items.sent == 0 { self.open(events) } else { self.report("in_progress", events) }
    }

    fn conclude(&mut self, output: &CollectedOutput) {
        output.replay(self);
        self.concluded = self.complete(&output.usage).1;
    }

    fn storing(&mut self) -> Option<BoxFuture<'static, ()>> {
        self.storing.take()
    }

    fn write(&mut self, output: &CollectedOutput, sink: &mut ReplySink) -> io::Result<()> {
        sink.object(&self.concluded, output.version.as_deref())
    }
}
