//! Writes a reply's JSON. A large one is written by a thread of its own, no faster than its client reads it.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use distkv_node::budget::Reservation;
use distkv_node::provenance::Provenances;
use serde::{Serialize, Serializer};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::error::ApiError;

/// A reply that is expected to be larger than this is sent in pieces of this size.
const PIECE_BYTES: usize = 256 << 10;
/// The pieces that wait for the connection.
const BACKLOG: usize = 2;
const STACK_BYTES: usize = 512 << 10;
/// A client loses its connection if it takes longer for a piece, because others wait for the reply's memory.
const PATIENCE: Duration = Duration::from_secs(30);

/// Takes the JSON of a reply or of events.
#[derive(Default)]
pub(crate) struct ReplySink {
    pub bytes: Vec<u8>,
    /// The body of a large reply, which `None` completes.
    client: Option<(mpsc::Sender<Option<Vec<u8>>>, Handle)>,
}

impl ReplySink {
    /// Writes the object `body`, and names the last `version` of the weights that it has used.
    pub fn object(&mut self, body: &impl Serialize, version: Option<&str>) -> io::Result<()> {
        #[derive(Serialize)]
        struct Versioned<'a, T> {
            #[serde(flatten)]
            body: &'a T,
            #[serde(skip_serializing_if = "Option::is_none")]
            weight_version: Option<&'a str>,
        }
        Ok(serde_json::to_writer(self, &Versioned { body, weight_version: version })?)
    }

    fn send(&self, piece: Option<Vec<u8>>) -> io::Result<()> {
        let Some((client, runtime)) = &self.client else { return Ok(()) };
        runtime.block_on(client.send_timeout(piece, PATIENCE)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for ReplySink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() < PIECE_BYTES { Ok(()) } else { self.flush() }
    }

    #[cold]
    fn flush(&mut self) -> io::Result<()> {
        if self.client.is_none() {
            return Ok(());
        }
        let piece = std::mem::take(&mut self.bytes);
        self.send(Some(piece))
    }
}

/// Adds a header for each of the `provenances`.
pub(crate) fn label(provenances: &Provenances, mut response: Response) -> Response {
    for provenance in provenances.json() {
        let value = provenance.to_string().try_into().expect("the JSON is ASCII");
        response.headers_mut().append(distkv_support::web::PROVENANCE_HEADER, value);
    }
    response
}

/// The response whose JSON `write` produces, which will have about `bytes`. `reservation` covers what `write` owns.
pub(crate) fn respond(
    bytes: usize,
    reservation: Arc<Reservation>,
    write: impl FnOnce(&mut ReplySink) -> io::Result<()> + Send + 'static,
) -> Result<Response, ApiError> {
    let failed = |error| ApiError::internal(format!("cannot write the reply: {error}"));
    let body = if bytes <= PIECE_BYTES {
        let mut sink = ReplySink { bytes: Vec::with_capacity(bytes), client: None };
        write(&mut sink).map_err(failed)?;
        Body::from(sink.bytes)
    } else {
        reservation.overdraw((BACKLOG + 2) * PIECE_BYTES + STACK_BYTES);
        let (client, mut pieces) = mpsc::channel(BACKLOG);
        let mut sink = ReplySink { bytes: Vec::new(), client: Some((client, Handle::current())) };
        let send = move || {
            let sent = write(&mut sink).and_then(|()| sink.flush()).and_then(|()| sink.send(None));
            sent.unwrap_or_else(|error| tracing::debug!(%error, "a reply was not sent whole"));
            drop(reservation);
        };
        std::thread::Builder::new().name("reply".into()).stack_size(STACK_BYTES).spawn(send).map_err(failed)?;
        // An error closes the connection without the last chunk, so that the client does not take the reply for whole.
        let or_abandoned = |piece: Option<_>| piece.ok_or(io::Error::from(io::ErrorKind::TimedOut)).transpose();
        Body::from_stream(futures_util::stream::poll_fn(move |context| pieces.poll_recv(context).map(or_abandoned)))
    };
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

/// An array whose elements are made while it is written.
pub(crate) struct LazyArray<F>(pub F);

impl<F: Fn() -> I, I: IntoIterator<Item: Serialize>> Serialize for LazyArray<F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0())
    }
}

/// An object whose members are made while it is written.
pub(crate) struct Object<F>(pub F);

impl<F: Fn() -> I, I: IntoIterator<Item = (K, V)>, K: Serialize, V: Serialize> Serialize for Object<F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0())
    }
}

#[cfg(test)]
mod tests {
    use distkv_node::budget::{self, RequestBudget};
    use futures_util::StreamExt;

    use super::*;

    #[tokio::test]
    async fn a_large_reply_is_written_as_it_is_read_and_ends_with_its_client() {
        let budget = RequestBudget::new(budget::MIN_BYTES);
        let (ended, end) = tokio::sync::oneshot::channel();
        let endless = move |sink: &mut ReplySink| {
            let written = sink.object(&Object(|| (0u64..).map(|key| (key, "a".repeat(1000)))), None);
            ended.send(written.is_err()).unwrap();
            written
        };
        let mut pieces = respond(usize::MAX, budget.open(), endless).unwrap().into_body().into_data_stream();
        assert!(pieces.next().await.unwrap().unwrap().starts_with(br#"{"0":"aaa"#));
        drop(pieces);
        assert!(end.await.unwrap());
    }

    #[tokio::test]
    async fn a_reply_that_fails_does_not_pass_for_whole() {
        let reply = respond(usize::MAX, RequestBudget::new(budget::MIN_BYTES).open(), |_| Err(io::Error::other("no")));
        assert!(axum::body::to_bytes(reply.unwrap().into_body(), usize::MAX).await.is_err());
    }
}
