//! Batch invariance: compares completions generated alone with the same requests in a large batch.

use distkv_engine::engine::{EngineOutput, EngineRequest, EngineStream};
use distkv_model::load::ModelFiles;
use distkv_model::sampler::SamplingParams;

use super::cluster::{Cluster, Setup, prompt};

/// A set of requests that are submitted at once.
pub struct Crowd {
    pub requests: usize,
    /// Length of the first prompt in tokens; the other prompts have a half of that, a third, and so on.
    pub longest: usize,
    /// Output tokens per request.
    pub answer: usize,
}

/// Each output token, with the bit patterns of the top logprobs at its position.
type Completion = Vec<(u32, Vec<u32>)>;

/// Only this many requests, the first ones, are compared.
const COMPARED: usize = 6;

impl Crowd {
    /// Submits request `number`; even numbers are greedy. `generated` holds earlier output tokens, which are appended
    /// to the prompt.
    fn submit(&self, cluster: &Cluster, number: usize, generated: &[u32]) -> EngineStream {
        let temperature = (number % 2) as f32;
        let seed = Some(number as u64);
        let sampling = SamplingParams { temperature, seed, logprobs: Some(5), ..SamplingParams::default() };
        let prompt = [&prompt(number as u64, self.longest.div_ceil(number + 1)), generated].concat();
        let max_tokens = self.answer - generated.len();
        let request = EngineRequest {
            label: Default::default(),
            adapter: None,
            inputs: Vec::new(),
            images: Vec::new(),
            prompt: prompt.into(),
            sampling,
            max_tokens,
            stop_tokens: Vec::new(),
            prompt_logprobs: false,
            resume: Vec::new(),
            salt: Default::default(),
            flow: Default::default(),
        };
        cluster.node.handle().expect("node 0 runs a model").submit(request).expect("the queue is not full")
    }

    /// Counts the completions that differ in any bit from a run alone with a different prefill chunk size. The three
    /// counts are: in the batch; in the batch again, with cached prompts; and with the output tokens recomputed by
    /// prefill, as after a preemption.
    pub fn others(&self, setup: &Setup, files: &ModelFiles) -> [usize; 3] {
        let tokens = vec![8 * self.longest + self.requests * (self.answer + 32)];
        let setup = Setup { taps: false, sequences: self.requests, tokens, ..setup.clone() };
        let one = Setup { chunk: 37, ..setup.clone() }.start(files);
        let alone: Vec<_> = (0..COMPARED).map(|number| collect_completion(self.submit(&one, number, &[]))).collect();
        assert!(alone.iter().all(|answer| answer.len() == self.answer), "completions ended early");
        one.stop();
        let all = setup.start(files);
        let [batched, cached] = [(); 2].map(|()| {
            // The compared requests are submitted last, when the others have already started.
            let streams: Vec<_> = (0..self.requests).rev().map(|number| self.submit(&all, number, &[])).collect();
            let completions: Vec<_> = streams.into_iter().rev().map(collect_completion).collect();
            completions.iter().zip(&alone).filter(|(batched, alone)| batched != alone).count()
        });
        let (generated, last) = alone[0].split_at(self.answer - 1);
        let again =
            collect_completion(self.submit(&all, 0, &generated.iter().map(|(token, _)| *token).collect::<Vec<_>>()));
        all.stop();
        [batched, cached, usize::from(again != last)]
    }
}

fn collect_completion(mut stream: EngineStream) -> Completion {
    let token = |output| match output {
        EngineOutput::Token { id, logprobs } => Some((
            id,
            logprobs.expect("logprobs were requested").top.iter().map(|(_, logprob)| logprob.to_bits()).collect(),
        )),
        EngineOutput::Failed(error) => panic!("{error}"),
        _ => None,
    };
    std::iter::from_fn(|| stream.blocking_next()).filter_map(token).collect()
}
