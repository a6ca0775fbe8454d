//! Translates a Messages API request to a chat request.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use crate::chat::{ChatRequest, FieldNames};
use crate::conversation::content::{self, Media};
use crate::conversation::images::Attachments;
use crate::error::ApiError;
use crate::fields::{Fields, type_error};
use crate::tools::ToolExtensions;

const TRANSLATED: [&str; 9] = [
    "system",
    "messages",
    "tools",
    "tool_choice",
    "stop_sequences",
    "thinking",
    "metadata",
    "output_config",
    "output_format",
];

pub(super) fn translate(fields: &Fields, mut images: Attachments) -> Result<ChatRequest, ApiError> {
    // Fields common to both APIs, and this server's extensions, pass through unchanged.
    let passthrough = fields.iter().filter(|(name, _)| !TRANSLATED.contains(&name.as_str()));
    let mut chat: Map<String, Value> = passthrough.map(|(name, value)| (name.clone(), value.clone())).collect();
    let mut names = vec![("stop".to_owned(), "stop_sequences".to_owned())];
    let mut history = History::with_tools(fields.array("tools")?.map(Vec::as_slice).unwrap_or_default());
    if let Some(system) = fields.get("system") {
        history.messages.push(json!({"role": "system", "content": content::text("system", system, Media::Refuse)?}));
        names.push(("messages[0]".into(), "system".into()));
    }
    let given = fields.array("messages")?.ok_or_else(|| ApiError::field("messages", "`messages` is required"))?;
    for (i, message) in given.iter().enumerate() {
        let (field, before) = (format!("messages[{i}]"), history.messages.len());
        history.push(&field, message, &mut images)?;
        names.extend((before..history.messages.len()).map(|at| (format!("messages[{at}]"), field.clone())));
    }
    let History { mut messages, tools, deferred, .. } = history;
    if !["continue_final_message", "add_generation_prompt"].iter().any(|field| chat.contains_key(*field))
        && let Some(last) = messages.last().filter(|last| last["role"] == "assistant" && last["tool_calls"].is_null())
    {
        let has_text = |part: &Value| part["text"].as_str().is_some_and(|text| !text.trim().is_empty());
        match &last["content"] {
            Value::Array(parts) if !parts.iter().any(has_text) => drop(messages.pop()),
            Value::String(text) if text.trim().is_empty() => drop(messages.pop()),
            _ => drop(chat.insert("continue_final_message".into(), true.into())),
        }
    }
    chat.insert("messages".into(), messages.into());
    chat.insert("tools".into(), tools.into());
    if let Some(stops) = fields.array("stop_sequences")? {
        chat.insert("stop".into(), stops.clone().into());
    }
    tool_choice(fields, &mut chat)?;
    output_options(fields, &mut chat, &mut names)?;
    let tools = ToolExtensions { deferred, ..ToolExtensions::default() };
    Ok(ChatRequest { fields: fields.translated(chat), names, tools, images, clamps_max_tokens: true })
}

fn tool_choice(fields: &Fields, chat: &mut Map<String, Value>) -> Result<(), ApiError> {
    let Some(choice) = fields.object("tool_choice")? else { return Ok(()) };
    let kind = choice.get("type").unwrap_or(&Value::Null);
    let value = match kind.as_str() {
        Some("any") => "required".into(),
        Some("tool") => json!({"type": "function", "function": {"name": choice.get("name")}}),
        Some("auto" | "none") => kind.clone(),
        _ => return Err(type_error("tool_choice.type", "auto, any, tool or none", kind)),
    };
    chat.insert("tool_choice".into(), value);
    let single_call = choice.get("disable_parallel_tool_use") == Some(&Value::Bool(true));
    chat.insert("parallel_tool_calls".into(), (!single_call).into());
    Ok(())
}

/// Structured output, effort and thinking.
fn output_options(fields: &Fields, chat: &mut Map<String, Value>, names: &mut FieldNames) -> Result<(), ApiError> {
    let config = fields.object("output_config")?;
    let format = config.and_then(|config| config.get("format")).or(fields.get("output_format"));
    if let Some(format) = format.filter(|format| !format.is_null()) {
        let Some(schema) = format.get("schema").filter(|_| format["type"] == "json_schema") else {
            let reason = "the only supported format is {\"type\": \"json_schema\", \"schema\": ...}";
            return Err(ApiError::unsupported("output_config.format", reason));
        };
        let inner = json!({"name": "answer", "schema": schema});
        chat.insert("response_format".into(), json!({"type": "json_schema", "json_schema": inner}));
        names.push(("response_format".into(), "output_config.format".into()));
    }
    if let Some(effort) = config.and_then(|config| config.get("effort")) {
        chat.insert("reasoning_effort".into(), effort.clone());
        names.push(("reasoning_effort".into(), "output_config.effort".into()));
    }
    if let Some(thinking) = fields.object("thinking")? {
        let wanted = thinking.get("type").and_then(Value::as_str) != Some("disabled");
        let variables = chat.entry("chat_template_kwargs").or_insert_with(|| json!({}));
        if let Value::Object(variables) = variables {
            variables.entry("enable_thinking").or_insert(wanted.into());
        }
        if let Some(budget) = thinking.get("budget_tokens").filter(|_| wanted) {
            chat.insert("thinking_token_budget".into(), budget.clone());
            names.push(("thinking_token_budget".into(), "thinking.budget_tokens".into()));
        }
    }
    Ok(())
}

/// The chat messages so far, and the tools that the request or those messages define.
struct History {
    messages: Vec<Value>,
    tools: Vec<Value>,
    /// Tools that the model learns of from a message.
    deferred: BTreeSet<String>,
    /// The index of each tool by its name; `None` once a message has shown its definition.
    indices: BTreeMap<String, Option<usize>>,
}

impl History {
    fn with_tools(given: &[Value]) -> Self {
        // Tools without a schema are hosted tools such as web search. These are not offered to the model.
        let functions = || given.iter().filter(|tool| tool.get("input_schema").is_some());
        // So if the search for deferred tools is a hosted one, the model must see them all.
        let is_hosted_search = |tool: &Value| tool["type"].as_str().is_some_and(|kind| kind.starts_with("tool_search"));
        let defers = !given.iter().any(is_hosted_search);
        let deferred = functions().filter(|tool| defers && tool["defer_loading"] == true);
        let deferred = deferred.filter_map(|tool| Some(tool["name"].as_str()?.to_owned())).collect();
        let named = |(index, tool): (usize, &Value)| Some((tool["name"].as_str()?.to_owned(), Some(index)));
        let indices = functions().enumerate().filter_map(named).collect();
        Self { messages: Vec::new(), tools: functions().map(function).collect(), deferred, indices }
    }

    /// Appends one message. Each tool result becomes a separate `tool` message.
    fn push(&mut self, field: &str, message: &Value, images: &mut Attachments) -> Result<(), ApiError> {
        let role = message["role"].as_str().filter(|role| !role.is_empty());
        let role = role.ok_or_else(|| type_error(&format!("{field}.role"), "user or assistant", &message["role"]))?;
        let Value::Array(blocks) = &message["content"] else {
            // The content's type is validated later, with the chat request.
            self.messages.push(json!({"role": role, "content": message["content"]}));
            return Ok(());
        };
        let (field, before) = (format!("{field}.content"), self.messages.len());
        let (mut parts, mut calls) = (Vec::new(), Vec::new());
        for block in blocks {
            match block["type"].as_str() {
                Some("tool_use") => {
                    let function = json!({"name": block["name"], "arguments": block["input"]});
                    calls.push(json!({"id": block["id"], "type": "function", "function": function}));
                }
                Some("tool_result") => {
                    let mut content = match &block["content"] {
                        Value::Array(blocks) => {
                            let parts = blocks.iter().map(|block| self.part(block)).collect();
                            content::with_images(&field, &parts, Media::Replace, images)?
                        }
                        other => content::with_images(&field, other, Media::Replace, images)?,
                    };
                    if block["is_error"] == true {
                        content.insert_str(0, "Error: ");
                    }
                    self.messages
                        .push(json!({"role": "tool", "tool_call_id": block["tool_use_id"], "content": content}));
                }
                _ => parts.push(self.part(block)),
            }
        }
        let has_results = self.messages.len() > before;
        if parts.is_empty() && calls.is_empty() {
            return Ok(());
        }
        let mut content = Value::from(parts);
        // Agents put what a tool has read next to its result, too.
        if has_results {
            content = content::with_images(&field, &content, Media::Replace, images)?.into();
        }
        self.messages
            .push(json!({"role": role, "content": content, "tool_calls": (!calls.is_empty()).then_some(calls)}));
        Ok(())
    }

    /// Turns a block that adds or removes a tool into text. The definition then stands where the tool was found, and
    /// the cached prompt before it stays the same.
    fn part(&mut self, block: &Value) -> Value {
        let text = match block["type"].as_str() {
            Some("tool_addition") if block["tool"].is_object() => return self.part(&block["tool"]),
            Some("tool_definition") if block["definition"]["input_schema"].is_object() => {
                let tool = function(&block["definition"]);
                if let Some(name) = tool["function"]["name"].as_str()
                    && self.indices.insert(name.to_owned(), None).is_none()
                {
                    self.deferred.insert(name.to_owned());
                    self.tools.push(tool.clone());
                }
                Some(format!("<function>{}</function>", tool["function"]))
            }
            Some("tool_reference") => {
                block.get("tool_name").unwrap_or(&block["name"]).as_str().and_then(|name| self.define(name))
            }
            Some("tool_removal") => block["tool"]["name"].as_str().map(|name| format!("The tool {name} was removed.")),
            _ => None,
        };
        text.map_or_else(|| block.clone(), |text| json!({"type": "text", "text": text}))
    }

    /// A definition is written once, so that references cannot multiply the size of a request.
    fn define(&mut self, name: &str) -> Option<String> {
        Some(match self.indices.get_mut(name)?.take() {
            Some(index) => format!("<function>{}</function>", self.tools[index]["function"]),
            None => format!("The tool {name} is available as defined above."),
        })
    }
}

fn function(tool: &Value) -> Value {
    let description = tool.get("description").cloned().unwrap_or_else(|| "".into());
    let mut function = json!({"name": tool["name"], "description": description, "parameters": tool["input_schema"]});
    if tool["strict"] == true {
        function["strict"] = true.into();
    }
    json!({"type": "function", "function": function})
}
