//! How the baselines assign requests to instances.

use distkv_error::Problem;
use distkv_kv::name::BlockName;

use super::{Node, World};
use crate::network::Slot;
use crate::router::{Policy, Worker};

/// The output tokens for which the central queue leaves memory, as the cluster's own routing does.
const HEADROOM_TOKENS: u32 = 128;

impl World {
    /// The nodes that pass a health check.
    pub(super) fn responsive(&self) -> impl Iterator<Item = Slot> + '_ {
        (0..self.config.instances).filter(|&slot| {
            let Node { instance, paused, path, .. } = &self.nodes[slot];
            instance.is_some() && paused.is_none() && path.as_ref().is_none_or(|path| !path.lifecycle.is_draining())
        })
    }

    pub(super) fn next_round_robin(&mut self, model: usize) -> Option<Slot> {
        let engines = self.responsive().filter(|slot| self.config.slots_of(model).any(|engine| engine == *slot));
        let next = self.next_ingress.get(&model).copied().unwrap_or(0);
        let slot = engines.min_by_key(|&slot| (slot < next, slot))?;
        self.next_ingress.insert(model, slot + 1);
        Some(slot)
    }

    pub(super) fn least_loaded(&self) -> Option<Slot> {
        self.least_loaded_of(self.responsive())
    }

    fn least_loaded_of(&self, slots: impl Iterator<Item = Slot>) -> Option<Slot> {
        let tokens =
            |index: &usize| u64::from(self.config.jobs[*index].prompt) + u64::from(self.config.jobs[*index].output);
        slots.min_by_key(|&slot| self.nodes[slot].requests.values().map(tokens).sum::<u64>())
    }

    /// Gives the oldest requests to instances that can start them at once. Of several, it takes the least loaded.
    pub(super) fn feed_from_central_queue(&mut self) -> Result<(), Problem> {
        while let Some(&index) = self.central.front()
            && let Some(slot) = self.least_loaded_of(self.responsive().filter(|slot| self.can_start(*slot, index)))
        {
            self.central.pop_front();
            self.send_to_engine(index, slot)?;
        }
        Ok(())
    }

    /// True if the instance has the memory and a place in its batch, and its prefill is about to run out.
    fn can_start(&self, slot: Slot, index: usize) -> bool {
        let node = &self.nodes[slot];
        let setup = &self.config.setup;
        let Some(it) = node.instance.as_ref().filter(|_| !node.requests.is_empty()) else { return true };
        let blocks = |index: &usize| {
            let job = &self.config.jobs[*index];
            (job.prompt + job.output.min(HEADROOM_TOKENS)).div_ceil(setup.cost.block_tokens)
        };
        let load = it.load();
        node.requests.len() < setup.schedule.max_sequences
            && it.steps.iteration.backlog().prefill_rows <= 2 * setup.schedule.chunk_rows as u64
            && node
                .requests
                .values()
                .rev()
                .take((load.waiting + load.queued) as usize)
                .chain([&index])
                .map(blocks)
                .sum::<u32>()
                <= load.free
    }

    pub(super) fn through_router(&mut self, policy: Policy, index: usize, names: &[BlockName]) -> Option<Slot> {
        // Rotating the order spreads ties, and with them new conversations, over all instances.
        let first = self.next_round_robin(0)?;
        let mut slots: Vec<_> = self.responsive().collect();
        slots.sort_by_key(|&slot| (slot < first, slot));
        let workers: Vec<_> = slots.iter().filter_map(|&slot| self.worker(slot, names)).collect();
        let prompt = self.config.jobs[index].prompt;
        let cost = &self.config.setup.cost;
        let chosen = policy.choose(prompt, f64::from(prompt) * 1e9 / cost.work_ns(prompt, prompt), &workers)?;
        let request = &mut self.clients.requests[index];
        request.unshared = prompt - workers[chosen].active_match;
        request.uncached = prompt - workers[chosen].total_match;
        Some(slots[chosen])
    }

    fn worker(&self, slot: Slot, names: &[BlockName]) -> Option<Worker> {
        let node = &self.nodes[slot];
        let it = self.nodes[slot].instance.as_ref()?;
        let requests = || node.requests.values().map(|index| &self.clients.requests[*index]);
        let common = |theirs: &[BlockName]| names.iter().zip(theirs).take_while(|(a, b)| a == b).count();
        let in_flight = requests().filter_map(|request| request.expected.as_ref());
        let active = in_flight.map(|(_, chain)| common(chain.names())).max().unwrap_or(0);
        let in_pool = |name: &&BlockName| it.worker.tiers.main.cache().get(&name.hash).is_some();
        let main = active + names[active..].iter().take_while(in_pool).count();
        let tokens = |blocks: usize| blocks as u32 * self.config.setup.cost.block_tokens;
        let stats = it.steps.iteration.scheduler.stats();
        Some(Worker {
            active_match: tokens(active),
            main_match: tokens(main),
            total_match: tokens(main + it.worker.driver.cached_prefix(&names[main..])),
            requests: node.requests.len(),
            active: requests().map(|request| u64::from(request.unshared)).sum(),
            prefill: requests().filter(|it| it.first_token.is_none()).map(|it| u64::from(it.uncached)).sum(),
            waiting: stats.waiting,
            free: it.worker.tiers.main.obtainable().saturating_sub(stats.promised) as f64
                / f64::from(it.worker.tiers.main.blocks()),
        })
    }
}
