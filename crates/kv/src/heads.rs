//! The attention heads of a layer. Debtor and creditor must agree on them.

use serde::{Deserialize, Serialize};

/// Layout of the heads in a fused QKV row: `heads` query heads, then `kv_heads`
/// key heads, then `kv_heads` value heads, each of `head_dim` elements.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct AttentionShape {
    /// Query heads.
    pub heads: usize,
    /// Key/value heads; divides `heads`.
    pub kv_heads: usize,
    /// Elements per head.
    pub head_dim: usize,
    /// Factor on the scores, usually 1/sqrt(head_dim).
    pub scale: f32,
    /// Set for multi-head latent attention (MLA) in the absorbed form. There is one KV head and no separate value: the
    /// first `latent` elements of a key are its value. An output head is padded with zeros to `head_dim`.
    pub latent: Option<usize>,
}

impl AttentionShape {
    /// Elements of all query heads of one row.
    pub const fn q_width(&self) -> usize {
        self.heads * self.head_dim
    }

    /// The head size by which a [`KvShape`](super::rblock::KvShape) counts. A layer of latents,
    /// `[block_tokens, head_dim]`, is as large as the keys and values of a head of half the size.
    pub const fn stored_head_dim(&self) -> usize {
        if self.latent.is_some() { self.head_dim / 2 } else { self.head_dim }
    }

    /// Half the elements that one token stores.
    pub const fn kv_width(&self) -> usize {
        self.kv_heads * self.stored_head_dim()
    }

    /// Elements of a fused QKV row.
    pub const fn qkv_width(&self) -> usize {
        self.q_width() + 2 * self.kv_width()
    }
}

/// The recent positions that a query attends to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Window {
    /// This many tokens, the query's own included.
    Sliding(u32),
    /// The context is cut into chunks of this many tokens, and a query attends within its own chunk.
    Chunk(u32),
}

impl Window {
    /// The most tokens that a query attends to.
    pub const fn tokens(self) -> u32 {
        let (Self::Sliding(tokens) | Self::Chunk(tokens)) = self;
        tokens
    }

    /// The first position that the query at `position` attends to. It never decreases with `position`.
    #[inline]
    pub const fn start(self, position: u32) -> u32 {
        match self {
            Self::Sliding(tokens) => position.saturating_sub(tokens - 1),
            Self::Chunk(tokens) => position - position % tokens,
        }
    }
}

/// Attention in one layer of a model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LayerAttention {
    /// Head counts and size.
    pub heads: AttentionShape,
    /// `None` for full attention.
    pub window: Option<Window>,
    /// Index of the layer whose keys and values it uses. Several layers may share one.
    pub kv: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_slides_and_a_chunk_jumps() {
        assert_eq!([0, 2, 3, 5, 6].map(|position| Window::Sliding(3).start(position)), [0, 0, 1, 3, 4]);
        assert_eq!([0, 2, 3, 5, 6].map(|position| Window::Chunk(3).start(position)), [0, 0, 3, 3, 6]);
    }
}
