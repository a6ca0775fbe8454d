//! Keeps conversations from evicting each other's context when memory is short.
//!
//! In order of arrival, each turn would be admitted just when it evicts the context that is needed next, and all would be
//! recomputed again and again. Two rules let some conversations stay while the others wait:
//!
//! - A request whose context is *resident*, that is mostly in this node's memory, passes those that lack more blocks.
//! - A context that has just ended is *retained* for its next turn: admission leaves its blocks alone. That lasts for a
//!   few typical pauses, at most as long as recomputing it would, and stops if turns rarely follow that soon.
//!
//! Both apply only within a tenant and priority, and hold a request back only for its [`patience`]. Nothing is retained
//! on an instance that would otherwise idle.

use std::collections::VecDeque;
use std::time::Duration;

use distkv_kv::name::BlockHash;
use distkv_kv::pool::KvPool;
use distkv_kv::tiers::Tiers;

use super::fairness::Flow;
use super::locate::Locator;
use super::memory::Memory;
use super::queue::Queue;
use super::sequence::Sequence;
use super::tuning::admission::{MAX_PATIENCE, PATIENCE, PAUSES, SHORT_PAUSE, SMOOTHING};

/// Most waiting requests that are compared.
const WINDOW: usize = 32;
/// Most contexts that are watched for a next turn.
const MAX_ENDED: usize = 256;

/// The context of a request that has ended.
struct Ended {
    flow: Flow,
    /// The block by which the next turn is recognized. It is the last but one of the prompt, because a chat template may
    /// render the output and the end of the prompt differently next time.
    index: usize,
    hash: BlockHash,
    /// The blocks that only the cache holds now, and the time to compute them.
    blocks: usize,
    recompute: Duration,
    at: Duration,
}

pub(super) struct CacheAffinity {
    /// The time of the latest iteration.
    now: Duration,
    ended: VecDeque<Ended>,
    /// The fraction of ended contexts whose next turn came sooner than recomputing them would take.
    continued: f64,
    /// The mean pause before those turns.
    pause: Duration,
    /// When the patience or the retention ends for which admission waits.
    retry_at: Option<Duration>,
}

/// The leading tokens of `s` that the `pools` have together, assuming that their hits form a prefix.
fn cached_tokens<'a>(s: &Sequence, pools: impl Iterator<Item = &'a KvPool> + Clone) -> usize {
    let names = &s.chain.names()[..s.reusable().min(s.chain.names().len())];
    s.tokens_of(names.partition_point(|name| pools.clone().any(|pool| pool.cache().get(&name.hash).is_some()))).start
}

/// The leading tokens of `s` that are in this node's memory.
pub(super) fn resident_tokens(s: &Sequence, tiers: &Tiers) -> usize {
    cached_tokens(s, std::iter::once(&*tiers.main).chain(tiers.host.as_deref()))
}

pub(super) fn is_resident(s: &Sequence, tiers: &Tiers) -> bool {
    2 * resident_tokens(s, tiers) >= s.tokens.len()
}

/// How long `s` may be held back, if the main pool has `cached` of its tokens.
fn patience(s: &Sequence, cached: usize, locator: &dyn Locator) -> Duration {
    locator.prefill_time(cached.min(s.tokens.len())..s.tokens.len()).saturating_mul(PATIENCE).min(MAX_PATIENCE)
}

impl CacheAffinity {
    pub fn new() -> Self {
        Self { now: Duration::ZERO, ended: VecDeque::new(), continued: 1.0, pause: SHORT_PAUSE, retry_at: None }
    }

    /// Call at the start of each iteration. Returns true if admission is to be retried.
    pub fn advance(&mut self, now: Duration) -> bool {
        let watched = self.ended.len();
        self.ended.retain(|ended| now <= ended.at + ended.recompute);
        self.continued *= (1.0 - SMOOTHING).powi((watched - self.ended.len()) as i32);
        self.now = now;
        self.retry_at.take_if(|at| *at <= now).is_some()
    }

    /// The request `s` has ended, and has left `blocks` blocks to the cache.
    pub fn ended(&mut self, s: &Sequence, blocks: usize, locator: &dyn Locator) {
        let Some(index) = (s.params.prompt_len / s.block_tokens()).checked_sub(2).filter(|_| blocks > 0) else {
            return;
        };
        if self.ended.len() == MAX_ENDED {
            self.ended.pop_front();
        }
        let first = s.tokens.len().saturating_sub(s.tokens_of(blocks).start);
        let recompute = locator.prefill_time(first..s.tokens.len()).min(MAX_PATIENCE);
        let flow = s.params.flow;
        let hash = s.chain.names()[index].hash;
        self.ended.push_back(Ended { flow, index, hash, blocks, recompute, at: self.now });
    }

    /// Notes a new request. Returns true if it continues a context that has ended here.
    pub fn arrived(&mut self, s: &Sequence) -> bool {
        let continues = |ended: &Ended| s.chain.names().get(ended.index).is_some_and(|name| name.hash == ended.hash);
        let Some(ended) = self.ended.iter().rposition(continues).and_then(|at| self.ended.remove(at)) else {
            return false;
        };
        self.continued += SMOOTHING * (1.0 - self.continued);
        self.pause = self.pause.mul_f64(1.0 - SMOOTHING) + self.now.saturating_sub(ended.at).mul_f64(SMOOTHING);
        true
    }

    /// The blocks that `s`, which has been looked up, must leave to retained contexts. Without those it would leave
    /// `surplus` blocks.
    pub fn retained(&mut self, s: &mut Sequence, surplus: usize, locator: &dyn Locator) -> usize {
        let now = self.now;
        let retention = (self.pause * PAUSES).max(SHORT_PAUSE);
        let until = |ended: &Ended| ended.at + ended.recompute.min(retention);
        let class = |flow: Flow| (flow.tenant, flow.priority);
        let retained =
            || self.ended.iter().filter(|ended| class(ended.flow) == class(s.params.flow) && until(ended) > now);
        let blocks = retained().map(|ended| ended.blocks).sum();
        if self.continued < 0.5 || blocks <= surplus {
            return 0;
        }
        let deadline =
            s.precedence.held_back_at.unwrap_or(now) + patience(s, s.tokens_of(s.blocks.full.held()).start, locator);
        if deadline <= now {
            return 0;
        }
        self.retry_at = retained().map(until).chain([deadline]).chain(self.retry_at).min();
        s.precedence.held_back_at.get_or_insert(now);
        blocks
    }

    /// The request to admit instead of the head of the queue: a resident one, or one whose patience has ended.
    pub fn preferred(
        &mut self,
        queue: &mut Queue,
        admitted: &[Sequence],
        memory: &Memory,
        tiers: &Tiers,
        locator: &dyn Locator,
    ) -> Option<Flow> {
        queue.waiting.iter().nth(1)?;
        let shares = queue.shares(admitted);
        let available = memory.available(admitted);
        let head = queue.waiting.head(&shares)?.params.flow;
        let class = queue.waiting.class_mut(head).filter(|s| shares.request(s.params.flow) <= shares.request(head));
        let mut candidates: Vec<_> = class.take(WINDOW).collect();
        // A resident request that can start now is best, and then the one that lacks the fewest tokens.
        let mut best = 0;
        let mut best_rank = (true, usize::MAX);
        for (at, s) in candidates.iter().enumerate() {
            // A claim on the cluster's memory is made for the head of the queue.
            if s.precedence.is_starved || s.footprint() > memory.blocks() {
                break;
            }
            let cached = cached_tokens(s, std::iter::once(&*tiers.main));
            let is_resident = is_resident(s, tiers);
            let rank = (!is_resident || s.footprint() > available, s.tokens.len() - cached);
            if at == 0 || is_resident && rank < best_rank {
                best = at;
                best_rank = rank;
            }
            let deadline = s.precedence.held_back_at.unwrap_or(self.now) + patience(s, cached, locator);
            if deadline <= self.now {
                best = if s.precedence.held_back_at.is_some() { at } else { best };
                break;
            }
            self.retry_at = self.retry_at.into_iter().chain(s.precedence.held_back_at.map(|_| deadline)).min();
        }
        candidates[..best].iter_mut().for_each(|passed| _ = passed.precedence.held_back_at.get_or_insert(self.now));
        (best > 0).then(|| candidates[best].params.flow)
    }
}
