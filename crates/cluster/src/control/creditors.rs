//! The pools that this instance can borrow from, their [standing](super::standing), and the market that they form.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use distkv_kv::rblock::{InstanceId, KvShape};
use distkv_schedule::market::Market;

use super::cost::{Prices, Sizes};
use super::event::{ControlAction, Note};
use super::lending::Lending;
use super::offers::{Exchanges, market};
use super::peers::Peers;
use super::row::{LinkRow, PoolRow, Tier, TierRow};
use super::standing::Standings;

#[derive(Default)]
pub(super) struct Creditors {
    /// Creditors reported to the engine (alive, with a known ledger row), mapped to their incarnation.
    pub announced: BTreeMap<InstanceId, u32>,
    pub standings: Standings,
    /// The last market. It is asked for after every input, and most inputs change no price.
    priced: RefCell<Option<(PriceBasis, Market)>>,
}

/// All that a market depends on.
#[derive(PartialEq)]
struct PriceBasis {
    ledger_version: u64,
    links: Vec<LinkRow>,
    /// The only pool whose state does not come from the ledger.
    host_tier: Option<TierRow>,
    /// Each creditor, and whether it is avoided.
    creditors: Vec<(InstanceId, bool)>,
}

impl Creditors {
    pub fn view<'a>(&'a self, peers: &'a Peers, lending: &'a Lending) -> CreditorsView<'a> {
        CreditorsView { creditors: self, peers, lending }
    }

    /// Reports a creditor with compatible memory to the engine, once for each incarnation of its instance.
    pub fn announce(&mut self, instance: InstanceId, incarnation: u32, peers: &mut Peers) {
        let is_compatible = |pool: &PoolRow<'_>| {
            let can_lend = peers.config.shape.is_some_and(|own| pool.can_lend_to(&peers.config.profile, &own));
            can_lend && peers.shares_memory_with(pool.owner)
        };
        if self.announced.get(&instance) != Some(&incarnation)
            && let Some(pool) = peers.gossip.ledger().pool(instance).filter(is_compatible)
        {
            let host = pool.owner.profile.host;
            let endpoints = pool.addresses.to_vec();
            self.announced.insert(instance, incarnation);
            self.standings.forget(instance);
            self.update_surcharges(peers);
            peers.outputs.push_back(ControlAction::CreditorUp { instance, host, endpoints });
        }
    }

    /// The creditor's instance has left the cluster.
    pub fn forget(&mut self, instance: InstanceId, peers: &mut Peers) {
        self.standings.forget(instance);
        peers.outputs.extend(self.announced.remove(&instance).map(|_| ControlAction::CreditorDown { instance }));
    }

    /// Compares the time that creditors took to reply with the prediction.
    pub fn exchanged(
        &mut self,
        now: Duration,
        exchanges: &[(InstanceId, Exchanges)],
        lending: &Lending,
        peers: &mut Peers,
    ) {
        let market = if exchanges.is_empty() { return } else { self.view(peers, lending).market() };
        for &(creditor, Exchanges { steps, rows, keys, reply_ns, has_progressed }) in exchanges {
            if has_progressed {
                self.standings.progressed(creditor);
            }
            let Some(offer) = market.offer(creditor).filter(|_| steps > 0) else { continue };
            let keys = market.top_k.map_or(keys, |top_k| keys.min(top_k as u64 * rows));
            let [rows, keys, reply_ns] = [rows, keys, reply_ns].map(|sum| sum as f64 / steps as f64);
            let predicted_ns = offer.reply_ns(rows, keys) - peers.gossip.ledger().surcharge_ns(creditor);
            self.standings.measured(now, creditor, reply_ns - predicted_ns);
        }
        self.update_surcharges(peers);
    }

    /// A creditor that is still a member has failed. `is_final`: trying again at once would fail in the same way.
    pub fn failed(&mut self, now: Duration, creditor: InstanceId, reason: &str, is_final: bool, peers: &mut Peers) {
        if !self.announced.contains_key(&creditor) {
            return;
        }
        if let Some(time) = self.standings.failed(now, creditor, reason.into(), is_final) {
            peers.outputs.push_back(ControlAction::Note(Note::CreditorAvoided {
                creditor,
                time,
                reason: reason.into(),
            }));
        }
        self.update_surcharges(peers);
    }

    pub fn update_surcharges(&self, peers: &mut Peers) {
        let surcharges = self.standings.surcharges();
        peers.config.directory.write().ledger.set_surcharges(surcharges.clone());
        peers.gossip.ledger_mut().set_surcharges(surcharges);
    }
}

/// The creditors together with the state of their pools.
#[derive(Clone, Copy)]
pub(super) struct CreditorsView<'a> {
    pub creditors: &'a Creditors,
    pub peers: &'a Peers,
    pub lending: &'a Lending,
}

impl<'a> CreditorsView<'a> {
    /// The last known state of a creditor's pool. For this instance's host tier, that is its current state.
    pub fn pool_row(self, creditor: InstanceId) -> Option<PoolRow<'a>> {
        let pool = self.peers.gossip.ledger().pool(creditor)?;
        Some(match self.lending.host_rmanager().filter(|_| creditor == self.peers.config.instance.host_tier()) {
            Some(host) => PoolRow { usage: host.usage(Tier::Host), draining: false, ..pool },
            None => pool,
        })
    }

    /// The pools that are compatible with this instance's KV shape and not avoided.
    pub fn reachable_creditors(self) -> impl Iterator<Item = PoolRow<'a>> {
        let reachable =
            self.creditors.announced.keys().filter(move |creditor| !self.creditors.standings.is_avoided(**creditor));
        reachable.filter_map(move |creditor| self.pool_row(*creditor))
    }

    /// This instance's prices, if it has this `shape` and has measured these `links`.
    fn prices(self, shape: &KvShape, links: &'a [LinkRow]) -> Prices<'a> {
        let sizes = Sizes {
            block_tokens: shape.block_tokens,
            layers: self.peers.config.layers.unwrap_or(shape.layers),
            token_bytes: shape.token_bytes() as u64,
            query_bytes: self.peers.config.query_bytes,
            top_k: self.peers.config.top_k,
        };
        Prices { own_links: links, ..Prices::new(sizes, self.peers.config.instance, self.peers.gossip.ledger()) }
    }

    /// The offers of all creditors. One that is avoided offers no blocks.
    pub fn market(self) -> Market {
        let Some(shape) = self.peers.config.shape else { return Market::default() };
        let Creditors { announced, standings, priced } = self.creditors;
        let basis = PriceBasis {
            ledger_version: self.peers.gossip.ledger().version(),
            links: self.peers.links.rows().collect(),
            host_tier: self.lending.host_rmanager().map(|host| host.usage(Tier::Host)),
            creditors: announced.keys().map(|id| (*id, standings.is_avoided(*id))).collect(),
        };
        if let Some((_, market)) = priced.borrow().as_ref().filter(|(earlier, _)| *earlier == basis) {
            return market.clone();
        }
        let offered = |&(id, is_avoided): &(InstanceId, bool)| {
            self.pool_row(id).map(|pool| (pool, if is_avoided { 0 } else { pool.lendable(&shape) as usize }))
        };
        let market =
            market(&self.prices(&shape, &basis.links), &Vec::from_iter(basis.creditors.iter().filter_map(offered)));
        priced.replace(Some((basis, market.clone())));
        market
    }
}
