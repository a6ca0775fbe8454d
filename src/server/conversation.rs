//! The inputs of the chat template: messages, tools, documents and template variables.

use serde_json::{Map, Value};

use super::error::ApiError;
use super::fields::{Fields, type_error};
use super::parser::{ParserConfig, ReasoningMode, ToolCallFormat, control_token};
use super::request::Options;
use super::state::TextModel;
use super::text::prompt_error;
use super::tools::Tools;
use crate::model::chat::{Chat, Ending, Prompt};
use crate::model::tokenizer::Purpose;

/// Messages and tools, normalized for the chat template.
pub(super) struct Conversation {
    chat: Chat,
    tools: Tools,
    /// Overrides the model's chat template.
    template: Option<String>,
    /// Add the tokenizer's BOS and EOS tokens to the prompt.
    add_special: bool,
}

impl Conversation {
    pub(super) fn read(fields: &Fields) -> Result<Self, ApiError> {
        let messages =
            fields.array("messages")?.ok_or_else(|| ApiError::field("messages", "`messages` is required"))?;
        if messages.is_empty() {
            return Err(ApiError::field("messages", "`messages` is empty; it needs at least one message"));
        }
        let tools = Tools::read(fields)?;
        let ending = match (fields.bool("continue_final_message")?, fields.bool("add_generation_prompt")?) {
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
            messages: messages.iter().enumerate().map(|(i, m)| message(i, m)).collect::<Result<_, _>>()?,
            tools: (!tools.definitions.is_empty()).then(|| tools.definitions.clone()),
            documents: fields.array("documents")?.filter(|documents| !documents.is_empty()).cloned(),
            variables: variables(fields)?,
            ending,
        };
        Ok(Self {
            chat,
            tools,
            template: fields.string("chat_template")?.map(str::to_owned),
            // Off by default, because the template emits BOS itself.
            add_special: fields.bool("add_special_tokens")?.unwrap_or(false),
        })
    }

    /// Does the slow part of request setup: renders and tokenizes the prompt, configures the output parser and compiles
    /// the grammar.
    pub(super) fn prepare(
        &self,
        mut options: Options,
        text: &dyn TextModel,
    ) -> Result<(Options, Vec<u32>, ParserConfig), ApiError> {
        let prompt = self.prompt(text, options.purpose)?;
        let template = self.template.as_deref().or(text.template()).unwrap_or_default();
        let calls = (!self.tools.callable.is_empty()).then(|| ToolCallFormat::detect(template));
        let parser_config = ParserConfig {
            reasoning_mode: ReasoningMode::detect(template, &prompt.text),
            call_format: calls,
            tools: self.tools.callable.clone(),
            parallel: self.tools.parallel,
            strict_auto: !self.tools.required && self.tools.callable.iter().any(|tool| tool.strict),
            channels: template.contains("<|channel|>"),
        };
        options.stop.marker_tokens = parser_config.markers().filter_map(|mark| control_token(text, mark)).collect();
        options.compile(&parser_config, self.tools.required, text)?;
        Ok((options, prompt.tokens, parser_config))
    }

    /// Renders the prompt. Fails if the template silently ignores `tools` or `documents`, because the model would never
    /// see them.
    pub(super) fn prompt(&self, text: &dyn TextModel, purpose: Purpose) -> Result<Prompt, ApiError> {
        if self.template.is_some() && !text.trusts_templates() {
            let reason = "the server was started without --trust-request-chat-template";
            return Err(ApiError::unsupported("chat_template", reason));
        }
        let template = self.template.as_deref();
        let prompt =
            text.prompt(&self.chat, template, self.add_special, purpose).map_err(|error| prompt_error(&error))?;
        let without_tools = Chat { tools: None, ..self.chat.clone() };
        let without_documents = Chat { documents: None, ..self.chat.clone() };
        for (field, given, without) in [
            ("tools", self.chat.tools.is_some(), without_tools),
            ("documents", self.chat.documents.is_some(), without_documents),
        ] {
            // If the prompt is the same without the field, the template ignores it. A render error means that it is
            // used.
            if given && text.render(&without, template).is_ok_and(|without| without == prompt.text) {
                return Err(ApiError::unsupported(field, "this model's chat template ignores it"));
            }
        }
        Ok(prompt)
    }
}

/// Reads extra template variables. The reserved ones have their own request fields and cannot be overridden.
fn variables(fields: &Fields) -> Result<Map<String, Value>, ApiError> {
    const RESERVED: [&str; 4] = ["messages", "tools", "documents", "add_generation_prompt"];
    let mut variables = fields.object("chat_template_kwargs")?.cloned().unwrap_or_default();
    if let Some(effort) = fields.string("reasoning_effort")? {
        // Templates use either `enable_thinking` or `reasoning_effort`.
        if effort == "none" {
            variables.entry("enable_thinking").or_insert(Value::Bool(false));
        }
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

/// Normalizes one message, flattening its content to a string.
fn message(index: usize, value: &Value) -> Result<Value, ApiError> {
    let field = |name: &str| format!("messages[{index}]{name}");
    let Value::Object(message) = value else { return Err(type_error(&field(""), "an object", value)) };
    let mut message = message.clone();
    match message.get("role") {
        // Chat templates expect the older name, `system`.
        Some(Value::String(role)) if role == "developer" => {
            message.insert("role".into(), "system".into());
        }
        Some(Value::String(_)) => {}
        other => return Err(type_error(&field(".role"), "a string", other.unwrap_or(&Value::Null))),
    }
    let content = match message.get("content") {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Array(parts)) => text_parts(&field(".content"), parts)?,
        Some(other) => return Err(type_error(&field(".content"), "a string or an array of parts", other)),
    };
    message.insert("content".into(), content.into());
    // Clients echo back nulls and empty lists. Drop them, because templates test whether a key is present.
    message.retain(|_, value| !value.is_null() && *value != Value::Array(Vec::new()));
    if let Some(Value::Array(calls)) = message.get_mut("tool_calls") {
        calls.iter_mut().for_each(parse_arguments);
    }
    Ok(Value::Object(message))
}

/// Joins text parts with newlines.
fn text_parts(field: &str, parts: &[Value]) -> Result<String, ApiError> {
    let mut texts = Vec::with_capacity(parts.len());
    for part in parts {
        let kind = part.get("type").and_then(Value::as_str);
        let name = if kind == Some("refusal") { "refusal" } else { "text" };
        match (kind, part.get(name)) {
            (Some("text" | "input_text" | "output_text" | "refusal"), text) => match text {
                Some(Value::String(text)) => texts.push(text.as_str()),
                text => return Err(type_error(&format!("{field}.{name}"), "a string", text.unwrap_or(&Value::Null))),
            },
            (Some(kind), _) => {
                return Err(ApiError::unsupported(
                    field,
                    &format!("only text input is supported, not content parts of type {kind:?}"),
                ));
            }
            (None, _) => return Err(type_error(field, "an array of parts with a `type`", part)),
        }
    }
    Ok(texts.join("\n"))
}

/// Parses tool call arguments, which clients send as a JSON string but templates expect as an object. Any other string
/// is left unchanged.
fn parse_arguments(call: &mut Value) {
    if let Some(arguments) = call.pointer_mut("/function/arguments")
        && let Value::String(text) = arguments
        && let Ok(parsed @ Value::Object(_)) = serde_json::from_str(text)
    {
        *arguments = parsed;
    }
}
