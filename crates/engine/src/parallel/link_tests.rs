//! Tests of the ranks' choice of a transport, and of interruptions. TCP behind a switch stands for the RDMA network;
//! the job `serve-rails` of `scripts/softroce` has real ports.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use distkv_fabric::secure::Security;
use distkv_fabric::select::Kind;
use distkv_fabric::{Access, Address, Error, Event, Memory, PeerId, RegionId, RemoteKey, Transport, Waker, Write};

use super::formation::{Assignment, Listeners, Member};
use super::links::Queue;
use super::{Ending, Group, Patience};

const LONG: Duration = Duration::from_secs(600);

/// A rank's RDMA port.
#[derive(Default)]
struct Port {
    /// It loses its connections and what is in flight, and takes no new ones.
    is_down: AtomicBool,
    connects: AtomicUsize,
    /// The number of upcoming connection attempts that fail.
    refusals: AtomicUsize,
    /// It goes down when it sends a full packet, as behind a switch with a smaller MTU.
    loses_full_packets: AtomicBool,
}

struct Flapping {
    tcp: Box<dyn Transport>,
    port: Arc<Port>,
    open: Vec<PeerId>,
}

type Fabric<T> = distkv_fabric::Result<T>;

impl Transport for Flapping {
    fn name(&self) -> &'static str {
        "verbs"
    }

    fn address(&self) -> Address {
        Address(self.tcp.address().0.replace("tcp", "verbs"))
    }

    fn connect(&mut self, address: &Address, hello: &[u8]) -> Fabric<PeerId> {
        self.port.connects.fetch_add(1, SeqCst);
        if self.port.refusals.try_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
            return Err(Error::Lost("no pair of ports has answered".into()));
        }
        self.tcp.connect(&Address(address.0.replace("verbs", "tcp")), hello).inspect(|peer| self.open.push(*peer))
    }

    fn poll(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Fabric<usize> {
        let is_down = self.port.is_down.load(SeqCst);
        let open = &mut self.open;
        let mut refused = Vec::new();
        let count = self.tcp.poll(&mut |event| match event {
            Event::Accepted { peer, .. } if is_down => refused.push(peer),
            _ if is_down => {}
            Event::Accepted { peer, .. } => (open.push(peer), sink(event)).1,
            event => sink(event),
        })?;
        for peer in self.open.drain(..if is_down { self.open.len() } else { 0 }) {
            refused.push(peer);
            sink(Event::Closed { peer, reason: Error::Lost("the port is down".into()) });
        }
        refused.into_iter().for_each(|peer| self.tcp.disconnect(peer));
        Ok(count)
    }

    fn disconnect(&mut self, peer: PeerId) {
        self.tcp.disconnect(peer);
    }

    fn send(&mut self, peer: PeerId, payload: &[u8]) -> Fabric<()> {
        self.port.is_down.fetch_or(payload.len() >= 4096 && self.port.loses_full_packets.load(SeqCst), SeqCst);
        self.tcp.send(peer, payload)
    }

    fn wait(&mut self, timeout: Duration) -> Fabric<()> {
        self.tcp.wait(timeout)
    }

    fn waker(&self) -> Waker {
        self.tcp.waker()
    }

    fn register(&mut self, memory: &Arc<Memory>, access: Access) -> Fabric<RegionId> {
        self.tcp.register(memory, access)
    }

    fn deregister(&mut self, region: RegionId) -> Fabric<()> {
        self.tcp.deregister(region)
    }

    fn remote_key(&self, region: RegionId) -> Fabric<RemoteKey> {
        self.tcp.remote_key(region)
    }

    fn write(&mut self, peer: PeerId, write: Write<'_>) -> Fabric<()> {
        self.tcp.write(peer, write)
    }

    fn pending(&self, peer: PeerId) -> usize {
        self.tcp.pending(peer)
    }
}

/// Three tensor-parallel ranks on three hosts.
fn connect(ports: &[Arc<Port>; 3], allows_tcp: bool, pause: Duration) -> Vec<Result<Group, Ending>> {
    let tcp = || Kind::Tcp.bind(([127, 0, 0, 1], 0).into(), &Security::Insecure.into()).unwrap();
    let listen = |(port, rank): (&Arc<Port>, u32)| {
        let rdma: Box<dyn Transport> = Box::new(Flapping { tcp: tcp(), port: port.clone(), open: Vec::new() });
        let links = [rdma].into_iter().chain(allows_tcp.then(tcp)).collect();
        let listeners = Listeners { links, management: (!allows_tcp).then(tcp), all_reduce: None };
        let links = listeners.link_addresses();
        let management = listeners.management.as_ref().map(|it| it.address().0);
        let member = Member { rank, tensor_size: 3, pipeline_size: 1, host_id: rank.into(), ..Member::default() };
        (listeners, Member { host: format!("n{rank}"), links, management, ..member })
    };
    let (listeners, members): (Vec<_>, Vec<_>) = ports.iter().zip(0..).map(listen).unzip();
    let start = |(index, listeners)| {
        let members = members.clone();
        let loaders = Vec::new();
        let assignment = Assignment { instance: 7, instances: 1, members, index, loaders, ..Assignment::default() };
        std::thread::spawn(move || Group::connect(listeners, assignment, Patience { silence: LONG, pause }))
    };
    Vec::from_iter(listeners.into_iter().enumerate().map(start)).into_iter().map(|it| it.join().unwrap()).collect()
}

fn connected(ports: &[Arc<Port>; 3], pause: Duration) -> Vec<Group> {
    connect(ports, true, pause).into_iter().map(Result::unwrap).collect()
}

fn until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "the condition never held");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn failure(group: &Group) -> String {
    until(|| group.watch().ending().is_some());
    group.watch().ending().unwrap().to_string()
}

#[test]
fn all_ranks_fall_back_if_one_link_fails_and_say_why_if_they_may_not() {
    let ports: [Arc<Port>; 3] = Default::default();
    let transports = |groups: &[Group]| Vec::from_iter(groups.iter().map(|group| group.transport));
    assert_eq!(transports(&connected(&ports, LONG)), ["verbs"; 3]);
    ports[2].is_down.store(true, SeqCst);
    let groups = connected(&ports, LONG);
    assert_eq!(transports(&groups), ["tcp"; 3]);
    groups[1].links.send(2, Queue::Sums, vec![5]);
    assert_eq!(groups[2].links.receive(1, Queue::Sums), Ok(vec![5]));
    for result in connect(&ports, false, LONG) {
        let error = result.err().unwrap().to_string();
        assert!(
            error.starts_with("verbs does not connect the ranks") && error.contains("from rank 2 on n2"),
            "{error}"
        );
    }
}

#[test]
fn a_link_gets_several_attempts_and_must_carry_full_packets() {
    let ports: [Arc<Port>; 3] = Default::default();
    ports[1].refusals.store(2, SeqCst);
    assert_eq!(connected(&ports, LONG)[0].transport, "verbs");
    ports[1].loses_full_packets.store(true, SeqCst);
    assert_eq!(connected(&ports, LONG)[0].transport, "tcp");
}

#[test]
fn a_step_over_a_network_that_the_links_do_not_see_gets_the_time_of_an_interruption() {
    let groups = connected(&Default::default(), Duration::from_millis(200));
    groups[0].watch().allow_for_unseen_interruptions();
    let hung =
        groups[0].watch().within(Some(Duration::from_millis(1)), "a step", || groups[0].links.receive(2, Queue::Data));
    assert!(hung.unwrap_err().to_string().contains("and 200.0ms for an interrupted network"));
}

#[test]
fn no_message_is_lost_or_repeated_when_ports_flap() {
    let ports: [Arc<Port>; 3] = Default::default();
    let groups = connected(&ports, LONG);
    let pairs = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];
    let message = |number: usize| vec![number as u8; 1 + number * 7919 % 600_000];
    for (round, port) in [0, 2, 1, 0].into_iter().enumerate() {
        let connects = || ports.iter().map(|port| port.connects.load(SeqCst)).sum::<usize>();
        let before = connects();
        let numbers = round * 20..round * 20 + 20;
        for number in numbers.clone() {
            ports[port].is_down.store(number % 20 >= 10, SeqCst);
            pairs.iter().for_each(|&(from, to)| groups[from].links.send(to, Queue::Sums, message(number)));
        }
        until(|| connects() >= before + 4);
        ports[port].is_down.store(false, SeqCst);
        for (number, (from, to)) in numbers.flat_map(|number| pairs.map(|pair| (number, pair))) {
            assert!(groups[to].links.receive(from, Queue::Sums).unwrap() == message(number), "{from} {to} {number}");
        }
    }
    assert!(groups.iter().all(|group| group.watch().ending().is_none()));
}

#[test]
fn an_interruption_suspends_the_deadline_of_a_step() {
    let ports: [Arc<Port>; 3] = Default::default();
    let limit = Some(Duration::from_millis(1));
    let groups = connected(&ports, LONG);
    ports[2].is_down.store(true, SeqCst);
    until(|| crate::updates::lock(&groups[0].watch().state.interrupted).is_some());
    groups[2].links.send(0, Queue::Data, vec![1]);
    let received = groups[0].watch().within(limit, "a step", || {
        // Each further attempt to connect takes a heartbeat, at which the deadline is checked.
        let before = ports[2].connects.load(SeqCst);
        until(|| ports[2].connects.load(SeqCst) > before + 8);
        ports[2].is_down.store(false, SeqCst);
        groups[0].links.receive(2, Queue::Data)
    });
    assert_eq!(received, Ok(vec![1]));

    let groups = connected(&ports, LONG);
    let hung = groups[0].watch().within(limit, "a step", || groups[0].links.receive(2, Queue::Data));
    assert!(hung.unwrap_err().to_string().ends_with("(--step-timeout-ms), so a rank hangs"));
}

#[test]
fn an_interruption_that_lasts_ends_the_instance() {
    let ports: [Arc<Port>; 3] = Default::default();
    let groups = connected(&ports, Duration::from_millis(300));
    ports[1].is_down.store(true, SeqCst);
    for reason in groups.iter().map(failure) {
        assert!(reason.starts_with("verbs has not connected") && reason.contains("rank 1 on n1"), "{reason}");
    }
}

#[test]
fn a_rank_that_fails_during_an_interruption_is_noticed_without_waiting_for_it() {
    let ports: [Arc<Port>; 3] = Default::default();
    let groups = connected(&ports, LONG);
    ports[2].is_down.store(true, SeqCst);
    groups[2].watch().fail("its GPU is gone");
    assert_eq!(failure(&groups[0]), "rank 2 on n2 failed: its GPU is gone");
    assert!(groups[1].links.receive(2, Queue::Sums).is_err());
}
