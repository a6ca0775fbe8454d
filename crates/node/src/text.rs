//! The [`TextModel`] trait, and its implementation for real models.

use std::borrow::Cow;
use std::sync::Arc;

use anyhow::Context;
use distkv_error::Problem;
use distkv_kv::name::Salt;
use distkv_model::vision::{ImageFile, ImageLayout, PromptImage};
use distkv_text::chat::{Chat, ChatTemplate, Prompt};
use distkv_text::parser::Parsers;
use distkv_text::structured_output::{Constraint, GrammarCompiler, GrammarSource};
use distkv_text::tokenizer::{DecodeStream, Purpose, Tokenizer};
use serde_json::{Map, Value};

/// Tokenizer, chat template and grammar compiler: everything the server needs from a model besides the engine.
pub trait TextModel: Send + Sync {
    /// Tokenizes `text`; `add_special` adds the model's BOS and EOS tokens, if it uses them.
    fn encode(&self, text: &str, add_special: bool) -> anyhow::Result<Vec<u32>>;
    /// Like [`encode`](Self::encode), for a client's text: within the limits of `purpose`.
    fn encode_for(&self, purpose: Purpose, text: &str, add_special: bool) -> anyhow::Result<Vec<u32>>;
    fn decode(&self, tokens: &[u32], skip_special: bool) -> anyhow::Result<String>;
    /// Creates an incremental detokenizer.
    fn stream(&self, skip_special: bool) -> Box<dyn TextStream + '_>;
    /// The display text of one token.
    fn token_text(&self, id: u32) -> String;
    /// The raw bytes of one token, which may not be valid UTF-8.
    fn token_bytes(&self, id: u32) -> Vec<u8>;
    /// Whether `id` is a control token. These are omitted from the output text by default.
    fn is_control(&self, id: u32) -> bool;
    /// The ID of `marker` if it is a single control token.
    fn control_token(&self, marker: &str) -> Option<u32> {
        match self.encode(marker, false).as_deref() {
            Ok([id]) if self.is_control(*id) => Some(*id),
            _ => None,
        }
    }
    /// Renders and tokenizes a chat; `template` overrides the model's chat template. Errors (an invalid chat, or no
    /// template) are returned to the client.
    fn prompt(
        &self,
        chat: &Chat,
        template: Option<&str>,
        add_special: bool,
        purpose: Purpose,
    ) -> anyhow::Result<Prompt>;
    /// For joining and truncating the inputs of embedding models and classifiers.
    fn tokenizer(&self) -> Option<&Tokenizer> {
        None
    }
    /// Set if the model takes images.
    fn images(&self) -> Option<&ImageLayout> {
        None
    }
    /// Like [`prompt`](Self::prompt), for a chat with marks for `files`. Only for a model that takes images.
    fn prompt_with_images(
        &self,
        chat: &Chat,
        files: &[Option<ImageFile>],
        template: Option<&str>,
        add_special: bool,
        purpose: Purpose,
    ) -> anyhow::Result<(Prompt, Vec<PromptImage>)> {
        let _ = (chat, files, template, add_special, purpose);
        anyhow::bail!("this model takes no images")
    }
    /// The text of [`prompt`](Self::prompt), without the cost of tokenizing it.
    fn render(&self, chat: &Chat, template: Option<&str>) -> anyhow::Result<String>;
    /// Compiles a grammar, or finds it in the cache of `salt`. The error names the invalid construct, or the bound.
    fn compile(&self, grammar: GrammarSource<'_>, salt: Salt) -> Result<Constraint, Problem>;
    /// What [`compile`](Self::compile) returns, if that takes no work.
    fn cached_grammar(&self, _: GrammarSource<'_>, _: Salt) -> Option<Result<Constraint, Problem>> {
        None
    }
    /// The memory of the cached tokens and grammars.
    fn cache_bytes(&self) -> usize {
        0
    }
    /// The text of the BOS and EOS tokens.
    fn bos_eos(&self) -> [Option<String>; 2];
    /// The text of another special token, such as `pad_token`.
    fn special_token(&self, _name: &str) -> Option<&str> {
        None
    }
    /// Whether requests may supply their own chat template. A malicious template can exhaust memory.
    fn trusts_templates(&self) -> bool;
    /// The source of the chat template, if the model has one.
    fn template(&self) -> Option<&str>;
    /// Output formats that override what the chat template implies.
    fn parsers(&self) -> Parsers {
        Parsers::default()
    }
}

/// An incremental detokenizer.
pub trait TextStream: Send {
    /// The text that `id` completes, if any.
    fn push(&mut self, id: u32) -> anyhow::Result<Option<String>>;
    /// Flushes the buffered text after the last token.
    fn finish(&mut self) -> String;
}

/// See [`DescriptionParts`](crate::DescriptionParts).
pub struct ModelText {
    pub tokenizer: Tokenizer,
    pub chat: Option<ChatTemplate>,
    pub compiler: Arc<GrammarCompiler>,
    pub variables: Map<String, Value>,
    pub trusts_templates: bool,
    pub parsers: Parsers,
    pub images: Option<ImageLayout>,
}

impl ModelText {
    /// With the default options.
    pub fn new(tokenizer: Tokenizer, chat: Option<ChatTemplate>, compiler: Arc<GrammarCompiler>) -> Self {
        Self {
            tokenizer,
            chat,
            compiler,
            variables: Default::default(),
            trusts_templates: false,
            parsers: Default::default(),
            images: None,
        }
    }

    /// The model's chat template, or a request's `replacement`.
    fn chat_template(&self, replacement: Option<&str>) -> anyhow::Result<ChatTemplate> {
        match (replacement, &self.chat) {
            (None, Some(own)) => Ok(own.clone()),
            (None, None) => {
                anyhow::bail!(
                    "this model has no chat template, or an empty one; pass --chat-template or use /v1/completions"
                )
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

    fn tokenizer(&self) -> Option<&Tokenizer> {
        Some(&self.tokenizer)
    }

    fn images(&self) -> Option<&ImageLayout> {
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
        let layout = self.images.as_ref().context("no vision tower")?;
        let template = self.chat_template(template)?;
        Ok(layout.prompt((&template, &self.tokenizer), &self.with_defaults(chat), files, add_special, purpose)?)
    }

    fn render(&self, chat: &Chat, template: Option<&str>) -> anyhow::Result<String> {
        Ok(self.chat_template(template)?.text(&self.with_defaults(chat))?)
    }

    fn compile(&self, grammar: GrammarSource<'_>, salt: Salt) -> Result<Constraint, Problem> {
        self.compiler.compile(grammar, salt)
    }

    fn cached_grammar(&self, grammar: GrammarSource<'_>, salt: Salt) -> Option<Result<Constraint, Problem>> {
        self.compiler.cached(grammar, salt)
    }

    fn cache_bytes(&self) -> usize {
        self.tokenizer.cache_bytes() + self.compiler.cache_bytes()
    }

    fn bos_eos(&self) -> [Option<String>; 2] {
        [self.tokenizer.bos(), self.tokenizer.eos()].map(|id| id.map(|id| self.tokenizer.token_text(id)))
    }

    fn special_token(&self, name: &str) -> Option<&str> {
        self.chat.as_ref()?.special_token(name)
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
