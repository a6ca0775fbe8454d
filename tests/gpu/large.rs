//! A model as wide as Llama-3-8B against the f32 reference: layer by layer, and end to end with all, half and a tenth
//! of its KV in the local pool.

use distkv_engine::node::transports::FabricChoice;
use distkv_model::synth;

use crate::Settings;
use crate::cases::named;
use crate::cluster::{Setup, prompt};
use crate::goldens::complete;
use crate::layers::LayerCheck;
use crate::models::{Format, Model, condition};
use crate::reference::{Reference, greedy};

/// Fewer layers and a smaller vocabulary than the real model keep the reference fast.
const LAYERS: usize = 4;
const VOCAB: usize = 8192;
const PROMPT_TOKENS: usize = 624;
const OUTPUT_TOKENS: usize = 16;
/// Rows of the first step of the layer-by-layer check: enough for cuBLASLt to take the GEMMs.
const PREFILL_ROWS: usize = 272;

pub fn large(settings: &Settings) -> Result<String, String> {
    let mut config = synth::shape("llama-3-8b").ok_or("the shape llama-3-8b is missing")?;
    for (name, value) in
        [("num_hidden_layers", LAYERS), ("vocab_size", VOCAB), ("bos_token_id", 1), ("eos_token_id", 2)]
    {
        config[name] = value.into();
    }
    let model = Model { name: "llama-3-8b".into(), config, seed: 1 };
    let mut checkpoint = model.write(Format::BF16)?;
    let formats = [Format::BF16, Format::FP8_KV];
    for format in formats {
        let report = LayerCheck::new(&checkpoint.files, format, PREFILL_ROWS)?.run(settings)?;
        println!("    layer by layer, {}", named(&model.name, || report.verdict())?);
    }
    condition(&mut checkpoint.files);
    let all = PROMPT_TOKENS + OUTPUT_TOKENS;
    let mut summary = Vec::new();
    for format in formats {
        let mut reference = Reference::new(&checkpoint.files, format.kv)?;
        // With chunks of 16 rows, prefill takes the decode kernels.
        let runs: [(&[usize], usize); 4] =
            [(&[2 * all], 48), (&[2 * all], 16), (&[all / 2, 2 * all], 48), (&[all / 10, 2 * all], 48)];
        for (pools, chunk) in runs {
            let setup = Setup::new(FabricChoice::Shm, format.kv, pools);
            let cluster =
                Setup { device: settings.device, device_lends: true, chunk, ..setup }.start(&checkpoint.files);
            let (completion, logits) = complete(&cluster, greedy(prompt(1, PROMPT_TOKENS), OUTPUT_TOKENS))?;
            cluster.stop();
            reference.compare_with_logits(&completion, &logits)?;
            reference.verdict().map_err(|error| format!("{format}, pools of {pools:?}, chunks of {chunk}: {error}"))?;
        }
        summary.push(format!("{format}: {}", reference.verdict()?));
    }
    Ok(summary.join("; "))
}
