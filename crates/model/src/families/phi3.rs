//! Phi-3 and Phi-4.

use super::*;

pub(super) const PHI3: Description = Description {
    family: Family::Phi3,
    names: &[("phi3", "Phi3ForCausalLM")],
    defaults: &[("rms_norm_eps", 1e-5), ("partial_rotary_factor", 1.0)],
    eos: &[32_000],
    naming: Naming {
        fused: &[("self_attn.qkv_proj.weight", &[P::Q, P::K, P::V]), ("mlp.gate_up_proj.weight", &[P::Gate, P::Up])],
        ..Naming::LLAMA
    },
    gguf_names: &["phi3"],
    gguf_keys: &[WINDOW_KEY],
    gguf_naming: GgufNaming::FUSED_GATE_UP,
    describe: |reader| reader.with_one_window(),
    ..BASE
};
