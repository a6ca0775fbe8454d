//! Validates `quantization_config` in `config.json`. The FP8, INT8 and 4-bit formats of the common quantization tools
//! are accepted; everything else is rejected.
//!
//! | `quant_method` | written by | FP8 weight scales |
//! |---|---|---|
//! | `fp8` | DeepSeek-V3, Qwen3-*-FP8; transformers (fine-grained FP8) | `weight_scale_inv`, per 128 × 128 or tensor |
//! | `fp8` | AutoFP8 | `weight_scale`, per tensor |
//! | `fbgemm_fp8` | transformers with FBGEMM (Llama-3.1-405B-Instruct-FP8) | `weight_scale`, per channel |
//! | `compressed-tensors` | llm-compressor (RedHatAI) | `weight_scale`, per tensor, channel or 128 × 128 |
//! | `modelopt`, with any suffix | NVIDIA Model Optimizer | `weight_scale`, per tensor, channel or 128 × 128 |
//!
//! INT4 (`gptq`, `awq`, `auto-round`, `compressed-tensors` with `pack-quantized`) is read by `safetensors/int4.rs`, INT8
//! by `safetensors/int8.rs`, FP4 by `safetensors/fp4.rs`, and gpt-oss's `mxfp4` by `safetensors/fused_experts.rs`.
//! DeepSeek V4 has `fp8`, and may have FP4 experts beside that.
//!
//! Power-of-two scales (`scale_fmt` of DeepSeek-V3.1) need no special handling.
//!
//! In every FP8 format a weight is `fp8 · scale`, also with `weight_scale_inv`. Unquantized layers are recognized by
//! their dtype, so `ignore` and `modules_to_not_convert` are not read here. Settings for quantizing activations
//! (`activation_scheme`, `input_activations`, `input_scale`) and the KV cache (`kv_cache_scheme`, `k_scale`) are
//! ignored too: they only round values to FP8, and the result is more accurate without them.

use serde_json::Value;

use crate::fields::ConfigFields;
use crate::naming::Packing;
use distkv_error::model::Result;
use distkv_support::json::show;

/// Rows and columns per FP8 scale block.
const BLOCK: u64 = 128;

/// Checks that the quantization format is supported, and returns how INT4 weights are packed.
pub(super) fn read(fields: &ConfigFields<'_>) -> Result<Packing> {
    let Some(config) = fields.object("quantization_config")? else { return Ok(Packing::None) };
    let unpacked = |checked: Result<()>| checked.map(|()| Packing::None);
    // Model Optimizer 0.31 wrote no method.
    let method = config.string("quant_method")?.or(config.has("quant_algo").then_some("modelopt"));
    match config.required("quant_method", method)? {
        "fp8" => unpacked(check_fp8(&config)),
        "fbgemm_fp8" | "mxfp4" => Ok(Packing::None),
        "compressed-tensors" => compressed_tensors(&config),
        method if method.starts_with("modelopt") => unpacked(check_quant_algo(&config)),
        "gptq" => {
            require_4_bits(&config, "bits")?;
            let is_v2 = config.string("checkpoint_format")? == Some("gptq_v2");
            Ok(if is_v2 { Packing::GptqV2 } else { Packing::Gptq })
        }
        "auto-round" => auto_round(&config),
        "awq" => {
            require_4_bits(&config, if config.has("bits") { "bits" } else { "w_bit" })?;
            match config.string("version")? {
                Some(version) if !version.eq_ignore_ascii_case("gemm") => {
                    Err(config.error("version", format!("\"{version}\" is not supported; expected \"gemm\"")))
                }
                _ => Ok(Packing::Awq),
            }
        }
        other => {
            let problem = format!(
                "\"{other}\" is not supported; expected fp8, fbgemm_fp8, mxfp4, compressed-tensors, modelopt, gptq, awq \
                 or auto-round (more quantization types are available as GGUF)"
            );
            Err(config.error("quant_method", problem))
        }
    }
}

/// Intel's AutoRound stores its result in the format of another tool. Layers with their own settings are checked by their
/// tensors.
fn auto_round(config: &ConfigFields<'_>) -> Result<Packing> {
    require_4_bits(config, "bits")?;
    if let Some(other) = config.string("data_type")?.filter(|it| *it != "int") {
        return Err(config.error("data_type", format!("\"{other}\" is not supported; expected \"int\"")));
    }
    match config.string("packing_format")?.unwrap_or("auto_round:auto_gptq") {
        "auto_round:auto_gptq" => Ok(Packing::Gptq),
        "auto_round:auto_awq" => Ok(Packing::Awq),
        other => {
            let problem = format!("\"{other}\" is not supported; expected auto_round:auto_gptq or auto_round:auto_awq");
            Err(config.error("packing_format", problem))
        }
    }
}

/// Validates `hf_quant_config.json`, which older versions of NVIDIA Model Optimizer write instead of
/// `quantization_config`.
pub fn check_modelopt(file: &Value) -> Result<()> {
    let fields = ConfigFields::new("hf_quant_config.json", file)?;
    check_quant_algo(&fields.required("quantization", fields.object("quantization")?)?)
}

fn require_4_bits(config: &ConfigFields<'_>, name: &str) -> Result<()> {
    match config.required(name, config.count(name, 64)?)? {
        4 => Ok(()),
        bits => Err(config.error(name, format!("{bits} is not supported; expected 4"))),
    }
}

fn check_fp8(config: &ConfigFields<'_>) -> Result<()> {
    if let Some(format) = config.string("fmt")?.filter(|f| !f.contains("e4m3")) {
        return Err(config.error("fmt", format!("\"{format}\" is not supported; expected \"e4m3\"")));
    }
    if let Some(format) = config.string("scale_fmt")?.filter(|format| !matches!(*format, "float" | "ue8m0")) {
        return Err(config.error("scale_fmt", format!("\"{format}\" is not supported; expected float or ue8m0")));
    }
    check_block_size(config, "weight_block_size")
}

/// Supported compressed-tensors formats.
const FORMATS: [&str; 7] = [
    "float-quantized",
    "naive-quantized",
    "pack-quantized",
    "nvfp4-pack-quantized",
    "mxfp4-pack-quantized",
    "mxfp8-quantized",
    "int-quantized",
];

/// Returns the `format` of the whole model or of one config group; `None` if it is absent or `mixed-precision`.
fn compressed_format<'a>(fields: &ConfigFields<'a>) -> Result<Option<&'a str>> {
    match fields.string("format")? {
        None | Some("mixed-precision") => Ok(None),
        Some(known) if FORMATS.contains(&known) => Ok(Some(known)),
        Some(other) => Err(fields.error("format", format!("\"{other}\" is not supported; use {}", FORMATS.join(", ")))),
    }
}

fn compressed_tensors(config: &ConfigFields<'_>) -> Result<Packing> {
    reject_transforms(config)?;
    let default_format = compressed_format(config)?;
    let groups = config.required("config_groups", config.object("config_groups")?)?;
    let mut packing = Packing::None;
    for (name, _) in groups.iter() {
        let Some(group) = groups.object(name)? else { continue };
        let format = compressed_format(&group)?.or(default_format);
        let Some(weights) = group.object("weights")? else { continue };
        match format {
            Some("pack-quantized") => {
                match weights.required("num_bits", weights.count("num_bits", 64)?)? {
                    4 => check_4bit_weights(&weights, "int")?,
                    8 => check_8bit_weights(&weights, "int")?,
                    bits => return Err(weights.error("num_bits", format!("{bits} is not supported; expected 4 or 8"))),
                }
                packing = Packing::Compressed;
            }
            Some("nvfp4-pack-quantized" | "mxfp4-pack-quantized") => check_4bit_weights(&weights, "float")?,
            Some("int-quantized") => check_8bit_weights(&weights, "int")?,
            _ => check_fp8_weights(&weights)?,
        }
    }
    Ok(packing)
}

/// Requires 4-bit weights of type `kind`.
fn check_4bit_weights(weights: &ConfigFields<'_>, kind: &str) -> Result<()> {
    require_4_bits(weights, "num_bits")?;
    match weights.string("type")?.filter(|other| *other != kind) {
        Some(other) => Err(weights.error("type", format!("\"{other}\" conflicts with `format`; expected \"{kind}\""))),
        None => Ok(()),
    }
}

/// Requires symmetric 8-bit weights of type `kind`.
fn check_8bit_weights(weights: &ConfigFields<'_>, kind: &str) -> Result<()> {
    let found = weights.string("type")?;
    let bits = weights.count("num_bits", 64)?;
    if (found, bits) != (Some(kind), Some(8)) {
        let problem = format!("{bits:?} bits of type {found:?} are not supported; expected 8-bit {kind}");
        return Err(weights.error("num_bits", problem));
    }
    match weights.bool("symmetric")? {
        Some(false) => {
            Err(weights.error("symmetric", "false is not supported: 8-bit weights cannot have a zero point"))
        }
        _ => Ok(()),
    }
}

/// Requires symmetric FP8 weights with a supported scale granularity.
fn check_fp8_weights(weights: &ConfigFields<'_>) -> Result<()> {
    check_8bit_weights(weights, "float")?;
    match weights.string("strategy")? {
        Some("tensor" | "channel") => Ok(()),
        Some("block") => check_block_size(weights, "block_structure"),
        // MXFP8.
        Some("group") if weights.count("group_size", 1 << 20)? == Some(32) => Ok(()),
        other => {
            let problem = format!("{other:?} is not supported; expected tensor, channel, block or group (size 32)");
            Err(weights.error("strategy", problem))
        }
    }
}

/// Rejects transforms (rotations of weights and activations) and sparse weights.
fn reject_transforms(config: &ConfigFields<'_>) -> Result<()> {
    for name in ["transform_config", "sparsity_config"] {
        let inert = match config.object(name)? {
            None => true,
            Some(inner) => inner.iter().next().is_none() || inner.string("format").is_ok_and(|f| f == Some("dense")),
        };
        if !inert {
            return Err(config.error(name, "transformed or sparse weights are not supported"));
        }
    }
    Ok(())
}

fn check_quant_algo(config: &ConfigFields<'_>) -> Result<()> {
    let name = config.required("quant_algo", config.string("quant_algo")?)?;
    match name.to_ascii_uppercase().as_str() {
        "FP8" | "FP8_PER_CHANNEL_PER_TOKEN" | "FP8_PB_WO" | "NVFP4" | "W4A16_NVFP4" => Ok(()),
        "MIXED_PRECISION" => {
            let layers = config.required("quantized_layers", config.object("quantized_layers")?)?;
            layers.iter().try_for_each(|(name, _)| layers.object(name)?.as_ref().map_or(Ok(()), check_quant_algo))
        }
        _ => {
            let known = "FP8, FP8_PER_CHANNEL_PER_TOKEN, FP8_PB_WO, NVFP4, W4A16_NVFP4 or MIXED_PRECISION";
            Err(config.error("quant_algo", format!("\"{name}\" is not supported; expected {known}")))
        }
    }
}

/// Requires the block size to be 128 × 128 or absent.
fn check_block_size(config: &ConfigFields<'_>, name: &str) -> Result<()> {
    match config.raw(name) {
        None => Ok(()),
        Some(Value::Array(sides)) if sides.len() == 2 && sides.iter().all(|s| s.as_u64() == Some(BLOCK)) => Ok(()),
        Some(other) => Err(config.error(name, format!("{} is not supported; use [{BLOCK}, {BLOCK}]", show(other)))),
    }
}
