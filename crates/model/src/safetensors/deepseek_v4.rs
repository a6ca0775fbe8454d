//! What is special about DeepSeek V4's checkpoints: the names of the tensors outside its layers and of all scales, and its
//! tables of experts.

use std::ops::Range;

use distkv_compute::device::tensor::DType;
use safetensors::Dtype;

use super::repack::{Inputs, Repack, RepackPlan, TensorRef, Tensors};
use crate::config::ModelConfig;
use crate::params::Location;
use distkv_error::model::Result;

/// The name that [`locate`](super::locate) gives to a tensor, from the published one or the one that transformers saves.
/// `None` if only a vision tower needs the tensor.
pub(super) fn usual_name(config: &ModelConfig, name: &str) -> Option<String> {
    let name = name.strip_prefix("model.").unwrap_or(name);
    let name = name.strip_suffix(".scale").map_or(name.into(), |module| format!("{module}.weight_scale"));
    let (root, rest) = name.split_once('.').unwrap_or((&name, ""));
    // A layer with a table selects the experts of text without a correction.
    let hashed_layers = config.mixture.as_ref().map_or(0, |mixture| mixture.hashed_layers);
    let corrected = rest.strip_suffix(".ffn.gate.bias").and_then(|layer| layer.parse::<usize>().ok());
    Some(match root {
        "layers" if corrected.is_some_and(|layer| layer < hashed_layers) => return None,
        "vision" | "aligner" => return None,
        "embed" => format!("model.embed_tokens.{rest}"),
        "head" | "lm_head" => format!("lm_head.{rest}"),
        "hc_head" => format!("model.{}", rest.replacen("hc", "hc_head", 1)),
        "mtp" => name,
        _ => format!("model.{}", name.replace(".attn.norm.", ".attn.kv_norm.")),
    })
}

/// The published name of a module that adapters may update, from its name in transformers, which PEFT saves.
pub(crate) fn published_module(name: &str) -> String {
    const ENDS: [(&str, &str); 7] = [
        ("self_attn.q_a_proj", "attn.wq_a"),
        ("self_attn.q_b_proj", "attn.wq_b"),
        ("self_attn.kv_proj", "attn.wkv"),
        ("self_attn.o_b_proj", "attn.wo_b"),
        ("mlp.shared_experts.gate_proj", "ffn.shared_experts.w1"),
        ("mlp.shared_experts.down_proj", "ffn.shared_experts.w2"),
        ("mlp.shared_experts.up_proj", "ffn.shared_experts.w3"),
    ];
    let renamed = |(usual, own): &(&str, &str)| Some(format!("{}{own}", name.strip_suffix(usual)?));
    ENDS.iter().find_map(renamed).unwrap_or_else(|| name.into())
}

/// A table of integers, which becomes f32.
#[derive(Clone, Debug)]
pub(super) struct ExpertTable {
    tensor: TensorRef,
    cols: usize,
}

pub(super) fn find_table(
    tensors: &Tensors<'_>,
    location: &Location,
    (rows, cols): (usize, usize),
) -> Result<RepackPlan> {
    let tensor = tensors.required(&location.tensor, &[Dtype::I64, Dtype::I32], &[rows, cols])?;
    let (file, extent) = tensor.extent(DType::F32, (rows, cols), 0..rows * cols * size_of::<f32>());
    let repack = Repack::ExpertTable(ExpertTable { tensor, cols });
    let used = vec![location.tensor.clone()];
    Ok(RepackPlan { repack, file, extent, used })
}

impl ExpertTable {
    pub fn repack(&self, inputs: &Inputs<'_>, rows: Range<usize>) -> (DType, Vec<u8>) {
        let data = self.tensor.data(inputs);
        let expert = |index| match self.tensor.dtype {
            Dtype::I64 => i64::from_le_bytes(data.at(index)) as f32,
            _ => i32::from_le_bytes(data.at(index)) as f32,
        };
        let elements = rows.start * self.cols..rows.end * self.cols;
        (DType::F32, elements.flat_map(|index| expert(index).to_le_bytes()).collect())
    }
}
