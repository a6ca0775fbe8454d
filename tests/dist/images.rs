//! Prompts with images match transformers for each family of towers, wherever their KV is.

use distkv::kv::rblock::KvDtype;
use distkv::node::transports::FabricChoice;

use crate::common::cluster::Setup;
use crate::common::tiers::Tier;
use crate::common::vision::{MODELS, Trial, VisionModel};

const LIMIT: f32 = 1e-3;

fn for_each_model(run: impl Fn(&VisionModel, &Trial) -> f32) {
    for model in MODELS.map(VisionModel::write) {
        let setup = Setup::new(FabricChoice::Shm, KvDtype::F32, &[]);
        let trial = Trial { setup, generated: model.golden.greedy.len(), limit: LIMIT };
        println!("{}: {:.1e}", model.name, run(&model, &trial));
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
fn a_prefix_hit_in_each_tier_matches_transformers() {
    for_each_model(|model, trial| {
        Tier::ALL.map(|tier| model.run_after_hit(trial, tier)).into_iter().fold(0.0, f32::max)
    });
}

#[test]
fn a_request_that_loses_a_creditor_matches_transformers() {
    for_each_model(VisionModel::run_losing_a_creditor);
}
