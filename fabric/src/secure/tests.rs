//! Tests of the handshake, bootstrap and record layer, including tampering in transit.

use proptest::prelude::*;

use super::record::{HEADER, REKEY};
use super::session::MESSAGE;
use super::*;
use crate::MAX_SEND;

fn secret() -> Secret {
    Secret::new([7; 32])
}

fn greeting(incarnation: u64, hello: &[u8]) -> Greeting {
    Greeting { incarnation, hello: hello.to_vec() }
}

/// One side of a bootstrap and the messages that it has received.
struct Side {
    bootstrap: Bootstrap,
    greetings: Vec<Greeting>,
    readies: usize,
    reply: Option<Greeting>,
}

impl Side {
    fn connect(secret: &Secret, hello: &[u8]) -> Self {
        let mut bootstrap = Bootstrap::connect(secret, Purpose::Tcp, greeting(1, hello)).unwrap();
        bootstrap.ready().unwrap();
        Self { bootstrap, greetings: Vec::new(), readies: 0, reply: None }
    }

    fn accept(secret: &Secret, hello: &[u8]) -> Self {
        let bootstrap = Bootstrap::accept(secret, Purpose::Tcp);
        Self { bootstrap, greetings: Vec::new(), readies: 0, reply: Some(greeting(2, hello)) }
    }

    /// Drains the pending output.
    fn take_output(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        while !self.bootstrap.output().is_empty() {
            bytes.extend(self.bootstrap.output());
            let n = self.bootstrap.output().len();
            self.bootstrap.sent(n);
        }
        bytes
    }

    /// Feeds `bytes` in chunks of `cut` and returns the number consumed.
    fn feed(&mut self, bytes: &[u8], cut: usize) -> Result<usize, Refused> {
        let mut at = 0;
        while at < bytes.len() && !self.bootstrap.is_complete() {
            let piece = &bytes[at..bytes.len().min(at + cut)];
            let (taken, event) = self.bootstrap.feed(piece)?;
            assert!(taken == piece.len() || event.is_some() || self.bootstrap.is_complete());
            at += taken;
            match event {
                Some(BootstrapEvent::Greeting(greeting)) => {
                    self.greetings.push(greeting);
                    if let Some(reply) = self.reply.take() {
                        self.bootstrap.reply(reply)?;
                        self.bootstrap.ready()?;
                    }
                }
                Some(BootstrapEvent::Ready) => self.readies += 1,
                None => {}
            }
        }
        Ok(at)
    }
}

/// Runs the bootstrap to completion and returns the bytes sent in each direction.
fn run_bootstrap(a: &mut Side, b: &mut Side, cut: usize) -> (Vec<u8>, Vec<u8>) {
    let mut forward = Vec::new();
    let mut back = Vec::new();
    while !(a.bootstrap.is_complete() && b.bootstrap.is_complete()) {
        let sent = a.take_output();
        assert_eq!(b.feed(&sent, cut), Ok(sent.len()));
        let replied = b.take_output();
        assert_eq!(a.feed(&replied, cut), Ok(replied.len()));
        assert!(!sent.is_empty() || !replied.is_empty(), "deadlock: neither side has output");
        forward.extend(sent);
        back.extend(replied);
    }
    (forward, back)
}

/// Returns the keys of both sides of a completed bootstrap.
fn session() -> ((Sealer, Opener), (Sealer, Opener)) {
    let mut a = Side::connect(&secret(), b"a");
    let mut b = Side::accept(&secret(), b"b");
    run_bootstrap(&mut a, &mut b, usize::MAX >> 1);
    (a.bootstrap.finish().unwrap(), b.bootstrap.finish().unwrap())
}

fn decrypt(opener: &mut Opener, record: &[u8]) -> Result<Vec<u8>, Refused> {
    let mut bytes = record.to_vec();
    let opened = opener.open(&mut bytes)?.expect("the record is complete");
    assert_eq!((opened.consumed, opened.kind), (record.len(), Kind::Data));
    Ok(bytes[opened.content].to_vec())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn bootstrap_and_records_work_with_any_chunk_size(
        hello in prop::collection::vec(any::<u8>(), 0..300),
        answer in prop::collection::vec(any::<u8>(), 0..300),
        cut in 1usize..100,
        data in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..50), 0..6),
    ) {
        let (mut a, mut b) = (Side::connect(&secret(), &hello), Side::accept(&secret(), &answer));
        run_bootstrap(&mut a, &mut b, cut);
        prop_assert_eq!((&a.greetings, &b.greetings), (&vec![greeting(2, &answer)], &vec![greeting(1, &hello)]));
        prop_assert_eq!((a.readies, b.readies), (1, 1));
        let (mut a, mut b) = (a.bootstrap.finish().unwrap(), b.bootstrap.finish().unwrap());
        let mut stream = Vec::new();
        for part in &data {
            let half = part.len() / 2;
            a.0.seal(Kind::Data, &[&part[..half], &part[half..]], &mut stream).unwrap();
        }
        // A record is decrypted only once it is complete.
        let (mut window, mut got) = (Vec::new(), Vec::new());
        for piece in stream.chunks(cut) {
            window.extend(piece);
            while let Some(opened) = b.1.open(&mut window).unwrap() {
                got.push(window[opened.content].to_vec());
                window.drain(..opened.consumed);
            }
        }
        prop_assert_eq!((got, window), (data, Vec::new()));
    }

    #[test]
    fn garbage_handshake_is_rejected(bytes in prop::collection::vec(any::<u8>(), 60..200), proper: bool) {
        for mut side in [Side::accept(&secret(), b""), Side::connect(&secret(), b"")] {
            let mut bytes = bytes.clone();
            if proper {
                bytes[..12].copy_from_slice(&Side::connect(&secret(), b"").take_output()[..12]);
            }
            let refused = side.feed(&bytes, 7).unwrap_err();
            prop_assert_eq!(refused == Refused::Key, proper);
            prop_assert_eq!(side.bootstrap.feed(&bytes).unwrap_err(), Refused::Closed);
        }
    }

    #[test]
    fn garbage_records_are_rejected(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut opener = Opener::new([1; 32]).unwrap();
        if let Some(opened) = opener.open(&mut bytes.clone()).unwrap_or(None) {
            panic!("{opened:?}");
        }
    }
}

#[test]
fn hello_up_to_the_size_limit_arrives() {
    for len in [MAX_PLAIN - 12, MAX_PLAIN - 11, MAX_SEND] {
        let hello: Vec<u8> = (0..len).map(|i| (i / 255) as u8).collect();
        let mut a = Side::connect(&secret(), &hello);
        let mut b = Side::accept(&secret(), b"");
        run_bootstrap(&mut a, &mut b, 5000);
        assert_eq!(b.greetings, [greeting(1, &hello)]);
    }
    assert!(Bootstrap::connect(&secret(), Purpose::Tcp, greeting(1, &vec![0; MAX_SEND + 1])).is_err());
}

#[test]
fn any_flipped_bit_is_rejected() {
    let mut a = Side::connect(&secret(), b"hello");
    let mut b = Side::accept(&secret(), b"answer");
    let (forward, back) = run_bootstrap(&mut a, &mut b, usize::MAX >> 1);
    let initiator_bytes = forward.len();
    let replied = back.len();
    // Flip a bit in each byte of the initiator's handshake message and records; the next loop covers the responder.
    for at in 0..initiator_bytes {
        let bit = 1 << (at % 8);
        let mut a = Side::connect(&secret(), b"hello");
        let mut b = Side::accept(&secret(), b"answer");
        let mut first = a.take_output();
        if at < MESSAGE {
            first[at] ^= bit;
            assert!(b.feed(&first, 9).is_err(), "byte {at} of the first message");
            assert_eq!(b.take_output(), b"", "an unauthenticated peer must get no reply");
        } else {
            b.feed(&first, 9).unwrap();
            a.feed(&b.take_output(), 9).unwrap();
            let mut records = a.take_output();
            records[at - MESSAGE] ^= bit;
            // Pad the input: the flip may increase the length field, which would leave the record incomplete.
            let refused = b.feed(&[&records[..], &[0; MAX_PLAIN + OVERHEAD]].concat(), 4096);
            assert_eq!(refused, Err(Refused::Tampered), "byte {at} from the initiator");
            assert_eq!(b.bootstrap.feed(b"x"), Err(Refused::Closed));
        }
        assert!(!b.bootstrap.is_complete());
    }
    for at in 0..replied {
        let mut a = Side::connect(&secret(), b"hello");
        let mut b = Side::accept(&secret(), b"answer");
        b.feed(&a.take_output(), 9).unwrap();
        let mut second = b.take_output();
        if at < MESSAGE {
            second[at] ^= 1 << (at % 8);
            assert!(a.feed(&second, 9).is_err(), "byte {at} of the second message");
            assert_eq!(a.take_output(), b"", "an unauthenticated peer must get no reply");
        } else {
            a.feed(&second, 9).unwrap();
            b.feed(&a.take_output(), 9).unwrap();
            let mut records = b.take_output();
            records[at - MESSAGE] ^= 1 << (at % 8);
            let refused = a.feed(&[&records[..], &[0; MAX_PLAIN + OVERHEAD]].concat(), 4096);
            assert_eq!(refused, Err(Refused::Tampered), "byte {at} from the responder");
        }
        assert!(!a.bootstrap.is_complete());
    }
}

#[test]
fn replayed_handshake_gets_one_reply_and_is_rejected() {
    let mut a = Side::connect(&secret(), b"hello");
    let mut b = Side::accept(&secret(), b"answer");
    let (recorded, _) = run_bootstrap(&mut a, &mut b, 99);
    let mut again = Side::accept(&secret(), b"answer");
    assert_eq!(again.feed(&recorded[..MESSAGE], 99), Ok(MESSAGE));
    assert_eq!(again.take_output().len(), MESSAGE);
    assert_eq!(again.feed(&recorded[MESSAGE..], 99), Err(Refused::Tampered));
    assert_eq!((again.greetings.len(), again.take_output().len()), (0, 0));
    // The initiator rejects an echo of its own message, and a reply from another handshake.
    let mut echoed = Side::connect(&secret(), b"hello");
    let sent = echoed.take_output();
    assert_eq!(echoed.feed(&sent, 99), Err(Refused::Key));
    let mut a = Side::connect(&secret(), b"hello");
    let mut b = Side::accept(&secret(), b"answer");
    b.feed(&a.take_output(), 99).unwrap();
    let other = b.take_output();
    let mut fooled = Side::connect(&secret(), b"hello");
    fooled.take_output();
    assert_eq!(fooled.feed(&other, 99), Err(Refused::Key));
}

#[test]
fn wrong_key_is_rejected_without_a_reply() {
    let mut a = Side::connect(&Secret::new([8; 32]), b"hello");
    let mut b = Side::accept(&secret(), b"answer");
    assert_eq!(b.feed(&a.take_output(), 99), Err(Refused::Key));
    assert_eq!((b.take_output().len(), b.greetings.len()), (0, 0));
}

#[test]
fn simultaneous_connections_have_independent_keys() {
    let mut a = Side::connect(&secret(), b"a");
    let mut b = Side::accept(&secret(), b"b");
    let mut c = Side::connect(&secret(), b"b");
    let mut d = Side::accept(&secret(), b"a");
    let from_a = a.take_output();
    let from_c = c.take_output();
    d.feed(&from_c, 99).unwrap();
    b.feed(&from_a, 99).unwrap();
    run_bootstrap(&mut a, &mut b, 99);
    run_bootstrap(&mut c, &mut d, 99);
    let mut ab = a.bootstrap.finish().unwrap();
    let mut cd = d.bootstrap.finish().unwrap();
    let mut record = Vec::new();
    ab.0.seal(Kind::Data, &[b"mine"], &mut record).unwrap();
    assert_eq!(decrypt(&mut cd.1, &record), Err(Refused::Tampered));
    // Two initiators on one stream cannot complete a handshake.
    let mut a = Side::connect(&secret(), b"a");
    let mut b = Side::connect(&secret(), b"b");
    assert_eq!(a.feed(&b.take_output(), 99), Err(Refused::Key));
}

#[test]
fn preface_mismatch_is_detected_early() {
    let first = Side::connect(&secret(), b"").take_output();
    let refused = |bytes: &[u8]| Side::accept(&secret(), b"").feed(bytes, 1).unwrap_err();
    assert_eq!(refused(b"G"), Refused::Foreign);
    assert_eq!(refused(b"\x16\x03\x01"), Refused::Foreign);
    assert_eq!(refused(&crate::tcp::handshake::greeting(b"plain")), Refused::Insecure);
    for (at, to, why) in [(8, 2, Refused::Version), (9, 1, Refused::Version), (10, 9, Refused::Foreign)] {
        let mut bytes = first.clone();
        bytes[at] = to;
        assert_eq!(refused(&bytes[..=at]), why);
    }
    let verbs = Session::connect(&secret(), Purpose::Verbs).unwrap();
    assert_eq!(refused(&verbs.output()[..12]), Refused::Purpose);
    // The purpose byte is part of the Noise prologue, so changing it in transit fails authentication.
    let mut tampered = verbs.output().to_vec();
    tampered[11] = Purpose::Tcp as u8;
    assert_eq!(refused(&tampered), Refused::Key);
}

#[test]
fn dropped_duplicated_or_reordered_record_ends_the_session() {
    let orders: [&[usize]; 4] = [&[1], &[0, 0], &[0, 2], &[0, 1, 0]];
    for order in orders {
        let ((mut sealer, _), (_, mut opener)) = session();
        let records: Vec<Vec<u8>> = (0..3u8)
            .map(|i| {
                let mut record = Vec::new();
                sealer.seal(Kind::Data, &[&[i]], &mut record).unwrap();
                record
            })
            .collect();
        let (last, valid) = order.split_last().unwrap();
        for at in valid {
            assert_eq!(decrypt(&mut opener, &records[*at]), Ok(vec![*at as u8]));
        }
        assert_eq!(decrypt(&mut opener, &records[*last]), Err(Refused::Tampered), "{order:?}");
        assert_eq!(decrypt(&mut opener, &records[valid.len()]), Err(Refused::Closed), "{order:?}");
    }
    // A record from the opposite direction is rejected.
    let ((mut sealer, mut opener), _) = session();
    let mut record = Vec::new();
    sealer.seal(Kind::Data, &[b"x"], &mut record).unwrap();
    assert_eq!(decrypt(&mut opener, &record), Err(Refused::Tampered));
}

#[test]
fn rekeying_stays_in_sync_and_nonce_exhaustion_fails() {
    let mut sealer = Sealer::with_rekey([3; 32], 4).unwrap();
    let mut opener = Opener::with_rekey([3; 32], 4).unwrap();
    let mut never = Opener::new([3; 32]).unwrap();
    for i in 0..40u8 {
        let mut record = Vec::new();
        sealer.seal(Kind::Data, &[&[i; 100]], &mut record).unwrap();
        assert_eq!(decrypt(&mut opener, &record).unwrap(), [i; 100]);
        if i <= 4 {
            assert_eq!(decrypt(&mut never, &record).is_ok(), i < 4, "the key must change after four records");
        }
    }
    const { assert!(REKEY.is_power_of_two()) };
    let mut sealer = Sealer::new([3; 32]).unwrap();
    sealer.skip_to(u64::MAX);
    let mut record = Vec::new();
    assert_eq!(sealer.seal(Kind::Data, &[b"x"], &mut record), Err(Refused::Exhausted));
    assert_eq!(record, b"", "a failed seal must leave no output");
}

#[test]
fn record_length_limits_are_enforced() {
    let mut sealer = Sealer::new([3; 32]).unwrap();
    let mut opener = Opener::new([3; 32]).unwrap();
    let mut out = Vec::new();
    assert!(sealer.seal(Kind::Data, &[&vec![0; MAX_PLAIN + 1]], &mut out).is_err());
    assert!(sealer.seal(Kind::Data, &[], &mut out).is_err());
    assert!(sealer.seal(Kind::Ready, &[b"x"], &mut out).is_err());
    assert_eq!(out, b"");
    sealer.seal(Kind::Data, &[&vec![5; MAX_PLAIN]], &mut out).unwrap();
    assert_eq!(out.len(), MAX_PLAIN + OVERHEAD);
    assert_eq!(opener.length(&out[..HEADER - 1]), Ok(None));
    assert_eq!(opener.length(&out), Ok(Some(out.len())));
    assert_eq!(opener.open(&mut out.clone()[..MAX_PLAIN]), Ok(None), "an incomplete record is not an error");
    assert_eq!(decrypt(&mut opener, &out).unwrap(), vec![5; MAX_PLAIN]);
}

#[test]
fn authenticated_peer_violating_the_protocol_is_rejected() {
    let head = |len: u32| [&9u64.to_le_bytes()[..], &len.to_le_bytes()].concat();
    let whole = [head(2), b"hi".to_vec()].concat();
    type Records<'a> = &'a [(Kind, Vec<u8>)];
    let cases: [(Records, &str); 7] = [
        (&[(Kind::Ready, vec![])], "ready record arrived before the greeting"),
        (&[(Kind::Data, vec![1])], "data record arrived before the ready record"),
        (&[(Kind::Greeting, whole.clone()), (Kind::Data, vec![1])], "data record arrived before the ready record"),
        (&[(Kind::Greeting, whole.clone()), (Kind::Greeting, whole.clone())], "the greeting arrived twice"),
        (&[(Kind::Greeting, vec![1; 11])], "greeting header is truncated"),
        (&[(Kind::Greeting, [head(1), b"hi".to_vec()].concat())], "greeting is longer than its declared length"),
        (&[(Kind::Greeting, head(MAX_SEND as u32 + 1))], "hello exceeds the size limit"),
    ];
    for (records, why) in cases {
        let mut member = Session::connect(&secret(), Purpose::Tcp).unwrap();
        let mut side = Side::accept(&secret(), b"answer");
        side.feed(member.output(), 99).unwrap();
        member.feed(&side.take_output()).unwrap();
        let mut bytes = Vec::new();
        for (kind, content) in records {
            member.seal(*kind, &[content], &mut bytes).unwrap();
        }
        assert_eq!(side.feed(&bytes, 99), Err(Refused::Protocol(why)));
    }
    let mut early = Bootstrap::accept(&secret(), Purpose::Tcp);
    assert!(early.reply(greeting(1, b"")).is_err(), "a reply requires the peer's greeting");
    assert!(early.finish().is_none());
}

#[test]
fn secret_is_redacted_in_debug_output() {
    assert_eq!(format!("{:?}", Security::Sealed(secret())), "Sealed(Secret(..))");
}
