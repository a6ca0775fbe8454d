//! Runs a node with its HTTP server: startup, readiness and graceful shutdown.

use std::convert::Infallible;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use distkv_cluster::residency::Room;
use distkv_command::signals::Signals;
use distkv_engine::node::host::Launcher;
use distkv_engine::node::{Instance, Node, NodeConfig, Observed};
use distkv_engine::parallel::Watch;
use distkv_server::peer::Member;
use distkv_server::{KnownModel, LoadProgress, Order, Residence, ResidenceConfig, Server, ServerState};
use distkv_support::log::status_line;
use futures_util::future::OptionFuture;
use tokio::runtime::Runtime;
use tokio::signal::unix::SignalKind;
use tokio::sync::{mpsc, watch};

use crate::driver::{Driver, Surroundings};
use crate::entrance::{Entrance, Joining};
use crate::files::Opener;
use crate::list::{self, List};
use crate::{Entry, Options, Purpose, Role, Settings, exit, report, seats};

/// The most requests that are tokenized or have their images fetched at once. Each thread has a stack.
const BLOCKING_THREADS: usize = 128;
/// The most threads that carry tokens. They share one dispatcher, so more would only wait for it.
const MAX_WORKERS: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Serves until SIGTERM or SIGINT. Fails if the device or a rank of the instance is lost. `models` has the options for
/// each model, or one entry for a node without any.
pub fn serve(models: Arc<[impl Options]>) -> Result<ExitCode> {
    let mut role = Role::form(&models[0])?;
    if role.is_follower() {
        return role.follow(models);
    }
    let runtime = crate::runtime(distkv_engine::node::host::cores(None, 1).clamp(2, MAX_WORKERS))
        .max_blocking_threads(BLOCKING_THREADS)
        .build();
    let runtime = runtime.context("cannot start the server's threads")?;
    let served = Serving::start(&models, &runtime, &mut role, Purpose::Server).and_then(|mut serving| {
        let Err(_) = runtime.block_on(serving.run(std::future::pending::<Infallible>()))?;
        status_line(format_args!("draining"));
        serving.stop(&runtime, async {})
    });
    // A request that was cut off may have left a thread in a file system that hangs.
    runtime.shutdown_background();
    served.map(|()| ExitCode::SUCCESS)
}

/// Why [`Serving::run`] did not finish its work.
pub enum Interrupt {
    Signal(SignalKind),
    /// [`Serving::stop`] returns the cause.
    DeviceLost,
}

/// A node whose HTTP server is open. Call [`run`](Self::run), then [`stop`](Self::stop).
pub struct Serving<O: Options> {
    pub node: Node,
    pub state: Arc<ServerState>,
    server: Server,
    signals: Signals,
    driver: Driver<O>,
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
    job: Option<(Vec<KnownModel>, usize, usize)>,
}

impl<O: Options> Serving<O> {
    /// `models` is as for [`serve`]. `role` must not be a follower's.
    ///
    /// A node whose model is fixed can do nothing without it, so it has loaded that when this returns, and only then
    /// appears in the cluster. Any other node appears at once, so that its first model holds up no other.
    pub fn start(models: &[O], runtime: &Runtime, role: &mut Role, purpose: Purpose) -> Result<Self> {
        let (options, settings, _entered) = (&models[0], models[0].settings(), runtime.enter());
        let hangups = list::watch(&settings)?;
        let Entrance { bootstrap, config, ranks, loaders, server, url, progress, is_for_peers, notes } =
            Entrance::open(options, runtime, role, purpose)?;
        let watch = ranks.as_ref().map(|ranks| ranks.watch().clone());
        let exit_after = |delay| watch.clone().map(|watch| tokio::spawn(exit::exit_if_failed(watch, delay)));
        let (_, while_loading) = (exit_after(exit::EXIT_DELAY), exit_after(exit::LOAD_ABORT_DELAY));
        let (entries, files) = list::describe(models)?;
        let node = Node::bind(&config)?;
        let config = NodeConfig { node: Some(node.clone()), ..config };
        let bytes = (!settings.has_model).then(|| options.lendable_bytes(role.rank.as_ref())).transpose()?;
        let memory = bytes.map(|bytes| Instance::lender(&config, bytes)).transpose()?;

        let room = O::room(models, role.rank.as_ref())?;
        let (residence, orders) = residence(&settings, &node, &config, &entries, room, role.nodes, progress.clone());
        let (ready, (joined, has_joined)) = (Arc::new(AtomicBool::new(false)), watch::channel(false));
        let monitor = report::monitor(memory.as_ref().map_or_else(|| Observed::from(&node), Observed::from), None);
        let own = entries.iter().map(|entry| (entry.own.clone(), entry.packed.clone())).collect();
        let state = ServerState::new(member(&settings, &node, &config), residence.clone(), own, monitor, ready.clone());
        let clearing = node.clone();
        let state = Arc::new(options.configure(state.with_cache_clearer(move |limit| clearing.clear_cache(limit)))?);

        let takes_updates = entries.iter().any(|entry| entry.own.routes.takes_updates());
        let joining = Joining::new(bootstrap, &settings, &node, role.nodes, takes_updates);
        let known = || entries.iter().map(|entry| entry.known.clone()).collect();
        let job = (config.rank == 0).then(|| (known(), role.nodes, room.max_resident.into()));
        let startup = Startup {
            joining,
            residence: residence.clone(),
            has_joined: Joined { for_server: ready, for_driver: joined },
            job,
        };
        if purpose == Purpose::BatchRunner {
            Startup::set_joined(&startup.has_joined);
        }
        let list = List::new(entries);
        if let Some(hangups) = hangups {
            tokio::spawn(list.clone().follow(hangups, state.clone(), settings.is_fixed));
        }
        let opener = Opener::new(list.clone(), residence.clone(), files);
        let (orders, rank, options) = (opener.intercept(orders), role.rank.clone(), options.clone());
        let around = Surroundings {
            options,
            purpose,
            node: node.clone(),
            config,
            room,
            url,
            state: state.clone(),
            residence,
            list,
            opener,
            rank,
            ranks,
            progress,
            has_joined,
        };
        let mut driver = Driver::new(around, orders, loaders, memory);
        if settings.is_fixed {
            runtime.block_on(driver.start_first_instance())?;
        } else {
            node.vacate()?;
        }
        while_loading.inspect(|guard| guard.abort());

        // Scripts may send a signal or a request as soon as they have read the node's description.
        let signals = Signals::watch(role.rank.as_ref().and_then(|_| Launcher::find()))?;
        if is_for_peers {
            server.open_to_peers(&state)
        } else {
            server.open(&state)
        }
        notes.iter().for_each(|note| status_line(format_args!("{note}")));
        Ok(Self {
            node,
            state,
            server,
            signals,
            driver,
            ranks: watch,
            startup: Some(startup),
            drain_limit: settings.drain_limit,
        })
    }

    /// Joins the cluster and serves while `work` runs. Fails if the cluster cannot be joined.
    pub async fn run<T>(&mut self, work: impl Future<Output = T>) -> Result<Result<T, Interrupt>> {
        let Self { node, state, signals, driver, ranks, startup, drain_limit, .. } = self;
        let startup = async {
            OptionFuture::from(startup.take().map(|startup| startup.finish(node, state))).await.transpose()?;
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
            done = work => Ok(Ok(done)),
        };
        if let Ok(Err(_)) = outcome {
            exit::limit_shutdown(*drain_limit);
        }
        outcome
    }

    /// Drains the node: debtors migrate their blocks away while its requests finish. It stays in the cluster until
    /// `linger` has resolved too. Fails if the device was lost, so that a supervisor restarts the node.
    pub fn stop(self, runtime: &Runtime, linger: impl Future<Output = ()>) -> Result<()> {
        let Self { state, server, driver, drain_limit, .. } = self;
        let deadline = Instant::now() + drain_limit;
        driver.drain();
        let (drained, ()) = runtime.block_on(async { tokio::join!(server.drain(&state), linger) });
        driver.stop(deadline).and(drained.context("the HTTP server failed"))
    }
}

impl Startup {
    fn set_joined(Joined { for_server, for_driver }: &Joined) {
        for_server.store(true, Ordering::Release);
        for_driver.send_replace(true);
    }

    async fn finish(self, node: &Node, state: &Arc<ServerState>) -> Result<()> {
        self.joining.join(node).await?;
        state.gather_updates().await;
        if let Some((known, nodes, max_resident)) = &self.job {
            list::check_room(known, node.view().nodes_with_models().max(*nodes), *max_resident);
        }
        Self::set_joined(&self.has_joined);
        self.residence.started().await;
        // A fixed model may have failed to catch up with its updates, until a later one repairs that.
        while !state.is_ready() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        status_line(format_args!("ready"));
        Ok(())
    }
}

fn residence<O: Options>(
    settings: &Settings,
    node: &Node,
    config: &NodeConfig,
    entries: &[Entry<O>],
    room: Room,
    nodes: usize,
    progress: Arc<LoadProgress>,
) -> (Arc<Residence>, mpsc::UnboundedReceiver<Order>) {
    let (models, publishing) = (Vec::from_iter(entries.iter().map(|entry| entry.known.clone())), node.clone());
    let number = config.rank as usize / settings.layout.ranks();
    let config = ResidenceConfig {
        models,
        room,
        key: config.authority_key(),
        max_waiting: settings.max_waiting,
        is_fixed: settings.is_fixed,
        can_sleep: settings.can_sleep,
        has_ranks: settings.layout.ranks() > 1,
        progress,
        seat: seats::of(node),
        publish: Box::new(move |row| publishing.publish_residency(row)),
    };
    Residence::new(config, number, nodes)
}

fn member(settings: &Settings, node: &Node, config: &NodeConfig) -> Member {
    let publishing = node.clone();
    Member {
        directory: node.directory().clone(),
        key: config.authority_key(),
        takes_links: config.peers.is_some(),
        places_locally: settings.places_locally,
        is_batch_invariant: settings.is_batch_invariant,
        publish: Box::new(move |row| publishing.publish_listing(row)),
    }
}
