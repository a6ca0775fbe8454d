//! What the cluster's hints say about a prompt, segment by segment.

use std::ops::Range;

use distkv_kv::name::{BlockName, Segment};
use distkv_kv::rblock::InstanceId;
use distkv_kv::tiers::CacheTier;
use distkv_schedule::tuning::routing::TIE;

use crate::control::directory::Hint;
use crate::control::ledger::Ledger;

/// The blocks of a prompt that belong to one segment, and the instances that advertise that segment.
pub(super) struct Span {
    pub blocks: Range<usize>,
    pub tokens: Range<usize>,
    /// Ordered by instance and then tier.
    pub hints: Vec<Hint>,
}

impl Span {
    /// Splits a prompt into its segments, and looks them up.
    pub fn survey(names: &[BlockName], block_tokens: u32, holders: impl Fn(Segment) -> Vec<Hint>) -> Vec<Self> {
        let mut spans = Vec::new();
        let mut start = 0;
        while start < names.len() {
            let end = Segment::range_of(start).end.min(names.len());
            let mut hints = holders(names[start].segment);
            hints.sort_by_key(|hint| (hint.instance, hint.tier));
            let tokens = start * block_tokens as usize..end * block_tokens as usize;
            spans.push(Self { blocks: start..end, tokens, hints });
            start = end;
        }
        spans
    }

    /// The fraction of these blocks that `hint` may cover.
    pub fn share(&self, hint: &Hint) -> f64 {
        (f64::from(hint.blocks) / self.blocks.len() as f64).min(1.0)
    }

    /// What can be fetched from each instance that accepts transfers, as a fraction per tier. Write-back leaves a
    /// block in several tiers, so a slower tier counts only for what it has in excess of the faster ones.
    pub fn fetchable(&self, ledger: &Ledger) -> impl Iterator<Item = (InstanceId, CacheTier, f64)> {
        let serves = |hints: &&[Hint]| ledger.get(hints[0].instance).is_some_and(|row| !row.profile.cache.is_empty());
        self.hints.chunk_by(|a, b| a.instance == b.instance).filter(serves).flat_map(|hints| {
            hints.iter().scan(0.0, |covered: &mut f64, hint| {
                let more = (self.share(hint) - *covered).max(0.0);
                *covered += more;
                Some((hint.instance, hint.tier, more))
            })
        })
    }
}

/// A factor within [`TIE`] of 1 that is the same on every node for the same arguments.
pub(super) fn tie_breaker(seed: u64, instance: InstanceId) -> f64 {
    // The SplitMix64 finalizer.
    let mix = |mut x: u64| {
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    };
    1.0 + TIE * (mix(seed ^ mix(instance.0)) as f64 / u64::MAX as f64)
}

pub(super) fn seed_of(name: &BlockName) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| name.hash.0[i]))
}
