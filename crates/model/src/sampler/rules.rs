//! Rules that forbid or force the next token, given the output so far: allowed tokens, bad words, a budget for the
//! reasoning, and a least length. Apart from the allowed tokens they become a logit bias, which every device applies.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::SamplingParams;

/// The most tokens in all sequences of a request's rules. Each step compares them with the output.
pub const MAX_RULE_TOKENS: usize = 16 << 10;

/// Suppresses a token, or with the opposite sign forces it. Finite, because sampling rejects non-finite logits.
const SUPPRESS_BIAS: f32 = -1e30;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TokenRules {
    /// One bit per token, least significant bit first.
    pub allowed: Option<Vec<u32>>,
    /// Sequences that the output must not complete.
    pub banned: Vec<Vec<u32>>,
    pub reasoning: Option<ReasoningBudget>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ReasoningBudget {
    /// The beginnings of an output that reasons. If there are none, the prompt has opened the reasoning.
    pub starts: Vec<Vec<u32>>,
    /// The sequences with which the model itself ends its reasoning.
    pub ends: Vec<Vec<u32>>,
    /// Follows this many `tokens` of reasoning. After it, the `starts` are banned.
    pub forced: Vec<u32>,
    pub tokens: usize,
}

impl TokenRules {
    fn sequences(&self) -> impl Iterator<Item = &Vec<u32>> {
        let of_reasoning = self.reasoning.iter().flat_map(|it| it.starts.iter().chain(&it.ends).chain([&it.forced]));
        self.banned.iter().chain(of_reasoning)
    }

    pub fn is_valid(&self) -> bool {
        self.sequences().all(|it| !it.is_empty()) && self.sequences().map(Vec::len).sum::<usize>() <= MAX_RULE_TOKENS
    }

    /// About its size, in memory and on a link.
    pub fn bytes(&self) -> usize {
        self.sequences().chain(&self.allowed).map(|it| size_of_val(it) + size_of_val(&**it)).sum()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reasoning {
    /// The output so far may become one of the starts.
    Awaited,
    /// With the tokens that are left.
    Running(usize),
    /// With the index of the next forced token.
    Ending(usize),
    WasEnded,
    /// The output has none, or the model has ended it.
    Over,
}

/// Follows the output of one request.
#[derive(Clone)]
pub(super) struct Steering {
    rules: Option<Arc<TokenRules>>,
    /// The stop tokens, and the length that the output must reach before one of them.
    least: (Vec<u32>, usize),
    generated: usize,
    /// The end of the output: as many tokens as the longest sequence of the rules has.
    recent: Vec<u32>,
    longest: usize,
    reasoning: Reasoning,
    /// For the next token. It begins with the `given` entries of the request.
    bias: Vec<(u32, f32)>,
    given: usize,
}

impl Steering {
    /// Takes the bias and the rules out of `params`.
    pub fn new(params: &mut SamplingParams, generated: &[u32]) -> Self {
        let rules = params.rules.take().map(Arc::<TokenRules>::from);
        let bias = std::mem::take(&mut params.logit_bias);
        let reasoning = match rules.as_ref().and_then(|rules| rules.reasoning.as_ref()) {
            None => Reasoning::Over,
            Some(budget) if budget.starts.is_empty() => Reasoning::with(budget.tokens),
            Some(_) => Reasoning::Awaited,
        };
        let longest = rules.iter().flat_map(|rules| rules.sequences()).map(Vec::len).max().unwrap_or(0);
        let recent = Vec::new();
        let given = bias.len();
        let mut steering =
            Self { rules, least: Default::default(), generated: 0, recent, longest, reasoning, bias, given };
        generated.iter().for_each(|token| steering.follow(*token));
        steering.update_bias();
        steering
    }

    pub fn suppress_until(&mut self, length: usize, stop_tokens: &[u32]) {
        if length > self.generated {
            self.least = (stop_tokens.into(), length);
            self.update_bias();
        }
    }

    pub fn record(&mut self, token: u32) {
        self.follow(token);
        self.update_bias();
    }

    pub fn bias(&self) -> &[(u32, f32)] {
        &self.bias
    }

    pub fn given_bias(&self) -> &[(u32, f32)] {
        &self.bias[..self.given]
    }

    pub fn allowed(&self) -> Option<&[u32]> {
        self.rules.as_ref()?.allowed.as_deref()
    }

    /// The next token has such a bias that it must be chosen greedily. A mask may still exclude it.
    pub fn is_forcing(&self) -> bool {
        matches!(self.reasoning, Reasoning::Ending(_))
    }

    fn follow(&mut self, token: u32) {
        self.generated += 1;
        let Some(rules) = &self.rules else { return };
        self.recent.push(token);
        self.recent.drain(..self.recent.len().saturating_sub(self.longest));
        let Some(ReasoningBudget { starts, ends, forced, tokens }) = &rules.reasoning else { return };
        let recent = &self.recent;
        let has_ended = ends.iter().any(|end| self.recent.ends_with(end));
        self.reasoning = match self.reasoning {
            Reasoning::Awaited if starts.contains(recent) => Reasoning::with(*tokens),
            Reasoning::Awaited if starts.iter().any(|start| start.starts_with(recent)) => Reasoning::Awaited,
            Reasoning::Ending(_) if recent.ends_with(forced) => Reasoning::WasEnded,
            Reasoning::Running(_) | Reasoning::Ending(_) if has_ended => Reasoning::Over,
            Reasoning::Running(left) => Reasoning::with(left - 1),
            Reasoning::Ending(at) => Reasoning::Ending(if forced[at] == token { at + 1 } else { 0 }),
            Reasoning::WasEnded => Reasoning::WasEnded,
            Reasoning::Awaited | Reasoning::Over => Reasoning::Over,
        };
    }

    fn update_bias(&mut self) {
        let Self { rules, least: (stop_tokens, length), recent, reasoning, bias, .. } = self;
        bias.truncate(self.given);
        if self.generated < *length {
            bias.extend(stop_tokens.iter().map(|token| (*token, SUPPRESS_BIAS)));
        }
        let Some(rules) = rules else { return };
        let starts = match (&rules.reasoning, *reasoning) {
            (Some(budget), Reasoning::Ending(at)) => return bias.push((budget.forced[at], -SUPPRESS_BIAS)),
            (Some(budget), Reasoning::WasEnded) => &budget.starts[..],
            _ => &[],
        };
        let begun = rules.banned.iter().chain(starts).filter_map(|it| it.split_last());
        bias.extend(begun.filter(|(_, before)| recent.ends_with(before)).map(|(last, _)| (*last, SUPPRESS_BIAS)));
    }
}

impl Reasoning {
    fn with(left: usize) -> Self {
        if left == 0 { Self::Ending(0) } else { Self::Running(left) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::sampler::Sampler;

    const VOCAB: usize = 8;

    /// The output of a model that prefers the tokens of `wanted` in turn, and otherwise token 0. The request is resumed
    /// before every token, which must change nothing.
    fn output(rules: TokenRules, temperature: f32, wanted: &[u32]) -> Vec<u32> {
        let params = SamplingParams { temperature, seed: Some(1), rules: Some(rules.into()), ..Default::default() };
        let mut sampler = Sampler::new(&params, &[], 0);
        let mut tokens = Vec::new();
        for token in wanted {
            let mut logits = [0.0; VOCAB];
            logits[0] = 1.0;
            logits[*token as usize] = 2.0;
            let resumed = Sampler::resumed(&params, &[], &tokens, 0).sample(&mut logits.clone()).unwrap().0;
            tokens.push(sampler.sample(&mut logits).unwrap().0);
            assert_eq!(tokens.last(), Some(&resumed));
        }
        tokens
    }

    fn reasoning(starts: &[&[u32]], tokens: usize) -> TokenRules {
        let starts = starts.iter().map(|it| it.to_vec()).collect();
        let ends = vec![vec![6, 7], vec![5]];
        TokenRules {
            reasoning: Some(ReasoningBudget { starts, ends, forced: vec![6, 7], tokens }),
            ..Default::default()
        }
    }

    #[test]
    fn the_reasoning_ends_after_its_budget() {
        for (rules, wanted, expected) in [
            (reasoning(&[], 2), &[3, 3, 3, 3, 3], &[3, 3, 6, 7, 3][..]),
            (reasoning(&[], 0), &[3, 3, 3, 3, 3], &[6, 7, 3, 3, 3]),
            (reasoning(&[&[1, 2]], 0), &[1, 2, 3, 3, 3], &[1, 2, 6, 7, 3]),
            // It cannot begin again.
            (reasoning(&[&[1]], 1), &[1, 3, 3, 3, 1], &[1, 3, 6, 7, 0]),
            // An answer is not limited, even if it mentions the marker.
            (reasoning(&[&[1]], 1), &[3, 1, 3, 3, 3], &[3, 1, 3, 3, 3]),
            (reasoning(&[], 2), &[3, 5, 3, 3, 3], &[3, 5, 3, 3, 3]),
        ] {
            assert_eq!(output(rules, 0.0, wanted), expected);
        }
        assert_eq!(output(reasoning(&[], 0), 1e4, &[3, 3]), [6, 7]);
    }

    proptest! {
        #[test]
        fn no_output_has_a_banned_sequence_or_another_token(
            banned in vec(vec(1..VOCAB as u32, 1..4), 0..6),
            wanted in vec(0..VOCAB as u32, 40),
            allowed in 0..1u32 << VOCAB,
            temperature in prop_oneof![Just(0.0), Just(1.0f32)],
        ) {
            let rules = TokenRules { allowed: Some(vec![allowed | 1]), banned: banned.clone(), reasoning: None };
            let tokens = output(rules, temperature, &wanted);
            prop_assert!(tokens.iter().all(|token| (allowed | 1) >> token & 1 == 1));
            prop_assert!(banned.iter().all(|word| !tokens.windows(word.len()).any(|it| it == word)));
        }
    }
}
