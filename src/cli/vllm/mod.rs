//! Translates vLLM's options into the options of `serve` and `batch`, before clap parses them.
//!
//! `words` splits a line into options, and `config` reads more from a file. `table` then maps, accepts or refuses each
//! of vLLM's. Those that need the model, or have no equivalent among ours, are parsed as `options`.

mod config;
mod llama_cpp;
mod options;
mod table;
mod values;
mod words;

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{ArgAction, Command};

pub use options::VllmOptions;
use table::Rule;
use words::{Given, Words};

/// Set if the program was called as `vllm`, so that the ranks that it starts have the same defaults.
const DEFAULTS_VARIABLE: &str = "DISTKV_VLLM_DEFAULTS";

type Env<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// A translated command line.
#[derive(Debug, Default)]
pub struct CommandLine {
    /// The program and its subcommand; the whole line if that is neither `serve` nor `batch`.
    head: Vec<OsString>,
    words: Words,
    /// Variables to set before the subcommand runs.
    pub environment: Vec<(&'static str, OsString)>,
    /// vLLM's options that have no effect.
    accepted: Vec<String>,
    device: DeviceChoice,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum DeviceChoice {
    /// The user has named a device, or no model runs here.
    #[default]
    Settled,
    Default,
    Auto,
}

impl CommandLine {
    /// Starts no thread. The error is the reason why an option is refused.
    pub fn translate(mut given: Vec<OsString>, env: Env<'_>) -> Result<Self, String> {
        let is_link = given.first().is_some_and(|name| Path::new(name).file_name() == Some("vllm".as_ref()));
        let at = subcommand_position(&given);
        llama_cpp::translate(given.get_mut(at..).unwrap_or_default())?;
        let subcommand = match given.get(at).and_then(|word| word.to_str()) {
            Some("serve") => "serve",
            Some("batch" | "run-batch") => "batch",
            _ => return Ok(Self { head: given, ..Self::default() }),
        };
        given[at] = subcommand.into();
        let mut program = super::command();
        program.build();
        let own = program.find_subcommand(subcommand).expect("both subcommands exist");
        let Words { models, options, verbatim } = Words::split(given.split_off(at + 1), own)?;
        let mut line = Self { head: given, words: Words { models, verbatim, ..Words::default() }, ..Self::default() };
        let (files, options): (Vec<_>, Vec<_>) = options.into_iter().partition(|option| option.name == "--config");
        for file in files {
            let from_file = config::read(file.text()?, own)?;
            // The command line overrides the file, also where it has a list or a positional model.
            let has_model = !line.words.models.is_empty();
            let is_overridden =
                |name: &str| has_model && name == "--model" || options.iter().any(|option| option.name == name);
            from_file.into_iter().filter(|it| !is_overridden(&it.name)).try_for_each(|it| line.add(it, own))?;
        }
        options.into_iter().try_for_each(|option| line.add(option, own))?;
        if subcommand == "batch" && line.value("--data-parallel-size", own, env).is_some_and(|size| size != "1") {
            return Err("--data-parallel-size: start the instances of a batch job with `distkv launch -n N`".into());
        }
        if is_link {
            line.environment.push((DEFAULTS_VARIABLE, "1".into()));
        }
        line.add_defaults(own, env, is_link || env(DEFAULTS_VARIABLE).is_some());
        Ok(line)
    }

    fn add(&mut self, option: Given, own: &Command) -> Result<(), String> {
        let Some(rule) = table::rule(&option.name) else {
            self.set(option, own);
            return Ok(());
        };
        let name = option.name.as_str();
        let refused = |reason: &str| format!("{name}: {reason}");
        match rule {
            Rule::Refused(reason) => return Err(refused(reason)),
            Rule::Switch if !option.values.is_empty() => return Err(refused("this option takes no value")),
            Rule::Switch if name == "--enable-prefix-caching" => {
                self.words.options.retain(|other| other.name != "--no-enable-prefix-caching");
                self.accepted.push(option.name);
            }
            Rule::Switch => self.accepted.push(option.name),
            Rule::Tuning => {
                option.text()?;
                self.accepted.push(option.name);
            }
            Rule::Only(values, reason) => match option.text()? {
                value if values.contains(&value) => self.accepted.push(option.name),
                value => return Err(format!("{name} {value}: {reason}")),
            },
            Rule::Variable(variable) => self.environment.push((variable, option.text()?.into())),
            Rule::Renamed(ours) => self.set(Given { name: ours.into(), ..option }, own),
            Rule::Mapped(map) => {
                let mapped = map(option.text()?).map_err(|reason| refused(&reason))?;
                if mapped.is_empty() {
                    self.accepted.push(option.name);
                }
                mapped.into_iter().for_each(|(name, value)| self.set(Given::new(name, [value]), own));
            }
        }
        Ok(())
    }

    /// Adds one of our options. As in vLLM the last value counts, unless the option collects its values.
    fn set(&mut self, option: Given, own: &Command) {
        if words::find(own, &option.name).is_some_and(|arg| !matches!(arg.get_action(), ArgAction::Append)) {
            self.words.options.retain(|other| other.name != option.name);
        }
        self.words.options.push(option);
    }

    /// The value of one of our options, from the command line or its variable. It is empty for a switch.
    fn value(&self, name: &str, own: &Command, env: Env<'_>) -> Option<OsString> {
        let given = self.words.options.iter().rfind(|option| option.name == name);
        let inherited = || env(words::find(own, name)?.get_env()?.to_str()?).filter(|value| !value.is_empty());
        given.map(|option| option.values.first().cloned().unwrap_or_default()).or_else(inherited)
    }

    fn add_defaults(&mut self, own: &Command, env: Env<'_>, is_vllm: bool) {
        let value = |name: &str| self.value(name, own, env);
        let has = |name: &str| value(name).is_some();
        // The server at --url is not the one that vLLM's variables are meant for.
        if ["--url", "--help", "-h", "--version", "-V"].into_iter().any(has) {
            return;
        }
        let mut defaults = Vec::new();
        if !has("--api-key") {
            let key = env("VLLM_API_KEY").filter(|key| !key.is_empty());
            defaults.extend(key.map(|key| Given::new("--api-key", [key])));
        }
        if !has("--batch-invariant") && env("VLLM_BATCH_INVARIANT").is_some_and(|value| value == "1") {
            defaults.push(Given::switch("--batch-invariant"));
        }
        if is_vllm && own.get_name() == "serve" && !has("--host") && !has("--listen") {
            defaults.push(Given::new("--host", ["0.0.0.0"]));
        }
        if is_vllm && !has("--served-model-name") {
            let model = self.words.models.first().cloned().or_else(|| value("--model"));
            defaults.extend(model.map(|model| Given::new("--served-model-name", [model])));
        }
        let device = match value("--device") {
            _ if value("--no-model").is_some_and(|value| value != "false") => DeviceChoice::Settled,
            Some(name) if name == "auto" => DeviceChoice::Auto,
            Some(_) => DeviceChoice::Settled,
            None if is_vllm || has("--gpu-memory-utilization") => {
                defaults.push(Given::new("--device", ["auto"]));
                DeviceChoice::Auto
            }
            None => DeviceChoice::Default,
        };
        self.device = device;
        self.words.options.extend(defaults);
    }

    /// Returns the arguments for clap, and the lines to log. `check_gpu` says why no GPU is usable.
    pub(super) fn finish(mut self, check_gpu: impl Fn() -> Result<(), String>) -> (Vec<OsString>, Vec<String>) {
        let mut notes = Vec::new();
        match self.device {
            DeviceChoice::Default if check_gpu().is_ok() => {
                notes.push("the model runs on the CPU and leaves a GPU idle; to use it, pass --device auto".into());
            }
            DeviceChoice::Auto => {
                if let Err(reason) = check_gpu() {
                    notes.push(format!("the model runs on the CPU, because no GPU is usable: {reason}"));
                    let for_gpus = self.words.options.extract_if(.., |it| it.name == "--gpu-memory-utilization");
                    self.accepted.extend(for_gpus.map(|option| option.name));
                }
            }
            _ => {}
        }
        if !self.accepted.is_empty() {
            notes.push(format!("these vLLM options have no effect here: {}", self.accepted.join(", ")));
        }
        (self.head.into_iter().chain(self.words.join()).collect(), notes)
    }
}

/// Skips the program's name and the global options, all of which take a value.
fn subcommand_position(words: &[OsString]) -> usize {
    let mut at = 1;
    while let Some(word) = words.get(at).map(OsString::as_os_str).and_then(OsStr::to_str) {
        match word.starts_with("--log") {
            true => at += if word.contains('=') { 1 } else { 2 },
            false => break,
        }
    }
    at
}

#[cfg(test)]
mod tests;
