//! What a front and an upstream send each other: one [`Call`], and then [`Reply`] frames. Both are sealed like
//! [forwarded requests](crate::ingress::wire), but with keys of their own.
//!
//! Any change to these types, or to the steps of a [transcript](super::transcript), needs a new protocol version.

use distkv_cluster::control::residency_row::ModelId;
use distkv_codec::{Protocol, Result, decode_header, ensure};
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;
use serde::{Deserialize, Serialize};

use crate::arrival::Origin;
use crate::ingress::Payload;
use crate::keys::Presented;

const PROTOCOL: Protocol = Protocol { name: "protocol between front and upstream", version: 2 };
pub(crate) const PATH: &str = "/peer/relay";
/// The most bytes of a journal, and of a body, in one frame.
pub(super) const PART_BYTES: usize = 128 << 10;
/// A stream with a longer journal is not continued after a failure.
pub(super) const MAX_JOURNAL_BYTES: usize = 16 << 20;
/// The most bytes of an encoded [`Call`] without its journal and its body.
pub(super) const MAX_CALL_BYTES: usize = 64 << 10;

/// The journal and the body follow it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Call {
    /// Protects against replays, and gives the reply its key.
    pub id: [u8; 16],
    pub from: InstanceId,
    pub to: InstanceId,
    pub ask: Ask,
    pub journal_bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Ask {
    /// For the upstream's own [listing](super::Listing).
    Listing,
    Request(RequestHead),
    /// For what the upstream has [saved](super::inherit) of a model, if that was in this update group.
    State(ModelId, u64),
    Adapter(ModelId, u64, AdapterId),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct RequestHead {
    pub method: String,
    pub path: String,
    /// The client's API key, which the upstream checks too.
    pub key: Presented,
    pub request_id: Option<String>,
    pub origin: Origin,
    pub quote: Option<Quote>,
    pub model: Option<Chosen>,
}

/// The model for which the front has chosen the upstream. The body may name none, and the upstream's default may differ.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Chosen(pub String);

/// The seconds for which the front expects the request to wait for its model. An upstream at which it would wait much
/// longer declines it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Quote(pub f64);

impl Call {
    pub fn encode(&self, journal: &[u8], body: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(journal.len() + body.len() + 256);
        PROTOCOL.encode(self, &mut bytes);
        bytes.extend_from_slice(journal);
        bytes.extend_from_slice(body);
        bytes
    }

    /// Also returns the journal and the body.
    pub fn decode(bytes: &[u8]) -> Result<(Self, &[u8], &[u8])> {
        let (call, rest): (Self, _) = decode_header(PROTOCOL.check_version(bytes)?)?;
        ensure(call.journal_bytes <= rest.len().min(MAX_JOURNAL_BYTES), "the journal is too long")?;
        let (journal, body) = rest.split_at(call.journal_bytes);
        Ok((call, journal, body))
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Reply {
    Heartbeat,
    /// Precedes the parts.
    Head(ResponseHead),
    /// `end` is set in the last part of a piece.
    Part {
        journal: Vec<u8>,
        body: Vec<u8>,
        end: Option<End>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct ResponseHead {
    pub status: u16,
    /// The body is server-sent events; otherwise it is one piece of JSON.
    pub is_stream: bool,
    pub outcome: Outcome,
    pub retry_after: Option<u32>,
}

/// Whether another upstream could do better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outcome {
    Final,
    /// The upstream lacks an adapter or a stored response, which another may have.
    Missing,
    Failed,
    /// See [`Quote`].
    Declined,
}

/// What follows a [`Piece`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum End {
    #[default]
    More,
    /// The response is complete, or has failed for good.
    Last,
    /// The piece reports a failure that another upstream may not have.
    Failure,
}

/// A part of a response that a client gets entirely or not at all, with the steps that have led to it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Piece {
    pub journal: Vec<u8>,
    pub body: Vec<u8>,
    pub end: End,
}

impl Piece {
    pub(super) fn parts(&self) -> impl Iterator<Item = Reply> {
        let count = self.journal.len().max(self.body.len()).div_ceil(PART_BYTES).max(1);
        (0..count).map(move |index| {
            let part = |bytes: &[u8]| bytes.chunks(PART_BYTES).nth(index).unwrap_or_default().to_vec();
            let end = (index + 1 == count).then_some(self.end);
            Reply::Part { journal: part(&self.journal), body: part(&self.body), end }
        })
    }
}

impl Payload for Reply {
    fn encode(self, number: u32, out: &mut Vec<u8>) {
        distkv_codec::encode(&(number, self), out);
    }

    fn decode(bytes: &[u8]) -> Result<(u32, Self)> {
        distkv_codec::decode(bytes)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::ingress::Keys;

    #[test]
    fn a_large_piece_arrives_in_frames_within_the_limit() {
        let piece = Piece { journal: vec![255; PART_BYTES + 1], body: vec![254; 3 * PART_BYTES], end: End::Last };
        let [mut sender, mut receiver] = [(); 2].map(|()| Keys::new([1; 32]).codec::<Reply>(&[2; 16]));
        let mut received: Vec<u8> = piece.parts().flat_map(|part| sender.encode(part)).collect();
        let (mut whole, mut ends) = (Piece { end: End::Last, ..Piece::default() }, Vec::new());
        while let Some(Reply::Part { journal, body, end }) = receiver.decode(&mut received).unwrap() {
            whole.journal.extend(journal);
            whole.body.extend(body);
            ends.push(end);
        }
        assert_eq!((whole, ends), (piece, vec![None, None, Some(End::Last)]));
    }

    proptest! {
        #[test]
        fn a_damaged_call_is_an_error_or_encodes_to_the_same_bytes(damage in vec(any::<(u8, u8)>(), 0..4)) {
            let (method, path, origin) = ("POST".into(), "/tokenize".into(), Origin { id: 5, created: 6 });
            let key = Presented(Some([7; 32]));
            let ask = Ask::Request(RequestHead { method, path, key, request_id: None, origin, quote: None, model: None });
            let call = Call { id: [1; 16], from: InstanceId(2), to: InstanceId(3), ask, journal_bytes: 2 };
            let mut bytes = call.encode(b"ab", b"{}");
            prop_assert_eq!(Call::decode(&bytes).unwrap(), (call, &b"ab"[..], &b"{}"[..]));
            let length = bytes.len();
            damage.into_iter().for_each(|(at, byte)| bytes[usize::from(at) % length] = byte);
            if let Ok((call, journal, body)) = Call::decode(&bytes) {
                prop_assert_eq!(&call.encode(journal, body), &bytes);
            }
        }
    }
}
