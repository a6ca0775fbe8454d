//! The host tier as a second pool of a node, and hints and clearing between real nodes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use distkv_engine::node::ClearReport;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::name::{BlockHash, Chain, Salt};
use distkv_kv::rblock::KvDtype;
use distkv_kv::tiers::CacheTier;
use serde_json::json;

use super::recovery::{alone, next};
use crate::common::cluster::{Setup, model, prompt, until};

#[test]
fn a_request_larger_than_the_main_pool_runs_from_the_host_tier() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let expected = alone(&files, 2048, &[(1, 700)], 20).remove(0);
    for fabric in [FabricChoice::Shm, FabricChoice::Tcp] {
        let cluster = Setup { host_tier: 1024, ..Setup::new(fabric, KvDtype::F32, &[256]) }.start(&files);
        let mut stream = cluster.submit(prompt(1, 700), 20, false);
        assert_eq!((0..20).map_while(|_| next(&mut stream)).collect::<Vec<_>>(), expected);
        assert!(cluster.node.host_creditor_stats().rows.load(Ordering::Relaxed) > 0);
        assert_eq!((cluster.node.view().members(), cluster.node.stats().counters.recoveries), (0, 0));
        cluster.assert_all_returned();
        cluster.node.drain();
        until("the node to be drained", || cluster.node.view().drained());
        cluster.stop();
    }
}

#[test]
fn cached_blocks_are_advertised_until_any_node_clears_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let cluster = Setup { host_tier: 256, ..Setup::new(FabricChoice::Tcp, KvDtype::F32, &[256, 256]) }.start(&files);
    let node = &cluster.node;
    let lender = &cluster.lenders[0];
    until("the lender to adopt the engine's KV shape", || lender.lent_pool().is_some());
    let pools = [node.host_pool().unwrap().clone(), lender.lent_pool().unwrap()];
    let mut chain = Chain::new(BlockHash::root(b"model", Salt::NONE), 1);
    chain.extend(&[1]);
    let name = chain.names()[0];
    for clearer in [node.node(), lender.node()] {
        for pool in &pools {
            let mut cache = pool.cache();
            let block = cache.allocate().unwrap();
            assert!(cache.insert(name, block));
            cache.release(block);
        }
        let holders = || lender.directory().read().holders(name.segment);
        let expected = [(node.id(), CacheTier::Host), (lender.id(), CacheTier::Main)];
        until("both hints", || {
            expected.iter().all(|it| holders().iter().any(|hint| (hint.instance, hint.tier) == *it))
        });
        assert_eq!(clearer.clear_cache(Duration::from_secs(60)), ClearReport { cleared: 2, pending: Vec::new() });
        assert!(pools.iter().all(|pool| pool.cache().get(&name.hash).is_none()));
        until("the hints to be withdrawn", || holders().is_empty());
    }
    let clearer = node.node().clone();
    let instance = node.id();
    cluster.stop();
    assert!(
        clearer.clear_cache(Duration::from_secs(60)).pending.contains(&instance),
        "a stopped node confirms nothing"
    );
}
