//! The debtor's side of its lanes (attention channels to creditors) on the CPU: queries are copied to the outbox and
//! partial results read from the inbox synchronously.

use std::collections::BTreeMap;
use std::ops::Range;

use distkv_kv::exchange::SLOTS;
use distkv_kv::rblock::InstanceId;

use super::buffer::Buffer;
use crate::device::mailbox::LanePort;
use crate::device::{AttentionShape, DeviceError, LaneRows, Result};

struct Lane {
    port: LanePort,
    /// Rows of the current step that have KV on this creditor.
    rows: Vec<Range<u32>>,
}

#[derive(Default)]
pub(super) struct Lanes {
    open: BTreeMap<InstanceId, Lane>,
    /// The current half of a split step.
    half: Option<u8>,
}

/// A creditor's reply for one layer.
pub(super) struct Partials<'a> {
    pub rows: &'a [Range<u32>],
    pub o: &'a [f32],
    pub lse: &'a [f32],
}

impl Lanes {
    pub fn open(&mut self, creditor: InstanceId, port: LanePort) {
        self.open.insert(creditor, Lane { port, rows: Vec::new() });
    }

    pub fn close(&mut self, creditor: InstanceId) {
        self.open.remove(&creditor);
    }

    /// Records which rows of the step have KV on which creditor.
    pub fn begin(&mut self, half: Option<u8>, lanes: &[LaneRows<'_>]) -> Result<()> {
        self.half = half;
        for LaneRows { creditor, rows, .. } in lanes {
            let Some(lane) = self.open.get_mut(creditor) else {
                return Err(DeviceError::System(format!("step needs KV on {creditor}, but no lane to it is open")));
            };
            lane.rows.clear();
            lane.rows.extend_from_slice(rows);
        }
        Ok(())
    }

    fn slot(&self, layer: usize) -> u8 {
        self.half.unwrap_or((layer % SLOTS) as u8)
    }

    pub fn send(&self, shape: &AttentionShape, creditor: InstanceId, layer: usize, qkv: &Buffer) {
        let Some(lane) = self.open.get(&creditor) else { return };
        for (i, row) in lane.rows.iter().cloned().flatten().enumerate() {
            let queries = &qkv.row(row as usize)[..shape.q_width()];
            lane.port.outbox.write_row(self.slot(layer), i, bytemuck::cast_slice(queries));
        }
        lane.port.words.increment_sent();
    }

    /// A creditor's partial attention results for `layer`, or `None` if the lane to the creditor was lost.
    pub fn partials(&self, shape: &AttentionShape, creditor: InstanceId, layer: usize) -> Option<Partials<'_>> {
        let Lane { port, rows } = self.open.get(&creditor)?;
        let count = rows.iter().map(ExactSizeIterator::len).sum::<usize>();
        let floats = count * (shape.q_width() + shape.heads);
        let floats: &[f32] = bytemuck::cast_slice(port.inbox.body(self.slot(layer), floats * 4));
        let (o, lse) = floats.split_at(count * shape.q_width());
        Some(Partials { rows, o, lse })
    }
}
