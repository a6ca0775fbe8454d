//! The compiled kernels, embedded at build time.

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
    /// Looks `kernel` up in the ptxas report. Probing the loaded module instead would cause driver errors, which
    /// debuggers report.
    pub fn find(&self, kernel: &str) -> Option<&'static str> {
        self.kernels().find(|known| *known == kernel)
    }

    /// The kernel names, each repeated once per compiled architecture.
    pub fn kernels(&self) -> impl Iterator<Item = &'static str> + use<> {
        let entries = self.report.split("Compiling entry function '").skip(1);
        entries.filter_map(|rest| rest.split('\'').next())
    }
}

include!(concat!(env!("OUT_DIR"), "/cuda_images.rs"));
