//! A node's row in the ledger: everything that other nodes need to borrow from its instance, plan migrations and route
//! requests to it. Between two instances, it is the row of a memory-only node that has no memory.
//!
//! A row is a full snapshot, never a delta, so merging is idempotent and only the newest row matters. Of two rows of
//! one node, the one with the greater [`Stamp`] is newer.
//!
//! The row of a node's first seat describes the node too. A separate row would double what gossip carries in the usual
//! cluster, in which no node ever swaps.

use std::num::NonZeroU16;

use distkv_kv::rblock::{InstanceId, KvShape, NodeId};
use serde::{Deserialize, Serialize};

use super::authority::Proof;
use super::message::{Role, Service};
use super::perf::PerfModel;
use super::residency_row::{ResidencyRow, SeatOf, SeatRow};
use distkv_codec::{at_most, ensure};
use distkv_schedule::interface::BackgroundLoad;
use distkv_schedule::lendable::Claim;
use distkv_schedule::planted::{Bug, planted};

pub const MAX_TIERS: usize = 4;
/// Maximum number of debtors listed in a ledger row. Only the largest are listed; [`TierRow::lent`] counts all.
pub const MAX_DEBTORS: usize = 32;
/// Like [`MAX_DEBTORS`], for a host tier.
pub const MAX_HOST_DEBTORS: usize = 8;
/// Maximum number of KV shapes that a pool holds besides its own.
pub const MAX_GUESTS: usize = 16;
/// Maximum number of peer link measurements listed in a ledger row.
pub const MAX_LINKS: usize = 16;
/// Maximum number of addresses per endpoint.
pub const MAX_ADDRESSES: usize = 8;
/// Maximum length of an address in bytes.
pub const MAX_ADDRESS: usize = 256;
/// Maximum number of ranks of one instance.
pub const MAX_RANKS: usize = 4096;

/// The kind of memory that holds a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Tier {
    /// GPU memory.
    Device,
    /// CPU memory.
    Host,
}

/// Usage of an instance's GPU or host KV memory, in rBlocks of the instance's KV shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierRow {
    pub tier: Tier,
    pub total: u32,
    /// rBlocks that are unallocated or held only by the prefix cache, and not set aside for a prompt.
    pub free: u32,
    /// The part of `free` that holds cached KV.
    #[serde(default)]
    pub cached: u32,
    pub lent: u32,
    /// Maximum number of rBlocks that may be lent.
    pub lend_cap: u32,
}

/// What a main pool can do for another KV shape, in rBlocks of that shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestRow {
    pub shape: KvShape,
    /// `total` is the most that can be lent, and is 0 if the pool cannot hold this shape. `lent` includes the part of it
    /// that the loans of other shapes take.
    pub usage: TierRow,
    /// The part of `usage.free` that is cut already, and so can take cached blocks.
    pub spare: u32,
}

/// What a main pool offers to other models.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherModels {
    /// The lendable bytes of an instance that has neither a model nor loans; otherwise 0.
    pub shapeable_bytes: u64,
    #[serde(skip)]
    pub guests: Vec<GuestRow>,
    /// The instance neither lends to the engines of other models nor borrows from them.
    #[serde(skip)]
    pub is_isolated: bool,
    /// Its own requests lack memory, so other models should move their blocks away.
    #[serde(skip)]
    pub is_recalling: bool,
}

/// The memory that one debtor has borrowed from the instance that publishes the ledger row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Debt {
    pub debtor: InstanceId,
    /// rBlocks of the debtor's shape, summed over all of its loans.
    pub blocks: u32,
}

/// Latency and bandwidth from the instance that publishes the ledger row to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkRow {
    pub peer: InstanceId,
    /// Round-trip time in microseconds of one token's attention queries and partial results or, until that has been
    /// measured, the smoothed round-trip time of a heartbeat.
    pub rtt_us: u32,
    /// Bandwidth of bulk writes in MB/s; 0 if not measured yet.
    pub mb_s: u32,
}

/// How an instance is divided among its ranks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankLayout {
    pub tensor: u32,
    pub pipeline: u32,
    /// The rBlock layers at which another rank's pool begins, ascending.
    #[serde(deserialize_with = "at_most::<MAX_RANKS, _, _>")]
    pub cuts: Vec<u32>,
}

impl Default for RankLayout {
    fn default() -> Self {
        Self { tensor: 1, pipeline: 1, cuts: Vec::new() }
    }
}

impl RankLayout {
    pub fn has_ranks(&self) -> bool {
        self.tensor > 1 || self.pipeline > 1
    }

    /// Each rank of a debtor has a lane to one rank of the creditor, which must therefore hold all its layers.
    pub fn can_lend_to(&self, debtor: &Self) -> bool {
        self.cuts.iter().all(|cut| debtor.cuts.binary_search(cut).is_ok())
    }
}

/// Where an instance runs, as an operator calls it. No decision depends on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    pub host_name: String,
    /// As in `--device`. For an instance with several ranks, it is the first rank's.
    pub device: String,
}

/// The part of a ledger row that is constant for the lifetime of an instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    pub role: Role,
    /// Model fingerprint; `None` for an instance that only lends memory.
    pub model: Option<[u8; 32]>,
    /// Host id; equal for instances that can share memory.
    pub host: u64,
    pub location: Location,
    /// Rank assigned by a launcher, or 0.
    pub rank: u32,
    pub layout: RankLayout,
    /// Control-plane addresses, in order of preference.
    #[serde(deserialize_with = "at_most::<MAX_ADDRESSES, _, _>")]
    pub control: Vec<String>,
    /// Addresses at which debtors open lanes (data connections), in order of preference.
    #[serde(deserialize_with = "at_most::<MAX_ADDRESSES, _, _>")]
    pub creditor: Vec<String>,
    /// Addresses for transfers, in order of preference; empty if the instance shares no cached blocks.
    #[serde(deserialize_with = "at_most::<MAX_ADDRESSES, _, _>")]
    pub cache: Vec<String>,
    /// `host:port` of the HTTP server; empty if there is none.
    pub http: String,
    /// `ip:port` to which other instances forward requests; `None` if this instance accepts no forwarded requests or
    /// its HTTP server is unreachable from other nodes.
    pub peers: Option<String>,
    /// Set if the instance takes adapters or new weights.
    pub updates: Option<UpdateGroup>,
}

impl Profile {
    /// True if both instances run the same model, with whichever weights.
    pub fn has_model_of(&self, other: &Self) -> bool {
        let groups = self.updates.as_ref().zip(other.updates.as_ref());
        self.model.is_some() && self.model == other.model || groups.is_some_and(|(a, b)| a.id == b.id)
    }

    /// False for two engines of different models, if one of them `is_isolated`.
    pub fn shares_memory_with(&self, other: &Self, is_isolated: bool) -> bool {
        !is_isolated || self.role == Role::Lender || other.role == Role::Lender || self.has_model_of(other)
    }

    /// True if both instances run the same model and get the same updates of it, and name their blocks alike.
    pub fn is_replica_of(&self, other: &Self) -> bool {
        let group = |profile: &Self| profile.updates.as_ref().map(|group| group.id);
        self.model.is_some() && self.model == other.model && group(self) == group(other)
    }
}

/// An instance's membership among those whose adapters and weights change together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateGroup {
    pub id: u64,
    /// Where the other members call this one.
    pub address: String,
    /// The model's fingerprint without the weights, which change.
    pub runs: [u8; 32],
}

/// How far an instance has got with the [updates](crate::updates) of its model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateRow {
    /// The digest of the newest state that it knows.
    pub known: u64,
    /// It has applied all of that state.
    pub is_applied: bool,
    /// A short hash of the weights that its requests use; `None` while it holds or refuses them.
    pub weights: Option<u64>,
}

/// The host memory behind an instance's GPU.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HostTier {
    pub usage: TierRow,
    /// Addresses at which debtors open lanes to this pool.
    #[serde(deserialize_with = "at_most::<MAX_ADDRESSES, _, _>")]
    pub creditor: Vec<String>,
    #[serde(deserialize_with = "at_most::<MAX_DEBTORS, _, _>")]
    pub debts: Vec<Debt>,
    /// Measured attention time per key in ns, over all layers.
    pub key_ns: Option<f32>,
    /// rBlocks that are unallocated, or cached and [clean](distkv_kv::cache::PrefixCache::spare).
    pub spare: u32,
}

/// The work that an engine has accepted, for routing. Only `background` has the background requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Backlog {
    /// Prompt tokens still to be computed, of running and waiting requests.
    pub prefill_rows: u64,
    /// Query-key pairs of those tokens.
    pub prefill_pairs: u64,
    /// Total context length of the running requests.
    pub keys: u64,
    /// The most requests that run at once; `None` until the engine has reported.
    pub max_running: Option<u16>,
    /// How much longer each step takes because it waits for creditors, in µs.
    pub remote_wait_us: u32,
    /// Fitted time of a prefill step, where `key_ns` is the time per query-key pair; `None` until measured.
    pub prefill: Option<PerfModel>,
    pub background: BackgroundLoad,
}

/// Logical timestamp of a ledger row, ordered by incarnation and then by version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    /// Incremented when a member rejoins after being wrongly declared dead.
    pub incarnation: u32,
    /// Incremented on every change of the ledger row.
    pub version: u32,
}

/// The module `row_wire` encodes the fields that serde skips here.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Row {
    pub instance: InstanceId,
    pub stamp: Stamp,
    pub profile: Profile,
    pub service: Service,
    /// The instance is draining, but its node stays in the cluster.
    #[serde(skip)]
    pub is_unloading: bool,
    /// KV shape of the main pool; `None` if there is no pool yet.
    pub shape: Option<KvShape>,
    /// Set for a sparse model: the rBlocks of a context that one rBlock of index keys covers. Index keys stay in the pool.
    #[serde(skip)]
    pub index_span: Option<NonZeroU16>,
    pub others: OtherModels,
    #[serde(deserialize_with = "at_most::<MAX_TIERS, _, _>")]
    pub tiers: Vec<TierRow>,
    /// Memory lent to each debtor, largest first.
    #[serde(deserialize_with = "at_most::<MAX_DEBTORS, _, _>")]
    pub debts: Vec<Debt>,
    /// rBlocks that this instance has borrowed.
    pub borrowed: u32,
    /// Requests in the running batch.
    pub running: u32,
    /// Requests in the waiting queue.
    pub waiting: u32,
    pub claim: Option<Claim>,
    /// Smoothed output tokens per second.
    pub tokens_s: u32,
    /// Fitted step-time model; `None` until enough steps have run.
    pub perf: Option<PerfModel>,
    /// Measured links to peers, at most [`MAX_LINKS`].
    #[serde(deserialize_with = "at_most::<MAX_LINKS, _, _>")]
    pub links: Vec<LinkRow>,
    pub host_tier: Option<HostTier>,
    pub backlog: Backlog,
    /// The latest request to clear the cache that this instance has carried out, in ms since the Unix epoch; 0 if none.
    pub cleared_at: u64,
    /// Nodes with an API key carry out that request only if it has this.
    #[serde(skip)]
    pub clear_proof: Option<Proof>,
    /// Set if the instance takes updates.
    #[serde(skip)]
    pub updates: Option<UpdateRow>,
    /// Set if the node can swap or sleep.
    #[serde(skip)]
    pub residency: Option<Box<ResidencyRow>>,
    /// Set in each seat of such a node.
    #[serde(skip)]
    pub seat: Option<SeatRow>,
    /// Set in each seat but a node's first.
    #[serde(skip)]
    pub seat_of: Option<SeatOf>,
    /// Set if the node takes requests from others.
    #[serde(skip)]
    pub listing: Option<ListingRow>,
}

/// Names what a node says about its models. Of the nodes that have the same listing, only one needs to be asked for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ListingRow {
    /// A short hash of the key of its links. Only nodes with the same key run each other's requests.
    pub authority: [u8; 4],
    pub digest: [u8; 8],
}

/// A pool as a creditor: the main pool or the host tier of a ledger row.
#[derive(Clone, Copy, Debug)]
pub struct PoolRow<'a> {
    /// The instance's id, or its [`host_tier`](InstanceId::host_tier) id.
    pub id: InstanceId,
    pub owner: &'a Row,
    pub usage: TierRow,
    pub draining: bool,
    pub debts: &'a [Debt],
    /// Addresses at which debtors open lanes.
    pub addresses: &'a [String],
}

impl PoolRow<'_> {
    /// True if the pool is on a GPU that has requests of its own, so that a debtor's queries wait for their kernels.
    pub fn is_busy(&self) -> bool {
        self.usage.tier == Tier::Device && (self.owner.running > 0 || self.owner.waiting > 0)
    }

    /// True if the pool's layers are divided in a way that `debtor` can use. A host tier is never divided.
    pub fn suits_ranks_of(&self, debtor: &Profile) -> bool {
        self.id.is_host_tier() || self.owner.profile.layout.can_lend_to(&debtor.layout) || planted(Bug::ForeignLayout)
    }

    /// The pool's usage in rBlocks of `shape`; `None` if it does not hold that shape. A memory-only node that has no shape
    /// yet takes the first that it is asked for.
    pub fn usage_for(&self, shape: &KvShape) -> Option<TierRow> {
        match self.owner.shape {
            Some(own) if own == *shape => Some(self.usage),
            _ if self.id.is_host_tier() => None,
            Some(_) => self.owner.guest(shape).map(|guest| guest.usage).filter(|usage| usage.total > 0),
            None => (self.owner.profile.role == Role::Lender).then(|| {
                let blocks = self.owner.others.shapeable_bytes.checked_div(shape.block_bytes() as u64).unwrap_or(0);
                let blocks = u32::try_from(blocks).unwrap_or(u32::MAX);
                TierRow { total: blocks, free: blocks, lend_cap: blocks, ..self.usage }
            }),
        }
    }

    /// True if a debtor with this profile and rBlocks of `shape` can borrow from the pool, now or when it has room.
    pub fn can_lend_to(&self, debtor: &Profile, shape: &KvShape) -> bool {
        self.usage_for(shape).is_some() && self.suits_ranks_of(debtor) && !self.addresses.is_empty()
    }

    /// The pool as a debtor that has loans there sees it, if it is shutting down. It lends to such debtors until its
    /// drain time ends, so that their requests can finish.
    pub fn as_last_resort(self) -> Option<Self> {
        (self.draining && self.owner.is_leaving()).then_some(Self { draining: false, ..self })
    }

    /// Estimated number of rBlocks of `shape` that a debtor can borrow now.
    pub fn lendable(&self, shape: &KvShape) -> u32 {
        let usage = self.usage_for(shape).filter(|_| !self.draining);
        usage.map_or(0, |usage| usage.free.min(usage.lend_cap.saturating_sub(usage.lent)))
    }

    /// Number of rBlocks of `shape` that this pool may lend at most, once its present loans have ended.
    pub fn capacity(&self, shape: &KvShape) -> u32 {
        self.usage_for(shape).filter(|_| !self.draining).map_or(0, |usage| usage.lend_cap)
    }
}

impl Row {
    pub fn node(&self) -> NodeId {
        self.instance.node()
    }

    /// True if the node is shutting down.
    pub fn is_leaving(&self) -> bool {
        self.service == Service::Draining && !self.is_unloading
    }

    /// True if both instances would give a request the same output now, whichever weights they have started with.
    pub fn computes_like(&self, other: &Self) -> bool {
        let weights = |row: &Self| row.updates.and_then(|updates| updates.weights);
        match (&self.profile.updates, &other.profile.updates) {
            (Some(a), Some(b)) => {
                (a.id, a.runs) == (b.id, b.runs) && weights(self).is_some_and(|it| Some(it) == weights(other))
            }
            _ => self.profile.is_replica_of(&other.profile),
        }
    }

    pub fn main_pool(&self) -> PoolRow<'_> {
        let usage = TierRow {
            tier: self.tier(),
            total: self.total(),
            free: self.free(),
            cached: self.sum(|t| t.cached),
            lent: self.lent(),
            lend_cap: self.lend_cap(),
        };
        let draining = self.service == Service::Draining;
        let addresses = &self.profile.creditor;
        PoolRow { id: self.instance, owner: self, usage, draining, debts: &self.debts, addresses }
    }

    pub fn host_pool(&self) -> Option<PoolRow<'_>> {
        let HostTier { usage, creditor: addresses, debts, .. } = self.host_tier.as_ref()?;
        let draining = self.service == Service::Draining;
        Some(PoolRow { id: self.instance.host_tier(), owner: self, usage: *usage, draining, debts, addresses })
    }

    /// The main pool, then the host tier if there is one.
    pub(crate) fn pools(&self) -> impl Iterator<Item = PoolRow<'_>> {
        std::iter::once(self.main_pool()).chain(self.host_pool())
    }

    /// Saturates, because the counts may come from a peer.
    fn sum(&self, count: impl Fn(&TierRow) -> u32) -> u32 {
        self.tiers.iter().map(count).fold(0, u32::saturating_add)
    }

    /// The node that runs the instance. It differs from [`node`](Self::node) for a further [seat](SeatRow).
    pub fn process(&self) -> NodeId {
        self.seat_of.map_or(self.node(), |of| of.node)
    }

    /// Size of this ledger row in a datagram, in bytes.
    pub fn encoded_len(&self) -> usize {
        distkv_codec::encoded_len(self)
    }

    /// Checks the values of a received row.
    pub(super) fn check(&self) -> distkv_codec::Result<()> {
        let guests = self.others.guests.iter().map(|guest| &guest.shape);
        self.shape.iter().chain(guests).try_for_each(distkv_codec::check_shape)?;
        self.residency.iter().try_for_each(|residency| residency.check())?;
        let Profile { control, creditor, cache, http, peers, updates, .. } = &self.profile;
        let lists = [control, creditor, cache].into_iter().chain(self.host_tier.iter().map(|host| &host.creditor));
        let mut addresses = lists.flatten().chain([http]).chain(peers).chain(updates.iter().map(|it| &it.address));
        ensure(addresses.all(|address| address.len() <= MAX_ADDRESS), "an address in a ledger row is too long")?;
        let Location { host_name, device } = &self.profile.location;
        ensure(host_name.len().max(device.len()) <= MAX_ADDRESS, "a location in a ledger row is too long")?;
        let models = self.perf.iter().chain(&self.backlog.prefill);
        let times = models.flat_map(|perf| [perf.fixed_ns, perf.row_ns, perf.key_ns]);
        let mut times = times.chain(self.host_tier.as_ref().and_then(|host| host.key_ns));
        // The upper bound keeps sums of these times finite.
        let is_valid = times.all(|ns| (0.0..=f32::MAX / 4.0).contains(&ns));
        ensure(is_valid, "a time in a performance model is negative or not finite")
    }

    /// Location of the instance's KV pool: GPU or host memory.
    pub fn tier(&self) -> Tier {
        self.tiers.first().map_or(Tier::Host, |of| of.tier)
    }

    /// Total rBlocks of the main pool.
    pub fn total(&self) -> u32 {
        self.sum(|t| t.total)
    }

    /// Free rBlocks of the main pool.
    pub fn free(&self) -> u32 {
        self.sum(|t| t.free)
    }

    /// Lent rBlocks of the main pool.
    pub fn lent(&self) -> u32 {
        self.sum(|t| t.lent)
    }

    /// Maximum number of rBlocks that may be lent from the main pool.
    pub fn lend_cap(&self) -> u32 {
        self.sum(|t| t.lend_cap)
    }

    /// Estimated number of rBlocks of `shape` that a debtor can borrow now.
    pub fn lendable(&self, shape: &KvShape) -> u32 {
        self.main_pool().lendable(shape)
    }

    pub fn guest(&self, shape: &KvShape) -> Option<&GuestRow> {
        self.others.guests.iter().find(|guest| guest.shape == *shape)
    }

    /// See [`Profile::shares_memory_with`].
    pub fn shares_memory_with(&self, other: &Self) -> bool {
        self.profile.shares_memory_with(&other.profile, self.others.is_isolated || other.others.is_isolated)
    }

    /// True if this instance has yet to say whether it can hold the KV shape of `debtor`.
    pub fn will_answer(&self, debtor: &Self) -> bool {
        let Some(shape) = debtor.shape.filter(|shape| self.shape.is_some_and(|own| own != *shape)) else {
            return false;
        };
        let has_room = self.lend_cap() > 0 && self.others.guests.len() < MAX_GUESTS;
        has_room && !self.profile.layout.has_ranks() && self.shares_memory_with(debtor) && self.guest(&shape).is_none()
    }

    /// rBlocks that `debtor` has borrowed from this instance.
    pub fn owed_by(&self, debtor: InstanceId) -> u32 {
        self.debts.iter().find(|d| d.debtor == debtor).map_or(0, |d| d.blocks)
    }

    /// The row of a serving instance that has neither a pool nor any load.
    pub fn new(instance: InstanceId, profile: Profile) -> Self {
        Self {
            instance,
            stamp: Stamp::default(),
            profile,
            service: Service::Serving,
            is_unloading: false,
            shape: None,
            index_span: None,
            others: OtherModels::default(),
            tiers: Vec::new(),
            debts: Vec::new(),
            borrowed: 0,
            running: 0,
            waiting: 0,
            claim: None,
            tokens_s: 0,
            perf: None,
            links: Vec::new(),
            host_tier: None,
            backlog: Backlog::default(),
            cleared_at: 0,
            clear_proof: None,
            updates: None,
            residency: None,
            seat: None,
            seat_of: None,
            listing: None,
        }
    }
}
