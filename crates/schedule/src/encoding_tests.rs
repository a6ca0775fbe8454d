//! The steps of an encoder.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::encoding::{EncoderLimits, EncoderQueue};
use crate::fairness::Flow;
use crate::waits::Wait;

const NOW: Duration = Duration::ZERO;

fn queue(rows: usize) -> EncoderQueue {
    EncoderQueue::new(EncoderLimits { rows, inputs: 8, longest_step: None })
}

fn flow(tenant: u64, request: u64) -> Flow {
    Flow { tenant, request, ..Flow::default() }
}

/// Each job of the next step, with its number of inputs.
fn next(queue: &mut EncoderQueue) -> Vec<(u64, usize)> {
    let items = queue.next_step(NOW).map(|step| step.items).unwrap_or_default();
    queue.check();
    items.iter().map(|item| (item.job, item.inputs.len())).collect()
}

#[test]
fn a_step_has_the_inputs_of_several_requests_within_its_limits() {
    let mut queue = queue(100);
    (1..=3).for_each(|job| queue.add(NOW, job, flow(0, job), vec![20, 20]));
    queue.add(NOW, 4, flow(0, 4), vec![300, 1]);
    queue.add(NOW, 5, flow(0, 4), vec![1; 10]);
    assert_eq!(queue.backlog(), (431, 6 * 400 + 90_000 + 11));
    let steps = [(); 6].map(|()| next(&mut queue));
    let expected = [&[(1, 2), (2, 2), (3, 1)][..], &[(3, 1)], &[(4, 1)], &[(4, 1), (5, 7)], &[(5, 3)], &[]];
    assert_eq!(steps, expected);
}

#[test]
fn a_query_passes_a_batch_but_many_queries_do_not_starve_it() {
    let mut queue = queue(10);
    queue.add(NOW, 0, flow(0, 0), vec![10; 50]);
    assert_eq!(next(&mut queue), [(0, 1)]);
    let passed = (1..1000).take_while(|&job| {
        queue.add(NOW, job, flow(0, job), vec![10]);
        next(&mut queue) == [(job, 1)]
    });
    assert!((50..=100).contains(&passed.count()));
}

#[test]
fn tenants_share_the_rows_and_priority_counts_only_within_one() {
    let mut queue = queue(80);
    (1..=20).for_each(|job| queue.add(NOW, job, Flow { priority: -5, ..flow(1, job) }, vec![10; 8]));
    (0..5).for_each(|_| drop(next(&mut queue)));
    queue.add(NOW, 21, flow(2, 21), vec![10; 4]);
    queue.add(NOW, 22, Flow { priority: -1, ..flow(2, 22) }, vec![20; 100]);
    assert_eq!(next(&mut queue), [(6, 4), (22, 2)]);
}

#[test]
fn steps_shrink_to_their_time_limit() {
    let longest_step = Some(Duration::from_millis(100));
    let mut queue = EncoderQueue::new(EncoderLimits { rows: 1000, inputs: 1000, longest_step });
    queue.add(NOW, 1, flow(0, 1), vec![10; 10_000]);
    let mut settle = |us_per_row: u64| {
        let steps = (0..30).map(|_| {
            let step = queue.next_step(NOW).unwrap();
            queue.observe(&step, Duration::from_micros(us_per_row * step.rows as u64));
            step.rows
        });
        steps.fold(0, |_, rows| rows)
    };
    assert_eq!([10, 500].map(&mut settle), [1000, 200]);
}

#[test]
fn only_an_input_that_exceeds_a_step_is_sliced() {
    let mut queue = queue(100);
    queue.add(NOW, 1, flow(0, 1), vec![60, 40, 101, 800]);
    assert_eq!(Vec::from_iter(std::iter::from_fn(|| queue.next_step(NOW)).map(|step| step.slices)), [1, 2, 8]);
}

#[test]
fn steps_are_short_while_a_neighbor_has_work() {
    let mut queue = EncoderQueue::new(EncoderLimits::GPU);
    queue.add(NOW, 1, flow(0, 1), vec![4096; 3]);
    let steps = [true, false].map(|is_busy| {
        queue.has_busy_neighbor = is_busy;
        queue.next_step(NOW).map(|step| (step.rows, step.slices))
    });
    assert_eq!(steps, [Some((4096, 4)), Some((8192, 1))]);
}

#[test]
fn long_waits_are_reported() {
    let mut queue = queue(10);
    let at = Duration::from_secs;
    queue.add(at(0), 1, flow(0, 1), vec![10; 2]);
    queue.add(at(1), 2, flow(0, 2), vec![30]);
    queue.next_step(at(2));
    let waits = |now| Vec::from_iter(queue.waiters(now).iter().map(|it| (it.seq, it.wait, it.waited)));
    assert_eq!(waits(at(2)), [(2, Wait::Queue, at(1))]);
    assert_eq!(waits(at(4)), [(2, Wait::Queue, at(3)), (1, Wait::Rows, at(2))]);
    assert_eq!(queue.waiting_tenants().count(), 1);
}

#[test]
fn every_input_is_computed_once_and_in_order_unless_its_job_is_removed() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut queue = queue(64);
    let mut left = BTreeMap::new();
    for job in 0.. {
        if job < 2000 && rng.random_bool(0.3) {
            let lengths = Vec::from_iter((0..rng.random_range(1..12)).map(|_| rng.random_range(1..80)));
            left.insert(job, 0..lengths.len());
            let flow = Flow { priority: rng.random_range(0..2), ..flow(rng.random_range(0..3), job / 8) };
            queue.add(NOW, job, flow, lengths);
        }
        let canceled = job.saturating_sub(rng.random_range(0..200));
        queue.remove(canceled);
        left.remove(&canceled);
        let step = queue.next_step(NOW).unwrap_or_default();
        queue.check();
        assert!(step.rows <= 64 || step.items.len() == 1 && step.items[0].inputs.len() == 1);
        for item in &step.items {
            let inputs = left.remove(&item.job).unwrap();
            assert_eq!((item.inputs.start, item.is_last), (inputs.start, item.inputs.end == inputs.end));
            left.extend((!item.is_last).then_some((item.job, item.inputs.end..inputs.end)));
        }
        if job >= 2000 && step.items.is_empty() {
            break;
        }
    }
    assert!(left.is_empty() && queue.is_empty() && queue.backlog() == (0, 0));
}
