//! Relays one request to an upstream, and to further upstreams if that one is lost.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use distkv_engine::engine::RequestError;
use futures_util::StreamExt;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::catalog::{Lease, Listing, Wanted};
use super::keep_alive::error_event;
use super::wire::{Ask, Call, Chosen, End, MAX_JOURNAL_BYTES, Outcome, PATH, Piece, Reply, RequestHead, ResponseHead};
use super::{Relay, Upstream};
use crate::access_log::REQUEST_ID;
use crate::arrival::Origin;
use crate::error::ApiError;
use crate::ingress::{Connection, HEARTBEAT_TIMEOUT, Loss};
use crate::job::{BACKLOG, event_stream};
use crate::keys::Presented;
use crate::residence::{Admission, LOAD_FAILED};
use crate::state::ServerState;
use crate::upload::Upload;

/// The most upstreams that may fail a request in a row.
const MAX_FAILURES: usize = 4;
/// After this many upstreams have declined a request, the next has to take it.
const MAX_DECLINES: usize = 3;
/// The time in which an upstream's changed row reaches this node.
const GOSSIP_DELAY: Duration = Duration::from_millis(300);
/// The most bytes of a response that is not a stream, and of one step of a stream.
const MAX_PIECE_BYTES: usize = 256 << 20;
/// A body is in memory as received, encoded and sealed.
const COPIES: usize = 3;
/// How long a stream waits for a place in the full queue of its next upstream, and how often it asks.
const QUEUE_PATIENCE: Duration = Duration::from_secs(10);
const QUEUE_INTERVAL: Duration = Duration::from_millis(250);

/// The reply of an upstream.
struct Reader(Connection<Reply>);

impl Reader {
    async fn open(relay: &Relay, upstream: &Upstream, ask: Ask, (journal, body): (&[u8], &[u8])) -> Result<Self, Loss> {
        let (id, journal_bytes) = (rand::random(), journal.len());
        let call = Call { id, from: relay.instance(), to: upstream.instance, ask, journal_bytes };
        let sealed = relay.keys.seal(&call.encode(journal, body));
        let address = upstream.address.as_ref().ok_or(Loss::Unreachable("it takes no relayed requests".into()))?;
        Connection::post((address, PATH), &sealed, &id, &relay.keys).await.map(Self)
    }

    async fn next(&mut self) -> Result<Reply, Loss> {
        loop {
            match timeout(HEARTBEAT_TIMEOUT, self.0.next()).await.unwrap_or(Err(Loss::Silent))? {
                Reply::Heartbeat => {}
                reply => return Ok(reply),
            }
        }
    }

    async fn head(&mut self) -> Result<ResponseHead, Loss> {
        match self.next().await? {
            Reply::Head(head) if (200..600).contains(&head.status) => Ok(head),
            _ => Err(Loss::Garbage("the reply does not begin with a valid head")),
        }
    }

    async fn piece(&mut self) -> Result<Piece, Loss> {
        self.piece_within(MAX_PIECE_BYTES).await
    }

    async fn piece_within(&mut self, limit: usize) -> Result<Piece, Loss> {
        let mut piece = Piece::default();
        while piece.journal.len() + piece.body.len() <= limit {
            let Reply::Part { journal, body, end } = self.next().await? else {
                return Err(Loss::Garbage("the reply has two heads"));
            };
            piece.journal.extend(journal);
            piece.body.extend(body);
            if let Some(end) = end {
                return Ok(Piece { end, ..piece });
            }
        }
        Err(Loss::Garbage("the response is larger than a relayed one may be"))
    }
}

/// The reply to a question about the upstream itself, which has about `limit` bytes at most.
pub(super) async fn fetch(relay: &Relay, upstream: &Upstream, ask: Ask, limit: usize) -> Result<Vec<u8>, Loss> {
    let mut reader = Reader::open(relay, upstream, ask, (&[], &[])).await?;
    reader.head().await?;
    Ok(reader.piece_within(limit).await?.body)
}

/// An upstream's own models, of which there is at least one.
pub(super) async fn entries(relay: &Relay, upstream: &Upstream) -> Result<Listing, Loss> {
    let list = async {
        let listing =
            serde_json::from_slice::<Listing>(&fetch(relay, upstream, Ask::Listing, MAX_PIECE_BYTES).await?).ok();
        let is_model = |entries: &Vec<Value>| {
            entries.first().is_some_and(|it| it["parent"].is_null()) && entries.iter().all(|it| it["id"].is_string())
        };
        listing
            .filter(|it| !it.is_empty() && it.iter().all(is_model))
            .ok_or(Loss::Garbage("the list of models is not valid"))
    };
    timeout(2 * HEARTBEAT_TIMEOUT, list).await.unwrap_or(Err(Loss::Silent))
}

enum Answer {
    Whole(ResponseHead, Vec<u8>),
    Stream(Box<(Reader, Lease)>),
    /// This node has the model now.
    Here(Admission),
    /// This node knows the model, but has no room for it.
    Refused(ApiError),
    /// No upstream has the name.
    Unknown,
    /// All upstreams that were tried have been lost.
    Lost(Loss),
}

pub(super) struct Exchange {
    state: Arc<ServerState>,
    relay: Arc<Relay>,
    wanted: Wanted,
    head: RequestHead,
    upload: Upload,
    /// The steps behind the events that the client has got; `None` once they have become too many.
    journal: Option<Vec<u8>>,
}

impl Exchange {
    pub fn new(state: &Arc<ServerState>, relay: &Arc<Relay>, wanted: Wanted, request: &Parts, upload: Upload) -> Self {
        let head = RequestHead {
            method: request.method.to_string(),
            path: request.uri.path().into(),
            key: Presented::of(&request.headers),
            request_id: request.headers.get(REQUEST_ID).and_then(|id| id.to_str().ok()).map(str::to_owned),
            origin: Origin::new(),
            quote: None,
            model: wanted.name.clone().map(Chosen),
        };
        Self { state: state.clone(), relay: relay.clone(), wanted, head, upload, journal: Some(Vec::new()) }
    }

    /// Returns the body if this node is to answer the request: with a model that it has loaded, or with an error.
    pub async fn run(self) -> Result<Result<Response, (Upload, Option<Admission>)>, ApiError> {
        let admitted = self.state.admit()?;
        let mut answer = self.ask_upstreams(false).await?;
        // For a moment, two nodes may each believe that they keep an always-resident model.
        if self.may_have_room_soon(&answer) {
            sleep(2 * GOSSIP_DELAY).await;
            answer = self.ask_upstreams(false).await?;
        }
        let (reader, lease) = match answer {
            Answer::Whole(head, body) => return Ok(Ok(response(head, body))),
            Answer::Stream(stream) => *stream,
            Answer::Here(admission) => return Ok(Err((self.upload, Some(admission)))),
            Answer::Unknown => return Ok(Err((self.upload, None))),
            Answer::Refused(error) => return Err(error),
            Answer::Lost(loss) => return Err(self.unavailable(loss)),
        };
        let (events, body) = mpsc::channel(BACKLOG);
        tokio::spawn(async move {
            let (_admitted, state, path) = (admitted, self.state.clone(), self.head.path.clone());
            tokio::select! {
                () = events.closed() => {}
                ended = state.unless_cut_off(self.stream(reader, lease, &events)) => {
                    if let Err(error) = ended.flatten() {
                        _ = events.send(error_event(&path, &error)).await;
                    }
                }
            }
        });
        Ok(Ok(event_stream(Body::from_stream(ReceiverStream::new(body).map(Ok::<_, Infallible>)))))
    }

    /// Tries one upstream after another, until one gives an answer that another would not improve on. A stream that
    /// `resumes` needs an upstream's transcript, so it is relayed even to this node.
    async fn ask_upstreams(&self, resumes: bool) -> Result<Answer, ApiError> {
        let (mut tried, mut failures, mut declines, mut best) = (BTreeSet::new(), 0, 0, Answer::Unknown);
        let (bytes, reservation) = (self.upload.bytes.len(), &self.upload.reservation);
        while failures < MAX_FAILURES
            && let Some(lease) = self.relay.lease(&self.wanted, &tried).await
        {
            let upstream = lease.upstream.instance;
            tried.insert(upstream);
            if upstream == self.relay.instance() && !resumes {
                match self.admit_here().await {
                    Some(Ok(admission)) => return Ok(Answer::Here(admission)),
                    Some(Err(error)) if error.code == LOAD_FAILED => return Err(error),
                    Some(Err(error)) => best = Answer::Refused(error),
                    None => {}
                }
                continue;
            }
            reservation.grow(COPIES * bytes).await?;
            let contents = (self.journal.as_deref().unwrap_or_default(), &self.upload.bytes[..]);
            let head = RequestHead { quote: lease.quote.filter(|_| declines < MAX_DECLINES), ..self.head.clone() };
            let reader = Reader::open(&self.relay, &lease.upstream, Ask::Request(head), contents).await;
            reservation.shrink(bytes);
            let answer = answer(reader, lease).await.unwrap_or_else(Answer::Lost);
            let outcome = if let Answer::Whole(head, _) = &answer { head.outcome } else { Outcome::Final };
            match answer {
                _ if outcome == Outcome::Declined && declines < MAX_DECLINES => {
                    declines += 1;
                    tried.remove(&upstream);
                    sleep(GOSSIP_DELAY).await;
                }
                answer if outcome == Outcome::Missing && failures == 0 => best = answer,
                _ if outcome == Outcome::Missing => {}
                answer if outcome != Outcome::Final => (best, failures) = (answer, failures + 1),
                Answer::Lost(loss) => {
                    tracing::info!(%upstream, ?loss, "instance did not answer a relayed request");
                    self.relay.stats.declined.inc();
                    self.relay.back_off(upstream);
                    (best, failures) = (Answer::Lost(loss), failures + 1);
                }
                answer => {
                    self.relay.stats.placed.inc();
                    return Ok(answer);
                }
            }
        }
        Ok(best)
    }

    fn may_have_room_soon(&self, answer: &Answer) -> bool {
        let status = match answer {
            Answer::Whole(head, _) => head.status,
            Answer::Refused(error) => error.status.as_u16(),
            _ => return false,
        };
        let is_pinned = |upstream: &Upstream| upstream.residency.as_ref().is_some_and(|row| row.is_pinned);
        status == StatusCode::SERVICE_UNAVAILABLE && self.relay.upstreams().iter().any(is_pinned)
    }

    /// `None` if this node lacks something that the request needs.
    async fn admit_here(&self) -> Option<Result<Admission, ApiError>> {
        let residence = self.relay.residence.as_ref().filter(|_| !self.wanted.is_stored_elsewhere)?;
        Some(residence.admit(residence.find(self.wanted.name.as_ref()?)?).await)
    }

    /// Passes the events on until the stream has ended, or its client has disconnected.
    async fn stream(
        mut self,
        mut reader: Reader,
        mut lease: Lease,
        events: &mpsc::Sender<Vec<u8>>,
    ) -> Result<(), ApiError> {
        let mut failures = 0;
        loop {
            let (loss, report) = match reader.piece().await {
                Ok(Piece { body, end: End::Failure, .. }) => {
                    (Loss::Failed(RequestError::Internal(String::from_utf8_lossy(&body).into())), Some(body))
                }
                Ok(Piece { journal, body, end }) => {
                    self.journal.take_if(|kept| kept.len() + journal.len() > MAX_JOURNAL_BYTES);
                    self.journal.iter_mut().for_each(|kept| kept.extend_from_slice(&journal));
                    failures = 0;
                    if events.send(body).await.is_err() || end == End::Last {
                        return Ok(());
                    }
                    continue;
                }
                Err(loss) => (loss, None),
            };
            let upstream = lease.upstream.instance;
            tracing::warn!(%upstream, ?loss, "lost a stream's upstream; resuming from the events already sent");
            drop((reader, lease));
            self.relay.back_off(upstream);
            self.relay.stats.continued(loss.name());
            failures += 1;
            let next = if failures <= MAX_FAILURES && self.journal.is_some() { self.resume().await? } else { None };
            let Some(next) = next else {
                self.relay.stats.failed.inc();
                let Some(report) = report else { return Err(self.unavailable(loss)) };
                _ = events.send(report).await;
                return Ok(());
            };
            (reader, lease) = next;
        }
    }

    async fn resume(&self) -> Result<Option<(Reader, Lease)>, ApiError> {
        let started = Instant::now();
        loop {
            match self.ask_upstreams(true).await? {
                Answer::Stream(stream) => return Ok(Some(*stream)),
                Answer::Whole(ResponseHead { status: 429, .. }, _) if started.elapsed() < QUEUE_PATIENCE => {}
                _ => return Ok(None),
            }
            sleep(QUEUE_INTERVAL).await;
        }
    }

    fn unavailable(&self, loss: Loss) -> ApiError {
        let model = self.wanted.name.as_ref().map_or("the model".into(), |name| format!("`{name}`"));
        let cause = match &loss {
            Loss::Unreachable(cause) | Loss::Closed(cause) => cause,
            Loss::Garbage(cause) => *cause,
            _ => "it has stopped replying",
        };
        let message = format!("an instance that serves {model} was lost, and no other could take the request: {cause}");
        ApiError { code: "model_unavailable", ..ApiError::not_ready(&message) }
    }
}

async fn answer(reader: Result<Reader, Loss>, lease: Lease) -> Result<Answer, Loss> {
    let mut reader = reader?;
    let head = reader.head().await?;
    Ok(if head.is_stream {
        Answer::Stream(Box::new((reader, lease)))
    } else {
        Answer::Whole(head, reader.piece().await?.body)
    })
}

fn response(head: ResponseHead, body: Vec<u8>) -> Response {
    let status = StatusCode::from_u16(head.status).unwrap_or(StatusCode::BAD_GATEWAY);
    let mut response = (status, [(header::CONTENT_TYPE, "application/json")], body).into_response();
    response.headers_mut().extend(head.retry_after.map(|seconds| (header::RETRY_AFTER, seconds.into())));
    response
}
