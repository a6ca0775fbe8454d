use distkv_kv::heads::Window;
use distkv_kv::rblock::KvDtype;
use proptest::prelude::*;
use serde_json::{Map, json};

use super::*;
use crate::config::Family;
use crate::params::OptionalParams;
use crate::rope::RopeScaling;

/// A small config with `model_type` `kind` and `changes` applied. The value `"absent"` removes a field.
fn config(kind: &str, changes: Value) -> Value {
    let mut config = json!({
        "model_type": kind, "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 4,
        "num_attention_heads": 4, "num_key_value_heads": 2, "vocab_size": 320, "max_position_embeddings": 256,
        "rms_norm_eps": 1e-5, "head_dim": 16
    });
    let fields = config.as_object_mut().unwrap();
    for (name, value) in changes.as_object().unwrap() {
        if value == "absent" {
            fields.remove(name);
        } else {
            fields.insert(name.clone(), value.clone());
        }
    }
    config
}

fn read(kind: &str, changes: Value) -> ParsedConfig {
    parse(&config(kind, changes), None).unwrap()
}

#[test]
fn minimax_rotates_the_dimensions_that_either_field_gives() {
    let rotated = |changes| parse(&config("minimax_m2", changes), None).map(|it| 2 * it.model.rope.inv_freq.len());
    assert_eq!(rotated(json!({})).unwrap(), 16);
    assert_eq!(rotated(json!({"rotary_dim": 8, "attn_type_list": [1, 1, 1, 1]})).unwrap(), 8);
    assert_eq!(rotated(json!({"partial_rotary_factor": 0.25})).unwrap(), 4);
    for (changes, field) in [
        (json!({"rotary_dim": 8, "partial_rotary_factor": 0.25}), "rotary_dim"),
        (json!({"rotary_dim": 7}), "rotary_dim"),
        (json!({"attn_type_list": [1, 0, 1, 1]}), "attn_type_list"),
        (json!({"qk_norm_type": "per_head"}), "qk_norm_type"),
    ] {
        let error = rotated(changes).unwrap_err().to_string();
        assert!(error.contains(field), "{error}");
    }
}

#[test]
fn glm_flash_may_list_its_dense_layers() {
    let dense_layers = |types: Value| {
        let changes = json!({
            "kv_lora_rank": 16, "qk_nope_head_dim": 8, "qk_rope_head_dim": 8, "v_head_dim": 8, "n_routed_experts": 4,
            "num_experts_per_tok": 2, "moe_intermediate_size": 32, "mlp_layer_types": types
        });
        parse(&config("glm4_moe_lite", changes), None).map(|it| it.model.mixture.unwrap().dense_layers)
    };
    assert_eq!(dense_layers(json!("absent")).unwrap(), 1);
    assert_eq!(dense_layers(json!(["dense", "dense", "sparse", "sparse"])).unwrap(), 2);
    assert!(dense_layers(json!(["dense", "sparse", "dense", "sparse"])).is_err());
}

#[test]
fn families_have_their_own_biases_norms_and_defaults() {
    let llama = read("llama", json!({}));
    assert_eq!((llama.model.family, llama.params), (Family::Llama, OptionalParams::default()));
    assert_eq!((llama.model.bos, llama.model.eos), (Some(1), vec![2]));
    assert_eq!(llama.model.norm_eps, 1e-5);
    assert!(llama.model.windows.is_empty() && !llama.model.tied_embeddings);

    let biased = read("llama", json!({"attention_bias": true, "mlp_bias": true, "tie_word_embeddings": true}));
    assert!(biased.params.qkv_bias && biased.params.o_bias && biased.params.mlp_bias && biased.model.tied_embeddings);

    let qwen2 = read("qwen2", json!({}));
    assert!(qwen2.params.qkv_bias && !qwen2.params.o_bias && !qwen2.params.qk_norm);
    assert_eq!((qwen2.model.bos, qwen2.model.eos), (None, vec![]));

    let qwen3 = read("qwen3", json!({"head_dim": "absent"}));
    assert!(qwen3.params.qk_norm && !qwen3.params.qkv_bias);
    assert_eq!(qwen3.model.attention.head_dim, 128);
}

#[test]
fn head_dim_is_independent_of_hidden_size() {
    let shape = read("llama", json!({"head_dim": 24})).model.attention;
    assert_eq!((shape.heads, shape.kv_heads, shape.head_dim, shape.q_width()), (4, 2, 24, 96));
    assert!((shape.scale - 24f32.powf(-0.5)).abs() < 1e-7);
    let shape = read("llama", json!({"head_dim": "absent", "num_key_value_heads": null})).model.attention;
    assert_eq!((shape.kv_heads, shape.head_dim), (4, 16));
}

#[test]
fn sliding_windows_follow_family_rules() {
    let windows = |kind, changes| read(kind, changes).model.windows;
    assert_eq!(windows("mistral", json!({})), [Some(4096); 4]);
    assert_eq!(windows("mistral", json!({"sliding_window": null})), []);
    assert_eq!(windows("mistral", json!({"sliding_window": 24})), [Some(24); 4]);
    assert_eq!(windows("qwen2", json!({"sliding_window": 16})), []);
    let on = json!({"use_sliding_window": true, "sliding_window": 16, "max_window_layers": 3});
    assert_eq!(windows("qwen2", on), [None, None, None, Some(16)]);
    let all = json!({"use_sliding_window": true, "sliding_window": 16, "max_window_layers": 0});
    assert_eq!(windows("qwen2", all), [Some(16); 4]);
    let types = json!({
        "use_sliding_window": true, "sliding_window": 8,
        "layer_types": ["sliding_attention", "full_attention", "sliding_attention", "full_attention"]
    });
    assert_eq!(windows("qwen3", types), [Some(8), None, Some(8), None]);
    assert_eq!(read("mistral", json!({})).model.window(3), Some(4096));
}

#[test]
fn rope_scaling_and_rope_parameters_are_equivalent() {
    let inner = json!({
        "rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
        "original_max_position_embeddings": 64
    });
    let old = read("llama", json!({"rope_theta": 5e5, "rope_scaling": inner}));
    let mut new = inner.clone();
    new["rope_theta"] = json!(5e5);
    let new = read("llama", json!({"rope_parameters": new}));
    assert_eq!(old, new);
    assert_eq!(old.scaling, RopeScaling::Llama3 { factor: 8.0, low: 1.0, high: 4.0, original: 64.0 });
    assert!(!old.model.rope.interleaved);

    let linear = read("llama", json!({"rope_scaling": {"type": "linear", "factor": 2}}));
    assert_eq!(linear.scaling, RopeScaling::Linear { factor: 2.0 });
    let default = read("llama", json!({"rope_parameters": {"rope_type": "default", "rope_theta": 100.0}}));
    assert_eq!(default.scaling, RopeScaling::Default);
    assert!((default.model.rope.inv_freq[4] - 0.1).abs() < 1e-6);
}

#[test]
fn yarn_applies_defaults_and_extends_the_context() {
    let yarn = |changes: Value| {
        let mut inner = json!({"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 256});
        inner.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        read("qwen2", json!({"rope_scaling": inner}))
    };
    let plain = yarn(json!({}));
    assert_eq!(plain.model.max_positions, 1024);
    assert!((plain.model.rope.magnitude - 1.138_629_4).abs() < 1e-6);
    assert_eq!(yarn(json!({"attention_factor": 1.5})).model.rope.magnitude, 1.5);
    let mscale = yarn(json!({"mscale": 1.0, "mscale_all_dim": 0.5})).model.rope.magnitude;
    assert!((mscale - 1.138_629_4 / 1.069_314_7).abs() < 1e-6);
    assert_ne!(yarn(json!({"truncate": false})).model.rope, plain.model.rope);
    assert_ne!(yarn(json!({"beta_fast": 4})).model.rope, plain.model.rope);
}

#[test]
fn longrope_keeps_the_order_of_its_pairs_in_short_contexts() {
    let scaling = json!({
        "rope_type": "longrope", "original_max_position_embeddings": 64, "short_factor": vec![1.0; 4],
        "long_factor": vec![4.0; 4]
    });
    let model = read("glm4", json!({"rope_scaling": scaling})).model;
    let short = model.with_max_len(64).rope;
    assert!(short.inv_freq != model.rope.inv_freq && short.interleaved && model.rope.interleaved);
}

#[test]
fn eos_tokens_of_both_configs_are_merged() {
    let config = config("llama", json!({"eos_token_id": 5, "bos_token_id": 4}));
    let eos = |generation: Value| parse(&config, Some(&generation)).map(|c| c.model.eos);
    assert_eq!(eos(json!({"eos_token_id": [8, 7]})).unwrap(), [5, 7, 8]);
    assert_eq!(eos(json!({"eos_token_id": 5})).unwrap(), [5]);
    assert_eq!(eos(json!({})).unwrap(), [5]);
    let error = eos(json!({"eos_token_id": 320})).unwrap_err().to_string();
    assert!(error.starts_with("generation_config.json: `eos_token_id`"), "{error}");
    assert_eq!(parse(&config, None).unwrap().model.bos, Some(4));
}

#[test]
fn sampling_defaults_are_read() {
    let read = |json| parse_generation(&json);
    let all = read(json!({"do_sample": true, "temperature": 0.6, "top_p": 0.9, "top_k": 20, "min_p": 0.1})).unwrap();
    assert_eq!((all.do_sample, all.temperature, all.top_k), (Some(true), Some(0.6), Some(20)));
    assert_eq!(read(json!({"top_k": -1})).unwrap().top_k, Some(0));
    assert_eq!(read(json!({"suppress_tokens": [7, 8]})).unwrap().suppress_tokens, [7, 8]);
    assert_eq!(read(json!({})).unwrap(), GenerationDefaults::default());
    assert!(read(json!({"temperature": "hot"})).unwrap_err().to_string().contains("`temperature`"));
}

#[test]
fn config_errors_name_the_field_and_value() {
    let rope = |changes: Value| json!({"rope_scaling": changes});
    for (kind, changes, field, expected) in [
        ("gemma2", json!({}), "model_type", "\"gemma2\" is not supported"),
        ("llama", json!({"architectures": ["LlamaForSequenceClassification"]}), "architectures", "is not supported"),
        ("llama", json!({"architectures": ["Qwen2ForCausalLM"]}), "architectures", "does not match"),
        ("llama", json!({"architectures": "x"}), "architectures", "found \"x\""),
        ("llama", json!({"hidden_act": "gelu"}), "hidden_act", "\"gelu\""),
        ("qwen3", json!({"is_causal": false}), "is_causal", "bidirectional"),
        ("llama", json!({"quantization_config": {"quant_method": "quip"}}), "quantization_config.quant_method", "quip"),
        ("llama", json!({"partial_rotary_factor": 0.5}), "partial_rotary_factor", "0.5"),
        ("llama", json!({"sliding_window": 64}), "sliding_window", "not supported for this"),
        ("llama", rope(json!({"rope_type": "longrope", "factor": 2})), "rope_scaling.long_factor", "missing"),
        ("llama", rope(json!({"rope_type": "ntk", "factor": 2})), "rope_scaling.rope_type", "\"ntk\""),
        ("llama", rope(json!({"type": "dynamic", "factor": 2})), "rope_scaling.type", "\"dynamic\""),
        ("llama", rope(json!({"type": "linear"})), "rope_scaling.factor", "missing"),
        ("llama", rope(json!({"type": "linear", "factor": 0})), "rope_scaling.factor", "above 0, found 0"),
        ("gpt_oss", json!({"swiglu_alpha": 1.0}), "swiglu_alpha", "expected 1.702"),
        ("gemma3_text", json!({"attn_logit_softcapping": 50}), "attn_logit_softcapping", "50 is not supported"),
        ("llama", rope(json!(["linear"])), "rope_scaling", "expected an object"),
        ("llama", rope(json!({"full_attention": {"rope_theta": 1e4}})), "rope_scaling.full_attention", "not valid"),
        ("llama", rope(json!({"partial_rotary_factor": 0.25})), "rope_scaling.partial_rotary_factor", "0.25"),
        ("llama", json!({"rope_theta": 0.5}), "rope_theta", "above 1"),
        ("llama", json!({"num_attention_heads": 0}), "num_attention_heads", "found 0"),
        ("llama", json!({"num_key_value_heads": 3}), "num_key_value_heads", "3 does not divide"),
        (
            "llama",
            json!({"num_attention_heads": 6, "head_dim": null}),
            "num_attention_heads",
            "does not divide hidden_size",
        ),
        ("llama", json!({"head_dim": 15}), "head_dim", "15 is not an even number"),
        ("llama", json!({"hidden_size": "64"}), "hidden_size", "found \"64\""),
        ("llama", json!({"hidden_size": -64}), "hidden_size", "found -64"),
        ("llama", json!({"num_hidden_layers": 1e300}), "num_hidden_layers", "found 1e+300"),
        ("llama", json!({"vocab_size": "absent"}), "vocab_size", "missing"),
        ("llama", json!({"rms_norm_eps": 0}), "rms_norm_eps", "found 0"),
        ("llama", json!({"tie_word_embeddings": 1}), "tie_word_embeddings", "found 1"),
        ("llama", json!({"eos_token_id": "2"}), "eos_token_id", "found \"2\""),
        ("llama", json!({"bos_token_id": 320}), "bos_token_id", "320"),
        ("mistral", json!({"attention_bias": true}), "attention_bias", "true"),
        ("mistral", json!({"sliding_window": 0}), "sliding_window", "found 0"),
        ("qwen2", json!({"attention_bias": false}), "attention_bias", "false"),
        ("qwen3", json!({"mlp_bias": true}), "mlp_bias", "true"),
        ("qwen3", json!({"layer_types": ["full_attention"]}), "layer_types", "1 entries for 4 layers"),
        ("qwen3", json!({"layer_types": vec!["chunked_attention"; 4]}), "layer_types", "chunked_attention"),
        ("qwen3", json!({"layer_types": vec!["sliding_attention"; 4]}), "layer_types", "use_sliding_window"),
    ] {
        let error = parse(&config(kind, changes), None).expect_err(field).to_string();
        assert!(error.starts_with(&format!("config.json: `{field}`: ")) && error.contains(expected), "{error}");
        assert!(!error.contains('\n'), "{error}");
    }
    assert!(parse(&json!([]), None).unwrap_err().to_string().contains("not a JSON object"));
}

#[test]
fn hybrid_and_latent_configs_that_would_compute_something_else_are_refused() {
    let hybrid = json!({
        "linear_num_key_heads": 2, "linear_num_value_heads": 4, "linear_key_head_dim": 16, "linear_value_head_dim": 16,
        "linear_conv_kernel_dim": 4
    });
    let latent = json!({
        "kv_lora_rank": 32, "qk_rope_head_dim": 16, "qk_nope_head_dim": 16, "v_head_dim": 16, "n_routed_experts": 16,
        "num_experts_per_tok": 2, "moe_intermediate_size": 32
    });
    for (kind, base, field, value) in [
        ("qwen3_5_text", &hybrid, "linear_num_key_heads", json!(3)),
        ("qwen3_5_text", &hybrid, "attn_output_gate", json!(false)),
        ("qwen3_5_text", &hybrid, "output_gate_type", json!("sigmoid")),
        ("qwen3_5_text", &hybrid, "layer_types", json!(vec!["linear_attention"; 4])),
        ("deepseek_v2", &latent, "norm_topk_prob", json!(true)),
        ("deepseek_v2", &latent, "kv_lora_rank", json!(33)),
        ("deepseek_v3", &latent, "scoring_func", json!("softmax")),
        ("deepseek_v3", &latent, "n_group", json!(5)),
        ("deepseek_v3", &latent, "attention_bias", json!(true)),
    ] {
        let mut config = config(kind, base.clone());
        parse(&config, None).unwrap();
        config[field] = value;
        let error = parse(&config, None).err().unwrap_or_else(|| panic!("{kind} accepts {field}")).to_string();
        assert!(error.contains(field), "{error}");
    }
}

#[test]
fn irrelevant_fields_are_ignored() {
    read(
        "llama",
        json!({
            "torch_dtype": "bfloat16", "use_cache": true, "attention_dropout": 0.1, "pretraining_tp": 1,
            "transformers_version": "5.0", "unsloth_fixed": true, "num_local_experts": null, "rope_interleaved": false,
            "is_llama_config": true, "transformers.js_config": {"kv_cache_dtype": "float16"}
        }),
    );
}

#[test]
fn fields_that_transformers_ignores_or_that_switch_nothing_on_change_nothing() {
    let plain = parse(&config("llama", json!({})), None).unwrap();
    let unread =
        json!({"shared_expert_intermediate_size": 0, "use_qk_norm": true, "rope_scaling": {"finetuned": true}});
    assert_eq!(known::ignored(&config("llama", unread.clone())), ["shared_expert_intermediate_size", "use_qk_norm"]);
    let windows = [json!({"sliding_window": 1 << 20}), json!({"sliding_window": 8, "use_sliding_window": false})];
    for changes in windows.into_iter().chain([unread]) {
        assert_eq!(parse(&config("llama", changes), None).unwrap(), plain);
    }
    for quantization in [json!({"quant_algo": "FP8"}), json!({"quant_method": "auto-round", "bits": 4})] {
        quantized(quantization).unwrap();
    }
}

fn known_fields() -> Vec<&'static str> {
    [known::COMMON, known::OF_ANY_LEVEL].iter().flat_map(|list| list.split_whitespace()).collect()
}

/// Arbitrary JSON values whose object keys are field names that the parser knows.
fn values() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        (0u64..300).prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        prop::sample::select(vec!["llama", "qwen2", "silu", "yarn", "linear", "llama3", "full_attention"])
            .prop_map(Value::from),
    ];
    let names =
        prop::sample::select([&known_fields()[..], &["rope_type", "type", "factor", "beta_fast", "truncate"]].concat());
    leaf.prop_recursive(3, 16, 4, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::vec((names.clone(), inner), 0..4).prop_map(|fields| Value::Object(
                fields.into_iter().map(|(n, v)| (n.to_owned(), v)).collect::<Map<_, _>>()
            )),
        ]
    })
}

proptest! {
    #[test]
    fn arbitrary_fields_give_a_valid_config_or_an_error(
        kind in prop::sample::select(vec!["llama", "mistral", "qwen2", "qwen3"]),
        changes in prop::collection::vec((prop::sample::select(known_fields()), values()), 1..5),
    ) {
        let changes: Map<_, _> = changes.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        let changed = config(kind, Value::Object(changes));
        if let Ok(read) = parse(&changed, Some(&changed)) {
            let model = &read.model;
            prop_assert_eq!(model.attention.heads % model.attention.kv_heads, 0);
            prop_assert_eq!(model.rope.inv_freq.len(), model.attention.head_dim / 2);
            prop_assert!(model.windows.is_empty() || model.windows.len() == model.layers);
            prop_assert!(model.eos.iter().all(|id| (*id as usize) < model.vocab));
        }
        let _ = parse_generation(&changed);
    }
}

fn quantized(quantization: Value) -> std::result::Result<ParsedConfig, String> {
    let file = config("llama", json!({"quantization_config": quantization}));
    parse(&file, None).map_err(|e| e.to_string())
}

#[test]
fn fp8_checkpoints_of_every_tool_are_read() {
    let weights = |strategy: &str, structure: Value| {
        json!({
            "quant_method": "compressed-tensors", "format": "float-quantized", "ignore": ["lm_head"],
            "quantization_status": "compressed", "kv_cache_scheme": null, "sparsity_config": {}, "transform_config": {},
            "config_groups": {"group_0": {
                "targets": ["Linear"], "output_activations": null, "format": null,
                "weights": {
                    "num_bits": 8, "type": "float", "strategy": strategy, "symmetric": true, "dynamic": false,
                    "block_structure": structure
                },
                "input_activations": {"num_bits": 8, "type": "float", "strategy": "token", "dynamic": true}
            }}
        })
    };
    for accepted in [
        json!({"quant_method": "fp8", "activation_scheme": "static", "ignored_layers": ["lm_head"]}),
        json!({"quant_method": "fp8", "activation_scheme": "dynamic", "fmt": "e4m3", "weight_block_size": [128, 128]}),
        json!({"quant_method": "fp8", "fmt": "e4m3", "scale_fmt": "ue8m0", "weight_block_size": [128, 128]}),
        json!({"quant_method": "fp8", "weight_block_size": null, "modules_to_not_convert": ["model.layers.0.mlp"]}),
        json!({"quant_method": "fbgemm_fp8", "activation_scale_ub": 1200.0, "modules_to_not_convert": ["lm_head"]}),
        json!({"quant_method": "modelopt", "quant_algo": "FP8", "kv_cache_scheme": {"num_bits": 8, "type": "float"}}),
        json!({"quant_method": "modelopt", "quant_algo": "fp8_pb_wo"}),
        json!({"quant_method": "modelopt", "quant_algo": "NVFP4", "config_groups": {}}),
        weights("tensor", Value::Null),
        weights("channel", Value::Null),
        weights("block", json!([128, 128])),
        json!({
            "quant_method": "compressed-tensors", "format": "mxfp8-quantized", "config_groups": {"group_0": {"weights": {
                "num_bits": 8, "type": "float", "strategy": "group", "group_size": 32, "scale_dtype": "torch.uint8"
            }}}
        }),
    ] {
        quantized(accepted).unwrap();
    }
    check_modelopt(&json!({"producer": {"name": "modelopt"}, "quantization": {"quant_algo": "FP8"}})).unwrap();
}

#[test]
fn mixed_precision_checkpoints_are_read() {
    let group = |format: &str, bits: u32, kind: &str| json!({"format": format, "weights": {"num_bits": bits, "type": kind, "strategy": "channel", "symmetric": true}});
    let mixed = |other: Value| {
        let groups = json!({"group_0": group("float-quantized", 8, "float"), "group_1": other});
        quantized(json!({"quant_method": "compressed-tensors", "format": "mixed-precision", "config_groups": groups}))
    };
    assert_eq!(mixed(group("nvfp4-pack-quantized", 4, "float")).unwrap().params.packing, Packing::None);
    assert_eq!(mixed(group("pack-quantized", 4, "int")).unwrap().params.packing, Packing::Compressed);
    assert_eq!(mixed(group("int-quantized", 8, "int")).unwrap().params.packing, Packing::None);
    let error = mixed(group("marlin-24", 4, "int")).unwrap_err();
    assert!(error.contains("config_groups.group_1.format`: \"marlin-24\" is not supported"), "{error}");
    let error = mixed(group("int-quantized", 4, "int")).unwrap_err();
    assert!(error.contains("config_groups.group_1.weights.num_bits"), "{error}");

    let layers = |algorithm: &str| {
        let layers = json!({"model.layers.0.mlp": {"quant_algo": "NVFP4"}, "lm_head": {"quant_algo": algorithm}});
        quantized(json!({"quant_method": "modelopt", "quant_algo": "MIXED_PRECISION", "quantized_layers": layers}))
    };
    layers("FP8").unwrap();
    let error = layers("W4A16_AWQ").unwrap_err();
    assert!(error.contains("quantized_layers.lm_head.quant_algo`: \"W4A16_AWQ\""), "{error}");
}

#[test]
fn unsupported_quantization_is_rejected() {
    let compressed = |changes: Value| {
        let mut config = json!({
            "quant_method": "compressed-tensors",
            "config_groups": {"group_0": {
                "weights": {"num_bits": 8, "type": "float", "strategy": "channel", "symmetric": true}
            }}
        });
        for (path, value) in changes.as_object().unwrap() {
            *config.pointer_mut("/config_groups/group_0/weights").unwrap().get_mut(path).unwrap() = value.clone();
        }
        config
    };
    for (rejected, field, expected) in [
        (json!({"quant_method": "bitsandbytes"}), "quant_method", "bitsandbytes"),
        (json!({"bits": 4}), "quant_method", "missing"),
        (json!({"quant_method": "fp8", "fmt": "e5m2"}), "fmt", "e5m2"),
        (json!({"quant_method": "fp8", "weight_block_size": [64, 128]}), "weight_block_size", "[64,128]"),
        (json!({"quant_method": "fp8", "scale_fmt": "ue5m3"}), "scale_fmt", "ue5m3"),
        (json!({"quant_method": "modelopt", "quant_algo": "NVFP4_AWQ"}), "quant_algo", "NVFP4_AWQ"),
        (json!({"quant_method": "modelopt"}), "quant_algo", "missing"),
        (json!({"quant_method": "compressed-tensors"}), "config_groups", "missing"),
        (
            json!({"quant_method": "compressed-tensors", "format": "marlin-24", "config_groups": {}}),
            "format",
            "marlin-24",
        ),
        (
            json!({
                "quant_method": "compressed-tensors", "format": "pack-quantized", "config_groups": {},
                "transform_config": {"config_groups": {}}
            }),
            "transform_config",
            "not supported",
        ),
        (
            json!({
                "quant_method": "compressed-tensors", "config_groups": {}, "transform_config": {"config_groups": {}}
            }),
            "transform_config",
            "not supported",
        ),
        (compressed(json!({"num_bits": 4})), "num_bits", "4"),
        (compressed(json!({"type": "int"})), "num_bits", "int"),
        (compressed(json!({"symmetric": false})), "symmetric", "zero point"),
        (compressed(json!({"strategy": "group"})), "strategy", "group"),
    ] {
        let error = quantized(rejected).unwrap_err();
        assert!(error.contains("quantization_config.") && error.contains(field) && error.contains(expected), "{error}");
    }
    let error = check_modelopt(&json!({"quantization": {"quant_algo": "W4A8_AWQ"}})).unwrap_err().to_string();
    assert!(error.contains("hf_quant_config.json: `quantization.quant_algo`") && error.contains("W4A8_AWQ"), "{error}");
    assert!(check_modelopt(&json!({})).is_err());
}

#[test]
fn text_config_of_a_multimodal_model_is_read() {
    let text = config("mistral", json!({"sliding_window": null}));
    let multimodal = json!({
        "architectures": ["Mistral3ForConditionalGeneration"], "model_type": "mistral3", "text_config": text,
        "vision_config": {"model_type": "pixtral"}, "multimodal_projector_bias": false, "spatial_merge_size": 2
    });
    assert_eq!(parse(&multimodal, None).unwrap(), read("mistral", json!({"sliding_window": null})));
    let error = |multimodal: &Value| parse(multimodal, None).unwrap_err().to_string();
    let mut without = multimodal.clone();
    without.as_object_mut().unwrap().remove("text_config");
    assert!(error(&without).contains("`text_config`: the field is missing"), "{}", error(&without));
    let mut other = multimodal;
    other["text_config"]["model_type"] = json!("mistral9");
    assert!(error(&other).contains("`text_config.model_type`: \"mistral9\" is not supported"), "{}", error(&other));
}

#[test]
fn ministral_scales_queries_beyond_its_original_context() {
    let rope = json!({
        "rope_type": "yarn", "type": "yarn", "rope_theta": 1e6, "factor": 16.0, "beta_fast": 32.0, "beta_slow": 1.0,
        "original_max_position_embeddings": 64, "mscale": 1.0, "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.1
    });
    let multimodal = json!({
        "architectures": ["Mistral3ForConditionalGeneration"], "model_type": "mistral3", "vision_config": {},
        "text_config": config("ministral3", json!({"rope_parameters": rope}))
    });
    let model = parse(&multimodal, None).unwrap().model;
    assert_eq!((model.family, model.max_positions, model.rope.magnitude), (Family::Ministral3, 1024, 1.0));
    assert!(model.windows.is_empty());
    let query_scaling = model.extras.query_scaling.unwrap();
    assert_eq!((query_scaling.beta, query_scaling.interval, query_scaling.factor(63)), (0.1, 64, 1.0));
    assert!(
        (query_scaling.factor(64) - 1.069_314_7).abs() < 1e-6 && query_scaling.factor(127) == query_scaling.factor(64)
    );
    assert!(
        model.with_max_len(64).extras.query_scaling.is_none() && model.with_max_len(65).extras.query_scaling.is_some()
    );

    let error = |kind, rope: Value| parse(&config(kind, rope), None).unwrap_err().to_string();
    let without = error("ministral3", json!({"rope_parameters": {"rope_type": "default"}}));
    assert!(without.contains("`rope_parameters.llama_4_scaling_beta`: the field is missing"), "{without}");
    let off = json!({"rope_parameters": {"rope_type": "default", "llama_4_scaling_beta": 0.0}});
    assert_eq!(parse(&config("ministral3", off), None).unwrap().model.extras.query_scaling, None);
}

#[test]
fn gemma_3_defaults_are_applied() {
    // The published config of Gemma 3 4B.
    let text = json!({
        "hidden_size": 2560, "intermediate_size": 10240, "model_type": "gemma3_text", "num_hidden_layers": 34,
        "rope_scaling": {"factor": 8.0, "rope_type": "linear"}, "sliding_window": 1024
    });
    let multimodal = json!({
        "architectures": ["Gemma3ForConditionalGeneration"], "model_type": "gemma3", "eos_token_id": [1, 106],
        "text_config": text, "vision_config": {}
    });
    let ParsedConfig { model, params, .. } = parse(&multimodal, None).unwrap();
    assert_eq!((model.vocab, model.max_positions, model.tied_embeddings), (262_208, 131_072, true));
    assert_eq!((model.attention.heads, model.attention.kv_heads, model.attention.head_dim), (8, 4, 256));
    assert_eq!((model.attention.scale, model.norm_eps), (1.0 / 16.0, 1e-6));
    assert_eq!((model.bos, params.qk_norm, params.post_norms), (Some(2), true, true));
    assert_eq!(model.eos, [1, 106]);
    assert_eq!(model.windows[..7], [Some(1024), Some(1024), Some(1024), Some(1024), Some(1024), None, Some(1024)]);
    let local = model.extras.local_rope.unwrap();
    // Theta is 10,000 for sliding-window layers, and 1,000,000 with linear scaling by 8 for the others.
    assert!((local.inv_freq[64] - 0.01).abs() < 1e-7 && (model.rope.inv_freq[64] - 1.25e-4).abs() < 1e-9);
    assert!((model.extras.embedding_scale - 50.596_443).abs() < 1e-5);
}

#[test]
fn gemma_4_head_shapes_depend_on_the_layer_type() {
    // The published config of Gemma 4 31B.
    let text = json!({
        "attention_k_eq_v": true, "enable_moe_block": false, "eos_token_id": 1, "final_logit_softcapping": 30.0,
        "global_head_dim": 512, "head_dim": 256, "hidden_activation": "gelu_pytorch_tanh", "hidden_size": 5376,
        "hidden_size_per_layer_input": 0, "intermediate_size": 21504, "max_position_embeddings": 262_144,
        "model_type": "gemma4_text", "num_attention_heads": 32, "num_experts": null, "num_global_key_value_heads": 4,
        "num_hidden_layers": 60, "num_key_value_heads": 16, "num_kv_shared_layers": 0, "sliding_window": 1024,
        "rope_parameters": {
            "full_attention": {"partial_rotary_factor": 0.25, "rope_theta": 1e6, "rope_type": "proportional"},
            "sliding_attention": {"rope_theta": 1e4, "rope_type": "default"}
        },
        "use_bidirectional_attention": "vision", "vocab_size": 262_144, "vocab_size_per_layer_input": 262_144
    });
    let multimodal = |text: &Value| {
        json!({
            "architectures": ["Gemma4ForConditionalGeneration"], "model_type": "gemma4", "eos_token_id": [1, 106],
            "audio_config": null, "text_config": text, "vision_config": {}
        })
    };
    let model = parse(&multimodal(&text), None).unwrap().model;
    let heads = |layer: usize| {
        let of = model.layer_attention(layer);
        (of.heads.heads, of.heads.kv_heads, of.heads.head_dim, of.window, of.kv)
    };
    assert_eq!((heads(4), heads(5)), ((32, 16, 256, Some(Window::Sliding(1024)), 4), (32, 4, 512, None, 5)));
    assert_eq!((model.windows[59], model.eos.clone(), model.tied_embeddings), (None, vec![1, 106], true));
    // Only the first quarter of the 256 pairs is rotated.
    assert!(model.rope.inv_freq[63] > 0.0 && model.rope.inv_freq[64..] == [0.0; 192]);
    let kv = model.kv_shape(16, KvDtype::Bf16);
    assert_eq!((kv.layers, kv.kv_heads, kv.head_dim, kv.with_heads(4, 512).unwrap().1), (5, 16, 256, 2));
    assert_eq!(model.layer_groups().windows().groups, 10);

    // Newer files use `per_layer_config` instead.
    let mut by_layer = text.clone();
    let fields = by_layer.as_object_mut().unwrap();
    fields.retain(|name, _| name != "global_head_dim" && name != "num_global_key_value_heads");
    let own = |layer: usize| (format!("{layer:02}"), json!({"head_dim": 512, "num_key_value_heads": 4}));
    fields.insert("per_layer_config".into(), (0..10).map(|i| own(6 * i + 5)).collect::<serde_json::Map<_, _>>().into());
    assert_eq!(parse(&multimodal(&by_layer), None).unwrap().model, model);

    // The 2B model: the last 20 layers share the KV of layers 13 and 14.
    let small = json!({
        "hidden_size": 1536, "intermediate_size": 6144, "model_type": "gemma4_text", "num_attention_heads": 8,
        "num_hidden_layers": 35, "num_key_value_heads": 1, "num_kv_shared_layers": 20, "use_double_wide_mlp": true,
        "layer_types": (1..=35).map(|i| if i % 5 == 0 { "full_attention" } else { "sliding_attention" }).collect::<Vec<_>>()
    });
    let model = parse(&multimodal(&small), None).unwrap().model;
    let kv = |layer| model.layer_attention(layer).kv;
    assert_eq!((kv(14), kv(15), kv(19), kv(34)), (14, 13, 14, 14));
    assert_eq!((model.dense_ffn(14), model.dense_ffn(15)), (6144, 12288));
    assert_eq!(model.extras.token_inputs.unwrap().width, 256);
    let mut wrong = small.clone();
    wrong["num_kv_shared_layers"] = 34.into();
    let error = parse(&multimodal(&wrong), None).unwrap_err().to_string();
    assert!(error.contains("num_kv_shared_layers") && error.contains("no KV source"), "{error}");
}

#[test]
fn granite_multipliers_are_folded() {
    let plain = read("granite", json!({"rms_norm_eps": 1e-5}));
    assert_eq!((plain.model.extras.clone(), plain.model.attention.scale), (Default::default(), 1.0));
    let scaled = json!({
        "rms_norm_eps": 1e-5, "embedding_multiplier": 12.0, "residual_multiplier": 0.5, "logits_scaling": 8.0,
        "attention_multiplier": 0.0078125
    });
    let model = read("granite", scaled.clone()).model;
    assert_eq!((model.extras.embedding_scale, model.extras.logit_scale), (24.0, 0.125));
    assert_eq!((model.norm_eps, model.attention.scale), (4e-5, 0.0078125));
}
