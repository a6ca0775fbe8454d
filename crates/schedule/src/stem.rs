//! The leading blocks that a lookup has found in the main pool. Sequences with the same ones, such as the choices of a
//! request, share one list of them and one reference to each.

use std::sync::Arc;

use distkv_kv::cache::PrefixCache;
use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvRun;
use distkv_kv::table::BlockRef;

pub(super) struct Stem {
    pool: Arc<KvPool>,
    /// Never empty.
    blocks: Vec<BlockRef>,
    runs: Vec<KvRun>,
}

impl Stem {
    /// Takes a reference to each of the leading `names` that `pool` has. `cache` is the pool's.
    pub fn pin(names: &[BlockName], pool: &Arc<KvPool>, cache: &mut PrefixCache) -> Option<Arc<Self>> {
        let pin = |previous: &mut _, name: &BlockName| {
            *previous = cache.pin_after(*previous, &name.hash);
            *previous
        };
        let blocks = Vec::from_iter(names.iter().scan(None, pin));
        let tokens = pool.shape().block_tokens;
        let run = |(block, index): (&BlockRef, u32)| KvRun { block: block.index, position: index * tokens, tokens };
        let runs = blocks.iter().zip(0..).map(run).collect();
        (!blocks.is_empty()).then(|| Arc::new(Self { pool: pool.clone(), blocks, runs }))
    }

    /// True if [`pin`](Self::pin) would find these blocks. A name covers all the blocks before it, and a block in use loses
    /// its name only when the cache is cleared.
    pub fn is_hit_of(&self, names: &[BlockName], cache: &PrefixCache) -> bool {
        let last = self.blocks.len() - 1;
        names.get(last).is_some_and(|name| cache.name_of(self.blocks[last]) == Some(*name))
            && names.get(last + 1).is_none_or(|next| cache.get(&next.hash).is_none())
    }

    pub fn blocks(&self) -> &[BlockRef] {
        &self.blocks
    }

    /// The blocks as a step lists them.
    pub fn runs(&self) -> &[KvRun] {
        &self.runs
    }

    /// Gives up a share of the stem. The last one gets the references, and must release them.
    pub fn leave(self: Arc<Self>) -> Option<Vec<BlockRef>> {
        Arc::into_inner(self).map(|stem| stem.blocks)
    }

    /// Exchanges a share of the stem for references of the caller's own.
    pub fn into_own(self: Arc<Self>) -> Vec<BlockRef> {
        Arc::try_unwrap(self).map(|stem| stem.blocks).unwrap_or_else(|shared| {
            // The blocks are in use, so the cache's lists do not change.
            shared.blocks.iter().for_each(|block| assert_eq!(shared.pool.table().retain(*block), Ok(false)));
            shared.blocks.clone()
        })
    }
}

impl std::fmt::Debug for Stem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.blocks.fmt(f)
    }
}
