//! Writes the output as a response of the Responses API, or as its events.

use std::io;

use distkv_model::sampler::TokenLogprobs;
use distkv_node::model::Model;
use distkv_node::node::unix_time;
use distkv_text::parser::{OutputParser, ParserConfig, Part};
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde_json::{Value, json};

use super::echo::RequestEcho;
use super::items::{Items, OutputItem};
use super::locate::PendingEntry;
use super::store::StoredJson;
use super::text_tokens::TextTokens;
use super::tools::Toolbox;
use crate::arrival::ResponseOrigin;
use crate::blocks::ContentBlocks;
use crate::envelope::service_tier;
use crate::error::ApiError;
use crate::formatter::{CollectedOutput, Events, ResponseFormatter, TokenUsage};
use crate::generation::{Finish, LastText, OutputToken};
use crate::logprobs::LogprobWriter;
use crate::reply::ReplySink;
use crate::request::GenerationOptions;

#[derive(Serialize)]
struct ResponseBody<'a> {
    id: &'a str,
    object: &'static str,
    created_at: u64,
    completed_at: Option<u64>,
    status: &'static str,
    error: Option<Value>,
    incomplete_details: Option<Value>,
    model: &'a str,
    service_tier: &'static str,
    output: Vec<OutputItem<'a>>,
    usage: Option<Value>,
    #[serde(flatten)]
    echo: &'a RequestEcho,
}

#[derive(Serialize)]
struct ResponseEvent<'a> {
    response: ResponseBody<'a>,
}

pub(super) struct ResponsesFormatter {
    id: String,
    created_at: u64,
    completed_at: Option<u64>,
    model: String,
    service_tier: &'static str,
    echo: RequestEcho,
    parser: OutputParser,
    /// `None` if the request asks for no logprobs.
    text_tokens: Option<TextTokens>,
    blocks: ContentBlocks,
    items: Items,
    /// `None` if the response is not to be stored.
    entry: Option<PendingEntry>,
    storing: Option<BoxFuture<'static, ()>>,
}

impl ResponsesFormatter {
    pub(super) fn new(
        origin: ResponseOrigin,
        model: &Model,
        options: &GenerationOptions,
        parser_config: &ParserConfig,
        toolbox: Toolbox,
        echo: RequestEcho,
        entry: Option<PendingEntry>,
    ) -> Self {
        let logprobs = LogprobWriter::new(model, options);
        Self {
            id: format!("resp_{:032x}", origin.id),
            created_at: origin.created,
            completed_at: None,
            model: model.name.clone(),
            service_tier: service_tier(model),
            echo,
            parser: OutputParser::new(parser_config),
            text_tokens: logprobs.as_ref().map(|writer| TextTokens::new(writer.text.clone())),
            blocks: ContentBlocks::default(),
            items: Items::new(origin, toolbox, parser_config.call_format, logprobs),
            entry,
            storing: None,
        }
    }

    fn in_progress(&self) -> ResponseBody<'_> {
        ResponseBody {
            id: &self.id,
            object: "response",
            created_at: self.created_at,
            completed_at: self.completed_at,
            status: "in_progress",
            error: None,
            incomplete_details: self.items.truncated.then(|| json!({"reason": "max_output_tokens"})),
            model: &self.model,
            service_tier: self.service_tier,
            output: self.items.output(&self.blocks.all),
            usage: None,
            echo: &self.echo,
        }
    }

    fn finished(&self, usage: &TokenUsage) -> ResponseBody<'_> {
        let usage = json!({
            "input_tokens": usage.prompt_tokens,
            "input_tokens_details": {"cached_tokens": usage.cached_tokens, "cache_write_tokens": 0},
            "output_tokens": usage.completion_tokens,
            "output_tokens_details": {"reasoning_tokens": usage.reasoning_tokens},
            "total_tokens": usage.prompt_tokens + usage.completion_tokens,
        });
        let status = if self.items.truncated { "incomplete" } else { "completed" };
        ResponseBody { status, usage: Some(usage), ..self.in_progress() }
    }

    /// The response is stored before the client can learn that it has finished.
    fn complete(&mut self, usage: &TokenUsage) {
        self.completed_at = (!self.items.truncated).then(unix_time);
        let Some(entry) = self.entry.take() else { return };
        let response = self.finished(usage);
        let output = response.output.iter().map(|item| (item.id.to_owned(), StoredJson::of(item))).collect();
        let storing = entry.complete(self.id.clone(), output, StoredJson::of(&response));
        self.storing = Some(Box::pin(storing));
    }

    fn push(&mut self, parts: Vec<Part>, events: &mut Events) {
        if let Some(tokens) = &mut self.text_tokens {
            self.items.text_tokens = tokens.take_for(&parts);
        }
        self.blocks.push(parts, |change, index, block| self.items.change(&change, index, block, events));
    }

    fn send(&mut self, kind: &'static str, response: impl FnOnce(&Self) -> ResponseBody<'_>, events: &mut Events) {
        let mut numbers = std::mem::take(&mut self.items.numbers);
        numbers.send(kind, ResponseEvent { response: response(self) }, events);
        self.items.numbers = numbers;
    }

    /// Writes the events that begin the stream, unless they have been sent.
    fn open(&mut self, events: &mut Events) {
        if self.items.numbers.sent == 0 {
            self.send("response.created", Self::in_progress, events);
            self.send("response.in_progress", Self::in_progress, events);
        }
    }
}

impl ResponseFormatter for ResponsesFormatter {
    fn repeated_bytes(&self) -> usize {
        self.echo.bytes
    }

    fn on_start(&mut self, _: usize, _: Option<&[TokenLogprobs]>, events: &mut Events) {
        self.open(events);
    }

    /// With logprobs, the parser gets one token at a time, which shows the tokens that it returns as text.
    fn on_text(&mut self, _: usize, mut text: &str, tokens: &[OutputToken], events: &mut Events) {
        for index in 0..tokens.len().max(1) {
            let piece = match &mut self.text_tokens {
                Some(text_tokens) => {
                    tokens.get(index).into_iter().for_each(|token| text_tokens.add(token));
                    text_tokens.take_piece(&mut text, tokens.get(index + 1))
                }
                None => std::mem::take(&mut text),
            };
            let parts = self.parser.push(piece);
            self.push(parts, events);
        }
    }

    fn on_finish(&mut self, choice: usize, last: &LastText, end: &Finish, events: &mut Events) {
        self.on_text(choice, &last.text, &last.tokens, events);
        let parts = self.parser.finish(end.for_parser());
        self.push(parts, events);
        self.items.truncated = end.reason != "stop";
        self.blocks.end(&mut |change, index, block| self.items.change(&change, index, block, events));
    }

    fn on_done(&mut self, usage: &TokenUsage, events: &mut Events) {
        self.complete(usage);
        let kind = if self.items.truncated { "response.incomplete" } else { "response.completed" };
        self.send(kind, |this| this.finished(usage), events);
    }

    fn on_error(&mut self, error: &ApiError, events: &mut Events) {
        self.open(events);
        let code = if error.status == 500 { "server_error" } else { error.code };
        let error = Some(json!({"code": code, "message": error.message}));
        self.send("response.failed", |this| ResponseBody { status: "failed", error, ..this.in_progress() }, events);
    }

    /// Codex gives up on a stream without events, and an SSE comment does not count as one.
    fn on_idle(&mut self, events: &mut Events) {
        match self.items.numbers.sent {
            0 => self.open(events),
            _ => self.send("response.in_progress", Self::in_progress, events),
        }
    }

    fn conclude(&mut self, output: &CollectedOutput) {
        output.replay(self);
        self.complete(&output.usage);
    }

    fn storing(&mut self) -> Option<BoxFuture<'static, ()>> {
        self.storing.take()
    }

    fn write(&mut self, output: &CollectedOutput, sink: &mut ReplySink) -> io::Result<()> {
        sink.object(&self.finished(&output.usage), output.version.as_deref())
    }
}
