//! The control channel of a verbs or ofi connection: control messages in the encrypted records of a [`Session`] over a
//! TCP socket.
//!
//! Each message has a little-endian u32 length prefix. A message may span records, and a record may hold several.

use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};

use crate::secure::{Kind, MAX_PLAIN, Purpose, Refused, Secret, Session};
use crate::{Address, Error, MAX_SEND, Result, Violation};

/// Maximum size of a control message: the first one, with the largest `connect` payload.
const MAX_MESSAGE: usize = MAX_SEND + 256;

/// Bytes read per `recv` call.
const READ_SIZE: usize = 64 << 10;

/// Maximum bytes per [`Link::receive`], so that a peer that floods its channel cannot starve the polling thread.
const BUDGET: usize = 2 << 20;

/// The control message type of a transport.
pub trait ControlMessage: Sized {
    /// Identifies the transport in the handshake.
    const PURPOSE: Purpose;

    fn encode(&self) -> Vec<u8>;

    /// Parses a control message. The error describes how the message is malformed.
    fn decode(bytes: &[u8]) -> std::result::Result<Self, Violation>;
}

/// A control channel.
pub struct Link<W> {
    socket: OwnedFd,
    session: Session,
    /// The address of an outgoing connection; `None` for an incoming one.
    target: Option<Address>,
    /// Messages queued until the session keys are established.
    early: Vec<u8>,
    out: Vec<u8>,
    /// Received bytes that are not decrypted yet.
    sealed: Vec<u8>,
    /// Decrypted bytes that do not form a complete message yet.
    plain: Vec<u8>,
    message_type: PhantomData<fn() -> W>,
}

impl<W: ControlMessage> Link<W> {
    /// Creates the channel of an outgoing connection to `target`.
    pub fn connect(socket: OwnedFd, target: Address, secret: &Secret) -> Result<Self> {
        let session = Session::connect(secret, W::PURPOSE).map_err(refused)?;
        Ok(Self::new(socket, session, Some(target)))
    }

    /// Creates the channel of an incoming connection.
    pub fn accept(socket: OwnedFd, secret: &Secret) -> Self {
        Self::new(socket, Session::accept(secret, W::PURPOSE), None)
    }

    fn new(socket: OwnedFd, session: Session, target: Option<Address>) -> Self {
        Self {
            socket,
            session,
            target,
            early: Default::default(),
            out: Default::default(),
            sealed: Default::default(),
            plain: Default::default(),
            message_type: PhantomData,
        }
    }

    /// The socket, for registration with epoll.
    pub fn socket(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Returns true if bytes are waiting to be written to the socket.
    pub fn has_output(&self) -> bool {
        !self.out.is_empty() || !self.session.output().is_empty()
    }

    /// Queues a message for the next [`flush`](Self::flush).
    pub fn send(&mut self, message: &W) -> Result<()> {
        let bytes = message.encode();
        self.early.extend((bytes.len() as u32).to_le_bytes());
        self.early.extend(bytes);
        self.seal()
    }

    /// Encrypts the queued messages if the session keys are established.
    fn seal(&mut self) -> Result<()> {
        if self.session.is_established() {
            for piece in self.early.chunks(MAX_PLAIN) {
                self.session.seal(Kind::Data, &[piece], &mut self.out).map_err(refused)?;
            }
            self.early.clear();
        }
        Ok(())
    }

    /// Writes as much output as the socket accepts without blocking.
    pub fn flush(&mut self) -> Result<()> {
        while !self.session.output().is_empty() {
            match send(self.socket.as_fd(), self.session.output()) {
                Ok(sent) => self.session.sent(sent),
                Err(Errno::AGAIN) => return Ok(()),
                Err(e) => return Err(self.socket_error(e)),
            }
        }
        while !self.out.is_empty() {
            match send(self.socket.as_fd(), &self.out) {
                Ok(sent) => drop(self.out.drain(..sent)),
                Err(Errno::AGAIN) => return Ok(()),
                Err(e) => return Err(self.socket_error(e)),
            }
        }
        Ok(())
    }

    /// See [`Session::early_close_reason`].
    pub(crate) fn early_close_reason(&self) -> &'static str {
        self.session.early_close_reason()
    }

    fn socket_error(&self, errno: Errno) -> Error {
        match (&self.target, self.session.is_established()) {
            (Some(target), false) => Error::Unreachable(target.clone(), io::Error::from(errno).to_string()),
            _ => Error::PeerGone,
        }
    }

    /// Reads up to about [`BUDGET`] bytes and appends the complete messages to `into`. Returns true if more may be
    /// available. On an error, including end of stream, the messages before it have still been appended.
    pub fn receive(&mut self, into: &mut Vec<W>) -> Result<bool> {
        for _ in 0..BUDGET / READ_SIZE {
            let at = self.sealed.len();
            self.sealed.resize(at + READ_SIZE, 0);
            let got = rustix::net::recv(&self.socket, &mut self.sealed[at..], RecvFlags::DONTWAIT);
            self.sealed.truncate(at + got.map_or(0, |(got, _)| got));
            let got = match got {
                Ok((got, _)) => got,
                Err(Errno::INTR) => continue,
                Err(Errno::AGAIN) => return Ok(false),
                // The connect is still in progress.
                Err(Errno::NOTCONN) if self.target.is_some() => return Ok(false),
                Err(e) => return Err(self.socket_error(e)),
            };
            self.open(into)?;
            if got == 0 {
                return Err(Error::PeerGone);
            }
        }
        Ok(true)
    }

    fn open(&mut self, into: &mut Vec<W>) -> Result<()> {
        let taken = self.session.feed(&self.sealed).map_err(refused)?;
        self.sealed.drain(..taken);
        if !self.session.is_established() {
            return Ok(());
        }
        self.seal()?;
        let mut at = 0;
        while let Some(opened) = self.session.open(&mut self.sealed[at..]).map_err(refused)? {
            if opened.kind != Kind::Data {
                return Err(Error::Protocol("a handshake record arrived after the handshake".into()));
            }
            self.plain.extend_from_slice(&self.sealed[at..][opened.content]);
            at += opened.consumed;
            self.messages(into)?;
        }
        self.sealed.drain(..at);
        Ok(())
    }

    fn messages(&mut self, into: &mut Vec<W>) -> Result<()> {
        let mut at = 0;
        while let Some(len) = self.plain[at..].first_chunk::<4>() {
            let len = u32::from_le_bytes(*len) as usize;
            if len > MAX_MESSAGE {
                return Err(Error::Protocol("control message exceeds the size limit".into()));
            }
            let Some(bytes) = self.plain[at + 4..].get(..len) else { break };
            into.push(W::decode(bytes)?);
            at += 4 + len;
        }
        self.plain.drain(..at);
        Ok(())
    }
}

fn send(socket: BorrowedFd<'_>, bytes: &[u8]) -> std::result::Result<usize, Errno> {
    match rustix::net::send(socket, bytes, SendFlags::NOSIGNAL | SendFlags::DONTWAIT) {
        // The connect is still in progress, or a signal interrupted the call.
        Err(Errno::NOTCONN | Errno::INTR) => Err(Errno::AGAIN),
        outcome => outcome,
    }
}

fn refused(refused: Refused) -> Error {
    Error::Refused(refused)
}
