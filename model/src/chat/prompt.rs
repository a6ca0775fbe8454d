//! Tokenizes a chat. Special tokens written by the template are encoded as such; the same strings inside messages are
//! encoded as plain text.

use serde_json::{Map, Value};

use super::ChatTemplate;
use crate::error::{ModelError, Result};
use crate::tokenizer::{MARK, Purpose, Tokenizer};

/// The inputs of a chat template.
#[derive(Clone, Debug, Default)]
pub struct Chat {
    /// Messages in OpenAI's format, with `role` and `content`.
    pub messages: Vec<Value>,
    /// Tool definitions in OpenAI's format.
    pub tools: Option<Vec<Value>>,
    /// Documents for templates that support retrieval-augmented generation.
    pub documents: Option<Vec<Value>>,
    /// Extra template variables, e.g. `enable_thinking`.
    pub variables: Map<String, Value>,
    pub ending: Ending,
}

/// How a prompt ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ending {
    /// With the start of the assistant's turn (`add_generation_prompt`).
    #[default]
    GenerationPrompt,
    /// With the end of the last message.
    Message,
    /// Inside the last message, which the completion continues (`continue_final_message`).
    ContinueMessage,
}

/// A rendered and tokenized prompt.
#[derive(Clone, Debug, PartialEq)]
pub struct Prompt {
    pub text: String,
    pub tokens: Vec<u32>,
}

impl ChatTemplate {
    /// Renders and tokenizes `chat`. `add_special` also adds the tokenizer's BOS token, which most templates write
    /// themselves.
    ///
    /// A template may reject the messages, e.g. two in a row with the same role; the error carries its message.
    pub fn prompt(&self, tokenizer: &Tokenizer, chat: &Chat, add_special: bool, purpose: Purpose) -> Result<Prompt> {
        let has_special = |value: &Value| any_string(value, &|text| tokenizer.contains_special(text));
        let lists = [Some(&chat.messages), chat.tools.as_ref(), chat.documents.as_ref()];
        if !lists.into_iter().flatten().flatten().chain(chat.variables.values()).any(has_special) {
            let text = self.text(chat)?;
            return Ok(Prompt { tokens: tokenizer.encode_for(purpose, &text, add_special)?, text });
        }
        let mark = |value: &Value| map_strings(value, &|text| tokenizer.mark_specials(text));
        let marked = Chat {
            messages: chat.messages.iter().map(mark).collect(),
            tools: chat.tools.as_ref().map(|tools| tools.iter().map(mark).collect()),
            documents: chat.documents.as_ref().map(|documents| documents.iter().map(mark).collect()),
            variables: chat.variables.iter().map(|(name, value)| (name.clone(), mark(value))).collect(),
            ending: chat.ending,
        };
        let text = self.text(&marked)?;
        Ok(Prompt { tokens: tokenizer.encode_marked(purpose, &text, add_special)?, text: text.replace(MARK, "") })
    }

    /// Renders `chat` without tokenizing it.
    pub fn text(&self, chat: &Chat) -> Result<String> {
        let mut variables = chat.variables.clone();
        variables.insert("documents".into(), chat.documents.clone().map_or(Value::Null, Value::Array));
        let add_generation_prompt = chat.ending == Ending::GenerationPrompt;
        let mut text = self.render_with(&chat.messages, chat.tools.as_deref(), add_generation_prompt, &variables)?;
        if chat.ending == Ending::ContinueMessage {
            let last = chat.messages.last().and_then(|message| message["content"].as_str()).unwrap_or_default().trim();
            let end = text.rfind(last).filter(|_| !last.is_empty()).map(|at| at + last.len());
            let end = end.ok_or_else(|| {
                ModelError::Chat("cannot continue the last message: it is not in the rendered prompt".into())
            })?;
            text.truncate(end);
        }
        Ok(text)
    }
}

/// Returns true if `predicate` holds for any string in `value`, including object keys.
fn any_string(value: &Value, predicate: &dyn Fn(&str) -> bool) -> bool {
    match value {
        Value::String(text) => predicate(text),
        Value::Array(items) => items.iter().any(|item| any_string(item, predicate)),
        Value::Object(map) => map.iter().any(|(name, item)| predicate(name) || any_string(item, predicate)),
        _ => false,
    }
}

/// Applies `transform` to every string in `value`, including object keys.
fn map_strings(value: &Value, transform: &dyn Fn(&str) -> String) -> Value {
    match value {
        Value::String(text) => Value::String(transform(text)),
        Value::Array(items) => items.iter().map(|item| map_strings(item, transform)).collect(),
        Value::Object(map) => map.iter().map(|(name, item)| (transform(name), map_strings(item, transform))).collect(),
        plain => plain.clone(),
    }
}
