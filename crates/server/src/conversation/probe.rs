//! Finds out what a chat template can show, by rendering small conversations.
//!
//! The results depend on the template and not on a conversation's history, so a message is fitted the same way in every
//! turn and stays in the prefix cache.

use std::cell::OnceCell;

use distkv_node::TextModel;
use distkv_text::chat::Chat;
use serde_json::{Value, json};

use super::calls::CallStyle;
use super::message::REASONING_FIELDS;

/// Mistral's templates accept only tool call IDs of nine alphanumeric characters.
pub(super) const SHORT_ID_LEN: usize = 9;
const IDS: [&str; 2] = ["probe0001", "probe0002"];

/// How a template wants the reasoning of an assistant message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reasoning {
    /// In one of [`REASONING_FIELDS`].
    Field,
    /// The same, but a message with tool calls cannot have both reasoning and content.
    FieldWithoutContent,
    /// As a `thinking` part of the content.
    Part,
}

pub(super) struct Probe<'a> {
    text: &'a dyn TextModel,
    template: Option<&'a str>,
    /// Has the request's variables, and one tool if the request has any.
    base: Chat,
    call_style: OnceCell<CallStyle>,
}

fn say(role: &str, content: &str) -> Value {
    json!({"role": role, "content": content})
}

fn calls(ids: &[&str]) -> Value {
    let call =
        |id| json!({"id": id, "type": "function", "function": {"name": "f", "arguments": {"a": format!("@{id}")}}});
    json!({"role": "assistant", "content": "", "tool_calls": ids.iter().map(call).collect::<Vec<_>>()})
}

fn result(role: &str, id: &str) -> Value {
    json!({"role": role, "tool_call_id": id, "content": "@result"})
}

impl<'a> Probe<'a> {
    pub(super) fn new(text: &'a dyn TextModel, template: Option<&'a str>, chat: &Chat) -> Self {
        let function = json!({"name": "f", "description": "d", "parameters": {"type": "object", "properties": {}}});
        let tools = chat.tools.as_ref().map(|_| vec![json!({"type": "function", "function": function})]);
        let base = Chat { tools, variables: chat.variables.clone(), ..Chat::default() };
        Self { text, template, base, call_style: OnceCell::new() }
    }

    /// Whether `messages` are accepted, and the prompt has the `expected` strings in this order.
    fn shows(&self, messages: &[Value], expected: &[&str]) -> bool {
        let has_calls = messages.iter().any(|message| message.get("tool_calls").is_some());
        self.shows_in(if has_calls { self.call_style() } else { CallStyle::Object }, messages, expected)
    }

    /// The first style in which the template shows a call; objects if it shows none.
    pub(super) fn call_style(&self) -> CallStyle {
        let shows = |style: &CallStyle| self.shows_in(*style, &[say("user", "u"), calls(&IDS[..1])], &["@probe0001"]);
        let styles = [CallStyle::Object, CallStyle::Text, CallStyle::TextAlone];
        *self.call_style.get_or_init(|| styles.into_iter().find(shows).unwrap_or(CallStyle::Object))
    }

    fn shows_in(&self, style: CallStyle, messages: &[Value], expected: &[&str]) -> bool {
        let mut chat = Chat { messages: messages.to_vec(), ..self.base.clone() };
        style.apply(&mut chat.messages);
        self.text.render(&chat, self.template).is_ok_and(|prompt| {
            expected.iter().try_fold(prompt.as_str(), |rest, text| Some(rest.split_once(text)?.1)).is_some()
        })
    }

    /// False for a template that fails on the simplest chat, so that other failures say nothing about it.
    pub(super) fn works(&self) -> bool {
        self.shows(&[say("user", "@1")], &["@1"])
    }

    pub(super) fn shows_first_system_message(&self) -> bool {
        let mut messages = vec![say("system", "@system"), say("user", "u")];
        // Some templates put it into the last message, and only if that is the user's.
        if self.base.tools.is_some() && self.shows_results("tool") {
            messages.extend([calls(&IDS[..1]), result("tool", IDS[0])]);
        }
        self.shows(&messages, &["@system"])
    }

    pub(super) fn shows_later_system_messages(&self) -> bool {
        let messages = [
            say("system", "@1"),
            say("system", "@2"),
            say("user", "@3"),
            say("assistant", "@4"),
            say("user", "@5"),
            say("system", "@6"),
        ];
        self.shows(&messages, &["@1", "@2", "@3", "@4", "@5", "@6"])
    }

    pub(super) fn shows_developer_messages(&self) -> bool {
        self.shows(&[say("developer", "@developer"), say("user", "u")], &["@developer"])
    }

    pub(super) fn reasoning(&self) -> Reasoning {
        let calling = |fields: Value| {
            let mut message = calls(&IDS[..1]);
            fields.as_object().into_iter().flatten().for_each(|(name, value)| message[name] = value.clone());
            [say("user", "u"), message, result("tool", IDS[0])]
        };
        let mut fields: Value = REASONING_FIELDS.into_iter().map(|name| (name, "@thought")).collect();
        if self.shows(&calling(fields.clone()), &["@thought"]) {
            fields["content"] = "c".into();
            return if self.shows(&calling(fields), &[]) { Reasoning::Field } else { Reasoning::FieldWithoutContent };
        }
        let part = calling(json!({"content": [{"type": "thinking", "thinking": "@thought"}]}));
        // A template that expects a string may print the list, with the keys in quotes.
        let prints_list = ["'thinking'", "\"thinking\""].iter().any(|key| self.shows(&part, &[key]));
        if self.shows(&part, &["@thought"]) && !prints_list { Reasoning::Part } else { Reasoning::Field }
    }

    pub(super) fn shows_calls(&self) -> bool {
        self.shows(&[say("user", "u"), calls(&IDS[..1])], &["@probe0001"])
    }

    pub(super) fn shows_parallel_calls(&self) -> bool {
        self.shows(&[say("user", "u"), calls(&IDS)], &["@probe0001", "@probe0002"])
    }

    pub(super) fn accepts_any_call_id(&self) -> bool {
        self.shows(&[say("user", "u"), calls(&["call_of_any_length"])], &[])
    }

    pub(super) fn shows_results(&self, role: &str) -> bool {
        self.shows(&[say("user", "u"), calls(&IDS[..1]), result(role, IDS[0])], &["@result"])
    }

    pub(super) fn shows_results_without_calls(&self) -> bool {
        self.shows(&[say("user", "u"), result("tool", IDS[0])], &["@result"])
    }

    pub(super) fn accepts_user_after_result(&self) -> bool {
        self.shows(&[say("user", "u"), calls(&IDS[..1]), result("tool", IDS[0]), say("user", "u")], &[])
    }

    pub(super) fn accepts_empty_assistant_message(&self) -> bool {
        self.shows(&[say("user", "u"), say("assistant", ""), say("user", "u")], &[])
    }

    pub(super) fn accepts_any_order_of_roles(&self) -> bool {
        self.shows(&[say("user", "u"), say("user", "u")], &[])
    }

    /// False if the prompt is the same without tools.
    pub(super) fn uses_tools(&self) -> bool {
        let system = self.shows_first_system_message().then(|| say("system", "s"));
        let chat = Chat { messages: system.into_iter().chain([say("user", "u")]).collect(), ..self.base.clone() };
        let with_tools = self.text.render(&chat, self.template).ok();
        with_tools.is_none() || with_tools != self.text.render(&Chat { tools: None, ..chat }, self.template).ok()
    }

    pub(super) fn accepts_tools_without_description(&self) -> bool {
        let tools = Some(vec![json!({"type": "function", "function": {"name": "f"}})]);
        Self { base: Chat { tools, ..self.base.clone() }, call_style: OnceCell::new(), ..*self }.works()
    }
}
