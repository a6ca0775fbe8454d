//! The connections of the transfer protocol, called links, and the choice among a peer's addresses.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distkv_fabric::Address;
use distkv_kv::rblock::InstanceId;

use super::Config;
use super::actions::{Outbox, TransferAction};
use super::wire::{Hello, Message};
use crate::control::directory::Directory;
use distkv_codec::DecodeError;

/// How long an adapter that has failed to reach a peer is tried last.
const PENALTY: Duration = Duration::from_secs(30);
/// An outgoing link is closed after this long without use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// An offer may wait behind the offers of other nodes, so its reply gets this multiple of the timeout.
const REPLY_TIMEOUTS: u32 = 4;

/// One transport. Several with the same scheme use different NICs, and share the chunks of a transfer.
#[derive(Clone, Copy, Debug)]
pub struct Adapter {
    /// The scheme of its addresses, such as `tcp`.
    pub scheme: &'static str,
    /// It reads blocks directly from a pool in host memory if a layer of a block has at least this many bytes. That
    /// saves a copy, but takes one write per layer and block.
    pub direct_bytes: usize,
}

/// Identifies a connection. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId {
    /// An index into [`Config::adapters`].
    pub adapter: usize,
    serial: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The transport has reported the end of the connection.
    #[error("{0}")]
    Closed(String),
    /// The transport has refused a post.
    #[error("{0}")]
    Post(String),
    #[error("the peer made no progress in time")]
    TimedOut,
    #[error("the peer was declared dead")]
    Dead,
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    #[error("the peer violated the protocol: {0}")]
    Violation(&'static str),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Incoming,
    Connecting,
    Open,
}

struct TransferLink {
    peer: InstanceId,
    state: State,
    last_use: Duration,
}

/// A message that waits for a link to its peer.
struct Posted {
    peer: InstanceId,
    since: Duration,
    bytes: Vec<u8>,
    /// The id that its reply will have, if it gets one.
    reply: Option<u64>,
}

pub(super) struct Links {
    instance: InstanceId,
    adapters: Vec<Adapter>,
    directory: Directory,
    timeout: Duration,
    links: BTreeMap<LinkId, TransferLink>,
    last_serial: u64,
    /// When each adapter last failed to reach each peer.
    failures: BTreeMap<(InstanceId, usize), Duration>,
    posted: VecDeque<Posted>,
    /// For each message whose reply is due: its link and its deadline.
    replies: BTreeMap<u64, (LinkId, Duration)>,
}

impl Links {
    pub fn new(config: &Config) -> Self {
        Self {
            instance: config.instance,
            adapters: config.adapters.clone(),
            directory: config.directory.clone(),
            timeout: config.timeout,
            links: BTreeMap::new(),
            last_serial: 0,
            failures: BTreeMap::new(),
            posted: VecDeque::new(),
            replies: BTreeMap::new(),
        }
    }

    /// The links over the best adapters to `peer` that have not failed `since` a given time, each with whether it is
    /// open yet. Connects those that are missing. An empty result means that the peer cannot be reached.
    pub fn to(&mut self, now: Duration, peer: InstanceId, since: Duration, out: &mut Outbox) -> Vec<(LinkId, bool)> {
        let mut routes = self.routes(peer);
        self.failures.retain(|_, failed| now < *failed + PENALTY);
        let failed = |adapter: usize| self.failures.get(&(peer, adapter)).copied();
        routes.retain(|&(adapter, _)| failed(adapter).is_none_or(|failed| failed < since));
        routes.sort_by_key(|&(adapter, _)| failed(adapter));
        let class = |adapter: usize| (failed(adapter), self.adapters[adapter].scheme);
        let best = routes.first().map(|&(adapter, _)| class(adapter));
        routes.retain(|&(adapter, _)| Some(class(adapter)) == best);
        routes.into_iter().map(|(adapter, address)| self.connect(now, peer, adapter, address, out)).collect()
    }

    /// The peer's addresses that this node can reach, in the peer's order of preference, each with the adapter to use.
    fn routes(&self, peer: InstanceId) -> Vec<(usize, Address)> {
        let contents = self.directory.read();
        let Some(row) = contents.ledger.get(peer) else { return Vec::new() };
        let same_host = contents.ledger.get(self.instance).is_some_and(|own| own.profile.host == row.profile.host);
        // The n-th adapter of a scheme connects to the peer's n-th.
        let mut unused: Vec<usize> = (0..self.adapters.len()).collect();
        let route = |address: &String| {
            let (scheme, _) = address.split_once("://").filter(|&(scheme, _)| same_host || scheme != "shm")?;
            let at = unused.iter().position(|&adapter| self.adapters[adapter].scheme == scheme)?;
            Some((unused.remove(at), Address(address.clone())))
        };
        row.profile.cache.iter().filter_map(route).collect()
    }

    fn connect(
        &mut self,
        now: Duration,
        peer: InstanceId,
        adapter: usize,
        address: Address,
        out: &mut Outbox,
    ) -> (LinkId, bool) {
        let mut outgoing = self.links.iter().filter(|(_, link)| link.state != State::Incoming);
        if let Some((&id, link)) = outgoing.find(|(id, link)| id.adapter == adapter && link.peer == peer) {
            return (id, link.state == State::Open);
        }
        let link = self.add(adapter, TransferLink { peer, state: State::Connecting, last_use: now });
        out.actions.push_back(TransferAction::Connect {
            link,
            address,
            hello: Hello { instance: self.instance }.encode(),
        });
        (link, false)
    }

    fn add(&mut self, adapter: usize, link: TransferLink) -> LinkId {
        self.last_serial += 1;
        let id = LinkId { adapter, serial: self.last_serial };
        self.links.insert(id, link);
        id
    }

    /// A link without a valid `hello` is attributed to this node.
    pub fn add_incoming(&mut self, adapter: usize, hello: Option<Hello>) -> LinkId {
        let peer = hello.map_or(self.instance, |hello| hello.instance);
        self.add(adapter, TransferLink { peer, state: State::Incoming, last_use: Duration::ZERO })
    }

    pub fn handle_connected(&mut self, now: Duration, link: LinkId) {
        if let Some(link) = self.links.get_mut(&link).filter(|link| link.state == State::Connecting) {
            link.state = State::Open;
            link.last_use = now;
        }
    }

    /// Records a use of the link, and returns its peer unless it has closed.
    pub fn touch(&mut self, now: Duration, link: LinkId) -> Option<InstanceId> {
        let link = self.links.get_mut(&link)?;
        link.last_use = now;
        Some(link.peer)
    }

    /// Returns false if the link was closed already. An `error` is counted, and makes later transfers avoid the adapter.
    pub fn remove(&mut self, now: Duration, id: LinkId, error: Option<LinkError>, out: &mut Outbox) -> bool {
        let Some(TransferLink { peer, state, .. }) = self.links.remove(&id) else { return false };
        if let Some(error) = error {
            let transport = self.adapters.get(id.adapter).map(|adapter| adapter.scheme);
            tracing::info!(%peer, transport, reason = %error, "a connection for transfers failed");
            out.stats.failed_connections += 1;
            self.failures.extend((state != State::Incoming).then_some(((peer, id.adapter), now)));
        }
        true
    }

    /// Makes all peers unreachable, and returns the links to close.
    pub fn stop(&mut self) -> Vec<LinkId> {
        self.adapters.clear();
        self.links.keys().copied().collect()
    }

    // ---- messages that are not part of a transfer -------------------------------------

    /// Sends `message` once a link to `peer` is open. If it has a `reply`, that id is later accepted by
    /// [`handle_reply`](Self::handle_reply) or returned by [`advance`](Self::advance).
    pub fn post(&mut self, now: Duration, peer: InstanceId, message: &Message, reply: Option<u64>) {
        self.posted.push_back(Posted { peer, since: now, bytes: message.encode(), reply });
    }

    /// Returns false for a reply that is no longer awaited.
    pub fn handle_reply(&mut self, link: LinkId, id: u64) -> Result<bool, LinkError> {
        if self.links.get(&link).is_none_or(|link| link.state == State::Incoming) {
            return Err(LinkError::Violation("a reply without a request"));
        }
        Ok(self.replies.get(&id).is_some_and(|(on, _)| *on == link) && self.replies.remove(&id).is_some())
    }

    /// Sends the posted messages that have a link. Returns the ids of the replies that will not come.
    pub fn advance(&mut self, now: Duration, out: &mut Outbox) -> Vec<u64> {
        let is_lost = |(link, deadline): &(LinkId, Duration)| *deadline <= now || !self.links.contains_key(link);
        let mut lost: Vec<_> = self.replies.iter().filter(|(_, reply)| is_lost(reply)).map(|(id, _)| *id).collect();
        self.replies.retain(|id, _| !lost.contains(id));
        for message in std::mem::take(&mut self.posted) {
            // All messages to a peer take its first link, which keeps them in order.
            match self.to(now, message.peer, message.since, out).first() {
                None => lost.extend(message.reply),
                Some((_, false)) => self.posted.push_back(message),
                Some(&(link, true)) => {
                    self.touch(now, link);
                    self.replies.extend(message.reply.map(|id| (id, (link, now + self.timeout * REPLY_TIMEOUTS))));
                    out.actions.push_back(TransferAction::Send { link, bytes: message.bytes });
                }
            }
        }
        lost
    }

    // ---- timeouts ---------------------------------------------------------------------

    /// True if the link is connecting, or a posted message awaits its reply there.
    pub fn is_awaited(&self, id: LinkId) -> bool {
        self.links.get(&id).is_some_and(|link| link.state == State::Connecting)
            || self.replies.values().any(|(link, _)| *link == id)
    }

    pub fn awaits_any(&self) -> bool {
        !self.replies.is_empty() || self.links.values().any(|link| link.state == State::Connecting)
    }

    pub fn next_idle_timeout(&self) -> Option<Duration> {
        self.links.values().filter(|link| link.state == State::Open).map(|link| link.last_use + IDLE_TIMEOUT).min()
    }

    /// The outgoing links that should be closed now, each with its error unless it is merely idle.
    pub fn expire(&self, now: Duration, has_requests: impl Fn(LinkId) -> bool) -> Vec<(LinkId, Option<LinkError>)> {
        let mut expired = Vec::new();
        for (&id, link) in self.links.iter().filter(|(_, link)| link.state != State::Incoming) {
            if !self.is_awaited(id) && !has_requests(id) {
                expired.extend((link.last_use + IDLE_TIMEOUT <= now).then_some((id, None)));
            } else if self.directory.read().ledger.get(link.peer).is_none() {
                expired.push((id, Some(LinkError::Dead)));
            } else if link.state == State::Connecting && link.last_use + self.timeout <= now {
                expired.push((id, Some(LinkError::TimedOut)));
            }
        }
        expired
    }
}
