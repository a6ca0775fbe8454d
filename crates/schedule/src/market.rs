//! The price of a loan. Admission, spills, preemption and the migration planner all decide by it.
//!
//! Memory is worth something only because a larger batch shares the time to read the weights. A loan enlarges the batch,
//! and may lengthen each step. The price weighs the two: it is the time that the instance needs for a fixed number of
//! tokens, multiplied by the requests that wait for those tokens, queued ones included. To that come the delay to the
//! creditors' own requests and the time to copy or recompute KV.
//!
//! The cluster's cost model derives a [`Market`] from the ledger, and the scheduler describes its
//! [`Demand`]. A [`Forecast`] compares placements of KV for the two.
//!
//! A loan gains nothing in an evenly loaded cluster. The DistAttention paper reports 1.35 to 1.73 times the throughput
//! of isolated instances, but in our simulation of similar loads, least-loaded dispatch leaves little idle memory to
//! lend. Such a ratio appears only against round-robin dispatch under a latency limit.

use std::collections::BTreeMap;

use distkv_kv::migration::Held;
use distkv_kv::rblock::InstanceId;

use crate::tuning::POLICY;

/// Waiting time in ns, summed over all requests affected.
pub type Delay = f64;

/// The number of creditors that are priced in full for one decision.
const SHORTLIST: usize = 4;

/// What a step spends at one place, in ns.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Rates {
    /// On the own device, reading the weights. At a creditor, the round trips and the waits for its other work.
    pub step_ns: f64,
    /// On the own device, the GEMMs. At a creditor, sending the row's queries and partials.
    pub row_ns: f64,
    /// For each key that a decode row attends to.
    pub key_ns: f64,
    /// For each query-key pair of a prefill.
    pub pair_ns: f64,
}

/// The terms on which one pool lends.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Offer {
    pub pool: InstanceId,
    /// rBlocks that it can lend now.
    pub blocks: usize,
    pub rates: Rates,
    /// The time to copy one token's KV to or from the pool.
    pub copy_ns: f64,
    /// The delay to the pool's other users, for each step and each key that is attended to there.
    pub rent: Delay,
    /// Its owner's requests need the memory, which is part of `rent`.
    pub is_short: bool,
    /// A debtor's queries do not wait for steps of its owner.
    pub is_idle: bool,
    /// Its owner has no interactive requests.
    pub is_quiet: bool,
    /// It is draining, or has recalled its loans to other models.
    pub is_leaving: bool,
    /// Its owner has another model, and comes first.
    pub is_recalled: bool,
}

impl Offer {
    /// The time from a decode step's queries to their partials, over all layers.
    pub fn reply_ns(&self, rows: f64, keys: f64) -> f64 {
        self.rates.step_ns + self.rates.row_ns * rows + self.rates.key_ns * keys
    }
}

/// The speed of an instance and of all pools that it could borrow from.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Market {
    pub own: Rates,
    /// The own device's time for a row of a prefill.
    pub prefill_row_ns: f64,
    pub block_tokens: usize,
    /// With sparse attention, the most keys that a row attends to.
    pub top_k: Option<usize>,
    /// Ordered by pool.
    pub offers: Vec<Offer>,
}

/// What the rows of one step attend to at one creditor.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Share {
    pub rows: f64,
    /// Keys of the decode rows.
    pub keys: f64,
    /// Query-key pairs of the prefill rows.
    pub pairs: f64,
}

impl Market {
    pub fn offer(&self, pool: InstanceId) -> Option<&Offer> {
        self.offers.binary_search_by_key(&pool, |offer| offer.pool).ok().map(|index| &self.offers[index])
    }

    /// The pools whose owners have interactive requests.
    pub fn busy_lenders(&self) -> impl Iterator<Item = InstanceId> {
        self.offers.iter().filter(|offer| !offer.is_quiet).map(|offer| offer.pool)
    }

    /// True if a background sequence could borrow `blocks` only by delaying interactive requests.
    pub fn lacks_quiet_lenders(&self, blocks: usize) -> bool {
        let quiet = self.offers.iter().filter(|offer| offer.is_quiet).map(|offer| offer.blocks);
        self.busy_lenders().next().is_some() && quiet.sum::<usize>() < blocks
    }

    /// rBlocks that idle main pools can lend.
    pub fn idle_blocks(&self) -> usize {
        self.offers.iter().filter(|offer| offer.is_idle && !offer.pool.is_host_tier()).map(|offer| offer.blocks).sum()
    }

    /// How much longer a step with these `shares` takes than if all its keys were local. `keys` is the total length of
    /// the contexts that it decodes.
    pub fn remote_wait_ns(&self, keys: f64, shares: &BTreeMap<InstanceId, Share>) -> f64 {
        let all_local_ns = self.own.key_ns * keys + self.own.pair_ns * shares.values().map(|it| it.pairs).sum::<f64>();
        let mut slowest_ns = 0.0;
        let mut local_keys = keys;
        for (offer, share) in shares.iter().filter_map(|(pool, share)| Some((self.offer(*pool)?, share))) {
            let most = self.top_k.map_or(f64::INFINITY, |keys| keys as f64 * share.rows);
            let ns = offer.reply_ns(share.rows, share.keys.min(most)) + offer.rates.pair_ns * share.pairs.min(most);
            slowest_ns = ns.max(slowest_ns);
            local_keys -= share.keys;
        }
        match self.top_k {
            None => (slowest_ns.max(self.own.key_ns * local_keys) - all_local_ns).max(0.0),
            Some(_) => slowest_ns,
        }
    }
}

/// An instance's requests and their memory. Counts are in rBlocks.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Demand {
    pub running: Vec<Held>,
    /// The memory of each waiting request for which the batch has a place, roughly in the order of admission.
    pub queue: Vec<u32>,
    /// All waiting requests.
    pub waiting: usize,
    /// Local memory that is neither in use nor set aside.
    pub free: usize,
    /// What the running requests will grow into within the [lookahead](crate::tuning::Policy::lookahead_tokens).
    pub growth: usize,
    /// The number of steps for which a running request is expected to go on.
    pub steps: f64,
    /// Prompt tokens that the requests compute for each token that they generate.
    pub prefill_ratio: f64,
    /// The rBlocks that can be counted on to migrate per step.
    pub move_blocks: usize,
    /// Pipeline stages. The batch takes this many steps for one token of each request.
    pub stages: usize,
}

impl Demand {
    /// The local rBlocks that could move to a creditor now.
    pub fn movable(&self) -> usize {
        self.running.iter().map(|held| held.local as usize).sum()
    }
}

/// A move of rBlocks. `None` is the instance's own pool.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Quote {
    pub from: Option<InstanceId>,
    pub to: Option<InstanceId>,
    pub blocks: usize,
    /// The delay that the move saves; negative if it adds some.
    pub gain: Delay,
}

/// Where the KV of the running requests is.
#[derive(Clone, Debug)]
struct Placement {
    running: f64,
    keys: f64,
    shares: BTreeMap<InstanceId, Share>,
    /// Local rBlocks that are left after the running requests have grown; negative if some have to pause.
    room: f64,
}

/// The batch that a [`Placement`] leads to.
#[derive(Clone, Copy, Debug)]
pub struct Outlook {
    pub batch: f64,
    pub step_ns: f64,
    pub delay: Delay,
}

/// Prices changes to one instance's placement.
#[derive(Clone, Debug)]
pub struct Forecast<'a> {
    market: &'a Market,
    demand: &'a Demand,
    now: Placement,
    /// The running total of [`Demand::queue`].
    queued: Vec<f64>,
}

impl<'a> Forecast<'a> {
    pub fn new(market: &'a Market, demand: &'a Demand) -> Self {
        let total = |sum: &mut f64, blocks: &u32| {
            *sum += f64::from((*blocks).max(1));
            Some(*sum)
        };
        let now = Placement::of(market, demand, demand.running.iter());
        Self { market, demand, now, queued: demand.queue.iter().scan(0.0, total).collect() }
    }

    /// The rBlocks that are missing for all waiting requests to start and the running ones to grow.
    pub fn shortage(&self) -> usize {
        (self.queued.last().unwrap_or(&0.0) - self.now.room).max(0.0) as usize
    }

    pub fn outlook(&self) -> Outlook {
        self.outlook_of(&self.now, 1.0)
    }

    pub fn outlook_after(&self, quote: &Quote) -> Outlook {
        self.outlook_of(&self.moved(quote.from, quote.to, quote.blocks), 1.0)
    }

    /// What the steps attend to at `creditor`.
    pub fn share(&self, creditor: InstanceId) -> Share {
        self.now.shares.get(&creditor).copied().unwrap_or_default()
    }

    /// Prices a move.
    pub fn quote(&self, from: Option<InstanceId>, to: Option<InstanceId>, blocks: usize) -> Quote {
        self.quote_with(if from.is_none() { POLICY.caution } else { 1.0 }, from, to, blocks)
    }

    fn quote_with(&self, caution: f64, from: Option<InstanceId>, to: Option<InstanceId>, blocks: usize) -> Quote {
        let before = self.outlook_of(&self.now, caution).delay;
        let after = self.outlook_of(&self.moved(from, to, blocks), caution).delay;
        let ends = [from, to].into_iter().flatten().filter_map(|pool| self.market.offer(pool));
        let copy_ns = ends.map(|offer| offer.copy_ns).fold(0.0, f64::max) * (blocks * self.market.block_tokens) as f64;
        let is_new = to.is_some_and(|pool| from.is_some() || !self.now.shares.contains_key(&pool));
        let margin = if is_new { POLICY.least_gain * before.min(after) } else { 0.0 };
        Quote { from, to, blocks, gain: before - after - copy_ns * self.requests() - margin }
    }

    /// The best move of up to `most` blocks. The counts that are tried halve, since later plans refine the result.
    pub fn best_quote(&self, from: Option<InstanceId>, to: Option<InstanceId>, most: usize) -> Option<Quote> {
        let counts = std::iter::successors(Some(most), |count| Some(count / 2)).take_while(|count| *count > 0);
        best(counts.map(|count| self.quote(from, to, count)))
    }

    /// The offers that are most likely to suit a loan of up to `blocks`. Among equals, the largest comes first.
    pub fn shortlist(&self, blocks: usize, suits: impl Fn(&Offer) -> bool) -> Vec<&'a Offer> {
        let per_key = |offer: &Offer| {
            let keys = (blocks.clamp(1, offer.blocks) * self.market.block_tokens) as f64;
            let Share { rows, keys: held, .. } = self.share(offer.pool);
            offer.reply_ns(rows + 1.0, held + keys) / keys + offer.rent / self.requests()
        };
        let lends = |offer: &&Offer| offer.blocks > 0 && !offer.is_leaving && suits(offer);
        let mut offers: Vec<_> = self.market.offers.iter().filter(lends).map(|it| (per_key(it), it)).collect();
        offers.sort_by(|a, b| a.0.total_cmp(&b.0).then(b.1.blocks.cmp(&a.1.blocks)));
        offers.into_iter().take(SHORTLIST).map(|(_, offer)| offer).collect()
    }

    /// The best way to ease the [`shortage`](Self::shortage) by moving up to `most` local blocks, if any pays. `taken`
    /// gives the blocks of an offer that are spoken for.
    pub fn offload(&self, most: usize, taken: impl Fn(InstanceId) -> usize) -> Option<Quote> {
        let most = most.min(self.shortage());
        let left = |offer: &Offer| offer.blocks.saturating_sub(taken(offer.pool));
        let offers = if most > 0 { self.shortlist(most, |offer| left(offer) > 0) } else { Vec::new() };
        let quotes = offers.iter().filter_map(|offer| self.best_quote(None, Some(offer.pool), most.min(left(offer))));
        let idle = offers.iter().filter(|offer| offer.is_idle).map(|offer| (offer.pool, left(offer)));
        let pays = |quote: &Quote| quote.to.is_some_and(|pool| quote.gain > self.leaving(pool));
        best(quotes.filter(pays)).or_else(|| self.shared_loan(most, &Vec::from_iter(idle)).filter(pays))
    }

    /// What ending all loans at `creditor` would gain, or 0. A further loan there must gain more: the steps wait for a
    /// slow creditor already, so that loan looks free, but it makes them wait for longer.
    fn leaving(&self, creditor: InstanceId) -> Delay {
        let blocks = self.share(creditor).keys as usize / self.market.block_tokens;
        if blocks > 0 { self.quote_with(POLICY.caution, Some(creditor), None, blocks).gain.max(0.0) } else { 0.0 }
    }

    /// Creditors attend in parallel, so a loan that no single one repays may pay if several share it. Returns the part of
    /// the first of `creditors`, with the gain of the whole. The requests that `most` blocks admit can move as many again.
    fn shared_loan(&self, most: usize, creditors: &[(InstanceId, usize)]) -> Option<Quote> {
        let [(first, room), _, ..] = *creditors else { return None };
        let part = self.shortage().min(2 * most).div_ceil(creditors.len());
        let mut after = self.clone();
        let mut gain = 0.0;
        for &(pool, room) in creditors {
            gain += after.quote(None, Some(pool), part.min(room)).gain;
            after.apply(None, Some(pool), part.min(room));
        }
        Some(Quote { from: None, to: Some(first), blocks: part.min(room).min(most), gain })
    }

    /// The best loan of exactly `blocks` for a prompt, whether it pays or not. `rows` of the prompt are computed after
    /// those blocks have left, in steps of `chunk_rows`.
    pub fn prompt_loan(&self, blocks: usize, rows: usize, chunk_rows: usize) -> Option<Quote> {
        let keys = (blocks * self.market.block_tokens) as f64;
        // The stripes at the creditor fill as the prefill proceeds.
        let attended = self.market.top_k.map_or(keys / 2.0, |top_k| (keys / 2.0).min(top_k as f64));
        // A prompt with a loan is computed in full chunks, during which the other stages of a pipeline run dry.
        let gap_ns = self.demand.stages.saturating_sub(1) as f64 * self.market.prefill_row_ns;
        let quote = |offer: &Offer| {
            let Rates { step_ns, row_ns, pair_ns, .. } = offer.rates;
            let quote = self.quote(None, Some(offer.pool), blocks);
            let slower_ns = (pair_ns - self.market.own.pair_ns).max(0.0) * attended;
            let prefill_ns = rows as f64 * (row_ns + slower_ns + gap_ns) + rows.div_ceil(chunk_rows) as f64 * step_ns;
            Quote {
                gain: quote.gain - POLICY.caution * prefill_ns * self.requests() - self.leaving(offer.pool),
                ..quote
            }
        };
        best(self.shortlist(blocks, |offer| offer.blocks >= blocks).into_iter().map(quote))
    }

    /// The delay that is saved within `steps` steps if the running requests that `leave` are preempted, which ends their
    /// loans. They recompute their KV once there is room for them.
    pub fn preemption(&self, leaves: impl Fn(&Held) -> bool, steps: f64) -> Delay {
        let Self { market, demand, .. } = *self;
        let mut after = Placement::of(market, demand, demand.running.iter().filter(|held| !leaves(held)));
        let mut queued = Vec::new();
        let mut recompute_ns = 0.0;
        for held in demand.running.iter().filter(|held| leaves(held)) {
            let tokens = f64::from(held.tokens);
            let remote = f64::from(held.remote.values().sum::<u32>());
            let blocks = (tokens / market.block_tokens as f64).ceil();
            after.room += (blocks - remote).max(0.0);
            queued.push(queued.last().unwrap_or(&0.0) + blocks.max(1.0));
            recompute_ns += tokens * (market.prefill_row_ns + market.own.pair_ns * tokens / 2.0);
        }
        let first = queued.last().copied().unwrap_or(0.0);
        queued.extend(self.queued.iter().map(|blocks| first + blocks));
        let after = Self { now: after, queued, ..*self }.outlook().delay;
        (self.outlook().delay - after) * (steps / demand.steps).min(1.0) - recompute_ns * self.requests()
    }

    /// Makes a move part of the placement from which later ones are priced.
    pub fn apply(&mut self, from: Option<InstanceId>, to: Option<InstanceId>, blocks: usize) {
        self.now = self.moved(from, to, blocks);
    }

    /// The requests that wait for each step.
    fn requests(&self) -> f64 {
        (self.demand.running.len() + self.demand.waiting) as f64 + POLICY.future_requests
    }

    fn moved(&self, from: Option<InstanceId>, to: Option<InstanceId>, blocks: usize) -> Placement {
        let mut after = self.now.clone();
        let keys = (blocks * self.market.block_tokens) as f64;
        match from.and_then(|pool| after.shares.remove_entry(&pool)) {
            Some((pool, share)) if share.keys > keys => {
                let rows = (share.rows * (1.0 - keys / share.keys)).max(1.0);
                after.shares.insert(pool, Share { rows, keys: share.keys - keys, ..share });
            }
            Some(_) => {}
            None => after.room += blocks as f64,
        }
        match to {
            Some(pool) => {
                let share = after.shares.entry(pool).or_default();
                share.rows = (share.rows + keys * after.running / after.keys.max(1.0)).max(1.0);
                share.keys += keys;
            }
            None => after.room -= blocks as f64,
        }
        after
    }

    /// The requests that `room` rBlocks add to the batch, and the rBlocks that they fill. A request that fits in part
    /// counts in part, because several moves may together admit it.
    fn admitted(&self, placement: &Placement) -> (f64, f64) {
        let Placement { running, keys, room, .. } = *placement;
        if room < 0.0 {
            let blocks = keys / self.market.block_tokens as f64;
            return ((room * running / blocks.max(1.0)).max((1.0 - running).min(0.0)), room);
        }
        let whole = self.queued.partition_point(|blocks| *blocks <= room);
        let filled = whole.checked_sub(1).map_or(0.0, |last| self.queued[last]);
        self.queued
            .get(whole)
            .map_or((whole as f64, filled), |next| (whole as f64 + (room - filled) / (next - filled), room))
    }

    /// Creditors take `caution` times as long as predicted.
    fn outlook_of(&self, placement: &Placement, caution: f64) -> Outlook {
        let Market { own, block_tokens, top_k, .. } = self.market;
        let (more, filled) = self.admitted(placement);
        let batch = placement.running + more;
        let keys = (placement.keys + filled * *block_tokens as f64).max(1.0);
        let selected = top_k.map_or(1.0, |top_k| (top_k as f64 * batch / keys).min(1.0));
        // What a step spends whatever its size is spent once for each part of the batch.
        let parts = batch.clamp(1.0, self.demand.stages.max(1) as f64);
        let mut slowest_ns = 0.0;
        let mut total_ns = 0.0;
        let mut local_keys = keys;
        let mut rent = 0.0;
        for (offer, share) in placement.shares.iter().filter_map(|(pool, it)| Some((self.market.offer(*pool)?, it))) {
            let rows = share.rows.min(batch);
            let ns = caution * parts * offer.reply_ns(rows / parts, selected * share.keys / parts);
            slowest_ns = ns.max(slowest_ns);
            total_ns += ns;
            local_keys -= share.keys;
            rent += offer.rent * selected * share.keys;
        }
        let attention_ns = match top_k {
            // The device and the creditors attend in parallel.
            None => {
                slowest_ns.max(own.key_ns * local_keys)
                    + POLICY.exposed * total_ns / placement.shares.len().max(1) as f64
            }
            // The indexer scores all keys first, wherever their latents are.
            Some(_) => own.key_ns * keys + slowest_ns,
        };
        // Once prefills keep the device busy while it reads the weights, a larger batch gains nothing. In a pipeline, the
        // other stages also run dry meanwhile. The long prompts of sparse attention take steps of their own instead.
        let prefill_rows = if top_k.is_some() { 0.0 } else { self.demand.prefill_ratio * (parts - 1.0).max(1.0) };
        let compute_ns = self.market.prefill_row_ns * batch * (1.0 + prefill_rows);
        let step_ns = (parts * own.step_ns + own.row_ns * batch).max(compute_ns) + attention_ns;
        let steps = self.demand.steps * self.demand.running.len().max(1) as f64 / batch.max(f64::EPSILON);
        Outlook { batch, step_ns, delay: steps * (self.requests() * step_ns + rent) }
    }
}

impl Placement {
    fn of<'h>(market: &Market, demand: &Demand, running: impl Iterator<Item = &'h Held>) -> Self {
        let block_tokens = market.block_tokens as f64;
        let room = demand.free as f64;
        let growth = demand.growth as f64 / demand.running.len().max(1) as f64;
        let mut placement = Self { running: 0.0, keys: 0.0, shares: BTreeMap::new(), room };
        for held in running {
            placement.running += 1.0;
            placement.keys += f64::from(held.tokens) + growth * block_tokens;
            placement.room -= growth;
            for (creditor, blocks) in held.remote.iter().filter(|(_, blocks)| **blocks > 0) {
                let share = placement.shares.entry(*creditor).or_default();
                share.rows += 1.0;
                share.keys += f64::from(*blocks) * block_tokens;
            }
        }
        placement
    }
}

/// The first quote with the highest gain.
pub fn best(quotes: impl IntoIterator<Item = Quote>) -> Option<Quote> {
    quotes.into_iter().min_by(|a, b| b.gain.total_cmp(&a.gain))
}

#[cfg(test)]
pub(crate) mod fixtures;
#[cfg(test)]
mod tests;
