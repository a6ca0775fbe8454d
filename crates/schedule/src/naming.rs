//! How an instance names the blocks of a sequence.

use distkv_kv::name::{BlockHash, Chain, ImageSpan, Salt, Variant};

use crate::planted::{Bug, planted};

#[derive(Clone, Debug)]
pub struct BlockNaming {
    fingerprint: Vec<u8>,
    pub(super) block_tokens: usize,
    /// See [`Chain::with_head`].
    pub(super) has_head: bool,
}

impl BlockNaming {
    /// `fingerprint` identifies the model.
    pub fn new(fingerprint: &[u8], block_tokens: usize) -> Self {
        Self { fingerprint: fingerprint.to_vec(), block_tokens, has_head: false }
    }

    /// The empty chain of a sequence.
    pub fn chain(&self, salt: Salt, variant: Variant, images: Vec<ImageSpan>) -> Chain {
        let salt = if planted(Bug::IgnoreSalt) { Salt::NONE } else { salt };
        let root = BlockHash::root(&self.fingerprint, salt.for_variant(variant));
        Chain::new(root, self.block_tokens).with_head(self.has_head).with_images(images)
    }
}
