//! Hash-based toy attention that lets the simulator verify every output token exactly.
//!
//! A token's KV is a hash of the token, its position and the sum of all preceding KV. A partial is the sum over some
//! blocks, so partials merge in any order, like real ones. The next token is a hash of the sum over all positions. Any
//! missing, stale, duplicated or foreign block therefore changes every later token, and KV computed from an incomplete
//! context is itself wrong, as in a multi-layer model.

use crate::kv::rblock::KvRun;

pub const VOCAB: u32 = 50_000;

/// Hashes two 64-bit values with two rounds of the SplitMix64 finalizer.
pub fn mix(a: u64, b: u64) -> u64 {
    let step = |mut x: u64| {
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    };
    step(step(a.wrapping_add(0x9e37_79b9_7f4a_7c15)) ^ b.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// The KV of `token` at `position`, where `before` is the sum of all preceding KV.
pub fn kv(token: u32, position: u32, before: u64) -> u64 {
    mix(u64::from(token) << 32 | u64::from(position), before)
}

/// The next token, given the sum of all KV so far.
pub fn next(total: u64) -> u32 {
    (mix(total, 7) % u64::from(VOCAB)) as u32
}

/// The `count` output tokens that a single fault-free instance generates for `prompt`.
pub fn reference(prompt: &[u32], count: usize) -> Vec<u32> {
    let mut total = 0u64;
    let mut output = Vec::with_capacity(count);
    for position in 0.. {
        let token = match prompt.get(position) {
            Some(token) => *token,
            None => {
                output.push(next(total));
                if output.len() == count {
                    break;
                }
                output[position - prompt.len()]
            }
        };
        total = total.wrapping_add(kv(token, position as u32, total));
    }
    output
}

/// The KV values of a pool, by physical block.
pub struct Memory {
    block_tokens: usize,
    values: Vec<u64>,
    /// Sum of each block's values, so that attending to a full block is one addition.
    sums: Vec<u64>,
}

impl Memory {
    pub fn new(blocks: u32, block_tokens: u32) -> Self {
        let tokens = blocks as usize * block_tokens as usize;
        Self { block_tokens: block_tokens as usize, values: vec![0; tokens], sums: vec![0; blocks as usize] }
    }

    /// Writes one token's KV.
    pub fn set(&mut self, block: u32, offset: u32, value: u64) {
        let slot = &mut self.values[block as usize * self.block_tokens + offset as usize];
        let sum = &mut self.sums[block as usize];
        *sum = sum.wrapping_sub(*slot).wrapping_add(value);
        *slot = value;
    }

    /// Copies out a block's values.
    pub fn block(&self, block: u32) -> Vec<u64> {
        let start = block as usize * self.block_tokens;
        self.values[start..start + self.block_tokens].to_vec()
    }

    /// Overwrites a block's values. A block index outside the pool is ignored.
    pub fn fill(&mut self, block: u32, values: &[u64]) {
        if (block as usize) < self.sums.len() {
            for (offset, value) in values.iter().take(self.block_tokens).enumerate() {
                self.set(block, offset as u32, *value);
            }
        }
    }

    /// Computes the partial attention result over the KV ranges `runs` for the queries at positions `start..end`.
    pub fn attend(&self, runs: impl IntoIterator<Item = KvRun>, start: u32, end: u32) -> Partial {
        let mut partial = Partial::default();
        for run in runs {
            partial.keys += u64::from(run.tokens);
            if run.position + run.tokens <= start && run.tokens as usize == self.block_tokens {
                partial.before = partial.before.wrapping_add(self.sums[run.block as usize]);
                continue;
            }
            let first = run.block as usize * self.block_tokens;
            for (value, position) in self.values[first..first + run.tokens as usize].iter().zip(run.position..) {
                if position < start {
                    partial.before = partial.before.wrapping_add(*value);
                } else if position < end {
                    partial.within.push((position, *value));
                }
            }
        }
        partial
    }
}

/// A toy attention result over some blocks, for query rows at consecutive positions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Partial {
    /// Sum of the KV at positions before the first query token.
    pub before: u64,
    /// `(position, KV)` at the query tokens' own positions, which causal masking hides from earlier queries.
    pub within: Vec<(u32, u64)>,
    /// Total number of keys.
    pub keys: u64,
}

impl Partial {
    pub fn merge(&mut self, other: &Self) {
        self.before = self.before.wrapping_add(other.before);
        self.within.extend_from_slice(&other.within);
        self.keys += other.keys;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partials_merge_in_any_order() {
        let prompt: Vec<u32> = (0..37).map(|i| i * 31 % 1000).collect();
        let mut memory = Memory::new(8, 16);
        let place = [5u32, 2, 7];
        let mut total = 0u64;
        for (token, position) in prompt.iter().zip(0u32..) {
            let value = kv(*token, position, total);
            memory.set(place[position as usize / 16], position % 16, value);
            total = total.wrapping_add(value);
        }
        let run = |i: usize, tokens| KvRun { block: place[i], position: i as u32 * 16, tokens };
        let mut whole = memory.attend([run(2, 5)], 37, 38);
        whole.merge(&memory.attend([run(0, 16), run(1, 16)], 37, 38));
        assert_eq!((whole.before, whole.keys), (total, 37));
        assert_eq!(next(whole.before), reference(&prompt, 1)[0]);
        let other = memory.attend([run(0, 16), run(0, 16), run(2, 5)], 37, 38);
        assert_ne!(other.before, total, "a duplicated and a missing block must change the sum");
        let causal = memory.attend([run(1, 16)], 20, 24);
        assert_eq!(causal.within.iter().map(|(p, _)| *p).collect::<Vec<_>>(), [20, 21, 22, 23]);
    }

    #[test]
    fn reference_output_is_consistent_with_a_longer_prompt() {
        let prompt = [3, 1, 4, 1, 5];
        let output = reference(&prompt, 10);
        let longer: Vec<u32> = prompt.iter().chain(&output[..4]).copied().collect();
        assert_eq!(reference(&longer, 6), output[4..]);
    }
}
