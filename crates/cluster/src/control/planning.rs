//! The controller as gManager: runs the migration planner for this instance and records recent decisions.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distkv_kv::rblock::InstanceId;

use super::creditors::Creditors;
use super::debts::Debts;
use super::event::ControlAction;
use super::lending::Lending;
use super::peers::Peers;
use super::plan::{Move, Reason, plan};
use distkv_schedule::market::Demand;
use distkv_schedule::tuning::creditors::JITTER_NS;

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
    pub(super) fn decisions(&self) -> impl Iterator<Item = &(Duration, Move)> {
        self.decisions.iter().rev()
    }

    pub(super) fn plan(
        &mut self,
        now: Duration,
        demand: Demand,
        debts: &Debts,
        creditors: &Creditors,
        lending: &Lending,
        peers: &mut Peers,
    ) {
        self.refused.retain(|_, until| *until > now);
        let mut market = creditors.view(peers, lending).market();
        let mut unfilled = debts.by_creditor();
        for (creditor, placed) in demand.running.iter().flat_map(|held| &held.remote) {
            unfilled.entry(*creditor).and_modify(|blocks| *blocks = blocks.saturating_sub(*placed));
        }
        let surcharge_ns = |creditor: &InstanceId| peers.gossip.ledger().surcharge_ns(*creditor);
        let jitter_ns = unfilled.keys().map(surcharge_ns).fold(0.0, f64::max).min(JITTER_NS);
        for offer in &mut market.offers {
            offer.rates.step_ns += (jitter_ns - surcharge_ns(&offer.pool)).max(0.0);
            // Blocks that are borrowed but not filled yet can still receive KV.
            offer.blocks += unfilled.get(&offer.pool).map_or(0, |blocks| *blocks as usize);
            if self.refused.contains_key(&offer.pool) || creditors.standings.is_avoided(offer.pool) {
                offer.blocks = 0;
            }
        }
        let moves =
            if demand.move_blocks > 0 && peers.config.shape.is_some() { plan(&market, &demand) } else { Vec::new() };
        self.demand = demand;
        for new in moves.iter().filter(|new| !self.current.iter().any(|old| same_decision(old, new))) {
            match new.why {
                Reason::Saves(_) => peers.stats.planned_throughput += 1,
                Reason::CreditorShort(_) | Reason::Recalled => peers.stats.planned_short += 1,
                Reason::CreditorLeaves => peers.stats.planned_leaves += 1,
            }
            self.decisions.push_back((now, new.clone()));
            if self.decisions.len() > MAX_DECISIONS {
                self.decisions.pop_front();
            }
        }
        let leaves = |creditor: &InstanceId| {
            creditors.view(peers, lending).pool_row(*creditor).is_some_and(|pool| pool.draining)
        };
        let leaving: Vec<_> = debts.creditors().filter(leaves).collect();
        peers.outputs.extend(leaving.into_iter().map(|creditor| ControlAction::CreditorLeaves { creditor }));
        // Repeat an unfinished plan, because the engine may have abandoned a migration.
        if !moves.is_empty() || !self.current.is_empty() {
            self.current.clone_from(&moves);
            peers.outputs.push_back(ControlAction::Moves(moves));
        }
    }
}

/// Returns true if `a` and `b` have the same request, source, destination and kind of reason.
fn same_decision(a: &Move, b: &Move) -> bool {
    let kind = std::mem::discriminant::<Reason>;
    a.request == b.request && a.from == b.from && a.to == b.to && kind(&a.why) == kind(&b.why)
}
