//! Finds out from a checkpoint's tensors how it arranges the experts of a layer. A family only says what is usual for it.

use std::collections::HashMap;

use super::{TensorInfo, locate};
use crate::config::ModelConfig;
use crate::naming::{ExpertTensors, Naming};
use crate::params::OptionalParams;
use crate::weights::{LayerParam as P, Param};

/// The gate, up and down projections of a separate expert.
const PROJECTIONS: [[&str; 3]; 2] = [["gate_proj", "up_proj", "down_proj"], ["w1", "w3", "w2"]];
/// What quantized checkpoints may have in place of a `weight`.
const PACKED: [&str; 2] = ["qweight", "weight_packed"];

/// `params` with the arrangement of the experts of `layer`. It stays the family's if the checkpoint has no other.
pub(super) fn detect(
    params: OptionalParams,
    found: &HashMap<String, TensorInfo>,
    config: &ModelConfig,
    layer: usize,
) -> OptionalParams {
    let with = |experts| OptionalParams { naming: Naming { experts, ..params.naming }, ..params };
    let find = |experts, param| {
        let name = locate(&with(experts), config, Param::Layer(layer, param), 1).tensor;
        let packed = |suffix| found.get(&format!("{}{suffix}", name.strip_suffix("weight")?));
        found.get(&name).or_else(|| PACKED.into_iter().find_map(packed))
    };
    let (Some(mixture), Some(module)) = (config.experts(layer), params.naming.experts.module()) else { return params };
    let usual = params.naming.experts;
    let separate = PROJECTIONS.map(|names| ExpertTensors::Separate(module, names));
    // This is how transformers holds the experts of every family.
    let inputs = if mixture.gating.has_gate() { "gate_up_proj" } else { "up_proj" };
    let stacked = ExpertTensors::Stacked(module, [inputs, "down_proj"]);
    let mut candidates = [usual].into_iter().chain(separate).chain([stacked]);
    let experts = candidates.find(|experts| find(*experts, P::ExpertDown(0)).is_some()).unwrap_or(usual);
    // Either matrix may be square.
    let width = mixture.latent.unwrap_or(config.hidden);
    let differs =
        |param, axis: usize| find(stacked, param).and_then(|it| it.shape.get(axis)).is_some_and(|n| *n != width);
    let is_transposed = experts == stacked && (differs(P::ExpertDown(0), 1) || differs(P::ExpertUp(0), 2));
    with(if is_transposed { ExpertTensors::Transposed(module) } else { experts })
}
