//! A sequence's recurrent state in a pool in host memory.
#![allow(unsafe_code)]

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvRun;
use distkv_kv::step::GroupInput;

use super::attention_plan::runs_of;
use crate::device::{AttnSeq, StateLayer};

/// One sequence's state in one layer, as rows of `width` elements.
pub(super) struct State<'a> {
    pool: &'a KvPool,
    pub seq: &'a AttnSeq,
    blocks: &'a [KvRun],
    checkpoint: &'a [KvRun],
    width: usize,
    /// The layer's first row.
    first: usize,
}

impl<'a> State<'a> {
    pub fn new(pool: &'a KvPool, input: &'a GroupInput, seq: &'a AttnSeq, width: usize, layer: StateLayer) -> Self {
        let (blocks, checkpoint) = runs_of(seq, &input.runs).split_at(layer.blocks);
        let checkpoint =
            if checkpoint.first().is_some_and(|run| run.position == seq.position) { checkpoint } else { &[] };
        Self { pool, seq, blocks, checkpoint, width, first: layer.first_row }
    }

    /// Checks that the states of `input` are in the pool, and have `rows` rows of `width` elements for `layer`.
    pub fn check(input: &GroupInput, layer: StateLayer, pool: &KvPool, (rows, width): (usize, usize)) {
        assert!(layer.fits(pool.shape(), rows, width), "the state does not fit its blocks");
        assert!(input.runs.iter().all(|run| run.block < pool.blocks()), "a state's block is outside the pool");
    }

    /// The address of a row that has [begun](Self::begin_row).
    pub fn row(&self, row: usize) -> *mut f32 {
        self.address(self.blocks, row)
    }

    /// The address of a row, which lies inside the pool.
    fn address(&self, blocks: &[KvRun], row: usize) -> *mut f32 {
        let shape = self.pool.shape();
        let at = self.first + row;
        let row_bytes = self.width * size_of::<f32>();
        let page_rows = shape.layer_bytes() / row_bytes;
        let layers = shape.layers as usize;
        let page = at / page_rows;
        let offset = self.pool.offset(page % layers, blocks[page / layers].block) + at % page_rows * row_bytes;
        self.pool.memory().as_ptr().wrapping_add(offset).cast()
    }

    /// Gives a row the value that the step starts from, and returns its address.
    ///
    /// # Safety
    /// No other thread may access this row of the sequence's state.
    pub unsafe fn begin_row(&self, row: usize) -> *mut f32 {
        let to = self.row(row);
        // SAFETY: both rows are inside the pool, and nothing writes to a checkpoint.
        unsafe {
            if self.seq.position == 0 {
                to.write_bytes(0, self.width);
            } else if !self.checkpoint.is_empty() {
                to.copy_from(self.address(self.checkpoint, row), self.width);
            }
        }
        to
    }
}
