//! One side of the benchmark: a transport, its buffers and its connections.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use distkv_cuda::ExportableMemory;
use distkv_cuda::driver;
use distkv_engine::node::device::DeviceName;
use distkv_fabric::{
    Access, Address, Error, Event, GpuRange, Memory, Notify, PeerId, RegionId, RemoteKey, Transport, Write,
};
use hdrhistogram::Histogram;

use super::backoff::Backoff;
use super::subject::{Subject, Verb};
use super::{Args, Lap, REGION, SLOTS, slots};

/// First byte of a payload message; any other message is a command or a reply.
const DATA: u8 = 0;
/// First byte of a message that carries a remote key.
const KEY: u8 = b'k';

/// A connection to another benchmark process or thread.
pub(super) struct BenchLink {
    peer: PeerId,
    /// Key of the peer's receive buffer.
    remote: RemoteKey,
    commands: VecDeque<Vec<u8>>,
    /// Payload writes and messages received so far; `awaited` counts those already consumed.
    pub arrived: u64,
    awaited: u64,
}

pub(super) struct Side {
    transport: Box<dyn Transport>,
    pub links: Vec<BenchLink>,
    /// Source buffer of outgoing writes.
    local: RegionId,
    /// Target buffer of incoming writes.
    receive_buffer: RegionId,
    /// Source buffer of outgoing messages.
    payload: Vec<u8>,
    closed: Option<Error>,
    _memory: [Arc<Memory>; 2],
    /// Source and target buffers in GPU memory, used instead of host memory with `--device`.
    gpu: Option<[Arc<dyn GpuRange>; 2]>,
}

/// Fills `bytes` with pseudorandom data.
fn fill(bytes: &mut [u8]) {
    let mut state = 1u32;
    for byte in bytes {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        *byte = (state >> 24) as u8;
    }
}

/// Allocates the source and target buffers on a GPU.
fn gpu_memory(ordinal: usize) -> Result<[Arc<dyn GpuRange>; 2]> {
    let context = driver::Context::open(ordinal)?;
    let memory = || ExportableMemory::new(&context, REGION, "writes");
    Ok([Arc::new(memory()?), Arc::new(memory()?)])
}

impl Side {
    pub fn new(subject: Subject, args: &Args, first: bool) -> Result<Self> {
        let mut transport = subject.bind(&args.rdma, first)?;
        let source = Memory::new(REGION)?;
        let target = Memory::new(REGION)?;
        // Touch every page now so that page faults are not measured.
        let mut bytes = vec![0; 1 << 20];
        fill(&mut bytes);
        for memory in [&source, &target] {
            (0..REGION).step_by(bytes.len()).try_for_each(|at| memory.write(at, &bytes))?;
        }
        let device = if first { args.device.first() } else { args.device.last() };
        let gpu = match device {
            Some(DeviceName::Cuda(ordinal)) => Some(gpu_memory(*ordinal)?),
            Some(DeviceName::Cpu) | None => None,
        };
        let (local, receive_buffer) = match &gpu {
            Some([source, target]) => (
                transport.register_gpu(source, Access::LocalOnly)?,
                transport.register_gpu(target, Access::RemoteWrite)?,
            ),
            None => {
                (transport.register(&source, Access::LocalOnly)?, transport.register(&target, Access::RemoteWrite)?)
            }
        };
        Ok(Self {
            transport,
            links: Vec::new(),
            local,
            receive_buffer,
            payload: Vec::new(),
            closed: None,
            _memory: [source, target],
            gpu,
        })
    }

    /// The source and target buffers in GPU memory, if any.
    pub fn gpu(&self) -> Option<[Arc<dyn GpuRange>; 2]> {
        self.gpu.clone()
    }

    pub fn address(&self) -> Address {
        self.transport.address()
    }

    /// Processes pending events and returns their number.
    pub fn poll(&mut self) -> Result<usize> {
        let Self { transport, links, closed, .. } = self;
        let seen = transport.poll(&mut |event| match event {
            Event::Notified { peer, .. } => {
                if let Some(link) = links.iter_mut().find(|link| link.peer == peer) {
                    link.arrived += 1;
                }
            }
            Event::Message { peer, payload } => {
                if let Some(link) = links.iter_mut().find(|link| link.peer == peer) {
                    match payload.first() {
                        Some(&DATA) => link.arrived += 1,
                        _ => link.commands.push_back(payload.to_vec()),
                    }
                }
            }
            Event::Accepted { peer, .. } => links.push(BenchLink::new(peer)),
            Event::Connected { .. } => {}
            Event::Closed { reason, .. } => *closed = Some(reason),
        })?;
        match self.closed.take() {
            Some(reason) => Err(reason).context("a peer disconnected"),
            None => Ok(seen),
        }
    }

    /// Measuring side: waits for `peers` connections and exchanges remote keys.
    pub fn accept_peers(&mut self, peers: usize) -> Result<()> {
        let start = Instant::now();
        while self.links.len() < peers {
            ensure!(
                start.elapsed() < Duration::from_secs(20),
                "{} of {peers} peers did not connect within 20 s",
                peers - self.links.len()
            );
            self.transport.wait(Duration::from_millis(50))?;
            self.poll()?;
        }
        (0..peers).try_for_each(|link| self.exchange_keys(link))
    }

    /// Peer side: connects to the measuring side and exchanges remote keys.
    pub fn join(&mut self, address: &Address) -> Result<()> {
        let peer = self.transport.connect(address, b"bench")?;
        self.links.push(BenchLink::new(peer));
        self.exchange_keys(0)
    }

    fn exchange_keys(&mut self, link: usize) -> Result<()> {
        let mut message = vec![KEY];
        message.extend(self.transport.remote_key(self.receive_buffer)?.0);
        self.transport.send(self.links[link].peer, &message)?;
        let reply = self.recv_bytes(link)?;
        let key = reply.strip_prefix(&[KEY]).context("expected a remote key from the peer")?;
        self.links[link].remote = RemoteKey(key.to_vec());
        Ok(())
    }

    pub fn send_command(&mut self, link: usize, command: &str) -> Result<()> {
        let peer = self.links[link].peer;
        while !posted(self.transport.send(peer, command.as_bytes()))? {
            self.poll()?;
        }
        Ok(())
    }

    /// Waits for the next benchmark command or reply on connection `link`.
    pub fn recv_command(&mut self, link: usize) -> Result<String> {
        String::from_utf8(self.recv_bytes(link)?).context("benchmark command is not UTF-8")
    }

    fn recv_bytes(&mut self, link: usize) -> Result<Vec<u8>> {
        loop {
            if let Some(payload) = self.links[link].commands.pop_front() {
                return Ok(payload);
            }
            self.transport.wait(Duration::from_secs(1))?;
            self.poll()?;
        }
    }

    /// Polls until `done` returns true.
    pub fn spin(&mut self, mut done: impl FnMut(&mut Self) -> bool) -> Result<()> {
        let mut backoff = Backoff::new();
        while !done(self) {
            self.poll()?;
            backoff.after_poll(|timeout| Ok(self.transport.wait(timeout)?))?;
        }
        Ok(())
    }

    /// Runs `work`, which may block on the peer, on another thread while this thread keeps polling.
    pub fn poll_while_running<T: Send>(&mut self, work: impl FnOnce() -> T + Send) -> Result<T> {
        std::thread::scope(|scope| {
            let working = scope.spawn(work);
            self.spin(|_| working.is_finished())?;
            working.join().map_err(|_| anyhow!("a worker thread panicked"))
        })
    }

    /// Spins until the next payload has arrived.
    pub fn await_arrival(&mut self, link: usize) -> Result<()> {
        self.links[link].awaited += 1;
        self.spin(|side| side.links[link].arrived >= side.links[link].awaited)
    }

    /// Like [`await_arrival`](Self::await_arrival), but waits in the transport between polls.
    pub fn wait_for_arrival(&mut self, link: usize) -> Result<()> {
        self.links[link].awaited += 1;
        while self.links[link].arrived < self.links[link].awaited {
            self.transport.wait(Duration::from_millis(500))?;
            self.poll()?;
        }
        Ok(())
    }

    /// Marks all received payloads as consumed.
    pub fn consume_all(&mut self, link: usize) {
        self.links[link].awaited = self.links[link].arrived;
    }

    /// Prepares the source buffer for messages of `size` bytes.
    pub fn prepare(&mut self, verb: Verb, size: usize) {
        if verb == Verb::Send {
            self.payload.resize(size * SLOTS, 0);
            fill(&mut self.payload);
            self.payload.iter_mut().step_by(size).for_each(|first| *first = DATA);
        }
    }

    /// Posts transfer `i` of `size` bytes, cycling through `places` offsets. Returns false if the send queue is full.
    pub fn try_post(&mut self, link: usize, verb: Verb, i: usize, places: usize, size: usize) -> Result<bool> {
        let BenchLink { peer, remote, .. } = &self.links[link];
        match verb {
            Verb::Write => {
                let at = (i % places * size) as u64;
                let write = Write {
                    local: self.local,
                    local_offset: at,
                    len: size as u64,
                    remote,
                    remote_offset: at,
                    notify: Some(Notify(size as u32)),
                };
                posted(self.transport.write(*peer, write))
            }
            Verb::Send => {
                let at = i % SLOTS * size;
                posted(self.transport.send(*peer, &self.payload[at..at + size]))
            }
        }
    }

    pub fn post(&mut self, link: usize, verb: Verb, i: usize, places: usize, size: usize) -> Result<()> {
        while !self.try_post(link, verb, i, places, size)? {
            self.poll()?;
        }
        Ok(())
    }

    /// Times back-to-back round trips to one peer. Each is recorded during the next, to hide the cost of recording.
    pub fn ping(&mut self, link: usize, verb: Verb, size: usize, rounds: u32, into: &mut Histogram<u64>) -> Result<()> {
        self.send_command(link, &format!("ping {} {size} {rounds}", verb.name()))?;
        let mut lap = Lap::new();
        for i in 0..rounds as usize {
            self.post(link, verb, i, slots(size), size)?;
            lap.record(into);
            self.await_arrival(link)?;
            lap.end();
        }
        lap.record(into);
        Ok(())
    }

    /// The other side of [`ping`](Self::ping).
    pub fn pong(&mut self, verb: Verb, size: usize, rounds: u32) -> Result<()> {
        self.prepare(verb, size);
        for i in 0..rounds as usize {
            self.await_arrival(0)?;
            self.post(0, verb, i, slots(size), size)?;
        }
        Ok(())
    }

    /// Receiving side of a stream: acknowledges every `acknowledge` payloads and replies to `end` with the total.
    pub fn drain(&mut self, acknowledge: u64) -> Result<()> {
        // Count from `awaited`: the first payloads may have arrived together with the command.
        let before = self.links[0].awaited;
        let mut acknowledged = 0;
        loop {
            self.spin(|Side { links, .. }| {
                links[0].arrived - before >= acknowledged + acknowledge || !links[0].commands.is_empty()
            })?;
            while self.links[0].arrived - before >= acknowledged + acknowledge {
                self.post(0, Verb::Write, 0, 1, 8)?;
                acknowledged += acknowledge;
            }
            if !self.links[0].commands.is_empty() {
                let command = self.recv_command(0)?;
                ensure!(command == "end", "unexpected command during a stream: {command}");
                self.consume_all(0);
                // Delivery is in order, so every payload posted before `end` has arrived.
                return self.send_command(0, &(self.links[0].arrived - before).to_string());
            }
        }
    }
}

impl BenchLink {
    fn new(peer: PeerId) -> Self {
        Self { peer, remote: RemoteKey(Vec::new()), commands: VecDeque::new(), arrived: 0, awaited: 0 }
    }
}

/// Maps a full send queue to `Ok(false)` and success to `Ok(true)`.
fn posted(result: distkv_fabric::Result<()>) -> Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(Error::Full { .. }) => Ok(false),
        Err(e) => Err(e.into()),
    }
}
