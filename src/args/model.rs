//! The model argument, and its resolution to local files.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use clap::error::{Error, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};

use crate::model::load::{self, ModelFiles};
use crate::model::{hf::GenerationDefaults, sampler::SamplingParams};

/// The model from `MODEL`, `--model` or `DISTKV_MODEL`. The command line overrides the environment.
#[derive(Clone, Debug, Default)]
pub struct ModelArg {
    given: Option<PathBuf>,
    explicit: bool,
}

#[derive(clap::Args)]
struct ModelFlags {
    /// Model: a Hugging Face directory, a .gguf file, or an org/name already fetched with `hf download`.
    #[arg(id = "MODEL")]
    typed: Option<PathBuf>,
    /// Alternative to the positional MODEL.
    #[arg(short, long, env = "DISTKV_MODEL", display_order = 1)]
    model: Option<PathBuf>,
}

impl ModelArg {
    pub fn path(&self) -> Option<&Path> {
        self.given.as_deref()
    }

    /// The path or name, only if it was given on the command line.
    pub fn explicit_path(&self) -> Option<&Path> {
        self.path().filter(|_| self.explicit)
    }

    pub fn open(&self) -> anyhow::Result<ModelFiles> {
        open(self.path().ok_or_else(|| anyhow!("no model was given"))?)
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
        let ModelFlags { typed, model } = ModelFlags::from_arg_matches(matches)?;
        if let (Some(typed), Some(model), true) = (&typed, &model, option) {
            let (typed, model) = (typed.display(), model.display());
            let problem = format!("two models were given, {typed} and --model {model}; leave one out");
            return Err(Error::raw(ErrorKind::ArgumentConflict, problem));
        }
        Ok(Self { explicit: option || typed.is_some(), given: typed.or(model) })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Opens a model by path, or by `org/name` from the Hugging Face cache. Errors include the argument.
pub fn open(given: &Path) -> anyhow::Result<ModelFiles> {
    let Some(name) = hub_name(given) else {
        return load::open(given).with_context(|| format!("--model {}", given.display()));
    };
    let cache = hub_cache(|name| std::env::var_os(name))?;
    let folder = snapshot(&cache, name)?;
    let mut files = load::open(&folder).with_context(|| format!("--model {name}"))?;
    files.name = name.to_owned();
    Ok(files)
}

/// Returns `given` if it has the form `org/name` and is not an existing path.
fn hub_name(given: &Path) -> Option<&str> {
    let name = given.to_str()?;
    let word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_alphanumeric())
            && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    let (org, repo) = name.split_once('/')?;
    let is_file = Path::new(repo).extension().is_some_and(|e| e.eq_ignore_ascii_case("gguf"));
    (word(org) && word(repo) && !is_file && matches!(given.try_exists(), Ok(false))).then_some(name)
}

/// The Hugging Face cache directory, from the same environment variables that `hf download` reads.
fn hub_cache(env: impl Fn(&str) -> Option<OsString>) -> anyhow::Result<PathBuf> {
    let env = |name: &str| env(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let home = env("HOME");
    let dir = |name: &str| {
        let path = env(name)?;
        match (path.strip_prefix("~"), &home) {
            (Ok(rest), Some(home)) => Some(home.join(rest)),
            _ => Some(path),
        }
    };
    dir("HF_HUB_CACHE")
        .or_else(|| dir("HUGGINGFACE_HUB_CACHE"))
        .or_else(|| Some(dir("HF_HOME")?.join("hub")))
        .or_else(|| Some(dir("XDG_CACHE_HOME")?.join("huggingface/hub")))
        .or_else(|| Some(home.as_ref()?.join(".cache/huggingface/hub")))
        .ok_or_else(|| anyhow!("cannot locate the Hugging Face cache without HOME; set HF_HUB_CACHE"))
}

/// Directory of the model's `main` revision in the cache.
fn snapshot(cache: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let repo = cache.join(format!("models--{}", name.replace('/', "--")));
    if !repo.is_dir() {
        bail!(
            "--model {name}: no such path, and Hugging Face's cache {} does not have it; get it with: hf download {name}",
            cache.display()
        );
    }
    let commit = std::fs::read_to_string(repo.join("refs/main")).unwrap_or_default();
    let folder = repo.join("snapshots").join(commit.trim());
    if commit.trim().is_empty() || !folder.is_dir() {
        bail!("--model {name}: {} has no revision `main`; get it with: hf download {name}", repo.display());
    }
    Ok(folder)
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
    use std::fs;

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

    #[test]
    fn hub_names_are_distinguished_from_paths() {
        assert_eq!(hub_name(Path::new("HuggingFaceTB/SmolLM2-135M")), Some("HuggingFaceTB/SmolLM2-135M"));
        for path in ["src/cli", "/a/b", "./a", "../a", "a/b/c", "a", "models/a.gguf", "a/"] {
            assert_eq!(hub_name(Path::new(path)), None, "{path}");
        }
    }

    #[test]
    fn the_cache_location_matches_hf_download() {
        let cache = |set: &[(&str, &str)]| {
            hub_cache(|name| set.iter().find(|(n, _)| *n == name).map(|(_, value)| value.into())).ok()
        };
        assert_eq!(cache(&[]), None);
        assert_eq!(cache(&[("HOME", "/h")]), Some("/h/.cache/huggingface/hub".into()));
        assert_eq!(cache(&[("HOME", "/h"), ("HF_HOME", "~/hf")]), Some("/h/hf/hub".into()));
        assert_eq!(cache(&[("HF_HOME", "/hf"), ("HF_HUB_CACHE", "/c")]), Some("/c".into()));
    }

    #[test]
    fn a_missing_main_revision_suggests_hf_download() {
        let cache = tempfile::tempdir().unwrap();
        let error = |what: &str| {
            let error = snapshot(cache.path(), "org/name").unwrap_err().to_string();
            assert!(error.contains(what) && error.ends_with("hf download org/name"), "{error}");
        };
        error("does not have it");
        let repo = cache.path().join("models--org--name");
        fs::create_dir_all(repo.join("snapshots/abc")).unwrap();
        error("no revision `main`");
        fs::create_dir(repo.join("refs")).unwrap();
        fs::write(repo.join("refs/main"), "abc\n").unwrap();
        assert_eq!(snapshot(cache.path(), "org/name").unwrap(), repo.join("snapshots/abc"));
        fs::write(repo.join("refs/main"), "def").unwrap();
        error("no revision `main`");
    }
}
