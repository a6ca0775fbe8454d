//! The runner's end of one link.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distkv_schedule::failure::{FinishReason, Rejected};

use super::message::{
    HEARTBEAT_INTERVAL, IngressMessage, MAX_REPLIES, OfferId, OfferRefusal, OfferReply, RequestOffer, RunnerFrame,
    RunnerOutput, Status, WeightsSource,
};

/// The time for which the ledger may lack the ingress before its requests are canceled; a node behind a partition cannot
/// close its link. It is longer than it takes a node to be wrongly declared dead and rejoin.
const ABSENCE: Duration = Duration::from_secs(5);
/// A link without requests is closed after this time. An ingress that works closes it much sooner.
const IDLE: Duration = Duration::from_secs(60);
/// An engine's statistics show that a request has come or gone only after its step, so the status is repeated this soon.
const SETTLING: Duration = Duration::from_millis(20);

/// What becomes of a request on its way into and through the engine.
#[derive(Clone, Debug, PartialEq)]
pub enum RunProgress<D> {
    Waiting,
    Accepted(WeightsSource),
    Refused(OfferRefusal),
    Output(RunnerOutput<D>),
    /// The node has taken the request out of its engine, for this reason.
    Evicted(OfferRefusal),
}

#[derive(Clone, Debug, PartialEq)]
pub enum RunnerAction<R> {
    /// Checks the request, waits for its model and submits it. Results in [`RunProgress`].
    Start(Box<RequestOffer<R>>),
    /// Takes a request out of its queue or its engine. There is a reason if the request has ended, rather than moved.
    Stop(OfferId, Option<FinishReason>),
    /// Closes the link and stops all of its requests.
    Close(&'static str),
}

/// What the runner's node knows.
#[derive(Clone, Copy, Debug)]
pub struct Circumstances {
    /// The ledger has the ingress.
    pub is_ingress_up: bool,
    /// This node is shutting down.
    pub is_leaving: bool,
}

struct Run {
    position: u32,
    max_tokens: usize,
    has_started: bool,
    can_return: bool,
}

/// After each call, take the [actions](Self::poll_action), and the [frames](Self::poll_frame) when the link can send them.
pub struct Runner<R, D> {
    /// The ingress is in the same process, so it needs neither heartbeats nor a status.
    is_local: bool,
    runs: BTreeMap<OfferId, Run>,
    received: u64,
    replies: VecDeque<(OfferId, OfferReply<D>)>,
    owes_status: bool,
    next_tick: Duration,
    /// When the ingress was last in the ledger, and when it last had a request here.
    seen: Duration,
    used: Duration,
    actions: VecDeque<RunnerAction<R>>,
}

impl<R, D> Runner<R, D> {
    pub fn new(now: Duration, is_local: bool) -> Self {
        Self {
            is_local,
            runs: BTreeMap::new(),
            received: 0,
            replies: VecDeque::new(),
            owes_status: false,
            next_tick: now + IDLE,
            seen: now,
            used: now,
            actions: VecDeque::new(),
        }
    }

    /// The offers that have been started, and have not ended.
    pub fn offers(&self) -> impl Iterator<Item = OfferId> {
        self.runs.keys().copied()
    }

    pub fn handle_message(&mut self, now: Duration, message: IngressMessage<R>) {
        self.received += 1;
        if self.runs.is_empty() {
            self.seen = now;
        }
        self.changed(now);
        match message {
            IngressMessage::Offer(offer) if self.runs.contains_key(&offer.id) => self.close("an offer was repeated"),
            IngressMessage::Offer(offer) => {
                let position = offer.resume.len() as u32;
                let RequestOffer { max_tokens, can_return, .. } = &*offer;
                let run = Run { position, max_tokens: *max_tokens, has_started: false, can_return: *can_return };
                self.runs.insert(offer.id, run);
                self.actions.push_back(RunnerAction::Start(offer));
            }
            IngressMessage::Withdraw { id, is_forced } => {
                if self.runs.get(&id).is_some_and(|run| is_forced || !run.has_started) {
                    self.actions.push_back(RunnerAction::Stop(id, None));
                    self.reply(now, id, OfferReply::Withdrawn);
                }
            }
            IngressMessage::Probe => self.owes_status = true,
            IngressMessage::Cancel { id, reason } => {
                self.actions.extend(self.runs.remove(&id).map(|_| RunnerAction::Stop(id, Some(reason))));
            }
        }
    }

    pub fn handle_progress(&mut self, now: Duration, id: OfferId, progress: RunProgress<D>) {
        let Some(run) = self.runs.get_mut(&id) else { return };
        let position = run.position;
        let reply = match progress {
            RunProgress::Waiting => OfferReply::Waiting,
            RunProgress::Accepted(source) => OfferReply::Accepted(source.into()),
            RunProgress::Refused(refusal) => OfferReply::Refused(refusal),
            RunProgress::Evicted(cause) => OfferReply::Leaving(cause),
            RunProgress::Output(RunnerOutput::Finished(FinishReason::Length))
                if (position as usize) < run.max_tokens =>
            {
                OfferReply::Exhausted
            }
            RunProgress::Output(output) => {
                run.has_started |= matches!(output, RunnerOutput::Started { .. });
                run.position += u32::from(matches!(output, RunnerOutput::Token { .. }));
                OfferReply::Output { position, output }
            }
        };
        self.reply(now, id, reply);
    }

    /// When [`handle_timeout`](Self::handle_timeout) is due.
    pub fn poll_timeout(&self) -> Option<Duration> {
        (!self.is_local).then_some(self.next_tick)
    }

    pub fn handle_timeout(&mut self, now: Duration, circumstances: Circumstances) {
        if self.is_local || now < self.next_tick {
            return;
        }
        // A timer that is late shows that this process was paused, and its ledger is outdated.
        if circumstances.is_ingress_up || now > self.next_tick + HEARTBEAT_INTERVAL {
            self.seen = now;
        }
        self.owes_status = true;
        self.next_tick = if self.runs.is_empty() { self.used + IDLE } else { now + HEARTBEAT_INTERVAL };
        if self.runs.is_empty() {
            if now >= self.next_tick {
                self.close("the link is idle");
            }
        } else if now > self.seen + ABSENCE {
            self.close("the ingress is down");
        } else if circumstances.is_leaving {
            for id in Vec::from_iter(self.offers().filter(|id| self.runs[id].can_return)) {
                self.actions.push_back(RunnerAction::Stop(id, None));
                self.reply(now, id, OfferReply::Leaving(OfferRefusal::Engine(Rejected::Draining)));
            }
        }
    }

    pub fn poll_action(&mut self) -> Option<RunnerAction<R>> {
        self.actions.pop_front()
    }

    /// True if the next frame has more than the tokens of running requests.
    pub fn has_news(&self) -> bool {
        self.owes_status
    }

    /// `status` is called if the frame needs one.
    pub fn poll_frame(&mut self, status: impl FnOnce() -> Status) -> Option<RunnerFrame<D>> {
        let replies = Vec::from_iter(self.replies.drain(..self.replies.len().min(MAX_REPLIES)));
        let has_status = self.replies.is_empty() && std::mem::take(&mut self.owes_status) && !self.is_local;
        let status = has_status.then(|| Box::new(status()));
        (has_status || !replies.is_empty()).then_some(RunnerFrame { received: self.received, status, replies })
    }

    fn reply(&mut self, now: Duration, id: OfferId, reply: OfferReply<D>) {
        if reply.is_last() {
            self.runs.remove(&id);
        }
        if !matches!(reply, OfferReply::Output { output: RunnerOutput::Token { .. } | RunnerOutput::Detail(_), .. }) {
            self.owes_status = true;
            self.changed(now);
        }
        self.replies.push_back((id, reply));
    }

    fn changed(&mut self, now: Duration) {
        self.used = now;
        self.next_tick = self.next_tick.min(now + SETTLING);
    }

    fn close(&mut self, cause: &'static str) {
        self.runs.clear();
        self.actions.push_back(RunnerAction::Close(cause));
    }
}
