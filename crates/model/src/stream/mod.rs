//! Reads a model's weights for loading: each byte once, in large requests, ahead of the loader, and with the checksums
//! for the [hash of the weights](super::fingerprint) computed on the way.
//!
//! Memory is bounded by [`READ_AHEAD_BYTES`] plus the tensors that the loader has passed over or is converting.

mod plan;

/// Hashes every byte of every parameter. A node gets the same hash from the stream that loads its model.
///
/// To keep up with memory and disks, the bytes are first reduced to one CRC-32 per 64 KiB. That always detects a change
/// of one value, and misses a change of n such pieces with probability 2^(-32 n). It does not resist a checkpoint that
/// was crafted to collide.
pub fn hash_weights(config: &ModelConfig, weights: &dyn WeightSource) -> Result<[u8; 32], Problem> {
    let mut stream = WeightStream::new(weights, &Share::whole(config), None)?;
    let checksums = stream.finish()?;
    stream.hash(config, weights, vec![checksums])
}

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::ops::{Deref, Range};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};

use distkv_compute::device::disk::StoredFile;
use distkv_compute::progress::{self, Progress};
use distkv_error::Problem;
use memmap2::{Advice, MmapMut};
use rayon::prelude::*;

use self::plan::{ReadPlan, Span};
use super::config::ModelConfig;
use super::fingerprint::{self, crcs};
use super::share::Share;
use super::weights::{Param, WeightSource};

pub use self::plan::CHUNK_BYTES;

const READ_AHEAD_BYTES: usize = 256 << 20;
/// Requests in flight. Network file systems need many to reach their bandwidth.
pub const READ_THREADS: usize = 16;

/// Supplies a file's bytes from somewhere other than the file system, such as another rank.
pub trait ChunkSource: Send + Sync {
    /// Like [`StoredFile::read`], for at most [`CHUNK_BYTES`]. Called from many threads at once.
    fn read(&self, file: &Arc<StoredFile>, to: &mut [u8], offset: u64) -> Result<(), Problem>;
}

/// The files that hold a model's parameters, in an order that depends only on the model.
pub fn files(config: &ModelConfig, source: &dyn WeightSource) -> Vec<Arc<StoredFile>> {
    ReadPlan::new(config, source).files
}

/// For each extent and chunk that was read, the [`crcs`] of its bytes.
pub type Checksums = Vec<((usize, usize), Vec<u32>)>;
type SpanResult = Result<(MmapMut, Checksums), Problem>;

/// The bytes of a tensor, as read.
pub(super) struct TensorBytes(Arc<MmapMut>, Range<usize>);

impl Deref for TensorBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0[self.1.clone()]
    }
}

/// The state of a span that the share needs.
struct Slot {
    span: usize,
    /// Which of the span's chunks are read; the others stay zero.
    chunks: Vec<bool>,
    /// The bytes to read of this slot and all before it.
    end: usize,
    /// How many times parameters that have not been taken yet refer to the span.
    uses: usize,
    buffer: Buffer,
}

enum Buffer {
    Absent,
    Reading(Receiver<SpanResult>),
    Present(Arc<MmapMut>),
}

/// Reads the weights of one share.
pub struct WeightStream {
    plan: Arc<ReadPlan>,
    chunk_source: Option<Arc<dyn ChunkSource>>,
    threads: rayon::ThreadPool,
    slots: Vec<Slot>,
    /// The slots before this one have been started.
    next: usize,
    taken: HashSet<Param>,
    checksums: BTreeMap<(usize, usize), Vec<u32>>,
}

impl WeightStream {
    /// Without a `chunk_source`, the files are read directly.
    pub fn new(
        source: &dyn WeightSource,
        share: &Share,
        chunk_source: Option<Arc<dyn ChunkSource>>,
    ) -> Result<Self, Problem> {
        let plan = ReadPlan::new(share.model(), source);
        let slots = slots(&plan, source, share);
        let chunks: usize = slots.iter().map(|slot| slot.chunks.len()).sum();
        let threads = rayon::ThreadPoolBuilder::new().num_threads(chunks.clamp(1, READ_THREADS));
        let threads = threads.thread_name(|index| format!("weights-{index}")).build();
        Ok(Self {
            plan: Arc::new(plan),
            chunk_source,
            threads: threads.map_err(|error| format!("cannot start the threads that read the weights: {error}"))?,
            slots,
            next: 0,
            taken: HashSet::new(),
            checksums: BTreeMap::new(),
        })
    }

    /// The bytes of the repack inputs of a parameter that the share holds, or else of its tensor, of which only the
    /// share's rows are valid. Empty if the parameter is not stored in a file.
    pub(super) fn take(&mut self, param: Param) -> Result<Vec<TensorBytes>, Problem> {
        let plan = self.plan.clone();
        let is_first_use = self.taken.insert(param);
        let take_extent = |&extent: &usize| {
            let index = self.slots.binary_search_by_key(&plan.extents[extent].span, |slot| slot.span);
            let index = index.expect("the share holds the parameter");
            let buffer = self.wait_for(index)?;
            let slot = &mut self.slots[index];
            slot.uses -= usize::from(is_first_use);
            slot.buffer = if slot.uses > 0 { Buffer::Present(buffer.clone()) } else { Buffer::Absent };
            Ok(TensorBytes(buffer, plan.range_of(extent)))
        };
        plan.params.get(&param).into_iter().flatten().map(take_extent).collect()
    }

    /// Reads what the loader has not asked for, and returns the checksums of the whole share.
    pub fn finish(&mut self) -> Result<Checksums, Problem> {
        for index in 0..self.slots.len() {
            if index >= self.next || matches!(self.slots[index].buffer, Buffer::Reading(_)) {
                self.wait_for(index)?;
            }
            self.slots[index].buffer = Buffer::Absent;
        }
        Ok(std::mem::take(&mut self.checksums).into_iter().collect())
    }

    /// The hash of all weights, from the checksums of shares that together make up the model.
    pub fn hash(
        &self,
        config: &ModelConfig,
        source: &dyn WeightSource,
        shares: Vec<Checksums>,
    ) -> Result<[u8; 32], Problem> {
        let mut all = BTreeMap::new();
        for (chunk, checksums) in shares.into_iter().flatten() {
            if *all.entry(chunk).or_insert_with(|| checksums.clone()) != checksums {
                return Err("the ranks have read different weights".into());
            }
        }
        let digest = |(index, extent): (usize, &plan::Extent)| {
            let chunks = (0..extent.len.div_ceil(CHUNK_BYTES)).map(|chunk| all.get(&(index, chunk)).map(Vec::as_slice));
            Some(fingerprint::digest(&chunks.collect::<Option<Vec<_>>>()?.concat()))
        };
        let digests: Option<Vec<_>> = self.plan.extents.iter().enumerate().map(digest).collect();
        let digests = digests.ok_or("the ranks have weights of different sizes")?;
        let of_param = |param| Some(self.plan.params.get(&param)?.iter().map(|extent| digests[*extent]).collect());
        Ok(fingerprint::hash_digests(config, source, of_param))
    }

    /// Takes the slot's buffer, after starting the reads up to [`READ_AHEAD_BYTES`] beyond it.
    fn wait_for(&mut self, index: usize) -> Result<Arc<MmapMut>, Problem> {
        // The largest tensor is in memory twice while it is converted, so the rest of a small model must not be there too.
        let total = self.slots.last().map_or(0, |slot| slot.end);
        let limit = self.slots[index].end + READ_AHEAD_BYTES.min(total.div_ceil(4));
        while self.next < self.slots.len() && (self.next == 0 || self.slots[self.next - 1].end < limit) {
            self.slots[self.next].buffer = Buffer::Reading(self.start(self.next));
            self.next += 1;
        }
        let reading = match std::mem::replace(&mut self.slots[index].buffer, Buffer::Absent) {
            Buffer::Present(buffer) => return Ok(buffer),
            Buffer::Reading(reading) => reading,
            Buffer::Absent => self.start(index),
        };
        let (buffer, checksums) = reading.recv().map_err(|_| "a thread that reads the weights has failed")??;
        self.checksums.extend(checksums);
        progress::note();
        Ok(Arc::new(buffer))
    }

    fn start(&self, index: usize) -> Receiver<SpanResult> {
        let plan = self.plan.clone();
        let source = self.chunk_source.clone();
        let (sender, receiver) = sync_channel(1);
        let span = self.slots[index].span;
        let chunks = self.slots[index].chunks.clone();
        let progress = Progress::of_this_thread();
        self.threads.spawn_fifo(move || {
            let span = &plan.spans[span];
            let source = source.as_deref();
            // Nobody receives the result if loading has failed meanwhile.
            let _ = sender.send(read_span(&plan.files[span.file], span, &chunks, source, &progress));
        });
        receiver
    }
}

/// The spans that `share` needs, in order.
fn slots(plan: &ReadPlan, source: &dyn WeightSource, share: &Share) -> Vec<Slot> {
    let mut slots = BTreeMap::new();
    for (&param, extents) in plan.params.iter().filter(|(param, _)| share.holds(**param)) {
        let rows = share.row_bytes(source, param);
        for &extent in extents {
            let span = plan.extents[extent].span;
            let range = plan.range_of(extent);
            let chunks = plan.spans[span].len.div_ceil(CHUNK_BYTES);
            let new = || Slot { span, chunks: vec![false; chunks], end: 0, uses: 0, buffer: Buffer::Absent };
            let slot: &mut Slot = slots.entry(span).or_insert_with(new);
            slot.uses += 1;
            for part in rows.as_deref().unwrap_or(&[Range { start: 0, end: range.len() }]) {
                let start = range.start + part.start;
                let end = range.start + part.end;
                slot.chunks[start / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES)].fill(true);
            }
        }
    }
    let mut end = 0;
    let with_end = |slot: Slot| {
        end += plan.spans[slot.span].len.min(slot.chunks.iter().filter(|is_read| **is_read).count() * CHUNK_BYTES);
        Slot { end, ..slot }
    };
    slots.into_values().map(with_end).collect()
}

fn read_span(
    file: &Arc<StoredFile>,
    span: &Span,
    chunks: &[bool],
    source: Option<&dyn ChunkSource>,
    progress: &Progress,
) -> SpanResult {
    // Unlike the allocator's memory, a mapping returns to the system when it is dropped.
    let buffer = MmapMut::map_anon(span.len);
    let mut buffer = buffer.map_err(|error| format!("cannot allocate {} bytes to read weights: {error}", span.len))?;
    // Small pages work too, with more page faults.
    let _ = buffer.advise(Advice::HugePage);
    let read_chunk = |(chunk, to): (usize, &mut [u8])| {
        let offset = span.offset + (chunk * CHUNK_BYTES) as u64;
        match source {
            Some(source) => source.read(file, to, offset)?,
            None => file.read(to, offset)?,
        }
        progress.note();
        // A span has either one chunk or one extent.
        let of_extent = |(extent, range): &(usize, Range<usize>)| {
            ((*extent, chunk), crcs(&to[range.start..range.end.min(to.len())]))
        };
        Ok(span.extents.iter().map(of_extent).collect())
    };
    let wanted = buffer.par_chunks_mut(CHUNK_BYTES).enumerate().with_max_len(1).filter(|(chunk, _)| chunks[*chunk]);
    let checksums: Vec<Checksums> = wanted.map(read_chunk).collect::<Result<_, Problem>>()?;
    Ok((buffer, checksums.concat()))
}
