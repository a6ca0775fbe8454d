//! Runs the OpenAI Python client suite against a fake engine, so that only the server is under test.

use std::collections::HashSet;
use std::process::Command;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distkv_engine::engine::{
    EngineHandle, EngineOutput, EngineRequest, EngineStats, FinishReason, Rejected, Submission, Submit,
};
use distkv_model::sampler::Sampler;

use super::http::Server;
use super::toy::{self, BOS, EOS, Model, VOCAB};

/// Block size of the simulated prefix cache, in tokens.
const BLOCK: usize = 16;

/// A fake language model with pseudo-random logits. Each request runs on its own thread and uses the real sampler.
#[derive(Default)]
struct FakeEngine {
    running: Arc<AtomicUsize>,
    generated: Arc<AtomicU64>,
    /// Block-aligned prompt prefixes seen so far.
    cache: Mutex<HashSet<Vec<u32>>>,
}

/// Logits after `context`.
fn logits(context: &[u32]) -> Vec<f32> {
    let seed = context
        .iter()
        .rev()
        .take(2)
        .fold(context.len() as u32 % 7, |hash, &token| (hash ^ token).wrapping_mul(0x0100_0193).rotate_left(11));
    (0..VOCAB as u32)
        .map(|id| {
            let noise = (seed ^ id.wrapping_mul(0x9e37_79b1)).wrapping_mul(0x85eb_ca6b) >> 8;
            let logit = noise as f32 / (1 << 24) as f32 * 6.0;
            match id {
                0x61..=0x7a => logit + 4.0,
                0x20 => logit + 5.0,
                EOS => logit - 2.0,
                BOS => -20.0,
                _ => logit - 12.0,
            }
        })
        .collect()
}

impl FakeEngine {
    fn cached(&self, prompt: &[u32]) -> usize {
        let mut cache = self.cache.lock().unwrap();
        // At least one token is always computed, to produce the first logits.
        let blocks = 1..=(prompt.len().saturating_sub(1) / BLOCK);
        let hits = blocks.clone().take_while(|n| cache.contains(&prompt[..n * BLOCK])).count();
        cache.extend(blocks.map(|n| prompt[..n * BLOCK].to_vec()));
        hits * BLOCK
    }
}

fn generate(request: &EngineRequest, cached_tokens: usize, generated: &AtomicU64, emit: impl Fn(EngineOutput) -> bool) {
    let mut sampler = Sampler::new(&request.sampling, &request.prompt, rand::random());
    emit(EngineOutput::Started { cached_tokens });
    let mut context = request.prompt.to_vec();
    if request.prompt_logprobs {
        let rows = (1..context.len()).map(|n| sampler.prompt_logprobs(&logits(&context[..n]), context[n]));
        let logprobs = rows.collect::<Result<_, _>>().unwrap();
        emit(EngineOutput::PromptLogprobs(logprobs));
    }
    for _ in 0..request.max_tokens {
        let (id, logprobs) = sampler.sample(&mut logits(&context)).unwrap();
        if request.stop_tokens.contains(&id) {
            emit(EngineOutput::Finished { reason: FinishReason::Stop });
            return;
        }
        context.push(id);
        generated.fetch_add(1, Ordering::Relaxed);
        if !emit(EngineOutput::Token { id, logprobs }) {
            return;
        }
        // Slow enough for a client to disconnect mid-stream.
        std::thread::sleep(Duration::from_millis(1));
    }
    emit(EngineOutput::Finished { reason: FinishReason::Length });
}

impl Submit for FakeEngine {
    fn submit(&self, Submission { request, outputs, cancelled }: Submission) -> Result<(), Rejected> {
        let cached = self.cached(&request.prompt);
        let running = self.running.clone();
        let generated = self.generated.clone();
        running.fetch_add(1, Ordering::SeqCst);
        std::thread::spawn(move || {
            generate(&request, cached, &generated, |output| {
                outputs.send(output).is_ok() && !cancelled.load(Ordering::Acquire)
            });
            running.fetch_sub(1, Ordering::SeqCst);
        });
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        EngineStats {
            running: self.running.load(Ordering::SeqCst),
            generated_tokens: self.generated.load(Ordering::Relaxed),
            ..EngineStats::default()
        }
    }
}

#[test]
#[ignore = "needs python3 with tests/openai/requirements.txt; DISTKV_PYTHON selects the interpreter"]
fn openai_client_suite_passes() {
    let model =
        Model { engine: EngineHandle::new(Arc::new(FakeEngine::default())), max_len: 2048, ..toy::fixed_model("") };
    let server = Server::start(model);
    let python = std::env::var("DISTKV_PYTHON").unwrap_or_else(|_| "python3".into());
    let suite = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/openai/test_openai.py");
    let status = Command::new(python)
        .arg(suite)
        .env("DISTKV_URL", server.url())
        .env("DISTKV_MODEL", "toy")
        .status()
        .expect("python3 must be installed");
    assert!(status.success(), "the suite failed");
}
