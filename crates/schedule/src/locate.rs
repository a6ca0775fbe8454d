//! The scheduler's questions to the cost model: how should it get the blocks of a prompt that are not in its pool,
//! which instances should help to compute them, and should a step be split?

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use distkv_kv::name::BlockName;
use distkv_kv::rblock::InstanceId;
use distkv_kv::tiers::{CacheTier, Source};

/// A prompt whose reusable blocks are not all in the main pool.
#[derive(Clone, Copy, Debug)]
pub struct Query<'a> {
    /// The reusable blocks, from the start of the prompt.
    pub names: &'a [BlockName],
    /// For each name, the fastest tier of this node that has the block.
    pub tiers: &'a [Option<CacheTier>],
    pub prompt_tokens: usize,
    /// The most tokens that the request may generate.
    pub max_output_tokens: usize,
    /// The whole context fits in the main pool now. If not, only part of what is loaded finds a place.
    pub fits: bool,
    /// False if blocks must not be attended to remotely, because that changes the order of sums.
    pub may_pin: bool,
}

/// What to try, in order. Blocks that none of it yields are recomputed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Locations {
    /// Creditors (pool ids, possibly of host tiers) at which to pin whatever they have of the missing blocks.
    pub pin: Vec<InstanceId>,
    /// Sources to load from afterwards, each with the block indices to ask it for. A block that is listed for several
    /// sources is requested from a later one only if the earlier ones lack it.
    pub load: Vec<(Source, Vec<Range<usize>>)>,
}

/// A long prompt that a [cooperative prefill](super::cooperative) could compute.
#[derive(Clone, Debug)]
pub struct TeamQuery<'a> {
    /// The positions that are left to compute.
    pub tokens: Range<usize>,
    pub max_output_tokens: usize,
    /// Helpers that have the KV before `tokens` already.
    pub members: &'a [InstanceId],
    /// `members` are helping now, so only a much faster team is of interest.
    pub is_running: bool,
    pub avoid: &'a [InstanceId],
    /// The user wants all idle instances to help, whatever the cost model predicts.
    pub forced: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Team {
    /// This instance.
    pub runner: InstanceId,
    pub helpers: Vec<InstanceId>,
    /// This instance's prefill time per token, and per query-key pair.
    pub row_ns: f64,
    pub pair_ns: f64,
    /// The helpers should also attend to their shares during decode.
    pub shares_decode: bool,
}

/// Attention in one pool.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Attended {
    pub rows: usize,
    /// Keys of the sequences that have one row.
    pub keys: f64,
    /// Query-key pairs of the others.
    pub pairs: f64,
}

impl Attended {
    /// Adds a sequence.
    pub fn add(&mut self, rows: usize, keys: usize) {
        self.rows += rows;
        *if rows == 1 { &mut self.keys } else { &mut self.pairs } += rows as f64 * keys as f64;
    }
}

/// The work in one [half](super::halves) of a step.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HalfWork {
    pub rows: usize,
    pub local: Attended,
    pub remote: BTreeMap<InstanceId, Attended>,
}

pub trait Locator: Send {
    fn locate(&mut self, query: &Query<'_>) -> Locations;

    /// The predicted time to compute the tokens at these positions of a prompt.
    fn prefill_time(&self, _tokens: Range<usize>) -> Duration {
        Duration::ZERO
    }

    /// True if a debtor waits for this instance's current kernel in each layer, so that its steps take as long as the
    /// creditor's. CPUs have threads for debtors.
    fn delays_debtors(&self) -> bool {
        false
    }

    /// The instances to invite, if any are worth it.
    fn team(&self, _query: &TeamQuery<'_>) -> Option<Team> {
        None
    }

    /// True if a step is predicted to be faster in these halves than whole.
    fn pays_to_split(&self, _halves: &[HalfWork; 2]) -> bool {
        false
    }

    /// Reports that a load of this many bytes took this long.
    fn observe(&mut self, _source: Source, _bytes: u64, _time: Duration) {}

    /// Reports all long prefills, running or queued, whenever their set changes. Each is given as the names of the
    /// segments that are still to be computed.
    fn announce(&mut self, _prefills: &[&[BlockName]]) {}
}

/// Finds nothing and invites no helpers, but passes announcements on, so that routing still learns of long prefills.
pub(super) struct AnnounceOnly(pub Box<dyn Locator>);

impl Locator for AnnounceOnly {
    fn locate(&mut self, _: &Query<'_>) -> Locations {
        Locations::default()
    }

    fn prefill_time(&self, tokens: Range<usize>) -> Duration {
        self.0.prefill_time(tokens)
    }

    fn announce(&mut self, prefills: &[&[BlockName]]) {
        self.0.announce(prefills);
    }
}

/// Coalesces ascending indices.
pub fn ranges(indices: impl IntoIterator<Item = usize>) -> Vec<Range<usize>> {
    let mut ranges: Vec<Range<usize>> = Vec::new();
    for index in indices {
        match ranges.last_mut() {
            Some(last) if last.end == index => last.end += 1,
            _ => ranges.push(index..index + 1),
        }
    }
    ranges
}
