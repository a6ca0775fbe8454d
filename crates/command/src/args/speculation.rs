//! The options of speculative decoding.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use distkv_engine::engine::speculation::{MAX_PROPOSED, SpeculationConfig};
use distkv_hub::HubModel;
use distkv_kv::rblock::KvDtype;
use distkv_model::config::Family;
use distkv_model::load::ModelFiles;
use distkv_support::Bytes;
use distkv_support::log::status_line;

use super::model;

/// With the newest token, this many fill the rows that a CPU multiplies in one pass over the weights.
const DEFAULT_TOKENS: usize = 7;

#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Computing")]
pub struct SpeculationOptions {
    /// Most tokens to propose per request and step; fewer if few are accepted or the load is high. 0 turns speculative
    /// decoding off [default: 7].
    ///
    /// The highest value is 15.
    #[arg(long, env = "DISTKV_SPECULATIVE_TOKENS", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u8).range(0..=MAX_PROPOSED as i64))]
    speculative_tokens: Option<u8>,
    /// Verify every proposal of speculative decoding, even if that is slower; for measurements.
    #[arg(long, env = "DISTKV_ALWAYS_SPECULATE")]
    always_speculate: bool,
    /// A small model with the same tokenizer, which proposes tokens where the context suggests none.
    #[arg(long, env = "DISTKV_DRAFT_MODEL", value_name = "MODEL")]
    draft_model: Option<PathBuf>,
    /// Most tokens that a draft model or a prediction head proposes per request and step [default:
    /// --speculative-tokens].
    ///
    /// A value above 7 also raises the default of --speculative-tokens.
    #[arg(long, env = "DISTKV_DRAFT_TOKENS", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=MAX_PROPOSED as i64))]
    draft_tokens: Option<u8>,
}

impl SpeculationOptions {
    /// Whether the options turn speculation on or off, if they do.
    pub fn choice(&self) -> Option<bool> {
        let implied = (self.always_speculate || self.draft_model.is_some()).then_some(true);
        self.speculative_tokens.map(|tokens| tokens > 0).or(implied)
    }

    pub fn has_draft(&self) -> bool {
        self.draft_model.is_some()
    }

    pub fn config(&self) -> SpeculationConfig {
        let drafts = self.draft_tokens.map(usize::from);
        SpeculationConfig {
            tokens: self.speculative_tokens.map_or(DEFAULT_TOKENS.max(drafts.unwrap_or(0)), usize::from),
            drafts,
            always: self.always_speculate,
            fixed_costs: None,
        }
    }

    /// The option that leaves no use for a prediction head, if there is one.
    pub fn head_excluded_by(&self) -> Option<&'static str> {
        let is_off = self.speculative_tokens == Some(0);
        is_off.then_some("--speculative-tokens 0").or(self.has_draft().then_some("--draft-model"))
    }

    /// Fails if the options rule out the prediction head that `files` were opened with.
    pub fn check_head(&self, files: &ModelFiles) -> anyhow::Result<()> {
        match self.head_excluded_by().filter(|_| files.config.has_head()) {
            Some(option) => bail!("{} and {option} exclude each other; leave one out", head_option(files)),
            None => Ok(()),
        }
    }

    /// Tells whether a prediction head is used, and what one that `files` have would cost.
    pub fn report_head(&self, files: &ModelFiles) {
        let name = &files.name;
        let bytes = files.weights.unused_head_bytes();
        let config = &files.config;
        let could_help = bytes > 0 && self.head_excluded_by().is_none() && files.check_generates().is_ok();
        if config.has_head() {
            tracing::info!(model = name, "loading the prediction head");
        } else if could_help && config.with_head().is_some() {
            let more_kv = 100.0 / f64::from(config.kv_shape(1, KvDtype::Bf16).layers);
            status_line(format_args!(
                "`{name}` has a prediction head, which can speed up decoding; --prediction-head loads it, for {} of \
                 weights and {more_kv:.0}% more KV memory per token",
                Bytes(bytes as usize)
            ));
        }
        warn_of_missing_head(files);
    }

    /// Opens the draft model for `target`, if one is given.
    pub fn open_draft(&self, target: &ModelFiles) -> anyhow::Result<Option<ModelFiles>> {
        self.draft(target, model::open)
    }

    /// Like [`open_draft`](Self::open_draft), but downloads no weights.
    pub fn preview_draft(&self, target: &ModelFiles) -> anyhow::Result<Option<ModelFiles>> {
        self.draft(target, model::preview)
    }

    /// The draft model, if it is given by its name on the Hub.
    pub fn hub_draft(&self) -> Option<HubModel> {
        HubModel::parse(self.draft_model.as_ref()?, None).ok()?
    }

    fn draft(
        &self,
        target: &ModelFiles,
        open: fn(&Path, &model::Edition) -> anyhow::Result<ModelFiles>,
    ) -> anyhow::Result<Option<ModelFiles>> {
        let Some(path) = &self.draft_model.as_ref().filter(|_| target.encoder.is_none()) else { return Ok(None) };
        ensure!(self.speculative_tokens != Some(0), "--draft-model has no use with --speculative-tokens 0");
        let draft = open(path, &model::Edition::default()).context("--draft-model")?;
        draft.check_generates().context("--draft-model")?;
        if let Some((ours, theirs)) = target.tokenizer.as_ref().zip(draft.tokenizer.as_ref()) {
            // Relatives often differ in a few special tokens.
            let shared = ours.vocab_size().min(theirs.vocab_size());
            let different = (0..shared as u32).filter(|&id| ours.token_bytes(id) != theirs.token_bytes(id)).count();
            ensure!(
                different <= shared / 100,
                "--draft-model: {} has another tokenizer than {}; {different} of {shared} tokens differ",
                draft.name,
                target.name
            );
        }
        Ok(Some(draft))
    }
}

/// The option that has given `files` their prediction head.
pub fn head_option(files: &ModelFiles) -> &'static str {
    if files.config.assistant().is_some() { "--assistant-model" } else { "--prediction-head" }
}

/// Warns if `files` were opened for a prediction head, and have none.
pub fn warn_of_missing_head(ModelFiles { name, config, overrides, .. }: &ModelFiles) {
    if overrides.has_unused_assistant {
        tracing::warn!("--assistant-model has no effect: `{name}` is not a Gemma 4 model that generates text");
    }
    match config.with_head() {
        _ if config.has_head() || !overrides.wants_head => {}
        Some(_) => tracing::warn!("--prediction-head has no effect: the files of `{name}` have no head"),
        None if config.family == Family::Gemma4 => {
            tracing::warn!(
                "--prediction-head has no effect: the head of `{name}` is a separate checkpoint; give it with --assistant-model"
            )
        }
        None if config.family == Family::DeepseekV4 => {
            tracing::warn!("--prediction-head has no effect: `index_topk` of `{name}` is below its `sliding_window`")
        }
        None => {
            tracing::warn!("--prediction-head has no effect: no head is supported for the architecture of `{name}`")
        }
    }
}
