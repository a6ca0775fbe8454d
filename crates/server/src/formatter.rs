//! What an endpoint provides to write its responses, as one JSON object or as server-sent events.

use std::io;
use std::sync::Arc;

use distkv_model::sampler::TokenLogprobs;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde_json::Value;

use super::error::ApiError;
use super::generation::{Finish, LastText, OutputToken};
use super::reply::ReplySink;
use super::token_details::TokenDetails;

/// The `on_*` methods write the events of a stream.
pub(super) trait ResponseFormatter: Send {
    /// `None` if the endpoint returns no token details.
    fn details(&mut self) -> Option<&mut TokenDetails> {
        None
    }
    /// About how many bytes of the request the response repeats, besides the token details and the logprobs.
    fn repeated_bytes(&self) -> usize {
        0
    }
    /// Called before `on_start`, with what is known of the usage by then.
    fn on_prompt_usage(&mut self, _: &TokenUsage) {}
    /// Called before each event of a stream's choice, with the tokens of that choice so far.
    fn on_choice_usage(&mut self, _: TokenUsage) {}
    /// Called before a choice's first text.
    fn on_start(&mut self, choice: usize, prompt_logprobs: Option<&[TokenLogprobs]>, events: &mut Events);
    fn on_text(&mut self, choice: usize, text: &str, tokens: &[OutputToken], events: &mut Events);
    fn on_finish(&mut self, choice: usize, last: &LastText, end: &Finish, events: &mut Events);
    /// Called after all choices have finished.
    fn on_done(&mut self, usage: &TokenUsage, events: &mut Events);
    /// Called instead of `on_done` if the request fails mid-stream.
    fn on_error(&mut self, error: &ApiError, events: &mut Events) {
        events.data(&error.body());
    }
    /// Called when a stream has had no event for a while.
    fn on_idle(&mut self, events: &mut Events) {
        events.waiting();
    }
    /// Called instead of the `on_*` methods if the response is not streamed.
    fn conclude(&mut self, _: &CollectedOutput) {}
    /// Called after `on_done` or `conclude`. The response is sent when the future has resolved.
    fn storing(&mut self) -> Option<BoxFuture<'static, ()>> {
        None
    }
    /// Writes the response that has been concluded.
    fn write(&mut self, output: &CollectedOutput, sink: &mut ReplySink) -> io::Result<()>;
}

/// The whole output of a request.
pub(super) struct CollectedOutput {
    pub choices: Vec<ChoiceOutput>,
    pub usage: TokenUsage,
    /// The last version of the weights, if the engine has reported one.
    pub version: Option<Arc<str>>,
}

impl CollectedOutput {
    /// Gives the output to a `formatter` as a stream would, and discards the events.
    pub fn replay(&self, formatter: &mut impl ResponseFormatter) {
        for (index, choice) in self.choices.iter().enumerate() {
            formatter.on_text(index, &choice.text, &choice.tokens, &mut Events::default());
            formatter.on_finish(index, &LastText::default(), &choice.end, &mut Events::default());
        }
    }
}

#[derive(Default)]
pub(super) struct ChoiceOutput {
    pub prompt_logprobs: Option<Vec<TokenLogprobs>>,
    pub text: String,
    pub tokens: Vec<OutputToken>,
    pub end: Finish,
}

/// Token usage of a request.
#[derive(Clone, Copy, Default)]
pub(super) struct TokenUsage {
    pub prompt_tokens: usize,
    pub completion_tokens: usize,
    pub cached_tokens: usize,
    /// Part of `completion_tokens`.
    pub reasoning_tokens: usize,
}

/// Server-sent events that have not been sent yet.
#[derive(Default)]
pub(super) struct Events {
    sink: ReplySink,
    /// The version of the weights that the next events name.
    pub version: Option<Arc<str>>,
}

impl Events {
    /// `data` must be an object.
    pub fn data(&mut self, data: &impl Serialize) {
        self.sink.bytes.reserve(256);
        self.text("data: ");
        self.sink.object(data, self.version.as_deref()).expect("an event is an object, and is written to memory");
        self.text("\n\n");
    }

    pub fn named(&mut self, name: &str, data: &impl Serialize) {
        ["event: ", name, "\n"].into_iter().for_each(|text| self.text(text));
        self.data(data);
    }

    /// An event named after the `type` field of `data`.
    pub fn typed(&mut self, data: &Value) {
        self.named(data["type"].as_str().unwrap_or_default(), data);
    }

    /// A comment, which keeps a stream alive.
    pub fn waiting(&mut self) {
        self.text(": waiting\n\n");
    }

    pub fn text(&mut self, text: &str) {
        self.sink.bytes.extend_from_slice(text.as_bytes());
    }

    pub fn len(&self) -> usize {
        self.sink.bytes.len()
    }

    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.sink.bytes)
    }
}

/// A random ID in the style of the Responses and Messages APIs, e.g. `msg_…`.
pub(super) fn item_id(prefix: &str) -> String {
    format!("{prefix}_{:032x}", rand::random::<u128>())
}
