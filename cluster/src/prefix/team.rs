//! The choice of helpers for a [cooperative prefill](crate::schedule::cooperative), by the [cost model](super::cost).

use super::cost::{Prices, Work, expected_steps};
use crate::control::message::{Role, Service};
use crate::control::row::{Row, Tier};
use crate::kv::rblock::InstanceId;
use crate::kv::tiers::CacheTier;
use crate::schedule::cooperative::wire::MAX_MEMBERS;
use crate::schedule::locate::{Team, TeamQuery};

/// A helper evicts cached blocks to make room for the context, so each member must get at least this much work.
const MIN_WORK_NS: f64 = 500e6;
/// A new ring must take at most this fraction of the time that the prompt would take otherwise.
const MAX_TIME_RATIO: f64 = 0.75;
/// Each further helper must shorten the time to this fraction.
const MARGINAL_TIME_RATIO: f64 = 0.97;
/// All members get equal chunks, so a helper may be only this much slower than the runner.
const MAX_SLOWDOWN: f64 = 1.5;
/// Assumed for one layer's exchange of queries and partials, to decide whether helpers attend during decode.
const EXCHANGE_NS: f64 = 50e3;
/// Shorter outputs end before the helpers' shares are pinned.
const MIN_DECODE_STEPS: f64 = 16.0;

/// The helpers with which `own` computes the rest of a prompt soonest, if they are worth it.
pub(super) fn choose(prices: &Prices<'_>, own: InstanceId, query: &TeamQuery<'_>) -> Option<Team> {
    let runner = prices.ledger.get(own).filter(|row| !row.profile.cache.is_empty() && !query.tokens.is_empty())?;
    let mut helpers = candidates(prices, runner, query);
    let current = if query.is_running { query.members } else { &[] };
    let current_ns = time_ns(prices, own, current, query);
    let alone_ns = time_ns(prices, own, &[], query);
    let (mut count, mut best_ns) = (0, alone_ns);
    for more in (1..=helpers.len()).take_while(|more| query.forced || alone_ns / (more + 1) as f64 >= MIN_WORK_NS) {
        let ns = time_ns(prices, own, &helpers[..more], query);
        if ns < best_ns * MARGINAL_TIME_RATIO {
            (count, best_ns) = (more, ns);
        }
    }
    if best_ns > current_ns * MAX_TIME_RATIO || count == 0 {
        return None;
    }
    helpers.truncate(count);
    let speed = prices.speed(own);
    let saved_ns = f64::from(speed.decode.key_ns) * (query.tokens.end * count / (count + 1)) as f64;
    let pays = saved_ns > 2.0 * f64::from(prices.sizes.layers) * EXCHANGE_NS
        && expected_steps(query.max_output_tokens) >= MIN_DECODE_STEPS;
    let (row_ns, pair_ns) = (speed.prefill.row_ns.into(), speed.prefill.key_ns.into());
    Some(Team { runner: own, helpers, row_ns, pair_ns, shares_decode: pays || query.forced })
}

/// The instances that could help, best first.
fn candidates(prices: &Prices<'_>, runner: &Row, query: &TeamQuery<'_>) -> Vec<InstanceId> {
    let (work, blocks) = (Work::of(query.tokens.clone()), query.tokens.end / prices.sizes.block_tokens as usize);
    let work_ns = |row: &Row| prices.speed(row.instance).prefill_ns(work);
    let is_replica = |row: &Row| {
        let is_alike = row.profile.model == runner.profile.model && row.shape == runner.shape;
        is_alike && row.profile.role == Role::Engine && row.tier() == runner.tier() && row.instance != runner.instance
    };
    let is_available = |row: &Row| {
        let is_idle = row.running == 0 && row.waiting == 0 && row.lent() == 0 && row.service == Service::Serving;
        // Without requests, a backlog is another runner's ring.
        let has_room = row.backlog.prefill_rows == 0 && row.free() as usize >= blocks;
        let is_willing = row.lend_cap() > 0 && !row.profile.cache.is_empty() && !query.avoid.contains(&row.instance);
        is_idle && is_willing && (has_room || query.members.contains(&row.instance))
    };
    let is_fast = |row: &Row| query.forced || work_ns(row) <= MAX_SLOWDOWN * work_ns(runner);
    let mut rows: Vec<_> = prices.ledger.rows().filter(|r| is_replica(r) && is_available(r) && is_fast(r)).collect();
    let host = |row: &Row| row.profile.host;
    rows.sort_by_key(|row| (!query.members.contains(&row.instance), host(row) != host(runner), host(row)));
    if runner.tier() == Tier::Host && !query.forced {
        // CPU nodes of one host compete for its cores or its memory bandwidth.
        let mut hosts = std::collections::BTreeSet::from([host(runner)]);
        rows.retain(|row| hosts.insert(host(row)));
    }
    rows.iter().map(|row| row.instance).take(MAX_MEMBERS - 1).collect()
}

/// The predicted time for the rest of the prompt. With `forced`, only the number of members counts.
fn time_ns(prices: &Prices<'_>, own: InstanceId, helpers: &[InstanceId], query: &TeamQuery<'_>) -> f64 {
    let (work, members) = (Work::of(query.tokens.clone()), (helpers.len() + 1) as f64);
    let own_ns = prices.speed(own).prefill_ns(work);
    if helpers.is_empty() || query.forced {
        return own_ns / members;
    }
    let compute_ns = helpers.iter().map(|&helper| prices.speed(helper).prefill_ns(work)).fold(own_ns, f64::max);
    let ring = || std::iter::once(&own).chain(helpers);
    let links = ring().zip(ring().cycle().skip(1)).map(|(&from, &to)| prices.copy_bytes_s(from, CacheTier::Main, to));
    let bytes_s = links.fold(f64::INFINITY, f64::min);
    let copy_ns = |tokens: usize| prices.copy_ns(tokens as f64 / f64::from(prices.sizes.block_tokens), bytes_s);
    let catches_up = helpers.iter().any(|helper| !query.members.contains(helper));
    let catch_up_ns = if catches_up { copy_ns(query.tokens.start) } else { 0.0 };
    catch_up_ns + (compute_ns / members).max(copy_ns(query.tokens.len()) * (members - 1.0) / members)
}
