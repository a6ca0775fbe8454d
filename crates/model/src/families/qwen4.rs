//! Qwen3.8-Flash-Next and Qwen4: Qwen3.5's layers on several residual streams, with sparse attention. The MoE models also
//! have hashed n-gram embeddings.

use distkv_compute::device::{IndexShape, NgramHash, NgramState};

use super::*;
use crate::config::{Mixing, Ngrams, Streams};
use crate::splitmix::splitmix64;

const FIELDS: &[&str] = &[
    "indexer_budget",
    "indexer_compress_ratio",
    "indexer_head_dim",
    "indexer_kv_heads",
    "indexer_n_heads",
    "ple_embed_dim",
    "ple_layer_ids",
];

pub(super) const QWEN4: Description = Description {
    family: Family::Qwen4,
    names: &[("qwen4_text", "Qwen4ForCausalLM")],
    fields: &[qwen3_5::FIELDS, FIELDS],
    full_attention: &["full_attention", "indexed_attention"],
    defaults: &[
        ("head_dim", 256.0),
        ("partial_rotary_factor", 0.25),
        ("intermediate_size", 12288.0),
        ("norm_topk_prob", 1.0),
        ("hc_count", 4.0),
        ("hc_lowrank", 320.0),
        ("ngram_size", 3.0),
        ("heads_per_ngram", 8.0),
        ("ngram_vocab_size_base", 2e7),
        ("make_ngram_vocab_size_divisible_by", 128.0),
        ("split_ngram_parts", 512.0),
        ("ple_conv_kernel_size", 4.0),
        ("seed", 1234.0),
    ],
    naming: Naming {
        renamed: &[
            (P::AttentionNorm, "attn_hyper_connection.hc_norm.weight"),
            (P::MlpNorm, "mlp_hyper_connection.hc_norm.weight"),
            (P::IndexNorm, "self_attn.indexer.k_layernorm.weight"),
        ],
        fused: &[("self_attn.indexer.index_qk_proj.weight", &[P::IndexQ, P::IndexK])],
        ends: ["embed_tokens.weight", "hyper_connection_mixer.hc_norm.weight"],
        ..qwen3_5::QWEN3_5.naming
    },
    head: Some(HeadNaming {
        blocks: Some("mtp.layers"),
        params: &[
            "mtp.pre_fc_norm_embedding",
            "mtp.pre_fc_norm_hidden",
            "mtp.fc_embedding",
            "mtp.hyper_connection_mixer.hc_norm",
            "mtp.fc_hidden",
            "mtp.hyper_connection_mixer.input_mix_weight_down",
            "mtp.hyper_connection_mixer.input_mix_weight_up",
        ],
    }),
    gguf_names: &[],
    describe,
    ..qwen3_5::QWEN3_5
};

pub(super) const QWEN4_MOE: Description = Description {
    names: &[("qwen4_exp_text", "Qwen4ExpForCausalLM"), ("qwen4_moe_text", "Qwen4MoeForCausalLM")],
    fields: &[qwen3_5::FIELDS, FIELDS, moe::QWEN_FIELDS, &["shared_expert_intermediate_size"]],
    describe: |reader| qwen3_5::with_experts(reader, describe(reader)?),
    ..QWEN4
};

fn describe(reader: &Reader<'_>) -> Result<ParsedConfig> {
    let mut config = qwen3_5::hybrid(reader)?;
    let index = index(reader, &config.model)?;
    let model = &mut config.model;
    for mixer in &mut model.mixers {
        if let Mixer::Attention(kind) = mixer {
            kind.index = Some(index);
        }
    }
    model.max_positions = model.max_positions.min(IndexShape::MAX_POSITIONS);
    model.extras.sigmoid_recurrent_gate = reader.fields.string("output_gate_type")? == Some("sigmoid");
    if !model.extras.sigmoid_recurrent_gate {
        reader.require("output_gate_type", "silu")?;
    }
    let count = reader.count("hc_count", MAX_STREAMS)?;
    let rank = reader.count("hc_lowrank", MAX_HEAD_DIM)?;
    model.extras.streams = Some(Streams { count, mixing: Mixing::Gated { rank } });
    model.extras.ngrams = ngram_layers(reader, model)?;
    Ok(config)
}

const MAX_STREAMS: usize = 16;
const MAX_SHARDS: usize = 1 << 12;

fn index(reader: &Reader<'_>, model: &ModelConfig) -> Result<IndexShape> {
    reader.require("indexer_kv_heads", 1)?;
    let index = sparse::pooled_index(
        reader,
        ["indexer_n_heads", "indexer_head_dim", "indexer_budget", "indexer_compress_ratio"],
    )?;
    let dim = index.dim;
    // An index key gets the RoPE of attention, and must be no wider than a KV head to fit into a block.
    let sizes = 2 * model.rope.inv_freq.len()..=model.attention.head_dim;
    if !sizes.contains(&dim) || !dim.is_multiple_of(16) {
        let problem = format!("{dim} is not a multiple of 16 from {} to {}", sizes.start(), sizes.end());
        return Err(reader.fields.error("indexer_head_dim", problem));
    }
    Ok(index)
}

fn ngram_layers(reader: &Reader<'_>, model: &ModelConfig) -> Result<Vec<Option<Ngrams>>> {
    let mut numbers = reader.fields.layers("ple_layer_ids")?;
    numbers.sort_unstable();
    numbers.dedup();
    let mut layers = vec![None; if numbers.is_empty() { 0 } else { model.layers }];
    // Each head of each layer has the next prime as its number of rows.
    let is_prime = |n: &u32| *n > 1 && (2..=n.isqrt()).all(|divisor| !n.is_multiple_of(divisor));
    let mut primes = (reader.count("ngram_vocab_size_base", MAX_DIM)? as u32..).filter(is_prime);
    for (ordinal, number) in (0..).zip(numbers) {
        let layer = number.wrapping_sub(1);
        if !matches!(model.mixers.get(layer), Some(Mixer::Recurrent(shape)) if shape.value_dim >= NgramHash::MAX_TOKENS)
        {
            let problem = format!("{number} is not the number of a delta net layer, counted from 1");
            return Err(reader.fields.error("ple_layer_ids", problem));
        }
        layers[layer] = Some(ngrams(reader, model, ordinal, &mut primes)?);
    }
    Ok(layers)
}

/// For the layer that has this `ordinal` among those with n-grams.
fn ngrams(
    reader: &Reader<'_>,
    model: &ModelConfig,
    ordinal: u64,
    primes: &mut impl Iterator<Item = u32>,
) -> Result<Ngrams> {
    /// What the seed grows by from one layer to the next, and from one multiplier to the next.
    const STEPS: [u64; 2] = [10_007, 0x9e37_79b9_7f4a_7c15];
    let fields = reader.fields;
    let tokens = reader.count("ngram_size", NgramHash::MAX_TOKENS)?;
    if tokens < 2 {
        return Err(fields.error("ngram_size", "an n-gram has at least 2 tokens"));
    }
    let heads = (tokens - 1) * reader.count("heads_per_ngram", NgramHash::MAX_HEADS / (tokens - 1))?;
    let width = fields.count("ple_embed_dim", MAX_DIM)?.unwrap_or(model.hidden);
    if !width.is_multiple_of(heads) {
        return Err(fields.error("ple_embed_dim", format!("{width} is not a multiple of the {heads} n-gram heads")));
    }
    // The state holds tokens as floats.
    reader.count("vocab_size", 1 << f32::MANTISSA_DIGITS)?;
    // The multipliers are odd, and their products with tokens fit into 63 bits.
    let seed = reader.count_or_zero("seed", u32::MAX as usize)? as u64 + STEPS[0] * ordinal;
    let half_limit = i64::MAX as u64 / model.vocab as u64 / 2;
    let multiplier = |age: u64| 2 * (splitmix64(seed.wrapping_add(STEPS[1].wrapping_mul(age + 1))) % half_limit) + 1;
    let boundary = fields.tokens("eos_token_id")?.and_then(|tokens| tokens.first().copied());
    let hash = NgramHash {
        multipliers: (0..tokens as u64).map(multiplier).collect(),
        head_rows: primes.take(heads).collect(),
        boundary: fields.required("eos_token_id", boundary)?,
    };
    let rows = hash.rows().next_multiple_of(reader.count("make_ngram_vocab_size_divisible_by", MAX_DIM)?);
    let shard_rows = rows.div_ceil(reader.count("split_ngram_parts", MAX_SHARDS)?);
    let taps = reader.count("ple_conv_kernel_size", 1 + NgramState::MAX_HISTORY / tokens)?;
    Ok(Ngrams { hash, dim: width / heads, rows, shard_rows, taps })
}
