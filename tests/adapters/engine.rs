//! Adapters together with the features of an engine.

use std::sync::Arc;

use distkv_compute::device::adapters::AdapterLimits;
use distkv_compute::device::tensor::DType;
use distkv_engine::engine::{EngineOutput, EngineRequest, EngineStream};
use distkv_engine::node::transports::FabricChoice;
use distkv_engine::updates::UpdateConfig;
use distkv_kv::rblock::KvDtype;
use distkv_model::adapter::AdapterReader;
use distkv_model::load::{self, ModelFiles};
use distkv_model::synth::{Scaling, synth_fp8_to, synth_int4_to};
use distkv_schedule::interface::{SharePrompts, SplitSteps};
use futures_util::FutureExt;

use super::{BASE, Completion, LLAMA, MODELS, expected, path};
use crate::common::cluster::{Cluster, Setup, greedy, prompt};
use crate::common::golden::GoldenModel;
use crate::common::tiers::Tier;
use crate::correctness::dequantized_copy;

const SLOTS: usize = 4;

fn setup(tokens: &[usize]) -> Setup {
    Setup { chunk: 48, ..Setup::new(FabricChoice::Shm, KvDtype::F32, tokens) }
}

fn golden(name: &str) -> GoldenModel {
    GoldenModel::named(name)
}

/// Starts a cluster, and loads all adapters of `model`.
fn start(setup: Setup, slots: usize, model: &str, files: &ModelFiles) -> Cluster {
    let adapters = Some(Arc::new(AdapterReader::new(files, AdapterLimits { slots, rank: 8, expert_rank: 2 })));
    let updates =
        UpdateConfig { adapters, initial_adapters: Vec::new(), checkpoint: None, records_routing: false, root: None };
    let cluster = Setup { updates: Some(updates), ..setup }.start(files);
    for name in expected(model).keys().filter(|name| *name != BASE) {
        cluster.node.updates().unwrap().load_adapter(name, false, || Ok(path(model, name))).unwrap();
    }
    cluster
}

fn submit(cluster: &Cluster, adapter: &str, prompt: &[u32], tokens: usize) -> EngineStream {
    let adapter = (adapter != BASE)
        .then(|| cluster.node.updates().unwrap().adapter(adapter).now_or_never().flatten().unwrap().unwrap());
    let mut request = EngineRequest { adapter, ..greedy(prompt.to_vec(), tokens) };
    request.sampling.logprobs = Some(0);
    cluster.node.handle().unwrap().submit(request).unwrap()
}

fn collect(mut stream: EngineStream) -> Completion {
    let mut completion = Completion::default();
    loop {
        match stream.blocking_next() {
            Some(EngineOutput::Started { .. }) => {}
            Some(EngineOutput::Token { id, logprobs }) => {
                completion.greedy.push(id);
                completion.logprobs.push(logprobs.unwrap().sampled);
            }
            Some(EngineOutput::Finished { .. }) => return completion,
            other => panic!("{other:?}"),
        }
    }
}

/// Runs all adapters and the base model at once.
fn assert_all_match(cluster: &Cluster, model: &GoldenModel) {
    // The engine waits for this lock, so all requests arrive before the first has ended.
    let paused = cluster.logits.lock().unwrap();
    let expected = expected(&model.name);
    let streams: Vec<_> =
        expected.iter().map(|(name, it)| submit(cluster, name, &model.prompt, it.greedy.len())).collect();
    drop(paused);
    for (stream, (name, expected)) in streams.into_iter().zip(&expected) {
        collect(stream).assert_matches(expected, &format!("{}/{name}", model.name));
    }
    cluster.assert_all_returned();
}

fn for_each_model(check: impl Fn(&GoldenModel, &ModelFiles)) {
    for model in GoldenModel::all().iter().filter(|model| MODELS.contains(&&*model.name)) {
        let dir = tempfile::tempdir().unwrap();
        let mut files = model.open(dir.path(), DType::F32);
        // A sparse model's pool is sized for the index keys of this length.
        files.config.max_positions = model.prompt.len() + expected(&model.name)[BASE].greedy.len() + 1;
        check(model, &files);
    }
}

#[test]
fn adapters_and_the_base_model_share_a_batch() {
    for_each_model(|model, files| {
        let cluster = start(setup(&[4096]), SLOTS, &model.name, files);
        assert_all_match(&cluster, model);
        // One request alone takes 17 steps.
        assert!(cluster.node.stats().steps < 2 * 17, "{}: {} steps", model.name, cluster.node.stats().steps);
        cluster.stop();
    });
}

#[test]
fn adapters_take_turns_in_one_slot() {
    for_each_model(|model, files| {
        let cluster = start(setup(&[4096]), 1, &model.name, files);
        assert_all_match(&cluster, model);
        cluster.stop();
    });
}

#[test]
fn adapters_match_with_borrowed_kv() {
    for_each_model(|model, files| {
        for split_steps in crate::common::variants(&[SplitSteps::Always], &[SplitSteps::Never]) {
            let cluster = start(Setup { split_steps, ..setup(&[64, 256, 256]) }, SLOTS, &model.name, files);
            assert_all_match(&cluster, model);
            let rows = |lender: &distkv_engine::node::Instance| {
                lender.creditor_stats().rows.load(std::sync::atomic::Ordering::Relaxed)
            };
            assert!(cluster.lenders.iter().map(rows).sum::<u64>() > 0, "{}", model.name);
            assert_eq!(
                cluster.node.stats().counters.split_steps > 0,
                split_steps == SplitSteps::Always,
                "{}",
                model.name
            );
            cluster.stop();
        }
    });
}

/// All requests have the same prompt, so a hit in the blocks of another adapter would show.
#[test]
fn each_adapter_hits_its_own_blocks_in_every_tier() {
    for model in crate::common::variants(&[LLAMA, "qwen3-next"], &["qwen3-moe"]).into_iter().map(golden) {
        for tier in Tier::ALL {
            let dir = tempfile::tempdir().unwrap();
            let setup = Setup { move_blocks: 0, ..setup(&[if tier == Tier::Creditor { 64 } else { 1024 }]) };
            let files = model.open(dir.path(), DType::F32);
            let cluster = start(tier.add_to(setup, dir.path()), SLOTS, &model.name, &files);
            for (name, expected) in expected(&model.name) {
                let what = format!("{}/{name} in {tier:?}", model.name);
                collect(submit(&cluster, &name, &model.prompt, 16)).assert_matches(&expected, &what);
                cluster.assert_all_returned();
                tier.demote(&cluster);
                let hits = || tier.hits(&cluster.node.stats().counters.cache);
                let before = hits();
                let history = [&model.prompt, &expected.greedy[..8]].concat();
                let rest = Completion { greedy: expected.greedy[8..].into(), logprobs: expected.logprobs[8..].into() };
                collect(submit(&cluster, &name, &history, 8)).assert_matches(&rest, &what);
                cluster.assert_all_returned();
                assert!(hits() > before, "{what}: {:?}", cluster.node.stats().counters.cache);
            }
            cluster.stop();
        }
    }
}

#[test]
fn helpers_compute_a_shared_prompt_with_its_adapter() {
    let dir = tempfile::tempdir().unwrap();
    let prompt = prompt(1, 3000);
    let mut files = golden(LLAMA).open(dir.path(), DType::F32);
    files.config.max_positions = 4096;
    let team = Setup { share_prompts: SharePrompts::From(1000), device_lends: true, ..setup(&[4096; 3]) };
    let [one, team] = [setup(&[4096]), team].map(|setup| start(setup, SLOTS, LLAMA, &files));
    team.await_all_ledgers();
    collect(submit(&team, "b", &prompt, 8)).assert_matches(&collect(submit(&one, "b", &prompt, 8)), "shared");
    assert!(team.lenders.iter().any(|helper| helper.stats().counters.helped_tokens > 0));
    one.stop();
    team.stop();
}

#[test]
fn a_quantized_base_matches_its_dequantized_copy() {
    let model = golden(LLAMA);
    for is_fp8 in [true, false] {
        let [dir, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        match is_fp8 {
            true => synth_fp8_to(dir.path(), &model.config, model.seed, Scaling::Channel).unwrap(),
            false => synth_int4_to(dir.path(), &model.config, model.seed).unwrap(),
        };
        let files = load::open(dir.path()).unwrap();
        let [quantized, plain] = [&files, &dequantized_copy(&files, dir.path(), copy.path())].map(|files| {
            let cluster = start(setup(&[1024]), SLOTS, LLAMA, files);
            let completions = ["a", BASE].map(|name| collect(submit(&cluster, name, &model.prompt, 16)));
            cluster.stop();
            completions
        });
        quantized[0].assert_matches(&plain[0], &format!("FP8: {is_fp8}"));
        assert_ne!(quantized[0].greedy, quantized[1].greedy);
    }
}
