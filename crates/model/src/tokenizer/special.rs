//! Escaping of special tokens in user text, against prompt injection.
//!
//! A chat template writes special tokens between messages. If a message contains the string of a special token, it must
//! be encoded as plain text, or its author could start a turn of another role. So [`MARK`] is inserted before each such
//! string before rendering; the unmarked special tokens in the result come from the template.

use std::collections::{BTreeMap, HashMap};

use aho_corasick::{AhoCorasick, MatchKind};
use tokenizers::{AddedToken, Tokenizer as Inner};

use super::encoder::{Encoder, Purpose};
use super::pieces::Splitter;
use crate::error::{ModelError, Result};

/// Escapes the special token string that follows it. A Unicode noncharacter, reserved for internal use.
pub const MARK: char = '\u{fdd0}';
/// Delimits the token id in an alias: the string that replaces an unescaped special token for [`EscapingTokenizer`].
pub(super) const ALIAS_DELIMITER: char = '\u{fdd1}';

/// A vocabulary's special tokens.
pub(super) struct SpecialTokens {
    finder: AhoCorasick,
    /// Token ids in ascending order, indexed by the finder's pattern id.
    ids: Vec<u32>,
}

impl SpecialTokens {
    pub(super) fn new(inner: &Inner) -> Result<Self> {
        let tokens = special_tokens(inner);
        let finder = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(tokens.values().map(|token| &token.content))
            .map_err(|e| ModelError::Tokenizer(format!("cannot index special tokens: {e}")))?;
        Ok(Self { finder, ids: tokens.into_keys().collect() })
    }

    pub(super) fn contains(&self, id: u32) -> bool {
        self.ids.binary_search(&id).is_ok()
    }

    /// Returns true if `text` contains the string of a special token.
    pub(super) fn occurs_in(&self, text: &str) -> bool {
        self.finder.is_match(text)
    }

    /// Removes any existing escape characters from `text`, then inserts [`MARK`] before each special token string.
    pub(super) fn mark(&self, text: &str) -> String {
        let text = text.replace([MARK, ALIAS_DELIMITER], "");
        let mut out = String::with_capacity(text.len() + 8);
        let mut rest = 0;
        for found in self.finder.find_iter(&text) {
            out.push_str(&text[rest..found.start()]);
            out.push(MARK);
            rest = found.start();
        }
        out.push_str(&text[rest..]);
        out
    }

    /// Replaces unescaped special tokens with their aliases for [`EscapingTokenizer`], and removes every [`MARK`].
    pub(super) fn replace_with_aliases(&self, text: &str) -> String {
        let mut out = String::with_capacity(text.len() + 64);
        let mut rest = 0;
        for found in self.finder.find_iter(text) {
            let before = &text[rest..found.start()];
            // Drop a `MARK` that precedes no special token too: a template may have truncated a string right after it.
            out.extend(before.split(MARK));
            if before.ends_with(MARK) {
                out.push_str(&text[found.range()]);
            } else {
                out.push_str(&alias(self.ids[found.pattern().as_usize()]));
            }
            rest = found.end();
        }
        out.extend(text[rest..].split(MARK));
        out
    }
}

fn special_tokens(inner: &Inner) -> BTreeMap<u32, AddedToken> {
    inner
        .get_added_tokens_decoder()
        .into_iter()
        .filter(|(_, token)| token.special && !token.content.is_empty())
        .collect()
}

fn alias(id: u32) -> String {
    format!("{ALIAS_DELIMITER}{id}{ALIAS_DELIMITER}")
}

/// A tokenizer that encodes special token strings as plain text. Real special tokens are added under aliases, so the
/// `tokenizers` crate still splits the text around them as usual.
pub(super) struct EscapingTokenizer {
    pub(super) inner: Inner,
    pub(super) splitter: Splitter,
    /// Maps each alias's id to the model's token id.
    alias_ids: HashMap<u32, u32>,
}

impl EscapingTokenizer {
    pub(super) fn new(inner: &Inner) -> Result<Self> {
        let mut escaping = inner.clone();
        escaping.set_encode_special_tokens(true);
        let specials = special_tokens(inner);
        let aliases: Vec<AddedToken> = specials
            .iter()
            .map(|(id, token)| AddedToken {
                content: alias(*id),
                special: false,
                normalized: false,
                single_word: false,
                ..token.clone()
            })
            .collect();
        escaping.add_tokens(&aliases);
        let alias_ids = specials.keys().filter_map(|id| Some((escaping.token_to_id(&alias(*id))?, *id))).collect();
        Ok(Self { splitter: Splitter::new(&escaping)?, inner: escaping, alias_ids })
    }

    /// Encodes `text`, treating special token strings that are preceded by [`MARK`] as plain text.
    pub(super) fn encode(
        &self,
        specials: &SpecialTokens,
        encoder: &Encoder,
        text: &str,
        purpose: Purpose,
    ) -> Result<Vec<u32>> {
        let mut ids = encoder.encode(&self.inner, &self.splitter, &specials.replace_with_aliases(text), purpose)?;
        let first_alias = self.alias_ids.keys().min().copied().unwrap_or(u32::MAX);
        for id in ids.iter_mut().filter(|id| **id >= first_alias) {
            *id = self.alias_ids.get(id).copied().unwrap_or(*id);
        }
        Ok(ids)
    }
}
