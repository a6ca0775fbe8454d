//! The baseline for more models than nodes: a gateway that knows every node's state without delay.

use std::collections::VecDeque;
use std::time::Duration;

use distkv_error::Problem;

use super::{Event, World};
use crate::config::Config;
use crate::network::Slot;

const TICK: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq)]
enum Work {
    /// Until the requests of the earlier model have ended.
    Finishing,
    Swapping {
        end: Duration,
    },
}

struct Backend {
    /// Its model, which may not be loaded yet, and when that was last asked for.
    name: usize,
    used: Duration,
    work: Option<Work>,
    /// The requests that wait for the load.
    held: Vec<usize>,
}

pub(super) struct Gateway {
    backends: Vec<Backend>,
    /// The requests that have arrived while all nodes were swapping.
    unplaced: VecDeque<usize>,
    is_ticking: bool,
}

impl Gateway {
    pub fn new(config: &Config) -> Self {
        let backend =
            |slot| Backend { name: config.paths.first_name(slot), used: Duration::ZERO, work: None, held: Vec::new() };
        Self { backends: (0..config.instances).map(backend).collect(), unplaced: VecDeque::new(), is_ticking: false }
    }

    pub fn is_swapping(&self) -> bool {
        self.is_ticking
    }
}

impl World {
    /// It prefers to replace a model that has no requests.
    pub(super) fn through_gateway(&mut self, index: usize) -> Result<(), Problem> {
        let name = self.config.name_of(index);
        let gateway = &mut self.gateway;
        let nodes = &self.nodes;
        let requests = |slot: Slot| nodes[slot].requests.len();
        if gateway.backends.iter().all(|backend| backend.name != name) {
            let settled = gateway.backends.iter_mut().enumerate().filter(|(_, backend)| backend.work.is_none());
            let Some((_, backend)) = settled.min_by_key(|(slot, backend)| (requests(*slot) > 0, backend.used)) else {
                gateway.unplaced.push_back(index);
                return Ok(());
            };
            backend.name = name;
            backend.work = Some(Work::Finishing);
        }
        let replicas = gateway.backends.iter_mut().enumerate().filter(|(_, backend)| backend.name == name);
        let (slot, backend) = replicas.min_by_key(|(slot, _)| requests(*slot)).expect("a node has the model");
        backend.used = self.now;
        if backend.work.is_none() {
            return self.send_to_engine(index, slot);
        }
        backend.held.push(index);
        if !std::mem::replace(&mut gateway.is_ticking, true) {
            self.push(self.now, Event::Gateway);
        }
        Ok(())
    }

    pub(super) fn tick_gateway(&mut self) -> Result<(), Problem> {
        for slot in 0..self.nodes.len() {
            let backend = &mut self.gateway.backends[slot];
            let paths = &self.config.paths;
            match backend.work {
                Some(Work::Finishing) if self.nodes[slot].requests.is_empty() => {
                    backend.work = Some(Work::Swapping { end: self.now + paths.unload + paths.load });
                }
                Some(Work::Swapping { end }) if end <= self.now => {
                    backend.work = None;
                    let name = backend.name;
                    let held = std::mem::take(&mut backend.held);
                    self.replace_instance(slot, Some(name), Default::default());
                    held.into_iter().try_for_each(|index| self.send_to_engine(index, slot))?;
                }
                _ => {}
            }
        }
        std::mem::take(&mut self.gateway.unplaced).into_iter().try_for_each(|index| self.through_gateway(index))?;
        self.gateway.is_ticking = self.gateway.backends.iter().any(|backend| backend.work.is_some());
        if self.gateway.is_ticking {
            self.push(self.now + TICK, Event::Gateway);
        }
        Ok(())
    }
}
