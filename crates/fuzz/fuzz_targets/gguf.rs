//! Opening arbitrary bytes as a GGUF file returns a model or an error, and never panics.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let _ = distkv_model::gguf::check_file("fuzz.gguf", bytes);
});
