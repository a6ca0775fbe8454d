//! Where each n-gram of a prompt has occurred before, for proposals that continue an earlier passage.

/// The tokens of an n-gram.
pub const NGRAM: usize = 3;
/// No n-gram ends at this position.
pub const NOWHERE: u32 = 0;
const MIN_BUCKETS: usize = 4096;

/// A hash table with chaining over n-grams, each named by the position after it.
pub struct NgramIndex {
    newest: Vec<u32>,
    /// For each position, the previous one in its bucket.
    previous: Vec<u32>,
}

impl NgramIndex {
    pub fn new(tokens: &[u32]) -> Self {
        let newest = vec![NOWHERE; tokens.len().next_power_of_two().max(MIN_BUCKETS)];
        let mut index = Self { newest, previous: vec![NOWHERE; tokens.len() + 1] };
        for (ngram, end) in tokens.windows(NGRAM).zip(NGRAM..) {
            let bucket = index.bucket(ngram.iter().copied());
            index.previous[end] = std::mem::replace(&mut index.newest[bucket], end as u32);
        }
        index
    }

    pub fn bucket(&self, ngram: impl Iterator<Item = u32>) -> usize {
        let hash = ngram.fold(0u64, |hash, token| (hash ^ u64::from(token)).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        (hash >> (u64::BITS - self.newest.len().ilog2())) as usize
    }

    /// The last position in a bucket.
    pub fn newest(&self, bucket: usize) -> u32 {
        self.newest[bucket]
    }

    /// The position before this one in its bucket; `None` if `position` is beyond the prompt.
    pub fn previous(&self, position: usize) -> Option<u32> {
        self.previous.get(position).copied()
    }
}
