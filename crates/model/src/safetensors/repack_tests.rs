//! Tests of load-time repacking. Each test packs its weights as the respective quantization tool does.

use std::fs;
use std::path::Path;

use distkv_compute::device::cpu::quant::dequantize_row;
use safetensors::Dtype;
use safetensors::tensor::TensorView;
use serde_json::{Value, json};

use super::tests::edit;
use super::*;
use crate::hf;
use crate::synth::synth_to;
use crate::weights::LayerParam;

const HIDDEN: usize = 64;
const GROUP: usize = 32;
/// Magnitudes of the E2M1 codes.
const E2M1: [f32; 8] = [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0];

fn config(quantization: Value) -> Value {
    json!({
        "model_type": "llama", "hidden_size": HIDDEN, "intermediate_size": 128, "num_hidden_layers": 1,
        "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 24, "max_position_embeddings": 64,
        "quantization_config": quantization
    })
}

/// A reference INT4 matrix.
struct Matrix {
    outs: usize,
    ins: usize,
    codes: Vec<u32>,
    zeros: Vec<u32>,
    scales: Vec<f32>,
    /// The group of each input feature.
    order: Vec<u32>,
}

impl Matrix {
    fn new(outs: usize, ins: usize, symmetric: bool, ordered: bool) -> Self {
        let groups = ins / GROUP;
        let noise = |i: usize| ((i * 2_654_435_761) >> 7) as u32;
        let order = |i: usize| if ordered { i / GROUP } else { i % groups };
        Self {
            outs,
            ins,
            codes: (0..outs * ins).map(|i| noise(i) % 16).collect(),
            zeros: (0..outs * groups).map(|i| if symmetric { 8 } else { noise(i + 5) % 16 }).collect(),
            scales: (0..outs * groups).map(|i| (noise(i + 9) % 64 + 1) as f32 / 1024.0).collect(),
            order: (0..ins).map(|i| order(i) as u32).collect(),
        }
    }

    fn groups(&self) -> usize {
        self.ins / GROUP
    }

    fn value(&self, out: usize, i: usize) -> f32 {
        let group = out * self.groups() + self.order[i] as usize;
        (self.codes[out * self.ins + i] as f32 - self.zeros[group] as f32) * self.scales[group]
    }

    /// Packs the matrix into the tensors of the format `packing`, with names that start with `base`.
    fn tensors(&self, packing: Packing, base: &str) -> Vec<Stored> {
        let outs = self.outs;
        let ins = self.ins;
        let groups = self.groups();
        // Packs eight 4-bit values per word; `at(row, column, n)` gives nibble `n`.
        let pack = |rows: usize, columns: usize, at: &dyn Fn(usize, usize, usize) -> u32| -> Vec<u8> {
            let word = |r: usize, c: usize| (0..8).fold(0, |word, n| word | at(r, c, n) << (4 * n));
            (0..rows).flat_map(|r| (0..columns).flat_map(move |c| word(r, c).to_le_bytes())).collect()
        };
        let code = |out: usize, i: usize| self.codes[out * ins + i];
        let zero = |out: usize, group: usize| self.zeros[out * groups + group];
        let halves = |scales: &dyn Fn(usize) -> f32| -> Vec<u8> {
            (0..outs * groups).flat_map(|i| half::f16::from_f32(scales(i)).to_le_bytes()).collect()
        };
        let by_group = halves(&|i| self.scales[i % outs * groups + i / outs]);
        let order: Vec<u8> = self.order.iter().flat_map(|group| group.to_le_bytes()).collect();
        let named =
            |name: &str, dtype, shape: [usize; 2], bytes| (format!("{base}{name}"), dtype, shape.to_vec(), bytes);
        if packing == Packing::Compressed {
            return vec![
                named("weight_packed", Dtype::I32, [outs, ins / 8], pack(outs, ins / 8, &|o, c, n| code(o, 8 * c + n))),
                named("weight_scale", Dtype::F16, [outs, groups], halves(&|i| self.scales[i])),
                named(
                    "weight_zero_point",
                    Dtype::I32,
                    [outs / 8, groups],
                    pack(outs / 8, groups, &|o, g, n| zero(8 * o + n, g)),
                ),
                (
                    format!("{base}weight_shape"),
                    Dtype::I64,
                    vec![2],
                    [outs as u64, ins as u64].map(u64::to_le_bytes).concat(),
                ),
            ];
        }
        if packing == Packing::Awq {
            const ORDER: [usize; 8] = [0, 2, 4, 6, 1, 3, 5, 7];
            return vec![
                named(
                    "qweight",
                    Dtype::I32,
                    [ins, outs / 8],
                    pack(ins, outs / 8, &|i, c, n| code(8 * c + ORDER[n], i)),
                ),
                named(
                    "qzeros",
                    Dtype::I32,
                    [groups, outs / 8],
                    pack(groups, outs / 8, &|g, c, n| zero(8 * c + ORDER[n], g)),
                ),
                named("scales", Dtype::F16, [groups, outs], by_group),
            ];
        }
        let zero_offset = if packing == Packing::Gptq { 15 } else { 0 };
        vec![
            named("qweight", Dtype::I32, [ins / 8, outs], pack(ins / 8, outs, &|r, o, n| code(o, 8 * r + n))),
            named(
                "qzeros",
                Dtype::I32,
                [groups, outs / 8],
                pack(groups, outs / 8, &|g, c, n| (zero(8 * c + n, g) + zero_offset) % 16),
            ),
            named("scales", Dtype::F16, [groups, outs], by_group),
            (format!("{base}g_idx"), Dtype::I32, vec![ins], order),
        ]
    }
}

/// Writes a model with INT4 projections, and returns their reference matrices by tensor name.
fn packed_model(dir: &Path, packing: Packing, symmetric: bool, ordered: bool) -> HashMap<String, Matrix> {
    let mut plain = config(Value::Null);
    plain.as_object_mut().unwrap().remove("quantization_config");
    synth_to(dir, &plain, 3, DType::F16).unwrap();
    let path = dir.join("model.safetensors");
    let bytes = fs::read(&path).unwrap();
    let all = SafeTensors::deserialize(&bytes).unwrap();
    let mut tensors: Vec<Stored> = Vec::new();
    let mut packed = HashMap::new();
    for (name, view) in all.iter() {
        match name.strip_suffix("_proj.weight") {
            Some(base) => {
                let matrix = Matrix::new(view.shape()[0], view.shape()[1], symmetric, ordered);
                tensors.extend(matrix.tensors(packing, &format!("{base}_proj.")));
                packed.insert(name.to_owned(), matrix);
            }
            None => tensors.push((name.to_owned(), view.dtype(), view.shape().to_vec(), view.data().to_vec())),
        }
    }
    write(&path, &tensors);
    packed
}

type Stored = (String, Dtype, Vec<usize>, Vec<u8>);

fn write(path: &Path, tensors: &[Stored]) {
    let views = tensors
        .iter()
        .map(|(name, dtype, shape, bytes)| (name, TensorView::new(*dtype, shape.clone(), bytes).unwrap()));
    fs::write(path, safetensors::serialize(views, None).unwrap()).unwrap();
}

/// Repacks `param`, and checks that a tensor-parallel rank would get the same rows.
fn repacked(weights: &SafetensorsWeights, param: Param) -> (DType, Vec<u8>) {
    let (dtype, bytes) = weights.repacked(param).unwrap();
    let row = bytes.len() / weights.get(param).unwrap().rows;
    assert_eq!(weights.repacked_rows(param, 3..13), Some((dtype, bytes[3 * row..13 * row].to_vec())), "{param:?}");
    (dtype, bytes)
}

/// Compares every repacked weight with the reference.
fn check(packing: Packing, quantization: Value, symmetric: bool, ordered: bool) {
    let dir = tempfile::tempdir().unwrap();
    let packed = packed_model(dir.path(), packing, symmetric, ordered);
    let parsed = hf::parse(&config(quantization), None).unwrap();
    let weights = SafetensorsWeights::open(dir.path(), &parsed.model, parsed.params).unwrap();
    let mut checked = 0;
    for param in [LayerParam::Q, LayerParam::K, LayerParam::O, LayerParam::Gate, LayerParam::Down] {
        let param = Param::Layer(0, param);
        let matrix = &packed[&tensor_name(crate::naming::Naming::LLAMA, &parsed.model, param)];
        assert_eq!(weights.get(param).unwrap().dtype, DType::Int4);
        let (dtype, bytes) = repacked(&weights, param);
        assert_eq!(dtype, if ordered { DType::Q4_1 } else { DType::F16 });
        let mut row = vec![0.0; matrix.ins];
        for (out, bytes) in bytes.chunks_exact(bytes.len() / matrix.outs).enumerate() {
            dequantize_row(dtype, bytes, &mut row);
            for (i, got) in row.iter().enumerate() {
                let want = matrix.value(out, i);
                // `zero · scale` is rounded to f16, which has 11 significant bits.
                let tolerance = if symmetric { 0.0 } else { 16.0 * 65.0 / 1024.0 / 2048.0 };
                assert!((got - want).abs() <= tolerance, "{packing:?} {param:?} [{out}, {i}]: {got}, not {want}");
                checked += 1;
            }
        }
    }
    assert!(checked > 10_000);
    assert!(weights.repacked(Param::Embedding).is_none());
}

#[test]
fn all_int4_formats_are_read() {
    let gptq = |format: &str| json!({"quant_method": "gptq", "bits": 4, "group_size": 32, "checkpoint_format": format});
    let compressed = json!({
        "quant_method": "compressed-tensors", "format": "pack-quantized",
        "config_groups": {"group_0": {"weights": {"num_bits": 4, "type": "int", "strategy": "group", "group_size": 32}}}
    });
    for symmetric in [true, false] {
        for ordered in [true, false] {
            check(Packing::Gptq, gptq("gptq"), symmetric, ordered);
            check(Packing::GptqV2, gptq("gptq_v2"), symmetric, ordered);
        }
        let awq = json!({"quant_method": "awq", "bits": 4, "group_size": 32, "version": "gemm", "zero_point": true});
        check(Packing::Awq, awq, symmetric, true);
        check(Packing::Compressed, compressed.clone(), symmetric, true);
    }
}

#[test]
fn unsupported_bit_widths_and_shapes_are_rejected() {
    for (quantization, expected) in [
        (json!({"quant_method": "gptq", "bits": 3}), "quantization_config.bits`: 3 is not supported"),
        (json!({"quant_method": "awq", "bits": 4, "version": "gemv"}), "quantization_config.version`: \"gemv\""),
        (
            json!({"quant_method": "compressed-tensors", "format": "pack-quantized",
                   "config_groups": {"a": {"weights": {"num_bits": 6, "type": "int"}}}}),
            "num_bits`: 6 is not supported",
        ),
        (
            json!({"quant_method": "compressed-tensors", "format": "pack-quantized",
                   "config_groups": {"a": {"weights": {"num_bits": 8, "type": "int", "symmetric": false}}}}),
            "symmetric`: false is not supported",
        ),
    ] {
        let error = hf::parse(&config(quantization), None).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let dir = tempfile::tempdir().unwrap();
    packed_model(dir.path(), Packing::Gptq, true, true);
    edit(&dir.path().join("model.safetensors"), |header| {
        header["model.layers.0.self_attn.q_proj.qweight"]["shape"] = json!([4, 128]);
    });
    let parsed = hf::parse(&config(json!({"quant_method": "gptq", "bits": 4})), None).unwrap();
    let error = SafetensorsWeights::open(dir.path(), &parsed.model, parsed.params).err().unwrap().to_string();
    assert!(error.contains("q_proj.qweight`: found shape [4, 128], but the configuration requires [8, 64]"), "{error}");

    packed_model(dir.path(), Packing::Gptq, true, true);
    edit(&dir.path().join("model.safetensors"), |header| {
        let scales = &mut header["model.layers.0.self_attn.q_proj.scales"];
        let begin = scales["data_offsets"][0].clone();
        let empty = json!({"dtype": "F16", "shape": [1u64 << 60, 0], "data_offsets": [begin, begin]});
        let bytes = std::mem::replace(scales, empty);
        header.insert("bytes".into(), bytes);
    });
    let error = SafetensorsWeights::open(dir.path(), &parsed.model, parsed.params).err().unwrap().to_string();
    assert!(error.contains("1152921504606846976 scales for 64 input features"), "{error}");
}

/// gpt-oss: gate and up features are interleaved, and 32 values take 16 bytes and one exponent.
#[test]
fn experts_in_mxfp4_are_read() {
    let experts = 3;
    let ffn = 32;
    let config = json!({
        "model_type": "gpt_oss", "hidden_size": HIDDEN, "intermediate_size": ffn, "num_hidden_layers": 1, "head_dim": 16,
        "num_attention_heads": 2, "num_key_value_heads": 1, "vocab_size": 24, "max_position_embeddings": 64,
        "num_local_experts": experts, "num_experts_per_tok": 2, "rope_theta": 150000.0
    });
    let dir = tempfile::tempdir().unwrap();
    synth_to(dir.path(), &config, 3, DType::Bf16).unwrap();
    let path = dir.path().join("model.safetensors");
    let bytes = fs::read(&path).unwrap();
    let mut tensors: Vec<Stored> = Vec::new();
    let noise = |i: usize| ((i * 2_654_435_761) >> 9) as u8;
    for (name, view) in SafeTensors::deserialize(&bytes).unwrap().iter() {
        // The unquantized expert tensors are [experts, ins, outs].
        if !name.ends_with("_proj") {
            tensors.push((name.to_owned(), view.dtype(), view.shape().to_vec(), view.data().to_vec()));
            continue;
        }
        let ins = view.shape()[1];
        let outs = view.shape()[2];
        let blocks = experts * outs * ins / 32;
        let codes = (0..blocks * 16).map(noise).collect();
        let exponents = (0..blocks).map(|i| 120 + noise(i) % 10).collect();
        tensors.push((format!("{name}_blocks"), Dtype::U8, vec![experts, outs, ins / 32, 16], codes));
        tensors.push((format!("{name}_scales"), Dtype::U8, vec![experts, outs, ins / 32], exponents));
    }
    write(&path, &tensors);
    let parsed = hf::parse(&config, None).unwrap();
    let weights = SafetensorsWeights::open(dir.path(), &parsed.model, parsed.params).unwrap();
    use LayerParam as P;
    for (param, expert, first, step, outs, ins) in [
        (P::ExpertGate(1), 1, 0, 2, 2 * ffn, HIDDEN),
        (P::ExpertUp(2), 2, 1, 2, 2 * ffn, HIDDEN),
        (P::ExpertDown(0), 0, 0, 1, HIDDEN, ffn),
    ] {
        let (dtype, bytes) = repacked(&weights, Param::Layer(0, param));
        assert_eq!(dtype, DType::Mxfp4);
        let mut row = vec![0.0; ins];
        for (i, bytes) in bytes.chunks_exact(dtype.bytes(ins).unwrap()).enumerate() {
            dequantize_row(dtype, bytes, &mut row);
            let feature = expert * outs + first + i * step;
            for (k, got) in row.iter().enumerate() {
                let block = feature * ins / 32 + k / 32;
                let code = noise(block * 16 + k % 32 / 2) >> (4 * (k % 2)) & 15;
                let size = E2M1[usize::from(code & 7)] * 2f32.powi(i32::from(120 + noise(block) % 10) - 127);
                assert_eq!(*got, if code & 8 == 0 { size } else { -size }, "{param:?} [{i}, {k}]");
            }
        }
        assert_eq!(bytes.len(), outs / step * dtype.bytes(ins).unwrap());
    }
}

/// A quantization tool's FP4 format.
struct Tool {
    /// Name suffix of the codes tensor.
    codes: &'static str,
    /// Dtype of the scales, and elements per scale.
    scales: (Dtype, usize),
    /// Per-tensor scale: name suffix, shape and value.
    global: Option<(&'static str, Vec<usize>, f32)>,
}

/// Writes a model with FP4 projections. Codes and scales are hashes of their index.
fn fp4_model(dir: &Path, tool: &Tool) {
    let mut plain = config(Value::Null);
    plain.as_object_mut().unwrap().remove("quantization_config");
    synth_to(dir, &plain, 3, DType::F16).unwrap();
    let path = dir.join("model.safetensors");
    let bytes = fs::read(&path).unwrap();
    let mut tensors: Vec<Stored> = Vec::new();
    for (name, view) in SafeTensors::deserialize(&bytes).unwrap().iter() {
        if !name.ends_with("_proj.weight") {
            tensors.push((name.to_owned(), view.dtype(), view.shape().to_vec(), view.data().to_vec()));
            continue;
        }
        let outs = view.shape()[0];
        let ins = view.shape()[1];
        let (dtype, share) = tool.scales;
        let codes = (0..outs * ins / 2).map(byte).collect();
        tensors.push((format!("{name}{}", tool.codes), Dtype::U8, vec![outs, ins / 2], codes));
        let scales = (0..outs * ins / share).map(scale_code).collect();
        tensors.push((format!("{name}_scale"), dtype, vec![outs, ins / share], scales));
        if let Some((all, shape, value)) = &tool.global {
            tensors.push((format!("{name}{all}"), Dtype::F32, shape.clone(), value.to_le_bytes().to_vec()));
        }
        tensors.push((name.replace("weight", "input_scale"), Dtype::F32, vec![], 0.5f32.to_le_bytes().to_vec()));
    }
    write(&path, &tensors);
}

fn byte(i: usize) -> u8 {
    ((i * 2_654_435_761) >> 9) as u8
}

/// A pseudorandom scale code that is neither zero nor NaN.
fn scale_code(i: usize) -> u8 {
    1 + byte(i + 3) % 126
}

#[test]
fn fp4_weights_are_read() {
    let compressed = |format: &str| {
        let weights = json!({"num_bits": 4, "type": "float", "strategy": "tensor_group"});
        json!({
            "quant_method": "compressed-tensors", "format": format, "config_groups": {"group_0": {"weights": weights}}
        })
    };
    let open = |dir: &Path, quantization: &Value| {
        let parsed = hf::parse(&config(quantization.clone()), None).unwrap();
        SafetensorsWeights::open(dir, &parsed.model, parsed.params)
    };
    let fp8 = (Dtype::F8_E4M3, 16);
    for (quantization, mut tool) in [
        (
            compressed("nvfp4-pack-quantized"),
            Tool { codes: "_packed", scales: fp8, global: Some(("_global_scale", vec![1], 900.0)) },
        ),
        (
            json!({"quant_method": "modelopt", "quant_algo": "NVFP4"}),
            Tool { codes: "", scales: fp8, global: Some(("_scale_2", vec![], 0.0011)) },
        ),
        (compressed("mxfp4-pack-quantized"), Tool { codes: "_packed", scales: (Dtype::U8, 32), global: None }),
    ] {
        let dir = tempfile::tempdir().unwrap();
        fp4_model(dir.path(), &tool);
        let weights = open(dir.path(), &quantization).unwrap();
        for (param, ins) in [(LayerParam::K, HIDDEN), (LayerParam::Gate, HIDDEN), (LayerParam::Down, 128)] {
            let (dtype, bytes) = repacked(&weights, Param::Layer(0, param));
            assert_eq!(dtype, if tool.global.is_some() { DType::Nvfp4 } else { DType::Mxfp4 });
            let mut row = vec![0.0; ins];
            for (out, bytes) in bytes.chunks_exact(dtype.bytes(ins).unwrap()).enumerate() {
                dequantize_row(dtype, bytes, &mut row);
                for (i, got) in row.iter().enumerate() {
                    let at = out * ins + i;
                    let code = byte(at / 2) >> (4 * (at % 2)) & 15;
                    let scale = scale_code(at / tool.scales.1);
                    let scale = match &tool.global {
                        Some(("_scale_2", _, all)) => distkv_compute::e4m3::to_f32(scale) * all,
                        Some((_, _, all)) => distkv_compute::e4m3::to_f32(scale) * all.recip(),
                        None => 2f32.powi(i32::from(scale) - 127),
                    };
                    let size = E2M1[usize::from(code & 7)] * scale;
                    assert_eq!(*got, if code & 8 == 0 { size } else { -size }, "{quantization} {param:?} [{out}, {i}]");
                }
            }
        }
        if let Some((name, _, value)) = &mut tool.global {
            let name = *name;
            *value = 0.0;
            fp4_model(dir.path(), &tool);
            let error = open(dir.path(), &quantization).err().unwrap().to_string();
            assert!(error.contains(name) && error.contains("not a finite number above 0"), "{error}");
        }
    }
}

/// llm-compressor's W8A8, with per-tensor, per-channel and per-group scales.
#[test]
fn w8a8_weights_are_read() {
    check_int8("int-quantized");
}

#[test]
fn w8a16_weights_are_read() {
    check_int8("pack-quantized");
}

fn check_int8(format: &str) {
    let weights = json!({"num_bits": 8, "type": "int", "strategy": "channel", "symmetric": true});
    let quantization = json!({
        "quant_method": "compressed-tensors", "format": format, "config_groups": {"group_0": {"weights": weights}}
    });
    let mut plain = config(Value::Null);
    plain.as_object_mut().unwrap().remove("quantization_config");
    let open = |dir: &Path| {
        let parsed = hf::parse(&config(quantization.clone()), None).unwrap();
        SafetensorsWeights::open(dir, &parsed.model, parsed.params)
    };
    let scale = |i: usize| (1 + byte(i) % 60) as f32 / 1024.0;
    for groups in [0, 1, 2] {
        let dir = tempfile::tempdir().unwrap();
        synth_to(dir.path(), &plain, 3, DType::F16).unwrap();
        let path = dir.path().join("model.safetensors");
        let bytes = fs::read(&path).unwrap();
        let mut tensors: Vec<Stored> = Vec::new();
        for (name, view) in SafeTensors::deserialize(&bytes).unwrap().iter() {
            if !name.ends_with("_proj.weight") {
                tensors.push((name.to_owned(), view.dtype(), view.shape().to_vec(), view.data().to_vec()));
                continue;
            }
            let outs = view.shape()[0];
            let ins = view.shape()[1];
            tensors.push(if format == "pack-quantized" {
                let word =
                    |w: usize| (0..4).fold(0, |word, n| word | (i32::from(byte(4 * w + n) as i8) + 128) << (8 * n));
                let words = (0..outs * ins / 4).flat_map(|w| word(w).to_le_bytes()).collect();
                (format!("{name}_packed"), Dtype::I32, vec![outs, ins / 4], words)
            } else {
                (name.to_owned(), Dtype::I8, vec![outs, ins], (0..outs * ins).map(byte).collect())
            });
            let shape = if groups == 0 { vec![1] } else { vec![outs, groups] };
            let scales = (0..shape.iter().product()).flat_map(|i| scale(i).to_le_bytes()).collect();
            tensors.push((format!("{name}_scale"), Dtype::F32, shape, scales));
        }
        write(&path, &tensors);
        let weights = open(dir.path()).unwrap();
        for (param, ins) in [(LayerParam::K, HIDDEN), (LayerParam::Down, 128)] {
            let (dtype, bytes) = repacked(&weights, Param::Layer(0, param));
            assert_eq!(dtype, DType::Q8_0);
            let mut row = vec![0.0; ins];
            for (out, bytes) in bytes.chunks_exact(dtype.bytes(ins).unwrap()).enumerate() {
                dequantize_row(dtype, bytes, &mut row);
                for (i, got) in row.iter().enumerate() {
                    let at = if groups == 0 { 0 } else { out * groups + i * groups / ins };
                    assert_eq!(
                        *got,
                        f32::from(byte(out * ins + i) as i8) * scale(at),
                        "{groups} {param:?} [{out}, {i}]"
                    );
                }
            }
        }
        edit(&path, |header| {
            let scales = &mut header["model.layers.0.mlp.up_proj.weight_scale"];
            let begin = scales["data_offsets"][0].clone();
            let empty = json!({"dtype": "F32", "shape": [0, 1u64 << 60], "data_offsets": [begin, begin]});
            let bytes = std::mem::replace(scales, empty);
            header.insert("bytes".into(), bytes);
        });
        let error = open(dir.path()).err().unwrap().to_string();
        assert!(error.contains("up_proj.weight_scale`: shape [0, 1152921504606846976]"), "{error}");

        for name in ["down_proj.weight_g_idx", "down_proj.weight_zero_point"] {
            tensors.push((format!("model.layers.0.mlp.{name}"), Dtype::I8, vec![1], vec![3]));
            write(&path, &tensors);
            let error = open(dir.path()).err().unwrap().to_string();
            assert!(error.contains(name) && error.contains("not supported"), "{error}");
        }
    }
}
