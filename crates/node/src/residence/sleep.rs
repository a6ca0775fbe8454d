//! Frees a node's device for a trainer, and takes it back.

use std::time::Duration;

use distkv_cluster::residency::{Input, LOAN_PATIENCE};

use super::{DRAINING, Residence};
use crate::{Node, NodeError};

impl Node {
    /// Returns true once the device is free, or false if the node was woken before. With `aborts`, running requests end.
    pub async fn sleep(&self, aborts: bool) -> Result<bool, NodeError> {
        let residence = &self.residence;
        let mut changed = self.residence.changed.subscribe();
        // The loans of a paused cluster would not end.
        let is_urgent = aborts || self.host.residents().iter().any(|instance| instance.is_paused());
        residence.tick();
        residence.feed(Input::Sleep(if is_urgent { Duration::ZERO } else { LOAN_PATIENCE }));
        loop {
            {
                // A paused model would never finish its requests.
                let held = self.host.residents().into_iter().filter(|instance| aborts || instance.is_paused());
                match &residence.lock().residency {
                    it if it.is_draining() => return Err(DRAINING.into()),
                    it if it.is_half_awake() || !it.is_asleep() => return Ok(false),
                    it if it.is_empty() => return Ok(true),
                    _ => held.for_each(|instance| instance.activity.stop()),
                }
            }
            // The sender lives as long as `residence`, so this cannot fail.
            _ = changed.changed().await;
        }
    }
}

impl Residence {
    /// Allows updates, but no requests.
    pub fn wake_weights(&self) {
        self.feed(Input::WakeWeights);
    }

    /// Begins to load the models that the node has had last, and returns them.
    pub fn wake_latest(&self) -> Vec<usize> {
        self.wake(&mut self.lock())
    }
}
