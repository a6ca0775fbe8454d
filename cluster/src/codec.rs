//! Encodings of messages between nodes. All received bytes are untrusted.
//!
//! A message type derives `Serialize` and `Deserialize` and goes through [`encode`] and [`decode`], or through a
//! [`Protocol`], which adds a version byte. The format is postcard: fields in order, integers as varints, variants by
//! their index. Changing or reordering fields or variants therefore needs a new protocol version. The type's author must:
//!
//! - bound each list with [`at_most`];
//! - check the values after decoding, with [`ensure`] and [`check_shape`], including that floats are finite;
//! - keep the type from being recursive, because a sender could then overflow the stack.
//!
//! Messages that are sent in every step use [`Reader`] and [`WriteExt`] instead, whose sizes are fixed: integers are
//! little-endian, a list is a u32 length followed by its elements, and an option is a 0/1 byte followed by the value.

use std::any::type_name;
use std::cell::Cell;
use std::marker::PhantomData;

use postcard::ser_flavors::Size;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::kv::name::BlockHash;
use crate::kv::rblock::{KvDtype, KvShape};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("the received message is truncated")]
    Truncated,
    #[error("the received message has {0} trailing bytes")]
    Trailing(usize),
    #[error("{what}: length {count} exceeds the limit of {limit}")]
    TooMany {
        /// Name of the field, or of the type of its elements.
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

/// Appends the encoding of `value` to `out`. Its lists must be within the limits that the receiver applies.
pub fn encode<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) {
    *out = postcard::to_extend(value, std::mem::take(out)).expect("the type has a postcard encoding");
}

/// The number of bytes that [`encode`] appends.
pub fn encoded_len<T: Serialize + ?Sized>(value: &T) -> usize {
    postcard::serialize_with_flavor(value, Size::default()).expect("the type has a postcard encoding")
}

/// Decodes all of `bytes`, and accepts only what [`encode`] would have written. Never panics, whatever the input.
pub fn decode<'a, T: Serialize + Deserialize<'a>>(bytes: &'a [u8]) -> Result<T> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|error| match error {
        postcard::Error::DeserializeUnexpectedEnd => DecodeError::Truncated,
        postcard::Error::DeserializeBadUtf8 => DecodeError::Invalid("string field is not valid UTF-8"),
        _ => LIST_ERROR.take().unwrap_or(DecodeError::Invalid("a field has an unknown tag or is out of range")),
    })?;
    if !rest.is_empty() {
        return Err(DecodeError::Trailing(rest.len()));
    }
    ensure(encoded_len(&value) == bytes.len(), "an integer is not in its shortest encoding")?;
    Ok(value)
}

/// A family of messages that begin with a version byte, so that releases which cannot work together say so.
pub struct Protocol {
    pub name: &'static str,
    pub version: u8,
}

impl Protocol {
    pub fn encode<T: Serialize + ?Sized>(&self, value: &T, out: &mut Vec<u8>) {
        out.push(self.version);
        encode(value, out);
    }

    pub fn decode<'a, T: Serialize + Deserialize<'a>>(&self, bytes: &'a [u8]) -> Result<T> {
        let mut reader = Reader::new(bytes);
        reader.version(self.name, self.version)?;
        decode(reader.rest())
    }
}

thread_local! {
    /// Carries the error of [`at_most`] to [`decode`], because postcard discards the contents of custom errors.
    static LIST_ERROR: Cell<Option<DecodeError>> = const { Cell::new(None) };
}

/// Limits the length of a list field: `#[serde(deserialize_with = "at_most::<LIMIT, _, _>")]`. The length is checked
/// against `LIMIT` and against the size of the message before anything is allocated.
pub fn at_most<'de, const LIMIT: usize, D, T>(deserializer: D) -> std::result::Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    struct List<T, const LIMIT: usize>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>, const LIMIT: usize> Visitor<'de> for List<T, LIMIT> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(f, "a list of at most {LIMIT} elements")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> std::result::Result<Vec<T>, A::Error> {
            let error = match list.size_hint() {
                // Postcard withholds a length that exceeds the number of remaining bytes.
                None => DecodeError::Truncated,
                Some(count) if count > LIMIT => DecodeError::TooMany { what: type_name::<T>(), count, limit: LIMIT },
                Some(_) => return std::iter::from_fn(|| list.next_element().transpose()).collect(),
            };
            LIST_ERROR.set(Some(error));
            Err(A::Error::custom(error))
        }
    }

    deserializer.deserialize_seq(List::<T, LIMIT>(PhantomData))
}

/// Encodes a [`BlockHash`] field: `#[serde(with = "HashBytes")]`.
#[derive(Serialize, Deserialize)]
#[serde(remote = "BlockHash")]
pub struct HashBytes(pub [u8; 16]);

/// Fails with `problem` unless a condition on received values `holds`.
pub fn ensure(holds: bool, problem: &'static str) -> Result<()> {
    if holds { Ok(()) } else { Err(DecodeError::Invalid(problem)) }
}

/// Rejects a received KV shape for which a derived size could be 0 or overflow.
pub fn check_shape(shape: &KvShape) -> Result<()> {
    let KvShape { layers, kv_heads, head_dim, block_tokens, .. } = *shape;
    let limits = [(layers, 4096), (kv_heads, 1024), (head_dim, 1024), (block_tokens, KvShape::MAX_BLOCK_TOKENS)];
    let is_valid = limits.into_iter().all(|(size, limit)| (1..=limit).contains(&size));
    ensure(is_valid, "KV shape has a dimension that is 0 or too large")
}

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

    /// Reads a KV shape that passes [`check_shape`].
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
        check_shape(&shape).map(|()| shape)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Sample {
        Number(u32),
        List(#[serde(deserialize_with = "at_most::<2, _, _>")] Vec<u16>),
        Hash(#[serde(with = "HashBytes")] BlockHash),
    }

    #[test]
    fn values_round_trip_and_are_appended() {
        for value in [Sample::Number(u32::MAX), Sample::List(vec![1, 300]), Sample::Hash(BlockHash([255; 16]))] {
            let mut bytes = vec![9];
            encode(&value, &mut bytes);
            assert_eq!((bytes[0], bytes.len()), (9, 1 + encoded_len(&value)));
            assert_eq!(decode(&bytes[1..]), Ok(value));
        }
    }

    #[test]
    fn each_kind_of_damage_has_its_own_error() {
        let error = |bytes: &[u8]| decode::<Sample>(bytes).unwrap_err();
        assert_eq!(error(&[0, 0x80]), DecodeError::Truncated);
        assert_eq!(error(&[0, 1, 1, 1]), DecodeError::Trailing(2));
        assert_eq!(error(&[0, 0x81, 0]), DecodeError::Invalid("an integer is not in its shortest encoding"));
        assert_eq!(error(&[1, 3, 1, 2, 3]), DecodeError::TooMany { what: "u16", count: 3, limit: 2 });
        assert_eq!(error(&[1, 0xff, 0xff, 0xff, 0xff, 0x0f]), DecodeError::Truncated);
        assert_eq!(error(&[3]), DecodeError::Invalid("a field has an unknown tag or is out of range"));
    }
}
