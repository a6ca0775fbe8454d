//! The tools that OpenAI defines and the client runs. The model sees each as a function.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BuiltIn {
    ApplyPatch,
    LocalShell,
    Shell,
}

const PATCH_DESCRIPTION: &str = "Creates, updates or deletes one file. To create it, begin each line of `diff` with `+`. To \
    update it, begin each hunk with a line `@@`, and each of its lines with a space for context, `-` to remove or `+` to \
    add. A diff has no file headers and no line numbers.";

impl BuiltIn {
    /// `None` also for a shell that runs in the provider's container.
    pub(super) fn of(tool: &Value) -> Option<Self> {
        let is_local = tool["environment"].is_null() || tool["environment"]["type"] == "local";
        [Self::ApplyPatch, Self::LocalShell, Self::Shell].into_iter().find(|it| tool["type"] == it.name() && is_local)
    }

    /// The tool's type, and the name of its function.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::ApplyPatch => "apply_patch",
            Self::LocalShell => "local_shell",
            Self::Shell => "shell",
        }
    }

    pub(super) fn description(self) -> &'static str {
        match self {
            Self::ApplyPatch => PATCH_DESCRIPTION,
            Self::LocalShell => "Runs a program, and returns its output. For a shell's syntax, run `bash -c`.",
            Self::Shell => "Runs shell commands in order, and returns their output.",
        }
    }

    pub(super) fn parameters(self) -> Value {
        let string = json!({"type": "string"});
        let count = json!({"type": "integer", "minimum": 0, "maximum": u32::MAX});
        let list = |description| json!({"type": "array", "items": string, "minItems": 1, "description": description});
        let (properties, required) = match self {
            Self::ApplyPatch => {
                let kind = json!({"type": "string", "enum": ["create_file", "update_file", "delete_file"]});
                let diff = json!({"type": "string", "description": "Empty for delete_file."});
                (json!({"type": kind, "path": string, "diff": diff}), json!(["type", "path", "diff"]))
            }
            Self::LocalShell => {
                let command = list("The program and its arguments.");
                let env = json!({"type": "object", "additionalProperties": string});
                let all = json!({"command": command, "working_directory": string, "timeout_ms": count, "env": env});
                (all, json!(["command"]))
            }
            Self::Shell => {
                let commands = list("Each is a line for the shell.");
                (json!({"commands": commands, "timeout_ms": count, "max_output_length": count}), json!(["commands"]))
            }
        };
        json!({"type": "object", "properties": properties, "required": required})
    }

    /// The call that has these `arguments`. While they are incomplete, it is one that does nothing.
    pub(super) fn call(self, arguments: &str) -> BuiltInCall {
        match self {
            Self::ApplyPatch => BuiltInCall::ApplyPatch { operation: parsed(arguments) },
            Self::LocalShell => BuiltInCall::LocalShell { action: parsed(arguments) },
            Self::Shell => BuiltInCall::Shell { action: parsed(arguments), environment: () },
        }
    }
}

fn parsed<T: Default + for<'de> Deserialize<'de>>(arguments: &str) -> T {
    serde_json::from_str(arguments).unwrap_or_default()
}

#[derive(Serialize)]
#[serde(tag = "type")]
pub(super) enum BuiltInCall {
    #[serde(rename = "apply_patch_call")]
    ApplyPatch { operation: FileOperation },
    #[serde(rename = "local_shell_call")]
    LocalShell { action: ExecAction },
    #[serde(rename = "shell_call")]
    Shell { action: ShellAction, environment: () },
}

#[derive(Deserialize, Serialize)]
#[serde(tag = "type")]
pub(super) enum FileOperation {
    #[serde(rename = "create_file")]
    Create { path: String, diff: String },
    #[serde(rename = "update_file")]
    Update { path: String, diff: String },
    #[serde(rename = "delete_file")]
    Delete { path: String },
}

impl Default for FileOperation {
    fn default() -> Self {
        Self::Update { path: String::new(), diff: String::new() }
    }
}

#[derive(Default, Deserialize, Serialize)]
#[serde(tag = "type", rename = "exec")]
pub(super) struct ExecAction {
    command: Vec<String>,
    #[serde(default)]
    env: Map<String, Value>,
    timeout_ms: Option<u32>,
    working_directory: Option<String>,
}

#[derive(Default, Deserialize, Serialize)]
pub(super) struct ShellAction {
    commands: Vec<String>,
    timeout_ms: Option<u32>,
    max_output_length: Option<u32>,
}
