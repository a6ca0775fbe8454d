//! Decides by the [cost model](crate::control::cost) how an engine gets the cached blocks of a prompt that it admits.
//!
//! Blocks are loaded if that causes less delay than recomputing them, which also replicates hot prefixes. Those that are
//! not worth loading, or do not fit in the main pool, may be pinned and attended to where they are.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::name::{BlockName, Segment};
use distkv_kv::rblock::InstanceId;
use distkv_kv::tiers::{CacheTier, DiskIndex, Source};

use super::survey::{Span, seed_of, tie_breaker};
use crate::control::cost::{Delay, Prices, Sizes, Work, expected_steps};
use crate::control::directory::{Directory, Hint, Prefills};
use crate::control::ledger::Ledger;
use crate::control::row::{Row, Tier};
use distkv_schedule::locate::{HalfWork, Locations, Locator, Query, Team, TeamQuery, ranges};
use distkv_schedule::tuning::routing::RESOLUTION;
use distkv_schedule::tuning::sources::{COVERAGE, FORGET, PRIOR_S};

/// Most peers to load from, and most creditors to pin at, for one request.
const MAX_HOLDERS: usize = 8;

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

/// A [`Source`] as a map key: a tier of this node, or a peer.
type SourceKey = (CacheTier, Option<InstanceId>);

fn key(source: Source) -> SourceKey {
    match source {
        Source::Peer(peer) => (CacheTier::Main, Some(peer)),
        Source::Host => (CacheTier::Host, None),
        Source::Disk => (CacheTier::Disk, None),
    }
}

/// The [`Locator`] of an engine in a cluster. Its decisions depend only on the [`Directory`] and on observed loads.
pub struct ClusterLocator {
    directory: Directory,
    sizes: Sizes,
    disk: Option<Arc<dyn DiskIndex>>,
    measured: BTreeMap<SourceKey, Measured>,
    own: InstanceId,
}

impl ClusterLocator {
    /// `own` is passed separately, because the `directory` may still name the node's previous instance.
    pub fn new(own: InstanceId, directory: Directory, sizes: Sizes, disk: Option<Arc<dyn DiskIndex>>) -> Self {
        Self { directory, sizes, disk, measured: BTreeMap::new(), own }
    }

    pub(super) fn locate_in(
        &mut self,
        ledger: &Ledger,
        holders: impl Fn(Segment) -> Vec<Hint>,
        query: &Query<'_>,
    ) -> Locations {
        assert_eq!(query.names.len(), query.tiers.len());
        let mut spans = Span::survey(query.names, self.sizes.block_tokens, holders);
        spans.retain(|span| query.tiers[span.blocks.clone()].iter().any(|tier| *tier != Some(CacheTier::Main)));
        // `query.tiers` is exact, unlike this node's own hints.
        spans.iter_mut().for_each(|span| span.hints.retain(|hint| hint.instance != self.own));
        let search = Search { prices: Prices::new(self.sizes, self.own, ledger), query, spans };
        let (offers, too_slow): (Vec<_>, Vec<_>) =
            self.offers(&search).into_iter().partition(|offer| offer.load <= search.recompute(offer.span) + RESOLUTION);
        // A source that is not used is not measured. Forgetting lets it be tried again eventually.
        self.measured.retain(|source, measured| {
            if too_slow.iter().any(|offer| key(offer.source) == *source) {
                measured.forget();
            }
            source.1.is_none_or(|peer| ledger.get(peer).is_some())
        });
        Locations { pin: if query.may_pin { search.pins(&offers) } else { Vec::new() }, load: search.loads(&offers) }
    }

    /// Everything that could be loaded.
    fn offers(&self, search: &Search<'_>) -> Vec<Offer> {
        let prices = &search.prices;
        let mut offers = Vec::new();
        let has_transfers = prices.ledger.get(self.own).is_none_or(|row| !row.profile.cache.is_empty());
        for (index, span) in search.spans.iter().enumerate() {
            let own = [CacheTier::Host, CacheTier::Disk].map(|tier| (self.own, tier, search.own_share(span, tier)));
            let peers = span.fetchable(prices.ledger).filter(|_| has_transfers);
            for (holder, tier, share) in own.into_iter().chain(peers).filter(|of| of.2 > 0.0) {
                let source = search.source(holder, tier);
                let nominal = match (source, &self.disk) {
                    (Source::Disk, Some(disk)) => disk.read_bytes_s(),
                    _ => prices.copy_bytes_s(holder, tier, self.own),
                };
                let bytes_s = self.measured.get(&key(source)).map_or(nominal, |measured| measured.bytes_s(nominal));
                offers.push(Offer {
                    source,
                    span: index,
                    share,
                    load: prices.copy_ns(span.tokens.len() as f64, bytes_s),
                });
            }
        }
        offers
    }
}

impl Locator for ClusterLocator {
    fn locate(&mut self, query: &Query<'_>) -> Locations {
        let directory = self.directory.clone();
        let contents = directory.read();
        self.locate_in(&contents.ledger, |segment| contents.holders(segment), query)
    }

    fn prefill_time(&self, tokens: Range<usize>) -> Duration {
        let speed = Prices::new(self.sizes, self.own, &self.directory.read().ledger).own_speed;
        Duration::from_nanos(speed.prefill_ns(Work::prefill(tokens)) as u64)
    }

    fn delays_debtors(&self) -> bool {
        self.directory.read().ledger.get(self.own).is_some_and(|row| row.tier() == Tier::Device)
    }

    fn team(&self, query: &TeamQuery<'_>) -> Option<Team> {
        super::team::choose(&Prices::new(self.sizes, self.own, &self.directory.read().ledger), query)
    }

    fn pays_to_split(&self, halves: &[HalfWork; 2]) -> bool {
        super::split::pays(&Prices::new(self.sizes, self.own, &self.directory.read().ledger), halves)
    }

    fn observe(&mut self, source: Source, bytes: u64, time: Duration) {
        if bytes > 0 {
            self.measured.entry(key(source)).or_default().observe(bytes as f64, time.as_secs_f64());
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

/// The part of a span that a source is believed to have in one tier.
#[derive(Clone, Copy, Debug)]
struct Offer {
    source: Source,
    /// Index into [`Search::spans`].
    span: usize,
    share: f64,
    /// The delay of loading the whole span at this rate.
    load: Delay,
}

/// What one holder has of the prompt.
#[derive(Default)]
struct Holding {
    /// Indices into [`Search::spans`], ascending, each with the fraction of that span.
    parts: Vec<(usize, f64)>,
    /// The delay that these parts save.
    gain: Delay,
}

/// The evaluation of one [`Query`].
struct Search<'a> {
    prices: Prices<'a>,
    query: &'a Query<'a>,
    /// The segments with blocks that are not in the main pool.
    spans: Vec<Span>,
}

impl Search<'_> {
    fn recompute(&self, span: usize) -> Delay {
        self.prices.recompute(Work::prefill(self.spans[span].tokens.clone()))
    }

    fn source(&self, holder: InstanceId, tier: CacheTier) -> Source {
        match tier {
            _ if holder != self.prices.own => Source::Peer(holder),
            CacheTier::Disk => Source::Disk,
            _ => Source::Host,
        }
    }

    /// The fraction of a span whose fastest tier on this node is `tier`.
    fn own_share(&self, span: &Span, tier: CacheTier) -> f64 {
        let tiers = &self.query.tiers[span.blocks.clone()];
        tiers.iter().filter(|t| **t == Some(tier)).count() as f64 / tiers.len() as f64
    }

    /// Different nodes and prompts order equally good holders differently, which spreads the load of a hot prefix.
    fn tie_breaker(&self, holder: InstanceId) -> f64 {
        tie_breaker(self.query.names.last().map_or(0, seed_of) ^ self.prices.own.0, holder)
    }

    /// The own host tier, then the sources that save the most. A holder of later segments thus precedes those that
    /// share only a system prompt, whose hints for the segment in which it ends are false positives.
    fn loads(&self, offers: &[Offer]) -> Vec<(Source, Vec<Range<usize>>)> {
        let mut sources: BTreeMap<SourceKey, (Source, Holding)> = BTreeMap::new();
        for &Offer { source, span, share, load } in offers {
            let (_, holding) = sources.entry(key(source)).or_insert((source, Holding::default()));
            let factor = if let Source::Peer(peer) = source { self.tie_breaker(peer) } else { 1.0 };
            holding.gain += factor * share * (self.recompute(span) - load).max(1.0);
            holding.parts.push((span, share));
        }
        let mut sources = Vec::from_iter(sources.into_values());
        sources.sort_by(|a, b| (b.0 == Source::Host).cmp(&(a.0 == Source::Host)).then(b.1.gain.total_cmp(&a.1.gain)));
        let mut covered = vec![0.0; self.spans.len()];
        let mut peers = 0;
        let mut loads = Vec::new();
        for (source, Holding { mut parts, .. }) in sources {
            let is_peer = matches!(source, Source::Peer(_));
            parts.retain(|(span, _)| !is_peer || peers < MAX_HOLDERS && covered[*span] < COVERAGE);
            let wanted = |index: &usize| match (source, self.query.tiers[*index]) {
                (Source::Host, tier) => tier == Some(CacheTier::Host),
                (Source::Disk, tier) => tier == Some(CacheTier::Disk),
                (Source::Peer(_), tier) => matches!(tier, None | Some(CacheTier::Disk)),
            };
            let spans = parts.chunk_by(|a, b| a.0 == b.0).map(|tiers| &self.spans[tiers[0].0]);
            let blocks = ranges(spans.flat_map(|span| span.blocks.clone()).filter(wanted));
            if is_peer && !blocks.is_empty() {
                parts.iter().for_each(|(span, share)| covered[*span] += share);
                peers += 1;
            }
            loads.extend((!blocks.is_empty()).then_some((source, blocks)));
        }
        loads
    }

    /// The pools at which to pin: GPUs before CPUs, those that save the most first, and the own host tier last.
    fn pins(&self, offers: &[Offer]) -> Vec<InstanceId> {
        let own = self.prices.own;
        let mut pools: BTreeMap<InstanceId, Holding> = BTreeMap::new();
        for (index, span) in self.spans.iter().enumerate() {
            let offers = || offers.iter().filter(|offer| offer.span == index);
            let obtain = offers().map(|offer| offer.load).fold(self.recompute(index), f64::min);
            let hinted = span.hints.iter().map(|hint| (hint.instance, hint.tier, span.share(hint)));
            for (holder, tier, share) in hinted.chain([(own, CacheTier::Host, self.own_share(span, CacheTier::Host))]) {
                let is_loaded = self.query.fits && offers().any(|offer| offer.source == self.source(holder, tier));
                if tier != CacheTier::Disk && share > 0.0 && !is_loaded {
                    let holding =
                        pools.entry(if tier == CacheTier::Host { holder.host_tier() } else { holder }).or_default();
                    holding.gain += share * obtain;
                    holding.parts.push((index, share));
                }
            }
        }
        let mut pools =
            Vec::from_iter(pools.into_iter().filter(|(pool, holding)| self.is_worth_pinning(*pool, holding)));
        let gain = |(pool, holding): &(InstanceId, Holding)| holding.gain * self.tie_breaker(*pool);
        pools.sort_by(|a, b| gain(b).total_cmp(&gain(a)));
        pools.sort_by_key(|(pool, _)| (*pool == own.host_tier(), !self.prices.on_gpu(*pool)));
        let mut covered = vec![0.0; self.spans.len()];
        let mut pins = Vec::new();
        for (pool, Holding { parts, .. }) in pools {
            let is_needed = pins.len() < MAX_HOLDERS && parts.iter().any(|(span, _)| covered[*span] < COVERAGE);
            if is_needed || pool == own.host_tier() {
                parts.iter().for_each(|(span, share)| covered[*span] += share);
                pins.push(pool);
            }
        }
        pins
    }

    /// Compares attending to `holding` in `pool` with loading or recomputing it, and attending to it elsewhere.
    fn is_worth_pinning(&self, pool: InstanceId, holding: &Holding) -> bool {
        let keys: f64 = holding.parts.iter().map(|(span, share)| self.spans[*span].tokens.len() as f64 * share).sum();
        let cached = holding.parts.last().map_or(0, |(span, _)| self.spans[*span].tokens.end);
        let rows = self.query.prompt_tokens.saturating_sub(cached) as f64;
        let steps = expected_steps(self.query.max_output_tokens);
        let attend =
            |pool| self.prices.attend(pool, steps, Work { rows: rows + steps, pairs: rows * keys, keys: steps * keys });
        self.destination(pool, keys).is_none_or(|other| attend(pool) < holding.gain + attend(other))
    }

    /// Where `keys` keys go unless they are pinned in `pool`. `None` if they would go to a pool that is no faster.
    fn destination(&self, pool: InstanceId, keys: f64) -> Option<InstanceId> {
        let Self { prices, query, .. } = self;
        if query.fits {
            return Some(prices.own);
        }
        let own = prices.ledger.get(prices.own).filter(|_| !prices.on_gpu(pool))?;
        let tokens = |blocks: u32| f64::from(blocks) * f64::from(prices.sizes.block_tokens);
        if prices.on_gpu(prices.own) && (query.prompt_tokens as f64) < tokens(own.total()) {
            // The request can wait for running ones to free the main pool.
            return Some(prices.own);
        }
        let gpus = || prices.ledger.rows().filter(|row| row.instance != prices.own && prices.on_gpu(row.instance));
        let lendable = |row: &&Row| own.shape.map_or(0, |shape| row.lendable(&shape));
        let is_enough = gpus().map(|row| tokens(lendable(&row))).sum::<f64>() >= keys;
        gpus().max_by_key(lendable).filter(|_| is_enough).map(|row| row.instance)
    }
}
