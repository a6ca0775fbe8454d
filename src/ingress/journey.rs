//! Failover for a forwarded request. The runner's events are validated and relayed to the client; if the runner is
//! lost, the request resumes on another instance from the tokens already relayed.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::connection::Loss;
use super::wire::Said;
use super::{Remote, Shared, demand};
use crate::control::placement;
use crate::engine::{FinishReason, Output, Rejected, Request};
use crate::kv::rblock::InstanceId;
use crate::model::sampler::TokenLogprobs;

/// After this many lost runners a request runs locally, where it can only fail together with the client connection.
const LOSSES: u32 = 8;
/// How long a request that lost its runner waits for capacity on any instance.
const PATIENCE: Duration = Duration::from_secs(60);
/// Interval between liveness checks of the runner.
const LOOK: Duration = Duration::from_millis(100);
/// Interval between attempts to place the request again.
const AGAIN: Duration = Duration::from_millis(100);

/// State of one forwarded request across all its runners.
pub(super) struct Journey {
    shared: Arc<Shared>,
    /// The remaining work: tokens already relayed are in `resume`.
    request: Request,
    outputs: mpsc::UnboundedSender<Output>,
    cancelled: Arc<AtomicBool>,
    started: bool,
    /// Prompt logprobs received so far.
    prompt_logprobs: Vec<TokenLogprobs>,
    losses: u32,
}

/// How the request ended on one runner.
enum End {
    /// The response is complete, or the client disconnected.
    Over,
    Lost(Loss),
}

impl Journey {
    pub(super) fn new(
        shared: Arc<Shared>,
        request: Request,
        outputs: mpsc::UnboundedSender<Output>,
        cancelled: Arc<AtomicBool>,
    ) -> Self {
        Self { shared, request, outputs, cancelled, started: false, prompt_logprobs: Vec::new(), losses: 0 }
    }

    /// Drives the request to completion, starting on `remote`.
    pub(super) async fn follow(mut self, mut remote: Remote) {
        loop {
            let at = remote.at;
            let End::Lost(loss) = self.listen(remote).await else { return };
            if !self.note(at, loss) {
                return;
            }
            match self.place_again().await {
                Some(next) => remote = next,
                None => return,
            }
        }
    }

    /// Relays one runner's events until the request ends or the runner is lost.
    async fn listen(&mut self, mut remote: Remote) -> End {
        let mut look = interval(LOOK);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let said = tokio::select! {
                // Read pending frames before checking the timeout, since it may be this node that was paused.
                biased;
                () = self.outputs.closed() => return End::Over,
                said = remote.connection.next() => said,
                _ = look.tick() => {
                    if remote.connection.is_silent() {
                        return End::Lost(Loss::Silent);
                    }
                    if !self.shared.directory.is_up(remote.at) {
                        return End::Lost(Loss::Down);
                    }
                    continue;
                }
            };
            match said.and_then(|said| self.take(said)) {
                Ok(true) => return End::Over,
                Ok(false) => {}
                Err(loss) => return End::Lost(loss),
            }
        }
    }

    /// Validates an event and relays it to the client. Returns true if it was the last.
    fn take(&mut self, said: Said) -> Result<bool, Loss> {
        match said {
            Said::Alive => {}
            Said::Started { cached_tokens } => {
                // The client sees only the first start, not restarts after a failover.
                if !std::mem::replace(&mut self.started, true) {
                    self.send(Output::Started { cached_tokens });
                }
            }
            Said::PromptLogprobs { last, logprobs } => {
                let whole = self.request.prompt.len() - 1;
                self.prompt_logprobs.extend(logprobs);
                let have = self.prompt_logprobs.len();
                if !self.started || !self.request.prompt_logprobs || have > whole || last != (have == whole) {
                    return Err(Loss::Garbage("prompt logprobs do not match the request"));
                }
                if last {
                    self.request.prompt_logprobs = false;
                    let logprobs = std::mem::take(&mut self.prompt_logprobs);
                    self.send(Output::PromptLogprobs(logprobs));
                }
            }
            Said::Token { index, id, logprobs } => {
                let Request { sampling, max_tokens, resume, prompt_logprobs, .. } = &self.request;
                let described = match (&logprobs, sampling.logprobs) {
                    (Some(logprobs), Some(most)) => logprobs.top.len() <= most as usize,
                    (None, None) => true,
                    _ => false,
                };
                let due = self.started && !prompt_logprobs && index as usize == resume.len();
                if !due || !described || resume.len() >= *max_tokens || id as usize >= self.shared.identity.vocab {
                    return Err(Loss::Garbage("token is out of sequence or invalid"));
                }
                self.request.resume.push(id);
                self.send(Output::Token { id, logprobs });
            }
            Said::Finished(reason) => {
                let done = reason == FinishReason::Stop || self.request.resume.len() == self.request.max_tokens;
                if !self.started || self.request.prompt_logprobs || !done {
                    return Err(Loss::Garbage("request finished prematurely"));
                }
                self.send(Output::Finished { reason });
                return Ok(true);
            }
            // Another instance may succeed. Only a failure of the local engine is final.
            Said::Failed(message) => return Err(Loss::Failed(message)),
            Said::Leaving => return Err(Loss::Leaving),
            Said::Taken | Said::Refused(_) => return Err(Loss::Garbage("duplicate accept or refuse frame")),
        }
        Ok(false)
    }

    /// Records a lost runner. Returns false if all tokens were already sent, which completes the request.
    fn note(&mut self, at: InstanceId, loss: Loss) -> bool {
        let sent = self.request.resume.len();
        self.losses += 1;
        self.prompt_logprobs.clear();
        self.shared.stats.continued(loss.name());
        self.shared.doubt(at, &loss);
        tracing::warn!(%at, ?loss, sent, "lost the runner of a request; resuming from the tokens already sent");
        let over = sent >= self.request.max_tokens;
        if over {
            self.send(Output::Finished { reason: FinishReason::Length });
        }
        !over
    }

    /// Places the request again. Returns the new runner, or `None` if the request ran to its end locally, failed, or
    /// lost its client.
    async fn place_again(&mut self) -> Option<Remote> {
        let begun = Instant::now();
        let rejected = loop {
            if self.outputs.is_closed() {
                return None;
            }
            let demand = demand(&self.request);
            let others = if self.losses < LOSSES { self.shared.others(&self.request) } else { Vec::new() };
            if let Some(there) = placement::place(demand, &self.shared.load_here(), &others) {
                if let Ok(remote) = self.shared.ask(there, &self.request).await {
                    return Some(remote);
                }
                continue;
            }
            let (sender, outputs) = mpsc::unbounded_channel();
            match self.shared.here.submit(self.request.clone(), sender, self.cancelled.clone()) {
                Ok(()) => {
                    self.pass_on(outputs).await;
                    return None;
                }
                Err(rejected) => {
                    if let Some(there) = placement::with_room(demand, &others)
                        && let Ok(remote) = self.shared.ask(there, &self.request).await
                    {
                        return Some(remote);
                    }
                    if begun.elapsed() > PATIENCE || rejected == Rejected::Draining {
                        break rejected;
                    }
                }
            }
            sleep(AGAIN).await;
        };
        if matches!(rejected, Rejected::TooLong { .. }) && !self.request.resume.is_empty() {
            // No instance has KV memory for more tokens, so finish with the output so far.
            self.send(Output::Finished { reason: FinishReason::Length });
            return None;
        }
        self.shared.stats.failed.inc();
        let message = format!("the instance running this request was lost, and no other could resume it: {rejected}");
        self.send(Output::Failed { message });
        None
    }

    /// Relays the local engine's output. A client that disconnects stops the engine through `cancelled`.
    async fn pass_on(&mut self, mut outputs: mpsc::UnboundedReceiver<Output>) {
        while let Some(output) = outputs.recv().await {
            match output {
                Output::Started { .. } if std::mem::replace(&mut self.started, true) => {}
                Output::Failed { .. } => {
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
