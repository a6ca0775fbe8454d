//! Executes the copies of loads from the host tier. Unlike other transfers, they are started by the engine thread, so
//! that a step can begin before its load has finished and wait for it layer by layer.

use std::collections::VecDeque;

use distkv_kv::copy::{BlockCopier, Direction, HostBlocks};
use distkv_kv::error::MemoryError;
use distkv_kv::pool::KvPool;
use distkv_kv::tiers::{Load, Loaded};

use crate::transfer::{BlockCopy, Place, TransferService, pairs};

struct Copying {
    copy: BlockCopy,
    /// The copier's number for it.
    number: u64,
    /// `None` if the load was reported when it started.
    result: Option<Loaded>,
}

pub(super) struct HostLoads {
    service: TransferService,
    copier: Box<dyn BlockCopier>,
    copies: VecDeque<Copying>,
}

impl HostLoads {
    pub fn new(main: &KvPool, service: TransferService) -> Result<Self, MemoryError> {
        Ok(Self { service, copier: main.copier()?, copies: VecDeque::new() })
    }

    pub fn is_busy(&self) -> bool {
        !self.copies.is_empty()
    }

    /// Starts a load. With `overlap`, and if the host tier has all its blocks, the result is returned at once, and
    /// [`order_step`](Self::order_step) must precede each step. Otherwise [`poll`](Self::poll) returns it.
    pub fn start(&mut self, load: Load, overlap: bool) -> Result<Option<Loaded>, MemoryError> {
        let ticket = load.ticket;
        let wanted = load.blocks.clone();
        // The transfer references its sources, so the blocks that it will find are known from the start.
        let Some(copy) = self.service.load(load, Box::new(drop)) else {
            return Ok(Some(Loaded { ticket, found: vec![false; wanted.len()] }));
        };
        let (Place::Pool(host, _), Place::Pool(_, to)) = (&copy.from, &copy.to) else { unreachable!("both are pools") };
        let mut copied = to.iter().peekable();
        let loaded =
            Loaded { ticket, found: wanted.iter().map(|(_, block)| copied.next_if_eq(&block).is_some()).collect() };
        let number =
            self.copier.start(Direction::IntoPool, &HostBlocks::of_pool(host), &pairs(&copy.to, &copy.from))?;
        // After a miss, the scheduler may cache the blocks that it has, and look the prompt up again.
        let (early, result) =
            if overlap && !loaded.found.contains(&false) { (Some(loaded), None) } else { (None, Some(loaded)) };
        self.copies.push_back(Copying { copy, number, result });
        Ok(early)
    }

    /// Returns the result of the next finished load that has not been reported.
    pub fn poll(&mut self) -> Result<Option<Loaded>, MemoryError> {
        while self.copies.front().map_or(Ok(false), |oldest| self.copier.is_finished(oldest.number))?
            && let Some(Copying { copy, result, .. }) = self.copies.pop_front()
        {
            self.service.finish_copy(&copy);
            if result.is_some() {
                return Ok(result);
            }
        }
        Ok(None)
    }

    /// Orders the next step after the loads that were reported early.
    pub fn order_step(&mut self) -> Result<(), MemoryError> {
        match self.last_reported() {
            Some(copy) if !self.copier.overlap_with_next_step(copy)? => self.copier.wait(copy),
            _ => Ok(()),
        }
    }

    /// Waits for the loads that were reported early.
    pub fn wait(&mut self) -> Result<(), MemoryError> {
        self.last_reported().map_or(Ok(()), |copy| self.copier.wait(copy))
    }

    /// Copies finish in order, so the last one stands for all.
    fn last_reported(&self) -> Option<u64> {
        self.copies.iter().rev().find(|copying| copying.result.is_none()).map(|copying| copying.number)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use distkv_cluster::control::directory::Directory;
    use distkv_kv::name::{BlockHash, Chain, Salt};
    use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};
    use distkv_kv::tiers::Source;

    use super::*;
    use crate::transfer::ServiceParts;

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
        let instance = InstanceId(1);
        let pools = vec![main.clone(), host.clone()];
        let parts = ServiceParts {
            instance,
            transports: Vec::new(),
            pools: Arc::new(move || pools.clone()),
            loans: Vec::new(),
            disk: None,
            directory: Directory::new(instance),
            lend: 0.0,
            deadline: Duration::from_secs(60),
        };
        let mut loads = HostLoads::new(&main, TransferService::start(parts).unwrap()).unwrap();
        for (overlap, first) in [(false, 1), (true, 0), (true, 1)] {
            let blocks: Vec<_> =
                chain.names()[first..].iter().map(|name| (*name, main.cache().allocate().unwrap())).collect();
            let early = loads.start(Load { ticket: 3, source: Source::Host, blocks: blocks.clone() }, overlap).unwrap();
            assert_eq!((early.is_some(), host.table().counts().used), (overlap && first == 1, 1));
            loads.order_step().unwrap();
            let results: Vec<_> = early.into_iter().chain(loads.poll().unwrap()).collect();
            assert_eq!(results, [Loaded { ticket: 3, found: [false, true][first..].to_vec() }]);
            let mut bytes = [0; 32];
            main.memory().read(main.offset(1, blocks[1 - first].1.index), &mut bytes).unwrap();
            assert_eq!((bytes, loads.is_busy(), host.table().counts().cached), ([7; 32], false, 1));
        }
        assert_eq!(main.table().counts().used, 4);
    }
}
