//! The inputs of `/v1/embeddings` and `/classify`: texts, token ids or conversations.

use std::sync::Arc;

use distkv_model::encoder::Input;
use distkv_node::dispatch::work::TokenizedRequest;
use distkv_node::model::Model;
use serde_json::Value;

use super::check_count;
use super::tokens::{InputSource, Tokenizing};
use crate::completions::read_inputs;
use crate::conversation::images::Attachments;
use crate::conversation::{Conversation, GivenChat};
use crate::error::ApiError;
use crate::fields::Fields;
use crate::offload::for_client;

/// The most bytes of the other fields of a request, times its conversations, each of which gets a copy.
const MAX_REPEATED_BYTES: usize = 64 << 20;

pub(crate) async fn read(fields: Fields, model: &Arc<Model>, work: &TokenizedRequest) -> Result<Vec<Input>, ApiError> {
    let field = match (fields.has("input"), fields.has("messages")) {
        (true, true) => return Err(ApiError::field("messages", "set only one of `input` and `messages`")),
        (false, true) => "messages",
        (_, false) => "input",
    };
    let tokenizing = Tokenizing::read(&fields, field, model, work)?;
    let conversations = match fields.get(field) {
        Some(Value::Array(batch)) if batch.first().is_some_and(|first| first[0]["role"].is_string()) => batch,
        Some(one) if field == "messages" || one[0]["role"].is_string() => std::slice::from_ref(one),
        _ => {
            let inputs = fields.aside(|| read_inputs(&fields, field, model))?;
            drop(fields);
            check_count(field, inputs.len())?;
            return tokenizing.inputs(inputs.into_iter().map(Into::into).collect()).await;
        }
    };
    check_count(field, conversations.len())?;
    let conversations = fields.aside(|| read_conversations(&fields, field, conversations, model))?;
    drop(fields);
    let text = model.text.clone();
    let _waiting = tokenizing.checkpoint.guard();
    for_client(move |checkpoint| {
        let tokens = |conversation: Conversation| {
            checkpoint.pass()?;
            match conversation.prompt(&*text, tokenizing.purpose()) {
                Err(error) if error.code == "context_length_exceeded" => {
                    Err(tokenizing.too_long(format_args!("prompt is too long")))
                }
                prompt => Ok(InputSource::Tokens(prompt?.tokens)),
            }
        };
        tokenizing.each(conversations.into_iter().map(tokens).collect::<Result<_, _>>()?)
    })
    .await
}

/// They have no generation prompt by default.
fn read_conversations(
    fields: &Fields,
    field: &str,
    all: &[Value],
    model: &Model,
) -> Result<Vec<Conversation>, ApiError> {
    let others = fields.iter().filter(|(name, _)| !["input", "messages"].contains(&name.as_str()));
    let mut common = Value::from_iter(others.map(|(name, value)| (name.clone(), value.clone())));
    if fields.get("add_generation_prompt").is_none() {
        common["add_generation_prompt"] = false.into();
    }
    // A tree of values takes many times the bytes of its JSON.
    if (all.len() - 1) * size_of::<Value>() * common.to_string().len() > MAX_REPEATED_BYTES {
        let message = format!("the other fields are too large for {} conversations; send fewer at once", all.len());
        return Err(ApiError::field(field, message));
    }
    let read = |messages: &Value| {
        let mut chat = common.as_object().cloned().unwrap_or_default();
        chat.insert("messages".into(), messages.clone());
        let chat = fields.translated(chat);
        let input =
            GivenChat { images: Attachments::new(false), ..GivenChat::read(&chat, &*model.text, model.policy)? };
        Conversation::new(input, &chat, &*model.text)
    };
    all.iter().map(read).collect()
}
