//! How kernels outside the delta net find their rows of the recurrent state.

use distkv_compute::device::{Result, StateLayer, StateRows};
use distkv_kv::pool::KvPool;

use super::delta::check_state;
use super::{CudaDevice, api, pool_address};

impl CudaDevice {
    /// For a kernel that uses this many `rows` of the state. Also returns an upper bound on the step's sequences.
    pub(super) fn state_lines(&self, state: StateRows, rows: usize, pool: &KvPool) -> Result<(api::StateLines, usize)> {
        let (at, info) = self.step.group(StateLayer::GROUP)?;
        let kv = pool.shape();
        check_state(&info, state.layer, kv, (rows, state.row_len))?;
        let lines = api::StateLines {
            pool: pool_address(pool)?,
            step: at.step,
            seqs: at.seqs,
            pages: at.pages,
            layer_stride: (pool.layer_stride() / size_of::<f32>()) as u64,
            pool_layers: kv.layers,
            page_floats: (kv.layer_bytes() / size_of::<f32>()) as u32,
            first_line: state.layer.first_row as u32,
            blocks: state.layer.blocks as u32,
            value_dim: state.row_len as u32,
            reserved: 0,
        };
        Ok((lines, self.graphs.capturing_rows().unwrap_or(info.seqs)))
    }
}
