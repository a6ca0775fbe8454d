//! Ledger replication by push gossip and anti-entropy.
//!
//! Each round, *hot* (recently updated) ledger rows are pushed to [`PUSH_PEERS`] random members; a row stays hot for
//! [`PUSH_ROUNDS`] rounds. One digest page (the row version stamps of a range of nodes) also goes to a random
//! member, which replies with its newer rows and, if it is missing updates, with its own stamps. Pushes reach most
//! members within O(log N) rounds; digests reach the rest, including members that were partitioned.

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::time::Duration;

use distkv_kv::rblock::NodeId;
use rand::{Rng, RngExt};

use super::ledger::Ledger;
use super::message::{Digest, Packet};
use super::row::{Row, Stamp};
use super::swim::Member;

/// Interval between gossip rounds.
pub const ROUND: Duration = Duration::from_millis(100);
/// Number of members to which recently updated ledger rows are pushed per gossip round.
const PUSH_PEERS: usize = 2;
/// Number of gossip rounds for which an updated ledger row keeps being pushed (stays "hot").
const PUSH_ROUNDS: u8 = 2;
/// Maximum number of row version stamps per page of the ledger digest, so that a page fits in one datagram.
pub const MAX_STAMPS: usize = 64;
/// Byte budget for the ledger rows in one datagram.
pub const MAX_ROW_BYTES: usize = 1180;
/// Maximum number of datagrams of updated ledger rows per gossip round and peer.
const MAX_PUSH: usize = 4;

#[derive(Default)]
pub struct Gossip {
    ledger: Ledger,
    /// For each recently updated ledger row: the remaining push rounds, and the value of `learned` at its update.
    hot: BTreeMap<NodeId, (u8, u64)>,
    /// Number of ledger row updates merged so far.
    learned: u64,
    /// Node id at which the next page of the anti-entropy digest starts.
    page: u64,
    next: Duration,
}

impl Gossip {
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    pub fn ledger_mut(&mut self) -> &mut Ledger {
        &mut self.ledger
    }

    /// Time of the next gossip round.
    pub fn deadline(&self) -> Duration {
        self.next
    }

    /// Merges a local or received ledger row. Returns true if the row was newer than the stored copy; the row is then
    /// pushed to peers in the next gossip rounds.
    pub fn learn(&mut self, row: Row) -> bool {
        let node = row.node();
        let updated = self.ledger.merge(row);
        if updated {
            self.learned += 1;
            self.hot.insert(node, (PUSH_ROUNDS, self.learned));
        }
        updated
    }

    pub fn forget(&mut self, node: NodeId) {
        self.ledger.remove(node);
        self.hot.remove(&node);
    }

    /// Runs a gossip round if one is due. Returns the packets to send.
    pub fn round<R: Rng>(
        &mut self,
        now: Duration,
        up: &BTreeMap<NodeId, Member>,
        rng: &mut R,
    ) -> Vec<(SocketAddr, Packet)> {
        if now < self.next {
            return Vec::new();
        }
        self.next = now + ROUND;
        if up.is_empty() {
            return Vec::new();
        }
        // Push the newest ledger rows first: if not all fit in a gossip round, as at cluster startup, the older rows
        // have probably already spread through other members.
        let mut order: Vec<NodeId> = self.hot.keys().copied().collect();
        order.sort_by_key(|node| std::cmp::Reverse(self.hot.get(node).map(|(_, learned)| *learned)));
        let hot = order.iter().filter_map(|node| self.ledger.node(*node));
        let hot: Vec<&Row> = hot.map(|row| self.ledger.as_published(row)).collect();
        let batches = batches(hot, MAX_PUSH);
        let pushed: usize = batches.iter().map(Vec::len).sum();
        let mut packets = Vec::new();
        for _ in 0..PUSH_PEERS.min(up.len()) {
            let peer = random_member(up, rng);
            packets.extend(batches.iter().map(|rows| (peer.address, Packet::Rows(rows.clone()))));
        }
        // Ledger rows that did not fit in this round's datagrams keep their remaining push rounds.
        for node in &order[..pushed.min(order.len())] {
            match self.hot.get_mut(node) {
                Some((rounds, _)) if *rounds > 1 => *rounds -= 1,
                _ => drop(self.hot.remove(node)),
            }
        }
        let (digest, next) = self.page(NodeId(self.page), None);
        self.page = next.map_or(0, |node| node.0);
        packets.push((random_member(up, rng).address, Packet::Digest(digest)));
        packets
    }

    /// Replies to a peer's digest (its ledger row versions) with the rows that are newer locally. If the peer has newer
    /// rows, also replies with the local digest, unless the peer's digest is itself a reply.
    pub fn compare(&self, digest: &Digest) -> Vec<Packet> {
        let peer_stamps: BTreeMap<NodeId, Stamp> = digest.stamps.iter().copied().collect();
        let mine = || self.ledger.range(digest.from, digest.until).map(|row| self.ledger.as_published(row));
        let newer: Vec<&Row> =
            mine().filter(|row| peer_stamps.get(&row.node()).is_none_or(|stamp| *stamp < row.stamp)).collect();
        let mut replies: Vec<_> = batches(newer, usize::MAX).into_iter().map(Packet::Rows).collect();
        let known: BTreeMap<NodeId, Stamp> = mine().map(|row| (row.node(), row.stamp)).collect();
        let lacking = peer_stamps.iter().any(|(node, stamp)| known.get(node).is_none_or(|mine| mine < stamp));
        if lacking && !digest.is_reply {
            let (mut page, _) = self.page(digest.from, digest.until);
            page.is_reply = true;
            replies.push(Packet::Digest(page));
        }
        replies
    }

    /// Lists the ledger row versions of node ids `from..until`. Also returns the first id of the next page, if any.
    fn page(&self, from: NodeId, until: Option<NodeId>) -> (Digest, Option<NodeId>) {
        let mut rows = self.ledger.range(from, until);
        let stamps: Vec<_> = rows.by_ref().take(MAX_STAMPS).map(|row| (row.node(), row.stamp)).collect();
        let next = rows.next().map(|row| row.node());
        (Digest { from, until: next.or(until), stamps, is_reply: false }, next)
    }
}

/// Packs ledger rows into at most `max_batches` groups that each fit in one datagram.
fn batches(rows: Vec<&Row>, max_batches: usize) -> Vec<Vec<Row>> {
    let mut groups: Vec<Vec<Row>> = Vec::new();
    let mut remaining = 0;
    for row in rows {
        let bytes = row.encoded_len();
        if bytes > remaining || groups.is_empty() {
            if groups.len() == max_batches {
                break;
            }
            groups.push(Vec::new());
            remaining = MAX_ROW_BYTES;
        }
        remaining = remaining.saturating_sub(bytes);
        if let Some(group) = groups.last_mut() {
            group.push(row.clone());
        }
    }
    groups
}

fn random_member<'a, R: Rng>(up: &'a BTreeMap<NodeId, Member>, rng: &mut R) -> &'a Member {
    let n = rng.random_range(0..up.len());
    up.values().nth(n).expect("the random index is less than the number of members")
}

/// Interval between updates of a node's own ledger row in a cluster of `members`. The interval grows with the
/// cluster, so that gossip traffic per node stays at tens of kilobytes per second and fits in the gossip rounds.
pub fn publish_interval(members: usize) -> Duration {
    Duration::from_millis(15 * members as u64).clamp(Duration::from_millis(100), Duration::from_secs(15))
}
