//! Proposals without weights: a sequence is expected to continue as it did after the longest earlier occurrence of its
//! end.

/// Tokens that must match, and by which positions are hashed.
const NGRAM: usize = 3;
/// Earlier occurrences that are compared, newest first.
const CANDIDATES: usize = 16;
/// A match of this many tokens is kept for as long as it goes on.
pub(super) const LONG_MATCH: usize = 32;
const MIN_BUCKETS: usize = 4096;
const NONE: u32 = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Match {
    /// The position after the earlier occurrence.
    next: usize,
    length: usize,
}

/// A hash table with chaining over the n-grams of one sequence, each named by the position after it.
pub(super) struct Lookup {
    newest: Vec<u32>,
    /// For each position, the previous one in its bucket.
    previous: Vec<u32>,
    found: Option<Match>,
}

impl Lookup {
    pub fn new(tokens: &[u32]) -> Self {
        let newest = vec![NONE; tokens.len().next_power_of_two().max(MIN_BUCKETS)];
        let mut lookup = Self { newest, previous: vec![NONE], found: None };
        (1..=tokens.len()).for_each(|end| lookup.insert(&tokens[..end]));
        lookup.search(tokens);
        lookup
    }

    /// Takes in the new `tokens` of the sequence. For each that was predicted, calls `judge` with the length of the match
    /// and whether the prediction was right.
    pub fn extend(&mut self, tokens: &[u32], mut judge: impl FnMut(usize, bool)) {
        for end in self.previous.len()..=tokens.len() {
            self.found = self.found.and_then(|Match { next, length }| {
                let is_right = tokens[next] == tokens[end - 1];
                judge(length, is_right);
                is_right.then_some(Match { next: next + 1, length: length + 1 })
            });
            self.insert(&tokens[..end]);
            self.search(&tokens[..end]);
        }
    }

    /// The tokens that are expected after `tokens`, each with the length of the match before it. A match that runs into
    /// the end repeats.
    pub fn predict<'a>(&self, tokens: &'a [u32]) -> impl Iterator<Item = (u32, usize)> + use<'a> {
        self.found.into_iter().flat_map(|Match { next, length }| tokens[next..].iter().copied().cycle().zip(length..))
    }

    fn insert(&mut self, tokens: &[u32]) {
        let Some(ngram) = tokens.last_chunk::<NGRAM>() else { return self.previous.push(NONE) };
        let hash =
            ngram.iter().fold(0u64, |hash, &token| (hash ^ u64::from(token)).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let bucket = (hash >> (u64::BITS - self.newest.len().ilog2())) as usize;
        self.previous.push(std::mem::replace(&mut self.newest[bucket], tokens.len() as u32));
    }

    fn search(&mut self, tokens: &[u32]) {
        let mut next = tokens.len();
        for _ in 0..CANDIDATES {
            let known = self.found.map_or(NGRAM - 1, |found| found.length);
            next = self.previous[next] as usize;
            if next == NONE as usize || known >= LONG_MATCH {
                return;
            }
            let pairs = tokens[..next].iter().rev().zip(tokens.iter().rev()).take(LONG_MATCH);
            let length = pairs.take_while(|(a, b)| a == b).count();
            if length > known {
                self.found = Some(Match { next, length });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn predicted(tokens: &[u32], count: usize) -> Vec<u32> {
        Lookup::new(tokens).predict(tokens).take(count).map(|(token, _)| token).collect()
    }

    #[test]
    fn the_longest_match_wins_and_a_loop_goes_on() {
        assert_eq!(predicted(&[9, 1, 2, 3, 4, 5, 0, 1, 2, 3, 6, 9, 1, 2, 3], 2), [4, 5]);
        assert_eq!(predicted(&[1, 2, 1, 2, 1], 5), [2, 1, 2, 1, 2]);
        assert_eq!(predicted(&[1, 2, 3, 4, 2, 3], 1), [0; 0]);
    }

    #[test]
    fn a_copy_is_followed_again_three_tokens_after_an_edit() {
        let tokens: Vec<u32> = (0..50).chain(0..20).chain([99]).chain(21..50).collect();
        let mut verdicts = Vec::new();
        Lookup::new(&tokens[..50]).extend(&tokens, |_, is_right| verdicts.push(is_right));
        assert_eq!(verdicts, [&[true; 17][..], &[false], &[true; 26]].concat());
    }

    proptest! {
        #[test]
        fn a_prediction_follows_a_true_match(tokens in prop::collection::vec(0u32..3, 1..200), split in 0usize..200) {
            let mut lookup = Lookup::new(&tokens[..split.min(tokens.len())]);
            lookup.extend(&tokens, |_, _| {});
            let Some(Match { next, length }) = lookup.found else { return Ok(()) };
            prop_assert!(next < tokens.len() && length >= NGRAM);
            prop_assert_eq!(&tokens[next - length..next], &tokens[tokens.len() - length..]);
        }
    }
}
