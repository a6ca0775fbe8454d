//! Checkpoints that store a golden model in another way: with KV cache scales, or with stacked experts.

use std::path::Path;

use distkv_compute::device::tensor::DType;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_model::kv_scales;
use distkv_model::load::{self, ModelFiles};

use crate::common::cluster::{Setup, tokens};
use crate::common::golden::GoldenModel;
use crate::common::tensors::{self, Tensors};

fn golden(name: &str) -> GoldenModel {
    GoldenModel::all().into_iter().find(|model| model.name == name).unwrap()
}

/// Writes `model` to `dir` with its tensors changed by `edit`, and opens it.
fn edited(model: &GoldenModel, dir: &Path, edit: impl FnOnce(&mut Tensors)) -> ModelFiles {
    drop(model.open(dir, DType::F32));
    tensors::edit(dir, edit);
    load::open(dir).unwrap()
}

fn add_kv_scales(tensors: &mut Tensors, key: f32, value: f32) {
    let attention = tensors.keys().filter_map(|name| name.strip_suffix("o_proj.weight").map(String::from));
    for module in attention.collect::<Vec<_>>() {
        tensors.insert(format!("{module}k_scale"), (vec![], vec![key]));
        tensors.insert(format!("{module}v_scale"), (vec![1], vec![value]));
    }
}

fn with_kv_scales(mut files: ModelFiles) -> ModelFiles {
    files.config.kv_scales = kv_scales::read(&files.config, &*files.weights).unwrap();
    assert!(!files.config.kv_scales.is_empty());
    files
}

/// The logits after the golden prompt.
fn logits(model: &GoldenModel, files: &ModelFiles, kv_dtype: KvDtype) -> Vec<f32> {
    let cluster = Setup::new(FabricChoice::Shm, kv_dtype, &[256]).start(files);
    tokens(cluster.submit(model.prompt.clone(), 1, false));
    let (_, logits) = cluster.logits.lock().unwrap().remove(0);
    cluster.stop();
    logits
}

fn difference_to_golden(model: &GoldenModel, logits: &[f32]) -> f32 {
    model.difference(model.positions.iter().position(|&position| position + 1 == model.prompt.len()).unwrap(), logits)
}

/// With biases, QK-norm of each kind, fused projections, attention sinks and gated attention.
#[test]
fn kv_scales_do_not_change_what_a_model_computes() {
    for model in ["llama-biases", "qwen3", "gemma3", "olmo2", "phi4", "gpt-oss", "qwen3.5"].map(golden) {
        let dir = tempfile::tempdir().unwrap();
        let files = with_kv_scales(edited(&model, dir.path(), |tensors| add_kv_scales(tensors, 0.03, 5.0)));
        let difference = difference_to_golden(&model, &logits(&model, &files, KvDtype::F32));
        assert!(difference <= 1e-3, "{}: {difference}", model.name);
    }
}

#[test]
fn kv_scales_bring_large_keys_and_values_into_the_range_of_fp8() {
    let (model, dirs) = (golden("llama2-mha"), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    let expected = logits(&model, &model.open(dirs[0].path(), DType::F32), KvDtype::Fp8);
    let large = edited(&model, dirs[1].path(), |tensors| {
        for (projection, exponent) in [("q_proj", -10), ("k_proj", 10), ("v_proj", 12), ("o_proj", -12)] {
            let weights = tensors.iter_mut().filter(|(name, _)| name.contains(projection));
            weights.flat_map(|(_, (_, values))| values).for_each(|value| *value *= 2f32.powi(exponent));
        }
        add_kv_scales(tensors, 1000.0, 4000.0);
    });
    let clamped = difference_to_golden(&model, &logits(&model, &large, KvDtype::Fp8));
    assert!(clamped > 2.0 * difference_to_golden(&model, &expected), "{clamped}");
    assert_eq!(logits(&model, &with_kv_scales(large), KvDtype::Fp8), expected);
}

#[test]
fn kv_scales_of_a_latent_cache_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let files = edited(&golden("deepseek-v2-lite"), dir.path(), |tensors| add_kv_scales(tensors, 0.03, 5.0));
    assert!(kv_scales::read(&files.config, &*files.weights).unwrap_err().to_string().contains("latent"));
}

#[test]
fn stacked_experts_match_transformers() {
    for model in ["qwen3.5-moe", "mistral4"].map(golden) {
        let dir = tempfile::tempdir().unwrap();
        let files = edited(&model, dir.path(), tensors::stack_experts);
        let difference = difference_to_golden(&model, &logits(&model, &files, KvDtype::F32));
        assert!(difference <= 1e-3, "{}: {difference}", model.name);
    }
}
