//! Finds out from a checkpoint's tensors how it arranges the experts of a layer. A family only says what is usual for it.
//!
//! Tensors that stack all experts are replaced by views of each expert's part, with its scales. The readers of the
//! quantizations then see ordinary linear layers.

use std::collections::HashMap;

use safetensors::Dtype;

use super::repack::FLOATS;
use super::{TensorInfo, locate};
use crate::config::ModelConfig;
use crate::naming::{ExpertTensors, Naming};
use crate::params::OptionalParams;
use crate::weights::{LayerParam as P, Param};

type Found = HashMap<String, TensorInfo>;

/// The gate, up and down projections of a separate expert.
const PROJECTIONS: [[&str; 3]; 2] = [["gate_proj", "up_proj", "down_proj"], ["w1", "w3", "w2"]];
/// What may follow a projection's name in that of its weights.
const WEIGHTS: [&str; 4] = ["", ".weight", ".qweight", ".weight_packed"];

/// transformers 5 calls Mixtral's `block_sparse_moe` `mlp`, and may save it under that name.
pub(super) fn restore_module(naming: Naming, found: &mut Found) {
    let old = ".block_sparse_moe.";
    if naming.experts.module() == Some("block_sparse_moe.experts") && !found.keys().any(|name| name.contains(old)) {
        *found = found.drain().map(|(name, tensor)| (name.replace(".mlp.", old), tensor)).collect();
    }
}

/// `params` with the arrangement of the experts of `layer`. It stays the family's if the checkpoint has no other.
pub(super) fn detect(params: OptionalParams, found: &mut Found, config: &ModelConfig, layer: usize) -> OptionalParams {
    let (Some(mixture), Some(module)) = (config.experts(layer), params.naming.experts.module()) else { return params };
    let with = |experts| OptionalParams { naming: Naming { experts, ..params.naming }, ..params };
    let stem = |experts, param| {
        let name = locate(&with(experts), config, Param::Layer(layer, param), 1).tensor;
        name.trim_end_matches(".weight").to_owned()
    };
    let weights = |found: &Found, stem: &str| {
        WEIGHTS.iter().find_map(|end| Some((*end, found.get(&format!("{stem}{end}"))?.clone())))
    };
    let usual = params.naming.experts;
    let paired = ExpertTensors::Paired(module);
    let of_each = PROJECTIONS.map(|names| ExpertTensors::Separate(module, names)).into_iter().chain([paired]);
    let of_all = ["gate_up_proj", "up_proj"].map(|inputs| ExpertTensors::Stacked(module, [inputs, "down_proj"]));
    let own = matches!(usual, ExpertTensors::Separate(..) | ExpertTensors::Stacked(..)).then_some(usual);
    let inputs_of = |experts| Some((experts, weights(found, &stem(experts, P::ExpertUp(0)))?));
    let Some((experts, (end, inputs))) = own.into_iter().chain(of_each).chain(of_all).find_map(inputs_of) else {
        return params;
    };
    if !matches!(experts, ExpertTensors::Stacked(..)) {
        return with(experts);
    }
    // Either matrix may be square, and the last axis may be packed.
    let outputs = weights(found, &stem(experts, P::ExpertDown(0))).map(|(_, tensor)| tensor.shape).unwrap_or_default();
    let differs = |shape: &[usize], rows| matches!(*shape, [_, found, _] if found != rows);
    let is_transposed = differs(&inputs.shape, mixture.gating.inputs() * mixture.ffn)
        || differs(&outputs, mixture.latent.unwrap_or(config.hidden));
    let is_float = FLOATS.contains(&inputs.dtype);
    // Fingerprints count these as whole tensors.
    if is_transposed && is_float && end.is_empty() && experts == of_all[0] {
        return with(ExpertTensors::Transposed(module));
    }
    // The formats of integers have their own order of axes.
    let is_transposed = is_transposed && (is_float || matches!(inputs.dtype, Dtype::F8_E4M3 | Dtype::U8));
    for param in [P::ExpertUp, P::ExpertDown] {
        let of_expert = |expert| stem(paired, param(expert as u32));
        split(found, &stem(experts, param(0)), &Vec::from_iter((0..mixture.experts).map(of_expert)), is_transposed);
    }
    with(paired)
}

/// Replaces each tensor of the projection `stem` by one in each of the modules `to`.
fn split(found: &mut Found, stem: &str, to: &[String], is_transposed: bool) {
    let is_own = |name: &str| name.strip_prefix(stem).is_some_and(|end| end.is_empty() || end.starts_with(['.', '_']));
    for (name, whole) in Vec::from_iter(found.extract_if(|name, _| is_own(name))) {
        let part = match name[stem.len()..].trim_start_matches(['.', '_']) {
            "" => "weight".to_owned(),
            end @ ("scale" | "scale_inv") => format!("weight_{end}"),
            end => end.to_owned(),
        };
        let (mut shape, parts) = match *whole.shape.as_slice() {
            [first, ref rest @ ..] if first == to.len() => (rest.to_vec(), to.len()),
            [first, ref rest @ ..] if first > 0 && first.is_multiple_of(to.len()) => {
                ([&[first / to.len()], rest].concat(), to.len())
            }
            // All experts share it.
            _ => (whole.shape.clone(), 1),
        };
        // Scales per output feature are a column in either case.
        let is_transposed = is_transposed && matches!(shape[..], [_, columns] if columns > 1);
        if is_transposed {
            shape.reverse();
        }
        let len = whole.len / parts;
        for (expert, module) in to.iter().enumerate() {
            let start = whole.start + expert % parts * len;
            found.insert(
                format!("{module}.{part}"),
                TensorInfo { shape: shape.clone(), start, len, is_transposed, ..whole },
            );
        }
    }
}
