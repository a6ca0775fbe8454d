//! Llama. Read this family first: every other is described by its differences from it.
//!
//! A layer normalizes the residual stream with RMSNorm, and adds grouped-query attention with RoPE. It then normalizes
//! the stream again, and adds a SwiGLU MLP. [`Reader::llama`] turns the fields of `config.json` into the list of such
//! layers, and the [forward pass](crate::forward) runs that list without knowing the family.

use distkv_compute::device::AttentionShape;

use super::rope::Rotary;
use super::*;
use crate::config::Extras;
use crate::rope::{resolve, resolve_short};

/// What other families start from: Llama, without its GGUF architecture.
pub(super) const BASE: Description = Description {
    family: Family::Llama,
    describe: |reader| {
        reader.reject_windows()?;
        reader.llama()
    },
    names: &[("llama", "LlamaForCausalLM")],
    fields: &[],
    rope_by_layer_type: false,
    full_attention: &["full_attention", "attention"],
    defaults: &[("mlp_bias", 0.0)],
    bos: Some(1),
    eos: &[2],
    activation: ("hidden_act", &["silu", "swish"]),
    naming: Naming::LLAMA,
    head: None,
    gguf_names: &[],
    gguf_matches: |_| true,
    gguf_keys: &[],
    gguf_fields: |_| Ok(json!({})),
    gguf_interleaves_rope: false,
    gguf_naming: GgufNaming::LLAMA,
};

pub(super) const LLAMA: Description = Description { gguf_names: &["llama"], gguf_interleaves_rope: true, ..BASE };

impl Reader<'_> {
    /// A decoder with GQA and RoPE in every layer, pre-norms, and dense SwiGLU MLPs.
    pub fn llama(&self) -> Result<ParsedConfig> {
        let heads = self.heads()?;
        self.decoder(heads, self.rotary(self.rotary_dims(heads.head_dim)?)?)
    }

    /// Like [`llama`](Self::llama), for a family with other heads or another RoPE.
    pub fn decoder(&self, attention: AttentionShape, Rotary { theta, dims, scaling }: Rotary) -> Result<ParsedConfig> {
        let (name, known) = self.family.activation;
        if let Some(other) = self.fields.string(name)?.filter(|function| !known.contains(function)) {
            return Err(self.fields.error(name, format!("\"{other}\" is not supported; expected \"{}\"", known[0])));
        }
        if self.default("mlp_bias").is_none() {
            self.require("mlp_bias", false)?;
        }
        let layers = self.layers()?;
        let bias = self.flag("attention_bias")?;
        let mut max_positions = self.count("max_position_embeddings", MAX_DIM)?;
        if let (RopeScaling::Yarn { factor, original, .. }, false) = (&scaling, self.is_gguf()) {
            max_positions = max_positions.max((factor * original).clamp(1.0, MAX_DIM as f64) as usize);
        }
        let model = ModelConfig {
            family: self.family.family,
            layers,
            mixers: vec![Mixer::ATTENTION; layers],
            hidden: self.count("hidden_size", MAX_DIM)?,
            attention,
            ffn: self.count("intermediate_size", MAX_DIM)?,
            mixture: None,
            vocab: self.count("vocab_size", MAX_DIM)?,
            norm_eps: self.positive("rms_norm_eps", 1e-6)? as f32,
            rope: resolve(theta, dims, &scaling, false),
            max_positions,
            tied_embeddings: self.flag("tie_word_embeddings")?,
            windows: Vec::new(),
            eos: Vec::new(),
            bos: None,
            extras: Extras { short_rope: resolve_short(theta, dims, &scaling), ..Extras::default() },
            kv_scales: Vec::new(),
        };
        let mlp_bias = self.flag("mlp_bias")?;
        let naming = self.family.naming;
        let params = OptionalParams { qkv_bias: bias, o_bias: bias, mlp_bias, naming, ..OptionalParams::default() };
        Ok(ParsedConfig { model, params, scaling })
    }

    pub fn heads(&self) -> Result<AttentionShape> {
        let fields = self.fields;
        let hidden = self.count("hidden_size", MAX_DIM)?;
        let heads = self.count("num_attention_heads", MAX_DIM)?;
        let kv_heads = self.nullable("num_key_value_heads", MAX_DIM)?.unwrap_or(heads);
        if heads % kv_heads != 0 {
            let problem = format!("{kv_heads} does not divide {} ({heads})", fields.name("num_attention_heads"));
            return Err(fields.error("num_key_value_heads", problem));
        }
        let head_dim = match fields.count("head_dim", MAX_HEAD_DIM)?.or(self.default("head_dim").map(|n| n as usize)) {
            Some(dim) => dim,
            None if hidden.is_multiple_of(heads) => hidden / heads,
            None => {
                let [hidden_size, head_dim] = ["hidden_size", "head_dim"].map(|name| fields.name(name));
                let problem = format!("{heads} does not divide {hidden_size} ({hidden}) and there is no {head_dim}");
                return Err(fields.error("num_attention_heads", problem));
            }
        };
        if head_dim > MAX_HEAD_DIM || head_dim % 2 != 0 {
            let problem =
                format!("{head_dim} is not an even number from 2 to {MAX_HEAD_DIM}: RoPE rotates pairs of dimensions");
            return Err(fields.error("head_dim", problem));
        }
        if heads * head_dim > MAX_DIM {
            return Err(fields.error("num_attention_heads", format!("{heads} heads of size {head_dim} are too large")));
        }
        Ok(AttentionShape { heads, kv_heads, head_dim, scale: (head_dim as f64).powf(-0.5) as f32, latent: None })
    }
}
