//! The results with adapters are tested against PEFT in `tests/adapters`.

use std::io::{Cursor, Read, Write};
use std::path::{Path, PathBuf};

use ::safetensors::tensor::TensorView;
use ::safetensors::{Dtype, SafeTensors};
use distkv_compute::device::cpu::reference::dequantize;
use distkv_compute::device::tensor::DType;
use proptest::prelude::*;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;
use crate::load;
use crate::synth::synth_to;

const LIMITS: AdapterLimits = AdapterLimits { slots: 1, rank: 8, expert_rank: 2 };
const LLAMA: &str = "llama-head-dim";

fn golden(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden").join(path)
}

fn json_in(path: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

fn reader(model: &str, limits: AdapterLimits) -> AdapterReader {
    let dir = tempfile::tempdir().unwrap();
    synth_to(dir.path(), &json_in(&golden(&format!("models/{model}.json")))["config"], 1, DType::F32).unwrap();
    AdapterReader::new(&load::open(dir.path()).unwrap(), limits)
}

/// Llama's adapter `a`, with these fields of its configuration, and with `edit` applied to its weights' file.
fn edited(fields: &Value, edit: impl FnOnce(Vec<u8>) -> Vec<u8>) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let [config, weights] = PEFT_FILES;
    let original = golden(&format!("adapters/{LLAMA}/a"));
    let mut json = json_in(&original.join(config));
    json.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    std::fs::write(dir.path().join(config), json.to_string()).unwrap();
    std::fs::write(dir.path().join(weights), edit(std::fs::read(original.join(weights)).unwrap())).unwrap();
    dir
}

/// Replaces text in the header of a safetensors file.
fn replaced(file: &[u8], from: &str, to: &str) -> Vec<u8> {
    let (header, data) = file[8..].split_at(u64::from_le_bytes(file[..8].try_into().unwrap()) as usize);
    let header = std::str::from_utf8(header).unwrap().replace(from, to);
    [&(header.len() as u64).to_le_bytes(), header.as_bytes(), data].concat()
}

#[track_caller]
fn assert_refused(reader: &AdapterReader, path: &Path, expected: &str) {
    let message = reader.read(path).unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}

#[test]
fn a_gguf_adapter_fits_a_model_with_tied_embeddings() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = json_in(&golden(&format!("models/{LLAMA}.json")))["config"].take();
    config["tie_word_embeddings"] = true.into();
    synth_to(dir.path(), &config, 1, DType::F32).unwrap();
    let reader = AdapterReader::new(&load::open(dir.path()).unwrap(), LIMITS);
    let read = |name: &str| reader.read(&golden(&format!("adapters/{LLAMA}/{name}"))).unwrap().id();
    assert_eq!(read("a"), read("a.gguf"));
}

#[test]
fn the_id_depends_only_on_the_updates() {
    for model in [LLAMA, "qwen3.5-moe"] {
        let reader = reader(model, LIMITS);
        let read = |name: &str| reader.read(&golden(&format!("adapters/{model}/{name}"))).unwrap();
        assert_eq!(read("a"), read("a.gguf"));
        assert_ne!(read("a"), read("b"));
    }
    let reader = reader(LLAMA, LIMITS);
    let read = |dir: TempDir| reader.read(dir.path()).unwrap();
    let original = read(edited(&json!({}), |file| file));
    let without_prefix = |file: Vec<u8>| replaced(&file, "base_model.model.", "");
    assert_eq!(read(edited(&json!({"lora_dropout": 0.1, "a_later_option": null}), without_prefix)), original);
    assert_ne!(read(edited(&json!({"lora_alpha": 9}), |file| file)), original);
}

#[test]
fn variants_of_lora_are_refused_by_name() {
    let reader = reader(LLAMA, LIMITS);
    let fields = json!({
        "use_dora": true, "lora_bias": true, "modules_to_save": ["lm_head"], "peft_type": "IA3",
        "init_lora_weights": "pissa", "alora_invocation_tokens": [1], "trainable_token_indices": [2]
    });
    for (name, value) in fields.as_object().unwrap() {
        let message = reader.read(edited(&json!({name: value}), |file| file).path()).unwrap_err().to_string();
        assert!(message.contains(name) && message.contains("unsupported") && message.contains("merge"), "{message}");
    }
    let newer = json!({"peft_version": "0.99.0", "use_a_later_variant": true});
    assert_refused(&reader, edited(&newer, |file| file).path(), "use_a_later_variant");
}

#[test]
fn notes_on_training_change_nothing() {
    let reader = reader(LLAMA, LIMITS);
    let read = |fields| reader.read(edited(&fields, |file| file).path()).unwrap();
    for fields in [
        json!({"unsloth_training_method": "qlora", "use_gradient_checkpointing": "unsloth"}),
        json!({"init_lora_weights": true, "corda_config": {"corda_method": "ipm"}}),
        json!({"init_lora_weights": "mica"}),
        json!({"bias": "lora_only"}),
        json!({"peft_version": "0.99.0", "velora_config": {"num_groups": 2}, "a_note": 1}),
    ] {
        assert_eq!(read(fields), read(json!({})));
    }
}

/// Adds f32 tensors to a safetensors file.
fn with_tensors(file: &[u8], more: &[(&str, &[usize], &[f32])]) -> Vec<u8> {
    let view =
        |shape: &[usize], values| TensorView::new(Dtype::F32, shape.into(), bytemuck::cast_slice(values)).unwrap();
    let more = more.iter().map(|(name, shape, values)| (format!("base_model.model.{name}"), view(shape, *values)));
    let all: Vec<_> = SafeTensors::deserialize(file).unwrap().tensors().into_iter().chain(more).collect();
    ::safetensors::serialize(all, None).unwrap()
}

#[test]
fn tensors_that_change_nothing_are_left_out() {
    let mut reader = reader(LLAMA, LIMITS);
    let with = |more: &[(&str, &[usize], &[f32])]| edited(&json!({}), |file| with_tensors(&file, more));
    let original = reader.read(with(&[]).path()).unwrap();
    let tower = |b: &[f32]| {
        let [first, second] = ["A", "B"].map(|half| format!("model.visual.patch_embed.proj.lora_{half}.weight"));
        with(&[(&first, &[4, 1, 1, 2], &[1.0; 8]), (&second, &[2, 4, 1, 1], b)])
    };
    assert_eq!(reader.read(tower(&[1.0; 8]).path()).unwrap(), original);
    reader.has_tower = true;
    assert_eq!(reader.read(tower(&[0.0; 8]).path()).unwrap(), original);
    assert_refused(&reader, tower(&[1.0; 8]).path(), "vision towers");
    let embedding = |a: &[f32]| {
        with(&[
            ("model.embed_tokens.lora_embedding_A", &[4, 2], a),
            ("model.embed_tokens.lora_embedding_B", &[2, 4], &[1.0; 8]),
        ])
    };
    assert_eq!(reader.read(embedding(&[0.0; 8]).path()).unwrap(), original);
    assert_refused(&reader, embedding(&[1.0; 8]).path(), "exclude embeddings");
}

#[test]
fn a_copy_of_the_head_must_be_the_models() {
    let dir = tempfile::tempdir().unwrap();
    synth_to(dir.path(), &json_in(&golden(&format!("models/{LLAMA}.json")))["config"], 1, DType::F32).unwrap();
    let files = load::open(dir.path()).unwrap();
    let reader = AdapterReader::new(&files, LIMITS);
    let head = files.weights.get(Param::LmHead).unwrap();
    let with = |values: &[f32]| {
        let shape = [values.len() / head.cols, head.cols];
        edited(&json!({}), |file| with_tensors(&file, &[("lm_head.base_layer.weight", &shape, values)]))
    };
    let mut values: Vec<_> = dequantize(&head).into_iter().map(|it| half::bf16::from_f32(it).to_f32()).collect();
    assert_eq!(
        reader.read(with(&values).path()).unwrap(),
        reader.read(edited(&json!({}), |file| file).path()).unwrap()
    );
    assert_refused(&reader, with(&values[head.cols..]).path(), "instead of");
    values[7 * head.cols] += 0.1;
    assert_refused(&reader, with(&values).path(), "in the row of token 7");
}

/// Llama's adapter `a`, with this file in place of its safetensors.
fn pickled(file: &[u8]) -> TempDir {
    let dir = edited(&json!({}), |weights| weights);
    std::fs::remove_file(dir.path().join(PEFT_FILES[1])).unwrap();
    std::fs::write(dir.path().join(PEFT_PICKLE), file).unwrap();
    dir
}

fn golden_pickle(name: &str) -> Vec<u8> {
    std::fs::read(golden(&format!("adapters/{LLAMA}/{name}.bin"))).unwrap()
}

#[test]
fn a_pickle_gives_the_same_adapter_as_safetensors() {
    let reader = reader(LLAMA, LIMITS);
    let usual = edited(&json!({}), |weights| weights);
    let expected = reader.read(usual.path()).unwrap().id();
    assert_eq!(reader.read(pickled(&golden_pickle("a")).path()).unwrap().id(), expected);
    // As in PEFT, the safetensors take precedence.
    std::fs::write(usual.path().join(PEFT_PICKLE), "stale").unwrap();
    assert_eq!(reader.read(usual.path()).unwrap().id(), expected);
}

#[test]
fn a_pickle_runs_no_code_and_takes_bounded_memory() {
    let reader = reader(LLAMA, LIMITS);
    let dir = tempfile::tempdir().unwrap();
    let created = dir.path().join("created");
    let calls_mkdir = format!("cos\nmkdir\n(V{}\ntR.", created.display());
    assert_refused(&reader, pickled(calls_mkdir.as_bytes()).path(), PEFT_PICKLE);
    assert!(!created.exists());
    assert_refused(&reader, pickled(&golden_pickle("expanded")).path(), "more than any adapter");
}

/// Llama's adapter `a`, whose pickle has these opcodes before its last one.
fn with_opcodes(opcodes: &[u8], compression: zip::CompressionMethod) -> TempDir {
    let mut original = zip::ZipArchive::new(Cursor::new(golden_pickle("a"))).unwrap();
    let mut changed = zip::ZipWriter::new(Cursor::new(Vec::new()));
    let names: Vec<String> = original.file_names().map(|name| name.unwrap().into()).collect();
    for (index, name) in names.into_iter().enumerate() {
        let mut content = Vec::new();
        original.by_index(index).unwrap().read_to_end(&mut content).unwrap();
        if name.ends_with("data.pkl") {
            content.splice(content.len() - 1.., [opcodes, b"."].concat());
        }
        changed.start_file(name, zip::write::SimpleFileOptions::default().compression_method(compression)).unwrap();
        changed.write_all(&content).unwrap();
    }
    pickled(&changed.finish().unwrap().into_inner())
}

#[test]
fn a_pickle_with_anything_but_tensors_is_refused() {
    let reader = reader(LLAMA, LIMITS);
    let stored = zip::CompressionMethod::Stored;
    reader.read(with_opcodes(b"", stored).path()).unwrap();
    assert_refused(&reader, with_opcodes(b"", zip::CompressionMethod::Deflated).path(), "is compressed");
    let item = |value: &[u8]| [b"X\x01\0\0\0k", value, b"s"].concat();
    let cases = [
        (item(b"cos\ngetpid\n)R"), "refers to \"os.getpid\""),
        (item(b"K\x01"), "43 items, but 42 tensors"),
        (item(&[b"}", &item(b"K\x01")[..]].concat()), "a dictionary within"),
        (item(&[&b"K\x01"[..], &[0x85; 100]].concat()), "nested too deeply"),
        (item(&[&b"X\0\x10\0\0"[..], &[b'a'; 4096]].concat()), "a string of 4096 bytes"),
        // The next two copy the dictionary.
        (b"2".to_vec(), "the opcode 0x32"),
        (b"q\x01h\x01".to_vec(), "the same object twice"),
        (vec![0x88; 5000], "too many objects"),
    ];
    for (opcodes, reason) in cases {
        assert_refused(&reader, with_opcodes(&opcodes, stored).path(), reason);
    }
}

#[test]
fn a_damaged_pickle_is_refused_or_changes_nothing() {
    let reader = reader(LLAMA, LIMITS);
    let file = golden_pickle("a");
    let expected = reader.read(pickled(&file).path()).unwrap().id();
    for at in (0..file.len()).step_by(211) {
        assert_refused(&reader, pickled(&file[..at]).path(), PEFT_PICKLE);
        let mut damaged = file.clone();
        damaged[at] ^= 0x10;
        if let Ok(adapter) = reader.read(pickled(&damaged).path()) {
            assert_eq!(adapter.id(), expected, "byte {at}");
        }
    }
}

#[test]
fn near_misses_say_what_to_give() {
    let reader = reader(LLAMA, LIMITS);
    for (files, given, expected) in [
        (&["adapter_model.bin"][..], "adapter_model.bin", "give the directory"),
        (&["adapter.pt"], "adapter.pt", "save_pretrained"),
        (&["adapter_model.safetensors"], "adapter_model.safetensors", "give the directory"),
        (&["checkpoint-5/adapter_config.json", "README.md"], "", "such as checkpoint-5"),
        (&["a.gguf"], "", "such as a.gguf"),
        (&["config.json", "model.safetensors"], "", "a whole model"),
        (&["adapter_config.json", "adapters.safetensors"], "", "MLX"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        for file in files.iter().map(|name| dir.path().join(name)) {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "{}").unwrap();
        }
        assert_refused(&reader, &dir.path().join(given).components().collect::<PathBuf>(), expected);
    }
    let pointer = edited(&json!({}), |_| b"version https://git-lfs.github.com/spec/v1\n".to_vec());
    assert_refused(&reader, pointer.path(), "git lfs pull");
}

#[test]
fn tensors_that_are_not_applied_are_refused_by_name() {
    let reader = reader(LLAMA, LIMITS);
    for (from, to, expected) in [
        ("model.layers.0.mlp.up_proj", "model.embed_tokens", "embed_tokens.lora_A.weight"),
        ("layers.2.", "layers.3.", "layers.3."),
        ("0.mlp.up_proj.lora_B.weight", "0.mlp.up_proj.lora_magnitude_vector", "missing"),
    ] {
        assert_refused(&reader, edited(&json!({}), |file| replaced(&file, from, to)).path(), expected);
    }
}

#[test]
fn damaged_files_are_refused() {
    let reader = reader(LLAMA, LIMITS);
    assert_refused(&reader, edited(&json!({}), |file| file[..file.len() - 1].to_vec()).path(), "truncated");
    assert_refused(&reader, edited(&json!({}), |file| [&file[..file.len() - 2], &[0xff; 2]].concat()).path(), "finite");
    assert_refused(&reader, edited(&json!({"r": 5}), |file| file).path(), "contradicts the rank 5");
    assert_refused(&reader, edited(&json!({"rank_pattern": {"(": 4}}), |file| file).path(), "rank_pattern");
    let exponential = json!({"alpha_pattern": {r"(.*)*(?=x)\2": 4}});
    assert_refused(&reader, edited(&exponential, |file| file).path(), "cannot match the pattern");
    let gguf = std::fs::read(golden(&format!("adapters/{LLAMA}/a.gguf"))).unwrap();
    let dir = tempfile::tempdir().unwrap();
    for len in (0..gguf.len()).step_by(97) {
        std::fs::write(dir.path().join("a.gguf"), &gguf[..len]).unwrap();
        assert_refused(&reader, &dir.path().join("a.gguf"), "a.gguf");
    }
}

#[test]
fn adapters_must_suit_the_model_and_the_limits() {
    let llama = golden(&format!("adapters/{LLAMA}"));
    let moe = golden("adapters/qwen3-moe");
    assert_refused(&reader(LLAMA, LIMITS), &moe.join("a"), "made for another model");
    assert_refused(&reader("gemma3", LIMITS), &llama.join("a.gguf"), "the adapter is for `llama`");
    let small = AdapterLimits { rank: 7, expert_rank: 0, ..LIMITS };
    assert_refused(&reader(LLAMA, small), &llama.join("c"), "rank 8 is greater than --max-lora-rank 7");
    assert_refused(&reader("qwen3-moe", small), &moe.join("experts"), "greater than --max-expert-lora-rank 0");
}

#[test]
fn damaged_encodings_never_give_the_same_adapter() {
    let reader = reader("qwen3-moe", LIMITS);
    let targets = reader.targets();
    let adapter = reader.targets().random(1, 2);
    let bytes = adapter.encode();
    assert_eq!(targets.decode(&bytes).unwrap(), adapter);
    proptest!(|(at in prop_oneof![0..8usize, 0..bytes.len()], flip in 1..=u8::MAX)| {
        let mut flipped = bytes.clone();
        flipped[at] ^= flip;
        for damaged in [&flipped, &bytes[..at]] {
            prop_assert!(!targets.decode(damaged).is_ok_and(|decoded| decoded == adapter));
        }
    });
}
