//! The cache service's wire format. A connection starts with a [`Hello`]; either side may then send any [`Message`].

use distkv_fabric::RemoteKey;

use crate::codec::{DecodeError, Reader, Result, WriteExt};
use crate::kv::name::BlockName;
use crate::kv::rblock::{InstanceId, KvShape};
use crate::prefix::write_back::MAX_JOB_BLOCKS;
use crate::schedule::cooperative::{self, RingId};

const MAGIC: [u8; 4] = *b"DKvC";
/// Changes with any message, and with the limits on requests.
const VERSION: u8 = 2;
/// The only kind of message without an id.
const RING: u8 = 7;
const MAX_KEY: usize = 64;
/// Maximum number of names in a message.
pub const MAX_NAMES: usize = MAX_JOB_BLOCKS;
/// Maximum size of the blocks of one [`Get`], unless it has only one.
pub const CHUNK_BYTES: usize = 4 << 20;
/// Maximum number of unanswered [`Get`]s in each direction of a connection.
pub const MAX_GETS: usize = 16;

/// The maximum number of names in a [`Get`].
pub fn chunk_blocks(shape: &KvShape) -> usize {
    (CHUNK_BYTES / shape.block_bytes()).clamp(1, MAX_NAMES)
}

/// The maximum number of blocks in a [`GetLayer`].
pub fn layer_chunk_blocks(shape: &KvShape) -> usize {
    (CHUNK_BYTES / shape.layer_bytes()).clamp(1, MAX_NAMES)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    pub instance: InstanceId,
}

impl Hello {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.put_u8(VERSION);
        out.put_u64(self.instance.0);
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let mut reader = Reader::new(bytes);
        if reader.array()? != MAGIC {
            return Err(DecodeError::Invalid("the connection is not meant for the cache service"));
        }
        reader.version("cache protocol", VERSION)?;
        let hello = Self { instance: InstanceId(reader.u64()?) };
        reader.finish().map(|()| hello)
    }
}

/// What two nodes must agree on to exchange blocks. A mismatch is a miss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scope {
    pub shape: KvShape,
    /// The sender's [`Row::cleared_at`](crate::control::row::Row::cleared_at).
    pub cleared_at: u64,
}

/// Asks the peer to write block `i` of `names`, all layers in order, at `offset + i · block_bytes` of the region `key`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Get {
    pub id: u64,
    pub scope: Scope,
    pub key: RemoteKey,
    pub offset: u64,
    pub names: Vec<BlockName>,
}

/// Asks a ring's member to write one layer of `count` consecutive blocks of the prompt at `offset` of the region
/// `key`, once it has that layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetLayer {
    pub id: u64,
    pub ring: RingId,
    pub shape: KvShape,
    pub layer: u32,
    pub first: u32,
    pub count: u32,
    pub key: RemoteKey,
    pub offset: u64,
}

/// Asks the peer to fetch blocks over this connection and to keep them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    pub id: u64,
    pub scope: Scope,
    pub draining: bool,
    pub names: Vec<BlockName>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    Get(Get),
    /// The reply to a [`Get`], after its last write. The bytes of a block that was not `found` are arbitrary.
    Found {
        id: u64,
        scope: Scope,
        found: Vec<bool>,
    },
    Offer(Offer),
    /// The reply to an [`Offer`]: for each name, whether the sender has the block now. Empty if it refuses the offer.
    Stored {
        id: u64,
        stored: Vec<bool>,
    },
    GetLayer(GetLayer),
    /// The reply to a [`GetLayer`], after its write. Replies keep the order of the requests.
    FoundLayer {
        id: u64,
        found: bool,
    },
    /// For the peer's engine.
    Ring(cooperative::wire::Message),
}

impl Message {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let put_head = |out: &mut Vec<u8>, kind, id, scope: Option<&Scope>| {
            out.put_u8(kind);
            out.put_u64(id);
            if let Some(scope) = scope {
                out.put_shape(&scope.shape);
                out.put_u64(scope.cleared_at);
            }
        };
        let put_name = |out: &mut Vec<u8>, name: &BlockName| out.put(&name.to_bytes());
        let put_flag = |out: &mut Vec<u8>, flag: &bool| out.put_u8(u8::from(*flag));
        match self {
            Self::Get(Get { id, scope, key, offset, names }) => {
                put_head(&mut out, 1, *id, Some(scope));
                out.put_bytes(&key.0);
                out.put_u64(*offset);
                out.put_list(names, put_name);
            }
            Self::Found { id, scope, found } => {
                put_head(&mut out, 2, *id, Some(scope));
                out.put_list(found, put_flag);
            }
            Self::Offer(Offer { id, scope, draining, names }) => {
                put_head(&mut out, 3, *id, Some(scope));
                put_flag(&mut out, draining);
                out.put_list(names, put_name);
            }
            Self::Stored { id, stored } => {
                put_head(&mut out, 4, *id, None);
                out.put_list(stored, put_flag);
            }
            Self::GetLayer(GetLayer { id, ring, shape, layer, first, count, key, offset }) => {
                put_head(&mut out, 5, *id, None);
                ring.encode(&mut out);
                out.put_shape(shape);
                [layer, first, count].into_iter().for_each(|n| out.put_u32(*n));
                out.put_bytes(&key.0);
                out.put_u64(*offset);
            }
            Self::FoundLayer { id, found } => {
                put_head(&mut out, 6, *id, None);
                put_flag(&mut out, found);
            }
            Self::Ring(message) => {
                out.put_u8(RING);
                message.encode(&mut out);
            }
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let scope = |r: &mut Reader<'_>| Ok(Scope { shape: r.shape()?, cleared_at: r.u64()? });
        let names = |r: &mut Reader<'_>, limit| {
            r.list("block names", limit, BlockName::BYTES, |r| r.array().map(BlockName::from_bytes))
        };
        let flags = |r: &mut Reader<'_>| r.list("block flags", MAX_NAMES, 1, Reader::bool);
        let mut r = Reader::new(bytes);
        let kind = r.u8()?;
        let id = if kind == RING { 0 } else { r.u64()? };
        let message = match kind {
            1 => {
                let (scope, (key, offset)) = (scope(&mut r)?, destination(&mut r)?);
                Self::Get(Get { id, scope, key, offset, names: names(&mut r, chunk_blocks(&scope.shape))? })
            }
            2 => Self::Found { id, scope: scope(&mut r)?, found: flags(&mut r)? },
            3 => {
                Self::Offer(Offer { id, scope: scope(&mut r)?, draining: r.bool()?, names: names(&mut r, MAX_NAMES)? })
            }
            4 => Self::Stored { id, stored: flags(&mut r)? },
            5 => {
                let (ring, shape) = (RingId::decode(&mut r)?, r.shape()?);
                let (layer, first, count, (key, offset)) = (r.u32()?, r.u32()?, r.u32()?, destination(&mut r)?);
                if layer >= shape.layers || !(1..=layer_chunk_blocks(&shape)).contains(&(count as usize)) {
                    return Err(DecodeError::Invalid(
                        "a request for a layer that does not exist, or of an invalid size",
                    ));
                }
                Self::GetLayer(GetLayer { id, ring, shape, layer, first, count, key, offset })
            }
            6 => Self::FoundLayer { id, found: r.bool()? },
            RING => Self::Ring(cooperative::wire::Message::decode(&mut r)?),
            _ => return Err(DecodeError::Invalid("unknown kind of cache message")),
        };
        r.finish().map(|()| message)
    }
}

/// Reads where a request's blocks are to be written.
fn destination(r: &mut Reader<'_>) -> Result<(RemoteKey, u64)> {
    let (key, offset) = (RemoteKey(r.bytes("remote key", MAX_KEY)?.to_vec()), r.u64()?);
    if offset > u64::MAX / 2 {
        return Err(DecodeError::Invalid("the offset of a request is too large"));
    }
    Ok((key, offset))
}
