//! Prefix hits for models with sliding-window layers, from every kind of memory.

use distkv_compute::device::tensor::DType;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_kv::tiers::CacheStats;
use distkv_model::load::ModelFiles;

use crate::common::cluster::{Setup, prompt, tokens};
use crate::common::golden::GoldenModel;
use crate::common::tiers::Tier;

/// Between them, they pack narrow full-attention layers and narrow window layers, share KV, and have attention sinks
/// and chunks.
const MODELS: [&str; 5] = ["gemma3", "gemma4-moe", "gemma4-e", "gpt-oss", "llama4-scout"];

fn for_each_model(check: impl Fn(&str, &ModelFiles)) {
    for golden in GoldenModel::all().iter().filter(|model| MODELS.contains(&&*model.name)) {
        let dir = tempfile::tempdir().unwrap();
        let mut files = golden.open(dir.path(), DType::F32);
        files.config.max_positions = 4096;
        assert!(files.config.layer_groups().windows().groups > 0);
        check(&golden.name, &files);
    }
}

/// Runs a first turn of `length` tokens, then a second turn with its prefix in `tier`. Checks that turn's logits against
/// a node without cached blocks, and returns its cache hits.
fn second_turn(files: &ModelFiles, setup: Setup, length: usize, tier: Tier) -> CacheStats {
    let dir = tempfile::tempdir().unwrap();
    let cluster = tier.add_to(setup, dir.path()).start(files);
    let mut history = prompt(1, length);
    history.extend(tokens(cluster.submit(history.clone(), 30, false)));
    history.extend(prompt(2, 20));
    cluster.assert_all_returned();
    tier.demote(&cluster);
    cluster.logits.lock().unwrap().clear();
    let found = tokens(cluster.submit(history.clone(), 30, false));
    cluster.assert_all_returned();

    let reference = Setup::new(FabricChoice::Shm, KvDtype::F32, &[1024]).start(files);
    assert_eq!(found, tokens(reference.submit(history, 30, false)));
    assert!(super::difference(&reference.logits, &cluster.logits) < 1e-4);
    let stats = cluster.node.stats();
    assert_eq!(stats.counters.cached_tokens, (length as u64 + 29) / 16 * 16, "{:?}", stats.counters.cache);
    reference.stop();
    cluster.stop();
    stats.counters.cache
}

#[test]
fn a_follow_up_continues_from_the_local_pool() {
    for_each_model(|name, files| {
        let hits = second_turn(files, Setup::new(FabricChoice::Shm, KvDtype::F32, &[512]), 400, Tier::Local);
        assert_eq!(hits.local.tokens, 416, "{name}");
    });
}

#[test]
fn a_follow_up_loads_its_window_from_the_host_tier() {
    for_each_model(|name, files| {
        let hits = second_turn(files, Setup::new(FabricChoice::Shm, KvDtype::F32, &[512]), 400, Tier::Host);
        assert_eq!((hits.host.tokens, hits.host.operations), (416, 2), "{name}");
    });
}

#[test]
fn a_follow_up_pins_full_attention_blocks_at_a_creditor() {
    for_each_model(|name, files| {
        let hits = second_turn(files, Setup::new(FabricChoice::Tcp, KvDtype::F32, &[384]), 600, Tier::Creditor);
        assert!(hits.pinned.tokens >= 600 - 384, "{name}: {hits:?}");
    });
}

#[test]
fn a_follow_up_fetches_its_window_from_a_peer() {
    for_each_model(|name, files| {
        let hits = second_turn(files, Setup::new(FabricChoice::Shm, KvDtype::F32, &[512]), 400, Tier::Peer);
        assert!(hits.local.tokens == 0 && hits.peer.operations > 0, "{name}: {hits:?}");
    });
}
