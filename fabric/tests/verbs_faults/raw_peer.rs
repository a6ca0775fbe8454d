//! A scripted peer with its own control channel and queue pair, which lets tests violate the verbs wire protocol.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use distkv_fabric::link::Link;
use distkv_fabric::verbs::sys::IBV_WR_RDMA_WRITE_WITH_IMM;
use distkv_fabric::verbs::wire::{Control, Endpoint, SendImmediate, StagedWrite, Target};
use distkv_fabric::{PeerId, RemoteKey, Transport};

use super::fixture::{Verbs, secret};
use crate::common::rig::{End, PARAMS, Params, Wr, gid};

/// Send queue depth.
const DEPTH: u32 = 64;
/// Offset of the send buffer in the registered memory. The receive buffers come before it.
const SOURCE: usize = 2048;

pub struct RawPeer {
    pub link: Link<Control>,
    pub end: End,
    /// The host's ID for this peer.
    pub peer: PeerId,
    inbox: Vec<Control>,
    posted: u64,
}

impl RawPeer {
    /// Opens the control channel without sending an offer.
    pub fn connect(host: &Verbs) -> Self {
        let address = host.transport.address();
        let stream = TcpStream::connect(address.0.strip_prefix("verbs://").unwrap()).unwrap();
        stream.set_nonblocking(true).unwrap();
        stream.set_nodelay(true).unwrap();
        let link = Link::connect(stream.into(), address, &secret()).unwrap();
        let end = End::new(Params { depth: DEPTH, cq: 256, receives: 8, ..PARAMS });
        assert_eq!(end.receive_sized((0..8).map(|i| i * 4), 256), 0);
        Self { link, end, peer: PeerId(u64::MAX), inbox: Vec::new(), posted: 0 }
    }

    /// Returns the queue pair parameters that this peer advertises.
    pub fn endpoint(&self) -> Endpoint {
        Endpoint {
            ethernet: true,
            gid: gid(0).raw,
            lid: 0,
            queue_pair: self.end.number(),
            first_psn: PARAMS.psn,
            mtu: 4096,
            credits: 8,
            buffer: 256,
        }
    }

    pub fn offer(&self) -> Control {
        Control::Offer { endpoint: self.endpoint(), port: "soft0:1".into() }
    }

    /// Connects and completes a valid handshake.
    pub fn join(host: &mut Verbs, hello: &[u8]) -> Self {
        let mut raw = Self::connect(host);
        let before = host.accepted().len();
        raw.send_control(&Control::Hello(hello.to_vec()));
        raw.send_control(&raw.offer());
        let remote = raw.wait_control(host, |m| if let Control::Reply(remote) = m { Some(*remote) } else { None });
        raw.end.connect(raw.end.qp, &Params { psn: remote.first_psn, ..PARAMS }, remote.queue_pair);
        raw.send_control(&Control::Ready);
        raw.wait_control(host, |m| (*m == Control::ReadyAck).then_some(()));
        assert_eq!(host.accepted().len(), before + 1);
        raw.peer = host.accepted()[before];
        raw
    }

    pub fn send_control(&mut self, message: &Control) {
        self.link.send(message).unwrap();
        self.link.flush().unwrap();
    }

    /// Polls the host until a control message arrives for which `wanted` returns a value.
    pub fn wait_control<T>(&mut self, host: &mut Verbs, wanted: impl Fn(&Control) -> Option<T>) -> T {
        let start = Instant::now();
        loop {
            host.poll();
            self.link.flush().unwrap();
            let open = self.link.receive(&mut self.inbox);
            if let Some((at, found)) = self.inbox.iter().enumerate().find_map(|(i, m)| Some((i, wanted(m)?))) {
                self.inbox.remove(at);
                return found;
            }
            assert!(open.is_ok() && start.elapsed() < Duration::from_secs(20), "{open:?}, received {:?}", self.inbox);
        }
    }

    /// Presents `key` to the host and returns the write target that the host grants.
    pub fn open_region(&mut self, host: &mut Verbs, key: &RemoteKey) -> Target {
        let region = region(key);
        self.send_control(&Control::Open { region, token: key.0[14..].try_into().unwrap() });
        self.wait_control(host, |m| match m {
            Control::Opened { region: of, target } if *of == region => Some(*target),
            _ => None,
        })
    }

    /// Posts a work request and waits for its completion, whatever the status.
    fn post(&mut self, payload: &[u8], make: impl FnOnce(u64, (usize, u32)) -> Wr) {
        self.end.fill(SOURCE, payload);
        self.end.post(&[make(self.posted, (SOURCE, payload.len() as u32))]).unwrap();
        self.posted += 1;
        self.end.sent(1);
    }

    /// Posts a SEND with an arbitrary immediate.
    pub fn send_imm(&mut self, immediate: u32, payload: &[u8]) {
        self.post(payload, |id, from| Wr::send(id, from, immediate.to_be()));
    }

    pub fn send(&mut self, header: SendImmediate, payload: &[u8]) {
        self.send_imm(header.encode(), payload);
    }

    /// Posts a SEND without an immediate.
    pub fn send_without_imm(&mut self, payload: &[u8]) {
        self.post(payload, |id, from| Wr::new(id, distkv_fabric::verbs::sys::IBV_WR_SEND, from));
    }

    /// Posts an RDMA WRITE to `(address, rkey)`.
    pub fn write(&mut self, to: (u64, u32), payload: &[u8]) {
        self.post(payload, |id, from| Wr::write(id, from, to));
    }

    /// Posts a zero-length RDMA WRITE WITH IMMEDIATE.
    pub fn notify(&mut self, immediate: u32) {
        self.post(b"", |id, from| Wr {
            opcode: IBV_WR_RDMA_WRITE_WITH_IMM,
            immediate: immediate.to_be(),
            ..Wr::write(id, from, (0, 0))
        });
    }

    /// Announces a write to the host's receive buffer for guarded regions.
    pub fn announce(&mut self, landed: StagedWrite) {
        self.send(SendImmediate::Landed { receives: 0 }, &landed.encode());
    }

    /// Posts SENDs, without polling the host, until the host runs out of receives. Returns how many were consumed.
    pub fn fill_every_receive(&mut self) -> usize {
        for filled in 0.. {
            self.end.post(&[Wr::send(self.posted, (SOURCE, 0), 0)]).unwrap();
            self.posted += 1;
            let until = Instant::now() + Duration::from_millis(100);
            while self.end.poll(self.end.send_cq, 1).is_empty() {
                if Instant::now() > until {
                    return filled;
                }
            }
        }
        unreachable!("the host has a finite number of receives")
    }
}

/// Extracts the region ID from a remote key.
pub fn region(key: &RemoteKey) -> u32 {
    u32::from_le_bytes(key.0[2..6].try_into().unwrap())
}
