//! The tools of the Responses API. The model sees each as a function in one flat list.

use std::collections::BTreeMap;

use distkv_text::structured_output::MAX_GRAMMAR;
use serde_json::{Map, Value, json};

use super::built_in::BuiltIn;
use crate::error::ApiError;
use crate::fields::type_error;
use crate::tools::{self, HostedTool, OfferedTool, ToolOffer};
use distkv_text::lark::quoted::TextGrammar;
use distkv_text::parser::Tool;

/// The function that stands for a tool of type `tool_search`.
pub(super) const SEARCH: &str = "tool_search";
/// The beginnings of the types of the tools that a provider runs.
const HOSTED: [&str; 10] = [
    "web_search",
    "x_search",
    "file_search",
    "code_interpreter",
    "image_generation",
    "mcp",
    "tool_search",
    "shell",
    "programmatic_tool_calling",
    "clock",
];
/// The name is repeated in each of its tools. OpenAI allows 64 bytes.
const MAX_NAMESPACE_BYTES: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ToolKind {
    Function,
    /// Takes free text, which the model writes as the argument [`Tool::INPUT`].
    Custom,
    /// The client's search for deferred tools.
    Search,
    BuiltIn(BuiltIn),
}

/// A tool as the client knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Declared {
    pub kind: ToolKind,
    pub name: String,
    pub namespace: Option<String>,
}

/// The tools of a request, by the names that the model sees.
#[derive(Default)]
pub(super) struct Toolbox(BTreeMap<String, Declared>);

impl Toolbox {
    /// The tool that the model means by `name`. It may have left out the namespace, or made the name up.
    pub(super) fn resolve(&self, name: &str) -> Declared {
        let mut same_name = self.0.values().filter(|tool| tool.name == name);
        let only = same_name.next().filter(|_| same_name.next().is_none());
        let unknown = || Declared { kind: ToolKind::Function, name: name.to_owned(), namespace: None };
        self.0.get(name).or(only).cloned().unwrap_or_else(unknown)
    }
}

/// The name that the model sees, given an object with `name` and possibly `namespace`.
pub(super) fn flat_name(named: &Value) -> Value {
    match (named["namespace"].as_str(), named["name"].as_str()) {
        (Some(namespace), Some(name)) => flatten(Some(namespace), name).into(),
        _ => named["name"].clone(),
    }
}

/// The name of the tool that an object in `tool_choice` refers to. Only functions and custom tools have one of their own.
pub(super) fn chosen_name(chosen: &Value) -> Option<String> {
    match chosen["type"].as_str()? {
        "function" | "custom" => Some(flatten(chosen["namespace"].as_str(), chosen["name"].as_str()?)),
        kind => Some(kind.to_owned()),
    }
}

fn flatten(namespace: Option<&str>, name: &str) -> String {
    namespace.map_or_else(|| name.to_owned(), |namespace| format!("{}__{name}", namespace.trim_end_matches('_')))
}

/// A custom tool's input, given the arguments of its function. If those are malformed, they are the input.
pub(super) fn custom_input(arguments: &str) -> String {
    let parsed = serde_json::from_str::<Value>(arguments).ok();
    parsed.and_then(|all| Some(all[Tool::INPUT].as_str()?.to_owned())).unwrap_or_else(|| arguments.to_owned())
}

/// Collects the tools that a request and its input items declare.
#[derive(Default)]
pub(super) struct ToolReader {
    pub toolbox: Toolbox,
    pub offer: ToolOffer,
    /// The total size of the grammars of custom tools.
    grammar_bytes: usize,
}

impl ToolReader {
    pub(super) fn new(tools: &[Value]) -> Result<Self, ApiError> {
        // If the client cannot search for deferred tools, the model must see them all.
        let defers = tools.iter().any(is_client_search);
        let mut reader = Self::default();
        reader.read("tools", tools, None, &|tool| defers && tool["defer_loading"] == true)?;
        Ok(reader)
    }

    /// Adds the tools that an input item loads, and returns their definitions as text. Showing them in that place leaves
    /// the cached prompt before it unchanged.
    pub(super) fn load(&mut self, field: &str, tools: &Value) -> Result<String, ApiError> {
        let tools = tools.as_array().ok_or_else(|| type_error(field, "an array", tools))?;
        let functions = self.read(field, tools, None, &|_| true)?;
        Ok(functions.iter().map(|function| format!("<function>{function}</function>")).collect::<Vec<_>>().join("\n"))
    }

    fn read(
        &mut self,
        field: &str,
        tools: &[Value],
        namespace: Option<&Value>,
        is_deferred: &dyn Fn(&Value) -> bool,
    ) -> Result<Vec<Value>, ApiError> {
        let mut functions = Vec::new();
        let mut introduction = namespace.and_then(|namespace| namespace["description"].as_str());
        for (index, tool) in tools.iter().enumerate() {
            let field = format!("{field}[{index}]");
            let name = || tools::name(&field, tool);
            let (kind, name) = match tool["type"].as_str() {
                Some("function") => (ToolKind::Function, name()?),
                Some("custom") => (ToolKind::Custom, name()?),
                _ if is_client_search(tool) => (ToolKind::Search, SEARCH),
                Some("namespace") if namespace.is_none() => {
                    if name()?.len() > MAX_NAMESPACE_BYTES {
                        return Err(type_error(
                            &format!("{field}.name"),
                            &format!("at most {MAX_NAMESPACE_BYTES} bytes"),
                            &tool["name"],
                        ));
                    }
                    let field = format!("{field}.tools");
                    let members =
                        tool["tools"].as_array().ok_or_else(|| type_error(&field, "an array", &tool["tools"]));
                    functions.extend(self.read(&field, members?, Some(tool), is_deferred)?);
                    continue;
                }
                _ if namespace.is_some() => {
                    return Err(type_error(&format!("{field}.type"), "function or custom", &tool["type"]));
                }
                _ if let Some(built_in) = BuiltIn::of(tool) => (ToolKind::BuiltIn(built_in), built_in.name()),
                Some(kind) if HOSTED.iter().any(|start| kind.starts_with(start)) => {
                    self.offer.hosted.push(HostedTool { field, name: kind.to_owned() });
                    continue;
                }
                Some(kind) => return Err(tools::unknown_type(&field, kind)),
                None => return Err(type_error(&format!("{field}.type"), "a string", &tool["type"])),
            };
            let namespace = namespace.and_then(|namespace| namespace["name"].as_str());
            let declared = Declared { kind, name: name.to_owned(), namespace: namespace.map(str::to_owned) };
            // A namespace's description can be long, so only its first tool carries it.
            let introduction = introduction.take().filter(|text| !text.is_empty());
            let introduction = introduction.map(|text| format!("About {}: {text}", flatten(namespace, "*")));
            functions.push(self.add(field, tool, declared, introduction, is_deferred(tool))?);
        }
        Ok(functions)
    }

    /// Returns the tool's function.
    fn add(
        &mut self,
        field: String,
        tool: &Value,
        declared: Declared,
        introduction: Option<String>,
        is_deferred: bool,
    ) -> Result<Value, ApiError> {
        let name = flatten(declared.namespace.as_deref(), &declared.name);
        let grammar = if declared.kind == ToolKind::Custom { grammar(&field, &tool["format"])? } else { None };
        let (grammar, grammar_text) = grammar.unzip();
        let built_in = if let ToolKind::BuiltIn(built_in) = declared.kind { Some(built_in) } else { None };
        let own_text = built_in.map(BuiltIn::description).or(tool["description"].as_str());
        let paragraphs = [introduction, own_text.map(str::to_owned), grammar_text, skills(tool)];
        let description: Vec<String> = paragraphs.into_iter().flatten().collect();
        let parameters = match declared.kind {
            ToolKind::Custom => {
                json!({"type": "object", "properties": {Tool::INPUT: {"type": "string"}}, "required": [Tool::INPUT]})
            }
            ToolKind::BuiltIn(built_in) => built_in.parameters(),
            _ => tool["parameters"].clone(),
        };
        let fields = [
            ("name", name.clone().into()),
            ("description", (!description.is_empty()).then(|| description.join("\n\n")).into()),
            ("parameters", parameters),
            ("strict", tool["strict"].clone()),
        ];
        // Chat templates test whether a key is present.
        let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
        let function = Value::Object(fields.map(|(key, value)| (key.to_owned(), value)).collect::<Map<_, _>>());
        match self.toolbox.0.get(&name) {
            Some(known) if *known == declared => return Ok(function),
            Some(_) => {
                return Err(ApiError::field(&field, format!("`{field}` and another tool are both named {name:?}")));
            }
            None => {}
        }
        self.grammar_bytes += grammar.as_ref().map_or(0, TextGrammar::bytes);
        if self.grammar_bytes > MAX_GRAMMAR {
            return Err(ApiError::field(
                &field,
                format!("the grammars of all tools expand to more than {MAX_GRAMMAR} bytes"),
            ));
        }
        let definition = json!({"type": "function", "function": function});
        let mut offered = OfferedTool::new(&name, definition, format!("{field}.parameters"))?;
        offered.is_deferred = is_deferred;
        offered.tool.input = grammar;
        // The item of such a call has no place for arguments that do not fit.
        offered.tool.strict |= built_in.is_some();
        self.offer.tools.push(offered);
        self.toolbox.0.insert(name, declared);
        Ok(function)
    }
}

/// A paragraph that tells the model about the skills of a local shell.
fn skills(tool: &Value) -> Option<String> {
    let skills = tool["environment"]["skills"].as_array().filter(|skills| !skills.is_empty())?;
    Some(format!("Before you use one of these skills, read the file SKILL.md in its path: {}", json!(skills)))
}

fn is_client_search(tool: &Value) -> bool {
    tool["type"] == "tool_search" && tool["execution"] == "client"
}

/// The grammar in a custom tool's `format`, and a paragraph that tells the model about it.
fn grammar(field: &str, format: &Value) -> Result<Option<(TextGrammar, String)>, ApiError> {
    let field = format!("{field}.format");
    match format["type"].as_str() {
        None | Some("text") => return Ok(None),
        Some("grammar") => {}
        Some(_) => return Err(type_error(&format!("{field}.type"), "text or grammar", &format["type"])),
    }
    let definition = &format["definition"];
    let definition =
        definition.as_str().ok_or_else(|| type_error(&format!("{field}.definition"), "a string", definition))?;
    let (grammar, what) = match format["syntax"].as_str() {
        Some("lark") => (TextGrammar::lark(definition), "Lark grammar"),
        Some("regex") => (TextGrammar::regex(definition), "regular expression"),
        _ => return Err(type_error(&format!("{field}.syntax"), "lark or regex", &format["syntax"])),
    };
    let grammar =
        grammar.map_err(|error| ApiError::field(&field, format!("cannot read `{field}.definition`: {error}")))?;
    Ok(Some((grammar, format!("The argument `{}` must match this {what}:\n{definition}", Tool::INPUT))))
}
