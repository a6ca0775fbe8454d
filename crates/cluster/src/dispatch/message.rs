//! What travels on a link: [`IngressMessage`]s to the runner, and [`RunnerFrame`]s back. `R` is the content of a request, and `D` is
//! what its output has besides tokens. A change to these types needs a new version of the protocol that carries them.

use std::time::Duration;

use distkv_codec::{Result, at_most, ensure};
use distkv_error::Problem;
use distkv_kv::name::AdapterId;
use distkv_kv::rblock::InstanceId;
use distkv_schedule::failure::{FinishReason, Rejected, RequestError};
use serde::{Deserialize, Serialize};

use crate::control::residency_row::{MAX_MODELS, ModelId, ResidencyRow};
use crate::policy::routing::Load;
use crate::residency;
use crate::updates::state::{Hash, Mark};

/// A runner sends a frame at least this often while it has requests of the ingress.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// A runner that sends nothing for this long is presumed dead.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The most tokens of a prompt, or of a completion.
pub const MAX_TOKENS: usize = 16 << 20;
/// The most replies in a frame.
pub const MAX_REPLIES: usize = 1024;

/// Identifies one attempt to run a request. Replies to an earlier attempt are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OfferId {
    pub request: u64,
    pub attempt: u32,
}

/// What computes a request. A request's first token pins it to its source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WeightsSource {
    /// The same on all devices and for all KV types. Weights that a trainer replaces keep theirs.
    pub weights: Hash,
    pub adapter: Option<AdapterId>,
    /// The instance's update group, and the updates that it knows of.
    pub updates: Option<(u64, Mark)>,
}

impl WeightsSource {
    /// Fails unless this source may continue what `pin` has begun.
    pub fn continues(&self, pin: &Self) -> std::result::Result<(), OfferRefusal> {
        if self.weights != pin.weights {
            Err(OfferRefusal::OtherWeights)
        } else if self.adapter != pin.adapter {
            Err(OfferRefusal::NoAdapter)
        } else {
            self.knows(pin.updates)
        }
    }

    /// Fails if a member of the same update group knows of more `updates`.
    pub fn knows(&self, updates: Option<(u64, Mark)>) -> std::result::Result<(), OfferRefusal> {
        match self.updates.zip(updates) {
            Some(((group, own), (other, mark))) if group == other && own.is_behind(&mark) => {
                Err(OfferRefusal::NotReady("this instance has not caught up with the cluster's updates".into()))
            }
            _ => Ok(()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RequestOffer<R> {
    pub id: OfferId,
    /// One of the runner's models.
    pub model: ModelId,
    pub pin: Option<WeightsSource>,
    /// The request has had a place in a queue before, so it is exempt from the limits on queues.
    pub has_place: bool,
    /// The ingress has an instance of the model, so a runner that shuts down gives the request back at once. It finishes
    /// any other within its time to drain, because it may be the last that can.
    pub can_return: bool,
    /// The time since the request has arrived at its ingress.
    pub age: Duration,
    /// The tokens that the client has got already.
    #[serde(deserialize_with = "at_most::<MAX_TOKENS, _, _>")]
    pub resume: Vec<u32>,
    /// Includes `resume`. It is 0 for an embedding.
    pub max_tokens: usize,
    pub request: R,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum IngressMessage<R> {
    Offer(Box<RequestOffer<R>>),
    /// Asks for [`OfferReply::Withdrawn`]. Unless it `is_forced`, it has no effect on a request that has started.
    Withdraw {
        id: OfferId,
        is_forced: bool,
    },
    /// The ingress has ended the request, for example at a stop string. There is no reply.
    Cancel {
        id: OfferId,
        reason: FinishReason,
    },
    /// Asks for a frame with the [`Status`].
    Probe,
}

impl<R> IngressMessage<R> {
    pub fn map<S>(self, convert: impl FnOnce(R) -> S) -> IngressMessage<S> {
        match self {
            Self::Offer(offer) => {
                let RequestOffer { id, model, pin, has_place, can_return, age, resume, max_tokens, request } = *offer;
                let request = convert(request);
                IngressMessage::Offer(
                    RequestOffer { id, model, pin, has_place, can_return, age, resume, max_tokens, request }.into(),
                )
            }
            Self::Withdraw { id, is_forced } => IngressMessage::Withdraw { id, is_forced },
            Self::Cancel { id, reason } => IngressMessage::Cancel { id, reason },
            Self::Probe => IngressMessage::Probe,
        }
    }

    /// Checks the values of a received message, apart from its `R`.
    pub fn check(&self) -> Result<()> {
        let Self::Offer(offer) = self else { return Ok(()) };
        ensure(offer.resume.len() < offer.max_tokens.max(1), "the request has no tokens left to generate")
    }
}

/// Why a node does not take an offer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OfferRefusal {
    /// The requests that wait for loads have reached their limit.
    LoadQueueFull,
    Engine(Rejected),
    LoadFailed(String),
    /// The instance cannot serve the request's adapter, although it has that name.
    BrokenAdapter(String),
    /// The node keeps this always-resident model.
    Pinned(String),
    /// The node has lent memory that fits nowhere else.
    Needed,
    NotReady(String),
    Asleep,
    NoAdapter,
    NoVisionTower,
    /// The node does not accept the client's API key.
    Unauthorized,
    OtherWeights,
    /// The node has no such model, or not with this vocabulary.
    OtherModel,
}

impl OfferRefusal {
    /// For a request that cannot wait for a load. `name` gives the name of one of the node's models.
    pub fn of_load(refusal: residency::Refusal, name: impl FnOnce(usize) -> String) -> Self {
        match refusal {
            residency::Refusal::Failed(Problem(cause)) => Self::LoadFailed(cause),
            residency::Refusal::Unlisted => Self::OtherModel,
            residency::Refusal::Asleep => Self::Asleep,
            residency::Refusal::Draining => Self::Engine(Rejected::Draining),
            residency::Refusal::Pinned(model) => Self::Pinned(name(model)),
            residency::Refusal::Needed => Self::Needed,
            residency::Refusal::Full => Self::LoadQueueFull,
            residency::Refusal::Unresponsive(model) => {
                let name = name(model);
                let seconds = residency::OPEN_PATIENCE.as_secs();
                Self::LoadFailed(format!(
                    "cannot load `{name}`: opening its files has made no progress for {seconds} s"
                ))
            }
            residency::Refusal::Hung(model) => Self::NotReady(format!("the load of `{}` hangs", name(model))),
        }
    }
}

/// What an engine yields for a request, in order: `Started`, tokens and details, and then `Finished` or `Failed`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RunnerOutput<D> {
    /// The request's first step has begun.
    Started {
        cached_tokens: usize,
    },
    Token {
        id: u32,
        detail: Option<D>,
    },
    /// It may precede `Started`, and may be repeated after a change of runner.
    Detail(D),
    Finished(FinishReason),
    Failed(RequestError),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum OfferReply<D> {
    /// The request waits for its model to be loaded.
    Waiting,
    /// The engine has queued the request. This is repeated when the source's updates change.
    Accepted(Box<WeightsSource>),
    /// `position` is the number of the request's tokens before this output.
    Output {
        position: u32,
        output: RunnerOutput<D>,
    },
    Refused(OfferRefusal),
    Withdrawn,
    /// The runner is shutting down or falling asleep, and hands the request back.
    Leaving(OfferRefusal),
    /// The memory that the runner can reach cannot hold another token, but another instance's may.
    Exhausted,
}

impl<D> OfferReply<D> {
    /// True if no further reply to the offer follows.
    pub fn is_last(&self) -> bool {
        match self {
            Self::Waiting | Self::Accepted(_) => false,
            Self::Output { output, .. } => matches!(output, RunnerOutput::Finished(_) | RunnerOutput::Failed(_)),
            Self::Refused(_) | Self::Withdrawn | Self::Leaving(_) | Self::Exhausted => true,
        }
    }
}

/// What a node's ledger row would say if it did not lag.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// The instances on its device.
    #[serde(deserialize_with = "at_most::<MAX_MODELS, _, _>")]
    pub instances: Vec<(InstanceId, Load)>,
    /// Set if the node can swap or sleep.
    pub residency: Option<ResidencyRow>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound(deserialize = "D: Deserialize<'de>"))]
pub struct RunnerFrame<D> {
    /// The number of messages that have arrived on the link.
    pub received: u64,
    /// It reflects all of `replies`.
    pub status: Option<Box<Status>>,
    #[serde(deserialize_with = "at_most::<MAX_REPLIES, _, _>")]
    pub replies: Vec<(OfferId, OfferReply<D>)>,
}

impl<D> RunnerFrame<D> {
    /// Checks the values of a received frame. The dispatcher checks each reply against its request.
    pub fn check(&self) -> Result<()> {
        self.status.iter().flat_map(|status| &status.residency).try_for_each(ResidencyRow::check)
    }
}
