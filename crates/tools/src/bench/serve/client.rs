//! HTTP client that timestamps the chunks of streaming responses.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use futures_util::StreamExt;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::events::{Event, EventParser, Usage, message};
use super::tls;

/// Client for one server, with a pool of idle keep-alive connections.
pub struct Client {
    /// Base URL, including `/v1`.
    base: Uri,
    addresses: Vec<SocketAddr>,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    key: Option<HeaderValue>,
    idle: Mutex<Vec<SendRequest<Body>>>,
    timeout: Duration,
}

/// A failed request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestError {
    /// Category under which the report counts the error.
    pub kind: String,
    pub detail: String,
    /// HTTP status, if the server replied with an error status.
    pub status: Option<StatusCode>,
}

/// Timing of a streamed response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// Arrival time of each chunk with text. Chunks from the same read share a timestamp.
    pub chunk_times: Vec<Instant>,
    pub end: Instant,
    /// Token counts, if the server reported them.
    pub usage: Option<Usage>,
}

impl RequestError {
    fn new(kind: &str, detail: impl ToString) -> Self {
        Self { kind: kind.into(), detail: detail.to_string(), status: None }
    }

    /// True if the server rejected the request's contents (400 or 422), so a different request may succeed.
    pub fn is_bad_request(&self) -> bool {
        matches!(self.status, Some(StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY))
    }
}

impl std::fmt::Display for RequestError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.detail.is_empty() {
            true => write!(f, "{}", self.kind),
            false => write!(f, "{}: {}", self.kind, self.detail),
        }
    }
}

async fn speak_http(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> hyper::Result<SendRequest<Body>> {
    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    // Connection errors surface through the request.
    tokio::spawn(connection);
    Ok(sender)
}

impl Client {
    /// Resolves the server's host name. `base` is the base URL, including `/v1`.
    pub async fn new(
        base: &str,
        key: Option<&str>,
        authorities: Option<&Path>,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        let uri: Uri = base.parse().with_context(|| format!("{base} is not a valid URL"))?;
        let host = uri.host().ok_or_else(|| anyhow!("{base} has no host"))?;
        let (tls, port) = match uri.scheme_str() {
            Some("http") => (None, 80),
            Some("https") => {
                let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
                (Some((tls::connector(authorities)?, name)), 443)
            }
            _ => bail!("cannot benchmark {base}: the URL must start with http:// or https://"),
        };
        let authority = format!("{host}:{}", uri.port_u16().unwrap_or(port));
        let found =
            tokio::net::lookup_host(&authority).await.with_context(|| format!("cannot resolve the host of {base}"))?;
        let key = key.map(|key| HeaderValue::try_from(format!("Bearer {key}"))).transpose();
        let mut key = key.context("the API key contains characters that are invalid in an HTTP header")?;
        key.iter_mut().for_each(|key| key.set_sensitive(true));
        Ok(Self { base: uri, addresses: found.collect(), tls, key, idle: Mutex::default(), timeout })
    }

    pub fn url(&self, path: &str) -> String {
        format!("{}/{path}", self.base.to_string().trim_end_matches('/'))
    }

    pub async fn get(&self, path: &str) -> Result<Value, RequestError> {
        self.with_timeout(async {
            let (mut response, connection) = self.send(Method::GET, path, Bytes::new()).await?;
            let body = read_body(response.body_mut()).await?;
            self.keep(connection);
            serde_json::from_slice(&body).map_err(|_| RequestError::new("no JSON", "the response body is not JSON"))
        })
        .await
    }

    /// Posts a request whose response is one JSON object.
    pub async fn post(&self, path: &str, request: Bytes) -> Result<Completion, RequestError> {
        #[derive(serde::Deserialize)]
        struct Reply {
            usage: Option<Usage>,
        }
        self.with_timeout(async {
            let (mut response, connection) = self.send(Method::POST, path, request).await?;
            let body = read_body(response.body_mut()).await?;
            let end = Instant::now();
            self.keep(connection);
            let Reply { usage } = serde_json::from_slice(&body).map_err(|error| RequestError::new("no JSON", error))?;
            Ok(Completion { chunk_times: Vec::new(), end, usage })
        })
        .await
    }

    /// Posts a request and reads the streamed response.
    pub async fn stream(&self, path: &str, request: Bytes) -> Result<Completion, RequestError> {
        self.with_timeout(async {
            let (response, connection) = self.send(Method::POST, path, request).await?;
            let completion = read(response.into_body()).await?;
            self.keep(connection);
            Ok(completion)
        })
        .await
    }

    async fn with_timeout<T>(&self, work: impl Future<Output = Result<T, RequestError>>) -> Result<T, RequestError> {
        let late =
            || RequestError::new("too late", format!("no complete response within {} s", self.timeout.as_secs_f64()));
        tokio::time::timeout(self.timeout, work).await.map_err(|_| late())?
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(Response<Body>, SendRequest<Body>), RequestError> {
        let (mut response, connection) = loop {
            let idle = self.idle().await;
            let reused = idle.is_some();
            let mut connection = match idle {
                Some(connection) => connection,
                None => self.connect().await?,
            };
            match connection.send_request(self.request(&method, path, &body)?).await {
                Ok(response) => break (response.map(Body::new), connection),
                // Retry: the server closed the idle connection, as llama.cpp does after every stream.
                Err(error) if reused && (error.is_canceled() || error.is_incomplete_message()) => {}
                Err(error) => return Err(RequestError::new("hung up before its answer", error)),
            }
        };
        let status = response.status();
        if status.is_success() {
            return Ok((response, connection));
        }
        let body = read_body(response.body_mut()).await.unwrap_or_default();
        self.keep(connection);
        let message_json = serde_json::from_slice::<Value>(&body).ok();
        let said = message_json.and_then(|body| body.get("error").or_else(|| body.get("detail")).map(message));
        Err(RequestError { kind: format!("HTTP {status}"), detail: said.unwrap_or_default(), status: Some(status) })
    }

    fn request(&self, method: &Method, path: &str, body: &Bytes) -> Result<Request<Body>, RequestError> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}/{path}", self.base.path().trim_end_matches('/')))
            .header(header::HOST, self.base.authority().map_or("", |authority| authority.as_str()))
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(key) = &self.key {
            request = request.header(header::AUTHORIZATION, key);
        }
        request.body(Body::from(body.clone())).map_err(|error| RequestError::new("no request", error))
    }

    /// Takes a live connection from the pool.
    async fn idle(&self) -> Option<SendRequest<Body>> {
        loop {
            let mut idle = self.idle.lock().ok()?.pop()?;
            if idle.ready().await.is_ok() {
                return Some(idle);
            }
        }
    }

    async fn connect(&self) -> Result<SendRequest<Body>, RequestError> {
        let connect_error = |error: &dyn ToString| RequestError::new("cannot connect", error.to_string());
        let stream = TcpStream::connect(&self.addresses[..]).await.map_err(|error| connect_error(&error))?;
        stream.set_nodelay(true).map_err(|error| connect_error(&error))?;
        let sender = match &self.tls {
            None => speak_http(stream).await,
            Some((tls, name)) => {
                speak_http(tls.connect(name.clone(), stream).await.map_err(|error| connect_error(&error))?).await
            }
        };
        sender.map_err(|error| connect_error(&error))
    }

    /// Returns a connection to the pool; its response must have been read completely.
    fn keep(&self, connection: SendRequest<Body>) {
        if let Ok(mut idle) = self.idle.lock() {
            idle.push(connection);
        }
    }
}

async fn read_body(body: &mut Body) -> Result<Vec<u8>, RequestError> {
    let mut bytes = Vec::new();
    let mut parts = std::mem::take(body).into_data_stream();
    while let Some(part) = parts.next().await {
        bytes.extend(part.map_err(|error| RequestError::new("broke off", error))?);
    }
    Ok(bytes)
}

/// Reads a streamed response to the end of the body.
async fn read(body: Body) -> Result<Completion, RequestError> {
    let mut events = EventParser::default();
    let mut parts = body.into_data_stream();
    let mut completion = Completion { chunk_times: Vec::new(), end: Instant::now(), usage: None };
    let mut finished = false;
    let mut done = false;
    let mut failed = None;
    while let Some(part) = parts.next().await {
        let now = Instant::now();
        let part = match part {
            Ok(part) => part,
            Err(_) if done => break,
            Err(error) => return Err(RequestError::new("broke off", error)),
        };
        events.push(&part, |data| match Event::parse(data) {
            Event::Part { text, last, usage } => {
                completion.chunk_times.extend(text.then_some(now));
                completion.usage = usage.or(completion.usage);
                completion.end = now;
                finished |= last;
            }
            Event::Done => (completion.end, done) = (now, true),
            Event::Failed(error) => failed = Some(error),
            Event::Unknown => {}
        });
    }
    match failed {
        Some(error) => Err(RequestError::new("failed while it ran", error)),
        None if done || finished => Ok(completion),
        None => Err(RequestError::new("broke off", "the stream ended without [DONE] or a finish_reason")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use serde_json::json;

    use super::super::mock::{chunk, partial_stream, plain, server, stream};
    use super::*;

    async fn error_for(completion: String) -> RequestError {
        let (client, _) = server(move |_| completion.clone()).await;
        client.stream("completions", "{}".into()).await.unwrap_err()
    }

    #[tokio::test]
    async fn a_response_is_timed_and_its_connection_reused() {
        let (client, seen) = server(|_| stream(&["a", "b", "", "c"])).await;
        for _ in 0..3 {
            let before = Instant::now();
            let completion = client.stream("chat/completions", "{}".into()).await.unwrap();
            assert_eq!((completion.chunk_times.len(), completion.usage.unwrap().completion_tokens), (3, 4));
            assert!(
                completion.chunk_times.is_sorted()
                    && before < completion.chunk_times[0]
                    && completion.chunk_times[2] <= completion.end
            );
        }
        assert!(seen.lock().unwrap().iter().all(|(connection, _)| *connection == 0));
    }

    #[tokio::test]
    async fn a_closed_idle_connection_is_retried() {
        let count = AtomicUsize::new(0);
        // The server drops the second request, which reuses the first connection.
        let (client, seen) = server(move |_| match count.fetch_add(1, Ordering::Relaxed) {
            1 => String::new(),
            _ => stream(&["a"]),
        })
        .await;
        for _ in 0..2 {
            assert_eq!(client.stream("completions", "{}".into()).await.unwrap().chunk_times.len(), 1);
        }
        let connections: Vec<_> = seen.lock().unwrap().iter().map(|(connection, _)| *connection).collect();
        assert_eq!(connections, [0, 0, 1]);
    }

    #[tokio::test]
    async fn a_truncated_response_is_an_error() {
        assert_eq!(error_for(partial_stream(&["a", "b"])).await.kind, "broke off");
        assert_eq!(error_for(String::new()).await.kind, "hung up before its answer");
        // The HTTP body ends properly, but the event stream is incomplete.
        assert_eq!(error_for(partial_stream(&["a"]) + "0\r\n\r\n").await.kind, "broke off");
    }

    #[tokio::test]
    async fn errors_include_the_server_message() {
        let busy = error_for(plain("429 Too Many Requests", &json!({"error": {"message": "later"}}))).await;
        assert_eq!(busy.to_string(), "HTTP 429 Too Many Requests: later");
        assert!(
            !busy.is_bad_request()
                && error_for(plain("400 Bad Request", &json!({"detail": "no"}))).await.is_bad_request()
        );
        let failed =
            error_for(partial_stream(&["a"]) + &chunk(r#"{"error": {"message": "out of memory"}}"#) + "0\r\n\r\n")
                .await;
        assert_eq!(failed.to_string(), "failed while it ran: out of memory");
        // Bind and drop to get a port with no listener.
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let unreachable =
            Client::new(&format!("http://{address}/v1"), None, None, Duration::from_secs(60)).await.unwrap();
        assert_eq!(unreachable.get("models").await.unwrap_err().kind, "cannot connect");
    }
}
