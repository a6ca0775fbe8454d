//! Content names of full rBlocks. A name hashes the model fingerprint, the request's salt and model variant, the layer
//! group, and all tokens and images up to the block's end, so it means the same in every process and on every disk.
//!
//! The disk tier stores these names: changing a hash input or the segment boundaries changes its format.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// Separates tenants: requests with different salts share no cached blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Salt(pub [u8; 16]);

impl Salt {
    /// The salt of requests that set none.
    pub const NONE: Self = Self([0; 16]);

    /// Derives a salt that differs from this one, and for each `secret`.
    pub fn with(self, secret: &[u8]) -> Self {
        Self(finish(blake3::Hasher::new_derive_key("distkv cache salt v1").update(&self.0).update(secret)))
    }

    /// The salt of the blocks that `variant` computes. No client's secret yields it, because its derivation differs.
    pub fn for_variant(self, variant: Variant) -> Self {
        if variant == Variant::default() {
            return self;
        }
        let mut hasher = blake3::Hasher::new_derive_key("distkv model variant v1");
        hasher.update(&self.0);
        for content in [variant.weights, variant.adapter.map(|id| id.0)] {
            hasher.update(&[content.is_some().into()]).update(&content.unwrap_or_default());
        }
        Self(finish(&hasher))
    }
}

/// The hash of a LoRA adapter's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AdapterId(pub [u8; 32]);

/// How the model that computes a sequence differs from the one that its instance started with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Variant {
    /// The hash of the weights, if they have been replaced.
    pub weights: Option<[u8; 32]>,
    pub adapter: Option<AdapterId>,
}

/// Hash of a full block and of everything before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BlockHash(pub [u8; 16]);

impl BlockHash {
    /// The hash that precedes a sequence's first block. `fingerprint` covers everything that changes the KV of given
    /// tokens.
    pub fn root(fingerprint: &[u8], salt: Salt) -> Self {
        Self(finish(blake3::Hasher::new_derive_key("distkv prefix root v2").update(&salt.0).update(fingerprint)))
    }

    /// The hash of the block of `tokens` that follows this one.
    pub fn then(self, tokens: &[u32]) -> Self {
        let mut key = *b"................distkv block v2.";
        key[..16].copy_from_slice(&self.0);
        let mut hasher = blake3::Hasher::new_keyed(&key);
        let mut bytes = [0; 1024];
        for part in tokens.chunks(bytes.len() / 4) {
            for (slot, token) in bytes.as_chunks_mut::<4>().0.iter_mut().zip(part) {
                slot.copy_from_slice(&token.to_le_bytes());
            }
            hasher.update(&bytes[..part.len() * 4]);
        }
        Self(finish(&hasher))
    }

    /// The hash that precedes the block in which `image` begins.
    fn with_image(self, image: &ImageSpan) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("distkv block image v1");
        Self(finish(hasher.update(&self.0).update(&(image.tokens.start as u64).to_le_bytes()).update(&image.content)))
    }
}

/// The tokens of a prompt that stand for an image. They are the same for all images of one size.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ImageSpan {
    /// From the first placeholder to the last.
    pub tokens: Range<usize>,
    /// Hash of everything that determines the image's embeddings.
    pub content: [u8; 32],
    /// With multimodal RoPE: by how much the positions of the following tokens are lower than their indices.
    pub shift: u32,
}

fn finish(hasher: &blake3::Hasher) -> [u8; 16] {
    let hash = hasher.finalize();
    std::array::from_fn(|i| hash.as_bytes()[i])
}

/// A run of consecutive blocks, the unit in which nodes advertise what they have cached.
///
/// Segments grow with their position, four per doubling, so a context of n blocks has O(log n) of them. A segment is
/// identified by the hash of its first block (upper 56 bits) and its ordinal (lower 8). Contexts that diverge inside a
/// segment therefore share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Segment(pub u64);

impl Segment {
    /// The block indices of the segment that contains block `index`.
    pub fn range_of(index: usize) -> Range<usize> {
        let len = 1 << Self::log_len(index);
        let start = index / len * len;
        start..start + len
    }

    /// The number of blocks in this segment. Any value is safe, including one received from a peer.
    pub fn blocks(self) -> u64 {
        1 << ((self.0 as u8 / 4).max(1) + 1).min(40)
    }

    fn log_len(index: usize) -> u32 {
        index.max(16).ilog2() - 2
    }

    fn starting_at(index: usize, first: BlockHash) -> Self {
        let log_len = Self::log_len(index);
        let ordinal = (log_len as usize - 2) * 4 + (index >> log_len);
        Self(u64::from_le_bytes(std::array::from_fn(|i| first.0[i])) << 8 | ordinal as u64)
    }
}

/// The name under which a full block is cached. `hash` alone identifies the content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BlockName {
    pub hash: BlockHash,
    pub segment: Segment,
}

impl BlockName {
    /// Size of the encoding.
    pub const BYTES: usize = 24;

    /// The name of the same tokens' block in a layer group, given this one in group 0. All sliding-window groups share
    /// a segment, because their blocks are useful only together.
    pub fn in_group(self, group: usize) -> Self {
        const STEP: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        let hash = u128::from_le_bytes(self.hash.0).wrapping_add(STEP.wrapping_mul(group as u128));
        let segment = if group == 0 { self.segment.0 } else { self.segment.0 ^ u64::MAX << 8 };
        Self { hash: BlockHash(hash.to_le_bytes()), segment: Segment(segment) }
    }

    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..16].copy_from_slice(&self.hash.0);
        bytes[16..].copy_from_slice(&self.segment.0.to_le_bytes());
        bytes
    }

    pub fn from_bytes(bytes: [u8; Self::BYTES]) -> Self {
        let segment = Segment(u64::from_le_bytes(std::array::from_fn(|i| bytes[16 + i])));
        Self { hash: BlockHash(std::array::from_fn(|i| bytes[i])), segment }
    }
}

/// The names of a sequence's full blocks, in token order. Clones share them until they name a further block.
#[derive(Clone, Debug)]
pub struct Chain {
    root: BlockHash,
    block_tokens: usize,
    images: Vec<ImageSpan>,
    /// The tokens after a block that its name covers too.
    lookahead: usize,
    names: Arc<Vec<BlockName>>,
}

impl Chain {
    pub fn new(root: BlockHash, block_tokens: usize) -> Self {
        assert!(block_tokens > 0);
        Self { root, block_tokens, images: Vec::new(), lookahead: 0, names: Arc::default() }
    }

    /// For a sequence with these images, in the order of their tokens. Call it before any block is named.
    pub fn with_images(self, images: Vec<ImageSpan>) -> Self {
        Self { images, ..self }
    }

    /// With a prediction head, the KV of a position depends on the next token. A block's name then covers the token that
    /// follows the block. Call it before any block is named.
    pub fn with_head(self, has_head: bool) -> Self {
        Self { lookahead: has_head.into(), ..self }
    }

    /// 1 [with a head](Self::with_head), and otherwise 0.
    pub fn lookahead(&self) -> usize {
        self.lookahead
    }

    /// True if both chains give the same tokens the same names.
    pub fn names_like(&self, other: &Self) -> bool {
        let Self { root, block_tokens, images, lookahead, names: _ } = other;
        (&self.root, &self.block_tokens, &self.images, &self.lookahead) == (root, block_tokens, images, lookahead)
    }

    /// The position of the first token of the first block without a name.
    pub fn end(&self) -> usize {
        self.names.len() * self.block_tokens
    }

    /// Names the blocks that `tokens` determine. They must begin with the tokens of all earlier calls.
    pub fn extend(&mut self, tokens: &[u32]) {
        self.append(tokens.get(self.end()..).unwrap_or_default());
    }

    /// Like [`extend`](Self::extend), given only the `tokens` from the [end](Self::end) on.
    pub fn append(&mut self, tokens: &[u32]) {
        let blocks = tokens.windows(self.block_tokens + self.lookahead).step_by(self.block_tokens);
        if blocks.len() == 0 {
            return;
        }
        if Arc::strong_count(&self.names) > 1 {
            // With spare capacity, or the first new name would copy all of them again.
            let mut own = Vec::with_capacity(self.names.len() * 9 / 8 + blocks.len());
            own.extend_from_slice(&self.names);
            self.names = own.into();
        }
        let names = Arc::make_mut(&mut self.names);
        names.reserve(blocks.len());
        for block in blocks {
            let index = names.len();
            let last = names.last();
            let before = |index: usize| self.images.partition_point(|it| it.tokens.start < index * self.block_tokens);
            let images = self.images[before(index)..before(index + 1)].iter();
            let hash = images.fold(last.map_or(self.root, |last| last.hash), BlockHash::with_image).then(block);
            let segment = match last {
                Some(last) if Segment::range_of(index).start != index => last.segment,
                _ => Segment::starting_at(index, hash),
            };
            names.push(BlockName { hash, segment });
        }
    }

    pub fn names(&self) -> &[BlockName] {
        &self.names
    }
}

/// Counts a tier's blocks per segment, and tracks which counts have changed.
#[derive(Debug, Default)]
pub struct SegmentCounts {
    counts: BTreeMap<Segment, u32>,
    changed: BTreeSet<Segment>,
}

impl SegmentCounts {
    pub fn add(&mut self, segment: Segment) {
        *self.counts.entry(segment).or_default() += 1;
        self.changed.insert(segment);
    }

    pub fn remove(&mut self, segment: Segment) {
        match self.counts.get_mut(&segment) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) => drop(self.counts.remove(&segment)),
            None => debug_assert!(false, "{segment:?} has no blocks"),
        }
        self.changed.insert(segment);
    }

    pub fn mark_all_changed(&mut self) {
        self.changed.extend(self.counts.keys());
    }

    /// The current count of every segment that has changed since the last call; 0 if the segment is gone.
    pub fn take_changed(&mut self) -> Vec<(Segment, u32)> {
        let count = |segment| (segment, self.counts.get(&segment).copied().unwrap_or(0));
        std::mem::take(&mut self.changed).into_iter().map(count).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_a_head_a_name_covers_the_next_token() {
        let names = |tokens: &[u32]| {
            let mut chain = Chain::new(BlockHash::root(b"model", Salt::NONE), 2).with_head(true);
            (0..=tokens.len()).for_each(|end| chain.extend(&tokens[..end]));
            chain.names().to_vec()
        };
        let [short, long, other] = [&[1, 2, 3, 4][..], &[1, 2, 3, 4, 5], &[1, 2, 3, 4, 6]].map(names);
        assert_eq!((short.len(), long.len()), (1, 2));
        assert!(short[0] == long[0] && long[0] == other[0] && long[1] != other[1]);
    }

    fn chain(fingerprint: &[u8], salt: Salt, tokens: &[u32]) -> Vec<BlockName> {
        let mut chain = Chain::new(BlockHash::root(fingerprint, salt), 2);
        chain.extend(&tokens[..tokens.len() / 2]);
        chain.extend(tokens);
        chain.names().to_vec()
    }

    #[test]
    fn a_name_depends_on_model_salt_and_all_earlier_tokens() {
        let names = chain(b"model", Salt::NONE, &[1, 2, 3, 4, 5]);
        assert_eq!(names.len(), 2);
        assert_eq!(chain(b"model", Salt::NONE, &[1, 2, 3, 4, 9, 9])[..2], names);
        for other in [
            chain(b"other", Salt::NONE, &[1, 2, 3, 4]),
            chain(b"model", Salt::NONE.with(b""), &[1, 2, 3, 4]),
            chain(b"model", Salt::NONE, &[0, 2, 3, 4]),
        ] {
            assert_ne!(other[1].hash, names[1].hash);
        }
        assert_ne!(Salt::NONE.with(b"a").with(b"b"), Salt::NONE.with(b"ab"));
        assert_eq!(BlockName::from_bytes(names[1].to_bytes()), names[1]);
    }

    #[test]
    fn each_variant_has_a_salt_of_its_own() {
        let variant = |weights, adapter: Option<_>| Variant { weights, adapter: adapter.map(AdapterId) };
        let salt = Salt::NONE.with(b"tenant");
        let contents = [None, Some([0; 32]), Some([1; 32])];
        let salts = contents.iter().flat_map(|weights| contents.map(|adapter| variant(*weights, adapter)));
        let mut salts: Vec<_> = salts.map(|variant| salt.for_variant(variant)).collect();
        assert_eq!(salts[0], salt, "the names of the base model do not change");
        salts.extend([Salt::NONE.for_variant(variant(None, contents[2])), salt.with(&[1; 32])]);
        assert_eq!(salts.iter().collect::<std::collections::HashSet<_>>().len(), 11);
    }

    #[test]
    fn an_image_changes_the_names_from_its_first_token_on() {
        let names = |start: usize, content: u8| {
            let image = ImageSpan { tokens: start..7, content: [content; 32], shift: 0 };
            let mut chain = Chain::new(BlockHash::root(b"model", Salt::NONE), 2).with_images(vec![image]);
            chain.extend(&[7; 10]);
            chain.names().iter().map(|name| name.hash).collect::<Vec<_>>()
        };
        let text = chain(b"model", Salt::NONE, &[7; 10]).iter().map(|name| name.hash).collect();
        for other in [names(3, 2), names(2, 1), text] {
            let is_shared: Vec<_> = names(3, 1).iter().zip(&other).map(|(a, b)| a == b).collect();
            assert_eq!(is_shared, [true, false, false, false, false]);
        }
    }

    #[test]
    fn names_differ_between_layer_groups() {
        let name = chain(b"model", Salt::NONE, &[1, 2])[0];
        let [full, first, second] = [0, 1, 2].map(|group| name.in_group(group));
        assert_eq!(full, name);
        assert!(full.hash != first.hash && first.hash != second.hash && full.hash != second.hash);
        assert!(first.segment == second.segment && first.segment != full.segment);
        assert_eq!(first.segment.blocks(), full.segment.blocks());
    }

    #[test]
    fn segments_tile_the_context_and_know_their_length() {
        let names = chain(b"model", Salt::NONE, &(0..20_000).collect::<Vec<_>>());
        let mut start = 0;
        for run in names.chunk_by(|a, b| a.segment == b.segment) {
            let range = Segment::range_of(start + run.len() - 1);
            assert_eq!((range.start, range.len() as u64), (start, run[0].segment.blocks()));
            assert!(range.len() <= 4.max(start / 4));
            start += run.len();
            assert!(start == range.end || start == names.len());
        }
    }
}
