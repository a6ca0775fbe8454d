//! The baseline's cache-aware router. It knows each instance's cache exactly and without delay, and picks the longest
//! match among the instances that are not overloaded.

use std::collections::BTreeMap;
use std::time::Duration;

use super::cost::CostModel;
use super::network::Slot;
use super::oracle::prefixes;
use super::workload::Job;

/// An instance is overloaded above this multiple of the mean load, unless it can keep up with its load.
const OVERLOAD: f64 = 2.0;
/// Time constant in seconds with which assigned work stops counting as load.
const DECAY_S: f64 = 30.0;
/// A prefix of at most this many chunks that a tenth of all requests have is a system prompt. It is no reason to prefer
/// an instance, because every instance soon has it.
const COMMON_CHUNKS: usize = 32;

pub struct CacheAwareRouter {
    cost: CostModel,
    /// Per job, the length of its system prompt in tokens.
    common: Vec<u32>,
    /// Recently assigned device time per instance, in ns.
    load: Vec<f64>,
    updated: Duration,
}

impl CacheAwareRouter {
    pub fn new(jobs: &[Job], instances: usize, cost: &CostModel) -> Self {
        let starts = |job| prefixes(job).into_iter().take(COMMON_CHUNKS);
        let mut uses = BTreeMap::<u64, usize>::new();
        jobs.iter().flat_map(starts).for_each(|prefix| *uses.entry(prefix).or_default() += 1);
        let common = |job| starts(job).take_while(|prefix| uses[prefix] * 10 >= jobs.len()).count() as u32;
        let common = jobs.iter().map(|job| common(job) * job.shared_tokens).collect();
        Self { cost: cost.clone(), common, load: vec![0.0; instances], updated: Duration::ZERO }
    }

    /// Assigns job number `index`. `cached` lists each live instance with the prompt tokens that it has or is computing.
    pub fn route(&mut self, now: Duration, index: usize, job: &Job, cached: &[(Slot, u32)]) -> Option<Slot> {
        let decay = (-(now - std::mem::replace(&mut self.updated, now)).as_secs_f64() / DECAY_S).exp();
        self.load.iter_mut().for_each(|load| *load *= decay);
        let mean = cached.iter().map(|(slot, _)| self.load[*slot]).sum::<f64>() / cached.len() as f64;
        let matched = |tokens: u32| tokens.max(self.common[index]);
        let &(slot, tokens) = cached
            .iter()
            .filter(|(slot, _)| self.load[*slot] <= (OVERLOAD * mean).max(DECAY_S * 1e9))
            .min_by(|a, b| matched(b.1).cmp(&matched(a.1)).then(self.load[a.0].total_cmp(&self.load[b.0])))?;
        let CostModel { row_ns, pair_ns, key_ns, .. } = self.cost;
        let [prompt, cached, output] = [job.prompt, tokens, job.output].map(f64::from);
        let prefill = row_ns * (prompt - cached) + pair_ns * (prompt * prompt - cached * cached) / 2.0;
        self.load[slot] += prefill + output * (row_ns + key_ns * (prompt + output / 2.0));
        Some(slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_match_wins_unless_it_is_a_system_prompt_or_overloaded() {
        let job = |id| Job { prompt: 400, output: 100, shared: vec![0, id], shared_tokens: 100, ..Job::default() };
        let jobs: Vec<_> = (1..=20).map(job).collect();
        let mut router = CacheAwareRouter::new(&jobs, 3, &CostModel { row_ns: 2e7, ..CostModel::small(8) });
        let mut route = |cached: [u32; 3]| {
            router.route(Duration::ZERO, 0, &jobs[0], &(0..).zip(cached).collect::<Vec<_>>()).unwrap()
        };
        assert_eq!([route([100, 0, 0]), route([100, 0, 0]), route([100, 0, 0])], [0, 1, 2]);
        let choices: Vec<_> = (0..20).map(|_| route([0, 300, 200])).collect();
        assert!(choices[..3] == [1; 3] && choices.contains(&2) && !choices.contains(&0), "{choices:?}");
    }
}
