//! LoRA adapters: low-rank updates of linear layers, chosen row by row.
//!
//! A device has a fixed number of *slots*, each of which holds one adapter, and a step names the slot of each row. A
//! *site* is a linear layer that adapters may update. Its weights may stack several of the checkpoint's matrices, such as
//! Q, K and V, and each of these *parts* has an update of its own.

use std::ops::Range;

use distkv_kv::step::NO_ADAPTER;
use half::f16;
use serde::{Deserialize, Serialize};

use super::{DeviceError, Result, Storage};

/// The highest rank that a node can be configured for.
pub const MAX_RANK: usize = 512;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdapterLimits {
    /// The most adapters in one step.
    pub slots: usize,
    pub rank: usize,
    /// The limit for routed experts, which may be 0.
    pub expert_rank: usize,
}

impl AdapterLimits {
    pub fn rank_of(self, site: &SiteShape) -> usize {
        if site.is_expert { self.expert_rank } else { self.rank }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteShape {
    pub inputs: usize,
    /// The output columns of each part.
    pub parts: Vec<Range<usize>>,
    /// The site belongs to a [routed expert](super::experts::Experts::first_site).
    pub is_expert: bool,
}

/// The update `Σⱼ scales[j] · b[j] · a[j]ᵀ` of a matrix `[outputs, inputs]`.
///
/// Each vector is normalized before it is rounded to f16, so small values keep their precision. Decoding reads every
/// adapter of the batch once per step, which makes f32 twice as slow.
#[derive(Clone, Debug, PartialEq)]
pub struct LowRank {
    /// `[rank]`, not empty.
    pub scales: Vec<f32>,
    /// `[rank, inputs]`.
    pub a: Vec<f16>,
    /// `[rank, outputs]`.
    pub b: Vec<f16>,
}

impl LowRank {
    /// `a` is `[rank, inputs]` and `b` is `[rank, outputs]`.
    pub fn new(rank: usize, a: &[f32], b: &[f32], scale: f32) -> Self {
        let mut scales = vec![scale; rank];
        let [a, b] = [a, b].map(|vectors| {
            let mut rounded = Vec::with_capacity(vectors.len());
            for (vector, scale) in vectors.chunks_exact(vectors.len() / rank).zip(&mut scales) {
                // A power of two changes no mantissa, so bf16 and f16 values stay exact.
                let largest = vector.iter().fold(f32::MIN_POSITIVE, |largest, x| largest.max(x.abs()));
                let unit = f32::from_bits(largest.to_bits() & f32::INFINITY.to_bits());
                rounded.extend(vector.iter().map(|x| f16::from_f32(x / unit)));
                *scale *= unit;
            }
            rounded
        });
        Self { scales, a, b }
    }

    pub fn rank(&self) -> usize {
        self.scales.len()
    }

    pub fn inputs(&self) -> usize {
        self.a.len() / self.rank()
    }

    pub fn outputs(&self) -> usize {
        self.b.len() / self.rank()
    }
}

/// An adapter's update of one part of a site.
#[derive(Clone, Debug)]
pub struct SiteUpdate {
    pub site: usize,
    pub part: usize,
    pub factors: LowRank,
}

impl SiteUpdate {
    /// Returns the output columns of the update.
    pub fn check(&self, sites: &[SiteShape], limits: AdapterLimits) -> Result<Range<usize>> {
        let Self { site, part, factors } = self;
        let fits = |site: &SiteShape| {
            let columns = site.parts.get(*part)?;
            let rank = factors.rank();
            let lens = (factors.a.len(), factors.b.len());
            let is_shaped = lens == (rank * site.inputs, rank * columns.len());
            (is_shaped && (1..=limits.rank_of(site)).contains(&rank)).then(|| columns.clone())
        };
        sites.get(*site).and_then(fits).ok_or_else(|| DeviceError::Unsupported("an adapter of this shape".into()))
    }
}

/// Validates the [slots](distkv_kv::step::StepInput::adapters) of a step with `rows` rows.
pub fn check_step(adapters: &[u32], rows: usize, slots: usize) -> Result<()> {
    let is_slot = |slot: &u32| *slot == NO_ADAPTER || (*slot as usize) < slots;
    match [0, rows].contains(&adapters.len()) && adapters.iter().all(is_slot) {
        true => Ok(()),
        false => Err(DeviceError::Unsupported(format!("invalid step: its adapters do not match {slots} slots"))),
    }
}

pub trait AdapterKernels: Storage {
    /// Creates empty slots. A GPU allocates all their memory now.
    fn reserve_adapters(&mut self, sites: Vec<SiteShape>, limits: AdapterLimits) -> Result<()>;

    /// Replaces the contents of `slot`. Steps that have begun are not affected.
    fn load_adapter(&mut self, slot: usize, updates: Vec<SiteUpdate>) -> Result<()>;

    /// True if the current step has adapters. Its linear layers must then not be fused with what follows them.
    fn has_adapters(&self) -> bool;

    /// `out[r] += x[r] · ΔWᵀ`, where ΔW is the update of `site` by the adapter of row `r`. The result of a row does not
    /// depend on the other rows. Call it only if the step [has adapters](Self::has_adapters). After
    /// [`gather`](super::LayerKernels::gather), the rows are the gathered ones.
    fn add_low_rank(&mut self, site: usize, x: &Self::Buffer, rows: usize, out: &mut Self::Buffer);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiny_huge_and_zero_vectors_keep_their_values() {
        let a = [3e-9, -1e-9, 2e6, 5e5, 1.0, 2.0];
        let b = [1e-7, 4e-7, 0.25, -0.5, 0.0, 0.0];
        let factors = LowRank::new(3, &a, &b, 2.0);
        for (rank, input, output) in (0..12).map(|index| (index / 4, index / 2 % 2, index % 2)) {
            let input = 2 * rank + input;
            let output = 2 * rank + output;
            let found = factors.scales[rank] * factors.a[input].to_f32() * factors.b[output].to_f32();
            let exact = 2.0 * a[input] * b[output];
            assert!((found - exact).abs() <= exact.abs() / 1000.0, "{found} is not {exact}");
        }
    }
}
