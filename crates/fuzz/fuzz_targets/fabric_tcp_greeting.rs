//! Feeds the TCP handshake reader in chunks of any length. It never panics or consumes more than it is given, and a
//! complete greeting re-encodes to the bytes read.
#![no_main]

use distkv_fabric::tcp::handshake::{Reader, greeting};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: (u8, &[u8])| {
    let (cut, bytes) = (usize::from(input.0) + 1, input.1);
    let (mut reader, mut at) = (Reader::default(), 0);
    while at < bytes.len() {
        let piece = &bytes[at..(at + cut).min(bytes.len())];
        let Ok((taken, hello)) = reader.feed(piece) else { return };
        assert!(taken <= piece.len());
        at += taken;
        if let Some(hello) = hello {
            assert_eq!(greeting(&hello), bytes[..at]);
            return;
        }
        assert_eq!(taken, piece.len(), "an incomplete greeting consumes all input");
    }
});
