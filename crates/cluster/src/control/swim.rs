//! Membership and failure detection: SWIM from the `foca` crate, driven by the caller's clock and seed.
//!
//! Every [`PROBE_PERIOD`] each member probes another, first directly and then through other members. A member that does
//! not reply becomes suspect, and is declared down unless it refutes that in time. A member that was
//! wrongly declared down learns of it and rejoins with a new incarnation.
//!
//! **An isolated member must not declare others down.** All peers look dead to it, and spreading that after the
//! partition heals would evict healthy members. A suspicion is therefore broadcast twice, the second time only when
//! this member is receiving traffic, and only a suspect that fails to refute the second is declared down. If there is
//! no traffic at all, this member drops its peers locally, without a broadcast, and later rejoins like a new member.

use core::net::SocketAddr;
use std::collections::{BTreeMap, VecDeque};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use distkv_kv::rblock::NodeId;
use foca::{
    Codec, Foca, Header, Identity, Message, NoCustomBroadcast, Notification, OwnedNotification, PeriodicParams,
    PostcardCodec, Runtime, State, Timer,
};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

/// Interval between a member's probes.
pub const PROBE_PERIOD: Duration = Duration::from_millis(200);
/// Timeout of a direct probe, after which indirect probes are sent.
pub const PROBE_RTT: Duration = Duration::from_millis(80);
/// A member that receives nothing for this long considers itself isolated. Normally several messages arrive in this
/// time.
const ISOLATION_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum size of a SWIM message before encryption.
pub const MAX_PACKET: usize = 1200;

/// The addressee of a join request to a seed address.
pub const ANY_NODE: NodeId = NodeId(0);

/// The node for which a message is meant, if it is a join request. foca accepts those by their address alone.
pub fn join_addressee(message: &[u8]) -> Option<NodeId> {
    let header: Header<Member> = PostcardCodec.decode_header(message).ok()?;
    (header.message == Message::Announce).then_some(header.dst.node)
}

const fn nonzero(n: usize) -> NonZeroUsize {
    NonZeroUsize::new(n).expect("the argument is a nonzero constant")
}

/// A member's identity in the SWIM protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// UDP address for membership and gossip.
    pub address: SocketAddr,
    /// Unique per process.
    pub node: NodeId,
    /// Incarnation number. Incremented when the member rejoins after being declared dead, and when a process learns of
    /// a predecessor at its address. The live process therefore wins an address conflict, without relying on clocks.
    pub incarnation: u32,
}

impl Identity for Member {
    type Addr = SocketAddr;

    fn renew(&self) -> Option<Self> {
        Some(Self { incarnation: self.incarnation.checked_add(1)?, ..self.clone() })
    }

    fn addr(&self) -> SocketAddr {
        self.address
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        (self.incarnation, self.node) > (adversary.incarnation, adversary.node)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Up(Member),
    /// The member died, is partitioned or has left.
    Down(Member),
    /// A member that is down is certainly dead, because another process now uses its address.
    Replaced(Member),
    /// This node has a new incarnation, because it was declared dead or because a predecessor at its address
    /// outranked it.
    Rejoined {
        me: Member,
        was_declared_dead: bool,
    },
}

/// One node's view of the membership.
pub struct Swim {
    foca: Foca<Member, PostcardCodec, ChaCha8Rng, NoCustomBroadcast>,
    /// A suspicion is rebroadcast after this time, and expires after as much again.
    half_suspicion: Duration,
    io: Io,
    up: BTreeMap<NodeId, Member>,
    suspects: BTreeMap<NodeId, Suspect>,
    /// Members dropped locally while this node was isolated.
    dropped: VecDeque<Member>,
    /// Time of the last message from any member.
    last_received: Duration,
    /// When another member first treated this process as alive.
    accepted_at: Option<Duration>,
    /// See [`Self::is_introduced`].
    is_introduced: bool,
    size: usize,
    refused: u64,
}

/// A member suspected of failure that has not refuted the suspicion within the first half of its time.
struct Suspect {
    member: Member,
    token: u8,
    /// True once the suspicion has been broadcast a second time.
    rebroadcast: bool,
    /// Time of the suspicion's second broadcast or, until then, the end of the first half of its time.
    since: Duration,
}

/// Buffers the datagrams, timers and notifications of foca (the SWIM library) until they are drained.
#[derive(Default)]
struct Io {
    now: Duration,
    datagrams: VecDeque<(SocketAddr, Vec<u8>)>,
    timers: BTreeMap<(Duration, u64), Timer<Member>>,
    timer_count: u64,
    notifications: Vec<OwnedNotification<Member>>,
}

impl Runtime<Member> for &mut Io {
    fn notify(&mut self, notification: Notification<'_, Member>) {
        self.notifications.push(notification.to_owned());
    }

    fn send_to(&mut self, to: Member, data: &[u8]) {
        self.datagrams.push_back((to.address, data.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<Member>, after: Duration) {
        self.timer_count += 1;
        self.timers.insert((self.now + after, self.timer_count), event);
    }
}

impl Swim {
    /// A suspected member has `suspicion` to prove that it is alive.
    pub fn new(me: Member, suspicion: Duration, seed: u64) -> Self {
        let half_suspicion = suspicion / 2;
        let foca = Foca::new(me, config(2, half_suspicion), ChaCha8Rng::seed_from_u64(seed), PostcardCodec);
        Self {
            foca,
            half_suspicion,
            io: Io::default(),
            up: BTreeMap::new(),
            suspects: BTreeMap::new(),
            dropped: VecDeque::new(),
            last_received: Duration::ZERO,
            accepted_at: None,
            is_introduced: false,
            size: 2,
            refused: 0,
        }
    }

    /// This node's current identity.
    pub fn me(&self) -> &Member {
        self.foca.identity()
    }

    /// Live members, excluding this node.
    pub fn up(&self) -> &BTreeMap<NodeId, Member> {
        &self.up
    }

    /// True once a member has answered a join request with its list of members. Until then, this node may know only
    /// those that have contacted it, for example because they knew an earlier process at its address.
    pub fn is_introduced(&self) -> bool {
        self.is_introduced
    }

    /// Number of messages and operations that foca (the SWIM library) rejected.
    pub fn refused(&self) -> u64 {
        self.refused
    }

    /// Sends a join request to whichever node has `address`.
    pub fn announce(&mut self, now: Duration, address: SocketAddr) {
        self.announce_to(now, Member { address, node: ANY_NODE, incarnation: 0 });
    }

    pub fn announce_to(&mut self, now: Duration, member: Member) {
        self.io.now = now;
        if member.address != self.me().address {
            let done = self.foca.announce(member, &mut self.io);
            self.count(done);
        }
    }

    /// Sends join requests to up to three of the members dropped during isolation, in rotation.
    pub fn announce_to_lost(&mut self, now: Duration) {
        let count = self.dropped.len().min(3);
        self.dropped.rotate_left(count);
        let lost: Vec<_> = self.dropped.iter().take(count).cloned().collect();
        lost.into_iter().for_each(|member| self.announce_to(now, member));
    }

    /// Records traffic from another member, which proves that this node is not isolated. Pending suspicions are
    /// rebroadcast, and the suspects get time to refute them.
    pub fn mark_received(&mut self, now: Duration) {
        self.io.now = now;
        self.last_received = now;
        let pending: Vec<_> = self.suspects.values().filter(|a| !a.rebroadcast).map(|a| a.member.clone()).collect();
        for member in pending {
            let Some(incarnation) = self.suspected(&member) else { continue };
            // foca (the SWIM library) only disseminates state changes, so increment the incarnation number.
            let suspect = foca::Member::new(member.clone(), incarnation.saturating_add(1), State::Suspect);
            let done = self.foca.apply_many(std::iter::once(suspect), true, &mut self.io);
            self.count(done);
            if let Some(suspect) = self.suspects.get_mut(&member.node) {
                suspect.rebroadcast = true;
                suspect.since = now;
            }
        }
    }

    /// Extends the isolation and suspicion timeouts by `gap`, a period in which this node was paused.
    pub fn prolong(&mut self, gap: Duration) {
        self.last_received += gap;
        self.suspects.values_mut().for_each(|suspect| suspect.since += gap);
    }

    /// Processes a decrypted SWIM message.
    pub fn receive(&mut self, now: Duration, bytes: &[u8], changes: &mut Vec<Change>) {
        self.mark_received(now);
        let acceptance = (!self.is_introduced).then(|| self.acceptance(bytes)).flatten();
        self.accepted_at = self.accepted_at.or(acceptance.as_ref().map(|_| now));
        let done = self.foca.handle_data(bytes, &mut self.io);
        self.count(done);
        // After a renewal foca announces the new identity once, and then stops its timers until it applies an update.
        // If that announcement is lost, no member ever sends one. An empty update restarts the probes.
        let done = self.foca.apply_many(std::iter::empty(), false, &mut self.io);
        self.count(done);
        let refuted = |suspect: &&Suspect| self.suspected(&suspect.member).is_none();
        let refuted: Vec<_> = self.suspects.values().filter(refuted).map(|suspect| suspect.member.node).collect();
        for node in refuted {
            self.suspects.remove(&node);
        }
        self.collect(changes);
        self.is_introduced |=
            acceptance.is_some_and(|it| it.message == Message::Feed && self.up.contains_key(&it.src.node));
    }

    /// The header of a message that shows that its sender counts this process as a live member.
    fn acceptance(&self, bytes: &[u8]) -> Option<Header<Member>> {
        let accepts = |header: &Header<Member>| header.dst == *self.me() && header.message != Message::TurnUndead;
        PostcardCodec.decode_header(bytes).ok().filter(accepts)
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now: Duration, changes: &mut Vec<Change>) {
        self.io.now = now;
        while let Some(entry) = self.io.timers.first_entry().filter(|entry| entry.key().0 <= now) {
            match entry.remove() {
                // When a refuted suspicion times out, foca 2.0.0 keeps the member up but still notifies the member that
                // it is down, so this timer is handled here instead of in foca.
                Timer::ChangeSuspectToDown { member_id, incarnation, token } => {
                    if self.suspected(&member_id) == Some(incarnation) {
                        let name = member_id.node;
                        let suspect = Suspect { member: member_id, token, rebroadcast: false, since: now };
                        self.suspects.entry(name).or_insert(suspect);
                    }
                }
                timer => {
                    let done = self.foca.handle_timer(timer, &mut self.io);
                    self.count(done);
                }
            }
        }
        while let Some(name) =
            self.suspects.values().find(|a| a.since + self.half_suspicion <= now).map(|a| a.member.node)
        {
            if let Some(suspect) = self.suspects.remove(&name) {
                self.expire_suspicion(now, suspect);
            }
        }
        self.collect(changes);
    }

    /// Handles a member suspected of failure whose time to refute the suspicion has expired.
    fn expire_suspicion(&mut self, now: Duration, suspect: Suspect) {
        let Suspect { member, token, rebroadcast, .. } = suspect;
        let Some(incarnation) = self.suspected(&member) else { return };
        if rebroadcast && now.saturating_sub(self.last_received) < ISOLATION_TIMEOUT {
            let declare_down = Timer::ChangeSuspectToDown { member_id: member, incarnation, token };
            let done = self.foca.handle_timer(declare_down, &mut self.io);
            return self.count(done);
        }
        // This node is isolated: mark the member down locally and forget it, without any broadcast.
        let down = foca::Member::new(member.clone(), incarnation, State::Down);
        let done = self.foca.apply_many(std::iter::once(down), false, &mut self.io);
        self.count(done);
        let forget = |timer: &Timer<Member>| matches!(timer, Timer::RemoveDown(of) if *of == member);
        self.io.timers.retain(|_, timer| !forget(timer));
        let done = self.foca.handle_timer(Timer::RemoveDown(member.clone()), &mut self.io);
        self.count(done);
        self.dropped.push_back(member);
    }

    /// Announces that this node is leaving the cluster.
    pub fn leave(&mut self, now: Duration) {
        self.io.now = now;
        let done = self.foca.leave_cluster(&mut self.io);
        self.count(done);
        self.io.timers.clear();
        self.io.notifications.clear();
    }

    /// Time at which [`tick`](Self::tick) is next due.
    pub fn deadline(&self) -> Option<Duration> {
        let timer = self.io.timers.keys().next().map(|(at, _)| *at);
        timer.into_iter().chain(self.suspects.values().map(|suspect| suspect.since + self.half_suspicion)).min()
    }

    /// The next SWIM message to encrypt and send.
    pub fn next_datagram(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.io.datagrams.pop_front()
    }

    /// The SWIM incarnation at which `member` is suspected, or `None` if it is not.
    fn suspected(&self, member: &Member) -> Option<u16> {
        let mut members = self.foca.iter_membership_state();
        members.find(|m| m.id() == member && m.state() == State::Suspect).map(foca::Member::incarnation)
    }

    fn count(&mut self, done: Result<(), foca::Error>) {
        // Errors only need counting: foca's state is unchanged when it rejects a message.
        self.refused += u64::from(done.is_err());
    }

    fn collect(&mut self, changes: &mut Vec<Change>) {
        for notification in self.io.notifications.drain(..) {
            match notification {
                OwnedNotification::MemberUp(member) => {
                    let before = self.dropped.iter().position(|before| before.address == member.address);
                    let before = before.and_then(|at| self.dropped.remove(at));
                    changes.extend(before.filter(|b| b.node != member.node).map(Change::Replaced));
                    self.up.insert(member.node, member.clone());
                    changes.push(Change::Up(member));
                }
                OwnedNotification::MemberDown(member) => {
                    if self.up.remove(&member.node).is_some() {
                        changes.push(Change::Down(member));
                    }
                }
                // A new process or incarnation at the same address. If the old identity was up, the new one is too, and
                // foca sends no separate notification.
                OwnedNotification::Rename(before, after) => {
                    let was_up = self.up.remove(&before.node).is_some();
                    if was_up {
                        changes.push(Change::Down(before.clone()));
                    }
                    if before.node != after.node {
                        changes.push(Change::Replaced(before));
                    }
                    if was_up {
                        self.up.insert(after.node, after.clone());
                        changes.push(Change::Up(after));
                    }
                }
                OwnedNotification::Rejoin(me) => {
                    // A member is declared down only after a suspicion, so an earlier declaration is about a predecessor.
                    let was_declared_dead = self.accepted_at.is_some_and(|at| at + self.half_suspicion <= self.io.now);
                    changes.push(Change::Rejoined { me, was_declared_dead });
                }
                // These notifications add nothing to the member count and the `Rejoin` notification.
                OwnedNotification::Active | OwnedNotification::Idle | OwnedNotification::Defunct => {}
            }
        }
        let size = (self.up.len() + 1).next_power_of_two().max(2);
        if size != self.size {
            self.size = size;
            // foca (the SWIM library) allows this reconfiguration because the probe periods do not change.
            let done = self.foca.set_config(config(size, self.half_suspicion));
            self.count(done);
        }
    }
}

/// SWIM configuration for about `size` members, with enough retransmissions for an update to reach all of them.
fn config(size: usize, half_suspicion: Duration) -> foca::Config {
    // Every member retransmits a membership update, so each member receives it about `transmissions` times, and all
    // `size`² pairs must learn of each other. With 4 instead of 6 times log10, 1 in 2000 pairs was missed at 256
    // members, which took tens of seconds to repair. The minimum is for small clusters, where a suspicion cannot be
    // refuted if every transmission of it is lost.
    let transmissions = (6.0 * ((size + 1) as f64).log10()).max(6.0);
    let every =
        |ms, members| Some(PeriodicParams { frequency: Duration::from_millis(ms), num_members: nonzero(members) });
    foca::Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_RTT,
        num_indirect_probes: nonzero(3),
        max_transmissions: NonZeroU8::new(transmissions.ceil() as u8).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: half_suspicion,
        max_packet_size: nonzero(MAX_PACKET),
        notify_down_members: true,
        periodic_announce: every(2000, 1),
        periodic_announce_to_down_members: every(2000, 2),
        periodic_gossip: every(100, 3),
        ..foca::Config::simple()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    /// Members on a zero-latency network. `dead` members neither send nor receive.
    struct World {
        members: Vec<Swim>,
        dead: Vec<bool>,
        now: Duration,
        changes: Vec<Vec<(Duration, Change)>>,
    }

    impl World {
        fn new(n: u16) -> Self {
            Self::with_suspicion(n, ms(1000))
        }

        fn with_suspicion(n: u16, suspicion: Duration) -> Self {
            let member = |i: u16| Member {
                address: SocketAddr::from(([10, 0, 0, 1], 1000 + i)),
                node: NodeId(u64::from(i) + 1),
                incarnation: 0,
            };
            let mut members: Vec<_> = (0..n).map(|i| Swim::new(member(i), suspicion, u64::from(i))).collect();
            let seed = members[0].me().address;
            members.iter_mut().for_each(|m| m.announce(Duration::ZERO, seed));
            let n = n as usize;
            Self { members, dead: vec![false; n], now: Duration::ZERO, changes: vec![Vec::new(); n] }
        }

        fn run(&mut self, time: Duration) {
            let until = self.now + time;
            while self.now < until {
                self.now += ms(5);
                let mut changes = Vec::new();
                for i in 0..self.members.len() {
                    if !self.dead[i] {
                        self.members[i].tick(self.now, &mut changes);
                        self.changes[i].extend(changes.drain(..).map(|c| (self.now, c)));
                    }
                    while let Some((to, bytes)) = self.members[i].next_datagram() {
                        let target = self.members.iter().position(|m| m.me().address == to);
                        if let Some(j) = target.filter(|&j| !self.dead[j] && !self.dead[i]) {
                            self.members[j].receive(self.now, &bytes, &mut changes);
                            self.changes[j].extend(changes.drain(..).map(|c| (self.now, c)));
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn members_join_through_one_seed_and_detect_a_death_within_two_seconds() {
        let mut world = World::new(12);
        world.run(ms(3000));
        assert!(world.members.iter().all(|m| m.up().len() == 11));
        world.dead[5] = true;
        let died = world.now;
        world.run(ms(4000));
        for (i, changes) in world.changes.iter().enumerate().filter(|(i, _)| *i != 5) {
            let found = changes.iter().find(|(_, c)| matches!(c, Change::Down(m) if m.node == NodeId(6)));
            let after = found.expect("every member detects the death").0 - died;
            assert!(after <= ms(2000), "member {i} detected the death after {after:?}");
            assert_eq!(
                changes.iter().filter(|(_, c)| matches!(c, Change::Down(_))).count(),
                1,
                "a live member was declared down"
            );
        }
    }

    /// Datagrams are lost during the outage, so it must end before the suspicion is rebroadcast.
    #[test]
    fn a_long_suspicion_tolerates_an_outage_but_not_a_death() {
        let mut world = World::with_suspicion(3, ms(10_000));
        let downs = |world: &World| world.changes[0].iter().filter(|(_, c)| matches!(c, Change::Down(_))).count();
        world.run(ms(2000));
        for (dead, time, expected) in [(true, 4000, 0), (false, 12_000, 0), (true, 12_000, 1)] {
            world.dead[2] = dead;
            world.run(ms(time));
            assert_eq!(downs(&world), expected);
        }
    }

    #[test]
    fn partitioned_member_rejoins_with_a_new_incarnation() {
        let mut world = World::new(5);
        world.run(ms(2000));
        world.dead[2] = true;
        world.run(ms(4000));
        assert!(world.members[0].up().len() == 3);
        world.dead[2] = false;
        world.run(ms(6000));
        assert!(world.members.iter().all(|m| m.up().len() == 4), "the partitioned member must rejoin");
        assert!(world.members[2].me().incarnation > 0);
        assert!(world.changes[2].iter().any(|(_, c)| matches!(c, Change::Rejoined { was_declared_dead: true, .. })));
    }

    #[test]
    fn restarted_process_replaces_its_predecessor() {
        let mut world = World::new(4);
        world.run(ms(2000));
        let old = world.members[3].me().clone();
        let seed = world.members[0].me().address;
        world.members[3] = Swim::new(Member { node: NodeId(99), ..old.clone() }, ms(1000), 9);
        let now = world.now;
        world.members[3].announce(now, seed);
        world.run(ms(3000));
        for member in &world.members[..3] {
            assert!(member.up().contains_key(&NodeId(99)) && !member.up().contains_key(&old.node));
        }
        world.members[3].leave(world.now);
        world.run(ms(1000));
        assert!(world.members[0].up().len() == 2, "a leaving member must be removed promptly");
    }

    #[test]
    fn a_restarted_process_is_introduced_only_when_it_knows_all_members() {
        let mut world = World::new(6);
        world.run(ms(2000));
        // The seed rejects the join request of a process that its predecessor outranks, instead of listing the members.
        let seed = world.members[0].me().address;
        for (node, time) in [(100, ms(2000)), (99, ms(0))] {
            let me = Member { node: NodeId(node), ..world.members[5].me().clone() };
            world.members[5] = Swim::new(me, ms(1000), node);
            world.members[5].announce(world.now, seed);
            world.run(time);
        }
        while world.members[5].up().is_empty() && world.now < ms(10_000) {
            world.run(ms(5));
        }
        assert!(world.members[5].up().len() < 5 && !world.members[5].is_introduced());
        for _ in 0..5 {
            let met = world.members[5].up().values().next().unwrap().address;
            world.members[5].announce(world.now, met);
            world.run(ms(5));
            assert!(world.members[5].up().len() == 5 || !world.members[5].is_introduced());
        }
        assert!(world.members[5].is_introduced());
    }

    #[test]
    fn malformed_messages_do_not_change_membership() {
        let mut world = World::new(3);
        world.run(ms(1000));
        let mut changes = Vec::new();
        for n in 0..200usize {
            let bytes: Vec<u8> = (0..n * 8).map(|i| (i * 37 + n * 11) as u8).collect();
            world.members[0].receive(world.now, &bytes, &mut changes);
        }
        assert!(changes.is_empty() && world.members[0].refused() > 0);
        assert_eq!(world.members[0].up().len(), 2);
    }
}
