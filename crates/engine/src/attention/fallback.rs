//! The reasons for which remote attention takes a slower path than the hardware may offer, with their remedies. Each
//! cause is logged as one warning per process, however many lanes and retries it affects.

use std::fmt;
use std::sync::{Mutex, PoisonError};

use distkv_compute::device::DeviceError;
use distkv_fabric::Error;
use distkv_fabric::ofi::Adapters;
use distkv_fabric::select::Kind;

use super::paths::LaneEntry;

/// Why a faster path is not used. A `&str` is the name of a transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A device cgroup or a container hides the peer's GPU from this process.
    GpuNotVisible,
    /// The driver knows the peer's GPU but does not let this one access its memory.
    NoPeerAccess,
    /// The driver maps the peer's GPU memory, but writes to it do not arrive.
    LostPeerWrites,
    /// GPU memory for a lane cannot be allocated or exported.
    NoGpuInbox,
    /// The peer's host memory cannot be mapped or pinned, so the GPUs cannot signal each other.
    NoDirectExchange,
    /// The peer runs on this machine, but in another mount namespace or as another user.
    NoSharedMemory,
    /// This node has the hardware for a transport but cannot open it.
    NotStarted(&'static str),
    /// Both nodes have a transport, but it does not connect them.
    NotConnected(&'static str),
    /// GPU memory cannot be registered with a transport.
    NoGpuDirect(&'static str),
}

impl Cause {
    /// Classifies a failure to map a peer's GPU memory.
    pub fn of_import(error: &DeviceError) -> Self {
        match error {
            DeviceError::OutOfMemory(_) => Self::NoGpuInbox,
            DeviceError::HiddenPeer(_) => Self::GpuNotVisible,
            _ => Self::NoPeerAccess,
        }
    }

    /// The stable identifier in `/cluster`.
    pub fn code(self) -> &'static str {
        match self {
            Self::GpuNotVisible => "gpu_not_visible",
            Self::NoPeerAccess => "no_peer_access",
            Self::LostPeerWrites => "lost_peer_writes",
            Self::NoGpuInbox => "no_gpu_inbox",
            Self::NoDirectExchange => "no_direct_exchange",
            Self::NoSharedMemory => "no_shared_memory",
            Self::NotStarted(_) => "transport_not_started",
            Self::NotConnected(_) => "transport_not_connected",
            Self::NoGpuDirect(_) => "no_gpudirect",
        }
    }

    pub fn remedy(self) -> &'static str {
        match self {
            Self::GpuNotVisible => {
                "let every rank see all GPUs of its host: under Slurm, replace --gpus-per-task by --gpus-per-node, or \
                 add --gres-flags=allow-task-sharing to srun"
            }
            Self::NoPeerAccess => {
                "check `nvidia-smi topo -p2p w`; MIG devices and most consumer GPUs have no peer access"
            }
            Self::LostPeerWrites => {
                "turn off the IOMMU or set it to passthrough, and turn off ACS on the PCIe switches"
            }
            Self::NoGpuInbox => "leave more GPU memory free with a smaller --kv-memory",
            Self::NoDirectExchange => {
                "check the limit on open files (ulimit -n), and the free memory of the host and the GPU"
            }
            Self::NoSharedMemory => {
                "start all nodes of a host as one user in one container that has all GPUs (docker run --gpus all)"
            }
            Self::NotStarted("shm") | Self::NotConnected("shm") => {
                "set XDG_RUNTIME_DIR to a directory that only this user can access, and check ulimit -n"
            }
            Self::NotStarted(_) => {
                "run `distkv doctor`; a container needs the RDMA libraries, --device /dev/infiniband and --ulimit \
                 memlock=-1"
            }
            Self::NotConnected(_) => "`distkv doctor --cluster` shows which ports reach each other, and what to change",
            Self::NoGpuDirect(_) => "`distkv doctor` shows what GPUDirect RDMA lacks",
        }
    }

    /// Whether this cause, once seen for a creditor, still explains the state of the lane to it.
    pub fn affects(self, lane: LaneEntry) -> bool {
        match self {
            Self::GpuNotVisible | Self::NoPeerAccess | Self::LostPeerWrites | Self::NoGpuInbox => {
                lane.transport == "shm" && !lane.device_memory
            }
            Self::NoDirectExchange => lane.transport == "shm" && !lane.direct,
            Self::NoSharedMemory => lane.transport != "shm",
            Self::NotStarted(transport) | Self::NotConnected(transport) => {
                ![transport, "shm"].contains(&lane.transport)
            }
            Self::NoGpuDirect(transport) => lane.transport == transport && !lane.device_memory,
        }
    }
}

/// The cause and its consequence.
impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const NO_NVLINK: &str = "so lanes use host memory instead of NVLink or PCIe peer access";
        match self {
            Self::GpuNotVisible => write!(f, "a peer's GPU is not visible to this process, {NO_NVLINK}"),
            Self::NoPeerAccess => write!(f, "this GPU cannot access a peer's GPU, {NO_NVLINK}"),
            Self::LostPeerWrites => write!(f, "this GPU's writes to a peer's GPU are lost, {NO_NVLINK}"),
            Self::NoGpuInbox => write!(f, "cannot allocate shareable GPU memory, {NO_NVLINK}"),
            Self::NoDirectExchange => f.write_str("cannot map a peer's memory, so the CPU relays every exchange"),
            Self::NoSharedMemory => f.write_str(
                "a node on this machine runs in another container or as another user, so lanes use the network \
                 instead of shared memory and NVLink",
            ),
            Self::NotStarted(name) => {
                write!(f, "{name} is present but failed to start, so lanes use a slower transport")
            }
            Self::NotConnected(name) => write!(f, "{name} does not reach a peer, so a slower transport is used"),
            Self::NoGpuDirect(name) => write!(f, "{name} cannot use GPU memory, so lanes copy through host memory"),
        }
    }
}

/// One occurrence of a cause. Displays as the cause, its consequence, the error and the remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fallback {
    pub cause: Cause,
    /// The error of the driver or transport, or the peer concerned.
    pub detail: String,
}

impl Fallback {
    pub fn new(cause: Cause, detail: impl ToString) -> Self {
        Self { cause, detail: detail.to_string() }
    }

    /// Logs a warning the first time that this process meets the cause, and a debug line afterwards.
    pub fn log(&self) {
        static WARNED: Mutex<Vec<Cause>> = Mutex::new(Vec::new());
        let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
        if warned.contains(&self.cause) {
            tracing::debug!(cause = self.cause.code(), "{self}");
        } else {
            warned.push(self.cause);
            tracing::warn!(cause = self.cause.code(), "{self}");
        }
    }

    /// Classifies a transport that `--fabric auto` skipped. `None` if that is normal: the host has no adapter for it,
    /// or another RDMA transport serves the adapters (`has_rdma`).
    pub fn of_skipped(kind: Kind, error: &Error, adapters: Adapters, has_rdma: bool) -> Option<Self> {
        let is_expected = match adapters {
            Adapters::None => false,
            Adapters::Rdma => kind == Kind::Verbs && !has_rdma,
            Adapters::OnlyLibfabric => kind == Kind::Ofi,
        };
        let has_failed = !matches!(error, Error::Unavailable { .. });
        (is_expected || has_failed).then(|| Self::new(Cause::NotStarted(kind.name()), error))
    }
}

impl fmt::Display for Fallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}); {}", self.cause, self.detail, self.cause.remedy())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_transport_is_a_fallback_only_if_the_host_has_its_adapters() {
        let missing = Error::Unavailable { transport: "verbs", reason: "no library".into() };
        let cause =
            |kind, adapters, has_rdma| Fallback::of_skipped(kind, &missing, adapters, has_rdma).map(|f| f.cause);
        assert_eq!(cause(Kind::Verbs, Adapters::None, false), None);
        assert_eq!(cause(Kind::Verbs, Adapters::Rdma, false), Some(Cause::NotStarted("verbs")));
        assert_eq!(cause(Kind::Ofi, Adapters::Rdma, false), None, "verbs has warned already");
        assert_eq!(cause(Kind::Verbs, Adapters::Rdma, true), None, "libfabric serves the adapters");
        assert_eq!(cause(Kind::Verbs, Adapters::OnlyLibfabric, true), None);
        assert_eq!(cause(Kind::Ofi, Adapters::OnlyLibfabric, true), Some(Cause::NotStarted("ofi")));
        assert!(Fallback::of_skipped(Kind::Shm, &Error::PeerGone, Adapters::None, false).is_some());
    }
}
