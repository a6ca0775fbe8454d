//! Runs a node: startup, readiness and graceful shutdown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use distkv_cluster::residency::Room;
use distkv_command::serve::ServeOptions;
use distkv_command::signals::Signals;
use distkv_engine::node::host::Launcher;
use distkv_engine::node::{Instance, NodeConfig, NodeControl, Observed};
use distkv_engine::parallel::Watch;
use distkv_support::log::status_line;
use futures_util::future::OptionFuture;
use tokio::runtime::Runtime;
use tokio::signal::unix::SignalKind;
use tokio::sync::{mpsc, watch};

use super::driver::{LifecycleDriver, Surroundings};
use super::entrance::{Entrance, Joining};
use super::files::FileOpener;
use super::job_drain::JobDrain;
use super::list::{self, List};
use super::{Duty, ModelEntry, ProcessRole, exit, report, seats};
use crate::peer::Membership;
use crate::setup::{self, memory, parts};
use crate::{LoadProgress, Node, Residence, ResidenceConfig, ResidenceModel, ResidenceOrder};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why [`RunningNode::run`] did not finish its work.
pub enum Interrupt {
    Signal(SignalKind),
    /// [`RunningNode::stop`] returns the cause.
    DeviceLost,
}

/// A node that has started. Call [`run`](Self::run), then [`stop`](Self::stop).
pub struct RunningNode {
    pub control: NodeControl,
    pub node: Arc<Node>,
    pub job: Arc<JobDrain>,
    signals: Signals,
    driver: LifecycleDriver,
    /// The instance's other ranks, if it has any.
    ranks: Option<Watch>,
    startup: Option<Startup>,
    drain_limit: Duration,
}

/// Whether the node has joined the cluster, for each of the two parts that wait for it.
struct Joined {
    for_server: Arc<AtomicBool>,
    for_driver: watch::Sender<bool>,
}

/// What remains of the start once the server is open.
struct Startup {
    joining: Joining,
    residence: Arc<Residence>,
    /// The server and the driver read these.
    has_joined: Joined,
    /// On rank 0: the node's models, the number of nodes in the job, and how many models each keeps resident.
    job: Option<(Vec<ResidenceModel>, usize, usize)>,
}

impl RunningNode {
    /// `models` has the options for each model, or one entry for a node without any. The node's server is bound at `http`,
    /// unless that is a Unix socket, and has the `url`.
    ///
    /// A node whose model is fixed can do nothing without it, so it has loaded that when this returns, and only then
    /// appears in the cluster. Any other node appears at once, so that its first model holds up no other.
    pub fn start(
        models: &[ServeOptions],
        runtime: &Runtime,
        role: &ProcessRole,
        entrance: Entrance,
        (http, url): (Option<SocketAddr>, String),
    ) -> Result<Self> {
        let options = &models[0];
        let _entered = runtime.enter();
        let Entrance { duty, hangups, bootstrap, ranks, loaders, link, progress } = entrance;
        let config = parts::node_config(options, role.rank.as_ref(), &bootstrap, (http, &url))?;
        let watch = ranks.as_ref().map(|ranks| ranks.watch().clone());
        if let Some(watch) = watch.clone() {
            tokio::spawn(exit::exit_if_failed(watch, exit::EXIT_DELAY));
        }
        let while_loading = watch.clone().map(exit::StartGuard::new).transpose()?;
        let (entries, files) = list::describe(models)?;
        let control = NodeControl::bind(&config)?;
        let config = NodeConfig { node: Some(control.clone()), ..config };
        let bytes = options.no_model.then(|| parts::kv_bytes(options, None, role.rank.as_ref())).transpose()?;
        let memory = bytes.map(|bytes| Instance::lender(&config, bytes.unwrap_or(0))).transpose()?;

        let room = memory::room(models, role.rank.as_ref())?;
        let alike = options.source.place.map_or(role.nodes, |place| place.alike as usize);
        let (residence, orders) = residence(options, &control, &config, &entries, room, alike, progress.clone());
        let ready = Arc::new(AtomicBool::new(false));
        let (joined, has_joined) = watch::channel(false);
        let monitor = report::monitor(memory.as_ref().map_or_else(|| Observed::from(&control), Observed::from), None);
        let own = entries.iter().map(|entry| (entry.own.clone(), entry.packed.clone())).collect();
        let node = Node::new(member(options, &control, &config), residence.clone(), own, monitor, ready.clone());
        let clearing = control.clone();
        let node =
            Arc::new(setup::admission(options, node.with_cache_clearer(move |limit| clearing.clear_cache(limit)))?);

        // A node that waits for nodes outside its job may wait for long, and a restart would not help it.
        let awaits_others = !options.join.join.is_empty() || options.min_members.is_some_and(|count| count > 0);
        node.is_starting.store(!awaits_others, Ordering::Release);
        let takes_updates = entries.iter().any(|entry| entry.own.routes.takes_updates());
        let joining = Joining::new(bootstrap, options, &control, role.nodes, takes_updates);
        let known = || entries.iter().map(|entry| entry.known.clone()).collect();
        let job = (config.rank == 0).then(|| (known(), alike, room.max_resident.into()));
        let startup = Startup {
            joining,
            residence: residence.clone(),
            has_joined: Joined { for_server: ready, for_driver: joined },
            job,
        };
        if duty == Duty::BatchRunner {
            Startup::set_joined(&startup.has_joined);
        }
        let list = List::new(entries);
        if let Some(hangups) = hangups {
            tokio::spawn(list.clone().follow(hangups, node.clone(), !options.can_unload()));
        }
        let opener = FileOpener::new(list.clone(), residence.clone(), files);
        let orders = opener.intercept(orders);
        let rank = role.rank.clone();
        let around = Surroundings {
            options: options.clone(),
            duty,
            control: control.clone(),
            config,
            room,
            url,
            node: node.clone(),
            residence,
            list,
            opener,
            rank,
            ranks,
            progress,
            has_joined,
        };
        let mut driver = LifecycleDriver::new(around, orders, loaders, memory);
        if !options.can_unload() {
            runtime.block_on(driver.start_first_instance())?;
        } else {
            control.vacate()?;
        }

        // Scripts may send a signal or a request as soon as they have read the node's description.
        let signals = Signals::watch(role.rank.as_ref().and_then(|_| Launcher::find()))?;
        drop(while_loading);
        Ok(Self {
            job: JobDrain::start(link, node.accounts.clone(), control.clone(), options.drain_limit())?,
            control,
            node,
            signals,
            driver,
            ranks: watch,
            startup: Some(startup),
            drain_limit: options.drain_limit(),
        })
    }

    /// Joins the cluster and serves while `work` runs. Fails if the cluster cannot be joined.
    pub async fn run<T>(&mut self, work: impl Future<Output = T>) -> Result<Result<T, Interrupt>> {
        let Self { control, node, job, signals, driver, ranks, startup, drain_limit } = self;
        let startup = async {
            OptionFuture::from(startup.take().map(|startup| startup.finish(control, node))).await.transpose()?;
            std::future::pending().await
        };
        let outcome = tokio::select! {
            biased;
            // The engine has already logged the cause and failed its requests.
            () = driver.run() => Ok(Err(Interrupt::DeviceLost)),
            failed = startup => failed,
            signal = signals.first() => Ok(Err(Interrupt::Signal(signal))),
            Some(()) = OptionFuture::from(ranks.as_ref().map(Watch::drain_requested)) => {
                Ok(Err(Interrupt::Signal(SignalKind::terminate())))
            }
            () = job.ordered() => Ok(Err(Interrupt::Signal(SignalKind::terminate()))),
            done = work => Ok(Ok(done)),
        };
        if let Ok(Err(_)) = outcome {
            exit::limit_shutdown(*drain_limit);
        }
        outcome
    }

    /// Drains the node: debtors migrate their blocks away while its requests finish. It stays in the cluster until
    /// `drained` has resolved. Fails if the device was lost, so that a supervisor restarts the node.
    pub fn stop(self, runtime: &Runtime, drained: impl Future<Output = Result<()>>) -> Result<()> {
        let Self { driver, drain_limit, .. } = self;
        let deadline = Instant::now() + drain_limit;
        driver.drain();
        let drained = runtime.block_on(drained);
        driver.stop(deadline).and(drained)
    }
}

impl Startup {
    fn set_joined(Joined { for_server, for_driver }: &Joined) {
        for_server.store(true, Ordering::Release);
        for_driver.send_replace(true);
    }

    async fn finish(self, control: &NodeControl, node: &Arc<Node>) -> Result<()> {
        self.joining.join(control).await?;
        node.gather_updates().await;
        if let Some((known, nodes, max_resident)) = &self.job {
            list::check_room(known, control.view().nodes_with_models().max(*nodes), *max_resident);
        }
        Self::set_joined(&self.has_joined);
        self.residence.started().await;
        // A fixed model may have failed to catch up with its updates, until a later one repairs that.
        while !node.is_ready() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        node.is_starting.store(false, Ordering::Release);
        status_line(format_args!("ready"));
        Ok(())
    }
}

fn residence(
    options: &ServeOptions,
    control: &NodeControl,
    config: &NodeConfig,
    entries: &[ModelEntry],
    room: Room,
    nodes: usize,
    progress: Arc<LoadProgress>,
) -> (Arc<Residence>, mpsc::UnboundedReceiver<ResidenceOrder>) {
    let models = Vec::from_iter(entries.iter().map(|entry| entry.known.clone()));
    let publishing = control.clone();
    let number = options
        .source
        .place
        .map_or(config.rank as usize / options.parallel.layout().ranks(), |place| place.number as usize);
    let config = ResidenceConfig {
        models,
        room,
        key: config.authority_key(),
        max_waiting: options.engine.max_waiting,
        is_fixed: !options.can_unload(),
        can_sleep: options.residency.enable_sleep_mode,
        has_ranks: options.parallel.layout().ranks() > 1,
        progress,
        seat: seats::of(control),
        publish: Box::new(move |row| publishing.publish_residency(row)),
    };
    Residence::new(config, number, nodes)
}

fn member(options: &ServeOptions, control: &NodeControl, config: &NodeConfig) -> Membership {
    let publishing = control.clone();
    Membership {
        directory: control.directory().clone(),
        key: config.authority_key(),
        takes_links: config.peers.is_some(),
        places_locally: options.places_locally(),
        is_batch_invariant: options.engine.batch_invariant,
        publish: Box::new(move |row| publishing.publish_listing(row)),
    }
}
