//! The messages between a ring's runner and its helpers. Decoding bounds their size; the receiver checks the rest.

use distkv_kv::name::{ImageSpan, Salt, Variant};
use distkv_kv::rblock::InstanceId;
use serde::{Deserialize, Serialize};

use super::plan::{RingId, RingPlan};
use distkv_codec::{Result, at_most, ensure};

/// Most members of a ring.
pub const MAX_MEMBERS: usize = 16;
/// Most tokens in a [`Body::Tokens`], and most rounds in a plan. Either fits in one message of a transport.
pub const MAX_LIST: usize = 1 << 17;
/// A ring covers at most this many tokens, which fit in a connection's send queue.
pub const MAX_TOKENS: usize = 3 << 19;
/// Most images before the tokens that a ring covers.
pub const MAX_IMAGES: usize = 4096;
/// Most positions in a [`Body::Scores`], and most alternatives at each.
pub const MAX_SCORES: usize = 2048;
pub const MAX_ALTERNATIVES: usize = 1024;
/// Most alternatives of all positions in one message.
pub const ALTERNATIVES_PER_MESSAGE: usize = 20 * MAX_SCORES;
const MAX_FINGERPRINT: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Message {
    pub ring: RingId,
    pub body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Body {
    /// The next part of the prompt. All parts precede the invitation.
    Tokens(#[serde(deserialize_with = "at_most::<MAX_LIST, _, _>")] Vec<u32>),
    Invite(Invitation),
    /// To the runner. `max_rows` is the helper's largest chunk, or 0 if it declines.
    Reply {
        candidate: u32,
        max_rows: u32,
    },
    Start {
        plan: RingPlan,
        position: u32,
        predecessor: InstanceId,
    },
    /// To the runner: the logprobs of the tokens that follow the positions from `first` on.
    Scores {
        first: u32,
        #[serde(deserialize_with = "at_most::<MAX_SCORES, _, _>")]
        scores: Vec<Score>,
    },
    /// Unless the plan was `completed`, the helper keeps all blocks cached, for the next ring.
    End {
        completed: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Invitation {
    /// Identifies the receiver in its reply.
    pub candidate: u32,
    #[serde(deserialize_with = "at_most::<MAX_FINGERPRINT, _, _>")]
    pub fingerprint: Vec<u8>,
    pub salt: Salt,
    /// The receiver's engine declines unless it can compute this variant.
    pub variant: Variant,
    /// The length of the prompt that was sent.
    pub tokens: u32,
    /// Leading tokens that no helper will compute.
    pub computed: u32,
    /// The images among those, which determine the names of the blocks and the positions of later tokens.
    #[serde(deserialize_with = "at_most::<MAX_IMAGES, _, _>")]
    pub images: Vec<ImageSpan>,
    /// Set if the runner wants [`Body::Scores`] for each turn, with this many alternatives.
    pub prompt_logprobs: Option<u32>,
}

/// The logprob of a prompt's token, and the likeliest tokens in its place. Logprobs are the bits of an `f32`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Score {
    pub logprob: u32,
    pub rank: u32,
    #[serde(deserialize_with = "at_most::<MAX_ALTERNATIVES, _, _>")]
    pub alternatives: Vec<(u32, u32)>,
}

impl Message {
    /// Rejects a decoded invitation or plan that no runner would send.
    pub fn check(&self) -> Result<()> {
        if let Body::Invite(Invitation { images, computed, prompt_logprobs, .. }) = &self.body {
            let alternatives = prompt_logprobs.unwrap_or(0) as usize;
            ensure(alternatives <= MAX_ALTERNATIVES, "a ring's invitation asks for too many logprobs")?;
            let is_valid = |ImageSpan { tokens, shift, .. }: &ImageSpan| {
                !tokens.is_empty() && tokens.end <= *computed as usize && (*shift as usize) < tokens.end
            };
            let are_ordered = images.is_sorted_by(|a, b| a.tokens.end <= b.tokens.start);
            return ensure(are_ordered && images.iter().all(is_valid), "a ring's invitation has invalid images");
        }
        let Body::Start { plan: RingPlan { members, rounds, .. }, position, .. } = &self.body else { return Ok(()) };
        let has_position = *members as usize <= MAX_MEMBERS && *position < members.saturating_sub(1);
        ensure(has_position && !rounds.contains(&0), "a ring's plan has an invalid position or an empty chunk")
    }
}
