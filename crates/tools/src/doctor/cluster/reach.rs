//! Finds out which verbs ports of one rank reach which of another, by connecting all pairs at once.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use distkv_fabric::{Address, Event, Transport};

use super::agent::Partner;
use super::protocol::{PortPair, Signal};

/// One thread polls all ports, so it cannot sleep on any.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A port's name, and a transport that uses only this port.
pub type Port = (String, Box<dyn Transport>);

/// Accepts connections until the dialer has finished.
pub fn listen(mut ports: Vec<Port>, partner: &mut Partner<'_>) -> Result<()> {
    partner
        .send(Signal::Ports(ports.iter().map(|(name, transport)| (name.clone(), transport.address().0)).collect()))?;
    while partner.next(POLL_INTERVAL)? != Some(Signal::End) {
        ports.iter_mut().try_for_each(|(_, transport)| transport.poll(&mut |_| {}).map(drop))?;
    }
    Ok(())
}

pub fn dial(mut ports: Vec<Port>, partner: &mut Partner<'_>) -> Result<Vec<PortPair>> {
    let Signal::Ports(remote) = partner.wait()? else { bail!("the other rank did not start its part") };
    let mut pairs = Vec::new();
    let mut pending = BTreeMap::new();
    for (port, (local, transport)) in ports.iter_mut().enumerate() {
        for (name, address) in &remote {
            let peer = transport.connect(&Address(address.clone()), &[]);
            pending.extend(peer.iter().map(|peer| ((port, *peer), pairs.len())));
            pairs.push(PortPair { ports: [local.clone(), name.clone()], error: peer.err().map(|it| it.to_string()) });
        }
    }
    while !pending.is_empty() {
        for (port, (_, transport)) in ports.iter_mut().enumerate() {
            transport.poll(&mut |event| match event {
                Event::Connected { peer } => _ = pending.remove(&(port, peer)),
                Event::Closed { peer, reason } => {
                    pending.remove(&(port, peer)).into_iter().for_each(|at| pairs[at].error = Some(reason.to_string()));
                }
                _ => {}
            })?;
        }
        partner.next(POLL_INTERVAL)?;
    }
    Ok(pairs)
}
