//! Paged MicroAttention: splits a step into work items for the thread pool and merges each row's partials.
//!
//! A long context is split across threads (split-KV, as in Flash-Decoding). Each KV split (`part` in the code) produces
//! a partial: an unnormalized output and its online softmax maximum and sum.
//!
//! A row's result is bitwise independent of the other rows in the step, unless decode rows share a prefix. A decode row
//! is split according to the keys that it sees, so a proposed token gets the bits that a step of its own would give it.
//! Prefill keys are summed in spans at fixed positions, which are merged in order for any thread count.
#![allow(unsafe_code)]

use distkv_kv::pool::KvPool;
use distkv_kv::rblock::KvRun;

use super::attention_decode::Decode;
use super::attention_prefill::{LANES, Prefill, SPAN};
use super::buffer::{Aligned, Shared};
use super::kv_view::KvView;
use super::matmul::SendPtr;
use super::shared_prefixes::Sharing;
use super::simd::{Isa, dispatch};
use super::threads::ThreadPool;
use crate::device::{AttentionShape, AttnSeq, Window};

/// GQA group size from which decode rows also use the prefill kernel, which has one SIMD lane per query vector.
const LARGE_GROUP: usize = 16;
/// Minimum tokens per KV split of a decode row.
const PART_TOKENS: usize = 256;
/// The head dimension is padded to a multiple of this on every instruction set.
pub(super) const PAD: usize = 16;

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

/// The KV splits of a sequence, or of one row for the decode kernel. Split `p` of row `r` and head `h` writes partial `first + (p · rows + r) · heads + h`.
#[derive(Clone, Copy)]
struct AttentionPlan {
    seq: AttnSeq,
    parts: u32,
    first: u32,
}

/// An attention work item, which one thread claims.
#[derive(Clone, Copy)]
struct Item {
    plan: u32,
    /// Index of the KV split. `None` processes all splits in order, accumulating into the same partials.
    part: Option<u32>,
    /// The KV head and its first query vector (prefill), or `None` for all heads (decode).
    head: Option<(u32, u32)>,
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
        let (old, new) = (factor(self.max), factor(other.max));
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
    plans: Vec<AttentionPlan>,
    items: Vec<Item>,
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
            plans: Vec::new(),
            items: Vec::new(),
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
        let Attend { shape, window, q, q_stride, seqs, runs, o_stride, lse_stride, .. } = job;
        let kv = KvView::new(job.pool, job.layer, shape);
        let (d, heads) = (shape.head_dim, shape.heads);
        assert!(heads % shape.kv_heads == 0, "query heads must be a multiple of KV heads");
        assert!(q_stride >= shape.q_width() && o_stride >= shape.q_width() && lse_stride >= heads);
        for seq in seqs {
            let end = (seq.row + seq.rows) as usize;
            assert!(end * q_stride <= q.len() && end * o_stride <= job.o.len() && end * lse_stride <= job.lse.len());
            assert!(runs_of(seq, runs).iter().all(|run| kv.contains(run)), "KV run is outside the pool");
        }
        let partials = self.plan(&job, threads.threads());
        let padded = d.next_multiple_of(PAD);
        let group = heads / shape.kv_heads;
        let decode_len = Decode::scratch(shape.kv_heads, LARGE_GROUP, padded, kv.block_tokens);
        for scratch in &mut self.scratch {
            reserve(scratch, decode_len.max(Prefill::scratch(padded)));
        }
        reserve(&mut self.partials, partials * (padded + 2));
        let (isa, plans, items) = (self.isa, &self.plans, &self.items);
        let base = self.partials.f32s_mut().as_mut_ptr();
        let partials = Partials { o: base, stats: base.wrapping_add(partials * padded) };
        let scratch = Shared::new(&mut self.scratch);
        let q = SendPtr(q.as_ptr());
        threads.run(items.len(), 1, &|thread, range| {
            // SAFETY: concurrent threads have distinct indices, so their scratch buffers are disjoint.
            let scratch = unsafe { &mut scratch.range(thread..thread + 1)[0] };
            let scratch = scratch.f32s_mut().as_mut_ptr();
            for item in &items[range] {
                let plan @ AttentionPlan { seq, .. } = &plans[item.plan as usize];
                let runs = runs_of(seq, runs);
                let part = item.part.unwrap_or(0);
                let first = plan.first as usize + (part * seq.rows) as usize * heads;
                let q = q.get().wrapping_add(seq.row as usize * q_stride);
                let scale = shape.scale * std::f32::consts::LOG2_E;
                let position = seq.position;
                let Some((head, lane)) = item.head else {
                    let cut = |part: u32| runs.len() * part as usize / plan.parts as usize;
                    let runs = &runs[cut(part)..cut(part + 1)];
                    let kernel = Decode { kv, q, position, group, scale, window, runs, scratch, partials, first };
                    // SAFETY: the rows and KV runs were checked above, scratch and partials were sized for them, and no
                    // other work item has this KV split.
                    unsafe { dispatch(isa, kernel) };
                    continue;
                };
                let (head, lane) = (head as usize, lane as usize);
                let lanes = LANES.min(seq.rows as usize * group - lane);
                let wanted = item.part.map_or(0..usize::MAX, |part| part as usize..part as usize + 1);
                let mut add = false;
                // A sequence without keys still runs the kernel once, on no KV, to initialize its partials.
                let empty: [&[KvRun]; 1] = [&[]];
                let all = spans(runs).chain(empty.into_iter().filter(|_| runs.is_empty()));
                for (_, runs) in all.enumerate().filter(|(i, _)| wanted.contains(i)) {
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
                    unsafe { dispatch(isa, kernel) };
                    add = true;
                }
            }
        });
        self.merge_parts(threads, job, partials);
    }

    /// Merges the `partials` of all work items into the job's outputs.
    fn merge_parts(&self, threads: &mut ThreadPool, job: Attend<'_>, partials: Partials) {
        let Attend { shape, seqs, o_stride, lse_stride, .. } = job;
        let plans = &self.plans;
        let (d, heads, padded) = (shape.head_dim, shape.heads, shape.head_dim.next_multiple_of(PAD));
        let o = Shared::new(job.o);
        let lse = Shared::new(job.lse);
        let rows = seqs.iter().map(|s| s.rows as usize).sum::<usize>();
        // Merging partials is cheap, so give each thread many rows; only big steps run in parallel.
        let grain = (65536 / (heads * padded)).max(1);
        threads.run(rows, grain, &|_, range| {
            let mut before = 0;
            for plan @ AttentionPlan { seq, .. } in plans {
                let start = range.start.clamp(before, before + seq.rows as usize) - before;
                let end = range.end.clamp(before, before + seq.rows as usize) - before;
                before += seq.rows as usize;
                for r in start..end {
                    let row = seq.row as usize + r;
                    for h in 0..heads {
                        let index = |part| plan.first as usize + (part * seq.rows as usize + r) * heads + h;
                        // SAFETY: only this chunk of the parallel loop accesses row `row`.
                        let (o, lse) = unsafe {
                            let o = o.range(row * o_stride + h * d..row * o_stride + (h + 1) * d);
                            (o, lse.range(row * lse_stride + h..row * lse_stride + h + 1))
                        };
                        // SAFETY: the caller's parallel loop wrote all partials.
                        lse[0] = unsafe { merge(partials, padded, plan.parts as usize, index, o) };
                    }
                }
            }
        });
    }

    /// Splits a step's attention into work items and returns the number of partials needed.
    fn plan(&mut self, job: &Attend<'_>, threads: usize) -> usize {
        let Attend { shape, seqs, runs, .. } = *job;
        self.plans.clear();
        self.items.clear();
        let group = shape.heads / shape.kv_heads;
        let is_compute_bound = group >= LARGE_GROUP || shape.latent.is_some();
        let is_prefill =
            |seq: &AttnSeq| is_compute_bound || job.decoding.map_or(seq.rows > 1, |rows| seq.row as usize >= rows);
        let tiles = |seq: &AttnSeq| (seq.rows as usize * group).div_ceil(LANES) * shape.kv_heads;
        // Split a prefill's KV across threads only if there are too few query tiles to occupy them all, because every
        // KV split needs its own partials.
        let split = seqs.iter().filter(|seq| is_prefill(seq)).map(tiles).sum::<usize>() < 4 * threads && threads > 1;
        let mut partials = 0;
        let mut add_plan = |plans: &mut Vec<AttentionPlan>, seq: AttnSeq, parts: usize| {
            plans.push(AttentionPlan { seq, parts: parts as u32, first: partials as u32 });
            partials += parts * seq.rows as usize * shape.heads;
        };
        for seq in seqs {
            let first = self.plans.len() as u32;
            if is_prefill(seq) {
                let parts = if split { spans(runs_of(seq, runs)).count().max(1) } else { 1 };
                add_plan(&mut self.plans, *seq, parts);
                for part in (0..parts as u32).map(|part| split.then_some(part)) {
                    for head in 0..shape.kv_heads as u32 {
                        for lane in (0..seq.rows as usize * group).step_by(LANES) {
                            self.items.push(Item { plan: first, part, head: Some((head, lane as u32)) });
                        }
                    }
                }
                continue;
            }
            let most = if threads == 1 { 1 } else { 4 * threads };
            for row in 0..seq.rows {
                let (row, tokens) = single_row(seq, row, runs, job.window);
                add_plan(&mut self.plans, row, (tokens / PART_TOKENS).min(most).min(row.runs as usize).max(1));
            }
            // The rows take each split in turn, so that all but the first find its KV in the CPU's caches.
            let rows = &self.plans[first as usize..];
            for part in 0..rows.iter().map(|row| row.parts).max().unwrap_or(0) {
                let plans = (first..).zip(rows).filter(|(_, row)| part < row.parts);
                self.items.extend(plans.map(|(plan, _)| Item { plan, part: Some(part), head: None }));
            }
        }
        partials
    }
}

/// Row `row` of `seq` as a sequence of its own, without the runs before its window and after its position. Also returns
/// the number of tokens in its runs, up to that position.
fn single_row(seq: &AttnSeq, row: u32, runs: &[KvRun], window: Option<Window>) -> (AttnSeq, usize) {
    let (all, position) = (runs_of(seq, runs), seq.position + row);
    let oldest = window.map_or(0, |window| window.start(position));
    let end = all.iter().rposition(|run| run.position <= position).map_or(0, |last| last + 1);
    let start = all[..end].iter().take_while(|run| run.position + run.tokens <= oldest).count();
    let tokens = all[start..end].iter().map(|run| run.tokens.min((position + 1).saturating_sub(run.position)) as usize);
    let (run, runs) = (seq.run + start as u32, (end - start) as u32);
    (AttnSeq { row: seq.row + row, rows: 1, position, run, runs }, tokens.sum())
}

/// Groups a prefill sequence's KV runs into spans of [`SPAN`] token positions.
fn spans(runs: &[KvRun]) -> impl Iterator<Item = &[KvRun]> {
    runs.chunk_by(|a, b| a.position / SPAN == b.position / SPAN)
}

pub(super) fn runs_of<'a>(seq: &AttnSeq, runs: &'a [KvRun]) -> &'a [KvRun] {
    if seq.runs == 0 { &[] } else { &runs[seq.run as usize..][..seq.runs as usize] }
}

/// Ensures capacity for `len` f32. Capacity doubles, so growth is rare. Panics when out of memory, like any other
/// allocation.
fn reserve(memory: &mut Aligned, len: usize) {
    memory.grow(len * 4).unwrap_or_else(|error| panic!("cannot allocate attention scratch: {error}"));
}

/// Merges the partials of one row and head into `o`, and returns the log-sum-exp.
///
/// # Safety
/// The partials `index(0..parts)` must be initialized.
unsafe fn merge(partials: Partials, padded: usize, parts: usize, index: impl Fn(usize) -> usize, o: &mut [f32]) -> f32 {
    let mut all = Stats::NONE;
    o.fill(0.0);
    for part in 0..parts {
        // SAFETY: guaranteed by the caller.
        let (own, from) = unsafe {
            let own = partials.stats.add(2 * index(part)).cast::<Stats>().read();
            (own, std::slice::from_raw_parts(partials.o.add(index(part) * padded), o.len()))
        };
        let (old, new) = all.add(own);
        for (o, x) in o.iter_mut().zip(from) {
            *o = *o * old + x * new;
        }
    }
    if all.max == f32::NEG_INFINITY {
        return f32::NEG_INFINITY;
    }
    let factor = 1.0 / all.sum;
    o.iter_mut().for_each(|o| *o *= factor);
    (all.max + all.sum.log2()) * std::f32::consts::LN_2
}
