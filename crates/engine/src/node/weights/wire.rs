//! The messages of the weight exchange. A rank sends requests on the connections that it has opened, with the identity of
//! its files as the hello, and gets each chunk back as one message.

use distkv_model::stream::CHUNK_BYTES;

/// A chunk's id and checksum follow its bytes.
pub const TRAILER_BYTES: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ChunkId {
    /// An index into [`files`](distkv_model::stream::files).
    pub file: u32,
    pub offset: u64,
    pub len: u32,
}

impl ChunkId {
    fn encode(self) -> Vec<u8> {
        [&self.file.to_le_bytes()[..], &self.offset.to_le_bytes(), &self.len.to_le_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (file, rest) = bytes.split_first_chunk()?;
        let (offset, rest) = rest.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let file = u32::from_le_bytes(*file);
        let offset = u64::from_le_bytes(*offset);
        let len = u32::from_le_bytes(*len);
        let is_valid = (1..=CHUNK_BYTES).contains(&(len as usize)) && offset.checked_add(len.into()).is_some();
        is_valid.then_some((Self { file, offset, len }, rest))
    }
}

pub struct WeightsQuery {
    pub id: ChunkId,
    /// The request comes from the same host, and may be passed on to another.
    pub may_forward: bool,
}

impl WeightsQuery {
    pub fn encode(&self) -> Vec<u8> {
        [self.id.encode(), vec![self.may_forward.into()]].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (id, &[flag @ 0..=1]) = ChunkId::decode(bytes)? else { return None };
        Some(Self { id, may_forward: flag == 1 })
    }
}

/// Makes the message of a chunk. Its checksum is computed where it was read from storage.
pub fn seal(id: ChunkId, mut bytes: Vec<u8>) -> Vec<u8> {
    let crc = crc32fast::hash(&bytes);
    bytes.extend(id.encode().into_iter().chain(crc.to_le_bytes()));
    bytes
}

/// The id of the chunk in `message`, if that is intact. The message begins with the chunk's bytes.
pub fn verify(message: &[u8]) -> Option<ChunkId> {
    let (bytes, trailer) = message.split_at(message.len().checked_sub(TRAILER_BYTES)?);
    let (id, crc) = ChunkId::decode(trailer)?;
    (bytes.len() == id.len as usize && crc == crc32fast::hash(bytes).to_le_bytes()).then_some(id)
}
