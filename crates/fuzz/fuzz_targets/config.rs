//! Parsing arbitrary config.json and generation_config.json returns a configuration or an error, and never panics.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    // The first NUL byte separates the two files.
    let mut parts = bytes.splitn(2, |byte| *byte == 0);
    let mut json = || serde_json::from_slice::<serde_json::Value>(parts.next()?).ok();
    let (Some(config), generation) = (json(), json()) else { return };
    let _ = distkv_model::hf::parse(&config, generation.as_ref());
    if let Some(generation) = generation {
        let _ = distkv_model::hf::parse_generation(&generation);
    }
});
