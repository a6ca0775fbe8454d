//! Constructors and assertions for verbs transports over the software HCA.

use std::sync::MutexGuard;

use distkv_fabric::secure::Secret;
use distkv_fabric::verbs::device::VerbsConfig;
use distkv_fabric::verbs::{Config, VerbsTransport};
use distkv_fabric::{Access, Error, PeerId, Transport};

use crate::common::node::{Node, bytes, drive, join, pattern, write};
use crate::common::rig;

pub type Verbs = Node<VerbsTransport>;

/// Exclusive use of the software HCA for one test. Dropping it clears the injected faults.
pub struct Devices {
    _lock: MutexGuard<'static, ()>,
}

pub fn devices() -> Devices {
    Devices { _lock: rig::lock_hca() }
}

impl Drop for Devices {
    fn drop(&mut self) {
        for device in 0..2 {
            rig::knob("software_hca_cut", (device, 0));
            rig::knob("software_hca_port", (device, 1));
            rig::knob("software_hca_silent", (device, 0));
            rig::knob("software_hca_full", (device, 0));
            rig::knob("software_hca_rail", (device, 0));
            rig::knob("software_hca_lid", (device, 0));
            rig::knob("software_hca_gid", (device, 0));
            rig::knob("software_hca_pkey", (device, 0xffff));
        }
    }
}

pub fn secret() -> Secret {
    Secret::new([7; 32])
}

/// One rail (device port) on soft0, with an ACK timeout that exhausts the retries after 29 ms.
pub fn config() -> Config {
    let ports = VerbsConfig { devices: vec!["soft0".into()], timeout: 10, ..Default::default() };
    Config { ports, ..Default::default() }
}

/// One rail on each of soft0 and soft1.
pub fn two_rails() -> Config {
    let mut config = config();
    config.ports.devices = vec!["soft0".into(), "soft1".into()];
    config.ports.max_rails = 2;
    config
}

pub fn node_with_secret(secret: Secret, config: Config) -> Verbs {
    let transport = VerbsTransport::with_library(rig::lib(), ([127, 0, 0, 1], 0).into(), secret, config).unwrap();
    Node { transport: Box::new(transport), seen: Vec::new() }
}

pub fn node(config: Config) -> Verbs {
    node_with_secret(secret(), config)
}

/// Returns two connected nodes `a` and `b`, then `a`'s peer ID for `b` and `b`'s peer ID for `a`.
pub fn pair(config: &Config) -> (Verbs, Verbs, PeerId, PeerId) {
    let mut a = node(config.clone());
    let mut b = node(config.clone());
    let (to_b, to_a) = join(&mut a, &mut b, b"a");
    (a, b, to_b, to_a)
}

/// Checks that a message and a write with a notification arrive in both directions.
pub fn check_traffic(a: &mut Verbs, b: &mut Verbs, to_b: PeerId, to_a: PeerId) {
    check_one_way(a, b, to_b);
    check_one_way(b, a, to_a);
}

fn check_one_way(from: &mut Verbs, to: &mut Verbs, peer: PeerId) {
    const LEN: usize = 100_000;
    let (dest, remote, key) = to.target(LEN);
    let (source, local) = from.region(LEN, Access::LocalOnly);
    source.write(0, &pattern(LEN, 3)).unwrap();
    let messages = to.messages_len();
    let notified = to.notified().len();
    from.transport.send(peer, b"a word").unwrap();
    from.transport.write(peer, write(local, LEN as u64, &key, Some(77))).unwrap();
    drive([from, to], |[_, to]| to.notified().len() > notified);
    assert_eq!((to.messages_len(), to.notified().last()), (messages + 1, Some(&77)));
    assert!(bytes(&dest, 0, LEN) == pattern(LEN, 3));
    drive([from, to], |[from, _]| from.transport.pending(peer) == 0);
    from.transport.deregister(local).unwrap();
    to.transport.deregister(remote).unwrap();
}

/// Opens a new connection between the nodes and checks that it carries traffic.
pub fn check_reconnect(a: &mut Verbs, b: &mut Verbs) -> (PeerId, PeerId) {
    let (to_b, to_a) = join(a, b, b"again");
    check_traffic(a, b, to_b, to_a);
    (to_b, to_a)
}

/// Polls until both sides have reported the connection closed, exactly once each, and returns their reasons.
pub fn wait_closed(a: &mut Verbs, b: &mut Verbs, to_b: PeerId, to_a: PeerId) -> (Error, Error) {
    let reasons = |node: &Verbs, peer| -> Vec<Error> {
        node.closed().into_iter().filter(|(p, _)| *p == peer).map(|(_, reason)| reason).collect()
    };
    drive([a, b], |[a, b]| !reasons(a, to_b).is_empty() && !reasons(b, to_a).is_empty());
    for _ in 0..200 {
        a.poll();
        b.poll();
    }
    assert_eq!((reasons(a, to_b).len(), reasons(b, to_a).len()), (1, 1));
    assert_eq!(a.transport.send(to_b, b""), Err(Error::UnknownPeer(to_b)));
    assert_eq!(b.transport.send(to_a, b""), Err(Error::UnknownPeer(to_a)));
    (reasons(a, to_b).remove(0), reasons(b, to_a).remove(0))
}

/// Asserts that `reason` is `Error::Lost` with a message that contains `expected`.
#[track_caller]
pub fn assert_lost(reason: &Error, expected: &str) {
    assert!(matches!(reason, Error::Lost(why) if why.contains(expected)), "expected Lost({expected}), got {reason:?}");
}
