//! Proposals in the scheduler. The seeded tests of the fake model also make them, under losses and with stages.

use distkv_kv::groups::{LocalGroups, Windows};

use super::fake_model::World;
use super::interface::{MAX_REPLAYED, SchedulerConfig};

#[test]
fn accepted_proposals_save_steps_in_every_kind_of_layer_group() {
    let windows = Windows { groups: 2, tokens: 40 };
    let both = LocalGroups::StateAndIndex { blocks: 3, span: 3 };
    for groups in [LocalGroups::default(), windows.into(), LocalGroups::State(3), LocalGroups::Index { span: 4 }, both]
    {
        let [plain, speculating] = [false, true].map(|speculates| {
            let mut world = World::with_groups(1, 100, &[], 1, groups);
            world.speculates = speculates;
            world.add(1, World::prompt(1, 30), 300);
            world.finish(1, 0.0);
            world
        });
        assert!(speculating.verified.iter().all(|count| *count > 20), "{groups:?}: {:?}", speculating.verified);
        assert_eq!(speculating.steps + speculating.verified[0], plain.steps, "{groups:?}");
    }
}

#[test]
fn accepted_tokens_are_replayed_as_decode_rows() {
    let mut world = World::with_groups(1, 100, &[], 1, LocalGroups::State(3));
    world.speculates = true;
    world.add(1, World::prompt(1, 30), 300);
    let mut prefill_rows = 0;
    let mut replayed_rows = 0;
    while !world.done.contains(&1) {
        world.step(0.0);
        prefill_rows += world.batch.tokens.len() - world.batch.decoding as usize;
        let generated = world.batch.items.iter().filter(|item| item.position >= 30);
        replayed_rows += generated.map(|item| item.end() - item.position as usize - 1).sum::<usize>();
    }
    assert!(prefill_rows == 30 && replayed_rows > 20, "{prefill_rows} and {replayed_rows}");
}

#[test]
fn a_sequence_with_remote_kv_verifies_proposals_too() {
    let mut world = World::new(1, 8, &[60], 1);
    world.speculates = true;
    world.add(1, World::prompt(1, 400), 200);
    world.finish(1, 0.0);
    assert!(world.failed.is_empty() && world.verified[0] > 50, "{:?}", world.verified);
}

#[test]
fn a_replay_verifies_a_proposal_too() {
    let steps = |groups| {
        let mut world = World::with_groups(1, 400, &[], 1, groups);
        world.speculates = true;
        world.add(1, World::prompt(1, 30), 1500);
        let mut longest = 0;
        while !world.done.contains(&1) {
            world.step(0.0);
            longest = longest.max(world.batch.decoding);
        }
        assert!(longest <= 16, "a step has decoded {longest} rows of one sequence");
        world.steps as f64
    };
    // Steps that take a checkpoint have no proposal, and those of a state of this size are 128 tokens apart.
    let dense = steps(LocalGroups::default());
    let hybrid = steps(LocalGroups::State(64));
    assert!(dense / hybrid > 0.9, "{dense} and {hybrid} steps");
}

#[test]
fn a_batch_of_one_gets_the_logits_for_a_replay_and_a_proposal() {
    let [one, many] = [1, 64].map(|sequences| SchedulerConfig::CPU.sized(256, sequences).with_room_for_replay(1));
    assert_eq!([one.max_logits, one.max_rows, many.max_logits], [MAX_REPLAYED + 2, 256 + MAX_REPLAYED + 2, 64]);
}
