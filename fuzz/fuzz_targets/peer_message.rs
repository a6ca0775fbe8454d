//! Decrypted messages between ingress and runner: arbitrary bytes either fail to decode, or decode to a forwarded
//! request or a reply frame that re-encodes to the same bytes.
#![no_main]

use distkv_server::ingress::Keys;
use distkv_server::ingress::wire::{ForwardedRequest, Frame};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let mut again = Vec::new();
    if let Ok(request) = ForwardedRequest::decode(bytes) {
        request.encode(&mut again);
        assert_eq!(again, bytes);
    }
    again.clear();
    if let Ok(frame) = Frame::decode(bytes) {
        frame.encode(&mut again);
        assert_eq!(again, bytes);
    }
    // On the wire, bytes that were not sealed with the key must never be accepted.
    let keys = Keys::new([0; 32]);
    assert!(keys.open_request(bytes).is_none());
    assert!(!matches!(keys.reply_codec(&[0; 16]).decode(&mut bytes.to_vec()), Ok(Some(_))));
});
