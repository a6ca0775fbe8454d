//! The receiver's side of an offer: which blocks to take, and into which pool.

use std::collections::BTreeSet;
use std::sync::Arc;

use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;
use distkv_kv::table::BlockRef;

use super::is_named;
use crate::control::message::{Role, Service};
use crate::control::row::{Row, Tier};

/// The blocks of an offer that the receiver will fetch. It must be passed to [`Intake::finish`].
pub struct Accepted {
    pub pool: Arc<KvPool>,
    /// Each name with its allocated destination in `pool`.
    pub blocks: Vec<(BlockName, BlockRef)>,
    /// For each of `blocks`, its index in the offer.
    pub positions: Vec<usize>,
    /// For each name of the offer, whether this node has the block.
    stored: Vec<bool>,
    /// The blocks become clean, so that they are evicted before the node's own and never offered to another peer.
    as_clean: bool,
    /// The index of `pool` among the node's pools, if its blocks count against the lending limit.
    limited: Option<usize>,
}

impl Accepted {
    /// Allocates blocks for up to `limit` of the `names` that are not `stored` yet.
    fn allocate(pool: &Arc<KvPool>, names: &[BlockName], stored: Vec<bool>, limit: usize) -> Self {
        let mut cache = pool.cache();
        let mut distinct = BTreeSet::new();
        let missing = (0..names.len()).filter(|&at| !stored[at] && distinct.insert(names[at].hash)).take(limit);
        let (positions, blocks) = missing.map_while(|at| Some((at, (names[at], cache.allocate()?)))).unzip();
        Self { pool: pool.clone(), blocks, positions, stored, as_clean: false, limited: None }
    }
}

/// Decides on offers. A lender takes everything and evicts in LRU order. An engine fills only unallocated blocks and
/// the clean blocks of its host tier, and counts them against its lending limit until they are evicted.
pub struct Intake {
    lend: f64,
    /// Per pool of an engine: the blocks that were stored for peers. Some may have been evicted since.
    guests: [Vec<BlockRef>; 2],
    /// Per pool of an engine: the number of blocks that are being fetched.
    fetching: [usize; 2],
}

impl Intake {
    /// `lend` is the fraction of each pool that may be lent.
    pub fn new(lend: f64) -> Self {
        Self { lend, guests: Default::default(), fetching: [0; 2] }
    }

    /// Allocates blocks for as many of the missing `names` as allowed, in order. `own` is this node's row, `pools` are
    /// its main pool and host tier, and `draining` comes from the offer. Returns `None` to refuse the offer.
    pub fn accept(
        &mut self,
        own: &Row,
        pools: &[Arc<KvPool>],
        names: &[BlockName],
        draining: bool,
    ) -> Option<Accepted> {
        if own.service == Service::Draining || self.lend <= 0.0 {
            return None;
        }
        let is_lender = own.profile.role == Role::Lender;
        let mut stored = vec![false; names.len()];
        for pool in pools {
            let mut cache = pool.cache();
            for (name, stored) in names.iter().zip(&mut stored) {
                // Touching makes a block dirty, and an engine would then offer it back.
                *stored |= if is_lender { cache.touch(&name.hash) } else { cache.get(&name.hash).is_some() };
            }
        }
        let present = stored.iter().filter(|&&stored| stored).count();
        // GPU memory is used only for a draining peer, whose blocks would otherwise be lost.
        let first = usize::from(!draining && own.tier() == Tier::Device);
        let limits = pools.iter().enumerate().take(2).skip(first).map(|(index, pool)| match is_lender {
            true => (index, self.lendable(pool).min(pool.obtainable()).saturating_sub(present)),
            false => (index, self.engine_limit(index, pool, names.len() - present)),
        });
        let (index, limit) = limits.max_by_key(|&(_, limit)| limit.min(names.len() - present))?;

        let limited = (!is_lender).then_some(index);
        let as_clean = !is_lender && !draining;
        let accepted = Accepted { as_clean, limited, ..Accepted::allocate(&pools[index], names, stored, limit) };
        if let Some(index) = limited {
            self.fetching[index] += accepted.blocks.len();
        }
        Some(accepted)
    }

    /// Like [`accept`](Self::accept), for blocks that a debtor will pin in the pool of the creditor `to`. Takes as many
    /// as that pool could lend.
    pub fn accept_migration(own: &Row, pools: &[Arc<KvPool>], to: InstanceId, names: &[BlockName]) -> Option<Accepted> {
        let index = usize::from(to.is_host_tier());
        let pool = pools.get(index)?;
        let tier = own.tiers.get(index).filter(|_| own.service != Service::Draining)?;
        let tier = own.guest(pool.shape()).map_or(tier, |guest| &guest.usage);
        let stored = names.iter().map(|name| pool.cache().touch(&name.hash)).collect();
        Some(Accepted::allocate(pool, names, stored, tier.lend_cap.saturating_sub(tier.lent).min(tier.free) as usize))
    }

    /// Names the accepted blocks that were `found`, and frees the others. Returns the reply to the offer: for
    /// each name, whether this node has the block now.
    pub fn finish(&mut self, accepted: Accepted, found: &[bool]) -> Vec<bool> {
        let Accepted { pool, blocks, positions, mut stored, as_clean, limited } = accepted;
        if let Some(index) = limited {
            self.fetching[index] -= blocks.len();
        }
        let mut cache = pool.cache();
        for (at, (name, block)) in blocks.into_iter().enumerate() {
            let inserted = found.get(at) == Some(&true) && cache.insert(name, block);
            cache.release(block);
            stored[positions[at]] = cache.get(&name.hash).is_some();
            if inserted && as_clean {
                cache.mark_clean(block);
            }
            if let Some(index) = limited.filter(|_| inserted) {
                self.guests[index].push(block);
            }
        }
        stored
    }

    fn lendable(&self, pool: &KvPool) -> usize {
        ((f64::from(pool.blocks()) * self.lend) as usize).saturating_sub(pool.lent() as usize)
    }

    fn engine_limit(&mut self, index: usize, pool: &KvPool, wanted: usize) -> usize {
        let allowed = self.lendable(pool).saturating_sub(self.fetching[index]);
        let guests = &mut self.guests[index];
        if guests.len() + wanted > allowed {
            guests.retain(|&block| is_named(pool, block));
        }
        let is_host_tier = index == 1;
        let usable = if is_host_tier { pool.cache().spare() } else { pool.table().counts().free as usize };
        allowed.saturating_sub(guests.len()).min(usable)
    }
}
