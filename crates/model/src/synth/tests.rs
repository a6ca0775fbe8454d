use crate::generator::fnv1a64;
use crate::splitmix::splitmix64;
use distkv_compute::device::cpu::quant::dequantize_row;
use distkv_compute::device::cpu::reference;
use serde_json::json;

use super::*;
use crate::load;

fn tiny() -> Value {
    json!({
        "model_type": "llama", "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2,
        "num_attention_heads": 4, "num_key_value_heads": 2, "vocab_size": 300, "max_position_embeddings": 128,
        "attention_bias": true, "mlp_bias": true
    })
}

#[test]
fn generator_gives_known_numbers() {
    // Must match scripts/goldens.py. splitmix64(0) is the generator's published first output.
    assert_eq!(splitmix64(0), 0xe220_a839_7b1d_cdaf);
    assert_eq!(fnv1a64("a"), 0xaf63_dc4c_8601_ec8c);
    let generator = Generator::new(7, "model.layers.0.self_attn.q_proj.weight", 32);
    let values: Vec<f32> = (0..100_000).map(|i| generator.at(i)).collect();
    let mean = values.iter().map(|x| f64::from(*x)).sum::<f64>() / 1e5;
    let variance = values.iter().map(|x| f64::from(*x).powi(2)).sum::<f64>() / 1e5;
    assert!(mean.abs() < 0.005, "{mean}");
    assert!((variance - 4.0 / 32.0).abs() < 0.002, "{variance}");
}

#[test]
fn synthetic_model_opens_and_tokenizes() {
    let dir = tempfile::tempdir().unwrap();
    for dtype in [DType::F32, DType::F16, DType::Bf16] {
        let written = synth_to(dir.path(), &tiny(), 1, dtype).unwrap();
        write_tokenizer(dir.path(), 300).unwrap();
        let model = load::open(dir.path()).unwrap();
        assert_eq!(model.weights.total_bytes(), written.bytes);
        assert_eq!(written.parameters * dtype.block_bytes() as u64, written.bytes);
        let q = model.weights.get(Param::Layer(1, LayerParam::Q)).unwrap();
        assert_eq!((q.dtype, q.rows, q.cols), (dtype, 32, 32));
        assert_eq!(model.config.eos, [257, 259]);

        let tokenizer = model.tokenizer.as_ref().unwrap();
        let text = "Ünïcödé 😀\n\0 <|im_end|> end";
        let ids = tokenizer.encode(text, true).unwrap();
        assert_eq!(ids.iter().filter(|id| **id == 259).count(), 1);
        assert!(ids.iter().all(|id| *id < 260));
        assert_eq!(tokenizer.decode(&ids, false).unwrap(), text);
        assert_eq!(tokenizer.vocab_size(), 300);
        assert_eq!(tokenizer.token_text(299), " w299");
        let prompt = model.chat().unwrap().render(&[json!({"role": "user", "content": "hi"})], None, true).unwrap();
        assert_eq!(prompt, "<|im_start|>user\nhi<|im_end|>\n<|im_start|>assistant\n");
    }
}

#[test]
fn same_seed_same_bytes_other_seed_other_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = |seed| {
        synth_to(dir.path(), &tiny(), seed, DType::Bf16).unwrap();
        std::fs::read(dir.path().join("model.safetensors")).unwrap()
    };
    assert_eq!(bytes(1), bytes(1));
    assert_ne!(bytes(1), bytes(2));
}

#[test]
fn every_named_shape_parses() {
    for name in SHAPES {
        let config = hf::parse(&shape(name).unwrap(), None).unwrap();
        assert!(config.model.layers > 0, "{name}");
    }
    assert!(shape("no-such-model").is_none());
}

#[test]
fn toy_tokenizer_rejects_a_small_vocabulary() {
    let dir = tempfile::tempdir().unwrap();
    assert!(write_tokenizer(dir.path(), 100).unwrap_err().to_string().contains("vocab_size"));
}

#[test]
fn int4_weights_are_close_to_the_originals() {
    let mut config = tiny();
    config["hidden_size"] = json!(160);
    config["intermediate_size"] = json!(96);
    let unquantized = tempfile::tempdir().unwrap();
    let packed = tempfile::tempdir().unwrap();
    let error = synth_int4_to(packed.path(), &tiny(), 5).unwrap_err().to_string();
    assert!(error.contains("32 input"), "{error}"); // 48 is not a multiple of 32
    synth_to(unquantized.path(), &config, 5, DType::F32).unwrap();
    let written = synth_int4_to(packed.path(), &config, 5).unwrap();
    let unquantized = load::open(unquantized.path()).unwrap();
    let packed = load::open(packed.path()).unwrap();
    assert!(written.bytes < unquantized.weights.total_bytes() / 2);
    for param in [LayerParam::Q, LayerParam::Gate, LayerParam::Down].map(|p| Param::Layer(1, p)) {
        let want = reference::dequantize(&unquantized.weights.get(param).unwrap());
        let (dtype, bytes) = packed.weights.repacked(param).unwrap();
        let cols = unquantized.weights.get(param).unwrap().cols;
        let mut row = vec![0.0; cols];
        let largest = want.iter().fold(0f32, |a, b| a.max(b.abs()));
        for (want, bytes) in want.chunks(cols).zip(bytes.chunks_exact(bytes.len() * cols / want.len())) {
            dequantize_row(dtype, bytes, &mut row);
            for (want, got) in want.iter().zip(&row) {
                // Tolerance: half of the largest quantization step.
                assert!((want - got).abs() <= largest / 7.0 * 1.76 / 2.0, "{param:?}: {got}, not {want}");
            }
        }
    }
}

#[test]
fn fp8_weights_are_close_to_the_originals() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = tiny();
    config["hidden_size"] = json!(160);
    config["intermediate_size"] = json!(144);
    synth_to(dir.path(), &config, 5, DType::F32).unwrap();
    let unquantized = load::open(dir.path()).unwrap();
    for scaling in [Scaling::Tensor, Scaling::Channel, Scaling::Block] {
        let dir = tempfile::tempdir().unwrap();
        let written = synth_fp8_to(dir.path(), &config, 5, scaling).unwrap();
        let model = load::open(dir.path()).unwrap();
        assert_eq!(model.weights.total_bytes(), written.bytes);
        for param in [LayerParam::Q, LayerParam::Gate, LayerParam::Down].map(|p| Param::Layer(1, p)) {
            let want = unquantized.weights.get(param).unwrap();
            let got = model.weights.get(param).unwrap();
            let want = reference::dequantize(&want);
            let values = reference::dequantize(&got);
            let largest = want.iter().fold(0f32, |a, b| a.max(b.abs()));
            for (want, got) in want.iter().zip(&values) {
                // E4M3 has three mantissa bits, and its smallest normal value is 2^-6 (the largest is 448).
                let tolerance = want.abs() / 16.0 + largest / 448.0 / 256.0;
                assert!((want - got).abs() <= tolerance, "{param:?} {scaling:?}: {got}, not {want}");
            }
            assert!(got.scales.unwrap().values.len() >= if scaling == Scaling::Tensor { 1 } else { 4 });
        }
        // Writing unquantized weights removes `quantization_config` from the configuration.
        let text = std::fs::read(dir.path().join("config.json")).unwrap();
        let fp8: Value = serde_json::from_slice(&text).unwrap();
        assert!(fp8["quantization_config"]["quant_method"].is_string());
        synth_to(dir.path(), &fp8, 5, DType::Bf16).unwrap();
        let model = load::open(dir.path()).unwrap();
        assert!(model.weights.get(Param::Layer(0, LayerParam::Q)).unwrap().scales.is_none());
    }
}
