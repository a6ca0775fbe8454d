//! A rail: one port of an RDMA device, with the resources that its connections share.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use arrayvec::ArrayVec;

use super::Config;
use super::device::{self, Context, LinkLayer, Mr, MrAccess, Pd, VerbsConfig};
use super::job::VerbsJob;
use super::objects::{CHAIN, Channel, Cq, Path, Srq};
use super::queue::SendQueue;
use super::receives::{PER_CONNECTION, Receives};
use super::registrations::Registrations;
use super::sender::Sender;
use super::staging::writable;
use super::sys::{self, Lib, ibv_wc};
use super::wire::Endpoint;
use crate::regions::{Bytes, Regions};
use crate::{Access, Error, PeerId, RegionId, Result, Waker};

/// Depth of each connection's send queue.
const SEND_DEPTH: u32 = 128;

/// A map keyed by locally assigned numbers. Peers cannot choose the keys, so the hash need not resist collision
/// attacks.
pub type ByNumber<T> = HashMap<u32, T, BuildHasherDefault<NumberHasher>>;

/// A fast multiplicative (Fibonacci) hasher.
#[derive(Clone, Copy, Default)]
pub struct NumberHasher(u64);

impl Hasher for NumberHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u32((*byte).into()));
    }

    #[inline]
    fn write_u32(&mut self, number: u32) {
        // 2^64 divided by the golden ratio.
        self.0 = (self.0.rotate_left(5) ^ u64::from(number)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

pub struct Rail {
    pub name: String,
    pub context: Arc<Context>,
    pub pd: Arc<Pd>,
    pub channel: Arc<Channel>,
    pub receives: Receives,
    srq: Arc<Srq>,
    recv_cq: Arc<Cq>,
    pub port: device::Rail,
    ports: VerbsConfig,
    max_message: u64,
    path: Path,
    /// The device supports type 2B memory windows, which restrict an rkey to one queue pair.
    pub windows: bool,
    regions: Registrations,
    /// Connections by queue pair number. Insert through [`add_peer`](Self::add_peer), which resets the lookup cache.
    pub peers: ByNumber<PeerId>,
    /// Caches the latest lookup in `peers`, since consecutive completions often share a queue pair.
    last: Option<(u32, PeerId)>,
    /// The RDMA port is down and takes no connections until it comes back up.
    pub down: bool,
    /// The port's attributes may have changed, and are queried again before the next connection.
    pub stale: bool,
    /// The reason that the port was unusable at the last query.
    fault: Option<String>,
    /// The number of port attribute changes seen. A change invalidates the addresses already sent to peers.
    pub changes: u32,
    /// The reason that the RDMA port failed permanently. A new transport may be able to use the port again.
    pub dead: Option<String>,
    /// Receive completions that were polled but are not handled yet.
    backlog: Vec<ibv_wc>,
    /// Queue pairs that are still being connected, although their handshakes have ended.
    abandoned: Vec<VerbsJob<Connected>>,
}

/// A queue pair, and the result of connecting it.
pub type Connected = (Sender, Result<()>);

impl Rail {
    pub fn open(lib: &'static Lib, port: device::Rail, config: &Config) -> Result<Self> {
        let context = Context::open(lib, &port.device)?;
        let limits = context.attributes()?;
        let max_message = context.max_message(port.port)?;
        let pd = Pd::new(&context)?;
        let channel = Arc::new(Channel::new(&context)?);
        let max_srq_wr = limits.max_srq_wr.max(0) as usize;
        let max_cqe = limits.max_cqe.max(1) as usize;
        // The completion queue must have an entry for every posted receive.
        let max_connections = (max_srq_wr.min(max_cqe - 1) / PER_CONNECTION).max(1);
        let connections = config.ports.max_connections.clamp(1, max_connections);
        let depth = (connections * PER_CONNECTION) as u32;
        let srq = Arc::new(Srq::new(&pd, depth)?);
        let recv_cq = Arc::new(Cq::new(&channel, depth + 1)?);
        recv_cq.arm()?;
        Ok(Self {
            name: port.name(),
            windows: limits.device_cap_flags & sys::IBV_DEVICE_MEM_WINDOW_TYPE_2B != 0,
            max_message,
            receives: Receives::new(&srq, connections),
            regions: Registrations::new(&pd),
            context,
            pd,
            channel,
            srq,
            recv_cq,
            path: path(&port, &config.ports),
            port,
            ports: config.ports.clone(),
            peers: ByNumber::default(),
            last: None,
            down: false,
            // Changes between device discovery and now raised no event on this context.
            stale: true,
            fault: None,
            changes: 0,
            dead: None,
            backlog: Vec::new(),
            abandoned: Vec::new(),
        })
    }

    /// Returns true if a new connection can use this RDMA port. Queries its attributes again if they may have changed.
    pub fn is_usable(&mut self) -> bool {
        if self.down || self.dead.is_some() {
            return false;
        }
        match self.regions.try_finish() {
            Ok(true) => {}
            Ok(false) => return false,
            Err(error) => {
                tracing::warn!(rail = self.name, %error, "cannot register memory with a further RDMA port");
                self.dead = Some(error.to_string());
                return false;
            }
        }
        if self.stale {
            self.refresh_port();
        }
        !self.stale
    }

    /// Returns true if the port is usable, or will be once it has registered the transport's memory.
    pub fn is_offered(&mut self) -> bool {
        let is_registering = !self.is_complete() && !self.down && self.dead.is_none();
        is_registering || self.is_usable()
    }

    /// The reason that [`is_usable`](Self::is_usable) returned false.
    pub fn fault(&self) -> &str {
        match (&self.dead, &self.fault) {
            (Some(dead), _) => dead,
            _ if self.down => "the port is down",
            (_, Some(fault)) => fault,
            _ => "memory registration is still in progress",
        }
    }

    fn refresh_port(&mut self) {
        let port = self.context.port(self.port.port, std::path::Path::new(device::SYSFS));
        let port = port.map_err(|error| crate::Unusable(error.to_string()));
        let queried =
            port.and_then(|port| device::Rail::from_port(&self.port.device, &port, self.port.distance, &self.ports));
        match queried {
            Ok(port) => {
                if port != self.port {
                    tracing::info!(rail = self.name, gid = %port.gid, lid = port.lid, "RDMA port attributes changed");
                    self.changes += 1;
                }
                self.path = path(&port, &self.ports);
                self.port = port;
                self.stale = false;
                self.fault = None;
            }
            Err(crate::Unusable(fault)) => {
                if self.fault.as_ref() != Some(&fault) {
                    tracing::warn!(rail = self.name, "RDMA port cannot take new connections: {fault}");
                }
                self.fault = Some(fault);
            }
        }
    }

    /// Associates a queue pair number with a connection.
    pub fn add_peer(&mut self, number: u32, peer: PeerId) {
        self.last = None;
        self.peers.insert(number, peer);
    }

    /// Returns the connection that owns queue pair `number`.
    #[inline]
    pub fn peer_of(&mut self, number: u32) -> Option<PeerId> {
        match self.last {
            Some((last, peer)) if last == number => Some(peer),
            _ => {
                let peer = *self.peers.get(&number)?;
                self.last = Some((number, peer));
                Some(peer)
            }
        }
    }

    /// Registers a region with the device.
    pub fn register(&mut self, region: RegionId, bytes: Bytes, access: &Access) -> Result<()> {
        flags(self.windows, &bytes, access).map_or(Ok(()), |access| self.regions.add(region, bytes, access))
    }

    /// Starts registering all existing memory regions with a port that was opened late, which is unusable until then.
    pub fn catch_up(&mut self, regions: &Regions, waker: Waker) -> Result<()> {
        let windows = self.windows;
        let needed =
            regions.iter().filter_map(|(id, bytes, access)| Some((id, bytes.clone(), flags(windows, bytes, access)?)));
        self.regions.catch_up(needed, waker)
    }

    /// Returns true if no background memory registration is running.
    pub fn is_complete(&self) -> bool {
        self.regions.are_complete()
    }

    pub fn deregister(&mut self, region: RegionId) {
        self.regions.remove(region);
    }

    #[inline]
    pub fn registered(&self, region: RegionId) -> Option<&Arc<Mr>> {
        self.regions.get(region)
    }

    /// Returns the memory region of a write's source, after checking the range.
    #[inline]
    pub fn source(&self, region: RegionId, offset: u64, len: u64) -> Result<&Arc<Mr>> {
        let Some(registered) = self.registered(region) else { return Err(Error::UnknownRegion(region)) };
        let size = registered.len() as u64;
        if offset.checked_add(len).is_none_or(|end| end > size) {
            return Err(Error::OutOfRange { offset, len, size });
        }
        Ok(registered)
    }

    /// Creates a new connection's queue pair and posts its receive buffers. Returns the parameters to send to the peer.
    pub fn create_sender(&mut self, first_psn: u32) -> Result<(Sender, Endpoint)> {
        for job in Vec::from_iter(self.abandoned.extract_if(.., |job| job.is_done())) {
            self.finish_connecting(&job).into_iter().for_each(|sender| self.release(sender));
        }
        let queue = SendQueue::new(&self.pd, &self.channel, &self.srq, &self.recv_cq, SEND_DEPTH)?;
        queue.initialize(self.port.port, self.port.pkey_index)?;
        let endpoint = Endpoint {
            ethernet: self.port.link == LinkLayer::Ethernet,
            gid: self.port.gid.raw.raw,
            lid: self.port.lid,
            queue_pair: queue.number(),
            first_psn,
            mtu: self.path.mtu as u16,
            credits: super::receives::CREDITS,
            buffer: super::receives::BUFFER as u32,
        };
        let sender = Sender::new(queue, &self.pd, self.max_message)?;
        self.receives.add_connection(&self.pd)?;
        Ok((sender, endpoint))
    }

    /// Starts connecting a queue pair to the peer's. After an error, the queue pair is released.
    pub fn connect(
        &mut self,
        mut sender: Sender,
        peer: Endpoint,
        psn: u32,
        waker: Waker,
    ) -> Result<VerbsJob<Connected>> {
        if peer.ethernet != (self.port.link == LinkLayer::Ethernet) {
            self.release(sender);
            return Err(Error::Protocol("an InfiniBand port cannot connect to an Ethernet port".into()));
        }
        sender.grant(peer.credits, peer.buffer);
        let path = self.path;
        let connect = move || {
            let result = sender.queue.connect(&path, &peer, psn);
            Ok((sender, result))
        };
        VerbsJob::start("rdma-connect", waker, connect).inspect_err(|_| drop(self.receives.remove_connection()))
    }

    /// Returns the queue pair of a job that is done, or releases it if it could not be connected.
    pub fn finish_connecting(&mut self, job: &VerbsJob<Connected>) -> Result<Sender> {
        let outcome = job.take().expect("the job is done");
        match outcome.inspect_err(|_| drop(self.receives.remove_connection()))? {
            (sender, Ok(())) => Ok(sender),
            (sender, Err(error)) => {
                self.release(sender);
                Err(Error::Lost(format!("{} cannot reach the other port: {error}", self.name)))
            }
        }
    }

    /// Keeps a job whose connection has ended, to release its queue pair later.
    pub fn abandon(&mut self, job: VerbsJob<Connected>) {
        self.abandoned.push(job);
    }

    /// Destroys a connection's queue pair. Drains the completion queue first: destroying a queue pair discards its
    /// completions, which would leak their receive buffers.
    pub fn release(&mut self, mut sender: Sender) {
        let number = sender.queue.number();
        self.peers.remove(&number);
        self.last = None;
        // Moving the queue pair to the error state fails only if the device is broken.
        let _ = sender.queue.fail();
        let _ = self.drain_completions();
        drop(sender);
        let receives = &mut self.receives;
        // Recycle this queue pair's completions now, because a later queue pair may reuse its number.
        self.backlog.retain(|completion| {
            let other = completion.qp_num != number;
            if !other {
                receives.recycle(completion.wr_id);
            }
            other
        });
        // A broken shared receive queue is reported by an async event, so this error can be ignored.
        let _ = self.receives.remove_connection();
    }

    /// Drains the receive completion queue into a backlog for [`poll`](Self::poll). Returns true if the backlog is not
    /// empty.
    pub fn drain_completions(&mut self) -> Result<bool> {
        let mut completions = ArrayVec::<ibv_wc, CHAIN>::new();
        loop {
            self.recv_cq.poll(&mut completions)?;
            self.backlog.extend_from_slice(&completions);
            if completions.len() < CHAIN {
                return Ok(!self.backlog.is_empty());
            }
        }
    }

    /// Replaces the contents of `into` with receive completions, oldest first.
    #[inline]
    pub fn poll<const N: usize>(&mut self, into: &mut ArrayVec<ibv_wc, N>) -> Result<()> {
        if self.backlog.is_empty() {
            return self.recv_cq.poll(into);
        }
        into.clear();
        let got = N.min(self.backlog.len());
        into.extend(self.backlog.drain(..got));
        Ok(())
    }

    pub fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Requests an event for the next receive completion.
    pub fn arm(&self) -> Result<()> {
        self.recv_cq.arm()
    }
}

impl Drop for Rail {
    fn drop(&mut self) {
        self.abandoned.drain(..).for_each(VerbsJob::join);
    }
}

/// The access flags for a region's registration, or `None` if the device never accesses the region.
fn flags(windows: bool, bytes: &Bytes, access: &Access) -> Option<MrAccess> {
    match access {
        // A memory window cannot be bound to a dmabuf.
        Access::RemoteWrite => Some(writable(windows && matches!(bytes, Bytes::Host(_)))),
        Access::LocalOnly => Some(MrAccess::Local),
        // Peers reach a guarded region only through the staging buffer, so a lender's pool is not pinned.
        Access::Guarded(_) => None,
    }
}

fn path(port: &device::Rail, config: &VerbsConfig) -> Path {
    Path {
        port: port.port,
        gid_index: port.gid.index,
        mtu: port.mtu,
        global: port.global,
        traffic_class: config.traffic_class,
        service_level: config.service_level,
        retries: config.retry_count,
        timeout: config.timeout,
    }
}
