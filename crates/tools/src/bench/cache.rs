//! `distkv bench cache`: the bandwidth of loading cached blocks from a peer and from the disk tier, compared with the
//! bare transport and with plain direct reads in the same run. Both nodes are in this process.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use distkv_cluster::control::directory::Directory;
use distkv_cluster::control::ledger::Ledger;
use distkv_cluster::control::message::Role;
use distkv_cluster::control::row::{Profile, Row};
use distkv_command::args::options::RdmaOptions;
use distkv_engine::transfer::disk::{DiskConfig, DiskTier};
use distkv_engine::transfer::wire::CHUNK_BYTES;
use distkv_engine::transfer::{ServiceParts, TransferService};
use distkv_fabric::{Access, Event, Notify, PeerId, RegionId, RemoteKey, Transport, Write};
use distkv_kv::name::{BlockHash, BlockName, Chain, Salt};
use distkv_kv::pool::KvPool;
use distkv_kv::rblock::{InstanceId, KvDtype, KvShape};
use distkv_kv::table::BlockRef;
use distkv_kv::tiers::{Load, Source};

use super::fabric::subject::Subject;
use super::report::{Output, Report};

/// Arguments of `distkv bench cache`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:\n  distkv bench cache\n  distkv bench cache --transport verbs --kv-disk /scratch")]
pub struct Args {
    /// Transports to measure.
    #[arg(long, value_delimiter = ',', default_value = "shm,tcp,tcp-insecure")]
    pub transport: Vec<Subject>,
    /// Also measure the disk tier, in a temporary subdirectory of DIR.
    #[arg(long, value_name = "DIR")]
    pub kv_disk: Option<PathBuf>,
    /// Duration of each comparison, in seconds.
    #[arg(long, default_value_t = 3.0)]
    pub seconds: f64,
    #[command(flatten)]
    pub rdma: RdmaOptions,
    #[command(flatten)]
    pub output: Output,
}

/// The KV shape of Llama-3-8B: 2 MiB per block.
const SHAPE: KvShape = KvShape { layers: 32, kv_heads: 8, head_dim: 128, block_tokens: 16, dtype: KvDtype::Bf16 };
const BLOCKS: u32 = 256;
const BYTES: usize = BLOCKS as usize * SHAPE.block_bytes();
const TIMEOUT: Duration = Duration::from_secs(60);
/// Threads and request size of the plain reads, the same as the disk tier's.
const READ_THREADS: usize = 4;
const READ_BYTES: usize = 16 << 20;
const READ_ALIGN: usize = 4096;

/// A pool to load from, and one to load into.
struct Pools {
    source: Arc<KvPool>,
    target: Arc<KvPool>,
    /// Each name with its block in `target`.
    blocks: Vec<(BlockName, BlockRef)>,
}

pub fn run(args: Args) -> Result<()> {
    ensure!(args.seconds > 0.0 && args.seconds <= 600.0, "--seconds must be between 0 and 600");
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut report =
        Report::new(format!("cache: loads of {} MiB in Llama-3-8B's KV shape; {cores} cores", BYTES >> 20));
    let pools = Pools::new()?;
    for &subject in &args.transport {
        measure_transport(subject, &args, &pools, &mut report)
            .with_context(|| format!("cannot benchmark {subject}"))?;
    }
    if let Some(parent) = &args.kv_disk {
        let dir = parent.join(format!("distkv-bench-{}", std::process::id()));
        std::fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let measured = measure_disk(&dir, &args, &pools, &mut report);
        std::fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
        measured.context("cannot benchmark the disk tier")?;
    }
    report.note("best of alternating runs; a load also copies out of its staging buffer, on another core");
    report.emit(&args.output)
}

impl Pools {
    fn new() -> Result<Self> {
        let source = Arc::new(KvPool::new(SHAPE, BLOCKS)?);
        let target = Arc::new(KvPool::new(SHAPE, BLOCKS)?);
        let pattern: Vec<u8> = (0..SHAPE.layer_bytes()).map(|at| (at % 251) as u8).collect();
        (0..BYTES).step_by(pattern.len()).try_for_each(|offset| source.write(offset, &pattern))?;
        (0..BYTES).step_by(pattern.len()).try_for_each(|offset| source.write(offset, &offset.to_le_bytes()))?;
        let mut chain = Chain::new(BlockHash::root(b"bench", Salt::NONE), 1);
        chain.extend(&[0; BLOCKS as usize]);
        let allocate = |&name: &BlockName| Some((name, target.cache().allocate()?));
        let blocks = chain.names().iter().map(allocate).collect::<Option<_>>().context("the pool is full")?;
        for &name in chain.names() {
            let mut cache = source.cache();
            let block = cache.allocate().context("the pool is full")?;
            cache.insert(name, block);
            cache.release(block);
        }
        Ok(Self { source, target, blocks })
    }

    /// Loads into a zeroed pool and compares the bytes with the source.
    fn verify(&self, service: &TransferService, source: Source) -> Result<()> {
        let mut expected = vec![0; SHAPE.layer_bytes()];
        let mut actual = vec![0; SHAPE.layer_bytes()];
        (0..BYTES).step_by(actual.len()).try_for_each(|offset| self.target.write(offset, &actual))?;
        self.load(service, source)?;
        for &(name, block) in &self.blocks {
            let original = self.source.cache().get(&name.hash).context("a source block is missing")?;
            for layer in 0..SHAPE.layers as usize {
                self.source.memory().read(self.source.offset(layer, original.index), &mut expected)?;
                self.target.memory().read(self.target.offset(layer, block.index), &mut actual)?;
                ensure!(expected == actual, "layer {layer} of block {} differs from its source", block.index);
            }
        }
        Ok(())
    }

    fn load(&self, service: &TransferService, source: Source) -> Result<()> {
        let (sender, done) = mpsc::channel();
        let load = Load { ticket: 0, source, blocks: self.blocks.clone() };
        let copy = service.load(load, Box::new(move |found| drop(sender.send(found))));
        ensure!(copy.is_none() && !done.recv()?.contains(&false), "some blocks were not loaded");
        Ok(())
    }
}

fn start(
    directory: Directory,
    pool: &Arc<KvPool>,
    transports: Vec<Box<dyn Transport>>,
    disk: Option<Arc<DiskTier>>,
) -> Result<TransferService> {
    let instance = directory.read().own;
    let pool = pool.clone();
    let pools = Arc::new(move || vec![pool.clone()]);
    Ok(TransferService::start(ServiceParts {
        instance,
        transports,
        pools,
        loans: Vec::new(),
        disk,
        directory,
        lend: 0.0,
        deadline: TIMEOUT,
    })?)
}

/// Alternates between two ways to move [`BYTES`], and reports the best run of each.
fn compare(
    name: &str,
    args: &Args,
    report: &mut Report,
    mut load: impl FnMut() -> Result<()>,
    mut bare: impl FnMut() -> Result<()>,
) -> Result<()> {
    let rate = |run: &mut dyn FnMut() -> Result<()>| {
        let start = Instant::now();
        run().map(|()| BYTES as f64 / 1e9 / start.elapsed().as_secs_f64())
    };
    // The first run connects and faults pages in.
    bare()?;
    let start = Instant::now();
    let mut load_rate = 0f64;
    let mut bare_rate = 0f64;
    while load_rate == 0.0 || start.elapsed().as_secs_f64() < args.seconds {
        load_rate = load_rate.max(rate(&mut load)?);
        bare_rate = bare_rate.max(rate(&mut bare)?);
    }
    report.figure(format!("{name}: load"), load_rate, "GB/s");
    report.figure(format!("{name}: bare"), bare_rate, "GB/s");
    report.figure(format!("{name}: load / bare"), load_rate / bare_rate, "");
    Ok(())
}

fn measure_transport(subject: Subject, args: &Args, pools: &Pools, report: &mut Report) -> Result<()> {
    let ids = [InstanceId(1), InstanceId(2)];
    let directories = ids.map(Directory::new);
    let holder = start(directories[0].clone(), &pools.source, vec![subject.bind(&args.rdma, false)?], None)?;
    let node = start(directories[1].clone(), &pools.target, vec![subject.bind(&args.rdma, true)?], None)?;
    let mut ledger = Ledger::default();
    for (instance, service) in ids.into_iter().zip([&holder, &node]) {
        let cache = service.addresses().iter().map(ToString::to_string).collect();
        let role = Role::Engine;
        let control = Vec::new();
        let creditor = Vec::new();
        let http = String::new();
        let profile = Profile {
            role,
            model: None,
            host: 0,
            location: Default::default(),
            rank: 0,
            layout: Default::default(),
            control,
            creditor,
            cache,
            http,
            peers: None,
            updates: None,
        };
        ledger.merge(Row::new(instance, profile));
    }
    directories.iter().for_each(|directory| directory.set_ledger(ledger.clone()));
    pools.verify(&node, Source::Peer(ids[0]))?;
    let mut bare = BareLink::new(subject, args, pools)?;
    compare(&subject.to_string(), args, report, || pools.load(&node, Source::Peer(ids[0])), || bare.transfer())
}

/// A connection over which one pool's memory is written straight to the other's.
struct BareLink {
    sender: Box<dyn Transport>,
    receiver: Box<dyn Transport>,
    peer: PeerId,
    local: RegionId,
    remote: RemoteKey,
}

impl BareLink {
    fn new(subject: Subject, args: &Args, pools: &Pools) -> Result<Self> {
        let mut sender = subject.bind(&args.rdma, false)?;
        let mut receiver = subject.bind(&args.rdma, true)?;
        let local = sender.register(pools.source.memory(), Access::LocalOnly)?;
        let target = receiver.register(pools.target.memory(), Access::RemoteWrite)?;
        let remote = receiver.remote_key(target)?;
        let peer = sender.connect(&receiver.address(), &[])?;
        Ok(Self { sender, receiver, peer, local, remote })
    }

    fn transfer(&mut self) -> Result<()> {
        let Self { sender, receiver, peer, local, remote } = self;
        let arrived = AtomicBool::new(false);
        let waker = sender.waker();
        std::thread::scope(|scope| {
            let receiving = scope.spawn(|| poll_until_arrived(&mut **receiver, &arrived).map(|()| waker.wake()));
            for offset in (0..BYTES as u64).step_by(CHUNK_BYTES) {
                let len = CHUNK_BYTES as u64;
                let notify = (offset + len == BYTES as u64).then_some(Notify(0));
                let write = Write { local: *local, local_offset: offset, len, remote, remote_offset: offset, notify };
                sender.write(*peer, write)?;
            }
            poll_until_arrived(&mut **sender, &arrived)?;
            receiving.join().map_err(|_| anyhow!("the receiver panicked"))?
        })
    }
}

/// Polls until either side has seen the notification of the last write.
fn poll_until_arrived(transport: &mut dyn Transport, arrived: &AtomicBool) -> Result<()> {
    let start = Instant::now();
    let mut closed = None;
    loop {
        transport.poll(&mut |event| match event {
            Event::Notified { .. } => arrived.store(true, Ordering::Release),
            Event::Closed { reason, .. } => closed = Some(reason),
            _ => {}
        })?;
        closed.take().map_or(Ok(()), Err)?;
        if arrived.load(Ordering::Acquire) {
            return Ok(());
        }
        ensure!(start.elapsed() < TIMEOUT, "the bare transfer timed out");
        transport.wait(Duration::from_micros(200))?;
    }
}

fn measure_disk(dir: &Path, args: &Args, pools: &Pools, report: &mut Report) -> Result<()> {
    let open = |pool: &Arc<KvPool>| {
        let config = DiskConfig { dir: dir.join("kv"), limit_bytes: Some(8 * BYTES as u64) };
        let pool = pool.clone();
        DiskTier::start(config, Arc::new(move || vec![pool.clone()]))
    };
    let writer = open(&pools.source)?;
    writer.flush(Instant::now() + TIMEOUT);
    writer.stop();
    let node = start(Directory::new(InstanceId(1)), &pools.target, Vec::new(), Some(open(&pools.target)?))?;
    pools.verify(&node, Source::Disk)?;

    let path = dir.join("plain");
    let file = File::create(&path)?;
    let bytes = vec![1; READ_BYTES];
    (0..BYTES).step_by(READ_BYTES).try_for_each(|offset| file.write_all_at(&bytes, offset as u64))?;
    file.sync_all()?;
    let direct = File::options().read(true).custom_flags(rustix::fs::OFlags::DIRECT.bits() as i32).open(&path);
    let file = direct.or_else(|_| {
        report.note("this file system has no direct I/O, so reads may come from the page cache");
        File::open(&path)
    })?;
    let mut buffers = vec![vec![0; READ_BYTES + READ_ALIGN]; READ_THREADS];
    compare("disk", args, report, || pools.load(&node, Source::Disk), || read_all(&file, &mut buffers))
}

/// Reads [`BYTES`] with one thread per buffer.
fn read_all(file: &File, buffers: &mut [Vec<u8>]) -> Result<()> {
    let next = AtomicUsize::new(0);
    let read = |buffer: &mut [u8]| {
        let start = buffer.as_ptr().align_offset(READ_ALIGN);
        let offsets = std::iter::repeat_with(|| next.fetch_add(READ_BYTES, Ordering::Relaxed));
        let mut offsets = offsets.take_while(|&offset| offset < BYTES);
        offsets.try_for_each(|offset| file.read_exact_at(&mut buffer[start..][..READ_BYTES], offset as u64))
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = buffers.iter_mut().map(|buffer| scope.spawn(|| read(buffer))).collect();
        threads.into_iter().try_for_each(|thread| Ok(thread.join().map_err(|_| anyhow!("a reader panicked"))??))
    })
}
