//! A request to the Messages API.

use distkv_node::keys::Caller;
use distkv_node::model::Model;
use serde_json::{Value, json};

use super::tools::MessagesTools;
use crate::chat::ChatRequest;
use crate::constraint::StructuredOutput;
use crate::conversation::content::{self, Media};
use crate::conversation::images::Attachments;
use crate::conversation::{Conversation, GivenChat, GivenMessage, ReasoningRequest};
use crate::error::ApiError;
use crate::fields::{Fields, type_error};
use crate::request::{GenerationOptions, OwnFields};
use crate::unsupported;

const OWN_FIELDS: OwnFields = OwnFields { max_tokens: "max_tokens", stop: "stop_sequences" };

pub(super) fn read(fields: &Fields, caller: Caller, model: &Model) -> Result<ChatRequest, ApiError> {
    unsupported::reject(fields, unsupported::SINGLE_CHOICE)?;
    unsupported::reject(fields, unsupported::MESSAGES)?;
    let mut options = GenerationOptions::read_with(fields, OWN_FIELDS, caller, model)?;
    options.max_tokens = options.max_tokens.clamped();
    options.constrain(output_format(fields)?)?;
    if let Some(budget) = fields.nested("thinking", "budget_tokens")?
        && thinks(fields)? == Some(true)
    {
        let tokens = budget.as_i64().ok_or_else(|| type_error("thinking.budget_tokens", "an integer", budget))?;
        options.reasoning_budget = usize::try_from(tokens).ok();
    }
    Ok(ChatRequest { options, conversation: conversation(fields, model)? })
}

pub(super) fn conversation(fields: &Fields, model: &Model) -> Result<Conversation, ApiError> {
    let mut images = Attachments::new(model.text.images().is_some());
    let mut history = History { messages: Vec::new(), tools: MessagesTools::read(fields)? };
    if let Some(system) = fields.get("system") {
        history.add("system", json!({"role": "system", "content": content::text("system", system, Media::Refuse)?}));
    }
    let given = fields.array("messages")?.ok_or_else(|| ApiError::field("messages", "`messages` is required"))?;
    for (index, message) in given.iter().enumerate() {
        history.push(&format!("messages[{index}]"), message, &mut images)?;
    }
    let History { mut messages, tools } = history;
    let names_ending = fields.has("continue_final_message") || fields.has("add_generation_prompt");
    let is_of_model = |last: &GivenMessage<'_>| last.value["role"] == "assistant" && last.value["tool_calls"].is_null();
    let ends_with_model = !names_ending && messages.last().is_some_and(is_of_model);
    let blank = messages.pop_if(|last| ends_with_model && is_blank(&last.value["content"]));
    let input = GivenChat {
        field: "messages",
        messages,
        images,
        tools: tools.choose(fields, model.policy.is_for_training)?,
        is_continued: ends_with_model && blank.is_none(),
        reasoning: ReasoningRequest {
            effort: fields.nested_string("output_config", "effort")?,
            is_enabled: thinks(fields)?,
        },
    };
    Conversation::new(input, fields, &*model.text)
}

fn is_blank(content: &Value) -> bool {
    let has_text = |text: &Value| text.as_str().is_some_and(|text| !text.trim().is_empty());
    match content {
        Value::Array(parts) => !parts.iter().any(|part| has_text(&part["text"])),
        Value::String(_) => !has_text(content),
        _ => false,
    }
}

fn thinks(fields: &Fields) -> Result<Option<bool>, ApiError> {
    Ok(fields.object("thinking")?.map(|thinking| thinking.get("type").is_none_or(|kind| kind != "disabled")))
}

fn output_format(fields: &Fields) -> Result<Option<StructuredOutput>, ApiError> {
    let (field, format) = match (fields.nested("output_config", "format")?, fields.get("output_format")) {
        (Some(format), _) => ("output_config.format", format),
        (None, Some(format)) => ("output_format", format),
        (None, None) => return Ok(None),
    };
    if format["type"] != "json_schema" || !format["schema"].is_object() {
        let reason = "the only supported format is {\"type\": \"json_schema\", \"schema\": ...}";
        return Err(ApiError::unsupported(field, reason));
    }
    Ok(Some(StructuredOutput::json(field, format["schema"].clone()).with_schema_in(".schema")))
}

/// The messages so far, and the tools that the request or those messages define.
struct History {
    messages: Vec<GivenMessage<'static>>,
    tools: MessagesTools,
}

impl History {
    fn add(&mut self, field: &str, message: Value) {
        self.messages.push(GivenMessage::new(field, message));
    }

    /// Appends one message. Each tool result becomes a separate `tool` message.
    fn push(&mut self, field: &str, message: &Value, images: &mut Attachments) -> Result<(), ApiError> {
        let role = message["role"].as_str().filter(|role| !role.is_empty());
        let role = role.ok_or_else(|| type_error(&format!("{field}.role"), "user or assistant", &message["role"]))?;
        let Value::Array(blocks) = &message["content"] else {
            // The content's type is checked when the message is normalized.
            self.add(field, json!({"role": role, "content": message["content"]}));
            return Ok(());
        };
        let of_content = format!("{field}.content");
        let before = self.messages.len();
        let mut parts = Vec::new();
        let mut calls = Vec::new();
        for block in blocks {
            match block["type"].as_str() {
                Some("tool_use") => {
                    let function = json!({"name": block["name"], "arguments": block["input"]});
                    calls.push(json!({"id": block["id"], "type": "function", "function": function}));
                }
                Some("tool_result") => {
                    let mut content = match &block["content"] {
                        Value::Array(blocks) => {
                            let parts =
                                blocks.iter().map(|block| self.part(&of_content, block)).collect::<Result<_, _>>()?;
                            content::with_images(&of_content, &parts, Media::Replace, images)?
                        }
                        other => content::with_images(&of_content, other, Media::Replace, images)?,
                    };
                    if block["is_error"] == true {
                        content.insert_str(0, "Error: ");
                    }
                    self.add(field, json!({"role": "tool", "tool_call_id": block["tool_use_id"], "content": content}));
                }
                _ => parts.push(self.part(&of_content, block)?),
            }
        }
        let has_results = self.messages.len() > before;
        if parts.is_empty() && calls.is_empty() {
            return Ok(());
        }
        let mut content = Value::from(parts);
        // Agents put what a tool has read next to its result, too.
        if has_results {
            content = content::with_images(&of_content, &content, Media::Replace, images)?.into();
        }
        self.add(field, json!({"role": role, "content": content, "tool_calls": (!calls.is_empty()).then_some(calls)}));
        Ok(())
    }

    /// Turns a block that adds or removes a tool into text. The definition then stands where the tool was found, and
    /// the cached prompt before it stays the same.
    fn part(&mut self, field: &str, block: &Value) -> Result<Value, ApiError> {
        let text = match block["type"].as_str() {
            Some("tool_addition") if block["tool"].is_object() => return self.part(field, &block["tool"]),
            Some("tool_definition") if block["definition"]["input_schema"].is_object() => {
                Some(self.tools.add(field, &block["definition"])?)
            }
            Some("tool_reference") => {
                block.get("tool_name").unwrap_or(&block["name"]).as_str().and_then(|name| self.tools.refer_to(name))
            }
            Some("tool_removal") => block["tool"]["name"].as_str().map(|name| format!("The tool {name} was removed.")),
            _ => None,
        };
        Ok(text.map_or_else(|| block.clone(), |text| json!({"type": "text", "text": text})))
    }
}
