//! Parsing arbitrary bytes as a pack header or as a file name of the disk cache never panics, and whatever parses
//! encodes to the same bytes.

#![no_main]

use distkv_engine::transfer::disk::format::{FileName, Header};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    // The fuzzer cannot guess the header's hash, so the input is also tried with a valid one appended.
    let sealed = [bytes, blake3::hash(bytes).as_bytes()].concat();
    for file in [bytes, &sealed] {
        if let Ok(header) = Header::decode(file) {
            let encoded = header.encode();
            assert!(file.starts_with(&encoded));
            assert!(encoded.len() as u64 <= header.offset(0) && header.offset(0) < header.offset(header.entries.len()));
        }
    }
    if let Ok(text) = std::str::from_utf8(bytes)
        && let Some(name) = FileName::parse(text)
    {
        assert_eq!(name.to_string(), text);
    }
});
