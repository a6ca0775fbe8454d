//! Little-endian wire encoding and a bounds-checked reader for untrusted messages from other nodes.
//!
//! A list is a u32 length followed by its elements; an option is a 0/1 byte followed by the value, if any.

use crate::kv::rblock::{KvDtype, KvShape};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("the received message is truncated")]
    Truncated,
    #[error("the received message has {0} trailing bytes")]
    Trailing(usize),
    #[error("{what}: length {count} exceeds the limit of {limit}")]
    TooMany {
        /// Name of the list or string field.
        what: &'static str,
        count: usize,
        limit: usize,
    },
    /// A field has a value that the encoder never writes.
    #[error("{0}")]
    Invalid(&'static str),
    #[error(
        "the peer speaks version {theirs} of the {protocol}, this node speaks {ours}: run the same release everywhere"
    )]
    Version { protocol: &'static str, theirs: u8, ours: u8 },
}

pub type Result<T> = std::result::Result<T, DecodeError>;

/// Bounds-checked cursor over a received message.
pub struct Reader<'a> {
    bytes: &'a [u8],
}

macro_rules! read_int {
    ($($name:ident: $type:ty),*) => {$(
        pub fn $name(&mut self) -> Result<$type> {
            self.array().map(<$type>::from_le_bytes)
        }
    )*};
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes }
    }

    read_int!(u8: u8, u16: u16, u32: u32, u64: u64);

    pub fn f32(&mut self) -> Result<f32> {
        self.u32().map(f32::from_bits)
    }

    /// Reads one byte, which must be 0 or 1.
    pub fn bool(&mut self) -> Result<bool> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Invalid("boolean field is neither 0 nor 1")),
        }
    }

    /// Reads the version byte of `protocol` and fails unless it equals `ours`.
    pub fn version(&mut self, protocol: &'static str, ours: u8) -> Result<()> {
        match self.u8()? {
            theirs if theirs == ours => Ok(()),
            theirs => Err(DecodeError::Version { protocol, theirs, ours }),
        }
    }

    pub fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (taken, rest) = self.bytes.split_first_chunk().ok_or(DecodeError::Truncated)?;
        self.bytes = rest;
        Ok(*taken)
    }

    /// Consumes all remaining bytes.
    pub fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.bytes)
    }

    pub fn take(&mut self, len: usize) -> Result<&'a [u8]> {
        let (taken, rest) = self.bytes.split_at_checked(len).ok_or(DecodeError::Truncated)?;
        self.bytes = rest;
        Ok(taken)
    }

    /// Reads the u32 length of a list whose elements take at least `min_size` bytes each. The length is checked against
    /// `limit` and the remaining bytes, so it is safe to allocate that many elements.
    pub fn count(&mut self, what: &'static str, limit: usize, min_size: usize) -> Result<usize> {
        let count = self.u32()? as usize;
        if count > limit {
            return Err(DecodeError::TooMany { what, count, limit });
        }
        if count.saturating_mul(min_size) > self.bytes.len() {
            return Err(DecodeError::Truncated);
        }
        Ok(count)
    }

    /// Reads a length-prefixed list; see [`count`](Self::count) for the limits.
    pub fn list<T>(
        &mut self,
        what: &'static str,
        limit: usize,
        min_size: usize,
        mut item: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        let count = self.count(what, limit, min_size)?;
        (0..count).map(|_| item(self)).collect()
    }

    /// Reads a length-prefixed byte string.
    pub fn bytes(&mut self, what: &'static str, limit: usize) -> Result<&'a [u8]> {
        let len = self.count(what, limit, 1)?;
        self.take(len)
    }

    /// Reads a length-prefixed UTF-8 string.
    pub fn text(&mut self, what: &'static str, limit: usize) -> Result<String> {
        let raw = self.bytes(what, limit)?;
        String::from_utf8(raw.to_vec()).map_err(|_| DecodeError::Invalid("string field is not valid UTF-8"))
    }

    pub fn option<T>(&mut self, value: impl FnOnce(&mut Self) -> Result<T>) -> Result<Option<T>> {
        self.bool()?.then(|| value(self)).transpose()
    }

    /// Reads a KV shape. Rejects dimensions for which a derived size could be 0 or overflow.
    pub fn shape(&mut self) -> Result<KvShape> {
        let shape = KvShape {
            layers: self.u32()?,
            kv_heads: self.u32()?,
            head_dim: self.u32()?,
            block_tokens: self.u32()?,
            dtype: match self.u32()? {
                1 => KvDtype::Bf16,
                2 => KvDtype::F16,
                3 => KvDtype::F32,
                4 => KvDtype::Fp8,
                _ => return Err(DecodeError::Invalid("unknown KV cache dtype")),
            },
        };
        let within = |value: u32, max: u32| (1..=max).contains(&value);
        if within(shape.layers, 4096)
            && within(shape.kv_heads, 1024)
            && within(shape.head_dim, 1024)
            && within(shape.block_tokens, KvShape::MAX_BLOCK_TOKENS)
        {
            Ok(shape)
        } else {
            Err(DecodeError::Invalid("KV shape has a dimension that is 0 or too large"))
        }
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Fails if any bytes are left unread.
    pub fn finish(self) -> Result<()> {
        if self.bytes.is_empty() { Ok(()) } else { Err(DecodeError::Trailing(self.bytes.len())) }
    }
}

/// Appends wire-encoded values to a buffer; the counterpart of [`Reader`].
pub trait WriteExt {
    fn put(&mut self, bytes: &[u8]);

    fn put_u8(&mut self, v: u8) {
        self.put(&[v]);
    }
    fn put_u32(&mut self, v: u32) {
        self.put(&v.to_le_bytes());
    }
    fn put_u64(&mut self, v: u64) {
        self.put(&v.to_le_bytes());
    }
    fn put_f32(&mut self, v: f32) {
        self.put_u32(v.to_bits());
    }
    /// Appends a length as u32. All lists have limits far below 2³² entries.
    fn put_count(&mut self, n: usize) {
        self.put_u32(n as u32);
    }
    /// Appends a length-prefixed byte string.
    fn put_bytes(&mut self, bytes: &[u8]) {
        self.put_count(bytes.len());
        self.put(bytes);
    }
    /// Appends a length-prefixed list.
    fn put_list<T>(&mut self, items: &[T], mut put: impl FnMut(&mut Self, &T)) {
        self.put_count(items.len());
        items.iter().for_each(|item| put(self, item));
    }
    fn put_option<T>(&mut self, value: &Option<T>, put: impl FnOnce(&mut Self, &T)) {
        self.put_u8(value.is_some().into());
        if let Some(value) = value {
            put(self, value);
        }
    }
    /// Appends a KV shape (20 bytes).
    fn put_shape(&mut self, shape: &KvShape) {
        for size in [shape.layers, shape.kv_heads, shape.head_dim, shape.block_tokens] {
            self.put_u32(size);
        }
        self.put_u32(match shape.dtype {
            KvDtype::Bf16 => 1,
            KvDtype::F16 => 2,
            KvDtype::F32 => 3,
            KvDtype::Fp8 => 4,
        });
    }
}

impl WriteExt for Vec<u8> {
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}
