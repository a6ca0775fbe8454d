//! Cluster bootstrap. A node either joins explicit addresses (`--join`), or is a rank of a launched job and joins
//! rank 0. Ranks find rank 0 through `--master`, the launcher's environment, PMI, or a shared file (`--rendezvous`).

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};
use std::{fmt, fs};

use anyhow::{Context, anyhow, bail};
use distkv_engine::node::host::{self, Launcher};
use distkv_engine::node::rank::Rank;
use distkv_engine::node::transports::Ports;
use distkv_engine::node::{LaunchedJob, NodeControl};

use super::pmi::Pmi;

const RENDEZVOUS_FILE: distkv_support::OwnFile =
    distkv_support::OwnFile { what: "a rendezvous file", is_start: |text| text.parse::<SocketAddr>().is_ok() };
/// Rank 0's preferred port.
const PORT: u16 = 7946;
/// Number of consecutive ports that rank 0 tries to bind and the other ranks try to contact.
const PORTS: u16 = 16;
/// A node that has found no peer warns after this time, and then once a minute.
const FIRST_WARNING: Duration = Duration::from_secs(10);
/// A rendezvous file that does not appear within this time is assumed not to be on a shared file system.
const RENDEZVOUS_TIMEOUT: Duration = Duration::from_secs(60);

/// `HOST:PORT`, `:PORT` or `PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// Host name or IP address; `None` lets the node pick one.
    pub host: Option<String>,
    /// 0 means any free port.
    pub port: u16,
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bare = text.strip_prefix("tcp://").unwrap_or(text);
        let (host, port) = bare.rsplit_once(':').unwrap_or(("", bare));
        let port = port.parse().map_err(|_| format!("`{text}` is not HOST:PORT or PORT"))?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        Ok(Self { host: (!host.is_empty()).then(|| host.to_string()), port })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Some(host) if host.contains(':') => write!(f, "[{host}]:{}", self.port),
            Some(host) => write!(f, "{host}:{}", self.port),
            None => write!(f, "{}", self.port),
        }
    }
}

impl Endpoint {
    /// Resolves to at least one address; the host defaults to `localhost`.
    pub fn addresses(&self) -> anyhow::Result<Vec<SocketAddr>> {
        let host = self.host.as_deref().unwrap_or("localhost");
        let found =
            host::resolve(host, self.port).with_context(|| format!("{self}: the host name does not resolve"))?;
        if found.is_empty() { Err(anyhow!("{self}: the host name does not resolve")) } else { Ok(found) }
    }
}

/// Path of the shared file in which rank 0 publishes its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rendezvous(PathBuf);

impl FromStr for Rendezvous {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            Some(("file", path)) if !path.is_empty() => Ok(Self(path.into())),
            _ => Err(format!("`{text}` is not file:PATH")),
        }
    }
}

/// Options for finding the other nodes.
#[derive(Clone, Debug, clap::Args)]
pub struct JoinOptions {
    /// Listen address for other nodes: HOST:PORT, or PORT on the interface that routes to them. Port 0 takes any free
    /// port. Under a launcher, rank 0 defaults to the first free port from 7946.
    ///
    /// If several ranks of a host name the same port, the first keeps it, and the others take any free port.
    #[arg(long, env = "DISTKV_FABRIC_LISTEN", help_heading = "Cluster")]
    pub fabric_listen: Option<Endpoint>,
    /// Fabric addresses (HOST:PORT) of nodes to join; one is enough.
    #[arg(long, env = "DISTKV_JOIN", value_delimiter = ',', help_heading = "Cluster")]
    pub join: Vec<Endpoint>,
    /// Under a launcher: HOST or HOST:PORT of rank 0. Most launchers provide this themselves.
    #[arg(long, env = "DISTKV_MASTER", help_heading = "Cluster")]
    pub master: Option<String>,
    /// Under a launcher: file:PATH on a shared file system, where rank 0 publishes its address. If rank 0's host is not
    /// otherwise known, a file in the working directory is used.
    #[arg(long, env = "DISTKV_RENDEZVOUS", conflicts_with = "master", help_heading = "Cluster")]
    pub rendezvous: Option<Rendezvous>,
}

/// How this node joins its cluster, derived from the options, the rank and the host's network.
#[derive(Debug)]
pub struct Bootstrap {
    /// Address of the control plane.
    pub listen: SocketAddr,
    /// Seed addresses to contact.
    pub join: Vec<SocketAddr>,
    /// Identifies the launched job, whose port range other jobs may share.
    pub job: Option<LaunchedJob>,
    /// The rendezvous file, and whether this is rank 0, which writes it.
    pub file: Option<(PathBuf, bool)>,
    pmi: Option<PmiState>,
}

/// The exchange of rank 0's address through PMI, which can happen only once.
#[derive(Debug)]
enum PmiState {
    /// The launcher's connection, and whether this is rank 0, which publishes its address there.
    Connected(Pmi, bool),
    Exchanging(Receiver<anyhow::Result<SocketAddr>>),
}

impl JoinOptions {
    pub fn bootstrap(&self, rank: Option<&Rank>, cluster: &str) -> anyhow::Result<Bootstrap> {
        let (ip, port) = self.listen_address()?;
        let launched = rank.filter(|rank| rank.size > 1 && self.join.is_empty());
        let Some(rank) = launched else { return self.without_launcher(ip, port.unwrap_or(0)) };
        // All ranks have the same command, so the address may be rank 0's.
        let ip = match ip {
            Some(ip) if rank.rank > 0 && !is_own(ip) => host::address_towards(SocketAddr::new(ip, 9)).ok(),
            ip => ip,
        };
        if rank.is_single_host() {
            let ip = ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
            let job = rank.job.clone().or_else(|| Some(Launcher::find()?.pid.to_string()));
            let bootstrap = Bootstrap::of_rank(rank, ip, port, &[ip], job.as_deref());
            // Rank 0 publishes a fixed port, because the others may have been given ports of their own.
            let path = self.rendezvous_path(job.as_deref().unwrap_or(cluster));
            let uses_file = rank.rank > 0 || self.fixed_port().is_some() && create_rendezvous(&path).is_ok();
            return Ok(Bootstrap { file: uses_file.then_some((path, rank.rank == 0)), ..bootstrap });
        }
        if (&self.master, &self.rendezvous, &rank.master) == (&None, &None, &None)
            && let Some(pmi) = Pmi::of_launcher()
        {
            let ip = ip.or_else(openmpi_address).or_else(host::own_address).ok_or_else(no_address)?;
            let bootstrap = Bootstrap::of_rank(rank, ip, port, &[], Some(pmi.job()));
            return Ok(Bootstrap { pmi: Some(PmiState::Connected(pmi, rank.rank == 0)), ..bootstrap });
        }
        let path = self.rendezvous_path(rank.job.as_deref().unwrap_or(cluster));
        // Rank 0's host comes from --master, or else from the launcher if that name resolves.
        let launcher = || Some(host::resolve(rank.master.as_deref()?, 0).ok()?.iter().map(SocketAddr::ip).collect());
        let (masters, port): (Vec<IpAddr>, _) = match (&self.master, &self.rendezvous) {
            (Some(master), _) => {
                let (host, own) =
                    match master.rsplit_once(':').filter(|(host, _)| !host.contains(':') || host.ends_with(']')) {
                        Some((host, port)) => (
                            host.trim_matches(['[', ']']),
                            Some(port.parse().with_context(|| format!("--master {master}"))?),
                        ),
                        None => (&**master, port),
                    };
                let found = host::resolve(host, 0).with_context(|| format!("--master {master}"))?;
                (found.iter().map(SocketAddr::ip).collect(), own)
            }
            (None, Some(_)) => (Vec::new(), port),
            (None, None) => (launcher().unwrap_or_default(), port),
        };
        // Skip loopback addresses: a host's own name may resolve to one.
        let remote = masters.iter().filter(|ip| !ip.is_loopback()).map(|ip| SocketAddr::new(*ip, 9));
        let towards = remote.filter_map(|master| host::address_towards(master).ok()).next();
        let ip = ip.or(towards).or_else(openmpi_address).or_else(host::own_address).ok_or_else(no_address)?;
        // A launcher job without a name is distinguished from other jobs only by its rendezvous file.
        let job = rank.job.as_deref().or(masters.is_empty().then_some(cluster));
        let mut bootstrap = Bootstrap::of_rank(rank, ip, port, &masters, job);
        if self.master.is_none() {
            bootstrap.file = Some((path.clone(), rank.rank == 0));
        }
        if let Some((_, true)) = bootstrap.file {
            RENDEZVOUS_FILE.check(&path)?;
        }
        // Create the rendezvous file empty; rank 0's address is written once the node is listening.
        if let Some((_, true)) = bootstrap.file
            && let Err(error) = fs::write(&path, "")
        {
            bootstrap.file = None;
            if masters.is_empty() {
                return Err(error).with_context(|| {
                    format!(
                        "cannot write the rendezvous file {}; set --rendezvous file:PATH to a file that all hosts \
                         share, or --master to the host of rank 0",
                        path.display()
                    )
                });
            }
        }
        Ok(bootstrap)
    }

    fn rendezvous_path(&self, job: &str) -> PathBuf {
        match &self.rendezvous {
            Some(Rendezvous(path)) => path.clone(),
            None => PathBuf::from(format!(".distkv-{}", sanitize(job))),
        }
    }

    /// The port of `--fabric-listen`, unless it is any free one.
    pub fn fixed_port(&self) -> Option<u16> {
        self.fabric_listen.as_ref().map(|endpoint| endpoint.port).filter(|port| *port != 0)
    }

    /// For a rank that does not join rank 0, but the nodes of `--join`, if any. It listens on `port`.
    pub fn of_rank(&self, port: u16) -> anyhow::Result<Bootstrap> {
        self.without_launcher(self.listen_address()?.0.filter(|ip| is_own(*ip)), port)
    }

    /// The IP address and port from `--fabric-listen`, where given.
    fn listen_address(&self) -> anyhow::Result<(Option<IpAddr>, Option<u16>)> {
        let Some(endpoint) = &self.fabric_listen else { return Ok((None, None)) };
        if endpoint.host.is_none() {
            return Ok((None, Some(endpoint.port)));
        }
        let found = endpoint.addresses().context("--fabric-listen")?;
        Ok((Some(found[0].ip()).filter(|ip| !ip.is_unspecified()), Some(endpoint.port)))
    }

    fn without_launcher(&self, ip: Option<IpAddr>, port: u16) -> anyhow::Result<Bootstrap> {
        let mut join = Vec::new();
        for endpoint in &self.join {
            join.extend(endpoint.addresses().context("--join")?);
        }
        let towards = || join.iter().find_map(|address| host::address_towards(*address).ok());
        let ip = match (ip, &self.fabric_listen) {
            (Some(ip), _) => ip,
            (None, _) if !join.is_empty() => towards().ok_or_else(|| anyhow!("no route to {}", addresses(&join)))?,
            // Only a port or a wildcard address was given: advertise an address that other hosts can reach.
            (None, Some(_)) => host::own_address().ok_or_else(no_address)?,
            (None, None) => Ipv4Addr::LOCALHOST.into(),
        };
        keep_family(&mut join, ip);
        Ok(Bootstrap::new(SocketAddr::new(ip, port), join, None))
    }
}

/// Creates the file empty; rank 0's address is written once the node is listening.
fn create_rendezvous(path: &Path) -> anyhow::Result<()> {
    RENDEZVOUS_FILE.check(path)?;
    Ok(fs::write(path, "")?)
}

fn is_own(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Drops addresses of a different IP family than `ip`, unless none would remain.
fn keep_family(join: &mut Vec<SocketAddr>, ip: IpAddr) {
    if join.iter().any(|address| address.is_ipv4() == ip.is_ipv4()) {
        join.retain(|address| address.is_ipv4() == ip.is_ipv4());
    }
}

impl Bootstrap {
    /// A bootstrap without a rendezvous file or PMI.
    fn new(listen: SocketAddr, join: Vec<SocketAddr>, job: Option<LaunchedJob>) -> Self {
        Self { listen, join, job, file: None, pmi: None }
    }

    /// Rank 0 listens on `ip`; the other ranks contact rank 0 at `masters`. The ranks scan a port range if no port was
    /// given and the job has a name that distinguishes it from other jobs in that range.
    fn of_rank(rank: &Rank, ip: IpAddr, port: Option<u16>, masters: &[IpAddr], job: Option<&str>) -> Self {
        let given = port.filter(|port| *port != 0);
        let ports = if given.is_some() || job.is_none() { 1 } else { PORTS };
        // Even a rank of a job without a name must not pass for a node that was told to join.
        let job = Some(LaunchedJob { id: job_id(job.unwrap_or_default()), ports });
        let first = given.unwrap_or(PORT);
        if rank.rank == 0 {
            // Rank 0 can take any port if the other ranks learn its address from the rendezvous file or through PMI.
            let any = port == Some(0) && masters.is_empty();
            return Self::new(SocketAddr::new(ip, if any { 0 } else { first }), Vec::new(), job);
        }
        let seeds = |n: u16| masters.iter().map(move |ip| SocketAddr::new(*ip, first.saturating_add(n)));
        let mut join = (0..ports).flat_map(seeds).collect();
        keep_family(&mut join, ip);
        Self::new(SocketAddr::new(ip, 0), join, job)
    }

    /// Moves a rank's meeting from the default ports to the first of these.
    pub fn within(mut self, Ports(first, last): Ports) -> Self {
        let Some(job) = self.job.as_mut() else { return self };
        let is_default = |address: &SocketAddr| (PORT..PORT + job.ports).contains(&address.port());
        let count = job.ports.min(last - first + 1);
        self.join.retain(|address| !is_default(address) || address.port() < PORT + count);
        for address in self.join.iter_mut().chain([&mut self.listen]).filter(|address| is_default(address)) {
            address.set_port(first + (address.port() - PORT));
        }
        job.ports = count;
        self
    }

    /// For the leader of an instance in a launched job. Rank 0 listens where it did while the instances formed, at
    /// `seed`, or at a later port of the job's range if that has been taken since. The others listen at `own`.
    pub fn of_leader(rank: &Rank, own: SocketAddr, seed: SocketAddr, job: Option<LaunchedJob>) -> Self {
        let ports = (0..job.map_or(1, |job| job.ports)).filter_map(|n| seed.port().checked_add(n));
        let (listen, join) = match rank.rank {
            0 => (seed, Vec::new()),
            _ => (own, ports.map(|port| SocketAddr::new(seed.ip(), port)).collect()),
        };
        Self::new(listen, join, job)
    }

    /// Passes the seed addresses to `node` and waits until `wanted` other members are up. Meanwhile publishes or
    /// discovers rank 0's address through the file or PMI, and warns if no peer responds. May be canceled and called
    /// again for another node.
    pub async fn wait_for_members(&mut self, node: &NodeControl, wanted: usize) -> anyhow::Result<()> {
        let view = node.view();
        let own = node.control_address();
        let join = |address| node.join(address);
        self.join.iter().for_each(|seed| join(*seed));
        if let Some((path, true)) = &self.file {
            // Write and rename, so that readers never see a partial address.
            let part = path.with_file_name(format!("{}.part", path.file_name().unwrap_or_default().display()));
            let written = RENDEZVOUS_FILE.write(&part, own.trim_start_matches("tcp://"));
            let written = written.and_then(|()| Ok(fs::rename(&part, path)?));
            written.with_context(|| format!("cannot write this rank's address to {}", path.display()))?;
        }
        self.pmi = self.pmi.take().map(|state| match state {
            PmiState::Connected(pmi, first) => PmiState::Exchanging(exchange_via_pmi(pmi, first.then(|| own.into()))),
            exchanging => exchanging,
        });
        let begun = Instant::now();
        let mut next_warning = FIRST_WARNING;
        let mut discovered = None;
        while view.members() < wanted {
            if let Some(PmiState::Exchanging(receiver)) = &self.pmi {
                match receiver.try_recv() {
                    Err(TryRecvError::Empty) => {}
                    Err(TryRecvError::Disconnected) => self.pmi = None,
                    Ok(address) => {
                        let address = address.context(
                            "cannot get rank 0's address through PMI; set --master to its host, or --rendezvous \
                             file:PATH to a file that all hosts share",
                        )?;
                        self.join.push(address);
                        join(address);
                    }
                }
            }
            if let Some((path, false)) = &self.file {
                let text = fs::read_to_string(path);
                match text.as_deref().map(str::parse::<SocketAddr>) {
                    Ok(Ok(address)) if discovered != Some(address) => {
                        discovered = Some(address);
                        join(address);
                    }
                    Err(error)
                        if self.join.is_empty() && discovered.is_none() && begun.elapsed() > RENDEZVOUS_TIMEOUT =>
                    {
                        bail!(
                            "cannot read rank 0's address from {} ({error}); set --rendezvous file:PATH to a file that \
                         all hosts share, or --master to the host of rank 0; {}",
                            path.display(),
                            node.key_advice()
                        )
                    }
                    _ => {}
                }
            }
            if view.members() == 0 && begun.elapsed() > next_warning {
                next_warning = begun.elapsed() + Duration::from_secs(60);
                let seeds: Vec<SocketAddr> = self.join.iter().copied().chain(discovered).collect();
                let waited = begun.elapsed().as_secs();
                let advice = node.key_advice();
                match (&self.file, seeds.is_empty()) {
                    _ if self.pmi.is_some() => {
                        tracing::warn!(waited, "still waiting for all ranks of the job to start")
                    }
                    (Some((path, false)), true) => tracing::warn!(
                        waited, file = %path.display(), "no peer found: rank 0 has not written its address yet"
                    ),
                    (_, true) => tracing::warn!(waited, address = own, "no peer has joined this node yet; {advice}"),
                    (_, false) => tracing::warn!(
                        waited,
                        asked = addresses(&seeds),
                        "no peer found: check that a node listens there, that TCP and UDP are not blocked, and that \
                         the release and the cluster name match; {advice}"
                    ),
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        // All ranks have joined. Later nodes use another file or --join.
        self.remove_file();
        Ok(())
    }

    /// On rank 0: removes the rendezvous file, if it was written.
    pub fn remove_file(&self) {
        if let Some((path, true)) = &self.file {
            let _ = fs::remove_file(path);
        }
    }
}

/// Exchanges rank 0's address through PMI, on a separate thread because the barrier blocks until all ranks arrive. Rank
/// 0 passes `own`; the other ranks receive the address.
fn exchange_via_pmi(pmi: Pmi, own: Option<String>) -> Receiver<anyhow::Result<SocketAddr>> {
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        let first = own.is_some();
        let address = pmi.exchange_address(own.as_deref().map(|own| own.trim_start_matches("tcp://")));
        let address = address.map_err(anyhow::Error::from).and_then(|address| Ok(address.parse()?));
        if !first || address.is_err() {
            // The channel's receiver is gone if the process is exiting.
            let _ = sender.send(address);
        }
    });
    receiver
}

/// This host's address on the network that OpenMPI's daemons use.
fn openmpi_address() -> Option<IpAddr> {
    let uri = std::env::var("OMPI_MCA_orte_local_daemon_uri").ok()?;
    let (addresses, _) = uri.split_once("tcp://")?.1.rsplit_once(':')?;
    let own = |ip: &IpAddr| host::address_towards(SocketAddr::new(*ip, 9)).is_ok_and(|own| own == *ip);
    addresses.split(',').filter_map(|ip| ip.parse().ok()).find(|ip: &IpAddr| !ip.is_loopback() && own(ip))
}

fn no_address() -> anyhow::Error {
    anyhow!("this host has no address that other nodes can reach; set --fabric-listen HOST:PORT")
}

/// Formats addresses; a long list is abbreviated to its first and last.
fn addresses(all: &[SocketAddr]) -> String {
    match all {
        [first, .., last] if all.len() > 4 => format!("{first} to {last}"),
        _ => all.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
    }
}

/// Hashes a job name to an ID that is the same on all hosts.
fn job_id(name: &str) -> u64 {
    let hash = blake3::derive_key("distkv job v1", name.as_bytes());
    hash.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Replaces characters that are unsafe in a file name.
fn sanitize(name: &str) -> String {
    name.chars().map(|c| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '-' }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: JoinOptions = JoinOptions { fabric_listen: None, join: Vec::new(), master: None, rendezvous: None };

    fn rank(rank: u32, hosts: u32, job: Option<&str>) -> Rank {
        let size = 4;
        let local_size = 4 / hosts;
        let local_rank = rank % local_size;
        let job = job.map(str::to_string);
        Rank { rank, size, local_rank, local_size, master: None, job }
    }

    #[test]
    fn an_endpoint_is_a_host_and_a_port_or_a_port() {
        let read = |text: &str| text.parse::<Endpoint>().map(|e| (e.host, e.port));
        let some = |host: &str| Some(host.to_string());
        assert_eq!(read("node1:7946"), Ok((some("node1"), 7946)));
        assert_eq!(read("tcp://10.0.0.1:1"), Ok((some("10.0.0.1"), 1)));
        assert_eq!(read("[::1]:80"), Ok((some("::1"), 80)));
        assert_eq!((read("7946"), read(":7946")), (Ok((None, 7946)), Ok((None, 7946))));
        assert!(read("node1").is_err() && read("node1:http").is_err());
        assert_eq!("[::1]:80".parse::<Endpoint>().unwrap().to_string(), "[::1]:80");
    }

    #[test]
    fn single_host_ranks_scan_a_shared_loopback_port_range() {
        let first = NONE.bootstrap(Some(&rank(0, 1, Some("7"))), "c").unwrap();
        let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
        assert_eq!((first.listen, first.join.len()), (loopback(PORT), 0));
        let third = NONE.bootstrap(Some(&rank(2, 1, Some("7"))), "c").unwrap();
        assert_eq!((third.listen, third.join.len()), (loopback(0), 16));
        assert!(third.join.contains(&first.listen) && third.job == first.job);
        assert_ne!(NONE.bootstrap(Some(&rank(0, 1, Some("8"))), "c").unwrap().job, first.job);
        // An explicit port disables the port scan.
        let given = JoinOptions { fabric_listen: "127.0.0.9:5000".parse().ok(), ..NONE };
        assert_eq!(
            given.bootstrap(Some(&rank(1, 1, None)), "c").unwrap().join,
            [SocketAddr::from(([127, 0, 0, 9], 5000))]
        );
        // A firewall may open only another range.
        assert_eq!(first.within(Ports(9000, 9003)).listen, loopback(9000));
        assert_eq!(third.within(Ports(9000, 9003)).join, [9000, 9001, 9002, 9003].map(loopback));
    }

    #[test]
    fn multi_host_ranks_join_the_master() {
        let options = JoinOptions { master: Some("10.0.0.9:5000".into()), ..NONE };
        let second = options.bootstrap(Some(&rank(1, 4, None)), "c");
        // `bootstrap` fails on a machine without a network.
        if let Ok(second) = second {
            assert_eq!(second.join, [SocketAddr::from(([10, 0, 0, 9], 5000))]);
            assert!(!second.listen.ip().is_loopback() && second.file.is_none());
        }
        let nowhere = JoinOptions { master: Some("no such host".into()), ..NONE };
        assert!(nowhere.bootstrap(Some(&rank(1, 4, None)), "c").is_err_and(|e| format!("{e:#}").contains("--master")));
    }

    #[test]
    fn rank_0_creates_the_rendezvous_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ranks");
        let options = |path: &str| JoinOptions {
            fabric_listen: "127.0.0.1:0".parse().ok(),
            rendezvous: Some(format!("file:{path}").parse().unwrap()),
            ..NONE
        };
        let with_file = options(path.to_str().unwrap());
        let other = with_file.bootstrap(Some(&rank(3, 2, None)), "c").unwrap();
        assert_eq!((other.listen.port(), &other.file), (0, &Some((path.clone(), false))));
        assert!(!path.exists());
        let first = with_file.bootstrap(Some(&rank(0, 2, None)), "c").unwrap();
        assert_eq!((first.listen.port(), &first.file), (0, &Some((path.clone(), true))));
        assert!(path.exists());
        let refused = options("/nowhere/at/all").bootstrap(Some(&rank(0, 2, None)), "c").unwrap_err();
        assert!(format!("{refused:#}").contains("--rendezvous"), "{refused:#}");
        assert!("ranks".parse::<Rendezvous>().is_err());
    }
}
