//! Derives each creditor's [`Offer`] from the ledger.

use std::collections::BTreeMap;

use distkv_schedule::market::{Market, Offer, Rates};
use distkv_schedule::tuning::POLICY;

use super::cost::{Prices, Speed};
use super::message::Role;
use super::row::{PoolRow, Row};

/// The decode steps that used one creditor since the engine's last report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exchanges {
    /// The steps that were timed. The other counts are sums over them.
    pub steps: u64,
    pub rows: u64,
    pub keys: u64,
    /// The time from each query to its partial.
    pub reply_ns: u64,
    /// A request has computed a token that it had not computed before, in any kind of step.
    pub has_progressed: bool,
}

/// The load of a replica, which a debtor shares its device with.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    requests: f64,
    /// The time for which a debtor's step waits for the replica's own kernels.
    wait_ns: f64,
}

impl Load {
    /// `None` if `pool` is not the main pool of an engine.
    fn of(pool: &PoolRow<'_>, owner_speed: Speed) -> Option<Self> {
        let is_engine = pool.owner.profile.role == Role::Engine && !pool.id.is_host_tier();
        is_engine.then(|| Self { requests: requests(pool.owner), wait_ns: owner_speed.kernel_wait_ns(pool) })
    }

    fn mean(loads: impl Iterator<Item = Self>) -> Self {
        let add = |(count, sum): (f64, Self), load: Self| {
            (count + 1.0, Self { requests: sum.requests + load.requests, wait_ns: sum.wait_ns + load.wait_ns })
        };
        let (count, sum) = loads.fold((0.0, Self::default()), add);
        Self { requests: sum.requests / count.max(1.0), wait_ns: sum.wait_ns / count.max(1.0) }
    }
}

/// Equal for the engines among which requests are routed.
fn routing_group(row: &Row) -> Option<[u8; 32]> {
    row.profile.updates.as_ref().map(|group| group.runs).or(row.profile.model)
}

fn requests(row: &Row) -> f64 {
    f64::from(row.running) + f64::from(row.waiting)
}

/// The terms on which `pool` lends `blocks` to the instance of `prices`. `usual` is the mean load of the engines
/// that run the model of its owner.
fn offer(prices: &Prices<'_>, pool: &PoolRow<'_>, owner_speed: Speed, blocks: usize, usual: Load) -> Offer {
    let owner = pool.owner;
    let mut rates = prices.rates(pool.id);
    // The tokens of this instance that have the size of some rBlocks of `row`.
    let tokens = |blocks: u32, row: &Row| {
        f64::from(blocks) * f64::from(row.shape.map_or(prices.sizes.block_tokens, |it| it.block_tokens))
            / prices.kv_ratio(row)
    };
    // A creditor serves its debtors one at a time, so each waits for the others.
    let mut users = 0.0;
    for debt in pool.debts.iter().filter(|debt| debt.debtor != prices.own) {
        let Some(debtor) = prices.ledger.get(debt.debtor) else { continue };
        let most = prices.sizes.top_k.map_or(f64::INFINITY, |keys| keys as f64 * f64::from(debtor.running));
        rates.step_ns += rates.key_ns * tokens(debt.blocks, debtor).min(most);
        users += requests(debtor);
    }
    // Routing sends the next requests to the replica with the least load, and a loan outlasts that.
    let load = Load::of(pool, owner_speed);
    let mut own_users = 0.0;
    if let Some(load) = load {
        own_users = load.requests.max(usual.requests) + POLICY.future_requests;
        rates.step_ns += (usual.wait_ns - load.wait_ns).max(0.0);
    }
    let is_engine = load.is_some();
    let low_water = if is_engine { (f64::from(pool.usage.total) * POLICY.low_water).ceil() as u32 } else { 0 };
    let is_other_model =
        is_engine && prices.ledger.get(prices.own).is_some_and(|own| !own.profile.has_model_of(&owner.profile));
    let is_recalled = is_other_model && owner.others.is_recalling;
    let is_short = is_engine && (owner.waiting > 0 || owner.running > 0 && pool.usage.free < low_water);
    // Lent memory then makes the owner's batch smaller, which spreads the time to read the weights over fewer keys.
    let used = pool.usage.total.saturating_sub(pool.usage.free);
    let fixed_ns = f64::from(owner_speed.decode.fixed_ns);
    let memory_ns = if is_short || is_recalled { fixed_ns / tokens(used, owner).max(1.0) } else { 0.0 };
    // A loan must not make its creditor short of memory, or the blocks would return at once. Routing cannot relieve the
    // engine of another model, so that keeps room for its requests to double.
    let margin = (2 * low_water).max(if is_other_model { used.saturating_sub(pool.usage.lent) } else { 0 });
    let spare = tokens(pool.usage.free.saturating_sub(margin), owner) / f64::from(prices.sizes.block_tokens);
    let spare = if is_engine { spare as usize } else { blocks };
    Offer {
        pool: pool.id,
        blocks: blocks.min(spare),
        rates,
        copy_ns: prices.lane_copy_ns(pool.id),
        rent: (users + own_users) * rates.key_ns + own_users * memory_ns,
        is_short,
        is_idle: !pool.is_busy() && owner.waiting == 0,
        is_quiet: owner.running <= owner.backlog.background.running
            && owner.waiting <= owner.backlog.background.waiting,
        is_leaving: pool.draining || is_recalled,
        is_recalled,
    }
}

/// The market of the instance of `prices`. `pools` are its creditors in order, each with the rBlocks that it can lend.
pub fn market(prices: &Prices<'_>, pools: &[(PoolRow<'_>, usize)]) -> Market {
    let mut loads: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let speeds = Vec::from_iter(pools.iter().map(|(pool, _)| prices.owner_speed(pool)));
    for ((pool, _), speed) in pools.iter().zip(&speeds) {
        loads.entry(routing_group(pool.owner)).or_default().extend(Load::of(pool, *speed));
    }
    let usual: BTreeMap<_, _> =
        loads.into_iter().map(|(group, loads)| (group, Load::mean(loads.into_iter()))).collect();
    let decode = prices.own_speed.decode;
    let prefill = prices.own_speed.prefill;
    Market {
        own: Rates {
            step_ns: decode.fixed_ns.into(),
            row_ns: decode.row_ns.into(),
            key_ns: decode.key_ns.into(),
            pair_ns: prefill.key_ns.into(),
        },
        prefill_row_ns: prefill.row_ns.into(),
        block_tokens: prices.sizes.block_tokens as usize,
        top_k: prices.sizes.top_k,
        offers: pools
            .iter()
            .zip(speeds)
            .map(|((pool, blocks), speed)| offer(prices, pool, speed, *blocks, usual[&routing_group(pool.owner)]))
            .collect(),
    }
}
