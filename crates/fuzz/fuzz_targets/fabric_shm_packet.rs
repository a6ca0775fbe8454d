//! Packets on the Unix socket of a shared-memory link: decoding never panics and round-trips.
#![no_main]

use distkv_fabric::shm::socket::{decode, encode};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(packet) = decode(bytes) {
        assert_eq!(encode(&packet), bytes);
    }
});
