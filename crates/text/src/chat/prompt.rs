//! Tokenizes a chat. Special tokens written by the template are encoded as such; the same strings inside messages are
//! encoded as plain text.

use std::borrow::Cow;

use serde_json::{Map, Value, json};

use super::ChatTemplate;
use crate::tokenizer::{MARK, Purpose, Tokenizer};
use distkv_error::model::{ModelError, Result};

const CONTINUE_TAG: &str = "DISTKV_CONTINUES_HERE ";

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

impl Chat {
    /// The text of the message that the completion continues; empty if there is none.
    pub fn continued(&self) -> String {
        let mut last = self.messages.last().filter(|_| self.ending == Ending::ContinueMessage).cloned();
        last.as_mut().and_then(last_text).map(std::mem::take).unwrap_or_default()
    }

    /// The chat with a [`MARK`] before each special token and each role token in it; `None` if it has none.
    pub fn escaped(&self, template: &ChatTemplate, tokenizer: &Tokenizer) -> Option<Self> {
        let escaper = tokenizer.escaper(template.separators());
        let has_special = |value: &Value| any_string(value, &|text| escaper.applies_to(text));
        let lists = [Some(&self.messages), self.tools.as_ref(), self.documents.as_ref()];
        let mark = |value: &Value| map_strings(value, &|text| escaper.mark(text));
        lists.into_iter().flatten().flatten().chain(self.variables.values()).any(has_special).then(|| Self {
            messages: self.messages.iter().map(mark).collect(),
            tools: self.tools.as_ref().map(|tools| tools.iter().map(mark).collect()),
            documents: self.documents.as_ref().map(|documents| documents.iter().map(mark).collect()),
            variables: self.variables.iter().map(|(name, value)| (name.clone(), mark(value))).collect(),
            ending: self.ending,
        })
    }
}

/// How a prompt ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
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

impl Prompt {
    /// Tokenizes the `text` of a chat that may have been [escaped](Chat::escaped).
    pub fn encode(
        tokenizer: &Tokenizer,
        text: String,
        is_escaped: bool,
        add_special: bool,
        purpose: Purpose,
    ) -> Result<Self> {
        Ok(match is_escaped {
            true => {
                Self { tokens: tokenizer.encode_marked(purpose, &text, add_special)?, text: text.replace(MARK, "") }
            }
            false => Self { tokens: tokenizer.encode_for(purpose, &text, add_special)?, text },
        })
    }
}

impl ChatTemplate {
    /// Renders and tokenizes `chat`. `add_special` also adds the tokenizer's BOS token, which most templates write
    /// themselves.
    ///
    /// A template may reject the messages, e.g. two in a row with the same role; the error carries its message.
    pub fn prompt(&self, tokenizer: &Tokenizer, chat: &Chat, add_special: bool, purpose: Purpose) -> Result<Prompt> {
        let escaped = chat.escaped(self, tokenizer);
        Prompt::encode(tokenizer, self.text(escaped.as_ref().unwrap_or(chat))?, escaped.is_some(), add_special, purpose)
    }

    /// Renders `chat` without tokenizing it.
    pub fn text(&self, chat: &Chat) -> Result<String> {
        let mut variables = chat.variables.clone();
        variables.insert("documents".into(), chat.documents.clone().map_or(Value::Null, Value::Array));
        let add_generation_prompt = chat.ending == Ending::GenerationPrompt;
        self.fit_effort(&mut variables);
        let mut messages = Cow::Borrowed(&chat.messages[..]);
        if self.needs_parts() {
            messages = chat.messages.iter().map(with_parts).collect();
        }
        let render =
            |messages: &[Value]| self.render_with(messages, chat.tools.as_deref(), add_generation_prompt, &variables);
        if chat.ending != Ending::ContinueMessage {
            return render(&messages);
        }
        // As in transformers, a tag shows where the message ends, and whether the template trims it.
        let failed = || ModelError::Chat("cannot continue the last message: it is not in the rendered prompt".into());
        let last = messages.to_mut().last_mut().and_then(last_text).ok_or_else(failed)?;
        let continued = last.trim().to_owned();
        *last += CONTINUE_TAG;
        let mut text = render(&messages)?;
        let end = text.rfind(CONTINUE_TAG.trim_end()).filter(|_| text.contains(&continued)).ok_or_else(failed)?;
        text.truncate(if text[end..].starts_with(CONTINUE_TAG) { end } else { text[..end].trim_end().len() });
        Ok(text)
    }

    /// The texts that the template writes before, between and after the contents of messages.
    fn separators(&self) -> &[String] {
        const CONTENT: &str = "@probe";
        // A template may refuse any of these conversations. The last one is a reranker's.
        const CONVERSATIONS: [&[&str]; 5] = [
            &["user", "assistant", "user"],
            &["system", "user"],
            &["developer", "user"],
            &["user", "assistant", "tool", "assistant", "user"],
            &["query", "document"],
        ];
        self.shared.separators.get_or_init(|| {
            let render = |roles: &[&str]| {
                let messages = roles.iter().map(|role| json!({"role": role, "content": CONTENT})).collect();
                self.text(&Chat { messages, ..Chat::default() }).ok()
            };
            let texts = Vec::from_iter(CONVERSATIONS.into_iter().filter_map(render));
            texts.iter().flat_map(|text| text.split(CONTENT)).map(str::to_owned).collect()
        })
    }

    /// Some templates of multimodal models show a message's content only if it is a list of parts.
    fn needs_parts(&self) -> bool {
        let message = json!({"role": "user", "content": "@probe"});
        let shows = |message: Value| self.render(&[message], None, true).is_ok_and(|text| text.contains("@probe"));
        *self.shared.needs_parts.get_or_init(|| !shows(message.clone()) && shows(with_parts(&message)))
    }
}

/// A message's content, or the last of its parts that is text.
fn last_text(message: &mut Value) -> Option<&mut String> {
    let text = match message.get_mut("content")? {
        Value::Array(parts) => parts.iter_mut().rev().find_map(|part| part.get_mut("text"))?,
        content => content,
    };
    if let Value::String(text) = text { Some(text) } else { None }
}

fn with_parts(message: &Value) -> Value {
    let mut message = message.clone();
    if let Some(content) = message.get_mut("content").filter(|content| content.is_string()) {
        *content = json!([{"type": "text", "text": content.take()}]);
    }
    message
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
