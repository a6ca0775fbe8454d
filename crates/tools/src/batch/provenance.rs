//! What has made a result. All results for one model name of the input must come from the same weights and adapter, in
//! one run and across runs.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::ensure;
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
        let (a, b) = (&self.hashes, &other.hashes);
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

    /// Fails unless a result of this provenance may join the others.
    pub fn check(&self, new: &RecordedProvenance) -> anyhow::Result<()> {
        let Some(known) = self.0.get(&new.model) else { return Ok(()) };
        ensure!(
            known.agrees_with(new),
            "the output has results of {known}, which must not be mixed with results of {new}; resume with the earlier \
             model, or use another --output"
        );
        Ok(())
    }

    /// [Checks](Self::check) a result's provenance, and remembers the hashes that were not known yet.
    pub fn add(&mut self, new: &RecordedProvenance) -> anyhow::Result<()> {
        self.check(new)?;
        let known = &mut self.0.entry(new.model.clone()).or_insert_with(|| new.clone()).hashes;
        if known.weights.is_none() || known.vision.is_none() && new.hashes.vision.is_some() {
            known.clone_from(&new.hashes);
        }
        Ok(())
    }
}
