//! The controller as gManager: runs the migration planner for this instance and records recent decisions.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distkv_kv::rblock::InstanceId;

use super::controller::Controller;
use super::event::Output;
use super::plan::{Move, Reason, plan};
use super::view::DecisionEntry;
use distkv_schedule::market::Demand;

/// Replies that are late by up to this many ns per step may be so because the debtor's own host is busy. The planner
/// expects the same of every creditor, or it would try one after the other.
const JITTER_NS: f64 = 10e6;
/// How long the migration planner avoids a creditor that has refused a loan.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(2);
/// Number of recently planned migrations kept for `distkv status`.
const MAX_DECISIONS: usize = 64;

#[derive(Default)]
pub(super) struct Planning {
    refused: BTreeMap<InstanceId, Duration>,
    /// The engine's requests, as of its last report.
    pub demand: Demand,
    /// The migration plan being executed.
    current: Vec<Move>,
    decisions: VecDeque<(Duration, Move)>,
}

impl Planning {
    pub(super) fn refused(&mut self, now: Duration, creditor: InstanceId) {
        self.refused.insert(creditor, now + REFUSAL_BACKOFF);
    }

    /// Recently planned migrations, newest first.
    pub(super) fn view(&self, now: Duration) -> Vec<DecisionEntry> {
        let entry =
            |(at, planned): &(Duration, Move)| DecisionEntry::new(now.saturating_sub(*at).as_millis() as u64, planned);
        self.decisions.iter().rev().map(entry).collect()
    }
}

/// Returns true if `a` and `b` have the same request, source, destination and kind of reason.
fn same_decision(a: &Move, b: &Move) -> bool {
    let kind = std::mem::discriminant::<Reason>;
    a.request == b.request && a.from == b.from && a.to == b.to && kind(&a.why) == kind(&b.why)
}

impl Controller {
    pub(super) fn plan(&mut self, now: Duration, demand: Demand) {
        self.planning.refused.retain(|_, until| *until > now);
        let (mut market, mut unfilled) = (self.market(), self.debts.by_creditor());
        for (creditor, placed) in demand.running.iter().flat_map(|held| &held.remote) {
            unfilled.entry(*creditor).and_modify(|blocks| *blocks = blocks.saturating_sub(*placed));
        }
        let surcharge_ns = |creditor: &InstanceId| self.gossip.ledger().surcharge_ns(*creditor);
        let jitter_ns = unfilled.keys().map(surcharge_ns).fold(0.0, f64::max).min(JITTER_NS);
        for offer in &mut market.offers {
            offer.rates.step_ns += (jitter_ns - surcharge_ns(&offer.pool)).max(0.0);
            // Blocks that are borrowed but not filled yet can still receive KV.
            offer.blocks += unfilled.get(&offer.pool).map_or(0, |blocks| *blocks as usize);
            if self.planning.refused.contains_key(&offer.pool) || self.standings.is_avoided(offer.pool) {
                offer.blocks = 0;
            }
        }
        let moves =
            if demand.move_blocks > 0 && self.config.shape.is_some() { plan(&market, &demand) } else { Vec::new() };
        self.planning.demand = demand;
        for new in moves.iter().filter(|new| !self.planning.current.iter().any(|old| same_decision(old, new))) {
            match new.why {
                Reason::Saves(_) => self.stats.planned_throughput += 1,
                Reason::CreditorShort(_) => self.stats.planned_short += 1,
                Reason::CreditorLeaves => self.stats.planned_leaves += 1,
            }
            self.planning.decisions.push_back((now, new.clone()));
            if self.planning.decisions.len() > MAX_DECISIONS {
                self.planning.decisions.pop_front();
            }
        }
        let leaves = |creditor: &InstanceId| self.pool_row(*creditor).is_some_and(|pool| pool.draining);
        let leaving: Vec<_> = self.debts.creditors().filter(leaves).collect();
        self.outputs.extend(leaving.into_iter().map(|creditor| Output::CreditorLeaves { creditor }));
        // Repeat an unfinished plan, because the engine may have abandoned a migration.
        if !moves.is_empty() || !self.planning.current.is_empty() {
            self.planning.current.clone_from(&moves);
            self.outputs.push_back(Output::Moves(moves));
        }
    }
}
