//! Draws what the nodes of a seed meet in front of their engines: request paths, swaps, sleep, drains and updates.

use std::time::Duration;

use distkv_workload::Synthetic;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::config::{Config, Ingress, Paths, Setup, Training};
use super::fault::{Fault, Timed, Update};
use super::world::RECOVERY;

/// A time in ms from 1 to `most`, of which short ones are the more likely.
fn ms(rng: &mut ChaCha8Rng, most: f64) -> u64 {
    most.powf(rng.random()) as u64
}

impl Config {
    /// Lets any node be the ingress, and adds some of: short queues, slow clients, other weights under the same name, and
    /// nodes that swap, whose loads may fail or hang, and which may keep several models resident. It also [adds](Self::add_lifecycles) sleep, drains and updates.
    pub(crate) fn with_small_paths(mut self) -> Self {
        let rng = &mut ChaCha8Rng::seed_from_u64(self.seed ^ 0x9a75);
        let engines = self.engines();
        let swapping = if rng.random_bool(0.6) { rng.random_range(1..=engines) } else { 0 };
        self.paths = Paths {
            ingress: if rng.random_bool(0.3) { Ingress::First } else { Ingress::Any },
            max_waiting: if rng.random_bool(0.3) { rng.random_range(1..=4) } else { usize::MAX },
            has_slow_clients: rng.random_bool(0.6),
            names: if swapping > 0 { rng.random_range(1..=3) } else { 1 },
            swapping,
            load: Duration::from_millis(rng.random_range(50..1500)),
            odd_node: rng.random_bool(0.5).then(|| rng.random_range(0..engines)),
            unload: Duration::from_millis(50),
            ..Paths::default()
        };
        let has_one_stage = (0..self.instances).all(|slot| self.stages_of(slot) == 1);
        if swapping > 0 && has_one_stage && self.seed.is_multiple_of(2) {
            self = self.with_small_groups();
        }
        let names = self.paths.names;
        self.name_jobs(|index| index % names);
        for index in Vec::from_iter((0..self.jobs.len()).filter(|index| self.is_encoded(*index))) {
            self.jobs[index].output = 0;
        }
        for _ in 0..if swapping > 0 && !self.faults.is_empty() { 3 } else { 0 } {
            let node = rng.random_range(0..swapping);
            let ms = rng.random_range(500..15_000);
            let fault =
                if rng.random_bool(0.5) { Fault::FailLoads { node, ms } } else { Fault::HangLoads { node, ms } };
            self.faults.push(Timed { at_ms: rng.random_range(0..20_000), fault });
        }
        self.add_lifecycles();
        self.faults.sort_by_key(|timed| timed.at_ms);
        self
    }

    /// Adds some of: sleep, files that hang, drains and a trainer. A seed without faults gets only those under which the
    /// cluster's memory stays the same.
    fn add_lifecycles(&mut self) {
        let rng = &mut ChaCha8Rng::seed_from_u64(self.seed ^ 0x11fe);
        let swapping = self.paths.swapping;
        let names = self.paths.names;
        let has_faults = !self.faults.is_empty();
        let span = self.jobs.last().map_or(0, |job| job.at.as_millis() as u64).max(2000);
        let mut faults = Vec::new();
        for _ in 0..if swapping > 0 { rng.random_range(0..=3) } else { 0 } {
            let node = rng.random_range(0..swapping);
            let name = rng.random_range(0..names);
            let ms = rng.random_range(100..15_000);
            faults.push(if names == 1 || rng.random_bool(0.6) {
                Fault::Sleep { node, ms }
            } else {
                Fault::HangFiles { node, name, ms }
            });
        }
        for _ in 0..if has_faults { rng.random_range(0..=2) } else { 0 } {
            faults.push(Fault::Drain { node: rng.random_range(0..self.instances), back_ms: ms(rng, 5000.0) });
        }
        if rng.random_bool(0.6) && self.paths.groups.is_none() {
            self.paths.training = Some(Training { is_orderly: !has_faults, deletes: false });
            faults.extend((0..rng.random_range(2..8)).map(|_| self.draw_update(rng)));
        }
        self.faults.extend(faults.into_iter().map(|fault| Timed { at_ms: rng.random_range(0..span), fault }));
    }

    /// As on real nodes, only a node with one model takes new weights and pauses.
    fn draw_update(&self, rng: &mut ChaCha8Rng) -> Fault {
        use Update::*;
        let changes: &[_] = if self.paths.names > 1 {
            &[Adapter]
        } else {
            &[Pause, Resume, Adapter, Adapter, Weights, Weights, Weights, Weights]
        };
        let node = rng.random_bool(0.7).then(|| rng.random_range(0..self.engines()));
        Fault::Update { node, change: *changes.choose(rng).expect("there are changes") }
    }

    /// A small cluster with few requests, whose trainer makes many updates. Faults often meet them halfway. In every second
    /// seed, some nodes swap or sleep.
    pub fn training(seed: u64) -> Self {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed ^ 0x7a19);
        let nodes = rng.random_range(2..=5);
        let is_orderly = rng.random_bool(0.75);
        let training = Some(Training { is_orderly, deletes: is_orderly && rng.random_bool(0.5) });
        let swapping = if seed % 2 == 1 { rng.random_range(1..=nodes) } else { 0 };
        let names = if swapping > 0 { rng.random_range(1..=2) } else { 1 };
        let paths = Paths {
            ingress: Ingress::Any,
            names,
            swapping,
            load: Duration::from_millis(300),
            training,
            ..Paths::default()
        };
        let setup = Setup { features: Default::default(), ..Self::small(0).setup };
        let mut config = Self { paths, every_event: false, ..Self::new(seed, nodes, setup, Vec::new()) };
        let mut at_ms = 0;
        let mut healthy_from = vec![0; nodes];
        for _ in 0..rng.random_range(4..16) {
            let update = rng.random_bool(0.8).then(|| Timed { at_ms, fault: config.draw_update(rng) });
            let called = update.as_ref().and_then(|update| update.nodes().pop()).filter(|_| rng.random_bool(0.6));
            config.faults.extend(update);
            at_ms += ms(rng, 2000.0);
            let node = called.unwrap_or_else(|| rng.random_range(0..nodes));
            let is_due =
                if is_orderly { healthy_from.iter().all(|from| *from <= at_ms) } else { healthy_from[node] <= at_ms };
            if is_due && rng.random_bool(0.5) {
                let timed = Timed { at_ms, fault: config.draw_training_fault(rng, node) };
                healthy_from[node] =
                    (timed.end() + if is_orderly { RECOVERY } else { Duration::ZERO }).as_millis() as u64;
                config.faults.push(timed);
            }
            at_ms += ms(rng, 15_000.0);
        }
        let rate = 8e3 / at_ms as f64;
        let short = (4, 12);
        config.jobs =
            Synthetic { requests: 8, rate, prompt: short, output: short, long_share: 0.0, long: short }.jobs(seed);
        config.name_jobs(|index| index % names);
        config
    }

    fn draw_training_fault(&self, rng: &mut ChaCha8Rng, node: usize) -> Fault {
        let ms = *[500, 2500, 4000, 8000, 30_000].choose(rng).expect("there are times");
        match rng.random_range(0..if self.paths.swaps(node) { 12 } else { 9 }) {
            0 | 1 => Fault::Pause { node, ms },
            2 => Fault::Deaf { node, ms },
            3 => Fault::Mute { node, ms },
            // Some outlast the time that a call may take.
            4 => Fault::Silent { node, ms: if ms == 4000 { 150_000 } else { ms } },
            5 => Fault::Crash { node, back_ms: ms },
            6 => Fault::Drain { node, back_ms: ms },
            7 => Fault::FailLoads { node, ms },
            8 => Fault::HangLoads { node, ms },
            _ => Fault::Sleep { node, ms },
        }
    }
}
