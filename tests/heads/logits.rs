//! The logits of drafts, against those of transformers (`scripts/goldens_heads.py`) and against a plain run.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_engine::engine::speculation::SpeculationConfig;
use distkv_engine::engine::{DraftTap, EngineRequest, EngineStream};
use distkv_engine::node::transports::FabricChoice;
use distkv_engine::node::{Instance, ModelParts};
use distkv_kv::name::Salt;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::ModelFiles;
use distkv_model::order::possible_params;
use distkv_model::sampler::{self, SamplingParams};
use distkv_model::synth::{Scaling, synth_fp8_to, synth_int4_to, synth_to};
use distkv_model::weights::{LayerParam, Param, WeightSource};
use distkv_schedule::sequence::SeqId;
use serde::Deserialize;

use super::{
    ASSISTED, LIKELY, MODELS_WITH_HEADS, assistant_config, assistant_of, golden_file, narrow_golden, open, with_head,
};
use crate::common::cluster::{Cluster, Setup, greedy, prompt, tokens, until};
use crate::common::golden::difference;
use crate::common::tensors::{self, Tensors};
use crate::common::tiers::Tier;
use crate::common::variants;
use crate::common::vision::submit;

const DEPTH: usize = 3;
/// The largest difference of a logit, as a fraction of their range.
const LIMIT: f32 = 1e-3;
/// One model for each kind of layer. The first four have full attention, a state, index keys and an assistant.
const KINDS: [&str; 9] =
    ["glm4-moe", "qwen3.5", "glm5", "gemma4-e", "qwen4-exp", "deepseek-v3", "glm5-next", "deepseek-v4", "nemotron3"];

#[derive(Deserialize)]
struct Golden {
    /// The names of the head's tensors in published checkpoints.
    tensors: BTreeSet<String>,
    tokens: Vec<u32>,
    logits: Vec<GoldenDrafts>,
}

/// The drafts that follow the first `length` tokens.
#[derive(Deserialize)]
struct GoldenDrafts {
    length: usize,
    steps: [Vec<f32>; DEPTH],
}

fn golden(name: &str) -> Golden {
    serde_json::from_slice(&golden_file(name)).unwrap()
}

/// The logits of a sequence's drafts, by its length.
type Drafts = BTreeMap<usize, Vec<Vec<f32>>>;

/// A cluster that always drafts, and records the logits.
struct Drafting {
    cluster: Cluster,
    drafts: Arc<Mutex<BTreeMap<SeqId, Drafts>>>,
}

impl Drafting {
    fn start(setup: &Setup, files: &ModelFiles) -> Self {
        let drafts = Arc::new(Mutex::new(BTreeMap::<SeqId, Drafts>::new()));
        let seen = drafts.clone();
        let tap: DraftTap = Box::new(move |seq, length, depth, row| {
            let mut seen = seen.lock().unwrap();
            let steps = seen.entry(seq).or_default().entry(length).or_default();
            steps.truncate(depth);
            steps.push(row.to_vec());
        });
        let speculation = SpeculationConfig { tokens: DEPTH, always: true, ..Default::default() };
        let cluster = setup.start_by(files, |config, parts| {
            Instance::engine(config, ModelParts { speculation, draft_tap: Some(tap), ..parts })
        });
        Self { cluster: cluster.unwrap(), drafts }
    }

    fn plain(files: &ModelFiles) -> Self {
        Self::start(&setup(&[2048]), files)
    }

    /// The drafts since the last call, in the order of the requests.
    fn take(&self) -> Vec<Drafts> {
        std::mem::take(&mut *self.drafts.lock().unwrap()).into_values().collect()
    }

    /// The first drafts of a request that computes all of `text` but its last token as a prompt, and samples that one.
    fn after(&self, text: &[u32]) -> Vec<Vec<f32>> {
        let (last, prompt) = text.split_last().unwrap();
        let mut request = greedy(prompt.to_vec(), DEPTH + 2);
        request.sampling.logit_bias = vec![(*last, 100.0)];
        request.salt = Salt::NONE.with(bytemuck::cast_slice(text));
        tokens(submit(&self.cluster.node, request));
        self.take().pop().and_then(|mut drafts| drafts.remove(&text.len())).unwrap_or_default()
    }

    /// Submits a request that samples among the [`LIKELY`] tokens.
    fn sample(&self, prompt: &[u32], max_tokens: usize) -> EngineStream {
        let logit_bias = LIKELY.map(|token| (token, 30.0)).collect();
        let sampling = SamplingParams { seed: Some(prompt.len() as u64), logit_bias, ..SamplingParams::default() };
        submit(&self.cluster.node, EngineRequest { sampling, ..greedy(prompt.to_vec(), max_tokens) })
    }

    /// Asserts that the `drafts` for `text` are those that follow a plain prefill. Returns how many were compared.
    #[track_caller]
    fn assert_plain(&self, text: &[u32], drafts: &Drafts, what: &str) -> usize {
        let compare = |(length, found): (&usize, &Vec<Vec<f32>>)| {
            let errors: Vec<_> =
                self.after(&text[..*length]).iter().zip(found).map(|(a, b)| difference(a, b)).collect();
            assert!(errors.iter().all(|error| *error <= LIMIT), "{what}, after {length} tokens: {errors:?}");
            errors.len()
        };
        drafts.iter().map(compare).sum()
    }

    fn stop(self) {
        self.cluster.assert_all_returned();
        self.cluster.stop();
    }
}

/// The pool of a sparse model is enlarged to the index keys of its longest context, which is therefore short here.
fn open_short(dir: &Path) -> ModelFiles {
    let mut files = open(dir);
    if files.config.index_shape().is_some() {
        files.config.max_positions = 256;
    }
    files
}

fn setup(pools: &[usize]) -> Setup {
    // A planned move into a small pool could evict a checkpoint.
    Setup { move_blocks: 0, ..Setup::new(FabricChoice::Shm, KvDtype::F32, pools) }
}

/// The largest difference between the drafts of the model in `dir` and those of transformers.
fn difference_to_golden(name: &str, dir: &Path, chunk: usize) -> f32 {
    let mut golden = golden(name);
    let files = open(dir);
    let node = Drafting::start(&Setup { chunk, ..setup(&[512]) }, &files);
    // A step that takes a checkpoint of a recurrent state verifies no proposal.
    golden.logits.retain(|drafts| !files.config.has_state() || drafts.length % 16 != 0);
    let worst = |GoldenDrafts { length, steps }: &GoldenDrafts| {
        let found = node.after(&golden.tokens[..*length]);
        assert_eq!(found.len(), DEPTH, "{name}, after {length} tokens");
        steps.iter().zip(&found).map(|(a, b)| difference(a, b)).fold(0.0, f32::max)
    };
    let worst = golden.logits.iter().map(worst).fold(0.0, f32::max);
    node.stop();
    worst
}

fn assert_matches_transformers(name: &str, change: impl FnOnce(&Path, &mut Tensors)) {
    let model = with_head(name);
    let dir = tempfile::tempdir().unwrap();
    synth_to(dir.path(), &model.config, model.seed, DType::F32).unwrap();
    tensors::edit(dir.path(), |tensors| change(dir.path(), tensors));
    for chunk in [128, 5] {
        let error = difference_to_golden(name, dir.path(), chunk);
        assert!(error <= LIMIT, "{name} in chunks of {chunk}: the logits differ by {error}");
    }
}

#[test]
fn heads_with_the_published_names_match_transformers() {
    for name in MODELS_WITH_HEADS {
        assert_matches_transformers(name, |_, tensors| {
            let missing: Vec<_> = golden(name).tensors.into_iter().filter(|it| !tensors.contains_key(it)).collect();
            assert!(missing.is_empty(), "{name}: {missing:?}");
        });
    }
}

#[test]
fn assistants_with_the_published_names_match_transformers() {
    for name in ASSISTED {
        assert_matches_transformers(name, |dir, _| {
            synth_to(&assistant_of(dir), &assistant_config(name), with_head(name).seed + 1, DType::F32).unwrap();
            tensors::edit(&assistant_of(dir), |tensors| {
                assert_eq!(BTreeSet::from_iter(tensors.keys().cloned()), golden(name).tensors, "{name}");
                // Small assistants also have clusters of tokens.
                tensors.insert("masked_embedding.centroids.weight".into(), (vec![4, 32], vec![0.0; 4 * 32]));
            });
        });
    }
}

#[test]
fn stacked_experts_and_a_separate_file_match_transformers() {
    assert_matches_transformers("qwen3.5-moe", |_, tensors| tensors::stack_experts(tensors));
    assert_matches_transformers("qwen3.5", |dir, tensors| {
        let head = tensors.extract_if(.., |name, _| name.starts_with("mtp.")).collect();
        tensors::write(&dir.join("mtp.safetensors"), &head);
    });
}

/// The weights of a model in f32.
struct Dequantized(HashMap<Param, (usize, Vec<f32>)>);

impl WeightSource for Dequantized {
    fn get(&self, param: Param) -> Option<RawTensor<'_>> {
        let (cols, values) = self.0.get(&param)?;
        let rows = values.len() / cols;
        let bytes = bytemuck::cast_slice(values);
        Some(RawTensor { dtype: DType::F32, rows, cols: *cols, bytes, stored: None, scales: None })
    }

    fn total_bytes(&self) -> u64 {
        self.0.values().map(|(_, values)| 4 * values.len() as u64).sum()
    }
}

#[test]
fn quantized_heads_have_the_original_weights_and_compute_with_them() {
    let model = with_head("qwen3.5");
    let [original, fp8, int4] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    synth_to(original.path(), &model.config, model.seed, DType::F32).unwrap();
    synth_fp8_to(fp8.path(), &model.config, model.seed, Scaling::Block).unwrap();
    synth_int4_to(int4.path(), &model.config, model.seed).unwrap();
    let values = |files: &ModelFiles| {
        let of = |param| {
            let stored = files.weights.get(param)?;
            let repacked = files.weights.repacked(param);
            let tensor =
                repacked.as_ref().map_or(stored, |(dtype, bytes)| RawTensor { dtype: *dtype, bytes, ..stored });
            Some((param, (tensor.cols, dequantize(&tensor))))
        };
        Dequantized(possible_params(&files.config).filter_map(of).collect())
    };
    let original = values(&open(original.path()));
    let text = prompt(1, 40);
    // A CPU rounds FP8 weights to 16 bits once they are scaled, and this model amplifies that.
    for (dir, limit) in [(fp8, 0.05), (int4, LIMIT)] {
        let files = open(dir.path());
        let queries = Param::Layer(4, LayerParam::Q);
        assert!(files.config.head_layer() == Some(4) && files.weights.get(queries).unwrap().dtype != DType::Bf16);
        let found = values(&files);
        // Half of INT4's largest step is a sixteenth of the range.
        original.0.iter().for_each(|(param, (_, it))| assert!(difference(it, &found.0[param].1) < 0.07, "{param:?}"));
        let [quantized, plain] =
            [files, ModelFiles { weights: Arc::new(found), ..open(dir.path()) }].map(|it| Drafting::plain(&it));
        let errors: Vec<_> =
            plain.after(&text).iter().zip(quantized.after(&text)).map(|(a, b)| difference(a, &b)).collect();
        assert!(errors.len() == DEPTH && errors.iter().all(|error| *error <= limit), "{errors:?}, limit {limit}");
        [quantized, plain].into_iter().for_each(Drafting::stop);
    }
}

#[test]
fn drafts_after_accepted_and_rejected_ones_equal_those_after_a_prompt() {
    for name in variants(&KINDS[..4], &KINDS[4..]) {
        let dir = narrow_golden(name, 1);
        let node = Drafting::plain(&open(dir.path()));
        let prompts = [13, 30, 47].map(|len| prompt(len as u64, len));
        let outputs = prompts.each_ref().map(|prompt| node.sample(prompt, 60)).map(tokens);
        let all = node.take();
        let mut follow_accepted = 0;
        for ((prompt, output), drafts) in prompts.iter().zip(&outputs).zip(&all) {
            let text = [&prompt[..], output].concat();
            assert!(node.assert_plain(&text, drafts, name) > 30, "{name}");
            let is_right = |length: usize| sampler::greedy(&drafts[&length][0]) == Ok(text[length]);
            follow_accepted += drafts.keys().filter(|length| is_right(**length)).count();
        }
        assert!(all.len() == 3 && follow_accepted > 5, "{name}: {follow_accepted}");
        node.stop();
    }
}

/// The second request repeats the first, with its output. The third shares all but the last token of the first prompt. Its
/// last shared block must not be reused, because the head's KV of that block depends on the token that differs.
#[test]
fn drafts_after_a_hit_in_each_tier_equal_those_of_a_plain_run() {
    for name in variants(&KINDS[..2], &KINDS[2..]) {
        let dir = narrow_golden(name, 1);
        for tier in Tier::ALL {
            let mut files = open_short(dir.path());
            let has_state = files.config.has_state();
            let has_both = has_state && files.config.index_shape().is_some();
            // With growing index keys, a full pool takes no checkpoint, so the quarter that a borrowing request leaves free
            // must hold both.
            let (pool, shared, generated) = match tier {
                Tier::Creditor if has_both => (1024, 960, 50),
                Tier::Creditor => (128, 192, 40),
                // Checkpoints are up to 48 tokens apart, and a peer is asked only for the last two that a prefix could have.
                _ => (1024, 192, if has_both { 50 } else { 40 }),
            };
            files.config.max_positions = files.config.max_positions.max(shared + 64);
            let disk = tempfile::tempdir().unwrap();
            let first = prompt(1, shared + 1);
            let plain = Drafting::plain(&files);
            let node = Drafting::start(&tier.add_to(setup(&[pool]), disk.path()), &files);
            let history = [first.clone(), tokens(node.sample(&first, generated))].concat();
            node.cluster.assert_all_returned();
            node.take();
            tier.demote(&node.cluster);
            for prompt in [history, [&first[..shared], &[first[shared] ^ 1, 7]].concat()] {
                let text = [prompt.clone(), tokens(node.sample(&prompt, 12))].concat();
                assert!(plain.assert_plain(&text, &node.take()[0], &format!("{name} {tier:?}")) > 0);
            }
            node.cluster.assert_all_returned();
            assert!(tier.hits(&node.cluster.node.stats().counters.cache) > 0, "{name} {tier:?}");
            [node, plain].into_iter().for_each(Drafting::stop);
        }
    }
}

#[test]
fn drafts_with_borrowed_kv_and_after_the_loss_of_a_creditor_equal_those_of_a_plain_run() {
    for (name, loses_creditor) in
        variants(&KINDS[..2], &KINDS[2..]).into_iter().flat_map(|name| [(name, false), (name, true)])
    {
        let dir = narrow_golden(name, 1);
        let mut files = open_short(dir.path());
        let mut length = 160;
        let mut pools = [64, 512, 512];
        // Drafts need a second state. It must fit beside the growing index keys, into the quarter of the pool that a
        // borrowing request leaves free.
        if files.config.has_state() && files.config.index_shape().is_some() {
            files.config.max_positions = 1280;
            length = 1000;
            pools = [1024; 3];
        }
        let prompt = prompt(1, length);
        let plain = Drafting::plain(&files);
        let mut node = Drafting::start(&setup(&pools), &files);
        // The engine stops at its first logits while this lock is held.
        let logits = node.cluster.logits.clone();
        let paused = logits.lock().unwrap();
        let stream = node.sample(&prompt, 70);
        until("the prefill to end", || node.cluster.has_logits.load(Ordering::Acquire));
        let has_attended = |lender: &Instance| lender.creditor_stats().rows.load(Ordering::Relaxed) > 0;
        let creditor = node.cluster.lenders.iter().position(has_attended).unwrap();
        if loses_creditor {
            node.cluster.lenders.remove(creditor).vanish();
        }
        drop(paused);
        let text = [prompt, tokens(stream)].concat();
        let mut drafts = node.take().remove(0);
        if loses_creditor {
            // The step that found the creditor gone was discarded, with its drafts.
            drafts.pop_first();
        }
        // A wrong entry in the head's KV would show in all later drafts.
        let drafts = drafts.into_iter().rev().take(if length > 160 { 20 } else { usize::MAX }).collect();
        let compared = plain.assert_plain(&text, &drafts, name);
        assert!(compared > 30, "{name}: {compared}");
        node.cluster.assert_all_returned();
        assert_eq!(node.cluster.node.stats().counters.recoveries > 0, loses_creditor, "{name}");
        [plain, node].into_iter().for_each(Drafting::stop);
    }
}

mod long {
    use super::*;

    #[test]
    fn drafts_after_a_preemption_equal_those_of_a_plain_run() {
        for name in ["glm4-moe", "qwen3.5", "gemma4-moe"] {
            let dir = narrow_golden(name, 1);
            let files = open(dir.path());
            let prompts = Vec::from_iter((0..8).map(|seed| prompt(seed, 20 + seed as usize)));
            let plain = Drafting::plain(&files);
            let node = Drafting::start(&setup(&[512]), &files);
            // The engine waits for this lock, so all requests arrive before the first has ended.
            let paused = node.cluster.logits.lock().unwrap();
            let streams: Vec<_> = prompts.iter().map(|prompt| node.sample(prompt, 120)).collect();
            drop(paused);
            let outputs: Vec<_> = streams.into_iter().map(tokens).collect();
            let compared = prompts.iter().zip(outputs).zip(node.take()).map(|((prompt, output), mut drafts)| {
                // A wrong entry in the head's KV would show in all later drafts.
                drafts.retain(|length, _| *length > prompt.len() + 60);
                plain.assert_plain(&[&prompt[..], &output].concat(), &drafts, name)
            });
            assert!(compared.sum::<usize>() > 60, "{name}");
            node.cluster.assert_all_returned();
            assert!(node.cluster.node.stats().counters.preemptions > 0, "{name}");
            [plain, node].into_iter().for_each(Drafting::stop);
        }
    }
}
