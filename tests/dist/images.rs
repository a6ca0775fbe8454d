//! Prompts with images match transformers for each family of towers, wherever their KV is.

use std::sync::Arc;

use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::{self, ModelFiles};
use distkv_model::vision;
use safetensors::tensor::TensorView;
use safetensors::{Dtype, SafeTensors};

use crate::common::cluster::Setup;
use crate::common::tensors;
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

/// Bidirectional attention within an image, shared KV, multimodal RoPE with DeepStack, and a recurrent state.
fn for_each_model(run: impl Fn(&VisionModel, &Trial) -> f32) {
    for_models(if crate::common::is_long() { &MODELS } else { &["gemma3", "gemma4-e", "qwen3-vl", "qwen3.5"] }, run);
}

fn for_models(names: &[&'static str], run: impl Fn(&VisionModel, &Trial) -> f32) {
    for model in names.iter().copied().map(VisionModel::write) {
        println!("{}: {:.1e}", model.name, run(&model, &trial(&model)));
    }
}

#[test]
fn whole_prompts_match_transformers() {
    for_models(&MODELS, |model, trial| model.run(trial, 512));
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
    let stored = SafeTensors::deserialize(&bytes).unwrap();
    let mut stacked = Vec::new();
    for layer in stored.names().iter().filter_map(|name| name.strip_suffix(".0.down_proj.weight")) {
        for (name, parts) in [("gate_up_proj", &["gate_proj", "up_proj"][..]), ("down_proj", &["down_proj"])] {
            let mut shape = vec![0; 3];
            let mut data = Vec::new();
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

/// Mistral Large 4 has Mistral Small's tower, with other names and with RoPE on adjacent rows of Q and K.
#[test]
fn a_tower_in_the_format_of_mistral_large_4_matches_transformers() {
    const NAMES: &str = "vision_tower=vision_encoder multi_modal_projector.norm=pre_mm_projector_norm \
        multi_modal_projector.linear_1=vision_language_adapter.w_in multi_modal_projector.linear_2=vision_language_adapter.w_out \
        multi_modal_projector.= q_proj=wq k_proj=wk v_proj=wv o_proj=wo gate_proj=w1 down_proj=w2 up_proj=w3";
    let mut model = VisionModel::write("mistral3");
    let dir = tempfile::tempdir().unwrap();
    let head_dim = model.files.vision.as_ref().unwrap().config.heads.head_dim;
    for file in std::fs::read_dir(model.dir.path()).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), dir.path().join(file.file_name())).unwrap();
    }
    tensors::edit(dir.path(), |tensors| {
        let tower: Vec<_> =
            tensors.extract_if(.., |name, _| name.contains("vision_tower") || name.contains("projector")).collect();
        for (name, (shape, mut values)) in tower {
            if name.contains(".q_proj") || name.contains(".k_proj") {
                let rows: Vec<_> = values.chunks(shape[1]).collect();
                let source = |row: usize| row / head_dim * head_dim + row % 2 * head_dim / 2 + row % head_dim / 2;
                values = (0..shape[0]).flat_map(|row| rows[source(row)]).copied().collect();
            }
            let renames = NAMES.split_whitespace().map(|pair| pair.split_once('=').unwrap());
            let name =
                renames.fold(name.trim_start_matches("model.").to_owned(), |name, (from, to)| name.replace(from, to));
            tensors.insert(name, (shape, values));
        }
    });
    let config = std::fs::read_to_string(dir.path().join("config.json")).unwrap();
    let config = config.replace("\"mistral3\"", "\"mistral_large4\"").replace("Mistral3For", "MistralLarge4For");
    std::fs::write(dir.path().join("config.json"), config).unwrap();
    model.files = load::open(dir.path()).unwrap();
    model.files.vision = vision::open(&model.files, None, Default::default()).unwrap().map(Arc::new);
    model.run(&trial(&model), 512);
}
