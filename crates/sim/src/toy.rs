//! Hash-based toy attention that lets the simulator verify every output token exactly.
//!
//! A token's KV is a hash of the token, its position and the sum of all preceding KV. A partial is the sum over some
//! blocks, so partials merge in any order, like real ones. The next token is a hash of the sum over all positions. Any
//! missing, stale, duplicated or foreign block therefore changes every later token, and KV computed from an incomplete
//! context is itself wrong, as in a multi-layer model. The sum starts at the request's tenant, so a block of another
//! tenant is wrong too.

use std::sync::Arc;

use distkv_kv::error::MemoryError;
use distkv_kv::pool::{DeviceMemory, KvPool};
use distkv_kv::rblock::{KvRun, KvShape};
use distkv_workload::{VOCAB, mix};

/// A fast deterministic hasher for the event log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Digest(u64);

impl std::hash::Hasher for Digest {
    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        words.iter().for_each(|word| self.write_u64(u64::from_le_bytes(*word)));
        self.write_u64(rest.iter().fold(1, |word, byte| word << 8 | u64::from(*byte)));
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0 ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }

    fn finish(&self) -> u64 {
        mix(self.0, 0)
    }
}

/// The KV of `token` at `position`, where `before` is the sum of all preceding KV.
pub fn kv(token: u32, position: u32, before: u64) -> u64 {
    mix(u64::from(token) << 32 | u64::from(position), before)
}

/// The next token, given the sum of all KV so far.
pub fn next(total: u64) -> u32 {
    (mix(total, 7) % u64::from(VOCAB)) as u32
}

/// The logprob of `token`, given the sum of all KV before it.
pub fn logprob(total: u64, token: u32) -> u32 {
    mix(total, token.into()) as u32
}

/// The logprobs that a single fault-free instance gives the tokens of `prompt` after the first.
pub fn prompt_logprobs(tenant: u64, prompt: &[u32]) -> Vec<u32> {
    let mut total = tenant;
    let step = |(&[token, next], position): (&[u32; 2], u32)| {
        total = advance(total, position, &[token]);
        logprob(total, next)
    };
    prompt.array_windows().zip(0..).map(step).collect()
}

/// Adds the KV of `tokens`, which start at `position`, to the sum of all preceding KV.
pub fn advance(total: u64, position: u32, tokens: &[u32]) -> u64 {
    tokens.iter().zip(position..).fold(total, |total, (token, at)| total.wrapping_add(kv(*token, at, total)))
}

/// The `count` tokens that follow a context of `len` tokens whose KV sums to `total`.
pub fn generate(mut total: u64, len: u32, count: u32) -> Vec<u32> {
    let step = |position| {
        let token = next(total);
        total = advance(total, position, &[token]);
        token
    };
    (len..len + count).map(step).collect()
}

/// The `count` output tokens that a single fault-free instance generates for `prompt`.
pub fn reference(tenant: u64, prompt: &[u32], count: u32) -> Vec<u32> {
    generate(advance(tenant, 0, prompt), prompt.len() as u32, count)
}

/// A pool of a real model's size without any bytes; its toy KV is in a [`Memory`].
pub fn pool(shape: KvShape, blocks: u32) -> Arc<KvPool> {
    struct Unbacked(usize);
    impl DeviceMemory for Unbacked {
        fn address(&self) -> u64 {
            0
        }
        fn len(&self) -> usize {
            self.0
        }
        fn read(&self, _: usize, _: &mut [u8]) -> Result<(), MemoryError> {
            Err(MemoryError::Unsupported("a simulated pool has no bytes"))
        }
        fn write(&self, _: usize, _: &[u8]) -> Result<(), MemoryError> {
            Err(MemoryError::Unsupported("a simulated pool has no bytes"))
        }
    }
    Arc::new(KvPool::on_device(shape, Arc::new(Unbacked(shape.block_bytes().saturating_mul(blocks as usize)))))
}

/// The KV values of one rBlock. Copies share their storage until one of them is written.
#[derive(Clone, Debug, Default)]
pub struct Block {
    values: Arc<[u64]>,
    sum: u64,
    /// The tenant whose request computed the block. A helper, which has no request, reads it from its context.
    pub tenant: u64,
}

impl std::hash::Hash for Block {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        state.write_u64(self.sum);
    }
}

impl Block {
    pub fn tokens(&self) -> usize {
        self.values.len()
    }

    pub fn sum(&self) -> u64 {
        self.sum
    }
}

/// The KV values of a pool, by physical block.
pub struct Memory {
    block_tokens: usize,
    blocks: Vec<Block>,
}

impl Memory {
    pub fn new(blocks: u32, block_tokens: u32) -> Self {
        let zeros = Block { values: vec![0; block_tokens as usize].into(), ..Block::default() };
        Self { block_tokens: block_tokens as usize, blocks: vec![zeros; blocks as usize] }
    }

    /// Writes the KV of consecutive tokens.
    pub fn write(&mut self, block: u32, offset: u32, values: &[u64]) {
        let block = &mut self.blocks[block as usize];
        for (slot, value) in Arc::make_mut(&mut block.values)[offset as usize..][..values.len()].iter_mut().zip(values)
        {
            block.sum = block.sum.wrapping_sub(*slot).wrapping_add(*value);
            *slot = *value;
        }
    }

    pub fn block_tokens(&self) -> usize {
        self.block_tokens
    }

    pub fn values(&self, block: u32) -> &[u64] {
        &self.blocks[block as usize].values
    }

    pub fn set_tenant(&mut self, block: u32, tenant: u64) {
        self.blocks[block as usize].tenant = tenant;
    }

    /// Copies a block out.
    pub fn block(&self, block: u32) -> Block {
        self.blocks[block as usize].clone()
    }

    /// Overwrites a block. A block index outside the pool, or a block of another size, is ignored.
    pub fn fill(&mut self, block: u32, values: &Block) {
        if let Some(block) = self.blocks.get_mut(block as usize).filter(|_| values.tokens() == self.block_tokens) {
            block.clone_from(values);
        }
    }

    /// Computes the partial attention result over the KV ranges `runs` for the queries at positions `start..end`.
    pub fn attend(&self, runs: impl IntoIterator<Item = KvRun>, start: u32, end: u32) -> Partial {
        let mut partial = Partial::default();
        for run in runs {
            let block = &self.blocks[run.block as usize];
            partial.keys += u64::from(run.tokens);
            if run.position + run.tokens <= start && run.tokens as usize == self.block_tokens {
                partial.before = partial.before.wrapping_add(block.sum);
                continue;
            }
            let values = &block.values[..run.tokens as usize];
            let (before, rest) = values.split_at(start.saturating_sub(run.position).min(run.tokens) as usize);
            partial.before = before.iter().fold(partial.before, |sum, value| sum.wrapping_add(*value));
            partial.within.extend((start.max(run.position)..end).zip(rest.iter().copied()));
        }
        partial
    }
}

/// A toy attention result over some blocks, for query rows at consecutive positions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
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
            memory.write(place[position as usize / 16], position % 16, &[value]);
            total = total.wrapping_add(value);
        }
        let run = |i: usize, tokens| KvRun { block: place[i], position: i as u32 * 16, tokens };
        let mut whole = memory.attend([run(2, 5)], 37, 38);
        whole.merge(&memory.attend([run(0, 16), run(1, 16)], 37, 38));
        assert_eq!((whole.before, whole.keys), (total, 37));
        assert_eq!(next(whole.before), reference(0, &prompt, 1)[0]);
        let other = memory.attend([run(0, 16), run(0, 16), run(2, 5)], 37, 38);
        assert_ne!(other.before, total, "a duplicated and a missing block must change the sum");
        let causal = memory.attend([run(1, 16)], 20, 24);
        assert_eq!(causal.within.iter().map(|(p, _)| *p).collect::<Vec<_>>(), [20, 21, 22, 23]);
    }

    #[test]
    fn reference_output_is_consistent_with_a_longer_prompt() {
        let prompt = [3, 1, 4, 1, 5];
        let output = reference(0, &prompt, 10);
        let longer: Vec<u32> = prompt.iter().chain(&output[..4]).copied().collect();
        assert_eq!(reference(0, &longer, 6), output[4..]);
        assert_ne!(reference(1, &prompt, 10), output, "tenants must differ");
    }
}
