//! What has made a result. All results for one model name of the input must come from the same weights, adapter
//! and settings, in one run and across runs.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{bail, ensure};
use serde::{Deserialize, Serialize};

/// The field `provenance` of a record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RecordedProvenance {
    /// The `model` of the input's line.
    pub model: Option<String>,
    /// The path of the model or adapter that has run the line, or its name if the server lists no path.
    pub root: String,
    #[serde(flatten)]
    pub hashes: Hashes,
    /// Absent for other servers than DistKV, and in the records of releases up to 0.4.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settings: Option<ServerSettings>,
}

/// The header in which DistKV says what has made a response.
#[derive(Deserialize)]
pub struct ReportedProvenance {
    #[serde(flatten)]
    pub hashes: Hashes,
    pub settings: Option<ServerSettings>,
}

/// The server's options that change a result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServerSettings {
    /// The hash of the chat template. Absent if the request does not use one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// The hash of the default sampling parameters.
    sampling: String,
    max_output_tokens: Option<u64>,
}

impl ServerSettings {
    fn output_cap(&self) -> u64 {
        self.max_output_tokens.unwrap_or(u64::MAX)
    }

    /// Describes the first of these settings that the `new` ones change, apart from the output cap.
    fn difference(&self, new: &Self) -> Option<&'static str> {
        if self.template.is_some() && new.template.is_some() && self.template != new.template {
            return Some("another chat template, or other --chat-template-kwargs");
        }
        (self.sampling != new.sampling).then_some("other default sampling parameters")
    }
}

/// As DistKV reports them. Other servers report none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Hashes {
    #[serde(skip_serializing_if = "Option::is_none")]
    weights: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    adapter: Option<String>,
    /// Absent if the request has no image.
    #[serde(skip_serializing_if = "Option::is_none")]
    vision: Option<String>,
}

impl RecordedProvenance {
    /// The paths decide only if hashes are missing, so a model may move.
    fn agrees_with(&self, other: &Self) -> bool {
        let a = &self.hashes;
        let b = &other.hashes;
        let is_same_tower = a.vision.is_none() || b.vision.is_none() || a.vision == b.vision;
        match a.weights.is_some() && b.weights.is_some() {
            true => a.weights == b.weights && a.adapter == b.adapter && is_same_tower,
            false => self.root == other.root,
        }
    }
}

impl fmt::Display for RecordedProvenance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Hashes { weights, adapter, vision } = &self.hashes;
        write!(f, "`{}`", self.root)?;
        [("weights", weights), ("adapter", adapter), ("vision tower", vision)]
            .into_iter()
            .try_for_each(|(name, hash)| hash.iter().try_for_each(|hash| write!(f, " ({name} {hash:.8})")))
    }
}

/// The provenance of the output's results, by their `model`.
#[derive(Default)]
pub struct RecordedProvenances(BTreeMap<Option<String>, RecordedProvenance>);

impl RecordedProvenances {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn models(&self) -> impl Iterator<Item = Option<&str>> {
        self.0.keys().map(Option::as_deref)
    }

    /// Fails unless a run may add results of this provenance. It `may_raise_cap` if it has removed the results that a
    /// limit had cut off, because the others would be the same under a higher cap.
    pub fn check_run(&self, new: &RecordedProvenance, may_raise_cap: bool) -> anyhow::Result<()> {
        self.check(new)?;
        let known = self.0.get(&new.model).and_then(|known| known.settings.as_ref());
        let Some((known, new)) = known.zip(new.settings.as_ref()) else { return Ok(()) };
        let is_raised = may_raise_cap && new.output_cap() > known.output_cap();
        let cap = known.max_output_tokens.map_or("no output cap".into(), |cap| format!("--max-output-tokens {cap}"));
        ensure!(
            is_raised || new.output_cap() == known.output_cap(),
            "the output has results with {cap}, which must not be mixed with results under another cap; resume with the \
             earlier option, raise the cap together with --retry-failed, or use another --output"
        );
        Ok(())
    }

    /// Fails unless a result of this provenance may join the others.
    fn check(&self, new: &RecordedProvenance) -> anyhow::Result<()> {
        let Some(known) = self.0.get(&new.model) else { return Ok(()) };
        ensure!(
            known.agrees_with(new),
            "the output has results of {known}, which must not be mixed with results of {new}; resume with the earlier \
             model, or use another --output"
        );
        let settings = known.settings.as_ref().zip(new.settings.as_ref());
        if let Some(difference) = settings.and_then(|(known, new)| known.difference(new)) {
            bail!(
                "the output has results with {difference}, which must not be mixed with new ones; resume with the \
                 earlier options, or use another --output"
            );
        }
        Ok(())
    }

    /// [Checks](Self::check) a result's provenance, and remembers what was not known yet, and the highest output cap.
    pub fn add(&mut self, new: &RecordedProvenance) -> anyhow::Result<()> {
        self.check(new)?;
        let known = self.0.entry(new.model.clone()).or_insert_with(|| new.clone());
        if known.hashes.weights.is_none() || known.hashes.vision.is_none() && new.hashes.vision.is_some() {
            known.hashes.clone_from(&new.hashes);
        }
        let Some(new) = &new.settings else { return Ok(()) };
        let known = known.settings.get_or_insert_with(|| new.clone());
        if known.template.is_none() {
            known.template.clone_from(&new.template);
        }
        if new.output_cap() > known.output_cap() {
            known.max_output_tokens = new.max_output_tokens;
        }
        Ok(())
    }
}
