//! The part of every rank: describes the machine to the coordinator and runs the checks that it orders.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use distkv_engine::attention::fallback::Fallback;
use distkv_engine::node::NodeConfig;
use distkv_engine::node::device::DeviceName;
use distkv_engine::node::transports::{self, FabricChoice};
use distkv_error::Problem;
use distkv_fabric::adapters::{self, Adapter};
use distkv_fabric::call::{Incoming, Messenger};
use distkv_fabric::ofi::Adapters;
use distkv_fabric::select::{self, Kind};
use distkv_fabric::tcp::{TcpConfig, TcpTransport};
use distkv_fabric::verbs::device::Distance;
use distkv_fabric::{Address, Error, PeerId};
use distkv_support::error_line;

use super::attention::TestModel;
use super::protocol::{
    MAX_MESSAGE_BYTES, Order, Outcome, Path, Port, RELEASE, RankInfo, Reply, Role, Signal, Skipped, encode,
};
use super::{reach, transfer};

pub struct Agent {
    config: NodeConfig,
    info: RankInfo,
    /// The adapter of each of `info.ports` that has one.
    adapters: Vec<(Path, Adapter)>,
    model: Option<TestModel>,
    timeout: Duration,
}

impl Agent {
    /// Opens every transport once and runs the test model locally. Failures become part of the rank's description.
    pub fn new(config: NodeConfig, device: DeviceName, machine: serde_json::Value, timeout: Duration) -> Self {
        let kernel = |name| std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok().map(|s| s.trim().into());
        let model = TestModel::new(&config, device, timeout);
        let info = RankInfo {
            rank: config.rank,
            host: kernel("hostname").unwrap_or_default(),
            boot_id: kernel("random/boot_id"),
            host_token: select::host_token(),
            has_gpu: device != DeviceName::Cpu,
            device_error: model.as_ref().err().map(error_line),
            machine,
            ..RankInfo::default()
        };
        let mut agent = Self { config, info, adapters: Vec::new(), model: model.ok(), timeout };
        agent.find_ports();
        agent
    }

    fn find_ports(&mut self) {
        let Self { config, info, adapters, .. } = self;
        let host = config.fabric_listen.ip();
        let options = config.fabric_options(config.security());
        let (opened, skipped) = match config.fabric.open(host, &options, config.require_rdma) {
            Ok(opened) => opened,
            Err(error) => {
                let transport = format!("{:?}", config.fabric).to_lowercase();
                return info.skipped.push(Skipped { transport, reason: error.to_string(), is_fault: true });
            }
        };
        let has_rdma = opened.iter().any(|transport| matches!(transport.name(), "verbs" | "ofi") && transport.is_up());
        let mut skip = |kind: Kind, error: Error| {
            let fallback = Fallback::of_skipped(kind, &error, Adapters::of_host(), has_rdma);
            let reason = fallback.as_ref().map_or(error.to_string(), Fallback::to_string);
            info.skipped.push(Skipped { transport: kind.name().into(), reason, is_fault: fallback.is_some() });
        };
        skipped.into_iter().for_each(|(kind, error)| skip(kind, error));
        for transport in opened {
            let Ok(kind) = transport.name().parse::<Kind>() else { continue };
            if !transport.is_up() {
                skip(kind, Error::Unavailable { transport: kind.name(), reason: "no RDMA port is up".into() });
                continue;
            }
            if kind == Kind::Verbs {
                info.standby_ports = adapters::standby_ports(&config.rdma);
            }
            let found = adapters::for_bulk(kind, &options, host);
            for adapter in 0..found.len().max(1) {
                let path = Path { transport: kind.name().into(), adapter };
                adapters.extend(found.get(adapter).map(|found| (path.clone(), found.clone())));
                info.ports.push(Port { path, description: found.get(adapter).map(describe) });
            }
        }
    }

    /// Works for the coordinator at `address` until it has finished.
    pub fn run(self, address: &Address) -> Result<()> {
        let mut link = CoordinatorLink::connect(&self.config, address, self.timeout)?;
        link.send(&Reply::Info(Box::new(self.info.clone())))?;
        loop {
            match link.next(Duration::from_millis(100))? {
                Some(Order::Start { check, role, path }) => {
                    let mut partner = Partner { link: &mut link, check, deadline: Instant::now() + self.timeout };
                    let result = self.check(role, &path, &mut partner).map_err(|error| error_line(&error));
                    link.send(&Reply::Done { check, result: result.map_err(Problem) })?;
                }
                Some(Order::Exit { error }) => return error.map_or(Ok(()), |error| Err(anyhow!(error))),
                Some(Order::Signal { .. }) | None => {}
            }
        }
    }

    fn check(&self, role: Role, path: &Path, partner: &mut Partner<'_>) -> Result<Outcome> {
        let kind: Kind = path.transport.parse().map_err(|error: String| anyhow!(error))?;
        let mut options = self.config.fabric_options(self.config.security());
        let host = self.config.fabric_listen.ip();
        let common = options.clone();
        let each_port = || -> Result<Vec<reach::Port>> {
            let open = |adapter: Adapter| {
                let transport = transports::bind(kind, host, self.config.ports, &adapter.only(kind, &common))?;
                Ok((adapter.name, transport))
            };
            adapters::all(kind, &common, host).into_iter().map(open).collect()
        };
        if let Some((_, adapter)) = self.adapters.iter().find(|(own, _)| own == path) {
            options = adapter.preferred(kind, &options);
        }
        let open = || transports::bind(kind, host, self.config.ports, &options);
        let mut node = NodeConfig {
            fabric: FabricChoice::only(kind),
            require_rdma: false,
            rdma: options.rdma.clone(),
            ofi: options.ofi.clone(),
            ..self.config.clone()
        };
        node.trust.cluster = format!("{} {:x}", self.config.trust.cluster, partner.check);
        node.fabric_listen.set_port(0);
        node.rdma.require_gpu_direct &= kind == Kind::Verbs;
        let model = || self.model.as_ref().context("this rank cannot run the test model");
        match role {
            Role::Sender => transfer::send(&mut *open()?, partner).map(Outcome::Transfer),
            Role::Echo => transfer::echo(&mut *open()?, partner).map(|()| Outcome::Served),
            Role::Dialer => reach::dial(each_port()?, partner).map(Outcome::Reach),
            Role::Listener => reach::listen(each_port()?, partner).map(|()| Outcome::Served),
            Role::Debtor { on_gpu } => model()?.borrow(node, on_gpu, partner).map(Outcome::Attention),
            Role::Creditor { on_gpu } => model()?.lend(&node, on_gpu, partner).map(|()| Outcome::Served),
        }
    }
}

fn describe(adapter: &Adapter) -> String {
    let speed = adapter.gigabits.map(|gigabits| format!("{gigabits} Gbit/s"));
    let place = (adapter.distance != Distance::Unknown).then(|| adapter.distance.to_string());
    [Some(adapter.name.clone()), speed, place].into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// The connection to the coordinator.
struct CoordinatorLink {
    messenger: Messenger,
    peer: PeerId,
    events: VecDeque<(PeerId, Incoming)>,
}

impl CoordinatorLink {
    fn connect(config: &NodeConfig, address: &Address, timeout: Duration) -> Result<Self> {
        let transport = TcpTransport::bind((config.fabric_listen.ip(), 0).into(), TcpConfig::new(config.security()))?;
        let mut messenger = Messenger::new(Box::new(transport), MAX_MESSAGE_BYTES);
        let peer = messenger.connect(address, RELEASE.as_bytes())?;
        messenger.set_patience(peer, 2 * timeout);
        Ok(Self { messenger, peer, events: VecDeque::new() })
    }

    fn send(&mut self, reply: &Reply) -> Result<()> {
        self.messenger.send(self.peer, encode(reply));
        self.events.extend(self.messenger.poll(Duration::ZERO).context("cannot reach rank 0")?);
        Ok(())
    }

    /// The next order, if one comes within `wait`.
    fn next(&mut self, wait: Duration) -> Result<Option<Order>> {
        self.events.extend(self.messenger.poll(if self.events.is_empty() { wait } else { Duration::ZERO })?);
        match self.events.pop_front().filter(|(peer, _)| *peer == self.peer).map(|(_, event)| event) {
            Some(Incoming::Message(bytes)) => {
                serde_json::from_slice(&bytes).map(Some).context("rank 0 sent an invalid message")
            }
            Some(Incoming::Closed(Error::Silent(_))) => bail!("rank 0 has stopped responding"),
            Some(Incoming::Closed(reason)) => bail!("lost rank 0: {reason}"),
            _ => Ok(None),
        }
    }
}

/// The other rank of a check, reached through the coordinator.
pub struct Partner<'a> {
    link: &'a mut CoordinatorLink,
    check: u64,
    /// The check fails if it has not ended by then.
    pub deadline: Instant,
}

impl Partner<'_> {
    pub fn send(&mut self, signal: Signal) -> Result<()> {
        self.link.send(&Reply::Signal { check: self.check, signal })
    }

    /// The next signal, if one comes within `wait`. Fails after the deadline.
    pub fn next(&mut self, wait: Duration) -> Result<Option<Signal>> {
        match self.link.next(wait)? {
            Some(Order::Signal { check, signal }) if check == self.check => Ok(Some(signal)),
            _ if Instant::now() > self.deadline => bail!("timed out waiting for the other rank"),
            _ => Ok(None),
        }
    }

    pub fn wait(&mut self) -> Result<Signal> {
        loop {
            if let Some(signal) = self.next(Duration::from_millis(100))? {
                return Ok(signal);
            }
        }
    }

    pub fn address(&mut self) -> Result<String> {
        match self.wait()? {
            Signal::Listening(address) => Ok(address),
            _ => bail!("the other rank did not start its part"),
        }
    }
}
