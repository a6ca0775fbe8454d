//! Paged MicroAttention: runs the work items of a [plan](super::attention_plan) on the thread pool, and merges each row's
//! partials. A partial is an unnormalized output with its online softmax maximum and sum.
//!
//! A row's result is bitwise independent of the other rows in the step, unless decode rows share a prefix.
#![allow(unsafe_code)]

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvRun;

use super::attention_decode::Decode;
use super::attention_plan::{LARGE_GROUP, Partition, Plan, PlannedStep, Tile, runs_of, spans};
use super::attention_prefill::{LANES, Prefill};
use super::buffer::{Aligned, Shared};
use super::kv_view::KvView;
use super::matmul::SendPtr;
use super::shared_prefixes::Sharing;
use super::simd::{Isa, dispatch};
use super::threads::ThreadPool;
use crate::device::{AttentionShape, AttnSeq, Window};

/// The head dimension is padded to a multiple of this on every instruction set.
pub(super) const PAD: usize = 16;
/// Merging is cheap, so a thread takes at least this many elements of partials at a time.
const MERGE_GRAIN: usize = 1 << 16;

/// Arguments for attention over all rows of `seqs`.
pub(super) struct Attend<'a> {
    pub shape: &'a AttentionShape,
    pub window: Option<Window>,
    pub layer: usize,
    pub pool: &'a KvPool,
    /// Rows of `q_stride` elements, query heads first.
    pub q: &'a [f32],
    pub q_stride: usize,
    pub seqs: &'a [AttnSeq],
    pub runs: &'a [KvRun],
    /// Number of leading decode rows. A creditor is not told, and takes the sequences with one row for decodes.
    pub decoding: Option<usize>,
    /// Rows of `o_stride` elements.
    pub o: &'a mut [f32],
    pub o_stride: usize,
    /// Rows of `lse_stride` elements.
    pub lse: &'a mut [f32],
    pub lse_stride: usize,
}

/// Online softmax state of one query vector over a set of keys.
#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct Stats {
    /// Maximum score, in the log2 domain.
    pub max: f32,
    /// Sum of `2^(score − max)`.
    pub sum: f32,
}

impl Stats {
    pub const NONE: Self = Self { max: f32::NEG_INFINITY, sum: 0.0 };

    /// Merges in the softmax state of more keys. Returns the factors that rescale the old and the new attention output.
    #[inline(always)]
    pub fn add(&mut self, other: Self) -> (f32, f32) {
        let max = if other.max > self.max { other.max } else { self.max };
        let factor = |score: f32| if score == max { 1.0 } else { (score - max).exp2() };
        let old = factor(self.max);
        let new = factor(other.max);
        *self = Self { max, sum: self.sum * old + other.sum * new };
        (old, new)
    }
}

/// Output buffers of the attention kernels.
#[derive(Clone, Copy)]
pub(super) struct Partials {
    /// `[partials, padded head_dim]`, unnormalized.
    pub o: *mut f32,
    /// One [`Stats`] per partial.
    pub stats: *mut f32,
}

// SAFETY: attention work items write disjoint partials.
unsafe impl Send for Partials {}
// SAFETY: as above.
unsafe impl Sync for Partials {}

/// Work list and scratch buffers for attention.
pub(super) struct Attention {
    isa: Isa,
    plan: Plan,
    /// The sequences without the runs that lie behind their window.
    in_window: Vec<AttnSeq>,
    partials: Aligned,
    scratch: Vec<Aligned>,
    sharing: Sharing,
}

impl Attention {
    pub fn new(isa: Isa, threads: usize) -> Self {
        let scratch = (0..threads).map(|_| Aligned::default()).collect();
        Self {
            isa,
            plan: Plan::default(),
            in_window: Vec::new(),
            partials: Aligned::default(),
            scratch,
            sharing: Sharing::default(),
        }
    }

    pub fn run(&mut self, threads: &mut ThreadPool, job: Attend<'_>) {
        let mut sharing = std::mem::take(&mut self.sharing);
        match !job.pool.is_by_token() && sharing.plan(&job) {
            true => sharing.run(self, threads, job),
            false => self.run_sequences(threads, job),
        }
        self.sharing = sharing;
    }

    /// Like [`run`](Self::run), but each sequence reads all its runs.
    pub fn run_sequences(&mut self, threads: &mut ThreadPool, job: Attend<'_>) {
        // A creditor's runs may be in any order.
        let Some(window) = job.window.filter(|_| job.decoding.is_some()) else { return self.attend(threads, job) };
        let in_window = |seq: &AttnSeq| {
            let oldest = window.start(seq.position);
            let behind = runs_of(seq, job.runs).partition_point(|run| run.position + run.tokens <= oldest) as u32;
            AttnSeq { run: seq.run + behind, runs: seq.runs - behind, ..*seq }
        };
        let mut seqs = std::mem::take(&mut self.in_window);
        seqs.clear();
        seqs.extend(job.seqs.iter().map(in_window));
        self.attend(threads, Attend { seqs: &seqs, ..job });
        self.in_window = seqs;
    }

    fn attend(&mut self, threads: &mut ThreadPool, job: Attend<'_>) {
        let Attend { shape, window, q, q_stride, seqs, runs, decoding, o_stride, lse_stride, .. } = job;
        let kv = KvView::new(job.pool, job.layer, shape);
        let d = shape.head_dim;
        let heads = shape.heads;
        assert!(heads % shape.kv_heads == 0, "query heads must be a multiple of KV heads");
        assert!(q_stride >= shape.q_width() && o_stride >= shape.q_width() && lse_stride >= heads);
        for seq in seqs {
            let end = (seq.row + seq.rows) as usize;
            assert!(end * q_stride <= q.len() && end * o_stride <= job.o.len() && end * lse_stride <= job.lse.len());
            assert!(runs_of(seq, runs).iter().all(|run| kv.contains(run)), "KV run is outside the pool");
        }
        let step = PlannedStep { shape, window, seqs, runs, decoding };
        self.plan.begin(step, threads.threads());
        let padded = d.next_multiple_of(PAD);
        let decode_len = Decode::scratch(shape.kv_heads, LARGE_GROUP, padded, kv.block_tokens);
        for scratch in &mut self.scratch {
            reserve(scratch, decode_len.max(Prefill::scratch(padded)));
        }
        reserve(&mut self.partials, self.plan.partials * (padded + 2));
        let base = self.partials.f32s_mut().as_mut_ptr();
        let partials = Partials { o: base, stats: base.wrapping_add(self.plan.partials * padded) };
        for round in 0.. {
            self.run_items(threads, &job, kv, partials);
            self.fold_parts(threads, shape, partials, round == 0);
            if !self.plan.advance(step) {
                break;
            }
        }
        self.merge_parts(threads, job, partials);
    }

    /// Runs the items of the plan's current round. The caller has checked `job`, and has sized `partials` and the scratch.
    fn run_items(&mut self, threads: &mut ThreadPool, job: &Attend<'_>, kv: KvView, partials: Partials) {
        let Attend { shape, window, q_stride, runs, .. } = *job;
        let Self { isa, plan, scratch, .. } = self;
        let heads = shape.heads;
        let group = heads / shape.kv_heads;
        let scale = shape.scale * std::f32::consts::LOG2_E;
        let scratch = Shared::new(scratch);
        let q = SendPtr(job.q.as_ptr());
        threads.run(plan.items.len(), 1, &|thread, range| {
            // SAFETY: concurrent threads have distinct indices, so their scratch buffers are disjoint.
            let scratch = unsafe { &mut scratch.range(thread..thread + 1)[0] };
            let scratch = scratch.f32s_mut().as_mut_ptr();
            for item in &plan.items[range] {
                let Partition { seq, first, .. } = plan.partitions[item.partition];
                let runs = &runs_of(&seq, runs)[item.runs.clone()];
                let first = first + item.part * seq.rows as usize * heads;
                let q = q.get().wrapping_add(seq.row as usize * q_stride);
                let position = seq.position;
                let Some(Tile { kv_head: head, lane }) = item.tile else {
                    let kernel = Decode { kv, q, position, group, scale, window, runs, scratch, partials, first };
                    // SAFETY: the caller has checked the rows and KV runs and sized the scratch and the partials, and no
                    // other work item has this KV split.
                    unsafe { dispatch(*isa, kernel) };
                    continue;
                };
                let lanes = LANES.min(seq.rows as usize * group - lane);
                // A sequence without keys still runs the kernel once, on no KV, to initialize its partials.
                let none = runs.is_empty().then_some(runs);
                for (index, runs) in spans(runs).chain(none).enumerate() {
                    let add = index > 0;
                    let kernel = Prefill {
                        kv,
                        q,
                        q_stride,
                        head,
                        lane,
                        lanes,
                        position,
                        group,
                        scale,
                        window,
                        runs,
                        scratch,
                        partials,
                        first,
                        add,
                        heads,
                    };
                    // SAFETY: as for the decode kernel; other work items cover other query vectors or KV splits.
                    unsafe { dispatch(*isa, kernel) };
                }
            }
        });
    }

    /// Folds the parts that a round has filled into the first part of their sequence, in order.
    fn fold_parts(&self, threads: &mut ThreadPool, shape: &AttentionShape, partials: Partials, is_first_round: bool) {
        let padded = shape.head_dim.next_multiple_of(PAD);
        self.for_each_vector(threads, shape, |partition| partition.unfolded, &|partition, vector| {
            let index = |part: usize| partition.first + part * partition.seq.rows as usize * shape.heads + vector;
            // SAFETY: only this call accesses the vector's parts. The round has written those after the first, and an
            // earlier round's fold has written the first.
            unsafe {
                let o = std::slice::from_raw_parts_mut(partials.o.add(index(0) * padded), shape.head_dim);
                let stats = partials.stats.add(2 * index(0)).cast::<Stats>();
                if is_first_round {
                    o.fill(0.0);
                    stats.write(Stats::NONE);
                }
                add_partials(partials, (1..=partition.unfolded).map(index), o, &mut *stats);
            }
        });
    }

    /// Merges the `partials` of all work items into the job's outputs.
    fn merge_parts(&self, threads: &mut ThreadPool, job: Attend<'_>, partials: Partials) {
        let Attend { shape: shape @ &AttentionShape { heads, head_dim: d, .. }, o_stride, lse_stride, .. } = job;
        let o = Shared::new(job.o);
        let lse = Shared::new(job.lse);
        self.for_each_vector(threads, shape, |partition| partition.parts, &|partition, vector| {
            let row = partition.seq.row as usize + vector / heads;
            let o_at = row * o_stride + vector % heads * d;
            let lse_at = row * lse_stride + vector % heads;
            let index = |part: usize| partition.first + part * partition.seq.rows as usize * heads + vector;
            // SAFETY: only this call accesses the vector's output, and the rounds have written all its parts.
            unsafe {
                lse.range(lse_at..lse_at + 1)[0] =
                    merge(partials, (0..partition.parts).map(index), o.range(o_at..o_at + d))
            };
        });
    }

    /// Calls `work` in parallel for each query vector (`row · heads + head`) of the partitions that have `parts` to read.
    fn for_each_vector(
        &self,
        threads: &mut ThreadPool,
        shape: &AttentionShape,
        parts: fn(&Partition) -> usize,
        work: &(impl Fn(&Partition, usize) + Sync),
    ) {
        let partitions = || self.plan.partitions.iter().filter(|partition| parts(partition) > 0);
        let vectors = |partition: &Partition| partition.seq.rows as usize * shape.heads;
        let Some(most_parts) = partitions().map(parts).max() else { return };
        let grain = (MERGE_GRAIN / (most_parts * shape.head_dim)).max(1);
        threads.run(partitions().map(vectors).sum(), grain, &|_, range| {
            let mut before = 0;
            for partition in partitions() {
                let end = before + vectors(partition);
                for vector in range.start.clamp(before, end)..range.end.clamp(before, end) {
                    work(partition, vector - before);
                }
                before = end;
            }
        });
    }
}

/// Ensures capacity for `len` f32. Capacity doubles, so growth is rare. Panics when out of memory, like any other
/// allocation.
fn reserve(memory: &mut Aligned, len: usize) {
    memory.grow(len * 4).unwrap_or_else(|error| panic!("cannot allocate attention scratch: {error}"));
}

/// Adds the partials at `indices` to the partial (`o`, `all`), in order.
///
/// # Safety
/// Those partials must be initialized.
unsafe fn add_partials(partials: Partials, indices: impl Iterator<Item = usize>, o: &mut [f32], all: &mut Stats) {
    let padded = o.len().next_multiple_of(PAD);
    for index in indices {
        // SAFETY: guaranteed by the caller.
        let own = unsafe { partials.stats.add(2 * index).cast::<Stats>().read() };
        // SAFETY: likewise.
        let from = unsafe { std::slice::from_raw_parts(partials.o.add(index * padded), o.len()) };
        let (old, new) = all.add(own);
        for (o, x) in o.iter_mut().zip(from) {
            *o = *o * old + x * new;
        }
    }
}

/// Merges the partials of one row and head into `o`, and returns the log-sum-exp.
///
/// # Safety
/// The partials at `indices` must be initialized.
unsafe fn merge(partials: Partials, indices: impl Iterator<Item = usize>, o: &mut [f32]) -> f32 {
    let mut all = Stats::NONE;
    o.fill(0.0);
    // SAFETY: guaranteed by the caller.
    unsafe { add_partials(partials, indices, o, &mut all) };
    if all.max == f32::NEG_INFINITY {
        return f32::NEG_INFINITY;
    }
    let factor = 1.0 / all.sum;
    o.iter_mut().for_each(|o| *o *= factor);
    (all.max + all.sum.log2()) * std::f32::consts::LN_2
}
