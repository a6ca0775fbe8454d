//! The request fields `truncate_prompt_tokens` and `truncation_side`.

use super::error::ApiError;
use super::fields::Fields;

#[derive(Clone, Copy)]
pub(crate) struct Truncation {
    /// The most tokens of a prompt or an input.
    pub keep: usize,
    pub side: Option<TruncationSide>,
}

/// The end that truncation removes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TruncationSide {
    Left,
    Right,
}

impl Truncation {
    /// The request's field, or else the node's `default`. -1 keeps `room` tokens, and no value keeps more than `limit`.
    pub fn read(fields: &Fields, default: Option<i64>, room: usize, limit: usize) -> Result<Option<Self>, ApiError> {
        let side = match fields.string("truncation_side")? {
            None => None,
            Some("left") => Some(TruncationSide::Left),
            Some("right") => Some(TruncationSide::Right),
            Some(_) => {
                return Err(ApiError::field("truncation_side", "`truncation_side` must be \"left\" or \"right\""));
            }
        };
        match fields.i64("truncate_prompt_tokens")?.or(default) {
            None => Ok(None),
            Some(-1) => Ok(Some(Self { keep: room, side })),
            Some(tokens @ 1..) => Ok(Some(Self { keep: limit.min(tokens as usize), side })),
            Some(tokens) => {
                let message = format!("`truncate_prompt_tokens` must be -1 or at least 1, not {tokens}");
                Err(ApiError::field("truncate_prompt_tokens", message))
            }
        }
    }
}

impl TruncationSide {
    /// Returns the number of tokens that it has removed from the beginning.
    pub fn cut(self, tokens: &mut Vec<u32>, keep: usize) -> usize {
        let removed = if self == Self::Left { tokens.drain(..tokens.len().saturating_sub(keep)).len() } else { 0 };
        tokens.truncate(keep);
        tokens.shrink_to_fit();
        removed
    }
}
