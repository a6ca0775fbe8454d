//! Admission of the head of the queue: looks a prompt up in the prefix cache, then lets it run, borrow or wait.

use std::time::Duration;

use distkv_kv::name::Segment;
use distkv_kv::tiers::{CacheStats, CacheTier, Hits, Tiers};

use super::affinity::{self, CacheAffinity};
use super::block_table::HeldLoan;
use super::blocked::Blocked;
use super::capacity::MIN_LOCAL_BLOCKS;
use super::interface::{Action, Counters};
use super::locate::{Locations, Locator, Query};
use super::lookup::LoadPlan;
use super::memory::Memory;
use super::queue::Queue;
use super::sequence::{Pending, SeqId, Sequence, State};
use super::stem::Stem;
use super::{background, claims, oversized, pricing};

/// A prefill of at least this many chunks lasts long enough for other instances to learn of it.
const ANNOUNCED_CHUNKS: usize = 4;
/// Most prefills that are announced at a time, which bounds the gossip.
const MAX_ANNOUNCED: usize = 16;

pub(super) struct Admission {
    pub tiers: Tiers,
    pub locator: Box<dyn Locator>,
    pub affinity: CacheAffinity,
    pub blocked: Option<Blocked>,
    /// The local blocks that were available before the last lookup.
    available: usize,
    announced: Vec<SeqId>,
    /// The sequence whose pin request is in flight, and when it was made.
    pin_started: Option<(SeqId, Duration)>,
}

/// The local memory available to the head of the queue.
struct Headroom {
    /// Blocks that the sequence needs and does not have.
    missing: usize,
    /// Local blocks that are left for them after the local groups.
    available: usize,
    /// Blocks to leave to claims, to retained contexts and to borrowed blocks that come home.
    hold: usize,
    /// No other sequence is admitted, so waiting frees no local memory.
    alone: bool,
    /// Waiting cannot make the sequence fit locally.
    must_borrow: bool,
}

impl Headroom {
    fn of(s: &Sequence, admitted: &[Sequence], memory: &Memory) -> Self {
        let alone = admitted.is_empty();
        // The windows of a prefill chunk take more memory for one step. All sequences share one reserve for that.
        let chunk = if alone { 0 } else { s.blocks.local.chunk_need(memory.chunk_blocks.min(s.need())) };
        let claimed = claims::hold_against(s, alone, memory) + usize::from(!alone) * memory.returning;
        Self {
            missing: s.need() - s.blocks.full.held(),
            available: memory.available(admitted).saturating_sub(s.local_need() + chunk.min(memory.blocks() / 8)),
            hold: if s.is_background() { claimed.max(background::hold(alone, memory)) } else { claimed },
            alone,
            must_borrow: memory.must_borrow(s, alone),
        }
    }

    fn fits(&self) -> bool {
        self.missing + self.hold <= self.available
    }
}

impl Admission {
    pub fn new(tiers: Tiers, locator: Box<dyn Locator>) -> Self {
        let affinity = CacheAffinity::new();
        Self { tiers, locator, affinity, blocked: None, available: 0, announced: Vec::new(), pin_started: None }
    }

    /// Looks at a new sequence. With a resident context, it may be admitted although the head of the queue has to wait.
    pub fn arrived(&mut self, s: &mut Sequence) {
        s.lookup.expected = affinity::resident_tokens(s, &self.tiers);
        if self.affinity.arrived(s) || affinity::is_resident(s, &self.tiers) {
            self.blocked = None;
        }
    }

    /// The first step of `s` has finished, so the main pool has the blocks that were loaded from the host tier.
    pub fn loaded(&self, s: &Sequence) {
        let local =
            (s.lookup.inherited..s.blocks.committed).filter(|&index| s.blocks.full.local_block(index).is_some());
        let hashes = local.map(|index| s.chain.names()[index].hash);
        if let Some(host) = &self.tiers.host {
            host.cache().mark_duplicates(hashes);
        }
    }

    /// Tells the locator of the long prefills, so that routing can send requests with the same prefix here.
    pub fn announce(&mut self, queue: &Queue, admitted: &[Sequence], memory: &Memory) {
        let is_long = |s: &&Sequence| {
            s.uncached() / s.block_tokens() >= ANNOUNCED_CHUNKS * memory.chunk_blocks && !s.is_background()
        };
        let long = || admitted.iter().chain(queue.waiting.iter()).filter(is_long).take(MAX_ANNOUNCED);
        if long().map(|s| s.id).eq(self.announced.iter().copied()) {
            return;
        }
        self.announced = long().map(|s| s.id).collect();
        let mut prefills = Vec::new();
        for s in long() {
            let first = (s.tokens.len() - s.uncached()) / s.block_tokens();
            prefills.extend(s.chain.names().get(Segment::range_of(first).start..));
        }
        self.locator.announce(&prefills);
    }

    /// Measures how long admission waits for pin requests.
    pub fn time_pins(&mut self, now: Duration, admitted: &[Sequence], pinned: &mut Hits) {
        let pinning = admitted.iter().find(|s| s.pending() == Some(Pending::Pin)).map(|s| s.id);
        if let Some((_, started)) = self.pin_started.take_if(|(seq, _)| pinning != Some(*seq)) {
            pinned.operations += 1;
            pinned.nanoseconds += now.saturating_sub(started).as_nanos() as u64;
        }
        self.pin_started = self.pin_started.or(pinning.map(|seq| (seq, now)));
    }

    /// Admits sequences until one has to wait.
    pub fn admit(&mut self, now: Duration, queue: &mut Queue, admitted: &mut Vec<Sequence>, memory: &mut Memory) {
        queue.wake(admitted);
        if self.affinity.advance(now) {
            self.blocked = None;
        }
        let mut reuse = true;
        loop {
            oversized::reorder(now, queue, admitted, memory);
            self.blocked.take_if(|blocked| blocked.is_over(queue, admitted, memory));
            let mut s = match admitted.iter().position(|s| s.state() == State::Pinning) {
                // Later sequences wait for the reply, or they could take this one's memory.
                Some(index) if admitted[index].pending().is_some() => return,
                Some(index) => admitted.remove(index),
                None if self.blocked.is_some() || admitted.len() >= memory.config.max_sequences => return,
                None if background::is_leaving(admitted) => return,
                None if !queue.waiting.is_empty() && is_exhausted(admitted, memory) => return,
                None => {
                    let may_try = |s: &&Sequence| {
                        !competes_for_loan(s, admitted, memory)
                            && !claims::is_unmet(s, admitted, memory)
                            && background::may_start(s, admitted, memory)
                    };
                    self.prefer_resident(queue, admitted, memory);
                    let head = match queue.head(admitted) {
                        Some(head) if !background::may_start(head, admitted, memory) => {
                            queue.waiting.fronts().find(may_try)
                        }
                        head => head.filter(may_try),
                    };
                    let Some(mut s) = head.map(|s| s.params.flow).and_then(|flow| queue.waiting.pop(flow)) else {
                        return;
                    };
                    self.available = memory.available(admitted);
                    s.precedence.backfill_of = memory.rival_of(&s).map(|rival| rival.seniority);
                    s.precedence.claim_had_share = memory.cluster.hold > 0;
                    if std::mem::replace(&mut reuse, true) {
                        s.name_all();
                        let mut tiers = pin_local_hits(&mut s, admitted, memory);
                        let cached = s.blocks.full.stem_blocks().len();
                        if let Some((leader, shared)) = Queue::find_leader(&s, cached, admitted) {
                            withdraw(&mut s, memory);
                            let alike = queue.following().filter(|(it, _)| it.is_background() == s.is_background());
                            if alike.count() >= memory.config.max_sequences {
                                return queue.waiting.push_front(s);
                            }
                            admitted
                                .iter_mut()
                                .filter(|s| s.id == leader)
                                .for_each(|s| s.blocks.local.add_checkpoint(shared));
                            queue.follow(s, leader, shared);
                            continue;
                        }
                        self.locate_misses(&mut s, &mut tiers, admitted, memory);
                        if s.blocks.local.groups() > 0 && s.progress.scheduled() > 0 {
                            s.lookup.plan.get_or_insert_default();
                        }
                    }
                    s
                }
            };
            let mut headroom = Headroom::of(&s, admitted, memory);
            let lacking = (headroom.missing + headroom.hold).saturating_sub(headroom.available);
            if lacking > 0
                && !s.is_background()
                && s.pending().is_none()
                && background::give_up(lacking, admitted, memory)
            {
                withdraw(&mut s, memory);
                return queue.waiting.push_front(s);
            }
            // With a slower tier, eviction loses nothing.
            let loses_blocks = self.tiers.host.is_none() && self.tiers.disk.is_none();
            if loses_blocks && !s.is_background() && !headroom.must_borrow && headroom.fits() {
                let surplus = headroom.available - headroom.missing - headroom.hold;
                headroom.hold += self.affinity.retained(&mut s, surplus, &*self.locator);
            }
            if s.pending().is_some() || reserve(&mut s, &headroom, queue, admitted, memory) {
                admitted.push(s);
                continue;
            }
            let had_hits = s.blocks.full.local() > 0;
            withdraw(&mut s, memory);
            // While others run, a lender may still join. But nothing may wait behind a request whose creditor is avoided.
            let is_final = headroom.alone || memory.mode.local_only || memory.unavailable(&s).is_some();
            if let Some(error) = memory.check_fits(&s).err().filter(|_| is_final) {
                memory.actions.push(Action::Fail { seq: s.id, error });
                continue;
            }
            // If its own hits fill the pool, nothing will ever be freed alongside them; try again without.
            reuse = !(headroom.alone && had_hits);
            s.precedence.is_starved |= headroom.alone && reuse;
            queue.waiting.push_front(s);
            self.blocked = reuse.then(|| Blocked::new(self.available, queue, admitted, memory));
        }
    }

    /// Makes a request with a resident context the head of the queue, if it may pass the present one.
    fn prefer_resident(&mut self, queue: &mut Queue, admitted: &[Sequence], memory: &Memory) {
        let flow = self.affinity.preferred(queue, admitted, memory, &self.tiers, &*self.locator);
        if let Some(s) = flow.and_then(|flow| queue.waiting.pop(flow)) {
            queue.waiting.push_front(s);
        }
    }

    /// Asks the cost model where the gaps come from, and requests the pins.
    fn locate_misses(
        &mut self,
        s: &mut Sequence,
        tiers: &mut [Option<CacheTier>],
        admitted: &[Sequence],
        memory: &mut Memory,
    ) {
        if s.progress.gaps.is_empty() {
            return;
        }
        let names = &s.chain.names()[..tiers.len()];
        if let Some(host) = &self.tiers.host {
            // Touching keeps write-back from evicting the blocks before they are loaded.
            let mut cache = host.cache();
            for (name, tier) in names.iter().zip(tiers.iter_mut()).rev().filter(|(_, tier)| tier.is_none()) {
                *tier = cache.touch(&name.hash).then_some(CacheTier::Host);
            }
        }
        if let Some(disk) = &self.tiers.disk {
            for (tier, stored) in tiers.iter_mut().zip(disk.contains(names)) {
                *tier = tier.or(stored.then_some(CacheTier::Disk));
            }
        }
        let headroom = Headroom::of(s, admitted, memory);
        let borrows = !headroom.fits() && headroom.must_borrow;
        let Locations { mut pin, load } = self.locator.locate(&Query {
            names,
            tiers,
            prompt_tokens: s.tokens.len(),
            max_output_tokens: s.params.limit.saturating_sub(s.tokens.len()),
            fits: !borrows,
            may_pin: borrows || headroom.fits() && !memory.mode.batch_invariant,
        });
        for creditor in memory.recent_creditors().iter().filter(|_| borrows) {
            if !pin.contains(creditor) {
                pin.push(*creditor);
            }
        }
        // Without memory to spare, the local hits may be blocks that are promised to others. They must not stay
        // referenced while a pin is pending.
        pin.retain(|_| !memory.is_backfill(s) && (headroom.alone || headroom.available > 0));
        pin.retain(|pool| !s.is_background() || borrows && memory.cluster.market.busy_lenders().all(|it| it != *pool));
        pin.retain(|pool| !pool.is_host_tier() || !borrows || memory.may_use_host_tiers(s, true));
        if pin.is_empty() && load.is_empty() {
            s.progress.trim_gap();
            return;
        }
        let wanted = |index: usize| (tiers[index] != Some(CacheTier::Main)).then(|| (index as u32, names[index].hash));
        if !pin.is_empty() {
            let wanted = (0..names.len()).filter_map(wanted).collect();
            memory.actions.push(Action::Pin { seq: s.id, wanted, creditors: pin });
            s.ask(Pending::Pin);
            s.wait(State::Pinning);
        }
        s.lookup.plan = Some(LoadPlan { sources: load.into(), ..LoadPlan::default() });
    }
}

/// Takes references to the blocks that the main pool has, and makes the other reusable blocks gaps.
fn pin_local_hits(s: &mut Sequence, admitted: &[Sequence], memory: &Memory) -> Vec<Option<CacheTier>> {
    // A sequence that is too long for the pool needs some of it to compute the rest.
    let limit = match s.footprint() > memory.blocks() {
        true => memory.blocks().saturating_sub(MIN_LOCAL_BLOCKS + s.local_need()),
        false => usize::MAX,
    };
    let mut cache = memory.pool.cache();
    let reusable = s.reusable();
    let leading = &s.chain.names()[..reusable.min(limit)];
    let mut stems = admitted.iter().rev().filter_map(|other| other.blocks.full.stem());
    let inherited = stems.find(|stem| stem.is_hit_of(leading, &cache)).cloned();
    s.lookup.inherited = inherited.as_ref().map_or(0, |stem| stem.blocks().len());
    if let Some(stem) = inherited.or_else(|| Stem::pin(leading, &memory.pool, &mut cache)) {
        s.blocks.full.begin_with(stem);
    }
    let mut tiers = vec![Some(CacheTier::Main); s.blocks.full.local()];
    let mut previous = None;
    for index in tiers.len()..reusable {
        let hash = &s.chain.names()[index].hash;
        previous = (s.blocks.full.local() < limit).then(|| cache.pin_after(previous, hash)).flatten();
        tiers.push(previous.map(|_| CacheTier::Main));
        match previous {
            Some(block) => s.blocks.full.add_local(index, block),
            None => s.progress.gaps.add(s.tokens_of(index)),
        }
    }
    s.progress.start_after(s.tokens_of(reusable).start);
    let tokens = s.progress.scheduled() - s.progress.gaps.tokens();
    s.lookup.count(|hits| &mut hits.local, tokens);
    tiers
}

/// True if a running sequence has no memory for its next token. That is settled first: no sequence is preempted while
/// another waits for a reply, so repeated attempts at admission would put it off for ever.
fn is_exhausted(admitted: &[Sequence], memory: &Memory) -> bool {
    let obtainable = memory.pool.obtainable();
    admitted.iter().any(|s| s.is_runnable() && s.remaining() > 0 && s.missing_next() > obtainable)
}

/// True if `s` may have to borrow while an earlier sequence waits for a loan. Each could then cause the other's refusal,
/// again and again.
fn competes_for_loan(s: &Sequence, admitted: &[Sequence], memory: &Memory) -> bool {
    admitted.iter().any(|earlier| earlier.state() == State::Borrowing) && s.footprint() > memory.available(admitted)
}

/// Adds the loans that a pin request yielded. Admission continues with the next iteration.
pub(super) fn add_pins(s: &mut Sequence, loans: Vec<HeldLoan>) {
    for loan in loans {
        loan.indices.iter().for_each(|&index| s.progress.gaps.fill(s.tokens_of(index as usize)));
        s.lookup.count(|hits| &mut hits.pinned, s.tokens_of(loan.placed).start);
        s.blocks.full.add_loan(loan);
    }
}

/// Sets local memory aside, and requests a loan for what does not fit. Returns false if the sequence has to wait.
fn reserve(s: &mut Sequence, headroom: &Headroom, queue: &Queue, admitted: &[Sequence], memory: &mut Memory) -> bool {
    if headroom.fits() {
        s.blocks.raise_quota(headroom.missing);
        s.resume();
        return true;
    }
    let mut share = memory.local_share(headroom.available).min(headroom.missing);
    if s.footprint() > memory.blocks() && (memory.cluster.contention.is_some() || memory.cluster.idle_engines > 0) {
        let lendable =
            if memory.cluster.contention.is_some() { memory.cluster.free } else { memory.cluster.market.idle_blocks() };
        let even = oversized::local_share(s, memory).saturating_sub(s.blocks.full.local());
        share = share.min(even.max(headroom.missing.saturating_sub(lendable)).max(memory.chunk_blocks));
    }
    // With less than a chunk of local memory, every step of the prefill would be small.
    let least = if headroom.alone { 0 } else { memory.chunk_blocks.min(memory.blocks() / 4) };
    if headroom.hold > 0 || headroom.available < least.max(MIN_LOCAL_BLOCKS) {
        return false;
    }
    if memory.can_borrow(s, headroom.alone) {
        memory.borrow(s, headroom.missing - share, true, headroom.alone);
    } else if headroom.must_borrow || s.loadable() > share / 2 {
        // Cached blocks can be loaded only into local memory, so borrowing would mean recomputing them.
        return false;
    } else {
        let demand = pricing::demand(Some(s), queue, admitted, memory);
        // If no loan pays that leaves a part of the pool to other sequences, the smallest possible one may.
        let priced =
            |share: usize| Some((share, pricing::prompt_creditor(s, headroom.missing - share, &demand, memory)?));
        let Some((local, creditor)) = priced(share).or_else(|| priced(headroom.available)) else { return false };
        share = local;
        memory.borrow_from(s, headroom.missing - share, true, creditor);
    }
    s.blocks.raise_quota(share);
    s.blocks.pending_spills = memory.chunk_blocks.min(memory.blocks() / 2).saturating_sub(share);
    true
}

/// Counts the cache hits of the sequences whose first step has just been scheduled.
pub(super) fn count_hits(admitted: &mut [Sequence], memory: &Memory, counters: &mut Counters) {
    let token_bytes = memory.pool.shape().token_bytes() as u64;
    for s in admitted.iter_mut().filter(|s| s.progress.is_in_step()) {
        let Some(hits) = s.lookup.finalize(s.params.prompt_len) else { continue };
        let CacheStats { local, host, disk, peer, pinned } = &mut counters.cache;
        let tiers =
            [(local, hits.local), (host, hits.host), (disk, hits.disk), (peer, hits.peer), (pinned, hits.pinned)];
        for (total, found) in tiers {
            total.tokens += found.tokens;
            total.bytes += found.tokens * token_bytes;
        }
        counters.cached_tokens += s.lookup.cached_tokens() as u64;
    }
}

/// Undoes a lookup.
fn withdraw(s: &mut Sequence, memory: &mut Memory) {
    let loadable = s.loadable();
    memory.release(s);
    s.reset();
    s.lookup.expected += s.tokens_of(loadable).start;
}
