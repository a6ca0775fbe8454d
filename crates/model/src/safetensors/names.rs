//! Tensor names in Hugging Face checkpoints, and the location of parameters within fused tensors.

use crate::config::ModelConfig;
use crate::naming::{ExpertTensors, HeadNaming, Naming};
use crate::order::head_params;
use crate::params::{Location, OptionalParams};
use crate::weights::{LayerParam as P, Param};

/// The module of a layer's table of n-grams.
pub(super) const NGRAM_TABLE: &str = "ple.ple_embedding.ngram_embedding";

/// Returns the tensor name of a parameter that is not fused with others.
pub fn tensor_name(naming: Naming, config: &ModelConfig, param: Param) -> String {
    let usual = || config.tensor(param).expect("the model has the parameter").name;
    let (block, of) = match param {
        Param::Embedding => return format!("model.{}", naming.ends[0]),
        Param::FinalNorm => return format!("model.{}", naming.ends[1]),
        Param::LmHead => return "lm_head.weight".into(),
        Param::Layer(layer, of) => (config.stored_block_of(layer, of), of),
        _ => return format!("model.{}", usual()),
    };
    match (of, naming.renamed.iter().find(|(renamed, _)| *renamed == of)) {
        (_, Some((_, name))) => format!("model.layers.{block}.{name}"),
        (P::ExpertGate(expert), _) => expert_name(naming, block, expert, 0),
        (P::ExpertUp(expert), _) => expert_name(naming, block, expert, 1),
        (P::ExpertDown(expert), _) => expert_name(naming, block, expert, 2),
        (P::NgramShard(shard), _) => format!("model.layers.{block}.{NGRAM_TABLE}.shard_{shard}.weight"),
        _ => format!("model.layers.{block}.{}", usual()),
    }
}

/// Returns the tensor with an expert's gate (0), up (1) or down (2) projection.
fn expert_name(naming: Naming, layer: usize, expert: u32, projection: usize) -> String {
    let stacked = if projection == 2 { "down_proj" } else { "gate_up_proj" };
    match naming.experts {
        ExpertTensors::Separate(module, names) => {
            format!("model.layers.{layer}.{module}.{expert}.{}.weight", names[projection])
        }
        ExpertTensors::Paired(module) => format!("model.layers.{layer}.{module}.{expert}.{stacked}.weight"),
        ExpertTensors::Stacked(module, names) => format!("model.layers.{layer}.{module}.{}", names[projection / 2]),
        ExpertTensors::Transposed(module) => format!("model.layers.{layer}.{module}.{stacked}"),
        ExpertTensors::Interleaved => format!("model.layers.{layer}.mlp.experts.{stacked}"),
    }
}

/// Locates `param`, which has `rows` rows.
pub fn locate(params: &OptionalParams, config: &ModelConfig, param: Param, rows: usize) -> Location {
    let Param::Layer(layer, param) = param else {
        return Location { tensor: tensor_name(params.naming, config, param), first: 0, rows };
    };
    let head = HeadNaming::of_layer(config, layer);
    if let Some(tensor) = head.and_then(|(naming, first)| naming.own_tensor(first, head_params(config), param)) {
        return Location { tensor, first: 0, rows };
    }
    let mut location = locate_in_layer(params, config, layer, param, rows);
    for (usual, own) in params.naming.modules {
        location.tensor = location.tensor.replace(&format!(".{usual}."), &format!(".{own}."));
    }
    Location { tensor: in_layer(config, layer, location.tensor), ..location }
}

/// Maps the `name` of a tensor in `layer` to its name in the prediction head, if `layer` is the head.
pub(super) fn in_layer(config: &ModelConfig, layer: usize, name: String) -> String {
    match HeadNaming::of_layer(config, layer) {
        Some((naming, first)) => naming.rename(first, name),
        None => name,
    }
}

fn locate_in_layer(params: &OptionalParams, config: &ModelConfig, layer: usize, of: P, rows: usize) -> Location {
    let naming = params.naming;
    let block = config.stored_block_of(layer, of);
    let name = |param| tensor_name(naming, config, Param::Layer(layer, param));
    let whole = |tensor| Location { tensor, first: 0, rows };
    if let Some((tensor, parts)) = naming.fused.iter().find(|(_, parts)| parts.contains(&of)) {
        let rows_of = |part: &P| params.shape(config, Param::Layer(layer, *part)).map_or(0, |(rows, _)| rows);
        let first = parts.iter().take_while(|part| **part != of).map(rows_of).sum();
        return Location {
            tensor: format!("model.layers.{block}.{tensor}"),
            first,
            rows: parts.iter().map(rows_of).sum(),
        };
    }
    let (experts, inputs) = config.experts(layer).map_or((0, 0), |mixture| (mixture.experts, mixture.gating.inputs()));
    let stacked = |expert: u32, part: usize, parts: usize| Location {
        tensor: name(of),
        first: (expert as usize * parts + part) * rows,
        rows: experts * parts * rows,
    };
    match (of, naming.experts) {
        (P::ExpertGate(_), ExpertTensors::Paired(_)) => Location { tensor: name(of), first: 0, rows: inputs * rows },
        (P::ExpertUp(_), ExpertTensors::Paired(_)) => {
            Location { tensor: name(of), first: (inputs - 1) * rows, rows: inputs * rows }
        }
        (P::ExpertGate(e), ExpertTensors::Stacked(..)) => stacked(e, 0, inputs),
        (P::ExpertUp(e), ExpertTensors::Stacked(..)) => stacked(e, inputs - 1, inputs),
        (P::ExpertDown(e), ExpertTensors::Stacked(..)) => stacked(e, 0, 1),
        (P::Gate | P::Up | P::Down, _) if experts > 0 => whole(name(of).replace("mlp", naming.shared_expert)),
        (P::V, _) if config.values_are_keys(layer) => whole(name(P::K)),
        _ => whole(name(of)),
    }
}

/// Maps a tensor name in a multimodal checkpoint to its name in a text-only one. Returns `None` for tensors outside the
/// language model, such as the vision tower.
pub fn language_model_name(name: &str) -> Option<String> {
    if let Some(rest) = name.strip_prefix("model.language_model.").or(name.strip_prefix("model.text_model.")) {
        return Some(format!("model.{rest}"));
    }
    let is_at_top = name.starts_with("lm_head.") || name.starts_with("mtp.");
    name.strip_prefix("language_model.").or(is_at_top.then_some(name)).map(str::to_owned)
}

/// Returns true for the tensors of multi-token prediction (MTP).
pub fn is_mtp_tensor(naming: Naming, config: &ModelConfig, name: &str) -> bool {
    name.starts_with("mtp.") || naming.has_mtp_layers && is_beyond_last_layer(config, name)
}

fn layer_of(name: &str) -> Option<usize> {
    name.strip_prefix("model.layers.")?.split('.').next()?.parse().ok()
}

/// True for what a layer that shares the KV, or the selection, of an earlier one would compute that with.
pub fn is_bypassed(config: &ModelConfig, name: &str) -> bool {
    let is_of = |modules: &[&str]| modules.iter().any(|module| name.contains(&format!(".self_attn.{module}.")));
    layer_of(name).filter(|layer| *layer < config.layers).is_some_and(|layer| {
        layer >= config.kv_layers() && is_of(&["k_proj", "v_proj", "k_norm", "v_norm"])
            || config.values_are_keys(layer) && is_of(&["v_proj"])
            || config.mixers[layer].shares_selection() && is_of(&["indexer"])
    })
}

pub fn is_beyond_last_layer(config: &ModelConfig, name: &str) -> bool {
    layer_of(name).is_some_and(|layer| layer >= config.stored_block(config.model_layers()))
}
