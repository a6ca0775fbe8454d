//! Phi-3 and Phi-4.

use super::*;

pub const PHI3: Architecture = Architecture {
    family: Family::Phi3,
    partial_rope: true,
    naming: Naming::FUSED_GATE_UP,
    describe: |metadata| {
        let mut config = metadata.llama()?;
        if let Some(window) = metadata.window()? {
            config.model.windows = vec![Some(window); config.model.layers];
        }
        Ok(config)
    },
    ..LLAMA
};
