//! The compiled kernels, embedded at build time.

use std::collections::HashMap;
use std::sync::LazyLock;

/// The kernels of one source file in `cuda/`.
#[derive(Clone, Copy, Debug)]
pub struct Image {
    /// The source file's name.
    pub name: &'static str,
    /// A fatbin: machine code for several architectures, and PTX for newer ones.
    pub code: &'static [u8],
    /// The ptxas report on registers, shared memory and spills.
    pub report: &'static str,
}

impl Image {
    /// The kernel names, each repeated once per compiled architecture.
    pub fn kernels(&self) -> impl Iterator<Item = &'static str> + use<> {
        let entries = self.report.split("Compiling entry function '").skip(1);
        entries.filter_map(|rest| rest.split('\'').next())
    }
}

/// The index in [`IMAGES`] and the name of `kernel`, from the ptxas reports. Probing the loaded modules instead would cause
/// driver errors, which debuggers report.
pub fn find(kernel: &str) -> Option<(usize, &'static str)> {
    static INDEX: LazyLock<HashMap<&str, usize>> = LazyLock::new(|| {
        IMAGES.iter().enumerate().flat_map(|(index, image)| image.kernels().map(move |name| (name, index))).collect()
    });
    INDEX.get_key_value(kernel).map(|(name, index)| (*index, *name))
}

include!(concat!(env!("OUT_DIR"), "/cuda_images.rs"));
