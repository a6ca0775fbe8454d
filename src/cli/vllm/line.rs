//! The arguments for clap, for the whole program or for one of a node's models.

use std::ffi::OsString;

use clap::Arg;
use serde::{Deserialize, Serialize};

use super::models::PER_MODEL;
use super::words::{Given, Words};

/// The only option of the whole node that a new list may change.
const ALWAYS_RESIDENT: &str = "--always-resident";

pub struct Line {
    pub words: Vec<OsString>,
    pub source: Source,
}

/// What may differ between the models of a node. It has no keys, so a leader can send it to its followers.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelWords {
    /// The model, and its options in the order of their names.
    words: Vec<OsString>,
    /// The options whose environment variables do not apply, because the model's entry overrides them.
    overridden: Vec<String>,
}

impl ModelWords {
    /// True if the model's entry decides this option, so that the value for all of the node's models does not apply.
    pub fn overrides(&self, option: &str) -> bool {
        self.overridden.iter().any(|name| name == option)
    }
}

/// Where a model's arguments come from, as far as errors and a new reading of the list need it.
#[derive(Clone, Default)]
pub struct Source {
    /// The model's entry in a `--config` file.
    pub origin: Option<String>,
    pub model: ModelWords,
    /// The program and its subcommand.
    head: Vec<OsString>,
    /// The options that cannot change while the node runs.
    node: Vec<Given>,
}

impl Source {
    /// An option of the whole node that differs between the two.
    pub fn changed_option<'a>(&'a self, other: &'a Self) -> Option<&'a str> {
        let lacks = |source: &Self, option| !source.node.contains(option);
        let changed = self.node.iter().chain(&other.node).find(|it| lacks(self, it) || lacks(other, it));
        changed.map(|option| option.name.as_str())
    }

    /// The line for another `model` of the same node.
    pub fn line_for(&self, model: ModelWords) -> Line {
        let node = Words { options: self.node.clone(), ..Words::default() }.join();
        Line { words: [&self.head[..], &model.words, &node].concat(), source: Self { model, ..self.clone() } }
    }
}

impl Line {
    pub(super) fn new(head: Vec<OsString>, words: Words, mut overridden: Vec<String>, origin: Option<String>) -> Self {
        let options = words.options.iter().filter(|option| option.name != ALWAYS_RESIDENT).cloned();
        let (mut options, node): (Vec<_>, _) = options.partition(|option| PER_MODEL.contains(&option.name.as_str()));
        options.sort_by(|a, b| a.name.cmp(&b.name));
        overridden.sort();
        let model = ModelWords {
            words: Words { models: words.models.clone(), options, verbatim: Vec::new() }.join(),
            overridden,
        };
        Self { words: [head.clone(), words.join()].concat(), source: Source { origin, model, head, node } }
    }

    pub fn parse<T: clap::Parser>(&self) -> Result<T, clap::Error> {
        let overridden = &self.source.model.overridden;
        let is_overridden = |long: &str| overridden.iter().any(|name| name.strip_prefix("--") == Some(long));
        let hide = |arg: Arg| if arg.get_long().is_some_and(is_overridden) { arg.env(None) } else { arg };
        let mut program = T::command();
        if !overridden.is_empty() {
            program = program.mut_subcommands(|subcommand| subcommand.mut_args(hide));
        }
        let mut matches = program.try_get_matches_from_mut(&self.words)?;
        T::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut program))
    }
}
