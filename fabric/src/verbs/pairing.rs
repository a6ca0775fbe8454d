//! Decides which local port connects to which port of a peer. Makes no system call.
//!
//! On a rail-isolated network, port *i* of one host reaches only port *i* of the others. The ports' subnets rule most
//! pairs out, and the [handshake](super::handshake) tries the rest in the order of [`candidates`].

use std::collections::HashMap;
use std::fmt;
use std::net::Ipv6Addr;
use std::time::{Duration, Instant};

use super::device::routes::Subnet;
use crate::Address;

/// The most pairs that one handshake tries. The next handshake continues with the others.
pub const MAX_TRIALS: usize = 4;

/// How long a pair is tried last after it has failed to connect, and after it has lost a connection. The first is
/// usually a property of the network, and the second a port that flaps.
pub const AFTER_FAILED_TRIAL: Duration = Duration::from_secs(600);
pub const AFTER_LOSS: Duration = Duration::from_secs(30);

/// A port, as a transport describes it to its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OfferedPort {
    /// For example `mlx5_0:1`.
    pub name: String,
    /// True for RoCE, false for InfiniBand.
    pub ethernet: bool,
    pub gid: [u8; 16],
    /// The subnets to which the port's network interface has a route. Empty if they are unknown or do not apply.
    pub subnets: Vec<Subnet>,
}

impl OfferedPort {
    /// Returns false if the addresses show that packets from this port do not arrive at `other`.
    fn may_reach(&self, other: &Self) -> bool {
        let is_ipv4 = |port: &Self| Ipv6Addr::from(port.gid).to_ipv4_mapped().is_some();
        let has_route = self.subnets.is_empty() || self.subnets.iter().any(|subnet| subnet.contains(other.gid));
        match (self.ethernet, other.ethernet) {
            (true, true) => self.gid == other.gid || is_ipv4(self) == is_ipv4(other) && has_route,
            // The first half of an InfiniBand GID is the subnet prefix.
            (false, false) => self.gid[..8] == other.gid[..8],
            _ => false,
        }
    }
}

/// For example `mlx5_0:1 (10.1.0.7, routes to 10.1.0.0/16)`.
impl fmt::Display for OfferedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let link = if self.ethernet { "" } else { "InfiniBand, " };
        write!(f, "{} ({link}{}", self.name, Ipv6Addr::from(self.gid).to_canonical())?;
        for (index, subnet) in self.subnets.iter().enumerate() {
            write!(f, "{}{subnet}", if index == 0 { ", routes to " } else { " and " })?;
        }
        f.write_str(")")
    }
}

/// The names of a local port and of a peer's port.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Pair {
    pub local: String,
    pub remote: String,
}

/// For each pair that has failed, until when it is tried last.
pub type Failures = HashMap<Pair, Instant>;

#[derive(Debug, PartialEq, Eq)]
pub struct Candidates {
    /// Best first.
    pub pairs: Vec<Pair>,
    /// The addresses rule out all pairs. `pairs` then holds at most the two preferred ports, because ports in different
    /// subnets can still share a switch, and InfiniBand subnets a router.
    pub are_ruled_out: bool,
}

/// Orders the pairs of two lists of ports, each with its best port first.
///
/// The connecting side keeps its best port if it can, because it would have to register its whole KV pool with another
/// one. After a failure, ports of the same name come first, since that is how rails are usually cabled.
pub fn candidates(local: &[OfferedPort], remote: &[OfferedPort], failures: &Failures) -> Candidates {
    let all = || local.iter().flat_map(|a| remote.iter().map(move |b| (a, b)));
    let pair = |(a, b): (&OfferedPort, &OfferedPort)| Pair { local: a.name.clone(), remote: b.name.clone() };
    let mut pairs: Vec<_> = all().filter(|(a, b)| a.may_reach(b) && b.may_reach(a)).map(pair).collect();
    pairs.sort_by_key(|pair| (failures.get(pair).copied(), !failures.is_empty() && pair.local != pair.remote));
    let are_ruled_out = pairs.is_empty();
    if are_ruled_out {
        pairs.extend(all().find(|(a, b)| a.ethernet == b.ethernet).map(pair));
    }
    Candidates { pairs, are_ruled_out }
}

/// The pairs that have failed, by the peer's address.
#[derive(Default)]
pub struct History(HashMap<Address, Failures>);

impl History {
    pub fn record(&mut self, peer: &Address, pair: Pair, now: Instant, penalty: Duration) {
        self.0.retain(|_, failures| failures.values().any(|until| now < *until));
        self.0.entry(peer.clone()).or_default().insert(pair, now + penalty);
    }

    /// A pair has connected.
    pub fn clear(&mut self, peer: &Address, pair: &Pair) {
        self.0.get_mut(peer).into_iter().for_each(|failures| _ = failures.remove(pair));
    }

    pub fn failures(&self, peer: &Address, now: Instant) -> Failures {
        let all = self.0.get(peer).into_iter().flatten();
        all.filter(|(_, until)| now < **until).map(|(pair, until)| (pair.clone(), *until)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// Port `rail` of `host`, with the address 10.rail.0.host and a route to the subnet of `prefix` bits around it.
    fn port(host: u8, rail: u8, prefix: u8) -> OfferedPort {
        let address = Ipv4Addr::new(10, rail, 0, host);
        let subnets = Vec::from_iter(Subnet::new(address.into(), prefix));
        OfferedPort { name: rail.to_string(), ethernet: true, gid: address.to_ipv6_mapped().octets(), subnets }
    }

    fn order(local: &[OfferedPort], remote: &[OfferedPort], failures: &Failures) -> Vec<String> {
        let pairs = candidates(local, remote, failures).pairs;
        pairs.into_iter().map(|pair| pair.local + &pair.remote).collect()
    }

    fn hosts(prefix: u8) -> [[OfferedPort; 2]; 2] {
        [[port(1, 0, prefix), port(1, 1, prefix)], [port(2, 1, prefix), port(2, 0, prefix)]]
    }

    #[test]
    fn isolated_rails_pair_up_and_routed_ones_keep_their_best_ports() {
        let [a, b] = hosts(16);
        let none = Failures::new();
        assert_eq!(order(&a, &b, &none), ["00", "11"]);
        assert_eq!(order(&b, &a, &none), ["11", "00"]);
        let [routed_a, routed_b] = hosts(8);
        assert_eq!(order(&routed_a, &routed_b, &none), ["01", "00", "11", "10"]);
        assert_eq!(order(&routed_a, &b, &none), ["00", "11"], "the replies need a route too");
    }

    #[test]
    fn without_a_common_subnet_only_the_preferred_ports_are_tried() {
        let found = candidates(&[port(1, 0, 16), port(1, 1, 16)], &[port(2, 2, 16)], &Failures::new());
        assert_eq!((found.are_ruled_out, found.pairs), (true, vec![Pair { local: "0".into(), remote: "2".into() }]));
        let infiniband = OfferedPort { ethernet: false, subnets: Vec::new(), ..port(2, 0, 16) };
        assert_eq!(order(&[port(1, 0, 16)], std::slice::from_ref(&infiniband), &Failures::new()), [""; 0]);
        let other_subnet = OfferedPort { name: "1".into(), gid: [1; 16], ..infiniband.clone() };
        let both = [other_subnet, infiniband.clone()];
        assert_eq!(order(&[infiniband], &both, &Failures::new()), ["00"]);
        assert_eq!(port(7, 1, 16).to_string(), "1 (10.1.0.7, routes to 10.1.0.0/16)");
    }

    #[test]
    fn a_failed_pair_comes_last_until_it_is_forgotten() {
        let [a, b] = hosts(8);
        let peer = Address("verbs://b".into());
        let now = Instant::now();
        let mut history = History::default();
        let pair = Pair { local: "0".into(), remote: "1".into() };
        history.record(&peer, pair.clone(), now, AFTER_LOSS);
        assert_eq!(order(&a, &b, &history.failures(&peer, now)), ["00", "11", "10", "01"]);
        assert!(history.failures(&peer, now + AFTER_LOSS).is_empty());
        assert!(history.failures(&Address("verbs://c".into()), now).is_empty());
        history.clear(&peer, &pair);
        assert!(history.failures(&peer, now).is_empty());
    }
}
