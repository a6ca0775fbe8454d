//! Follows a compiled grammar through one completion.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use distkv_error::Problem;
use llguidance::earley::Parser;
use llguidance::{CancellationHandle, Matcher, TokenParser};

use super::Vocabulary;
use super::bounds::{Bound, MAX_LEXER_BYTES, describe};
use super::compile::Compiled;
use super::solidus::ends_in_escape;

/// The choices of a request have at most this many copies of a lexer. Those that share one take turns to compute masks.
const MAX_COPIES: usize = 8;
/// A larger lexer has fewer copies, and at least one.
const MAX_COPIED_BYTES: usize = 16 << 20;
/// A parser without its lexer, and the masks of a sequence.
const MATCHER_BYTES: usize = 64 << 10;

/// Makes the matchers of one request. They never change the cached grammar, because a lexer keeps its errors.
pub(super) struct Origin {
    compiled: Arc<Compiled>,
    copies: Vec<OnceLock<Mutex<TokenParser>>>,
    matchers: AtomicUsize,
}

impl Origin {
    pub fn new(compiled: Arc<Compiled>) -> Self {
        let copies = (0..(MAX_COPIED_BYTES / compiled.lexer_bytes).clamp(1, MAX_COPIES)).map(|_| OnceLock::new());
        Self { copies: copies.collect(), compiled, matchers: AtomicUsize::new(0) }
    }

    /// The approximate memory of this many `matchers` at their start.
    pub fn bytes(&self, matchers: usize) -> usize {
        matchers.min(self.copies.len()) * self.compiled.lexer_bytes + matchers * MATCHER_BYTES
    }

    pub fn matcher(&self) -> GrammarMatcher {
        let Compiled { parser, vocabulary, has_json, .. } = &*self.compiled;
        let copy = self.copies[self.matchers.fetch_add(1, Ordering::Relaxed) % self.copies.len()]
            .get_or_init(|| Mutex::new(parser.lock().unwrap_or_else(PoisonError::into_inner).deep_clone()));
        let parser = copy.lock().unwrap_or_else(PoisonError::into_inner).clone();
        GrammarMatcher {
            lexer: Arc::new(Mutex::new(parser.parser.clone())),
            matcher: Matcher::new(Ok(parser)).into_cancellable(),
            vocabulary: vocabulary.clone(),
            has_json: *has_json,
            in_escape: false,
        }
    }
}

/// Tracks the grammar state of one completion.
#[derive(Clone)]
pub struct GrammarMatcher {
    matcher: Matcher,
    /// Shares its lexer with `matcher`, which does not report that lexer's size.
    lexer: Arc<Mutex<Parser>>,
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

    pub fn allows(&self, token: u32) -> bool {
        self.0.get(token as usize / 32).is_some_and(|word| word >> (token % 32) & 1 == 1)
    }
}

/// Makes a matcher's current and later calls fail, from another thread. Its earlier clones are not affected.
pub struct MaskInterrupt(CancellationHandle);

impl MaskInterrupt {
    pub fn raise(&self) {
        self.0.cancel();
    }
}

impl GrammarMatcher {
    /// Computes the mask for the next token. If the grammar is complete, the mask allows only EOS.
    pub fn next_token_mask(&mut self) -> Result<TokenMask, Problem> {
        let mut mask = self.matcher.compute_mask_or_eos().map_err(describe)?;
        if self.lexer.lock().unwrap_or_else(PoisonError::into_inner).lexer_stats().num_bytes > MAX_LEXER_BYTES {
            return Err(Bound::LexerMemory.into());
        }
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
        let Vocabulary { factory, aliases, .. } = &*self.vocabulary;
        let alias = aliases.of(token, self.in_escape).filter(|_| self.has_json);
        let alias = alias.filter(|_| self.matcher.validate_tokens(&[token]).is_ok_and(|valid| valid == 0));
        self.in_escape = ends_in_escape(factory.tok_env().tok_trie().token(token), self.in_escape);
        self.matcher.consume_token(alias.unwrap_or(token)).map_err(describe)
    }

    /// Returns true if only EOS may follow.
    pub fn is_terminated(&self) -> bool {
        self.matcher.is_stopped()
    }

    pub fn interrupt(&self) -> MaskInterrupt {
        MaskInterrupt(self.matcher.cancellation_handle().expect("a matcher is cancellable from its start"))
    }
}

#[cfg(test)]
impl GrammarMatcher {
    pub(super) fn lexer_bytes(&self) -> usize {
        self.lexer.lock().unwrap().lexer_stats().num_bytes
    }
}
