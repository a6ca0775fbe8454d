//! An encrypted connection to another node's HTTP port, which carries messages in both directions.
//!
//! It begins as an HTTP upgrade. The request has a [`Hello`] with a nonce, and a proof of the key. The response has a
//! second nonce. Each direction's key is derived from both, so recorded traffic cannot be replayed. A message travels in
//! numbered chunks, so a chunk that is dropped, repeated, reordered or modified is detected before its bytes are used.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use distkv_cluster::control::seal::{NONCE_BYTES, OVERHEAD, Seal};
use distkv_cluster::dispatch::Loss;
use distkv_codec::{DecodeError, Protocol};
use distkv_kv::rblock::NodeId;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The version covers the messages of links and calls, listings and descriptions.
const PROTOCOL: Protocol = Protocol { name: "protocol between the HTTP servers of nodes", version: 18 };
pub const PATH: &str = "/peer/requests";
pub const UPGRADE: &str = "distkv";
pub const HELLO_HEADER: &str = "x-distkv-hello";
pub const NONCE_HEADER: &str = "x-distkv-nonce";

/// The most bytes that a peer can make a node read before they are authenticated.
const CHUNK_BYTES: usize = 256 << 10;
const MAX_HEAD_BYTES: u64 = 8 << 10;

pub type Nonce = [u8; 16];

/// What a channel is opened for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// A dispatcher's link to a runner.
    Link,
    /// One [call](super::Call) and its reply.
    Call,
    /// The same for what the node's server has, such as a stored response.
    ApiCall,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub from: NodeId,
    pub to: NodeId,
    pub purpose: Purpose,
    pub nonce: Nonce,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    #[error("this route requires the cluster key; clients should use /v1")]
    Unauthenticated,
    /// It has the right key, so it usually comes from another release.
    #[error(transparent)]
    Malformed(#[from] DecodeError),
}

fn proof(key: &[u8; 32], hello: &[u8]) -> blake3::Hash {
    blake3::keyed_hash(&blake3::derive_key("distkv hello proof v1", key), hello)
}

impl Hello {
    pub fn to_header(self, key: &[u8; 32]) -> String {
        let mut bytes = Vec::new();
        PROTOCOL.encode(&self, &mut bytes);
        BASE64.encode([&bytes[..], proof(key, &bytes).as_bytes()].concat())
    }

    pub fn from_header(header: &[u8], key: &[u8; 32]) -> Result<Self, HelloError> {
        let bytes = BASE64.decode(header).unwrap_or_default();
        let is_proven = |(hello, given): &(&[u8], &[u8; 32])| proof(key, hello) == **given;
        let (hello, _) = bytes.split_last_chunk().filter(is_proven).ok_or(HelloError::Unauthenticated)?;
        Ok(PROTOCOL.decode(hello)?)
    }
}

pub fn nonce_to_header(nonce: Nonce) -> String {
    BASE64.encode(nonce)
}

/// One direction's key, and the number of its next chunk.
struct Cipher(Seal, u64);

impl Cipher {
    fn new(key: &[u8; 32], nonces: [Nonce; 2], is_from_opener: bool) -> Self {
        let material = [&key[..], nonces.as_flattened(), &[is_from_opener.into()]].concat();
        Self(Seal::new(&blake3::derive_key("distkv channel v1", &material), nonces[0]), 0)
    }

    fn next_nonce(&mut self) -> [u8; NONCE_BYTES] {
        self.1 += 1;
        std::array::from_fn(|at| self.1.to_le_bytes().get(at).copied().unwrap_or(0))
    }
}

pub struct Sender {
    socket: Box<dyn AsyncWrite + Send + Unpin>,
    cipher: Cipher,
}

pub struct Receiver {
    socket: BufReader<Box<dyn AsyncRead + Send + Unpin>>,
    cipher: Cipher,
}

fn closed(error: std::io::Error) -> Loss {
    let is_end = error.kind() == std::io::ErrorKind::UnexpectedEof;
    Loss::Closed(if is_end { "the node has closed the connection".into() } else { error.to_string() })
}

async fn within<T>(patience: Duration, work: impl Future<Output = std::io::Result<T>>) -> Result<T, Loss> {
    timeout(patience, work).await.or(Err(Loss::Silent))?.map_err(closed)
}

impl Sender {
    /// Fails if a chunk is not taken within `patience`. The channel is useless once this has failed or been canceled.
    pub async fn send(&mut self, message: &[u8], patience: Duration) -> Result<(), Loss> {
        let mut rest = message;
        loop {
            let part;
            (part, rest) = rest.split_at(rest.len().min(CHUNK_BYTES));
            let nonce = self.cipher.next_nonce();
            let sealed = self.cipher.0.seal(nonce, &[part, &[rest.is_empty().into()]].concat());
            let chunk = [&(sealed.len() as u32).to_le_bytes()[..], &sealed].concat();
            within(patience, self.socket.write_all(&chunk)).await?;
            if rest.is_empty() {
                return within(patience, self.socket.flush()).await;
            }
        }
    }
}

impl Receiver {
    /// Fails if the message has more than `limit` bytes, or if a chunk takes longer than `patience`. The channel is
    /// useless once this has failed or been canceled.
    pub async fn receive(&mut self, limit: usize, patience: Duration) -> Result<Vec<u8>, Loss> {
        let mut message = Vec::new();
        loop {
            let length = within(patience, self.socket.read_u32_le()).await? as usize;
            if !(OVERHEAD + 1..=OVERHEAD + 1 + CHUNK_BYTES.min(limit - message.len())).contains(&length) {
                return Err(Loss::Garbage("the length of a message is out of range"));
            }
            let (mut sealed, nonce) = (vec![0; length], self.cipher.next_nonce());
            within(patience, self.socket.read_exact(&mut sealed)).await?;
            let plain = self.cipher.0.open(&sealed).filter(|_| sealed[1..].starts_with(&nonce));
            let mut plain = plain.ok_or(Loss::Garbage("a message has failed authentication"))?;
            let is_last = plain.pop() == Some(1);
            message.append(&mut plain);
            if is_last {
                return Ok(message);
            }
        }
    }
}

/// The end of the node that has answered `hello` with `nonce`.
pub fn accept(
    socket: impl AsyncRead + AsyncWrite + Send + 'static,
    key: &[u8; 32],
    hello: &Hello,
    nonce: Nonce,
) -> (Sender, Receiver) {
    let ((reader, writer), nonces) = (tokio::io::split(socket), [hello.nonce, nonce]);
    let receiver = Receiver { socket: BufReader::new(Box::new(reader)), cipher: Cipher::new(key, nonces, true) };
    (Sender { socket: Box::new(writer), cipher: Cipher::new(key, nonces, false) }, receiver)
}

/// The caller limits the time that this takes.
pub async fn connect(address: &str, key: &[u8; 32], hello: Hello) -> Result<(Sender, Receiver), Loss> {
    let unreachable = |error: std::io::Error| Loss::Unreachable(error.to_string());
    let socket = TcpStream::connect(address).await.map_err(unreachable)?;
    socket.set_nodelay(true).map_err(unreachable)?;
    let ((reader, mut writer), header) = (socket.into_split(), hello.to_header(key));
    let request = format!(
        "GET {PATH} HTTP/1.1\r\nHost: {address}\r\nConnection: upgrade\r\nUpgrade: {UPGRADE}\r\n\
         {HELLO_HEADER}: {header}\r\n\r\n"
    );
    writer.write_all(request.as_bytes()).await.map_err(unreachable)?;
    let mut reader = BufReader::new(Box::new(reader) as Box<dyn AsyncRead + Send + Unpin>);
    let (mut head, mut lines) = ((&mut reader).take(MAX_HEAD_BYTES), String::new());
    while !lines.ends_with("\r\n\r\n") && head.read_line(&mut lines).await.map_err(unreachable)? > 0 {}
    let nonces = [hello.nonce, nonce_of(&lines)?];
    let sender = Sender { socket: Box::new(writer), cipher: Cipher::new(key, nonces, true) };
    Ok((sender, Receiver { socket: reader, cipher: Cipher::new(key, nonces, false) }))
}

fn nonce_of(response: &str) -> Result<Nonce, Loss> {
    let status = response.lines().next().unwrap_or_default();
    let headers = response.lines().filter_map(|line| line.split_once(": "));
    let nonce = headers.filter(|(name, _)| name.eq_ignore_ascii_case(NONCE_HEADER)).find_map(|(_, value)| {
        Nonce::try_from(BASE64.decode(value).ok()?).ok().filter(|_| status.starts_with("HTTP/1.1 101 "))
    });
    nonce.ok_or_else(|| Loss::Unreachable(format!("its HTTP server has replied {status:?}")))
}

#[cfg(test)]
#[path = "channel_tests.rs"]
mod tests;
