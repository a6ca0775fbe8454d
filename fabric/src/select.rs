//! Selects and creates transports by name or address.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::str::FromStr;

use crate::loopback::LoopbackTransport;
use crate::nccl::NcclTransport;
use crate::ofi::{self, OfiTransport};
use crate::secure::Security;
use crate::shm::ShmTransport;
use crate::tcp::{TcpConfig, TcpTransport};
use crate::verbs::device::VerbsConfig;
use crate::verbs::{self, VerbsTransport};
use crate::{Address, Error, Result, Transport};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// Peers in one process.
    Loopback,
    /// Processes of one user on one host.
    Shm,
    /// Hosts on an RDMA network.
    Verbs,
    /// Hosts on a network that libfabric supports.
    Ofi,
    /// Any two hosts.
    Tcp,
    /// Hosts whose GPUs are connected through NCCL.
    Nccl,
}

/// Options for creating transports.
#[derive(Clone, Debug)]
pub struct Options {
    /// Applies to tcp, nccl and the control channels of verbs and ofi. loopback and shm are reachable only by the same
    /// user.
    pub security: Security,
    /// The RDMA devices to use, and their settings.
    pub rdma: VerbsConfig,
    /// The libfabric provider and domains. The topology hint and local rank in `rdma` select among the interfaces.
    pub ofi: ofi::Selection,
}

impl From<Security> for Options {
    fn from(security: Security) -> Self {
        Self { security, rdma: VerbsConfig::default(), ofi: ofi::Selection::default() }
    }
}

impl Options {
    pub fn ofi_config(&self) -> ofi::Config {
        let near = self.rdma.near.clone();
        let local_rank = self.rdma.local_rank;
        ofi::Config { selection: self.ofi.clone(), near, local_rank, ..Default::default() }
    }
}

impl Kind {
    pub const ALL: [Self; 6] = [Self::Loopback, Self::Shm, Self::Verbs, Self::Ofi, Self::Tcp, Self::Nccl];

    /// The transport's name, which is also the scheme of its addresses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Loopback => "loopback",
            Self::Shm => "shm",
            Self::Verbs => "verbs",
            Self::Ofi => "ofi",
            Self::Tcp => "tcp",
            Self::Nccl => "nccl",
        }
    }

    /// The transport that an address's scheme names.
    pub fn of(address: &Address) -> Result<Self> {
        let scheme = address.0.split_once("://").map(|(scheme, _)| scheme);
        let kind = Self::ALL.into_iter().find(|kind| Some(kind.name()) == scheme);
        kind.ok_or_else(|| {
            Error::BadAddress(
                address.clone(),
                "expected the scheme loopback://, shm://, verbs://, ofi://, tcp:// or nccl://",
            )
        })
    }

    /// Creates a transport of this kind. loopback and shm ignore `listen` and pick their own address.
    pub fn bind(self, listen: SocketAddr, options: &Options) -> Result<Box<dyn Transport>> {
        Ok(match self {
            Self::Loopback => Box::new(LoopbackTransport::bind()),
            Self::Shm => Box::new(ShmTransport::bind(Default::default())?),
            Self::Verbs => {
                let config = verbs::Config { ports: options.rdma.clone(), ..Default::default() };
                Box::new(VerbsTransport::bind(listen, options.security.secret(), config)?)
            }
            Self::Ofi => {
                if options.rdma.require_gpu_direct {
                    let because = "GPUDirect is required, but ofi copies GPU data through host memory".into();
                    return Err(Error::Unavailable { transport: "ofi", reason: because });
                }
                Box::new(OfiTransport::bind(listen, options.security.secret(), options.ofi_config())?)
            }
            Self::Tcp => Box::new(TcpTransport::bind(listen, TcpConfig::new(options.security.clone()))?),
            Self::Nccl => Box::new(NcclTransport::bind(listen, TcpConfig::new(options.security.clone()))?),
        })
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(name: &str) -> std::result::Result<Self, String> {
        let kind = Self::ALL.into_iter().find(|kind| kind.name() == name);
        kind.ok_or_else(|| format!("unknown transport {name}; expected loopback, shm, verbs, ofi, tcp or nccl"))
    }
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// A string that is equal in two processes exactly if shm can connect them: same kernel boot, mount namespace and user.
/// Returns `None` if `/proc` does not provide these; use tcp then.
pub fn host_token() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let files = std::fs::metadata("/proc/self/ns/mnt").ok()?;
    let user = rustix::process::geteuid().as_raw();
    Some(format!("{}-{:x}-{:x}-{user}", boot.trim(), files.dev(), files.ino()))
}

/// The best transport between two processes, given their [`host_token`]s.
pub fn best(local: Option<&str>, remote: Option<&str>) -> Kind {
    if local.is_some() && local == remote { Kind::Shm } else { Kind::Tcp }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_round_trips_through_name_and_address() {
        for kind in Kind::ALL {
            assert_eq!(kind.name().parse(), Ok(kind));
            match kind.bind(([127, 0, 0, 1], 0).into(), &Security::Insecure.into()) {
                Ok(transport) => {
                    assert_eq!((transport.name(), Kind::of(&transport.address())), (kind.name(), Ok(kind)));
                }
                // This machine lacks the library or the network.
                Err(e) => assert!(matches!(e, Error::Unavailable { transport: "verbs" | "ofi" | "nccl", .. }), "{e}"),
            }
        }
        assert!(Kind::of(&Address("localhost:80".into())).is_err());
    }

    #[test]
    fn ofi_is_unavailable_when_gpudirect_is_required() {
        let mut options = Options::from(Security::Insecure);
        options.ofi.provider = Some("tcp".into());
        assert!(Kind::Ofi.bind(([127, 0, 0, 1], 0).into(), &options).is_ok());
        options.rdma.require_gpu_direct = true;
        let refused = Kind::Ofi
            .bind(([127, 0, 0, 1], 0).into(), &options)
            .err()
            .expect("ofi must fail when GPUDirect is required");
        assert!(refused.to_string().contains("through host memory"), "{refused}");
    }

    #[test]
    fn shm_is_for_the_same_host_only() {
        let here = host_token();
        assert_eq!(here, host_token());
        assert_eq!(best(Some("a"), Some("a")), Kind::Shm);
        assert_eq!(best(Some("a"), Some("b")), Kind::Tcp);
        assert_eq!(best(None, None), Kind::Tcp, "two unknown hosts are not the same host");
    }
}
