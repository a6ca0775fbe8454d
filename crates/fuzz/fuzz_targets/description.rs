//! A model's description as a peer sends it, without the compression. One that decodes can be used.
#![no_main]

use distkv_node::DescriptionParts;
use distkv_text::chat::Chat;
use distkv_text::tokenizer::Purpose;
use libfuzzer_sys::fuzz_target;
use serde_json::json;

// The tokenizer catches its library's panics. One that is not caught still ends the run.
fuzz_target!(init: drop(std::panic::take_hook()), |bytes: &[u8]| {
    let Ok(parts) = DescriptionParts::decode(bytes) else { return };
    let text = parts.build().text;
    let chat = Chat { messages: vec![json!({"role": "user", "content": "Hello, world"})], ..Chat::default() };
    if let Ok(prompt) = text.prompt(&chat, None, true, Purpose::Local) {
        drop(text.decode(&prompt.tokens, true));
    }
});
