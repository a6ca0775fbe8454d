//! Credit-based flow control. Receive credits return to the sender before it needs them: piggybacked on reverse traffic
//! if there is any, and in separate messages otherwise.

use distkv_fabric::verbs::wire::MAX_IMMEDIATE_NOTIFY;
use distkv_fabric::{Access, Transport};

use super::fixture::{config, devices, pair};
use crate::common::node::{drive, pattern, write};
use crate::common::rig::requests;

#[test]
fn ping_pong_needs_no_credit_messages() {
    const ROUNDS: u32 = 500;
    let _devices = devices();
    let (mut a, mut b, to_b, to_a) = pair(&config());
    let (_dest_a, _, key_of_a) = a.target(64);
    let (_dest_b, _, key_of_b) = b.target(64);
    let (_source_a, local_a) = a.region(64, Access::LocalOnly);
    let (_source_b, local_b) = b.region(64, Access::LocalOnly);
    let mut before = requests();
    // Round 0 opens the regions and is not counted.
    for round in 0..=ROUNDS {
        a.transport.write(to_b, write(local_a, 64, &key_of_b, Some(round))).unwrap();
        drive([&mut a, &mut b], |[_, b]| b.notified().len() as u32 > round);
        b.transport.write(to_a, write(local_b, 64, &key_of_a, Some(round))).unwrap();
        drive([&mut a, &mut b], |[a, _]| a.notified().len() as u32 > round);
        if round == 0 {
            before = requests();
        }
    }
    for _ in 0..ROUNDS {
        let seen = (a.messages_len(), b.messages_len());
        a.transport.send(to_b, b"a word").unwrap();
        drive([&mut a, &mut b], |[_, b]| b.messages_len() > seen.1);
        b.transport.send(to_a, &pattern(300, 1)).unwrap();
        drive([&mut a, &mut b], |[a, _]| a.messages_len() > seen.0);
    }
    let after = requests();
    assert_eq!(after.0 - before.0, u64::from(4 * ROUNDS));
    assert_eq!(after.1, before.1, "a send found no receive posted (RNR)");
    assert!(a.closed().is_empty() && b.closed().is_empty());
}

/// Floods in one direction and in both, including notification values too large for an immediate. Everything must
/// arrive in order, and no sender may find the receive queue empty.
#[test]
fn credits_return_in_time_under_a_flood() {
    const POSTS: u32 = 3000;
    let _devices = devices();
    for both in [false, true] {
        let (mut a, mut b, to_b, to_a) = pair(&config());
        let (_dest_a, _, key_of_a) = a.target(4096);
        let (_dest_b, _, key_of_b) = b.target(4096);
        let (_source_a, local_a) = a.region(4096, Access::LocalOnly);
        let (_source_b, local_b) = b.region(4096, Access::LocalOnly);
        let (_, before) = requests();
        let notify = |i: u32| if i.is_multiple_of(3) { u32::MAX - i } else { MAX_IMMEDIATE_NOTIFY + 1 - i };
        let reverse = |posts: u32| if both { posts } else { 0 };
        let mut by_a = 0;
        let mut by_b = 0;
        drive([&mut a, &mut b], |[a, b]| {
            let a_posts = (&mut by_a, &mut **a, to_b, local_a, &key_of_b, POSTS);
            let b_posts = (&mut by_b, &mut **b, to_a, local_b, &key_of_a, reverse(POSTS));
            for (done, node, to, local, key, limit) in [a_posts, b_posts] {
                // Alternate messages and writes until the send queue is full.
                while *done < 2 * limit {
                    let i = *done / 2;
                    let posted = match done.is_multiple_of(2) {
                        true => node.transport.send(to, &pattern(i as usize % 900, 1)),
                        false => node.transport.write(to, write(local, u64::from(i % 5) * 1000, key, Some(notify(i)))),
                    };
                    if posted.is_err() {
                        break;
                    }
                    *done += 1;
                }
            }
            b.notified().len() == POSTS as usize && a.notified().len() == reverse(POSTS) as usize
        });
        assert!(b.notified().into_iter().eq((0..POSTS).map(notify)));
        assert!(a.notified().into_iter().eq((0..reverse(POSTS)).map(notify)));
        assert_eq!(requests().1, before, "a send found no receive posted (RNR)");
        assert!(a.closed().is_empty() && b.closed().is_empty());
    }
}
