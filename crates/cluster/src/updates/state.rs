//! The desired state of a model: independent entries, of which the greater wins. States therefore merge in any order.
//!
//! A change begins as a *trial*, which instances apply and any of them may undo. Once all have applied it, it is
//! *confirmed*. A trial never displaces a confirmed entry with the same counter, so an instance that was frozen or cut off
//! cannot bring back an older change. No clock takes part.

use std::collections::BTreeMap;

use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;
use serde::{Deserialize, Serialize};

/// The version of weights that have not been replaced; vLLM's name for it.
pub const INITIAL_VERSION: &str = "default";
/// The number of unloaded names that are remembered. An instance that misses more unloads than this revives the oldest.
pub(super) const MAX_UNLOADED: usize = 1024;

/// The hash of a model's weights.
pub type Hash = [u8; 32];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Key {
    Weights,
    Version,
    Pause,
    Adapter(String),
}

/// What becomes of the requests that have arrived before a pause. Later ones wait for its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PauseMode {
    /// They continue after the pause.
    Keep,
    /// The pause takes effect when they have finished.
    Wait,
    /// They end with the tokens that they have.
    Abort,
}

/// A rank that can share the reading of a checkpoint with others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Reader {
    pub host: u64,
    /// The preferred transport first.
    pub addresses: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Value {
    /// The weights that each instance has started with, no pause, or no adapter.
    #[default]
    None,
    /// A trial has `readers`, and a confirmed entry has the `hash`. Without a `version`, the counter names the weights.
    Weights {
        path: String,
        version: Option<String>,
        readers: Vec<Reader>,
        hash: Option<Hash>,
    },
    /// Another name for the weights with this counter.
    Version {
        name: String,
        weights: u64,
    },
    Pause(PauseMode),
    /// The path is as it was given. The time, in seconds since the Unix epoch, is only for display.
    Adapter {
        id: AdapterId,
        path: String,
        loaded_at: u64,
    },
}

impl Value {
    /// True if identical calls have asked for both.
    pub fn is_like(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Weights { path, version, .. }, Self::Weights { path: other, version: name, .. }) => {
                (path, version) == (other, name)
            }
            (Self::Adapter { id, .. }, Self::Adapter { id: other, .. }) => id == other,
            _ => self == other,
        }
    }

    pub fn adapter(&self) -> Option<AdapterId> {
        if let Self::Adapter { id, .. } = self { Some(*id) } else { None }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Order {
    /// The number of the key's confirmed changes up to this one.
    pub counter: u64,
    /// Counts the trials with this counter.
    pub attempt: u32,
    /// Decides between the two sides of a partition: the instances that had applied the change when it was confirmed, and
    /// whether none had been lost since it began.
    pub support: (u32, bool),
    pub proposer: Option<InstanceId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Entry {
    pub order: Order,
    /// Greater than that of every entry that the proposer knew. It tells which unloaded names are the oldest.
    pub age: u64,
    pub value: Value,
}

/// The entries of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Register {
    pub confirmed: Entry,
    /// The latest trial of the next counter, with the reason if it has been undone.
    pub attempt: Option<(Entry, Option<String>)>,
}

impl Register {
    /// The trial in progress.
    pub fn trial(&self) -> Option<&Entry> {
        self.attempt.as_ref().filter(|(_, undone)| undone.is_none()).map(|(entry, _)| entry)
    }

    /// The entry that instances are to apply.
    pub fn target(&self) -> &Entry {
        self.trial().unwrap_or(&self.confirmed)
    }

    fn merge(&mut self, Self { confirmed, attempt }: Self) {
        self.confirmed = confirmed.max(std::mem::take(&mut self.confirmed));
        let rank = |it: &(Entry, Option<String>)| (it.0.order.counter, it.0.order.attempt, it.1.is_some());
        let latest = self.attempt.take().into_iter().chain(attempt).max_by(|a, b| (rank(a), a).cmp(&(rank(b), b)));
        self.attempt = latest.filter(|(entry, _)| entry.order.counter > self.confirmed.order.counter);
    }
}

/// The confirmed entries that every request depends on. A forwarded request has those of its ingress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark([Order; 3]);

impl Mark {
    pub fn is_behind(&self, other: &Self) -> bool {
        self.0.iter().zip(other.0).any(|(own, other)| *own < other)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State(pub BTreeMap<Key, Register>);

impl State {
    pub fn get(&self, key: &Key) -> &Register {
        const ORDER: Order = Order { counter: 0, attempt: 0, support: (0, false), proposer: None };
        static UNSET: Register =
            Register { confirmed: Entry { order: ORDER, age: 0, value: Value::None }, attempt: None };
        self.0.get(key).unwrap_or(&UNSET)
    }

    /// Returns the keys that have changed, each with whether a further change has been confirmed.
    pub fn merge(&mut self, other: Self) -> Vec<(Key, bool)> {
        let mut changed = Vec::new();
        for (key, register) in other.0 {
            let mut merged = self.get(&key).clone();
            merged.merge(register);
            if merged != *self.get(&key) {
                changed.push((key.clone(), merged.confirmed.order.counter > self.get(&key).confirmed.order.counter));
                self.0.insert(key, merged);
            }
        }
        let is_unloaded = |(key, register): &(&Key, &Register)| {
            matches!(key, Key::Adapter(_)) && register.trial().is_none() && register.confirmed.value == Value::None
        };
        let age = |(key, register): (&Key, &Register)| (register.confirmed.age, key.clone());
        let mut unloaded: Vec<_> = self.0.iter().filter(is_unloaded).map(age).collect();
        unloaded.sort_unstable();
        unloaded.iter().rev().skip(MAX_UNLOADED).for_each(|(_, key)| drop(self.0.remove(key)));
        changed.retain(|(key, _)| self.0.contains_key(key));
        changed
    }

    /// Equal for equal states.
    pub fn digest(&self) -> u64 {
        short_hash(blake3::hash(&distkv_codec::to_vec(self)).as_bytes())
    }

    pub fn mark(&self) -> Mark {
        Mark([Key::Weights, Key::Version, Key::Pause].map(|key| self.get(&key).confirmed.order))
    }

    pub fn pause(&self) -> Option<PauseMode> {
        if let Value::Pause(mode) = self.get(&Key::Pause).target().value { Some(mode) } else { None }
    }

    /// The name of the weights of `entry`.
    pub fn version_of(&self, entry: &Entry) -> String {
        match (&self.get(&Key::Version).target().value, &entry.value) {
            (Value::Version { name, weights }, _) if *weights == entry.order.counter => name.clone(),
            (_, Value::Weights { version, .. }) => version.clone().unwrap_or_else(|| entry.order.counter.to_string()),
            _ => INITIAL_VERSION.into(),
        }
    }

    /// The adapters that the state names. That includes the confirmed one during a trial, which may be undone.
    pub fn adapter_ids(&self) -> impl Iterator<Item = AdapterId> {
        self.0.values().flat_map(|it| [it.target(), &it.confirmed]).filter_map(|entry| entry.value.adapter())
    }

    /// The adapters that are to be served, by name.
    pub fn adapters(&self) -> impl Iterator<Item = (&String, &Entry)> {
        self.0.iter().filter_map(|(key, register)| match (key, register.target()) {
            (Key::Adapter(name), entry) if entry.value.adapter().is_some() => Some((name, entry)),
            _ => None,
        })
    }
}

pub fn short_hash(hash: &Hash) -> u64 {
    u64::from_le_bytes(*hash.first_chunk().expect("a hash is longer than that"))
}
