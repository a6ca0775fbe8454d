//! `distkv doctor`: reports which of this machine's transports and devices are usable, and why the others are not.

mod cluster;
mod features;
mod gpu;
mod machine;
mod rdma;

use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail};
use distkv_command::args::model;
use distkv_command::args::options::RdmaOptions;
use distkv_engine::node::device::DeviceName;
use distkv_fabric::secure::Security;
use distkv_fabric::select::Kind;
use distkv_fabric::verbs::device::SYSFS;
use distkv_fabric::{ofi, tcp};
use distkv_support::OwnFile;
use distkv_support::log::status_line;
use distkv_support::web::Trust;
use serde::Serialize;

use super::status;

/// A machine's report has `transports`, and a cluster's report has a `verdict`.
const REPORT_FILE: OwnFile = OwnFile {
    what: "a report of `distkv doctor`",
    is_start: |text| {
        let has = |field: &str| text.contains(&format!("\n  \"{field}\": "));
        text.starts_with("{\n  \"version\": ") && (has("transports") || has("verdict"))
    },
};

/// Check this machine's transports, RDMA devices, GPUs, limits and CPU, or the paths between the ranks of a job.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Exits with code 0 if at least one transport between processes works, and with --device cuda \
                        every check passes. With --cluster: 0 \
                        if all is well, 1 if a check failed, 3 if a path is slow or replaced by a slower one.\n\n\
                        Examples:\n  distkv doctor\n  distkv doctor --device cuda\n  distkv doctor --near 0000:17:00.0 --rails 2\n  \
                        distkv doctor --json | jq .verbs\n  mpirun -np 16 distkv doctor --cluster --device cuda")]
pub struct Args {
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub rdma: RdmaOptions,
    /// Also show the latency and bandwidth to peers, as measured by the running node at URL.
    #[arg(long, value_name = "URL", num_args = 0..=1, default_missing_value = "http://127.0.0.1:8000")]
    pub peers: Option<String>,
    /// API key of that node, for --peers.
    #[arg(long, env = "DISTKV_API_KEY", hide_env_values = true)]
    pub api_key: Option<String>,
    #[command(flatten)]
    trust: Trust,
    /// With --device cuda, check the GPU with the shape of this model [default: several common shapes].
    #[arg(long, value_name = "MODEL", requires = "device", conflicts_with = "cluster")]
    model: Option<PathBuf>,
    /// Root of sysfs.
    #[arg(long, hide = true, default_value = SYSFS)]
    pub sysfs: PathBuf,
    #[command(flatten)]
    pub cluster: cluster::Options,
}

#[derive(Serialize)]
struct Report {
    version: &'static str,
    /// The version with its commit.
    build: &'static str,
    transports: Vec<TransportLine>,
    verbs: rdma::Verbs,
    gpus: gpu::Gpus,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    gpu_features: Vec<features::ModelReport>,
    machine: machine::Machine,
    /// Measured latency and bandwidth from the node named by `--peers` to its peers.
    #[serde(skip_serializing_if = "Option::is_none")]
    paths: Option<Vec<serde_json::Value>>,
}

/// Availability of one transport.
#[derive(Serialize)]
struct TransportLine {
    name: &'static str,
    usable: bool,
    /// What the transport can connect, or why it is unusable.
    because: String,
    /// The fallback transport.
    next: Option<&'static str>,
}

/// Prints the report on stdout. Returns an error if no transport between processes works. `build` is the
/// program's version with its commit.
pub fn run(args: Args, build: &'static str) -> anyhow::Result<ExitCode> {
    if args.cluster.cluster {
        return cluster::run(&args, build);
    }
    // The checks run first, because this process must not have the GPU open during them.
    let gpu_features = match args.cluster.named_device()? {
        Some(DeviceName::Cuda(ordinal)) => {
            let model = args.model.as_deref().map(|path| model::open(path, &Default::default())).transpose()?;
            features::check(ordinal, model.as_ref(), args.cluster.timeout())?
        }
        _ => Vec::new(),
    };
    let mut report = Report { gpu_features, ..inspect(&args, build, None)? };
    let cluster = args.peers.map(|url| status::cluster(url, args.api_key, args.trust)).transpose()?;
    report.paths = cluster.map(|cluster| cluster["paths"].as_array().cloned().unwrap_or_default());
    print(&if args.json { serde_json::to_string_pretty(&report)? + "\n" } else { render(&report) })?;
    if !report.gpu_features.is_empty() {
        let path = &args.cluster.report;
        let json = serde_json::to_string_pretty(&report)? + "\n";
        REPORT_FILE.write(path, &json).context("--report")?;
        status_line(format_args!("wrote {}; please attach it to a bug report", path.display()));
    }
    if report.gpu_features.iter().any(features::ModelReport::has_problem) {
        bail!("a GPU feature did not pass its check; see the report above");
    }
    if !report.transports.iter().any(|line| line.usable && line.name != Kind::Loopback.name()) {
        bail!("no transport between processes works on this machine; see the report above");
    }
    Ok(ExitCode::SUCCESS)
}

/// Inspects this machine, with all its GPUs or only one.
fn inspect(args: &Args, build: &'static str, only_gpu: Option<usize>) -> anyhow::Result<Report> {
    let config = args.rdma.config()?;
    let place = config.near.locate(&args.sysfs).map_err(|fault| anyhow!("--near: {fault}"))?;
    let verbs = rdma::inspect(&args.sysfs, &place, &config);
    let mut transports: Vec<TransportLine> =
        Kind::ALL.into_iter().filter(|kind| !matches!(kind, Kind::Verbs | Kind::Ofi)).map(probe).collect();
    transports.push(verbs_line(&verbs));
    transports.push(ofi_line(&ofi::Config {
        selection: args.rdma.ofi(),
        near: config.near.clone(),
        local_rank: config.local_rank,
        ..ofi::Config::default()
    }));
    let machine = machine::inspect(&args.sysfs, verbs.needs_locked_memory());
    let gpus = gpu::inspect(&args.sysfs, &verbs.found, config.gpu_direct_level, only_gpu);
    Ok(Report {
        version: env!("CARGO_PKG_VERSION"),
        build,
        transports,
        verbs,
        gpus,
        gpu_features: Vec::new(),
        machine,
        paths: None,
    })
}

fn print(text: &str) -> anyhow::Result<()> {
    match distkv_support::write_stdout(text) {
        // A closed pipe, as in `doctor | head`, is not an error.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write the report"),
    }
}

/// Tests a transport by opening it.
fn probe(kind: Kind) -> TransportLine {
    let any_port = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    let opened = kind.bind(any_port, &Security::Insecure.into());
    let because = match (&opened, kind) {
        (Err(error), _) => error.to_string(),
        (Ok(_), Kind::Tcp) if tcp::supports_io_uring() => "any two hosts; receives are batched with io_uring".into(),
        (Ok(_), Kind::Tcp) => "any two hosts; one system call per receive (io_uring is unavailable)".into(),
        (Ok(_), Kind::Shm) => "processes of one user on one host".into(),
        (Ok(_), Kind::Loopback) => "nodes in one process".into(),
        (Ok(_), Kind::Nccl) => "GPUs on any two hosts that NCCL can connect, with --fabric nccl".into(),
        (Ok(_), Kind::Verbs | Kind::Ofi) => "hosts on the same RDMA network".into(),
    };
    let next = match kind {
        Kind::Shm if opened.is_err() => Some(Kind::Tcp.name()),
        _ => None,
    };
    TransportLine { name: kind.name(), usable: opened.is_ok(), because, next }
}

/// Reports the verbs transport, which is usable if this machine has a suitable RDMA port.
fn verbs_line(verbs: &rdma::Verbs) -> TransportLine {
    let (usable, because) = match verbs.ports() {
        Ok(ports) => (true, format!("RDMA between hosts, over {ports}")),
        Err(because) => (false, because.0),
    };
    TransportLine { name: Kind::Verbs.name(), usable, because, next: (!usable).then_some(Kind::Tcp.name()) }
}

/// Reports the ofi transport, which is usable if libfabric offers a suitable provider.
fn ofi_line(config: &ofi::Config) -> TransportLine {
    let (usable, because) = match ofi::interfaces(config, Ipv4Addr::LOCALHOST.into()) {
        Ok(offers) => {
            let offers: Vec<_> = offers.iter().map(ToString::to_string).collect();
            (true, format!("RDMA between hosts, by libfabric, over {}", offers.join(", ")))
        }
        Err(distkv_fabric::Error::Unavailable { reason: because, .. }) => (false, because),
        Err(error) => (false, error.to_string()),
    };
    TransportLine { name: Kind::Ofi.name(), usable, because, next: (!usable).then_some(Kind::Tcp.name()) }
}

/// Formats the report as text.
fn render(report: &Report) -> String {
    let mut out = format!("distkv {}\n\nFABRIC\n", report.version);
    for line in &report.transports {
        let mark = if line.usable { "yes" } else { "no" };
        let next = line.next;
        let next = next.map_or(String::new(), |next| format!("; next: {next}"));
        let _ = writeln!(out, "  {:<10}{mark:<5}{}{next}", line.name, line.because);
    }
    out += "\nRDMA\n";
    report.verbs.render(&mut out);
    out += "\nGPU\n";
    report.gpus.render(&mut out);
    if !report.gpu_features.is_empty() {
        out += "\nGPU FEATURES\n";
        report.gpu_features.iter().for_each(|model| model.render(&mut out));
    }
    out += "\nMACHINE\n";
    report.machine.render(&mut out);
    match report.paths.as_deref() {
        None => {}
        Some([]) => out += "\nPEERS\n  no paths measured: that node has no peers, or only lends memory\n",
        Some(paths) => out += &status::paths(paths, &[]),
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_verbs_falls_back_to_tcp() {
        let line = verbs_line(&rdma::Verbs::failed("no library".into()));
        assert!(!line.usable);
        assert_eq!((line.because.as_str(), line.next), ("no library", Some("tcp")));
    }
}
