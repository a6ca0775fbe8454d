//! The thread that gets chunks for this rank and for the others: from its cache, from a peer or from storage.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel};
use std::time::{Duration, Instant};

use distkv_compute::device::disk::StoredFile;
use distkv_error::Problem;
use distkv_fabric::call::{Incoming, Messenger};
use distkv_fabric::{Address, PeerId};
use distkv_model::stream::{CHUNK_BYTES, READ_THREADS};

use super::Loaders;
use super::routes::next_hop;
use super::wire::{self, ChunkId, TRAILER_BYTES, WeightsQuery};
use crate::parallel::formation::Loader;

/// Recent chunks are kept for ranks that are behind. For older ones, the page cache of the reading host stands in.
const CACHE_BYTES: usize = 256 << 20;
/// A connection with more open requests than this is closed. A rank has [`READ_THREADS`] of its own, and forwards as many
/// for each rank of its host.
const MAX_OPEN_REQUESTS: usize = 4096;
/// A peer lags if a chunk takes this many times as long as the median of the last [`TIMED_CHUNKS`].
const LAG_FACTOR: u32 = 8;
const TIMED_CHUNKS: usize = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy)]
pub struct Timeouts {
    /// A peer never lags by less than this.
    pub least_lag: Duration,
    /// The limit before any chunk has been timed.
    pub first_lag: Duration,
    /// After this rank has loaded, the exchange ends when no request has come for this long.
    pub linger: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self { least_lag: seconds(2), first_lag: seconds(10), linger: seconds(10) }
    }
}

/// A [sealed](wire::seal) chunk.
type Chunk = Arc<Vec<u8>>;
type Outcome = Result<Chunk, Problem>;

pub enum Command {
    Read(ChunkId, SyncSender<Outcome>),
    /// A read from storage has ended.
    Stored(ChunkId, Outcome),
    /// This rank needs no more chunks.
    Loaded,
}

enum Waiter {
    Own(SyncSender<Outcome>),
    Client(PeerId),
}

/// A chunk that somebody waits for.
struct Fetch {
    /// The peer that was asked last, or `None` for storage.
    from: Option<usize>,
    since: Instant,
    waiters: Vec<Waiter>,
}

/// Another rank, as a source of chunks.
#[derive(Default)]
struct Peer {
    connection: Option<PeerId>,
    requested: HashMap<ChunkId, Instant>,
    is_lost: bool,
    /// Why it was lost, until that is logged. A rank that ends after its last chunk was fetched is not missed.
    unreported_loss: Option<String>,
    /// Set when it lags. It is asked again after this time, once it has sent all that it owes.
    avoided_until: Option<Instant>,
    lags: u32,
}

pub struct Exchange {
    messenger: Messenger,
    all: Vec<Loader>,
    own: usize,
    files: Vec<Arc<StoredFile>>,
    identity: [u8; 32],
    timeouts: Timeouts,
    commands: (Sender<Command>, Receiver<Command>),
    readers: rayon::ThreadPool,
    peers: Vec<Peer>,
    /// The ranks that ask this one, each with the number of chunks that it waits for and that are not queued yet.
    clients: HashMap<PeerId, usize>,
    fetches: HashMap<ChunkId, Fetch>,
    /// Oldest first.
    cache: VecDeque<(ChunkId, Chunk)>,
    cached_bytes: usize,
    times: VecDeque<Duration>,
    /// Once this rank has loaded: the time of that or of the last request.
    idle_since: Option<Instant>,
    stored_bytes: u64,
    received_bytes: u64,
}

impl Exchange {
    pub fn new(
        Loaders { transport, all, own }: Loaders,
        files: Vec<Arc<StoredFile>>,
        identity: [u8; 32],
        timeouts: Timeouts,
    ) -> std::io::Result<(Self, Sender<Command>)> {
        let readers = rayon::ThreadPoolBuilder::new().num_threads(READ_THREADS).thread_name(|n| format!("storage-{n}"));
        let (sender, receiver) = channel();
        let exchange = Self {
            messenger: Messenger::new(transport, CHUNK_BYTES + TRAILER_BYTES),
            peers: all.iter().map(|_| Peer::default()).collect(),
            all,
            own,
            files,
            identity,
            timeouts,
            commands: (sender.clone(), receiver),
            readers: readers.build().map_err(std::io::Error::other)?,
            clients: HashMap::new(),
            fetches: HashMap::new(),
            cache: VecDeque::new(),
            cached_bytes: 0,
            times: VecDeque::new(),
            idle_since: None,
            stored_bytes: 0,
            received_bytes: 0,
        };
        Ok((exchange, sender))
    }

    pub fn run(mut self) {
        while self.idle_since.is_none_or(|since| since.elapsed() < self.timeouts.linger) {
            if let Err(error) = self.iterate() {
                return tracing::warn!(%error, "the exchange of weights has failed; this rank reads the rest itself");
            }
        }
    }

    fn iterate(&mut self) -> distkv_fabric::Result<()> {
        while let Ok(command) = self.commands.1.try_recv() {
            match command {
                Command::Read(id, reply) => self.want(id, Waiter::Own(reply), true),
                Command::Stored(id, outcome) => self.complete(id, outcome),
                Command::Loaded => {
                    self.idle_since = Some(Instant::now());
                    let from_storage = self.stored_bytes;
                    let from_peers = self.received_bytes;
                    tracing::info!(from_storage, from_peers, "read the weights together with the job's other ranks");
                }
            }
        }
        self.avoid_lagging_peers();
        for (peer, event) in self.messenger.poll(POLL_INTERVAL)? {
            match (event, self.peers.iter().position(|source| source.connection == Some(peer))) {
                (Incoming::Accepted(hello), _) if hello == self.identity => drop(self.clients.insert(peer, 0)),
                (Incoming::Accepted(_), _) => {
                    tracing::warn!("a rank has other model files than this one, so they exchange no weights");
                    self.close(peer);
                }
                (Incoming::Message(chunk), Some(index)) => self.receive(index, chunk),
                (Incoming::Message(request), None) => self.serve(peer, WeightsQuery::decode(&request)),
                (Incoming::Closed(reason), Some(index)) => self.lose(index, &reason.to_string()),
                (Incoming::Closed(_), None) => self.close(peer),
            }
        }
        Ok(())
    }

    fn serve(&mut self, client: PeerId, request: Option<WeightsQuery>) {
        let Some(waiting) = self.clients.get_mut(&client) else { return };
        *waiting += 1;
        let is_within_limit = *waiting + self.messenger.queued(client) <= MAX_OPEN_REQUESTS;
        match request.filter(|request| is_within_limit && (request.id.file as usize) < self.files.len()) {
            Some(request) => self.want(request.id, Waiter::Client(client), request.may_forward),
            None => return self.close(client),
        }
        self.idle_since = self.idle_since.map(|_| Instant::now());
    }

    fn close(&mut self, client: PeerId) {
        self.clients.remove(&client);
        self.messenger.close(client);
    }

    fn want(&mut self, id: ChunkId, waiter: Waiter, may_forward: bool) {
        if let Some((_, chunk)) = self.cache.iter().rfind(|(cached, _)| *cached == id) {
            return self.deliver(waiter, Ok(chunk.clone()));
        }
        let needs_source = match self.fetches.entry(id) {
            Entry::Vacant(entry) => {
                entry.insert(Fetch { from: None, since: Instant::now(), waiters: vec![waiter] });
                true
            }
            Entry::Occupied(mut entry) => {
                entry.get_mut().waiters.push(waiter);
                // Ranks that disagree on who is usable must not wait for each other.
                !may_forward && entry.get().from.is_some()
            }
        };
        if needs_source {
            self.fetch(id, may_forward);
        }
    }

    /// Asks a source for a chunk that has an entry in `fetches`.
    fn fetch(&mut self, id: ChunkId, may_forward: bool) {
        let usable = |index: usize| !self.peers[index].is_lost && self.peers[index].avoided_until.is_none();
        let from = next_hop(id, &self.all, self.own, usable).filter(|_| may_forward);
        if let Some(index) = next_hop(id, &self.all, self.own, |_| true)
            && let Some(reason) = self.peers[index].unreported_loss.take()
        {
            tracing::warn!(rank = self.all[index].rank, reason, "reading the weights without a rank");
        }
        let Some(fetch) = self.fetches.get_mut(&id) else { return };
        fetch.from = from;
        fetch.since = Instant::now();
        match from {
            Some(index) => self.request(index, id).unwrap_or_else(|error| self.lose(index, &error.to_string())),
            None => self.read_storage(id),
        }
    }

    fn request(&mut self, index: usize, id: ChunkId) -> distkv_fabric::Result<()> {
        let peer = &mut self.peers[index];
        let loader = &self.all[index];
        if peer.requested.contains_key(&id) {
            return Ok(());
        }
        peer.requested.insert(id, Instant::now());
        let connection = match peer.connection {
            Some(connection) => connection,
            None => *peer.connection.insert(self.messenger.connect(&Address(loader.address.clone()), &self.identity)?),
        };
        let may_forward = loader.host_id == self.all[self.own].host_id;
        self.messenger.send(connection, WeightsQuery { id, may_forward }.encode());
        Ok(())
    }

    fn read_storage(&mut self, id: ChunkId) {
        let file = self.files[id.file as usize].clone();
        let results = self.commands.0.clone();
        let waker = self.messenger.waker();
        self.stored_bytes += u64::from(id.len);
        self.readers.spawn_fifo(move || {
            let mut bytes = vec![0; id.len as usize + TRAILER_BYTES];
            bytes.truncate(id.len as usize);
            let read = file.read(&mut bytes, id.offset).map(|()| Arc::new(wire::seal(id, bytes)));
            // The exchange may have ended.
            let _ = results.send(Command::Stored(id, read));
            waker.wake();
        });
    }

    fn receive(&mut self, index: usize, chunk: Vec<u8>) {
        let Some(id) = wire::verify(&chunk).filter(|id| self.peers[index].requested.remove(id).is_some()) else {
            return self.lose(index, "it sent a chunk that is damaged or was not asked for");
        };
        self.received_bytes += u64::from(id.len);
        self.complete(id, Ok(Arc::new(chunk)));
    }

    fn complete(&mut self, id: ChunkId, outcome: Outcome) {
        // A chunk that was asked for twice has been delivered by the faster source.
        let Some(Fetch { since, waiters, .. }) = self.fetches.remove(&id) else { return };
        self.times.truncate(TIMED_CHUNKS - 1);
        self.times.push_front(since.elapsed());
        waiters.into_iter().for_each(|waiter| self.deliver(waiter, outcome.clone()));
        let Ok(chunk) = outcome else { return };
        self.cached_bytes += chunk.len();
        self.cache.push_back((id, chunk));
        while self.cached_bytes > CACHE_BYTES {
            self.cached_bytes -= self.cache.pop_front().map_or(0, |(_, chunk)| chunk.len());
        }
    }

    fn deliver(&mut self, waiter: Waiter, outcome: Outcome) {
        match (waiter, outcome) {
            (Waiter::Own(reply), outcome) => drop(reply.send(outcome)),
            (Waiter::Client(client), Ok(chunk)) => {
                self.clients.entry(client).and_modify(|waiting| *waiting -= 1);
                self.messenger.send(client, chunk);
            }
            // The client then reads the chunk itself, and may succeed.
            (Waiter::Client(client), Err(_)) => self.close(client),
        }
    }

    fn lose(&mut self, index: usize, reason: &str) {
        let lost = Peer { is_lost: true, unreported_loss: Some(reason.into()), ..Peer::default() };
        let peer = std::mem::replace(&mut self.peers[index], lost);
        if let Some(connection) = peer.connection {
            self.messenger.close(connection);
        }
        self.fetch_elsewhere(index);
    }

    fn avoid_lagging_peers(&mut self) {
        let mut times: Vec<_> = self.times.iter().copied().collect();
        times.sort();
        let Timeouts { least_lag, first_lag, .. } = self.timeouts;
        let limit = times.get(times.len() / 2).map_or(first_lag, |median| least_lag.max(*median * LAG_FACTOR));
        let now = Instant::now();
        for index in 0..self.peers.len() {
            // A rank of this host first needs the time to find that its own source lags.
            let limit = if self.all[index].host_id == self.all[self.own].host_id { 2 * limit } else { limit };
            let peer = &mut self.peers[index];
            peer.avoided_until.take_if(|until| *until <= now && peer.requested.is_empty());
            if peer.avoided_until.is_none() && peer.requested.values().any(|since| now - *since > limit) {
                // A rank that has only started late is asked again as soon as it has replied.
                peer.avoided_until = Some(now + limit * ((1 << (2 * peer.lags).min(16)) - 1));
                peer.lags += 1;
                tracing::warn!(rank = self.all[index].rank, ?limit, "reading the weights without a rank that lags");
                self.fetch_elsewhere(index);
            }
        }
    }

    fn fetch_elsewhere(&mut self, index: usize) {
        let ids: Vec<_> = self.fetches.iter().filter(|(_, it)| it.from == Some(index)).map(|(id, _)| *id).collect();
        ids.into_iter().for_each(|id| self.fetch(id, true));
    }
}
