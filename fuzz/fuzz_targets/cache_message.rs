//! The cache service's hello and messages: arbitrary bytes either fail to decode or re-encode to the same bytes, and a
//! request that decodes fits in a staging buffer.
#![no_main]

use distkv::cache::wire::{CHUNK_BYTES, Hello, Message};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(hello) = Hello::decode(bytes) {
        assert_eq!(hello.encode(), bytes);
    }
    if let Ok(message) = Message::decode(bytes) {
        assert_eq!(message.encode(), bytes);
        if let Message::Get(get) = message {
            let block_bytes = get.scope.shape.block_bytes();
            let len = get.names.len() * block_bytes;
            assert!(len <= CHUNK_BYTES.max(block_bytes) && get.offset.checked_add(len as u64).is_some());
        }
    }
});
