//! Markets and demands for tests.

use std::collections::BTreeMap;

use distkv_kv::migration::Held;
use distkv_kv::rblock::InstanceId;
use distkv_schedule::market::{Demand, Market, Offer, Rates};

pub const LENDER: InstanceId = InstanceId(9);
pub const BLOCK_TOKENS: usize = 16;
/// An H100 that a 32B model nearly fills.
pub const OWN: Rates = Rates { step_ns: 22e6, row_ns: 105e3, key_ns: 85.0, pair_ns: 3.6 };

/// An idle pool that attends `slowdown` times as long as the debtor's own GPU.
pub fn offer(pool: InstanceId, blocks: usize, slowdown: f64) -> Offer {
    let rates = Rates { step_ns: 1.6e6, row_ns: 5e3, key_ns: OWN.key_ns * slowdown, pair_ns: OWN.pair_ns * slowdown };
    Offer {
        pool,
        blocks,
        rates,
        copy_ns: 700.0,
        rent: 0.0,
        is_short: false,
        is_idle: true,
        is_quiet: true,
        is_leaving: false,
        is_recalled: false,
    }
}

/// A pool whose replies take `reply_ms` in each step.
pub fn late(offer: Offer, reply_ms: f64) -> Offer {
    Offer { rates: Rates { step_ns: reply_ms * 1e6, ..offer.rates }, ..offer }
}

pub fn market(offers: impl IntoIterator<Item = Offer>) -> Market {
    Market {
        own: OWN,
        prefill_row_ns: OWN.row_ns,
        block_tokens: BLOCK_TOKENS,
        top_k: None,
        offers: Vec::from_iter(offers),
    }
}

pub fn held(request: u64, local: u32, remote: &[(u64, u32)]) -> Held {
    let remote: BTreeMap<_, _> = remote.iter().map(|(pool, blocks)| (InstanceId(*pool), *blocks)).collect();
    Held { request, tokens: (local + remote.values().sum::<u32>()) * BLOCK_TOKENS as u32, local, remote }
}

pub fn demand(running: Vec<Held>, queue: &[u32], free: usize) -> Demand {
    let waiting = queue.len();
    let queue = queue.to_vec();
    Demand { running, queue, waiting, free, growth: 0, steps: 384.0, prefill_ratio: 0.0, move_blocks: 16, stages: 1 }
}
