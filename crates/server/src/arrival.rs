//! When a generating request has arrived, and what identifies its response.

use std::time::Instant;

use distkv_node::node::unix_time;

/// The ID and the time of a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseOrigin {
    pub id: u128,
    /// In seconds since the Unix epoch.
    pub created: u64,
}

impl ResponseOrigin {
    /// Makes the response's ID, and those of its items, end with `hint`.
    pub fn with_hint(self, hint: u32) -> Self {
        Self { id: self.id >> 32 << 32 | u128::from(hint), ..self }
    }

    pub fn new_item_id(self) -> u128 {
        Self { id: rand::random(), ..self }.with_hint(self.id as u32).id
    }
}

pub(crate) struct RequestArrival {
    pub at: Instant,
    pub origin: ResponseOrigin,
}

impl RequestArrival {
    pub fn now() -> Self {
        Self { at: Instant::now(), origin: ResponseOrigin { id: rand::random(), created: unix_time() } }
    }
}
