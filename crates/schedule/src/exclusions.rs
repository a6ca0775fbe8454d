//! Features that something else turns off. Each pair is noted the first time that it makes a difference.

use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Exclusion {
    feature: &'static str,
    reason: &'static str,
}

const fn no_helpers(reason: &'static str) -> Exclusion {
    Exclusion { feature: "cooperative prefill", reason }
}

pub(super) const HELPERS_STAGES: Exclusion = no_helpers("the instance has pipeline stages");
pub(super) const HELPERS_BATCH_INVARIANT: Exclusion =
    no_helpers("--batch-invariant is set, and another device may round differently");
pub(super) const HELPERS_HEAD: Exclusion =
    no_helpers("the model runs with a prediction head, whose state a turn does not pass on");
pub(super) const HELPERS_PROMPT_LOGITS: Exclusion =
    no_helpers("the request needs the logits of its prompt, and a step has too few rows of logits for one block");
pub(super) const HELPERS_ROUTING: Exclusion =
    no_helpers("the request needs the routed experts of its prompt, which helpers do not report");
pub(super) const HELPERS_BORROWED: Exclusion =
    no_helpers("the prompt has borrowed or pinned KV, and each member needs the whole context in its own pool");
pub(super) const CACHE_PROMPT_LOGITS: Exclusion =
    Exclusion { feature: "prefix reuse", reason: "the request needs the logits of its prompt, which are not cached" };

/// The exclusions that have made a difference.
#[derive(Debug, Default)]
pub(super) struct Exclusions(pub BTreeSet<Exclusion>);

impl Exclusions {
    pub fn note(&mut self, exclusion: Exclusion) {
        self.0.insert(exclusion);
    }

    /// Each feature with its reason.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.0.iter().map(|exclusion| (exclusion.feature, exclusion.reason))
    }
}
