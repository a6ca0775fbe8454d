//! Fixtures for handshake tests: a listening TCP transport, and a cluster member that the test drives by hand.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use distkv_fabric::secure::{Bootstrap, BootstrapEvent, Greeting, Kind, Purpose, Sealer, Secret, Security};
use distkv_fabric::tcp::{TcpConfig, TcpTransport, handshake};
use distkv_fabric::{Error, Event, PeerId, Stats, Transport, frame};

/// A listening TCP transport and a summary of its events.
pub struct Host {
    pub transport: TcpTransport,
    pub accepted: usize,
    pub messages: usize,
    pub closed: Vec<Error>,
    /// The most recently accepted peer.
    pub peer: Option<PeerId>,
    /// The cluster key, if the transport is encrypted.
    pub secret: Option<Secret>,
}

impl Host {
    pub fn new(config: TcpConfig) -> Self {
        let sealed = match &config.security {
            Security::Sealed(secret) => Some(secret.clone()),
            Security::Insecure => None,
        };
        let transport = TcpTransport::bind(([127, 0, 0, 1], 0).into(), config).unwrap();
        Self { transport, accepted: 0, messages: 0, closed: Vec::new(), peer: None, secret: sealed }
    }

    pub fn connect(&self) -> TcpStream {
        let address = self.transport.address().0;
        TcpStream::connect(address.strip_prefix("tcp://").unwrap()).unwrap()
    }

    pub fn poll(&mut self) {
        let Self { transport, accepted, messages, closed, peer: last, .. } = self;
        transport
            .poll(&mut |event| match event {
                Event::Accepted { peer, .. } => {
                    *accepted += 1;
                    *last = Some(peer);
                }
                Event::Message { .. } => *messages += 1,
                Event::Closed { reason, .. } => closed.push(reason),
                other => panic!("{other:?}"),
            })
            .unwrap();
    }

    /// Polls, sleeping in between, until `done` returns true.
    pub fn poll_until(&mut self, done: impl Fn(&Self, Stats) -> bool) {
        while !done(self, self.transport.stats()) {
            self.poll();
            self.transport.wait(Duration::from_millis(10)).unwrap();
        }
    }

    /// Checks that the transport still accepts a valid peer and receives its message.
    pub fn assert_healthy(&mut self) {
        let messages = self.messages;
        let data = [&frame::message_header(2)[..], b"hi"].concat();
        let peer = if self.secret.is_none() {
            let mut peer = self.connect();
            peer.write_all(&handshake::greeting(b"me")).unwrap();
            peer.write_all(&data).unwrap();
            self.poll_until(|host, _| host.messages == messages + 1);
            let mut reply = [0; handshake::HEADER];
            peer.read_exact(&mut reply).unwrap();
            assert_eq!(reply[..], handshake::greeting(b"")[..]);
            peer
        } else {
            let mut member = Member::join(self);
            member.send_record(Kind::Data, &data);
            self.poll_until(|host, _| host.messages == messages + 1);
            member.stream
        };
        self.close_peer(peer);
    }

    /// Sends a message to the most recently accepted peer.
    pub fn send(&mut self, data: &[u8]) {
        self.transport.send(self.peer.expect("a peer has been accepted"), data).unwrap();
    }

    /// Closes `peer` and checks that the transport reports `PeerGone`.
    pub fn close_peer(&mut self, peer: TcpStream) {
        let closed = self.closed.len();
        drop(peer);
        self.poll_until(|host, _| host.closed.len() == closed + 1);
        assert_eq!(self.closed[closed], Error::PeerGone);
    }
}

/// Blocks until the transport has closed the connection.
pub fn wait_for_close(mut stream: TcpStream) {
    // Ignore errors: the connection is reset if the transport closes it with unread data.
    let _ = stream.read_to_end(&mut Vec::new());
}

/// A cluster member that uses a raw socket, so that tests can send arbitrary encrypted records.
pub struct Member {
    pub stream: TcpStream,
    pub sealer: Sealer,
}

impl Member {
    /// Connects and completes the handshake, polling the host meanwhile.
    pub fn join(host: &mut Host) -> Self {
        let secret = host.secret.clone().expect("the host has a cluster key");
        let mut stream = host.connect();
        stream.set_nonblocking(true).unwrap();
        let greeting = Greeting { incarnation: 1, hello: b"me".to_vec() };
        let mut bootstrap = Bootstrap::connect(&secret, Purpose::Tcp, greeting).unwrap();
        bootstrap.ready().unwrap();
        let mut greeted = false;
        while !bootstrap.is_complete() {
            while !bootstrap.output().is_empty() {
                let sent = stream.write(bootstrap.output()).unwrap();
                bootstrap.sent(sent);
            }
            host.poll();
            // Read one byte at a time, so as not to consume the records that follow the handshake.
            let mut byte = [0];
            match stream.read(&mut byte) {
                Ok(0) => panic!("the host closed the connection during the handshake"),
                Ok(_) => {
                    let (taken, event) = bootstrap.feed(&byte).unwrap();
                    assert_eq!(taken, 1);
                    if let Some(BootstrapEvent::Greeting(greeting)) = event {
                        greeted = true;
                        assert_eq!(greeting.hello, b"");
                    }
                }
                Err(e) => assert_eq!(e.kind(), ErrorKind::WouldBlock),
            }
        }
        assert!(greeted);
        stream.set_nonblocking(false).unwrap();
        let (sealer, _) = bootstrap.finish().unwrap();
        Self { stream, sealer }
    }

    /// Encrypts `content` and sends it as one record.
    pub fn send_record(&mut self, kind: Kind, content: &[u8]) {
        let mut record = Vec::new();
        self.sealer.seal(kind, &[content], &mut record).unwrap();
        self.stream.write_all(&record).unwrap();
    }
}
