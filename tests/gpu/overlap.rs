//! `--overlap-kv-transfers`: KV leaves a debtor layer by layer during its steps, and creditors store it in the
//! background.

use distkv_compute::device::tensor::DType;
use distkv_cuda::LendingOptions;
use distkv_engine::node::transports::FabricChoice;
use distkv_fabric::verbs::device::names;
use distkv_fabric::verbs::sys::Lib;
use distkv_kv::rblock::KvDtype;
use serde_json::json;

use crate::cluster::{Setup, model_of};
use crate::goldens::complete;
use crate::longest::uneven_prompt;
use crate::models::condition;
use crate::reference::{Reference, greedy};
use crate::{Settings, text};

/// Prompt tokens and rows per chunk without `--models`, and with it. The former wrap around a creditor's ring.
const SIZES: [(usize, usize); 2] = [(4400, 1024), (112, 48)];
const OUTPUT_TOKENS: usize = 3;

/// All logits match the reference, on each path that KV can take: to a peer GPU's ring, through host memory to a ring
/// or to a pool on the host, and through an RDMA adapter if there is one.
pub fn overlap(settings: &Settings) -> Result<String, String> {
    let (tokens, chunk) = SIZES[usize::from(settings.is_short())];
    let folder = tempfile::tempdir().map_err(text)?;
    let heads = if settings.is_short() { 1 } else { 16 };
    let sizes = json!({
        "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 3, "head_dim": 64,
        "num_attention_heads": heads, "num_key_value_heads": heads
    });
    let mut files = model_of(folder.path(), sizes, DType::Bf16);
    condition(&mut files);
    let mut paths = vec![(FabricChoice::Shm, true), (FabricChoice::Tcp, true), (FabricChoice::Shm, false)];
    if Lib::get().is_ok_and(|lib| names(lib).is_ok_and(|adapters| !adapters.is_empty())) {
        paths.push((FabricChoice::Verbs, true));
    }
    let mut reference = Reference::new(&files, KvDtype::Bf16)?;
    for &(fabric, device_lends) in &paths {
        let cluster = Setup {
            device: settings.device,
            device_lends,
            chunk,
            // Every row of a chunk needs logits.
            sequences: chunk,
            gpu_lending: LendingOptions { overlap_transfers: true, ..Default::default() },
            ..Setup::new(fabric, KvDtype::Bf16, &[chunk + 16, 2 * tokens])
        }
        .start(&files);
        let (completion, logits) = complete(&cluster, greedy(uneven_prompt(tokens), OUTPUT_TOKENS))?;
        cluster.stop();
        reference.compare_with_logits(&completion, &logits)?;
        reference.verdict().map_err(|error| format!("{fabric:?}, creditor on a GPU: {device_lends}: {error}"))?;
    }
    Ok(format!("{} paths; {}", paths.len(), reference.verdict()?))
}
