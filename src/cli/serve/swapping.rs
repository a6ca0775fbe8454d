//! Runs a node that can swap models or sleep: carries out the [orders](Order) of its [`Residence`].

use std::collections::VecDeque;
use std::convert::Infallible;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use distkv_cluster::residency::LoadFailed;
use distkv_command::signals::Signals;
use distkv_engine::node::host::Launcher;
use distkv_engine::node::parent::Retained;
use distkv_engine::node::rank::Rank;
use distkv_engine::node::weights::Loaders;
use distkv_engine::node::{ClusterView, Node, NodeConfig};
use distkv_server::{Instance, LoadProgress, Order, Residence, ResidenceConfig, ServerState};
use distkv_support::error_line;
use distkv_support::log::status_line;
use futures_util::future::OptionFuture;
use tokio::runtime::Runtime;
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, oneshot, watch};

use super::catalog::Catalog;
use super::files::Opener;
use super::lifecycle::{self, Entrance, Purpose};
use super::regroup::{self, Load, Ranks};
use super::{Args, Role, assemble, catalog, description, relist, state};

/// The host tier is divided among this many models at most, which are those that were resident last.
const MAX_HOST_TIERS: usize = 4;
/// How long a new instance waits for the rows of the cluster. Only a member that is being lost takes that long.
const JOIN_PATIENCE: Duration = Duration::from_secs(2);

/// The model on the device.
struct Resident {
    model: usize,
    load: Load,
    node: Node,
    instance: Arc<Instance>,
}

struct Swapper {
    /// The arguments of the first model at the start, which have the node's options.
    args: Args,
    /// The node has started with one model, so it exits if the first load fails.
    has_one_model: bool,
    catalog: Arc<Catalog>,
    rank: Option<Rank>,
    ranks: Option<Arc<Ranks>>,
    /// For the first load, which the ranks of a job may share.
    loaders: Option<Loaders>,
    parent: Arc<Node>,
    config: NodeConfig,
    url: String,
    state: Arc<ServerState>,
    residence: Arc<Residence>,
    /// True once the parent has found its cluster.
    has_joined: watch::Receiver<bool>,
    /// True once the first load has ended.
    has_started: watch::Sender<bool>,
    opener: Arc<Opener>,
    resident: Option<Resident>,
    /// The result of an unload in progress.
    unloading: Option<oneshot::Receiver<Result<Option<Retained>>>>,
    /// The host tiers of models that are not resident; the latest is last.
    retained: VecDeque<(Load, Retained)>,
}

/// Serves until SIGTERM or SIGINT. `arguments` has an entry for each model, all with the node's options.
pub fn run(arguments: &[Args], runtime: &Runtime, role: &mut Role, hangups: Option<Signal>) -> Result<ExitCode> {
    let args = &arguments[0];
    let entries = catalog::check(arguments, &[])?;
    let (own, known): (_, Vec<_>) =
        entries.iter().map(|it| ((it.own.clone(), it.packed.clone()), it.known.clone())).unzip();
    let catalog = Catalog::new(entries);
    let ranks = role.instance.as_ref().map(|instance| Ranks::config(args, instance));
    let Entrance { mut bootstrap, group, loaders, server, address, url, .. } =
        Entrance::open(args, runtime, role, Purpose::Server)?;
    let ranks = group.zip(ranks).map(|(group, config)| Arc::new(Ranks::new(group, config)));
    let watch = ranks.as_ref().map(|ranks| ranks.watch().clone());
    watch.iter().for_each(|watch| drop(runtime.spawn(lifecycle::exit_if_failed(watch.clone(), lifecycle::EXIT_DELAY))));
    let config = assemble::node_config(args, role.rank.as_ref(), &bootstrap, (address, &url))?;
    let parent = Arc::new(Node::parent(&config)?);
    let min_members = lifecycle::min_members(args, &bootstrap, &parent, role.nodes);
    let first = catalog::first(&known, config.rank as usize / args.parallel.layout().ranks());
    let (_entered, config_rank, job_nodes) = (runtime.enter(), config.rank, role.nodes);
    let mut signals = Signals::watch(role.rank.as_ref().and_then(|_| Launcher::find()))?;
    let settings = ResidenceConfig {
        models: known.clone(),
        key: config.authority_key(),
        max_waiting: args.engine.max_waiting,
        can_sleep: args.residency.enable_sleep_mode,
        has_ranks: ranks.is_some(),
        view: parent.view().clone(),
        publish: Box::new(parent.residency_publisher()),
    };
    let ((residence, orders), ready) = (Residence::start(settings, first), Arc::new(AtomicBool::new(false)));
    let state = state::state(args, (&parent, state::monitor(&parent, None)), own, &config, ready.clone())?;
    let state = Arc::new(state.with_residence(residence.clone()));
    server.open(&state);
    let ((joined, has_joined), (has_started, mut started)) = (watch::channel(false), watch::channel(false));
    let opener = Opener::new(catalog.clone(), residence.clone(), has_started.clone());
    hangups.into_iter().for_each(|hangups| drop(tokio::spawn(relist::follow(hangups, catalog.clone(), state.clone()))));
    let mut orders = opener.intercept(orders);
    let mut swapper = Swapper {
        args: args.clone(),
        has_one_model: arguments.len() == 1,
        catalog: catalog.clone(),
        rank: role.rank.clone(),
        ranks,
        loaders,
        parent: parent.clone(),
        config,
        url,
        state: state.clone(),
        residence,
        has_joined,
        has_started,
        opener,
        resident: None,
        unloading: None,
        retained: VecDeque::new(),
    };
    let announce = async {
        lifecycle::join(&mut bootstrap, &parent, min_members, arguments.iter().any(|it| it.updates.are_taken()))
            .await?;
        state.gather_updates().await;
        if config_rank == 0 {
            catalog::check_room(&known, parent.view().nodes_with_models().max(job_nodes));
        }
        ready.store(true, Ordering::Release);
        joined.send_replace(true);
        drop(started.wait_for(|has_started| *has_started).await);
        state.set_started();
        status_line(format_args!("ready"));
        std::future::pending().await
    };
    let outcome = runtime.block_on(async {
        tokio::select! {
            biased;
            failed = announce => failed,
            _ = signals.first() => Ok(()),
            Some(()) = OptionFuture::from(watch.as_ref().map(|watch| watch.drain_requested())) => Ok(()),
            Err(error) = swapper.obey(&mut orders) => Err(error),
        }
    });
    let drain_limit = Duration::from_secs(args.drain_seconds.into());
    lifecycle::limit_shutdown(drain_limit);
    status_line(format_args!("draining"));
    let deadline = Instant::now() + drain_limit;
    [&*parent].into_iter().chain(swapper.resident.iter().map(|resident| &resident.node)).for_each(Node::drain);
    let drained = runtime.block_on(server.drain(&state)).context("the HTTP server failed");
    swapper.stop(deadline);
    // A load that is still running has no handle to the parent.
    Arc::into_inner(parent).into_iter().for_each(Node::stop);
    outcome.and(drained).map(|()| ExitCode::SUCCESS)
}

impl Swapper {
    /// Returns only if the node has to exit.
    async fn obey(&mut self, orders: &mut mpsc::UnboundedReceiver<Order>) -> Result<Infallible> {
        loop {
            let lost = self.resident.as_ref().map(|resident| resident.node.lost()).unwrap_or_default();
            let order = tokio::select! {
                reason = lost.wait() => bail!("exiting because {reason}"),
                order = orders.recv() => order.context("the server has ended")?,
            };
            match order {
                Order::Open(_) | Order::Discard(_) => unreachable!("the opener takes these"),
                Order::Close => self.resident.iter().for_each(|resident| resident.node.withdraw()),
                Order::Unload => self.unload().await?,
                Order::Load { model, has_only_weights, progress } => {
                    self.load((model, has_only_weights), progress).await?
                }
            }
        }
    }

    async fn load(&mut self, (model, has_only_weights): (usize, bool), progress: Arc<LoadProgress>) -> Result<()> {
        let (started, is_first) = (Instant::now(), !*self.has_started.borrow());
        let loaded = match self.start_instance((model, has_only_weights), progress).await {
            Ok(instance) => Ok(instance),
            Err(error) if is_first && self.has_one_model => return Err(self.args.blame(error)),
            Err(error) => {
                self.release().await?;
                Err(failure(&self.residence.name(model), &error))
            }
        };
        match (&self.resident, is_first) {
            (Some(resident), true) => lifecycle::describe(&resident.node, &self.url, self.parent.control_address()),
            (None, true) => lifecycle::describe(&self.parent, &self.url, self.parent.control_address()),
            (_, false) => {}
        }
        if loaded.is_ok() {
            status_line(format_args!(
                "loaded `{}` in {:.2} s",
                self.residence.name(model),
                started.elapsed().as_secs_f64()
            ));
        }
        self.residence.loaded(started.elapsed(), loaded);
        self.has_started.send_replace(true);
        Ok(())
    }

    /// Returns when the instance can take requests, or has failed to catch up with its model's updates.
    async fn start_instance(
        &mut self,
        (model, has_only_weights): (usize, bool),
        progress: Arc<LoadProgress>,
    ) -> Result<ClusterView> {
        let (entry, files) = self.opener.take(model).context("no files are open")?;
        let (words, host_tiers) = (entry.args.source.model.clone(), self.host_tiers());
        let load = Load { index: entry.index, words, host_tiers, has_only_weights };
        // A tier has the size and the shape that follow from the list at its time.
        let entries = self.catalog.entries();
        let is_listed = |of: &Load| entries.iter().any(|entry| entry.args.source.model == of.words);
        self.retained.retain(|(of, _)| of.host_tiers == host_tiers && is_listed(of));
        let is_own = |of: &Load| of.words == load.words && !has_only_weights;
        let retained = self.retained.iter().find(|(of, _)| is_own(of)).map(|(_, it)| it.clone());
        let (args, rank) = (load.adapt(&entry.args), self.rank.clone());
        let config = self.parent.child_config(&self.config, retained);
        let config = NodeConfig { lend: args.lend.unwrap_or(config.lend), ..config };
        let (ranks, loaders, name) = (self.ranks.clone(), self.loaders.take(), entry.known.name);
        let ready = Arc::new(AtomicBool::new(false));
        let (is_ready, order) = (ready.clone(), load.clone());
        let loading = on_thread("load", move || {
            let (args, group) = (&args, ranks.map(|ranks| ranks.lead(order)).transpose()?);
            let (node, described) = description::while_loading(args, &files, || {
                assemble::engine(args, (rank.as_ref(), group, loaders), config, (&files, host_tiers), progress)
            })?;
            match state::instance(args, &node, (model, &name), described, is_ready) {
                Ok(instance) => Ok((node, Arc::new(instance))),
                Err(error) => {
                    node.stop();
                    Err(error)
                }
            }
        });
        let (node, instance) = outcome(loading).await?;
        self.retained.retain(|(of, _)| !is_own(of));
        let Resident { node, .. } = self.resident.insert(Resident { model, load, node, instance: instance.clone() });
        self.has_joined.wait_for(|has_joined| *has_joined).await?;
        let deadline = Instant::now() + JOIN_PATIENCE;
        while !node.has_joined(&self.parent) && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        node.wait_for_lendable_memory().await;
        let (updates, state) = (node.updates().cloned(), self.state.clone());
        let catch_up = tokio::spawn(async move {
            OptionFuture::from(updates.as_ref().map(|updates| state.catch_up(model, updates))).await;
            ready.store(true, Ordering::Release);
        });
        let has_failed = async {
            while node.updates().is_none_or(|updates| updates.snapshot().failure().is_none()) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let lost = node.lost();
        tokio::select! {
            _ = catch_up => {}
            () = has_failed => {}
            _ = lost.wait() => {}
        }
        self.state.install(instance);
        Ok(node.view().clone())
    }

    fn host_tiers(&self) -> usize {
        self.catalog.entries().len().min(MAX_HOST_TIERS)
    }

    async fn unload(&mut self) -> Result<()> {
        let resident = self.resident.as_ref().context("no model is resident")?;
        resident.node.drain();
        let lost = resident.node.lost();
        tokio::select! {
            reason = lost.wait() => bail!("exiting because {reason}"),
            () = resident.instance.activity.idle() => self.state.vacate(),
        }
        let (started, limit) = (Instant::now(), Duration::from_secs(self.args.drain_seconds.into()));
        let Resident { model, load, node, instance } = self.resident.take().context("no model is resident")?;
        drop(instance);
        let unloading = self.unloading.insert(on_thread("unload", move || Ok(node.unload(started + limit))));
        let retained = unloading.await;
        self.unloading = None;
        let retained = retained.context("exiting because an unload has failed")??;
        self.release().await?;
        self.retained.extend(retained.map(|retained| (load, retained)));
        self.retained.drain(..self.retained.len().saturating_sub(self.host_tiers()));
        status_line(format_args!(
            "unloaded `{}` in {:.2} s",
            self.residence.name(model),
            started.elapsed().as_secs_f64()
        ));
        self.residence.unloaded(started.elapsed());
        Ok(())
    }

    /// Waits until all ranks have freed their devices.
    async fn release(&self) -> Result<()> {
        let ranks = self.ranks.clone();
        outcome(on_thread("release", move || regroup::release(ranks.as_deref()))).await.context("exiting")
    }

    fn stop(self, deadline: Instant) {
        self.resident.into_iter().for_each(|resident| resident.node.shut_down(deadline));
        self.unloading.into_iter().for_each(|unloading| drop(unloading.blocking_recv()));
        self.ranks.into_iter().for_each(|ranks| ranks.stop());
    }
}

pub(super) fn failure(model: &str, error: &anyhow::Error) -> LoadFailed {
    let cause = format!("cannot load `{model}`: {}", error_line(error));
    tracing::error!("{cause}");
    LoadFailed(cause)
}

/// A thread of its own keeps the core affinity and the buffers of one load from the next.
pub(super) fn on_thread<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> oneshot::Receiver<Result<T>> {
    let (sender, receiver) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.into()).stack_size(regroup::STACK_BYTES);
    if let Err(error) = thread.spawn(move || drop(sender.send(work()))) {
        tracing::error!(%error, "cannot start a thread");
    }
    receiver
}

pub(super) async fn outcome<T>(result: oneshot::Receiver<Result<T>>) -> Result<T> {
    result.await.map_err(|_| anyhow!("a thread has panicked or could not start"))?
}
