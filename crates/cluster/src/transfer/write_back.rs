//! Write-back: copies cached blocks to the next tier before they are evicted.
//!
//! The main pool is written back to the host tier, and the node's slowest memory pool to peers. Each pool keeps a
//! *reserve* of blocks that are free or clean, so that an allocation neither waits nor loses KV. Sources are read
//! without references and validated afterwards.
//!
//! This is the policy only. A driver calls [`WriteBack::next`] until it returns `None`, moves each job's bytes, and
//! passes the job to [`WriteBack::finished`]. It calls `next` again after that, when a pool has changed, and at
//! [`WriteBack::retry_at`]. The receiver of an offer uses [`Intake`].

mod intake;
mod peers;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::name::{BlockHash, BlockName};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;
use distkv_kv::table::{BlockRef, State};

use self::peers::{Backoff, Peers};
use crate::control::directory::Directory;

pub use self::intake::{Accepted, Intake};

/// Maximum number of blocks in a job.
pub const MAX_JOB_BLOCKS: usize = 1024;
/// Maximum size of a job with more than one block.
const MAX_JOB_BYTES: usize = 128 << 20;
/// A pool is written back completely if the next tier is this many times larger.
const MUCH_LARGER: usize = 8;
/// Interval between checks of the ledger for new destinations, while there are dirty blocks.
const RECHECK: Duration = Duration::from_millis(500);

/// A block of a host tier that has been unused for this many epochs gives way to peers' blocks. The host tiers of a
/// cluster thus evict roughly in one common order, instead of each losing recent blocks when it is busy.
const STALE_EPOCHS: u32 = 6;
const EPOCH: Duration = Duration::from_secs(30);

/// At most one job of each kind is in progress.
#[derive(Debug, PartialEq, Eq)]
pub enum WriteBackJob {
    /// Copy blocks from the main pool to the host tier.
    Demote(Vec<Demotion>),
    /// Ask a peer to fetch blocks from this node.
    Offer(Offer),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Demotion {
    pub name: BlockName,
    pub from: BlockRef,
    pub to: BlockRef,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    pub peer: InstanceId,
    pub names: Vec<BlockName>,
    /// The sender is shutting down, so these are not only its coldest blocks.
    pub draining: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All bytes of a [`WriteBackJob::Demote`] were copied.
    Copied,
    /// For each name of a [`WriteBackJob::Offer`], whether the peer has the block now.
    Stored(Vec<bool>),
    Failed,
}

/// The state of a draining node, which offers its whole cache to peers.
#[derive(Default)]
struct Drain {
    /// Names still to be offered, most recently used first.
    queue: VecDeque<BlockName>,
    /// Every name that has been queued.
    seen: BTreeSet<BlockHash>,
    /// No peer can take more blocks.
    stuck: bool,
}

pub struct WriteBack {
    main: Arc<KvPool>,
    host: Option<Arc<KvPool>>,
    max_blocks: usize,
    demoting: bool,
    /// Set if all blocks are to be demoted, and true once that has been done as far as possible.
    is_flushed: Option<bool>,
    demote_backoff: Backoff,
    offering: bool,
    peers: Peers,
    drain: Option<Drain>,
    retry_at: Option<Duration>,
    next_epoch: Duration,
}

impl WriteBack {
    pub fn new(main: Arc<KvPool>, host: Option<Arc<KvPool>>) -> Self {
        assert!(host.as_ref().is_none_or(|host| host.shape() == main.shape()), "the tiers differ in shape");
        Self {
            max_blocks: (MAX_JOB_BYTES / main.shape().block_bytes()).clamp(1, MAX_JOB_BLOCKS),
            main,
            host,
            demoting: false,
            is_flushed: None,
            demote_backoff: Backoff::default(),
            offering: false,
            peers: Peers::default(),
            drain: None,
            retry_at: None,
            next_epoch: Duration::ZERO,
        }
    }

    pub fn next(&mut self, now: Duration, directory: &Directory) -> Option<WriteBackJob> {
        self.retry_at = None;
        if self.drain.is_some() {
            return self.next_drain_offer(now, directory).map(WriteBackJob::Offer);
        }
        let demotion = self.next_demotion(now).map(WriteBackJob::Demote);
        if let Some(is_flushed) = &mut self.is_flushed {
            *is_flushed = !self.demoting;
        }
        demotion.or_else(|| self.next_offer(now, directory).map(WriteBackJob::Offer))
    }

    /// When to call [`next`](Self::next) again even if no pool changes. Valid after `next` has returned `None`.
    pub fn retry_at(&self) -> Option<Duration> {
        self.retry_at
    }

    /// Ends a job. Nothing may write to a demotion's destination blocks afterwards.
    pub fn finished(&mut self, now: Duration, job: WriteBackJob, outcome: Outcome) {
        match job {
            WriteBackJob::Demote(blocks) => self.finish_demotion(now, &blocks, outcome == Outcome::Copied),
            WriteBackJob::Offer(offer) => match outcome {
                Outcome::Stored(stored) if stored.len() == offer.names.len() => self.finish_offer(now, &offer, &stored),
                _ => self.finish_offer(now, &offer, &[]),
            },
        }
    }

    /// From now on, demotes all blocks of the main pool, because the host tier will outlive it.
    pub fn flush(&mut self) {
        self.is_flushed.get_or_insert(false);
    }

    /// True after [`flush`](Self::flush) while there is nothing more that the host tier would take.
    pub fn is_flushed(&self) -> bool {
        self.is_flushed == Some(true)
    }

    /// From now on, offers all blocks of both pools to any peer with capacity, most recently used first.
    pub fn drain(&mut self) {
        if self.drain.is_some() {
            return;
        }
        let mut names: Vec<_> = self.pools().flat_map(|pool| dirty_newest_first(pool)).map(|(name, _)| name).collect();
        for pool in self.pools() {
            let mut cache = pool.cache();
            cache.set_writes_back(false);
            let block = |index| Some(BlockRef { index, generation: pool.table().entry(index)?.generation });
            names.extend((0..pool.blocks()).filter_map(|index| cache.name_of(block(index)?)));
        }
        let mut drain = Drain::default();
        drain.queue.extend(names.into_iter().filter(|name| drain.seen.insert(name.hash)));
        self.drain = Some(drain);
        self.peers = Peers::for_drain();
    }

    /// True after [`drain`](Self::drain) while there is nothing more that a peer would take. Becomes false again when
    /// a request releases blocks.
    pub fn is_drained(&self) -> bool {
        let is_clean = || self.pools().all(|pool| pool.cache().dirty().next().is_none());
        !self.offering && self.drain.as_ref().is_some_and(|drain| drain.stuck || drain.queue.is_empty() && is_clean())
    }

    fn pools(&self) -> impl Iterator<Item = &Arc<KvPool>> {
        std::iter::once(&self.main).chain(&self.host)
    }

    fn slowest(&self) -> &Arc<KvPool> {
        self.host.as_ref().unwrap_or(&self.main)
    }

    fn retry_no_later_than(&mut self, time: Duration) {
        self.retry_at = Some(self.retry_at.map_or(time, |other| other.min(time)));
    }

    // ---- main pool to host tier -------------------------------------------------

    fn next_demotion(&mut self, now: Duration) -> Option<Vec<Demotion>> {
        let host = self.host.clone().filter(|_| !self.demoting)?;
        if !self.demote_backoff.has_passed(now) {
            self.retry_no_later_than(self.demote_backoff.until);
            return None;
        }
        loop {
            let capacity = host.obtainable();
            // Destination blocks are unavailable to requests during the copy, so a job takes only a small part.
            let limit = self.max_blocks.min(capacity.div_ceil(8));
            let coldest = match self.is_flushed {
                // The newest blocks come last, so a small host tier keeps those.
                Some(_) => self.main.cache().dirty().take(limit).collect(),
                None => select(&self.main, NextTier { capacity, evicts: true }, limit),
            };
            let mut cache = host.cache();
            // All touches come first, so that no allocation evicts a block of this batch.
            let (present, missing): (Vec<_>, Vec<_>) =
                coldest.iter().copied().partition(|(name, _)| cache.touch(&name.hash));
            let mut destinations: Vec<_> = missing.iter().map_while(|_| cache.allocate()).collect();
            drop(cache);
            // A context is released from its end, so the coldest blocks come in descending token order. Descending
            // destinations store them in token order, in which a load can merge neighboring blocks into one copy.
            destinations.sort_unstable_by(|a, b| b.cmp(a));
            let demotion = |((name, from), to)| Demotion { name, from, to };
            let blocks: Vec<_> = missing.into_iter().zip(destinations).map(demotion).collect();
            let mut cache = self.main.cache();
            present.iter().for_each(|&(_, block)| cache.mark_clean(block));
            if !blocks.is_empty() {
                self.demoting = true;
                return Some(blocks);
            }
            if present.is_empty() {
                if !coldest.is_empty() {
                    // Requests took the host tier's last blocks after they were counted.
                    cache.set_writes_back(false);
                }
                return None;
            }
        }
    }

    fn finish_demotion(&mut self, now: Duration, blocks: &[Demotion], copied: bool) {
        assert!(std::mem::take(&mut self.demoting), "no demotion is in progress");
        let mut stored = Vec::with_capacity(blocks.len());
        let mut cache = self.slowest().cache();
        for &Demotion { name, from, to } in blocks {
            // Checked under the host tier's lock: clearing the main pool and then the host tier leaves no copy.
            let valid = copied && self.main.table().is_unchanged(from) && is_named(&self.main, from);
            if valid && (cache.insert(name, to) || cache.get(&name.hash).is_some()) {
                stored.push(from);
            }
            cache.release(to);
        }
        drop(cache);
        let mut cache = self.main.cache();
        stored.into_iter().for_each(|block| cache.mark_clean(block));
        if copied {
            self.demote_backoff = Backoff::default();
        } else {
            self.demote_backoff.fail(now);
            cache.set_writes_back(false);
        }
    }

    // ---- offers to peers --------------------------------------------------------

    fn next_offer(&mut self, now: Duration, directory: &Directory) -> Option<Offer> {
        if self.offering {
            return None;
        }
        let pool = self.slowest().clone();
        self.peers.refresh(now, directory, &pool);
        // A memory-only lender takes stale blocks too.
        if self.host.is_some() && now >= self.next_epoch && !self.peers.has_lender() {
            self.next_epoch = now + EPOCH;
            pool.cache().age(STALE_EPOCHS);
        }
        let coldest = select(&pool, self.peers.largest(now), self.max_blocks);
        let names = coldest.into_iter().map(|(name, _)| name).collect();
        let offer = self.peers.choose(now, directory, names);
        self.offering = offer.is_some();
        if offer.is_none() && pool.cache().dirty().next().is_some() {
            self.retry_no_later_than(now + RECHECK);
        }
        offer
    }

    fn next_drain_offer(&mut self, now: Duration, directory: &Directory) -> Option<Offer> {
        if self.offering {
            return None;
        }
        self.peers.refresh(now, directory, &self.main);
        let drain = self.drain.as_mut()?;
        if drain.queue.is_empty() {
            for pool in std::iter::once(&self.main).chain(&self.host) {
                for (name, block) in dirty_newest_first(pool) {
                    match drain.seen.insert(name.hash) {
                        true => drain.queue.push_back(name),
                        false => pool.cache().mark_clean(block),
                    }
                }
            }
        }
        let names = drain.queue.iter().take(self.max_blocks).copied().collect();
        let offer = self.peers.choose(now, directory, names);
        let is_blocked = offer.is_none() && !drain.queue.is_empty();
        self.retry_at = self.peers.next_check_for_new_lender(now).filter(|_| is_blocked);
        drain.stuck = is_blocked && self.retry_at.is_none();
        drain.queue.drain(..offer.as_ref().map_or(0, |offer| offer.names.len()));
        self.offering = offer.is_some();
        offer
    }

    /// `stored` is empty if the offer failed.
    fn finish_offer(&mut self, now: Duration, offer: &Offer, stored: &[bool]) {
        assert!(std::mem::take(&mut self.offering), "no offer is in progress");
        // A block that was evicted here meanwhile does not count against the peer.
        let mut refused = vec![false; offer.names.len()];
        for pool in self.pools().filter(|pool| offer.draining || Arc::ptr_eq(pool, self.slowest())) {
            let mut cache = pool.cache();
            for (at, name) in offer.names.iter().enumerate() {
                match cache.get(&name.hash) {
                    Some(block) if stored.get(at) == Some(&true) => cache.mark_clean(block),
                    Some(_) => refused[at] = true,
                    None => {}
                }
            }
        }
        let succeeded = !stored.is_empty() && !refused.contains(&true);
        self.peers.report(now, offer.peer, stored.iter().filter(|&&stored| stored).count(), succeeded);
        if let Some(drain) = self.drain.as_mut().filter(|_| offer.draining) {
            let again = offer.names.iter().zip(refused).filter(|(_, refused)| *refused);
            again.rev().for_each(|(&name, _)| drain.queue.push_front(name));
        }
    }
}

impl Drop for WriteBack {
    fn drop(&mut self) {
        self.pools().for_each(|pool| pool.cache().set_writes_back(false));
    }
}

/// The destination of a pool's write-back.
#[derive(Clone, Copy, Debug, Default)]
struct NextTier {
    /// Blocks that it can hold for this pool; 0 if there is no destination.
    capacity: usize,
    /// When full, it evicts its least recently used blocks instead of refusing new ones.
    evicts: bool,
}

/// The number of spare blocks to keep in a pool. Clean blocks are stored twice, so a larger reserve costs capacity.
fn reserve(pool: usize, next_tier: usize) -> usize {
    if next_tier >= MUCH_LARGER * pool { pool } else { (pool / 2).min(next_tier / 4) }
}

/// Selects up to `limit` blocks to write back now, coldest first, and tells the pool whether to expect spare blocks.
fn select(pool: &KvPool, next: NextTier, limit: usize) -> Vec<(BlockName, BlockRef)> {
    let mut cache = pool.cache();
    let spare = cache.spare();
    let demand = cache.demand();
    let reserve = reserve(pool.blocks() as usize, next.capacity);
    // With more clean blocks than the next tier holds, each copy would evict an earlier one.
    let clean = spare.saturating_sub(pool.table().counts().free as usize);
    let useful = if next.evicts { next.capacity.saturating_sub(clean) } else { next.capacity };
    cache.set_writes_back(next.capacity > 0 && (useful > 0 || spare >= demand));
    let wanted = match (reserve + demand).saturating_sub(spare) {
        0 => 0,
        // Overshooting keeps decode, which allocates one block at a time, from causing a job per block.
        deficit => deficit.max(reserve / 16),
    };
    cache.dirty().take(wanted.min(useful).min(limit)).collect()
}

fn dirty_newest_first(pool: &KvPool) -> Vec<(BlockName, BlockRef)> {
    let mut blocks: Vec<_> = pool.cache().dirty().collect();
    blocks.reverse();
    blocks
}

/// True if the block has not been freed and still has its name. Takes no lock.
fn is_named(pool: &KvPool, block: BlockRef) -> bool {
    pool.table().entry(block.index).is_some_and(|entry| {
        entry.generation == block.generation && matches!(entry.state, State::Cached | State::Held { named: true, .. })
    })
}
