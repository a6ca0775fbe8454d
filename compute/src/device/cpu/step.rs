//! Per-step inputs shared by the kernels: tokens, KV slots, attention metadata and the RoPE cos/sin tables.

use crate::device::{AttnSeq, DeviceError, Result, Rope, RowSlot, StepInput};
use crate::kv::rblock::KvRun;

/// The device's copy of a [`StepInput`]. Its buffers are reused across steps.
#[derive(Default)]
pub(super) struct Step {
    pub tokens: Vec<u32>,
    pub slots: Vec<RowSlot>,
    pub seqs: Vec<AttnSeq>,
    pub runs: Vec<KvRun>,
    /// Number of decode rows, which come first in the batch.
    pub decoding: usize,
    /// RoPE cosines, `[rows, pairs]`.
    pub cos: Vec<f32>,
    /// RoPE sines, `[rows, pairs]`.
    pub sin: Vec<f32>,
    pub pairs: usize,
    pub interleaved: bool,
}

impl Step {
    pub fn rows(&self) -> usize {
        self.tokens.len()
    }

    pub fn reserve(&mut self, rows: usize) {
        self.tokens.reserve(rows);
        self.slots.reserve(rows);
        self.seqs.reserve(rows);
    }

    /// Validates and copies a step's inputs.
    pub fn begin(&mut self, rope: &Rope, step: &StepInput<'_>, max_rows: usize) -> Result<()> {
        let rows = step.tokens.len();
        let bad = |what: String| Err(DeviceError::Unsupported(what));
        if rows > max_rows {
            return bad(format!("step has {rows} rows, but the device allows at most {max_rows}"));
        }
        if step.slots.len() != rows {
            return bad(format!("step has {rows} rows but {} KV slots", step.slots.len()));
        }
        let mut row = 0;
        for seq in step.seqs {
            if seq.row as usize != row {
                return bad(format!("sequence starts at row {} of the step, expected row {row}", seq.row));
            }
            row += seq.rows as usize;
            if seq.runs > 0 && seq.run as usize + seq.runs as usize > step.runs.len() {
                return bad(format!(
                    "sequence refers to {} KV runs from index {}, but the step has only {}",
                    seq.runs,
                    seq.run,
                    step.runs.len()
                ));
            }
        }
        if row != rows {
            return bad(format!("step has {rows} rows, but its sequences cover {row}"));
        }
        refill(&mut self.tokens, step.tokens);
        refill(&mut self.slots, step.slots);
        refill(&mut self.seqs, step.seqs);
        refill(&mut self.runs, step.runs);
        self.decoding = step.decoding as usize;
        self.set_rope(rope);
        Ok(())
    }

    /// Computes the RoPE cos/sin tables for the positions of all rows.
    pub fn set_rope(&mut self, rope: &Rope) {
        self.pairs = rope.inv_freq.len();
        self.interleaved = rope.interleaved;
        self.cos.clear();
        self.sin.clear();
        for slot in &self.slots {
            for &f in &rope.inv_freq {
                // Compute the angle in f32, as in training.
                let angle = slot.position as f32 * f;
                let (sin, cos) = angle.sin_cos();
                self.cos.push(cos * rope.magnitude);
                self.sin.push(sin * rope.magnitude);
            }
        }
    }

    /// RoPE cos and sin for a row's position.
    pub fn angles(&self, row: usize) -> (&[f32], &[f32]) {
        let range = row * self.pairs..(row + 1) * self.pairs;
        (&self.cos[range.clone()], &self.sin[range])
    }
}

fn refill<T: Copy>(to: &mut Vec<T>, from: &[T]) {
    to.clear();
    to.extend_from_slice(from);
}
