//! The recent responses that this node keeps in memory, for `previous_response_id` and item references.
//!
//! An entry holds only its own turn and names the one before it, so a conversation takes memory in proportion to its
//! length. Using a response counts as using all of its ancestors.

use std::collections::{BTreeMap, HashMap};
use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// What an entry and each of its items take in the maps, roughly.
const OVERHEAD_BYTES: usize = 256;
/// A request may refer to every item of a long conversation, which is marked as used only once in this time.
const ITEM_USE_INTERVAL: Duration = Duration::from_secs(1);

/// Serialized JSON, because a `Value` takes many times the memory. Clones share the text.
#[derive(Clone)]
pub struct StoredJson(Arc<str>);

impl StoredJson {
    pub(super) fn of(value: &impl Serialize) -> Self {
        Self(serde_json::to_string(value).expect("all keys are strings").into())
    }
}

impl Deref for StoredJson {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Serialize for StoredJson {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self)
    }
}

impl<'de> Deserialize<'de> for StoredJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <&str>::deserialize(deserializer).map(|text| Self(text.into()))
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub struct StoredResponse {
    pub(super) previous: Option<String>,
    pub(super) input: Vec<StoredJson>,
    /// Items with their IDs.
    pub(super) output: Vec<(String, StoredJson)>,
    pub(super) response: StoredJson,
}

/// What this node or another asks of a store.
#[derive(Clone, Serialize, Deserialize)]
pub enum StoreCall {
    History { id: String, max_bytes: usize },
    Item(String),
    Get(String),
    Delete(String),
    Insert(String, StoredResponse),
}

#[derive(Serialize, Deserialize)]
pub enum StoreReply {
    Missing,
    /// The items of a response and of its ancestors, the latest first. They end at one that this node lacks, which is
    /// then `previous`, or once they exceed the limit.
    History {
        items: Vec<StoredJson>,
        previous: Option<String>,
    },
    Found(StoredJson),
    Done,
}

/// Evicts the least recently used responses to stay within its capacity. A caller finds only its own API key's responses.
pub(crate) struct ResponseStore {
    capacity: usize,
    contents: Mutex<Contents>,
}

#[derive(Default)]
struct Contents {
    entries: HashMap<String, Slot>,
    /// Response IDs by the time of their last use.
    by_use: BTreeMap<u64, String>,
    /// The response ID of each output item.
    items: HashMap<String, String>,
    clock: u64,
    bytes: usize,
}

struct Slot {
    entry: StoredResponse,
    tenant: u64,
    /// Its key in `by_use`, and the time of that use.
    used: (u64, Instant),
}

impl StoredResponse {
    fn items(&self) -> impl DoubleEndedIterator<Item = &StoredJson> {
        self.input.iter().chain(self.output.iter().map(|(_, item)| item))
    }

    fn bytes(&self) -> usize {
        self.items().chain([&self.response]).map(|json| json.len() + OVERHEAD_BYTES).sum()
    }
}

impl Contents {
    fn get(&self, id: &str, tenant: u64) -> Option<&Slot> {
        self.entries.get(id).filter(|slot| slot.tenant == tenant)
    }

    /// Marks a response and its ancestors as used. The oldest comes last, so no entry is evicted before its successors.
    fn touch(&mut self, id: &str) {
        let mut next = Some(id.to_owned());
        let began = self.clock;
        let now = Instant::now();
        // Another node could send entries that name each other.
        while let Some(id) = next.take()
            && let Some(slot) = self.entries.get_mut(&id).filter(|slot| slot.used.0 <= began)
        {
            self.clock += 1;
            self.by_use.remove(&std::mem::replace(&mut slot.used, (self.clock, now)).0);
            self.by_use.insert(self.clock, id);
            next.clone_from(&slot.entry.previous);
        }
    }

    fn remove(&mut self, id: &str) {
        let Some(Slot { entry, used, .. }) = self.entries.remove(id) else { return };
        self.by_use.remove(&used.0);
        entry.output.iter().for_each(|(item, _)| drop(self.items.remove(item)));
        self.bytes -= entry.bytes();
    }

    fn history(&mut self, id: &str, max_bytes: usize, tenant: u64) -> Option<StoreReply> {
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut next = Some(id);
        self.get(id, tenant)?;
        for _ in 0..self.entries.len() {
            let Some(Slot { entry, .. }) = next.and_then(|id| self.get(id, tenant)).filter(|_| bytes <= max_bytes)
            else {
                break;
            };
            items.extend(entry.items().rev().cloned());
            bytes += entry.items().map(|item| item.len()).sum::<usize>();
            next = entry.previous.as_deref();
        }
        let previous = next.map(str::to_owned);
        self.touch(id);
        Some(StoreReply::History { items, previous })
    }

    fn item(&mut self, id: &str, tenant: u64) -> Option<StoredJson> {
        let response = self.items.get(id)?.clone();
        let Slot { entry, used, .. } = self.get(&response, tenant)?;
        let item = entry.output.iter().find(|(item, _)| item == id)?.1.clone();
        if used.1.elapsed() > ITEM_USE_INTERVAL {
            self.touch(&response);
        }
        Some(item)
    }

    fn insert(&mut self, id: String, entry: StoredResponse, tenant: u64, capacity: usize) {
        // It would evict everything else, and then itself.
        if entry.bytes() > capacity || self.entries.contains_key(&id) {
            return;
        }
        self.bytes += entry.bytes();
        self.items.extend(entry.output.iter().map(|(item, _)| (item.clone(), id.clone())));
        self.entries.insert(id.clone(), Slot { entry, tenant, used: (0, Instant::now()) });
        self.touch(&id);
        while self.bytes > capacity
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            self.remove(&oldest);
        }
    }
}

impl ResponseStore {
    /// `capacity` is in bytes; 0 stores nothing.
    pub(crate) fn new(capacity: usize) -> Self {
        Self { capacity, contents: Mutex::default() }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.capacity > 0
    }

    /// For a caller whose key is that of `tenant`.
    pub(crate) fn answer(&self, call: StoreCall, tenant: u64) -> StoreReply {
        let mut contents = self.contents.lock().unwrap_or_else(PoisonError::into_inner);
        let reply = match call {
            StoreCall::History { id, max_bytes } => contents.history(&id, max_bytes, tenant),
            StoreCall::Item(id) => contents.item(&id, tenant).map(StoreReply::Found),
            StoreCall::Get(id) => contents.get(&id, tenant).map(|slot| StoreReply::Found(slot.entry.response.clone())),
            StoreCall::Delete(id) => {
                contents.get(&id, tenant).is_some().then(|| contents.remove(&id)).map(|()| StoreReply::Done)
            }
            StoreCall::Insert(id, entry) => {
                contents.insert(id, entry, tenant, self.capacity);
                Some(StoreReply::Done)
            }
        };
        reply.unwrap_or(StoreReply::Missing)
    }
}
