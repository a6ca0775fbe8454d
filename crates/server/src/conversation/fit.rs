//! Rewrites the messages that a chat template would drop or refuse into ones that it shows.
//!
//! Each step first checks whether the conversation needs it and only then [probes](Probe) the template, so a
//! conversation that the template can show is left as it is.

use std::collections::HashMap;

use distkv_text::chat::{Chat, Ending, python_json};
use serde_json::{Value, json};

use super::calls::{describe_tools, use_kimi_ids};
use super::message::REASONING_FIELDS;
use super::probe::{Probe, Reasoning, SHORT_ID_LEN};
use distkv_text::parser::ToolCallFormat;

/// The content of a message that is there only because roles must alternate.
const FILLER: &str = "...";

/// `chat` holds [normalized](super::message) messages.
pub(super) fn fit(chat: &mut Chat, probe: &Probe<'_>, format: ToolCallFormat) {
    fit_developer_messages(&mut chat.messages, probe, format);
    if !probe.works() {
        return;
    }
    let messages = &mut chat.messages;
    fit_system_messages(messages, probe);
    if messages.iter().any(|message| has_calls(message) || is(message, "tool")) {
        fit_tool_calls(messages, probe, format);
    }
    fit_order(messages, probe, chat.ending);
    if messages.iter().any(|message| message.get("reasoning_content").is_some()) {
        // The text of a message that is continued must stay a string.
        let settled = messages.len() - usize::from(chat.ending == Ending::ContinueMessage);
        fit_reasoning(&mut messages[..settled], probe.reasoning());
        fit_reasoning(&mut messages[settled..], Reasoning::Field);
    }
    if messages.iter().any(has_calls) {
        probe.call_style().apply(messages);
    }
    fit_tools(chat, probe, format);
}

fn is(message: &Value, role: &str) -> bool {
    message["role"] == role
}

fn has_calls(message: &Value) -> bool {
    message.get("tool_calls").is_some()
}

fn content(message: &Value) -> &str {
    message["content"].as_str().unwrap_or_default()
}

/// Appends a paragraph to a string field.
fn append(message: &mut Value, field: &str, text: &str) {
    match message.get_mut(field) {
        _ if text.is_empty() => {}
        Some(Value::String(before)) if !before.is_empty() => before.extend(["\n\n", text]),
        _ => message[field] = text.into(),
    }
}

/// Chat templates expect the older name, `system`. Only DeepSeek V4 tells the two roles apart, but in some modes its
/// format discards developer messages.
fn fit_developer_messages(messages: &mut [Value], probe: &Probe<'_>, format: ToolCallFormat) {
    let is_deepseek_v4 = format == ToolCallFormat::DsmlV4;
    if !messages.iter().any(|message| is(message, "developer")) || is_deepseek_v4 && probe.shows_developer_messages() {
        return;
    }
    let mut follows_text = false;
    for message in messages {
        if is(message, "developer") {
            message["role"] = "system".into();
            // That format has no markers around a system message.
            if let Some(text) = message["content"].as_str().filter(|_| is_deepseek_v4 && follows_text) {
                message["content"] = format!("\n\n{text}").into();
            }
        }
        follows_text = is(message, "system") || is(message, "user");
    }
}

/// A later system message stays in its place, because moving it to the start would change the cached prefix.
fn fit_system_messages(messages: &mut Vec<Value>, probe: &Probe<'_>) {
    if messages[1..].iter().any(|message| is(message, "system")) && !probe.shows_later_system_messages() {
        for message in std::mem::take(messages) {
            let tagged = || format!("<system>\n{}\n</system>", content(&message));
            match messages.last_mut() {
                Some(last) if is(&message, "system") => match last["role"].as_str() {
                    Some("system") => append(last, "content", content(&message)),
                    Some("user" | "tool") => append(last, "content", &tagged()),
                    _ => messages.push(json!({"role": "user", "content": tagged()})),
                },
                _ => messages.push(message),
            }
        }
    }
    if is(&messages[0], "system") && !probe.shows_first_system_message() {
        messages[0]["role"] = "user".into();
    }
}

fn fit_tool_calls(messages: &mut Vec<Value>, probe: &Probe<'_>, format: ToolCallFormat) {
    if format == ToolCallFormat::Kimi {
        use_kimi_ids(messages);
    }
    let shows_calls = probe.shows_calls();
    if !shows_calls {
        *messages = std::mem::take(messages).into_iter().flat_map(|message| calls_as_text(message, format)).collect();
    } else if messages.iter().any(|message| message["tool_calls"].get(1).is_some()) && !probe.shows_parallel_calls() {
        serialize_calls(messages);
    }
    if shows_calls && !probe.accepts_any_call_id() {
        messages.iter_mut().for_each(shorten_ids);
    }
    // In Phi-4-mini's template, the role `tool` would open a list of definitions.
    let roles =
        ["tool", "tool_response", "observation"].into_iter().skip(usize::from(format == ToolCallFormat::PhiList));
    let role = roles.into_iter().find(|role| probe.shows_results(role));
    let needs_call =
        role == Some("tool") && !(probe.shows_results_without_calls() && probe.accepts_any_order_of_roles());
    let mut has_call = false;
    for message in messages {
        match role.filter(|_| has_call || !needs_call) {
            _ if !is(message, "tool") => has_call = has_calls(message) || has_call && !is(message, "assistant"),
            Some(role) => message["role"] = role.into(),
            None => {
                let text = format!("<tool_response>\n{}\n</tool_response>", content(message));
                *message = json!({"role": "user", "content": text});
            }
        }
    }
}

/// Writes a message's tool calls as the model would have.
fn calls_as_text(mut message: Value, format: ToolCallFormat) -> Vec<Value> {
    let Some(Value::Array(calls)) = message.as_object_mut().and_then(|message| message.remove("tool_calls")) else {
        return vec![message];
    };
    if let Some(syntax) = format.call_syntax() {
        let name = if format == ToolCallFormat::Kimi { "/id" } else { "/function/name" };
        let calls = calls.iter().map(|call| {
            (
                call.pointer(name).and_then(Value::as_str).unwrap_or_default(),
                python_json(&call["function"]["arguments"]),
            )
        });
        append(&mut message, "content", &format!("{}{}{}", format.opening(), syntax.write(calls), format.closing()));
        return vec![message];
    }
    let call = |call: &Value| json!({"name": call["function"]["name"], "arguments": call["function"]["arguments"]});
    let calls = calls.iter().map(call);
    if format == ToolCallFormat::NameLine {
        let named = |call: Value| json!({"role": "assistant", "metadata": call["name"], "content": call["arguments"].to_string()});
        return (!content(&message).is_empty()).then_some(message).into_iter().chain(calls.map(named)).collect();
    }
    let text = if format.is_list() {
        format!("{}{}{}", format.opening(), calls.collect::<Value>(), format.closing())
    } else {
        calls.map(|call| format!("<tool_call>\n{call}\n</tool_call>")).collect::<Vec<_>>().join("\n")
    };
    append(&mut message, "content", &text);
    vec![message]
}

/// Gives each of several calls a message of its own, followed by its result.
fn serialize_calls(messages: &mut Vec<Value>) {
    let mut rest = std::mem::take(messages).into_iter().peekable();
    while let Some(mut message) = rest.next() {
        let Some(calls) = message.get_mut("tool_calls").and_then(Value::as_array_mut).map(std::mem::take) else {
            messages.push(message);
            continue;
        };
        let mut results: Vec<_> = std::iter::from_fn(|| rest.next_if(|next| is(next, "tool"))).map(Some).collect();
        let by_id: HashMap<_, _> =
            results.iter().flatten().map(|result| result["tool_call_id"].to_string()).zip(0..).collect();
        for call in calls {
            let result = by_id.get(&call["id"].to_string()).and_then(|&at: &usize| results[at].take());
            message["tool_calls"] = json!([call]);
            messages.push(std::mem::replace(&mut message, json!({"role": "assistant", "content": ""})));
            messages.extend(result);
        }
        messages.extend(results.into_iter().flatten());
    }
}

fn shorten_ids(message: &mut Value) {
    let shorten = |id: &mut Value| {
        let text = id.as_str().unwrap_or_default();
        if text.len() != SHORT_ID_LEN || !text.chars().all(|c| c.is_ascii_alphanumeric()) {
            *id = blake3::hash(text.as_bytes()).to_hex()[..SHORT_ID_LEN].into();
        }
    };
    if is(message, "tool") {
        shorten(&mut message["tool_call_id"]);
    }
    let calls = message.get_mut("tool_calls").and_then(Value::as_array_mut);
    calls.into_iter().flatten().for_each(|call| shorten(&mut call["id"]));
}

/// Drops empty assistant messages and makes user and assistant alternate, for the templates that insist on it.
fn fit_order(messages: &mut Vec<Value>, probe: &Probe<'_>, ending: Ending) {
    let is_empty = |message: &Value| is(message, "assistant") && content(message).is_empty() && !has_calls(message);
    if messages.iter().any(is_empty) && !probe.accepts_empty_assistant_message() {
        let continued = messages.pop_if(|_| ending == Ending::ContinueMessage);
        messages.retain(|message| !is_empty(message));
        messages.extend(continued);
    }
    let alternates = |message: &&Value| !is(message, "system");
    let roles = ["user", "assistant"].into_iter().cycle();
    let is_regular = messages.iter().filter(alternates).zip(roles).all(|(m, role)| is(m, role) && !has_calls(m));
    if is_regular || probe.accepts_any_order_of_roles() {
        return;
    }
    // Tool calls and their results do not count as the assistant's turn in these templates.
    let needs_assistant_message = !probe.accepts_user_after_result();
    for message in std::mem::take(messages) {
        let last = messages.last_mut().filter(|last| !is(last, "system"));
        let in_tool_loop = last.as_ref().is_some_and(|last| is(last, "tool") || has_calls(last));
        match (last, message["role"].as_str()) {
            (None, Some("assistant" | "tool")) => messages.push(json!({"role": "user", "content": FILLER})),
            (_, Some("user")) if in_tool_loop && needs_assistant_message => {
                messages.push(json!({"role": "assistant", "content": FILLER}));
            }
            (Some(last), Some(role @ ("user" | "assistant"))) if is(last, role) && !in_tool_loop => {
                for field in ["content", "reasoning_content"] {
                    append(last, field, message[field].as_str().unwrap_or_default());
                }
                if let Some(calls) = message.get("tool_calls") {
                    last["tool_calls"] = calls.clone();
                }
                continue;
            }
            _ => {}
        }
        messages.push(message);
    }
}

fn fit_reasoning(messages: &mut [Value], style: Reasoning) {
    for message in messages.iter_mut().filter(|message| message.get("reasoning_content").is_some()) {
        let text = content(message).to_owned();
        match style {
            Reasoning::Part => {
                let thought = json!({"type": "thinking", "thinking": message["reasoning_content"]});
                message["content"] = json!([thought, {"type": "text", "text": text}]);
            }
            Reasoning::FieldWithoutContent if has_calls(message) => {
                append(message, "reasoning_content", &text);
                message["content"] = "".into();
            }
            _ => {}
        }
        let reasoning = message["reasoning_content"].clone();
        REASONING_FIELDS.into_iter().for_each(|field| message[field] = reasoning.clone());
    }
}

fn fit_tools(chat: &mut Chat, probe: &Probe<'_>, format: ToolCallFormat) {
    let Some(tools) = &mut chat.tools else { return };
    let is_bare = |tool: &Value| ["description", "parameters"].iter().any(|key| tool["function"][key].is_null());
    if tools.iter().any(is_bare) && !probe.accepts_tools_without_description() {
        for function in tools.iter_mut().map(|tool| &mut tool["function"]) {
            let defaults = [("description", json!("")), ("parameters", json!({"type": "object", "properties": {}}))];
            for (key, default) in defaults {
                if function[key].is_null() {
                    function[key] = default;
                }
            }
        }
    }
    // Phi-4-mini's template takes the definitions as a string in the system message.
    if format == ToolCallFormat::PhiList && !probe.uses_tools() {
        let functions: Value = tools.iter().map(|tool| tool["function"].clone()).collect();
        if !chat.messages.first().is_some_and(|first| is(first, "system")) {
            chat.messages.insert(0, json!({"role": "system", "content": "You are a helpful assistant with tools."}));
        }
        chat.messages[0]["tools"] = functions.to_string().into();
        chat.tools = None;
    } else if let Some(text) = describe_tools(tools, format).filter(|_| !probe.uses_tools()) {
        if !chat.messages.first().is_some_and(|first| is(first, "system")) {
            chat.messages.insert(0, json!({"role": "system", "content": ""}));
        }
        append(&mut chat.messages[0], "content", &text);
        chat.tools = None;
    }
}
