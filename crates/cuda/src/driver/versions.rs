//! Checks that the GPU, the driver, cuBLASLt and the compiler of the kernels fit together, and says what is needed if
//! they do not. Machine code and cuBLASLt run on any driver of their major CUDA version or a later one; PTX needs a
//! driver at least as new as its compiler.

use std::fmt;

use cudarc::driver::result::DriverError;
use cudarc::driver::sys::cudaError_enum as Code;
use distkv_compute::device::{DeviceError, Result};

use super::images::{NVCC, TARGETS};
use super::{Properties, failed};

/// A CUDA version in the driver's encoding: 12.4 is 12040.
#[derive(Clone, Copy, Debug)]
pub struct CudaVersion(pub u32);

impl CudaVersion {
    fn major(self) -> u32 {
        self.0 / 1000
    }
}

impl fmt::Display for CudaVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major(), self.0 % 1000 / 10)
    }
}

/// The oldest supported major version of the driver and of cuBLASLt.
const OLDEST_MAJOR: u32 = 12;

/// Names the drivers for a major CUDA version.
fn drivers_for(major: u32) -> String {
    let branch = match major {
        12 => " (525 or newer)",
        13 => " (580 or newer)",
        _ => "",
    };
    format!("a driver for CUDA {major}{branch}")
}

/// Names the drivers that this build runs on.
pub(super) fn needed_driver() -> String {
    drivers_for(CudaVersion(NVCC).major().max(OLDEST_MAJOR))
}

/// Rejects a GPU or a driver that is too old for the embedded kernels.
pub(super) fn check_gpu(gpu: &Properties) -> Result<()> {
    let (major, minor) = gpu.capability;
    let driver = CudaVersion(gpu.driver);
    let nvcc = CudaVersion(NVCC);
    if major < 8 {
        return Err(DeviceError::Unsupported(format!(
            "CUDA: {} has compute capability {major}.{minor}; the kernels need 8.0 (A100) or newer",
            gpu.name
        )));
    }
    if driver.major() < nvcc.major() {
        let rebuild = match driver.major() {
            OLDEST_MAJOR.. => format!(", or rebuild with nvcc {} (DISTKV_NVCC)", driver.major()),
            _ => String::new(),
        };
        return Err(DeviceError::Unsupported(format!(
            "CUDA: the driver (CUDA {driver}) is too old for kernels built with nvcc {nvcc}; install {}{rebuild}",
            needed_driver()
        )));
    }
    Ok(())
}

/// Converts the driver's refusal to load `what`, an image or a kernel.
pub(super) fn load_failed(what: &str, gpu: &Properties, error: DriverError) -> DeviceError {
    let (major, minor) = gpu.capability;
    let driver = CudaVersion(gpu.driver);
    let nvcc = CudaVersion(NVCC);
    let name = format!("{} (compute capability {major}.{minor})", gpu.name);
    DeviceError::Unsupported(match error.0 {
        Code::CUDA_ERROR_NO_BINARY_FOR_GPU => format!(
            "CUDA: this program has no kernels that the driver accepts for {name}: it was built for {TARGETS}; \
             rebuild without DISTKV_CUDA_TARGETS and with --release"
        ),
        Code::CUDA_ERROR_UNSUPPORTED_PTX_VERSION => format!(
            "CUDA: {name} runs the kernels as PTX, and the driver (CUDA {driver}) is too old for PTX from nvcc {nvcc}; \
             install a driver for CUDA {nvcc}, or rebuild with nvcc {driver} (DISTKV_NVCC)"
        ),
        _ => return failed(&format!("loading {what} (built with nvcc {nvcc}; driver for CUDA {driver})"), error),
    })
}

/// Rejects a cuBLASLt of major version `library` that is too old, or too new for the driver. The error continues a
/// sentence that begins with the library's name.
pub(super) fn check_cublaslt(library: u32, driver: Option<CudaVersion>) -> std::result::Result<(), String> {
    match driver {
        _ if library < OLDEST_MAJOR => {
            Err(format!("is too old: it is from CUDA {library}, not {OLDEST_MAJOR} or newer"))
        }
        Some(driver) if driver.major() < library => {
            Err(format!("needs {}, and the driver is for CUDA {driver}", drivers_for(library)))
        }
        Some(_) | None => Ok(()),
    }
}
