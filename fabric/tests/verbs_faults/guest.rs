//! Link faults between two Soft-RoCE devices. Runs in the VM of `scripts/softroce` (job `fabric-faults`). The control
//! channel uses the loopback interface, so the faults do not affect it.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use distkv_fabric::verbs::device::VerbsConfig;
use distkv_fabric::verbs::{Config, VerbsTransport};
use distkv_fabric::{Access, Address, Error, RemoteKey, Transport};

use super::fixture::{Verbs, assert_lost, check_reconnect, check_traffic, secret, wait_closed};
use crate::common::node::{Node, bytes, drive, join, pattern, write};

/// Environment variable that names the RDMA devices at the two ends of the link, such as `rxe0,rxe1`.
pub const DEVICES: &str = "DISTKV_TEST_VERBS_DEVICES";
/// Environment variable that passes the address and remote key to the child process.
const PEER_VAR: &str = "DISTKV_TEST_PEER";
const LEN: usize = 64 << 10;

fn node_at(end: usize) -> Verbs {
    let devices = std::env::var(DEVICES).expect("DISTKV_TEST_VERBS_DEVICES=rxe0,rxe1");
    node_on(&[devices.split(',').nth(end).expect("two devices are listed")])
}

/// Creates a node with one rail per device.
fn node_on(devices: &[&str]) -> Verbs {
    let names = devices.iter().map(|name| name.to_string()).collect();
    let ports = VerbsConfig { devices: names, max_rails: devices.len(), ..Default::default() };
    let config = Config { ports, ..Default::default() };
    let transport = VerbsTransport::bind(([127, 0, 0, 1], 0).into(), secret(), config).unwrap();
    Node { transport: Box::new(transport), seen: Vec::new() }
}

/// Runs fault injection commands from the VM's `lib.sh`, and restores the link on drop.
struct LinkFaults;

impl LinkFaults {
    fn run(&self, command: &str) {
        let done = Command::new("bash").args(["-c", &format!("source /host/lib.sh; {command}")]).status();
        assert!(done.unwrap().success(), "command failed: {command}");
    }
}

impl Drop for LinkFaults {
    fn drop(&mut self) {
        self.run("heal");
    }
}

/// Streams writes from `a` to `b` on a new connection until `done` returns true.
fn stream(a: &mut Verbs, b: &mut Verbs, mut done: impl FnMut(&Verbs, &Verbs) -> bool) {
    let to_b = a.transport.connect(&b.transport.address(), b"writer").unwrap();
    let (_dest, remote, key) = b.target(LEN);
    let (_source, local) = a.region(LEN, Access::LocalOnly);
    let mut next = 0;
    let before = b.notified().len();
    drive([a, b], |[a, b]| {
        while a.transport.pending(to_b) < 8
            && a.transport.write(to_b, write(local, LEN as u64, &key, Some(next))).is_ok()
        {
            next += 1;
        }
        done(a, b)
    });
    assert!(b.notified()[before..].iter().copied().eq(0..(b.notified().len() - before) as u32), "lost or reordered");
    a.transport.deregister(local).unwrap();
    b.transport.deregister(remote).unwrap();
}

#[test]
#[ignore = "needs the VM of scripts/softroce"]
fn cut_link_closes_the_connection_and_reconnect_succeeds() {
    let link = LinkFaults;
    let mut a = node_at(0);
    let mut b = node_at(1);
    let mut cut = None;
    stream(&mut a, &mut b, |a, b| {
        if cut.is_none() && b.notified().len() >= 20 {
            link.run("cut");
            cut = Some(Instant::now());
        }
        !a.closed().is_empty() && !b.closed().is_empty()
    });
    let took = cut.unwrap().elapsed();
    println!("lost {} ms after the cut", took.as_millis());
    // Expect seven attempts of 67 ms each; a device may take up to four times as long.
    assert!(took < Duration::from_secs(10), "{took:?}");
    // Both sides had requests in flight, at least credits. One exhausts its retries first, and the other may see the
    // disconnect before its own timeout.
    let reasons = [a.closed(), b.closed()].map(|closed| closed[0].1.clone());
    let lost = |reason: &&Error| matches!(reason, Error::Lost(why) if why.contains("retry counter exceeded"));
    assert!(reasons.iter().all(|reason| lost(&reason) || *reason == Error::PeerGone), "{reasons:?}");
    assert!(reasons.iter().any(|reason| lost(&reason)), "{reasons:?}");
    drop(link);
    check_reconnect(&mut a, &mut b);
}

#[test]
#[ignore = "needs the VM of scripts/softroce"]
fn lost_packets_are_retransmitted() {
    const ROUNDS: usize = 300;
    let link = LinkFaults;
    let mut a = node_at(0);
    let mut b = node_at(1);
    let (to_b, _) = join(&mut a, &mut b, b"a");
    let (dest, _, key) = b.target(LEN);
    let (source, local) = a.region(LEN, Access::LocalOnly);
    source.write(0, &pattern(LEN, 1)).unwrap();
    for loss in ["heal", "loss 1"] {
        link.run(loss);
        let start = Instant::now();
        a.seen = Vec::new();
        b.seen = Vec::new();
        let mut posted = 0;
        drive([&mut a, &mut b], |[a, b]| {
            while posted < ROUNDS && a.transport.pending(to_b) < 8 {
                a.transport.send(to_b, &pattern(1 + 97 * posted, posted)).unwrap();
                let len = 1 + posted as u64 * 433 % LEN as u64;
                a.transport.write(to_b, write(local, len, &key, Some(posted as u32))).unwrap();
                posted += 1;
            }
            b.notified().len() == ROUNDS && b.messages_len() == ROUNDS && a.transport.pending(to_b) == 0
        });
        println!("{loss}: {ROUNDS} messages and writes in {} ms", start.elapsed().as_millis());
        assert!(b.notified().into_iter().eq(0..ROUNDS as u32));
        assert!(b.messages().into_iter().enumerate().all(|(i, message)| message == pattern(1 + 97 * i, i)));
        assert!(bytes(&dest, 0, LEN / 2) == pattern(LEN / 2, 1));
        assert_eq!((a.closed(), b.closed()), (vec![], vec![]));
    }
    // Check that packets were really dropped.
    link.run("for net in $NET_A $NET_B; do tc -s qdisc show dev $net; done | grep 'dropped [1-9]'");
}

#[test]
#[ignore = "needs the VM of scripts/softroce"]
fn new_connections_use_a_changed_address() {
    const READDRESS: &str = r#"readdress() {
        ip addr add $2/32 dev $NET_A && ip route replace $ADDR_B dev $NET_A src $2 table 100 &&
        ip neigh replace $2 dev $NET_B lladdr "$(cat /sys/class/net/$NET_A/address)" nud permanent &&
        ip route replace $2 dev $NET_B src $ADDR_B table 100 || return
        # The rules for the original address already exist.
        { ip rule add pref 2 from $2 to $ADDR_B lookup 100; ip rule add pref 2 from $ADDR_B to $2 lookup 100; } 2>/dev/null
        ip addr del $1/32 dev $NET_A
    }"#;
    let link = LinkFaults;
    let mut a = node_at(0);
    let mut b = node_at(1);
    check_reconnect(&mut a, &mut b);
    for change in ["$ADDR_A 10.9.0.3", "10.9.0.3 $ADDR_A"] {
        link.run(&format!("{READDRESS}; readdress {change}"));
        // The kernel reports the address change asynchronously, so retry until a connection succeeds.
        let before = b.accepted().len();
        let mut tried = None;
        drive([&mut a, &mut b], |[a, b]| {
            if tried.is_none_or(|peer| a.closed().iter().any(|(closed, _)| *closed == peer)) {
                tried = a.transport.connect(&b.transport.address(), b"once more").ok();
            }
            b.accepted().len() > before
        });
        check_reconnect(&mut a, &mut b);
    }
}

#[test]
#[ignore = "needs the VM of scripts/softroce"]
fn a_device_whose_link_comes_up_late_becomes_a_rail() {
    let link = LinkFaults;
    link.run("ip link add late0 type veth peer name late1 && rdma link add late type rxe netdev late0");
    let mut node = node_on(&["rxe0", "late"]);
    assert!(node.transport.rails().eq(["rxe0:1"]));
    link.run("ip link set late1 up && ip link set late0 up && ip addr add 10.9.1.1/24 dev late0");
    drive([&mut node], |[node]| node.transport.rails().count() == 2);
    assert!(node.transport.rails().eq(["rxe0:1", "late:1"]));
    drop(node);
    link.run("rdma link delete late && ip link delete late0");
}

/// Kills and reaps the child on drop, even if the test fails.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "needs the VM of scripts/softroce"]
fn killed_peer_is_reported_as_gone() {
    let mut node = node_at(0);
    let (_dest, _, key) = node.target(LEN);
    let hex: String = key.0.iter().map(|byte| format!("{byte:02x}")).collect();
    let mut child = KillOnDrop(
        Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "verbs_faults::guest::child_process_peer", "--ignored", "--test-threads=1"])
            .env(PEER_VAR, format!("{} {hex}", node.transport.address()))
            .stdout(Stdio::null())
            .spawn()
            .unwrap(),
    );
    drive([&mut node], |[node]| node.notified().len() > 50);
    let peer = node.accepted()[0];
    child.0.kill().unwrap();
    let start = Instant::now();
    // Sleep between polls, so that the peer's death itself must end the wait.
    while node.closed().is_empty() {
        node.transport.wait(Duration::from_secs(60)).unwrap();
        node.poll();
    }
    println!("closed {} ms after the kill", start.elapsed().as_millis());
    assert!(start.elapsed() < Duration::from_secs(10));
    assert_eq!(node.closed(), [(peer, Error::PeerGone)]);
    check_reconnect(&mut node_at(1), &mut node);
}

#[test]
#[ignore = "child process that killed_peer_is_reported_as_gone starts and kills"]
fn child_process_peer() {
    let args = std::env::var(PEER_VAR).expect("another test starts this one");
    let (address, hex) = args.split_once(' ').unwrap();
    let key = (0..hex.len()).step_by(2).map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap()).collect();
    let key = RemoteKey(key);
    let mut node = node_at(1);
    let (_source, local) = node.region(LEN, Access::LocalOnly);
    let to = node.transport.connect(&Address(address.into()), b"child").unwrap();
    drive([&mut node], |[node]| {
        while node.transport.pending(to) < 8 {
            if node.transport.write(to, write(local, LEN as u64, &key, Some(1))).is_err() {
                return true;
            }
        }
        !node.closed().is_empty()
    });
}

#[test]
#[ignore = "needs the VM of scripts/softroce"]
fn queue_pair_error_closes_only_its_connection() {
    let mut a = node_at(0);
    let mut b = node_at(1);
    let (first, first_at_b) = join(&mut a, &mut b, b"first");
    let (second, second_at_b) = join(&mut a, &mut b, b"second");
    check_traffic(&mut a, &mut b, first, first_at_b);
    a.transport.break_queue_pair(first).unwrap();
    // The send fails if the error has already been detected.
    let _ = a.transport.send(first, b"into the void");
    let (at_a, at_b) = wait_closed(&mut a, &mut b, first, first_at_b);
    assert_lost(&at_a, "rxe0:1");
    assert_eq!(at_b, Error::PeerGone);
    check_traffic(&mut a, &mut b, second, second_at_b);
    check_reconnect(&mut a, &mut b);
}

#[test]
#[ignore = "needs the VM of scripts/softroce"]
fn a_stale_key_writes_nothing() {
    let mut a = node_at(0);
    let mut b = node_at(1);
    let (to_b, to_a) = join(&mut a, &mut b, b"a");
    let (dest, remote, key) = b.target(LEN);
    let (source, local) = a.region(LEN, Access::LocalOnly);
    source.write(0, &pattern(LEN, 1)).unwrap();
    a.transport.write(to_b, write(local, LEN as u64, &key, Some(1))).unwrap();
    drive([&mut a, &mut b], |[a, b]| b.notified() == [1] && a.transport.pending(to_b) == 0);
    // The writer still has the cached address and rkey after the deregistration.
    b.transport.deregister(remote).unwrap();
    dest.write(0, &[0; LEN]).unwrap();
    a.transport.write(to_b, write(local, LEN as u64, &key, Some(2))).unwrap();
    let (at_a, at_b) = wait_closed(&mut a, &mut b, to_b, to_a);
    println!("writer: {at_a}; owner: {at_b}");
    assert!(matches!(at_a, Error::Lost(_) | Error::PeerGone), "{at_a:?}");
    // rxe raises no asynchronous event for the access error, so the owner infers it from the queue pair's state.
    assert!(matches!(at_b, Error::Protocol(_)), "{at_b:?}");
    assert_eq!((a.transport.stats().protocol_errors, b.transport.stats().protocol_errors), (0, 1));
    assert_eq!((bytes(&dest, 0, LEN), b.notified()), (vec![0; LEN], vec![1]));
    check_reconnect(&mut a, &mut b);
}
