//! A node as a member of the cluster. Its id, its port and its ledger outlast its instances.

use std::fmt;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;

use distkv_cluster::control::controller::{Config, Input};
use distkv_cluster::control::directory::Directory;
use distkv_cluster::control::message::Role;
use distkv_cluster::control::residency_row::{ResidencyRow, SeatRow};
use distkv_cluster::control::rmanager::{PoolSource, RManager};
use distkv_cluster::control::row::{ListingRow, Location, Profile};
use distkv_fabric::Transport;
use distkv_fabric::tcp::TcpTransport;
use distkv_kv::rblock::{InstanceId, NodeId};

use super::assembly::Threads;
use super::clear::{self, ClearReport, start_disk_clearer};
use super::control_loop::{ControlLoop, Hooks, NodeCommand, NodeLink, Occupant, Relays};
use super::datagrams::Datagrams;
use super::identity::{host_id, new_node};
use super::listen::{listen, listen_at_end, parse};
use super::measure::NodePaths;
use super::transports::Ports;
use super::{ClusterView, NodeConfig, StartError};

/// Clones are handles to the same node.
#[derive(Clone)]
pub struct NodeControl(Arc<Shared>);

struct Shared {
    config: NodeConfig,
    control_address: String,
    gossip_address: SocketAddr,
    host: u64,
    directory: Directory,
    view: ClusterView,
    link: NodeLink,
    /// Set for a further seat.
    seat_of: Option<NodeId>,
    relays: Relays,
    paths: NodePaths,
    next_instance: Mutex<InstanceId>,
    phase: Mutex<Phase>,
}

enum Phase {
    /// Its sockets are bound, but it answers nobody.
    Bound(Box<(TcpTransport, UdpSocket, mpsc::Receiver<NodeCommand>)>),
    Member {
        threads: Threads,
        is_vacant: bool,
    },
    Left,
}

impl fmt::Debug for NodeControl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the node at {}", self.control_address())
    }
}

impl NodeControl {
    /// Takes the node's port. It appears in the cluster with its first instance, or when it is [vacated](Self::vacate).
    pub fn bind(config: &NodeConfig) -> Result<Self, StartError> {
        Self::bind_seat(config, None)
    }

    fn bind_seat(config: &NodeConfig, of: Option<&Self>) -> Result<Self, StartError> {
        let security = config.security();
        let ip = config.fabric_listen.ip();
        let (control, gossip) = match config.ports.filter(|_| config.fabric_listen.port() == 0) {
            // The range's first ports stay free for rank 0, which may start last.
            Some(ports) if config.rank > 0 || of.is_some() => listen_at_end(ip, ports, &security)?,
            Some(Ports(first, last)) => listen(SocketAddr::new(ip, first), last - first + 1, &security)?,
            None => listen(config.fabric_listen, config.job.map_or(1, |job| job.ports), &security)?,
        };
        let first = new_node().first_instance();
        let (link, inbox) = NodeLink::new(control.waker());
        Ok(Self(Arc::new(Shared {
            config: config.clone(),
            control_address: control.address().0,
            gossip_address: gossip.local_addr()?,
            host: host_id(),
            directory: Directory::new(first),
            view: ClusterView::new(first),
            link,
            seat_of: of.map(|node| node.view().read(|own, _| own.node())),
            relays: Relays::default(),
            paths: of.map(|node| node.paths().clone()).unwrap_or_default(),
            next_instance: Mutex::new(first),
            phase: Mutex::new(Phase::Bound(Box::new((control, gossip, inbox)))),
        })))
    }

    /// Starts the control plane of a further [seat](SeatRow) of this node. It has no instance yet.
    pub fn add_seat(&self) -> Result<Self, StartError> {
        let config = NodeConfig {
            join: Vec::new(),
            job: self.0.config.job.map(|job| super::LaunchedJob { ports: 1, ..job }),
            fabric_listen: SocketAddr::new(self.0.config.fabric_listen.ip(), 0),
            peers: None,
            ..self.0.config.clone()
        };
        let seat = Self::bind_seat(&config, Some(self))?;
        self.0.relays.add(seat.0.link.clone());
        seat.0.relays.add(self.0.link.clone());
        seat.vacate()?;
        Ok(seat)
    }

    pub(super) fn paths(&self) -> &NodePaths {
        &self.0.paths
    }

    /// Address that other nodes join.
    pub fn control_address(&self) -> &str {
        &self.0.control_address
    }

    /// See [`Trust::key_advice`](super::Trust::key_advice).
    pub fn key_advice(&self) -> &str {
        &self.0.config.trust.key_advice
    }

    pub fn view(&self) -> &ClusterView {
        &self.0.view
    }

    /// The ledger, and who has cached which prefix.
    pub fn directory(&self) -> &Directory {
        &self.0.directory
    }

    /// Contacts a further seed address.
    pub fn join(&self, address: SocketAddr) {
        self.feed(Input::Join(address));
    }

    /// See [`Input::AskForMembers`].
    pub fn ask_for_members(&self) {
        self.feed(Input::AskForMembers);
    }

    /// Names the node's listing in its ledger row.
    pub fn publish_listing(&self, row: ListingRow) {
        self.feed(Input::Listing(row));
    }

    /// Puts the state of the node's models into its ledger row.
    pub fn publish_residency(&self, row: ResidencyRow) {
        self.feed(Input::Residency(row.into()));
    }

    pub fn publish_seat(&self, row: SeatRow) {
        self.feed(Input::Seat(row));
    }

    /// Clears the cache of all nodes. Blocks until all have confirmed, or for at most `timeout`.
    pub fn clear_cache(&self, timeout: Duration) -> ClearReport {
        clear::clear(&self.0.link, &self.0.directory, timeout)
    }

    /// Tells the cluster that the node is about to leave. It grants no further loans.
    pub fn drain(&self) {
        self.feed(Input::Drain);
    }

    /// Tells the cluster that the node has no instance. The engine of the latest one must have stopped.
    pub fn vacate(&self) -> Result<(), StartError> {
        if matches!(*self.phase(), Phase::Member { is_vacant: true, .. }) {
            return Ok(());
        }
        let (link, inbox) = self.new_link();
        // The disk has the KV of all the node's models, and no instance is there to clear it.
        let clear_disk = self.0.config.disk.clone().map(|it| start_disk_clearer(clear::unused_disk(it), link.clone()));
        let config = self.control_config(self.next_instance(), Role::Lender)?;
        let occupant = Occupant {
            config: Config { cleared_at: self.view().cleared_at(), ..config },
            rmanager: RManager::new(PoolSource::Nothing, 0.0, self.0.config.tuning.lease),
            host_tier: None,
            hooks: Hooks {
                inbox,
                leases: link.leases,
                engine: None,
                clear_disk: clear_disk.transpose()?,
                local_stats: Box::new(Default::default),
            },
        };
        self.replace_occupant(occupant, true)
    }

    /// Leaves the cluster, unless it has done so.
    pub fn leave(&self) {
        self.end(NodeCommand::Leave);
    }

    pub(super) fn end(&self, last: NodeCommand) {
        let phase = std::mem::replace(&mut *self.phase(), Phase::Left);
        if let Phase::Member { threads, .. } = phase {
            self.0.link.send(last);
            threads.stop();
        }
    }

    pub(super) fn next_instance(&self) -> InstanceId {
        let mut next = self.0.next_instance.lock().unwrap_or_else(PoisonError::into_inner);
        // Failed loads take serial numbers too, so these can wrap around to the current instance's number.
        let is_taken = self.view().read(|own, ledger| own == *next && ledger.get(own).is_some());
        let instance = if is_taken { next.next() } else { *next };
        *next = instance.next();
        instance
    }

    /// A queue for the commands of one instance. The control loop reads it only while that is the node's.
    pub(super) fn new_link(&self) -> (NodeLink, mpsc::Receiver<NodeCommand>) {
        NodeLink::new(self.0.link.waker.clone())
    }

    /// The configuration of the control plane for an `instance` that has no pool yet.
    pub(super) fn control_config(&self, instance: InstanceId, role: Role) -> Result<Config, StartError> {
        let Shared { config, control_address, gossip_address, host, directory, seat_of, .. } = &*self.0;
        let (cluster, key) = config.credentials();
        let profile = Profile {
            role,
            model: None,
            host: *host,
            location: Location { host_name: super::host::name(), device: config.device.to_string() },
            rank: config.rank,
            layout: Default::default(),
            control: vec![control_address.clone()],
            creditor: Vec::new(),
            cache: Vec::new(),
            http: config.http.clone(),
            peers: config.peers.map(|address| address.to_string()),
            updates: None,
        };
        Ok(Config {
            job: config.job.map(|job| job.id),
            seat_of: *seat_of,
            key,
            authority: config.authority(),
            join: config.join.iter().map(|address| parse(address)).collect::<Result<_, _>>()?,
            heartbeat: config.tuning.heartbeat,
            lost_after: config.tuning.lost_after,
            suspicion: config.tuning.suspicion,
            // A peer that may be silent for this long may also be that slow to reply.
            ask_timeout: config.tuning.suspicion,
            hello_timeout: 2 * config.tuning.suspicion,
            directory: directory.clone(),
            ..Config::new(instance, cluster, profile, *gossip_address)
        })
    }

    /// The [view](Self::view) has the instance's row when this returns.
    pub(super) fn attach(&self, instance: Occupant) -> Result<(), StartError> {
        self.replace_occupant(instance, false)
    }

    fn replace_occupant(&self, occupant: Occupant, is_vacant: bool) -> Result<(), StartError> {
        let mut phase = self.phase();
        if let Phase::Member { is_vacant: present, .. } = &mut *phase {
            let (reply, replaced) = mpsc::channel();
            self.0.link.send(NodeCommand::Replace { occupant: occupant.into(), reply });
            replaced.recv().or(Err(StartError::Left))??;
            *present = is_vacant;
            return Ok(());
        }
        let Phase::Bound(bound) = std::mem::replace(&mut *phase, Phase::Left) else { return Err(StartError::Left) };
        let (control, gossip, inbox) = *bound;
        let mut threads = Threads::default();
        let (datagrams, receiving) = Datagrams::start(gossip, control.waker(), threads.stop.clone())?;
        let (controller, hooks) = occupant.into_controller()?;
        let view = self.view().clone();
        let host = self.0.host;
        let is_transient = self.0.config.is_transient;
        let transport = Box::new(control);
        let relays = self.0.relays.clone();
        let control = ControlLoop { transport, datagrams, controller, inbox, relays, hooks, host, view, is_transient };
        threads.handles.extend([receiving, control.start()?]);
        *phase = Phase::Member { threads, is_vacant };
        Ok(())
    }

    fn feed(&self, input: Input<'static>) {
        self.0.link.send(NodeCommand::Input(input));
    }

    fn phase(&self) -> MutexGuard<'_, Phase> {
        self.0.phase.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
