//! Encodes a text piece by piece. The `tokenizers` crate needs about 100 bytes of memory per byte of its input, so it
//! gets only [pieces](super::pieces), and only a few at a time.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use distkv_kv::name::Salt;
use tokenizers::Tokenizer as Inner;

use super::cache::PieceCache;
use super::gate::Gate;
use super::pieces::{Lengths, Piece, Splitter};
use crate::error::{ModelError, Result};

const LENGTHS: Lengths = Lengths { before_token: 512, within_text: 4096 };
/// Longer pieces, which only unusual texts have, are encoded one at a time.
const LARGE_PIECE: usize = 32 << 10;
/// The longest piece of a request, or `MAX_PIECE_PER_TOKEN` bytes per token of the context if that is more.
const MAX_PIECE: usize = 1 << 20;
const MAX_PIECE_PER_TOKEN: usize = 8;
/// Most other pieces that are encoded at once.
const MAX_THREADS: usize = 16;
/// Holds 7 to 14 million tokens.
const CACHE_BYTES: usize = 64 << 20;

/// Why a text is tokenized, which sets its limits. `context` is the model's context length in tokens.
#[derive(Clone, Copy, Debug)]
pub enum Purpose {
    /// The text is not from a client, so it has no limits.
    Local,
    /// A client wants the tokens or their number, however many there are.
    Count { context: usize },
    /// A prompt. Tokenizing stops at twice the context length, so that an error usually has the exact length. Pieces
    /// are cached under `salt`, so that, as with the prefix cache, timing tells nothing to clients with another salt.
    Prompt { context: usize, salt: Salt },
}

/// The state that all threads share.
pub(super) struct Encoder {
    cache: Mutex<PieceCache>,
    small: Gate,
    large: Gate,
}

impl Encoder {
    pub fn new() -> Self {
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
        Self { cache: Mutex::new(PieceCache::new(CACHE_BYTES)), small: Gate::new(threads), large: Gate::new(1) }
    }

    pub fn cache_bytes(&self) -> usize {
        self.cache().bytes()
    }

    /// Encodes `text` without BOS and EOS. `splitter` must belong to `inner`.
    pub fn encode(&self, inner: &Inner, splitter: &Splitter, text: &str, purpose: Purpose) -> Result<Vec<u32>> {
        if text.len() < LENGTHS.before_token {
            return encode_piece(inner, Piece { text, context: 0, end: text.len() });
        }
        let mut ids = Vec::new();
        for piece in splitter.pieces(text, LENGTHS) {
            // Extrapolates from the text before the piece, followed by `tokens` tokens for `bytes` bytes.
            let start = piece.end + piece.context - piece.text.len();
            let estimate = |tokens: usize, bytes: usize| (ids.len() + tokens) * text.len() / (start + bytes);
            match purpose {
                Purpose::Prompt { context, .. } if ids.len() > context.saturating_mul(2) => {
                    return Err(ModelError::TooManyTokens { estimate: estimate(0, 0), context });
                }
                Purpose::Prompt { context, .. } | Purpose::Count { context }
                    if piece.text.len() > max_piece(context) =>
                {
                    let sample = piece.text.char_indices().nth(LENGTHS.within_text).map_or(0, |(at, _)| at);
                    let tokens = self.uncached(inner, Piece { text: &piece.text[..sample], ..piece })?.len();
                    let estimate = estimate(tokens * piece.text.len() / sample, piece.text.len());
                    return Err(match purpose {
                        Purpose::Prompt { .. } if estimate >= context => {
                            ModelError::TooManyTokens { estimate, context }
                        }
                        _ => ModelError::UnbrokenText { bytes: piece.text.len(), limit: max_piece(context) },
                    });
                }
                Purpose::Prompt { salt, .. } => ids.extend_from_slice(&self.cached(inner, piece, salt)?),
                Purpose::Count { .. } | Purpose::Local => ids.extend(self.uncached(inner, piece)?),
            }
        }
        Ok(ids)
    }

    fn cached(&self, inner: &Inner, piece: Piece<'_>, salt: Salt) -> Result<Arc<[u32]>> {
        let variant = [u8::from(inner.get_encode_special_tokens()), piece.context as u8];
        let key = blake3::Hasher::new().update(&salt.0).update(&variant).update(piece.text.as_bytes()).finalize();
        if let Some(ids) = self.cache().get(key) {
            return Ok(ids);
        }
        let ids: Arc<[u32]> = self.uncached(inner, piece)?.into();
        self.cache().insert(key, ids.clone());
        Ok(ids)
    }

    fn uncached(&self, inner: &Inner, piece: Piece<'_>) -> Result<Vec<u32>> {
        let _permit = if piece.text.len() > LARGE_PIECE { self.large.enter() } else { self.small.enter() };
        encode_piece(inner, piece)
    }

    fn cache(&self) -> MutexGuard<'_, PieceCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn max_piece(context: usize) -> usize {
    MAX_PIECE.max(context.saturating_mul(MAX_PIECE_PER_TOKEN))
}

pub(super) fn encode_piece(inner: &Inner, piece: Piece<'_>) -> Result<Vec<u32>> {
    #[cfg(test)]
    super::piece_tests::ENCODED.with_borrow_mut(|lengths| lengths.push(piece.text.len()));
    let encode = |text| inner.encode_fast(text, false).map_err(|e| ModelError::Tokenizer(e.to_string()));
    let skipped = if piece.context == 0 { 0 } else { encode(&piece.text[..piece.context])?.len() };
    Ok(encode(piece.text)?.get_ids().iter().skip(skipped).copied().collect())
}
