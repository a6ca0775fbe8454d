//! Baseline for the tcp transport: a bare socket with `send` and a busy-polling `recv`.

use std::io::{ErrorKind, Read, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use anyhow::{Result, bail};
use rustix::event::{PollFd, PollFlags};

use super::backoff::Backoff;
use super::baseline::Baseline;
use super::slots;

pub(super) struct Socket {
    stream: TcpStream,
    /// As large as the buffer range that the transport's ping-pong cycles through, for equal CPU cache behavior.
    source: Vec<u8>,
    target: Vec<u8>,
}

impl Socket {
    /// Listens on a free port, passes the port to `announce` and accepts the peer's connection.
    pub fn open(announce: impl FnOnce(u16) -> Result<()>) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        announce(listener.local_addr()?.port())?;
        Self::new(listener.accept()?.0)
    }

    pub fn connect(port: u16) -> Result<Self> {
        Self::new(TcpStream::connect((Ipv4Addr::LOCALHOST, port))?)
    }

    fn new(stream: TcpStream) -> Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_nonblocking(true)?;
        Ok(Self { stream, source: Vec::new(), target: Vec::new() })
    }
}

impl Baseline for Socket {
    fn name(&self) -> &'static str {
        "bare socket"
    }

    fn reserve(&mut self, size: usize) {
        for memory in [&mut self.source, &mut self.target] {
            memory.resize(memory.len().max(size * slots(size)), 1);
        }
    }

    fn send(&mut self, at: usize, size: usize) -> Result<()> {
        let mut bytes = &self.source[at..at + size];
        while !bytes.is_empty() {
            match self.stream.write(bytes) {
                Ok(sent) => bytes = &bytes[sent..],
                Err(e) if e.kind() == ErrorKind::WouldBlock => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(())
    }

    fn receive(&mut self, at: usize, size: usize) -> Result<()> {
        let mut backoff = Backoff::new();
        let mut bytes = &mut self.target[at..at + size];
        while !bytes.is_empty() {
            match self.stream.read(bytes) {
                Ok(0) => bail!("the peer closed the connection"),
                Ok(got) => bytes = &mut bytes[got..],
                Err(e) if e.kind() == ErrorKind::WouldBlock => {
                    let stream = &self.stream;
                    backoff.after_poll(|timeout| {
                        let limit = rustix::event::Timespec::try_from(timeout)?;
                        rustix::event::poll(&mut [PollFd::new(stream, PollFlags::IN)], Some(&limit))?;
                        Ok(())
                    })?;
                }
                Err(e) => return Err(e.into()),
            }
        }
        Ok(())
    }
}
