//! The path of a request between the node that has received it, its *ingress*, and the instance that computes it, its
//! *runner*.
//!
//! The ingress's [`Dispatcher`] owns a request from its validation to its last token. It offers the request to the node
//! with the lowest [price](crate::policy::routing), which may be its own. A request is bound only when it starts: until
//! then, the dispatcher withdraws it and offers it elsewhere if that pays. A request that has lost its runner, or whose
//! client has not kept up, is offered in the same way, with the tokens that it has already got.
//!
//! An ingress has one ordered, reliable *link* to each node that has its requests. At the other end of each link is a
//! [`Runner`]. Neither state machine knows what a request contains: that is their [`Payload`].

mod dispatcher;
pub mod message;
mod runner;
#[cfg(test)]
mod tests;

pub use dispatcher::{
    Cluster, DispatchAction, DispatchEvent, DispatchFailure, DispatchJob, DispatchNote, Dispatcher, Holder, Loss,
    MoveCause, Payload, RequestId,
};
pub use runner::{Circumstances, RunProgress, Runner, RunnerAction};
