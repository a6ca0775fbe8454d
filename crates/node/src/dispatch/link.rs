//! The two ends of a link.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use distkv_cluster::dispatch::message::{IngressMessage, RunnerFrame};
use distkv_cluster::dispatch::{Circumstances, Cluster, DispatchEvent, Loss, Runner, RunnerAction};
use distkv_kv::rblock::NodeId;
use futures_util::future::abortable;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, Stream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::sleep_until;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::feed_from;
use super::run::Run;
use super::work::{Detail, TokenizedRequest, decode_frame, decode_message};
use crate::node::Node;
use crate::peer::channel::{ChannelPurpose, ChannelReceiver, ChannelSender};
use crate::peer::{self, MAX_MESSAGE_BYTES};

/// An ingress that reads nothing for this long is presumed dead.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// The state machines decide when the other end has been silent for too long.
const UNLIMITED: Duration = Duration::from_secs(1 << 24);
/// The most outputs that a runner gathers before it sends them.
const BATCH: usize = 256;

type Outbox = mpsc::UnboundedReceiver<IngressMessage<Arc<TokenizedRequest>>>;

/// The ingress's end of the link `id` to `node`.
pub async fn open(state: Arc<Node>, node: NodeId, id: u64, outbox: Outbox) {
    let ended = match node == state.member.id() {
        // This link has no heartbeat that would reveal a panic.
        true => AssertUnwindSafe(serve(&state, UnboundedReceiverStream::new(outbox).map(Ok), Ingress::Here(node, id)))
            .catch_unwind()
            .await
            .unwrap_or(Ok(())),
        false => carry(&state, node, id, outbox).await,
    };
    let loss = ended.err().unwrap_or(Loss::Closed("the link has ended".into()));
    feed_from(&state, node, id, DispatchEvent::Closed(node, loss));
}

async fn carry(state: &Arc<Node>, node: NodeId, id: u64, mut outbox: Outbox) -> Result<(), Loss> {
    let (mut sender, mut receiver) = state.member.connect(node, ChannelPurpose::Link).await?;
    let send = async {
        while let Some(message) = outbox.recv().await {
            let mut work = None;
            let message = message.map(|shared| &**work.insert(shared));
            sender.send(&distkv_codec::to_vec(&message), UNLIMITED).await?;
        }
        Ok(())
    };
    let receive = async {
        loop {
            let frame = peer::decode(receiver.receive(MAX_MESSAGE_BYTES, UNLIMITED).await?, decode_frame).await?;
            feed_from(state, node, id, DispatchEvent::Frame(node, frame));
        }
    };
    tokio::select! {
        biased;
        ended = receive => ended,
        ended = send => ended,
    }
}

/// The runner's end of a link that the node `from` has opened.
pub async fn serve_link(
    state: &Arc<Node>,
    from: NodeId,
    sender: ChannelSender,
    receiver: ChannelReceiver,
) -> Result<(), Loss> {
    let messages = stream::unfold(receiver, async |mut receiver| {
        let message = match receiver.receive(MAX_MESSAGE_BYTES, UNLIMITED).await {
            Ok(bytes) => peer::decode(bytes, decode_message).await,
            Err(loss) => Err(loss),
        };
        Some((message.map(|message| message.map(Arc::new)), receiver))
    });
    serve(state, messages, Ingress::At(from, sender.into())).await
}

/// Where a runner's frames go.
enum Ingress {
    /// With the ID of the link.
    Here(NodeId, u64),
    At(NodeId, Box<ChannelSender>),
}

impl Ingress {
    async fn send(&mut self, state: &Arc<Node>, frame: RunnerFrame<Detail>) -> Result<(), Loss> {
        match self {
            Self::Here(node, id) => feed_from(state, *node, *id, DispatchEvent::Frame(*node, frame)),
            Self::At(_, sender) => sender.send(&distkv_codec::to_vec(&frame), SEND_TIMEOUT).await?,
        }
        Ok(())
    }
}

/// Runs all requests of a link in the current task, so that the tokens of one step share a frame.
async fn serve(
    state: &Arc<Node>,
    messages: impl Stream<Item = Result<IngressMessage<Arc<TokenizedRequest>>, Loss>>,
    mut ingress: Ingress,
) -> Result<(), Loss> {
    let (Ingress::Here(node, _) | Ingress::At(node, _)) = ingress;
    let is_local = matches!(ingress, Ingress::Here(..));
    let clock = &state.ingress;
    let mut runner = Runner::<Arc<TokenizedRequest>, Detail>::new(clock.now(), is_local);
    let mut runs = FuturesUnordered::new();
    let mut handles = HashMap::new();
    let mut batch = Vec::new();
    let (progress, mut reports) = mpsc::unbounded_channel();
    let mut messages = pin!(messages);
    let mut timer = pin!(sleep_until(clock.start.into()));
    loop {
        let due = runner.poll_timeout().map(|at| tokio::time::Instant::from(clock.start + at));
        if let Some(due) = due.filter(|due| *due != timer.deadline()) {
            timer.as_mut().reset(due);
        }
        tokio::select! {
            biased;
            () = &mut timer, if due.is_some() => {
                let is_ingress_up = state.member.directory.read().ledger.node(node).is_some();
                runner.handle_timeout(clock.now(), Circumstances { is_ingress_up, is_leaving: state.is_draining() });
            }
            message = messages.next() => match message {
                Some(message) => runner.handle_message(clock.now(), message?),
                None => return Ok(()),
            },
            Some(id) = runs.next() => drop(handles.remove(&id)),
            _ = reports.recv_many(&mut batch, BATCH) => {
                let now = clock.now();
                batch.drain(..).for_each(|(id, progress)| runner.handle_progress(now, id, progress));
            }
        }
        while let Some(action) = runner.poll_action() {
            match action {
                RunnerAction::Start(offer) => {
                    let id = offer.id;
                    let ending = Arc::new(OnceLock::new());
                    let run = Run { state, is_local, progress: progress.clone(), ending: ending.clone(), offer };
                    let (run, handle) = abortable(run.run());
                    runs.push(run.map(move |_| id));
                    handles.insert(id, (handle, ending));
                }
                RunnerAction::Stop(id, reason) => {
                    let Some((handle, ending)) = handles.get(&id) else { continue };
                    ending.get_or_init(|| reason);
                    handle.abort();
                }
                RunnerAction::Close(cause) => {
                    if !runs.is_empty() {
                        let node = state.member.name_of(node);
                        tracing::warn!(node, cause, requests = runs.len(), "canceling the requests of another node");
                    }
                    return Ok(());
                }
            }
        }
        while let Some(frame) = runner.poll_frame(|| state.status()) {
            ingress.send(state, frame).await?;
        }
    }
}
