//! Writes the output as a completion, or as its chunks.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use distkv_model::sampler::TokenLogprobs;
use distkv_node::TextModel;
use distkv_node::model::Model;
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::TokenizedPrompt;
use crate::arrival::ResponseOrigin;
use crate::envelope::ReplyEnvelope;
use crate::formatter::{CollectedOutput, Events, ResponseFormatter, TokenUsage};
use crate::generation::{Finish, LastText, OutputToken};
use crate::reply::{LazyArray, Object, ReplySink};
use crate::request::{GenerationOptions, logprob_json, top_logprobs};
use crate::token_details::{Generated, Nulls, TokenDetails};
use crate::token_names::TokenNames;

const OBJECT: &str = "text_completion";
/// The fields that vLLM's replies have even if they are null.
const REPLY_FIELDS: [&str; 3] = ["kv_transfer_params", "ec_transfer_params", "metrics"];

#[derive(Serialize)]
struct Choice<'a, L, P> {
    index: usize,
    text: Joined<'a>,
    logprobs: Option<L>,
    finish_reason: Option<&'static str>,
    #[serde(flatten)]
    generated: &'a Generated,
    #[serde(flatten)]
    prompt: Option<P>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stop_reason: Option<Value>,
}

/// The echo and the output.
struct Joined<'a>(&'a str, &'a str);

impl Serialize for Joined<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{}{}", self.0, self.1))
    }
}

/// OpenAI's four parallel arrays.
#[derive(Serialize)]
struct Logprobs<A, B, C, D> {
    tokens: A,
    token_logprobs: B,
    top_logprobs: C,
    text_offset: D,
}

/// What a chunk or a whole choice has.
#[derive(Default)]
struct Content<'a> {
    /// It begins the choice, so it has the echo and the prompt's details.
    is_first: bool,
    prompt_logprobs: Option<&'a [TokenLogprobs]>,
    text: &'a str,
    /// `None` if the logprobs are null.
    tokens: Option<&'a [OutputToken]>,
    end: Option<&'a Finish>,
}

pub(super) struct CompletionFormatter {
    envelope: ReplyEnvelope,
    text: Arc<dyn TextModel>,
    /// Empty unless `echo` is set. Each has the number of its characters.
    echoed: Vec<(TokenizedPrompt, usize)>,
    n: usize,
    /// The number of top logprobs.
    logprobs: Option<u32>,
    details: TokenDetails,
    names: TokenNames,
}

impl CompletionFormatter {
    pub fn new(
        origin: ResponseOrigin,
        model: &Model,
        options: &GenerationOptions,
        echoed: Vec<TokenizedPrompt>,
    ) -> Self {
        let counted = |prompt: TokenizedPrompt| {
            let characters = prompt.text.chars().count();
            (prompt, characters)
        };
        Self {
            envelope: ReplyEnvelope::new("cmpl", origin, model, options),
            text: model.text.clone(),
            echoed: echoed.into_iter().map(counted).collect(),
            n: options.n,
            logprobs: options.sampling.logprobs,
            details: TokenDetails::new(options.details, options.n),
            names: options.token_names,
        }
    }

    fn chunk(&mut self, index: usize, content: Content, events: &mut Events) {
        let generated = self.details.take_generated(index, Nulls::ABSENT);
        events.data(&self.envelope.chunk(OBJECT, self.choice(index, content, &generated, Nulls::ABSENT), ()));
    }

    fn choice<'a>(
        &'a self,
        index: usize,
        Content { is_first, prompt_logprobs, text, tokens, end }: Content<'a>,
        generated: &'a Generated,
        nulls: Nulls,
    ) -> impl Serialize + 'a {
        let echo = self.echoed.get(index / self.n).filter(|_| is_first).map_or("", |(prompt, _)| &prompt.text);
        Choice {
            index,
            text: Joined(echo, text),
            logprobs: tokens.and_then(|tokens| self.logprobs(index, prompt_logprobs, tokens)),
            finish_reason: end.map(|end| end.reason),
            generated,
            prompt: is_first.then(|| self.details.of_prompt(index, prompt_logprobs, &*self.text, nulls)),
            stop_reason: end.map(Finish::stop_reason),
        }
    }

    fn logprobs<'a>(
        &'a self,
        choice: usize,
        scores: Option<&'a [TokenLogprobs]>,
        tokens: &'a [OutputToken],
    ) -> Option<impl Serialize + 'a> {
        let count = self.logprobs?;
        let echoed = self.echoed.get(choice / self.n);
        let base = echoed.map_or(0, |(_, characters)| *characters);
        // Each token with its offset and its logprobs. The first of a prompt has no context, so it has no logprobs.
        let all = move || {
            let of_prompt = echoed.zip(scores).into_iter().flat_map(|((prompt, _), scores)| {
                let tokens = prompt.tokens.iter().copied().zip(prompt.offsets.iter().copied());
                tokens.zip([None].into_iter().chain(scores.iter().map(Some)))
            });
            of_prompt.chain(tokens.iter().map(move |token| ((token.id, base + token.offset), Some(&token.logprobs))))
        };
        Some(Logprobs {
            tokens: LazyArray(move || all().map(|((id, _), _)| self.names.name(&*self.text, id))),
            token_logprobs: LazyArray(move || all().map(|(_, it)| it.map(|it| logprob_json(it.sampled)))),
            top_logprobs: LazyArray(move || all().map(move |((id, _), it)| it.map(|it| self.top(id, it, count)))),
            text_offset: LazyArray(move || all().map(|((_, offset), _)| offset)),
        })
    }

    fn top<'a>(&'a self, id: u32, logprobs: &'a TokenLogprobs, count: u32) -> impl Serialize + 'a {
        Object(move || {
            let mut seen = HashSet::with_capacity(count as usize + 1);
            top_logprobs(id, logprobs, count, true).map(move |(id, logprob)| {
                let name = self.names.name(&*self.text, id);
                // If two tokens have the same text, the less likely one is listed by ID.
                let name = if seen.insert(name.clone()) { name } else { TokenNames::Ids.name(&*self.text, id) };
                (name, logprob_json(logprob))
            })
        })
    }
}

impl ResponseFormatter for CompletionFormatter {
    fn details(&mut self) -> Option<&mut TokenDetails> {
        Some(&mut self.details)
    }

    fn repeated_bytes(&self) -> usize {
        self.n * self.echoed.iter().map(|(prompt, _)| prompt.text.len()).sum::<usize>()
    }

    fn on_choice_usage(&mut self, usage: TokenUsage) {
        self.envelope.choice_usage = usage;
    }

    fn on_start(&mut self, index: usize, prompt_logprobs: Option<&[TokenLogprobs]>, events: &mut Events) {
        let tokens = (!self.echoed.is_empty()).then_some(&[][..]);
        if tokens.is_some() || self.details.has_token_ids() {
            self.chunk(index, Content { is_first: true, prompt_logprobs, tokens, ..Content::default() }, events);
        }
    }

    fn on_text(&mut self, index: usize, text: &str, tokens: &[OutputToken], events: &mut Events) {
        self.chunk(index, Content { text, tokens: Some(tokens), ..Content::default() }, events);
    }

    fn on_finish(&mut self, index: usize, last: &LastText, end: &Finish, events: &mut Events) {
        let tokens = Some(&last.tokens[..]).filter(|tokens| !tokens.is_empty());
        self.chunk(index, Content { text: &last.text, tokens, end: Some(end), ..Content::default() }, events);
    }

    fn on_done(&mut self, usage: &TokenUsage, events: &mut Events) {
        self.envelope.done(OBJECT, usage, events);
    }

    fn write(
        &mut self,
        CollectedOutput { choices, usage, version }: &CollectedOutput,
        sink: &mut ReplySink,
    ) -> io::Result<()> {
        let nulls = Nulls::PRESENT;
        let generated = Vec::from_iter((0..choices.len()).map(|index| self.details.take_generated(index, nulls)));
        let whole = |index: usize| {
            let choice = &choices[index];
            let content = Content {
                is_first: true,
                prompt_logprobs: choice.prompt_logprobs.as_deref(),
                text: &choice.text,
                tokens: Some(&choice.tokens),
                end: Some(&choice.end),
            };
            self.choice(index, content, &generated[index], nulls)
        };
        let choices = LazyArray(|| (0..choices.len()).map(whole));
        sink.object(&self.envelope.whole(OBJECT, choices, *usage, nulls.of(&REPLY_FIELDS)), version.as_deref())
    }
}
