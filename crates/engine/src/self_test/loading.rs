//! Loads a matrix that is larger than the loader's staging buffers, which the miniatures are not.

use anyhow::{Result, ensure};
use distkv_compute::device::PositionEncoding;
use distkv_compute::device::prelude::*;
use distkv_compute::device::tensor::{DType, RawTensor};
use distkv_cuda::Features;
use half::bf16;

use super::Rig;
use super::step::{BLOCK_TOKENS, Step};

const COLS: usize = 4096;
/// The sums of the rows count from 1 to this. It divides no power of two, so a stale piece of a buffer has other sums.
const PERIOD: usize = 7;
/// 280 MiB.
const ROWS: usize = 5120 * PERIOD;
const ROWS_IF_SLOW: usize = 16 * PERIOD;

pub fn check(rig: &Rig) -> Result<()> {
    let rows = if rig.is_slow() { ROWS_IF_SLOW } else { ROWS };
    let row = |sum: usize| bf16::from_f32(sum as f32 / COLS as f32).to_le_bytes().repeat(COLS);
    let bytes = (1..=PERIOD).flat_map(row).collect::<Vec<_>>().repeat(rows / PERIOD);
    let mut device = rig.gpu.sibling(rig.options(Features::NONE, 1))?;
    let tensor = RawTensor { dtype: DType::Bf16, rows, cols: COLS, bytes: &bytes, stored: None, scales: None };
    let matrix = device.load_matrix(&[tensor])?;
    device.finish_loading()?;
    let pool = device.pool(rig.subject.rank_config.kv_shape(BLOCK_TOKENS, rig.subject.kv_dtype), 1)?;
    let mut ones = device.buffer(1, COLS)?;
    let mut out = device.buffer_f32(1, rows)?;
    let mut sums = vec![0.0; rows];
    device.upload(&mut ones, &[1.0; COLS])?;
    device.begin_step(&PositionEncoding::default(), &Step::new(&[vec![0]], &[(0, 0..1)], true).input(), &pool, &[])?;
    device.linear(&ones, 1, &matrix, None, &mut out);
    device.end_step()?;
    device.download(&out, 1, &mut sums)?;
    let correct = sums.iter().enumerate().filter(|&(row, sum)| (sum - (1 + row % PERIOD) as f32).abs() < 0.1).count();
    ensure!(
        correct == rows || rig.is_rehearsal,
        "{} of the {rows} rows of a matrix are wrong after loading it",
        rows - correct
    );
    Ok(())
}
