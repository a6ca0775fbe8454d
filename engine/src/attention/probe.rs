//! What an exchange with a creditor takes over a transport: some are done, with bytes
//! that mean nothing, over a connection of their own.
//!
//! The debtor's end is [`measure`], on a thread of its own; the creditor's is
//! [`Echo`], on the thread that answers queries, which is the one whose delays count.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use distkv_fabric::{Access, Address, Memory, Notify, PeerId, RegionId, RemoteKey, Transport, Write};

use super::event::OwnedEvent;
use crate::codec::{Reader, WriteExt};

/// First word of a connection that only measures.
const MAGIC: u32 = 0x5076_4b44; // "DKvP"
const MAX_KEY: usize = 64;

/// An exchange's bytes each way, how often it is done, and how it is called.
struct Size {
    bytes: usize,
    rounds: usize,
    notify: Notify,
}

/// The queries of a token of a model of 8 billion parameters, about.
const ROW: Size = Size { bytes: 16 << 10, rounds: 32, notify: Notify(0) };
/// Enough for the bandwidth to show.
const BULK: Size = Size { bytes: 1 << 20, rounds: 4, notify: Notify(1) };

/// What a path takes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PathCost {
    /// An exchange of a token's queries and partials, without the attention: the fastest
    /// of some.
    pub exchange: Duration,
    /// Bytes a second, one way.
    pub bytes_per_s: f64,
}

fn hello(key: &RemoteKey) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_u32(MAGIC);
    out.put_bytes(&key.0);
    out
}

/// Where whoever wants to measure takes answers; `None`: it wants something else.
fn decode(hello: &[u8]) -> Option<RemoteKey> {
    let mut r = Reader::new(hello);
    let is_probe = r.u32().ok()? == MAGIC;
    let key = is_probe.then(|| r.bytes("the bytes of a key", MAX_KEY).ok()).flatten()?.to_vec();
    r.finish().ok()?;
    Some(RemoteKey(key))
}

/// Answers those that measure.
#[derive(Default)]
pub(super) struct Echo {
    /// What is written here and sent back, the same bytes for all.
    region: Option<(RegionId, RemoteKey)>,
    peers: BTreeMap<PeerId, RemoteKey>,
}

impl Echo {
    /// Takes a new connection on, if it is one that measures; an error ends it.
    pub fn accept(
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

    /// Sends back what a peer wrote, if it measures.
    pub fn answer(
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

    /// A connection is over.
    pub fn forget(&mut self, peer: PeerId) {
        self.peers.remove(&peer);
    }
}

fn exchange<'a>(local: RegionId, remote: &'a RemoteKey, size: &Size) -> Write<'a> {
    let len = size.bytes as u64;
    Write { local, local_offset: 0, len, remote, remote_offset: 0, notify: Some(size.notify) }
}

/// Measures the path over `transport`, which nobody else uses, to the creditor at
/// `address`, in `limit` at most, unless told to `stop`.
pub fn measure(
    transport: &mut dyn Transport,
    address: &Address,
    limit: Duration,
    stop: &AtomicBool,
) -> Result<PathCost, String> {
    let text = |error: distkv_fabric::Error| error.to_string();
    let memory = Memory::new(BULK.bytes).map_err(text)?;
    let region = transport.register(&memory, Access::RemoteWrite).map_err(text)?;
    let measured = transport.remote_key(region).and_then(|key| transport.connect(address, &hello(&key)));
    let measured = measured.map_err(text).and_then(|peer| {
        let (until, events) = (Instant::now() + limit, VecDeque::new());
        let mut probe = Probe { transport: &mut *transport, peer, region, until, stop, events };
        let cost = probe.run();
        transport.disconnect(peer);
        cost
    });
    transport.deregister(region).map_err(text)?;
    measured
}

/// The debtor's end of one measurement.
struct Probe<'a> {
    transport: &'a mut dyn Transport,
    peer: PeerId,
    region: RegionId,
    until: Instant,
    stop: &'a AtomicBool,
    /// Of the last poll, to be looked at still.
    events: VecDeque<OwnedEvent>,
}

impl Probe<'_> {
    fn run(&mut self) -> Result<PathCost, String> {
        let key = loop {
            match self.next(true)? {
                OwnedEvent::Connected(_) => {}
                OwnedEvent::Message(_, key) if key.len() <= MAX_KEY => break RemoteKey(key),
                _ => return Err("it does not answer as a creditor does".into()),
            }
        };
        let exchange = self.fastest(&key, &ROW)?;
        let bulk = self.fastest(&key, &BULK)?;
        // Both ways, less what does not depend on the size.
        let moving = bulk.saturating_sub(exchange).max(Duration::from_nanos(1));
        Ok(PathCost { exchange, bytes_per_s: 2.0 * (BULK.bytes - ROW.bytes) as f64 / moving.as_secs_f64() })
    }

    fn fastest(&mut self, key: &RemoteKey, size: &Size) -> Result<Duration, String> {
        let mut fastest = Duration::MAX;
        for _ in 0..size.rounds {
            let started = Instant::now();
            self.transport.write(self.peer, exchange(self.region, key, size)).map_err(|error| error.to_string())?;
            match self.next(false)? {
                OwnedEvent::Notified(_, notify) if notify == size.notify => {}
                _ => return Err("it does not answer as a creditor does".into()),
            }
            fastest = fastest.min(started.elapsed());
        }
        Ok(fastest)
    }

    /// What comes next of the peer; `idle`: it may take long, and nobody looks at the
    /// clock.
    fn next(&mut self, idle: bool) -> Result<OwnedEvent, String> {
        loop {
            let (peer, events) = (self.peer, &mut self.events);
            let text = |error: distkv_fabric::Error| error.to_string();
            if events.is_empty() {
                self.transport.poll(&mut |event| events.push_back(event.into())).map_err(text)?;
                events.retain(|event| event.peer() == peer);
            }
            match events.pop_front() {
                Some(OwnedEvent::Closed(_, reason)) => return Err(reason),
                Some(event) => return Ok(event),
                None if Instant::now() > self.until || self.stop.load(Ordering::Acquire) => {
                    return Err("it did not answer in time".into());
                }
                None if idle => self.transport.wait(Duration::from_millis(5)).map_err(text)?,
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
            let (mut near, mut far) = (bind(kind), bind(kind));
            let address = far.address();
            let done = AtomicBool::new(false);
            let cost = std::thread::scope(|scope| {
                scope.spawn(|| {
                    let (mut echo, mut events) = (Echo::default(), Vec::<OwnedEvent>::new());
                    while !done.load(Ordering::Acquire) {
                        far.poll(&mut |event| events.push(event.into())).unwrap();
                        for event in events.drain(..) {
                            match event {
                                OwnedEvent::Accepted(peer, hello) => {
                                    echo.accept(&mut *far, peer, &hello).unwrap().unwrap()
                                }
                                OwnedEvent::Notified(peer, n) => echo.answer(&mut *far, peer, n).unwrap().unwrap(),
                                OwnedEvent::Closed(peer, _) => echo.forget(peer),
                                event => panic!("{event:?}"),
                            }
                        }
                        std::thread::yield_now();
                    }
                });
                let cost = measure(&mut *near, &address, Duration::from_secs(60), &done);
                done.store(true, Ordering::Release);
                cost.unwrap()
            });
            assert!(cost.exchange > Duration::ZERO && cost.exchange < Duration::from_secs(1), "{cost:?}");
            assert!(cost.bytes_per_s > 1e6, "{cost:?}");
        }
    }

    #[test]
    fn only_a_whole_hello_measures() {
        let hello = hello(&RemoteKey(vec![1, 2, 3]));
        assert_eq!(decode(&hello), Some(RemoteKey(vec![1, 2, 3])));
        assert!((0..hello.len()).all(|len| decode(&hello[..len]).is_none()));
        assert_eq!(decode(&[&hello[..], &[0]].concat()), None);
    }

    #[test]
    fn nobody_there_is_an_error_in_time() {
        let mut tcp = bind(Kind::Tcp);
        // A listener that never answers.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = Address(format!("tcp://{}", silent.local_addr().unwrap()));
        assert!(measure(&mut *tcp, &address, Duration::from_millis(10), &AtomicBool::new(false)).is_err());
        assert!(measure(&mut *tcp, &address, Duration::from_secs(600), &AtomicBool::new(true)).is_err());
    }
}
