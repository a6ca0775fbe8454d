//! The inputs of `/v1/embeddings` and `/classify`: texts, token ids or a conversation.

use std::sync::Arc;

use distkv_model::encoder::Input;
use serde_json::{Map, Value};

use super::check_count;
use super::tokens::{Source, Tokenizing};
use crate::completions::read_inputs;
use crate::conversation::Conversation;
use crate::conversation::images::Attachments;
use crate::dispatch::work::Work;
use crate::error::ApiError;
use crate::fields::Fields;
use crate::model::Model;
use crate::offload::for_client;
use crate::tools::ToolExtensions;

pub(crate) async fn read(fields: Fields, model: &Arc<Model>, work: &Work) -> Result<Vec<Input>, ApiError> {
    let field = match (fields.has("input"), fields.has("messages")) {
        (true, true) => return Err(ApiError::field("messages", "set only one of `input` and `messages`")),
        (false, true) => "messages",
        (_, false) => "input",
    };
    let tokenizing = Tokenizing::read(&fields, field, model, work)?;
    let sources: Vec<_> = match fields.get(field).filter(|given| field == "messages" || given[0]["role"].is_string()) {
        Some(messages) => {
            let conversation = fields.aside(|| {
                let (chat, tools) = (as_chat(&fields, messages), ToolExtensions::default());
                Conversation::translated(&chat, &*model.text, model.policy, &tools, Attachments::new(false))
            })?;
            drop(fields);
            let (text, _waiting) = (model.text.clone(), tokenizing.checkpoint.guard());
            return for_client(move |_| {
                let tokens = match conversation.prompt(&*text, tokenizing.purpose()) {
                    Err(error) if error.code == "context_length_exceeded" => {
                        Err(tokenizing.too_long(format_args!("prompt is too long")))
                    }
                    prompt => prompt,
                };
                let tokens = tokens?.tokens;
                tokenizing.each(vec![Source::Tokens(tokens)])
            })
            .await;
        }
        None => {
            let inputs = fields.aside(|| read_inputs(&fields, field, model))?;
            drop(fields);
            inputs.into_iter().map(Into::into).collect()
        }
    };
    check_count(field, sources.len())?;
    tokenizing.inputs(sources).await
}

/// The fields of a chat that has no generation prompt by default.
fn as_chat(fields: &Fields, messages: &Value) -> Fields {
    let others = fields.iter().filter(|(name, _)| !["input", "messages"].contains(&name.as_str()));
    let mut map = Map::from_iter(others.map(|(name, value)| (name.clone(), value.clone())));
    map.insert("messages".into(), messages.clone());
    if fields.get("add_generation_prompt").is_none() {
        map.insert("add_generation_prompt".into(), false.into());
    }
    fields.translated(map)
}
