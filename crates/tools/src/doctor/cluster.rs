//! `distkv doctor --cluster`: checks every path between the ranks of a launched job.
//!
//! The ranks find rank 0 as under `distkv serve` ([`rendezvous`]). Its [`coordinator`] hands the checks of the
//! [`plan`] to pairs of idle ranks, whose [`agent`]s run them: a [`transfer`] of known bytes, then remote [`attention`]
//! between two real nodes. Rank 0 derives the [`findings`] and prints the [`report`].

mod agent;
mod attention;
mod coordinator;
mod findings;
mod plan;
mod protocol;
mod reach;
mod report;
mod transfer;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow};
use distkv_command::args::options::FabricOptions;
use distkv_command::join::JoinOptions;
use distkv_command::rendezvous;
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::transports::{FabricChoice, Ports};
use distkv_engine::node::{Tuning, host};
use distkv_support::log::status_line;

use self::agent::Agent;
use self::coordinator::Coordinator;
use self::report::Report;

/// The exit code if everything works, but something is slower than it should be.
const SLOW: u8 = 3;

/// Options of `distkv doctor --cluster`. Those that `serve` has too mean the same there.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Cluster", group = clap::ArgGroup::new("checks").args(["cluster", "device"]).multiple(true))]
pub struct Options {
    /// Check the paths between all ranks of a job that mpirun, srun or another launcher started.
    #[arg(long, conflicts_with = "peers")]
    pub cluster: bool,
    /// Device that computes attention: `cpu`, `cuda:N`, or `cuda` for the GPU of the launcher's local rank [default:
    /// DISTKV_DEVICE, or cpu]. Without --cluster, check all features of this GPU and measure it.
    #[arg(long)]
    device: Option<String>,
    /// Transports to check.
    #[arg(long, env = "DISTKV_FABRIC", value_enum, default_value_t)]
    fabric: FabricChoice,
    /// TCP and UDP port range to use, e.g. 7946-7999 [default: any free port].
    #[arg(long, env = "DISTKV_FABRIC_PORTS")]
    fabric_ports: Option<Ports>,
    /// File containing the cluster key [default: ~/.config/distkv/cluster.key].
    #[arg(long, env = "DISTKV_CLUSTER_KEY_FILE")]
    cluster_key_file: Option<PathBuf>,
    /// Disable encryption and authentication of connections between ranks.
    #[arg(long, env = "DISTKV_INSECURE_FABRIC")]
    insecure_fabric: bool,
    #[command(flatten)]
    join: JoinOptions,
    /// File to which the results of --cluster or --device are written as JSON.
    #[arg(long, value_name = "FILE", default_value = "distkv-doctor.json", requires = "checks")]
    pub report: PathBuf,
    /// Time limit in seconds for the ranks to join, and for each check.
    #[arg(long, value_name = "SECONDS", default_value_t = 60, requires = "checks")]
    #[arg(value_parser = clap::value_parser!(u32).range(2..=86400))]
    timeout: u32,
    /// Mark a path that is this many times slower than comparable ones; `inf` marks none.
    #[arg(long, value_name = "FACTOR", default_value_t = 2.0, value_parser = factor, requires = "cluster")]
    outlier_factor: f64,
}

impl Options {
    /// The device on the command line. An exported `DISTKV_DEVICE` alone does not start the GPU's checks.
    pub fn named_device(&self) -> anyhow::Result<Option<DeviceName>> {
        self.device.as_deref().map(parse_device).transpose()
    }

    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }
}

fn parse_device(name: &str) -> anyhow::Result<DeviceName> {
    name.parse().map_err(|error| anyhow!("--device: {error}"))
}

fn factor(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|factor| *factor > 1.0).ok_or("must be a number greater than 1")
}

pub(super) fn run(args: &super::Args, build: &'static str) -> anyhow::Result<ExitCode> {
    let options = &args.cluster;
    let rank = distkv_command::rank()?.filter(|rank| rank.size > 1).context(
        "--cluster needs a job of at least two ranks: start it with mpirun, srun or distkv launch, for example \
         `mpirun -np 4 distkv doctor --cluster`",
    )?;
    let name = options.device.clone().or_else(|| std::env::var("DISTKV_DEVICE").ok());
    let device = parse_device(name.as_deref().unwrap_or("cpu"))?;
    let timeout = options.timeout();
    host::raise_file_limit();
    let fabric = FabricOptions {
        // No server has this name, so none joins the job.
        cluster: "distkv doctor".into(),
        cluster_key_file: options.cluster_key_file.clone(),
        insecure_fabric: options.insecure_fabric,
        fabric: options.fabric,
        fabric_ports: options.fabric_ports,
        rdma: args.rdma.clone(),
        ..FabricOptions::default()
    };
    fabric.key()?.shared()?;
    let mut bootstrap = options.join.bootstrap(Some(&rank), &fabric.cluster)?;
    let mut config = fabric.node(bootstrap.listen, 1.0, 1, false)?;
    config.rank = rank.rank;
    config.shares_cache = false;
    // A slow machine must not look like a dead one.
    let patience = timeout / 2;
    config.tuning = Tuning { deadline: patience, lost_after: patience, suspicion: patience, ..config.tuning };
    device.locate(&mut config.rdma);
    let own_gpu = if let DeviceName::Cuda(ordinal) = device { Some(ordinal) } else { None };
    let machine = serde_json::to_value(super::inspect(args, build, own_gpu)?)?;
    let agent = Agent::new(config.clone(), device, machine, timeout);
    if rank.rank > 0 {
        agent.run(&rendezvous::find_coordinator(&config, &mut bootstrap, timeout)?)?;
        return Ok(ExitCode::SUCCESS);
    }

    let listener = rendezvous::bind(&config)?;
    let address = listener.address();
    let mut coordinator = Coordinator::new(listener, rank.size, timeout);
    // Not joined: the report must not wait for an agent that hangs.
    let own_address = address.clone();
    std::thread::Builder::new().name("agent".into()).spawn(move || agent.run(&own_address))?;
    let announced = rendezvous::announce(&config, &mut bootstrap, &address, timeout, || coordinator.admit());
    bootstrap.remove_file();
    announced?;
    let results = coordinator.run(options.outlier_factor)?;
    let report = Report::new(&results, options.outlier_factor);
    let json = serde_json::to_string_pretty(&report)? + "\n";
    super::print(&if args.json { json.clone() } else { report.render() })?;
    super::REPORT_FILE.write(&options.report, &json).context("--report")?;
    status_line(format_args!("the results are in {}; attach it to a bug report", options.report.display()));
    Ok(match report.verdict {
        report::Verdict::Ok => ExitCode::SUCCESS,
        report::Verdict::Slow => SLOW.into(),
        report::Verdict::Failed => ExitCode::FAILURE,
    })
}
