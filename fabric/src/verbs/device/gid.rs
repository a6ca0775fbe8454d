//! GIDs (a port's network addresses) and the selection of the one to use.

use std::fmt;
use std::net::Ipv6Addr;

use crate::verbs::sys::{self, ibv_gid};

use super::LinkLayer;
use crate::Unusable;

/// The GID type, which determines the packet format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GidKind {
    InfiniBand,
    /// RoCE version 1: Ethernet frames, not routable.
    RoceV1,
    /// RoCE version 2: UDP over IPv4 or IPv6.
    RoceV2,
}

impl GidKind {
    /// Converts an `ibv_gid_type` value; `None` if it is unknown.
    pub(super) fn from_raw(number: u32) -> Option<Self> {
        match number {
            sys::IBV_GID_TYPE_IB => Some(Self::InfiniBand),
            sys::IBV_GID_TYPE_ROCE_V1 => Some(Self::RoceV1),
            sys::IBV_GID_TYPE_ROCE_V2 => Some(Self::RoceV2),
            _ => None,
        }
    }

    /// Parses a sysfs `gid_attrs/types` entry, which uses one name for InfiniBand and RoCE v1.
    pub(super) fn from_sysfs(text: &str, link: LinkLayer) -> Option<Self> {
        match (text.trim(), link) {
            ("RoCE v2", _) => Some(Self::RoceV2),
            ("IB/RoCE v1", LinkLayer::InfiniBand) => Some(Self::InfiniBand),
            ("IB/RoCE v1", _) => Some(Self::RoceV1),
            _ => None,
        }
    }
}

impl fmt::Display for GidKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::InfiniBand => "InfiniBand",
            Self::RoceV1 => "RoCE v1",
            Self::RoceV2 => "RoCE v2",
        })
    }
}

/// A non-empty entry of a port's GID table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gid {
    /// The index in the GID table.
    pub index: u8,
    pub raw: ibv_gid,
    pub kind: GidKind,
    /// The index of the network interface that has this address; 0 if there is none.
    pub interface: u32,
}

impl Gid {
    /// The address's preference rank: 0 for IPv4, 1 for global or unique local IPv6, 2 for link-local or loopback.
    fn rank(&self) -> u8 {
        let address = Ipv6Addr::from(self.raw.raw);
        match address.to_ipv4_mapped() {
            Some(v4) if v4.is_link_local() || v4.is_loopback() => 2,
            Some(_) => 0,
            None if address.is_unicast_link_local() || address.is_loopback() => 2,
            None => 1,
        }
    }

    pub fn is_link_local(&self) -> bool {
        self.rank() == 2
    }

    /// A description such as `RoCE v2, IPv4`.
    pub fn describe(&self) -> String {
        match (self.kind, self.rank()) {
            (GidKind::InfiniBand, _) => self.kind.to_string(),
            (kind, 0) => format!("{kind}, IPv4"),
            (kind, 1) => format!("{kind}, IPv6"),
            (kind, _) => format!("{kind}, link-local"),
        }
    }
}

/// Formats as an IP address, such as `10.1.2.3` or `fe80::1`.
impl fmt::Display for Gid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = Ipv6Addr::from(self.raw.raw);
        match address.to_ipv4_mapped() {
            Some(v4) => v4.fmt(f),
            None => address.fmt(f),
        }
    }
}

/// Selects a port's GID: index `wanted` if given, otherwise index 0 on InfiniBand. On Ethernet it prefers RoCE v2 over
/// v1, then IPv4 over global IPv6 over link-local, then the lowest index.
pub fn select(link: LinkLayer, gids: &[Gid], wanted: Option<u8>) -> Result<Gid, Unusable> {
    if let Some(index) = wanted {
        return gids
            .iter()
            .find(|gid| gid.index == index)
            .copied()
            .ok_or_else(|| {
                let used: Vec<String> = gids.iter().map(|gid| format!("{} ({gid}, {})", gid.index, gid.kind)).collect();
                match used.is_empty() {
                    true => format!("GID index {index} is empty; the port has no GIDs"),
                    false => format!("GID index {index} is empty; in use: {}", used.join(", ")),
                }
            })
            .map_err(Unusable);
    }
    match link {
        LinkLayer::InfiniBand => {
            let first = gids.iter().find(|gid| gid.index == 0).copied();
            first.ok_or_else(|| Unusable("GID 0 is empty: is a subnet manager running?".to_string()))
        }
        LinkLayer::Ethernet => {
            let best = gids.iter().min_by_key(|gid| (gid.kind != GidKind::RoceV2, gid.rank(), gid.index)).copied();
            best.ok_or_else(|| Unusable("no GID: give the network interface an IP address and bring it up".to_string()))
        }
        LinkLayer::Unknown(number) => {
            Err(Unusable(format!("unknown link layer {number}: set a GID index to use this port")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gid(index: u8, address: &str, kind: GidKind) -> Gid {
        let address: std::net::IpAddr = address.parse().expect("a valid IP address");
        let raw = match address {
            std::net::IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
            std::net::IpAddr::V6(v6) => v6.octets(),
        };
        Gid { index, raw: ibv_gid { raw }, kind, interface: 0 }
    }

    /// The GID table of an mlx5 port with IPv6 and IPv4 addresses.
    fn table() -> Vec<Gid> {
        use GidKind::{RoceV1, RoceV2};
        vec![
            gid(0, "fe80::ba59:9fff:fe12:3456", RoceV1),
            gid(1, "fe80::ba59:9fff:fe12:3456", RoceV2),
            gid(2, "2001:db8::5", RoceV1),
            gid(3, "2001:db8::5", RoceV2),
            gid(4, "10.1.2.3", RoceV1),
            gid(5, "10.1.2.3", RoceV2),
            gid(6, "10.1.2.4", RoceV2),
        ]
    }

    #[test]
    fn ethernet_prefers_version_2_then_ipv4_then_global_then_low() {
        let mut gids = table();
        for (index, description) in [
            (5, "RoCE v2, IPv4"),
            (6, "RoCE v2, IPv4"),
            (3, "RoCE v2, IPv6"),
            (1, "RoCE v2, link-local"),
            (4, "RoCE v1, IPv4"),
            (2, "RoCE v1, IPv6"),
            (0, "RoCE v1, link-local"),
        ] {
            let chosen = select(LinkLayer::Ethernet, &gids, None).expect("a GID is selected");
            assert_eq!((chosen.index, chosen.describe().as_str()), (index, description));
            gids.retain(|gid| gid.index != index);
        }
        assert!(select(LinkLayer::Ethernet, &gids, None).unwrap_err().to_string().starts_with("no GID"));
    }

    #[test]
    fn link_local_ipv4_ranks_below_global_ipv6() {
        let gids = [gid(0, "169.254.7.7", GidKind::RoceV2), gid(1, "2001:db8::5", GidKind::RoceV2)];
        assert_eq!(select(LinkLayer::Ethernet, &gids, None).map(|gid| gid.index), Ok(1));
    }

    #[test]
    fn infiniband_uses_gid_0() {
        let gids = [gid(0, "fe80::1", GidKind::InfiniBand), gid(1, "2001:db8::5", GidKind::InfiniBand)];
        assert_eq!(select(LinkLayer::InfiniBand, &gids, None).map(|gid| gid.index), Ok(0));
        assert!(select(LinkLayer::InfiniBand, &gids[1..], None).unwrap_err().to_string().contains("subnet manager"));
    }

    #[test]
    fn explicit_index_is_used_or_rejected_with_alternatives() {
        assert_eq!(select(LinkLayer::Ethernet, &table(), Some(2)).map(|gid| gid.index), Ok(2));
        let refused = select(LinkLayer::Ethernet, &table()[5..], Some(9)).unwrap_err();
        assert_eq!(refused, "GID index 9 is empty; in use: 5 (10.1.2.3, RoCE v2), 6 (10.1.2.4, RoCE v2)".into());
        assert_eq!(select(LinkLayer::Unknown(7), &table(), Some(5)).map(|gid| gid.index), Ok(5));
        assert!(select(LinkLayer::Unknown(7), &table(), None).is_err());
    }

    #[test]
    fn sysfs_gid_type_depends_on_the_link_layer() {
        assert_eq!(GidKind::from_sysfs("RoCE v2\n", LinkLayer::Ethernet), Some(GidKind::RoceV2));
        assert_eq!(GidKind::from_sysfs("IB/RoCE v1\n", LinkLayer::Ethernet), Some(GidKind::RoceV1));
        assert_eq!(GidKind::from_sysfs("IB/RoCE v1\n", LinkLayer::InfiniBand), Some(GidKind::InfiniBand));
        assert_eq!(GidKind::from_sysfs("RoCE v3\n", LinkLayer::Ethernet), None);
    }
}
