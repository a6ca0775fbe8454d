//! Forms instances of several ranks: of a launched job, or of processes that this one starts.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use distkv_command::join::{Bootstrap, JoinOptions};
use distkv_command::rendezvous;
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::parallel::RankParts;
use distkv_engine::node::rank::Rank;
use distkv_engine::node::weights::{self, Loaders};
use distkv_engine::node::{NodeConfig, host, parallel};
use distkv_engine::parallel::Group;
use distkv_engine::parallel::formation::{Assignment, Coordinator, Member, divisors, introduce};
use distkv_fabric::Address;
use distkv_model::share::Layout;
use distkv_schedule::interface::{SharePrompts, SplitSteps};

use super::Args;

/// Holds the coordinator's address in the ranks that `serve` starts itself.
const COORDINATOR_VARIABLE: &str = "DISTKV_COORDINATOR";
/// How long rank 0 waits for the other ranks to start.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);
/// How long those ranks may take to exit before they are killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Long enough for a step that waits for two creditors to miss their deadlines.
const GPU_STEP_TIMEOUT_MS: u32 = 15_000;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Computing")]
pub struct ParallelOptions {
    /// Ranks that divide each layer (also -tp). Without a launcher, `serve` starts them itself.
    #[arg(long, env = "DISTKV_TENSOR_PARALLEL_SIZE", default_value_t = 1, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
    tensor_parallel_size: u16,
    /// Stages that divide the layers, each of --tensor-parallel-size ranks (also -pp).
    #[arg(long, env = "DISTKV_PIPELINE_PARALLEL_SIZE", default_value_t = 1, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
    pipeline_parallel_size: u16,
    /// Time in milliseconds after which a step of several ranks counts as hung, which ends their instance; 0 for no
    /// limit [default: 15000 on GPUs, 0 on CPUs].
    #[arg(long, env = "DISTKV_STEP_TIMEOUT_MS", value_name = "MS")]
    step_timeout_ms: Option<u32>,
}

impl ParallelOptions {
    pub fn layout(&self) -> Layout {
        Layout { tensor: self.tensor_parallel_size.into(), pipeline: self.pipeline_parallel_size.into() }
    }

    pub fn has_several_ranks(&self) -> bool {
        self.layout() != Layout::SINGLE
    }
}

pub fn rank_parts(args: &Args, group: Group) -> RankParts {
    let default = if args.engine.device == DeviceName::Cpu { 0 } else { GPU_STEP_TIMEOUT_MS };
    let ms = args.parallel.step_timeout_ms.unwrap_or(default);
    RankParts { group, kv_tokens: args.kv_tokens, step_timeout: (ms > 0).then(|| Duration::from_millis(ms.into())) }
}

/// This process as a rank of its instance.
pub struct Instance {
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

impl Instance {
    /// Returns when all ranks of the job have started, and this rank is connected to its instance's other ranks.
    pub fn form(args: &Args, rank: Option<Rank>) -> Result<(Self, Children)> {
        refuse_unsupported(args)?;
        host::raise_file_limit();
        let (layout, launched) = (args.parallel.layout(), rank.filter(|rank| rank.size > 1));
        let inherited = coordinator().filter(|_| launched.is_some());
        let (is_self_launched, size) = (launched.is_none() || inherited.is_some(), layout.ranks() as u32);
        let rank = launched.unwrap_or(Rank { rank: 0, size, local_rank: 0, local_size: size, master: None, job: None });
        ensure!(
            rank.size.is_multiple_of(size),
            "an instance of {layout} ranks does not divide the job's {} ranks; the product of --tensor-parallel-size \
             and --pipeline-parallel-size may be {}",
            rank.size,
            divisors(rank.size as usize)
        );
        // The ranks find each other even if the instances are to join other nodes.
        let own_job = JoinOptions { join: Vec::new(), ..args.join.clone() };
        let meeting = (!is_self_launched).then(|| own_job.bootstrap(Some(&rank), &args.fabric.cluster)).transpose()?;
        let listen = meeting.as_ref().map_or(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0), |it| it.listen);
        let config = meeting_config(args, &rank, listen)?;
        let own_ports = NodeConfig { ports: rendezvous::other_ports(&config), ..config.clone() };
        let (listeners, mut member) = parallel::listen(&own_ports, &rank, layout, args.engine.device)?;
        let for_weights =
            if rank.is_single_host() || args.is_one_of_several { Vec::new() } else { weights::listen(&config)? };
        member.loader = for_weights.iter().map(|transport| transport.address().0).collect();
        let (job, mut children) = (meeting.as_ref().and_then(|meeting| meeting.job), Children::default());
        let mut assignment = meet(&config, member, rank.size, (meeting, inherited), &mut children)?;
        let bootstrap = match assignment.seed {
            Some(seed) if args.join.join.is_empty() => Bootstrap::of_leader(&rank, listen.ip(), seed, job),
            _ => args.join.bootstrap(None, &args.fabric.cluster)?,
        };
        let (count, silence) = (assignment.instances, config.tuning.lost_after + config.tuning.suspicion);
        let loaders = Loaders::new(for_weights, std::mem::take(&mut assignment.loaders), rank.rank);
        let group = Group::connect(listeners, assignment, silence)?;
        Ok((Self { rank, group, loaders, config: own_ports, bootstrap, count, is_self_launched }, children))
    }
}

/// For the node with which a rank finds rank 0 before it loads.
pub fn meeting_config(args: &Args, rank: &Rank, listen: SocketAddr) -> Result<NodeConfig> {
    let mut config = args.fabric.node(listen, 0.0, 1, false)?;
    // A name of its own keeps the nodes of the rendezvous out of the cluster.
    (config.trust.cluster, config.rank, config.shares_cache) =
        (format!("{}/ranks", config.trust.cluster), rank.rank, false);
    args.engine.device.locate(&mut config.rdma);
    Ok(config)
}

/// Set in the ranks that `serve` has started itself.
pub fn coordinator() -> Option<Address> {
    std::env::var(COORDINATOR_VARIABLE).ok().map(Address)
}

pub fn refuse_unsupported(args: &Args) -> Result<()> {
    ensure!(!args.no_model, "--no-model takes no tensor- or pipeline-parallel size");
    let has_stages = args.parallel.layout().pipeline > 1;
    ensure!(
        !has_stages || args.engine.share_prompts.is_none_or(|mode| mode == SharePrompts::Off),
        "unsupported: --share-prompts with pipeline parallelism, because only the first stage could wait for other instances"
    );
    ensure!(
        args.engine.split_steps.is_none_or(|mode| mode == SplitSteps::Never),
        "unsupported: --split-steps with tensor or pipeline parallelism, because ranks run each step whole and together"
    );
    Ok(())
}

/// Gets this rank's assignment. The coordinator is found through the job's `meeting`, or is `inherited`. With neither,
/// this process is the coordinator, and starts the other ranks.
fn meet(
    config: &NodeConfig,
    member: Member,
    size: u32,
    (meeting, inherited): (Option<Bootstrap>, Option<Address>),
    children: &mut Children,
) -> Result<Assignment> {
    let transport = rendezvous::bind(config)?;
    if member.rank > 0 {
        let found = meeting.map(|mut it| rendezvous::find_coordinator(config, &mut it, JOIN_TIMEOUT)).transpose()?;
        let address = found.or(inherited).context("no coordinator")?;
        return introduce(transport, &address, &member, 2 * JOIN_TIMEOUT).map_err(|error| anyhow!(error));
    }
    let mut coordinator = Coordinator::new(transport, member, size as usize);
    let address = coordinator.address();
    let seed = match meeting {
        Some(mut meeting) => {
            let seed = rendezvous::announce(config, &mut meeting, &address, JOIN_TIMEOUT, || Ok(coordinator.admit()));
            meeting.remove_file();
            seed?
        }
        None => children.start(size, &address, || coordinator.admit()).map(|()| None)?,
    };
    coordinator.assign(seed).map_err(|error| anyhow!(error))
}

/// The ranks that this process has started. They do not outlive this value.
#[derive(Default)]
pub struct Children(Vec<Child>);

impl Children {
    /// Starts ranks 1 and up with this process's arguments, and waits until `all_joined` or the time is up.
    fn start(&mut self, size: u32, coordinator: &Address, mut all_joined: impl FnMut() -> bool) -> Result<()> {
        let program = std::env::current_exe().context("cannot find the distkv program")?;
        for rank in 1..size {
            let place = [("RANK", rank), ("LOCAL_RANK", rank), ("SIZE", size), ("LOCAL_SIZE", size)];
            let mut command = Command::new(&program);
            command.args(std::env::args_os().skip(1)).env(COORDINATOR_VARIABLE, &coordinator.0);
            command.envs(place.map(|(name, value)| (format!("DISTKV_{name}"), value.to_string())));
            // A terminal's Ctrl-C reaches only the leader, which stops the ranks after it has drained.
            command.stdin(Stdio::null()).process_group(0);
            self.0.push(command.spawn().with_context(|| format!("cannot start rank {rank}"))?);
        }
        let deadline = Instant::now() + JOIN_TIMEOUT;
        while !all_joined() && Instant::now() < deadline {
            for (child, rank) in self.0.iter_mut().zip(1..) {
                if let Some(status) = child.try_wait()? {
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
