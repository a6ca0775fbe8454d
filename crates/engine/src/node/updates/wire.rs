//! The calls between the members of a group, and their replies. Both are sealed with the group's key, and decoded only
//! if they are authentic. [`MAX_CALL_BYTES`] bounds their lists.

use distkv_cluster::control::seal::{KEY_BYTES, Seal};
use distkv_cluster::updates::message::Call;
use distkv_codec::Protocol;
use distkv_error::Problem;
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;
use serde::{Deserialize, Serialize};

const PROTOCOL: Protocol = Protocol { name: "update protocol", version: 2 };
/// Enough for the largest state. A reply may have an adapter instead.
pub const MAX_CALL_BYTES: usize = 32 << 20;

/// Random. It ties a reply to its call.
pub type CallId = [u8; 16];

#[derive(Debug, Serialize, Deserialize)]
pub enum UpdateQuery {
    /// The reply is a [`Report`](distkv_cluster::updates::message::Report).
    Report(Call),
    /// The reply has the encoded adapter, and is empty if the instance does not have it.
    Adapter(AdapterId),
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Envelope {
    pub id: CallId,
    pub from: InstanceId,
    pub to: InstanceId,
    pub request: UpdateQuery,
}

#[derive(Clone, Copy)]
pub struct Codec(pub [u8; KEY_BYTES]);

impl Codec {
    const CALL_LABEL: [u8; 16] = *b"distkv/update/v1";

    pub fn seal_call(&self, envelope: &Envelope) -> Vec<u8> {
        let mut plain = Vec::new();
        PROTOCOL.encode(envelope, &mut plain);
        Seal::new(&self.0, Self::CALL_LABEL).seal(rand::random(), &plain)
    }

    pub fn open_call(&self, sealed: &[u8]) -> Result<Envelope, Problem> {
        let plain = Seal::new(&self.0, Self::CALL_LABEL).open(sealed).ok_or("the call has another key")?;
        PROTOCOL.decode(&plain).map_err(|error| Problem(error.to_string()))
    }

    pub fn seal_reply(&self, id: CallId, plain: &[u8]) -> Vec<u8> {
        Seal::new(&self.0, id).seal(rand::random(), plain)
    }

    pub fn open_reply(&self, id: CallId, sealed: &[u8]) -> Result<Vec<u8>, Problem> {
        Seal::new(&self.0, id).open(sealed).ok_or_else(|| "the reply is not authentic".into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_need_the_key_and_a_reply_belongs_to_its_call() {
        let codec = Codec([1; 32]);
        let other = Codec([2; 32]);
        let request = UpdateQuery::Adapter(AdapterId([0; 32]));
        let call = codec.seal_call(&Envelope { id: [3; 16], from: InstanceId(1), to: InstanceId(2), request });
        assert!(codec.open_call(&call).is_ok() && other.open_call(&call).is_err());
        let reply = codec.seal_reply([3; 16], &[7; 300]);
        assert_eq!(codec.open_reply([3; 16], &reply), Ok(vec![7; 300]));
        assert!(codec.open_reply([4; 16], &reply).is_err() && other.open_reply([3; 16], &reply).is_err());
        assert!((0..reply.len()).all(|end| codec.open_reply([3; 16], &reply[..end]).is_err()));
    }
}
