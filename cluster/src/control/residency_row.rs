//! What a node that can swap or sleep publishes in the ledger.

use distkv_codec::{at_most, ensure};
use serde::{Deserialize, Serialize};

use super::row::Row;

/// The most models that a node may know. Its row must fit in a datagram.
pub const MAX_MODELS: usize = 64;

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

/// What a node's latest instance could lend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LendableRow {
    kib: u32,
    /// The beginning of its model's fingerprint.
    model: [u8; 4],
    /// It lends only to that model, because it is isolated or has several ranks.
    is_exclusive: bool,
}

impl LendableRow {
    pub fn of(instance: &Row) -> Self {
        let blocks: u64 = instance.pools().map(|pool| u64::from(pool.usage.lend_cap)).sum();
        let bytes = blocks.saturating_mul(instance.shape.map_or(0, |shape| shape.block_bytes() as u64));
        Self {
            kib: u32::try_from(bytes.div_ceil(1 << 10)).unwrap_or(u32::MAX),
            model: Self::model_of(instance),
            is_exclusive: instance.others.is_isolated || instance.profile.layout.has_ranks(),
        }
    }

    fn model_of(instance: &Row) -> [u8; 4] {
        // Updates change the weights, but not the group.
        let fingerprint = instance.profile.updates.as_ref().map(|group| group.runs).or(instance.profile.model);
        fingerprint.and_then(|it| it.first_chunk().copied()).unwrap_or_default()
    }

    pub fn bytes_for(&self, debtor: &Row) -> usize {
        let is_open = !self.is_exclusive && !debtor.others.is_isolated;
        if is_open || self.model == Self::model_of(debtor) { (self.kib as usize) << 10 } else { 0 }
    }
}

/// Models are named by their index in `models`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResidencyRow {
    #[serde(deserialize_with = "at_most::<MAX_MODELS, _, _>")]
    pub models: Vec<KnownModel>,
    pub stage: Stage,
    /// The model on the device.
    pub current: Option<u8>,
    /// The expected rest of its load, or the rest of its stay.
    pub left_ms: u32,
    /// For how long the unload or the load in progress has been late without progress.
    pub overdue_ms: u32,
    /// In queue order. While a model is loading, its entry is first.
    #[serde(deserialize_with = "at_most::<MAX_MODELS, _, _>")]
    pub turns: Vec<TurnRow>,
    /// See [`Outlook`](crate::residency::Outlook).
    pub is_pinned: bool,
    pub is_needed: bool,
    /// The resident model is due to go, and waits only for its loans to end.
    pub is_retiring: bool,
    pub lendable: LendableRow,
    /// The recent rate of requests for the current model.
    pub hourly_requests: u32,
    /// The recent mean of [`Pressure::occupancy`](crate::residency::price::Pressure::occupancy), in percent.
    pub occupancy: u8,
    /// The part of the weights that a load has read, in percent.
    pub progress: u8,
}

impl ResidencyRow {
    /// Describes a node that has only ever one model.
    pub fn fixed(id: ModelId) -> Self {
        let models = vec![KnownModel { id, load_ms: 0, has_failed: false }];
        Self { models, stage: Stage::Serving, current: Some(0), is_pinned: true, ..Self::default() }
    }

    pub fn model(&self, index: u8) -> &KnownModel {
        &self.models[usize::from(index)]
    }

    pub fn index_of(&self, id: ModelId) -> Option<u8> {
        self.models.iter().position(|model| model.id == id).map(|index| index as u8)
    }

    /// The model that takes requests now.
    pub fn serving(&self) -> Option<ModelId> {
        self.current.filter(|_| self.stage == Stage::Serving).map(|index| self.model(index).id)
    }

    /// The model that has an instance, even if that takes no further requests.
    pub fn on_device(&self) -> Option<ModelId> {
        self.current.filter(|_| self.stage != Stage::Loading).map(|index| self.model(index).id)
    }

    /// The model that will be resident when all turns have been taken.
    pub fn last(&self) -> Option<ModelId> {
        self.turns.last().map(|turn| self.model(turn.model).id).or(self.serving())
    }

    /// Checks the values of a received row.
    pub(crate) fn check(&self) -> distkv_codec::Result<()> {
        let mut indices = self.turns.iter().map(|turn| turn.model).chain(self.current);
        ensure(indices.all(|index| usize::from(index) < self.models.len()), "a ledger row names a model that it lacks")
    }
}
