//! Per-step inputs shared by the kernels: tokens, KV slots, attention metadata and the RoPE cos/sin tables.

use crate::device::{DeviceError, Result, Rope, RowSlot, StepInput};
use crate::kv::step::GroupInput;

/// The device's copy of a [`StepInput`]. Its buffers are reused across steps.
#[derive(Default)]
pub(super) struct Step {
    pub tokens: Vec<u32>,
    /// By layer group; never empty after [`reserve`](Self::reserve).
    pub groups: Vec<GroupInput>,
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

    /// The KV slots of group 0. Positions are the same in all groups.
    pub fn slots(&self) -> &[RowSlot] {
        &self.groups[0].slots
    }

    pub fn reserve(&mut self, rows: usize) {
        self.tokens.reserve(rows);
        self.groups =
            vec![GroupInput { slots: Vec::with_capacity(rows), seqs: Vec::with_capacity(rows), runs: Vec::new() }];
    }

    /// Validates and copies a step's inputs.
    pub fn begin(&mut self, rope: &Rope, step: &StepInput<'_>, max_rows: usize) -> Result<()> {
        step.groups().try_for_each(|group| check(&group, max_rows))?;
        refill(&mut self.tokens, step.tokens);
        self.groups.resize_with(1 + step.windows.len(), GroupInput::default);
        for (to, from) in self.groups.iter_mut().zip(step.groups()) {
            refill(&mut to.slots, from.slots);
            refill(&mut to.seqs, from.seqs);
            refill(&mut to.runs, from.runs);
        }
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
        for slot in self.groups.first().map_or(&[][..], |group| &group.slots) {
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

fn check(step: &StepInput<'_>, max_rows: usize) -> Result<()> {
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
    Ok(())
}

fn refill<T: Copy>(to: &mut Vec<T>, from: &[T]) {
    to.clear();
    to.extend_from_slice(from);
}
