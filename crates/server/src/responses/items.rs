//! The output items of the Responses API, and the events that build them.

use distkv_text::parser::ToolCallFormat;
use serde::Serialize;
use serde_json::{Value, json};

use super::built_in::{BuiltIn, BuiltInCall};
use super::tools::{Declared, ToolKind, Toolbox, custom_input};
use crate::arrival::ResponseOrigin;
use crate::blocks::{BlockChange, BlockKind, ContentBlock};
use crate::chat::call_id;
use crate::formatter::Events;
use crate::generation::OutputToken;
use crate::logprobs::{LogprobList, LogprobWriter};

/// Numbers the events of a stream.
#[derive(Default)]
pub(super) struct EventNumbers {
    pub sent: u64,
}

#[derive(Serialize)]
struct NumberedEvent<B> {
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(flatten)]
    body: B,
    sequence_number: u64,
}

impl EventNumbers {
    pub fn send(&mut self, kind: &'static str, body: impl Serialize, events: &mut Events) {
        events.named(kind, &NumberedEvent { kind, body, sequence_number: self.sent });
        self.sent += 1;
    }
}

#[derive(Serialize)]
struct ItemEvent<'a> {
    output_index: usize,
    item: OutputItem<'a>,
}

/// An event about what is inside an item.
#[derive(Clone, Copy, Default, Serialize)]
struct ContentEvent<'a> {
    item_id: &'a str,
    output_index: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_index: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delta: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    logprobs: Option<LogprobList<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    part: Option<ItemPart<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    arguments: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    input: Option<&'a str>,
}

#[derive(Clone, Copy, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum ItemPart<'a> {
    OutputText { text: &'a str, annotations: [(); 0], logprobs: LogprobList<'a> },
    ReasoningText { text: &'a str },
}

#[derive(Serialize)]
pub(super) struct OutputItem<'a> {
    #[serde(flatten)]
    body: ItemBody<'a>,
    pub id: &'a str,
    status: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    call_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<&'a str>,
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum ItemBody<'a> {
    Reasoning {
        summary: [(); 0],
        content: Vec<ItemPart<'a>>,
    },
    Message {
        role: &'static str,
        content: Vec<ItemPart<'a>>,
    },
    FunctionCall {
        name: &'a str,
        arguments: &'a str,
    },
    CustomToolCall {
        name: &'a str,
        input: String,
    },
    ToolSearchCall {
        execution: &'static str,
        arguments: Value,
    },
    #[serde(untagged)]
    BuiltIn(BuiltInCall),
}

/// What an output item has in addition to its block.
struct Item {
    id: String,
    call: Option<ItemCall>,
    status: &'static str,
    /// The tokens of its text, if the request asks for logprobs.
    tokens: Vec<OutputToken>,
}

struct ItemCall {
    id: String,
    tool: Declared,
}

impl Item {
    fn part<'a>(&'a self, block: &'a ContentBlock, writer: Option<&'a LogprobWriter>) -> ItemPart<'a> {
        let text = &block.content;
        match block.kind {
            BlockKind::Reasoning => ItemPart::ReasoningText { text },
            _ => ItemPart::OutputText { text, annotations: [], logprobs: LogprobList { writer, tokens: &self.tokens } },
        }
    }

    fn output<'a>(&'a self, block: &'a ContentBlock, writer: Option<&'a LogprobWriter>) -> OutputItem<'a> {
        let text = block.content.as_str();
        let content = Vec::from_iter((self.status != "in_progress").then(|| self.part(block, writer)));
        let tool = self.call.as_ref().map(|call| &call.tool);
        let body = match tool.map(|tool| (tool.kind, tool.name.as_str())) {
            None if block.kind == BlockKind::Reasoning => ItemBody::Reasoning { summary: [], content },
            None => ItemBody::Message { role: "assistant", content },
            Some((ToolKind::Function, name)) => ItemBody::FunctionCall { name, arguments: text },
            Some((ToolKind::Custom, name)) => ItemBody::CustomToolCall { name, input: custom_input(text) },
            Some((ToolKind::Search, _)) => {
                let arguments = serde_json::from_str(text).unwrap_or_else(|_| json!({}));
                ItemBody::ToolSearchCall { execution: "client", arguments }
            }
            Some((ToolKind::BuiltIn(tool), _)) => ItemBody::BuiltIn(tool.call(text)),
        };
        OutputItem {
            body,
            id: &self.id,
            status: self.status,
            call_id: self.call.as_ref().map(|call| call.id.as_str()),
            namespace: tool.and_then(|tool| tool.namespace.as_deref()),
        }
    }
}

/// Turns the changes of output blocks into items and events.
pub(super) struct Items {
    origin: ResponseOrigin,
    toolbox: Toolbox,
    call_format: Option<ToolCallFormat>,
    logprobs: Option<LogprobWriter>,
    /// One for each block.
    all: Vec<Item>,
    pub numbers: EventNumbers,
    /// The tokens of the next text.
    pub text_tokens: Vec<OutputToken>,
    /// The output was cut off by the token limit.
    pub truncated: bool,
}

impl Items {
    pub fn new(
        origin: ResponseOrigin,
        toolbox: Toolbox,
        call_format: Option<ToolCallFormat>,
        logprobs: Option<LogprobWriter>,
    ) -> Self {
        Self {
            origin,
            toolbox,
            call_format,
            logprobs,
            all: Vec::new(),
            numbers: EventNumbers::default(),
            text_tokens: Vec::new(),
            truncated: false,
        }
    }

    pub fn output<'a>(&'a self, blocks: &'a [ContentBlock]) -> Vec<OutputItem<'a>> {
        self.all.iter().zip(blocks).map(|(item, block)| item.output(block, self.logprobs.as_ref())).collect()
    }

    pub fn change(&mut self, change: &BlockChange, index: usize, block: &ContentBlock, events: &mut Events) {
        match change {
            BlockChange::Start => self.start(index, block, events),
            BlockChange::Delta(more) => self.delta(more, index, block, events),
            BlockChange::Stop => self.stop(index, block, events),
        }
    }

    fn new_item(&self, block: &ContentBlock) -> Item {
        let tool = if let BlockKind::ToolCall(name) = &block.kind { Some(self.toolbox.resolve(name)) } else { None };
        let prefix = match tool.as_ref().map(|tool| tool.kind) {
            Some(ToolKind::Function | ToolKind::BuiltIn(_)) => "fc",
            Some(ToolKind::Custom) => "ctc",
            Some(ToolKind::Search) => "tsc",
            None if block.kind == BlockKind::Reasoning => "rs",
            None => "msg",
        };
        Item {
            id: format!("{prefix}_{:032x}", self.origin.new_item_id()),
            call: tool.map(|tool| ItemCall { id: call_id(self.call_format, rand::random()), tool }),
            status: "in_progress",
            tokens: Vec::new(),
        }
    }

    fn start(&mut self, output_index: usize, block: &ContentBlock, events: &mut Events) {
        self.all.push(self.new_item(block));
        let item = &self.all[output_index];
        let added = ItemEvent { output_index, item: item.output(block, None) };
        self.numbers.send("response.output_item.added", added, events);
        if block.kind == BlockKind::Text {
            let part = Some(item.part(block, None));
            let event =
                ContentEvent { item_id: &item.id, output_index, content_index: Some(0), part, ..Default::default() };
            self.numbers.send("response.content_part.added", event, events);
        }
    }

    fn delta(&mut self, delta: &str, output_index: usize, block: &ContentBlock, events: &mut Events) {
        let item = &mut self.all[output_index];
        let earlier = item.tokens.len();
        if block.kind == BlockKind::Text {
            item.tokens.append(&mut self.text_tokens);
        }
        let event = ContentEvent { item_id: &item.id, output_index, delta: Some(delta), ..Default::default() };
        let logprobs = Some(LogprobList { writer: self.logprobs.as_ref(), tokens: &item.tokens[earlier..] });
        let of_text = ContentEvent { content_index: Some(0), logprobs, ..event };
        match (&block.kind, item.call.as_ref().map(|call| call.tool.kind)) {
            (BlockKind::Text, _) => self.numbers.send("response.output_text.delta", of_text, events),
            (BlockKind::Reasoning, _) => self.numbers.send("response.reasoning_text.delta", of_text, events),
            (_, Some(ToolKind::Function)) => self.numbers.send("response.function_call_arguments.delta", event, events),
            _ => {}
        }
    }

    fn stop(&mut self, output_index: usize, block: &ContentBlock, events: &mut Events) {
        let item = &mut self.all[output_index];
        item.status = match item.call.as_ref().map(|call| call.tool.kind) {
            _ if !self.truncated => "completed",
            // The API has no other status for it.
            Some(ToolKind::BuiltIn(BuiltIn::ApplyPatch)) => "in_progress",
            _ => "incomplete",
        };
        let item = &self.all[output_index];
        let writer = self.logprobs.as_ref();
        let text = Some(block.content.as_str());
        let event = ContentEvent { item_id: &item.id, output_index, ..Default::default() };
        let of_part = ContentEvent { content_index: Some(0), ..event };
        let of_text = ContentEvent { text, logprobs: Some(LogprobList { writer, tokens: &item.tokens }), ..of_part };
        let mut send = |kind, event: ContentEvent<'_>| self.numbers.send(kind, event, events);
        match (&block.kind, item.call.as_ref().map(|call| &call.tool)) {
            (BlockKind::Text, _) => {
                send("response.output_text.done", of_text);
                send("response.content_part.done", ContentEvent { part: Some(item.part(block, writer)), ..of_part });
            }
            (BlockKind::Reasoning, _) => send("response.reasoning_text.done", of_text),
            (_, Some(Declared { kind: ToolKind::Function, name, .. })) => {
                send(
                    "response.function_call_arguments.done",
                    ContentEvent { name: Some(name), arguments: text, ..event },
                );
            }
            // The input can be extracted only from complete arguments.
            (_, Some(Declared { kind: ToolKind::Custom, .. })) => {
                let input = custom_input(&block.content);
                send("response.custom_tool_call_input.delta", ContentEvent { delta: Some(&input), ..event });
                send("response.custom_tool_call_input.done", ContentEvent { input: Some(&input), ..event });
            }
            _ => {}
        }
        let done = ItemEvent { output_index, item: item.output(block, writer) };
        self.numbers.send("response.output_item.done", done, events);
    }
}
