//! Chat templates: renders messages to a prompt with the model's Jinja template, emulating the environment of Hugging
//! Face transformers.
//!
//! A template runs in full for every request. Those of gpt-oss and Gemma 4 scan all later messages for each message, so
//! their time grows with the square of the number of messages.

mod effort;
mod json;
mod methods;
mod operators;
mod prompt;
mod python;

use std::borrow::Cow;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use minijinja::formatting::{self, FormatStyle};
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, Rest, Serde, Value as Jinja, ValueKind};
use minijinja::{Environment, Error, ErrorKind, Output, State};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::tokenizer::{Tokenizer, special_text};
use distkv_error::model::{ModelError, Result};
use distkv_support::json::read_json;

pub use prompt::{Chat, Ending, Prompt};

const DEFAULT: &str = "default";
const TOOL_USE: &str = "tool_use";
/// Limit on minijinja VM instructions per render. A chat of a thousand messages needs a few hundred thousand.
const FUEL: u64 = 10_000_000;
/// Some templates, such as gpt-oss's, compare each message with all later ones. Chats of more than
/// [`LONG_CHAT`] messages therefore get more.
const LONG_CHAT_FUEL: u64 = 200_000_000;
const LONG_CHAT: usize = 1000;
const MAX_INDENT: usize = 256;

/// A model's chat template. Cheap to clone, usable from any thread.
#[derive(Clone)]
pub struct ChatTemplate {
    shared: Arc<Shared>,
}

struct Shared {
    environment: Environment<'static>,
    /// Template source, which reveals the model's tool call format.
    source: String,
    /// The name of each template, and the length of its part of `source`.
    parts: Vec<(String, usize)>,
    /// Template variables for special tokens: `bos_token`, `eos_token`, etc.
    special: Map<String, Value>,
    /// See [`ChatTemplate::needs_parts`].
    needs_parts: OnceLock<bool>,
    /// See [`ChatTemplate::separators`].
    separators: OnceLock<Vec<String>>,
    efforts: OnceLock<effort::KnownEfforts>,
}

/// A template as data for another process.
#[derive(Serialize, Deserialize)]
pub struct TemplateData {
    /// With their names.
    sources: Vec<(String, String)>,
    special: Vec<(String, String)>,
}

impl ChatTemplate {
    pub fn export(&self) -> TemplateData {
        let Shared { source, parts, special, .. } = &*self.shared;
        let mut end = 0;
        let part = |(name, length): &(String, usize)| {
            end += length;
            (name.clone(), source[end - length..end].to_owned())
        };
        let special = special.iter().filter_map(|(name, text)| Some((name.clone(), text.as_str()?.to_owned())));
        TemplateData { sources: parts.iter().map(part).collect(), special: special.collect() }
    }

    /// The text of a special token such as `pad_token`, if the model's files name it.
    pub fn special_token(&self, name: &str) -> Option<&str> {
        self.shared.special.get(name)?.as_str()
    }

    pub fn import(TemplateData { sources, special }: TemplateData) -> Result<Self> {
        let special = special.into_iter().map(|(name, text)| (name, text.into())).collect();
        Self::build("an exported template", sources.iter().map(|(name, source)| (&**name, &**source)), special)
    }

    /// Loads the template of a Hugging Face directory from the first of `chat_template.jinja`, `chat_template.json` and
    /// `tokenizer_config.json` that has one. If none does, returns the [built-in](built_in_template) template of
    /// `model_type`, if there is one. An empty template is none, so that a model can still start without it.
    pub fn open(dir: &Path, model_type: &str) -> Result<Option<Self>> {
        let config = read_json(&dir.join("tokenizer_config.json"))?.unwrap_or(Value::Null);
        let special = special_tokens(&config);
        let jinja = dir.join("chat_template.jinja");
        match distkv_support::text_file::read(&jinja) {
            Ok(template) if template.trim().is_empty() => return Ok(None),
            Ok(template) => return Self::new(&jinja.display().to_string(), &template, special).map(Some),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
            Err(e) => return Err(ModelError::io(&jinja, e)),
        }
        for (name, json) in [
            ("chat_template.json", read_json(&dir.join("chat_template.json"))?),
            ("tokenizer_config.json", Some(config)),
        ] {
            let file = dir.join(name).display().to_string();
            match json.as_ref().and_then(|json| json.get("chat_template")) {
                None | Some(Value::Null) => {}
                Some(Value::String(template)) if template.trim().is_empty() => return Ok(None),
                Some(Value::String(template)) => return Self::new(&file, template, special).map(Some),
                Some(Value::Array(list)) => return Self::named(&file, list, special).map(Some),
                Some(_) => return Err(ModelError::field(&file, "chat_template", "expected a string or a list")),
            }
        }
        built_in_template(model_type).map(|template| Self::new("the built-in template", template, special)).transpose()
    }

    /// Compiles a single template. `file` is used in error messages; `special` holds `bos_token`, `eos_token`, etc.
    pub fn new(file: &str, template: &str, special: Map<String, Value>) -> Result<Self> {
        Self::build(file, [(DEFAULT, template)].into_iter(), special)
    }

    /// Like [`new`](Self::new), with the special tokens taken from `tokenizer`.
    pub fn with_tokenizer(file: &str, template: &str, tokenizer: &Tokenizer) -> Result<Self> {
        Self::with_token_ids(file, template, tokenizer, [])
    }

    /// The same with `further` special tokens, such as `pad_token`, which a GGUF file gives by their ids.
    pub fn with_token_ids<'a>(
        file: &str,
        template: &str,
        tokenizer: &Tokenizer,
        further: impl IntoIterator<Item = (&'a str, u32)>,
    ) -> Result<Self> {
        let mut special =
            Map::from_iter(further.into_iter().map(|(name, id)| (name.into(), tokenizer.token_text(id).into())));
        for (name, id) in [("bos_token", tokenizer.bos()), ("eos_token", tokenizer.eos())] {
            special.insert(name.into(), Value::String(id.map(|id| tokenizer.token_text(id)).unwrap_or_default()));
        }
        Self::new(file, template, special)
    }

    fn named(file: &str, list: &[Value], special: Map<String, Value>) -> Result<Self> {
        let error = |problem: &str| ModelError::field(file, "chat_template", problem);
        let mut templates = Vec::new();
        for entry in list {
            match (entry["name"].as_str(), entry["template"].as_str()) {
                (Some(name @ (DEFAULT | TOOL_USE)), Some(template)) => templates.push((name, template)),
                (Some(_), Some(_)) => {}
                _ => return Err(error("an entry has no name or no template")),
            }
        }
        if !templates.iter().any(|(name, _)| *name == DEFAULT) {
            return Err(error("the list has no template named \"default\""));
        }
        Self::build(file, templates.into_iter(), special)
    }

    fn build<'t>(
        file: &str,
        templates: impl Iterator<Item = (&'t str, &'t str)>,
        special: Map<String, Value>,
    ) -> Result<Self> {
        let mut source = String::new();
        let mut parts = Vec::new();
        let mut environment = Environment::new();
        environment.set_fuel(Some(FUEL));
        let syntax = SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build();
        environment.set_syntax(syntax.expect("the delimiters are the default ones"));
        environment.set_unknown_method_callback(methods::call);
        environment.set_formatter(print);
        environment.add_filter("tojson", to_json);
        environment.add_filter("string", |value: &Jinja| python::str(value));
        environment.add_filter("upper", |value: &Jinja| python::str(value).to_uppercase());
        environment.add_filter("lower", |value: &Jinja| python::str(value).to_lowercase());
        environment.add_filter("length", length);
        environment.add_filter("count", length);
        environment.add_filter(operators::JOIN, |items: Vec<Jinja>| items.iter().map(python::str).collect::<String>());
        environment.add_filter(operators::FORMAT, percent_format);
        environment.add_test("iterable", |value: &Jinja| {
            matches!(value.kind(), ValueKind::Undefined | ValueKind::String)
                || !value.is_none() && value.try_iter().is_ok()
        });
        environment.add_test("sequence", |value: &Jinja| {
            matches!(value.kind(), ValueKind::Undefined | ValueKind::String | ValueKind::Seq | ValueKind::Map)
        });
        environment.add_filter("join", methods::join);
        environment.add_filter("int", methods::int);
        environment.add_function("raise_exception", raise_exception);
        environment
            .add_function("strftime_now", |format: &str| python::strftime_utc(format, std::time::SystemTime::now()));
        for (name, template) in templates {
            if template.trim().is_empty() {
                return Err(ModelError::file(file, "the chat template is empty"));
            }
            // Jinja2 reads any line ending as a line feed.
            let template = &template.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");
            source.push_str(template);
            parts.push((name.to_owned(), template.len()));
            environment
                .add_template_owned(
                    name.to_owned(),
                    operators::as_filters(&without_generation_tags(template)).into_owned(),
                )
                .map_err(|e| ModelError::file(file, format!("cannot parse the chat template: {}", describe(&e))))?;
        }
        Ok(Self {
            shared: Arc::new(Shared {
                environment,
                source,
                parts,
                special,
                needs_parts: Default::default(),
                separators: Default::default(),
                efforts: Default::default(),
            }),
        })
    }

    /// Compiles `template` with this template's special tokens.
    pub fn replaced_by(&self, template: &str) -> Result<Self> {
        Self::new("chat_template", template, self.shared.special.clone())
    }

    /// The template source; concatenated if there are several named templates.
    pub fn source(&self) -> &str {
        &self.shared.source
    }

    /// Renders `messages` and `tools`, both in OpenAI's format. With `add_generation_prompt`, the prompt ends with the
    /// start of the assistant's turn. The prompt already contains its special tokens, so encode it without adding any.
    ///
    /// A template may reject the messages, e.g. two in a row with the same role; the error carries its message.
    pub fn render(&self, messages: &[Value], tools: Option<&[Value]>, add_generation_prompt: bool) -> Result<String> {
        self.render_with(messages, tools, add_generation_prompt, &Map::new())
    }

    /// Like [`render`](Self::render), with extra template variables, e.g. `enable_thinking`.
    pub fn render_with(
        &self,
        messages: &[Value],
        tools: Option<&[Value]>,
        add_generation_prompt: bool,
        variables: &Map<String, Value>,
    ) -> Result<String> {
        let error = |e: Error| ModelError::Chat(describe(&e));
        let mut environment = Cow::Borrowed(&self.shared.environment);
        if messages.len() > LONG_CHAT {
            environment.to_mut().set_fuel(Some(LONG_CHAT_FUEL));
        }
        let template = match tools {
            Some(_) => environment.get_template(TOOL_USE).or_else(|_| environment.get_template(DEFAULT)),
            None => environment.get_template(DEFAULT),
        };
        let named =
            self.shared.special.iter().chain(variables).map(|(name, value)| (&**name, Jinja::from(Serde(value))));
        let given = [
            ("messages", Jinja::from(Serde(messages))),
            ("tools", Jinja::from(Serde(tools))),
            ("add_generation_prompt", add_generation_prompt.into()),
        ];
        // A later variable replaces an earlier one of the same name.
        let context = Jinja::from_pairs([("documents", Jinja::from(()))].into_iter().chain(named).chain(given));
        template.map_err(error)?.render(context).map_err(error)
    }
}

/// The template of a family whose checkpoints are published without one.
pub fn built_in_template(model_type: &str) -> Option<&'static str> {
    (model_type == "deepseek_v4").then_some(include_str!("deepseek_v4.jinja"))
}

/// `value` as templates write JSON: like Python's `json.dumps`.
pub fn python_json(value: &Value) -> String {
    json::Json::default().dumps(value).expect("the keys of a JSON value are strings")
}

/// Reads the special token strings from `tokenizer_config.json`.
fn special_tokens(config: &Value) -> Map<String, Value> {
    const NAMES: [&str; 5] = ["bos_token", "eos_token", "unk_token", "pad_token", "sep_token"];
    NAMES
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), Value::String(special_text(config, name)?.to_owned()))))
        .collect()
}

fn describe(error: &Error) -> String {
    match (error.detail(), error.line()) {
        // Pass messages from `raise_exception` through unchanged.
        (Some(detail), _) if error.kind() == ErrorKind::InvalidOperation => detail.to_owned(),
        (detail, line) => {
            let line = line.map(|line| format!(" (line {line} of the template)")).unwrap_or_default();
            format!("{}{}{line}", error.kind(), detail.map(|d| format!(": {d}")).unwrap_or_default())
        }
    }
}

/// Formats values like Python's `str`, which templates expect.
fn print(out: &mut Output<'_>, _state: &mut State<'_, '_>, value: &Jinja) -> std::result::Result<(), Error> {
    let text = value.as_str().map_or_else(|| Cow::Owned(python::str(value)), Cow::Borrowed);
    out.write_str(&text).map_err(|_| Error::new(ErrorKind::WriteFailure, "cannot write output"))
}

/// `len(value)`; 0 for an undefined value.
fn length(value: &Jinja) -> std::result::Result<usize, Error> {
    if value.is_undefined() {
        return Ok(0);
    }
    let problem = || Error::new(ErrorKind::InvalidOperation, format!("a value of type {} has no length", value.kind()));
    value.len().ok_or_else(problem)
}

/// Python's `text % values`.
fn percent_format(text: &str, values: Rest<Jinja>) -> std::result::Result<String, Error> {
    let plain = |value: &Jinja| if value.is_number() { value.clone() } else { Jinja::from(python::str(value)) };
    formatting::format(FormatStyle::Printf, text, &values.iter().map(plain).collect::<Vec<_>>())
}

fn raise_exception(message: &str) -> std::result::Result<String, Error> {
    Err(Error::new(ErrorKind::InvalidOperation, message.to_owned()))
}

/// transformers' `tojson`: Python's `json.dumps` with `ensure_ascii=False`.
fn to_json(value: &Jinja, args: Rest<Jinja>, kwargs: Kwargs) -> std::result::Result<String, Error> {
    if !args.is_empty() {
        return Err(Error::new(ErrorKind::TooManyArguments, "tojson takes only named arguments"));
    }
    let indent = match kwargs.get::<Option<Jinja>>("indent")? {
        Some(text) if text.as_str().is_some() => Some(python::str(&text)),
        spaces => spaces.map(usize::try_from).transpose()?.map(|spaces| " ".repeat(spaces.min(MAX_INDENT))),
    };
    let separators: Option<Vec<String>> = kwargs.get("separators")?;
    let options = json::Json {
        ensure_ascii: kwargs.get::<Option<bool>>("ensure_ascii")?.unwrap_or(false),
        sort_keys: kwargs.get::<Option<bool>>("sort_keys")?.unwrap_or(false),
        indent,
        separators: match separators.as_deref() {
            None => None,
            Some([item, key]) => Some((item.clone(), key.clone())),
            Some(_) => return Err(Error::new(ErrorKind::InvalidOperation, "separators must be two strings")),
        },
    };
    kwargs.assert_all_used()?;
    options.dumps(value).map_err(|e| Error::new(ErrorKind::BadSerialization, format!("tojson: {e}")))
}

/// Replaces `{% generation %}` blocks with `{% if true %}`. The tags mark assistant tokens for training; in a prompt
/// only their whitespace control matters.
fn without_generation_tags(template: &str) -> String {
    let mut out = String::with_capacity(template.len());
    let mut rest = template;
    while let Some(start) = rest.find("{%") {
        let Some(len) = rest[start + 2..].find("%}").map(|inner| inner + 2) else { break };
        let inner = &rest[start + 2..start + len];
        let word = inner.trim_matches(['-', '+']).trim();
        out.push_str(&rest[..start + 2]);
        match word {
            "generation" => out.push_str(&inner.replace("generation", "if true")),
            "endgeneration" => out.push_str(&inner.replace("endgeneration", "endif")),
            _ => out.push_str(inner),
        }
        out.push_str("%}");
        rest = &rest[start + len + 2..];
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests;
