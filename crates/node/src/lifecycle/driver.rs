//! Carries out the [orders](ResidenceOrder) of a node's [`Residence`]. It decides nothing.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use distkv_cluster::residency::{Grant, Kind, Room, lends_to_neighbor};
use distkv_command::serve::ServeOptions;
use distkv_engine::engine::Lost;
use distkv_engine::node::rank::Rank;
use distkv_engine::node::weights::Loaders;
use distkv_engine::node::{Instance, NodeConfig, NodeControl, Retained};
use distkv_support::log::status_line;
use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, oneshot, watch};

use super::entrance::Duty;
use super::files::{FileOpener, OpenedFiles};
use super::list::List;
use super::load::{Loading, failure};
use super::regroup::{self, AgreedLoad, NodeRanks};
use super::report;
use super::seats::Seats;
use super::threads::{on_thread, outcome};
use crate::setup::memory::Allotment;
use crate::{LoadProgress, Node, Residence, ResidenceOrder};

/// The host tier is divided among this many models at most, which are those that were resident last, unless
/// more are resident at once.
const MAX_HOST_TIERS: usize = 4;
/// The longest wait of a new instance for members to answer whether they hold its KV shape, and for its cache to be
/// cleared if the cluster's has been.
const SETTLING_PATIENCE: Duration = Duration::from_secs(2);

/// The parts of a node that outlast its instances.
pub struct Surroundings {
    /// The options of the node's first model at startup.
    pub options: ServeOptions,
    pub duty: Duty,
    pub control: NodeControl,
    /// For the node's instances.
    pub config: NodeConfig,
    pub room: Room,
    pub url: String,
    pub node: Arc<Node>,
    pub residence: Arc<Residence>,
    pub list: Arc<List>,
    pub opener: Arc<FileOpener>,
    pub rank: Option<Rank>,
    pub ranks: Option<Arc<NodeRanks>>,
    pub progress: Arc<LoadProgress>,
    /// True once the node has found its cluster.
    pub has_joined: watch::Receiver<bool>,
}

/// A model on the device.
struct Resident {
    instance: Instance,
    /// See [`ModelSizes::later`](crate::setup::memory::ModelSizes::later).
    later: u64,
    load: AgreedLoad,
    served: Arc<crate::LoadedModel>,
    /// When its load began, until it takes requests.
    loads_since: Option<Instant>,
}

pub struct LifecycleDriver {
    around: Surroundings,
    orders: mpsc::UnboundedReceiver<ResidenceOrder>,
    /// For the first load, which the ranks of a job may share.
    loaders: Option<Loaders>,
    seats: Seats,
    /// The only instance of a node without a model.
    memory: Option<Instance>,
    residents: Vec<Resident>,
    /// The result of an unload in progress.
    unloading: Option<oneshot::Receiver<Result<Option<Retained>>>>,
    /// The host tiers of models that are not resident; the latest is last.
    retained: VecDeque<(AgreedLoad, Retained)>,
    /// The node's addresses have been printed.
    is_introduced: bool,
    /// Why the node has to exit.
    failure: Option<anyhow::Error>,
}

impl LifecycleDriver {
    /// A node without a model has its `memory` as its only instance.
    pub fn new(
        around: Surroundings,
        orders: mpsc::UnboundedReceiver<ResidenceOrder>,
        loaders: Option<Loaders>,
        memory: Option<Instance>,
    ) -> Self {
        let seats = Seats::new(around.control.clone());
        Self {
            around,
            orders,
            loaders,
            seats,
            memory,
            residents: Default::default(),
            unloading: Default::default(),
            retained: Default::default(),
            is_introduced: Default::default(),
            failure: Default::default(),
        }
    }

    /// Returns when the node has an instance, which takes no requests yet.
    pub async fn start_first_instance(&mut self) -> Result<()> {
        while self.instances().next().is_none() {
            let order = self.orders.recv().await;
            self.obey(order).await?;
        }
        Ok(())
    }

    /// Returns only if the node has to exit. [`stop`](Self::stop) then fails with the cause.
    pub async fn run(&mut self) {
        let Err(failure) = self.follow_orders().await;
        self.failure = Some(failure);
    }

    /// The instances take no further requests, and debtors migrate their blocks away.
    pub fn drain(&self) {
        self.instances().for_each(Instance::close);
        // The ledger lacks a loan for a moment after it was granted.
        let may_lend = |seat: &NodeControl| {
            let own = seat.view().read(|own, _| own.node());
            self.instances().any(|it| it.view().read(|id, _| id.node() != own) && it.stats().blocks.borrowed > 0)
        };
        self.seats
            .all()
            .filter(|seat| !may_lend(seat) && !seat.view().read(lends_to_neighbor))
            .for_each(NodeControl::drain);
    }

    /// Leaves the cluster once the instances' loans have ended, or at `deadline`.
    pub fn stop(self, deadline: Instant) -> Result<()> {
        self.seats.all().for_each(NodeControl::drain);
        let lost = self.lost();
        let instances = self.memory.into_iter().chain(self.residents.into_iter().map(|resident| resident.instance));
        std::thread::scope(|scope| instances.for_each(|it| drop(scope.spawn(move || it.shut_down(deadline)))));
        if let Some(unloading) = self.unloading {
            drop(unloading.blocking_recv());
        }
        if let Some(ranks) = &self.around.ranks {
            ranks.stop();
        }
        self.seats.all().for_each(NodeControl::leave);
        let lost = || lost.iter().find_map(Lost::reason).map(|reason| anyhow!("exiting because {reason}"));
        self.failure.or_else(lost).map_or(Ok(()), Err)
    }

    fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.memory.iter().chain(self.residents.iter().map(|resident| &resident.instance))
    }

    fn lost(&self) -> Vec<Lost> {
        self.instances().map(Instance::lost).collect()
    }

    fn position_of(&self, model: usize) -> Result<usize> {
        self.residents.iter().position(|resident| resident.served.model == model).context("the model is not resident")
    }

    async fn follow_orders(&mut self) -> Result<Infallible> {
        loop {
            let lost = self.lost();
            if !lost.is_empty() {
                self.introduce();
            }
            let order = tokio::select! {
                reason = first_loss(&lost) => bail!("exiting because {reason}"),
                order = self.next_order() => order?,
            };
            self.obey(order).await?;
        }
    }

    /// Finishes a load first.
    async fn next_order(&mut self) -> Result<Option<ResidenceOrder>> {
        self.finish_load().await?;
        loop {
            tokio::select! {
                biased;
                // The first model's files could not be opened.
                () = self.around.residence.started(), if !self.is_introduced => self.introduce(),
                order = self.orders.recv() => return Ok(order),
            }
        }
    }

    fn introduce(&mut self) {
        if !std::mem::replace(&mut self.is_introduced, true) {
            report::describe(&self.around.control, &self.around.url, self.instances().next());
        }
    }

    async fn obey(&mut self, order: Option<ResidenceOrder>) -> Result<()> {
        match order.context("the server has ended")? {
            ResidenceOrder::Open(_) | ResidenceOrder::Discard(_) => unreachable!("the opener takes these"),
            ResidenceOrder::Close(model) => self.residents[self.position_of(model)?].instance.retire(),
            ResidenceOrder::Unload(model) => self.unload(model).await?,
            ResidenceOrder::Load(model, grant) => self.load(model, grant).await?,
        }
        Ok(())
    }

    async fn load(&mut self, model: usize, grant: Grant) -> Result<()> {
        let started = Instant::now();
        let opened = self.around.opener.take(model).context("no files are open");
        let seat = self.seats.get(grant.seat, &self.around.residence).await;
        let vacant = seat.as_ref().ok().cloned();
        let start = async { self.start_instance(model, opened?, seat?, grant).await };
        let Err(error) = start.await else { return Ok(()) };
        let Surroundings { options, residence, .. } = &self.around;
        if residence.is_starting() && !options.is_one_of_several {
            return Err(options.blame(error));
        }
        vacant.iter().try_for_each(NodeControl::vacate).context("exiting")?;
        self.release().await?;
        let cause = failure(&residence.name(model), &error);
        self.introduce();
        self.around.residence.loaded(model, started.elapsed(), Err(cause));
        Ok(())
    }

    async fn start_instance(
        &mut self,
        model: usize,
        opened: OpenedFiles,
        seat: NodeControl,
        grant: Grant,
    ) -> Result<()> {
        let Surroundings { control, config, room, node, residence, list, rank, ranks, progress, .. } = &self.around;
        let started = Instant::now();
        let has_only_weights = grant.has_only_weights;
        let OpenedFiles { entry, files, is_described } = opened;
        let words = entry.options.source.model.clone();
        let host_tiers = self.host_tiers();
        let load = AgreedLoad { index: entry.index, words, host_tiers, has_only_weights };
        // A tier has the size and the shape that follow from the list at its time.
        let entries = list.entries();
        let is_listed = |of: &AgreedLoad| entries.iter().any(|entry| entry.options.source.model == of.words);
        self.retained.retain(|(of, tier)| of.host_tiers == host_tiers && is_listed(of) && tier.is_valid_at(control));
        let is_own = |of: &AgreedLoad| of.words == load.words && !has_only_weights;
        let retained = self.retained.iter().find(|(of, _)| is_own(of)).map(|(_, tier)| tier.clone());
        let options = load.adapt(&entry.options);
        let sizes = entry.sizes;
        let allotment = Allotment { grant, room: *room, sizes, later: self.residents.iter().map(|it| it.later).sum() };
        let loading = Loading {
            options,
            allotment: residence.can_hold_several().then_some(allotment),
            model: (model, entry.known.name),
            files,
            packed: is_described.then_some(entry.packed),
            config: NodeConfig {
                retained,
                kept_adapters: Some(node.kept_adapters(model)),
                node: Some(seat),
                ..config.clone()
            },
            rank: rank.clone(),
            loaders: self.loaders.take(),
            host_tiers,
            progress: progress.clone(),
            is_first: self.around.residence.is_starting(),
        };
        let ranks = ranks.clone();
        let order = load.clone();
        let work = move || loading.run(ranks.map(|ranks| ranks.lead(order)).transpose()?);
        let (instance, served) = outcome(on_thread("load", work)).await?;
        self.retained.retain(|(of, _)| !is_own(of));
        let served = Arc::new(served);
        node.install(served.clone());
        self.residents.push(Resident { instance, later: sizes.later, load, served, loads_since: Some(started) });
        Ok(())
    }

    /// Returns when a new instance can take requests, or has failed to catch up with its model's updates.
    async fn finish_load(&mut self) -> Result<()> {
        let Some(resident) = self.residents.last_mut() else { return Ok(()) };
        let Some(started) = resident.loads_since.take() else { return Ok(()) };
        let Surroundings { options, duty, node, residence, has_joined, .. } = &mut self.around;
        let instance = &resident.instance;
        let control = resident.instance.node();
        has_joined.wait_for(|has_joined| *has_joined).await?;
        // A batch runner looks for its cluster only after the load.
        if *duty != Duty::BatchRunner {
            // A long prompt would be rejected until the members of other KV shapes have said what they lend.
            let deadline = Instant::now() + SETTLING_PATIENCE;
            while (control.view().awaits_creditors() || control.view().is_clearing()) && Instant::now() < deadline {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            instance.wait_for_lendable_memory().await;
        }
        let updates = instance.updates().cloned();
        let node = node.clone();
        let model = resident.served.model;
        let ready = resident.served.ready.clone();
        let catch_up = tokio::spawn(async move {
            OptionFuture::from(updates.as_ref().map(|updates| node.catch_up(model, updates))).await;
            ready.store(true, Ordering::Release);
        });
        let has_failed = async {
            while instance.updates().is_none_or(|updates| updates.snapshot().failure().is_none()) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            _ = catch_up => {}
            () = has_failed => {}
        }
        if options.can_unload() {
            status_line(format_args!("loaded `{}` in {:.2} s", residence.name(model), started.elapsed().as_secs_f64()));
        }
        residence.loaded(model, started.elapsed(), Ok(()));
        Ok(())
    }

    fn host_tiers(&self) -> usize {
        let with_kv = self.around.list.entries().iter().filter(|it| it.sizes.footprint.kind != Kind::Encoder).count();
        with_kv.clamp(1, MAX_HOST_TIERS.max(self.around.room.max_resident.into()))
    }

    async fn unload(&mut self, model: usize) -> Result<()> {
        let lost = self.lost();
        let position = self.position_of(model)?;
        self.residents[position].instance.close();
        tokio::select! {
            reason = first_loss(&lost) => bail!("exiting because {reason}"),
            () = self.residents[position].served.activity.idle() => self.around.node.vacate(model),
        }
        let started = Instant::now();
        let limit = self.around.options.drain_limit();
        let Resident { instance, load, served, .. } = self.residents.remove(position);
        let name = self.around.residence.name(served.model);
        drop(served);
        let retained = self.unloading.insert(on_thread("unload", move || Ok(instance.unload(started + limit)?))).await;
        self.unloading = None;
        let retained = retained.context("exiting because an unload has failed")??;
        self.release().await?;
        self.retained.extend(retained.map(|retained| (load, retained)));
        let in_use = self.instances().filter(|instance| instance.host_pool().is_some()).count();
        self.retained.drain(..self.retained.len().saturating_sub(self.host_tiers().saturating_sub(in_use)));
        status_line(format_args!("unloaded `{name}` in {:.2} s", started.elapsed().as_secs_f64()));
        self.around.residence.unloaded(started.elapsed());
        Ok(())
    }

    /// Waits until all ranks have freed their devices, unless other models are still resident.
    async fn release(&self) -> Result<()> {
        if !self.residents.is_empty() {
            return Ok(());
        }
        let ranks = self.around.ranks.clone();
        outcome(on_thread("release", move || regroup::release(ranks.as_deref()))).await.context("exiting")
    }
}

/// Resolves to the reason of the first device that is lost.
async fn first_loss(all: &[Lost]) -> String {
    match FuturesUnordered::from_iter(all.iter().map(Lost::wait)).next().await {
        Some(reason) => reason.to_string(),
        None => std::future::pending().await,
    }
}
