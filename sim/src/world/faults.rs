//! The actions of faults on the simulated nodes and their network.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_kv::table::BrokenInvariant;

use super::{Event, Node, World};
use crate::clients::State;
use crate::fault::{Fault, STAGE_TIMEOUT};
use crate::instance::{Instance, Payload};
use crate::network::{Arrival, Network, Slot};
use crate::path::LoadFault;
use crate::{packet, transfers};

/// What does not reach a node that is alive.
#[derive(Default)]
pub(super) struct Impairment {
    silent_until: Duration,
    lossy_until: Duration,
    /// The connections that deliver nothing until a retransmission gets through, at the given time.
    stalled: BTreeMap<u64, Duration>,
}

impl Impairment {
    /// The time until which `arrival` is held back, if it is.
    pub fn holds(&mut self, now: Duration, arrival: &Arrival<Payload>) -> Option<Duration> {
        self.stalled.retain(|_, until| now < *until);
        let (conn, is_large) = match arrival {
            Arrival::Message { conn, message: Payload::Lane(packet::Packet::Block { .. }) }
            | Arrival::Message { conn, message: Payload::Transfer(transfers::Packet::Write(..)) }
            | Arrival::Message { conn, message: Payload::Link { is_large: true, .. } } => (*conn, true),
            Arrival::Message { conn, .. } | Arrival::Closed { conn } => (*conn, false),
            _ => return None,
        };
        let until = self.silent_until.max(if is_large { self.lossy_until } else { Duration::ZERO });
        if now < until && Network::<Payload>::is_accepted(conn) {
            self.stalled.entry(conn).or_insert(until);
        }
        self.stalled.get(&conn).copied()
    }
}

impl World {
    pub(super) fn fault(&mut self, fault: Fault) -> Result<(), BrokenInvariant> {
        let ms = Duration::from_millis;
        match fault {
            Fault::Crash { node, back_ms } => {
                let Some(it) = self.nodes[node].instance.take() else { return Ok(()) };
                self.count(&it);
                (self.nodes[node].paused, self.nodes[node].is_working) = (None, false);
                self.network.crash(self.now, &mut self.rng, node);
                self.nodes[node].disk.iter().for_each(|disk| disk.crash());
                (self.nodes[node].path, self.nodes[node].requests) = (None, BTreeMap::new());
                let is_connected =
                    |state| matches!(state, State::At(slot) | State::Sent { ingress: slot, .. } if slot == node);
                let clients =
                    (0..self.clients.requests.len()).filter(|it| is_connected(self.clients.requests[*it].state));
                Vec::from_iter(clients).into_iter().for_each(|index| self.requeue(index));
                self.push(self.now + ms(back_ms), Event::Restart(node));
            }
            Fault::KillStage { node, stage, back_ms } => {
                let closed = if stage == 0 { 0 } else { self.config.setup.cost.control_ns as u64 };
                self.stop_stage(node, stage, Duration::from_nanos(closed), back_ms);
            }
            Fault::HangStage { node, stage, back_ms } => {
                self.stop_stage(node, stage, STAGE_TIMEOUT, back_ms);
                if stage == 0 {
                    // The first stage runs the control plane too.
                    self.fault(Fault::Pause { node, ms: STAGE_TIMEOUT.as_millis() as u64 })?;
                }
            }
            Fault::Pause { node, ms: length } => {
                let until = self.now + ms(length);
                let target = &mut self.nodes[node];
                if target.instance.is_some() {
                    target.paused = Some(target.paused.map_or(until, |other| other.max(until)));
                    self.push(until, Event::Resume(node));
                }
            }
            Fault::Slow { node, ms: length, reply_ms } => {
                self.nodes[node].instance.iter_mut().for_each(|it| it.slow_down(self.now + ms(length), ms(reply_ms)));
            }
            Fault::Silent { node, ms: length } => self.nodes[node].impairment.silent_until = self.now + ms(length),
            Fault::Lossy { node, ms: length } => self.nodes[node].impairment.lossy_until = self.now + ms(length),
            Fault::FailLoads { node, ms: length } | Fault::HangLoads { node, ms: length } => {
                let kind = if matches!(fault, Fault::FailLoads { .. }) { LoadFault::Fail } else { LoadFault::Hang };
                self.nodes[node].path.iter_mut().for_each(|path| path.fail_loads(self.now + ms(length), kind));
            }
            Fault::Clear { node } if self.nodes[node].paused.is_some() => {}
            Fault::Clear { node } => self.drive(node, Instance::request_clear)?,
            Fault::Cut { a, b, ms: length } => self.cut(a, b, ms(length)),
            Fault::Isolate { node, ms: length } => {
                (0..self.nodes.len())
                    .filter(|other| *other != node)
                    .for_each(|other| self.cut(node, other, ms(length)));
            }
        }
        for (at, to, arrival) in self.network.take() {
            self.push(at, Event::Net(to, arrival));
        }
        Ok(())
    }

    /// Stops a stage, which its instance notices after `delay`.
    fn stop_stage(&mut self, slot: Slot, stage: usize, delay: Duration, back_ms: u64) {
        let Node { instance: Some(it), life, .. } = &mut self.nodes[slot] else { return };
        it.worker.stages.stop(stage, self.now);
        self.report.stage_faults += 1;
        let life = *life;
        self.push(self.now + delay, Event::StageLost { slot, life, back_ms });
    }

    fn cut(&mut self, a: Slot, b: Slot, length: Duration) {
        if a != b {
            self.network.cut(self.now, &mut self.rng, a, b);
            self.push(self.now + length, Event::Heal(a, b));
        }
    }
}
