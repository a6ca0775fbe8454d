//! KV migration planning (the paper's gManager), as a pure function that every instance runs for itself. It decides by
//! the [price of a loan](distkv_schedule::market) which rBlocks of the local requests should move where. A plan is only advisory:
//! the creditor can still refuse the reservation. "Home" is the instance that runs the request.
//!
//! The planner runs these passes in order, each on the state left by the preceding moves:
//!
//! 1. *Recall*: all blocks leave a creditor that is draining or has recalled them, for the cheapest places with room.
//! 2. *Review*: blocks leave a creditor that no longer pays, for home or for a cheaper creditor. That covers a creditor
//!    that has become slow, busy or short of memory, and instances that owe each other.
//! 3. *Offload* (paper v2): while this instance is short of memory, blocks of its longest requests move to the creditor
//!    where they save the most.
//!
//! A move must repay its own copying, and a new loan is priced more cautiously than an existing one, so blocks do not
//! move back and forth. The exception is a loan that several creditors share: each plan makes one part of it, and the
//! first parts may add delay. Such a part is planned only if the following plans would go on with the loan.
//!
//! In the experiment of `POLICY` in `distkv_schedule::tuning`, the mean and the worst seed kept 0.98 and 0.57 of their
//! throughput without the review, and 0.96 and 0.74 without the offload. A further pass for cycles of debt gained
//! nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use distkv_kv::migration::Migration;
use distkv_kv::rblock::InstanceId;
use serde::{Deserialize, Serialize};

use distkv_schedule::market::{Delay, Demand, Forecast, Market, Offer, Quote, best};

pub use distkv_kv::migration::Held;

/// Maximum number of migrations per plan.
const MAX_MOVES: usize = 32;
/// A shared loan must pay within this many plans.
const MAX_PARTS: usize = 16;

/// The location of KV blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Place {
    /// On the instance that runs the request.
    Home,
    /// On a creditor.
    At(InstanceId),
}

/// The reason for a planned move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The move, with the others of the same decision, lowers the predicted delay by this much.
    Saves(Delay),
    /// The same, where the creditor needs its memory back.
    CreditorShort(Delay),
    /// The creditor is draining.
    CreditorLeaves,
    /// The creditor runs another model, whose requests need its memory.
    Recalled,
}

/// A planned migration of some of one request's rBlocks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Move {
    pub request: u64,
    /// Number of rBlocks to migrate; never 0.
    pub blocks: u32,
    pub from: Place,
    pub to: Place,
    pub why: Reason,
}

impl From<&Move> for Migration {
    fn from(planned: &Move) -> Self {
        let place = |place: Place| match place {
            Place::Home => None,
            Place::At(instance) => Some(instance),
        };
        let Move { request, blocks, from, to, .. } = planned;
        Self { request: *request, blocks: *blocks, from: place(*from), to: place(*to) }
    }
}

/// Plans this instance's migrations. The result is deterministic.
pub fn plan(market: &Market, demand: &Demand) -> Vec<Move> {
    let Planner { mut moves, unpaid_from, .. } = Planner::run(market, demand);
    if let Some(first) = unpaid_from
        && !pays_later(market.clone(), demand.clone(), moves.clone())
    {
        moves.truncate(first);
    }
    moves
}

/// Whether `moves` and the plans that follow them start a waiting request or lower the delay, before any blocks come home.
fn pays_later(mut market: Market, mut demand: Demand, mut moves: Vec<Move>) -> bool {
    let delay = Forecast::new(&market, &demand).outlook().delay;
    for _ in 0..MAX_PARTS {
        if moves.is_empty() || moves.iter().any(|planned| planned.to == Place::Home) {
            return false;
        }
        moves.iter().for_each(|planned| carry_out(planned, &mut market, &mut demand));
        let admits = demand.queue.first().is_some_and(|blocks| *blocks as usize + demand.growth <= demand.free);
        if admits || Forecast::new(&market, &demand).outlook().delay < delay {
            return true;
        }
        moves = Planner::run(&market, &demand).moves;
    }
    false
}

/// Changes a market and a demand to what they are after a move to a creditor.
fn carry_out(planned: &Move, market: &mut Market, demand: &mut Demand) {
    let Migration { request, blocks, from, to } = planned.into();
    for offer in &mut market.offers {
        if Some(offer.pool) == from {
            offer.blocks += blocks as usize;
        } else if Some(offer.pool) == to {
            offer.blocks = offer.blocks.saturating_sub(blocks as usize);
        }
    }
    let held = demand.running.iter_mut().find(|held| held.request == request).expect("the request runs");
    *blocks_at(held, from) -= blocks;
    *blocks_at(held, to) += blocks;
    held.remote.retain(|_, blocks| *blocks > 0);
    demand.free += if from.is_none() { blocks as usize } else { 0 };
}

fn blocks_at(held: &mut Held, pool: Option<InstanceId>) -> &mut u32 {
    pool.map_or(&mut held.local, |pool| held.remote.entry(pool).or_default())
}

/// The state after the moves that are planned so far.
struct Planner<'a> {
    market: &'a Market,
    forecast: Forecast<'a>,
    requests: BTreeMap<u64, Held>,
    /// Local blocks that the running requests do not need soon.
    room: usize,
    /// The blocks that the plan borrows from each creditor.
    taken: BTreeMap<InstanceId, usize>,
    moves: Vec<Move>,
    /// The index at which the moves of a shared loan begin, if they do not pay by themselves.
    unpaid_from: Option<usize>,
}

impl<'a> Planner<'a> {
    /// Runs all passes.
    fn run(market: &'a Market, demand: &'a Demand) -> Self {
        let mut planner = Self {
            market,
            forecast: Forecast::new(market, demand),
            requests: demand.running.iter().map(|held| (held.request, held.clone())).collect(),
            room: demand.free.saturating_sub(demand.growth),
            taken: BTreeMap::new(),
            moves: Vec::new(),
            unpaid_from: None,
        };
        let creditors: BTreeSet<_> = demand.running.iter().flat_map(|held| held.remote.keys()).collect();
        let (leaving, mut staying): (Vec<&Offer>, _) =
            creditors.into_iter().filter_map(|pool| market.offer(*pool)).partition(|offer| offer.is_leaving);
        leaving.into_iter().for_each(|offer| planner.recall(offer));
        let reply_ns = |offer: &Offer| offer.reply_ns(1.0, planner.forecast.share(offer.pool).keys);
        staying.sort_by(|a, b| reply_ns(b).total_cmp(&reply_ns(a)));
        for offer in staying {
            // A request's blocks do not move between creditors while others come home, so the slowest creditor goes first.
            if planner.moves.iter().all(|planned| planned.to == Place::Home) {
                planner.review(offer);
            }
        }
        planner.offload();
        planner
    }

    fn recall(&mut self, creditor: &Offer) {
        let from = Some(creditor.pool);
        while let blocks @ 1.. = self.borrowed(creditor.pool) {
            let places = self.creditors_for(blocks, creditor.pool).into_iter().chain([(None, blocks.min(self.room))]);
            let quotes = places.filter(|(_, most)| *most > 0).map(|(to, most)| self.forecast.quote(from, to, most));
            let per_block = |quote: &Quote| quote.gain / quote.blocks as f64;
            let quote = quotes.min_by(|a, b| per_block(b).total_cmp(&per_block(a)));
            // Without any room, the blocks take the place of the next requests to finish.
            let quote = quote.unwrap_or_else(|| self.forecast.quote(from, None, blocks.min(self.home_capacity())));
            if self.record(quote, if creditor.is_recalled { &Reason::Recalled } else { &Reason::CreditorLeaves }) == 0 {
                break;
            }
        }
    }

    fn review(&mut self, creditor: &Offer) {
        let from = Some(creditor.pool);
        let blocks = self.borrowed(creditor.pool);
        let home = [self.room, self.home_capacity()].map(|most| (None, blocks.min(most)));
        let places = home.into_iter().chain(self.creditors_for(blocks, creditor.pool));
        let quotes = places.filter_map(|(to, most)| self.forecast.best_quote(from, to, most));
        // A small loan may not repay its round trips, although it is the first part of a larger one that does.
        let growing = self.next_offload();
        let beats_growing =
            |quote: &Quote| growing.is_none_or(|it| quote.gain > it.gain || quote.to.is_some() && it.to != from);
        if let Some(quote) = best(quotes.filter(|quote| quote.gain > 0.0 && beats_growing(quote))) {
            self.record(
                quote,
                &if creditor.is_short { Reason::CreditorShort(quote.gain) } else { Reason::Saves(quote.gain) },
            );
        }
    }

    fn offload(&mut self) {
        // Blocks that are on their way home have been priced against the queue already.
        if self.moves.iter().any(|planned| planned.to == Place::Home) {
            return;
        }
        if let Some(quote) = self.next_offload() {
            let pays_alone = self.forecast.quote(None, quote.to, quote.blocks).gain > 0.0;
            self.unpaid_from = (!pays_alone).then_some(self.moves.len());
            self.record(quote, &Reason::Saves(quote.gain));
        }
    }

    fn next_offload(&self) -> Option<Quote> {
        let movable = self.requests.values().map(|held| held.local as usize).sum();
        self.forecast.offload(movable, |pool| self.taken(pool))
    }

    fn borrowed(&self, creditor: InstanceId) -> usize {
        self.forecast.share(creditor).keys as usize / self.market.block_tokens
    }

    fn taken(&self, creditor: InstanceId) -> usize {
        self.taken.get(&creditor).copied().unwrap_or(0)
    }

    /// Other creditors than `present`, each with the part of `blocks` that it can take.
    fn creditors_for(&self, blocks: usize, present: InstanceId) -> Vec<(Option<InstanceId>, usize)> {
        let left = |offer: &Offer| offer.blocks.saturating_sub(self.taken(offer.pool));
        let offers = self.forecast.shortlist(blocks, |offer| offer.pool != present && left(offer) > 0);
        offers.into_iter().map(|offer| (Some(offer.pool), blocks.min(left(offer)))).collect()
    }

    /// The blocks that can come home if admission waits for them, by the time that only the longest request runs.
    fn home_capacity(&self) -> usize {
        let longest = self.requests.values().max_by_key(|held| held.tokens).map(|held| held.request);
        let others = self.requests.values().filter(|held| Some(held.request) != longest);
        let returning = self.moves.iter().filter(|planned| planned.to == Place::Home).map(|planned| planned.blocks);
        self.room + others.map(|held| held.local).sum::<u32>().saturating_sub(returning.sum()) as usize
    }

    /// Divides the move of a quote among the requests, and returns the number of blocks that it has planned. So that few
    /// requests depend on creditors, the longest leave home first, and the shortest loans end first.
    fn record(&mut self, Quote { from, to, blocks, .. }: Quote, why: &Reason) -> usize {
        let held_at = |held: &Held| from.map_or(held.local, |pool| held.remote.get(&pool).copied().unwrap_or(0));
        let mut sources: Vec<_> = self.requests.values().map(|held| (held_at(held), held.request)).collect();
        sources.retain(|(count, _)| *count > 0);
        match from {
            None => sources.sort_by_key(|&(count, request)| (Reverse(count), request)),
            Some(_) => sources.sort_unstable(),
        }
        let place = |pool: Option<InstanceId>| pool.map_or(Place::Home, Place::At);
        let mut left = blocks;
        for (count, request) in sources.into_iter().take(MAX_MOVES - self.moves.len()) {
            let count @ 1.. = count.min(u32::try_from(left).unwrap_or(u32::MAX)) else { break };
            let held = self.requests.get_mut(&request).expect("moves are planned for running requests");
            // Blocks that arrive are not moved on within the same plan.
            *blocks_at(held, from) -= count;
            self.moves.push(Move { request, blocks: count, from: place(from), to: place(to), why: why.clone() });
            left -= count as usize;
        }
        let moved = blocks - left;
        match to {
            _ if moved == 0 => return 0,
            Some(pool) => *self.taken.entry(pool).or_default() += moved,
            None => self.room = self.room.saturating_sub(moved),
        }
        self.forecast.apply(from, to, moved);
        moved
    }
}
