//! A simulated instance's turns in a [cooperative prefill](distkv_schedule::cooperative). A real node does
//! this in `crates/engine/src/engine/turn.rs`.
//!
//! Each layer waits for the predecessor's KV, and takes an equal share of the step's time. Toy KV has no layers, so the
//! chunk's values are computed when the first layer starts, and all local groups are needed by then.

use std::sync::Arc;
use std::time::Duration;

use distkv_cluster::lane::iteration::Iteration;
use distkv_kv::groups::LocalGroups;
use distkv_kv::groups::slices::{Point, Slice};
use distkv_schedule::cooperative::RingAction;
use distkv_schedule::interface::Event;

use super::actions::{SimAction, Wake};
use super::worker::Worker;

/// A turn whose last layer has not started.
pub(super) struct Progress {
    layer_time: Duration,
    started_layers: usize,
    /// When the last of those layers ends.
    busy_until: Duration,
}

fn slices(local_groups: LocalGroups, layers: u32) -> Arc<[Slice]> {
    let slice = |group, layer, needed_at, complete_at| Slice {
        group,
        layer,
        blocks: Slice::ALL_BLOCKS,
        needed_at,
        complete_at,
    };
    let local = (1..=local_groups.inputs()).map(|group| slice(group, None, Point::START, Point::appended(0)));
    let full = (0..layers)
        .map(|layer| slice(0, Some(layer), Point::appended(layer as usize), Point::appended(layer as usize)));
    local.chain(full).collect()
}

impl Worker {
    /// Starts the turn of the step that has just begun, if it has one.
    pub(super) fn begin_turn(&mut self, iteration: &mut Iteration) {
        let now = self.debtor.now;
        let (Some(turn), Some(step)) = (&iteration.batch.turn, &self.step) else { return };
        self.driver.transfers.begin_turn(now, turn, &slices(self.setup.local_groups, self.tiers.main.shape().layers));
        let layer_time = (step.local - now) / self.tiers.main.shape().layers;
        self.turn = Some(Progress { layer_time, started_layers: 0, busy_until: now });
        self.advance_turn(iteration);
    }

    /// Starts the turn's next layer, if the device is free and the layer's KV has arrived.
    pub(super) fn advance_turn(&mut self, iteration: &mut Iteration) {
        let now = self.debtor.now;
        let batch = &iteration.batch;
        let Some((progress, turn)) = self.turn.as_mut().filter(|it| it.busy_until <= now).zip(batch.turn.as_ref())
        else {
            return;
        };
        match self.driver.transfers.has_received(Point::appended(progress.started_layers)) {
            Ok(true) => {}
            Ok(false) => return,
            Err(_) => {
                iteration.scheduler.handle(Event::TurnFailed(turn.seq));
                self.driver.transfers.execute(now, RingAction::Close);
                return self.turn = None;
            }
        }
        progress.started_layers += 1;
        progress.busy_until = now + progress.layer_time;
        let layers = progress.started_layers;
        let end = progress.busy_until;
        if let Some(index) = batch.items.iter().position(|item| item.seq == turn.seq).filter(|_| layers == 1) {
            let computed = self.compute(iteration, index);
            // The step's end computes the rows again, unless they have overwritten the state that they started from.
            let has_state = self.setup.local_groups.state_blocks().is_some();
            self.step.iter_mut().filter(|_| has_state).for_each(|step| step.computed.extend([computed.clone()]));
        }
        self.driver.transfers.provide(now, Point::appended(layers - 1));
        match &mut self.step {
            Some(step) if layers == self.tiers.main.shape().layers as usize => (step.local, self.turn) = (end, None),
            _ => self.actions.push(SimAction::Wake { at: end, what: Wake::Layer }),
        }
    }
}
