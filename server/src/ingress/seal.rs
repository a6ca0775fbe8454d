//! Authenticated encryption of forwarded requests and their replies. The keys are derived from the cluster key, so a
//! peer without it can neither read requests nor have any run.
//!
//! Each reply has its own key, derived from the request id, and its frames are numbered. A dropped, duplicated or
//! reordered frame, or one from another reply, is detected.

use std::marker::PhantomData;

use distkv_cluster::control::seal::{KEY_BYTES, OVERHEAD, Seal};
use distkv_codec::DecodeError;

use super::wire::{Event, ForwardedRequest, Frame, MAX_FRAME};

/// What is wrong with a frame of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidReply(pub &'static str);

const REQUEST_LABEL: [u8; 16] = *b"distkv/orders/v1";
const REPLY_LABEL: [u8; 16] = *b"distkv/answer/v1";

/// A cluster's keys for forwarded requests.
pub struct Keys {
    key: [u8; KEY_BYTES],
    requests: Seal,
}

impl Keys {
    /// `key` must be shared by the whole cluster and used for nothing else.
    pub fn new(key: [u8; KEY_BYTES]) -> Self {
        Self { requests: Seal::new(&blake3::derive_key("distkv orders v1", &key), REQUEST_LABEL), key }
    }

    /// Encodes and encrypts a request.
    pub fn seal_request(&self, forwarded: &ForwardedRequest) -> Vec<u8> {
        let mut plain = Vec::with_capacity(4 * forwarded.request.prompt.len() + 256);
        forwarded.encode(&mut plain);
        self.seal(&plain)
    }

    pub(crate) fn seal(&self, plain: &[u8]) -> Vec<u8> {
        self.requests.seal(rand::random(), plain)
    }

    /// `None` if `sealed` was not encrypted with these keys.
    pub(crate) fn open(&self, sealed: &[u8]) -> Option<Vec<u8>> {
        self.requests.open(sealed)
    }

    /// Whether `header` is the [proof](Self::proof) for a body of this many `bytes`.
    pub(crate) fn is_proof(&self, header: &[u8], bytes: Option<u64>) -> bool {
        blake3::Hash::from_hex(header).is_ok_and(|proof| bytes.is_some_and(|bytes| proof == self.proof(bytes)))
    }

    /// Shows that the sender of a body of this many `bytes` has the key, before the body is read.
    pub fn proof(&self, bytes: u64) -> blake3::Hash {
        blake3::keyed_hash(&blake3::derive_key("distkv order proof v1", &self.key), &bytes.to_le_bytes())
    }

    /// Decrypts and decodes a request. Returns `None` if it was not encrypted with this cluster's key.
    pub fn open_request(&self, sealed: &[u8]) -> Option<Result<ForwardedRequest, DecodeError>> {
        self.open(sealed).map(|plain| ForwardedRequest::decode(&plain))
    }

    /// Creates the codec that encrypts or decrypts the reply frames of request `id`.
    pub fn reply_codec(&self, id: &[u8; 16]) -> ReplyCodec {
        self.codec(id)
    }

    pub(crate) fn codec<P>(&self, id: &[u8; 16]) -> ReplyCodec<P> {
        let mut hasher = blake3::Hasher::new_derive_key("distkv answer v1");
        hasher.update(&self.key).update(id);
        ReplyCodec { seal: Seal::new(hasher.finalize().as_bytes(), REPLY_LABEL), number: 0, payload: PhantomData }
    }
}

/// What a numbered frame of a reply holds.
pub trait Payload: Sized {
    fn encode(self, number: u32, out: &mut Vec<u8>);
    fn decode(bytes: &[u8]) -> Result<(u32, Self), DecodeError>;
}

impl Payload for Event {
    fn encode(self, number: u32, out: &mut Vec<u8>) {
        Frame { number, event: self }.encode(out);
    }

    fn decode(bytes: &[u8]) -> Result<(u32, Self), DecodeError> {
        Frame::decode(bytes).map(|frame| (frame.number, frame.event))
    }
}

/// Encodes (on the runner) or decodes (on the ingress) the frames of one reply.
pub struct ReplyCodec<P = Event> {
    seal: Seal,
    /// Sequence number of the next frame.
    number: u32,
    payload: PhantomData<P>,
}

impl<P: Payload> ReplyCodec<P> {
    /// Encodes `event` as the next reply frame, encrypted and length-prefixed.
    pub fn encode(&mut self, event: P) -> Vec<u8> {
        let mut plain = Vec::with_capacity(64);
        event.encode(self.number, &mut plain);
        self.number = self.number.wrapping_add(1);
        let sealed = self.seal.seal(rand::random(), &plain);
        [&(sealed.len() as u32).to_le_bytes()[..], &sealed].concat()
    }

    /// Removes and decodes the next frame from the front of `received`. Returns `None` if it is incomplete.
    pub fn decode(&mut self, received: &mut Vec<u8>) -> Result<Option<P>, InvalidReply> {
        let Some(&prefix) = received.first_chunk::<4>() else { return Ok(None) };
        let len = u32::from_le_bytes(prefix) as usize;
        if !(OVERHEAD..=MAX_FRAME).contains(&len) {
            return Err(InvalidReply("reply frame length is out of range"));
        }
        let Some(sealed) = received.get(4..4 + len) else { return Ok(None) };
        let plain = self.seal.open(sealed).ok_or(InvalidReply("reply frame failed authentication"))?;
        let (number, event) = P::decode(&plain).map_err(|_| InvalidReply("reply frame is malformed"))?;
        if number != self.number {
            return Err(InvalidReply("reply frame is out of order"));
        }
        self.number = self.number.wrapping_add(1);
        received.drain(..4 + len);
        Ok(Some(event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(codec: &mut ReplyCodec, bytes: &[u8]) -> Result<Option<Event>, InvalidReply> {
        codec.decode(&mut bytes.to_vec())
    }

    #[test]
    fn frames_decode_once_in_order_and_only_in_their_own_reply() {
        let keys = Keys::new([7; 32]);
        let mut encoder = keys.reply_codec(&[1; 16]);
        let token = |index| Event::Token { index, id: 5, logprobs: None };
        let frames: Vec<Vec<u8>> = (0..3).map(|index| encoder.encode(token(index))).collect();
        let mut decoder = keys.reply_codec(&[1; 16]);
        let mut received = frames[..2].concat();
        assert_eq!(decoder.decode(&mut received), Ok(Some(token(0))));
        assert_eq!(decoder.decode(&mut received), Ok(Some(token(1))));
        assert_eq!(decoder.decode(&mut received), Ok(None));
        assert!(decoded(&mut decoder, &frames[1]).is_err(), "duplicate frame");
        assert_eq!(decoded(&mut keys.reply_codec(&[1; 16]), &frames[0]), Ok(Some(token(0))));
        assert!(decoded(&mut keys.reply_codec(&[1; 16]), &frames[1]).is_err(), "skipped frame");
        assert!(decoded(&mut keys.reply_codec(&[2; 16]), &frames[0]).is_err(), "frame of another reply");
        assert!(decoded(&mut Keys::new([8; 32]).reply_codec(&[1; 16]), &frames[0]).is_err(), "wrong key");
        for end in 0..frames[2].len() {
            assert_eq!(decoded(&mut decoder, &frames[2][..end]), Ok(None));
        }
        for byte in 4..frames[2].len() {
            let mut corrupted = frames[2].clone();
            corrupted[byte] ^= 1;
            assert!(decoded(&mut decoder, &corrupted).is_err(), "byte {byte}");
        }
        assert!(decoded(&mut decoder, &u32::MAX.to_le_bytes()).is_err(), "length is checked before the body arrives");
        assert_eq!(decoded(&mut decoder, &frames[2]), Ok(Some(token(2))));
    }
}
