//! The simulated network. Datagrams can be delayed, lost, duplicated and reordered; connections are ordered and
//! reliable until a partition breaks them. Time is virtual and randomness is seeded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;

/// Index of a node in the simulation. It determines the node's address and survives restarts.
pub type Slot = usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Port {
    Control,
    /// A debtor's lane to a creditor.
    Lane,
    /// A lane to a host tier, which a GPU interconnect does not reach.
    HostLane,
    Transfer,
    /// A link from an ingress to a runner.
    Requests,
    /// A call about updates.
    Updates,
}

/// Latency, bandwidth and loss parameters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NetworkConfig {
    /// Minimum latency of a control message.
    pub delay: Duration,
    /// Maximum random addition to `delay`.
    pub jitter: Duration,
    /// Number of nodes, with consecutive indices, that share a host.
    pub host_slots: usize,
    /// One-way latency of a lane (debtor-to-creditor connection): `[between hosts, within a host]`.
    pub lane_delay: [Duration; 2],
    /// Bandwidth per node and direction in bytes per second: `[between hosts, within a host]`.
    pub bytes_s: [f64; 2],
    /// Fraction of datagrams that are lost.
    pub loss: f64,
    /// Fraction of datagrams that are duplicated.
    pub duplicated: f64,
}

/// A network event delivered to a node. `M` is the type of the messages on connections.
#[derive(Clone, Debug, Hash)]
pub enum Arrival<M> {
    /// An outgoing connection is established.
    Connected {
        /// Id of the connection at this end.
        conn: u64,
        /// The attempt id passed to [`Network::dial`].
        ask: u64,
    },
    ConnectFailed {
        /// The attempt id passed to [`Network::dial`].
        ask: u64,
    },
    /// An incoming connection was accepted.
    Accepted {
        /// Id of the connection at this end.
        conn: u64,
        port: Port,
    },
    Message {
        conn: u64,
        message: M,
    },
    Closed {
        conn: u64,
    },
    Datagram {
        from: Slot,
        bytes: Vec<u8>,
    },
}

struct End {
    slot: Slot,
    peer: u64,
    port: Port,
    open: bool,
    /// Broken by a partition: nothing is delivered, and both ends see the close later.
    dead: bool,
    /// Time of the last scheduled delivery; keeps the connection ordered.
    last: Duration,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Control-plane messages, including datagrams.
    pub control_messages: u64,
    pub control_bytes: u64,
    pub lane_bytes: u64,
    pub cache_bytes: u64,
}

/// Turns sends into timed arrivals, which the caller collects with [`take`](Self::take) and delivers.
pub struct Network<M> {
    config: NetworkConfig,
    ends: BTreeMap<u64, End>,
    /// Number of active network partitions between each ordered pair of nodes.
    cuts: BTreeMap<(Slot, Slot), u32>,
    /// Time until which each link is busy, keyed by `(node, same host, outbound)`.
    busy: BTreeMap<(Slot, bool, bool), Duration>,
    /// Like `busy`, for transfers, keyed by `(node, outbound)`. Lanes between hosts take precedence over it.
    bulk: BTreeMap<(Slot, bool), Duration>,
    names: u64,
    posts: Vec<(Duration, Slot, Arrival<M>)>,
    pub traffic: Traffic,
}

impl<M> Network<M> {
    pub fn new(config: NetworkConfig) -> Self {
        Self {
            config,
            ends: BTreeMap::new(),
            cuts: BTreeMap::new(),
            busy: BTreeMap::new(),
            bulk: BTreeMap::new(),
            names: 0,
            posts: Vec::new(),
            traffic: Traffic::default(),
        }
    }

    /// Drains the arrivals scheduled since the last call, as `(time, destination, arrival)`.
    pub fn take(&mut self) -> Vec<(Duration, Slot, Arrival<M>)> {
        std::mem::take(&mut self.posts)
    }

    /// Returns true if `arrival` should still be delivered, which is not the case once its connection has closed.
    pub fn admits(&mut self, arrival: &Arrival<M>) -> bool {
        match arrival {
            Arrival::Connected { conn, .. } | Arrival::Accepted { conn, .. } => {
                self.ends.get(conn).is_some_and(|end| end.open)
            }
            Arrival::Message { conn, .. } => self.ends.get(conn).is_some_and(|end| end.open && !end.dead),
            Arrival::Closed { conn } => {
                let open = self.ends.get_mut(conn).is_some_and(|end| std::mem::replace(&mut end.open, false));
                self.forget(*conn);
                open
            }
            Arrival::ConnectFailed { .. } | Arrival::Datagram { .. } => true,
        }
    }

    /// Starts a connection between two nodes (`to` is `None` if no instance has the address). Results in `Connected` or
    /// `ConnectFailed` with the attempt id `ask`.
    pub fn dial(&mut self, now: Duration, rng: &mut ChaCha8Rng, from: Slot, to: Option<Slot>, port: Port, ask: u64) {
        let delay = self.delay(rng, port, from, to.unwrap_or(from));
        let Some(to) = to.filter(|to| !self.is_cut(from, *to)) else {
            return self.posts.push((now + delay * 2, from, Arrival::ConnectFailed { ask }));
        };
        self.names += 2;
        let here = self.names - 1;
        let there = self.names;
        let end = |slot, peer| End { slot, peer, port, open: true, dead: false, last: now };
        self.ends.insert(here, end(from, there));
        self.ends.insert(there, end(to, here));
        self.post(now + delay, there, Arrival::Accepted { conn: there, port });
        self.post(now + delay * 2, here, Arrival::Connected { conn: here, ask });
    }

    /// Sends a message of `bytes` bytes, in order. `since` is earlier than `now` if the data was streamed while it was
    /// being produced. Returns when its last byte leaves, unless the connection is broken.
    pub fn send(
        &mut self,
        now: Duration,
        since: Duration,
        rng: &mut ChaCha8Rng,
        conn: u64,
        bytes: u64,
        message: M,
    ) -> Option<Duration> {
        let end = self.ends.get(&conn).filter(|end| end.open && !end.dead)?;
        let from = end.slot;
        let port = end.port;
        let peer = end.peer;
        let to = self.ends.get(&peer)?.slot;
        let mut start = now;
        match port {
            Port::Control => {
                self.traffic.control_messages += 1;
                self.traffic.control_bytes += bytes;
            }
            Port::Lane | Port::HostLane => {
                self.traffic.lane_bytes += bytes;
                let same_host = port == Port::Lane && self.same_host(from, to);
                let time = Duration::from_secs_f64(bytes as f64 / self.config.bytes_s[usize::from(same_host)]);
                for end in [(from, same_host, true), (to, same_host, false)] {
                    let busy = self.busy.entry(end).or_default();
                    *busy = (*busy).max(since) + time;
                    start = start.max(*busy);
                }
                if !same_host {
                    self.occupy_bulk(since, from, to, time);
                }
            }
            // Transfers pass through host memory, so a GPU interconnect within a host does not speed them up.
            Port::Transfer if bytes > 0 => {
                self.traffic.cache_bytes += bytes;
                start =
                    self.occupy_bulk(since, from, to, Duration::from_secs_f64(bytes as f64 / self.config.bytes_s[0]));
            }
            Port::Transfer | Port::Requests | Port::Updates => {}
        }
        let at = start + self.delay(rng, port, from, to);
        self.post(at, peer, Arrival::Message { conn: peer, message });
        Some(start)
    }

    fn occupy_bulk(&mut self, since: Duration, from: Slot, to: Slot, time: Duration) -> Duration {
        let mut occupy = |end| {
            let busy = self.bulk.entry(end).or_default();
            *busy = since.max(*busy) + time;
            *busy
        };
        occupy((from, true)).max(occupy((to, false)))
    }

    /// Sends a datagram, which may be lost, duplicated or reordered.
    pub fn datagram(&mut self, now: Duration, rng: &mut ChaCha8Rng, from: Slot, to: Slot, bytes: Vec<u8>) {
        self.traffic.control_messages += 1;
        self.traffic.control_bytes += bytes.len() as u64;
        let copies = 1 + u32::from(rng.random_bool(self.config.duplicated));
        for _ in 0..copies {
            let at = now + self.delay(rng, Port::Control, from, to);
            if !rng.random_bool(self.config.loss) && !self.is_cut(from, to) {
                self.posts.push((at, to, Arrival::Datagram { from, bytes: bytes.clone() }));
            }
        }
    }

    /// Closes this end of a connection. The peer sees the close after all messages sent before it.
    pub fn close(&mut self, now: Duration, rng: &mut ChaCha8Rng, conn: u64) {
        let Some(end) = self.ends.get_mut(&conn) else { return };
        let slot = end.slot;
        let peer = end.peer;
        let port = end.port;
        let dead = end.dead;
        if std::mem::replace(&mut end.open, false) && !dead {
            let to = self.ends.get(&peer).map_or(slot, |end| end.slot);
            let at = now + self.delay(rng, port, slot, to);
            self.post(at, peer, Arrival::Closed { conn: peer });
        }
        self.forget(conn);
    }

    /// Closes all connections of a crashed process, as the OS would.
    pub fn crash(&mut self, now: Duration, rng: &mut ChaCha8Rng, slot: Slot) {
        self.close_ports(now, rng, slot, |_| true);
    }

    /// Closes a node's connections of the kinds that `match`.
    pub fn close_ports(&mut self, now: Duration, rng: &mut ChaCha8Rng, slot: Slot, matches: fn(Port) -> bool) {
        let ends = self.ends.iter().filter(|(_, end)| end.slot == slot && end.open && matches(end.port));
        Vec::from_iter(ends.map(|(conn, _)| *conn)).into_iter().for_each(|conn| self.close(now, rng, conn));
    }

    /// The node that has sent `arrival`, if that is a datagram or a message.
    pub fn sender(&self, arrival: &Arrival<M>) -> Option<Slot> {
        match arrival {
            Arrival::Datagram { from, .. } => Some(*from),
            Arrival::Message { conn, .. } => Some(self.ends.get(&self.ends.get(conn)?.peer)?.slot),
            _ => None,
        }
    }

    /// Partitions two nodes. Connections between them stop delivering at once and report the close after a random
    /// delay.
    pub fn cut(&mut self, now: Duration, rng: &mut ChaCha8Rng, a: Slot, b: Slot) {
        *self.cuts.entry((a, b)).or_default() += 1;
        *self.cuts.entry((b, a)).or_default() += 1;
        let slots = BTreeSet::from([a, b]);
        let across = |end: &End| {
            let peer = self.ends.get(&end.peer).map(|peer| peer.slot);
            !end.dead && slots.contains(&end.slot) && peer.is_some_and(|p| p != end.slot && slots.contains(&p))
        };
        let broken: Vec<_> = self.ends.iter().filter(|(_, end)| across(end)).map(|(conn, _)| *conn).collect();
        for conn in broken {
            if let Some(end) = self.ends.get_mut(&conn) {
                end.dead = true;
            }
            let at = now + Duration::from_millis(rng.random_range(50..4000));
            self.post(at, conn, Arrival::Closed { conn });
        }
    }

    /// Ends one network partition between two nodes.
    pub fn heal(&mut self, a: Slot, b: Slot) {
        for pair in [(a, b), (b, a)] {
            match self.cuts.get_mut(&pair) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.cuts.remove(&pair)),
            }
        }
    }

    /// True if `conn` is the end of a connection that was accepted, not dialed.
    pub fn is_accepted(conn: u64) -> bool {
        conn.is_multiple_of(2)
    }

    /// Returns true if the two nodes are partitioned from each other.
    pub fn is_cut(&self, a: Slot, b: Slot) -> bool {
        self.cuts.contains_key(&(a, b))
    }

    fn same_host(&self, a: Slot, b: Slot) -> bool {
        a / self.config.host_slots == b / self.config.host_slots
    }

    fn delay(&self, rng: &mut ChaCha8Rng, port: Port, from: Slot, to: Slot) -> Duration {
        match port {
            Port::Lane | Port::HostLane => self.config.lane_delay[usize::from(self.same_host(from, to))],
            Port::Transfer => self.config.delay,
            Port::Control | Port::Requests | Port::Updates => {
                let jitter = self.config.jitter.as_nanos() as u64;
                self.config.delay + Duration::from_nanos(rng.random_range(0..=jitter))
            }
        }
    }

    fn post(&mut self, at: Duration, conn: u64, arrival: Arrival<M>) {
        let Some(end) = self.ends.get_mut(&conn) else { return };
        end.last = end.last.max(at);
        self.posts.push((end.last, end.slot, arrival));
    }

    /// Removes a connection once both of its ends are closed.
    fn forget(&mut self, conn: u64) {
        let closed = |end: &End| !end.open;
        let Some(peer) = self.ends.get(&conn).filter(|end| closed(end)).map(|end| end.peer) else { return };
        if self.ends.get(&peer).is_none_or(closed) {
            self.ends.remove(&conn);
            self.ends.remove(&peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn network(loss: f64) -> (Network<u32>, ChaCha8Rng) {
        let ms = Duration::from_millis;
        let lane_delay = [ms(1); 2];
        let bytes_s = [1e6, 4e6];
        let config =
            NetworkConfig { delay: ms(1), jitter: ms(30), host_slots: 2, lane_delay, bytes_s, loss, duplicated: loss };
        (Network::new(config), ChaCha8Rng::seed_from_u64(1))
    }

    #[test]
    fn connection_is_ordered_and_a_partition_breaks_it() {
        let (mut net, mut rng) = network(0.0);
        let zero = Duration::ZERO;
        net.dial(zero, &mut rng, 0, Some(1), Port::Control, 9);
        let opened = net.take();
        let Arrival::Connected { conn, ask: 9 } = opened[1].2 else { panic!("{opened:?}") };
        (0..100).for_each(|i| assert!(net.send(zero, zero, &mut rng, conn, 10, i).is_some()));
        let sent = net.take();
        assert!(sent.windows(2).all(|w| w[0].0 <= w[1].0), "jitter must not reorder messages");
        net.cut(zero, &mut rng, 0, 1);
        assert!(sent.iter().all(|(_, _, arrival)| !net.admits(arrival)), "messages in flight must be lost");
        let closed = net.take();
        assert_eq!(closed.len(), 2, "both ends must see the close");
        assert!(closed.iter().all(|(_, _, arrival)| net.admits(arrival)));
        net.dial(zero, &mut rng, 0, Some(1), Port::Control, 10);
        assert!(matches!(net.take()[0].2, Arrival::ConnectFailed { ask: 10 }));
        net.heal(0, 1);
        net.dial(zero, &mut rng, 0, Some(1), Port::Control, 11);
        assert!(matches!(net.take()[1].2, Arrival::Connected { ask: 11, .. }));
    }

    #[test]
    fn datagrams_are_lost_duplicated_and_reordered() {
        let (mut net, mut rng) = network(0.2);
        for i in 0..1000u32 {
            net.datagram(Duration::from_millis(u64::from(i)), &mut rng, 0, 1, i.to_le_bytes().to_vec());
        }
        let mut posts = net.take();
        assert!((700..1200).contains(&posts.len()), "{}", posts.len());
        posts.sort_by_key(|post| post.0);
        let bytes = |post: &(Duration, Slot, Arrival<u32>)| match &post.2 {
            Arrival::Datagram { bytes, .. } => u32::from_le_bytes(bytes[..].try_into().unwrap()),
            other => panic!("{other:?}"),
        };
        let order: Vec<_> = posts.iter().map(bytes).collect();
        assert!(order.windows(2).any(|w| w[0] > w[1]) && order.windows(2).any(|w| w[0] == w[1]));
    }

    #[test]
    fn lane_transfer_time_follows_bandwidth() {
        let (mut net, mut rng) = network(0.0);
        net.dial(Duration::ZERO, &mut rng, 0, Some(2), Port::Lane, 1);
        let Arrival::Connected { conn, .. } = net.take()[1].2 else { panic!() };
        net.dial(Duration::ZERO, &mut rng, 2, Some(3), Port::Lane, 2);
        let Arrival::Connected { conn: within, .. } = net.take()[1].2 else { panic!() };
        let second = Duration::from_secs(1);
        net.send(Duration::ZERO, Duration::ZERO, &mut rng, conn, 1_000_000, 1);
        net.send(Duration::ZERO, Duration::ZERO, &mut rng, conn, 1_000_000, 2);
        net.send(second * 4, second * 3, &mut rng, conn, 500_000, 3);
        let at: Vec<_> = net.take().iter().map(|post| post.0.as_millis()).collect();
        assert_eq!(at, [1001, 2001, 4001], "the third transfer overlaps the work that produced it");
        assert_eq!(net.traffic.lane_bytes, 2_500_000);
        net.send(second * 5, second * 5, &mut rng, within, 1_000_000, 4);
        net.send(second * 5, second * 5, &mut rng, within, 1_000_000, 5);
        let at: Vec<_> = net.take().iter().map(|post| post.0.as_millis()).collect();
        assert_eq!(at, [5251, 5501], "intra-host transfers use the intra-host bandwidth");
    }

    #[test]
    fn transfers_share_the_links_of_both_ends_with_each_other_and_with_lanes() {
        let (mut net, mut rng) = network(0.0);
        let zero = Duration::ZERO;
        let mut sent = |port, from, to| {
            net.dial(zero, &mut rng, from, Some(to), port, 1);
            let Some((_, _, Arrival::Connected { conn, .. })) = net.take().pop() else { panic!("no connection") };
            net.send(zero, zero, &mut rng, conn, 1_000_000, 0).map(|at| at.as_millis())
        };
        let times = [(0, 1), (0, 2), (3, 1), (1, 0)].map(|(from, to)| sent(Port::Transfer, from, to));
        assert_eq!(times, [1000, 2000, 2000, 1000].map(Some));
        assert_eq!([sent(Port::Lane, 4, 6), sent(Port::Transfer, 4, 7)], [1000, 2000].map(Some));
    }
}
