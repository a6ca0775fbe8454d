//! Cuts a text into pieces that can be tokenized separately without changing the result.
//!
//! There are two kinds of cuts:
//!
//! - Before an added token. The tokenizer splits there itself, before it normalizes anything.
//! - Between two characters that no token can span ([`Rule`]). Some tokenizers treat the start of a text specially, so
//!   the piece after such a cut is encoded with the character before it, whose tokens are then dropped.
//!
//! Cuts are chosen from the start of the text, so appending to a text changes only its last piece.

use std::collections::HashSet;

use aho_corasick::{AhoCorasick, MatchKind};
use serde_json::Value;
use tokenizers::Tokenizer as Inner;
use tokenizers::pipeline::Normalize;
use tokenizers::vocab::AddedToken;

use super::special::ALIAS_DELIMITER;
use super::{char_of, definition, patterns};

/// The lengths in bytes from which a piece ends at the next cut of each kind.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lengths {
    /// The shorter one, so that the pieces of two conversations coincide again soon after a message that differs.
    pub before_token: usize,
    pub within_text: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Piece<'a> {
    /// Starts with the context.
    pub text: &'a str,
    /// Leading bytes of `text` that belong to the previous piece.
    pub context: usize,
    /// The offset of the piece's end in the whole text.
    pub end: usize,
}

/// Where ordinary text may be cut.
enum Rule {
    /// At word ends, for known pre-tokenizer patterns.
    Words,
    /// For BPE over unsplit text: between two symbols of the vocabulary that are adjacent in none of its tokens, so
    /// that no merge joins them.
    Merges { symbols: Symbols, alphabet: HashSet<char>, joined: HashSet<(char, char)> },
    /// Nowhere, because nothing is known about this tokenizer.
    Never,
}

/// The initial symbols of BPE, before any merge.
#[derive(Clone, Copy)]
enum Symbols {
    Bytes,
    /// Characters, with `▁` for a space.
    Characters,
}

pub(super) struct Splitter {
    /// Finds the added tokens that are matched before normalization, as the tokenizer does.
    added: AhoCorasick,
    /// Whether the text may be cut before each of them.
    cuts_before: Vec<bool>,
    /// The characters of the other added tokens. No cut follows one.
    in_normalized_tokens: HashSet<char>,
    /// NFC could turn a character that is not ASCII into one of `in_normalized_tokens`.
    only_after_ascii: bool,
    rule: Rule,
}

impl Splitter {
    /// `fields` define `inner`. If it `escapes`, special tokens are plain text.
    pub fn new(inner: &Inner, fields: &Value, escapes: bool) -> tokenizers::Result<Self> {
        let added = inner.get_added_vocabulary().get_added_tokens_decoder().map(|(_, token)| token);
        let (normalized, plain): (Vec<AddedToken>, Vec<AddedToken>) = added.partition(|token| token.normalized);
        // A token that starts with whitespace or a word character would affect how the token before it matches.
        let cuts_before = |token: &AddedToken| {
            let is_escaped = token.special && escapes;
            token.content.starts_with(['<', '[', ALIAS_DELIMITER]) && !(token.lstrip || token.single_word || is_escaped)
        };
        let mut in_normalized_tokens = HashSet::new();
        for AddedToken { mut content, .. } in normalized {
            for normalizer in inner.get_normalizers() {
                content = normalizer.normalize(&content)?.into_owned();
            }
            in_normalized_tokens.extend(content.chars());
        }
        let normalizers = steps(&fields["normalizer"], "normalizers");
        let contents = plain.iter().map(|token| &token.content);
        Ok(Self {
            added: AhoCorasick::builder().match_kind(MatchKind::LeftmostLongest).build(contents)?,
            cuts_before: plain.iter().map(cuts_before).collect(),
            only_after_ascii: !in_normalized_tokens.is_empty() && normalizers.iter().any(|step| step["type"] == "NFC"),
            in_normalized_tokens,
            rule: Rule::new(fields, &normalizers),
        })
    }

    pub fn pieces<'a>(&'a self, text: &'a str, lengths: Lengths) -> impl Iterator<Item = Piece<'a>> {
        let mut tokens = self.added.find_iter(text).peekable();
        let mut start = 0;
        let mut context = 0;
        std::iter::from_fn(move || {
            if start == text.len() {
                return None;
            }
            let mut from = start + lengths.within_text;
            let (end, next_context) = loop {
                let token = tokens.peek();
                if let Some(cut) = self.find_cut(&text[..token.map_or(text.len(), |token| token.start())], from) {
                    break cut;
                }
                let Some(token) = token else { break (text.len(), 0) };
                if self.cuts_before[token.pattern().as_usize()] && token.start() - start >= lengths.before_token {
                    break (token.start(), 0);
                }
                from = from.max(token.end());
                tokens.next();
            };
            let piece = Piece { text: &text[start - context..end], context, end };
            start = end;
            context = next_context;
            Some(piece)
        })
    }

    /// The first cut between two characters of `text[from..]`, and the length of the character before it.
    fn find_cut(&self, text: &str, from: usize) -> Option<(usize, usize)> {
        let from = (from..text.len()).find(|at| text.is_char_boundary(*at))?;
        let mut pairs = text[from..].chars().zip(text[from..].char_indices().skip(1));
        let (previous, (at, _)) = pairs.find(|&(previous, (_, next))| {
            self.rule.allows(previous, next)
                && !self.in_normalized_tokens.contains(&previous)
                && (previous.is_ascii() || !self.only_after_ascii)
        })?;
        Some((from + at, previous.len_utf8()))
    }
}

impl Rule {
    fn new(fields: &Value, normalizers: &[&Value]) -> Self {
        let model = &fields["model"];
        let splits = steps(&fields["pre_tokenizer"], "pretokenizers");
        let piece_normalizer = Some(&fields["piece_normalizer"]).filter(|step| !step.is_null());
        let symbols = if model["byte_level"] == true {
            let is_words = |step: &&Value| splits_by(step, &patterns::WORDS);
            let is_known =
                |step: &&Value| is_words(step) || splits_by(step, &patterns::RUNS) || step["type"] == "Digits";
            let is_deepseek = splits.len() == patterns::DEEPSEEK_V3.len()
                && splits.iter().zip(patterns::DEEPSEEK_V3).all(|(step, pattern)| splits_by(step, &[pattern]));
            if piece_normalizer.is_some_and(|step| step["type"] != "PrefixSpace") {
                return Self::Never;
            }
            if is_deepseek || splits.iter().any(is_words) {
                let known = (is_deepseek || splits.iter().all(is_known))
                    && normalizers.iter().all(|step| step["type"] == "NFC");
                return if known { Self::Words } else { Self::Never };
            }
            (splits.is_empty() && normalizers.is_empty()).then_some(Symbols::Bytes)
        } else {
            let replaces_spaces = |step: &&Value| {
                step["type"] == "Replace" && step["pattern"]["String"] == " " && step["content"] == "▁"
                    || step["type"] == "Metaspace"
                        && step["replacement"] == "▁"
                        && step["whitespace_match"] == "only_space"
            };
            let is_known = |step: &&Value| {
                let delimiter = &step["pattern"]["String"];
                let splits_words = delimiter == " " || delimiter == "▁" && step["behavior"] == "MergedWithNext";
                replaces_spaces(step)
                    || step["type"] == "Prepend"
                    || step["type"] == "Split" && splits_words && step["invert"] != true
            };
            let all = || normalizers.iter().chain(&piece_normalizer).chain(&splits);
            (all().any(replaces_spaces) && all().all(is_known)).then_some(Symbols::Characters)
        };
        let has_affix = |name: &&str| model[name].as_str().is_some_and(|affix| !affix.is_empty());
        let only_merges = model["type"] == "BPE"
            && model["ignore_merges"] != true
            && !["continuing_subword_prefix", "end_of_word_suffix"].iter().any(has_affix);
        let Some(symbols) = symbols.filter(|_| only_merges) else { return Self::Never };
        let mut alphabet = HashSet::new();
        let mut joined = HashSet::new();
        for (token, _) in definition::vocabulary(fields) {
            alphabet.extend(token.parse::<char>());
            joined.extend(token.chars().zip(token.chars().skip(1)));
        }
        Self::Merges { symbols, alphabet, joined }
    }

    /// Never true after whitespace, which an added token next to it may absorb.
    fn allows(&self, previous: char, next: char) -> bool {
        match self {
            Self::Words => patterns::is_word_end(previous, next),
            Self::Merges { symbols, alphabet, joined } => {
                let pair = match symbols {
                    Symbols::Bytes => (char_of(utf8(previous)[previous.len_utf8() - 1]), char_of(utf8(next)[0])),
                    Symbols::Characters => (previous, if next == ' ' { '▁' } else { next }),
                };
                !previous.is_whitespace()
                    && !joined.contains(&pair)
                    && alphabet.contains(&pair.0)
                    && alphabet.contains(&pair.1)
            }
            Self::Never => false,
        }
    }
}

fn utf8(c: char) -> [u8; 4] {
    let mut bytes = [0; 4];
    c.encode_utf8(&mut bytes);
    bytes
}

/// Flattens a normalizer or pre-tokenizer, whose sequences keep their steps in `list`.
fn steps<'a>(value: &'a Value, list: &str) -> Vec<&'a Value> {
    match value[list].as_array() {
        Some(sequence) => sequence.iter().flat_map(|step| steps(step, list)).collect(),
        None if value.is_null() => Vec::new(),
        None => vec![value],
    }
}

/// True if `step` makes each match of one of `patterns` a word of its own.
fn splits_by(step: &Value, patterns: &[&str]) -> bool {
    let spelled = |pattern: &str| pattern.replace('\r', r"\r").replace('\n', r"\n");
    let pattern = spelled(step["pattern"]["Regex"]["pattern"].as_str().unwrap_or_default());
    let behavior = step["behavior"].as_str().unwrap_or("Isolated");
    let isolates = behavior == "Isolated" || behavior == "Removed" && step["invert"] == true;
    step["type"] == "Split" && isolates && patterns.iter().any(|known| spelled(known) == pattern)
}
