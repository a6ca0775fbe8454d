//! The correct output and the block names of each request. Both are computed once per shared prefix, because a trace
//! repeats most of its prompt tokens.

use std::collections::BTreeMap;

use distkv_kv::name::{BlockHash, Chain};
use distkv_workload::Job;
use distkv_workload::mix;

use super::toy;

/// The model fingerprint of all simulated instances.
pub const FINGERPRINT: &[u8] = b"toy";

#[derive(Default)]
pub struct Oracle {
    /// The sum of all KV up to the end of a shared prefix.
    totals: BTreeMap<u64, u64>,
    /// The names of the shared part of earlier prompts.
    chains: BTreeMap<u64, Chain>,
}

/// Identifies each prefix of `job` that consists of whole shared chunks, shortest first.
pub fn prefixes(job: &Job) -> Vec<u64> {
    let extend = |prefix: &mut u64, id: &u64| {
        *prefix = mix(*prefix, *id);
        Some(*prefix)
    };
    job.whole_chunks().iter().scan(mix(job.tenant, job.shared_tokens.into()), extend).collect()
}

impl Oracle {
    /// The output of a single fault-free instance without a cache. `prompt` is the job's tokens.
    pub fn output(&mut self, job: &Job, prompt: &[u32]) -> Vec<u32> {
        let prefixes = prefixes(job);
        let len = job.shared_tokens as usize;
        let known = prefixes.partition_point(|prefix| self.totals.contains_key(prefix));
        let mut total = prefixes[..known].last().map_or(job.tenant, |prefix| self.totals[prefix]);
        for (index, &prefix) in prefixes.iter().enumerate().skip(known) {
            total = toy::advance(total, (index * len) as u32, &prompt[index * len..][..len]);
            self.totals.insert(prefix, total);
        }
        let shared = prefixes.len() * len;
        toy::generate(toy::advance(total, shared as u32, &prompt[shared..]), job.prompt, job.output)
    }

    /// The names that an ingress computes for the prompt.
    pub fn names(&mut self, job: &Job, prompt: &[u32], block_tokens: u32) -> Chain {
        let prefixes = prefixes(job);
        let known = prefixes.iter().rev().find_map(|prefix| self.chains.get(prefix)).cloned();
        let mut chain =
            known.unwrap_or_else(|| Chain::new(BlockHash::root(FINGERPRINT, job.salt()), block_tokens as usize));
        if let Some(&whole) = prefixes.last() {
            chain.extend(&prompt[..prefixes.len() * job.shared_tokens as usize]);
            self.chains.insert(whole, chain.clone());
        }
        chain.extend(prompt);
        chain
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memoized_results_equal_those_computed_from_scratch() {
        let mut oracle = Oracle::default();
        let cases: [(&[u64], u32, u64); 7] = [
            (&[1, 2], 20, 0),
            (&[1, 2, 3], 27, 0),
            (&[1, 2, 3], 45, 0),
            (&[1, 4], 21, 0),
            (&[1, 2], 20, 7),
            (&[2], 9, 0),
            (&[], 9, 0),
        ];
        for (id, (shared, prompt, tenant)) in (0..).zip(cases) {
            let job = Job { prompt, output: 5, shared: shared.into(), shared_tokens: 10, tenant, ..Job::default() };
            let tokens = job.tokens(id);
            assert_eq!(oracle.output(&job, &tokens), toy::reference(tenant, &tokens, 5));
            let mut chain = Chain::new(BlockHash::root(FINGERPRINT, job.salt()), 4);
            chain.extend(&tokens);
            assert_eq!(oracle.names(&job, &tokens, 4).names(), chain.names());
        }
    }
}
