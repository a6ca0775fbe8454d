//! Forms instances of several ranks: of a launched job, or of processes that this one starts.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use distkv_command::join::{Bootstrap, JoinOptions};
use distkv_command::serve::ServeOptions;
use distkv_command::signals::exit_code;
use distkv_command::{cluster_key, rendezvous};
use distkv_engine::node::LaunchedJob;
use distkv_engine::node::rank::Rank;
use distkv_engine::node::weights::{self, Loaders};
use distkv_engine::node::{NodeConfig, host, parallel};
use distkv_engine::parallel::Ending;
use distkv_engine::parallel::formation::{Assignment, Coordinator, Member, divisors, introduce};
use distkv_engine::parallel::{Group, Patience};
use distkv_fabric::Address;
use distkv_support::log::status_line;
use tokio::signal::unix::SignalKind;

/// Holds the coordinator's address in the ranks that `serve` starts itself.
const COORDINATOR_VARIABLE: &str = "DISTKV_COORDINATOR";
/// How long rank 0 waits for the other ranks to start.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(600);
/// How long those ranks may take to exit before they are killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// A process closes its sockets a little before or after its pipes.
const LEADER_PATIENCE: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// This process as a rank of its instance.
pub struct Formation {
    pub rank: Rank,
    pub group: Group,
    pub loaders: Option<Loaders>,
    /// For the transports between the ranks.
    pub config: NodeConfig,
    /// How the leader joins the cluster.
    pub bootstrap: Bootstrap,
    /// The number of instances in the job.
    pub count: usize,
    /// The leader has started the ranks itself.
    pub is_self_launched: bool,
}

impl Formation {
    /// Returns when all ranks of the job have started, and this rank is connected to its instance's other ranks.
    pub fn form(options: &ServeOptions, rank: Option<Rank>) -> Result<(Self, Children)> {
        host::raise_file_limit();
        let (layout, launched) = (options.parallel.layout(), rank.filter(|rank| rank.size > 1));
        let inherited = coordinator().filter(|_| launched.is_some());
        let (is_self_launched, size) = (launched.is_none() || inherited.is_some(), layout.ranks() as u32);
        let rank = launched.unwrap_or(Rank { rank: 0, size, local_rank: 0, local_size: size, master: None, job: None });
        ensure!(
            rank.size.is_multiple_of(size) || options.source.place.is_some(),
            "an instance of {layout} ranks does not divide the job's {} ranks; the product of --tensor-parallel-size \
             and --pipeline-parallel-size may be {}",
            rank.size,
            divisors(rank.size as usize)
        );
        // The ranks find each other even if the instances are to join other nodes.
        let own_job = JoinOptions { join: Vec::new(), ..options.join.clone() };
        let meeting =
            (!is_self_launched).then(|| own_job.bootstrap(Some(&rank), &options.fabric.cluster)).transpose()?;
        let listen = meeting.as_ref().map_or(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0), |it| it.listen);
        let config = meeting_config(options, &rank, listen)?;
        let own_ports = NodeConfig { ports: rendezvous::other_ports(&config), ..config.clone() };
        let (listeners, mut member) = parallel::listen(&own_ports, &rank, layout, options.engine.device)?;
        member.instance = options.source.place.map(|place| place.instance);
        // Only ranks with the same model can divide the reading.
        let has_own_weights = options.is_one_of_several || member.instance.is_some();
        let for_weights = if rank.is_single_host() || has_own_weights { Vec::new() } else { weights::listen(&config)? };
        member.loader = for_weights.iter().map(|transport| transport.address().0).collect();
        let (job, mut children) = (meeting.as_ref().and_then(|meeting| meeting.job), Children::default());
        let mut assignment = meet(&config, member, rank.size, meeting, inherited, &mut children)?;
        let bootstrap = joining(options, &rank, assignment.seed, (listen.ip(), job))?;
        let (count, silence) = (assignment.instances, config.tuning.lost_after + config.tuning.suspicion);
        let loaders = Loaders::new(for_weights, std::mem::take(&mut assignment.loaders), rank.rank);
        let group = Group::connect(listeners, assignment, Patience::new(silence))?;
        Ok((Self { rank, group, loaders, config: own_ports, bootstrap, count, is_self_launched }, children))
    }
}

/// For an instance of one rank in a layout: meets the job's other ranks, which wait for all. Returns how it joins the cluster.
pub fn meet_layout(options: &ServeOptions, rank: &Rank, instance: u32) -> Result<Bootstrap> {
    let own_job = JoinOptions { join: Vec::new(), ..options.join.clone() };
    let meeting = own_job.bootstrap(Some(rank), &options.fabric.cluster)?;
    let (config, ip, job) = (meeting_config(options, rank, meeting.listen)?, meeting.listen.ip(), meeting.job);
    let member = Member { instance: Some(instance), ..parallel::member(rank, options.parallel.layout()) };
    let assignment = meet(&config, member, rank.size, Some(meeting), None, &mut Children::default())?;
    joining(options, rank, assignment.seed, (ip, job))
}

/// How the leader of an instance joins the cluster after a meeting at `seed`.
fn joining(
    options: &ServeOptions,
    rank: &Rank,
    seed: Option<SocketAddr>,
    (ip, job): (IpAddr, Option<LaunchedJob>),
) -> Result<Bootstrap> {
    match seed {
        Some(seed) if options.join.join.is_empty() => Ok(Bootstrap::of_leader(rank, ip, seed, job)),
        _ => options.join.bootstrap(None, &options.fabric.cluster),
    }
}

/// For the node with which a rank finds rank 0 before it loads.
pub fn meeting_config(options: &ServeOptions, rank: &Rank, listen: SocketAddr) -> Result<NodeConfig> {
    let mut config = options.fabric.node(listen, 0.0, 1, false)?;
    // A name of its own keeps the nodes of the rendezvous out of the cluster.
    (config.trust.cluster, config.rank, config.shares_cache) =
        (format!("{}/ranks", config.trust.cluster), rank.rank, false);
    options.engine.device.locate(&mut config.rdma);
    Ok(config)
}

/// Set in the ranks that `serve` has started itself.
pub fn coordinator() -> Option<Address> {
    std::env::var(COORDINATOR_VARIABLE).ok().map(Address)
}

/// Gets this rank's assignment. The coordinator is found through the job's `meeting`, or is `inherited`. With neither,
/// this process is the coordinator, and starts the other ranks.
fn meet(
    config: &NodeConfig,
    member: Member,
    size: u32,
    meeting: Option<Bootstrap>,
    inherited: Option<Address>,
    children: &mut Children,
) -> Result<Assignment> {
    let transport = rendezvous::bind(config)?;
    if member.rank > 0 {
        let found = meeting.map(|mut it| rendezvous::find_coordinator(config, &mut it, JOIN_TIMEOUT)).transpose()?;
        let (is_child, address) = (inherited.is_some(), found.or(inherited).context("no coordinator")?);
        return introduce(transport, &address, &member, 2 * JOIN_TIMEOUT).map_err(|error| {
            match is_child && leader_ends() {
                true => Ending::Stopped.into(),
                false => anyhow!(error),
            }
        });
    }
    let mut coordinator = Coordinator::new(transport, member, size as usize);
    let address = coordinator.address();
    let seed = match meeting {
        Some(mut meeting) => {
            let seed = rendezvous::announce(config, &mut meeting, &address, JOIN_TIMEOUT, || Ok(coordinator.admit()));
            meeting.remove_file();
            seed?
        }
        None => children.start(size, &address, config.trust.key, || coordinator.admit()).map(|()| None)?,
    };
    if !coordinator.admit() {
        status_line(format_args!("{}", config.trust.key_advice));
    }
    coordinator.assign(seed).map_err(|error| anyhow!(error))
}

/// True if the process that has started this rank ends within a moment. It holds the other end of the standard input.
fn leader_ends() -> bool {
    let read = || Ok(std::io::copy(&mut std::io::stdin(), &mut std::io::sink()));
    super::within(LEADER_PATIENCE, read).is_ok_and(|read| read.is_some())
}

/// The ranks that this process has started. They do not outlive this value.
#[derive(Default)]
pub struct Children(Vec<Child>);

impl Children {
    /// Starts ranks 1 and up with this process's arguments, and waits until `all_joined` or the time is up.
    fn start(
        &mut self,
        size: u32,
        coordinator: &Address,
        key: [u8; 32],
        mut all_joined: impl FnMut() -> bool,
    ) -> Result<()> {
        let program = std::env::current_exe().context("cannot find the distkv program")?;
        for rank in 1..size {
            let place = [("RANK", rank), ("LOCAL_RANK", rank), ("SIZE", size), ("LOCAL_SIZE", size)];
            let mut command = Command::new(&program);
            command.args(std::env::args_os().skip(1)).env(COORDINATOR_VARIABLE, &coordinator.0);
            command.envs([cluster_key::for_child(key)]);
            command.envs(place.map(|(name, value)| (format!("DISTKV_{name}"), value.to_string())));
            // A terminal's Ctrl-C reaches only the leader, which stops the ranks after it has drained.
            command.stdin(Stdio::piped()).process_group(0);
            self.0.push(command.spawn().with_context(|| format!("cannot start rank {rank}"))?);
        }
        let deadline = Instant::now() + JOIN_TIMEOUT;
        while !all_joined() && Instant::now() < deadline {
            for (child, rank) in self.0.iter_mut().zip(1..) {
                if let Some(status) = child.try_wait()? {
                    // A signal to any rank ends the start.
                    let mut stopping = [SignalKind::terminate(), SignalKind::interrupt()].into_iter();
                    if let Some(signal) = stopping.find(|signal| status.signal() == Some(signal.as_raw_value())) {
                        std::process::exit(exit_code(signal).into());
                    }
                    bail!("rank {rank} has ended ({status})");
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

impl Drop for Children {
    fn drop(&mut self) {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        for child in &mut self.0 {
            while matches!(child.try_wait(), Ok(None)) && Instant::now() < deadline {
                std::thread::sleep(POLL_INTERVAL);
            }
            // This fails only if the process is gone. One that is stuck in a driver may never end, so it is not awaited.
            let _ = child.kill();
        }
    }
}
