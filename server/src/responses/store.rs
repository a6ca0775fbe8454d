//! Recent responses, kept in memory for `previous_response_id` and item references.
//!
//! An entry holds only its own turn and names the one before it, so a conversation takes memory in proportion to its
//! length. Using a response counts as using all of its ancestors.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::Value;

use crate::error::ApiError;
use crate::keys::Caller;

/// What an entry and each of its items take in the maps, roughly.
const OVERHEAD_BYTES: usize = 256;
const NOT_STORED: &str = "Responses are kept in the memory of the node that served them, until it restarts or needs the \
                          room (--response-store); send the whole conversation as `input`";

/// Evicts the least recently used responses to stay within its capacity. A caller finds only its own API key's responses.
pub(crate) struct ResponseStore {
    capacity: usize,
    contents: Mutex<Contents>,
}

#[derive(Default)]
struct Contents {
    entries: HashMap<String, Entry>,
    /// Response IDs by the time of their last use.
    by_use: BTreeMap<u64, String>,
    /// The response ID of each output item.
    items: HashMap<String, String>,
    clock: u64,
    bytes: usize,
}

/// All JSON is serialized, because a `Value` takes many times the memory.
struct Entry {
    tenant: u64,
    previous: Option<String>,
    input: Vec<Arc<str>>,
    /// Items with their IDs.
    output: Vec<(String, Arc<str>)>,
    response: Arc<str>,
    used: u64,
}

impl Entry {
    fn items(&self) -> impl DoubleEndedIterator<Item = &Arc<str>> {
        self.input.iter().chain(self.output.iter().map(|(_, item)| item))
    }

    fn bytes(&self) -> usize {
        self.items().chain([&self.response]).map(|json| json.len() + OVERHEAD_BYTES).sum()
    }
}

impl Contents {
    fn get(&self, id: &str, caller: Caller) -> Option<&Entry> {
        self.entries.get(id).filter(|entry| entry.tenant == caller.tenant)
    }

    /// Marks a response and its ancestors as used. The oldest comes last, so no entry is evicted before its successors.
    fn touch(&mut self, id: &str) {
        let mut next = Some(id.to_owned());
        while let Some(id) = next.take()
            && let Some(entry) = self.entries.get_mut(&id)
        {
            self.clock += 1;
            self.by_use.remove(&std::mem::replace(&mut entry.used, self.clock));
            self.by_use.insert(self.clock, id);
            next.clone_from(&entry.previous);
        }
    }

    fn remove(&mut self, id: &str) {
        let Some(entry) = self.entries.remove(id) else { return };
        self.by_use.remove(&entry.used);
        entry.output.iter().for_each(|(item, _)| drop(self.items.remove(item)));
        self.bytes -= entry.bytes();
    }
}

impl ResponseStore {
    /// `capacity` is in bytes; 0 stores nothing.
    pub(crate) fn new(capacity: usize) -> Self {
        Self { capacity, contents: Mutex::default() }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.capacity > 0
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn has(&self, id: &str, caller: Caller) -> bool {
        self.lock().get(id, caller).is_some()
    }

    /// The input and output items of a response and of all before it, oldest first.
    pub(crate) fn history(&self, id: &str, caller: Caller) -> Result<Vec<Arc<str>>, ApiError> {
        let mut contents = self.lock();
        let (mut items, mut next) = (Vec::new(), Some(id));
        while let Some(current) = next {
            let entry = contents.get(current, caller).ok_or_else(|| ApiError {
                code: "previous_response_not_found",
                ..not_found("Previous response", id, "previous_response_id")
            })?;
            items.extend(entry.items().rev().cloned());
            next = entry.previous.as_deref();
        }
        contents.touch(id);
        items.reverse();
        Ok(items)
    }

    /// Looks up output items, given their IDs with their indices in `input`.
    pub(super) fn items<'a>(
        &self,
        ids: impl Iterator<Item = (usize, &'a str)>,
        caller: Caller,
    ) -> Result<BTreeMap<usize, Arc<str>>, ApiError> {
        let mut contents = self.lock();
        let (started, mut found) = (contents.clock, BTreeMap::new());
        for (index, id) in ids {
            let find = || {
                let response = contents.items.get(id)?;
                let entry = contents.get(response, caller)?;
                let (_, item) = entry.output.iter().find(|(item, _)| item == id)?;
                Some((item.clone(), (entry.used <= started).then(|| response.clone())))
            };
            let (item, untouched) = find().ok_or_else(|| not_found("Item", id, &format!("input[{index}]")))?;
            untouched.iter().for_each(|response| contents.touch(response));
            found.insert(index, item);
        }
        Ok(found)
    }

    pub(super) fn response(&self, id: &str, caller: Caller) -> Option<Arc<str>> {
        Some(self.lock().get(id, caller)?.response.clone())
    }

    /// Returns false if there is no such response.
    pub(super) fn delete(&self, id: &str, caller: Caller) -> bool {
        let mut contents = self.lock();
        let exists = contents.get(id, caller).is_some();
        if exists {
            contents.remove(id);
        }
        exists
    }

    fn insert(&self, id: &str, entry: Entry) {
        // It would evict everything else, and then itself.
        if entry.bytes() > self.capacity {
            return;
        }
        let mut contents = self.lock();
        contents.bytes += entry.bytes();
        contents.items.extend(entry.output.iter().map(|(item, _)| (item.clone(), id.to_owned())));
        contents.entries.insert(id.to_owned(), entry);
        contents.touch(id);
        while contents.bytes > self.capacity
            && let Some((_, oldest)) = contents.by_use.pop_first()
        {
            contents.remove(&oldest);
        }
    }
}

/// The input of a running response, which is stored when it has its output.
pub(super) struct PendingEntry {
    store: Arc<ResponseStore>,
    tenant: u64,
    previous: Option<String>,
    input: Vec<Arc<str>>,
}

impl PendingEntry {
    pub(super) fn new(store: Arc<ResponseStore>, caller: Caller, previous: Option<String>, input: &[Value]) -> Self {
        let input = input.iter().map(|item| item.to_string().into()).collect();
        Self { store, tenant: caller.tenant, previous, input }
    }

    pub(super) fn complete(self, response: &Value) {
        let Self { store, tenant, previous, input } = self;
        let id = |object: &Value| object["id"].as_str().unwrap_or_default().to_owned();
        let items = response["output"].as_array().into_iter().flatten();
        let output = items.map(|item| (id(item), item.to_string().into())).collect();
        let entry = Entry { tenant, previous, input, output, response: response.to_string().into(), used: 0 };
        store.insert(&id(response), entry);
    }
}

/// Whether a request has failed for a response or an item that this node has not stored.
pub(crate) fn is_not_stored(error: &ApiError) -> bool {
    error.message.ends_with(NOT_STORED)
}

fn not_found(what: &str, id: &str, field: &str) -> ApiError {
    ApiError::field(field, format!("{what} with id '{id}' not found. {NOT_STORED}"))
}
