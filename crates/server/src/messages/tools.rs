//! The tools of the Messages API: those with a schema, Anthropic's tools that the client runs, and hosted ones.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::error::ApiError;
use crate::fields::{Fields, type_error};
use crate::tools::{self, HostedTool, OfferedTool, ToolChoice, ToolOffer, Tools};

/// The beginnings of the types of the tools that Anthropic runs.
const HOSTED: [&str; 6] = ["web_search", "web_fetch", "code_execution", "tool_search", "mcp_toolset", "advisor"];

/// Collects the tools that a request and its messages define.
#[derive(Default)]
pub(super) struct MessagesTools {
    offer: ToolOffer,
    /// The index of each tool by its name; `None` once a message has shown its definition.
    indices: BTreeMap<String, Option<usize>>,
}

impl MessagesTools {
    pub(super) fn read(fields: &Fields) -> Result<Self, ApiError> {
        let given = fields.array("tools")?.map(Vec::as_slice).unwrap_or_default();
        // If the search for deferred tools is a hosted one, the model must see them all.
        let is_hosted_search = |tool: &Value| tool["type"].as_str().is_some_and(|kind| kind.starts_with("tool_search"));
        let defers = !given.iter().any(is_hosted_search);
        let mut all = Self::default();
        for (index, tool) in given.iter().enumerate() {
            let field = format!("tools[{index}]");
            let kind = tool["type"].as_str().unwrap_or_default();
            if HOSTED.iter().any(|start| kind.starts_with(start)) && tool["input_schema"].is_null() {
                all.offer.hosted.push(HostedTool { field, name: tool["name"].as_str().unwrap_or(kind).to_owned() });
                continue;
            }
            let offered = OfferedTool { is_deferred: defers && tool["defer_loading"] == true, ..read(&field, tool)? };
            all.indices.insert(offered.tool.name.clone(), Some(all.offer.tools.len()));
            all.offer.tools.push(offered);
        }
        if fields.array("mcp_servers")?.is_some_and(|servers| !servers.is_empty()) {
            all.offer.hosted.push(HostedTool { field: "mcp_servers".into(), name: "mcp_toolset".into() });
        }
        Ok(all)
    }

    /// Adds a tool that a message in `field` defines, and returns the text that shows it.
    pub(super) fn add(&mut self, field: &str, tool: &Value) -> Result<String, ApiError> {
        let offered = OfferedTool { is_deferred: true, ..read(field, tool)? };
        let text = shown(&offered);
        if self.indices.insert(offered.tool.name.clone(), None).is_none() {
            self.offer.tools.push(offered);
        }
        Ok(text)
    }

    /// The text for a reference to a tool. A definition is written once, so that references cannot multiply the size of a
    /// request.
    pub(super) fn refer_to(&mut self, name: &str) -> Option<String> {
        Some(match self.indices.get_mut(name)?.take() {
            Some(index) => shown(&self.offer.tools[index]),
            None => format!("The tool {name} is available as defined above."),
        })
    }

    /// Applies the request's `tool_choice`.
    pub(super) fn choose(self, fields: &Fields, always_shows: bool) -> Result<Tools, ApiError> {
        let Some(given) = fields.object("tool_choice")?.and(fields.get("tool_choice")) else {
            let parallel = fields.bool("parallel_tool_calls")?.unwrap_or(true);
            return Tools::new(self.offer, &ToolChoice::Auto, parallel, always_shows);
        };
        let choice = match given["type"].as_str() {
            Some("auto") => ToolChoice::Auto,
            Some("none") => ToolChoice::None,
            Some("any") => ToolChoice::Required,
            Some("tool") => ToolChoice::Named(tools::name("tool_choice", given)?.to_owned()),
            _ => return Err(type_error("tool_choice.type", "auto, any, tool or none", &given["type"])),
        };
        Tools::new(self.offer, &choice, given["disable_parallel_tool_use"] != true, always_shows)
    }
}

fn shown(tool: &OfferedTool) -> String {
    format!("<function>{}</function>", tool.definition["function"])
}

fn read(field: &str, tool: &Value) -> Result<OfferedTool, ApiError> {
    let schema_field = format!("{field}.input_schema");
    let (description, parameters) = match (&tool["input_schema"], tool["type"].as_str()) {
        (schema @ Value::Object(_), _) => (tool["description"].as_str().unwrap_or_default(), schema.clone()),
        (Value::Null, Some(kind)) if kind != "custom" => {
            built_in(kind).ok_or_else(|| tools::unknown_type(field, kind))?
        }
        (other, _) => return Err(type_error(&schema_field, "a JSON schema", other)),
    };
    let name = tools::name(field, tool)?;
    let mut function = json!({"name": name, "description": description, "parameters": parameters});
    if tool["strict"] == true {
        function["strict"] = true.into();
    }
    OfferedTool::new(name, json!({"type": "function", "function": function}), schema_field)
}

/// The description and the schema of a tool that Anthropic defines and the client runs. Its type ends with its version.
fn built_in(kind: &str) -> Option<(&'static str, Value)> {
    const BASH: &str = "Runs a command in a bash session, which keeps its state between calls.";
    const EDITOR: &str = "Views a file or a directory, creates a file, or edits one.";
    const MEMORY: &str = "Reads and writes the files in /memories, which last from one conversation to the next. View that \
                          directory before you begin a task, and record your progress in it.";
    Some(match kind.rsplit_once('_')? {
        ("bash", _) => (BASH, bash_schema()),
        ("text_editor", "20241022" | "20250124") => (EDITOR, editor_schema("new_str", &["undo_edit"])),
        ("text_editor", "20250429") => (EDITOR, editor_schema("new_str", &[])),
        ("text_editor", _) => (EDITOR, editor_schema("insert_text", &[])),
        ("memory", _) => (MEMORY, memory_schema()),
        _ => return None,
    })
}

fn string(description: &str) -> Value {
    json!({"type": "string", "description": description})
}

fn bash_schema() -> Value {
    json!({"type": "object", "properties": {
        "command": string("The command to run. It is required unless `restart` is true."),
        "restart": {"type": "boolean", "description": "Restarts the session."},
    }})
}

/// `inserted` names the argument that has the text of the command `insert`.
fn editor_schema(inserted: &str, further_commands: &[&str]) -> Value {
    let commands = [&["view", "create", "str_replace", "insert"], further_commands].concat();
    let mut properties = json!({
        "command": {"type": "string", "enum": commands},
        "path": string("The absolute path of the file or directory."),
        "view_range": {
            "type": "array", "items": {"type": "integer"},
            "description": "For `view`: the first and the last line, counted from 1. The last may be -1 for the end.",
        },
        "file_text": string("For `create`: the content of the file."),
        "old_str": string("For `str_replace`: the text to replace. It must occur exactly once in the file."),
        "new_str": string("For `str_replace`: the text that replaces `old_str`."),
        "insert_line": {"type": "integer", "description": "For `insert`: the line after which to insert, or 0."},
    });
    let before = properties[inserted]["description"].as_str().unwrap_or_default();
    properties[inserted] = string(format!("{before} For `insert`: the text to insert.").trim_start());
    json!({"type": "object", "properties": properties, "required": ["command", "path"]})
}

fn memory_schema() -> Value {
    let mut schema = editor_schema("insert_text", &["delete", "rename"]);
    schema["properties"]["path"] = string("A path within /memories. Every command but `rename` requires it.");
    schema["properties"]["old_path"] = string("For `rename`: the present path.");
    schema["properties"]["new_path"] = string("For `rename`: the new path.");
    schema["required"] = json!(["command"]);
    schema
}
