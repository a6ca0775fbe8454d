//! The choice of helpers for a [cooperative prefill](distkv_schedule::cooperative), by the
//! [cost model](crate::control::cost).
//!
//! Helpers are idle and leave as soon as they get a request, so their time delays no other request. The delay is
//! therefore proportional to the time that the runner's batch waits for the prefill.

use distkv_kv::rblock::InstanceId;
use distkv_kv::tiers::CacheTier;

use crate::control::cost::{Prices, Work, expected_steps};
use crate::control::message::{Role, Service};
use crate::control::row::{Row, Tier};
use distkv_schedule::cooperative::wire::MAX_MEMBERS;
use distkv_schedule::locate::{Team, TeamQuery};
use distkv_schedule::tuning::helpers::{MIN_SPEEDUP, SETUP_NS};
use distkv_schedule::tuning::routing::RESOLUTION;

/// The helpers with which the rest of a prompt is computed soonest, if they are worth it.
pub(super) fn choose(prices: &Prices<'_>, query: &TeamQuery<'_>) -> Option<Team> {
    let runner =
        prices.ledger.get(prices.own).filter(|row| !row.profile.cache.is_empty() && !query.tokens.is_empty())?;
    let mut helpers = candidates(prices, runner, query);
    let current = if query.is_running { query.members } else { &[] };
    if query.forced {
        let speedup = (helpers.len() + 1) as f64 / (current.len() + 1) as f64;
        return (speedup >= MIN_SPEEDUP).then(|| team(prices, helpers, query));
    }
    let most = helpers.len().min(((time_ns(prices, &[], query) / SETUP_NS) as usize).saturating_sub(1));
    let rings = (1..=most).map(|count| (count, time_ns(prices, &helpers[..count], query)));
    // A ring that has broken re-forms from its remaining members, unless further instances make it much faster.
    let kept = helpers.iter().take_while(|helper| query.members.contains(helper)).count();
    let kept_ns = time_ns(prices, &helpers[..kept], query);
    let rings = rings.filter(|(count, ns)| *count <= kept || ns * MIN_SPEEDUP <= kept_ns);
    let (count, best_ns) = rings.min_by(|a, b| a.1.total_cmp(&b.1))?;
    helpers.truncate(count);
    let current_ns = time_ns(prices, current, query);
    (best_ns + SETUP_NS <= current_ns && best_ns * MIN_SPEEDUP <= current_ns).then(|| team(prices, helpers, query))
}

fn team(prices: &Prices<'_>, helpers: Vec<InstanceId>, query: &TeamQuery<'_>) -> Team {
    // In decode, all members can attend to equal shares of the prompt in parallel.
    let steps = expected_steps(query.max_output_tokens);
    let members = (helpers.len() + 1) as f64;
    let share = Work { rows: steps, pairs: 0.0, keys: steps * query.tokens.end as f64 / members };
    let shared_ns = helpers.iter().map(|&helper| prices.remote_attention_ns(helper, steps, share)).fold(0.0, f64::max);
    let pays = prices.stall(members * prices.own_speed.attention_ns(share) - shared_ns) > RESOLUTION;
    let row_ns = prices.own_speed.prefill.row_ns.into();
    let pair_ns = prices.own_speed.prefill.key_ns.into();
    Team { runner: prices.own, helpers, row_ns, pair_ns, shares_decode: pays || query.forced }
}

/// The instances that could help, best first.
fn candidates(prices: &Prices<'_>, runner: &Row, query: &TeamQuery<'_>) -> Vec<InstanceId> {
    let work = Work::prefill(query.tokens.clone());
    let blocks = query.tokens.end / prices.sizes.block_tokens as usize;
    let work_ns = |row: &Row| prices.speed(row.instance).prefill_ns(work);
    let is_replica = |row: &Row| {
        let is_alike = row.profile.is_replica_of(&runner.profile)
            && (row.shape, &row.profile.layout) == (runner.shape, &runner.profile.layout);
        is_alike && row.profile.role == Role::Engine && row.tier() == runner.tier() && row.instance != runner.instance
    };
    let is_available = |row: &Row| {
        let is_idle = row.running == 0 && row.waiting == 0 && row.lent() == 0 && row.service == Service::Serving;
        // Without requests, a backlog is another runner's cooperative prefill.
        let has_capacity = row.backlog.prefill_rows == 0 && row.free() as usize >= blocks;
        let is_willing = row.lend_cap() > 0 && !row.profile.cache.is_empty() && !query.avoid.contains(&row.instance);
        is_idle && is_willing && (has_capacity || query.members.contains(&row.instance))
    };
    let mut rows: Vec<_> = prices.ledger.rows().filter(|row| is_replica(row) && is_available(row)).collect();
    let host = |row: &Row| row.profile.host;
    rows.sort_by_key(|row| {
        (!query.members.contains(&row.instance), host(row) != host(runner), work_ns(row) as u64, host(row))
    });
    if runner.tier() == Tier::Host && !query.forced {
        // CPU nodes of one host compete for its cores or its memory bandwidth.
        let mut hosts = std::collections::BTreeSet::from([host(runner)]);
        rows.retain(|row| hosts.insert(host(row)));
    }
    rows.iter().map(|row| row.instance).take(MAX_MEMBERS - 1).collect()
}

/// The predicted time for the rest of the prompt. All members get equal chunks, so the slowest sets the pace.
fn time_ns(prices: &Prices<'_>, helpers: &[InstanceId], query: &TeamQuery<'_>) -> f64 {
    let work = Work::prefill(query.tokens.clone());
    let members = (helpers.len() + 1) as f64;
    let ring = || std::iter::once(&prices.own).chain(helpers);
    let compute_ns = ring().map(|&member| prices.speed(member).prefill_ns(work)).fold(0.0, f64::max);
    let links = ring().zip(ring().cycle().skip(1)).map(|(&from, &to)| prices.copy_bytes_s(from, CacheTier::Main, to));
    let bytes_s = links.fold(f64::INFINITY, f64::min);
    let catches_up = helpers.iter().any(|helper| !query.members.contains(helper));
    let catch_up_ns = if catches_up { prices.copy_ns(query.tokens.start as f64, bytes_s) } else { 0.0 };
    catch_up_ns + (compute_ns / members).max(prices.copy_ns(work.rows, bytes_s) * (members - 1.0) / members)
}
