//! The fake model's speculative decoding.

use rand::RngExt;

use super::{World, answer};
use crate::batch::BatchItem;
use crate::interface::Event;
use crate::sequence::Sequence;

impl World {
    pub(super) fn propose(&mut self) {
        let decoding = self.scheduler.admitted().iter().filter(|s| self.speculates && s.is_decoding());
        let known = |s: &Sequence| match self.chosen.iter().find(|(seq, _)| *seq == s.id) {
            Some(&(_, token)) => (s.id, [&*s.tokens.range(0..s.tokens.len() - 1), &[token]].concat()),
            None => (s.id, s.tokens.to_vec()),
        };
        for (seq, mut tokens) in decoding.map(known).collect::<Vec<_>>() {
            let first = tokens.len();
            for _ in 0..self.rng.random_range(0..6) {
                tokens.push(answer(&tokens) + u32::from(self.rng.random_bool(0.2)));
            }
            self.scheduler.handle(Event::Proposal(seq, tokens.split_off(first)));
        }
    }

    /// Samples from the rows of an item with a proposal. Returns true if its sequence has ended.
    pub(super) fn verify(&mut self, item: &BatchItem) -> bool {
        let s = self.scheduler.get(item.seq).unwrap();
        let mut tokens = s.tokens.to_vec();
        let limit = s.params.limit;
        assert!(tokens.len() == item.end() && item.logits.len() == item.rows.len());
        tokens.push(answer(&tokens));
        let accepted = item.proposal.iter().take_while(|&proposed| {
            tokens.last() == Some(proposed) && {
                tokens.push(answer(&tokens));
                true
            }
        });
        let accepted = accepted.count();
        self.verified = [self.verified[0] + accepted, self.verified[1] + item.proposal.len() - accepted];
        assert!(tokens.len() <= limit, "a row was computed beyond the limit");
        // The last token ends the sequence instead of being appended.
        self.scheduler.accept(item, &tokens[item.end()..tokens.len().min(limit - 1)], tokens.len() == limit);
        tokens.len() == limit
    }
}
