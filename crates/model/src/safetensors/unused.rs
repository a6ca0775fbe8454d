//! The tensors of a checkpoint that no parameter takes.

use std::collections::HashMap;

use distkv_error::model::{ModelError, Result};

use super::{File, TensorInfo, names, scales};
use crate::config::ModelConfig;

/// Refuses those without which the model would compute something else: a bias that is not zero, a norm, a sink, a
/// scale or a layer.
pub(super) fn check(files: &[File<'_>], unused: &HashMap<String, TensorInfo>, config: &ModelConfig) -> Result<()> {
    for (name, tensor) in unused {
        let (file, bytes) = files[tensor.file];
        if names::is_beyond_last_layer(config, name) {
            let layers = config.stored_block(config.model_layers());
            return Err(ModelError::tensor(
                file,
                name,
                format!("the configuration has only {layers} layers (num_hidden_layers)"),
            ));
        }
        let is_zero = || bytes[tensor.start..][..tensor.len].iter().all(|byte| *byte == 0);
        let is_bias = name.ends_with(".bias") || name.ends_with("_bias");
        if if is_bias { !is_zero() } else { name.contains("norm") || name.ends_with(".sinks") } {
            return Err(ModelError::tensor(
                file,
                name,
                "the tensor is unexpected: the configured model has no such tensor",
            ));
        }
        scales::reject_unused(file, name, unused)?;
        tracing::debug!(file, tensor = name, "ignoring unused tensor");
    }
    let weights =
        Vec::from_iter(unused.keys().filter(|name| name.starts_with("model.layers.") && name.ends_with(".weight")));
    if let Some(first) = weights.iter().min() {
        tracing::warn!(
            count = weights.len(),
            ?first,
            "ignoring weights that the configured model does not have, as transformers does"
        );
    }
    Ok(())
}
