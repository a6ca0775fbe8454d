//! The division of a prompt into chunks, and of the chunks among a ring's members.

use std::ops::Range;
use std::time::Duration;

use distkv_kv::rblock::InstanceId;

/// Smaller chunks would be bound by reading the weights and the keys.
const MIN_CHUNK_ROWS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct RingId {
    pub runner: InstanceId,
    pub serial: u64,
}

/// In each round, every member computes one chunk, in the order of the ring. The runner is last. All sizes are in rBlocks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct RingPlan {
    /// Including the runner.
    pub members: u32,
    /// Where the first round starts. The runner computes everything before, and after the last round.
    pub start: u32,
    /// The chunk size of each round.
    #[serde(deserialize_with = "distkv_codec::at_most::<{ super::wire::MAX_LIST }, _, _>")]
    pub rounds: Vec<u32>,
}

/// What determines the size of a chunk.
#[derive(Clone, Copy, Debug)]
pub struct Sizing {
    /// Prefill time per token, and per query-key pair.
    pub row_ns: f64,
    pub pair_ns: f64,
    pub turn_time: Duration,
    pub max_rows: usize,
    pub block_tokens: usize,
}

impl Sizing {
    /// Later chunks attend to more keys, so they are smaller.
    fn chunk_blocks(&self, first_block: usize) -> usize {
        let keys = (first_block * self.block_tokens) as f64;
        let row_ns = self.row_ns + self.pair_ns * keys;
        let rows = (self.turn_time.as_nanos() as f64 / row_ns) as usize;
        (rows.max(MIN_CHUNK_ROWS).min(self.max_rows) / self.block_tokens).max(1)
    }
}

impl RingPlan {
    /// Covers `blocks`, except for fewer than `members` at the end.
    pub fn new(members: usize, blocks: Range<usize>, sizing: &Sizing) -> Self {
        let mut rounds = Vec::new();
        let mut at = blocks.start;
        while let size @ 1.. = sizing.chunk_blocks(at).min(blocks.end.saturating_sub(at) / members) {
            rounds.push(size as u32);
            at += size * members;
        }
        Self { members: members as u32, start: blocks.start as u32, rounds }
    }

    /// Like [`new`](Self::new), but a round ends exactly at `stop`, so that the runner has the state there. For that, the
    /// runner computes a few more blocks before the first round. If they are too many for a step, the plan ends early.
    pub fn with_stop(members: usize, blocks: Range<usize>, stop: usize, sizing: &Sizing) -> Self {
        let more = (stop - blocks.start) % members;
        if more > 0 && (more + 1) * sizing.block_tokens > sizing.max_rows {
            return Self::new(members, blocks.start..stop, sizing);
        }
        let mut plan = Self::new(members, blocks.start + more..stop, sizing);
        plan.rounds.extend(Self::new(members, stop..blocks.end, sizing).rounds);
        plan
    }

    /// Where the last round ends.
    pub fn end(&self) -> usize {
        self.start as usize + self.rounds.iter().map(|&size| size as usize * self.members as usize).sum::<usize>()
    }

    /// The first chunk of the member at `position` that starts at block `from` or later.
    pub fn chunk(&self, position: usize, from: usize) -> Option<Range<usize>> {
        let mut round = self.start as usize;
        let mut chunks = self.rounds.iter().map(|&size| {
            let start = round + position * size as usize;
            round += self.members as usize * size as usize;
            start..start + size as usize
        });
        chunks.find(|chunk| chunk.start >= from)
    }

    /// The blocks that the helper at `position` keeps, and attends to during decode. It has them after its last turn.
    pub fn share(&self, position: usize) -> Range<usize> {
        let size = self.end() / self.members as usize;
        position * size..(position + 1) * size
    }
}
