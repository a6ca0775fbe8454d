//! Whole rBlocks for [transfers](crate::transfer). The leader gathers them from the pools of all ranks, and scatters them back.

use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::JoinHandle;

use anyhow::ensure;
use distkv_fabric::Memory;
use distkv_kv::copy::{BlockCopier, Direction, HostBlocks};
use distkv_kv::error::MemoryError;
use distkv_kv::pool::{DeviceMemory, KvPool};
use distkv_kv::rblock::{BlockIndex, KvShape};

use super::group::{Group, LEADER};
use super::links::{RankCaller, Topic};

/// KV bytes per call and rank, unless one block has more. A step's messages wait behind at most one call.
const CALL_BYTES: usize = 2 << 20;
const ONLY_COPIES: MemoryError = MemoryError::Unsupported("the pools of several ranks are accessed through a copier");

/// Layers and blocks of a follower's pool. Their KV, as `[block, layer]`, follows the request or is the reply.
type Request = (Range<usize>, Vec<BlockIndex>);
type Pairs = [(BlockIndex, BlockIndex)];

fn failed(error: impl ToString) -> MemoryError {
    MemoryError::Failed(error.to_string())
}

impl Group {
    /// On the leader: the pool of `whole` blocks, with the table of `own` and the `layers` of each rank.
    pub fn instance_pool(&self, own: &Arc<KvPool>, whole: KvShape, layers: &[Range<u32>]) -> KvPool {
        let layers = layers.iter().map(|layers| layers.start as usize..layers.end as usize).collect();
        own.instance_view(whole, Arc::new(Pools { own: own.clone(), layers, caller: self.links.caller.clone() }))
    }

    /// On a follower: copies its part of blocks for the leader.
    pub fn serve_blocks(&self, pool: Arc<KvPool>) -> std::io::Result<()> {
        // Pinning the buffer later would stall steps.
        let mut staging = Staging::new(&pool).map_err(std::io::Error::other)?;
        self.links.serve(Topic::Blocks, move |request| staging.reply(&pool, request))
    }
}

/// A follower's buffer between its pool and the calls.
struct Staging {
    copier: Box<dyn BlockCopier>,
    memory: Arc<Memory>,
}

impl Staging {
    fn new(pool: &KvPool) -> anyhow::Result<Self> {
        let memory = Memory::new(CALL_BYTES.max(pool.shape().block_bytes()))?;
        let mut copier = pool.copier()?;
        copier.register(&memory)?;
        Ok(Self { copier, memory })
    }

    fn reply(&mut self, pool: &KvPool, request: &[u8]) -> anyhow::Result<Vec<u8>> {
        let ((layers, blocks), kv) = distkv_codec::decode_header::<Request>(request)?;
        let shape = pool.shape();
        let is_in_pool = layers.end <= shape.layers as usize && blocks.iter().all(|block| *block < pool.blocks());
        ensure!(is_in_pool && !layers.is_empty(), "the blocks are outside the pool");
        let block_stride = layers.len() * shape.layer_bytes();
        // Layers count from the pool's first, so later ones start later in the buffer.
        let start = layers.start * shape.layer_bytes();
        let bytes = blocks.len() * block_stride;
        ensure!(start + bytes <= self.memory.len(), "there are too many blocks");
        ensure!(kv.is_empty() || kv.len() == bytes, "the KV has the wrong size");
        let direction = if kv.is_empty() { Direction::OutOfPool } else { Direction::IntoPool };
        let pairs: Vec<_> = blocks.into_iter().zip(0..).collect();
        let host = HostBlocks { memory: self.memory.clone(), layer_stride: shape.layer_bytes(), block_stride, layers };
        self.memory.write(start, kv)?;
        let copied = self.copier.start(direction, &host, &pairs).and_then(|copy| self.copier.wait(copy));
        copied?;
        let mut reply = vec![0; bytes - kv.len()];
        self.memory.read(start, &mut reply)?;
        Ok(reply)
    }
}

struct Pools {
    own: Arc<KvPool>,
    /// Each rank's layers of a whole block. The leader's start at 0.
    layers: Vec<Range<usize>>,
    caller: RankCaller,
}

impl Pools {
    fn copy(
        &self,
        own: &mut dyn BlockCopier,
        direction: Direction,
        host: &HostBlocks,
        pairs: &Pairs,
    ) -> Result<(), MemoryError> {
        let within = |of: &Range<usize>| of.start.max(host.layers.start)..of.end.min(host.layers.end);
        let layers = within(&self.layers[LEADER]);
        let is_used = !layers.is_empty();
        let own_copy =
            is_used.then(|| own.start(direction, &HostBlocks { layers, ..host.clone() }, pairs)).transpose()?;
        let parts = self.layers.iter().map(within).enumerate().skip(LEADER + 1);
        let parts: Vec<_> = parts.filter(|(_, layers)| !layers.is_empty()).collect();
        let largest = parts.iter().map(|(rank, _)| self.layers[*rank].len()).max().unwrap_or(1);
        let per_call = (CALL_BYTES / (largest * self.own.shape().layer_bytes())).max(1);
        let called = pairs.chunks(per_call).try_for_each(|pairs| self.call(direction, host, &parts, pairs));
        own_copy.map_or(Ok(()), |copy| own.wait(copy)).and(called.map_err(failed))
    }

    /// `parts` are followers, each with its layers of whole blocks.
    fn call(
        &self,
        direction: Direction,
        host: &HostBlocks,
        parts: &[(usize, Range<usize>)],
        pairs: &Pairs,
    ) -> anyhow::Result<()> {
        let len = self.own.shape().layer_bytes();
        let offsets = |layers: &Range<usize>| {
            let of_block = |&(_, block): &(_, _)| layers.clone().map(move |layer| host.offset(layer, block));
            pairs.iter().flat_map(of_block).collect::<Vec<_>>()
        };
        let mut requests = Vec::new();
        for (rank, layers) in parts {
            let first = self.layers[*rank].start;
            let blocks = pairs.iter().map(|&(block, _)| block).collect();
            let mut out = distkv_codec::to_vec::<Request>(&(layers.start - first..layers.end - first, blocks));
            for offset in offsets(layers).into_iter().filter(|_| direction == Direction::IntoPool) {
                let start = out.len();
                out.resize(start + len, 0);
                host.memory.read(offset, &mut out[start..])?;
            }
            requests.push((*rank, out));
        }
        let replies = self.caller.call(Topic::Blocks, requests)?;
        for ((_, layers), kv) in parts.iter().zip(replies).filter(|_| direction == Direction::OutOfPool) {
            ensure!(kv.len() == pairs.len() * layers.len() * len, "a rank sent KV of the wrong size");
            offsets(layers).into_iter().zip(kv.chunks(len)).try_for_each(|(at, kv)| host.memory.write(at, kv))?;
        }
        Ok(())
    }
}

impl DeviceMemory for Pools {
    fn address(&self) -> u64 {
        0
    }

    fn len(&self) -> usize {
        self.layers.iter().map(Range::len).sum::<usize>() * self.own.layer_stride()
    }

    fn read(&self, _: usize, _: &mut [u8]) -> Result<(), MemoryError> {
        Err(ONLY_COPIES)
    }

    fn write(&self, _: usize, _: &[u8]) -> Result<(), MemoryError> {
        Err(ONLY_COPIES)
    }

    fn copier(self: Arc<Self>, _: &KvPool) -> Result<Box<dyn BlockCopier>, MemoryError> {
        let mut own = self.own.copier()?;
        let (jobs, queue) = channel();
        let (done, results) = channel();
        let work = move || {
            for job in queue {
                match job {
                    Job::Register(memory, done) => drop(done.send(own.register(&memory))),
                    Job::Copy(direction, host, pairs) => {
                        drop(done.send(self.copy(&mut *own, direction, &host, &pairs)))
                    }
                }
            }
        };
        let thread = std::thread::Builder::new().name("rank-copy".into()).spawn(work).map_err(failed)?;
        Ok(Box::new(Copier { worker: Some((jobs, thread)), results, started: 0, finished: 0, failure: None }))
    }
}

enum Job {
    Register(Arc<Memory>, Sender<Result<(), MemoryError>>),
    Copy(Direction, HostBlocks, Vec<(BlockIndex, BlockIndex)>),
}

/// Copies on a thread of its own, so that the engine can compute meanwhile.
struct Copier {
    worker: Option<(Sender<Job>, JoinHandle<()>)>,
    /// One per copy.
    results: Receiver<Result<(), MemoryError>>,
    started: u64,
    finished: u64,
    /// Later copies fail too.
    failure: Option<MemoryError>,
}

impl Copier {
    fn post(&self, job: Job) {
        // If the thread has ended, waiting for the result says so.
        let _ = self.worker.as_ref().map(|(jobs, _)| jobs.send(job));
    }

    fn collect(&mut self, copy: u64, may_wait: bool) -> Result<bool, MemoryError> {
        while self.finished < copy {
            let result = match may_wait {
                true => self.results.recv().map_err(TryRecvError::from),
                false => self.results.try_recv(),
            };
            if result == Err(TryRecvError::Empty) {
                break;
            }
            self.finished += 1;
            self.failure = self.failure.take().or(result.unwrap_or_else(|error| Err(failed(error))).err());
        }
        self.failure.clone().map_or(Ok(self.finished >= copy), Err)
    }
}

impl BlockCopier for Copier {
    fn register(&mut self, memory: &Arc<Memory>) -> Result<(), MemoryError> {
        let (done, result) = channel();
        self.post(Job::Register(memory.clone(), done));
        result.recv().map_err(failed)?
    }

    fn start(&mut self, direction: Direction, host: &HostBlocks, pairs: &Pairs) -> Result<u64, MemoryError> {
        self.post(Job::Copy(direction, host.clone(), pairs.to_vec()));
        self.started += 1;
        Ok(self.started)
    }

    fn is_finished(&mut self, copy: u64) -> Result<bool, MemoryError> {
        self.collect(copy, false)
    }

    fn wait(&mut self, copy: u64) -> Result<(), MemoryError> {
        self.collect(copy, true).map(drop)
    }
}

impl Drop for Copier {
    fn drop(&mut self) {
        if let Some((jobs, thread)) = self.worker.take() {
            drop(jobs);
            // A panic of the thread has been printed already.
            let _ = thread.join();
        }
    }
}
