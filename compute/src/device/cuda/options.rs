//! How to make a CUDA device.

use super::driver::Properties;
use super::element::Element;
use super::gemm::chain::FENCED_BELOW;
use crate::device::cpu::Math;
use crate::device::{DeviceError, Result};

/// How to make a CUDA device.
#[derive(Clone, Copy, Debug)]
pub struct CudaOptions {
    /// Which GPU, from 0 on.
    pub ordinal: usize,
    /// Type of activations, weights and KV.
    pub element: Element,
    /// Most rows of a step.
    pub max_rows: usize,
    /// Most sequences, and rows of logits, of a step.
    pub max_seqs: usize,
    /// Record decode steps and replay them. Off for comparisons.
    pub graphs: bool,
    /// Layers of the model, from the first on, whose experts lie in the host's memory.
    pub host_experts: usize,
    /// Whether rows of prompts, and of many answers at once, are multiplied in FP8 where the weights
    /// are: `Exact` leaves them in the working precision.
    pub math: Math,
    /// A row's results do not depend on the other rows of its step, to the last bit: all rows take the kernels
    /// of prompts, and no sum is split.
    pub batch_invariant: bool,
    /// Launches of linear layers with fewer bytes of weights hand rows on behind a
    /// fence: for comparisons.
    pub fenced_below: u64,
}

impl CudaOptions {
    /// For steps of so many rows and sequences: recorded, exact, with all weights on the GPU.
    pub fn new(ordinal: usize, element: Element, max_rows: usize, max_seqs: usize) -> Self {
        Self {
            ordinal,
            element,
            max_rows,
            max_seqs,
            graphs: true,
            host_experts: 0,
            math: Math::Exact,
            batch_invariant: false,
            fenced_below: FENCED_BELOW,
        }
    }

    /// Refuses what such a GPU cannot do.
    pub(super) fn check(&self, gpu: &Properties) -> Result<()> {
        let (major, minor) = gpu.capability;
        if self.batch_invariant && gpu.capability != (9, 0) {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: --batch-invariant needs compute capability 9.0 (H100, H200); on {}, which has {major}.{minor}, \
                 cuBLASLt multiplies, whose sums depend on the number of rows",
                gpu.name
            )));
        }
        Ok(())
    }
}
