//! Cooperative prefill: idle instances of the same model compute a long prompt together with its runner.
//!
//! The members form a ring and take turns by chunk, following a [`RingPlan`](plan::RingPlan). A chunk's layer needs only that
//! layer's KV of the earlier chunks, so all members compute at once, each at most a layer behind its predecessor. During
//! a [`Turn`], a member pulls the KV that it lacks from its predecessor, layer by layer. KV travels instead of queries
//! because every key meets all later queries, and is sent only once per member.
//!
//! Sliding windows, a recurrent state and index keys travel in the same way, as further
//! [slices](distkv_kv::groups::slices). Of a window or a state, a member needs only what its predecessor has left.
//!
//! Every member thus has the whole context up to its last turn, and no member depends on another afterwards. If a helper
//! leaves or dies, its successor's turn fails, and so on around the ring. The runner loses one turn and forms a new ring.
//!
//! If the client wants the prompt's logprobs, each helper computes those of its chunks and sends them to the runner.
//!
//! [`runner`] and [`helper`] are the two roles, and [`wire`] their messages. An instance is in one ring at most. After
//! the prefill, `decode` has the helpers attend to their shares of the prompt.

pub(super) mod decode;
pub mod helper;
pub mod plan;
pub(super) mod runner;
#[cfg(test)]
mod tests;
pub mod wire;

use std::ops::Range;

use distkv_kv::rblock::InstanceId;

use super::sequence::{SeqId, Sequence};
use super::turn_blocks::TurnBlocks;
use wire::Message;

pub use plan::RingId;

/// Work for the driver of a ring's member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RingAction {
    /// The message may be lost. On arrival it is an [`Event::Ring`](super::interface::Event::Ring).
    Send { to: InstanceId, message: Message },
    /// From now on, a successor's pulls for this ring wait until a turn provides their blocks.
    Open(RingId),
    /// Refuse all pulls.
    Close,
}

/// What a step does for a ring, besides computing its chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Turn {
    pub ring: RingId,
    pub seq: SeqId,
    pub predecessor: InstanceId,
    /// Indices of the blocks that the step computes. The predecessor's chunk ends where this one starts.
    pub chunk: Range<usize>,
    /// Layer group 0, then the local groups.
    pub groups: Vec<TurnBlocks>,
}

impl Turn {
    /// The turn in which `s` computes its chunk, if the step in progress includes that.
    fn of(s: &Sequence, ring: RingId, predecessor: InstanceId) -> Option<Self> {
        let tokens = s.progress.turn.as_ref().filter(|_| s.progress.is_in_step())?;
        let size = s.block_tokens();
        let chunk = tokens.start / size..tokens.end / size;
        let blocks = s.blocks.full.local_blocks().take(chunk.end).collect();
        let mut groups = vec![TurnBlocks { first: 0, blocks, receive: s.progress.scheduled() / size..chunk.start }];
        groups.extend(s.blocks.local.turn(chunk.clone()));
        if tokens.start == s.progress.scheduled() {
            // The runner's first turn has no predecessor.
            groups.iter_mut().for_each(|group| group.receive = group.first..group.first);
        }
        Some(Self { ring, seq: s.id, predecessor, chunk, groups })
    }
}
