//! Loads cached blocks from the host tier into the main pool.
//!
//! This runs on the engine thread, unlike other loads, so that a step can start before its load has finished and wait
//! for it layer by layer.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::kv::copy::{BlockCopier, Direction, HostBlocks};
use crate::kv::pool::KvPool;
use crate::kv::table::BlockRef;
use crate::kv::tiers::{Load, Loaded};

struct Transfer {
    copy: u64,
    /// References to `(destination, source)`, held until the copy has finished.
    blocks: Vec<(BlockRef, BlockRef)>,
    /// `None` once the load has been reported early.
    result: Option<Loaded>,
}

pub(super) struct HostLoads {
    main: Arc<KvPool>,
    host: Arc<KvPool>,
    copier: Box<dyn BlockCopier>,
    transfers: VecDeque<Transfer>,
}

impl HostLoads {
    pub fn new(main: Arc<KvPool>, host: Arc<KvPool>) -> Result<Self, String> {
        Ok(Self { copier: main.copier()?, main, host, transfers: VecDeque::new() })
    }

    pub fn is_busy(&self) -> bool {
        !self.transfers.is_empty()
    }

    /// Starts a load. With `overlap` its result is returned at once, and [`order_step`](Self::order_step) must precede
    /// each step. Otherwise [`poll`](Self::poll) returns it.
    pub fn start(&mut self, load: Load, overlap: bool) -> Result<Option<Loaded>, String> {
        let mut cache = self.host.cache();
        let sources: Vec<_> = load.blocks.iter().map(|(name, _)| cache.pin(&name.hash)).collect();
        drop(cache);
        let loaded = Loaded { ticket: load.ticket, found: sources.iter().map(Option::is_some).collect() };
        let blocks: Vec<_> = load.blocks.iter().zip(sources).filter_map(|((_, to), from)| Some((*to, from?))).collect();
        if blocks.is_empty() {
            return Ok(Some(loaded));
        }
        let mut cache = self.main.cache();
        blocks.iter().for_each(|(destination, _)| assert!(cache.retain(*destination), "a load references its blocks"));
        drop(cache);
        let pairs: Vec<_> = blocks.iter().map(|(destination, source)| (destination.index, source.index)).collect();
        let copy = self.copier.start(Direction::IntoPool, &HostBlocks::of_pool(&self.host), &pairs)?;
        let (early, result) = if overlap { (Some(loaded), None) } else { (None, Some(loaded)) };
        self.transfers.push_back(Transfer { copy, blocks, result });
        Ok(early)
    }

    /// Returns the result of the next finished load that has not been reported.
    pub fn poll(&mut self) -> Result<Option<Loaded>, String> {
        while let Some(transfer) = self.transfers.front() {
            if !self.copier.is_finished(transfer.copy)? {
                break;
            }
            let Some(Transfer { blocks, result, .. }) = self.transfers.pop_front() else { break };
            let mut cache = self.main.cache();
            blocks.iter().rev().for_each(|(destination, _)| cache.release(*destination));
            drop(cache);
            let mut cache = self.host.cache();
            blocks.iter().for_each(|(_, source)| cache.release_duplicate(*source));
            if result.is_some() {
                return Ok(result);
            }
        }
        Ok(None)
    }

    /// Orders the next step after the loads that were reported early.
    pub fn order_step(&mut self) -> Result<(), String> {
        match self.last_reported() {
            Some(copy) if !self.copier.overlap_with_next_step(copy)? => self.copier.wait(copy),
            _ => Ok(()),
        }
    }

    /// Waits for the loads that were reported early.
    pub fn wait(&mut self) -> Result<(), String> {
        self.last_reported().map_or(Ok(()), |copy| self.copier.wait(copy))
    }

    /// Copies finish in order, so the last one stands for all.
    fn last_reported(&self) -> Option<u64> {
        self.transfers.iter().rev().find(|transfer| transfer.result.is_none()).map(|transfer| transfer.copy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::name::{BlockHash, Chain, Salt};
    use crate::kv::rblock::{KvDtype, KvShape};
    use crate::kv::tiers::Source;

    #[test]
    fn a_load_copies_what_the_host_tier_has_and_returns_its_references() {
        let shape = KvShape { layers: 2, kv_heads: 1, head_dim: 4, block_tokens: 1, dtype: KvDtype::F32 };
        let [main, host] = [4, 8].map(|blocks| Arc::new(KvPool::new(shape, blocks).unwrap()));
        let mut chain = Chain::new(BlockHash::root(b"model", Salt::NONE), 1);
        chain.extend(&[1, 2]);
        let source = host.cache().allocate().unwrap();
        host.write(host.offset(1, source.index), &[7; 32]).unwrap();
        host.cache().insert(chain.names()[1], source);
        host.cache().release(source);
        let mut loads = HostLoads::new(main.clone(), host.clone()).unwrap();
        for overlap in [false, true] {
            let blocks: Vec<_> = chain.names().iter().map(|name| (*name, main.cache().allocate().unwrap())).collect();
            let early = loads.start(Load { ticket: 3, source: Source::Host, blocks: blocks.clone() }, overlap).unwrap();
            assert_eq!((early.is_some(), host.table().counts().used), (overlap, 1));
            loads.order_step().unwrap();
            let results: Vec<_> = early.into_iter().chain(loads.poll().unwrap()).collect();
            assert_eq!(results, [Loaded { ticket: 3, found: vec![false, true] }]);
            let mut bytes = [0; 32];
            main.memory().read(main.offset(1, blocks[1].1.index), &mut bytes).unwrap();
            assert_eq!((bytes, loads.is_busy(), host.table().counts().cached), ([7; 32], false, 1));
        }
        assert_eq!(main.table().counts().used, 4);
    }
}
