//! Large-batch GEMMs with 16-bit weights.

use distkv_compute::device::cpu::Math;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_cuda::Element;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use crate::Settings;
use crate::gemm::GemmCheck;
use crate::kernels::noise;

/// Rows, input features and output features. `--models` leaves out the large shapes, which fill a whole GPU.
const SMALL: [(usize, usize, usize); 4] = [(33, 72, 48), (40, 1536, 64), (130, 200, 272), (70, 64, 50)];
const LARGE: [(usize, usize, usize); 9] = [
    (24, 4096, 4096),
    (64, 2048, 4096),
    (100, 4096, 2880),
    (256, 4096, 4096),
    (128, 512, 6144),
    (200, 576, 28672),
    (64, 256, 128_256),
    (500, 1096, 6144),
    (1000, 320, 9728),
];

/// Every epilogue, over many tile shapes.
pub fn dense(settings: &Settings) -> Result<String, String> {
    let mut random = ChaCha8Rng::seed_from_u64(41);
    let shapes = [&SMALL[..], if settings.is_short() { &[] } else { &LARGE }].concat();
    let mut worst = 0f64;
    for element in [Element::Bf16, Element::F16] {
        let mut check = GemmCheck::new(settings, element, Math::Exact, (32, 1e-5))?;
        for &(rows, cols, outs) in &shapes {
            let values = noise(&mut random, outs * cols, 2.0 / (cols as f32).sqrt());
            let bytes = bytemuck::cast_slice(&values);
            let raw = RawTensor { dtype: DType::F32, rows: outs, cols, bytes, stored: None, scales: None };
            check.case(&mut random, rows, &[raw], &values, &format!("{outs} out"))?;
        }
        worst = worst.max(check.worst.1);
    }
    Ok(format!("{} GEMMs, 16-bit output within {worst:.1e}", 2 * shapes.len()))
}
