//! The transport and the operation under test.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Result;
use clap::ValueEnum;
use distkv_command::args::options::RdmaOptions;
use distkv_fabric::Transport;
use distkv_fabric::secure::{Secret, Security};
use distkv_fabric::select::{Kind, Options};

/// A transport kind, encrypted or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subject {
    pub(super) kind: Kind,
    insecure: bool,
}

impl Subject {
    /// Opens the transport; `first` is true on the measuring side.
    pub(in crate::bench) fn bind(self, rdma: &RdmaOptions, first: bool) -> Result<Box<dyn Transport>> {
        // A fixed secret is fine: it protects only benchmark payloads.
        let secret = Secret::new(*b"the same at both sides of a test");
        let security = if self.insecure { Security::Insecure } else { Security::Sealed(secret) };
        let ofi = rdma.ofi();
        let mut rdma = rdma.config()?;
        if let [one, other] = &rdma.devices[..] {
            rdma.devices = vec![if first { one.clone() } else { other.clone() }];
        }
        Ok(self.kind.bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), &Options { security, rdma, ofi })?)
    }
}

impl std::str::FromStr for Subject {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "tcp-insecure" => Ok(Self { kind: Kind::Tcp, insecure: true }),
            name => Ok(Self { kind: name.parse()?, insecure: false }),
        }
    }
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.kind, if self.insecure { "-insecure" } else { "" })
    }
}

/// The fabric's two operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Verb {
    /// One-sided write into the peer's memory, with a notification.
    Write,
    /// Two-sided message.
    Send,
}

impl Verb {
    /// Name used in commands and reports.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Send => "send",
        }
    }
}
