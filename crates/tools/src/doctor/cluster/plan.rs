//! Chooses the pairs of ranks and the paths to check.

use std::collections::BTreeSet;

use distkv_fabric::select::Kind;

use super::protocol::{Path, RankInfo};

/// Jobs up to this size are checked in all pairs.
pub const ALL_PAIRS: usize = 16;

/// Pairs of indices below `count`, each once; the first of a pair sends and borrows. In a large job each rank meets
/// those at distances 1, 2, 4, … in both directions, which are on its own host, on the next ones and far away.
pub fn pairs(count: usize) -> Vec<(usize, usize)> {
    let distances = (1..=count / 2).filter(|distance| count <= ALL_PAIRS || distance.is_power_of_two());
    let ring = distances.flat_map(|distance| (0..count).map(move |first| (first, (first + distance) % count)));
    let mut seen = BTreeSet::new();
    ring.filter(|&(a, b)| seen.insert((a.min(b), a.max(b)))).collect()
}

/// The paths that both ranks have, in order of preference.
pub fn common_paths(a: &RankInfo, b: &RankInfo) -> Vec<Path> {
    let connects = |path: &&Path| b.port(path).is_some() && (!path.is(Kind::Shm) || a.shares_memory(b));
    a.ports.iter().map(|port| &port.path).filter(connects).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_jobs_check_all_pairs_and_large_ones_a_sample_with_every_rank_in_both_roles() {
        for count in 2..=ALL_PAIRS {
            assert_eq!(pairs(count).len(), count * (count - 1) / 2);
            assert!(pairs(count).iter().all(|(a, b)| a != b));
        }
        for count in [3, 17, 1000] {
            let (senders, receivers): (BTreeSet<_>, BTreeSet<_>) = pairs(count).into_iter().unzip();
            assert_eq!((senders.len(), receivers.len()), (count, count));
        }
        assert_eq!(pairs(1000).len(), 9 * 1000);
        assert_eq!(pairs(1), []);
    }
}
