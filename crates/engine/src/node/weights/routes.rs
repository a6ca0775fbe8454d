//! Which rank to ask for a chunk. By rendezvous hashing, ranks agree without talking, and only the chunks of a rank that
//! is left out move to others.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::wire::ChunkId;
use crate::parallel::formation::Loader;

/// The index of the rank that `own` asks for the chunk, among those that are `usable`; `None` to read it from storage.
pub fn next_hop(id: ChunkId, all: &[Loader], own: usize, usable: impl Fn(usize) -> bool) -> Option<usize> {
    let weight = |salt: (bool, u64)| {
        // It has fixed keys, and the ranks of a job run one build.
        let mut hasher = DefaultHasher::new();
        (id, salt).hash(&mut hasher);
        hasher.finish()
    };
    let candidates = || (0..all.len()).filter(|&index| index == own || usable(index));
    let rank_on = |host| {
        let ranks = candidates().filter(|&index| all[index].host_id == host);
        ranks.max_by_key(|&index| weight((false, all[index].rank.into())))
    };
    let reading_host = || candidates().map(|index| all[index].host_id).max_by_key(|host| weight((true, *host)));
    rank_on(all[own].host_id).filter(|local| *local != own).or_else(|| rank_on(reading_host()?).filter(|it| *it != own))
}
