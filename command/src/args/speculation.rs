//! The options of speculative decoding.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use distkv_engine::engine::speculation::{MAX_PROPOSED, SpeculationConfig};
use distkv_model::hub::HubModel;
use distkv_model::load::ModelFiles;

use super::model;

/// With the newest token, this many fill the rows that a CPU multiplies in one pass over the weights.
const DEFAULT_TOKENS: usize = 7;

#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Computing")]
pub struct SpeculationOptions {
    /// Most tokens to propose per request and step; fewer if few are accepted or the load is high. 0 turns speculative
    /// decoding off [default: 7].
    #[arg(long, env = "DISTKV_SPECULATIVE_TOKENS", value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u8).range(0..=MAX_PROPOSED as i64))]
    speculative_tokens: Option<u8>,
    /// Verify every proposal, even if that is slower; for measurements.
    #[arg(long, env = "DISTKV_ALWAYS_SPECULATE")]
    always_speculate: bool,
    /// A small model with the same tokenizer, which proposes tokens where the context suggests none.
    #[arg(long, env = "DISTKV_DRAFT_MODEL", value_name = "MODEL")]
    draft_model: Option<PathBuf>,
}

impl SpeculationOptions {
    /// Whether the options turn speculation on or off, if they do.
    pub fn choice(&self) -> Option<bool> {
        let implied = (self.always_speculate || self.draft_model.is_some()).then_some(true);
        self.speculative_tokens.map(|tokens| tokens > 0).or(implied)
    }

    pub fn config(&self) -> SpeculationConfig {
        SpeculationConfig {
            tokens: self.speculative_tokens.map_or(DEFAULT_TOKENS, usize::from),
            always: self.always_speculate,
            fixed_costs: None,
        }
    }

    /// Opens the draft model for `target`, if one is given.
    pub fn open_draft(&self, target: &ModelFiles) -> anyhow::Result<Option<ModelFiles>> {
        self.draft(target, model::open)
    }

    /// Like [`open_draft`](Self::open_draft), but downloads no weights.
    pub fn check_draft(&self, target: &ModelFiles) -> anyhow::Result<()> {
        self.draft(target, model::preview).map(drop)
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
        let Some(path) = &self.draft_model else { return Ok(None) };
        ensure!(self.speculative_tokens != Some(0), "--draft-model has no use with --speculative-tokens 0");
        let draft = open(path, &model::Edition::default()).context("--draft-model")?;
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
