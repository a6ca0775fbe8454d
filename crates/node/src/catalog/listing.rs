//! What a node tells its peers about its models. A change needs a new version of the [protocol](crate::peer).

use distkv_cluster::control::residency_row::{MAX_MODELS, ModelId};
use distkv_cluster::updates::keeper::MAX_GROUPS;
use distkv_cluster::updates::state::{Hash, Key, Order, State, Value};
use distkv_codec::{Result, at_most, ensure};
use distkv_engine::node::ModelIdentity;
use distkv_kv::name::AdapterId;
use serde::{Deserialize, Serialize};

use crate::description::Outline;
use crate::keys::CacheSeparation;

pub(crate) const MAX_LISTING_BYTES: usize = 64 << 20;
/// For the names of a model, and for its adapters.
const MAX_NAMES: usize = 1 << 16;

pub type ListingDigest = [u8; 8];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelListing {
    #[serde(deserialize_with = "at_most::<MAX_MODELS, _, _>")]
    pub models: Vec<ListedModel>,
    /// Its only model stays loaded until the node ends.
    pub is_fixed: bool,
    /// It runs no requests of other nodes, and lists its models only so that they get the updates that it keeps.
    pub is_local: bool,
    pub stores_responses: bool,
    pub separation: CacheSeparation,
    /// When the node has started, in seconds since the Unix epoch. The [digest](Self::digest) does not cover it.
    pub created: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ListedModel {
    pub id: ModelId,
    /// The served name, and then the aliases.
    #[serde(deserialize_with = "at_most::<MAX_NAMES, _, _>")]
    pub names: Vec<String>,
    /// See [`OwnModel::default_name`](crate::OwnModel::default_name).
    pub default_name: Option<String>,
    /// The path that it is loaded from.
    pub root: String,
    pub outline: Outline,
    pub reuses_prefixes: bool,
    pub is_batch_invariant: bool,
    pub takes_adapters: bool,
    #[serde(deserialize_with = "at_most::<MAX_NAMES, _, _>")]
    pub adapters: Vec<ListedAdapter>,
    /// See [`Keeper::digests`](distkv_cluster::updates::keeper::Keeper::digests).
    #[serde(deserialize_with = "at_most::<MAX_GROUPS, _, _>")]
    pub kept: Vec<(u64, u64)>,
    /// `None` until the node has loaded it once.
    pub facts: Option<Facts>,
}

/// What a node's latest instance of a model is, or was.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Facts {
    pub identity: ModelIdentity,
    /// See [`Variant::weights`](distkv_kv::name::Variant::weights).
    pub variant: Option<Hash>,
    /// The fingerprint of its vision tower.
    pub tower: Option<Hash>,
    /// Its update group.
    pub group: Option<u64>,
}

/// The latest that a node knows of an adapter's name.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ListedAdapter {
    pub name: String,
    pub order: Order,
    /// `None` if it has been unloaded.
    pub path: Option<String>,
    /// Its content and its time of loading, once a node has read it.
    pub loaded: Option<(AdapterId, u64)>,
}

impl ListedAdapter {
    /// One of `--lora-modules`, whose model has not been loaded yet.
    fn initial(name: &str, path: &str) -> Self {
        Self { name: name.into(), order: Order::default(), path: Some(path.into()), loaded: None }
    }

    /// The adapters of `state`, and the `initial` ones whose names it lacks.
    pub(crate) fn all_of(state: &State, initial: &[(String, String)]) -> Vec<Self> {
        let listed = state.0.iter().filter_map(|(key, register)| {
            let (Key::Adapter(name), entry) = (key, register.target()) else { return None };
            let (path, loaded) = match &entry.value {
                Value::Adapter { id, path, loaded_at } => (Some(path.clone()), Some((*id, *loaded_at))),
                _ => (None, None),
            };
            Some(Self { name: name.clone(), order: entry.order, path, loaded })
        });
        let initial = initial.iter().filter(|(name, _)| !state.0.contains_key(&Key::Adapter(name.clone())));
        listed.chain(initial.map(|(name, path)| Self::initial(name, path))).collect()
    }
}

impl ListedModel {
    pub fn name(&self) -> &str {
        &self.names[0]
    }

    pub fn group(&self) -> Option<u64> {
        self.facts?.group
    }
}

impl ModelListing {
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let listing: Self = distkv_codec::decode(bytes)?;
        for ListedModel { names, facts, .. } in &listing.models {
            ensure(!names.is_empty(), "a model has no name")?;
            ensure(facts.is_none_or(|facts| facts.identity.sizes.block_tokens > 0), "a model's blocks are empty")?;
        }
        Ok(listing)
    }

    /// Keyed, because a ledger row reaches nodes that must not learn the names.
    pub fn digest(&self, key: &[u8; 32]) -> ListingDigest {
        let Self { models, is_fixed, is_local, stores_responses, separation, created: _ } = self;
        let hash =
            blake3::keyed_hash(key, &distkv_codec::to_vec(&(models, is_fixed, is_local, stores_responses, separation)));
        std::array::from_fn(|at| hash.as_bytes()[at])
    }
}
