//! An encrypted connection to another node's HTTP port, which carries messages in both directions.
//!
//! It begins as an HTTP upgrade, whose request and response carry the two messages of the fabric's
//! [handshake](distkv_fabric::secure) in a header. The pre-shared key is the node's authority, whatever protects the
//! fabric. The opener then sends a [`ChannelHello`], and the reply is empty or says why it is refused. A message travels
//! in records, whose last byte is 1 at its end.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use distkv_cluster::dispatch::Loss;
use distkv_cluster::dispatch::message::HEARTBEAT_TIMEOUT;
use distkv_codec::Protocol;
use distkv_fabric::secure::{self, Kind, MAX_PLAIN, OVERHEAD, Opener, Sealer, Secret, Session};
use distkv_kv::rblock::NodeId;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The version covers the messages of links and calls, listings and descriptions.
const PROTOCOL: Protocol = Protocol { name: "protocol between the HTTP servers of nodes", version: 20 };
pub const PATH: &str = "/peer/requests";
pub const UPGRADE: &str = "distkv";
pub const HANDSHAKE_HEADER: &str = "x-distkv-handshake";
const CHUNK_BYTES: usize = MAX_PLAIN - 1;
/// The limit on the head of the response, and on a hello and its reply.
const MAX_HEAD_BYTES: usize = 8 << 10;

/// What a channel is opened for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChannelPurpose {
    /// A dispatcher's link to a runner.
    Link,
    /// One [call](super::PeerCall) and its reply.
    Call,
    /// The same for what the node's server has, such as a stored response.
    ApiCall,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChannelHello {
    pub from: NodeId,
    pub to: NodeId,
    pub purpose: ChannelPurpose,
}

/// The keys of one end of a channel.
pub struct ChannelKeys(Sealer, Opener);

impl ChannelKeys {
    /// The keys for a request that has this `header`, and the header of the response. `None` unless its sender has the `key`.
    pub fn answer(header: &[u8], key: &[u8; 32]) -> Option<(Self, String)> {
        Self::finish(Session::accept(&Secret::new(*key), secure::Purpose::Http), header)
    }

    fn finish(mut session: Session, header: &[u8]) -> Option<(Self, String)> {
        session.feed(&BASE64.decode(header).ok()?).ok()?;
        let output = BASE64.encode(session.output());
        session.split().map(|(sealer, opener)| (Self(sealer, opener), output))
    }

    /// Reads the opener's hello from the upgraded `socket`, and replies with the verdict of `check`.
    pub async fn accept(
        self,
        socket: impl AsyncRead + AsyncWrite + Send + 'static,
        check: impl FnOnce(&ChannelHello) -> Result<(), &'static str>,
    ) -> Result<(ChannelHello, ChannelSender, ChannelReceiver), Loss> {
        let (reader, writer) = tokio::io::split(socket);
        let (mut sender, mut receiver) = self.attach(BufReader::new(Box::new(reader)), Box::new(writer));
        let hello = PROTOCOL.decode(&receiver.receive(MAX_HEAD_BYTES, HEARTBEAT_TIMEOUT).await?);
        let verdict = hello.map_err(|error| error.to_string()).and_then(|hello| Ok(check(&hello).map(|()| hello)?));
        if let Err(error) = hello {
            tracing::warn!(%error, "refused a connection from another node");
        }
        sender.send(verdict.as_ref().err().map_or(&[], |cause| cause.as_bytes()), HEARTBEAT_TIMEOUT).await?;
        hello.or(Err(Loss::Garbage("its hello is malformed")))?;
        Ok((verdict.map_err(Loss::Unreachable)?, sender, receiver))
    }

    fn attach(
        self,
        reader: SocketReader,
        writer: Box<dyn AsyncWrite + Send + Unpin>,
    ) -> (ChannelSender, ChannelReceiver) {
        (ChannelSender { socket: writer, sealer: self.0 }, ChannelReceiver { socket: reader, opener: self.1 })
    }
}

type SocketReader = BufReader<Box<dyn AsyncRead + Send + Unpin>>;

pub struct ChannelSender {
    socket: Box<dyn AsyncWrite + Send + Unpin>,
    sealer: Sealer,
}

pub struct ChannelReceiver {
    socket: SocketReader,
    opener: Opener,
}

fn closed(error: std::io::Error) -> Loss {
    let is_end = error.kind() == std::io::ErrorKind::UnexpectedEof;
    Loss::Closed(if is_end { "the node has closed the connection".into() } else { error.to_string() })
}

fn unreachable(error: impl ToString) -> Loss {
    Loss::Unreachable(error.to_string())
}

async fn within<T>(patience: Duration, work: impl Future<Output = std::io::Result<T>>) -> Result<T, Loss> {
    timeout(patience, work).await.or(Err(Loss::Silent))?.map_err(closed)
}

impl ChannelSender {
    /// Fails if a record is not taken within `patience`. The channel is useless once this has failed or been canceled.
    pub async fn send(&mut self, message: &[u8], patience: Duration) -> Result<(), Loss> {
        let mut rest = message;
        let mut record = Vec::new();
        loop {
            let part;
            (part, rest) = rest.split_at(rest.len().min(CHUNK_BYTES));
            let sealed = self.sealer.seal(Kind::Data, &[part, &[rest.is_empty().into()]], &mut record);
            sealed.map_err(|error| Loss::Closed(error.to_string()))?;
            within(patience, self.socket.write_all(&record)).await?;
            if rest.is_empty() {
                return within(patience, self.socket.flush()).await;
            }
            record.clear();
        }
    }
}

impl ChannelReceiver {
    /// Fails if the message has more than `limit` bytes, or if a record takes longer than `patience`. The channel is
    /// useless once this has failed or been canceled.
    pub async fn receive(&mut self, limit: usize, patience: Duration) -> Result<Vec<u8>, Loss> {
        let mut message = Vec::new();
        let mut record = Vec::new();
        loop {
            let header = within(patience, self.socket.read_u32_le()).await?.to_le_bytes();
            let length = self.opener.length(&header).ok().flatten();
            let length = length.filter(|length| length.saturating_sub(OVERHEAD + 1) <= limit - message.len());
            record.resize(length.ok_or(Loss::Garbage("the length of a message is out of range"))?, 0);
            record[..header.len()].copy_from_slice(&header);
            within(patience, self.socket.read_exact(&mut record[header.len()..])).await?;
            let opened = self.opener.open(&mut record).ok().flatten().and_then(|it| record[it.content].split_last());
            let (is_last, part) = opened.ok_or(Loss::Garbage("a message has failed authentication"))?;
            message.extend_from_slice(part);
            if *is_last == 1 {
                return Ok(message);
            }
        }
    }
}

/// The caller limits the time that this takes.
pub async fn connect(
    address: &str,
    key: &[u8; 32],
    hello: ChannelHello,
) -> Result<(ChannelSender, ChannelReceiver), Loss> {
    let socket = TcpStream::connect(address).await.map_err(unreachable)?;
    socket.set_nodelay(true).map_err(unreachable)?;
    let session = Session::connect(&Secret::new(*key), secure::Purpose::Http).map_err(unreachable)?;
    let (reader, mut writer) = socket.into_split();
    let header = BASE64.encode(session.output());
    let request = format!(
        "GET {PATH} HTTP/1.1\r\nHost: {address}\r\nConnection: upgrade\r\nUpgrade: {UPGRADE}\r\n\
         {HANDSHAKE_HEADER}: {header}\r\n\r\n"
    );
    writer.write_all(request.as_bytes()).await.map_err(unreachable)?;
    let mut reader: SocketReader = BufReader::new(Box::new(reader));
    let mut head = (&mut reader).take(MAX_HEAD_BYTES as u64);
    let mut lines = String::new();
    while !lines.ends_with("\r\n\r\n") && head.read_line(&mut lines).await.map_err(unreachable)? > 0 {}
    let (mut sender, mut receiver) = keys_of(session, &lines)?.attach(reader, Box::new(writer));
    let mut bytes = Vec::new();
    PROTOCOL.encode(&hello, &mut bytes);
    sender.send(&bytes, HEARTBEAT_TIMEOUT).await?;
    match &*String::from_utf8_lossy(&receiver.receive(MAX_HEAD_BYTES, HEARTBEAT_TIMEOUT).await?) {
        "" => Ok((sender, receiver)),
        cause => Err(unreachable(format_args!("it has replied {cause:?}"))),
    }
}

fn keys_of(session: Session, response: &str) -> Result<ChannelKeys, Loss> {
    let status = response.lines().next().unwrap_or_default();
    let mut headers = response.lines().filter_map(|line| line.split_once(": "));
    let header = headers.find(|(name, _)| name.eq_ignore_ascii_case(HANDSHAKE_HEADER));
    let keys = header.and_then(|(_, value)| ChannelKeys::finish(session, value.as_bytes()));
    keys.map(|(keys, _)| keys).ok_or_else(|| unreachable(format_args!("its HTTP server has replied {status:?}")))
}

#[cfg(test)]
#[path = "channel_tests.rs"]
mod tests;
