//! The stored format, version 1, as described in docs/formats.md. Every input is untrusted.

use std::fmt;

use distkv_kv::name::BlockName;
use distkv_kv::rblock::{KvDtype, KvShape};

const MAGIC: &[u8; 8] = b"DISTKVPK";
const VERSION: u32 = 1;
/// Blocks start at multiples of this, as `O_DIRECT` requires.
pub const ALIGN: usize = 4096;
/// Maximum number of blocks in a pack.
pub const MAX_BLOCKS: usize = 1024;
pub const MAX_BLOCK_BYTES: usize = 1 << 30;
const FIXED_BYTES: usize = 44;
const ENTRY_BYTES: usize = BlockName::BYTES + 4;

/// Why a file is not a pack that this version can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("not a pack file")]
    Foreign,
    #[error("format version {0} is not supported")]
    Version(u32),
    #[error("the header is truncated or corrupt")]
    Corrupt,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub name: BlockName,
    /// See [`checksum`].
    pub checksum: u32,
}

/// The header of a pack, an immutable file of blocks of one shape.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// The last clear that the writer knew of. A later clear invalidates the pack.
    pub cleared_at: u64,
    pub shape: KvShape,
    pub entries: Vec<Entry>,
}

impl Header {
    /// Size of the header of a pack of `blocks` blocks, with padding.
    pub const fn padded_len(blocks: usize) -> usize {
        (FIXED_BYTES + blocks * ENTRY_BYTES + blake3::OUT_LEN).next_multiple_of(ALIGN)
    }

    /// The file offset of the block at `position`; one past the last block gives the file's size.
    pub fn offset(&self, position: usize) -> u64 {
        Self::padded_len(self.entries.len()) as u64 + position as u64 * stride(&self.shape) as u64
    }

    /// The header without padding.
    pub fn encode(&self) -> Vec<u8> {
        assert!((1..=MAX_BLOCKS).contains(&self.entries.len()));
        let KvShape { layers, kv_heads, head_dim, block_tokens, dtype } = self.shape;
        let dtype = match dtype {
            KvDtype::Bf16 => 0,
            KvDtype::F16 => 1,
            KvDtype::F32 => 2,
            KvDtype::Fp8 => 3,
        };
        let mut bytes = MAGIC.to_vec();
        for word in [VERSION, self.entries.len() as u32, layers, kv_heads, head_dim, block_tokens, dtype] {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        bytes.extend_from_slice(&self.cleared_at.to_le_bytes());
        for entry in &self.entries {
            bytes.extend_from_slice(&entry.name.to_bytes());
            bytes.extend_from_slice(&entry.checksum.to_le_bytes());
        }
        let hash = blake3::hash(&bytes);
        bytes.extend_from_slice(hash.as_bytes());
        bytes
    }

    /// Parses the header at the start of `file`.
    pub fn decode(file: &[u8]) -> Result<Self, FormatError> {
        let rest = &mut file.strip_prefix(MAGIC).ok_or(FormatError::Foreign)?;
        let mut word = || take(rest).map(u32::from_le_bytes);
        match word()? {
            VERSION => {}
            other => return Err(FormatError::Version(other)),
        }
        let blocks = word()?;
        let layers = word()?;
        let kv_heads = word()?;
        let head_dim = word()?;
        let block_tokens = word()?;
        let dtype = match word()? {
            0 => KvDtype::Bf16,
            1 => KvDtype::F16,
            2 => KvDtype::F32,
            3 => KvDtype::Fp8,
            _ => return Err(FormatError::Corrupt),
        };
        let shape = KvShape { layers, kv_heads, head_dim, block_tokens, dtype };
        if !(1..=MAX_BLOCKS).contains(&(blocks as usize)) || !is_storable(&shape) {
            return Err(FormatError::Corrupt);
        }
        let cleared_at = u64::from_le_bytes(take(rest)?);
        let entry =
            |_| Ok(Entry { name: BlockName::from_bytes(take(rest)?), checksum: u32::from_le_bytes(take(rest)?) });
        let entries = (0..blocks).map(entry).collect::<Result<_, _>>()?;
        let hash = blake3::hash(&file[..file.len() - rest.len()]);
        if take(rest)? != *hash.as_bytes() {
            return Err(FormatError::Corrupt);
        }
        Ok(Self { cleared_at, shape, entries })
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], FormatError> {
    let (bytes, after) = rest.split_first_chunk().ok_or(FormatError::Corrupt)?;
    *rest = after;
    Ok(*bytes)
}

/// True if a block of `shape` has between 1 and [`MAX_BLOCK_BYTES`] bytes.
pub fn is_storable(shape: &KvShape) -> bool {
    let factors = [shape.layers, shape.kv_heads, shape.head_dim, shape.block_tokens];
    let bytes = factors.into_iter().try_fold(2 * shape.dtype.size(), |bytes, n| bytes.checked_mul(n as usize));
    bytes.is_some_and(|bytes| (1..=MAX_BLOCK_BYTES).contains(&bytes))
}

/// Distance between the blocks of a pack.
pub fn stride(shape: &KvShape) -> usize {
    shape.block_bytes().next_multiple_of(ALIGN)
}

/// CRC-32 of a block's name and KV, so that intact KV under another name fails too.
pub fn checksum(name: BlockName, kv: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&name.to_bytes());
    hasher.update(kv);
    hasher.finalize()
}

/// The name of one of the cache's files. Files with other names are never read or deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum FileName {
    /// A complete pack with a random id.
    Pack(u64),
    /// A pack that is being written. Its name reserves its final size within the limit.
    Partial { id: u64, bytes: u64 },
    /// An empty file that records the time of a clear.
    Cleared(u64),
}

impl FileName {
    /// The name that a partial file gets when it is complete.
    pub fn published(self) -> Option<Self> {
        if let Self::Partial { id, .. } = self { Some(Self::Pack(id)) } else { None }
    }

    pub fn parse(name: &str) -> Option<Self> {
        let number = |text: &str| {
            let is_canonical = text.len() == 16 && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
            u64::from_str_radix(text, 16).ok().filter(|_| is_canonical)
        };
        match name.split_once('.')? {
            (id, "pack") => Some(Self::Pack(number(id)?)),
            (time, "cleared") => Some(Self::Cleared(number(time)?)),
            (stem, "partial") => {
                let (id, bytes) = stem.split_once('-')?;
                Some(Self::Partial { id: number(id)?, bytes: number(bytes)? })
            }
            _ => None,
        }
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pack(id) => write!(f, "{id:016x}.pack"),
            Self::Partial { id, bytes } => write!(f, "{id:016x}-{bytes:016x}.partial"),
            Self::Cleared(time) => write!(f, "{time:016x}.cleared"),
        }
    }
}
