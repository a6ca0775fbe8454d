//! The messages of an open lane, and the headers of queries and partials. All received bytes are untrusted.

use distkv_fabric::{Notify, RemoteKey};
use distkv_kv::name::BlockName;
use distkv_kv::rblock::{BlockIndex, LoanId};
use serde::{Deserialize, Serialize};

use super::hello::MAX_LAYERS;
use crate::control::row::{MAX_ADDRESS, MAX_ADDRESSES};
use distkv_codec::{Result, at_most, ensure};

const MAX_KEY: usize = 64;
/// The most sequences in a plan.
const MAX_ENTRIES: usize = 1 << 14;
/// The most loans of one sequence at one creditor.
const MAX_ENTRY_LOANS: usize = 1 << 12;
/// The most rBlocks in one [`LaneMessage::Place`].
pub const MAX_PLACEMENTS: usize = 1 << 14;
/// The most slots in a creditor's staging ring.
pub const MAX_RING_SLOTS: usize = 1 << 12;
/// The most rows in one [`LaneMessage::Select`].
pub const MAX_SELECTED_ROWS: usize = 1 << 10;
/// The most bytes in the reason for a refusal.
const MAX_REASON: usize = 1 << 10;

/// A [`RemoteKey`] in a message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key(#[serde(deserialize_with = "at_most::<MAX_KEY, _, _>")] pub Vec<u8>);

impl From<RemoteKey> for Key {
    fn from(key: RemoteKey) -> Self {
        Self(key.0)
    }
}

impl From<Key> for RemoteKey {
    fn from(key: Key) -> Self {
        Self(key.0)
    }
}

/// A message on a lane. Both ends handle messages in the order in which they were sent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LaneMessage {
    /// The creditor's reply to a valid hello, which opens the lane.
    Accept(Accept),
    /// The creditor's reply if another rank of its instance holds the debtor's layers: that rank's addresses.
    Redirect(#[serde(deserialize_with = "at_most::<MAX_ADDRESSES, _, _>")] Vec<String>),
    /// The creditor's reply to a hello that it cannot serve.
    Refuse { reason: String },
    /// From the debtor, before the first query of a step.
    Plan(StepPlan),
    /// From the creditor: a plan or a query was invalid, so no further partial of this step will come.
    StepRefused { step: u64, reason: String },
    /// From the debtor: it has written these slots of the creditor's staging ring.
    Store(Store),
    /// From the creditor: it has copied this many of the oldest slots into its pool, so they can be written again.
    Stored(u32),
    /// From the debtor: it has written all layers of these rBlocks, so that later steps may attend to them.
    Place(#[serde(deserialize_with = "at_most::<MAX_PLACEMENTS, _, _>")] Vec<Placement>),
    /// From the creditor: the oldest unacknowledged `Place` has taken effect.
    Placed,
    /// From the debtor, and then from the creditor: the sender's GPU has mapped the other's inbox. After both, steps may
    /// be [direct](StepPlan::direct).
    Mapped,
    /// A host tier's reply to `Mapped` from the engine in its own process. No step is direct, but prefill steps, which
    /// the GPU computes for the host tier, exchange their rows through the mapped inboxes.
    MappedForPrefill,
    /// From the debtor of a model with sparse attention, between a plan and a query.
    Select(SelectedRows),
}

/// The keys that some rows of the following queries attend to; see [`selection`](super::selection).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SelectedRows {
    /// See [`StepPlan::step`].
    pub step: u64,
    /// Row 0 begins a new selection, and later rows continue it.
    pub first_row: u32,
    /// For each row and key, the number of positions that are skipped before it.
    #[serde(deserialize_with = "at_most::<MAX_SELECTED_ROWS, _, _>")]
    pub gaps: Vec<Vec<u32>>,
}

/// The memory that a creditor lets a debtor write to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Accept {
    /// Opens the creditor's inbox, into which the debtor writes queries.
    pub query_key: Key,
    /// Opens the memory into which the debtor writes KV: the staging ring if there is one, or else the pool.
    pub pool_key: Key,
    /// The number of blocks in the pool, which determines the offset of each layer.
    pub blocks: u32,
    /// The slots of the staging ring, each for one layer of an rBlock. A pool in host memory has none.
    pub ring_slots: u32,
    /// The creditor's counterpart of [`LaneHello::device_key`](super::hello::LaneHello::device_key), if it takes that
    /// offer.
    pub device_key: Option<Key>,
    /// The layer of the pool that holds the debtor's first layer.
    pub first_layer: u32,
}

/// What a step attends to at one creditor. It is the same in all layers, so a query needs only a small header.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StepPlan {
    /// Increases with every plan of a debtor.
    pub step: u64,
    /// The two GPUs exchange the queries and partials of all layers without involving their hosts.
    pub direct: bool,
    /// The debtor's GPU runs the step as one CUDA graph, and the hosts relay its exchanges. The queries of all layers
    /// then follow closely and in order, each in the slot of its layer, so the creditor may enqueue a layer ahead.
    pub relayed_graph: bool,
    /// The sequences, in the order of their rows in a query.
    #[serde(deserialize_with = "at_most::<MAX_ENTRIES, _, _>")]
    pub entries: Vec<PlanEntry>,
}

/// One sequence's part of a step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PlanEntry {
    /// The number of query rows, which are consecutive tokens.
    pub rows: u32,
    /// The position of the first of those tokens in the sequence.
    pub position: u32,
    /// The loans that hold the sequence's KV at this creditor.
    #[serde(deserialize_with = "at_most::<MAX_ENTRY_LOANS, _, _>")]
    pub loans: Vec<LoanView>,
}

/// The part of a loan that a step attends to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoanView {
    pub loan: LoanId,
    /// The epoch of the grant, which tells this loan from one of an earlier pool or process.
    pub epoch: u32,
    /// The step attends to this many rBlocks, in the order in which they were placed.
    pub visible: u32,
}

/// A full rBlock that the debtor has written to the next block of a loan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub loan: LoanId,
    /// The index in the creditor's pool.
    pub block: BlockIndex,
    /// The position of its first token in the sequence.
    pub position: u32,
    /// The creditor caches the block under this name.
    pub name: BlockName,
}

/// One layer of some rBlocks, in consecutive slots of the creditor's staging ring.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Store {
    pub layer: u32,
    pub first_slot: u32,
    /// The destination of each slot in the creditor's pool.
    #[serde(deserialize_with = "at_most::<MAX_RING_SLOTS, _, _>")]
    pub blocks: Vec<BlockIndex>,
}

impl LaneMessage {
    /// The text of a refusal, cut to the length that the debtor accepts.
    pub fn reason(refusal: &impl ToString) -> String {
        let mut reason = refusal.to_string();
        let end = (0..=reason.len().min(MAX_REASON)).rfind(|&end| reason.is_char_boundary(end));
        reason.truncate(end.unwrap_or(0));
        reason
    }

    pub fn encode(&self) -> Vec<u8> {
        distkv_codec::to_vec(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let message = distkv_codec::decode(bytes)?;
        let is_valid = match &message {
            Self::Accept(it) => it.ring_slots as usize <= MAX_RING_SLOTS && it.first_layer as usize <= MAX_LAYERS,
            Self::Redirect(addresses) => addresses.iter().all(|address| address.len() <= MAX_ADDRESS),
            Self::Refuse { reason } | Self::StepRefused { reason, .. } => reason.len() <= MAX_REASON,
            _ => true,
        };
        ensure(is_valid, "a field of a lane message is too large").map(|()| message)
    }
}

/// The notification that follows a write to a slot of the peer's inbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotNotify {
    Query(u8),
    Partial(u8),
}

impl SlotNotify {
    pub fn encode(self) -> Notify {
        Notify(match self {
            Self::Query(slot) => 0x5100 | u32::from(slot),
            Self::Partial(slot) => 0x5200 | u32::from(slot),
        })
    }

    pub fn decode(notify: Notify) -> Option<Self> {
        let slot = (notify.0 & 0xff) as u8;
        match notify.0 & !0xff {
            0x5100 => Some(Self::Query(slot)),
            0x5200 => Some(Self::Partial(slot)),
            _ => None,
        }
    }
}

/// The first bytes of a mailbox slot. The creditor copies a query's header to the partial, and adds its timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotHeader {
    /// See [`StepPlan::step`].
    pub step: u64,
    pub layer: u32,
    /// The number of query rows.
    pub rows: u32,
    /// The rows are in the inbox that the sender's GPU has [mapped](LaneMessage::Mapped), instead of after the header.
    pub peer_mapped: bool,
    /// The query has no rows, and the reply has the selected keys, row after row, instead of a partial.
    pub gathers: bool,
    /// When the creditor began to serve the query, in nanoseconds of its monotonic clock.
    pub received_ns: u64,
    /// When the creditor had computed the partial, on the same clock.
    pub replied_ns: u64,
}

impl SlotHeader {
    /// A full cache line, so that the rows after it are aligned for any vector width.
    pub const BYTES: usize = 64;
    const MAGIC: u32 = 0x536b_7644;

    pub fn encode(&self) -> [u8; Self::BYTES] {
        let mut out = [0; Self::BYTES];
        out[0..4].copy_from_slice(&Self::MAGIC.to_le_bytes());
        out[4..8].copy_from_slice(&self.layer.to_le_bytes());
        out[8..16].copy_from_slice(&self.step.to_le_bytes());
        out[16..20].copy_from_slice(&self.rows.to_le_bytes());
        out[20] = self.peer_mapped.into();
        out[21] = self.gathers.into();
        out[24..32].copy_from_slice(&self.received_ns.to_le_bytes());
        out[32..40].copy_from_slice(&self.replied_ns.to_le_bytes());
        out
    }

    pub fn decode(bytes: &[u8; Self::BYTES]) -> Result<Self> {
        let word = |at: usize| u32::from_le_bytes(std::array::from_fn(|byte| bytes[at + byte]));
        let long = |at: usize| u64::from_le_bytes(std::array::from_fn(|byte| bytes[at + byte]));
        ensure(word(0) == Self::MAGIC, "a mailbox slot has no valid header")?;
        let layer = word(4);
        let step = long(8);
        let rows = word(16);
        let peer_mapped = bytes[20] != 0;
        let gathers = bytes[21] != 0;
        Ok(Self { step, layer, rows, peer_mapped, gathers, received_ns: long(24), replied_ns: long(32) })
    }
}

#[cfg(test)]
mod tests;
