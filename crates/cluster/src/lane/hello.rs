//! The hello with which a debtor opens a lane. It describes the debtor's attention layers, so that a creditor needs no
//! model.

use std::collections::BTreeSet;
use std::ops::Range;

use distkv_kv::exchange::{MAX_SELECTED, QueryDtype};
use distkv_kv::heads::{AttentionShape, LayerAttention, Window};
use distkv_kv::rblock::{InstanceId, KvShape};
use distkv_kv::step::TokenPart;
use serde::{Deserialize, Serialize};

use super::wire::Key;
use distkv_codec::{DecodeError, Protocol, Result, at_most, check_shape, ensure};

const MAGIC: [u8; 4] = *b"DKvL";
/// Changes with the hello and with any message of [`wire`](super::wire).
const PROTOCOL: Protocol = Protocol { name: "lane protocol", version: 14 };
pub(super) const MAX_LAYERS: usize = 4096;
const MAX_HEADS: u32 = 4096;
const MAX_HEAD_DIM: u32 = 1024;
const MAX_ROWS: u32 = 1 << 16;
/// The most distinct head shapes in a model. A creditor's GPU keeps kernels loaded for each, because it cannot load
/// one while a stream waits for a debtor.
const MAX_HEAD_SHAPES: usize = 4;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LaneHello {
    pub debtor: InstanceId,
    /// The shape of the debtor's rBlocks, or of this rank's part of them.
    pub shape: KvShape,
    /// Query heads in each layer.
    pub heads: u32,
    /// The factor on the attention scores.
    pub scale: f32,
    /// See [`AttentionShape::latent`].
    pub latent: Option<u32>,
    /// Set for sparse attention: the most keys that a row selects.
    pub top_k: Option<u32>,
    #[serde(deserialize_with = "at_most::<MAX_LAYERS, _, _>")]
    pub layers: Vec<LayerKeys>,
    /// The most query rows in a step, which determines the size of the mailboxes.
    pub max_rows: u32,
    /// The type of queries and partials.
    pub queries: QueryDtype,
    /// Opens the debtor's inbox, into which the creditor writes partials.
    pub partial_key: Key,
    /// Offers a path that bypasses the hosts. On shared memory it opens the flags at which the debtor's GPU waits for
    /// partials; on other transports it opens the debtor's GPUDirect buffer.
    pub device_key: Option<Key>,
    /// Set if the debtor is one of several ranks of its instance.
    pub part: Option<BlockPart>,
}

/// The part of an rBlock that one rank holds. The instance's rBlock has the layers of all ranks, rank after rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockPart {
    pub first_layer: u32,
    /// The layers of the instance's rBlock.
    pub total_layers: u32,
    pub tokens: TokenPart,
}

/// The keys that one layer of the debtor's model attends to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerKeys {
    pub kv_heads: u32,
    /// The elements of each head, as stored.
    pub head_dim: u32,
    /// See [`LayerAttention::kv`]. Several layers may share their keys.
    pub kv: u32,
    pub window: Option<Window>,
}

impl LaneHello {
    /// The hello of a debtor with these attention `layers`, which are dense. It has one rank and offers no device path.
    pub fn new(
        debtor: InstanceId,
        shape: KvShape,
        layers: &[LayerAttention],
        max_rows: u32,
        queries: QueryDtype,
        partial_key: Key,
    ) -> Self {
        let first = layers.first().map(|layer| layer.heads);
        let (heads, scale) = first.map_or((0, 0.0), |first| (first.heads as u32, first.scale));
        let latent = first.and_then(|first| first.latent).map(|rank| rank as u32);
        let keys = |&LayerAttention { heads, window, kv }| LayerKeys {
            kv_heads: heads.kv_heads as u32,
            head_dim: heads.stored_head_dim() as u32,
            kv: kv as u32,
            window,
        };
        let layers = layers.iter().map(keys).collect();
        let device_key = None;
        let part = None;
        Self {
            debtor,
            shape,
            heads,
            scale,
            latent,
            top_k: None,
            layers,
            max_rows,
            queries,
            partial_key,
            device_key,
            part,
        }
    }

    /// The attention layers of the debtor's model.
    pub fn attention(&self) -> Vec<LayerAttention> {
        let layer = |&LayerKeys { kv_heads, head_dim, kv, window }| LayerAttention {
            heads: AttentionShape {
                heads: self.heads as usize,
                kv_heads: kv_heads as usize,
                // A latent takes the place of both a key and a value.
                head_dim: head_dim as usize * if self.latent.is_some() { 2 } else { 1 },
                scale: self.scale,
                latent: self.latent.map(|rank| rank as usize),
            },
            window,
            kv: kv as usize,
        };
        self.layers.iter().map(layer).collect()
    }

    /// The shape of the rBlocks that the debtor's instance borrows.
    pub fn instance_shape(&self) -> KvShape {
        self.part.map_or(self.shape, |part| self.shape.joined(part.total_layers, part.tokens.count))
    }

    /// The layers of the instance's rBlocks that this rank holds.
    pub fn pool_layers(&self) -> Range<u32> {
        let first = self.part.map_or(0, |part| part.first_layer);
        first..first.saturating_add(self.shape.layers)
    }

    /// The position of this rank's first token in the rBlock that begins at `position`.
    pub fn first_position(&self, position: u32) -> u32 {
        position.saturating_add(self.part.map_or(0, |part| part.tokens.index * self.shape.block_tokens))
    }

    pub fn encode(&self) -> Vec<u8> {
        [&MAGIC[..], &[PROTOCOL.version], &self.debtor.0.to_le_bytes(), &distkv_codec::to_vec(self)].concat()
    }

    /// Reads only the debtor's id, which precedes the other fields because it is checked for every write of KV.
    pub fn decode_debtor(bytes: &[u8]) -> Result<(InstanceId, &[u8])> {
        let rest =
            bytes.strip_prefix(&MAGIC).ok_or(DecodeError::Invalid("the connection is not meant to be a lane"))?;
        let (debtor, rest) = PROTOCOL.check_version(rest)?.split_first_chunk().ok_or(DecodeError::Truncated)?;
        Ok((InstanceId(u64::from_le_bytes(*debtor)), rest))
    }

    /// Decodes untrusted bytes, and checks everything that does not depend on the creditor's pool.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let (debtor, rest) = Self::decode_debtor(bytes)?;
        let hello: Self = distkv_codec::decode(rest)?;
        ensure(hello.debtor == debtor, "the hello names two debtors")?;
        hello.check().map(|()| hello)
    }

    fn check(&self) -> Result<()> {
        let Self { shape, heads, scale, .. } = *self;
        check_shape(&shape)?;
        if let Some(BlockPart { tokens: TokenPart { index, count }, .. }) = self.part {
            ensure(index < count && shape.head_dim.is_multiple_of(count), "the rank's share of the tokens is invalid")?;
        }
        ensure(self.pool_layers().end <= self.instance_shape().layers, "the rank's layers are outside the rBlock")?;
        ensure((1..=MAX_HEADS).contains(&heads), "the number of query heads is out of range")?;
        ensure((1..=MAX_ROWS).contains(&self.max_rows), "the number of query rows is out of range")?;
        ensure(scale.is_finite() && scale > 0.0, "the attention scale is not a positive number")?;
        let is_in_range = |top_k| (1..=MAX_SELECTED as u32).contains(&top_k);
        ensure(self.top_k.is_none_or(is_in_range), "the number of selected keys is out of range")?;
        for &LayerKeys { kv_heads, head_dim, kv, window } in &self.layers {
            ensure(kv_heads > 0 && heads.is_multiple_of(kv_heads), "the KV heads do not divide the query heads")?;
            let packed = shape
                .with_heads(kv_heads as usize, head_dim as usize)
                .filter(|_| (1..=MAX_HEAD_DIM).contains(&head_dim));
            ensure(packed.is_some_and(|(_, count)| kv / count < shape.layers), "a layer's keys do not fit the rBlock")?;
            ensure(window.is_none_or(|window| window.tokens() > 0), "a window is empty")?;
            let fills_layer = (kv_heads, head_dim, window) == (shape.kv_heads, shape.head_dim, None);
            ensure(self.top_k.is_none() || fills_layer, "selected keys do not fill a layer of the rBlock")?;
            let is_whole = (kv_heads, shape.kv_heads, head_dim) == (1, 1, shape.head_dim);
            let fits = |rank| is_whole && head_dim <= MAX_HEAD_DIM / 2 && (1..=2 * head_dim).contains(&rank);
            ensure(self.latent.is_none_or(fits), "the latent does not fit the rBlock")?;
        }
        let shapes: BTreeSet<_> = self.layers.iter().map(|layer| (layer.kv_heads, layer.head_dim)).collect();
        ensure((1..=MAX_HEAD_SHAPES).contains(&shapes.len()), "the model has no layers, or too many head shapes")
    }
}
