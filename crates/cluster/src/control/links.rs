//! Control-plane connections: opened on demand and closed when idle. Messages are queued until the handshake confirms
//! that the peer is the intended instance, so a message for a dead process never reaches its successor at the same
//! address.

use std::collections::BTreeMap;
use std::time::Duration;

use distkv_kv::rblock::InstanceId;

use super::config::Config;
use super::debts::Debts;
use super::row::LinkRow;

/// A connection without traffic for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Backoff before redialing an unreachable address.
const REDIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum number of messages queued per instance while connecting.
const MAX_QUEUE: usize = 1024;

#[derive(Clone, Debug)]
pub struct ControlLink {
    /// The dialed address; `None` for an incoming connection.
    pub dialed: Option<String>,
    /// The instance expected at the dialed address.
    wanted: Option<InstanceId>,
    /// The peer's id, known after its `Hello` handshake message.
    pub instance: Option<InstanceId>,
    pub opened: Duration,
    /// Time of the last received message.
    pub last_received: Duration,
    /// Time of the last message in either direction.
    used: Duration,
}

struct Dial {
    instance: InstanceId,
    /// Earliest time to retry; `None` while the dial is in progress.
    retry_at: Option<Duration>,
}

#[derive(Default)]
pub struct Links {
    links: BTreeMap<u64, ControlLink>,
    /// The connection used to send to each instance.
    by_instance: BTreeMap<InstanceId, u64>,
    dials: BTreeMap<String, Dial>,
    queues: BTreeMap<InstanceId, Vec<Vec<u8>>>,
    rtt_us: BTreeMap<InstanceId, u32>,
    /// Measured latency and bandwidth of the lanes (data connections) to creditors.
    lanes: BTreeMap<InstanceId, LinkRow>,
}

/// The outcome of routing a message to an instance.
#[derive(Debug, PartialEq, Eq)]
pub enum Route {
    /// Send the message on this connection.
    Send(u64),
    /// The message is queued; the caller must connect to the instance.
    Connect,
    /// The message is queued behind a connection attempt, or dropped because the instance is unreachable.
    Nothing,
}

/// The reason for closing a connection after its `Hello` handshake message.
pub type Rejection = &'static str;

impl Links {
    /// Open connections, by id.
    pub fn open(&self) -> &BTreeMap<u64, ControlLink> {
        &self.links
    }

    pub fn get(&self, conn: u64) -> Option<&ControlLink> {
        self.links.get(&conn)
    }

    /// Link measurements to publish in this instance's ledger row. Measurements of a lane (data connection) take
    /// precedence over heartbeat round trips.
    pub fn rows(&self) -> impl Iterator<Item = LinkRow> + '_ {
        let heartbeats = self.rtt_us.iter().filter(|(peer, _)| !self.lanes.contains_key(peer));
        let heartbeats = heartbeats.map(|(peer, rtt_us)| LinkRow { peer: *peer, rtt_us: *rtt_us, mb_s: 0 });
        self.lanes.values().copied().chain(heartbeats)
    }

    /// Records the latency and bandwidth of the fastest transport to a creditor.
    pub fn lane_measured(&mut self, row: LinkRow) {
        self.lanes.insert(row.peer, row);
    }

    /// Smoothed heartbeat round-trip time to `instance`.
    pub fn rtt_us(&self, instance: InstanceId) -> Option<u32> {
        self.rtt_us.get(&instance).copied()
    }

    /// Decides how to deliver `bytes` to `instance` at `address`, and queues them if there is no connection yet.
    pub fn route(&mut self, now: Duration, instance: InstanceId, address: Option<&str>, bytes: &[u8]) -> Route {
        if let Some(conn) = self.by_instance.get(&instance) {
            if let Some(link) = self.links.get_mut(conn) {
                link.used = now;
            }
            return Route::Send(*conn);
        }
        let queue = self.queues.entry(instance).or_default();
        let Some(address) = address.filter(|_| queue.len() < MAX_QUEUE) else { return Route::Nothing };
        let dial = self.dials.get(address);
        if dial.is_some_and(|d| d.retry_at.is_some_and(|again| again > now)) {
            return Route::Nothing;
        }
        queue.push(bytes.to_vec());
        let handshaking = self.links.values().any(|l| l.wanted == Some(instance) && l.instance.is_none());
        if handshaking || dial.is_some_and(|d| d.retry_at.is_none() && d.instance == instance) {
            return Route::Nothing;
        }
        self.dials.insert(address.to_owned(), Dial { instance, retry_at: None });
        Route::Connect
    }

    /// Registers an established outgoing connection.
    pub fn connected(&mut self, now: Duration, conn: u64, address: &str) {
        let wanted = self.dials.remove(address).map(|dial| dial.instance);
        let dialed = Some(address.to_owned());
        self.links
            .insert(conn, ControlLink { dialed, wanted, instance: None, opened: now, last_received: now, used: now });
    }

    /// Registers an incoming connection.
    pub fn accepted(&mut self, now: Duration, conn: u64) {
        let link =
            ControlLink { dialed: None, wanted: None, instance: None, opened: now, last_received: now, used: now };
        self.links.insert(conn, link);
    }

    /// Records a failed dial and drops the messages queued for that instance.
    pub fn failed(&mut self, now: Duration, address: &str) {
        if let Some(dial) = self.dials.get_mut(address) {
            dial.retry_at = Some(now + REDIAL_BACKOFF);
            self.queues.remove(&dial.instance);
        }
    }

    /// Completes the handshake and returns the queued messages, which the caller must now send.
    pub fn hello(&mut self, now: Duration, conn: u64, instance: InstanceId) -> Result<Vec<Vec<u8>>, Rejection> {
        let Some(link) = self.links.get_mut(&conn) else { return Ok(Vec::new()) };
        if let Some(wanted) = link.wanted.filter(|wanted| *wanted != instance) {
            self.queues.remove(&wanted);
            return Err("a different instance is listening at the expected address");
        }
        link.instance = Some(instance);
        link.last_received = now;
        link.used = now;
        self.by_instance.entry(instance).or_insert(conn);
        Ok(self.queues.remove(&instance).unwrap_or_default())
    }

    pub fn mark_received(&mut self, now: Duration, conn: u64) {
        if let Some(link) = self.links.get_mut(&conn) {
            link.last_received = now;
            link.used = now;
        }
    }

    /// Folds a round-trip sample into the moving average for `instance`.
    pub fn measured(&mut self, instance: InstanceId, rtt: Duration) {
        let rtt = u32::try_from(rtt.as_micros()).unwrap_or(u32::MAX).max(1);
        let smooth = self.rtt_us.entry(instance).or_insert(rtt);
        *smooth = ((u64::from(*smooth) * 7 + u64::from(rtt)) / 8).max(1) as u32;
    }

    /// Extends all timeouts by `gap`, a period in which this instance was paused.
    pub fn prolong(&mut self, gap: Duration) {
        for link in self.links.values_mut() {
            link.last_received += gap;
            link.opened += gap;
            link.used += gap;
        }
    }

    /// Removes a closed connection.
    pub fn closed(&mut self, conn: u64) {
        let Some(link) = self.links.remove(&conn) else { return };
        if let Some(wanted) = link.wanted.filter(|_| link.instance.is_none()) {
            self.queues.remove(&wanted);
        }
        let Some(instance) = link.instance.filter(|i| self.by_instance.get(i) == Some(&conn)) else { return };
        match self.links.iter().find(|(_, l)| l.instance == Some(instance)) {
            Some((other, _)) => self.by_instance.insert(instance, *other),
            None => self.by_instance.remove(&instance),
        };
    }

    /// Forgets the instances that have `ended` and returns their connections, for the caller to close.
    pub fn remove(&mut self, ended: impl Fn(InstanceId) -> bool) -> Vec<u64> {
        self.queues.retain(|instance, _| !ended(*instance));
        self.rtt_us.retain(|instance, _| !ended(*instance));
        self.lanes.retain(|creditor, _| !ended(creditor.owner()));
        self.dials.retain(|_, dial| !ended(dial.instance));
        let belongs = |link: &ControlLink| link.instance.into_iter().chain(link.wanted).any(&ended);
        let conns: Vec<_> = self.links.iter().filter(|(_, l)| belongs(l)).map(|(conn, _)| *conn).collect();
        conns.iter().for_each(|conn| self.closed(*conn));
        conns
    }

    /// Each connection with the time at which to close it: after `hello_timeout` without a `Hello`, after `lost_after`
    /// without a message if it carries heartbeats, and otherwise when it is idle.
    pub fn expiries(&self, config: &Config, debts: &Debts) -> impl Iterator<Item = (u64, Duration)> {
        self.links.iter().map(move |(&conn, link)| {
            // Instances that have dialed each other have two connections. The other may be about to carry a request.
            let carries_heartbeats = |peer| debts.owes_instance(peer) && self.by_instance.get(&peer) == Some(&conn);
            let expiry = match link.instance {
                None => link.opened + config.hello_timeout,
                Some(peer) if carries_heartbeats(peer) => link.last_received + config.lost_after,
                Some(_) => link.used + IDLE_TIMEOUT,
            };
            (conn, expiry)
        })
    }
}
