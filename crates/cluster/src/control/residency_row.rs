//! What a node that can swap or sleep publishes in the ledger.

use distkv_codec::{at_most, ensure};
use distkv_kv::rblock::NodeId;
use serde::{Deserialize, Serialize};

use super::row::Row;

/// The most models that a node may know. Its row must fit in a datagram.
pub const MAX_MODELS: usize = 64;
/// The most instances on one device.
pub const MAX_SEATS: usize = 16;

/// A keyed hash of a model's name. It differs between nodes with different API keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ModelId(pub [u8; 6]);

impl ModelId {
    pub fn of(key: &[u8; 32], name: &str) -> Self {
        let hash = blake3::keyed_hash(key, name.as_bytes());
        Self(std::array::from_fn(|at| hash.as_bytes()[at]))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownModel {
    pub id: ModelId,
    pub load_ms: u32,
    /// Its latest load has failed, and is not repeated yet.
    pub has_failed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    #[default]
    Empty,
    Loading,
    Serving,
    /// Its running requests finish, and later ones wait for a new turn.
    Unloading,
    Asleep,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnRow {
    pub model: u8,
    /// The number of requests.
    pub waiting: u32,
    /// For how many seconds its files have been opening. Later turns pass one for which this is not 0.
    pub opening_s: u8,
}

/// How a model uses the bytes that it gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// Its KV pool has a given size.
    #[default]
    Sized,
    /// Its KV pool takes whatever the model gets beyond its footprint.
    Elastic,
    /// It has no KV pool.
    Encoder,
}

/// The least memory that a model needs on its device: its weights, its working memory and a floor of KV memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Footprint {
    pub bytes: u64,
    pub kind: Kind,
}

/// What a node's device can hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Room {
    /// The most models that are resident at once, apart from the encoders whose bytes are reserved.
    pub max_resident: u8,
    pub bytes: u64,
}

impl Room {
    /// For a node that keeps one model resident, and therefore counts no bytes.
    pub const FOR_ONE: Self = Self { max_resident: 1, bytes: 0 };
}

/// What other nodes need in order to predict which models a node can keep resident together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRow {
    pub room: Room,
    /// In the order of [`ResidencyRow::models`].
    #[serde(deserialize_with = "at_most::<MAX_MODELS, _, _>")]
    pub footprints: Vec<Footprint>,
}

/// A model on a node's device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResidentRow {
    pub model: u8,
    pub stage: Stage,
    /// The member whose ledger row describes its instance, unless that is the node itself.
    pub seat: Option<NodeId>,
    /// Its part of [`Room::bytes`].
    pub bytes: u64,
    /// The expected rest of its load, or the rest of its stay.
    pub left_ms: u32,
    /// See [`Outlook`](crate::residency::Outlook).
    pub is_pinned: bool,
    pub is_needed: bool,
    /// The node is waiting for its loans, in order to unload it.
    pub is_retiring: bool,
    /// The recent rate of its requests.
    pub hourly_requests: u32,
    /// The recent mean of [`Pressure::occupancy`](crate::residency::price::Pressure::occupancy), in percent.
    pub occupancy: u8,
}

impl ResidentRow {
    /// True if unloading it has to wait for its loans. Even if it is not needed, they may fit only on the residents that are
    /// leaving with it.
    pub fn awaits_loans(&self) -> bool {
        self.is_needed || self.is_retiring
    }
}

/// A *seat* is a place for one instance on a node's device, and has a ledger row. The first seat is the node itself. Debtors
/// learn from this which memory is away.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeatRow {
    /// Its model is due to go, and waits only for its loans to end.
    pub is_retiring: bool,
    pub lendable: LendableRow,
}

/// Where a further [seat](SeatRow) is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeatOf {
    pub node: NodeId,
    /// Its UDP port, at the address of that node.
    pub port: u16,
}

/// What a seat's latest instance could lend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LendableRow {
    kib: u32,
    /// The beginning of its model's fingerprint.
    model: [u8; 4],
    /// It lends only to that model.
    is_isolated: bool,
    /// An instance with several ranks holds only its own KV shape. This is then the size of its rBlocks.
    block_bytes: Option<u32>,
    /// The [cuts](super::row::RankLayout::cuts) that a debtor must have too, as a mask. A host tier needs none.
    cuts: u64,
}

impl LendableRow {
    pub fn of(instance: &Row) -> Self {
        let blocks: u64 = instance.pools().map(|pool| u64::from(pool.usage.lend_cap)).sum();
        let has_host_tier = instance.pools().any(|pool| pool.id.is_host_tier() && pool.usage.lend_cap > 0);
        let bytes = blocks.saturating_mul(instance.shape.map_or(0, |shape| shape.block_bytes() as u64));
        Self {
            kib: u32::try_from(bytes.div_ceil(1 << 10)).unwrap_or(u32::MAX),
            model: Self::model_of(instance),
            is_isolated: instance.others.is_isolated,
            block_bytes: Self::block_bytes_of(instance).filter(|_| instance.profile.layout.has_ranks()),
            cuts: if has_host_tier { 0 } else { Self::cuts_of(instance) },
        }
    }

    /// Cuts that are 64 layers apart share a bit, which can only overestimate the memory that is away.
    fn cuts_of(instance: &Row) -> u64 {
        instance.profile.layout.cuts.iter().fold(0, |mask, cut| mask | 1 << (cut % u64::BITS))
    }

    fn block_bytes_of(instance: &Row) -> Option<u32> {
        instance.shape.map(|shape| shape.block_bytes() as u32)
    }

    fn model_of(instance: &Row) -> [u8; 4] {
        // Updates change the weights, but not the group.
        let fingerprint = instance.profile.updates.as_ref().map(|group| group.runs).or(instance.profile.model);
        fingerprint.and_then(|it| it.first_chunk().copied()).unwrap_or_default()
    }

    pub fn bytes_for(&self, debtor: &Row) -> usize {
        let holds_shape = self.block_bytes.is_none() || self.block_bytes == Self::block_bytes_of(debtor);
        let is_open = holds_shape && !self.is_isolated && !debtor.others.is_isolated;
        let suits_ranks = self.cuts & !Self::cuts_of(debtor) == 0;
        if suits_ranks && (is_open || self.model == Self::model_of(debtor)) { (self.kib as usize) << 10 } else { 0 }
    }
}

/// Models are named by their index in `models`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResidencyRow {
    #[serde(deserialize_with = "at_most::<MAX_MODELS, _, _>")]
    pub models: Vec<KnownModel>,
    /// Set if the node can keep several models resident.
    pub group: Option<GroupRow>,
    pub is_asleep: bool,
    #[serde(deserialize_with = "at_most::<MAX_MODELS, _, _>")]
    pub residents: Vec<ResidentRow>,
    /// For how long the unload or the load in progress has been late without progress.
    pub overdue_ms: u32,
    /// In queue order. While a model is loading, its entry is first.
    #[serde(deserialize_with = "at_most::<MAX_MODELS, _, _>")]
    pub turns: Vec<TurnRow>,
    /// The part of the weights that a load has read, in percent.
    pub progress: u8,
}

impl ResidencyRow {
    /// Describes a node that has only ever one model.
    pub fn fixed(id: ModelId) -> Self {
        let models = vec![KnownModel { id, load_ms: 0, has_failed: false }];
        let residents = vec![ResidentRow { stage: Stage::Serving, is_pinned: true, ..ResidentRow::default() }];
        Self { models, residents, ..Self::default() }
    }

    pub fn model(&self, index: u8) -> &KnownModel {
        &self.models[usize::from(index)]
    }

    pub fn index_of(&self, id: ModelId) -> Option<u8> {
        self.models.iter().position(|model| model.id == id).map(|index| index as u8)
    }

    pub fn resident(&self, id: ModelId) -> Option<&ResidentRow> {
        self.residents.iter().find(|resident| self.model(resident.model).id == id)
    }

    /// True if the model takes requests now.
    pub fn serves(&self, id: ModelId) -> bool {
        !self.is_asleep && self.resident(id).is_some_and(|resident| resident.stage == Stage::Serving)
    }

    /// The model's entry if it has an instance, even if that takes no further requests.
    pub fn on_device(&self, id: ModelId) -> Option<&ResidentRow> {
        self.resident(id).filter(|resident| resident.stage != Stage::Loading)
    }

    /// The stage of the model in this [`seat`](ResidentRow::seat).
    pub fn stage_of(&self, seat: Option<NodeId>) -> Stage {
        let resident = self.residents.iter().find(|resident| resident.seat == seat);
        if self.is_asleep { Stage::Asleep } else { resident.map_or(Stage::Empty, |resident| resident.stage) }
    }

    /// True if the rows differ in something that other nodes should learn soon.
    pub fn has_news_since(&self, earlier: &Self) -> bool {
        let residents = |row: &Self| Vec::from_iter(row.residents.iter().map(|it| (it.model, it.stage, it.is_pinned)));
        let key = |row: &Self| (row.is_asleep, residents(row), row.turns.last().map(|turn| turn.model));
        key(self) != key(earlier)
    }

    /// Checks the values of a received row.
    pub(crate) fn check(&self) -> distkv_codec::Result<()> {
        let mut indices = self.turns.iter().map(|turn| turn.model).chain(self.residents.iter().map(|it| it.model));
        ensure(
            indices.all(|index| usize::from(index) < self.models.len()),
            "a ledger row names a model that it lacks",
        )?;
        let is_complete = self.group.as_ref().is_none_or(|group| group.footprints.len() == self.models.len());
        ensure(is_complete, "a ledger row lacks the footprint of a model")
    }
}
