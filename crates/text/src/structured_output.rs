//! Structured output: computes the mask of tokens that a grammar allows next, using llguidance.
//!
//! The node that receives a request compiles its grammar. If another node runs the request, the grammar is sent as text
//! and compiled again. The matcher's state follows from the generated tokens, so a request can resume elsewhere.
//!
//! llguidance's compiler is recursive, cannot be interrupted, and checks its own limits only between steps that may each
//! take gigabytes. A grammar is therefore measured first ([`lark`], [`schema`], [`extent`]), and compiled only if it is
//! within the [`bounds`], on a thread whose stack fits its depth.

mod bounds;
mod cache;
mod compile;
mod extent;
mod lark;
mod matcher;
mod schema;
mod solidus;

use std::fmt;
use std::sync::{Arc, OnceLock};

use distkv_error::Problem;
use distkv_kv::name::Salt;
use llguidance::ParserFactory;
use llguidance::toktrie::{ApproximateTokEnv, TokEnv, TokRxInfo, TokTrie};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::cache::Cache;
use self::compile::Compiled;
use self::matcher::Origin;
use self::solidus::Aliases;
use crate::tokenizer::Tokenizer;

pub use self::bounds::{Bound, MAX_GRAMMAR, MAX_MASK_TIME, MAX_PARENTHESES, excerpt};
pub use self::compile::compilations;
pub use self::extent::{Extent, RegexMeter};
pub use self::matcher::{GrammarMatcher, MaskInterrupt, TokenMask};

/// The `x-guidance` option of a JSON schema that allows all escapes in its strings.
pub const ALL_JSON_ESCAPES: &str = "json_allow_general_unicode_escapes";
/// The least and the most memory for the compiled grammars of one model.
const CACHE_BYTES: [usize; 2] = [64 << 20, 256 << 20];

/// The grammar that a completion must match. The choices of a request have clones of one constraint.
#[derive(Clone)]
pub struct Constraint {
    /// Source text.
    grammar: Arc<str>,
    /// `None` if the grammar came from another node and is not compiled yet.
    origin: Option<Arc<Origin>>,
}

impl Constraint {
    /// Creates an uncompiled constraint; compile it with [`GrammarCompiler::compile`] before use.
    pub fn from_text(grammar: &str) -> Self {
        Self { grammar: grammar.into(), origin: None }
    }

    fn new(compiled: Arc<Compiled>) -> Self {
        Self { grammar: compiled.grammar.clone(), origin: Some(Arc::new(Origin::new(compiled))) }
    }

    pub fn grammar(&self) -> &str {
        &self.grammar
    }

    /// The approximate memory that the matchers of this many `choices` take at their start.
    pub fn bytes(&self, choices: usize) -> usize {
        self.origin.as_ref().map_or(0, |origin| origin.bytes(choices))
    }

    /// Returns a matcher for the first token, or `None` if the grammar is not compiled.
    pub fn matcher(&self) -> Option<GrammarMatcher> {
        self.origin.as_deref().map(Origin::matcher)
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

/// A grammar in llguidance's Lark dialect.
#[derive(Clone, Copy)]
pub enum GrammarSource<'a> {
    Text(&'a str),
    /// `text` is called only if the grammar is not cached. `inputs` must determine what it returns.
    Derived {
        inputs: &'a [u8],
        text: &'a dyn Fn() -> Result<String, Problem>,
    },
}

impl GrammarSource<'_> {
    pub fn text(self) -> Result<Arc<str>, Problem> {
        match self {
            Self::Text(text) => Ok(text.into()),
            Self::Derived { text, .. } => text().map(Arc::from),
        }
    }

    fn key(self, salt: Salt) -> cache::Key {
        let (kind, bytes) = match self {
            Self::Text(text) => (0, text.as_bytes()),
            Self::Derived { inputs, .. } => (1, inputs),
        };
        blake3::Hasher::new().update(&salt.0).update(&[kind]).update(bytes).finalize().into()
    }
}

/// Compiles and caches the grammars for one vocabulary.
pub struct GrammarCompiler {
    tokenizer: Tokenizer,
    vocab: usize,
    eos_tokens: Vec<u32>,
    /// Built on first use, because it takes about a second for a large vocabulary.
    vocabulary: OnceLock<Result<Arc<Vocabulary>, Problem>>,
    cache: Cache<Result<Arc<Compiled>, Problem>>,
}

/// The model's tokens, followed by their aliases.
struct Vocabulary {
    factory: ParserFactory,
    /// The number of the model's tokens.
    size: usize,
    aliases: Aliases,
}

impl GrammarCompiler {
    /// Creates a compiler for a model with `vocab` logits and the EOS tokens `eos_tokens`.
    pub fn new(tokenizer: Tokenizer, vocab: usize, eos_tokens: Vec<u32>) -> Self {
        Self { tokenizer, vocab, eos_tokens, vocabulary: OnceLock::new(), cache: Cache::new(CACHE_BYTES[0]) }
    }

    /// Raises the memory of the cache towards `bytes`.
    pub fn with_cache(self, bytes: usize) -> Self {
        Self { cache: Cache::new(bytes.clamp(CACHE_BYTES[0], CACHE_BYTES[1])), ..self }
    }

    /// The memory of the cached grammars.
    pub fn cache_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// Blocks until the grammar is compiled, unless a request with the same `salt` has had it before. The error is a
    /// one-line reason for the client.
    pub fn compile(&self, source: GrammarSource<'_>, salt: Salt) -> Result<Constraint, Problem> {
        let vocabulary =
            self.vocabulary.get_or_init(|| self.build_vocabulary().map_err(|e| Problem(format!("{e:#}")))).clone()?;
        let compiled = self.cache.get_or_insert_with(source.key(salt), || {
            let verdict = source.text().map_or_else(|error| Ok(Err(error)), |text| compile::run(text, vocabulary));
            match verdict {
                Ok(compiled) => {
                    let bytes = compiled.as_ref().map_or(0, |compiled| compiled.bytes);
                    (compiled.map(Arc::new), Some(bytes))
                }
                // Another attempt may succeed, when the host is less busy.
                Err(problem) => (Err(problem), None),
            }
        });
        compiled.map(Constraint::new)
    }

    /// What [`compile`](Self::compile) returns, if that takes no work.
    pub fn cached(&self, source: GrammarSource<'_>, salt: Salt) -> Option<Result<Constraint, Problem>> {
        Some(self.cache.get(source.key(salt))?.map(Constraint::new))
    }

    fn build_vocabulary(&self) -> anyhow::Result<Arc<Vocabulary>> {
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
        *factory.limits_mut() = bounds::parser_limits();
        Ok(Arc::new(Vocabulary { factory, size: self.vocab, aliases }))
    }
}

#[cfg(test)]
mod tests;
