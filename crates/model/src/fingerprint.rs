//! Hashes of a model's configuration and weights, for the model fingerprint. Disk caches depend on their values, so
//! they are computed from explicit encodings and never from Rust names.

use distkv_compute::device::experts::{ExpertGroups, Gating, Routing, Scoring};
use distkv_compute::device::tensor::{RawTensor, Scales};
use distkv_compute::device::{
    AttentionShape, DeltaShape, IndexShape, LatentShape, NgramHash, QueryScaling, Rope, UpdateRule,
};

use crate::config::{
    AttentionKind, Compressed, Extras, Family, FeedForwardKind, History, KvScales, LatentKind, Mixer, Mixing, Mixture,
    ModelConfig, Ngrams, Sparse, Streams, TokenInputs,
};
use crate::order::possible_params;
use crate::weights::{Param, WeightSource};

/// Bytes of weights per CRC.
const CRC_BYTES: usize = 64 << 10;

pub fn hash_config(config: &ModelConfig) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("distkv model config v1");
    config.feed(&mut hasher);
    // Settings that the first release lacked are appended only where they are used, so that its caches stay valid.
    if config.mixers.iter().any(|mixer| *mixer != Mixer::ATTENTION) {
        "mixers".feed(&mut hasher);
        config.mixers.feed(&mut hasher);
    }
    if let Some(groups) = config.mixture.as_ref().and_then(|mixture| mixture.routing.groups) {
        "expert groups".feed(&mut hasher);
        groups.feed(&mut hasher);
    }
    if !config.kv_scales.is_empty() {
        "kv scales".feed(&mut hasher);
        config.kv_scales.feed(&mut hasher);
    }
    if let Some(eps) = config.extras.recurrent_norm_eps {
        "recurrent norm".feed(&mut hasher);
        eps.feed(&mut hasher);
    }
    if !config.extras.feed_forwards.is_empty() {
        "feed-forward blocks".feed(&mut hasher);
        config.extras.feed_forwards.feed(&mut hasher);
    }
    let has_norm = |mixer: &Mixer| matches!(mixer, Mixer::Attention(AttentionKind { weightless_norm: true, .. }));
    if config.mixers.iter().any(has_norm) {
        "weightless norms".feed(&mut hasher);
    }
    if let Some(streams) = config.extras.streams {
        "streams".feed(&mut hasher);
        (streams, config.extras.sigmoid_recurrent_gate).feed(&mut hasher);
        config.index_shape().map(|index| (index, index.pooling)).feed(&mut hasher);
        config.extras.ngrams.feed(&mut hasher);
    }
    if config.delta_shape().is_some_and(|shape| shape.rule == UpdateRule::DeltaByChannel) {
        "decay by channel".feed(&mut hasher);
        config.extras.least_log_decay.feed(&mut hasher);
    }
    if !config.extras.latent_sources.is_empty() {
        "latent sources".feed(&mut hasher);
        config.extras.latent_sources.feed(&mut hasher);
    }
    if config.has_head() {
        "prediction head".feed(&mut hasher);
    }
    if let Some(assistant) = config.assistant() {
        "assistant".feed(&mut hasher);
        assistant.layers.feed(&mut hasher);
    }
    *hasher.finalize().as_bytes()
}

/// The checksums of a tensor, or of a chunk of it.
pub(super) fn crcs(bytes: &[u8]) -> Vec<u32> {
    bytes.chunks(CRC_BYTES).map(crc32fast::hash).collect()
}

/// The digest of a tensor with these checksums.
pub(super) fn digest(crcs: &[u32]) -> blake3::Hash {
    blake3::hash(&crcs.iter().flat_map(|crc| crc.to_le_bytes()).collect::<Vec<_>>())
}

/// For a parameter, `digests` returns one digest per repack input, or else its tensor's; `None` if it is in memory.
pub(super) fn hash_digests(
    config: &ModelConfig,
    weights: &dyn WeightSource,
    digests: impl Fn(Param) -> Option<Vec<blake3::Hash>>,
) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("distkv model weights v1");
    let mut all = Vec::new();
    for (position, param) in possible_params(config).enumerate() {
        let Some(RawTensor { dtype, rows, cols, scales, bytes, .. }) = weights.get(param) else { continue };
        let inputs = weights.repack_inputs(param);
        [position, rows, cols, inputs.len()].as_slice().feed(&mut hasher);
        dtype.to_string().feed(&mut hasher);
        scales.feed(&mut hasher);
        inputs.iter().for_each(|input| input.encoding.feed(&mut hasher));
        all.extend(digests(param).unwrap_or_else(|| vec![digest(&crcs(bytes))]));
    }
    for digest in all {
        hasher.update(digest.as_bytes());
    }
    *hasher.finalize().as_bytes()
}

/// An unambiguous encoding into a hash.
pub(crate) trait Feed {
    fn feed(&self, hasher: &mut blake3::Hasher);
}

/// Implements [`Feed`] for types that convert to a `u64`.
macro_rules! feed_numbers {
    ($($type:ty: |$value:ident| $number:expr;)*) => {$(
        impl Feed for $type {
            fn feed(&self, hasher: &mut blake3::Hasher) {
                let $value = *self;
                hasher.update(&u64::to_le_bytes($number));
            }
        }
    )*};
}

/// Implements [`Feed`] for structs, in the listed order of fields. A field that is not listed is a compile error. The
/// ones after a semicolon are covered by [`hash_config`], follow from the family or the weights' shapes, or, if only images
/// depend on them, are covered by the tower's fingerprint.
macro_rules! feed_structs {
    ($($type:ty { $($field:ident),* $(; $($later:ident),*)? })*) => {$(
        impl Feed for $type {
            fn feed(&self, hasher: &mut blake3::Hasher) {
                let Self { $($field,)* $($($later: _),*)? } = self;
                $($field.feed(hasher);)*
            }
        }
    )*};
}

feed_numbers! {
    bool: |value| value.into();
    u8: |value| value.into();
    u32: |value| value.into();
    u64: |value| value;
    usize: |value| value as u64;
    f32: |value| value.to_bits().into();
    Gating: |gating| match gating {
        Gating::Silu => 0,
        Gating::Gelu => 1,
        Gating::Clamped => 2,
        Gating::SquaredRelu => 3,
        Gating::Xielu { .. } => 4,
        Gating::Limited(limit) => 5 | u64::from(limit.to_bits()) << 32,
    };
    Scoring: |scoring| match scoring {
        Scoring::Softmax => 0,
        Scoring::Sigmoid => 1,
        Scoring::SqrtSoftplus => 2,
    };
    FeedForwardKind: |kind| match kind {
        FeedForwardKind::Absent => 0,
        FeedForwardKind::Dense => 1,
        FeedForwardKind::Experts => 2,
    };
    Family: |family| match family {
        Family::Llama => 0,
        Family::Mistral => 1,
        Family::Ministral3 => 2,
        Family::Qwen2 => 3,
        Family::Qwen3 => 4,
        Family::Phi3 => 5,
        Family::Granite => 6,
        Family::Gemma3 => 7,
        Family::Gemma4 => 8,
        Family::Glm4 => 9,
        Family::Mixtral => 10,
        Family::Qwen3Moe => 11,
        Family::Glm4Moe => 12,
        Family::GptOss => 13,
        Family::Granite4 => 14,
        Family::Olmo2 => 15,
        Family::Olmo3 => 16,
        Family::SmolLm3 => 17,
        Family::Qwen3Next => 18,
        Family::Qwen35 => 19,
        Family::Qwen35Moe => 20,
        Family::DeepseekV2 => 21,
        Family::DeepseekV3 => 22,
        Family::Mistral4 => 23,
        Family::MinimaxM2 => 24,
        Family::Apertus => 25,
        Family::NemotronH => 26,
        Family::DeepseekV32 => 27,
        Family::GlmMoeDsa => 28,
        Family::GraniteMoe => 29,
        Family::Bert => 30,
        Family::Roberta => 31,
        Family::XlmRoberta => 32,
        Family::Mpnet => 33,
        Family::NomicBert => 34,
        Family::ModernBert => 35,
        Family::EmbeddingGemma => 36,
        Family::Llama4 => 37,
        Family::Qwen4 => 38,
        Family::Glm5Next => 39,
        Family::MistralLarge4 => 40,
        Family::DeepseekV4 => 41,
    };
}

feed_structs! {
    ModelConfig {
        family, layers, hidden, attention, ffn, mixture, vocab, norm_eps, rope, max_positions, tied_embeddings, windows,
        eos, bos, extras; mixers, kv_scales
    }
    Extras {
        embedding_scale, logit_scale, gelu, norm_offset, local_rope, short_rope, query_scaling, full_heads, shared_kv,
        wide_ffn, normed_values, values_are_keys, logit_cap, token_inputs, keeps_all_kv;
        rope_axes, bidirectional, ungated, feed_forwards, recurrent_norm_eps, head, numbers_blocks, input_vocab,
        chunks_attention, sigmoid_recurrent_gate, streams, ngrams, least_log_decay, bottleneck_eps, latent_sources
    }
    AttentionShape { heads, kv_heads, head_dim, scale; latent }
    Mixture { experts, ffn, routing, gating, dense_layers, shared, parallel; latent, weighs_inputs, hashed_layers }
    Routing { chosen, scoring, normalised, scale; groups }
    Rope { inv_freq, magnitude, interleaved }
    QueryScaling { beta, interval; replaces_rope }
    TokenInputs { width, vocab }
    AttentionKind { rope, gated, norm_spans_heads; weightless_norm, index }
    LatentShape { heads, rank, nope_dim, rope_dim, value_dim, scale; padding }
    DeltaShape { key_heads, value_heads, key_dim, value_dim, taps, tiled_heads; rule }
    IndexShape { heads, dim, top_k, interleaved; pooling, pooler }
    Compressed { query_rank, output_groups, output_rank, window, history }
    Streams { count, mixing }
    Ngrams { hash, dim, rows, taps; shard_rows }
    NgramHash { multipliers, head_rows, boundary }
    Sparse { index, is_shared }
    ExpertGroups { count, chosen, by_top_two }
    KvScales { key, value }
    std::ops::Range<usize> { start, end }
}

impl Feed for Mixer {
    fn feed(&self, hasher: &mut blake3::Hasher) {
        match *self {
            Self::Attention(kind) => (0u32, kind).feed(hasher),
            Self::Latent(LatentKind { shape, query_rank, sparse: None }) => (1u32, (shape, query_rank)).feed(hasher),
            Self::Recurrent(shape @ DeltaShape { rule: UpdateRule::Delta, .. }) => (2u32, shape).feed(hasher),
            Self::Recurrent(shape @ DeltaShape { rule: UpdateRule::Mamba2, .. }) => (3u32, shape).feed(hasher),
            Self::Latent(LatentKind { shape, query_rank, sparse: Some(sparse) }) => {
                (4u32, ((shape, query_rank), sparse)).feed(hasher);
            }
            Self::Recurrent(shape @ DeltaShape { rule: UpdateRule::DeltaByChannel, .. }) => (5u32, shape).feed(hasher),
            Self::Compressed(layer) => (6u32, layer).feed(hasher),
        }
    }
}

impl Feed for History {
    fn feed(&self, hasher: &mut blake3::Hasher) {
        match *self {
            Self::Nothing => 0u32.feed(hasher),
            Self::Selected(index) => (1u32, index).feed(hasher),
            Self::All { ratio } => (2u32, ratio).feed(hasher),
            Self::Tokens => 3u32.feed(hasher),
        }
    }
}

impl Feed for Mixing {
    fn feed(&self, hasher: &mut blake3::Hasher) {
        match *self {
            Self::Gated { rank } => rank.feed(hasher),
            // No bottleneck has the size 0.
            Self::Balanced { iterations, eps, weighs_last: _ } => (0u32, (iterations, eps)).feed(hasher),
        }
    }
}

impl Feed for Scales<'_> {
    fn feed(&self, hasher: &mut blake3::Hasher) {
        let Self { block, values } = self;
        (*block, values.len()).feed(hasher);
        hasher.update(bytemuck::cast_slice(values));
    }
}

impl Feed for str {
    fn feed(&self, hasher: &mut blake3::Hasher) {
        self.len().feed(hasher);
        hasher.update(self.as_bytes());
    }
}

impl<T: Feed> Feed for [T] {
    fn feed(&self, hasher: &mut blake3::Hasher) {
        self.len().feed(hasher);
        self.iter().for_each(|item| item.feed(hasher));
    }
}

impl<T: Feed> Feed for Option<T> {
    fn feed(&self, hasher: &mut blake3::Hasher) {
        self.as_slice().feed(hasher);
    }
}

impl<A: Feed, B: Feed> Feed for (A, B) {
    fn feed(&self, hasher: &mut blake3::Hasher) {
        self.0.feed(hasher);
        self.1.feed(hasher);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::os::unix::fs::FileExt;
    use std::path::Path;

    use distkv_compute::device::tensor::DType;
    use serde_json::{Value, json};

    use super::*;
    use crate::load;
    use crate::stream::{CHUNK_BYTES, hash_weights};
    use crate::synth::{Scaling, synth_fp8_to, synth_int4_to, synth_to};
    use crate::weights::LayerParam;

    fn config() -> ModelConfig {
        ModelConfig {
            family: Family::Llama,
            layers: 1,
            mixers: vec![Mixer::ATTENTION],
            kv_scales: Vec::new(),
            hidden: 8,
            attention: AttentionShape { heads: 2, kv_heads: 1, head_dim: 4, scale: 0.5, latent: None },
            ffn: 16,
            mixture: Some(Mixture {
                experts: 4,
                ffn: 32,
                routing: Routing { chosen: 2, scoring: Scoring::Softmax, normalised: true, scale: 1.5, groups: None },
                gating: Gating::Clamped,
                dense_layers: 0,
                hashed_layers: 0,
                shared: 3,
                parallel: false,
                latent: None,
                weighs_inputs: false,
            }),
            vocab: 100,
            norm_eps: 1e-5,
            rope: Rope { inv_freq: vec![1.0, 0.01], magnitude: 1.0, interleaved: false },
            max_positions: 64,
            tied_embeddings: true,
            windows: vec![Some(8)],
            eos: vec![2],
            bos: None,
            extras: Extras {
                query_scaling: Some(QueryScaling { beta: 0.1, interval: 16, replaces_rope: false }),
                token_inputs: Some(TokenInputs { width: 5, vocab: 6 }),
                ..Extras::default()
            },
        }
    }

    struct OneTensor(Param, Vec<u8>);

    impl WeightSource for OneTensor {
        fn get(&self, param: Param) -> Option<RawTensor<'_>> {
            let bytes = &self.1[..];
            let cols = self.1.len() / 2;
            (param == self.0).then_some(RawTensor {
                dtype: DType::Bf16,
                rows: 1,
                cols,
                bytes,
                stored: None,
                scales: None,
            })
        }

        fn total_bytes(&self) -> u64 {
            self.1.len() as u64
        }
    }

    /// A change of these values makes every disk cache cold.
    #[test]
    fn the_hashes_have_known_values() {
        let hex = |hash| blake3::Hash::from_bytes(hash).to_hex()[..16].to_owned();
        let weights = OneTensor(Param::Layer(0, LayerParam::ExpertUp(1)), (0..=255).collect::<Vec<u8>>().repeat(300));
        let hashes = [hash_config(&config()), hash_weights(&config(), &weights).unwrap()];
        assert_eq!(hashes.map(hex), ["870e23d2bd7855cd", "526f511ec8d96d2c"]);
    }

    #[test]
    fn configurations_have_different_hashes() {
        let edits: [fn(&mut ModelConfig); 10] = [
            |config| config.mixers = vec![Mixer::Attention(AttentionKind { rope: false, ..AttentionKind::PLAIN })],
            |config| config.kv_scales = vec![KvScales { key: 0.5, value: 1.0 }],
            |config| {
                config.mixture.as_mut().unwrap().routing.groups =
                    Some(ExpertGroups { count: 2, chosen: 1, by_top_two: true })
            },
            |_| {},
            |config| config.rope.inv_freq[1] = 0.01f32.next_up(),
            |config| config.rope.interleaved = true,
            |config| config.windows = vec![None],
            |config| config.extras.local_rope = Some(config.rope.clone()),
            |config| config.extras.query_scaling = Some(QueryScaling { beta: 0.1, interval: 17, replaces_rope: false }),
            |config| config.bos = config.eos.pop(),
        ];
        let hashes = edits.map(|edit| {
            let mut config = config();
            edit(&mut config);
            hash_config(&config)
        });
        assert_eq!(HashSet::from(hashes).len(), hashes.len());
    }

    #[test]
    fn every_piece_of_a_large_tensor_and_its_role_are_hashed() {
        let len = 2 * CHUNK_BYTES + 2;
        let k = Param::Layer(0, LayerParam::K);
        let hash = |param, changed: Option<usize>| {
            let mut bytes = vec![0; len];
            changed.into_iter().for_each(|at| bytes[at] = 1);
            hash_weights(&config(), &OneTensor(param, bytes)).unwrap()
        };
        let mut hashes = vec![hash(k, None), hash(Param::Layer(0, LayerParam::V), None)];
        hashes.extend([0, CRC_BYTES, CHUNK_BYTES - 1, CHUNK_BYTES, len - 1].map(|at| hash(k, Some(at))));
        assert_eq!(hashes.iter().collect::<HashSet<_>>().len(), hashes.len());
    }

    /// Flips the lowest bit of the last element of each tensor in turn.
    fn assert_every_tensor_is_hashed(dir: &Path) {
        let path = dir.join("model.safetensors");
        let files = load::open(dir).unwrap();
        let hash = || {
            let weights = crate::safetensors::SafetensorsWeights::open(dir, &files.config, files.params).unwrap();
            hash_weights(&files.config, &weights).unwrap()
        };
        let original = hash();
        let bytes = std::fs::read(&path).unwrap();
        let file = std::fs::File::options().write(true).open(&path).unwrap();
        // These are validated against the configuration, or not used.
        let ignored = ["weight_shape", "g_idx", "input_scale"];
        let tensors = safetensors::SafeTensors::deserialize(&bytes).unwrap().tensors();
        for (name, tensor) in tensors.iter().filter(|(name, _)| !ignored.iter().any(|end| name.ends_with(end))) {
            let at = tensor.data().as_ptr_range().end.addr() - bytes.as_ptr().addr() - tensor.dtype().bitsize() / 8;
            file.write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
            assert_ne!(hash(), original, "{name}");
            file.write_all_at(&[bytes[at]], at as u64).unwrap();
        }
        assert_eq!(hash(), original);
    }

    #[test]
    fn one_bit_of_any_weight_bias_scale_or_zero_point_changes_the_hash() {
        let dense = json!({
            "model_type": "qwen2", "hidden_size": 128, "intermediate_size": 128, "num_hidden_layers": 1,
            "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 512, "max_position_embeddings": 64
        });
        let golden: Value = serde_json::from_str(include_str!("../../../tests/golden/models/gpt-oss.json")).unwrap();
        let dirs = [(); 4].map(|()| tempfile::tempdir().unwrap());
        synth_to(dirs[0].path(), &dense, 1, DType::Bf16).unwrap();
        synth_fp8_to(dirs[1].path(), &dense, 1, Scaling::Tensor).unwrap();
        synth_int4_to(dirs[2].path(), &dense, 1).unwrap();
        synth_to(dirs[3].path(), &golden["config"], 1, DType::Bf16).unwrap();
        dirs.iter().for_each(|dir| assert_every_tensor_is_hashed(dir.path()));
    }
}
