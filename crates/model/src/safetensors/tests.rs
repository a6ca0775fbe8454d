use std::fs;

use proptest::prelude::*;
use safetensors::tensor::TensorView;
use serde_json::{Value, json};

use super::*;
use crate::hf;
use crate::synth::{Scaling, synth_fp8_to, synth_to};
use crate::weights::LayerParam;

fn config() -> Value {
    json!({
        "model_type": "llama", "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1,
        "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 20, "max_position_embeddings": 64
    })
}

fn model() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    synth_to(dir.path(), &config(), 3, DType::Bf16).unwrap();
    dir
}

fn open(dir: &Path, config: &Value) -> Result<SafetensorsWeights> {
    let config = hf::parse(config, None).unwrap();
    SafetensorsWeights::open(dir, &config.model, config.params)
}

fn open_error(dir: &Path, config: &Value) -> String {
    open(dir, config).err().expect("opening must fail").to_string()
}

/// Rewrites a file's header and leaves its data unchanged.
pub(super) fn edit(path: &Path, edit: impl FnOnce(&mut serde_json::Map<String, Value>)) {
    let bytes = fs::read(path).unwrap();
    let len = u64::from_le_bytes(bytes[..8].try_into().unwrap()) as usize;
    let mut header: Value = serde_json::from_slice(&bytes[8..8 + len]).unwrap();
    edit(header.as_object_mut().unwrap());
    let text = header.to_string();
    let mut out = (text.len() as u64).to_le_bytes().to_vec();
    out.extend(text.as_bytes());
    out.extend(&bytes[8 + len..]);
    fs::write(path, out).unwrap();
}

#[test]
fn parameters_are_found_with_their_shapes() {
    let dir = model();
    let weights = open(dir.path(), &config()).unwrap();
    let k = weights.get(Param::Layer(0, LayerParam::K)).unwrap();
    assert_eq!((k.dtype, k.rows, k.cols, k.bytes.len()), (DType::Bf16, 8, 16, 256));
    let norm = weights.get(Param::FinalNorm).unwrap();
    assert_eq!((norm.rows, norm.cols), (1, 16));
    assert!(weights.get(Param::Layer(0, LayerParam::QBias)).is_none());
    assert!(weights.get(Param::Layer(1, LayerParam::Q)).is_none());
    let size = fs::metadata(dir.path().join("model.safetensors")).unwrap().len();
    assert!(weights.total_bytes() < size && weights.total_bytes() > size / 2);
}

#[test]
fn config_mismatches_name_the_tensor() {
    let dir = model();
    let changed = |name: &str, value: Value| {
        let mut config = config();
        config[name] = value;
        open_error(dir.path(), &config)
    };
    let error = changed("vocab_size", json!(21));
    assert!(error.contains("model.safetensors: tensor `model.embed_tokens.weight`: found shape [20, 16]"), "{error}");
    assert!(error.contains("[21, 16]"), "{error}");
    let error = changed("num_hidden_layers", json!(2));
    assert!(error.contains("`model.layers.1.") && error.contains("missing"), "{error}");
    let error = changed("attention_bias", json!(true));
    assert!(error.contains("self_attn.q_proj.bias") && error.contains("missing"), "{error}");

    // The reverse case: the file has tensors that the configuration does not expect.
    let mut biased = config();
    biased["mlp_bias"] = json!(true);
    synth_to(dir.path(), &biased, 3, DType::Bf16).unwrap();
    let error = open_error(dir.path(), &config());
    assert!(error.contains("mlp.") && error.contains("no such tensor"), "{error}");
    let mut deep = config();
    deep["num_hidden_layers"] = json!(2);
    synth_to(dir.path(), &deep, 3, DType::Bf16).unwrap();
    let error = open_error(dir.path(), &config());
    assert!(error.contains("`model.layers.1.") && error.contains("only 1 layers"), "{error}");
}

#[test]
fn lm_head_of_a_tied_model_is_ignored() {
    let dir = model();
    let mut tied = config();
    tied["tie_word_embeddings"] = json!(true);
    let weights = open(dir.path(), &tied).unwrap();
    assert!(weights.get(Param::LmHead).is_none());
}

#[test]
fn unsupported_dtypes_are_rejected() {
    let dir = model();
    edit(&dir.path().join("model.safetensors"), |header| header["lm_head.weight"]["dtype"] = json!("I16"));
    let error = open_error(dir.path(), &config());
    assert!(error.contains("`lm_head.weight`") && error.contains("I16"), "{error}");
}

#[test]
fn shards_are_found_through_the_index() {
    let dir = model();
    let at = |name: &str| dir.path().join(name);
    fs::rename(at("model.safetensors"), at("model-00001-of-00002.safetensors")).unwrap();
    let error = open_error(dir.path(), &config());
    assert!(error.contains("neither model.safetensors nor"), "{error}");
    let index =
        |map: Value| fs::write(at("model.safetensors.index.json"), json!({"weight_map": map}).to_string()).unwrap();
    index(json!({"lm_head.weight": "model-00001-of-00002.safetensors"}));
    open(dir.path(), &config()).unwrap();
    index(json!({"a": "model-00001-of-00002.safetensors", "b": "model-00002-of-00002.safetensors"}));
    let error = open_error(dir.path(), &config());
    assert!(error.contains("model-00002-of-00002.safetensors"), "{error}");
    fs::copy(at("model-00001-of-00002.safetensors"), at("model-00002-of-00002.safetensors")).unwrap();
    let error = open_error(dir.path(), &config());
    assert!(error.contains("more than one shard"), "{error}");
    index(json!({"a": "../outside.safetensors"}));
    let error = open_error(dir.path(), &config());
    assert!(error.contains("tensor `a`") && error.contains("plain file name"), "{error}");
    fs::write(at("model.safetensors.index.json"), "{").unwrap();
    assert!(open_error(dir.path(), &config()).contains("not valid JSON"));
}

#[test]
fn every_truncation_is_an_error_that_names_the_file() {
    let dir = model();
    let path = dir.path().join("model.safetensors");
    let bytes = fs::read(&path).unwrap();
    for len in (0..bytes.len()).step_by(7).chain([bytes.len() - 1]) {
        fs::write(&path, &bytes[..len]).unwrap();
        let error = open_error(dir.path(), &config());
        assert!(error.contains("model.safetensors: "), "{error}");
    }
}

const ALL: [Scaling; 3] = [Scaling::Tensor, Scaling::Channel, Scaling::Block];

/// Dimensions that span several scale blocks, the last of them partial.
fn fp8_config() -> Value {
    json!({
        "model_type": "llama", "hidden_size": 144, "intermediate_size": 272, "num_hidden_layers": 1, "head_dim": 72,
        "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 20, "max_position_embeddings": 64
    })
}

fn fp8_model(scaling: Scaling) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    synth_fp8_to(dir.path(), &fp8_config(), 3, scaling).unwrap();
    dir
}

#[test]
fn fp8_weights_come_with_their_scales() {
    for (scaling, block, count) in [(ALL[0], (272, 144), 1), (ALL[1], (1, 144), 272), (ALL[2], (128, 128), 6)] {
        let dir = fp8_model(scaling);
        let weights = open(dir.path(), &fp8_config()).unwrap();
        let gate = weights.get(Param::Layer(0, LayerParam::Gate)).unwrap();
        assert_eq!((gate.dtype, gate.rows, gate.cols, gate.bytes.len()), (DType::F8E4m3, 272, 144, 272 * 144));
        let scales = gate.scales.unwrap();
        assert_eq!((scales.block, scales.values.len()), (block, count), "{scaling:?}");
        distkv_compute::device::fp8::check(&gate).unwrap();
        // Only the linear layers inside decoder layers are quantized.
        for param in [Param::Embedding, Param::LmHead, Param::Layer(0, LayerParam::MlpNorm)] {
            let tensor = weights.get(param).unwrap();
            assert!(tensor.dtype == DType::Bf16 && tensor.scales.is_none(), "{param:?}");
        }
    }
}

const GATE: &str = "model.layers.0.mlp.gate_proj.weight";

#[test]
fn all_scale_shapes_are_read() {
    let blocks = |shape: Value| {
        let dir = fp8_model(Scaling::Block);
        edit(&dir.path().join("model.safetensors"), |header| {
            header[&format!("{GATE}_scale_inv")]["shape"] = shape;
        });
        open(dir.path(), &fp8_config()).unwrap().get(Param::Layer(0, LayerParam::Gate)).unwrap().scales.unwrap().block
    };
    assert_eq!(blocks(json!([3, 1, 2, 1])), (128, 128));
    let one = |shape: Value| {
        let dir = fp8_model(Scaling::Tensor);
        edit(&dir.path().join("model.safetensors"), |header| {
            let mut scale = header.remove(&format!("{GATE}_scale")).unwrap();
            scale["shape"] = shape;
            header.insert(format!("{GATE}_scale_inv"), scale);
        });
        open(dir.path(), &fp8_config()).unwrap().get(Param::Layer(0, LayerParam::Gate)).unwrap().scales.unwrap().block
    };
    assert_eq!([one(json!([])), one(json!([1, 1]))], [(272, 144); 2]);
    let dir = fp8_model(Scaling::Channel);
    edit(&dir.path().join("model.safetensors"), |header| header[&format!("{GATE}_scale")]["shape"] = json!([272]));
    open(dir.path(), &fp8_config()).unwrap();
}

/// Writes a model in which the scales of `GATE` are these E8M0 exponents.
fn with_exponents(exponents: [u8; 6]) -> tempfile::TempDir {
    let dir = fp8_model(Scaling::Block);
    let path = dir.path().join("model.safetensors");
    let bytes = fs::read(&path).unwrap();
    let all = SafeTensors::deserialize(&bytes).unwrap();
    let tensors = all.iter().map(|(name, view)| match name == format!("{GATE}_scale_inv") {
        true => (name, TensorView::new(Dtype::F8_E8M0, vec![3, 2], &exponents).unwrap()),
        false => (name, view),
    });
    fs::write(&path, safetensors::serialize(tensors, None).unwrap()).unwrap();
    dir
}

#[test]
fn e8m0_scales_are_read() {
    let dir = with_exponents([127, 128, 120, 0, 1, 254]);
    let weights = open(dir.path(), &fp8_config()).unwrap();
    let scales = weights.get(Param::Layer(0, LayerParam::Gate)).unwrap().scales.unwrap();
    let min = f32::MIN_POSITIVE;
    assert_eq!(scales.values, [1.0, 2.0, 1.0 / 128.0, min / 2.0, min, 2f32.powi(127)]);
    let error = open_error(with_exponents([127, 255, 127, 127, 127, 127]).path(), &fp8_config());
    assert!(error.contains("weight_scale_inv") && error.contains("not a finite number"), "{error}");
}

/// MXFP8: 32 elements share a power of two, stored as a U8 exponent.
#[test]
fn mxfp8_scales_are_read() {
    let dir = fp8_model(Scaling::Tensor);
    let path = dir.path().join("model.safetensors");
    let bytes = fs::read(&path).unwrap();
    let all = SafeTensors::deserialize(&bytes).unwrap();
    // A row has 144 elements, so its last group has only 16.
    let exponents: Vec<u8> = (0..272 * 5).map(|i| 120 + (i % 13) as u8).collect();
    let tensors = all.iter().map(|(name, view)| match name == format!("{GATE}_scale") {
        true => (name, TensorView::new(Dtype::U8, vec![272, 5], &exponents).unwrap()),
        false => (name, view),
    });
    fs::write(&path, safetensors::serialize(tensors, None).unwrap()).unwrap();
    let weights = open(dir.path(), &fp8_config()).unwrap();
    let gate = weights.get(Param::Layer(0, LayerParam::Gate)).unwrap();
    let scales = gate.scales.unwrap();
    assert_eq!((scales.block, scales.values.len()), ((1, 32), 272 * 5));
    assert_eq!(scales.row(1, 144), [5, 6, 7, 8, 9].map(|i| 2f32.powi(120 + i - 127)));
    distkv_compute::device::fp8::check(&gate).unwrap();
}

/// Opens a Phi-3 model with a fused FP8 QKV tensor of 128 + `kv` + `kv` rows. Its scales have the shape `scales` and
/// the values 1, 2, 3, ...
fn fused_qkv(kv: usize, scales: &[usize]) -> Result<SafetensorsWeights> {
    const QKV: &str = "model.layers.0.self_attn.qkv_proj.weight";
    let config = json!({
        "model_type": "phi3", "hidden_size": 128, "intermediate_size": 128, "num_hidden_layers": 1, "vocab_size": 20,
        "num_attention_heads": 2, "num_key_value_heads": kv / 64, "max_position_embeddings": 64
    });
    let dir = tempfile::tempdir().unwrap();
    synth_to(dir.path(), &config, 3, DType::Bf16).unwrap();
    let path = dir.path().join("model.safetensors");
    let bytes = fs::read(&path).unwrap();
    let all = SafeTensors::deserialize(&bytes).unwrap();
    let codes: Vec<u8> = (0..(128 + 2 * kv) * 128).map(|i| (i % 120) as u8).collect();
    let values: Vec<u8> = (1..=scales.iter().product()).flat_map(|i: usize| (i as f32).to_le_bytes()).collect();
    let mut tensors: Vec<_> = all.iter().filter(|(name, _)| *name != QKV).map(|(n, t)| (n.to_owned(), t)).collect();
    tensors.push((QKV.to_owned(), TensorView::new(Dtype::F8_E4M3, vec![128 + 2 * kv, 128], &codes).unwrap()));
    tensors.push((format!("{QKV}_scale"), TensorView::new(Dtype::F32, scales.to_vec(), &values).unwrap()));
    fs::write(&path, safetensors::serialize(tensors, None).unwrap()).unwrap();
    open(dir.path(), &config)
}

#[test]
fn fused_fp8_scales_are_sliced_per_parameter() {
    let rows: Vec<f32> = (129..=256).map(|i| i as f32).collect();
    for (shape, block, values) in
        [(vec![1], (128, 128), &[1.0][..]), (vec![384, 1], (1, 128), &rows), (vec![3, 1], (128, 128), &[2.0])]
    {
        let weights = fused_qkv(128, &shape).unwrap();
        let k = weights.get(Param::Layer(0, LayerParam::K)).unwrap();
        assert_eq!((k.rows, k.bytes[0]), (128, (128 * 128 % 120) as u8));
        assert_eq!(k.scales.map(|scales| (scales.block, scales.values)), Some((block, values)), "{shape:?}");
        distkv_compute::device::fp8::check(&k).unwrap();
    }
    fused_qkv(64, &[256, 1]).unwrap();
    let error = fused_qkv(64, &[2, 1]).err().unwrap().to_string();
    assert!(error.contains("qkv_proj.weight_scale`: row 192") && error.contains("inside a scale block"), "{error}");
}

#[test]
fn invalid_scales_name_the_tensor() {
    let error_after = |scaling: Scaling, change: &dyn Fn(&mut serde_json::Map<String, Value>)| {
        let dir = fp8_model(scaling);
        edit(&dir.path().join("model.safetensors"), change);
        open_error(dir.path(), &fp8_config())
    };
    let rename = |header: &mut serde_json::Map<String, Value>, from: &str, to: &str| {
        let tensor = header.remove(from).unwrap();
        header.insert(to.to_owned(), tensor);
    };
    let scale = format!("{GATE}_scale");
    let inverse = format!("{GATE}_scale_inv");
    let error = error_after(Scaling::Tensor, &|header| rename(header, &scale, "spare"));
    assert!(error.contains(GATE) && error.contains("neither") && error.contains("_scale_inv"), "{error}");
    let error = error_after(Scaling::Block, &|header| header[&inverse]["shape"] = json!([2, 3]));
    assert!(error.contains(&inverse) && error.contains("[3, 2]"), "{error}");
    let error = error_after(Scaling::Block, &|header| header[&inverse]["dtype"] = json!("I16"));
    assert!(error.contains(&inverse) && error.contains("I16"), "{error}");
    // Add a tensor `name` by renaming the LM head, which a tied model does not use.
    let spare = |dir: tempfile::TempDir, mut config: Value, name: &str| {
        config["tie_word_embeddings"] = json!(true);
        edit(&dir.path().join("model.safetensors"), |header| rename(header, "lm_head.weight", name));
        open_error(dir.path(), &config)
    };
    let with_extra = |name: &str| spare(fp8_model(Scaling::Block), fp8_config(), name);
    assert!(with_extra(&scale).contains("second scale of the same weight"));
    for end in ["_zero_point", "_scale_2"] {
        let error = with_extra(&format!("{GATE}{end}"));
        assert!(error.contains(end) && error.contains("only one scale tensor"), "{error}");
    }
    let error = spare(model(), config(), &scale);
    assert!(error.contains(&scale) && error.contains("not FP8"), "{error}");
    // The embedding must not be FP8.
    let dir = fp8_model(Scaling::Tensor);
    edit(&dir.path().join("model.safetensors"), |header| {
        header["model.embed_tokens.weight"]["dtype"] = json!("F8_E4M3");
        header["model.embed_tokens.weight"]["shape"] = json!([20, 288]);
    });
    let error = open_error(dir.path(), &fp8_config());
    assert!(error.contains("embed_tokens") && error.contains("F8_E4M3"), "{error}");
}

/// Writes a model in which the first scale of `GATE` is overwritten with `bytes`.
fn with_scale(scaling: Scaling, bytes: &[u8]) -> tempfile::TempDir {
    let dir = fp8_model(scaling);
    let path = dir.path().join("model.safetensors");
    let mut file = fs::read(&path).unwrap();
    let len = u64::from_le_bytes(file[..8].try_into().unwrap()) as usize;
    let header: Value = serde_json::from_slice(&file[8..8 + len]).unwrap();
    let name = if scaling == Scaling::Block { format!("{GATE}_scale_inv") } else { format!("{GATE}_scale") };
    let at = 8 + len + header[&name]["data_offsets"][0].as_u64().unwrap() as usize;
    file[at..at + bytes.len()].copy_from_slice(bytes);
    fs::write(&path, &file).unwrap();
    dir
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]

    #[test]
    fn scales_must_be_finite_and_positive(bits: u32, kind in 0usize..3) {
        let scaling = ALL[kind];
        let (value, bytes) = match scaling {
            Scaling::Tensor => (f32::from_bits(bits), bits.to_le_bytes().to_vec()),
            _ => (f32::from_bits(bits & 0xffff_0000), ((bits >> 16) as u16).to_le_bytes().to_vec()),
        };
        let dir = with_scale(scaling, &bytes);
        match open(dir.path(), &fp8_config()) {
            Ok(weights) => {
                let gate = weights.get(Param::Layer(0, LayerParam::Gate)).unwrap();
                prop_assert!(value.is_finite() && value > 0.0 && gate.scales.unwrap().values[0] == value);
            }
            Err(error) => {
                prop_assert!(!(value.is_finite() && value > 0.0));
                prop_assert!(error.to_string().contains("not a finite number above 0"), "{}", error);
            }
        }
    }

    #[test]
    fn damaged_fp8_headers_never_panic(
        kind in 0usize..3,
        changes in prop::collection::vec((0usize..8192, any::<u8>()), 1..4),
    ) {
        let dir = fp8_model(ALL[kind]);
        let path = dir.path().join("model.safetensors");
        let mut bytes = fs::read(&path).unwrap();
        let header = 8 + u64::from_le_bytes(bytes[..8].try_into().unwrap()) as usize;
        for (at, byte) in changes {
            bytes[at % header] = byte;
        }
        fs::write(&path, &bytes).unwrap();
        if let Ok(weights) = open(dir.path(), &fp8_config()) {
            let gate = weights.get(Param::Layer(0, LayerParam::Gate)).unwrap();
            prop_assert_eq!(gate.scales.is_some(), gate.dtype == DType::F8E4m3);
        }
    }
}

#[test]
fn scales_of_non_fp8_weights_are_rejected() {
    for bad in [0f32, -1.0, f32::NAN, f32::INFINITY] {
        let dir = with_scale(Scaling::Tensor, &bad.to_le_bytes());
        assert!(open_error(dir.path(), &fp8_config()).contains("not a finite number above 0"));
    }
    let unused = |names: &[&str]| -> HashMap<String, TensorInfo> {
        let found =
            |_| TensorInfo { file: 0, dtype: Dtype::F32, shape: vec![1], start: 0, len: 4, is_transposed: false };
        names.iter().map(|n| ((*n).to_owned(), found(n))).collect()
    };
    let check = |name: &str, unused: &HashMap<String, TensorInfo>| {
        scales::reject_unused("f", name, unused).map_err(|e| e.to_string())
    };
    assert!(check("a.q_proj.weight_scale", &unused(&["a.q_proj.weight_scale"])).unwrap_err().contains("not FP8"));
    assert!(check("a.q_proj.weight_zero_point", &unused(&[])).is_err());
    assert!(check("a.q_proj.pre_quant_scale", &unused(&[])).unwrap_err().contains("activations"));
    // Scales of unused weights, of activations and of the KV cache are ignored.
    check("lm_head.weight_scale", &unused(&["lm_head.weight", "lm_head.weight_scale"])).unwrap();
    for inert in ["a.q_proj.input_scale", "a.k_proj.k_scale", "a.v_proj.output_scale", "a.q_proj.input_scale_ub"] {
        check(inert, &unused(&[])).unwrap();
    }
}

proptest! {
    #[test]
    fn damaged_headers_never_panic(changes in prop::collection::vec((0usize..4096, any::<u8>()), 1..4)) {
        let dir = model();
        let path = dir.path().join("model.safetensors");
        let mut bytes = fs::read(&path).unwrap();
        let header = 8 + u64::from_le_bytes(bytes[..8].try_into().unwrap()) as usize;
        for (at, byte) in changes {
            bytes[at % header] = byte;
        }
        fs::write(&path, &bytes).unwrap();
        if let Ok(weights) = open(dir.path(), &config()) {
            prop_assert!(weights.get(Param::Embedding).is_some());
        }
    }

    #[test]
    fn any_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..256)) {
        let config = hf::parse(&config(), None).unwrap();
        prop_assert!(check_file("x", &bytes, &config.model, config.params).is_err());
    }
}

#[test]
fn mistrals_own_files_are_not_taken_for_the_weights_of_its_older_models() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(consolidated::INDEX), r#"{"weight_map": {"norm.weight": "shard"}}"#).unwrap();
    for (model_type, is_used) in [("mistral3", false), ("mistral_large4", true)] {
        std::fs::write(dir.path().join("config.json"), format!(r#"{{"model_type": "{model_type}"}}"#)).unwrap();
        assert_eq!(weight_files(dir.path()).is_ok(), is_used, "{model_type}");
    }
}
