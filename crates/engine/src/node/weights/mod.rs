//! The ranks of a job divide the reading of a model's files among themselves, and pass the bytes on over the fabric.
//!
//! Every chunk has one host that reads it from storage, and on each other host one rank that fetches it for that host
//! ([`routes`]). Ranks ask for chunks as their own loading needs them, and keep the recent ones for the others. Nothing
//! depends on a peer: the chunks of one that dies, lags or has other files are read by the remaining ranks.

mod exchange;
mod routes;
#[cfg(test)]
mod tests;
mod wire;

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Sender, sync_channel};

use distkv_compute::device::disk::StoredFile;
use distkv_error::Problem;
use distkv_fabric::{Transport, Waker};
use distkv_model::load::ModelFiles;
use distkv_model::stream::{self, ChunkSource};

use self::exchange::{Command, Exchange, Timeouts};
use self::wire::ChunkId;
use super::NodeConfig;
use super::transports::Transports;
use crate::parallel::formation::Loader;

/// The `statfs` types of ext4, XFS, Btrfs, ZFS, tmpfs and overlayfs. Each host reads its own disks.
const LOCAL_FILE_SYSTEMS: [u32; 6] = [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0x0102_1994, 0x794c_7630];
/// Number and size of the samples of the weights that are part of their identity.
const SAMPLES: u64 = 4;
const SAMPLE_BYTES: u64 = 4096;

/// Opens the transports at which ranks of other hosts can ask for chunks.
pub fn listen(config: &NodeConfig) -> distkv_fabric::Result<Transports> {
    // A range that is just wide enough for a node has no port to spare.
    if config.ports.is_some() {
        crate::unused::report("reading the weights once for all hosts", "--fabric-ports may have no port to spare");
        return Ok(Vec::new());
    }
    let mut transports = super::parallel::open_links(config)?;
    transports.retain(|transport| transport.name() != "shm" && transport.is_up());
    Ok(transports)
}

/// The ranks of a job that load a model, as one of them.
pub struct Loaders {
    transport: Box<dyn Transport>,
    all: Vec<Loader>,
    own: usize,
}

impl Loaders {
    /// `transports` come from [`listen`]. Returns `None` unless `all` has this `rank` and a rank of another host.
    pub fn new(transports: Transports, all: Vec<Loader>, rank: u32) -> Option<Self> {
        let own = all.iter().position(|loader| loader.rank == rank)?;
        let transport = transports.into_iter().find(|transport| transport.address().0 == all[own].address)?;
        all.iter().any(|loader| loader.host_id != all[own].host_id).then_some(Self { transport, all, own })
    }

    /// Starts serving the other ranks. `None` if the model is on this host's own disks.
    pub fn share(self, model: &ModelFiles) -> std::io::Result<Option<Arc<dyn ChunkSource>>> {
        let files = stream::files(&model.config, &*model.weights);
        let is_local = |file: &Arc<StoredFile>| {
            rustix::fs::fstatfs(file.file()).is_ok_and(|stats| LOCAL_FILE_SYSTEMS.contains(&(stats.f_type as u32)))
        };
        if files.iter().all(is_local) {
            return Ok(None);
        }
        Ok(Some(Arc::new(self.start(files, Timeouts::default())?)))
    }

    fn start(self, files: Vec<Arc<StoredFile>>, timeouts: Timeouts) -> std::io::Result<SharedChunks> {
        let waker = self.transport.waker();
        let identity = identity(&files)?;
        let (exchange, commands) = Exchange::new(self, files.clone(), identity, timeouts)?;
        std::thread::Builder::new().name("weights".into()).spawn(move || exchange.run())?;
        Ok(SharedChunks { files, commands, waker })
    }
}

/// Equal for ranks that see the same files, wherever they are mounted. The headers of a model and its fine-tunes are
/// equal, so this covers the times of modification and some of the weights.
fn identity(files: &[Arc<StoredFile>]) -> std::io::Result<[u8; 32]> {
    let mut hasher = blake3::Hasher::new_derive_key("distkv weight exchange v2");
    for file in files {
        let metadata = file.file().metadata()?;
        let name = Path::new(file.name()).file_name().unwrap_or_default();
        hasher
            .update(format!("{name:?} {} {}.{}\n", metadata.len(), metadata.mtime(), metadata.mtime_nsec()).as_bytes());
    }
    for (file, sample) in files.iter().cycle().zip(1..=SAMPLES) {
        let len = file.file().metadata()?.len();
        let offset = len / (SAMPLES + 1) * sample;
        let mut bytes = vec![0; SAMPLE_BYTES.min(len - offset) as usize];
        file.read(&mut bytes, offset).map_err(std::io::Error::other)?;
        hasher.update(&bytes);
    }
    Ok(*hasher.finalize().as_bytes())
}

/// This rank's handle of its exchange, which ends some time after the handle is dropped.
struct SharedChunks {
    files: Vec<Arc<StoredFile>>,
    commands: Sender<Command>,
    waker: Waker,
}

impl ChunkSource for SharedChunks {
    fn read(&self, file: &Arc<StoredFile>, to: &mut [u8], offset: u64) -> Result<(), Problem> {
        let index = self.files.iter().position(|known| Arc::ptr_eq(known, file)).expect("a file of the model");
        let id = ChunkId { file: index as u32, offset, len: to.len() as u32 };
        let (reply, replies) = sync_channel(1);
        let _ = self.commands.send(Command::Read(id, reply));
        self.waker.wake();
        match replies.recv() {
            Ok(chunk) => chunk.map(|chunk| to.copy_from_slice(&chunk[..to.len()])),
            // The exchange has failed, and has logged why.
            Err(_) => file.read(to, offset),
        }
    }
}

impl Drop for SharedChunks {
    fn drop(&mut self) {
        let _ = self.commands.send(Command::Loaded);
    }
}
