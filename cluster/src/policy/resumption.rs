//! Where a forwarded request may continue after its runner has given it up, and when the ingress stops looking.

use distkv_kv::rblock::InstanceId;

use distkv_schedule::planted::{Bug, planted};

/// After this many runners a request runs on its ingress, which fails only together with the client's connection.
const MAX_RUNNERS: u32 = 8;

/// Why the ingress's own engine did not take a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The engine has yet to read its earlier commands.
    Busy,
    /// The memory that the engine can reach cannot hold the request.
    TooLong,
    Draining,
}

/// The ingress's record of one request.
#[derive(Clone, Debug, Default)]
pub struct Resumption {
    runners: u32,
    /// The runners that could not hold another token.
    exhausted: Vec<InstanceId>,
}

impl Resumption {
    pub fn runner_ended(&mut self, runner: InstanceId, is_exhausted: bool) {
        self.runners += 1;
        self.exhausted.extend(is_exhausted.then_some(runner));
    }

    pub fn may_forward_to(&self, instance: InstanceId) -> bool {
        self.runners < MAX_RUNNERS && !self.exhausted.contains(&instance)
    }

    /// No instance has taken the request. True if the ingress should try again: only if something is certain to change.
    pub fn waits_after(&self, rejection: Rejection) -> bool {
        rejection == Rejection::Busy || rejection == Rejection::TooLong && planted(Bug::RetryExhausted)
    }
}
