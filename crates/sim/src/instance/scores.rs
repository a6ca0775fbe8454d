//! The toy model's prompt logprobs, and the check that a client gets the right one at every position.

use distkv_error::Problem;
use distkv_schedule::batch::BatchItem;
use distkv_schedule::cooperative::wire::Score;
use distkv_schedule::sequence::Sequence;

use crate::toy;

/// The position of the item's first row of `logits`, and the logprobs of the prompt tokens that follow those rows.
pub(super) fn of_step(item: &BatchItem, sequence: &Sequence, logits: &[u64]) -> (u32, Vec<Score>) {
    let first = item.position as usize + item.rows.len() - item.logits.len();
    let next = sequence.tokens.prompt.iter().skip(first + 1);
    let score = |(&row, &token)| Score { logprob: toy::logprob(row, token), rank: 1, alternatives: Vec::new() };
    (first as u32, logits.iter().zip(next).map(score).collect())
}

/// The logprobs that a client waits for. They arrive in any order, and some again after a preemption or a loss.
pub(super) struct PromptScores {
    /// By position: the logprob of the next token on a single fault-free instance.
    expected: Vec<u32>,
    arrivals: Vec<u32>,
    /// The first position at which a wrong logprob has arrived, even if the right one has replaced it.
    wrong: Option<usize>,
}

/// The logprobs of one complete prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScoreCounts {
    pub positions: u64,
    /// Logprobs that arrived for a position that already had one.
    pub repeated: u64,
}

impl PromptScores {
    pub fn new(tenant: u64, prompt: &[u32]) -> Self {
        let expected = toy::prompt_logprobs(tenant, prompt);
        Self { arrivals: vec![0; expected.len()], expected, wrong: None }
    }

    pub fn add(&mut self, first: u32, scores: &[Score]) {
        for (position, score) in (first as usize..).zip(scores) {
            if self.expected.get(position) == Some(&score.logprob) {
                self.arrivals[position] += 1;
            } else {
                self.wrong.get_or_insert(position);
            }
        }
    }

    /// Call it when the prompt's last row is delivered.
    pub fn finish(self) -> Result<ScoreCounts, Problem> {
        if let Some(position) = self.wrong {
            return Err(Problem(format!("the prompt logprob at position {position} is wrong")));
        }
        if let Some(position) = self.arrivals.iter().position(|count| *count == 0) {
            return Err(Problem(format!("the prompt logprob at position {position} is missing")));
        }
        let repeated = self.arrivals.iter().map(|count| u64::from(count - 1)).sum();
        Ok(ScoreCounts { positions: self.expected.len() as u64, repeated })
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// Each part is the position that it claims to start at, and the positions whose logprobs it really has.
    fn collect(parts: &[(u32, Range<usize>)]) -> Result<ScoreCounts, String> {
        let prompt = [7; 6];
        let score = |logprob| Score { logprob, rank: 1, alternatives: Vec::new() };
        let right = Vec::from_iter(toy::prompt_logprobs(0, &prompt).into_iter().map(score));
        let mut scores = PromptScores::new(0, &prompt);
        for (first, positions) in parts {
            scores.add(*first, &right[positions.clone()]);
        }
        scores.finish().map_err(|problem| problem.0)
    }

    #[test]
    fn wrong_and_missing_logprobs_fail_and_repeated_ones_are_counted() {
        let failure = |text| Err(format!("the prompt logprob at position {text}"));
        assert_eq!(collect(&[(3, 3..5), (0, 0..3)]), Ok(ScoreCounts { positions: 5, repeated: 0 }));
        assert_eq!(collect(&[(0, 0..3), (1, 1..5)]), Ok(ScoreCounts { positions: 5, repeated: 2 }));
        assert_eq!(collect(&[(0, 0..3), (4, 4..5)]), failure("3 is missing"));
        assert_eq!(collect(&[(0, 0..3), (3, 2..4)]), failure("3 is wrong"));
        assert_eq!(collect(&[(0, 0..5), (5, 4..5)]), failure("5 is wrong"));
    }
}
