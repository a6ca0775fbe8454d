//! A prompt of 101 rBlocks on one of four loaded instances with 64 each.

use std::time::Duration;

use super::tests::World;
use crate::lendable::Contention;

const LONG: u64 = 1;

/// Other requests have borrowed `lent` blocks, and `free` are lendable. A short request is queued behind the long one.
fn loaded(lent: usize, free: usize) -> World {
    let mut world = World::new(64, 192);
    let contention = Some(Contention { lent, is_claimed: false, neighbors: 3 });
    world.report(|report| (report.free, report.contention) = (free, contention));
    world.add(LONG, 1600, 2);
    world.add(2, 100, 1000);
    world.step();
    world
}

fn admitted(world: &World) -> Vec<u64> {
    world.scheduler.admitted().iter().map(|s| s.id).collect()
}

fn wanted(world: &World) -> u32 {
    world.scheduler.claim.map_or(0, |claim| claim.blocks)
}

#[test]
fn it_lets_others_pass_while_another_has_the_memory_and_then_takes_an_equal_share() {
    let mut world = loaded(100, 92);
    assert_eq!((admitted(&world), world.scheduler.stats().waiting, wanted(&world)), (vec![2], 1, 0));
    world.report(|report| (report.free, report.contention.as_mut().unwrap().lent) = (192, 0));
    world.step();
    assert_eq!((admitted(&world), world.scheduler.stats().borrowed), (vec![2, LONG], 76));
}

#[test]
fn it_claims_memory_here_and_elsewhere_until_enough_is_free() {
    let mut world = loaded(0, 10);
    world.add(3, 600, 2);
    world.step();
    assert_eq!((admitted(&world), wanted(&world)), (vec![2], 76), "38 more blocks would leave too few");
    world.report(|report| report.free = 80);
    world.step();
    assert!(admitted(&world).contains(&LONG));
}

#[test]
fn it_gives_up_its_claim_to_one_that_goes_first() {
    let mut world = loaded(0, 10);
    world.report(|report| report.contention.as_mut().unwrap().is_claimed = true);
    world.add(3, 600, 100);
    world.step();
    assert_eq!((admitted(&world), wanted(&world)), (vec![2, 3], 0));
}

#[test]
fn it_is_not_deferred_forever_or_once_the_load_has_gone() {
    let ends: [fn(&mut World); 2] =
        [|world| world.now += Duration::from_secs(300), |world| world.report(|report| report.contention = None)];
    for end in ends {
        let mut world = loaded(100, 92);
        end(&mut world);
        world.step();
        assert_eq!((admitted(&world), world.scheduler.stats().deferred), (vec![2, LONG], 0));
    }
}

#[test]
fn it_can_be_cancelled_while_deferred() {
    let mut world = loaded(0, 10);
    assert!(world.scheduler.remove(LONG).is_some());
    world.step();
    assert_eq!((world.scheduler.stats().waiting, wanted(&world)), (0, 0));
}
