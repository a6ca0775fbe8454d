//! The nccl transport: GPU-to-GPU writes through NCCL, whose plugins cover networks that have neither verbs nor a
//! GPU-capable libfabric provider.
//!
//! Messages and host memory travel over tcp. A write between GPUs goes through NCCL ([`transfers`]) and is announced
//! over tcp; the receiver holds back later posts until the write has arrived. NCCL's own connections are neither
//! encrypted nor authenticated, but joining a communicator requires its random unique id.

mod aborts;
pub mod instance;
pub mod library;
pub mod pair;
mod transfers;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::key::{Issuer, Key};
use crate::tcp::{TcpConfig, TcpTransport};
use crate::{
    Access, Address, Error, Event, GpuRange, MAX_SEND, Memory, PeerId, RegionId, RemoteKey, Result, Transport,
};
use crate::{Waker, Write};
use library::{Lib, Version};
use transfers::{Copy, Post, Transfers};

const SCHEME: &str = "nccl://";
/// The bit that is set in the `RegionId` of GPU memory, and clear for host memory.
const GPU: u32 = 1 << 31;
/// The polling interval while GPU copies are in flight, since their completion raises no event.
const POLL_INTERVAL: Duration = Duration::from_micros(50);

/// A transport over tcp and NCCL.
pub struct NcclTransport {
    tcp: TcpTransport,
    transfers: Transfers,
}

impl NcclTransport {
    /// Listens at `address`; port 0 picks a free port. Fails if NCCL cannot be loaded.
    pub fn bind(address: SocketAddr, config: TcpConfig) -> Result<Self> {
        let lib = Lib::get().map_err(|because| Error::Unavailable { transport: "nccl", reason: because.0 })?;
        if matches!(lib.version, Version(2, 26, _)) {
            tracing::warn!("NCCL 2.26 is known to hang in the non-blocking mode that --fabric nccl needs; use another");
        }
        Self::with_library(lib, address, config)
    }

    /// Like [`bind`](Self::bind), with a library that the caller has loaded.
    pub fn with_library(lib: &'static Lib, address: SocketAddr, config: TcpConfig) -> Result<Self> {
        Ok(Self { tcp: TcpTransport::bind(address, config)?, transfers: Transfers::new(lib) })
    }
}

/// Converts a `tcp://` address to `nccl://`.
fn to_nccl_address(address: &Address) -> Address {
    Address(address.0.replacen("tcp://", SCHEME, 1))
}

fn gpu(region: RegionId) -> Option<RegionId> {
    (region.0 & GPU != 0).then_some(RegionId(region.0 & !GPU))
}

impl Transport for NcclTransport {
    fn name(&self) -> &'static str {
        "nccl"
    }

    fn address(&self) -> Address {
        to_nccl_address(&self.tcp.address())
    }

    fn register(&mut self, memory: &Arc<Memory>, access: Access) -> Result<RegionId> {
        self.tcp.register(memory, access)
    }

    fn supports_gpu_memory(&self) -> bool {
        true
    }

    fn writes_between_gpu_and_host(&self) -> bool {
        false
    }

    fn reserve_gpu_path(&mut self) -> Result<()> {
        self.transfers.reserve_for_next_connection()
    }

    fn check_gpu_path(&self, peer: PeerId) -> Result<()> {
        self.transfers.check_streams(peer)
    }

    fn register_gpu(&mut self, memory: &Arc<dyn GpuRange>, access: Access) -> Result<RegionId> {
        self.transfers.use_gpu(&**memory)?;
        Ok(RegionId(self.transfers.regions.register_gpu(memory, access)?.0 | GPU))
    }

    fn deregister(&mut self, region: RegionId) -> Result<()> {
        match gpu(region) {
            Some(region) => self.transfers.regions.deregister(region),
            None => self.tcp.deregister(region),
        }
    }

    fn remote_key(&self, region: RegionId) -> Result<RemoteKey> {
        match gpu(region) {
            Some(region) => self.transfers.regions.key(region, Issuer::Nccl),
            None => self.tcp.remote_key(region),
        }
    }

    fn connect(&mut self, address: &Address, hello: &[u8]) -> Result<PeerId> {
        let Some(host) = address.0.strip_prefix(SCHEME) else {
            return Err(Error::BadAddress(address.clone(), "expected nccl://host:port"));
        };
        let peer = self.tcp.connect(&Address(format!("tcp://{host}")), hello)?;
        let greeted = self.transfers.greet(peer).and_then(|greeting| self.tcp.send(peer, &greeting));
        greeted.inspect_err(|_| self.disconnect(peer))?;
        Ok(peer)
    }

    fn disconnect(&mut self, peer: PeerId) {
        self.tcp.disconnect(peer);
        self.transfers.forget(peer);
    }

    fn send(&mut self, peer: PeerId, payload: &[u8]) -> Result<()> {
        if payload.len() > MAX_SEND {
            return Err(Error::TooLong(payload.len()));
        }
        if let Some(notice) = self.transfers.no_gpu_notice(peer) {
            self.tcp.send(peer, &notice)?;
        }
        match self.transfers.has_backlog(peer) {
            true => self.transfers.post(peer, Post::Message(payload.to_vec())),
            false => self.tcp.send(peer, payload),
        }
    }

    fn write(&mut self, peer: PeerId, write: Write<'_>) -> Result<()> {
        let Write { local, local_offset, len, remote, remote_offset, notify } = write;
        let Some(region) = gpu(local) else {
            if !self.transfers.has_backlog(peer) {
                return self.tcp.write(peer, write);
            }
            let remote = remote.clone();
            return self.transfers.post(peer, Post::Write { local, local_offset, len, remote, remote_offset, notify });
        };
        let key = Key::decode(&remote.0, Issuer::Nccl)?;
        key.check(remote_offset, len)?;
        let from = self.transfers.regions.gpu_source(region, local_offset, len)?.clone();
        let region = key.region;
        let token = key.token;
        let offset = remote_offset;
        self.transfers
            .post(peer, Post::Copy(Copy { from, from_offset: local_offset, len, region, token, offset, notify }))?;
        self.transfers.start_sends(&mut self.tcp);
        Ok(())
    }

    fn pending(&self, peer: PeerId) -> usize {
        self.tcp.pending(peer) + self.transfers.pending(peer)
    }

    fn poll(&mut self, sink: &mut dyn FnMut(Event<'_>)) -> Result<usize> {
        let mut events = 0;
        let mut sink = |event: Event<'_>| {
            events += 1;
            sink(event);
        };
        let Self { tcp, transfers } = self;
        let with_nccl_address = |reason| match reason {
            Error::Unreachable(address, why) => Error::Unreachable(to_nccl_address(&address), why),
            reason => reason,
        };
        tcp.poll(&mut |event| {
            let event = match event {
                Event::Closed { peer, reason } => Event::Closed { peer, reason: with_nccl_address(reason) },
                event => event,
            };
            transfers.handle_event(event, &mut sink);
        })?;
        transfers.advance(tcp, &mut sink)?;
        Ok(events)
    }

    fn wait(&mut self, timeout: Duration) -> Result<()> {
        self.tcp.wait(if self.transfers.is_busy() { timeout.min(POLL_INTERVAL) } else { timeout })
    }

    fn waker(&self) -> Waker {
        self.tcp.waker()
    }
}
