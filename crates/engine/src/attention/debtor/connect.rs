//! Sets up a debtor and its lanes: their buffers, their connections, and the fastest path that both GPUs support.

use std::sync::Arc;
use std::time::{Duration, Instant};

use distkv_cluster::lane::debtor::{self, LaneAction};
use distkv_cluster::lane::error::LaneError;
use distkv_cluster::lane::hello::{BlockPart, LaneHello};
use distkv_cluster::lane::iteration::Lanes;
use distkv_cluster::lane::wire::LaneMessage;
use distkv_compute::device::gpudirect::GpuDirectLayout;
use distkv_compute::device::inbox::{InboxAllocator, InboxSize, PeerInbox};
use distkv_compute::device::mailbox::{Geometry, LanePort, LaneWords, Mailbox};
use distkv_compute::device::{self, Device, LayerAttention, LayerCopier};
use distkv_fabric::{Access, Address, Transport};
use distkv_kv::exchange::QueryDtype;
use distkv_kv::leases::Leases;
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::InstanceId;

use super::source::WriteSource;
use super::writes::Writes;
use super::{Debtor, DebtorEnd, SparseConfig};
use crate::attention::fallback::{Cause, Fallback};
use crate::attention::paths::LaneEntry;
use crate::attention::peer_mapping::{self, Imported, Mapping};
use crate::attention::slots::{GpuDirect, SlotWriter};
use crate::attention::stats::ExchangeStats;

pub struct DebtorConfig {
    pub instance: InstanceId,
    /// Set if this is one of several ranks of the instance.
    pub part: Option<BlockPart>,
    /// The attention layers whose KV may be stored at creditors.
    pub layers: Vec<LayerAttention>,
    pub sparse: Option<SparseConfig>,
    /// The most rows in a step.
    pub max_rows: usize,
    /// The type in which the device sends queries and receives partials.
    pub queries: QueryDtype,
    /// The device can exchange queries and partials with a creditor's GPU on this host, without host threads.
    pub exchanges_directly: bool,
    /// Allocates GPU memory that other GPUs or NICs can write to.
    pub inboxes: Option<Arc<dyn InboxAllocator>>,
    /// Lets a GPU send new KV to creditors layer by layer during a step. Without it, the KV leaves after the step.
    pub layer_copier: Option<Box<dyn LayerCopier>>,
    /// A creditor is lost if it takes longer than this to reply.
    pub deadline: Duration,
    /// How long a wait for a creditor spins before it sleeps.
    pub spin: Duration,
    /// The leases of this instance's loans, which the control plane renews even during a step.
    pub leases: Leases,
    /// A transport that cannot register the KV memory is an error. Otherwise it is skipped.
    pub strict: bool,
}

/// The progress of mapping a creditor's inbox into this GPU, for direct exchanges.
pub(super) enum PeerMapping {
    NotStarted,
    /// Waiting for the creditor's file descriptors, or for its check of the token.
    Requested(Imported),
    /// The creditor has been told, and the next step that can use the mapping hands it to the device.
    Mapped(PeerInbox),
    InUse,
    /// Host threads relay all exchanges.
    Unavailable,
}

impl Debtor {
    /// A debtor for sequences whose local KV is in `pool`. `transports` are in order of preference.
    pub fn new(
        config: DebtorConfig,
        pool: Arc<KvPool>,
        transports: Vec<Box<dyn Transport>>,
        stats: Arc<ExchangeStats>,
    ) -> distkv_fabric::Result<Self> {
        let mut writes = Writes::new(WriteSource::new(&pool)?);
        let count = transports.len();
        let mut usable = Vec::new();
        let mut no_gpudirect = Vec::new();
        let gpu_memory = pool.on_accelerator().and_then(|memory| memory.for_nic());
        for (index, mut transport) in transports.into_iter().enumerate() {
            let name = transport.name();
            let staged = match transport.register(writes.source.memory(), Access::LocalOnly) {
                Ok(region) => region,
                // The check at startup registered only a small buffer, so the whole pool can still fail.
                Err(error) if !config.strict && index + 1 < count => {
                    Fallback::new(Cause::NotStarted(name), format!("registering the KV pool: {error}")).log();
                    continue;
                }
                Err(error) => return Err(error),
            };
            let direct = gpu_memory.as_ref().map(|memory| transport.register_gpu(memory, Access::LocalOnly));
            // The other transports never support GPU memory.
            if let (Some(Err(error)), "verbs" | "nccl") = (&direct, name) {
                no_gpudirect.push(Fallback::new(Cause::NoGpuDirect(name), error));
            }
            writes.regions.push((staged, direct.and_then(Result::ok)));
            usable.push(transport);
        }
        no_gpudirect.iter().for_each(Fallback::log);
        let lanes = debtor::Debtor::new(debtor::Config {
            instance: config.instance,
            shape: *pool.shape(),
            transports: usable.iter().map(|transport| transport.name()).collect(),
            open_timeout: config.deadline,
        });
        let start = Instant::now();
        let launch = None;
        Ok(Self {
            config,
            pool,
            transports: usable,
            lanes,
            start,
            writes,
            launch,
            leased: Default::default(),
            closed: Default::default(),
            no_gpudirect,
            stats,
            events: Default::default(),
            deferred: Vec::new(),
            watched_ns: 0,
            sparse: Default::default(),
        })
    }

    /// See [`debtor::Debtor::set_epoch`].
    pub fn set_epoch(&mut self, creditor: InstanceId, epoch: u32) {
        self.lanes.set_epoch(creditor, epoch);
        self.execute_actions();
    }

    /// Starts opening a lane to a creditor that listens at `addresses`. An existing lane is kept, unless nothing is
    /// `borrowed` over it and another transport has been measured to be faster.
    pub fn open(&mut self, creditor: InstanceId, addresses: &[Address], same_host: bool, borrowed: bool) {
        for path in self.stats.paths.paths(creditor) {
            let transport = self.transports.iter().position(|transport| transport.name() == path.transport);
            let time = match path.cost {
                // A probe on a busy host can be slow by chance, and only shm lanes can use NVLink.
                Ok(cost) => Some(if path.transport == "shm" { Duration::ZERO } else { cost.exchange }),
                Err(_) if path.has_failed() => None,
                Err(_) => continue,
            };
            if let Some(transport) = transport {
                self.lanes.set_round_trip(creditor, transport, time);
            }
        }
        if !borrowed {
            self.lanes.close_if_slower(self.now(), creditor, addresses);
        }
        self.lanes.open(self.now(), creditor, addresses, same_host);
        self.execute_actions();
    }

    /// Records that the loans from `creditor` are valid at least until this time.
    pub fn set_lease(&mut self, creditor: InstanceId, until: Instant) {
        self.lanes.set_lease(creditor, until.saturating_duration_since(self.start));
    }

    /// Reads the control plane's latest renewals.
    pub(super) fn refresh_leases(&mut self) {
        let Self { config, lanes, start, leased, .. } = self;
        leased.clear();
        config.leases.each(|creditor, until| {
            leased.push(creditor);
            lanes.set_lease(creditor, until.saturating_duration_since(*start));
        });
    }

    pub(super) fn execute(&mut self, order: LaneAction<DebtorEnd>) {
        match order {
            LaneAction::Connect { creditor, transport, address, failed } => {
                if let Some((failed, reason)) = failed {
                    let cause = Cause::NotConnected(self.transports[failed].name());
                    self.stats.paths.report(creditor, Fallback::new(cause, reason));
                }
                let link = self.connect(creditor, transport, &address).map_err(LaneError::io);
                let entry =
                    LaneEntry { transport: self.transports[transport].name(), direct: false, device_memory: false };
                self.stats.paths.set_lane(creditor, link.is_ok().then_some(entry));
                self.lanes.handle_dialed(self.now(), creditor, link);
            }
            LaneAction::Close(link) => {
                self.stats.paths.set_lane(link.creditor, None);
                // A GPU that waits for this creditor's partials continues without them.
                link.port.words.open_all_gates();
                self.closed.extend(link.is_registered_with_device.then_some(link.creditor));
                let transport = &mut self.transports[link.transport];
                transport.disconnect(link.writer.peer);
                link.regions.iter().for_each(|region| drop(transport.deregister(*region)));
            }
        }
    }

    /// Allocates a lane's buffers, and sends the hello that describes them.
    fn connect(&mut self, creditor: InstanceId, index: usize, address: &Address) -> distkv_fabric::Result<DebtorEnd> {
        let DebtorConfig { layers, .. } = &self.config;
        let transport = &mut *self.transports[index];
        let geometry = Geometry::of(layers, self.config.max_rows, self.config.queries);
        let inbox = Arc::new(Mailbox::new(geometry)?);
        let outbox = Arc::new(Mailbox::new(geometry)?);
        let port = LanePort { inbox, outbox, words: Arc::new(LaneWords::new(layers.len())?), gpudirect: None };
        let inbox_region = transport.register(port.inbox.memory(), Access::RemoteWrite)?;
        let outbox_region = transport.register(port.outbox.memory(), Access::LocalOnly)?;

        let report = |fallback| self.stats.paths.report(creditor, fallback);
        self.no_gpudirect.iter().cloned().for_each(report);
        let (mapping, gpudirect, device_region) = if self.config.exchanges_directly && transport.shares_memory() {
            (PeerMapping::NotStarted, None, Some(transport.register(port.words.memory(), Access::RemoteWrite)?))
        } else {
            let layout = GpuDirectLayout { geometry, incoming_kv: 0 };
            // The creditor may put its staging ring next to the rows, so this debtor's KV must be able to reach a GPU.
            let reaches_gpu = self.writes.regions[index].1.is_some() || transport.writes_between_gpu_and_host();
            let no_path = Cause::NoGpuDirect(transport.name());
            let mut has_path = || transport.reserve_gpu_path().map_err(|e| report(Fallback::new(no_path, e))).is_ok();
            let inboxes = self.config.inboxes.as_ref().filter(|_| reaches_gpu && has_path());
            let gpudirect = GpuDirect::new(transport, inboxes, layout, report);
            let region = gpudirect.as_ref().map(|gpudirect| gpudirect.region);
            (PeerMapping::Unavailable, gpudirect, region)
        };

        let max_rows = geometry.max_rows as u32;
        let queries = geometry.dtype;
        let partial_key = transport.remote_key(inbox_region)?.into();
        let hello = LaneHello {
            device_key: device_region.map(|region| transport.remote_key(region)).transpose()?.map(Into::into),
            part: self.config.part,
            top_k: self.config.sparse.as_ref().map(|sparse| sparse.top_k as u32),
            ..LaneHello::new(self.config.instance, *self.pool.shape(), layers, max_rows, queries, partial_key)
        };
        let regions: Vec<_> = [inbox_region, outbox_region].into_iter().chain(device_region).collect();
        let peer = transport.connect(address, &hello.encode());
        let peer = peer.inspect_err(|_| regions.iter().for_each(|region| drop(transport.deregister(*region))))?;
        Ok(DebtorEnd {
            creditor,
            transport: index,
            writer: SlotWriter { peer, outbox_region, gpudirect },
            port,
            is_registered_with_device: false,
            relayed: 0,
            round_trip_ns: 0,
            fastest: Default::default(),
            gather_choice: Default::default(),
            mapping,
            mapped_ring: None,
            regions,
        })
    }

    /// Maps the inboxes of creditors whose GPUs this one can signal directly. This switches a creditor to the staging
    /// ring in its GPU, so it must not happen while a layer is being written to the ring in its host memory.
    pub(super) fn map_creditor_inboxes(&mut self) {
        let inboxes = self.config.inboxes.as_ref();
        for (creditor, lane) in self.lanes.lanes_mut() {
            let link = &mut lane.link;
            let exports = &lane.exports;
            link.port.words.check_claim();
            let (mut imported, flags_key) = match (&link.mapping, &exports.device) {
                (PeerMapping::NotStarted, Some(key)) => (None, key),
                (PeerMapping::Requested(imported), Some(key)) => (imported.clone(), key),
                _ => continue,
            };
            let transport = &mut *self.transports[link.transport];
            let peer = link.writer.peer;
            let report = |fallback| self.stats.paths.report(creditor, fallback);
            let size = InboxSize { layers: link.port.words.layers(), geometry: *link.port.inbox.geometry(), ring: 0 };
            if let (PeerMapping::NotStarted, Some(inboxes)) = (&link.mapping, inboxes) {
                link.regions.extend(peer_mapping::offer(transport, &**inboxes, &link.port.words, size, report));
            }
            let size = InboxSize { ring: exports.ring_slots() * self.pool.shape().layer_bytes(), ..size };
            link.mapping = match peer_mapping::map(
                transport,
                peer,
                [&exports.queries, flags_key],
                inboxes,
                &mut imported,
                size,
                report,
            ) {
                Mapping::Mapped(inbox) if transport.send(peer, &LaneMessage::Mapped.encode()).is_ok() => {
                    if let (PeerInbox::Device(inbox), 1..) = (&inbox, size.ring) {
                        link.mapped_ring = Some(inbox.address() + size.ring_at() as u64);
                    }
                    PeerMapping::Mapped(inbox)
                }
                // If the send queue is full, the next poll tries again.
                Mapping::Mapped(_) | Mapping::Pending => PeerMapping::Requested(imported),
                Mapping::Failed => PeerMapping::Unavailable,
            };
        }
    }

    /// Brings the device's view of the lanes up to date at the start of a step.
    pub(super) fn register_lanes<D: Device>(&mut self, device: &mut D) -> device::Result<()> {
        self.closed.drain(..).for_each(|creditor| device.close_lane(creditor));
        for (creditor, lane) in self.lanes.lanes_mut().filter(|(_, lane)| lane.is_used()) {
            let direct = lane.is_direct();
            let is_peer_mapped = lane.is_peer_mapped();
            let link = &mut lane.link;
            let transport = self.transports[link.transport].name();
            let publish = |direct, device_memory| {
                self.stats.paths.set_lane(creditor, Some(LaneEntry { transport, direct, device_memory }));
            };
            if !link.is_registered_with_device {
                if let (Some(gpudirect), Some(key)) = (&mut link.writer.gpudirect, &lane.exports.device) {
                    gpudirect.connect(key.clone(), lane.exports.ring_slots() * self.pool.shape().layer_bytes());
                    link.port.gpudirect = Some(gpudirect.buffer.clone());
                    publish(false, true);
                }
                device.open_lane(creditor, link.port.clone())?;
                link.is_registered_with_device = true;
            }
            // The GPU's count has run ahead if the previous step was direct.
            link.relayed = link.port.words.sent();
            if direct {
                link.port.words.begin_direct();
            }
            if let (true, PeerMapping::Mapped(inbox)) = (is_peer_mapped, &link.mapping) {
                device.join_lane(creditor, inbox.clone())?;
                publish(direct, matches!(inbox, PeerInbox::Device(_)) && link.port.words.device_inbox().is_some());
                link.mapping = PeerMapping::InUse;
            }
        }
        Ok(())
    }
}
