//! The handshake before a connection's first frame: the encrypted bootstrap of [`secure`](crate::secure), or the
//! plaintext greeting of an insecure transport.

use super::handshake::{Reader, greeting};
use crate::secure::{Bootstrap, Greeting, Heard, Opener, Purpose, Refused, Sealer, Security};

pub(crate) struct Handshaker {
    form: Form,
    /// The local transport's incarnation.
    incarnation: u64,
    /// True for an outgoing connection, where the peer's reply must not carry a hello.
    connecting: bool,
    hello: Vec<u8>,
}

enum Form {
    Plain(Reader),
    Sealed(Box<Bootstrap>),
    Done,
}

/// The result of a completed handshake.
pub(crate) struct Greeted {
    /// The peer's hello; empty for an outgoing connection.
    pub hello: Vec<u8>,
    /// The record keys; `None` on an insecure connection.
    pub keys: Option<(Sealer, Opener)>,
}

impl Handshaker {
    /// Starts the handshake of an outgoing connection and appends its first bytes to `out`.
    pub fn connect(security: &Security, incarnation: u64, hello: &[u8], out: &mut Vec<u8>) -> Result<Self, Refused> {
        let form = match security {
            Security::Insecure => {
                out.extend(greeting(hello));
                Form::Plain(Reader::default())
            }
            Security::Sealed(secret) => {
                let greeting = Greeting { incarnation, hello: hello.to_vec() };
                let mut bootstrap = Bootstrap::connect(secret, Purpose::Tcp, greeting)?;
                // Ready can be sent right away: early posts stay queued until the peer's ready arrives.
                bootstrap.ready()?;
                take_output(&mut bootstrap, out);
                Form::Sealed(Box::new(bootstrap))
            }
        };
        Ok(Self { form, incarnation, connecting: true, hello: Vec::new() })
    }

    /// Starts the handshake of an incoming connection.
    pub fn accept(security: &Security, incarnation: u64) -> Self {
        let form = match security {
            Security::Insecure => Form::Plain(Reader::default()),
            Security::Sealed(secret) => Form::Sealed(Box::new(Bootstrap::accept(secret, Purpose::Tcp))),
        };
        Self { form, incarnation, connecting: false, hello: Vec::new() }
    }

    /// The likely cause if the peer closes during the handshake. A peer that rejects a connection sends no reason.
    pub fn cut_off(&self) -> &'static str {
        match self.form {
            Form::Sealed(_) => "closed during the handshake: the peer may have a different cluster key",
            _ => "closed during the handshake: the peer may require encryption, which is off here",
        }
    }

    /// Consumes handshake bytes from the front of `bytes` and appends any reply to `out`, which must be sent even after
    /// an error. Returns the number of bytes consumed and, once the handshake is complete, its result.
    pub fn feed(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, Option<Greeted>), Refused> {
        match &mut self.form {
            Form::Plain(reader) => {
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
                self.form = Form::Done;
                Ok((taken, Some(Greeted { hello, keys: None })))
            }
            Form::Sealed(_) => self.feed_sealed(bytes, out),
            Form::Done => Err(Refused::Over),
        }
    }

    fn feed_sealed(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, Option<Greeted>), Refused> {
        let mut taken = 0;
        loop {
            let Form::Sealed(bootstrap) = &mut self.form else { return Err(Refused::Over) };
            let (n, heard) = bootstrap.feed(&bytes[taken..])?;
            taken += n;
            if let Some(Heard::Greeting(greeting)) = &heard {
                if !self.connecting {
                    bootstrap.answer(Greeting { incarnation: self.incarnation, hello: Vec::new() })?;
                    bootstrap.ready()?;
                }
                self.hello.clone_from(&greeting.hello);
                self.check(&greeting.hello)?;
            }
            let Form::Sealed(bootstrap) = &mut self.form else { return Err(Refused::Over) };
            take_output(bootstrap, out);
            if bootstrap.is_complete() {
                break;
            }
            if heard.is_none() {
                return Ok((taken, None));
            }
        }
        let Form::Sealed(bootstrap) = std::mem::replace(&mut self.form, Form::Done) else {
            return Err(Refused::Over);
        };
        let hello = std::mem::take(&mut self.hello);
        let keys = bootstrap.finish().ok_or(Refused::Over)?;
        Ok((taken, Some(Greeted { hello, keys: Some(keys) })))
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
