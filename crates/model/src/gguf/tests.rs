use std::sync::Arc;

use distkv_compute::device::cpu::quant::dequantize_row;
use distkv_compute::device::tensor::DType;
use proptest::prelude::*;

use super::testing::{Field, Tensor, write};
use super::*;
use crate::config::Family;
use crate::mapping::Mapping;
use crate::rope::RopeScaling;
use crate::weights::{LayerParam, Param, WeightSource};

fn fields(arch: &'static str) -> Vec<(String, Field<'static>)> {
    let mut fields = vec![("general.architecture".to_owned(), Field::Str(arch))];
    for (name, value) in [
        ("block_count", 1),
        ("context_length", 64),
        ("embedding_length", 32),
        ("feed_forward_length", 64),
        ("attention.head_count", 4),
        ("attention.head_count_kv", 2),
    ] {
        fields.push((format!("{arch}.{name}"), Field::U32(value)));
    }
    fields.push((format!("{arch}.attention.layer_norm_rms_epsilon"), Field::F32(1e-5)));
    fields
}

fn tensors() -> Vec<Tensor<'static>> {
    let f32s = |n: u64| vec![0; n as usize * 4];
    let mut tensors: Vec<Tensor<'static>> =
        vec![("token_embd.weight", vec![32, 10], 8, vec![0; 10 * 34]), ("output_norm.weight", vec![32], 0, f32s(32))];
    for (name, dims, kind, bytes) in [
        ("blk.0.attn_norm.weight", vec![32], 0, f32s(32)),
        ("blk.0.attn_q.weight", vec![32, 32], 2, vec![0; 32 * 18]),
        ("blk.0.attn_k.weight", vec![32, 16], 3, vec![0; 16 * 20]),
        ("blk.0.attn_v.weight", vec![32, 16], 1, vec![0; 16 * 64]),
        ("blk.0.attn_output.weight", vec![32, 32], 30, vec![0; 32 * 64]),
        ("blk.0.ffn_norm.weight", vec![32], 0, f32s(32)),
        ("blk.0.ffn_gate.weight", vec![32, 64], 8, vec![0; 64 * 34]),
        ("blk.0.ffn_up.weight", vec![32, 64], 8, vec![0; 64 * 34]),
        ("blk.0.ffn_down.weight", vec![64, 32], 8, vec![0; 32 * 68]),
    ] {
        tensors.push((name, dims, kind, bytes));
    }
    tensors
}

fn bytes(fields: &[(String, Field<'_>)], tensors: &[Tensor<'_>]) -> Vec<u8> {
    let fields: Vec<_> = fields.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
    write(&fields, tensors)
}

fn open(bytes: &[u8]) -> Result<GgufConfig> {
    check_file("test.gguf", bytes)
}

fn open_error(fields: &[(String, Field<'_>)], tensors: &[Tensor<'_>]) -> String {
    open(&bytes(fields, tensors)).expect_err("opening must fail").to_string()
}

#[test]
fn a_small_model_is_read() {
    let file = bytes(&fields("llama"), &tensors());
    let config = open(&file).unwrap();
    assert_eq!(config.model.family, Family::Llama);
    assert_eq!((config.model.layers, config.model.hidden, config.model.vocab), (1, 32, 10));
    assert_eq!(
        (config.model.attention.heads, config.model.attention.kv_heads, config.model.attention.head_dim),
        (4, 2, 8)
    );
    assert!(config.model.tied_embeddings && config.model.rope.interleaved);
    let parsed = parse("test.gguf", &file).unwrap();
    let k = parsed.tensor("blk.0.attn_k.weight").unwrap();
    assert_eq!((k.dtype(), k.len), (Some(DType::Q4_1), Some(320)));
    assert_eq!(k.start % 32, 0);
}

#[test]
fn last_token_pooling_makes_an_embedding_model() {
    let with_pooling = |kind| [fields("llama"), vec![("llama.pooling_type".to_owned(), Field::U32(kind))]].concat();
    for (fields, is_embedding) in [(fields("llama"), false), (with_pooling(0), false), (with_pooling(3), true)] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes(&fields, &tensors())).unwrap();
        assert_eq!(crate::load::open(file.path()).unwrap().embedding.is_some(), is_embedding);
    }
    for (kind, name) in [(1, "mean pooling"), (2, "CLS pooling"), (4, "reranking"), (9, "9")] {
        let error = open_error(&with_pooling(kind), &tensors());
        assert!(error.contains(&format!("{name} is not supported; an embedding model")), "{error}");
    }
}

#[test]
fn qwen_needs_biases_or_qk_norms_and_has_half_split_rope() {
    let error = open_error(&fields("qwen2"), &tensors());
    assert!(error.contains("blk.0.attn_q.bias") && error.contains("missing"), "{error}");
    let error = open_error(&fields("qwen3"), &tensors());
    assert!(error.contains("blk.0.attn_q_norm.weight") && error.contains("missing"), "{error}");
    let mut with = tensors();
    with.push(("blk.0.attn_q_norm.weight", vec![8], 0, vec![0; 32]));
    with.push(("blk.0.attn_k_norm.weight", vec![8], 0, vec![0; 32]));
    let config = open(&bytes(&fields("qwen3"), &with)).unwrap();
    assert!(config.params.qk_norm && !config.model.rope.interleaved);
}

#[test]
fn experts_are_slices_of_one_tensor() {
    for arch in ["llama", "qwen3moe"] {
        let mut fields = fields(arch);
        for (name, value) in [("expert_count", 3), ("expert_used_count", 2), ("expert_feed_forward_length", 32)] {
            fields.push((format!("{arch}.{name}"), Field::U32(value)));
        }
        let mut tensors = tensors();
        tensors.retain(|t| !["ffn_gate", "ffn_up", "ffn_down"].iter().any(|name| t.0.contains(name)));
        // Expert `e` is filled with the byte `e + 1`.
        let experts = || (1..4).flat_map(|e| vec![e; 32 * 34]).collect::<Vec<u8>>();
        tensors.push(("blk.0.ffn_gate_inp.weight", vec![32, 3], 0, vec![0; 3 * 32 * 4]));
        for name in ["blk.0.ffn_gate_exps.weight", "blk.0.ffn_up_exps.weight", "blk.0.ffn_down_exps.weight"] {
            tensors.push((name, vec![32, 32, 3], 8, experts()));
        }
        if arch == "qwen3moe" {
            for name in ["blk.0.attn_q_norm.weight", "blk.0.attn_k_norm.weight"] {
                tensors.push((name, vec![8], 0, vec![0; 32]));
            }
        }
        let file = bytes(&fields, &tensors);
        let config = open(&file).unwrap();
        let mixture = config.model.mixture.clone().unwrap();
        assert_eq!((mixture.experts, mixture.ffn, mixture.routing.chosen), (3, 32, 2));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("experts.gguf");
        std::fs::write(&path, &file).unwrap();
        let mapping = Arc::new(Mapping::open(&path).unwrap());
        let parsed = parse("experts.gguf", mapping.bytes()).unwrap();
        let weights = GgufWeights::new(vec![mapping.clone()], &parsed, &config.model, config.params).unwrap();
        for e in 0..3 {
            let tensor = weights.get(Param::Layer(0, LayerParam::ExpertUp(e))).unwrap();
            assert_eq!((tensor.rows, tensor.cols), (32, 32));
            assert!(tensor.bytes.iter().all(|b| u32::from(*b) == e + 1), "expert {e}");
        }
        tensors.iter_mut().find(|t| t.0 == "blk.0.ffn_up_exps.weight").unwrap().1[2] = 2;
        assert!(open_error(&fields, &tensors).contains("shape"));
        fields.retain(|f| !f.0.ends_with("used_count"));
        fields.push((format!("{arch}.expert_used_count"), Field::U32(4)));
        assert!(open_error(&fields, &tensors).contains("expert_used_count`: the value is 4, but there are 3 experts"));
    }
}

/// Returns an NVFP4 block and its values as dequantized by llama.cpp.
fn nvfp4_block() -> (Vec<u8>, Vec<f32>) {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/gguf.json");
    let golden: serde_json::Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    let bytes = |name: &str| -> Vec<u8> {
        let hex = golden["NVFP4"][name].as_str().unwrap();
        (0..hex.len()).step_by(2).map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap()).collect()
    };
    let values = bytes("values").as_chunks().0.iter().map(|b| f32::from_le_bytes(*b)).collect();
    (bytes("bytes"), values)
}

#[test]
fn nvfp4_applies_its_global_scale() {
    let (block, values) = nvfp4_block();
    assert!(values.len() == 64 && values.iter().any(|x| *x > 0.0) && values.iter().any(|x| *x < 0.0));
    let mut tensors = tensors();
    let down = tensors.iter_mut().find(|t| t.0 == "blk.0.ffn_down.weight").unwrap();
    down.2 = 40;
    down.3 = block.repeat(32);
    let read = |tensors: &[Tensor<'_>]| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("model.gguf");
        std::fs::write(&path, bytes(&fields("llama"), tensors)).unwrap();
        let mapping = Arc::new(Mapping::open(&path).unwrap());
        let parsed = parse("model.gguf", mapping.bytes()).unwrap();
        let config = read_config(&parsed).unwrap();
        let weights = GgufWeights::new(vec![mapping.clone()], &parsed, &config.model, config.params).unwrap();
        let (dtype, bytes) = weights.repacked(Param::Layer(0, LayerParam::Down)).unwrap();
        let rows = weights.repacked_rows(Param::Layer(0, LayerParam::Down), 1..3);
        assert_eq!(rows, Some((dtype, bytes[44..3 * 44].to_vec())));
        let mut row = vec![0.0; 64];
        dequantize_row(dtype, &bytes[bytes.len() - 44..], &mut row);
        row
    };
    assert_eq!(read(&tensors), values);
    tensors.push(("blk.0.ffn_down.scale", vec![1], 0, 0.5f32.to_le_bytes().to_vec()));
    tensors.push(("blk.0.ffn_down.input_scale", vec![1], 0, 3f32.to_le_bytes().to_vec()));
    assert_eq!(read(&tensors), values.iter().map(|x| x * 0.5).collect::<Vec<_>>());

    let factor = |tensors: &mut Vec<Tensor<'static>>, dims, bytes: &[f32]| {
        let factor = tensors.iter_mut().find(|t| t.0 == "blk.0.ffn_down.scale").unwrap();
        factor.1 = dims;
        factor.3 = bytes.iter().flat_map(|x| x.to_le_bytes()).collect();
        open_error(&fields("llama"), tensors)
    };
    assert!(factor(&mut tensors, vec![2], &[1.0, 2.0]).contains("ffn_down.scale"));
    assert!(factor(&mut tensors, vec![1], &[f32::NAN]).contains("finite"));
}

#[test]
fn nvfp4_experts_have_separate_global_scales() {
    let (block, values) = nvfp4_block();
    let factors: Vec<u8> = [1f32, 0.25, 2.0].iter().flat_map(|x| x.to_le_bytes()).collect();
    let file = bytes(
        &[("general.architecture".to_owned(), Field::Str("llama"))],
        &[("up.weight", vec![64, 2, 3], 40, block.repeat(6)), ("up.scale", vec![3], 0, factors)],
    );
    let parsed = parse("test.gguf", &file).unwrap();
    let tensor = parsed.tensor("up.weight").unwrap();
    let all = [0, 2, 4].map(|first| nvfp4::global_scale(&parsed, tensor, first, |_| false).unwrap());
    assert_eq!(all, [1.0, 0.25, 2.0]);
    // Scales that are applied to the experts' outputs must not also be folded into the weights.
    assert_eq!(nvfp4::global_scale(&parsed, tensor, 4, |name| name == "up.scale").unwrap(), 1.0);
    let rows = nvfp4::Matrix { rows: 2, cols: 64, global_scale: all[1] };
    let (dtype, bytes) = nvfp4::repack(rows, &parsed.bytes(tensor).unwrap()[72..144]);
    let mut got = vec![0.0; 128];
    dequantize_row(dtype, &bytes, &mut got);
    assert_eq!(got, values.iter().chain(&values).map(|x| x * 0.25).collect::<Vec<_>>());
}

#[test]
fn invalid_moe_metadata_names_the_key() {
    for (name, value, expected) in [
        ("nextn_predict_layers", Field::U32(1), "1 >= block_count (1)"),
        ("expert_gating_func", Field::U32(1), "1 is not supported; expected 2"),
        ("expert_group_count", Field::F32(8.0), "an integer"),
        ("expert_weights_norm", Field::U32(1), "expected true or false, found 1"),
        ("leading_dense_block_count", Field::F32(1.0), "an integer"),
        ("expert_shared_count", Field::Str("one"), "an integer"),
    ] {
        let mut fields = fields("glm4moe");
        for (name, value) in [("expert_count", Field::U32(4)), ("expert_used_count", Field::U32(2)), (name, value)] {
            fields.push((format!("glm4moe.{name}"), value));
        }
        let error = open_error(&fields, &tensors());
        assert!(error.contains(name) && error.contains(expected), "{name}: {error}");
    }
}

#[test]
fn rope_scaling_is_read() {
    let scaled = |extra: &[(&str, Field<'static>)]| {
        let mut fields = fields("llama");
        fields.extend(extra.iter().map(|(name, value)| (format!("llama.rope.{name}"), value.clone())));
        fields
    };
    let linear = scaled(&[("scaling.type", Field::Str("linear")), ("scaling.factor", Field::F32(4.0))]);
    assert_eq!(open(&bytes(&linear, &tensors())).unwrap().scaling, RopeScaling::Linear { factor: 4.0 });
    let yarn = scaled(&[
        ("scaling.type", Field::Str("yarn")),
        ("scaling.factor", Field::F32(4.0)),
        ("scaling.original_context_length", Field::U32(16)),
    ]);
    let rope = open(&bytes(&yarn, &tensors())).unwrap().model.rope;
    assert!((rope.magnitude - 1.138_629_4).abs() < 1e-6);

    let mut factors = tensors();
    let values = [1.0f32, 1.0, 8.0, 8.0];
    factors.push(("rope_freqs.weight", vec![4], 0, values.iter().flat_map(|x| x.to_le_bytes()).collect()));
    let rope = open(&bytes(&fields("llama"), &factors)).unwrap().model.rope;
    assert_eq!(rope.inv_freq, [1.0, 0.1, 0.00125, 0.000125]);
    let error = open_error(&linear, &factors);
    assert!(error.contains("rope_freqs"), "{error}");
    let error = open_error(&scaled(&[("scaling.type", Field::Str("longrope"))]), &tensors());
    assert!(error.contains("llama.rope.scaling.type") && error.contains("longrope"), "{error}");
}

#[test]
fn invalid_metadata_names_the_key() {
    let with = |name: &str, value: Field<'static>| {
        let mut fields: Vec<_> = fields("llama").into_iter().filter(|f| f.0 != name).collect();
        fields.push((name.to_owned(), value));
        open_error(&fields, &tensors())
    };
    for (name, value, expected) in [
        ("general.architecture", Field::Str("gemma"), "gemma"),
        ("llama.attention.head_count", Field::U32(0), "found 0"),
        ("llama.attention.head_count_kv", Field::U32(3), "3 does not divide"),
        ("llama.attention.key_length", Field::U32(7), "even"),
        ("llama.rope.dimension_count", Field::U32(4), "4 differs"),
        ("llama.embedding_length", Field::Str("x"), "found \"x\""),
        ("llama.block_count", Field::U32(u32::MAX), "found 4294967295"),
        ("llama.attention.sliding_window", Field::U32(8), "sliding"),
        ("llama.logit_scale", Field::F32(0.5), "0.5"),
        ("llama.vocab_size", Field::U32(11), "10 rows"),
        ("llama.feed_forward_length", Field::I32s(vec![64, 32]), "differs between layers"),
        ("general.alignment", Field::U32(24), "power of two"),
        ("prism.hadamard.version", Field::U32(1), "not supported"),
        ("general.type", Field::Str("adapter"), "not a model"),
    ] {
        let error = with(name, value);
        assert!(error.contains(name) && error.contains(expected), "{name}: {error}");
    }
    assert!(open_error(&fields("gemma4"), &tensors()).contains("gemma4.attention.sliding_window`: the key is missing"));
    let missing: Vec<_> = fields("llama").into_iter().filter(|f| f.0 != "llama.block_count").collect();
    let error = open_error(&missing, &tensors());
    assert!(error.contains("llama.block_count") && error.contains("missing"), "{error}");
}

#[test]
fn invalid_tensors_are_named() {
    let change = |name: &str, change: &dyn Fn(&mut Tensor<'static>)| {
        let mut tensors = tensors();
        tensors.iter_mut().filter(|t| t.0 == name).for_each(change);
        open_error(&fields("llama"), &tensors)
    };
    let error = change("blk.0.attn_q.weight", &|t| t.2 = 15);
    assert!(error.contains("blk.0.attn_q.weight") && error.contains("Q8_K"), "{error}");
    let error = change("blk.0.attn_q.weight", &|t| t.1 = vec![32, 16]);
    assert!(error.contains("blk.0.attn_q.weight") && error.contains("shape [32, 16]"), "{error}");
    let error = change("blk.0.ffn_down.weight", &|t| t.1 = vec![u64::MAX, 2]);
    assert!(error.contains("blk.0.ffn_down.weight") && error.contains("too large"), "{error}");
    let error = change("blk.0.ffn_down.weight", &|t| t.0 = "blk.0.ffn_up.weight");
    assert!(error.contains("blk.0.ffn_up.weight") && error.contains("twice"), "{error}");
    let error = change("blk.0.ffn_norm.weight", &|t| t.0 = "blk.0.ffn_norm.other");
    assert!(error.contains("blk.0.ffn_norm.weight") && error.contains("missing"), "{error}");
    let mut more = tensors();
    more.push(("blk.1.attn_norm.weight", vec![32], 0, vec![0; 128]));
    let error = open_error(&fields("llama"), &more);
    assert!(error.contains("blk.1.attn_norm.weight"), "{error}");
}

#[test]
fn every_truncation_is_an_error() {
    let file = bytes(&fields("llama"), &tensors());
    open(&file).unwrap();
    for len in 0..file.len() {
        let error = open(&file[..len]).expect_err("truncated").to_string();
        assert!(error.starts_with("test.gguf: "), "{error}");
    }
}

#[test]
fn counts_are_checked_before_allocating() {
    for at in [8, 16] {
        let mut file = bytes(&fields("llama"), &tensors());
        file[at..at + 8].copy_from_slice(&u64::MAX.to_le_bytes());
        let error = open(&file).unwrap_err().to_string();
        assert!(error.contains("cannot hold"), "{error}");
    }
}

/// A GGUF file that contains only a tokenizer.
fn tokenizer_file(model: &'static str, has_bytes: bool) -> Vec<u8> {
    let mut tokens = vec!["<unk>", "<s>", "a", "b", "ab", "▁", "▁a", "Ġ", "Ġa", "Ġab", "é"];
    let mut kinds = vec![2, 3, 1, 1, 1, 1, 1, 1, 1, 1, 4];
    tokens.extend((0..=u8::MAX).filter(|_| has_bytes).map(|byte| &*format!("<0x{byte:02X}>").leak()));
    kinds.resize(tokens.len(), 6);
    let fields = [
        ("tokenizer.ggml.model", Field::Str(model)),
        ("tokenizer.ggml.pre", Field::Str("llama-bpe")),
        ("tokenizer.ggml.scores", Field::F32s((0..tokens.len()).map(|i| -(i as f32)).collect())),
        ("tokenizer.ggml.token_type", Field::I32s(kinds)),
        ("tokenizer.ggml.merges", Field::Strs(vec!["a b", "Ġ a", "Ġa b"])),
        ("tokenizer.ggml.tokens", Field::Strs(tokens)),
        ("tokenizer.ggml.bos_token_id", Field::U32(1)),
    ];
    write(&fields, &[])
}

fn tokenize(bytes: &[u8], text: &str) -> Result<Option<(Vec<u32>, String)>> {
    let parsed = parse("test.gguf", bytes)?;
    let Some(tokenizer) = crate::gguf::read_tokenizer(&parsed)? else { return Ok(None) };
    let ids = tokenizer.encode(text, true)?;
    let text = tokenizer.decode(&ids, false)?;
    Ok(Some((ids, text)))
}

#[test]
fn both_kinds_of_tokenizer_are_built() {
    let (ids, text) = tokenize(&tokenizer_file("gpt2", false), "ab ab").unwrap().unwrap();
    assert_eq!((ids, text.as_str()), (vec![1, 4, 9], "<s>ab ab"));
    let ids = [true, false].map(|has_bytes| tokenize(&tokenizer_file("llama", has_bytes), "aA").unwrap().unwrap().0);
    assert_eq!(ids, [[1, 6, 11 + 0x41], [1, 6, 0]]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn damaged_tokenizers_never_panic(
        model in prop::sample::select(vec!["gpt2", "llama"]),
        changes in prop::collection::vec((0usize..4096, any::<u8>()), 0..4),
        text in "[ab A<s>é\\n😀0-9]{0,12}",
    ) {
        let mut file = tokenizer_file(model, false);
        for (at, byte) in changes {
            let at = at % file.len();
            file[at] = byte;
        }
        let _ = tokenize(&file, &text);
    }

    #[test]
    fn damaged_files_never_panic(
        changes in prop::collection::vec((0usize..4096, any::<u8>()), 1..4),
        cut in prop::option::of(0usize..4096),
    ) {
        let file = bytes(&fields("llama"), &tensors());
        let header = file.len() - tensors().iter().map(|t| t.3.len()).sum::<usize>();
        let mut file = file;
        for (at, byte) in changes {
            file[at % header] = byte;
        }
        file.truncate(cut.map_or(file.len(), |cut| cut % file.len()));
        let _ = open(&file);
    }

    #[test]
    fn any_bytes_never_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..256)) {
        let _ = open(&bytes);
        let magic = b"GGUF\x03\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0";
        bytes.splice(0..0, magic.iter().copied());
        let _ = open(&bytes);
    }
}
