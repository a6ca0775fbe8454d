//! Encodes a text in [pieces](super::pieces). They are the unit of caching and of parallel work, and they bound the memory
//! that the `tokenizers` crate takes.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use distkv_kv::name::Salt;
use tokenizers::{EncodeOptions, Tokenizer as Inner};

use super::cache::PieceCache;
use super::definition::Definition;
use super::gate::Gate;
use super::pieces::{Lengths, Piece, Splitter};
use distkv_error::model::{ModelError, Result};

const LENGTHS: Lengths = Lengths { before_token: 512, within_text: 4096 };
/// Longer pieces, which only unusual texts have, are encoded one at a time.
const LARGE_PIECE: usize = 32 << 10;
/// The longest piece of a request, or `MAX_PIECE_PER_TOKEN` bytes per token of the context if that is more.
const MAX_PIECE: usize = 1 << 20;
const MAX_PIECE_PER_TOKEN: usize = 8;
/// Most other pieces that are encoded at once.
const MAX_THREADS: usize = 16;
/// The least text for which a further thread is started; it takes about a millisecond.
const BYTES_PER_THREAD: usize = 64 << 10;
/// The most text whose pieces are encoded together.
const ROUND_BYTES: usize = 4 << 20;
/// Room for BOS, EOS and the like.
const MAX_AFFIXES: usize = 16;
/// Holds 7 to 14 million tokens.
const CACHE_BYTES: usize = 64 << 20;

/// Why a text is tokenized, which sets its limits. `context` is the model's context length in tokens. Pieces are cached
/// under `salt`, so that, as with the prefix cache, timing tells nothing to clients with another salt.
#[derive(Clone, Copy, Debug)]
pub enum Purpose<'a> {
    /// The text is not from a client, so it has no limits.
    Local,
    /// A client wants the tokens or their number, however many there are. Tokenizing stops soon after it `has_gone`.
    Count { context: usize, salt: Salt, has_gone: &'a AtomicBool },
    /// A prompt. Tokenizing stops at twice the context length, so that an error usually has the exact length.
    Prompt { context: usize, salt: Salt },
}

/// A tokenizer of the `tokenizers` crate, and the splitter for its texts.
pub(super) struct Pipeline {
    pub inner: Inner,
    pub splitter: Splitter,
    options: EncodeOptions,
    /// The length of every piece that has been encoded.
    #[cfg(test)]
    pub encoded: Mutex<Vec<usize>>,
}

impl Pipeline {
    /// If it `escapes`, the strings of special tokens are plain text.
    pub fn new(definition: &Definition, escapes: bool) -> tokenizers::Result<Self> {
        let inner = definition.build()?;
        Ok(Self {
            splitter: Splitter::new(&inner, &definition.fields, escapes)?,
            inner,
            options: EncodeOptions::no_specials().with_encode_special_tokens(escapes),
            #[cfg(test)]
            encoded: Mutex::default(),
        })
    }

    pub fn encode<T: FromIterator<u32>>(&self, piece: Piece<'_>) -> Result<T> {
        #[cfg(test)]
        self.encoded.lock().unwrap().push(piece.text.len());
        let encode = |text: &str| {
            let mut tokens = Vec::with_capacity(text.len() / 2);
            let encoded = self.inner.encode_into(text, &self.options, &mut tokens);
            encoded.map(|()| tokens).map_err(|error| ModelError::Tokenizer(error.to_string()))
        };
        let skipped = if piece.context == 0 { 0 } else { encode(&piece.text[..piece.context])?.len() };
        Ok(encode(piece.text)?.get(skipped..).unwrap_or_default().iter().map(|token| token.id()).collect())
    }
}

/// The state that all threads share.
pub(super) struct Encoder {
    cache: Mutex<PieceCache>,
    small: Gate,
    large: Gate,
}

impl Encoder {
    pub fn new(cores: usize) -> Self {
        let cache = Mutex::new(PieceCache::new(CACHE_BYTES));
        Self { cache, small: Gate::new(cores.min(MAX_THREADS)), large: Gate::new(1) }
    }

    pub fn cache_bytes(&self) -> usize {
        self.cache().bytes()
    }

    /// Encodes `text` without BOS and EOS.
    pub fn encode(&self, pipeline: &Pipeline, text: &str, purpose: Purpose) -> Result<Vec<u32>> {
        if text.len() < LENGTHS.before_token {
            return pipeline.encode(Piece { text, context: 0, end: text.len() });
        }
        let (context, salt, most_tokens) = match purpose {
            Purpose::Local => (usize::MAX, None, usize::MAX),
            Purpose::Count { context, salt, .. } => (context, Some(salt), usize::MAX),
            Purpose::Prompt { context, salt } => (context, Some(salt), context.saturating_mul(2)),
        };
        let limit = MAX_PIECE.max(context.saturating_mul(MAX_PIECE_PER_TOKEN));
        // The tokens of a text of many rounds are never moved. The pages that they do not reach stay untouched.
        let room = if text.len() > ROUND_BYTES { text.len().min(most_tokens) + MAX_AFFIXES } else { 0 };
        let mut ids = Vec::with_capacity(room);
        let mut pieces = pipeline.splitter.pieces(text, LENGTHS).peekable();
        while let Some(first) = pieces.next() {
            // Extrapolates from the text before the piece, followed by `tokens` tokens for `bytes` bytes.
            let start = first.end + first.context - first.text.len();
            let estimate = |tokens: usize, bytes: usize| (ids.len() + tokens) * text.len() / (start + bytes);
            if matches!(purpose, Purpose::Count { has_gone, .. } if has_gone.load(Ordering::Relaxed)) {
                return Err(ModelError::Tokenizer("the client has gone".into()));
            }
            if ids.len() > most_tokens {
                return Err(ModelError::TooManyTokens { estimate: estimate(0, 0), context });
            }
            if first.text.len() > limit {
                let sample = first.text.char_indices().nth(LENGTHS.within_text).map_or(0, |(at, _)| at);
                let tokens = self.in_turn(pipeline, Piece { text: &first.text[..sample], ..first })?.len();
                let estimate = estimate(tokens * first.text.len() / sample, first.text.len());
                return Err(match purpose {
                    Purpose::Prompt { .. } if estimate >= context => ModelError::TooManyTokens { estimate, context },
                    _ => ModelError::UnbrokenText { bytes: first.text.len(), limit },
                });
            }
            // A token has at least one byte, so only a round's first piece can cross the limit on tokens.
            let end = start + ROUND_BYTES.min(most_tokens - ids.len());
            let rest = std::iter::from_fn(|| pieces.next_if(|piece| piece.end <= end && piece.text.len() <= limit));
            let round = Vec::from_iter(std::iter::once(first).chain(rest));
            self.append(pipeline, &round, salt, &mut ids)?;
        }
        Ok(ids)
    }

    /// Appends the tokens of `pieces` to `ids`. The cache is used only with a `salt`.
    fn append(&self, pipeline: &Pipeline, pieces: &[Piece<'_>], salt: Option<Salt>, ids: &mut Vec<u32>) -> Result<()> {
        let key = |piece: &Piece<'_>, salt: Salt| {
            let variant = [u8::from(pipeline.options.encode_special_tokens), piece.context as u8];
            // The text comes first, so that BLAKE3 hashes its chunks of 1 KiB side by side.
            blake3::Hasher::new().update(piece.text.as_bytes()).update(&salt.0).update(&variant).finalize()
        };
        let keys = Vec::from_iter(pieces.iter().map(|piece| salt.map(|salt| key(piece, salt))));
        let cached = Vec::from_iter(keys.iter().map(|key| key.and_then(|key| self.cache().get(key))));
        let missing = pieces.iter().zip(&cached).filter(|(_, tokens)| tokens.is_none()).map(|(piece, _)| *piece);
        let mut encoded = self.in_parallel(pipeline, &Vec::from_iter(missing));
        for (key, cached) in keys.into_iter().zip(cached) {
            if let Some(tokens) = cached {
                ids.extend_from_slice(&tokens);
                continue;
            }
            let tokens = encoded.next().expect("each missing piece is encoded")?;
            ids.extend_from_slice(&tokens);
            if let Some(key) = key {
                self.cache().insert(key, tokens);
            }
        }
        Ok(())
    }

    /// Encodes `pieces` on this thread, and on further ones for the cores that no other text is using.
    fn in_parallel(
        &self,
        pipeline: &Pipeline,
        pieces: &[Piece<'_>],
    ) -> impl Iterator<Item = Result<Arc<[u32]>>> + use<> {
        let results = Vec::from_iter(pieces.iter().map(|_| OnceLock::new()));
        let next = AtomicUsize::new(0);
        let work = || {
            let taken = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            for index in taken.take_while(|index| *index < pieces.len()) {
                results[index].get_or_init(|| self.in_turn(pipeline, pieces[index]));
            }
        };
        let bytes: usize = pieces.iter().map(|piece| piece.text.len()).sum();
        std::thread::scope(|scope| {
            for _ in 1..(bytes / BYTES_PER_THREAD).min(pieces.len()).min(self.small.free()) {
                // The other threads take the pieces of one that cannot start.
                _ = std::thread::Builder::new().name("tokenizer".into()).spawn_scoped(scope, work);
            }
            work();
        });
        results.into_iter().filter_map(OnceLock::into_inner)
    }

    fn in_turn(&self, pipeline: &Pipeline, piece: Piece<'_>) -> Result<Arc<[u32]>> {
        let _permit = if piece.text.len() > LARGE_PIECE { self.large.enter() } else { self.small.enter() };
        pipeline.encode(piece)
    }

    fn cache(&self) -> MutexGuard<'_, PieceCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
