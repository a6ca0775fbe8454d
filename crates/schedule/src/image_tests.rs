//! Scheduler tests for prompts with images. The fake model checks every step: it has only encoded images, and it cuts
//! no bidirectional one.

use distkv_kv::groups::{LocalGroups, Windows};

use super::fake_model::{World, one_seed_with_images};
use super::interface::Event;

#[test]
fn prompts_with_images_finish_under_random_losses() {
    for seed in 0..300 {
        let windows = Windows { groups: 1, tokens: 40 };
        let groups = [Windows::default().into(), windows.into(), LocalGroups::State(2)][seed as usize / 2 % 3];
        let is_bidirectional = seed % 2 == 0 && !matches!(groups, LocalGroups::State(_));
        one_seed_with_images(seed, groups, Some(is_bidirectional));
    }
}

#[test]
fn the_step_after_the_tower_only_decodes() {
    let mut world = World::new(1, 64, &[], 1);
    world.add(1, World::prompt(1, 10), 50);
    world.step(0.0);
    world.add(2, World::prompt(2, 300), 1);
    for has_encoded in [true, false, true] {
        if has_encoded {
            world.scheduler.handle(Event::EncodedImages);
        }
        world.step(0.0);
        assert_eq!((world.batch.is_decode(), world.scheduler.owes_prefill()), (has_encoded, has_encoded));
    }
}
