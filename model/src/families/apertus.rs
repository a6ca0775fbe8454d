//! Apertus: Llama with a QK-norm, and with xIELU in place of the gated activation.

use super::*;
use crate::config::Ungated;

pub(super) const APERTUS: Description = Description {
    family: Family::Apertus,
    names: &[("apertus", "ApertusForCausalLM")],
    fields: &[&["qk_norm"]],
    defaults: &[("rms_norm_eps", 1e-5), ("rope_theta", 12e6)],
    activation: ("hidden_act", &["xielu"]),
    naming: Naming {
        renamed: &[(P::AttentionNorm, "attention_layernorm.weight"), (P::MlpNorm, "feedforward_layernorm.weight")],
        ..Naming::LLAMA
    },
    gguf_names: &["apertus"],
    describe: |reader| {
        reader.reject_windows()?;
        // The published configurations have switches that transformers ignores.
        reader.require("qk_norm", true)?;
        reader.require("post_norm", false)?;
        let mut config = reader.llama()?;
        (config.model.extras.ungated, config.params.qk_norm) = (Some(Ungated::Xielu), true);
        Ok(config)
    },
    ..BASE
};
