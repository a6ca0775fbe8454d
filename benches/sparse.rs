//! Decodes with two layers of DeepSeek-V3.2's attention, whose latents are in a memory-only node's process. Compares a
//! short context with a long one, and sparse attention with dense MLA.
//!
//!     cargo bench --bench sparse [-- sparse|dense]
//!
//! A real prefill would take hours on CPUs, so the context is random KV that the engine finds in its disk cache.

#[path = "../tests/common/cluster.rs"]
mod cluster;

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use distkv_compute::device::tensor::DType;
use distkv_engine::attention::stats::Stage;
use distkv_engine::engine::EngineOutput;
use distkv_engine::node::transports::FabricChoice;
use distkv_engine::transfer::disk::DiskConfig;
use distkv_kv::groups::LocalGroups;
use distkv_kv::name::{BlockHash, Chain, Salt};
use distkv_kv::rblock::KvDtype;
use distkv_model::load::{self, ModelFiles};
use distkv_model::synth::synth_to;
use distkv_tools::bench::kv::fill;
use serde_json::json;

use cluster::{Cluster, Setup, prompt, until};

const CONTEXTS: [usize; 2] = [8 << 10, 128 << 10];
const LAYERS: usize = 2;
/// The latents that the engine's own pool can hold, in tokens.
const LOCAL_TOKENS: usize = 512;
const OUTPUT_TOKENS: usize = 32;

/// The feed-forward blocks and the vocabulary are small, so a step is mostly attention and its projections.
fn model(dir: &Path, model_type: &str) -> ModelFiles {
    let mut config = json!({
        "model_type": model_type, "num_hidden_layers": LAYERS, "hidden_size": 7168, "num_attention_heads": 128,
        "num_key_value_heads": 128, "q_lora_rank": 1536, "kv_lora_rank": 512, "qk_nope_head_dim": 128,
        "qk_rope_head_dim": 64, "v_head_dim": 128, "intermediate_size": 256, "first_k_dense_replace": LAYERS,
        "n_routed_experts": 16, "num_experts_per_tok": 2, "moe_intermediate_size": 256, "vocab_size": 320,
        "max_position_embeddings": 163_840, "eos_token_id": null, "bos_token_id": null,
    });
    if model_type == "deepseek_v32" {
        config["index_n_heads"] = 64.into();
        config["index_head_dim"] = 128.into();
        config["index_topk"] = 2048.into();
    }
    synth_to(dir, &config, 1, DType::Bf16).unwrap();
    load::open(dir).unwrap()
}

fn setup(dir: &Path, tokens: usize) -> Setup {
    let disk = Some(DiskConfig { dir: dir.join("kv"), limit_bytes: Some(4 << 30) });
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2));
    Setup { disk, threads, taps: false, move_blocks: 0, ..Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[tokens]) }
}

/// Writes random blocks to the disk cache, under the names of `tokens`.
fn write_cache(files: &ModelFiles, dir: &Path, tokens: &[u32]) {
    let cluster = setup(dir, 2 * tokens.len()).start(files);
    let pool = cluster.node.pool().unwrap();
    let fingerprint = cluster.node.identity().unwrap().blocks;
    fill(pool).unwrap();
    let mut chain = Chain::new(BlockHash::root(&fingerprint, Salt::NONE), pool.shape().block_tokens as usize);
    chain.extend(tokens);
    let mut names = chain.names().to_vec();
    if let LocalGroups::Index { span } = files.config.layer_groups().local(pool.shape()) {
        names.extend(chain.names().chunks_exact(span).map(|names| names[span - 1].in_group(1)));
    }
    for name in names {
        let mut cache = pool.cache();
        let block = cache.allocate().unwrap();
        cache.insert(name, block);
        cache.release(block);
    }
    cluster.node.cache().disk.as_ref().unwrap().flush(Instant::now() + Duration::from_secs(600));
    cluster.stop();
}

struct MemoryNode(Child);

impl MemoryNode {
    fn join(cluster: &Cluster, bytes: usize) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
        command.args(["serve", "--no-model", "--listen", "127.0.0.1:0", "--fabric-listen", "127.0.0.1:0"]);
        command.args(["--cluster", &cluster.name, "--join", cluster.node.control_address()]);
        command.envs([distkv_command::cluster_key::for_child(cluster::KEY)]);
        command.args(["--fabric", "shm", "--kv-memory", &bytes.to_string()]);
        Self(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    }
}

impl Drop for MemoryNode {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// The medians, in ms per token, of the creditor's time and of the whole step.
fn decode(files: &ModelFiles, dir: &Path, tokens: &[u32]) -> [f64; 2] {
    let shape = files.config.kv_shape(16, KvDtype::Bf16);
    let index_tokens = 16 * files.config.layer_groups().local(&shape).min_blocks(shape.blocks_for(tokens.len()), 16);
    let cluster = setup(dir, LOCAL_TOKENS + index_tokens).start(files);
    let _lender = MemoryNode::join(&cluster, 2 * tokens.len() * shape.token_bytes());
    until("the memory-only node", || cluster.node.stats().reach_tokens > tokens.len() + OUTPUT_TOKENS);
    let mut stream = cluster.submit(tokens.to_vec(), OUTPUT_TOKENS, false);
    let mut times = Vec::new();
    while let Some(output) = stream.blocking_next() {
        match output {
            EngineOutput::Token { .. } => times.push(Instant::now()),
            EngineOutput::Failed(error) => panic!("{error}"),
            _ => {}
        }
    }
    assert_eq!(
        cluster.node.stats().counters.cache.disk.tokens as usize,
        tokens.len() - 1,
        "the whole context was cached"
    );
    let mut steps: Vec<_> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    steps.sort_unstable();
    let histograms = cluster.node.exchange().histograms();
    let of = |wanted| &histograms.iter().find(|(stage, _)| *stage == wanted).unwrap().1;
    assert_eq!(of(Stage::Attention).len() as usize, LAYERS * OUTPUT_TOKENS, "each layer asked the creditor");
    // The time until it begins includes validating the selection.
    let layer_ns = of(Stage::Wire).value_at_quantile(0.5) + of(Stage::Attention).value_at_quantile(0.5);
    let creditor_ms = LAYERS as f64 * layer_ns as f64 / 1e6;
    cluster.stop();
    [creditor_ms, steps[steps.len() / 2].as_secs_f64() * 1e3]
}

fn main() {
    println!("attention   context  creditor ms/token  step ms");
    for (name, model_type) in [("sparse", "deepseek_v32"), ("dense", "deepseek_v3")] {
        if std::env::args().skip(1).any(|only| !only.starts_with('-') && only != name) {
            continue;
        }
        let dir = tempfile::tempdir().unwrap();
        let files = model(dir.path(), model_type);
        let tokens = prompt(1, CONTEXTS[1] + 1);
        write_cache(&files, dir.path(), &tokens);
        let [short, long] = CONTEXTS.map(|context| {
            let [creditor, step] = decode(&files, dir.path(), &tokens[..=context]);
            println!("{name:<10} {context:>8} {creditor:>18.1} {step:>8.1}");
            creditor
        });
        println!("{name}: the creditor takes {:.2} times as long with the long context", long / short);
    }
}
