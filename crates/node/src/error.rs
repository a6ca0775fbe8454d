//! Why a node does not serve a request. The server turns these into the errors of its APIs.

use distkv_cluster::dispatch::Loss;
use distkv_cluster::dispatch::message::OfferRefusal;
use distkv_engine::engine::RequestError;

use crate::accounts::allowance::Exceeded;
use crate::peer::CallError;

#[derive(Debug)]
pub enum NodeError {
    Unauthorized,
    /// The API key was valid, and this is what has become of it.
    KeyEnded(&'static str),
    /// The API key is not for the model with this name.
    ModelNotAllowed(String),
    RateLimited(Exceeded),
    Overloaded(String),
    NotReady(String),
    /// The request was still running at the end of the drain limit.
    CutOff,
    /// Nobody waits for the result any more.
    Abandoned,
    /// The cluster has no models at all.
    NoModels(&'static str),
    UnknownModel(String),
    AmbiguousModel(String),
    /// No node that has the model is left.
    ModelUnavailable(&'static str),
    ModelLost(Loss),
    /// An instance has the adapter's name, but not the adapter.
    BrokenAdapter {
        name: String,
        problem: String,
    },
    Refused(OfferRefusal),
    Failed(RequestError),
    /// Another node's answer to a call.
    Call(CallError),
    Internal(String),
}

impl From<OfferRefusal> for NodeError {
    fn from(refusal: OfferRefusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<RequestError> for NodeError {
    fn from(error: RequestError) -> Self {
        Self::Failed(error)
    }
}

impl From<CallError> for NodeError {
    fn from(error: CallError) -> Self {
        Self::Call(error)
    }
}
