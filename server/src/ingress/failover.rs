//! Failover for a forwarded request. The runner's events are validated and relayed to the client; if the runner is
//! lost, the request resumes on another instance from the tokens already relayed.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use distkv_cluster::policy::resumption::{Rejection, Resumption};
use distkv_engine::engine::{FinishReason, Output, Rejected, Request, RequestError, Submission};
use distkv_kv::rblock::InstanceId;
use distkv_model::sampler::TokenLogprobs;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::connection::Loss;
use super::wire::Event;
use super::{Placed, Remote, Shared};

/// Interval between liveness checks of the runner.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between attempts to find another instance for the request.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// State of one forwarded request across all the instances (runners) that execute it in turn.
pub(super) struct Failover {
    shared: Arc<Shared>,
    /// The request; the output tokens already relayed to the client are in its `resume` field.
    request: Request,
    outputs: mpsc::UnboundedSender<Output>,
    cancelled: Arc<AtomicBool>,
    started: bool,
    /// Prompt logprobs received so far.
    prompt_logprobs: Vec<TokenLogprobs>,
    resumption: Resumption,
}

/// How the request ended on one runner.
enum End {
    /// The response is complete, or the client disconnected.
    Done,
    Lost(Loss),
}

impl Failover {
    pub(super) fn new(shared: Arc<Shared>, Submission { request, outputs, cancelled }: Submission) -> Self {
        Self {
            shared,
            request,
            outputs,
            cancelled,
            started: false,
            prompt_logprobs: Vec::new(),
            resumption: Resumption::default(),
        }
    }

    /// Drives the request to completion, starting on `remote`.
    pub(super) async fn run(mut self, mut remote: Remote) {
        loop {
            let at = remote.at;
            let End::Lost(loss) = self.relay_remote(remote).await else { return };
            if !self.record_loss(at, loss) {
                return;
            }
            match self.place_again().await {
                Some(next) => remote = next,
                None => return,
            }
        }
    }

    /// Relays one runner's events until the request ends or the runner is lost.
    async fn relay_remote(&mut self, mut remote: Remote) -> End {
        let mut liveness = interval(LIVENESS_INTERVAL);
        liveness.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let event = tokio::select! {
                // Read pending frames before checking the timeout, since it may be this node that was paused.
                biased;
                () = self.outputs.closed() => return End::Done,
                event = remote.connection.next() => event,
                _ = liveness.tick() => {
                    if remote.connection.is_silent() {
                        return End::Lost(Loss::Silent);
                    }
                    if !self.shared.directory.is_up(remote.at) {
                        return End::Lost(Loss::Down);
                    }
                    continue;
                }
            };
            match event.and_then(|event| self.handle_event(event)) {
                Ok(true) => return End::Done,
                Ok(false) => {}
                Err(loss) => return End::Lost(loss),
            }
        }
    }

    /// Validates a runner's event and relays it to the client. Returns true if the event ends the response.
    fn handle_event(&mut self, event: Event) -> Result<bool, Loss> {
        match event {
            Event::Heartbeat => {}
            Event::Version(version) => self.send(Output::Version(version.into())),
            Event::Routing { offset, experts } => self.send(Output::Routing { offset, experts }),
            Event::Started { cached_tokens } => {
                // The client sees only the first `Started` event, not the repeats after a failover.
                if !std::mem::replace(&mut self.started, true) {
                    self.send(Output::Started { cached_tokens });
                }
            }
            Event::PromptLogprobs { last, logprobs } => {
                let total = self.request.prompt.len() - 1;
                self.prompt_logprobs.extend(logprobs);
                let have = self.prompt_logprobs.len();
                if !self.started || !self.request.prompt_logprobs || have > total || last != (have == total) {
                    return Err(Loss::Garbage("prompt logprobs do not match the request"));
                }
                if last {
                    self.request.prompt_logprobs = false;
                    let logprobs = std::mem::take(&mut self.prompt_logprobs);
                    self.send(Output::PromptLogprobs(logprobs));
                }
            }
            Event::Token { index, id, logprobs } => {
                let Request { sampling, max_tokens, resume, prompt_logprobs, .. } = &self.request;
                let logprobs_ok = match (&logprobs, sampling.logprobs) {
                    (Some(logprobs), Some(limit)) => logprobs.top.len() <= limit as usize,
                    (None, None) => true,
                    _ => false,
                };
                let expected = self.started && !prompt_logprobs && index as usize == resume.len();
                if !expected || !logprobs_ok || resume.len() >= *max_tokens || id as usize >= self.shared.identity.vocab
                {
                    return Err(Loss::Garbage("output token is out of sequence or invalid"));
                }
                self.request.resume.push(id);
                self.send(Output::Token { id, logprobs });
            }
            Event::Finished(reason) => {
                let done = reason == FinishReason::Stop || self.request.resume.len() == self.request.max_tokens;
                if !self.started || reason != FinishReason::Abort && (self.request.prompt_logprobs || !done) {
                    return Err(Loss::Garbage("request finished prematurely"));
                }
                self.send(Output::Finished { reason });
                return Ok(true);
            }
            Event::Failed(error) if !error.may_retry() => {
                self.send(Output::Failed(error));
                return Ok(true);
            }
            // Another instance may succeed. Only a failure of the local engine is final.
            Event::Failed(error) => return Err(Loss::Failed(error)),
            Event::Leaving => return Err(Loss::Leaving),
            Event::Exhausted => return Err(Loss::Exhausted),
            Event::Accepted | Event::Refused(_) => return Err(Loss::Garbage("request was accepted or refused twice")),
        }
        Ok(false)
    }

    /// Records a lost runner. Returns false if all tokens were already sent, which completes the request.
    fn record_loss(&mut self, at: InstanceId, loss: Loss) -> bool {
        let sent = self.request.resume.len();
        self.resumption.runner_ended(at, loss == Loss::Exhausted);
        self.prompt_logprobs.clear();
        self.shared.stats.continued(loss.name());
        if loss == Loss::Exhausted {
            tracing::info!(%at, sent, "a forwarded request has exhausted the KV memory that its runner can reach");
        } else {
            self.shared.back_off(at, &loss);
            tracing::warn!(%at, ?loss, sent, "lost the runner of a request; resuming from the tokens already sent");
        }
        let has_stopped = self.request.resume.last().is_some_and(|token| self.request.stop_tokens.contains(token));
        let done = has_stopped || sent >= self.request.max_tokens;
        if done {
            self.send(Output::Finished { reason: if has_stopped { FinishReason::Stop } else { FinishReason::Length } });
        }
        !done
    }

    /// Finds another instance for the request after a failure. Returns the new runner, or `None` if the request ran to
    /// its end locally, failed, or lost its client.
    async fn place_again(&mut self) -> Option<Remote> {
        let rejected = loop {
            if self.outputs.is_closed() {
                return None;
            }
            let ticket = match self.shared.route(&self.request, Some(&self.resumption)) {
                Placed::Here(ticket) => ticket,
                Placed::At(target, ticket) => match self.shared.forward(&target, ticket, &self.request).await {
                    Ok(remote) => return Some(remote),
                    Err(_) => continue,
                },
            };
            let (sender, outputs) = mpsc::unbounded_channel();
            let submission =
                Submission { request: self.request.clone(), outputs: sender, cancelled: self.cancelled.clone() };
            match self.shared.local.resume(submission).inspect_err(|_| self.shared.rejected_here(ticket)) {
                Ok(()) => {
                    self.relay_local(outputs).await;
                    return None;
                }
                Err(rejected) => {
                    if let Placed::At(target, ticket) =
                        self.shared.route_elsewhere(&self.request, Some(&self.resumption))
                        && let Ok(remote) = self.shared.forward(&target, ticket, &self.request).await
                    {
                        return Some(remote);
                    }
                    let rejection = match rejected {
                        Rejected::Overloaded { .. } => Rejection::Busy,
                        Rejected::TooLong { .. } | Rejected::Unavailable(_) => Rejection::TooLong,
                        Rejected::Draining | Rejected::NoVisionTower | Rejected::NoAdapter | Rejected::Behind => {
                            Rejection::Draining
                        }
                    };
                    if !self.resumption.waits_after(rejection) {
                        break rejected;
                    }
                }
            }
            sleep(RETRY_INTERVAL).await;
        };
        if matches!(rejected, Rejected::TooLong { .. }) && !self.request.resume.is_empty() {
            // No instance has KV memory for more tokens, so finish with the output so far.
            self.send(Output::Finished { reason: FinishReason::Length });
            return None;
        }
        self.shared.stats.failed.inc();
        let lost = "the instance running this request was lost, and no other could resume it";
        self.send(Output::Failed(match rejected {
            Rejected::Unavailable(message) => RequestError::MemoryUnavailable(message),
            Rejected::Draining => RequestError::node_ends(lost),
            _ => RequestError::Internal(format!("{lost}; {rejected}")),
        }));
        None
    }

    /// Relays the local engine's output. A client that disconnects stops the engine through `cancelled`.
    async fn relay_local(&mut self, mut outputs: mpsc::UnboundedReceiver<Output>) {
        while let Some(output) = outputs.recv().await {
            match output {
                Output::Started { .. } if std::mem::replace(&mut self.started, true) => {}
                Output::Failed(_) => {
                    self.shared.stats.failed.inc();
                    self.send(output);
                }
                output => self.send(output),
            }
        }
    }

    fn send(&self, output: Output) {
        // A disconnected client is detected while waiting for the next output.
        let _ = self.outputs.send(output);
    }
}
