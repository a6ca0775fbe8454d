//! The rBlock: the KV of a short run of consecutive tokens of one sequence;
//! the unit of allocation, placement, lending and movement (paper, section
//! "rManager").

use std::fmt;

use serde::{Deserialize, Serialize};

use super::heads::AttentionShape;

/// Tokens of an rBlock unless configured otherwise.
pub const DEFAULT_BLOCK_TOKENS: usize = 16;

/// Names a node for the life of its process. It is equal to the id of the node's first instance.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl NodeId {
    pub const fn first_instance(self) -> InstanceId {
        InstanceId(self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{:016x}", self.0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.first_instance().fmt(f)
    }
}

/// Names one instance of a node. Each load has a new id, so nothing that was meant for one instance can reach the next.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InstanceId(pub u64);

impl InstanceId {
    /// Set in the id of a host tier, clear in the id of an instance.
    const HOST_TIER: u64 = 1 << 63;
    /// The bits that count a node's instances.
    const SERIAL: u64 = 0xffff << 32;

    /// An instance id made from arbitrary bits.
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits & !Self::HOST_TIER)
    }

    /// The id under which the host memory behind this instance's GPU is a creditor. Loans and lanes refer to a pool, so
    /// the second pool needs its own id; it is not a member of the cluster.
    pub const fn host_tier(self) -> Self {
        Self(self.0 | Self::HOST_TIER)
    }

    pub const fn is_host_tier(self) -> bool {
        self.0 & Self::HOST_TIER != 0
    }

    /// The node of this instance or pool.
    pub const fn node(self) -> NodeId {
        NodeId(self.0 & !(Self::HOST_TIER | Self::SERIAL))
    }

    /// The id of the node's next instance.
    pub const fn next(self) -> Self {
        Self(self.node().0 | (self.0 & Self::SERIAL).wrapping_add(1 << Self::SERIAL.trailing_zeros()) & Self::SERIAL)
    }

    /// The instance that owns the pool with this id.
    pub const fn owner(self) -> Self {
        Self::from_bits(self.0)
    }
}

impl fmt::Debug for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "i{:016x}", self.0)
    }
}

impl fmt::Display for InstanceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// One grant of a creditor's rBlocks to a debtor, from reserve to repay.
/// Unique within the creditor's life: chosen by the creditor, never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LoanId(pub u32);

/// Index of a physical rBlock in its instance's pool; the same index is valid
/// in every layer.
pub type BlockIndex = u32;

/// Element type of keys and values in a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KvDtype {
    /// bfloat16, the default.
    Bf16,
    /// IEEE half precision.
    F16,
    /// IEEE single precision.
    F32,
    /// 8-bit float E4M3: three bits of mantissa, and values clamped to ±448.
    Fp8,
}

impl KvDtype {
    /// Bytes of one element.
    pub const fn size(self) -> usize {
        match self {
            Self::Bf16 | Self::F16 => 2,
            Self::F32 => 4,
            Self::Fp8 => 1,
        }
    }
}

/// Shape of an rBlock, which holds the KV of one [layer group](super::groups).
///
/// Physical layout: per layer one pool `[blocks, 2 (k, v), kv_heads, block_tokens, head_dim]`, so that one layer of an
/// rBlock is one contiguous run of [`layer_bytes`](Self::layer_bytes) bytes. If a model has two kinds of heads, this
/// describes the wider kind, and several narrower layers share one pool layer; see [`locate`](Self::locate).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KvShape {
    /// Pool layers.
    pub layers: u32,
    /// KV heads per layer.
    pub kv_heads: u32,
    /// Elements per head.
    pub head_dim: u32,
    /// Tokens per rBlock.
    pub block_tokens: u32,
    pub dtype: KvDtype,
}

impl KvShape {
    /// The most that a peer accepts.
    pub const MAX_BLOCK_TOKENS: u32 = 4096;

    /// One layer with these heads, in blocks of the default size.
    pub fn of_one_layer(heads: &AttentionShape, dtype: KvDtype) -> Self {
        let kv_heads = heads.kv_heads as u32;
        let head_dim = heads.stored_head_dim() as u32;
        Self { layers: 1, kv_heads, head_dim, block_tokens: DEFAULT_BLOCK_TOKENS as u32, dtype }
    }

    /// The shape of an instance's rBlocks, which have `layers` layers of this shape in the pools of its ranks. If
    /// `token_parts` ranks divide a block's tokens, it counts all tokens, and correspondingly fewer elements per head.
    /// The size of a layer stays the same.
    pub const fn joined(&self, layers: u32, token_parts: u32) -> Self {
        Self { layers, block_tokens: self.block_tokens * token_parts, head_dim: self.head_dim / token_parts, ..*self }
    }

    /// Bytes of K (or of V) of one head in one layer of a block.
    pub const fn head_bytes(&self) -> usize {
        self.block_tokens as usize * self.head_dim as usize * self.dtype.size()
    }

    /// Bytes of one layer of a block, K and V.
    pub const fn layer_bytes(&self) -> usize {
        2 * self.kv_heads as usize * self.head_bytes()
    }

    /// Bytes of a block in all layers.
    pub const fn block_bytes(&self) -> usize {
        self.layers as usize * self.layer_bytes()
    }

    /// Bytes of KV of one token in all layers.
    pub const fn token_bytes(&self) -> usize {
        self.block_bytes() / self.block_tokens as usize
    }

    /// The shape of a layer with these heads, and how many such layers fit in a pool layer. `None` if that is not a
    /// whole number.
    pub fn with_heads(&self, kv_heads: usize, head_dim: usize) -> Option<(Self, u32)> {
        let shape = Self { kv_heads: kv_heads as u32, head_dim: head_dim as u32, ..*self };
        let ours = self.kv_heads as usize * self.head_dim as usize;
        match kv_heads.checked_mul(head_dim)? {
            0 => Some((shape, 1)),
            theirs => ours.is_multiple_of(theirs).then_some((shape, (ours / theirs) as u32)),
        }
    }

    /// For layer `index` of a group whose layers have these heads: its pool layer, and its byte offset in that layer of
    /// a block. `None` if the block has no such layer.
    pub fn locate(&self, heads: &AttentionShape, index: usize) -> Option<(usize, usize)> {
        let (shape, packed) = self.with_heads(heads.kv_heads, heads.stored_head_dim())?;
        let layer = index / packed as usize;
        let part = index % packed as usize;
        (layer < self.layers as usize).then_some((layer, part * shape.layer_bytes()))
    }

    /// Blocks that hold `tokens` tokens.
    pub const fn blocks_for(&self, tokens: usize) -> usize {
        tokens.div_ceil(self.block_tokens as usize)
    }
}

/// Consecutive tokens of one sequence in one physical block, as attention kernels take them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C)]
pub struct KvRun {
    /// Physical block.
    pub block: BlockIndex,
    /// Position in the sequence of the block's first token.
    pub position: u32,
    /// Tokens filled, 1 ..= `block_tokens`.
    pub tokens: u32,
}
