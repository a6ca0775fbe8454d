//! Translates vLLM's options into the options of `serve` and `batch`, before clap parses them.
//!
//! `words` splits a line into options, and `config` reads more from a file. `table` then maps, accepts or refuses each
//! of vLLM's. Those that need the model, or have no equivalent among ours, are in `VllmOptions`.

mod config;
mod groups;
mod layout;
mod line;
mod llama_cpp;
mod models;
#[cfg(test)]
mod reference;
mod table;
mod task;
mod values;
mod words;
mod yaml;

use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{ArgAction, Command};
use distkv_engine::node::rank::{self, Rank};
pub(super) use line::Line;
use models::Entry;
use table::Rule;
pub(super) use table::long_form;
pub(super) use values::number;
use words::{Given, Words};

/// Set if the program was called as `vllm`, so that the ranks that it starts have the same defaults.
const DEFAULTS_VARIABLE: &str = "DISTKV_VLLM_DEFAULTS";

/// The values of `--dtype` for single precision.
const FLOAT32: [&str; 4] = ["float32", "float", "f32", "fp32"];

type Env<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// A translated command line.
#[derive(Clone, Debug, Default)]
pub struct CommandLine {
    /// The program and its subcommand; the whole line if that is neither `serve` nor `batch`.
    head: Vec<OsString>,
    words: Words,
    /// Variables to set before the subcommand runs.
    pub environment: Vec<(&'static str, OsString)>,
    /// vLLM's options that have no effect.
    accepted: Vec<String>,
    device: DeviceChoice,
    /// Options to add if the model turns out to run on the CPU.
    for_cpu: Vec<Given>,
    /// See [`ModelWords`] and [`Source`].
    overridden: Vec<String>,
    origin: Option<String>,
    /// The lines for the node's other models, if it has several.
    further: Vec<Self>,
    /// Set if the options come from an entry of a layout.
    entry: Option<layout::OwnEntry>,
    /// The value of vLLM's `--distributed-executor-backend`.
    pub executor: Option<String>,
    /// With `--check` and a layout: the lines of its other entries.
    pub other_roles: Vec<Self>,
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
    pub fn translate(given: Vec<OsString>, env: Env<'_>) -> Result<Self, String> {
        Self::translate_for(given, env, None)
    }

    /// `rank` replaces the launcher's.
    fn translate_for(mut given: Vec<OsString>, env: Env<'_>, rank: Option<Rank>) -> Result<Self, String> {
        let whole = given.clone();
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
        let mut listed = Vec::new();
        let mut from_files = Vec::new();
        let mut layouts = Vec::new();
        for file in &files {
            let config::File { options, models, layout } = config::Reader { path: file.text()?, own, env }.read()?;
            listed.extend(models);
            from_files.extend(options);
            layouts.extend(Some((file.text()?, layout)).filter(|(_, roles)| !roles.is_empty()));
        }
        let mut other_roles = Vec::new();
        if let Some((path, mut roles)) = layouts.pop() {
            if subcommand != "serve" {
                return Err(format!("--config {path}: a `layout` is only for `serve`"));
            }
            if !layouts.is_empty() || !listed.is_empty() || !line.words.models.is_empty() {
                return Err(format!("--config {path} has a `layout`, so no model can be given outside it"));
            }
            layout::check_shared(from_files.iter().chain(&options))?;
            let is_check = options.iter().any(|option| option.name == "--check");
            let mut firsts =
                if is_check && rank.is_none() { layout::first_ranks(&roles) } else { Vec::new() }.into_iter();
            let launched = rank::discover(|name| env(name)?.into_string().ok()).map_err(|error| error.to_string())?;
            let (index, place) = layout::place(&roles, rank.or(firsts.next()).or(launched).as_ref(), path)?;
            other_roles =
                firsts.map(|rank| Self::translate_for(whole.clone(), env, Some(rank))).collect::<Result<_, _>>()?;
            let layout::Role { options: own_options, models, .. } = roles.swap_remove(index);
            let replaced = [own_options.named, models::excluded_by(&own_options.given, own)].concat();
            from_files.retain(|option| !replaced.contains(&option.name));
            let mut own_line = Self::default();
            own_options.given.iter().try_for_each(|option| own_line.add(option.clone(), own))?;
            let options = own_line.words.options.into_iter().map(|option| option.name).chain(replaced).collect();
            line.entry = Some(layout::OwnEntry { place, file: path.into(), options });
            from_files.extend(own_options.given);
            listed = models;
        }
        // The command line overrides the files, also where it has a list or a positional model.
        let has_model = !line.words.models.is_empty();
        from_files
            .retain(|it| !(has_model && it.name == "--model") && options.iter().all(|other| other.name != it.name));
        from_files.into_iter().chain(options).try_for_each(|option| line.add(option, own))?;
        if subcommand == "batch" && line.value("--nnodes", own, env).is_some_and(|hosts| hosts != "1") {
            return Err("--nnodes: start `distkv batch` as every rank, with srun, mpirun or `distkv launch`".into());
        }
        if subcommand == "batch" && line.value("--data-parallel-size", own, env).is_some_and(|size| size != "1") {
            return Err("--data-parallel-size: start the instances of a batch job with `distkv launch -n N`".into());
        }
        if is_link {
            line.environment.push((DEFAULTS_VARIABLE, "1".into()));
        }
        let variables = line.variables_of_task(own, env, is_link)?;
        line.environment.extend(variables);
        if !line.words.models.is_empty() || line.words.options.iter().any(|option| option.name == "--model") {
            let models = line.words.models.iter();
            listed =
                models.map(|model| Entry { model: model.clone(), options: Default::default(), origin: None }).collect();
        }
        if subcommand == "batch" && listed.len() > 1 {
            return Err("a batch job runs one model; for several, start them with `serve` and use --url".into());
        }
        let mut lines = listed.into_iter().map(|entry| line.with_model(entry, own)).collect::<Result<Vec<_>, _>>()?;
        lines.extend(lines.is_empty().then_some(line));
        let is_vllm = is_link || env(DEFAULTS_VARIABLE).is_some();
        lines.iter_mut().for_each(|line| line.add_defaults(own, env, is_vllm));
        // All models have one device, which an option of any of them may have chosen.
        if lines.iter().any(|line| line.device == DeviceChoice::Auto) {
            for line in lines.iter_mut().filter(|line| line.device == DeviceChoice::Default) {
                line.words.options.push(Given::new("--device", ["auto"]));
                line.device = DeviceChoice::Auto;
            }
        }
        let first = lines.remove(0);
        Ok(Self { further: lines, other_roles, ..first })
    }

    /// True for the subcommands that a job's ranks consist of.
    pub(super) fn runs_a_rank(&self) -> bool {
        let subcommand = self.head.get(subcommand_position(&self.head));
        subcommand
            .is_some_and(|it| it == "serve" || it == "batch" || it == distkv_engine::qualify::protocol::SUBCOMMAND)
    }

    /// The line for one of the node's models, whose own options replace the node's.
    fn with_model(&self, entry: Entry, own: &Command) -> Result<Self, String> {
        let mut line = self.clone();
        let mut specific = Self::default();
        let in_entry = |error: String| format!("{}: {error}", entry.origin.as_deref().unwrap_or_default());
        entry.options.given.iter().try_for_each(|option| specific.add(option.clone(), own)).map_err(in_entry)?;
        let names = specific.words.options.iter().map(|option| option.name.as_str());
        let mut names = names.chain(specific.environment.iter().map(|(name, _)| *name));
        if let Some(name) = names.find(|name| !models::PER_MODEL.contains(name)) {
            return Err(in_entry(format!("{name} applies to the whole node; give it outside `models`")));
        }
        let overridden = entry.overrides(&specific.words.options, own);
        line.words.options.retain(|option| !overridden.contains(&option.name));
        line.words.options.extend(specific.words.options);
        line.words.models = vec![entry.model];
        line.accepted.extend(specific.accepted);
        Ok(Self { overridden, origin: entry.origin, ..line })
    }

    fn add(&mut self, option: Given, own: &Command) -> Result<(), String> {
        if option.name == "--distributed-executor-backend" {
            self.executor = Some(option.text()?.into());
        }
        let Some(rule) = table::rule(&option.name) else {
            match words::negated_switch(&option.name, own).filter(|_| option.values.is_empty()) {
                Some(switch) => self.words.options.retain(|other| other.name != switch),
                None => self.set(option, own),
            }
            return Ok(());
        };
        let name = option.name.as_str();
        let refused = |reason: &str| format!("{name}: {reason}");
        match rule {
            Rule::Refused(reason) | Rule::OnlyOff(reason) => return Err(refused(reason)),
            Rule::Switch if !option.values.is_empty() => return Err(refused("this option takes no value")),
            Rule::Switch if name == "--enable-prefix-caching" => {
                self.words.options.retain(|other| other.name != "--no-enable-prefix-caching");
                self.accepted.push(option.name);
            }
            Rule::Switch | Rule::Tunings => self.accepted.push(option.name),
            Rule::Tuning => {
                option.text()?;
                self.accepted.push(option.name);
            }
            Rule::Only(values, reason) | Rule::OnlyDefault(values, reason) => match option.text()? {
                value if values.contains(&value) => self.accepted.push(option.name),
                value => return Err(format!("{name} {value}: {reason}")),
            },
            Rule::Variable(variable) => self.environment.push((variable, option.text()?.into())),
            Rule::Renamed(ours) => self.set(Given { name: ours.into(), ..option }, own),
            Rule::Mapped(map) => {
                let models = self.words.options.iter().filter(|it| it.name == "--model").flat_map(|it| &it.values);
                let models: Vec<_> = self.words.models.iter().chain(models).collect();
                let text = match name {
                    "--speculative-config" => values::with_implied_method(option.text()?, &models),
                    _ => option.text()?.into(),
                };
                let mapped = map(&text).map_err(|reason| refused(&reason))?;
                if mapped.is_empty() {
                    self.accepted.push(option.name);
                }
                for (name, value) in mapped {
                    self.set(Given::new(name, Some(value).filter(|value| value != values::SWITCH)), own);
                }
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
        let arg = words::find(own, name).filter(|_| !self.overrides(name));
        let inherited = || env(arg?.get_env()?.to_str()?).filter(|value| !value.is_empty());
        given.map(|option| option.values.first().cloned().unwrap_or_default()).or_else(inherited)
    }

    fn overrides(&self, name: &str) -> bool {
        self.overridden.iter().any(|other| other == name)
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
            defaults.extend(env("VLLM_API_KEY").map(|key| Given::new("--api-key", [key])));
        }
        let is_unset = !has("--batch-invariant") && !self.overrides("--batch-invariant");
        if is_unset && env("VLLM_BATCH_INVARIANT").is_some_and(|value| value == "1") {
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
        let mut for_cpu = Vec::new();
        let may_use_cpu = value("--device").is_none_or(|name| name == "cpu" || name == "auto");
        if may_use_cpu && value("--dtype").is_some_and(|dtype| FLOAT32.iter().any(|name| dtype == *name)) {
            let unset = [("--kv-dtype", "f32"), ("--math", "exact")].into_iter().filter(|(name, _)| !has(name));
            for_cpu.extend(unset.map(|(name, value)| Given::new(name, [value])));
        }
        self.device = device;
        self.for_cpu = for_cpu;
        self.words.options.extend(defaults);
    }

    /// Returns a line for each model, or else one, and the notes to log. `check_gpu` says why no GPU is usable.
    pub(super) fn finish(mut self, check_gpu: impl Fn() -> Result<(), String>) -> (Vec<Line>, Vec<String>) {
        let mut notes = Vec::new();
        let mut uses_gpu = false;
        match self.device {
            DeviceChoice::Default if check_gpu().is_ok() => {
                notes.push("the model runs on the CPU and leaves a GPU idle; to use it, pass --device auto".into());
            }
            DeviceChoice::Auto => {
                if let Err(reason) = check_gpu() {
                    notes.push(format!("the model runs on the CPU, because no GPU is usable: {reason}"));
                    let for_gpus = self.words.options.extract_if(.., |it| it.name == "--gpu-memory-utilization");
                    self.accepted.extend(for_gpus.map(|option| option.name));
                    for line in &mut self.further {
                        line.words.options.retain(|option| option.name != "--gpu-memory-utilization");
                    }
                } else {
                    uses_gpu = true;
                }
            }
            _ => {}
        }
        for name in self.further.iter().flat_map(|line| &line.accepted) {
            self.accepted.extend((!self.accepted.contains(name)).then(|| name.clone()));
        }
        if !self.accepted.is_empty() {
            notes.push(format!("these vLLM options have no effect here: {}", self.accepted.join(", ")));
        }
        let further = std::mem::take(&mut self.further);
        let mut lines = Vec::from_iter([self].into_iter().chain(further));
        for line in lines.iter_mut().filter(|_| !uses_gpu) {
            line.words.options.append(&mut line.for_cpu);
        }
        (lines.into_iter().map(Self::join).collect(), notes)
    }

    fn join(self) -> Line {
        let Self { head, words, overridden, origin, entry, .. } = self;
        let mut line = Line::new(head, words, overridden, origin);
        if let Some(layout::OwnEntry { place, file, options }) = entry {
            line.source.place = Some(place);
            line.source.layout_file = Some(file);
            line.source.of_entry = options;
        }
        line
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
