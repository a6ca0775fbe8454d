//! Reads the content parts of all three APIs as text, in which a mark stands for each image.
//!
//! Agents resend their history unchanged, so a part that was refused once would be refused in every later turn. Only
//! the user messages that have no answer yet can therefore fail for what they contain.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::images::Attachments;
use crate::error::ApiError;
use crate::fields::type_error;

/// What to do with a part that the model cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Media {
    Refuse,
    /// Tell the model that something was there.
    Replace,
}

/// Like [`with_images`], where images are not expected.
pub(crate) fn text(field: &str, content: &Value, media: Media) -> Result<String, ApiError> {
    with_images(field, content, media, &mut Attachments::default())
}

/// Flattens `content`, a string or an array of parts, joining adjacent texts with newlines.
pub(crate) fn with_images(
    field: &str,
    content: &Value,
    media: Media,
    images: &mut Attachments,
) -> Result<String, ApiError> {
    match content {
        Value::Null => Ok(String::new()),
        Value::String(text) => Ok(text.clone()),
        Value::Array(parts) => {
            let mut text = String::new();
            let mut follows_text = false;
            for one in parts.iter().filter_map(in_usual_form) {
                let one = &*one;
                let is_image = images.takes_images && one["type"].as_str().and_then(medium) == Some("image");
                text.extend((std::mem::replace(&mut follows_text, !is_image) && !is_image).then_some('\n'));
                text += &if is_image { images.add(field, one, media) } else { part(field, one, media, images)? };
            }
            Ok(text)
        }
        other => Err(type_error(field, "a string or an array of parts", other)),
    }
}

/// vLLM also takes a string, and a part whose field implies its type. It skips a text part without text.
fn in_usual_form(part: &Value) -> Option<Cow<'_, Value>> {
    const IMPLIED: [&str; 7] =
        ["image_url", "image_embeds", "audio_url", "input_audio", "audio_embeds", "video_url", "tool_reference"];
    let as_text = |text: &Value| Some(Cow::Owned(json!({"type": "text", "text": text})));
    let implied = || IMPLIED.into_iter().find(|name| part.get(name).is_some());
    match part["type"].as_str().or_else(implied) {
        _ if part.is_string() => as_text(part),
        Some(kind @ ("text" | "refusal")) if part.get(kind) == Some(&Value::Null) => None,
        Some("tool_reference") if part["name"].is_string() => as_text(&part["name"]),
        Some(kind) if part["type"].is_null() => {
            let mut typed = part.clone();
            typed["type"] = kind.into();
            Some(Cow::Owned(typed))
        }
        _ => Some(Cow::Borrowed(part)),
    }
}

fn part(field: &str, part: &Value, media: Media, images: &mut Attachments) -> Result<String, ApiError> {
    let kind = part["type"].as_str().ok_or_else(|| type_error(field, "an array of parts with a `type`", part))?;
    if let "text" | "input_text" | "output_text" | "refusal" = kind {
        let name = if kind == "refusal" { "refusal" } else { "text" };
        let text = part[name].as_str().map(str::to_owned);
        return text.ok_or_else(|| type_error(&format!("{field}.{name}"), "a string", &part[name]));
    }
    let is_typed = |parts: &[Value]| parts.iter().all(|part| part["type"].is_string());
    let body = match (&part["text"], part.get("content").unwrap_or(&part["source"]["content"])) {
        (Value::String(text), _) | (_, Value::String(text)) => Some(text.clone()),
        (_, content @ Value::Array(parts)) if is_typed(parts) => Some(with_images(field, content, media, images)?),
        _ => text_file(part),
    };
    if let Some(body) = body {
        let labels = [&part["title"], &part["source"], &part["context"], &part["filename"], &part["file"]["filename"]];
        return Ok(labels.into_iter().filter_map(Value::as_str).chain([body.as_str()]).collect::<Vec<_>>().join("\n"));
    }
    let readable = if images.takes_images { "text and image" } else { "text" };
    match (media, medium(kind)) {
        (Media::Refuse, medium) => {
            // After "could not process image", Claude Code drops the image from its history.
            let what = medium.map_or_else(String::new, |medium| format!("; could not process {medium}"));
            let reason = format!("only {readable} input is supported, not content parts of type {kind:?}{what}");
            Err(ApiError::unsupported(field, &reason))
        }
        (Media::Replace, Some(medium)) if images.takes_images => {
            Ok(format!("[{medium} omitted: this model reads only text and images]"))
        }
        (Media::Replace, Some(medium)) => Ok(format!("[{medium} omitted: this model reads only text]")),
        (Media::Replace, None) => Ok(as_json(part)),
    }
}

/// What a part of this type shows, if it is not text.
fn medium(kind: &str) -> Option<&'static str> {
    const MEDIA: [(&str, &str); 6] = [
        ("image", "image"),
        ("screenshot", "image"),
        ("audio", "audio"),
        ("video", "video"),
        ("document", "document"),
        ("file", "file"),
    ];
    MEDIA.into_iter().find(|(word, _)| kind.split('_').any(|part| part == *word)).map(|(_, medium)| medium)
}

/// The content of a document or file part that is plain text.
fn text_file(part: &Value) -> Option<String> {
    let source = &part["source"];
    let (media_type, encoded) = match source["type"].as_str() {
        Some("text") => return source["data"].as_str().map(str::to_owned),
        Some("base64") => (source["media_type"].as_str()?, source["data"].as_str()?),
        _ => {
            let url = part["file_data"].as_str().or(part["file"]["file_data"].as_str())?;
            url.strip_prefix("data:")?.split_once(";base64,")?
        }
    };
    let is_text = media_type.starts_with("text/") || media_type == "application/json";
    is_text.then(|| String::from_utf8(STANDARD.decode(encoded).ok()?).ok()).flatten()
}

/// A part or an item that we know nothing about, such as a hosted tool's result, without its opaque fields.
pub(crate) fn as_json(value: &Value) -> String {
    fn strip(value: &mut Value) {
        /// Longer words are encoded data.
        const MAX_WORD_BYTES: usize = 2048;
        match value {
            Value::Object(map) => {
                // `cache_control` moves from turn to turn, which would defeat the prefix cache.
                map.retain(|key, _| !key.starts_with("encrypted") && key != "cache_control" && key != "signature");
                map.values_mut().for_each(strip);
            }
            Value::Array(items) => items.iter_mut().for_each(strip),
            Value::String(text) if text.len() > MAX_WORD_BYTES && !text.contains(' ') => *text = "[omitted]".into(),
            _ => {}
        }
    }
    let mut value = value.clone();
    strip(&mut value);
    value.to_string()
}
