//! Feeds the secure bootstrap in chunks of any length: as an unauthenticated peer, which must not get past the
//! handshake, and as a cluster member, whose records authenticate but have arbitrary content.
#![no_main]

use distkv_fabric::secure::{Bootstrap, BootstrapEvent, Greeting, Kind, MAX_PLAIN, Purpose, Refused, Secret, Session};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: (u8, u8, &[u8])| {
    let (role, cut, bytes) = input;
    let secret = Secret::new([7; 32]);
    if role & 1 == 0 {
        let greeting = Greeting { incarnation: 1, hello: b"hello".to_vec() };
        for mut side in
            [Bootstrap::accept(&secret, Purpose::Tcp), Bootstrap::connect(&secret, Purpose::Tcp, greeting).unwrap()]
        {
            assert!(feed_all(&mut side, bytes, cut).is_empty(), "an unauthenticated peer was accepted");
        }
        return;
    }
    let mut side = Bootstrap::accept(&secret, Purpose::Tcp);
    let mut member = Session::connect(&secret, Purpose::Tcp).unwrap();
    side.feed(member.output()).unwrap();
    member.feed(side.output()).unwrap();
    assert!(member.is_established());
    // Split the input into records, each prefixed by a kind byte and a length byte.
    let (mut records, mut rest) = (Vec::new(), bytes);
    while let [kind, len, tail @ ..] = rest {
        let (content, after) = tail.split_at(usize::from(*len).min(tail.len()));
        rest = after;
        let kind = [Kind::Greeting, Kind::Ready, Kind::Data][usize::from(kind % 3)];
        // Length 255 stands for a record longer than one byte can express.
        let content = if *len == 255 { content.repeat(200) } else { content.to_vec() };
        let content = &content[..content.len().min(MAX_PLAIN)];
        let _ = member.seal(kind, &[content], &mut records);
    }
    let events = feed_all(&mut side, &records, cut);
    assert!(events.len() <= 2);
    if let Some(first) = events.first() {
        assert!(matches!(first, BootstrapEvent::Greeting(_)), "the greeting must come first");
    }
});

/// Feeds `bytes` to `side` until it fails, completes or runs out of input, and returns its events.
fn feed_all(side: &mut Bootstrap, bytes: &[u8], cut: u8) -> Vec<BootstrapEvent> {
    let mut all = Vec::new();
    let mut at = 0;
    while at < bytes.len() && !side.is_complete() {
        let piece = &bytes[at..bytes.len().min(at + usize::from(cut) + 1)];
        match side.feed(piece) {
            Ok((taken, event)) => {
                assert!(taken <= piece.len());
                assert!(taken > 0 || event.is_some() || all.contains(&BootstrapEvent::Ready));
                at += taken;
                if taken == 0 && event.is_none() {
                    break;
                }
                all.extend(event);
            }
            Err(refused) => {
                assert_ne!(refused, Refused::Closed, "the first error must name a cause");
                assert_eq!(side.feed(bytes), Err(Refused::Closed));
                assert!(!side.is_complete());
                break;
            }
        }
    }
    all
}
