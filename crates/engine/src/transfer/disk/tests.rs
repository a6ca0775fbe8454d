use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Stdio;
use std::time::SystemTime;

use distkv_fabric::Memory;
use distkv_kv::copy::{BlockCopier, Direction};
use distkv_kv::error::MemoryError;
use distkv_kv::name::{BlockHash, Chain, Salt};
use distkv_kv::pool::{DeviceMemory, KvPool};
use distkv_kv::rblock::KvDtype;
use distkv_kv::tiers::Source;
use tempfile::tempdir;

use super::directory::SUBDIRECTORY;
use super::format::{ALIGN, FileName, FormatError};
use super::*;

pub type Fault = Box<dyn Fn(Access) -> io::Result<()> + Send + Sync>;

/// A block has 768 bytes, so it is padded on disk.
const SHAPE: KvShape = KvShape { layers: 3, kv_heads: 2, head_dim: 8, block_tokens: 4, dtype: KvDtype::Bf16 };
const PAGE: u64 = ALIGN as u64;
const PATIENCE: Duration = Duration::from_secs(120);

fn names(model: &str, blocks: u32) -> Vec<BlockName> {
    let mut chain = Chain::new(BlockHash::root(model.as_bytes(), Salt::NONE.with(b"tenant")), 4);
    chain.extend(&(0..4 * blocks).collect::<Vec<_>>());
    chain.names().to_vec()
}

/// The KV that these tests store under `name`.
fn kv_of(name: BlockName) -> Vec<u8> {
    let mut bytes = vec![0; SHAPE.block_bytes()];
    blake3::Hasher::new().update(&name.to_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

fn insert(pool: &KvPool, names: &[BlockName]) {
    let mut cache = pool.cache();
    for &name in names {
        let block = cache.allocate().unwrap();
        for (layer, bytes) in kv_of(name).chunks(SHAPE.layer_bytes()).enumerate() {
            pool.write(pool.offset(layer, block.index), bytes).unwrap();
        }
        assert!(cache.insert(name, block));
        cache.release(block);
    }
}

fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + PATIENCE;
    while !condition() {
        assert!(Instant::now() < deadline, "the condition never became true");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Packs are written only when full or flushed.
fn tuning() -> Tuning {
    Tuning { linger: Duration::MAX, scan_interval: Duration::ZERO, ..Tuning::default() }
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(dir.join(SUBDIRECTORY)).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

fn bytes_in(dir: &Path) -> u64 {
    files(dir).iter().map(|file| file.metadata().unwrap().len()).sum()
}

fn flip(path: &Path, offset: u64) {
    let byte = fs::read(path).unwrap()[offset as usize];
    File::options().write(true).open(path).unwrap().write_all_at(&[byte ^ 0x10], offset).unwrap();
}

/// A tier with one pool.
struct Rank {
    pool: Arc<KvPool>,
    tier: Arc<DiskTier>,
}

impl Rank {
    fn new(dir: &Path) -> Self {
        Self::with(dir, 1 << 30, tuning())
    }

    fn with(dir: &Path, limit: u64, tuning: Tuning) -> Self {
        Self::on(KvPool::new(SHAPE, 512).unwrap(), dir, limit, tuning)
    }

    fn on(pool: KvPool, dir: &Path, limit: u64, tuning: Tuning) -> Self {
        let pool = Arc::new(pool);
        let config = DiskConfig { dir: dir.into(), limit_bytes: Some(limit) };
        let pools = vec![pool.clone()];
        Self { pool, tier: DiskTier::start_with(config, Arc::new(move || pools.clone()), tuning).unwrap() }
    }

    fn store(&self, names: &[BlockName]) {
        insert(&self.pool, names);
        self.tier.flush(Instant::now() + PATIENCE);
    }

    /// Loads blocks into the pool, and checks the KV of those that were found.
    fn load(&self, names: &[BlockName]) -> Vec<bool> {
        let blocks: Vec<_> = names.iter().map(|&name| (name, self.pool.cache().allocate().unwrap())).collect();
        let (sender, receiver) = mpsc::channel();
        let load = Load { ticket: 7, source: Source::Disk, blocks: blocks.clone() };
        self.tier.load(load, Box::new(move |loaded| sender.send(loaded).unwrap()));
        let Loaded { ticket, found } = receiver.recv_timeout(PATIENCE).unwrap();
        assert_eq!((ticket, found.len()), (7, names.len()));
        let copy = Memory::new(SHAPE.block_bytes()).unwrap();
        let mut kv = vec![0; SHAPE.block_bytes()];
        for (&(name, block), &found) in blocks.iter().zip(&found) {
            for layer in 0..SHAPE.layers as usize {
                self.pool.copy_layer_to(layer, block.index, &copy, layer * SHAPE.layer_bytes()).unwrap();
            }
            copy.read(0, &mut kv).unwrap();
            assert!(!found || kv == kv_of(name), "wrong KV was loaded");
            self.pool.cache().release(block);
        }
        found
    }

    fn read(&self, shape: KvShape, blocks: Vec<(BlockName, BlockIndex)>, into: &Arc<Memory>) -> Vec<bool> {
        let (sender, receiver) = mpsc::channel();
        let into = HostBlocks::contiguous(into.clone(), &shape, 1000);
        self.tier.read(shape, blocks, into, Box::new(move |found| sender.send(found).unwrap()));
        receiver.recv_timeout(PATIENCE).unwrap()
    }
}

/// A directory with one pack of four blocks, the pack's path, and their names.
fn one_pack() -> (tempfile::TempDir, PathBuf, Vec<BlockName>) {
    let dir = tempdir().unwrap();
    let names = names("model", 4);
    Rank::new(dir.path()).store(&names);
    let [pack] = files(dir.path()).try_into().unwrap();
    (dir, pack, names)
}

/// A fault that blocks transfers of one kind. The receiver reports each; dropping the sender lets all proceed.
fn gate(blocked: Access) -> (Option<Fault>, Receiver<()>, Sender<()>) {
    let (entered, has_entered) = mpsc::channel();
    let (release, released) = mpsc::channel();
    let released = Mutex::new(released);
    let fault = move |access| {
        if access == blocked {
            let _ = entered.send(());
            let _ = lock(&released).recv();
        }
        Ok(())
    };
    (Some(Box::new(fault)), has_entered, release)
}

#[test]
fn blocks_survive_a_restart_with_and_without_io_uring() {
    for io_uring in [true, false] {
        let dir = tempdir().unwrap();
        let names = names("model", 201);
        let first = Rank::with(dir.path(), 1 << 30, Tuning { io_uring, ..tuning() });
        first.store(&names[..200]);
        assert_eq!((files(dir.path()).len(), first.tier.stats().written_bytes), (1, 202 * PAGE));
        drop(first);

        let second = Rank::with(dir.path(), 1 << 30, Tuning { io_uring, ..tuning() });
        let expected: Vec<_> = (0..201).map(|block| block < 200).collect();
        assert_eq!((second.tier.contains(&names), second.load(&names)), (expected.clone(), expected));
        let mut segments = BTreeMap::new();
        names[..200].iter().for_each(|name| *segments.entry(name.segment).or_insert(0) += 1);
        assert_eq!(second.tier.take_changed_segments(), Vec::from_iter(segments));
        second.store(&names[..200]);
        let used_bytes = 202 * PAGE;
        let read_bytes = 200 * SHAPE.block_bytes() as u64;
        let stats = DiskStats {
            enabled: true,
            used_bytes,
            limit_bytes: 1 << 30,
            blocks: 200,
            read_bytes,
            ..Default::default()
        };
        assert_eq!(second.tier.stats(), stats, "blocks that the disk has are not written again");
    }
}

#[test]
fn blocks_of_a_pool_that_appears_later_are_written_without_a_flush() {
    let dir = tempdir().unwrap();
    let names = names("model", 3);
    let pools = Arc::new(Mutex::new(Vec::new()));
    let config = DiskConfig { dir: dir.path().into(), limit_bytes: None };
    let current = pools.clone();
    let tier = DiskTier::start(config, Arc::new(move || lock(&current).clone())).unwrap();
    let rank = Rank { pool: Arc::new(KvPool::new(SHAPE, 8).unwrap()), tier };
    assert_eq!(rank.load(&names), [false; 3]);
    insert(&rank.pool, &names);
    *lock(&pools) = vec![Arc::new(KvPool::new(KvShape { layers: 1, ..SHAPE }, 8).unwrap()), rank.pool.clone()];
    wait_until(|| rank.tier.stats().blocks == 3);
    assert_eq!(Rank::new(dir.path()).load(&names), [true; 3]);
}

#[test]
fn a_read_fills_the_given_blocks_of_a_buffer() {
    let (dir, _, names) = one_pack();
    let rank = Rank::new(dir.path());
    let buffer = Memory::new(ALIGN).unwrap();
    let blocks = vec![(names[0], 2), (names[1], 1 << 20), (names[3], 0)];
    assert_eq!(rank.read(SHAPE, blocks, &buffer), [true, false, true]);
    for (name, offset) in [(names[0], 2000), (names[3], 0)] {
        let mut kv = vec![0; SHAPE.block_bytes()];
        buffer.read(offset, &mut kv).unwrap();
        assert_eq!(kv, kv_of(name));
    }
    assert!(rank.read(SHAPE, Vec::new(), &buffer).is_empty());
}

#[test]
fn another_model_or_shape_misses() {
    let (dir, _, ours) = one_pack();
    let rank = Rank::new(dir.path());
    let theirs = names("fine-tune", 4);
    assert_eq!(rank.load(&theirs), [false; 4]);
    let same_size = KvShape { dtype: KvDtype::F16, ..SHAPE };
    assert_eq!(rank.read(same_size, vec![(ours[0], 0)], &Memory::new(ALIGN).unwrap()), [false]);
    rank.store(&theirs);
    assert_eq!(rank.load(&[ours, theirs].concat()), [true; 8]);
}

#[test]
fn a_flipped_byte_loses_its_block_until_it_is_written_again() {
    let (dir, pack, names) = one_pack();
    flip(&pack, 2 * PAGE);
    flip(&pack, 4 * PAGE + SHAPE.block_bytes() as u64 - 1);
    let rank = Rank::new(dir.path());
    assert_eq!(rank.load(&names), [true, false, true, false]);
    assert_eq!((rank.tier.contains(&names), rank.tier.stats().corrupt_blocks), (vec![true, false, true, false], 2));
    rank.store(&names);
    assert_eq!(rank.load(&names), [true; 4]);
    // Both copies are indexed after a restart, in either order.
    (0..8).for_each(|_| assert_eq!(Rank::new(dir.path()).load(&names), [true; 4]));
}

#[test]
fn intact_kv_under_another_name_fails_its_checksum() {
    let (dir, pack, names) = one_pack();
    let mut bytes = fs::read(&pack).unwrap();
    let mut header = Header::decode(&bytes).unwrap();
    header.entries[0].name = names[1];
    header.entries[1].name = names[0];
    let encoded = header.encode();
    bytes[..encoded.len()].copy_from_slice(&encoded);
    fs::write(&pack, bytes).unwrap();
    assert_eq!(Rank::new(dir.path()).load(&names), [false, false, true, true]);
}

#[test]
fn any_damage_to_a_header_is_detected() {
    let header = Header::decode(&fs::read(one_pack().1).unwrap()).unwrap();
    let bytes = header.encode();
    for bit in 0..8 * bytes.len() {
        let mut flipped = [&bytes[..], &[0; ALIGN]].concat();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(Header::decode(&flipped).is_err() && Header::decode(&bytes[..bit / 8]).is_err(), "bit {bit}");
    }
    for layers in [0, u32::MAX] {
        let shape = KvShape { layers, kv_heads: u32::MAX, ..SHAPE };
        assert_eq!(Header::decode(&Header { shape, ..header.clone() }.encode()), Err(FormatError::Corrupt));
    }
}

#[test]
fn truncated_and_deleted_packs_miss() {
    for io_uring in [true, false] {
        let (dir, pack, names) = one_pack();
        let truncate = |len| File::options().write(true).open(&pack).unwrap().set_len(len).unwrap();
        truncate(5 * PAGE - 1);
        let rank = Rank::with(dir.path(), 1 << 30, Tuning { io_uring, ..Tuning::default() });
        assert_eq!(rank.tier.contains(&names), [true, true, true, false]);
        truncate(2 * PAGE + 100);
        assert_eq!(rank.load(&names), [true, false, false, false]);
        fs::remove_file(&pack).unwrap();
        assert_eq!(rank.load(&names), [false; 4]);
        assert!(rank.tier.stats().enabled);
    }
}

#[test]
fn foreign_files_are_ignored_and_only_the_caches_own_are_deleted() {
    let (dir, pack, names) = one_pack();
    let inner = dir.path().join(SUBDIRECTORY);
    let valid = dir.path().join(FileName::Pack(9).to_string());
    let path = |id| inner.join(FileName::Pack(id).to_string());
    fs::rename(&pack, &valid).unwrap();
    let mut future = fs::read(&valid).unwrap();
    future[8] = 2;
    assert_eq!(Header::decode(&future), Err(FormatError::Version(2)));
    fs::write(path(1), future).unwrap();
    fs::write(path(2), "not a pack").unwrap();
    symlink(&valid, path(3)).unwrap();
    rustix::fs::mknodat(rustix::fs::CWD, path(4), rustix::fs::FileType::Fifo, rustix::fs::Mode::RUSR, 0).unwrap();
    fs::create_dir(path(5)).unwrap();
    fs::copy(&valid, inner.join("notes.pack")).unwrap();

    let rank = Rank::new(dir.path());
    assert_eq!((rank.load(&names), rank.tier.stats().used_bytes), (vec![false; 4], 5 * PAGE + 10));
    rank.tier.clear(1);
    assert_eq!(files(dir.path()), [inner.join("0000000000000001.cleared"), path(5), inner.join("notes.pack")]);
    assert!(valid.exists() && rank.tier.stats().enabled);
}

#[test]
fn the_partial_file_of_a_killed_process_is_never_read_and_expires() {
    let (dir, pack, names) = one_pack();
    let partial = pack.with_file_name(FileName::Partial { id: 1, bytes: 9 * PAGE }.to_string());
    fs::rename(&pack, &partial).unwrap();
    let rank = Rank::new(dir.path());
    assert_eq!((rank.load(&names), rank.tier.stats().used_bytes), (vec![false; 4], 9 * PAGE));
    drop(rank);
    File::open(&partial).unwrap().set_modified(SystemTime::now() - Duration::from_secs(3600)).unwrap();
    assert_eq!((Rank::new(dir.path()).tier.stats().used_bytes, files(dir.path()).len()), (0, 0));
}

#[test]
fn the_least_recently_used_packs_are_evicted() {
    // Four packs of one block each fit.
    let dir = tempdir().unwrap();
    let names = names("model", 6);
    let rank = Rank::with(dir.path(), 8 * PAGE, tuning());
    let other = Rank::new(dir.path());
    rank.store(&names[..4]);
    rank.store(&names[..1]);
    wait_until(|| other.tier.stats().blocks == 4);
    assert_eq!(other.load(&names[1..2]), [true]);
    other.store(&[]);
    rank.store(&names[4..]);
    assert_eq!(rank.tier.contains(&names), [true, true, false, false, true, true]);
    assert_eq!((bytes_in(dir.path()), rank.tier.stats().used_bytes), (8 * PAGE, 8 * PAGE));
    drop((rank, other));
    let smaller = Rank::with(dir.path(), 2 * PAGE, tuning());
    assert_eq!(smaller.load(&names), [false, false, false, false, false, true]);
}

#[test]
fn ranks_share_blocks_and_the_limit() {
    let dir = tempdir().unwrap();
    let limit = 64 * PAGE;
    let ranks = [(); 3].map(|()| Rank::with(dir.path(), limit, tuning()));
    std::thread::scope(|scope| {
        for (i, rank) in ranks.iter().enumerate() {
            scope.spawn(move || rank.store(&names(&i.to_string(), 60)));
        }
    });
    assert!((limit / 2..=limit).contains(&bytes_in(dir.path())), "{} bytes", bytes_in(dir.path()));
    let names = names("model", 8);
    ranks[0].store(&names);
    for rank in &ranks {
        wait_until(|| rank.tier.contains(&names) == [true; 8] && rank.tier.stats().used_bytes == bytes_in(dir.path()));
        assert_eq!((rank.load(&names), rank.tier.stats().corrupt_blocks), (vec![true; 8], 0));
    }
}

#[test]
fn a_scan_counts_each_pack_that_another_rank_publishes_meanwhile() {
    const PACKS: u64 = 500;
    for _ in 0..10 {
        let dir = tempdir().unwrap();
        let path = |name: FileName| dir.path().join(SUBDIRECTORY).join(name.to_string());
        let partial = |id| path(FileName::Partial { id, bytes: 1 });
        fs::create_dir(dir.path().join(SUBDIRECTORY)).unwrap();
        (0..PACKS).for_each(|id| fs::write(partial(id), [0]).unwrap());
        let rank = std::thread::scope(|scope| {
            scope.spawn(|| (0..PACKS).for_each(|id| fs::rename(partial(id), path(FileName::Pack(id))).unwrap()));
            // Only the scan at startup runs.
            Rank::with(dir.path(), 1 << 30, Tuning { scan_interval: PATIENCE, ..tuning() })
        });
        assert_eq!(rank.tier.stats().used_bytes, PACKS);
    }
}

#[test]
fn a_clear_deletes_written_and_pending_blocks_and_is_remembered() {
    let dir = tempdir().unwrap();
    let names = names("model", 6);
    let rank = Rank::new(dir.path());
    assert_eq!(rank.tier.cleared_at(), 0);
    rank.store(&names[..2]);
    let [pack] = files(dir.path()).try_into().unwrap();
    let old = fs::read(&pack).unwrap();
    rank.tier.take_changed_segments();
    insert(&rank.pool, &names[2..4]);
    rank.tier.clear(1234);
    assert_eq!((bytes_in(dir.path()), rank.tier.take_changed_segments()), (0, vec![(names[0].segment, 0)]));
    rank.store(&names[4..]);
    drop(rank);

    // As if the process had died before it deleted this pack.
    fs::write(&pack, old).unwrap();
    let rank = Rank::new(dir.path());
    assert_eq!((rank.tier.cleared_at(), pack.exists()), (1234, false));
    assert_eq!(rank.load(&names), [false, false, false, false, true, true]);
    rank.tier.stop();
    rank.tier.clear(1235);
    assert_eq!((bytes_in(dir.path()), files(dir.path()).len(), Rank::new(dir.path()).tier.cleared_at()), (0, 1, 1235));
}

#[test]
fn a_clear_stops_the_writes_of_another_rank() {
    let dir = tempdir().unwrap();
    let names = names("model", 5);
    let (fault, has_entered, release) = gate(Access::Write);
    let writer = Rank::with(dir.path(), 16 * PAGE, Tuning { fault, ..tuning() });
    insert(&writer.pool, &names[..4]);
    has_entered.recv_timeout(PATIENCE).unwrap();
    Rank::new(dir.path()).tier.clear(5);
    drop(release);
    writer.store(&[]);
    assert_eq!((bytes_in(dir.path()), writer.tier.cleared_at()), (0, 5));
    writer.store(&names[4..]);
    assert_eq!(Rank::new(dir.path()).load(&names), [false, false, false, false, true]);
}

#[test]
fn a_full_or_failing_disk_turns_the_tier_off() {
    for (failing, errno) in [(Access::Write, Errno::NOSPC), (Access::Write, Errno::IO), (Access::Read, Errno::IO)] {
        let (dir, pack, stored) = one_pack();
        let fault: Fault = Box::new(move |access| if access == failing { Err(errno.into()) } else { Ok(()) });
        let rank = Rank::with(dir.path(), 1 << 30, Tuning { fault: Some(fault), ..tuning() });
        assert_eq!(rank.load(&stored), [failing == Access::Write; 4]);
        rank.store(&names("other", 2));
        assert_eq!((rank.tier.stats().enabled, files(dir.path())), (false, vec![pack]));
        assert_eq!((rank.tier.contains(&stored), rank.load(&stored)), (vec![false; 4], vec![false; 4]));
        assert_eq!(rank.tier.take_changed_segments(), [(stored[0].segment, 0)]);
        rank.tier.clear(1);
        assert_eq!(bytes_in(dir.path()), 0);
    }
}

#[test]
fn a_limit_below_one_block_turns_the_tier_off() {
    let dir = tempdir().unwrap();
    let rank = Rank::with(dir.path(), PAGE, tuning());
    rank.store(&names("model", 1));
    assert!(!rank.tier.stats().enabled);
}

#[test]
fn a_deleted_directory_is_created_again_with_the_same_checks() {
    let parent = tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|model| names(model, 2));
    let dir = parent.path().join("kv");
    // Without periodic scans, the writer does not race with the deletions.
    let start = || Rank::with(&dir, 1 << 30, Tuning { scan_interval: 100 * PATIENCE, ..tuning() });
    for deleted in [dir.join(SUBDIRECTORY), dir.clone()] {
        let rank = start();
        rank.store(&old);
        fs::remove_dir_all(&deleted).unwrap();
        rank.store(&new);
        assert_eq!((rank.tier.contains(&old), rank.load(&new)), (vec![false; 2], vec![true; 2]));
        assert_eq!(rank.tier.stats().used_bytes, bytes_in(&dir));
        fs::remove_dir_all(&deleted).unwrap();
        rank.tier.clear(1);
        assert!(rank.tier.stats().enabled);
    }
    let rank = start();
    fs::remove_dir_all(&dir).unwrap();
    symlink(parent.path(), &dir).unwrap();
    rank.store(&new);
    assert!(!rank.tier.stats().enabled && !parent.path().join(SUBDIRECTORY).exists());
}

#[test]
fn a_load_from_a_hung_disk_completes_and_writes_nothing_afterwards() {
    let (dir, _, names) = one_pack();
    let (fault, _, release) = gate(Access::Read);
    let rank = Rank::with(dir.path(), 1 << 30, Tuning { fault, read_timeout: Duration::from_millis(50), ..tuning() });
    assert_eq!((rank.load(&names), rank.tier.stats().enabled), (vec![false; 4], false));
    drop(release);
    rank.tier.stop();
    let mut bytes = vec![0; rank.pool.memory().len()];
    rank.pool.memory().read(0, &mut bytes).unwrap();
    assert!(bytes == vec![0; bytes.len()]);
}

#[test]
fn only_the_owner_has_access() {
    let root = tempdir().unwrap();
    let dir = root.path().join("new/cache");
    let link = root.path().join("link");
    let inner = dir.join(SUBDIRECTORY);
    let mode = |path: &Path| path.metadata().unwrap().mode() & 0o777;
    Rank::new(&dir).store(&names("model", 1));
    assert_eq!([mode(&dir), mode(&inner), mode(&files(&dir)[0])], [0o700, 0o700, 0o600]);
    fs::set_permissions(&inner, Permissions::from_mode(0o777)).unwrap();
    drop(Rank::new(&dir));
    assert_eq!(mode(&inner), 0o700);

    let uid = rustix::process::geteuid().as_raw();
    assert!(matches!(Directory::open(&dir, uid + 1), Err(DiskError::Owner { .. })));
    symlink(&dir, &link).unwrap();
    symlink(&inner, root.path().join(SUBDIRECTORY)).unwrap();
    for path in [&link, &root.path().join("link/"), root.path()] {
        assert!(matches!(Directory::open(path, uid), Err(DiskError::Symlink(_))), "{path:?}");
    }
}

/// Set to the cache directory when a test runs itself in a child process.
const CHILD_DIR: &str = "DISTKV_TEST_DISK_CHILD";

fn child(test: &str, dir: &Path) -> std::process::Command {
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &format!("transfer::disk::tests::{test}"), "--nocapture"]).env(CHILD_DIR, dir);
    command
}

#[test]
fn killing_a_writer_loses_no_finished_pack_and_leaves_no_torn_one() {
    const BLOCKS: u32 = 4096;
    if let Some(dir) = std::env::var_os(CHILD_DIR) {
        let rank = Rank::new(dir.as_ref());
        return names("model", BLOCKS).chunks(8).for_each(|names| rank.store(names));
    }
    let dir = tempdir().unwrap();
    let names = names("model", BLOCKS);
    let observer = Rank::new(dir.path());
    for _ in 0..4 {
        let before = observer.tier.stats().blocks;
        let mut command = child("killing_a_writer_loses_no_finished_pack_and_leaves_no_torn_one", dir.path());
        let mut writer = command.stdout(Stdio::null()).spawn().unwrap();
        wait_until(|| observer.tier.stats().blocks >= u64::from(BLOCKS).min(before + 16));
        writer.kill().unwrap();
        writer.wait().unwrap();
    }
    let seen = observer.tier.stats().blocks;
    let rank = Rank::new(dir.path());
    let DiskStats { blocks, corrupt_blocks, .. } = rank.tier.stats();
    assert!(blocks >= seen && corrupt_blocks == 0, "{blocks} of {seen} blocks, {corrupt_blocks} corrupt");
    names[..blocks as usize].chunks(256).for_each(|names| assert_eq!(rank.load(names), vec![true; names.len()]));
}

#[test]
fn a_failing_disk_logs_one_warning() {
    if let Some(dir) = std::env::var_os(CHILD_DIR) {
        tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).init();
        let names = names("model", 400);
        Rank::new(dir.as_ref()).store(&names[..256]);
        let rank =
            Rank::with(dir.as_ref(), 1 << 30, Tuning { fault: Some(Box::new(|_| Err(Errno::IO.into()))), ..tuning() });
        assert_eq!(rank.load(&names), [false; 400]);
        return rank.store(&names);
    }
    let dir = tempdir().unwrap();
    let output = child("a_failing_disk_logs_one_warning", dir.path()).output().unwrap();
    let log = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success() && log.matches("WARN").count() == 1 && log.contains("Input/output error"), "{log}");
}

/// A device whose memory is a pool on the host. Each copy out of it first calls `before_copy`.
struct MockDevice {
    backing: KvPool,
    before_copy: Fault,
}

struct MockCopier(Arc<MockDevice>, Box<dyn BlockCopier>);

impl DeviceMemory for MockDevice {
    fn address(&self) -> u64 {
        0
    }

    fn len(&self) -> usize {
        self.backing.blocks() as usize * SHAPE.block_bytes()
    }

    fn read(&self, offset: usize, to: &mut [u8]) -> Result<(), MemoryError> {
        self.backing.memory().read(offset, to).map_err(MemoryError::from)
    }

    fn write(&self, offset: usize, from: &[u8]) -> Result<(), MemoryError> {
        self.backing.write(offset, from).map_err(MemoryError::from)
    }

    fn copier(self: Arc<Self>, _: &KvPool) -> Result<Box<dyn BlockCopier>, MemoryError> {
        Ok(Box::new(MockCopier(self.clone(), self.backing.copier()?)))
    }
}

impl BlockCopier for MockCopier {
    fn start(
        &mut self,
        direction: Direction,
        host: &HostBlocks,
        pairs: &[(BlockIndex, BlockIndex)],
    ) -> Result<u64, MemoryError> {
        (self.0.before_copy)(if direction == Direction::OutOfPool { Access::Write } else { Access::Read }).unwrap();
        self.1.start(direction, host, pairs)
    }

    fn is_finished(&mut self, copy: u64) -> Result<bool, MemoryError> {
        self.1.is_finished(copy)
    }

    fn wait(&mut self, copy: u64) -> Result<(), MemoryError> {
        self.1.wait(copy)
    }
}

#[test]
fn a_device_block_that_is_evicted_during_its_copy_is_not_written() {
    let dir = tempdir().unwrap();
    let names = names("model", 4);
    let (fault, has_entered, release) = gate(Access::Write);
    let device = MockDevice { backing: KvPool::new(SHAPE, 3).unwrap(), before_copy: fault.unwrap() };
    let pool = KvPool::on_device(SHAPE, Arc::new(device));
    insert(&pool, &names[..3]);
    let rank = Rank::on(pool, dir.path(), 1 << 30, tuning());
    has_entered.recv_timeout(PATIENCE).unwrap();
    insert(&rank.pool, &names[3..]);
    drop(release);
    rank.store(&[]);
    assert_eq!((rank.load(&names[..1]), rank.load(&names[1..])), (vec![false], vec![true; 3]));
}

/// Never regenerate the sample: it stands for the caches that users have on their disks.
#[test]
fn the_sample_of_format_version_1_is_read() {
    let sample = include_bytes!("../../../../../tests/golden/disk_cache_v1.pack");
    let dir = tempdir().unwrap();
    let names = names("sample", 40);
    let names = [names[0], names[5], names[39]];
    let header = Header::decode(sample).unwrap();
    assert_eq!((header.shape, header.cleared_at), (SHAPE, 1_700_000_000_000));
    assert_eq!(header.entries.iter().map(|entry| entry.name).collect::<Vec<_>>(), names);

    let inner = dir.path().join(SUBDIRECTORY);
    fs::create_dir(&inner).unwrap();
    fs::write(inner.join("0123456789abcdef.pack"), sample).unwrap();
    fs::write(inner.join("0000018bcfe56800.cleared"), "").unwrap();
    let rank = Rank::new(dir.path());
    assert_eq!((rank.load(&names), rank.tier.cleared_at()), (vec![true; 3], 1_700_000_000_000));
}
