//! The handshake before a connection's first frame: the encrypted bootstrap of [`secure`](crate::secure), or the
//! plaintext greeting of an insecure transport.

use super::handshake::{Reader, greeting};
use crate::secure::{Bootstrap, BootstrapEvent, Greeting, Opener, Purpose, Refused, Sealer, Security};

pub(crate) struct Handshaker {
    state: State,
    /// A random id that distinguishes the local transport from earlier ones at the same address.
    incarnation: u64,
    /// True for an outgoing connection, where the peer's handshake reply must not carry a payload (hello).
    connecting: bool,
    hello: Vec<u8>,
}

enum State {
    Plain(Reader),
    Sealed(Box<Bootstrap>),
    Done,
}

/// The result of a completed handshake.
pub(crate) struct Established {
    /// The payload that the peer passed to `connect`; empty for an outgoing connection.
    pub hello: Vec<u8>,
    /// The encryption and decryption keys; `None` on an insecure connection.
    pub keys: Option<(Sealer, Opener)>,
}

impl Handshaker {
    /// Starts the handshake of an outgoing connection and appends its first bytes to `out`.
    pub fn connect(security: &Security, incarnation: u64, hello: &[u8], out: &mut Vec<u8>) -> Result<Self, Refused> {
        let state = match security {
            Security::Insecure => {
                out.extend(greeting(hello));
                State::Plain(Reader::default())
            }
            Security::Sealed(secret) => {
                let greeting = Greeting { incarnation, hello: hello.to_vec() };
                let mut bootstrap = Bootstrap::connect(secret, Purpose::Tcp, greeting)?;
                // The ready record can be sent at once: data stays queued until the peer's ready record arrives.
                bootstrap.ready()?;
                take_output(&mut bootstrap, out);
                State::Sealed(Box::new(bootstrap))
            }
        };
        Ok(Self { state, incarnation, connecting: true, hello: Vec::new() })
    }

    /// Starts the handshake of an incoming connection.
    pub fn accept(security: &Security, incarnation: u64) -> Self {
        let state = match security {
            Security::Insecure => State::Plain(Reader::default()),
            Security::Sealed(secret) => State::Sealed(Box::new(Bootstrap::accept(secret, Purpose::Tcp))),
        };
        Self { state, incarnation, connecting: false, hello: Vec::new() }
    }

    /// Describes an outgoing connection that the peer has closed during the handshake.
    pub fn early_close_reason(&self) -> &'static str {
        match &self.state {
            State::Sealed(bootstrap) => bootstrap.early_close_reason(),
            _ => "connection closed during the handshake: the peer may require encryption, which is off here",
        }
    }

    /// Consumes handshake bytes from the front of `bytes` and appends any reply to `out`, which must be sent even after
    /// an error. Returns the number of bytes consumed and, once the handshake is complete, its result.
    pub fn feed(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, Option<Established>), Refused> {
        match &mut self.state {
            State::Plain(reader) => {
                let fed = reader.feed(bytes);
                if fed == Err(Refused::Sealed) && !self.connecting {
                    // Reply in plaintext, so that the peer can report the mismatch. This reveals no secret.
                    out.extend(greeting(&[]));
                }
                let (taken, hello) = fed?;
                let Some(hello) = hello else { return Ok((taken, None)) };
                self.check(&hello)?;
                if !self.connecting {
                    out.extend(greeting(&[]));
                }
                self.state = State::Done;
                Ok((taken, Some(Established { hello, keys: None })))
            }
            State::Sealed(_) => self.feed_sealed(bytes, out),
            State::Done => Err(Refused::Closed),
        }
    }

    fn feed_sealed(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, Option<Established>), Refused> {
        let mut taken = 0;
        loop {
            let State::Sealed(bootstrap) = &mut self.state else { return Err(Refused::Closed) };
            let (n, received) = bootstrap.feed(&bytes[taken..])?;
            taken += n;
            if let Some(BootstrapEvent::Greeting(greeting)) = &received {
                if !self.connecting {
                    bootstrap.reply(Greeting { incarnation: self.incarnation, hello: Vec::new() })?;
                    bootstrap.ready()?;
                }
                self.hello.clone_from(&greeting.hello);
                self.check(&greeting.hello)?;
            }
            let State::Sealed(bootstrap) = &mut self.state else { return Err(Refused::Closed) };
            take_output(bootstrap, out);
            if bootstrap.is_complete() {
                break;
            }
            if received.is_none() {
                return Ok((taken, None));
            }
        }
        let State::Sealed(bootstrap) = std::mem::replace(&mut self.state, State::Done) else {
            return Err(Refused::Closed);
        };
        let hello = std::mem::take(&mut self.hello);
        let keys = bootstrap.finish().ok_or(Refused::Closed)?;
        Ok((taken, Some(Established { hello, keys: Some(keys) })))
    }

    fn check(&self, hello: &[u8]) -> Result<(), Refused> {
        if self.connecting && !hello.is_empty() {
            return Err(Refused::Protocol("handshake reply carries a hello"));
        }
        Ok(())
    }
}

fn take_output(bootstrap: &mut Bootstrap, out: &mut Vec<u8>) {
    while !bootstrap.output().is_empty() {
        out.extend_from_slice(bootstrap.output());
        let n = bootstrap.output().len();
        bootstrap.sent(n);
    }
}
