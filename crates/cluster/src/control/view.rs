//! Serializable view of the ledger for the `/cluster` route and `distkv status`.

use std::time::Duration;

use distkv_kv::rblock::{InstanceId, KvShape, LoanId};
use serde::{Deserialize, Serialize};

use super::creditors::CreditorsView;
use super::debts::Debts;
use super::event::ControlStats;
use super::message::{Role, Service};
use super::perf::PerfModel;
use super::plan::{Move, Place, Reason};
use super::planning::Planning;
use super::row::{Debt, LinkRow, Row, TierRow};
use distkv_schedule::market::{Forecast, Offer, Share};

/// One instance's view of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LedgerView {
    /// Live members: this instance first, then the others by id.
    pub instances: Vec<InstanceEntry>,
    /// Loans in which this instance is the creditor or the debtor.
    pub loans: Vec<LoanEntry>,
    /// Debts between all instances.
    pub debts: Vec<DebtEntry>,
    /// This instance's control connections.
    pub links: Vec<LinkEntry>,
    /// This instance's recently planned migrations, newest first.
    pub decisions: Vec<DecisionEntry>,
    /// The pools that this instance can borrow from.
    pub creditors: Vec<CreditorEntry>,
    /// This instance's counters since startup.
    pub control: ControlStats,
}

/// What a creditor costs this instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CreditorEntry {
    pub id: String,
    /// rBlocks that this instance has borrowed there.
    pub blocks: u32,
    /// The time from a decode step's queries to the creditor's partials, over all layers; for one rBlock if none is
    /// borrowed.
    pub reply_ms: f64,
    /// The part of `reply_ms` that the ledger does not explain: replies that were slower than predicted, and failures.
    pub surcharge_ms: f64,
    /// How much longer a decode step takes than if those rBlocks were local.
    pub adds_ms: f64,
    /// Failures since a request last made progress with this creditor.
    pub failures: u32,
    pub last_failure: Option<String>,
    /// For how much longer the creditor is avoided.
    pub avoided_ms: Option<u64>,
}

/// A planned migration of one request's rBlocks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DecisionEntry {
    /// Milliseconds since the migration was planned.
    pub age_ms: u64,
    pub request: u64,
    pub blocks: u32,
    /// An instance id, or `home` for the instance that runs the request.
    pub from: String,
    /// An instance id, or `home`.
    pub to: String,
    /// `throughput`, `creditor_short` or `creditor_leaves`.
    pub why: String,
    /// Human-readable explanation of `why`.
    pub because: String,
}

impl DecisionEntry {
    pub fn new(age_ms: u64, planned: &Move) -> Self {
        let place = |place: Place| match place {
            Place::Home => "home".to_string(),
            Place::At(instance) => instance.to_string(),
        };
        let Move { request, blocks, from, to, why } = planned;
        let from = place(*from);
        let to = place(*to);
        let saves = |delay: &f64| format!("predicted to save {:.2} s, summed over all requests", delay / 1e9);
        let (why, because) = match why {
            Reason::Saves(delay) => ("throughput", saves(delay)),
            Reason::CreditorShort(delay) => {
                ("creditor_short", format!("the creditor needs its memory; {}", saves(delay)))
            }
            Reason::Recalled => ("creditor_short", "the creditor's own model needs its memory".to_string()),
            Reason::CreditorLeaves => ("creditor_leaves", "the creditor is draining".to_string()),
        };
        Self { age_ms, request: *request, blocks: *blocks, from, to, why: why.into(), because }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct InstanceEntry {
    /// 16 hexadecimal digits.
    pub id: String,
    /// True for the instance that produced this view.
    pub me: bool,
    /// Incarnation: the number of times the member rejoined after being declared dead.
    pub life: u32,
    /// The member's state; `None` until its first ledger row arrives.
    pub row: Option<RowEntry>,
    /// Milliseconds since the local copy of the member's ledger row last changed.
    pub row_age_ms: u64,
}

/// The rBlocks of an instance's main pool.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct BlockCounts {
    pub total: u32,
    /// rBlocks that are unallocated or held only by the prefix cache, and not set aside for a prompt.
    pub free: u32,
    pub lent: u32,
    /// Maximum number of rBlocks that may be lent.
    pub lend_cap: u32,
    pub borrowed: u32,
}

/// An instance's ledger row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RowEntry {
    pub role: Role,
    /// Rank assigned by a launcher, or 0.
    pub rank: u32,
    pub host: u64,
    /// Address of the HTTP server; empty if there is none.
    pub http: String,
    /// Address to which other instances forward requests, if the instance accepts them.
    pub peers: Option<String>,
    /// Model fingerprint in hexadecimal.
    pub model: Option<String>,
    /// It knows of an update that it has not applied.
    #[serde(default)]
    pub is_catching_up: bool,
    pub version: u32,
    pub service: Service,
    #[serde(flatten)]
    pub blocks: BlockCounts,
    /// KV shape of the main pool.
    pub shape: Option<KvShape>,
    /// See [`OtherModels::shapeable_bytes`](super::row::OtherModels::shapeable_bytes).
    pub shapeable_bytes: u64,
    /// Block counts per memory tier (GPU or host memory).
    pub tiers: Vec<TierRow>,
    /// The host memory behind the GPU.
    #[serde(default)]
    pub host_tier: Option<TierRow>,
    /// Requests in the running batch.
    pub running: u32,
    /// Requests in the waiting queue.
    pub waiting: u32,
    /// Output tokens per second.
    pub tokens_s: u32,
    pub perf: Option<PerfModel>,
    pub links: Vec<LinkRow>,
}

/// The view of the instance whose current row is `own`, without its counters.
pub(super) fn of(
    now: Duration,
    own: &Row,
    creditors: CreditorsView<'_>,
    debts: &Debts,
    planning: &Planning,
) -> LedgerView {
    let me = creditors.peers.config.instance;
    let ms = |since: Duration| now.saturating_sub(since).as_millis() as u64;
    let decisions = planning.decisions().map(|(at, planned)| DecisionEntry::new(ms(*at), planned)).collect();
    let mut view =
        LedgerView { decisions, creditors: creditor_entries(now, creditors, debts, planning), ..LedgerView::default() };
    view.instances.push(InstanceEntry {
        id: me.to_string(),
        me: true,
        life: creditors.peers.swim.me().incarnation,
        row: Some(RowEntry::from(own)),
        row_age_ms: 0,
    });
    view.debts.extend(debt_entries(own));
    for member in creditors.peers.members.up().values() {
        let row = creditors.peers.gossip.ledger().node(member.node);
        view.instances.push(InstanceEntry {
            id: row.map_or(member.node.first_instance(), |row| row.instance).to_string(),
            me: false,
            life: member.incarnation,
            row: row.map(RowEntry::from),
            row_age_ms: creditors.peers.row_updated.get(&member.node).map_or(0, |at| ms(*at)),
        });
        view.debts.extend(row.into_iter().flat_map(debt_entries));
    }
    for (creditor, rmanager) in creditors.lending.rmanagers(me) {
        // Loans from the own host tier are listed once, with the debts below.
        view.loans.extend(rmanager.loans().filter(|record| record.debtor != me).map(|record| LoanEntry {
            creditor: creditor.to_string(),
            debtor: record.debtor.to_string(),
            loan: record.loan,
            epoch: record.epoch,
            request: record.request,
            blocks: record.blocks.len() as u32,
        }));
    }
    view.loans.extend(debts.loans().map(|loan| LoanEntry {
        creditor: loan.creditor.to_string(),
        debtor: me.to_string(),
        loan: loan.loan,
        epoch: loan.epoch,
        request: loan.request,
        blocks: loan.blocks.len() as u32,
    }));
    view.links.extend(creditors.peers.links.open().values().filter_map(|link| {
        let peer = link.instance?;
        Some(LinkEntry {
            from: me.to_string(),
            to: peer.to_string(),
            dialed: link.dialed.clone(),
            age_ms: ms(link.opened),
            rtt_us: creditors.peers.links.rtt_us(peer),
        })
    }));
    view
}

fn creditor_entries(
    now: Duration,
    creditors: CreditorsView<'_>,
    debts: &Debts,
    planning: &Planning,
) -> Vec<CreditorEntry> {
    let market = creditors.market();
    let borrowed = debts.by_creditor();
    let demand = &planning.demand;
    let forecast = Forecast::new(&market, demand);
    let keys = demand.running.iter().map(|held| f64::from(held.tokens));
    let keys = keys.sum();
    let ms = |ns: f64| (ns / 1e3).round() / 1e3;
    let entry = |offer: &Offer| {
        let standing = creditors.creditors.standings.get(offer.pool);
        let blocks = borrowed.get(&offer.pool).copied().unwrap_or(0);
        let share = Some(forecast.share(offer.pool)).filter(|share| blocks > 0 && share.rows > 0.0);
        let most = |share: Share| market.top_k.map_or(share.keys, |top_k| share.keys.min(top_k as f64 * share.rows));
        let (rows, attended) = share.map_or((1.0, market.block_tokens as f64), |share| (share.rows, most(share)));
        CreditorEntry {
            id: offer.pool.to_string(),
            blocks,
            reply_ms: ms(offer.reply_ns(rows, attended)),
            surcharge_ms: ms(creditors.peers.gossip.ledger().surcharge_ns(offer.pool)),
            adds_ms: ms(share.map_or(0.0, |share| market.remote_wait_ns(keys, &[(offer.pool, share)].into()))),
            failures: standing.map_or(0, |standing| standing.strikes),
            last_failure: standing.and_then(|standing| Some(standing.last_failure.as_ref()?.1.clone())),
            avoided_ms: standing.and_then(|it| Some(it.avoided_until?.saturating_sub(now).as_millis() as u64)),
        }
    };
    market.offers.iter().map(entry).collect()
}

fn debt_entries(row: &Row) -> impl Iterator<Item = DebtEntry> {
    row.pools().flat_map(|pool| pool.debts.iter().map(move |debt| DebtEntry::new(pool.id, debt)))
}

impl From<&Row> for RowEntry {
    fn from(row: &Row) -> Self {
        let profile = &row.profile;
        Self {
            role: profile.role,
            rank: profile.rank,
            host: profile.host,
            http: profile.http.clone(),
            peers: profile.peers.clone(),
            model: profile.model.map(|m| m.iter().map(|byte| format!("{byte:02x}")).collect()),
            is_catching_up: row.updates.is_some_and(|updates| !updates.is_applied),
            version: row.stamp.version,
            service: row.service,
            blocks: BlockCounts {
                total: row.total(),
                free: row.free(),
                lent: row.lent(),
                lend_cap: row.lend_cap(),
                borrowed: row.borrowed,
            },
            shape: row.shape,
            shapeable_bytes: row.others.shapeable_bytes,
            tiers: row.tiers.clone(),
            host_tier: row.host_tier.as_ref().map(|host| host.usage),
            running: row.running,
            waiting: row.waiting,
            tokens_s: row.tokens_s,
            perf: row.perf,
            links: row.links.clone(),
        }
    }
}

/// The total that one instance has borrowed from another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DebtEntry {
    pub creditor: String,
    pub debtor: String,
    /// Number of rBlocks.
    pub blocks: u32,
}

impl DebtEntry {
    pub fn new(creditor: InstanceId, debt: &Debt) -> Self {
        Self { creditor: creditor.to_string(), debtor: debt.debtor.to_string(), blocks: debt.blocks }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoanEntry {
    pub creditor: String,
    pub debtor: String,
    /// Loan id, unique per creditor.
    pub loan: LoanId,
    /// Epoch (generation number) of the creditor's KV pool.
    pub epoch: u32,
    /// The debtor's inference request.
    pub request: u64,
    /// Number of rBlocks.
    pub blocks: u32,
}

/// A control connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkEntry {
    /// This instance's id.
    pub from: String,
    /// The peer's id.
    pub to: String,
    /// The peer's control address, if this instance opened the connection.
    pub dialed: Option<String>,
    /// Milliseconds since the connection was opened.
    pub age_ms: u64,
    /// Smoothed heartbeat round-trip time in microseconds; `None` if no heartbeat has been acknowledged.
    pub rtt_us: Option<u32>,
}
