//! Fast ways to multiply FP8 weights are tried before they are relied on: the first product of each is
//! computed from the widened matrix too. What comes out depends on a library and on instructions of one
//! GPU, and a wrong answer is worse than a slow one.

use super::linear::Linears;
use crate::device::cuda::CudaDevice;
use crate::device::cuda::buffer::Buffer;
use crate::device::cuda::driver::Stream;
use crate::device::cuda::driver::memory::Pinned;
use crate::device::cuda::element::Element;
use crate::device::{DeviceError, Result};

/// A way to multiply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Few rows, by the chain's kernel.
    Chain,
    /// Rows in FP8, by the matrix library, with a scale an output feature.
    Codes,
    /// The same with block scales.
    Blocks,
}

/// What came of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Trial {
    /// It was not taken yet.
    #[default]
    Due,
    /// It may be relied on.
    Held,
    /// It was off, or refused: another is taken.
    Failed,
}

/// Rows that are compared, and how far they may be apart: FP8 is some fortieth off.
const ROWS: usize = 8;
const APART: f64 = 0.1;

impl CudaDevice {
    /// What came of each fast way to multiply FP8 weights.
    pub fn trials(&mut self) -> [(Way, Trial); 3] {
        [Way::Chain, Way::Codes, Way::Blocks].map(|way| (way, self.linears.fp8().trial(way)))
    }
}

impl Linears {
    /// Tries a way, which is relied on meanwhile, with a product that is to be computed: `by` puts
    /// it into `out`, and then `plainly` does.
    pub(crate) fn try_way(
        &mut self,
        stream: &Stream,
        way: Way,
        (out, rows): (&Buffer, usize),
        by: impl FnOnce(&mut Self) -> Result<()>,
        plainly: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let count = rows.min(ROWS) * out.cols();
        let read = |linears: &mut Self| -> Result<Vec<f32>> {
            linears.flush(stream)?;
            let bytes = count * if out.is_single() { 4 } else { 2 };
            // The driver may wait for all streams.
            let mut staging = stream.context().quiet().alone(|| Pinned::new(stream.context(), bytes))?;
            out.memory().download(stream, 0, &mut staging, 0..bytes)?;
            stream.synchronize()?;
            Ok(values(&staging.bytes()[..bytes], out.is_single(), linears.element()))
        };
        let got = by(self).and_then(|()| read(self));
        plainly(self)?;
        let want = read(self)?;
        let held = got.and_then(|got| match distance(&got, &want) {
            apart if apart < APART => Ok(()),
            apart => Err(DeviceError::System(format!("the first product is {apart:.3} off"))),
        });
        if let Err(error) = held {
            self.fp8().refused(way, &error);
        }
        Ok(())
    }
}

fn values(bytes: &[u8], single: bool, element: Element) -> Vec<f32> {
    match single {
        true => bytes.as_chunks().0.iter().map(|bytes| f32::from_ne_bytes(*bytes)).collect(),
        false => bytes.as_chunks().0.iter().map(|bits| element.widen(u16::from_ne_bytes(*bits))).collect(),
    }
}

/// ‖a − b‖ / ‖b‖; infinite where a value is no number.
fn distance(a: &[f32], b: &[f32]) -> f64 {
    let square = |x: f32| f64::from(x) * f64::from(x);
    let difference: f64 = a.iter().zip(b).map(|(a, b)| square(a - b)).sum();
    let norm: f64 = b.iter().copied().map(square).sum();
    if difference.is_finite() { (difference / norm.max(1e-30)).sqrt() } else { f64::INFINITY }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_number_is_far_off() {
        assert_eq!(distance(&[1.0, 2.0], &[1.0, 2.0]), 0.0);
        assert!((distance(&[1.1], &[1.0]) - 0.1).abs() < 1e-6);
        assert_eq!(distance(&[f32::NAN], &[1.0]), f64::INFINITY);
    }
}
