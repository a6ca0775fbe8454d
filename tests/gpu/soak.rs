//! A soak test with many concurrent requests: nothing may leak or fail.

use std::time::{Duration, Instant};

use distkv_compute::device::tensor::DType;
use distkv_engine::engine::{EngineOutput, EngineRequest};
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_model::sampler::SamplingParams;
use hdrhistogram::Histogram;
use rand::RngExt;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use crate::Settings;
use crate::cluster::{Setup, prompt};

const CLIENTS: u64 = 256;

#[derive(Default)]
struct Tally {
    finished: u64,
    cancelled: u64,
    tokens: u64,
    failed: Vec<String>,
    gaps: Option<Histogram<u64>>,
}

/// 256 clients send requests of mixed prompt and output lengths, and cancel some of them.
pub fn many_requests(settings: &Settings) -> Result<String, String> {
    let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
    let config = serde_json::json!({
        "architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "hidden_size": 512, "num_hidden_layers": 8,
        "num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 64, "intermediate_size": 1536,
        "vocab_size": 32000, "max_position_embeddings": 8192, "rms_norm_eps": 1e-6, "rope_theta": 10000.0,
        "tie_word_embeddings": true, "attention_bias": false, "hidden_act": "silu", "eos_token_id": 2
    });
    distkv_model::synth::synth_to(dir.path(), &config, 7, DType::Bf16).map_err(|e| e.to_string())?;
    let files = distkv_model::load::open(dir.path()).map_err(|e| e.to_string())?;
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[200_000]);
    setup.device = settings.device;
    setup.chunk = 2048;
    setup.sequences = 256;
    setup.taps = false;
    let cluster = setup.start(&files);
    let deadline = Instant::now() + Duration::from_secs(settings.seconds);
    let tallies: Vec<Tally> = std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                let handle = cluster.node.handle().expect("the node runs a model");
                scope.spawn(move || one_client(client, deadline, handle))
            })
            .collect();
        clients.into_iter().map(|c| c.join().expect("no client panicked")).collect()
    });
    cluster.assert_all_returned();
    let (computing, idle) = cluster.node.stats().device_ns;
    println!("    idle: {:.2}% of the GPU's time", 100.0 * idle as f64 / (computing + idle).max(1) as f64);
    cluster.stop();
    let mut gaps = histogram();
    let mut all = Tally::default();
    for tally in tallies {
        all.finished += tally.finished;
        all.cancelled += tally.cancelled;
        all.tokens += tally.tokens;
        all.failed.extend(tally.failed);
        if let Some(more) = tally.gaps {
            gaps.add(more).map_err(|e| e.to_string())?;
        }
    }
    if let Some(first) = all.failed.first() {
        return Err(format!("{} requests failed, the first: {first}", all.failed.len()));
    }
    println!("    inter-token latency of {CLIENTS} clients, microseconds:");
    for quantile in [0.5, 0.9, 0.99, 0.999, 1.0] {
        println!("    {:>7} {:>9}", format!("{}%", quantile * 100.0), gaps.value_at_quantile(quantile) / 1000);
    }
    Ok(format!(
        "{} s: {} requests finished, {} cancelled, {} tokens, {:.0} tokens/s, \
         p99 inter-token latency {:.1} ms; nothing leaked",
        settings.seconds,
        all.finished,
        all.cancelled,
        all.tokens,
        all.tokens as f64 / settings.seconds as f64,
        gaps.value_at_quantile(0.99) as f64 / 1e6
    ))
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("the bounds are valid")
}

fn one_client(client: u64, deadline: Instant, handle: &distkv_engine::engine::EngineHandle) -> Tally {
    let mut random = ChaCha8Rng::seed_from_u64(client);
    let mut tally = Tally::default();
    let mut gaps = histogram();
    while Instant::now() < deadline {
        let len = match random.random_range(0..10) {
            0 => random.random_range(2000..4000),
            1..=3 => random.random_range(200..1000),
            _ => random.random_range(1..100),
        };
        let max_tokens = random.random_range(1..200);
        let cancel_after = random.random_bool(0.1).then(|| random.random_range(0..max_tokens));
        let sampling = match random.random_range(0..3) {
            0 => SamplingParams { temperature: 0.0, ..SamplingParams::default() },
            1 => SamplingParams { temperature: 0.8, top_p: 0.9, top_k: 40, ..SamplingParams::default() },
            _ => SamplingParams { repetition_penalty: 1.1, logprobs: Some(5), ..SamplingParams::default() },
        };
        let request = EngineRequest {
            label: Default::default(),
            adapter: None,
            inputs: Vec::new(),
            images: Vec::new(),
            prompt: prompt(random.random(), len).into(),
            sampling,
            max_tokens,
            stop_tokens: Vec::new(),
            prompt_logprobs: false,
            resume: Vec::new(),
            salt: Default::default(),
            flow: Default::default(),
        };
        let mut stream = match handle.submit(request) {
            Ok(stream) => stream,
            Err(error) => {
                tally.failed.push(error.to_string());
                break;
            }
        };
        let mut got = 0;
        let mut last = None;
        loop {
            match stream.blocking_next() {
                Some(EngineOutput::Token { .. }) => {
                    got += 1;
                    tally.tokens += 1;
                    let now = Instant::now();
                    if let Some(last) = last.replace(now) {
                        gaps.saturating_record((now - last).as_nanos() as u64);
                    }
                    if cancel_after.is_some_and(|at| got > at) {
                        tally.cancelled += 1;
                        break;
                    }
                }
                Some(EngineOutput::Finished { .. }) => {
                    tally.finished += 1;
                    if got != max_tokens {
                        tally.failed.push(format!("{got} tokens of {max_tokens}"));
                    }
                    break;
                }
                Some(EngineOutput::Failed(error)) => {
                    tally.failed.push(error.to_string());
                    break;
                }
                Some(_) => {}
                None => {
                    tally.failed.push("a stream ended without a finish reason".into());
                    break;
                }
            }
        }
        std::thread::sleep(Duration::from_millis(random.random_range(0..20)));
    }
    tally.gaps = Some(gaps);
    tally
}
