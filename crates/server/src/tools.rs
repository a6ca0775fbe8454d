//! The tools of a request, and which of them the model sees and may call. Each API reads its own into a [`ToolOffer`].

use std::collections::BTreeSet;

use distkv_text::parser::Tool;
use distkv_text::structured_output::excerpt;
use serde_json::{Value, json};

use super::error::ApiError;
use super::fields::{Fields, type_error};

const NO_HOSTED_TOOLS: &str = "this server runs no tools itself; declare a function that the client runs";

/// A tool that the client runs.
#[derive(Debug)]
pub(super) struct OfferedTool {
    pub tool: Tool,
    /// For the chat template.
    pub definition: Value,
    /// The request field that holds its schema.
    pub schema_field: String,
    /// The model learns of it from a message, and not from the template's list.
    pub is_deferred: bool,
}

impl OfferedTool {
    /// `definition` has the form of chat completions, and its `name` has been checked.
    pub(super) fn new(name: &str, definition: Value, schema_field: String) -> Result<Self, ApiError> {
        let function = &definition["function"];
        let parameters = match &function["parameters"] {
            Value::Null => json!({"type": "object", "properties": {}}),
            parameters @ Value::Object(_) => parameters.clone(),
            other => return Err(type_error(&schema_field, "a JSON schema", other)),
        };
        let tool = Tool { name: name.to_owned(), parameters, strict: function["strict"] == true, input: None };
        Ok(Self { tool, definition, schema_field, is_deferred: false })
    }
}

/// A tool that the provider would run, such as web search. Agents list them out of habit, so they are left out.
#[derive(Debug)]
pub(super) struct HostedTool {
    pub field: String,
    /// What `tool_choice` calls it.
    pub name: String,
}

#[derive(Debug, Default)]
pub(super) struct ToolOffer {
    pub tools: Vec<OfferedTool>,
    pub hosted: Vec<HostedTool>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ToolChoice {
    None,
    Auto,
    Required,
    Named(String),
    /// The model still sees all tools, so the cached prompt stays valid.
    Allowed {
        names: BTreeSet<String>,
        is_required: bool,
    },
}

impl ToolChoice {
    /// Reads `tool_choice` in one of OpenAI's APIs. `name_of` gives the name of the tool that an object refers to.
    pub(super) fn read(fields: &Fields, name_of: impl Fn(&Value) -> Option<String>) -> Result<Self, ApiError> {
        let Some(choice) = fields.get("tool_choice") else { return Ok(Self::Auto) };
        let invalid = || type_error("tool_choice", "auto, none, required, a tool or allowed_tools", choice);
        match choice.as_str() {
            Some("auto") => Ok(Self::Auto),
            Some("none") => Ok(Self::None),
            Some("required" | "any") => Ok(Self::Required),
            Some(_) => Err(invalid()),
            None if choice["type"] == "allowed_tools" => match choice.get("allowed_tools") {
                Some(nested) => Self::read_allowed("tool_choice.allowed_tools", nested, name_of),
                None => Self::read_allowed("tool_choice", choice, name_of),
            },
            None => name_of(choice).map(Self::Named).ok_or_else(invalid),
        }
    }

    fn read_allowed(
        field: &str,
        allowed: &Value,
        name_of: impl Fn(&Value) -> Option<String>,
    ) -> Result<Self, ApiError> {
        let listed = &allowed["tools"];
        let listed = listed.as_array().ok_or_else(|| type_error(&format!("{field}.tools"), "an array", listed))?;
        let name = |(index, tool): (usize, &Value)| {
            name_of(tool).ok_or_else(|| type_error(&format!("{field}.tools[{index}]"), "a tool's type and name", tool))
        };
        let names = listed.iter().enumerate().map(name).collect::<Result<_, _>>()?;
        match &allowed["mode"] {
            mode if mode == "none" || listed.is_empty() && mode != "required" => Ok(Self::None),
            mode if mode.is_null() || mode == "auto" => Ok(Self::Allowed { names, is_required: false }),
            mode if mode == "required" => Ok(Self::Allowed { names, is_required: true }),
            mode => Err(type_error(&format!("{field}.mode"), "auto, none or required", mode)),
        }
    }

    fn allows(&self, name: &str) -> bool {
        match self {
            Self::None => false,
            Self::Auto | Self::Required => true,
            Self::Named(only) => only == name,
            Self::Allowed { names, .. } => names.contains(name),
        }
    }

    fn is_required(&self) -> bool {
        matches!(self, Self::Required | Self::Named(_) | Self::Allowed { is_required: true, .. })
    }

    /// Fails if the choice names a tool that the request lacks, or if it leaves only hosted tools.
    fn check(&self, offer: &ToolOffer) -> Result<(), ApiError> {
        let of_client = offer.tools.iter().map(|offered| offered.tool.name.as_str());
        let known = BTreeSet::from_iter(of_client.clone().chain(offer.hosted.iter().map(|it| it.name.as_str())));
        let named = match self {
            Self::Named(name) => vec![name],
            Self::Allowed { names, .. } => names.iter().collect(),
            _ => Vec::new(),
        };
        if let Some(name) = named.into_iter().find(|name| !known.contains(name.as_str())) {
            let message = format!("`tool_choice` names {:?}, which is not among `tools`", excerpt(name));
            return Err(ApiError::field("tool_choice", message));
        }
        if of_client.into_iter().any(|name| self.allows(name)) {
            return Ok(());
        }
        match offer.hosted.iter().find(|hosted| self.allows(&hosted.name)) {
            Some(hosted) => Err(ApiError::unsupported(&hosted.field, NO_HOSTED_TOOLS)),
            None if self.is_required() => Err(ApiError::field(
                "tool_choice",
                "`tool_choice` requires a tool call, but `tools` is empty or none is allowed",
            )),
            None => Ok(()),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Tools {
    /// Tool definitions for the chat template.
    pub definitions: Vec<Value>,
    /// The tools that `tool_choice` allows.
    pub callable: Vec<Tool>,
    /// The request field that holds the schema of each of them.
    pub schema_fields: Vec<String>,
    /// The model must call a tool.
    pub required: bool,
    /// The model sees tools that it may not call.
    pub is_restricted: bool,
    /// The model may make more than one call per response.
    pub parallel: bool,
}

impl Tools {
    /// With [`ToolChoice::None`], the model sees the tools only if `always_shows`; its calls are then plain text.
    pub(super) fn new(
        offer: ToolOffer,
        choice: &ToolChoice,
        parallel: bool,
        always_shows: bool,
    ) -> Result<Self, ApiError> {
        if *choice == ToolChoice::None && !always_shows {
            return Ok(Self::default());
        }
        choice.check(&offer)?;
        let is_named = matches!(choice, ToolChoice::Named(_));
        let mut tools = Self { required: choice.is_required(), parallel: parallel && !is_named, ..Self::default() };
        for OfferedTool { mut tool, definition, schema_field, is_deferred } in offer.tools {
            let is_callable = choice.allows(&tool.name);
            if !is_deferred || is_named && is_callable {
                tools.definitions.push(definition);
            }
            if is_callable {
                tool.strict |= tools.required || tool.input.is_some();
                tools.callable.push(tool);
                tools.schema_fields.push(schema_field);
            } else {
                tools.is_restricted = true;
            }
        }
        Ok(tools)
    }

    /// Reads the fields of chat completions.
    pub(super) fn read(fields: &Fields, always_shows: bool) -> Result<Self, ApiError> {
        let name_of = |named: &Value| {
            let name = named.pointer("/function/name").or(named.get("name"))?.as_str()?;
            (named["type"] == "function").then(|| name.to_owned())
        };
        let choice = ToolChoice::read(fields, name_of)?;
        if choice == ToolChoice::None && !always_shows {
            return Ok(Self::default());
        }
        let given = fields.array("tools")?.into_iter().flatten();
        let tools = given.enumerate().map(|(index, tool)| read_tool(index, tool)).collect::<Result<_, _>>()?;
        let parallel = fields.bool("parallel_tool_calls")?.unwrap_or(true);
        Self::new(ToolOffer { tools, hosted: Vec::new() }, &choice, parallel, always_shows)
    }

    /// A grammar has to check the calls that the model is free to make.
    pub(super) fn constrains_optional_calls(&self) -> bool {
        let has_rules = self.is_restricted || self.callable.iter().any(|tool| tool.strict);
        !self.required && !self.callable.is_empty() && has_rules
    }
}

/// The `name` of the object in `field`.
pub(super) fn name<'a>(field: &str, named: &'a Value) -> Result<&'a str, ApiError> {
    let name = named["name"].as_str().filter(|name| !name.is_empty());
    name.ok_or_else(|| type_error(&format!("{field}.name"), "a non-empty string", &named["name"]))
}

/// The error for a tool that is neither shown to the model nor known as a hosted one.
pub(super) fn unknown_type(field: &str, kind: &str) -> ApiError {
    let reason = format!("tools of type {:?} are not implemented; declare a function with a schema", excerpt(kind));
    ApiError::unsupported(field, &reason)
}

fn read_tool(index: usize, tool: &Value) -> Result<OfferedTool, ApiError> {
    let field = format!("tools[{index}]");
    if !tool.is_object() {
        return Err(type_error(&field, "an object", tool));
    }
    match tool["type"].as_str() {
        Some("function") => {}
        // Some clients omit `type`.
        None if tool["function"].is_object() => {}
        Some(kind) => return Err(unknown_type(&field, kind)),
        None => return Err(type_error(&format!("{field}.type"), "a string", &tool["type"])),
    }
    let name = name(&format!("{field}.function"), &tool["function"])?;
    OfferedTool::new(name, tool.clone(), format!("{field}.function.parameters"))
}
