//! Forms instances of several ranks: of a launched job, or of processes that this one starts.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use distkv_command::serve::ServeOptions;
use distkv_command::signals::exit_code;
use distkv_command::{cluster_key, rendezvous};
use distkv_engine::node::rank::Rank;
use distkv_engine::node::{NodeConfig, parallel};
use distkv_engine::parallel::agreement::Terms;
use distkv_engine::parallel::formation::{Assignment, Coordinator, Introduction, Member, divisors, introduce};
use distkv_engine::parallel::{Ending, Group, Patience};
use distkv_fabric::Address;
use tokio::signal::unix::SignalKind;

use super::meeting::{self, JOIN_TIMEOUT, JobPurpose, Meeting, Minutes};

/// Holds the coordinator's address in the ranks that `serve` starts itself.
const COORDINATOR_VARIABLE: &str = "DISTKV_COORDINATOR";
/// How long those ranks may take to exit before they are killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// A process closes its sockets a little before or after its pipes.
const LEADER_PATIENCE: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// This process as a rank of its instance.
pub struct Formation {
    pub rank: Rank,
    pub group: Group,
    /// For the transports between the ranks.
    pub config: NodeConfig,
    /// The leader has started the ranks itself.
    pub is_self_launched: bool,
}

impl Formation {
    /// Returns when all ranks of the job have started, and this rank is connected to its instance's other ranks.
    pub fn form(
        models: &[ServeOptions],
        rank: Option<Rank>,
        purpose: JobPurpose,
        children: &mut Children,
    ) -> Result<(Self, Minutes)> {
        let options = &models[0];
        let layout = options.parallel.layout();
        let launched = rank.filter(|rank| rank.size > 1);
        let inherited = coordinator().filter(|_| launched.is_some());
        let is_self_launched = launched.is_none() || inherited.is_some();
        let size = layout.ranks() as u32;
        let rank = launched.unwrap_or(Rank { rank: 0, size, local_rank: 0, local_size: size, master: None, job: None });
        ensure!(
            rank.size.is_multiple_of(size) || options.source.place.is_some(),
            "an instance of {layout} ranks does not divide the job's {} ranks; the product of --tensor-parallel-size \
             and --pipeline-parallel-size may be {}",
            rank.size,
            divisors(rank.size as usize)
        );
        let meeting = (!is_self_launched).then(|| Meeting::open(models, &rank)).transpose()?;
        let config = match &meeting {
            Some(meeting) => meeting.config.clone(),
            None => meeting::config(options, &rank, SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0))?,
        };
        let (listeners, member) = parallel::listen(&config, &rank, layout, options.engine.device)?;
        let minutes = match meeting {
            Some(meeting) => meeting.attend(member, purpose)?,
            None => Minutes {
                assignment: meet_own(&config, member, rank.size, inherited, children)?,
                bootstrap: options.join.bootstrap(None, &options.fabric.cluster)?,
                loaders: None,
                link: None,
            },
        };
        let silence = config.tuning.lost_after + config.tuning.suspicion;
        let group = Group::connect(listeners, minutes.assignment.clone(), Patience::new(silence))?;
        Ok((Self { rank, group, config, is_self_launched }, minutes))
    }
}

/// Set in the ranks that `serve` has started itself.
pub fn coordinator() -> Option<Address> {
    std::env::var(COORDINATOR_VARIABLE).ok().map(Address)
}

/// Gets the assignment of a rank that no launcher has started. Without an `inherited` coordinator, this process is the
/// coordinator, and starts the other ranks. All have its options, so there is nothing to compare.
fn meet_own(
    config: &NodeConfig,
    member: Member,
    size: u32,
    inherited: Option<Address>,
    children: &mut Children,
) -> Result<Assignment> {
    let transport = rendezvous::bind(config)?;
    let introduction = Introduction { member, terms: Terms::default() };
    if let Some(address) = inherited {
        return introduce(transport, &address, &introduction, 2 * JOIN_TIMEOUT).map_err(|error| match leader_ends() {
            true => Ending::Stopped.into(),
            false => anyhow!(error),
        });
    }
    let mut coordinator = Coordinator::new(transport, introduction, size as usize);
    children.start(size, &coordinator.address(), config.trust.key, || coordinator.admit())?;
    coordinator.assign(None).map_err(|error| anyhow!(error))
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
