//! The messages between a ring's runner and its helpers. Decoding bounds their size; the receiver checks the rest.

use super::plan::{Plan, RingId};
use crate::codec::{DecodeError, Reader, Result, WriteExt};
use crate::kv::name::Salt;
use crate::kv::rblock::InstanceId;

/// Most members of a ring.
pub const MAX_MEMBERS: usize = 16;
/// Most tokens in a [`Body::Tokens`], and most rounds in a plan. Either fits in one message of a transport.
pub const MAX_LIST: usize = 1 << 17;
/// A ring covers at most this many tokens, which fit in a connection's send queue.
pub const MAX_TOKENS: usize = 3 << 19;
const MAX_FINGERPRINT: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Message {
    pub ring: RingId,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Body {
    /// The next part of the prompt. All parts precede the invitation.
    Tokens(Vec<u32>),
    Invite(Invitation),
    /// The only message to the runner. `max_rows` is the helper's largest chunk, or 0 if it declines.
    Reply {
        candidate: u32,
        max_rows: u32,
    },
    Start {
        plan: Plan,
        position: u32,
        predecessor: InstanceId,
    },
    /// Unless the plan was `completed`, the helper keeps all blocks cached, for the next ring.
    End {
        completed: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Invitation {
    /// Identifies the receiver in its reply.
    pub candidate: u32,
    pub fingerprint: Vec<u8>,
    pub salt: Salt,
    /// The length of the prompt that was sent.
    pub tokens: u32,
    /// Leading tokens that no helper will compute.
    pub computed: u32,
}

impl RingId {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.runner.0);
        out.put_u64(self.serial);
    }

    pub fn decode(r: &mut Reader<'_>) -> Result<Self> {
        Ok(Self { runner: InstanceId(r.u64()?), serial: r.u64()? })
    }
}

impl Message {
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.ring.encode(out);
        let put_numbers = |out: &mut Vec<u8>, numbers: &[u32]| out.put_list(numbers, |out, n| out.put_u32(*n));
        match &self.body {
            Body::Tokens(tokens) => {
                out.put_u8(1);
                put_numbers(out, tokens);
            }
            Body::Invite(Invitation { candidate, fingerprint, salt, tokens, computed }) => {
                out.put_u8(2);
                out.put_u32(*candidate);
                out.put_bytes(fingerprint);
                out.put(&salt.0);
                out.put_u32(*tokens);
                out.put_u32(*computed);
            }
            Body::Reply { candidate, max_rows } => {
                out.put_u8(3);
                out.put_u32(*candidate);
                out.put_u32(*max_rows);
            }
            Body::Start { plan, position, predecessor } => {
                out.put_u8(4);
                out.put_u32(plan.members);
                out.put_u32(plan.start);
                put_numbers(out, &plan.rounds);
                out.put_u32(*position);
                out.put_u64(predecessor.0);
            }
            Body::End { completed } => {
                out.put_u8(5);
                out.put_u8(u8::from(*completed));
            }
        }
    }

    pub fn decode(r: &mut Reader<'_>) -> Result<Self> {
        let ring = RingId::decode(r)?;
        let body = match r.u8()? {
            1 => Body::Tokens(r.list("tokens", MAX_LIST, 4, Reader::u32)?),
            2 => Body::Invite(Invitation {
                candidate: r.u32()?,
                fingerprint: r.bytes("fingerprint", MAX_FINGERPRINT)?.to_vec(),
                salt: Salt(r.array()?),
                tokens: r.u32()?,
                computed: r.u32()?,
            }),
            3 => Body::Reply { candidate: r.u32()?, max_rows: r.u32()? },
            4 => {
                let (members, start) = (r.u32()?, r.u32()?);
                let (rounds, position) = (r.list("rounds", MAX_LIST, 4, Reader::u32)?, r.u32()?);
                if members as usize > MAX_MEMBERS || position >= members.saturating_sub(1) || rounds.contains(&0) {
                    return Err(DecodeError::Invalid("a ring's plan has an invalid position or an empty chunk"));
                }
                Body::Start { plan: Plan { members, start, rounds }, position, predecessor: InstanceId(r.u64()?) }
            }
            5 => Body::End { completed: r.bool()? },
            _ => return Err(DecodeError::Invalid("unknown kind of ring message")),
        };
        Ok(Self { ring, body })
    }
}
