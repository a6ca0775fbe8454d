//! The cost model, by which a node routes requests, loads, pins or recomputes cached KV, splits steps, invites helpers
//! and prices [loans](distkv_schedule::market).
//!
//! It has two levels. The *time* of an operation, in ns, follows from the measurements in the ledger or, where there
//! are none yet, from nominal values for the kind of device. Its [`Delay`] is that time summed over all requests that
//! wait for it, and alternatives are compared by their delays alone:
//!
//! | operation | who waits |
//! |---|---|
//! | a load from another tier or a peer | only the request, because copies run alongside the steps |
//! | a prefill, or local attention | every request on the device |
//! | attention at a creditor | the debtor's whole batch, whose layers wait for each reply, and the creditor's |
//!
//! Prices are a deterministic function of the ledger.

use std::ops::Range;

use distkv_kv::heads::AttentionShape;
use distkv_kv::rblock::{InstanceId, KvShape};
use distkv_kv::tiers::CacheTier;
use serde::{Deserialize, Serialize};

use super::ledger::Ledger;
use super::message::Role;
use super::perf::PerfModel;
use super::row::{Backlog, LinkRow, PoolRow, Row, Tier};
use distkv_schedule::market::Rates;
use distkv_schedule::tuning::POLICY;

pub use distkv_schedule::market::Delay;

/// A device's nominal memory bandwidth and compute.
struct Roofline {
    bytes_s: f64,
    flop_s: f64,
}

const GPU: Roofline = Roofline { bytes_s: 3e12, flop_s: 450e12 };
const CPU: Roofline = Roofline { bytes_s: 30e9, flop_s: 300e9 };
/// Nominal bandwidths in bytes/s. They are optimistic, so that an unmeasured path is tried and thereby measured.
const BUS_BYTES_S: f64 = 25e9;
const DISK_BYTES_S: f64 = 3e9;
const SAME_HOST_BYTES_S: f64 = 10e9;
const NETWORK_BYTES_S: f64 = 5e9;
const GATHER_BYTES_S: f64 = 50e9;
/// Assumed round-trip times in µs to an unmeasured creditor on the same host and on another.
const SAME_HOST_RTT_US: u32 = 5;
const NETWORK_RTT_US: u32 = 50;
/// The prefill chunk that other instances are assumed to use.
const NOMINAL_CHUNK_ROWS: f64 = 2048.0;
/// Kernel launches per layer of a prefill step: attention and four GEMMs.
const PREFILL_LAUNCHES: f64 = 5.0;

/// The sizes of a model that determine costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sizes {
    pub block_tokens: u32,
    /// The layers that exchange queries with creditors.
    pub layers: u32,
    /// KV bytes of one token, over all layers.
    pub token_bytes: u64,
    /// Bytes of one token's 16-bit attention queries, over all layers. A partial has about the same size.
    pub query_bytes: u64,
    /// With sparse attention, the most keys that a row attends to.
    pub top_k: Option<usize>,
}

impl Sizes {
    /// The sizes of a dense model with these `heads` in each layer.
    pub fn of(shape: &KvShape, heads: &AttentionShape) -> Self {
        let head_dim = if heads.latent.is_some() { heads.head_dim as u64 } else { shape.head_dim.into() };
        let query_bytes = 2 * u64::from(shape.layers) * heads.heads as u64 * head_dim;
        let token_bytes = shape.token_bytes() as u64;
        Self { block_tokens: shape.block_tokens, layers: shape.layers, token_bytes, query_bytes, top_k: None }
    }

    /// The same for a sparse model. Its `layers` may be more than a block has, if they share a block's layers.
    pub fn sparse(self, top_k: usize, layers: u32) -> Self {
        let query_bytes = self.query_bytes / u64::from(self.layers) * u64::from(layers);
        Self { layers, query_bytes, top_k: Some(top_k), ..self }
    }

    /// Roofline estimate for a dense transformer, which has about 12 × hidden² weights per layer.
    fn nominal(&self, tier: Tier) -> Speed {
        let Roofline { bytes_s, flop_s } = roofline(tier);
        let layers = f64::from(self.layers.max(1));
        let query_bytes = self.query_bytes as f64;
        let weights = 12.0 * layers * (query_bytes / 2.0 / layers).powi(2);
        let ns = |amount: f64, per_s: f64| (amount / per_s * 1e9) as f32;
        let fixed_ns = ns(2.0 * weights, bytes_s);
        let row_ns = ns(2.0 * weights, flop_s);
        let decode = PerfModel { fixed_ns, row_ns, key_ns: ns(self.token_bytes as f64, bytes_s) };
        Speed { tier, decode, prefill: PerfModel { key_ns: ns(2.0 * query_bytes, flop_s), ..decode } }
    }
}

fn roofline(tier: Tier) -> Roofline {
    if tier == Tier::Device { GPU } else { CPU }
}

/// The number of decode steps to expect of a request.
pub fn expected_steps(max_output_tokens: usize) -> f64 {
    max_output_tokens.clamp(1, POLICY.expected_tokens) as f64
}

/// The work in one or more steps.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Work {
    pub rows: f64,
    /// Query-key pairs of the prefill rows.
    pub pairs: f64,
    /// Keys that the decode rows attend to.
    pub keys: f64,
}

impl Work {
    /// The prefill of the tokens at `positions` of a context.
    pub fn prefill(positions: Range<usize>) -> Self {
        let rows = positions.len() as f64;
        Self { rows, pairs: rows * (positions.start + positions.end) as f64 / 2.0, keys: 0.0 }
    }

    /// An instance's outstanding prefill, and the keys of one of its decode steps.
    pub fn backlog(backlog: &Backlog) -> Self {
        Self { rows: backlog.prefill_rows as f64, pairs: backlog.prefill_pairs as f64, keys: backlog.keys as f64 }
    }

    /// What is left of this work for the holder of the keys, if each row attends to at most `top_k`. The indexer runs on
    /// the debtor wherever the keys are.
    pub fn selected(self, top_k: Option<usize>) -> Self {
        let most = top_k.map_or(f64::INFINITY, |keys| keys as f64 * self.rows);
        Self { pairs: self.pairs.min(most), keys: self.keys.min(most), ..self }
    }

    pub fn plus(self, times: f64, other: Self) -> Self {
        let Self { rows, pairs, keys } = other;
        Self { rows: self.rows + times * rows, pairs: self.pairs + times * pairs, keys: self.keys + times * keys }
    }
}

/// Step times of one device. In `prefill`, `key_ns` is the time per query-key pair.
#[derive(Clone, Copy, Debug)]
pub struct Speed {
    tier: Tier,
    pub decode: PerfModel,
    pub prefill: PerfModel,
}

impl Speed {
    /// An estimate for another kind of device.
    fn scaled_to(self, tier: Tier) -> Self {
        let from = roofline(self.tier);
        let to = roofline(tier);
        let memory = (from.bytes_s / to.bytes_s) as f32;
        let compute = (from.flop_s / to.flop_s) as f32;
        let scaled = |PerfModel { fixed_ns, row_ns, key_ns }, per_key: f32| PerfModel {
            fixed_ns: fixed_ns * memory,
            row_ns: row_ns * compute,
            key_ns: key_ns * per_key,
        };
        Self { tier, decode: scaled(self.decode, memory), prefill: scaled(self.prefill, compute) }
    }

    /// The speed of the device that attends to `pool`. What its owner has not measured yet is estimated from `self`.
    pub fn of_pool(self, pool: &PoolRow<'_>) -> Self {
        let Self { tier, decode, prefill } = self.scaled_to(pool.usage.tier);
        let row = pool.owner;
        let measured = match &row.host_tier {
            Some(host) if pool.id.is_host_tier() => host.key_ns.map(PerfModel::of_memory),
            _ => row.perf,
        };
        Self { tier, decode: measured.unwrap_or(decode), prefill: row.backlog.prefill.unwrap_or(prefill) }
    }

    /// The speed of a creditor of a GPU with sparse attention, which gathers keys in host memory if that is faster. The
    /// link's bandwidth is `mb_s`, or 0 if it is not measured.
    pub fn or_gathered(mut self, token_bytes: usize, mb_s: u32) -> Self {
        let bytes_s = if mb_s > 0 { f64::from(mb_s) * 1e6 } else { GATHER_BYTES_S };
        if self.tier != Tier::Device {
            self.decode.key_ns = self.decode.key_ns.min((token_bytes as f64 / bytes_s * 1e9) as f32);
        }
        self
    }

    pub fn prefill_ns(&self, work: Work) -> f64 {
        f64::from(self.prefill.row_ns) * work.rows + f64::from(self.prefill.key_ns) * work.pairs
    }

    pub fn attention_ns(&self, work: Work) -> f64 {
        f64::from(self.prefill.key_ns) * work.pairs + f64::from(self.decode.key_ns) * work.keys
    }

    /// What a debtor's step spends on the creditor `pool`, which has this speed, apart from attention and transfers: in
    /// each layer a round trip, and the wait for the creditor's current kernel.
    pub fn latency_ns(&self, pool: &PoolRow<'_>, layers: u32, rtt_us: u32) -> f64 {
        f64::from(layers) * f64::from(rtt_us) * 1e3 + self.kernel_wait_ns(pool)
    }

    /// The time that a debtor's step waits for the kernels of the creditor `pool`, which are not preempted. Reserved SMs
    /// shorten that wait, but the ledger does not advertise them.
    pub fn kernel_wait_ns(&self, pool: &PoolRow<'_>) -> f64 {
        let Work { rows, pairs, keys } = Work::backlog(&pool.owner.backlog);
        let chunk = rows.min(NOMINAL_CHUNK_ROWS);
        let prefill_ns = self.prefill.step_ns(chunk, pairs * chunk / rows.max(1.0)) / PREFILL_LAUNCHES;
        let gemms_ns = self.decode.step_ns(f64::from(pool.owner.running), 0.0);
        let wait_ns = gemms_ns.max(f64::from(self.decode.key_ns) * keys / 2.0).max(prefill_ns);
        if pool.is_busy() { wait_ns } else { 0.0 }
    }
}

/// Times and delays as the instance `own` predicts them.
pub struct Prices<'a> {
    pub sizes: Sizes,
    pub ledger: &'a Ledger,
    pub own: InstanceId,
    pub own_shape: Option<KvShape>,
    /// The speed of `own`, from which unmeasured instances are estimated.
    pub own_speed: Speed,
    /// Measurements by `own` for which its row may have no room.
    pub own_links: &'a [LinkRow],
}

impl<'a> Prices<'a> {
    pub fn new(sizes: Sizes, own: InstanceId, ledger: &'a Ledger) -> Self {
        let (tier, model) = ledger.get(own).map_or((Tier::Host, None), |row| (row.tier(), row.profile.model));
        // A replica on the same kind of device predicts better than nominal values do.
        let is_replica = |row: &&Row| row.tier() == tier && row.profile.model == model;
        let rows = || ledger.get(own).into_iter().chain(ledger.rows()).filter(is_replica);
        let decode = rows().find_map(|row| row.perf).unwrap_or(sizes.nominal(tier).decode);
        let prefill = rows().find_map(|row| row.backlog.prefill).unwrap_or(sizes.nominal(tier).prefill);
        let own_shape = ledger.get(own).and_then(|row| row.shape);
        Self { sizes, ledger, own, own_shape, own_speed: Speed { tier, decode, prefill }, own_links: &[] }
    }

    // ---- times ----------------------------------------------------------------------

    /// CPUs attend to a host tier in decode. In prefill, its KV is streamed to the owner's GPU once per chunk.
    pub fn speed(&self, pool: InstanceId) -> Speed {
        let own = self.own_speed;
        let row = self.ledger.pool(pool);
        let mut speed = row.map_or_else(|| own.scaled_to(Tier::Host), |row| own.of_pool(&row));
        if let Some(row) = row.filter(|row| self.kv_ratio(row.owner) != 1.0) {
            speed = self.speed_as_guest(&row, speed);
        }
        if pool.is_host_tier() {
            speed.prefill = self.speed(pool.owner()).prefill;
            speed.prefill.key_ns += (self.sizes.token_bytes as f64 / BUS_BYTES_S * 1e9 / NOMINAL_CHUNK_ROWS) as f32;
        }
        if self.gathers() {
            let mb_s = self.links(self.own, pool).next().map_or(0, |link| link.mb_s);
            speed = speed.or_gathered(self.sizes.token_bytes as usize, mb_s);
        }
        speed
    }

    /// The KV bytes per token of `own`, divided by the KV bytes per token of `other`.
    pub fn kv_ratio(&self, other: &Row) -> f64 {
        let shapes = self.own_shape.zip(other.shape).filter(|(own, other)| own != other);
        shapes.map_or(1.0, |(own, other)| own.token_bytes() as f64 / other.token_bytes().max(1) as f64)
    }

    /// The speed at which `pool` attends to the keys of `own`, given the `measured` one for its own shape.
    fn speed_as_guest(&self, pool: &PoolRow<'_>, measured: Speed) -> Speed {
        // The ranks of `own` divide the heads, but one device attends to them all.
        let ranks = self.ledger.get(self.own).map_or(1, |row| row.profile.layout.tensor) as f32;
        let Speed { decode, prefill, .. } = self.own_speed.scaled_to(pool.usage.tier);
        let scaled = pool.owner.perf.map(|perf| perf.key_ns * self.kv_ratio(pool.owner) as f32);
        let key_ns = match scaled {
            Some(key_ns) if pool.owner.profile.role == Role::Lender => key_ns,
            // An engine's steps may say little about long contexts, or may measure an indexer.
            _ => (decode.key_ns * ranks).max(scaled.unwrap_or(0.0)),
        };
        let decode = PerfModel { key_ns, ..measured.decode };
        let prefill = PerfModel { key_ns: prefill.key_ns * ranks, ..measured.prefill };
        Speed { decode, prefill, ..measured }
    }

    /// The speed of the steps that the owner of `pool` runs itself.
    pub fn owner_speed(&self, pool: &PoolRow<'_>) -> Speed {
        if self.kv_ratio(pool.owner) == 1.0 { self.speed(pool.id) } else { self.own_speed.of_pool(pool) }
    }

    /// True if `own` may gather the keys that it selects in host memory.
    fn gathers(&self) -> bool {
        self.sizes.top_k.is_some() && self.own_speed.tier == Tier::Device
    }

    pub fn on_gpu(&self, pool: InstanceId) -> bool {
        !pool.is_host_tier() && self.ledger.get(pool).is_some_and(|row| row.tier() == Tier::Device)
    }

    pub fn on_same_host(&self, a: InstanceId, b: InstanceId) -> bool {
        let host = |pool: InstanceId| self.ledger.get(pool.owner()).map(|row| row.profile.host);
        host(a) == host(b)
    }

    /// The measurements of the link between two instances, by either end.
    fn links(&self, a: InstanceId, b: InstanceId) -> impl Iterator<Item = &LinkRow> {
        let measured = |(from, to)| {
            self.ledger.get(from).into_iter().flat_map(|row| &row.links).filter(move |link| link.peer == to)
        };
        let own = self.own_links.iter().filter(move |link| a == self.own && link.peer == b);
        own.chain([(a, b), (b, a)].into_iter().flat_map(measured))
    }

    fn link_bytes_s(&self, a: InstanceId, b: InstanceId) -> f64 {
        let nominal = if self.on_same_host(a, b) { SAME_HOST_BYTES_S } else { NETWORK_BYTES_S };
        self.links(a, b).find(|link| link.mb_s > 0).map_or(nominal, |link| f64::from(link.mb_s) * 1e6)
    }

    /// Bandwidth of copying from a tier of `holder` into the main pool of `to`. Copies are staged in host memory, so
    /// those from or to a GPU cross the host bus even if the GPUs have a faster link.
    pub fn copy_bytes_s(&self, holder: InstanceId, tier: CacheTier, to: InstanceId) -> f64 {
        let link = if holder == to { f64::INFINITY } else { self.link_bytes_s(to, holder) };
        match tier {
            CacheTier::Main if holder == to || !self.on_gpu(holder) && !self.on_gpu(to) => link,
            CacheTier::Main | CacheTier::Host => link.min(BUS_BYTES_S),
            CacheTier::Disk => link.min(DISK_BYTES_S),
        }
    }

    pub fn copy_ns(&self, tokens: f64, bytes_s: f64) -> f64 {
        tokens * self.sizes.token_bytes as f64 / bytes_s * 1e9
    }

    /// The time to copy one token's KV between `own` and the creditor `pool` over their lane.
    pub fn lane_copy_ns(&self, pool: InstanceId) -> f64 {
        self.copy_ns(1.0, self.lane(pool).1)
    }

    /// The round-trip time in µs and the bandwidth in bytes/s of the lane from `own` to `pool`.
    fn lane(&self, pool: InstanceId) -> (u32, f64) {
        let links = || self.links(self.own, pool).chain(self.links(self.own, pool.owner()));
        // A link without a bandwidth was timed only by heartbeats. Within a host, lanes use a faster transport.
        match links().find(|link| link.mb_s > 0) {
            Some(link) => (link.rtt_us, f64::from(link.mb_s) * 1e6),
            None if self.on_same_host(self.own, pool) => (SAME_HOST_RTT_US, SAME_HOST_BYTES_S),
            None => (links().next().map_or(NETWORK_RTT_US, |link| link.rtt_us), NETWORK_BYTES_S),
        }
    }

    /// What a step of `own` spends on the creditor `pool`, from query to partial.
    pub fn rates(&self, pool: InstanceId) -> Rates {
        let speed = self.speed(pool);
        let (rtt_us, bytes_s) = self.lane(pool);
        let latency_ns = |row: PoolRow<'_>| self.owner_speed(&row).latency_ns(&row, self.sizes.layers, rtt_us);
        let latency_ns = self.ledger.pool(pool).map_or(0.0, latency_ns);
        Rates {
            step_ns: latency_ns + self.ledger.surcharge_ns(pool),
            row_ns: 2.0 * self.sizes.query_bytes as f64 / bytes_s * 1e9,
            key_ns: speed.decode.key_ns.into(),
            pair_ns: speed.prefill.key_ns.into(),
        }
    }

    /// The time that `steps` steps wait for the creditor `pool` to attend to `work`.
    pub fn remote_attention_ns(&self, pool: InstanceId, steps: f64, work: Work) -> f64 {
        let rates = self.rates(pool);
        let work = work.selected(self.sizes.top_k);
        // No queries travel if the keys are gathered.
        let rows = if self.gathers() && !self.on_gpu(pool) && work.pairs == 0.0 { 0.0 } else { work.rows };
        steps * rates.step_ns + rows * rates.row_ns + work.keys * rates.key_ns + work.pairs * rates.pair_ns
    }

    // ---- delays ---------------------------------------------------------------------

    /// The delay to others from taking `ns` of the time of a device that serves `requests` requests.
    pub fn contention(requests: f64, ns: f64) -> Delay {
        ns * (requests + POLICY.future_requests)
    }

    /// The delay from lengthening the steps of `own` by `ns` for a request that joins its batch. Its queue waits too.
    pub fn stall(&self, ns: f64) -> Delay {
        let requests = |row: &Row| f64::from(row.running) + f64::from(row.waiting);
        ns + Self::contention(self.ledger.get(self.own).map_or(0.0, requests), ns)
    }

    pub fn recompute(&self, work: Work) -> Delay {
        self.stall(self.own_speed.prefill_ns(work))
    }

    /// The delay from `steps` steps that attend to `work` in `pool`, which may be the main pool of `own`.
    pub fn attend(&self, pool: InstanceId, steps: f64, work: Work) -> Delay {
        let work = work.selected(self.sizes.top_k);
        if pool == self.own {
            return self.stall(self.own_speed.attention_ns(work));
        }
        // The creditor's device also serves its other debtors and, unless it is a host tier, its own batch.
        let batch = |row: PoolRow<'_>| if pool.is_host_tier() { 0.0 } else { f64::from(row.owner.running) };
        let requests = self.ledger.pool(pool).map_or(0.0, |row| row.debts.len() as f64 + batch(row));
        self.stall(self.remote_attention_ns(pool, steps, work)) + requests * self.speed(pool).attention_ns(work)
    }
}
