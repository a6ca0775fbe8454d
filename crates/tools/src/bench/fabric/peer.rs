//! The peer side of the benchmark: a process or thread that executes the measuring side's commands.

use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::ValueEnum;
use distkv_engine::node::device::DeviceName;
use distkv_fabric::Address;
use distkv_fabric::select::Kind;

use super::baseline::Baseline;
use super::side::Side;
use super::socket::Socket;
use super::subject::{Subject, Verb};
use super::{Args, nccl, paced};

/// Handle to a peer. Dropping it kills a peer process.
pub(super) enum Peer {
    Process(Child),
    Thread(Option<JoinHandle<Result<()>>>),
}

impl Peer {
    pub fn start(subject: Subject, address: &Address, args: &Args) -> Result<Self> {
        if args.threads || subject.kind == Kind::Loopback {
            let address = address.clone();
            let args = args.clone();
            return Ok(Self::Thread(Some(std::thread::spawn(move || serve(subject, &args, address)))));
        }
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["bench", "fabric", "--peer", &address.0, "--subject", &subject.to_string()]);
        if !args.rdma.verbs_devices.is_empty() {
            command.args(["--verbs-devices", &args.rdma.verbs_devices.join(",")]);
        }
        if let Some(index) = args.rdma.verbs_gid_index {
            command.args(["--verbs-gid-index", &index.to_string()]);
        }
        if let Some(pkey) = args.rdma.verbs_pkey {
            command.args(["--verbs-pkey", &pkey.to_string()]);
        }
        if let Some(provider) = &args.rdma.ofi_provider {
            command.args(["--ofi-provider", provider]);
        }
        if !args.rdma.ofi_domains.is_empty() {
            command.args(["--ofi-domains", &args.rdma.ofi_domains.join(",")]);
        }
        if !args.device.is_empty() {
            let devices: Vec<_> = args.device.iter().map(DeviceName::to_string).collect();
            command.args(["--device", &devices.join(",")]);
        }
        // Pretend to be another host: NCCL rejects two ranks of a host on one GPU, and bypasses the network within a
        // host.
        command.env("NCCL_HOSTID", "distkv-bench-other");
        command.stdin(Stdio::null()).stdout(Stdio::null());
        Ok(Self::Process(command.spawn().context("cannot start the peer process")?))
    }

    /// Waits for the peer to exit after a `quit` command.
    pub fn join(mut self) -> Result<()> {
        match &mut self {
            Self::Process(child) => {
                let status = child.wait()?;
                ensure!(status.success(), "the peer process failed: {status}");
                Ok(())
            }
            Self::Thread(thread) => match thread.take().map(JoinHandle::join) {
                Some(Ok(result)) => result,
                _ => Err(anyhow!("the peer thread panicked")),
            },
        }
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        // `kill` and `wait` are no-ops if `join` already reaped the process.
        if let Self::Process(child) = self {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// The peer's main loop: executes commands until `quit`.
pub(super) fn serve(subject: Subject, args: &Args, address: Address) -> Result<()> {
    let mut side = Side::new(subject, args, false)?;
    side.join(&address)?;
    let mut baseline: Option<Box<dyn Baseline>> = None;
    loop {
        let command = side.recv_command(0)?;
        let words: Vec<_> = command.split_whitespace().collect();
        match words[..] {
            ["ping", verb, size, rounds] => {
                side.pong(Verb::from_str(verb, false).map_err(anyhow::Error::msg)?, size.parse()?, rounds.parse()?)?;
            }
            ["paced", verb, size, rounds, waits] => {
                let verb = Verb::from_str(verb, false).map_err(anyhow::Error::msg)?;
                paced::pong(&mut side, verb, size.parse()?, rounds.parse()?, waits.parse()?)?;
            }
            ["drain", acknowledge] => side.drain(acknowledge.parse()?)?,
            ["socket", port] => baseline = Some(Box::new(Socket::connect(port.parse()?)?)),
            ["nccl", name] => baseline = Some(Box::new(nccl::join(&mut side, name)?)),
            ["floor-ping", size, rounds] => {
                baseline
                    .as_mut()
                    .context("cannot answer a baseline ping: no baseline connection is open")?
                    .pong(size.parse()?, rounds.parse()?)?;
            }
            ["quit"] => return Ok(()),
            _ => bail!("unknown benchmark command: {command}"),
        }
    }
}
