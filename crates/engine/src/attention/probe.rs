//! Measures the latency and bandwidth of a path to a creditor, by exchanging dummy data over a separate connection.
//!
//! The debtor calls [`measure`] on a background thread. At the creditor, [`Echo`] runs on the thread that serves queries,
//! so that the result includes that thread's wake-up time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use distkv_cluster::lane::error::LaneError;
use distkv_fabric::{Access, Address, Memory, Notify, PeerId, RegionId, RemoteKey, Transport, Write};

use crate::event::OwnedEvent;

/// Tells a probe's hello from a lane's.
const MAGIC: u32 = 0x5076_4b44; // "DKvP"
const MAX_KEY: usize = 64;

/// One kind of round trip: its bytes in each direction, its number of repetitions, and its notification.
struct Size {
    bytes: usize,
    rounds: usize,
    notify: Notify,
}

/// About the size of one token's queries in a model with 8 billion parameters.
const ROW: Size = Size { bytes: 16 << 10, rounds: 32, notify: Notify(0) };
/// Large enough to be bound by bandwidth.
const BULK: Size = Size { bytes: 1 << 20, rounds: 4, notify: Notify(1) };

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PathCost {
    /// The shortest round trip of one token's queries and partials, without the attention.
    pub exchange: Duration,
    /// The bandwidth in one direction.
    pub bytes_per_s: f64,
}

fn hello(key: &RemoteKey) -> Vec<u8> {
    distkv_codec::to_vec(&(MAGIC, &key.0))
}

/// The key of the probe's buffer, or `None` if the hello is not a probe's.
fn decode(hello: &[u8]) -> Option<RemoteKey> {
    let (magic, key): (u32, Vec<u8>) = distkv_codec::decode(hello).ok()?;
    (magic == MAGIC && key.len() <= MAX_KEY).then_some(RemoteKey(key))
}

/// The creditor's end of all probes.
#[derive(Default)]
pub(super) struct Echo {
    /// The buffer that probes write to and that is sent back. They share it, because its contents do not matter.
    region: Option<(RegionId, RemoteKey)>,
    peers: BTreeMap<PeerId, RemoteKey>,
}

impl Echo {
    /// Accepts a probe, and returns the result of replying to it. `None` if the connection is not a probe's.
    pub fn handle_hello(
        &mut self,
        transport: &mut dyn Transport,
        peer: PeerId,
        hello: &[u8],
    ) -> Option<distkv_fabric::Result<()>> {
        let theirs = decode(hello)?;
        let answered = self.own(transport).and_then(|key| transport.send(peer, &key.0));
        if answered.is_ok() {
            self.peers.insert(peer, theirs);
        }
        Some(answered)
    }

    fn own(&mut self, transport: &mut dyn Transport) -> distkv_fabric::Result<RemoteKey> {
        if let Some((_, key)) = &self.region {
            return Ok(key.clone());
        }
        let region = transport.register(&Memory::new(BULK.bytes)?, Access::RemoteWrite)?;
        let key = transport.remote_key(region)?;
        self.region = Some((region, key.clone()));
        Ok(key)
    }

    /// Writes back as many bytes as a probe has written. `None` if the connection is not a probe's.
    pub fn handle_notify(
        &self,
        transport: &mut dyn Transport,
        peer: PeerId,
        notify: Notify,
    ) -> Option<distkv_fabric::Result<()>> {
        let remote = self.peers.get(&peer)?;
        let (region, _) = self.region.as_ref()?;
        let size = if notify == BULK.notify { BULK } else { ROW };
        Some(transport.write(peer, exchange(*region, remote, &size)))
    }

    pub fn remove(&mut self, peer: PeerId) {
        self.peers.remove(&peer);
    }
}

fn exchange<'a>(local: RegionId, remote: &'a RemoteKey, size: &Size) -> Write<'a> {
    let len = size.bytes as u64;
    Write { local, local_offset: 0, len, remote, remote_offset: 0, notify: Some(size.notify) }
}

/// Measures the path to the creditor at `address`. `transport` must have no other connections. Gives up after `limit`,
/// or when `stop` is set.
pub fn measure(
    transport: &mut dyn Transport,
    address: &Address,
    limit: Duration,
    stop: &AtomicBool,
) -> Result<PathCost, LaneError> {
    let memory = Memory::new(BULK.bytes).map_err(LaneError::io)?;
    let region = transport.register(&memory, Access::RemoteWrite).map_err(LaneError::io)?;
    let measured = transport.remote_key(region).and_then(|key| transport.connect(address, &hello(&key)));
    let measured = measured.map_err(LaneError::io).and_then(|peer| {
        let until = Instant::now() + limit;
        let events = VecDeque::new();
        let mut probe = Probe { transport: &mut *transport, peer, region, until, stop, events };
        let cost = probe.run();
        transport.disconnect(peer);
        cost
    });
    transport.deregister(region).map_err(LaneError::io)?;
    measured
}

/// The debtor's end of one measurement.
struct Probe<'a> {
    transport: &'a mut dyn Transport,
    peer: PeerId,
    region: RegionId,
    until: Instant,
    stop: &'a AtomicBool,
    /// The events of the last poll that have not been handled.
    events: VecDeque<OwnedEvent>,
}

impl Probe<'_> {
    fn run(&mut self) -> Result<PathCost, LaneError> {
        let key = loop {
            match self.next(true)? {
                OwnedEvent::Connected(_) => {}
                OwnedEvent::Message(_, key) if key.len() <= MAX_KEY => break RemoteKey(key),
                _ => return Err(LaneError::Violation("an unexpected reply to a probe")),
            }
        };
        let exchange = self.fastest(&key, &ROW)?;
        let bulk = self.fastest(&key, &BULK)?;
        // Subtracting the small round trip removes the latency. The bytes travel in both directions.
        let moving = bulk.saturating_sub(exchange).max(Duration::from_nanos(1));
        Ok(PathCost { exchange, bytes_per_s: 2.0 * (BULK.bytes - ROW.bytes) as f64 / moving.as_secs_f64() })
    }

    fn fastest(&mut self, key: &RemoteKey, size: &Size) -> Result<Duration, LaneError> {
        let mut fastest = Duration::MAX;
        for _ in 0..size.rounds {
            let started = Instant::now();
            self.transport.write(self.peer, exchange(self.region, key, size)).map_err(LaneError::io)?;
            match self.next(false)? {
                OwnedEvent::Notified(_, notify) if notify == size.notify => {}
                _ => return Err(LaneError::Violation("an unexpected reply to a probe")),
            }
            fastest = fastest.min(started.elapsed());
        }
        Ok(fastest)
    }

    /// The next event of the connection. It sleeps while waiting if `may_sleep`, and otherwise spins for accuracy.
    fn next(&mut self, may_sleep: bool) -> Result<OwnedEvent, LaneError> {
        loop {
            let peer = self.peer;
            let events = &mut self.events;
            if events.is_empty() {
                self.transport.poll(&mut |event| events.push_back(event.into())).map_err(LaneError::io)?;
                events.retain(|event| event.peer() == peer);
            }
            match events.pop_front() {
                Some(OwnedEvent::Closed(_, reason)) => return Err(LaneError::Io(reason)),
                Some(event) => return Ok(event),
                None if Instant::now() > self.until || self.stop.load(Ordering::Acquire) => {
                    return Err(LaneError::TimedOut("the reply to a probe"));
                }
                None if may_sleep => self.transport.wait(Duration::from_millis(5)).map_err(LaneError::io)?,
                None => std::thread::yield_now(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use distkv_fabric::secure::Security;
    use distkv_fabric::select::Kind;

    use super::*;

    fn bind(kind: Kind) -> Box<dyn Transport> {
        kind.bind(([127, 0, 0, 1], 0).into(), &Security::Insecure.into()).unwrap()
    }

    #[test]
    fn a_path_is_measured_by_exchanges() {
        for kind in [Kind::Loopback, Kind::Tcp, Kind::Shm] {
            let mut debtor = bind(kind);
            let mut creditor = bind(kind);
            let address = creditor.address();
            let done = AtomicBool::new(false);
            let cost = std::thread::scope(|scope| {
                scope.spawn(|| {
                    let mut echo = Echo::default();
                    let mut events = Vec::<OwnedEvent>::new();
                    while !done.load(Ordering::Acquire) {
                        creditor.poll(&mut |event| events.push(event.into())).unwrap();
                        for event in events.drain(..) {
                            match event {
                                OwnedEvent::Accepted(peer, hello) => {
                                    echo.handle_hello(&mut *creditor, peer, &hello).unwrap().unwrap()
                                }
                                OwnedEvent::Notified(peer, n) => {
                                    echo.handle_notify(&mut *creditor, peer, n).unwrap().unwrap()
                                }
                                OwnedEvent::Closed(peer, _) => echo.remove(peer),
                                event => panic!("{event:?}"),
                            }
                        }
                        std::thread::yield_now();
                    }
                });
                let cost = measure(&mut *debtor, &address, Duration::from_secs(60), &done);
                done.store(true, Ordering::Release);
                cost.unwrap()
            });
            assert!(cost.exchange > Duration::ZERO && cost.exchange < Duration::from_secs(1), "{cost:?}");
            assert!(cost.bytes_per_s > 1e6, "{cost:?}");
        }
    }

    #[test]
    fn a_truncated_or_extended_hello_is_not_a_probe() {
        let hello = hello(&RemoteKey(vec![1, 2, 3]));
        assert_eq!(decode(&hello), Some(RemoteKey(vec![1, 2, 3])));
        assert!((0..hello.len()).all(|len| decode(&hello[..len]).is_none()));
        assert_eq!(decode(&[&hello[..], &[0]].concat()), None);
    }

    #[test]
    fn a_silent_listener_times_out() {
        let mut tcp = bind(Kind::Tcp);
        // A listener that never answers.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = Address(format!("tcp://{}", silent.local_addr().unwrap()));
        assert!(measure(&mut *tcp, &address, Duration::from_millis(10), &AtomicBool::new(false)).is_err());
        assert!(measure(&mut *tcp, &address, Duration::from_secs(600), &AtomicBool::new(true)).is_err());
    }
}
