//! What a run leaves: the lines of its log, and its statistics.

use std::hash::Hasher;

use distkv_cluster::transfer::wire::Message;

use super::{Event, Outcome, World};
use crate::instance::{Instance, SimPayload};
use crate::network::Arrival;
use crate::transfers::Packet;

impl World {
    pub(super) fn describe(&self, event: &Event) -> String {
        match event {
            Event::Job(index) => format!("request {index}"),
            Event::Retry(index) => format!("request {index} again"),
            Event::Fault(index) => format!("{:?}", self.config.faults[*index].fault),
            Event::Restart(slot) => format!("start {slot}"),
            Event::Resume(slot) => format!("resume {slot}"),
            Event::Heal(a, b) => format!("heal {a} {b}"),
            Event::StageLost { slot, .. } => format!("{slot} has lost a stage"),
            Event::Trainer => "the trainer looks at the cluster".into(),
            Event::Gateway => "tick of the gateway".into(),
            Event::Tick(slot) => format!("tick {slot}"),
            Event::Timer(slot) => format!("timer {slot}"),
            Event::Client { id, is_full, .. } => format!("the buffer of {id} is full: {is_full}"),
            Event::Net(slot, Arrival::Message { conn, message: SimPayload::Link { bytes, .. } }) => {
                format!("{slot} < {conn}: {} bytes for a request", bytes.len())
            }
            Event::Net(slot, Arrival::Message { conn, message: SimPayload::Call(bytes) }) => {
                format!("{slot} < {conn}: {} bytes about updates", bytes.len())
            }
            Event::Net(slot, Arrival::Message { conn, message: SimPayload::Control(bytes) }) => {
                format!("{slot} < {conn}: {} bytes", bytes.len())
            }
            Event::Net(slot, Arrival::Message { conn, message: SimPayload::Lane(packet) }) => {
                format!("{slot} < {conn}: {packet}")
            }
            Event::Net(slot, Arrival::Message { conn, message: SimPayload::Transfer(packet) }) => match packet {
                Packet::Message(bytes) => format!("{slot} < {conn}: {:.200}", format!("{:?}", Message::decode(bytes))),
                Packet::Write(to, blocks) => format!("{slot} < {conn}: {} blocks for slot {to}", blocks.len()),
                Packet::Hello(_) => format!("{slot} < {conn}: hello"),
            },
            Event::Net(slot, Arrival::Datagram { from, bytes }) => {
                format!("{slot} < datagram from {from}: {} bytes", bytes.len())
            }
            Event::Net(slot, other) => format!("{slot} < {other:?}"),
            Event::Wake(slot, _, what) => format!("wake {slot} {what:?}"),
        }
    }

    /// Call it when a process ends, with its last instance.
    pub(super) fn count_process(&mut self, it: &Instance) {
        let control = it.worker.control.controller().stats();
        let report = &mut self.report;
        report.loans += control.granted;
        report.refused += control.refused;
        report.lapsed += control.lapsed;
        report.lost += control.lost;
        self.count(it);
    }

    /// Call it when an instance ends.
    pub(super) fn count(&mut self, it: &Instance) {
        let (complete, refused, rejected) = it.exchanges();
        let report = &mut self.report;
        report.steps += it.worker.steps;
        // In seconds, until the run's length is known.
        report.busy += it.worker.busy.as_secs_f64();
        report.largest_batch.observe(it.worker.largest_batch);
        report.discarded += it.worker.stages.discarded;
        report.moves += it.moves();
        report.exchanges += complete;
        report.failed_closed += refused + rejected;
        let counters = it.steps.iteration.scheduler.stats().counters;
        report.preemptions += counters.preemptions;
        report.recoveries += counters.recoveries;
        report.recomputed += counters.recomputed_tokens;
        report.helped += counters.helped_tokens;
        report.offloaded += it.worker.driver.offloaded();
        report.add_hits(&counters.cache);
    }

    pub(super) fn finish(mut self) -> Outcome {
        for slot in 0..self.nodes.len() {
            if let Some(it) = self.nodes[slot].instance.take() {
                self.count_process(&it);
            }
        }
        let report = &mut self.report;
        self.clients.summarize(report);
        report.busy /= (report.seconds * self.config.instances as f64).max(1e-9);
        report.steady = self.clients.steady_state(&self.config);
        // The network carries one stage's traffic.
        let stages = u64::from(self.config.setup.cost.stages);
        report.cache_bytes = self.network.traffic.cache_bytes * stages;
        report.lane_bytes = self.network.traffic.lane_bytes * stages;
        report.control_messages = self.network.traffic.control_messages;
        report.control_bytes = self.network.traffic.control_bytes;
        report.events = self.done;
        report.log_hash = format!("{:016x}", self.digest.finish());
        Outcome { report: self.report, log: self.log }
    }
}
