//! Structured output: computes the mask of tokens that a grammar allows next, using llguidance.
//!
//! The node that receives a request compiles its grammar. If another node runs the request, the grammar is sent as text
//! and compiled again. The matcher's state follows from the generated tokens, so a request can resume elsewhere.

mod solidus;

use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use distkv_error::Problem;
use llguidance::api::TopLevelGrammar;
use llguidance::toktrie::{ApproximateTokEnv, TokEnv, TokRxInfo, TokTrie};
use llguidance::{Matcher, ParserFactory};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::tokenizer::Tokenizer;
use solidus::{Aliases, ends_in_escape};

/// Maximum grammar size, in bytes.
pub const MAX_GRAMMAR: usize = 1 << 18;
/// The `x-guidance` option of a JSON schema that allows all escapes in its strings.
pub const ALL_JSON_ESCAPES: &str = "json_allow_general_unicode_escapes";

/// The grammar that a completion must match.
#[derive(Clone)]
pub struct Constraint {
    /// Source text.
    grammar: Arc<str>,
    /// Matcher state before the first token. `None` if the grammar came from another node and is not compiled yet.
    start: Option<Arc<Mutex<GrammarMatcher>>>,
}

impl Constraint {
    /// Creates an uncompiled constraint; compile it with [`GrammarCompiler::compile`] before use.
    pub fn from_text(grammar: &str) -> Self {
        Self { grammar: grammar.into(), start: None }
    }

    pub fn grammar(&self) -> &str {
        &self.grammar
    }

    /// Returns a matcher advanced past the `generated` tokens, or `None` if the grammar is not compiled.
    pub fn matcher(&self, generated: &[u32]) -> Option<GrammarMatcher> {
        let start = self.start.as_ref()?.lock().unwrap_or_else(PoisonError::into_inner);
        let mut matcher =
            GrammarMatcher { matcher: start.matcher.deep_clone(), vocabulary: start.vocabulary.clone(), ..*start };
        drop(start);
        // The matcher keeps any error, and the next `next_token_mask` call reports it.
        let _ = generated.iter().try_for_each(|token| matcher.accept(*token));
        Some(matcher)
    }
}

/// Only the text is serialized; the receiver compiles it again.
impl Serialize for Constraint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.grammar)
    }
}

impl<'de> Deserialize<'de> for Constraint {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|grammar| Self::from_text(&grammar))
    }
}

impl PartialEq for Constraint {
    fn eq(&self, other: &Self) -> bool {
        self.grammar == other.grammar
    }
}

impl fmt::Debug for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Constraint").field(&self.grammar).finish()
    }
}

/// Converts a regular expression to a Lark terminal. `\d` and `\w` match only ASCII, as in JSON Schema.
pub fn regex_rule(regex: &str) -> String {
    format!("/{}/", llguidance::regex_to_lark(regex, "dw"))
}

/// Compiles grammars for one vocabulary.
pub struct GrammarCompiler {
    tokenizer: Tokenizer,
    vocab: usize,
    eos_tokens: Vec<u32>,
    /// Built on first use, because it takes about a second for a large vocabulary.
    factory: OnceLock<Result<(ParserFactory, Arc<Vocabulary>), Problem>>,
}

/// The model's tokens, followed by their aliases.
struct Vocabulary {
    env: TokEnv,
    /// The number of the model's tokens.
    size: usize,
    aliases: Aliases,
}

impl GrammarCompiler {
    /// Creates a compiler for a model with `vocab` logits and the EOS tokens `eos_tokens`.
    pub fn new(tokenizer: Tokenizer, vocab: usize, eos_tokens: Vec<u32>) -> Self {
        Self { tokenizer, vocab, eos_tokens, factory: OnceLock::new() }
    }

    /// Compiles a grammar in llguidance's Lark dialect. The error is a one-line reason for the client.
    pub fn compile(&self, grammar: &str) -> Result<Constraint, Problem> {
        if grammar.len() > MAX_GRAMMAR {
            return Err(Problem(format!("the grammar has {} bytes; at most {MAX_GRAMMAR} are allowed", grammar.len())));
        }
        let parsed = TopLevelGrammar::from_lark(grammar.to_owned());
        let (factory, vocabulary) = self
            .factory
            .get_or_init(|| self.factory().map_err(|e| Problem(format!("{e:#}"))))
            .as_ref()
            .map_err(Problem::clone)?;
        let parser = factory.create_parser(parsed).map_err(|e| summary(&format!("{e:#}")))?;
        let mut matcher = Matcher::new(Ok(parser));
        // Reject a grammar that allows no first token now, before generation starts.
        matcher.compute_mask().map_err(|e| summary(&format!("{e:#}")))?;
        let has_json = grammar.contains(ALL_JSON_ESCAPES);
        let matcher = GrammarMatcher { matcher, vocabulary: vocabulary.clone(), has_json, in_escape: false };
        Ok(Constraint { grammar: grammar.into(), start: Some(Arc::new(Mutex::new(matcher))) })
    }

    fn factory(&self) -> anyhow::Result<(ParserFactory, Arc<Vocabulary>)> {
        let eos = *self.eos_tokens.first().ok_or_else(|| anyhow::anyhow!("the model has no EOS token"))?;
        let token_bytes = |id: u32| {
            let mut bytes = self.tokenizer.token_bytes(id);
            if self.tokenizer.is_special(id) {
                // Special tokens never match grammar text.
                bytes.insert(0, TokTrie::SPECIAL_TOKEN_MARKER);
            }
            bytes
        };
        let mut vocab_bytes: Vec<Vec<u8>> = (0..self.vocab as u32).map(token_bytes).collect();
        let aliases = Aliases::add_to(&mut vocab_bytes);
        let trie = TokTrie::from(&TokRxInfo::new(vocab_bytes.len() as u32, eos), &vocab_bytes)
            .with_eos_tokens(&self.eos_tokens);
        let env: TokEnv = Arc::new(ApproximateTokEnv::new(trie));
        let mut factory = ParserFactory::new_simple(&env)?;
        factory.quiet();
        // Keep llguidance's error messages short, because they are returned to clients.
        factory.limits_mut().verbose_errors = false;
        Ok((factory, Arc::new(Vocabulary { env, size: self.vocab, aliases })))
    }
}

/// The first line of a message from llguidance. An error in a regex has its reason on a later line.
fn summary(message: &str) -> String {
    let mut lines = message.lines();
    let first = lines.next().unwrap_or_default();
    match lines.find_map(|line| line.strip_prefix("error: ")) {
        Some(reason) if first.ends_with(':') => format!("{first} {reason}"),
        _ => first.to_owned(),
    }
}

/// Tracks the grammar state of one completion.
#[derive(Clone)]
pub struct GrammarMatcher {
    matcher: Matcher,
    vocabulary: Arc<Vocabulary>,
    /// Aliases apply only to grammars with JSON strings.
    has_json: bool,
    /// The output ends with a backslash that starts an escape.
    in_escape: bool,
}

/// The tokens that may come next.
pub struct TokenMask(Vec<u32>);

impl TokenMask {
    /// One bit per token, least significant bit first.
    pub fn bits(&self) -> &[u32] {
        &self.0
    }
}

impl GrammarMatcher {
    /// Computes the mask for the next token. If the grammar is complete, the mask allows only EOS.
    pub fn next_token_mask(&mut self) -> Result<TokenMask, Problem> {
        let mut mask = self.matcher.compute_mask_or_eos().map_err(|e| summary(&e.to_string()))?;
        let Vocabulary { size, aliases, .. } = &*self.vocabulary;
        for &(token, alias) in aliases.pairs(self.in_escape).iter().filter(|_| self.has_json) {
            if mask.is_allowed(alias) {
                mask.allow_token(token);
            }
        }
        let mut bits = mask.as_slice()[..size.div_ceil(32)].to_vec();
        if let Some(last) = bits.get_mut(size / 32) {
            *last &= (1 << (size % 32)) - 1;
        }
        Ok(TokenMask(bits))
    }

    /// Advances the matcher by `token`.
    pub fn accept(&mut self, token: u32) -> Result<(), Problem> {
        let Vocabulary { env, aliases, .. } = &*self.vocabulary;
        let alias = aliases.of(token, self.in_escape).filter(|_| self.has_json);
        let alias = alias.filter(|_| self.matcher.validate_tokens(&[token]).is_ok_and(|valid| valid == 0));
        self.in_escape = ends_in_escape(env.tok_trie().token(token), self.in_escape);
        self.matcher.consume_token(alias.unwrap_or(token)).map_err(|e| Problem(summary(&e.to_string())))
    }

    /// Returns true if only EOS may follow.
    pub fn is_terminated(&self) -> bool {
        self.matcher.is_stopped()
    }
}

#[cfg(test)]
mod tests;
