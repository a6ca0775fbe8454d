//! The model argument, and its resolution to local files.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use clap::error::{Error, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use distkv_hub::{self as hub, HubModel};
use distkv_model::config::Family;
use distkv_model::hf::{GenerationDefaults, Overrides};
use distkv_model::load::{self, Conversion, ModelFiles};
use distkv_model::sampler::SamplingParams;

/// The model from `MODEL`, `--model` or `DISTKV_MODEL`. The command line overrides the environment.
#[derive(Clone, Debug, Default)]
pub struct ModelArg {
    given: Option<PathBuf>,
    explicit: bool,
    edition: Edition,
}

#[derive(clap::Args)]
struct ModelFlags {
    /// Model: a Hugging Face directory, a .gguf file, or org/name on the Hugging Face Hub (org/name:Q4_K_M for
    /// GGUF), which is downloaded unless it is cached.
    #[arg(id = "MODEL")]
    typed: Option<PathBuf>,
    /// The model, as an alternative to the positional MODEL.
    ///
    /// It is a Hugging Face directory, a .gguf file, or org/name on the Hugging Face Hub (org/name:Q4_K_M for GGUF).
    #[arg(short, long, env = "DISTKV_MODEL", display_order = 1)]
    model: Option<PathBuf>,
    #[command(flatten)]
    edition: Edition,
}

impl ModelArg {
    pub fn path(&self) -> Option<&Path> {
        self.given.as_deref()
    }

    /// The path or name, only if it was given on the command line.
    pub fn explicit_path(&self) -> Option<&Path> {
        self.path().filter(|_| self.explicit)
    }

    pub fn converted(&self, conversion: Conversion) -> Self {
        Self { edition: Edition { conversion, ..self.edition.clone() }, ..self.clone() }
    }

    /// The option that asks for a prediction head, if there is one.
    pub fn head_option(&self) -> Option<&'static str> {
        let own = self.edition.prediction_head.then_some("--prediction-head");
        self.has_assistant().then_some("--assistant-model").or(own)
    }

    pub fn has_assistant(&self) -> bool {
        self.edition.assistant_model.is_some()
    }

    pub fn without_head(self) -> Self {
        Self { edition: Edition { prediction_head: false, assistant_model: None, ..self.edition }, ..self }
    }

    /// `None` for a local path.
    pub fn hub_model(&self) -> anyhow::Result<Option<HubModel>> {
        self.path().map_or(Ok(None), |given| self.edition.hub_model(given))
    }

    pub fn hub_assistant(&self) -> Option<HubModel> {
        self.edition.hub_assistant()
    }

    pub fn open(&self) -> anyhow::Result<ModelFiles> {
        open(self.path().ok_or_else(|| anyhow!("no model was given"))?, &self.edition)
    }

    /// See [`preview`].
    pub fn preview(&self) -> anyhow::Result<ModelFiles> {
        preview(self.path().ok_or_else(|| anyhow!("no model was given"))?, &self.edition)
    }
}

impl Args for ModelArg {
    fn augment_args(command: Command) -> Command {
        ModelFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        ModelFlags::augment_args_for_update(command)
    }
}

impl FromArgMatches for ModelArg {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let option = matches.value_source("model") == Some(ValueSource::CommandLine);
        let ModelFlags { typed, model, edition } = ModelFlags::from_arg_matches(matches)?;
        if let (Some(typed), Some(model), true) = (&typed, &model, option) {
            let typed = typed.display();
            let model = model.display();
            let problem = format!("two models were given, {typed} and --model {model}; leave one out");
            return Err(Error::raw(ErrorKind::ArgumentConflict, problem));
        }
        Ok(Self { explicit: option || typed.is_some(), given: typed.or(model), edition })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Which version of a model is opened, and with what changes.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Edition {
    /// Branch, tag or commit hash of a model given as org/name [default: main].
    #[arg(long, env = "DISTKV_REVISION", display_order = 4)]
    revision: Option<String>,
    /// Fields that replace those in the model's config.json, as a JSON object; null removes a field.
    #[arg(long, env = "DISTKV_HF_OVERRIDES", value_name = "JSON", display_order = 4, hide_short_help = true)]
    hf_overrides: Option<Overrides>,
    /// Load the checkpoint's multi-token prediction (MTP) head, which proposes tokens for speculative decoding.
    ///
    /// The head may also be in a file `mtp.safetensors` beside the model's files. A GGUF file that holds only a head is
    /// not supported.
    #[arg(long, env = "DISTKV_PREDICTION_HEAD", help_heading = "Computing")]
    prediction_head: bool,
    /// The assistant of a Gemma 4 model: its prediction head, which is published as a checkpoint of its own.
    ///
    /// MODEL is a path, or org/name on the Hub.
    #[arg(
        long,
        env = "DISTKV_ASSISTANT_MODEL",
        value_name = "MODEL",
        help_heading = "Computing",
        hide_short_help = true
    )]
    assistant_model: Option<PathBuf>,
    #[arg(skip)]
    conversion: Conversion,
}

impl Edition {
    /// Returns `None` if `given` is a local path.
    pub fn hub_model(&self, given: &Path) -> anyhow::Result<Option<HubModel>> {
        hub_model(given, self.revision.as_deref(), &self.overrides())
    }

    /// The assistant, if it is given by its name on the Hub.
    pub fn hub_assistant(&self) -> Option<HubModel> {
        hub_model(self.assistant_model.as_ref()?, None, &as_assistant()).ok()?
    }

    fn overrides(&self) -> Overrides {
        let mut overrides = self.hf_overrides.clone().unwrap_or_default();
        overrides.conversion = self.conversion;
        overrides.wants_head = self.prediction_head;
        overrides
    }

    /// Opens the model and its assistant with `open`, which takes a path or a name, a revision and overrides.
    fn open_by(
        &self,
        given: &Path,
        open: fn(&Path, Option<&str>, &Overrides) -> anyhow::Result<ModelFiles>,
    ) -> anyhow::Result<ModelFiles> {
        let files = open(given, self.revision.as_deref(), &self.overrides());
        let mut files = files.with_context(|| format!("--model {}", given.display()))?;
        let Some(path) = &self.assistant_model else { return Ok(files) };
        if files.config.family != Family::Gemma4 || files.check_generates().is_err() {
            files.overrides.has_unused_assistant = true;
            return Ok(files);
        }
        let joined = open(path, None, &as_assistant()).and_then(|assistant| Ok(files.with_assistant(&assistant)?));
        joined.with_context(|| format!("--assistant-model {}", path.display()))
    }
}

fn as_assistant() -> Overrides {
    let mut overrides = Overrides::default();
    overrides.is_assistant = true;
    overrides
}

fn hub_model(given: &Path, revision: Option<&str>, overrides: &Overrides) -> anyhow::Result<Option<HubModel>> {
    let mut model = HubModel::parse(given, revision)?;
    model.iter_mut().for_each(|model| model.overrides = overrides.clone());
    Ok(model)
}

/// Opens a model by path, or by `org/name`, which is downloaded unless it is cached. Errors include the argument.
pub fn open(given: &Path, edition: &Edition) -> anyhow::Result<ModelFiles> {
    edition.open_by(given, |given, revision, overrides| {
        let open = |path: &Path| load::open_with(path, overrides);
        match hub_model(given, revision, overrides)? {
            None => Ok(open(given)?),
            Some(model) => Ok(ModelFiles { name: model.to_string(), ..open(&hub::locate(&model)?)? }),
        }
    })
}

/// Like [`ModelArg::open`], but downloads no weights, and also accepts a configuration without weights.
pub fn preview(given: &Path, edition: &Edition) -> anyhow::Result<ModelFiles> {
    edition.open_by(given, |given, revision, overrides| match hub_model(given, revision, overrides)? {
        None => {
            Ok(load::open_config(given, overrides).transpose().unwrap_or_else(|| load::open_with(given, overrides))?)
        }
        Some(model) => Ok(ModelFiles { name: model.to_string(), ..hub::preview(&model)? }),
    })
}

/// Default sampling parameters from the model's generation config.
pub fn default_sampling(generation: &GenerationDefaults) -> SamplingParams {
    let base = SamplingParams::default();
    let greedy = generation.do_sample == Some(false);
    SamplingParams {
        temperature: if greedy { 0.0 } else { generation.temperature.unwrap_or(base.temperature) },
        top_p: generation.top_p.unwrap_or(base.top_p),
        top_k: generation.top_k.unwrap_or(base.top_k),
        min_p: generation.min_p.unwrap_or(base.min_p),
        repetition_penalty: generation.repetition_penalty.unwrap_or(base.repetition_penalty),
        logit_bias: generation.suppress_tokens.iter().map(|token| (*token, -100.0)).collect(),
        ..base
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        model: ModelArg,
    }

    #[test]
    fn a_model_is_given_once() {
        let given = |args: &[&str]| Cli::try_parse_from([&["distkv"], args].concat()).map(|cli| cli.model.given);
        for args in [&["a/b"][..], &["-m", "a/b"], &["--model", "a/b"]] {
            assert_eq!(given(args).unwrap(), Some("a/b".into()));
        }
        let error = given(&["a", "--model", "b"]).unwrap_err();
        assert_eq!((error.kind(), error.exit_code()), (ErrorKind::ArgumentConflict, 2));
    }
}
