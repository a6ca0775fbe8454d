//! Which of a fatbin's targets the driver loaded, and the features that follow from it.
//!
//! A GPU's compute capability does not tell: a B200 has clusters, but it runs compute_80 PTX, which cannot use them. So
//! does an H200 with `CUDA_FORCE_PTX_JIT=1`, or in a build without `sm_90a`.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Once;

use cudarc::driver::sys::CUfunction_attribute as Attribute;
use distkv_compute::device::{DeviceError, Result};

use super::images::{IMAGES, Image, WITHOUT_KERNELS};
use super::{Context, Module, Properties, versions};

/// The variant of the kernels that a GPU runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KernelCode {
    Sm80,
    Sm90a,
    /// compute_80 PTX, compiled by the driver.
    Ptx,
}

impl KernelCode {
    /// Loads one image to find out.
    pub fn probe(context: &Context) -> Result<Self> {
        Ok(load(context, 1)?.1)
    }

    /// The kernels that use TMA and wgmma are present; other code has only their entry points.
    pub fn is_hopper(self) -> bool {
        self == Self::Sm90a
    }

    /// Other code takes every thread block for rank 0 of its own cluster.
    pub fn has_clusters(self) -> bool {
        self.is_hopper()
    }

    /// Programmatic dependent launch. Other code does not wait for the previous kernel.
    pub fn has_pdl(self) -> bool {
        self.is_hopper()
    }
}

impl fmt::Display for KernelCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Sm80 => "machine code for compute capability 8.0",
            Self::Sm90a => "machine code for Hopper",
            Self::Ptx => "PTX, compiled when the program starts",
        })
    }
}

/// Loads the first `count` of [`IMAGES`]. All have the same targets, so the driver picks the same code from each.
pub(super) fn load(context: &Context, count: usize) -> Result<(Vec<Module>, KernelCode)> {
    let Some(first_kernel) = IMAGES.first().and_then(|image| image.kernels().next()) else {
        return Err(DeviceError::Unsupported(format!("CUDA: this program has no CUDA kernels: {WITHOUT_KERNELS}")));
    };
    versions::check_gpu(context.properties())?;
    let load = |image: &Image| {
        let kernels: BTreeSet<_> = image.kernels().collect();
        Module::load(context, image.name, image.code, kernels.into_iter())
    };
    let modules: Vec<_> =
        context.deferred_free().exclusive(|| IMAGES[..count].iter().map(load).collect::<Result<_>>())?;
    let function = modules[0].function(first_kernel, 0)?;
    // The virtual architecture that the source was compiled for, and the real one of the machine code.
    let source = function.attribute(Attribute::CU_FUNC_ATTRIBUTE_PTX_VERSION)?;
    let binary = function.attribute(Attribute::CU_FUNC_ATTRIBUTE_BINARY_VERSION)?;
    let code = match (source, binary) {
        (90.., _) => KernelCode::Sm90a,
        (_, 80) => KernelCode::Sm80,
        _ => KernelCode::Ptx,
    };
    let Properties { name, capability: (major, _), .. } = context.properties();
    if *major > 9 {
        static SAID: Once = Once::new();
        SAID.call_once(|| {
            tracing::warn!("{name} is newer than Hopper, and runs generic kernels that are not tuned for it")
        });
    }
    Ok((modules, code))
}
