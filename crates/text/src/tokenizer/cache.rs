//! The tokens of recently encoded pieces, so that a conversation's history is not tokenized again in every turn.

use std::collections::HashMap;
use std::sync::Arc;

/// An estimate of an entry's bytes besides its tokens.
const ENTRY_BYTES: usize = 128;

type Entries = HashMap<blake3::Hash, Arc<[u32]>>;

/// Approximates LRU with two generations. When the young one is full, the old one is dropped.
pub(super) struct PieceCache {
    young: Entries,
    old: Entries,
    young_bytes: usize,
    /// Those of the old generation when it was full.
    old_bytes: usize,
    max_bytes: usize,
}

impl PieceCache {
    pub fn new(max_bytes: usize) -> Self {
        Self { young: Entries::new(), old: Entries::new(), young_bytes: 0, old_bytes: 0, max_bytes }
    }

    pub fn bytes(&self) -> usize {
        self.young_bytes + self.old_bytes
    }

    pub fn get(&mut self, key: blake3::Hash) -> Option<Arc<[u32]>> {
        if let Some(tokens) = self.young.get(&key) {
            return Some(tokens.clone());
        }
        let tokens = self.old.remove(&key)?;
        self.insert(key, tokens.clone());
        Some(tokens)
    }

    pub fn insert(&mut self, key: blake3::Hash, tokens: Arc<[u32]>) {
        let bytes = size_of_val(&*tokens) + ENTRY_BYTES;
        let capacity = self.max_bytes / 2;
        if bytes > capacity {
            return;
        }
        if self.young_bytes + bytes > capacity {
            self.old = std::mem::take(&mut self.young);
            self.old_bytes = std::mem::take(&mut self.young_bytes);
        }
        self.young_bytes += bytes;
        self.young.insert(key, tokens);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_in_use_survive_and_the_size_is_bounded() {
        let mut cache = PieceCache::new(20 * (ENTRY_BYTES + 400));
        let key = |n: u32| blake3::hash(&n.to_le_bytes());
        for n in 0..100 {
            cache.insert(key(n), vec![n; 100].into());
            assert_eq!(cache.get(key(0)).as_deref(), Some(&[0; 100][..]));
            assert!(cache.young.len() + cache.old.len() <= 20);
        }
        cache.insert(key(100), vec![0; 10_000].into());
        assert_eq!([1, 99, 100].map(|n| cache.get(key(n)).is_some()), [false, true, false]);
    }
}
