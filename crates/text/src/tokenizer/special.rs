//! Escaping of special tokens in user text, against prompt injection.
//!
//! A chat template writes special tokens between messages. If a message contains the string of a special token, it must
//! be encoded as plain text, or its author could start a turn of another role. So [`MARK`] is inserted before each such
//! string before rendering; the unmarked special tokens in the result come from the template.
//!
//! Some tokenizers do not flag their role tokens as special, such as DeepSeek's `<｜User｜>`. Those are found in the text
//! that the template writes between messages, and are escaped too.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Bound;

use aho_corasick::{AhoCorasick, Match, MatchKind, PatternID};
use serde_json::Value;
use tokenizers::Tokenizer as Inner;
use tokenizers::vocab::AddedToken;

use super::definition::{self, Definition};
use super::encoder::{Encoder, Pipeline, Purpose};
use distkv_error::model::{ModelError, Result};

/// Escapes the special token string that follows it. A Unicode noncharacter, reserved for internal use.
pub const MARK: char = '\u{fdd0}';
/// Delimits the token id in an alias: the string that replaces an unescaped special token for [`EscapingTokenizer`].
pub(super) const ALIAS_DELIMITER: char = '\u{fdd1}';

/// Parts of the names of tags that a template may write next to a message, but that messages contain too.
const CONTENT_TAGS: [&str; 3] = ["think", "tool_call", "tool_response"];

/// The tokens that can be escaped: a vocabulary's special tokens, and its other added tokens that look like tags.
pub(super) struct SpecialTokens {
    finder: AhoCorasick,
    /// Token ids in ascending order, indexed by the finder's pattern id.
    ids: Vec<u32>,
    /// Whether the tokenizer flags each of `ids` as special.
    is_special: Vec<bool>,
    by_text: BTreeMap<String, PatternID>,
    longest: usize,
}

/// Escapes the special tokens, and the role tokens of one chat template.
pub struct Escaper<'a> {
    tokens: &'a SpecialTokens,
    role_tokens: Vec<PatternID>,
}

impl Escaper<'_> {
    /// Returns true if `text` has anything to escape.
    pub fn applies_to(&self, text: &str) -> bool {
        self.starts(text).next().is_some()
    }

    /// Removes any existing escape characters from `text`, then inserts [`MARK`] before each token to escape.
    pub fn mark(&self, text: &str) -> String {
        let text = text.replace([MARK, ALIAS_DELIMITER], "");
        let mut out = String::with_capacity(text.len() + 8);
        let mut rest = 0;
        for start in self.starts(&text) {
            out.push_str(&text[rest..start]);
            out.push(MARK);
            rest = start;
        }
        out.push_str(&text[rest..]);
        out
    }

    fn starts(&self, text: &str) -> impl Iterator<Item = usize> {
        let found = self.tokens.finder.find_iter(text).filter(|found| self.escapes(found.pattern()));
        let whole = Vec::from_iter(found.map(|found| found.range()));
        // A template may trim a message, and put the next one right after it, which could complete a token.
        let end = text.trim_end().len();
        let from = whole.last().map_or(0, |last| last.end).max(end.saturating_sub(self.tokens.longest));
        let cut_off = (from..end).filter(move |at| text.get(*at..end).is_some_and(|rest| self.begins_token(rest)));
        whole.into_iter().map(|range| range.start).chain(cut_off)
    }

    fn escapes(&self, token: PatternID) -> bool {
        self.tokens.is_special[token.as_usize()] || self.role_tokens.contains(&token)
    }

    fn begins_token(&self, text: &str) -> bool {
        let later = self.tokens.by_text.range::<str, _>((Bound::Excluded(text), Bound::Unbounded));
        // A mark in a word, such as the name of a role, would mislead the template.
        text.starts_with(['<', '['])
            && later.take_while(|(token, _)| token.starts_with(text)).any(|(_, token)| self.escapes(*token))
    }
}

impl SpecialTokens {
    pub(super) fn new(inner: &Inner) -> Result<Self> {
        let tokens = escapable_tokens(inner);
        let finder = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(tokens.values().map(|token| &token.content))
            .map_err(|e| ModelError::Tokenizer(format!("cannot index special tokens: {e}")))?;
        let texts = tokens.values().map(|token| token.content.clone());
        let by_text = BTreeMap::from_iter(texts.zip((0..).map(PatternID::must)));
        let longest = finder.max_pattern_len();
        let (ids, is_special) = tokens.into_iter().map(|(id, token)| (id, token.special)).unzip();
        Ok(Self { finder, ids, is_special, by_text, longest })
    }

    /// Returns true if the tokenizer flags `id` as special.
    pub(super) fn contains(&self, id: u32) -> bool {
        self.ids.binary_search(&id).is_ok_and(|index| self.is_special[index])
    }

    fn is_special(&self, found: &Match) -> bool {
        self.is_special[found.pattern().as_usize()]
    }

    /// `separators` are the texts that a chat template writes between messages. The token at the start of one ends a
    /// turn, and those after its last special token begin the next. Any others are part of a default system prompt.
    pub(super) fn escaper(&self, separators: &[String]) -> Escaper<'_> {
        let mut role_tokens = Vec::new();
        for separator in separators.iter().map(|separator| separator.trim_start()) {
            let found = Vec::from_iter(self.finder.find_iter(separator));
            let closing = found.first().filter(|first| first.start() == 0);
            let opening = found.iter().rev().take_while(|found| !self.is_special(found));
            let is_role = |found: &&Match| {
                let name = separator[found.range()].to_ascii_lowercase();
                !CONTENT_TAGS.iter().any(|tag| name.contains(tag))
            };
            role_tokens.extend(opening.chain(closing).filter(is_role).map(Match::pattern));
        }
        role_tokens.sort_unstable();
        role_tokens.dedup();
        Escaper { tokens: self, role_tokens }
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

fn escapable_tokens(inner: &Inner) -> BTreeMap<u32, AddedToken> {
    let is_tag = |text: &str| text.starts_with(['<', '[']) && text.ends_with(['>', ']']);
    let tokens = inner.get_added_vocabulary().get_added_tokens_decoder();
    tokens.filter(|(_, token)| token.special && !token.content.is_empty() || is_tag(&token.content)).collect()
}

fn alias(id: u32) -> String {
    format!("{ALIAS_DELIMITER}{id}{ALIAS_DELIMITER}")
}

/// Flags the `specials` of a definition as special, and adds their aliases.
fn add_aliases(fields: &mut Value, specials: &BTreeMap<u32, AddedToken>) {
    // New tokens are numbered from the size of the vocabulary on, so that must have no holes.
    let ids: HashSet<u64> = definition::vocabulary(fields).map(|(_, id)| id).collect();
    for hole in (0..ids.iter().copied().max().unwrap_or(0)).filter(|id| !ids.contains(id)) {
        fields["model"]["vocab"][format!("{MARK}{hole}")] = hole.into();
    }
    let Value::Array(added) = &mut fields["added_tokens"] else { return };
    let contents: HashSet<&str> = specials.values().map(|token| token.content.as_str()).collect();
    for token in added.iter_mut().filter(|token| token["content"].as_str().is_some_and(|it| contents.contains(it))) {
        token["special"] = true.into();
    }
    added.extend(specials.iter().map(|(id, token)| {
        let mut entry = definition::added_token(&alias(*id), false);
        entry["lstrip"] = token.lstrip.into();
        entry["rstrip"] = token.rstrip.into();
        entry
    }));
}

/// A tokenizer that encodes special token strings as plain text. Real special tokens are added under aliases, so the
/// `tokenizers` crate still splits the text around them as usual.
pub(super) struct EscapingTokenizer {
    pub(super) pipeline: Pipeline,
    /// Maps each alias's id to the model's token id.
    alias_ids: HashMap<u32, u32>,
}

impl EscapingTokenizer {
    /// `json` is the definition of `inner`.
    pub(super) fn new(json: &str, inner: &Inner) -> Result<Self> {
        let specials = escapable_tokens(inner);
        let pipeline = Definition::parse(json.as_bytes(), |fields| add_aliases(fields, &specials))
            .and_then(|definition| Pipeline::new(&definition, true))
            .map_err(|error| ModelError::Tokenizer(error.to_string()))?;
        let alias_ids =
            specials.keys().filter_map(|id| Some((pipeline.inner.token_to_id(&alias(*id))?, *id))).collect();
        Ok(Self { pipeline, alias_ids })
    }

    /// Encodes `text`, treating special token strings that are preceded by [`MARK`] as plain text.
    pub(super) fn encode(
        &self,
        specials: &SpecialTokens,
        encoder: &Encoder,
        text: &str,
        purpose: Purpose,
    ) -> Result<Vec<u32>> {
        let mut ids = encoder.encode(&self.pipeline, &specials.replace_with_aliases(text), purpose)?;
        let first_alias = self.alias_ids.keys().min().copied().unwrap_or(u32::MAX);
        for id in ids.iter_mut().filter(|id| **id >= first_alias) {
            *id = self.alias_ids.get(id).copied().unwrap_or(*id);
        }
        Ok(ids)
    }
}
