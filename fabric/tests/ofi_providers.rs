//! The ofi transport over the mock libfabric in `fake_ofi.c`, which behaves like the providers for EFA and Slingshot.
//!
//! Needs a C compiler and libfabric-dev (`scripts/setup --test`).

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use distkv_fabric::ofi::sys::Lib;
use distkv_fabric::ofi::{Config, OfiTransport, Slingshot};
use distkv_fabric::secure::Secret;
use distkv_fabric::{Access, Error, PeerId, WriteGuard};

use crate::common::node::{Node, Seen, bytes, drive, join, pattern, write};

/// The symbol versions under which libfabric exports its functions.
const SYMBOL_VERSIONS: &str = "FABRIC_1.0 { fi_strerror; fi_version; }; FABRIC_1.1 { fi_fabric; }; \
                               FABRIC_1.3 { fi_getinfo; fi_freeinfo; fi_dupinfo; };";

/// One copy of the mock library, with its own endpoints and log.
struct Fake {
    lib: &'static Lib,
    folder: tempfile::TempDir,
}

impl Fake {
    fn efa() -> Self {
        Self::compile("efa", (1, 22), false)
    }

    fn compile(provider: &str, (major, minor): (u32, u32), isolated: bool) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let [library, versions, log] = ["libfake.so", "versions", "log"].map(|name| folder.path().join(name));
        fs::write(&versions, SYMBOL_VERSIONS).unwrap();
        let compiled = Command::new(std::env::var("CC").unwrap_or_else(|_| "cc".into()))
            .args(["-shared", "-fPIC", "-Wl,-Bsymbolic", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake_ofi.c")])
            .arg(format!("-Wl,--version-script={}", versions.display()))
            .args([format!("-DPROVIDER={provider:?}"), format!("-DRELEASE=FI_VERSION({major}, {minor})")])
            .args([format!("-DLOG={log:?}"), format!("-DISOLATED={}", u8::from(isolated))])
            .arg("-o")
            .arg(&library)
            .output()
            .expect("no C compiler: run scripts/setup --test");
        let stderr = String::from_utf8_lossy(&compiled.stderr);
        assert!(compiled.status.success(), "libfabric-dev is needed: run scripts/setup --test\n{stderr}");
        Self { lib: Box::leak(Box::new(Lib::open(library.to_str().unwrap()).unwrap())), folder }
    }

    fn node(&self) -> Node {
        self.node_with(Slingshot::default())
    }

    fn node_with(&self, slingshot: Slingshot) -> Node {
        let config = Config { slingshot, ..Config::default() };
        let transport = OfiTransport::with_library(self.lib, ([127, 0, 0, 1], 0).into(), Secret::new([1; 32]), config);
        Node { transport: Box::new(transport.unwrap()), seen: Vec::new() }
    }

    /// The values that the library has logged for `call`.
    fn calls(&self, call: &str) -> Vec<usize> {
        let log = fs::read_to_string(self.folder.path().join("log")).unwrap();
        log.lines().filter_map(|line| line.strip_prefix(call)?.trim().parse().ok()).collect()
    }
}

/// Connects two nodes, and forgets their earlier events.
fn connect(a: &mut Node, b: &mut Node) -> (PeerId, PeerId) {
    a.seen.clear();
    b.seen.clear();
    join(a, b, b"hello")
}

/// Checks that a connection carries a message in each direction.
fn exchange(a: &mut Node, b: &mut Node, (to_b, to_a): (PeerId, PeerId)) {
    a.seen.clear();
    b.seen.clear();
    a.transport.send(to_b, b"ping").unwrap();
    b.transport.send(to_a, b"pong").unwrap();
    drive([&mut *a, &mut *b], |[a, b]| !a.seen.is_empty() && !b.seen.is_empty());
    assert_eq!(a.seen, [Seen::Message(to_b, b"pong".to_vec())]);
    assert_eq!(b.seen, [Seen::Message(to_a, b"ping".to_vec())]);
}

/// Makes a send from `a` to `b` fail, and waits until both have closed that connection.
fn fail_a_send(a: &mut Node, b: &mut Node, (to_b, to_a): (PeerId, PeerId)) {
    a.transport.send(to_b, b"<send fails>").unwrap();
    let has_closed = |node: &Node, peer| node.closed().iter().any(|(closed, _)| *closed == peer);
    drive([a, b], |[a, b]| has_closed(a, to_b) && has_closed(b, to_a));
}

#[test]
fn efa_error_about_a_dead_peer_spares_the_node_and_its_connections() {
    let fake = Fake::efa();
    let mut a = fake.node();
    let mut b = fake.node();
    let ids = connect(&mut a, &mut b);
    a.transport.send(ids.0, b"<handshake with a dead peer fails>").unwrap();
    drive([&mut a, &mut b], |[_, b]| b.messages_len() == 1 && fake.calls("read_event").len() == 1);
    exchange(&mut a, &mut b, ids);
}

#[test]
fn efa_error_that_may_have_lost_a_message_closes_every_connection_of_the_endpoint() {
    let fake = Fake::efa();
    let mut a = fake.node();
    let mut b = fake.node();
    let mut c = fake.node();
    connect(&mut c, &mut b);
    let (to_b, _) = connect(&mut a, &mut b);
    a.transport.send(to_b, b"<receiver drops this>").unwrap();
    drive([&mut a, &mut b, &mut c], |nodes| nodes.each_ref().map(|node| node.closed().len()) == [1, 2, 1]);
    for (_, reason) in b.closed() {
        assert!(matches!(&reason, Error::Lost(cause) if cause.contains("No buffer space")), "{reason}");
    }
    let ids = connect(&mut a, &mut b);
    exchange(&mut a, &mut b, ids);
}

#[test]
fn efa_reconnects_after_a_failed_send_whichever_side_connects() {
    for sender_connects in [true, false] {
        let fake = Fake::efa();
        let mut a = fake.node();
        let mut b = fake.node();
        for _ in 0..3 {
            let ids = connect(&mut a, &mut b);
            exchange(&mut a, &mut b, ids);
            if sender_connects {
                fail_a_send(&mut a, &mut b, ids);
            } else {
                fail_a_send(&mut b, &mut a, (ids.1, ids.0));
            }
        }
        assert_eq!((fake.calls("open_endpoint").len(), fake.calls("close_endpoint").len()), (4, 2));
    }
}

#[test]
fn efa_reconnects_after_sends_have_failed_in_both_directions() {
    let fake = Fake::efa();
    let mut a = fake.node();
    let mut b = fake.node();
    let ids = connect(&mut a, &mut b);
    b.transport.send(ids.1, b"<send fails>").unwrap();
    fail_a_send(&mut a, &mut b, ids);
    let ids = connect(&mut a, &mut b);
    assert_eq!(b.seen, [Seen::Accepted(ids.1, b"hello".to_vec())]);
    exchange(&mut a, &mut b, ids);
}

#[test]
fn efa_failed_send_closes_the_other_connections_to_that_peer() {
    let fake = Fake::efa();
    let mut a = fake.node();
    let mut b = fake.node();
    connect(&mut b, &mut a);
    let ids = connect(&mut a, &mut b);
    fail_a_send(&mut a, &mut b, ids);
    assert_eq!(a.closed().len(), 2);
}

#[test]
fn efa_failed_send_spares_the_connections_to_other_peers() {
    let fake = Fake::efa();
    let mut a = fake.node();
    let mut b = fake.node();
    let mut c = fake.node();
    let ids = connect(&mut a, &mut b);
    fail_a_send(&mut a, &mut b, ids);
    let with_c = connect(&mut a, &mut c);
    assert_eq!(fake.calls("open_endpoint").len(), 3, "a peer that does not come back costs no endpoint");

    let with_b = connect(&mut a, &mut b);
    exchange(&mut a, &mut b, with_b);
    exchange(&mut a, &mut c, with_c);
    assert_eq!(fake.calls("close_endpoint"), []);

    a.transport.disconnect(with_c.0);
    drive([&mut a, &mut c], |_| fake.calls("close_endpoint") == [0]);
    exchange(&mut a, &mut b, with_b);
}

#[test]
fn efa_repeated_report_of_a_failed_send_is_not_blamed_on_another_connection() {
    let fake = Fake::efa();
    let mut a = fake.node();
    let mut b = fake.node();
    let mut c = fake.node();
    let (to_b, _) = connect(&mut a, &mut b);
    let with_c = connect(&mut a, &mut c);
    a.transport.send(to_b, &b"<send fails>".repeat(2000)).unwrap();
    drive([&mut a], |[a]| a.closed().len() == 1);
    exchange(&mut a, &mut c, with_c);
}

#[test]
fn efa_messages_need_no_round_trip() {
    const LEN: usize = 1 << 20;
    let fake = Fake::efa();
    let mut a = fake.node();
    let mut b = fake.node();
    let (to_b, _) = connect(&mut a, &mut b);
    let (source, local) = a.region(LEN, Access::LocalOnly);
    let (target, _, key) = b.target(LEN);
    source.write(0, &pattern(LEN, 1)).unwrap();
    a.transport.write(to_b, write(local, LEN as u64, &key, Some(1))).unwrap();
    drive([&mut a, &mut b], |[_, b]| b.notified() == [1]);
    assert!(bytes(&target, 0, LEN) == pattern(LEN, 1));
    assert_eq!(fake.calls("round_trip"), []);
    assert_eq!(fake.calls("send").into_iter().max(), Some(64 << 10));
}

#[test]
fn registered_bytes_do_not_depend_on_the_size_of_a_guarded_region() {
    struct Anyone;
    impl WriteGuard for Anyone {
        fn may_write(&self, _: &[u8], _: u64, _: u64) -> bool {
            true
        }
    }
    let registered = [4 << 10, 64 << 20].map(|len| {
        let fake = Fake::efa();
        let mut a = fake.node();
        let mut b = fake.node();
        let (to_b, _) = connect(&mut a, &mut b);
        let (_, local) = a.region(64, Access::LocalOnly);
        let (_, pool) = b.region(len, Access::Guarded(Arc::new(Anyone)));
        a.transport.write(to_b, write(local, 64, &b.transport.remote_key(pool).unwrap(), Some(1))).unwrap();
        drive([&mut a, &mut b], |[_, b]| b.notified() == [1]);
        fake.calls("register").iter().sum::<usize>()
    });
    assert!(registered[0] > 0 && registered[0] == registered[1], "{registered:?}");
}

/// The number of times that this thread has blocked. Yielding and being preempted do not count.
fn sleeps() -> u64 {
    let status = fs::read_to_string("/proc/thread-self/status").unwrap();
    status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")).unwrap().trim().parse().unwrap()
}

#[test]
fn idle_thread_sleeps_with_every_release_of_cxi() {
    for (release, has_descriptor) in [((1, 22), false), ((2, 0), false), ((2, 1), true)] {
        let fake = Fake::compile("cxi", release, false);
        let mut node = fake.node();
        let before = sleeps();
        let has_slept = (0..20_000).any(|_| {
            node.poll();
            node.transport.wait(Duration::from_millis(1)).unwrap();
            sleeps() > before + 100
        });
        assert!(has_slept, "the thread spins with libfabric {release:?}");
        assert_eq!(!fake.calls("arm_descriptor").is_empty(), has_descriptor, "{release:?}");
    }
}

/// The environment of a Slurm job step with these VNIs on these adapters.
fn step(vnis: &str, devices: &str) -> Slingshot {
    Slingshot::from_variables(|name| match name {
        "SLINGSHOT_VNIS" => Some(vnis.into()),
        "SLINGSHOT_DEVICES" => Some(devices.into()),
        "SLINGSHOT_SVC_IDS" => Some("5,5".into()),
        _ => None,
    })
}

/// Sends a message between two isolated cxi endpoints, and returns the reason for which the connection closes.
fn close_reason(local: Slingshot, remote: Slingshot) -> Error {
    let fake = Fake::compile("cxi", (1, 22), true);
    let mut a = fake.node_with(local);
    let mut b = fake.node_with(remote);
    let to_b = a.transport.connect(&b.transport.address(), b"hello").unwrap();
    a.transport.send(to_b, b"ping").unwrap();
    drive([&mut a, &mut b], |[a, _]| !a.closed().is_empty());
    a.closed().remove(0).1
}

#[test]
fn cxi_nodes_with_different_vnis_refuse_each_other_with_a_remedy() {
    for (local, remote, remedy) in [("1025", "1026", "with one srun"), ("1025,77", "1026,77", "SLINGSHOT_VNIS=77")] {
        let reason = close_reason(step(local, "cxi0,cxi1"), step(remote, "cxi0,cxi1"));
        let Error::Unreachable(_, cause) = &reason else { panic!("{reason}") };
        assert!(["VNI 1025", "VNI 1026", remedy].iter().all(|part| cause.contains(part)), "{cause}");
    }
}

#[test]
fn cxi_send_to_an_unknown_vni_fails_with_a_remedy() {
    // The provider ignores the variables for an adapter that they do not list.
    for remote in [Slingshot::default(), step("1026", "cxi1,cxi2")] {
        let reason = close_reason(step("1025", "cxi0,cxi1"), remote);
        let Error::Lost(cause) = &reason else { panic!("{reason}") };
        assert!(cause.contains("VNI") && cause.contains("with one srun"), "{cause}");
    }
}

#[test]
fn only_the_first_vni_of_cxi_must_match() {
    for (provider, remote) in [("cxi", "1025,78"), ("efa", "1026")] {
        let fake = Fake::compile(provider, (1, 22), false);
        let [mut a, mut b] = ["1025,77", remote].map(|vnis| fake.node_with(step(vnis, "cxi0,cxi1")));
        let ids = connect(&mut a, &mut b);
        exchange(&mut a, &mut b, ids);
    }
}
