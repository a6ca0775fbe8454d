//! The transfer protocol's hello and messages: arbitrary bytes either fail to decode or re-encode to the same bytes.
#![no_main]

use distkv_engine::transfer::wire::{Hello, Message};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(hello) = Hello::decode(bytes) {
        assert_eq!(hello.encode(), bytes);
    }
    if let Ok(message) = Message::decode(bytes) {
        assert_eq!(message.encode(), bytes);
    }
});
