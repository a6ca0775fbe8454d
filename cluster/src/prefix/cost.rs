//! The cost model: predicted times of loading, fetching, attending in place and recomputing, from the ledger's
//! measurements or, where there are none yet, from nominal values for the kind of device. All times are in ns.
//!
//! [`ClusterLocator`] applies it to a request that an engine admits, and [`routing`](super::routing) to the choice of
//! that engine. Both are deterministic functions of the [`Directory`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::control::directory::{Directory, Hint, Prefills};
use crate::control::ledger::Ledger;
use crate::control::perf::{NOMINAL_CHUNK_ROWS, PerfModel, launch_wait_ns};
use crate::control::row::{LinkRow, Row, Tier};
use crate::kv::heads::AttentionShape;
use crate::kv::name::{BlockName, Segment};
use crate::kv::rblock::{InstanceId, KvShape};
use crate::kv::tiers::{CacheTier, DiskIndex, Source};
use crate::schedule::locate::{HalfWork, Locations, Locator, Query, Team, TeamQuery, ranges};

/// Nominal memory bandwidth in bytes/s and compute in FLOP/s.
const GPU: (f64, f64) = (3e12, 450e12);
const CPU: (f64, f64) = (30e9, 300e9);
/// Nominal bandwidths in bytes/s. They are optimistic, so that an unmeasured path is tried and thereby measured.
const BUS_BYTES_S: f64 = 25e9;
const DISK_BYTES_S: f64 = 3e9;
const SAME_HOST_BYTES_S: f64 = 10e9;
const NETWORK_BYTES_S: f64 = 5e9;
const NOMINAL_RTT_NS: f64 = 50e3;

/// Output tokens assumed for a request that allows more; `max_tokens` is usually far above the actual length.
const EXPECTED_OUTPUT_TOKENS: usize = 384;
/// Predictions are rough and recomputing occupies the device, so cached blocks are used unless that is slower by this
/// factor and by [`REUSE_SLACK_NS`].
const REUSE_BIAS: f64 = 1.5;
const REUSE_SLACK_NS: f64 = 20e6;
/// Most peers to load from, and most creditors to pin at, for one request.
const MAX_HOLDERS: usize = 8;
/// Most peers asked for the last advertised segment. The prompt may diverge from theirs inside it, and each miss costs
/// a round trip.
const MAX_FRONTIER_HOLDERS: usize = 3;
/// Holders are listed until their hints cover a segment this many times, because hints may be stale or overlap.
const COVERAGE: f64 = 2.0;
/// Predictions within this fraction of each other count as equal, and a hash decides.
const TIE: f64 = 0.02;
/// A nominal rate weighs as much as loads that take this many seconds, so that small loads, whose time is mostly
/// latency, hardly change the estimate.
const PRIOR_S: f64 = 0.1;
/// Weight that earlier measurements of a source keep at each new one.
const FORGET: f64 = 0.8;

/// The sizes of a model that determine costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    pub block_tokens: u32,
    pub layers: u32,
    /// KV bytes of one token, over all layers.
    pub token_bytes: u64,
    /// Bytes of one token's 16-bit attention queries, over all layers. A partial has about the same size.
    pub query_bytes: u64,
}

impl Sizes {
    /// The sizes of a model with these `heads` in each layer.
    pub fn of(shape: &KvShape, heads: &AttentionShape) -> Self {
        let head_dim = if heads.latent.is_some() { heads.head_dim as u64 } else { shape.head_dim.into() };
        let query_bytes = 2 * u64::from(shape.layers) * heads.heads as u64 * head_dim;
        let token_bytes = shape.token_bytes() as u64;
        Self { block_tokens: shape.block_tokens, layers: shape.layers, token_bytes, query_bytes }
    }

    /// Roofline estimate for a dense transformer, which has about 12 × hidden² weights per layer.
    fn nominal(&self, tier: Tier) -> Speed {
        let (bytes_s, flop_s) = if tier == Tier::Device { GPU } else { CPU };
        let (layers, query_bytes) = (f64::from(self.layers.max(1)), self.query_bytes as f64);
        let weights = 12.0 * layers * (query_bytes / 2.0 / layers).powi(2);
        let ns = |amount: f64, per_s: f64| (amount / per_s * 1e9) as f32;
        let (fixed_ns, row_ns) = (ns(2.0 * weights, bytes_s), ns(2.0 * weights, flop_s));
        Speed {
            decode: PerfModel { fixed_ns, row_ns, key_ns: ns(self.token_bytes as f64, bytes_s) },
            prefill: PerfModel { fixed_ns, row_ns, key_ns: ns(2.0 * query_bytes, flop_s) },
        }
    }
}

/// Tokens to prefill, and their query-key pairs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Work {
    pub rows: f64,
    pub pairs: f64,
}

impl Work {
    /// The tokens at `positions` of a context.
    pub fn of(positions: Range<usize>) -> Self {
        let rows = positions.len() as f64;
        Self { rows, pairs: rows * (positions.start + positions.end) as f64 / 2.0 }
    }

    pub fn add(&mut self, other: Self, times: f64) {
        self.rows += other.rows * times;
        self.pairs += other.pairs * times;
    }
}

/// Step times of one device. In `prefill`, `key_ns` is the time per query-key pair.
#[derive(Clone, Copy, Debug)]
pub(super) struct Speed {
    pub decode: PerfModel,
    pub prefill: PerfModel,
}

impl Speed {
    pub fn prefill_ns(&self, work: Work) -> f64 {
        f64::from(self.prefill.row_ns) * work.rows + f64::from(self.prefill.key_ns) * work.pairs
    }

    /// Attention of all of a request's queries over `keys` keys.
    fn attention_ns(&self, queries: Queries, keys: f64) -> f64 {
        keys * (f64::from(self.prefill.key_ns) * queries.rows + f64::from(self.decode.key_ns) * queries.steps)
    }
}

/// The queries that will attend to a cached prefix: `rows` in prefill, then one in each of `steps` decode steps.
#[derive(Clone, Copy, Debug)]
struct Queries {
    rows: f64,
    steps: f64,
}

pub(super) fn expected_steps(max_output_tokens: usize) -> f64 {
    max_output_tokens.clamp(1, EXPECTED_OUTPUT_TOKENS) as f64
}

/// Prices of operations, given a ledger.
pub(super) struct Prices<'a> {
    pub sizes: Sizes,
    pub ledger: &'a Ledger,
    /// Speeds assumed for instances that have measured nothing yet.
    gpu: Speed,
    cpu: Speed,
}

impl<'a> Prices<'a> {
    pub fn new(sizes: Sizes, own: InstanceId, ledger: &'a Ledger) -> Self {
        let model = ledger.get(own).and_then(|row| row.profile.model);
        // A replica on the same kind of device predicts better than nominal values do.
        let typical = |tier| {
            let similar = |row: &&Row| row.tier() == tier && row.profile.model == model;
            let rows = || ledger.get(own).into_iter().chain(ledger.rows()).filter(similar);
            let nominal = sizes.nominal(tier);
            Speed {
                decode: rows().find_map(|row| row.perf).unwrap_or(nominal.decode),
                prefill: rows().find_map(|row| row.backlog.prefill).unwrap_or(nominal.prefill),
            }
        };
        Self { sizes, ledger, gpu: typical(Tier::Device), cpu: typical(Tier::Host) }
    }

    /// The speed of the device that computes on `pool`. CPUs attend to a host tier in decode; in prefill, its KV is
    /// streamed to the owner's GPU once per chunk.
    pub fn speed(&self, pool: InstanceId) -> Speed {
        let Some(row) = self.ledger.get(pool.owner()) else { return self.cpu };
        if pool.is_host_tier() {
            let key_ns = row.host_tier.as_ref().and_then(|host| host.key_ns).unwrap_or(self.cpu.decode.key_ns);
            let mut prefill = self.speed(pool.owner()).prefill;
            prefill.key_ns += (self.sizes.token_bytes as f64 / BUS_BYTES_S * 1e9 / NOMINAL_CHUNK_ROWS) as f32;
            return Speed { decode: PerfModel { key_ns, ..self.cpu.decode }, prefill };
        }
        let typical = if row.tier() == Tier::Device { self.gpu } else { self.cpu };
        Speed { decode: row.perf.unwrap_or(typical.decode), prefill: row.backlog.prefill.unwrap_or(typical.prefill) }
    }

    pub fn on_gpu(&self, pool: InstanceId) -> bool {
        !pool.is_host_tier() && self.ledger.get(pool).is_some_and(|row| row.tier() == Tier::Device)
    }

    /// Whether other instances can fetch from `holder`.
    pub fn serves_fetches(&self, holder: InstanceId) -> bool {
        self.ledger.get(holder).is_some_and(|row| !row.profile.cache.is_empty())
    }

    /// The measurements of the link between two instances, by either end.
    fn links(&self, a: InstanceId, b: InstanceId) -> impl Iterator<Item = &LinkRow> {
        let measured = |(from, to)| {
            self.ledger.get(from).into_iter().flat_map(|row| &row.links).filter(move |link| link.peer == to)
        };
        [(a, b), (b, a)].into_iter().flat_map(measured)
    }

    fn link_bytes_s(&self, a: InstanceId, b: InstanceId) -> f64 {
        let host = |instance| self.ledger.get(instance).map(|row| row.profile.host);
        let nominal = if host(a) == host(b) { SAME_HOST_BYTES_S } else { NETWORK_BYTES_S };
        self.links(a, b).find(|link| link.mb_s > 0).map_or(nominal, |link| f64::from(link.mb_s) * 1e6)
    }

    /// Bandwidth of copying from a tier of `holder` into the main pool of `to`. Copies are staged in host memory, so
    /// those from or to a GPU cross the host bus even if the GPUs have a faster link.
    pub fn copy_bytes_s(&self, holder: InstanceId, tier: CacheTier, to: InstanceId) -> f64 {
        let link = if holder == to { f64::INFINITY } else { self.link_bytes_s(to, holder) };
        match tier {
            CacheTier::Main if holder == to => link,
            CacheTier::Main if !self.on_gpu(holder) && !self.on_gpu(to) => link,
            CacheTier::Main | CacheTier::Host => link.min(BUS_BYTES_S),
            CacheTier::Disk => link.min(DISK_BYTES_S),
        }
    }

    pub fn copy_ns(&self, blocks: f64, bytes_s: f64) -> f64 {
        blocks * f64::from(self.sizes.block_tokens) * self.sizes.token_bytes as f64 / bytes_s * 1e9
    }

    /// The prefill of the blocks with these indices.
    pub fn work(&self, blocks: &Range<usize>) -> Work {
        let block_tokens = self.sizes.block_tokens as usize;
        Work::of(blocks.start * block_tokens..blocks.end * block_tokens)
    }

    /// What attending to `keys` keys in `pool` adds to the steps of a request on `debtor`.
    fn pin_ns(&self, debtor: InstanceId, pool: InstanceId, queries: Queries, keys: f64) -> f64 {
        // The pool's device is shared with its other debtors, and a main pool's also with its own batch.
        let sharers = self.ledger.get(pool.owner()).map_or(0, |row| match &row.host_tier {
            Some(host) if pool.is_host_tier() => host.debts.len(),
            _ => row.debts.len() + usize::from(row.running > 0),
        });
        let exchanges_ns = self.exchange_ns(debtor, pool, queries.steps, queries.rows + queries.steps);
        exchanges_ns + self.speed(pool).attention_ns(queries, keys) * (1 + sharers) as f64
    }

    /// The round trips, transfers and waits for `pool`'s own kernels in `steps` steps with `rows` query rows in all.
    pub fn exchange_ns(&self, debtor: InstanceId, pool: InstanceId, steps: f64, rows: f64) -> f64 {
        let rtt_ns =
            self.links(debtor, pool.owner()).next().map_or(NOMINAL_RTT_NS, |link| f64::from(link.rtt_us) * 1e3);
        let wait_ns = self.ledger.pool(pool).map_or(0.0, |row| launch_wait_ns(&row, self.speed(pool).decode));
        let transfer_ns = 2.0 * rows * self.sizes.query_bytes as f64 / self.link_bytes_s(debtor, pool.owner()) * 1e9;
        steps * (f64::from(self.sizes.layers) * rtt_ns + wait_ns) + transfer_ns
    }
}

/// Whether to use cached blocks at a cost of `reuse_ns` if doing without them costs `other_ns`.
pub(super) fn worth_reusing(reuse_ns: f64, other_ns: f64) -> bool {
    reuse_ns <= other_ns * REUSE_BIAS + REUSE_SLACK_NS
}

/// A factor within [`TIE`] of 1 that is the same on every node for the same arguments.
pub(super) fn tie_breaker(seed: u64, instance: InstanceId) -> f64 {
    // The SplitMix64 finalizer.
    let mix = |mut x: u64| {
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    };
    1.0 + TIE * (mix(seed ^ mix(instance.0)) as f64 / u64::MAX as f64)
}

pub(super) fn seed_of(name: &BlockName) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| name.hash.0[i]))
}

/// The blocks of a prompt that belong to one segment, and who advertises that segment.
pub(super) struct Span {
    pub blocks: Range<usize>,
    /// Ordered by instance and then tier.
    pub hints: Vec<Hint>,
}

impl Span {
    /// The fraction of these blocks that `hint` may cover.
    pub fn share(&self, hint: &Hint) -> f64 {
        (f64::from(hint.blocks) / self.blocks.len() as f64).min(1.0)
    }

    /// The hints of each instance.
    pub fn by_instance(&self) -> impl Iterator<Item = &[Hint]> {
        self.hints.chunk_by(|a, b| a.instance == b.instance)
    }

    /// Splits what one instance has into a fraction per tier, fastest first. Write-back leaves a block in several
    /// tiers, so a slower tier counts only for what it has in excess of the faster ones.
    pub fn shares(&self, hints: &[Hint]) -> impl Iterator<Item = (CacheTier, f64)> {
        hints.iter().scan(0.0, |covered: &mut f64, hint| {
            let more = (self.share(hint) - *covered).max(0.0);
            *covered += more;
            Some((hint.tier, more))
        })
    }
}

/// Splits a prompt into its segments, and looks up those for which `wanted` is true.
pub(super) fn survey(
    names: &[BlockName],
    wanted: impl Fn(&Range<usize>) -> bool,
    holders: impl Fn(Segment) -> Vec<Hint>,
) -> Vec<Span> {
    let (mut spans, mut start) = (Vec::new(), 0);
    while start < names.len() {
        let blocks = start..Segment::range_of(start).end.min(names.len());
        start = blocks.end;
        if wanted(&blocks) {
            let mut hints = holders(names[blocks.start].segment);
            hints.sort_by_key(|hint| (hint.instance, hint.tier));
            spans.push(Span { blocks, hints });
        }
    }
    spans
}

/// Exponentially weighted totals of the loads from one source.
#[derive(Clone, Copy, Debug, Default)]
struct Measured {
    bytes: f64,
    seconds: f64,
    /// The bytes and seconds of the previous load.
    previous: Option<(f64, f64)>,
}

impl Measured {
    /// Counts the faster of this load and the previous one, so that a single slow load does not turn a source off. The
    /// first load is often one: it also connects and registers its staging buffers.
    fn observe(&mut self, bytes: f64, seconds: f64) {
        let Some(previous) = self.previous.replace((bytes, seconds)) else { return };
        let is_faster = bytes * previous.1 >= previous.0 * seconds;
        let (bytes, seconds) = if is_faster { (bytes, seconds) } else { previous };
        self.forget();
        self.bytes += bytes;
        self.seconds += seconds;
    }

    fn bytes_s(self, nominal: f64) -> f64 {
        (self.bytes + nominal * PRIOR_S) / (self.seconds + PRIOR_S)
    }

    fn forget(&mut self) {
        self.bytes *= FORGET;
        self.seconds *= FORGET;
    }
}

/// Decides how an engine gets the cached blocks of a prompt. It copies them if the context fits in the main pool, which
/// also replicates hot prefixes, and otherwise pins them where they are. Blocks are recomputed if that is clearly faster.
pub struct ClusterLocator {
    directory: Directory,
    sizes: Sizes,
    disk: Option<Arc<dyn DiskIndex>>,
    /// By instance and by the tier of this node; a peer is entered under [`CacheTier::Main`].
    measured: BTreeMap<(InstanceId, CacheTier), Measured>,
    own: InstanceId,
}

impl ClusterLocator {
    pub fn new(directory: Directory, sizes: Sizes, disk: Option<Arc<dyn DiskIndex>>) -> Self {
        let own = directory.read().own;
        Self { directory, sizes, disk, measured: BTreeMap::new(), own }
    }

    fn key(&self, source: Source) -> (InstanceId, CacheTier) {
        match source {
            Source::Host => (self.own, CacheTier::Host),
            Source::Disk => (self.own, CacheTier::Disk),
            Source::Peer(peer) => (peer, CacheTier::Main),
        }
    }

    pub(super) fn locate_in(
        &mut self,
        ledger: &Ledger,
        holders: impl Fn(Segment) -> Vec<Hint>,
        query: &Query<'_>,
    ) -> Locations {
        assert_eq!(query.names.len(), query.tiers.len());
        let missing = |blocks: &Range<usize>| query.tiers[blocks.clone()].iter().any(|t| *t != Some(CacheTier::Main));
        let mut spans = survey(query.names, missing, holders);
        for span in &mut spans {
            // `query.tiers` is exact, unlike this node's own hints.
            span.hints.retain(|hint| hint.instance != self.own);
        }
        let search = Search { locator: self, prices: Prices::new(self.sizes, self.own, ledger), query, spans };
        let (offers, too_slow) = search.offers();
        let load = search.loads(&offers);
        let pin = if query.may_pin { search.pins(&offers) } else { Vec::new() };
        // A source that is not used is not measured. Forgetting lets it be tried again eventually.
        for source in too_slow {
            self.measured.entry(self.key(source)).and_modify(Measured::forget);
        }
        self.measured.retain(|(instance, _), _| *instance == self.own || ledger.get(*instance).is_some());
        Locations { pin, load }
    }
}

impl Locator for ClusterLocator {
    fn locate(&mut self, query: &Query<'_>) -> Locations {
        let directory = self.directory.clone();
        let contents = directory.read();
        self.locate_in(&contents.ledger, |segment| contents.holders(segment), query)
    }

    fn team(&self, query: &TeamQuery<'_>) -> Option<Team> {
        super::team::choose(&Prices::new(self.sizes, self.own, &self.directory.read().ledger), self.own, query)
    }

    fn pays_to_split(&self, halves: &[HalfWork; 2]) -> bool {
        super::split::pays(&Prices::new(self.sizes, self.own, &self.directory.read().ledger), self.own, halves)
    }

    fn observe(&mut self, source: Source, bytes: u64, time: Duration) {
        if bytes > 0 {
            self.measured.entry(self.key(source)).or_default().observe(bytes as f64, time.as_secs_f64());
        }
    }

    fn announce(&mut self, prefills: &[&[BlockName]]) {
        let mut segments = Prefills::new();
        for run in prefills.iter().flat_map(|names| names.chunk_by(|a, b| a.segment == b.segment)) {
            let blocks = segments.entry(run[0].segment).or_default();
            *blocks = (run.len() as u32).max(*blocks);
        }
        self.directory.report_prefills(segments);
    }
}

/// The part of a span that a source is believed to have, and that is worth loading.
#[derive(Clone, Copy, Debug)]
struct Offer {
    source: Source,
    /// Index into [`Search::spans`].
    span: usize,
    share: f64,
    /// The time to load the whole span at this source's rate.
    load_ns: f64,
}

/// The evaluation of one [`Query`].
struct Search<'a> {
    locator: &'a ClusterLocator,
    prices: Prices<'a>,
    query: &'a Query<'a>,
    /// The segments with blocks that are not in the main pool.
    spans: Vec<Span>,
}

impl Search<'_> {
    /// The time that recomputing a span costs this request and the running ones, which it delays.
    fn recompute_ns(&self, span: &Span) -> f64 {
        let own = self.locator.own;
        let running = self.prices.ledger.get(own).map_or(0, |row| row.running);
        self.prices.speed(own).prefill_ns(self.prices.work(&span.blocks)) * (1.0 + f64::from(running))
    }

    fn bytes_s(&self, source: Source, tier: CacheTier) -> f64 {
        let ClusterLocator { own, disk, measured, .. } = self.locator;
        let key = self.locator.key(source);
        let nominal = match (source, disk) {
            (Source::Disk, Some(disk)) => disk.read_bytes_s(),
            _ => self.prices.copy_bytes_s(key.0, tier, *own),
        };
        measured.get(&key).map_or(nominal, |measured| measured.bytes_s(nominal))
    }

    /// The fraction of a span whose fastest tier on this node is `tier`.
    fn own_share(&self, span: &Span, tier: CacheTier) -> f64 {
        let tiers = &self.query.tiers[span.blocks.clone()];
        tiers.iter().filter(|t| **t == Some(tier)).count() as f64 / tiers.len() as f64
    }

    /// Everything worth loading, and the sources that are too slow for some span.
    fn offers(&self) -> (Vec<Offer>, Vec<Source>) {
        let (mut offers, mut too_slow) = (Vec::new(), Vec::new());
        for (index, span) in self.spans.iter().enumerate() {
            let recompute_ns = self.recompute_ns(span);
            let mut consider = |source, tiers: &mut dyn Iterator<Item = (CacheTier, f64)>| {
                let (mut share, mut weighted_ns) = (0.0, 0.0);
                for (tier, part) in tiers.filter(|(_, part)| *part > 0.0) {
                    let load_ns = self.prices.copy_ns(span.blocks.len() as f64, self.bytes_s(source, tier));
                    if worth_reusing(load_ns, recompute_ns) {
                        (share, weighted_ns) = (share + part, weighted_ns + part * load_ns);
                    } else if !too_slow.contains(&source) {
                        too_slow.push(source);
                    }
                }
                if share > 0.0 {
                    offers.push(Offer { source, span: index, share, load_ns: weighted_ns / share });
                }
            };
            for (source, tier) in [(Source::Host, CacheTier::Host), (Source::Disk, CacheTier::Disk)] {
                consider(source, &mut std::iter::once((tier, self.own_share(span, tier))));
            }
            for hints in span.by_instance().filter(|hints| self.prices.serves_fetches(hints[0].instance)) {
                consider(Source::Peer(hints[0].instance), &mut span.shares(hints));
            }
        }
        (offers, too_slow)
    }

    /// Orders holders by descending `gain`. Different nodes and prompts order equally good holders differently, which
    /// spreads the load of a hot prefix.
    fn ranked<T>(&self, gains: BTreeMap<(InstanceId, CacheTier), (f64, T)>) -> Vec<T> {
        let seed = self.query.names.last().map_or(0, seed_of) ^ self.locator.own.0;
        let mut gains: Vec<_> =
            gains.into_iter().map(|((at, _), (gain, of))| (gain * tie_breaker(seed, at), of)).collect();
        gains.sort_by(|a, b| b.0.total_cmp(&a.0));
        gains.into_iter().map(|(_, of)| of).collect()
    }

    /// The own host tier, then the sources that save the most. A holder of later segments thus precedes those that
    /// share only a system prompt, whose hints for the segment in which it ends are false positives.
    fn loads(&self, offers: &[Offer]) -> Vec<(Source, Vec<Range<usize>>)> {
        let recompute_ns: Vec<f64> = self.spans.iter().map(|span| self.recompute_ns(span)).collect();
        let mut gains: BTreeMap<_, (f64, Vec<&Offer>)> = BTreeMap::new();
        for offer in offers {
            let (gain, offers) = gains.entry(self.locator.key(offer.source)).or_default();
            let saved_ns = (recompute_ns[offer.span] * REUSE_BIAS - offer.load_ns).max(1.0);
            *gain += if offer.source == Source::Host { f64::INFINITY } else { offer.share * saved_ns };
            offers.push(offer);
        }
        let frontier = self.spans.iter().rposition(|span| !span.hints.is_empty());
        let (mut covered, mut peers, mut frontier_peers) = (vec![0.0; self.spans.len()], 0, 0);
        let mut loads = Vec::new();
        for mut offers in self.ranked(gains) {
            let source = offers[0].source;
            let is_peer = matches!(source, Source::Peer(_));
            if is_peer {
                let open = |span| frontier != Some(span) || frontier_peers < MAX_FRONTIER_HOLDERS;
                offers.retain(|offer| peers < MAX_HOLDERS && covered[offer.span] < COVERAGE && open(offer.span));
            }
            let wanted = |index: &usize| match (source, self.query.tiers[*index]) {
                (Source::Host, tier) => tier == Some(CacheTier::Host),
                (Source::Disk, tier) => tier == Some(CacheTier::Disk),
                (Source::Peer(_), tier) => matches!(tier, None | Some(CacheTier::Disk)),
            };
            let blocks = ranges(offers.iter().flat_map(|offer| self.spans[offer.span].blocks.clone()).filter(wanted));
            if blocks.is_empty() {
                continue;
            }
            if is_peer {
                offers.iter().for_each(|offer| covered[offer.span] += offer.share);
                frontier_peers += usize::from(offers.iter().any(|offer| frontier == Some(offer.span)));
                peers += 1;
            }
            loads.push((source, blocks));
        }
        loads
    }

    /// The pools at which to pin: GPUs before CPUs, larger holders first, and the own host tier last.
    fn pins(&self, offers: &[Offer]) -> Vec<InstanceId> {
        let own = self.locator.own;
        // Per span, the cheapest way to get the blocks without pinning them.
        let mut obtain_ns: Vec<f64> = self.spans.iter().map(|span| self.recompute_ns(span)).collect();
        offers.iter().for_each(|offer| obtain_ns[offer.span] = obtain_ns[offer.span].min(offer.load_ns));
        let mut held = BTreeMap::new();
        for (index, span) in self.spans.iter().enumerate() {
            let own_host = (own, CacheTier::Host, self.own_share(span, CacheTier::Host));
            let hinted = span.hints.iter().map(|hint| (hint.instance, hint.tier, span.share(hint)));
            for (instance, tier, share) in hinted.chain([own_host]) {
                let source = if instance == own { Source::Host } else { Source::Peer(instance) };
                let copied =
                    self.query.fits && offers.iter().any(|offer| (offer.span, offer.source) == (index, source));
                if tier != CacheTier::Disk && share > 0.0 && !copied {
                    let pool = if tier == CacheTier::Host { instance.host_tier() } else { instance };
                    let (blocks, (_, parts)) = held.entry((instance, tier)).or_insert((0.0, (pool, Vec::new())));
                    *blocks += share * span.blocks.len() as f64;
                    parts.push((index, share));
                }
            }
        }
        let mut pools = self.ranked(held);
        pools.sort_by_key(|(pool, _)| (*pool == own.host_tier(), !self.prices.on_gpu(*pool)));
        let (mut covered, mut pins) = (vec![0.0; self.spans.len()], Vec::new());
        for (pool, parts) in pools {
            let needed = pins.len() < MAX_HOLDERS && parts.iter().any(|(span, _)| covered[*span] < COVERAGE);
            if (needed || pool == own.host_tier()) && self.worth_pinning(pool, &parts, &obtain_ns) {
                parts.iter().for_each(|(span, share)| covered[*span] += share);
                pins.push(pool);
            }
        }
        pins
    }

    /// Compares attending in `pool` to `parts` (spans and their fractions) with obtaining them for another pool.
    fn worth_pinning(&self, pool: InstanceId, parts: &[(usize, f64)], obtain_ns: &[f64]) -> bool {
        let (Self { prices, query, .. }, own) = (self, self.locator.own);
        let block_tokens = prices.sizes.block_tokens as usize;
        let blocks: f64 = parts.iter().map(|(span, share)| self.spans[*span].blocks.len() as f64 * share).sum();
        let obtain_ns: f64 = parts.iter().map(|(span, share)| obtain_ns[*span] * share).sum();
        let cached = parts.last().map_or(0, |(span, _)| self.spans[*span].blocks.end * block_tokens);
        let rows = query.prompt_tokens.saturating_sub(cached) as f64;
        let (queries, keys) =
            (Queries { rows, steps: expected_steps(query.max_output_tokens) }, blocks * block_tokens as f64);
        let pin_ns = prices.pin_ns(own, pool, queries, keys);
        let local_ns = obtain_ns + prices.speed(own).attention_ns(queries, keys);
        if query.fits {
            return pin_ns < local_ns;
        }
        // The blocks have to be in some other pool anyway, so only a GPU can be clearly better than the holder.
        let Some(row) = prices.ledger.get(own).filter(|_| !prices.on_gpu(pool)) else { return true };
        if prices.on_gpu(own) && query.prompt_tokens < row.total() as usize * block_tokens {
            // The request can wait for running ones to free the main pool.
            return worth_reusing(pin_ns, local_ns);
        }
        let gpus = || prices.ledger.rows().filter(|other| other.instance != own && other.tier() == Tier::Device);
        let lendable = |other: &Row| row.shape.map_or(0, |shape| other.lendable(&shape));
        let enough = gpus().map(|other| f64::from(lendable(other))).sum::<f64>() >= blocks;
        let largest = gpus().max_by_key(|other| lendable(other)).filter(|_| enough);
        largest.is_none_or(|gpu| worth_reusing(pin_ns, obtain_ns + prices.pin_ns(own, gpu.instance, queries, keys)))
    }
}
