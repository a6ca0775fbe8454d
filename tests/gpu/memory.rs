//! How much GPU memory a node takes, and its error when there is too little.

use distkv_compute::device::tensor::DType;
use distkv_cuda::driver::Context;
use distkv_engine::node::Instance;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;

use crate::Settings;
use crate::cluster::{Setup, model_of, prompt, tokens};
use crate::kernels::ordinal;

/// Tolerance of free memory, as a fraction of all GPU memory.
const TOLERANCE: f64 = 0.01;

/// By default the KV pool leaves only the reserve free, also after requests have run. A pool that is too large is
/// refused with advice.
pub fn pool_fills_the_gpu(settings: &Settings) -> Result<String, String> {
    let context = Context::open(ordinal(settings)?).map_err(|e| e.to_string())?;
    let total = context.properties().memory;
    let free = || context.free_memory().map_err(|e| e.to_string());
    let before = free()?;
    let dir = tempfile::tempdir().map_err(|e| e.to_string())?;
    // rBlocks of half a MiB keep their number manageable.
    let wide = serde_json::json!({
        "num_hidden_layers": 8, "num_attention_heads": 8, "num_key_value_heads": 8, "head_dim": 128
    });
    let files = model_of(dir.path(), wide, DType::Bf16);
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[16]);
    setup.device = settings.device;
    setup.whole_device = true;
    setup.taps = false;
    let cluster = setup.start_by(&files, Instance::engine).map_err(|e| e.to_string())?;
    let pool = cluster.node.pool().map_or(0, |pool| pool.shape().block_bytes() * pool.blocks() as usize);
    let at_start = free()?;
    let streams: Vec<_> = (0..32).map(|i| cluster.submit(prompt(i, 300), 16, false)).collect();
    let completed = streams.into_iter().map(tokens).filter(|tokens| tokens.len() == 16).count();
    let after = free()?;
    cluster.stop();
    let returned = free()?;
    let reserve = (total / 200).max(256 << 20);
    let mib = |bytes: usize| bytes >> 20;
    let summary = format!(
        "of {} MiB a pool took {}, {} were left at start and {} after 32 requests, of a reserve of {}; {} free before, \
         {} afterwards",
        mib(total),
        mib(pool),
        mib(at_start),
        mib(after),
        mib(reserve),
        mib(before),
        mib(returned)
    );
    let is_reserve = |left: usize| (left as f64 - reserve as f64).abs() <= TOLERANCE * total as f64;
    if !is_reserve(at_start) || !is_reserve(after) || completed != 32 {
        return Err(summary);
    }
    if (before as f64 - returned as f64).abs() > TOLERANCE * total as f64 {
        return Err(format!("the node did not free all its memory: {summary}"));
    }

    let block = files.config.kv_shape(16, KvDtype::Bf16).block_bytes();
    let mut setup = Setup::new(FabricChoice::Shm, KvDtype::Bf16, &[2 * total / block * 16]);
    setup.device = settings.device;
    match setup.start_by(&files, Instance::engine) {
        Ok(_) => Err("a pool of twice the GPU's memory was accepted".into()),
        Err(refused) => {
            let refused = refused.to_string();
            println!("    {refused}");
            let advised = ["out of memory", "the KV pool", " free)", "reduce --kv-memory"];
            match advised.iter().find(|word| !refused.contains(**word)) {
                Some(missing) => Err(format!("the refusal does not say {missing:?}: {refused}")),
                None => Ok(summary),
            }
        }
    }
}
