//! A simulated instance's turns in a [cooperative prefill](crate::schedule::cooperative). A real node does this in `engine/src/cache/cooperative`.
//!
//! One simulated pull covers all layers. It is answered as soon as the values are known, with the times at which
//! their first and last layer will exist. Pulls do not compete with other transfers for the link.

use std::ops::Range;
use std::time::Duration;

use super::{Effect, Instance, Wake};
use crate::kv::rblock::InstanceId;
use crate::kv::table::BlockRef;
use crate::schedule::cooperative::helper::HELPED;
use crate::schedule::cooperative::{Order, RingId, wire};
use crate::schedule::interface::Event;
use crate::sim::service;
use crate::sim::toy::Block;

/// The default of `--exchange-deadline-ms`.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Hash)]
pub enum Message {
    Control(wire::Message),
    Pull(Pull),
    /// `None` is a refusal.
    Pulled {
        step: u64,
        blocks: Option<(Vec<Block>, Supply)>,
    },
}

#[derive(Clone, Debug, Hash)]
pub struct Pull {
    ring: RingId,
    step: u64,
    blocks: Range<usize>,
}

#[derive(Clone, Copy, Debug, Hash)]
pub struct Supply {
    /// An input of the toy model.
    tenant: u64,
    first_layer: Duration,
    last_layer: Duration,
}

#[derive(Default)]
pub(super) struct Member {
    /// The tenant of the request that this instance helps with.
    pub tenant: u64,
    /// The start of the step, while it waits for the predecessor.
    pub waiting_since: Option<Duration>,
    open: Option<RingId>,
    provided: Option<(Vec<BlockRef>, Supply)>,
    /// The successor's pulls that cannot be answered yet.
    pulls: Vec<(InstanceId, Pull)>,
}

impl Instance {
    pub(super) fn execute_order(&mut self, order: Order) {
        match order {
            Order::Send { to, message } => return self.send_to_member(to, Message::Control(message)),
            Order::Open(ring) => (self.member.open, self.member.provided) = (Some(ring), None),
            Order::Close => (self.member.open, self.member.provided) = (None, None),
        }
        self.answer_pulls();
    }

    /// Starts the turn of the step that has just begun, if it has one.
    pub(super) fn begin_turn(&mut self, now: Duration) {
        let Some(turn) = &self.iteration.batch.turn else { return };
        self.member.waiting_since = Some(now);
        if turn.receive.is_empty() && turn.seq != HELPED {
            let tenant = self.running.get(&turn.seq).map_or(0, |running| running.tenant);
            return self.run_turn(now, &[], Supply { tenant, first_layer: now, last_layer: now });
        }
        let pull = Pull { ring: turn.ring, step: self.steps, blocks: turn.receive.clone() };
        self.send_to_member(turn.predecessor, Message::Pull(pull));
        self.effects.push(Effect::Wake { at: now + TIMEOUT, what: Wake::Turn(self.steps) });
    }

    /// Fails the turn of the step with this number, if that still waits for the predecessor.
    pub(super) fn fail_turn(&mut self, step: u64) {
        if self.member.waiting_since.take_if(|_| step == self.steps).is_some()
            && let Some(turn) = &self.iteration.batch.turn
        {
            self.iteration.scheduler.handle(Event::TurnFailed(turn.seq));
            self.execute_order(Order::Close);
        }
    }

    pub(super) fn on_ring_message(&mut self, now: Duration, from: InstanceId, message: Message) {
        match message {
            Message::Control(message) => self.iteration.scheduler.handle(Event::Ring(message)),
            Message::Pull(pull) => {
                self.member.pulls.push((from, pull));
                self.answer_pulls();
            }
            Message::Pulled { step, blocks: None } => self.fail_turn(step),
            Message::Pulled { step, blocks: Some((blocks, supply)) } if step == self.steps => {
                self.run_turn(now, &blocks, supply);
            }
            Message::Pulled { .. } => {}
        }
    }

    /// Computes the chunk's values and the end of the step, and provides both to the successor.
    fn run_turn(&mut self, now: Duration, received: &[Block], from: Supply) {
        let (batch, cost) = (&self.iteration.batch, &self.setup.cost);
        let (Some(begun), Some(turn), Some(step)) = (self.member.waiting_since.take(), &batch.turn, &mut self.step)
        else {
            return;
        };
        for (block, values) in turn.blocks[turn.receive.clone()].iter().zip(received) {
            self.debtor.memory.fill(block.index, values);
        }
        // Copies are staged in host memory, even within a host.
        let bytes = received.len() as u64 * cost.block_bytes();
        let transfer = Duration::from_secs_f64(bytes as f64 / cost.link_bytes_s.min(cost.bus_bytes_s));
        let (layer, layer_transfer) = ((step.local - begun) / cost.layers, transfer / cost.layers);
        let start = now.max(from.first_layer);
        let all_received = (start + transfer).max(from.last_layer + layer_transfer);
        let first_layer = start + layer_transfer;
        let last_layer = all_received.max(first_layer + layer * (cost.layers - 1));
        step.local = last_layer + layer;
        self.member.tenant = from.tenant;
        self.member.provided = Some((turn.blocks.clone(), Supply { first_layer, last_layer, ..from }));
        if let Some(index) = batch.items.iter().position(|item| item.seq == turn.seq) {
            self.compute(index);
        }
        self.answer_pulls();
    }

    fn answer_pulls(&mut self) {
        for (to, pull) in std::mem::take(&mut self.member.pulls) {
            let provided = self.member.provided.as_ref();
            let blocks = match provided.and_then(|(blocks, supply)| Some((blocks.get(pull.blocks.clone())?, *supply))) {
                _ if self.member.open != Some(pull.ring) => None,
                None => {
                    self.member.pulls.push((to, pull));
                    continue;
                }
                Some((blocks, supply)) => {
                    let is_unchanged = blocks.iter().all(|block| self.tiers.main.table().is_unchanged(*block));
                    is_unchanged.then(|| (blocks.iter().map(|b| self.debtor.memory.block(b.index)).collect(), supply))
                }
            };
            self.send_to_member(to, Message::Pulled { step: pull.step, blocks });
        }
    }

    fn send_to_member(&mut self, to: InstanceId, message: Message) {
        let message = service::Message::Ring(message);
        self.effects.push(Effect::Cache { to, since: Duration::ZERO, bytes: 0, message });
    }
}
