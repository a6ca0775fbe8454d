//! How an encoder's files are read, and which are refused.

use distkv_compute::device::cpu::CpuOptions;
use distkv_model::encoder::{Pooling, PoolingMode};
use distkv_model::hf::Overrides;
use distkv_model::load::{self, ModelFiles};
use distkv_text::tokenizer::Tokenizer;
use serde_json::{Value, json};

use crate::golden::{Case, LIMITS, on_cpu, seeded};

/// The case `name`, with these fields changed in `file`. Null removes a field.
fn edited(name: &str, file: &str, fields: Value) -> Case {
    let mut case = seeded(name);
    let object = case.files.get_mut(file).unwrap().as_object_mut().unwrap();
    object.extend(fields.as_object().unwrap().clone());
    object.retain(|_, value| !value.is_null());
    case
}

fn outputs(case: &Case, files: &ModelFiles) -> Vec<Vec<f32>> {
    on_cpu(files, LIMITS, CpuOptions::default()).encode(&case.inputs(files)).unwrap()
}

#[test]
fn unsupported_settings_are_refused_by_name() {
    let config = "config.json";
    let dense = "2_Dense/config.json";
    for (name, file, fields, expected) in [
        ("bert", config, json!({"position_embedding_type": "alibi"}), "`position_embedding_type`"),
        ("bert", config, json!({"is_decoder": true}), "`is_decoder`"),
        ("bert", config, json!({"hidden_act": "mish"}), "`hidden_act`"),
        ("bert", config, json!({"architectures": ["BertForTokenClassification"]}), "`architectures`"),
        ("bert", config, json!({"quantization_config": {"quant_method": "fp8"}}), "`quantization_config`"),
        ("bert", config, json!({"num_hidden_layers": 1}), "`encoder.layer.1.attention"),
        ("bert", config, json!({"num_hidden_layers": 3}), "the tensor is missing"),
        ("bert", config, json!({"intermediate_size": 32}), "requires [32, 64]"),
        ("bert", "1_Pooling/config.json", json!({"pooling_mode": "median"}), "\"median\""),
        ("roberta", config, json!({"pad_token_id": 159}), "`max_position_embeddings`"),
        ("mpnet", config, json!({"relative_attention_num_buckets": 16}), "`relative_attention_num_buckets`"),
        ("nomic_bert", config, json!({"prenorm": true}), "`prenorm`"),
        ("nomic_bert", config, json!({"rotary_emb_interleaved": true}), "`rotary_emb_interleaved`"),
        ("nomic_bert", config, json!({"num_experts": 8}), "`num_experts`"),
        ("modernbert-classifier", config, json!({"classifier_pooling": "max"}), "`classifier_pooling`"),
        ("gemma3_text", config, json!({"attn_logit_softcapping": 50.0}), "`attn_logit_softcapping`"),
        ("xlm-roberta", dense, json!({"activation_function": "torch.nn.Mish"}), "`activation_function`"),
        ("xlm-roberta", dense, json!({"module_input_name": "token_embeddings"}), "`module_input_name`"),
        ("xlm-roberta", dense, json!({"in_features": 32}), "takes 32 features, but gets 64"),
    ] {
        let error = edited(name, file, fields).open().err().expect(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_field_names_of_older_checkpoints_are_read() {
    let nomic = json!({
        "hidden_size": null, "num_attention_heads": null, "num_hidden_layers": null, "intermediate_size": null,
        "rope_parameters": null, "max_position_embeddings": null, "n_embd": 64, "n_head": 2, "n_layer": 2, "n_inner": 96,
        "rotary_emb_base": 1000, "max_trained_positions": 160, "rotary_scaling_factor": 2, "activation_function": "swiglu",
        "fused_bias_fc": true, "qkv_proj_bias": false, "rotary_emb_fraction": 1.0, "scale_attn_weights": true,
    });
    let modern = json!({
        "layer_types": null, "rope_parameters": null, "global_attn_every_n_layers": 2, "global_rope_theta": 160_000.0,
        "local_rope_theta": 10_000.0,
    });
    for (name, fields) in [("nomic_bert", nomic), ("modernbert", modern)] {
        let case = edited(name, "config.json", fields);
        assert!(case.relative_error(&outputs(&case, &case.open().unwrap())) < 2e-5, "{name}");
    }
}

#[test]
fn the_pooling_can_be_replaced_where_the_head_allows_it() {
    // The second half of this model's vectors is the last token.
    let case = seeded("modernbert");
    let mut files = case.open().unwrap();
    let before = outputs(&case, &files);
    let fingerprint = files.encoder.as_ref().unwrap().fingerprint();
    files.set_pooling(PoolingMode::LastToken.into()).unwrap();
    assert_eq!(outputs(&case, &files), before.iter().map(|vector| vector[64..].to_vec()).collect::<Vec<_>>());
    assert_ne!(files.encoder.unwrap().fingerprint(), fingerprint);

    let two = Pooling { modes: vec![PoolingMode::Max, PoolingMode::Mean], include_prompt: true };
    let error = seeded("xlm-roberta").open().unwrap().set_pooling(two.clone()).unwrap_err().to_string();
    assert!(error.contains("takes 64 features, but gets 128"), "{error}");
    let mut files = seeded("bert-classifier").open().unwrap();
    assert_eq!(files.embedding.as_ref().unwrap().classifier.as_ref().unwrap().labels.len(), 3);
    assert!(files.set_pooling(two.clone()).is_err());
    files.drop_classifier();
    files.set_pooling(two).unwrap();
    assert_eq!(files.encoder.unwrap().output_len(), 128);
}

#[test]
fn the_memory_is_known_without_the_weights() {
    let folder = seeded("gemma3_text").write();
    let full = load::open(folder.path()).unwrap();
    let bare = load::open_without_weights(folder.path(), &Overrides::default()).unwrap();
    let memory = |files: &ModelFiles| files.encoder.as_ref().unwrap().memory(false, LIMITS);
    assert_eq!(memory(&bare), memory(&full));
    // Beyond the checkpoint, there are two tables of RoPE.
    let least = full.weights.total_bytes() + 2 * 160 * 256 * 4;
    assert!((least..least + least / 32).contains(&memory(&full).weights));
}

#[test]
fn an_exported_tokenizer_keeps_its_case_and_its_pairs() {
    let original = seeded("roberta").open().unwrap().tokenizer.unwrap();
    let tokenizer = Tokenizer::import(original.export()).unwrap();
    let tokens = tokenizer.encode("The Mill", false).unwrap();
    assert_eq!(tokenizer.decode(&tokens, true).unwrap(), "the mill");
    assert_eq!(tokenizer.join(&[7, 8, 9], Some(&[10]), Some(7)).unwrap().tokens, [0, 7, 8, 2, 2, 10, 2]);
    assert_eq!([false, true].map(|is_pair| tokenizer.added_tokens(is_pair)), [2, 4]);
    assert!(tokenizer.join(&[7], Some(&[10]), Some(3)).is_err());
}
