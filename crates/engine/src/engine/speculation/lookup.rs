//! Proposals without weights: a sequence is expected to continue as it did after the longest earlier occurrence of its
//! end.

use std::collections::HashMap;

use distkv_schedule::ngrams::{NGRAM, NOWHERE};
use distkv_schedule::tokens::SequenceTokens;

/// Earlier occurrences that are compared, newest first.
const CANDIDATES: usize = 16;
/// A match of this many tokens is kept for as long as it goes on.
pub(super) const LONG_MATCH: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Match {
    /// The position after the earlier occurrence.
    next: usize,
    length: usize,
}

/// Continues the [index](distkv_schedule::ngrams) of a prompt, which sequences share, over the generated tokens.
#[derive(Default)]
pub(super) struct Lookup {
    /// The last position of each bucket that has one beyond the prompt.
    newest: HashMap<usize, u32>,
    /// For each position beyond the prompt, the previous one in its bucket.
    previous: Vec<u32>,
    found: Option<Match>,
}

impl Lookup {
    /// Takes in the first `known` of the `tokens`, which include the prompt.
    pub fn new(tokens: &SequenceTokens, known: usize) -> Self {
        let mut lookup = Self::default();
        (tokens.prompt.len()..known).for_each(|_| lookup.insert_next(tokens));
        lookup.search(tokens);
        lookup
    }

    /// Takes in the new ones of the first `known` tokens. For each that was predicted, calls `judge` with the length of the
    /// match and whether the prediction was right.
    pub fn extend(&mut self, tokens: &SequenceTokens, known: usize, mut judge: impl FnMut(usize, bool)) {
        for position in self.end(tokens)..known {
            self.found = self.found.and_then(|Match { next, length }| {
                let is_right = tokens[next] == tokens[position];
                judge(length, is_right);
                is_right.then_some(Match { next: next + 1, length: length + 1 })
            });
            self.insert_next(tokens);
            self.search(tokens);
        }
    }

    /// The tokens that are expected after the known ones, each with the length of the match before it. A match that runs
    /// into the end repeats.
    pub fn predict<'a>(&self, tokens: &'a SequenceTokens) -> impl Iterator<Item = (u32, usize)> + use<'a> {
        let end = self.end(tokens);
        self.found
            .into_iter()
            .flat_map(move |Match { next, length }| (next..end).cycle().map(|at| tokens[at]).zip(length..))
    }

    /// The number of known tokens.
    fn end(&self, tokens: &SequenceTokens) -> usize {
        tokens.prompt.len() + self.previous.len()
    }

    fn insert_next(&mut self, tokens: &SequenceTokens) {
        let index = tokens.prompt.ngrams();
        let end = self.end(tokens) + 1;
        let Some(start) = end.checked_sub(NGRAM) else { return self.previous.push(NOWHERE) };
        let bucket = index.bucket((start..end).map(|at| tokens[at]));
        self.previous.push(self.newest.insert(bucket, end as u32).unwrap_or_else(|| index.newest(bucket)));
    }

    fn search(&mut self, tokens: &SequenceTokens) {
        let index = tokens.prompt.ngrams();
        let end = self.end(tokens);
        let mut next = end;
        for _ in 0..CANDIDATES {
            let known = self.found.map_or(NGRAM - 1, |found| found.length);
            next = index.previous(next).unwrap_or_else(|| self.previous[next - tokens.prompt.len() - 1]) as usize;
            if next == NOWHERE as usize || known >= LONG_MATCH {
                return;
            }
            let length =
                (1..=next.min(LONG_MATCH)).take_while(|back| tokens[next - back] == tokens[end - back]).count();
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

    fn sequence(tokens: &[u32], prompt: usize) -> SequenceTokens {
        SequenceTokens { prompt: tokens[..prompt].to_vec().into(), generated: tokens[prompt..].into() }
    }

    /// The prediction must be the same wherever the prompt ends.
    fn predicted(tokens: &[u32], count: usize) -> Vec<u32> {
        let predict = |prompt| {
            let tokens = sequence(tokens, prompt);
            Vec::from_iter(Lookup::new(&tokens, tokens.len()).predict(&tokens).take(count).map(|(token, _)| token))
        };
        assert!((1..tokens.len()).all(|prompt| predict(prompt) == predict(tokens.len())));
        predict(tokens.len())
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
        let tokens = sequence(&tokens, 50);
        let mut verdicts = Vec::new();
        Lookup::new(&tokens, 50).extend(&tokens, tokens.len(), |_, is_right| verdicts.push(is_right));
        assert_eq!(verdicts, [&[true; 17][..], &[false], &[true; 26]].concat());
    }

    proptest! {
        #[test]
        fn a_prediction_follows_a_true_match(tokens in prop::collection::vec(0u32..3, 1..200), split in 0usize..200) {
            let sequence = sequence(&tokens, split.min(tokens.len()));
            let mut lookup = Lookup::new(&sequence, sequence.prompt.len());
            lookup.extend(&sequence, tokens.len(), |_, _| {});
            let Some(Match { next, length }) = lookup.found else { return Ok(()) };
            prop_assert!(next < tokens.len() && length >= NGRAM);
            prop_assert_eq!(&tokens[next - length..next], &tokens[tokens.len() - length..]);
        }
    }
}
