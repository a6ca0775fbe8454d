//! Pipeline parallelism: the layers of each stage.

use std::ops::Range;

use distkv_error::Problem;

use crate::config::ModelConfig;

/// The largest pipeline-parallel size that the model allows.
pub fn max_stages(config: &ModelConfig) -> usize {
    let may_lead = |layer: &usize| config.mixers[*layer].has_kv() && may_begin(config, *layer);
    if why_indivisible(config).is_some() { 1 } else { (0..=last_start(config)).filter(may_lead).count() }
}

/// Neither a selection nor latents pass from one stage to the next.
fn may_begin(config: &ModelConfig, layer: usize) -> bool {
    let sources = config.extras.latent_sources.get(layer..).unwrap_or_default();
    !config.mixers[layer].shares_selection() && sources.iter().all(|source| *source >= layer)
}

/// The last layer at which a stage may begin. A prediction head stays with the model's last layer, and an assistant also
/// with the layers whose KV it reads.
fn last_start(config: &ModelConfig) -> usize {
    let sources = (config.model_layers()..config.layers).map(|layer| config.layer_attention(layer).kv);
    sources.fold(config.model_layers() - 1, usize::min)
}

/// The error says why the model cannot have this many stages.
pub(super) fn check(config: &ModelConfig, stages: usize) -> Result<(), Problem> {
    match (stages, why_indivisible(config), max_stages(config)) {
        (0, ..) => Err("an instance needs at least one stage".into()),
        (2.., Some(reason), _) => Err(reason.into()),
        (_, _, max) if stages > max => {
            let needed = match config.index_shape() {
                Some(_) if config.extras.latent_sources.is_empty() => "an indexer",
                Some(_) => "an indexer whose layer and all later ones use no latents of earlier layers",
                None => "an attention layer",
            };
            Err(Problem(format!("each stage needs {needed}, and the model has {max}")))
        }
        _ => Ok(()),
    }
}

/// Only the residual stream passes from one stage to the next.
fn why_indivisible(config: &ModelConfig) -> Option<&'static str> {
    if config.extras.shared_kv > 0 {
        return Some("the model's last layers share the KV of earlier layers");
    }
    config.extras.token_inputs.map(|_| "the model has per-layer input embeddings")
}

/// Bytes per rank of the parts that stages are made of.
pub(super) struct StageWeights {
    pub layers: Vec<u64>,
    pub embedding: u64,
    pub head: u64,
}

/// Divides the layers so that the KV of the most tokens fits into the stages' `memory` alongside their weights. If
/// the weights cannot fit, the fullest stage is as empty as possible. The number of stages must have passed [`check`].
pub(super) fn balance(config: &ModelConfig, weights: &StageWeights, memory: &[u64]) -> Vec<Range<usize>> {
    let count = config.layers;
    let last_start = last_start(config);
    // Every layer counts, even if its size is unknown.
    let bytes = prefix_sums(weights.layers.iter().map(|&bytes| bytes.max(1)));
    let has_kv = |layer: usize| {
        config.mixers[layer].has_kv() && config.assistant_at(layer).is_none() && !config.shares_latents(layer)
    };
    let attending = prefix_sums((0..count).map(|layer| u64::from(has_kv(layer))));
    let memory: Vec<f64> = memory.iter().map(|&bytes| bytes.max(1) as f64).collect();
    // A stage's weight bytes and attention layers.
    let contents = |Range { start, end }: Range<usize>| {
        let ends = u64::from(start == 0) * weights.embedding + u64::from(end == count) * weights.head;
        let attention = attending[end] - attending[start];
        // A prediction head does not attend in the model's steps, so its stage needs another layer that does.
        let attends = attending[end.min(config.model_layers())] > attending[start];
        (attends && start <= last_start && may_begin(config, start))
            .then(|| ((bytes[end] - bytes[start] + ends) as f64, attention as f64))
    };
    let kv_load = |stage: usize, layers| {
        contents(layers)
            .and_then(|(bytes, attention)| (bytes < memory[stage]).then(|| attention / (memory[stage] - bytes)))
    };
    let weight_load = |stage: usize, layers| contents(layers).map(|(bytes, _)| bytes / memory[stage]);
    let ranges = minimize_load(count, &memory, kv_load).or_else(|| minimize_load(count, &memory, weight_load));
    ranges.expect("each stage can have an attention layer")
}

/// Minimizes the highest `load` of a stage, and makes the others as even as possible.
fn minimize_load(
    layers: usize,
    memory: &[f64],
    load: impl Fn(usize, Range<usize>) -> Option<f64>,
) -> Option<Vec<Range<usize>>> {
    let (highest, _) = cheapest(layers, memory.len(), &load, f64::max)?;
    // For a given total, this sum is smallest when all loads are equal.
    let spread =
        |stage, layers| load(stage, layers).filter(|load| *load <= highest).map(|load| load * load * memory[stage]);
    cheapest(layers, memory.len(), spread, |a, b| a + b).map(|(_, ranges)| ranges)
}

fn prefix_sums(values: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut sums = vec![0];
    values.for_each(|value| sums.push(sums[sums.len() - 1] + value));
    sums
}

/// The division of `layers` into `stages` ranges with the smallest combined cost. A range without a cost is not allowed.
fn cheapest(
    layers: usize,
    stages: usize,
    cost: impl Fn(usize, Range<usize>) -> Option<f64>,
    combine: impl Fn(f64, f64) -> f64,
) -> Option<(f64, Vec<Range<usize>>)> {
    // `best[s][n]`: the cost of the first `n` layers in `s` stages, and the first layer of the last of these.
    let mut best = vec![vec![None::<(f64, usize)>; layers + 1]; stages + 1];
    best[0][0] = Some((0.0, 0));
    for stage in 0..stages {
        for end in 1..=layers {
            let from = |start: usize| Some((combine(best[stage][start]?.0, cost(stage, start..end)?), start));
            best[stage + 1][end] = (0..end).filter_map(from).min_by(|a, b| a.0.total_cmp(&b.0));
        }
    }
    let mut ranges = vec![0..0; stages];
    let mut end = layers;
    for stage in (0..stages).rev() {
        ranges[stage] = best[stage + 1][end]?.1..end;
        end = ranges[stage].start;
    }
    Some((best[stages][layers]?.0, ranges))
}
