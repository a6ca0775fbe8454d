//! Decoding control messages and gossip datagrams never panics, and each has exactly one encoding. No
//! message from a peer makes a controller panic or lend more than it may.
#![no_main]

use std::time::Duration;

use distkv_cluster::control::controller::{Config, Controller, Input};
use distkv_cluster::control::message::{Message, Packet, Role};
use distkv_cluster::control::rmanager::{PoolSource, RManager};
use distkv_cluster::control::row::Profile;
use distkv_kv::rblock::InstanceId;
use libfuzzer_sys::fuzz_target;

/// Sends a message, after the handshake, to a controller with a host tier.
fn deliver(bytes: &[u8]) {
    let cluster = [1; 16];
    let conn = 1;
    let now = Duration::ZERO;
    let profile = Profile {
        role: Role::Lender,
        model: None,
        host: 1,
        location: Default::default(),
        rank: 0,
        layout: Default::default(),
        control: Vec::new(),
        creditor: Vec::new(),
        cache: Vec::new(),
        http: String::new(),
        peers: None,
        updates: None,
    };
    let config = Config::new(InstanceId(1), cluster, profile, ([127, 0, 0, 1], 1).into());
    let rmanager = || RManager::new(PoolSource::Bytes(4096), 0.5, Duration::from_secs(1));
    let mut controller =
        Controller::new(config, rmanager(), 1).unwrap().with_host_tier(rmanager(), Vec::new()).unwrap();
    let mut hello = Vec::new();
    Message::Hello { cluster, instance: InstanceId(2) }.encode(&mut hello);
    controller.handle(now, Input::PeerAccepted { conn });
    for bytes in [&hello, bytes, bytes] {
        controller.handle(now, Input::PeerMessage { conn, bytes });
    }
    assert!(controller.rmanagers().all(|(_, rmanager)| rmanager.lent() <= rmanager.lend_cap()));
}

fuzz_target!(|bytes: &[u8]| {
    if let Ok(message) = Message::decode(bytes) {
        let mut again = Vec::with_capacity(bytes.len());
        message.encode(&mut again);
        assert_eq!(again, bytes);
        deliver(bytes);
    }
    if let Ok(packet) = Packet::decode(bytes) {
        let mut again = Vec::with_capacity(bytes.len());
        packet.encode(&mut again);
        assert_eq!(again, bytes);
    }
});
