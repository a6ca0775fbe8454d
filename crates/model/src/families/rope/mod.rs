//! Reads the RoPE parameters. The formats describe scaling differently, so [`hf`] and [`gguf`] each parse it.

mod gguf;
pub(super) mod hf;

use distkv_compute::device::{QueryScaling, Rope};

use super::{MAX_DIM, Reader};
use crate::fields::ConfigFields;
use crate::rope::{self, RopeScaling};
use distkv_error::model::Result;
use distkv_support::json::show;

/// The RoPE of the full-attention layers.
pub struct Rotary {
    pub theta: f64,
    /// Rotated elements per head.
    pub dims: usize,
    pub scaling: RopeScaling,
}

impl<'a> Reader<'a> {
    /// The RoPE parameters of the full-attention layers.
    pub fn rope_fields(&self) -> Result<Option<ConfigFields<'a>>> {
        match self.fields.object("rope_scaling")? {
            _ if self.is_gguf() => Ok(Some(self.fields.clone())),
            Some(inner) => Ok(Some(inner)),
            None if self.family.rope_by_layer_type => self.rope_fields_of("full_attention"),
            None => self.fields.object("rope_parameters"),
        }
    }

    fn rope_fields_of(&self, layer_type: &str) -> Result<Option<ConfigFields<'a>>> {
        self.fields.object("rope_parameters")?.map_or(Ok(None), |all| all.object(layer_type))
    }

    /// RoPE on `dims` elements of each head.
    pub fn rotary(&self, dims: usize) -> Result<Rotary> {
        let inner = self.rope_fields()?;
        let dims = if self.is_gguf() { self.fields.count("rope.dimension_count", dims)?.unwrap_or(dims) } else { dims };
        let theta = match inner.as_ref().map_or(Ok(None), |inner| inner.positive("rope_theta"))? {
            Some(theta) => theta,
            None => self.positive("rope_theta", 10_000.0)?,
        };
        if theta <= 1.0 {
            return Err(self.fields.error("rope_theta", format!("expected a number above 1, found {theta}")));
        }
        let scaling = match self.gguf {
            Some(file) => gguf::scaling(self, file, dims)?,
            None => inner.map_or(Ok(RopeScaling::Default), |inner| hf::scaling(self, &inner))?,
        };
        if let RopeScaling::LongRope { long, short, .. } = &scaling
            && [long, short].iter().any(|factors| factors.len() != dims / 2)
        {
            let problem =
                format!("found {} long and {} short factors; expected {} each", long.len(), short.len(), dims / 2);
            return Err(self.fields.error("rope_scaling", problem));
        }
        Ok(Rotary { theta, dims, scaling })
    }

    /// The number of rotated elements of a head. Only a family with a default `partial_rotary_factor` has partial RoPE.
    pub fn rotary_dims(&self, head_dim: usize) -> Result<usize> {
        let default = self.family.default("partial_rotary_factor");
        let inner = self.rope_fields()?;
        if self.is_gguf() {
            return gguf::rotary_dims(self.fields, head_dim, default.is_some());
        }
        let mut fraction = default.unwrap_or(1.0);
        for fields in std::iter::once(self.fields).chain(&inner) {
            let Some(given) = fields.number("partial_rotary_factor")? else { continue };
            let dims = given * head_dim as f64;
            if given != 1.0 && default.is_none() {
                let problem = format!("the value is {given}, but partial RoPE is not supported for this model_type");
                return Err(fields.error("partial_rotary_factor", problem));
            }
            if !(2.0..=head_dim as f64).contains(&dims) || !(dims as usize).is_multiple_of(2) {
                let problem = format!("{given} x head_dim is not an even number from 2 to {head_dim}");
                return Err(fields.error("partial_rotary_factor", problem));
            }
            fraction = given;
        }
        Ok((fraction * head_dim as f64) as usize)
    }

    /// The RoPE of the sliding-window layers, to which `rope_scaling` does not apply.
    pub fn sliding_rope(&self, dims: usize, default_theta: f64) -> Result<Rope> {
        let inner = self.rope_fields_of("sliding_attention")?;
        let theta = match &inner {
            None if self.is_gguf() => self.fields.positive("rope.freq_base_swa")?,
            inner => inner.as_ref().map_or(Ok(None), |inner| inner.positive("rope_theta"))?,
        };
        let scaling = inner.map_or(Ok(RopeScaling::Default), |inner| hf::scaling(self, &inner))?;
        Ok(rope::resolve(theta.unwrap_or(default_theta), dims, &scaling, false))
    }

    /// The axis of each pair of interleaved multimodal RoPE, whose fields are [`MULTIMODAL_ROPE_FIELDS`]. The pairs take
    /// turns among time, height and width, until height and width have their sections, which are `default` if the file
    /// has none.
    pub fn rope_axes(&self, rope: &Rope, default: [u64; 2]) -> Result<Vec<u8>> {
        let name = if self.is_gguf() { "rope.dimension_sections" } else { "mrope_section" };
        let sections = match self.rope_fields()?.and_then(|fields| Some((fields.raw(name)?, fields))) {
            None => default,
            Some((list, fields)) => match [1, 2].map(|axis| list[axis].as_u64()) {
                [Some(height), Some(width)] => [height, width],
                _ => return Err(fields.error(name, format!("expected three integers, found {}", show(list)))),
            },
        };
        let axis = |pair: usize| match pair % 3 {
            axis @ 1.. if (pair as u64) / 3 < sections[axis - 1] => axis as u8,
            _ => 0,
        };
        Ok((0..rope.inv_freq.len()).map(axis).collect())
    }

    /// Llama 4's query scaling, whose fields are [`QUERY_SCALING_FIELDS`]. `gguf_beta` applies to a GGUF file without
    /// the key; 0 turns the scaling off.
    pub fn query_scaling(&self, gguf_beta: f64) -> Result<Option<QueryScaling>> {
        if self.is_gguf() {
            return gguf::query_scaling(self, gguf_beta);
        }
        let rope = self.fields.required("rope_parameters", self.rope_fields()?)?;
        if rope.number("llama_4_scaling_beta")? == Some(0.0) {
            return Ok(None);
        }
        let beta = rope.required("llama_4_scaling_beta", rope.positive("llama_4_scaling_beta")?)? as f32;
        let interval = rope.count("original_max_position_embeddings", MAX_DIM)?;
        let interval = rope.required("original_max_position_embeddings", interval)? as u32;
        Ok(Some(QueryScaling { beta, interval, replaces_rope: false }))
    }
}

pub const MULTIMODAL_ROPE_FIELDS: &[&str] = &["mrope_section", "mrope_interleaved"];
pub const QUERY_SCALING_FIELDS: &[&str] = &["llama_4_scaling_beta", "max_position_embeddings"];
