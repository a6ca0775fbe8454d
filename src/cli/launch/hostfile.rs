//! Parses hostfiles and assigns ranks to hosts.

use anyhow::{anyhow, bail, ensure};

/// A host and its number of ranks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// Host name passed to the remote shell (`--agent`); empty means this host, without a remote shell.
    pub name: String,
    pub slots: u32,
}

/// Parses a hostfile with one line per host, in OpenMPI (`node1 slots=2`) or MPICH (`node1:2`) syntax.
pub fn read(text: &str) -> anyhow::Result<Vec<Host>> {
    let mut hosts: Vec<Host> = Vec::new();
    for line in text.lines() {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let Some(first) = words.next() else { continue };
        let (name, slots) = match first.split_once(':') {
            Some((name, slots)) => (name, Some(slots)),
            None => (first, words.find_map(|word| word.strip_prefix("slots="))),
        };
        let slots = slots.unwrap_or("1").parse().map_err(|_| anyhow!("`{line}` is not HOST slots=N or HOST:N"))?;
        match hosts.iter_mut().find(|host| host.name == name) {
            Some(host) => host.slots += slots,
            None => hosts.push(Host { name: name.to_string(), slots }),
        }
    }
    Ok(hosts)
}

/// Assigns `ranks` to the hosts in order and drops the unused hosts.
pub fn fill(hosts: Vec<Host>, ranks: Option<u32>) -> anyhow::Result<Vec<Host>> {
    let slots = hosts.iter().map(|host| host.slots).sum();
    let mut left = ranks.unwrap_or(slots);
    ensure!(left > 0, "there are no ranks to start; pass -n or a hostfile with slots");
    if left > slots {
        bail!("cannot start {left} ranks: the hostfile has only {slots} slots");
    }
    let mut filled = Vec::new();
    for host in hosts {
        let slots = host.slots.min(left);
        left -= slots;
        if slots > 0 {
            filled.push(Host { slots, ..host });
        }
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_syntaxes_parse_and_hosts_fill_in_order() {
        let host = |name: &str, slots| Host { name: name.into(), slots };
        let hosts = read("# rack 1\nnode1 slots=2 max_slots=4\nnode2:3 # new\n\nnode3\nnode3\n").unwrap();
        assert_eq!(hosts, [host("node1", 2), host("node2", 3), host("node3", 2)]);
        assert_eq!(fill(hosts.clone(), None).unwrap(), hosts);
        assert_eq!(fill(hosts.clone(), Some(4)).unwrap(), [host("node1", 2), host("node2", 2)]);
        assert!(fill(hosts, Some(8)).is_err_and(|error| error.to_string().contains("7 slots")));
        assert!(fill(Vec::new(), None).is_err());
        assert!(read("node1:many").is_err_and(|error| error.to_string().contains("node1:many")));
    }
}
