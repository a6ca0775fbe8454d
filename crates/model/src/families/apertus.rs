//! Apertus: Llama with a QK-norm, and with xIELU in place of the gated activation.
//!
//! Apertus 1.5 also embeds the tokens of images and audio, which its LM head lacks.

use super::*;
use crate::config::Ungated;

pub(super) const APERTUS: Description = Description {
    family: Family::Apertus,
    names: &[("apertus", "ApertusForCausalLM"), ("apertus1p5_text", "Apertus1p5TextForCausalLM")],
    fields: &[&["post_norm", "qk_norm", "output_vocab_size"]],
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
        config.model.extras.ungated = Some(Ungated::Xielu);
        config.params.qk_norm = true;
        let model = &mut config.model;
        if let Some(outputs) = reader.fields.count("output_vocab_size", model.vocab)?.filter(|n| *n < model.vocab) {
            reader.require("tie_word_embeddings", false)?;
            model.extras.input_vocab = Some(std::mem::replace(&mut model.vocab, outputs));
        }
        Ok(config)
    },
    ..BASE
};
