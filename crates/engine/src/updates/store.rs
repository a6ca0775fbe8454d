//! Finds adapters by their content.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, Weak};

use distkv_kv::name::AdapterId;
use distkv_model::adapter::Adapter;

use super::lock;

/// Has every adapter that a name or a request on this node refers to. It keeps none alive. Clones share the state.
#[derive(Clone, Default)]
pub struct AdapterStore(Arc<Mutex<BTreeMap<AdapterId, Weak<Adapter>>>>);

impl AdapterStore {
    pub fn get(&self, id: AdapterId) -> Option<Arc<Adapter>> {
        lock(&self.0).get(&id)?.upgrade()
    }

    /// Returns the adapter with the same content instead, if there is one.
    pub fn insert(&self, adapter: Arc<Adapter>) -> Arc<Adapter> {
        let mut all = lock(&self.0);
        all.retain(|_, adapter| adapter.strong_count() > 0);
        let adapter = all.get(&adapter.id()).and_then(Weak::upgrade).unwrap_or(adapter);
        all.insert(adapter.id(), Arc::downgrade(&adapter));
        adapter
    }
}

type Lookup = dyn Fn(u64, AdapterId) -> Option<Vec<u8>> + Send + Sync;

/// The adapters that a node has [kept](distkv_cluster::updates::keeper) for a model, in encoded form.
#[derive(Clone)]
pub struct KeptAdapters(Arc<Lookup>);

impl KeptAdapters {
    /// `lookup` takes the id of an update group, and may block.
    pub fn new(lookup: impl Fn(u64, AdapterId) -> Option<Vec<u8>> + Send + Sync + 'static) -> Self {
        Self(Arc::new(lookup))
    }

    pub fn get(&self, group: u64, id: AdapterId) -> Option<Vec<u8>> {
        (self.0)(group, id)
    }
}

impl fmt::Debug for KeptAdapters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeptAdapters")
    }
}
