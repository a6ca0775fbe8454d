//! A cache with a budget of bytes, which evicts the least recently used entry. Callers that miss the same key at the same
//! time share one computation.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

pub(super) type Key = [u8; 32];

/// What an entry takes besides its value, including an error message.
const ENTRY_BYTES: usize = 1024;

pub(super) struct Cache<V> {
    budget: usize,
    state: Mutex<State<V>>,
}

struct State<V> {
    entries: HashMap<Key, Entry<V>>,
    /// The entries whose values are known, by their last use.
    by_use: BTreeMap<u64, Key>,
    uses: u64,
    bytes: usize,
}

struct Entry<V> {
    value: Arc<OnceLock<V>>,
    /// 0 while the value is being computed.
    last_use: u64,
    bytes: usize,
}

impl<V: Clone> Cache<V> {
    pub fn new(budget: usize) -> Self {
        Self {
            budget,
            state: Mutex::new(State { entries: HashMap::new(), by_use: BTreeMap::new(), uses: 0, bytes: 0 }),
        }
    }

    pub fn bytes(&self) -> usize {
        self.lock().bytes
    }

    /// Does not wait for a value that is being computed.
    pub fn get(&self, key: Key) -> Option<V> {
        let mut state = self.lock();
        state.entries.get(&key)?.value.get()?;
        state.touch(key).get().cloned()
    }

    /// `compute` returns the value and its size, or no size if the value must not be kept.
    pub fn get_or_insert_with(&self, key: Key, compute: impl FnOnce() -> (V, Option<usize>)) -> V {
        let cell = self.lock().touch(key);
        let mut computed = None;
        let value = cell.get_or_init(|| {
            let (value, bytes) = compute();
            computed = Some(bytes);
            value
        });
        if let Some(bytes) = computed {
            // Freed outside the lock.
            let evicted = self.lock().settle(key, bytes.map(|bytes| bytes + ENTRY_BYTES), self.budget);
            drop(evicted);
        }
        value.clone()
    }

    fn lock(&self) -> MutexGuard<'_, State<V>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<V> State<V> {
    fn touch(&mut self, key: Key) -> Arc<OnceLock<V>> {
        let entry = self.entries.entry(key).or_insert_with(|| Entry { value: Arc::default(), last_use: 0, bytes: 0 });
        if self.by_use.remove(&entry.last_use).is_some() {
            self.uses += 1;
            entry.last_use = self.uses;
            self.by_use.insert(self.uses, key);
        }
        entry.value.clone()
    }

    /// Records the size of a value that has been computed. Returns the entries that leave.
    fn settle(&mut self, key: Key, bytes: Option<usize>, budget: usize) -> Vec<Entry<V>> {
        let Some(bytes) = bytes.filter(|bytes| *bytes <= budget) else {
            return Vec::from_iter(self.entries.remove(&key));
        };
        let entry = self.entries.get_mut(&key).expect("an entry is not evicted while it is being computed");
        self.uses += 1;
        entry.last_use = self.uses;
        entry.bytes = bytes;
        self.by_use.insert(self.uses, key);
        self.bytes += bytes;
        let mut evicted = Vec::new();
        while self.bytes > budget
            && let Some(oldest) = self.by_use.pop_first().and_then(|(_, key)| self.entries.remove(&key))
        {
            self.bytes -= oldest.bytes;
            evicted.push(oldest);
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_entries_leave_when_the_budget_is_exceeded() {
        let cache = Cache::new(3 * (1000 + ENTRY_BYTES));
        let is_hit = |key: u8, bytes: Option<usize>| {
            let mut is_hit = true;
            cache.get_or_insert_with([key; 32], || (std::mem::take(&mut is_hit), bytes));
            is_hit
        };
        let hits = [1, 2, 3, 1, 4, 1, 3, 2].map(|key| is_hit(key, Some(1000)));
        assert_eq!(hits, [false, false, false, true, false, true, true, false]);
        for bytes in [None, Some(cache.budget)] {
            assert_eq!([is_hit(5, bytes), is_hit(5, bytes)], [false, false], "{bytes:?} is not kept");
        }
        assert_eq!([1, 5].map(|key| cache.get([key; 32]).is_some()), [true, false]);
        assert_eq!([1, 3, 2].map(|key| is_hit(key, Some(1000))), [true; 3], "and evicts nothing");
    }
}
