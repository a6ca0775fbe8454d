//! Repetition, presence and frequency penalties.

use super::SamplingParams;

/// The tokens that a request has seen, and how often it generated each.
#[derive(Clone)]
pub(super) struct Penalties {
    repetition: f32,
    presence: f32,
    frequency: f32,
    /// (token, times generated), sorted by token. Each step updates one entry, and devices take the slice as is.
    seen: Vec<(u32, u32)>,
}

impl Penalties {
    /// Returns `None` if `params` enables no penalty.
    pub(super) fn new(params: &SamplingParams, prompt: &[u32], generated: &[u32]) -> Option<Self> {
        let SamplingParams { repetition_penalty, presence_penalty, frequency_penalty, .. } = *params;
        if repetition_penalty == 1.0 && presence_penalty == 0.0 && frequency_penalty == 0.0 {
            return None;
        }
        // Only the repetition penalty applies to prompt tokens.
        let mut prompt = if repetition_penalty == 1.0 { Vec::new() } else { prompt.to_vec() };
        prompt.sort_unstable();
        prompt.dedup();
        // Reserve capacity for a long completion, so that steps do not allocate.
        let mut seen = Vec::with_capacity(prompt.len() + 4096);
        seen.extend(prompt.into_iter().map(|token| (token, 0)));
        let mut penalties =
            Self { repetition: repetition_penalty, presence: presence_penalty, frequency: frequency_penalty, seen };
        generated.iter().for_each(|&token| penalties.record(token));
        Some(penalties)
    }

    /// Penalizes the logits of seen tokens: repetition first, then frequency and presence.
    pub(super) fn apply(&self, logits: &mut [f32]) {
        for &(token, generated) in &self.seen {
            let Some(logit) = logits.get_mut(token as usize) else { break };
            if *logit > 0.0 {
                *logit /= self.repetition;
            } else {
                *logit *= self.repetition;
            }
            if generated > 0 {
                *logit -= self.frequency * generated as f32 + self.presence;
            }
        }
    }

    /// Returns (token, times generated) for the seen tokens below `vocab`.
    pub(super) fn pairs(&self, vocab: usize) -> &[(u32, u32)] {
        &self.seen[..self.seen.partition_point(|&(token, _)| (token as usize) < vocab)]
    }

    /// Counts one generated token.
    pub(super) fn record(&mut self, token: u32) {
        match self.seen.binary_search_by_key(&token, |&(token, _)| token) {
            Ok(at) => self.seen[at].1 += 1,
            Err(at) => self.seen.insert(at, (token, 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn penalties_change_only_seen_tokens() {
        let params = SamplingParams {
            repetition_penalty: 2.0,
            presence_penalty: 0.5,
            frequency_penalty: 0.25,
            ..Default::default()
        };
        let mut penalties = Penalties::new(&params, &[0, 1, 99], &[]).unwrap();
        let mut logits = [4.0, -4.0, 4.0, 4.0];
        penalties.apply(&mut logits);
        assert_eq!(logits, [2.0, -8.0, 4.0, 4.0]);
        penalties.record(2);
        penalties.record(2);
        penalties.record(0);
        let mut logits = [4.0, -4.0, 4.0, 4.0];
        penalties.apply(&mut logits);
        assert_eq!(logits, [2.0 - 0.75, -8.0, 2.0 - 1.0, 4.0]);
    }

    #[test]
    fn pairs_are_unique_and_sorted() {
        let params = SamplingParams { repetition_penalty: 2.0, ..Default::default() };
        let mut penalties = Penalties::new(&params, &[7, 99, 2, 7], &[5, 7]).unwrap();
        [0, 5].into_iter().for_each(|token| penalties.record(token));
        assert_eq!(penalties.pairs(99), [(0, 1), (2, 0), (5, 2), (7, 1)]);
    }

    #[test]
    fn presence_and_frequency_ignore_the_prompt() {
        let params = SamplingParams { presence_penalty: 1.0, ..Default::default() };
        let penalties = Penalties::new(&params, &[0], &[]).unwrap();
        let mut logits = [1.0, 1.0];
        penalties.apply(&mut logits);
        assert_eq!(logits, [1.0, 1.0]);
    }
}
