//! Checkpoints that store a golden model in another way: with KV cache scales, stacked experts or an FP8 table,
//! or beside a tower.

use std::path::Path;
use std::process::Command;

use distkv_compute::device::tensor::DType;
use distkv_engine::node::transports::FabricChoice;
use distkv_kv::rblock::KvDtype;
use distkv_model::load::{self, ModelFiles};
use distkv_model::naming::{ExpertTensors, Naming};
use distkv_model::params::OptionalParams;
use distkv_model::safetensors::locate;
use distkv_model::weights::Param;
use distkv_model::{hf, kv_scales, synth, vision};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use safetensors::Dtype;
use serde_json::{Value, json};

use crate::common::cluster::{Setup, tokens};
use crate::common::golden::{GoldenModel, difference};
use crate::common::server::Server;
use crate::common::tensors::{self, Stored, Tensors};

fn golden(name: &str) -> GoldenModel {
    GoldenModel::named(name)
}

/// Writes `model` to `dir` with its tensors changed by `edit`, and opens it.
fn edited(model: &GoldenModel, dir: &Path, edit: impl FnOnce(&mut Tensors)) -> ModelFiles {
    drop(model.open(dir, DType::F32));
    tensors::edit(dir, edit);
    load::open(dir).unwrap()
}

fn add_kv_scales(tensors: &mut Tensors, key: f32, value: f32) {
    let attention = tensors.keys().filter_map(|name| name.strip_suffix("o_proj.weight").map(String::from));
    for module in attention.collect::<Vec<_>>() {
        tensors.insert(format!("{module}k_scale"), (vec![], vec![key]));
        tensors.insert(format!("{module}v_scale"), (vec![1], vec![value]));
    }
}

fn with_kv_scales(mut files: ModelFiles) -> ModelFiles {
    files.config.kv_scales = kv_scales::read(&files.config, &*files.weights).unwrap();
    assert!(!files.config.kv_scales.is_empty());
    files
}

/// The logits after the golden prompt.
fn logits(model: &GoldenModel, files: &ModelFiles, kv_dtype: KvDtype) -> Vec<f32> {
    let cluster = Setup::new(FabricChoice::Shm, kv_dtype, &[256]).start(files);
    tokens(cluster.submit(model.prompt.clone(), 1, false));
    let (_, logits) = cluster.logits.lock().unwrap().remove(0);
    cluster.stop();
    logits
}

fn difference_to_golden(model: &GoldenModel, logits: &[f32]) -> f32 {
    model.difference(model.positions.iter().position(|&position| position + 1 == model.prompt.len()).unwrap(), logits)
}

/// With biases, QK-norm of each kind, fused projections, attention sinks and gated attention.
#[test]
fn kv_scales_do_not_change_what_a_model_computes() {
    for model in ["llama-biases", "qwen3", "gemma3", "olmo2", "phi4", "gpt-oss", "qwen3.5", "llama4-scout"].map(golden)
    {
        let dir = tempfile::tempdir().unwrap();
        let files = with_kv_scales(edited(&model, dir.path(), |tensors| add_kv_scales(tensors, 0.03, 5.0)));
        let difference = difference_to_golden(&model, &logits(&model, &files, KvDtype::F32));
        assert!(difference <= 1e-3, "{}: {difference}", model.name);
    }
}

#[test]
fn kv_scales_bring_large_keys_and_values_into_the_range_of_fp8() {
    let model = golden("llama2-mha");
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let expected = logits(&model, &model.open(dirs[0].path(), DType::F32), KvDtype::Fp8);
    let large = edited(&model, dirs[1].path(), |tensors| {
        for (projection, exponent) in [("q_proj", -10), ("k_proj", 10), ("v_proj", 12), ("o_proj", -12)] {
            let weights = tensors.iter_mut().filter(|(name, _)| name.contains(projection));
            weights.flat_map(|(_, (_, values))| values).for_each(|value| *value *= 2f32.powi(exponent));
        }
        add_kv_scales(tensors, 1000.0, 4000.0);
    });
    let clamped = difference_to_golden(&model, &logits(&model, &large, KvDtype::Fp8));
    assert!(clamped > 2.0 * difference_to_golden(&model, &expected), "{clamped}");
    assert_eq!(logits(&model, &with_kv_scales(large), KvDtype::Fp8), expected);
}

#[test]
fn kv_scales_of_a_latent_cache_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let files = edited(&golden("deepseek-v2-lite"), dir.path(), |tensors| add_kv_scales(tensors, 0.03, 5.0));
    synth::write_tokenizer(dir.path(), files.config.vocab).unwrap();
    let mut generate = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let output =
        generate.arg("generate").arg(&files.path).args(["--prompt", "a", "--kv-dtype", "fp8"]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("latent") && stderr.contains("--no-kv-scales"), "{stderr}");
}

#[test]
fn stacked_experts_match_transformers() {
    for model in ["qwen3.5-moe", "mistral4"].map(golden) {
        let dir = tempfile::tempdir().unwrap();
        let files = edited(&model, dir.path(), tensors::stack_experts);
        let difference = difference_to_golden(&model, &logits(&model, &files, KvDtype::F32));
        assert!(difference <= 1e-3, "{}: {difference}", model.name);
    }
}

/// Stores the experts of `files` as `arrangement` says, and returns the values of each of their matrices.
fn rearrange(files: &ModelFiles, arrangement: ExpertTensors, tensors: &mut Tensors) -> Vec<(Param, Vec<f32>)> {
    let ModelFiles { config, params, .. } = files;
    let changed = OptionalParams { naming: Naming { experts: arrangement, ..params.naming }, ..*params };
    let in_file = |name: String| name.replacen("model.", params.naming.root.unwrap_or("model."), 1);
    let mut expected = Vec::new();
    let mut stored = Tensors::new();
    for (param, (rows, cols)) in params.all(config) {
        let Param::Layer(layer, of) = param else { continue };
        let Some(mixture) = config.experts(layer).filter(|_| of.expert().is_some()) else { continue };
        tensors.remove(&in_file(locate(params, config, param, rows).tensor));
        let values = Vec::from_iter((0..rows * cols).map(|at| (expected.len() * rows * cols + at) as f32));
        // Parameters come in the order in which a stacked tensor has them.
        let (shape, all) = stored.entry(in_file(locate(&changed, config, param, rows).tensor)).or_default();
        all.extend(&values);
        *shape = match arrangement {
            ExpertTensors::Separate(..) | ExpertTensors::Paired(_) => vec![all.len() / cols, cols],
            _ => vec![mixture.experts, all.len() / cols / mixture.experts, cols],
        };
        expected.push((param, values));
    }
    if matches!(arrangement, ExpertTensors::Transposed(_)) {
        transpose_experts(&mut stored);
    }
    tensors.append(&mut stored);
    expected
}

#[test]
fn each_family_loads_each_arrangement_of_its_experts() {
    let mut families = Vec::new();
    for model in GoldenModel::all() {
        let parsed = hf::parse(&model.config, None).unwrap();
        let (Some(mixture), ExpertTensors::Separate(module, _) | ExpertTensors::Stacked(module, _)) =
            (&parsed.model.mixture, parsed.params.naming.experts)
        else {
            continue;
        };
        if families.contains(&parsed.model.family) {
            continue;
        }
        families.push(parsed.model.family);
        let separate = [["gate_proj", "up_proj", "down_proj"], ["w1", "w3", "w2"]];
        let joined = match mixture.gating.has_gate() {
            true => {
                vec![ExpertTensors::Paired(module), ExpertTensors::stacked(module), ExpertTensors::Transposed(module)]
            }
            false => vec![ExpertTensors::Stacked(module, ["up_proj", "down_proj"])],
        };
        for arrangement in separate.map(|names| ExpertTensors::Separate(module, names)).into_iter().chain(joined) {
            let dir = tempfile::tempdir().unwrap();
            let mut expected = Vec::new();
            let usual = model.open(dir.path(), DType::F32);
            tensors::edit(dir.path(), |tensors| expected = rearrange(&usual, arrangement, tensors));
            let files =
                load::open(dir.path()).unwrap_or_else(|error| panic!("{}, {arrangement:?}: {error}", model.name));
            for (param, values) in expected {
                let repacked = files.weights.repacked(param).map(|(_, bytes)| bytes);
                let bytes = repacked.as_deref().unwrap_or_else(|| files.weights.get(param).unwrap().bytes);
                assert!(bytes == bytemuck::cast_slice::<_, u8>(&values), "{}, {arrangement:?}: {param:?}", model.name);
            }
        }
    }
    assert!(families.len() > 10, "{families:?}");
}

/// A tensor's type, shape and bytes.
type Tensor = (Dtype, Vec<usize>, Vec<u8>);

/// Gives each expert's projections random weights in a quantized `format`, which stay small.
fn quantize_experts(format: &str, tensors: &mut Stored) {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    for (name, (_, shape, _)) in Vec::from_iter(tensors.extract_if(.., |name, _| name.contains(".experts."))) {
        let rows = shape[0];
        let cols = shape[1];
        let mut add = |end: &str, dtype: Dtype, shape: &[usize]| {
            let element = |_| match dtype {
                Dtype::F32 => random.random_range(0.01f32..0.03).to_le_bytes().to_vec(),
                Dtype::F8_E4M3 if end == "_scale" => vec![random.random_range(0x30..0x40)],
                Dtype::F8_E4M3 => vec![random.random::<u8>() & 0xbf],
                _ => random.random::<[u8; 4]>()[..dtype.bitsize() / 8].to_vec(),
            };
            tensors.insert(
                format!("{name}{end}"),
                (dtype, shape.to_vec(), (0..shape.iter().product()).flat_map(element).collect()),
            );
        };
        let parts: &[(_, _, &[usize])] = match format {
            "fp8 by tensor" => &[("", Dtype::F8_E4M3, &[rows, cols]), ("_scale", Dtype::F32, &[1])],
            "fp8 by channel" => &[("", Dtype::F8_E4M3, &[rows, cols]), ("_scale", Dtype::F32, &[rows, 1])],
            "fp8 by block" => {
                &[("", Dtype::F8_E4M3, &[rows, cols]), ("_scale_inv", Dtype::F32, &[rows / 128, cols / 128])]
            }
            "nvfp4" => &[
                ("", Dtype::U8, &[rows, cols / 2]),
                ("_scale", Dtype::F8_E4M3, &[rows, cols / 16]),
                ("_scale_2", Dtype::F32, &[1]),
            ],
            _ => &[("_packed", Dtype::I32, &[rows, cols / 8]), ("_scale", Dtype::F32, &[rows, cols / 32])],
        };
        parts.iter().for_each(|(end, dtype, shape)| add(end, *dtype, shape));
    }
}

/// Appends each tensor to the one that `target` names for it, along the first axis or a `new` one. Experts stay in order.
fn join(tensors: &mut Stored, new: bool, target: impl Fn(&str) -> Option<String>) {
    let mut parts = Vec::from_iter(tensors.extract_if(.., |name, _| target(name).is_some()));
    parts.sort_by_key(|(name, _)| name.split('.').nth(5).map(str::len));
    for (name, (dtype, mut shape, bytes)) in parts {
        if new {
            shape.insert(0, 1);
        }
        let empty = (dtype, [&[0], &shape[1..]].concat(), Vec::new());
        let (_, joined, all) = tensors.entry(target(&name).unwrap()).or_insert(empty);
        joined[0] += shape[0];
        all.extend(bytes);
    }
}

fn transpose((dtype, shape, bytes): &mut Tensor) {
    let &[_, outs, ins] = &shape[..] else { return };
    if ins == 1 {
        return;
    }
    let elements = Vec::from_iter(bytes.chunks(dtype.bitsize() / 8));
    let of_expert =
        |expert: &[&[u8]]| Vec::from_iter((0..outs * ins).flat_map(|at| expert[at % outs * ins + at / outs]).copied());
    *bytes = elements.chunks(outs * ins).flat_map(of_expert).collect();
    shape.swap(1, 2);
}

#[test]
fn quantized_experts_give_the_same_logits_in_each_arrangement() {
    let mut model = golden("qwen3-moe");
    model.config["hidden_size"] = 256.into();
    model.config["moe_intermediate_size"] = 384.into();
    for format in ["fp8 by tensor", "fp8 by channel", "fp8 by block", "nvfp4", "int4"] {
        let dir = tempfile::tempdir().unwrap();
        drop(model.open(dir.path(), DType::F32));
        let mut config = model.config.clone();
        let int4 = json!({"weights": {"num_bits": 4}, "format": "pack-quantized"});
        config["quantization_config"] = json!({"quant_method": "compressed-tensors", "config_groups": {"0": int4}});
        std::fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
        let after = |change: &dyn Fn(&mut Stored)| {
            tensors::edit_stored(dir.path(), change);
            logits(&model, &load::open(dir.path()).unwrap_or_else(|error| panic!("{format}: {error}")), KvDtype::F32)
        };
        let separate = after(&|tensors| quantize_experts(format, tensors));
        let paired = |name: &str| {
            let is_input = name.contains(".experts.") && !name.contains("down_proj");
            is_input.then(|| name.replace(".gate_proj.", ".up_proj.").replace(".up_proj.", ".gate_up_proj."))
        };
        assert!(after(&|tensors| join(tensors, false, paired)) == separate, "{format}, paired");
        let stacked = |name: &str| {
            let (module, rest) = name.split_once(".experts.")?;
            let rest = rest.split_once('.')?.1;
            // The spellings of llm-compressor, and of transformers.
            Some(format!(
                "{module}.experts.{}",
                if format == "int4" {
                    rest.into()
                } else {
                    rest.replace(".weight", "").replace("_scale_2", "_weight_scale_2")
                }
            ))
        };
        assert!(after(&|tensors| join(tensors, true, stacked)) == separate, "{format}, stacked");
        let transposed = |tensors: &mut Stored| {
            tensors.iter_mut().filter(|it| it.0.contains(".experts.")).for_each(|it| transpose(it.1))
        };
        assert!(format == "int4" || after(&transposed) == separate, "{format}, transposed");
    }
}

#[test]
fn tensors_that_cannot_change_the_result_are_ignored() {
    let model = golden("gemma4-e");
    let last = model.config["num_hidden_layers"].as_u64().unwrap() - 1;
    let with = |name: &str, value: f32| {
        let dir = tempfile::tempdir().unwrap();
        drop(model.open(dir.path(), DType::F32));
        tensors::edit(dir.path(), |tensors| {
            _ = tensors.insert(format!("model.layers.{last}.{name}"), (vec![4], vec![value; 4]))
        });
        load::open(dir.path()).is_ok()
    };
    let cases = [
        ("self_attn.k_norm.weight", 1.0),
        ("mlp.up_proj.bias", 0.0),
        ("mlp.up_proj.bias", 0.5),
        ("mlp.norm.weight", 1.0),
    ];
    assert_eq!(cases.map(|(name, value)| with(name, value)), [true, true, false, false]);
}

#[test]
fn mixtral_loads_with_the_module_names_of_transformers_5() {
    let model = golden("mixtral");
    let dir = tempfile::tempdir().unwrap();
    let files = edited(&model, dir.path(), |tensors| {
        let renamed = |(name, tensor): (String, _)| (name.replace("block_sparse_moe", "mlp"), tensor);
        *tensors = std::mem::take(tensors).into_iter().map(renamed).collect();
    });
    assert!(difference_to_golden(&model, &logits(&model, &files, KvDtype::F32)) <= 1e-3);
}

/// Turns each of `[experts, out, in]` into `[experts, in, out]`.
fn transpose_experts(tensors: &mut Tensors) {
    for (shape, values) in tensors.values_mut().filter(|(shape, _)| shape.len() == 3) {
        let outs = shape[1];
        let ins = shape[2];
        let transposed = |expert: &[f32]| Vec::from_iter((0..outs * ins).map(|at| expert[at % outs * ins + at / outs]));
        *values = values.chunks(outs * ins).flat_map(transposed).collect();
        shape.swap(1, 2);
    }
}

/// Stores `model` as the language model of a checkpoint with the top-level `config`, and with the tensor `of_tower`.
fn assert_matches_beside_a_tower(model: &GoldenModel, mut config: Value, of_tower: &str, edit: fn(&mut Tensors)) {
    let dir = tempfile::tempdir().unwrap();
    drop(model.open(dir.path(), DType::F32));
    tensors::edit(dir.path(), |tensors| {
        edit(tensors);
        tensors.insert(of_tower.into(), (vec![1], vec![1.0]));
    });
    config["text_config"] = model.config.clone();
    config["text_config"].as_object_mut().unwrap().remove("architectures");
    std::fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
    let files = load::open(dir.path()).unwrap();
    let difference = difference_to_golden(model, &logits(model, &files, KvDtype::F32));
    assert!(difference <= 1e-3, "{}: {difference}", model.name);
    let error = vision::read_size(&files).unwrap_err().to_string();
    assert!(error.contains(&format!("the tower of {} is not supported", config["model_type"])), "{error}");
}

fn rename(tensors: &mut Tensors, new_name: impl Fn(&str) -> String) {
    *tensors = std::mem::take(tensors).into_iter().map(|(name, tensor)| (new_name(&name), tensor)).collect();
}

#[test]
fn llama_4_loads_as_it_is_published() {
    let config =
        json!({"model_type": "llama4", "architectures": ["Llama4ForConditionalGeneration"], "vision_config": {}});
    for model in ["llama4-scout", "llama4-maverick"].map(golden) {
        assert_matches_beside_a_tower(&model, config.clone(), "vision_model.class_embedding", |tensors| {
            tensors::stack_experts(tensors);
            transpose_experts(tensors);
            rename(tensors, |name| format!("language_model.{name}"));
        });
    }
}

#[test]
fn apertus_1_5_loads_as_it_is_published() {
    let config = json!({
        "model_type": "apertus1p5", "architectures": ["Apertus1p5ForConditionalGeneration"],
        "vision_tokenizer_config": {}
    });
    assert_matches_beside_a_tower(&golden("apertus1.5"), config, "model.vision_tokenizer.quant_conv.bias", |tensors| {
        rename(tensors, |name| name.replacen("model.", "model.language_model.", 1));
    });
}

#[test]
fn glm_5_3_flash_loads_as_it_is_published() {
    let config =
        json!({"model_type": "glm5_next", "architectures": ["Glm5NextForConditionalGeneration"], "vision_config": {}});
    assert_matches_beside_a_tower(&golden("glm5-next"), config, "model.visual.post_layernorm.weight", |tensors| {
        let of_a_layer = tensors.keys().filter_map(|name| name.strip_prefix("model.layers.0."));
        let published = "hc_attn_base hc_attn_fn hc_attn_scale hc_ffn_base hc_ffn_fn hc_ffn_scale input_layernorm down_proj \
            gate_proj up_proj post_attention_layernorm A_log b_proj dt_bias f_a_proj f_b_proj g_a_proj g_b_proj k_conv1d \
            k_proj o_norm o_proj q_conv1d q_proj v_conv1d v_proj";
        let module = |name: &str| name.replace("self_attn.", "").replace("mlp.", "").replace(".weight", "");
        assert_eq!(of_a_layer.map(module).collect::<Vec<_>>().join(" "), published);
        rename(tensors, |name| name.replacen("model.", "model.language_model.", 1));
    });
}

/// Its FP8 weights have scales with a name of their own, and its drafter is not loaded.
#[test]
fn mistral_large_4_loads_as_it_is_published() {
    const NAMES: &str = "model.embed_tokens=tok_embeddings model.rotary_emb=lerope model.= lm_head=output \
        self_attn=attention input_layernorm=attention_norm post_attention_layernorm=ffn_norm q_proj=wq o_proj=wo \
        kv_a_proj_with_mqa=wkv_a_with_mqa kv_a_layernorm=kv_a_norm kv_b_proj=wkv_b softmax_scaling.scale=ssmax_scaling.s \
        softmax_scaling.bias=ssmax_scaling.b gate_proj=w1 down_proj=w2 up_proj=w3 mlp.w=feed_forward.w mlp.= \
        weight_scale_inv=qscale_weight";
    let model = golden("mistral-large4");
    let dir = tempfile::tempdir().unwrap();
    synth::synth_fp8_to(dir.path(), &model.config, model.seed, synth::Scaling::Block).unwrap();
    let expected = logits(&model, &load::open(dir.path()).unwrap(), KvDtype::F32);
    tensors::edit_stored(dir.path(), |tensors| {
        let renames = || NAMES.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        let own = |name: String| renames().fold(name, |name, (usual, own)| name.replace(usual, own));
        *tensors = std::mem::take(tensors).into_iter().map(|(name, tensor)| (own(name), tensor)).collect();
        for name in
            ["layers.2.experts.3.w1.qscale_weight", "layers.1.attention.indexer.ssmax_scaling.s", "lerope.alpha"]
        {
            assert!(tensors.contains_key(name), "{name}");
        }
        tensors.insert("mtp_dspark.backbone.norm.weight".into(), tensors["norm.weight"].clone());
    });
    let at = |name: &str| dir.path().join(name);
    let shard = "consolidated-00001-of-00001.safetensors";
    std::fs::rename(at("model.safetensors"), at(shard)).unwrap();
    let index = json!({"weight_map": {"norm.weight": shard}});
    std::fs::write(at("consolidated.safetensors.index.json"), index.to_string()).unwrap();
    let config = json!({
        "model_type": "mistral_large4", "architectures": ["MistralLarge4ForConditionalGeneration"],
        "text_config": model.config, "tie_word_embeddings": true, "transformers_weights": "consolidated.safetensors.index.json",
        "quantization_config": {"quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [128, 128]}
    });
    std::fs::write(at("config.json"), config.to_string()).unwrap();
    assert_eq!(logits(&model, &load::open(dir.path()).unwrap(), KvDtype::F32), expected);
}

/// Gives the tensors of DeepSeek V4 the names of the published files.
fn publish_deepseek_v4(tensors: &mut Stored) {
    const NAMES: [(&str, &str); 5] = [
        ("model.embed_tokens", "embed"),
        ("model.", ""),
        ("lm_head", "head"),
        ("weight_scale_inv", "scale"),
        ("weight_scale", "scale"),
    ];
    let own = |name: String| NAMES.iter().fold(name, |name, (usual, own)| name.replace(usual, own));
    *tensors = std::mem::take(tensors).into_iter().map(|(name, tensor)| (own(name), tensor)).collect();
}

/// Replaces each FP4 matrix by its values: the low half of a byte comes first, and 32 values share an exponent.
fn dequantize_fp4(tensors: &mut Stored) {
    const MAGNITUDES: [f32; 8] = [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0];
    let packed = Vec::from_iter(tensors.iter().filter(|(_, it)| it.0 == Dtype::I8).map(|(name, _)| name.clone()));
    assert!(!packed.is_empty());
    for name in packed {
        let exponents = tensors.remove(&name.replace("weight", "scale")).unwrap().2;
        let (_, shape, bytes) = &tensors[&name];
        let value = |(index, code): (usize, u8)| {
            let sign = if code < 8 { 1.0 } else { -1.0 };
            sign * MAGNITUDES[usize::from(code & 7)] * 2f32.powi(i32::from(exponents[index / 32]) - 127)
        };
        let values = bytes.iter().flat_map(|byte| [byte & 15, byte >> 4]).enumerate().map(value);
        let plain = (Dtype::F32, vec![shape[0], 2 * shape[1]], values.flat_map(f32::to_le_bytes).collect());
        tensors.insert(name, plain);
    }
}

#[test]
fn deepseek_v4_loads_as_it_is_published_with_fp4_experts_and_beside_a_tower() {
    let mut model = golden("deepseek-v4");
    let dir = tempfile::tempdir().unwrap();
    let fields =
        json!({"expert_dtype": "fp4", "vision_n_layers": 2, "vision_rope_theta": 1e4, "num_nextn_predict_layers": 1});
    model.config.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    synth::synth_fp8_to(dir.path(), &model.config, model.seed, synth::Scaling::Block).unwrap();
    tensors::edit_stored(dir.path(), |tensors| {
        publish_deepseek_v4(tensors);
        let published = "embed.weight head.weight norm.weight hc_head_fn layers.0.ffn.gate.tid2eid layers.2.ffn.gate.bias \
            layers.0.attn.attn_sink layers.0.attn.wo_a.scale layers.0.attn.kv_norm.weight layers.0.hc_ffn_scale \
            layers.2.attn.compressor.ape layers.1.attn.indexer.compressor.wgate.weight layers.1.attn.indexer.wq_b.scale \
            layers.1.attn.indexer.weights_proj.weight layers.3.ffn.experts.7.w3.scale layers.3.ffn.shared_experts.w2.scale \
            mtp.0.e_proj.weight mtp.0.hnorm.weight mtp.0.hc_head_base mtp.0.norm.weight mtp.0.attn.wkv.scale";
        published.split_whitespace().for_each(|name| assert!(tensors.contains_key(name), "{name}"));
        for name in ["vision.norm.weight", "aligner.w1.bias", "layers.0.ffn.gate.bias", "layers.0.ffn.gate.bias_vl"] {
            tensors.insert(name.into(), tensors["layers.2.ffn.gate.bias"].clone());
        }
    });
    let files = load::open(dir.path()).unwrap();
    assert!(files.weights.unused_head_bytes() > 0);
    assert!(vision::read_size(&files).unwrap_err().to_string().contains("tower of \"deepseek_v4\" is not supported"));
    let found = logits(&model, &files, KvDtype::F32);
    drop(files);
    tensors::edit_stored(dir.path(), dequantize_fp4);
    let expected = logits(&model, &load::open(dir.path()).unwrap(), KvDtype::F32);
    assert!(difference(&expected, &found) <= 1e-4, "{}", difference(&expected, &found));
}

#[test]
fn deepseek_v4_loads_as_transformers_saves_it_unless_its_table_names_an_unknown_expert() {
    let model = golden("deepseek-v4");
    let dir = tempfile::tempdir().unwrap();
    drop(model.open(dir.path(), DType::F32));
    synth::write_tokenizer(dir.path(), 320).unwrap();
    tensors::edit_stored(dir.path(), |tensors| {
        let saved = |name: String| name.replace("lm_head", "head").replace("hc_head_", "hc_head.hc_");
        let renamed = |(name, tensor)| (saved(name).replace("kv_norm", "norm"), tensor);
        *tensors = std::mem::take(tensors).into_iter().map(renamed).collect();
    });
    assert!(difference_to_golden(&model, &logits(&model, &load::open(dir.path()).unwrap(), KvDtype::F32)) <= 1e-3);
    tensors::edit_stored(dir.path(), |tensors| tensors.get_mut("model.layers.1.ffn.gate.tid2eid").unwrap().2[16] = 8);
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let output = command.arg("generate").arg(dir.path()).args(["--device", "cpu", "--prompt", "a"]).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && said.contains("the table names expert 8, but there are 8"), "{said}");
}

#[test]
fn more_indexers_than_a_block_has_room_for_are_refused() {
    let mut config = golden("mistral-large4").config.clone();
    let dir = tempfile::tempdir().unwrap();
    config["index_head_dim"] = json!(64);
    config["indexer_types"] = json!(vec!["full"; 5]);
    synth::synth_to(dir.path(), &config, 1, DType::F32).unwrap();
    synth::write_tokenizer(dir.path(), 320).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    let output = command.arg("generate").arg(dir.path()).args(["--device", "cpu", "--prompt", "a"]).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && said.contains("the index keys of 5 layers take more"), "{said}");
}

#[test]
fn a_prompt_may_have_tokens_that_the_lm_head_lacks() {
    let model = golden("apertus1.5");
    let dir = tempfile::tempdir().unwrap();
    let config = model.open(dir.path(), DType::F32).config;
    synth::write_tokenizer(dir.path(), config.input_vocab()).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_distkv"));
    command.arg("serve").arg(dir.path()).args(["--device", "cpu", "--port", "0", "--kv-dtype", "f32"]);
    command.args(["--kv-tokens", "512", "--cluster", &crate::ingress::cluster::name()]);
    let server = Server::start(command);
    let complete = |body: Value| -> Value {
        let request = ureq::post(format!("{}/v1/completions", server.url)).config().http_status_as_error(false);
        request.build().send_json(body).unwrap().into_body().read_json().unwrap()
    };
    assert!(model.prompt[1..].iter().any(|token| *token as usize >= config.vocab));
    let greedy = json!({"prompt": model.prompt, "temperature": 0, "max_tokens": 8, "ignore_eos": true, "return_token_ids": true});
    assert_eq!(complete(greedy)["choices"][0]["token_ids"], json!(model.greedy[..8]));
    for (body, problem) in [
        (json!({"prompt": model.prompt, "echo": true, "logprobs": 1}), "the model cannot generate it"),
        (json!({"prompt": model.prompt, "prompt_logprobs": 1}), "the model cannot generate it"),
        (json!({"prompt": [5], "logit_bias": {"320": 1}}), "vocabulary size 320"),
        (json!({"prompt": [448]}), "outside the vocabulary of 448"),
    ] {
        let reply = complete(body);
        assert!(reply["error"]["message"].as_str().is_some_and(|it| it.contains(problem)), "{reply}");
    }
}

const NGRAMS: &str = "model.language_model.layers.0.ple.ple_embedding";

/// Stores `qwen4-exp` with the names, the stacked experts and the `config.json` of Qwen3.8-Flash-Next.
fn as_qwen3_8(dir: &Path, changes: Value, edit: impl FnOnce(&mut Stored)) -> Result<ModelFiles, String> {
    let model = golden("qwen4-exp");
    drop(model.open(dir, DType::F32));
    tensors::edit(dir, |tensors| {
        tensors::stack_experts(tensors);
        rename(tensors, |name| name.replacen("model.", "model.language_model.", 1));
    });
    tensors::edit_stored(dir, edit);
    let mut config = json!({
        "model_type": "qwen4_exp", "architectures": ["Qwen4ExpForConditionalGeneration"], "language_model_only": false,
        "text_config": model.config
    });
    config["text_config"].as_object_mut().unwrap().remove("architectures");
    config.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    std::fs::write(dir.join("config.json"), config.to_string()).unwrap();
    load::open(dir).map_err(|error| error.to_string())
}

#[test]
fn the_stored_constants_of_an_n_gram_hash_must_follow_from_the_configuration() {
    let with = |multipliers: [i64; 3], head_rows: [i64; 4]| {
        let dir = tempfile::tempdir().unwrap();
        let files = as_qwen3_8(dir.path(), json!({}), |tensors| {
            let offsets = [0, 101, 204, 311];
            for (name, values) in [
                ("layer_multipliers", &multipliers[..]),
                ("ngram_heads_vocab_sizes", &head_rows),
                ("ngram_heads_offsets", &offsets),
            ] {
                let bytes = bytemuck::cast_slice(values).to_vec();
                tensors.insert(format!("{NGRAMS}.{name}"), (Dtype::I64, vec![values.len()], bytes));
            }
        })?;
        let model = golden("qwen4-exp");
        Ok::<_, String>(difference_to_golden(&model, &logits(&model, &files, KvDtype::F32)))
    };
    // As transformers computes them.
    let multipliers = [25912437101140037, 21043097849633001, 26491075874708125];
    let head_rows = [101, 103, 107, 109];
    assert!(with(multipliers, head_rows).unwrap() <= 1e-3);
    for error in [with([1, 3, 5], head_rows), with(multipliers, [101, 103, 107, 113])].map(Result::unwrap_err) {
        assert!(error.contains("the configuration gives other values"), "{error}");
    }
}

#[test]
fn an_fp8_n_gram_table_with_one_scale_equals_its_dequantized_copy() {
    const SCALE: f32 = 0.375;
    let quantization = json!({"quantization_config": {
        "quant_method": "fp8", "activation_scheme": "dynamic", "weight_block_size": [128, 128], "act_per_tensor": false,
        "weight_per_tensor": false, "modules_to_convert": ["ple.ple_embedding.ngram_embedding"]
    }});
    // Normal numbers of both signs.
    let code = |at: usize| (0x20 + at * 7 % 29 + at % 3 / 2 * 0x80) as u8;
    let value = |code: u8| {
        let magnitude = f32::from(8 + (code & 7)) * 2f32.powi(i32::from(code >> 3 & 15) - 10);
        SCALE * if code < 0x80 { magnitude } else { -magnitude }
    };
    let [fp8, copy] = [true, false].map(|is_fp8| {
        let dir = tempfile::tempdir().unwrap();
        let files = as_qwen3_8(dir.path(), if is_fp8 { quantization.clone() } else { json!({}) }, |tensors| {
            let shards = tensors.iter_mut().filter(|(name, _)| name.starts_with(NGRAMS) && name.contains(".shard_"));
            for (first, (_, (dtype, shape, bytes))) in shards.enumerate() {
                let codes = (first..).take(shape.iter().product()).map(code);
                (*dtype, *bytes) = match is_fp8 {
                    true => (Dtype::F8_E4M3, codes.collect()),
                    false => (Dtype::F32, codes.map(value).flat_map(f32::to_le_bytes).collect()),
                };
            }
            let scale = (Dtype::BF16, vec![1], SCALE.to_le_bytes()[2..].to_vec());
            tensors.extend(is_fp8.then(|| (format!("{NGRAMS}.ngram_embedding.weight_scale"), scale)));
        });
        logits(&golden("qwen4-exp"), &files.unwrap(), KvDtype::F32)
    });
    assert_eq!(fp8, copy);
    assert!(difference_to_golden(&golden("qwen4-exp"), &fp8) > 0.01, "the table has no effect");
}

#[test]
fn qwen4_configurations_that_cannot_be_computed_are_refused() {
    for (field, value, problem) in [
        ("indexer_compress_ratio", json!(3), "3 is not 2, 4 or 8"),
        ("indexer_budget", json!(14), "14 is not a multiple of 4"),
        ("indexer_head_dim", json!(48), "48 is not a multiple of 16 from 8 to 32"),
        ("indexer_kv_heads", json!(2), ""),
        ("output_gate_type", json!("tanh"), ""),
        ("ple_layer_ids", json!([2]), "2 is not the number of a delta net layer"),
        ("ple_layer_ids", json!([0]), "0 is not the number of a delta net layer"),
        ("ple_embed_dim", json!(98), "98 is not a multiple of the 4 n-gram heads"),
        ("ngram_size", json!(1), ""),
        ("eos_token_id", Value::Null, ""),
    ] {
        let mut config = golden("qwen4-exp").config;
        config[field] = value;
        let error = hf::parse(&config, None).map(drop).expect_err(field).to_string();
        assert!(error.contains(field) && error.contains(problem), "{field}: {error}");
    }
}
