//! Pools that hold other KV shapes, with real bytes.

use std::sync::Arc;
use std::time::Duration;

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape, LoanId};
use distkv_kv::table::BlockRef;
use proptest::prelude::*;

use super::network::{NodeSpec, World};
use super::{cache, context, shape, wanted};
use crate::control::controller::Input;
use crate::control::guests::SURVEY_REUSES;
use crate::control::message::Refusal;
use crate::control::rmanager::{Grant, PoolSource, RManager};
use crate::control::row::Tier;

const DEBTOR: InstanceId = InstanceId(1);
const NOW: Duration = Duration::ZERO;

/// The owner's shape, and two guests'.
fn shapes() -> [KvShape; 3] {
    [shape(4), KvShape { head_dim: 12, ..shape(6) }, KvShape { dtype: KvDtype::Fp8, ..shape(3) }]
}

fn hosting(blocks: u32, lend: f64) -> (RManager, Arc<KvPool>) {
    let pool = Arc::new(KvPool::new(shapes()[0], blocks).unwrap());
    let mut manager = RManager::new(PoolSource::Pool(pool.clone()), lend, Duration::from_secs(1));
    assert!(shapes()[1..].iter().all(|shape| manager.host(shape, Tier::Host)));
    (manager, pool)
}

fn fill(pool: &KvPool, block: BlockRef, byte: u8) {
    let bytes = vec![byte; pool.shape().layer_bytes()];
    (0..pool.shape().layers as usize).for_each(|layer| pool.write(pool.offset(layer, block.index), &bytes).unwrap());
}

fn bytes(pool: &KvPool, block: BlockRef) -> Vec<u8> {
    let mut bytes = vec![0; pool.shape().block_bytes()];
    for (layer, part) in bytes.chunks_mut(pool.shape().layer_bytes()).enumerate() {
        pool.memory().read(pool.offset(layer, block.index), part).unwrap();
    }
    bytes
}

fn blocks_of(manager: &RManager, grant: &Grant) -> (Arc<KvPool>, Vec<BlockRef>) {
    let record = manager.lent_pool().loan(grant.loan).unwrap();
    (record.pool.clone(), record.blocks.clone())
}

/// Lets as many ticks pass as a survey may be reused for.
fn settle_survey(manager: &mut RManager) {
    for _ in 0..=SURVEY_REUSES {
        manager.refresh_survey();
    }
}

/// A loan, or else the owner, with its blocks and the byte that fills them.
type Holder = (Option<Grant>, Arc<KvPool>, Vec<BlockRef>, u8);

proptest! {
    /// Each holder fills its blocks with a byte of its own: odd in the owner's shape, and even in a guest's.
    #[test]
    fn no_shape_overwrites_another_and_the_owner_never_sees_a_guests_bytes(
        blocks in 30..150u32,
        lend in 0.3..=1.0f64,
        operations in prop::collection::vec((0..7usize, 1..40u32), 1..100),
    ) {
        let (mut manager, owner) = hosting(blocks, lend);
        let mut holders: Vec<Holder> = Vec::new();
        for ((operation, count), step) in operations.into_iter().zip(1..) {
            let taken = match operation {
                0..3 => {
                    settle_survey(&mut manager);
                    let (shape, lendable) = (shapes()[operation], manager.lendable(&shapes()[operation]));
                    let grant = manager.reserve(NOW, DEBTOR, 1, count, &shape).ok();
                    prop_assert_eq!(grant.is_some(), count <= lendable, "{} of {}", count, lendable);
                    grant.map(|grant| (blocks_of(&manager, &grant), Some(grant)))
                }
                3 => Some(((owner.clone(), (0..count / 4).map_while(|_| owner.cache().allocate()).collect()), None)),
                4 => {
                    manager.release_idle(None, count);
                    None
                }
                _ => {
                    match (!holders.is_empty()).then(|| holders.swap_remove(count as usize % holders.len())) {
                        Some((Some(grant), ..)) => prop_assert!(manager.repay(DEBTOR, grant.loan, grant.epoch)),
                        Some((None, _, blocks, _)) => blocks.into_iter().for_each(|it| owner.cache().release(it)),
                        None => {}
                    }
                    None
                }
            };
            if let Some(((pool, blocks), grant)) = taken {
                let byte = 2 * step + u8::from(!pool.is_guest());
                for &block in &blocks {
                    prop_assert!(pool.is_guest() || bytes(&pool, block).iter().all(|it| *it == 0 || it % 2 == 1));
                    fill(&pool, block, byte);
                }
                holders.push((grant, pool, blocks, byte));
            }
            for (_, pool, blocks, byte) in &holders {
                prop_assert!(blocks.iter().all(|block| bytes(pool, *block).iter().all(|it| it == byte)));
            }
            prop_assert_eq!(manager.guests().audit(&owner).map(|taken| taken.len() as u32), Ok(manager.guests().taken()));
            prop_assert!(manager.withheld() <= manager.lend_cap() && owner.lent() == manager.lent());
            prop_assert!(manager.pools().all(|pool| pool.table().check_invariants().is_ok()));
        }
    }
}

#[test]
fn each_shape_can_have_all_that_its_row_promises_once_the_others_are_idle() {
    let (mut manager, owner) = hosting(200, 0.5);
    cache(&owner, &context(1, 200));
    for row in [manager.guest_rows(Tier::Host), manager.guest_rows(Tier::Host)].concat() {
        let shape = row.shape;
        let most = row.usage.lend_cap;
        assert!(most as usize * shape.block_bytes() >= 85 * owner.shape().block_bytes(), "{row:?}");
        assert_eq!(manager.reserve(NOW, DEBTOR, 1, most + 1, &shape), Err(Refusal::LendCap));
        let grant = manager.reserve(NOW, DEBTOR, 1, most, &shape).unwrap();
        assert!(manager.repay(DEBTOR, grant.loan, grant.epoch));
        assert_eq!((manager.lent(), manager.free()), (0, 200));
    }
    assert!(manager.reserve(NOW, DEBTOR, 1, 100, owner.shape()).is_ok());
}

#[test]
fn a_guests_cache_can_be_pinned_until_its_slab_returns_to_the_owner() {
    let (mut manager, _) = hosting(100, 0.5);
    let shape = shapes()[1];
    let names = context(1, 3);
    let grant = manager.reserve(NOW, DEBTOR, 1, 3, &shape).unwrap();
    let (pool, blocks) = blocks_of(&manager, &grant);
    for (block, name) in blocks.iter().zip(&names) {
        pool.cache().insert(*name, pool.table().publish(block.index, grant.loan).unwrap());
    }
    assert_eq!(manager.release_idle(None, u32::MAX), 0, "the slab is lent");
    assert!(manager.repay(DEBTOR, grant.loan, grant.epoch));
    assert_eq!(manager.pin(NOW, DEBTOR, 2, &wanted(&names), &shapes()[2]), None);
    let pinned = manager.pin(NOW, DEBTOR, 2, &wanted(&names), &shape).unwrap();
    assert_eq!((pinned.blocks.len(), manager.release_idle(None, u32::MAX)), (3, 0));
    assert!(manager.repay(DEBTOR, pinned.loan, pinned.epoch) && manager.release_idle(None, u32::MAX) > 0);
    assert_eq!((manager.pin(NOW, DEBTOR, 3, &wanted(&names), &shape), manager.withheld()), (None, 0));
}

#[test]
fn a_shape_that_a_gpu_cannot_attend_to_is_listed_without_memory() {
    let (mut manager, _) = hosting(100, 0.5);
    let wide = KvShape { dtype: KvDtype::F32, ..shape(2) };
    assert!(manager.host(&wide, Tier::Device));
    manager.lent_pool().reject(&shapes()[1]);
    let totals = Vec::from_iter(manager.guest_rows(Tier::Device).iter().map(|row| row.usage.total > 0));
    assert_eq!(totals, [false, true, false]);
    for shape in [wide, shapes()[1]] {
        assert_eq!(manager.reserve(NOW, DEBTOR, 1, 1, &shape), Err(Refusal::Shape));
    }
}

/// An engine for each number of layers, which stands for its model. The last has the flag `is_isolated`.
fn models(layers: &[u32], is_isolated: bool) -> World {
    let mut world = World::new(1);
    for (index, &layers_of_node) in layers.iter().enumerate() {
        let spec = NodeSpec::new(&format!("node-{index}"), &["node-0"][..index.min(1)], 80);
        world.start(NodeSpec { layers: layers_of_node, is_isolated: is_isolated && index + 1 == layers.len(), ..spec });
    }
    world.run_for(Duration::from_secs(1));
    world
}

#[test]
fn engines_of_different_models_lend_to_each_other_unless_one_is_isolated() {
    for is_isolated in [false, true] {
        let mut world = models(&[2, 3], is_isolated);
        for node in 0..2 {
            world.input(node, Input::Borrow { request: 1, blocks: 10, avoid: &[], only: None, host_tiers: false });
        }
        world.run_for(Duration::from_millis(500));
        assert!(world.nodes.iter().all(|node| node.loans.contains_key(&1) != is_isolated), "{}", world.log);
        assert!(world.nodes.iter().all(|node| (node.control.slack().cap == 0) == is_isolated));
    }
}

#[test]
fn a_memory_only_node_divides_its_cache_among_the_shapes_and_lends_to_all_at_once() {
    let mut world = models(&[2, 3, 5], false);
    world.start(NodeSpec { lender: true, lend: 1.0, ..NodeSpec::new("lender", &["node-0"], 900) });
    world.run_for(Duration::from_secs(3));
    let bytes = |pool: Arc<KvPool>| pool.obtainable() * pool.shape().block_bytes();
    let parts = Vec::from_iter(world.nodes[3].control.pools().map(bytes));
    let third = 300 * shape(2).block_bytes();
    assert!(parts.len() == 3 && parts.iter().all(|part| (third * 3 / 4..third * 5 / 4).contains(part)), "{parts:?}");
    // The second loan is larger than its shape's share.
    let only = Some(world.nodes[3].instance);
    for (node, blocks) in [(0, 50), (1, 300), (2, 20)] {
        world.input(node, Input::Borrow { request: 1, blocks, avoid: &[], only, host_tiers: false });
        world.run_for(Duration::from_millis(500));
        assert_eq!(world.nodes[node].control.debts().borrowed(), blocks);
    }
}

/// A drain does not wait for a share once the row lists its shape.
#[test]
fn the_first_row_of_a_memory_only_node_that_lists_a_shape_has_a_share_for_it() {
    let mut world = models(&[2], false);
    let lender = world.start(NodeSpec { lender: true, lend: 1.0, ..NodeSpec::new("lender", &["node-0"], 900) });
    world.run_for(Duration::from_secs(1));
    let engine = world.start(NodeSpec { layers: 3, ..NodeSpec::new("other", &["node-0"], 80) });
    let guest = (0..1000).find_map(|_| {
        world.run_for(Duration::from_millis(1));
        let row = world.nodes[engine].control.ledger().get(world.nodes[lender].instance)?;
        row.others.guests.first().copied()
    });
    assert!(guest.unwrap().spare > 0, "{guest:?}");
}

#[test]
fn a_refusal_while_the_owner_briefly_uses_its_pool_does_not_hide_that_memory_afterwards() {
    let (mut manager, owner) = hosting(60, 1.0);
    let guest = shapes()[1];
    manager.refresh_survey();
    let lendable = manager.lendable(&guest);
    let used = owner.cache().reserve(60, LoanId(999)).unwrap();
    assert_eq!(manager.reserve(NOW, DEBTOR, 1, 1, &guest).err(), Some(Refusal::NoRoom));
    used.into_iter().for_each(|block| owner.cache().release(block));
    manager.refresh_survey();
    assert!(lendable > 0 && manager.lendable(&guest) == lendable);
}

#[test]
fn an_offer_is_corrected_when_the_owner_uses_other_blocks_but_equally_many() {
    let (mut manager, owner) = hosting(240, 1.0);
    let guest = shapes()[1];
    let hold = |is_held: fn(u32) -> bool| {
        let all = owner.cache().reserve(240, LoanId(999)).unwrap();
        let (held, others): (Vec<_>, Vec<_>) = all.into_iter().partition(|block| is_held(block.index));
        others.into_iter().for_each(|block| owner.cache().release(block));
        held
    };
    let adjacent = hold(|index| index < 120);
    manager.refresh_survey();
    let offered = manager.lendable(&guest);
    adjacent.into_iter().for_each(|block| owner.cache().release(block));
    // No slab is free any more.
    hold(|index| index % 2 == 0);
    settle_survey(&mut manager);
    assert!(offered > 0 && manager.lendable(&guest) == 0, "{offered}, then {}", manager.lendable(&guest));
}
