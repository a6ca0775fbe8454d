//! What is special about the tensors of hashed n-gram embeddings.

use std::borrow::Cow;
use std::collections::HashMap;

use super::names::NGRAM_TABLE;
use super::{File, TensorInfo};
use crate::config::ModelConfig;
use crate::weights::{LayerParam, Param};
use distkv_error::model::{ModelError, Result};

/// The name that the FP8 scale of `param` is derived from. All shards of a table have one scale.
pub(super) fn scaled_name(param: Param, name: &str) -> Cow<'_, str> {
    match param {
        Param::Layer(layer, LayerParam::NgramShard(_)) => format!("model.layers.{layer}.{NGRAM_TABLE}.weight").into(),
        _ => name.into(),
    }
}

/// A hash follows from the configuration, but a checkpoint may also store its constants. Fails if they differ.
pub(super) fn check_hashes(
    files: &[File<'_>],
    found: &HashMap<String, TensorInfo>,
    config: &ModelConfig,
) -> Result<()> {
    for (layer, hash) in (0..config.layers).filter_map(|layer| Some((layer, &config.ngrams(layer)?.hash))) {
        let head_rows = Vec::from_iter(hash.head_rows.iter().map(|&rows| u64::from(rows)));
        for (constant, expected) in [("layer_multipliers", &hash.multipliers), ("ngram_heads_vocab_sizes", &head_rows)]
        {
            let name = format!("model.layers.{layer}.ple.ple_embedding.{constant}");
            let Some(tensor) = found.get(&name) else { continue };
            let (file, bytes) = files[tensor.file];
            if !bytes[tensor.start..][..tensor.len].iter().copied().eq(expected.iter().flat_map(|it| it.to_le_bytes()))
            {
                let problem = format!("the configuration gives other values, {expected:?}; check its `seed`");
                return Err(ModelError::tensor(file, name, problem));
            }
        }
    }
    Ok(())
}
