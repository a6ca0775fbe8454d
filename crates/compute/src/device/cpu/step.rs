//! Per-step inputs shared by the kernels: tokens, KV slots, attention metadata and the RoPE cos/sin tables.

use distkv_kv::step::GroupInput;

use super::row_kernels::Rotation;
use crate::device::{AttnSeq, DeviceError, PositionEncoding, Result, Rope, RowSlot, StepInput};

/// While at most this many sequences decode, each decode row gets the bits that it would get in a step of its own. The
/// limit counts sequences, because the number of rows depends on the proposals, and these on measured times.
pub(super) const SMALL_BATCH: usize = 8;

/// The number of `seqs` that begin within the first `decoding` rows.
pub(super) fn decode_sequences(seqs: &[AttnSeq], decoding: usize) -> usize {
    seqs.partition_point(|seq| (seq.row as usize) < decoding)
}

/// The device's copy of a [`StepInput`]. Its buffers are reused across steps.
#[derive(Default)]
pub(super) struct Step {
    pub tokens: Vec<u32>,
    /// By layer group; never empty after [`reserve`](Self::reserve).
    pub groups: Vec<GroupInput>,
    /// Number of decode rows, which come first in the batch.
    pub decoding: usize,
    /// See [`HeadRows`](crate::device::HeadRows).
    pub next_tokens: Vec<u32>,
    pub saved: Vec<u32>,
    /// The size of the buffer that `saved` refers to.
    pub saved_rows: usize,
    encoding: PositionEncoding,
    /// The cosines and sines of each RoPE, `[rows, pairs]`.
    tables: Vec<[Vec<f32>; 2]>,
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
    pub fn begin(&mut self, step: &StepInput<'_>, max_rows: usize) -> Result<()> {
        step.groups().try_for_each(|group| check(&group, max_rows))?;
        if !step.head.fits(step.tokens.len(), self.saved_rows) {
            return Err(DeviceError::Unsupported("the rows of the prediction head do not match the step".into()));
        }
        refill(&mut self.tokens, step.tokens);
        refill(&mut self.next_tokens, &step.head.next_tokens);
        refill(&mut self.saved, &step.head.saved);
        self.groups.resize_with(1 + step.local_groups.len(), GroupInput::default);
        for (to, from) in self.groups.iter_mut().zip(step.groups()) {
            refill(&mut to.slots, from.slots);
            refill(&mut to.seqs, from.seqs);
            refill(&mut to.runs, from.runs);
        }
        self.decoding = step.decoding as usize;
        self.fill_tables(&step.images.positions);
        Ok(())
    }

    /// Applies to the rows of the following [`begin`](Self::begin) calls.
    pub fn set_encoding(&mut self, encoding: &PositionEncoding) {
        if self.encoding != *encoding {
            self.encoding = encoding.clone();
            self.tables.resize_with(encoding.ropes.len(), Default::default);
        }
    }

    fn fill_tables(&mut self, positions: &[[u32; 3]]) {
        for (rope, [cosines, sines]) in self.encoding.ropes.iter().zip(&mut self.tables) {
            cosines.clear();
            sines.clear();
            for (row, slot) in self.groups[0].slots.iter().enumerate() {
                let position = positions.get(row).copied().unwrap_or([slot.position; 3]);
                for (pair, &f) in rope.inv_freq.iter().enumerate() {
                    // Compute the angle in f32, as in training.
                    let (sin, cos) = (position[self.encoding.axis(pair)] as f32 * f).sin_cos();
                    cosines.push(cos * rope.magnitude);
                    sines.push(sin * rope.magnitude);
                }
            }
        }
    }

    pub fn rope(&self, index: usize) -> &Rope {
        &self.encoding.ropes[index]
    }

    /// What RoPE number `rope` does to the heads of a row.
    pub fn rotation(&self, rope: usize, row: usize) -> Rotation<'_> {
        let [cos, sin] = &self.tables[rope];
        let rope = &self.encoding.ropes[rope];
        let range = row * rope.inv_freq.len()..(row + 1) * rope.inv_freq.len();
        Rotation { cos: &cos[range.clone()], sin: &sin[range], interleaved: rope.interleaved }
    }

    /// Applies query scaling, if layers with RoPE number `rope` have it, to the `queries` of a row.
    pub fn scale_queries(&self, rope: usize, row: usize, queries: &mut [f32]) {
        let factor =
            self.encoding.query_scaling_with(rope).map_or(1.0, |scaling| scaling.factor(self.slots()[row].position));
        if factor != 1.0 {
            queries.iter_mut().for_each(|x| *x *= factor);
        }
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
    if !step.images.fits(rows) {
        return bad(format!("step has {rows} rows, which its images do not match"));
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
