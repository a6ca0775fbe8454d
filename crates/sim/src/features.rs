//! The engine's features that change a step, but not the tokens: run-ahead, speculation, images, adapters and
//! prompt logprobs.

use distkv_kv::groups::LocalGroups;
use distkv_kv::name::{AdapterId, BlockHash, Chain, ImageSpan, Salt, Variant};
use distkv_kv::step::HeadKind;
use distkv_schedule::images::Images;
use distkv_workload::{Job, mix};
use rand::{Rng, RngExt};

use super::config::Setup;
use super::oracle::FINGERPRINT;
use super::toy;

/// About one token in this many starts an image.
const IMAGE_DISTANCE: u64 = 40;
const MAX_IMAGE_TOKENS: u64 = 8;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features {
    /// The device samples, and gets its next step before the host has the tokens.
    pub runs_ahead: bool,
    /// The most tokens in a proposal.
    pub proposed_tokens: u64,
    /// The model's prediction head, which makes about half of the proposals.
    pub head: Option<HeadKind>,
    pub images: Option<ImageAttention>,
    /// A job's tenant stands for an adapter instead of a cache salt.
    pub has_adapters: bool,
    /// Every second request wants the logprobs of its prompt.
    pub scores_prompts: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImageAttention {
    Causal,
    Bidirectional,
}

impl Features {
    pub fn draw(rng: &mut impl Rng) -> Self {
        let attention = if rng.random_bool(0.5) { ImageAttention::Causal } else { ImageAttention::Bidirectional };
        let features = Self {
            runs_ahead: rng.random_bool(0.5),
            proposed_tokens: if rng.random_bool(0.3) { rng.random_range(1..=5) } else { 0 },
            images: rng.random_bool(0.3).then_some(attention),
            has_adapters: rng.random_bool(0.3),
            scores_prompts: rng.random_bool(0.3) && attention == ImageAttention::Causal,
            head: draw_head(rng),
        };
        Self { proposed_tokens: features.proposed_tokens.max(2 * u64::from(features.head.is_some())), ..features }
    }

    pub fn salt_and_variant(&self, job: &Job) -> (Salt, Variant) {
        // A cluster with many models has more than 256 tenants, so the id depends on all bytes.
        let mut id = [job.tenant as u8; 32];
        id.iter_mut().zip((job.tenant >> 8).to_le_bytes()).for_each(|(byte, higher)| *byte ^= higher);
        let adapter = (self.has_adapters && job.tenant > 0).then_some(AdapterId(id));
        (if adapter.is_some() { Salt::NONE } else { job.salt() }, Variant { adapter, weights: None })
    }

    /// The tokens determine where the images are, so that prompts with a common prefix have the same.
    pub fn images(&self, prompt: &[u32]) -> Images {
        let mut spans = Vec::new();
        let mut at = 0;
        while at < prompt.len() && self.images.is_some() {
            let word = mix(prompt[at].into(), at as u64);
            let tokens = at..at + 1 + (word / IMAGE_DISTANCE % MAX_IMAGE_TOKENS) as usize;
            let is_image = word.is_multiple_of(IMAGE_DISTANCE) && tokens.end <= prompt.len();
            at = if is_image { tokens.end } else { at + 1 };
            spans.extend(is_image.then_some(ImageSpan { tokens, content: [word as u8; 32], shift: 0 }));
        }
        Images::new(spans, self.images == Some(ImageAttention::Bidirectional))
    }

    /// The local blocks that the windows of the job's largest bidirectional image take from its context.
    pub fn image_blocks(&self, prompt: &[u32], setup: &Setup) -> usize {
        let (LocalGroups::Windows(windows), Some(ImageAttention::Bidirectional)) = (setup.local_groups, self.images)
        else {
            return 0;
        };
        let longest = self.images(prompt).spans().iter().map(|image| image.tokens.len()).max();
        longest.map_or(0, |tokens| windows.groups * (tokens.div_ceil(setup.cost.block_tokens as usize) + 1))
    }

    /// The names of the prompt's blocks, if they depend on more than the job's salt and tokens.
    pub fn names(&self, job: &Job, prompt: &[u32], block_tokens: u32) -> Option<Chain> {
        let head_has_kv = self.head == Some(HeadKind::OwnKv);
        (self.has_adapters || head_has_kv || self.images.is_some()).then(|| {
            let (salt, variant) = self.salt_and_variant(job);
            let chain = Chain::new(BlockHash::root(FINGERPRINT, salt.for_variant(variant)), block_tokens as usize);
            let mut chain = chain.with_head(head_has_kv).with_images(self.images(prompt).spans().to_vec());
            chain.extend(prompt);
            chain
        })
    }

    /// A draft of what follows `tokens`. Some are empty, and about every fourth token is wrong.
    pub fn proposal(&self, tenant: u64, tokens: &[u32]) -> Vec<u32> {
        draft(tenant, tokens, (mix(tokens.len() as u64, 0) % (self.proposed_tokens + 1)) as u32)
    }
}

/// A quarter of the models have a head, and a third of those heads share the model's KV.
fn draw_head(rng: &mut impl Rng) -> Option<HeadKind> {
    let word: u64 = rng.random();
    (word <= u64::MAX / 4).then_some(if word.is_multiple_of(3) { HeadKind::SharedKv } else { HeadKind::OwnKv })
}

/// The `count` tokens that follow `tokens`, of which about every fourth is wrong.
pub fn draft(tenant: u64, tokens: &[u32], count: u32) -> Vec<u32> {
    let is_wrong = |index: u64| mix(tokens.len() as u64, index).is_multiple_of(4);
    let right = toy::reference(tenant, tokens, count);
    right.into_iter().zip(1..).map(|(token, index)| token ^ u32::from(is_wrong(index))).collect()
}
