//! Runs a node's instance and its request path, and carries out what they ask for.

use std::collections::BTreeSet;
use std::mem::take;
use std::time::Duration;

use distkv_cluster::control::controller::Input;
use distkv_cluster::residency::Grant;
use distkv_error::Problem;
use distkv_kv::rblock::InstanceId;
use rand::RngExt;

use super::{Event, World};
use crate::config::Routing;
use crate::instance::{Instance, SimAction, Start, slot_of_instance, slot_of_node};
use crate::network::{Port, Slot};
use crate::path::{Change, Context, Path};

impl World {
    /// Runs `act` on an instance, and executes the resulting actions.
    pub(super) fn drive(&mut self, slot: Slot, act: impl FnOnce(&mut Instance, Duration)) -> Result<(), Problem> {
        let Some(it) = self.nodes[slot].instance.as_mut() else { return Ok(()) };
        act(it, self.now);
        self.settle(self.config.place_of(slot).0, false)
    }

    /// Like [`drive`](Self::drive), for the request path.
    pub(super) fn drive_path(
        &mut self,
        slot: Slot,
        act: impl FnOnce(&mut Path, &mut Context<'_>),
    ) -> Result<(), Problem> {
        self.with_path(slot, act).map_or(Ok(()), |()| self.settle(slot, true))
    }

    /// Returns `None` unless the node runs and has a request path.
    fn with_path<T>(&mut self, slot: Slot, act: impl FnOnce(&mut Path, &mut Context<'_>) -> T) -> Option<T> {
        let further = self.config.further_slots(slot);
        let oldest_checkpoint = self.trainer.oldest_checkpoint(self.config.paths.training);
        let (nodes, seats) = self.nodes.split_at_mut(further.start);
        let node = &mut nodes[slot];
        let seats = seats[..further.len()].iter_mut();
        let instance = node.instance.as_mut()?;
        let further = seats.map_while(|it| it.instance.as_mut()).collect();
        let mut cx = Context { now: self.now, config: &self.config, instance, further, oldest_checkpoint };
        Some(act(node.path.as_mut()?, &mut cx))
    }

    /// Executes a node's actions until it has no more, and schedules its timers.
    fn settle(&mut self, slot: Slot, mut has_news: bool) -> Result<(), Problem> {
        let mut has_run_path = false;
        while let Some(id) = self.nodes[slot].instance.as_ref().map(|it| it.id) {
            let settle = |path: &mut Path, cx: &mut Context<'_>| {
                path.settle(cx);
                let change = path.lifecycle.change.take();
                if let Some(Change::Exit(_)) = change {
                    let now = cx.now;
                    cx.seats_mut().for_each(|instance| instance.feed(now, Input::Leave));
                }
                (take(&mut path.actions), take(&mut path.for_clients), take(&mut path.for_trainer), change)
            };
            let of_path = if has_news { self.with_path(slot, settle) } else { None };
            has_run_path |= of_path.is_some();
            let (actions, for_clients, for_trainer, change) = of_path.unwrap_or_default();
            actions.into_iter().try_for_each(|action| self.apply_action(id, action))?;
            has_news = false;
            let mut has_relayed = false;
            for seat in self.config.seats_of(slot) {
                let Some((id, actions)) = self.nodes[seat].instance.as_mut().map(|it| (it.id, it.take_actions()))
                else {
                    break;
                };
                let has_path = self.nodes[slot].path.is_some();
                has_news |= has_path && actions.iter().any(|action| matches!(action, SimAction::Output { .. }));
                has_relayed |= actions.iter().any(|action| matches!(action, SimAction::Relay(_)));
                actions.into_iter().try_for_each(|action| self.apply_action(id, action))?;
            }
            for_clients.into_iter().try_for_each(|action| self.tell_client(slot, action))?;
            for_trainer.into_iter().try_for_each(|(id, result)| self.call_ended(id, result))?;
            match change {
                Some(Change::AddSeat) => self.add_seat(slot),
                Some(Change::Replace(name, grant)) => {
                    let seat = self.config.seats_of(slot).nth(grant.seat).expect("a node has a slot for each seat");
                    self.replace_instance(seat, name, grant);
                }
                Some(Change::Exit(back)) => self.end_process(slot, back),
                None if has_news => {}
                None if has_relayed => continue,
                None => break,
            }
            has_news = true;
        }
        if has_run_path {
            self.check_member(slot)?;
        }
        for (at, to, arrival) in self.network.take() {
            self.push(at, Event::Net(to, arrival));
        }
        self.config.seats_of(slot).for_each(|seat| self.set_timers(seat, has_run_path));
        Ok(())
    }

    fn set_timers(&mut self, slot: Slot, has_run_path: bool) {
        let node = &mut self.nodes[slot];
        let Some(it) = &node.instance else { return };
        self.liveness.computed(it.worker.rows - std::mem::replace(&mut node.rows, it.worker.rows));
        node.is_working = it.is_working();
        // An isolated instance without requests has nothing to do, and at a low speed that is most of the time.
        let is_isolated = self.config.routing != Routing::Pooled && self.config.faults.is_empty();
        let is_dormant = is_isolated && self.clients.open > 0 && node.requests.is_empty();
        let tick = it.worker.control.deadline().filter(|at| !is_dormant && node.tick.is_none_or(|tick| *at < tick));
        let timer = node.path.as_ref().filter(|_| has_run_path).and_then(Path::deadline);
        let timer = timer.filter(|at| node.timer.is_none_or(|timer| *at < timer));
        node.tick = tick.or(node.tick);
        node.timer = timer.or(node.timer);
        tick.into_iter().for_each(|at| self.push(at, Event::Tick(slot)));
        timer.into_iter().for_each(|at| self.push(at, Event::Timer(slot)));
    }

    fn apply_action(&mut self, from: InstanceId, action: SimAction) -> Result<(), Problem> {
        let slot = slot_of_instance(from);
        let now = self.now;
        let rng = &mut self.rng;
        match action {
            SimAction::Dial { to, port, ask } => {
                let there = to.filter(|to| self.nodes.get(*to).is_some_and(|node| node.instance.is_some()));
                self.network.dial(now, rng, slot, there, port, ask);
            }
            SimAction::Send { conn, bytes, since, payload } => {
                self.network.send(now, since.unwrap_or(now), rng, conn, bytes, payload);
            }
            SimAction::Datagram { to, bytes } => self.network.datagram(now, rng, slot, to, bytes),
            SimAction::Relay(relay) => {
                let (node, seat) = self.config.place_of(slot);
                let to = if seat == 0 { self.config.further_slots(node) } else { node..node + 1 };
                let instances = self.nodes[to].iter_mut().flat_map(|it| &mut it.instance);
                instances.for_each(|it| it.feed(now, Input::Relay(relay.clone())));
            }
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
            SimAction::Scored { request, counts } => {
                let counts = counts.map_err(|problem| Problem(format!("request {request}: {problem}")))?;
                self.report.scored += counts.positions;
                self.report.rescored += counts.repeated;
            }
            SimAction::Output { seq, request, output } => return self.engine_output(slot, (seq, request), output),
            SimAction::Exhausted { request, tokens } => return self.exhausted(request, from, tokens),
            SimAction::Avoided { time, reason } if self.config.truncates && self.liveness.is_calm(now) => {
                return Err(Problem(format!("{slot} avoids a creditor for {time:?} without a fault: {reason}")));
            }
            SimAction::Avoided { time, .. } => {
                self.report.avoidances += 1;
                self.liveness.excuse(now + time);
            }
            SimAction::GaveUp(blocks) => {
                self.liveness.delay(now);
                self.note(format_args!("{slot}: ends its instance with {blocks} rBlocks on loan"));
            }
            SimAction::MemberDown => self.liveness.disturb(now),
            SimAction::LaneFailed(creditor, reason) => {
                // An idle lane closes when its creditor is unloaded.
                let present = self.nodes[slot_of_instance(creditor)].instance.as_ref().map(|it| it.id);
                if self.config.truncates && self.liveness.is_calm(now) && present == Some(creditor.owner()) {
                    return Err(Problem(format!("{slot} lost {creditor}: {reason}, without a fault")));
                }
                self.note(format_args!("{slot}: lost {creditor}: {reason}"));
            }
            SimAction::Stuck(waiter) if self.liveness.is_calm(now) => {
                return Err(Problem(format!("{slot} reports {waiter:?}")));
            }
            SimAction::Stuck(_) => {}
            SimAction::Log(line) => self.note(format_args!("{slot}: {line}")),
        }
        Ok(())
    }

    pub(super) fn restart(&mut self, slot: Slot) -> Result<(), Problem> {
        if self.nodes[slot].instance.is_some() {
            return Ok(());
        }
        let is_pooled = self.config.routing == Routing::Pooled;
        let name = (!(is_pooled && self.config.paths.swaps(slot))).then(|| self.config.paths.first_name(slot));
        self.start_instance(slot, (name, Grant::default()), None);
        let node = &mut self.nodes[slot];
        node.path = node.instance.as_ref().filter(|_| is_pooled).map(|it| Path::new(self.now, &self.config, it));
        self.drive(slot, |it, now| it.tick(now))?;
        self.drive_path(slot, Path::on_timer)
    }

    /// Without an `earlier` instance, it is a new node or seat.
    fn start_instance(
        &mut self,
        slot: Slot,
        (name, grant): (Option<usize>, Grant),
        earlier: Option<Instance>,
    ) -> &mut Instance {
        let seed = self.rng.random();
        let owner = &self.nodes[self.config.place_of(slot).0];
        let seat_of = owner.instance.as_ref().filter(|_| self.config.place_of(slot).1 > 0).map(|it| it.id.node());
        let disk = owner.disk.clone();
        let device = owner.device.clone();
        let node = &mut self.nodes[slot];
        node.life += 1;
        node.rows = 0;
        if earlier.is_none() {
            node.tick = None;
            node.timer = None;
            node.seen.clear();
        }
        let earlier = earlier.map(|earlier| (earlier, self.now));
        node.instance.insert(Instance::new(
            &self.config,
            Start { slot, life: node.life, seed, disk, name, grant, device, seat_of, earlier },
        ))
    }

    fn add_seat(&mut self, node: Slot) {
        let now = self.now;
        let slot = self.config.further_slots(node).find(|slot| self.nodes[*slot].instance.is_none());
        self.start_instance(slot.expect("a node has a slot for each seat"), Default::default(), None).tick(now);
    }

    /// Ends the instance in a seat whose process goes on, and starts one of `name`, or none.
    pub(super) fn replace_instance(&mut self, slot: Slot, name: Option<usize>, grant: Grant) {
        let earlier = self.nodes[slot].instance.take().expect("the node is running");
        self.count(&earlier);
        self.note(format_args!("{slot}: has loaded {name:?}"));
        self.network.close_ports(self.now, &mut self.rng, slot, |port| {
            matches!(port, Port::Lane | Port::HostLane | Port::Transfer)
        });
        let path = self.nodes[self.config.place_of(slot).0].path.as_ref();
        self.report.swaps += u64::from(name.is_some() && path.is_none_or(|path| path.lifecycle.has_started));
        let now = self.now;
        self.start_instance(slot, (name, grant), Some(earlier)).tick(now);
    }

    /// Checks that no request runs in two places whose output its ingress reads, nor in one that it does not know of.
    pub(super) fn check_places(&self) -> Result<(), Problem> {
        let mut running = BTreeSet::new();
        for (slot, path) in self.nodes.iter().enumerate().filter_map(|(slot, node)| Some((slot, node.path.as_ref()?))) {
            for (ingress, conn, offer) in path.offers() {
                let home = &self.nodes[slot_of_node(ingress)];
                let home =
                    home.path.as_ref().filter(|_| home.instance.as_ref().is_some_and(|it| it.id.node() == ingress));
                let Some(home) = home.filter(|home| home.listens_to(conn)) else { continue };
                let known = home.dispatcher.offer_of(offer.request).map(|(node, id)| (slot_of_node(node), id));
                if !running.insert(offer.request) || known != Some((slot, offer)) {
                    let index = self.sent[offer.request as usize];
                    return Err(Problem(format!("request {index} runs at {slot}, but its ingress has {known:?}")));
                }
            }
        }
        Ok(())
    }
}
