//! The experts that have computed a request's tokens, for a trainer that replays the routing.
//!
//! KV blocks do not hold them. The engine keeps them by the same names in a [`RoutingCache`], and a request reuses cached KV
//! only as far as that reaches.

use std::collections::{HashMap, VecDeque};

use distkv_kv::name::{BlockHash, Chain};
use distkv_schedule::tokens::SequenceTokens;

use super::handle::{EngineOutput, EngineRequest};

const CACHE_BYTES: usize = 256 << 20;

pub(super) struct RoutingCache {
    /// The elements of a token's row.
    width: usize,
    block_tokens: usize,
    blocks: HashMap<BlockHash, Box<[u16]>>,
    /// The oldest first.
    order: VecDeque<BlockHash>,
}

impl RoutingCache {
    pub fn new(width: usize, block_tokens: usize) -> Self {
        Self { width, block_tokens, blocks: HashMap::new(), order: VecDeque::new() }
    }

    /// Begins with what is known of the tokens that `request` wants, from position `from` on. `weights` are the engine's.
    pub fn begin(&self, request: &EngineRequest, from: usize, weights: Option<[u8; 32]>) -> Recording {
        let EngineRequest { prompt, resume, images, salt, .. } = request;
        let root = BlockHash::root(&[], salt.for_variant(request.variant(weights)));
        let chain = Chain::new(root, self.block_tokens).with_images(images.iter().map(|it| it.span.clone()).collect());
        // A row is reported before the token that follows it.
        let reported = if resume.is_empty() { from } else { prompt.len() + resume.len() - 1 };
        let first = if resume.is_empty() { from - from % self.block_tokens } else { reported };
        let mut recording = Recording { from, reported, first, rows: Vec::new(), named: 0, chain };
        if resume.is_empty() {
            recording.chain.extend(&prompt[..prompt.len().saturating_sub(1)]);
            let names = recording.chain.names().iter().skip(first / self.block_tokens);
            names.map_while(|name| self.blocks.get(&name.hash)).for_each(|rows| recording.rows.extend(rows));
        }
        recording.named = recording.end(self).div_ceil(self.block_tokens);
        recording
    }

    fn insert(&mut self, name: BlockHash, rows: &[u16]) {
        if self.blocks.insert(name, rows.into()).is_none() {
            self.order.push_back(name);
        }
        if self.order.len() * size_of_val(rows) > CACHE_BYTES {
            self.order.pop_front().map(|oldest| self.blocks.remove(&oldest));
        }
    }
}

/// The rows of one request that have yet to be reported or cached.
pub(super) struct Recording {
    /// The first position that the client wants, and the first that it lacks.
    from: usize,
    reported: usize,
    /// The position of the first of `rows`.
    first: usize,
    rows: Vec<u16>,
    /// The blocks before this one are not for the cache.
    named: usize,
    chain: Chain,
}

impl Recording {
    /// The first position whose row is unknown.
    pub fn end(&self, cache: &RoutingCache) -> usize {
        self.first + self.rows.len() / cache.width
    }

    /// Takes the `rows` of a step from `position` on. A token that is computed again keeps its first row.
    pub fn add(&mut self, position: usize, rows: &[u16], cache: &RoutingCache) {
        let known = self.end(cache).checked_sub(position).expect("no token is skipped");
        self.rows.extend(rows.get(known * cache.width..).unwrap_or_default());
    }

    /// Returns the rows that the client lacks, and caches those of the whole blocks of `tokens`.
    pub fn report(&mut self, tokens: &SequenceTokens, cache: &mut RoutingCache) -> EngineOutput {
        let end = self.end(cache);
        let width = cache.width;
        let size = cache.block_tokens;
        let first = self.first;
        let at = |position: usize| (position - first) * width;
        let output = EngineOutput::Routing {
            offset: (self.reported - self.from) * width,
            experts: self.rows[at(self.reported)..].to_vec(),
        };
        tokens.name(&mut self.chain, end.min(tokens.len()));
        for (block, name) in self.chain.names().iter().enumerate().skip(self.named) {
            cache.insert(name.hash, &self.rows[at(block * size)..at((block + 1) * size)]);
        }
        self.named = self.named.max(self.chain.names().len());
        self.reported = end;
        self.first = end.min(self.named * size);
        self.rows.drain(..at(self.first));
        output
    }
}
