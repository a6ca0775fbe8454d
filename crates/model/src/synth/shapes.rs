//! Configurations of well-known models, and two synthetic ones for benchmarks.

use serde_json::{Value, json};

/// The names that [`shape`] accepts.
pub const SHAPES: [&str; 19] = [
    "bench-125m",
    "bench-500m",
    "qwen2.5-0.5b",
    "llama-3.2-1b",
    "llama-3-8b",
    "llama-3-70b",
    "llama-4-scout",
    "apertus-1.5-8b",
    "qwen3-30b-a3b",
    "qwen3-235b-a22b",
    "qwen3.5-9b",
    "qwen3.8-flash-next",
    "glm5.3-flash",
    "mistral-large-4",
    "deepseek-v2-lite",
    "deepseek-v3",
    "deepseek-v3.2",
    "deepseek-v4-flash",
    "deepseek-v4-pro",
];

/// Returns the `config.json` of the model `name`.
pub fn shape(name: &str) -> Option<Value> {
    Some(match name {
        "bench-125m" => llama(json!({
            "hidden_size": 768, "intermediate_size": 2048, "num_hidden_layers": 12,
            "num_attention_heads": 12, "num_key_value_heads": 4, "vocab_size": 32000,
            "max_position_embeddings": 32768, "rope_theta": 500000.0, "tie_word_embeddings": false
        })),
        "bench-500m" => llama(json!({
            "hidden_size": 1536, "intermediate_size": 4096, "num_hidden_layers": 16,
            "num_attention_heads": 24, "num_key_value_heads": 8, "vocab_size": 32000,
            "max_position_embeddings": 32768, "rope_theta": 500000.0, "tie_word_embeddings": false
        })),
        "llama-3.2-1b" => llama(json!({
            "hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 16,
            "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 64, "vocab_size": 128256,
            "max_position_embeddings": 131072, "rope_theta": 500000.0, "tie_word_embeddings": true,
            "rope_scaling": {
                "rope_type": "llama3", "factor": 32.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
                "original_max_position_embeddings": 8192
            }
        })),
        "llama-3-8b" => llama(json!({
            "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32,
            "num_attention_heads": 32, "num_key_value_heads": 8, "vocab_size": 128256,
            "max_position_embeddings": 8192, "rope_theta": 500000.0, "tie_word_embeddings": false
        })),
        "llama-3-70b" => llama(json!({
            "hidden_size": 8192, "intermediate_size": 28672, "num_hidden_layers": 80,
            "num_attention_heads": 64, "num_key_value_heads": 8, "vocab_size": 128256,
            "max_position_embeddings": 8192, "rope_theta": 500000.0, "tie_word_embeddings": false
        })),
        "llama-4-scout" => json!({
            "architectures": ["Llama4ForCausalLM"], "model_type": "llama4_text", "hidden_act": "silu",
            "rms_norm_eps": 1e-5, "hidden_size": 5120, "intermediate_size": 8192, "intermediate_size_mlp": 16384,
            "num_hidden_layers": 48, "num_attention_heads": 40, "num_key_value_heads": 8, "head_dim": 128,
            "vocab_size": 202048, "max_position_embeddings": 10485760, "rope_theta": 500000.0,
            "rope_scaling": {
                "rope_type": "llama3", "factor": 16.0, "low_freq_factor": 1.0, "high_freq_factor": 1.0,
                "original_max_position_embeddings": 8192
            },
            "attention_chunk_size": 8192, "no_rope_layers": [], "use_qk_norm": true, "num_local_experts": 16,
            "num_experts_per_tok": 1, "interleave_moe_layer_step": 1
        }),
        "apertus-1.5-8b" => json!({
            "architectures": ["Apertus1p5TextForCausalLM"], "model_type": "apertus1p5_text", "hidden_act": "xielu",
            "rms_norm_eps": 1e-5, "hidden_size": 4096, "intermediate_size": 21504, "num_hidden_layers": 32,
            "num_attention_heads": 32, "num_key_value_heads": 8, "vocab_size": 266752, "output_vocab_size": 131072,
            "max_position_embeddings": 262144, "tie_word_embeddings": false,
            "rope_parameters": {
                "rope_type": "llama3", "rope_theta": 4000000.0, "factor": 32.0, "low_freq_factor": 1.0,
                "high_freq_factor": 4.0, "original_max_position_embeddings": 8192
            }
        }),
        _ => return qwen(name).or_else(|| deepseek(name)),
    })
}

fn qwen(name: &str) -> Option<Value> {
    Some(match name {
        "qwen2.5-0.5b" => json!({
            "architectures": ["Qwen2ForCausalLM"], "model_type": "qwen2", "hidden_act": "silu",
            "rms_norm_eps": 1e-6, "hidden_size": 896, "intermediate_size": 4864, "num_hidden_layers": 24,
            "num_attention_heads": 14, "num_key_value_heads": 2, "vocab_size": 151936,
            "max_position_embeddings": 32768, "rope_theta": 1000000.0, "tie_word_embeddings": true,
            "use_sliding_window": false, "sliding_window": 32768, "max_window_layers": 21
        }),
        "qwen3-30b-a3b" => json!({
            "architectures": ["Qwen3MoeForCausalLM"], "model_type": "qwen3_moe", "hidden_act": "silu",
            "rms_norm_eps": 1e-6, "hidden_size": 2048, "intermediate_size": 6144, "num_hidden_layers": 48,
            "num_attention_heads": 32, "num_key_value_heads": 4, "head_dim": 128, "vocab_size": 151936,
            "max_position_embeddings": 40960, "rope_theta": 1000000.0, "tie_word_embeddings": false,
            "num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768, "norm_topk_prob": true
        }),
        "qwen3-235b-a22b" => changed(
            shape("qwen3-30b-a3b")?,
            json!({
                "hidden_size": 4096, "intermediate_size": 12288, "num_hidden_layers": 94, "num_attention_heads": 64,
                "max_position_embeddings": 262144, "rope_theta": 5000000.0, "moe_intermediate_size": 1536
            }),
        ),
        "qwen3.5-9b" => json!({
            "architectures": ["Qwen3_5ForCausalLM"], "model_type": "qwen3_5_text", "hidden_act": "silu",
            "rms_norm_eps": 1e-6, "hidden_size": 4096, "intermediate_size": 12288, "num_hidden_layers": 32,
            "num_attention_heads": 16, "num_key_value_heads": 4, "head_dim": 256, "vocab_size": 248320,
            "max_position_embeddings": 262144, "tie_word_embeddings": false, "full_attention_interval": 4,
            "rope_parameters": {"rope_type": "default", "rope_theta": 10000000.0, "partial_rotary_factor": 0.25},
            "linear_num_key_heads": 16, "linear_num_value_heads": 32, "linear_key_head_dim": 128,
            "linear_value_head_dim": 128, "linear_conv_kernel_dim": 4
        }),
        "mistral-large-4" => json!({
            "architectures": ["MistralLarge4ForCausalLM"], "model_type": "mistral_large4_text", "hidden_act": "silu",
            "rms_norm_eps": 1e-5, "hidden_size": 6144, "num_hidden_layers": 72, "num_attention_heads": 64,
            "num_key_value_heads": 64, "vocab_size": 204800, "max_position_embeddings": 1048576,
            "tie_word_embeddings": false, "intermediate_size": 24576, "kv_lora_rank": 512, "qk_nope_head_dim": 64,
            "qk_rope_head_dim": 64, "v_head_dim": 128, "n_routed_experts": 128, "num_experts_per_tok": 4,
            "moe_intermediate_size": 6144, "index_topk_pattern": "F".repeat(16) + &"FSSF".repeat(14),
            "kv_source_layers": Vec::from_iter((0..72).map(|it| if it > 35 && it % 4 == 3 { 35 } else { it })),
            "rope_parameters": {"rope_type": "yarn", "rope_theta": 10000.0, "factor": 2048.0, "beta_fast": 32.0,
                "beta_slow": 1.0, "original_max_position_embeddings": 512, "attention_factor": 1.0}
        }),
        "deepseek-v4-flash" => deepseek_v4(
            43,
            0,
            json!({
                "hidden_size": 4096, "num_attention_heads": 64, "q_lora_rank": 1024, "o_groups": 8, "index_topk": 512,
                "n_routed_experts": 256, "moe_intermediate_size": 2048, "routed_scaling_factor": 1.5
            }),
        ),
        "deepseek-v4-pro" => deepseek_v4(
            61,
            128,
            json!({
                "hidden_size": 7168, "num_attention_heads": 128, "q_lora_rank": 1536, "o_groups": 16, "index_topk": 1024,
                "n_routed_experts": 384, "moe_intermediate_size": 3072, "routed_scaling_factor": 2.5
            }),
        ),
        "glm5.3-flash" => json!({
            "architectures": ["Glm5NextForCausalLM"], "model_type": "glm5_next_text", "hidden_act": "silu",
            "rms_norm_eps": 1e-5, "hidden_size": 4096, "num_hidden_layers": 45, "num_attention_heads": 64,
            "num_key_value_heads": 64, "vocab_size": 154880, "eos_token_id": [154820, 154827, 154829],
            "max_position_embeddings": 1048576, "tie_word_embeddings": false, "intermediate_size": 12288,
            "kv_lora_rank": 512, "q_lora_rank": 1536, "qk_nope_head_dim": 256, "qk_rope_head_dim": 0, "v_head_dim": 256,
            "linear_attn_config": {"num_heads": 64, "head_dim": 128, "short_conv_kernel_size": 4, "gate_lower_bound": -5.0},
            "n_routed_experts": 288, "num_experts_per_tok": 8, "moe_intermediate_size": 2048, "swiglu_limit": 10.0,
            "index_n_heads": 32, "index_head_dim": 128, "index_topk": 2048, "index_kpool": 4, "hc_mult": 4
        }),
        "qwen3.8-flash-next" => json!({
            "architectures": ["Qwen4ExpForCausalLM"], "model_type": "qwen4_exp_text", "hidden_act": "silu",
            "rms_norm_eps": 1e-6, "hidden_size": 2560, "num_hidden_layers": 48, "num_attention_heads": 24,
            "num_key_value_heads": 2, "head_dim": 256, "vocab_size": 248320, "eos_token_id": 248044,
            "max_position_embeddings": 262144, "tie_word_embeddings": false, "full_attention_interval": 4,
            "rope_parameters": {"rope_type": "default", "rope_theta": 10000000.0, "partial_rotary_factor": 0.25},
            "linear_num_key_heads": 16, "linear_num_value_heads": 48, "linear_key_head_dim": 128,
            "linear_value_head_dim": 128, "linear_conv_kernel_dim": 4, "output_gate_type": "sigmoid",
            "num_experts": 512, "num_experts_per_tok": 10, "moe_intermediate_size": 640,
            "shared_expert_intermediate_size": 640, "indexer_n_heads": 4, "indexer_kv_heads": 1,
            "indexer_head_dim": 128, "indexer_budget": 2048, "indexer_compress_ratio": 4,
            "ple_layer_ids": [2], "split_ngram_parts": 128
        }),
        _ => return None,
    })
}

fn deepseek(name: &str) -> Option<Value> {
    Some(match name {
        "deepseek-v2-lite" => json!({
            "architectures": ["DeepseekV2ForCausalLM"], "model_type": "deepseek_v2", "hidden_act": "silu",
            "rms_norm_eps": 1e-6, "hidden_size": 2048, "intermediate_size": 10944, "num_hidden_layers": 27,
            "num_attention_heads": 16, "num_key_value_heads": 16, "vocab_size": 102400, "q_lora_rank": null,
            "kv_lora_rank": 512, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128,
            "max_position_embeddings": 163840, "rope_theta": 10000.0, "tie_word_embeddings": false,
            "rope_scaling": {
                "type": "yarn", "factor": 40.0, "original_max_position_embeddings": 4096, "beta_fast": 32.0,
                "beta_slow": 1.0, "mscale": 0.707, "mscale_all_dim": 0.707
            },
            "n_routed_experts": 64, "n_shared_experts": 2, "num_experts_per_tok": 6, "moe_intermediate_size": 1408,
            "first_k_dense_replace": 1, "moe_layer_freq": 1, "n_group": 1, "topk_group": 1, "topk_method": "greedy",
            "scoring_func": "softmax", "norm_topk_prob": false, "routed_scaling_factor": 1.0
        }),
        "deepseek-v3" => changed(
            shape("deepseek-v2-lite")?,
            json!({
                "architectures": ["DeepseekV3ForCausalLM"], "model_type": "deepseek_v3", "hidden_size": 7168,
                "intermediate_size": 18432, "num_hidden_layers": 61, "num_attention_heads": 128, "num_key_value_heads": 128,
                "vocab_size": 129280, "q_lora_rank": 1536,
                "rope_scaling": {
                    "type": "yarn", "factor": 40.0, "original_max_position_embeddings": 4096, "beta_fast": 32.0,
                    "beta_slow": 1.0, "mscale": 1.0, "mscale_all_dim": 1.0
                },
                "n_routed_experts": 256, "n_shared_experts": 1, "num_experts_per_tok": 8, "moe_intermediate_size": 2048,
                "first_k_dense_replace": 3, "n_group": 8, "topk_group": 4, "topk_method": "noaux_tc",
                "scoring_func": "sigmoid", "norm_topk_prob": true, "routed_scaling_factor": 2.5
            }),
        ),
        "deepseek-v3.2" => changed(
            shape("deepseek-v3")?,
            json!({
                "architectures": ["DeepseekV32ForCausalLM"], "model_type": "deepseek_v32", "index_n_heads": 64,
                "index_head_dim": 128, "index_topk": 2048
            }),
        ),
        _ => return None,
    })
}

fn llama(fields: Value) -> Value {
    let common = json!({
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_act": "silu",
        "rms_norm_eps": 1e-5, "attention_bias": false, "mlp_bias": false
    });
    changed(fields, common)
}

fn changed(mut config: Value, changes: Value) -> Value {
    if let (Some(fields), Value::Object(changes)) = (config.as_object_mut(), changes) {
        fields.extend(changes);
    }
    config
}

/// The first two of the `layers` have the compression ratio `first_ratio`.
fn deepseek_v4(layers: usize, first_ratio: usize, sizes: Value) -> Value {
    let ratios = (0..layers).map(|layer| if layer < 2 { first_ratio } else { [4, 128][layer % 2] });
    let mut config = json!({
        "architectures": ["DeepseekV4ForCausalLM"], "model_type": "deepseek_v4", "hidden_act": "silu",
        "rms_norm_eps": 1e-6, "num_hidden_layers": layers, "num_key_value_heads": 1, "head_dim": 512, "vocab_size": 129280,
        "bos_token_id": 0, "eos_token_id": 1, "max_position_embeddings": 1048576, "tie_word_embeddings": false,
        "qk_rope_head_dim": 64, "o_lora_rank": 1024, "sliding_window": 128, "index_n_heads": 64, "index_head_dim": 128,
        "compress_ratios": Vec::from_iter(ratios), "rope_theta": 10000, "compress_rope_theta": 160000,
        "rope_scaling": {"type": "yarn", "factor": 16, "original_max_position_embeddings": 65536, "beta_fast": 32,
            "beta_slow": 1},
        "num_experts_per_tok": 6, "n_shared_experts": 1, "num_hash_layers": 3, "scoring_func": "sqrtsoftplus",
        "topk_method": "noaux_tc", "norm_topk_prob": true, "swiglu_limit": 10.0, "expert_dtype": "fp4", "hc_mult": 4,
        "hc_sinkhorn_iters": 20, "hc_eps": 1e-6
    });
    config.as_object_mut().into_iter().zip(sizes.as_object()).for_each(|(all, sizes)| all.extend(sizes.clone()));
    config
}
