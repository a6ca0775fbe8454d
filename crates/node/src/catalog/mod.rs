//! The models of the cluster, and their names.
//!
//! Each node has a `listing` of its models, and its ledger row has the digest of that. The [`ModelCatalog`] fetches each
//! listing from one of the nodes that have it, and builds the table of `names`. `overview` presents that to clients.
//!
//! Rows lag, so a node asks its peers before it calls a name unknown. A listing includes the adapters that have been
//! unloaded, so that a node whose model is not loaded cannot revive one.

mod listing;
mod names;
mod overview;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use distkv_cluster::control::row::{ListingRow, Row};
use distkv_cluster::dispatch::Loss;
use distkv_kv::rblock::NodeId;
use futures_util::{StreamExt, stream};
pub use listing::{Facts, ListedAdapter, ListedModel, ModelListing};
use listing::{ListingDigest, MAX_LISTING_BYTES};
use names::ListingGroup;
pub use names::{ModelSite, NameKind, NameTable, NameTarget};
pub use overview::{describe, entries};
use rand::seq::SliceRandom;

use crate::node::Node;
use crate::peer::{self, PeerCall};

/// The interval at which the ledger is searched for changes.
const TICK: Duration = Duration::from_millis(50);
/// Names are checked for conflicts in one of this many ticks.
const CONFLICT_TICKS: u32 = 20;
/// How long a node that has not answered is not asked again.
const BACKOFF: Duration = Duration::from_secs(2);
/// For this long, a node's answer is believed rather than its row, which lags.
const ROW_LAG: Duration = Duration::from_secs(3);
/// A node that has just joined may lack the rows of some others for this long.
const JOINING: Duration = Duration::from_secs(1);
/// For this long after its last node has gone, a model is unavailable rather than unknown. A restart takes less.
const ABSENCE: Duration = Duration::from_secs(600);
/// The most listings that are remembered for that.
const MAX_LOST: usize = 64;
/// The most nodes that are asked at once.
const CONCURRENCY: usize = 32;

#[derive(Default)]
pub struct ModelCatalog {
    known: Mutex<Known>,
    table: RwLock<Arc<NameTable>>,
    /// When the latest round that asked for adapters began. It is locked during a round, so that all who wait share the
    /// next one.
    round: tokio::sync::Mutex<Option<Instant>>,
    joined: OnceLock<Instant>,
}

#[derive(Default)]
struct Known {
    own: Arc<ModelListing>,
    peers: BTreeMap<NodeId, Peer>,
    /// The listings of nodes that have gone, while they have a model that no other node has. The latest comes first.
    lost: VecDeque<(Instant, Arc<ModelListing>)>,
}

#[derive(Default)]
struct Peer {
    /// The digest in its row.
    announced: ListingDigest,
    /// It is outdated until the announced one has been fetched.
    listing: Option<(ListingDigest, Arc<ModelListing>)>,
    /// When it has last answered, unless its row has changed since.
    answered: Option<Instant>,
    failed: Option<Instant>,
}

impl Peer {
    fn is_current(&self) -> bool {
        self.listing.as_ref().is_some_and(|(digest, _)| *digest == self.announced)
            || self.answered.is_some_and(|at| at.elapsed() < ROW_LAG)
    }
}

/// Which nodes a [refresh] asks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ask {
    /// Those whose rows announce a listing that is not known yet.
    Announced,
    /// Also those that take adapters, because their rows may not show the latest change yet.
    Adapters,
}

impl ModelCatalog {
    pub fn table(&self) -> Arc<NameTable> {
        self.table.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The other nodes with their listings. Unlike the table, this has those that run only their own requests.
    pub fn peers(&self) -> Vec<(NodeId, Arc<ModelListing>)> {
        self.known().peers.iter().filter_map(|(node, peer)| Some((*node, peer.listing.as_ref()?.1.clone()))).collect()
    }

    /// True if `name`, or any name, has stood for a model, or an adapter of a model, whose last node has gone a short time ago.
    pub(crate) fn has_lost(&self, name: Option<&str>) -> bool {
        let group = |(at, listing): &(Instant, Arc<ModelListing>)| {
            (at.elapsed() < ABSENCE).then(|| ListingGroup {
                listing: listing.clone(),
                nodes: Vec::new(),
                is_own: false,
            })
        };
        let lost = NameTable::new(self.known().lost.iter().filter_map(group).collect());
        lost.resolve(name).is_some_and(|target| self.table().resolve(Some(target.site.name())).is_none())
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn rebuild(&self, known: &mut Known, own: NodeId) {
        let mut groups = BTreeMap::<ListingDigest, ListingGroup>::new();
        let listings = known.peers.iter().filter_map(|(id, it)| Some((id, it.listing.as_ref()?)));
        for (node, (digest, listing)) in listings.filter(|(_, (_, listing))| !listing.is_local) {
            let group = || ListingGroup { listing: listing.clone(), nodes: Vec::new(), is_own: false };
            groups.entry(*digest).or_insert_with(group).nodes.push(*node);
        }
        let own = ListingGroup { listing: known.own.clone(), nodes: vec![own], is_own: true };
        let table = NameTable::new([own].into_iter().chain(groups.into_values()).collect());
        let is_missed = |model: &ListedModel| table.resolve(Some(model.name())).is_none();
        known.lost.retain(|(at, listing)| at.elapsed() < ABSENCE && listing.models.iter().any(is_missed));
        known.lost.truncate(MAX_LOST);
        *self.table.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(table);
    }
}

/// The table, with the latest changes of this node's own models.
pub fn current(state: &Node) -> Arc<NameTable> {
    let mut known = state.catalog.known();
    let member = &state.member;
    let own = state.host.listing(state);
    if !Arc::ptr_eq(&own, &known.own) {
        if member.takes_links && !own.models.is_empty() {
            (member.publish)(ListingRow { authority: member.authority(), digest: own.digest(&member.key) });
        }
        known.own = own;
        state.catalog.rebuild(&mut known, member.id());
    }
    state.catalog.table()
}

/// The other nodes that take this node's requests, each with the digest of its listing.
fn announcements(state: &Node) -> BTreeMap<NodeId, ListingDigest> {
    let own = state.member.id();
    let authority = state.member.authority();
    let announced = |row: &Row| {
        let listing = row.listing.filter(|listing| listing.authority == authority)?;
        (row.node() != own && !row.is_leaving()).then_some((row.node(), listing.digest))
    };
    state.member.directory.read().ledger.rows().filter_map(announced).collect()
}

/// Brings the table up to date with the ledger, as far as the known listings allow. Returns the nodes to ask.
fn survey(state: &Node, ask: Ask) -> Vec<NodeId> {
    let mut known = state.catalog.known();
    let own = state.member.id();
    let rows = announcements(state);
    let before = known.peers.len();
    let Known { peers, lost, .. } = &mut *known;
    let gone = peers.extract_if(.., |node, _| !rows.contains_key(node)).filter_map(|(_, peer)| peer.listing);
    for (digest, listing) in gone.filter(|(_, listing)| !listing.is_local) {
        lost.retain(|(_, other)| other.digest(&state.member.key) != digest);
        lost.push_front((Instant::now(), listing));
    }
    let mut has_changed = known.peers.len() < before;
    let listings = HashMap::<_, _>::from_iter(known.peers.values().filter_map(|peer| peer.listing.clone()));
    let own_listing = known.own.clone();
    let mut due = Vec::new();
    let own_digest = std::cell::LazyCell::new(|| own_listing.digest(&state.member.key));
    for (node, digest) in rows {
        let peer = known.peers.entry(node).or_default();
        peer.answered.take_if(|_| peer.announced != digest);
        peer.announced = digest;
        if !peer.is_current()
            && let Some(listing) = listings.get(&digest).or((digest == *own_digest).then_some(&own_listing))
        {
            peer.listing = Some((digest, listing.clone()));
            has_changed = true;
        }
        let usable = peer.listing.iter().filter(|(_, listing)| !listing.is_local);
        let takes_adapters = usable.flat_map(|(_, listing)| &listing.models).any(|model| model.takes_adapters);
        let is_asked = ask == Ask::Adapters && takes_adapters;
        if (is_asked || !peer.is_current()) && peer.failed.is_none_or(|at| at.elapsed() > BACKOFF) {
            due.push((node, (!is_asked).then_some(digest)));
        }
    }
    if has_changed {
        state.catalog.rebuild(&mut known, own);
    }
    due.shuffle(&mut rand::rng());
    let mut digests = BTreeSet::new();
    due.into_iter().filter(|(_, digest)| digest.is_none_or(|it| digests.insert(it))).map(|(node, _)| node).collect()
}

async fn fetch(state: &Arc<Node>, node: NodeId) {
    let bytes = peer::call(state, node, &PeerCall::Listing, MAX_LISTING_BYTES).await;
    let listing =
        bytes.and_then(|bytes| ModelListing::decode(&bytes).or(Err(Loss::Garbage("its listing is not valid"))));
    let mut known = state.catalog.known();
    let Some(peer) = known.peers.get_mut(&node) else { return };
    match listing {
        Ok(listing) => {
            let digest = listing.digest(&state.member.key);
            peer.answered = Some(Instant::now());
            peer.failed = None;
            if peer.listing.as_ref().is_none_or(|(earlier, _)| *earlier != digest) {
                peer.listing = Some((digest, listing.into()));
                state.catalog.rebuild(&mut known, state.member.id());
            }
        }
        Err(loss) => {
            if peer.failed.replace(Instant::now()).is_none() {
                tracing::info!(%node, %loss, "a node has not listed its models");
            }
        }
    }
}

/// Returns the table once the nodes have answered or failed. Asking them goes on if the future is dropped.
pub async fn refresh(state: &Arc<Node>, ask: Ask) -> Arc<NameTable> {
    let shared = state.clone();
    let wanted = Instant::now();
    if !survey(state, ask).is_empty() {
        let round = async move {
            let mut round = shared.catalog.round.lock().await;
            let ask = if round.is_none_or(|began| began < wanted) { ask } else { Ask::Announced };
            *round = (ask == Ask::Adapters).then(Instant::now).or(*round);
            // The second pass asks other nodes for the listings that the first has not brought.
            for ask in [ask, Ask::Announced] {
                stream::iter(survey(&shared, ask)).for_each_concurrent(CONCURRENCY, |node| fetch(&shared, node)).await;
            }
            survey(&shared, Ask::Announced);
        };
        drop(tokio::spawn(round).await);
    }
    current(state)
}

/// When this node can be expected to have all rows; `None` until it has joined.
fn complete_at(state: &Node) -> Option<Instant> {
    state.check_joined().ok().map(|()| *state.catalog.joined.get_or_init(Instant::now) + JOINING)
}

/// True if this node may still lack rows, or if a node has yet to answer the first call for its listing.
pub(crate) fn is_incomplete(state: &Node) -> bool {
    if complete_at(state).is_some_and(|at| Instant::now() < at) {
        return true;
    }
    let known = state.catalog.known();
    let is_awaited = |node| known.peers.get(node).is_none_or(|peer| peer.listing.is_none() && peer.failed.is_none());
    announcements(state).keys().any(is_awaited)
}

/// Call it before telling a client that something does not exist. True if it has waited, so that it pays to look again.
pub async fn wait_for_rows(state: &Node) -> bool {
    let Some(at) = complete_at(state).filter(|at| Instant::now() < *at) else { return false };
    tokio::time::sleep_until(at.into()).await;
    true
}

/// Warns about a peer whose key options differ, unless `was_any`. Returns whether there is one.
fn warn_of_other_keys(state: &Node, was_any: bool) -> bool {
    let authority = state.member.authority();
    let differs = |row: &&Row| !row.is_leaving() && row.listing.is_some_and(|it| it.authority != authority);
    let other = state.member.directory.read().ledger.rows().find(differs).map(Row::node);
    if let Some(node) = other.filter(|_| !was_any) {
        tracing::warn!(
            %node,
            "a node has other key options, so it runs none of this node's requests; give all nodes the same --api-key \
             (with OpenMPI, `mpirun -x DISTKV_API_KEY`)"
        );
    }
    other.is_some()
}

/// Follows the ledger for as long as the server runs.
pub async fn follow(state: Arc<Node>) {
    let mut logged = BTreeMap::new();
    let mut refreshing = None::<tokio::task::JoinHandle<_>>;
    let mut has_other_keys = false;
    for tick in (0..CONFLICT_TICKS).cycle() {
        let is_due = !survey(&state, Ask::Announced).is_empty();
        let table = current(&state);
        if is_due && refreshing.as_ref().is_none_or(|task| task.is_finished()) {
            let state = state.clone();
            refreshing = Some(tokio::spawn(async move { drop(refresh(&state, Ask::Announced).await) }));
        }
        complete_at(&state);
        if tick == 0 {
            logged = overview::log_conflicts(&state, &table, &logged);
            has_other_keys = warn_of_other_keys(&state, has_other_keys);
            state.library.trim();
            state.held_adapters.trim();
        }
        tokio::time::sleep(TICK).await;
    }
}

/// True if `node`, which is one of `site`'s, has the model loaded and takes requests for it.
pub fn is_loaded(state: &Node, site: &ModelSite, node: NodeId) -> bool {
    let in_row = || Some(state.member.directory.read().ledger.node(node)?.residency.as_ref()?.serves(site.id));
    let here = || state.host.index_of(site.id).map(|model| state.residence.serves(model));
    site.group.listing.is_fixed || if site.group.is_own { here() } else { in_row() } == Some(true)
}
