//! Prompts with images match transformers for each family of towers, wherever their KV is.

use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::{self, ModelFiles};
use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors};

use crate::common::cluster::Setup;
use crate::common::tiers::Tier;
use crate::common::vision::{MODELS, Trial, VisionModel};

const LIMIT: f32 = 1e-3;

fn trial(model: &VisionModel) -> Trial {
    Trial {
        setup: Setup::new(FabricChoice::Shm, KvDtype::F32, &[]),
        generated: model.golden.greedy.len(),
        limit: LIMIT,
    }
}

fn for_each_model(run: impl Fn(&VisionModel, &Trial) -> f32) {
    for model in MODELS.map(VisionModel::write) {
        println!("{}: {:.1e}", model.name, run(&model, &trial(&model)));
    }
}

#[test]
fn whole_prompts_match_transformers() {
    for_each_model(|model, trial| model.run(trial, 512));
}

#[test]
fn chunks_that_are_shorter_than_an_image_match_transformers() {
    for_each_model(|model, trial| model.run(trial, 13));
}

#[test]
fn images_with_borrowed_kv_match_transformers() {
    for_each_model(|model, trial| model.run_borrowing(trial, 128));
}

#[test]
fn images_in_split_steps_match_transformers() {
    for_each_model(|model, trial| model.run_in_halves(trial));
}

#[test]
fn a_prefix_hit_in_each_tier_matches_transformers() {
    for_each_model(|model, trial| {
        Tier::ALL.map(|tier| model.run_after_hit(trial, tier)).into_iter().fold(0.0, f32::max)
    });
}

#[test]
fn a_request_that_loses_a_creditor_matches_transformers() {
    for_each_model(VisionModel::run_losing_a_creditor);
}

/// Qwen3-VL's checkpoints store all experts of a layer in two tensors, `[experts, inputs, outputs]`.
#[test]
fn stacked_and_transposed_experts_match_transformers() {
    let mut model = VisionModel::write("qwen3-vl-moe");
    let bytes = std::fs::read(model.dir.path().join("model.safetensors")).unwrap();
    let (stored, mut stacked) = (SafeTensors::deserialize(&bytes).unwrap(), Vec::new());
    for layer in stored.names().iter().filter_map(|name| name.strip_suffix(".0.down_proj.weight")) {
        for (name, parts) in [("gate_up_proj", &["gate_proj", "up_proj"][..]), ("down_proj", &["down_proj"])] {
            let (mut shape, mut data) = (vec![0; 3], Vec::new());
            let matrix = |expert: usize, part: &&str| stored.tensor(&format!("{layer}.{expert}.{part}.weight")).ok();
            while let Some(matrices) = parts.iter().map(|part| matrix(shape[0], part)).collect::<Option<Vec<_>>>() {
                let inputs = matrices[0].shape()[1];
                let rows: Vec<_> = matrices.iter().flat_map(|matrix| matrix.data().chunks(4 * inputs)).collect();
                data.extend((0..inputs).flat_map(|input| rows.iter().flat_map(move |row| &row[4 * input..][..4])));
                shape = vec![shape[0] + 1, inputs, rows.len()];
            }
            stacked.push((format!("{layer}.{name}"), shape, data));
        }
    }
    assert!(!stacked.is_empty());
    let stacked = stacked
        .iter()
        .map(|(name, shape, data)| (name.clone(), TensorView::new(Dtype::F32, shape.clone(), data).unwrap()));
    let others = stored.tensors().into_iter().filter(|(name, _)| !name.contains(".experts."));
    let dir = tempfile::tempdir().unwrap();
    safetensors::serialize_to_file(others.chain(stacked), None, &dir.path().join("model.safetensors")).unwrap();
    std::fs::copy(model.dir.path().join("config.json"), dir.path().join("config.json")).unwrap();
    model.files = ModelFiles { vision: model.files.vision.clone(), ..load::open(dir.path()).unwrap() };
    model.run(&trial(&model), 512);
}
