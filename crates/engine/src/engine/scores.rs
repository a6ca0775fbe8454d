//! The logprobs of a prompt, which the request's own steps and the helpers of a cooperative prefill compute.

use distkv_model::sampler::{self, MAX_LOGPROBS, SampleError, TokenLogprobs};
use distkv_schedule::batch::BatchItem;
use distkv_schedule::cooperative::wire::{MAX_ALTERNATIVES, Score};
use distkv_schedule::sequence::Sequence;

const _: () = assert!(MAX_LOGPROBS as usize == MAX_ALTERNATIVES);

/// The logprobs of the tokens that follow the rows of `logits` within the prompt, and the position of the first row.
pub(super) fn of_step(
    item: &BatchItem,
    sequence: &Sequence,
    logits: &[f32],
    vocab: usize,
) -> Result<(usize, Vec<TokenLogprobs>), SampleError> {
    let (first, alternatives) = (item.end() - item.logits.len(), sequence.params.prompt_logprobs.unwrap_or(0));
    let next = sequence.tokens.prompt.iter().skip(first + 1);
    let rows = logits.chunks_exact(vocab).zip(next);
    Ok((first, rows.map(|(row, &next)| sampler::prompt_logprobs(row, next, alternatives)).collect::<Result<_, _>>()?))
}

pub(super) fn encode(TokenLogprobs { sampled, rank, top }: TokenLogprobs) -> Score {
    let alternatives = top.iter().map(|(token, it)| (*token, it.to_bits())).collect();
    Score { logprob: sampled.to_bits(), rank: rank.expect("the host knows every rank"), alternatives }
}

pub(super) fn decode(Score { logprob, rank, alternatives }: Score) -> TokenLogprobs {
    let top = alternatives.iter().map(|&(token, bits)| (token, f32::from_bits(bits))).collect();
    TokenLogprobs { sampled: f32::from_bits(logprob), rank: Some(rank), top }
}

/// True if a helper's score could have come from a model with this vocabulary.
pub(super) fn is_valid(Score { logprob, rank, alternatives }: &Score, vocab: usize) -> bool {
    let is_logprob = |bits: u32| f32::from_bits(bits) < f32::INFINITY;
    is_logprob(*logprob)
        && (1..=vocab).contains(&(*rank as usize))
        && alternatives.iter().all(|&(token, bits)| (token as usize) < vocab && is_logprob(bits))
}

/// What a client has collected so far. Positions arrive in any order, and again after a preemption.
#[derive(Default)]
pub(super) struct Collected(Vec<Option<TokenLogprobs>>);

impl Collected {
    pub fn insert(&mut self, first: usize, rows: impl ExactSizeIterator<Item = TokenLogprobs>) {
        self.0.resize(self.0.len().max(first + rows.len()), None);
        self.0[first..].iter_mut().zip(rows).for_each(|(slot, row)| *slot = Some(row));
    }

    pub fn finish(mut self, prompt_len: usize) -> Vec<TokenLogprobs> {
        self.0.resize(prompt_len - 1, None);
        self.0.into_iter().map(|row| row.expect("a prompt ends only once each position is scored")).collect()
    }
}
