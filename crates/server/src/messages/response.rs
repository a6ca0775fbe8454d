//! Writes the output as the content blocks and events of the Messages API.

use std::io;

use distkv_model::sampler::TokenLogprobs;
use distkv_node::model::Model;
use distkv_text::parser::{End, OutputParser, ParserConfig, Part};
use serde::Serialize;
use serde_json::{Value, json};

use super::error_body;
use crate::blocks::{BlockChange, BlockKind, ContentBlock, ContentBlocks};
use crate::chat::call_id;
use crate::error::ApiError;
use crate::formatter::{CollectedOutput, Events, ResponseFormatter, TokenUsage, item_id};
use crate::generation::{Finish, LastText, OutputToken};
use crate::reply::ReplySink;

#[derive(Serialize)]
#[serde(tag = "type", rename = "content_block_delta")]
struct DeltaEvent {
    index: usize,
    delta: Delta,
}

#[derive(Serialize)]
#[serde(tag = "type")]
enum Delta {
    #[serde(rename = "text_delta")]
    Text { text: String },
    #[serde(rename = "thinking_delta")]
    Thinking { thinking: String },
    #[serde(rename = "input_json_delta")]
    Input { partial_json: String },
}

pub(super) struct MessagesFormatter {
    id: String,
    model: String,
    parser: OutputParser,
    parser_config: ParserConfig,
    blocks: ContentBlocks,
    /// Tool call ID of each block; empty for other kinds of block.
    ids: Vec<String>,
    /// The request's limit, which the context window may undercut.
    max_tokens: Option<usize>,
    /// The usage before the first token.
    prompt_usage: TokenUsage,
    end: Finish,
}

impl MessagesFormatter {
    pub(super) fn new(model: &Model, parser_config: &ParserConfig, max_tokens: Option<usize>) -> Self {
        Self {
            id: item_id("msg"),
            model: model.name.clone(),
            parser: OutputParser::new(parser_config),
            parser_config: parser_config.clone(),
            blocks: ContentBlocks::default(),
            ids: Vec::new(),
            max_tokens,
            prompt_usage: TokenUsage::default(),
            end: Finish::default(),
        }
    }

    fn body(&self, content: Vec<Value>, reason: Option<&str>, usage: &TokenUsage) -> Value {
        json!({
            "id": self.id, "type": "message", "role": "assistant", "model": self.model, "content": content,
            "stop_reason": reason, "stop_sequence": self.end.stop,
            "usage": {
                "input_tokens": usage.prompt_tokens - usage.cached_tokens,
                "cache_read_input_tokens": usage.cached_tokens, "cache_creation_input_tokens": 0,
                "output_tokens": usage.completion_tokens,
                "output_tokens_details": {"thinking_tokens": usage.reasoning_tokens},
            },
        })
    }

    fn parts(&mut self, parts: Vec<Part>, end: bool, events: &mut Events) {
        let ids = &mut self.ids;
        let format = self.parser_config.call_format;
        let mut on_change = |change: BlockChange, index: usize, block: &ContentBlock| {
            let event = match change {
                BlockChange::Start => {
                    ids.push(if matches!(block.kind, BlockKind::ToolCall(_)) {
                        call_id(format, rand::random())
                    } else {
                        String::new()
                    });
                    json!({"type": "content_block_start", "index": index, "content_block": content(block, &ids[index], "", true)})
                }
                BlockChange::Delta(more) => {
                    let delta = match block.kind {
                        BlockKind::Text => Delta::Text { text: more },
                        BlockKind::Reasoning => Delta::Thinking { thinking: more },
                        BlockKind::ToolCall(_) => Delta::Input { partial_json: more },
                    };
                    return events.named("content_block_delta", &DeltaEvent { index, delta });
                }
                BlockChange::Stop => json!({"type": "content_block_stop", "index": index}),
            };
            events.typed(&event);
        };
        self.blocks.push(parts, &mut on_change);
        if end {
            self.blocks.end(&mut on_change);
        }
    }

    fn reason(&self, usage: &TokenUsage) -> &'static str {
        match self.end.reason {
            "length" if self.max_tokens.is_none_or(|limit| usage.completion_tokens < limit) => {
                "model_context_window_exceeded"
            }
            "length" => "max_tokens",
            "abort" => "pause_turn",
            _ if self.end.stop.is_some() => "stop_sequence",
            _ if self.blocks.has_call() => "tool_use",
            _ => "end_turn",
        }
    }
}

/// The content block of `block`, with this `text`. Arguments that are cut off become an empty object, and others that are not
/// valid are wrapped as Anthropic recommends, so that no tool runs without them.
fn content(block: &ContentBlock, id: &str, text: &str, is_cut: bool) -> Value {
    match &block.kind {
        BlockKind::Text => json!({"type": "text", "text": text}),
        BlockKind::Reasoning => json!({"type": "thinking", "thinking": text, "signature": ""}),
        BlockKind::ToolCall(name) => {
            let input = serde_json::from_str(text)
                .unwrap_or_else(|_| if is_cut { json!({}) } else { json!({"INVALID_JSON": text}) });
            json!({"type": "tool_use", "id": id, "name": name, "input": input})
        }
    }
}

impl ResponseFormatter for MessagesFormatter {
    fn on_prompt_usage(&mut self, usage: &TokenUsage) {
        self.prompt_usage = *usage;
    }

    fn on_start(&mut self, _: usize, _: Option<&[TokenLogprobs]>, events: &mut Events) {
        events.typed(&json!({"type": "message_start", "message": self.body(Vec::new(), None, &self.prompt_usage)}));
    }

    fn on_text(&mut self, _: usize, text: &str, _: &[OutputToken], events: &mut Events) {
        let parts = self.parser.push(text);
        self.parts(parts, false, events);
    }

    fn on_finish(&mut self, choice: usize, last: &LastText, end: &Finish, events: &mut Events) {
        self.on_text(choice, &last.text, &last.tokens, events);
        let parts = self.parser.finish(end.for_parser());
        self.parts(parts, true, events);
        self.end = end.clone();
    }

    fn on_done(&mut self, usage: &TokenUsage, events: &mut Events) {
        let delta = json!({"stop_reason": self.reason(usage), "stop_sequence": self.end.stop});
        let usage = self.body(Vec::new(), None, usage)["usage"].take();
        events.typed(&json!({"type": "message_delta", "delta": delta, "usage": usage}));
        events.typed(&json!({"type": "message_stop"}));
    }

    fn on_error(&mut self, error: &ApiError, events: &mut Events) {
        events.typed(&error_body(error));
    }

    fn on_idle(&mut self, events: &mut Events) {
        events.typed(&json!({"type": "ping"}));
    }

    fn write(&mut self, output: &CollectedOutput, sink: &mut ReplySink) -> io::Result<()> {
        output.replay(self);
        let is_cut = self.end.for_parser() == End::Cut;
        let content = self
            .blocks
            .all
            .iter()
            .zip(&self.ids)
            .map(|(block, id)| content(block, id, &block.content, is_cut))
            .collect();
        sink.object(&self.body(content, Some(self.reason(&output.usage)), &output.usage), output.version.as_deref())
    }
}
