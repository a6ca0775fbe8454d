//! The HTTP side of a node that can swap models or sleep.
//!
//! A [`Residence`] feeds the requests that wait for their models to the [state machine](distkv_cluster::residency), and
//! passes its [orders](Order) to whoever loads the models. `routes` has those for sleep, and `report` describes it all.

mod report;
mod routes;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use distkv_cluster::control::ledger::Ledger;
use distkv_cluster::control::residency_row::{LendableRow, ModelId, ResidencyRow};
use distkv_cluster::dispatch::message::Refusal;
use distkv_cluster::residency::price::{self, Pressure, Site, site_of};
use distkv_cluster::residency::{Input, Listed, LoadFailed, Outlook, Request, Residency, ResidencyAction, Ticket};
use distkv_engine::engine::Rejected;
use distkv_engine::node::ClusterView;
use tokio::sync::{mpsc, oneshot, watch};

use super::loading::LoadProgress;
use report::Counters;

pub(super) use routes::{SLEEP_PATHS, routes};

const DRAINING: Refusal = Refusal::Engine(Rejected::Draining);
const TICK: Duration = Duration::from_millis(100);

/// A model that the node may load, as far as that is known from its configuration.
#[derive(Clone)]
pub struct KnownModel {
    /// Its served name.
    pub name: String,
    /// An estimate.
    pub load: Duration,
    pub is_always_resident: bool,
}

impl KnownModel {
    fn listed(&self, key: &[u8; 32]) -> Listed {
        Listed { id: ModelId::of(key, &self.name), load: self.load, is_always_resident: self.is_always_resident }
    }
}

pub struct ResidenceConfig {
    pub models: Vec<KnownModel>,
    /// The key of the [member](super::peer::Member), from which the models get their IDs.
    pub key: [u8; 32],
    pub max_waiting: usize,
    pub can_sleep: bool,
    /// Its instances have several ranks.
    pub has_ranks: bool,
    /// The view of the node's parent member, and the function that changes its row.
    pub view: ClusterView,
    pub publish: Box<dyn Fn(ResidencyRow) + Send + Sync>,
}

/// One attempt to open a model's files.
#[derive(Clone, Copy)]
pub struct Opening {
    pub model: usize,
    /// See [`Residency::abandoned`].
    abandoned: u64,
}

/// See [`ResidencyAction`]. Each but `Close` and `Discard` ends with the method of [`Residence`] that is named after it.
pub enum Order {
    Open(Opening),
    Discard(usize),
    Close,
    Unload,
    Load { model: usize, has_only_weights: bool, progress: Arc<LoadProgress> },
}

struct Inner {
    residency: Residency,
    waiters: BTreeMap<Ticket, oneshot::Sender<Result<(), Refusal>>>,
    last_ticket: Ticket,
    /// That of the resident instance.
    resident_view: Option<ClusterView>,
    /// The model that was loaded last, or is being loaded.
    latest: usize,
    progress: Arc<LoadProgress>,
    published: ResidencyRow,
    is_draining: bool,
}

pub struct Residence {
    key: [u8; 32],
    /// The served names by index. This lock is never held while another is taken.
    names: Mutex<Vec<String>>,
    can_sleep: bool,
    view: ClusterView,
    publish: Box<dyn Fn(ResidencyRow) + Send + Sync>,
    /// Origin of the state machine's clock.
    start: Instant,
    inner: Mutex<Inner>,
    orders: mpsc::UnboundedSender<Order>,
    /// Signals every input.
    changed: watch::Sender<()>,
    counters: Counters,
}

/// A request's place in the queue. Once it is admitted, this keeps its model resident.
pub(crate) struct Place(Arc<Residence>, Ticket);

impl Drop for Place {
    fn drop(&mut self) {
        let mut inner = self.0.lock();
        inner.waiters.remove(&self.1);
        self.0.apply(&mut inner, Input::Release(self.1));
    }
}

impl Residence {
    /// Call it in a runtime. It begins with the order to open the model `first`.
    pub fn start(config: ResidenceConfig, first: usize) -> (Arc<Self>, mpsc::UnboundedReceiver<Order>) {
        let ResidenceConfig { models, key, max_waiting, can_sleep, has_ranks, view, publish } = config;
        let residency = Residency::new(models.iter().map(|model| model.listed(&key)), max_waiting);
        let inner = Inner {
            residency: if has_ranks { residency.without_load_deadline() } else { residency },
            waiters: BTreeMap::new(),
            last_ticket: 0,
            resident_view: None,
            latest: first,
            progress: Arc::default(),
            published: ResidencyRow::default(),
            is_draining: false,
        };
        let (orders, receiver) = mpsc::unbounded_channel();
        let residence = Arc::new(Self {
            key,
            names: Mutex::new(models.into_iter().map(|model| model.name).collect()),
            can_sleep,
            view,
            publish,
            start: Instant::now(),
            inner: Mutex::new(inner),
            orders,
            changed: watch::Sender::new(()),
            counters: Counters::default(),
        });
        residence.feed(Input::Preload(first));
        let ticking = Arc::downgrade(&residence);
        tokio::spawn(async move {
            while ticking.upgrade().inspect(|residence| residence.tick()).is_some() {
                tokio::time::sleep(TICK).await;
            }
        });
        (residence, receiver)
    }

    /// The served name of the model with this index.
    pub fn name(&self, model: usize) -> String {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)[model].clone()
    }

    /// See [`Input::Relist`].
    pub(super) fn relist(&self, models: Vec<(KnownModel, bool)>) {
        {
            let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
            let new = Vec::from_iter(models.iter().map(|(it, _)| it.name.clone()).filter(|it| !names.contains(it)));
            names.extend(new);
        }
        let mut inner = self.lock();
        let models = models.iter().map(|(model, is_new)| (model.listed(&self.key), *is_new));
        self.apply(&mut inner, Input::Relist(models.collect()));
    }

    /// A `result` has the function that keeps the files. It is not called if the list has changed meanwhile.
    pub fn opened(&self, Opening { model, abandoned }: Opening, result: Result<impl FnOnce(), LoadFailed>) {
        // The resident model may be closed next, which has to see its latest loans.
        self.tick();
        let mut inner = self.lock();
        if inner.residency.abandoned(model) == abandoned {
            let result = result.map(|keep| keep());
            self.counters.count_failure(&self.name(model), &result);
            self.apply(&mut inner, Input::Opened(model, result));
        }
    }

    /// An opening has downloaded this many `bytes` so far.
    pub fn downloaded(&self, Opening { model, abandoned }: Opening, bytes: u64) {
        let mut inner = self.lock();
        if inner.residency.abandoned(model) == abandoned {
            self.apply(&mut inner, Input::Downloaded(model, bytes));
        }
    }

    /// `instance` is the new instance's view of the cluster. `took` is the time of the load.
    pub fn loaded(&self, took: Duration, instance: Result<ClusterView, LoadFailed>) {
        let mut inner = self.lock();
        let result = instance.map(|view| inner.resident_view = Some(view));
        self.counters.count_load(&self.name(inner.latest), took, &result);
        self.apply(&mut inner, Input::Loaded(result));
    }

    /// `took` is the time since the instance's last request has ended.
    pub fn unloaded(&self, took: Duration) {
        self.counters.count_unload(took);
        let mut inner = self.lock();
        inner.resident_view = None;
        self.apply(&mut inner, Input::Unloaded(took));
    }

    /// Refuses the waiting requests, and starts no further load.
    pub(super) fn drain(&self) {
        let mut inner = self.lock();
        inner.is_draining = true;
        std::mem::take(&mut inner.waiters).into_values().for_each(|waiter| _ = waiter.send(Err(DRAINING)));
        self.changed.send_replace(());
    }

    pub(super) fn is_asleep(&self) -> bool {
        self.lock().residency.is_asleep()
    }

    /// A client's request has arrived at this node, and completes a partial wake.
    pub(super) fn complete_wake(&self) {
        let mut inner = self.lock();
        if inner.residency.is_half_awake() {
            self.wake(&mut inner);
        }
    }

    /// Returns the model that the node has had last, or else its first.
    fn wake(&self, inner: &mut Inner) -> usize {
        let list = inner.residency.list();
        let latest = if list.contains(&inner.latest) { inner.latest } else { list[0] };
        if inner.residency.is_asleep() {
            [Input::Wake, Input::Preload(latest)].into_iter().for_each(|input| self.apply(inner, input));
        }
        latest
    }

    /// True if no request would wake the node.
    pub(super) fn refuses_requests(&self) -> bool {
        let inner = self.lock();
        inner.residency.is_asleep() && !inner.residency.is_half_awake()
    }

    /// Says which load has exceeded its deadline, if one has.
    pub(super) fn stuck(&self) -> Option<String> {
        let model = self.lock().residency.hung_load(self.start.elapsed())?;
        Some(format!("the load of `{}` makes no progress", self.name(model)))
    }

    /// Why the node can serve none of its models, if that is so.
    pub(super) fn failure(&self) -> Option<Refusal> {
        let failure = self.lock().residency.failure(self.start.elapsed())?;
        Some(Refusal::of_load(failure, |model| self.name(model)))
    }

    /// The model that takes requests now.
    pub(super) fn serving(&self) -> Option<usize> {
        self.lock().residency.serving()
    }

    /// It is newer than the one in the ledger.
    pub(super) fn row(&self) -> ResidencyRow {
        self.lock().residency.row(self.start.elapsed())
    }

    /// Returns when the request's model is resident. If it has to wait for that, `waits` is called.
    pub(super) async fn admit(self: &Arc<Self>, request: Request, waits: impl FnOnce()) -> Result<Place, Refusal> {
        self.enter(request.model, |ticket| Input::Request(ticket, request), waits).await
    }

    async fn enter(
        self: &Arc<Self>,
        model: usize,
        input: impl FnOnce(Ticket) -> Input,
        waits: impl FnOnce(),
    ) -> Result<Place, Refusal> {
        let (sender, mut decision) = oneshot::channel();
        let place = {
            let mut inner = self.lock();
            inner.last_ticket += 1;
            let ticket = inner.last_ticket;
            if inner.is_draining {
                // The resident model stays to the end, for the node's own requests.
                _ = sender.send((inner.residency.serving() == Some(model)).then_some(()).ok_or(DRAINING));
            } else {
                inner.waiters.insert(ticket, sender);
                self.apply(&mut inner, input(ticket));
            }
            Place(self.clone(), ticket)
        };
        if let Ok(decision) = decision.try_recv() {
            return decision.map(|()| place);
        }
        waits();
        let arrived = Instant::now();
        decision.await.unwrap_or(Err(DRAINING))?;
        self.counters.count_wait(arrived.elapsed());
        Ok(place)
    }

    /// Like [`admit`](Self::admit), for an operator's call. See [`Input::Update`].
    pub(super) async fn load_for_update(self: &Arc<Self>, model: usize) -> Result<Place, Refusal> {
        self.enter(model, |ticket| Input::Update(ticket, model), || {}).await
    }

    fn tick(&self) {
        let (id, others) = self.view.read(|own, ledger| {
            let parents = ledger.rows().filter(|row| row.instance != own);
            (own, Vec::from_iter(parents.filter_map(|row| site_of(row, ledger))))
        });
        let mut inner = self.lock();
        let load = |own, ledger: &Ledger| {
            let row = ledger.get(own)?;
            Some((Pressure::of(row), price::is_needed(row, ledger), Some(LendableRow::of(row))))
        };
        let (pressure, is_needed, lendable) =
            inner.resident_view.as_ref().and_then(|view| view.read(load)).unwrap_or_default();
        let own = Site { id, row: inner.residency.row(self.start.elapsed()), pressure };
        let progress = inner.progress.percent().unwrap_or(0);
        let outlook =
            Outlook { is_needed, progress, lendable, ..price::outlook(&own, inner.residency.listed(), &others) };
        self.apply(&mut inner, Input::Tick(outlook));
    }

    fn feed(&self, input: Input) {
        self.apply(&mut self.lock(), input);
    }

    fn apply(&self, inner: &mut Inner, input: Input) {
        if inner.is_draining {
            return;
        }
        let mut is_news = !matches!(input, Input::Request(..) | Input::Release(_));
        inner.residency.handle(self.start.elapsed(), input);
        while let Some(action) = inner.residency.poll_action() {
            let order = self.execute(inner, action);
            is_news |= order.is_some();
            // This fails only if the node is ending.
            order.into_iter().for_each(|order| _ = self.orders.send(order));
        }
        if is_news {
            let row = inner.residency.row(self.start.elapsed());
            if row != inner.published {
                (self.publish)(row.clone());
                inner.published = row;
            }
            self.changed.send_replace(());
        }
    }

    fn execute(&self, inner: &mut Inner, action: ResidencyAction) -> Option<Order> {
        let (ticket, decision) = match action {
            ResidencyAction::Admit(ticket) => (ticket, Ok(())),
            ResidencyAction::Refuse(ticket, refusal) => {
                (ticket, Err(Refusal::of_load(refusal, |model| self.name(model))))
            }
            ResidencyAction::Open(model) => {
                return Some(Order::Open(Opening { model, abandoned: inner.residency.abandoned(model) }));
            }
            ResidencyAction::Discard(model) => return Some(Order::Discard(model)),
            ResidencyAction::Close => return Some(Order::Close),
            ResidencyAction::Unload => return Some(Order::Unload),
            ResidencyAction::Load(model) => {
                (inner.latest, inner.progress) = (model, Arc::default());
                return Some(Order::Load {
                    model,
                    has_only_weights: inner.residency.has_only_weights(),
                    progress: inner.progress.clone(),
                });
            }
        };
        // This fails only if the request is being canceled.
        _ = inner.waiters.remove(&ticket)?.send(decision);
        None
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
