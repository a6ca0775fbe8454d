//! Lane messages between debtor and creditor: arbitrary bytes either fail to decode or re-encode to the same bytes.
#![no_main]

use distkv_cluster::lane::hello::LaneHello;
use distkv_cluster::lane::wire::{LaneMessage, SlotHeader};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    if let Ok(hello) = LaneHello::decode(bytes) {
        assert_eq!(hello.encode(), bytes);
    }
    if let Ok(message) = LaneMessage::decode(bytes) {
        assert_eq!(message.encode(), bytes);
    }
    if let Some(header) = bytes.first_chunk() {
        let _ = SlotHeader::decode(header);
    }
});
