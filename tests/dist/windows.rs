//! Prefix hits for models with sliding-window layers, from every kind of memory.

use distkv::device::tensor::DType;
use distkv::kv::rblock::KvDtype;
use distkv::kv::table::BlockRef;
use distkv::kv::tiers::CacheStats;
use distkv::model::load::ModelFiles;
use distkv::node::transports::FabricChoice;

use crate::common::cluster::{Cluster, Setup, prompt, tokens, until};
use crate::common::golden::GoldenModel;

/// Between them, they pack narrow full-attention layers and narrow window layers, share KV, and have attention sinks.
const MODELS: [&str; 4] = ["gemma3", "gemma4-moe", "gemma4-e", "gpt-oss"];

fn for_each_model(check: impl Fn(&str, &ModelFiles)) {
    for golden in GoldenModel::all().iter().filter(|model| MODELS.contains(&&*model.name)) {
        let dir = tempfile::tempdir().unwrap();
        let mut files = golden.open(dir.path(), DType::F32);
        files.config.max_positions = 4096;
        assert!(files.config.layer_groups().windows().groups > 0);
        check(&golden.name, &files);
    }
}

/// Runs a first turn of `length` tokens, then `between`, then a second turn. Checks that turn's logits against a node
/// without cached blocks, and returns its cache hits.
fn second_turn(files: &ModelFiles, setup: Setup, length: usize, between: impl Fn(&Cluster)) -> CacheStats {
    let cluster = setup.start(files);
    let mut history = prompt(1, length);
    history.extend(tokens(cluster.submit(history.clone(), 30, false)));
    history.extend(prompt(2, 20));
    cluster.assert_all_returned();
    between(&cluster);
    cluster.logits.lock().unwrap().clear();
    let found = tokens(cluster.submit(history.clone(), 30, false));
    cluster.assert_all_returned();

    let reference = Setup::new(FabricChoice::Shm, KvDtype::F32, &[1024]).start(files);
    assert_eq!(found, tokens(reference.submit(history, 30, false)));
    assert!(super::difference(&reference.logits, &cluster.logits) < 1e-4);
    let stats = cluster.node.stats();
    assert_eq!(stats.cached_tokens, (length as u64 + 29) / 16 * 16, "{:?}", stats.cache);
    reference.stop();
    cluster.stop();
    stats.cache
}

/// Waits until the main pool has been written back, and empties it.
fn evict(cluster: &Cluster) {
    let pool = cluster.node.pool().unwrap();
    until("write-back", || pool.cache().spare() == pool.blocks() as usize);
    pool.cache().clear();
}

#[test]
fn a_follow_up_continues_from_the_local_pool() {
    for_each_model(|name, files| {
        let hits = second_turn(files, Setup::new(FabricChoice::Shm, KvDtype::F32, &[512]), 400, |_| {});
        assert_eq!(hits.local.tokens, 416, "{name}");
    });
}

#[test]
fn a_follow_up_loads_its_window_from_the_host_tier() {
    for_each_model(|name, files| {
        let setup = Setup { host_tier: 16384, ..Setup::new(FabricChoice::Shm, KvDtype::F32, &[512]) };
        let hits = second_turn(files, setup, 400, evict);
        assert_eq!((hits.host.tokens, hits.host.operations), (416, 2), "{name}");
    });
}

#[test]
fn a_follow_up_pins_full_attention_blocks_at_a_creditor() {
    for_each_model(|name, files| {
        let hits = second_turn(files, Setup::new(FabricChoice::Tcp, KvDtype::F32, &[384, 1024]), 600, |_| {});
        assert!(hits.pinned.tokens >= 600 - 384, "{name}: {hits:?}");
    });
}

#[test]
fn a_follow_up_fetches_its_window_from_a_peer() {
    let written_to_lender = |cluster: &Cluster| {
        evict(cluster);
        let lender = &cluster.lenders[0];
        let pool = lender.lent_pool().unwrap();
        until("the lender to store the blocks", || pool.table().counts().used == 0);
        let block = |index| Some(BlockRef { index, generation: pool.table().entry(index)?.generation });
        for name in (0..pool.blocks()).filter_map(|index| pool.cache().name_of(block(index)?)) {
            let hints = || cluster.node.directory().read().holders(name.segment);
            until("hints", || hints().iter().any(|hint| hint.instance == lender.instance()));
        }
    };
    for_each_model(|name, files| {
        let hits =
            second_turn(files, Setup::new(FabricChoice::Shm, KvDtype::F32, &[512, 16384]), 400, written_to_lender);
        assert!(hits.local.tokens == 0 && hits.peer.operations > 0, "{name}: {hits:?}");
    });
}
