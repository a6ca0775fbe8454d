//! Configuration of a CUDA device.

use distkv_compute::device::cpu::Math;
use distkv_compute::device::{DeviceError, Result};
use distkv_kv::plan::SplitRule;

use super::attention::options::MIN_SHARED_BYTES;
use super::driver::{KernelCode, Properties};
use super::element::Element;
use super::features::Features;
use super::gemm::chain::FENCED_BELOW;

/// How a GPU overlaps lending and borrowing with its own steps.
#[derive(Clone, Copy, Debug, Default)]
pub struct LendingOptions {
    /// SMs that steps leave to debtors' attention while the pool lends rBlocks. Compute-bound steps leave half as many.
    pub reserved_sms: usize,
    /// A debtor sends KV layer by layer during a step, and a creditor stores KV in the background.
    pub overlap_transfers: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct CudaOptions {
    /// The GPU's index, from 0.
    pub ordinal: usize,
    /// Compute dtype of activations, weights and KV.
    pub element: Element,
    /// Maximum rows per step.
    pub max_rows: usize,
    /// Maximum sequences, and logit rows, per step.
    pub max_seqs: usize,
    /// Number of leading layers whose experts are stored in pinned host memory.
    pub host_experts: usize,
    /// With `Fast`, prefill and large decode batches quantize activations for FP8 GEMMs with FP8 weights. With `Exact`,
    /// activations stay in the compute dtype.
    pub math: Math,
    /// Makes a row's results bitwise independent of the rest of the batch: all rows use the prefill kernels, and there
    /// is no split-K.
    pub batch_invariant: bool,
    /// GEMV chains with fewer weight bytes than this pass activations between layers with a memory fence. Tests
    /// override it to cover both paths.
    pub fenced_below: u64,
    /// A step reads shared prefixes once only if that saves this many bytes per layer. Checks lower it.
    pub min_shared_bytes: usize,
    /// When attention splits its keys. Checks refine it.
    pub split_rule: SplitRule,
    pub lending: LendingOptions,
    /// The optional paths that the device may take.
    pub features: Features,
    /// The fewest rows per expert, on average, for [`Fp8ExpertGemm`](crate::Feature::Fp8ExpertGemm). Checks lower it.
    pub fp8_expert_rows: usize,
}

impl CudaOptions {
    /// The defaults: the basic features, exact math, all weights on the GPU.
    pub fn new(ordinal: usize, element: Element, max_rows: usize, max_seqs: usize) -> Self {
        Self {
            ordinal,
            element,
            max_rows,
            max_seqs,
            host_experts: 0,
            math: Math::Exact,
            batch_invariant: false,
            fenced_below: FENCED_BELOW,
            min_shared_bytes: MIN_SHARED_BYTES,
            split_rule: SplitRule::DEFAULT,
            lending: LendingOptions::default(),
            features: Features::BASIC,
            fp8_expert_rows: 16,
        }
    }

    /// Rejects options that `gpu` does not support with `code`.
    pub(super) fn check(&self, gpu: &Properties, code: KernelCode) -> Result<()> {
        let (major, minor) = gpu.capability;
        if self.batch_invariant && !code.is_hopper() {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: --batch-invariant needs compute capability 9.0 (H100, H200) and the sm_90a kernels; {} has \
                 {major}.{minor} and runs {code}, with cuBLASLt, whose results depend on the batch size",
                gpu.name
            )));
        }
        let reserved = self.lending.reserved_sms;
        let all = gpu.multiprocessors as usize;
        if reserved > all / 2 {
            return Err(DeviceError::Unsupported(format!(
                "CUDA: --reserve-sms {reserved} is more than half of the {all} SMs of {}",
                gpu.name
            )));
        }
        Ok(())
    }
}
