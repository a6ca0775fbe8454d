//! Adapters as llama.cpp's `convert_lora_to_gguf.py` writes them.

use std::path::Path;

use distkv_compute::device::tensor::RawTensor;

use super::file::{AdapterReader, Pair, Pairs, unsupported_tensor};
use super::{Adapter, Target};
use crate::families;
use crate::gguf::names::Locator;
use crate::gguf::{self, Gguf, Tensor};
use crate::weights::Param;
use distkv_error::model::{ModelError, Result};

/// The keys below `adapter.` that are read, or do not affect inference.
const KNOWN_KEYS: [&str; 4] = ["type", "lora.alpha", "lora.task_name", "lora.prompt_prefix"];

pub(super) fn read(reader: &AdapterReader, path: &Path) -> Result<Adapter> {
    parse(reader, &path.display().to_string(), &reader.read_bytes(path)?)
}

pub(super) fn parse(reader: &AdapterReader, file: &str, bytes: &[u8]) -> Result<Adapter> {
    let gguf = gguf::parse(file, bytes)?;
    let family = families::of(reader.config.family);
    let text = |key: &str| gguf.get(key).and_then(|value| value.as_str()).unwrap_or_default();
    if text("adapter.type") != "lora" {
        return Err(ModelError::field(file, "adapter.type", "the file is not a LoRA adapter"));
    }
    let architecture = text("general.architecture");
    if !family.gguf_names.contains(&architecture) {
        let problem =
            format!("the adapter is for `{architecture}`, but the model is `{}`", family.gguf_names.join("`, `"));
        return Err(ModelError::field(file, "general.architecture", problem));
    }
    let is_unknown = |key: &&str| key.strip_prefix("adapter.").is_some_and(|rest| !KNOWN_KEYS.contains(&rest));
    if let Some(key) = gguf.fields.iter().map(|(key, _)| *key).find(is_unknown) {
        return Err(ModelError::field(file, key, "unsupported: this key may change how the adapter is applied"));
    }
    let pairs = pairs(&gguf)?;
    let config = &reader.config;
    let params = &reader.params;
    let locator = Locator { naming: family.gguf_naming, config, params, has_tensor: &|name| pairs.contains_key(name) };
    reader.assemble((file, true), &pairs, |target: Target| {
        let location = locator.locate(target.param, target.outputs);
        let Some(pair) = pairs.get(&location.tensor) else { return Ok(None) };
        let experts = match target.param {
            Param::Layer(layer, _) if target.is_expert() => config.experts(layer).map_or(1, |it| it.experts),
            _ => 1,
        };
        let mismatch = || pair.mismatch(file, target.inputs, location.rows / experts);
        pair.select(target, &location, experts).map(Some).ok_or_else(mismatch)
    })
}

fn pairs<'a>(gguf: &Gguf<'a>) -> Result<Pairs<'a>> {
    let matrix = |tensor: &Tensor<'_>| {
        let cols = tensor.dims[0];
        let invalid = |problem| ModelError::tensor(gguf.file, tensor.name, problem);
        let stored = tensor.dtype().zip(gguf.bytes(tensor));
        let (dtype, bytes) = stored.ok_or_else(|| invalid(format!("unsupported: type {}", tensor.kind_name())))?;
        if bytes.is_empty() || dtype.bytes(cols).is_none() {
            return Err(invalid(format!("the shape {:?} is invalid", tensor.dims)));
        }
        Ok(RawTensor { dtype, rows: tensor.elements() / cols, cols, bytes, stored: None, scales: None })
    };
    let alpha = gguf.get("adapter.lora.alpha").and_then(|value| value.as_f64()).filter(|alpha| *alpha != 0.0);
    let mut pairs = Pairs::new();
    for tensor in &gguf.tensors {
        let Some((base, half @ ("lora_a" | "lora_b"))) = tensor.name.rsplit_once('.') else {
            return Err(unsupported_tensor(gguf.file, tensor.name));
        };
        let other = format!("{base}.{}", if half == "lora_a" { "lora_b" } else { "lora_a" });
        let other =
            gguf.tensor(&other).ok_or_else(|| ModelError::tensor(gguf.file, &other, "the tensor is missing"))?;
        if half == "lora_a" {
            let a = matrix(tensor)?;
            let b = matrix(other)?;
            let scale = alpha.map_or(1.0, |alpha| alpha as f32 / b.cols as f32);
            pairs.insert(base.into(), Pair { name: tensor.name.into(), a, b, scale, is_untrained: false });
        }
    }
    Ok(pairs)
}
