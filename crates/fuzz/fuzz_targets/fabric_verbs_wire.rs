//! Decoding the verbs wire formats (control channel, SEND and RDMA write metadata) never panics, and every decoded
//! value re-encodes to the same bytes.
#![no_main]

use distkv_fabric::verbs::wire::{Control, SendImmediate, StagedWrite, WriteImmediate};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(message) = Control::decode(bytes) {
        assert_eq!(message.encode(), bytes);
    }
    if let Ok(decoded) = StagedWrite::decode(bytes) {
        assert_eq!(decoded.encode(), bytes);
    }
    if let Some(immediate) = bytes.first_chunk().map(|word| u32::from_le_bytes(*word)) {
        assert_eq!(WriteImmediate::decode(immediate).encode(), immediate);
        if let Ok(decoded) = SendImmediate::decode(immediate) {
            assert_eq!(decoded.encode(), immediate);
        }
    }
});
