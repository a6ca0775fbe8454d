//! The actions of faults on the simulated nodes and their network.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_error::Problem;

use super::{Event, Node, World};
use crate::clients::State;
use crate::fault::{Fault, STAGE_TIMEOUT, Timed};
use crate::instance::{Instance, SimPayload};
use crate::network::{Arrival, Network, Slot};
use crate::path::LoadFault;
use crate::{packet, transfers};

/// What does not reach a node that is alive.
#[derive(Default)]
pub(super) struct Impairment {
    silent_until: Duration,
    lossy_until: Duration,
    deaf_until: Duration,
    mute_until: Duration,
    /// The connections that deliver nothing until a retransmission gets through, at the given time.
    stalled: BTreeMap<u64, Duration>,
}

impl Impairment {
    /// The time until which `arrival` is held back, if it is.
    fn holds(&mut self, now: Duration, arrival: &Arrival<SimPayload>) -> Option<Duration> {
        self.stalled.retain(|_, until| now < *until);
        let (conn, is_large) = match arrival {
            Arrival::Message { conn, message: SimPayload::Lane(packet::Packet::Block { .. }) }
            | Arrival::Message { conn, message: SimPayload::Transfer(transfers::Packet::Write(..)) }
            | Arrival::Message { conn, message: SimPayload::Link { is_large: true, .. } } => (*conn, true),
            Arrival::Message { conn, .. } | Arrival::Closed { conn } => (*conn, false),
            _ => return None,
        };
        let until = self.silent_until.max(if is_large { self.lossy_until } else { Duration::ZERO });
        if now < until && Network::<SimPayload>::is_accepted(conn) {
            self.stalled.entry(conn).or_insert(until);
        }
        self.stalled.get(&conn).copied()
    }
}

impl World {
    /// The time until which `arrival` does not reach the node `slot`, if it does not. A datagram is then lost.
    pub(super) fn held_until(&mut self, slot: Slot, arrival: &Arrival<SimPayload>) -> Option<Duration> {
        let now = self.now;
        let (slot, _) = self.config.place_of(slot);
        let sender = self.network.sender(arrival).map(|sender| self.config.place_of(sender).0);
        // The seats of a node reach each other without its network.
        if sender == Some(slot) && self.config.paths.groups.is_some() {
            return None;
        }
        if now < self.faults_end {
            let mute_until = sender.map(|sender| self.nodes[sender].impairment.mute_until);
            let impairment = &mut self.nodes[slot].impairment;
            let until = impairment.deaf_until.max(mute_until.unwrap_or_default());
            match arrival {
                Arrival::Datagram { .. } if now < until => return Some(until),
                Arrival::Message { conn, .. } if now < until => _ = impairment.stalled.entry(*conn).or_insert(until),
                _ => {}
            }
        }
        self.nodes[slot].impairment.holds(now, arrival)
    }

    pub(super) fn begin_fault(&mut self, timed: Timed) -> Result<(), Problem> {
        let end = self.now + timed.end() - Duration::from_millis(timed.at_ms);
        match timed.fault {
            Fault::Update { .. } => {}
            // A drain takes the node's memory only when it ends.
            Fault::Sleep { .. }
            | Fault::Drain { .. }
            | Fault::FailLoads { .. }
            | Fault::HangLoads { .. }
            | Fault::HangFiles { .. } => self.liveness.delay(end),
            _ => self.liveness.disturb(end),
        }
        self.trainer.note_fault(self.now, &timed);
        self.fault(timed.fault)
    }

    /// Ends a node's process, if it has one. Another starts after `back`.
    pub(super) fn end_process(&mut self, node: Slot, back: Duration) {
        if self.nodes[node].instance.is_none() {
            return;
        }
        self.liveness.disturb(self.now + back);
        self.faults_end = self.faults_end.max(self.now + back);
        self.nodes[node].paused = None;
        self.nodes[node].path = None;
        for slot in self.config.seats_of(node) {
            self.nodes[slot].instance.take().iter().for_each(|it| self.count_process(it));
            self.network.crash(self.now, &mut self.rng, slot);
            self.nodes[slot].is_working = false;
            self.nodes[slot].requests = BTreeMap::new();
        }
        self.trainer.note_exit(self.now, node);
        let is_connected = |state| matches!(state, State::At(slot) | State::Sent { ingress: slot, .. } if slot == node);
        let clients = (0..self.clients.requests.len()).filter(|it| is_connected(self.clients.requests[*it].state));
        Vec::from_iter(clients).into_iter().for_each(|index| self.requeue(index));
        self.push(self.now + back, Event::Restart(node));
    }

    pub(super) fn fault(&mut self, fault: Fault) -> Result<(), Problem> {
        let ms = Duration::from_millis;
        match fault {
            Fault::Crash { node, back_ms } => {
                self.nodes[node]
                    .disk
                    .iter()
                    .filter(|_| self.nodes[node].instance.is_some())
                    .for_each(|disk| disk.crash());
                self.end_process(node, ms(back_ms));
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
                for slot in self.config.seats_of(node) {
                    self.nodes[slot]
                        .instance
                        .iter_mut()
                        .for_each(|it| it.slow_down(self.now + ms(length), ms(reply_ms)));
                }
            }
            Fault::Silent { node, ms: length } => self.nodes[node].impairment.silent_until = self.now + ms(length),
            Fault::Lossy { node, ms: length } => self.nodes[node].impairment.lossy_until = self.now + ms(length),
            Fault::FailLoads { node, ms: length } | Fault::HangLoads { node, ms: length } => {
                let kind = if matches!(fault, Fault::FailLoads { .. }) { LoadFault::Fail } else { LoadFault::Hang };
                self.nodes[node]
                    .path
                    .iter_mut()
                    .for_each(|path| path.lifecycle.fail_loads(self.now + ms(length), kind));
            }
            Fault::HangFiles { node, name, ms: length } => {
                self.nodes[node]
                    .path
                    .iter_mut()
                    .for_each(|path| path.lifecycle.hang_files(self.now + ms(length), name));
            }
            Fault::Deaf { node, ms: length } => self.nodes[node].impairment.deaf_until = self.now + ms(length),
            Fault::Mute { node, ms: length } => self.nodes[node].impairment.mute_until = self.now + ms(length),
            Fault::Update { node, change } => self.train(node, change)?,
            Fault::Sleep { node, .. } | Fault::Drain { node, .. } if self.nodes[node].paused.is_some() => {}
            Fault::Sleep { node, ms: length } => {
                self.drive_path(node, |path, cx| path.lifecycle.sleep(cx.now, cx.now + ms(length)))?
            }
            Fault::Drain { node, back_ms } => {
                self.drive_path(node, |path, cx| path.lifecycle.drain(cx, ms(back_ms)))?
            }
            Fault::Clear { node } if self.nodes[node].paused.is_some() => {}
            Fault::Clear { node } => self.drive(node, Instance::request_clear)?,
            Fault::Cut { a, b, ms: length } => self.cut(a, b, ms(length)),
            Fault::Isolate { node, ms: length } => {
                (0..self.config.instances)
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
        let others = self.config.seats_of(b).filter(move |_| a != b);
        for (a, b) in self.config.seats_of(a).flat_map(|a| others.clone().map(move |b| (a, b))) {
            self.network.cut(self.now, &mut self.rng, a, b);
            self.push(self.now + length, Event::Heal(a, b));
        }
    }
}
