//! The least device time that a workload needs: with an infinite cache, free exchanges and perfect balance.

use std::collections::BTreeSet;

use super::config::Config;
use super::oracle::prefixes;

/// The work of each job that no cache can save.
pub struct Ceiling<'a> {
    config: &'a Config,
    /// For each job, the leading prompt tokens that an earlier job has too.
    repeated: Vec<u32>,
}

impl<'a> Ceiling<'a> {
    pub fn of(config: &'a Config) -> Self {
        let mut seen = BTreeSet::new();
        let repeated = config.jobs.iter().map(|job| {
            let known = prefixes(job).into_iter().filter(|prefix| !seen.insert(*prefix)).count() as u32;
            // The last prompt token is always computed.
            (known * job.shared_tokens).min(job.prompt - 1)
        });
        Self { config, repeated: repeated.collect() }
    }

    /// The device time in ns for the first `tokens` tokens of job `index`.
    pub fn work_ns(&self, index: usize, tokens: u32) -> f64 {
        let cost = self.config.hardware().0;
        let prompt = self.config.jobs[index].prompt;
        (cost.work_ns(prompt, tokens) - cost.work_ns(prompt, self.repeated[index])).max(0.0)
    }

    pub fn mean_work_ns(&self) -> f64 {
        let jobs = self.config.jobs.iter().enumerate();
        // The last output token needs no KV.
        let total: f64 = jobs.map(|(index, job)| self.work_ns(index, job.prompt.saturating_add(job.output) - 1)).sum();
        total / self.repeated.len() as f64
    }

    /// The highest request rate; 0 if the jobs need no device time.
    pub fn requests_s(&self) -> f64 {
        let rate = self.config.hardware().1 as f64 * 1e9 / self.mean_work_ns();
        if rate.is_finite() { rate } else { 0.0 }
    }

    /// That rate as a multiple of the jobs' own; 0 if they all arrive at once.
    pub fn speed(&self) -> f64 {
        let span = self.config.jobs.last().map_or(0.0, |job| job.at.as_secs_f64());
        self.requests_s() * span / self.repeated.len().max(1) as f64
    }

    /// The fraction of all prompt tokens that a cache can supply.
    pub fn cached_share(&self) -> f64 {
        let prompts: f64 = self.config.jobs.iter().map(|job| f64::from(job.prompt)).sum();
        self.repeated.iter().copied().map(f64::from).sum::<f64>() / prompts.max(1.0)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use distkv_workload::Job;

    use super::super::cost::CostModel;
    use super::*;

    #[test]
    fn only_the_first_use_of_a_prefix_is_computed() {
        let job = |second, shared: &[u64]| Job {
            at: Duration::from_secs(second),
            prompt: 100 * shared.len() as u32,
            output: 1,
            shared: shared.into(),
            shared_tokens: 100,
            ..Job::default()
        };
        let mut setup = Config::small(1).setup;
        setup.cost = CostModel { row_ns: 1e6, pair_ns: 0.0, ..CostModel::small(8) };
        let config = Config::new(1, 2, setup, vec![job(0, &[1, 2]), job(1, &[1, 2, 3]), job(4, &[4, 2, 3])]);
        let ceiling = Ceiling::of(&config);
        assert_eq!(ceiling.cached_share(), 200.0 / 800.0);
        assert_eq!((ceiling.requests_s(), ceiling.speed()), (10.0, 10.0 * 4.0 / 3.0));
    }
}
