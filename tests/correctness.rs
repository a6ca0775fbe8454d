//! Compares our logits and tokens with references: transformers in f32 on small seeded models of every family and
//! option, and llama.cpp on SmolLM2.

use std::collections::BTreeMap;
use std::path::Path;

use distkv_compute::device::cpu::quant::dequantize_row;
use distkv_compute::device::cpu::{Math, reference};
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::{self, ModelFiles};
use distkv_model::safetensors::locate;
use distkv_model::synth::{Scaling, synth_fp8_to};
use distkv_schedule::interface::SplitSteps;
use half::bf16;

use crate::common::cluster::{Setup, tokens};
use crate::common::golden::GoldenModel;

/// Maximum logit difference, as a fraction of the logits' spread.
const TOLERANCE: f32 = 1e-3;

fn assert_matches_golden(model: &GoldenModel, nodes: &[usize], keeps_all_kv: bool, split_steps: SplitSteps) {
    let dir = tempfile::tempdir().unwrap();
    let mut files = model.open(dir.path(), DType::F32);
    files.config.extras.keeps_all_kv = keeps_all_kv;
    // A sparse model's pool is sized for the index keys of this length.
    files.config.max_positions = model.prompt.len() + model.greedy.len() + 1;
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::F32, nodes);
    setup.chunk = 48;
    setup.split_steps = split_steps;
    let cluster = setup.start(&files);
    // A prompt with a token that the LM head lacks has no logprobs, so its positions are computed by its prefixes.
    let has_logprobs = model.prompt.iter().all(|token| (*token as usize) < files.config.vocab);
    let found = tokens(cluster.submit(model.prompt.clone(), model.greedy.len(), has_logprobs));
    assert_eq!(found, model.greedy, "{} on {nodes:?}: greedy tokens", model.name);
    for position in model.positions.iter().filter(|position| !has_logprobs && **position + 1 < model.prompt.len()) {
        tokens(cluster.submit(model.prompt[..=*position].to_vec(), 1, false));
    }
    let logits = cluster.logits.lock().unwrap();
    for (i, position) in model.positions.iter().enumerate() {
        // The last golden position is that of the last greedy token, whose logits the engine never computes.
        let Some((_, row)) = logits.iter().find(|(p, _)| p == position) else {
            assert_eq!(*position, model.prompt.len() + model.greedy.len() - 1);
            continue;
        };
        let diff = model.difference(i, row);
        assert!(diff <= TOLERANCE, "{} on {nodes:?}: position {position} differs by {diff}", model.name);
    }
    drop(logits);
    cluster.assert_all_returned();
    assert_eq!(cluster.node.stats().counters.split_steps > 0, split_steps == SplitSteps::Always, "{}", model.name);
    cluster.stop();
}

#[test]
fn every_family_and_option_matches_transformers() {
    let models = GoldenModel::all();
    assert!(models.len() >= 10, "goldens are missing");
    for model in &models {
        assert_matches_golden(model, &[256], false, SplitSteps::Never);
    }
}

#[test]
fn each_kind_of_layer_matches_transformers_with_remote_kv() {
    for model in &crate::common::kinds_of_models() {
        assert_matches_golden(model, &[64, 64, 128], false, SplitSteps::Never);
    }
}

#[test]
fn each_kind_of_layer_matches_transformers_in_split_steps() {
    for model in &crate::common::kinds_of_models() {
        assert_matches_golden(model, &[64, 64, 128], false, SplitSteps::Always);
    }
}

#[test]
fn sliding_window_layers_that_keep_their_kv_match_transformers_with_remote_kv() {
    for model in crate::common::kinds_of_models().iter().filter(|model| model.windows.iter().any(Option::is_some)) {
        assert_matches_golden(model, &[64, 64, 128], true, SplitSteps::Never);
    }
}

/// Runs the golden prompt on one node. Returns the greedy tokens and the logits by position.
fn run(files: &ModelFiles, model: &GoldenModel) -> (Vec<u32>, Vec<(usize, Vec<f32>)>) {
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::F32, &[256]);
    setup.chunk = 48;
    let cluster = setup.start(files);
    let found = tokens(cluster.submit(model.prompt.clone(), model.greedy.len(), true));
    let logits = cluster.logits.lock().unwrap().clone();
    cluster.stop();
    (found, logits)
}

/// Writes a copy of the model in `dir` to `to`, with its weights dequantized to f32, and opens the copy.
pub fn dequantized_copy(files: &ModelFiles, dir: &Path, to: &Path) -> ModelFiles {
    let mut tensors = Vec::new();
    for (param, (rows, cols)) in files.params.all(&files.config) {
        let tensor = files.weights.get(param).unwrap();
        let repacked = files.weights.repacked(param).filter(|_| tensor.dtype == DType::Int4);
        let tensor = repacked.as_ref().map_or(tensor, |(dtype, bytes)| RawTensor { dtype: *dtype, bytes, ..tensor });
        let values = reference::dequantize(&tensor);
        // The CPU backend holds FP8 weights as bf16.
        let values = values.iter().map(|v| if tensor.scales.is_some() { bf16::from_f32(*v).to_f32() } else { *v });
        let bytes: Vec<u8> = values.flat_map(f32::to_le_bytes).collect();
        let shape = if rows == 1 { vec![cols] } else { vec![rows, cols] };
        tensors.push((locate(&files.params, &files.config, param, rows).tensor, shape, bytes));
    }
    let views = tensors.iter().map(|(name, shape, bytes)| {
        (name, safetensors::tensor::TensorView::new(safetensors::Dtype::F32, shape.clone(), bytes).unwrap())
    });
    let file = safetensors::serialize(views, None).unwrap();
    std::fs::write(to.join("model.safetensors"), file).unwrap();
    let mut config: serde_json::Value =
        serde_json::from_slice(&std::fs::read(dir.join("config.json")).unwrap()).unwrap();
    config.as_object_mut().unwrap().remove("quantization_config");
    std::fs::write(to.join("config.json"), config.to_string()).unwrap();
    load::open(to).unwrap()
}

#[test]
fn fp8_models_match_their_dequantized_copies() {
    let models = GoldenModel::all();
    let mut checked = 0;
    let names = ["llama-biases", "qwen2", "qwen3", "deepseek-v3", "qwen3-next"];
    for model in models.iter().filter(|m| names.contains(&m.name.as_str())) {
        for scaling in [Scaling::Tensor, Scaling::Channel, Scaling::Block] {
            let dir = tempfile::tempdir().unwrap();
            let plain_dir = tempfile::tempdir().unwrap();
            synth_fp8_to(dir.path(), &model.config, model.seed, scaling).unwrap();
            let files = load::open(dir.path()).unwrap();
            let plain = dequantized_copy(&files, dir.path(), plain_dir.path());
            let (found, logits) = run(&files, model);
            let (want, plain) = run(&plain, model);
            assert_eq!(found, want, "{} {scaling:?}: greedy tokens", model.name);
            assert_eq!(logits.len(), plain.len());
            for ((position, got), (_, want)) in logits.iter().zip(&plain) {
                let spread = want.iter().fold(0f32, |a, b| a.max(b.abs()));
                let diff = got.iter().zip(want).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
                // Only the summation order differs.
                assert!(diff <= 1e-4 * spread, "{} {scaling:?}: position {position}: {diff}", model.name);
            }
            checked += 1;
        }
    }
    assert_eq!(checked, 15, "goldens are missing");
}

#[test]
fn dequantization_matches_llama_cpp() {
    let text = std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/gguf.json")).unwrap();
    let golden: BTreeMap<String, BTreeMap<String, String>> = serde_json::from_slice(&text).unwrap();
    let bytes = |hex: &str| -> Vec<u8> {
        (0..hex.len()).step_by(2).map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap()).collect()
    };
    let types = [
        (DType::Q4_0, "Q4_0"),
        (DType::Q4_1, "Q4_1"),
        (DType::Q5_0, "Q5_0"),
        (DType::Q5_1, "Q5_1"),
        (DType::Q8_0, "Q8_0"),
        (DType::Q3K, "Q3_K"),
        (DType::Q4K, "Q4_K"),
        (DType::Q5K, "Q5_K"),
        (DType::Q6K, "Q6_K"),
        (DType::Iq4Nl, "IQ4_NL"),
        (DType::Iq4Xs, "IQ4_XS"),
        (DType::Mxfp4, "MXFP4"),
        (DType::Q2K, "Q2_K"),
        (DType::Tq1_0, "TQ1_0"),
        (DType::Tq2_0, "TQ2_0"),
        (DType::Iq1S, "IQ1_S"),
        (DType::Iq1M, "IQ1_M"),
        (DType::Iq2Xxs, "IQ2_XXS"),
        (DType::Iq2Xs, "IQ2_XS"),
        (DType::Iq2S, "IQ2_S"),
        (DType::Iq3Xxs, "IQ3_XXS"),
        (DType::Iq3S, "IQ3_S"),
    ];
    // NVFP4 has a separate global scale and is tested in `model::gguf`.
    assert_eq!(types.len() + 1, golden.len());
    for (dtype, name) in types {
        let want = bytes(&golden[name]["values"]);
        let mut values = vec![0.0; want.len() / 4];
        dequantize_row(dtype, &bytes(&golden[name]["bytes"]), &mut values);
        for (i, (got, want)) in values.iter().zip(want.as_chunks::<4>().0).enumerate() {
            assert_eq!(*got, f32::from_le_bytes(*want), "{name}, element {i}");
        }
    }
}

/// The position and the logit bits of each sampled token.
type Rows = Vec<(usize, Vec<u32>)>;

/// On the CPU with a small decode batch, neither the prefix cache nor concurrent requests change any bit of the logits.
#[test]
fn output_is_independent_of_prefix_cache_and_batch() {
    let goldens = GoldenModel::all();
    for (name, dtype) in [("llama3-scaled-tied", DType::Bf16), ("qwen3-moe", DType::F32)] {
        let model = goldens.iter().find(|m| m.name == name).expect("the golden exists");
        let dir = tempfile::tempdir().unwrap();
        let files = model.open(dir.path(), dtype);
        let mut setup = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[4096]);
        setup.chunk = 48;
        setup.threads = 2;
        let cluster = setup.start(&files);
        let rows = || -> Rows {
            let rows = std::mem::take(&mut *cluster.logits.lock().unwrap());
            rows.into_iter().map(|(position, row)| (position, row.iter().map(|x| x.to_bits()).collect())).collect()
        };
        // One token more than a whole number of rBlocks, so all but the last token get cached.
        let prompt = crate::common::cluster::prompt(1, 97);
        let first = tokens(cluster.submit(prompt.clone(), 24, false));
        let alone = rows();
        assert_eq!(alone.len(), 24);
        let second = tokens(cluster.submit(prompt.clone(), 24, false));
        assert!(cluster.node.stats().counters.cached_tokens >= 96, "nothing was cached");
        assert!(first == second && alone == rows(), "{name}: output differs with a cached prefix");

        let others: Vec<_> =
            (2..9).map(|i| cluster.submit(crate::common::cluster::prompt(i, 30 * i as usize), 40, false)).collect();
        let batched = tokens(cluster.submit(prompt, 24, false));
        others.into_iter().for_each(|stream| drop(tokens(stream)));
        let all = rows();
        assert_eq!(first, batched, "{name}: tokens differ with concurrent requests");
        assert!(alone.iter().all(|row| all.contains(row)), "{name}: logits differ with concurrent requests");
        cluster.stop();
    }
}

/// Checkpoints that differ only in one FP8 scale must have different fingerprints.
#[test]
fn fingerprint_covers_fp8_scales() {
    let models = GoldenModel::all();
    let model = models.iter().find(|m| m.name == "qwen3").expect("the golden exists");
    let dir = tempfile::tempdir().unwrap();
    synth_fp8_to(dir.path(), &model.config, model.seed, Scaling::Tensor).unwrap();
    let fingerprint = || {
        let cluster = Setup::new(FabricChoice::Shm, KvDtype::F32, &[256]).start(&load::open(dir.path()).unwrap());
        let found = cluster.node.model().expect("the node runs a model");
        cluster.stop();
        found
    };
    let before = fingerprint();
    assert_eq!(fingerprint(), before);
    let path = dir.path().join("model.safetensors");
    let mut bytes = std::fs::read(&path).unwrap();
    let offset = {
        let tensors = safetensors::SafeTensors::deserialize(&bytes).unwrap();
        let scale = tensors.tensor("model.layers.0.mlp.down_proj.weight_scale").unwrap();
        scale.data().as_ptr().addr() - bytes.as_ptr().addr()
    };
    // Flip the lowest mantissa bit of the scale.
    bytes[offset] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    assert_ne!(fingerprint(), before);
}

#[test]
fn smollm2_matches_llama_cpp_except_at_near_ties() {
    let files = distkv_model::load::open(&crate::common::smollm2::path()).unwrap();
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::F32, &[512]);
    setup.threads = 2;
    let cluster = setup.start(&files);
    let mut exact = 0;
    for greedy in crate::common::smollm2::golden().greedy {
        let mut found = tokens(cluster.submit(greedy.ids.clone(), greedy.float32.len(), false));
        // Ignore the tokens after EOS.
        if let Some(end) = found.iter().position(|t| files.config.eos.contains(t)) {
            found.truncate(end);
        }
        let until_end =
            |ids: &[u32]| -> Vec<u32> { ids.iter().copied().take_while(|t| !files.config.eos.contains(t)).collect() };
        assert_eq!(found, until_end(&greedy.float32), "{:?}", greedy.prompt);
        if greedy.exact {
            assert_eq!(found, until_end(&greedy.llama_cpp), "{:?}", greedy.prompt);
            exact += 1;
        }
    }
    assert!(exact >= 3);
    cluster.stop();
}

#[test]
fn batch_invariant_output_is_identical_under_load() {
    let setup = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[]);
    let setup = Setup { threads: 2, math: Math::Fast, batch_invariant: true, ..setup };
    let requests = if crate::common::is_long() { 24 } else { 8 };
    for model in crate::common::kinds_of_models() {
        let dir = tempfile::tempdir().unwrap();
        let crowd = crate::common::crowd::Crowd { requests, longest: 100, answer: 6 };
        assert_eq!(crowd.others(&setup, &model.open(dir.path(), DType::Bf16)), [0; 3], "{}", model.name);
    }
    // With quantized weights and f32 math, the small-batch and large-batch kernels differ on every CPU.
    let files = load::open(&crate::common::smollm2::path()).unwrap();
    let crowd = crate::common::crowd::Crowd { requests: 12, longest: 40, answer: 4 };
    let setup = Setup { math: Math::Exact, ..setup };
    assert_eq!(crowd.others(&setup, &files), [0; 3]);
    assert_ne!(crowd.others(&Setup { batch_invariant: false, ..setup }, &files), [0; 3], "vacuous test");
}

mod long {
    use super::*;

    #[test]
    fn smollm2_fast_math_matches_float32_except_at_near_ties() {
        let files = distkv_model::load::open(&crate::common::smollm2::path()).unwrap();
        for nodes in [&[512][..], &[64, 64, 64, 64]] {
            let mut setup = Setup::new(FabricChoice::Shm, KvDtype::F32, nodes);
            // Planned moves happen at a step that depends on timing, which would change the rounding from run to run.
            // `dist::moves` tests them in exact arithmetic.
            setup.threads = 2;
            setup.math = Math::Fast;
            setup.move_blocks = 0;
            let cluster = setup.start(&files);
            let mut same = 0;
            let mut all = 0;
            for greedy in crate::common::smollm2::golden().greedy {
                let found = tokens(cluster.submit(greedy.ids.clone(), greedy.float32.len(), false));
                let (common, end) =
                    greedy.common(&found, &files.config.eos).unwrap_or_else(|e| panic!("on {nodes:?}: {e}"));
                same += common;
                all += end;
            }
            assert!(2 * same > all, "on {nodes:?} only {same} tokens of {all} match before divergence");
            cluster.stop();
        }
    }
}
