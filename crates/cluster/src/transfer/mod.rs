//! Transfers, which copy full rBlocks between GPU memory, host memory, disks and nodes.
//!
//! A full rBlock never changes, so a transfer only adds a location. The node that wants the blocks pulls them: it
//! divides the transfer into *chunks*, and requests each into a *slot* of its staging ring. The peer copies the blocks
//! into a slot of its own ring, writes them over the fabric and replies; the requester then copies them into its pool.
//! The chunks of a transfer are in different stages at once, and are spread over all adapters. A transfer within a node
//! is a single copy.
//!
//! Loads of cached blocks, migrations, write-back and cooperative prefill are policies. They decide which transfer to
//! start and which location to drop afterwards.
//!
//! | module | owns |
//! |---|---|
//! | `receiver` | this node's transfers, their chunks and the receive slots |
//! | `sender` | peers' requests and the send slots |
//! | `locations` | the lookup of requested blocks in this node's pools and on its disk |
//! | `ring` | the turns of a cooperative prefill |
//! | `links` | connections, and the choice among a peer's addresses |
//! | `offers` | write-back, and peers' requests to pull blocks |
//!
//! # Driving it
//!
//! [`Transfers`] does no I/O and reads no clock, so a node and the simulator run the same code. After any call, execute
//! each [`TransferAction`] of [`poll_action`](Transfers::poll_action) and deliver the results of
//! [`poll_finished`](Transfers::poll_finished). Call [`tick`](Transfers::tick) at the
//! [`deadline`](Transfers::deadline), and whenever blocks were allocated or released in a pool.

mod actions;
mod links;
mod locations;
mod offers;
mod receiver;
mod ring;
mod sender;
pub mod wire;
pub mod write_back;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use distkv_kv::groups::slices::{Point, Slice};
use distkv_kv::name::BlockName;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;
use distkv_kv::table::BlockRef;
use distkv_kv::tiers::{DiskIndex, Load, Source};
use serde::{Deserialize, Serialize};

use self::actions::Outbox;
use self::links::Links;
use self::locations::Locations;
use self::offers::{Offers, Task};
use self::receiver::{Finished, Origin, Priority, Receiver};
use self::ring::Ring;
use self::sender::Sender;
use self::wire::{Hello, Lent, Message, Reason};
use crate::control::directory::Directory;
use crate::control::rmanager::LentPool;
use distkv_schedule::cooperative::{self, Turn};

pub use self::actions::{BlockCopy, Place, Slot, TransferAction, Write};
pub use self::links::{Adapter, LinkError, LinkId};
pub use self::receiver::TransferError;

/// Interval between checks of the ledger for dead peers, while a reply is due.
const LEDGER_POLL: Duration = Duration::from_millis(50);

/// Returns the node's main pool and then its host tier. A memory-only node has no pool until it hears of an engine.
pub type Pools = Arc<dyn Fn() -> Vec<Arc<KvPool>> + Send + Sync>;

#[derive(Clone)]
pub struct Config {
    pub instance: InstanceId,
    /// The transports that are reserved for transfers. Without any, no blocks are exchanged with peers.
    pub adapters: Vec<Adapter>,
    pub pools: Pools,
    /// The loans of each pool, in the same order.
    pub loans: Vec<Arc<LentPool>>,
    pub disk: Option<Arc<dyn DiskIndex>>,
    pub directory: Directory,
    /// The fraction of each pool that may hold peers' cached blocks.
    pub lend: f64,
    /// A connection attempt or a transfer fails after this long without progress.
    pub timeout: Duration,
    /// The size of a slot, unless a single block is larger. All nodes of a cluster use the same.
    pub chunk_bytes: usize,
}

impl Config {
    /// Every slot of the staging ring.
    pub fn slots(&self) -> impl Iterator<Item = Slot> + use<> {
        let adapters = self.adapters.len();
        (0..receiver::slots(adapters)).map(Slot::Receive).chain((0..sender::slots(adapters)).map(Slot::Send))
    }
}

/// Counters since startup. The bytes exclude migrations, which are counted in blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferStats {
    /// Cached blocks that peers have asked for, including misses.
    pub requested_blocks: u64,
    /// KV sent to peers, for their loads and turns, and for this node's offers.
    pub served_bytes: u64,
    /// KV received for this node's loads and turns.
    pub fetched_bytes: u64,
    /// KV received for peers' offers.
    pub accepted_bytes: u64,
    /// KV copied from the main pool to the host tier.
    pub demoted_bytes: u64,
    /// Connections that could not be established, timed out, broke during a transfer or violated the protocol.
    pub failed_connections: u64,
}

/// A migration of lent blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub from: Lent,
    pub to: Destination,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// Blocks of the main pool.
    Home(Vec<BlockRef>),
    /// Another creditor pulls the blocks directly, and caches them under these names for the debtor to pin.
    Creditor(InstanceId, Vec<BlockName>),
}

/// What happens with the result of a transfer.
enum Purpose<T> {
    Load(T),
    Migration(T),
    Turn,
    Task(Task),
}

/// The pull of the current turn in a cooperative prefill.
enum Pull {
    /// With the slices that are its legs.
    Active(u64, Arc<[Slice]>),
    Ended(Result<(), TransferError>),
}

/// All transfers of one node. `T` is the driver's token for a result.
pub struct Transfers<T> {
    locations: Locations,
    links: Links,
    receiver: Receiver<Purpose<T>>,
    sender: Sender,
    offers: Offers<T>,
    pull: Pull,
    out: Outbox,
    finished: VecDeque<(T, Vec<bool>)>,
}

impl<T> Transfers<T> {
    pub fn new(config: Config) -> Self {
        Self {
            links: Links::new(&config),
            receiver: Receiver::new(&config),
            sender: Sender::new(&config),
            offers: Offers::new(&config),
            locations: Locations::new(config),
            pull: Pull::Ended(Ok(())),
            out: Outbox::default(),
            finished: VecDeque::new(),
        }
    }

    pub fn poll_action(&mut self) -> Option<TransferAction> {
        self.out.actions.pop_front()
    }

    /// The next result: for each block of the transfer, whether it has arrived. Every token is returned exactly once,
    /// in bounded time and after the last write to its destination.
    pub fn poll_finished(&mut self) -> Option<(T, Vec<bool>)> {
        self.finished.pop_front()
    }

    pub fn has_finished(&self) -> bool {
        !self.finished.is_empty()
    }

    // ---- starting transfers -----------------------------------------------------------

    /// Copies cached blocks into the main pool. The copy of a load from the host tier is returned instead of being
    /// ordered, so that the engine can overlap it with a step.
    pub fn load(&mut self, now: Duration, load: Load, token: T) -> Option<BlockCopy> {
        let (names, to): (Vec<_>, Vec<_>) = load.blocks.into_iter().unzip();
        let origin = match load.source {
            Source::Host => self.locations.in_host_tier(&names),
            Source::Disk => Origin::Local(Place::Disk(names)),
            Source::Peer(peer) => Origin::Peer(peer, self.locations.cached(names)),
        };
        let (_, copy) = self.start(now, origin, self.locations.main(), to, Purpose::Load(token));
        let is_returned = load.source == Source::Host;
        let (returned, ordered) = if is_returned { (copy, None) } else { (None, copy) };
        self.out.actions.extend(ordered.map(TransferAction::Copy));
        self.advance(now);
        returned
    }

    /// Copies blocks that this node has borrowed. The caller shrinks the loan afterwards.
    pub fn migrate(&mut self, now: Duration, Move { from, to }: Move, token: T) {
        match to {
            Destination::Home(to) => {
                let origin = self.locations.lent(from);
                let (_, copy) = self.start(now, origin, self.locations.main(), to, Purpose::Migration(token));
                self.out.actions.extend(copy.map(TransferAction::Copy));
            }
            Destination::Creditor(creditor, names) => {
                self.offers.relay(now, from, creditor, names, token, &self.locations, &mut self.links);
            }
        }
        self.advance(now);
    }

    /// Starts copying all cached blocks of the main pool to the host tier.
    pub fn flush(&mut self, now: Duration) {
        self.offers.flush();
        self.tick(now);
    }

    /// True after [`flush`](Self::flush) while there is nothing more that the host tier would take.
    pub fn is_flushed(&self) -> bool {
        self.offers.is_flushed()
    }

    /// Starts handing all cached blocks on to peers that have capacity, most recently used first.
    pub fn drain(&mut self, now: Duration) {
        self.offers.drain();
        self.tick(now);
    }

    /// True after [`drain`](Self::drain) while there is nothing more that a peer would take.
    pub fn is_drained(&self) -> bool {
        self.offers.is_drained()
    }

    /// Ends write-back, and completes the transfers from peers with what has arrived. Later ones find nothing.
    pub fn stop(&mut self, now: Duration) {
        self.offers.stop();
        self.links.stop().into_iter().for_each(|link| self.close(now, link, None));
        self.advance(now);
    }

    fn start(
        &mut self,
        now: Duration,
        origin: Origin,
        pool: Option<Arc<KvPool>>,
        to: Vec<BlockRef>,
        purpose: Purpose<T>,
    ) -> (u64, Option<BlockCopy>) {
        let priority = match purpose {
            Purpose::Turn => Priority::Step,
            Purpose::Load(_) | Purpose::Migration(_) => Priority::Request,
            Purpose::Task(_) => Priority::Background,
        };
        self.receiver.start(now, origin, pool, to, priority, purpose, &mut self.out)
    }

    // ---- cooperative prefill ----------------------------------------------------------

    /// After [`Close`](cooperative::RingAction::Close), the turn's blocks may still be written while
    /// [`is_pulling`](Self::is_pulling).
    pub fn execute(&mut self, now: Duration, order: cooperative::RingAction) {
        match order {
            cooperative::RingAction::Send { to, message } => self.links.post(now, to, &Message::Ring(message), None),
            cooperative::RingAction::Open(ring) => self.locations.ring = Some(Ring::new(ring)),
            cooperative::RingAction::Close => {
                self.locations.ring = None;
                self.cancel_pull();
            }
        }
        self.advance(now);
    }

    /// Starts pulling the blocks of a turn from the predecessor, one of the model's `slices` after the other.
    pub fn begin_turn(&mut self, now: Duration, turn: &Turn, slices: &Arc<[Slice]>) {
        self.cancel_pull();
        if let Some(ring) = &mut self.locations.ring {
            ring.begin_turn(turn, slices);
        }
        let (legs, to) = ring::pull(turn, slices);
        let (id, _) = self.start(now, Origin::Legs(turn.predecessor, legs), self.locations.main(), to, Purpose::Turn);
        self.pull = Pull::Active(id, slices.clone());
        self.advance(now);
    }

    /// True if the slices that the turn needs at `point` are in the pool. Fails if they will never be.
    pub fn has_received(&self, point: Point) -> Result<bool, TransferError> {
        match self.pull {
            Pull::Active(id, ref slices) => {
                Ok(slices.get(self.receiver.complete_legs(id)).is_none_or(|next| next.needed_at > point))
            }
            Pull::Ended(result) => result.map(|()| true),
        }
    }

    pub fn is_pulling(&self) -> bool {
        matches!(self.pull, Pull::Active(..))
    }

    /// Lets the successor pull the slices that are complete at `point`.
    pub fn provide(&mut self, now: Duration, point: Point) {
        if let Some(ring) = &mut self.locations.ring {
            ring.reached = point;
        }
        self.advance(now);
    }

    fn cancel_pull(&mut self) {
        if let Pull::Active(id, _) = self.pull {
            self.receiver.fail(id, TransferError::Cancelled);
        }
    }

    // ---- events -----------------------------------------------------------------------

    /// A peer has connected to the adapter with this index. `hello` is untrusted.
    pub fn handle_accepted(&mut self, now: Duration, adapter: usize, hello: &[u8]) -> LinkId {
        let hello = Hello::decode(hello);
        let link = self.links.add_incoming(adapter, hello.ok());
        if let Err(error) = hello {
            self.close(now, link, Some(error.into()));
        }
        link
    }

    pub fn handle_connected(&mut self, now: Duration, link: LinkId) {
        self.links.handle_connected(now, link);
        self.advance(now);
    }

    /// A connection has closed or could not be established, or a post to it has failed.
    pub fn handle_closed(&mut self, now: Duration, link: LinkId, error: LinkError) {
        // A peer may close a connection that nobody is waiting on.
        let is_awaited = self.links.is_awaited(link) || self.receiver.awaits(link);
        let is_failure = is_awaited || !matches!(error, LinkError::Closed(_));
        self.close(now, link, is_failure.then_some(error));
        self.advance(now);
    }

    /// `bytes` are untrusted. A message that violates the protocol closes its connection.
    pub fn handle_message(&mut self, now: Duration, link: LinkId, bytes: &[u8]) {
        let Some(peer) = self.links.touch(now, link) else { return };
        if let Err(error) = self.dispatch(now, link, peer, bytes) {
            self.close(now, link, Some(error));
        }
        self.advance(now);
    }

    fn dispatch(&mut self, now: Duration, link: LinkId, peer: InstanceId, bytes: &[u8]) -> Result<(), LinkError> {
        match Message::decode(bytes)? {
            Message::Get(get) => self.sender.handle_get(link, get)?,
            Message::Found { id, found } => self.receiver.handle_found(now, link, id, &found, &mut self.out)?,
            Message::Offer(offer) => self.offers.handle_offer(link, peer, offer)?,
            Message::Stored { id, stored } => {
                if self.links.handle_reply(link, id)? {
                    self.finished.extend(self.offers.handle_stored(now, id, stored));
                }
            }
            Message::Ring(message) => self.out.actions.push_back(TransferAction::Deliver(message)),
        }
        Ok(())
    }

    /// A [`BlockCopy`] has ended. `copied` says for each of its blocks whether that succeeded.
    pub fn handle_copied(&mut self, now: Duration, id: u64, copied: &[bool]) {
        self.receiver.handle_copied(id, copied);
        self.sender.handle_copied(id, copied);
        self.advance(now);
    }

    /// The transport has finished reading the sources of a [`Write`].
    pub fn handle_written(&mut self, now: Duration, id: u64) {
        self.sender.handle_written(id, &self.locations, &mut self.out);
        self.advance(now);
    }

    /// The slots of an [`TransferAction::Close`] can be used again.
    pub fn handle_released(&mut self, now: Duration, slots: &[Slot]) {
        for &slot in slots {
            match slot {
                Slot::Receive(index) => self.receiver.release(index),
                Slot::Send(index) => self.sender.release(index),
            }
        }
        self.advance(now);
    }

    /// Ends the waits that have timed out or whose peer was declared dead, and starts the write-back that is due.
    pub fn tick(&mut self, now: Duration) {
        let stalled = self.receiver.stalled(now).chain(self.sender.stalled(now));
        let mut ended: Vec<_> = stalled.map(|link| (link, Some(LinkError::TimedOut))).collect();
        ended.extend(self.links.expire(now, |link| self.receiver.awaits(link)));
        ended.into_iter().for_each(|(link, error)| self.close(now, link, error));
        self.offers.request_write_back();
        self.advance(now);
    }

    pub fn deadline(&self, now: Duration) -> Option<Duration> {
        let awaits_peer = self.receiver.awaits_any() || self.sender.is_writing() || self.links.awaits_any();
        let polls = awaits_peer.then_some(now + LEDGER_POLL);
        let next = [polls, self.links.next_idle_timeout(), self.offers.retry_at()].into_iter().flatten().min();
        // An overdue action waits for something else, such as a reply.
        next.map(|at| if at < now { now + LEDGER_POLL } else { at })
    }

    fn close(&mut self, now: Duration, link: LinkId, error: Option<LinkError>) {
        if self.links.remove(now, link, error, &mut self.out) {
            let slots = [self.receiver.handle_closed(link), self.sender.handle_closed(link)].concat();
            self.offers.handle_closed(link);
            self.out.actions.push_back(TransferAction::Close { link, slots });
        }
    }

    /// Makes all progress that is possible. The end of one transfer may start another.
    fn advance(&mut self, now: Duration) {
        loop {
            while let Some(pull) = self.offers.next(now, &self.locations, &mut self.links, &mut self.out) {
                let (_, copy) = self.start(now, pull.origin, Some(pull.pool), pull.to, Purpose::Task(pull.task));
                self.out.actions.extend(copy.map(TransferAction::Copy));
            }
            let unanswered = self.links.advance(now, &mut self.out);
            let finished = self.receiver.advance(now, &mut self.links, &mut self.out);
            if unanswered.is_empty() && finished.is_empty() {
                break;
            }
            self.finished
                .extend(unanswered.into_iter().filter_map(|id| self.offers.handle_stored(now, id, Vec::new())));
            finished.into_iter().for_each(|transfer| self.finish(now, transfer));
        }
        self.sender.advance(now, &self.locations, &mut self.out);
    }

    fn finish(&mut self, now: Duration, transfer: Finished<Purpose<T>>) {
        let Finished { id, purpose, selection, mut found, block_bytes, result } = transfer;
        // A block that was requested before the cache was cleared must not enter it afterwards.
        if selection.as_ref().is_some_and(|selection| self.locations.was_cleared(selection)) {
            found.fill(false);
        }
        let bytes = (found.iter().filter(|found| **found).count() * block_bytes) as u64;
        match purpose {
            Purpose::Load(token) => {
                self.out.stats.fetched_bytes += selection.map_or(0, |_| bytes);
                self.finished.push_back((token, found));
            }
            Purpose::Migration(token) => self.finished.push_back((token, found)),
            Purpose::Turn if matches!(self.pull, Pull::Active(current, _) if current == id) => {
                self.out.stats.fetched_bytes += result.map_or(0, |()| bytes);
                self.pull = Pull::Ended(result);
            }
            Purpose::Turn => {}
            Purpose::Task(task) => {
                match &task {
                    Task::Demotion(_) => self.out.stats.demoted_bytes += bytes,
                    Task::Accepted { offer, .. } if matches!(offer.reason, Reason::Migration { .. }) => {}
                    Task::Accepted { .. } => self.out.stats.accepted_bytes += bytes,
                }
                self.offers.finish(now, task, &found, &self.locations, &mut self.out);
            }
        }
    }

    // ---- observers --------------------------------------------------------------------

    pub fn stats(&self) -> TransferStats {
        self.out.stats
    }

    /// True if no transfer holds a reference or writes to a block.
    pub fn is_idle(&self) -> bool {
        self.receiver.is_idle()
    }

    pub fn is_writing_back(&self) -> bool {
        self.offers.is_writing_back()
    }

    /// The references that transfers and write-back hold in `pool`.
    pub fn references(&self, pool: &Arc<KvPool>) -> Vec<BlockRef> {
        // Write-back allocates its destinations itself, and so holds a second reference to each.
        self.receiver.references(pool, |purpose| 1 + usize::from(matches!(purpose, Purpose::Task(_))))
    }
}
