//! What other threads can read of the control plane.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};
use std::time::Duration;

use distkv_cluster::control::controller::{ControlStats, Controller};
use distkv_cluster::control::ledger::Ledger;
use distkv_cluster::control::row::Row;
use distkv_cluster::control::view::LedgerView;
use distkv_kv::rblock::InstanceId;

use crate::engine::EngineStats;

/// Snapshot of the control plane's state, readable from other threads.
#[derive(Clone)]
pub struct ClusterView(Arc<Mutex<Snapshot>>);

/// The control plane state that the control loop republishes about every 50 ms.
struct Snapshot {
    own: InstanceId,
    ledger: Ledger,
    /// The ledger with further details, for `/cluster`.
    view: LedgerView,
    drained: bool,
    knows_all_members: bool,
    /// See [`Controller::latest_clear`].
    latest_clear: u64,
    /// The threads that are [waiting](ClusterView::park_until_published) for the next snapshot.
    waiting: Vec<Thread>,
}

impl ClusterView {
    pub(super) fn new(own: InstanceId) -> Self {
        let ledger = Ledger::default();
        let view = LedgerView::default();
        Self(Arc::new(Mutex::new(Snapshot {
            own,
            ledger,
            view,
            drained: false,
            knows_all_members: false,
            latest_clear: 0,
            waiting: Vec::new(),
        })))
    }

    pub fn ledger(&self) -> LedgerView {
        self.snapshot().view.clone()
    }

    /// [`ledger`](Self::ledger), and what `read` finds in the rows of the same moment.
    pub(super) fn ledger_with<R>(&self, read: impl FnOnce(&Ledger) -> R) -> (LedgerView, R) {
        let snapshot = self.snapshot();
        (snapshot.view.clone(), read(&snapshot.ledger))
    }

    /// Calls `read` with this instance's ID and the ledger of live instances.
    pub fn read<R>(&self, read: impl FnOnce(InstanceId, &Ledger) -> R) -> R {
        let snapshot = self.snapshot();
        read(snapshot.own, &snapshot.ledger)
    }

    pub fn control(&self) -> ControlStats {
        self.snapshot().view.control
    }

    /// Number of other live nodes that have published their status.
    pub fn members(&self) -> usize {
        self.read(|own, ledger| {
            let own = ledger.get(own).map_or(own.node(), Row::process);
            ledger.rows().filter(|row| row.node() != own && row.node() == row.process()).count()
        })
    }

    /// See [`Controller::knows_all_members`].
    pub fn knows_all_members(&self) -> bool {
        self.snapshot().knows_all_members
    }

    /// True if `other` has this member's row, and this member has the rows of all that `other` has.
    pub fn knows_all_of(&self, other: &Self) -> bool {
        let members = other.read(|_, ledger| Vec::from_iter(ledger.rows().map(Row::node)));
        self.read(|own, ledger| members.contains(&own.node()) && members.iter().all(|it| ledger.node(*it).is_some()))
    }

    /// Number of live nodes that have a model or can load one, including this one.
    pub fn nodes_with_models(&self) -> usize {
        let has_models =
            |row: &&Row| row.node() == row.process() && (row.residency.is_some() || row.profile.model.is_some());
        self.read(|own, ledger| 1 + ledger.rows().filter(|row| row.instance != own).filter(has_models).count())
    }

    /// Whether the memory that an `engine` counts on already includes all that it can borrow according to the ledger.
    pub fn covers_lendable_memory(&self, engine: &EngineStats) -> bool {
        self.read(|own, ledger| {
            let Some((own_row, shape)) = ledger.get(own).and_then(|row| Some((row, row.shape?))) else { return true };
            let lent = ledger.pools_for(own).map(|pool| pool.capacity(&shape) as usize);
            !engine.borrows || engine.blocks.reach >= own_row.total() as usize + lent.sum::<usize>()
        })
    }

    /// True while a member has yet to say whether it lends to this instance's KV shape.
    pub fn awaits_creditors(&self) -> bool {
        let Snapshot { own, ledger, view, .. } = &*self.snapshot();
        view.instances.iter().any(|instance| instance.row.is_none())
            || ledger.get(*own).is_some_and(|own| ledger.rows().any(|row| row.will_answer(own)))
    }

    /// True while the instance has yet to carry out a request to clear the cache.
    pub fn is_clearing(&self) -> bool {
        let requested = self.snapshot().latest_clear;
        self.cleared_at() < requested
    }

    /// The latest request to clear the cache that the instance has carried out.
    pub(super) fn cleared_at(&self) -> u64 {
        self.read(|own, ledger| ledger.get(own).map_or(0, |row| row.cleared_at))
    }

    /// True while the instance is draining and has no KV memory lent or borrowed.
    pub fn drained(&self) -> bool {
        self.snapshot().drained
    }

    /// Returns at the next snapshot, which a resting seat takes seldom, or when the thread is unparked.
    pub(super) fn park_until_published(&self) {
        self.snapshot().waiting.push(thread::current());
        thread::park();
    }

    pub(super) fn publish(&self, now: Duration, controller: &Controller) {
        let own = controller.own();
        let ledger = controller.ledger().clone();
        let view = controller.view(now);
        let drained = controller.is_drained();
        let knows_all_members = controller.knows_all_members();
        let latest_clear = controller.latest_clear();
        let next = Snapshot { own, ledger, view, drained, knows_all_members, latest_clear, waiting: Vec::new() };
        let previous = std::mem::replace(&mut *self.snapshot(), next);
        previous.waiting.iter().for_each(Thread::unpark);
    }

    fn snapshot(&self) -> MutexGuard<'_, Snapshot> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
