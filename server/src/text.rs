//! The [`TextModel`] implementation for real models.

use std::borrow::Cow;
use std::sync::Arc;

use anyhow::Context;
use distkv_model::chat::{Chat, ChatTemplate, Prompt};
use distkv_model::error::ModelError;
use distkv_model::structured_output::{Constraint, GrammarCompiler, GrammarError};
use distkv_model::tokenizer::{DecodeStream, Purpose, Tokenizer};
use distkv_model::vision::{ImageFile, PromptImage};
use serde_json::{Map, Value};

use super::conversation::images::ImageInput;
use super::error::ApiError;
use super::length::prompt_too_long;
use super::parser::Parsers;
use super::state::{TextModel, TextStream};

/// A model's tokenizer, grammar compiler and optional chat template.
pub struct ModelText {
    tokenizer: Tokenizer,
    chat: Option<ChatTemplate>,
    compiler: Arc<GrammarCompiler>,
    /// Default chat template variables; a request's own take precedence.
    variables: Map<String, Value>,
    trusts_templates: bool,
    parsers: Parsers,
    images: Option<ImageInput>,
}

impl ModelText {
    pub fn new(tokenizer: Tokenizer, chat: Option<ChatTemplate>, compiler: Arc<GrammarCompiler>) -> Self {
        Self {
            tokenizer,
            chat,
            compiler,
            variables: Map::new(),
            trusts_templates: false,
            parsers: Parsers::default(),
            images: None,
        }
    }

    pub fn with_parsers(mut self, parsers: Parsers) -> Self {
        self.parsers = parsers;
        self
    }

    pub fn with_images(mut self, images: Option<ImageInput>) -> Self {
        self.images = images;
        self
    }

    /// Sets whether requests may supply their own chat template.
    pub fn with_trusted_templates(mut self, trusts: bool) -> Self {
        self.trusts_templates = trusts;
        self
    }

    /// Sets the default chat template variables.
    pub fn with_variables(mut self, variables: Map<String, Value>) -> Self {
        self.variables = variables;
        self
    }

    /// The model's chat template, or a request's `replacement`.
    fn chat_template(&self, replacement: Option<&str>) -> anyhow::Result<ChatTemplate> {
        match (replacement, &self.chat) {
            (None, Some(own)) => Ok(own.clone()),
            (None, None) => {
                anyhow::bail!("this model has no chat template; pass --chat-template or use /v1/completions")
            }
            (Some(source), Some(own)) => Ok(own.replaced_by(source)?),
            (Some(source), None) => Ok(ChatTemplate::with_tokenizer("chat_template", source, &self.tokenizer)?),
        }
    }

    fn with_defaults<'a>(&self, chat: &'a Chat) -> Cow<'a, Chat> {
        if self.variables.is_empty() {
            return Cow::Borrowed(chat);
        }
        let mut variables = self.variables.clone();
        variables.extend(chat.variables.clone());
        Cow::Owned(Chat { variables, ..chat.clone() })
    }
}

impl TextModel for ModelText {
    fn encode(&self, text: &str, add_special: bool) -> anyhow::Result<Vec<u32>> {
        Ok(self.tokenizer.encode(text, add_special)?)
    }

    fn encode_for(&self, purpose: Purpose, text: &str, add_special: bool) -> anyhow::Result<Vec<u32>> {
        Ok(self.tokenizer.encode_for(purpose, text, add_special)?)
    }

    fn decode(&self, tokens: &[u32], skip_special: bool) -> anyhow::Result<String> {
        Ok(self.tokenizer.decode(tokens, skip_special)?)
    }

    fn stream(&self, skip_special: bool) -> Box<dyn TextStream + '_> {
        let stream = if skip_special { self.tokenizer.stream() } else { self.tokenizer.stream_with_special() };
        Box::new(Detokenizer(Some(stream)))
    }

    fn token_text(&self, id: u32) -> String {
        self.tokenizer.token_text(id)
    }

    fn token_bytes(&self, id: u32) -> Vec<u8> {
        self.tokenizer.token_bytes(id)
    }

    fn is_control(&self, id: u32) -> bool {
        self.tokenizer.is_special(id)
    }

    fn prompt(
        &self,
        chat: &Chat,
        template: Option<&str>,
        add_special: bool,
        purpose: Purpose,
    ) -> anyhow::Result<Prompt> {
        Ok(self.chat_template(template)?.prompt(&self.tokenizer, &self.with_defaults(chat), add_special, purpose)?)
    }

    fn images(&self) -> Option<&ImageInput> {
        self.images.as_ref()
    }

    fn prompt_with_images(
        &self,
        chat: &Chat,
        files: &[Option<ImageFile>],
        template: Option<&str>,
        add_special: bool,
        purpose: Purpose,
    ) -> anyhow::Result<(Prompt, Vec<PromptImage>)> {
        let (vision, template) =
            (&self.images.as_ref().context("no vision tower")?.vision, self.chat_template(template)?);
        Ok(vision.prompt((&template, &self.tokenizer), &self.with_defaults(chat), files, add_special, purpose)?)
    }

    fn render(&self, chat: &Chat, template: Option<&str>) -> anyhow::Result<String> {
        Ok(self.chat_template(template)?.text(&self.with_defaults(chat))?)
    }

    fn compile(&self, grammar: &str) -> Result<Constraint, GrammarError> {
        self.compiler.compile(grammar)
    }

    fn bos_eos(&self) -> [Option<String>; 2] {
        [self.tokenizer.bos(), self.tokenizer.eos()].map(|id| id.map(|id| self.tokenizer.token_text(id)))
    }

    fn trusts_templates(&self) -> bool {
        self.trusts_templates
    }

    fn template(&self) -> Option<&str> {
        self.chat.as_ref().map(ChatTemplate::source)
    }

    fn parsers(&self) -> Parsers {
        self.parsers
    }
}

/// The response to a failure to tokenize `field`.
pub(super) fn tokenize_error(field: &str, error: &anyhow::Error) -> ApiError {
    match error.downcast_ref() {
        Some(&ModelError::TooManyTokens { estimate, context }) => {
            let mut error = prompt_too_long(field, estimate, context);
            error.message += " (its length is estimated from its beginning)";
            error
        }
        _ => ApiError::field(field, format!("cannot tokenize `{field}`: {error:#}")),
    }
}

/// The response to a failure of [`TextModel::prompt`].
pub(super) fn prompt_error(error: &anyhow::Error) -> ApiError {
    match error.downcast_ref() {
        Some(ModelError::TooManyTokens { .. } | ModelError::UnbrokenText { .. }) => tokenize_error("messages", error),
        Some(error @ ModelError::Image(_)) => ApiError::field("messages", error.to_string()),
        _ => ApiError::field("messages", format!("the chat template rejected `messages`: {error:#}")),
    }
}

/// An incremental detokenizer. Holds `None` after `finish`.
struct Detokenizer(Option<DecodeStream>);

impl TextStream for Detokenizer {
    fn push(&mut self, id: u32) -> anyhow::Result<Option<String>> {
        Ok(match &mut self.0 {
            Some(stream) => stream.push(id)?,
            None => None,
        })
    }

    fn finish(&mut self) -> String {
        self.0.take().map(DecodeStream::finish).unwrap_or_default()
    }
}
