//! Splits a command line into options, in the spellings that vLLM's parser allows.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

use clap::{Arg, ArgAction, Command};
pub(super) use distkv_command::serve::Given;
use serde_json::{Map, Value};

use super::table::{self, Rule};

/// vLLM's options that stand for a key of `--speculative-config`.
const SPECULATIVE_KEYS: [(&str, &str); 3] =
    [("--spec-method", "method"), ("--spec-model", "model"), ("--spec-tokens", "num_speculative_tokens")];

/// The arguments of a subcommand.
#[derive(Clone, Debug, Default)]
pub(super) struct Words {
    /// The positional arguments.
    pub models: Vec<OsString>,
    pub options: Vec<Given>,
    /// `--` and what follows it.
    pub verbatim: Vec<OsString>,
}

impl Words {
    /// An unknown option is kept, so that clap reports it.
    pub(super) fn split(given: Vec<OsString>, own: &Command) -> Result<Self, String> {
        let mut words = Self::default();
        let mut given = given.into_iter().peekable();
        while let Some(word) = given.next() {
            if word == "--" {
                words.verbatim = [word].into_iter().chain(given).collect();
                break;
            }
            if !is_option(&word) {
                // clap's message would print the second key.
                let has_model = !words.models.is_empty() || words.options.iter().any(|it| it.name == "--model");
                if has_model && words.options.last().is_some_and(|last| last.name == "--api-key") {
                    return Err("--api-key: this option takes one key; put the others in an --api-key-file".into());
                }
                words.models.push(word);
                continue;
            }
            let mut parts = word.as_bytes().splitn(2, |byte| *byte == b'=').map(OsStr::from_bytes);
            let spelled = parts.next().unwrap_or_default().to_string_lossy();
            let attached = parts.next();
            if let Some(short) = with_attached_value(&word, &spelled, own) {
                words.options.push(short);
                continue;
            }
            let (name, keys) = canonical(&spelled, own);
            let name = expansion(&name, own).unwrap_or(name);
            let values = match attached {
                Some(value) => vec![value.to_owned()],
                None => {
                    let following = std::iter::from_fn(|| given.next_if(|word| !is_option(word)));
                    following.take(max_values(&name, own)).collect()
                }
            };
            push(&mut words.options, Given { name, values }, keys)?;
        }
        Ok(words)
    }

    /// Positional arguments come first, where no option takes them for its values.
    pub(super) fn join(self) -> Vec<OsString> {
        let mut words = self.models;
        for Given { name, values } in self.options {
            match &values[..] {
                [value] => words.push([name.as_ref(), value.as_os_str()].join("=".as_ref())),
                _ => words.extend([name.into()].into_iter().chain(values)),
            }
        }
        words.extend(self.verbatim);
        words
    }
}

/// `-` and negative numbers are values.
fn is_option(word: &OsStr) -> bool {
    matches!(word.as_bytes(), [b'-', second, ..] if !second.is_ascii_digit())
}

/// Reads a short option that is written together with its value: `-c4096`, `-O3`.
fn with_attached_value(word: &OsStr, spelled: &str, own: &Command) -> Option<Given> {
    let is_whole = spelled.len() == 2 || table::long_form(spelled.split('.').next()?).is_some();
    let (name, _) = canonical(spelled.get(..2).filter(|short| !is_whole && *short != "--")?, own);
    let takes_value = name.starts_with("--") && max_values(&name, own) > 0;
    takes_value.then(|| Given::new(&name, [OsStr::from_bytes(&word.as_bytes()[2..])]))
}

/// The long form of an option, and the JSON keys after its first dot.
pub(super) fn canonical<'a>(spelled: &'a str, own: &Command) -> (String, Option<&'a str>) {
    if let Some((_, key)) = SPECULATIVE_KEYS.iter().find(|(option, _)| *option == spelled.replace('_', "-")) {
        return ("--speculative-config".into(), Some(key));
    }
    let (name, keys) = spelled.split_once('.').map_or((spelled, None), |(name, keys)| (name, Some(keys)));
    let name = table::long_form(name).map_or_else(|| name.replace('_', "-"), String::from);
    // `-h` and `-V` print less than their long forms, and an alias may have a rule of its own.
    let arg = find(own, &name).filter(|_| name != "-h" && name != "-V" && table::rule(&name).is_none());
    let long = arg.and_then(Arg::get_long).map(|long| format!("--{long}"));
    (long.unwrap_or(name), keys)
}

/// The only option that begins with `name`, unless that is an option itself. vLLM's parser takes such abbreviations.
fn expansion(name: &str, own: &Command) -> Option<String> {
    let ours = own.get_arguments().filter_map(|arg| Some(format!("--{}", arg.get_long()?)));
    let all = ours.chain(table::rules().map(|(name, _)| name.to_owned()));
    let mut candidates = BTreeSet::from_iter(all.filter(|option| option.starts_with(name)));
    let is_known = find(own, name).is_some() || table::rule(name).is_some() || negated_switch(name, own).is_some();
    candidates.pop_first().filter(|_| candidates.is_empty() && !is_known && name.starts_with("--"))
}

/// One of our options, by any of its names.
pub(super) fn find<'a>(own: &'a Command, name: &str) -> Option<&'a Arg> {
    own.get_arguments().find(|arg| match name.strip_prefix("--") {
        Some(long) => arg.get_long() == Some(long) || arg.get_all_aliases().is_some_and(|all| all.contains(&long)),
        None => arg.get_short().is_some_and(|short| name == format!("-{short}")),
    })
}

/// The switch of ours that `name` turns off. In vLLM, each switch has such a form with `--no-`.
pub(super) fn negated_switch(name: &str, own: &Command) -> Option<String> {
    let switch = format!("--{}", name.strip_prefix("--no-").filter(|_| find(own, name).is_none())?);
    let arg = find(own, &switch).filter(|arg| matches!(arg.get_action(), ArgAction::SetTrue))?;
    Some(format!("--{}", arg.get_long()?))
}

pub(super) fn max_values(name: &str, own: &Command) -> usize {
    match table::rule(name) {
        Some(Rule::Switch | Rule::OnlyOff(_)) => 0,
        Some(Rule::Tunings) => usize::MAX,
        Some(_) => 1,
        None if negated_switch(name, own).is_some() => 0,
        None => find(own, name).and_then(Arg::get_num_args).map_or(1, |range| range.max_values()),
    }
}

/// Appends `option`. With dotted `keys`, its value goes into the JSON object that earlier uses of it have begun.
pub(super) fn push(options: &mut Vec<Given>, option: Given, keys: Option<&str>) -> Result<(), String> {
    let Some(keys) = keys else {
        options.push(option);
        return Ok(());
    };
    let text = option.text()?;
    let (path, value) = match keys.strip_suffix('+') {
        Some(path) => (path, text.split(',').collect()),
        None => (keys, serde_json::from_str(text).unwrap_or_else(|_| Value::from(text))),
    };
    let no_object = || format!("{}.{keys}: an earlier value is not a JSON object", option.name);
    let mut object = match options.iter().rposition(|other| other.name == option.name) {
        Some(at) => serde_json::from_str(options.remove(at).text()?).map_err(|_| no_object())?,
        None => Value::Null,
    };
    let mut place = &mut object;
    for key in path.split('.') {
        if place.is_null() {
            *place = Map::new().into();
        }
        place = place.as_object_mut().ok_or_else(no_object)?.entry(key).or_insert(Value::Null);
    }
    match (place, value) {
        (Value::Array(earlier), Value::Array(more)) => earlier.extend(more),
        (place, value) => *place = value,
    }
    options.push(Given::new(&option.name, [object.to_string()]));
    Ok(())
}
