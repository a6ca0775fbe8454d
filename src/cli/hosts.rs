//! Prepares this host for its ranks, and starts them if no launcher has: those of `--data-parallel-size`, or its part of
//! `--nnodes` hosts.

use std::net::IpAddr;
use std::process::ExitCode;

use anyhow::{Result, anyhow, bail, ensure};
use distkv_command::cluster_key::{self, Origin};
use distkv_command::serve::{HostOptions, ServeOptions};
use distkv_command::{job, rank};
use distkv_engine::node::binding::{self, Work};
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::rank::Rank;
use distkv_support::log::status_line;

use crate::cli::launch::{self, PartOfJob};

/// Whether this process starts other ranks of its job.
fn starts_ranks(args: &ServeOptions, launched: Option<&Rank>) -> bool {
    count_ranks(args) > 1 && launched.is_none_or(|rank| rank.size == 1)
}

fn count_ranks(args: &ServeOptions) -> usize {
    usize::from(args.vllm.data_parallel_size) * args.parallel.layout().ranks()
}

fn gpu(args: &ServeOptions) -> Option<usize> {
    match args.engine.device {
        DeviceName::Cuda(ordinal) if !args.no_model => Some(ordinal),
        _ => None,
    }
}

/// Fails if a script for vLLM counts on Ray's other hosts.
pub fn check_executor(args: &ServeOptions, executor: Option<&str>) -> Result<()> {
    if executor != Some("ray") || !starts_ranks(args, rank()?.as_ref()) || args.hosts.nnodes > 1 {
        return Ok(());
    }
    let ranks = count_ranks(args);
    let needs_other_hosts = match gpu(args) {
        Some(_) => ranks > distkv_cuda::driver::count()?,
        None => std::env::var("SLURM_JOB_NUM_NODES").is_ok_and(|hosts| hosts != "1"),
    };
    ensure!(
        !needs_other_hosts,
        "DistKV does not use Ray, so all {ranks} ranks would run on this host; instead of `ray start`, run this command \
         on each host with --nnodes, --node-rank and --master-addr"
    );
    Ok(())
}

/// Repairs the binding to cores that a launcher has left, or says what to pass to it.
pub fn repair_binding(args: &ServeOptions) -> Result<()> {
    let Some(rank) = rank()?.filter(|_| !args.no_model) else { return Ok(()) };
    let is_only_rank = !starts_ranks(args, Some(&rank)) && args.hosts.nnodes == 1;
    let work = match gpu(args) {
        Some(ordinal) => Work::Gpu(is_only_rank.then_some(ordinal)),
        None if args.engine.threads.is_some() => return Ok(()),
        None => Work::Cpu { ranks: rank.local_size as usize * job::tasks_on_host() },
    };
    // The ranks of a host are bound alike, so one speaks for them.
    if let Some(advice) = binding::repair(work).filter(|_| rank.local_rank == 0) {
        status_line(format_args!("{advice}"));
    }
    Ok(())
}

/// This host's part of a job of `ranks` ranks, whose instances have `of_instance` each. `None` for the only host.
fn part(options: &HostOptions, ranks: u32, of_instance: u32) -> Result<Option<PartOfJob>> {
    let hosts = u32::from(options.nnodes);
    let own = u32::from(options.node_rank);
    let port = options.master_port;
    ensure!(own < hosts, "--node-rank {own} is not below --nnodes {hosts}");
    ensure!(
        ranks.is_multiple_of(hosts),
        "--nnodes {hosts} does not divide the number of ranks, {ranks}, which is the product of the tensor-, pipeline- \
             and data-parallel sizes"
    );
    let first = ranks / hosts * own;
    let count = ranks / hosts;
    ensure!(
        !options.headless || first.next_multiple_of(of_instance) >= first + count,
        "--headless: the first rank of an instance runs on host {own}, and serves HTTP; omit the option there"
    );
    let master = match &options.master_addr {
        _ if hosts == 1 => return Ok(None),
        None => bail!("--nnodes {hosts} needs --master-addr, the name or address of host 0"),
        Some(host) if host.contains(':') && host.parse::<IpAddr>().is_err() => {
            bail!("--master-addr {host} is not a host name or an address; give the port with --master-port")
        }
        Some(host) if host.contains(':') => format!("[{host}]:{port}"),
        Some(host) => format!("{host}:{port}"),
    };
    // Hosts may know host 0 by different names, but only one job can have its port.
    Ok(Some(PartOfJob { first, count, size: ranks, job: format!("nnodes-{port}"), master: Some(master) }))
}

/// Runs this host's ranks, each with this process's arguments. Returns `None` if this process is to serve: it is one of
/// those ranks, a launcher has started all ranks, or it starts those of its only instance itself.
pub fn launch_ranks(args: &ServeOptions) -> Result<Option<ExitCode>> {
    let instances = u32::from(args.vllm.data_parallel_size);
    let of_instance = args.parallel.layout().ranks() as u32;
    let ranks = instances * of_instance;
    let hosts = u32::from(args.hosts.nnodes);
    let part = part(&args.hosts, ranks, of_instance)?;
    if part.is_none() && instances == 1 {
        return Ok(None);
    }
    match (rank()?.filter(|rank| rank.size > 1), &part) {
        (None, _) => {}
        (Some(Rank { size, .. }), None) => {
            ensure!(size == ranks, "--data-parallel-size {instances} needs {ranks} ranks, but the job has {size}");
            return Ok(None);
        }
        (Some(Rank { job, .. }), Some(part)) if job.as_ref() == Some(&part.job) => return Ok(None),
        (Some(Rank { size, .. }), Some(_)) => ensure!(
            size == hosts,
            "--nnodes {hosts} needs one command per host, but the launcher has started {size}; if it starts every rank, \
             omit --nnodes"
        ),
    }
    // The ranks get it from the environment, so it cannot be a conflict of the options.
    ensure!(part.is_none() || args.join.master.is_none(), "--nnodes takes --master-addr instead of --master");
    let command = std::env::args_os().skip(1).map(|word| word.into_string()).collect::<Result<_, _>>();
    let command = command.map_err(|_| anyhow!("--data-parallel-size and --nnodes need arguments in UTF-8"))?;
    let Some(part) = part else {
        // Without a home, the ranks would each make up a key.
        let key = args.fabric.key()?;
        let (name, value) = cluster_key::for_child(key.secret);
        let export =
            matches!(key.origin, Origin::NoHome(_) if args.join.join.is_empty()).then(|| format!("{name}={value}"));
        return launch::run(&launch::Args::local(ranks, export.into_iter().collect(), command)).map(Some);
    };
    // Several "hosts" on one machine, which would otherwise listen on its network address.
    let master = args.hosts.master_addr.as_ref().and_then(|host| host.replace("localhost", "127.0.0.1").parse().ok());
    let loopback = master.filter(|ip: &IpAddr| ip.is_loopback() && args.join.fabric_listen.is_none());
    let export = loopback.map(|ip| format!("DISTKV_FABRIC_LISTEN={}", std::net::SocketAddr::new(ip, 0)));
    launch::run(&launch::Args::part_of_job(part, export.into_iter().collect(), command)).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_runs_its_part_of_the_ranks_or_says_what_is_wrong() {
        let part = |nnodes, node_rank, master: &str, headless, (ranks, of_instance)| {
            let master_addr = (!master.is_empty()).then(|| master.to_owned());
            let options = HostOptions { independent: false, nnodes, node_rank, master_addr, master_port: 5, headless };
            match part(&options, ranks, of_instance) {
                Ok(part) => format!("{:?}", part.map(|it| (it.first, it.count, it.master.unwrap()))),
                Err(error) => error.to_string(),
            }
        };
        for (found, expected) in [
            (part(1, 0, "a", false, (8, 8)), "None"),
            (part(2, 1, "a", true, (16, 16)), r#"(8, 8, "a:5")"#),
            (part(4, 3, "fd00::1", true, (8, 4)), r#"(6, 2, "[fd00::1]:5")"#),
            (part(4, 2, "a", true, (8, 4)), "the first rank of an instance runs on host 2"),
            (part(2, 0, "a", true, (16, 16)), "the first rank of an instance runs on host 0"),
            (part(2, 2, "a", false, (16, 16)), "--node-rank 2 is not below"),
            (part(3, 0, "a", false, (16, 16)), "--nnodes 3 does not divide"),
            (part(2, 0, "", false, (16, 16)), "needs --master-addr"),
            (part(2, 0, "a:7", false, (16, 16)), "give the port with --master-port"),
        ] {
            assert!(found.contains(expected), "{found}");
        }
    }
}
