//! Loads cached blocks from the host tier, the disk and peers into the blocks of admitted sequences.
//!
//! A sequence tries its sources one after another. The blocks that none of them has stay gaps and are recomputed.
//! If a borrowing sequence has more to load than fits locally, the blocks pass through the pool to its creditors.
//!
//! Windows or a recurrent state need a checkpoint too. If only the host tier is left, whose contents are known, the
//! checkpoint is loaded first: no blocks after it are loaded in vain, and the first step can overlap with the others.
//! Otherwise it is loaded last.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_kv::name::BlockName;
use distkv_kv::table::BlockRef;
use distkv_kv::tiers::{CacheStats, Hits, Load, Loaded, Source};

use super::admission::Admission;
use super::borrowing::spillable;
use super::checkpoint_search::{self, Next};
use super::interface::Action;
use super::locate::{Locator, ranges};
use super::lookup::LoadPlan;
use super::memory::Memory;
use super::sequence::{SeqId, Sequence, State};
use crate::planted::{Bug, planted};

/// A load waits for write-back, so that its allocation does not evict blocks that exist nowhere else. It gives up after
/// this long without progress.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(1);

struct InFlight {
    seq: SeqId,
    /// Holds its own reference to each destination block, since the sequence may end first.
    load: Load,
    /// The blocks' places in the sequence; empty for a checkpoint, which is loaded into the cache.
    indices: Vec<usize>,
    started: Duration,
}

#[derive(Default)]
pub(super) struct Loads {
    in_flight: BTreeMap<u64, InFlight>,
    next_ticket: u64,
}

impl Loads {
    pub fn in_flight(&self) -> impl Iterator<Item = &Load> {
        self.in_flight.values().map(|entry| &entry.load)
    }

    /// The source that the load in flight for `seq` reads, if there is one.
    pub fn source_for(&self, seq: SeqId) -> Option<Source> {
        self.in_flight.values().rfind(|entry| entry.seq == seq).map(|entry| entry.load.source)
    }

    /// True if `s` can run as soon as the load with this ticket is reported to have found all its blocks.
    pub fn is_last(&self, ticket: u64, s: &Sequence) -> bool {
        let (Some(InFlight { indices, .. }), Some(plan)) = (self.in_flight.get(&ticket), &s.lookup.plan) else {
            return false;
        };
        let fills_all = s.tokens_of(indices.len()).start == s.progress.gaps.tokens();
        plan.ticket == Some(ticket) && (s.blocks.local.groups() == 0 || plan.has_checkpoint && fills_all)
    }

    /// Starts each sequence's next load, or lets the sequence run if no source is left.
    pub fn advance(
        &mut self,
        now: Duration,
        admitted: &mut [Sequence],
        memory: &mut Memory,
        admission: &mut Admission,
    ) {
        for s in admitted.iter_mut().filter(|s| s.state() == State::Loading) {
            let mut plan = s.lookup.plan.take().expect("a loading sequence has a plan");
            if needs_checkpoint_first(s, &plan) {
                self.load_checkpoint(now, s, &mut plan, memory, admission);
            }
            while plan.ticket.is_none() && !plan.sources.is_empty() && self.start(now, s, &mut plan, memory) {}
            if plan.ticket.is_none() && plan.sources.is_empty() && !s.must_requeue() {
                if !plan.has_checkpoint {
                    s.progress.trim_gap();
                }
                self.load_checkpoint(now, s, &mut plan, memory, admission);
            }
            s.lookup.plan = Some(plan).filter(|plan| plan.ticket.is_some() || !plan.sources.is_empty());
            s.resume();
        }
    }

    /// Gives the sequence its checkpoint, starts a load of it, or has the sequence requeued.
    fn load_checkpoint(
        &mut self,
        now: Duration,
        s: &mut Sequence,
        plan: &mut LoadPlan,
        memory: &mut Memory,
        admission: &mut Admission,
    ) {
        while s.blocks.local.groups() > 0 && plan.ticket.is_none() {
            match checkpoint_search::next(s, plan, &admission.tiers, &mut *admission.locator) {
                Next::Run => return,
                Next::Rewind(length) => {
                    plan.sources.clear();
                    return s.look_up_again(length);
                }
                Next::Load(source, names) => {
                    let mut cache = memory.pool.cache();
                    let blocks = names.into_iter().map_while(|name| Some((name, cache.allocate()?))).collect();
                    drop(cache);
                    plan.ticket = self.submit(now, s.id, source, blocks, Vec::new(), memory);
                }
            }
        }
    }

    /// Returns the ticket, unless there are no blocks.
    fn submit(
        &mut self,
        now: Duration,
        seq: SeqId,
        source: Source,
        blocks: Vec<(BlockName, BlockRef)>,
        indices: Vec<usize>,
        memory: &mut Memory,
    ) -> Option<u64> {
        if blocks.is_empty() {
            return None;
        }
        self.next_ticket += 1;
        let load = Load { ticket: self.next_ticket, source, blocks };
        memory.actions.push(Action::Load(load.clone()));
        self.in_flight.insert(load.ticket, InFlight { seq, load, indices, started: now });
        Some(self.next_ticket)
    }

    /// Starts a load from the next source. Returns false if that has to wait for spills or for write-back.
    fn start(&mut self, now: Duration, s: &mut Sequence, plan: &mut LoadPlan, memory: &mut Memory) -> bool {
        let (source, listed) = &mut plan.sources[0];
        // A borrowing sequence needs local blocks for the chunks that pass through on their way to creditors.
        let transit =
            if s.blocks.full.unassigned() > 0 { memory.chunk_blocks.min(s.blocks.promised().div_ceil(2)) } else { 0 };
        let capacity = s.blocks.promised() - transit;
        let wanted =
            listed.iter().cloned().flatten().filter(|&index| index < s.reusable() && s.blocks.full.is_absent(index));
        let mut indices: Vec<usize> = wanted.collect();
        let rest = indices.split_off(capacity.min(indices.len()));
        // One chunk per iteration, because the engine waits for spills.
        let spills = rest.len().min(s.blocks.full.unassigned()).min(memory.chunk_blocks);
        if spills > 0 && spillable(s, memory).next().is_some() {
            s.blocks.pending_spills = s.blocks.pending_spills.max(spills);
            return false;
        }
        let mut cache = memory.pool.cache();
        let spare = cache.spare();
        plan.write_back.take_if(|(most, _)| spare > *most);
        let (_, deadline) = *plan.write_back.get_or_insert((spare, now + WRITE_BACK_TIMEOUT));
        if cache.writes_back() && spare < indices.len() && now < deadline {
            return false;
        }
        // Ascending destinations let a copier merge neighboring blocks.
        let mut destinations: Vec<_> = indices.iter().map_while(|_| cache.allocate()).collect();
        destinations.sort_unstable();
        indices.truncate(destinations.len());
        let mut blocks = Vec::with_capacity(indices.len());
        for (&index, block) in indices.iter().zip(destinations) {
            cache.retain(block);
            s.blocks.full.add_local(index, block);
            blocks.push((s.chain.names()[index], block));
        }
        drop(cache);
        let continues = spills > 0 && !blocks.is_empty();
        plan.ticket = self.submit(now, s.id, *source, blocks, indices, memory);
        if continues {
            *listed = ranges(rest);
        } else {
            plan.sources.pop_front();
        }
        true
    }

    /// Applies the result of a load.
    pub fn finish(
        &mut self,
        now: Duration,
        mut loaded: Loaded,
        admitted: &mut [Sequence],
        memory: &mut Memory,
        locator: &mut dyn Locator,
        stats: &mut CacheStats,
    ) {
        let Some(InFlight { seq, load, indices, started }) = self.in_flight.remove(&loaded.ticket) else { return };
        assert_eq!(loaded.found.len(), load.blocks.len(), "a load reports on each of its blocks");
        if planted(Bug::StaleHint) && matches!(load.source, Source::Peer(_)) {
            loaded.found.fill(true);
        }
        let found = loaded.found.iter().filter(|found| **found).count();
        let time = now.saturating_sub(started);
        let total = of_source(stats, load.source);
        total.operations += 1;
        total.nanoseconds += time.as_nanos() as u64;
        // An overlapped load is reported as soon as it starts, which says nothing about its speed.
        if found > 0 && load.source != Source::Host {
            locator.observe(load.source, (found * memory.pool.shape().block_bytes()) as u64, time);
        }
        let waits =
            |s: &&mut Sequence| s.id == seq && s.lookup.plan.as_ref().is_some_and(|p| p.ticket == Some(load.ticket));
        let mut owner = admitted.iter_mut().find(waits);
        let mut cache = memory.pool.cache();
        for (at, (&(name, block), &found)) in load.blocks.iter().zip(&loaded.found).enumerate().rev() {
            match (owner.as_mut().zip(indices.get(at)), found) {
                // Named when the sequence's first step has finished, which an overlapped load is part of.
                (Some(_), true) | (None, false) => {}
                (Some((s, &index)), false) => {
                    if let Some(block) = s.blocks.full.drop_local(index) {
                        cache.release(block);
                    }
                }
                (None, true) => drop(cache.insert(name, block)),
            }
            cache.release(block);
        }
        drop(cache);
        let Some(s) = owner else { return };
        for filled in ranges(indices.iter().zip(&loaded.found).filter(|(_, found)| **found).map(|(index, _)| *index)) {
            s.progress.gaps.fill(s.tokens_of(filled.start).start..s.tokens_of(filled.end).start);
        }
        let tokens = if indices.is_empty() { 0 } else { s.tokens_of(found).start };
        s.lookup.count(|hits| of_source(hits, load.source), tokens);
        if tokens > 0 && matches!(load.source, Source::Peer(_)) {
            s.lookup.supplier = Some(load.source);
        }
        if let Some(plan) = &mut s.lookup.plan {
            plan.ticket = None;
        }
    }
}

fn needs_checkpoint_first(s: &Sequence, plan: &LoadPlan) -> bool {
    let has_only_host = plan.sources.len() == 1 && plan.sources[0].0 == Source::Host;
    has_only_host && !s.blocks.local.allows_gaps() && s.blocks.full.loans().is_empty()
}

fn of_source(stats: &mut CacheStats, source: Source) -> &mut Hits {
    match source {
        Source::Host => &mut stats.host,
        Source::Disk => &mut stats.disk,
        Source::Peer(_) => &mut stats.peer,
    }
}
