use std::fs::File;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use distkv_fabric::Address;
use distkv_fabric::call::{Incoming, Messenger};
use distkv_fabric::secure::Security;
use distkv_fabric::select::Kind;
use proptest::prelude::*;

use super::routes::next_hop;
use super::wire::{WeightsQuery, seal};
use super::*;
use crate::node::transports::bind;

/// Several messages per chunk.
const CHUNK: usize = 600 << 10;
const CHUNKS: usize = 40;
/// Only a hang reaches these.
const PATIENT: Timeouts = {
    let long = Duration::from_secs(600);
    Timeouts { least_lag: long, first_lag: long, linger: Duration::ZERO }
};

fn tcp() -> Box<dyn Transport> {
    bind(Kind::Tcp, Ipv4Addr::LOCALHOST.into(), None, &Security::Insecure.into()).unwrap()
}

/// A job whose ranks each have a copy of one file. The copies count as the same file, but each chunk begins with the
/// number of the copy, which shows who has read it.
struct Job {
    dirs: Vec<tempfile::TempDir>,
    all: Vec<Loader>,
    transports: Vec<Option<Box<dyn Transport>>>,
}

impl Job {
    fn new(hosts: &[u64]) -> Self {
        let transports: Vec<_> = hosts.iter().map(|_| tcp()).collect();
        let loader =
            |rank: usize| Loader { rank: rank as u32, host_id: hosts[rank], address: transports[rank].address().0 };
        let all = (0..hosts.len()).map(loader).collect();
        let dirs = hosts.iter().map(|_| tempfile::tempdir().unwrap());
        Self { dirs: dirs.collect(), all, transports: transports.into_iter().map(Some).collect() }
    }

    fn file(&self, rank: usize, modified: SystemTime) -> Arc<StoredFile> {
        let path = self.dirs[rank].path().join("weights");
        let file = File::create(&path).unwrap();
        // The samples of the identity fall between the chunks' first bytes.
        file.set_len((CHUNKS * CHUNK + CHUNK / 2) as u64).unwrap();
        for chunk in 0..CHUNKS {
            file.write_all_at(&[rank as u8], (chunk * CHUNK) as u64).unwrap();
            file.write_all_at(&[chunk as u8], ((chunk + 1) * CHUNK - 1) as u64).unwrap();
        }
        file.set_modified(modified).unwrap();
        Arc::new(StoredFile::new(&File::open(&path).unwrap(), path.display().to_string()).unwrap())
    }

    fn start_with(&mut self, rank: usize, modified: SystemTime, timeouts: Timeouts) -> SharedChunks {
        let transports = self.transports[rank].take().into_iter().collect();
        let loaders = Loaders::new(transports, self.all.clone(), rank as u32).unwrap();
        loaders.start(vec![self.file(rank, modified)], timeouts).unwrap()
    }

    fn start(&mut self, rank: usize) -> SharedChunks {
        self.start_with(rank, SystemTime::UNIX_EPOCH, PATIENT)
    }

    /// Like [`start`](Self::start), but also returns the exchange's thread, whose result is its log.
    fn start_logged(&mut self, rank: usize) -> (SharedChunks, JoinHandle<String>) {
        let transports = self.transports[rank].take().into_iter().collect();
        let loaders = Loaders::new(transports, self.all.clone(), rank as u32).unwrap();
        let files = vec![self.file(rank, SystemTime::UNIX_EPOCH)];
        let waker = loaders.transport.waker();
        let (exchange, commands) = Exchange::new(loaders, files.clone(), identity(&files).unwrap(), PATIENT).unwrap();
        let path = self.dirs[rank].path().join("log");
        let thread = std::thread::spawn(move || {
            let logger = tracing_subscriber::fmt().with_writer(File::create(&path).unwrap()).finish();
            tracing::subscriber::with_default(logger, || exchange.run());
            std::fs::read_to_string(path).unwrap()
        });
        (SharedChunks { files, commands, waker }, thread)
    }
}

/// Reads all chunks, and returns who has read each from storage.
fn readers(rank: &SharedChunks) -> Vec<u8> {
    readers_of(rank, 0..CHUNKS)
}

fn readers_of(rank: &SharedChunks, chunks: Range<usize>) -> Vec<u8> {
    let read = |chunk: usize| {
        let mut bytes = vec![0xff; CHUNK];
        rank.read(&rank.files[0], &mut bytes, (chunk * CHUNK) as u64).unwrap();
        assert_eq!((bytes[CHUNK / 2], bytes[CHUNK - 1]), (0, chunk as u8));
        bytes[0]
    };
    chunks.map(read).collect()
}

fn distinct(readers: &[u8]) -> Vec<u8> {
    readers.iter().copied().collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

#[test]
fn each_chunk_is_read_from_storage_by_one_rank() {
    let mut job = Job::new(&[7, 7, 8, 9]);
    let ranks = [0, 1, 2, 3].map(|rank| job.start(rank));
    let seen = std::thread::scope(|scope| {
        ranks.each_ref().map(|rank| scope.spawn(|| readers(rank))).map(|it| it.join().unwrap())
    });
    assert!(seen.iter().all(|readers| *readers == seen[0]), "{seen:?}");
    assert_eq!(distinct(&seen[0]), [0, 1, 2, 3]);
}

#[test]
fn the_others_divide_the_chunks_of_a_rank_that_is_dead_or_has_other_files() {
    let mut job = Job::new(&[1, 2, 3, 4]);
    job.transports[2] = None;
    let other = job.start_with(3, SystemTime::now(), PATIENT);
    let ranks = [0, 1].map(|rank| job.start(rank));
    assert_eq!(distinct(&readers(&ranks[0])), [0, 1]);
    assert_eq!(distinct(&readers(&other)), [3]);
}

#[test]
fn a_rank_that_ends_between_two_requests_is_reported_once_if_it_is_still_needed() {
    for (first, warnings) in [(CHUNKS / 2, 1), (CHUNKS, 0)] {
        let mut job = Job::new(&[1, 2]);
        let [(rank, log), (other, other_log)] = [0, 1].map(|rank| job.start_logged(rank));
        assert_eq!(distinct(&readers_of(&rank, 0..first)), [0, 1]);
        drop(other);
        other_log.join().unwrap();
        // The cache has the first chunks, so the rank sees the connection close before it needs the other again.
        assert!(readers(&rank)[first..].iter().all(|reader| *reader == 0));
        drop(rank);
        assert_eq!(log.join().unwrap().matches("reading the weights without a rank").count(), warnings);
    }
}

#[test]
fn a_rank_that_does_not_reply_is_left_out() {
    let mut job = Job::new(&[1, 2]);
    let lag = Duration::from_millis(50);
    let rank = job.start_with(0, SystemTime::UNIX_EPOCH, Timeouts { least_lag: lag, first_lag: lag, ..PATIENT });
    assert_eq!(distinct(&readers(&rank)), [0]);
}

#[test]
fn a_chunk_with_a_wrong_checksum_or_size_is_not_used() {
    for (len, crc_error) in [(CHUNK, 1), (CHUNK + 1, 0)] {
        let mut job = Job::new(&[1, 2]);
        let rank = job.start(0);
        let mut faulty = Messenger::new(job.transports[1].take().unwrap(), 64);
        let mut replies = 0;
        std::thread::scope(|scope| {
            let reading = scope.spawn(|| readers(&rank));
            while !reading.is_finished() {
                for (peer, event) in faulty.poll(Duration::from_millis(5)).unwrap() {
                    let Incoming::Message(request) = event else { continue };
                    let mut chunk = seal(WeightsQuery::decode(&request).unwrap().id, vec![1; len]);
                    *chunk.last_mut().unwrap() ^= crc_error;
                    faulty.send(peer, chunk);
                    replies += 1;
                }
            }
            assert_eq!((distinct(&reading.join().unwrap()), replies), (vec![0], 1));
        });
    }
}

#[test]
fn a_request_outside_the_files_closes_only_its_connection() {
    let mut job = Job::new(&[1, 2]);
    let ranks = [0, 1].map(|rank| job.start(rank));
    let request = |file, offset| WeightsQuery { id: ChunkId { file, offset, len: 8 }, may_forward: false }.encode();
    for message in [request(1, 0), request(0, 1 << 40), request(0, u64::MAX), vec![1, 2, 3]] {
        let mut client = Messenger::new(tcp(), CHUNK);
        let peer = client.connect(&Address(job.all[0].address.clone()), &identity(&ranks[0].files).unwrap()).unwrap();
        client.send(peer, message);
        let event = std::iter::repeat_with(|| client.poll(Duration::from_millis(5)).unwrap().pop()).flatten().next();
        assert!(matches!(event, Some((_, Incoming::Closed(_)))));
    }
    assert_eq!(distinct(&readers(&ranks[1])), [0, 1]);
}

proptest! {
    #[test]
    fn a_chunk_has_one_reader_and_enters_each_host_once(hosts in prop::collection::vec(0..4u64, 2..12), offset: u64) {
        let loader = |(&host_id, rank)| Loader { rank, host_id, address: String::new() };
        let all: Vec<_> = hosts.iter().zip(0..).map(loader).collect();
        let hops: Vec<_> = (0..all.len()).map(|own| next_hop(ChunkId { file: 0, offset, len: 1 }, &all, own, |_| true)).collect();
        prop_assert_eq!(hops.iter().filter(|hop| hop.is_none()).count(), 1);
        for host in 0..4 {
            let remote = (0..all.len()).filter(|&own| hosts[own] == host && hops[own].is_some_and(|to| hosts[to] != host));
            prop_assert!(remote.clone().count() <= 1);
            prop_assert!(remote.into_iter().all(|own| hops[hops[own].unwrap()].is_none()));
        }
    }
}
