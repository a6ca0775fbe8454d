//! Turns texts and pairs of texts into a model's inputs, and truncates them as vLLM does.

use std::sync::{Arc, OnceLock};

use anyhow::Context;
use distkv_error::model::ModelError;
use distkv_kv::name::Salt;
use distkv_model::encoder::Input;
use distkv_model::load::{EmbeddingConfig, PairFormat};
use distkv_node::TextModel;
use distkv_node::budget::Reservation;
use distkv_node::dispatch::work::TokenizedRequest;
use distkv_node::model::Model;
use distkv_text::chat::{Chat, Ending};
use distkv_text::tokenizer::{Joined, Purpose, Tokenizer};
use futures_util::future::try_join_all;
use serde_json::{Map, Value, json};

use crate::conversation::{check_trust, variables};
use crate::error::{ApiError, tokenize_error};
use crate::fields::Fields;
use crate::offload::{ClientWatch, for_client};
use crate::truncation::{Truncation, TruncationSide};
use crate::{completions, unsupported};

/// Less text than this takes less time to tokenize than a handoff to the blocking pool.
const MAX_INLINE_BYTES: usize = 256;
/// Each thread that tokenizes for a request gets at least this much text.
const MIN_BYTES_PER_THREAD: usize = 4 << 10;
const MAX_THREADS: usize = 16;
/// To find the first tokens of a long text, this many bytes are tokenized for each at first.
const BYTES_PER_TOKEN: usize = 8;
/// Cutting a text changes fewer tokens than this next to the cut.
const MARGIN_TOKENS: usize = 128;

/// What becomes one input. The numbers are limits on the tokens of each text.
pub(crate) enum InputSource {
    Tokens(Vec<u32>),
    Text(String, Option<usize>),
    Pair([(Arc<str>, Option<usize>); 2]),
}

impl From<completions::GivenInput> for InputSource {
    fn from(input: completions::GivenInput) -> Self {
        match input {
            completions::GivenInput::Text(text) => Self::Text(text, None),
            completions::GivenInput::Tokens(tokens) => Self::Tokens(tokens),
        }
    }
}

impl InputSource {
    fn bytes(&self) -> usize {
        match self {
            Self::Tokens(_) => 0,
            Self::Text(text, _) => text.len(),
            Self::Pair([(query, _), (document, _)]) => query.len() + document.len(),
        }
    }
}

/// How the inputs of one request are tokenized.
pub(crate) struct Tokenizing {
    model: Arc<Model>,
    config: EmbeddingConfig,
    /// The field that errors name.
    field: &'static str,
    /// The most tokens of an input.
    limit: usize,
    /// Inputs are truncated to this length.
    keep: Option<usize>,
    side: Option<TruncationSide>,
    add_special: bool,
    salt: Salt,
    pairs: PairFormat,
    /// Replaces the template of pairs.
    template: Option<String>,
    variables: Map<String, Value>,
    pub checkpoint: ClientWatch,
    /// It lasts until the texts are tokenized, even if the client disconnects.
    _reservation: Arc<Reservation>,
}

impl Tokenizing {
    /// `field` has the texts.
    pub fn read(
        fields: &Fields,
        field: &'static str,
        model: &Arc<Model>,
        work: &TokenizedRequest,
    ) -> Result<Self, ApiError> {
        let mut config = model.embedding.clone().unwrap_or_default();
        let limit = model.max_len.min(config.max_tokens.unwrap_or(usize::MAX));
        let truncation = Truncation::read(fields, model.pooler.truncate_prompt_tokens, limit, limit)?;
        unsupported::reject(fields, unsupported::POOLING)?;
        if let Some(name) = fields.string("prompt_name")? {
            let unknown = || {
                let names = Vec::from_iter(config.prompts.keys());
                ApiError::field("prompt_name", format!("`prompt_name` must be one of the model's prompts, {names:?}"))
            };
            config.prompt = config.prompts.get(name).ok_or_else(unknown)?.clone();
        }
        Ok(Self {
            model: model.clone(),
            config,
            field,
            limit,
            keep: truncation.map(|it| it.keep),
            side: truncation.and_then(|it| it.side),
            pairs: model.pooler.pairs,
            template: None,
            add_special: fields.bool("add_special_tokens")?.unwrap_or(true),
            salt: work.salts.of(model.separation),
            variables: Map::new(),
            checkpoint: ClientWatch::default(),
            _reservation: fields.reservation(),
        })
    }

    /// Reads the fields for the template of pairs.
    pub fn read_template(&mut self, fields: &Fields) -> Result<(), ApiError> {
        self.variables = variables(fields, Default::default())?;
        if let Some(instruction) = fields.string("instruction")? {
            self.variables.entry("instruction").or_insert_with(|| instruction.into());
        }
        let Some(template) = fields.string("chat_template")?.filter(|it| !it.is_empty()) else { return Ok(()) };
        if self.config.classifier.is_none() {
            return Err(ApiError::unsupported("chat_template", "this model embeds each text by itself"));
        }
        check_trust(self.text())?;
        self.pairs = PairFormat::Template(Ending::Message);
        self.template = Some(template.into());
        Ok(())
    }

    /// Uses several threads for much text.
    pub async fn inputs(self, sources: Vec<InputSource>) -> Result<Vec<Input>, ApiError> {
        static CORES: OnceLock<usize> = OnceLock::new();
        let bytes: usize = sources.iter().map(InputSource::bytes).sum();
        let has_template = self.config.chat.is_some() || matches!(self.pairs, PairFormat::Template(_));
        if bytes + sources.len() * (self.config.prompt.len() + 1) <= MAX_INLINE_BYTES && !has_template {
            return self.each(sources);
        }
        let cores = CORES.get_or_init(|| std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS));
        let share = sources.len().div_ceil((bytes / MIN_BYTES_PER_THREAD).clamp(1, *cores));
        let _waiting = self.checkpoint.guard();
        let tokenizing = Arc::new(self);
        let mut sources = sources.into_iter();
        let mut parts = Vec::new();
        while sources.len() > 0 {
            let tokenizing = tokenizing.clone();
            let part = sources.by_ref().take(share).collect();
            parts.push(for_client(move |_| tokenizing.each(part)));
        }
        Ok(try_join_all(parts).await?.into_iter().flatten().collect())
    }

    pub fn purpose(&self) -> Purpose<'_> {
        // A text that will be truncated may have any length.
        if self.keep.is_some() {
            self.model.counting(self.salt, &self.checkpoint)
        } else {
            Purpose::Prompt { context: self.limit, salt: self.salt }
        }
    }

    pub fn each(&self, sources: Vec<InputSource>) -> Result<Vec<Input>, ApiError> {
        let Self { field, limit, .. } = *self;
        let failed = |error: anyhow::Error| match error.downcast_ref() {
            Some(ModelError::TooManyTokens { estimate, .. }) => self.too_long(format_args!(
                "prompt is too long: {estimate} tokens > {limit} maximum, as estimated from its beginning"
            )),
            _ => tokenize_error(field, &error),
        };
        let prompt_tokens = self.unpooled_tokens().map_err(failed)?;
        let input =
            |source| {
                self.checkpoint.pass()?;
                let input = match source {
                    InputSource::Tokens(tokens) => Ok(self.sliced(Joined { tokens, second_segment: None })),
                    InputSource::Text(text, limit) => {
                        self.single(&text, limit).map(|input| Input { prompt_tokens, ..input })
                    }
                    InputSource::Pair(texts) => self.pair(texts.each_ref().map(|(text, limit)| (&**text, *limit))),
                };
                match input.map_err(failed)? {
                    Input { tokens, .. } if tokens.is_empty() => {
                        Err(ApiError::field(field, format!("an entry of `{field}` is empty")))
                    }
                    Input { tokens, .. } if tokens.len() > limit => Err(self
                        .too_long(format_args!("an input has {} tokens; the model's limit is {limit}", tokens.len()))),
                    input => Ok(Input { prompt_tokens: input.prompt_tokens.min(input.tokens.len() - 1), ..input }),
                }
            };
        sources.into_iter().map(input).collect()
    }

    pub fn too_long(&self, cause: std::fmt::Arguments<'_>) -> ApiError {
        let advice =
            "set `truncate_prompt_tokens` to -1 to truncate it, in the request or in the node's --pooler-config";
        ApiError::too_long(format!("{cause}; {advice}"), self.field)
    }

    /// The tokens at the beginning of each text that pooling leaves out.
    fn unpooled_tokens(&self) -> anyhow::Result<usize> {
        match self.config.pooling.include_prompt || self.config.prompt.is_empty() {
            true => Ok(0),
            false => Ok(self.tokenizer()?.prompt_tokens(&self.config.prompt)?),
        }
    }

    fn single(&self, text: &str, limit: Option<usize>) -> anyhow::Result<Input> {
        if self.config.chat.is_some() {
            let render = |[text]: [String; 1]| {
                let chat = self.config.conversation(&text).unwrap_or_default();
                Ok(self.text().prompt(&chat, None, false, self.purpose())?.tokens)
            };
            return Ok(Input { tokens: self.fitted([(text, limit)], 0, render)?, ..Input::default() });
        }
        let prompt = &self.config.prompt;
        let text = if prompt.is_empty() { text } else { &(prompt.clone() + text) };
        if limit.is_none() && self.keep.is_none() {
            let tokens = self.text().encode_for(self.purpose(), text, self.add_special)?;
            return Ok(Input { tokens, ..Input::default() });
        }
        let limit = limit.map(|limit| self.text().encode(prompt, false).map(|prompt| prompt.len() + limit));
        self.enclosed(self.bare(text, limit.transpose()?)?)
    }

    fn pair(&self, texts: [(&str, Option<usize>); 2]) -> anyhow::Result<Input> {
        let [(query, query_limit), (document, document_limit)] = texts;
        if let PairFormat::Template(ending) = self.pairs {
            let render = |[query, document]: [String; 2]| {
                let messages =
                    vec![json!({"role": "query", "content": query}), json!({"role": "document", "content": document})];
                let chat = Chat { messages, variables: self.variables.clone(), ending, ..Chat::default() };
                Ok(self.text().prompt(&chat, self.template.as_deref(), false, self.purpose())?.tokens)
            };
            let added = if self.add_special { self.tokenizer()?.added_tokens(false) } else { 0 };
            return self.enclosed(self.fitted(texts, added, render)?);
        }
        if self.pairs == PairFormat::Concatenated {
            let query = self.shortened(query, query_limit)?;
            let document = self.shortened(document, document_limit)?;
            return self.enclosed(self.bare(&(query + &document), None)?);
        }
        let query = self.bare(query, query_limit)?;
        let mut document = self.bare(document, document_limit)?;
        let added = if self.add_special { self.tokenizer()?.added_tokens(true) } else { 0 };
        // With an explicit side, the pair is cut as a whole. Otherwise its longer text is.
        let keep = self.keep.filter(|keep| self.side.is_none() && *keep > added);
        let spare = keep.filter(|_| document_limit.is_some()).and_then(|keep| keep.checked_sub(query.len() + added));
        if let Some(spare) = spare.filter(|spare| *spare > 0) {
            document.truncate(spare);
        }
        if self.add_special {
            return Ok(self.sliced(self.tokenizer()?.join(&query, Some(&document), keep)?));
        }
        let keep = keep.unwrap_or(usize::MAX);
        let half = if query.len() > document.len() { keep.div_ceil(2) } else { keep / 2 };
        let first = query.len().min(half.max(keep.saturating_sub(document.len())));
        Ok(self.sliced(Joined { tokens: [&query[..first], &document].concat(), second_segment: Some(first) }))
    }

    /// Truncates the tokens of a text, and adds the special tokens, which truncation spares if it can.
    fn enclosed(&self, mut tokens: Vec<u32>) -> anyhow::Result<Input> {
        if !self.add_special {
            return Ok(self.sliced(Joined { tokens, second_segment: None }));
        }
        let tokenizer = self.tokenizer()?;
        if let Some(keep) = self.keep.and_then(|keep| keep.checked_sub(tokenizer.added_tokens(false))) {
            self.side.unwrap_or(TruncationSide::Right).cut(&mut tokens, keep);
        }
        Ok(self.sliced(tokenizer.join(&tokens, None, None)?))
    }

    /// Truncates without regard to special tokens.
    fn sliced(&self, Joined { mut tokens, second_segment }: Joined) -> Input {
        let removed = self.side.unwrap_or(TruncationSide::Right).cut(&mut tokens, self.keep.unwrap_or(usize::MAX));
        let second_segment = second_segment.map(|at| at.saturating_sub(removed)).filter(|at| *at < tokens.len());
        Input { tokens, second_segment, prompt_tokens: 0 }
    }

    /// The first `limit` tokens of `text`, without special ones. It may lack some that truncation would remove.
    fn bare(&self, text: &str, limit: Option<usize>) -> anyhow::Result<Vec<u32>> {
        match (limit, self.keep) {
            (Some(limit), _) => {
                self.end(text, limit, TruncationSide::Right).map(|it| it.into_iter().take(limit).collect())
            }
            (None, Some(keep)) => self.end(text, keep, self.side.unwrap_or(TruncationSide::Right)),
            (None, None) => self.text().encode_for(self.purpose(), text, false),
        }
    }

    /// The tokens of `text`, or of enough of it that `keep` correct ones remain after cutting on this `side`.
    fn end(&self, text: &str, keep: usize, side: TruncationSide) -> anyhow::Result<Vec<u32>> {
        Ok(self.end_with_text(text, keep, side)?.1)
    }

    fn end_with_text<'a>(
        &self,
        text: &'a str,
        keep: usize,
        side: TruncationSide,
    ) -> anyhow::Result<(&'a str, Vec<u32>)> {
        let mut bytes = (keep + MARGIN_TOKENS) * BYTES_PER_TOKEN;
        loop {
            let cut =
                if side == TruncationSide::Right { bytes.min(text.len()) } else { text.len().saturating_sub(bytes) };
            let cut = (0..=cut).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
            let part = if side == TruncationSide::Right { &text[..cut] } else { &text[cut..] };
            let tokens = self.text().encode_for(self.model.counting(self.salt, &self.checkpoint), part, false)?;
            if part.len() == text.len() || tokens.len() >= keep + MARGIN_TOKENS {
                return Ok((part, tokens));
            }
            bytes *= 4;
        }
    }

    /// The beginning of `text` that has `limit` tokens, for a template. Without a limit, it may lack what truncation would
    /// remove.
    fn shortened(&self, text: &str, limit: Option<usize>) -> anyhow::Result<String> {
        let limit = match (limit, self.keep) {
            (Some(limit), _) => limit,
            (None, Some(keep)) if text.len() > (keep + MARGIN_TOKENS) * BYTES_PER_TOKEN => {
                return Ok(self.end_with_text(text, keep, self.side.unwrap_or(TruncationSide::Right))?.0.into());
            }
            (None, _) => return Ok(text.into()),
        };
        self.cut(text, limit, TruncationSide::Right)
    }

    /// What is left of `text` if it is truncated to `keep` tokens.
    fn cut(&self, text: &str, keep: usize, side: TruncationSide) -> anyhow::Result<String> {
        let mut tokens = self.end(text, keep, side)?;
        if tokens.len() <= keep {
            return Ok(text.into());
        }
        side.cut(&mut tokens, keep);
        // The token at the cut may have only a part of a character.
        Ok(self.text().decode(&tokens, false)?.trim_matches('\u{fffd}').into())
    }

    /// The tokens of a template around `texts`. Truncation shortens the longest text, and leaves room for `added` tokens.
    /// It never removes a part of the template, because the model's output is read at its end.
    fn fitted<const N: usize>(
        &self,
        texts: [(&str, Option<usize>); N],
        added: usize,
        render: impl Fn([String; N]) -> anyhow::Result<Vec<u32>>,
    ) -> anyhow::Result<Vec<u32>> {
        let mut kept = std::array::from_fn(|_| String::new());
        for (kept, (text, limit)) in kept.iter_mut().zip(texts) {
            *kept = self.shortened(text, limit)?;
        }
        loop {
            let tokens = render(kept.clone())?;
            let Some(keep) = self.keep.filter(|keep| tokens.len() + added > *keep) else { return Ok(tokens) };
            let count = |text: &String| Ok(self.text().encode_for(self.purpose(), text, false)?.len());
            let mut lengths = kept.iter().map(count).collect::<anyhow::Result<Vec<_>>>()?;
            for _ in keep..tokens.len() + added {
                let longest = lengths.iter_mut().max().filter(|length| **length > 0);
                *longest.with_context(|| format!("the template alone has more than {keep} tokens"))? -= 1;
            }
            let before: usize = kept.iter().map(String::len).sum();
            for (text, length) in kept.iter_mut().zip(lengths) {
                *text = self.cut(text, length, self.side.unwrap_or(TruncationSide::Right))?;
            }
            anyhow::ensure!(kept.iter().map(String::len).sum::<usize>() < before, "the text cannot be truncated");
        }
    }

    fn text(&self) -> &dyn TextModel {
        &*self.model.text
    }

    fn tokenizer(&self) -> anyhow::Result<&Tokenizer> {
        self.text().tokenizer().ok_or_else(|| anyhow::anyhow!("the model's tokenizer cannot join or truncate texts"))
    }
}
