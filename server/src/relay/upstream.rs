//! Answers the requests that other nodes relay to this one.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, PoisonError};

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use distkv_kv::rblock::InstanceId;
use futures_util::StreamExt;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};
use tokio_stream::wrappers::ReceiverStream;

use super::transcript::Transcript;
use super::wire::{
    Ask, Call, End, MAX_CALL_BYTES, MAX_JOURNAL_BYTES, Outcome, Piece, Reply, RequestHead, ResponseHead,
};
use super::{Relay, front};
use crate::access_log::REQUEST_ID;
use crate::conversation::images::MAX_BODY_BYTES_WITH_IMAGES;
use crate::error::ApiError;
use crate::health::own_listing;
use crate::ingress::{HEARTBEAT_INTERVAL, MAX_MISSED, OpenError, PROOF_HEADER};
use crate::job::{BACKLOG, EVENT_STREAM, blocking};
use crate::residence::Verdict;
use crate::responses;
use crate::state::ServerState;
use crate::upload::Upload;

/// A call is in memory sealed, opened and divided.
const COPIES: usize = 3;

/// `api` has the routes for this node's own model.
pub(crate) async fn answer(state: Arc<ServerState>, api: Router, request: Request) -> Result<Response, ApiError> {
    let relay = state.relay.clone().ok_or_else(|| ApiError::not_found("this node takes no relayed requests"))?;
    let proof = request.headers().get(PROOF_HEADER).map_or(&[][..], |value| value.as_bytes());
    if !relay.keys.is_proof(proof, request.body().size_hint().exact()) {
        return Err(OpenError::Unauthenticated.into());
    }
    let limit = state.max_body_bytes.max(MAX_BODY_BYTES_WITH_IMAGES) + MAX_JOURNAL_BYTES + MAX_CALL_BYTES;
    let upload = Upload::read(request.into_body(), limit, &state).await?;
    upload.reservation.grow(COPIES * upload.bytes.len()).await?;
    let opener = relay.clone();
    let (call, journal, upload) = blocking(move || opener.open(upload)).await?;
    let (pieces, stream) = mpsc::channel(BACKLOG);
    let request = if let Ask::Request(head) = &call.ask { Some(head.clone()) } else { None };
    let request = request.map(|head| head_of(head, Transcript { journal, pieces })).transpose()?;
    relay.stats.taken_in.inc_by(request.is_some().into());
    let (replies, receiver) = mpsc::channel(BACKLOG);
    let mut codec = relay.keys.codec(&call.id);
    tokio::spawn(async move {
        let respond = async {
            let saved = relay.clone();
            let response = match (request, call.ask) {
                (Some(head), _) => TowerToHyperService::new(api).call(upload.into_request(head)).await.into_response(),
                (_, Ask::State(model, group)) => relay.saved_state(model, group).into_response(),
                (_, Ask::Adapter(model, group, id)) => {
                    blocking(move || Ok(saved.saved_adapter(model, group, id))).await.into_response()
                }
                _ => axum::Json(own_listing(&state)).into_response(),
            };
            send(response, stream, &replies).await
        };
        relay.attend(call.from, respond, &replies).await;
    });
    let frames = ReceiverStream::new(receiver).map(move |reply| Ok::<_, Infallible>(codec.encode(reply)));
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], Body::from_stream(frames)).into_response())
}

impl Relay {
    /// Returns the call, its journal and its body.
    fn open(&self, Upload { bytes, reservation }: Upload) -> Result<(Call, Arc<[u8]>, Upload), ApiError> {
        let plain = self.keys.open(&bytes).ok_or(OpenError::Unauthenticated)?;
        let (call, journal, body) = Call::decode(&plain).map_err(|error| {
            tracing::warn!(%error, "refused a request that another node relayed");
            OpenError::Unauthenticated
        })?;
        if !self.seen.lock().unwrap_or_else(PoisonError::into_inner).add(call.id) {
            self.stats.refused.inc();
            return Err(OpenError::Unauthenticated.into());
        }
        if call.to != self.instance() {
            return Err(OpenError::Misdirected.into());
        }
        reservation.shrink(body.len());
        Ok((call, journal.into(), Upload { bytes: body.to_vec(), reservation }))
    }

    /// Sends heartbeats while `work` runs, and cancels it if the `front` disconnects or is down.
    async fn attend<T>(&self, front: InstanceId, work: impl Future<Output = T>, replies: &mpsc::Sender<Reply>) {
        let (mut work, mut heartbeat, mut missed) = (pin!(work), interval(HEARTBEAT_INTERVAL), 0);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while missed <= MAX_MISSED {
            tokio::select! {
                biased;
                () = replies.closed() => return,
                _ = &mut work => return,
                _ = heartbeat.tick() => missed = if self.is_up(front) { 0 } else { missed + 1 },
            }
            // A front that has replies to read needs none.
            _ = replies.try_send(Reply::Heartbeat);
        }
        tracing::warn!(%front, "canceling a relayed request: the node that relayed it is down");
    }
}

/// Refuses the routes that a front does not relay, such as those for operators.
fn head_of(head: RequestHead, transcript: Transcript) -> Result<Parts, ApiError> {
    let request = Request::builder().method(&*head.method).uri(head.path).extension((head.origin, transcript));
    let request = head.quote.into_iter().fold(request, |request, quote| request.extension(quote));
    let request = head.model.into_iter().fold(request, |request, model| request.extension(model));
    let request = head.request_id.into_iter().fold(request.extension(head.key), |it, id| it.header(REQUEST_ID, id));
    let head = request.body(()).ok().map(|request| request.into_parts().0);
    let is_relayed = |head: &Parts| front::target(&head.method, head.uri.path()).is_some();
    head.filter(is_relayed).ok_or_else(|| ApiError::invalid("this request cannot be relayed"))
}

/// The pieces of a stream are in `stream`, and not in the body of its `response`. Returns `None` if the front has
/// disconnected.
async fn send(response: Response, mut stream: mpsc::Receiver<Piece>, replies: &mpsc::Sender<Reply>) -> Option<()> {
    let (head, body) = response.into_parts();
    let text = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
    let is_stream = head.status == StatusCode::OK && text(header::CONTENT_TYPE) == Some(EVENT_STREAM);
    let retry_after = text(header::RETRY_AFTER).and_then(|seconds| seconds.parse().ok());
    let is_missing =
        head.status == StatusCode::NOT_FOUND || head.extensions.get().is_some_and(responses::is_not_stored);
    let outcome = match head.extensions.get() {
        Some(Verdict::Declined) => Outcome::Declined,
        None if is_missing => Outcome::Missing,
        None if head.status.is_server_error() => Outcome::Failed,
        Some(Verdict::Final) | None => Outcome::Final,
    };
    let status = head.status.as_u16();
    replies.send(Reply::Head(ResponseHead { status, is_stream, outcome, retry_after })).await.ok()?;
    if !is_stream {
        let body = axum::body::to_bytes(body, usize::MAX).await.ok()?.into();
        return send_piece(Piece { journal: Vec::new(), body, end: End::Last }, replies).await;
    }
    loop {
        send_piece(stream.recv().await?, replies).await?;
    }
}

async fn send_piece(piece: Piece, replies: &mpsc::Sender<Reply>) -> Option<()> {
    for part in piece.parts() {
        replies.send(part).await.ok()?;
    }
    Some(())
}
