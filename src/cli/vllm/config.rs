//! `--config`: a YAML mapping from option names, vLLM's or ours, to their values.

use clap::{ArgAction, Command};
use distkv_support::text_file;
use serde_json::{Map, Value};

use super::models::{self, Entry};
use super::table;
use super::words::{self, Given};

pub(super) struct File {
    pub options: Vec<Given>,
    pub models: Vec<Entry>,
}

pub(super) fn read(path: &str, own: &Command) -> Result<File, String> {
    let text = text_file::read(path.as_ref()).map_err(|error| format!("{error:#}"));
    text.and_then(|text| parse(&text, own)).map_err(|error| format!("--config {path}: {error}"))
}

fn parse(text: &str, own: &Command) -> Result<File, String> {
    let entries: Option<Map<String, Value>> = serde_norway::from_str(text).map_err(|error| error.to_string())?;
    let mut entries = entries.unwrap_or_default();
    let models = entries.shift_remove("models").map(|list| models::entries(list, own)).transpose()?.unwrap_or_default();
    if !models.is_empty() && entries.contains_key("model") {
        return Err("give either `model` or `models`".into());
    }
    Ok(File { options: options(entries, own)?, models })
}

pub(super) fn options(entries: Map<String, Value>, own: &Command) -> Result<Vec<Given>, String> {
    let mut options = Vec::new();
    for (key, value) in entries {
        let spelled = format!("--{key}");
        let (name, keys) = words::canonical(&spelled, own);
        let arg = words::find(own, &name);
        if arg.is_none() && table::rule(&name).is_none() {
            return Err(format!("`{key}` is not an option"));
        }
        let is_switch = words::max_values(&name, own) == 0;
        // vLLM reads YAML 1.1, which has more names for booleans.
        let value = match value.as_str().filter(|_| is_switch) {
            Some("yes" | "on") => true.into(),
            Some("no" | "off") => false.into(),
            _ => value,
        };
        match value {
            Value::Null => {}
            Value::Bool(true) if keys.is_none() => options.push(Given::switch(&name)),
            Value::Bool(false) if keys.is_none() => {
                let negated = name.replacen("--", "--no-", 1);
                options.extend(words::find(own, &negated).filter(|_| is_switch).map(|_| Given::switch(&negated)));
            }
            Value::Array(items) if keys.is_none() && arg.is_some() => {
                if items.len() > 1 && arg.is_some_and(|arg| !matches!(arg.get_action(), ArgAction::Append)) {
                    return Err(format!("`{key}` takes one value"));
                }
                options.extend(items.into_iter().map(|item| Given::new(&name, [word(item)])));
            }
            value => words::push(&mut options, Given::new(&name, [word(value)]), keys)?,
        }
    }
    Ok(options)
}

fn word(value: Value) -> String {
    match value {
        Value::String(text) => text,
        other => other.to_string(),
    }
}
