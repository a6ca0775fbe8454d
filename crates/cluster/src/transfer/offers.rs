//! Transfers that no request of this node waits for: the jobs of [`WriteBack`], and the pulls that peers ask for with an
//! [`Offer`]. A migration between two creditors is an offer too, from the debtor to the new creditor.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;
use distkv_kv::table::BlockRef;

use super::Config;
use super::actions::{Outbox, Place};
use super::links::{LinkError, LinkId, Links};
use super::locations::Locations;
use super::receiver::Origin;
use super::wire::{Lent, MAX_GETS, Message, Offer, Reason, Selection};
use crate::control::message::Role;
use crate::transfer::write_back::{Accepted, Demotion, Intake, Outcome, WriteBack, WriteBackJob};

/// The most offers that are pulled at once. This leaves slots for loads, and bounds the blocks that offers allocate.
const MAX_ACCEPTED: usize = 2;

pub(super) enum Task {
    Demotion(Vec<Demotion>),
    Accepted { link: LinkId, offer: Box<Offer>, accepted: Accepted },
}

/// A transfer to start. Its result goes to [`Offers::finish`].
pub(super) struct Pull {
    pub origin: Origin,
    pub pool: Arc<KvPool>,
    pub to: Vec<BlockRef>,
    pub task: Task,
}

/// An offer of this node that awaits its reply.
enum Sent<T> {
    WriteBack(WriteBackJob),
    Migration { token: T, blocks: usize },
}

pub(super) struct Offers<T> {
    /// The policy, with the pools that it was made for. `None` while the node has no pool.
    write_back: Option<(WriteBack, Vec<Arc<KvPool>>)>,
    /// The policy may have a new job.
    is_due: bool,
    /// The number of its jobs in progress.
    jobs: usize,
    is_flushing: bool,
    is_draining: bool,
    is_stopped: bool,
    sent: BTreeMap<u64, Sent<T>>,
    last_id: u64,
    intake: Intake,
    /// Peers' offers that have not been decided on, and the number of those that are being pulled.
    waiting: VecDeque<(LinkId, InstanceId, Offer)>,
    accepted: usize,
}

impl<T> Offers<T> {
    pub fn new(config: &Config) -> Self {
        Self {
            write_back: None,
            is_due: false,
            jobs: 0,
            is_flushing: false,
            is_draining: false,
            is_stopped: false,
            sent: BTreeMap::new(),
            last_id: 0,
            intake: Intake::new(config.lend),
            waiting: VecDeque::new(),
            accepted: 0,
        }
    }

    /// The next transfer to start. Also sends this node's offers, and refuses peers' offers.
    pub fn next(&mut self, now: Duration, locations: &Locations, links: &mut Links, out: &mut Outbox) -> Option<Pull> {
        while self.accepted < MAX_ACCEPTED
            && let Some((link, peer, offer)) = self.waiting.pop_front()
        {
            let id = offer.id;
            match self.accept(link, peer, offer, locations) {
                Some(pull) => return Some(pull),
                None => out.send(link, &Message::Stored { id, stored: Vec::new() }),
            }
        }
        while let Some((job, pools)) = self.next_job(now, locations) {
            match job {
                WriteBackJob::Demote(blocks) => {
                    let (from, to): (Vec<_>, Vec<_>) = blocks.iter().map(|block| (block.from, block.to)).unzip();
                    let origin = Origin::Local(Place::Pool(pools[0].clone(), from));
                    return Some(Pull { origin, pool: pools[1].clone(), to, task: Task::Demotion(blocks) });
                }
                WriteBackJob::Offer(ref offer) => {
                    let reason = if offer.draining { Reason::Drain } else { Reason::WriteBack };
                    self.send(now, offer.peer, offer.names.clone(), reason, Sent::WriteBack(job), locations, links);
                }
            }
        }
        None
    }

    /// Ends a task of [`next`](Self::next). Replies if it was a peer's offer.
    pub fn finish(&mut self, now: Duration, task: Task, found: &[bool], locations: &Locations, out: &mut Outbox) {
        match task {
            Task::Demotion(blocks) => {
                let outcome = if found.contains(&false) { Outcome::Failed } else { Outcome::Copied };
                self.finish_job(now, WriteBackJob::Demote(blocks), outcome);
            }
            Task::Accepted { link, offer, accepted } => {
                self.accepted -= 1;
                // A block that was offered before the cache was cleared must not enter it afterwards.
                let found = if offer.cleared_at == locations.cleared_at() { found } else { &[] };
                out.send(link, &Message::Stored { id: offer.id, stored: self.intake.finish(accepted, found) });
            }
        }
    }

    // ---- write-back -------------------------------------------------------------------

    pub fn request_write_back(&mut self) {
        self.is_due = true;
    }

    pub fn retry_at(&self) -> Option<Duration> {
        self.write_back.as_ref().and_then(|(policy, _)| policy.retry_at())
    }

    pub fn flush(&mut self) {
        self.is_flushing = true;
    }

    pub fn is_flushed(&self) -> bool {
        self.is_stopped || self.write_back.as_ref().is_none_or(|(policy, _)| policy.is_flushed())
    }

    pub fn drain(&mut self) {
        self.is_draining = true;
    }

    pub fn is_drained(&self) -> bool {
        self.is_stopped || self.is_draining && self.write_back.as_ref().is_none_or(|(policy, _)| policy.is_drained())
    }

    pub fn is_writing_back(&self) -> bool {
        self.jobs > 0
    }

    pub fn stop(&mut self) {
        self.is_stopped = true;
        self.is_due = true;
    }

    fn next_job(&mut self, now: Duration, locations: &Locations) -> Option<(WriteBackJob, Vec<Arc<KvPool>>)> {
        if !std::mem::take(&mut self.is_due) {
            return None;
        }
        let pools = if self.is_stopped { Vec::new() } else { locations.pools() };
        let current = self.write_back.iter().flat_map(|(_, pools)| pools);
        if !current.map(Arc::as_ptr).eq(pools.iter().map(Arc::as_ptr)) {
            if self.jobs > 0 {
                return None;
            }
            // Dropping a policy tells its pools that write-back has ended, so that must come first.
            self.write_back = None;
            self.write_back =
                pools.first().map(|main| (WriteBack::new(main.clone(), pools.get(1).cloned()), pools.clone()));
        }
        let (policy, _) = self.write_back.as_mut()?;
        if self.is_flushing {
            policy.flush();
        }
        if self.is_draining {
            policy.drain();
        }
        let job = policy.next(now, &locations.config.directory)?;
        self.is_due = true;
        self.jobs += 1;
        Some((job, pools))
    }

    fn finish_job(&mut self, now: Duration, job: WriteBackJob, outcome: Outcome) {
        let (policy, _) = self.write_back.as_mut().expect("a policy outlives its jobs");
        policy.finished(now, job, outcome);
        self.is_due = true;
        self.jobs -= 1;
    }

    // ---- this node's offers -----------------------------------------------------------

    /// Asks the creditor `to` to pull lent blocks from their creditor, and to cache them under `names`.
    pub fn relay(
        &mut self,
        now: Duration,
        from: Lent,
        to: InstanceId,
        names: Vec<BlockName>,
        token: T,
        locations: &Locations,
        links: &mut Links,
    ) {
        let sent = Sent::Migration { token, blocks: names.len() };
        self.send(now, to.owner(), names, Reason::Migration { from, to }, sent, locations, links);
    }

    fn send(
        &mut self,
        now: Duration,
        peer: InstanceId,
        names: Vec<BlockName>,
        reason: Reason,
        sent: Sent<T>,
        locations: &Locations,
        links: &mut Links,
    ) {
        let pools = locations.pools();
        self.last_id += 1;
        let offer =
            Offer { id: self.last_id, shape: *pools[0].shape(), cleared_at: locations.cleared_at(), names, reason };
        links.post(now, peer, &Message::Offer(offer), Some(self.last_id));
        self.sent.insert(self.last_id, sent);
    }

    /// Ends an offer. `stored` is empty if it failed. Returns the result if it was a migration.
    pub fn handle_stored(&mut self, now: Duration, id: u64, stored: Vec<bool>) -> Option<(T, Vec<bool>)> {
        match self.sent.remove(&id).expect("an offer ends once") {
            Sent::WriteBack(job) => self.finish_job(now, job, Outcome::Stored(stored)),
            Sent::Migration { token, blocks } if stored.len() == blocks => return Some((token, stored)),
            Sent::Migration { token, blocks } => return Some((token, vec![false; blocks])),
        }
        None
    }

    // ---- peers' offers ----------------------------------------------------------------

    pub fn handle_offer(&mut self, link: LinkId, peer: InstanceId, offer: Offer) -> Result<(), LinkError> {
        let is_write_back = |offer: &Offer| !matches!(offer.reason, Reason::Migration { .. });
        // A node writes back one job at a time, so it has given up on any earlier one.
        self.waiting.retain(|(other, _, earlier)| *other != link || !(is_write_back(earlier) && is_write_back(&offer)));
        if self.waiting.iter().filter(|(other, ..)| *other == link).count() >= MAX_GETS {
            return Err(LinkError::Violation("too many offers in flight"));
        }
        self.waiting.push_back((link, peer, offer));
        Ok(())
    }

    pub fn handle_closed(&mut self, link: LinkId) {
        self.waiting.retain(|(other, ..)| *other != link);
    }

    /// Allocates the blocks that this node takes of an offer. Returns `None` to refuse it.
    fn accept(&mut self, link: LinkId, peer: InstanceId, offer: Offer, locations: &Locations) -> Option<Pull> {
        let pools = locations.pools_of(&offer.shape);
        let own = locations.own_row()?;
        // An engine's guest pool grows only for loans, so it has no room for other models' caches.
        let is_cache = !matches!(offer.reason, Reason::Migration { .. });
        if pools.first()?.is_guest() && is_cache && own.profile.role == Role::Engine
            || offer.cleared_at != own.cleared_at
        {
            return None;
        }
        let (accepted, origin) = if let Reason::Migration { from, to } = &offer.reason {
            let accepted = Intake::accept_migration(&own, &pools, *to, &offer.names)?;
            let blocks = accepted.positions.iter().map(|&at| from.blocks[at]).collect();
            (accepted, locations.lent(Lent { blocks, ..*from }))
        } else {
            let accepted = self.intake.accept(&own, &pools, &offer.names, offer.reason == Reason::Drain)?;
            let names = accepted.blocks.iter().map(|&(name, _)| name).collect();
            (accepted, Origin::Peer(peer, Selection::Cached { cleared_at: own.cleared_at, names }))
        };
        self.accepted += 1;
        let pool = accepted.pool.clone();
        let to = accepted.blocks.iter().map(|&(_, block)| block).collect();
        Some(Pull { origin, pool, to, task: Task::Accepted { link, offer: offer.into(), accepted } })
    }
}
