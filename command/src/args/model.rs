//! The model argument, and its resolution to local files.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use clap::error::{Error, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use distkv_model::hf::{GenerationDefaults, Overrides};
use distkv_model::hub::{self, HubModel};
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
    /// Alternative to the positional MODEL.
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

    pub fn wants_head(&self) -> bool {
        self.edition.prediction_head
    }

    pub fn without_head(self) -> Self {
        Self { edition: Edition { prediction_head: false, ..self.edition }, ..self }
    }

    /// `None` for a local path.
    pub fn hub_model(&self) -> anyhow::Result<Option<HubModel>> {
        self.path().map_or(Ok(None), |given| self.edition.hub_model(given))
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
            let (typed, model) = (typed.display(), model.display());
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
    #[arg(long, env = "DISTKV_PREDICTION_HEAD", help_heading = "Computing")]
    prediction_head: bool,
    #[arg(skip)]
    conversion: Conversion,
}

impl Edition {
    /// Returns `None` if `given` is a local path.
    pub fn hub_model(&self, given: &Path) -> anyhow::Result<Option<HubModel>> {
        let mut model = HubModel::parse(given, self.revision.as_deref())?;
        model.iter_mut().for_each(|model| model.overrides = self.overrides());
        Ok(model)
    }

    fn overrides(&self) -> Overrides {
        let mut overrides = self.hf_overrides.clone().unwrap_or_default();
        (overrides.conversion, overrides.wants_head) = (self.conversion, self.prediction_head);
        overrides
    }
}

/// Opens a model by path, or by `org/name`, which is downloaded unless it is cached. Errors include the argument.
pub fn open(given: &Path, edition: &Edition) -> anyhow::Result<ModelFiles> {
    let overrides = &edition.overrides();
    let open = |path: &Path| load::open_with(path, overrides);
    let opened = match edition.hub_model(given)? {
        None => open(given).map_err(Into::into),
        Some(model) => hub::locate(&model).and_then(|path| Ok(ModelFiles { name: model.to_string(), ..open(&path)? })),
    };
    opened.with_context(|| format!("--model {}", given.display()))
}

/// Like [`ModelArg::open`], but downloads no weights, and also accepts a configuration without weights.
pub fn preview(given: &Path, edition: &Edition) -> anyhow::Result<ModelFiles> {
    let overrides = &edition.overrides();
    let open = |path: &Path| load::open_with(path, overrides);
    let opened = match edition.hub_model(given)? {
        None => load::open_config(given, overrides).transpose().unwrap_or_else(|| open(given)).map_err(Into::into),
        Some(model) => hub::preview(&model).map(|files| ModelFiles { name: model.to_string(), ..files }),
    };
    opened.with_context(|| format!("--model {}", given.display()))
}

/// Default sampling parameters from the model's generation config.
pub fn default_sampling(generation: &GenerationDefaults) -> SamplingParams {
    let (base, greedy) = (SamplingParams::default(), generation.do_sample == Some(false));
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
