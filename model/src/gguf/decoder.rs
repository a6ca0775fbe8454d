//! The parts of the configuration that all architectures share.

use super::config::{GgufConfig, eos, id};
use super::metadata::{Metadata, show};
use super::parse::Value;
use super::rope::Rotary;
use crate::config::{Extras, Mixer, ModelConfig};
use crate::device::AttentionShape;
use crate::error::{ModelError, Result};
use crate::hf::{MAX_DIM, MAX_HEAD_DIM, MAX_LAYERS};
use crate::params::OptionalParams;
use crate::rope;

impl Metadata<'_, '_> {
    /// The model as a Llama.
    pub fn llama(&self) -> Result<GgufConfig> {
        self.llama_with_ffn(self.required_count("feed_forward_length", MAX_DIM)?)
    }

    pub fn llama_with_ffn(&self, ffn: usize) -> Result<GgufConfig> {
        let attention = self.attention()?;
        self.decoder(attention, self.rotary(attention.head_dim)?, ffn)
    }

    /// A dense model with full attention in every layer.
    pub fn decoder(&self, attention: AttentionShape, rotary: Rotary, ffn: usize) -> Result<GgufConfig> {
        let (Rotary { theta, dims, scaling }, layers, vocab) = (rotary, self.layers()?, self.vocab()?);
        let present = |name| self.has_tensor(0, name);
        Ok(GgufConfig {
            params: OptionalParams {
                qkv_bias: present("attn_q.bias"),
                o_bias: present("attn_output.bias"),
                mlp_bias: present("ffn_gate.bias"),
                scaled_layers: present("layer_output_scale.weight"),
                ..OptionalParams::default()
            },
            model: ModelConfig {
                family: self.architecture.family,
                layers,
                mixers: vec![Mixer::ATTENTION; layers],
                hidden: self.required_count("embedding_length", MAX_DIM)?,
                attention,
                ffn,
                mixture: None,
                vocab,
                norm_eps: self.norm_eps()? as f32,
                rope: rope::resolve(theta, dims, &scaling, self.architecture.interleaved_rope),
                max_positions: self.required_count("context_length", MAX_DIM)?,
                tied_embeddings: self.gguf.tensor("output.weight").is_none(),
                windows: Vec::new(),
                eos: eos(self.gguf, vocab)?,
                bos: id(self.gguf, "bos", vocab)?,
                extras: Extras { short_rope: rope::resolve_short(theta, dims, &scaling), ..Extras::default() },
                kv_scales: Vec::new(),
            },
            scaling,
            is_embedding: false,
        })
    }

    pub fn norm_eps(&self) -> Result<f64> {
        self.required("attention.layer_norm_rms_epsilon", self.positive("attention.layer_norm_rms_epsilon")?)
    }

    fn vocab(&self) -> Result<usize> {
        let error = |problem: String| ModelError::tensor(self.gguf.file, "token_embd.weight", problem);
        let embedding = self.gguf.tensor("token_embd.weight").ok_or_else(|| error("the tensor is missing".into()))?;
        let vocab = embedding.dims.get(1).copied().unwrap_or(1);
        if vocab > MAX_DIM {
            return Err(error(format!("{vocab} tokens are too many")));
        }
        if let Some(n) = self.count("vocab_size", MAX_DIM)?.filter(|n| *n != vocab) {
            return Err(self.error("vocab_size", format!("the value is {n}, but token_embd.weight has {vocab} rows")));
        }
        Ok(vocab)
    }

    pub fn attention(&self) -> Result<AttentionShape> {
        let hidden = self.required_count("embedding_length", MAX_DIM)?;
        let heads = self.required_count("attention.head_count", MAX_DIM)?;
        let kv_heads = self.count("attention.head_count_kv", MAX_DIM)?.unwrap_or(heads);
        if heads % kv_heads != 0 {
            let problem = format!("{kv_heads} does not divide head_count ({heads})");
            return Err(self.error("attention.head_count_kv", problem));
        }
        let head_dim = match self.count("attention.key_length", MAX_HEAD_DIM)? {
            Some(dim) => dim,
            None if hidden.is_multiple_of(heads) => hidden / heads,
            None => {
                let problem = format!("{heads} does not divide embedding_length ({hidden}) and there is no key_length");
                return Err(self.error("attention.head_count", problem));
            }
        };
        if head_dim % 2 != 0 || head_dim == 0 || head_dim > MAX_HEAD_DIM {
            let problem = format!("{head_dim} is not an even number from 2 to {MAX_HEAD_DIM}");
            return Err(self.error("attention.key_length", problem));
        }
        let other = self.count("attention.value_length", MAX_DIM)?.filter(|n| *n != head_dim);
        let rotary_dim = self.count("rope.dimension_count", MAX_DIM)?.filter(|n| *n != head_dim);
        for (name, other) in [("attention.value_length", other), ("rope.dimension_count", rotary_dim)] {
            let may_be_partial = name == "rope.dimension_count" && self.architecture.partial_rope;
            if let Some(other) = other.filter(|n| !may_be_partial || *n > head_dim || *n % 2 != 0) {
                return Err(self.error(name, format!("{other} differs from head size {head_dim}: not supported")));
            }
        }
        if heads.checked_mul(head_dim).is_none_or(|width| width > MAX_DIM) {
            return Err(self.error("attention.head_count", format!("{heads} heads of size {head_dim} are too large")));
        }
        Ok(AttentionShape { heads, kv_heads, head_dim, scale: (head_dim as f64).powf(-0.5) as f32, latent: None })
    }

    /// The sliding window of all layers, if there is one.
    pub fn window(&self) -> Result<Option<u32>> {
        let Some(value) = self.raw("attention.sliding_window") else { return Ok(None) };
        let window = value.as_u64().and_then(|window| u32::try_from(window).ok());
        let error = || self.error("attention.sliding_window", format!("expected an integer, found {}", show(value)));
        Ok(Some(window.ok_or_else(error)?).filter(|window| *window > 0))
    }

    /// The sliding window of each layer; empty if there is none. By default, one layer in `period` has full attention.
    pub fn periodic_windows(&self, period: usize) -> Result<Vec<Option<u32>>> {
        let (Some(window), key) = (self.window()?, "attention.sliding_window_pattern") else { return Ok(Vec::new()) };
        let sliding = match self.raw(key) {
            Some(Value::Array(_)) => self.required(key, self.layer_flags(key)?)?,
            _ => self.all_but_every(self.count(key, MAX_LAYERS)?.unwrap_or(period))?,
        };
        Ok(sliding.into_iter().map(|sliding| sliding.then_some(window)).collect())
    }

    /// A flag for each layer, which is false for the last of every `period` layers.
    pub fn all_but_every(&self, period: usize) -> Result<Vec<bool>> {
        Ok((1..=self.layers()?).map(|layer| layer % period != 0).collect())
    }
}
