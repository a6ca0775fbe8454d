//! The threads that copy blocks within a node: between its pools, its staging ring and its disk.

use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, Once, Weak};

use distkv_cluster::transfer::Place;
use distkv_kv::copy::{BlockCopier, Direction, HostBlocks};
use distkv_kv::error::MemoryError;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::BlockIndex;
use distkv_kv::tiers::{Load, Source};

use super::{BlockCopy, Shared, lock};

/// Executes the copies of `queue` until the service stops.
pub(super) fn run(shared: &Arc<Shared>, queue: &Mutex<Receiver<BlockCopy>>) {
    // The copiers of the pools that are on a GPU or span several ranks.
    let mut device_copiers = Vec::new();
    for copy in std::iter::from_fn(|| lock(queue).recv().ok()) {
        let id = copy.id;
        let blocks = copy.blocks;
        let owner = shared.clone();
        let report = move |copied: Vec<bool>| owner.apply(|transfers, now| transfers.handle_copied(now, id, &copied));
        match (&copy.from, &copy.to, &shared.disk) {
            (Place::Disk(names), Place::Pool(_, to), Some(disk)) => {
                let blocks = names.iter().copied().zip(to.iter().copied()).collect();
                disk.load(
                    Load { ticket: id, source: Source::Disk, blocks },
                    Box::new(move |loaded| report(loaded.found)),
                );
            }
            (Place::Disk(names), &Place::Slot(slot, ref to), Some(disk)) => {
                match check(shared.staging.blocks(slot, &copy.shape, None)) {
                    Some(into) => {
                        disk.read(copy.shape, names.iter().copied().zip(to.clone()).collect(), into, Box::new(report))
                    }
                    None => report(vec![false; blocks]),
                }
            }
            (Place::Disk(_), ..) => report(vec![false; blocks]),
            _ => report(vec![check(copy_in_memory(shared, &copy, &mut device_copiers)).is_some(); blocks]),
        }
    }
}

/// The `(pool block, host block)` pairs of a copy between `pool` and `host`, as a [`BlockCopier`] takes them.
pub fn pairs(pool: &Place, host: &Place) -> Vec<(BlockIndex, BlockIndex)> {
    let indices = |place: &Place| match place {
        Place::Pool(_, blocks) => blocks.iter().map(|block| block.index).collect(),
        Place::Slot(_, positions) => positions.clone(),
        Place::Disk(_) => panic!("the disk tier copies its blocks itself"),
    };
    indices(pool).into_iter().zip(indices(host)).collect()
}

fn copy_in_memory(
    shared: &Shared,
    BlockCopy { from, to, shape, layer, .. }: &BlockCopy,
    device_copiers: &mut Vec<(Weak<KvPool>, Box<dyn BlockCopier>)>,
) -> Result<(), MemoryError> {
    let is_host = |place: &Place| !matches!(place, Place::Pool(pool, _) if pool.on_host().is_none());
    let (direction, pool, other): (_, &Arc<KvPool>, _) = match (from, to) {
        (_, Place::Pool(pool, _)) if is_host(from) => (Direction::IntoPool, pool, from),
        (Place::Pool(pool, _), _) if is_host(to) => (Direction::OutOfPool, pool, to),
        _ => return Err(MemoryError::Unsupported("a copy within GPU memory")),
    };
    let host = match other {
        Place::Slot(slot, _) => shared.staging.blocks(*slot, shape, *layer)?,
        Place::Pool(pool, _) => HostBlocks::of_pool(pool),
        Place::Disk(_) => unreachable!("the disk tier copies its blocks itself"),
    };
    let pairs = pairs(if direction == Direction::IntoPool { to } else { from }, other);
    let is_device = pool.on_host().is_none();
    device_copiers.retain(|(pool, _)| pool.strong_count() > 0);
    let known = device_copiers.iter().position(|(known, _)| known.as_ptr() == Arc::as_ptr(pool));
    let mut copier = known.map_or_else(|| pool.copier(), |at| Ok(device_copiers.swap_remove(at).1))?;
    // After an error the copier is dropped, which waits for whatever it has started.
    let copy = copier.start(direction, &host, &pairs)?;
    copier.wait(copy)?;
    if is_device {
        device_copiers.push((Arc::downgrade(pool), copier));
    }
    Ok(())
}

/// Logs the first failure to copy blocks.
fn check<T>(result: Result<T, impl std::fmt::Display>) -> Option<T> {
    static WARNED: Once = Once::new();
    let warn = |error| {
        WARNED.call_once(|| tracing::warn!(%error, "cannot copy cached blocks; they will be recomputed instead"))
    };
    result.map_err(warn).ok()
}
