//! The transfer protocol. The node that opens a connection sends a [`Hello`] and then requests; its peer replies.

use std::ops::Range;

use distkv_kv::name::BlockName;
use distkv_kv::rblock::{BlockIndex, InstanceId, KvShape, LoanId};
use serde::{Deserialize, Serialize};

use crate::transfer::write_back::MAX_JOB_BLOCKS;
use distkv_codec::{Protocol, Result, at_most, check_shape, ensure};
use distkv_schedule::cooperative::{self, RingId};

const MAGIC: &[u8] = b"DKvC";
/// The version changes with any message, and with the limits on requests.
const PROTOCOL: Protocol = Protocol { name: "transfer protocol", version: 6 };
const MAX_KEY: usize = 64;
/// The most blocks in a message.
pub const MAX_BLOCKS: usize = MAX_JOB_BLOCKS;
/// The size of a chunk on real nodes.
pub const CHUNK_BYTES: usize = 4 << 20;
/// The most unanswered [`Get`]s on a connection.
pub const MAX_GETS: usize = 16;

/// The bytes of one block in a chunk of `layer`, or of all layers.
pub fn block_bytes(shape: &KvShape, layer: Option<u32>) -> usize {
    layer.map_or(shape.block_bytes(), |_| shape.layer_bytes())
}

/// The most blocks in such a chunk.
pub fn chunk_blocks(chunk_bytes: usize, shape: &KvShape, layer: Option<u32>) -> usize {
    (chunk_bytes / block_bytes(shape, layer)).clamp(1, MAX_BLOCKS)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub instance: InstanceId,
}

impl Hello {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        PROTOCOL.encode(self, &mut out);
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        ensure(bytes.starts_with(MAGIC), "the connection is not meant for transfers")?;
        PROTOCOL.decode(&bytes[MAGIC.len()..])
    }
}

/// Blocks that a creditor holds under a loan. Their names would not do, because clearing the cache removes those.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lent {
    pub creditor: InstanceId,
    pub debtor: InstanceId,
    pub loan: LoanId,
    pub epoch: u32,
    /// Indices in the creditor's pool.
    #[serde(deserialize_with = "at_most::<MAX_BLOCKS, _, _>")]
    pub blocks: Vec<BlockIndex>,
}

/// Identifies blocks at another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selection {
    /// Blocks in any tier of the prefix cache. They are misses unless both nodes were last cleared at `cleared_at`.
    Cached {
        cleared_at: u64,
        #[serde(deserialize_with = "at_most::<MAX_BLOCKS, _, _>")]
        names: Vec<BlockName>,
    },
    Lent(Lent),
    /// One [slice](distkv_kv::groups::slices) of consecutive blocks in a cooperative prefill, as the turn that ends at
    /// block `end` leaves it. The request waits until it has been computed.
    Prompt {
        ring: RingId,
        end: u32,
        slice: u32,
        first: u32,
        count: u32,
    },
}

impl Selection {
    pub fn blocks(&self) -> usize {
        match self {
            Self::Cached { names, .. } => names.len(),
            Self::Lent(lent) => lent.blocks.len(),
            Self::Prompt { count, .. } => *count as usize,
        }
    }

    pub(super) fn slice(&self, range: Range<usize>) -> Self {
        match *self {
            Self::Cached { cleared_at, ref names } => Self::Cached { cleared_at, names: names[range].to_vec() },
            Self::Lent(ref lent) => Self::Lent(Lent { blocks: lent.blocks[range].to_vec(), ..*lent }),
            Self::Prompt { ring, end, slice, first, .. } => {
                Self::Prompt { ring, end, slice, first: first + range.start as u32, count: range.len() as u32 }
            }
        }
    }
}

/// Asks the peer to write one chunk into the slot that `key` opens, with the `i`-th selected block at position `i`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Get {
    pub id: u64,
    /// A peer whose blocks have another shape finds nothing.
    pub shape: KvShape,
    pub selection: Selection,
    /// A [`Selection::Prompt`] has the layer of its slice. Other selections are pulled whole, and have `None`.
    pub layer: Option<u32>,
    #[serde(deserialize_with = "at_most::<MAX_KEY, _, _>")]
    pub key: Vec<u8>,
}

/// Asks the peer to pull blocks and to cache them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub id: u64,
    pub shape: KvShape,
    pub cleared_at: u64,
    #[serde(deserialize_with = "at_most::<MAX_BLOCKS, _, _>")]
    pub names: Vec<BlockName>,
    pub reason: Reason,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// The sender will soon evict the blocks.
    WriteBack,
    /// The sender is shutting down.
    Drain,
    /// The sender migrates the blocks from the creditor that holds them to the peer's pool `to`.
    Migration { from: Lent, to: InstanceId },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    Get(Get),
    /// The reply to a [`Get`], which follows its last write. The bytes of a block that was not `found` are arbitrary.
    Found {
        id: u64,
        #[serde(deserialize_with = "at_most::<MAX_BLOCKS, _, _>")]
        found: Vec<bool>,
    },
    Offer(Offer),
    /// The reply to an [`Offer`]: for each name, whether the sender has the block now. Empty if it refuses the offer.
    Stored {
        id: u64,
        #[serde(deserialize_with = "at_most::<MAX_BLOCKS, _, _>")]
        stored: Vec<bool>,
    },
    /// For the peer's scheduler.
    Ring(cooperative::wire::Message),
}

impl Message {
    pub fn encode(&self) -> Vec<u8> {
        distkv_codec::to_vec(self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let message = distkv_codec::decode(bytes)?;
        match &message {
            Self::Get(Get { shape, selection, layer, .. }) => {
                check_shape(shape)?;
                let is_prompt = matches!(selection, Selection::Prompt { .. });
                let is_valid = layer.is_none_or(|layer| is_prompt && layer < shape.layers);
                ensure(is_valid, "a request has an invalid layer")?;
            }
            Self::Offer(Offer { names, reason: Reason::Migration { from, .. }, .. }) => {
                ensure(from.blocks.len() == names.len(), "a migration does not have one name per block")?;
            }
            Self::Ring(message) => message.check()?,
            Self::Found { .. } | Self::Offer(_) | Self::Stored { .. } => {}
        }
        Ok(message)
    }
}
