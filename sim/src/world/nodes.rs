//! Runs a node's instance and its request path, and carries out what they ask for.

use std::collections::BTreeSet;
use std::time::Duration;

use distkv_kv::rblock::InstanceId;
use distkv_kv::table::BrokenInvariant;
use rand::Rng;

use super::{Event, Node, World};
use crate::config::Routing;
use crate::instance::{Instance, SimAction, Start, slot_of_instance};
use crate::network::Slot;
use crate::path::{Context, Path};

impl World {
    /// Runs `act` on an instance, and executes the resulting actions.
    pub(super) fn drive(
        &mut self,
        slot: Slot,
        act: impl FnOnce(&mut Instance, Duration),
    ) -> Result<(), BrokenInvariant> {
        let Some(it) = self.nodes[slot].instance.as_mut() else { return Ok(()) };
        let rows = it.worker.rows;
        act(it, self.now);
        self.settle(slot, rows, false)
    }

    /// Like [`drive`](Self::drive), for the request path.
    pub(super) fn drive_path(
        &mut self,
        slot: Slot,
        act: impl FnOnce(&mut Path, &mut Context<'_>),
    ) -> Result<(), BrokenInvariant> {
        let Node { instance: Some(instance), path: Some(path), .. } = &mut self.nodes[slot] else { return Ok(()) };
        let rows = instance.worker.rows;
        act(path, &mut Context { now: self.now, config: &self.config, instance });
        self.settle(slot, rows, true)
    }

    /// Executes a node's actions until it has no more, and schedules its timers. It had computed `rows` before.
    fn settle(&mut self, slot: Slot, rows: u64, mut has_news: bool) -> Result<(), BrokenInvariant> {
        let mut has_run_path = false;
        loop {
            let Node { instance: Some(instance), path, .. } = &mut self.nodes[slot] else { return Ok(()) };
            let (mut actions, mut for_clients, id) = (Vec::new(), Vec::new(), instance.id);
            if let Some(path) = path.as_mut().filter(|_| has_news) {
                path.settle(&mut Context { now: self.now, config: &self.config, instance });
                (actions, for_clients) = (std::mem::take(&mut path.actions), std::mem::take(&mut path.for_clients));
                has_run_path = true;
            }
            actions.append(&mut instance.take_actions());
            has_news = path.is_some() && actions.iter().any(|action| matches!(action, SimAction::Output { .. }));
            actions.into_iter().try_for_each(|action| self.apply_action(id, action))?;
            for_clients.into_iter().try_for_each(|action| self.tell_client(slot, action))?;
            if !has_news {
                break;
            }
        }
        for (at, to, arrival) in self.network.take() {
            self.push(at, Event::Net(to, arrival));
        }
        let node = &mut self.nodes[slot];
        let Some(it) = &node.instance else { return Ok(()) };
        self.liveness.computed(it.worker.rows - rows);
        node.is_working = it.is_working();
        // An isolated instance without requests has nothing to do, and at a low speed that is most of the time.
        let is_isolated = self.config.routing != Routing::Pooled && self.config.faults.is_empty();
        let is_dormant = is_isolated && self.clients.open > 0 && node.requests.is_empty();
        let tick = it.worker.control.deadline().filter(|at| !is_dormant && node.tick.is_none_or(|tick| *at < tick));
        let timer = node.path.as_ref().filter(|_| has_run_path).and_then(Path::deadline);
        let timer = timer.filter(|at| node.timer.is_none_or(|timer| *at < timer));
        (node.tick, node.timer) = (tick.or(node.tick), timer.or(node.timer));
        tick.into_iter().for_each(|at| self.push(at, Event::Tick(slot)));
        timer.into_iter().for_each(|at| self.push(at, Event::Timer(slot)));
        Ok(())
    }

    fn apply_action(&mut self, from: InstanceId, action: SimAction) -> Result<(), BrokenInvariant> {
        let (slot, now, rng) = (slot_of_instance(from), self.now, &mut self.rng);
        match action {
            SimAction::Dial { to, port, ask } => {
                let there = to.filter(|to| self.nodes.get(*to).is_some_and(|node| node.instance.is_some()));
                self.network.dial(now, rng, slot, there, port, ask);
            }
            SimAction::Send { conn, bytes, since, payload } => {
                self.network.send(now, since.unwrap_or(now), rng, conn, bytes, payload);
            }
            SimAction::Datagram { to, bytes } => self.network.datagram(now, rng, slot, to, bytes),
            SimAction::Close { conn } => self.network.close(now, rng, conn),
            SimAction::Wake { at, what } => {
                let life = self.nodes[slot].life;
                self.push(at, Event::Wake(slot, life, what));
            }
            SimAction::Write { conn, bytes, payload, then } => {
                if let Some(at) = self.network.send(now, now, rng, conn, bytes, payload) {
                    self.push(at, Event::Wake(slot, self.nodes[slot].life, then));
                }
            }
            SimAction::Progress { request, tokens } => {
                self.liveness.progressed();
                self.clients.progress(now, request, tokens as u32);
            }
            SimAction::Received { seq, request } => {
                self.nodes[slot].requests.insert(seq, request);
                self.note(format_args!("request {request} is queued at {slot}"));
            }
            SimAction::Cancelled(seq) => drop(self.nodes[slot].requests.remove(&seq)),
            SimAction::Prefilled { request, cached } => self.clients.requests[request].cached = cached,
            SimAction::Output { seq, request, output } => return self.engine_output(slot, (seq, request), output),
            SimAction::Exhausted { request, tokens } => return self.exhausted(request, from, tokens),
            SimAction::Avoided { time, reason } if self.config.truncates && self.liveness.is_calm(now) => {
                return Err(BrokenInvariant(format!(
                    "{slot} avoids a creditor for {time:?} without a fault: {reason}"
                )));
            }
            SimAction::Avoided { time, .. } => {
                self.report.avoidances += 1;
                self.liveness.excuse(now + time);
            }
            SimAction::MemberDown => self.liveness.disturb(now),
            SimAction::LaneFailed(reason) if self.config.truncates && self.liveness.is_calm(now) => {
                return Err(BrokenInvariant(format!("{slot} {reason}, without a fault")));
            }
            SimAction::Stuck(waiter) if self.liveness.is_calm(now) => {
                return Err(BrokenInvariant(format!("{slot} reports {waiter:?}")));
            }
            SimAction::Stuck(_) => {}
            SimAction::Log(line) | SimAction::LaneFailed(line) => self.note(format_args!("{slot}: {line}")),
        }
        Ok(())
    }

    pub(super) fn restart(&mut self, slot: Slot) -> Result<(), BrokenInvariant> {
        if self.nodes[slot].instance.is_some() {
            return Ok(());
        }
        let seed = self.rng.random();
        let node = &mut self.nodes[slot];
        node.life += 1;
        (node.tick, node.timer) = (None, None);
        node.seen.clear();
        let start = Start { slot, life: node.life, seed, disk: node.disk.clone() };
        let instance = node.instance.insert(Instance::new(&self.config, start));
        let is_pooled = self.config.routing == Routing::Pooled;
        node.path = is_pooled.then(|| Path::new(Context { now: self.now, config: &self.config, instance }));
        self.drive(slot, |it, now| it.tick(now))?;
        self.drive_path(slot, Path::on_timer)
    }

    /// Checks that no request runs in two places whose output its ingress reads, nor in one that it does not know of.
    pub(super) fn check_places(&self) -> Result<(), BrokenInvariant> {
        let mut running = BTreeSet::new();
        for (slot, path) in self.nodes.iter().enumerate().filter_map(|(slot, node)| Some((slot, node.path.as_ref()?))) {
            for (ingress, conn, offer) in path.offers() {
                let home = &self.nodes[slot_of_instance(ingress)];
                let home = home.path.as_ref().filter(|_| home.instance.as_ref().is_some_and(|it| it.id == ingress));
                let Some(home) = home.filter(|home| home.listens_to(conn)) else { continue };
                let known = home.dispatcher.offer_of(offer.request).map(|(node, id)| (slot_of_instance(node), id));
                if !running.insert(offer.request) || known != Some((slot, offer)) {
                    let index = self.sent[offer.request as usize];
                    return Err(BrokenInvariant(format!(
                        "request {index} runs at {slot}, but its ingress has {known:?}"
                    )));
                }
            }
        }
        Ok(())
    }
}
