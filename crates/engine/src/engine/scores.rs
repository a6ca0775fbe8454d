//! The logprobs of a prompt, which the request's own steps and the helpers of a cooperative prefill compute.

use distkv_compute::device::{SampleRequest, SampledToken};
use distkv_model::sampler::{self, MAX_DEVICE_LOGPROBS, MAX_LOGPROBS, SampleError, TokenLogprobs};
use distkv_schedule::batch::BatchItem;
use distkv_schedule::cooperative::wire::{MAX_ALTERNATIVES, Score};
use distkv_schedule::interface::MAX_DEVICE_ALTERNATIVES;
use distkv_schedule::sequence::Sequence;

use super::requests::Computed;

const _: () = assert!(MAX_LOGPROBS as usize == MAX_ALTERNATIVES && MAX_DEVICE_LOGPROBS == MAX_DEVICE_ALTERNATIVES);

/// The position of the item's first row of logits, and the tokens that follow its rows within the prompt.
fn scored<'a>(item: &BatchItem, sequence: &'a Sequence) -> (usize, impl Iterator<Item = u32> + use<'a>) {
    let first = item.end() - item.logits.len();
    (first, sequence.tokens.prompt.iter().skip(first + 1).take(item.logits.len()).copied())
}

/// What a device needs to score the item's rows. `None` if the alternatives are too many for it.
pub(super) fn requests(item: &BatchItem, sequence: &Sequence) -> Option<Vec<SampleRequest<'static>>> {
    let alternatives = Some(sequence.params.prompt_logprobs.unwrap_or(0)).filter(|it| *it <= MAX_DEVICE_LOGPROBS)?;
    let rows = item.logits.clone().zip(scored(item, sequence).1);
    Some(rows.map(|(row, next)| SampleRequest::scoring(row, next, alternatives)).collect())
}

/// The logprobs of the tokens that follow the item's rows within the prompt, and the position of the first row.
pub(super) fn of_step(
    item: &BatchItem,
    sequence: &Sequence,
    computed: &mut Computed<'_>,
    vocab: usize,
) -> Result<(usize, Vec<TokenLogprobs>), SampleError> {
    let (first, next) = scored(item, sequence);
    let alternatives = sequence.params.prompt_logprobs.unwrap_or(0);
    let of_device = |row: SampledToken| row.token.and(row.logprobs).map(Into::into).ok_or(SampleError::NotFinite);
    let rows: Result<_, _> = match computed.scores.take() {
        Some(scores) => scores.into_iter().map(of_device).collect(),
        None => {
            let rows = computed.logits.chunks_exact(vocab).zip(next);
            rows.map(|(row, next)| sampler::prompt_logprobs(row, next, alternatives)).collect()
        }
    };
    Ok((first, rows?))
}

pub(super) fn encode(TokenLogprobs { sampled, rank, top }: TokenLogprobs) -> Score {
    let alternatives = top.iter().map(|(token, it)| (*token, it.to_bits())).collect();
    Score { logprob: sampled.to_bits(), rank, alternatives }
}

pub(super) fn decode(Score { logprob, rank, alternatives }: Score) -> TokenLogprobs {
    let top = alternatives.iter().map(|&(token, bits)| (token, f32::from_bits(bits))).collect();
    TokenLogprobs { sampled: f32::from_bits(logprob), rank, top }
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
