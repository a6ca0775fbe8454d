//! The HTTP side of a node that can swap models or sleep.
//!
//! Such a node has one [`ServerState`] without a model, which receives all requests, and one for each model while that
//! is resident. A [`Residence`] feeds the requests to the [state machine](distkv_cluster::residency), and passes its
//! [orders](Order) to whoever loads the models. `routes` hands a request to its model, and `report` describes it all.

mod report;
mod routes;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::Router;
use distkv_cluster::control::ledger::Ledger;
use distkv_cluster::control::residency_row::{ModelId, ResidencyRow, Stage};
use distkv_cluster::control::row::Row;
use distkv_cluster::residency::price::{self, Pressure, Site};
use distkv_cluster::residency::{Input, Listed, LoadFailed, Outlook, Refusal, Residency, ResidencyAction, Ticket};
use distkv_engine::node::{ClusterView, Saved};
use distkv_kv::rblock::InstanceId;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot, watch};

use super::error::ApiError;
use super::health::{is_named, own_entries};
use super::loading::LoadProgress;
use super::state::ServerState;
use report::Counters;

pub(super) use routes::{SLEEP_PATHS, Verdict, forwarded, routes};

const TICK: Duration = Duration::from_millis(100);

/// A model that the node may load, as far as that is known from its configuration.
pub struct KnownModel {
    /// The first is the one in responses.
    pub names: Vec<String>,
    /// The path that the model is loaded from.
    pub root: String,
    /// The names and paths of the adapters that are loaded with it.
    pub adapters: Vec<(String, String)>,
    pub max_len: usize,
    /// An estimate.
    pub load: Duration,
    pub is_always_resident: bool,
}

pub struct ResidenceConfig {
    pub models: Vec<KnownModel>,
    /// The key of the [relay](super::Relay), from which the models get their ids.
    pub key: [u8; 32],
    pub max_waiting: usize,
    pub can_sleep: bool,
    /// The view of the node's parent member, and the function that changes its row.
    pub view: ClusterView,
    pub publish: Box<dyn Fn(ResidencyRow) + Send + Sync>,
}

/// See [`ResidencyAction`]. Each but `Close` ends with the method of [`Residence`] that is named after it.
pub enum Order {
    Open(usize),
    Close,
    Unload,
    Load(usize, Arc<LoadProgress>),
}

/// The model on the device.
#[derive(Clone)]
struct Resident {
    model: usize,
    state: Arc<ServerState>,
    /// That of its instance.
    view: ClusterView,
    /// The routes for requests that have been authorized, and for those that other nodes forward.
    api: Router,
}

struct Inner {
    residency: Residency,
    /// Each model's entries of `/v1/models`, as of the last time that it was resident.
    entries: Vec<Vec<Value>>,
    /// The desired state of each model that takes updates, as of the same time.
    saved: BTreeMap<ModelId, Saved>,
    waiters: BTreeMap<Ticket, oneshot::Sender<Result<Resident, ApiError>>>,
    last_ticket: Ticket,
    resident: Option<Resident>,
    /// The model that was loaded last, or is being loaded.
    latest: usize,
    progress: Arc<LoadProgress>,
    published: ResidencyRow,
    is_draining: bool,
}

pub struct Residence {
    names: Vec<String>,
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

/// A request's place in the queue.
struct Place(Arc<Residence>, Ticket);

impl Drop for Place {
    fn drop(&mut self) {
        let mut inner = self.0.lock();
        inner.waiters.remove(&self.1);
        self.0.apply(&mut inner, Input::Release(self.1));
    }
}

/// Keeps a request's model resident until it is dropped.
#[derive(Clone)]
pub(crate) struct Admission {
    resident: Resident,
    _place: Arc<Place>,
}

impl Residence {
    /// Call it in a runtime. It begins with the order to open the model `first`.
    pub fn start(config: ResidenceConfig, first: usize) -> (Arc<Self>, mpsc::UnboundedReceiver<Order>) {
        let ResidenceConfig { models, key, max_waiting, can_sleep, view, publish } = config;
        let listed = |model: &KnownModel| Listed {
            id: ModelId::of(&key, &model.names[0]),
            load: model.load,
            is_always_resident: model.is_always_resident,
        };
        let inner = Inner {
            residency: Residency::new(models.iter().map(listed), max_waiting),
            entries: models.iter().map(report::entries).collect(),
            saved: BTreeMap::new(),
            waiters: BTreeMap::new(),
            last_ticket: 0,
            resident: None,
            latest: first,
            progress: Arc::default(),
            published: ResidencyRow::default(),
            is_draining: false,
        };
        let (orders, receiver) = mpsc::unbounded_channel();
        let residence = Arc::new(Self {
            names: models.into_iter().map(|mut model| model.names.swap_remove(0)).collect(),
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

    pub fn opened(&self, model: usize, result: Result<(), LoadFailed>) {
        self.counters.count_failure(&self.names[model], &result);
        // The resident model may be closed next, which has to see its latest loans.
        self.tick();
        self.feed(Input::Opened(result));
    }

    /// `instance` has the state that serves the model, and its view of the cluster. `took` is the time of the load.
    pub fn loaded(&self, took: Duration, instance: Result<(Arc<ServerState>, ClusterView), LoadFailed>) {
        let mut inner = self.lock();
        let model = inner.latest;
        let result = instance.map(|(state, view)| {
            inner.resident = Some(Resident { model, api: routes::of_model(&state), state, view });
        });
        self.counters.count_load(&self.names[model], took, &result);
        self.apply(&mut inner, Input::Loaded(result));
    }

    /// Lets go of the resident model, whose requests have ended.
    pub fn vacate(&self) {
        let mut inner = self.lock();
        if let Some(Resident { model, state, .. }) = inner.resident.take() {
            inner.entries[model] = report::current_entries(&inner.entries[model], own_entries(&state));
            let (id, Some(api)) = (inner.published.models[model].id, &state.updates) else { return };
            inner.saved.insert(id, api.updates.save());
        }
    }

    pub(super) fn saved(&self, model: ModelId) -> Option<Saved> {
        self.lock().saved.get(&model).cloned()
    }

    /// `took` is the time since [`vacate`](Self::vacate).
    pub fn unloaded(&self, took: Duration) {
        self.counters.count_unload(took);
        self.feed(Input::Unloaded(took));
    }

    pub(super) fn resident(&self) -> Option<Arc<ServerState>> {
        self.lock().resident.as_ref().map(|resident| resident.state.clone())
    }

    /// Fails the waiting requests, and starts no further load.
    pub(super) fn drain(&self) {
        let mut inner = self.lock();
        inner.is_draining = true;
        std::mem::take(&mut inner.waiters).into_values().for_each(|waiter| _ = waiter.send(Err(ApiError::draining())));
        inner.resident.iter().for_each(|resident| resident.state.drain());
        self.changed.send_replace(());
    }

    /// Fails while the node sleeps.
    pub(super) fn check_awake(&self) -> Result<(), ApiError> {
        if self.lock().residency.is_asleep() { Err(asleep()) } else { Ok(()) }
    }

    pub(super) fn first_name(&self) -> &str {
        &self.names[0]
    }

    /// The model that has this name, or an adapter of this name.
    pub(super) fn find(&self, name: &str) -> Option<usize> {
        let inner = self.lock();
        let resident = inner.resident.as_ref();
        let is_listed = |(model, entries): &(usize, &Vec<Value>)| match resident.filter(|it| it.model == *model) {
            Some(resident) => resident.state.serves(name),
            None => entries.iter().any(|entry| is_named(entry, name)),
        };
        inner.entries.iter().enumerate().find(is_listed).map(|(model, _)| model)
    }

    /// Without a name, it is the first model.
    fn select(&self, name: Option<&String>) -> Result<usize, ApiError> {
        name.map_or(Ok(0), |name| {
            self.find(name).ok_or_else(|| ApiError::unknown_model(name, &self.names.join("`, `")))
        })
    }

    pub(super) fn id(&self, model: usize) -> ModelId {
        self.lock().published.models[model].id
    }

    /// It is newer than the one in the ledger.
    pub(super) fn row(&self) -> ResidencyRow {
        self.row_of(&self.lock())
    }

    fn row_of(&self, inner: &Inner) -> ResidencyRow {
        let row = inner.residency.row(self.start.elapsed());
        ResidencyRow { progress: inner.progress.percent().filter(|_| row.stage == Stage::Loading).unwrap_or(0), ..row }
    }

    /// Waits until `model` is resident.
    pub(super) async fn admit(self: &Arc<Self>, model: usize) -> Result<Admission, ApiError> {
        let (sender, mut decision) = oneshot::channel();
        let _place = {
            let mut inner = self.lock();
            if inner.is_draining {
                return Err(ApiError::draining());
            }
            inner.last_ticket += 1;
            let ticket = inner.last_ticket;
            inner.waiters.insert(ticket, sender);
            self.apply(&mut inner, Input::Request(ticket, model));
            Arc::new(Place(self.clone(), ticket))
        };
        if let Ok(decision) = decision.try_recv() {
            return Ok(Admission { resident: decision?, _place });
        }
        let arrived = Instant::now();
        let resident = decision.await.unwrap_or_else(|_| Err(ApiError::draining()))?;
        self.counters.count_wait(arrived.elapsed());
        Ok(Admission { resident, _place })
    }

    fn tick(&self) {
        let (id, others) = self.view.read(|own, ledger| {
            let parents = ledger.rows().filter(|row| row.instance != own);
            (own, Vec::from_iter(parents.filter_map(|row| site_of(row, ledger))))
        });
        let mut inner = self.lock();
        let load = |own, ledger: &Ledger| ledger.get(own).map(|row| (Pressure::of(row), price::is_needed(row, ledger)));
        let (pressure, is_needed) = inner.resident.as_ref().and_then(|it| it.view.read(load)).unwrap_or_default();
        let own = Site { id, row: self.row_of(&inner), pressure };
        let outlook = Outlook { is_needed, ..price::outlook(&own, inner.residency.listed(), &others) };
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
            let row = self.row_of(inner);
            if row != inner.published {
                (self.publish)(row.clone());
                inner.published = row;
            }
            self.changed.send_replace(());
        }
    }

    fn execute(&self, inner: &mut Inner, action: ResidencyAction) -> Option<Order> {
        let (ticket, decision) = match action {
            ResidencyAction::Admit(ticket) => (ticket, Ok(inner.resident.clone().expect("a model is resident"))),
            ResidencyAction::Refuse(ticket, refusal) => (ticket, Err(self.error(refusal))),
            ResidencyAction::Open(model) => return Some(Order::Open(model)),
            ResidencyAction::Close => return Some(Order::Close),
            ResidencyAction::Unload => return Some(Order::Unload),
            ResidencyAction::Load(model) => {
                (inner.latest, inner.progress) = (model, Arc::default());
                return Some(Order::Load(model, inner.progress.clone()));
            }
        };
        // This fails only if the request is being canceled.
        _ = inner.waiters.remove(&ticket)?.send(decision);
        None
    }

    fn error(&self, refusal: Refusal) -> ApiError {
        let unavailable = |cause: &str| ApiError {
            code: "model_unavailable",
            retry_after: Some(10),
            ..ApiError::not_ready(&format!("the model is not loaded, and this node cannot make room for it: {cause}"))
        };
        match refusal {
            Refusal::Failed(LoadFailed(cause)) => ApiError { code: LOAD_FAILED, ..ApiError::internal(cause) },
            Refusal::Asleep => asleep(),
            Refusal::Pinned(model) => unavailable(&format!("`{}` is always resident", self.names[model])),
            Refusal::Needed => unavailable("running requests have borrowed its memory, and fit nowhere else"),
            Refusal::Full => ApiError::overloaded("overloaded: too many requests are waiting for their models to load"),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The code of the error after which no further node is tried, because each would unload its model in vain.
pub(super) const LOAD_FAILED: &str = "model_load_failed";

fn asleep() -> ApiError {
    ApiError { code: "sleeping", retry_after: Some(10), ..ApiError::not_ready("the node is asleep; POST /wake_up") }
}

/// The row of the instance that `parent` has at present.
pub(super) fn child_of(parent: InstanceId, ledger: &Ledger) -> Option<&Row> {
    ledger.rows().filter(|row| row.profile.parent == Some(parent)).min_by_key(|row| row.service as u8)
}

/// `None` unless `row` is a parent's.
fn site_of(row: &Row, ledger: &Ledger) -> Option<Site> {
    let residency = row.residency.as_deref()?.clone();
    let pressure = child_of(row.instance, ledger).map(Pressure::of).unwrap_or_default();
    Some(Site { id: row.instance, row: residency, pressure })
}
