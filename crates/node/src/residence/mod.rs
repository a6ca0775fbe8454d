//! The HTTP side of a node's lifecycle.
//!
//! A [`Residence`] feeds the requests that wait for their models to the [state machine](distkv_cluster::residency), and
//! passes its [orders](ResidenceOrder) to whoever loads the models. `report` describes it all.

mod report;
mod sleep;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use distkv_cluster::control::directory::Directory;
use distkv_cluster::control::residency_row::{Footprint, ModelId, ResidencyRow, Room, SeatRow};
use distkv_cluster::dispatch::message::OfferRefusal;
use distkv_cluster::residency::price::Survey;
use distkv_cluster::residency::{Grant, Input, Listed, ModelRequest, Residency, ResidencyAction, Ticket};
use distkv_engine::engine::Rejected;
use distkv_error::Problem;
use report::ResidenceCounters;
use tokio::sync::{mpsc, oneshot, watch};

use crate::LoadProgress;
use crate::peer::Membership;

const DRAINING: OfferRefusal = OfferRefusal::Engine(Rejected::Draining);
const TICK: Duration = Duration::from_millis(100);

/// A model that the node may load, as far as that is known from its configuration.
#[derive(Clone)]
pub struct ResidenceModel {
    /// Its served name.
    pub name: String,
    /// An estimate.
    pub load: Duration,
    pub is_always_resident: bool,
    pub footprint: Footprint,
    /// An estimate of what its weights take on the device.
    pub weight_bytes: u64,
}

impl ResidenceModel {
    fn listed(&self, key: &[u8; 32]) -> Listed {
        let Self { load, is_always_resident, footprint, .. } = *self;
        Listed { id: ModelId::of(key, &self.name), load, is_always_resident, footprint }
    }
}

/// The member of the cluster that stands for one of the node's [seats](SeatRow).
pub struct Seat {
    pub directory: Directory,
    /// Changes its row.
    pub publish: Box<dyn Fn(SeatRow) + Send + Sync>,
}

pub struct ResidenceConfig {
    pub models: Vec<ResidenceModel>,
    pub room: Room,
    /// The key of the [member](super::peer::Membership), from which the models get their IDs.
    pub key: [u8; 32],
    pub max_waiting: usize,
    /// The node has at most one model, which stays loaded until the node ends.
    pub is_fixed: bool,
    pub can_sleep: bool,
    /// Its instances have several ranks.
    pub has_ranks: bool,
    /// The loads report to this.
    pub progress: Arc<LoadProgress>,
    /// The node itself.
    pub seat: Seat,
    /// Changes the node's row.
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
pub enum ResidenceOrder {
    Open(Opening),
    Discard(usize),
    Close(usize),
    Unload(usize),
    Load(usize, Grant),
}

struct Inner {
    residency: Residency,
    waiters: BTreeMap<Ticket, oneshot::Sender<Result<(), OfferRefusal>>>,
    last_ticket: Ticket,
    /// Each with what it has last published.
    seats: Vec<(Seat, Option<SeatRow>)>,
    published: ResidencyRow,
}

pub struct Residence {
    key: [u8; 32],
    /// By index. This lock is never held while another is taken.
    known: Mutex<Vec<ResidenceModel>>,
    /// See [`ResidenceConfig::is_fixed`].
    pub is_fixed: bool,
    pub can_sleep: bool,
    progress: Arc<LoadProgress>,
    publish: Box<dyn Fn(ResidencyRow) + Send + Sync>,
    /// Origin of the state machine's clock.
    start: Instant,
    inner: Mutex<Inner>,
    orders: mpsc::UnboundedSender<ResidenceOrder>,
    /// Signals every input.
    changed: watch::Sender<()>,
    counters: ResidenceCounters,
}

/// A request's place in the queue. Once it is admitted, this keeps its model resident.
pub struct QueuePlace(Arc<Residence>, Ticket);

impl Drop for QueuePlace {
    fn drop(&mut self) {
        let mut inner = self.0.lock();
        inner.waiters.remove(&self.1);
        self.0.apply(&mut inner, Input::Release(self.1));
    }
}

impl Residence {
    /// It begins with the orders to open the first models of this `node` among the `nodes` of its job.
    pub fn new(
        config: ResidenceConfig,
        node: usize,
        nodes: usize,
    ) -> (Arc<Self>, mpsc::UnboundedReceiver<ResidenceOrder>) {
        let ResidenceConfig { models, room, key, max_waiting, is_fixed, can_sleep, has_ranks, progress, seat, publish } =
            config;
        let residency = Residency::new(models.iter().map(|model| model.listed(&key)), room, max_waiting);
        let inner = Inner {
            residency: if has_ranks { residency.without_load_deadline() } else { residency },
            waiters: BTreeMap::new(),
            last_ticket: 0,
            seats: vec![(seat, None)],
            published: ResidencyRow::default(),
        };
        let (orders, receiver) = mpsc::unbounded_channel();
        let residence = Arc::new(Self {
            key,
            known: Mutex::new(models),
            is_fixed,
            can_sleep,
            progress,
            publish,
            start: Instant::now(),
            inner: Mutex::new(inner),
            orders,
            changed: watch::Sender::new(()),
            counters: ResidenceCounters::default(),
        });
        residence.feed(Input::Start { node, nodes });
        (residence, receiver)
    }

    /// For a node whose fixed `model` has been loaded already.
    pub fn of_loaded(member: &Membership, model: Option<&str>) -> Arc<Self> {
        let known = |name: &str| ResidenceModel {
            name: name.into(),
            load: Duration::ZERO,
            is_always_resident: false,
            footprint: Default::default(),
            weight_bytes: 0,
        };
        let (residence, mut orders) = Self::new(
            ResidenceConfig {
                models: model.map(known).into_iter().collect(),
                key: member.key,
                max_waiting: usize::MAX,
                is_fixed: true,
                can_sleep: false,
                has_ranks: false,
                progress: Arc::default(),
                room: Room::FOR_ONE,
                seat: Seat { directory: member.directory.clone(), publish: Box::new(drop) },
                publish: Box::new(drop),
            },
            0,
            1,
        );
        if let Ok(ResidenceOrder::Open(opening)) = orders.try_recv() {
            residence.opened(opening, Ok(|| {}));
            residence.loaded(0, Duration::ZERO, Ok(()));
        }
        residence
    }

    /// Seats are numbered in the order of these calls, after the node itself.
    pub(crate) fn add_seat(&self, seat: Seat) {
        self.lock().seats.push((seat, None));
        self.tick();
    }

    /// Follows the time and the ledger from now on, on the current runtime.
    pub(crate) fn start_ticking(self: &Arc<Self>) {
        let ticking = Arc::downgrade(self);
        tokio::spawn(async move {
            while ticking.upgrade().inspect(|residence| residence.tick()).is_some() {
                tokio::time::sleep(TICK).await;
            }
        });
    }

    /// The served name of the model with this index.
    pub fn name(&self, model: usize) -> String {
        self.known()[model].name.clone()
    }

    /// See [`ResidenceModel::weight_bytes`].
    pub fn weight_bytes(&self, model: usize) -> u64 {
        self.known()[model].weight_bytes
    }

    fn known(&self) -> MutexGuard<'_, Vec<ResidenceModel>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`Input::Relist`].
    pub(crate) fn relist(&self, models: Vec<(ResidenceModel, bool)>) {
        for (model, _) in &models {
            let mut known = self.known();
            match known.iter_mut().find(|known| known.name == model.name) {
                Some(known) => known.clone_from(model),
                None => known.push(model.clone()),
            }
        }
        let mut inner = self.lock();
        let models = models.iter().map(|(model, is_new)| (model.listed(&self.key), *is_new));
        self.apply(&mut inner, Input::Relist(models.collect()));
    }

    /// A `result` has the function that keeps the files. It is not called if the list has changed meanwhile.
    pub fn opened(&self, Opening { model, abandoned }: Opening, result: Result<impl FnOnce(), Problem>) {
        // A resident model may be closed next, which has to see its latest loans.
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

    /// `took` is the time of the load.
    pub fn loaded(&self, model: usize, took: Duration, result: Result<(), Problem>) {
        self.counters.count_load(&self.name(model), took, &result);
        self.feed(Input::Loaded(result));
    }

    /// `took` is the time since the instance's last request has ended.
    pub fn unloaded(&self, took: Duration) {
        self.counters.count_unload(took);
        self.feed(Input::Unloaded(took));
    }

    /// Refuses the waiting requests, and starts no further load.
    pub fn drain(&self) {
        self.feed(Input::Drain);
    }

    /// See [`Residency::is_starting`].
    pub fn is_starting(&self) -> bool {
        self.lock().residency.is_starting()
    }

    /// Resolves once all the models that the node loads at its start are loaded, or have failed.
    pub async fn started(&self) {
        let mut changed = self.changed.subscribe();
        let is_loading = || self.is_starting() || !self.lock().residency.unloaded_first_models().is_empty();
        // The sender lives as long as `self`, so this cannot fail.
        while is_loading() && changed.changed().await.is_ok() {}
    }

    pub fn is_asleep(&self) -> bool {
        self.lock().residency.is_asleep()
    }

    /// A client's request has arrived at this node, and completes a partial wake.
    pub(crate) fn complete_wake(&self) {
        let mut inner = self.lock();
        if inner.residency.is_half_awake() {
            self.wake(&mut inner);
        }
    }

    /// Returns the models that the node has had last.
    fn wake(&self, inner: &mut Inner) -> Vec<usize> {
        let latest = inner.residency.latest();
        if inner.residency.is_asleep() {
            let inputs = [Input::Wake].into_iter().chain(latest.iter().copied().map(Input::Preload));
            inputs.for_each(|input| self.apply(inner, input));
        }
        latest
    }

    /// True if no request would wake the node.
    pub fn refuses_requests(&self) -> bool {
        let inner = self.lock();
        inner.residency.is_asleep() && !inner.residency.is_half_awake()
    }

    /// Says which load has exceeded its deadline, if one has.
    pub fn stuck(&self) -> Option<String> {
        let model = self.lock().residency.hung_load(self.start.elapsed())?;
        Some(format!("the load of `{}` makes no progress", self.name(model)))
    }

    /// Why the node can serve none of its models, if that is so.
    pub fn failure(&self) -> Option<OfferRefusal> {
        let failure = self.lock().residency.failure(self.start.elapsed())?;
        Some(OfferRefusal::of_load(failure, |model| self.name(model)))
    }

    /// True if the model takes requests now.
    pub fn serves(&self, model: usize) -> bool {
        self.lock().residency.serves(model)
    }

    /// See [`Residency::can_hold_several`].
    pub fn can_hold_several(&self) -> bool {
        self.lock().residency.can_hold_several()
    }

    /// It is newer than the one in the ledger. A fixed model needs none, because the node's listing says all.
    pub fn row(&self) -> Option<ResidencyRow> {
        (!self.is_fixed).then(|| self.lock().residency.row(self.start.elapsed()))
    }

    /// Returns when the request's model is resident. If it has to wait for that, `waits` is called.
    pub async fn admit(
        self: &Arc<Self>,
        request: ModelRequest,
        waits: impl FnOnce(),
    ) -> Result<QueuePlace, OfferRefusal> {
        self.enter(|ticket| Input::Request(ticket, request), waits).await
    }

    async fn enter(
        self: &Arc<Self>,
        input: impl FnOnce(Ticket) -> Input,
        waits: impl FnOnce(),
    ) -> Result<QueuePlace, OfferRefusal> {
        let (sender, mut decision) = oneshot::channel();
        let place = {
            let mut inner = self.lock();
            inner.last_ticket += 1;
            let ticket = inner.last_ticket;
            inner.waiters.insert(ticket, sender);
            self.apply(&mut inner, input(ticket));
            QueuePlace(self.clone(), ticket)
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
    pub async fn load_for_update(self: &Arc<Self>, model: usize) -> Result<QueuePlace, OfferRefusal> {
        self.enter(|ticket| Input::Update(ticket, model), || {}).await
    }

    fn tick(&self) {
        let directories = Vec::from_iter(self.lock().seats.iter().map(|(seat, _)| seat.directory.clone()));
        let survey = {
            let contents = directories[0].read();
            Survey::new(contents.own, &contents.ledger)
        };
        let survey =
            directories[1..].iter().map(Directory::read).fold(survey, |it, of| it.with_seat(of.own, &of.ledger));
        let mut inner = self.lock();
        let outlook = survey.outlook(self.start.elapsed(), &inner.residency, self.progress.percent().unwrap_or(0));
        self.apply(&mut inner, Input::Tick(outlook));
    }

    fn feed(&self, input: Input) {
        self.apply(&mut self.lock(), input);
    }

    fn apply(&self, inner: &mut Inner, input: Input) {
        let mut is_news = !matches!(input, Input::Request(..) | Input::Release(_));
        inner.residency.handle(self.start.elapsed(), input);
        while let Some(action) = inner.residency.poll_action() {
            let order = self.execute(inner, action);
            is_news |= order.is_some();
            // This fails only if the node is ending.
            if let Some(order) = order {
                _ = self.orders.send(order);
            }
        }
        if is_news {
            if !self.is_fixed {
                self.publish(inner);
            }
            self.changed.send_replace(());
        }
    }

    fn publish(&self, Inner { residency, seats, published, .. }: &mut Inner) {
        for (number, (seat, published)) in seats.iter_mut().enumerate() {
            let row = residency.seat_row(number);
            if published.replace(row) != Some(row) {
                (seat.publish)(row);
            }
        }
        let row = residency.row(self.start.elapsed());
        if row != *published {
            (self.publish)(row.clone());
            *published = row;
        }
    }

    fn execute(&self, inner: &mut Inner, action: ResidencyAction) -> Option<ResidenceOrder> {
        let (ticket, decision) = match action {
            ResidencyAction::Admit(ticket) => (ticket, Ok(())),
            ResidencyAction::Refuse(ticket, refusal) => {
                (ticket, Err(OfferRefusal::of_load(refusal, |model| self.name(model))))
            }
            ResidencyAction::Open(model) => {
                return Some(ResidenceOrder::Open(Opening { model, abandoned: inner.residency.abandoned(model) }));
            }
            ResidencyAction::Discard(model) => return Some(ResidenceOrder::Discard(model)),
            ResidencyAction::Close(model) => return Some(ResidenceOrder::Close(model)),
            ResidencyAction::Unload(model) => return Some(ResidenceOrder::Unload(model)),
            ResidencyAction::Load(model, grant) => {
                self.progress.reset();
                return Some(ResidenceOrder::Load(model, grant));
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
