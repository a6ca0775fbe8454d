//! Sampling on the GPU against the host's sampler, from the same logits and seeds.

use distkv_compute::device::prelude::*;
use distkv_compute::device::{PositionEncoding, Result, SampleRequest};
use distkv_cuda::CudaDevice;
use distkv_cuda::driver::launch_log;
use distkv_kv::pool::KvPool;
use distkv_model::sampler::{Sampler, SamplingParams, TokenLogprobs, prompt_logprobs};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::step::Step;
use super::{blame, system};

const LOGPROB_TOLERANCE: f32 = 1e-3;
/// The most other tokens that a sampled one has the same probability as, by rounding.
const MAX_TIES: u32 = 2;
/// Tokens per row of the self-test that have nearly all the probability. With so few, a random draw is very unlikely to
/// fall within rounding error of the boundary between two.
const LIKELY_TOKENS: usize = 16;

/// One row of logits for each of `params`.
pub struct Case {
    pub vocab: usize,
    pub logits: Vec<f32>,
    pub params: Vec<SamplingParams>,
    /// The tokens that penalties apply to.
    pub prompt: Vec<u32>,
    /// Each row's allowed tokens; see [`SampleRequest::allowed`].
    pub masks: Vec<Option<Vec<u32>>>,
}

impl Case {
    /// Returns the number of rows that gave a token, and how many of those tokens are the host's. Fails if the
    /// logprobs differ, or if only one side rejects a row. `pool` needs an rBlock for every 16 rows.
    pub fn compare(mut self, device: &mut CudaDevice, pool: &KvPool) -> Result<(usize, usize)> {
        let rows = self.params.len();
        let vocab = self.vocab;
        // The kernels read the number of rows from the last step's metadata.
        device.begin_step(
            &PositionEncoding::default(),
            &Step::new(&[vec![0; rows]], &[(0, 0..rows)], true).input(),
            pool,
            &[],
        )?;
        device.end_step()?;
        launch_log::take();
        let mut buffer = device.buffer_f32(rows, vocab)?;
        device.upload(&mut buffer, &self.logits)?;
        self.compare_scores(device, &mut buffer)?;
        let mut samplers: Vec<_> = self.params.iter().map(|params| Sampler::new(params, &self.prompt, 0)).collect();
        let requests = samplers.iter().zip(&self.masks).zip(0..).map(|((sampler, mask), row)| SampleRequest {
            allowed: mask.as_deref(),
            ..sampler.device_params(row, vocab)
        });
        let mut results = Vec::new();
        device.sample(&mut buffer, &requests.collect::<Vec<_>>())?;
        device.read_sampled(&mut results)?;
        let mut sampled = 0;
        let mut same = 0;
        for ((row, params), result) in self.params.iter().enumerate().zip(results) {
            let logits = &mut self.logits[row * vocab..][..vocab];
            let mask = self.masks[row].as_deref();
            match (Sampler::new(params, &self.prompt, 0).sample_allowed(logits, mask), samplers[row].accept(result)) {
                (Err(want), Err(got)) if want == got => {}
                (Ok((want, want_logprobs)), Ok((got, got_logprobs))) => {
                    sampled += 1;
                    same += usize::from(want == got);
                    let Some((want_logprobs, got_logprobs)) = want_logprobs.zip(got_logprobs) else { continue };
                    let has_weights = params.processed_logprobs && params.temperature > 0.0;
                    compare_logprobs(&want_logprobs, &got_logprobs, want == got, has_weights)?;
                }
                (want, got) => {
                    return Err(system(format!("the GPU sampled {got:?}, the CPU {want:?}, with {params:?}")));
                }
            }
        }
        Ok((sampled, same))
    }

    /// Scores a token of the prompt in each row, which leaves the logits in `buffer` as they are.
    fn compare_scores(&self, device: &mut CudaDevice, buffer: &mut <CudaDevice as Storage>::Buffer) -> Result<()> {
        let given = self.params.iter().zip(&self.prompt).map(|(params, token)| (*token, params.logprobs.unwrap_or(0)));
        let requests = given.clone().zip(0..).map(|((token, count), row)| SampleRequest::scoring(row, token, count));
        let mut results = Vec::new();
        device.sample(buffer, &Vec::from_iter(requests))?;
        device.read_sampled(&mut results)?;
        for (((token, count), logits), result) in given.zip(self.logits.chunks(self.vocab)).zip(results) {
            match (prompt_logprobs(logits, token, count).ok(), result.token.and(result.logprobs)) {
                (Some(want), Some(got)) => compare_logprobs(&want, &got.into(), true, false)?,
                (None, None) => {}
                (want, got) => return Err(system(format!("the GPU scored {got:?}, the CPU {want:?}"))),
            }
        }
        Ok(())
    }
}

/// With `has_weights`, the host has ordered the tokens by their probabilities, which can tie where the logits do not.
fn compare_logprobs(want: &TokenLogprobs, got: &TokenLogprobs, is_same_token: bool, has_weights: bool) -> Result<()> {
    let close = |a: f32, b: f32| (a - b).abs() < LOGPROB_TOLERANCE;
    let may_tie = |of: &(u32, f32)| {
        has_weights && (want.top.last() == Some(of) || want.top.iter().any(|it| it.0 != of.0 && it.1 == of.1))
    };
    let has_same_top = want.top.len() == got.top.len()
        && want.top.iter().zip(&got.top).all(|(a, b)| (a.0 == b.0 || may_tie(a)) && close(a.1, b.1));
    let has_same_rank = want.rank.abs_diff(got.rank) <= if has_weights { MAX_TIES } else { 0 };
    let is_right = has_same_top && (!is_same_token || close(want.sampled, got.sampled) && has_same_rank);
    if is_right { Ok(()) } else { Err(system(format!("the GPU gave {got:?}, the CPU {want:?}"))) }
}

/// Compares greedy sampling, random sampling with each filter, and the logprobs of sampled and of given tokens.
pub(super) fn check(device: &mut CudaDevice, pool: &KvPool, vocab: usize) -> Result<()> {
    let greedy = SamplingParams { temperature: 0.0, ..SamplingParams::default() };
    let seeded = |seed| SamplingParams { temperature: 0.8, seed: Some(seed), ..SamplingParams::default() };
    let filtered = vec![
        SamplingParams { top_p: 0.8, ..seeded(1) },
        SamplingParams { top_k: 5, repetition_penalty: 1.2, ..seeded(2) },
        SamplingParams { min_p: 0.2, ..seeded(3) },
    ];
    let logprobs = vec![
        SamplingParams { logprobs: Some(3), ..greedy.clone() },
        SamplingParams { logprobs: Some(3), processed_logprobs: true, ..seeded(4) },
        SamplingParams { logprobs: Some(8), processed_logprobs: true, ..filtered[0].clone() },
        SamplingParams { logprobs: Some(8), processed_logprobs: true, ..filtered[1].clone() },
    ];
    let mut random = ChaCha8Rng::seed_from_u64(0);
    for params in [vec![greedy; 2], filtered, logprobs] {
        let rows = params.len();
        let mut prompt = Vec::new();
        let mut logits: Vec<f32> = (0..rows * vocab).map(|_| random.random_range(-32.0..-24.0)).collect();
        for row in logits.chunks_exact_mut(vocab) {
            for index in 0..LIKELY_TOKENS {
                let token = random.random_range(0..vocab);
                row[token] = random.random_range(0.0..2.0);
                prompt.extend((index % 2 == 0).then_some(token as u32));
            }
        }
        let outcome = Case { vocab, logits, params, prompt, masks: vec![None; rows] }.compare(device, pool);
        let problem = match outcome {
            Ok((_, same)) if same == rows => continue,
            Ok((_, same)) => format!("{} of {rows} sampled tokens differ from the CPU's", rows - same),
            Err(error) => error.to_string(),
        };
        return Err(system(blame(&launch_log::take(), problem)));
    }
    Ok(())
}
