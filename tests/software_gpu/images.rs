//! Vision towers, and steps with image rows.

use super::{AMPERE, HOPPER, check};

#[test]
fn towers_pass_the_check_of_their_feature() {
    check(AMPERE, "image_check --models gemma4-e,qwen3-vl");
}

#[test]
fn multimodal_rope_and_deepstack_match_transformers() {
    check(AMPERE, "images --models qwen3-vl");
}

#[test]
fn bidirectional_images_match_transformers() {
    check(AMPERE, "images --models gemma3");
}

mod long {
    use super::*;
    use crate::common::vision::MODELS;

    #[test]
    fn every_tower_matches_transformers_wherever_its_kv_is() {
        check(AMPERE, &format!("image_check images pooled_images --models {}", MODELS.join(",")));
    }

    #[test]
    fn every_tower_matches_transformers_on_hopper() {
        check(HOPPER, &format!("image_check images --models {}", MODELS.join(",")));
    }
}
