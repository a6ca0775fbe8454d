//! The inputs of the chat template: messages, tools, documents and template variables.

mod calls;
pub(super) mod content;
mod fit;
pub(super) mod images;
mod message;
mod probe;
pub(super) mod verified;

use std::borrow::Cow;
use std::sync::Arc;

use distkv_kv::name::Salt;
use distkv_model::vision::{ImageFile, PromptImage};
use distkv_node::TextModel;
use distkv_node::budget::Reservation;
use distkv_node::keys::Caller;
use distkv_node::model::Model;
use distkv_node::policy::RequestPolicy;
use distkv_text::chat::{Chat, Ending, Prompt};
use distkv_text::parser::{ParserConfig, ToolCallFormat, has_channels};
use distkv_text::tokenizer::Purpose;
use images::Attachments;
pub(super) use message::GivenMessage;
use probe::Probe;
use serde_json::{Map, Value};

use super::error::ApiError;
use super::fields::Fields;
use super::request::GenerationOptions;
use super::state::ServerState;
use super::tools::Tools;
use crate::error::prompt_error;

/// What each API has its own fields for.
pub(super) struct GivenChat<'a> {
    /// The request field that holds the messages.
    pub field: &'static str,
    pub messages: Vec<GivenMessage<'a>>,
    /// The images that the messages already have marks for.
    pub images: Attachments,
    pub tools: Tools,
    /// The model continues the last message, unless `continue_final_message` says otherwise.
    pub is_continued: bool,
    pub reasoning: ReasoningRequest<'a>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct ReasoningRequest<'a> {
    pub effort: Option<&'a str>,
    pub is_enabled: Option<bool>,
}

impl<'a> GivenChat<'a> {
    pub fn new(field: &'static str, messages: Vec<GivenMessage<'a>>, text: &dyn TextModel) -> Self {
        Self {
            field,
            messages,
            images: Attachments::new(text.images().is_some()),
            tools: Tools::default(),
            is_continued: false,
            reasoning: ReasoningRequest::default(),
        }
    }

    /// Reads the fields of chat completions.
    pub fn read(fields: &'a Fields, text: &dyn TextModel, policy: RequestPolicy) -> Result<Self, ApiError> {
        let missing = || ApiError::field("messages", "`messages` is required");
        let messages = fields.array("messages")?.ok_or_else(missing)?.iter().enumerate();
        let given = |(index, value)| GivenMessage { field: format!("messages[{index}]"), value: Cow::Borrowed(value) };
        let tools = Tools::read(fields, policy.is_for_training)?;
        Ok(Self { tools, ..Self::new("messages", messages.map(given).collect(), text) })
    }
}

/// A conversation that has been rendered and tokenized.
pub(super) struct RenderedChat {
    pub prompt: Vec<u32>,
    pub images: Vec<ImageFile>,
    pub parser_config: ParserConfig,
    pub tools: Tools,
}

/// Messages and tools, normalized for the chat template.
pub(super) struct Conversation {
    /// The request field that holds the messages.
    pub field: &'static str,
    chat: Chat,
    images: Attachments,
    /// The images, once they have been [loaded](Self::load_images).
    files: Vec<Option<ImageFile>>,
    tools: Tools,
    /// Overrides the model's chat template.
    template: Option<String>,
    /// Add the tokenizer's BOS and EOS tokens to the prompt.
    add_special: bool,
    pub reservation: Arc<Reservation>,
}

impl Conversation {
    pub(super) fn read(fields: &Fields, text: &dyn TextModel, policy: RequestPolicy) -> Result<Self, ApiError> {
        Self::new(GivenChat::read(fields, text, policy)?, fields, text)
    }

    /// `fields` has the options for chat templates, which all APIs share.
    pub(super) fn new(input: GivenChat<'_>, fields: &Fields, text: &dyn TextModel) -> Result<Self, ApiError> {
        let GivenChat { field, messages, mut images, mut tools, is_continued, reasoning } = input;
        if messages.is_empty() {
            return Err(ApiError::field(field, format!("`{field}` is empty; it needs at least one message")));
        }
        fields.include_nested(message::nested_values(&messages))?;
        images.options = text.images().map_or(Ok(images.options), |layout| images::options(layout, fields))?;
        let is_continued = fields.bool("continue_final_message")?.or(is_continued.then_some(true));
        let ending = match (is_continued, fields.bool("add_generation_prompt")?) {
            (Some(true), Some(true)) => {
                return Err(ApiError::field(
                    "continue_final_message",
                    "`continue_final_message` needs `add_generation_prompt` to be false",
                ));
            }
            (Some(true), _) => Ending::ContinueMessage,
            (_, Some(false)) => Ending::Message,
            _ => Ending::GenerationPrompt,
        };
        let chat = Chat {
            messages: message::normalize(&messages, ending == Ending::ContinueMessage, &mut images)?,
            tools: Some(std::mem::take(&mut tools.definitions)).filter(|tools| !tools.is_empty()),
            documents: fields.array("documents")?.filter(|documents| !documents.is_empty()).cloned(),
            variables: variables(fields, reasoning)?,
            ending,
        };
        Ok(Self {
            field,
            chat,
            images,
            files: Vec::new(),
            tools,
            template: fields.string("chat_template")?.map(str::to_owned),
            // Off by default, because the template emits BOS itself.
            add_special: fields.bool("add_special_tokens")?.unwrap_or(false),
            reservation: fields.reservation(),
        })
    }

    /// Must precede the rendering.
    pub(super) async fn load_images(
        &mut self,
        state: &Arc<ServerState>,
        caller: Caller,
        model: &Model,
        salt: Salt,
    ) -> Result<(), ApiError> {
        self.files = std::mem::take(&mut self.images).load(state, caller, model, &self.reservation, salt).await?;
        Ok(())
    }

    /// Does the slow part of request setup: renders and tokenizes the prompt, and configures the output parser.
    pub(super) fn prepare(
        mut self,
        options: &mut GenerationOptions,
        text: &dyn TextModel,
        purpose: Purpose,
    ) -> Result<RenderedChat, ApiError> {
        let (mut prompt, images) = self.fit_and_render(text, purpose)?;
        if options.truncate(&mut prompt.tokens, 0) && !images.is_empty() {
            return Err(ApiError::unsupported("truncate_prompt_tokens", "a prompt with images cannot be truncated"));
        }
        let template = self.template_source(text);
        let calls = (!self.tools.callable.is_empty()).then(|| text.parsers().call_format(template));
        if options.is_raw && self.tools.required {
            return Err(ApiError::field("raw_output", "`raw_output` cannot be combined with a required tool call"));
        }
        let format = ParserConfig {
            reasoning_mode: text.parsers().reasoning_mode(template, &prompt.text, &self.chat.continued()),
            call_format: calls,
            tools: self.tools.callable.as_slice().into(),
            parallel: self.tools.parallel,
            strict_auto: self.tools.constrains_optional_calls(),
            channels: has_channels(template),
        };
        let format = options.format.insert(format);
        let parser_config = if options.is_raw { ParserConfig::default() } else { format.clone() };
        options.stop.marker_tokens = parser_config.markers().filter_map(|mark| text.control_token(mark)).collect();
        options.stop.reasoning = Some(parser_config.clone());
        let images = images.into_iter().map(|image| image.file).collect();
        Ok(RenderedChat { prompt: prompt.tokens, images, parser_config, tools: self.tools })
    }

    pub(super) fn prompt(mut self, text: &dyn TextModel, purpose: Purpose) -> Result<Prompt, ApiError> {
        Ok(self.fit_and_render(text, purpose)?.0)
    }

    fn template_source<'a>(&'a self, text: &'a dyn TextModel) -> &'a str {
        self.template.as_deref().or(text.template()).unwrap_or_default()
    }

    /// Renders the prompt. Fails if the template silently ignores `tools` or `documents`, because the model would never
    /// see them.
    fn fit_and_render(
        &mut self,
        text: &dyn TextModel,
        purpose: Purpose,
    ) -> Result<(Prompt, Vec<PromptImage>), ApiError> {
        if self.template.is_some() {
            check_trust(text)?;
        }
        let template = self.template.as_deref();
        let format = ToolCallFormat::detect(self.template_source(text));
        let probe = Probe::new(text, template, &self.chat);
        fit::fit(&mut self.chat, &probe, format);
        let rendered = match self.files.is_empty() {
            true => text.prompt(&self.chat, template, self.add_special, purpose).map(|prompt| (prompt, Vec::new())),
            false => text.prompt_with_images(&self.chat, &self.files, template, self.add_special, purpose),
        };
        let (prompt, images) = rendered.map_err(|error| prompt_error(self.field, &error))?;
        let ignored = |field| ApiError::unsupported(field, "this model's chat template ignores it");
        if self.chat.tools.is_some() && !probe.uses_tools() {
            return Err(ignored("tools"));
        }
        // An error without the documents means that they are used.
        let without_documents = || text.render(&Chat { documents: None, ..self.chat.clone() }, template).ok();
        if self.chat.documents.is_some() && without_documents() == text.render(&self.chat, template).ok() {
            return Err(ignored("documents"));
        }
        Ok((prompt, images))
    }
}

/// For a request that has its own template.
pub(super) fn check_trust(text: &dyn TextModel) -> Result<(), ApiError> {
    let reason = "the server was started without --trust-request-chat-template";
    if text.trusts_templates() { Ok(()) } else { Err(ApiError::unsupported("chat_template", reason)) }
}

/// Reads extra template variables. The reserved ones have their own request fields and cannot be overridden.
pub(super) fn variables(fields: &Fields, reasoning: ReasoningRequest<'_>) -> Result<Map<String, Value>, ApiError> {
    const RESERVED: [&str; 4] = ["messages", "tools", "documents", "add_generation_prompt"];
    let mut variables = fields.object("chat_template_kwargs")?.cloned().unwrap_or_default();
    if let Some(is_enabled) = reasoning.is_enabled {
        variables.entry("enable_thinking").or_insert(is_enabled.into());
    }
    if let Some(effort) = reasoning.effort.or(fields.string("reasoning_effort")?) {
        // Templates use either `enable_thinking` or `reasoning_effort`.
        let thinks = variables.get("thinking").and_then(Value::as_bool).unwrap_or(effort != "none");
        variables.entry("enable_thinking").or_insert(thinks.into());
        variables.entry("reasoning_effort").or_insert_with(|| effort.into());
    }
    match RESERVED.iter().find(|name| variables.contains_key(**name)) {
        Some(name) => {
            let message = format!("`chat_template_kwargs` must not contain `{name}`; use the top-level field");
            Err(ApiError::field("chat_template_kwargs", message))
        }
        None => Ok(variables),
    }
}

#[cfg(test)]
mod tests;
