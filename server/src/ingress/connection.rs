//! The ingress's connection to a runner: sends the request and receives reply frames.
//!
//! Each request has its own connection. Closing it tells the runner that the client disconnected, and the OS closes it
//! if the runner dies.

use std::time::{Duration, Instant};

use distkv_engine::engine::{Rejected, RequestError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::seal::{Keys, Payload, ReplyCodec};
use super::wire::{Event, ForwardedRequest, MAX_FRAME};

/// HTTP route on which a node accepts forwarded requests.
pub const PATH: &str = "/peer/requests";
/// The header with the sender's [proof](Keys::proof), in hexadecimal.
pub const PROOF_HEADER: &str = "x-distkv-proof";
/// The runner (the instance that executes a forwarded request) sends a reply frame at least this often.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// A runner that sends nothing for this long is presumed dead.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum size of the HTTP response header in bytes.
const MAX_HEAD: usize = 8 << 10;
/// Minimum assumed link speed in bytes per second, used to extend the timeout for large requests.
const MIN_BANDWIDTH: f64 = 4e6;

/// Why the instance that a request was forwarded to (its runner) did not accept it, or stopped running it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Loss {
    /// The runner's engine rejected the request.
    Rejected(Rejected),
    /// The connection failed, or the runner returned an HTTP error.
    Unreachable(String),
    /// The connection was closed.
    Closed(String),
    /// No frame arrived within [`HEARTBEAT_TIMEOUT`].
    Silent,
    /// Gossip reports the instance as down.
    Down,
    /// The runner violated the protocol.
    Garbage(&'static str),
    /// The runner is shutting down and hands the request back.
    Leaving,
    /// The runner is healthy, but cannot hold another token.
    Exhausted,
    /// The request failed on the runner.
    Failed(RequestError),
}

impl Loss {
    /// The `reason` label in metrics.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Rejected(_) => "rejected",
            Self::Unreachable(_) => "unreachable",
            Self::Closed(_) => "closed",
            Self::Silent => "silent",
            Self::Down => "down",
            Self::Garbage(_) => "garbage",
            Self::Leaving => "leaving",
            Self::Exhausted => "exhausted",
            Self::Failed(_) => "failed",
        }
    }
}

pub(crate) struct Connection<P = Event> {
    socket: TcpStream,
    codec: ReplyCodec<P>,
    /// Received bytes not yet decoded into a frame.
    received: Vec<u8>,
    last_frame: Instant,
}

impl Connection {
    /// Sends a request, and returns once it is queued in the runner's engine.
    pub(super) async fn open(address: &str, forwarded: &ForwardedRequest, keys: &Keys) -> Result<Self, Loss> {
        let mut connection = Self::post((address, PATH), &keys.seal_request(forwarded), &forwarded.id, keys).await?;
        match timeout(HEARTBEAT_TIMEOUT, connection.next()).await.unwrap_or(Err(Loss::Silent))? {
            Event::Accepted => Ok(connection),
            Event::Refused(rejected) => Err(Loss::Rejected(rejected)),
            _ => Err(Loss::Garbage("first frame neither accepts nor refuses the request")),
        }
    }
}

impl<P: Payload> Connection<P> {
    /// Sends the request `id`, and returns once its reply has begun.
    pub(crate) async fn post(
        (address, path): (&str, &str),
        sealed: &[u8],
        id: &[u8; 16],
        keys: &Keys,
    ) -> Result<Self, Loss> {
        let limit = HEARTBEAT_TIMEOUT + Duration::from_secs_f64(sealed.len() as f64 / MIN_BANDWIDTH);
        let exchange = async {
            let unreachable = |error: std::io::Error| Loss::Unreachable(error.to_string());
            let mut socket = TcpStream::connect(address).await.map_err(unreachable)?;
            socket.set_nodelay(true).map_err(unreachable)?;
            // HTTP/1.0 avoids chunked encoding. Reply frames carry their own lengths, so truncation is still detected.
            let head = format!(
                "POST {path} HTTP/1.0\r\nHost: {address}\r\nContent-Type: application/octet-stream\r\n\
                 {PROOF_HEADER}: {}\r\nContent-Length: {}\r\n\r\n",
                keys.proof(sealed.len() as u64),
                sealed.len()
            );
            socket.write_all(head.as_bytes()).await.map_err(unreachable)?;
            socket.write_all(sealed).await.map_err(unreachable)?;
            let received = Self::read_head(&mut socket).await?;
            Ok(Self { socket, codec: keys.codec(id), received, last_frame: Instant::now() })
        };
        timeout(limit, exchange).await.unwrap_or(Err(Loss::Silent))
    }

    /// Reads the HTTP response header, requires status 200, and returns the body bytes received so far.
    async fn read_head(socket: &mut TcpStream) -> Result<Vec<u8>, Loss> {
        let mut bytes = Vec::with_capacity(1024);
        let end = loop {
            if let Some(at) = bytes.windows(4).position(|w| w == b"\r\n\r\n") {
                break at + 4;
            }
            if bytes.len() > MAX_HEAD {
                return Err(Loss::Unreachable("the peer sent no valid HTTP response header".into()));
            }
            read(socket, &mut bytes).await?;
        };
        let body = bytes.split_off(end);
        let line = String::from_utf8_lossy(&bytes);
        let line = line.lines().next().unwrap_or_default();
        let mut words = line.split(' ');
        match (words.next(), words.next()) {
            (Some("HTTP/1.0" | "HTTP/1.1"), Some("200")) => Ok(body),
            _ => Err(Loss::Unreachable(format!("unexpected HTTP status line {line:?}"))),
        }
    }

    /// Receives the next event. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<P, Loss> {
        loop {
            if let Some(event) = self.codec.decode(&mut self.received).map_err(|invalid| Loss::Garbage(invalid.0))? {
                self.last_frame = Instant::now();
                return Ok(event);
            }
            read(&mut self.socket, &mut self.received).await?;
        }
    }

    /// Returns true if the runner has sent no frame within [`HEARTBEAT_TIMEOUT`].
    pub(super) fn is_silent(&self) -> bool {
        self.last_frame.elapsed() > HEARTBEAT_TIMEOUT
    }
}

/// Appends at least one received byte to `into`.
async fn read(socket: &mut TcpStream, into: &mut Vec<u8>) -> Result<(), Loss> {
    // Frame lengths are validated as soon as they arrive, which bounds how much a peer can make this node buffer.
    into.reserve((16 << 10).min(MAX_FRAME));
    match socket.read_buf(into).await {
        Ok(0) => Err(Loss::Closed("connection closed by the peer".into())),
        Ok(_) => Ok(()),
        Err(error) => Err(Loss::Closed(error.to_string())),
    }
}
