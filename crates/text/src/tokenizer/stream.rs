//! Incremental detokenization.

use crate::tokenizer::Tokenizer;
use distkv_error::model::Result;

/// Decodes tokens one at a time. The outputs concatenate to the text of all tokens and never split a character. The
/// cost per token does not depend on the length of the stream.
pub struct DecodeStream {
    tokenizer: Tokenizer,
    skip_special: bool,
    /// Bytes of an incomplete UTF-8 character: at most 3 between calls.
    pending: Vec<u8>,
}

impl DecodeStream {
    pub(super) fn new(tokenizer: Tokenizer, skip_special: bool) -> Self {
        Self { tokenizer, skip_special, pending: Vec::new() }
    }

    /// Adds a token, and returns new text if it completes at least one character.
    pub fn push(&mut self, id: u32) -> Result<Option<String>> {
        self.tokenizer.append_bytes(id, self.skip_special, &mut self.pending);
        let text = take_text(&mut self.pending, false);
        Ok((!text.is_empty()).then_some(text))
    }

    /// Ends the stream. Returns U+FFFD if a character is incomplete, otherwise an empty string.
    pub fn finish(mut self) -> String {
        take_text(&mut self.pending, true)
    }
}

/// Drains `bytes` into a string, replacing invalid UTF-8 with U+FFFD. An incomplete trailing character stays in `bytes`
/// unless `end` is set.
fn take_text(bytes: &mut Vec<u8>, end: bool) -> String {
    let mut text = String::with_capacity(bytes.len());
    let mut kept = 0;
    let mut chunks = bytes.utf8_chunks().peekable();
    while let Some(chunk) = chunks.next() {
        text.push_str(chunk.valid());
        let invalid = chunk.invalid();
        let is_incomplete = || std::str::from_utf8(invalid).is_err_and(|e| e.error_len().is_none());
        // Only the last chunk can end in an incomplete character.
        if !invalid.is_empty() && !end && chunks.peek().is_none() && is_incomplete() {
            kept = invalid.len();
        } else if !invalid.is_empty() {
            text.push(char::REPLACEMENT_CHARACTER);
        }
    }
    let taken = bytes.len() - kept;
    bytes.drain(..taken);
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn split_text_decodes_to_the_original(text in ".*", cuts in prop::collection::vec(0usize..64, 0..8)) {
            let (mut pending, mut joined) = (Vec::new(), String::new());
            let mut rest = text.as_bytes();
            for cut in cuts {
                let (head, tail) = rest.split_at(cut.min(rest.len()));
                pending.extend_from_slice(head);
                joined.push_str(&take_text(&mut pending, false));
                prop_assert!(pending.len() < 4);
                rest = tail;
            }
            pending.extend_from_slice(rest);
            joined.push_str(&take_text(&mut pending, true));
            prop_assert_eq!(joined, text);
        }

        #[test]
        fn split_bytes_match_lossy_decoding(bytes in prop::collection::vec(any::<u8>(), 0..64), cut in 0usize..64) {
            let (head, tail) = bytes.split_at(cut.min(bytes.len()));
            let mut pending = head.to_vec();
            let mut joined = take_text(&mut pending, false);
            pending.extend_from_slice(tail);
            joined.push_str(&take_text(&mut pending, true));
            prop_assert_eq!(joined, String::from_utf8_lossy(&bytes));
        }
    }
}
