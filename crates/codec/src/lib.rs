//! Encodings of messages between nodes. All received bytes are untrusted.
//!
//! A message type derives `Serialize` and `Deserialize` and goes through [`encode`] and [`decode`], or through a
//! [`Protocol`], which adds a version byte. The format is postcard: fields in order, integers as varints, variants by
//! their index. Changing or reordering fields or variants therefore needs a new protocol version. The type's author must:
//!
//! - bound each list with [`at_most`];
//! - check the values after decoding, with [`ensure`] and [`check_shape`], including that floats are finite;
//! - keep the type from being recursive, because a sender could then overflow the stack.

use std::any::type_name;
use std::cell::Cell;
use std::marker::PhantomData;

use distkv_kv::rblock::KvShape;
use postcard::{DecodeError as Field, DeserializerError};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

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
    postcard::to_extend(value, out).expect("the type has a postcard encoding");
}

pub fn to_vec<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("the type has a postcard encoding")
}

/// The number of bytes that [`encode`] appends.
pub fn encoded_len<T: Serialize + ?Sized>(value: &T) -> usize {
    postcard::serialized_size(value).expect("the type has a postcard encoding")
}

/// Decodes all of `bytes`, and accepts only what [`encode`] would have written. Never panics, whatever the input.
pub fn decode<'a, T: Serialize + Deserialize<'a>>(bytes: &'a [u8]) -> Result<T> {
    let (value, rest) = decode_header(bytes)?;
    if rest.is_empty() { Ok(value) } else { Err(DecodeError::Trailing(rest.len())) }
}

/// Like [`decode`], for a value that is followed by a payload, which it returns too.
pub fn decode_header<'a, T: Serialize + Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8])> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|error| match error {
        DeserializerError::Decode(Field::Pop(_)) => DecodeError::Truncated,
        DeserializerError::Decode(Field::BadUtf8) => DecodeError::Invalid("string field is not valid UTF-8"),
        _ => LIST_ERROR.take().unwrap_or(DecodeError::Invalid("a field has an unknown tag or is out of range")),
    })?;
    ensure(encoded_len(&value) + rest.len() == bytes.len(), "an integer is not in its shortest encoding")?;
    Ok((value, rest))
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
        decode(self.check_version(bytes)?)
    }

    /// Returns the bytes that follow the version.
    pub fn check_version<'a>(&self, bytes: &'a [u8]) -> Result<&'a [u8]> {
        match *bytes.first().ok_or(DecodeError::Truncated)? {
            theirs if theirs == self.version => Ok(&bytes[1..]),
            theirs => Err(DecodeError::Version { protocol: self.name, theirs, ours: self.version }),
        }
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

#[cfg(test)]
mod tests {
    use distkv_kv::name::BlockHash;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Sample {
        Number(u32),
        List(#[serde(deserialize_with = "at_most::<2, _, _>")] Vec<u16>),
        Hash(BlockHash),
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
