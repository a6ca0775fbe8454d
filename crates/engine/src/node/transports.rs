//! Selects and opens the transports that carry a node's remote attention and KV transfers.

use std::net::{IpAddr, SocketAddr};

use distkv_cluster::control::row::MAX_ADDRESSES;
use distkv_cluster::control::seal::KEY_BYTES;
use distkv_fabric::adapters;
use distkv_fabric::ofi::Adapters;
use distkv_fabric::secure::{Secret, Security};
use distkv_fabric::select::{Kind, Options};
use distkv_fabric::{Access, Error, Memory, Result, Transport};

/// Fabric security: encryption with a secret derived from the cluster's key and ID, or none if `insecure`.
pub fn security(key: &[u8; KEY_BYTES], cluster: &[u8; 16], insecure: bool) -> Security {
    if insecure {
        return Security::Insecure;
    }
    let mut secret = blake3::Hasher::new_derive_key("distkv secret of the fabric v1");
    secret.update(key).update(cluster);
    Security::Sealed(Secret::new(*secret.finalize().as_bytes()))
}

/// Transports, the preferred one first.
pub type Transports = Vec<Box<dyn Transport>>;

/// `--fabric`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum FabricChoice {
    /// Shared memory within a host; between hosts verbs if both have it, else ofi, else TCP.
    #[default]
    Auto,
    /// RDMA only (InfiniBand, RoCE).
    Verbs,
    /// libfabric only (Slingshot, EFA, Omni-Path).
    Ofi,
    /// Shared memory only; instances on other hosts are unreachable.
    Shm,
    /// TCP only.
    Tcp,
    /// NCCL between GPUs and TCP for everything else; for networks with an NCCL plugin but no verbs or libfabric.
    Nccl,
    /// In-process only, for tests.
    Loopback,
}

impl FabricChoice {
    /// The choice that allows only this transport.
    pub fn only(kind: Kind) -> Self {
        match kind {
            Kind::Verbs => Self::Verbs,
            Kind::Ofi => Self::Ofi,
            Kind::Shm => Self::Shm,
            Kind::Tcp => Self::Tcp,
            Kind::Nccl => Self::Nccl,
            Kind::Loopback => Self::Loopback,
        }
    }

    /// Opens a new set of transports, the preferred one first; the debtor and creditor sides each need their own. Also
    /// returns those that `Auto` skipped, with the reason. With `require_rdma`, missing RDMA is an error.
    pub fn open(self, host: IpAddr, options: &Options, require_rdma: bool) -> Result<(Transports, Vec<(Kind, Error)>)> {
        self.open_at(host, None, options, require_rdma)
    }

    /// Like [`open`](Self::open), but listens on free ports of a range.
    pub fn open_at(
        self,
        host: IpAddr,
        ports: Option<Ports>,
        options: &Options,
        require_rdma: bool,
    ) -> Result<(Transports, Vec<(Kind, Error)>)> {
        let kinds: &[Kind] = match self {
            Self::Auto => &[Kind::Shm, Kind::Verbs, Kind::Ofi, Kind::Tcp],
            Self::Verbs => &[Kind::Verbs],
            Self::Ofi => &[Kind::Ofi],
            Self::Shm => &[Kind::Shm],
            Self::Tcp => &[Kind::Tcp],
            Self::Nccl => &[Kind::Nccl],
            Self::Loopback => &[Kind::Loopback],
        };
        let is_rdma = |kind: &Kind| matches!(kind, Kind::Verbs | Kind::Ofi);
        if require_rdma && !kinds.iter().any(is_rdma) {
            let because = "RDMA is required, but --fabric excludes it".to_string();
            return Err(Error::Unavailable { transport: "verbs", reason: because });
        }
        let mut transports: Transports = Vec::new();
        let mut skipped: Vec<_> = Vec::new();
        let mut has_rdma = false;
        let mut options = options.clone();
        options.rdma.allow_standby = self == Self::Auto && !require_rdma;
        for kind in kinds {
            let wanted = || options.ofi.provider.is_some() || needs_libfabric(Adapters::of_host(), has_rdma);
            if self == Self::Auto && *kind == Kind::Ofi && !wanted() {
                continue;
            }
            match bind(*kind, host, ports, &options) {
                Ok(transport) => {
                    has_rdma |= is_rdma(kind) && transport.is_up();
                    transports.push(transport);
                }
                // TCP is the fallback, so its failure is fatal.
                Err(error) if self == Self::Auto && *kind != Kind::Tcp => skipped.push((*kind, error)),
                Err(error) => return Err(error),
            }
        }
        if require_rdma && !has_rdma {
            let missing = skipped.into_iter().find(|(kind, _)| is_rdma(kind));
            return Err(missing
                .map(|(_, error)| error)
                .expect("an RDMA transport that did not open is listed in `skipped`"));
        }
        Ok((transports, skipped))
    }
}

/// Opens the preferred RDMA transport again on each further adapter for bulk transfers, as far as a ledger row has
/// room for the addresses.
pub(super) fn add_bulk_adapters(transports: &mut Transports, host: IpAddr, ports: Option<Ports>, options: &Options) {
    let rdma = |kind: Kind| Some((kind, transports.iter().position(|t| t.name() == kind.name() && t.is_up())?));
    let Some((kind, mut last)) = rdma(Kind::Verbs).or_else(|| rdma(Kind::Ofi)) else { return };
    let room = MAX_ADDRESSES.saturating_sub(transports.len());
    for adapter in adapters::for_bulk(kind, options, host).iter().skip(1).take(room) {
        match bind(kind, host, ports, &adapter.preferred(kind, options)) {
            Ok(transport) => {
                last += 1;
                transports.insert(last, transport);
            }
            Err(error) => tracing::warn!(%error, "cached KV is loaded without the adapter {}", adapter.name),
        }
    }
}

/// Whether `--fabric auto` tries libfabric, given whether a verbs port is up.
fn needs_libfabric(adapters: Adapters, has_verbs: bool) -> bool {
    adapters == Adapters::OnlyLibfabric || adapters == Adapters::Rdma && !has_verbs
}

/// An inclusive port range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports(pub u16, pub u16);

impl std::str::FromStr for Ports {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let range = text.split_once('-').and_then(|(first, last)| Some((first.parse().ok()?, last.parse().ok()?)));
        let range = range.filter(|(first, last)| 0 < *first && first <= last);
        range
            .map(|(first, last)| Self(first, last))
            .ok_or_else(|| format!("`{text}` is not a port range such as 7946-7999"))
    }
}

/// Size of the test registration with an RDMA device. It exceeds the default locked memory limit of ordinary users.
pub const PROBE_BYTES: usize = 16 << 20;

/// Binds a transport to a free port and, for verbs, checks that it can register memory. It takes the last free one of a
/// range, because the first ones are for the nodes that others must find.
pub fn bind(kind: Kind, host: IpAddr, ports: Option<Ports>, options: &Options) -> Result<Box<dyn Transport>> {
    let Ports(first, last) = ports.filter(|_| !matches!(kind, Kind::Loopback | Kind::Shm)).unwrap_or(Ports(0, 0));
    let mut bound = kind.bind(SocketAddr::new(host, last), options);
    for port in (first..last).rev() {
        if !matches!(bound, Err(Error::Os { .. })) {
            break;
        }
        bound = kind.bind(SocketAddr::new(host, port), options);
    }
    let mut transport = bound.map_err(|error| match ports {
        Some(_) => Error::Unavailable {
            transport: kind.name(),
            reason: format!("none of the ports {first} to {last} (--fabric-ports) can be used: {error}"),
        },
        None => error,
    })?;
    if kind == Kind::Verbs {
        let region = transport.register(&Memory::new(PROBE_BYTES)?, Access::RemoteWrite)?;
        transport.deregister(region)?;
    }
    Ok(transport)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secret_depends_on_key_and_cluster() {
        let sealed = |key, cluster| security(&[key; KEY_BYTES], &[cluster; 16], false);
        assert_eq!(sealed(1, 1), sealed(1, 1));
        for other in [sealed(2, 1), sealed(1, 2), Security::Sealed(Secret::new([1; 32]))] {
            assert_ne!(sealed(1, 1), other);
        }
        assert_eq!(security(&[1; KEY_BYTES], &[1; 16], true), Security::Insecure);
    }

    #[test]
    fn required_rdma_fails_if_unavailable() {
        let open = |choice: FabricChoice, required| {
            let transports = choice.open([127, 0, 0, 1].into(), &Security::Insecure.into(), required);
            transports.map(|(t, skipped)| (t.iter().map(|t| t.name()).collect::<Vec<_>>(), skipped))
        };
        let has_rdma = Kind::Verbs.bind(([127, 0, 0, 1], 0).into(), &Security::Insecure.into()).is_ok();
        assert_eq!(open(FabricChoice::Auto, true).is_ok(), has_rdma);
        assert_eq!(open(FabricChoice::Verbs, false).is_ok(), has_rdma);
        let (auto, skipped) = open(FabricChoice::Auto, false).unwrap();
        assert_eq!((auto.contains(&"verbs"), auto.last()), (has_rdma, Some(&"tcp")));
        assert_eq!(skipped.is_empty(), has_rdma, "{skipped:?}");
        let skipped = open(FabricChoice::Tcp, true).unwrap_err().to_string();
        assert!(skipped.contains("--fabric excludes it"), "{skipped}");
    }

    #[test]
    fn lanes_stay_within_the_port_range() {
        assert_eq!("7946-7999".parse(), Ok(Ports(7946, 7999)));
        assert!(["7946", "9-8", "0-9", "a-b"].iter().all(|text| text.parse::<Ports>().is_err()));
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let open = |last| {
            let ports = Some(Ports(port, last));
            FabricChoice::Tcp.open_at([127, 0, 0, 1].into(), ports, &Security::Insecure.into(), false)
        };
        let refused = open(port).err().unwrap().to_string();
        assert!(refused.contains("--fabric-ports"), "{refused}");
        let (transports, _) = open(port.saturating_add(200)).unwrap();
        let address = transports[0].address().0;
        let own: u16 = address.rsplit(':').next().unwrap().parse().unwrap();
        assert!(own > port && own <= port + 200, "{address}");
    }
}
