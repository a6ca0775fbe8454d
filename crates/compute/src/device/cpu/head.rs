//! The kernels of [`HeadKernels`] on the CPU.

use distkv_kv::step::NOT_SAVED;

use super::rows::embed;
use super::{Buffer, CpuDevice, Matrix};
use crate::device::{HeadKernels, Result};

impl HeadKernels for CpuDevice {
    fn reserve_head(&mut self, saved_rows: usize) -> Result<()> {
        self.step.saved_rows = saved_rows;
        Ok(())
    }

    fn embed_next(&mut self, table: &Matrix, first: Option<usize>, out: &mut Buffer) {
        embed(table, first, &self.step.next_tokens, out);
    }

    fn save_rows(&mut self, x: &Buffer, saved: &mut Buffer) {
        for (row, &to) in self.step.saved.iter().enumerate().filter(|(_, to)| **to != NOT_SAVED) {
            saved.as_mut_slice()[to as usize * x.cols()..][..x.cols()].copy_from_slice(x.row(row));
        }
    }

    fn load_rows(&mut self, saved: &Buffer, out: &mut Buffer) {
        for (&from, out) in self.step.saved.iter().zip(out.as_mut_slice().chunks_exact_mut(saved.cols())) {
            out.copy_from_slice(saved.row(from as usize));
        }
    }
}
