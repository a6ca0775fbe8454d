//! When a generating request has arrived, and what identifies its response.

use std::time::Instant;

use axum::Extension;
use serde::{Deserialize, Serialize};

use super::relay::transcript::Transcript;
use super::state::unix_time;

/// The ID and the time of a response. They stay the same if another node continues the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub id: u128,
    /// In seconds since the Unix epoch.
    pub created: u64,
}

impl Origin {
    pub fn new() -> Self {
        Self { id: rand::random(), created: unix_time() }
    }

    /// Two random-looking IDs for the response's part with this `index`.
    pub fn part_ids(self, index: usize) -> [u128; 2] {
        let hash = blake3::hash(&[&self.id.to_le_bytes()[..], &(index as u64).to_le_bytes()].concat());
        bytemuck::pod_read_unaligned(hash.as_bytes())
    }
}

/// A handler's argument, which is set if the request has been [relayed](super::relay) to this node.
pub(crate) type Relayed = Option<Extension<(Origin, Transcript)>>;

pub(crate) struct Arrival {
    pub at: Instant,
    pub origin: Origin,
    pub transcript: Option<Transcript>,
}

impl Arrival {
    pub fn now(relayed: Relayed) -> Self {
        let (origin, transcript) = relayed.map(|Extension(parts)| parts).unzip();
        Self { at: Instant::now(), origin: origin.unwrap_or_else(Origin::new), transcript }
    }
}
