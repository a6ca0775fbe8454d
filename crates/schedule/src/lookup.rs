//! What a sequence has found in the prefix cache, and where it will look next.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use distkv_kv::tiers::{CacheStats, Hits, Source};

/// The sources of cached blocks that a sequence has not tried yet.
#[derive(Debug, Default)]
pub(super) struct LoadPlan {
    pub sources: VecDeque<(Source, Vec<Range<usize>>)>,
    /// The load in progress.
    pub ticket: Option<u64>,
    /// The most spare blocks that write-back has provided, and when to stop waiting for more.
    pub write_back: Option<(usize, Duration)>,
    /// The sources that are left to ask for the checkpoint; `None` before the first attempt.
    pub checkpoint_sources: Option<VecDeque<Source>>,
    pub asked_peers: bool,
    /// The sequence holds its checkpoint, which is for the prefix that it has been looked up with.
    pub has_checkpoint: bool,
}

#[derive(Debug)]
pub struct Lookup {
    /// Set until all cached blocks have been loaded.
    pub(super) plan: Option<LoadPlan>,
    /// Tokens expected to be found in the cache, while the sequence is queued.
    pub(super) expected: usize,
    /// Leading blocks that the lookup of another sequence had found.
    pub(super) inherited: usize,
    /// The last peer from which blocks of the prefix were loaded.
    pub(super) supplier: Option<Source>,
    /// Cache hits so far; taken when the first step is scheduled.
    hits: Option<Box<CacheStats>>,
    cached_tokens: usize,
    /// Most blocks that the next lookup may reuse, because no longer prefix has a cached checkpoint.
    reuse_limit: usize,
    /// Tokens that earlier lookups have loaded from the host tier, the disk and peers.
    loaded: [u64; 3],
    /// Lookups that have tried a checkpoint which only a peer might have.
    guesses: u8,
}

impl Lookup {
    pub(super) fn new() -> Self {
        let hits = Some(Box::default());
        let reuse_limit = usize::MAX;
        Self {
            plan: None,
            expected: 0,
            inherited: 0,
            supplier: None,
            hits,
            cached_tokens: 0,
            reuse_limit,
            loaded: [0; 3],
            guesses: 0,
        }
    }

    /// Prompt tokens that came from the prefix cache. Known from the first step on.
    pub fn cached_tokens(&self) -> usize {
        self.cached_tokens
    }

    /// True once the sequence has had a step.
    pub(super) fn is_final(&self) -> bool {
        self.hits.is_none()
    }

    pub(super) fn reuse_limit(&self) -> usize {
        self.reuse_limit
    }

    /// Counts `tokens` as hits in the `tier` that this selects.
    pub(super) fn count(&mut self, tier: impl FnOnce(&mut CacheStats) -> &mut Hits, tokens: usize) {
        if let Some(hits) = &mut self.hits {
            tier(hits).tokens += tokens as u64;
        }
    }

    /// Cached blocks that are lost before the first step were no hits.
    pub(super) fn discount(&mut self, tokens: usize) {
        let Some(hits) = self.hits.as_deref_mut() else { return };
        let mut left = tokens as u64;
        for tier in [&mut hits.pinned, &mut hits.local, &mut hits.peer, &mut hits.disk, &mut hits.host] {
            let lost = tier.tokens.min(left);
            tier.tokens -= lost;
            left -= lost;
        }
    }

    /// Remembers the source of what has been loaded, which the next lookup will find in the main pool.
    pub(super) fn keep_sources(&mut self) {
        let tiers = self.hits.iter().flat_map(|hits| [hits.host, hits.disk, hits.peer]);
        self.loaded.iter_mut().zip(tiers).for_each(|(loaded, tier)| *loaded += tier.tokens);
    }

    /// Lets the next lookups reuse at most `blocks` blocks.
    pub(super) fn limit(&mut self, blocks: usize) {
        self.reuse_limit = blocks;
    }

    /// Counts a guess at a peer's checkpoint, and returns the number of earlier ones.
    pub(super) fn guess(&mut self) -> u8 {
        let earlier = self.guesses;
        self.guesses = earlier.saturating_add(1);
        earlier
    }

    /// The sequence has a step, so a later lookup starts without a limit.
    pub(super) fn lift_limit(&mut self) {
        self.reuse_limit = usize::MAX;
        self.guesses = 0;
    }

    /// Returns the hits, unless they have been taken already. A resumed request may find more than its `prompt_len`.
    pub(super) fn finalize(&mut self, prompt_len: usize) -> Option<CacheStats> {
        let mut hits = *self.hits.take()?;
        let all = [hits.local, hits.host, hits.disk, hits.peer, hits.pinned];
        self.cached_tokens = prompt_len.min(all.iter().map(|tier| tier.tokens as usize).sum());
        for (tier, loaded) in [&mut hits.host, &mut hits.disk, &mut hits.peer].into_iter().zip(self.loaded) {
            let tokens = loaded.min(hits.local.tokens);
            tier.tokens += tokens;
            hits.local.tokens -= tokens;
        }
        Some(hits)
    }

    /// Undoes a lookup. The next is likely to find `expected` tokens.
    pub(super) fn reset(&mut self, expected: usize) {
        self.plan = None;
        self.expected = expected;
        if let Some(hits) = &mut self.hits {
            **hits = CacheStats::default();
        }
    }
}
