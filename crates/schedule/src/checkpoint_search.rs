//! Finds the checkpoint that goes with a cached prefix; see [`local`](super::local).
//!
//! A model with local groups continues from a prefix whose checkpoint is cached. Only with index keys alone may that
//! prefix have gaps. If the longest prefix has no checkpoint, the sequence is looked up again with a shorter one.

use std::collections::VecDeque;

use distkv_kv::name::BlockName;
use distkv_kv::tiers::{CacheTier, Source, Tiers};

use super::checkpoint::in_groups;
use super::local::LocalTable;
use super::locate::{Locator, Query};
use super::lookup::LoadPlan;
use super::sequence::Sequence;

/// What a sequence must do before it can run.
pub(super) enum Next {
    Run,
    /// Load these blocks into the main pool's cache, and ask again.
    Load(Source, Vec<BlockName>),
    /// Start over, reusing at most this many blocks.
    Rewind(usize),
}

/// `s` has all the full-attention blocks that it could get, except for those that the sources of `plan` list.
pub(super) fn next(s: &mut Sequence, plan: &mut LoadPlan, tiers: &Tiers, locator: &mut dyn Locator) -> Next {
    let size = s.block_tokens();
    let mut gaps = s.progress.gaps.clone();
    let listed = plan.sources.iter().flat_map(|(_, ranges)| ranges);
    listed.for_each(|blocks| gaps.remove(blocks.start * size..blocks.end * size));
    if let Some(gap) = gaps.first().filter(|_| !s.blocks.local.allows_gaps()) {
        if gap.end == s.progress.scheduled() {
            s.blocks.local.add_checkpoint(gap.start / size);
        }
        return Next::Rewind(s.blocks.local.round_down(gap.start / size));
    }
    if plan.has_checkpoint {
        return Next::Run;
    }
    let names = &s.chain.names()[..s.progress.scheduled() / size];
    s.blocks.local.add_checkpoint(names.len());
    if s.blocks.local.round_down(names.len()) < names.len() {
        return Next::Rewind(s.blocks.local.round_down(names.len()));
    }
    let mut cache = tiers.main.cache();
    if s.blocks.local.pin(names, &mut cache) {
        plan.has_checkpoint = true;
        return Next::Run;
    }
    // Touching keeps the load from evicting the blocks that are here already.
    let mut missing = s.blocks.local.checkpoint_names(names);
    missing.retain(|name| !cache.touch(&name.hash));
    drop(cache);
    let sources = plan.checkpoint_sources.get_or_insert_with(|| sources(s, names, &missing, tiers, locator));
    if let Some(source) = sources.pop_front() {
        plan.asked_peers |= matches!(source, Source::Peer(_));
        return Next::Load(source, missing);
    }
    // Hints cannot tell which checkpoints a peer has, so the likeliest are worth a try, but not all of them.
    let guess = if plan.asked_peers { s.blocks.local.guess(names.len(), s.lookup.guess(), size) } else { 0 };
    Next::Rewind(longest_on_this_node(s, &names[..names.len() - 1], tiers).max(guess))
}

/// Where to look for the `missing` blocks of the checkpoint after the prefix `names`, fastest first.
fn sources(
    s: &Sequence,
    names: &[BlockName],
    missing: &[BlockName],
    tiers: &Tiers,
    locator: &mut dyn Locator,
) -> VecDeque<Source> {
    let in_host =
        tiers.host.as_ref().is_some_and(|host| missing.iter().any(|name| host.cache().get(&name.hash).is_some()));
    let on_disk = tiers.disk.as_ref().is_some_and(|disk| disk.contains(missing).contains(&true));
    let own =
        [(in_host, Source::Host), (on_disk, Source::Disk)].into_iter().filter_map(|(has, tier)| has.then_some(tier));
    let first = s.blocks.local.checkpoint(names.len()).start;
    let found: Vec<_> = (0..names.len()).map(|index| (index < first).then_some(CacheTier::Main)).collect();
    let locations = locator.locate(&Query {
        names: &names.iter().map(|name| name.in_group(1)).collect::<Vec<_>>(),
        tiers: &found,
        prompt_tokens: s.tokens.len(),
        max_output_tokens: s.params.limit.saturating_sub(s.tokens.len()),
        fits: true,
        may_pin: false,
    });
    let peers = locations.load.into_iter().map(|(source, _)| source).filter(|source| matches!(source, Source::Peer(_)));
    let mut sources: VecDeque<_> = own.chain(peers).collect();
    // The cost model weighs a load against recomputing its own blocks, but the whole prefix depends on this one.
    sources.extend(s.lookup.supplier.filter(|peer| !sources.contains(peer)));
    if s.blocks.local.is_sparse() {
        // A creditor that has computed the pinned latents itself has their index keys too.
        for creditor in s.blocks.full.loans().iter().filter(|loan| loan.pinned).map(|loan| loan.creditor.owner()) {
            sources.extend(Some(Source::Peer(creditor)).filter(|peer| !sources.contains(peer)));
        }
    }
    sources
}

/// Which of `names` are in this node's tiers.
fn on_this_node(names: impl Iterator<Item = BlockName>, tiers: &Tiers) -> Vec<bool> {
    let names: Vec<_> = names.collect();
    let mut found = tiers.disk.as_ref().map_or_else(|| vec![false; names.len()], |disk| disk.contains(&names));
    for pool in std::iter::once(&tiers.main).chain(&tiers.host) {
        let cache = pool.cache();
        found.iter_mut().zip(&names).for_each(|(found, name)| *found |= cache.get(&name.hash).is_some());
    }
    found
}

/// The length of the longest prefix of `names` whose checkpoint is in this node's tiers.
fn longest_on_this_node(s: &Sequence, names: &[BlockName], tiers: &Tiers) -> usize {
    let groups = s.blocks.local.groups();
    let mut names = names;
    if let LocalTable::Index(table) | LocalTable::Both(_, table) = &s.blocks.local {
        let spans = on_this_node(table.names(names), tiers).into_iter().take_while(|found| *found).count();
        names = &names[..spans * table.span()];
    }
    if let LocalTable::Index(_) = &s.blocks.local {
        return names.len();
    }
    if let LocalTable::State(state) | LocalTable::Both(state, _) = &s.blocks.local {
        // A state has many blocks, so its first is looked up alone.
        let lengths: Vec<_> = (state.grid()..=names.len()).step_by(state.grid()).collect();
        let found = on_this_node(lengths.iter().map(|length| names[length - 1].in_group(1)), tiers);
        let is_whole =
            |length: usize| !on_this_node(in_groups(&names[length - 1..length], state.size()), tiers).contains(&false);
        return lengths
            .into_iter()
            .zip(found)
            .rfind(|&(length, found)| found && is_whole(length))
            .map_or(0, |(length, _)| length);
    }
    let mut longest = 0;
    let mut run_start = 0;
    for (index, found) in on_this_node(in_groups(names, groups), tiers).chunks(groups).enumerate() {
        if found.contains(&false) {
            run_start = index + 1;
        } else if run_start <= s.blocks.local.checkpoint(index + 1).start {
            longest = index + 1;
        }
    }
    longest
}
