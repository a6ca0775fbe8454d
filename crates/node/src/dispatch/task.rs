//! A request as its dispatcher has it, and what the node tells the dispatcher about the cluster.

use std::sync::{Arc, OnceLock};

use distkv_cluster::control::cost::Sizes;
use distkv_cluster::dispatch::message::{MAX_TOKENS, RunnerOutput, Status};
use distkv_cluster::dispatch::{Cluster, Holder, Payload};
use distkv_cluster::policy::routing::Prompt;
use distkv_cluster::updates::state::Hash;
use distkv_kv::name::{BlockHash, Chain, Salt, Variant};
use distkv_kv::rblock::NodeId;

use super::work::{Detail, TokenizedRequest};
use crate::catalog::{self, ModelSite};
use crate::model::Model;
use crate::node::Node;
use crate::peer::MAX_MESSAGE_BYTES;

/// For a model that no node has loaded yet. Only loads are then priced.
const UNKNOWN_SIZES: Sizes = Sizes { block_tokens: 16, layers: 1, token_bytes: 1, query_bytes: 1, top_k: None };

#[derive(Clone)]
pub struct DispatchedWork {
    pub work: Arc<TokenizedRequest>,
    pub max_tokens: usize,
    pub model: Arc<Model>,
    /// Shared by the choices of one prompt.
    pub blocks: Arc<PromptBlocks>,
}

/// The names of a prompt's blocks, as the first of its holders that has been loaded would give them.
#[derive(Default)]
pub struct PromptBlocks {
    naming: OnceLock<Naming>,
    chain: OnceLock<Chain>,
}

/// What the names of blocks depend on, besides the request.
#[derive(Clone, Copy, PartialEq)]
struct Naming {
    fingerprint: Hash,
    sizes: Sizes,
    has_head: bool,
    variant: Option<Hash>,
    tower: Option<Hash>,
    salt: Salt,
    reuses_prefixes: bool,
}

impl Naming {
    fn of(site: &ModelSite, work: &TokenizedRequest) -> Option<Self> {
        let facts = site.facts?;
        Some(Self {
            fingerprint: facts.identity.blocks,
            sizes: facts.identity.sizes,
            has_head: facts.identity.has_head,
            variant: facts.variant,
            tower: facts.tower.filter(|_| !work.images.is_empty()),
            salt: work.salts.of(site.group.listing.separation),
            reuses_prefixes: site.reuses_prefixes,
        })
    }
}

impl DispatchedWork {
    /// Takes about 5 ns per token, once.
    pub fn prompt(&self) -> Prompt<'_> {
        let Self { work, model, blocks, .. } = self;
        let tokens = self.work.prompt.len();
        let Some(naming) = blocks.naming.get() else { return Prompt { names: &[], tokens, sizes: UNKNOWN_SIZES } };
        let chain = blocks.chain.get_or_init(|| {
            let variant =
                Variant { weights: naming.variant, adapter: model.target.adapter.as_ref().and_then(|it| it.id) };
            let root = BlockHash::root(&naming.fingerprint, naming.salt.for_variant(variant));
            let layout = model.text.images().zip(naming.tower).map(|(it, tower)| it.clone().with_fingerprint(tower));
            let images = layout.and_then(|layout| layout.locate(&work.prompt, &work.images).ok()).unwrap_or_default();
            let chain = Chain::new(root, naming.sizes.block_tokens as usize).with_head(naming.has_head);
            let mut chain = chain.with_images(images.into_iter().map(|image| image.span).collect());
            // Logits are needed for the last token, and with `prompt_logprobs` for all, so those are never reused.
            if naming.reuses_prefixes && !work.prompt_logprobs {
                chain.extend(&work.prompt[..tokens - 1 + chain.lookahead()]);
            }
            chain
        });
        Prompt { names: chain.names(), tokens, sizes: naming.sizes }
    }
}

impl Payload for DispatchedWork {
    type Detail = Detail;

    fn allows(&self, output: &RunnerOutput<Detail>) -> bool {
        self.work.allows(output, self.max_tokens, self.model.vocab)
    }

    fn stops_at(&self, token: u32) -> bool {
        self.work.stop_tokens.contains(&token)
    }
}

impl Cluster<DispatchedWork> for Node {
    fn holders(&self, DispatchedWork { work, max_tokens, model, blocks }: &DispatchedWork) -> Vec<Holder> {
        let table = self.catalog.table();
        let context = work.context() + max_tokens;
        let is_sendable = context <= MAX_TOKENS && work.bytes() + 4 * max_tokens <= MAX_MESSAGE_BYTES;
        let stays = !is_sendable || self.member.places_locally && model.own.is_some();
        // A request without a limit of its own may begin at a node with a shorter context, and moves on at the end of that.
        let least = if context == model.max_len { context.min(work.prompt.len() + 1) } else { context };
        let fits = |site: &&ModelSite| {
            let takes_it = least <= site.outline.max_len && (work.images.is_empty() || site.outline.takes_images);
            takes_it && (site.group.is_own || !stays) && (site.is_batch_invariant || !model.is_batch_invariant)
        };
        let mut holders = Vec::new();
        let mut add = |site: &ModelSite, is_wanted: &dyn Fn(NodeId) -> bool| {
            let naming = Naming::of(site, work);
            let weights = site.facts.map(|facts| facts.identity.source);
            let shares_names = naming.is_some_and(|naming| naming == *blocks.naming.get_or_init(|| naming));
            let nodes = site.group.nodes.iter().filter(|node| is_wanted(**node));
            holders.extend(nodes.map(|node| Holder { node: *node, model: site.id, weights, shares_names }));
        };
        table.holders(&model.target).filter(fits).for_each(|site| add(site, &|_| true));
        if model.pin.is_some() && !table.replicas.is_empty() {
            table.replicas.iter().filter(fits).for_each(|site| add(site, &|node| catalog::is_loaded(self, site, node)));
            holders.sort_by_key(|holder| holder.node);
            holders.dedup_by_key(|holder| holder.node);
        }
        holders
    }

    fn may_lack_holders(&self) -> bool {
        catalog::is_incomplete(self)
    }

    fn prompt<'a>(&self, task: &'a DispatchedWork) -> Prompt<'a> {
        task.prompt()
    }

    fn status(&self) -> Status {
        let instances = self.host.residents().into_iter().map(|instance| {
            let requests = instance.activity.count().try_into().unwrap_or(u32::MAX);
            (instance.id, instance.engine.stats().load().limited_to(requests))
        });
        Status { instances: instances.collect(), residency: self.residence.row() }
    }
}
