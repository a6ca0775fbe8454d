//! Sort keys that make requests with a common prompt prefix adjacent.
//!
//! A key is the sequence of running checksums of a prompt, so a common prefix of two prompts is a common prefix of their
//! keys. Unrelated prompts end up in a pseudo-random order, which keeps the rate of a run steady enough to extrapolate.

use serde_json::{Map, Value};

/// The fields that determine a prompt's KV, in the order in which they usually affect it.
const PROMPT_FIELDS: [&str; 7] = ["cache_salt", "tools", "system", "instructions", "messages", "prompt", "input"];
/// Fewest bytes between two checksums.
const MIN_STEP: usize = 32;
/// Later steps are the length so far divided by this, so that a prompt of a megabyte has a key of under a kilobyte.
const STEP_DIVISOR: usize = 64;

pub fn key(body: &Map<String, Value>) -> Vec<u8> {
    let mut builder = KeyBuilder { key: Vec::new(), checksum: crc32fast::Hasher::new(), len: 0, step_end: MIN_STEP };
    PROMPT_FIELDS.iter().filter_map(|name| body.get(*name)).for_each(|value| builder.add(value));
    builder.key
}

struct KeyBuilder {
    key: Vec<u8>,
    checksum: crc32fast::Hasher,
    len: usize,
    step_end: usize,
}

impl KeyBuilder {
    fn add(&mut self, value: &Value) {
        match value {
            Value::String(text) => self.add_bytes(text.as_bytes()),
            // A token ID, which stands for about four bytes of text.
            Value::Number(number) => self.add_bytes(&(number.as_u64().unwrap_or(0) as u32).to_le_bytes()),
            Value::Array(items) => items.iter().for_each(|item| self.add(item)),
            // The order of a message's fields does not affect the prompt.
            Value::Object(fields) => {
                let mut fields: Vec<_> = fields.iter().collect();
                fields.sort_unstable_by_key(|(name, _)| *name);
                fields.into_iter().for_each(|(_, value)| self.add(value));
            }
            Value::Null | Value::Bool(_) => {}
        }
    }

    fn add_bytes(&mut self, mut bytes: &[u8]) {
        while let Some((step, rest)) = bytes.split_at_checked(self.step_end - self.len) {
            self.checksum.update(step);
            self.key.extend_from_slice(&self.checksum.clone().finalize().to_le_bytes()[..2]);
            self.len = self.step_end;
            self.step_end += MIN_STEP.max(self.len / STEP_DIVISOR);
            bytes = rest;
        }
        self.checksum.update(bytes);
        self.len += bytes.len();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn key_of(body: Value) -> Vec<u8> {
        key(body.as_object().unwrap())
    }

    #[test]
    fn short_documents_behind_a_long_system_prompt_are_grouped() {
        let chat = |n: usize| {
            let system = format!("{} ", n % 2).repeat(10_000);
            let user = format!("document {} ", n % 3).repeat(100) + &format!("question {n} ").repeat(100);
            let user = match n % 5 {
                0 => json!({"content": user, "role": "user"}),
                _ => json!({"role": "user", "content": user}),
            };
            key_of(json!({"seed": n, "messages": [{"role": "system", "content": system}, user]}))
        };
        let mut order: Vec<usize> = (0..36).collect();
        order.sort_by_cached_key(|n| chat(*n));
        assert_eq!(order.chunk_by(|a, b| a % 2 == b % 2).count(), 2);
        assert_eq!(order.chunk_by(|a, b| a % 6 == b % 6).count(), 6);
    }

    #[test]
    fn keys_are_short_and_cover_token_ids() {
        assert!(key_of(json!({"prompt": "x".repeat(1 << 20)})).len() < 1024);
        let tokens = |last: u32| key_of(json!({"prompt": (0..15).chain([last]).collect::<Vec<_>>()}));
        assert!(tokens(1)[..2] == tokens(2)[..2] && tokens(1) != tokens(2));
    }
}
