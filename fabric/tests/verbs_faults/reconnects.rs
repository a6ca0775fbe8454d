//! Connections that open and close under traffic must leak neither verbs objects nor posted receives.

use distkv_fabric::{Access, Transport};

use super::fixture::{check_traffic, config, devices, pair};
use super::raw_peer::RawPeer;
use crate::common::node::{drive, join, pattern, write};
use crate::common::rig::live_objects;

#[test]
fn repeated_reconnects_leak_no_receives_or_objects() {
    let _devices = devices();
    let before = live_objects();
    const LEN: usize = 300_000;
    let (mut a, mut b, first, first_at_b) = pair(&config());
    let (_dest, _, key) = b.target(LEN);
    let (_source, local) = a.region(LEN, Access::LocalOnly);
    a.transport.disconnect(first);
    drive([&mut a, &mut b], |[_, b]| b.closed().len() == 1);
    assert_eq!(b.closed()[0].0, first_at_b);
    for round in 0..200usize {
        let (to_b, to_a) = join(&mut a, &mut b, b"once more");
        a.seen = Vec::new();
        b.seen = Vec::new();
        for i in 0..40 {
            a.transport.send(to_b, &pattern(1 + 523 * i, i)).unwrap();
            b.transport.send(to_a, &pattern(1 + 311 * i, i)).unwrap();
            a.transport.write(to_b, write(local, (LEN * (i % 3) / 2) as u64, &key, Some(i as u32))).unwrap();
        }
        // Close the connection with traffic in flight, at a different point in each round.
        let close_after = round % 41;
        drive([&mut a, &mut b], |[_, b]| b.notified().len() >= close_after);
        match round % 4 {
            0 => a.transport.disconnect(to_b),
            1 => b.transport.disconnect(to_a),
            2 => a.transport.break_queue_pair(to_b).unwrap(),
            _ => b.transport.break_queue_pair(to_a).unwrap(),
        }
        drive([&mut a, &mut b], |[a, b]| match round % 4 {
            0 => !b.closed().is_empty(),
            1 => !a.closed().is_empty(),
            _ => !a.closed().is_empty() && !b.closed().is_empty(),
        });
        assert!(b.messages().iter().enumerate().all(|(i, m)| *m == pattern(1 + 523 * i, i)), "out of order");
        assert!(b.notified().into_iter().eq(0..b.notified().len() as u32), "out of order");
    }
    let (to_b, to_a) = join(&mut a, &mut b, b"the last");
    check_traffic(&mut a, &mut b, to_b, to_a);
    b.transport.disconnect(to_a);
    drive([&mut a, &mut b], |[a, _]| !a.closed().is_empty());
    // No receive was lost: the total is a multiple of the 40 that are posted per connection.
    let mut raw = RawPeer::join(&mut b, b"hand");
    let receives = raw.fill_every_receive();
    assert!(receives > 0 && receives.is_multiple_of(40), "{receives} receives");
    drop((raw, a, b));
    assert_eq!(live_objects(), before);
}
