//! Each kind of layer matches transformers when a request continues from a cached prefix, or loses a creditor.
//! Recurrent state also survives preemption.

use std::sync::atomic::Ordering;

use distkv_compute::device::tensor::DType;
use distkv_engine::node::Instance;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;

use crate::common::cluster::{Cluster, Setup, prompt, tokens, until};
use crate::common::golden::GoldenModel;
use crate::common::tiers::Tier;

const MODELS: [&str; 28] = [
    "apertus",
    "apertus1.5",
    "deepseek-v2",
    "deepseek-v2-lite",
    "deepseek-v3",
    "deepseek-v3.2",
    "deepseek-v4",
    "glm4-moe-lite",
    "glm5",
    "glm5-next",
    "granite-moe",
    "granite4",
    "granite4-h",
    "llama4-maverick",
    "llama4-scout",
    "minimax-m2",
    "mistral-large4",
    "mistral4",
    "nemotron-h",
    "nemotron3",
    "olmo2",
    "olmo3",
    "qwen3-next",
    "qwen3.5",
    "qwen3.5-moe",
    "qwen4",
    "qwen4-exp",
    "smollm3",
];

fn models() -> Vec<GoldenModel> {
    let mut models = crate::common::kinds_of_models();
    models.retain(|model| MODELS.contains(&&*model.name));
    assert_eq!(models.len(), if crate::common::is_long() { MODELS.len() } else { 10 });
    models
}

/// Checks the logits of the golden's last position, which follows its last greedy token.
fn assert_last_logits_match(model: &GoldenModel, cluster: &Cluster) {
    let last = model.positions.len() - 1;
    let logits = cluster.logits.lock().unwrap();
    let (_, row) = logits.iter().rfind(|(position, _)| *position == model.positions[last]).unwrap();
    let difference = model.difference(last, row);
    assert!(difference <= 1e-3, "{}: logits differ by {difference}", model.name);
}

/// Generates the golden's greedy tokens in two requests, of which the second finds its prefix in `tier`.
fn continue_from(tier: Tier) {
    const FIRST: usize = 40;
    for model in models() {
        let dir = tempfile::tempdir().unwrap();
        let files = model.open(dir.path(), DType::F32);
        // In the small pool, further index keys would evict the state's checkpoint, so the first request ends right after one.
        let has_both = files.config.has_state() && files.config.index_shape().is_some();
        let generated = if tier == Tier::Creditor && has_both { 17 } else { FIRST };
        let pool = if tier == Tier::Creditor { 64 } else { 1024 };
        // A planned move into the small pool could evict the checkpoint.
        let setup = Setup { move_blocks: 0, ..Setup::new(FabricChoice::Shm, KvDtype::F32, &[pool]) };
        let cluster = tier.add_to(setup, dir.path()).start(&files);
        assert_eq!(tokens(cluster.submit(model.prompt.clone(), generated, false)), model.greedy[..generated]);
        cluster.assert_all_returned();
        tier.demote(&cluster);

        let history = [&model.prompt, &model.greedy[..FIRST]].concat();
        let rest = &model.greedy[FIRST..];
        let found = tokens(cluster.submit(history, rest.len() + 1, false));
        assert_eq!(found[..rest.len()], *rest, "{}", model.name);
        assert_last_logits_match(&model, &cluster);
        cluster.assert_all_returned();
        let stats = cluster.node.stats();
        assert!(tier.hits(&stats.counters.cache) > 0, "{}: {:?}", model.name, stats.counters.cache);
        cluster.stop();
    }
}

#[test]
fn a_prefix_hit_in_the_local_pool_matches_transformers() {
    continue_from(Tier::Local);
}

#[test]
fn a_prefix_hit_in_the_host_tier_matches_transformers() {
    continue_from(Tier::Host);
}

#[test]
fn a_prefix_hit_on_disk_matches_transformers() {
    continue_from(Tier::Disk);
}

#[test]
fn a_prefix_hit_at_a_creditor_matches_transformers() {
    continue_from(Tier::Creditor);
}

#[test]
fn a_prefix_hit_at_a_peer_matches_transformers() {
    continue_from(Tier::Peer);
}

#[test]
fn a_request_that_loses_a_creditor_matches_transformers() {
    for model in models() {
        let dir = tempfile::tempdir().unwrap();
        let files = model.open(dir.path(), DType::F32);
        let setup = Setup { move_blocks: 0, ..Setup::new(FabricChoice::Shm, KvDtype::F32, &[64, 512, 512]) };
        let mut cluster = setup.start(&files);
        // The engine stops at its first logits while this lock is held, so the request cannot finish first.
        let logits = cluster.logits.clone();
        let paused = logits.lock().unwrap();
        let history = [&model.prompt, &model.greedy[..40]].concat();
        let rest = &model.greedy[40..];
        let stream = cluster.submit(history, rest.len() + 1, false);
        until("the prefill to end", || cluster.has_logits.load(Ordering::Acquire));
        // Another lender may hold only a loan that is still empty.
        let has_attended = |lender: &Instance| lender.creditor_stats().rows.load(Ordering::Relaxed) > 0;
        let victim = cluster.lenders.iter().position(has_attended).unwrap();
        cluster.lenders.remove(victim).vanish();
        drop(paused);

        assert_eq!(tokens(stream)[..rest.len()], *rest, "{}", model.name);
        assert_last_logits_match(&model, &cluster);
        cluster.assert_all_returned();
        assert!(cluster.node.stats().counters.recoveries > 0, "{}", model.name);
        cluster.stop();
    }
}

#[test]
fn preempted_requests_of_a_hybrid_model_continue_unchanged() {
    let model = GoldenModel::named("qwen3.5");
    let dir = tempfile::tempdir().unwrap();
    let files = model.open(dir.path(), DType::F32);
    let run = |pool: usize| {
        let setup = Setup { batch_invariant: true, ..Setup::new(FabricChoice::Shm, KvDtype::F32, &[pool]) };
        let cluster = setup.start(&files);
        // The engine waits for this lock, so all requests arrive before the first has ended.
        let paused = cluster.logits.lock().unwrap();
        let streams: Vec<_> = (0..8).map(|seed| cluster.submit(prompt(seed, 20 + seed as usize), 200, false)).collect();
        drop(paused);
        let outputs: Vec<_> = streams.into_iter().map(tokens).collect();
        cluster.assert_all_returned();
        let preemptions = cluster.node.stats().counters.preemptions;
        cluster.stop();
        (outputs, preemptions)
    };
    let (expected, none) = run(16384);
    let (found, some) = run(768);
    assert_eq!(found, expected);
    assert!(none == 0 && some > 0, "{none} and {some} preemptions");
}
