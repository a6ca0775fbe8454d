//! Runs requests forwarded by other nodes. A runner never forwards a request again.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use distkv_codec::DecodeError;
use distkv_engine::engine::{EngineHandle, FinishReason, Output, Rejected, Request, RequestError};
use distkv_engine::updates::AdapterStore;
use distkv_model::structured_output::{GrammarCompiler, MAX_GRAMMAR};
use distkv_model::vision::Vision;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::MAX_IMAGE_BYTES;
use super::connection::HEARTBEAT_INTERVAL;
use super::seal::{Keys, ReplyCodec};
use super::wire::{Event, ForwardedRequest, MAX_REQUEST};
use super::{Directory, Identity, IngressStats};

/// Number of request ids remembered for replay protection.
const REPLAY_WINDOW: usize = 1 << 14;
/// Reply frames buffered per request; when the forwarding node reads too slowly, sending pauses at this limit.
const BACKLOG: usize = 64;
/// A forwarding node (ingress) that reads no reply frame for this long is presumed dead.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Heartbeat intervals for which the forwarding node may be reported down before its request is canceled; a partitioned
/// node cannot close the connection. Longer than it takes a node to be wrongly declared dead and rejoin.
pub(crate) const MAX_MISSED: u32 = 20;

/// Why a forwarded request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenError {
    /// The request was not encrypted with this cluster's key, is malformed, or is a replay.
    Unauthenticated,
    /// Addressed to another instance or model.
    Misdirected,
}

pub struct Runner {
    identity: Identity,
    engine: EngineHandle,
    keys: Keys,
    directory: Arc<dyn Directory>,
    stats: IngressStats,
    seen: Mutex<Seen>,
    compiler: Option<Arc<GrammarCompiler>>,
    vision: Option<Arc<Vision>>,
    adapters: AdapterStore,
}

#[derive(Default)]
pub(crate) struct Seen {
    ids: BTreeSet<[u8; 16]>,
    order: VecDeque<[u8; 16]>,
}

impl Seen {
    /// Returns false if `id` was already seen.
    pub fn add(&mut self, id: [u8; 16]) -> bool {
        if !self.ids.insert(id) {
            return false;
        }
        self.order.push_back(id);
        if self.order.len() > REPLAY_WINDOW
            && let Some(oldest) = self.order.pop_front()
        {
            self.ids.remove(&oldest);
        }
        true
    }
}

impl Runner {
    /// `engine` must be this node's own engine, so that the request is not forwarded again.
    pub fn new(
        identity: Identity,
        engine: EngineHandle,
        keys: Keys,
        directory: Arc<dyn Directory>,
        stats: IngressStats,
    ) -> Self {
        let (seen, adapters) = Default::default();
        Self { identity, engine, keys, directory, stats, seen, compiler: None, vision: None, adapters }
    }

    /// Enables grammar compilation for structured output. Without it, such requests fail here and fail over.
    pub fn with_guides(mut self, compiler: Arc<GrammarCompiler>) -> Self {
        self.compiler = Some(compiler);
        self
    }

    /// Without the engine's tower, requests with images are refused.
    pub fn with_vision(mut self, vision: Option<Arc<Vision>>) -> Self {
        self.vision = vision;
        self
    }

    pub fn with_adapters(mut self, adapters: AdapterStore) -> Self {
        self.adapters = adapters;
        self
    }

    /// Finds what the request refers to: the state of its ingress, its adapter, and the places of its images.
    fn resolve(
        &self,
        ForwardedRequest { request, images, adapter, state, .. }: &mut ForwardedRequest,
    ) -> Result<(), Rejected> {
        if self.directory.state().is_behind(state) {
            return Err(Rejected::Behind);
        }
        request.adapter = adapter.map(|id| self.adapters.get(id).ok_or(Rejected::NoAdapter)).transpose()?;
        if !images.is_empty() {
            // A tower that gives an image other tokens is of no more use than none.
            let located = self.vision.as_ref().and_then(|vision| vision.locate(&request.prompt, images).ok());
            request.images = located.ok_or(Rejected::NoVisionTower)?;
        }
        Ok(())
    }

    /// Compiles the request's grammar, which arrives as text.
    async fn compile(&self, request: &mut Request) {
        let Some(constraint) = request.sampling.constraint.clone() else { return };
        let Some(compiler) = self.compiler.clone() else { return };
        let compiled = tokio::task::spawn_blocking(move || compiler.compile(constraint.grammar())).await;
        if let Ok(Ok(compiled)) = compiled {
            request.sampling.constraint = Some(compiled);
        }
    }

    /// Maximum size in bytes of a valid request for this node.
    pub fn max_request_bytes(&self) -> usize {
        let Identity { max_model_len, vocab, .. } = self.identity;
        let images = self.vision.as_ref().map_or(0, |_| MAX_IMAGE_BYTES);
        MAX_REQUEST.min((64 << 10) + MAX_GRAMMAR + 4 * max_model_len + 8 * vocab) + images
    }

    /// Checks a request's header, before its body of this many `bytes` is read.
    pub fn authenticate(&self, proof: &[u8], bytes: Option<u64>) -> Result<(), OpenError> {
        if self.keys.is_proof(proof, bytes) {
            return Ok(());
        }
        self.stats.refused.inc();
        Err(OpenError::Unauthenticated)
    }

    /// Authenticates and decodes the request in an HTTP body.
    pub fn open(&self, body: &[u8]) -> Result<ForwardedRequest, OpenError> {
        // A request that has the right key but does not decode usually comes from another release.
        let report = |error: &DecodeError| tracing::warn!(%error, "refused a request that another node forwarded");
        let forwarded = self.keys.open_request(body).and_then(|decoded| decoded.inspect_err(report).ok());
        let new =
            |forwarded: &ForwardedRequest| self.seen.lock().unwrap_or_else(PoisonError::into_inner).add(forwarded.id);
        let Some(forwarded) = forwarded.filter(new) else {
            self.stats.refused.inc();
            return Err(OpenError::Unauthenticated);
        };
        if forwarded.to != self.identity.instance || forwarded.model != self.identity.model {
            return Err(OpenError::Misdirected);
        }
        Ok(forwarded)
    }

    /// Runs a request in its own task and returns the encoded reply frames. `leaving` reports whether this node is
    /// draining, and `guard` is held while the request runs. Dropping the receiver cancels the request.
    pub fn run(
        self: &Arc<Self>,
        forwarded: ForwardedRequest,
        leaving: impl Fn() -> bool + Send + Sync + 'static,
        guard: impl Send + 'static,
    ) -> mpsc::Receiver<Vec<u8>> {
        let (frames, receiver) = mpsc::channel(BACKLOG);
        let runner = self.clone();
        tokio::spawn(async move {
            let _guard = guard;
            let sender = ReplySender { codec: runner.keys.reply_codec(&forwarded.id), frames };
            // `None` means that the forwarding node disconnected, so there is nowhere to report the failure.
            let _ = runner.serve(forwarded, sender, leaving).await;
        });
        receiver
    }

    async fn serve(
        &self,
        mut forwarded: ForwardedRequest,
        mut sender: ReplySender,
        leaving: impl Fn() -> bool,
    ) -> Option<()> {
        let (from, mut index) = (forwarded.from, forwarded.request.resume.len() as u32);
        let tokens = forwarded.request.prompt.len().saturating_add(forwarded.request.max_tokens);
        let (limit, max_tokens) = (self.identity.max_model_len, forwarded.request.max_tokens);
        self.compile(&mut forwarded.request).await;
        // Reject a request that this node's context limit would cut short.
        let submitted = if tokens > limit {
            Err(Rejected::TooLong { tokens, limit })
        } else {
            self.resolve(&mut forwarded).and_then(|()| self.engine.submit(forwarded.request))
        };
        let mut stream = match submitted {
            Ok(stream) => stream,
            Err(rejected) => return sender.send(Event::Refused(rejected)).await,
        };
        self.stats.taken_in.inc();
        tracing::debug!(%from, "accepted a forwarded request");
        sender.send(Event::Accepted).await?;
        let mut heartbeat = interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut missed = 0;
        loop {
            let events = tokio::select! {
                biased;
                () = sender.frames.closed() => return None,
                _ = heartbeat.tick() => {
                    missed = if self.directory.is_up(from) { 0 } else { missed + 1 };
                    if missed > MAX_MISSED {
                        tracing::warn!(%from, "canceling a forwarded request: the node that forwarded it is down");
                        return None;
                    }
                    vec![if leaving() { Event::Leaving } else { Event::Heartbeat }]
                }
                output = stream.next() => {
                    let token = matches!(output, Some(Output::Token { .. }));
                    let events = match output {
                        Some(Output::Finished { reason: FinishReason::Length }) if (index as usize) < max_tokens => {
                            vec![Event::Exhausted]
                        }
                        Some(output) => Event::from_output(output, index),
                        None => vec![Event::Failed(RequestError::Internal("the engine stopped".into()))],
                    };
                    index += u32::from(token);
                    events
                }
            };
            for event in events {
                let last = event.is_last();
                sender.send(event).await?;
                if last {
                    return Some(());
                }
            }
        }
    }
}

/// Sends the events of one forwarded request back to the forwarding node.
struct ReplySender {
    codec: ReplyCodec,
    frames: mpsc::Sender<Vec<u8>>,
}

impl ReplySender {
    /// Returns `None` if the forwarding node disconnected or stopped reading.
    async fn send(&mut self, event: Event) -> Option<()> {
        let frame = self.codec.encode(event);
        timeout(SEND_TIMEOUT, self.frames.send(frame)).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replayed_ids_are_detected_within_the_window() {
        let mut seen = Seen::default();
        let id = |n: usize| (n as u128).to_le_bytes();
        assert!((0..2 * REPLAY_WINDOW).all(|n| seen.add(id(n))));
        assert!(!seen.add(id(2 * REPLAY_WINDOW - 1)) && !seen.add(id(REPLAY_WINDOW)));
        assert_eq!(seen.ids.len(), REPLAY_WINDOW);
    }
}
