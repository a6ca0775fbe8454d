//! Runs requests forwarded by other nodes. A runner never forwards a request again.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::connection::BEAT;
use super::seal::{Answer, Keys};
use super::wire::{MAX_ORDER, Order, Said};
use super::{Directory, Identity, IngressStats};
use crate::engine::{EngineHandle, FinishReason, Output, Rejected, Request};
use crate::model::guide::{Guides, MAX_GRAMMAR};

/// Number of request ids remembered for replay protection.
const REMEMBERED: usize = 1 << 14;
/// Frames buffered for a slow ingress before the relay of its request pauses.
const BACKLOG: usize = 64;
/// An ingress that reads nothing for this long is presumed dead.
const STUCK: Duration = Duration::from_secs(10);
/// Heartbeats for which the ingress may be missing from the ledger before its request is canceled; a partitioned
/// ingress cannot close the connection. Longer than it takes a node to be wrongly declared dead and rejoin.
const MISSED: u32 = 20;

/// Why a forwarded request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unheard {
    /// Not sealed with this cluster's key, malformed, or replayed.
    Stranger,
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
    guides: Option<Arc<Guides>>,
}

#[derive(Default)]
struct Seen {
    ids: BTreeSet<[u8; 16]>,
    order: VecDeque<[u8; 16]>,
}

impl Seen {
    /// Returns false if `id` was already seen.
    fn add(&mut self, id: [u8; 16]) -> bool {
        if !self.ids.insert(id) {
            return false;
        }
        self.order.push_back(id);
        if self.order.len() > REMEMBERED
            && let Some(oldest) = self.order.pop_front()
        {
            self.ids.remove(&oldest);
        }
        true
    }
}

impl Runner {
    /// `engine` must be this node's own engine, not an ingress.
    pub fn new(
        identity: Identity,
        engine: EngineHandle,
        keys: Keys,
        directory: Arc<dyn Directory>,
        stats: IngressStats,
    ) -> Self {
        Self { identity, engine, keys, directory, stats, seen: Mutex::default(), guides: None }
    }

    /// Enables grammar compilation for structured output. Without it, such requests fail here and fail over.
    pub fn with_guides(mut self, guides: Arc<Guides>) -> Self {
        self.guides = Some(guides);
        self
    }

    /// Compiles the request's grammar, which arrives as text.
    async fn compile(&self, request: &mut Request) {
        let Some(constraint) = request.sampling.constraint.clone() else { return };
        let Some(guides) = self.guides.clone() else { return };
        let compiled = tokio::task::spawn_blocking(move || guides.compile(constraint.grammar())).await;
        if let Ok(Ok(compiled)) = compiled {
            request.sampling.constraint = Some(compiled);
        }
    }

    /// Maximum size in bytes of a valid request for this node. No more is read from an unauthenticated peer.
    pub fn longest_order(&self) -> usize {
        let Identity { max_model_len, vocab, .. } = self.identity;
        MAX_ORDER.min((64 << 10) + MAX_GRAMMAR + 4 * max_model_len + 8 * vocab)
    }

    /// Authenticates and decodes the request in an HTTP body.
    pub fn open(&self, body: &[u8]) -> Result<Order, Unheard> {
        let order = self.keys.open_order(body).and_then(Result::ok);
        let new = |order: &Order| self.seen.lock().unwrap_or_else(PoisonError::into_inner).add(order.id);
        let Some(order) = order.filter(new) else {
            self.stats.strangers.inc();
            return Err(Unheard::Stranger);
        };
        if order.to != self.identity.instance || order.model != self.identity.model {
            return Err(Unheard::Misdirected);
        }
        Ok(order)
    }

    /// Runs a request in its own task and returns the encoded reply frames. `leaving` reports whether this node is
    /// draining, and `guard` is held while the request runs. Dropping the receiver cancels the request.
    pub fn run(
        self: &Arc<Self>,
        order: Order,
        leaving: impl Fn() -> bool + Send + Sync + 'static,
        guard: impl Send + 'static,
    ) -> mpsc::Receiver<Vec<u8>> {
        let (frames, answer) = mpsc::channel(BACKLOG);
        let runner = self.clone();
        tokio::spawn(async move {
            let _guard = guard;
            let speaker = Speaker { answer: runner.keys.answer(&order.id), frames };
            // `None` means that the ingress is gone, so there is nowhere to report it.
            let _ = runner.serve(order, speaker, leaving).await;
        });
        answer
    }

    async fn serve(&self, mut order: Order, mut to: Speaker, leaving: impl Fn() -> bool) -> Option<()> {
        let (from, mut index) = (order.from, order.request.resume.len() as u32);
        let tokens = order.request.prompt.len().saturating_add(order.request.max_tokens);
        let (limit, most) = (self.identity.max_model_len, order.request.max_tokens);
        self.compile(&mut order.request).await;
        // Reject a request that this node's context limit would cut short.
        let submitted =
            if tokens > limit { Err(Rejected::TooLong { tokens, limit }) } else { self.engine.submit(order.request) };
        let mut stream = match submitted {
            Ok(stream) => stream,
            Err(rejected) => return to.say(Said::Refused(rejected)).await,
        };
        self.stats.taken_in.inc();
        tracing::debug!(%from, "accepted a forwarded request");
        to.say(Said::Taken).await?;
        let mut beat = interval(BEAT);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut missed = 0;
        loop {
            let said = tokio::select! {
                biased;
                () = to.frames.closed() => return None,
                _ = beat.tick() => {
                    missed = if self.directory.is_up(from) { 0 } else { missed + 1 };
                    if missed > MISSED {
                        tracing::warn!(%from, "canceling a forwarded request: its ingress is down");
                        return None;
                    }
                    vec![if leaving() { Said::Leaving } else { Said::Alive }]
                }
                output = stream.next() => {
                    let token = matches!(output, Some(Output::Token { .. }));
                    let said = match output {
                        // This instance ran out of KV memory; report a failure so that another one can resume.
                        Some(Output::Finished { reason: FinishReason::Length }) if (index as usize) < most => {
                            vec![Said::Failed(format!("out of KV memory after {index} tokens"))]
                        }
                        Some(output) => Said::of(output, index),
                        None => vec![Said::Failed("the engine stopped".into())],
                    };
                    index += u32::from(token);
                    said
                }
            };
            for said in said {
                let last = said.is_last();
                to.say(said).await?;
                if last {
                    return Some(());
                }
            }
        }
    }
}

/// The sending end of a reply.
struct Speaker {
    answer: Answer,
    frames: mpsc::Sender<Vec<u8>>,
}

impl Speaker {
    /// Returns `None` if the ingress disconnected or stopped reading.
    async fn say(&mut self, said: Said) -> Option<()> {
        let frame = self.answer.say(said);
        timeout(STUCK, self.frames.send(frame)).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_new_once() {
        let mut seen = Seen::default();
        let id = |n: usize| (n as u128).to_le_bytes();
        assert!((0..2 * REMEMBERED).all(|n| seen.add(id(n))));
        assert!(!seen.add(id(2 * REMEMBERED - 1)) && !seen.add(id(REMEMBERED)));
        assert_eq!(seen.ids.len(), REMEMBERED);
    }
}
