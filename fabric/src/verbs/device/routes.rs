//! The subnets that each network interface has a route to, read from the kernel with rtnetlink(7).
//!
//! A RoCE port sends only through its own interface. Hosts with several rails usually keep those routes in tables of
//! their own, which `/proc/net/route` does not show.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

/// The most subnets that describe one interface. One with more counts as having unknown routes.
pub const MAX_SUBNETS: usize = 16;

/// The sizes of `nlmsghdr`, `rtmsg` and `rtnexthop`.
const HEADER: usize = 16;
const ROUTE: usize = 12;
const NEXT_HOP: usize = 8;

/// A range of addresses. IPv4 addresses are mapped into IPv6, as in a GID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subnet {
    /// At most 128.
    bits: u8,
    first: u128,
}

impl Subnet {
    /// The addresses that share their first `bits` with `address`. `None` if the address has fewer bits.
    pub fn new(address: IpAddr, bits: u8) -> Option<Self> {
        let (address, bits) = match address {
            IpAddr::V4(address) => (address.to_ipv6_mapped(), bits.checked_add(96)?),
            IpAddr::V6(address) => (address, bits),
        };
        (bits <= 128).then(|| Self { bits, first: u128::from(address) & mask(bits) })
    }

    pub fn contains(self, gid: [u8; 16]) -> bool {
        u128::from_be_bytes(gid) & mask(self.bits) == self.first
    }

    /// The first address as in a GID, and the length of its prefix.
    pub fn parts(self) -> ([u8; 16], u8) {
        (self.first.to_be_bytes(), self.bits)
    }

    fn is_ipv4(self) -> bool {
        self.bits >= 96 && Ipv6Addr::from(self.first).to_ipv4_mapped().is_some()
    }
}

fn mask(bits: u8) -> u128 {
    u128::MAX.checked_shl(128 - u32::from(bits)).unwrap_or(0)
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", Ipv6Addr::from(self.first).to_canonical(), self.bits - if self.is_ipv4() { 96 } else { 0 })
    }
}

/// The unicast routes of all tables, by the index of their interface.
#[derive(Debug, Default)]
pub struct Routes(BTreeMap<u32, Vec<Subnet>>);

impl Routes {
    pub fn read() -> std::io::Result<Self> {
        let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
        let mut request = [0; HEADER + ROUTE];
        request[..4].copy_from_slice(&((HEADER + ROUTE) as u32).to_ne_bytes());
        request[4..6].copy_from_slice(&libc::RTM_GETROUTE.to_ne_bytes());
        request[6..8].copy_from_slice(&((libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16).to_ne_bytes());
        rustix::net::send(&socket, &request, SendFlags::empty())?;
        let mut routes = Self::default();
        let mut buffer = vec![0; 64 << 10];
        loop {
            // The kernel produces each part of the dump during the previous call, so this does not block.
            let (len, _) = rustix::net::recv(&socket, &mut buffer[..], RecvFlags::DONTWAIT)?;
            for message in records(&buffer[..len], |header| Some(u32::from_ne_bytes(*header.first_chunk()?) as usize)) {
                match u16_at(message, 4).map(i32::from) {
                    Some(libc::NLMSG_DONE) => return Ok(routes),
                    Some(libc::NLMSG_ERROR) | None => return Err(std::io::Error::other("the kernel lists no routes")),
                    Some(_) => _ = message.get(HEADER..).and_then(|route| routes.add(route)),
                }
            }
        }
    }

    /// Adds an `rtmsg` with its attributes. Returns `None` if it is not a unicast route.
    fn add(&mut self, route: &[u8]) -> Option<()> {
        let (&[family, bits, _, _, _, _, _, libc::RTN_UNICAST, ..], attributes) = route.split_first_chunk::<ROUTE>()?
        else {
            return None;
        };
        let mut destination: IpAddr = match i32::from(family) {
            libc::AF_INET => Ipv4Addr::UNSPECIFIED.into(),
            libc::AF_INET6 => Ipv6Addr::UNSPECIFIED.into(),
            _ => return None,
        };
        let mut interfaces = Vec::new();
        let length = |record: &[u8]| u16_at(record, 0).map(usize::from);
        let index = |bytes: &[u8]| bytes.try_into().ok().map(u32::from_ne_bytes);
        for attribute in records(attributes, length) {
            let value = attribute.get(4..)?;
            match u16_at(attribute, 2)? {
                libc::RTA_DST if destination.is_ipv4() => destination = <[u8; 4]>::try_from(value).ok()?.into(),
                libc::RTA_DST => destination = <[u8; 16]>::try_from(value).ok()?.into(),
                libc::RTA_OIF => interfaces.extend(index(value)),
                libc::RTA_MULTIPATH => {
                    interfaces.extend(records(value, length).filter_map(|hop| index(hop.get(4..NEXT_HOP)?)));
                }
                _ => {}
            }
        }
        let subnet = Subnet::new(destination, bits)?;
        interfaces.into_iter().for_each(|interface| self.0.entry(interface).or_default().push(subnet));
        Some(())
    }

    /// The fewest subnets that cover the routes of `interface` in the address family of `gid`.
    pub fn subnets(&self, interface: u32, gid: [u8; 16]) -> Vec<Subnet> {
        let is_ipv4 = Ipv6Addr::from(gid).to_ipv4_mapped().is_some();
        let mut all: Vec<_> =
            self.0.get(&interface).into_iter().flatten().filter(|it| it.is_ipv4() == is_ipv4).collect();
        all.sort();
        let mut widest: Vec<Subnet> = Vec::new();
        for subnet in all {
            if !widest.iter().any(|wider| wider.contains(subnet.parts().0)) {
                widest.push(*subnet);
            }
            if widest.len() > MAX_SUBNETS {
                return Vec::new();
            }
        }
        widest
    }
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Splits `bytes` into records that begin with their own `length` and are padded to four bytes.
fn records(mut bytes: &[u8], length: impl Fn(&[u8]) -> Option<usize>) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let record = bytes.get(..length(bytes).filter(|length| *length >= 4)?)?;
        bytes = bytes.get(record.len().next_multiple_of(4)..).unwrap_or_default();
        Some(record)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(kind: u8, bits: u8, attributes: &[(u16, &[u8])]) -> Vec<u8> {
        let mut route = vec![libc::AF_INET as u8, bits, 0, 0, 100, 0, 0, kind, 0, 0, 0, 0];
        for (kind, value) in attributes {
            route.extend([&(4 + value.len() as u16).to_ne_bytes(), &kind.to_ne_bytes(), *value].concat());
        }
        route
    }

    #[test]
    fn an_interface_has_the_widest_subnets_of_its_unicast_routes() {
        let hop = |interface: u32| [&8u16.to_ne_bytes()[..], &[0, 0], &interface.to_ne_bytes()].concat();
        let third = (libc::RTA_OIF, &3u32.to_ne_bytes()[..]);
        let hops = [hop(3), hop(4)].concat();
        let mut routes = Routes::default();
        for route in [
            route(libc::RTN_UNICAST, 31, &[(libc::RTA_DST, &[10, 1, 0, 6]), third]),
            route(libc::RTN_UNICAST, 16, &[(libc::RTA_DST, &[10, 1, 0, 0]), third]),
            route(libc::RTN_UNICAST, 24, &[(libc::RTA_DST, &[10, 9, 9, 0]), (libc::RTA_MULTIPATH, &hops)]),
            route(libc::RTN_LOCAL, 32, &[(libc::RTA_DST, &[10, 2, 0, 7]), third]),
            route(libc::RTN_UNICAST, 0, &[(libc::RTA_OIF, &5u32.to_ne_bytes())]),
        ] {
            routes.add(&route);
        }
        let gid = Ipv4Addr::new(10, 1, 0, 7).to_ipv6_mapped().octets();
        let subnets = |interface| Vec::from_iter(routes.subnets(interface, gid).iter().map(Subnet::to_string));
        assert_eq!(subnets(3), ["10.1.0.0/16", "10.9.9.0/24"]);
        assert_eq!(subnets(4), ["10.9.9.0/24"]);
        assert_eq!(subnets(5), ["0.0.0.0/0"]);
        assert!(subnets(6).is_empty() && routes.subnets(3, [0xfd; 16]).is_empty());
    }

    #[test]
    fn the_kernels_routes_include_those_of_the_main_table() {
        let routes = Routes::read().unwrap();
        let main = std::fs::read_to_string("/proc/net/route").unwrap();
        for fields in main.lines().skip(1).map(|line| Vec::from_iter(line.split('\t'))).filter(|it| it[0] != "*") {
            let address = Ipv4Addr::from(u32::from_str_radix(fields[1], 16).unwrap().to_ne_bytes());
            let gid = address.to_ipv6_mapped().octets();
            assert!(routes.0.values().flatten().any(|subnet| subnet.parts().0 == gid), "{address} in {routes:?}");
        }
    }
}
