//! Normalizes chat messages, whatever the template: content is a string, reasoning is `reasoning_content`, and the
//! arguments of tool calls are objects.

use std::borrow::Cow;

use serde_json::{Map, Value, json};

use super::content::{self, Media};
use super::images::Attachments;
use crate::body::count_values;
use crate::error::ApiError;
use crate::fields::type_error;

/// The fields in which clients send reasoning, and in which templates look for it.
pub(super) const REASONING_FIELDS: [&str; 3] = ["reasoning_content", "reasoning", "thinking"];
/// Claude Code starts its system prompt with this line. It changes between requests and means nothing to the model.
const BILLING_LINE: &str = "x-anthropic-billing-header:";

/// A message in the chat completions format, which chat templates take.
pub(crate) struct GivenMessage<'a> {
    /// The request field that it comes from.
    pub field: String,
    pub value: Cow<'a, Value>,
}

impl GivenMessage<'_> {
    pub fn new(field: &str, value: Value) -> Self {
        Self { field: field.to_owned(), value: Cow::Owned(value) }
    }
}

/// With `is_continued`, the last message is the beginning of the answer.
pub(super) fn normalize(
    messages: &[GivenMessage<'_>],
    is_continued: bool,
    images: &mut Attachments,
) -> Result<Vec<Value>, ApiError> {
    let finished = &messages[..messages.len() - usize::from(is_continued)];
    let last_of = |role: &str| finished.iter().rposition(|message| message.value["role"] == role);
    // No image would do for a model that reads only text, so its user gets past one by sending another message.
    let answered = last_of("assistant");
    let newest = last_of("user");
    let takes_images = images.takes_images;
    let one = |(index, given): (usize, &GivenMessage<'_>)| {
        let is_of_user = given.value["role"] == "user";
        let is_current = Some(index) > answered && is_of_user && (takes_images || Some(index) == newest);
        message(&given.field, &given.value, if is_current { Media::Refuse } else { Media::Replace }, images)
    };
    messages.iter().enumerate().map(one).collect()
}

fn message(field: &str, value: &Value, media: Media, images: &mut Attachments) -> Result<Value, ApiError> {
    let field = |name: &str| format!("{field}{name}");
    let Value::Object(given) = value else { return Err(type_error(&field(""), "an object", value)) };
    let role = value["role"].as_str().ok_or_else(|| type_error(&field(".role"), "a string", &value["role"]))?;
    let mut reasoning = REASONING_FIELDS.iter().find_map(|name| value[name].as_str()).unwrap_or_default().to_owned();
    let is_reasoning = |part: &Value| part["type"] == "thinking" || part["type"] == "redacted_thinking";
    let mut text = match &value["content"] {
        Value::Array(parts) if parts.iter().any(is_reasoning) => {
            let (reasoning_parts, parts): (Vec<_>, Vec<_>) = parts.iter().cloned().partition(is_reasoning);
            for part in reasoning_parts {
                reasoning += &content::text(&field(".content"), &part["thinking"], Media::Replace)?;
            }
            content::with_images(&field(".content"), &parts.into(), media, images)?
        }
        content => content::with_images(&field(".content"), content, media, images)?,
    };
    if matches!(role, "system" | "developer") && text.starts_with(BILLING_LINE) {
        text = text.split_once('\n').map_or("", |(_, rest)| rest).to_owned();
    }
    let mut message = Map::from_iter([("role".to_owned(), role.into()), ("content".to_owned(), text.into())]);
    for (name, value) in given {
        // Clients echo back nulls and empty lists. Drop them, because templates test whether a key is present.
        let is_empty = value.is_null() || value.as_array().is_some_and(Vec::is_empty);
        if !is_empty && !message.contains_key(name) && !REASONING_FIELDS.contains(&name.as_str()) {
            message.insert(name.clone(), value.clone());
        }
    }
    if !reasoning.is_empty() {
        message.insert("reasoning_content".into(), reasoning.into());
    }
    if let Some(calls) = message.get_mut("tool_calls") {
        if !calls.as_array().is_some_and(|calls| calls.iter().all(Value::is_object)) {
            return Err(type_error(&field(".tool_calls"), "an array of objects", calls));
        }
        let functions = calls.as_array_mut().into_iter().flatten().filter_map(|call| call.get_mut("function"));
        for function in functions.filter(|function| function.is_object()) {
            function["arguments"] = arguments(function["arguments"].take());
        }
    }
    Ok(message.into())
}

/// At least as many values as [`arguments`] reads from the strings of these messages.
pub(super) fn nested_values(messages: &[GivenMessage<'_>]) -> usize {
    let calls = messages.iter().filter_map(|message| message.value["tool_calls"].as_array()).flatten();
    let texts = calls.filter_map(|call| call["function"]["arguments"].as_str());
    // JSON that has been encoded twice hides its punctuation.
    texts
        .map(|text| if text.trim_start().starts_with('"') { text.len() / 2 } else { count_values(text.as_bytes()) })
        .sum()
}

/// Clients send arguments as a JSON string, but templates expect an object. Invalid JSON, as in a truncated call, is
/// wrapped and shown to the model unchanged.
fn arguments(given: Value) -> Value {
    match given {
        Value::Object(_) => given,
        Value::Null => json!({}),
        Value::String(text) if text.trim().is_empty() => json!({}),
        Value::String(text) => match serde_json::from_str(&text) {
            Ok(parsed) => arguments(parsed),
            Err(_) => json!({"invalid_arguments": text}),
        },
        other => json!({"invalid_arguments": other}),
    }
}
