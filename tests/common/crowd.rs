//! Answers alone, and the same ones in a crowd.

use distkv::engine::{Output, Request, Stream};
use distkv::model::load::ModelFiles;
use distkv::model::sampler::SamplingParams;

use super::cluster::{Cluster, Setup, prompt};

/// Requests that are sent at once.
pub struct Crowd {
    pub requests: usize,
    /// Tokens of the first prompt; the others have a half of it, a third, and so on.
    pub longest: usize,
    /// Tokens of an answer.
    pub answer: usize,
}

/// Each token, and the bits of the largest logprobs in its place.
type Answer = Vec<(u32, Vec<u32>)>;

/// The first so many are compared.
const COMPARED: usize = 6;

impl Crowd {
    /// Every other one is greedy. Tokens that the answer has `begun` with are a part of the prompt.
    fn ask(&self, cluster: &Cluster, number: usize, begun: &[u32]) -> Stream {
        let (temperature, seed) = ((number % 2) as f32, Some(number as u64));
        let sampling = SamplingParams { temperature, seed, logprobs: Some(5), ..SamplingParams::default() };
        let prompt = [&prompt(number as u64, self.longest.div_ceil(number + 1)), begun].concat();
        let max_tokens = self.answer - begun.len();
        let request = Request {
            prompt,
            sampling,
            max_tokens,
            stop_tokens: Vec::new(),
            prompt_logprobs: false,
            resume: Vec::new(),
        };
        cluster.node.handle().expect("it runs a model").submit(request).expect("there is room")
    }

    /// Answers that differ in any bit from what they are alone, with other chunks: in the crowd; in the crowd
    /// again, when their prompts are cached; and when their tokens are computed as a prompt, as after a preemption.
    pub fn others(&self, setup: &Setup, files: &ModelFiles) -> [usize; 3] {
        let tokens = vec![8 * self.longest + self.requests * (self.answer + 32)];
        let setup = Setup { taps: false, sequences: self.requests, tokens, ..setup.clone() };
        let one = Setup { chunk: 37, ..setup.clone() }.start(files);
        let alone: Vec<_> = (0..COMPARED).map(|number| hear(self.ask(&one, number, &[]))).collect();
        assert!(alone.iter().all(|answer| answer.len() == self.answer), "answers were cut short");
        one.stop();
        let all = setup.start(files);
        let [among, cached] = [(); 2].map(|()| {
            // Those that are compared come last, when the others have begun.
            let streams: Vec<_> = (0..self.requests).rev().map(|number| self.ask(&all, number, &[])).collect();
            let answers: Vec<_> = streams.into_iter().rev().map(hear).collect();
            answers.iter().zip(&alone).filter(|(among, alone)| among != alone).count()
        });
        let (begun, last) = alone[0].split_at(self.answer - 1);
        let again = hear(self.ask(&all, 0, &begun.iter().map(|(token, _)| *token).collect::<Vec<_>>()));
        all.stop();
        [among, cached, usize::from(again != last)]
    }
}

fn hear(mut stream: Stream) -> Answer {
    let token = |output| match output {
        Output::Token { id, logprobs } => {
            Some((id, logprobs.expect("asked for").top.iter().map(|(_, logprob)| logprob.to_bits()).collect()))
        }
        Output::Failed { message } => panic!("{message}"),
        _ => None,
    };
    std::iter::from_fn(|| stream.blocking_next()).filter_map(token).collect()
}
