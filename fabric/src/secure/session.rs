//! A session: the Noise handshake and the two transport keys that it produces.

use super::record::{Kind, Opened, Opener, Sealer};
use super::{MAGIC, Purpose, Refused, SEALED, Secret, VERSION};

const PATTERN: &str = "Noise_NNpsk0_25519_AESGCM_SHA256";

/// Size of the cleartext preface of a handshake message, in bytes.
const PREFACE: usize = 12;
/// Size of a Noise handshake message in bytes: an ephemeral key and a tag.
const NOISE: usize = 32 + 16;
/// Total size of a handshake message on the wire.
pub(super) const MESSAGE: usize = PREFACE + NOISE;

/// One side of a session.
pub struct Session {
    purpose: Purpose,
    state: State,
    /// The partially received handshake message.
    received: Vec<u8>,
    /// Handshake bytes to send.
    out: Vec<u8>,
}

enum State {
    /// The initiator waits for the second handshake message.
    Connecting(Box<snow::HandshakeState>),
    /// The responder waits for the first handshake message, and computes nothing until it has arrived.
    Accepting(Secret),
    Established(Box<(Sealer, Opener)>),
    Closed,
}

impl Session {
    /// Starts the connecting side (the Noise initiator).
    pub fn connect(secret: &Secret, purpose: Purpose) -> Result<Self, Refused> {
        let preface = preface(purpose);
        let mut noise = builder(secret, &preface)?.build_initiator().map_err(local_error)?;
        let mut out = vec![0; MESSAGE];
        out[..PREFACE].copy_from_slice(&preface);
        noise.write_message(&[], &mut out[PREFACE..]).map_err(local_error)?;
        Ok(Self { purpose, state: State::Connecting(Box::new(noise)), received: Vec::new(), out })
    }

    /// Starts the accepting side (the Noise responder).
    pub fn accept(secret: &Secret, purpose: Purpose) -> Self {
        Self { purpose, state: State::Accepting(secret.clone()), received: Vec::new(), out: Vec::new() }
    }

    /// Consumes the handshake bytes at the start of `bytes` and returns their number; the remaining bytes are records.
    /// Any error is permanent.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<usize, Refused> {
        match self.state {
            State::Closed => return Err(Refused::Closed),
            State::Established(_) => return Ok(0),
            State::Connecting(_) | State::Accepting(_) => {}
        }
        let consumed = bytes.len().min(MESSAGE - self.received.len());
        self.received.extend_from_slice(&bytes[..consumed]);
        match self.advance() {
            Ok(()) => Ok(consumed),
            Err(refused) => {
                self.state = State::Closed;
                Err(refused)
            }
        }
    }

    fn advance(&mut self) -> Result<(), Refused> {
        let preface = preface(self.purpose);
        check_preface(&self.received, &preface)?;
        let Some(message) = self.received.get(PREFACE..MESSAGE) else { return Ok(()) };
        let mut noise = match std::mem::replace(&mut self.state, State::Closed) {
            State::Connecting(mut noise) => {
                noise.read_message(message, &mut []).map_err(peer_error)?;
                noise
            }
            State::Accepting(secret) => {
                let mut noise = builder(&secret, &preface)?.build_responder().map_err(local_error)?;
                noise.read_message(message, &mut []).map_err(peer_error)?;
                self.out.resize(MESSAGE, 0);
                self.out[..PREFACE].copy_from_slice(&preface);
                let written = noise.write_message(&[], &mut self.out[PREFACE..]);
                if let Err(e) = written {
                    self.out.clear();
                    return Err(peer_error(e));
                }
                Box::new(noise)
            }
            State::Established(_) | State::Closed => return Err(Refused::Closed),
        };
        let (first, second) = noise.dangerously_get_raw_split();
        let (sealing, opening) = if noise.is_initiator() { (first, second) } else { (second, first) };
        self.state = State::Established(Box::new((Sealer::new(sealing)?, Opener::new(opening)?)));
        self.received = Vec::new();
        Ok(())
    }

    /// Handshake bytes to send. Call [`sent`](Self::sent) to consume them.
    pub fn output(&self) -> &[u8] {
        &self.out
    }

    /// Consumes the first `n` bytes of the output.
    pub fn sent(&mut self, n: usize) {
        self.out.drain(..n.min(self.out.len()));
    }

    /// Returns true once the transport keys are available. At this point the initiator knows that the peer is not a
    /// replay; the responder knows it only after authenticating the first record.
    pub fn is_established(&self) -> bool {
        matches!(self.state, State::Established(_))
    }

    /// For the initiator: describes a connection that the peer has closed during the handshake. A peer that rejects
    /// the first message sends no reply, and so looks the same as one that is stopping.
    pub(crate) fn early_close_reason(&self) -> &'static str {
        if self.is_established() {
            "the peer closed the connection during the handshake"
        } else {
            "the peer closed the connection without replying to the handshake; unless it has stopped, its log has the reason"
        }
    }

    /// Encrypts a record and appends it to `out`: see [`Sealer::seal`].
    pub fn seal(&mut self, kind: Kind, parts: &[&[u8]], out: &mut Vec<u8>) -> Result<(), Refused> {
        match &mut self.state {
            State::Established(keys) => keys.0.seal(kind, parts, out),
            State::Closed => Err(Refused::Closed),
            _ => Err(Refused::Protocol("cannot encrypt a record before the handshake completes")),
        }
    }

    /// Decrypts a record: see [`Opener::open`].
    pub fn open(&mut self, bytes: &mut [u8]) -> Result<Option<Opened>, Refused> {
        let State::Established(keys) = &mut self.state else { return Err(Refused::Closed) };
        let opened = keys.1.open(bytes);
        if opened.is_err() {
            self.state = State::Closed;
        }
        opened
    }

    /// Returns the length of the record at the start of `bytes`: see [`Opener::length`].
    pub fn length(&mut self, bytes: &[u8]) -> Result<Option<usize>, Refused> {
        let State::Established(keys) = &mut self.state else { return Err(Refused::Closed) };
        let length = keys.1.length(bytes);
        if length.is_err() {
            self.state = State::Closed;
        }
        length
    }

    /// Closes the session permanently.
    pub(super) fn close(&mut self) {
        self.state = State::Closed;
    }

    /// Splits the session into its sending and receiving halves. Returns `None` unless it is established.
    pub fn split(self) -> Option<(Sealer, Opener)> {
        match self.state {
            State::Established(keys) => Some(*keys),
            _ => None,
        }
    }
}

fn preface(purpose: Purpose) -> [u8; PREFACE] {
    let mut bytes = [0; PREFACE];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..10].copy_from_slice(&VERSION.to_le_bytes());
    bytes[10] = SEALED;
    bytes[11] = purpose as u8;
    bytes
}

/// Checks the possibly incomplete preface (magic, version, mode, purpose) of a handshake message, byte by byte.
fn check_preface(got: &[u8], wanted: &[u8; PREFACE]) -> Result<(), Refused> {
    let Some(at) = got.iter().zip(wanted).position(|(got, wanted)| got != wanted) else { return Ok(()) };
    Err(match at {
        0..8 => Refused::Foreign,
        8..10 => Refused::Version,
        10 if got[10] == 0 => Refused::Insecure,
        10 => Refused::Foreign,
        _ => Refused::Purpose,
    })
}

fn builder<'a>(secret: &'a Secret, preface: &'a [u8]) -> Result<snow::Builder<'a>, Refused> {
    let pattern = PATTERN.parse().map_err(local_error)?;
    snow::Builder::new(pattern).psk(0, &secret.0).and_then(|b| b.prologue(preface)).map_err(local_error)
}

/// Maps an error of a local Noise operation. The handshake pattern and all lengths are constants, so only the random
/// number generator can fail.
fn local_error(_: snow::Error) -> Refused {
    Refused::Random
}

/// Maps an error that occurred while processing the peer's handshake message.
fn peer_error(error: snow::Error) -> Refused {
    match error {
        snow::Error::Rng => Refused::Random,
        _ => Refused::Key,
    }
}
