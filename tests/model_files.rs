//! Checks model loading and tokenization against numpy, transformers and llama.cpp.

use std::collections::BTreeMap;

use distkv_compute::device::cpu::{CpuDevice, CpuOptions};
use distkv_compute::device::tensor::DType;
use distkv_model::config::{AttentionKind, Mixer};
use distkv_model::hf;
use distkv_model::load;
use distkv_model::safetensors::locate;
use distkv_model::synth;
use distkv_model::transformer::Transformer;
use distkv_model::weights::Param;
use safetensors::SafeTensors;

use crate::common::golden::GoldenModel;

#[test]
fn golden_models_have_the_weights_that_numpy_computed() {
    for model in GoldenModel::all() {
        let dir = tempfile::tempdir().unwrap();
        let files = model.open(dir.path(), DType::F32);
        let is_sampled = |param| {
            let place = locate(&files.params, &files.config, param, 32);
            place.first == 0 && place.tensor == model.weights.name
        };
        let (param, _) = files.params.all(&files.config).find(|(param, _)| is_sampled(*param)).expect(&model.name);
        let tensor = files.weights.get(param).unwrap();
        let first: Vec<f32> = tensor.bytes.as_chunks::<4>().0.iter().take(4).map(|b| f32::from_le_bytes(*b)).collect();
        assert_eq!(first, model.weights.first, "{}", model.name);
        assert_eq!(model.logits.len(), model.positions.len());
        assert!(model.logits.iter().all(|l| l.len() == files.config.vocab));
        assert!(model.smallest_margin >= 1e-3 && model.prompt.len() == 80 && model.greedy.len() == 64);
        assert_eq!(model.difference(0, &model.logits[0]), 0.0);
    }
}

/// The tests of the goldens allow a difference of 0.001 on CPUs.
#[test]
fn a_reference_without_any_one_mechanism_misses_its_golden() {
    let ablations: BTreeMap<String, BTreeMap<String, Vec<f32>>> =
        serde_json::from_str(include_str!("golden/ablations.json")).unwrap();
    let models = GoldenModel::all();
    for (name, mechanisms) in &ablations {
        let model = models.iter().find(|model| model.name == *name).expect(name);
        for (mechanism, logits) in mechanisms {
            let difference = model.difference(model.positions.len() - 1, logits);
            assert!(difference > 0.01, "{name} without {mechanism}: the logits differ by only {difference}");
        }
    }
    assert!(!ablations.is_empty());
}

#[test]
fn rope_and_sliding_windows_match_transformers() {
    for model in GoldenModel::all() {
        let config = hf::parse(&model.config, None).unwrap().model;
        let close = |a: f32, b: f32| (a - b).abs() <= 1e-6 * b.abs();
        let rotates =
            |mixer: &Mixer| !matches!(mixer, Mixer::Recurrent(_) | Mixer::Attention(AttentionKind { rope: false, .. }));
        let has_rope = config.mixers.iter().any(rotates) && !config.rope.inv_freq.is_empty();
        assert_eq!(has_rope, model.rope.is_some(), "{}", model.name);
        if let Some(rope) = &model.rope {
            assert_eq!(config.rope.inv_freq.len(), rope.inv_freq.len());
            for (actual, expected) in config.rope.inv_freq.iter().zip(&rope.inv_freq) {
                assert!(close(*actual, *expected), "{}: got {actual}, expected {expected}", model.name);
            }
            assert!(close(config.rope.magnitude, rope.magnitude), "{}", model.name);
        }
        // Nemotron's feed-forward blocks have entries of their own.
        let windows: Vec<_> = (0..config.stored_block(config.layers)).map(|layer| config.window(layer)).collect();
        assert_eq!(windows, model.windows, "{}", model.name);
    }
}

#[test]
fn smollm2_tokenizer_matches_llama_cpp_and_round_trips() {
    let files = load::open(&crate::common::smollm2::path()).unwrap();
    let tokenizer = files.tokenizer.as_ref().unwrap();
    let golden = crate::common::smollm2::golden();
    assert!(golden.tokens.len() >= 18);
    let prompts = golden.greedy.iter().map(|g| (&g.prompt, &g.ids));
    for (text, ids) in golden.tokens.iter().map(|t| (&t.text, &t.ids)).chain(prompts) {
        assert_eq!(&tokenizer.encode(text, true).unwrap(), ids, "{text:?}");
        assert_eq!(&tokenizer.decode(ids, false).unwrap(), text);
        let mut stream = tokenizer.stream_with_special();
        let mut streamed = String::new();
        for id in ids {
            streamed.extend(stream.push(*id).unwrap());
        }
        assert_eq!(&(streamed + &stream.finish()), text);
    }
}

#[test]
fn smollm2_uses_the_chat_template_in_its_gguf() {
    let files = load::open(&crate::common::smollm2::path()).unwrap();
    let question = serde_json::json!({"role": "user", "content": "What is 2+2?"});
    let prompt = files.chat().unwrap().render(&[question], None, true).unwrap();
    assert!(crate::common::smollm2::golden().greedy.iter().any(|g| g.prompt == prompt), "{prompt}");
    assert_eq!(files.config.eos, [0, 2]);
}

/// Reads a field such as `VmHWM` from `/proc/self/status`, in bytes.
fn memory(name: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|l| l.starts_with(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 1024
}

/// nextest runs this test in its own process; with other
/// runners, concurrent tests can only increase the measured peak.
#[test]
fn loading_never_holds_the_weights_twice() {
    let dir = tempfile::tempdir().unwrap();
    let config = synth::shape("bench-125m").unwrap();
    let bytes = synth::synth_to(dir.path(), &config, 1, DType::Bf16).unwrap().bytes;
    let before = memory("VmRSS");
    let files = load::open(dir.path()).unwrap();
    let mut device = CpuDevice::new(CpuOptions { max_rows: 1, ..CpuOptions::default() }).unwrap();
    let mut loaded = 0;
    let _model = Transformer::load(&mut device, &files.config, &*files.weights, 1, 1, |bytes| loaded = bytes).unwrap();
    let peak = memory("VmHWM") - before;
    assert_eq!(loaded, bytes);
    assert!(peak >= bytes, "the peak is below the size of the weights");
    println!("peak RSS is {:.3}x the weights", peak as f64 / bytes as f64);
    assert!(peak < bytes + bytes * 15 / 100, "peak {peak} for {bytes} bytes of weights");
}

/// Uses the tensor names and configuration layout of a vision-language checkpoint.
#[test]
fn multimodal_checkpoint_loads_its_language_model() {
    let model = GoldenModel::named("mistral-no-window");
    let text_only = tempfile::tempdir().unwrap();
    let multimodal = tempfile::tempdir().unwrap();
    let files = model.open(text_only.path(), DType::F32);
    let bytes = std::fs::read(text_only.path().join("model.safetensors")).unwrap();
    let tensors = SafeTensors::deserialize(&bytes).unwrap();
    let mut renamed: Vec<_> = tensors.iter().map(|(name, tensor)| (format!("language_model.{name}"), tensor)).collect();
    let image = renamed[0].1.clone();
    renamed
        .extend(["vision_tower.ln_pre.weight", "multi_modal_projector.norm.bias"].map(|n| (n.into(), image.clone())));
    std::fs::write(multimodal.path().join("model.safetensors"), safetensors::serialize(renamed, None).unwrap())
        .unwrap();
    let config = serde_json::json!({"model_type": "mistral3", "text_config": model.config, "vision_config": {}});
    std::fs::write(multimodal.path().join("config.json"), config.to_string()).unwrap();
    let text = load::open(multimodal.path()).unwrap();
    assert_eq!((&text.config, text.weights.total_bytes()), (&files.config, files.weights.total_bytes()));
    for (param, _) in files.params.all(&files.config) {
        let [actual, expected] = [&text, &files].map(|files| files.weights.get(param).unwrap().bytes.to_vec());
        assert!(actual == expected, "{param:?}");
    }
}

#[test]
fn weights_generated_in_memory_repeat_the_first_layer_of_the_files() {
    let model = GoldenModel::named("phi4");
    let dir = tempfile::tempdir().unwrap();
    let files = model.open(dir.path(), DType::Bf16);
    let generated = synth::synth_in_memory(&model.name, &model.config, model.seed).unwrap();
    assert_eq!(generated.weights.total_bytes(), files.weights.total_bytes());
    for (param, _) in files.params.all(&files.config) {
        let first = if let Param::Layer(_, kind) = param { Param::Layer(0, kind) } else { param };
        assert!(generated.weights.get(param).unwrap().bytes == files.weights.get(first).unwrap().bytes, "{param:?}");
    }
}

#[test]
fn the_benchmark_of_a_share_counts_only_its_bytes() {
    let bytes_per_step = |ranks: &str| {
        let mut bench = std::process::Command::new(env!("CARGO_BIN_EXE_distkv"));
        bench.args(["bench", "model", "--shape", "bench-125m", "--prefill", "0", "--depth", "0", "--steps", "1"]);
        let output = bench.args(["--no-pin", "--json", "-", "--tensor-parallel-size", ranks]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let figure = |name: &str| {
            let mut figures = report["figures"].as_array().unwrap().iter();
            figures.find(|figure| figure["name"] == format!("decode batch 1 depth 0 {name}")).unwrap()["value"].as_f64()
        };
        figure("bytes read").unwrap() * 1e9 / figure("median").unwrap()
    };
    // Twelve layers and the LM head, in bf16. Every rank also has the norms.
    let matrices = 2.0 * 768.0 * (12.0 * (2.0 * 768.0 + 2.0 * 256.0 + 3.0 * 2048.0) + 32000.0);
    for (ranks, want) in [("1", matrices), ("4", matrices / 4.0)] {
        let bytes = bytes_per_step(ranks);
        assert!((1.0..1.01).contains(&(bytes / want)), "{ranks} ranks: {bytes} bytes instead of {want}");
    }
}
