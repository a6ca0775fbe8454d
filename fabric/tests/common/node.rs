//! A test harness that polls a transport and records its events.

use std::time::{Duration, Instant};

use distkv_fabric::{Access, Error, Event, Memory, Notify, PeerId, RegionId, RemoteKey, Transport, Write};

/// Creates a transport of the kind under test.
pub type Make = fn() -> Box<dyn Transport>;

/// Environment variable with a slowdown factor for slow machines, such as emulators.
const SLOW: &str = "DISTKV_TEST_SLOW";

/// Returns the factor in [`SLOW`], or 1 if it is unset.
pub fn slowdown() -> u32 {
    std::env::var(SLOW).ok().and_then(|n| n.parse().ok()).unwrap_or(1).max(1)
}

/// Scales an iteration count down by the slowdown factor, to a minimum of 10.
pub fn rounds(count: usize) -> usize {
    (count / slowdown() as usize).max(10)
}

/// An owned copy of an [`Event`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seen {
    Connected(PeerId),
    Accepted(PeerId, Vec<u8>),
    Message(PeerId, Vec<u8>),
    Notified(PeerId, u32),
    Closed(PeerId, Error),
}

pub struct Node<T: Transport + ?Sized = dyn Transport> {
    pub transport: Box<T>,
    pub seen: Vec<Seen>,
}

/// [`drive`] treats a test as hung after this long.
const TIMEOUT: Duration = Duration::from_secs(90);

impl Node {
    pub fn new(make: Make) -> Self {
        Self { transport: make(), seen: Vec::new() }
    }
}

impl<T: Transport + ?Sized> Node<T> {
    pub fn poll(&mut self) {
        let seen = &mut self.seen;
        let before = seen.len();
        let events = self
            .transport
            .poll(&mut |event| {
                seen.push(match event {
                    Event::Connected { peer } => Seen::Connected(peer),
                    Event::Accepted { peer, hello } => Seen::Accepted(peer, hello.to_vec()),
                    Event::Message { peer, payload } => Seen::Message(peer, payload.to_vec()),
                    Event::Notified { peer, notify } => Seen::Notified(peer, notify.0),
                    Event::Closed { peer, reason } => Seen::Closed(peer, reason),
                });
            })
            .unwrap();
        assert_eq!(events, self.seen.len() - before, "poll returns how many events it yielded");
    }

    pub fn messages(&self) -> Vec<Vec<u8>> {
        let payload = |s: &Seen| if let Seen::Message(_, payload) = s { Some(payload.clone()) } else { None };
        self.seen.iter().filter_map(payload).collect()
    }

    pub fn messages_len(&self) -> usize {
        self.seen.iter().filter(|s| matches!(s, Seen::Message(..))).count()
    }

    pub fn notified(&self) -> Vec<u32> {
        self.seen.iter().filter_map(|s| if let Seen::Notified(_, n) = s { Some(*n) } else { None }).collect()
    }

    pub fn closed(&self) -> Vec<(PeerId, Error)> {
        let closed = |s: &Seen| if let Seen::Closed(peer, reason) = s { Some((*peer, reason.clone())) } else { None };
        self.seen.iter().filter_map(closed).collect()
    }

    pub fn accepted(&self) -> Vec<PeerId> {
        self.seen.iter().filter_map(|s| if let Seen::Accepted(peer, _) = s { Some(*peer) } else { None }).collect()
    }

    /// Allocates and registers a region of `len` bytes.
    pub fn region(&mut self, len: usize, access: Access) -> (std::sync::Arc<Memory>, RegionId) {
        let memory = Memory::new(len).unwrap();
        let region = self.transport.register(&memory, access).unwrap();
        (memory, region)
    }

    /// Allocates and registers a region that peers may write to, and returns its remote key as well.
    pub fn target(&mut self, len: usize) -> (std::sync::Arc<Memory>, RegionId, RemoteKey) {
        let (memory, region) = self.region(len, Access::RemoteWrite);
        let key = self.transport.remote_key(region).unwrap();
        (memory, region, key)
    }
}

/// Polls the nodes round-robin until `done` returns true. Panics after [`TIMEOUT`].
pub fn drive<T: Transport + ?Sized, const N: usize>(
    mut nodes: [&mut Node<T>; N],
    mut done: impl FnMut(&mut [&mut Node<T>; N]) -> bool,
) {
    let start = Instant::now();
    while !done(&mut nodes) {
        for node in &mut nodes {
            node.poll();
        }
        if start.elapsed() > TIMEOUT {
            let seen: Vec<_> = nodes.iter().map(|n| n.seen.iter().map(brief).collect::<Vec<_>>()).collect();
            panic!("timed out; events so far: {seen:?}");
        }
    }
}

/// Formats an event, showing only the length of a message's payload.
fn brief(seen: &Seen) -> String {
    match seen {
        Seen::Message(peer, payload) => format!("Message({peer:?}, {} bytes)", payload.len()),
        other => format!("{other:?}"),
    }
}

/// Returns two connected nodes `a` and `b`, then `a`'s peer ID for `b` and `b`'s peer ID for `a`.
pub fn pair(make: Make) -> (Node, Node, PeerId, PeerId) {
    let mut a = Node::new(make);
    let mut b = Node::new(make);
    let (to_b, to_a) = join(&mut a, &mut b, b"a");
    (a, b, to_b, to_a)
}

/// Connects `a` to `b`. Returns `a`'s peer ID for `b` and `b`'s peer ID for `a`.
pub fn join<T: Transport + ?Sized>(a: &mut Node<T>, b: &mut Node<T>, hello: &[u8]) -> (PeerId, PeerId) {
    let events_before = a.seen.len();
    let before = b.accepted().len();
    let to_b = a.transport.connect(&b.transport.address(), hello).unwrap();
    drive([a, b], |[a, b]| b.accepted().len() > before && a.seen[events_before..].contains(&Seen::Connected(to_b)));
    let to_a = *b.accepted().last().unwrap();
    (to_b, to_a)
}

/// Describes a write of the first `len` bytes of `local` to the start of `remote`.
pub fn write(local: RegionId, len: u64, remote: &RemoteKey, notify: Option<u32>) -> Write<'_> {
    Write { local, local_offset: 0, len, remote, remote_offset: 0, notify: notify.map(Notify) }
}

/// Returns deterministic pseudorandom test data.
pub fn pattern(len: usize, seed: usize) -> Vec<u8> {
    (0..len).map(|i| ((i + seed).wrapping_mul(2_654_435_761) >> 13) as u8).collect()
}

pub fn bytes(memory: &Memory, offset: usize, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    memory.read(offset, &mut bytes).unwrap();
    bytes
}
