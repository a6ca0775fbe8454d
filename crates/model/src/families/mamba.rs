//! Reads the fields of Mamba-2 layers.

use distkv_compute::device::{DeltaShape, UpdateRule};

use super::*;
use distkv_support::json::show;

/// The parts of the input projection.
pub(crate) const MAMBA_INPUTS: &[P] = &[P::DeltaZ, P::MambaX, P::MambaB, P::MambaC, P::DeltaA];
/// An entry of [`Naming::fused`].
pub(super) const FUSED_INPUTS: (&str, &[P]) = ("linear_attn.in_proj.weight", MAMBA_INPUTS);

/// A family's names for the sizes of a layer.
pub(super) struct MambaFields {
    pub heads: &'static str,
    pub groups: &'static str,
    pub state: &'static str,
    pub taps: &'static str,
    pub conv_bias: &'static str,
}

impl Reader<'_> {
    /// Makes Mamba-2 layers of those that are `recurrent`. `head_dim` applies to `config.json`.
    pub(super) fn add_mamba_layers(
        &self,
        config: &mut ParsedConfig,
        recurrent: &[bool],
        names: &MambaFields,
        head_dim: impl FnOnce(usize) -> Result<usize>,
    ) -> Result<()> {
        self.require("mamba_proj_bias", false)?;
        self.reject_time_step_limit()?;
        let heads = self.count(names.heads, MAX_HEAD_DIM)?;
        let groups = self.count(names.groups, MAX_HEAD_DIM)?;
        if !heads.is_multiple_of(groups) {
            let problem = format!("{groups} does not divide {} ({heads})", self.fields.name(names.heads));
            return Err(self.fields.error(names.groups, problem));
        }
        let shape = DeltaShape {
            rule: UpdateRule::Mamba2,
            key_heads: groups,
            value_heads: heads,
            key_dim: self.count(names.state, DeltaShape::MAX_DIM)?,
            value_dim: if self.is_gguf() { self.gguf_value_dim(heads)? } else { head_dim(heads)? },
            taps: self.count(names.taps, DeltaShape::MAX_TAPS)?,
            tiled_heads: false,
        };
        for (mixer, _) in config.model.mixers.iter_mut().zip(recurrent).filter(|(_, is_recurrent)| **is_recurrent) {
            *mixer = Mixer::Recurrent(shape);
        }
        let mut blocks = 0..config.model.stored_block(config.model.layers);
        config.params.conv_bias =
            self.flag(names.conv_bias)? || blocks.any(|block| self.has_tensor(block, "ssm_conv1d.bias"));
        config.params.delta_rates = self.is_gguf();
        Ok(())
    }

    /// The size of each of a recurrent layer's `heads` value heads.
    pub(super) fn gguf_value_dim(&self, heads: usize) -> Result<usize> {
        let width = self.count("ssm.inner_size", heads * DeltaShape::MAX_DIM)?;
        if !width.is_multiple_of(heads) {
            let problem = format!("{width} is not a multiple of ssm.time_step_rank ({heads})");
            return Err(self.fields.error("ssm.inner_size", problem));
        }
        Ok(width / heads)
    }

    /// Reads a GGUF key whose value is 0 for the blocks that lack something, and equal for the others. Returns that value,
    /// and which blocks have it.
    pub(super) fn gguf_by_block(&self, key: &str) -> Result<(u64, Vec<bool>)> {
        let value = self.fields.required(key, self.fields.raw(key))?;
        let blocks = self.layers()?;
        let by_block = |block: usize| if value.is_array() { value.get(block)?.as_u64() } else { value.as_u64() };
        let values: Option<Vec<_>> = (0..blocks).map(by_block).collect();
        let largest = values.iter().flatten().copied().max().unwrap_or(0);
        match values.filter(|values| values.iter().all(|value| [0, largest].contains(value))) {
            Some(values) => Ok((largest, values.iter().map(|&value| value > 0).collect())),
            None => {
                Err(self.fields.error(key, format!("expected 0 or one other size per block, found {}", show(value))))
            }
        }
    }

    fn reject_time_step_limit(&self) -> Result<()> {
        let Some(limit) = self.fields.raw("time_step_limit") else { return Ok(()) };
        // Python writes a bare word, which is read as a string, and transformers an object.
        let is_infinite = |value: &Value| {
            let exceeds_f32 = value.as_f64().is_some_and(|limit| limit > f32::MAX.into());
            exceeds_f32 || value.is_null() || value == "Infinity" || value["__float__"] == "Infinity"
        };
        match limit[0].as_f64() == Some(0.0) && is_infinite(&limit[1]) {
            true => Ok(()),
            false => Err(self
                .fields
                .error("time_step_limit", format!("{} is not supported; expected no limit", show(limit)))),
        }
    }
}
