//! The attention heads of a layer. Debtor and creditor must agree on them.

/// Layout of the heads in a fused QKV row: `heads` query heads, then `kv_heads`
/// key heads, then `kv_heads` value heads, each of `head_dim` elements.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct AttentionShape {
    /// Query heads.
    pub heads: usize,
    /// Key/value heads; divides `heads`.
    pub kv_heads: usize,
    /// Elements per head.
    pub head_dim: usize,
    /// Factor on the scores, usually 1/sqrt(head_dim).
    pub scale: f32,
}

impl AttentionShape {
    /// Elements of all query heads of one row.
    pub const fn q_width(&self) -> usize {
        self.heads * self.head_dim
    }

    /// Elements of all key (or value) heads of one row.
    pub const fn kv_width(&self) -> usize {
        self.kv_heads * self.head_dim
    }

    /// Elements of a fused QKV row.
    pub const fn qkv_width(&self) -> usize {
        self.q_width() + 2 * self.kv_width()
    }
}

/// Attention in one layer of a model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LayerAttention {
    /// Head counts and size.
    pub heads: AttentionShape,
    /// Sliding window in tokens, the current one included; `None` for full attention.
    pub window: Option<u32>,
    /// Index of the layer whose keys and values it uses. Several layers may share one.
    pub kv: usize,
}
