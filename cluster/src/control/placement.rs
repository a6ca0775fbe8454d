//! Request routing, as a pure function of the ledger and the local load.
//!
//! A request runs locally if it neither has to wait nor to borrow: forwarding gains nothing, and the local prefix cache
//! may hit. Otherwise it goes to an instance with enough free blocks. Among similarly loaded instances the prompt's
//! prefix hash decides, so that a conversation or a shared prompt returns to its prefix cache.
//!
//! Because load figures are slightly stale, a request that would wait locally is forwarded only to a much shorter
//! queue, and a request that could start locally only to a much less loaded instance.

use super::ledger::Ledger;
use super::message::{Role, Service};
use super::row::Row;
use crate::kv::rblock::InstanceId;

/// `(factor, margin)`: a request that fits locally is forwarded only if the local request count exceeds `factor *
/// remote + margin`. A smaller imbalance costs less than losing a prefix cache hit.
const LOAD_IMBALANCE: (u32, u32) = (2, 8);
/// Instances whose request counts differ by at most this much count as equally loaded.
const LOAD_TOLERANCE: u32 = 2;
/// Like [`LOAD_IMBALANCE`], but for queue lengths when no instance has free capacity.
const QUEUE_IMBALANCE: (u32, u32) = (2, 1);

/// The properties of a request that determine its placement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// KV cache capacity needed, in tokens.
    pub tokens: usize,
    /// Hash of the start of the prompt; equal for prompts that share a prefix.
    pub prefix_hash: u64,
}

/// An instance's load and KV cache usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Tokens per rBlock.
    pub block_tokens: u32,
    /// Pool size in rBlocks.
    pub total: u32,
    /// rBlocks that are unallocated or held only by the prefix cache.
    pub free: u32,
    /// Requests in the running batch.
    pub running: u32,
    /// Requests waiting for free blocks.
    pub waiting: u32,
    /// Requests already routed to the instance but not yet counted in `running` or `waiting`.
    pub queued: u32,
}

impl Load {
    /// Returns true if `tokens` fit in the instance's own pool when it is empty.
    fn holds(&self, tokens: usize) -> bool {
        self.blocks(tokens) <= u64::from(self.total)
    }

    /// Returns true if a request of `tokens` can start immediately without borrowing. `queued` requests are assumed to
    /// be of the same size.
    fn has_capacity(&self, tokens: usize) -> bool {
        let wanted = self.blocks(tokens).saturating_mul(u64::from(self.queued) + 1);
        self.waiting == 0 && wanted <= u64::from(self.free)
    }

    /// Running, waiting and queued requests.
    fn requests(&self) -> u32 {
        self.running.saturating_add(self.queue_len())
    }

    /// Number of requests ahead of a new arrival.
    fn queue_len(&self) -> u32 {
        self.waiting.saturating_add(self.queued)
    }

    fn blocks(&self, tokens: usize) -> u64 {
        (tokens as u64).div_ceil(u64::from(self.block_tokens.max(1)))
    }
}

/// An instance that runs the same model and accepts forwarded requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub instance: InstanceId,
    /// `ip:port` to which requests are forwarded.
    pub address: String,
    pub load: Load,
}

/// The instances to which `own` can forward requests: serving, reachable and running the same model.
pub fn candidates(own: InstanceId, ledger: &Ledger) -> Vec<Candidate> {
    let Some(model) = ledger.get(own).and_then(|row| row.profile.model) else { return Vec::new() };
    let candidate = |row: &Row| {
        let fits = row.instance != own
            && row.profile.role == Role::Engine
            && row.service == Service::Serving
            && row.profile.model == Some(model);
        let load = Load {
            block_tokens: row.shape.filter(|_| fits)?.block_tokens,
            total: row.total(),
            free: row.free(),
            running: row.running,
            waiting: row.waiting,
            queued: 0,
        };
        Some(Candidate { instance: row.instance, address: row.profile.peers.clone()?, load })
    };
    ledger.rows().filter_map(candidate).collect()
}

/// Selects the instance in `others` that should run a request, or `None` to run it locally.
pub fn place<'a>(demand: Demand, here: &Load, others: &'a [Candidate]) -> Option<&'a Candidate> {
    let tokens = demand.tokens;
    let much_less = |a: u32, b: u32, (times, more): (u32, u32)| a.saturating_mul(times).saturating_add(more) < b;
    let available = with_capacity(demand, others);
    if here.has_capacity(tokens) {
        return available.filter(|other| much_less(other.load.requests(), here.requests(), LOAD_IMBALANCE));
    }
    let shorter = || {
        let holding = others.iter().filter(|other| other.load.holds(tokens));
        let shortest = holding.min_by_key(|other| (other.load.queue_len(), other.load.running, other.instance))?;
        // A request that could only run here by borrowing counts as one place further back in the local queue.
        let queue_len = if here.holds(tokens) { here.queue_len() } else { here.queue_len().saturating_add(1) };
        much_less(shortest.load.queue_len(), queue_len, QUEUE_IMBALANCE).then_some(shortest)
    };
    available.or_else(shorter)
}

/// Selects one of the least loaded instances in `others` that can start the request immediately.
pub fn with_capacity(demand: Demand, others: &[Candidate]) -> Option<&Candidate> {
    let available = || others.iter().filter(|other| other.load.has_capacity(demand.tokens));
    let least = available().map(|other| other.load.requests()).min()?;
    let least_loaded = available().filter(|other| other.load.requests() <= least.saturating_add(LOAD_TOLERANCE));
    // Rendezvous hashing: every node picks the same instance for a prompt prefix, and when an instance joins or leaves,
    // only the prefixes that map to that instance move.
    least_loaded.max_by_key(|other| (mix(demand.prefix_hash ^ mix(other.instance.0)), other.instance))
}

/// The SplitMix64 finalizer.
fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn load(free: u32, running: u32, waiting: u32) -> Load {
        Load { block_tokens: 16, total: 100, free, running, waiting, queued: 0 }
    }

    fn others(loads: &[Load]) -> Vec<Candidate> {
        let candidate = |(&load, i)| Candidate { instance: InstanceId(i), address: format!("10.0.0.{i}:80"), load };
        loads.iter().zip(1..).map(candidate).collect()
    }

    fn placed(tokens: usize, here: Load, loads: &[Load]) -> Option<u64> {
        place(Demand { tokens, prefix_hash: 0 }, &here, &others(loads)).map(|c| c.instance.0)
    }

    #[test]
    fn request_that_fits_runs_locally() {
        assert_eq!(placed(160, load(10, 3, 0), &[load(100, 0, 0)]), None);
        assert_eq!(placed(160, load(10, 3, 0), &[]), None);
    }

    #[test]
    fn request_that_would_wait_or_borrow_is_forwarded() {
        assert_eq!(placed(161, load(10, 0, 0), &[load(10, 0, 0), load(11, 5, 0), load(50, 10, 0)]), Some(2));
        assert_eq!(placed(16, load(50, 9, 1), &[load(50, 9, 1), load(1, 9, 0)]), Some(2));
        // Queued requests also consume capacity.
        let burst = Load { queued: 4, ..load(10, 0, 0) };
        assert_eq!(placed(40, burst, &[load(10, 0, 0)]), Some(1));
    }

    #[test]
    fn full_cluster_forwards_only_to_a_much_shorter_queue() {
        assert_eq!(placed(160, load(0, 5, 3), &[load(0, 5, 2), load(0, 5, 1)]), None);
        assert_eq!(placed(160, load(0, 5, 4), &[load(0, 5, 2), load(0, 5, 1)]), Some(2));
        // A request too long for the other instance's pool stays here, where it can borrow.
        assert_eq!(placed(1601, load(0, 5, 40), &[load(0, 5, 0)]), None);
    }

    #[test]
    fn busy_instance_forwards_only_to_a_nearly_idle_one() {
        assert_eq!(placed(160, load(90, 8, 0), &[load(90, 0, 0)]), None);
        assert_eq!(placed(160, load(90, 9, 0), &[load(90, 0, 0)]), Some(1));
        assert_eq!(placed(160, load(90, 20, 0), &[load(90, 7, 0)]), None);
    }

    #[test]
    fn prefix_routing_is_stable_and_balanced() {
        let full = load(0, 0, 1);
        let count = |loads: &[Load]| {
            let mut counts = vec![0; loads.len()];
            let others = others(loads);
            for beginning in (0..4000).map(mix) {
                let at = place(Demand { tokens: 160, prefix_hash: beginning }, &full, &others).unwrap();
                counts[at.instance.0 as usize - 1] += 1;
            }
            counts
        };
        let counts = count(&[load(90, 2, 0), load(90, 0, 0), load(90, 1, 0), load(90, 3, 0)]);
        assert!(counts[..3].iter().all(|n| (1200..1470).contains(n)) && counts[3] == 0, "{counts:?}");
        // Removing an instance only moves the prefixes that mapped to it.
        let all = others(&[load(90, 0, 0); 5]);
        for beginning in (0..200).map(mix) {
            let demand = Demand { tokens: 160, prefix_hash: beginning };
            let at = place(demand, &full, &all).unwrap();
            assert_eq!(Some(at), place(demand, &full, &all));
            if at.instance != all[4].instance {
                assert_eq!(Some(at), place(demand, &full, &all[..4]));
            }
        }
    }

    fn any_load() -> impl Strategy<Value = Load> {
        (1u32..64, 0u32..200, 0u32..200, 0u32..40, 0u32..10, 0u32..10).prop_map(
            |(block_tokens, total, free, running, waiting, queued)| Load {
                block_tokens,
                total,
                free: free.min(total),
                running,
                waiting,
                queued,
            },
        )
    }

    proptest! {
        /// A request is forwarded only to a better instance, which does not forward it back.
        #[test]
        fn forwarding_improves_placement_and_does_not_bounce(
            tokens in 1usize..4000, prefix_hash in any::<u64>(), here in any_load(), loads in vec(any_load(), 0..6)
        ) {
            let others = others(&loads);
            let demand = Demand { tokens, prefix_hash };
            let Some(other) = place(demand, &here, &others) else { return Ok(()) };
            let gains = other.load.has_capacity(tokens) && !here.has_capacity(tokens)
                || other.load.requests() < here.requests()
                || other.load.queue_len() < here.queue_len()
                || other.load.holds(tokens) && !here.holds(tokens);
            prop_assert!(gains, "{here:?} -> {other:?}");
            let back = Candidate { instance: InstanceId(0), address: String::new(), load: here };
            let there = Load { queued: other.load.queued + 1, ..other.load };
            if other.load.has_capacity(tokens) && there.has_capacity(tokens) {
                prop_assert!(place(demand, &there, &[back]).is_none());
            }
        }
    }
}
