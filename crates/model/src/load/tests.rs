use distkv_compute::device::tensor::DType;
use serde_json::json;

use super::*;
use crate::gguf::testing::{Field, write};
use crate::synth;

fn open_error(path: &Path) -> String {
    open(path).err().expect("opening must fail").to_string()
}

#[test]
fn a_directory_is_searched_for_one_model() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path();
    assert!(open_error(&path.join("nothing")).contains("nothing: "));
    assert!(open_error(path).contains("neither a config.json nor a .gguf file"));

    std::fs::write(path.join("config.json"), "{\"model_type\": ").unwrap();
    assert!(open_error(path).contains("config.json: the file is not valid JSON"));

    let gguf = write(&[("general.architecture", Field::Str("mamba"))], &[]);
    std::fs::write(path.join("a.gguf"), &gguf).unwrap();
    let error = open_error(path);
    assert!(error.contains("a.gguf: `general.architecture`: \"mamba\""), "{error}");
    assert_eq!(error, open_error(&path.join("a.gguf")));
    std::fs::write(path.join("b.GGUF"), &gguf).unwrap();
    assert!(open_error(path).contains("has 2 .gguf files"));

    std::fs::write(path.join("model.safetensors"), "").unwrap();
    assert!(open_error(path).contains("config.json: the file is not valid JSON"));
}

#[test]
fn invalid_model_files_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("model.gguf");
    std::fs::write(&path, b"").unwrap();
    assert!(open_error(&path).contains("the file is empty"));
    std::fs::write(&path, b"PK\x03\x04zip").unwrap();
    assert!(open_error(&path).contains("not a GGUF file"));
    std::fs::write(&path, b"GGUF\0\0\0\x03").unwrap();
    assert!(open_error(&path).contains("big-endian"));
    std::fs::write(&path, b"GGUF\x01\0\0\0").unwrap();
    assert!(open_error(&path).contains("version 1"));
}

#[test]
fn missing_chat_template_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let config = json!({
        "model_type": "qwen3", "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "head_dim": 8,
        "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 20, "max_position_embeddings": 64
    });
    let path = dir.path().join("tiny");
    synth::synth_to(&path, &config, 1, DType::F32).unwrap();
    let generation = "\u{feff}{\"temperature\": 0.5, \"eos_token_id\": [3.0, 4]}";
    std::fs::write(path.join("generation_config.json"), generation).unwrap();
    std::fs::write(path.join("chat_template.jinja"), "\n").unwrap();
    let model = open(&path).unwrap();
    assert!(model.tokenizer.is_none());
    assert!(model.chat().err().unwrap().to_string().contains("tiny has no chat template"));
    assert_eq!((model.name.as_str(), model.generation.temperature), ("tiny", Some(0.5)));
    assert_eq!(model.config.eos, [3, 4]);
    assert!(model.params.qk_norm);
}

#[test]
fn eos_falls_back_to_the_tokenizer() {
    let dir = tempfile::tempdir().unwrap();
    let config = json!({
        "model_type": "qwen2", "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "head_dim": 8,
        "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 260, "max_position_embeddings": 64
    });
    synth::synth_to(dir.path(), &config, 1, DType::F32).unwrap();
    synth::write_tokenizer(dir.path(), 260).unwrap();
    assert_eq!(open(dir.path()).unwrap().config.eos, [257, 259]);
    std::fs::remove_file(dir.path().join("generation_config.json")).unwrap();
    assert_eq!(open(dir.path()).unwrap().config.eos, [257]);
}

#[test]
fn a_gguf_is_opened_with_its_weights() {
    let f32s = |values: usize| vec![0u8; values * 4];
    let fields = [
        ("general.architecture", Field::Str("llama")),
        ("llama.block_count", Field::U32(1)),
        ("llama.context_length", Field::U32(16)),
        ("llama.embedding_length", Field::U32(4)),
        ("llama.feed_forward_length", Field::U32(6)),
        ("llama.attention.head_count", Field::U32(2)),
        ("llama.attention.layer_norm_rms_epsilon", Field::F32(1e-5)),
    ];
    let tensors = [
        ("token_embd.weight", vec![4, 3]),
        ("output_norm.weight", vec![4]),
        ("blk.0.attn_norm.weight", vec![4]),
        ("blk.0.attn_q.weight", vec![4, 4]),
        ("blk.0.attn_k.weight", vec![4, 4]),
        ("blk.0.attn_v.weight", vec![4, 4]),
        ("blk.0.attn_output.weight", vec![4, 4]),
        ("blk.0.ffn_norm.weight", vec![4]),
        ("blk.0.ffn_gate.weight", vec![4, 6]),
        ("blk.0.ffn_up.weight", vec![4, 6]),
        ("blk.0.ffn_down.weight", vec![6, 4]),
    ]
    .map(|(name, dims): (&str, Vec<u64>)| {
        let bytes = f32s(dims.iter().product::<u64>() as usize);
        (name, dims, 0, bytes)
    });
    // The same model split into two files.
    let split = tempfile::tempdir().unwrap();
    let split_fields = |i: u32| [("split.count", Field::U32(2)), ("split.no", Field::U32(i))];
    let first = write(&[&fields[..], &split_fields(0)].concat(), &tensors[..5]);
    std::fs::write(split.path().join("big-00001-of-00002.gguf"), &first).unwrap();
    assert!(open_error(split.path()).contains("big-00002-of-00002.gguf"));
    std::fs::write(split.path().join("big-00002-of-00002.gguf"), write(&split_fields(1), &tensors[5..])).unwrap();
    let model = open(split.path()).unwrap();
    assert_eq!(model.name, "big");
    for (param, (rows, cols)) in model.params.all(&model.config) {
        assert_eq!(model.weights.get(param).unwrap().bytes.len(), rows * cols * 4);
    }
    std::fs::write(split.path().join("other.gguf"), &first).unwrap();
    assert!(open_error(&split.path().join("other.gguf")).contains("split.count`: expected 2 files, but found 1"));

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("small.model.gguf");
    std::fs::write(&path, write(&fields, &tensors)).unwrap();
    let model = open(dir.path()).unwrap();
    assert_eq!(model.name, "small.model");
    assert!(model.tokenizer.is_none() && model.chat.is_none());
    let elements: usize = tensors.iter().map(|t| t.3.len()).sum();
    assert_eq!(model.weights.total_bytes(), elements as u64);
    for (param, (rows, cols)) in model.params.all(&model.config) {
        let tensor = model.weights.get(param).unwrap();
        assert_eq!((tensor.rows, tensor.cols, tensor.bytes.len()), (rows, cols, rows * cols * 4));
    }
}

#[test]
fn a_snapshot_has_the_name_of_its_repository() {
    let path = Path::new("/hub/models--Qwen--Qwen3-0.6B/snapshots/c1899de289a04d12100db370d81485cdf75e47ca");
    assert_eq!(name(path), "Qwen/Qwen3-0.6B");
}

#[test]
fn tensors_decide_weight_tying_when_configs_disagree() {
    let text = |tied: bool| {
        json!({
            "model_type": "mistral", "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1,
            "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 20, "max_position_embeddings": 64,
            "sliding_window": null, "tie_word_embeddings": tied
        })
    };
    for tied in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        synth::synth_to(dir.path(), &text(tied), 1, DType::F32).unwrap();
        let multimodal = json!({"model_type": "mistral3", "tie_word_embeddings": true, "text_config": text(false)});
        std::fs::write(dir.path().join("config.json"), multimodal.to_string()).unwrap();
        assert_eq!(open(dir.path()).unwrap().config.tied_embeddings, tied);
    }
}
