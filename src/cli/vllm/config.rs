//! `--config`: a YAML mapping from option names, vLLM's or ours, to their values.

use std::any::TypeId;
use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, ArgAction, Command};
use distkv_support::text_file;
use serde_json::Value;

use super::Env;
use super::layout::{self, Role};
use super::models::{self, Entry};
use super::table::{self, Rule};
use super::words::{self, Given};
use super::yaml::{self, Mapping, YamlNode};

/// A key with this prefix only holds anchors.
const EXTENSION_PREFIX: &str = "x-";
/// The options that take a path, although their type does not say so.
const OTHER_PATHS: [&str; 3] = ["--chat-template", "--download-dir", "--lora-modules"];

pub(super) struct File {
    pub options: Vec<Given>,
    pub models: Vec<Entry>,
    pub layout: Vec<Role>,
}

/// The options of one mapping.
#[derive(Default)]
pub(super) struct Options {
    pub given: Vec<Given>,
    /// The names of all that it has, including those that are off or null.
    pub named: Vec<String>,
}

/// What the keys and values of a file are read with.
#[derive(Clone, Copy)]
pub(super) struct Reader<'a> {
    pub path: &'a str,
    pub own: &'a Command,
    pub env: Env<'a>,
}

impl Reader<'_> {
    pub(super) fn read(self) -> Result<File, String> {
        let text = text_file::read(self.path.as_ref()).map_err(|error| format!("{error:#}"));
        text.and_then(|text| self.parse(&text)).map_err(|error| format!("--config {}: {error}", self.path))
    }

    fn parse(self, text: &str) -> Result<File, String> {
        let mut entries = match yaml::parse(text)? {
            YamlNode::Map(entries) => entries,
            YamlNode::Scalar(Value::Null) => Mapping::new(),
            _ => return Err("the file must be a mapping from options to their values".into()),
        };
        entries.retain(|(key, _)| !key.starts_with(EXTENSION_PREFIX));
        let list = entries.extract_if(.., |(key, _)| key == "models").next();
        let models = list.map(|(_, list)| models::entries(list, self)).transpose()?.unwrap_or_default();
        if !models.is_empty() && entries.iter().any(|(key, _)| key == "model") {
            return Err("give either `model` or `models`".into());
        }
        let list = entries.extract_if(.., |(key, _)| key == "layout").next();
        let layout = list.map(|(_, list)| layout::roles(list, self)).transpose()?.unwrap_or_default();
        Ok(File { options: self.options(entries)?.given, models, layout })
    }

    pub(super) fn options(self, entries: Mapping) -> Result<Options, String> {
        let Options { mut given, mut named } = Options::default();
        let own = self.own;
        for (key, node) in entries {
            let spelled = format!("--{key}");
            let (name, keys) = words::canonical(&spelled, own);
            let arg = words::find(own, &name);
            if name == "--config" || arg.is_none() && table::rule(&name).is_none() {
                return Err(format!("`{key}` is not an option"));
            }
            let is_switch = words::max_values(&name, own) == 0;
            // vLLM reads YAML 1.1, which has more names for booleans.
            let node = match node {
                YamlNode::Scalar(text) if is_switch && (text == "yes" || text == "on") => YamlNode::Scalar(true.into()),
                YamlNode::Scalar(text) if is_switch && (text == "no" || text == "off") => {
                    YamlNode::Scalar(false.into())
                }
                node => node,
            };
            match node {
                YamlNode::Scalar(Value::Null) => {}
                YamlNode::Scalar(Value::Bool(true)) if keys.is_none() => given.push(Given::switch(&name)),
                YamlNode::Scalar(Value::Bool(false)) if keys.is_none() => {
                    let negated = name.replacen("--", "--no-", 1);
                    given.extend(words::find(own, &negated).filter(|_| is_switch).map(|_| Given::switch(&negated)));
                }
                YamlNode::List(items) if keys.is_none() && arg.is_some() => {
                    if items.len() > 1 && arg.is_some_and(|arg| !matches!(arg.get_action(), ArgAction::Append)) {
                        return Err(format!("`{key}` takes one value"));
                    }
                    given.extend(items.into_iter().map(|item| Given::new(&name, [self.word(&name, item)])));
                }
                node if keys.is_none() => given.push(Given::new(&name, [self.word(&name, node)])),
                node => words::push(&mut given, Given::new(&name, [text_of(node)]), keys)?,
            }
            named.push(name);
        }
        Ok(Options { given, named })
    }

    /// The value of the option `name`. A name or a path is taken as it is spelled, but with `~` expanded as in a shell.
    pub(super) fn word(self, name: &str, node: YamlNode) -> OsString {
        let name = if let Some(Rule::Renamed(ours)) = table::rule(name) { ours } else { name };
        let has_type = |id| words::find(self.own, name).map(Arg::get_value_parser).is_some_and(|it| it.type_id() == id);
        let is_path = has_type(TypeId::of::<PathBuf>()) || OTHER_PATHS.contains(&name);
        let text = match node {
            YamlNode::Number(_, spelling) if is_path || has_type(TypeId::of::<String>()) => spelling,
            node => text_of(node),
        };
        let start = text.find('=').filter(|_| name == "--lora-modules").map_or(0, |at| at + 1);
        match (self.env)("HOME").filter(|_| is_path && text[start..].starts_with("~/")) {
            Some(home) => OsString::from_iter([text[..start].as_ref(), &*home, text[start + 1..].as_ref()]),
            None => text.into(),
        }
    }
}

fn text_of(node: YamlNode) -> String {
    match node.into_json() {
        Value::String(text) => text,
        other => other.to_string(),
    }
}
