//! The kernel that puts the logits of tensor-parallel ranks side by side. A rank's own steps reach it only with NCCL.

use anyhow::{Result, ensure};
use distkv_compute::device::PositionEncoding;
use distkv_compute::device::prelude::*;
use distkv_cuda::{Features, Part};

use super::Rig;
use super::step::{BLOCK_TOKENS, Step};

const ROWS: usize = 3;
/// The columns of two ranks.
const WIDTHS: [usize; 2] = [1056, 1000];

pub fn check(rig: &Rig) -> Result<()> {
    let mut device = rig.gpu.sibling(rig.options(Features::NONE, ROWS))?;
    let cols = WIDTHS[0] + WIDTHS[1];
    let pool = device.pool(rig.subject.rank_config.kv_shape(BLOCK_TOKENS, rig.subject.kv_dtype), 1)?;
    let mut parts = device.buffer_f32(ROWS, 2 * WIDTHS[0])?;
    let all = device.buffer_f32(ROWS, cols)?;
    let values: Vec<f32> = (0..ROWS * 2 * WIDTHS[0]).map(|index| index as f32).collect();
    device.upload(&mut parts, &values)?;
    let step = Step::new(&[vec![0; ROWS]], &[(0, 0..ROWS)], true);
    device.begin_step(&PositionEncoding::default(), &step.input(), &pool, &[])?;
    let start = |rank: usize| rank * ROWS * WIDTHS[0];
    for (rank, cols) in WIDTHS.into_iter().enumerate() {
        device.place_slice(
            Part { buffer: &parts, start: start(rank), cols },
            ROWS,
            rank * WIDTHS[0],
            Part::whole(&all),
        );
    }
    device.end_step()?;
    let mut found = vec![0.0; ROWS * cols];
    device.download(&all, ROWS, &mut found)?;
    let of_rank = |row: usize, rank: usize| &values[start(rank) + row * WIDTHS[rank]..][..WIDTHS[rank]];
    let expected: Vec<f32> = (0..ROWS).flat_map(|row| [of_rank(row, 0), of_rank(row, 1)].concat()).collect();
    ensure!(found == expected, "kernel place_slice: the ranks' logits are misplaced");
    Ok(())
}
