//! Validates each fast FP8 GEMM path at its first use, by comparing its result with a GEMM of the dequantized matrix.
//! The fast paths depend on the cuBLASLt version and on GPU-specific instructions, and wrong output is worse than slow
//! output.

use distkv_compute::device::{DeviceError, Result};

use super::linear::Linears;
use crate::CudaDevice;
use crate::buffer::Buffer;
use crate::driver::Stream;
use crate::driver::memory::Pinned;
use crate::element::Element;

/// A fast FP8 GEMM path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fp8Path {
    /// The GEMV chain, for few rows.
    Chain,
    /// cuBLASLt with FP8 activations and one scale per output feature.
    Codes,
    /// cuBLASLt with FP8 activations and block scales.
    Blocks,
}

/// The validation state of a fast FP8 GEMM path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Trial {
    /// Not used yet.
    #[default]
    Pending,
    Passed,
    /// The result was wrong or the call failed; a slower path is used instead.
    Failed,
}

/// Rows compared, and the relative error allowed. FP8 rounding alone causes about 1/40.
const ROWS: usize = 8;
const TOLERANCE: f64 = 0.1;

impl CudaDevice {
    /// The validation state of each fast FP8 path.
    pub fn trials(&mut self) -> [(Fp8Path, Trial); 3] {
        [Fp8Path::Chain, Fp8Path::Codes, Fp8Path::Blocks].map(|path| (path, self.linears.fp8().trial(path)))
    }
}

impl Linears {
    /// Runs `fast` and then `reference`, both of which write `out`, and disables `path` if the results differ. The
    /// caller has provisionally marked the path as passed.
    pub(crate) fn validate_fp8_path(
        &mut self,
        stream: &Stream,
        path: Fp8Path,
        (out, rows): (&Buffer, usize),
        fast: impl FnOnce(&mut Self) -> Result<()>,
        reference: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let count = rows.min(ROWS) * out.cols();
        let read = |linears: &mut Self| -> Result<Vec<f32>> {
            linears.flush(stream)?;
            let bytes = count * if out.is_f32() { 4 } else { 2 };
            // Allocating pinned memory may wait for all streams, so do it while none is blocked on a peer.
            let mut staging = stream.context().deferred_free().exclusive(|| Pinned::new(stream.context(), bytes))?;
            out.memory().download(stream, 0, &mut staging, 0..bytes)?;
            stream.synchronize()?;
            Ok(values(&staging.bytes()[..bytes], out.is_f32(), linears.element()))
        };
        let got = fast(self).and_then(|()| read(self));
        reference(self)?;
        let want = read(self)?;
        let verdict = got.and_then(|got| match relative_error(&got, &want) {
            apart if apart < TOLERANCE => Ok(()),
            apart => Err(DeviceError::System(format!("the FP8 GEMM's result has a relative error of {apart:.3}"))),
        });
        if let Err(error) = verdict {
            self.fp8().disable_path(path, &error);
        }
        Ok(())
    }
}

fn values(bytes: &[u8], is_f32: bool, element: Element) -> Vec<f32> {
    match is_f32 {
        true => bytes.as_chunks().0.iter().map(|bytes| f32::from_ne_bytes(*bytes)).collect(),
        false => bytes.as_chunks().0.iter().map(|bits| element.upcast(u16::from_ne_bytes(*bits))).collect(),
    }
}

/// ‖a − b‖ / ‖b‖; infinite if a value is not finite.
fn relative_error(a: &[f32], b: &[f32]) -> f64 {
    let square = |x: f32| f64::from(x) * f64::from(x);
    let difference: f64 = a.iter().zip(b).map(|(a, b)| square(a - b)).sum();
    let norm: f64 = b.iter().copied().map(square).sum();
    if difference.is_finite() { (difference / norm.max(1e-30)).sqrt() } else { f64::INFINITY }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nan_gives_an_infinite_error() {
        assert_eq!(relative_error(&[1.0, 2.0], &[1.0, 2.0]), 0.0);
        assert!((relative_error(&[1.1], &[1.0]) - 0.1).abs() < 1e-6);
        assert_eq!(relative_error(&[f32::NAN], &[1.0]), f64::INFINITY);
    }
}
