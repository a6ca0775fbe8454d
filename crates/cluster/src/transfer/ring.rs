//! What a member of a cooperative prefill pulls from its predecessor, and what its successor may pull.

use std::sync::Arc;

use distkv_kv::groups::slices::{Point, Slice};
use distkv_kv::table::BlockRef;
use distkv_schedule::cooperative::{RingId, Turn};

use super::receiver::Leg;
use super::wire::Selection;

/// The turns whose blocks the successor may pull.
pub(super) struct Ring {
    pub id: RingId,
    slices: Arc<[Slice]>,
    /// The successor may still be pulling its last slices.
    previous: Option<Turn>,
    current: Option<Turn>,
    /// How far the current turn has come.
    pub reached: Point,
}

impl Ring {
    pub fn new(id: RingId) -> Self {
        Self { id, slices: Arc::new([]), previous: None, current: None, reached: Point::START }
    }

    pub fn begin_turn(&mut self, turn: &Turn, slices: &Arc<[Slice]>) {
        self.previous = self.current.replace(turn.clone());
        self.slices = slices.clone();
        self.reached = Point::START;
        let follows = |previous: &Turn| previous.chunk.end <= turn.chunk.start;
        assert!(self.previous.as_ref().is_none_or(follows), "a turn follows the previous one");
    }

    /// The blocks of a [`Selection::Prompt`], or `None` if they are still to be computed. The arguments are untrusted:
    /// a request that no turn can serve gets no blocks.
    pub fn find(
        &self,
        end: usize,
        slice: usize,
        layer: Option<u32>,
        first: usize,
        count: usize,
    ) -> Option<&[BlockRef]> {
        let current = self.current.as_ref().filter(|turn| turn.chunk.end >= end)?;
        let Some(slice) = self.slices.get(slice).filter(|slice| slice.layer == layer) else { return Some(&[]) };
        if current.chunk.end == end && self.reached < slice.complete_at {
            return None;
        }
        let turn = self.previous.iter().chain([current]).find(|turn| turn.chunk.end == end);
        Some(turn.and_then(|turn| turn.groups.get(slice.group)?.get(first..first + count)).unwrap_or_default())
    }
}

/// The pull of a turn: one leg for each slice, and the blocks that they fill.
pub(super) fn pull(turn: &Turn, slices: &[Slice]) -> (Vec<Leg>, Vec<BlockRef>) {
    let mut to = Vec::new();
    let mut offsets = Vec::new();
    for group in &turn.groups {
        offsets.push(to.len());
        to.extend(group.get(group.receive.clone()).expect("a turn holds the blocks that it receives"));
    }
    let leg = |(index, slice): (usize, &Slice)| {
        let receive = &turn.groups[slice.group].receive;
        let blocks = receive.start.max(slice.blocks.start)..receive.end.min(slice.blocks.end);
        let end = turn.chunk.start as u32;
        let first = blocks.start as u32;
        let count = blocks.len() as u32;
        let selection = Selection::Prompt { ring: turn.ring, end, slice: index as u32, first, count };
        Leg { selection, layer: slice.layer, offset: offsets[slice.group] + blocks.start - receive.start }
    };
    (slices.iter().enumerate().map(leg).collect(), to)
}
