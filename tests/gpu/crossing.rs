//! The NCCL transport on its own: simultaneous writes in both directions, and a connection that closes during a step.

use std::sync::Arc;

use distkv_cuda::ExportableMemory;
use distkv_cuda::driver::{Context, Stream};
use distkv_fabric::nccl::{NcclTransport, library};
use distkv_fabric::secure::{Secret, Security};
use distkv_fabric::tcp::TcpConfig;
use distkv_fabric::{Access, Event, GpuRange, Notify, PeerId, RegionId, RemoteKey, Transport, Write};

use crate::cluster::until;

/// Bytes per write: far more than NCCL buffers.
const LEN: usize = 4 << 20;
/// Writes in each direction.
const COPIES: u32 = 4;

struct Side {
    transport: NcclTransport,
    region: RegionId,
    peer: Option<PeerId>,
    received: u32,
}

impl Side {
    fn new(context: &Arc<Context>) -> Result<Self, String> {
        let lib = library::Lib::get().map_err(|error| error.0)?;
        let security = Security::Sealed(Secret::new([1; 32]));
        let any = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
        let transport = NcclTransport::with_library(lib, any, TcpConfig::new(security)).map_err(|e| e.to_string())?;
        let mut side = Self { transport, region: RegionId(0), peer: None, received: 0 };
        let memory = Arc::new(ExportableMemory::new(context, LEN, "copies").map_err(|e| e.to_string())?);
        side.region = side.transport.register_gpu(&(memory as _), Access::RemoteWrite).map_err(|e| e.to_string())?;
        Ok(side)
    }

    fn key(&self) -> RemoteKey {
        self.transport.remote_key(self.region).expect("the region is registered")
    }

    fn poll(&mut self) {
        let Self { transport, peer: known, received, .. } = self;
        let polled = transport.poll(&mut |event| match event {
            Event::Connected { peer } | Event::Accepted { peer, .. } => *known = Some(peer),
            Event::Notified { .. } => *received += 1,
            Event::Message { .. } => {}
            Event::Closed { reason, .. } => panic!("the connection closed: {reason}"),
        });
        polled.expect("polling succeeds");
    }

    fn post(&mut self, remote: &RemoteKey) -> Result<(), String> {
        let peer = self.peer.expect("connected");
        for copy in 0..COPIES {
            let len = LEN as u64;
            let notify = Some(Notify(copy));
            let write = Write { local: self.region, local_offset: 0, len, remote, remote_offset: 0, notify };
            self.transport.write(peer, write).map_err(|e| e.to_string())?;
        }
        Ok(())
    }
}

fn connected(context: &Arc<Context>) -> Result<(Side, Side), String> {
    let mut a = Side::new(context)?;
    let mut b = Side::new(context)?;
    a.transport.connect(&b.transport.address(), b"").map_err(|e| e.to_string())?;
    until("a connection", || {
        a.poll();
        b.poll();
        a.peer.is_some() && b.peer.is_some()
    });
    Ok((a, b))
}

/// Both sides write at once, and neither blocks the other.
pub fn crossing(context: &Arc<Context>) -> Result<String, String> {
    let (mut a, mut b) = connected(context)?;
    let to_a = a.key();
    let to_b = b.key();
    a.post(&to_b)?;
    b.post(&to_a)?;
    until("the writes of both sides", || {
        a.poll();
        b.poll();
        (a.received, b.received) == (COPIES, COPIES)
    });
    Ok(format!("{} copies of {} MiB crossed", 2 * COPIES, LEN >> 20))
}

/// A step waits at a gate that only the transport's thread opens. That thread must get past closing a connection, and
/// past the peer closing one, with copies in flight.
#[allow(unsafe_code)]
pub fn closing(context: &Arc<Context>) -> Result<String, String> {
    let (mut a, mut b) = connected(context)?;
    let to_a = a.key();
    let to_b = b.key();
    a.post(&to_b)?;
    b.post(&to_a)?;
    until("the first writes", || {
        a.poll();
        b.poll();
        a.received > 0 || b.received > 0
    });
    let gate = ExportableMemory::new(context, 4, "a gate").map_err(|e| e.to_string())?;
    let [step, other] = [(); 2].map(|()| Stream::new(context, false).map_err(|e| e.to_string()));
    let step = step?;
    let other = other?;
    let address = gate.device_address();
    // SAFETY: `gate` outlives the work on both streams, which are synchronized below.
    let set = |value| unsafe { other.write_word(address, value) }.and_then(|()| other.synchronize());
    // SAFETY: as above.
    set(0).and_then(|()| unsafe { step.wait_for_word(address, 1) }).map_err(|e| e.to_string())?;
    b.transport.disconnect(b.peer.expect("connected"));
    let mut closed = false;
    until("the end of the connection", || {
        b.transport.poll(&mut |_| {}).expect("polling succeeds");
        a.transport.poll(&mut |event| closed |= matches!(event, Event::Closed { .. })).expect("polling succeeds");
        closed
    });
    set(1).and_then(|()| step.synchronize()).map_err(|e| e.to_string())?;
    Ok("a connection closed while a step waited".into())
}
