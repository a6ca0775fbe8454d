//! Tests of the price of a loan.

use super::fixtures::*;
use super::*;

/// Twenty requests of 2,000 tokens fill the pool, and `waiting` more wait.
fn full(waiting: usize) -> Demand {
    demand((0..20).map(|request| held(request, 125, &[])).collect(), &vec![125; waiting], 0)
}

fn offloaded(offer: Offer, demand: &Demand) -> usize {
    Forecast::new(&market([offer]), demand).offload(2500, |_| 0).map_or(0, |quote| quote.blocks)
}

#[test]
fn a_queue_borrows_from_a_fast_pool_but_not_from_a_slow_or_late_one() {
    let fast = offer(LENDER, 20_000, 1.0);
    assert_eq!([0, 4, 100].map(|waiting| offloaded(fast, &full(waiting))), [0, 500, 2500]);
    assert_eq!(offloaded(offer(LENDER, 20_000, 140.0), &full(100)), 0);
    assert_eq!(offloaded(late(fast, 700.0), &full(100)), 0);
    assert_eq!(offloaded(Offer { copy_ns: 1e6, ..fast }, &full(100)), 0);
}

#[test]
fn round_trips_that_one_request_cannot_repay_are_paid_for_many() {
    let far = late(offer(LENDER, 20_000, 1.0), 10.0);
    assert_eq!([1, 20].map(|waiting| offloaded(far, &full(waiting))), [0, 2500]);
}

#[test]
fn nothing_is_borrowed_where_a_larger_batch_gains_nothing() {
    let fast = offer(LENDER, 20_000, 1.0);
    assert_eq!(offloaded(fast, &Demand { prefill_ratio: 20.0, ..full(100) }), 0, "prefills hide the weights");
    assert_eq!(offloaded(fast, &Demand { queue: Vec::new(), ..full(100) }), 0, "the batch has no place");
}

#[test]
fn a_slow_creditor_that_the_steps_already_wait_for_gets_no_further_loan() {
    let mut demand = full(100);
    demand.running[0] = held(0, 120, &[(LENDER.0, 5)]);
    assert_eq!(offloaded(late(offer(LENDER, 20_000, 1.0), 700.0), &demand), 0);
}

#[test]
fn the_requests_of_the_creditor_count_too() {
    let with_users = |requests: f64| Offer { rent: requests * OWN.key_ns, ..offer(LENDER, 20_000, 1.0) };
    assert_eq!([10.0, 1000.0].map(|requests| offloaded(with_users(requests), &full(10))), [1250, 0]);
}

#[test]
fn a_prompt_pays_for_its_prefill_at_the_creditor() {
    let demand = demand(vec![held(1, 2000, &[])], &[1000], 500);
    let fast = offer(LENDER, 20_000, 1.0);
    let pays = |offer| Forecast::new(&market([offer]), &demand).prompt_loan(500, 16_000, 4096).unwrap().gain > 0.0;
    assert!(pays(fast));
    assert!(!pays(Offer { rates: Rates { pair_ns: 100.0 * OWN.pair_ns, ..fast.rates }, ..fast }));
}

#[test]
fn preemption_pays_only_if_the_creditor_costs_more_than_recomputing() {
    let mut demand = full(5);
    demand.running[0] = held(0, 125, &[(LENDER.0, 100)]);
    let gain = |reply_ms, steps| {
        let market = market([late(offer(LENDER, 0, 1.0), reply_ms)]);
        Forecast::new(&market, &demand).preemption(|held| held.request == 0, steps)
    };
    assert!(gain(700.0, 384.0) > 0.0 && gain(2.0, 384.0) < 0.0);
    assert!(gain(30.0, 384.0) > 0.0 && gain(30.0, 7.0) < 0.0, "a short migration is cheaper");
}

#[test]
fn a_step_waits_only_for_what_local_attention_does_not_hide() {
    let wait_ms = |slowdown| {
        let share = Share { rows: 1.0, keys: 10_000.0, pairs: 0.0 };
        market([offer(LENDER, 0, slowdown)]).remote_wait_ns(40_000.0, &[(LENDER, share)].into()) / 1e6
    };
    assert_eq!([wait_ms(1.0), wait_ms(100.0).round()], [0.0, 83.0]);
}
