//! Idle engines compute a long prompt together with its runner. The completion is unchanged, also if a helper is lost or
//! gets a request of its own.

use std::path::Path;
use std::sync::atomic::Ordering;

use distkv_compute::device::tensor::DType;
use distkv_engine::engine::{EngineOutput, EngineRequest};
use distkv_engine::node::Instance;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::ModelFiles;
use distkv_schedule::interface::SharePrompts;
use serde_json::json;

use super::{difference, with_software_hca};
use crate::common::cluster::{Cluster, Setup, greedy, model, prompt, tokens, until};
use crate::common::golden::GoldenModel;
use crate::common::hooked::Stepper;
use crate::common::variants;
use crate::common::vision::{VisionModel, submit};

const PROMPT: usize = 3_000;
const OUTPUT: usize = 32;
/// Only a decode that the helpers never join fills this.
const CONTEXT: usize = 16_384;

fn alone(fabric: FabricChoice, dtype: KvDtype) -> Setup {
    Setup::new(fabric, dtype, &[CONTEXT])
}

fn with_two_helpers(fabric: FabricChoice, dtype: KvDtype) -> Setup {
    Setup { share_prompts: SharePrompts::From(1_000), device_lends: true, ..Setup::new(fabric, dtype, &[CONTEXT; 3]) }
}

fn helped_tokens(node: &Instance) -> u64 {
    node.stats().counters.helped_tokens
}

fn llama_matches_one_node(fabric: FabricChoice) {
    let dir = tempfile::tempdir().unwrap();
    same_as_one_node(&model(dir.path(), json!({})), fabric, KvDtype::F32, 1e-4);
}

/// Decoding does not wait for the helpers' shares to be pinned. This generates until `OUTPUT` tokens after all helpers
/// have begun to attend.
fn generate_with_all_helpers(team: &Cluster) -> Vec<u32> {
    let attends = |node: &Instance| node.creditor_stats().rows.load(Ordering::Relaxed) > 0;
    let mut stream = team.submit(prompt(1, PROMPT), CONTEXT - PROMPT, false);
    let mut found = Vec::new();
    let mut wanted = None;
    while wanted != Some(found.len()) {
        match stream.blocking_next() {
            Some(EngineOutput::Started { .. }) => {}
            Some(EngineOutput::Token { id, .. }) => found.push(id),
            other => panic!("the helpers did not attend before {other:?}"),
        }
        if wanted.is_none() && team.lenders.iter().all(attends) {
            wanted = Some(team.logits.lock().unwrap().len() + OUTPUT);
        }
    }
    found
}

fn same_as_one_node(files: &ModelFiles, fabric: FabricChoice, dtype: KvDtype, tolerance: f32) {
    let one = alone(fabric, dtype).start(files);
    let team = with_two_helpers(fabric, dtype).start(files);
    team.await_all_ledgers();
    let found = generate_with_all_helpers(&team);
    team.assert_all_returned();
    assert_eq!(found, tokens(one.submit(prompt(1, PROMPT), found.len(), false)));
    // The runner may have computed more steps before it noticed the cancellation.
    team.logits.lock().unwrap().truncate(found.len());
    let error = difference(&one.logits, &team.logits);
    assert!(error <= tolerance, "logits differ by {error} of their range");
    let helped: Vec<_> = team.lenders.iter().map(helped_tokens).collect();
    assert!(helped.iter().all(|tokens| *tokens >= PROMPT as u64 * 3 / 10), "each member computes a third: {helped:?}");
    assert_eq!(team.node.stats().prompt_tokens, PROMPT as u64);
    // The runner caches the whole prompt, including the helpers' chunks.
    let cached = team.node.stats().counters.cached_tokens;
    tokens(team.submit(prompt(1, PROMPT), 1, false));
    until("the prefix to be reused", || team.node.stats().counters.cached_tokens >= cached + PROMPT as u64 - 16);
    one.stop();
    team.stop();
}

#[test]
fn idle_engines_compute_a_prompt_together_over_shm() {
    llama_matches_one_node(FabricChoice::Shm);
}

#[test]
fn idle_engines_compute_a_prompt_together_over_tcp() {
    llama_matches_one_node(FabricChoice::Tcp);
}

#[test]
fn idle_engines_compute_a_prompt_together_over_verbs() {
    with_software_hca();
    llama_matches_one_node(FabricChoice::Verbs);
}

#[test]
fn idle_engines_compute_a_prompt_together_with_shared_and_packed_kv_layers() {
    let models = GoldenModel::all();
    for name in ["gemma4-e", "gemma4-moe"] {
        let dir = tempfile::tempdir().unwrap();
        let mut files = models.iter().find(|model| model.name == name).unwrap().open(dir.path(), DType::F32);
        files.config.max_positions = CONTEXT;
        files.config.extras.keeps_all_kv = true;
        same_as_one_node(&files, FabricChoice::Shm, KvDtype::F32, 1e-3);
    }
}

fn golden(name: &str, dir: &Path) -> ModelFiles {
    let mut files = GoldenModel::named(name).open(dir, DType::F32);
    files.config.max_positions = CONTEXT;
    files
}

/// Compares the logits of `request` with those of one node, and returns the team.
fn helpers_change_nothing(files: &ModelFiles, request: &EngineRequest) -> Cluster {
    let fabric = FabricChoice::Shm;
    let dtype = KvDtype::F32;
    let one = alone(fabric, dtype).start(files);
    let team = with_two_helpers(fabric, dtype).start(files);
    team.await_all_ledgers();
    assert_eq!(tokens(submit(&team.node, request.clone())), tokens(submit(&one.node, request.clone())));
    team.assert_all_returned();
    let error = difference(&one.logits, &team.logits);
    assert!(error <= 1e-3, "logits differ by {error} of their range");
    one.stop();
    team
}

#[test]
fn idle_engines_pass_on_recurrent_states_windows_and_index_keys() {
    let further = [
        "granite4-h",
        "nemotron-h",
        "gemma4-e",
        "gpt-oss",
        "deepseek-v3.2",
        "deepseek-v4",
        "glm5-next",
        "mistral-large4",
        "qwen4-exp",
    ];
    for name in variants(&["qwen3.5", "gemma3", "glm5"], &further) {
        println!("{name}");
        let dir = tempfile::tempdir().unwrap();
        let files = golden(name, dir.path());
        assert!(files.config.layer_groups().local(&files.config.kv_shape(16, KvDtype::F32)).count() > 0);
        let team = helpers_change_nothing(&files, &greedy(prompt(1, PROMPT), OUTPUT));
        let helped: Vec<_> = team.lenders.iter().map(helped_tokens).collect();
        assert!(helped.iter().all(|tokens| *tokens >= PROMPT as u64 / 4), "each member computes its part: {helped:?}");
        // The runner has a checkpoint near the end of the prompt, although it has not computed all that precedes it.
        let first = tokens(team.submit(prompt(1, PROMPT - 32), OUTPUT, false));
        until("the prefix to be reused", || team.node.stats().counters.cached_tokens >= PROMPT as u64 * 3 / 4);
        team.stop();
        let one = alone(FabricChoice::Shm, KvDtype::F32).start(&files);
        assert_eq!(first, tokens(one.submit(prompt(1, PROMPT - 32), OUTPUT, false)));
        one.stop();
    }
}

#[test]
fn helpers_compute_the_logprobs_of_their_chunks() {
    for name in ["qwen3", "qwen3.5", "gemma3"] {
        let dir = tempfile::tempdir().unwrap();
        let files = golden(name, dir.path());
        let mut request = greedy(prompt(1, PROMPT), 1);
        request.prompt_logprobs = true;
        request.sampling.logprobs = Some(2);
        let [(expected, _), (found, helped)] = [alone, with_two_helpers].map(|setup| {
            let cluster = setup(FabricChoice::Shm, KvDtype::F32).start(&files);
            cluster.await_all_ledgers();
            let mut stream = submit(&cluster.node, request.clone());
            let mut outputs = std::iter::from_fn(|| stream.blocking_next());
            let logprobs =
                outputs.find_map(|it| if let EngineOutput::PromptLogprobs(all) = it { Some(all) } else { None });
            let helped: u64 = cluster.lenders.iter().map(helped_tokens).sum();
            cluster.stop();
            (logprobs.expect("the prompt's logprobs"), helped)
        });
        assert!(helped > PROMPT as u64 / 2 && found.len() == PROMPT - 1, "{name}: helpers computed {helped} tokens");
        for (position, (found, expected)) in found.iter().zip(&expected).enumerate() {
            let errors = [found.sampled - expected.sampled, found.top[1].1 - expected.top[1].1];
            assert!(errors.iter().all(|error| error.abs() < 1e-2), "{name} at {position}: {found:?}, {expected:?}");
        }
    }
}

#[test]
fn idle_engines_compute_the_text_around_images() {
    for name in variants(&["qwen3-vl"], &["qwen3.5", "gemma4", "smolvlm"]) {
        println!("{name}");
        let mut model = VisionModel::write(name);
        model.files.config.max_positions = CONTEXT;
        let golden = model.with_images(greedy(model.golden.prompt.clone(), 1));
        let is_text = |token: &&u32| **token != golden.prompt[golden.images[0].span.tokens.start];
        let words: Vec<u32> = model.golden.prompt.iter().filter(is_text).copied().collect();
        let text: Vec<u32> = prompt(1, PROMPT).iter().map(|token| words[*token as usize % words.len()]).collect();
        let request = model.with_images(greedy([&text[..PROMPT / 2], &model.golden.prompt, &text].concat(), OUTPUT));
        let team = helpers_change_nothing(&model.files, &request);
        let helped: u64 = team.lenders.iter().map(helped_tokens).sum();
        assert!(helped > PROMPT as u64 / 2, "the helpers compute text after the images too: {helped}");
        team.stop();
    }
}

/// Calls `interrupt` at the end of the first round, when each helper has computed one chunk.
fn survives(interrupt: impl FnOnce(&mut Cluster)) {
    let dir = tempfile::tempdir().unwrap();
    let files = model(dir.path(), json!({}));
    let fabric = FabricChoice::Shm;
    let dtype = KvDtype::F32;
    let one = alone(fabric, dtype).start(&files);
    let expected = tokens(one.submit(prompt(1, PROMPT), OUTPUT, false));
    let (mut team, stepper) = Stepper::start(&with_two_helpers(fabric, dtype), &files);
    team.await_all_ledgers();
    let stream = team.submit(prompt(1, PROMPT), OUTPUT, false);
    // The runner's first turn precedes the first round.
    stepper.step(|| Ok(()));
    stepper.step(|| {
        until("the helpers' turns", || team.lenders.iter().all(|helper| helped_tokens(helper) > 0));
        interrupt(&mut team);
        Ok(())
    });
    drop(stepper);
    assert_eq!(tokens(stream), expected);
    team.assert_all_returned();
    let stats = team.node.stats();
    assert_eq!((stats.counters.recomputed_tokens, stats.counters.preemptions), (0, 0), "{stats:?}");
    one.stop();
    team.stop();
}

#[test]
fn a_prompt_survives_the_loss_of_a_helper() {
    survives(|team| team.lenders.remove(0).vanish());
}

#[test]
fn a_helper_serves_its_own_request() {
    survives(|team| {
        let [first, second] = [(); 2].map(|()| tokens(Cluster::submit_to(&team.lenders[0], prompt(0, 40), 8, false)));
        assert_eq!((first.len(), &first), (8, &second));
    });
}
